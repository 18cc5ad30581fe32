//! The keys of `config.json` that all families share, in current and older spellings.
//!
//! As in transformers, a missing key takes the family's [default](Defaults), and a family ignores other families' keys.
//! Everything in a [`Common`] is validated, so a family's file checks only the keys that it reads itself.

use std::{borrow::Cow, ops::RangeInclusive};

use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::Value;

use super::{
    Attention, CacheKind, ConfigError, Family, FeedForward, LayerSpec, Mixer, Mixing, QueryScale, RopeScaling, Rotary,
    RotaryScaling, SIZE_MAX, Streams,
    families::RotaryKeys,
    invalid, refuse_if, rope,
    storage::{self, Source},
};
use crate::{input::json, matrix::DType};

/// The values that transformers gives to common keys that a `config.json` leaves out.
pub(super) struct Defaults {
    pub vocab_size: usize,
    pub hidden_size: usize,
    pub intermediate_size: usize,
    pub num_hidden_layers: usize,
    pub num_attention_heads: usize,
    /// `None` for one per query head.
    pub num_key_value_heads: Option<usize>,
    /// `None` for `hidden_size / num_attention_heads`.
    pub head_dim: Option<usize>,
    pub max_position_embeddings: usize,
    pub rms_norm_eps: f32,
    pub rope_theta: f32,
    pub eos_token_id: Option<u32>,
}

/// The common keys of one `config.json`, with defaults filled in.
pub(super) struct Common<'a> {
    /// For a multimodal model, its `text_config`.
    json: Cow<'a, str>,
    raw: Raw,
    pub family: Family,
    pub vocab_size: usize,
    pub hidden_size: usize,
    pub num_hidden_layers: usize,
    /// The longest context, after rotary scaling.
    pub context: usize,
    pub rms_norm_eps: f32,
    /// Attention without biases, norms or clipping. A family adds those that it has.
    pub attention: Attention,
    pub tie_word_embeddings: bool,
    pub eos_token_id: Vec<u32>,
    pub dtype: DType,
    pub source: Source,
    intermediate_size: usize,
}

impl<'a> Common<'a> {
    /// Whether the keys come from the `text_config` of a multimodal model.
    pub fn is_wrapped(&self) -> bool {
        matches!(self.json, Cow::Owned(_))
    }

    pub fn parse(json: &'a str) -> Result<Self, ConfigError> {
        let mut raw: Raw = json::parse_text(json)?;
        let mut json = Cow::Borrowed(json);
        let family = raw.family()?;
        if family.is_multimodal() && raw.text_config.is_some() {
            json = Cow::Owned(text_model(&json, family)?);
            raw = json::parse_text(&json)?;
        }
        refuse_if("hidden_act", raw.hidden_act.as_ref().filter(|name| *name != "silu"), "it computes silu")?;
        let source = Source::parse(raw.gguf.as_ref(), raw.quantization_config.as_ref())?;
        if source == Source::Mxfp4 && family != Family::GptOss {
            return Err(storage::unsupported(
                "quant_method mxfp4".into(),
                "it reads mxfp4 safetensors of gpt-oss only",
            ));
        }
        let default = &family.definition().defaults;
        let dialect = &family.definition().dialect;
        // Without any RoPE parameters in the file, use the family's default ones if it has them.
        if let (RotaryKeys::WholeOr(fields) | RotaryKeys::LatentOr(fields), None, None) =
            (dialect.rotary, &raw.rope_parameters, &raw.rope_scaling)
        {
            raw.rope_parameters = Some(json::parse_text(fields)?);
        }
        if dialect.ignores_head_dim {
            raw.head_dim = None;
        }
        let (eps_key, eps) = if dialect.layer_norm_epsilon {
            ("layer_norm_epsilon", raw.layer_norm_epsilon)
        } else {
            ("rms_norm_eps", raw.rms_norm_eps)
        };
        let vocab_size = size("vocab_size", raw.vocab_size.unwrap_or(default.vocab_size))?;
        let hidden_size = size("hidden_size", raw.hidden_size.unwrap_or(default.hidden_size))?;
        let layers = count("num_hidden_layers", raw.num_hidden_layers.unwrap_or(default.num_hidden_layers))?;
        let positions = raw.max_position_embeddings.unwrap_or(default.max_position_embeddings);
        let rotary = raw.rotary(family, positions)?;
        Ok(Self {
            json,
            family,
            vocab_size,
            hidden_size,
            num_hidden_layers: layers,
            context: size("max_position_embeddings", rotary.scaling.context(positions))?,
            rms_norm_eps: positive(eps_key, eps.unwrap_or(default.rms_norm_eps))?,
            attention: raw.attention(family, hidden_size, rotary)?,
            tie_word_embeddings: raw.tie_word_embeddings.unwrap_or(dialect.tied),
            eos_token_id: raw.eos_token_ids(default.eos_token_id.filter(|id| (*id as usize) < vocab_size))?,
            dtype: raw.dtype()?,
            intermediate_size: raw.intermediate_size.unwrap_or(default.intermediate_size),
            source,
            raw,
        })
    }

    /// Deserializes family-specific keys from the same JSON.
    pub fn keys<T: DeserializeOwned>(&self) -> Result<T, ConfigError> {
        Ok(json::parse_text(&self.json)?)
    }

    /// The rotary embedding of one layer type's entry in `rope_parameters`.
    pub fn rotary_of(&self, fields: &rope::Fields) -> Result<Rotary, ConfigError> {
        let context = self.raw.rope_context(self.family, self.context);
        let scaling = RotaryScaling::parse("rope_parameters", fields, &context)?;
        Ok(Rotary { theta: self.raw.theta(self.family, fields.get("rope_theta").and_then(Value::as_f64))?, scaling })
    }

    /// The factor that the rotary scaling applies to whole queries and keys of latent attention.
    pub fn score_magnitude(&self) -> Result<f64, ConfigError> {
        let magnitude = |(name, fields)| rope::score_magnitude(name, fields, &self.attention.rotary.scaling);
        self.raw.rope_fields().next().map_or(Ok(1.0), magnitude)
    }

    /// The growth of queries with their position, if the RoPE parameters have one.
    pub fn query_scale(&self) -> Result<Option<QueryScale>, ConfigError> {
        self.raw.rope_fields().next().map_or(Ok(None), |(name, fields)| rope::query_scale(name, fields))
    }

    /// `intermediate_size`. It is checked on use, because some models do not use it.
    pub fn intermediate_size(&self) -> Result<usize, ConfigError> {
        size("intermediate_size", self.intermediate_size)
    }

    /// Validates and builds the residual streams. `field` is the key that `count` came from.
    pub fn streams(&self, field: &'static str, count: usize, mixing: Mixing) -> Result<Streams, ConfigError> {
        within(field, count, 2..=Streams::COUNT_MAX, "it must be between 2 and 8")?;
        product(field, count, self.hidden_size)?;
        Ok(Streams { count, mixing })
    }

    /// One layer for each of `caches`, all with the same attention and feed-forward block.
    pub fn layers(&self, attention: Attention, feed_forward: FeedForward, caches: Vec<CacheKind>) -> Vec<LayerSpec> {
        let layer = LayerSpec::new(self.rms_norm_eps, Mixer::Attention(attention), feed_forward, CacheKind::Full);
        caches.into_iter().map(|cache| LayerSpec { cache, ..layer.clone() }).collect()
    }
}

/// The `text_config` of a multimodal model, merged with the top-level keys that also apply to it.
fn text_model(json: &str, family: Family) -> Result<String, ConfigError> {
    let whole: Value = json::parse_text(json)?;
    let Value::Object(mut text) = whole["text_config"].clone() else {
        return Err(invalid("text_config", &whole["text_config"], "it must be an object"));
    };
    for &(key, default) in family.definition().dialect.multimodal_defaults {
        text.entry(key).or_insert(default.into());
    }
    // N-gram embeddings use the text model's own EOS token, which the top-level one overwrites below.
    text.insert("text_eos_token_id".into(), whole["text_config"]["eos_token_id"].clone());
    let storage = ["dtype", "torch_dtype", "quantization_config", "gguf", "transformers_version"];
    for key in ["tie_word_embeddings", "eos_token_id"].into_iter().chain(storage) {
        if !whole[key].is_null() {
            text.insert(key.into(), whole[key].clone());
        }
    }
    Ok(Value::Object(text).to_string())
}

/// Multiplies a key's `value` by another size, and checks that the product is within the size limit.
pub(super) fn product(field: &'static str, value: usize, other: usize) -> Result<usize, ConfigError> {
    let product = value.checked_mul(other).filter(|product| *product <= SIZE_MAX);
    product.ok_or_else(|| invalid(field, value, "a width that follows from it exceeds 2^24"))
}

/// Checks the value of a key that is a size.
pub(super) fn size(field: &'static str, value: usize) -> Result<usize, ConfigError> {
    within(field, value, 1..=SIZE_MAX, "it must be between 1 and 2^24")
}

/// Checks that the value of a key is in `range`. `why` describes the range in the error.
pub(super) fn within(
    field: &'static str,
    value: usize,
    range: RangeInclusive<usize>,
    why: &'static str,
) -> Result<usize, ConfigError> {
    if range.contains(&value) { Ok(value) } else { Err(invalid(field, value, why)) }
}

/// Checks the number of rotated values per head.
pub(super) fn rotated(field: &'static str, width: usize, head_dim: usize) -> Result<usize, ConfigError> {
    if (2..=head_dim).contains(&width) && width.is_multiple_of(2) {
        Ok(width)
    } else {
        Err(invalid(field, width, "it must select an even number of a head's values"))
    }
}

/// Checks a number of layers or of experts per layer. An expert's id is two u16.
pub(super) fn count(field: &'static str, value: usize) -> Result<usize, ConfigError> {
    if size(field, value)? <= usize::from(u16::MAX) {
        Ok(value)
    } else {
        Err(invalid(field, value, "at most 65535 are addressable"))
    }
}

/// Checks the value of a key that is a positive, finite number.
pub(super) fn positive(field: &'static str, value: f32) -> Result<f32, ConfigError> {
    if value > 0.0 && value.is_finite() { Ok(value) } else { Err(invalid(field, value, "it must be positive")) }
}

/// For `deserialize_with`: distinguishes a key that is `null` (`Some(None)`) from a missing one (`None`).
pub(super) fn given<'de, D: Deserializer<'de>, T: Deserialize<'de>>(field: D) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(field).map(Some)
}

/// The common keys as written; `null` counts as missing, except where a field is a nested option.
#[derive(Deserialize)]
struct Raw {
    architectures: Option<Vec<String>>,
    model_type: Option<String>,
    vocab_size: Option<usize>,
    hidden_size: Option<usize>,
    intermediate_size: Option<usize>,
    num_hidden_layers: Option<usize>,
    num_attention_heads: Option<usize>,
    #[serde(default, deserialize_with = "given")]
    num_key_value_heads: Option<Option<usize>>,
    head_dim: Option<usize>,
    max_position_embeddings: Option<usize>,
    rms_norm_eps: Option<f32>,
    layer_norm_epsilon: Option<f32>,
    rope_theta: Option<f32>,
    rope_parameters: Option<rope::Fields>,
    rope_scaling: Option<rope::Fields>,
    original_max_position_embeddings: Option<usize>,
    partial_rotary_factor: Option<f64>,
    tie_word_embeddings: Option<bool>,
    #[serde(default, deserialize_with = "given")]
    eos_token_id: Option<Option<Value>>,
    dtype: Option<String>,
    torch_dtype: Option<String>,
    hidden_act: Option<String>,
    quantization_config: Option<Value>,
    gguf: Option<Value>,
    text_config: Option<Value>,
}

impl Raw {
    fn family(&self) -> Result<Family, ConfigError> {
        let (name, family) = match (self.architectures.iter().flatten().next(), &self.model_type) {
            (Some(name), _) => (name, Family::of_name(name)),
            (None, Some(model_type)) => (model_type, Family::of_model_type(model_type)),
            (None, None) => return Err(ConfigError::Missing("architectures")),
        };
        family.ok_or_else(|| ConfigError::Architecture { found: name.clone() })
    }

    fn attention(&self, family: Family, hidden_size: usize, rotary: Rotary) -> Result<Attention, ConfigError> {
        let default = &family.definition().defaults;
        let heads = size("num_attention_heads", self.num_attention_heads.unwrap_or(default.num_attention_heads))?;
        let head_dim = match self.head_dim.or(default.head_dim) {
            Some(head_dim) => size("head_dim", head_dim)?,
            None if hidden_size.is_multiple_of(heads) => hidden_size / heads,
            None => return Err(invalid("num_attention_heads", heads, "without head_dim it must divide hidden_size")),
        };
        // If the default KV head count does not divide the query heads, transformers cannot load the model. Assume one
        // KV head per query head in that case.
        let usual = default.num_key_value_heads.filter(|kv_heads| heads.is_multiple_of(*kv_heads));
        // A missing key takes the default, while `null` means one KV head per query head.
        let declared = self.num_key_value_heads.unwrap_or(usual);
        let kv_heads = size("num_key_value_heads", declared.unwrap_or(heads))?;
        if !heads.is_multiple_of(kv_heads) {
            return Err(invalid("num_attention_heads", heads, "it must be a multiple of num_key_value_heads"));
        }
        if !head_dim.is_multiple_of(2) {
            return Err(invalid("head_dim", head_dim, "rotary embeddings need an even one"));
        }
        if heads * head_dim > SIZE_MAX {
            return Err(invalid("head_dim", head_dim, "heads times head_dim exceeds 2^24"));
        }
        Ok(Attention {
            rotary_dim: self.rotary_dim(family, head_dim)?,
            ..Attention::new(heads, kv_heads, head_dim, rotary)
        })
    }

    /// The number of rotated values per head.
    fn rotary_dim(&self, family: Family, head_dim: usize) -> Result<usize, ConfigError> {
        let RotaryKeys::Partial(default) = family.definition().dialect.rotary else { return Ok(head_dim) };
        // The first factor inside the RoPE parameters takes precedence over the top-level key.
        let nested = self.rope_fields().map(|(name, fields)| rope::share(name, fields)).find_map(Result::transpose);
        let share = nested.transpose()?.or(self.partial_rotary_factor).unwrap_or(default);
        match (head_dim as f64 * share) as usize {
            width if (2..=head_dim).contains(&width) && width.is_multiple_of(2) => Ok(width),
            _ => Err(invalid("partial_rotary_factor", share, "it must select an even number of a head's values")),
        }
    }

    /// The RoPE parameters with their key. The legacy `rope_scaling` comes first, since users add it to newer files.
    fn rope_fields(&self) -> impl Iterator<Item = (&'static str, &rope::Fields)> {
        let both = [("rope_scaling", &self.rope_scaling), ("rope_parameters", &self.rope_parameters)];
        both.into_iter().filter_map(|(name, fields)| Some((name, fields.as_ref().filter(|fields| !fields.is_empty())?)))
    }

    fn rope_context(&self, family: Family, max_position_embeddings: usize) -> rope::Context {
        rope::Context {
            max_position_embeddings,
            original_max_position_embeddings: self.original_max_position_embeddings,
            standard_only: family.has_only_standard_scaling(),
            keys: family.definition().dialect.rotary,
        }
    }

    /// The rotary embedding of all layers. For a family with one per layer type, this is only a placeholder.
    fn rotary(&self, family: Family, max_position_embeddings: usize) -> Result<Rotary, ConfigError> {
        let context = self.rope_context(family, max_position_embeddings);
        let unscaled = RotaryScaling::Standard(RopeScaling::None);
        if context.keys == RotaryKeys::ByLayerType {
            return Ok(Rotary { theta: self.theta(family, None)?, scaling: unscaled });
        }
        let parsed = self.rope_fields().next().map(|(name, fields)| RotaryScaling::parse(name, fields, &context));
        let scaling = parsed.transpose()?.unwrap_or(unscaled.clone());
        // Families that rotate whole heads ignore `partial_rotary_factor` unless RoPE is scaled.
        let is_whole = !context.keys.may_be_partial();
        let is_scaled = scaling != unscaled;
        let unsupported_factor =
            self.partial_rotary_factor.filter(|factor| is_whole && is_scaled && *factor as f32 != 1.0);
        refuse_if("partial_rotary_factor", unsupported_factor, "it rotates whole heads in this family")?;
        let nested = self.rope_fields().find_map(|(_, fields)| fields.get("rope_theta")?.as_f64());
        Ok(Rotary { theta: self.theta(family, nested)?, scaling })
    }

    /// `rope_theta`. A value `nested` in the RoPE parameters takes precedence.
    fn theta(&self, family: Family, nested: Option<f64>) -> Result<f32, ConfigError> {
        let theta = nested.map(|theta| theta as f32).or(self.rope_theta);
        match theta.unwrap_or(family.definition().defaults.rope_theta) {
            theta if theta > 1.0 && theta.is_finite() => Ok(theta),
            theta => Err(invalid("rope_theta", theta, "it must be above 1")),
        }
    }

    fn dtype(&self) -> Result<DType, ConfigError> {
        match self.dtype.as_deref().or(self.torch_dtype.as_deref()) {
            Some("bfloat16") | None => Ok(DType::BF16),
            Some("float16") => Ok(DType::F16),
            Some("float32") => Ok(DType::F32),
            Some(other) => {
                let supported = "it reads bfloat16, float16 and float32";
                Err(ConfigError::Unsupported { field: "dtype", value: other.into(), supported })
            }
        }
    }

    fn eos_token_ids(&self, default: Option<u32>) -> Result<Vec<u32>, ConfigError> {
        match &self.eos_token_id {
            None => Ok(default.into_iter().collect()),
            Some(None) => Ok(Vec::new()),
            Some(Some(Value::Array(ids))) => ids.iter().map(token_id).collect(),
            Some(Some(id)) => Ok(vec![token_id(id)?]),
        }
    }
}

fn token_id(value: &Value) -> Result<u32, ConfigError> {
    let id = value.as_u64().and_then(|id| u32::try_from(id).ok());
    id.ok_or_else(|| invalid("eos_token_id", value, "it must be a token id or a list of them"))
}
