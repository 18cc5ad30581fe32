//! Checkpoint folders as found in caches and downloads. Those that other engines load must load, and errors must name
//! the real cause.

use std::{fs, path::Path};

use coel_model::{
    nn::batch::Want,
    serve::{block_on::block_on, device_name::Device},
    text::model::TextModel,
    tools::local::LocalModel,
};
use coel_weights::{
    checkpoint::Checkpoint, config::ModelSpec, error::LoadError, hub_cache, layout, matrix::DType, slices::Precision,
};
use safetensors::Dtype;
use serde_json::{Value, json};

use crate::{
    synth::{self, Stored, folder},
    whole::{check_names, fixture, local_model},
};

const POINTER: &str = "version https://git-lfs.github.com/spec/v1\n\
    oid sha256:4d7a214614ab2935c943f9e0ff69d22eadbb8f32b1258daaa5e2ca24d17e2393\nsize 12345\n";

#[track_caller]
fn check_refused(dir: &Path, words: &[&str]) {
    check_names(Checkpoint::open(dir).unwrap_err(), words);
}

#[test]
fn a_stored_tied_head_must_equal_the_embeddings() {
    let tied = json!({"tie_word_embeddings": true});
    let head = |tensors: &mut Vec<Stored>| {
        let mut head = tensors.iter().find(|tensor| tensor.name == layout::EMBED).unwrap().clone();
        head.name = layout::HEAD.into();
        tensors.push(head);
    };
    let plain = folder(tied.clone(), |_| {});
    let stored = folder(tied.clone(), head);
    let [plain, stored] = [&plain, &stored].map(|dir| Checkpoint::open(dir.path()).unwrap());
    assert!(stored.copied_head().is_some() && stored.tensors().get(layout::HEAD).is_none());
    assert_eq!(stored.tensors().len(), plain.tensors().len());

    let other = folder(tied, |tensors| {
        head(tensors);
        // Make the head differ from the embeddings in a single bit.
        *tensors.last_mut().unwrap().bytes.last_mut().unwrap() ^= 1;
    });
    check_refused(
        other.path(),
        &["model.safetensors", "lm_head.weight", "model.embed_tokens.weight", "tie_word_embeddings"],
    );
}

#[test]
fn derived_buffers_are_ignored() {
    let dir = folder(json!({}), |tensors| {
        let buffer = |name: &str, dtype, bytes| Stored { name: name.into(), dtype, shape: vec![7], bytes };
        tensors.push(buffer("model.layers.0.self_attn.rotary_emb.inv_freq", Dtype::F32, vec![0; 28]));
        tensors.push(buffer("model.rotary_emb.inv_freq", Dtype::F64, vec![0; 56]));
    });
    let checkpoint = Checkpoint::open(dir.path()).unwrap();
    assert!(checkpoint.tensors().iter().all(|(name, _)| !name.contains("rotary_emb")));
}

/// The same weights in two files and an index.
fn shard(dir: &Path) {
    let spec = ModelSpec::parse(&fs::read_to_string(dir.join("config.json")).unwrap()).unwrap();
    let tensors = synth::weights(&spec, DType::BF16, 1);
    let mut map = serde_json::Map::new();
    for (index, half) in tensors.chunks(tensors.len().div_ceil(2)).enumerate() {
        let name = format!("model-0000{}-of-00002.safetensors", index + 1);
        synth::write_tensors(&dir.join(&name), half);
        map.extend(half.iter().map(|tensor| (tensor.name.clone(), json!(name))));
    }
    fs::write(dir.join("model.safetensors.index.json"), json!({"weight_map": map}).to_string()).unwrap();
}

#[test]
fn a_complete_shard_index_takes_precedence_over_a_single_file() {
    let dir = folder(json!({}), |tensors| tensors.truncate(3));
    check_refused(dir.path(), &["missing"]);
    shard(dir.path());
    let names = |checkpoint: Checkpoint| checkpoint.weight_files().len();
    assert_eq!(names(Checkpoint::open(dir.path()).unwrap()), 2);
    // A stale index, left over from merging the shards.
    let joined = folder(json!({}), |_| {});
    fs::copy(dir.path().join("model.safetensors.index.json"), joined.path().join("model.safetensors.index.json"))
        .unwrap();
    assert_eq!(names(Checkpoint::open(joined.path()).unwrap()), 1);
    // Only some of the old shards exist, or the index is unreadable.
    fs::copy(
        dir.path().join("model-00001-of-00002.safetensors"),
        joined.path().join("model-00001-of-00002.safetensors"),
    )
    .unwrap();
    assert_eq!(names(Checkpoint::open(joined.path()).unwrap()), 1);
    for unreadable in ["{", POINTER, "{\"weight_map\": {}}"] {
        fs::write(joined.path().join("model.safetensors.index.json"), unreadable).unwrap();
        assert_eq!(names(Checkpoint::open(joined.path()).unwrap()), 1);
    }
    fs::remove_file(dir.path().join("model.safetensors")).unwrap();
    fs::remove_file(dir.path().join("model-00002-of-00002.safetensors")).unwrap();
    check_refused(dir.path(), &["model-00002-of-00002.safetensors", "index"]);
}

#[test]
fn git_lfs_pointers_are_reported() {
    for name in ["model.safetensors", "tokenizer.json", "config.json", "model.safetensors.index.json"] {
        let dir = folder(json!({}), |_| {});
        if name.contains("index") {
            fs::remove_file(dir.path().join("model.safetensors")).unwrap();
        }
        fs::write(dir.path().join(name), POINTER).unwrap();
        check_refused(dir.path(), &[name, "Git LFS pointer", "git lfs pull"]);
    }
}

#[test]
fn pickled_weights_are_reported() {
    let dir = folder(json!({}), |_| {});
    fs::rename(dir.path().join("model.safetensors"), dir.path().join("pytorch_model.bin")).unwrap();
    check_refused(dir.path(), &["pytorch_model.bin", "safetensors"]);
}

#[test]
fn architecture_is_inferred_from_model_type() {
    let dir = folder(json!({"architectures": null, "model_type": "qwen2_moe"}), |_| {});
    assert_eq!(Checkpoint::open(dir.path()).unwrap().spec().family().name(), "Qwen2MoeForCausalLM");
}

#[test]
fn a_hugging_face_cache_snapshot_opens_as_a_checkpoint() {
    let cache = tempfile::tempdir().unwrap();
    let repository = cache.path().join("models--org--tiny");
    let (blobs, snapshot) = (repository.join("blobs"), repository.join("snapshots/0123abcd"));
    fs::create_dir_all(&blobs).unwrap();
    fs::create_dir_all(&snapshot).unwrap();
    for file in ["config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja"] {
        fs::copy(fixture().join(file), blobs.join(format!("sha-of-{file}"))).unwrap();
        coel_os::file::link_file(format!("../../blobs/sha-of-{file}"), snapshot.join(file)).unwrap();
    }
    for dir in [&snapshot, &repository] {
        assert_eq!(hub_cache::repository(dir).as_deref(), Some("org/tiny"));
        let checkpoint = Checkpoint::open(dir).unwrap();
        assert_eq!(checkpoint.dir(), snapshot);
        assert!(TextModel::open(&checkpoint).unwrap().chat.is_present());
    }
}

#[test]
fn a_tokenizer_may_have_more_tokens_than_the_model() {
    let dir = tempfile::tempdir().unwrap();
    for file in ["config.json", "model.safetensors", "tokenizer_config.json", "chat_template.jinja"] {
        fs::copy(fixture().join(file), dir.path().join(file)).unwrap();
    }
    let mut tokenizer: Value = serde_json::from_slice(&fs::read(fixture().join("tokenizer.json")).unwrap()).unwrap();
    let token = json!({"id": 4096, "content": "<|image|>", "single_word": false, "lstrip": false, "rstrip": false,
        "normalized": false, "special": true});
    tokenizer["added_tokens"].as_array_mut().unwrap().push(token);
    fs::write(dir.path().join("tokenizer.json"), tokenizer.to_string()).unwrap();
    let text = TextModel::open(&Checkpoint::open(dir.path()).unwrap()).unwrap();
    let same = TextModel::open(&Checkpoint::open(&fixture()).unwrap()).unwrap();
    let encode = |text: &TextModel, prompt| text.tokenizer.encode(prompt, true);
    assert_eq!(encode(&text, "Hello, world").unwrap(), encode(&same, "Hello, world").unwrap());
    let refused = encode(&text, "Look: <|image|>").unwrap_err().to_string();
    assert!(refused.contains("`<|image|>`") && refused.contains("added"), "{refused}");
}

/// A disposable copy of the bundled checkpoint.
fn copy() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for file in ["config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"] {
        fs::copy(fixture().join(file), dir.path().join(file)).unwrap();
    }
    dir
}

fn cut(dir: &Path) {
    let file = fs::File::options().write(true).open(dir.join("model.safetensors")).unwrap();
    file.set_len(1 << 20).unwrap();
}

#[test]
fn file_truncated_during_use_is_reported() {
    let dir = copy();
    let [model, other] = [dir.path(), &fixture()].map(|dir| local_model(dir, Device::Cpu));
    let advance = |model: &LocalModel| {
        let mut session = model.engine.open_session(2).unwrap();
        block_on(session.advance(&[5, 17], Want::Last)).map(|advanced| advanced.logits)
    };
    advance(&model).unwrap();
    cut(dir.path());
    for _ in 0..2 {
        let error = advance(&model).unwrap_err().to_string();
        assert!(error.contains("model.safetensors") && error.contains("became shorter"), "{error}");
    }
    // An engine that reads other files is unaffected.
    advance(&other).unwrap();
}

#[test]
fn slicing_a_truncated_file_fails() {
    let dir = copy();
    let checkpoint = Checkpoint::open(dir.path()).unwrap();
    cut(dir.path());
    let sliced = checkpoint.trunk().sliced(Precision::Q4).unwrap_err();
    assert!(matches!(&sliced, LoadError::Read(_)) && sliced.to_string().contains("model.safetensors"), "{sliced}");
}
