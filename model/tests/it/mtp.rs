//! The MTP layer in an engine. `src/nn/mtp/tests.rs` compares its logits with llama.cpp's.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use coel_model::{
    nn::batch::Want,
    serve::{
        block_on::block_on, device_name::Device, engine::Engine, lineage::Lineage, options::EngineSettings,
        setup::ExecutorKind, verify::Verify,
    },
    tools::local::{
        LocalModel,
        settings::{LocalSettings, Purpose},
    },
};
use coel_weights::{checkpoint::Checkpoint, layout, parts::parts, tensors::Tensors};
use safetensors::{SafeTensors, tensor::TensorView};
use tempfile::TempDir;

use crate::{families::family, part_blobs::blob, stages::Chain, whole};

const MODELS: [&str; 3] = ["qwen3_5-moe", "glm4-moe.gguf", "glm4-moe-lite"];
const NEXT: u32 = 9;

pub(crate) fn open_with_mtp(dir: &Path, settings: &LocalSettings, executor: ExecutorKind) -> LocalModel {
    let mut settings = LocalSettings { loads_mtp: true, ..settings.clone() };
    settings.engine.executor = executor;
    LocalModel::load(dir, &settings, Purpose::Any).unwrap()
}

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/mtp").join(name)
}

/// DeepSeek-V3.2 and GLM-5 with an MTP layer, which is a copy of the last layer with the indexer of layer 1.
pub(crate) fn indexed_models() -> [TempDir; 2] {
    ["deepseek-v32", "glm-moe-dsa"].map(|model| {
        let (source, copy) = (family(model), tempfile::tempdir().unwrap());
        let checkpoint = Checkpoint::open(&source).unwrap();
        let (layers, width) = (checkpoint.spec().layers().len(), checkpoint.spec().hidden_size());
        let [last, own] = [layers - 1, layers].map(|layer| format!("model.layers.{layer}."));
        let bytes = fs::read(source.join("model.safetensors")).unwrap();
        let file = SafeTensors::deserialize(&bytes).unwrap();
        let mut tensors: BTreeMap<_, _> = file.tensors().into_iter().collect();
        for (name, view) in file.tensors() {
            let prefix = if name.contains("indexer") { "model.layers.1." } else { last.as_str() };
            if let Some(rest) = name.strip_prefix(prefix) {
                tensors.insert(format!("{own}{rest}"), view);
            }
        }
        for norm in ["enorm", "hnorm", "shared_head.norm"] {
            tensors.insert(format!("{own}{norm}.weight"), file.tensor("model.norm.weight").unwrap());
        }
        let table = file.tensor(layout::EMBED).unwrap();
        let values = &table.data()[..2 * width * width * table.dtype().bitsize() / 8];
        let projection = TensorView::new(table.dtype(), vec![width, 2 * width], values).unwrap();
        tensors.insert(format!("{own}eh_proj.weight"), projection);
        fs::write(copy.path().join("model.safetensors"), safetensors::serialize(tensors, None).unwrap()).unwrap();
        for name in ["config.json", "tokenizer.json", "tokenizer_config.json"] {
            fs::copy(source.join(name), copy.path().join(name)).unwrap();
        }
        copy
    })
}

/// A chain whose last engine has the MTP layer, loaded as a node loads it.
fn engines(name: &str, splits: &[usize]) -> Vec<Engine> {
    let model = Checkpoint::open(&path(name)).unwrap();
    let settings = EngineSettings { kv_tokens: 512, page_tokens: 4, threads: 1, ..EngineSettings::default() };
    let Chain(engines) = Chain::on(Device::Cpu, ExecutorKind::Tuned, &model, splits, &settings);
    let layer = Tensors::parse(blob(&model.mtp_part().unwrap(), &model).into(), name).unwrap();
    let tensors = Tensors::merge([layer, model.tensors().select(splits.first().map(|_| layout::EMBED))]).unwrap();
    block_on(engines[splits.len()].set_mtp(Some(tensors))).unwrap();
    engines
}

fn prompt(tokens: u32) -> Vec<u32> {
    (0..tokens).map(|at| 3 + at * 37 % 300).collect()
}

/// Returns the drafts after `prompt`, and the number of prompt tokens found in the prefix cache.
fn drafts(engine: &Engine, prompt: &[u32]) -> (Vec<(u32, f32)>, usize) {
    let mut session = engine.open_session(128).unwrap();
    let cached = block_on(session.advance(prompt, Want::Last)).unwrap().cached_tokens;
    (block_on(session.propose(prompt.len(), NEXT, 4)), cached)
}

#[test]
fn drafts_are_the_same_from_the_prefix_cache_after_a_rejection_and_on_a_last_stage() {
    let mut longest = 0;
    let indexed = indexed_models();
    let models = MODELS.into_iter().chain(indexed.iter().map(|dir| dir.path().to_str().unwrap()));
    for (name, length) in models.flat_map(|name| [(name, 95), (name, 96)]) {
        let (prompt, whole, end) = (prompt(length), engines(name, &[]).remove(0), length as usize);
        let (expected, _) = drafts(&whole, &prompt);
        assert!(!expected.is_empty(), "{name}");
        longest = longest.max(expected.len());
        let (again, cached) = drafts(&whole, &prompt);
        assert!(cached > 0 && again == expected, "{name}: {again:?} after {cached} cached tokens, not {expected:?}");

        let mut session = whole.open_session(128).unwrap();
        block_on(session.advance(&prompt[..end - 4], Want::Last)).unwrap();
        for at in [end - 4, end - 2] {
            let window = [prompt[at], prompt[at + 1], 7, 8];
            block_on(session.verify(at, &window, Verify::new(at + 1, 4, None))).unwrap();
        }
        assert_eq!(block_on(session.propose(end, NEXT, 4)), expected, "{name}");
        assert_eq!(block_on(session.propose(120, NEXT, 4)), [], "a position that was not computed");
        assert_eq!(block_on(session.propose(end, u32::MAX, 4)), [], "a token outside the vocabulary");

        let stages = engines(name, &[1]);
        let [mut first, mut last] = [0, 1].map(|stage| stages[stage].open_stage(128, 0).unwrap());
        let ran = block_on(first.run(0, &prompt, None, Lineage::TOKENS, Want::Nothing)).unwrap();
        block_on(last.run(0, &prompt, Some(ran.rows), ran.lineage, Want::Last)).unwrap();
        assert_eq!(block_on(last.propose(end, NEXT, 4)), expected, "{name}");
        assert_eq!(stages[0].mtp_cache_bytes(), None);
    }
    assert!(longest > 1);
}

#[test]
fn resizing_the_pool_frees_the_mtp_layers_memory_and_changes_no_logit() {
    for name in MODELS {
        let settings = LocalSettings { device: Device::Cpu, engine: whole::one_thread(), ..LocalSettings::default() };
        let engine = open_with_mtp(&path(name), &settings, ExecutorKind::Tuned).engine;
        let logits = || {
            let mut session = engine.open_session(64).unwrap();
            block_on(session.advance(&prompt(40), Want::Last)).unwrap();
            assert_eq!(block_on(session.propose(40, NEXT, 4)).is_empty(), !engine.has_mtp());
            block_on(session.advance(&[NEXT], Want::Last)).unwrap().logits
        };
        let (with, bytes) = (logits(), engine.memory().total());
        block_on(engine.resize_kv(engine.kv_tokens())).unwrap();
        assert!(!engine.has_mtp() && logits() == with, "{name}");
        let weights = Checkpoint::open(&path(name)).unwrap().mtp_tensors().unwrap().data_bytes();
        assert_eq!(bytes - engine.memory().total(), weights + engine.mtp_cache_bytes().unwrap());
    }
}

#[test]
fn a_checkpoint_with_an_incomplete_layer_has_the_same_parts() {
    let (source, copy) = (path("qwen3_5-moe"), tempfile::tempdir().unwrap());
    let mut bytes = fs::read(source.join("model.safetensors")).unwrap();
    let at = bytes.windows(8).position(|name| name == b"mtp.norm").unwrap();
    bytes[at + 4] = b'f';
    fs::write(copy.path().join("model.safetensors"), bytes).unwrap();
    fs::copy(source.join("config.json"), copy.path().join("config.json")).unwrap();
    let [whole, incomplete] = [source.as_path(), copy.path()].map(|dir| Checkpoint::open(dir).unwrap());
    assert!(whole.mtp_part().is_some() && incomplete.mtp_part().is_none());
    assert_eq!(parts(&whole), parts(&incomplete));
}
