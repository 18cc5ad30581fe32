//! Settings that several architectures read in the same way.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::{Config, SettingError};
use crate::{
    gguf::{
        keys::{Keys, rotary_factor},
        metadata::KeyError,
        table::Table,
        types::file_type,
    },
    matrix::DType,
    mtp::stray_tensor,
};

/// A GGUF file's metadata and tensor table, with the sizes that every architecture has.
pub(super) struct Source<'a> {
    pub keys: Keys<'a>,
    pub table: &'a Table<'a>,
    /// The layer count, excluding multi-token prediction layers.
    pub layers: usize,
    pub hidden: usize,
    pub heads: usize,
    pub head_dim: usize,
}

impl<'a> Source<'a> {
    pub fn new(keys: Keys<'a>, table: &'a Table<'a>) -> Result<Self, SettingError> {
        let blocks = keys.size("block_count")?;
        let mut layers = blocks.saturating_sub(keys.count("nextn_predict_layers")?.unwrap_or(0));
        // Some DeepSeek-V4 files announce an MTP layer that they neither store nor count. As in llama.cpp, all their
        // blocks are ordinary layers.
        if keys.architecture == "deepseek4" && stray_tensor(table.tensors.keys(), layers).is_some() {
            layers = blocks;
        }
        let norm = if keys.architecture == "qwen4exp" { "hc_attn_norm" } else { "attn_norm" };
        // Check the layer count against the tensors before anything is allocated per layer.
        // Layer 0 is always checked, so that a count of 0 cannot skip the check.
        let mut norms = (0..layers.max(1)).map(|layer| format!("blk.{layer}.{norm}.weight"));
        if let Some(tensor) = norms.find(|name| !table.has(name)) {
            return Err(SettingError::MissingLayer { tensor, layers });
        }
        if keys.boolean("attention.causal")? == Some(false) {
            return Err(SettingError::NotCausal);
        }
        let hidden = keys.size("embedding_length")?;
        let heads = keys.uniform("attention.head_count", layers)?.filter(|heads| *heads > 0);
        let heads = heads.ok_or_else(|| keys.missing("attention.head_count"))?;
        let head_dim = keys.count("attention.key_length")?.unwrap_or(hidden / heads).max(1);
        Ok(Self { keys, table, layers, hidden, heads, head_dim })
    }

    /// The settings that every architecture has. The family is left blank, for the architecture's own reader to set.
    pub fn common(&self) -> Result<Config, SettingError> {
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
            "rms_norm_eps": self.eps()?,
            "tie_word_embeddings": !table.has("output.weight"),
            "eos_token_id": keys.metadata.get_integer("tokenizer.ggml.eos_token_id")?,
        }));
        // Layers that share keys and values may have wider blocks.
        let own_layers = self.layers.saturating_sub(keys.count("attention.shared_kv_layers")?.unwrap_or(0));
        if let Some(width) = keys.where_present("feed_forward_length", own_layers)? {
            config.set(json!({"intermediate_size": width}));
        }
        Ok(config)
    }

    /// The epsilon of the RMS norms. Nemotron's files may have it only under the key for layer norms.
    pub fn eps(&self) -> Result<f64, KeyError> {
        const KEY: &str = "attention.layer_norm_rms_epsilon";
        let is_renamed = self.keys.architecture.starts_with("nemotron_h") && self.keys.float(KEY)?.is_none();
        self.keys.required_float(if is_renamed { "attention.layer_norm_epsilon" } else { KEY })
    }

    /// The float type with the most bytes, and the name of the quantization if any tensor is quantized.
    fn types(&self) -> Result<(&'static str, Option<&'static str>), KeyError> {
        let mut floats = BTreeMap::<_, u64>::new();
        let mut packed = BTreeMap::<_, u64>::new();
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
        let stated = self.keys.metadata.get_integer("general.file_type")?;
        let stated = stated.and_then(|number| file_type(number, packed.keys().copied()));
        let commonest = packed.into_iter().max_by_key(|(_, bytes)| *bytes).map(|(encoding, _)| encoding.name());
        // gpt-oss keeps its experts in MXFP4, even if `general.file_type` names another type for the remaining tensors.
        let quantization = match commonest {
            None | Some("MXFP4") => commonest,
            Some(_) => stated.or(commonest),
        };
        Ok((dtype, quantization))
    }

    /// The keys of grouped-query attention that rotates whole heads.
    pub fn attention(&self) -> Result<Value, SettingError> {
        match self.rotary_dim()? {
            dims if dims == self.head_dim => self.partial_attention(),
            dims => Err(SettingError::PartialRotation {
                key: self.keys.name("rope.dimension_count"),
                dims,
                head_dim: self.head_dim,
            }),
        }
    }

    /// Like [`attention`](Self::attention), but allows partial rotation of heads.
    pub fn partial_attention(&self) -> Result<Value, SettingError> {
        let dims = self.rotary_dim()?;
        let mut rope = self.rope(dims)?;
        if dims != self.head_dim {
            rope["partial_rotary_factor"] = rotary_factor(dims, self.head_dim);
        }
        let kv_heads = self.keys.uniform("attention.head_count_kv", self.layers)?.unwrap_or(self.heads);
        Ok(json!({"num_key_value_heads": kv_heads, "head_dim": self.head_dim, "rope_parameters": rope}))
    }

    /// Like [`partial_attention`](Self::partial_attention), for a family whose `partial_rotary_factor` does not default
    /// to 1.
    pub fn attention_with_factor(&self) -> Result<Value, SettingError> {
        let mut attention = self.partial_attention()?;
        attention["rope_parameters"]["partial_rotary_factor"] = rotary_factor(self.rotary_dim()?, self.head_dim);
        Ok(attention)
    }

    pub fn has_qkv_bias(&self) -> bool {
        self.table.any_layer_has("attn_q.bias") || self.table.any_layer_has("attn_qkv.bias")
    }

    /// The layers with a dense block in place of experts.
    pub fn dense_layers(&self) -> Vec<usize> {
        (0..self.layers).filter(|layer| self.table.has(&format!("blk.{layer}.ffn_down.weight"))).collect()
    }

    /// The width of a block, as `key` states it. Older files have it only in the shape of the block's `down` matrix.
    fn width(&self, key: &str, down: &str) -> Result<usize, KeyError> {
        let stated = self.keys.uniform(key, self.layers)?.filter(|width| *width > 0);
        let stored = || (0..self.layers).find_map(|layer| self.table.side(&format!("blk.{layer}.{down}"), 0).ok());
        stated.or_else(stored).ok_or_else(|| self.keys.missing(key))
    }

    /// The number of experts under the family's key `count_key`, and the number that a token uses.
    pub fn experts(&self, count_key: &str) -> Result<Value, KeyError> {
        Ok(json!({
            count_key: self.keys.size("expert_count")?,
            "num_experts_per_tok": self.keys.size("expert_used_count")?,
        }))
    }

    pub fn expert_width(&self) -> Result<usize, KeyError> {
        self.width("expert_feed_forward_length", "ffn_down_exps.weight")
    }

    pub fn shared_width(&self) -> Result<usize, KeyError> {
        self.width("expert_shared_feed_forward_length", "ffn_down_shexp.weight")
    }

    /// Whether the weights of a token's experts are normalized; `default` if the file does not say.
    pub fn normalizes(&self, default: bool) -> Result<bool, KeyError> {
        Ok(self.keys.boolean("expert_weights_norm")?.unwrap_or(default))
    }

    /// For each layer, whether the array `key` marks it. Without the array, all layers are marked except every
    /// `period`th.
    pub fn pattern(&self, key: &str, period: usize) -> Result<Vec<bool>, KeyError> {
        if self.keys.is_array(key) {
            Ok(self.keys.per_layer(key, self.layers)?.into_iter().flatten().map(|mark| mark != 0).collect())
        } else {
            Ok((1..=self.layers).map(|number| !number.is_multiple_of(period)).collect())
        }
    }

    /// Which layers have a sliding window. The file states a mask or a period, and `period` is the default.
    pub fn sliding(&self, period: usize) -> Result<Vec<bool>, KeyError> {
        const KEY: &str = "attention.sliding_window_pattern";
        let stated = if self.keys.is_array(KEY) { None } else { self.keys.count(KEY)? };
        self.pattern(KEY, stated.unwrap_or(period))
    }

    /// Whether the router's scores are sigmoids. If the file does not say, a router bias implies that they are.
    pub fn has_sigmoid_router(&self) -> Result<bool, KeyError> {
        const SIGMOID: usize = 2;
        let stated = self.keys.count("expert_gating_func")?.filter(|function| *function != 0);
        Ok(stated.map_or_else(|| self.table.any_layer_has("exp_probs_b.bias"), |function| function == SIGMOID))
    }
}
