//! Compares sliding-window layers in an engine, which reuses their old pages, with a bare forward pass that keeps every
//! page.

use std::fs;

use coel_kernels::{DynKernels, cpu::CpuKernels, kv::KvPrecision};
use coel_model::{
    nn::batch::Want,
    serve::{block_on::block_on, device_name::Device, engine::Engine, options::EngineSettings, setup::ExecutorKind},
};
use coel_weights::checkpoint::Checkpoint;
use serde_json::Value;

use crate::{
    families::family,
    gpu,
    stages::tokens,
    whole::{Whole, loaded_engine},
};

/// A copy of a family's checkpoint, with a context many times longer than its sliding-window page pool can hold.
fn lengthened(name: &str) -> (Checkpoint, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let mut config: Value = serde_json::from_slice(&fs::read(family(name).join("config.json")).unwrap()).unwrap();
    config["max_position_embeddings"] = 8192.into();
    fs::write(dir.path().join("config.json"), config.to_string()).unwrap();
    fs::copy(family(name).join("model.safetensors"), dir.path().join("model.safetensors")).unwrap();
    (Checkpoint::open(dir.path()).unwrap(), dir)
}

fn start(device: Device, executor: ExecutorKind, checkpoint: &Checkpoint, settings: EngineSettings) -> Engine {
    let settings = EngineSettings { executor, threads: 1, ..settings };
    loaded_engine(device, checkpoint, settings)
}

/// The logits of every position.
fn reference(kernels: Box<dyn DynKernels>, checkpoint: &Checkpoint, tokens: &[u32]) -> Vec<f32> {
    let mut whole = Whole::with_pages(kernels, checkpoint, 32);
    let mut solo = whole.solo(tokens.len());
    tokens.chunks(256).flat_map(|tokens| whole.advance(&mut solo, tokens, Want::All, |_| {})).collect()
}

#[test]
fn a_session_longer_than_its_window_pool_matches_a_full_cache() {
    for (name, page_tokens) in [("mixtral-window", 32), ("qwen2-moe-windows", 3), ("qwen2-windows", 16)] {
        let ((checkpoint, _dir), tokens) = (lengthened(name), tokens(1200, 1));
        let expected = reference(Box::new(CpuKernels::default()), &checkpoint, &tokens);
        let vocab = checkpoint.spec().vocab_size();
        let settings =
            EngineSettings { kv_tokens: 1200, page_tokens, measure_recall: true, ..EngineSettings::default() };
        let engine = start(Device::Cpu, ExecutorKind::Tuned, &checkpoint, settings);
        let mut session = engine.open_session(1200).unwrap();
        let mut check = |from: usize, to: usize| {
            session.truncate(from).unwrap();
            let logits = block_on(session.advance(&tokens[from..to], Want::All)).unwrap().logits;
            assert!(logits == expected[from * vocab..to * vocab], "{name}: positions {from}..{to}");
        };
        check(0, 1000);
        (1000..1040).for_each(|at| check(at, at + 1));
        // Roll back to pages that are still held, then to cached ones, then to reused ones.
        [1039, 990, 100].into_iter().for_each(|from| check(from, from + 5));
        check(105, 1100);
        block_on(engine.resize_kv(1300)).unwrap();
        check(1100, 1199);
        drop(session);
        let advanced = block_on(engine.open_session(1200).unwrap().advance(&tokens, Want::Last)).unwrap();
        assert!(advanced.logits == expected[1199 * vocab..], "{name}");
        assert_eq!(advanced.cached_tokens, 1199 / page_tokens * page_tokens, "{name}");
    }
}

#[test]
fn a_gpu_reads_no_page_before_the_window() {
    let Some(kernels) = gpu::gpu() else { return };
    let ((checkpoint, _dir), tokens) = (lengthened("mixtral-window"), tokens(520, 1));
    let settings = EngineSettings { kv_tokens: 520, ..EngineSettings::default() };
    let engine = start(gpu::device(), ExecutorKind::Tuned, &checkpoint, settings);
    let logits = block_on(engine.open_session(520).unwrap().advance(&tokens, Want::All)).unwrap().logits;
    assert!(logits == reference(kernels, &checkpoint, &tokens));
}

#[test]
fn burn_reads_no_page_before_the_window() {
    let ((checkpoint, _dir), tokens) = (lengthened("qwen2-windows"), tokens(700, 1));
    let settings = EngineSettings { kv_tokens: 700, ..EngineSettings::default() };
    let engine = start(Device::Cpu, ExecutorKind::Burn, &checkpoint, settings);
    let logits = block_on(engine.open_session(700).unwrap().advance(&tokens, Want::All)).unwrap().logits;
    let expected = reference(Box::new(CpuKernels::default()), &checkpoint, &tokens);
    let largest = expected.iter().fold(0.0f32, |most, logit| most.max(logit.abs()));
    assert_eq!(logits.len(), expected.len());
    assert!(logits.iter().zip(&expected).all(|(found, expected)| (found - expected).abs() <= 1e-3 * largest));
}

#[test]
fn ledger_and_footprint_count_the_smaller_window_pool() {
    let (checkpoint, _dir) = lengthened("mixtral-window");
    let engine = start(Device::Cpu, ExecutorKind::Tuned, &checkpoint, EngineSettings::default());
    let per_token = engine.footprint().kv_bytes_per_token(KvPrecision::F32);
    // A session needs one page for the window of 7 tokens and nine for a batch. The pool has those ten and a quarter of
    // the remaining pages.
    for (tokens, stored) in [(128, 128), (8192, (10 + 246 / 4) * 32)] {
        block_on(engine.resize_kv(tokens)).unwrap();
        assert_eq!((engine.kv_tokens(), engine.memory().kv_bytes_reserved), (tokens, stored * per_token));
        assert_eq!(engine.footprint().kv_bytes(KvPrecision::F32, tokens), stored * per_token);
    }
}
