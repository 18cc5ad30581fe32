//! The `config.json` of a GGUF file.
//!
//! Where a file states nothing, the value is the one that llama.cpp builds in for the architecture. Optional tensors, such
//! as biases and the output head, decide their keys by being there. The result is hashed into the model's id, so a
//! change of keys or of their order gives every GGUF model a new id.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::{
    Metadata,
    keys::{Keys, decimal, rotary_factor},
    table::Table,
    types::file_type,
};
use crate::matrix::DType;

type Describe = fn(&Source, &mut Config) -> Result<(), String>;

/// The values of `general.architecture` that coel runs.
const ARCHITECTURES: [(&str, Describe); 12] = [
    ("llama", llama),
    ("qwen2", qwen2),
    ("qwen3", qwen3),
    ("qwen2moe", qwen2_moe),
    ("qwen3moe", qwen3_moe),
    ("olmoe", olmoe),
    ("granitemoe", granite_moe),
    ("qwen35moe", qwen3_5_moe),
    ("gpt-oss", gpt_oss),
    ("gemma4", gemma4),
    ("deepseek2", deepseek2),
    ("glm4moe", glm4_moe),
];

/// `expert_gating_func` for a sigmoid.
const SIGMOID: usize = 2;

/// How the model of this `config.json` is quantized, such as `Q4_K_M`, `MXFP4` or `FP8`; `None` if it is not.
pub fn source_type(config: &[u8]) -> Option<String> {
    crate::config::ModelSpec::from_bytes(config).ok()?.quantization().map(str::to_owned)
}

/// The architecture of a file that is a language model which coel runs.
pub(super) fn architecture(metadata: &Metadata) -> Result<&'static str, String> {
    let found = metadata.string("general.architecture")?;
    match (metadata.string("general.type")?, found) {
        (Some("mmproj"), _) | (_, Some("clip")) => {
            return Err(
                "it is a vision or audio projector (mmproj), not a language model; name the model's own GGUF file \
                        (coel runs text only)"
                    .into(),
            );
        }
        (Some(kind), _) if kind != "model" => return Err(format!("it is a GGUF file of type {kind:?}, not a model")),
        _ => {}
    }
    // The tensors of such a file have the usual names and shapes, but only work on transformed activations.
    if let Some((key, _)) = metadata.iter().find(|(key, _)| key.starts_with("prism.hadamard.")) {
        return Err(format!("its weights are stored in a rotated basis ({key}), which coel does not compute"));
    }
    let found = found.ok_or("metadata key general.architecture is missing")?;
    let names = ARCHITECTURES.map(|(name, _)| name);
    let unsupported = || format!("unsupported GGUF architecture {found:?}; coel runs {}", names.join(", "));
    names.into_iter().find(|name| *name == found).ok_or_else(unsupported)
}

/// The text of `config.json`.
pub(super) fn generate(metadata: &Metadata, table: &Table) -> Result<Vec<u8>, String> {
    let architecture = architecture(metadata)?;
    let source = Source::new(Keys { metadata, architecture }, table)?;
    let mut config = source.common()?;
    for (_, describe) in ARCHITECTURES.iter().filter(|(name, _)| *name == architecture) {
        describe(&source, &mut config)?;
    }
    let mut text = serde_json::to_vec_pretty(&config.0).expect("a JSON value");
    text.push(b'\n');
    Ok(text)
}

struct Config(Map<String, Value>);

impl Config {
    /// Sets the keys of the JSON object `keys`.
    fn set(&mut self, keys: Value) {
        self.0.extend(keys.as_object().into_iter().flatten().map(|(key, value)| (key.clone(), value.clone())));
    }

    fn family(&mut self, name: &str, model_type: &str) {
        self.set(json!({"architectures": [name], "model_type": model_type}));
    }
}

/// A file, with the sizes that every architecture has.
struct Source<'a> {
    keys: Keys<'a>,
    table: &'a Table<'a>,
    /// Without those for multi-token prediction.
    layers: usize,
    hidden: usize,
    heads: usize,
    head_dim: usize,
}

impl<'a> Source<'a> {
    fn new(keys: Keys<'a>, table: &'a Table<'a>) -> Result<Self, String> {
        let layers = keys.size("block_count")?.saturating_sub(keys.count("nextn_predict_layers")?.unwrap_or(0));
        // Before anything is allocated per layer.
        if let Some(norm) =
            (0..layers.max(1)).map(|layer| format!("blk.{layer}.attn_norm.weight")).find(|name| !table.has(name))
        {
            return Err(format!("tensor {norm} is missing; the metadata says that there are {layers} layers"));
        }
        if keys.boolean("attention.causal")? == Some(false) {
            return Err("its attention is not causal: it is an embedding model, which coel does not run".into());
        }
        let hidden = keys.size("embedding_length")?;
        let heads = keys.uniform("attention.head_count", layers)?.filter(|heads| *heads > 0);
        let heads = heads.ok_or_else(|| keys.missing("attention.head_count"))?;
        let head_dim = keys.count("attention.key_length")?.unwrap_or(hidden / heads).max(1);
        Ok(Self { keys, table, layers, hidden, heads, head_dim })
    }

    fn common(&self) -> Result<Config, String> {
        let Self { keys, table, .. } = self;
        let (dtype, quantization) = self.types()?;
        let mut config = Config(Map::new());
        config.family("", "");
        config.set(json!({
            "gguf": {
                "architecture": keys.architecture,
                "type": quantization,
                "split_kv_b": table.any_layer_has("attn_k_b.weight"),
            },
            "dtype": dtype,
            "vocab_size": table.side("token_embd.weight", 1)?,
            "hidden_size": self.hidden,
            "num_hidden_layers": self.layers,
            "num_attention_heads": self.heads,
            "max_position_embeddings": keys.size("context_length")?,
            "rms_norm_eps": keys.required_float("attention.layer_norm_rms_epsilon")?,
            "tie_word_embeddings": !table.has("output.weight"),
            "eos_token_id": keys.metadata.integer("tokenizer.ggml.eos_token_id")?,
        }));
        if let Some(width) = keys.uniform("feed_forward_length", self.layers)?.filter(|width| *width > 0) {
            config.set(json!({"intermediate_size": width}));
        }
        Ok(config)
    }

    /// The float type with the most bytes, and the name of the quantization if any tensor is quantized.
    fn types(&self) -> Result<(&'static str, Option<&'static str>), String> {
        let (mut floats, mut packed) = (BTreeMap::<_, u64>::new(), BTreeMap::<_, u64>::new());
        for (_, tensor) in self.table.tensors.values() {
            match (tensor.kind.dtype(), tensor.kind.encoding()) {
                (Some(dtype), _) => *floats.entry(dtype).or_default() += tensor.bytes,
                (None, Some(encoding)) => *packed.entry(encoding).or_default() += tensor.bytes,
                (None, None) => {}
            }
        }
        let dtype = match floats.into_iter().max_by_key(|(_, bytes)| *bytes) {
            Some((DType::BF16, _)) => "bfloat16",
            Some((DType::F16, _)) => "float16",
            _ => "float32",
        };
        let stated = self.keys.metadata.integer("general.file_type")?;
        let stated = stated.and_then(|number| file_type(number, packed.keys().copied()));
        let commonest = packed.into_iter().max_by_key(|(_, bytes)| *bytes).map(|(encoding, _)| encoding.name());
        // gpt-oss keeps its experts in MXFP4 whatever the file's name and type say about the rest.
        Ok((dtype, commonest.map(|commonest| stated.filter(|_| commonest != "MXFP4").unwrap_or(commonest))))
    }

    /// The keys of grouped-query attention that rotates whole heads.
    fn attention(&self) -> Result<Value, String> {
        match self.rotary_dim()? {
            dims if dims == self.head_dim => self.partial_attention(),
            dims => Err(format!(
                "metadata key {} is {dims}, but coel rotates whole heads ({}) in this architecture",
                self.keys.name("rope.dimension_count"),
                self.head_dim
            )),
        }
    }

    /// The same where only the first values of a head may be rotated.
    fn partial_attention(&self) -> Result<Value, String> {
        let dims = self.rotary_dim()?;
        let mut rope = self.rope(dims)?;
        if dims != self.head_dim {
            rope["partial_rotary_factor"] = rotary_factor(dims, self.head_dim);
        }
        let kv_heads = self.keys.uniform("attention.head_count_kv", self.layers)?.unwrap_or(self.heads);
        Ok(json!({"num_key_value_heads": kv_heads, "head_dim": self.head_dim, "rope_parameters": rope}))
    }

    fn rotary_dim(&self) -> Result<usize, String> {
        Ok(self.keys.count("rope.dimension_count")?.unwrap_or(self.head_dim))
    }

    fn theta(&self) -> Result<f64, String> {
        Ok(self.keys.float("rope.freq_base")?.unwrap_or(10_000.0))
    }

    /// `rope_parameters`, for `dims` rotated values.
    fn rope(&self, dims: usize) -> Result<Value, String> {
        let keys = &self.keys;
        if keys.nonzero("rope.scaling.attn_factor")?.is_some_and(|factor| factor != 1.0) {
            return Err(format!("it sets {}, which coel does not compute", keys.name("rope.scaling.attn_factor")));
        }
        let factor = keys.nonzero("rope.scaling.factor")?.or(keys.nonzero("rope.scale_linear")?);
        let kind = keys.metadata.string(&keys.name("rope.scaling.type"))?.unwrap_or("linear");
        let mut rope = match (kind, factor.filter(|factor| *factor != 1.0), self.table.rope_freqs(dims / 2)?) {
            ("none", _, None) | ("linear" | "yarn", None, None) => json!({"rope_type": "default"}),
            ("none", _, Some(divisors)) | ("linear" | "yarn", None, Some(divisors)) => {
                json!({"rope_type": "divisors", "divisors": divisors.into_iter().map(decimal).collect::<Vec<_>>()})
            }
            ("linear", Some(factor), None) => json!({"rope_type": "linear", "factor": factor}),
            ("yarn", Some(factor), None) => self.yarn(factor)?,
            (kind, _, divisors) => {
                let (key, with) =
                    (keys.name("rope.scaling.type"), divisors.map_or("", |_| " together with rope_freqs"));
                return Err(format!("metadata key {key} is {kind:?}, which coel does not compute{with}"));
            }
        };
        rope["rope_theta"] = json!(self.theta()?);
        Ok(rope)
    }

    fn yarn(&self, factor: f64) -> Result<Value, String> {
        let keys = &self.keys;
        let original = keys.count("rope.scaling.original_context_length")?.filter(|tokens| *tokens > 0);
        let mut yarn = json!({
            "rope_type": "yarn",
            "factor": factor,
            "original_max_position_embeddings": original.unwrap_or(keys.size("context_length")?),
            "beta_fast": keys.nonzero("rope.scaling.yarn_beta_fast")?.unwrap_or(32.0),
            "beta_slow": keys.nonzero("rope.scaling.yarn_beta_slow")?.unwrap_or(1.0),
            // gpt-oss is trained without it, and its older files lack the key.
            "truncate": keys.boolean("rope.scaling.yarn_truncate")?.unwrap_or(keys.architecture != "gpt-oss"),
        });
        if let Some(attention_factor) = keys.nonzero("rope.scaling.yarn_attn_factor")? {
            yarn["attention_factor"] = json!(attention_factor);
        }
        // The file has a tenth of `mscale_all_dim`, and no `mscale`. The two are equal in every published model.
        if let Some(tenth) = keys.nonzero("rope.scaling.yarn_log_multiplier")? {
            let mscale = json!(decimal((tenth * 10.0) as f32));
            (yarn["mscale"], yarn["mscale_all_dim"]) = (mscale.clone(), mscale);
        }
        Ok(yarn)
    }

    fn has_qkv_bias(&self) -> bool {
        self.table.any_layer_has("attn_q.bias") || self.table.any_layer_has("attn_qkv.bias")
    }

    /// The layers with a dense block in place of experts.
    fn dense_layers(&self) -> Vec<usize> {
        (0..self.layers).filter(|layer| self.table.has(&format!("blk.{layer}.ffn_down.weight"))).collect()
    }

    /// The width of a block, as `key` states it. Older files have it only in the shape of the block's `down` matrix.
    fn width(&self, key: &str, down: &str) -> Result<usize, String> {
        let stated = self.keys.uniform(key, self.layers)?.filter(|width| *width > 0);
        let stored = || (0..self.layers).find_map(|layer| self.table.side(&format!("blk.{layer}.{down}"), 0).ok());
        stated.or_else(stored).ok_or_else(|| self.keys.missing(key))
    }

    /// The number of experts under the family's key `count`, and the number that a token uses.
    fn experts(&self, count: &str) -> Result<Value, String> {
        Ok(json!({count: self.keys.size("expert_count")?, "num_experts_per_tok": self.keys.size("expert_used_count")?}))
    }

    fn expert_width(&self) -> Result<usize, String> {
        self.width("expert_feed_forward_length", "ffn_down_exps.weight")
    }

    fn shared_width(&self) -> Result<usize, String> {
        self.width("expert_shared_feed_forward_length", "ffn_down_shexp.weight")
    }

    fn normalizes(&self, usually: bool) -> Result<bool, String> {
        Ok(self.keys.boolean("expert_weights_norm")?.unwrap_or(usually))
    }

    /// For each layer, whether the array `key` marks it. Without one, all are marked but the last of every `period`.
    fn pattern(&self, key: &str, period: usize) -> Result<Vec<bool>, String> {
        match self.keys.is_array(key) {
            true => Ok(self.keys.per_layer(key, self.layers)?.into_iter().flatten().map(|mark| mark != 0).collect()),
            false => Ok((1..=self.layers).map(|number| !number.is_multiple_of(period)).collect()),
        }
    }

    /// Which layers have a sliding window.
    fn sliding(&self, period: usize) -> Result<Vec<bool>, String> {
        const KEY: &str = "attention.sliding_window_pattern";
        let stated = if self.keys.is_array(KEY) { None } else { self.keys.count(KEY)? };
        self.pattern(KEY, stated.unwrap_or(period))
    }

    /// The keys of DeepSeek-V3's experts and router, which GLM shares.
    fn grouped_experts(&self, groups: [usize; 2]) -> Result<Value, String> {
        let keys = &self.keys;
        let is_sigmoid = match keys.count("expert_gating_func")?.filter(|function| *function != 0) {
            Some(function) => function == SIGMOID,
            None => self.table.any_layer_has("exp_probs_b.bias"),
        };
        if !is_sigmoid {
            return Err(format!(
                "its router is not a sigmoid ({}), as in DeepSeek-V2; coel runs this architecture with DeepSeek-V3's router",
                keys.name("expert_gating_func")
            ));
        }
        let mut config = Config(Map::new());
        config.set(self.experts("n_routed_experts")?);
        config.set(json!({
            "moe_intermediate_size": self.expert_width()?,
            "n_shared_experts": keys.count("expert_shared_count")?.unwrap_or(0),
            "first_k_dense_replace": keys.count("leading_dense_block_count")?.unwrap_or(0),
            "routed_scaling_factor": keys.nonzero("expert_weights_scale")?.unwrap_or(1.0),
            "norm_topk_prob": self.normalizes(false)?,
            "n_group": keys.count("expert_group_count")?.unwrap_or(groups[0]).max(1),
            "topk_group": keys.count("expert_group_used_count")?.unwrap_or(groups[1]).max(1),
        }));
        Ok(config.0.into())
    }
}

/// `layer_types`, with `marked` for the layers that are.
fn layer_types(marks: &[bool], marked: &str) -> Value {
    marks.iter().map(|mark| if *mark { marked } else { "full_attention" }).collect()
}

/// Also Mistral, and Mixtral if it has experts.
fn llama(source: &Source, config: &mut Config) -> Result<(), String> {
    config.set(source.attention()?);
    if source.keys.count("expert_count")?.unwrap_or(0) == 0 {
        config.family("LlamaForCausalLM", "llama");
        config.set(json!({"attention_bias": source.has_qkv_bias()}));
    } else {
        config.family("MixtralForCausalLM", "mixtral");
        config.set(source.experts("num_local_experts")?);
    }
    Ok(())
}

fn qwen2(source: &Source, config: &mut Config) -> Result<(), String> {
    config.family("Qwen2ForCausalLM", "qwen2");
    config.set(source.attention()?);
    Ok(())
}

fn qwen3(source: &Source, config: &mut Config) -> Result<(), String> {
    config.family("Qwen3ForCausalLM", "qwen3");
    config.set(source.attention()?);
    config.set(json!({"attention_bias": source.has_qkv_bias()}));
    Ok(())
}

fn qwen2_moe(source: &Source, config: &mut Config) -> Result<(), String> {
    config.family("Qwen2MoeForCausalLM", "qwen2_moe");
    config.set(source.attention()?);
    config.set(source.experts("num_experts")?);
    config.set(json!({
        "qkv_bias": source.has_qkv_bias(),
        "moe_intermediate_size": source.expert_width()?,
        "shared_expert_intermediate_size": source.shared_width()?,
        "norm_topk_prob": source.normalizes(false)?,
        "mlp_only_layers": source.dense_layers(),
    }));
    Ok(())
}

fn qwen3_moe(source: &Source, config: &mut Config) -> Result<(), String> {
    config.family("Qwen3MoeForCausalLM", "qwen3_moe");
    config.set(source.attention()?);
    config.set(source.experts("num_experts")?);
    config.set(json!({
        "attention_bias": source.has_qkv_bias(),
        "moe_intermediate_size": source.expert_width()?,
        "norm_topk_prob": source.normalizes(true)?,
        "mlp_only_layers": source.dense_layers(),
    }));
    Ok(())
}

fn olmoe(source: &Source, config: &mut Config) -> Result<(), String> {
    config.family("OlmoeForCausalLM", "olmoe");
    config.set(source.attention()?);
    config.set(source.experts("num_experts")?);
    config.set(json!({
        "attention_bias": source.has_qkv_bias(),
        "clip_qkv": source.keys.nonzero("attention.clamp_kqv")?,
        "norm_topk_prob": source.normalizes(false)?,
    }));
    Ok(())
}

fn granite_moe(source: &Source, config: &mut Config) -> Result<(), String> {
    let keys = &source.keys;
    config.family("GraniteMoeForCausalLM", "granitemoe");
    config.set(source.attention()?);
    config.set(source.experts("num_local_experts")?);
    config.set(json!({
        "attention_bias": source.has_qkv_bias(),
        "embedding_multiplier": keys.nonzero("embedding_scale")?.unwrap_or(1.0),
        "attention_multiplier": keys.nonzero("attention.scale")?.unwrap_or(1.0 / (source.head_dim as f64).sqrt()),
        "residual_multiplier": keys.nonzero("residual_scale")?.unwrap_or(1.0),
        "logits_scaling": keys.nonzero("logit_scale")?.unwrap_or(1.0),
    }));
    Ok(())
}

fn qwen3_5_moe(source: &Source, config: &mut Config) -> Result<(), String> {
    let keys = &source.keys;
    let recurrent =
        source.pattern("attention.recurrent_layers", keys.count("full_attention_interval")?.unwrap_or(4))?;
    let value_heads = keys.size("ssm.time_step_rank")?;
    config.family("Qwen3_5MoeForCausalLM", "qwen3_5_moe_text");
    config.set(source.partial_attention()?);
    config.set(source.experts("num_experts")?);
    config.set(json!({
        "attention_bias": source.has_qkv_bias(),
        "layer_types": layer_types(&recurrent, "linear_attention"),
        "linear_conv_kernel_dim": keys.size("ssm.conv_kernel")?,
        "linear_key_head_dim": keys.size("ssm.state_size")?,
        "linear_value_head_dim": keys.size("ssm.inner_size")? / value_heads,
        "linear_num_key_heads": keys.size("ssm.group_count")?,
        "linear_num_value_heads": value_heads,
        "moe_intermediate_size": source.expert_width()?,
        "shared_expert_intermediate_size": source.shared_width()?,
    }));
    config.0["rope_parameters"]["partial_rotary_factor"] = rotary_factor(source.rotary_dim()?, source.head_dim);
    Ok(())
}

fn gpt_oss(source: &Source, config: &mut Config) -> Result<(), String> {
    config.family("GptOssForCausalLM", "gpt_oss");
    config.set(source.attention()?);
    config.set(source.experts("num_local_experts")?);
    config.set(json!({
        "intermediate_size": source.expert_width()?,
        "attention_bias": source.has_qkv_bias(),
        "sliding_window": source.keys.size("attention.sliding_window")?,
        "layer_types": layer_types(&source.sliding(2)?, "sliding_attention"),
        "swiglu_limit": source.keys.nonzero("swiglu_clamp")?.unwrap_or(7.0),
    }));
    Ok(())
}

fn gemma4(source: &Source, config: &mut Config) -> Result<(), String> {
    const KV_HEADS: &str = "attention.head_count_kv";
    let Source { keys, table, layers, .. } = source;
    let sliding = source.sliding(6)?;
    let kv_heads = keys.per_layer(KV_HEADS, *layers)?.unwrap_or_else(|| vec![source.heads; *layers]);
    let [local, global] = [true, false].map(|slides| {
        let of_kind = kv_heads.iter().zip(&sliding).filter(|(_, sliding)| **sliding == slides);
        keys.common(KV_HEADS, of_kind.map(|(heads, _)| *heads))
    });
    let (local, global) = (local?, global?);
    let has = |layer: usize, tensor: &str| table.has(&format!("blk.{layer}.{tensor}.weight"));
    let lacks_values = |layer: usize| !sliding[layer] && has(layer, "attn_k") && !has(layer, "attn_v");
    // The divisors are 1 for the pairs that turn, and huge for the rest.
    let divisors = table.rope_freqs(source.head_dim / 2)?.ok_or("tensor rope_freqs.weight is missing")?;
    let turning = divisors.iter().take_while(|divisor| **divisor == 1.0).count();
    if divisors[turning..].iter().any(|divisor| *divisor < 1e20) {
        return Err("tensor rope_freqs.weight does not describe a proportional rotary embedding".into());
    }
    config.family("Gemma4ForCausalLM", "gemma4_text");
    config.set(json!({
        "hidden_activation": "gelu_pytorch_tanh",
        "attention_bias": source.has_qkv_bias(),
        "head_dim": keys.size("attention.key_length_swa")?,
        "global_head_dim": source.head_dim,
        "num_key_value_heads": local.or(global),
        "num_global_key_value_heads": global.or(local),
        "attention_k_eq_v": (0..*layers).any(lacks_values),
        "sliding_window": keys.size("attention.sliding_window")?,
        "layer_types": layer_types(&sliding, "sliding_attention"),
        "rope_parameters": {
            "full_attention": {
                "rope_type": "proportional",
                "partial_rotary_factor": rotary_factor(2 * turning, source.head_dim),
                "rope_theta": source.theta()?,
            },
            "sliding_attention": {"rope_type": "default", "rope_theta": keys.float("rope.freq_base_swa")?.unwrap_or(10_000.0)},
        },
        "final_logit_softcapping": keys.nonzero("final_logit_softcapping")?,
        "num_kv_shared_layers": keys.count("attention.shared_kv_layers")?.unwrap_or(0),
        "hidden_size_per_layer_input": keys.count("embedding_length_per_layer_input")?.unwrap_or(0),
        "enable_moe_block": false,
    }));
    if keys.count("expert_count")?.unwrap_or(0) > 0 {
        config.set(json!({
            "enable_moe_block": true,
            "num_experts": keys.size("expert_count")?,
            "top_k_experts": keys.size("expert_used_count")?,
            "moe_intermediate_size": source.expert_width()?,
        }));
    }
    Ok(())
}

/// DeepSeek-V3 and its relatives, and GLM-4.7-Flash, which computes the same.
fn deepseek2(source: &Source, config: &mut Config) -> Result<(), String> {
    let keys = &source.keys;
    if keys.nonzero("attention.temperature_scale")?.is_some() {
        return Err(format!("it sets {}, which coel does not compute", keys.name("attention.temperature_scale")));
    }
    // Files with a split `kv_b` give the sizes of the cached row under the usual keys, and a head's under these.
    let of_head = |key: &str| keys.count(&format!("{key}_mla"))?.map_or_else(|| keys.size(key), Ok);
    let rope_dim = keys.size("rope.dimension_count")?;
    // Files that were converted before the keys for groups existed lack DeepSeek-V3's.
    let is_v3 = (source.layers, source.hidden, keys.count("expert_count")?) == (61, 7168, Some(256));
    match keys.metadata.string("tokenizer.ggml.pre")? {
        Some("glm4") => config.family("Glm4MoeLiteForCausalLM", "glm4_moe_lite"),
        _ => config.family("DeepseekV3ForCausalLM", "deepseek_v3"),
    }
    config.set(source.grouped_experts(if is_v3 { [8, 4] } else { [1, 1] })?);
    config.set(json!({
        "num_key_value_heads": source.heads,
        "q_lora_rank": keys.count("attention.q_lora_rank")?.filter(|rank| *rank > 0),
        "kv_lora_rank": keys.size("attention.kv_lora_rank")?,
        "qk_nope_head_dim": of_head("attention.key_length")?.saturating_sub(rope_dim),
        "qk_rope_head_dim": rope_dim,
        "v_head_dim": of_head("attention.value_length")?,
        "rope_interleave": true,
        "rope_parameters": source.rope(rope_dim)?,
    }));
    Ok(())
}

fn glm4_moe(source: &Source, config: &mut Config) -> Result<(), String> {
    config.family("Glm4MoeForCausalLM", "glm4_moe");
    config.set(source.partial_attention()?);
    config.set(source.grouped_experts([1, 1])?);
    config.set(json!({
        "attention_bias": source.has_qkv_bias(),
        "use_qk_norm": source.table.any_layer_has("attn_q_norm.weight"),
    }));
    config.0["rope_parameters"]["partial_rotary_factor"] = rotary_factor(source.rotary_dim()?, source.head_dim);
    Ok(())
}
