//! The description of a tower, whichever file it came from. It is stored in the log as JSON.

use coel_image::Filter;
use serde::{Deserialize, Serialize};

use super::error::TowerConfigError;
use crate::{Activation, NormKind, NormPlace, Spec};

/// The bounds on a resized image in Qwen's published processors, pixels.
pub(super) const QWEN_PIXELS: [usize; 2] = [1 << 16, 1 << 24];
/// Gemma's published budget for an image.
pub(super) const GEMMA_TOKENS: usize = 280;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Family {
    /// The patch embedding spans `frames` copies of an image.
    Qwen { frames: usize, pixels_min: usize, pixels_max: usize },
    /// An image is scaled to a longest side of `edge` pixels, and then either cut into tiles or squeezed into one.
    /// Their side, `tile`, need not be a whole number of patches.
    Idefics { edge: usize, tile: usize, is_split: bool },
    /// An image is scaled up or down to a budget of `tokens`.
    Gemma { tokens: usize, is_standardized: bool },
}

/// A tower, its image processor, and how the language model reads its rows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TowerConfig {
    /// The language model's hidden size.
    pub output: usize,
    /// The language model's interleaved M-RoPE sections: how many frequencies follow time, height and width.
    pub mrope: Option<[usize; 3]>,
    /// Whether an image's tokens all attend to each other in the language model's window layers.
    pub is_bidirectional: bool,
    pub(super) family: Family,
    pub(super) spec: Spec,
    /// Side of a patch, pixels.
    pub(super) patch: usize,
    /// Side of a token, patches.
    pub(super) merge: usize,
    /// Learned positions along each axis.
    pub(super) positions: usize,
    pub(super) rope_theta: f32,
    /// The layers that have a deepstack output, in ascending order.
    pub(super) taps: Vec<usize>,
    pub(super) filter: Filter,
    /// Normalization of each channel, on a scale of 0 to 1.
    pub(super) mean: [f32; 3],
    pub(super) std: [f32; 3],
}

impl TowerConfig {
    /// A tower of these sizes with the family's blocks and defaults. It has no positions yet.
    pub(super) fn new(family: Family, sizes: Spec, patch: usize, output: usize) -> Self {
        let mut spec = Spec { activation: Activation::GeluTanh, ..sizes };
        let mut merge = 2;
        let mut rope_theta = 10_000.0;
        let mut filter = Filter::Bicubic;
        match family {
            Family::Qwen { .. } => spec.rotary_blocks = 1,
            Family::Idefics { .. } => filter = Filter::Lanczos,
            Family::Gemma { .. } => {
                spec = Spec { norm: NormKind::Rms, norm_place: NormPlace::Sandwich, gated: true, ..spec };
                spec = Spec { qk_norm: true, v_norm: true, rotary_blocks: 2, scale: Some(1.0), ..spec };
                merge = 3;
                rope_theta = 100.0;
            }
        }
        Self {
            output,
            mrope: None,
            is_bidirectional: false,
            family,
            spec,
            patch,
            merge,
            positions: 0,
            rope_theta,
            taps: Vec::new(),
            filter,
            mean: [0.5; 3],
            std: [0.5; 3],
        }
    }

    /// Bounds every size, so that no later arithmetic overflows or divides by zero.
    pub(super) fn validated(self) -> Result<Self, TowerConfigError> {
        let within = |name: &'static str, value: usize, max: usize| {
            if (1..=max).contains(&value) { Ok(()) } else { Err(TowerConfigError::OutOfRange { name, value, max }) }
        };
        let require = |holds: bool, error: TowerConfigError| if holds { Ok(()) } else { Err(error) };
        self.spec.check().map_err(TowerConfigError::Spec)?;
        within("output size", self.output, 1 << 16)?;
        within("patch size", self.patch, 64)?;
        within("number of positions on a side", self.positions, 1 << 16)?;
        within("merge size", self.merge, 8)?;
        match self.family {
            Family::Qwen { frames, pixels_min, pixels_max } => {
                within("temporal patch size", frames, 8)?;
                within("minimum of pixels", pixels_min, pixels_max)?;
            }
            Family::Idefics { edge, tile, .. } => {
                within("tile size", tile, 4096)?;
                within("number of patches on a side", self.positions, 128)?;
                within("longest edge", edge, 4096)?;
                let fits = self.positions == tile / self.patch && self.positions.is_multiple_of(self.merge);
                require(fits, TowerConfigError::TileSize)?;
            }
            Family::Gemma { tokens, .. } => {
                within("number of tokens", tokens, 1 << 14)?;
                within("merge size", self.merge, self.positions)?;
            }
        }
        // RoPE rotates pairs of values, for each of the two axes.
        let head_splits_into_axes = self.spec.rotary_blocks == 0 || self.spec.head_size.is_multiple_of(4);
        require(head_splits_into_axes, TowerConfigError::HeadSize)?;
        let are_taps_valid =
            self.taps.is_sorted_by(|a, b| a < b) && self.taps.iter().all(|tap| *tap < self.spec.layers);
        require(are_taps_valid, TowerConfigError::DeepstackLayers)?;
        let are_positive = self.std.iter().chain([&self.rope_theta]).all(|value| value.is_normal() && *value > 0.0);
        require(are_positive, TowerConfigError::NotPositive)?;
        require(self.mean.iter().all(|mean| mean.is_finite()), TowerConfigError::MeanNotFinite)?;
        Ok(self)
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("plain data")
    }

    /// Parses and validates the output of [`to_json`](Self::to_json).
    pub fn from_json(json: &str) -> Result<Self, TowerConfigError> {
        serde_json::from_str::<Self>(json).map_err(TowerConfigError::Json)?.validated()
    }

    /// The number of extra outputs. Output `i` is added to the hidden state after the language model's layer `i`.
    pub fn deepstack(&self) -> usize {
        self.taps.len()
    }

    /// Values per token: its embedding, then each deepstack output.
    pub fn row_width(&self) -> usize {
        self.output * (1 + self.deepstack())
    }

    /// Values of the patches that make one token.
    pub(super) fn merged_width(&self) -> usize {
        self.spec.width * self.merge * self.merge
    }

    /// Values of a patch's pixels.
    pub(super) fn patch_values(&self) -> usize {
        3 * self.patch * self.patch
    }
}
