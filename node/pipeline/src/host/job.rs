//! The jobs that a [`Host`](super::Host) gives its engine, and their outcomes.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use coel_common::rounding::{WireMode, WirePrecision};
use coel_store::NodeId;

use crate::images::Images;
use crate::message::{AdapterVersion, CacheOwner, Profile, Reuse};

/// Identifies an engine session. A host never uses one twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionKey(pub(super) u64);

/// Work on one session. A session has one job at a time, and its first is a [`Resume`].
#[derive(Clone, Debug, PartialEq)]
pub enum Job {
    /// Finds out how much of a sequence is cached, without computing.
    Resume(Resume),
    /// Reads saved rows, computes positions, and answers a query.
    Run(Run),
}

/// Keeps the longest prefix of `tokens` that the session or the prefix cache has, and drops the session's other
/// positions.
#[derive(Clone, Debug, PartialEq)]
pub struct Resume {
    /// The maximum length of the session, in tokens.
    pub capacity: usize,
    /// The adapter to compute with. It is the same in all jobs of a session.
    pub adapter: Option<AdapterVersion>,
    /// The request's [priority](crate::RequestId::priority).
    pub priority: u64,
    /// The number of stages on the request's route; `None` for a standby.
    pub stages: Option<usize>,
    /// The sequence, without unverified tokens.
    pub tokens: Arc<Vec<u32>>,
    /// The previous stage's [lineage](crate::Open::lineage); `None` at the first stage.
    pub upstream: Option<u64>,
    /// The previous stage's [`Outcome::provenance`], or empty.
    pub provenance: Vec<u8>,
    /// Whether the session's pages may be written to disk.
    pub may_store: bool,
    /// The client whose cached pages the session may share.
    pub owner: Option<CacheOwner>,
    /// Whether only the context limits the length of the reply.
    pub(crate) is_open_ended: bool,
    /// The session's images, which are the same in all of its jobs.
    pub images: Arc<Images>,
    /// The node that supplies the images' rows.
    pub entry: NodeId,
    /// The node that sends the input.
    pub sender: NodeId,
    /// The limit for [`Outcome::input`].
    pub quality: WireMode,
}

impl Resume {
    /// Whether the stage's KV pool may shrink below the job's capacity.
    pub fn is_open_ended(&self) -> bool {
        self.is_open_ended
    }
}

/// One chunk. Its outcome has the output rows of `saved`, followed by those of `compute`.
#[derive(Clone, Debug, PartialEq)]
pub struct Run {
    /// The session's tokens. If anything is computed, they end where `compute` does.
    pub tokens: Arc<Vec<u32>>,
    /// Positions that the session holds, and whose output rows the next stage lacks. May be empty.
    pub saved: Range<usize>,
    /// Positions to compute. The session is first rolled back to the start of this range, unless the range is empty.
    pub compute: Range<usize>,
    /// `[compute, width]`: the input. Empty at the first stage.
    pub rows: Vec<f32>,
    /// The previous stage's [lineage](crate::Open::lineage); `None` at the first stage.
    pub upstream: Option<u64>,
    /// The previous stage's [`Outcome::provenance`], or empty.
    pub provenance: Vec<u8>,
    /// The precision to which `rows` were rounded.
    pub input: WirePrecision,
    /// The precision to which the outcome's rows must be rounded.
    pub output: WirePrecision,
    /// Whether a stage follows. If none does, the outcome's rows are ignored.
    pub has_next: bool,
    /// To be answered from the output of `compute`. Only the last stage gets one.
    pub query: Option<Vec<u8>>,
    /// Whether this only warms a replica.
    pub is_standby: bool,
    /// As in [`Advance::verified`](crate::Advance::verified). Later rows must stay out of the prefix cache.
    pub verified: Option<usize>,
}

/// The result of a [`Job`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outcome {
    /// For a `Resume`: the number of positions held.
    pub held: usize,
    /// For a `Resume`: the prompt rows that take as long as reading the absent experts once, or 0 if it pages none.
    pub paged_rows: usize,
    /// For a `Resume`: the precision in which this stage wants its input.
    pub input: WirePrecision,
    /// For a `Run`: the coarsest precision of its input and its expert calls.
    pub rounded: WirePrecision,
    /// For a `Run`: the nodes that have shared its matmuls.
    pub helpers: Vec<NodeId>,
    /// This stage's [lineage](crate::Open::lineage), or `None` if it is unchanged.
    pub lineage: Option<u64>,
    /// The engine's 256-bit form of `lineage`, or empty if there is none.
    pub provenance: Vec<u8>,
    pub reuse: Reuse,
    /// For a `Run`: the output, `[saved + compute, width]`.
    pub rows: Vec<f32>,
    /// For a `Run` with a query: its answer.
    pub answer: Vec<u8>,
    /// (row, expert) pairs computed on this node.
    pub pairs_here: u64,
    /// Pairs that other nodes computed for it.
    pub pairs_elsewhere: u64,
    /// Those nodes.
    pub expert_hosts: BTreeSet<NodeId>,
    /// The kernel classes and precisions that computed the rows.
    pub classes: Vec<String>,
    /// This stage's timing and load.
    pub profile: Profile,
}
