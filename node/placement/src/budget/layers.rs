//! Computes the trunk and KV cache sizes of any layer range in constant time, for searches that try thousands of
//! ranges.
//!
//! The results are never less than those of [`ModelSizes::of_range`], and equal to them if all layers are alike.

use std::ops::Range;
use std::sync::Arc;

use coel_common::CHUNK_ROWS;
use coel_common::footprint::Footprint;
use coel_kernels::kv::KvPrecision;
use coel_store::Precision;
use coel_weights::config::LayerSpec;

use super::{EMBEDDINGS, LAYER, ModelSizes};

/// Prefix sums of a per-layer quantity.
#[derive(Debug, Clone)]
pub(crate) struct LayerSums(Vec<u64>);

impl LayerSums {
    pub fn new(each: impl IntoIterator<Item = u64>) -> Self {
        let mut total = 0u64;
        let sums = each.into_iter().map(|value| {
            total = total.saturating_add(value);
            total
        });
        Self([0].into_iter().chain(sums).collect())
    }

    pub fn of(&self, layers: &Range<usize>) -> u64 {
        self.0[layers.end] - self.0[layers.start]
    }
}

/// The bytes of recurrent state that a decode step moves in `layer`. It reads one slot and writes another.
pub(crate) fn state_traffic_bytes(layer: &LayerSpec) -> u64 {
    2 * (layer.state_per_sequence() * size_of::<f32>()) as u64
}

/// The trunk of a model, by layer. Arrays are in the order of [`Precision::ALL`].
#[derive(Debug, Clone)]
pub(crate) struct LayerSizes {
    layers: [LayerSums; 3],
    tables: [LayerSums; 3],
    /// See [`state_traffic_bytes`].
    states: LayerSums,
    embeddings: [u64; 3],
    /// The final norm and the output head. A head that is tied to the embedding table is not included.
    head: [u64; 3],
    is_head_tied: bool,
    footprints: Arc<[Footprint]>,
    /// The layers at which no stage can start, ascending.
    uncuttable: Vec<usize>,
    /// Working buffers of one device.
    pub buffer_bytes: u64,
}

/// The per-layer sizes of a KV pool with a given token capacity and precision.
#[derive(Debug, Clone)]
pub(crate) struct PoolSizes {
    layers: LayerSums,
    /// The output rows that a stage saves, for the whole pool. They count once per stage, so `layers` excludes them.
    saved_row_bytes: u64,
    layer_count: usize,
}

/// The limits of one device, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeviceLimits {
    pub memory_bytes: u64,
    /// The part of the memory that may hold trunk, KV pool and buffers.
    pub fixed_bytes_max: u64,
    /// Disk space for trunk and experts.
    pub disk_bytes: u64,
}

/// Bytes that a device has left for experts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExpertRoom {
    /// Resident experts are also stored on disk, so this is at most `disk_bytes`.
    pub memory_bytes: u64,
    pub disk_bytes: u64,
}

impl LayerSizes {
    pub fn new(sizes: &ModelSizes) -> Self {
        let count = sizes.spec.layers().len();
        let mut layers = vec![[0; 3]; count];
        let mut embeddings = [0; 3];
        let mut head = [0; 3];
        for (name, bytes) in &sizes.trunk {
            let layer = name.strip_prefix(LAYER).and_then(|layer| layer.parse::<usize>().ok());
            let total = match layer.and_then(|layer| layers.get_mut(layer)) {
                Some(layer) => layer,
                None if name == EMBEDDINGS => &mut embeddings,
                None => &mut head,
            };
            for precision in Precision::ALL {
                total[precision as usize] += bytes.nearest(precision);
            }
        }
        let table = |layer, precision| {
            sizes.tables.iter().filter(|(of, _)| *of == layer).map(|(_, shard)| shard.nearest(precision)).sum()
        };
        Self {
            tables: Precision::ALL.map(|precision| LayerSums::new((0..count).map(|layer| table(layer, precision)))),
            layers: [0, 1, 2].map(|precision| LayerSums::new(layers.iter().map(|layer| layer[precision]))),
            states: LayerSums::new(sizes.spec.layers().iter().map(state_traffic_bytes)),
            embeddings,
            head,
            is_head_tied: sizes.is_head_tied,
            uncuttable: (0..count).filter(|layer| !sizes.spec.can_cut_before(*layer)).collect(),
            footprints: sizes.layer_footprints.clone(),
            buffer_bytes: sizes.footprint.buffer_bytes(CHUNK_ROWS),
        }
    }

    /// The number of layers.
    pub fn count(&self) -> usize {
        self.footprints.len()
    }

    /// Whether one stage can end and the next start at `layer`.
    pub fn is_boundary(&self, layer: usize) -> bool {
        self.uncuttable.binary_search(&layer).is_err()
    }

    /// Like [`longest_fit`], for a range that ends at a [boundary](Self::is_boundary).
    pub fn longest_stage(&self, start: usize, limit: usize, fits: impl Fn(Range<usize>) -> bool) -> usize {
        (start..=longest_fit(start, limit, fits)).rfind(|end| self.is_boundary(*end)).unwrap_or(start)
    }

    /// Bytes of the layers themselves, without embeddings and head.
    pub fn layer_bytes(&self, layers: &Range<usize>, precision: Precision) -> u64 {
        self.layers[precision as usize].of(layers)
    }

    /// Bytes that a stage reads for one token. The embedding table is excluded, since only one row is read, unless it
    /// is tied to the output head.
    pub fn read_bytes(&self, layers: &Range<usize>, precision: Precision) -> u64 {
        let tied = if self.is_head_tied { self.embeddings[precision as usize] } else { 0 };
        let head = if layers.end == self.count() { self.head[precision as usize] + tied } else { 0 };
        self.layer_bytes(layers, precision) + head
    }

    /// The memory traffic of a stage's decode step, without routed experts and attention.
    pub fn decode_bytes(&self, layers: &Range<usize>, precision: Precision) -> u64 {
        self.read_bytes(layers, precision) + self.states.of(layers)
    }

    /// Bytes of trunk that a stage holds.
    pub fn trunk_bytes(&self, layers: &Range<usize>, precision: Precision) -> u64 {
        // `read_bytes` already includes an embedding table that serves as the head.
        let is_counted = self.is_head_tied && layers.end == self.count();
        let embeddings = if layers.start == 0 && !is_counted { self.embeddings[precision as usize] } else { 0 };
        self.read_bytes(layers, precision) + embeddings
    }

    /// Bytes of the n-gram tables that a stage keeps on disk.
    pub fn table_bytes(&self, layers: &Range<usize>, precision: Precision) -> u64 {
        self.tables[precision as usize].of(layers)
    }

    /// Bytes of a stage's trunk on disk, including its n-gram tables.
    pub fn stored_bytes(&self, layers: &Range<usize>, precision: Precision) -> u64 {
        self.trunk_bytes(layers, precision) + self.table_bytes(layers, precision)
    }

    /// Bytes of a stage's trunk, KV pool and buffers.
    pub fn fixed_bytes(&self, layers: &Range<usize>, trunk: Precision, pool: &PoolSizes) -> u64 {
        (self.trunk_bytes(layers, trunk) + self.buffer_bytes).saturating_add(pool.bytes(layers))
    }

    /// The bytes that a stage leaves for experts; `None` if it does not fit even without them.
    pub fn expert_room(
        &self,
        layers: &Range<usize>,
        trunk: Precision,
        pool: &PoolSizes,
        limits: DeviceLimits,
    ) -> Option<ExpertRoom> {
        let fixed_bytes = self.fixed_bytes(layers, trunk, pool);
        if fixed_bytes > limits.fixed_bytes_max {
            return None;
        }
        let memory_bytes = limits.memory_bytes.checked_sub(fixed_bytes)?;
        let disk_bytes = limits.disk_bytes.checked_sub(self.stored_bytes(layers, trunk))?;
        Some(ExpertRoom { memory_bytes: memory_bytes.min(disk_bytes), disk_bytes })
    }

    /// The sizes of a KV pool for `tokens`, which must be a whole number of pages.
    pub fn pool(&self, tokens: usize, kv: KvPrecision) -> PoolSizes {
        let saved = |footprint: &Footprint| footprint.saved_row_bytes().saturating_mul(tokens as u64);
        let each = self.footprints.iter().map(|layer| layer.kv_bytes(kv, tokens).saturating_sub(saved(layer)));
        let saved_row_bytes = self.footprints.first().map_or(0, saved);
        PoolSizes { layers: LayerSums::new(each), saved_row_bytes, layer_count: self.count() }
    }
}

impl PoolSizes {
    /// Bytes of a stage's pool, with the output rows that every stage but the last saves.
    pub fn bytes(&self, layers: &Range<usize>) -> u64 {
        self.layers.of(layers).saturating_add(if layers.end < self.layer_count { self.saved_row_bytes } else { 0 })
    }
}

/// Finds by bisection the end of the longest range `start..end` that `fits`, with `end <= limit`. Returns `start` if
/// none fits.
pub(crate) fn longest_fit(start: usize, limit: usize, fits: impl Fn(Range<usize>) -> bool) -> usize {
    // The last stage saves no rows, so it may fit where a shorter range does not.
    if start >= limit || fits(start..limit) {
        return limit.max(start);
    }
    let mut fitting = start;
    let mut too_long = limit;
    while too_long - fitting > 1 {
        let end = fitting.midpoint(too_long);
        if fits(start..end) {
            fitting = end;
        } else {
            too_long = end;
        }
    }
    fitting
}

#[cfg(test)]
mod tests {
    use coel_weights::config::ModelSpec;

    use super::*;

    #[test]
    fn only_recurrent_layers_move_state() {
        let spec = ModelSpec::parse(r#"{"model_type": "qwen3_5_moe_text"}"#).unwrap();
        let [recurrent, attention] = [0, 3].map(|layer| state_traffic_bytes(&spec.layers()[layer]));
        // 32 heads, each with a matrix of 128 by 128, and the convolution's window.
        assert!((4 << 20..5 << 20).contains(&recurrent) && attention == 0, "{recurrent} {attention}");
    }
}
