//! Families with recurrent, latent or mixed caches. With the tuned executor, results are bit-identical to a single
//! pass, however a sequence is chunked, cached, predicted, repeated or split over stages.

use std::{assert_matches, fs, path::Path, thread};

use coel_kernels::kv::KvPrecision;
use coel_model::{
    nn::batch::Want,
    offload::trained::PredictorMode,
    serve::{
        block_on::block_on, device_name::Device, engine::Engine, error::EngineError, lineage::Lineage,
        options::EngineSettings, session::Session, setup::ExecutorKind,
    },
};
use coel_weights::{checkpoint::Checkpoint, config::LayerSpec};
use serde_json::Value;

use crate::{
    families::family,
    stages::{Chain, Route, advance, every_boundary, tokens},
    whole::{load_paged, loaded_engine},
};

const LENGTH: usize = 90;

/// A golden checkpoint, with the logits of [`LENGTH`] tokens computed in one pass.
struct Case {
    name: String,
    checkpoint: Checkpoint,
    tokens: Vec<u32>,
    logits: Vec<f32>,
}

fn settings() -> EngineSettings {
    EngineSettings { kv_tokens: 512, threads: 1, ..EngineSettings::default() }
}

fn start(checkpoint: &Checkpoint, settings: EngineSettings, executor: ExecutorKind) -> Engine {
    loaded_engine(Device::Cpu, checkpoint, EngineSettings { executor, ..settings })
}

fn last(session: &mut Session, tokens: &[u32]) -> Vec<f32> {
    block_on(session.advance(tokens, Want::Last)).unwrap().logits
}

/// The checkpoints with a layer for which `has` is true.
pub fn checkpoints(has: impl Fn(&LayerSpec) -> bool) -> Vec<(String, Checkpoint)> {
    let folders = fs::read_dir(family("")).unwrap().map(Result::unwrap).filter(|entry| entry.path().is_dir());
    let opened =
        folders.map(|entry| (entry.file_name().into_string().unwrap(), Checkpoint::open(&entry.path()).unwrap()));
    let mut found: Vec<_> = opened.filter(|(_, checkpoint)| checkpoint.spec().layers().iter().any(&has)).collect();
    found.sort_by(|a, b| a.0.cmp(&b.0));
    assert!(!found.is_empty());
    found
}

/// Whether the layer summarizes earlier tokens, in recurrent state or in pooled rows.
fn has_state(layer: &LayerSpec) -> bool {
    layer.delta_net().is_some() || layer.pools().next().is_some()
}

impl Case {
    fn all(has: impl Fn(&LayerSpec) -> bool) -> impl Iterator<Item = Self> {
        checkpoints(has).into_iter().map(|(name, checkpoint)| {
            let (tokens, engine) = (tokens(LENGTH, 1), start(&checkpoint, settings(), ExecutorKind::Tuned));
            let logits = block_on(engine.open_session(LENGTH).unwrap().advance(&tokens, Want::All)).unwrap().logits;
            Self { name, checkpoint, tokens, logits }
        })
    }

    fn new_families() -> impl Iterator<Item = Self> {
        Self::all(|layer| !layer.is_plain())
    }

    fn engine(&self, settings: EngineSettings) -> Engine {
        start(&self.checkpoint, settings, ExecutorKind::Tuned)
    }

    /// The logits after the first `end` tokens.
    fn after(&self, end: usize) -> &[f32] {
        self.logits.chunks(self.logits.len() / LENGTH).nth(end - 1).unwrap()
    }

    /// Advances a session to each of `ends` in turn, and compares the logits.
    #[track_caller]
    fn check(&self, session: &mut Session, ends: impl IntoIterator<Item = usize>) {
        for end in ends {
            let past = session.used();
            assert!(last(session, &self.tokens[past..end]) == self.after(end), "{}, tokens {past}..{end}", self.name);
        }
    }
}

#[test]
fn chunks_batches_and_the_prefix_cache_change_no_bit() {
    for case in Case::new_families() {
        let engine = case.engine(settings());
        case.check(&mut engine.open_session(LENGTH).unwrap(), [85]);
        let (mut session, rows) = (engine.open_session(LENGTH).unwrap(), engine.activity().rows);
        case.check(&mut session, [86]);
        assert_eq!(engine.activity().rows - rows, 86 - 64, "{}: two pages are cached", case.name);
        block_on(engine.resize_kv(256)).unwrap();
        case.check(&mut session, [87]);

        // Run more sessions than there are state slots for, in chunks shorter than the convolution kernel.
        let engine = case.engine(EngineSettings { kv_tokens: 256, page_tokens: 4, rows_max: 19, ..settings() });
        thread::scope(|scope| {
            for first in 1..=4 {
                let (case, mut session) = (&case, engine.open_session(LENGTH).unwrap());
                scope.spawn(move || case.check(&mut session, [first, first + 2, 50 + first, 55, 56]));
            }
        });
    }
}

#[test]
fn reserved_cache_memory_matches_the_footprint() {
    for (name, checkpoint) in checkpoints(|layer| !layer.is_plain()) {
        let (spec, kv) = (checkpoint.spec(), KvPrecision::F32);
        for (index, layer) in spec.layers().iter().enumerate() {
            let settings = EngineSettings { layers: Some(index..index + 1), kv_tokens: 4096, kv, ..settings() };
            let engine = Engine::launch(Device::Cpu, spec.clone(), settings).unwrap();
            let footprint = engine.footprint();
            assert_eq!(engine.memory().kv_bytes_reserved, footprint.kv_bytes(kv, 4096), "{name}, layer {index}");
            assert_eq!(footprint.state_bytes(4096), 12 * 4 * layer.state_per_sequence() as u64);
            if let Some(latent) = layer.latent() {
                let per_token = footprint.kv_bytes_per_token(kv) - footprint.saved_row_bytes();
                let key =
                    layer.indexer().map_or(0, |indexer| match (kv.row_bytes(indexer.keys.width), indexer.keys.block) {
                        (row, 1) => row,
                        // A block's values and gates wait in a pool of one page in 32.
                        (row, block) => row / block + 2 * row / 32,
                    });
                let expected = (kv.row_bytes(latent.row_width()) + key) as u64;
                assert_eq!(per_token, expected, "{name} caches one row, and its indexer's keys");
            }
        }
    }
}

/// While a layer waits for its experts, lookahead runs the next layer on incomplete rows.
#[test]
fn prefetching_from_disk_does_not_advance_the_state() {
    for case in Case::new_families().filter(|case| case.checkpoint.spec().sparse_layers().count() > 1) {
        let checkpoint = &case.checkpoint;
        let settings = EngineSettings {
            disk_cache_bytes: 128 << 10,
            predictor: PredictorMode::Lookahead,
            measure_recall: true,
            ..settings()
        };
        let engine = Engine::launch(Device::Cpu, checkpoint.spec().clone(), settings).unwrap();
        load_paged(&engine, checkpoint);
        case.check(&mut engine.open_session(LENGTH).unwrap(), 60..70);
        let stats = engine.offload_stats();
        assert!(stats.misses > 0 && !stats.recall.is_empty(), "{}: {stats:?}", case.name);
    }
}

/// The batch fails only after running every mixer, because the missing experts are in the last layer.
#[test]
fn a_failed_step_can_be_retried() {
    for case in Case::all(|layer| has_state(layer) && layer.experts().is_some()) {
        let (engine, spec) = (case.engine(settings()), case.checkpoint.spec());
        let mut session = engine.open_session(LENGTH).unwrap();
        case.check(&mut session, [20]);
        let lost = || spec.experts().filter(|id| usize::from(id.layer) + 1 == spec.num_hidden_layers());
        lost().for_each(|id| assert!(block_on(engine.drop_expert(id)).unwrap()));
        let failed = block_on(session.advance(&case.tokens[20..23], Want::Last));
        assert_matches!(failed, Err(EngineError::NotHeld(_)));
        lost().for_each(|id| block_on(engine.load_expert_tensors(id, case.checkpoint.expert(id))).unwrap());
        let rows = engine.activity().rows;
        case.check(&mut session, [23, 24]);
        assert_eq!(engine.activity().rows - rows, 4, "nothing is recomputed");
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn truncating_rolls_back_the_state() {
    for case in Case::new_families() {
        for executor in [ExecutorKind::Tuned, ExecutorKind::Burn] {
            let mut session = start(&case.checkpoint, settings(), executor).open_session(128).unwrap();
            last(&mut session, &case.tokens[..83]);
            // The truncation points are: the start of the last batch, one token earlier, a page with a snapshot, a
            // position before any snapshot, and 0.
            for kept in [83, 82, 70, 40, 0] {
                last(&mut session, &[7, 8, 9]);
                session.truncate(kept).unwrap();
                let (found, expected) = (last(&mut session, &case.tokens[kept..=kept]), case.after(kept + 1));
                let largest = expected.iter().fold(0.0f32, |most, logit| most.max(logit.abs()));
                let limit = if executor == ExecutorKind::Tuned { 0.0 } else { 1e-4 * largest };
                let is_close = found.iter().zip(expected).all(|(found, expected)| (found - expected).abs() <= limit);
                assert!(is_close, "{} on {executor}, truncated to {kept}", case.name);
            }
        }
    }
}

/// After a failover, the surviving stages have already computed the token that is sent again.
#[test]
fn surviving_stages_repeat_one_step_while_a_lost_one_is_rebuilt() {
    for case in Case::new_families() {
        let splits = every_boundary(&case.checkpoint);
        let chain = Chain::on(Device::Cpu, ExecutorKind::Tuned, &case.checkpoint, &splits, &settings());
        let mut route = chain.open();
        advance(&mut route, 0, &case.tokens[..70], Want::Last);
        for (lost, engine) in chain.0.iter().enumerate() {
            let (at, token) = (70 + lost, &case.tokens[70 + lost..][..1]);
            assert!(advance(&mut route, at, token, Want::Last) == case.after(at + 1), "{}", case.name);
            block_on(engine.resize_kv(512)).unwrap();
            let (logits, rows) = chain.counting(|| advance(&mut route, at, token, Want::Last));
            assert!(logits == case.after(at + 1), "{} lost stage {lost}", case.name);
            let expected = (0..rows.len()).map(|stage| if stage == lost { at as u64 + 1 } else { 1 });
            assert_eq!(rows, Vec::from_iter(expected), "{} lost stage {lost}", case.name);
        }
    }
}

/// A standby is primed with the output rows of the earlier stages. These come from the stages' prefix caches, while the
/// request is still running on them.
#[test]
fn a_running_session_offers_its_last_page_to_a_standby() {
    for case in Case::all(has_state) {
        let chain = Chain::on(Device::Cpu, ExecutorKind::Tuned, &case.checkpoint, &[1], &settings());
        let mut route = chain.open();
        advance(&mut route, 0, &case.tokens[..60], Want::Last);
        (60..70).for_each(|at| _ = advance(&mut route, at, &case.tokens[at..=at], Want::Last));
        let mut priming = chain.0[0].open_stage(64, u64::MAX).unwrap();
        assert_eq!(block_on(priming.resume(&case.tokens[..64], Lineage::TOKENS)).unwrap().held, 64);
        assert!(block_on(priming.saved(0..64)).unwrap() == block_on(route.sessions[0].saved(0..64)).unwrap());
    }
}

/// A copy of a golden checkpoint with a context of 8,192 tokens.
fn with_long_context(name: &str, folder: &Path) -> Checkpoint {
    for file in fs::read_dir(family(name)).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), folder.join(file.file_name())).unwrap();
    }
    let mut config: Value = serde_json::from_slice(&fs::read(folder.join("config.json")).unwrap()).unwrap();
    let text = if config.get("text_config").is_some() { &mut config["text_config"] } else { &mut config };
    text["max_position_embeddings"] = 8192.into();
    fs::write(folder.join("config.json"), config.to_string()).unwrap();
    Checkpoint::open(folder).unwrap()
}

/// The reply is long enough to overflow the 17-page pools of the short sliding windows.
#[test]
fn side_caches_keep_the_end_of_a_prompt_after_a_long_reply() {
    for name in ["qwen4-exp", "deepseek-v4"] {
        let folder = tempfile::tempdir().unwrap();
        let (checkpoint, settings) =
            (with_long_context(name, folder.path()), EngineSettings { kv_tokens: 1280, ..settings() });
        let [engine, uncached] = [(); 2].map(|()| start(&checkpoint, settings.clone(), ExecutorKind::Tuned));
        let (prompt, mut session) = (tokens(150, 1), engine.open_session(900).unwrap());
        last(&mut session, &prompt);
        tokens(640, 2).chunks(8).for_each(|tokens| _ = last(&mut session, tokens));
        drop(session);
        let next = [&prompt[..147], &tokens(20, 3)].concat();
        let turn = block_on(engine.open_session(200).unwrap().advance(&next, Want::Last)).unwrap();
        assert_eq!(turn.cached_tokens, 128, "{name}");
        assert!(turn.logits == last(&mut uncached.open_session(200).unwrap(), &next), "{name}");
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn the_second_turn_of_a_4k_chat_recomputes_at_most_256_tokens() {
    let folder = tempfile::tempdir().unwrap();
    let checkpoint = with_long_context("qwen3_5-moe", folder.path());
    let settings = EngineSettings { kv_tokens: 8160, ..settings() };
    let (prompt, reply, question) = (tokens(3700, 1), tokens(300, 2), tokens(40, 3));
    // The prefixes that three kinds of second turn reuse: one keeps the reply, one strips its reasoning, and one asks
    // something else.
    let olds = [[&prompt[..], &reply].concat(), prompt[..3697].to_vec(), prompt[..3500].to_vec()];
    let [whole, staged] = [&[][..], &[1]].map(|splits| {
        let chain = Chain::on(Device::Cpu, ExecutorKind::Tuned, &checkpoint, splits, &settings);
        let open = || Route::open(&chain.0, 4200, 0);
        let mut route = open();
        advance(&mut route, 0, &prompt, Want::Last);
        (prompt.len()..).zip(&reply).for_each(|(at, token)| _ = advance(&mut route, at, &[*token], Want::Last));
        drop(route);
        olds.each_ref().map(|old| {
            let (logits, rows) = chain.counting(|| advance(&mut open(), 0, &[old, &question[..]].concat(), Want::Last));
            let recomputed = rows.iter().max().unwrap() - question.len() as u64;
            println!("{} stages: {recomputed} of {} old tokens recomputed", rows.len(), old.len());
            assert!(recomputed <= 256, "{rows:?} rows after {} old tokens", old.len());
            logits
        })
    });
    let mut uncached = start(&checkpoint, settings, ExecutorKind::Tuned).open_session(4200).unwrap();
    assert!(whole == staged && whole[0] == last(&mut uncached, &[&olds[0], &question[..]].concat()));
}
