//! Reads text that is piped to a command in addition to its prompt.
//!
//! Stdin is often open without being meant for this command. A script may read it in a loop. Or ssh or a scheduler may
//! hold it open and never write. Invariants: the command neither consumes such input nor waits long for it, and prints
//! a notice whenever it skips input.

use std::io::{self, BufRead, IsTerminal, Read, Seek};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use coel_os::stdin::{self, Kind};
use coel_os::text::{self, Decoder};
use coel_placement::size::Size;

use super::console::note;

/// The help of `--stdin`.
pub const SHORT_HELP: &str = "Always read stdin to its end and put it before the prompt";
/// The long help of `--stdin`.
pub const HELP: &str = "Always read stdin to its end and put it before the prompt.\n\n\
                        By default, stdin is used if it is a file or a pipe, unless the calling script reads it too, \
                        or it stays silent for 3 s and no earlier command of the pipeline is running.";
/// Input size limit, far larger than any context. It only keeps an endless stream from filling memory.
const BYTES_MAX: u64 = 16 << 20;
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
const CHUNK_BYTES: usize = 64 << 10;

/// Returns the text piped to stdin, followed by a blank line and `prompt`. Returns only `prompt` if stdin has no text
/// for this command. Blocking.
pub fn before_prompt(prompt: String, is_forced: bool) -> io::Result<String> {
    let text = piped_text(is_forced).map_err(failure)?;
    Ok(match (text.trim_end(), prompt.is_empty()) {
        ("", _) => prompt,
        (text, true) => text.to_owned(),
        (text, false) => format!("{text}\n\n{prompt}"),
    })
}

/// The lines of stdin. It does not read ahead, so a script may wait for a reply before it writes its next line.
#[derive(Default)]
pub struct Lines {
    decoder: Decoder,
    /// The part of the next line that is decoded already.
    start: String,
    is_at_end: bool,
}

impl Lines {
    /// The next line without white space at its ends, or `None` at the end of the input. Blocking.
    pub fn read(&mut self) -> io::Result<Option<String>> {
        self.read_from(&mut io::stdin().lock()).map_err(failure)
    }

    fn read_from(&mut self, input: &mut impl BufRead) -> io::Result<Option<String>> {
        let mut line = std::mem::take(&mut self.start);
        while !self.is_at_end {
            let mut bytes = Vec::new();
            input.by_ref().take(BYTES_MAX + 1).read_until(b'\n', &mut bytes)?;
            if (line.len() + bytes.len()) as u64 > BYTES_MAX {
                return Err(too_large());
            }
            self.is_at_end = bytes.is_empty();
            let piece = self.decoder.decode(&bytes, self.is_at_end)?;
            // In UTF-16, the byte 0x0A is only half of a character, so a line may end inside the next piece.
            if let Some((end, rest)) = piece.split_once('\n') {
                self.start = rest.to_owned();
                return Ok(Some((line + end).trim().to_owned()));
            }
            line += &piece;
        }
        Ok((!line.is_empty()).then(|| line.trim().to_owned()))
    }
}

fn failure(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot read stdin: {error}"))
}

fn too_large() -> io::Error {
    io::Error::other(format!("the message is larger than {}", Size(BYTES_MAX)))
}

fn piped_text(is_forced: bool) -> io::Result<String> {
    let (mut stdin, kind) = stdin::open()?;
    let is_stream = kind == Kind::Stream;
    if !is_forced {
        if kind == Kind::Other {
            return Ok(String::new());
        }
        // A file offset past the start means that the calling script has read from the file.
        let is_shared = if is_stream { stdin::caller_reads_stdin() } else { stdin.stream_position()? > 0 };
        if is_shared {
            if stdin::has_data(&stdin) || (is_stream && stdin::pipeline_is_running()) {
                note("Stdin was left to the calling script; pass --stdin to use it, or add </dev/null.");
            }
            return Ok(String::new());
        }
    }
    // A user may type slowly, so a terminal has no timeout.
    let timeout = if stdin.is_terminal() { Duration::MAX } else { SILENCE_TIMEOUT };
    let bytes = collect(&read_chunks(stdin.try_clone()?)?, timeout, |has_begun| {
        let waits = is_forced || has_begun || stdin::pipeline_is_running();
        if waits {
            note("Waiting for the end of stdin.");
        } else {
            note("Ignoring stdin, which has no data yet; pass --stdin to wait for it, or add </dev/null.");
        }
        waits
    })?;
    if kind == Kind::File && !is_forced {
        // Rewind, because the file offset is shared with the calling script, which may want to read the file later.
        stdin.rewind()?;
    }
    Ok(text::decode(&bytes)?.replace("\r\n", "\n"))
}

/// Reads on its own thread, so that the read can be abandoned. The channel closes at the end of the input.
fn read_chunks(mut input: impl Read + Send + 'static) -> io::Result<Receiver<io::Result<Vec<u8>>>> {
    let (sender, chunks) = sync_channel(1);
    std::thread::Builder::new().name("stdin".into()).spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let chunk = match input.read(&mut buffer) {
                Ok(0) => return,
                Ok(bytes) => Ok(buffer[..bytes].to_vec()),
                // A pipe inherited from Node.js or ssh may be in non-blocking mode.
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
                    std::thread::sleep(Duration::from_millis(10));
                    continue;
                }
                Err(error) => Err(error),
            };
            if sender.send(chunk).is_err() {
                return;
            }
        }
    })?;
    Ok(chunks)
}

/// Concatenates the chunks. The first time that none arrives within `timeout`, calls `keeps_waiting` with whether any
/// data has arrived so far. If that returns true, waits without a timeout; otherwise stops reading.
fn collect(
    chunks: &Receiver<io::Result<Vec<u8>>>,
    mut timeout: Duration,
    mut keeps_waiting: impl FnMut(bool) -> bool,
) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    loop {
        match chunks.recv_timeout(timeout) {
            Ok(chunk) => bytes.extend(chunk?),
            Err(RecvTimeoutError::Timeout) if keeps_waiting(!bytes.is_empty()) => timeout = Duration::MAX,
            Err(_) => return Ok(bytes),
        }
        if bytes.len() as u64 > BYTES_MAX {
            return Err(too_large());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_is_reported_once_and_later_input_is_kept() {
        let (sender, chunks) = sync_channel(1);
        sender.send(Ok(b"early ".to_vec())).unwrap();
        let mut sender = Some(sender);
        let bytes = collect(&chunks, Duration::ZERO, |has_begun| {
            sender.take().unwrap().send(Ok(b"late".to_vec())).unwrap();
            has_begun
        });
        assert_eq!(bytes.unwrap(), b"early late");
    }

    #[test]
    fn open_pipe_without_data_times_out() {
        let (_sender, chunks) = sync_channel(1);
        assert_eq!(collect(&chunks, Duration::ZERO, |has_begun| has_begun).unwrap(), b"");
    }

    #[test]
    fn lines_are_read_one_by_one() {
        let all = |mut input: &[u8]| {
            let mut lines = Lines::default();
            std::iter::from_fn(|| lines.read_from(&mut input).transpose()).collect::<io::Result<Vec<_>>>()
        };
        for text in ["\u{feff}é\r\n\r\n上 b\r\n", "\u{feff}é\n\n上 b"] {
            let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<_>>();
            for bytes in [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(all(&bytes).unwrap(), ["é", "", "上 b"]);
            }
        }
        let mut input = &b"a\nb\n"[..];
        assert_eq!(Lines::default().read_from(&mut input).unwrap().unwrap(), "a");
        assert_eq!(input, b"b\n");
        assert!(all(b"a\ncaf\xe9 au lait\n").unwrap_err().to_string().starts_with("line 2 is not UTF-8"));
        assert!(all(&[0; 512]).unwrap_err().to_string().contains("binary data"));
    }

    #[test]
    fn endless_input_is_refused() {
        let chunks = read_chunks(io::repeat(0)).unwrap();
        let error = collect(&chunks, Duration::MAX, |_| true).unwrap_err();
        assert_eq!(error.to_string(), format!("the message is larger than {}", Size(16 << 20)));
    }
}
