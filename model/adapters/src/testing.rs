//! Small models and random adapters for this crate's tests.

use coel_weights::config::ModelSpec;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use crate::{Adapter, Lora, Target, target::trunk_targets};

/// Two layers of hidden size 8, with three experts if the family has any. `changes` replaces keys of its `config.json`.
pub fn model(architecture: &str, changes: Value) -> ModelSpec {
    let mut config = json!({
        "architectures": [architecture], "vocab_size": 16, "hidden_size": 8, "num_hidden_layers": 2, "head_dim": 4,
        "num_attention_heads": 2, "num_key_value_heads": 1, "intermediate_size": 4, "moe_intermediate_size": 6,
        "shared_expert_intermediate_size": 10, "num_experts": 3, "num_local_experts": 3, "num_experts_per_tok": 2,
    });
    config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    ModelSpec::parse(&config.to_string()).unwrap()
}

/// Has a shared expert. No expert matrix is square.
pub fn qwen() -> ModelSpec {
    model("Qwen2MoeForCausalLM", json!({}))
}

/// Its fused gate and up are square, as in the published model.
pub fn granite() -> ModelSpec {
    model("GraniteMoeForCausalLM", json!({}))
}

pub fn values(count: usize, seed: u64) -> Vec<f32> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    (0..count).map(|_| rng.random_range(-1.0..1.0)).collect()
}

pub fn lora([outputs, inputs]: [usize; 2], rank: usize, scale: f32, seed: u64) -> Lora {
    Lora::new(rank, scale, values(rank * inputs, 2 * seed), values(rank * outputs, 2 * seed + 1)).unwrap()
}

/// Updates every matrix of the model except those of expert 1.
pub fn adapter(spec: &ModelSpec, rank: usize, scale: f32, seed: u64) -> Adapter {
    let mut adapter = Adapter::new(spec);
    for layer in 0..spec.layers().len() {
        let experts = [0, 2].into_iter().flat_map(Target::of_expert);
        let trunk = trunk_targets(spec, layer).into_iter().map(|(target, _)| target);
        let pairs = trunk.chain(experts).filter_map(|target| {
            let seed = seed * 10_000 + layer as u64 * 1000 + u64::from(target.code());
            Some((target, lora(target.shape(spec, layer)?, rank, scale, seed)))
        });
        adapter.layers.insert(layer, pairs.collect());
    }
    adapter
}

/// `scale * B A`, row-major.
pub fn product(lora: &Lora) -> Vec<f64> {
    let [outputs, inputs] = lora.shape();
    let term = |k, o, i| f64::from(lora.bt()[k * outputs + o]) * f64::from(lora.a()[k * inputs + i]);
    let entry = |at| (0..lora.rank()).map(|k| term(k, at / inputs, at % inputs)).sum::<f64>();
    (0..outputs * inputs).map(|at| f64::from(lora.scale()) * entry(at)).collect()
}

#[track_caller]
pub fn assert_close(found: &[f64], expected: &[f64]) {
    assert_eq!(found.len(), expected.len());
    assert!(found.iter().zip(expected).all(|(a, b)| (a - b).abs() < 1e-4), "{found:?} is not {expected:?}");
}

/// Asserts that `result` is an error whose message contains `expected`.
#[track_caller]
pub fn assert_refused<T: std::fmt::Debug>(result: Result<T, crate::AdapterError>, expected: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains(expected), "{message:?} does not contain {expected:?}");
}
