//! A Unix socket with mode 0600.

use std::os::unix::fs::PermissionsExt;
pub use std::os::unix::net::UnixStream as BlockingStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use tokio::net::UnixListener;
pub use tokio::net::UnixStream as Stream;

/// The longest socket path. A socket address holds 104 bytes on macOS and 108 on Linux.
pub const PATH_BYTES_MAX: usize = 100;

/// A temporary folder whose path is well below [`PATH_BYTES_MAX`].
pub fn short_temp_dir() -> PathBuf {
    "/tmp".into()
}

#[derive(Debug)]
pub struct Acceptor(UnixListener);

impl Acceptor {
    pub fn bind(path: &Path) -> io::Result<Self> {
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        Ok(Self(listener))
    }

    pub async fn accept(&mut self) -> io::Result<Stream> {
        Ok(self.0.accept().await?.0)
    }
}

pub async fn connect(path: &Path) -> io::Result<Stream> {
    Stream::connect(path).await
}

/// Connects without an async runtime. Each read and write times out after `timeout`.
pub fn connect_blocking(path: &Path, timeout: Duration) -> io::Result<BlockingStream> {
    let stream = BlockingStream::connect(path)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    Ok(stream)
}

/// The process that opened an accepted stream.
pub fn peer_pid(stream: &Stream) -> Option<u32> {
    stream.peer_cred().ok()?.pid()?.try_into().ok()
}
