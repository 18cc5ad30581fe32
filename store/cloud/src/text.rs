//! Reads and decodes the small text files that this crate reads itself: tokens, credentials and shard indexes.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The size limit of a file with a token, credentials or a commit's hash.
pub(crate) const SETTINGS_BYTES_MAX: u64 = 4 << 20;

/// Reads a file of at most `bytes_max` bytes, as [`decode`] does.
pub(crate) fn read(path: &Path, bytes_max: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        let cause = format!("it is longer than {} MiB, the limit for such a file", bytes_max >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, cause));
    }
    Ok(decode(&bytes))
}

/// The text of a file in UTF-8, or in UTF-16 with a byte order mark as PowerShell writes it. The mark is dropped.
pub(crate) fn decode(bytes: &[u8]) -> String {
    let utf16 = |units: &[u8], unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&units.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
    };
    match bytes {
        [0xff, 0xfe, units @ ..] => utf16(units, u16::from_le_bytes),
        [0xfe, 0xff, units @ ..] => utf16(units, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, text @ ..] | text => String::from_utf8_lossy(text).into_owned(),
    }
}

/// `value` without the white space and quotes that an environment file leaves around it.
pub(crate) fn unquote(value: &str) -> &str {
    let value = value.trim();
    let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
    unquoted.unwrap_or(value).trim()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::Environment;

    #[test]
    fn a_token_file_may_come_from_windows() {
        let home = tempfile::tempdir().unwrap();
        let folder = home.path().to_str().unwrap();
        let text = "\u{feff}\"hf_a\"\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<_>>();
        for bytes in [text.into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            std::fs::write(home.path().join("token"), bytes).unwrap();
            let token = Environment::new([("HF_HOME", folder)]).hugging_face_token();
            assert_eq!(token.unwrap().reveal(), "hf_a");
        }
    }

    #[test]
    fn path_variables_may_be_quoted_and_unexpanded() {
        for value in ["~/hf", "$HOME/hf", "${HOME}/hf", "%h/hf", "\"/home/ada/hf\"\r"] {
            let environment = Environment::new([("HOME", "/home/ada"), ("HF_HOME", value)]);
            assert_eq!(environment.path("HF_HOME").unwrap(), Path::new("/home/ada/hf"), "{value}");
        }
    }
}
