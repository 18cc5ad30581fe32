//! Rules that assign sliding windows to layers, shared by the families.

use serde::Deserialize;

use super::{CacheKind, ConfigError, common::Common, invalid};

/// The `layer_types` value of a sliding-window layer.
const SLIDING: &str = "sliding_attention";

#[derive(Deserialize)]
struct Keys {
    layer_types: Option<Vec<String>>,
}

impl Common<'_> {
    /// The cache of each layer, in a family whose layers can differ. A window of `width` tokens applies to the layers
    /// that `layer_types` marks as sliding. Without that key, it applies where `usual` is true.
    pub fn windows(&self, width: Option<usize>, usual: impl Fn(usize) -> bool) -> Result<Vec<CacheKind>, ConfigError> {
        let types = self.keys::<Keys>()?.layer_types;
        if let Some(types) = &types {
            let full = self.family.definition().dialect.full_attention;
            if let Some(other) = types.iter().find(|kind| *kind != SLIDING && !full.contains(&kind.as_str())) {
                return Err(unsupported_types(other, "it computes full_attention and sliding_attention"));
            }
            let is_sliding = types.iter().any(|kind| kind == SLIDING);
            if is_sliding && types.len() != self.num_hidden_layers {
                return Err(invalid("layer_types", format!("{} entries", types.len()), "it must name every layer"));
            }
            if is_sliding && width.is_none() {
                return Err(unsupported_types(SLIDING, "it needs a sliding_window that is in use"));
            }
        }
        let width = self.limiting(width)?;
        let slides = |layer: usize| match &types {
            Some(types) => types.get(layer).is_some_and(|kind| kind == SLIDING),
            None => usual(layer),
        };
        let cache = |layer| width.filter(|_| slides(layer)).map_or(CacheKind::Full, CacheKind::Window);
        Ok((0..self.num_hidden_layers).map(cache).collect())
    }

    /// Like [`windows`](Self::windows), for a family with a window in all layers or in none.
    pub fn uniform_window(&self, width: Option<usize>) -> Result<Vec<CacheKind>, ConfigError> {
        let caches = self.windows(width, |_| true)?;
        if self.limiting(width)?.is_some() && caches.contains(&CacheKind::Full) {
            return Err(unsupported_types("a mixture", "all layers of this family attend alike"));
        }
        Ok(caches)
    }

    /// Like [`windows`](Self::windows), for a family without windows. Rejects a `width` shorter than the context.
    pub fn full_attention(&self, width: Option<usize>) -> Result<Vec<CacheKind>, ConfigError> {
        let caches = self.windows(width, |_| false)?;
        match self.limiting(width)? {
            Some(width) => Err(ConfigError::Unsupported {
                field: "sliding_window",
                value: width.to_string(),
                supported: "it computes full attention in this family",
            }),
            None => Ok(caches),
        }
    }

    /// For each layer, whether `layer_types` gives it the type `other` instead of `full_attention`. Without that key,
    /// `usual` decides.
    pub fn layer_types(
        &self,
        other: &str,
        supported: &'static str,
        usual: impl Fn(usize) -> bool,
    ) -> Result<Vec<bool>, ConfigError> {
        let Some(types) = self.keys::<Keys>()?.layer_types else {
            return Ok((0..self.num_hidden_layers).map(usual).collect());
        };
        let full = self.family.definition().dialect.full_attention;
        if let Some(unknown) = types.iter().find(|kind| *kind != other && !full.contains(&kind.as_str())) {
            return Err(unsupported_types(unknown, supported));
        }
        if types.len() != self.num_hidden_layers {
            return Err(invalid("layer_types", format!("{} entries", types.len()), "it must name every layer"));
        }
        Ok(types.iter().map(|kind| kind == other).collect())
    }

    /// Returns `width` if the window is shorter than the context, and `None` if it has no effect.
    pub fn limiting(&self, width: Option<usize>) -> Result<Option<usize>, ConfigError> {
        match width {
            Some(0) => Err(invalid("sliding_window", 0, "a token attends at least to itself")),
            _ => Ok(width.filter(|width| *width < self.context)),
        }
    }
}

fn unsupported_types(value: &str, supported: &'static str) -> ConfigError {
    ConfigError::Unsupported { field: "layer_types", value: value.to_owned(), supported }
}
