//! The stored format: pinned bytes, round trips and damaged input.

use serde_json::json;

use super::*;
use crate::{
    Lora, Target,
    testing::{self, assert_refused},
};

fn load(manifest: &Manifest, blobs: &[Vec<u8>], layers: impl RangeBounds<usize>) -> Result<Adapter, AdapterError> {
    manifest.load(layers, |entry| Ok(&blobs[manifest.layers.iter().position(|listed| listed == entry).unwrap()]))
}

fn small_layer() -> LayerAdapter {
    let key = Lora::new(1, 2.0, vec![1.0, -2.0], vec![0.5]).unwrap();
    let down = Lora::new(2, 0.25, vec![3.0, 4.0], vec![5.0, 6.0]).unwrap();
    [(Target::ExpertDown(2), down), (Target::Key, key)].into_iter().collect()
}

/// Stored adapters must stay readable and keep their ids. If this fails, the change needs a new format version.
#[test]
fn version_1_is_pinned() {
    let header = [1, 2];
    let key = [1, 1, 2, 1, 0x4000_0000, 0x3f80_0000, 0xc000_0000, 0x3f00_0000];
    let down = [261, 2, 1, 1, 0x3e80_0000, 0x4040_0000, 0x4080_0000, 0x40a0_0000, 0x40c0_0000];
    let words = [&header[..], &key, &down].concat();
    let blob: Vec<_> = b"coelLoRA".iter().copied().chain(words.into_iter().flat_map(u32::to_le_bytes)).collect();
    let manifest = concat!(
        r#"{"version":1,"base":{"architecture":"Qwen2MoeForCausalLM","layers":2,"hidden_size":8,"experts":3,"#,
        r#""shapes":"54c8867f63385ece"},"metadata":{"rank":2,"alpha":4.0,"base_model_name":"org/model","tokens":9,"#,
        r#""expert_tokens":{"1":[5,0,13]},"figures":{"validation_loss":1.5}},"layers":[{"layer":1,"#,
        r#""hash":"d7d9249badd9c19f9d9dc6fef954b11bf6e535acbac74db34d5bf939ca825bd4","bytes":84,"experts":[2]}]}"#,
    );

    let mut adapter = Adapter::new(&testing::qwen());
    adapter.layers.insert(1, small_layer());
    adapter.metadata = Metadata {
        chat_format: None,
        rank: 2,
        alpha: 4.0,
        base_model_name: Some("org/model".into()),
        tokens: 9,
        expert_tokens: [(1, vec![5, 0, 13])].into(),
        figures: [("validation_loss".into(), 1.5)].into(),
    };
    let (written, blobs) = adapter.encode();
    assert_eq!(String::from_utf8(written.encode()).unwrap(), manifest);
    assert_eq!(blobs, [blob]);
    assert_eq!(load(&Manifest::decode(manifest.as_bytes()).unwrap(), &blobs, ..).unwrap(), adapter);
}

#[test]
fn a_stage_reads_only_its_layers() {
    let mut adapter = testing::adapter(&testing::qwen(), 2, 0.5, 1);
    adapter.metadata.figures.insert("diverged".into(), f64::NAN);
    let (manifest, mut blobs) = adapter.encode();
    let manifest = Manifest::decode(&manifest.encode()).unwrap();
    assert_eq!(load(&manifest, &blobs, ..).unwrap().layers, adapter.layers);

    blobs[0][40] ^= 1;
    let part = load(&manifest, &blobs, 1..2).unwrap();
    assert_eq!((part.layer(0), part.layer(1), &part.range), (None, adapter.layer(1), &(1..2)));
    assert_refused(part.check_whole(), "only layers 1..2 of 2");
    assert_refused(load(&manifest, &blobs, ..=0), "layer 0 does not match its manifest");
}

#[test]
fn damaged_blobs_are_refused() {
    let blob = small_layer().encode();
    assert!((0..blob.len()).all(|length| LayerAdapter::decode(&blob[..length]).is_err()));
    assert_refused(LayerAdapter::decode(&[&blob[..], &[0]].concat()), "1 bytes after its last update");
    let with = |changes: &[(usize, u32)]| {
        let mut blob = blob.clone();
        changes.iter().for_each(|(at, word)| blob[*at..][..4].copy_from_slice(&word.to_le_bytes()));
        LayerAdapter::decode(&blob)
    };
    assert_refused(with(&[(8, 2)]), "format version 2");
    assert_refused(with(&[(12, u32::MAX)]), "truncated");
    assert_refused(with(&[(16, 255)]), "unknown target 255");
    assert_refused(with(&[(16, u32::MAX)]), "unknown target");
    assert_refused(with(&[(16, 261)]), "twice or out of order");
    assert_refused(with(&[(20, 0)]), "rank must be between");
    assert_refused(with(&[(24, 0)]), "cannot have rank 1");
    assert_refused(with(&[(20, u32::MAX), (24, u32::MAX)]), "truncated");
}

#[test]
fn damaged_manifests_are_refused() {
    let manifest = serde_json::to_value(testing::adapter(&testing::qwen(), 1, 1.0, 1).encode().0).unwrap();
    let with = |pointer, value| {
        let mut manifest = manifest.clone();
        *manifest.pointer_mut(pointer).unwrap() = value;
        Manifest::decode(manifest.to_string().as_bytes())
    };
    assert_refused(Manifest::decode(br#"{"version": 2}"#), "format version 2");
    assert_refused(Manifest::decode(&vec![b' '; MANIFEST_BYTES_MAX + 1]), "the limit is");
    assert_refused(with("/layers/0/layer", json!(1)), "twice or out of order");
    assert_refused(with("/layers/1/layer", json!(2)), "lists layer 2");
    assert_refused(with("/layers/1/bytes", json!(u64::MAX)), "the limit is");
    assert_refused(with("/layers/1/hash", json!("00")), "malformed manifest");
}

#[test]
fn a_layer_survives_serde() {
    let sent = serde_json::to_vec(&small_layer()).unwrap();
    assert_eq!(serde_json::from_slice::<LayerAdapter>(&sent).unwrap(), small_layer());
}
