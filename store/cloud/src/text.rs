//! Reads the small text files that this crate reads itself: tokens, credentials and shard indexes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The size limit of a file with a token, credentials or a commit's hash.
pub(crate) const SETTINGS_BYTES_MAX: u64 = 4 << 20;

/// Reads a file of at most `bytes_max` bytes. One that is not text gives [`ErrorKind::InvalidData`].
pub(crate) fn read(path: &Path, bytes_max: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        let cause = format!("it is longer than {} MiB, the limit for such a file", bytes_max >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, cause));
    }
    Ok(coel_os::text::decode(&bytes)?.into_owned())
}

/// `value` without the white space and quotes that an environment file leaves around it.
pub(crate) fn unquote(value: &str) -> &str {
    let value = value.trim();
    let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
    unquoted.unwrap_or(value).trim()
}

/// The keys and values of a section of an INI file.
pub(crate) type Section = BTreeMap<String, String>;

/// The keys of the sections with one of these headers. Lines indented below a key are its sub-settings and are skipped.
/// `rust-ini` would read them as keys of the section.
pub(crate) fn section(text: &str, headers: &[&str]) -> Option<Section> {
    let mut found = None::<Section>;
    let mut is_inside = false;
    let mut key_indent = usize::MAX;
    for line in text.lines() {
        let indent = line.len() - line.trim_start().len();
        let line = line.trim();
        if let Some((header, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            let header = header.replace('"', "").split_whitespace().collect::<Vec<_>>().join(" ");
            is_inside = headers.contains(&header.as_str());
            key_indent = usize::MAX;
            if is_inside {
                found.get_or_insert_default();
            }
        } else if let Some((key, value)) = line.split_once('=')
            && is_inside
            && indent <= key_indent
            && !line.starts_with(['#', ';'])
        {
            key_indent = indent;
            if !value.trim().is_empty() {
                found.get_or_insert_default().insert(key.trim().to_ascii_lowercase(), value.trim().to_owned());
            }
        }
    }
    found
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
            assert_eq!(token.unwrap().unwrap().reveal(), "hf_a");
        }
    }

    #[test]
    fn a_token_file_that_is_not_text_is_named() {
        let home = tempfile::tempdir().unwrap();
        let environment = Environment::new([("HF_HOME", home.path().to_str().unwrap())]);
        for (bytes, cause) in [(&b"hf_\xe9a"[..], "token: line 1 is not UTF-8"), (b"h\0f\0", "token: line 1 has a NUL")]
        {
            std::fs::write(home.path().join("token"), bytes).unwrap();
            let error = environment.hugging_face_token().unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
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
