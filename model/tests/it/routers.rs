//! The routers and experts of the newer families under a gate bias, the trained predictor and disk offload.

use std::path::Path;

use coel_model::{
    nn::{batch::Want, router::GateBias},
    offload::trained::{Horizon, PredictorMode},
    serve::{
        device::Device,
        engine::{Engine, EngineOptions, block_on},
        setup::{EngineSetup, ExecutorKind},
    },
    weights::{checkpoint::Checkpoint, layout},
};

use crate::stages::tokens;

const LENGTH: usize = 48;

fn open(path: &str) -> Checkpoint {
    Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(path)).unwrap()
}

fn start(checkpoint: &Checkpoint, executor: ExecutorKind, options: EngineOptions) -> Engine {
    let options = EngineOptions { kv_tokens: 128, threads: 1, ..options };
    let setup = EngineSetup::default().with_executor(executor);
    Engine::start_with(Device::Cpu, checkpoint.spec().clone(), options, setup).unwrap()
}

/// The logits, and how many routes go to odd experts.
fn run(engine: &Engine) -> (Vec<f32>, usize) {
    let mut session = engine.open_session(LENGTH).unwrap();
    let (advanced, routes) = block_on(session.advance_watched(&tokens(LENGTH, 1), Want::All)).unwrap();
    (advanced.logits, routes.iter().flatten().flatten().filter(|route| route.expert % 2 == 1).count())
}

#[test]
fn a_gate_bias_moves_the_choice_and_keeps_each_routers_weights() {
    for name in ["gpt-oss", "gemma4", "deepseek-v3"] {
        let checkpoint = open(&format!("families/{name}"));
        let config = checkpoint.config();
        let near =
            vec![Vec::from_iter((0..config.num_experts).map(|expert| expert % 2 == 1)); config.num_hidden_layers];
        for executor in [ExecutorKind::Tuned, ExecutorKind::Burn] {
            let engine = start(&checkpoint, executor, EngineOptions::default());
            block_on(engine.load_checkpoint(&checkpoint)).unwrap();
            let [plain, faint, strong] = [None, Some(1e-12), Some(3.0)].map(|strength| {
                engine
                    .set_gate_bias(strength.map(|strength| GateBias { strengths: vec![strength], near: near.clone() }));
                run(&engine)
            });
            let is_close = plain.0.iter().zip(&faint.0).all(|(plain, faint)| (plain - faint).abs() < 1e-3);
            assert!(is_close && plain.1 == faint.1, "{name} on {executor}");
            assert!(strong.1 > plain.1, "{name} on {executor}");
        }
    }
}

#[test]
fn packed_and_biased_experts_on_disk_have_the_same_bits_and_are_predicted() {
    for path in [
        "families/gpt-oss",
        "families/deepseek-v3",
        "quantized/gpt-oss-mxfp4",
        "quantized/deepseek-v3-fp8",
        "gguf/gemma4.gguf",
    ] {
        let checkpoint = open(path);
        let whole = start(&checkpoint, ExecutorKind::Tuned, EngineOptions::default());
        block_on(whole.load_checkpoint(&checkpoint)).unwrap();
        let options = EngineOptions { disk_cache_bytes: 16 << 20, measure_recall: true, ..EngineOptions::default() };
        let engine = start(&checkpoint, ExecutorKind::Tuned, options);
        engine.predictor().select(PredictorMode::Trained);
        block_on(engine.load_trunk_tensors(checkpoint.trunk())).unwrap();
        for id in layout::experts(checkpoint.config()) {
            block_on(engine.load_expert_tensors_on_disk(id, checkpoint.expert(id))).unwrap();
        }
        assert!(run(&engine) == run(&whole), "{path}");
        if checkpoint.config().sparse_layers().count() < 2 {
            continue;
        }
        // With every expert in memory by now, this prior is the next router's own input, so it must be the router's choice.
        engine.predictor().take_recall();
        assert!(run(&engine) == run(&whole), "{path}");
        let recall = engine.predictor().take_recall();
        let (_, next) = recall.iter().find(|(horizon, _)| *horizon == Horizon::OneWithAttention).unwrap();
        assert!(next.pairs > 0 && next.prior == next.pairs, "{path}: {next:?}");
    }
}
