//! Starts and measures child processes, which cannot outlive this one.
//!
//! This module knows nothing about a node's health.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use coel_model::serve::setup::ExecutorKind;
use coel_os::child::{Signal, Tied, ending_signal};
use coel_os::process::memory;
use coel_store::{Split, TEST_DISK_VARIABLE};

/// Variables that select or disable the Hub. Children do not inherit them, so that tests reach only their mock hubs.
/// The main job passes them on explicitly.
pub(crate) const HUB_VARIABLES: [&str; 3] = ["HF_ENDPOINT", "HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"];
/// The first argument that makes this crate's binary behave as `coel`.
pub(crate) const NODE_ARGUMENT: &str = "__node";
/// The polling interval while waiting for a child to exit.
const REAP_POLL: Duration = Duration::from_millis(20);
/// Log lines included in an error message.
const TAIL_LINES: usize = 12;

/// Builds the commands of children, whose binary runs `coel` when its first argument is [`NODE_ARGUMENT`].
#[derive(Debug, Clone)]
pub struct Launcher {
    program: PathBuf,
    executor: ExecutorKind,
    split: Split,
    /// If set, nodes are not given `--shed` or `--auto-paging`, and `--split` only if it differs from their default.
    has_node_defaults: bool,
    speculates: bool,
}

impl Launcher {
    /// Launches the current executable.
    ///
    /// # Errors
    /// If its path cannot be determined.
    pub(crate) fn this_program() -> io::Result<Self> {
        Ok(Self::of(std::env::current_exe()?))
    }

    /// Launches another executable whose main function is [`crate::main`].
    pub fn of(program: impl Into<PathBuf>) -> Self {
        Self {
            program: program.into(),
            executor: ExecutorKind::default(),
            split: Split::Experts,
            has_node_defaults: false,
            speculates: true,
        }
    }

    /// Starts nodes with this executor, unless their own flags name one.
    #[must_use]
    pub(crate) fn with_executor(self, executor: ExecutorKind) -> Self {
        Self { executor, ..self }
    }

    pub(crate) fn executor(&self) -> ExecutorKind {
        self.executor
    }

    /// Starts nodes with this `--split`, unless their own flags name one. The default is `experts`, unlike a node's
    /// own.
    #[must_use]
    pub fn with_split(self, split: Split) -> Self {
        Self { split, ..self }
    }

    pub(crate) fn split(&self) -> Split {
        self.split
    }

    /// Starts nodes with this `--speculate`. Only reference nodes and benchmarks turn it off.
    pub(crate) fn with_speculation(self, speculates: bool) -> Self {
        Self { speculates, ..self }
    }

    /// Makes nodes use their own defaults for `--split` and `--shed`, instead of the testnet's.
    pub fn with_node_defaults(self) -> Self {
        Self { split: Split::Auto, has_node_defaults: true, ..self }
    }

    /// The variables that configure every node. A node's own flags take precedence.
    pub(crate) fn node_settings(&self) -> Vec<(&'static str, &'static str)> {
        let split = ("COEL_SPLIT", self.split.name());
        let mut settings = match (self.has_node_defaults, self.split) {
            (true, Split::Auto) => Vec::new(),
            (true, _) => vec![split],
            // The nodes share one machine, so each would mistake the others for outside load. Paging would hide a
            // budget that is too small for the scenario.
            (false, _) => vec![split, ("COEL_SHED", "false"), ("COEL_AUTO_PAGING", "false")],
        };
        if !self.speculates {
            settings.push(("COEL_SPECULATE", "off"));
        }
        settings
    }

    /// `coel ARGS`, with a null stdin and without the caller's `COEL_*` and Hub variables. The exception is the
    /// variable that mocks free disk space, which is inherited.
    pub fn coel<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Command {
        let mut command = Command::new(&self.program);
        command.arg(NODE_ARGUMENT).args(args).stdin(Stdio::null());
        let configures_coel = |name: &OsString| {
            name.to_str().is_some_and(|name| name.starts_with("COEL_") || HUB_VARIABLES.contains(&name))
        };
        for (name, _) in std::env::vars_os().filter(|(name, _)| configures_coel(name) && name != TEST_DISK_VARIABLE) {
            command.env_remove(name);
        }
        command
    }

    /// The path of the executable.
    pub(crate) fn program(&self) -> &Path {
        &self.program
    }
}

/// A running child. Dropping it kills it.
#[derive(Debug)]
pub struct Process(Tied);

impl Process {
    /// Starts `command` in its own process group, with a null stdin and both outputs appended to `log`.
    ///
    /// # Errors
    /// If the log cannot be opened or the process cannot be spawned.
    pub fn start(mut command: Command, log: &Path) -> io::Result<Self> {
        let log = std::fs::File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Tied::spawn(command).map(Self)
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.0.pid()
    }

    /// Its exit status, if it has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.0.ended()
    }

    /// Sends a signal to its process group.
    #[cfg(unix)]
    pub fn signal(&mut self, signal: std::ffi::c_int) {
        self.send(Signal::Raw(signal));
    }

    pub(crate) fn send(&mut self, signal: Signal) {
        self.0.signal(signal);
    }

    /// Waits at most `limit` for it to exit.
    pub async fn wait(&mut self, limit: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + limit;
        while self.ended().is_none() && Instant::now() < deadline {
            tokio::time::sleep(REAP_POLL).await;
        }
        self.ended()
    }

    /// Sends SIGKILL, and reaps it.
    pub fn kill(&mut self) {
        self.0.kill();
    }

    /// Resident memory in bytes; `None` once it has exited.
    pub(crate) fn rss_bytes(&self) -> Option<u64> {
        rss_bytes(self.pid())
    }

    /// Peak resident memory in bytes; `None` once it has ended.
    pub(crate) fn peak_rss_bytes(&self) -> Option<u64> {
        memory(self.pid()).map(|memory| memory.peak_bytes)
    }
}

/// Resident memory of a process in bytes; `None` once it has ended.
pub(crate) fn rss_bytes(pid: u32) -> Option<u64> {
    memory(pid).map(|memory| memory.resident_bytes)
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Wraps `command` in `runner`, which takes it as its last arguments.
pub fn through(runner: &mut Command, command: &Command) -> Command {
    let mut wrapped = Command::new(runner.get_program());
    wrapped.args(runner.get_args()).arg(command.get_program()).args(command.get_args());
    if let Some(folder) = command.get_current_dir() {
        wrapped.current_dir(folder);
    }
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => wrapped.env(name, value),
            None => wrapped.env_remove(name),
        };
    }
    wrapped
}

/// The same command, restricted to these cores.
pub(crate) fn pinned(cores: &[usize], command: &Command) -> Command {
    let cores: Vec<_> = cores.iter().map(usize::to_string).collect();
    through(Command::new("taskset").args(["--cpu-list", &cores.join(",")]), command)
}

/// The last lines of a process's log, for an error message.
pub(crate) fn log_tail(path: &Path) -> String {
    let log = std::fs::read(path).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let last = log.lines().skip(log.lines().count().saturating_sub(TAIL_LINES));
    last.fold(format!("the end of {}:", path.display()), |tail, line| tail + "\n  " + line)
}

/// Describes an exit status.
pub(crate) fn describe(status: ExitStatus) -> String {
    match (status.code(), ending_signal(status)) {
        (Some(code), _) => format!("ended with exit code {code}"),
        (None, Some(signal)) => format!("was ended by signal {signal}"),
        (None, None) => "ended".into(),
    }
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    fn sleeper() -> (tempfile::TempDir, Process) {
        let folder = tempfile::tempdir().unwrap();
        let mut command = Command::new("sleep");
        command.arg("600");
        let process = Process::start(command, &folder.path().join("log")).unwrap();
        (folder, process)
    }

    fn exists(pid: u32) -> bool {
        Path::new(&format!("/proc/{pid}")).exists()
    }

    #[test]
    fn dropping_a_process_kills_and_reaps_it() {
        let (_folder, process) = sleeper();
        let pid = process.pid();
        assert!(exists(pid) && process.rss_bytes().is_some());
        drop(process);
        assert!(!exists(pid));
    }

    #[tokio::test]
    async fn death_by_signal_is_described() {
        let (_folder, mut process) = sleeper();
        assert_eq!(process.ended(), None);
        process.signal(libc::SIGTERM);
        let ended = process.wait(Duration::from_secs(60)).await.unwrap();
        assert_eq!(describe(ended), "was ended by signal 15");
    }

    #[tokio::test]
    async fn children_outlive_the_thread_that_spawned_them() {
        let own_task = || std::fs::canonicalize("/proc/thread-self").unwrap();
        let ((_folder, mut process), task) = thread::spawn(move || (sleeper(), own_task())).join().unwrap();
        while task.exists() {
            thread::yield_now();
        }
        // A parent-death SIGKILL would have arrived before this signal.
        process.signal(libc::SIGTERM);
        assert_eq!(describe(process.wait(Duration::from_secs(60)).await.unwrap()), "was ended by signal 15");
    }

    #[test]
    fn settings_of_the_caller_do_not_reach_a_node() {
        let command = Launcher::of("/bin/true").coel(["status"]);
        let args: Vec<_> = command.get_args().collect();
        assert_eq!(args, [NODE_ARGUMENT, "status"]);
        assert!(command.get_envs().all(|(_, value)| value.is_none()));
    }
}
