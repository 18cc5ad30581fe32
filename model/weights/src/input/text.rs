//! Decodes users' text: UTF-8 or UTF-16, with or without a byte order mark.
//!
//! Legacy code pages are refused rather than guessed, because a wrong guess changes the text silently.

use std::{
    borrow::Cow,
    fs::File,
    io::{self, BufRead, ErrorKind, Read},
    path::{Path, PathBuf},
};

use super::{bytes::too_long, fault};

const BOM: char = '\u{feff}';
/// Bytes that a [`Reader`] decodes at a time.
const CHUNK_BYTES: usize = 64 << 10;
/// Bytes at the start from which the encoding is detected.
const SAMPLE_BYTES: usize = 256;

/// Magic bytes of binary formats that users may pass instead of text.
const FORMATS: [(&[u8], &str); 9] = [
    (b"\x1f\x8b", "a gzip archive"),
    (b"\x28\xb5\x2f\xfd", "a zstd archive"),
    (b"\xfd7zXZ", "an xz archive"),
    (b"PK\x03\x04", "a zip archive or an office document"),
    (b"%PDF-", "a PDF document"),
    (b"PAR1", "a Parquet file"),
    (b"GGUF", "a GGUF model"),
    (b"\x89PNG", "a PNG image"),
    (b"\xff\xd8\xff", "a JPEG image"),
];

/// The reason that bytes cannot be decoded as text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    #[error(
        "line {line} is not UTF-8 (byte 0x{byte:02X}); the encoding may be Windows-1252 or another code page. \
         Save the text as UTF-8"
    )]
    NotUtf8 { line: u64, byte: u8 },
    #[error("line {line} is not valid UTF-16; save the text as UTF-8")]
    NotUtf16 { line: u64 },
    #[error("it ends in the middle of a character on line {line}: it is cut off, or not UTF-8")]
    Truncated { line: u64 },
    #[error("it is UTF-32; save the text as UTF-8")]
    Utf32,
    #[error("it is {0}, not UTF-8 text")]
    Binary(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Encoding {
    Utf8,
    Utf16Le,
    Utf16Be,
}

impl Encoding {
    fn detect(bytes: &[u8]) -> Result<Self, DecodeError> {
        let sample = &bytes[..bytes.len().min(SAMPLE_BYTES)];
        let (units, _) = sample.as_chunks::<2>();
        // Without a byte order mark, UTF-16 is recognized by the zero high bytes of its ASCII characters.
        let zeros = |side: usize| units.iter().filter(|unit| unit[side] == 0).count();
        // `side` is a byte's index in a code unit. It is the high byte if it is zero in more than half of the units,
        // and none of those is a control character below tab, which suggests binary data.
        let is_high_byte = |side: usize| {
            let is_control = |unit: &[u8; 2]| unit[side] == 0 && unit[1 - side] < b'\t';
            zeros(side) * 4 > sample.len() && !units.iter().any(is_control)
        };
        match sample {
            [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err(DecodeError::Utf32),
            [0xff, 0xfe, ..] => Ok(Self::Utf16Le),
            [0xfe, 0xff, ..] => Ok(Self::Utf16Be),
            _ if is_high_byte(1) => Ok(Self::Utf16Le),
            _ if is_high_byte(0) => Ok(Self::Utf16Be),
            _ => Ok(Self::Utf8),
        }
    }
}

/// Decodes a text piece by piece.
struct Decoder {
    encoding: Encoding,
    /// The binary format that the first bytes suggest, reported if decoding fails.
    format: Option<&'static str>,
    /// The line that the next piece begins in.
    line: u64,
}

impl Decoder {
    fn new(start: &[u8]) -> Result<Self, DecodeError> {
        let format = FORMATS.iter().find(|(magic, _)| start.starts_with(magic)).map(|(_, name)| *name);
        Ok(Self { encoding: Encoding::detect(start)?, format, line: 1 })
    }

    /// Decodes the complete characters of `bytes`, and returns them with the bytes consumed. The last piece must be
    /// consumed entirely.
    fn decode<'a>(&mut self, bytes: &'a [u8], is_last: bool) -> Result<(Cow<'a, str>, usize), DecodeError> {
        let (text, used, is_valid) = match self.encoding {
            Encoding::Utf8 => utf8_prefix(bytes),
            Encoding::Utf16Le => utf16_prefix(bytes, u16::from_le_bytes),
            Encoding::Utf16Be => utf16_prefix(bytes, u16::from_be_bytes),
        };
        self.line += text.matches('\n').count() as u64;
        let line = self.line;
        if is_valid && (used == bytes.len() || !is_last) {
            return Ok((text, used));
        }
        Err(match self.format {
            Some(format) => DecodeError::Binary(format),
            None if self.encoding == Encoding::Utf8 && bytes.contains(&0) => DecodeError::Binary("binary data"),
            None if is_valid => DecodeError::Truncated { line },
            None if self.encoding == Encoding::Utf8 => DecodeError::NotUtf8 { line, byte: bytes[used] },
            None => DecodeError::NotUtf16 { line },
        })
    }
}

/// The valid prefix, its length in bytes, and whether the rest is at most an incomplete character.
type Prefix<'a> = (Cow<'a, str>, usize, bool);

fn utf8_prefix(bytes: &[u8]) -> Prefix<'_> {
    match str::from_utf8(bytes) {
        Ok(text) => (text.into(), bytes.len(), true),
        Err(error) => {
            let used = error.valid_up_to();
            (String::from_utf8_lossy(&bytes[..used]), used, error.error_len().is_none())
        }
    }
}

fn utf16_prefix(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Prefix<'static> {
    let mut text = String::with_capacity(bytes.len() / 2);
    let mut used = 0;
    for decoded in char::decode_utf16(bytes.as_chunks().0.iter().copied().map(unit)) {
        match decoded {
            Ok(character) => {
                text.push(character);
                used += 2 * character.len_utf16();
            }
            Err(error) => {
                // A high surrogate at the end may get its other half from the next piece.
                let is_incomplete = error.unpaired_surrogate() < 0xdc00 && bytes.len() - used < 4;
                return (text.into(), used, is_incomplete);
            }
        }
    }
    (text.into(), used, true)
}

/// Decodes `bytes` and drops the byte order mark. Line endings stay as they are.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    let (text, _) = Decoder::new(bytes)?.decode(bytes, true)?;
    Ok(match text {
        Cow::Borrowed(text) => text.trim_start_matches(BOM).into(),
        Cow::Owned(text) => text.trim_start_matches(BOM).to_owned().into(),
    })
}

/// Like [`decode`], and CRLF becomes LF.
pub fn decode_lines(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    let text = decode(bytes)?;
    Ok(if text.contains("\r\n") { text.replace("\r\n", "\n").into() } else { text })
}

/// Reads a file or a pipe as [`decode_lines`] does.
pub fn read(path: &Path) -> io::Result<String> {
    read_at_most(path, usize::MAX)
}

/// Like [`read`], and fails as soon as the text has more than `bytes_max` bytes.
pub fn read_at_most(path: &Path, bytes_max: usize) -> io::Result<String> {
    let mut reader = Reader::open(path)?;
    let mut text = String::new();
    while let Some(chunk) = reader.next_chunk()? {
        if chunk.len() > bytes_max - text.len() {
            return Err(fault::at(path)(too_long(bytes_max as u64)));
        }
        text.push_str(chunk);
    }
    Ok(text)
}

/// A streaming version of [`decode_lines`], in constant memory. It reads ahead, so it is not for interactive input.
pub struct Reader<R> {
    source: R,
    name: PathBuf,
    decoder: Option<Decoder>,
    /// Bytes that are read but not decoded yet.
    pending: Vec<u8>,
    /// Whether a CR at the end of the last piece is withheld from `text`, because it may belong to a CRLF.
    holds_cr: bool,
    is_at_end: bool,
    /// The current decoded piece.
    text: String,
    /// The bytes of `text` that have been handed out.
    consumed: usize,
}

impl Reader<File> {
    /// Opens a file or a pipe.
    pub fn open(path: &Path) -> io::Result<Self> {
        if path.is_dir() {
            return Err(fault::at(path)(ErrorKind::IsADirectory.into()));
        }
        Ok(Self::new(coel_os::file::open(path).map_err(fault::at(path))?, path))
    }
}

impl<R: Read> Reader<R> {
    /// Wraps `source`. Error messages begin with `name`.
    pub fn new(source: R, name: impl Into<PathBuf>) -> Self {
        let name = name.into();
        let pending = Vec::new();
        let text = String::new();
        Self { source, name, decoder: None, pending, holds_cr: false, is_at_end: false, text, consumed: 0 }
    }

    /// The next piece of the text, which is never empty; `None` at the end.
    pub fn next_chunk(&mut self) -> io::Result<Option<&str>> {
        self.fill_buf()?;
        let start = std::mem::replace(&mut self.consumed, self.text.len());
        let rest = self.text.get(start..).ok_or_else(|| io::Error::other("part of a character was read as bytes"))?;
        Ok(Some(rest).filter(|rest| !rest.is_empty()))
    }

    fn refill(&mut self) -> io::Result<()> {
        let invalid = |error| io::Error::new(ErrorKind::InvalidData, error);
        let read_bytes = self.source.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut self.pending)?;
        let is_last = read_bytes < CHUNK_BYTES;
        let is_first = self.decoder.is_none();
        let decoder = match &mut self.decoder {
            Some(decoder) => decoder,
            none => none.insert(Decoder::new(&self.pending).map_err(invalid)?),
        };
        let (piece, used) = decoder.decode(&self.pending, is_last).map_err(invalid)?;
        let piece = if is_first { piece.trim_start_matches(BOM) } else { &piece };
        self.text = [if self.holds_cr { "\r" } else { "" }, piece].concat();
        self.holds_cr = !is_last && self.text.ends_with('\r');
        if self.holds_cr {
            self.text.pop();
        }
        self.text = self.text.replace("\r\n", "\n");
        self.pending.drain(..used);
        self.consumed = 0;
        self.is_at_end = is_last;
        Ok(())
    }
}

impl<R: Read> BufRead for Reader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.text.len() && !self.is_at_end {
            self.refill().map_err(|error| fault::at(&self.name)(error))?;
        }
        Ok(&self.text.as_bytes()[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed = (self.consumed + bytes).min(self.text.len());
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(into)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encodings(text: &str) -> Vec<Vec<u8>> {
        let utf16 = |text: &str, unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
        let all = |text: &str| [text.into(), utf16(text, u16::to_le_bytes), utf16(text, u16::to_be_bytes)];
        [all(text), all(&format!("{BOM}{text}"))].concat()
    }

    fn streamed(bytes: &[u8]) -> Result<String, String> {
        let (mut reader, mut text) = (Reader::new(bytes, "input"), String::new());
        while let Some(chunk) = reader.next_chunk().map_err(|error| error.to_string())? {
            text.push_str(chunk);
        }
        Ok(text)
    }

    #[test]
    fn every_encoding_gives_the_same_text() {
        for bytes in encodings("a café\r\n日本 🙂\rend\r\n") {
            assert_eq!(decode(&bytes).unwrap(), "a café\r\n日本 🙂\rend\r\n");
            assert_eq!(decode_lines(&bytes).unwrap(), "a café\n日本 🙂\rend\n");
            let lines: Vec<_> = Reader::new(&*bytes, "input").lines().map(Result::unwrap).collect();
            assert_eq!(lines, ["a café", "日本 🙂\rend"]);
        }
        for bytes in encodings("") {
            assert_eq!((decode(&bytes).unwrap().as_ref(), streamed(&bytes).unwrap().as_str()), ("", ""));
        }
        for plain in ["one\0two\0", "\0\0\0\0", "PAR1 is a name", "x"] {
            assert_eq!(decode(plain.as_bytes()).unwrap(), plain);
        }
    }

    #[test]
    fn characters_and_line_endings_may_span_chunks() {
        for padding in [CHUNK_BYTES / 2, CHUNK_BYTES].into_iter().flat_map(|edge| edge - 13..=edge) {
            let start = "x".repeat(padding);
            for bytes in encodings(&format!("{start}🙂\r\n\r\r\né\r")) {
                assert!(streamed(&bytes).unwrap() == format!("{start}🙂\n\r\né\r"), "after {padding} characters");
            }
        }
    }

    #[test]
    fn errors_name_the_line_and_the_cause() {
        let late = [&b"line\n".repeat(20_000), &b"caf\xe9 au lait"[..]].concat();
        for (bytes, cause) in [
            (&b"one\ncaf\xe9 au lait"[..], "line 2 is not UTF-8 (byte 0xE9)"),
            (&late, "line 20001 is not UTF-8 (byte 0xE9)"),
            (b"one\ntwo\n\xe6\x97", "middle of a character on line 3"),
            (b"\xff\xfea\0\n\0b", "middle of a character on line 2"),
            (b"\xff\xfe\n\0\x00\xd8a\0", "line 2 is not valid UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (b"\x1f\x8b\x08\0\0\0\0\0", "gzip"),
            (b"\x7fELF\x02\x01\x01\0\0\0\xff", "binary data"),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
            assert_eq!(streamed(bytes).unwrap_err(), format!("input: {error}"));
        }
    }

    #[test]
    fn files_are_bounded_and_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.txt");
        assert_eq!(read(&path).unwrap_err().kind(), ErrorKind::NotFound);
        std::fs::write(&path, "1234").unwrap();
        assert_eq!(read_at_most(&path, 4).unwrap(), "1234");
        assert!(read_at_most(&path, 3).unwrap_err().to_string().contains("a.txt: it is longer than 3 bytes"));
        assert!(read(dir.path()).unwrap_err().to_string().ends_with("it is a folder, not a file"));
    }
}
