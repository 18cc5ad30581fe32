//! Detects the kind of stdin, and other processes that share it.

mod processes;

use std::fs::File;
use std::io;

pub use processes::{caller_reads_stdin, pipeline_is_running};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    File,
    /// A pipe or a socket.
    Stream,
    /// Such as a terminal or the null device.
    Other,
}

/// Opens an unbuffered handle to stdin.
#[cfg(unix)]
pub fn open() -> io::Result<(File, Kind)> {
    use std::os::fd::AsFd;
    use std::os::unix::fs::FileTypeExt;
    let stdin = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let kind = match stdin.metadata()?.file_type() {
        kind if kind.is_file() => Kind::File,
        kind if kind.is_fifo() || kind.is_socket() => Kind::Stream,
        _ => Kind::Other,
    };
    Ok((stdin, kind))
}

/// Opens an unbuffered handle to stdin.
#[cfg(windows)]
pub fn open() -> io::Result<(File, Kind)> {
    use std::io::IsTerminal;
    use std::os::windows::io::{AsHandle, AsRawHandle};

    use windows_sys::Win32::Storage::FileSystem::{FILE_TYPE_DISK, FILE_TYPE_PIPE, GetFileType};
    let stdin = File::from(io::stdin().as_handle().try_clone_to_owned()?);
    // SAFETY: the call accepts any handle.
    let kind = match unsafe { GetFileType(stdin.as_raw_handle()) } {
        FILE_TYPE_DISK => Kind::File,
        // Git Bash's terminal is a pipe.
        FILE_TYPE_PIPE if !stdin.is_terminal() => Kind::Stream,
        _ => Kind::Other,
    };
    Ok((stdin, kind))
}

/// Whether unread bytes are known to be waiting.
pub fn has_data(stdin: &File) -> bool {
    #[cfg(unix)]
    return rustix::io::ioctl_fionread(stdin).is_ok_and(|bytes| bytes > 0);
    #[cfg(windows)]
    io::Seek::stream_position(&mut &*stdin).is_ok_and(|at| stdin.metadata().is_ok_and(|file| at < file.len()))
}
