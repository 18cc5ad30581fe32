//! GGUF files give the logits that transformers computed from the checkpoints that they were converted from.
//! `scripts/make_gguf_goldens.py` makes those in `tests/gguf` with llama.cpp's converter.

use std::{
    fs,
    path::{Path, PathBuf},
};

use coel_model::{
    serve::setup::ExecutorKind,
    weights::{
        checkpoint::Checkpoint,
        gguf::{self, Header},
    },
};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::families::{compare, family};

/// The files of llama.cpp's converter, each named after its checkpoint.
const CONVERTED: [&str; 7] =
    ["deepseek-v3", "gemma4", "glm4-moe", "gpt-oss-mxfp4", "granite-moe", "llama-3", "qwen3_5-moe"];

fn converted(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/gguf/{name}.gguf"))
}

#[track_caller]
fn check(file: &Path, checkpoint: &Path) {
    let opened = Checkpoint::open(file).unwrap();
    // burn computes quantized weights in f32, where the tuned kernels round activations to int8.
    let executor = if opened.source_type().is_some() { ExecutorKind::Burn } else { ExecutorKind::Tuned };
    let report = compare(&opened, &checkpoint.join("reference.safetensors"), executor);
    assert!(report.passed && report.max_rel_logit_error <= 1e-5, "{}: {report:?}", checkpoint.display());
    assert_eq!(report.greedy_equal, 48, "{}", checkpoint.display());
}

#[test]
fn files_of_llama_cpp_match_transformers() {
    for name in CONVERTED {
        let quantized = family("../quantized").join(name);
        check(&converted(name), &if quantized.is_dir() { quantized } else { family(name) });
    }
}

/// The script checks these families against llama.cpp's converter too, but their files are not kept.
#[test]
fn the_other_families_match_transformers() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["llama-tied", "mixtral", "qwen2", "qwen2-moe-step-2", "qwen3-moe-dense-first", "olmoe-clipped"] {
        let file = dir.path().join(format!("{name}.gguf"));
        Checkpoint::open(&family(name)).unwrap().to_gguf(|_, _| None).unwrap().write(&file).unwrap();
        check(&file, &family(name));
    }
}

/// A pull opens a sparse file with these bytes only.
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

/// The fuzz target's samples are Llama files; this reaches the keys of the other architectures.
#[test]
fn changed_settings_are_refused_or_read() {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for name in CONVERTED {
        let file = fs::read(converted(name)).unwrap();
        let metadata = Header::parse(&file, file.len() as u64).unwrap().metadata;
        let prefix = format!("{}.", metadata.string("general.architecture").unwrap().unwrap());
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
