//! The paged KV cache as burn tensors.
//!
//! Each layer has one table of keys and one of values, or one of latent rows. A table has a row for every position of
//! every page, and is written in place.

use std::ops::Range;

use burn::tensor::{
    Bytes, DType, FloatDType, IntDType, TensorData, TensorMetadata,
    backend::Backend,
    f16,
    ops::{FloatTensor, IntTensor},
};
use coel_kernels::kv::{CacheShape, KvPrecision, Span};

use crate::{
    array::{Array, along, indices},
    platform::{Lease, Platform},
};

/// Keys and values of all sessions. It takes at most [`KvPrecision::row_bytes`] for each head of a position.
pub(crate) struct Pages<B: Backend> {
    shape: CacheShape,
    tables_per_layer: usize,
    /// Keys and values by layer. A layer is taken out while it is written, so that burn sees the only reference.
    layers: Vec<Option<Vec<Table<B>>>>,
    _lease: Lease,
}

/// `[positions, kv_heads * head_dim]`
enum Table<B: Backend> {
    Floats(FloatTensor<B>),
    /// A value is its i8 level times its head's scale. `scales` is `[positions, kv_heads]`.
    Quantized {
        levels: IntTensor<B>,
        scales: FloatTensor<B>,
    },
}

pub(crate) const INTERRUPTED: &str = "an earlier write to the cache was interrupted";

impl<B: Backend> Pages<B> {
    /// Pages for keys and values.
    pub(crate) fn new(platform: &dyn Platform<B>, shape: CacheShape) -> Self {
        Self::with_tables(platform, shape, 2)
    }

    /// Pages for latent attention, where one row is the key and its prefix is the value.
    pub(crate) fn latent(platform: &dyn Platform<B>, shape: CacheShape) -> Self {
        Self::with_tables(platform, shape, 1)
    }

    fn with_tables(platform: &dyn Platform<B>, shape: CacheShape, tables: usize) -> Self {
        let positions = shape.pages * shape.page_tokens;
        let bytes = tables * shape.layers * positions * shape.kv_heads * shape.precision.row_bytes(shape.head_dim);
        let layer = |_| Some((0..tables).map(|_| Table::empty(platform, positions, shape)).collect());
        let (layers, lease) = platform.keep(bytes as u64, || (0..shape.layers).map(layer).collect());
        Self { shape, tables_per_layer: tables, layers, _lease: lease }
    }

    pub(crate) fn shape(&self) -> CacheShape {
        self.shape
    }

    /// The table row of a session's position.
    fn row(&self, span: &Span<'_>, position: usize) -> usize {
        self.page_rows(span.pages[position / self.shape.page_tokens]).start + position % self.shape.page_tokens
    }

    fn page_rows(&self, page: u32) -> Range<usize> {
        let page = page as usize;
        assert!(page < self.shape.pages, "page {page} is not in a cache of {} pages", self.shape.pages);
        page * self.shape.page_tokens..(page + 1) * self.shape.page_tokens
    }

    /// The most bytes that a page of one layer takes.
    pub(crate) fn page_bytes(&self) -> usize {
        let CacheShape { kv_heads, page_tokens, head_dim, precision, .. } = self.shape;
        self.tables_per_layer * kv_heads * page_tokens * precision.row_bytes(head_dim)
    }

    /// Appends the stored bytes of a page to `bytes`.
    pub(crate) fn export(&self, platform: &dyn Platform<B>, layer: usize, page: u32, bytes: &mut Vec<u8>) {
        for table in self.layers[layer].as_ref().expect(INTERRUPTED) {
            table.export(platform, self.page_rows(page), bytes);
        }
    }

    pub(crate) fn import(&mut self, platform: &dyn Platform<B>, layer: usize, page: u32, mut bytes: &[u8]) {
        let rows = self.page_rows(page);
        let tables = self.layers[layer].take().expect(INTERRUPTED);
        let tables = tables.into_iter().map(|table| table.import(platform, rows.clone(), &mut bytes));
        self.layers[layer] = Some(tables.collect());
    }

    /// Stores the rows of `spans`, `[n, kv_heads * head_dim]` for each table.
    pub(crate) fn write(&mut self, platform: &dyn Platform<B>, layer: usize, spans: &[Span<'_>], rows: Vec<Array<B>>) {
        let positions = spans.iter().flat_map(|span| (span.past..span.past + span.rows).map(move |at| (span, at)));
        let targets: Vec<_> = positions.map(|(span, position)| self.row(span, position)).collect();
        let tables = self.layers[layer].take().expect(INTERRUPTED);
        assert_eq!(tables.len(), rows.len());
        let write = |(mut table, rows): (Table<B>, Array<B>)| {
            let source = Table::encode(rows, self.shape);
            let mut done = 0;
            // One write for each run of consecutive table rows.
            for run in targets.chunk_by(|a, b| a + 1 == *b) {
                table = table.write(platform, run[0], &source, done..done + run.len());
                done += run.len();
            }
            table
        };
        self.layers[layer] = Some(tables.into_iter().zip(rows).map(write).collect());
    }

    /// The keys and values at `positions` of a session, `[positions, kv_heads, head_dim]` each. Other entries of the
    /// page table are not read. For latent attention, both results are the same rows.
    pub(crate) fn read(
        &self,
        platform: &dyn Platform<B>,
        layer: usize,
        span: &Span<'_>,
        positions: Range<usize>,
    ) -> [Array<B>; 2] {
        let shape = [positions.len(), self.shape.kv_heads, self.shape.head_dim];
        let row_width = self.shape.kv_heads * self.shape.head_dim;
        let rows = indices::<B>(positions.map(|position| self.row(span, position)), row_width, platform.device());
        let tables = self.layers[layer].as_ref().expect(INTERRUPTED);
        let decode = |table: &Table<B>| table.decode(platform, rows.clone(), self.shape.head_dim).reshape(shape);
        let keys = decode(&tables[0]);
        [keys.clone(), tables.get(1).map_or(keys, decode)]
    }
}

impl<B: Backend> Table<B> {
    fn empty(platform: &dyn Platform<B>, positions: usize, shape: CacheShape) -> Self {
        let device = platform.device();
        let width = shape.kv_heads * shape.head_dim;
        let floats = |width: usize, dtype: FloatDType| float_table(platform, [positions, width], dtype);
        match shape.precision {
            KvPrecision::F32 => Self::Floats(floats(width, FloatDType::F32)),
            KvPrecision::F16 => Self::Floats(floats(width, FloatDType::F16)),
            KvPrecision::Q8 => {
                let levels = if platform.is_host() {
                    B::int_from_data(untouched(positions * width, DType::I8), device)
                } else {
                    B::int_empty([positions * width].into(), device, IntDType::I8)
                };
                let scales = floats(shape.kv_heads, FloatDType::F32);
                Self::Quantized { levels: B::int_reshape(levels, [positions, width].into()), scales }
            }
        }
    }

    /// Converts `rows` to a table at the cache's precision. Adding `x * 0` keeps the bits of a finite value, and turns
    /// any other into NaN, where a clamp or a maximum would hide it.
    fn encode(rows: Array<B>, shape: CacheShape) -> Self {
        match shape.precision {
            KvPrecision::F32 => Self::Floats(rows.0),
            KvPrecision::F16 => {
                let largest = f16::MAX.to_f32();
                let clamped = rows.clone().clamp(-largest, largest) + rows * 0.0;
                Self::Floats(B::float_cast(clamped.0, FloatDType::F16))
            }
            KvPrecision::Q8 => {
                let heads = rows.rows_of(shape.head_dim);
                // The lower bound keeps a head of zeros from dividing by zero.
                let scales = heads.clone().abs().row_maxima().clamp(1e-30, f32::MAX) / 127.0;
                let scales = scales + (heads.clone() * 0.0).row_sums();
                let levels = (heads / scales.clone()).round().rows_of(shape.kv_heads * shape.head_dim);
                Self::Quantized {
                    levels: B::float_into_int(levels.0, IntDType::I8),
                    scales: scales.rows_of(shape.kv_heads).0,
                }
            }
        }
    }

    fn decode(&self, platform: &dyn Platform<B>, rows: IntTensor<B>, head_dim: usize) -> Array<B> {
        match self {
            Self::Floats(values) => platform.widen(B::float_select(values.clone(), 0, rows)),
            Self::Quantized { levels, scales } => {
                let levels = B::int_into_float(B::int_select(levels.clone(), 0, rows.clone()), FloatDType::F32);
                Array(levels).rows_of(head_dim) * Array(scales.clone()).select(rows).rows_of(1)
            }
        }
    }

    fn export(&self, platform: &dyn Platform<B>, rows: Range<usize>, bytes: &mut Vec<u8>) {
        match self {
            Self::Floats(values) => export_floats::<B>(platform, values, rows, bytes),
            Self::Quantized { levels, scales } => {
                let part = B::int_slice(levels.clone(), &along(&levels.shape(), 0, rows.clone()));
                bytes.extend_from_slice(platform.read(Box::pin(B::int_into_data(part))).as_bytes());
                export_floats::<B>(platform, scales, rows, bytes);
            }
        }
    }

    /// Overwrites `rows` from the start of `bytes`, and advances `bytes` past them.
    fn import(self, platform: &dyn Platform<B>, rows: Range<usize>, bytes: &mut &[u8]) -> Self {
        match self {
            Self::Floats(values) => Self::Floats(import_floats::<B>(platform, values, rows, bytes)),
            Self::Quantized { levels, scales } => {
                let shape: [usize; 2] = [rows.len(), levels.shape()[1]];
                let flat = B::int_from_data(take_values(bytes, shape[0] * shape[1], DType::I8), platform.device());
                let levels = platform.write_ints(levels, rows.start, B::int_reshape(flat, shape.into()));
                Self::Quantized { levels, scales: import_floats::<B>(platform, scales, rows, bytes) }
            }
        }
    }

    /// Copies `rows` of `source` to the rows from `first` on.
    fn write(self, platform: &dyn Platform<B>, first: usize, source: &Self, rows: Range<usize>) -> Self {
        let floats = |table, source: &FloatTensor<B>| {
            platform.write_floats(table, first, Array::<B>(source.clone()).slice(0, rows.clone()).0)
        };
        match (self, source) {
            (Self::Floats(table), Self::Floats(source)) => Self::Floats(floats(table, source)),
            (Self::Quantized { levels, scales }, Self::Quantized { levels: new_levels, scales: new_scales }) => {
                let new_levels = B::int_slice(new_levels.clone(), &along(&new_levels.shape(), 0, rows.clone()));
                Self::Quantized {
                    levels: platform.write_ints(levels, first, new_levels),
                    scales: floats(scales, new_scales),
                }
            }
            _ => unreachable!("a cache has one precision"),
        }
    }
}

/// Appends `rows` of `table` to `bytes`, in the table's own type.
pub(crate) fn export_floats<B: Backend>(
    platform: &dyn Platform<B>,
    table: &FloatTensor<B>,
    rows: Range<usize>,
    bytes: &mut Vec<u8>,
) {
    let part = Array::<B>(table.clone()).slice(0, rows);
    bytes.extend_from_slice(platform.read(Box::pin(B::float_into_data(part.0))).as_bytes());
}

/// Overwrites `rows` of `table` from the start of `bytes`, and advances `bytes` past them.
pub(crate) fn import_floats<B: Backend>(
    platform: &dyn Platform<B>,
    table: FloatTensor<B>,
    rows: Range<usize>,
    bytes: &mut &[u8],
) -> FloatTensor<B> {
    let shape: [usize; 2] = [rows.len(), table.shape()[1]];
    let flat = B::float_from_data(take_values(bytes, shape[0] * shape[1], table.dtype()), platform.device());
    platform.write_floats(table, rows.start, B::float_reshape(flat, shape.into()))
}

/// Splits `count` values off the start of `bytes`.
fn take_values(bytes: &mut &[u8], count: usize, dtype: DType) -> TensorData {
    let (values, rest) = bytes.split_at(count * dtype.size());
    *bytes = rest;
    TensorData::from_bytes_vec(values.to_vec(), [count], dtype)
}

/// A table with unspecified values. It is allocated flat, because CUDA pads the rows of other shapes.
pub(crate) fn float_table<B: Backend>(
    platform: &dyn Platform<B>,
    shape: [usize; 2],
    dtype: FloatDType,
) -> FloatTensor<B> {
    let device = platform.device();
    let count = shape[0] * shape[1];
    let flat = if platform.is_host() {
        B::float_from_data(untouched(count, dtype.into()), device)
    } else {
        B::float_empty([count].into(), device, dtype)
    };
    B::float_reshape(flat, shape.into())
}

/// Zeros that take no physical memory until they are written. Flex's `empty` copies its buffer, which touches all of
/// it.
fn untouched(count: usize, dtype: DType) -> TensorData {
    let bytes = match dtype.size() {
        1 => Bytes::from_elems(vec![0u8; count]),
        2 => Bytes::from_elems(vec![0u16; count]),
        _ => Bytes::from_elems(vec![0u32; count]),
    };
    TensorData::from_bytes(bytes, [count], dtype)
}
