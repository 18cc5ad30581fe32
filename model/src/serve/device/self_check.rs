//! Compares a GPU with the CPU on one whole layer, before the GPU may serve.
//!
//! Small synthetic models run through an ordinary engine on both devices: a prompt, then single tokens. Their logits
//! depend on norms, projections, rotary embedding, the caches, attention or DeltaNet, the router, experts and the
//! output head.

use std::sync::Arc;

use coel_kernels::kv::KvPrecision;
use coel_weights::{
    config::{Mixing, ModelSpec},
    internal::table_shards,
    layout::{self, TensorSpec},
    packed::Encoding,
    parts::{Entry, frame},
    slices::Precision,
    tensors::Tensors,
};
use half::bf16;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use serde_json::json;

use super::{Device, DeviceError};
use crate::{
    nn::batch::Want,
    serve::{
        block_on::block_on,
        drivers::{Memo, open_with, work_limit},
        error::EngineError,
        ids::SessionId,
        jobs::{Job, JobQueue},
        options::EngineOptions,
        results::Advanced,
        session::{Session, SessionOptions},
        setup::{EngineSetup, ExecutorKind},
        state::EngineState,
        worker,
    },
};

const VOCABULARY: usize = 512;
const EXPERTS: usize = 4;
/// Enough rows for several tiles and two KV pages, with the last of each incomplete.
const PROMPT_TOKENS: u32 = 19;
const PAGE_TOKENS: usize = 16;

/// A synthetic model and its precisions.
struct Case {
    name: &'static str,
    /// Qwen2-MoE has biases and a shared expert, and Qwen3-MoE has norms of queries and keys. Qwen3.5's first layer is
    /// DeltaNet. DeepSeek-V3 has latent attention and a sigmoid router.
    family: [&'static str; 2],
    hidden: usize,
    /// Set if the output head is packed. Only the tuned kernels run such a case, since burn has no kernels specific to
    /// an encoding.
    head: Option<Encoding>,
    trunk: Precision,
    /// For the experts with even and with odd numbers.
    experts: [Precision; 2],
    kv: KvPrecision,
    /// The largest error of a logit, relative to the largest logit.
    tolerance: f32,
}

const CASES: [Case; 5] = [
    Case {
        name: "exact",
        family: ["qwen2_moe", "Qwen2MoeForCausalLM"],
        hidden: 128,
        head: None,
        trunk: Precision::Exact,
        experts: [Precision::Exact; 2],
        kv: KvPrecision::F32,
        tolerance: 1e-3,
    },
    // Activations are rounded to 8 bits here, so a difference in the last bit can grow to a whole quantization step.
    Case {
        name: "quantized",
        family: ["qwen3_moe", "Qwen3MoeForCausalLM"],
        hidden: 128,
        head: None,
        trunk: Precision::Q8,
        experts: [Precision::Q4, Precision::Q8],
        kv: KvPrecision::F16,
        tolerance: 2e-2,
    },
    // In the remaining cases, only the head's input is rounded to 8 bits.
    Case {
        name: "recurrent",
        family: ["qwen3_5_moe_text", "Qwen3_5MoeForCausalLM"],
        hidden: 256,
        head: Some(Encoding::Q4_K),
        trunk: Precision::Exact,
        experts: [Precision::Exact; 2],
        kv: KvPrecision::F32,
        tolerance: 5e-3,
    },
    Case {
        name: "latent",
        family: ["deepseek_v3", "DeepseekV3ForCausalLM"],
        hidden: 256,
        head: Some(Encoding::Q6_K),
        trunk: Precision::Exact,
        experts: [Precision::Exact; 2],
        kv: KvPrecision::F32,
        tolerance: 5e-3,
    },
    Case {
        name: "codebook",
        family: ["qwen3_moe", "Qwen3MoeForCausalLM"],
        hidden: 256,
        head: Some(Encoding::IQ2_XXS),
        trunk: Precision::Exact,
        experts: [Precision::Exact; 2],
        kv: KvPrecision::F32,
        tolerance: 5e-3,
    },
];

// These cases test kernels that only one family uses, so they run only for a model of that family.
const GATED_STREAMS: Case = Case {
    name: "gated streams",
    family: ["qwen4_exp_text", "Qwen4ExpForCausalLM"],
    hidden: 64,
    head: None,
    trunk: Precision::Exact,
    experts: [Precision::Exact; 2],
    kv: KvPrecision::F32,
    tolerance: 1e-3,
};
const MIXED_STREAMS: Case = Case {
    name: "mixed streams",
    family: ["deepseek_v4", "DeepseekV4ForCausalLM"],
    hidden: 64,
    head: None,
    trunk: Precision::Exact,
    experts: [Precision::Exact; 2],
    kv: KvPrecision::F32,
    tolerance: 1e-3,
};

/// The error of a GPU's logits against the CPU's.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Comparison {
    /// The case's name and the phase, such as `exact decode`.
    pub(crate) case: String,
    /// Relative to the largest logit; infinite if a logit is missing or not a number.
    pub(crate) error: f32,
    pub(crate) tolerance: f32,
}

impl Comparison {
    pub(crate) fn passed(&self) -> bool {
        self.error <= self.tolerance
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SelfCheck(pub(crate) Vec<Comparison>);

impl SelfCheck {
    /// Fails with a description of the first comparison that is out of tolerance.
    pub(crate) fn verdict(&self) -> Result<(), String> {
        match self.0.iter().find(|comparison| !comparison.passed()) {
            Some(Comparison { case, error, tolerance }) => {
                Err(format!("{case} differs from the CPU by {error:.1e} (the tolerance is {tolerance:.0e})"))
            }
            None => Ok(()),
        }
    }
}

/// Compares `executor` on a probed GPU with the same executor on the CPU.
pub(super) fn run(device: Device, executor: ExecutorKind) -> Result<SelfCheck, String> {
    run_cases(device, executor, CASES.iter().filter(|case| case.head.is_none() || executor == ExecutorKind::Tuned))
}

/// Checks the family-specific kernels that `spec` needs and [`run`] does not cover, once per process.
pub(crate) fn check_model(device: Device, executor: ExecutorKind, spec: &ModelSpec) -> Result<(), DeviceError> {
    static KNOWN: Memo<(Device, &str), Result<(), String>> = Memo::new();
    let (Device::Cuda(_) | Device::Vulkan(_), ExecutorKind::Tuned, Some(streams)) = (device, executor, spec.streams())
    else {
        return Ok(());
    };
    let case = if matches!(streams.mixing, Mixing::Gated { .. }) { &GATED_STREAMS } else { &MIXED_STREAMS };
    let verdict = KNOWN.get((device, case.name), || run_cases(device, executor, [case])?.verdict());
    verdict.map_err(|why| DeviceError::Missing { device, missing: format!("the self-check failed: {why}") })
}

fn run_cases<'a>(
    device: Device,
    executor: ExecutorKind,
    cases: impl IntoIterator<Item = &'a Case>,
) -> Result<SelfCheck, String> {
    let mut comparisons = Vec::new();
    for case in cases {
        let model = Model::new(case);
        let found = model.run(device, executor).map_err(reason)?;
        let expected = model.run(Device::Cpu, executor).map_err(|error| format!("on the CPU: {error}"))?;
        comparisons.extend(compare(case, &expected, &found));
    }
    Ok(SelfCheck(comparisons))
}

/// The cause of an error without the engine's advice, because device selection adds its own.
fn reason(error: EngineError) -> String {
    let why = match error {
        EngineError::Start(why) | EngineError::Failed(why) | EngineError::Panicked(why) => why,
        other => other.to_string(),
    };
    why.trim_end_matches("; --device cpu works without it").to_owned()
}

/// Prefill and decode results.
type Outputs = [Vec<Advanced>; 2];

fn compare(case: &Case, expected: &Outputs, found: &Outputs) -> [Comparison; 2] {
    [(0, "prefill"), (1, "decode")].map(|(phase, name)| Comparison {
        case: format!("{} {name}", case.name),
        error: expected[phase].iter().zip(&found[phase]).map(|(cpu, gpu)| error(&cpu.logits, gpu)).fold(0.0, f32::max),
        tolerance: case.tolerance,
    })
}

/// The largest difference between the CPU's logits and the `found` ones, relative to the CPU's largest logit.
fn error(expected: &[f32], found: &Advanced) -> f32 {
    let highest = |logits: &[f32]| logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    let wanted: Vec<f32> = match &found.shortlist {
        Some(tokens) => tokens.iter().map(|token| expected.get(*token as usize).copied().unwrap_or(f32::NAN)).collect(),
        None => expected.to_vec(),
    };
    let differences = wanted.iter().zip(&found.logits).map(|(wanted, found)| (wanted - found).abs());
    // A shortlist must not miss the likeliest token.
    let differences: Vec<f32> = differences.chain([highest(expected) - highest(&wanted)]).collect();
    if wanted.len() != found.logits.len() || differences.iter().any(|difference| difference.is_nan()) {
        return f32::INFINITY;
    }
    highest(&differences) / expected.iter().fold(0.0, |largest: f32, logit| largest.max(logit.abs()))
}

struct Model {
    spec: ModelSpec,
    kv: KvPrecision,
    trunk: Tensors,
    experts: Vec<(layout::ExpertId, Tensors)>,
}

impl Model {
    fn new(case: &Case) -> Self {
        let mut config = json!({
            "model_type": case.family[0], "architectures": [case.family[1]], "torch_dtype": "bfloat16", "hidden_act": "silu",
            "num_hidden_layers": 1, "hidden_size": case.hidden, "vocab_size": VOCABULARY, "tie_word_embeddings": false,
            "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 32, "max_position_embeddings": 64,
            "rope_theta": 100.0, "rms_norm_eps": 1e-6, "intermediate_size": 64, "moe_intermediate_size": 64,
            "shared_expert_intermediate_size": 96, "num_experts": EXPERTS, "num_experts_per_tok": 2,
            "norm_topk_prob": case.trunk != Precision::Exact, "decoder_sparse_step": 1,
        });
        let own = match case.family[0] {
            "qwen3_5_moe_text" => json!({
                "linear_num_key_heads": 3, "linear_num_value_heads": 6, "linear_key_head_dim": 16, "linear_value_head_dim": 32,
            }),
            "deepseek_v3" => json!({
                "num_key_value_heads": 4, "q_lora_rank": null, "kv_lora_rank": 32, "qk_nope_head_dim": 24, "qk_rope_head_dim": 8,
                "head_dim": 8, "v_head_dim": 32, "first_k_dense_replace": 0, "n_routed_experts": EXPERTS, "n_group": 1, "topk_group": 1,
            }),
            "qwen4_exp_text" => json!({
                "num_hidden_layers": 2, "layer_types": ["linear_attention", "indexed_attention"], "hc_count": 3, "hc_lowrank": 16,
                "linear_num_key_heads": 3, "linear_num_value_heads": 6, "linear_key_head_dim": 16, "linear_value_head_dim": 32,
                "output_gate_type": "sigmoid", "indexer_n_heads": 8, "indexer_kv_heads": 1, "indexer_head_dim": 32,
                "indexer_compress_ratio": 4, "indexer_budget": 8, "ple_layer_ids": [1], "ple_embed_dim": 64, "heads_per_ngram": 1,
                "ngram_vocab_size_base": 50, "split_ngram_parts": 1, "eos_token_id": 0,
            }),
            "deepseek_v4" => json!({
                "num_key_value_heads": 1, "num_attention_heads": 6, "q_lora_rank": 32, "qk_rope_head_dim": 8, "o_groups": 2,
                "o_lora_rank": 32, "sliding_window": 6, "compress_ratios": [4], "index_n_heads": 8, "index_head_dim": 32,
                "index_topk": 2, "hc_mult": 3, "num_hash_layers": 0, "n_routed_experts": EXPERTS, "norm_topk_prob": true,
                "swiglu_limit": 1.5,
            }),
            _ => json!({}),
        };
        own.as_object().into_iter().flatten().for_each(|(key, value)| config[key] = value.clone());
        let spec = ModelSpec::parse(&config.to_string()).expect("a valid configuration");
        let rng = &mut ChaCha8Rng::seed_from_u64(1);
        let trunk =
            tensors(&[layout::trunk_tensors(&spec), table_shards(&spec, 0)].concat(), case.trunk, case.head, rng);
        let experts = layout::experts(spec.config())
            .map(|id| {
                (id, tensors(&layout::expert_tensors(&spec, id), case.experts[usize::from(id.index % 2)], None, rng))
            })
            .collect();
        Self { spec, kv: case.kv, trunk, experts }
    }

    /// Runs the model in a temporary engine. The engine's memory can be reclaimed once this returns.
    fn run(&self, device: Device, executor: ExecutorKind) -> Result<Outputs, EngineError> {
        let options =
            EngineOptions { kv_tokens: 64, page_tokens: PAGE_TOKENS, kv: self.kv, ..EngineOptions::default() };
        let setup = EngineSetup::default().with_executor(executor);
        let (queue, jobs) = JobQueue::new(Arc::new(EngineState::new(self.spec.clone(), options, setup)));
        let (open, limit) = (move || open_with(device, executor, 1), work_limit(device).map_err(EngineError::Start)?);
        let (_, thread) = worker::start_with(device, open, limit, queue.state.clone(), jobs)?;
        let outputs = block_on(self.compute(queue))?;
        // The thread has replied to every job, so the join cannot hang.
        let _ = thread.join();
        Ok(outputs)
    }

    async fn compute(&self, queue: JobQueue) -> Result<Outputs, EngineError> {
        queue.ask(|reply| Job::LoadTrunk { tensors: self.trunk.clone(), embedding_on_disk: false, reply }).await?;
        for (id, tensors) in &self.experts {
            queue.ask(|reply| Job::LoadExpert { id: *id, tensors: tensors.clone(), reply }).await?;
        }
        let mut session = Session::new(queue, SessionId(0), PROMPT_TOKENS as usize + 2, SessionOptions::default());
        let prompt: Vec<u32> = (0..PROMPT_TOKENS).map(|index| 23 * index + 1).collect();
        let prefill = vec![session.advance(&prompt, Want::All).await?];
        Ok([prefill, vec![session.advance(&[6], Want::Last).await?, session.advance(&[11], Want::Top(1)).await?]])
    }
}

/// Random weights, scaled to preserve the magnitude of activations, so that an error in any block shows in the logits.
fn tensors(specs: &[TensorSpec], precision: Precision, head: Option<Encoding>, rng: &mut ChaCha8Rng) -> Tensors {
    let stored = |spec @ TensorSpec { name, shape }: &TensorSpec| {
        let count: usize = shape.iter().product();
        if let Some(encoding) = head.filter(|_| name == layout::HEAD) {
            let bytes = encoding.random_blocks(count / encoding.block_cols(), rng.random());
            return (format!("{name}@{encoding}"), "U8", vec![shape[0], bytes.len() / shape[0]], bytes);
        }
        let values = (0..count).map(|index| bf16::from_f32(weight(spec, index, rng.random_range(-1.0..1.0))));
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

/// Element `index` of a tensor, from `noise` in -1..1.
///
/// Rounding must not change which experts a token gets. So the first columns of an embedding favor two experts by a
/// wide margin, the router mostly reads those columns, and its selection bias is small.
fn weight(TensorSpec { name, shape }: &TensorSpec, index: usize, noise: f32) -> f32 {
    let columns = shape[shape.len() - 1];
    let (row, column) = (index / columns, index % columns);
    match shape[..] {
        [EXPERTS] => 0.02 * noise,
        [_] if name.contains("norm") => 1.0 + 0.25 * noise,
        [_] => 0.5 * noise,
        _ if name == layout::EMBED && column < EXPERTS => [4.0, 3.0, -3.0, -4.0][(row + column) % EXPERTS],
        _ if name == layout::EMBED => 0.5 * noise,
        _ if name.ends_with("position_bias") => 2.0 * noise,
        [EXPERTS, _] => 0.01 * noise + if row == column { 0.2 } else { 0.0 },
        _ => noise * (3.0 / columns as f32).sqrt(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on_cpu(model: &Model) -> Outputs {
        model.run(Device::Cpu, ExecutorKind::Tuned).unwrap()
    }

    /// A copy of `tensors` in which the tensor `spec` has different random values.
    fn disturbed(tensors: &Tensors, spec: &TensorSpec, precision: Precision, head: Option<Encoding>) -> Tensors {
        let others = tensors.select(tensors.iter().map(|(name, _)| name).filter(|name| *name != spec.name));
        let other = super::tensors(std::slice::from_ref(spec), precision, head, &mut ChaCha8Rng::seed_from_u64(2));
        Tensors::merge([others, other]).unwrap()
    }

    /// A faulty kernel has the same effect as wrong weights, so changing any tensor must fail the check.
    #[test]
    fn a_change_in_any_tensor_fails_the_check() {
        for case in CASES.iter().chain([&GATED_STREAMS, &MIXED_STREAMS]) {
            let expected = on_cpu(&Model::new(case));
            let verdict = |model: &Model| SelfCheck(compare(case, &expected, &on_cpu(model)).into()).verdict();
            assert_eq!(verdict(&Model::new(case)), Ok(()));
            let whole = Model::new(case).spec;
            for spec in layout::trunk_tensors(&whole) {
                let mut model = Model::new(case);
                model.trunk = disturbed(&model.trunk, &spec, case.trunk, case.head);
                // Two exceptions. The router is always exact, and its perturbation is smaller than the quantization
                // tolerance. The selection bias is built not to change any choice.
                let is_excused = (spec.shape[0] == EXPERTS && case.tolerance > 1e-3)
                    || spec.name.ends_with(".e_score_correction_bias");
                assert!(is_excused || verdict(&model).is_err(), "{}: {}", case.name, spec.name);
            }
            for index in 0..EXPERTS {
                let mut model = Model::new(case);
                let (id, tensors) = &mut model.experts[index];
                *tensors = disturbed(tensors, &layout::expert_tensors(&whole, *id)[0], case.experts[index % 2], None);
                let error = verdict(&model).unwrap_err();
                assert!(error.starts_with(&format!("{} prefill differs from the CPU by ", case.name)), "{error}");
            }
        }
    }

    #[test]
    fn missing_and_invalid_logits_have_infinite_error() {
        let found = |logits: &[f32], shortlist: Option<&[u32]>| {
            let shortlist = shortlist.map(<[u32]>::to_vec);
            error(&[1.0, -4.0, 2.0], &Advanced { logits: logits.to_vec(), shortlist, ..Advanced::default() })
        };
        assert_eq!(found(&[1.0, -4.0, 3.0], None), 0.25);
        assert_eq!(found(&[1.0, 2.0], Some(&[0, 2])), 0.0);
        assert_eq!(found(&[1.0], Some(&[0])), 0.25, "the likeliest token is not listed");
        let invalid = [
            found(&[1.0, f32::NAN, 2.0], None),
            found(&[1.0, -4.0], None),
            found(&[2.0, 1.0], Some(&[2, 3])),
            found(&[], Some(&[])),
        ];
        assert_eq!(invalid, [f32::INFINITY; 4]);
    }
}
