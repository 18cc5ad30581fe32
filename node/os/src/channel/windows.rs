//! A local named pipe whose ACL admits only its owner. The file at the path holds the random part of its name.
//!
//! Pipe names are shared by all users, so another user could take the name that a killed listener left in the file. A
//! client therefore checks who owns the pipe before it sends anything, and does not let the server impersonate it.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::windows::fs::OpenOptionsExt;
use std::os::windows::io::{AsRawHandle, FromRawHandle, IntoRawHandle, OwnedHandle};
use std::path::{Path, PathBuf};
use std::ptr::{null, null_mut};
use std::time::{Duration, Instant};

/// Either end of a connection. tokio's server type works for clients too, since both read and write in the same way.
pub use tokio::net::windows::named_pipe::NamedPipeServer as Stream;
use tokio::net::windows::named_pipe::ServerOptions;
use windows_sys::Win32::Foundation::{ERROR_IO_PENDING, ERROR_PIPE_BUSY, HANDLE, WAIT_OBJECT_0};
use windows_sys::Win32::Security::{GetKernelObjectSecurity, GetSecurityDescriptorOwner, OWNER_SECURITY_INFORMATION};
use windows_sys::Win32::Storage::FileSystem::{FILE_FLAG_OVERLAPPED, ReadFile, SECURITY_IDENTIFICATION, WriteFile};
use windows_sys::Win32::System::IO::{CancelIoEx, GetOverlappedResult, OVERLAPPED};
use windows_sys::Win32::System::Pipes::GetNamedPipeClientProcessId;
use windows_sys::Win32::System::Threading::{CreateEventW, INFINITE, WaitForSingleObject};

use crate::access::{Open, open_private};
use crate::windows::{OwnerOnly, check, has_code, sid_text, user_sid};

/// The general path length limit, since the path names an ordinary file.
pub const PATH_BYTES_MAX: usize = 32_000;
/// The delay between connection attempts. Pipes have no backlog, so a client retries until the previous client has been
/// accepted.
const BUSY_PAUSE: Duration = Duration::from_millis(5);
const TRANSFER_BYTES_MAX: usize = 1 << 20;

/// A temporary folder whose path is well below [`PATH_BYTES_MAX`].
pub fn short_temp_dir() -> PathBuf {
    std::env::temp_dir()
}

fn pipe_name(id: u64) -> String {
    format!(r"\\.\pipe\coel-{id}")
}

#[derive(Debug)]
pub struct Acceptor {
    id: u64,
    /// The instance that the next client gets.
    waiting: Stream,
}

impl Acceptor {
    pub fn bind(path: &Path) -> io::Result<Self> {
        let id = rand::random();
        let waiting = instance(id, true)?;
        write!(open_private(path, Open::New)?, "{id}")?;
        Ok(Self { id, waiting })
    }

    pub async fn accept(&mut self) -> io::Result<Stream> {
        let connected = self.waiting.connect().await;
        let stream = std::mem::replace(&mut self.waiting, instance(self.id, false)?);
        connected.map(|()| stream)
    }
}

fn instance(id: u64, is_first: bool) -> io::Result<Stream> {
    let owner = OwnerOnly::new()?;
    let mut options = ServerOptions::new();
    let mut attributes = owner.attributes();
    options.first_pipe_instance(is_first).reject_remote_clients(true);
    // SAFETY: the attributes and their descriptor outlive the call.
    unsafe { options.create_with_security_attributes_raw(pipe_name(id), (&raw mut attributes).cast()) }
}

/// Opens the client end of the pipe. Returns `None` if the pipe is busy.
fn try_open(path: &Path) -> io::Result<Option<File>> {
    let id = io::read_to_string(File::open(path)?.take(32))?.parse().or(Err(ErrorKind::ConnectionRefused))?;
    let mut options = File::options();
    options.read(true).write(true).custom_flags(FILE_FLAG_OVERLAPPED).security_qos_flags(SECURITY_IDENTIFICATION);
    match options.open(pipe_name(id)) {
        Ok(pipe) if is_own(&pipe)? => Ok(Some(pipe)),
        Ok(_) => Err(ErrorKind::PermissionDenied.into()),
        Err(error) if has_code(&error, &[ERROR_PIPE_BUSY]) => Ok(None),
        Err(error) => Err(error),
    }
}

fn is_own(pipe: &File) -> io::Result<bool> {
    // A descriptor with one SID has at most 88 bytes.
    let mut buffer = [0_u64; 32];
    let mut owner = null_mut();
    let bytes = size_of_val(&buffer) as u32;
    let descriptor = buffer.as_mut_ptr().cast();
    // SAFETY: the buffer has the given size, and the SID points into it.
    unsafe {
        check(GetKernelObjectSecurity(pipe.as_raw_handle(), OWNER_SECURITY_INFORMATION, descriptor, bytes, &mut 0))?;
        check(GetSecurityDescriptorOwner(descriptor, &mut owner, &mut 0))?;
        Ok(!owner.is_null() && sid_text(owner)? == user_sid()?)
    }
}

pub async fn connect(path: &Path) -> io::Result<Stream> {
    loop {
        match try_open(path)? {
            // SAFETY: the handle is an overlapped pipe, and has no other owner.
            Some(pipe) => return unsafe { Stream::from_raw_handle(pipe.into_raw_handle()) },
            None => tokio::time::sleep(BUSY_PAUSE).await,
        }
    }
}

/// Connects without an async runtime. The connection attempt and each read and write time out after `timeout`.
pub fn connect_blocking(path: &Path, timeout: Duration) -> io::Result<BlockingStream> {
    let began = Instant::now();
    let pipe = loop {
        match try_open(path)? {
            Some(pipe) => break pipe,
            None if began.elapsed() > timeout => return Err(ErrorKind::TimedOut.into()),
            None => std::thread::sleep(BUSY_PAUSE),
        }
    };
    // SAFETY: the pointers are optional, and a handle that is not null has no other owner.
    let event = unsafe {
        let event = CreateEventW(null(), 1, 0, null());
        check((!event.is_null()).into())?;
        OwnedHandle::from_raw_handle(event)
    };
    Ok(BlockingStream { pipe, event, timeout_ms: timeout.as_millis().try_into().unwrap_or(INFINITE) })
}

/// The process that opened an accepted stream.
pub fn peer_pid(stream: &Stream) -> Option<u32> {
    let mut pid = 0;
    // SAFETY: the handle is open.
    check(unsafe { GetNamedPipeClientProcessId(stream.as_raw_handle(), &mut pid) }).ok().map(|()| pid)
}

/// A client's end that needs no async runtime.
pub struct BlockingStream {
    pipe: File,
    event: OwnedHandle,
    timeout_ms: u32,
}

impl BlockingStream {
    /// Returns once the operation that `start` begins has completed or been cancelled.
    fn transfer(&mut self, start: impl FnOnce(HANDLE, *mut OVERLAPPED) -> i32) -> io::Result<usize> {
        let pipe = self.pipe.as_raw_handle();
        let event = self.event.as_raw_handle();
        let mut operation = OVERLAPPED { hEvent: event, ..Default::default() };
        let mut bytes = 0;
        if let Err(error) = check(start(pipe, &raw mut operation))
            && !has_code(&error, &[ERROR_IO_PENDING])
        {
            return Err(error);
        }
        // SAFETY: the handles are open, and the last call waits until the system no longer uses `operation`.
        unsafe {
            if WaitForSingleObject(event, self.timeout_ms) != WAIT_OBJECT_0 {
                CancelIoEx(pipe, &raw const operation);
            }
            // The error of a cancelled operation has the kind `TimedOut`.
            check(GetOverlappedResult(pipe, &raw const operation, &mut bytes, 1))?;
        }
        Ok(bytes as usize)
    }
}

impl Read for BlockingStream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let bytes = into.len().min(TRANSFER_BYTES_MAX) as u32;
        // SAFETY: the buffer outlives the operation.
        let read = |pipe, operation| unsafe { ReadFile(pipe, into.as_mut_ptr(), bytes, null_mut(), operation) };
        match self.transfer(read) {
            // The other end has closed the pipe.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(0),
            result => result,
        }
    }
}

impl Write for BlockingStream {
    fn write(&mut self, from: &[u8]) -> io::Result<usize> {
        let bytes = from.len().min(TRANSFER_BYTES_MAX) as u32;
        // SAFETY: the buffer outlives the operation.
        self.transfer(|pipe, operation| unsafe { WriteFile(pipe, from.as_ptr(), bytes, null_mut(), operation) })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use windows_sys::Win32::Security::{
        ACCESS_ALLOWED_ACE, DACL_SECURITY_INFORMATION, EqualSid, GetAce, GetSecurityDescriptorDacl,
    };

    use super::*;

    #[tokio::test]
    async fn the_acl_of_the_pipe_names_only_its_owner() {
        let (_folder, path, _listener) = crate::channel::tests::listen();
        let pipe = try_open(&path).unwrap().unwrap();
        let mut buffer = [0_u64; 128];
        let descriptor = buffer.as_mut_ptr().cast();
        let parts = OWNER_SECURITY_INFORMATION | DACL_SECURITY_INFORMATION;
        let (mut owner, mut acl, mut entry) = (null_mut(), null_mut(), null_mut());
        // SAFETY: the buffer has the given size, and the other pointers lead into it.
        unsafe {
            check(GetKernelObjectSecurity(pipe.as_raw_handle(), parts, descriptor, 1024, &mut 0)).unwrap();
            check(GetSecurityDescriptorOwner(descriptor, &mut owner, &mut 0)).unwrap();
            check(GetSecurityDescriptorDacl(descriptor, &mut 0, &mut acl, &mut 0)).unwrap();
            assert_eq!(acl.as_ref().unwrap().AceCount, 1);
            check(GetAce(acl, 0, &mut entry)).unwrap();
            assert_ne!(EqualSid(owner, (&raw mut (*entry.cast::<ACCESS_ALLOWED_ACE>()).SidStart).cast()), 0);
        }
    }
}
