//! [`Routing`] on a GPU. A layer's MoE block takes up to six launches, plus one to plan a batch of several rows.

use std::sync::Arc;

use burn_cubecl::CubeRuntime;
use coel_kernels::{
    DeviceExpert, DeviceMatrix, DeviceRows, DeviceVector, Gated,
    kv::KvPrecision,
    low_rank::AdaptedRows,
    routing::{
        PendingRead, QueueCounts, RoutedOutputs, Router, Routes, Routing, Scored, Scoring, Shortlists, summing::Summing,
    },
    variant::Variant,
};
use coel_weights::matrix::Activation;
use cubecl::CubeCount;

use super::{
    GpuKernels, floats, joined,
    products::{ExpertTables, Pairs, RowAssignment, expert_tables},
    terms::{ExpertTerms, Strided},
    words,
};
use crate::{
    device::{mix, norm, product::ENTRY, route, shortlist},
    launch::{NormArg, launch},
    matrix::GpuMatrix,
    queue::{Queue, Words},
    tables::{self, Division},
};

mod scores;
mod sums;

/// The most experts whose scores fit in shared memory.
const EXPERTS_MAX: usize = 2048;
/// The largest top k. With more fixed-point terms, the sum of their low words could overflow.
const TOP_K_MAX: usize = 64;
/// The exponent of the finest step, as on the host.
const STEP_MIN: i8 = -120;
/// The longest shortlist. The kernel selects one token per iteration, so longer lists are left to the host.
const SHORTLIST_MAX: usize = 64;

/// The inputs of [`Routing::mix`].
struct Outputs {
    /// `[n, top_k + 1, d]`
    values: Words,
    routes: Routes,
    /// The down table, which shows which experts were computed. It has `expert_words` words per expert.
    table: Words,
    expert_words: usize,
    /// The partial sums of experts that the device computed earlier.
    sums: Option<Words>,
}

/// Splits a fixed-point sum into the high and low words that `device::mix` reads.
fn split_fixed_point(sum: f64) -> [i32; 2] {
    // Valid sums are below 2^53. NaN fails the comparison, and is encoded as a negative low word.
    let is_valid = sum.abs() < (1u64 << 53) as f64;
    if !is_valid {
        return [0, -1];
    }
    let high = sum as i64 >> mix::LOW_BITS;
    let low = sum as i64 & ((1 << mix::LOW_BITS) - 1);
    [high as i32, low as i32]
}

/// Launch parameters of the experts of a layer that are on the device.
pub(super) struct LayerExperts {
    tables: ExpertTables,
    activation: Activation,
    /// The hidden values of the widest routed expert, and of the shared one.
    widths: [usize; 2],
}

impl LayerExperts {
    /// The last of `experts` is the shared one.
    fn new<R: CubeRuntime>(
        queue: &Queue<R>,
        experts: &[Option<&Gated<GpuMatrix>>],
        d: usize,
        division: Division,
    ) -> Self {
        let mut activations = experts.iter().flatten().map(|expert| expert.gate.activation);
        let activation = activations.next().unwrap_or_default();
        assert!(activations.all(|other| other == activation), "the experts of a layer have one activation");
        let mut widths = experts.iter().map(|expert| expert.map_or(0, |expert| expert.up.rows));
        let shared_width = widths.next_back().unwrap_or(0);
        let widths = [widths.max().unwrap_or(0), shared_width];
        let [gate_up, down] = expert_tables(experts, d, division);
        let [gate_up_words, down_words] = queue.keep_all([&gate_up.words, &down.words]);
        Self { tables: [gate_up.at(gate_up_words), down.at(down_words)], activation, widths }
    }
}

impl<R: CubeRuntime> GpuKernels<R> {
    fn handle(&self, words: Words, dims: [usize; 2]) -> DeviceRows {
        DeviceRows::tagged::<Self>(self.rows(words, dims), self.tag)
    }

    fn buffers(&self, rows: &[&DeviceRows]) -> Vec<Words> {
        self.tag.check(rows);
        rows.iter().map(|rows| floats(rows.as_tensor::<Self>())).collect()
    }

    /// [`Routing::mix`], with or without a residual and a norm. Returns the sum and the normed sum, or the sum twice if
    /// there is no norm. `others` has the host's fixed-point sums of the experts that ran elsewhere.
    fn add_up(
        &self,
        residual: Option<&DeviceRows>,
        outputs: &RoutedOutputs,
        others: Option<&[f64]>,
        norm: Option<&DeviceVector>,
        eps: f32,
    ) -> [DeviceRows; 2] {
        let Outputs { values, routes, table, expert_words, sums } = outputs.0.downcast_ref().expect("outputs of a GPU");
        self.tag.check(&([residual, Some(&routes.words)], norm));
        let n = routes.rows();
        let d = values.len() / (n * (routes.top_k + 1));
        let norm_weight = norm.map(DeviceVector::get::<Self>);
        assert!(residual.is_none_or(|residual| residual.dims() == [n, d]));
        let residual = residual.map(|residual| words(residual.as_tensor::<Self>()));
        assert!(norm_weight.is_none_or(|norm_weight| norm_weight.values.len() == d));
        assert!(others.is_none_or(|others| others.len() == n * d));
        let uploaded =
            others.map(|others| self.queue.upload(&others.iter().copied().map(split_fixed_point).collect::<Vec<_>>()));
        assert!(uploaded.is_none() || sums.is_none(), "partial sums are either on the host or on the device");
        let partial_sums = uploaded.or_else(|| sums.clone());
        let sum = self.queue.empty(n * d);
        let (norm_argument, out) = match norm_weight {
            Some(norm_weight) => self.norm([n, d], norm_weight, eps),
            // Without a norm, the kernel reads only the width, so the other arguments are placeholders.
            None => {
                (NormArg { weight: table.arg(), weight_rows: 1, width: d as u32, eps, int8_at: 0 }, self.queue.empty(1))
            }
        };
        // SAFETY: the routes, outputs and partial sums all have `n` rows. `values` and `table` are also the
        // placeholders for a missing residual and missing partial sums.
        unsafe {
            launch!(
                mix::mix::Mix,
                self.queue,
                CubeCount::new_1d(n as u32),
                norm::THREADS,
                [
                    residual.as_ref().unwrap_or(values).arg(),
                    words(routes.words.as_tensor::<Self>()).arg(),
                    values.arg(),
                    table.arg(),
                    partial_sums.as_ref().unwrap_or(table).arg(),
                    norm_argument,
                    sum.arg(),
                    out.arg(),
                    *expert_words as u32,
                    u32::from(partial_sums.is_some()),
                    u32::from(residual.is_some())
                ],
                [routes.top_k, norm_weight.is_some(), norm::thread_values(d)]
            );
        }
        let normed = if norm_weight.is_some() { out } else { sum.clone() };
        [self.handle(sum, [n, d]), self.handle(normed, [n, d])]
    }

    /// The (row, expert) pairs of `n` rows: for each row, `top_k` routed experts and then the shared one.
    fn routed_pairs(&mut self, n: usize, top_k: usize, [routed_width, shared_width]: [usize; 2]) -> Arc<Pairs> {
        self.pairs.get([n, top_k, routed_width, shared_width], |_| {
            let row_pairs = |row| std::iter::repeat_n((row, routed_width), top_k).chain([(row, shared_width)]);
            let (words, hidden) = tables::pairs((0..n as u32).flat_map(row_pairs));
            Pairs { words: self.queue.keep(&words), hidden }
        })
    }

    /// Sorts the pairs of `routes` by expert, into units of up to `unit_rows` pairs.
    fn plan(&self, routes: &Routes, expert_count: usize, unit_rows: usize, pairs: Pairs) -> RowAssignment {
        let pair_count = routes.rows() * (routes.top_k + 1);
        let chosen = words(routes.words.as_tensor::<Self>());
        if unit_rows == 1 {
            // Routes start with the expert of each pair, which is already a plan with one pair per unit.
            return RowAssignment { words: chosen, units: pair_count, unit_rows, pairs };
        }
        // An upper bound: the full units, plus a partial one for each expert that has a pair.
        let units = expert_count.min(pair_count) + pair_count / unit_rows;
        let plan = self.queue.empty(units * tables::unit_words(unit_rows));
        // SAFETY: expert ids in the routes are below `expert_count`, and their pairs fill at most `units` units.
        unsafe {
            launch!(
                route::plan::Plan,
                self.queue,
                CubeCount::new_1d(expert_count as u32),
                route::PLAN_THREADS,
                [chosen.arg(), plan.arg(), pair_count as u32, units as u32],
                [unit_rows, expert_count]
            );
        }
        RowAssignment { words: plan, units, unit_rows, pairs }
    }
}

impl<R: CubeRuntime> Routing for GpuKernels<R> {
    fn route(&mut self, x: &DeviceRows, residual: &DeviceRows, router: Router<'_>) -> Option<Routes> {
        self.scored_route(x, residual, router, Scoring::default())
    }

    fn norm_and_score(
        &mut self,
        terms: [&DeviceRows; 2],
        norm: &DeviceVector,
        eps: f32,
        matrices: &[(&DeviceMatrix, Option<&DeviceVector>)],
    ) -> Option<Scored> {
        self.tag.check(&(terms, (norm, matrices)));
        let matrices =
            matrices.iter().map(|(matrix, bias)| (matrix.get::<Self>(), bias.map(DeviceVector::get::<Self>)));
        let terms = terms.map(|rows| rows.as_tensor::<Self>());
        self.scored_sum(terms, norm.get::<Self>(), eps, &Vec::from_iter(matrices))
    }

    fn scored_route(
        &mut self,
        x: &DeviceRows,
        residual: &DeviceRows,
        router: Router<'_>,
        scoring: Scoring<'_>,
    ) -> Option<Routes> {
        let Scoring { logit_bias, sigmoid, selection_bias, groups, top_groups, scale, ungated_shared, .. } = scoring;
        let Router { matrix, shared_gate, top_k, norm_topk_prob, finer_bits } = router;
        self.tag.check(&([x, residual], (matrix, shared_gate)));
        let vectors = [logit_bias, selection_bias, scoring.expert_scales];
        self.tag.check(&vectors);
        let [n, d] = residual.dims();
        let experts = matrix.get::<Self>().rows;
        assert!(x.dims()[0] == n && (1..=experts).contains(&top_k));
        let vectors = vectors.map(|vector| vector.map(DeviceVector::get::<Self>));
        assert!(experts.is_multiple_of(groups));
        assert!(vectors.iter().flatten().all(|vector| vector.values.len() == experts));
        let [logit_bias, selection_bias, scales] = vectors;
        if experts > EXPERTS_MAX || top_k > TOP_K_MAX || groups > route::THREADS {
            return None;
        }

        // The router's logits come first. If the shared expert has a gate, its logits come last.
        let gate = shared_gate.map(|gate| (gate.get::<Self>(), None));
        let mut matrices = vec![(matrix.get::<Self>(), logit_bias)];
        matrices.extend(gate);
        let logits = match scoring.logits {
            Some(known) => self.buffers(&Vec::from_iter(known)),
            None => self.project(x.as_tensor::<Self>(), &matrices, 1),
        };
        assert!(logits.iter().map(Words::len).eq(matrices.iter().map(|(matrix, _)| n * matrix.rows)));

        // One kernel argument holds either the experts that the caller has chosen, or the selection bias.
        let given = scoring.chosen.map(|chosen| {
            assert!(chosen.len() == n * top_k && chosen.iter().all(|expert| usize::from(*expert) < experts));
            self.queue.upload(&Vec::from_iter(chosen.iter().copied().map(u32::from)))
        });
        let selection = given.as_ref().or(selection_bias.map(|bias| &bias.words));
        let has_selection_bias = given.is_none() && selection_bias.is_some();
        let kind = match (sigmoid, scoring.sqrt_softplus) {
            (true, _) => route::SIGMOID,
            (false, true) => route::SQRT_SOFTPLUS,
            (false, false) => route::SOFTMAX,
        };
        // Words per row of `Routes`.
        let width = 2 * (top_k + 1) + 1;
        let routes = self.queue.empty(n * width);
        // SAFETY: there are logits for each row. They are also the placeholder for a missing gate or vector, whose
        // values are unused.
        unsafe {
            launch!(
                route::route::Route,
                self.queue,
                CubeCount::new_1d(n as u32),
                route::THREADS,
                [
                    logits[0].arg(),
                    logits[logits.len() - 1].arg(),
                    selection.unwrap_or(&logits[0]).arg(),
                    scales.map_or(&logits[0], |scales| &scales.words).arg(),
                    words(residual.as_tensor::<Self>()).arg(),
                    routes.arg(),
                    d as u32,
                    finer_bits,
                    i32::from(scoring.square_step_min.unwrap_or(STEP_MIN)),
                    top_groups as u32,
                    scale,
                    u32::from(ungated_shared)
                ],
                [
                    experts,
                    top_k,
                    norm_topk_prob,
                    kind,
                    given.is_some(),
                    has_selection_bias,
                    scales.is_some(),
                    scoring.square_step_min.is_some(),
                    groups
                ]
            );
        }
        Some(Routes { words: self.handle(routes, [n, width]), top_k })
    }

    fn routed_experts(
        &mut self,
        layer: usize,
        x: &DeviceRows,
        routes: &Routes,
        experts: &[Option<&DeviceExpert>],
    ) -> RoutedOutputs {
        self.adapted_routed_experts(layer, x, routes, experts, &[]).expect("a GPU adds terms")
    }

    fn adapted_routed_experts(
        &mut self,
        layer: usize,
        x: &DeviceRows,
        routes: &Routes,
        experts: &[Option<&DeviceExpert>],
        adapted: &[AdaptedRows<'_>],
    ) -> Option<RoutedOutputs> {
        self.tag.check(&([x, &routes.words], experts));
        let [n, d] = x.dims();
        let top_k = routes.top_k;
        let division = self.division();
        assert_eq!(n, routes.rows());
        let serials = experts.iter().map(|expert| expert.map(DeviceExpert::serial)).collect();
        let known = self.layers.entry(layer).or_default().get(serials, |_| {
            let experts = Vec::from_iter(experts.iter().map(|expert| expert.map(DeviceExpert::get::<Self>)));
            LayerExperts::new(&self.queue, &experts, d, division)
        });
        let LayerExperts { tables, activation, widths } = &*known;
        let gate_up_table = &tables[0];
        let down_table = &tables[1];
        let pairs = self.routed_pairs(n, top_k, *widths);
        let unit_rows = self.unit_rows(n, (n * top_k).div_ceil(experts.len()), gate_up_table);
        let plan = self.plan(routes, experts.len(), unit_rows, Pairs::clone(&pairs));
        let activations = [(*activation, plan.pairs.hidden)];

        // LoRA terms apply to the shared expert, which is the last expert and each row's last pair.
        let shared_expert = experts.last().copied().flatten().map(DeviceExpert::get::<Self>);
        let mut terms = Vec::new();
        for (rows, adapter) in adapted {
            assert!(rows.end <= n);
            if let Some(expert) = shared_expert
                && let Some(lora_pairs) = adapter.block.as_ref()
            {
                let pairs_per_row = top_k + 1;
                let at = Strided { first: rows.start * pairs_per_row + top_k, step: pairs_per_row, count: rows.len() };
                terms.push(ExpertTerms { expert, pairs: lora_pairs, at });
            }
        }
        let values = self.feed_forward(x.as_tensor::<Self>(), tables, &plan, &activations, &terms);
        let table = down_table.words.clone();
        let expert_words = down_table.parts * ENTRY;
        Some(RoutedOutputs(Box::new(Outputs { values, routes: routes.clone(), table, expert_words, sums: None })))
    }

    fn mix(
        &mut self,
        residual: &DeviceRows,
        outputs: &RoutedOutputs,
        others: Option<&[f64]>,
        norm: &DeviceVector,
        eps: f32,
    ) -> [DeviceRows; 2] {
        self.add_up(Some(residual), outputs, others, Some(norm), eps)
    }

    fn normed_sum(
        &mut self,
        outputs: &RoutedOutputs,
        others: Option<&[f64]>,
        norm: &DeviceVector,
        eps: f32,
    ) -> Option<DeviceRows> {
        let [_, normed] = self.add_up(None, outputs, others, Some(norm), eps);
        Some(normed)
    }

    fn sum(&mut self, outputs: &RoutedOutputs, others: Option<&[f64]>) -> Option<DeviceRows> {
        let [sum, _] = self.add_up(None, outputs, others, None, 0.0);
        Some(sum)
    }

    fn concat(&self, parts: &[&DeviceRows]) -> Option<DeviceRows> {
        let dims = [parts.iter().map(|part| part.dims()[0]).sum(), parts[0].dims()[1]];
        assert!(parts.iter().all(|part| part.dims()[1] == dims[1]));
        Some(self.handle(joined::join(&self.queue, &self.buffers(parts)), dims))
    }

    fn summing(&self) -> Option<&dyn Summing> {
        Some(self)
    }

    fn shortlist(&mut self, logits: &DeviceRows, count: usize) -> Option<Shortlists> {
        self.tag.check(logits);
        if !(1..=SHORTLIST_MAX).contains(&count) {
            return None;
        }
        let [n, vocab] = logits.dims();
        let blocks = vocab.div_ceil(shortlist::BLOCK);
        let pairs = self.queue.empty(n * blocks * count * 2);
        // SAFETY: every block has a token, and `pairs` has space for its results.
        unsafe {
            launch!(
                shortlist::shortlist::Shortlist,
                self.queue,
                CubeCount::new_2d(blocks as u32, n as u32),
                shortlist::THREADS,
                [words(logits.as_tensor::<Self>()).arg(), pairs.arg(), vocab as u32, count as u32]
            );
        }
        Some(Shortlists { words: self.handle(pairs, [n, blocks * count * 2]) })
    }

    fn read(&self, rows: &[&DeviceRows]) -> PendingRead {
        joined::read(&self.queue, self.buffers(rows))
    }

    fn flush(&self) {
        self.queue.flush();
    }

    fn counts(&self) -> QueueCounts {
        self.queue.counts()
    }

    fn offered_variant(&self) -> Variant {
        self.offered
    }

    fn variant(&self) -> Variant {
        self.used_variant()
    }

    fn set_variant(&mut self, variant: Variant) {
        self.use_variant(variant);
    }

    fn offer_f16_attention(&mut self, head_dim: usize, precision: KvPrecision) {
        self.offer_attention(head_dim, precision);
    }

    fn plan_scratch(&self, bytes: u64) {
        self.queue.plan_scratch(bytes);
    }

    fn release_memory(&self) {
        self.queue.release_memory();
    }
}
