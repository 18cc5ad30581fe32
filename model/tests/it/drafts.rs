//! Tests steps with drafts: accepted rows are bit-identical to a single pass, and rejected rows have no effect.

use std::{slice, sync::Arc, thread};

use coel_common::codec::RowFormat;
use coel_model::{
    nn::batch::Want,
    offload::trained::PredictorMode,
    serve::{
        Advanced,
        block_on::block_on,
        device_name::Device,
        engine::Engine,
        expert_source::{Arrangement, ExpertOutputs, ExpertRequest, ExpertSource},
        lineage::Lineage,
        options::EngineSettings,
        setup::ExecutorKind,
        stage::StageSession,
        verify::{Verify, unverified_rows_max},
    },
};
use coel_weights::checkpoint::Checkpoint;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::{
    families::family,
    gpu,
    hybrid::checkpoints,
    stages::{Chain, every_boundary, tokens},
};

const LENGTH: usize = 64;
const PAGE_TOKENS: usize = 4;
/// A token that is not among [`tokens`].
const WRONG: u32 = 318;

fn settings() -> EngineSettings {
    EngineSettings { kv_tokens: 512, page_tokens: PAGE_TOKENS, threads: 1, ..EngineSettings::default() }
}

fn chain(checkpoint: &Checkpoint, splits: &[usize], settings: &EngineSettings) -> Vec<Engine> {
    Chain::on(Device::Cpu, ExecutorKind::Tuned, checkpoint, splits, settings).0
}

fn whole(checkpoint: &Checkpoint) -> Engine {
    chain(checkpoint, &[], &settings()).remove(0)
}

fn open(name: &str) -> Checkpoint {
    Checkpoint::open(&family(name)).unwrap()
}

fn step(sessions: &mut [StageSession], position: usize, tokens: &[u32], verify: Verify) -> Vec<Advanced> {
    let (mut rows, mut lineage, mut sampled) = (None, Lineage::TOKENS, Vec::new());
    for session in sessions {
        let step = block_on(session.verify(position, tokens, rows, lineage, verify)).unwrap();
        (rows, lineage, sampled) = (Some(step.ran.rows), step.ran.lineage, step.sampled);
    }
    sampled
}

/// A text, with the logits and routing counts of one pass over it.
struct Reference {
    name: String,
    tokens: Vec<u32>,
    logits: Vec<Vec<f32>>,
    routed: Vec<Vec<u32>>,
}

impl Reference {
    fn new(name: &str, engine: &Engine) -> Self {
        let tokens = tokens(LENGTH, 1);
        let logits = block_on(engine.open_session(LENGTH).unwrap().advance(&tokens, Want::All)).unwrap().logits;
        let logits = logits.chunks(engine.spec().vocab_size()).map(<[f32]>::to_vec).collect();
        Self { name: name.into(), tokens, logits, routed: engine.take_routed_rows().rows }
    }

    /// Decodes the text in rounds of several windows, each round with correct drafts followed by wrong ones. Returns
    /// the number of rows sent.
    fn decode(&self, engines: &[Engine], seed: u64) -> u64 {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let mut sessions: Vec<_> = engines.iter().map(|engine| engine.open_stage(100, seed).unwrap()).collect();
        let (mut held, mut sent) = (0, 0);
        while held < LENGTH {
            let right = LENGTH.min(held + random.random_range(1..14));
            let drafted = [&self.tokens[..right], &[WRONG; 9][..random.random_range(0..10)]].concat();
            let (mut position, mut verified) = (held, held + 1);
            while position < drafted.len() {
                let end = drafted.len().min(position + random.random_range(1..12));
                verified = random.random_range(verified..=right.min(position + 3));
                let verify = Verify::new(verified, end - position, None);
                let sampled = step(&mut sessions, position, &drafted[position..end], verify);
                assert_eq!(sampled.len(), end - position);
                for (row, at) in sampled.iter().zip(position..right) {
                    assert!(row.logits == self.logits[at], "{}, seed {seed}, position {at}", self.name);
                }
                position = end;
            }
            sent += drafted.len() - held;
            held = right;
            // Sometimes resume the sessions, as after a failover.
            if random.random_ratio(1, 5) {
                sessions.iter_mut().fold(Lineage::TOKENS, |upstream, session| {
                    let resumed = block_on(session.resume(&self.tokens[..held], upstream)).unwrap();
                    assert_eq!(resumed.held, held, "{}, seed {seed}", self.name);
                    resumed.lineage
                });
            }
        }
        sessions.iter_mut().for_each(|session| session.confirm(LENGTH));
        sent as u64
    }

    /// Decodes on new engines, and checks what they computed, counted and cached.
    fn check(&self, engines: &[Engine], seed: u64) {
        let (sent, case) = (self.decode(engines, seed), format!("{}, seed {seed}", self.name));
        for engine in engines {
            // The worker publishes a round's counters after its replies, so wait for two more rounds.
            let mut idle = engine.open_stage(1, 0).unwrap();
            (0..2).for_each(|_| _ = block_on(idle.resume(&[], Lineage::TOKENS)).unwrap());
            let activity = engine.activity();
            assert_eq!(
                (activity.rows, activity.pages_used, activity.pages_cached),
                (sent, 0, LENGTH / PAGE_TOKENS),
                "{case}"
            );
            assert_eq!(engine.take_routed_rows().rows[engine.layers()], self.routed[engine.layers()], "{case}");
        }
    }
}

#[test]
fn every_family_rolls_drafts_back_on_one_engine_and_on_stages() {
    for (seed, (name, checkpoint)) in (0..).zip(checkpoints(|_| true)) {
        let (reference, engine) = (Reference::new(&name, &whole(&checkpoint)), whole(&checkpoint));
        reference.check(slice::from_ref(&engine), seed);
        let next_turn = block_on(engine.open_session(LENGTH).unwrap().advance(&reference.tokens, Want::Last)).unwrap();
        assert!(next_turn.logits == reference.logits[LENGTH - 1], "{name}");
        // A limit of five rows per batch splits some windows.
        let stages = chain(&checkpoint, &every_boundary(&checkpoint), &EngineSettings { rows_max: 5, ..settings() });
        reference.check(&stages, 100 + seed);
    }
}

#[test]
fn sessions_with_drafts_share_batches() {
    for name in ["qwen3_5-moe", "gemma4", "qwen4-exp", "deepseek-v4", "nemotron-h", "glm-moe-dsa", "glm5-next"] {
        let engines = &[whole(&open(name))];
        let reference = &Reference::new(name, &engines[0]);
        thread::scope(|scope| (0..3).for_each(|seed| _ = scope.spawn(move || reference.decode(engines, seed))));
    }
}

#[test]
fn drafts_survive_the_loss_of_their_pages_and_leave_a_cached_prefix() {
    for (name, cached) in [
        ("qwen3_5-moe", 36),
        ("mixtral-window", 40),
        ("qwen4-exp", 36),
        ("deepseek-v4", 40),
        ("nemotron-h", 36),
        ("glm-moe-dsa", 40),
    ] {
        let engine = whole(&open(name));
        let Reference { tokens, logits, .. } = Reference::new(name, &engine);
        let mut session = engine.open_session(LENGTH).unwrap();
        for (position, end, verified) in [(0, 30, 22), (30, 40, 22), (39, 50, 40)] {
            if position == 30 {
                block_on(engine.resize_kv(512)).unwrap();
            }
            let step = block_on(session.verify(position, &tokens[position..end], Verify::new(verified, 9, None)));
            assert!(
                step.unwrap().sampled.iter().map(|row| &row.logits).eq(&logits[end - 9..end]),
                "{name}, up to {end}"
            );
        }
        assert_eq!(session.take_decoded_routes().last().unwrap().len(), 40 - 21);
        drop(session);
        // The drafts were correct but never confirmed, so their pages must not be in the prefix cache.
        let next = block_on(engine.open_session(LENGTH).unwrap().advance(&tokens, Want::Last)).unwrap();
        assert_eq!(next.cached_tokens, cached, "{name}");
        assert!(next.logits == logits[LENGTH - 1], "{name}");
    }
}

struct Peer {
    host: Engine,
    is_batch_invariant: bool,
}

impl ExpertSource for Peer {
    fn ask(&self, ExpertRequest { call, reply }: ExpertRequest) {
        let sums = block_on(self.host.sum_experts(call, RowFormat::F32)).unwrap().sums;
        reply.answer(Ok(ExpertOutputs { sums, shares: Vec::new() }));
    }

    fn arrangement(&self) -> Arrangement {
        Arrangement::default()
    }

    fn is_batch_invariant(&self) -> bool {
        self.is_batch_invariant
    }
}

/// To prefetch experts, lookahead runs the next layer on incomplete rows. Those rows must not stay in the journal.
#[test]
fn drafts_work_with_experts_on_disk_and_on_a_peer() {
    [
        "qwen3_5-moe",
        "qwen3-next",
        "qwen3-vl-moe",
        "kimi-k2",
        "minimax-m2",
        "qwen4-exp",
        "deepseek-v4",
        "nemotron-h",
        "nemotron-h-latent",
        "glm-moe-dsa",
        "glm5-next",
    ]
    .into_iter()
    .for_each(check_offloaded);
}

fn check_offloaded(name: &str) {
    let checkpoint = open(name);
    let host = whole(&checkpoint);
    let settings = EngineSettings {
        disk_cache_bytes: 128 << 10,
        predictor: PredictorMode::Lookahead,
        measure_recall: true,
        ..settings()
    };
    let home = chain(&checkpoint, &[], &settings).remove(0);
    home.set_source(Arc::new(Peer { host: host.clone(), is_batch_invariant: false }));
    assert!(home.is_batch_invariant(), "the engine makes no remote calls");
    for id in checkpoint.spec().experts() {
        match id.index % 2 {
            0 => block_on(home.load_expert_tensors_on_disk(id, checkpoint.expert(id))).unwrap(),
            _ => assert!(block_on(home.drop_expert(id)).unwrap()),
        }
    }
    assert!(!home.is_batch_invariant());
    home.set_source(Arc::new(Peer { host: host.clone(), is_batch_invariant: true }));
    assert!(home.is_batch_invariant());
    Reference::new(name, &host).check(slice::from_ref(&home), 0);
    assert!(home.offload_stats().misses > 0);
}

#[test]
fn a_gpu_replays_recurrent_state_and_shortlists_each_row() {
    if gpu::gpu().is_none() {
        return;
    }
    let engines = Chain::on(gpu::device(), ExecutorKind::Tuned, &open("qwen3_5-moe"), &[], &settings()).0;
    let reference = Reference::new("on a GPU", &engines[0]);
    reference.decode(&engines, 0);
    let mut sessions = [engines[0].open_stage(9, 0).unwrap()];
    let sampled = step(&mut sessions, 0, &reference.tokens[..9], Verify::new(6, 4, Some(2)));
    assert_eq!(sampled.len(), 4);
    for (row, all) in sampled.into_iter().zip(&reference.logits[5..]) {
        assert!(row.shortlist.unwrap().iter().map(|token| all[*token as usize]).eq(row.logits));
    }
}

#[test]
fn bad_steps_are_refused_and_change_nothing() {
    let checkpoint = open("qwen3_5-moe");
    let engine = Chain::on(Device::Cpu, ExecutorKind::Burn, &checkpoint, &[], &settings()).0.remove(0);
    assert!(!engine.is_batch_invariant());
    let (mut session, most) = (engine.open_session(100).unwrap(), unverified_rows_max(engine.spec()));
    block_on(session.verify(0, &[1, 2, 3], Verify::new(3, 1, None))).unwrap();
    for (position, rows, verified, sampled, why) in [
        (2, most + 2, 3, 1, "33 unverified tokens"),
        (2, 2, 4, 3, "3 sampled rows"),
        (2, 2, 3, 2, "the burn executor"),
        (4, 1, 5, 1, "only 3 are in use"),
    ] {
        let error =
            block_on(session.verify(position, &tokens(rows, 0), Verify::new(verified, sampled, None))).unwrap_err();
        assert!(error.to_string().contains(why) && session.used() == 3, "{error}");
    }
}
