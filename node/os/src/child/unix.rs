//! Sessions and process groups. Linux kills a tied child when its parent dies; on macOS a watchdog process does.

use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus};

use super::Signal;

/// Starts a child that outlives this process and its terminal, once it has called [`finish_detaching`].
pub fn spawn_detached(command: &mut Command) -> io::Result<Child> {
    command.spawn()
}

/// Leaves the terminal's session, so that this process survives a hangup.
pub fn finish_detaching() -> io::Result<()> {
    Ok(rustix::process::setsid().map(drop)?)
}

/// Asks a child that has not been reaped to stop.
pub fn terminate_detached(child: &mut Child) -> io::Result<()> {
    Ok(rustix::process::kill_process(rustix::process::Pid::from_child(child), rustix::process::Signal::TERM)?)
}

/// The number of the signal that ended a process.
pub fn ending_signal(status: ExitStatus) -> Option<i32> {
    status.signal()
}

/// A no-op on Unix. Only Windows attaches a console to a child whose streams are redirected.
pub fn without_console(command: &mut Command) -> &mut Command {
    command
}

pub struct Group {
    id: u32,
    #[cfg(not(target_os = "linux"))]
    _watchdog: watchdog::Watchdog,
}

impl Group {
    pub fn of(leader: &Child) -> io::Result<Self> {
        Ok(Self {
            id: leader.id(),
            #[cfg(not(target_os = "linux"))]
            _watchdog: watchdog::Watchdog::of(leader)?,
        })
    }

    pub fn signal(&mut self, signal: Signal) {
        let number = match signal {
            Signal::Terminate => libc::SIGTERM,
            Signal::Kill => libc::SIGKILL,
            Signal::Suspend => libc::SIGSTOP,
            Signal::Resume => libc::SIGCONT,
            Signal::Raw(number) => number,
        };
        // SAFETY: kill has no memory preconditions; the leader is not reaped yet, so the group id is still its own.
        unsafe { libc::kill(-self.id.cast_signed(), number) };
    }
}

#[cfg(not(target_os = "linux"))]
pub fn spawn_leader(mut command: Command) -> io::Result<Child> {
    command.process_group(0).spawn()
}

/// Spawns a process group leader. The parent-death signal comes when the forking *thread* exits, so all children are
/// forked by a thread that never exits.
#[cfg(target_os = "linux")]
pub fn spawn_leader(mut command: Command) -> io::Result<Child> {
    use std::sync::{LazyLock, mpsc};
    type Fork = (Command, mpsc::Sender<io::Result<Child>>);
    static FORKS: LazyLock<mpsc::Sender<Fork>> = LazyLock::new(|| {
        let (sender, forks) = mpsc::channel::<Fork>();
        std::thread::spawn(move || {
            for (mut command, reply_to) in forks {
                let _ = reply_to.send(command.spawn());
            }
        });
        sender
    });
    command.process_group(0);
    let parent = std::process::id();
    // SAFETY: between fork and exec only async-signal-safe calls are made: prctl, getppid.
    unsafe {
        command.pre_exec(move || {
            if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
                return Err(io::Error::last_os_error());
            }
            // The parent may have exited before the `prctl` call.
            if libc::getppid().cast_unsigned() == parent {
                Ok(())
            } else {
                Err(io::Error::from(io::ErrorKind::Interrupted))
            }
        });
    }
    let gone = || io::Error::other("the process spawner thread has exited");
    let (reply_to, reply) = mpsc::channel();
    FORKS.send((command, reply_to)).map_err(|_| gone())?;
    reply.recv().map_err(|_| gone())?
}

#[cfg(any(test, not(target_os = "linux")))]
mod watchdog {
    use std::process::Stdio;

    use super::*;

    /// A shell that kills a process group when its stdin closes, as it does when this process dies.
    pub struct Watchdog(Child);

    impl Watchdog {
        pub fn of(leader: &Child) -> io::Result<Self> {
            let mut shell = Command::new("/bin/sh");
            shell.arg("-c").arg(format!("read line; kill -s KILL -- -{}", leader.id())).process_group(0);
            shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(Self)
        }
    }

    impl Drop for Watchdog {
        /// Kills the shell before its stdin closes, so that the group is left alone.
        fn drop(&mut self) {
            let _ = self.0.kill().and_then(|()| self.0.wait());
        }
    }

    #[test]
    fn the_group_is_killed_when_the_pipe_closes() {
        let mut leader = Command::new("sleep").arg("60").process_group(0).spawn().unwrap();
        let mut watchdog = Watchdog::of(&leader).unwrap();
        watchdog.0.stdin = None;
        assert_eq!(leader.wait().unwrap().signal(), Some(libc::SIGKILL));
    }
}
