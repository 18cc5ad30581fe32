//! Signal handling and cleanup. The exit status matches `coel`'s, and no process or temporary file is left.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use coel_base::text::message;
use coel_node::cli::console::note;
use coel_os::signals::{Stop, StopSignals, is_stdout_closed};
use coel_weights::input::fault::without_errno;
use tokio::sync::{mpsc, oneshot};

use crate::system::linux::unmount_below;

/// Time for the main task to acknowledge a signal before the process is ended without it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum attempts to remove the folder. A thread or an exiting process may still be adding files to it.
const REMOVALS_MAX: usize = 20;
/// Pause between attempts. On Windows, a killed process keeps its files open for a moment.
const REMOVAL_PAUSE: Duration = Duration::from_millis(20);

/// The error of a command that was ended by a signal.
#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
pub struct Interrupted(pub Stop);

/// Signal and cleanup policy of a run.
#[derive(Debug, Clone)]
pub struct Ending {
    /// Whether the mesh keeps running until a signal, like `coel up`. SIGINT and SIGTERM then count as success.
    pub stays: bool,
    /// The temporary folder.
    pub folder: PathBuf,
    /// `--keep`.
    pub keeps: bool,
}

impl Ending {
    /// The outcome of a run that `stop` ends.
    pub fn outcome(&self, stop: Stop) -> Result<()> {
        if self.stays && stop != Stop::Hangup { Ok(()) } else { Err(Interrupted(stop).into()) }
    }

    /// Kills the remaining children, and removes the folder or prints its path if it is kept.
    pub fn clean_up(&self) {
        coel_os::child::kill_all();
        if self.keeps {
            return note(format_args!("kept: {}", self.folder.display()));
        }
        for _ in 0..REMOVALS_MAX {
            if std::fs::remove_dir_all(&self.folder).is_ok() || !self.folder.exists() {
                return;
            }
            unmount_below(&self.folder);
            std::thread::sleep(REMOVAL_PAUSE);
        }
        note(format_args!("cannot remove {}", self.folder.display()));
    }
}

/// Receives SIGINT, SIGTERM and SIGHUP.
pub struct Interrupt(mpsc::Receiver<(Stop, oneshot::Sender<()>)>);

impl Interrupt {
    /// Listens for signals. If the main task does not acknowledge one in time, for example because it is blocked on a
    /// computation or a full pipe, a background task cleans up and exits.
    pub fn new(ending: Ending) -> Result<Self> {
        let stops = [Stop::Interrupt, Stop::Terminate, Stop::Hangup];
        let mut signals = StopSignals::new(&stops).context("cannot listen for signals")?;
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            let stop = signals.next().await;
            let (seen, response) = oneshot::channel();
            if sender.send((stop, seen)).await.is_err() {
                return;
            }
            // The main task acknowledges the signal by dropping `seen`.
            if tokio::time::timeout(RESPONSE_TIMEOUT, response).await.is_err() {
                ending.clean_up();
                std::process::exit(status(ending.outcome(stop)).into());
            }
        });
        Ok(Self(receiver))
    }

    /// Waits for a signal. The caller must then shut down gracefully.
    pub async fn next(&mut self) -> Stop {
        match self.0.recv().await {
            Some((stop, _seen)) => stop,
            None => std::future::pending().await,
        }
    }
}

/// Prints any error and returns the exit code. Like `coel`, the process instead terminates by signal after SIGTERM,
/// SIGHUP or a closed stdout.
pub fn exit_code(outcome: Result<()>) -> ExitCode {
    status(outcome).into()
}

fn status(outcome: Result<()>) -> u8 {
    let Err(error) = outcome else { return 0 };
    if let Some(Interrupted(stop @ (Stop::Terminate | Stop::Hangup))) = error.downcast_ref() {
        stop.end_process();
    }
    let is_broken_pipe = error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::BrokenPipe);
    if is_broken_pipe && is_stdout_closed() {
        Stop::ClosedPipe.end_process();
    }
    note(format_args!("coel-testnet: {}", message(&without_errno(&format!("{error:#}")))));
    1
}
