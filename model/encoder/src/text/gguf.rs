//! Reads an embedding model's description from a GGUF header, as llama.cpp or Ollama writes it.

use coel_weights::{
    gguf::{Metadata, keys::Keys as GgufKeys},
    tensors::Tensors,
};

use super::{
    config::{EmbedderConfig, Family, Naming, Pooling, Positions},
    embedder::table_rows,
    error::EmbedderConfigError,
};
use crate::Spec;

/// The values of the `pooling_type` key.
const POOLING_NONE: i64 = 0;
const POOLING_MEAN: i64 = 1;
const POOLING_CLS: i64 = 2;
const POOLING_LAST: i64 = 3;
const POOLING_RANK: i64 = 4;

impl EmbedderConfig {
    /// Describes a GGUF file, and checks the names and shapes of its tensors.
    pub fn from_gguf(metadata: &Metadata, tensors: &Tensors) -> Result<Self, EmbedderConfigError> {
        let string = |key: &str| metadata.get_string(key).map_err(EmbedderConfigError::metadata);
        let architecture = string("general.architecture")?.unwrap_or_default();
        let family = match architecture {
            "bert" if string("tokenizer.ggml.model")? == Some("t5") => Family::XlmRoberta,
            "bert" => Family::Bert,
            "nomic-bert" => Family::NomicBert,
            "qwen3" => Family::Qwen3,
            _ => return Err(EmbedderConfigError::Architecture(architecture.into())),
        };
        let keys = GgufKeys { metadata, architecture };
        let key = |name| keys.name(name);
        let size = |name| keys.size(name).map_err(EmbedderConfigError::metadata);
        let count = |name| keys.count(name).map_err(EmbedderConfigError::metadata);
        let boolean = |name| keys.boolean(name).map_err(EmbedderConfigError::metadata);
        let float = |name| keys.required_float(name).map(|value| value as f32).map_err(EmbedderConfigError::metadata);

        let width = size("embedding_length")?;
        let heads = size("attention.head_count")?;
        let mut spec = family.spec(Spec::plain(size("block_count")?, width, heads, size("feed_forward_length")?));
        spec.kv_heads = count("attention.head_count_kv")?.unwrap_or(heads);
        spec.head_size = count("attention.key_length")?.unwrap_or(spec.head_size);
        spec.causal = boolean("attention.causal")?.unwrap_or(spec.causal);
        spec.eps = match family {
            Family::Qwen3 => float("attention.layer_norm_rms_epsilon")?,
            _ => float("attention.layer_norm_epsilon")?,
        };
        let mut tokens_max = size("context_length")?;
        let has_rope = spec.rotary_blocks > 0;
        let positions = if has_rope {
            if string(&key("rope.scaling.type"))?.is_some_and(|scaling| scaling != "none") {
                return Err(EmbedderConfigError::Rope { key: key("rope") });
            }
            if count("rope.dimension_count")?.is_some_and(|rotated| rotated != spec.head_size) {
                return Err(EmbedderConfigError::Rope { key: key("rope") });
            }
            Positions::Rotary { base: float("rope.freq_base")? }
        } else {
            // Converters remove the rows before XLM-RoBERTa's first position.
            tokens_max = tokens_max.min(table_rows(tensors, "position_embd")?);
            Positions::Learned { offset: 0 }
        };
        let pooling = pooling(metadata, &key("pooling_type"), family, tensors)?;
        // Only Ollama's converter records this. llama.cpp, which defines the format, defaults to unit vectors.
        let normalize = boolean("normalize_embeddings")?.unwrap_or(true);
        let config = Self {
            family,
            naming: Naming::Gguf,
            spec,
            positions,
            vocab_size: table_rows(tensors, "token_embd")?,
            tokens_max,
            pooling,
            normalize: normalize && pooling != Pooling::Classifier,
            lowercase: false,
            prompt: String::new(),
        };
        config.checked(tensors)
    }
}

fn pooling(metadata: &Metadata, key: &str, family: Family, tensors: &Tensors) -> Result<Pooling, EmbedderConfigError> {
    let classifier_layers =
        ["cls.weight", "cls.output.weight"].into_iter().filter_map(|name| tensors.get(name)).count();
    let pooling_type = metadata.get_integer(key).map_err(EmbedderConfigError::metadata)?;
    match (pooling_type, classifier_layers) {
        (Some(POOLING_MEAN), 0) => Ok(Pooling::Mean),
        (Some(POOLING_CLS), 0) => Ok(Pooling::First),
        (Some(POOLING_LAST), 0) => Ok(Pooling::Last),
        (Some(POOLING_RANK), _) | (_, 1..) if family == Family::Qwen3 => Err(EmbedderConfigError::Qwen3Reranker),
        // Most rerankers' files have no pooling type.
        (_, 2) => Ok(Pooling::Classifier),
        (Some(POOLING_RANK), _) | (_, 1..) => Err(EmbedderConfigError::PartialClassifier),
        (None | Some(POOLING_NONE), _) => Err(EmbedderConfigError::NoPoolingType { key: key.into() }),
        (Some(value), _) => Err(EmbedderConfigError::PoolingType { key: key.into(), value }),
    }
}
