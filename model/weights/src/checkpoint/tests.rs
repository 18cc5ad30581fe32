//! Tests checkpoints with lookup tables, 4-bit experts or an MTP layer, including round trips through blobs.

use serde_json::json;
use tempfile::TempDir;

use super::*;
use crate::{
    layer_weights::{LayerWeights, token_experts::token_experts},
    ngram_table::NgramTable,
    parts::{Entry, Part, frame, part_kinds, parts},
    slices::Precision,
    slicing::{part_slices::write_part, quantized::ExactOnly, slice_checkpoint, widened_parts},
};

/// An in-memory checkpoint: its configuration, and each tensor's type, shape and bytes by name.
struct Draft {
    config: Value,
    tensors: std::collections::BTreeMap<String, (&'static str, Vec<usize>, Vec<u8>)>,
}

impl Draft {
    /// A model of one small layer whose weights are zero.
    fn new(mut config: Value) -> Self {
        for key in ["vocab_size", "hidden_size", "head_dim", "moe_intermediate_size"] {
            config[key] = json!(32);
        }
        (config["num_hidden_layers"], config["num_experts_per_tok"]) = (json!(1), json!(2));
        let tensors = part_kinds(&ModelSpec::parse(&config.to_string()).unwrap()).into_iter().flat_map(|part| part.1);
        let zeros = |TensorSpec { name, shape }| {
            let bytes = vec![0; 4 * shape.iter().product::<usize>()];
            (name, ("F32", shape, bytes))
        };
        Self { config, tensors: tensors.map(zeros).collect() }
    }

    /// A model with an n-gram table. Its two heads have 11 and 13 rows of 32 values, stored in shards of 5 rows.
    fn with_ngrams() -> Self {
        Self::new(json!({"model_type": "qwen4_exp_text", "num_experts": 2, "shared_expert_intermediate_size": 32,
            "linear_num_key_heads": 1, "linear_num_value_heads": 1, "hc_lowrank": 32, "eos_token_id": 9,
            "ple_layer_ids": [1], "ple_embed_dim": 64, "heads_per_ngram": 1, "ngram_vocab_size_base": 10,
            "make_ngram_vocab_size_divisible_by": 1, "split_ngram_parts": 5}))
    }

    fn set(&mut self, name: &str, dtype: &'static str, shape: &[usize], bytes: impl IntoIterator<Item = u8>) {
        self.tensors.insert(name.into(), (dtype, shape.into(), bytes.into_iter().collect()));
    }

    fn write(&self) -> TempDir {
        let entries = self.tensors.iter().map(|(name, (dtype, shape, bytes))| Entry {
            name,
            dtype,
            shape: shape.clone(),
            bytes: bytes.len() as u64,
        });
        let (dir, mut file) = (tempfile::tempdir().unwrap(), frame(None, &entries.collect::<Vec<_>>()));
        self.tensors.values().for_each(|tensor| file.extend(&tensor.2));
        fs::write(dir.path().join(SINGLE), file).unwrap();
        fs::write(dir.path().join("config.json"), self.config.to_string()).unwrap();
        dir
    }
}

/// The tensors as a peer would load them, from the exact blob of each part.
fn through_blobs(checkpoint: &Checkpoint) -> Tensors {
    let file = fs::read(&checkpoint.weight_files()[0]).unwrap();
    let of_part = |part: Part| {
        let mut blob = part.header();
        part.tensors.iter().for_each(|tensor| blob.extend(&file[tensor.offset as usize..][..tensor.bytes as usize]));
        let read = |offset, into: &mut [u8]| (&blob[offset as usize..]).read_exact(into);
        Part::of_blob(part.kind, blob.len() as u64, read).unwrap();
        Tensors::parse(blob.into(), "blob").unwrap()
    };
    Tensors::merge(parts(checkpoint).into_iter().map(of_part)).unwrap()
}

/// Checks that every value of row `r` of the table reads as `value(r)`.
fn check_table(draft: &Draft, value: fn(usize) -> f32) {
    let dir = draft.write();
    let checkpoint = Checkpoint::open(dir.path()).unwrap();
    let spec = checkpoint.spec();
    for tensors in
        [checkpoint.trunk().sliced(Precision::Q4).unwrap(), through_blobs(&checkpoint), through_slices(&checkpoint)]
    {
        let (table, mut seen) = (NgramTable::read(spec, 0, &tensors).unwrap().unwrap(), BTreeSet::new());
        for tokens in (0..256).map(|at| [3, at / 32, at % 32]) {
            let (rows, mut out) = (spec.layers()[0].ngrams.as_ref().unwrap().rows(&tokens), vec![0.0; 64]);
            table.embed(&tokens, &mut out).unwrap();
            assert_eq!(out, rows.iter().flat_map(|row| [value(*row); 32]).collect::<Vec<_>>());
            seen.extend(rows);
        }
        assert_eq!(seen.len(), 24);
    }
}

/// Like [`through_blobs`], but from the base slice of each part.
fn through_slices(checkpoint: &Checkpoint) -> Tensors {
    let file = fs::read(&checkpoint.weight_files()[0]).unwrap();
    let of_part = |part: Part| {
        let mut base = Vec::new();
        write_part(&part, &[WeightBytes::from(file.clone())][..], &mut base, &mut io::sink()).unwrap();
        Tensors::parse(base.into(), "base").unwrap()
    };
    Tensors::merge(widened_parts(parts(checkpoint), 1).into_iter().map(of_part)).unwrap()
}

#[test]
fn a_table_in_one_piece_is_cut_into_shards() {
    let mut draft = Draft::with_ngrams();
    draft.tensors.retain(|name, _| !is_on_disk(name));
    let values = (0..24 * 32).flat_map(|at| ((at / 32) as f32).to_le_bytes());
    draft.set(&layout::table_name(0, "ngram_embedding.weight"), "F32", &[24, 32], values);
    check_table(&draft, |row| row as f32);
}

#[test]
fn fp8_shards_share_one_scale() {
    let mut draft = Draft::with_ngrams();
    draft.config["quantization_config"] = json!({"quant_method": "fp8", "weight_block_size": [2, 2]});
    for (index, codes) in (0x50..0x68).collect::<Vec<u8>>().chunks(5).enumerate() {
        let name = layout::table_name(0, &format!("ngram_embedding.shard_{index}.weight"));
        draft.set(&name, "F8_E4M3", &[codes.len(), 32], codes.iter().flat_map(|code| [*code; 32]));
    }
    draft.set(&layout::table_name(0, "ngram_embedding.weight_scale"), "F32", &[1], 0.25f32.to_le_bytes());
    check_table(&draft, |row| ((8 + row % 8) << (row / 8)) as f32 * 0.25);
}

#[test]
fn a_table_is_not_copied_counted_or_sliced() {
    let dir = Draft::with_ngrams().write();
    let checkpoint = Checkpoint::open(dir.path()).unwrap();
    let (trunk, parts) = (checkpoint.trunk().moved(|_, bytes| bytes.owned()).unwrap(), parts(&checkpoint));
    let (mapped, owned): (Vec<_>, Vec<_>) = trunk.iter().partition(|(_, view)| view.bytes.is_mapped());
    assert_eq!((mapped.len(), trunk.data_bytes()), (5, owned.iter().map(|(_, view)| view.data_bytes()).sum()));
    let exact = parts.iter().filter(|part| ExactOnly::of(checkpoint.spec(), &parts).includes(part));
    assert!(exact.map(|part| part.kind.to_string()).eq((0..5).map(|shard| format!("table.0.{shard}"))));
}

#[cfg(unix)]
#[test]
fn a_truncated_table_is_an_error() {
    let dir = Draft::with_ngrams().write();
    let checkpoint = Checkpoint::open(dir.path()).unwrap();
    let table = NgramTable::read(checkpoint.spec(), 0, checkpoint.tensors()).unwrap().unwrap();
    fs::write(dir.path().join(SINGLE), []).unwrap();
    std::assert_matches!(table.embed(&[1], &mut [0.0; 64]), Err(ReadError::Lost { .. }));
}

#[test]
fn stored_hash_constants_must_match_the_configuration() {
    let open = |sizes: [i64; 2]| {
        let (mut draft, name) = (Draft::with_ngrams(), layout::table_name(0, "ngram_heads_vocab_sizes"));
        draft.set(&name, "I64", &[2], sizes.into_iter().flat_map(i64::to_le_bytes));
        Checkpoint::open(draft.write().path()).map(drop)
    };
    open([11, 13]).unwrap();
    assert!(open([13, 11]).unwrap_err().to_string().contains("ngram_heads_vocab_sizes does not match"));
}

/// A model with three experts. Every token is routed to experts 2 and 0, except that the last token has the route
/// `last`.
fn with_routes(dtype: &'static str, size: usize, last: [i64; 2]) -> Draft {
    let mut draft = Draft::new(json!({"model_type": "deepseek_v4", "n_routed_experts": 3, "num_attention_heads": 1,
        "o_groups": 1, "o_lora_rank": 32, "q_lora_rank": 32}));
    let experts = [2, 0].repeat(31).into_iter().chain(last);
    let bytes = experts.flat_map(|expert| expert.to_le_bytes().into_iter().take(size));
    draft.set("model.layers.0.mlp.gate.tid2eid", dtype, &[32, 2], bytes);
    draft
}

#[test]
fn hash_routing_table_survives_blobs_and_slices() {
    for (dtype, size) in [("I32", 4), ("I64", 8)] {
        let dir = with_routes(dtype, size, [1, 2]).write();
        let checkpoint = Checkpoint::open(dir.path()).unwrap();
        assert_eq!(ExactOnly::of(checkpoint.spec(), &parts(&checkpoint)), ExactOnly::default());
        for tensors in [through_blobs(&checkpoint), through_slices(&checkpoint)] {
            let table = token_experts(checkpoint.spec(), 0, &tensors).unwrap().unwrap();
            assert_eq!(table[60..], [2, 0, 1, 2]);
        }
    }
}

#[test]
fn unknown_experts_are_refused() {
    for last in [[1, 3], [1, -1], [1, 1 << 32]] {
        let dir = with_routes("I64", 8, last).write();
        let checkpoint = Checkpoint::open(dir.path()).unwrap();
        let message = token_experts(checkpoint.spec(), 0, checkpoint.tensors()).unwrap_err().to_string();
        assert!(message.contains("tid2eid routes token 31"), "{message}");
    }
}

/// Stores an expert's matrix with the 4-bit codes `at % 15`, and returns its first two rows, decoded. `values` and
/// `scales` start with each tensor's name suffix and type.
fn nibbles(values: (&str, &'static str, usize), scales: (&str, &'static str, &[u8])) -> Result<Vec<f32>, LoadError> {
    let (mut draft, name) = (with_routes("I64", 8, [1, 2]), "model.layers.0.mlp.experts.1.w2.weight");
    draft.config["quantization_config"] = json!({"quant_method": "fp8"});
    draft.tensors.remove(name);
    let stored = |suffix| format!("layers.0.ffn.experts.1.w2.{suffix}");
    let codes = (0..512).map(|at| (2 * at % 15 + (2 * at + 1) % 15 * 16) as u8);
    draft.set(&stored(values.0), values.1, &[32, values.2], codes);
    draft.set(&stored(scales.0), scales.1, &[32, 1], scales.2.repeat(16));
    draft.set(&stored("weight_shape"), "I32", &[2], [32, 0, 0, 0].repeat(2));
    let dir = draft.write();
    Ok(through_blobs(&Checkpoint::open(dir.path())?).floats(name)?.1[..64].to_vec())
}

#[test]
fn fp4_has_its_published_values() {
    const E2M1: [f32; 15] = [0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0, 0.0, -0.5, -1.0, -1.5, -2.0, -3.0, -4.0];
    let found = nibbles(("weight", "I8", 16), ("scale", "F8_E8M0", &[126, 129])).unwrap();
    assert_eq!(found, (0..64).map(|at| E2M1[at % 15] * [0.5, 4.0][at / 32]).collect::<Vec<_>>());
}

#[test]
fn an_fp8_checkpoint_with_fp4_experts_is_not_sliced() {
    let (fixture, out) =
        (concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/quantized/deepseek-v4-fp4"), TempDir::new().unwrap());
    let message = slice_checkpoint(Path::new(fixture), out.path(), |_, _| {}).unwrap_err().to_string();
    assert!(message.contains("its experts are stored in a form that has no slices"), "{message}");
}

#[test]
fn int4_has_its_published_values() {
    let read = |scales: [f32; 2]| {
        let scales = scales.map(|scale| half::bf16::from_f32(scale).to_le_bytes());
        nibbles(("weight_packed", "I32", 4), ("weight_scale", "BF16", scales.as_flattened()))
    };
    let scales = [0.75, 129.0 / (1 << 24) as f32];
    assert_eq!(read(scales).unwrap(), (0..64).map(|at| ((at % 15) as f32 - 8.0) * scales[at / 32]).collect::<Vec<_>>());
    assert!(read([1.0, 1e6]).unwrap()[32..].iter().all(|value| !value.is_finite()));
    let message = nibbles(("weight_packed", "I32", 4), ("weight_scale", "F32", &[0; 8])).unwrap_err().to_string();
    assert!(message.contains("w2.weight_scale") && message.contains("BF16 and F16"), "{message}");
}

#[test]
fn dense_qwen3_5_and_qwen3_next_have_an_mtp_layer() {
    for (model_type, experts) in [("qwen3_5_text", 0), ("qwen3_next", 2)] {
        let mut draft = Draft::new(json!({"model_type": model_type, "full_attention_interval": 1, "num_experts": 2,
            "intermediate_size": 32}));
        for (name, tensor) in draft.tensors.clone() {
            draft.tensors.insert(name.replace("model.layers.", "mtp.layers."), tensor);
        }
        for norm in ["norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden"] {
            draft.set(&format!("mtp.{norm}.weight"), "F32", &[32], [0; 128]);
        }
        draft.set("mtp.fc.weight", "F32", &[32, 64], vec![0; 8192]);
        let dir = draft.write();
        let checkpoint = Checkpoint::open(dir.path()).unwrap();
        let (mtp, tensors) = (MtpSpec::of(checkpoint.spec()).unwrap(), checkpoint.mtp.unwrap());
        LayerWeights::read(&mtp.extended, mtp.layer, &tensors).unwrap();
        assert_eq!((mtp.experts().count(), &mtp.input(&tensors).unwrap().0[0][..]), (experts, &[1.0; 32][..]));
    }
}

/// A copy of a tiny checkpoint's weights and configuration.
fn copy_of(fixture: &str) -> TempDir {
    let (from, to) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests").join(fixture), TempDir::new().unwrap());
    for file in [SINGLE, "config.json"] {
        fs::copy(from.join(file), to.path().join(file)).unwrap();
    }
    to
}

#[cfg(unix)]
#[test]
fn blank_expert_matches_real_shapes_without_reading_weights() {
    use crate::{
        layer_weights::{blank::blank_expert, expert},
        slices::Weight,
    };

    for fixture in ["quantized/deepseek-v4-fp4", "quantized/kimi-k2-int4", "families/qwen3-vl-moe"] {
        let dir = copy_of(fixture);
        let checkpoint = Checkpoint::open(dir.path()).unwrap();
        let (spec, id) = (checkpoint.spec(), checkpoint.spec().experts().last().unwrap());
        let form = |weight| {
            let Weight::Exact(matrix) = &weight else { unreachable!() };
            (weight.is_mapped(), matrix.rows(), matrix.cols(), matrix.dtype(), matrix.encoding())
        };
        let tensors = checkpoint.expert(id);
        let real = expert(spec, id, &tensors).unwrap().map(form);
        fs::write(dir.path().join(SINGLE), []).unwrap();
        assert_eq!(blank_expert(spec, id, &tensors).unwrap().map(form), real, "{fixture}");
        std::assert_matches!(tensors.intact(), Err(ReadError::Changed { .. }), "a read would have lost the file");
        assert!(blank_expert(spec, ExpertId { index: 0, ..id }, &tensors).is_none());
        assert!(blank_expert(spec, id, checkpoint.tensors()).is_none());
    }
}

#[test]
fn qwen3_vl_shape_error_suggests_the_transformers_version() {
    let dir = copy_of("families/qwen3-vl-moe");
    let open = |version: &str| {
        let path = dir.path().join("config.json");
        let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        config["transformers_version"] = json!(version);
        fs::write(path, config.to_string()).unwrap();
        Checkpoint::open(dir.path())
    };
    let message = open("5.2.0").unwrap_err().to_string();
    assert!(message.contains(r#"set transformers_version in config.json to "4.0""#), "{message}");
    open("4.0").unwrap();
}

#[test]
fn a_layer_after_the_last_is_optional_only_if_it_is_an_mtp_layer() {
    let mut draft = Draft::new(json!({"model_type": "qwen3_next", "num_experts": 2, "linear_num_key_heads": 1,
        "linear_num_value_heads": 1, "shared_expert_intermediate_size": 32}));
    let mut add = |name: &str| {
        draft.set(name, "F32", &[32], [0; 128]);
        let dir = draft.write();
        Checkpoint::open(dir.path()).unwrap().check_all_used()
    };
    assert_eq!(add("mtp.norm.weight"), Ok(()));
    let why = add("model.layers.1.input_layernorm.weight").unwrap_err().to_string();
    assert!(why.contains("model.layers.1.input_layernorm.weight") && why.contains("num_hidden_layers"), "{why}");
    assert_eq!(add("model.layers.1.enorm.weight"), Ok(()));
}
