//! Tests engines that run a range of layers. A chain of them must be bit-identical to one engine.

use std::{assert_matches, fs, ops::Range, thread};

use coel_common::{inventory::range_needs, ledger::Ledger};
use coel_model::{
    nn::batch::Want,
    serve::{
        block_on::block_on,
        device_name::Device,
        engine::Engine,
        error::EngineError,
        lineage::Lineage,
        options::EngineSettings,
        setup::ExecutorKind,
        stage::{StageError, StageSession},
    },
};
use coel_weights::{checkpoint::Checkpoint, layout::ExpertId, memory::WeightBytes, parts::parts, slices::Precision};

pub use self::route::Route;
use crate::{families::family, gpu, part_blobs::blob, whole::loaded_engine};

mod route;

/// Engines for consecutive ranges of layers.
pub struct Chain(pub Vec<Engine>);

fn settings(kv_tokens: usize) -> EngineSettings {
    EngineSettings { kv_tokens, page_tokens: 4, threads: 1, ..EngineSettings::default() }
}

impl Chain {
    /// A chain on the CPU, with a stage boundary at each of `splits`.
    fn new(checkpoint: &Checkpoint, splits: &[usize], kv_tokens: usize) -> Self {
        Self::on(Device::Cpu, ExecutorKind::Tuned, checkpoint, splits, &settings(kv_tokens))
    }

    pub fn on(
        device: Device,
        kind: ExecutorKind,
        model: &Checkpoint,
        splits: &[usize],
        settings: &EngineSettings,
    ) -> Self {
        let bounds = [&[0], splits, &[model.spec().layers().len()]].concat();
        let engines = bounds.windows(2).map(|pair| {
            let settings = EngineSettings { executor: kind, layers: Some(pair[0]..pair[1]), ..settings.clone() };
            loaded_engine(device, model, settings)
        });
        Self(engines.collect())
    }

    pub fn open(&self) -> Route {
        Route::open(&self.0, 128, 0)
    }

    /// Runs a prompt, some decoding, and a rollback into a cached page. Returns all the logits.
    fn converse(&self, salt: u32) -> Vec<f32> {
        let (mut route, tokens) = (self.open(), tokens(60, salt));
        let mut logits = advance(&mut route, 0, &tokens[..41], Want::All);
        assert!(advance(&mut route, 41, &tokens[41..50], Want::Nothing).is_empty());
        (50..53).for_each(|at| logits.extend(advance(&mut route, at, &tokens[at..=at], Want::Last)));
        logits.extend(advance(&mut route, 22, &tokens[53..], Want::All));
        logits
    }

    /// The result of `work`, and the rows that each engine computed for it.
    pub fn counting<T>(&self, work: impl FnOnce() -> T) -> (T, Vec<u64>) {
        let before: Vec<u64> = self.0.iter().map(|engine| engine.activity().rows).collect();
        let result = work();
        (result, self.0.iter().zip(before).map(|(engine, before)| engine.activity().rows - before).collect())
    }

    /// The logits after a prompt, and the rows that each engine computed.
    fn prefill(&self, prompt: &[u32]) -> (Vec<f32>, Vec<u64>) {
        self.counting(|| advance(&mut self.open(), 0, prompt, Want::Last))
    }
}

pub fn advance(route: &mut Route, position: usize, tokens: &[u32], want: Want) -> Vec<f32> {
    block_on(route.advance(position, tokens, want, async || {}))
}

/// The logits of every position, from an ordinary session on one engine.
fn reference(checkpoint: &Checkpoint, tokens: &[u32]) -> Vec<Vec<f32>> {
    let mut session = Chain::new(checkpoint, &[], 128).0[0].open_session(128).unwrap();
    let logits = block_on(session.advance(tokens, Want::All)).unwrap().logits;
    logits.chunks(checkpoint.spec().vocab_size()).map(<[f32]>::to_vec).collect()
}

fn start(checkpoint: &Checkpoint, layers: Range<usize>) -> Result<Engine, EngineError> {
    Engine::launch(Device::Cpu, checkpoint.spec().clone(), EngineSettings { layers: Some(layers), ..settings(128) })
}

pub fn tokens(count: usize, salt: u32) -> Vec<u32> {
    (0..count as u32).map(|index| (index * index * 7 + index * 13 + salt * 101 + 5) % 317).collect()
}

fn open(name: &str) -> Checkpoint {
    Checkpoint::open(&family(name)).unwrap()
}

pub fn every_boundary(checkpoint: &Checkpoint) -> Vec<usize> {
    (1..checkpoint.spec().layers().len()).filter(|layer| checkpoint.spec().can_cut_before(*layer)).collect()
}

#[test]
fn a_stage_cannot_start_at_a_layer_that_reuses_an_indexer() {
    let checkpoint = open("glm-moe-dsa");
    check_refused(block_on(start(&checkpoint, 2..4).unwrap().load_checkpoint(&checkpoint)), "cannot start at layer 2");
}

#[test]
fn any_split_of_any_family_is_bit_identical_to_one_engine() {
    let folders = fs::read_dir(family("")).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir());
    for folder in folders {
        let checkpoint = Checkpoint::open(&folder).unwrap();
        let (expected, all) = (Chain::new(&checkpoint, &[], 256).converse(1), every_boundary(&checkpoint));
        let vocab = checkpoint.spec().vocab_size();
        assert!(
            expected.len() == 51 * vocab
                && expected.starts_with(&reference(&checkpoint, &tokens(53, 1))[..41].concat())
        );
        for splits in all.chunks(1).chain([&all[..]]) {
            let chain = Chain::new(&checkpoint, splits, 256);
            assert!(chain.converse(1) == expected, "{folder:?} split at {splits:?}");
            let (logits, rows) = chain.prefill(&tokens(41, 1));
            assert!(logits == expected[40 * vocab..41 * vocab], "{folder:?} split at {splits:?}, cached");
            // Recurrent layers continue only from a snapshot.
            let is_cached = |(engine, rows): (&Engine, &u64)| *rows == 1 || engine.footprint().slot_bytes() > 0;
            assert!(chain.0.iter().zip(&rows).all(is_cached), "{folder:?} split at {splits:?} computed {rows:?}");
        }
    }
}

#[test]
fn a_chain_on_a_gpu_is_bit_identical_to_one_engine() {
    if gpu::gpu().is_none() {
        return;
    }
    let checkpoint = open("qwen3-moe-dense-first");
    let chain = |splits: &[usize]| Chain::on(gpu::device(), ExecutorKind::Tuned, &checkpoint, splits, &settings(256));
    assert!(chain(&every_boundary(&checkpoint)).converse(1) == chain(&[]).converse(1));
}

#[test]
fn the_executors_can_share_a_chain() {
    for name in ["granite-moe", "qwen4-exp", "deepseek-v4", "nemotron-h-latent", "glm5-next"] {
        let checkpoint = open(name);
        let expected = Chain::new(&checkpoint, &[], 256).converse(1);
        let largest = expected.iter().fold(0.0f32, |most, logit| most.max(logit.abs()));
        let [mut tuned, mut burn] = [ExecutorKind::Tuned, ExecutorKind::Burn]
            .map(|kind| Chain::on(Device::Cpu, kind, &checkpoint, &[1], &settings(256)));
        std::mem::swap(&mut tuned.0[1], &mut burn.0[1]);
        for found in [tuned.converse(1), burn.converse(1)] {
            assert_eq!(found.len(), expected.len());
            assert!(
                found.iter().zip(&expected).all(|(found, expected)| (found - expected).abs() <= 1e-4 * largest),
                "{name}"
            );
        }
    }
}

#[test]
fn concurrent_sequences_and_predictions_change_no_bit() {
    let checkpoint = open("qwen2-moe-windows");
    let whole = Chain::new(&checkpoint, &[], 256);
    let settings = EngineSettings { measure_recall: true, ..settings(1024) };
    let chain = Chain::on(Device::Cpu, ExecutorKind::Tuned, &checkpoint, &[2], &settings);
    thread::scope(|scope| {
        for salt in [1, 1, 2, 3] {
            let (chain, expected) = (&chain, whole.converse(salt));
            scope.spawn(move || assert!(chain.converse(salt) == expected));
        }
    });
}

#[test]
fn only_the_stage_that_lost_its_pages_computes_them_again() {
    let checkpoint = open("qwen2-moe-windows");
    let (tokens, stages) = (tokens(70, 1), checkpoint.spec().layers().len());
    let (expected, chain) =
        (reference(&checkpoint, &tokens), Chain::new(&checkpoint, &every_boundary(&checkpoint), 128));
    let mut route = chain.open();
    advance(&mut route, 0, &tokens[..50], Want::Nothing);
    for lost in 0..2 * stages {
        let (engine, at) = (&chain.0[lost % stages], 50 + lost);
        block_on(engine.resize_kv(128)).unwrap();
        // In the first pass over the stages, the session is only evicted. In the second it is also replaced, as in a
        // failover.
        if lost >= stages {
            route.sessions[lost - stages] = engine.open_stage(128, 0).unwrap();
        }
        let (logits, rows) = chain.counting(|| advance(&mut route, at, &tokens[at..=at], Want::Last));
        assert!(logits == expected[at]);
        // After an eviction, the earlier stages have already computed the new token. They roll it back, and so may
        // recompute a few rows.
        let is_right = |(stage, rows): (usize, &u64)| match stage == lost % stages {
            true => *rows == at as u64 + 1,
            false => *rows == 1 || (stage < lost && lost < stages && *rows <= 5),
        };
        assert!(rows.iter().enumerate().all(is_right), "{rows:?} at {at}");
    }
    assert_eq!(route.evictions, stages - 1, "the first stage recomputes by itself");
}

#[test]
fn a_later_stage_keys_its_cache_by_lineage() {
    let checkpoint = open("mixtral");
    let (chain, prompt) = (Chain::new(&checkpoint, &[1], 256), tokens(41, 1));
    let (exact, rows) = chain.prefill(&prompt);
    assert_eq!(rows, [41, 41]);

    // A replica of the first stage has the same lineage, unless its precision differs.
    for (precision, computed) in [(Precision::Exact, 1), (Precision::Q4, 41)] {
        let replica = Chain(vec![Chain::new(&checkpoint, &[1], 256).0.remove(0), chain.0[1].clone()]);
        let id = ExpertId { layer: 0, index: 0 };
        block_on(replica.0[0].load_expert_tensors(id, checkpoint.expert(id).sliced(precision).unwrap())).unwrap();
        let (logits, rows) = replica.prefill(&prompt);
        assert_eq!((rows, logits == exact), (vec![41, computed], precision == Precision::Exact));
    }

    // Loading an expert outside the stage's own layers does not change its rows, so the caches stay valid.
    let foreign = ExpertId { layer: 1, index: 0 };
    block_on(chain.0[0].load_expert_tensors(foreign, checkpoint.expert(foreign))).unwrap();
    assert!(chain.prefill(&prompt) == (exact, vec![1, 1]));
}

#[test]
fn rows_of_mixed_origin_are_cached_on_no_later_stage() {
    let checkpoint = open("qwen2-moe-windows");
    let (chain, tokens) = (Chain::new(&checkpoint, &[1, 2], 256), tokens(30, 1));
    let mut route = chain.open();
    advance(&mut route, 0, &tokens[..10], Want::Nothing);
    let id = ExpertId { layer: 0, index: 0 };
    assert!(block_on(chain.0[0].drop_expert(id)).unwrap());
    block_on(chain.0[0].load_expert_tensors(id, checkpoint.expert(id).sliced(Precision::Q8).unwrap())).unwrap();
    (10..30).for_each(|at| _ = advance(&mut route, at, &tokens[at..=at], Want::Nothing));
    assert!(route.sessions.iter().all(|session| session.lineage() == Lineage::UNCACHEABLE));
    drop(route);
    for engine in &chain.0 {
        // Wait for two jobs, after which the engine has freed the dropped session's pages.
        let mut session = engine.open_stage(8, 0).unwrap();
        (0..2).for_each(|_| _ = block_on(session.resume(&[], Lineage::UNCACHEABLE)).unwrap());
        assert_eq!(engine.activity().pages_cached, 2, "only pages from before the change are cached");
    }
}

#[test]
fn a_live_session_is_resumed_with_its_partial_page_and_shares_its_full_ones() {
    let checkpoint = open("mixtral");
    let (chain, tokens) = (Chain::new(&checkpoint, &[1], 256), tokens(12, 1));
    let [mut first, mut last] = [0, 1].map(|stage| chain.0[stage].open_stage(64, 0).unwrap());
    let ran = block_on(first.run(0, &tokens[..11], None, Lineage::TOKENS, Want::Last)).unwrap();
    block_on(last.run(0, &tokens[..11], Some(ran.rows.clone()), ran.lineage, Want::Last)).unwrap();
    let resume = |session: &mut StageSession, count: usize| {
        let resumed = block_on(session.resume(&tokens[..count], ran.lineage)).unwrap();
        assert_eq!((session.tokens(), resumed.origin.precisions), (&tokens[..resumed.held], [Precision::Exact].into()));
        (resumed.held, resumed.cached)
    };
    assert_eq!([resume(&mut last, 12), resume(&mut last, 10)], [(11, 0), (10, 0)]);

    let (mut other, width) = (chain.0[0].open_stage(64, 0).unwrap(), checkpoint.spec().hidden_size());
    assert_eq!((resume(&mut other, 11), other.lineage()), ((8, 8), ran.lineage));
    assert!(block_on(other.saved(3..8)).unwrap() == ran.rows[3 * width..8 * width]);

    // A rollback into a cached page fails: the page is read-only, and the stage lacks the input to recompute its
    // earlier rows.
    let row = Some(ran.rows[6 * width..7 * width].to_vec());
    assert_matches!(block_on(last.run(6, &tokens[6..7], row, ran.lineage, Want::Last)), Err(StageError::Evicted));
    assert_eq!(resume(&mut last, 6), (4, 0));
    block_on(chain.0[0].resize_kv(128)).unwrap();
    assert_matches!(block_on(first.saved(0..1)), Err(StageError::Evicted));
}

#[test]
fn a_single_row_reports_the_routes_of_its_stage() {
    let checkpoint = open("mixtral");
    let mut whole = Chain::new(&checkpoint, &[], 128).0[0].open_session(1).unwrap();
    let (_, expected) = block_on(whole.advance_watched(&[7], Want::Last)).unwrap();
    let mut route = Chain::new(&checkpoint, &[1], 128).open();
    let first = block_on(route.sessions[0].run(0, &[7], None, Lineage::TOKENS, Want::Last)).unwrap();
    let last = block_on(route.sessions[1].run(0, &[7], Some(first.rows), first.lineage, Want::Last)).unwrap();
    assert_eq!((first.routes, last.routes), (expected[..1].to_vec(), vec![Vec::new(), expected[1].clone()]));
}

#[test]
fn a_range_is_loaded_from_the_blobs_of_its_parts() {
    let names = [
        "granite-moe",
        "mixtral",
        "llama",
        "qwen2-moe-windows",
        "qwen4-exp",
        "deepseek-v4",
        "nemotron-h-latent",
        "deepseek-v32",
        "glm5-next",
    ];
    let tied = names.map(|name| {
        let checkpoint = open(name);
        let engines = (0..checkpoint.spec().layers().len()).map(|layer| {
            let (engine, parts) = (start(&checkpoint, layer..layer + 1).unwrap(), parts(&checkpoint));
            let mut trunk = Vec::new();
            for part in parts.iter().filter(|part| range_needs(checkpoint.spec(), &engine.layers(), &part.kind)) {
                let bytes = WeightBytes::from(blob(part, &checkpoint));
                match part.expert() {
                    Some(id) => block_on(engine.load_expert(id, bytes)).unwrap(),
                    None => trunk.push(bytes),
                }
            }
            block_on(engine.load_trunk(trunk)).unwrap();
            engine
        });
        assert!(
            Chain(engines.collect()).prefill(&tokens(9, 1)).0 == reference(&checkpoint, &tokens(9, 1))[8],
            "{name}"
        );
        checkpoint.spec().tie_word_embeddings()
    });
    assert!(tied.contains(&true) && tied.contains(&false));
}

#[test]
fn any_engine_serves_experts_of_any_layer() {
    let checkpoint = open("mixtral");
    let rows: Vec<f32> = (0..2 * checkpoint.spec().hidden_size()).map(|index| (index % 7) as f32 - 3.0).collect();
    let call = |engine: &Engine| block_on(engine.run_experts(1, rows.clone(), vec![(0, vec![0, 1]), (2, vec![1])]));
    let expected = call(&Chain::new(&checkpoint, &[], 128).0[0]).unwrap();
    let bare = start(&checkpoint, 0..0).unwrap();
    for engine in [&bare, &Chain::new(&checkpoint, &[1], 128).0[0]] {
        check_refused(call(engine), "is not held here");
        for id in checkpoint.spec().experts().filter(|id| id.layer == 1) {
            block_on(engine.load_expert_tensors(id, checkpoint.expert(id))).unwrap();
        }
        assert!(call(engine).unwrap() == expected);
    }
    block_on(bare.resize_kv(64)).unwrap();
    assert_eq!((bare.kv_tokens(), bare.memory().kv_bytes_reserved, bare.footprint().trunk_bytes), (0, 0, 0));
    assert!(block_on(bare.measure_speed()).unwrap().rows_s.is_normal());
    check_refused(block_on(bare.load_trunk_tensors(checkpoint.trunk())), "without layers takes no trunk");
    check_refused(bare.open_stage(1, 0), "the trunk is not loaded");
}

#[test]
fn a_shutdown_frees_an_engine_whose_handles_remain() {
    let checkpoint = open("mixtral");
    let chain = Chain::new(&checkpoint, &[1], 128);
    let (engine, mut route) = (&chain.0[0], chain.open());
    advance(&mut route, 0, &[1, 2], Want::Last);
    // A request waits while there is no trunk.
    block_on(engine.unload_trunk()).unwrap();
    thread::scope(|scope| {
        let waiting = scope.spawn(|| block_on(route.sessions[0].run(2, &[3], None, Lineage::TOKENS, Want::Last)));
        block_on(engine.shut_down());
        assert_matches!(waiting.join().unwrap(), Err(StageError::Engine(EngineError::Stopped)));
    });
    assert!(engine.is_stopped() && engine.fault().is_none() && engine.held().is_empty());
    assert_eq!(engine.memory(), Ledger::default());
    assert_matches!(engine.open_stage(1, 0), Err(EngineError::Stopped));
    assert_matches!(block_on(engine.measure_speed()), Err(EngineError::Stopped));
    block_on(engine.shut_down());
}

#[test]
fn an_engine_loads_only_its_layers() {
    let checkpoint = open("qwen2-moe-windows");
    let (whole, chain) = (Chain::new(&checkpoint, &[], 128).0[0].memory(), Chain::new(&checkpoint, &[1], 128));
    let sum = |of: fn(Ledger) -> u64| chain.0.iter().map(|engine| of(engine.memory())).sum::<u64>();
    let spec = checkpoint.spec();
    let table = spec.vocab_size() * spec.hidden_size() * spec.dtype().size();
    let twice = if spec.tie_word_embeddings() { table as u64 } else { 0 };
    assert_eq!(sum(|ledger| ledger.trunk_bytes), whole.trunk_bytes + twice);
    assert_eq!(sum(|ledger| ledger.expert_bytes), whole.expert_bytes);
    let saved_rows = 128 * 4 * spec.hidden_size() as u64;
    assert_eq!(sum(|ledger| ledger.kv_bytes_reserved), whole.kv_bytes_reserved + saved_rows);
    for engine in &chain.0 {
        assert!(engine.held().keys().all(|id| engine.layers().contains(&id.layer.into())));
        assert_eq!(engine.memory().trunk_bytes, engine.footprint().trunk_bytes);
        assert_eq!(engine.memory().kv_bytes_reserved, engine.footprint().kv_bytes(settings(128).kv, 128));
    }
}

#[track_caller]
fn check_refused<T: std::fmt::Debug>(result: Result<T, impl std::error::Error>, cause: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(cause), "{error}");
}

#[test]
fn bad_ranges_and_inputs_are_refused_by_name() {
    let checkpoint = open("mixtral-window");
    let start = |layers| start(&checkpoint, layers);
    for layers in [1..1, 1..3, Range { start: 2, end: 1 }] {
        check_refused(start(layers.clone()), &format!("layers {layers:?} are not a non-empty range within 0..2"));
    }
    check_refused(block_on(start(1..2).unwrap().load_trunk_tensors(checkpoint.trunk())), "model.");

    let (chain, d) = (Chain::new(&checkpoint, &[1], 128), checkpoint.spec().hidden_size());
    check_refused(chain.0[0].open_session(1), "layers 0..1 are only a part of the model");
    check_refused(chain.0[1].open_stage(129, 0), "129 tokens of cache are needed");
    let mut route = chain.open();
    let [first, last] = &mut route.sessions[..] else { panic!("expected two stages") };
    let run = |session: &mut StageSession, position, tokens: &[u32], rows| {
        block_on(session.run(position, tokens, rows, Lineage(7), Want::Last))
    };
    check_refused(run(first, 0, &[1], Some(vec![0.5; d])), "take tokens, not hidden rows");
    check_refused(run(last, 0, &[1], None), "layers 1..2 take hidden rows");
    check_refused(run(last, 0, &[1, 2], Some(vec![0.5; d])), "values are not 2 hidden rows");
    check_refused(run(last, 0, &[1, 2], Some([vec![0.5; d], vec![f32::NAN; d]].concat())), "hidden row 1 contains NaN");
    check_refused(run(last, 5, &[1], Some(vec![0.5; d])), "only 0 are in use");
    check_refused(run(first, 0, &[], None), "no tokens");
    check_refused(run(first, 0, &[1; 129], None), "129 more tokens do not fit");
    check_refused(block_on(last.resume(&[u32::MAX], Lineage(7))), "outside the vocabulary");
    check_refused(block_on(first.saved(0..1)), "not within the 0 held");
    check_refused(block_on(last.saved(0..0)), "save no rows");
    assert_eq!(
        advance(&mut route, 0, &[1], Want::Last).len(),
        checkpoint.spec().vocab_size(),
        "refused calls leave the sessions usable"
    );
}

#[test]
fn a_dense_engine_measures_its_speed_and_routes_nothing() {
    let settings = EngineSettings { measure_recall: true, ..settings(128) };
    let engine = &Chain::on(Device::Cpu, ExecutorKind::Tuned, &open("llama"), &[], &settings).0[0];
    let speed = block_on(engine.measure_speed()).unwrap();
    assert!(speed.bytes_s.iter().chain([&speed.rows_s]).all(|rate| rate.is_normal()), "{speed:?}");
    let mut session = engine.open_session(50).unwrap();
    let (advanced, routes) = block_on(session.advance_watched(&tokens(50, 1), Want::Last)).unwrap();
    assert_eq!((advanced.logits.len(), advanced.pairs_here), (engine.spec().vocab_size(), 0));
    assert!(routes.iter().all(Vec::is_empty) && engine.take_routed_rows().rows.iter().all(Vec::is_empty));
    assert_eq!((engine.speed(), engine.offload_stats().recall), (Some(speed), Vec::new()));
}
