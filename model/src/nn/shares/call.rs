//! The requests and replies of shared matmuls.

use std::{ops::Range, time::Duration};

use coel_common::codec::RowFormat;

use crate::nn::expert_call::ExpertCall;

/// The most rows of a shared matmul. More are bound by computation, and their frames outgrow a socket's buffers.
pub(crate) const PART_ROWS_MAX: usize = 8;
/// The most bytes of input rows in a call. They fit a socket's buffer, so sending does not wait.
pub(crate) const CALL_BYTES_MAX: usize = 64 << 10;
/// The most values in a reply, which must fit one frame.
pub(crate) const REPLY_VALUES_MAX: usize = 192 << 10;

/// In place of the digest of a layer's experts.
pub(crate) const NO_EXPERTS: u64 = 0;

/// Digests of the weights and kernels of a complete copy in memory. Equal digests of one model give equal bits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyDigests {
    pub trunk: u64,
    /// Of each layer's routed experts.
    pub experts: Vec<u64>,
}

/// The weights that a matmul reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WeightSet {
    Trunk,
    Experts { layer: u16 },
}

impl CopyDigests {
    /// Whether the two copies have any weights in common.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let mut layers = self.experts.iter().zip(&other.experts);
        self.trunk == other.trunk || layers.any(|(own, other)| own == other && *own != NO_EXPERTS)
    }

    pub(crate) fn of(&self, set: WeightSet) -> Option<u64> {
        match set {
            WeightSet::Trunk => Some(self.trunk),
            WeightSet::Experts { layer } => self.experts.get(usize::from(layer)).copied(),
        }
    }
}

/// A request for part of a matmul. It needs no earlier one.
#[derive(Clone, Debug, PartialEq)]
pub struct PartCall {
    /// The [digest](CopyDigests) that the helper's weights must have.
    pub digest: u64,
    /// A lossless encoding of the input rows.
    pub format: RowFormat,
    pub part: MatmulPart,
}

#[derive(Clone, Debug, PartialEq)]
pub enum MatmulPart {
    Product(ProductPart),
    /// Whole routed experts, whose reply is one fixed-point sum for each row.
    Experts(ExpertCall),
}

/// Some output rows of trunk matrices that have the same input.
#[derive(Clone, Debug, PartialEq)]
pub struct ProductPart {
    /// Their indices in the trunk.
    pub matrices: Vec<u32>,
    /// Whether they are the gate and up of a dense block. The pieces are then those of its activated hidden rows.
    pub is_hidden: bool,
    /// Pieces are numbered through the matrices in order.
    pub pieces: Range<usize>,
    /// `[n, width]`
    pub rows: Vec<f32>,
    pub width: usize,
    /// Whether the outputs will only be read as int8.
    pub is_output_int8: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum PartOutputs {
    /// `[n, its rows in the part]` for each matrix in turn.
    Values(Vec<f32>),
    /// `[n, width]`, in multiples of the rows' steps.
    Sums(Vec<f64>),
}

#[derive(Clone, Debug, PartialEq)]
pub struct PartReply {
    pub outputs: PartOutputs,
    /// The helper's time of computation.
    pub took: Duration,
}

/// Why an engine does not help.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelpRefusal {
    #[error("it has requests of its own")]
    Busy,
    #[error("it has no complete copy in memory on the tuned CPU kernels")]
    NoCopy,
    #[error("its weights differ")]
    OtherWeights,
    #[error("the call does not fit its weights")]
    Invalid,
}

/// The helper takes no further calls on this link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HelperLost;

/// The outcome of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartOutcome {
    Used,
    /// The home has computed the part itself.
    Late,
}

/// A connection to a helper, with at most one call outstanding. The compute thread uses it, so no method may block.
pub trait HelperLink: Send {
    fn is_open(&self) -> bool;

    fn send(&mut self, call: PartCall) -> Result<(), HelperLost>;

    /// The reply to the outstanding call, if it has arrived.
    fn poll(&mut self) -> Result<Option<PartReply>, HelperLost>;

    fn note(&mut self, outcome: PartOutcome);
}

/// A peer that has agreed to help. Dropping it ends the agreement.
pub struct HelperPeer {
    /// Stays the same when the peer connects again.
    pub id: u64,
    pub digests: CopyDigests,
    /// The shortest that is known.
    pub round_trip: Duration,
    pub link: Box<dyn HelperLink>,
}

/// Finds helpers for one engine.
pub trait HelperSource: Send + Sync {
    /// The helpers that have agreed since the last call. An engine that could use some calls it before each batch, so it
    /// must be cheap.
    fn take_helpers(&self) -> Vec<HelperPeer>;

    /// For tests: a seed from which shares are drawn, whatever they gain.
    fn random_shares(&self) -> Option<u64> {
        None
    }
}
