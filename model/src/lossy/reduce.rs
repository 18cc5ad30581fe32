//! Removes merged and pruned rows from an expert call, and reconstructs their outputs.
//!
//! A row costs the same bytes whether a host computes one expert for it or eight, so only whole rows are merged or
//! pruned. The rules look at a row's remote routes and not at hosts, so the choice of replicas does not matter.

use std::ops::AddAssign;

use coel_common::{
    router::Route,
    sums::{ExpertSums, SumStep},
};
use coel_weights::config::ModelSpec;

use super::setting::Reduction;
use crate::nn::expert_call::ExpertCall;

/// Rows are merged only within windows of this many positions, counted from the start of the sequence. Prefix-cache
/// hits end on a page boundary, so a window is one page.
pub const WINDOW_TOKENS: usize = coel_common::PAGE_TOKENS;

/// Rows that were not sent to other nodes. A token has one row in each layer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReducedRows {
    /// Rows that reused the output of a similar row.
    pub fused: u64,
    /// Rows that skipped their remote experts.
    pub pruned: u64,
}

impl AddAssign for ReducedRows {
    fn add_assign(&mut self, other: Self) {
        self.fused += other.fused;
        self.pruned += other.pruned;
    }
}

/// The positions of a sequence that a reduction applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReducedPrompt {
    pub(crate) reduction: Reduction,
    /// The first position that is not reduced.
    pub(crate) end: usize,
}

impl ReducedPrompt {
    /// Selects the rows to reduce in a prompt whose last `wanted` rows yield logits. Those rows are never reduced, and
    /// neither is the last row if `wanted` is 0. Returns `None` if no row can change.
    pub(crate) fn new(reduction: Reduction, tokens: usize, wanted: usize) -> Option<Self> {
        let end = tokens.saturating_sub(wanted.max(1));
        // The first row is never reduced either.
        (reduction.is_lossy() && end > 1).then_some(Self { reduction, end })
    }

    /// The chunk alignment in rows. Only the last chunk of a prompt may have a length that is not a multiple of it.
    pub(crate) fn chunk_multiple(self) -> usize {
        if self.reduction.merges_from().is_some() { WINDOW_TOKENS } else { 1 }
    }
}

/// The consecutive rows of one request in a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    /// The position of the first row.
    pub(crate) position: usize,
    pub(crate) rows: usize,
    pub(crate) prompt: Option<ReducedPrompt>,
}

/// The model properties that the reduction rules use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Model {
    layers: usize,
    /// The router's factor on all routing weights. Pruning divides it out, so that a threshold means the same fraction
    /// of a row's weight in every family.
    router_scale: f32,
}

impl From<&ModelSpec> for Model {
    fn from(spec: &ModelSpec) -> Self {
        let router_scale = spec.layers().iter().find_map(|layer| layer.experts()).map_or(1.0, |of| of.router.scale);
        Self { layers: spec.layers().len(), router_scale }
    }
}

impl From<usize> for Model {
    /// A model with this many layers and no router scale.
    fn from(layers: usize) -> Self {
        Self { layers, router_scale: 1.0 }
    }
}

/// A row that reuses the output of the earlier row `into`.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Merged {
    row: usize,
    into: usize,
    /// The total routing weight of `row`, divided by that of `into`.
    scale: f32,
}

/// The rows removed from a call.
#[derive(Debug, Default)]
pub(crate) struct ReducedCall {
    merged: Vec<Merged>,
    /// For each span, the counts of removed rows and of their (row, expert) pairs.
    pub(crate) spans: Vec<(ReducedRows, usize)>,
}

impl ReducedCall {
    /// Reduces `call` in place, by clearing the routes of the rows that need not be sent. `slots` has an entry for each
    /// (row, expert) pair, and the entries of the cleared rows are removed.
    pub(crate) fn new(call: &mut ExpertCall, slots: &mut Vec<u32>, spans: &[Span], model: impl Into<Model>) -> Self {
        let model = model.into();
        let mut reduced = Self::default();
        if spans.iter().all(|span| span.prompt.is_none()) {
            return reduced;
        }
        let pairs_before: Vec<usize> = call.routes.iter().map(Vec::len).collect();
        let mut first = 0;
        for span in spans {
            let counts = match span.prompt {
                Some(prompt) => reduced.reduce(call, first, span, prompt, model),
                None => ReducedRows::default(),
            };
            let cleared = (first..first + span.rows).filter(|row| call.routes[*row].is_empty());
            reduced.spans.push((counts, cleared.map(|row| pairs_before[row]).sum()));
            first += span.rows;
        }
        // One flag for each entry of `slots`.
        let mut is_sent = pairs_before
            .iter()
            .zip(&call.routes)
            .flat_map(|(count, routes)| std::iter::repeat_n(!routes.is_empty(), *count));
        slots.retain(|_| is_sent.next() == Some(true));
        reduced
    }

    /// Prunes and merges the rows of `span`, which start at row `first` of `call`.
    fn reduce(
        &mut self,
        call: &mut ExpertCall,
        first: usize,
        span: &Span,
        ReducedPrompt { reduction, end }: ReducedPrompt,
        Model { layers, router_scale }: Model,
    ) -> ReducedRows {
        // Never reduce the first token: it is the attention sink, on which every later token depends.
        let positions = span.position.max(1)..end.min(span.position + span.rows);
        let share_remaining = layers.saturating_sub(usize::from(call.layer) + 1) as f32 / layers as f32;
        let mut counts = ReducedRows::default();
        // The rows of the current window that are sent, and that later rows may be merged into.
        let mut sent = Vec::new();
        for position in positions {
            let row = first + position - span.position;
            if position.is_multiple_of(WINDOW_TOKENS) {
                sent.clear();
            }
            let routes = &call.routes[row];
            if routes.is_empty() {
                continue;
            }
            let weight = route_product(routes, routes).sqrt();
            // Scale by the fraction of layers that remain, because an error in a prompt row reaches later tokens only
            // through the keys and values of those layers.
            if reduction.prunes_below().is_some_and(|least| weight / router_scale * share_remaining < least) {
                call.routes[row].clear();
                counts.pruned += 1;
            } else if let Some(least) = reduction.merges_from() {
                let values = call.row(row as u32);
                let candidate = Candidate { row, weight, length: dot(values, values).sqrt() };
                match most_similar(call, candidate, &sent, least) {
                    Some(into) => {
                        let total = |row: usize| call.routes[row].iter().map(|route| route.weight).sum::<f32>();
                        self.merged.push(Merged { row, into, scale: total(row) / total(into) });
                        call.routes[row].clear();
                        counts.fused += 1;
                    }
                    None => sent.push(candidate),
                }
            }
        }
        counts
    }

    /// Adds the substitute outputs of the removed pairs to `sums`. `received` are the outputs of the reduced call.
    pub(crate) fn restore(&self, received: &ExpertSums, steps: &[SumStep], sums: &mut ExpertSums) {
        let width = received.width();
        let pairs = self.spans.iter().map(|(_, pairs)| pairs).sum();
        if pairs == 0 {
            return;
        }
        let mut multiples = Vec::with_capacity(self.merged.len() * width);
        for &Merged { row, into, scale } in &self.merged {
            // Convert from the fixed-point step of `into` to that of `row`.
            let bits = i32::from(steps[into].exponent()) - i32::from(steps[row].exponent());
            let ratio = f64::from(scale) * 2f64.powi(bits);
            let source = &received.multiples()[into * width..][..width];
            multiples.extend(source.iter().map(|multiple| (multiple * ratio).round_ties_even()));
        }
        let rows = self.merged.iter().map(|merged| merged.row);
        let copies = ExpertSums::from_multiples(rows.clone().map(|row| steps[row]).collect(), width, multiples, pairs);
        sums.join(rows, &copies.expect("a row for each step"));
    }
}

/// A row with the L2 norms of its routing weights and of its values.
#[derive(Clone, Copy)]
struct Candidate {
    row: usize,
    weight: f32,
    length: f32,
}

/// The row of `sent` that is most similar to `candidate`, if the similarity reaches `least`. Similarity is the cosine
/// of the values times the cosine of the routing weights, so similar rows must also be routed to the same experts.
fn most_similar(call: &ExpertCall, candidate: Candidate, sent: &[Candidate], least: f32) -> Option<usize> {
    let Candidate { row, weight, length } = candidate;
    let similarities = sent.iter().filter_map(|other| {
        let route_cosine = route_product(&call.routes[row], &call.routes[other.row]) / (weight * other.weight);
        // A NaN passes neither test.
        if route_cosine >= least {
            let value_cosine = dot(call.row(row as u32), call.row(other.row as u32)) / (length * other.length);
            let similarity = route_cosine * value_cosine;
            (similarity >= least).then_some((similarity, other.row))
        } else {
            None
        }
    });
    similarities.max_by(|(a, _), (b, _)| a.total_cmp(b)).map(|(_, row)| row)
}

/// The dot product of two rows' routing weights.
fn route_product(a: &[Route], b: &[Route]) -> f32 {
    let shared = a.iter().filter_map(|a| b.iter().find(|b| b.expert == a.expert).map(|b| a.weight * b.weight));
    shared.sum()
}

/// Sums in a fixed order, so every machine makes the same decisions.
fn dot(a: &[f32], b: &[f32]) -> f32 {
    let (a, a_rest) = a.as_chunks::<16>();
    let (b, b_rest) = b.as_chunks::<16>();
    let mut lanes = [0.0f32; 16];
    for (a, b) in a.iter().zip(b) {
        for ((lane, a), b) in lanes.iter_mut().zip(a).zip(b) {
            *lane += a * b;
        }
    }
    lanes.into_iter().chain(a_rest.iter().zip(b_rest).map(|(a, b)| a * b)).sum()
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    const LAYERS: usize = 4;
    const BOTH: Reduction = Reduction::OFF.with_fusion(0.95).with_pruning(0.1);

    type Row = ([f32; 2], Vec<Route>);

    fn row(values: [f32; 2], expert: u16, weight: f32) -> Row {
        (values, vec![Route { expert, weight }])
    }

    /// Reduces a call of `rows` in `layer`, whose experts multiply a row by their index plus one. Returns each row's
    /// output.
    fn outputs(layer: u16, rows: &[Row], spans: &[Span]) -> (Vec<f32>, ReducedRows) {
        let mut call = ExpertCall {
            layer,
            hidden: 2,
            rows: rows.iter().flat_map(|(values, _)| *values).collect(),
            routes: rows.iter().map(|(_, routes)| routes.clone()).collect(),
            steps: rows.iter().map(|(values, _)| SumStep::below(values)).collect(),
        };
        let pairs = call.slots();
        let mut slots = (0..pairs as u32).collect();
        let reduced = ReducedCall::new(&mut call, &mut slots, spans, LAYERS);
        assert_eq!(slots.len(), call.slots());
        let each = call.routes.iter().zip(rows).flat_map(|(routes, (values, _))| {
            routes.iter().flat_map(move |route| values.map(|value| value * f32::from(route.expert + 1)))
        });
        let received = call.sums(&each.collect::<Vec<_>>());
        let mut sums = received.clone();
        reduced.restore(&received, &call.steps, &mut sums);
        assert_eq!(sums.added(), pairs, "the layer has an output for every pair");
        let mut counts = ReducedRows::default();
        reduced.spans.iter().for_each(|(rows, _)| counts += *rows);
        (sums.total(), counts)
    }

    fn span(position: usize, rows: usize, tokens: usize) -> Span {
        Span { position, rows, prompt: ReducedPrompt::new(BOTH, tokens, 1) }
    }

    #[test]
    fn a_fused_row_reuses_the_scaled_output_of_a_similar_row() {
        let rows = [row([4.0, 2.0], 0, 0.5), row([1.0, 0.4], 0, 1.0), row([4.0, 2.0], 1, 0.5), row([2.0, 4.0], 0, 0.5)];
        let (sums, counts) = outputs(0, &rows, &[span(1, 4, 100)]);
        assert_eq!(sums, [2.0, 1.0, 4.0, 2.0, 4.0, 2.0, 1.0, 2.0]);
        assert_eq!(counts, ReducedRows { fused: 1, pruned: 0 });
    }

    #[test]
    fn rows_of_other_windows_and_requests_are_not_merged() {
        let rows = vec![row([4.0, 2.0], 0, 0.5); 2];
        let fused = |spans: &[Span]| outputs(0, &rows, spans).1.fused;
        assert_eq!(fused(&[span(WINDOW_TOKENS - 2, 2, 100)]), 1);
        assert_eq!(fused(&[span(WINDOW_TOKENS - 1, 2, 100)]), 0);
        assert_eq!(fused(&[span(4, 1, 100), span(5, 1, 100)]), 0);
    }

    #[test]
    fn light_rows_and_late_layers_are_pruned_but_never_the_first_or_last_token() {
        let rows = [0.01, 0.01, 0.25, 0.01, 0.01].map(|weight| row([4.0, 2.0], 0, weight));
        let is_pruned = |layer| outputs(layer, &rows, &[span(0, 5, 4)]).0.chunks(2).map(|sum| sum[0] == 0.0).collect();
        let (early, late): (Vec<_>, Vec<_>) = (is_pruned(0), is_pruned(2));
        assert_eq!(early, [false, true, false, false, false]);
        assert_eq!(late, [false, true, true, false, false]);
    }

    #[test]
    fn pruning_ignores_the_routers_scale() {
        let pruned = |router_scale| {
            let (values, routes) = row([4.0, 2.0], 0, 0.25);
            let steps = vec![SumStep::below(&values)];
            let mut call = ExpertCall { layer: 0, hidden: 2, rows: values.into(), routes: vec![routes], steps };
            let model = Model { layers: LAYERS, router_scale };
            ReducedCall::new(&mut call, &mut vec![0], &[span(1, 1, 100)], model).spans[0].0.pruned
        };
        assert_eq!([1.0, 2.5].map(pruned), [0, 1]);
    }

    #[test]
    fn outputs_depend_on_neither_chunks_nor_other_requests_nor_later_rows() {
        for seed in 0..50 {
            let rng = &mut ChaCha8Rng::seed_from_u64(seed);
            let random = |rng: &mut ChaCha8Rng, count: usize| -> Vec<Row> {
                let mut one = |_| row([1.0, rng.random_range(-2.0..2.0)], rng.random_range(0..3), rng.random());
                (0..count).map(&mut one).collect()
            };
            let tokens = rng.random_range(70..200);
            let rows = random(rng, tokens);
            let (whole, counts) = outputs(0, &rows, &[span(0, tokens, tokens)]);
            assert!(counts.fused > 0 && counts.pruned > 0, "seed {seed}");

            let (mut position, mut chunked) = (0, Vec::new());
            while position < tokens {
                let count = (rng.random_range(1..4) * WINDOW_TOKENS).min(tokens - position);
                let mut batch = random(rng, 20);
                batch.extend_from_slice(&rows[position..][..count]);
                let spans = [span(position.saturating_sub(20), 20, 999), span(position, count, tokens)];
                chunked.extend(outputs(0, &batch, &spans).0.split_off(2 * 20));
                position += count;
            }
            assert_eq!(chunked, whole, "seed {seed}");

            let kept = rng.random_range(1..tokens);
            let other_end = [&rows[..kept], &random(rng, tokens - kept)].concat();
            assert_eq!(
                outputs(0, &other_end, &[span(0, tokens, tokens)]).0[..2 * kept],
                whole[..2 * kept],
                "seed {seed}"
            );
        }
    }
}
