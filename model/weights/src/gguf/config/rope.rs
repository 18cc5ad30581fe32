//! The rotary embedding and its scaling.

use serde_json::{Value, json};

use super::{SettingError, Source};
use crate::gguf::{keys::decimal, metadata::KeyError};

impl Source<'_> {
    pub fn rotary_dim(&self) -> Result<usize, KeyError> {
        Ok(self.keys.count("rope.dimension_count")?.unwrap_or(self.head_dim))
    }

    pub fn theta(&self) -> Result<f64, KeyError> {
        Ok(self.keys.float("rope.freq_base")?.unwrap_or(10_000.0))
    }

    /// `rope_parameters`, for `dims` rotated values.
    pub fn rope(&self, dims: usize) -> Result<Value, SettingError> {
        let keys = &self.keys;
        if keys.nonzero("rope.scaling.attn_factor")?.is_some_and(|factor| factor != 1.0) {
            return Err(SettingError::UnsupportedKey { key: keys.name("rope.scaling.attn_factor") });
        }
        let factor = keys.nonzero("rope.scaling.factor")?.or(keys.nonzero("rope.scale_linear")?);
        let kind = keys.metadata.get_string(&keys.name("rope.scaling.type"))?.unwrap_or("linear");
        let scaling_factor = factor.filter(|factor| *factor != 1.0);
        let divisors = self.table.rope_freqs(dims / 2)?;
        let mut rope = match (kind, scaling_factor, divisors) {
            ("none", _, None) | ("linear" | "yarn", None, None) => json!({"rope_type": "default"}),
            ("none", _, Some(divisors)) | ("linear" | "yarn", None, Some(divisors)) => {
                json!({"rope_type": "divisors", "divisors": divisors.into_iter().map(decimal).collect::<Vec<_>>()})
            }
            ("linear", Some(factor), None) => json!({"rope_type": "linear", "factor": factor}),
            ("yarn", Some(factor), None) => self.yarn(factor)?,
            (kind, _, divisors) => {
                let key = keys.name("rope.scaling.type");
                let kind = kind.to_owned();
                return Err(match divisors {
                    Some(_) => SettingError::RopeScalingWithDivisors { key, kind },
                    None => SettingError::RopeScaling { key, kind },
                });
            }
        };
        rope["rope_theta"] = json!(self.theta()?);
        Ok(rope)
    }

    fn yarn(&self, factor: f64) -> Result<Value, KeyError> {
        let keys = &self.keys;
        let original = keys.count("rope.scaling.original_context_length")?.filter(|tokens| *tokens > 0);
        let mut yarn = json!({
            "rope_type": "yarn",
            "factor": factor,
            "original_max_position_embeddings": original.unwrap_or(keys.size("context_length")?),
            "beta_fast": keys.nonzero("rope.scaling.yarn_beta_fast")?.unwrap_or(32.0),
            "beta_slow": keys.nonzero("rope.scaling.yarn_beta_slow")?.unwrap_or(1.0),
            // gpt-oss is trained without truncation, and its older files lack the key.
            "truncate": keys.boolean("rope.scaling.yarn_truncate")?.unwrap_or(keys.architecture != "gpt-oss"),
        });
        if let Some(attention_factor) = keys.nonzero("rope.scaling.yarn_attn_factor")? {
            yarn["attention_factor"] = json!(attention_factor);
        }
        // The file stores `mscale_all_dim / 10` and no `mscale`. `mscale` equals `mscale_all_dim` in every published
        // model.
        if let Some(tenth) = keys.nonzero("rope.scaling.yarn_log_multiplier")? {
            let mscale = json!(decimal((tenth * 10.0) as f32));
            yarn["mscale"] = mscale.clone();
            yarn["mscale_all_dim"] = mscale;
        }
        Ok(yarn)
    }
}
