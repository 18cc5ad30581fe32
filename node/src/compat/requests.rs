//! The released control requests, and the functions that send and read them.

use std::path::{Path, PathBuf};

use coel_api::service::ModelInfo;
use coel_cloud::{Environment, Location};
use coel_store::{Bounds, ExpertId, NodeId, Preference};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::control::request::{ControlRequest, Import, Plan, Pull};
use crate::control::{ControlError, Conversation, Reply, Scope, weights};
use crate::import::Until;

/// A request from a command to the node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Request {
    /// Returns the [`crate::status::Status`] document.
    Status,
    /// Creates an invite and returns its text.
    Invite { uses: u32, ttl_s: u64 },
    /// Returns the mesh's invites as a list of [`InviteInfo`](crate::control::InviteInfo).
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

impl From<Request> for ControlRequest {
    fn from(request: Request) -> Self {
        let until = Until::Complete;
        match request {
            Request::Status => Self::Status,
            Request::Invite { uses, ttl_s } => Self::Invite { uses, ttl_s },
            Request::Invites => Self::Invites,
            Request::Clocks => Self::Clocks,
            Request::Revoke { invite } => Self::Revoke { invite },
            Request::Import { dir, name } => Self::Import(Import { dir, name, rungs: Vec::new(), until }),
            Request::Pull { location, name } => {
                Self::Pull(Pull { location, name, environment: None, until, may_page: false, must_fit: false })
            }
            Request::Restore { name } => Self::Restore { name },
            Request::Forget { node } => Self::Forget { node },
            Request::Kick { node } => Self::Kick { node },
            Request::Precision { bounds, preference } => Self::Precision { bounds, preference },
            Request::Plan { trace, answers } => Self::Plan(Plan { trace, answers, split: None }),
            Request::Place { replicas } => Self::Place { replicas },
            Request::Weights { task } => Self::weights(task),
            Request::Leave => Self::Leave,
            Request::Stop => Self::Stop,
        }
    }
}

/// Reads or changes a mesh setting. The node replies with the resulting
/// [`SettingsReply`](crate::control::settings::SettingsReply).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
#[non_exhaustive]
pub enum SettingsRequest {
    /// Changes nothing.
    Settings,
    /// Sets the target number of replicas per expert.
    Replicas { count: u8 },
    /// Freezes or unfreezes the precision assignment.
    Freeze { frozen: bool },
    /// Sets a model's minimum context length; 0 removes the minimum.
    Context { tokens: u32 },
}

impl Conversation {
    /// Reads the request; `None` if it is malformed or the connection fails.
    pub async fn request(&mut self) -> Option<Request> {
        self.read().await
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

/// Like [`ask`], but `heard` receives every reply before the final one.
///
/// # Errors
/// [`ControlError`].
pub async fn converse<T: DeserializeOwned>(
    data: &Path,
    request: &Request,
    heard: impl FnMut(Reply),
) -> Result<T, ControlError> {
    Scope::from(data).exchange(request.clone().into(), heard).await
}

/// Sends an import or a pull request. With `serve_first`, returns before any part is sliced or calibrated. A pull uses
/// this process's cloud variables.
pub async fn add_model(
    data: &Path,
    request: &Request,
    serve_first: bool,
    progress: &mut (dyn FnMut(&str, u64, u64) + Send),
) -> Result<ModelInfo, ControlError> {
    let until = if serve_first { Until::Exact } else { Until::Complete };
    let request = match request.clone().into() {
        ControlRequest::Import(import) => ControlRequest::Import(Import { until, ..import }),
        ControlRequest::Pull(pull) => {
            ControlRequest::Pull(Pull { until, environment: Some(Environment::of_process()), ..pull })
        }
        other => other,
    };
    Scope::from(data).exchange(request, on_progress(progress)).await
}

fn on_progress(mut progress: impl FnMut(&str, u64, u64)) -> impl FnMut(Reply) {
    move |reply| {
        if let Reply::Progress { what, done, total } = reply {
            progress(&what, done, total);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_request_keeps_its_json() {
        let lines = include_str!("../control/released_requests.jsonl").lines();
        let requests = Vec::from_iter(lines.filter_map(|line| serde_json::from_str::<Request>(line).ok()));
        let kinds: std::collections::HashSet<_> = requests.iter().map(std::mem::discriminant).collect();
        assert_eq!(kinds.len(), 16);
        for request in requests {
            let released = serde_json::to_string(&request).unwrap();
            assert_eq!(serde_json::to_string(&ControlRequest::from(request)).unwrap(), released);
        }
    }
}
