//! Tests every supported family: its tiny checkpoint against the results of transformers, and its tensor names.
//! `scripts/make_references.py` generates the checkpoints and the results.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::LazyLock,
    thread,
};

use coel_common::footprint::Footprint;
use coel_kernels::cpu::CpuKernels;
use coel_model::{
    nn::batch::Want,
    serve::{
        block_on::block_on, device_name::Device, engine::Engine, error::EngineError, options::EngineSettings,
        setup::ExecutorKind,
    },
    text::model::TextModel,
    tools::{
        eval::{ReferenceReport, eval_reference},
        local::LocalModel,
        popularity::route_popularity,
        synth::SynthSpec,
    },
};
use coel_weights::{
    checkpoint::Checkpoint,
    config::{Family, LayerSpec, ModelSpec},
    error::LoadError,
    layout::{self, ExpertId},
    matrix::DType,
    memory::WeightBytes,
    parts::{PartKind, parts},
    slices::Precision,
    tensors::{ElementType, Tensors},
};
use safetensors::Dtype;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    synth::{self, Stored},
    whole::{Whole, engine_at, loaded_engine, local_model},
};

/// The largest accepted error of a logit, relative to the largest logit. Both sides compute in float32, so only the
/// order of additions differs.
const LOGIT_ERROR_MAX: f64 = 1e-5;
/// The limit for DeltaNet layers. They normalize each head's output, which magnifies rounding where a query is nearly
/// orthogonal to the keys.
const RECURRENT_ERROR_MAX: f64 = 1e-4;

/// The names of the checkpoints in `tests/families`.
static FAMILIES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let folders = fs::read_dir(family("")).unwrap().map(Result::unwrap).filter(|entry| entry.path().is_dir());
    let mut names: Vec<String> = folders.map(|entry| entry.file_name().into_string().unwrap()).collect();
    names.sort();
    names
});

pub fn family(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/families").join(name)
}

fn open(name: &str) -> Checkpoint {
    Checkpoint::open(&family(name)).expect("the family's checkpoint opens")
}

fn is_plain(checkpoint: &Checkpoint) -> bool {
    checkpoint.spec().layers().iter().all(LayerSpec::is_plain)
}

#[test]
fn every_family_has_a_checkpoint() {
    let tested: Vec<Family> = FAMILIES.iter().map(|name| open(name).spec().family()).collect();
    for family in Family::ALL {
        assert!(tested.contains(family), "add a case for {family:?} to scripts/make_references.py");
    }
}

fn start(checkpoint: &Checkpoint, executor: ExecutorKind, kv_tokens: usize) -> Engine {
    let settings = EngineSettings { executor, kv_tokens, ..EngineSettings::default() };
    let engine = Engine::launch(Device::Cpu, checkpoint.spec().clone(), settings).unwrap();
    assert_eq!(engine.class().starts_with("burn"), executor == ExecutorKind::Burn);
    block_on(engine.load_checkpoint(checkpoint)).unwrap();
    engine
}

/// Runs a checkpoint on the CPU and compares it with a reference of at most 128 tokens per row.
pub fn compare(checkpoint: &Checkpoint, reference: &Path, executor: ExecutorKind) -> ReferenceReport {
    let engine = start(checkpoint, executor, 128);
    eval_reference(&LocalModel { engine, text: TextModel::open(checkpoint).unwrap() }, reference).unwrap()
}

fn check_families(executor: ExecutorKind) {
    let mut largest = (0.0, "");
    for name in FAMILIES.iter() {
        let checkpoint = open(name);
        let report = compare(&checkpoint, &family(name).join("reference.safetensors"), executor);
        println!("{name} on {executor}: logit error {:.1e}", report.max_rel_logit_error);
        let routes = 48 * checkpoint.spec().sparse_layers().count();
        let is_recurrent = checkpoint.spec().layers().iter().any(|layer| layer.delta_net().is_some());
        let error_max = if is_recurrent { RECURRENT_ERROR_MAX } else { LOGIT_ERROR_MAX };
        assert!(report.max_rel_logit_error <= error_max, "{name}: {report:?}");
        assert_eq!((report.greedy_equal, report.greedy_total), (48, 48), "{name}: {report:?}");
        assert_eq!((report.routes_equal, report.routes_total), (routes, routes), "{name}: {report:?}");
        assert!(report.passed);
        if report.max_rel_logit_error > largest.0 {
            largest = (report.max_rel_logit_error, name.as_str());
        }
    }
    println!("{executor}: {} checkpoints, largest logit error {:.1e} in {}", FAMILIES.len(), largest.0, largest.1);
}

#[test]
fn tuned_kernels_match_transformers() {
    check_families(ExecutorKind::Tuned);
}

#[test]
fn burn_matches_transformers() {
    check_families(ExecutorKind::Burn);
}

/// The references come from transformers' own dequantization of these files.
#[test]
fn quantized_safetensors_match_transformers() {
    for (name, executor, error_max) in [
        ("deepseek-v3-fp8", ExecutorKind::Tuned, LOGIT_ERROR_MAX),
        ("deepseek-v3-fp8", ExecutorKind::Burn, LOGIT_ERROR_MAX),
        ("gpt-oss-mxfp4", ExecutorKind::Burn, LOGIT_ERROR_MAX),
        ("deepseek-v4-fp4", ExecutorKind::Burn, LOGIT_ERROR_MAX),
        ("kimi-k2-int4", ExecutorKind::Burn, LOGIT_ERROR_MAX),
        // The tolerance is loose, because the 4-bit kernels round their inputs to 8 bits, which also flips a nearly
        // tied routing decision.
        ("gpt-oss-mxfp4", ExecutorKind::Tuned, 0.1),
        ("deepseek-v4-fp4", ExecutorKind::Tuned, 0.1),
        ("kimi-k2-int4", ExecutorKind::Tuned, 0.1),
    ] {
        let dir = family("../quantized").join(name);
        let report = compare(&Checkpoint::open(&dir).unwrap(), &dir.join("reference.safetensors"), executor);
        assert!(report.max_rel_logit_error <= error_max, "{name} on {executor}: {report:?}");
        assert!(report.passed || error_max > LOGIT_ERROR_MAX, "{name} on {executor}: {report:?}");
        println!("{name} on {executor}: logit error {:.1e}", report.max_rel_logit_error);
    }
}

/// The logits of 24 tokens, computed `step` at a time on an engine that has cached nothing.
fn logits_at(checkpoint: &Checkpoint, precision: Precision, step: usize) -> Vec<f32> {
    let engine = engine_at(checkpoint, precision, 128);
    let mut session = engine.open_session(32).unwrap();
    let tokens: Vec<u32> = (0..24).map(|index| index * 13 + 3).collect();
    tokens.chunks(step).flat_map(|chunk| block_on(session.advance(chunk, Want::All)).unwrap().logits).collect()
}

#[test]
fn prefill_is_bit_identical_to_decode() {
    let quantized = ["../quantized/deepseek-v3-fp8", "../quantized/deepseek-v4-fp4", "../quantized/gpt-oss-mxfp4"];
    for name in FAMILIES.iter().map(String::as_str).chain(quantized) {
        let checkpoint = open(name);
        let [prefill, decode] = [24, 1].map(|step| logits_at(&checkpoint, Precision::Exact, step));
        assert!(prefill.iter().map(|logit| logit.to_bits()).eq(decode.iter().map(|logit| logit.to_bits())), "{name}");
    }
}

/// A copy of a checkpoint in which one field of the text model has another value.
fn with_field(name: &str, key: &str, value: Value) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for file in ["config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"] {
        fs::copy(family(name).join(file), dir.path().join(file)).unwrap();
    }
    let path = dir.path().join("config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let text = if config["text_config"].is_object() { &mut config["text_config"] } else { &mut config };
    text[key] = value;
    fs::write(&path, config.to_string()).unwrap();
    dir
}

/// The largest error of a logit, relative to the largest expected one.
fn logit_error(found: &[f32], expected: &[f32]) -> f32 {
    assert_eq!(found.len(), expected.len());
    let largest = expected.iter().map(|logit| logit.abs()).fold(0.0, f32::max);
    found.iter().zip(expected).map(|(a, b)| (a - b).abs() / largest).max_by(f32::total_cmp).unwrap()
}

/// The tokens and the logits in one of a checkpoint's reference files.
fn tokens_and_logits(name: &str, file: &str) -> (Vec<u32>, Vec<f32>) {
    let reference = Tensors::parse(WeightBytes::map(&family(name).join(file)).unwrap(), file).unwrap();
    let tokens = reference.integers("input_ids").unwrap().1.into_iter().map(|token| token as u32);
    (tokens.collect(), reference.floats("logits").unwrap().1)
}

/// The sessions advance in steps of different sizes, so in a shared batch only some of the sessions complete a pooled
/// group.
#[test]
fn burn_keeps_the_groups_and_ngrams_of_sessions_apart() {
    for name in ["qwen4-exp", "deepseek-v4", "glm-moe-dsa", "glm5-next-shared", "nemotron-h"] {
        let engine = start(&open(name), ExecutorKind::Burn, 2048);
        let (tokens, logits) = tokens_and_logits(name, "reference.safetensors");
        let prompts = tokens.chunks(tokens.len() / 3).zip(logits.chunks(logits.len() / 3));
        thread::scope(|scope| {
            for ((tokens, expected), step) in prompts.cycle().zip([2, 2, 2, 3, 3, 5]) {
                let mut session = engine.open_session(tokens.len()).unwrap();
                scope.spawn(move || {
                    let advance = |chunk| block_on(session.advance(chunk, Want::All)).unwrap().logits;
                    let error = logit_error(&Vec::from_iter(tokens.chunks(step).flat_map(advance)), expected);
                    assert!(f64::from(error) <= LOGIT_ERROR_MAX, "{name} in steps of {step}: {error}");
                });
            }
        });
    }
}

/// Covers three cases: the pooled groups fill more than one block of keys, chunks end in the middle of a group, and
/// sliding windows reuse their pages.
#[test]
#[ignore = "slow; run by .ci/full slow"]
fn sparse_attention_matches_transformers_in_a_long_context() {
    const CONTEXT: usize = 2304;
    for (name, executor) in [
        ("qwen4-exp", ExecutorKind::Burn),
        ("qwen4-exp", ExecutorKind::Tuned),
        ("deepseek-v4", ExecutorKind::Burn),
        ("deepseek-v4", ExecutorKind::Tuned),
        // This model has groups of 128 tokens. Only burn runs it, because the tuned MXFP4 kernel rounds its inputs.
        ("../quantized/deepseek-v4-fp4", ExecutorKind::Burn),
    ] {
        let dir = with_field(name, "max_position_embeddings", CONTEXT.into());
        let engine = start(&Checkpoint::open(dir.path()).unwrap(), executor, CONTEXT);
        let (tokens, expected) = tokens_and_logits(name, "long.safetensors");
        let mut session = engine.open_session(CONTEXT).unwrap();
        let advance = |chunk| block_on(session.advance(chunk, Want::Last)).unwrap().logits;
        let error = logit_error(&Vec::from_iter(tokens.chunks(150).flat_map(advance)), &expected);
        println!("{name} on {executor}: logit error {error:.1e}");
        assert!(error <= 1e-4, "{name} on {executor}: {error}");
    }
}

/// Checks that the comparison with transformers is sensitive: changing one field must make it fail.
#[test]
fn a_changed_field_fails_the_reference_check() {
    let change = |name: &str, key: &str, value: Value| {
        let dir = with_field(name, key, value);
        let model = local_model(dir.path(), Device::Cpu);
        eval_reference(&model, &family(name).join("reference.safetensors")).unwrap()
    };
    for (name, key, value) in [
        ("mixtral", "rope_parameters", json!({"rope_type": "default", "rope_theta": 1e4})),
        ("granite-moe", "embedding_multiplier", json!(1.6)),
        ("granite-moe", "attention_multiplier", json!(0.25)),
        ("granite-moe", "residual_multiplier", json!(0.65)),
        ("granite-moe", "logits_scaling", json!(1.0)),
        ("granite-moe", "rms_norm_eps", json!(0.0036)),
        ("olmoe", "clip_qkv", json!(0.8)),
        ("olmoe-clipped", "clip_qkv", Value::Null),
        ("olmoe-clipped", "norm_topk_prob", json!(false)),
        ("qwen3-moe", "norm_topk_prob", json!(false)),
        ("qwen3-moe-dense-first", "norm_topk_prob", json!(true)),
        ("mixtral-window", "sliding_window", Value::Null),
        ("mixtral-window", "sliding_window", json!(8)),
        ("mixtral-window", "rope_scaling", json!({"type": "linear", "factor": 2.4, "rope_theta": 1e4})),
        ("qwen2-moe-windows", "layer_types", json!(vec!["full_attention"; 4])),
        ("qwen2-moe-windows", "original_max_position_embeddings", json!(64)),
        ("qwen3-moe-window", "use_sliding_window", json!(false)),
        ("olmoe-yarn", "max_position_embeddings", json!(256)),
        ("llama-3", "rope_parameters", json!({"rope_type": "default", "rope_theta": 1e3})),
        ("llama-3", "original_max_position_embeddings", json!(52)),
        ("qwen2-windows", "sliding_window", json!(7)),
        ("qwen2-windows", "layer_types", json!(vec!["sliding_attention"; 3])),
        ("qwen3_5-moe", "rope_parameters", json!({"rope_theta": 1e4, "partial_rotary_factor": 0.5})),
        ("gpt-oss", "swiglu_limit", json!(1.6)),
        ("gpt-oss", "swiglu_alpha", json!(1.5)),
        ("gpt-oss", "sliding_window", json!(7)),
        ("gemma4", "final_logit_softcapping", json!(4.5)),
        ("deepseek-v3", "topk_group", json!(4)),
        ("deepseek-v3", "rope_interleave", json!(false)),
        ("deepseek-v3", "routed_scaling_factor", json!(2.4)),
        ("glm4-moe-lite", "norm_topk_prob", json!(true)),
        ("minimax-m2", "rotary_dim", json!(32)),
        ("kimi-k25", "routed_scaling_factor", json!(2.5)),
        ("qwen4-exp", "indexer_budget", json!(12)),
        ("qwen4-exp", "indexer_compress_ratio", json!(2)),
        ("qwen4-exp", "output_gate_type", json!("silu")),
        ("qwen4-exp", "eos_token_id", json!(1)),
        ("deepseek-v4", "index_topk", json!(3)),
        ("deepseek-v4", "sliding_window", json!(7)),
        ("deepseek-v4", "hc_sinkhorn_iters", json!(2)),
        ("deepseek-v4", "hc_eps", json!(1e-6)),
        ("deepseek-v4", "swiglu_limit", json!(1.6)),
        ("nemotron-h", "layer_norm_epsilon", json!(1e-5)),
        ("deepseek-v32", "index_topk", json!(7)),
        ("glm-moe-dsa", "index_topk", json!(8)),
        ("glm5-next", "index_topk", json!(12)),
        ("glm5-next", "linear_lower_bound", json!(-4.0)),
        ("glm5-next", "swiglu_limit", json!(1.6)),
    ] {
        let report = change(name, key, value);
        assert!(report.max_rel_logit_error > 1e-3 && !report.passed, "{name} with another {key}: {report:?}");
    }
    let same = change("mixtral", "norm_topk_prob", json!(false));
    assert!(same.passed, "Mixtral has no such field: {same:?}");
}

/// Uses the `config.json` key names of published checkpoints, from before transformers 5.
#[test]
fn legacy_config_keys_parse_to_the_same_spec() {
    for name in FAMILIES.iter() {
        let today = fs::read_to_string(family(name).join("config.json")).unwrap();
        let mut older: Value = serde_json::from_str(&today).unwrap();
        let keys = older.as_object_mut().unwrap();
        // Skip files without this key, since they are already in their published format.
        let Some(rope) = keys.remove("rope_parameters").filter(|rope| rope["rope_theta"].is_number()) else { continue };
        if let Some(share) = rope.get("partial_rotary_factor") {
            keys.insert("partial_rotary_factor".into(), share.clone());
        }
        keys.insert("rope_theta".into(), rope["rope_theta"].clone());
        // The older key holds a scaling configuration or null.
        let is_scaled = rope["rope_type"] != "default";
        let mut scaling = if is_scaled { rope } else { Value::Null };
        if let Some(scaling) = scaling.as_object_mut() {
            scaling.remove("rope_theta");
            let kind = scaling.remove("rope_type").unwrap();
            scaling.insert("type".into(), kind);
        }
        keys.insert("rope_scaling".into(), scaling);
        let dtype = keys.remove("dtype").unwrap();
        keys.insert("torch_dtype".into(), dtype);
        if !today.contains("linear_attention") {
            keys.remove("layer_types");
        }
        let older = ModelSpec::parse(&older.to_string()).unwrap();
        assert_eq!(older, ModelSpec::parse(&today).unwrap(), "{name}");
    }
}

#[test]
fn expert_counts_agree_everywhere() {
    for name in FAMILIES.iter() {
        let checkpoint = open(name);
        let spec = checkpoint.spec();
        let experts: Vec<ExpertId> = spec.experts().collect();
        assert_eq!(experts.len(), spec.sparse_layers().count() * spec.num_experts(), "{name}");
        let parts = parts(&checkpoint);
        let listed: Vec<ExpertId> = parts.iter().filter_map(|part| part.expert()).collect();
        assert_eq!(listed, experts, "{name}");
        let tensors: usize = parts.iter().map(|part| part.tensors.len()).sum();
        assert_eq!(tensors, checkpoint.tensors().len(), "{name}: parts cover every tensor once");

        // Other layers may have tensors of another type than the model's, or tables that stay on disk.
        if !is_plain(&checkpoint) {
            continue;
        }
        let footprint = Footprint::of(spec);
        let trunk = parts.iter().filter(|part| matches!(part.kind, PartKind::Trunk { .. }));
        assert_eq!(trunk.map(|part| part.data_bytes()).sum::<u64>(), footprint.trunk_bytes, "{name}");
        let mut each = parts.iter().filter(|part| part.expert().is_some());
        assert!(each.all(|part| part.data_bytes() == footprint.expert_bytes), "{name}");
    }
}

#[test]
fn a_dense_layer_has_no_experts_to_load_or_count() {
    let checkpoint = open("qwen3-moe-step-2");
    let settings = EngineSettings { kv_tokens: 64, ..EngineSettings::default() };
    let engine = loaded_engine(Device::Cpu, &checkpoint, settings);
    assert_eq!(engine.held().len(), 12);
    let d = checkpoint.spec().hidden_size();
    let refused = block_on(engine.run_experts(2, vec![0.0; d], vec![(0, vec![0])])).unwrap_err();
    assert!(matches!(refused, EngineError::NoSuchExpert(ExpertId { layer: 2, index: 0 })), "{refused}");
    assert_eq!(checkpoint.expert(ExpertId { layer: 2, index: 0 }).len(), 0);
    let tokens: Vec<u32> = (3..50).collect();
    let counts = block_on(route_popularity(&engine, "numbers", &tokens)).unwrap().counts;
    let shape: Vec<(usize, u64)> = counts.iter().map(|layer| (layer.len(), layer.iter().sum())).collect();
    assert_eq!(shape, [(0, 0), (6, 2 * 47), (0, 0), (6, 2 * 47), (0, 0)]);
}

/// The root mean square error of the logits of a few tokens, relative to exact weights.
fn error_at(checkpoint: &Checkpoint, precision: Precision) -> f64 {
    let [exact, found] = [Precision::Exact, precision].map(|precision| logits_at(checkpoint, precision, 24));
    let squares = |values: &mut dyn Iterator<Item = f32>| values.map(|value| f64::from(value).powi(2)).sum::<f64>();
    let wrong = squares(&mut exact.iter().zip(&found).map(|(a, b)| a - b));
    (wrong / squares(&mut exact.iter().copied())).sqrt()
}

#[test]
fn every_familys_matrices_can_be_sliced() {
    for name in FAMILIES.iter() {
        // In these two, rounding changes a choice of tokens or of experts, which outweighs the matrices' own error.
        let without_choice = match name.as_str() {
            "glm-moe-dsa" => Some(with_field(name, "index_topk", json!(24))),
            "nemotron-h-latent" => Some(with_field(name, "num_experts_per_tok", json!(4))),
            _ => None,
        };
        let checkpoint =
            without_choice.as_ref().map_or_else(|| open(name), |dir| Checkpoint::open(dir.path()).unwrap());
        let [four, eight] = [Precision::Q4, Precision::Q8].map(|precision| error_at(&checkpoint, precision));
        println!("{name}: {four:.3} at Q4, {eight:.3} at Q8");
        assert!(0.0 < eight && eight < four / 2.0 && eight < 0.3, "{name}: {four} at Q4, {eight} at Q8");
    }
}

#[test]
fn a_random_checkpoint_of_another_depth_has_its_familys_tensors() {
    for name in [
        "qwen3_5-moe",
        "gemma4",
        "glm4-moe-lite",
        "qwen4-exp",
        "deepseek-v4",
        "nemotron-h",
        "glm-moe-dsa",
        "glm5-next",
        "../quantized/gpt-oss-mxfp4",
    ] {
        let dir = tempfile::tempdir().unwrap();
        SynthSpec::new(&family(name).display().to_string(), Some(5), 1).unwrap().write(dir.path(), |_, _| {}).unwrap();
        let checkpoint = Checkpoint::open(dir.path()).unwrap();
        assert_eq!((checkpoint.spec().family(), checkpoint.spec().layers().len()), (open(name).spec().family(), 5));
        assert!(logits_at(&checkpoint, Precision::Exact, 24).iter().all(|logit| logit.is_finite()), "{name}");
    }
}

/// A small checkpoint of a family, changed before it is opened.
fn open_changed(changes: &Value, change: impl FnOnce(&mut Vec<Stored>)) -> Result<Checkpoint, LoadError> {
    Checkpoint::open(synth::folder(changes.clone(), change).path())
}

/// Checks that each tensor is needed, and that an extra one with a suffix to its name is refused.
#[track_caller]
fn check_spelling(changes: Value, needed: &[&str]) {
    open_changed(&changes, |_| {}).unwrap();
    for name in needed {
        let missing = open_changed(&changes, |tensors| {
            let before = tensors.len();
            tensors.retain(|tensor| tensor.name != *name);
            assert_eq!(tensors.len(), before - 1, "the checkpoint has no tensor {name}");
        });
        let message = missing.unwrap_err().to_string();
        assert!(message.contains(name) && message.contains("missing"), "{message}");
        let other = format!("{name}_2");
        let unused = open_changed(&changes, |tensors| {
            let mut twin = tensors.iter().find(|tensor| tensor.name == *name).unwrap().clone();
            twin.name.clone_from(&other);
            tensors.push(twin);
        });
        let message = unused.unwrap_err().to_string();
        assert!(message.contains(&other) && message.contains("not part"), "{message}");
    }
}

#[test]
fn missing_and_unused_tensors_are_named_as_the_family_spells_them() {
    check_spelling(
        json!({"architectures": ["MixtralForCausalLM"], "intermediate_size": 32}),
        &[
            "model.layers.0.block_sparse_moe.gate.weight",
            "model.layers.1.block_sparse_moe.experts.3.w1.weight",
            "model.layers.1.block_sparse_moe.experts.3.w2.weight",
            "model.layers.1.block_sparse_moe.experts.3.w3.weight",
            "model.layers.0.self_attn.o_proj.weight",
        ],
    );
    check_spelling(
        json!({"architectures": ["Qwen3MoeForCausalLM"], "attention_bias": true}),
        &[
            "model.layers.0.self_attn.q_norm.weight",
            "model.layers.1.self_attn.k_norm.weight",
            "model.layers.1.self_attn.o_proj.bias",
            "model.layers.1.self_attn.v_proj.bias",
            "model.layers.1.mlp.gate.weight",
        ],
    );
    check_spelling(
        json!({"architectures": ["OlmoeForCausalLM"], "intermediate_size": 32}),
        &["model.layers.0.self_attn.q_norm.weight", "model.layers.1.mlp.experts.4.down_proj.weight"],
    );
    check_spelling(
        json!({"mlp_only_layers": [0], "intermediate_size": 48}),
        &["model.layers.0.mlp.gate_proj.weight", "model.layers.1.mlp.shared_expert_gate.weight"],
    );
}

#[test]
fn another_familys_tensors_are_refused() {
    // Qwen3 normalizes each head and OLMoE the whole projection, so their tensors have the same name but different
    // shapes.
    let qwen3 = json!({"architectures": ["Qwen3MoeForCausalLM"], "intermediate_size": 19});
    let error = open_changed(&json!({"architectures": ["OlmoeForCausalLM"], "intermediate_size": 19}), |tensors| {
        *tensors = synth::weights(&ModelSpec::parse(&synth::config(qwen3).to_string()).unwrap(), DType::BF16, 1);
    });
    let message = error.unwrap_err().to_string();
    assert!(message.contains("q_norm.weight") && message.contains("[14]") && message.contains("[84]"), "{message}");
    // A layer with experts in the file, but none in the configuration.
    let dense = json!({"mlp_only_layers": [0], "intermediate_size": 48});
    let extra = open_changed(&dense, |tensors| {
        let name = "model.layers.1.mlp.experts.0.up_proj.weight";
        let mut twin = tensors.iter().find(|tensor| tensor.name == name).unwrap().clone();
        twin.name = "model.layers.0.mlp.experts.0.up_proj.weight".into();
        tensors.push(twin);
    });
    let message = extra.unwrap_err().to_string();
    assert!(message.contains("layers.0.mlp.experts.0.up_proj") && message.contains("not part"), "{message}");
}

/// The tensors of a checkpoint as `save_pretrained(save_original_format=False)` writes them.
fn fused(checkpoint: &Checkpoint) -> Vec<Stored> {
    let spec = checkpoint.spec();
    let stored = |name: &str, shape: Vec<usize>, bytes: Vec<u8>| Stored {
        name: name.to_owned(),
        dtype: Dtype::BF16,
        shape,
        bytes,
    };
    let mut wholes: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let mut rest: BTreeMap<&str, _> = checkpoint.tensors().iter().collect();
    for id in spec.experts() {
        let block = format!("model.layers.{}.mlp.experts", id.layer);
        for (tensor, whole) in
            layout::expert_tensors(spec, id).iter().zip(["gate_up_proj", "gate_up_proj", "down_proj"])
        {
            let view = rest.remove(tensor.name.as_str()).unwrap();
            wholes.entry(format!("{block}.{whole}")).or_default().extend_from_slice(view.bytes.as_slice());
        }
    }
    let (n, d, width) = (spec.num_experts(), spec.hidden_size(), spec.moe_intermediate_size());
    let wholes = wholes.into_iter().map(|(name, bytes)| {
        let shape = if name.ends_with("down_proj") { vec![n, d, width] } else { vec![n, 2 * width, d] };
        stored(&name, shape, bytes)
    });
    let rest = rest.into_iter().map(|(name, view)| {
        assert_eq!(view.element, ElementType::Weight(DType::BF16));
        stored(&name.replace("block_sparse_moe.", "mlp."), view.shape.clone(), view.bytes.as_slice().to_vec())
    });
    wholes.chain(rest).collect()
}

#[test]
fn fused_expert_tensors_are_split_without_copying() {
    for name in FAMILIES.iter() {
        let single = open(name);
        // Qwen3-VL is published with transposed experts, which are copied as they load.
        if !is_plain(&single) || single.spec().family() == Family::Qwen3VlMoe {
            continue;
        }
        let dir = tempfile::tempdir().unwrap();
        fs::copy(family(name).join("config.json"), dir.path().join("config.json")).unwrap();
        let file = dir.path().join("model.safetensors");
        let tensors = fused(&single);
        let experts = (3 * single.spec().experts().count(), 2 * single.spec().sparse_layers().count());
        assert_eq!(tensors.len() + experts.0, single.tensors().len() + experts.1, "{name}");
        synth::write_tensors(&file, &tensors);
        let cut = Checkpoint::open(dir.path()).unwrap();
        let logits = |checkpoint: &Checkpoint| {
            let mut whole = Whole::new(CpuKernels::default(), checkpoint);
            let mut solo = whole.solo(8);
            whole.advance(&mut solo, &[5, 100, 300], Want::All, |_| {})
        };
        assert!(logits(&cut) == logits(&single), "{name}");
        let file = fs::read(&file).unwrap();
        for (a, b) in parts(&cut).iter().zip(parts(&single)) {
            assert_eq!((&a.kind, a.header()), (&b.kind, b.header()), "{name}: the blobs differ");
            for tensor in &a.tensors {
                let bytes = &file[tensor.offset as usize..(tensor.offset + tensor.bytes) as usize];
                assert!(bytes == single.tensors().get(&tensor.name).unwrap().bytes.as_slice(), "{}", tensor.name);
            }
        }
    }
    let refused = |change: &dyn Fn(&mut Vec<Stored>)| {
        let dir = tempfile::tempdir().unwrap();
        fs::copy(family("mixtral").join("config.json"), dir.path().join("config.json")).unwrap();
        let mut tensors = fused(&open("mixtral"));
        change(&mut tensors);
        synth::write_tensors(&dir.path().join("model.safetensors"), &tensors);
        Checkpoint::open(dir.path()).unwrap_err().to_string()
    };
    let message = refused(&|tensors| tensors.iter_mut().for_each(|tensor| tensor.shape.reverse()));
    assert!(message.contains("experts.gate_up_proj") && message.contains("[64, 64, 8]"), "{message}");
    let message = refused(&|tensors| {
        let mut twin = tensors.iter().find(|tensor| tensor.name.ends_with("0.mlp.experts.down_proj")).unwrap().clone();
        twin.name = "model.layers.0.block_sparse_moe.experts.2.w2.weight".into();
        (twin.shape, twin.bytes) = (vec![64, 32], twin.bytes[..64 * 32 * 2].to_vec());
        tensors.push(twin);
    });
    assert!(message.contains("layers.0.block_sparse_moe.experts.2.w2.weight appears twice"), "{message}");
    let message = refused(&|tensors| tensors.retain(|tensor| !tensor.name.ends_with("1.mlp.experts.down_proj")));
    assert!(message.contains("layers.1.block_sparse_moe.experts.0.w2.weight is missing"), "{message}");
}

#[test]
fn a_missing_fused_tensor_is_named_as_granite_publishes_it() {
    let granite = json!({"architectures": ["GraniteMoeForCausalLM"], "intermediate_size": 32});
    let error = open_changed(&granite, |tensors| tensors.retain(|tensor| !tensor.name.ends_with("w2.weight")));
    let message = error.unwrap_err().to_string();
    assert!(message.contains("layers.0.block_sparse_moe.output_linear.weight is missing"), "{message}");
}
