//! The main job's report, as JSON and as a summary.
//!
//! Its figures come from the nodes' statuses, except for `rss_bytes` and `bytes_assigned`, which are measured
//! independently. `checks` evaluates them.

use coel_node::monitor::status::{Counts, StatusDocument};
use serde::{Deserialize, Serialize};

use crate::ask::Answer;

/// The output of `--json`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// The prompt.
    pub question: String,
    /// The reply.
    pub answer: String,
    /// OpenAI's `finish_reason`.
    pub finish_reason: Option<String>,
    /// Tokens of the prompt, including the chat template.
    pub prompt_tokens: u64,
    /// Tokens generated, the end-of-text token included.
    pub completion_tokens: u64,
    /// Decode speed, excluding the first token.
    pub tokens_per_s: f64,
    /// The mesh id, in hex.
    pub mesh: String,
    /// The model's id.
    pub model: String,
    /// Version of the placement.
    pub epoch: u64,
    /// Name of the log's leader.
    pub leader: Option<String>,
    /// Share of experts with a ready replica.
    pub coverage: f64,
    /// Fewest ready replicas of any expert.
    pub replicas_min: usize,
    /// Name of the entry node.
    pub home: String,
    /// Every node, the creator first.
    pub nodes: Vec<NodeReport>,
    /// Rows that peers computed for rejected drafts and repeated calls. For the checks only.
    #[serde(skip)]
    pub rows_rejected: u64,
}

/// One node's part of the report.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeReport {
    pub name: String,
    pub node_id: u64,
    pub peer_id: String,
    /// `http://127.0.0.1:PORT`
    pub api: String,
    pub pid: u32,
    /// Its data folder.
    pub data: String,
    /// Experts loaded.
    pub experts: usize,
    /// Loaded experts by precision.
    pub precisions: Counts,
    /// Bytes received over the weight stream.
    pub bytes_fetched: u64,
    /// Bytes of the blobs assigned to it, counted from manifest and placement.
    pub bytes_assigned: u64,
    /// Memory in use, by the node's own accounting.
    pub memory_bytes: u64,
    /// Resident memory without the program's own pages, as the system reports it.
    pub rss_bytes: u64,
    /// The same before it loaded any weights, as the node recorded it.
    pub rss_before_bytes: u64,
    /// The limit on `memory_bytes`.
    pub memory_budget_bytes: u64,
    /// (row, expert) pairs it computed for its own requests.
    pub rows_local: u64,
    /// (row, expert) pairs peers computed for it.
    pub rows_remote: u64,
    /// (row, expert) pairs it computed for peers.
    pub rows_served: u64,
    /// Last applied entry of the log.
    pub applied: u64,
    /// Hash of the replicated state at that entry.
    pub state_hash: String,
}

/// Facts about a node that do not come from its status.
#[derive(Debug, Clone)]
pub struct OutsideFacts {
    pub pid: u32,
    pub data: String,
    pub rss_bytes: u64,
    pub bytes_assigned: u64,
}

impl Report {
    /// `home` is the index of the entry node in `statuses`.
    pub fn new(question: &str, answer: &Answer, home: usize, statuses: &[(StatusDocument, OutsideFacts)]) -> Self {
        let (home_status, _) = &statuses[home];
        let leader = home_status.nodes.iter().find(|node| Some(node.node_id) == home_status.leader);
        let count = |name: &str| answer.usage[name].as_u64().unwrap_or(0);
        Self {
            question: question.to_owned(),
            answer: answer.text.clone(),
            finish_reason: answer.finish_reason.clone(),
            prompt_tokens: count("prompt_tokens"),
            completion_tokens: count("completion_tokens"),
            tokens_per_s: answer.tokens_per_s,
            mesh: home_status.mesh.clone(),
            model: home_status.model.as_ref().map(|model| model.id.clone()).unwrap_or_default(),
            epoch: home_status.epoch,
            leader: leader.map(|node| node.name.clone()),
            coverage: home_status.coverage,
            replicas_min: home_status.replicas_min,
            home: home_status.name.clone(),
            nodes: statuses.iter().map(|(status, outside)| NodeReport::new(status, outside)).collect(),
            rows_rejected: 0,
        }
    }

    pub(crate) fn is_dense(&self) -> bool {
        self.nodes.iter().all(|node| node.experts == 0)
    }

    /// One line below the table.
    pub(crate) fn summary(&self) -> String {
        if self.is_dense() {
            return format!("{:.1} tokens/s; a dense model, whole on {} node(s)", self.tokens_per_s, self.replicas_min);
        }
        format!(
            "{:.1} tokens/s; every expert on at least {} node(s); a row is one token through one expert",
            self.tokens_per_s, self.replicas_min
        )
    }
}

impl NodeReport {
    fn new(status: &StatusDocument, outside: &OutsideFacts) -> Self {
        let own = &status.own;
        Self {
            name: status.name.clone(),
            node_id: status.node_id.0,
            peer_id: status.peer_id.clone(),
            api: status.api.clone(),
            pid: outside.pid,
            data: outside.data.clone(),
            experts: own.experts,
            precisions: own.precisions,
            bytes_fetched: own.bytes_fetched,
            bytes_assigned: outside.bytes_assigned,
            memory_bytes: own.memory_bytes,
            rss_bytes: outside.rss_bytes,
            rss_before_bytes: own.data_before_bytes,
            memory_budget_bytes: own.memory_budget_bytes,
            rows_local: own.rows_local,
            rows_remote: own.rows_remote,
            rows_served: own.rows_served,
            applied: status.applied,
            state_hash: status.state_hash.clone(),
        }
    }
}
