//! The placement log's entries as `coel history` lists them. Pure.
//!
//! Invariant: an entry is described field by field, and never copied. Token hashes, locations, file contents and the
//! text of import errors are left out, because they are secrets or may quote one. Names are not escaped here.

mod effect;
pub mod replicas;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use coel_store::{Command, Content, ModelId, NodeId, RetainedEntry, Update};
use effect::Describer;
use serde::{Deserialize, Serialize};

use super::role::{Condition, Role};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HistoryEntry {
    pub index: u64,
    pub term: u64,
    /// When this node stored it, in milliseconds since the Unix epoch.
    pub stored_ms: Option<u64>,
    /// The author's name at that time.
    pub author: Option<String>,
    pub author_id: Option<NodeId>,
    pub kind: String,
    pub outcome: EntryOutcome,
    pub effect: String,
    /// The running hash of the log up to this entry, unless the outcome is unknown.
    pub digest: Option<String>,
    /// The author's role afterwards, if the entry reports what it holds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum EntryOutcome {
    Applied,
    /// It is committed, but changed nothing.
    Refused,
    /// It precedes the snapshot, so it cannot be replayed.
    Unknown,
}

/// Describes entries in the order of the log. It remembers the members' names, because the moves that follow a
/// departure are recorded after the state has dropped the name.
#[derive(Default)]
pub(crate) struct History {
    names: BTreeMap<NodeId, String>,
}

impl History {
    pub fn describe(&mut self, entry: &RetainedEntry) -> HistoryEntry {
        let described = HistoryEntry::of(entry, &self.names);
        self.names.extend(entry.state.labels().into_map());
        described
    }
}

impl HistoryEntry {
    fn of(entry: &RetainedEntry, earlier_names: &BTreeMap<NodeId, String>) -> Self {
        let describer = Describer::new(entry, earlier_names);
        let (kind, proposed) = match &entry.content {
            Content::Elected => ("elected", "becomes the leader".to_owned()),
            Content::Group { voters, learners } => ("voters", describer.group(voters, learners)),
            Content::Command(command) => (command.name(), describer.command(command, describer.implied_model())),
            Content::Update(update) => (update.name(), describer.update(update)),
        };
        let (outcome, effect) = match entry.replay.as_ref().map(|replay| &replay.refusal) {
            Some(None) => (EntryOutcome::Applied, proposed),
            Some(Some(refusal)) => (EntryOutcome::Refused, format!("refused ({refusal}): {proposed}")),
            None => (EntryOutcome::Unknown, format!("proposed: {proposed}")),
        };
        let reported = reported_model(&entry.content, describer.implied_model());
        let reported = reported.zip(entry.author).filter(|_| outcome == EntryOutcome::Applied);
        let role = reported.map(|(model, node)| Role::of(entry.state.record(model), node, Condition::Computing));
        let digest = u128::from_be_bytes(entry.state.applied.digest);
        Self {
            index: entry.index,
            term: entry.term,
            stored_ms: entry.stored_ms,
            author: entry.author.map(|node| describer.node(node)),
            author_id: entry.author,
            kind: kind.to_owned(),
            outcome,
            effect,
            digest: entry.replay.is_some().then(|| format!("{digest:032x}")),
            role,
        }
    }
}

/// The model of an entry in which its author reports what it has loaded or dropped.
fn reported_model(content: &Content, implied: Option<ModelId>) -> Option<ModelId> {
    let is_report = |command: &Command| matches!(command, Command::Ready { .. } | Command::NotReady { .. });
    match content {
        Content::Command(command) if is_report(command) => implied,
        Content::Update(Update::Command { model, command }) if is_report(command) => Some(*model),
        Content::Update(Update::Running { model, .. }) => Some(*model),
        _ => None,
    }
}
