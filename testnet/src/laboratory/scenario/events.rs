//! A scenario's events, and how they are read from TOML.

use serde::Deserialize;
use toml::Table;

use super::links::LinkTable;
use crate::laboratory::load::Amount;
use crate::laboratory::values::{Share, Time};

/// A timed action.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "Table")]
pub struct Event {
    /// Time since the first request of the disturbed run.
    pub at: Time,
    pub action: Action,
}

/// A fault or other change.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum Action {
    /// The node's process is killed.
    Kill(String),
    /// The node is stopped gracefully.
    Stop(String),
    /// A node that was killed or stopped starts again.
    Start(String),
    /// The node is throttled to this fraction of the time. At `0%` it is suspended and keeps its connections.
    Speed { node: String, share: Share },
    /// These nodes are partitioned from the rest. An empty list heals the partition.
    CutOff(Vec<String>),
    /// Some links change.
    Links(LinkTable),
    /// One bit of the weights on the node's disk flips.
    FlipBit(String),
    /// The node's machine loses power, so unsynced writes may be lost.
    PowerCut(String),
    /// The node's data folder is backed up.
    SaveDisk(String),
    /// The node is killed, and its data folder is restored from the last backup.
    PutBackDisk(String),
    /// The node is killed, and its Raft log is truncated to half its size.
    TruncateLog(String),
    /// The node joins or rejoins with an invite from another node.
    Join(String),
    /// The node hands over its weights, leaves the mesh and stops.
    Leave(String),
    /// The node's data folder is copied, and a second process is started on the copy.
    CopyFolder(String),
    /// The node's disk is full.
    FillDisk(String),
    /// The node's disk has free space again.
    FreeDisk(String),
    /// Processes start to spin on the node's cores; by default, one for each core.
    CpuLoad { node: String, processes: Option<i64> },
    /// A process takes this much of the node's memory budget.
    MemoryLoad { node: String, size: Amount },
    /// All loads on the node end.
    EndLoad(String),
}

/// A malformed event.
#[derive(Debug, thiserror::Error)]
pub enum EventError {
    #[error("an event needs a time, e.g. at = \"5s\"")]
    NoTime,
    #[error("at: {}", error.message())]
    Time { error: toml::de::Error },
    #[error("an event does one thing, such as kill = \"NAME\", but this one has {found}")]
    NotOneAction { found: String },
    #[error("{}", error.message())]
    UnknownAction { error: toml::de::Error },
    #[error("{key}: {}", error.message())]
    Action { key: String, error: toml::de::Error },
}

impl TryFrom<Table> for Event {
    type Error = EventError;

    fn try_from(mut table: Table) -> Result<Self, EventError> {
        let at = table.remove("at").ok_or(EventError::NoTime)?;
        let at = at.try_into().map_err(|error| EventError::Time { error })?;
        if table.len() != 1 {
            let found: Vec<_> = table.keys().map(String::as_str).collect();
            let found = if found.is_empty() { "nothing".into() } else { found.join(" and ") };
            return Err(EventError::NotOneAction { found });
        }
        let key = table.keys().next().cloned().unwrap_or_default();
        // serde reports an unknown variant only in its message.
        let action = Action::deserialize(table).map_err(|error| {
            if error.message().starts_with("unknown variant") {
                EventError::UnknownAction { error }
            } else {
                EventError::Action { key, error }
            }
        })?;
        Ok(Self { at, action })
    }
}

impl Action {
    /// Whether this action replaces the node's data folder.
    pub(super) fn replaces_disk_of(&self, name: &str) -> bool {
        matches!(self, Self::PowerCut(node) | Self::PutBackDisk(node) if node == name)
    }

    pub(super) fn is_load(&self) -> bool {
        matches!(self, Self::CpuLoad { .. } | Self::MemoryLoad { .. } | Self::EndLoad(_))
    }

    /// Whether this action needs the node to have been started, now or earlier.
    pub(super) fn needs_start_of(&self, name: &str) -> bool {
        let is_about_machines = matches!(self, Self::Speed { .. } | Self::CutOff(_) | Self::Links(_));
        !is_about_machines && self.names().iter().any(|named| named.as_str() == name)
    }

    /// The node whose process this action ends.
    pub fn ended_node(&self) -> Option<&str> {
        match self {
            Self::Kill(node) | Self::Stop(node) | Self::PowerCut(node) => Some(node.as_str()),
            Self::PutBackDisk(node) | Self::TruncateLog(node) => Some(node.as_str()),
            _ => None,
        }
    }

    /// The nodes that this action names.
    pub(super) fn names(&self) -> Vec<&String> {
        match self {
            Self::Kill(node) | Self::Stop(node) | Self::Start(node) | Self::Speed { node, .. } => vec![node],
            Self::FlipBit(node) | Self::FillDisk(node) | Self::FreeDisk(node) | Self::PowerCut(node) => vec![node],
            Self::SaveDisk(node) | Self::PutBackDisk(node) | Self::TruncateLog(node) => vec![node],
            Self::Join(node) | Self::Leave(node) | Self::CopyFolder(node) => vec![node],
            Self::CpuLoad { node, .. } | Self::MemoryLoad { node, .. } | Self::EndLoad(node) => vec![node],
            Self::CutOff(nodes) => nodes.iter().collect(),
            Self::Links(table) => table.names().collect(),
        }
    }
}
