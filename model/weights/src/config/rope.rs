//! How rotary embeddings are stretched beyond the context that a model was trained on.
//!
//! Owns [`RopeScaling`] and how checkpoints spell it: `rope_scaling` in older ones, `rope_parameters` in newer ones. Names and
//! defaults are those of transformers. Of the two, `rope_scaling` wins there and here: people add it to a file that has the other.
//! There the other is then ignored whole; here its `rope_theta` still counts. A form that is not computed is refused by its name.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{ConfigError, Llama3, RotaryScaling, families::RotaryKeys, invalid};

/// The fields of `rope_scaling` or `rope_parameters`.
pub(super) type Fields = BTreeMap<String, Value>;

/// How the frequencies of a model differ from those that `rope_theta` gives.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum RopeScaling {
    #[default]
    None,
    /// All of them are lower by `factor`.
    Linear { factor: f32 },
    /// Those that turn often within the original context stay as they are, the slow ones are lower by the factor.
    Yarn(Yarn),
}

/// The constants of YaRN, as transformers derives them.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Yarn {
    pub factor: f64,
    /// Scales queries and keys.
    pub attention_factor: f32,
    /// Turns within the original context above which a frequency stays as it is, and below which all of the factor applies.
    pub beta_fast: f64,
    pub beta_slow: f64,
    pub original_max_position_embeddings: usize,
    /// Whether the limits that follow from the betas are rounded outwards to whole frequencies.
    pub truncate: bool,
}

/// What a configuration says beside the fields of the form itself.
pub(super) struct Context {
    pub max_position_embeddings: usize,
    /// Of the configuration itself, where some write it.
    pub original_max_position_embeddings: Option<usize>,
    /// Whether the family is limited to the forms that a `ModelConfig` can describe.
    pub standard_only: bool,
    pub keys: RotaryKeys,
}

impl Context {
    /// The context length of training, if the configuration or the form states it.
    fn original(&self, name: &'static str, fields: &Fields) -> Result<Option<usize>, ConfigError> {
        let outside = self.original_max_position_embeddings.filter(|tokens| *tokens > 0);
        match (outside, given(fields, "original_max_position_embeddings")) {
            (None, Some(value)) => match value.as_f64() {
                Some(tokens) if tokens >= 1.0 => Ok(Some(tokens as usize)),
                _ => Err(wrong(name, "original_max_position_embeddings", value)),
            },
            _ => Ok(outside),
        }
    }
}

impl RotaryScaling {
    /// Reads `fields`, which stand under `name` in `config.json`.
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
        let part = given(fields, "partial_rotary_factor").filter(|part| part.as_f64() != Some(1.0));
        if let Some(part) = part.filter(|_| !matches!(context.keys, RotaryKeys::Partial(_))) {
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
                        .ok_or_else(|| wrong(name, "divisors", value))
                };
                list.iter().map(divisor).collect::<Result<_, _>>().map(Self::Divisors)
            }
            Some(other) => refuse(other.into(), "it computes default, linear, yarn and llama3"),
        }
    }

    /// The longest context that a model of `max_position_embeddings` is made for.
    pub(super) fn context(&self, max_position_embeddings: usize) -> usize {
        match self {
            // People add YaRN to a configuration and leave the rest of it as it was.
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
        let attention_factor = match (number("attention_factor")?, some(name, fields, "mscale")?) {
            (Some(given), _) => given,
            (None, Some(mscale)) => match some(name, fields, "mscale_all_dim")? {
                Some(all) => magnitude(factor, mscale) / magnitude(factor, all),
                None => magnitude(factor, 1.0),
            },
            (None, None) => magnitude(factor, 1.0),
        };
        let truncate = fields.get("truncate").is_none_or(|value| value.as_bool().unwrap_or(false));
        Ok(Self {
            factor,
            attention_factor: attention_factor as f32,
            beta_fast: some(name, fields, "beta_fast")?.unwrap_or(32.0),
            beta_slow: some(name, fields, "beta_slow")?.unwrap_or(1.0),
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
    Ok(some(name, fields, "mscale_all_dim")?.map_or(1.0, |all| magnitude(factor, all)))
}

/// How much longer queries and keys are for a context that is `factor` times as long.
fn magnitude(factor: f64, mscale: f64) -> f64 {
    if factor <= 1.0 { 1.0 } else { 0.1 * mscale * factor.ln() + 1.0 }
}

/// A field that is there and not null.
fn given<'a>(fields: &'a Fields, field: &str) -> Option<&'a Value> {
    fields.get(field).filter(|value| !value.is_null())
}

fn wrong(name: &'static str, field: &str, value: &Value) -> ConfigError {
    invalid(name, format!("{field} {value}"), "it must be a positive number")
}

/// A number above 0.
fn positive(name: &'static str, fields: &Fields, field: &str) -> Result<Option<f64>, ConfigError> {
    let Some(value) = given(fields, field) else { return Ok(None) };
    // Beyond these, no f32 is left to compute with.
    let number = value.as_f64().filter(|number| (1e-6..=1e6).contains(number));
    number.map(Some).ok_or_else(|| wrong(name, field, value))
}

/// The same, where 0 means that it is not set.
fn some(name: &'static str, fields: &Fields, field: &str) -> Result<Option<f64>, ConfigError> {
    match given(fields, field).and_then(Value::as_f64) {
        Some(0.0) => Ok(None),
        _ => positive(name, fields, field),
    }
}
