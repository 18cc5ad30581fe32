//! The names of each family's tensors, and the check that a source has exactly those.

use std::collections::BTreeSet;

use coel_weights::tensors::Tensors;

use super::{
    Embedder, EmbedderConfig, EmbedderConfigError,
    config::{Family, Naming, Positions},
};
use crate::{NormKind, Role};

/// Prefixes of tensors that do not affect a vector: index buffers, BERT's pooler and the heads for pretraining.
const OPTIONAL: [&str; 7] = [
    "embeddings.position_ids",
    "embeddings.token_type_ids",
    "pooler.dense.",
    "cls.predictions.",
    "cls.seq_relationship.",
    "lm_head.",
    "output.weight",
];

/// The names of a layer's modules, with one column each for GGUF, BERT, nomic-embed-text and Qwen3. An empty name means
/// that there is no such module.
const LAYER: [(Role, [&str; 4]); 12] = [
    (Role::Qkv, ["attn_qkv", "", "attn.Wqkv", ""]),
    (Role::Query, ["attn_q", "attention.self.query", "attn.Wqkv", "self_attn.q_proj"]),
    (Role::Key, ["attn_k", "attention.self.key", "", "self_attn.k_proj"]),
    (Role::Value, ["attn_v", "attention.self.value", "", "self_attn.v_proj"]),
    (Role::Output, ["attn_output", "attention.output.dense", "attn.out_proj", "self_attn.o_proj"]),
    (Role::QueryNorm, ["attn_q_norm", "", "", "self_attn.q_norm"]),
    (Role::KeyNorm, ["attn_k_norm", "", "", "self_attn.k_norm"]),
    (Role::Gate, ["ffn_gate", "", "mlp.fc12", "mlp.gate_proj"]),
    (Role::Up, ["ffn_up", "intermediate.dense", "mlp.fc11", "mlp.up_proj"]),
    (Role::Down, ["ffn_down", "output.dense", "mlp.fc2", "mlp.down_proj"]),
    (Role::AttentionNorm, ["attn_output_norm", "attention.output.LayerNorm", "norm1", "input_layernorm"]),
    (Role::MlpNorm, ["layer_output_norm", "output.LayerNorm", "norm2", "post_attention_layernorm"]),
];

/// The names of the modules outside the layers, without `.weight`.
pub(super) struct Outer {
    pub tokens: String,
    pub positions: Option<String>,
    pub types: Option<String>,
    /// Follows the embeddings in a post-norm model, and the last layer in a pre-norm one.
    pub norm: String,
    /// The hidden layer and the output layer.
    pub classifier: Option<[String; 2]>,
}

impl EmbedderConfig {
    fn prefix(&self) -> &str {
        match &self.naming {
            Naming::Gguf => "",
            Naming::Transformers { prefix } => prefix,
        }
    }

    pub(super) fn layer_name(&self, layer: usize, role: Role) -> String {
        let (layers, column) = match (&self.naming, self.family, role) {
            (Naming::Gguf, Family::Qwen3, Role::AttentionNorm) => return format!("blk.{layer}.attn_norm"),
            (Naming::Gguf, Family::Qwen3, Role::MlpNorm) => return format!("blk.{layer}.ffn_norm"),
            (Naming::Gguf, ..) => ("blk", 0),
            (_, Family::Bert | Family::XlmRoberta, _) => ("encoder.layer", 1),
            (_, Family::NomicBert, _) => ("encoder.layers", 2),
            (_, Family::Qwen3, _) => ("layers", 3),
        };
        let module = LAYER.iter().find(|(known, _)| *known == role).map_or("", |(_, names)| names[column]);
        format!("{}{layers}.{layer}.{module}", self.prefix())
    }

    pub(super) fn outer(&self) -> Outer {
        let name = |gguf: &str, transformers: &str| match &self.naming {
            Naming::Gguf => gguf.to_owned(),
            Naming::Transformers { prefix } => format!("{prefix}{transformers}"),
        };
        let is_qwen = self.family == Family::Qwen3;
        Outer {
            tokens: name("token_embd", if is_qwen { "embed_tokens" } else { "embeddings.word_embeddings" }),
            positions: matches!(self.positions, Positions::Learned { .. })
                .then(|| name("position_embd", "embeddings.position_embeddings")),
            types: (!is_qwen).then(|| name("token_types", "embeddings.token_type_embeddings")),
            norm: match self.family {
                Family::Bert | Family::XlmRoberta => name("token_embd_norm", "embeddings.LayerNorm"),
                Family::NomicBert => name("token_embd_norm", "emb_ln"),
                Family::Qwen3 => name("output_norm", "norm"),
            },
            classifier: self.is_reranker().then(|| match (&self.naming, self.family) {
                (Naming::Gguf, _) => ["cls".into(), "cls.output".into()],
                (_, Family::XlmRoberta) => ["classifier.dense".into(), "classifier.out_proj".into()],
                (Naming::Transformers { prefix }, _) => [format!("{prefix}pooler.dense"), "classifier".into()],
            }),
        }
    }

    /// The names of all tensors that the model needs. `tensors` shows only whether Q, K and V are fused.
    fn needed(&self, tensors: &Tensors) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        let mut add = |module: String, has_bias: bool| {
            names.insert(format!("{module}.weight"));
            if has_bias {
                names.insert(format!("{module}.bias"));
            }
        };
        let norm_bias = self.spec.norm == NormKind::Layer;
        let linear_bias = matches!(self.family, Family::Bert | Family::XlmRoberta);
        let Outer { tokens, positions, types, norm, classifier } = self.outer();
        [Some(tokens), positions, types].into_iter().flatten().for_each(|table| add(table, false));
        add(norm, norm_bias);
        classifier.into_iter().flatten().for_each(|linear| add(linear, true));
        for layer in 0..self.spec.layers {
            let is_fused = tensors.get(&format!("{}.weight", self.layer_name(layer, Role::Qkv))).is_some();
            for (role, shape) in self.spec.modules(is_fused) {
                let is_norm = shape.len() == 1;
                add(self.layer_name(layer, role), if is_norm { norm_bias } else { linear_bias });
            }
        }
        names
    }

    /// The tensors that the model uses.
    pub fn select(&self, tensors: &Tensors) -> Tensors {
        tensors.select(self.needed(tensors).iter().map(String::as_str))
    }

    /// Checks the names and shapes of a source's tensors.
    pub(super) fn checked(self, tensors: &Tensors) -> Result<Self, EmbedderConfigError> {
        Embedder::load(&self, tensors)?;
        let mut needed = self.needed(tensors);
        for (name, _) in tensors.iter() {
            let bare = name.strip_prefix(self.prefix()).unwrap_or(name);
            let is_needed = needed.remove(name);
            if !is_needed && !OPTIONAL.iter().any(|start| bare.starts_with(start)) {
                return Err(EmbedderConfigError::UnusedTensor { name: name.to_owned(), family: self.family() });
            }
        }
        match needed.pop_first() {
            Some(name) => Err(EmbedderConfigError::MissingTensor(name)),
            None => Ok(self),
        }
    }
}
