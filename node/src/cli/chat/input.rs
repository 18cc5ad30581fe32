//! Reads the chat's messages from a line editor on a terminal.
//!
//! Each read runs on its own thread, because it blocks. Invariant: if a read is cancelled, the terminal's mode is
//! restored.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use coel_os::access::{Open, open_private};
use coel_os::sync::lock;
use coel_os::terminal::TerminalMode;
use rustyline::error::ReadlineError;
use rustyline::{Behavior, Config, DefaultEditor};
use tokio::sync::oneshot;

use crate::runtime::check_owner;

const HISTORY_FILE: &str = "chat_history";
const HISTORY_LINES: usize = 1000;

/// The result of one read from the line editor.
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
    /// `None` in another user's data folder.
    history: Option<PathBuf>,
}

impl LineEditor {
    pub fn open(data: &Path) -> Result<Self, ReadlineError> {
        // The prompt must not end up in a redirected transcript.
        let behavior = if io::stdout().is_terminal() { Behavior::Stdio } else { Behavior::PreferTerm };
        let config =
            Config::builder().max_history_size(HISTORY_LINES)?.history_ignore_space(true).auto_add_history(true);
        let mut editor = DefaultEditor::with_config(config.behavior(behavior).build())?;
        let history = check_owner(data).is_ok().then(|| data.join(HISTORY_FILE));
        // Create the file before rustyline does, because it would change the umask and so affect a node running in this
        // process. The chat works without a history, so errors are ignored.
        if let Some(history) = &history {
            let _ = open_private(history, Open::Append);
            let _ = editor.load_history(history);
        }
        Ok(Self { editor: Arc::new(Mutex::new(editor)), history })
    }

    pub async fn read(&mut self, prompt: &'static str) -> Result<Line, ReadlineError> {
        let editor = self.editor.clone();
        let history = self.history.clone();
        let mode = TerminalMode::save();
        let line = on_thread(move || {
            let mut editor = lock(&editor);
            let line = editor.readline(prompt);
            if let Some(history) = &history {
                let _ = editor.append_history(history);
            }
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

/// Runs `work` on a new thread. With `spawn_blocking`, the runtime's shutdown would wait for an abandoned read.
pub async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().name("stdin".into()).spawn(move || drop(sender.send(work())))?;
    result.await.map_err(io::Error::other)
}
