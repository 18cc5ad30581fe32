//! Local IPC streams addressed by a path: Unix sockets, or named pipes on Windows.
//!
//! Only the listener's user can connect. Other users get `PermissionDenied`.

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;

use std::io;
use std::path::{Path, PathBuf};

pub use system::{BlockingStream, PATH_BYTES_MAX, Stream, connect, connect_blocking, peer_pid, short_temp_dir};

/// Accepts connections. Its file is removed on drop.
#[derive(Debug)]
pub struct Listener {
    acceptor: system::Acceptor,
    path: PathBuf,
}

impl Listener {
    /// Listens at `path`, replacing any file there. The path must not be longer than [`PATH_BYTES_MAX`].
    pub fn bind(path: &Path) -> io::Result<Self> {
        let _ = std::fs::remove_file(path);
        Ok(Self { acceptor: system::Acceptor::bind(path)?, path: path.to_owned() })
    }

    /// Accepts the next connection. Cancel safe.
    pub async fn accept(&mut self) -> io::Result<Stream> {
        self.acceptor.accept().await
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::{ErrorKind, Read, Write};
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    pub fn listen() -> (tempfile::TempDir, PathBuf, Listener) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node.sock");
        std::fs::write(&path, "left by a killed process").unwrap();
        let listener = Listener::bind(&path).unwrap();
        (folder, path, listener)
    }

    #[tokio::test]
    async fn concurrent_clients_get_all_that_was_written_before_the_close() {
        let ((_folder, path, mut listener), mut clients) = (listen(), tokio::task::JoinSet::new());
        for (power, path) in (0..=20).zip(std::iter::repeat(path)) {
            clients.spawn(async move {
                let (mut stream, mut reply) = (connect(&path).await.unwrap(), Vec::new());
                stream.write_u8(power).await.unwrap();
                stream.read_to_end(&mut reply).await.unwrap();
                assert!(reply == vec![power; 1 << power]);
            });
        }
        for _ in 0..clients.len() {
            let mut stream = listener.accept().await.unwrap();
            assert_eq!(peer_pid(&stream), Some(std::process::id()));
            let power = stream.read_u8().await.unwrap();
            stream.write_all(&vec![power; 1 << power]).await.unwrap();
        }
        clients.join_all().await;
    }

    #[tokio::test]
    async fn a_client_that_left_early_reads_as_closed() {
        let (_folder, path, mut listener) = listen();
        for _ in 0..2 {
            drop(connect_blocking(&path, Duration::from_secs(60)).unwrap());
            assert!(!matches!(listener.accept().await.unwrap().read(&mut [0]).await, Ok(1)));
        }
    }

    #[tokio::test]
    async fn a_blocking_read_times_out_and_loses_nothing() {
        let (_folder, path, mut listener) = listen();
        let mut client = connect_blocking(&path, Duration::from_millis(50)).unwrap();
        let (mut server, mut byte) = (listener.accept().await.unwrap(), [0]);
        assert_matches!(client.read(&mut byte).unwrap_err().kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
        client.write_all(&[1]).unwrap();
        assert_eq!(server.read_u8().await.unwrap(), 1);
        server.write_u8(2).await.unwrap();
        assert_eq!((client.read(&mut byte).unwrap(), byte), (1, [2]));
    }

    #[tokio::test]
    async fn the_path_is_private_and_is_removed_with_the_listener() {
        let (_folder, path, listener) = listen();
        assert!(crate::access::is_private(&path).unwrap());
        drop(listener);
        assert_eq!(connect(&path).await.unwrap_err().kind(), ErrorKind::NotFound);
        std::fs::write(&path, "not a channel").unwrap();
        assert!(connect(&path).await.is_err());
    }
}
