//! The node's end of the control socket: accepts connections, reads a request from each, and writes the replies.

use std::path::{Path, PathBuf};
use std::time::Duration;

use coel_cloud::Environment;
use coel_os::channel::{self, Stream};
use coel_store::Split;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use super::protocol::{NOT_A_REQUEST, Reply, Request};
use crate::import::Until;

/// Maximum length of a request line.
const REQUEST_BYTES_MAX: u64 = 256 << 10;
/// Delay after a failed `accept`, for example when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The node's end of one control connection.
#[derive(Debug)]
pub struct Conversation {
    pub(super) stream: Stream,
    environment: Option<Environment>,
    /// The `--split` of `coel plan`.
    pub(super) split: Option<Split>,
    /// The model that the request names.
    pub(super) model: Option<String>,
    /// The point at which an import or a pull returns.
    pub(super) until: Until,
    /// The `--page` of `coel pull`.
    pub(super) may_page: bool,
    /// The additional files of a ladder import.
    pub(super) rungs: Vec<PathBuf>,
}

/// The fields of a request line that are not part of its request.
#[derive(Deserialize)]
struct ExtraFields {
    model: Option<String>,
    #[serde(default)]
    serve_first: bool,
    #[serde(default)]
    exact_first: bool,
    #[serde(default)]
    may_page: bool,
    #[serde(default)]
    rungs: Vec<PathBuf>,
}

/// The `environment` field of a request line. It is parsed on its own, so that a malformed value is ignored.
#[derive(Deserialize)]
struct EnvironmentField {
    environment: Environment,
}

/// Like [`EnvironmentField`], for `split`.
#[derive(Deserialize)]
struct SplitField {
    split: Split,
}

impl Conversation {
    /// Reads the request; `None` if it is malformed or the connection fails.
    pub async fn request(&mut self) -> Option<Request> {
        self.read(|line| serde_json::from_str(line)).await
    }

    /// Reads the request line. If `parse` fails, the client is told why.
    pub(super) async fn read<T>(&mut self, parse: fn(&str) -> serde_json::Result<T>) -> Option<T> {
        let mut line = String::new();
        let read = BufReader::new((&mut self.stream).take(REQUEST_BYTES_MAX)).read_line(&mut line).await;
        // Reject a malformed `model` field. Ignoring it would apply the request to the default model.
        let parsed = parse(&line).and_then(|request| Ok((request, serde_json::from_str::<ExtraFields>(&line)?)));
        match (read, parsed) {
            (Ok(_), Ok((request, ExtraFields { model, serve_first, exact_first, may_page, rungs }))) => {
                self.may_page = may_page;
                self.model = model;
                self.rungs = rungs;
                self.until = match (exact_first, serve_first) {
                    (true, _) => Until::Exact,
                    (false, true) => Until::Servable,
                    (false, false) => Until::Complete,
                };
                self.environment = serde_json::from_str(&line).ok().map(|EnvironmentField { environment }| environment);
                self.split = serde_json::from_str(&line).ok().map(|SplitField { split }| split);
                Some(request)
            }
            (_, Err(error)) => {
                self.say(&Reply::Failed(format!("{NOT_A_REQUEST}{error}"))).await;
                None
            }
            (Err(_), _) => None,
        }
    }

    /// The client's cloud environment variables, if the request included them.
    pub(super) fn environment(&self) -> Option<&Environment> {
        self.environment.as_ref()
    }

    /// Sends one reply line. A disconnected client is not an error.
    pub async fn say(&mut self, reply: &Reply) {
        let mut line = serde_json::to_vec(reply).expect("replies are plain data");
        line.push(b'\n');
        let _ = self.stream.write_all(&line).await;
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
                    return Conversation {
                        stream,
                        environment: None,
                        split: None,
                        model: None,
                        until: Until::Complete,
                        may_page: false,
                        rungs: Vec::new(),
                    };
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

// Kept because the released type implements `Drop`. A field's own `Drop` removes the socket.
impl Drop for Listener {
    fn drop(&mut self) {}
}
