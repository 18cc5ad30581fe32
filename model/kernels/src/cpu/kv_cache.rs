//! The KV cache in host memory.
//!
//! For each layer, a page holds keys and then values, each as `[kv_heads, page_tokens, row]`, so attention reads a
//! head's part of a page contiguously. A position's address depends only on its session's pages, and a stored row only
//! on that row's values.
//!
//! A latent cache has keys only, which are also read as its values. A recurrent cache has a pool of slots instead of
//! pages.

use std::ops::Range;

use coel_weights::{isa::Isa, memory::Buffer};
use half::{f16, slice::HalfFloatSliceExt};

use super::{
    delta_net::StatePool,
    isa::fetch_far,
    lanes::{LANES, Lanes},
    rows::RowPool,
    threads::Shares,
};
use crate::{
    kv::{CacheShape, KvPrecision, Span},
    per_isa,
    recurrent::StateShape,
};

/// Keys or values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Half {
    Keys,
    Values,
}

/// A cache in host memory. Pages that were never written use no physical memory.
#[derive(Debug)]
pub struct CpuCache {
    shape: CacheShape,
    /// Uses huge pages where possible, because attention reads only a few kilobytes from each of many cache pages.
    bytes: Buffer,
    /// 2 for keys and values, 1 for a latent cache.
    halves: usize,
    states: Option<StatePool>,
}

impl CpuCache {
    pub fn new(shape: CacheShape) -> Self {
        Self::with_halves(shape, 2)
    }

    pub(super) fn latent(shape: CacheShape) -> Self {
        assert_eq!(shape.kv_heads, 1, "all heads share a latent row");
        Self::with_halves(shape, 1)
    }

    pub(super) fn recurrent(shape: StateShape) -> Self {
        let precision = KvPrecision::F32;
        let no_pages =
            CacheShape { layers: 0, pages: 0, page_tokens: 0, heads: 0, kv_heads: 0, head_dim: 0, precision };
        Self { states: Some(StatePool::new(shape)), ..Self::new(no_pages) }
    }

    fn with_halves(shape: CacheShape, halves: usize) -> Self {
        let bytes_per_page =
            halves * shape.layers * shape.kv_heads * shape.page_tokens * shape.precision.row_bytes(shape.head_dim);
        Self {
            shape,
            bytes: Buffer::new(shape.pages * bytes_per_page).expect("cannot allocate the KV cache"),
            halves,
            states: None,
        }
    }

    pub(super) fn is_latent(&self) -> bool {
        self.halves == 1
    }

    pub(super) fn states(&mut self) -> &mut StatePool {
        self.states.as_mut().expect("a recurrent layer gets a pool of states")
    }

    pub fn shape(&self) -> CacheShape {
        self.shape
    }

    /// Byte offset of a head's first position in a page.
    fn at(&self, page: u32, layer: usize, half: Half, head: usize) -> usize {
        let CacheShape { layers, kv_heads, page_tokens, head_dim, precision, .. } = self.shape;
        // A latent cache reads its keys as values.
        let half_in_layer = if half == Half::Values && !self.is_latent() { 1 } else { 0 };
        let half_index = (page as usize * layers + layer) * self.halves + half_in_layer;
        (half_index * kv_heads + head) * page_tokens * precision.row_bytes(head_dim)
    }

    /// One head of a page: `page_tokens` stored rows.
    pub(crate) fn head(&self, page: u32, layer: usize, half: Half, head: usize) -> &[u8] {
        let at = self.at(page, layer, half, head);
        &self.bytes.as_slice()[at..at + self.shape.page_tokens * self.shape.precision.row_bytes(self.shape.head_dim)]
    }

    /// The size of one layer of a page.
    fn page_layer_bytes(&self) -> usize {
        let CacheShape { kv_heads, page_tokens, head_dim, precision, .. } = self.shape;
        self.halves * kv_heads * page_tokens * precision.row_bytes(head_dim)
    }

    fn page_range(&self, page: u32, layer: usize) -> Range<usize> {
        assert!(layer < self.shape.layers && (page as usize) < self.shape.pages);
        let start = self.at(page, layer, Half::Keys, 0);
        start..start + self.page_layer_bytes()
    }

    pub(super) fn export(&self, layer: usize, pages: &[u32]) -> Vec<u8> {
        if let Some(states) = &self.states {
            return states.export(layer, pages);
        }
        let parts = pages.iter().map(|page| &self.bytes.as_slice()[self.page_range(*page, layer)]);
        parts.collect::<Vec<_>>().concat()
    }

    pub(super) fn import(&mut self, layer: usize, pages: &[u32], bytes: &[u8]) {
        if let Some(states) = &mut self.states {
            return states.import(layer, pages, bytes);
        }
        assert_eq!(bytes.len(), pages.len() * self.page_layer_bytes());
        for (page, bytes) in pages.iter().zip(bytes.chunks_exact(self.page_layer_bytes())) {
            let range = self.page_range(*page, layer);
            self.bytes.as_mut_slice()[range].copy_from_slice(bytes);
        }
    }

    /// The session and the position of each row of `spans`.
    pub(super) fn positions<'a>(&'a self, layer: usize, spans: &[Span<'a>]) -> Vec<(SessionRows<'a>, usize)> {
        let rows = spans.iter().flat_map(|&Span { rows, past, pages }| {
            (past..past + rows).map(move |position| (SessionRows { cache: self, layer, pages }, position))
        });
        rows.collect()
    }

    /// Stores `rows [n, kv_heads * head_dim]`, the rows of `spans`.
    pub(crate) fn store(&mut self, layer: usize, half: Half, spans: &[Span<'_>], rows: &[f32]) {
        self.store_on(RowPool::default(), layer, half, spans, rows);
    }

    pub(super) fn store_on(&mut self, pool: RowPool<'_>, layer: usize, half: Half, spans: &[Span<'_>], rows: &[f32]) {
        let CacheShape { kv_heads, page_tokens, head_dim, precision, .. } = self.shape;
        let row_bytes = precision.row_bytes(head_dim);
        let width = kv_heads * head_dim;
        // The byte offset of each row's first head.
        let mut offsets = Vec::new();
        for span in spans {
            offsets.extend((span.past..span.past + span.rows).map(|position| {
                self.at(span.pages[position / page_tokens], layer, half, 0) + position % page_tokens * row_bytes
            }));
        }
        // If a page table repeats a page, the later row must win, so the rows are then stored on one thread.
        let mut sorted = offsets.clone();
        sorted.sort_unstable();
        let are_distinct = sorted.is_sorted_by(|a, b| a < b);
        let pool = if are_distinct { pool } else { RowPool::default() };
        let bytes = Shares::of(self.bytes.as_mut_slice());
        pool.run(offsets.len().min(rows.len() / width), width, &|row| {
            for (head, values) in rows[row * width..][..width].chunks_exact(head_dim).enumerate() {
                // SAFETY: rows that are stored concurrently have distinct places.
                let to = unsafe { bytes.part(offsets[row] + head * page_tokens * row_bytes, row_bytes) };
                store(precision, values, to);
            }
        });
    }
}

/// One session's cached rows in one layer.
#[derive(Clone, Copy)]
pub(super) struct SessionRows<'a> {
    pub(super) cache: &'a CpuCache,
    layer: usize,
    pub(super) pages: &'a [u32],
}

impl<'a> SessionRows<'a> {
    #[inline]
    pub(super) fn row(self, position: usize, half: Half, head: usize) -> &'a [u8] {
        let CacheShape { page_tokens, head_dim, precision, .. } = self.cache.shape;
        let page = self.cache.head(self.pages[position / page_tokens], self.layer, half, head);
        let bytes = precision.row_bytes(head_dim);
        &page[position % page_tokens * bytes..][..bytes]
    }
}

per_isa! {
    /// Converts `columns` of stored `rows` to f32. The first column is a multiple of sixteen. Output rows start
    /// `stride` values apart and are padded to whole lanes.
    pub(super) fn widen(
        isa: Isa,
        shape: CacheShape,
        rows: &[&[u8]],
        columns: Range<usize>,
        stride: usize,
        out: &mut [f32],
    ) = widen_body
}

#[inline(always)]
unsafe fn widen_body<V: Lanes, const R: usize, const C: usize>(
    shape: CacheShape,
    rows: &[&[u8]],
    columns: Range<usize>,
    stride: usize,
    out: &mut [f32],
) {
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe {
        match shape.precision {
            KvPrecision::F32 => widen_stored::<V, F32>(shape.head_dim, rows, columns, stride, out),
            KvPrecision::F16 => widen_stored::<V, F16>(shape.head_dim, rows, columns, stride, out),
            KvPrecision::Q8 => widen_stored::<V, Q8>(shape.head_dim, rows, columns, stride, out),
        }
    }
}

#[inline(always)]
unsafe fn widen_stored<V: Lanes, S: Stored>(
    dim: usize,
    rows: &[&[u8]],
    columns: Range<usize>,
    stride: usize,
    out: &mut [f32],
) {
    /// Prefetch distance in rows. The rows may be scattered, which defeats hardware prefetch.
    const ROWS_AHEAD: usize = 4;
    assert!(columns.start.is_multiple_of(LANES) && columns.end <= dim);
    for (index, row) in rows.iter().enumerate() {
        assert!(row.len() == S::PRECISION.row_bytes(dim));
        let later = rows.get(index + ROWS_AHEAD).unwrap_or(row).as_ptr();
        let out = &mut out[index * stride..][..columns.len().next_multiple_of(LANES)];
        for at in columns.clone().step_by(LANES) {
            fetch_far(later.wrapping_add(at * S::BYTES));
            // SAFETY: the caller enables the instruction set of `V`, and both rows are padded to whole lanes.
            unsafe { S::load::<V>(row.as_ptr(), at).store(out.as_mut_ptr().add(at - columns.start)) };
        }
    }
}

/// Stores one head of a row. An infinity or NaN is never read back as a finite value, which would hide a fault.
fn store(precision: KvPrecision, values: &[f32], to: &mut [u8]) {
    match precision {
        KvPrecision::F32 => {
            for (value, to) in values.iter().zip(to.as_chunks_mut().0) {
                *to = value.to_le_bytes();
            }
        }
        KvPrecision::F16 => {
            let limit = f16::MAX.to_f32();
            let saturate = |value: f32| if value.is_finite() { value.clamp(-limit, limit) } else { f32::NAN };
            // Convert in chunks, because the slice conversion uses vector instructions.
            const CHUNK: usize = 64;
            let mut clamped = [0.0; CHUNK];
            let mut halves = [f16::ZERO; CHUNK];
            for (values, to) in values.chunks(CHUNK).zip(to.as_chunks_mut::<2>().0.chunks_mut(CHUNK)) {
                clamped.iter_mut().zip(values).for_each(|(to, value)| *to = saturate(*value));
                halves.convert_from_f32_slice(&clamped);
                to.iter_mut().zip(&halves).for_each(|(to, half)| *to = half.to_le_bytes());
            }
        }
        KvPrecision::Q8 => {
            // Magnitudes have the same order as their bit patterns, in which infinity and NaN are the largest.
            let largest =
                f32::from_bits(values.iter().fold(0, |largest: u32, value| largest.max(value.abs().to_bits())));
            // A tiny maximum would overflow `127.0 / largest`, so such a row is stored as zeros.
            let is_tiny = largest < 1e-30;
            let scale = if is_tiny { 0.0 } else { 127.0 / largest };
            let step = if is_tiny { 0.0 } else { largest / 127.0 };
            let (step_bytes, value_bytes) = to.split_at_mut(4);
            step_bytes.copy_from_slice(&step.to_le_bytes());
            for (value, to) in values.iter().zip(value_bytes) {
                *to = (value * scale).round_ties_even() as i8 as u8;
            }
        }
    }
}

/// Loads cached rows of one precision as f32.
pub(super) trait Stored {
    const PRECISION: KvPrecision;
    /// Bytes of one stored value.
    const BYTES: usize;

    /// Loads sixteen values of a stored row, starting at index `at`. Values past the row's end are zero.
    ///
    /// # Safety
    /// As [`Lanes`]. `row` is a whole stored row, and `at` is a multiple of sixteen within it.
    unsafe fn load<V: Lanes>(row: *const u8, at: usize) -> V;
}

pub(super) struct F32;
pub(super) struct F16;
pub(super) struct Q8;

const _: () = assert!(LANES == 16, "a stored row is padded to whole lanes");

impl Stored for F32 {
    const PRECISION: KvPrecision = KvPrecision::F32;
    const BYTES: usize = 4;

    #[inline(always)]
    unsafe fn load<V: Lanes>(row: *const u8, at: usize) -> V {
        // SAFETY: rows are padded to sixteen values; the caller enables the instruction set of `V`.
        unsafe { V::load_f32(row.add(4 * at)) }
    }
}

impl Stored for F16 {
    const PRECISION: KvPrecision = KvPrecision::F16;
    const BYTES: usize = 2;

    #[inline(always)]
    unsafe fn load<V: Lanes>(row: *const u8, at: usize) -> V {
        // SAFETY: as above.
        unsafe { V::load_f16(row.add(2 * at)) }
    }
}

impl Stored for Q8 {
    const PRECISION: KvPrecision = KvPrecision::Q8;
    const BYTES: usize = 1;

    #[inline(always)]
    unsafe fn load<V: Lanes>(row: *const u8, at: usize) -> V {
        // SAFETY: as above. The values follow the four-byte scale.
        unsafe {
            let step = f32::from_le_bytes(row.cast::<[u8; 4]>().read_unaligned());
            V::load_i8(row.add(4 + at)).times(V::splat(step))
        }
    }
}
