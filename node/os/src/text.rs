//! Turns bytes into text, as each system's editors and shells save it.
//!
//! A byte order mark selects UTF-8 or UTF-16, and is dropped. No encoding is guessed and no byte is replaced, because
//! either would change the text silently. Line endings stay as they are.

use std::borrow::Cow;
use std::io;

use encoding_rs::{DecoderResult, Encoding, UTF_8};

/// The reason that bytes are not text. Lines count from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("line {line} is not {}; save the text as UTF-8", encoding.name())]
    Malformed { line: u64, encoding: &'static Encoding },
    #[error("line {line} has a NUL, as in binary data or UTF-16 without a byte order mark; save the text as UTF-8")]
    Nul { line: u64 },
}

impl From<DecodeError> for io::Error {
    fn from(error: DecodeError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Decodes `bytes`, which are UTF-8 unless they have a byte order mark. UTF-8 is not copied.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    if let (text, _, false) = UTF_8.decode(bytes)
        && !text.contains('\0')
    {
        return Ok(text);
    }
    // Only a `Decoder` tells the line of the fault.
    Decoder::default().decode(bytes, true).map(Cow::Owned)
}

/// Does what [`decode`] does, piece by piece.
pub struct Decoder {
    inner: encoding_rs::Decoder,
    /// The line that the next piece begins in.
    line: u64,
}

impl Default for Decoder {
    fn default() -> Self {
        Self { inner: UTF_8.new_decoder(), line: 1 }
    }
}

impl Decoder {
    /// The characters that `piece` completes.
    ///
    /// # Panics
    /// If it is called again after the last piece.
    pub fn decode(&mut self, piece: &[u8], is_last: bool) -> Result<String, DecodeError> {
        let bytes_max = self.inner.max_utf8_buffer_length_without_replacement(piece.len());
        let mut text = String::with_capacity(bytes_max.expect("a piece is far smaller than the address space"));
        let (result, _) = self.inner.decode_to_string_without_replacement(piece, &mut text, is_last);
        let nul = text.find('\0');
        self.line += text[..nul.unwrap_or(text.len())].matches('\n').count() as u64;
        let line = self.line;
        match result {
            _ if nul.is_some() => Err(DecodeError::Nul { line }),
            DecoderResult::InputEmpty => Ok(text),
            DecoderResult::Malformed(..) => Err(DecodeError::Malformed { line, encoding: self.inner.encoding() }),
            DecoderResult::OutputFull => unreachable!("the text has room for the worst case"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn byte_by_byte(bytes: &[u8]) -> Result<String, DecodeError> {
        let mut decoder = Decoder::default();
        bytes.chunks(1).chain([&[][..]]).map(|piece| decoder.decode(piece, piece.is_empty())).collect()
    }

    #[test]
    fn a_byte_order_mark_selects_the_encoding() {
        for text in ["a café\r\n日本 🙂 \u{fffd}\rend\n", "x", ""] {
            let marked = format!("\u{feff}{text}");
            let utf16 = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect::<Vec<_>>();
            for bytes in [text.into(), marked.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(decode(&bytes).unwrap(), text);
                assert_eq!(byte_by_byte(&bytes).unwrap(), text);
            }
            assert!(matches!(decode(marked.as_bytes()), Ok(Cow::Borrowed(_))));
        }
    }

    #[test]
    fn errors_name_the_line_and_the_cause() {
        for (bytes, cause) in [
            (&b"one\ncaf\xe9 au lait"[..], "line 2 is not UTF-8"),
            (b"\xef\xbf\xbd\n\xff", "line 2 is not UTF-8"),
            (b"one\ntwo\n\xe6\x97", "line 3 is not UTF-8"),
            (b"\x1f\x8b\x08\0", "line 1 is not UTF-8"),
            (b"\xff\xfea\0\n\0b", "line 2 is not UTF-16LE"),
            (b"\xff\xfe\n\0\x00\xd8a\0", "line 2 is not UTF-16LE"),
            (b"one\ntwo\0\nthree", "line 2 has a NUL"),
            // UTF-16 without a mark, and UTF-32.
            (b"c\0a\0f\0\xe9\0", "line 1 has a NUL"),
            (b"\0a\0\n", "line 1 has a NUL"),
            (b"\xff\xfe\0\0a\0\0\0", "line 1 has a NUL"),
        ] {
            let error = decode(bytes).unwrap_err();
            assert!(error.to_string().starts_with(cause), "{error}");
            assert_eq!(byte_by_byte(bytes), Err(error));
        }
    }
}
