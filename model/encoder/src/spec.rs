//! The layer spec of an encoder, and the weights that it implies.

use serde::{Deserialize, Serialize};

pub(crate) const HEAD_SIZE_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NormKind {
    Layer,
    Rms,
}

/// The position of the norms around a block `f`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NormPlace {
    /// `x + f(norm(x))`
    Pre,
    /// `norm(x + f(x))`
    Post,
    /// `x + out_norm(f(norm(x)))`
    Sandwich,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Activation {
    /// The exact GELU, defined by erf.
    Gelu,
    GeluTanh,
    Silu,
}

impl Activation {
    /// Parses transformers' name of an activation.
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "gelu" | "gelu_python" => Some(Self::Gelu),
            "gelu_pytorch_tanh" | "gelu_new" | "gelu_fast" => Some(Self::GeluTanh),
            "silu" | "swish" => Some(Self::Silu),
            _ => None,
        }
    }
}

/// A module of a layer: a weight and an optional bias.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The rows of `Query`, `Key` and `Value` in one matrix.
    Qkv,
    Query,
    Key,
    Value,
    Output,
    QueryNorm,
    KeyNorm,
    Gate,
    Up,
    Down,
    AttentionNorm,
    MlpNorm,
    AttentionOutNorm,
    MlpOutNorm,
}

/// A stack of equal layers, each with self-attention and an MLP.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Spec {
    pub layers: usize,
    pub width: usize,
    pub heads: usize,
    pub kv_heads: usize,
    pub head_size: usize,
    pub mlp_width: usize,
    pub norm: NormKind,
    pub norm_place: NormPlace,
    pub eps: f32,
    pub activation: Activation,
    /// Whether the MLP is `down(activation(gate x) * up x)` instead of `down(activation(up x))`.
    pub gated: bool,
    /// A weighted RMS norm of each query and key head, before rotation.
    pub qk_norm: bool,
    /// An unweighted RMS norm of each value head.
    pub v_norm: bool,
    /// RoPE cuts a head into this many blocks, and pairs the two halves of each. 0 disables it.
    pub rotary_blocks: usize,
    /// The factor of attention scores, if it is not `1 / sqrt(head_size)`.
    pub scale: Option<f32>,
    pub causal: bool,
}

/// A [`Spec`] that the encoder cannot run.
#[derive(Debug, thiserror::Error)]
pub enum SpecError {
    #[error("the {name} is {size}, but must be between 1 and {max}")]
    OutOfRange { name: &'static str, size: usize, max: usize },
    #[error("the {name} is {value}, but must be a positive number")]
    NotPositive { name: &'static str, value: f32 },
    #[error("{heads} heads cannot be divided among {kv_heads} key-value heads")]
    UnevenHeads { heads: usize, kv_heads: usize },
    #[error("the head size is {head_size}, but the rotary embedding needs a multiple of {unit}")]
    UnevenRotation { head_size: usize, unit: usize },
}

impl Spec {
    /// The layers of a plain ViT.
    pub fn plain(layers: usize, width: usize, heads: usize, mlp_width: usize) -> Self {
        Self {
            layers,
            width,
            heads,
            kv_heads: heads,
            head_size: width.checked_div(heads).unwrap_or(0),
            mlp_width,
            norm: NormKind::Layer,
            norm_place: NormPlace::Pre,
            eps: 1e-6,
            activation: Activation::Gelu,
            gated: false,
            qk_norm: false,
            v_norm: false,
            rotary_blocks: 0,
            scale: None,
            causal: false,
        }
    }

    /// Fails unless the encoder can run this spec.
    pub fn check(&self) -> Result<(), SpecError> {
        let Self { heads, kv_heads, head_size, rotary_blocks: blocks, .. } = *self;
        for (name, size, max) in [
            ("number of layers", self.layers, 1 << 10),
            ("hidden size", self.width, 1 << 16),
            ("number of heads", heads, 1 << 10),
            ("head size", head_size, HEAD_SIZE_MAX),
            ("intermediate size", self.mlp_width, 1 << 18),
        ] {
            if !(1..=max).contains(&size) {
                return Err(SpecError::OutOfRange { name, size, max });
            }
        }
        for (name, value) in [("norm epsilon", self.eps), ("attention scale", self.score_scale())] {
            if !(value.is_finite() && value > 0.0) {
                return Err(SpecError::NotPositive { name, value });
            }
        }
        if !heads.is_multiple_of(kv_heads) {
            return Err(SpecError::UnevenHeads { heads, kv_heads });
        }
        let unit = blocks.saturating_mul(2);
        if unit > 0 && !head_size.is_multiple_of(unit) {
            return Err(SpecError::UnevenRotation { head_size, unit });
        }
        Ok(())
    }

    pub(crate) fn score_scale(&self) -> f32 {
        self.scale.unwrap_or(1.0 / (self.head_size as f32).sqrt())
    }

    /// The widths of a row of queries, keys and values.
    pub(crate) fn qkv_widths(&self) -> [usize; 3] {
        [self.heads, self.kv_heads, self.kv_heads].map(|heads| heads * self.head_size)
    }

    /// The modules of one layer, with the shapes of their weights. `is_fused` selects [`Role::Qkv`].
    pub fn modules(&self, is_fused: bool) -> Vec<(Role, Vec<usize>)> {
        let [q, k, v] = self.qkv_widths();
        let width = self.width;
        let is_sandwich = self.norm_place == NormPlace::Sandwich;
        let all = [
            (is_fused, Role::Qkv, vec![q + k + v, width]),
            (!is_fused, Role::Query, vec![q, width]),
            (!is_fused, Role::Key, vec![k, width]),
            (!is_fused, Role::Value, vec![v, width]),
            (true, Role::Output, vec![width, q]),
            (self.qk_norm, Role::QueryNorm, vec![self.head_size]),
            (self.qk_norm, Role::KeyNorm, vec![self.head_size]),
            (self.gated, Role::Gate, vec![self.mlp_width, width]),
            (true, Role::Up, vec![self.mlp_width, width]),
            (true, Role::Down, vec![width, self.mlp_width]),
            (true, Role::AttentionNorm, vec![width]),
            (true, Role::MlpNorm, vec![width]),
            (is_sandwich, Role::AttentionOutNorm, vec![width]),
            (is_sandwich, Role::MlpOutNorm, vec![width]),
        ];
        all.into_iter().filter_map(|(is_used, role, shape)| is_used.then_some((role, shape))).collect()
    }
}
