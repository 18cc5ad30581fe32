//! Tests each architecture with modified copies of the files from llama.cpp's converter.

use std::io::Write;

use super::*;
use crate::{layer_weights::LayerWeights, layout::Role};
use names::NGRAM_TABLE;

#[track_caller]
fn check_variant_refused(name: &str, change: impl FnOnce(&mut Writer), words: &[&str]) {
    let mut writer = golden(name);
    change(&mut writer);
    check_refused(writer.to_bytes(), words);
}

/// The configuration is hashed into a model's id.
#[test]
fn generated_configurations_are_pinned() {
    let pinned = [
        ("deepseek-v3", "279e8bef"),
        ("deepseek-v4-fp4", "2b9fc8a9"),
        ("gemma4", "5b037808"),
        ("glm4-moe", "af258123"),
        ("gpt-oss-mxfp4", "93689f39"),
        ("granite-moe", "fe45371a"),
        ("kimi-k25", "6d7e64b9"),
        ("llama-3", "b8a8bd8f"),
        ("minimax-m2", "bf6b1e76"),
        ("qwen3-next", "9000f5e5"),
        ("qwen3-vl-moe", "4833241d"),
        ("qwen3_5-moe", "47f07dd4"),
        ("qwen3_5", "5647a351"),
        ("qwen4-exp", "7ebf550b"),
    ];
    let found = pinned.map(|(name, _)| (name, blake3::hash(&read(&golden(name)).unwrap().files[0].1).to_hex()));
    assert_eq!(found.each_ref().map(|(name, hash)| (*name, &hash[..8])), pinned);
}

#[test]
fn merged_and_separate_matrices_are_the_same_model() {
    let merged = golden("qwen4-exp");
    let mut separate = Writer::new(merged.metadata.clone());
    for WrittenTensor { name, shape, kind, bytes } in &merged.tensors {
        let merges = [
            ("qkv_gate", "qkv", "gate", 128),
            ("beta_alpha", "beta", "alpha", 4),
            ("down_inject", "down", "inject", 32),
        ];
        let Some((both, first, second, rows)) = merges.into_iter().find(|merge| name.contains(merge.0)) else {
            separate.add(name, shape, *kind, bytes.clone());
            continue;
        };
        let (upper, lower) = bytes.split_at(bytes.len() / shape[0] * rows);
        separate.add(name.replace(both, first), &[rows, shape[1]], *kind, upper.into());
        separate.add(name.replace(both, second), &[shape[0] - rows, shape[1]], *kind, lower.into());
    }
    assert_eq!(separate.tensors.len(), merged.tensors.len() + 10);
    let [merged, separate] = [merged, separate].map(|writer| read(&writer).unwrap());
    assert!(merged.files == separate.files);
    for (name, view) in merged.tensors.iter() {
        assert!(view.bytes.as_slice() == separate.tensors.get(name).unwrap().bytes.as_slice(), "{name}");
    }
}

#[test]
fn the_indexer_has_the_stated_ratio_or_the_published_one() {
    let mut writer = golden("qwen4-exp");
    for (stated, block) in [(2u32, 2), (0, 4)] {
        writer.metadata.insert("qwen4exp.attention.compress_ratios", vec![0, 0, stated]);
        assert_eq!(read(&writer).unwrap().spec.layers()[2].indexer().unwrap().keys.block, block);
    }
}

#[test]
fn inconsistent_settings_are_refused_by_name() {
    let cases: [(_, _, Value, _); 8] = [
        ("qwen4-exp", "qwen4exp.ple.layers", vec![0, 1].into(), "ple.layers has 2 entries"),
        ("qwen4-exp", "qwen4exp.ple.layer_multipliers", vec![3, 5, -7].into(), "the entry -7"),
        ("qwen4-exp", "qwen4exp.ple.head_offsets", vec![0, 53, 112, 200].into(), "ngram_hash"),
        ("qwen4-exp", "qwen4exp.ple.head_vocab_sizes", vec![53, 0, 61, 67].into(), "ngram_hash"),
        ("deepseek-v4-fp4", "deepseek4.swiglu_clamp_exp", vec![1.5, 2.0, 1.5].into(), "differs between layers"),
        ("deepseek-v4-fp4", "deepseek4.swiglu_clamp_shexp", 2.0.into(), "swiglu_clamp_shexp"),
        ("deepseek-v4-fp4", "deepseek4.expert_gating_func", 2.into(), "sqrtsoftplus"),
        ("minimax-m2", "minimax-m2.expert_gating_func", 1.into(), "sigmoid"),
    ];
    for (name, key, value, words) in cases {
        check_variant_refused(name, |writer| _ = writer.metadata.insert(key, value), &[words]);
    }
    let retype = |name, number| move |writer: &mut Writer| tensor(writer, name).kind = TensorType::of(number).unwrap();
    check_variant_refused("deepseek-v4-fp4", retype("blk.0.ffn_gate_tid2eid.weight", 0), &["tid2eid", "not I32"]);
    check_variant_refused("deepseek-v4-fp4", retype("blk.0.attn_norm.weight", 26), &["attn_norm.weight has type I32"]);
}

#[test]
fn quantized_matrices_stay_packed() {
    for name in ["qwen3_5", "qwen3-next", "qwen3-vl-moe", "minimax-m2", "qwen4-exp", "deepseek-v4-fp4"] {
        let mut writer = golden(name);
        for tensor in writer.tensors.iter_mut().filter(|tensor| tensor.shape.len() == 2 && tensor.shape[1] % 32 == 0) {
            tensor.kind = TensorType::packed(Encoding::Q8_0).unwrap();
            tensor.bytes = Encoding::Q8_0.random_blocks(tensor.shape[0] * tensor.shape[1] / 32, 1);
        }
        let Model { spec, tensors, .. } = read(&writer).unwrap();
        for layer in 0..spec.layers().len() {
            let weights = LayerWeights::read(&spec, layer, &tensors).unwrap();
            assert!(weights.matrix(Role::Output).is_some());
            for (role, matrix) in weights.roles().filter_map(|role| Some((role, weights.matrix(role)?))) {
                assert_eq!(matrix.encoding(), Some(Encoding::Q8_0), "{name}: {role:?}");
            }
        }
    }
}

#[test]
fn a_table_of_100_gb_is_cut_into_parts_without_being_read() {
    const ROWS: usize = 1_600_000_001;
    let (mut writer, mut file) = (golden("qwen4-exp"), tempfile::NamedTempFile::new().unwrap());
    writer.tensors.retain(|tensor| tensor.name != NGRAM_TABLE);
    writer.add(NGRAM_TABLE, &[ROWS, 32], DType::BF16, Vec::new());
    let start = writer.to_bytes();
    let (mut at, end) = (start.len() as u64, (start.len() + ROWS * 64) as u64);
    coel_os::file::make_sparse(file.as_file());
    file.write_all(&start).and_then(|()| file.as_file().set_len(end)).unwrap();
    for part in parts(&Checkpoint::open(file.path()).unwrap()) {
        if part.kind.to_string().starts_with("table.") {
            assert!(part.tensors[0].offset == at && part.data_bytes() <= 1 << 30, "{part:?}");
            at += part.data_bytes();
        }
    }
    assert_eq!(at, end);
}

#[test]
fn deepseek_v4_keeps_its_layers_whether_or_not_an_announced_mtp_layer_is_counted_or_stored() {
    let mut writer = golden("deepseek-v4-fp4");
    let plain = read(&writer).unwrap();
    let (layers, is_plain) = (plain.spec.layers().len(), |it: Model| it.files == plain.files && it.stray.is_none());
    writer.metadata.insert("deepseek4.nextn_predict_layers", 1u32);
    assert!(is_plain(read(&writer).unwrap()), "announced");
    writer.metadata.insert("deepseek4.block_count", layers as u32 + 1);
    assert!(is_plain(read(&writer).unwrap()), "counted");
    for name in ["attn_norm", "nextn.eh_proj"] {
        writer.add(format!("blk.{layers}.{name}.weight"), &[8], DType::F32, vec![0; 32]);
    }
    assert!(is_plain(read(&writer).unwrap()), "stored");
}

#[test]
fn an_ordinary_block_that_is_announced_as_mtp_is_reported() {
    for name in ["glm4-moe", "qwen3_5-moe"] {
        assert_eq!(read(&golden(name)).unwrap().stray, None, "{name}");
    }
    let mut writer = quantized("mixtral");
    writer.metadata.insert("llama.nextn_predict_layers", 1u32);
    assert_eq!(read(&writer).unwrap().stray.as_deref(), Some("blk.1.attn_k.weight"));
}
