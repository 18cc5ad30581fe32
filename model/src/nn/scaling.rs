//! Granite's multipliers, folded into constants that every device's kernels already take.
//!
//! The residual stream is stored divided by `residual_multiplier`, so block outputs can be added without scaling. An
//! RMS norm of that stream gives the same result if its epsilon is divided by the square of the multiplier. The
//! attention scale is folded into the rotary tables, which multiply both queries and keys. The logit scale is folded
//! into the final norm's weights.

use coel_weights::config::ModelSpec;

/// All factors are exactly 1 for a family without multipliers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scaling {
    /// Multiplies token embeddings.
    pub(crate) embedding: f32,
    residual: f32,
    attention: Option<f32>,
    /// Multiplies the final norm's weights.
    pub(crate) logits: f32,
}

impl Scaling {
    pub(crate) fn of(spec: &ModelSpec) -> Self {
        let Some(m) = spec.multipliers() else {
            return Self { embedding: 1.0, residual: 1.0, attention: None, logits: 1.0 };
        };
        Self {
            embedding: m.embedding_multiplier / m.residual_multiplier,
            residual: m.residual_multiplier,
            attention: Some(m.attention_multiplier),
            logits: m.logits_scaling.recip(),
        }
    }

    /// The epsilon that replaces `eps` in a norm over the residual stream.
    pub(crate) fn residual_eps(self, eps: f32) -> f32 {
        eps / self.residual.powi(2)
    }

    /// The factor on attention scores, for layers that pass their scale to the kernels.
    pub(crate) fn scores(self, head_dim: usize) -> f32 {
        self.attention.unwrap_or(1.0 / (head_dim as f32).sqrt())
    }

    /// The factor on both rotated queries and rotated keys. It also cancels the kernels' division of scores by
    /// `sqrt(head_dim)`.
    pub(crate) fn rotary(self, head_dim: usize) -> f32 {
        self.attention.map_or(1.0, |scale| (scale * (head_dim as f32).sqrt()).sqrt())
    }
}
