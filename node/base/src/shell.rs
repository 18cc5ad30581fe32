//! Quotes the names and paths in a suggested command, so that it can be pasted into a shell.
//!
//! The result is one word that the shell passes on unchanged. On Linux and macOS it has no character that
//! [`printable`](crate::text::printable) would replace. `shlex` leaves such characters as they are.

use std::fmt::Write;
use std::path::Path;

use crate::text::is_active;

/// The syntax of a command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shell {
    /// sh, bash and zsh.
    Posix,
    /// PowerShell, and cmd for a word without `"`, `$`, `%`, `!` or a backtick.
    Windows,
}

impl Shell {
    const NATIVE: Self = if cfg!(windows) { Self::Windows } else { Self::Posix };

    /// Quotes `word`, if it needs quotes.
    pub fn quote(self, word: impl AsRef<[u8]>) -> String {
        let word = word.as_ref();
        let text = String::from_utf8_lossy(word);
        let punctuation = if self == Self::Posix { "-_./:+@=," } else { r"-_./:+@=\" };
        let is_plain = |c: char| c.is_alphanumeric() || punctuation.contains(c);
        // zsh expands a leading `=`, and PowerShell a leading `@`.
        if !text.is_empty() && text.chars().all(is_plain) && !text.starts_with(['=', '@']) {
            return text.into_owned();
        }
        match self {
            Self::Posix if str::from_utf8(word).is_err() || text.contains(needs_escape) => with_escapes(word),
            Self::Posix => format!("'{}'", text.replace('\'', r"'\''")),
            Self::Windows => for_windows(&text),
        }
    }
}

/// Quotes `text` as one word of this system's shell.
pub fn shell_word(text: &str) -> String {
    Shell::NATIVE.quote(text)
}

/// Like [`shell_word`], for a path. One that would look like a flag gets a leading `./`.
pub fn shell_path(path: &Path) -> String {
    let bytes = path.as_os_str().as_encoded_bytes();
    let prefix: &[u8] = if bytes.starts_with(b"-") { b"./" } else { b"" };
    Shell::NATIVE.quote([prefix, bytes].concat())
}

/// A command's last argument. One that would look like a flag follows `--`.
pub fn shell_operand(text: &str) -> String {
    let separator = if text.starts_with('-') { "-- " } else { "" };
    format!("{separator}{}", shell_word(text))
}

/// A flag with its value. One that would look like another flag is attached with `=`.
pub fn shell_flag(flag: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("{flag}{separator}{}", shell_word(value))
}

fn needs_escape(c: char) -> bool {
    is_active(c) && !matches!(c, '\n' | '\t')
}

/// The `$'..'` form, which spells out bytes that a terminal cannot show.
fn with_escapes(word: &[u8]) -> String {
    let mut quoted = String::from("$'");
    for &byte in word {
        if byte == b' ' || (byte.is_ascii_graphic() && !b"'\\".contains(&byte)) {
            quoted.push(byte.into());
        } else {
            let _ = write!(quoted, "\\{byte:03o}");
        }
    }
    quoted + "'"
}

fn for_windows(text: &str) -> String {
    // Both shells read double quotes, but expand or end them at these characters.
    if !text.contains(['"', '$', '`', '%', '!', '“', '”', '„']) {
        // A program reads backslashes before a quote as escapes.
        let backslashes = &text[text.trim_end_matches('\\').len()..];
        return format!("\"{text}{backslashes}\"");
    }
    let mut quoted = String::from("'");
    for c in text.chars() {
        // PowerShell takes typographic quotes for straight ones.
        let is_quote = matches!(c, '\'' | '‘' | '’' | '‚' | '‛');
        quoted.extend(std::iter::repeat_n(c, if is_quote { 2 } else { 1 }));
    }
    quoted + "'"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_that_need_quotes_get_them() {
        for (word, posix, windows) in [
            ("hf://org/name:Q8_0", "hf://org/name:Q8_0", "hf://org/name:Q8_0"),
            ("日本語", "日本語", "日本語"),
            ("", "''", r#""""#),
            ("it's mine", r"'it'\''s mine'", r#""it's mine""#),
            (r"C:\data", r"'C:\data'", r"C:\data"),
            (r"C:\My Drive\", r"'C:\My Drive\'", r#""C:\My Drive\\""#),
            ("$it's", r"'$it'\''s'", "'$it''s'"),
        ] {
            assert_eq!([Shell::Posix.quote(word), Shell::Windows.quote(word)], [posix, windows]);
        }
    }

    #[test]
    fn a_value_never_looks_like_a_flag() {
        assert_eq!(shell_path(Path::new("-data")), "./-data");
        assert_eq!([shell_operand("-big"), shell_operand("big")], ["-- -big", "big"]);
        assert_eq!([shell_flag("--model", "-big"), shell_flag("--model", "big")], ["--model=-big", "--model big"]);
    }

    #[cfg(unix)]
    #[test]
    fn a_shell_reads_every_printed_word_back() {
        let mut words: Vec<Vec<u8>> = (1..=u8::MAX).flat_map(|byte| [vec![byte], vec![b'a', byte, b'7']]).collect();
        let texts = ["", "~/a", "a  b", "$(id) `id`", "{a,b}", "a\r\nb", "\u{202e}é'\\", "\u{a0}"];
        words.extend(texts.map(Vec::from));
        let quoted: Vec<_> = words.iter().map(|word| Shell::Posix.quote(word)).collect();
        let command = format!(r"printf '%s\0' {}", quoted.join(" "));
        let printed = crate::text::printable(&command);
        let output = std::process::Command::new("bash").args(["-c", &printed]).output().unwrap();
        let read: Vec<_> = output.stdout.strip_suffix(b"\0").unwrap().split(|byte| *byte == 0).collect();
        assert_eq!(read, words);
    }
}
