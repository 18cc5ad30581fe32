//! Messages on stderr, and untrusted text on a terminal.
//!
//! Invariants: a failed write is ignored, where `eprintln!` would panic; and in a node, a reader that stops reading
//! delays the caller once, by a bounded time.

use std::borrow::Cow;
use std::fmt::Display;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Messages held for a stalled reader. Further ones are dropped.
const QUEUED_MAX: usize = 1024;
/// A write that takes longer counts as stalled.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

static BACKGROUND: OnceLock<BackgroundWriter> = OnceLock::new();

/// Writes a line to stderr, with control characters escaped. Write errors are ignored.
pub fn note(message: impl Display) {
    note_part(format_args!("{message}\n"));
}

/// Like [`note`], without the line break.
pub fn note_part(message: impl Display) {
    write(printable(&message.to_string()).as_bytes());
}

/// Replaces control characters other than line feed and tab with visible symbols, so that `text` cannot send commands
/// to a terminal.
pub fn printable(text: &str) -> Cow<'_, str> {
    escape(text, |c| c.is_control() && !matches!(c, '\n' | '\t'))
}

/// Like [`printable`], for text that must stay on one line.
pub(super) fn single_line(text: &str) -> Cow<'_, str> {
    escape(text, char::is_control)
}

fn escape(text: &str, is_unsafe: impl Fn(char) -> bool) -> Cow<'_, str> {
    // Unicode's Control Pictures block mirrors C0.
    let symbol = |c: char| match c {
        '\0'..='\x1f' => char::from_u32(0x2400 + u32::from(c)).unwrap_or(char::REPLACEMENT_CHARACTER),
        _ => char::REPLACEMENT_CHARACTER,
    };
    match text.contains(&is_unsafe) {
        true => text.chars().map(|c| if is_unsafe(c) { symbol(c) } else { c }).collect(),
        false => text.into(),
    }
}

/// From now on, drops messages instead of blocking while nobody reads stderr.
pub(super) fn drop_messages_when_stalled() {
    if let Ok(writer) = BackgroundWriter::start(io::stderr(), WRITE_TIMEOUT) {
        let _ = BACKGROUND.set(writer);
    }
}

fn write(bytes: &[u8]) {
    match BACKGROUND.get() {
        Some(writer) => writer.write(bytes),
        None => drop(io::stderr().write_all(bytes)),
    }
}

/// Stderr for the logger. It never reports an error.
pub(super) struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        write(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes on its own thread. Callers wait for their message unless the output is stalled, so that a crash loses none.
struct BackgroundWriter {
    queue: SyncSender<(Vec<u8>, SyncSender<()>)>,
    stalled: Arc<AtomicBool>,
    timeout: Duration,
}

impl BackgroundWriter {
    fn start(mut out: impl Write + Send + 'static, timeout: Duration) -> io::Result<Self> {
        let (queue, messages) = sync_channel(QUEUED_MAX);
        let writer = Self { queue, stalled: Arc::default(), timeout };
        let stalled = writer.stalled.clone();
        std::thread::Builder::new().name("stderr".into()).spawn(move || {
            for (message, written) in messages {
                let _ = out.write_all(&message);
                stalled.store(false, Ordering::Relaxed);
                let _ = written.send(());
            }
        })?;
        Ok(writer)
    }

    fn write(&self, bytes: &[u8]) {
        let (written, acknowledged) = sync_channel(1);
        let waits = self.queue.try_send((bytes.to_vec(), written)).is_ok() && !self.stalled.load(Ordering::Relaxed);
        if waits && acknowledged.recv_timeout(self.timeout).is_err() {
            self.stalled.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn control_characters_become_visible() {
        assert_eq!(printable("a\x1b]0;title\x07\r\u{9b}2J\x7f"), "a␛]0;title␇␍\u{fffd}2J\u{fffd}");
        assert_eq!(printable("naïve\n\t日本"), "naïve\n\t日本");
        assert_eq!(single_line("a\nb"), "a␊b");
    }

    #[test]
    fn a_stalled_reader_loses_messages_and_blocks_nobody() {
        const MESSAGE: [u8; 1024] = [b'x'; 1024];
        let (mut reader, pipe) = io::pipe().unwrap();
        let writer = BackgroundWriter::start(pipe, Duration::from_millis(10)).unwrap();
        let sent = 4 * QUEUED_MAX;
        (0..sent).for_each(|_| writer.write(&MESSAGE));
        drop(writer);
        let received = reader.read_to_end(&mut Vec::new()).unwrap() / MESSAGE.len();
        assert!((QUEUED_MAX..sent).contains(&received), "{received}");
    }
}
