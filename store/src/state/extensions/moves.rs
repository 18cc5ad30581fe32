//! Records of placement changes and their causes.

use crate::ids::{Epoch, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The effect of one placement change on one node, and its cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The epoch of the placement that made the change.
    pub epoch: Epoch,
    /// The leader's clock, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The node whose replicas change.
    pub node: NodeId,
    /// Why they change.
    pub cause: Cause,
    /// Replicas handed to other nodes, by recipient.
    pub handed: BTreeMap<NodeId, u32>,
    /// Replicas removed without a replacement.
    pub dropped: u32,
    /// Replicas added.
    pub added: u32,
    /// Replicas whose precision is lowered.
    pub lowered: u32,
    /// Replicas whose precision is raised.
    pub raised: u32,
    /// Bytes of weights that are served from disk instead of memory.
    pub paged_bytes: u64,
}

impl Move {
    /// A move whose other fields are all zero.
    pub fn new(node: NodeId, cause: Cause) -> Self {
        Self {
            epoch: Epoch(0),
            at_ms: 0,
            node,
            cause,
            handed: BTreeMap::new(),
            dropped: 0,
            added: 0,
            lowered: 0,
            raised: 0,
            paged_bytes: 0,
        }
    }

    /// The number of replicas that are handed over, dropped, added, lowered or raised.
    pub fn replicas_changed(&self) -> u64 {
        let counts = self.handed.values().copied().chain([self.dropped, self.added, self.lowered, self.raised]);
        counts.map(u64::from).sum()
    }
}

/// Why the placement changed. It is serialized as its [`name`](Self::name).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The model was placed for the first time.
    FirstPlacement,
    /// Other programs need a node's memory.
    MemoryPressure,
    /// Other programs keep a node's CPU busy.
    Busy,
    /// Memory pressure or CPU load from other programs has ended.
    LoadEnded,
    /// Requests arrive at different nodes, or links have changed.
    Traffic,
    /// Different experts have become popular.
    Popularity,
    /// A node joined or came back.
    Joined,
    /// A node left or is leaving.
    Left,
    /// A node is down.
    Down,
    /// A node's configured budget changed.
    Budget,
    /// A mesh setting changed, such as the precision bounds or the replica count.
    Setting,
    /// Requests have queued for minutes.
    Queueing,
    /// Requests no longer queue.
    QueueingEnded,
}

impl Cause {
    /// Every cause, in ascending order.
    pub const ALL: &[Self] = &[
        Self::FirstPlacement,
        Self::MemoryPressure,
        Self::Busy,
        Self::LoadEnded,
        Self::Traffic,
        Self::Popularity,
        Self::Joined,
        Self::Left,
        Self::Down,
        Self::Budget,
        Self::Setting,
        Self::Queueing,
        Self::QueueingEnded,
    ];

    /// The name used in the log, in JSON and in metric labels.
    pub const fn name(self) -> &'static str {
        match self {
            Self::FirstPlacement => "first_placement",
            Self::MemoryPressure => "memory_pressure",
            Self::Busy => "busy",
            Self::LoadEnded => "load_ended",
            Self::Traffic => "traffic",
            Self::Popularity => "popularity",
            Self::Joined => "joined",
            Self::Left => "left",
            Self::Down => "down",
            Self::Budget => "budget",
            Self::Setting => "setting",
            Self::Queueing => "queueing",
            Self::QueueingEnded => "queueing_ended",
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.name().replace('_', " "))
    }
}
