//! Collects a JSON body of at most [`BODY_BYTES_MAX`], and makes space for the rest of a longer one by dropping the data
//! of its oldest images.
//!
//! Images are dropped several at a time, and regardless of how the body is cut into frames. The next turns of a
//! conversation therefore lose the same ones, and hit the prefix cache.

use std::io::{self, ErrorKind, Write};

use super::{BODY_BYTES_MAX, UPLOAD_BYTES_MAX};
use crate::http::images::{PLACEHOLDER, is_image_data};

/// Writing fails with [`ErrorKind::WriteZero`] once the body is too large.
pub(super) struct Buffer {
    pub bytes: Vec<u8>,
    /// Maximum length of `bytes`.
    limit: usize,
    /// Bytes received so far, including those of dropped images.
    written: usize,
    /// The search for images resumes here, outside any string.
    searched: usize,
    /// The latest key before `searched`.
    key: Vec<u8>,
}

impl Default for Buffer {
    fn default() -> Self {
        Self { bytes: Vec::new(), limit: BODY_BYTES_MAX, written: 0, searched: 0, key: Vec::new() }
    }
}

impl Buffer {
    /// Replaces the oldest images with [`PLACEHOLDER`] in place: one, and further ones up to a third of the limit.
    fn drop_images(&mut self) {
        /// Longer than any key of an image.
        const KEY_BYTES_MAX: usize = 16;
        // The bytes before `read` have been examined, and moved towards the front by `freed`.
        let mut read = self.searched;
        let mut freed = 0;
        let placeholder = format!("{PLACEHOLDER}\"");
        while let Some(JsonString { start, end, is_key }) = next_string(&self.bytes, read) {
            let text = &self.bytes[start..end - 1];
            if is_key {
                text[..text.len().min(KEY_BYTES_MAX)].clone_into(&mut self.key);
            }
            let is_image = !is_key && text.len() > PLACEHOLDER.len() && is_image_data(&self.key, text);
            if is_image {
                let has_freed_enough = freed > 0 && freed + text.len() > self.limit / 3;
                if has_freed_enough {
                    break;
                }
                self.bytes.copy_within(read..start, read - freed);
                self.bytes[start - freed..][..placeholder.len()].copy_from_slice(placeholder.as_bytes());
                freed += end - start - placeholder.len();
            } else {
                self.bytes.copy_within(read..end, read - freed);
            }
            read = end;
        }
        self.searched = read - freed;
        self.bytes.drain(self.searched..read);
    }
}

/// A string in a JSON text.
struct JsonString {
    /// The position after the opening quote.
    start: usize,
    /// The position after the closing quote.
    end: usize,
    is_key: bool,
}

/// The first string from `from` on. `None` unless the string and the punctuation after it have arrived.
fn next_string(json: &[u8], from: usize) -> Option<JsonString> {
    let start = from + json[from..].iter().position(|byte| *byte == b'"')? + 1;
    let mut at = start;
    while *json.get(at)? != b'"' {
        at += if json[at] == b'\\' { 2 } else { 1 };
    }
    let end = at + 1;
    let punctuation = *json[end..].trim_ascii_start().first()?;
    Some(JsonString { start, end, is_key: punctuation == b':' })
}

impl Write for Buffer {
    fn write(&mut self, more: &[u8]) -> io::Result<usize> {
        if self.bytes.len() == self.limit {
            self.drop_images();
        }
        let length = more.len().min(self.limit - self.bytes.len()).min(UPLOAD_BYTES_MAX - self.written);
        self.bytes.extend_from_slice(&more[..length]);
        self.written += length;
        if length == 0 && !more.is_empty() { Err(ErrorKind::WriteZero.into()) } else { Ok(length) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = 12_900;

    fn collect(body: &str, frame_bytes: usize) -> Option<String> {
        let mut buffer = Buffer { limit: LIMIT, ..Buffer::default() };
        for frame in body.as_bytes().chunks(frame_bytes) {
            buffer.write_all(frame).ok()?;
            assert!(buffer.bytes.len() <= LIMIT);
        }
        String::from_utf8(buffer.bytes).ok()
    }

    #[test]
    fn the_oldest_images_are_dropped_in_steps_however_the_body_arrives() {
        for (start, part) in [
            ("data:image/png;base64,", r#"{"a":"\"\\","url" : "X"}"#),
            (r"data:image\/png;base64,", r#"{"image_url":"X"}"#),
            (r"\/9j\/", r#"{"data":"X"}"#),
            ("iVBORw0KGgo", r#""X""#),
        ] {
            let image = format!("{start:A<1000}");
            for (count, dropped) in [(12, 0), (13, 4), (16, 4), (17, 8), (30, 20)] {
                let body = format!(r#"{{"images":[{}]}}"#, vec![part.replace('X', &image); count].join(","));
                for frame_bytes in [1, 999, usize::MAX] {
                    let expected = body.replacen(&image, PLACEHOLDER, dropped);
                    assert!(collect(&body, frame_bytes) == Some(expected), "{count} of {part}");
                }
            }
        }
    }

    #[test]
    fn text_is_never_dropped_and_one_image_must_fit() {
        for (key, start, count) in [("text", "data:image/png", 20), ("data", "Dear", 20), ("url", "data:image/png", 1)]
        {
            let part = format!(r#"{{"{key}":"{start}{}"}},"#, "A".repeat(LIMIT / count));
            assert_eq!(collect(&part.repeat(count), 100), None, "{key}");
        }
    }

    #[test]
    fn dropped_images_count_towards_the_limit_of_an_upload() {
        let mut buffer = Buffer { written: UPLOAD_BYTES_MAX - 1, ..Buffer::default() };
        assert!(buffer.write_all(b" ").is_ok() && buffer.write_all(b" ").is_err());
    }
}
