//! Tests disk offload: bit-identical results, the memory budget, and unreadable files.

use std::{
    fs,
    path::{Path, PathBuf},
};

use coel_model::{
    nn::batch::Want,
    offload::{OffloadError, predict::Predictor, trained::PredictorMode},
    serve::{block_on::block_on, device_name::Device, engine::Engine, error::EngineError, options::EngineSettings},
    system::guest::Yields,
    text::tokenizer::Tokenizer,
};
use coel_weights::{
    checkpoint::Checkpoint, folder::ModelFolder, layout::ExpertId, memory::ReadError, slices::Precision,
    slicing::slice_checkpoint,
};

use crate::whole::{checkpoint, load_paged};

/// The largest disk cache buffer of one expert of the bundled model: three page-aligned runs.
const EXPERT: u64 = 3 * (96 * 256 * 2 + 2 * 4096);

fn start(checkpoint: &Checkpoint, disk_cache_bytes: u64) -> Engine {
    start_with(checkpoint, EngineSettings { disk_cache_bytes, ..EngineSettings::default() })
}

fn start_with(checkpoint: &Checkpoint, settings: EngineSettings) -> Engine {
    let settings = EngineSettings {
        kv_tokens: 2048,
        page_tokens: 16,
        yields: Yields::Always,
        predictor: PredictorMode::Lookahead,
        ..settings
    };
    Engine::launch(Device::Cpu, checkpoint.spec().clone(), settings).expect("the CPU is always available")
}

/// An engine with everything in memory.
fn whole(checkpoint: &Checkpoint) -> Engine {
    let engine = start(checkpoint, 0);
    block_on(engine.load_checkpoint(checkpoint)).unwrap();
    engine
}

/// An engine with all experts on disk, and memory for `experts` of them.
fn on_disk(checkpoint: &Checkpoint, experts: u64) -> Engine {
    on_disk_with(checkpoint, experts, EngineSettings::default())
}

fn on_disk_with(checkpoint: &Checkpoint, experts: u64, settings: EngineSettings) -> Engine {
    let engine = start_with(checkpoint, EngineSettings { disk_cache_bytes: experts * EXPERT, ..settings });
    load_paged(&engine, checkpoint);
    engine
}

fn tokens(count: usize, salt: u32) -> Vec<u32> {
    (0..count as u32).map(|index| (index * index * 7 + index * 31 + salt * 97 + 3) % 4096).collect()
}

/// The logits after a prompt, then after each of `more` tokens.
fn follow(engine: &Engine, prompt: usize, more: usize, salt: u32) -> Vec<Vec<f32>> {
    let all = tokens(prompt + more, salt);
    let mut session = engine.open_session(prompt + more).unwrap();
    let mut logits = vec![block_on(session.advance(&all[..prompt], Want::Last)).unwrap().logits];
    for token in &all[prompt..] {
        logits.push(block_on(session.advance(&[*token], Want::Last)).unwrap().logits);
    }
    logits
}

#[test]
fn any_budget_gives_the_same_bits() {
    let checkpoint = checkpoint();
    let cases = [(150, 12, 1), (1, 20, 2), (9, 3, 3)];
    let expected = {
        let engine = whole(&checkpoint);
        cases.map(|(prompt, more, salt)| follow(&engine, prompt, more, salt))
    };
    // Memory for one expert, for the experts of two rows, for a third of all experts, and for nearly all of them.
    for experts in [1, 8, 40, 140] {
        let engine = on_disk(&checkpoint, experts);
        let ledger = engine.memory();
        assert_eq!((ledger.expert_bytes, ledger.disk_cache_bytes_reserved), (0, experts * EXPERT));
        assert_eq!(engine.held().len(), 6 * 24);
        for ((prompt, more, salt), expected) in cases.into_iter().zip(&expected) {
            assert!(
                follow(&engine, prompt, more, salt) == *expected,
                "{experts} experts in memory, prompt of {prompt}"
            );
        }
        let stats = engine.offload_stats();
        assert_eq!(stats.on_disk, 144, "{stats:?}");
        assert!(stats.in_memory as u64 * engine.footprint().expert_bytes <= experts * EXPERT, "{stats:?}");
        assert!(stats.misses > 0 && stats.bytes_read > 0, "{stats:?}");
        // 36 batches decode one row each. A layer's experts are predicted only if the previous layer waits for the
        // disk, so each batch predicts up to five layers.
        let pairs: u64 = stats.recall.iter().map(|layer| layer.late.pairs).sum();
        let most = (12 + 1 + 20 + 3) * 5 * 4;
        assert!(if experts == 1 { pairs == most } else { (1..=most).contains(&pairs) }, "{stats:?}");
        let [early, late] = stats.mean_recall();
        assert!(early.is_none() && late.is_some_and(|late| late > 0.6), "{stats:?}");
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn lookahead_changes_no_result() {
    let checkpoint = checkpoint();
    // Pages have 16 tokens: some sessions begin a page, others continue in the middle of one.
    let cases = [(150, 12, 1), (1, 20, 2), (15, 3, 3)];
    let run = |engine: &Engine| cases.map(|(prompt, more, salt)| follow(engine, prompt, more, salt));
    let expected = run(&whole(&checkpoint));
    // If recall is measured, prompt rows use lookahead too, in every layer, even with everything in memory.
    for lookahead in [Predictor::Off, Predictor::Attention] {
        for measure_recall in [false, true] {
            let settings = || EngineSettings { lookahead, measure_recall, ..EngineSettings::default() };
            let engine = on_disk_with(&checkpoint, 20, settings());
            assert!(run(&engine) == expected, "{lookahead:?}, measured: {measure_recall}");
            let off = lookahead == Predictor::Off;
            assert_eq!(
                engine.offload_stats().mean_recall().map(|recall| recall.is_some()),
                [!off && measure_recall, !off]
            );
            let engine = start_with(&checkpoint, settings());
            block_on(engine.load_checkpoint(&checkpoint)).unwrap();
            assert!(run(&engine) == expected, "in memory, {lookahead:?}, measured: {measure_recall}");
        }
    }
}

#[test]
fn experts_are_predicted_better_than_by_the_next_router_alone() {
    let checkpoint = checkpoint();
    let golden = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/fixture/golden"));
    let tokenizer = fs::read(golden.with_file_name("tokenizer.json")).unwrap();
    let tokenizer = Tokenizer::from_bytes(&tokenizer, None).unwrap();
    let engine = start_with(&checkpoint, EngineSettings { measure_recall: true, ..EngineSettings::default() });
    block_on(engine.load_checkpoint(&checkpoint)).unwrap();
    for file in ["encyclopedia.txt", "code.txt"] {
        let tokens = tokenizer.encode(&fs::read_to_string(golden.join(file)).unwrap(), false).unwrap();
        let mut session = engine.open_session(256).unwrap();
        block_on(session.advance_watched(&tokens[..256], Want::Nothing)).unwrap();
    }
    let stats = engine.offload_stats();
    assert_eq!(stats.recall.iter().map(|layer| layer.early.pairs).sum::<u64>(), 2 * 256 * 5 * 4);
    // For comparison, the next router alone has a recall of 0.66 before any expert output is added, and 0.76 after all
    // are.
    let [early, late] = stats.mean_recall();
    assert!(early.is_some_and(|early| early > 0.82) && late.is_none(), "{stats:?}");
}

#[test]
fn sessions_that_wait_for_the_disk_do_not_disturb_each_other() {
    let checkpoint = checkpoint();
    let cases: Vec<(usize, u32)> = vec![(120, 1), (1, 2), (30, 3), (5, 4), (64, 5)];
    let engine = whole(&checkpoint);
    let expected: Vec<_> = cases.iter().map(|(prompt, salt)| follow(&engine, *prompt, 8, *salt)).collect();
    for experts in [4, 60] {
        let engine = on_disk(&checkpoint, experts);
        let found: Vec<_> = std::thread::scope(|scope| {
            let run = |(prompt, salt): &(usize, u32)| {
                let (prompt, salt, engine) = (*prompt, *salt, &engine);
                scope.spawn(move || follow(engine, prompt, 8, salt))
            };
            let running: Vec<_> = cases.iter().map(run).collect();
            running.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert!(found == expected, "{experts} experts in memory");
    }
}

#[test]
fn peer_calls_wait_for_disk_reads() {
    let checkpoint = checkpoint();
    let rows: Vec<f32> = (0..4 * 256).map(|index| (index % 13) as f32 / 16.0 - 0.4).collect();
    let calls: Vec<(u16, Vec<u32>)> = (0..12).map(|expert| (expert * 2, vec![u32::from(expert) % 4])).collect();
    let run = |engine: &Engine| block_on(engine.run_experts(3, rows.clone(), calls.clone())).unwrap();
    let expected = run(&whole(&checkpoint));
    let engine = on_disk(&checkpoint, 3);
    assert!(run(&engine) == expected);
    assert!(run(&engine) == expected, "even with other experts in memory");
    assert!(block_on(engine.drop_expert(ExpertId { layer: 3, index: 4 })).unwrap());
    let gone = block_on(engine.run_experts(3, rows.clone(), calls.clone())).unwrap_err();
    assert!(matches!(gone, EngineError::NotHeld(ExpertId { layer: 3, index: 4 })), "{gone}");
}

#[test]
fn slices_on_disk_and_experts_that_move_between_disk_and_memory() {
    let checkpoint = checkpoint();
    let (_dir, slices) = sliced();
    let folder = ModelFolder::open(&slices).unwrap();
    let load = |precision| {
        let engine = start(&checkpoint, 0);
        block_on(engine.load_trunk_tensors(folder.trunk(Precision::Q8).unwrap())).unwrap();
        for id in folder.spec().experts() {
            block_on(engine.load_expert_tensors(id, folder.expert(id, precision).unwrap())).unwrap();
        }
        engine
    };
    let [q4, q8] = [Precision::Q4, Precision::Q8].map(|precision| follow(&load(precision), 20, 6, 1));

    let engine = start(&checkpoint, 30 * EXPERT);
    block_on(engine.load_trunk_without_embedding(folder.trunk(Precision::Q8).unwrap())).unwrap();
    let whole_trunk = load(Precision::Q4).memory().trunk_bytes;
    assert!(engine.memory().trunk_bytes < whole_trunk, "the embedding table is not in memory");
    let offload = |precision| {
        for id in folder.spec().experts() {
            block_on(engine.load_expert_tensors_on_disk(id, folder.expert(id, precision).unwrap())).unwrap();
        }
    };
    offload(Precision::Q4);
    assert!(follow(&engine, 20, 6, 1) == q4);
    assert!(engine.held().values().all(|precision| *precision == Precision::Q4));
    offload(Precision::Q8);
    assert!(follow(&engine, 20, 6, 1) == q8, "upgraded on disk");
    for id in folder.spec().experts().filter(|id| id.index % 2 == 0) {
        block_on(engine.load_expert_tensors(id, folder.expert(id, Precision::Q8).unwrap())).unwrap();
    }
    assert_eq!((engine.offload_stats().on_disk, engine.held().len()), (72, 144));
    assert!(follow(&engine, 20, 6, 1) == q8, "with half of the experts permanently in memory");
    offload(Precision::Q4);
    assert!(follow(&engine, 20, 6, 1) == q4, "after the downgrade to Q4");
}

/// The bundled model as slices, in a folder of its own.
fn sliced() -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let slices = dir.path().join("slices");
    slice_checkpoint(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/fixture")), &slices, |_, _| {}).unwrap();
    (dir, slices)
}

#[test]
fn a_missing_file_fails_only_its_requests_and_is_named_in_the_error() {
    // Use slices, so that each expert has a file of its own.
    let (_dir, slices) = sliced();
    let folder = ModelFolder::open(&slices).unwrap();
    let engine = start(&checkpoint(), 10 * EXPERT);
    block_on(engine.load_trunk_tensors(folder.trunk(Precision::Q4).unwrap())).unwrap();
    for id in folder.spec().experts() {
        block_on(engine.load_expert_tensors_on_disk(id, folder.expert(id, Precision::Q4).unwrap())).unwrap();
    }
    let expected = follow(&engine, 40, 2, 1);

    // Damage the experts of layer 2 that token 7 does not use. A longer prompt needs many of them.
    let file = |index: u16| slices.join(format!("layer.2.expert.{index}.base.safetensors"));
    let mut session = engine.open_session(1).unwrap();
    let (_, routes) = block_on(session.advance_watched(&[7], Want::Last)).unwrap();
    drop(session);
    let used: Vec<u16> = routes[2][0].iter().map(|route| route.expert).collect();
    let damaged = (0..24).filter(|index| !used.contains(index)).collect::<Vec<_>>();
    let kept: Vec<Vec<u8>> = damaged.iter().map(|index| fs::read(file(*index)).unwrap()).collect();
    for (turn, index) in damaged.iter().enumerate() {
        match turn % 2 {
            0 => fs::remove_file(file(*index)).unwrap(),
            _ => fs::File::options().write(true).open(file(*index)).unwrap().set_len(8192).unwrap(),
        }
    }
    // Other experts evict the damaged ones from memory.
    for salt in 0..8 {
        let mut session = engine.open_session(1).unwrap();
        _ = block_on(session.advance(&[salt * 50 + 11], Want::Last));
    }
    let mut session = engine.open_session(40).unwrap();
    let error = block_on(session.advance(&tokens(40, 1), Want::Last)).unwrap_err();
    let EngineError::Offload(OffloadError::Read { id, why }) = &error else { panic!("{error}") };
    assert!(id.layer == 2 && damaged.contains(&id.index), "{error}");
    assert!(matches!(why, ReadError::Io { .. } | ReadError::Truncated { .. }), "{error}");
    let name = format!("layer.2.expert.{}.base.safetensors", id.index);
    assert!(error.to_string().contains(&name), "{error}");
    drop(session);

    let mut session = engine.open_session(1).unwrap();
    block_on(session.advance(&[7], Want::Last)).expect("this token needs no damaged expert");
    drop(session);
    for (index, bytes) in damaged.iter().zip(kept) {
        fs::write(file(*index), bytes).unwrap();
    }
    // Without hashes, a file that was written may hold any weights.
    let mut session = engine.open_session(40).unwrap();
    let error = block_on(session.advance(&tokens(40, 1), Want::Last)).unwrap_err();
    assert!(matches!(error, EngineError::Offload(OffloadError::Read { why: ReadError::Changed { .. }, .. })));
    drop(session);
    for id in folder.spec().experts().filter(|id| id.layer == 2) {
        block_on(engine.load_expert_tensors_on_disk(id, folder.expert(id, Precision::Q4).unwrap())).unwrap();
    }
    assert!(follow(&engine, 40, 2, 1) == expected, "restored files can be loaded again");
}

#[test]
#[cfg_attr(windows, ignore = "moves a file that is mapped")]
fn a_failed_read_marks_every_expert_of_its_file_until_it_is_loaded_again() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["config.json", "model.safetensors"] {
        fs::copy(Path::new(env!("CARGO_MANIFEST_DIR")).join("fixture").join(name), dir.path().join(name)).unwrap();
    }
    let copy = Checkpoint::open(dir.path()).unwrap();
    let engine = on_disk(&copy, 10);
    fs::rename(dir.path().join("model.safetensors"), dir.path().join("moved")).unwrap();
    block_on(engine.open_session(1).unwrap().advance(&[7], Want::Last)).unwrap_err();
    let unreadable = engine.unreadable_experts();
    assert!(unreadable.affected.iter().copied().eq(copy.spec().experts()));
    assert!(!unreadable.failed.is_empty() && engine.failed_reads() == 1, "{unreadable:?}");

    let original = checkpoint();
    for id in unreadable.affected {
        block_on(engine.load_expert_tensors_on_disk(id, original.expert(id))).unwrap();
    }
    assert!(follow(&engine, 8, 2, 1) == follow(&whole(&original), 8, 2, 1));
    assert_eq!(engine.unreadable_experts(), Default::default());
}

#[test]
fn an_engine_that_pages_is_timed_like_one_in_memory() {
    let checkpoint = checkpoint();
    let [paged, resident] = [on_disk(&checkpoint, 10), whole(&checkpoint)].map(|engine| {
        follow(&engine, 40, 5, 1);
        let times = engine.take_times().expect("it has all of its experts");
        assert!(times.phases.iter().all(|phase| phase.micros > 0), "{times:?}");
        (times.experts, times.phases.map(|phase| phase.rows))
    });
    assert_eq!(paged, resident);
}

#[test]
fn a_benchmark_borrows_its_memory_from_the_cache() {
    let checkpoint = checkpoint();
    let engine = on_disk(&checkpoint, 40);
    let expected = follow(&engine, 40, 2, 1);
    let before = engine.offload_stats();
    block_on(engine.measure_speed()).unwrap();
    // Statistics are updated in the compute thread's next round.
    block_on(engine.set_disk_cache_bytes(40 * EXPERT)).unwrap();
    assert!(engine.offload_stats().in_memory < before.in_memory, "{before:?}");
    assert!(follow(&engine, 40, 2, 1) == expected);
}

#[test]
fn experts_that_cannot_stay_on_disk_are_refused() {
    let checkpoint = checkpoint();
    let id = ExpertId { layer: 1, index: 2 };
    let refused = |engine: &Engine, tensors| block_on(engine.load_expert_tensors_on_disk(id, tensors)).unwrap_err();
    let engine = start(&checkpoint, 8 * EXPERT);
    let sliced = checkpoint.expert(id).sliced(Precision::Q4).unwrap();
    let error = refused(&engine, sliced);
    assert!(
        matches!(&error, EngineError::Offload(OffloadError::Read { why: ReadError::NotInAFile { .. }, .. })),
        "{error}"
    );
    let error = refused(&engine, checkpoint.expert(ExpertId { layer: 1, index: 3 }));
    assert!(matches!(&error, EngineError::Load(_)), "tensors of another expert: {error}");
    let error = refused(&start(&checkpoint, 0), checkpoint.expert(id));
    assert!(matches!(&error, EngineError::Offload(OffloadError::TooSmall { budget: 0, .. })), "{error}");
    assert!(engine.held().is_empty());
}
