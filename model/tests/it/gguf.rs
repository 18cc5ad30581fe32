//! Tests that GGUF files give the logits that transformers computed from their source checkpoints.
//! `scripts/make_gguf_goldens.py` generates the files in `tests/gguf` with llama.cpp's converter.

use std::{
    fs,
    path::{Path, PathBuf},
};

use coel_model::{
    nn::batch::Want,
    serve::{block_on::block_on, device_name::Device, options::EngineSettings, setup::ExecutorKind},
};
use coel_weights::{
    checkpoint::Checkpoint,
    config::QueryScale,
    gguf::{self, Header, TensorType, Writer},
    layer_weights::LayerWeights,
    layout::Role,
    matrix::DType,
    packed::Encoding,
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::families::{compare, family};
use crate::whole::loaded_engine;

/// The files of llama.cpp's converter, each named after its checkpoint.
const CONVERTED: [&str; 23] = [
    "deepseek-v3",
    "flint",
    "gemma4",
    "gemma4-per-layer",
    "glm4-moe",
    "gpt-oss-mxfp4",
    "granite-hybrid",
    "granite-moe",
    "llama-3",
    "hy3",
    "qwen3_5-moe",
    "qwen3_5",
    "qwen3-next",
    "qwen3-vl-moe",
    "kimi-k25",
    "minimax-m2",
    "qwen4-exp",
    "deepseek-v4-fp4",
    "nemotron-h",
    "nemotron-h-latent",
    "deepseek-v32",
    "glm-moe-dsa",
    "glm5-next",
];

fn converted(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/gguf/{name}.gguf"))
}

fn source(name: &str) -> PathBuf {
    let quantized = family("../quantized").join(name);
    if quantized.is_dir() { quantized } else { family(name) }
}

fn editable(name: &str) -> Writer {
    let file = fs::read(converted(name)).unwrap();
    let header = Header::parse(&file, file.len() as u64).unwrap();
    let mut writer = Writer::new(header.metadata);
    for tensor in header.tensors {
        let bytes = &file[tensor.offset as usize..][..tensor.bytes as usize];
        writer.add(tensor.name, &tensor.shape, tensor.kind, bytes.into());
    }
    writer
}

#[track_caller]
fn check(file: &Path, checkpoint: &Path) {
    let opened = Checkpoint::open(file).unwrap();
    // Use burn for quantized files: it computes in f32, whereas the tuned kernels round activations to int8.
    let executor = if opened.source_type().is_some() { ExecutorKind::Burn } else { ExecutorKind::Tuned };
    let report = compare(&opened, &checkpoint.join("reference.safetensors"), executor);
    assert!(report.passed && report.max_rel_logit_error <= 1e-5, "{}: {report:?}", checkpoint.display());
    assert_eq!(report.greedy_equal, 48, "{}", checkpoint.display());
}

#[test]
fn files_of_llama_cpp_match_transformers() {
    for name in CONVERTED {
        check(&converted(name), &source(name));
    }
}

/// llama.cpp's converter leaves out the key of this scale, although llama.cpp reads it.
#[test]
fn mistral4_matches_transformers_with_its_query_scale() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = editable("mistral4");
    writer.metadata.insert("mistral4.attention.temperature_scale", 0.3f32);
    writer.write(&dir.path().join("scaled.gguf")).unwrap();
    check(dir.path(), &family("mistral4"));
}

#[test]
fn mistral4_without_its_query_scale_gets_the_default() {
    let opened = Checkpoint::open(&converted("mistral4")).unwrap();
    assert_eq!(opened.spec().layers()[0].latent().unwrap().query_scale, Some(QueryScale { beta: 0.1, period: 6 }));
}

/// Without rotation, the logits do not show the order of a head's rows, but adapters depend on it.
#[test]
fn the_permutation_of_unrotated_queries_and_keys_is_undone() {
    let [file, folder] = [converted("nemotron-h"), family("nemotron-h")].map(|path| {
        let opened = Checkpoint::open(&path).unwrap();
        let weights = LayerWeights::read(opened.spec(), 3, opened.tensors()).unwrap();
        [Role::Query, Role::Key].map(|role| {
            let mut row = vec![0.0; opened.spec().hidden_size()];
            weights.matrix(role).unwrap().widen_row(1, &mut row);
            row
        })
    });
    assert_eq!(file, folder);
}

/// Early versions of llama.cpp's converter kept the fused `in_proj_qkvz` matrix in the checkpoint's layout.
#[test]
fn an_early_qwen3_next_file_matches_transformers() {
    let (dir, mut early) = (tempfile::tempdir().unwrap(), editable("qwen3-next"));
    early.tensors.retain(|tensor| !["blk.0.attn_qkv.weight", "blk.0.attn_gate.weight"].contains(&tensor.name.as_str()));
    let source = Checkpoint::open(&family("qwen3-next")).unwrap();
    let fused = source.tensors().get("model.layers.0.linear_attn.in_proj_qkvz.weight").unwrap();
    early.add("blk.0.ssm_in.weight", &fused.shape, DType::BF16, fused.bytes.as_slice().into());
    early.write(&dir.path().join("early.gguf")).unwrap();
    check(dir.path(), &family("qwen3-next"));
}

fn q8_0(block: &[f32]) -> impl Iterator<Item = u8> {
    let scale = block.iter().fold(0.0f32, |largest, value| largest.max(value.abs())) / 127.0;
    let levels = block.iter().map(move |value| (value / scale).round() as i8 as u8);
    half::f16::from_f32(scale).to_le_bytes().into_iter().chain(levels)
}

/// Requires over 90 % of the routes to match. Rounding changes a few nearly tied routes, whereas a wrong matmul would
/// make them all random.
#[test]
fn tables_and_stream_mixers_may_be_quantized_too() {
    for name in ["qwen3-next", "qwen4-exp", "deepseek-v4-fp4", "nemotron-h-latent", "glm5-next"] {
        let (dir, mut writer) = (tempfile::tempdir().unwrap(), editable(name));
        for tensor in &mut writer.tensors {
            let is_quantizable =
                matches!(tensor.shape[..], [_, .., cols] if cols % 32 == 0) && !tensor.name.contains("ffn_gate_inp");
            let Some(dtype) = tensor.kind.dtype().filter(|_| is_quantizable) else { continue };
            let mut values = vec![0.0; tensor.shape.iter().product()];
            dtype.widen(&tensor.bytes, &mut values);
            tensor.kind = TensorType::packed(Encoding::Q8_0).unwrap();
            tensor.bytes = values.chunks(32).flat_map(q8_0).collect();
        }
        writer.write(&dir.path().join("q8.gguf")).unwrap();
        let reference = source(name).join("reference.safetensors");
        let opened = Checkpoint::open(dir.path()).unwrap();
        let report = compare(&opened, &reference, ExecutorKind::Tuned);
        assert!(10 * report.routes_equal > 9 * report.routes_total, "{name}: {report:?}");
        assert!(logits(&opened, ExecutorKind::Tuned, 24) == logits(&opened, ExecutorKind::Tuned, 1), "{name}");
    }
}

/// The logits of 24 tokens, computed `step` tokens at a time.
fn logits(checkpoint: &Checkpoint, executor: ExecutorKind, step: usize) -> Vec<f32> {
    let settings = EngineSettings { executor, kv_tokens: 128, ..EngineSettings::default() };
    let engine = loaded_engine(Device::Cpu, checkpoint, settings);
    let (mut session, tokens) = (engine.open_session(32).unwrap(), Vec::from_iter(3..27));
    tokens.chunks(step).flat_map(|chunk| block_on(session.advance(chunk, Want::All)).unwrap().logits).collect()
}

/// Moving a power of two from a matrix's block scales to its global scale changes no bit.
#[test]
fn global_scales_of_nvfp4_reach_every_matrix() {
    for name in ["granite-moe", "qwen3_5-moe", "deepseek-v3"] {
        let (dir, mut plain) = (tempfile::tempdir().unwrap(), editable(name));
        let mut scaled = Writer::new(plain.metadata.clone());
        for (seed, tensor) in plain.tensors.iter_mut().enumerate() {
            let mut bytes = tensor.bytes.clone();
            if matches!(tensor.shape[..], [_, .., cols] if cols % 64 == 0) {
                let count = if tensor.name.contains("_exps") { tensor.shape[0] } else { 1 };
                let (blocks, exponent) = (tensor.shape.iter().product::<usize>() / 64, |matrix| 1 + matrix as u8 % 5);
                tensor.kind = TensorType::packed(Encoding::NVFP4).unwrap();
                tensor.bytes = Encoding::NVFP4.random_blocks(blocks, seed as u64);
                tensor.bytes.chunks_mut(36).flat_map(|block| &mut block[..4]).for_each(|scale| *scale += 16);
                bytes = tensor.bytes.clone();
                for (index, block) in bytes.chunks_mut(36).enumerate() {
                    block[..4].iter_mut().for_each(|scale| *scale += 8 * exponent(index * count / blocks));
                }
                let scales = (0..count).flat_map(|matrix| (1.0 / f32::from(1u8 << exponent(matrix))).to_le_bytes());
                scaled.add(tensor.name.replace(".weight", ".scale"), &[count], DType::F32, scales.collect());
            }
            scaled.add(&tensor.name, &tensor.shape, tensor.kind, bytes);
        }
        let [plain, scaled] = [("plain.gguf", plain), ("scaled.gguf", scaled)].map(|(file, writer)| {
            writer.write(&dir.path().join(file)).unwrap();
            Checkpoint::open(&dir.path().join(file)).unwrap()
        });
        for (executor, step) in [(ExecutorKind::Tuned, 23), (ExecutorKind::Burn, 24)] {
            assert!(logits(&plain, executor, step) == logits(&scaled, executor, step), "{name} on {executor}");
        }
    }
}

/// `make_gguf_goldens.py` checks these families against llama.cpp's converter too, but their files are not committed.
#[test]
fn the_other_families_match_transformers() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["llama-tied", "mixtral", "qwen2", "qwen2-moe-step-2", "qwen3-moe-dense-first", "olmoe-clipped"] {
        let file = dir.path().join(format!("{name}.gguf"));
        Checkpoint::open(&family(name)).unwrap().to_gguf(|_, _| None).unwrap().write(&file).unwrap();
        check(&file, &family(name));
    }
}

/// When a remote model is pulled, its configuration is read from a sparse file that has only the header and the small
/// ranges.
#[test]
fn header_and_small_ranges_give_the_whole_configuration() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["llama-3", "gemma4"] {
        let whole = fs::read(converted(name)).unwrap();
        let header = Header::parse(&whole, whole.len() as u64).unwrap();
        let mut sparse = vec![0; whole.len()];
        for range in header.small_ranges().into_iter().chain(std::iter::once(0..header.bytes)) {
            let range = range.start as usize..range.end as usize;
            sparse[range.clone()].copy_from_slice(&whole[range]);
        }
        let path = dir.path().join(format!("{name}.gguf"));
        fs::write(&path, sparse).unwrap();
        let files = |path: &Path| Checkpoint::open_headers(path).unwrap().read_files().unwrap();
        assert!(files(&path) == files(&converted(name)), "{name}");
    }
}

/// The fuzz target's samples are Llama files, so this test covers the keys of the other architectures.
#[test]
fn corrupt_metadata_values_never_panic() {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for name in CONVERTED {
        let file = fs::read(converted(name)).unwrap();
        let metadata = Header::parse(&file, file.len() as u64).unwrap().metadata;
        let prefix = format!("{}.", metadata.get_string("general.architecture").unwrap().unwrap());
        let mut refused = 0;
        for (key, _) in metadata.iter().filter(|(key, _)| key.starts_with(&prefix)) {
            let stored = [&(key.len() as u64).to_le_bytes(), key.as_bytes()].concat();
            // The value follows the key and its type.
            let at = file.windows(stored.len()).position(|bytes| bytes == stored).unwrap() + stored.len() + 4;
            for value in [0, 1, random.random_range(2..70), 1 << 24, u32::MAX] {
                let mut changed = file.clone();
                changed[at..at + 4].copy_from_slice(&value.to_le_bytes());
                refused += usize::from(gguf::check(changed).is_err());
            }
        }
        assert!(refused > 20, "{name}: {refused}");
    }
}
