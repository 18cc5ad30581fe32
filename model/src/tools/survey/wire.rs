//! Simulates the rounding, fusion and pruning of remote expert calls, and measures the resulting divergence.

use bytes::BytesMut;
use coel_common::{
    codec::{RowFormat, SumFormat},
    rounding::WirePrecision,
    sums::ExpertSums,
};
use coel_kernels::DynKernels;
use coel_weights::config::ModelSpec;
use half::bf16;

use crate::{
    lossy::{CALIBRATED, LossyCosts, Measured, ReducedCall, ReducedPrompt, Reduction, Span, differences},
    nn::{batch::Batch, expert_call::ExpertCall, trunk::Trunk, wire_costs::WireCosts},
    tools::eval::divergence,
};

/// Rows whose logits are held at once.
const ROWS: usize = 32;

/// The precision at which difference coding is measured.
const DIFFERENCES_AT: WirePrecision = WirePrecision::BALANCED;

/// One wire setting under test, with its savings so far.
#[derive(Default)]
pub(super) struct Trial {
    precision: WirePrecision,
    reduction: Reduction,
    /// The current layer's reduced call.
    reduced: ReducedCall,
    prompt_rows: u64,
    /// The prompt rows that were not sent.
    saved_rows: u64,
    /// Bytes in the plain format.
    plain_bytes: usize,
    /// Bytes of the same values as differences.
    coded_bytes: usize,
}

impl Trial {
    /// One for each of [`WireCosts::MEASURED`], then one for each of [`CALIBRATED`].
    pub(super) fn all() -> Vec<Self> {
        let rounded = WireCosts::MEASURED.map(|precision| Self { precision, ..Self::default() });
        rounded.into_iter().chain(CALIBRATED.map(|reduction| Self { reduction, ..Self::default() })).collect()
    }

    /// The first row of a window whose prediction is scored. A reduction treats the rows before it as a prompt.
    fn first_scored(&self, rows: usize) -> usize {
        if self.reduction.is_lossy() { rows * 3 / 4 } else { 0 }
    }

    /// Applies the sender's rounding, fusion and pruning to a call.
    pub(super) fn send(&mut self, call: &mut ExpertCall, spec: &ModelSpec) {
        let layers = spec.layers().len();
        let rows = call.routes.len();
        let first_scored = self.first_scored(rows);
        // Do not reduce the last layer, because an engine skips that layer's experts for prompt rows anyway.
        let is_last_layer = usize::from(call.layer) + 1 >= layers;
        let prompt = ReducedPrompt::new(self.reduction, first_scored + 1, 1).filter(|_| !is_last_layer);
        let spans = [Span { position: 0, rows, prompt }];
        if self.reduction.prunes_below().is_some() {
            // Treat only every second expert as remote. With all remote, few rows would have little enough weight to be
            // pruned, and the divergence would be underestimated.
            let is_remote = |expert: u16| expert.is_multiple_of(2);
            let mut remote = call.clone();
            remote.retain(is_remote);
            self.reduced = ReducedCall::new(&mut remote, &mut Vec::new(), &spans, spec);
            // A pruned row has no routes left in `remote`. Drop its remote routes from the real call too.
            for (routes, sent) in call.routes.iter_mut().zip(&remote.routes) {
                routes.retain(|route| !is_remote(route.expert) || !sent.is_empty());
            }
        } else {
            self.reduced = ReducedCall::new(call, &mut Vec::new(), &spans, spec);
        }
        for (counts, _) in &self.reduced.spans {
            self.prompt_rows += first_scored as u64 + 1;
            self.saved_rows += counts.fused + counts.pruned;
        }
        for ((row, routes), step) in call.rows.chunks_exact_mut(call.hidden).zip(&call.routes).zip(&mut call.steps) {
            self.precision.round(row, routes, step);
        }
        if self.precision == WirePrecision::Bf16 {
            call.rows.iter_mut().for_each(|value| *value = bf16::from_f32(*value).to_f32());
        }
    }

    /// Simulates the reply to `call`: rounds the host's `sums` and restores the rows that were not sent. At
    /// [`DIFFERENCES_AT`], it also counts the bytes with and without difference coding.
    pub(super) fn receive(&mut self, call: &ExpertCall, sums: &ExpertSums, batch: &Batch) -> ExpertSums {
        if self.precision == DIFFERENCES_AT && RowFormat::for_rounded(&call.rows) == RowFormat::Rounded {
            let width = call.hidden;
            let requests = [sums.rows()];
            let mut plain = BytesMut::new();
            let mut coded = BytesMut::new();
            RowFormat::Rounded.encode(&call.rows, width, &mut plain);
            SumFormat::Whole.encode(sums.multiples(), width, &mut plain);
            differences::encode_rows(&call.rows, width, &requests, &mut coded);
            differences::encode_sums(sums.multiples(), width, &requests, &mut coded);
            self.plain_bytes += plain.len();
            self.coded_bytes += coded.len();
        }
        let mut received = arrive(sums, batch, self.precision);
        self.reduced.restore(sums, batch.steps(), &mut received);
        received
    }
}

/// Computes the costs from the `trials` of [`Trial::all`]. Each of `batches` belongs to one trial, and must have run
/// the same tokens as `exact` through the last layer.
pub(super) fn costs(
    kernels: &mut dyn DynKernels,
    trunk: &Trunk,
    exact: &Batch,
    trials: &[Trial],
    batches: &[Batch],
    pause: &mut dyn FnMut(),
) -> (WireCosts, LossyCosts) {
    let nats = divergences(kernels, trunk, exact, trials, batches, pause);
    let plain_bytes = trials.iter().map(|trial| trial.plain_bytes).sum::<usize>().max(1) as f32;
    let coded_bytes = trials.iter().map(|trial| trial.coded_bytes).sum::<usize>().max(1) as f32;
    let measured = |reduction_index: usize| {
        // The trials of reductions follow those of precisions.
        let index = WireCosts::MEASURED.len() + reduction_index;
        let trial = &trials[index];
        Measured { saved: trial.saved_rows as f32 / trial.prompt_rows.max(1) as f32, nats: nats[index] }
    };
    let lossy = LossyCosts::measured(1.0 - coded_bytes / plain_bytes, std::array::from_fn(measured));
    (WireCosts::measured(std::array::from_fn(|index| nats[index])), lossy)
}

/// The host's `sums` after rounding for the wire, as `batch` would receive them.
fn arrive(sums: &ExpertSums, batch: &Batch, precision: WirePrecision) -> ExpertSums {
    let steps = batch.steps().to_vec();
    if precision == WirePrecision::Bf16 {
        let rounded = sums.multiples().iter().map(|sum| bf16::from_f64(*sum).to_f64()).collect();
        return ExpertSums::from_multiples(steps, sums.width(), rounded, sums.added()).expect("the same shape");
    }
    let mut received = ExpertSums::new(steps, sums.width());
    received.join(0.., sums);
    received
}

/// Mean KL divergence of each trial's batch from the `exact` one.
fn divergences(
    kernels: &mut dyn DynKernels,
    trunk: &Trunk,
    exact: &Batch,
    trials: &[Trial],
    batches: &[Batch],
    pause: &mut dyn FnMut(),
) -> Vec<f32> {
    let rows = exact.rows();
    let vocab = trunk.spec.vocab_size();
    let mut totals = vec![0.0; trials.len()];
    for first in (0..rows).step_by(ROWS) {
        let mut logits = |batch: &Batch| {
            pause();
            let normed = kernels.select(&batch.stream.input, &[(first, ROWS.min(rows - first))]);
            let logits = trunk.blocks.logits(kernels, &normed);
            kernels.download(logits)
        };
        let expected = logits(exact);
        for ((total, trial), batch) in totals.iter_mut().zip(trials).zip(batches) {
            let skipped = trial.first_scored(rows).saturating_sub(first);
            if skipped < ROWS {
                let found = logits(batch);
                let pairs = expected.chunks_exact(vocab).zip(found.chunks_exact(vocab)).skip(skipped);
                *total += pairs.map(|(p, q)| divergence(p, q)).sum::<f64>();
            }
        }
    }
    // Rounding can leave a sum just below zero.
    let mean = |(total, trial): (f64, &Trial)| (total / (rows - trial.first_scored(rows)) as f64).abs() as f32;
    totals.into_iter().zip(trials).map(mean).collect()
}
