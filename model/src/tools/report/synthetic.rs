//! The model that a report measures by default: a sixth of Qwen1.5-MoE-A2.7B, with random Q4 weights made in memory.
//!
//! It has 4 of the 24 layers and a sixth of the vocabulary, so a token costs a sixth as much as in the whole model. The
//! quantized values are random bytes, because quantizing floats would take a minute on a small machine.

use coel_kernels::kv::KvPrecision;
use coel_weights::{
    config::ModelSpec,
    layout::{self, TensorSpec},
    parts::{Entry, frame},
    slices::{BASE_CELL, FORMAT, NIBBLES, Slice, constants::Constants, is_sliced},
    tensors::Tensors,
};
use half::bf16;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use crate::serve::{
    device::Device,
    engine::{Engine, EngineError, block_on},
    options::EngineSettings,
    setup::ExecutorKind,
};

/// The synthetic model's name in reports.
pub const NAME: &str = "synthetic: a sixth of Qwen1.5-MoE-A2.7B (4 layers), q4, 1.3 GiB";
/// The memory that the synthetic model needs: its weights, and scratch buffers on a small card.
pub const NEEDED_BYTES: u64 = 2 << 30;
/// GPU memory for about a third of the experts.
pub(super) const DEVICE_EXPERT_BYTES: u64 = 384 << 20;

pub(super) fn shape() -> Value {
    json!({
        "model_type": "qwen2_moe", "architectures": ["Qwen2MoeForCausalLM"], "torch_dtype": "bfloat16", "hidden_act": "silu",
        "num_hidden_layers": 4, "hidden_size": 2048, "vocab_size": 25_344, "tie_word_embeddings": false,
        "num_attention_heads": 16, "num_key_value_heads": 16, "max_position_embeddings": 8192, "rope_theta": 1e6,
        "rms_norm_eps": 1e-6, "intermediate_size": 5632, "moe_intermediate_size": 1408, "shared_expert_intermediate_size": 5632,
        "num_experts": 60, "num_experts_per_tok": 4, "norm_topk_prob": false, "decoder_sparse_step": 1,
    })
}

/// The [`shape`] with matrices and a context that are small enough for tests.
#[cfg(test)]
pub(super) fn narrow_shape() -> Value {
    let mut shape = shape();
    let narrow = [("hidden_size", 256), ("moe_intermediate_size", 32), ("shared_expert_intermediate_size", 32)];
    for (key, value) in narrow.into_iter().chain([("vocab_size", 256), ("max_position_embeddings", 64)]) {
        shape[key] = json!(value);
    }
    shape
}

/// Starts an engine on a selected device, and loads the synthetic model into it.
pub fn start(device: Device, executor: ExecutorKind, threads: usize, kv_tokens: usize) -> Result<Engine, EngineError> {
    let settings = EngineSettings { executor, kv_tokens, kv: KvPrecision::F16, threads, ..EngineSettings::default() };
    load(&shape(), device, settings)
}

/// Like [`start`], for a model of `shape` with `expert_bytes` of its experts on the GPU.
pub(super) fn start_offloaded(
    shape: &Value,
    expert_bytes: u64,
    device: Device,
    executor: ExecutorKind,
    threads: usize,
    kv_tokens: usize,
) -> Result<Engine, EngineError> {
    let device_expert_bytes = Some(expert_bytes);
    let settings = EngineSettings {
        executor,
        kv_tokens,
        kv: KvPrecision::F16,
        threads,
        device_expert_bytes,
        ..EngineSettings::default()
    };
    load(shape, device, settings)
}

fn load(shape: &Value, device: Device, settings: EngineSettings) -> Result<Engine, EngineError> {
    let spec = ModelSpec::parse(&shape.to_string()).expect("a valid configuration");
    let engine = Engine::launch(device, spec, settings)?;
    let spec = engine.spec();
    let rng = &mut ChaCha8Rng::seed_from_u64(1);
    block_on(engine.load_trunk_tensors(tensors(&layout::trunk_tensors(spec), rng)))?;
    for id in spec.experts() {
        block_on(engine.load_expert_tensors(id, tensors(&layout::expert_tensors(spec, id), rng)))?;
    }
    Ok(engine)
}

/// A base slice with these tensors.
fn tensors(specs: &[TensorSpec], rng: &mut ChaCha8Rng) -> Tensors {
    let entries: Vec<_> = specs
        .iter()
        .map(|TensorSpec { name, shape }| {
            let (dtype, size, shape) = if is_sliced(name, shape) {
                ("U8", 1, Slice::Base.shape(shape[0], shape[1]).to_vec())
            } else {
                ("BF16", 2, shape.clone())
            };
            Entry { name, dtype, bytes: size * shape.iter().product::<usize>() as u64, shape }
        })
        .collect();
    let metadata = json!({"coel.format": FORMAT, "coel.slice": Slice::Base.name()}).to_string();
    let mut file = frame(Some(&metadata), &entries);
    file.reserve_exact(entries.iter().map(|entry| entry.bytes as usize).sum());
    for Entry { name, dtype, bytes, .. } in entries {
        let start = file.len();
        file.resize(start + bytes as usize, 0);
        if dtype == "U8" {
            // Tokens spread over all experts only if the weights are centered (zero point 64), and if the embeddings
            // outweigh the layers' outputs, which are nearly the same for every token.
            let scale = if name == layout::EMBED { 5e-2 } else { 2.5e-4 };
            let constants = Constants::new(Constants::scale_code(scale), 64).0.to_le_bytes();
            for cell in file[start..].as_chunks_mut::<BASE_CELL>().0 {
                rng.fill(&mut cell[..NIBBLES]);
                cell[NIBBLES..].as_chunks_mut().0.fill(constants);
            }
        } else {
            let mean = if name.contains("norm") { 1.0 } else { 0.0 };
            let weight = || bf16::from_f32(mean + rng.random_range(-0.03..0.03)).to_le_bytes();
            file[start..].as_chunks_mut().0.fill_with(weight);
        }
    }
    Tensors::parse(file.into(), "the synthetic model").expect("a valid slice")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{
        nn::batch::Want,
        tools::report::{offload::Offloaded, speed::Speed},
    };

    #[test]
    fn a_small_synthetic_model_uses_all_its_experts_and_can_be_measured() {
        let settings = EngineSettings { kv_tokens: 64, threads: 1, ..EngineSettings::default() };
        let engine = load(&narrow_shape(), Device::Cpu, settings).unwrap();
        let tokens: Vec<u32> = (0..64).collect();
        let (advanced, routes) =
            block_on(engine.open_session(64).unwrap().advance_watched(&tokens, Want::All)).unwrap();
        assert!(advanced.logits.iter().all(|logit| logit.is_normal()));
        for layer in routes {
            let used: BTreeSet<_> = layer.iter().flatten().map(|route| route.expert).collect();
            assert!(used.len() > 40, "{used:?}");
        }
        let speed = Speed::measure(&engine, 10.0).unwrap();
        assert!(speed.prefill_tokens <= 64 && speed.prefill_tok_s > 0.0 && speed.bandwidth_share > 0.0, "{speed:?}");
        assert!(!speed.is_offloaded);
        let mut fast = speed;
        fast.prefill_tok_s = 1e4;
        fast.decode_tok_s = 2.0;
        let request = Offloaded::measure(&engine, &fast).unwrap();
        assert_eq!([request.prefill.tokens, request.decode.tokens], [56, 8], "the request fills the context");
    }
}
