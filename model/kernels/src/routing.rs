//! Routers and sums of experts on a device that works beside the host.
//!
//! Owns [`Routing`]. A GPU is fast while its queue is full, so it chooses a row's experts, computes those that it holds and adds
//! them up by itself. The host reads the routes when it needs them. The invariant: a layer's output has the same bits
//! whichever of its experts the device computed in this way, and whichever came as sums from elsewhere.

use std::{
    any::Any,
    collections::BTreeMap,
    ops::{Deref, Sub},
};

use crate::{DeviceExpert, DeviceMatrix, DeviceRows, DeviceVector, low_rank::AdaptedRows};

/// A layer's router.
#[derive(Clone, Copy)]
pub struct Router<'a> {
    /// `[num_experts, d]`
    pub matrix: &'a DeviceMatrix,
    /// `[1, d]`, where there is a shared expert.
    pub shared_gate: Option<&'a DeviceMatrix>,
    pub top_k: usize,
    pub norm_topk_prob: bool,
    /// How much finer than the residual's values the step of sums is, in bits.
    pub finer_bits: i32,
}

/// How a router differs from a softmax over its matrix's outputs. The default does not differ.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Scoring<'a> {
    /// Added to the logits, `[num_experts]`.
    pub logit_bias: Option<&'a DeviceVector>,
    /// Whether a score is the sigmoid of its logit, instead of the softmax over all logits.
    pub sigmoid: bool,
    /// Whether a score is `sqrt(softplus(logit))` instead. It is never set together with `sigmoid`.
    pub sqrt_softplus: bool,
    /// Added to the scores to choose experts, but not to weight them, `[num_experts]`.
    pub selection_bias: Option<&'a DeviceVector>,
    /// Equal groups of consecutive experts. A group ranks by the sum of its two best biased scores.
    pub groups: usize,
    /// Experts are chosen from this many of the best groups.
    pub top_groups: usize,
    /// Multiplies the weights after normalization.
    pub scale: f32,
    /// Whether there is a shared expert without a gate. Its weight is 1.
    pub ungated_shared: bool,
    /// Multiplies each expert's weight last, `[num_experts]`.
    pub expert_scales: Option<&'a DeviceVector>,
    /// If set, a row's step follows the mean square of its `residual` instead of the mean exponent, and has at least this exponent.
    pub square_step_min: Option<i8>,
    /// Each row's distinct experts in any order, `[n, top_k]`, where they do not depend on the scores. Those only weight them.
    pub chosen: Option<&'a [u16]>,
}

impl Default for Scoring<'_> {
    fn default() -> Self {
        Self {
            logit_bias: None,
            sigmoid: false,
            sqrt_softplus: false,
            selection_bias: None,
            groups: 1,
            top_groups: 1,
            scale: 1.0,
            ungated_shared: false,
            expert_scales: None,
            square_step_min: None,
            chosen: None,
        }
    }
}

/// The routes of rows, on the device.
#[derive(Clone)]
pub struct Routes {
    /// Experts `[n, top_k + 1]` as u32, their weights `[n, top_k + 1]`, and the exponents of steps `[n]` as i32. A row's last
    /// expert is the shared one, whose number is `num_experts`.
    pub words: DeviceRows,
    pub top_k: usize,
}

impl Routes {
    /// The routed experts of `row` with their weights, ascending, and the exponent of its step; `words` were read from the device.
    pub fn row<'a>(&self, words: &'a [f32], row: usize) -> (impl Iterator<Item = (u16, f32)> + use<'a>, i8) {
        let (first, pairs) = (row * (self.top_k + 1), self.rows() * (self.top_k + 1));
        let routes = (first..first + self.top_k).map(move |pair| (words[pair].to_bits() as u16, words[pairs + pair]));
        (routes, words[2 * pairs + row].to_bits() as i8)
    }

    pub fn rows(&self) -> usize {
        self.words.dims()[0]
    }
}

/// Candidate tokens on the device. They include each row's top k.
pub struct Shortlists {
    /// Pairs of a token, as u32, and its logit. A pair may be repeated.
    pub words: DeviceRows,
}

impl Shortlists {
    /// Each row's tokens, ascending, and their logits; `words` were read from the device.
    pub fn rows<'a>(&self, words: &'a [f32]) -> impl Iterator<Item = (Vec<u32>, Vec<f32>)> + use<'a> {
        words.chunks_exact(self.words.dims()[1]).map(|row| {
            let pairs = row.as_chunks().0.iter().map(|[token, logit]| (token.to_bits(), *logit));
            pairs.collect::<BTreeMap<_, _>>().into_iter().unzip()
        })
    }
}

/// The outputs of routed experts, on the device.
pub struct RoutedOutputs(pub Box<dyn Any + Send>);

/// The values of rows, where the device has put them.
pub type Values = Box<dyn Deref<Target = [f32]>>;

/// Waits for rows that are being read, and gives their values.
pub type PendingRead = Box<dyn FnOnce() -> Vec<Values>>;

/// What the host has asked of a device so far. Decoding one sequence is bound by these.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueCounts {
    pub launches: u64,
    pub uploads: u64,
    /// How often the host waited for the device.
    pub round_trips: u64,
}

impl Sub for QueueCounts {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        let Self { launches, uploads, round_trips } = earlier;
        Self {
            launches: self.launches - launches,
            uploads: self.uploads - uploads,
            round_trips: self.round_trips - round_trips,
        }
    }
}

/// The second half of a layer with experts, and the end of a step. No operation waits for the device.
pub trait Routing {
    /// Routes the rows `x [n, d]`, the norm of `residual`. `None` where the router is too large for the device's kernel.
    fn route(&mut self, x: &DeviceRows, residual: &DeviceRows, router: Router<'_>) -> Option<Routes>;

    /// Like [`route`](Self::route), with another `scoring`. `None` where the device lacks it; the host then routes the rows.
    fn scored_route(
        &mut self,
        _x: &DeviceRows,
        _residual: &DeviceRows,
        _router: Router<'_>,
        _scoring: Scoring<'_>,
    ) -> Option<Routes> {
        None
    }

    /// Computes the pairs of `routes` whose expert is given. `experts` are all of `layer` by index, and then the shared one.
    fn routed_experts(
        &mut self,
        layer: usize,
        x: &DeviceRows,
        routes: &Routes,
        experts: &[Option<&DeviceExpert>],
    ) -> RoutedOutputs;

    /// Like [`routed_experts`](Self::routed_experts), with the shared expert's terms for the `adapted` rows. `None` where the
    /// device cannot add them.
    fn adapted_routed_experts(
        &mut self,
        _layer: usize,
        _x: &DeviceRows,
        _routes: &Routes,
        _experts: &[Option<&DeviceExpert>],
        _adapted: &[AdaptedRows<'_>],
    ) -> Option<RoutedOutputs> {
        None
    }

    /// `residual` plus the weighted `outputs`, and the norm of that. `others` are the sums of the experts that were computed
    /// elsewhere, in multiples of each row's step, `[n, d]`.
    fn mix(
        &mut self,
        residual: &DeviceRows,
        outputs: &RoutedOutputs,
        others: Option<&[f64]>,
        norm: &DeviceVector,
        eps: f32,
    ) -> [DeviceRows; 2];

    /// The norm of the weighted `outputs` and `others` alone, for a layer that norms them before it adds the residual. `None`
    /// where the device lacks it.
    fn normed_sum(
        &mut self,
        _outputs: &RoutedOutputs,
        _others: Option<&[f64]>,
        _norm: &DeviceVector,
        _eps: f32,
    ) -> Option<DeviceRows> {
        None
    }

    /// The weighted `outputs` and `others` alone, for a layer with several residual streams. `None` where the device lacks it.
    fn sum(&mut self, _outputs: &RoutedOutputs, _others: Option<&[f64]>) -> Option<DeviceRows> {
        None
    }

    /// The rows of one or more `parts` of equal width, in order. `None` where the device cannot join them.
    fn concat(&self, _parts: &[&DeviceRows]) -> Option<DeviceRows> {
        None
    }

    /// At least the `count` likeliest tokens of each row of `logits [n, vocab]`, equal ones by id. Logits that are not finite count as
    /// the likeliest. `None` where `count` is too large for the device's kernel.
    fn shortlist(&mut self, logits: &DeviceRows, count: usize) -> Option<Shortlists>;

    /// Begins to read `rows`, in one round trip. Work that is queued later does not hold it up.
    fn read(&self, rows: &[&DeviceRows]) -> PendingRead;

    /// Has the device begin with what is queued, since the host turns to other things.
    fn flush(&self);

    fn counts(&self) -> QueueCounts;
}
