//! Side caches: the caches that a layer has in addition to its KV cache.
//!
//! Each is a latent cache whose rows are addressed by position. A repeated or rolled-back step therefore overwrites
//! them, and a cached prefix shares them, as it does keys and values.

use coel_weights::config::{LayerSpec, Pool};

use crate::{
    DeviceCache,
    groups::GroupPages,
    kv::{CacheShape, KvPrecision, Span},
};

/// The kind of a side cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// The pooled rows that compressed attention attends to.
    Compressed,
    /// The projections from which `Compressed` is pooled.
    CompressorInputs,
    /// The indexer's pooled keys.
    IndexKeys,
    /// The projections from which `IndexKeys` is pooled.
    IndexInputs,
    /// The inputs of the convolution over n-gram embeddings.
    NgramInputs,
}

/// The shape of one layer's side cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SideShape {
    pub side: Side,
    /// Values in a row.
    pub width: usize,
    /// Positions per row.
    pub ratio: usize,
    /// The number of latest positions that a token reads, including its own. `None` if it may read all.
    pub window: Option<usize>,
}

impl SideShape {
    /// Whether `pool` needs a cache of inputs. The normed key of a single token is stored directly.
    pub fn keeps_inputs(pool: Pool) -> bool {
        !pool.token_norm || pool.block > 1
    }

    /// The side caches of `layer`.
    pub fn of_layer(layer: &LayerSpec) -> Vec<Self> {
        let inputs = |side, width, window| Self { side, width, ratio: 1, window: Some(window) };
        let mut shapes = Vec::new();
        let mut add_pool = |pool: Pool, pooled_side, input_side| {
            shapes.push(Self { side: pooled_side, width: pool.width, ratio: pool.block, window: None });
            if Self::keeps_inputs(pool) {
                shapes.push(inputs(input_side, pool.input_width(), pool.span()));
            }
        };
        if let Some(pool) = layer.compressed().and_then(|attention| attention.pool) {
            add_pool(pool, Side::Compressed, Side::CompressorInputs);
        }
        if let Some(indexer) = layer.indexer() {
            add_pool(indexer.keys, Side::IndexKeys, Side::IndexInputs);
        }
        if let Some(ngrams) = &layer.ngrams {
            shapes.push(inputs(Side::NgramInputs, ngrams.channels, ngrams.reach() + 1));
        }
        shapes
    }

    /// The shape of this side cache for one layer, given the precision `kv` of the main cache.
    pub fn cache_shape(self, pages: usize, page_tokens: usize, kv: KvPrecision) -> CacheShape {
        // A row of inputs has values of different magnitudes, which one 8-bit scale cannot cover.
        let precision = if kv == KvPrecision::Q8 && self.window.is_some() { KvPrecision::F16 } else { kv };
        let shape =
            CacheShape { layers: 1, pages, page_tokens, heads: 1, kv_heads: 1, head_dim: self.width, precision };
        GroupPages::new(page_tokens, self.ratio).shape(shape)
    }
}

/// One layer of a paged cache, and the location of a batch's rows in it.
pub struct Paged<'a> {
    pub cache: &'a mut DeviceCache,
    /// The layer's index in `cache`.
    pub slot: usize,
    /// The spans count positions. In a cache with one row per group, their page tables come from [`GroupPages::table`].
    pub spans: Vec<Span<'a>>,
}

/// The side caches of one layer.
#[derive(Default)]
pub struct Sides<'a>(Vec<(Side, Paged<'a>)>);

impl<'a> Sides<'a> {
    pub fn insert(&mut self, side: Side, paged: Paged<'a>) {
        self.0.push((side, paged));
    }

    /// # Panics
    /// If the layer has no such cache, or it was taken before.
    pub fn take(&mut self, side: Side) -> Paged<'a> {
        let index = self.0.iter().position(|(known, _)| *known == side);
        self.0.swap_remove(index.expect("a layer has the side caches that its spec implies")).1
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
