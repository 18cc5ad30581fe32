//! What a task tells whoever asked for it: a command, or the member that pushes.

use serde::{Deserialize, Serialize};

use super::Step;
use crate::catalog::progress::Report;

/// One message from a task. The receiver of a push sends these as frames, so the names are part of that protocol.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskReply {
    /// `done` of `total` units of the phase `what`.
    Progress { what: String, done: u64, total: u64 },
    /// The outcome for one blob.
    Step(Step),
    /// The result.
    Done(serde_json::Value),
    /// The error message.
    Failed(String),
}

impl From<Report> for TaskReply {
    fn from(report: Report) -> Self {
        let (what, done, total) = report.encode();
        Self::Progress { what, done, total }
    }
}
