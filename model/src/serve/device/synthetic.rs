//! Small random models, on which the self-check runs when the user's model is not known.
//!
//! Device selection checks [`BASIC`], so that a broken GPU is found before weights are fetched. A report checks all.

use coel_kernels::{DynKernels, kv::KvPrecision};
use coel_weights::{
    config::ModelSpec,
    layout::{self, ExpertId, TensorSpec},
    packed::Encoding,
    parts::{Entry, frame},
    slices::Precision,
    tensors::Tensors,
};
use half::bf16;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;

use super::Device;
use crate::{
    nn::trunk::{Trunk, expert_weights, needed_tensors},
    serve::{error::EngineError, self_check::SelfCheck, setup::ExecutorKind},
};

const EXPERTS: usize = 4;

/// A synthetic model and its precisions.
#[derive(Clone, Copy)]
pub(super) struct Case {
    name: &'static str,
    /// The `model_type` and the architecture in its configuration.
    family: [&'static str; 2],
    /// Of the trunk and of the experts.
    precisions: [Precision; 2],
    kv: KvPrecision,
    /// If set, only an expert of this type is checked.
    encoding: Option<Encoding>,
}

pub(super) const BASIC: Case = Case {
    name: "attention",
    family: ["qwen2_moe", "Qwen2MoeForCausalLM"],
    precisions: [Precision::Exact; 2],
    kv: KvPrecision::F16,
    encoding: None,
};

const MODELS: [Case; 7] = [
    BASIC,
    Case {
        name: "slices",
        family: ["qwen3_moe", "Qwen3MoeForCausalLM"],
        precisions: [Precision::Q8, Precision::Q4],
        kv: KvPrecision::Q8,
        ..BASIC
    },
    Case { name: "window and sinks", family: ["gpt_oss", "GptOssForCausalLM"], kv: KvPrecision::F32, ..BASIC },
    Case { name: "recurrence", family: ["qwen3_5_moe_text", "Qwen3_5MoeForCausalLM"], ..BASIC },
    Case { name: "latent attention", family: ["deepseek_v3", "DeepseekV3ForCausalLM"], ..BASIC },
    Case { name: "gated streams", family: ["qwen4_exp_text", "Qwen4ExpForCausalLM"], ..BASIC },
    Case { name: "mixed streams", family: ["deepseek_v4", "DeepseekV4ForCausalLM"], ..BASIC },
];

/// All cases. burn builds every block from the same few operations, so the first two cover it.
pub(super) fn cases(executor: ExecutorKind) -> Vec<Case> {
    let types = Encoding::ALL.iter().filter(|encoding| encoding.has_integer_kernel());
    let experts = types.map(|encoding| Case { name: "block types", encoding: Some(*encoding), ..BASIC });
    let count_max = if executor == ExecutorKind::Burn { 2 } else { usize::MAX };
    MODELS.into_iter().chain(experts).take(count_max).collect()
}

impl Case {
    pub(super) fn check(
        self,
        kernels: &mut dyn DynKernels,
        device: Device,
        executor: ExecutorKind,
    ) -> Result<(), EngineError> {
        let spec = self.spec();
        let id = ExpertId { layer: 0, index: 0 };
        let mut check = SelfCheck::new(device, executor, 1, &spec).named(format!("a test model ({})", self.name));
        if self.encoding.is_none() {
            let tensors = self.trunk(&spec);
            let trunk = Trunk::load(kernels, &spec, &tensors)?;
            check.trunk(kernels, &trunk, &tensors, self.kv, &|| {})?;
        }
        let [_, expert_precision] = self.precisions;
        let tensors = tensors(&layout::expert_tensors(&spec, id), expert_precision, self.encoding, 1);
        check.expert(kernels, &expert_weights(&spec, id, &tensors)?, &tensors)
    }

    fn trunk(self, spec: &ModelSpec) -> Tensors {
        tensors(&needed_tensors(spec, 0..spec.layers().len()), self.precisions[0], None, 1)
    }

    fn spec(self) -> ModelSpec {
        let width = if self.encoding.is_some() { 256 } else { 64 };
        let [model_type, architecture] = self.family;
        let [trunk_precision, _] = self.precisions;
        let mut config = json!({
            "model_type": model_type, "architectures": [architecture], "torch_dtype": "bfloat16", "hidden_act": "silu",
            "num_hidden_layers": 1, "hidden_size": width, "vocab_size": 128, "tie_word_embeddings": false,
            "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 32, "max_position_embeddings": 512,
            "rope_theta": 100.0, "rms_norm_eps": 1e-6, "intermediate_size": 64, "moe_intermediate_size": width,
            "shared_expert_intermediate_size": 96, "num_experts": EXPERTS, "num_experts_per_tok": 2,
            "norm_topk_prob": trunk_precision != Precision::Exact, "decoder_sparse_step": 1,
        });
        let family_keys = match model_type {
            "qwen3_5_moe_text" => json!({
                "linear_num_key_heads": 3, "linear_num_value_heads": 6, "linear_key_head_dim": 16, "linear_value_head_dim": 32,
            }),
            "gpt_oss" => {
                json!({"num_local_experts": EXPERTS, "sliding_window": 24, "layer_types": ["sliding_attention"]})
            }
            "deepseek_v3" => json!({
                "num_key_value_heads": 4, "q_lora_rank": null, "kv_lora_rank": 32, "qk_nope_head_dim": 24, "qk_rope_head_dim": 8,
                "head_dim": 8, "v_head_dim": 32, "first_k_dense_replace": 0, "n_routed_experts": EXPERTS, "n_group": 1, "topk_group": 1,
            }),
            "qwen4_exp_text" => json!({
                "num_hidden_layers": 2, "layer_types": ["linear_attention", "indexed_attention"], "hc_count": 3, "hc_lowrank": 16,
                "linear_num_key_heads": 3, "linear_num_value_heads": 6, "linear_key_head_dim": 16, "linear_value_head_dim": 32,
                "output_gate_type": "sigmoid", "indexer_n_heads": 8, "indexer_kv_heads": 1, "indexer_head_dim": 32,
                "indexer_compress_ratio": 4, "indexer_budget": 128, "ple_layer_ids": [1], "ple_embed_dim": 64, "heads_per_ngram": 1,
                "ngram_vocab_size_base": 50, "split_ngram_parts": 1, "eos_token_id": 0,
            }),
            "deepseek_v4" => json!({
                "num_key_value_heads": 1, "num_attention_heads": 6, "q_lora_rank": 32, "qk_rope_head_dim": 8, "o_groups": 2,
                "o_lora_rank": 32, "sliding_window": 6, "compress_ratios": [4], "index_n_heads": 8, "index_head_dim": 32,
                "index_topk": 32, "hc_mult": 3, "num_hash_layers": 0, "n_routed_experts": EXPERTS, "norm_topk_prob": true,
                "swiglu_limit": 1.5,
            }),
            _ => json!({}),
        };
        for (key, value) in family_keys.as_object().into_iter().flatten() {
            config[key] = value.clone();
        }
        ModelSpec::parse(&config.to_string()).expect("a valid configuration")
    }
}

/// Random weights, scaled to preserve the magnitude of activations.
fn tensors(specs: &[TensorSpec], precision: Precision, encoding: Option<Encoding>, seed: u64) -> Tensors {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let stored = |spec @ TensorSpec { name, shape }: &TensorSpec| {
        let count: usize = shape.iter().product();
        if let Some(encoding) = encoding {
            let bytes = encoding.random_blocks(count / encoding.block_cols(), rng.random());
            return (format!("{name}@{encoding}"), "U8", vec![shape[0], bytes.len() / shape[0]], bytes);
        }
        let values = (0..count).map(|_| bf16::from_f32(weight(spec, rng.random_range(-1.0..1.0))));
        (name.clone(), "BF16", shape.clone(), values.flat_map(bf16::to_le_bytes).collect())
    };
    let stored: Vec<_> = specs.iter().map(stored).collect();
    let entries = stored.iter().map(|(name, dtype, shape, bytes)| Entry {
        name,
        dtype,
        shape: shape.clone(),
        bytes: bytes.len() as u64,
    });
    let mut file = frame(None, &entries.collect::<Vec<_>>());
    stored.iter().for_each(|(.., bytes)| file.extend_from_slice(bytes));
    let tensors = Tensors::parse(file.into(), "the self-check's weights").expect("a valid file");
    tensors.sliced(precision).expect("finite weights in whole groups")
}

/// An element of a tensor, from `noise` in -1..1.
fn weight(TensorSpec { name, shape }: &TensorSpec, noise: f32) -> f32 {
    match shape[..] {
        [_] if name.contains("norm") => 1.0 + 0.25 * noise,
        [_] => 0.5 * noise,
        _ if name.ends_with("position_bias") => 2.0 * noise,
        _ => noise * (3.0 / shape[shape.len() - 1] as f32).sqrt(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{nn::forward::trial, serve::device::open};

    #[test]
    fn a_vulkan_device_passes_the_self_check() {
        let Some(device) = crate::serve::drivers::vulkan_or_skip() else { return };
        let mut kernels = open(device, 1).unwrap();
        for case in [MODELS[1], MODELS[3], MODELS[4], Case { encoding: Some(Encoding::IQ2_XXS), ..BASIC }] {
            case.check(&mut *kernels, device, ExecutorKind::Tuned).expect(case.name);
        }
    }

    /// A faulty kernel has the same effect as wrong weights, so changing any tensor must fail a trial.
    #[test]
    fn a_change_in_any_tensor_fails_a_trial() {
        let [mut device, mut cpu] = [(); 2].map(|()| open(Device::Cpu, 1).unwrap());
        for case in MODELS {
            let spec = case.spec();
            let right = case.trunk(&spec);
            let mut passes = |loaded: &Tensors| {
                let trunk = Trunk::load(&*device, &spec, loaded).unwrap();
                trial::representatives(&spec, trunk.range(), &right).into_iter().all(|layer| {
                    let findings = trial::layer([&mut *device, &mut *cpu], &trunk, &right, layer, case.kv);
                    findings.is_complete && findings.comparisons.iter().all(trial::Comparison::passed)
                })
            };
            assert!(passes(&right), "{}", case.name);
            // The embedding table stays on the host.
            for tensor in layout::trunk_tensors(&spec).iter().filter(|tensor| tensor.name != layout::EMBED) {
                let others = right.select(right.iter().map(|(name, _)| name).filter(|name| *name != tensor.name));
                let changed = tensors(std::slice::from_ref(tensor), case.precisions[0], None, 2);
                assert!(!passes(&Tensors::merge([others, changed]).unwrap()), "{}: {}", case.name, tensor.name);
            }
        }
    }
}
