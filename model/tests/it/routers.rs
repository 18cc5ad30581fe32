//! The routers and experts of the newer families under a gate bias, the trained predictor and disk offload.

use std::{fs, path::Path};

use coel_common::router::{GateBias, Selector};
use coel_model::{
    gate::Fitter,
    nn::batch::Want,
    offload::trained::{Horizon, PredictorMode},
    serve::{
        block_on::block_on, device_name::Device, engine::Engine, options::EngineSettings, requests::SessionOptions,
        setup::ExecutorKind,
    },
};
use coel_weights::checkpoint::Checkpoint;

use crate::stages::tokens;
use crate::whole::load_paged;

const LENGTH: usize = 48;

fn open(path: &str) -> Checkpoint {
    Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(path)).unwrap()
}

fn start(checkpoint: &Checkpoint, executor: ExecutorKind, settings: EngineSettings) -> Engine {
    let settings =
        EngineSettings { executor, kv_tokens: 128, threads: 1, predictor: PredictorMode::Lookahead, ..settings };
    Engine::launch(Device::Cpu, checkpoint.spec().clone(), settings).unwrap()
}

/// The logits, and how many routes go to odd experts.
fn run(engine: &Engine) -> (Vec<f32>, usize) {
    let mut session = engine.open_session(LENGTH).unwrap();
    let (advanced, routes) = block_on(session.advance_watched(&tokens(LENGTH, 1), Want::All)).unwrap();
    (advanced.logits, routes.iter().flatten().flatten().filter(|route| route.expert % 2 == 1).count())
}

#[test]
fn a_gate_bias_favors_near_experts_and_keeps_router_weights() {
    for name in ["gpt-oss", "gemma4", "deepseek-v3", "deepseek-v4"] {
        let checkpoint = open(&format!("families/{name}"));
        let spec = checkpoint.spec();
        let near =
            vec![Vec::from_iter((0..spec.num_experts()).map(|expert| expert % 2 == 1)); spec.num_hidden_layers()];
        for executor in [ExecutorKind::Tuned, ExecutorKind::Burn] {
            let engine = start(&checkpoint, executor, EngineSettings::default());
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
fn hashed_routes_are_predicted_exactly_and_no_gate_changes_them() {
    let checkpoint = open("families/deepseek-v4");
    let (spec, tokens) = (checkpoint.spec(), tokens(LENGTH, 1));
    let engine =
        start(&checkpoint, ExecutorKind::Tuned, EngineSettings { measure_recall: true, ..EngineSettings::default() });
    block_on(engine.load_checkpoint(&checkpoint)).unwrap();
    let routes = |gate| {
        let mut session = engine.open_session_with(LENGTH, SessionOptions::default().with_gate(gate)).unwrap();
        block_on(session.advance_watched(&tokens, Want::All)).unwrap().1
    };
    let (plain, recall) = (routes(None), engine.offload_stats().recall[1].early);
    assert!(recall.pairs > 0 && recall.found == recall.pairs, "{recall:?}");

    let costs =
        vec![Vec::from_iter((0..spec.num_experts()).map(|expert| (expert % 2) as f32)); spec.num_hidden_layers()];
    let near = costs.iter().map(|layer| layer.iter().map(|cost| *cost == 0.0).collect()).collect();
    let fitter = block_on(Fitter::new(&engine, std::slice::from_ref(&tokens), costs, ())).unwrap();
    let gated = routes(block_on(fitter.fit(10.0)).unwrap().gate);
    engine.set_gate_bias(Some(GateBias { strengths: vec![3.0], near }));
    for changed in [gated, routes(None)] {
        assert!(changed[..2] == plain[..2] && changed[2..] != plain[2..]);
    }
}

#[test]
fn a_token_may_have_the_same_expert_twice() {
    let (source, dir) = (open("families/deepseek-v4"), tempfile::tempdir().unwrap());
    let (table, file) = (source.tensors().get("model.layers.0.mlp.gate.tid2eid").unwrap(), &source.weight_files()[0]);
    let mut bytes = fs::read(file).unwrap();
    bytes[table.offset as usize..][..table.bytes.len()].as_chunks_mut().0.fill(3i64.to_le_bytes());
    fs::write(dir.path().join("model.safetensors"), bytes).unwrap();
    fs::copy(file.with_file_name("config.json"), dir.path().join("config.json")).unwrap();
    let checkpoint = Checkpoint::open(dir.path()).unwrap();
    let repeats =
        |layer| Selector::read(checkpoint.spec(), layer, checkpoint.tensors()).unwrap().unwrap().repeats_experts();
    assert_eq!([0, 1].map(repeats), [true, false]);
    let scale = checkpoint.spec().layers()[0].experts().unwrap().router.scale;
    for executor in [ExecutorKind::Tuned, ExecutorKind::Burn] {
        let engine = start(&checkpoint, executor, EngineSettings::default());
        block_on(engine.load_checkpoint(&checkpoint)).unwrap();
        let (_, routes) = block_on(engine.open_session(2).unwrap().advance_watched(&[5, 9], Want::All)).unwrap();
        let found = Vec::from_iter(routes[0].iter().flatten().map(|route| (route.expert, route.weight)));
        assert_eq!(found, [(0, 0.0), (3, scale)].repeat(2), "{executor}");
    }
}

#[test]
fn packed_and_biased_experts_on_disk_have_the_same_bits_and_are_predicted() {
    for path in [
        "families/gpt-oss",
        "families/deepseek-v3",
        "quantized/gpt-oss-mxfp4",
        "quantized/deepseek-v3-fp8",
        "families/qwen4-exp",
        "quantized/deepseek-v4-fp4",
        "quantized/kimi-k2-int4",
        "families/qwen3-vl-moe",
        "families/nemotron-h",
        "families/nemotron-h-latent",
        "families/glm-moe-dsa",
        "families/deepseek-v4",
        "gguf/gemma4.gguf",
    ] {
        let checkpoint = open(path);
        let whole = start(&checkpoint, ExecutorKind::Tuned, EngineSettings::default());
        block_on(whole.load_checkpoint(&checkpoint)).unwrap();
        let settings = EngineSettings { disk_cache_bytes: 16 << 20, measure_recall: true, ..EngineSettings::default() };
        let engine = start(&checkpoint, ExecutorKind::Tuned, settings);
        engine.predictor().select(PredictorMode::Trained);
        load_paged(&engine, &checkpoint);
        assert!(run(&engine) == run(&whole), "{path}");
        if checkpoint.spec().sparse_layers().count() < 2 {
            continue;
        }
        // With every expert in memory by now, the prior is computed from the next router's real input, so it must match
        // the router's choice.
        engine.predictor().take_recall();
        assert!(run(&engine) == run(&whole), "{path}");
        let recall = engine.predictor().take_recall();
        let (_, next) = recall.iter().find(|(horizon, _)| *horizon == Horizon::OneWithAttention).unwrap();
        assert!(next.pairs > 0 && next.prior == next.pairs, "{path}: {next:?}");
    }
}
