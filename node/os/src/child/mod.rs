//! Spawns detached child processes, and children that die with this process.

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;

use std::collections::BTreeMap;
use std::io;
use std::process::{Child, Command, ExitStatus};
use std::sync::{Mutex, MutexGuard};

use crate::sync::lock;

pub(crate) use system::without_console;
pub use system::{ending_signal, finish_detaching, spawn_detached, terminate_detached};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// SIGTERM. On Windows it is Ctrl-Break, or a kill if there is no console.
    Terminate,
    Kill,
    Suspend,
    Resume,
    /// Any signal, by its number.
    #[cfg(unix)]
    Raw(i32),
}

/// The children that have not been reaped. Their ids cannot have been reused.
fn groups() -> MutexGuard<'static, BTreeMap<u32, system::Group>> {
    static GROUPS: Mutex<BTreeMap<u32, system::Group>> = Mutex::new(BTreeMap::new());
    lock(&GROUPS)
}

/// Kills every [`Tied`] child and its descendants.
pub fn kill_all() {
    groups().values_mut().for_each(|group| group.signal(Signal::Kill));
}

/// A child that dies when it is dropped or this process ends, even by a kill. It leads a process group of its own, so
/// Ctrl-C in the terminal does not reach it.
#[derive(Debug)]
pub struct Tied {
    child: Child,
    ended: Option<ExitStatus>,
}

impl Tied {
    pub fn spawn(command: Command) -> io::Result<Self> {
        let mut tied = Self { child: system::spawn_leader(command)?, ended: None };
        match system::Group::of(&tied.child) {
            Ok(group) => groups().insert(tied.pid(), group),
            Err(_) if tied.ended().is_some() => None,
            Err(error) => return tied.child.kill().and(Err(error)),
        };
        Ok(tied)
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The exit status, if the child has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        if self.ended.is_none() {
            let mut groups = groups();
            self.ended = self.child.try_wait().unwrap_or_default();
            if self.ended.is_some() {
                groups.remove(&self.pid());
            }
        }
        self.ended
    }

    /// Signals the child and its descendants. Windows suspends and resumes only the child itself.
    pub fn signal(&mut self, signal: Signal) {
        if self.ended().is_none()
            && let Some(group) = groups().get_mut(&self.pid())
        {
            group.signal(signal);
        }
    }

    /// Kills the child and its descendants, and reaps the child.
    pub fn kill(&mut self) {
        self.signal(Signal::Kill);
        if self.ended.is_none() {
            groups().remove(&self.pid());
            self.ended = self.child.wait().ok();
        }
    }
}

impl Drop for Tied {
    fn drop(&mut self) {
        self.kill();
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};
    use std::process::Stdio;
    use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
    use std::time::Duration;

    use super::*;

    const ROLE: &str = "COEL_TEST_CHILD";
    const HANG: Duration = Duration::from_secs(60);

    fn command(role: &str) -> Command {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "child::tests::helper_process"]).env(ROLE, role).stdout(Stdio::null());
        command
    }

    /// The subprocess that the other tests run. It copies stdin to stderr, directly or through a tied child.
    #[test]
    fn helper_process() {
        let mut output = io::stderr();
        match std::env::var(ROLE).as_deref() {
            Ok("echo") => io::stdin().lines().for_each(|line| writeln!(output, "{}", line.unwrap()).unwrap()),
            Ok(_) => {
                let mut tied = Tied::spawn(command("echo")).unwrap();
                writeln!(output, "tied").unwrap();
                tied.child.wait().unwrap();
            }
            Err(_) => {}
        }
    }

    /// The lines that a helper writes. The channel closes when all processes that hold the pipe have ended.
    fn lines(pipe: impl Read + Send + 'static) -> Receiver<String> {
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            BufReader::new(pipe).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        lines
    }

    #[test]
    fn a_child_dies_with_a_parent_that_is_killed() {
        let mut parent = command("parent").stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (_input, output) = (parent.stdin.take(), lines(parent.stderr.take().unwrap()));
        assert_eq!(output.recv_timeout(HANG).unwrap(), "tied");
        parent.kill().unwrap();
        parent.wait().unwrap();
        assert_eq!(output.recv_timeout(HANG), Err(RecvTimeoutError::Disconnected));
    }

    #[test]
    fn a_child_is_suspended_resumed_and_terminated() {
        let mut echo = command("echo");
        echo.stdin(Stdio::piped()).stderr(Stdio::piped());
        let mut tied = Tied::spawn(echo).unwrap();
        let (mut input, output) = (tied.child.stdin.take().unwrap(), lines(tied.child.stderr.take().unwrap()));
        let mut answers = |timeout| writeln!(input).is_ok() && output.recv_timeout(timeout).is_ok();
        assert!(answers(HANG));
        tied.signal(Signal::Suspend);
        tied.signal(Signal::Suspend);
        // Signals take effect asynchronously.
        assert!((0..100_000).any(|_| !answers(Duration::from_millis(200))));
        tied.signal(Signal::Resume);
        assert!(output.recv_timeout(HANG).is_ok());
        tied.signal(Signal::Terminate);
        assert_eq!(output.recv_timeout(HANG), Err(RecvTimeoutError::Disconnected));
    }
}
