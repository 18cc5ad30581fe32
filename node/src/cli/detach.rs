//! `--detach`: reruns the command line as a background process, and reports whether it started.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use clap::{Arg, Args};
use coel_os::access::{Open, create_private_folder, open_private};
use coel_os::{child, durable};
use coel_weights::input::fault;
use tokio::time::sleep;

use super::console::note;
use super::up::Up;
use super::{ERROR_PREFIX, Failure, telemetry, until_ctrl_c};
use crate::control::{NodeFile, Scope, Successor};
use crate::runtime;

/// The environment variable that tells a process that it is the background process.
const MARKER: &str = "__COEL_DETACHED";
pub(super) const LOG_NAME: &str = "coel.log";
/// A larger log is rotated to `coel.log.1` at startup.
const LOG_BYTES_MAX: u64 = 8 << 20;
/// How long the launcher keeps watching a node that is listening but not yet ready. During this time the node checks
/// its budgets against the model, and may exit with an error.
const WATCH_PERIOD: Duration = Duration::from_secs(3);
const POLL_PERIOD: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, Args)]
pub struct DetachArgs {
    /// Run in the background until `coel stop`.
    ///
    /// Returns once the node has started. `coel logs` shows its log, coel.log in the data folder. To start it at boot, use `coel service install`.
    #[arg(long, short)]
    pub detach: bool,
    /// Show the node's log on a terminal instead of plain events. With --detach, show it until the node has started.
    #[arg(id = "shows_log", long = "verbose", short = 'v')]
    pub verbose: bool,
}

/// This process's role in a command that starts a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// This process runs the node on the user's terminal.
    Foreground,
    /// This process starts the background process.
    Launcher,
    /// This process was started by a launcher, and runs the node.
    Background,
}

impl DetachArgs {
    /// Returns the role of this process. A background process leaves the terminal's session, so that it survives a
    /// hangup.
    pub fn take_role(self) -> io::Result<Role> {
        match (self.detach, std::env::var_os(MARKER)) {
            (false, _) => Ok(Role::Foreground),
            (true, None) => Ok(Role::Launcher),
            (true, Some(_)) => child::finish_detaching().map(|()| Role::Background),
        }
    }
}

/// Starts the background node with `input` as its standard input, and runs `work` once it listens.
///
/// The node keeps running if `work` fails: a model that does not fit may only need more machines to join.
pub async fn launch(
    data: &Path,
    input: &str,
    args: DetachArgs,
    work: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut node = Background::start(data, Start::Rerun { input }, args).await?;
    let worked = work.await;
    // `started` fails if the node has exited. Report that error instead, since it is why `work` failed.
    if worked.is_err() {
        until_ctrl_c(node.started()).await.transpose()?;
    }
    node.announce();
    worked
}

/// Starts the background process that takes over from the temporary node on `data`.
pub(super) async fn start_successor(data: &Path) -> Result<(), Failure> {
    let mut node = Background::spawn(data, Start::Rerun { input: "" })?;
    // The process starts its node at once if the temporary one has been stopped meanwhile.
    while !Successor::is_waiting(data) && !node.is_listening() {
        node.check()?;
        sleep(POLL_PERIOD).await;
    }
    Ok(())
}

/// The command line of the background process.
#[derive(Clone, Copy)]
pub(super) enum Start<'a> {
    /// This process's command line, with this standard input.
    Rerun { input: &'a str },
    /// `up` with the data folder's settings alone, in place of this process's `restart` and its flags.
    Remembered,
}

impl Start<'_> {
    fn command(self, program: &Path, data: &Path) -> Command {
        let mut command = Command::new(program);
        let arguments = std::env::args_os().skip(1);
        match self {
            Self::Rerun { .. } => command.args(arguments),
            Self::Remembered => {
                let up = Up::augment_args(clap::Command::new("up"));
                for variable in up.get_arguments().filter_map(Arg::get_env) {
                    command.env_remove(variable);
                }
                command.args(arguments.take_while(|argument| argument != "restart"));
                command.args(["up", "--detach", "--data"]).arg(data)
            }
        };
        command
    }
}

/// Why a background node does not run.
pub(super) enum NotStarted {
    Interrupted,
    Failed(Failure),
}

impl From<NotStarted> for Failure {
    fn from(why: NotStarted) -> Self {
        match why {
            NotStarted::Interrupted => Self::new("interrupted; the node is stopping"),
            NotStarted::Failed(failure) => failure,
        }
    }
}

pub(super) struct Background<'a> {
    data: &'a Path,
    process: Child,
    log_path: PathBuf,
    log: File,
    output: Output,
}

impl<'a> Background<'a> {
    /// Starts the node, and waits until it accepts commands.
    pub async fn start(data: &'a Path, start: Start<'_>, args: DetachArgs) -> Result<Self, NotStarted> {
        Self::check_free(data).await.map_err(NotStarted::Failed)?;
        let mut node = Self::spawn(data, start).map_err(NotStarted::Failed)?;
        node.output.keeps_routine = args.verbose;
        node.output.is_plain = telemetry::is_plain();
        let Some(started) = until_ctrl_c(node.started()).await else {
            let _ = child::terminate_detached(&mut node.process);
            return Err(NotStarted::Interrupted);
        };
        started.map(|()| node).map_err(NotStarted::Failed)
    }

    pub fn announce(&self) {
        note(format_args!(
            "The node runs in the background until `coel stop`. `coel logs` shows its log, {}",
            self.log_path.display()
        ));
    }

    /// Fails if a node already runs on the folder, so that its log is neither rotated nor appended to.
    async fn check_free(data: &Path) -> Result<(), Failure> {
        create_private_folder(data).map_err(fault::at(data))?;
        drop(runtime::lock_after_readers(data).await?);
        Ok(())
    }

    fn spawn(data: &'a Path, start: Start<'_>) -> Result<Self, Failure> {
        let log_path = data.join(LOG_NAME);
        let (writer, log) = open_log(&log_path).map_err(fault::at(&log_path))?;
        let program = std::env::current_exe()?;
        let mut command = start.command(&program, data);
        command.env(MARKER, "1").stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer);
        let mut process = child::spawn_detached(&mut command).map_err(fault::at(&program))?;
        if let (Some(mut stdin), Start::Rerun { input }) = (process.stdin.take(), start) {
            // This fails only if the process has ended, which `started` reports.
            let _ = stdin.write_all(input.as_bytes());
        }
        Ok(Self { data, process, log_path, log, output: Output::default() })
    }

    fn is_listening(&self) -> bool {
        NodeFile::read(self.data).is_some_and(|file| file.pid == self.process.id())
    }

    /// Waits until the node accepts commands, and shows its messages meanwhile.
    async fn started(&mut self) -> Result<(), Failure> {
        let mut listening_since = None;
        loop {
            let status = if self.is_listening() { Scope::from(self.data).status().await.ok() } else { None };
            self.check()?;
            if let Some(status) = status {
                // A node without a leader may not have heard of the models yet, unless it runs in local mode.
                let has_no_model = status.selected_model().is_none() && (status.leader.is_some() || status.local);
                let watched = listening_since.get_or_insert_with(Instant::now).elapsed();
                if status.readiness.ready || has_no_model || watched >= WATCH_PERIOD {
                    return Ok(());
                }
            }
            sleep(POLL_PERIOD).await;
        }
    }

    /// Shows new messages. If the process has ended, fails with its error and exit code.
    fn check(&mut self) -> Result<(), Failure> {
        let ended = self.process.try_wait()?;
        let mut bytes = Vec::new();
        self.log.read_to_end(&mut bytes)?;
        self.output.push(&bytes).iter().for_each(note);
        let Some(ended) = ended else { return Ok(()) };
        let unexplained = || format!("the node has stopped ({ended}); see {}", self.log_path.display());
        let message = self.output.error.take().unwrap_or_else(unexplained);
        Err(if ended.code() == Some(2) { Failure::usage(message) } else { Failure::new(message) })
    }
}

/// Opens the log twice. Returns a handle that appends, and a handle that reads from the current end of the file.
fn open_log(path: &Path) -> io::Result<(File, File)> {
    if fs::metadata(path).is_ok_and(|log| log.len() > LOG_BYTES_MAX) {
        durable::rename(path, path.with_extension("log.1"))?;
    }
    let writer = open_private(path, Open::Append)?;
    let mut reader = File::open(path)?;
    reader.seek(SeekFrom::End(0))?;
    Ok((writer, reader))
}

/// Separates a node's messages and its final error from its routine log records.
#[derive(Debug, Default)]
struct Output {
    keeps_routine: bool,
    /// Whether warnings are shown as plain lines.
    is_plain: bool,
    partial_line: Vec<u8>,
    /// The final error: the line that starts with [`ERROR_PREFIX`], and the lines after it.
    error: Option<String>,
}

impl Output {
    /// Takes more output, and returns the lines to show.
    fn push(&mut self, bytes: &[u8]) -> Vec<String> {
        self.partial_line.extend(bytes);
        let end = self.partial_line.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let complete = Vec::from_iter(self.partial_line.drain(..end));
        let mut shown = Vec::new();
        let keeps_routine = self.keeps_routine;
        for line in String::from_utf8_lossy(&complete).lines().filter(|line| keeps_routine || !is_routine(line)) {
            match (&mut self.error, line.strip_prefix(ERROR_PREFIX)) {
                (Some(error), _) => error.extend(["\n", line]),
                (None, Some(error)) => self.error = Some(error.to_owned()),
                (None, None) => {
                    let plain = telemetry::plain_line(line).filter(|_| self.is_plain);
                    shown.push(plain.unwrap_or_else(|| line.to_owned()));
                }
            }
        }
        shown
    }
}

/// Whether `line` is a log record below the level of a warning, in either format.
fn is_routine(line: &str) -> bool {
    let record: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
    matches!(record["level"].as_str().or(line.split_whitespace().nth(1)), Some("INFO" | "DEBUG" | "TRACE"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_and_warnings_are_shown_and_the_error_is_kept() {
        let text = "2026-01-01T00:00:00Z  INFO coel: listening\n{\"level\":\"DEBUG\"}\nbüro is up\n\
                    2026-01-01T00:00:01Z  WARN coel: slow\ncoel: too small\nRaise --memory\n";
        let mut output = Output::default();
        let shown: Vec<_> = text.bytes().flat_map(|byte| output.push(&[byte])).collect();
        assert_eq!(shown, ["büro is up", "2026-01-01T00:00:01Z  WARN coel: slow"]);
        assert_eq!(output.error.unwrap(), "too small\nRaise --memory");
    }

    #[test]
    fn open_log_skips_old_lines_and_rotates_a_large_log() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(LOG_NAME);
        fs::write(&path, "old\n").unwrap();
        let (mut writer, reader) = open_log(&path).unwrap();
        writer.write_all(b"new\n").unwrap();
        assert_eq!(io::read_to_string(reader).unwrap(), "new\n");
        assert_eq!(fs::read_to_string(&path).unwrap(), "old\nnew\n");

        File::create(&path).unwrap().set_len(LOG_BYTES_MAX + 1).unwrap();
        open_log(&path).unwrap();
        let sizes = [LOG_NAME, "coel.log.1"].map(|name| fs::metadata(folder.path().join(name)).unwrap().len());
        assert_eq!(sizes, [0, LOG_BYTES_MAX + 1]);
    }
}
