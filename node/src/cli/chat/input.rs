//! Reads the chat's messages: from a line editor on a terminal, or from a pipe.
//!
//! Reads block, so each runs on its own thread. Invariant: abandoning a read leaves the terminal as it was.

use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustyline::error::ReadlineError;
use rustyline::{Behavior, Config, DefaultEditor};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::base::system::TerminalMode;
use crate::cli::console::note;
use crate::config::Size;

const HISTORY_FILE: &str = "chat_history";
const HISTORY_LINES: usize = 1000;
/// How long a pipe may be silent before it is ignored. Schedulers and ssh leave stdin open without ever writing to it.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(3);
/// Far beyond any context; it only keeps an endless stream from filling the memory.
const PIPED_BYTES_MAX: u64 = 16 << 20;

/// What the user entered.
pub enum Line {
    Text(String),
    /// Ctrl-C.
    Interrupted,
    /// Ctrl-D.
    End,
}

/// A prompt with line editing, and a history that is kept in the data folder.
pub struct LineEditor {
    editor: Arc<Mutex<DefaultEditor>>,
    history: PathBuf,
}

impl LineEditor {
    pub fn open(data: &Path) -> Result<Self, ReadlineError> {
        // The prompt must not end up in a redirected transcript.
        let behavior = if io::stdout().is_terminal() { Behavior::Stdio } else { Behavior::PreferTerm };
        let config =
            Config::builder().max_history_size(HISTORY_LINES)?.history_ignore_space(true).auto_add_history(true);
        let mut editor = DefaultEditor::with_config(config.behavior(behavior).build())?;
        let history = data.join(HISTORY_FILE);
        // To create the file, rustyline would change the umask of the process, in which a node may be running.
        // The chat works without a history, so errors are ignored.
        let _ = File::options().append(true).create(true).mode(0o600).open(&history);
        let _ = editor.load_history(&history);
        Ok(Self { editor: Arc::new(Mutex::new(editor)), history })
    }

    pub async fn read(&mut self) -> Result<Line, ReadlineError> {
        let (editor, history) = (self.editor.clone(), self.history.clone());
        let mode = TerminalMode::save();
        let line = on_thread(move || {
            let mut editor = editor.lock().unwrap_or_else(PoisonError::into_inner);
            let line = editor.readline("> ");
            let _ = editor.append_history(&history);
            line
        });
        let line = line.await?;
        mode.dismiss();
        match line {
            Ok(text) => Ok(Line::Text(text)),
            Err(ReadlineError::Interrupted) => Ok(Line::Interrupted),
            Err(ReadlineError::Eof) => Ok(Line::End),
            Err(error) => Err(error),
        }
    }
}

/// The next line of stdin.
pub async fn piped_line() -> io::Result<Option<String>> {
    let line = on_thread(|| read_bounded(|input, bytes| input.read_until(b'\n', bytes))).await??;
    Ok(Some(line).filter(|line| !line.is_empty()))
}

/// Whether a pipe or file on stdin has unread data. Consumes nothing.
pub fn has_piped_text() -> bool {
    !io::stdin().is_terminal() && rustix::io::ioctl_fionread(io::stdin()).is_ok_and(|bytes| bytes > 0)
}

/// All of stdin. Unless `is_expected`, it is empty for a terminal and for a pipe that stays silent.
pub async fn piped_text(is_expected: bool) -> io::Result<String> {
    if !is_expected {
        if io::stdin().is_terminal() {
            return Ok(String::new());
        }
        match timeout(FIRST_BYTE_TIMEOUT, on_thread(|| io::stdin().lock().fill_buf().is_ok())).await {
            Ok(Ok(true)) => {}
            // nohup replaces stdin with a descriptor that cannot be read.
            Ok(_) => return Ok(String::new()),
            Err(_) => {
                note("Ignoring stdin, which has no data yet; pass --stdin to wait for it.");
                return Ok(String::new());
            }
        }
    }
    on_thread(|| read_bounded(|input, bytes| input.read_to_end(bytes))).await?
}

fn read_bounded(read: impl FnOnce(&mut dyn BufRead, &mut Vec<u8>) -> io::Result<usize>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if read(&mut io::stdin().lock().take(PIPED_BYTES_MAX + 1), &mut bytes)? as u64 > PIPED_BYTES_MAX {
        return Err(io::Error::other(format!("the message is larger than {}", Size(PIPED_BYTES_MAX))));
    }
    String::from_utf8(bytes).map_err(|_| io::Error::other("it is not UTF-8 text"))
}

/// Not `spawn_blocking`: the runtime's shutdown would wait for an abandoned read.
async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().name("stdin".into()).spawn(move || drop(sender.send(work())))?;
    result.await.map_err(io::Error::other)
}
