//! Reads users' text files and pipes. They are decoded by [`coel_os::text`], and CRLF becomes LF.

use std::{
    fs::File,
    io::{self, BufRead, ErrorKind, Read},
    path::{Path, PathBuf},
};

use coel_os::text::{DecodeError, Decoder};

use super::{
    bytes::{checked_length, too_long},
    fault,
};

/// Bytes that a [`Reader`] decodes at a time.
const CHUNK_BYTES: usize = 64 << 10;

/// Reads a whole file or pipe.
pub fn read(path: &Path) -> io::Result<String> {
    read_at_most(path, usize::MAX)
}

/// Like [`read`], and fails as soon as the file or its text has more than `bytes_max` bytes.
pub fn read_at_most(path: &Path, bytes_max: usize) -> io::Result<String> {
    let mut reader = Reader::open(path)?;
    checked_length(&reader.source, bytes_max as u64).map_err(fault::at(path))?;
    let mut text = String::new();
    while let Some(chunk) = reader.next_chunk()? {
        if chunk.len() > bytes_max - text.len() {
            return Err(fault::at(path)(too_long(bytes_max as u64)));
        }
        text.push_str(chunk);
    }
    Ok(text)
}

/// A streaming version of [`read`], in constant memory. It reads ahead, so it is not for interactive input.
pub struct Reader<R> {
    source: R,
    name: PathBuf,
    decoder: Decoder,
    /// Ends the text for good, because the decoder cannot continue.
    failure: Option<DecodeError>,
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
        Self {
            source,
            name: name.into(),
            decoder: Decoder::default(),
            failure: None,
            holds_cr: false,
            is_at_end: false,
            text: String::new(),
            consumed: 0,
        }
    }

    /// The next piece of the text, which is never empty; `None` at the end.
    pub fn next_chunk(&mut self) -> io::Result<Option<&str>> {
        self.fill_buf()?;
        let start = std::mem::replace(&mut self.consumed, self.text.len());
        let rest = self.text.get(start..).ok_or_else(|| io::Error::other("part of a character was read as bytes"))?;
        Ok(Some(rest).filter(|rest| !rest.is_empty()))
    }

    fn refill(&mut self) -> io::Result<()> {
        if let Some(failure) = self.failure {
            return Err(failure.into());
        }
        let mut bytes = Vec::with_capacity(CHUNK_BYTES);
        let is_last = self.source.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut bytes)? < CHUNK_BYTES;
        let piece = self.decoder.decode(&bytes, is_last).inspect_err(|&failure| self.failure = Some(failure))?;
        self.text = [if self.holds_cr { "\r" } else { "" }, &piece].concat();
        self.holds_cr = !is_last && self.text.ends_with('\r');
        if self.holds_cr {
            self.text.pop();
        }
        self.text = self.text.replace("\r\n", "\n");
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
        let marked = format!("\u{feff}{text}");
        let utf16 = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect();
        vec![text.into(), marked.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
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
            assert_eq!(streamed(&bytes).unwrap(), "a café\n日本 🙂\rend\n");
            let lines: Vec<_> = Reader::new(&*bytes, "input").lines().map(Result::unwrap).collect();
            assert_eq!(lines, ["a café", "日本 🙂\rend"]);
        }
        for bytes in encodings("") {
            assert_eq!(streamed(&bytes).unwrap(), "");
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
            (&late[..], "input: line 20001 is not UTF-8"),
            (b"one\ntwo\n\xe6\x97", "input: line 3 is not UTF-8"),
            (b"o\0n\0e\0", "input: line 1 has a NUL"),
        ] {
            let mut reader = Reader::new(bytes, "input");
            for _ in 0..2 {
                let error = io::read_to_string(&mut reader).unwrap_err().to_string();
                assert!(error.starts_with(cause), "{error}");
            }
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
        std::fs::write(&path, [0; 4]).unwrap();
        assert!(read_at_most(&path, 3).unwrap_err().to_string().contains("a.txt: it is longer than 3 bytes"));
        assert!(read(&path).unwrap_err().to_string().contains("a.txt: line 1 has a NUL"));
        assert!(read(dir.path()).unwrap_err().to_string().ends_with("it is a folder, not a file"));
    }
}
