//! Parses RoPE scaling, which extends a model's context beyond its training length.
//!
//! Older checkpoints use the key `rope_scaling`, newer ones `rope_parameters`. Names and defaults follow transformers.
//! If both are present, `rope_scaling` wins, because users add it to existing files. Unlike transformers, which then
//! ignores `rope_parameters` entirely, coel still reads its `rope_theta`. Unsupported scaling types are rejected by
//! name.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{ConfigError, Llama3, QueryScale, RotaryScaling, families::RotaryKeys, invalid};

/// The fields of `rope_scaling` or `rope_parameters`.
pub(super) type Fields = BTreeMap<String, Value>;

/// Scaling of the base frequencies that `rope_theta` defines.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum RopeScaling {
    #[default]
    None,
    /// All frequencies are divided by `factor`.
    Linear { factor: f32 },
    /// High frequencies are kept, and low ones are divided by the factor.
    Yarn(Yarn),
}

/// The constants of YaRN, as transformers derives them.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Yarn {
    pub factor: f64,
    /// Scales queries and keys.
    pub attention_factor: f32,
    /// A frequency with more than `beta_fast` rotations within the original context is unscaled. One with fewer than
    /// `beta_slow` is fully scaled.
    pub beta_fast: f64,
    pub beta_slow: f64,
    pub original_max_position_embeddings: usize,
    /// Whether the ramp's bounds are rounded outwards to integer frequency indices.
    pub truncate: bool,
}

/// Settings outside the RoPE parameters that affect their parsing.
pub(super) struct Context {
    pub max_position_embeddings: usize,
    /// The top-level key, which some checkpoints use.
    pub original_max_position_embeddings: Option<usize>,
    /// Whether the family is limited to [`RotaryScaling::Standard`].
    pub standard_only: bool,
    pub keys: RotaryKeys,
}

impl Context {
    /// The training context length, from the top level or else from `fields`.
    fn original(&self, name: &'static str, fields: &Fields) -> Result<Option<usize>, ConfigError> {
        let top_level = self.original_max_position_embeddings.filter(|tokens| *tokens > 0);
        if top_level.is_some() {
            return Ok(top_level);
        }
        let Some(value) = given(fields, "original_max_position_embeddings") else { return Ok(None) };
        match value.as_f64() {
            Some(tokens) if tokens >= 1.0 => Ok(Some(tokens as usize)),
            _ => Err(not_positive(name, "original_max_position_embeddings", value)),
        }
    }
}

impl RotaryScaling {
    /// Parses `fields`, the value of the key `name` in `config.json`.
    pub(super) fn parse(name: &'static str, fields: &Fields, context: &Context) -> Result<Self, ConfigError> {
        let refuse = |value: String, supported| Err(ConfigError::Unsupported { field: name, value, supported });
        if let Some((key, _)) = fields.iter().find(|(_, value)| value.is_object()) {
            return refuse(format!("{key}: {{...}}"), "it uses one RoPE configuration for all layers");
        }
        let kind = given(fields, "rope_type").or_else(|| given(fields, "type"));
        if context.keys == RotaryKeys::ByLayerType && kind.is_some_and(|kind| kind == "proportional") {
            let factor = positive(name, fields, "factor")?.unwrap_or(1.0) as f32;
            return Ok(Self::Proportional { share: share(name, fields)?.unwrap_or(1.0), factor });
        }
        let partial_factor = given(fields, "partial_rotary_factor").filter(|part| part.as_f64() != Some(1.0));
        if let Some(part) = partial_factor
            && !context.keys.may_be_partial()
        {
            return refuse(format!("partial_rotary_factor {part}"), "it rotates whole heads in this family");
        }
        match kind.map(|kind| kind.as_str().unwrap_or_default()) {
            None | Some("default") => Ok(Self::Standard(RopeScaling::None)),
            Some("linear") => {
                let factor = positive(name, fields, "factor")?.ok_or(ConfigError::Missing("rope_scaling.factor"))?;
                Ok(Self::Standard(RopeScaling::Linear { factor: factor as f32 }))
            }
            Some("yarn") => Ok(Self::Standard(RopeScaling::Yarn(Yarn::parse(name, fields, context)?))),
            Some(other) if context.standard_only => {
                refuse(other.into(), "it computes default, linear and yarn in this family")
            }
            Some("llama3") => Llama3::parse(name, fields, context).map(Self::Llama3),
            Some("divisors") => {
                let list = given(fields, "divisors").and_then(Value::as_array);
                let list = list.ok_or(ConfigError::Missing("rope_scaling.divisors"))?;
                let divisor = |value: &Value| {
                    let number = value.as_f64().map(|number| number as f32);
                    number
                        .filter(|number| (1e-6..=f32::MAX).contains(number))
                        .ok_or_else(|| not_positive(name, "divisors", value))
                };
                list.iter().map(divisor).collect::<Result<_, _>>().map(Self::Divisors)
            }
            Some(other) => refuse(other.into(), "it computes default, linear, yarn and llama3"),
        }
    }

    /// The context length after scaling.
    pub(super) fn context(&self, max_position_embeddings: usize) -> usize {
        match self {
            // Users add YaRN to a configuration without raising `max_position_embeddings`.
            Self::Standard(RopeScaling::Yarn(yarn)) => {
                max_position_embeddings.max((yarn.original_max_position_embeddings as f64 * yarn.factor) as usize)
            }
            _ => max_position_embeddings,
        }
    }
}

impl Yarn {
    fn parse(name: &'static str, fields: &Fields, context: &Context) -> Result<Self, ConfigError> {
        let number = |field| positive(name, fields, field);
        let given_original = context.original(name, fields)?;
        let original = given_original.unwrap_or(context.max_position_embeddings);
        let factor = match number("factor")? {
            Some(factor) => factor,
            None if given_original.is_none() => return Err(ConfigError::Missing("rope_scaling.factor")),
            None => context.max_position_embeddings as f64 / original.max(1) as f64,
        };
        let attention_factor = match (number("attention_factor")?, nonzero(name, fields, "mscale")?) {
            (Some(given), _) => given,
            (None, Some(mscale)) => match nonzero(name, fields, "mscale_all_dim")? {
                Some(all) => magnitude(factor, mscale) / magnitude(factor, all),
                None => magnitude(factor, 1.0),
            },
            (None, None) => magnitude(factor, 1.0),
        };
        // A missing key means true, but `null` means false.
        let truncate = fields.get("truncate").is_none_or(|value| value.as_bool().unwrap_or(false));
        Ok(Self {
            factor,
            attention_factor: attention_factor as f32,
            beta_fast: nonzero(name, fields, "beta_fast")?.unwrap_or(32.0),
            beta_slow: nonzero(name, fields, "beta_slow")?.unwrap_or(1.0),
            original_max_position_embeddings: original,
            truncate,
        })
    }
}

impl Llama3 {
    fn parse(name: &'static str, fields: &Fields, context: &Context) -> Result<Self, ConfigError> {
        let required = |field, path| positive(name, fields, field)?.ok_or(ConfigError::Missing(path));
        let factor = required("factor", "rope_scaling.factor")?;
        let low_freq_factor = required("low_freq_factor", "rope_scaling.low_freq_factor")?;
        let high_freq_factor = required("high_freq_factor", "rope_scaling.high_freq_factor")?;
        if high_freq_factor <= low_freq_factor {
            let why = "it must be greater than low_freq_factor";
            return Err(invalid(name, format!("high_freq_factor {high_freq_factor}"), why));
        }
        let original = context.original(name, fields)?.unwrap_or(context.max_position_embeddings);
        Ok(Self { factor, low_freq_factor, high_freq_factor, original_max_position_embeddings: original })
    }
}

/// `partial_rotary_factor`, the part of a head that is rotated.
pub(super) fn share(name: &'static str, fields: &Fields) -> Result<Option<f64>, ConfigError> {
    match positive(name, fields, "partial_rotary_factor")? {
        Some(share) if share > 1.0 => {
            Err(invalid(name, format!("partial_rotary_factor {share}"), "it must be at most 1"))
        }
        share => Ok(share),
    }
}

/// The factor that latent attention applies to whole queries and keys, rotated or not: YaRN's `mscale_all_dim`.
pub(super) fn score_magnitude(
    name: &'static str,
    fields: &Fields,
    scaling: &RotaryScaling,
) -> Result<f64, ConfigError> {
    let factor = match scaling {
        RotaryScaling::Standard(RopeScaling::None) => 1.0,
        RotaryScaling::Standard(RopeScaling::Yarn(yarn)) => yarn.factor,
        _ => positive(name, fields, "factor")?.unwrap_or(1.0),
    };
    Ok(nonzero(name, fields, "mscale_all_dim")?.map_or(1.0, |all| magnitude(factor, all)))
}

/// `llama_4_scaling_beta`, whose period is the original context.
pub(super) fn query_scale(name: &'static str, fields: &Fields) -> Result<Option<QueryScale>, ConfigError> {
    const PERIOD: &str = "original_max_position_embeddings";
    let Some(beta) = nonzero(name, fields, "llama_4_scaling_beta")? else { return Ok(None) };
    let period =
        given(fields, PERIOD).ok_or(ConfigError::Missing("rope_parameters.original_max_position_embeddings"))?;
    match period.as_f64() {
        Some(tokens) if tokens >= 1.0 => Ok(Some(QueryScale { beta, period: tokens as usize })),
        _ => Err(not_positive(name, PERIOD, period)),
    }
}

/// YaRN's scale on queries and keys for a context extended by `factor`.
fn magnitude(factor: f64, mscale: f64) -> f64 {
    if factor <= 1.0 { 1.0 } else { 0.1 * mscale * factor.ln() + 1.0 }
}

/// The field's value, unless it is missing or null.
fn given<'a>(fields: &'a Fields, field: &str) -> Option<&'a Value> {
    fields.get(field).filter(|value| !value.is_null())
}

fn not_positive(name: &'static str, field: &str, value: &Value) -> ConfigError {
    invalid(name, format!("{field} {value}"), "it must be a positive number")
}

/// Reads an optional positive number.
fn positive(name: &'static str, fields: &Fields, field: &str) -> Result<Option<f64>, ConfigError> {
    let Some(value) = given(fields, field) else { return Ok(None) };
    // Values outside this range are unusable in f32 arithmetic.
    let number = value.as_f64().filter(|number| (1e-6..=1e6).contains(number));
    number.map(Some).ok_or_else(|| not_positive(name, field, value))
}

/// Like [`positive`], but 0 means unset.
fn nonzero(name: &'static str, fields: &Fields, field: &str) -> Result<Option<f64>, ConfigError> {
    match given(fields, field).and_then(Value::as_f64) {
        Some(0.0) => Ok(None),
        _ => positive(name, fields, field),
    }
}
