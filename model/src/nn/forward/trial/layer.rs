//! The trial of one layer, block by block, through the steps of the ordinary forward pass.
//!
//! The prefill has the start of one sequence, and rows far into another. The later phases continue the long one.

use std::ops::Range;

use coel_common::PAGE_TOKENS;
use coel_kernels::{DeviceExpert, DeviceRows, Gated, kv::KvPrecision};
use coel_weights::{
    config::{CacheKind, Experts, ModelSpec},
    layout::{Role, layer_tensors},
    slices::{GROUP, Precision, Weight, encode::slice_matrix},
};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use super::{
    Both, batch_invariance, has_f16_attention, has_tensor_cores, indexer, noise, phases, random_matrix,
    score::{Case, Scores, tolerance},
};
use crate::nn::{
    batch::{Batch, BatchInput, SequenceChunk},
    blocks::Stream,
    forward::{ForwardContext, KvCache},
    ngrams::history_tokens,
    outputs::download_all,
    trunk::Trunk,
};

/// Indices into the arrays that have one entry for each side.
const DEVICE: usize = 0;
const CPU: usize = 1;

/// The rows of the short sequence, which has page 0 and state slot 0.
const SHORT_ROWS: usize = 3;
/// The pages that the long sequence writes.
const WRITTEN_PAGES: Range<u32> = 1..4;
/// The pages of its context. They repeat in the page table, so a longer context takes no more memory.
const CONTEXT_PAGES: Range<u32> = 4..15;
/// The number of state slots. The long sequence alternates between slots 1 and 2.
const STATE_SLOTS: usize = 3;
/// The long prefill starts this many rows before a multiple of `CONTEXT_STEP`, where pages and pooled groups end.
const ROWS_BEFORE: usize = 5;
const CONTEXT_STEP: usize = 128;
/// A GPU attends in runs of 256 positions.
const CONTEXT_MIN: usize = 384;
const CONTEXT_MAX: usize = 8192;
/// The residual stream is small, so that it does not hide the output of a block.
const INPUT_MAX: f32 = 1.0 / 16.0;
const SHORTLIST: usize = 4;

/// A position at which the windows and indexers of `layers` leave out part of the context, if the model gets that far.
fn context(spec: &ModelSpec, layers: Range<usize>) -> usize {
    let reaches = spec.layers()[layers].iter().flat_map(|layer| {
        [layer.cache.window(), layer.indexer().map(|indexer| indexer.top_k.saturating_mul(indexer.keys.block))]
    });
    let reach = reaches.flatten().max().unwrap_or(0).min(CONTEXT_MAX);
    let wanted = (reach + reach / 4).clamp(CONTEXT_MIN, CONTEXT_MAX).next_multiple_of(CONTEXT_STEP);
    wanted.min(spec.max_position_embeddings()).next_multiple_of(PAGE_TOKENS)
}

/// A chunk of `rows` random tokens that needs no logits.
fn random_chunk(spec: &ModelSpec, rng: &mut ChaCha8Rng, rows: usize, past: usize, pages: Vec<u32>) -> SequenceChunk {
    let tokens = (0..rows).map(|_| rng.random_range(0..spec.vocab_size() as u32)).collect();
    SequenceChunk { tokens, past, pages, wanted: 0 }
}

/// One batch on one device.
struct Side<'a> {
    pass: ForwardContext<'a>,
    batch: Batch,
}

/// A stream on the host.
struct Values {
    residual: Vec<f32>,
    /// The next block's input.
    input: Vec<f32>,
    /// A copy of `input` if the stream has no gates.
    gates: Vec<f32>,
}

impl Side<'_> {
    fn read(&mut self, Stream { residual, input, gates, .. }: Stream) -> Values {
        let all = vec![residual, input.clone(), gates.unwrap_or(input)];
        let [residual, input, gates]: [Vec<f32>; 3] =
            download_all(self.pass.kernels, all).try_into().expect("three tensors");
        Values { residual, input, gates }
    }

    fn upload(&self, values: &[f32], rows: &mut DeviceRows) {
        *rows = self.pass.kernels.upload(values.to_vec(), rows.dims()[1]);
    }

    /// Finishes a routed layer with the `held` experts. A device that routes launches two thirds of them itself. Every
    /// third expert is computed separately and passed in as a sum, like an expert on a peer.
    fn finish(&mut self, held: &[Option<&DeviceExpert>]) -> Stream {
        let Self { pass, batch } = self;
        let resident = Vec::from_iter(held.iter().zip(0..).map(|(expert, index)| expert.filter(|_| index % 3 != 2)));
        let launched = pass.launch(batch, &resident);
        let is_launched = |expert| launched.as_ref().is_some_and(|launched| launched.has(expert));
        let others = |expert: u16| held.get(usize::from(expert))?.filter(|_| !is_launched(expert));
        let mut outputs = pass.run_experts(batch, others, false).outputs(pass.kernels);
        outputs.launched = launched;
        pass.finish_layer(batch, &outputs)
    }
}

/// One phase of a layer's trial. Its steps return `None` once a value is invalid.
pub(super) struct LayerTrial<'a> {
    sides: [Side<'a>; 2],
    spec: &'a ModelSpec,
    layer: usize,
    phase: &'static str,
    rows: usize,
    tolerance: f32,
    /// The residual stream of both sides before the current block.
    before: [Vec<f32>; 2],
    rng: &'a mut ChaCha8Rng,
    scores: &'a mut Scores,
}

impl LayerTrial<'_> {
    /// Runs all phases of `layer`, after the mixers of any earlier layers in the CPU's trunk.
    pub(super) fn run(
        [device, cpu]: Both<'_>,
        trunks: [&Trunk; 2],
        layer: usize,
        kv: KvPrecision,
        tolerance: f32,
        rng: &mut ChaCha8Rng,
        scores: &mut Scores,
    ) -> Option<()> {
        let spec = &trunks[DEVICE].spec;
        let layers = trunks[CPU].range().start..layer + 1;
        let sizes = [CONTEXT_PAGES.end as usize, STATE_SLOTS];
        // Clones of one generator give both caches the same random context.
        let mut on_device = KvCache::with_context(&*device, spec, layers.clone(), sizes, kv, rng.clone());
        let mut on_cpu = KvCache::with_context(&*cpu, spec, layers.clone(), sizes, kv, rng.clone());
        let mut past = context(spec, layers.clone()) - ROWS_BEFORE;
        let pages = Vec::from_iter(CONTEXT_PAGES.cycle().take(past / PAGE_TOKENS).chain(WRITTEN_PAGES));
        // A single row writes a recurrent state in its own way, and only a further row reads that state.
        let is_recurrent = matches!(spec.layers()[layer].cache, CacheKind::Recurrent);
        let second_decode = is_recurrent.then_some(("second decode", 1));
        for ((phase, rows), step) in phases(device).iter().copied().chain(second_decode).zip(0..) {
            // The first phase is the prefill, the only one with both sequences.
            let short_rows = if step == 0 { SHORT_ROWS } else { 0 };
            let long_rows = rows - short_rows;
            let mut chunks = Vec::new();
            let mut windows = Vec::new();
            if short_rows > 0 {
                chunks.push(random_chunk(spec, rng, short_rows, 0, vec![0]));
                windows.push(vec![vec![0, 0]]);
            }
            if long_rows > 0 {
                let read_slot = 1 + step % 2;
                let written_slot = 2 - step % 2;
                chunks.push(random_chunk(spec, rng, long_rows, past, pages.clone()));
                windows.push(vec![vec![read_slot, written_slot]]);
            }
            let hidden = noise(rng, rows * spec.residual_width(), INPUT_MAX);
            let passes = [
                ForwardContext { kernels: device, trunk: trunks[DEVICE], cache: &mut on_device, gate_bias: None },
                ForwardContext { kernels: cpu, trunk: trunks[CPU], cache: &mut on_cpu, gate_bias: None },
            ];
            let [device_side, cpu_side] = passes.map(|mut pass| {
                let chunks = chunks.clone();
                let windows = windows.clone();
                let hidden = Some(hidden.clone());
                let history = chunks.iter().map(|chunk| vec![0; history_tokens(spec).min(chunk.past)]).collect();
                let (adapters, images, gates) = Default::default();
                let input = BatchInput { chunks, windows, history, hidden, adapters, images, gates };
                Some(Side { batch: pass.enter_checked(input).ok()?, pass })
            });
            let sides = [device_side?, cpu_side?];
            let before = Default::default();
            let mut trial = LayerTrial { sides, spec, layer, phase, rows, tolerance, before, rng, scores };
            trial.mixer(layers.clone(), &hidden)?;
            trial.feed_forward()?;
            if layers.end == spec.layers().len() {
                trial.head()?;
            }
            past += long_rows;
        }
        if device.interpreter().is_some() {
            return Some(());
        }
        // A few new rows hardly change the attention over a long context, or the choice of an indexer. The cached rows
        // and the indexer are therefore checked directly.
        let pages = WRITTEN_PAGES.end as usize;
        let case = scores.case(format!("layer {layer} cache"), tolerance);
        let device_rows = on_device.stored_rows(device, pages);
        let cpu_rows = on_cpu.stored_rows(cpu, pages);
        for ((width, found), (_, expected)) in device_rows.into_iter().zip(cpu_rows) {
            case.compare(expected.len() / width, &[found, expected], None)?;
        }
        if has_f16_attention(device) {
            batch_invariance(device, &on_device, layer, &Vec::from_iter(CONTEXT_PAGES), rng, scores)?;
        }
        indexer([device, cpu], spec, layer, kv, rng, scores)
    }

    fn case(&mut self, block: &str, tolerance: f32) -> &mut Case {
        self.scores.case(format!("layer {} {block}, {}", self.layer, self.phase), tolerance)
    }

    /// Compares the streams after a block, and returns the device's values. `chooses` is set if the block's output
    /// depends on an indexer's choice of positions.
    fn compare(&mut self, block: &str, tolerance: f32, chooses: bool, streams: &[Stream; 2]) -> Option<Values> {
        let [found, expected] = [DEVICE, CPU].map(|side| self.sides[side].read(streams[side].clone()));
        let residuals = [found.residual.clone(), expected.residual];
        let inputs = [found.input.clone(), expected.input];
        let gates = [found.gates.clone(), expected.gates];
        let before = std::mem::replace(&mut self.before, residuals.clone());
        let rows = self.rows;
        let case = self.case(block, tolerance).choosing(chooses);
        case.compare(rows, &residuals, Some(&before))?;
        case.compare(rows, &inputs, None)?;
        case.compare(rows, &gates, None)?;
        Some(found)
    }

    /// Like [`compare`](Self::compare). Both sides then continue from the device's stream.
    fn advance(&mut self, block: &str, tolerance: f32, chooses: bool, streams: [Stream; 2]) -> Option<()> {
        let Values { residual, input, gates } = self.compare(block, tolerance, chooses, &streams)?;
        let [device, cpu] = &mut self.sides;
        let [found, mut copy] = streams;
        cpu.upload(&residual, &mut copy.residual);
        cpu.upload(&input, &mut copy.input);
        if let Some(rows) = &mut copy.gates {
            cpu.upload(&gates, rows);
        }
        device.batch.stream = found;
        cpu.batch.stream = copy;
        self.before[CPU] = residual;
        Some(())
    }

    fn mixer(&mut self, layers: Range<usize>, hidden: &[f32]) -> Option<()> {
        let streams = [DEVICE, CPU].map(|side| {
            let Side { pass, batch } = &mut self.sides[side];
            for layer in layers.clone() {
                batch.layer = layer;
                batch.stream = pass.trunk.blocks.enter(pass.kernels, layer, hidden.to_vec());
                self.before[side] = pass.kernels.download(batch.stream.residual.clone());
                batch.stream = pass.mix_sequences(batch);
            }
            batch.stream.clone()
        });
        let block = match self.spec.layers()[self.layer].cache {
            CacheKind::Full | CacheKind::Window(_) | CacheKind::Latent => "attention",
            CacheKind::Recurrent => "recurrence",
            _ => "input",
        };
        let chooses = self.spec.layers()[layers].iter().any(|layer| layer.indexer().is_some());
        let rounds = block == "attention" && has_f16_attention(self.sides[DEVICE].pass.kernels);
        self.advance(block, self.tolerance.max(tolerance(rounds)), chooses, streams)
    }

    fn feed_forward(&mut self) -> Option<()> {
        let Some(experts) = self.spec.layers()[self.layer].experts() else {
            let streams = self.sides.each_mut().map(|Side { pass, batch }| pass.feed_forward(batch, None));
            return self.advance("feed-forward", self.tolerance, false, streams);
        };
        self.router(experts)?;
        if experts.shared_width.is_some() {
            let streams = self.sides.each_mut().map(|side| side.finish(&[]));
            self.compare("shared expert", self.tolerance, false, &streams)?;
        }
        let weights = [self.mock_expert(), self.mock_expert()];
        let streams = self.sides.each_mut().map(|side| {
            let loaded = weights.clone().map(|weights| side.pass.kernels.expert(weights));
            side.finish(&Vec::from_iter(loaded.iter().map(Some).cycle().take(experts.count)))
        });
        let is_quantized = weights[0].up.precision() != Precision::Exact;
        self.advance("expert sum", self.tolerance.max(tolerance(is_quantized)), false, streams)
    }

    fn router(&mut self, experts: &Experts) -> Option<()> {
        let layer = self.layer;
        let rows = self.rows;
        let logits = self.sides.each_mut().map(|Side { pass, batch }| {
            let logits = pass.trunk.blocks.scores(pass.kernels, layer, &batch.stream);
            pass.kernels.download(logits)
        });
        self.case("router", self.tolerance).compare(rows, &logits, None)?;
        for Side { pass, batch } in &mut self.sides {
            pass.route(batch, experts);
            pass.read_routes(batch, None);
        }
        let [device, cpu] = &mut self.sides;
        let selector = cpu.pass.trunk.selector(layer);
        let routes = device.batch.routes.clone();
        let fixed = selector.experts_of(cpu.batch.tokens());
        let top_k = experts.router.top_k;
        cpu.batch.routes.clone_from(&routes);
        let case = self.case("routes", tolerance(false)).choosing(experts.router.groups.is_some());
        for (row, row_logits) in logits[DEVICE].chunks_exact(experts.count).enumerate() {
            let fixed_experts = fixed.as_ref().map(|all| &all[row * top_k..][..top_k]);
            case.routes(selector, row_logits, fixed_experts, &routes[row])?;
        }
        Some(())
    }

    /// A narrow random expert. The real ones are loaded after the trunk, if at all, and have a trial of their own.
    fn mock_expert(&mut self) -> Gated<Weight> {
        let Side { pass, batch } = &mut self.sides[DEVICE];
        let width = batch.stream.input.dims()[1];
        // Tensor cores have their own work plan, and take only quantized weights.
        let is_sliced = has_tensor_cores(pass.kernels);
        let mut weight = |rows, cols| {
            let matrix = random_matrix(self.rng, rows, cols);
            if is_sliced
                && rows > 0
                && let Some(Ok(sliced)) = slice_matrix(&matrix, Precision::Q8)
            {
                return Weight::Sliced(sliced);
            }
            matrix.into()
        };
        // A shared expert is launched with the routed ones, so they must have its form.
        let has = |role| layer_tensors(self.spec, self.layer).iter().any(|(listed, _)| *listed == role);
        let spec = &self.spec.layers()[self.layer];
        let is_ungated = has(Role::Up) && !has(Role::Gate);
        let activation = if has(Role::Down) { spec.activation } else { Default::default() };
        let gate = weight(if is_ungated { 0 } else { GROUP }, width).with_activation(activation);
        Gated { gate, up: weight(GROUP, width), down: weight(width, GROUP) }
    }

    fn head(&mut self) -> Option<()> {
        // The head is large. A quarter of the rows still selects the phase's matmul kernel.
        let rows = self.rows.div_ceil(4);
        let logits = self.sides.each_mut().map(|Side { pass, batch }| {
            let input = pass.kernels.select(&batch.stream.input, &[(self.rows - rows, rows)]);
            pass.trunk.blocks.logits(pass.kernels, &input)
        });
        let values = [DEVICE, CPU].map(|side| self.sides[side].pass.kernels.download(logits[side].clone()));
        self.scores.case(format!("output head, {}", self.phase), self.tolerance).compare(rows, &values, None)?;
        let Some(routing) = self.sides[DEVICE].pass.kernels.routing() else { return Some(()) };
        let shortlists = routing.shortlist(&logits[DEVICE], SHORTLIST)?;
        let words = routing.read(&[&shortlists.words])().remove(0);
        let case = self.scores.case(format!("shortlist, {}", self.phase), tolerance(false));
        let best = |logits: &[f32]| {
            let mut sorted = logits.to_vec();
            sorted.sort_unstable_by(|a, b| b.total_cmp(a));
            sorted.into_iter().take(SHORTLIST)
        };
        let logit_rows = values[DEVICE].chunks_exact(self.spec.vocab_size());
        // A shortlist must have the best logits of its row, and each of its logits must belong to its token.
        shortlists.rows(&words).zip(logit_rows).try_for_each(|((tokens, listed), row)| {
            let of_tokens = tokens.iter().filter_map(|token| row.get(*token as usize).copied());
            let found = best(&listed).chain(listed).collect();
            let expected = best(row).chain(of_tokens).collect();
            case.compare(1, &[found, expected], None)
        })
    }
}
