//! Makes untrusted text safe to show in terminals and logs.
//!
//! Each character is judged on its own, so an escape sequence is harmless however it is split across calls.

use std::borrow::Cow;
use std::fmt;
use std::io::{self, Write};

/// Characters kept of each line of a message.
const LINE_CHARS_MAX: usize = 2000;
/// Lines kept of a message.
const LINES_MAX: usize = 100;

/// Whether a terminal would act on `c`: a control character, or a bidi embedding, override or isolate.
pub(crate) fn is_active(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Whether `c` is a line separator, or an invisible mark that could make two names look alike. Joiners are allowed,
/// because emoji and some scripts need them.
fn is_invisible(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}' | '\u{2029}' | '\u{feff}')
}

fn replace(text: &str, is_unsafe: impl Fn(char) -> bool, write: impl Fn(&mut String, char)) -> Cow<'_, str> {
    if !text.contains(&is_unsafe) {
        return text.into();
    }
    let mut safe = String::with_capacity(text.len());
    text.chars().for_each(|c| if is_unsafe(c) { write(&mut safe, c) } else { safe.push(c) });
    safe.into()
}

fn write_symbol(out: &mut String, c: char) {
    match c {
        // Unicode's Control Pictures block mirrors C0.
        '\0'..='\x1f' => out.extend(char::from_u32(0x2400 + u32::from(c))),
        '\x7f' => out.push('␡'),
        _ => out.push_str(&format!("<U+{:04X}>", u32::from(c))),
    }
}

/// Replaces control characters and bidi overrides with visible symbols. Tabs and line breaks (LF or CRLF) stay.
pub fn printable(text: &str) -> Cow<'_, str> {
    let is_unsafe = |c| is_active(c) && !matches!(c, '\n' | '\t');
    if text.contains("\r\n") {
        replace(&text.replace("\r\n", "\n"), is_unsafe, write_symbol).into_owned().into()
    } else {
        replace(text, is_unsafe, write_symbol)
    }
}

/// Like [`printable`], for text that must stay on one line, such as a name, a table cell or a log field.
pub fn single_line(text: &str) -> Cow<'_, str> {
    replace(text, |c| is_active(c) || is_invisible(c), write_symbol)
}

/// Escapes the characters that JSON allows unescaped but that a terminal interprets: DEL, C1, bidi overrides and line
/// separators. The document's value does not change.
pub fn printable_json(json: &str) -> Cow<'_, str> {
    let is_unsafe = |c| c > '~' && (is_active(c) || matches!(c, '\u{2028}' | '\u{2029}'));
    replace(json, is_unsafe, |out, c| out.push_str(&format!("\\u{:04x}", u32::from(c))))
}

/// Shortens a longer text to `chars_max` characters, half from each end, with a note of how many are omitted.
pub fn abridged(text: &str, chars_max: usize) -> Cow<'_, str> {
    let omitted = text.chars().count().saturating_sub(chars_max);
    if omitted == 0 {
        return text.into();
    }
    let offset = |chars| text.char_indices().nth(chars).map_or(text.len(), |(offset, _)| offset);
    let head = chars_max.div_ceil(2);
    format!("{}[… {omitted} characters …]{}", &text[..offset(head)], &text[offset(head + omitted)..]).into()
}

/// Formats an error or a notice for stderr: makes it [`printable`], and abridges long lines and long messages.
pub fn message(text: &str) -> String {
    let mut lines: Vec<_> = text.split('\n').map(|line| abridged(line, LINE_CHARS_MAX)).collect();
    let omitted = lines.len().saturating_sub(LINES_MAX);
    if omitted > 0 {
        lines.splice(LINES_MAX / 2..LINES_MAX / 2 + omitted, [format!("[… {omitted} lines …]").into()]);
    }
    printable(&lines.join("\n")).into_owned()
}

/// Stdout for text that people read: whatever is written is made [`printable`]. Not for JSON or for replies.
pub fn stdout() -> impl Write {
    Printable(io::stdout())
}

struct Printable<W>(W);

impl<W: Write> Write for Printable<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(printable(&String::from_utf8_lossy(bytes)).as_bytes())?;
        Ok(bytes.len())
    }

    fn write_fmt(&mut self, text: fmt::Arguments<'_>) -> io::Result<()> {
        self.write_all(text.to_string().as_bytes())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Model output that arrives in pieces: [`printable`] for a terminal, and unchanged for a pipe or a file.
#[derive(Debug)]
pub struct ReplyText {
    is_for_terminal: bool,
    /// Whether the last piece ended with a CR, which is a line break if the next piece starts with LF.
    holds_return: bool,
}

impl ReplyText {
    /// An empty reply.
    pub fn new(is_for_terminal: bool) -> Self {
        Self { is_for_terminal, holds_return: false }
    }

    /// Returns the text to write for the next piece.
    pub fn push<'a>(&mut self, piece: &'a str) -> Cow<'a, str> {
        if !self.is_for_terminal {
            return piece.into();
        }
        let text = format!("{}{piece}", if self.holds_return { "\r" } else { "" });
        self.holds_return = text.ends_with('\r');
        printable(text.strip_suffix('\r').unwrap_or(&text)).into_owned().into()
    }

    /// Returns the text to write after the last piece.
    pub fn finish(&mut self) -> &'static str {
        if std::mem::take(&mut self.holds_return) { "␍" } else { "" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORDINARY: &str = "naïve e\u{301} 日本 👩\u{200d}👩\u{200d}👧 ❤\u{fe0f} می\u{200c}خواهم שלום";

    #[test]
    fn active_characters_become_visible() {
        let text = "a\x1b]0;title\x07\r\x08\0\x7f\u{9b}2J\u{85}\u{202e}\u{2067}";
        let shown = "a␛]0;title␇␍␈␀␡<U+009B>2J<U+0085><U+202E><U+2067>";
        assert_eq!([printable(text), single_line(text)], [shown, shown]);
        assert_eq!(single_line("a\r\n\tb\u{2028}\u{200b}"), "a␍␊␉b<U+2028><U+200B>");
    }

    #[test]
    fn ordinary_text_is_unchanged() {
        assert_eq!([printable(ORDINARY), single_line(ORDINARY), printable_json(ORDINARY)], [ORDINARY; 3]);
        assert_eq!(printable("a\n\tb\r\nשלום\u{200f}!"), "a\n\tb\nשלום\u{200f}!");
    }

    #[test]
    fn json_keeps_its_layout() {
        assert_eq!(printable_json("[\n\t\"\u{9b}\x7f\u{202e}é\"\n]"), "[\n\t\"\\u009b\\u007f\\u202eé\"\n]");
    }

    #[test]
    fn long_text_keeps_both_ends() {
        assert_eq!(abridged("日本語", 3), "日本語");
        assert_eq!(abridged("日本語のテキスト", 3), "日本[… 5 characters …]ト");
        let long = message(&format!("cannot open {}\x1b: not found\n", "x".repeat(100_000)));
        assert!(long.starts_with("cannot open x") && long.ends_with("x␛: not found\n") && long.len() < 2100, "{long}");
        let tall = message(&(0..1000).map(|line| line.to_string()).collect::<Vec<_>>().join("\n"));
        assert!(tall.contains("\n49\n[… 900 lines …]\n950\n") && tall.lines().count() == 101, "{tall}");
    }

    #[test]
    fn a_reply_is_the_same_wherever_it_is_split() {
        let reply = "a\x1b[2Jb\r\nc\r\rd\u{9b}\t\r";
        for (split, _) in reply.char_indices() {
            let shown = |is_for_terminal| {
                let mut text = ReplyText::new(is_for_terminal);
                [&reply[..split], "", &reply[split..]].map(|piece| text.push(piece)).concat() + text.finish()
            };
            assert_eq!([shown(true), shown(false)], ["a␛[2Jb\nc␍␍d<U+009B>\t␍", reply]);
        }
    }

    #[test]
    fn formatted_output_is_escaped() {
        let (mut out, name) = (Printable(Vec::new()), "é\x1b[31m");
        writeln!(out, "model\t{name}").unwrap();
        assert_eq!(out.0, "model\té␛[31m\n".as_bytes());
    }
}
