//! The reply lines of the control socket.

use serde::{Deserialize, Serialize};

use crate::catalog::progress::Report;
use crate::weights::{Step, TaskReply};

/// The start of the reply to a line that does not parse. Commands of every release depend on it.
pub(super) const NOT_A_REQUEST: &str = "not a request: ";

/// Whether the text of a [`Reply::Failed`] means that the node does not know the request's tag. Older nodes have no
/// other way to say so.
pub(super) fn is_unknown_request(reason: &str) -> bool {
    reason.strip_prefix(NOT_A_REQUEST).is_some_and(|cause| cause.starts_with("unknown variant"))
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
    Step(Step),
    /// The result.
    Done(serde_json::Value),
    /// The error message.
    Failed(String),
}

impl From<Report> for Reply {
    fn from(report: Report) -> Self {
        let (what, done, total) = report.encode();
        Self::Progress { what, done, total }
    }
}

impl From<TaskReply> for Reply {
    fn from(reply: TaskReply) -> Self {
        match reply {
            TaskReply::Progress { what, done, total } => Self::Progress { what, done, total },
            TaskReply::Step(step) => Self::Step(step),
            TaskReply::Done(result) => Self::Done(result),
            TaskReply::Failed(why) => Self::Failed(why),
        }
    }
}
