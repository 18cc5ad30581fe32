//! The node's end of the control socket: accepts connections, reads a request from each, and writes the replies.

use std::path::Path;
use std::time::Duration;

use coel_os::channel::{self, Stream};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use super::protocol::{NOT_A_REQUEST, Reply};
use crate::catalog::progress::Report;

/// Maximum length of a request line.
const REQUEST_BYTES_MAX: u64 = 256 << 10;
/// Delay after a failed `accept`, for example when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The node's end of one control connection.
#[derive(Debug)]
pub struct Conversation {
    pub(super) stream: Stream,
}

impl Conversation {
    /// Reads the request line. If it is malformed, the client is told why.
    pub(crate) async fn read<T: DeserializeOwned>(&mut self) -> Option<T> {
        let mut line = String::new();
        let read = BufReader::new((&mut self.stream).take(REQUEST_BYTES_MAX)).read_line(&mut line).await;
        let refusal = match serde_json::from_str(&line) {
            Ok(request) => return read.is_ok().then_some(request),
            Err(error) => Reply::Failed(format!("{NOT_A_REQUEST}{error}")),
        };
        self.say(&refusal).await;
        None
    }

    /// Sends one reply line. A disconnected client is not an error.
    pub async fn say(&mut self, reply: &Reply) {
        let mut line = serde_json::to_vec(reply).expect("replies are plain data");
        line.push(b'\n');
        let _ = self.stream.write_all(&line).await;
    }

    /// Sends a progress report.
    pub(super) async fn report(&mut self, report: Report) {
        self.say(&report.into()).await;
    }

    /// Resolves when the client disconnects.
    pub async fn closed(&mut self) {
        let mut rest = [0; 64];
        while matches!(self.stream.read(&mut rest).await, Ok(1..)) {}
    }
}

/// The node's socket; removed when dropped.
#[derive(Debug)]
pub struct Listener {
    listener: channel::Listener,
    /// Whether the current run of `accept` failures has been logged.
    has_warned: bool,
}

impl Listener {
    /// Listens at `path`, which must fit a socket address (about 100 bytes). An existing socket is replaced: the caller
    /// holds the data folder's lock, so it is stale.
    ///
    /// # Errors
    /// Operating system errors.
    pub fn bind(path: &Path) -> std::io::Result<Self> {
        Ok(Self { listener: channel::Listener::bind(path)?, has_warned: false })
    }

    /// Accepts the next connection. Failures such as running out of file descriptors are temporary, so they are logged
    /// once and retried.
    pub async fn next(&mut self) -> Conversation {
        loop {
            match self.listener.accept().await {
                Ok(stream) => {
                    self.has_warned = false;
                    return Conversation { stream };
                }
                Err(error) => {
                    if !self.has_warned {
                        self.has_warned = true;
                        tracing::warn!(%error, "the control socket cannot accept a connection; retrying");
                    }
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }
}
