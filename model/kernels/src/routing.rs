//! On-device expert routing and summation, asynchronous to the host.
//!
//! A GPU is fast only while its queue is full, so it selects each row's experts, computes the resident ones and sums
//! their outputs without waiting for the host. The host reads the routes back when it needs them. A layer's output has
//! the same bits regardless of which experts ran on the device and which arrived as partial sums. The sums are
//! fixed-point, in multiples of a per-row step.

use std::{
    any::Any,
    collections::BTreeMap,
    ops::{Deref, Sub},
};

use crate::{
    DeviceExpert, DeviceMatrix, DeviceRows, DeviceVector, kv::KvPrecision, low_rank::AdaptedRows, variant::Variant,
};

pub mod summing;

/// A layer's router.
#[derive(Clone, Copy)]
pub struct Router<'a> {
    /// `[num_experts, d]`
    pub matrix: &'a DeviceMatrix,
    /// `[1, d]`, if the shared expert has a gate.
    pub shared_gate: Option<&'a DeviceMatrix>,
    pub top_k: usize,
    pub norm_topk_prob: bool,
    /// Extra precision of the fixed-point step relative to the residual's magnitude, in bits.
    pub finer_bits: i32,
}

/// Router scoring options. The default is a plain softmax over the logits.
#[derive(Clone, Copy)]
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
    /// If set, a row's fixed-point step is derived from the mean square of its `residual` instead of the mean exponent.
    /// The value is the step's minimum exponent.
    pub square_step_min: Option<i8>,
    /// Preselected experts for hash routing, `[n, top_k]`, distinct within a row and in any order. The scores then only
    /// weight them.
    pub chosen: Option<&'a [u16]>,
    /// The [`Scored::logits`] of the router with its bias, and then of the shared expert's gate, if they are known.
    pub logits: Option<&'a [DeviceRows]>,
}

/// The results of [`Routing::norm_and_score`].
pub struct Scored {
    /// The sum, and its norm.
    pub rows: [DeviceRows; 2],
    /// The outputs of each matrix.
    pub logits: Vec<DeviceRows>,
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
            logits: None,
        }
    }
}

/// Each row's selected experts and their weights, in device memory.
#[derive(Clone)]
pub struct Routes {
    /// Three arrays in a row: expert ids `[n, top_k + 1]` as u32, their weights `[n, top_k + 1]`, and step exponents
    /// `[n]` as i32. A row's last expert is the shared one, with id `num_experts`.
    pub words: DeviceRows,
    pub top_k: usize,
}

impl Routes {
    /// The routed experts of `row` in ascending order with their weights, and its step exponent. `words` is the host
    /// copy of the field of that name.
    pub fn row<'a>(&self, words: &'a [f32], row: usize) -> (impl Iterator<Item = (u16, f32)> + use<'a>, i8) {
        let first = row * (self.top_k + 1);
        let weights_start = self.rows() * (self.top_k + 1);
        let exponents_start = 2 * weights_start;
        let routes =
            (first..first + self.top_k).map(move |pair| (words[pair].to_bits() as u16, words[weights_start + pair]));
        let step_exponent = words[exponents_start + row].to_bits() as i8;
        (routes, step_exponent)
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
    /// Each row's tokens in ascending order, and their logits. `words` is the host copy of the field of that name.
    pub fn rows<'a>(&self, words: &'a [f32]) -> impl Iterator<Item = (Vec<u32>, Vec<f32>)> + use<'a> {
        words.chunks_exact(self.words.dims()[1]).map(|row| {
            let pairs = row.as_chunks().0.iter().map(|[token, logit]| (token.to_bits(), *logit));
            // The map sorts the tokens and drops repeated pairs.
            let by_token: BTreeMap<u32, f32> = pairs.collect();
            by_token.into_iter().unzip()
        })
    }
}

/// The outputs of routed experts, on the device.
pub struct RoutedOutputs(pub Box<dyn Any + Send>);

/// Downloaded row values, in whichever host buffer the device wrote them to.
pub type Values = Box<dyn Deref<Target = [f32]>>;

/// An asynchronous download. Calling it blocks until the values arrive.
pub type PendingRead = Box<dyn FnOnce() -> Vec<Values>>;

/// Cumulative counts of device requests. Their overhead limits single-sequence decoding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueCounts {
    pub launches: u64,
    pub uploads: u64,
    /// Number of times the host waited for the device.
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

/// On-device MoE feed-forward and top-k token selection. No operation waits for the device.
pub trait Routing {
    /// Routes the rows `x [n, d]`, the norm of `residual`. `None` if the router is too large for the device's kernel.
    fn route(&mut self, x: &DeviceRows, residual: &DeviceRows, router: Router<'_>) -> Option<Routes>;

    /// `add_norm` of the two `terms`, and `linears` of the normed rows with a router's `matrices`, with the bits of those
    /// operations. `None` if the device cannot do that faster than one after the other.
    fn norm_and_score(
        &mut self,
        terms: [&DeviceRows; 2],
        norm: &DeviceVector,
        eps: f32,
        matrices: &[(&DeviceMatrix, Option<&DeviceVector>)],
    ) -> Option<Scored>;

    /// Like [`route`](Self::route), with custom `scoring`. `None` if unsupported; the host then routes the rows.
    fn scored_route(
        &mut self,
        _x: &DeviceRows,
        _residual: &DeviceRows,
        _router: Router<'_>,
        _scoring: Scoring<'_>,
    ) -> Option<Routes> {
        None
    }

    /// Computes the (row, expert) pairs of `routes` whose expert is `Some`. `experts` lists the routed experts of
    /// `layer` by index, followed by the shared one.
    fn routed_experts(
        &mut self,
        layer: usize,
        x: &DeviceRows,
        routes: &Routes,
        experts: &[Option<&DeviceExpert>],
    ) -> RoutedOutputs;

    /// Like [`routed_experts`](Self::routed_experts), plus the shared expert's LoRA terms for the `adapted` rows.
    /// `None` if the device cannot add them.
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

    /// Returns `residual` plus the weighted `outputs`, and the norm of that sum. `others [n, d]` holds the partial sums
    /// of experts computed elsewhere, in multiples of each row's step.
    fn mix(
        &mut self,
        residual: &DeviceRows,
        outputs: &RoutedOutputs,
        others: Option<&[f64]>,
        norm: &DeviceVector,
        eps: f32,
    ) -> [DeviceRows; 2];

    /// The norm of the sum of the weighted `outputs` and `others`, for layers that normalize before adding the
    /// residual. `None` if unsupported.
    fn normed_sum(
        &mut self,
        _outputs: &RoutedOutputs,
        _others: Option<&[f64]>,
        _norm: &DeviceVector,
        _eps: f32,
    ) -> Option<DeviceRows> {
        None
    }

    /// The sum of the weighted `outputs` and `others`, for layers with several residual streams. `None` if unsupported.
    fn sum(&mut self, _outputs: &RoutedOutputs, _others: Option<&[f64]>) -> Option<DeviceRows> {
        None
    }

    /// Concatenates the rows of one or more `parts` of equal width. `None` if unsupported.
    fn concat(&self, _parts: &[&DeviceRows]) -> Option<DeviceRows> {
        None
    }

    /// `Some` if the device can keep sums across expert calls.
    fn summing(&self) -> Option<&dyn summing::Summing> {
        None
    }

    /// Selects at least the top `count` tokens of each row of `logits [n, vocab]`, breaking ties by id. Non-finite
    /// logits rank highest. `None` if `count` is too large for the device's kernel.
    fn shortlist(&mut self, logits: &DeviceRows, count: usize) -> Option<Shortlists>;

    /// Starts downloading `rows` in one round trip. Work queued later does not delay it.
    fn read(&self, rows: &[&DeviceRows]) -> PendingRead;

    /// Submits the queued work, so that the device runs it while the host does something else.
    fn flush(&self);

    fn counts(&self) -> QueueCounts;

    /// The optional instructions that the device has.
    fn offered_variant(&self) -> Variant {
        Variant::default()
    }

    /// The optional instructions in use.
    fn variant(&self) -> Variant {
        Variant::default()
    }

    /// Uses those instructions of `variant` that the device has.
    fn set_variant(&mut self, _variant: Variant) {}

    /// Offers and uses [`Variant::f16_attention`] if the device has it for keys and values of this size and precision.
    /// Once it has been offered, this does nothing.
    fn offer_f16_attention(&mut self, _head_dim: usize, _precision: KvPrecision) {}

    /// Takes large temporary buffers from one buffer of `bytes`. burn's operations cannot read such rows.
    fn plan_scratch(&self, _bytes: u64) {}

    /// Returns the memory of dropped caches and buffers to the driver.
    fn release_memory(&self) {}
}
