//! Tests CPU offload with a hardware or software GPU. The tests are skipped if `gpu()` finds no device.
//!
//! The GPU and the CPU are different kernel classes, so results are compared within a tolerance. `worker/tests`
//! compares them bit for bit within one class.

use std::fs;

use coel_model::{
    nn::batch::Want,
    offload::trained::PredictorMode,
    serve::{Advanced, block_on::block_on, device_name::Device, engine::Engine, options::EngineSettings},
    text::{model::TextModel, sequence::GenerateParams},
    tools::{
        eval::eval_reference,
        local::{
            LocalError, LocalModel,
            settings::{LocalSettings, Purpose},
        },
    },
};
use coel_weights::{checkpoint::Checkpoint, isa::Isa, layout::ExpertId, slices::Precision};

use crate::{
    families::family,
    gpu::{counts_of_a_token, device, gpu, reference_file},
    whole::{self, checkpoint, load_paged, loaded_engine},
};

/// The bytes of one expert of the bundled model, at exact precision.
const EXPERT: u64 = 3 * 96 * 256 * 2;
/// The largest disk cache buffer of the same expert: three page-aligned runs.
const EXPERT_BUFFER: u64 = EXPERT + 3 * 2 * 4096;
const EXPERTS: u64 = 6 * 24;

fn start(device_expert_bytes: Option<u64>, disk_cache_bytes: u64) -> Engine {
    let settings = EngineSettings {
        kv_tokens: 1024,
        device_expert_bytes,
        disk_cache_bytes,
        predictor: PredictorMode::Lookahead,
        ..EngineSettings::default()
    };
    Engine::launch(device(), checkpoint().spec().clone(), settings).expect("the device opened earlier")
}

/// The bundled model, with space for `experts` of its experts on the GPU.
fn with_capacity(checkpoint: &Checkpoint, experts: u64) -> Engine {
    let engine = start(Some(experts * EXPERT), 0);
    block_on(engine.load_checkpoint(checkpoint)).unwrap();
    engine
}

/// The results of a prompt of 20 tokens, then of 6 more tokens one by one.
fn follow(engine: &Engine) -> Vec<Advanced> {
    let tokens: Vec<u32> = (0..26).map(|index| (index * index * 7 + index * 31 + 100) % 4096).collect();
    let mut session = engine.open_session(26).unwrap();
    let mut advanced = vec![block_on(session.advance(&tokens[..20], Want::Last)).unwrap()];
    for token in &tokens[20..] {
        advanced.push(block_on(session.advance(&[*token], Want::Last)).unwrap());
    }
    advanced
}

#[track_caller]
fn check_close(found: &[Advanced], expected: &[Advanced], bound: f32) {
    for (found, expected) in found.iter().zip(expected) {
        let size = expected.logits.iter().fold(0.0f32, |most, value| most.max(value.abs()));
        let off = found.logits.iter().zip(&expected.logits).fold(0.0f32, |most, (a, b)| most.max((a - b).abs()));
        assert!(off <= bound * size, "error {off}, largest logit {size}");
    }
}

/// Checks that the budget holds, and that the ledger counts both memories.
#[track_caller]
fn check_budget(engine: &Engine, experts: u64) {
    let (ledger, device) = (engine.memory(), engine.offload_stats().device);
    assert_eq!(device.budget_bytes, experts * EXPERT);
    assert!(device.bytes <= device.budget_bytes, "{device:?}");
    assert_eq!(device.bytes, device.experts as u64 * EXPERT, "{device:?}");
    let promoted_for_good = device.bytes - ledger.disk_cache_bytes_promoted;
    assert_eq!(ledger.cpu_offload_bytes, ledger.expert_bytes - promoted_for_good + ledger.disk_cache_bytes_reserved);
}

fn cpu_class(precision: Precision) -> String {
    format!("cpu-{}/{precision}", Isa::best().name())
}

#[test]
fn a_third_of_the_experts_on_the_gpu_matches_the_reference() {
    if gpu().is_none() {
        return;
    }
    let engine = with_capacity(&checkpoint(), EXPERTS / 3);
    let model = LocalModel { text: TextModel::open(&checkpoint()).unwrap(), engine };
    check_budget(&model.engine, EXPERTS / 3);
    let report = eval_reference(&model, reference_file(4).path()).unwrap();
    assert!(report.max_rel_logit_error <= 1e-4, "{report:?}");
    assert_eq!((report.greedy_equal, report.greedy_total), (20, 20), "{report:?}");
    assert_eq!((report.routes_equal, report.routes_total), (960, 960), "{report:?}");
    check_budget(&model.engine, EXPERTS / 3);
    let device = model.engine.offload_stats().device;
    assert!(device.hits > 0 && device.on_cpu > 0 && device.promoted > 0, "{device:?}");
    assert!(device.bytes_promoted > (EXPERTS / 3) * EXPERT, "no uploads beyond the initial load: {device:?}");
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn a_long_prompt_streams_experts_with_few_round_trips() {
    if gpu().is_none() {
        return;
    }
    let tokens: Vec<u32> = (0..300).map(|index| (index * index * 7 + index * 31 + 100) % 4096).collect();
    let prefill = |engine: &Engine, tokens: &[u32]| {
        block_on(engine.open_session(tokens.len()).unwrap().advance(tokens, Want::Last)).unwrap()
    };
    let cpu = loaded_engine(Device::Cpu, &checkpoint(), EngineSettings::default());
    let engine = with_capacity(&checkpoint(), EXPERTS / 3);
    // The device's counts are published after a batch.
    prefill(&engine, &[1]);
    let before = engine.activity();
    let loaded = engine.offload_stats();
    check_close(&[prefill(&engine, &tokens)], &[prefill(&cpu, &tokens)], 1e-4);
    let after = engine.activity();
    assert_eq!(after.batches - before.batches, 1);
    assert!((after.device - before.device).round_trips <= 3 * 6, "{before:?} {after:?}");
    let device = engine.offload_stats().since(&loaded).device;
    assert!(device.promoted > 0 && device.on_cpu > 0 && device.hits + device.promoted <= EXPERTS, "{device:?}");
    check_budget(&engine, EXPERTS / 3);
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn long_prompts_of_other_families_match_the_cpu() {
    if gpu().is_none() {
        return;
    }
    for name in ["mixtral", "qwen3-next", "nemotron-h-latent", "deepseek-v4"] {
        // The models' own context is shorter than a batch.
        let dir = tempfile::tempdir().unwrap();
        fs::copy(family(name).join("model.safetensors"), dir.path().join("model.safetensors")).unwrap();
        let config = fs::read_to_string(family(name).join("config.json")).unwrap();
        let config = config.replace(r#""max_position_embeddings": 128"#, r#""max_position_embeddings": 512"#);
        fs::write(dir.path().join("config.json"), config).unwrap();
        let checkpoint = Checkpoint::open(dir.path()).unwrap();
        let vocab = checkpoint.spec().vocab_size() as u32;
        let tokens = Vec::from_iter((0..270).map(|index| (index * index * 7 + index * 31) % vocab));
        let prefill = |device: Device, device_expert_bytes: Option<u64>| {
            let settings = EngineSettings { kv_tokens: 2048, device_expert_bytes, ..EngineSettings::default() };
            let engine = loaded_engine(device, &checkpoint, settings);
            let advanced = block_on(engine.open_session(tokens.len()).unwrap().advance(&tokens, Want::Last)).unwrap();
            (advanced, engine)
        };
        let (expected, cpu) = prefill(Device::Cpu, None);
        let (found, engine) = prefill(device(), Some(cpu.memory().expert_bytes / 3));
        assert_eq!(engine.activity().batches, 1, "{name}");
        check_close(&[found], &[expected], 1e-4);
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn the_newer_families_match_transformers_with_a_third_on_the_gpu() {
    if gpu().is_none() {
        return;
    }
    for name in [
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
    ] {
        let dir = family(name);
        let checkpoint = Checkpoint::open(&dir).unwrap();
        let expert_bytes = whole::local_model(&dir, Device::Cpu).engine.memory().expert_bytes;
        let settings =
            EngineSettings { kv_tokens: 128, device_expert_bytes: Some(expert_bytes / 3), ..EngineSettings::default() };
        let engine = loaded_engine(device(), &checkpoint, settings);
        let model = LocalModel { text: TextModel::open(&checkpoint).unwrap(), engine };
        let report = eval_reference(&model, &dir.join("reference.safetensors")).unwrap();
        assert!(report.max_rel_logit_error <= 1e-4 && report.passed, "{name}: {report:?}");
        let device = model.engine.offload_stats().device;
        assert!(device.hits > 0 && device.on_cpu > 0 && device.bytes <= expert_bytes / 3, "{name}: {device:?}");
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn zero_gpu_capacity_offloads_all_experts_and_full_capacity_none() {
    if gpu().is_none() {
        return;
    }
    let checkpoint = checkpoint();
    let whole = start(None, 0);
    block_on(whole.load_checkpoint(&checkpoint)).unwrap();
    let expected = follow(&whole);
    assert!(expected.iter().all(|advanced| advanced.classes.is_empty()));
    assert_eq!((whole.offload_stats().device, whole.memory().cpu_offload_bytes), Default::default());

    let none = with_capacity(&checkpoint, 0);
    let found = follow(&none);
    check_close(&found, &expected, 1e-4);
    assert!(found.iter().all(|advanced| advanced.classes == [cpu_class(Precision::Exact)]), "{:?}", found[0].classes);
    let device = none.offload_stats().device;
    assert_eq!((device.experts, device.hits, device.promoted, device.bytes_promoted), (0, 0, 0, 0), "{device:?}");
    assert!(device.on_cpu > 0, "{device:?}");
    assert_eq!(none.memory().cpu_offload_bytes, EXPERTS * EXPERT);

    let all = with_capacity(&checkpoint, EXPERTS);
    let found = follow(&all);
    assert!(found == expected, "the same bits, and no other kernel class took part");
    let device = all.offload_stats().device;
    assert_eq!((device.experts as u64, device.on_cpu, device.promoted), (EXPERTS, 0, 0), "{device:?}");
    assert_eq!((all.memory().cpu_offload_bytes, all.memory().total()), (0, whole.memory().total()));
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn experts_on_the_gpu_are_replaced_and_dropped() {
    if gpu().is_none() {
        return;
    }
    let checkpoint = checkpoint();
    let (whole, engine) = (start(None, 0), start(Some(EXPERTS / 3 * EXPERT), 0));
    for engine in [&whole, &engine] {
        block_on(engine.load_trunk_tensors(checkpoint.trunk())).unwrap();
    }
    // The weights are sliced on load, into anonymous memory that is freed while they are on the GPU.
    let load = |precision| {
        for id in checkpoint.spec().experts() {
            for engine in [&whole, &engine] {
                let tensors = checkpoint.expert(id).sliced(precision).unwrap();
                block_on(engine.load_expert_tensors(id, tensors)).unwrap();
            }
        }
    };
    load(Precision::Q4);
    for precision in [Precision::Q8, Precision::Exact, Precision::Q4] {
        let found = follow(&engine);
        // The tolerance is loose, because a difference in the last bit may move an activation to the next int8 step.
        check_close(&found, &follow(&whole), 2e-2);
        load(precision);
        assert!(engine.held().values().all(|held| *held == precision));
        let device = engine.offload_stats().device;
        assert!(device.bytes <= device.budget_bytes, "{device:?}");
    }
    for _ in 0..2 {
        check_close(&follow(&engine), &follow(&whole), 2e-2);
    }
    let dropped: Vec<ExpertId> = checkpoint.spec().experts().filter(|id| id.layer > 0).collect();
    for id in &dropped {
        assert!(block_on(engine.drop_expert(*id)).unwrap());
        assert!(!block_on(engine.drop_expert(*id)).unwrap());
    }
    assert_eq!(engine.held().len(), 24);
    let (device, ledger) = (engine.offload_stats().device, engine.memory());
    assert!(device.experts <= 24 && device.bytes <= ledger.expert_bytes, "{device:?}");
    assert_eq!(ledger.cpu_offload_bytes, ledger.expert_bytes - device.bytes);
    // Simulate a peer's call that needs experts in both GPU and host memory.
    let rows: Vec<f32> = (0..4 * 256).map(|index| (index % 13) as f32 / 16.0 - 0.4).collect();
    let calls: Vec<(u16, Vec<u32>)> = (0..16).map(|expert| (23 - expert, vec![u32::from(expert) % 4])).collect();
    let [found, expected] =
        [&engine, &whole].map(|engine| block_on(engine.run_experts(0, rows.clone(), calls.clone())).unwrap());
    let size = expected.iter().fold(0.0f32, |most, value| most.max(value.abs()));
    assert!(found.len() == expected.len());
    assert!(found.iter().zip(&expected).all(|(a, b)| (a - b).abs() <= 2e-3 * size));
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn disk_and_cpu_offload_together() {
    if gpu().is_none() {
        return;
    }
    let checkpoint = checkpoint();
    let whole = start(None, 0);
    block_on(whole.load_checkpoint(&checkpoint)).unwrap();
    let expected = follow(&whole);
    // All experts are on disk; memory has space for a sixth of them at a time, and the GPU for a third.
    let (in_memory, on_device) = (EXPERTS / 6, EXPERTS / 3);
    let engine = start(Some(on_device * EXPERT), in_memory * EXPERT_BUFFER);
    load_paged(&engine, &checkpoint);
    for _ in 0..3 {
        check_close(&follow(&engine), &expected, 1e-4);
        check_budget(&engine, on_device);
        let stats = engine.offload_stats();
        assert!(stats.bytes_in_memory <= in_memory * EXPERT_BUFFER, "{stats:?}");
    }
    let stats = engine.offload_stats();
    assert!(stats.device.experts > 0 && stats.device.hits > 0 && stats.bytes_read > 0, "{stats:?}");
    assert_eq!(engine.memory().disk_cache_bytes_promoted, stats.device.bytes);

    // Half of the experts become resident in memory, and then most are dropped.
    let ids: Vec<ExpertId> = checkpoint.spec().experts().collect();
    for id in &ids[..72] {
        block_on(engine.load_expert_tensors(*id, checkpoint.expert(*id))).unwrap();
    }
    check_close(&follow(&engine), &expected, 1e-4);
    for id in &ids[..100] {
        assert!(block_on(engine.drop_expert(*id)).unwrap());
    }
    let stats = engine.offload_stats();
    assert_eq!((engine.held().len(), stats.on_disk), (44, 44));
    assert!(stats.device.experts <= 44, "{stats:?}");
    assert_eq!(engine.memory().disk_cache_bytes_promoted, stats.device.bytes);
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn a_local_model_keeps_to_both_budgets() {
    if gpu().is_none() {
        return;
    }
    let open = |vram, memory| {
        let device = device();
        let settings =
            LocalSettings { device, vram: Some(vram), memory, kv_tokens: Some(64), ..LocalSettings::default() };
        LocalModel::load(&whole::fixture(), &settings, Purpose::Any)
    };
    let Err(LocalError::DeviceTooSmall(short)) = open(1, None) else {
        panic!("one byte of GPU memory must be refused")
    };
    assert_eq!(short.least, short.trunk + short.kv + short.buffers);
    let Err(LocalError::TooSmall(short_of_memory)) = open(short.least, Some(1)) else {
        panic!("one byte of host memory must be refused")
    };
    assert!(short_of_memory.least > short_of_memory.expert * 8, "{short_of_memory}");

    let third = open(short.least + EXPERTS / 3 * EXPERT, None).unwrap();
    check_budget(&third.engine, EXPERTS / 3);
    assert_eq!(third.engine.offload_stats().device.experts as u64, EXPERTS / 3);
    let params = GenerateParams { max_tokens: Some(4), ..GenerateParams::default() };
    let answer = third.chat("What is the capital of France?", params, |_| {}).unwrap();
    assert_eq!(answer.text, "The capital of France");
    assert_eq!(answer.other_classes, [cpu_class(Precision::Exact)]);

    let all = open(short.least + EXPERTS * EXPERT, Some(1 << 40)).unwrap();
    assert_eq!((all.engine.offload_stats().device, all.engine.memory().cpu_offload_bytes), Default::default());
    let cpu = LocalSettings { device: Device::Cpu, vram: Some(1 << 40), ..LocalSettings::default() };
    assert!(matches!(LocalModel::load(&whole::fixture(), &cpu, Purpose::Any), Err(LocalError::NoDevice)));
}

#[test]
fn each_layer_with_offloaded_experts_takes_one_round_trip() {
    if gpu().is_none() {
        return;
    }
    let round_trips = |experts| counts_of_a_token(&with_capacity(&checkpoint(), experts)).round_trips;
    assert_eq!([EXPERTS, 0].map(round_trips), [1, 6 + 1]);
}
