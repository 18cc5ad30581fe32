//! Compares sessions with LoRA adapters against the same model with the adapter merged into its weights.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Mutex},
    task::{Context, Waker},
};

use bytes::BytesMut;
use coel_adapters::{Adapter, Lora, Target, peft, trunk_targets};
use coel_common::codec::RowFormat;
use coel_model::{
    nn::{
        adapter::{LoadedAdapter, RowAdapter},
        batch::Want,
    },
    offload::trained::PredictorMode,
    serve::{
        block_on::block_on,
        device_name::Device,
        engine::Engine,
        expert_source::{Arrangement, ExpertOutputs, ExpertRequest, ExpertSource},
        lineage::Lineage,
        options::EngineSettings,
        requests::SessionOptions,
        setup::ExecutorKind,
    },
    tools::{
        bench::Bench,
        local::{
            LocalError, LocalModel,
            settings::{LocalSettings, Purpose},
        },
    },
};
use coel_weights::{
    checkpoint::Checkpoint,
    config::ModelSpec,
    layout::{
        ExpertId, Role,
        tables::table_shards,
        {self},
    },
    memory::WeightBytes,
    slices::Precision,
    tensors::Tensors,
};
use rand::RngExt;
use safetensors::{Dtype, tensor::TensorView};

use crate::{
    families::family,
    gpu,
    support::{bits, rng},
};

/// A model with dense layers, and layers with routed and shared experts.
const MIXED: &str = "qwen2-moe-step-2";
const PROMPT: usize = 14;

#[derive(Clone)]
struct Model {
    spec: ModelSpec,
    tensors: Tensors,
    precision: Precision,
    device: Device,
    executor: ExecutorKind,
    settings: EngineSettings,
}

impl Model {
    fn open(name: &str) -> Self {
        let checkpoint = Checkpoint::open(&family(name)).unwrap();
        Self {
            spec: checkpoint.spec().clone(),
            tensors: checkpoint.tensors().clone(),
            precision: Precision::Exact,
            device: Device::Cpu,
            executor: ExecutorKind::Tuned,
            settings: EngineSettings {
                kv_tokens: 256,
                page_tokens: 4,
                threads: 2,
                predictor: PredictorMode::Lookahead,
                ..EngineSettings::default()
            },
        }
    }

    /// An adapter with random updates of several ranks. It leaves out a quarter of the targets, chosen by `seed`.
    fn adapter(&self, seed: u8) -> Adapter {
        let (mut adapter, mut rng) = (Adapter::new(&self.spec), rng(seed.into()));
        let experts = (0..self.spec.num_experts() as u16).flat_map(Target::of_expert);
        for layer in self.layers() {
            let others = trunk_targets(&self.spec, layer)
                .into_iter()
                .map(|(target, _)| target)
                .filter(|target| *target > Target::Down);
            let targets: Vec<_> =
                Target::ATTENTION.into_iter().chain(Target::BLOCK).chain(experts.clone()).chain(others).collect();
            for (index, target) in targets.iter().enumerate() {
                let is_kept = (index / 2 + layer + usize::from(seed)) % 4 > 0;
                let Some([outputs, inputs]) = target.shape(&self.spec, layer).filter(|_| is_kept) else { continue };
                let rank = [1, 4, 19][(index + layer) % 3];
                let [a, bt] =
                    [inputs, outputs].map(|side| (0..rank * side).map(|_| rng.random_range(-0.2..0.2)).collect());
                let lora = Lora::new(rank, 2.0 / (rank as f32).sqrt(), a, bt).unwrap();
                adapter.layers.entry(layer).or_default().insert(*target, lora);
            }
        }
        adapter
    }

    fn loaded(&self, seed: u8) -> RowAdapter {
        Some(Arc::new(LoadedAdapter::new(&self.spec, &self.adapter(seed), [seed; 32]).unwrap()))
    }

    /// The model with `W + scale * B A` in f32.
    fn merged(&self, adapter: &Adapter) -> Self {
        // For each matrix name: its update, and the offset of its outputs within that update.
        let mut updates = BTreeMap::new();
        for (layer, pairs) in &adapter.layers {
            for (role, tensor) in layout::layer_tensors(&self.spec, *layer) {
                let roles = [Role::Query, Role::Key, Role::Value, Role::Output, Role::Gate, Role::Up, Role::Down];
                let loras =
                    [&pairs.query, &pairs.key, &pairs.value, &pairs.output, &pairs.gate, &pairs.up, &pairs.down];
                let lora = roles.iter().position(|other| *other == role).and_then(|index| loras[index].as_ref());
                updates.extend(lora.map(|lora| (tensor.name, (lora, 0))));
            }
            for (index, expert) in &pairs.experts {
                let names = layout::expert_tensors(&self.spec, ExpertId { layer: *layer as u16, index: *index });
                let parts =
                    [(&expert.gate_up, 0), (&expert.gate_up, self.spec.moe_intermediate_size()), (&expert.down, 0)];
                for (tensor, (lora, first)) in names.into_iter().zip(parts) {
                    updates.extend(lora.as_ref().map(|lora| (tensor.name, (lora, first))));
                }
            }
        }
        let experts = self.spec.experts().flat_map(|id| layout::expert_tensors(&self.spec, id));
        let all = layout::range_tensors(&self.spec, self.layers()).into_iter().chain(experts).map(|tensor| {
            let matrix = self.tensors.matrix(&tensor.name, &tensor.shape).unwrap();
            let (mut bytes, mut row) = (Vec::new(), vec![0.0; matrix.cols()]);
            for output in 0..matrix.rows() {
                matrix.widen_row(output, &mut row);
                if let Some((lora, first)) = updates.get(&tensor.name) {
                    for (a, bt) in lora.a().chunks(lora.inputs()).zip(lora.bt().chunks(lora.outputs())) {
                        row.iter_mut().zip(a).for_each(|(weight, a)| *weight += lora.scale() * bt[first + output] * a);
                    }
                }
                bytes.extend(row.iter().flat_map(|weight| weight.to_le_bytes()));
            }
            (tensor, bytes)
        });
        let all: Vec<_> = all.collect();
        let views = all.iter().map(|(tensor, bytes)| {
            (tensor.name.clone(), TensorView::new(Dtype::F32, tensor.shape.clone(), bytes).unwrap())
        });
        let file = safetensors::serialize(views.collect::<Vec<_>>(), None).unwrap();
        Self { tensors: Tensors::parse(file.into(), "merged").unwrap(), ..self.clone() }
    }

    fn layers(&self) -> Range<usize> {
        0..self.spec.layers().len()
    }

    fn select(&self, tensors: Vec<layout::TensorSpec>) -> Tensors {
        self.tensors.select(tensors.iter().map(|tensor| tensor.name.as_str())).sliced(self.precision).unwrap()
    }

    fn trunk(&self, layers: Range<usize>) -> Tensors {
        let tables = layers.clone().flat_map(|layer| table_shards(&self.spec, layer));
        self.select(tables.chain(layout::range_tensors(&self.spec, layers)).collect())
    }

    /// An engine for `layers`, with those of their experts that are `held`.
    fn part(&self, layers: Range<usize>, held: impl Fn(ExpertId) -> bool) -> Engine {
        let settings =
            EngineSettings { executor: self.executor, layers: Some(layers.clone()), ..self.settings.clone() };
        let engine = Engine::launch(self.device, self.spec.clone(), settings).unwrap();
        block_on(engine.load_trunk_tensors(self.trunk(layers.clone()))).unwrap();
        for id in self.spec.experts().filter(|id| layers.contains(&id.layer.into()) && held(*id)) {
            let tensors = self.select(layout::expert_tensors(&self.spec, id));
            match self.settings.disk_cache_bytes {
                0 => block_on(engine.load_expert_tensors(id, tensors)).unwrap(),
                _ => block_on(engine.load_expert_tensors_on_disk(id, tensors)).unwrap(),
            }
        }
        engine
    }

    fn engine(&self) -> Engine {
        self.part(self.layers(), |_| true)
    }

    /// Returns the logits of `sequences`. Their prompts are prefilled together in one batch.
    fn together(&self, engine: &Engine, sequences: &[(u32, RowAdapter)]) -> Vec<Vec<f32>> {
        let open =
            |(salt, adapter): &(u32, RowAdapter)| (engine.open_session_with(32, with(adapter)).unwrap(), tokens(*salt));
        let mut sessions: Vec<_> = sequences.iter().map(open).collect();
        // Requests queue up while the trunk is unloaded, so they all start in one batch when it is loaded again.
        block_on(engine.unload_trunk()).unwrap();
        let advances =
            sessions.iter_mut().map(|(session, tokens)| Box::pin(session.advance(&tokens[..PROMPT], Want::All)));
        let mut advances: Vec<_> = advances.collect();
        for advance in &mut advances {
            assert!(advance.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        let before = engine.activity().batches;
        block_on(engine.load_trunk_tensors(self.trunk(self.layers()))).unwrap();
        let mut logits: Vec<_> = advances.into_iter().map(|advance| block_on(advance).unwrap().logits).collect();
        match self.spec.layers().iter().any(|layer| layer.delta_net().is_some()) {
            // Prompts are split where recurrent state is snapshotted, but must still share batches.
            true => assert!(engine.activity().batches < before + sequences.len() as u64),
            false => assert_eq!(engine.activity().batches, before + 1),
        }
        for ((session, tokens), logits) in sessions.iter_mut().zip(&mut logits) {
            logits.extend(block_on(session.advance(&tokens[PROMPT..], Want::Last)).unwrap().logits);
        }
        logits
    }

    /// Sequences with two adapters and the base model. One adapter has both adjacent and non-adjacent rows.
    fn sequences(&self) -> [(u32, RowAdapter); 5] {
        let [first, second] = [1, 2].map(|seed| self.loaded(seed));
        [(0, first.clone()), (1, first.clone()), (0, None), (0, second), (2, first)]
    }
}

fn with(adapter: &RowAdapter) -> SessionOptions {
    SessionOptions::default().with_adapter(adapter.clone())
}

/// A prompt and one more token.
fn tokens(salt: u32) -> Vec<u32> {
    (0..=PROMPT as u32).map(|index| (index * index * 7 + index * 31 + salt * 53 + 5) % 300).collect()
}

fn alone(engine: &Engine, salt: u32, adapter: &RowAdapter) -> Vec<f32> {
    let (mut session, tokens) = (engine.open_session_with(32, with(adapter)).unwrap(), tokens(salt));
    let mut logits = block_on(session.advance(&tokens[..PROMPT], Want::All)).unwrap().logits;
    logits.extend(block_on(session.advance(&tokens[PROMPT..], Want::Last)).unwrap().logits);
    logits
}

/// The mean difference, relative to the mean magnitude of `expected`.
fn error(found: &[f32], expected: &[f32]) -> f32 {
    assert_eq!(found.len(), expected.len());
    let off: f32 = found.iter().zip(expected).map(|(found, expected)| (found - expected).abs()).sum();
    off / expected.iter().map(|value| value.abs()).sum::<f32>()
}

/// Checks every sequence of a mixed batch against exact weights on the CPU, into which its adapter is merged.
#[track_caller]
fn check_against_merged(model: &Model, name: &str, bound: f32) {
    let exact = Model::open(name);
    let [first, second] = [1, 2].map(|seed| exact.merged(&exact.adapter(seed)).engine());
    let (base, sequences) = (exact.engine(), model.sequences());
    let found = model.together(&model.engine(), &sequences);
    for ((found, (salt, _)), merged) in found.iter().zip(&sequences).zip([&first, &first, &base, &second, &first]) {
        let error = error(found, &alone(merged, *salt, &None));
        assert!(error <= bound, "{name}: off by {error}");
    }
    let effect = error(&found[0], &found[2]);
    assert!(effect > 0.2, "{name}: the adapter changes the logits only by {effect}");
}

/// Checks that each sequence of a mixed batch is bit-identical to running it alone on `reference`.
#[track_caller]
fn check_bits(model: &Model, engine: &Engine, reference: &Engine) {
    let sequences = model.sequences();
    for (index, (found, (salt, adapter))) in model.together(engine, &sequences).iter().zip(&sequences).enumerate() {
        assert!(bits(found) == bits(&alone(reference, *salt, adapter)), "sequence {index} at {}", model.precision);
    }
}

#[test]
fn an_adapter_matches_its_merged_weights() {
    for name in [MIXED, "granite-moe", "olmoe-clipped", "mixtral-wide-heads", "qwen3"] {
        for executor in [ExecutorKind::Tuned, ExecutorKind::Burn] {
            check_against_merged(&Model { executor, ..Model::open(name) }, name, 2e-5);
        }
    }
    check_against_merged(&Model { precision: Precision::Q8, ..Model::open(MIXED) }, MIXED, 0.08);
}

/// Compares the losses of one sequence with PyTorch's, for the adapter of `model/autodiff/scripts/make_gradients.py`.
fn check_against_pytorch(model: &Model, name: &str) {
    let (mut adapter, mut pairs, mut drawn) = (Adapter::new(&model.spec), 0, 0u64..);
    let value = |index: u64| (index.pow(2).wrapping_mul(2654435761) as u32 >> 20) as f32 / 16384.0 - 0.125;
    for layer in model.layers() {
        let count = model.spec.layers()[layer].experts().map_or(0, |experts| experts.count as u16);
        let experts = (0..count).filter(|expert| expert % 4 != 3).flat_map(Target::of_expert);
        for target in trunk_targets(&model.spec, layer).into_iter().map(|(target, _)| target).chain(experts) {
            let ([outputs, inputs], rank) = (target.shape(&model.spec, layer).unwrap(), 1 + pairs % 2);
            let [a, bt] = [inputs, outputs].map(|side| drawn.by_ref().take(rank * side).map(value).collect());
            adapter.layers.entry(layer).or_default().insert(target, Lora::new(rank, 1.5, a, bt).unwrap());
            pairs += 1;
        }
    }
    let adapter = Some(Arc::new(LoadedAdapter::new(&model.spec, &adapter, [0; 32]).unwrap()));
    let (reference, engine) = (pytorch(), model.engine());
    let tokens: Vec<_> = reference.integers("tokens").unwrap().1[..PROMPT].iter().map(|token| *token as u32).collect();
    let mut session = engine.open_session_with(32, with(&adapter)).unwrap();
    let advance = |tokens| block_on(session.advance(tokens, Want::All)).unwrap().logits;
    let logits: Vec<_> = tokens[..PROMPT - 1].chunks(PROMPT - 2).flat_map(advance).collect();
    let rows = logits.chunks(model.spec.vocab_size()).zip(&tokens[1..]).skip(1);
    for ((logits, next), expected) in rows.zip(reference.floats(&format!("{name}.losses")).unwrap().1) {
        let loss = logits.iter().map(|logit| logit.exp()).sum::<f32>().ln() - logits[*next as usize];
        assert!((loss - expected).abs() < 1e-4, "{name} on {:?}: {loss} is not {expected}", model.executor);
    }
}

fn pytorch() -> Tensors {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/autodiff/src/tests/gradients.safetensors");
    Tensors::parse(WeightBytes::map(path.as_ref()).unwrap(), "reference").unwrap()
}

/// One family for each mixer and activation that [`MIXED`] lacks.
const EXTENDED: [&str; 7] =
    ["deepseek-v3", "deepseek-v4", "gemma4", "glm5-next", "gpt-oss", "nemotron-h-latent", "qwen4-exp"];

#[test]
fn adapter_losses_match_pytorch_on_both_executors() {
    for name in pytorch().iter().filter_map(|(name, _)| name.strip_suffix(".losses")) {
        for executor in [ExecutorKind::Tuned, ExecutorKind::Burn] {
            check_against_pytorch(&Model { executor, ..Model::open(name) }, name);
        }
    }
}

#[test]
fn a_gpu_matches_pytorch_losses_with_an_adapter() {
    if gpu::gpu().is_some() {
        for name in EXTENDED {
            check_against_pytorch(&Model { device: gpu::device(), ..Model::open(name) }, name);
        }
    }
}

#[test]
fn every_mixer_keeps_the_adapters_of_a_batch_apart() {
    for model in EXTENDED.map(Model::open) {
        let engine = model.engine();
        check_bits(&model, &engine, &engine);
    }
}

/// An expert source that calls another engine, with rows in their wire format.
struct Peer {
    host: Engine,
    format: RowFormat,
    /// The number of adapters in each request.
    adapters: Mutex<Vec<usize>>,
}

impl ExpertSource for Peer {
    fn ask(&self, ExpertRequest { mut call, reply }: ExpertRequest) {
        let mut bytes = BytesMut::new();
        self.format.encode(&call.rows, call.hidden, &mut bytes);
        call.rows = self.format.decode(&bytes, call.routes.len(), call.hidden).unwrap();
        self.adapters.lock().unwrap().push(reply.adapters().len());
        let sums = block_on(self.host.sum_adapted_experts(call, self.format, reply.adapters())).unwrap().sums;
        reply.answer(Ok(ExpertOutputs { sums, shares: Vec::new() }));
    }

    fn arrangement(&self) -> Arrangement {
        Arrangement::default()
    }
}

/// Checks that batching changes no bit, with all experts in one engine and with half of them on a peer.
fn check_batches_and_peers(model: &Model) {
    let host = model.engine();
    check_bits(model, &host, &host);
    let format = if model.precision == Precision::Exact { RowFormat::F32 } else { RowFormat::Quantized };
    let peer = Arc::new(Peer { host: host.clone(), format, adapters: Mutex::default() });
    let home = model.part(model.layers(), |id| id.index % 2 == 0);
    home.set_source(peer.clone());
    check_bits(model, &home, &host);
    assert_eq!(std::mem::take(&mut *peer.adapters.lock().unwrap())[0], 5 * PROMPT);
    alone(&home, 0, &None);
    assert_eq!(peer.adapters.lock().unwrap()[0], 0);
}

#[test]
fn adapter_results_do_not_depend_on_batching_or_remote_experts() {
    for precision in Precision::ALL {
        check_batches_and_peers(&Model { precision, ..Model::open(MIXED) });
    }
}

#[test]
fn adapters_apply_to_experts_on_disk() {
    let model = Model::open(MIXED);
    // The cache holds about three of the eight experts of a layer.
    let on_disk =
        Model { settings: EngineSettings { disk_cache_bytes: 100_000, ..model.settings.clone() }, ..model.clone() };
    let engine = on_disk.engine();
    check_bits(&model, &engine, &model.engine());
    assert!(engine.offload_stats().misses > 0);
    let home = model.part(model.layers(), |_| false);
    home.set_source(Arc::new(Peer { host: engine, format: RowFormat::F32, adapters: Mutex::default() }));
    check_bits(&model, &home, &model.engine());
}

#[test]
fn a_gpu_matches_merged_weights_with_an_adapter() {
    if gpu::gpu().is_none() {
        return;
    }
    let model = Model { device: gpu::device(), ..Model::open(MIXED) };
    check_against_merged(&model, MIXED, 1e-4);
    // Space for two experts. The CPU computes the others.
    let settings = EngineSettings { device_expert_bytes: Some(2 * 3 * 64 * 32 * 2), ..model.settings.clone() };
    check_against_merged(&Model { settings, ..model.clone() }, MIXED, 1e-4);
    let sliced = Model { precision: Precision::Q8, ..model };
    check_against_merged(&sliced, MIXED, 0.08);
    check_batches_and_peers(&sliced);
}

#[test]
fn each_version_has_its_own_prefix_cache() {
    let model = Model::open(MIXED);
    let (engine, prompt) = (model.engine(), tokens(0));
    let mut seen = Vec::new();
    for cached in [0, 12] {
        // Reload the adapters each time, to check that the cache key is the version and not the address.
        for adapter in [model.loaded(1), None, model.loaded(2)] {
            let mut session = engine.with_sessions(with(&adapter)).open_session(32).unwrap();
            let advanced = block_on(session.advance(&prompt, Want::Last)).unwrap();
            assert_eq!(advanced.cached_tokens, cached);
            seen.push(bits(&advanced.logits));
        }
    }
    assert!(seen[..3] == seen[3..] && seen[0] != seen[1] && seen[0] != seen[2]);
}

#[test]
fn stages_need_only_their_own_layers_and_cache_by_version() {
    let (model, prompt) = (Model::open(MIXED), tokens(0));
    let (whole, stages) = (model.engine(), [0..2, 2..4].map(|layers| model.part(layers, |_| true)));
    let (width, mut lineages) = (model.spec.hidden_size(), Vec::new());
    for (seed, cached) in [(Some(1), 0), (None, 0), (Some(2), 0), (Some(1), 12), (None, 12)] {
        let (mut lineage, mut rows, mut logits) = (Lineage::TOKENS, None::<Vec<f32>>, Vec::new());
        for engine in &stages {
            let load = |seed| LoadedAdapter::new(&model.spec, &model.adapter(seed), [seed; 32]).unwrap();
            let adapter = seed.map(|seed| Arc::new(load(seed).only(engine.layers())));
            let mut stage = engine.open_stage_with(32, 0, with(&adapter)).unwrap();
            assert_eq!(block_on(stage.resume(&prompt[..PROMPT], lineage)).unwrap().held, cached);
            let ran = block_on(stage.run(cached, &prompt[cached..], rows, lineage, Want::Last)).unwrap();
            assert!(ran.rows.is_empty() || ran.rows.len() == (prompt.len() - cached) * width);
            (lineage, rows, logits) = (ran.lineage, Some(ran.rows), ran.advanced.logits);
        }
        let expected = alone(&whole, 0, &seed.and_then(|seed| model.loaded(seed)));
        assert!(bits(&expected).ends_with(&bits(&logits)) && !logits.is_empty());
        lineages.push(lineage);
    }
    assert!(lineages[..2] == lineages[3..] && lineages[0] != lineages[1] && lineages[0] != lineages[2]);
}

#[test]
fn routing_counts_follow_the_adapter() {
    let model = Model::open("granite-moe");
    let counts = |engine: Engine, adapter| {
        alone(&engine, 0, &adapter);
        engine.take_routed_rows().rows
    };
    let adapted = counts(model.engine(), model.loaded(1));
    assert_eq!(adapted, counts(model.merged(&model.adapter(1)).engine(), None));
    assert_ne!(adapted, counts(model.engine(), None));
}

#[test]
fn an_adapter_that_does_not_fit_is_refused() {
    let (model, other) = (Model::open(MIXED), Model::open("granite-moe"));
    assert!(LoadedAdapter::new(&model.spec, &other.adapter(1), [0; 32]).is_err());
    let engine = model.engine();
    let refusal = |adapter| engine.open_session_with(8, with(&adapter)).unwrap_err().to_string();
    assert!(refusal(other.loaded(1)).contains("for another model"));
    let part = LoadedAdapter::new(&model.spec, &model.adapter(1), [1; 32]).unwrap().only(0..2);
    assert!(refusal(Some(Arc::new(part))).contains("without some of layers 0..4"));
}

#[test]
fn a_local_model_uses_a_peft_folder_within_its_budget() {
    let (model, dir) = (Model::open(MIXED), tempfile::tempdir().unwrap());
    peft::export(&model.adapter(1), &model.spec, dir.path(), false).unwrap();
    let adapter = Some(Arc::new(LoadedAdapter::from_peft(&model.spec, dir.path()).unwrap()));
    let open = |memory| {
        let settings =
            LocalSettings { device: Device::Cpu, memory, adapter: adapter.clone(), ..LocalSettings::default() };
        LocalModel::load(&family(MIXED), &settings, Purpose::Any)
    };
    let local = open(None).unwrap();
    let found = alone(&local.engine, 0, &local.engine.session_options().adapter);
    assert!(error(&found, &alone(&model.engine(), 0, &model.loaded(1))) < 1e-5);
    assert!(matches!(open(Some(1)), Err(LocalError::TooSmall(_))));

    let before = local.engine.activity().rows;
    Bench::new(&local, 1).decode_with_and_without_adapter(2, 3).unwrap();
    assert_eq!(local.engine.activity().rows - before, 2 * (2 + 3));
}
