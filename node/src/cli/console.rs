//! Writes messages to stderr, and escapes untrusted text for terminals.
//!
//! Invariants: a failed write is ignored, whereas `eprintln!` would panic. In a node, a stalled reader of stderr blocks
//! the caller only once, for a bounded time.

use std::error::Error;
use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::builder::Styles;
use clap::error::ContextValue;
use coel_base::text::{abridged, message, single_line};
use coel_weights::input::fault::without_errno;

/// Messages held for a stalled reader. Further ones are dropped.
const QUEUED_MAX: usize = 1024;
/// A write that takes longer counts as stalled.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum length of a table cell. It is long enough to show the route through a large mesh.
const CELL_CHARS_MAX: usize = 400;

static BACKGROUND: OnceLock<BackgroundWriter> = OnceLock::new();
static HAS_PROGRESS_BAR: AtomicBool = AtomicBool::new(false);

/// Writes a line to stderr, with control characters escaped and very long text abridged. Write errors are ignored.
pub fn note(message: impl Display) {
    note_part(format_args!("{message}\n"));
}

/// Like [`note`], without the line break.
pub fn note_part(message: impl Display) {
    write(coel_base::text::message(&without_errno(&message.to_string())).as_bytes());
}

/// `text` as a table cell: on one line, and abridged if it is very long.
pub(crate) fn cell(text: &str) -> String {
    single_line(&abridged(text, CELL_CHARS_MAX)).into_owned()
}

/// Prints clap's help, version or error, and returns the exit code for it.
pub fn print_usage(error: clap::Error) -> ExitCode {
    let code = if error.use_stderr() { ExitCode::from(2) } else { ExitCode::SUCCESS };
    let _ = if has_unsafe_value(&error) {
        io::stderr().write_all(escaped_usage(error).as_bytes())
    } else {
        // clap chooses the output stream and whether to use colors.
        error.print()
    };
    code
}

/// Whether the error quotes text that has to be escaped or abridged.
fn has_unsafe_value(error: &clap::Error) -> bool {
    error.context().any(|(_, value)| matches!(value, ContextValue::String(value) if cell(value) != *value))
        || error.source().map(ToString::to_string).is_some_and(|cause| message(&cause) != cause)
}

/// Renders the error with control characters escaped. clap's colors are turned off, because their escape sequences
/// cannot be distinguished from those in the user's values.
fn escaped_usage(error: clap::Error) -> String {
    let mut error = error.with_cmd(&clap::Command::default().styles(Styles::plain()));
    for (kind, value) in error.context().map(|(kind, value)| (kind, value.clone())).collect::<Vec<_>>() {
        match value {
            ContextValue::String(value) => error.insert(kind, ContextValue::String(cell(&value))),
            ContextValue::StyledStr(_) | ContextValue::StyledStrs(_) => error.remove(kind),
            _ => None,
        };
    }
    message(&error.render().ansi().to_string())
}

/// From now on, drops messages instead of blocking while nobody reads stderr.
pub fn drop_messages_when_stalled() {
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

/// Records whether a progress bar is on stderr's last line. Log lines then erase it, and it redraws itself below them.
pub(super) fn set_has_progress_bar(has_bar: bool) {
    HAS_PROGRESS_BAR.store(has_bar, Ordering::Relaxed);
}

/// Stderr for the logger. It never reports an error.
pub(super) struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        const ERASE_LINE: &[u8] = b"\r\x1b[K";
        if HAS_PROGRESS_BAR.load(Ordering::Relaxed) {
            write(&[ERASE_LINE, bytes].concat());
        } else {
            write(bytes);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes on its own thread. Unless the output is stalled, callers block until their message is written, so that a
/// crash loses no messages.
struct BackgroundWriter {
    /// Each message comes with a channel that acknowledges its write.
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
        let is_queued = self.queue.try_send((bytes.to_vec(), written)).is_ok();
        if !is_queued || self.stalled.load(Ordering::Relaxed) {
            return;
        }
        if acknowledged.recv_timeout(self.timeout).is_err() {
            self.stalled.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn usage_errors_escape_control_characters() {
        let refuse = |value: &str| Err::<u8, _>(format!("'{value}' is no size"));
        let command = clap::Command::new("coel").arg(clap::Arg::new("memory").long("memory").value_parser(refuse));
        let error = |argument: &str| command.clone().try_get_matches_from(["coel", argument]).unwrap_err();
        assert!(!has_unsafe_value(&error("--memory=é")));
        for (argument, shown) in [
            ("--memory=1\x1b]0;x", "invalid value '1␛]0;x' for '--memory <memory>': '1␛]0;x' is no size"),
            ("--\u{202e}\r", "unexpected argument '--<U+202E>␍'"),
            (&format!("--memory={}", "9".repeat(100_000)), "9' is no size"),
        ] {
            assert!(has_unsafe_value(&error(argument)));
            let text = escaped_usage(error(argument));
            assert!(text.contains(shown) && !text.contains("␛[") && text.len() < 2200, "{text}");
        }
    }

    #[test]
    fn stalled_reader_drops_messages_without_blocking() {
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
