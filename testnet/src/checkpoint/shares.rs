//! Computes memory budgets that fit a given part of a model at one precision.

use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result};
use coel_placement::budget::ModelSizes;
use coel_store::Precision;
use coel_weights::folder::ModelFolder;

/// Headroom for swapping experts. Every budget except [`Shares::percent`] has room for this many more.
const SPARE_EXPERTS: u64 = 4;

/// A model's sizes for nodes with this precision and KV cache.
#[derive(Debug, Clone)]
pub struct Shares {
    pub sizes: ModelSizes,
    pub precision: Precision,
    pub kv_tokens: usize,
}

impl Shares {
    /// # Errors
    /// The folder has no checkpoint.
    pub fn of(dir: &Path, precision: Precision, kv_tokens: usize) -> Result<Self> {
        let folder =
            ModelFolder::open(dir).with_context(|| format!("the model in {} cannot be opened", dir.display()))?;
        Ok(Self { sizes: ModelSizes::of_folder(&folder), precision, kv_tokens })
    }

    /// The model's number of layers.
    pub fn layers(&self) -> usize {
        self.sizes.spec().layers().len()
    }

    /// The model's longest sequence.
    pub(crate) fn context_tokens(&self) -> usize {
        self.sizes.spec().max_position_embeddings()
    }

    fn range_bytes(&self, layers: Range<usize>) -> u64 {
        let sizes = self.sizes.of_range(layers);
        let spare = SPARE_EXPERTS * sizes.largest_expert_bytes(self.precision);
        sizes.fixed_bytes(self.kv_tokens, self.precision) + sizes.experts_bytes(self.precision) + spare
    }

    /// Memory for the whole model.
    pub fn whole(&self) -> u64 {
        self.range_bytes(0..self.layers())
    }

    /// Memory for any one of `stages` equal stages, with its experts.
    pub fn stage(&self, stages: usize) -> u64 {
        let can_cut = |layer: &usize| self.sizes.spec().can_cut_before(*layer);
        let boundary = |stage: usize| (0..=stage * self.layers() / stages).rfind(can_cut).unwrap_or(0);
        (0..stages).map(|stage| self.range_bytes(boundary(stage)..boundary(stage + 1))).max().unwrap_or(0)
    }

    /// Memory for an entry node, which holds no weights.
    pub fn entry(&self) -> u64 {
        self.range_bytes(0..0)
    }

    /// Memory for the whole trunk and `percent` of the experts, or for `percent` of a dense model.
    pub fn percent(&self, percent: u64) -> u64 {
        let fixed = self.sizes.fixed_bytes(self.kv_tokens, self.precision);
        match self.sizes.experts_bytes(self.precision) {
            0 => fixed * percent / 100,
            experts => fixed + experts * percent / 100,
        }
    }
}
