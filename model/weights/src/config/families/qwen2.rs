//! Qwen1.5, Qwen2 and Qwen2.5: dense layers with biased queries, keys and values, and an optional window in the last
//! layers.

use serde::Deserialize;

use super::{Attention, Common, ConfigError, Defaults, Definition, Description, Dialect, FeedForward, Spelling, given};

pub(super) const FAMILY: Definition = Definition {
    name: "Qwen2ForCausalLM",
    model_type: "qwen2",
    defaults: Defaults {
        vocab_size: 151_936,
        hidden_size: 4096,
        intermediate_size: 22_016,
        num_hidden_layers: 32,
        num_attention_heads: 32,
        num_key_value_heads: Some(32),
        head_dim: None,
        max_position_embeddings: 32_768,
        rms_norm_eps: 1e-6,
        rope_theta: 1e4,
        eos_token_id: None,
    },
    dialect: Dialect::USUAL,
    spelling: Spelling::USUAL,
    describe,
};

/// The keys with which all of Qwen's families describe their sliding window.
#[derive(Deserialize)]
pub(super) struct Window {
    use_sliding_window: Option<bool>,
    /// `null` turns the window off; a missing key does not.
    #[serde(default, deserialize_with = "given")]
    sliding_window: Option<Option<usize>>,
    max_window_layers: Option<usize>,
}

impl Window {
    /// The width in tokens, if a window is in use.
    pub(super) fn width(&self) -> Option<usize> {
        self.sliding_window.unwrap_or(Some(4096)).filter(|_| self.use_sliding_window == Some(true))
    }

    /// A layer index. Dense families use sliding windows from this layer on, and Qwen2-MoE only before it.
    pub(super) fn max_window_layers(&self) -> usize {
        self.max_window_layers.unwrap_or(28)
    }
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let window: Window = common.keys()?;
    let attention = Attention { qkv_bias: true, ..common.attention.clone() };
    let feed_forward = FeedForward::Dense { width: common.intermediate_size()? };
    let caches = common.windows(window.width(), |layer| layer >= window.max_window_layers())?;
    Ok(common.layers(attention, feed_forward, caches).into())
}
