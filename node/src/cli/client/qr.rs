//! Draws a QR code with block characters.

use qrcode::render::unicode::Dense1x2;
use qrcode::types::QrError;
use qrcode::{EcLevel, QrCode};

/// Colors 231 and 16 of the 256-color palette, which themes leave alone, unlike the first 16.
const WHITE_ON_BLACK: &str = "\x1b[38;5;231;48;5;16m";
const RESET: &str = "\x1b[0m";

/// The blocks are the code's light modules. On a terminal both colors are set, so that the code is dark on light
/// whatever the terminal's background.
pub fn render(text: &str, is_terminal: bool) -> Result<String, QrError> {
    let code = QrCode::with_error_correction_level(text, EcLevel::L)?;
    let blocks = code.render::<Dense1x2>().dark_color(Dense1x2::Light).light_color(Dense1x2::Dark).build();
    if !is_terminal {
        return Ok(blocks);
    }
    Ok(blocks.lines().map(|line| format!("{WHITE_ON_BLACK}{line}{RESET}")).collect::<Vec<_>>().join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quiet_zone_is_white_on_any_terminal() {
        let (plain, colored) = (render("invite", false).unwrap(), render("invite", true).unwrap());
        assert!(plain.lines().next().unwrap().chars().all(|block| block == '█') && !plain.contains('\x1b'));
        let inner = colored.lines().map(|line| line.strip_prefix("\x1b[38;5;231;48;5;16m")?.strip_suffix("\x1b[0m"));
        assert!(inner.eq(plain.lines().map(Some)), "{colored}");
    }
}
