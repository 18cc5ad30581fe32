//! POSIX signals.

use std::io;

pub use tokio::signal::unix::Signal as Receiver;
use tokio::signal::unix::{SignalKind, signal};

use super::Stop;

fn number(stop: Stop) -> libc::c_int {
    match stop {
        Stop::Interrupt => libc::SIGINT,
        Stop::Terminate => libc::SIGTERM,
        Stop::Hangup => libc::SIGHUP,
        Stop::ClosedPipe => libc::SIGPIPE,
    }
}

fn is_ignored(stop: Stop) -> bool {
    // SAFETY: all zeros are a valid sigaction, and with a null action the call only reads the current one.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(number(stop), std::ptr::null(), &raw mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}

pub fn listen(stop: Stop) -> io::Result<Option<Receiver>> {
    if stop == Stop::Hangup && is_ignored(stop) {
        return Ok(None);
    }
    signal(SignalKind::from_raw(number(stop))).map(Some)
}

pub fn end_process(stop: Stop) -> ! {
    // SAFETY: the default action needs no handler, and raise has no preconditions.
    unsafe {
        libc::signal(number(stop), libc::SIG_DFL);
        libc::raise(number(stop));
    }
    // PID 1 in a container ignores signals that have no handler.
    std::process::exit(128 + number(stop))
}

/// Restores the default SIGPIPE action, so that `coel generate ... | head` exits quietly like other commands. Call it
/// before any other thread starts.
pub fn end_on_closed_pipe() {
    // SAFETY: no other thread runs yet, and the default action needs no handler.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
}

/// Whether stdout is a pipe or socket that nobody reads any more.
pub fn is_stdout_closed() -> bool {
    // macOS ignores an entry without events.
    let mut stdout = libc::pollfd { fd: libc::STDOUT_FILENO, events: libc::POLLOUT, revents: 0 };
    // SAFETY: the pointer is valid for one entry.
    let ready = unsafe { libc::poll(&raw mut stdout, 1, 0) };
    ready == 1 && stdout.revents & (libc::POLLERR | libc::POLLHUP) != 0
}
