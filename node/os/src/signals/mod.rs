//! Receives stop signals, and exits with the signal's status after cleanup.

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;

use std::io;
use std::task::Poll;

pub use system::{end_on_closed_pipe, is_stdout_closed};

/// A signal that ends a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// SIGINT, or Ctrl-C on Windows.
    Interrupt,
    /// SIGTERM. On Windows: Ctrl-Break, the closing of the console, or a shutdown.
    Terminate,
    /// SIGHUP. Windows has none.
    Hangup,
    /// SIGPIPE. It is never listened for: see [`is_stdout_closed`].
    ClosedPipe,
}

impl Stop {
    /// Ends this process as if the signal had not been handled, so that its parent sees the usual status.
    pub fn end_process(self) -> ! {
        system::end_process(self)
    }
}

/// Listens for stop signals. One that arrives between calls to `next` is not lost.
#[derive(Debug)]
pub struct StopSignals(Vec<(Stop, system::Receiver)>);

impl StopSignals {
    /// Handles `stops` from now on, except for a SIGHUP that the process was started to ignore, as by `nohup`.
    ///
    /// # Errors
    /// Fails if a signal handler cannot be installed.
    pub fn new(stops: &[Stop]) -> io::Result<Self> {
        let mut receivers = Vec::new();
        for &stop in stops {
            receivers.extend(system::listen(stop)?.map(|receiver| (stop, receiver)));
        }
        Ok(Self(receivers))
    }

    /// Waits for the next signal. Cancel safe.
    pub async fn next(&mut self) -> Stop {
        std::future::poll_fn(|context| {
            for (stop, receiver) in &mut self.0 {
                if receiver.poll_recv(context).is_ready() {
                    return Poll::Ready(*stop);
                }
            }
            Poll::Pending
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    #[cfg(unix)]
    #[tokio::test]
    async fn a_signal_before_the_wait_is_not_lost() {
        use super::*;
        let mut signals = StopSignals::new(&[Stop::Terminate]).unwrap();
        // SAFETY: raise has no preconditions.
        unsafe { libc::raise(libc::SIGTERM) };
        assert_eq!(signals.next().await, Stop::Terminate);
    }
}
