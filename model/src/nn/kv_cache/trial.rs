//! A small cache that already holds a context, so that a trial need not compute one.

use std::ops::Range;

use coel_common::PAGE_TOKENS;
use coel_kernels::{
    DeviceCache, DynKernels,
    kv::{CacheShape, KvPrecision},
};
use coel_weights::config::ModelSpec;
use half::f16;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use super::{CachePlan, Group, KvCache};

impl KvCache {
    /// A cache of `pages` with random rows, and of zeroed state `slots`. All layers use the full page table.
    ///
    /// An executor lays out a page alike on the CPU and on a GPU, so equal seeds give both the same context.
    pub(crate) fn with_context(
        kernels: &dyn DynKernels,
        spec: &ModelSpec,
        layers: Range<usize>,
        [pages, slots]: [usize; 2],
        precision: KvPrecision,
        mut rng: ChaCha8Rng,
    ) -> Self {
        let plan = CachePlan { first_layer: layers.start, ..CachePlan::empty(pages, PAGE_TOKENS, slots) };
        let mut cache = Self::with_plan(kernels, plan.with_layers(&spec.layers()[layers], precision, false));
        for &(index, slot) in cache.plan.slots.iter().flatten() {
            let mut group = cache.plan.groups[index];
            let mut bytes = vec![0; group.bytes() as usize / *group.layers()];
            let count = match group {
                Group::KeysAndValues(_, shape) | Group::Latent(_, shape) | Group::Side(_, shape, _) => {
                    bytes.as_chunks_mut().0.fill_with(|| word(shape.precision, &mut rng).to_le_bytes());
                    shape.pages
                }
                Group::Recurrent(shape) => shape.slots,
            };
            kernels.import_pages(&mut cache.memory[index], slot, &Vec::from_iter(0..count as u32), &bytes);
        }
        cache
    }

    /// The cache of the last layer that has keys and values, its shape, and the layer's slot in it.
    pub(crate) fn last_keys_and_values(&self) -> Option<(&DeviceCache, CacheShape, usize)> {
        self.plan.slots.iter().flatten().rev().find_map(|&(index, slot)| match self.plan.groups[index] {
            Group::KeysAndValues(_, shape) => Some((&self.memory[index], shape, slot)),
            _ => None,
        })
    }

    /// The row width and the values of the first `pages` in each paged cache of the tuned kernels.
    pub(crate) fn stored_rows(&self, kernels: &dyn DynKernels, pages: usize) -> Vec<(usize, Vec<f32>)> {
        let read = |&(index, slot): &(usize, usize)| match self.plan.groups[index] {
            Group::KeysAndValues(_, shape) | Group::Latent(_, shape) | Group::Side(_, shape, _) => {
                let pages = Vec::from_iter(0..(pages * shape.pages / self.plan.pages) as u32);
                let bytes = kernels.export_pages(&self.memory[index], slot, &pages);
                let rows = bytes.chunks_exact(shape.precision.row_bytes(shape.head_dim));
                let values = rows.flat_map(|row| (0..shape.head_dim).map(move |at| value(shape.precision, row, at)));
                Some((shape.head_dim, values.collect()))
            }
            Group::Recurrent(_) => None,
        };
        self.plan.slots.iter().flatten().filter_map(read).collect()
    }
}

/// Decodes element `at` of a stored row. A Q8 row is an f32 scale followed by int8 levels.
fn value(precision: KvPrecision, row: &[u8], at: usize) -> f32 {
    let float = |at: usize| f32::from_le_bytes(row.as_chunks().0[at]);
    match precision {
        KvPrecision::F32 => float(at),
        KvPrecision::F16 => f16::from_le_bytes(row.as_chunks().0[at]).to_f32(),
        KvPrecision::Q8 => float(0) * f32::from(row[4 + at] as i8),
    }
}

/// Four bytes of a stored row whose values are within -1..1.
pub(super) fn word(precision: KvPrecision, rng: &mut ChaCha8Rng) -> u32 {
    let mut value = || 2.0 * rng.random::<f32>() - 1.0;
    let half = |value| u32::from(f16::from_f32(value).to_bits());
    match precision {
        KvPrecision::F32 => value().to_bits(),
        KvPrecision::F16 => half(value()) << 16 | half(value()),
        // Valid both as a row's scale and as four levels.
        KvPrecision::Q8 => (value() / 127.0).to_bits(),
    }
}
