//! The messages between an entry node and its stages.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use coel_common::rounding::{WireMode, WirePrecision};
use coel_store::NodeId;

use crate::images::{Images, Span};
use crate::rounding::{Packing, coarser};
use crate::route::Hop;
use crate::settings::HOPS_MAX;
use crate::stamps::Stamp;

/// Maximum number of kernel classes in a [`Tally`].
pub(crate) const CLASSES_MAX: usize = 64;

/// Identifies one version of an adapter: the hash of its manifest.
pub type AdapterVersion = [u8; 32];

/// Identifies the client whose cached prefixes a request may share.
pub type CacheOwner = [u8; 32];

/// Identifies a request in the whole mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    /// The node that owns it.
    pub entry: NodeId,
    /// The upper half is its [priority](Self::priority), below 2^63. The next 32 bits are random, so that the id is not
    /// reused after a restart and a node outside the route cannot guess it. The last 32 name the client's request in
    /// logs.
    pub nonce: u128,
}

impl RequestId {
    /// The request of `entry` with this nonce.
    pub const fn new(entry: NodeId, nonce: u128) -> Self {
        Self { entry, nonce }
    }

    /// Sessions with lower values are evicted last. All stages use the same order, so two requests cannot keep evicting
    /// each other on different stages.
    pub(crate) const fn priority(self) -> u64 {
        (self.nonce >> 64) as u64
    }
}

impl fmt::Display for RequestId {
    /// Shows enough to find a request in logs, but not enough to forge a message for it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}", self.entry.0, self.nonce as u32)
    }
}

/// One message. The transport supplies the sender's identity.
#[derive(Clone, Debug, PartialEq)]
pub struct Message {
    /// The request.
    pub request: RequestId,
    /// Grows with every `Open`. Messages of earlier attempts are ignored.
    pub attempt: u32,
    /// The device of the receiving stage, or of the sending stage if the message [is for the
    /// entry](Self::is_for_entry).
    pub device: u8,
    /// The payload.
    pub body: Body,
}

/// The payload of a [`Message`]. On every link, `Open` is number 0 of an attempt, and each `Forward` has the next
/// number.
#[derive(Clone, Debug, PartialEq)]
pub enum Body {
    /// Along the route: begins an attempt.
    Open(Open),
    /// Along the route: a chunk of positions.
    Forward(Forward),
    /// Along the route, without waiting for computation: renews leases and reveals lost messages.
    Heartbeat {
        /// Numbered messages sent on this link before it.
        sent: u32,
    },
    /// Entry to one stage: renews the lease while no attempt is open.
    Renew,
    /// Entry to one stage: ends this attempt and all earlier ones.
    Close,
    /// Last stage to entry: the reply to `Open`.
    Opened {
        /// The positions that each stage holds.
        held: Vec<u32>,
        /// The kernel classes that computed them.
        tally: Tally,
    },
    /// Last stage to entry: the reply to a `Forward`.
    Done(Done),
    /// Any stage to entry: the reply to a heartbeat.
    Alive {
        /// Numbered messages that the stage has passed on. If it is 0, the heartbeat was not forwarded.
        sent: u32,
    },
    /// Any stage to entry: the attempt is over.
    Failed(Fault),
    /// Along the route, without waiting for computation: drops stale chunks. It has no reply.
    Cancel {
        /// The number of the next chunk. Earlier chunks are treated as already forwarded.
        next: u32,
    },
    /// Entry to one stage, before `Close`: reports the drafts that were accepted after the last chunk was sent.
    Confirm {
        /// The number of leading positions that are final.
        rows: u32,
    },
    /// Stage to next stage: leading rows of a chunk that exceeds one message. Its `Forward` has the rest.
    Rows {
        /// The chunk's number.
        number: u32,
        /// The number of its values in earlier messages.
        offset: u32,
        values: Vec<f32>,
        packing: Packing,
    },
    /// Any stage to entry: its progress within a chunk.
    Progress { position: u32 },
}

/// Begins an attempt.
#[derive(Clone, Debug, PartialEq)]
pub struct Open {
    /// Identifies the model.
    pub model: u64,
    /// The adapter that every stage applies. It is the same in all attempts of a request.
    pub adapter: Option<AdapterVersion>,
    /// All images of the request, including those beyond `tokens`.
    pub(crate) images: Arc<Images>,
    /// The stages, from layer 0 on.
    pub hops: Vec<Hop>,
    /// The maximum length of the request, in tokens.
    pub capacity: u32,
    /// Whether it only warms the last hop's prefix cache. Such a route may end before the last layer.
    pub standby: bool,
    /// The tokens that stages need not compute again if they hold them.
    pub tokens: Vec<u32>,
    /// The number of those tokens that each earlier stage holds.
    pub held: Vec<u32>,
    /// A fingerprint of how the previous stage's rows were computed. 0 for the first stage.
    pub lineage: u64,
    /// The engine's 256-bit form of `lineage`, or empty if there is none.
    pub(crate) provenance: Vec<u8>,
    /// Whether stages may write the request's pages to disk. It travels in the [annex](crate::wire::annex).
    pub(crate) may_store: bool,
    /// Whether a stage's KV pool may shrink below `capacity` while the request runs. It travels in the annex too.
    pub(crate) is_open_ended: bool,
    /// It is the same in all attempts, and travels in the annex too.
    pub(crate) owner: Option<CacheOwner>,
    /// The entry's limit on the rounding of rows between stages.
    pub(crate) quality: WireMode,
    /// The kernel classes that computed the positions that earlier stages hold.
    pub tally: Tally,
}

impl Open {
    /// Whether the receiver will choose a precision by the speed of the link.
    pub fn needs_link_speed(&self) -> bool {
        let follows_stage = !self.held.is_empty();
        follows_stage && matches!(self.quality, WireMode::Auto(coarsest) if coarsest != WirePrecision::Exact)
    }
}

/// A chunk of a prompt, a decode step, or a window of drafts.
#[derive(Clone, Debug, PartialEq)]
pub struct Forward {
    /// Its number within the attempt.
    pub number: u32,
    /// The absolute position of its first token.
    pub position: u32,
    /// The hash of all tokens and images before `position`.
    pub digest: u64,
    /// Its tokens; never empty.
    pub tokens: Vec<u32>,
    /// For each stage, how many of these tokens it holds already. A stage that must compute the rest first drops any
    /// later positions.
    pub skips: Vec<u16>,
    /// `[tokens - skip, width]`: the receiver's input. Empty for the first stage.
    pub rows: Vec<f32>,
    /// Known only to the sender.
    pub(crate) packing: Packing,
    /// The most rows in one message, or 0 unless the whole route [joins](Joining) messages. It travels in the annex.
    pub(crate) message_rows: u16,
    /// The [lineage](Open::lineage) of `rows`. 0 for the first stage.
    pub lineage: u64,
    /// As in [`Open::provenance`].
    pub(crate) provenance: Vec<u8>,
    /// As in [`Advance::verified`](crate::Advance::verified).
    pub verified: Option<u32>,
    /// An opaque query for the last stage.
    pub query: Option<Vec<u8>>,
    /// The work of earlier stages on this chunk.
    pub tally: Tally,
}

/// Acknowledges a chunk.
#[derive(Clone, Debug, PartialEq)]
pub struct Done {
    /// The chunk's number.
    pub number: u32,
    /// Empty if it had no query.
    pub answer: Vec<u8>,
    /// The work of all stages on it.
    pub tally: Tally,
}

/// Work done for a request, for its usage record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// (row, expert) pairs that stages of the entry node computed themselves.
    pub pairs_local: u64,
    /// All other pairs.
    pub pairs_remote: u64,
    /// The kernel classes that took part, with their precisions, each once.
    pub classes: Vec<String>,
    /// The profile of the latest chunk only.
    pub profile: Profile,
    pub reuse: Reuse,
    pub(crate) joining: Joining,
    /// The coarsest precision to which rows were rounded, between stages or in expert calls.
    pub rounded: WirePrecision,
    /// The nodes that have shared a stage's matmuls, each once.
    pub helpers: Vec<NodeId>,
    /// The nodes that have computed experts for a stage. They travel in the annex, as far as it has room.
    pub expert_hosts: BTreeSet<NodeId>,
    /// The precision of each stage's input. Stages append theirs to `Open`, and chunks carry the whole list. It is
    /// empty for a lossless request.
    pub(crate) inputs: Vec<WirePrecision>,
    /// One for each node that the message has passed. The drivers add them, and they travel in the frame's header.
    pub(crate) stamps: Vec<Stamp>,
}

/// Stages report this while a route opens, so that the entry can size its chunks. It travels in the annex.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Joining {
    /// The number of stages that join [`Body::Rows`] into chunks.
    pub stages: u8,
    /// The longest time that a stage takes to read its paged experts once, as the number of prompt rows that take
    /// equally long. 0 if no stage pages.
    pub paged_rows: u16,
}

/// How the prefix cache served a request. Each field is the maximum over its stages and chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reuse {
    /// Tokens that were restored from disk.
    pub disk_tokens: u32,
    /// Tokens whose pages an earlier precision plan computed.
    pub earlier_tokens: u32,
    /// The engine's code for why it reused no more, or 0.
    pub miss: u8,
}

impl Reuse {
    #[must_use]
    fn and(self, other: Self) -> Self {
        Self {
            disk_tokens: self.disk_tokens.max(other.disk_tokens),
            earlier_tokens: self.earlier_tokens.max(other.earlier_tokens),
            miss: self.miss.max(other.miss),
        }
    }
}

/// The timing and load that stages report with a chunk, so that the entry can decide how far to speculate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Profile {
    /// The time of all stages, without the wait behind the request's earlier chunks.
    pub compute: Duration,
    /// The time of the slowest stage.
    pub slowest: Duration,
    /// The largest number of active sessions on any one stage.
    pub load: u32,
    /// Whether some stage is not batch-invariant, and so cannot verify drafts.
    pub refuses_drafts: bool,
    /// Whether the last stage can return drafts with its answers.
    pub proposes: bool,
}

impl Profile {
    /// The combined profile of these stages followed by `next`.
    pub(crate) fn then(self, next: Self) -> Self {
        Self {
            compute: self.compute.saturating_add(next.compute),
            slowest: self.slowest.max(next.slowest),
            load: self.load.max(next.load),
            refuses_drafts: self.refuses_drafts || next.refuses_drafts,
            proposes: next.proposes,
        }
    }
}

impl Tally {
    /// The precision of the rows that stage `hop` receives.
    pub(crate) fn input_of(&self, hop: usize) -> WirePrecision {
        self.inputs.get(hop).copied().unwrap_or_default()
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.pairs_local = self.pairs_local.saturating_add(other.pairs_local);
        self.pairs_remote = self.pairs_remote.saturating_add(other.pairs_remote);
        self.profile = other.profile;
        self.reuse = self.reuse.and(other.reuse);
        self.rounded = coarser(self.rounded, other.rounded);
        for helper in other.helpers {
            if self.helpers.len() < HOPS_MAX && !self.helpers.contains(&helper) {
                self.helpers.push(helper);
            }
        }
        let room = HOPS_MAX.saturating_sub(self.expert_hosts.len());
        self.expert_hosts.extend(other.expert_hosts.into_iter().take(room));
        for class in other.classes {
            if self.classes.len() < CLASSES_MAX && !self.classes.contains(&class) {
                self.classes.push(class);
            }
        }
    }
}

/// Why a stage ends an attempt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// Its pages, or an expert that it was about to use, were dropped. Another attempt recomputes what is missing.
    #[error("it had to free memory")]
    Evicted,
    /// It has no such session, missed a message, or holds a different prefix from the one that the chunk continues.
    #[error("it lost a message or the session")]
    Lost,
    /// Its link to the next stage broke.
    #[error("it cannot reach the next stage")]
    Unreachable,
    /// It does not run these layers of this model now.
    #[error("it does not run these layers now")]
    NotServing,
    /// It is at its limit of sessions or queued bytes, or declines to be a standby.
    #[error("it is at its limit of sessions or queued prompts")]
    Busy,
    /// The hosts of some experts are unavailable, and may recover.
    #[error("{0}")]
    ExpertsAway(String),
    /// Some experts are not placed on any node.
    #[error("{0}")]
    ExpertsMissing(String),
    /// The request does not fit its KV cache.
    #[error("its KV cache holds only {limit} tokens")]
    TooLong {
        /// The tokens that fit.
        limit: u32,
    },
    /// A failure that a retry would not fix.
    #[error("{0}")]
    Internal(String),
    /// It was sent drafts, but is not batch-invariant.
    #[error("it cannot verify drafts")]
    RefusesDrafts,
}

impl Message {
    /// Whether it goes to the [`Entry`](crate::Entry), and not to the [`Host`](crate::Host) of `device`.
    pub fn is_for_entry(&self) -> bool {
        matches!(
            self.body,
            Body::Opened { .. } | Body::Done(_) | Body::Alive { .. } | Body::Progress { .. } | Body::Failed(_)
        )
    }

    /// Its stamps, if it is timed on its way along the route.
    pub fn stamps_mut(&mut self) -> Option<&mut Vec<Stamp>> {
        match &mut self.body {
            Body::Open(Open { tally, .. })
            | Body::Forward(Forward { tally, .. })
            | Body::Opened { tally, .. }
            | Body::Done(Done { tally, .. }) => Some(&mut tally.stamps),
            _ => None,
        }
    }

    pub(crate) fn stamps(&self) -> &[Stamp] {
        match &self.body {
            Body::Open(Open { tally, .. })
            | Body::Forward(Forward { tally, .. })
            | Body::Opened { tally, .. }
            | Body::Done(Done { tally, .. }) => &tally.stamps,
            _ => &[],
        }
    }

    /// Roughly its size, in memory and on the wire.
    pub fn bytes(&self) -> usize {
        self.body.bytes()
    }
}

impl Body {
    pub(crate) fn bytes(&self) -> usize {
        const FIXED_FIELDS_BYTES: usize = 128;
        let classes = |tally: &Tally| tally.classes.iter().map(String::len).sum::<usize>();
        FIXED_FIELDS_BYTES
            + match self {
                Self::Open(open) => {
                    4 * open.tokens.len() + size_of::<Span>() * open.images.spans.len() + classes(&open.tally)
                }
                Self::Forward(chunk) => {
                    let query = chunk.query.as_ref().map_or(0, Vec::len);
                    4 * (chunk.tokens.len() + chunk.rows.len()) + query + classes(&chunk.tally)
                }
                Self::Rows { values, .. } => 4 * values.len(),
                Self::Done(done) => done.answer.len() + classes(&done.tally),
                _ => 0,
            }
    }
}
