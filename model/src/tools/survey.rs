//! Calibration: measures how often each expert is chosen on a text, and its quantization error.
//!
//! [`survey`] runs the whole text layer by layer, with one batch per window. Each expert is loaded once, exact and
//! sliced, computes its rows from all batches, and is released. Weights are thus read once, and memory holds only one
//! layer's outputs and one expert, regardless of the number of layers.
//!
//! Invariant: the forward pass continues with exact outputs, so one expert's measured error does not depend on the
//! others' slices.
//!
//! In the same pass over the weights, [`Calibration::measure`] also runs the first window once for each wire precision, for fusion
//! and for pruning. Interpreting the results is up to the caller.

pub mod noise;
mod wire;

use std::collections::BTreeMap;

use coel_common::{CHUNK_ROWS, sums::ExpertSums};
use coel_kernels::{DeviceWork, DynKernels, Gated, cpu::CpuKernels};
use coel_weights::{
    config::ModelSpec,
    error::LoadError,
    isa::Isa,
    layout::ExpertId,
    memory::ReadError,
    slices::{Precision, Weight},
    tensors::Tensors,
};

use self::wire::Trial;
use super::popularity::WINDOW_TOKENS;
use crate::{
    lossy::LossyCosts,
    nn::{
        batch::{Batch, DecodeError, SequenceChunk, Step},
        expert_call::{ExpertCall, Pair, by_expert},
        forward::{ForwardContext, KvCache},
        outputs::LayerOutputs,
        trunk::{Trunk, expert_weights},
        wire_costs::WireCosts,
    },
    system::guest::{background_yields, favors_foreground, give_way, threads_or_default},
};

/// The factor by which the four extra bits of Q8 reduce the squared error of Q4.
const Q8_GAIN: f64 = 256.0;

/// Per-expert usage and quantization error.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Survey {
    /// Tokens of the text.
    pub tokens: u64,
    /// Routed rows, `[num_hidden_layers][num_experts]`; empty for a layer without experts.
    pub counts: Vec<Vec<u64>>,
    /// In the shape of `counts`. `None` for an expert that was never chosen, that has float weights but no slices, or
    /// whose layer has non-finite outputs.
    pub losses: Vec<Vec<Option<Loss>>>,
}

/// An expert's mean relative error at each precision. For each row, the squared error of the weighted output is divided
/// by the sum of the squared norms of that output and of the residual. For an expert that is already quantized, the
/// weight errors of the slices are simulated.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Loss {
    pub q4: f32,
    pub q8: f32,
}

/// All results of the calibration that runs when a model is imported.
#[derive(Clone, Debug)]
pub struct Calibration {
    pub survey: Survey,
    /// The KL divergence of each wire precision on the first window of the text.
    pub wire: WireCosts,
    /// The savings and divergence of fusion and pruning on the same window.
    pub lossy: LossyCosts,
    /// Sum of the squared gate weights of each expert's rows, in the shape of [`Survey::counts`].
    pub gate_energy: Vec<Vec<f32>>,
}

/// A failed or cancelled calibration.
#[derive(Debug, thiserror::Error)]
pub enum SurveyError {
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("calibration was cancelled")]
    Stopped,
}

/// Supplies weights to a calibration, and receives its progress.
pub trait SurveySource {
    /// One expert's tensors; `None` if it has no slices. A quantized expert's slices are never requested.
    fn expert(&mut self, id: ExpertId, precision: Precision) -> Result<Option<Tensors>, LoadError>;

    /// Called after each layer with the layers done and their total. Returning `false` cancels the calibration.
    fn go_on(&mut self, done: usize, total: usize) -> bool;

    /// Called between short steps. It may block to let other work run.
    fn pause(&mut self) {}

    /// Whether a command on this machine is waiting for the result.
    fn is_foreground(&self) -> bool {
        false
    }
}

/// Runs `tokens` through the model with its exact trunk, on `threads` low-priority CPU threads (0 for one per
/// physical core).
///
/// # Errors
/// [`SurveyError`], including for out-of-vocabulary tokens and tensors of another model.
pub fn survey(
    spec: &ModelSpec,
    trunk: &Tensors,
    tokens: &[u32],
    threads: usize,
    source: &mut (impl SurveySource + Send),
) -> Result<Survey, SurveyError> {
    Ok(in_background(threads, |kernels, threads| run(kernels, threads, spec, trunk, tokens, &mut [], source))?.survey)
}

impl Calibration {
    /// A [`survey`] that also measures the divergence of each wire precision on the first window of `tokens`.
    ///
    /// # Errors
    /// As [`survey`].
    pub fn measure(
        spec: impl Into<ModelSpec>,
        trunk: &Tensors,
        tokens: &[u32],
        threads: usize,
        source: &mut (impl SurveySource + Send),
    ) -> Result<Self, SurveyError> {
        let spec = spec.into();
        in_background(threads, |kernels, threads| {
            run(kernels, threads, &spec, trunk, tokens, &mut Trial::all(), source)
        })
    }
}

/// Runs `work` on a temporary low-priority thread with its own thread pool, so the caller's priority is unchanged.
/// `work` also gets the size of that pool.
fn in_background<T: Send>(threads: usize, work: impl FnOnce(&mut dyn DynKernels, usize) -> T + Send) -> T {
    std::thread::scope(|scope| {
        let run = || {
            background_yields().lower_priority();
            let threads = threads_or_default(threads);
            work(&mut CpuKernels::new(Isa::best(), threads), threads)
        };
        scope.spawn(coel_os::priority::inherited(run)).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Runs a calibration. A dense model is skipped, since it has nothing to measure.
///
/// Each of `trials` reruns the first window with a wire precision, fusion or pruning. They are either [`Trial::all`] or
/// empty. The wire costs keep their defaults if there are no trials, experts or tokens.
fn run(
    kernels: &mut dyn DynKernels,
    threads: usize,
    spec: &ModelSpec,
    tensors: &Tensors,
    tokens: &[u32],
    trials: &mut [Trial],
    source: &mut dyn SurveySource,
) -> Result<Calibration, SurveyError> {
    let experts_in = |layer| if spec.is_sparse(layer) { spec.num_experts() } else { 0 };
    let layers = spec.num_hidden_layers();
    let survey = Survey {
        tokens: tokens.len() as u64,
        counts: (0..layers).map(|layer| vec![0; experts_in(layer)]).collect(),
        losses: (0..layers).map(|layer| vec![None; experts_in(layer)]).collect(),
    };
    let gate_energy = (0..layers).map(|layer| vec![0.0; experts_in(layer)]).collect();
    let mut found = Calibration { survey, wire: WireCosts::assumed(), lossy: LossyCosts::default(), gate_energy };
    if spec.sparse_layers().next().is_none() {
        return Ok(found);
    }
    let trunk = Trunk::load(kernels, spec, tensors)?;
    let window = WINDOW_TOKENS.min(CHUNK_ROWS).min(spec.max_position_embeddings());
    let mut batches = Vec::new();
    // The first window is repeated once for each trial.
    let repeated = tokens.chunks(window).take(1).cycle().take(trials.len());
    for tokens in tokens.chunks(window).chain(repeated) {
        source.pause();
        // Each batch is a whole sequence and runs one layer at a time, so a fresh cache per layer suffices.
        let cache = &mut KvCache::for_one_chunk(kernels, spec, window);
        let chunk = SequenceChunk { tokens: tokens.to_vec(), past: 0, pages: vec![0], wanted: 0 };
        let (batch, step) = ForwardContext { kernels, trunk: &trunk, cache, gate_bias: None }.begin(vec![chunk])?;
        if step == Step::NeedExperts {
            batches.push(batch);
        }
    }
    let text_batches = batches.len().saturating_sub(trials.len());
    if text_batches == 0 {
        return Ok(found);
    }
    for layer in spec.sparse_layers().map(|layer| layer as u16) {
        let cache = &mut KvCache::for_one_chunk(kernels, spec, window);
        let context = &mut ForwardContext { kernels, trunk: &trunk, cache, gate_bias: None };
        let outputs = measure(context, threads, layer, &batches, trials, source, &mut found)?;
        tensors.release();
        tensors.intact()?;
        if !source.go_on(usize::from(layer) + 1, layers) {
            return Err(SurveyError::Stopped);
        }
        for (batch, outputs) in batches.iter_mut().zip(outputs) {
            source.pause();
            let cache = &mut KvCache::for_one_chunk(kernels, spec, window);
            ForwardContext { kernels, trunk: &trunk, cache, gate_bias: None }.resume(batch, outputs)?;
        }
    }
    if !trials.is_empty() {
        // Keep the first window, as the baseline, and the trials that repeat it.
        batches.drain(1..text_batches);
        (found.wire, found.lossy) =
            wire::costs(kernels, &trunk, &batches[0], trials, &batches[1..], &mut || source.pause());
    }
    tensors.release();
    tensors.intact()?;
    Ok(found)
}

/// Runs one layer's experts one at a time, and records each expert's usage and quantization error. Returns each batch's
/// outputs. `batches` ends with one batch for each of `trials`, and those batches are left out of the statistics.
fn measure(
    context: &mut ForwardContext<'_>,
    threads: usize,
    layer: u16,
    batches: &[Batch],
    trials: &mut [Trial],
    source: &mut dyn SurveySource,
    Calibration { survey, gate_energy, .. }: &mut Calibration,
) -> Result<Vec<LayerOutputs>, SurveyError> {
    let spec = &context.trunk.spec;
    let d = spec.expert_row_width();
    let text_batches = batches.len() - trials.len();
    let mut calls: Vec<ExpertCall> = batches.iter().map(|batch| context.call(batch)).collect();
    for (call, trial) in calls[text_batches..].iter_mut().zip(&mut *trials) {
        trial.send(call, spec);
    }
    // Use the residual's mean energy per `d` values, since an output is spread over all of it.
    let energy_per_d = |row: &[f32]| energy(row) / (row.len() as f64 / d as f64);
    let energies = batches[..text_batches]
        .iter()
        .map(|batch| context.residual(batch).chunks_exact(spec.residual_width()).map(energy_per_d).collect());
    let energies: Vec<Vec<f64>> = energies.collect();
    let mut sums: Vec<_> = calls.iter().map(|call| ExpertSums::new(call.steps.clone(), d)).collect();
    // For each expert, its rows in all batches, each with the index of its batch.
    let mut routed_by_expert = BTreeMap::<u16, Vec<(usize, Pair)>>::new();
    for (batch, call) in calls.iter().enumerate() {
        for (expert, pairs) in by_expert(&call.routes) {
            routed_by_expert.entry(expert).or_default().extend(pairs.into_iter().map(|pair| (batch, pair)));
        }
    }
    let yields = !(source.is_foreground() && favors_foreground());
    for (index, routed) in routed_by_expert {
        source.pause();
        give_way(threads, || yields);
        let id = ExpertId { layer, index };
        let rows: Vec<f32> = routed.iter().flat_map(|(batch, pair)| calls[*batch].row(pair.row)).copied().collect();
        // Rows of the text come before those of the trials, and only they are counted.
        let text_rows = routed.partition_point(|(batch, _)| *batch < text_batches);
        let missing = || LoadError::Missing { file: id.to_string(), tensor: "exact weights".into() };
        let tensors = source.expert(id, Precision::Exact)?.ok_or_else(missing)?;
        let is_quantized = tensors.is_packed();
        let (exact, noisy) = with_weights(spec, id, tensors, |weights| {
            let noisy = is_quantized.then(|| noise::outputs(context.kernels, &weights, &rows[..text_rows * d]));
            (outputs_of(context.kernels, weights, &rows), noisy)
        })?;
        for ((batch, pair), row) in routed.iter().zip(exact.chunks_exact(d)) {
            sums[*batch].add(pair.row as usize, pair.weight, row);
        }
        if text_rows == 0 {
            continue;
        }
        let rows = &rows[..text_rows * d];
        let targets =
            routed[..text_rows].iter().map(|(batch, pair)| (pair.weight, energies[*batch][pair.row as usize]));
        let targets: Vec<_> = targets.collect();
        survey.counts[usize::from(layer)][usize::from(index)] = text_rows as u64;
        gate_energy[usize::from(layer)][usize::from(index)] = targets.iter().map(|(weight, _)| weight * weight).sum();
        let error_of = |other: Vec<f32>| error(&exact, &other, &targets, d);
        let mut sliced_error = |precision| {
            let Some(tensors) = source.expert(id, precision)? else { return Ok(None) };
            with_weights(spec, id, tensors, |weights| Some(error_of(outputs_of(context.kernels, weights, rows))))
        };
        // A quantized expert has no slices to run. Its Q4 error is simulated with noise, and Q8 is derived from that.
        let errors = if is_quantized {
            noisy.map(error_of).map(|q4| (q4, q4 / Q8_GAIN))
        } else {
            sliced_error(Precision::Q4)?.zip(sliced_error(Precision::Q8)?)
        };
        if let Some((q4, q8)) = errors {
            // Overflowing weights give no valid measurement.
            let loss = Loss { q4: q4 as f32, q8: q8 as f32 };
            let is_measured = loss.q4.is_finite() && loss.q8.is_finite();
            survey.losses[usize::from(layer)][usize::from(index)] = is_measured.then_some(loss);
        }
    }
    for (batch, trial) in (text_batches..).zip(trials) {
        let sums = &mut sums[batch];
        *sums = trial.receive(&calls[batch], sums, &batches[batch]);
    }
    Ok(sums.into_iter().map(LayerOutputs::from).collect())
}

/// Computes with an expert's weights, then releases them.
fn with_weights<T>(
    spec: &ModelSpec,
    id: ExpertId,
    tensors: Tensors,
    compute: impl FnOnce(Gated<Weight>) -> T,
) -> Result<T, LoadError> {
    let computed = compute(expert_weights(spec, id, &tensors)?);
    tensors.release();
    tensors.intact()?;
    Ok(computed)
}

/// Outputs of an expert, `[n, d]`, a bounded number of rows at a time.
fn outputs_of(kernels: &mut dyn DynKernels, weights: Gated<Weight>, rows: &[f32]) -> Vec<f32> {
    let d = weights.gate.cols();
    let expert = &kernels.expert(weights);
    let mut outputs = Vec::with_capacity(rows.len());
    for rows in rows.chunks(CHUNK_ROWS * d) {
        let all: Vec<u32> = (0..(rows.len() / d) as u32).collect();
        let x = kernels.upload(rows.to_vec(), d);
        let computed = kernels.experts(&x, &[DeviceWork { expert, rows: &all }]);
        outputs.extend(kernels.download(computed));
    }
    outputs
}

/// Squared length of a row.
fn energy(row: &[f32]) -> f64 {
    row.iter().map(|value| f64::from(*value).powi(2)).sum()
}

/// Mean relative squared difference of two outputs `[n, d]`. `targets` has each row's gate weight and residual energy.
///
/// Each row is normalized separately, as the next RMS norm does. An attention sink has millions of times the energy of
/// other rows, so dividing by a layer's mean energy would hide the error of every layer that carries one.
fn error(exact: &[f32], other: &[f32], targets: &[(f32, f64)], d: usize) -> f64 {
    let rows = exact.chunks_exact(d).zip(other.chunks_exact(d)).zip(targets);
    let each = rows.map(|((exact, other), (weight, residual))| {
        let gate = f64::from(*weight).powi(2);
        let difference: f64 = exact.iter().zip(other).map(|(exact, other)| f64::from(exact - other).powi(2)).sum();
        gate * difference / (residual + gate * energy(exact) + f64::MIN_POSITIVE)
    });
    each.sum::<f64>() / targets.len().max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attention_sink_neither_hides_nor_inflates_the_error_of_other_rows() {
        let ordinary = error(&[1.0], &[1.5], &[(1.0, 4.0)], 1);
        assert_eq!(ordinary, 0.05);
        let beside_sink = error(&[1.0, 1.0], &[1.5, 1.5], &[(1.0, 4.0), (1.0, 1e12)], 1);
        assert!((beside_sink - ordinary / 2.0).abs() < 1e-9, "{beside_sink}");
        // For the expert that creates the sink, the output dwarfs the residual, so a 10 % error gives a relative
        // squared error of 0.01.
        let creator = error(&[1e4], &[1.1e4], &[(1.0, 4.0)], 1);
        assert!((creator - 0.01).abs() < 1e-6, "{creator}");
    }
}
