//! The client side of the control socket: sends one request, and reads the replies.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use coel_cloud::Wait;
use coel_os::channel::{self, Stream};
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::protocol::{Reply, is_unknown_request};
use super::request::{ControlRequest, RequestLine};
use super::{NodeFile, Scope, Successor};
use crate::catalog::progress::Report;
use crate::mesh::membership::data_folder;
use crate::monitor::status::StatusDocument;

/// Time to wait for the node that replaces a temporary one.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// A failed control request.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// No node is running on the data folder.
    #[error("{}", data_folder::no_node(.0))]
    NotRunning(PathBuf),
    /// The socket belongs to another user.
    #[error("the node on the data folder {} is another user's; run this as that user", .0.display())]
    Denied(PathBuf),
    /// The node refused the request.
    #[error("{0}")]
    Refused(String),
    /// The connection failed, or the reply was malformed.
    #[error("the node stopped answering: {0}")]
    Broken(String),
}

/// Rewords the refusal of a node that does not know the request.
pub(super) fn explain_older(error: ControlError) -> ControlError {
    match error {
        ControlError::Refused(why) if is_unknown_request(&why) => {
            ControlError::Refused("the node runs an older release without this command; restart it to upgrade".into())
        }
        error => error,
    }
}

impl Scope<'_> {
    /// Sends a request and waits for its result.
    pub async fn ask<T: DeserializeOwned>(self, request: ControlRequest) -> Result<T, ControlError> {
        self.converse(request, drop).await
    }

    /// Like [`Self::ask`], but `show` receives the progress reports.
    pub async fn follow<T: DeserializeOwned>(
        self,
        request: ControlRequest,
        mut show: impl FnMut(Report),
    ) -> Result<T, ControlError> {
        let has_messages = request.reports_messages();
        let heard = |reply| {
            if let Reply::Progress { what, done, total } = reply {
                show(decode(&what, done, total, has_messages));
            }
        };
        self.converse(request, heard).await
    }

    /// Like [`Self::ask`], but `heard` receives every reply before the final one.
    pub async fn converse<T: DeserializeOwned>(
        self,
        request: ControlRequest,
        mut heard: impl FnMut(Reply),
    ) -> Result<T, ControlError> {
        let has_messages = request.reports_messages();
        let is_retry = |what: &str, done, total| matches!(decode(what, done, total, has_messages), Report::Retry(_));
        let (node, stream) = self.connect(request).await?;
        let are_waits_logged = node.pid == std::process::id() && Wait::is_logged();
        let mut lines = BufReader::new(stream).lines();
        while let Some(line) = lines.next_line().await.map_err(broken)? {
            match serde_json::from_str(&line).map_err(broken)? {
                // A node in this process has already logged the retry notice to the same stderr.
                Reply::Progress { what, done, total } if are_waits_logged && is_retry(&what, done, total) => {}
                reply @ (Reply::Progress { .. } | Reply::Step(_)) => heard(reply),
                Reply::Done(value) => return serde_json::from_value(value).map_err(broken),
                Reply::Failed(reason) => return Err(explain_older(ControlError::Refused(reason))),
            }
        }
        Err(broken("it closed the connection before it responded"))
    }

    /// The node's status. If the node has just joined, briefly waits until it knows the mesh.
    pub(crate) async fn status(self) -> Result<StatusDocument, ControlError> {
        let status: StatusDocument = self.ask(ControlRequest::Status).await?;
        if status.has_joined() {
            return Ok(status);
        }
        // A node reports its status at once, but delays other requests until its first sync.
        self.ask::<IgnoredAny>(ControlRequest::Invites).await?;
        self.ask(ControlRequest::Status).await
    }

    /// Opens a temporary node to the network.
    pub(crate) async fn open_to_network(self) -> Result<(), ControlError> {
        self.ask(ControlRequest::OpenToNetwork).await
    }

    /// Connects to the node, and sends the request line.
    pub(super) async fn connect(self, request: ControlRequest) -> Result<(NodeFile, Stream), ControlError> {
        let deadline = Instant::now() + TAKEOVER_TIMEOUT;
        let (node, mut stream) = loop {
            // Read before the attempt, since a successor gives up its place once it listens.
            let is_expected = Successor::is_waiting(self.data) && Instant::now() < deadline;
            match self.open().await {
                Err(ControlError::NotRunning(_)) if is_expected => tokio::time::sleep(POLL_PERIOD).await,
                opened => break opened?,
            }
        };
        let line = RequestLine { request, model: self.model.map(str::to_owned) }.encode().map_err(broken)?;
        stream.write_all(&line).await.map_err(broken)?;
        Ok((node, stream))
    }

    async fn open(self) -> Result<(NodeFile, Stream), ControlError> {
        let not_running = || ControlError::NotRunning(self.data.to_owned());
        let node = NodeFile::read(self.data).ok_or_else(not_running)?;
        let stream = channel::connect(&node.socket).await.map_err(|error| match error.kind() {
            ErrorKind::PermissionDenied => ControlError::Denied(self.data.to_owned()),
            _ => not_running(),
        })?;
        Ok((node, stream))
    }
}

/// The report of a progress line. `has_messages` is the request's [`ControlRequest::reports_messages`].
fn decode(what: &str, done: u64, total: u64, has_messages: bool) -> Report {
    if has_messages && total == 0 { Report::Message(what.to_owned()) } else { Report::decode(what, done, total) }
}

pub(super) fn broken(why: impl ToString) -> ControlError {
    ControlError::Broken(why.to_string())
}
