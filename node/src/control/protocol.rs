//! The request and reply lines of the control socket.

use std::path::PathBuf;

use coel_cloud::{Environment, Location};
use coel_store::{Bounds, ExpertId, NodeId, Preference};
use serde::{Deserialize, Serialize};

use super::adapters::AdapterRequest;
use super::cache::CacheRequest;
use super::history::HistoryRequest;
use super::keys::KeyRequest;
use super::losses::KickPreviewRequest;
use super::models::ModelRequest;
use super::settings::SettingsRequest;
use super::{training, weights};

/// The tag of an import with `rungs`. Older nodes refuse an unknown tag, whereas they would silently ignore the field.
pub(super) const IMPORT_LADDER: &str = "import_ladder";

/// The start of the reply to a line that does not parse. Released commands depend on it.
pub(super) const NOT_A_REQUEST: &str = "not a request: ";

/// Whether the text of a [`Reply::Failed`] means that the node does not know the request's tag. Older nodes have no
/// other way to say so.
pub(super) fn is_unknown_request(reason: &str) -> bool {
    reason.strip_prefix(NOT_A_REQUEST).is_some_and(|cause| cause.starts_with("unknown variant"))
}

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
    /// Removes a member that is down, given its id or name, and revokes the invites that it issued. Returns nothing.
    Forget { node: String },
    /// Removes a member even if it is up, given its id or name, and revokes all invites. Returns nothing.
    Kick { node: String },
    /// Sets the experts' precision bounds, and the preference within them. Returns nothing.
    Precision { bounds: Bounds, preference: Preference },
    /// Runs the planner without applying the result, and returns a [`crate::placement::Proposal`]. Placements are
    /// evaluated on `trace` (absolute path), if given. `answers` is the number of concurrent requests to plan for, and
    /// defaults to the recent load.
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
pub(super) struct Line<'a> {
    #[serde(flatten)]
    pub request: &'a Request,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub environment: Option<&'a Environment>,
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
    /// `done` of `total` units of the phase `what`. A cloud retry notice ([`coel_cloud::Wait`]) is sent as its message,
    /// with `done` and `total` both 0.
    Progress { what: String, done: u64, total: u64 },
    /// One step of a `coel weights` task.
    Step(weights::Step),
    /// The result.
    Done(serde_json::Value),
    /// The error message.
    Failed(String),
}

impl Reply {
    /// The final line of a response.
    pub(super) fn of(outcome: anyhow::Result<serde_json::Value>) -> Self {
        outcome.map_or_else(|error| Self::Failed(error.to_string()), Self::Done)
    }
}

/// A request line of any kind.
#[derive(Debug, PartialEq)]
pub(super) enum Incoming {
    Request(Request),
    Settings(SettingsRequest),
    Training,
    Adapter(AdapterRequest),
    Model(ModelRequest),
    Cache(CacheRequest),
    History(HistoryRequest),
    Key(KeyRequest),
    KickPreview(KickPreviewRequest),
}

impl Incoming {
    /// Selects the request type by the `do` tag before parsing, so that a parse error names the faulty field.
    pub(super) fn parse(line: &str) -> serde_json::Result<Self> {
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
            Ok(Tag { r#do }) if r#do.starts_with(CacheRequest::TAG_PREFIX) => {
                serde_json::from_str(line).map(Self::Cache)
            }
            Ok(Tag { r#do }) if r#do == IMPORT_LADDER => {
                // The server reads the line's `rungs` into the conversation, so this is otherwise a plain import.
                #[derive(Deserialize)]
                struct Import {
                    dir: PathBuf,
                    name: Option<String>,
                }
                serde_json::from_str(line).map(|Import { dir, name }| Self::Request(Request::Import { dir, name }))
            }
            Ok(Tag { r#do }) if r#do == HistoryRequest::TAG => serde_json::from_str(line).map(Self::History),
            Ok(Tag { r#do }) if r#do.starts_with(KeyRequest::TAG_PREFIX) => serde_json::from_str(line).map(Self::Key),
            Ok(Tag { r#do }) if r#do == KickPreviewRequest::TAG => serde_json::from_str(line).map(Self::KickPreview),
            Ok(Tag { r#do }) if r#do == training::TAG => Ok(Self::Training),
            _ => serde_json::from_str(line).map(Self::Request),
        }
    }
}
