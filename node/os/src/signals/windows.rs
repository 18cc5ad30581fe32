//! Console control events. After a close or a shutdown, Windows ends the process within a few seconds.

use std::io::{self, ErrorKind};
use std::os::windows::io::AsRawHandle;
use std::ptr::null_mut;
use std::task::{Context, Poll};

use tokio::signal::windows::{
    CtrlBreak, CtrlC, CtrlClose, CtrlShutdown, ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown,
};
use windows_sys::Win32::Foundation::STATUS_CONTROL_C_EXIT;
use windows_sys::Win32::Storage::FileSystem::WriteFile;

use super::Stop;
use crate::windows::check;

#[derive(Debug)]
pub enum Receiver {
    Interrupt(CtrlC),
    Terminate(CtrlBreak, CtrlClose, CtrlShutdown),
}

impl Receiver {
    pub fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Option<()>> {
        match self {
            Self::Interrupt(key) => key.poll_recv(context),
            Self::Terminate(key, close, shutdown) => {
                let polls = [key.poll_recv(context), close.poll_recv(context), shutdown.poll_recv(context)];
                polls.into_iter().find(Poll::is_ready).unwrap_or(Poll::Pending)
            }
        }
    }
}

pub fn listen(stop: Stop) -> io::Result<Option<Receiver>> {
    Ok(match stop {
        Stop::Interrupt => {
            // Without a receiver, Ctrl-C would end the process again, which it does not on Unix.
            static KEPT: std::sync::Once = std::sync::Once::new();
            KEPT.call_once(|| std::mem::forget(ctrl_c()));
            Some(Receiver::Interrupt(ctrl_c()?))
        }
        Stop::Terminate => Some(Receiver::Terminate(ctrl_break()?, ctrl_close()?, ctrl_shutdown()?)),
        Stop::Hangup | Stop::ClosedPipe => None,
    })
}

pub fn end_process(stop: Stop) -> ! {
    std::process::exit(if stop == Stop::ClosedPipe { 1 } else { STATUS_CONTROL_C_EXIT })
}

/// Windows has no signal for a closed pipe. The write fails, and [`is_stdout_closed`] tells why.
pub fn end_on_closed_pipe() {}

/// Whether stdout is a pipe that nobody reads any more.
pub fn is_stdout_closed() -> bool {
    // SAFETY: no bytes are read, and an invalid handle only fails the call.
    let written = unsafe { WriteFile(io::stdout().as_raw_handle(), b"".as_ptr(), 0, &mut 0, null_mut()) };
    check(written).is_err_and(|error| error.kind() == ErrorKind::BrokenPipe)
}
