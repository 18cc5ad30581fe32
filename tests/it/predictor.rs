//! Tests the trained expert predictor: its commands, its effect on disk and GPU offload, and a node that trains it on
//! its own traffic.

use std::path::Path;

use coel_model::nn::batch::Want;
use coel_model::offload::trained::PredictorMode;
use coel_model::serve::block_on::block_on;
use coel_model::serve::device_name::Device;
use coel_model::serve::drivers::memory;
use coel_model::serve::engine::Engine;
use coel_model::serve::options::EngineSettings;
use coel_model::serve::requests::SessionOptions;
use coel_model::tools::predictor::FILE_NAME;
use coel_placement::size::Size;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::cluster::settle::Wanted;
use coel_testnet::cluster::steps::{import, settle};
use coel_testnet::progress::Progress;
use coel_testnet::{Budget, ask};
use coel_weights::checkpoint::Checkpoint;
use serde_json::Value;

use crate::support::{Ended, MODEL, QUESTION, coel, eventually, fixture, launcher, skip, turn};

/// Upper bound on the size of a bundled expert in the disk cache.
const EXPERT_BYTES: u64 = 3 * (96 * 256 * 2 + 2 * 4096);

/// `coel WORDS --model MODEL --device cpu`, where `@name` is one of the bundled texts.
async fn local(model: &Path, words: &str) -> Ended {
    let text = |name: &str| fixture().join(format!("golden/{name}.txt")).into_os_string();
    let words = words.split(' ').map(|word| word.strip_prefix('@').map_or_else(|| word.into(), text));
    coel(words.chain(["--model".into(), model.into(), "--device".into(), "cpu".into()])).await
}

async fn json(model: &Path, words: &str) -> Value {
    local(model, &format!("{words} --json")).await.json()
}

/// The bytes of the largest size in a message, whatever its wording.
fn largest_size(message: &str) -> u64 {
    let words = Vec::from_iter(message.split([' ', ',', ';', '(', ')']));
    let sizes = words.windows(2).filter_map(|pair| pair.join(" ").parse().ok());
    sizes.map(|Size(bytes)| bytes).max().unwrap_or_else(|| panic!("no size in {message:?}"))
}

#[tokio::test]
async fn a_predictor_is_trained_found_measured_and_checked() {
    let _turn = turn().await;
    let copy = crate::support::Copy::new();
    let (model, file) = (&copy.dir(), copy.dir().join(FILE_NAME));
    let trained = json(model, "predictor train --text @speeches --tokens 640").await;
    assert_eq!((&trained["trained_tokens"], trained["file"].as_str()), (&640.into(), file.to_str()));

    // `--frozen` turns training off, so any gain over the prior comes from the file.
    let report = json(model, "predictor eval --text @speeches --tokens 128 --frozen").await;
    assert_eq!([&report["top_k"], &report["top_k_wide"], &report["tokens"]], [4, 6, 128]);
    let horizons = report["horizons"].as_array().unwrap();
    assert_eq!(Vec::from_iter(horizons.iter().map(|one| &one["layers_ahead"])), [1, 1, 2, 4]);
    let share = |index: usize, name: &str| horizons[index][name].as_f64().unwrap();
    assert!(share(3, "recall") > share(3, "prior") + 0.03 && share(1, "recall_wide") > 0.9, "{report}");

    let bench = "predictor bench --text @plays --prompt 8 --gen 8 --rounds 1";
    local(model, bench).await.refused(2, &["all experts fit", "--memory"]);
    let refusal = local(model, &format!("{bench} --memory 1MB")).await.stderr;
    let least = largest_size(&refusal);
    let timed = json(model, &format!("{bench} --memory {}", least + 40 * EXPERT_BYTES)).await;
    assert_eq!(timed["file"], trained["file"]);
    assert!(["lookahead", "trained"].iter().all(|name| timed[name]["prefetch_used"].as_f64() > Some(0.0)), "{timed}");

    let generate = format!("generate hello --max-tokens 1 --predictor {}", file.display());
    let other = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/families/granite-moe");
    let train = format!("predictor train --text @plays --out {}.new --predictor {}", file.display(), file.display());
    local(&other, &train).await.refused(1, &[FILE_NAME, "another model", "hidden size 256"]);
    std::fs::write(&file, &std::fs::read(&file).unwrap()[..1000]).unwrap();
    local(model, &generate).await.refused(1, &[FILE_NAME, "damaged"]);
    local(model, "generate hello --predictor lookahaed").await.refused(1, &["lookahaed", "lookahead, off, or a file"]);
}

/// The logits after a prompt of `prompt` tokens, and after each of `more` decode steps.
fn decode(engine: &Engine, prompt: usize, more: usize) -> Vec<Vec<f32>> {
    let tokens = Vec::from_iter((0..prompt + more).map(|index| (index % 7 * 301 + 40) as u32));
    let mut session = engine.open_session(tokens.len()).unwrap();
    let steps = [&tokens[..prompt]].into_iter().chain(tokens[prompt..].chunks(1));
    steps.map(|tokens| block_on(session.advance(tokens, Want::Last)).unwrap().logits).collect()
}

/// An engine with the bundled model. Its experts are on disk if it has a disk cache.
fn engine(device: Device, settings: EngineSettings, mode: PredictorMode) -> Engine {
    let (checkpoint, on_disk) = (Checkpoint::open(&fixture()).unwrap(), settings.disk_cache_bytes > 0);
    let settings = EngineSettings { kv_tokens: 256, predictor: mode, ..settings };
    let engine = Engine::launch(device, checkpoint.spec().clone(), settings).unwrap();
    block_on(engine.load_trunk_tensors(checkpoint.trunk())).unwrap();
    for id in checkpoint.spec().experts() {
        match on_disk {
            true => block_on(engine.load_expert_tensors_on_disk(id, checkpoint.expert(id))).unwrap(),
            false => block_on(engine.load_expert_tensors(id, checkpoint.expert(id))).unwrap(),
        }
    }
    engine
}

#[test]
fn prefetch_stays_within_budget_and_is_bit_exact() {
    let expected = decode(&engine(Device::Cpu, EngineSettings::default(), PredictorMode::Off), 140, 40);
    let disk_cache_bytes = 40 * EXPERT_BYTES;
    let [(_, without), (trained, with)] = [PredictorMode::Off, PredictorMode::Auto].map(|mode| {
        let engine = engine(Device::Cpu, EngineSettings { disk_cache_bytes, ..EngineSettings::default() }, mode);
        assert!(decode(&engine, 140, 40) == expected, "{mode}");
        let stats = engine.offload_stats();
        (engine, stats)
    });
    let predictor = trained.predictor();
    assert!(predictor.trained_tokens() >= Some(128 + 40));
    assert!(with.bytes_in_memory + predictor.bytes() <= disk_cache_bytes, "{with:?}");
    assert!(without.bytes_in_memory + predictor.bytes() > disk_cache_bytes, "{without:?}");
    assert!(with.prefetch_used > 0 && with.mean_recall()[1] > Some(0.7), "{with:?}");
    block_on(trained.set_disk_cache_bytes(8 * EXPERT_BYTES)).unwrap();
    assert_eq!(predictor.trained_tokens(), None, "experts need the memory more");
}

#[test]
fn a_request_that_stays_off_the_disk_leaves_no_trace_in_the_saved_predictor() {
    let settings = EngineSettings { disk_cache_bytes: 40 * EXPERT_BYTES, ..EngineSettings::default() };
    let engine = engine(Device::Cpu, settings, PredictorMode::default());
    let folder = tempfile::tempdir().unwrap();
    let saved_after = |options: SessionOptions| {
        let mut session = engine.open_session_with(16, options).unwrap();
        for tokens in [&[40, 341, 642][..], &[943], &[1244]] {
            block_on(session.advance(tokens, Want::Last)).unwrap();
        }
        let file = folder.path().join(FILE_NAME);
        engine.predictor().save(&file).unwrap();
        std::fs::read(file).unwrap()
    };
    let first = saved_after(SessionOptions::default());
    assert!(saved_after(SessionOptions::default().memory_only()) == first);
    assert!(saved_after(SessionOptions::default()) != first);
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn experts_are_promoted_to_the_gpu_ahead_of_use() {
    let device = Device::Vulkan(0);
    if memory(device).is_none() {
        return skip("COEL_REQUIRE_VULKAN", &format!("{device} is missing, or does not report its memory"));
    }
    let settings = EngineSettings { device_expert_bytes: Some(48 * EXPERT_BYTES), ..EngineSettings::default() };
    let offloading = engine(device, settings, PredictorMode::Trained);
    offloading.predictor().set_spare_bytes(offloading.predictor().bytes());
    let loaded = offloading.offload_stats();
    let logits = decode(&offloading, 1, 5);
    let stats = offloading.offload_stats().since(&loaded);
    assert_eq!(offloading.predictor().trained_tokens(), Some(6));
    let expert_bytes = stats.device.bytes / stats.device.experts as u64;
    assert!(stats.device.bytes_promoted > stats.device.promoted * expert_bytes, "only on demand: {stats:?}");
    let expected = decode(&engine(Device::Cpu, EngineSettings::default(), PredictorMode::Off), 1, 5);
    assert!(logits.concat().iter().zip(expected.concat()).all(|(gpu, cpu)| (gpu - cpu).abs() < 1e-2));

    // With disk offload, the GPU computes every expert, so the logits must be bit-identical.
    let settings = EngineSettings { disk_cache_bytes: 48 * EXPERT_BYTES, ..EngineSettings::default() };
    let [off, trained] =
        [PredictorMode::Off, PredictorMode::Trained].map(|mode| engine(device, settings.clone(), mode));
    assert!(decode(&trained, 2, 1) == decode(&off, 2, 1) && trained.offload_stats().prefetched > 0);
}

#[tokio::test]
async fn paging_node_trains_and_persists_its_predictor() {
    let _turn = turn().await;
    let budget = Budget::of(&fixture()).unwrap();
    let flags = ["--disk", "200MiB", "--precision", "exact", "--trunk", "exact"].map(Into::into).into();
    let spec = NodeSpec {
        name: "a".into(),
        memory_bytes: budget.bytes(50),
        kv_tokens: budget.kv_tokens,
        flags,
        ..NodeSpec::default()
    };
    let (mut mesh, progress) = (Mesh::new(launcher()).unwrap(), &mut Progress::new());
    mesh.create(spec).await.unwrap();
    import(&mesh, fixture(), MODEL, progress).await.unwrap();
    let (file, log) = (mesh.nodes()[0].data().join(FILE_NAME), mesh.nodes()[0].log());
    let (question, wanted) = (QUESTION.repeat(12), || Wanted { nodes: 1, experts: budget.experts, replicas: 1 });

    settle(&mut mesh, wanted(), progress).await.unwrap();
    let first = ask::chat(&mesh.nodes()[0].api().unwrap(), MODEL, &question, |_| ()).await.unwrap();
    eventually(async || file.exists()).await;
    assert!(mesh.node(0).stop().await);
    // `block_on` must not run on the runtime's thread.
    let load = move || engine(Device::Cpu, EngineSettings::default(), PredictorMode::Off).predictor().load(&file);
    let stored = tokio::task::spawn_blocking(load).await.unwrap().unwrap();
    assert!(stored >= 64, "{stored}");

    mesh.node(0).start(&Start::Again).await.unwrap();
    settle(&mut mesh, wanted(), progress).await.unwrap();
    let second = ask::chat(&mesh.nodes()[0].api().unwrap(), MODEL, &question, |_| ()).await.unwrap();
    assert_eq!(first.text, second.text);
    eventually(async || std::fs::read_to_string(&log).unwrap().contains(&format!("stored_tokens={stored}"))).await;
}
