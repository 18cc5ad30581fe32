//! The protocol between commands and the local node: JSON lines over a Unix socket in the data folder, or a named pipe
//! on Windows.
//!
//! Each connection carries one request. The node replies with any number of [`Reply::Progress`] lines and a final
//! [`Reply::Done`] or [`Reply::Failed`]. A request that reads from the cloud includes the command's cloud variables,
//! which may hold secrets and are never stored or logged. A request about one model may name it in a `model` field;
//! otherwise it applies to the default model. Access is controlled by the socket's file permissions (owner only).
//! [`commands`] executes the requests.

pub(crate) mod adapters;
pub mod commands;
pub(crate) mod data_folder;
pub(crate) mod handover;
mod leave;
pub(crate) mod models;
mod plan;
mod scope;
pub mod settings;
pub(crate) mod template;
pub(crate) mod training;
pub mod weights;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::import::Until;
use coel_cloud::{Environment, Location, Wait};
use coel_os::channel::{self, Stream};
use coel_store::{Bounds, ExpertId, NodeId, Preference, Split, replace_file};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use adapters::AdapterRequest;
use models::ModelRequest;
pub(crate) use scope::Scope;
use settings::{MeshSettings, SettingsRequest};

/// Maximum length of a request line.
const REQUEST_BYTES_MAX: u64 = 256 << 10;
/// Delay after a failed `accept`, for example when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The tag of an import with `rungs`. Older nodes refuse it, whereas they would ignore the field.
const IMPORT_LADDER: &str = "import_ladder";

/// A request from a command to the node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Request {
    /// Returns the [`crate::monitor::status::Status`] document.
    Status,
    /// Creates an invite and returns its text.
    Invite { uses: u32, ttl_s: u64 },
    /// Returns the mesh's invites as a list of [`InviteInfo`].
    Invites,
    /// Returns a map from node to clock offset: a lower bound, in milliseconds, on how far that member's clock is
    /// ahead.
    Clocks,
    /// Revokes an invite, given its id or its text. Returns nothing.
    Revoke { invite: String },
    /// Registers a checkpoint directory (absolute path), and returns a [`coel_api::service::ModelInfo`]. Like all long
    /// requests, it is cancelled if the client disconnects.
    Import { dir: PathBuf, name: Option<String> },
    /// Registers a checkpoint in the cloud. Returns the same as an import.
    Pull { location: Location, name: Option<String> },
    /// Registers the model whose weights are on this node's disk, after the log was lost. Returns the same as an
    /// import.
    Restore { name: Option<String> },
    /// Removes a member that is down, given its id or name. Returns nothing.
    Forget { node: String },
    /// Removes a member even if it is up, given its id or name, and revokes all invites. Returns nothing.
    Kick { node: String },
    /// Sets the experts' precision bounds, and the preference within them. Returns nothing.
    Precision { bounds: Bounds, preference: Preference },
    /// Runs the planner without applying the result, and returns a [`crate::placement::Proposal`]. Placements are
    /// evaluated on `trace` (absolute path) if given, for `answers` concurrent requests or else the recent load.
    Plan {
        trace: Option<PathBuf>,
        #[serde(default)]
        answers: Option<f64>,
    },
    /// Places each expert on exactly these nodes at exact precision, and suspends the leader's planner until it
    /// restarts. Returns nothing. Only the leader accepts it. It is for benchmarks, and is not in the manual.
    Place { replicas: Vec<(ExpertId, Vec<NodeId>)> },
    /// Runs a `coel weights` task and returns its result.
    Weights { task: weights::Task },
    /// Hands over this node's experts, leaves the mesh and stops.
    Leave,
    /// Stops the node.
    Stop,
}

/// A request line: the request's fields, and the command's cloud variables, which older nodes ignore.
#[derive(Serialize)]
struct Line<'a> {
    #[serde(flatten)]
    request: &'a Request,
    #[serde(skip_serializing_if = "Option::is_none")]
    environment: Option<&'a Environment>,
}

/// An invite's public details. Its secret text is known only to its recipient.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteInfo {
    /// The id for revoking it.
    pub id: String,
    /// The number of nodes that may still join with it.
    pub uses_left: u32,
    /// Seconds until it expires.
    pub valid_s: u64,
    /// Whether it has been revoked.
    pub revoked: bool,
}

/// One line of the node's response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// `done` of `total` units of the phase `what`. A [`Wait`] for the cloud is sent as its message, with 0 of 0.
    Progress { what: String, done: u64, total: u64 },
    /// One step of a `coel weights` task.
    Step(weights::Step),
    /// The result.
    Done(serde_json::Value),
    /// The error message.
    Failed(String),
}

/// `node.json`, which a running node keeps in its data folder so that commands can find it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFile {
    /// Process id.
    pub pid: u32,
    /// libp2p identity.
    pub peer_id: String,
    /// The node's name.
    pub name: String,
    /// `http://ADDRESS:PORT`.
    pub api: String,
    /// The Unix socket, or on Windows the file that names the pipe.
    pub socket: PathBuf,
}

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

impl NodeFile {
    fn path(data: &Path) -> PathBuf {
        data.join("node.json")
    }

    /// Reads the file of the node that runs on `data`.
    pub fn read(data: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(Self::path(data)).ok()?).ok()
    }

    /// Writes the file atomically.
    ///
    /// # Errors
    /// File system errors.
    pub fn write(&self, data: &Path) -> std::io::Result<()> {
        replace_file(&Self::path(data), &serde_json::to_vec_pretty(self)?)
    }

    /// Removes the file when the node stops. Errors are ignored.
    pub fn remove(data: &Path) {
        let _ = std::fs::remove_file(Self::path(data));
    }
}

/// Sends a request to the node on `data`, and waits for its result. `progress` receives the progress updates.
///
/// # Errors
/// [`ControlError`].
pub async fn ask<T: DeserializeOwned>(
    data: &Path,
    request: &Request,
    progress: impl FnMut(&str, u64, u64),
) -> Result<T, ControlError> {
    converse(data, request, on_progress(progress)).await
}

/// Like [`ask`], for a request that registers a model. A pull uses this process's cloud variables. Older nodes ignore
/// `serve_first`, and finish the import before they reply. `rungs` are the additional files of a ladder.
pub(crate) async fn ask_to_add<T: DeserializeOwned>(
    data: &Path,
    request: &Request,
    rungs: &[PathBuf],
    serve_first: bool,
    progress: impl FnMut(&str, u64, u64),
) -> Result<T, ControlError> {
    #[derive(Serialize)]
    struct AddLine<'a> {
        #[serde(flatten)]
        line: Line<'a>,
        serve_first: bool,
    }
    let environment = matches!(request, Request::Pull { .. }).then(Environment::of_process);
    let line = Line { request, environment: environment.as_ref() };
    let line = AddLine { line, serve_first };
    if rungs.is_empty() {
        return exchange(data.into(), line, on_progress(progress)).await;
    }
    let invalid = |error: serde_json::Error| ControlError::Refused(error.to_string());
    let mut line = serde_json::to_value(line).map_err(invalid)?;
    line["do"] = IMPORT_LADDER.into();
    line["rungs"] = serde_json::to_value(rungs).map_err(invalid)?;
    exchange(data.into(), line, on_progress(progress)).await.map_err(explain_older)
}

/// Rewords the refusal of a node that does not know the request.
fn explain_older(error: ControlError) -> ControlError {
    match error {
        ControlError::Refused(why) if why.starts_with("not a request: unknown variant") => {
            ControlError::Refused("the node runs an older release without this command; restart it to upgrade".into())
        }
        error => error,
    }
}

/// Asks for a plan as if the mesh had this `split`. Older nodes ignore the field.
pub(crate) async fn ask_plan<T: DeserializeOwned>(
    scope: Scope<'_>,
    request: &Request,
    split: Option<Split>,
) -> Result<T, ControlError> {
    #[derive(Serialize)]
    struct PlanLine<'a> {
        #[serde(flatten)]
        request: &'a Request,
        #[serde(skip_serializing_if = "Option::is_none")]
        split: Option<Split>,
    }
    exchange(scope, PlanLine { request, split }, drop).await
}

/// Reads or changes a mesh setting.
///
/// # Errors
/// [`ControlError`]; `Ok(None)` if the node runs a release without these settings.
pub(crate) async fn ask_settings(
    scope: Scope<'_>,
    request: SettingsRequest,
) -> Result<Option<MeshSettings>, ControlError> {
    match exchange(scope, request, drop).await {
        Err(ControlError::Refused(reason)) if reason.starts_with("not a request: unknown variant") => Ok(None),
        reply => reply.map(Some),
    }
}

fn on_progress(mut progress: impl FnMut(&str, u64, u64)) -> impl FnMut(Reply) {
    move |reply| {
        if let Reply::Progress { what, done, total } = reply {
            progress(&what, done, total);
        }
    }
}

/// Like [`ask`], but `heard` receives every reply before the final one.
///
/// # Errors
/// [`ControlError`].
pub async fn converse<T: DeserializeOwned>(
    data: &Path,
    request: &Request,
    heard: impl FnMut(Reply),
) -> Result<T, ControlError> {
    Scope::from(data).converse(request, heard).await
}

/// Connects to the node, and sends the request line.
async fn connect(scope: Scope<'_>, request: impl Serialize) -> Result<(NodeFile, Stream), ControlError> {
    let data = scope.data;
    let not_running = || ControlError::NotRunning(data.to_owned());
    let broken = |error: &dyn std::fmt::Display| ControlError::Broken(error.to_string());
    let node = NodeFile::read(data).ok_or_else(not_running)?;
    let mut stream = channel::connect(&node.socket).await.map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => ControlError::Denied(data.to_owned()),
        _ => not_running(),
    })?;
    let line = scope.line(request).map_err(|error| broken(&error))?;
    stream.write_all(&line).await.map_err(|error| broken(&error))?;
    Ok((node, stream))
}

async fn exchange<T: DeserializeOwned>(
    scope: Scope<'_>,
    request: impl Serialize,
    mut heard: impl FnMut(Reply),
) -> Result<T, ControlError> {
    let broken = |error: &dyn std::fmt::Display| ControlError::Broken(error.to_string());
    let (node, stream) = connect(scope, request).await?;
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next_line().await.map_err(|error| broken(&error))? {
        match serde_json::from_str(&line).map_err(|error| broken(&error))? {
            // A node in this process has logged it on the same stderr.
            Reply::Progress { what, .. }
                if Wait::is_message(&what) && node.pid == std::process::id() && Wait::is_logged() => {}
            reply @ (Reply::Progress { .. } | Reply::Step(_)) => heard(reply),
            Reply::Done(value) => return serde_json::from_value(value).map_err(|error| broken(&error)),
            Reply::Failed(reason) => return Err(ControlError::Refused(reason)),
        }
    }
    Err(broken(&"it closed the connection before it responded"))
}

/// A request line of any kind.
#[derive(Debug, PartialEq)]
enum Incoming {
    Request(Request),
    Settings(SettingsRequest),
    Training,
    Adapter(AdapterRequest),
    Model(ModelRequest),
}

impl Incoming {
    /// Chooses the kind by the tag, so that an error names the faulty field.
    fn parse(line: &str) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct Tag {
            r#do: String,
        }
        match serde_json::from_str(line) {
            Ok(Tag { r#do }) if SettingsRequest::TAGS.contains(&r#do.as_str()) => {
                serde_json::from_str(line).map(Self::Settings)
            }
            Ok(Tag { r#do }) if r#do.starts_with(AdapterRequest::TAG_PREFIX) => {
                serde_json::from_str(line).map(Self::Adapter)
            }
            Ok(Tag { r#do }) if r#do.starts_with(ModelRequest::TAG_PREFIX) => {
                serde_json::from_str(line).map(Self::Model)
            }
            Ok(Tag { r#do }) if r#do == IMPORT_LADDER => {
                #[derive(Deserialize)]
                struct Import {
                    dir: PathBuf,
                    name: Option<String>,
                }
                serde_json::from_str(line).map(|Import { dir, name }| Self::Request(Request::Import { dir, name }))
            }
            Ok(Tag { r#do }) if r#do == training::TAG => Ok(Self::Training),
            _ => serde_json::from_str(line).map(Self::Request),
        }
    }
}

/// The node's end of one control connection.
#[derive(Debug)]
pub struct Conversation {
    stream: Stream,
    environment: Option<Environment>,
    /// The `--split` of `coel plan`.
    split: Option<Split>,
    /// The model that the request names.
    model: Option<String>,
    /// The point at which an import or a pull returns.
    until: Until,
    /// The additional files of a ladder import.
    rungs: Vec<PathBuf>,
}

impl Conversation {
    /// Reads the request; `None` if it is malformed or the connection fails.
    pub async fn request(&mut self) -> Option<Request> {
        self.read(|line| serde_json::from_str(line)).await
    }

    /// Reads the request line. If `parse` fails, the client is told why.
    async fn read<T>(&mut self, parse: fn(&str) -> serde_json::Result<T>) -> Option<T> {
        let mut line = String::new();
        let read = BufReader::new((&mut self.stream).take(REQUEST_BYTES_MAX)).read_line(&mut line).await;
        #[derive(Deserialize)]
        struct Named {
            model: Option<String>,
            #[serde(default)]
            serve_first: bool,
            #[serde(default)]
            rungs: Vec<PathBuf>,
        }
        // A malformed name must not select the default model.
        match (read, parse(&line).and_then(|request| Ok((request, serde_json::from_str(&line)?)))) {
            (Ok(_), Ok((request, Named { model, serve_first, rungs }))) => {
                (self.model, self.rungs) = (model, rungs);
                self.until = if serve_first { Until::Servable } else { Until::Complete };
                #[derive(Deserialize)]
                struct Variables {
                    environment: Environment,
                }
                self.environment = serde_json::from_str(&line).ok().map(|Variables { environment }| environment);
                #[derive(Deserialize)]
                struct Wanted {
                    split: Split,
                }
                self.split = serde_json::from_str(&line).ok().map(|Wanted { split }| split);
                Some(request)
            }
            (_, Err(error)) => {
                self.say(&Reply::Failed(format!("not a request: {error}"))).await;
                None
            }
            (Err(_), _) => None,
        }
    }

    /// The variables that came with the request.
    fn environment(&self) -> Option<&Environment> {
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
                        rungs: Vec::new(),
                    };
                }
                Err(error) => {
                    if !std::mem::replace(&mut self.has_warned, true) {
                        tracing::warn!(%error, "the control socket cannot accept a connection; retrying");
                    }
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }
}

// The released type has this impl. Its field removes the socket.
impl Drop for Listener {
    fn drop(&mut self) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn node(data: &Path, replies: Vec<Reply>) -> tokio::task::JoinHandle<Option<Request>> {
        let socket = data.join("node.sock");
        let mut listener = Listener::bind(&socket).unwrap();
        let file = NodeFile { pid: 1, peer_id: "p".into(), name: "n".into(), api: "http://x".into(), socket };
        file.write(data).unwrap();
        tokio::spawn(async move {
            let mut conversation = listener.next().await;
            let request = conversation.request().await;
            for reply in replies {
                conversation.say(&reply).await;
            }
            request
        })
    }

    #[tokio::test]
    async fn progress_comes_before_the_result() {
        let data = tempfile::tempdir().unwrap();
        let progress = Reply::Progress { what: "experts".into(), done: 3, total: 9 };
        let node = node(data.path(), vec![progress, Reply::Done("coel1abc".into())]).await;
        let mut seen = Vec::new();
        let request = Request::Invite { uses: 2, ttl_s: 60 };
        let line: String =
            ask(data.path(), &request, |what, done, total| seen.push((what.to_owned(), done, total))).await.unwrap();
        assert_eq!((line.as_str(), seen), ("coel1abc", vec![("experts".to_owned(), 3, 9)]));
        assert_eq!(node.await.unwrap(), Some(request));
    }

    #[tokio::test]
    async fn a_refusal_is_distinguished_from_a_closed_connection() {
        let data = tempfile::tempdir().unwrap();
        let refused = node(data.path(), vec![Reply::Failed("no quorum".into())]).await;
        let error = ask::<String>(data.path(), &Request::Leave, |_, _, _| ()).await.unwrap_err();
        assert!(matches!(error, ControlError::Refused(reason) if reason == "no quorum"));
        refused.await.unwrap();
        let silent = node(data.path(), vec![]).await;
        let error = ask::<String>(data.path(), &Request::Leave, |_, _, _| ()).await.unwrap_err();
        assert!(matches!(error, ControlError::Broken(_)), "{error}");
        silent.await.unwrap();
    }

    #[test]
    fn settings_requests_are_recognized_by_their_tag() {
        for request in [
            SettingsRequest::Settings,
            SettingsRequest::Replicas { count: 3 },
            SettingsRequest::Freeze { frozen: true },
            SettingsRequest::Context { tokens: 8192 },
        ] {
            let line = serde_json::to_string(&request).unwrap();
            assert_eq!(Incoming::parse(&line).unwrap(), Incoming::Settings(request));
        }
        assert_eq!(Incoming::parse(r#"{"do": "status"}"#).unwrap(), Incoming::Request(Request::Status));
        let error = Incoming::parse(r#"{"do": "replicas", "count": 300}"#).unwrap_err();
        assert!(error.to_string().contains("300"), "{error}");
    }

    #[tokio::test]
    async fn a_node_without_settings_requests_is_recognized() {
        let data = tempfile::tempdir().unwrap();
        let older = node(data.path(), vec![]).await;
        assert_eq!(ask_settings(data.path().into(), SettingsRequest::Settings).await.unwrap(), None);
        assert_eq!(older.await.unwrap(), None);
    }

    #[tokio::test]
    async fn rungs_reach_the_node_and_an_older_one_refuses_them() {
        let (data, rungs) = (tempfile::tempdir().unwrap(), [PathBuf::from("/b.gguf")]);
        let request = Request::Import { dir: "/a.gguf".into(), name: None };
        let ask = || ask_to_add::<()>(data.path(), &request, &rungs, true, |_, _, _| ());
        let older = node(data.path(), vec![]).await;
        assert!(ask().await.unwrap_err().to_string().contains("older release"));
        older.await.unwrap();
        let mut listener = Listener::bind(&data.path().join("node.sock")).unwrap();
        let read = async {
            let mut conversation = listener.next().await;
            (conversation.read(Incoming::parse).await, conversation.rungs.clone())
        };
        assert_eq!(tokio::join!(read, ask()).0, (Some(Incoming::Request(request.clone())), rungs.to_vec()));
    }

    #[test]
    fn variables_do_not_affect_request_parsing() {
        let request = Request::Pull { location: "org/name".parse().unwrap(), name: None };
        let environment = Environment::new([("HF_TOKEN", "secret")]);
        let line = serde_json::to_string(&Line { request: &request, environment: Some(&environment) }).unwrap();
        assert_eq!(serde_json::from_str::<Request>(&line).unwrap(), request);
        assert!(line.ends_with(r#""environment":{"HF_TOKEN":"secret"}}"#), "{line}");
    }

    #[tokio::test]
    async fn a_missing_node_is_reported_with_the_remedy() {
        let data = tempfile::tempdir().unwrap();
        let error = ask::<String>(data.path(), &Request::Status, |_, _, _| ()).await.unwrap_err();
        assert!(error.to_string().contains("coel up --data"), "{error}");
    }
}
