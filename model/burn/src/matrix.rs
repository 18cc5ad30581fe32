//! Weight matrices, which stay packed and are widened to f32 one tile of rows at a time.
//!
//! A matrix in a quantized source's own encoding needs a platform that [decodes it](Platform::quantized). On any
//! other, it stays in host memory and the host decodes its tiles.

use std::ops::Range;

use burn::tensor::{
    AllocationProperty, Bytes, DType as Element, FloatDType, IntDType, TensorData,
    backend::Backend,
    ops::{FloatTensor, IntTensor},
};
use coel_weights::{
    matrix::{Activation, DType, Matrix as Exact},
    memory::WeightBytes,
    slices::{BASE_CELL, BLOCK_ROWS, GROUP, NIBBLES, Sliced, Weight, constants::Constants},
};

use crate::{
    array::Array,
    platform::{Lease, Platform, Quantized},
};

/// Weights in a tile on the host, which should fit a core's cache as f32.
pub(crate) const HOST_TILE: usize = 1 << 17;
/// Weights in a tile on a device, where each tile costs several launches.
pub const DEVICE_TILE: usize = 1 << 19;

/// Rows in a tile of about `weights` values: a nonzero multiple of [`BLOCK_ROWS`].
pub(crate) fn tile_rows(weights: usize, cols: usize) -> usize {
    (weights / cols / BLOCK_ROWS).max(1) * BLOCK_ROWS
}

fn tiles(rows: usize, cols: usize, weights: usize) -> impl Iterator<Item = Range<usize>> {
    let step = tile_rows(weights, cols);
    (0..rows).step_by(step).map(move |first| first..rows.min(first + step))
}

/// A matrix `[rows (out), cols (in)]` of any precision.
pub struct Matrix<B: Backend> {
    rows: usize,
    cols: usize,
    storage: Storage<B>,
    /// The bias that an expert's matrix carries, if any.
    bias: Option<Bias<B>>,
    activation: Activation,
}

struct Bias<B: Backend> {
    values: Vec<f32>,
    /// `[1, rows]`
    row: Array<B>,
    _lease: Lease,
}

enum Storage<B: Backend> {
    Host(Weight),
    Quantized(Box<dyn Quantized<B>>),
    Device { tiles: Vec<Tile<B>>, _lease: Lease },
}

/// Flat tensors with the bytes of some rows.
enum Tile<B: Backend> {
    Exact(DType, FloatTensor<B>),
    /// The base slice's cells are split into their nibbles (u8) and their constants (u16).
    Sliced {
        high: IntTensor<B>,
        constants: IntTensor<B>,
        low: Option<IntTensor<B>>,
    },
}

impl<B: Backend> Matrix<B> {
    pub fn new(platform: &dyn Platform<B>, weight: Weight) -> Self {
        let rows = weight.rows();
        let cols = weight.cols();
        let bias = weight.bias().map(|values| {
            let upload = || Array::row(values.to_vec(), platform.device());
            let (row, lease) = platform.keep(bias_bytes(platform, &weight), upload);
            Bias { values: values.to_vec(), row, _lease: lease }
        });
        let activation = weight.activation();
        Self { rows, cols, storage: Storage::new(platform, weight), bias, activation }
    }

    /// `[1, rows]`
    pub(crate) fn bias(&self) -> Option<&Array<B>> {
        self.bias.as_ref().map(|bias| &bias.row)
    }

    pub(crate) fn activation(&self) -> Activation {
        self.activation
    }

    /// The memory that [`new`](Self::new) takes for `weight`.
    pub(crate) fn bytes(platform: &dyn Platform<B>, weight: &Weight) -> u64 {
        let quantized = weight.encoding().and_then(|_| platform.quantized_bytes(weight));
        quantized.unwrap_or_else(|| tile_bytes(platform, weight)) + bias_bytes(platform, weight)
    }

    /// Reconstructs the weight passed to [`new`](Self::new), bit for bit.
    pub(crate) fn weight(&self, platform: &dyn Platform<B>) -> Weight {
        let tiles = match &self.storage {
            Storage::Host(weight) => return weight.clone(),
            Storage::Quantized(matrix) => return matrix.download(platform),
            Storage::Device { tiles, .. } => tiles,
        };
        let ints = |tensor: &IntTensor<B>| platform.read(Box::pin(B::int_into_data(tensor.clone())));
        let mut bytes = Vec::new();
        let mut refine = Vec::new();
        for tile in tiles {
            match tile {
                Tile::Exact(_, values) => {
                    bytes.extend(platform.read(Box::pin(B::float_into_data(values.clone()))).as_bytes())
                }
                Tile::Sliced { high, constants, low } => {
                    let high = ints(high);
                    let constants = ints(constants);
                    let constants = constants.as_bytes().chunks(BASE_CELL - NIBBLES);
                    for (nibbles, constants) in high.as_bytes().chunks(NIBBLES).zip(constants) {
                        bytes.extend_from_slice(nibbles);
                        bytes.extend_from_slice(constants);
                    }
                    if let Some(low) = low {
                        refine.extend_from_slice(ints(low).as_bytes());
                    }
                }
            }
        }
        let weight = match &tiles[0] {
            Tile::Exact(dtype, _) => Exact::new(bytes.into(), *dtype, self.rows, self.cols).map(Weight::Exact),
            Tile::Sliced { low, .. } => {
                Sliced::new(self.rows, self.cols, bytes.into(), low.is_some().then(|| refine.into()))
                    .map(Weight::Sliced)
            }
        };
        let weight = weight.expect("the tiles hold the whole matrix").with_activation(self.activation);
        match &self.bias {
            Some(bias) => weight.with_bias(bias.values.clone()).expect("one value for each row"),
            None => weight,
        }
    }

    /// `W x` for the columns of `x [cols, n]`, as `[rows, n]`.
    ///
    /// With activations in columns, the CPU matmul reads the weights in place instead of repacking them.
    pub(crate) fn times(&self, platform: &dyn Platform<B>, x: &Array<B>) -> Array<B> {
        let ranges = self.ranges();
        let product = |index: usize| platform.matmul(self.tile(platform, index, ranges[index].clone()), x.clone());
        Array::cat(platform.map(ranges.len(), &product), 0)
    }

    /// `y W` for `y [n, rows]`, as `[n, cols]`: the gradient of a projection's input from that of its output.
    pub fn backward(&self, platform: &dyn Platform<B>, y: &Array<B>) -> Array<B> {
        let product = |(index, rows): (usize, Range<usize>)| {
            platform.matmul(y.clone().slice(1, rows.clone()), self.tile(platform, index, rows))
        };
        self.ranges().into_iter().enumerate().map(product).reduce(|sum, part| sum + part).expect("a matrix has rows")
    }

    /// The rows of each tile.
    fn ranges(&self) -> Vec<Range<usize>> {
        let size = if matches!(self.storage, Storage::Host(_)) { HOST_TILE } else { DEVICE_TILE };
        tiles(self.rows, self.cols, size).collect()
    }

    fn tile(&self, platform: &dyn Platform<B>, index: usize, rows: Range<usize>) -> Array<B> {
        match &self.storage {
            Storage::Host(weight) => host_tile(weight, rows, platform.device()),
            Storage::Quantized(matrix) => matrix.widen(rows),
            Storage::Device { tiles, .. } => tiles[index].widen(platform, rows.len(), self.cols),
        }
    }
}

impl<B: Backend> Storage<B> {
    fn new(platform: &dyn Platform<B>, weight: Weight) -> Self {
        if platform.is_host() || weight.rows() == 0 {
            return Self::Host(weight);
        }
        if weight.encoding().is_some() {
            return platform.quantized(&weight).map_or(Self::Host(weight), Self::Quantized);
        }
        let ranges = || tiles(weight.rows(), weight.cols(), DEVICE_TILE);
        let upload = || ranges().map(|rows| Tile::upload(&weight, rows, platform.device())).collect();
        let (tiles, lease) = platform.keep(tile_bytes(platform, &weight), upload);
        Self::Device { tiles, _lease: lease }
    }
}

/// The memory of all [`Tile`]s of `weight`.
fn tile_bytes<B: Backend>(platform: &dyn Platform<B>, weight: &Weight) -> u64 {
    let allocation = |bytes: usize| bytes.next_multiple_of(platform.alignment()) as u64;
    let tile = |rows: Range<usize>| match weight {
        Weight::Exact(exact) => allocation(exact.rows_bytes(rows).len()),
        Weight::Sliced(sliced) => {
            let cells = cells(sliced, rows).len();
            let slices = 1 + u64::from(sliced.refine().is_some());
            slices * allocation(cells * NIBBLES) + allocation(cells * (BASE_CELL - NIBBLES))
        }
    };
    tiles(weight.rows(), weight.cols(), DEVICE_TILE).map(tile).sum()
}

fn bias_bytes<B: Backend>(platform: &dyn Platform<B>, weight: &Weight) -> u64 {
    weight.bias().map_or(0, size_of_val).next_multiple_of(platform.alignment()) as u64
}

/// The cells of a slice that hold `rows`, which must start at a block boundary.
fn cells(sliced: &Sliced, rows: Range<usize>) -> Range<usize> {
    rows.start / BLOCK_ROWS * sliced.groups()..rows.end.div_ceil(BLOCK_ROWS) * sliced.groups()
}

/// Rows of a matrix in host memory, as f32. Aligned F32 weights are not copied.
fn host_tile<B: Backend>(weight: &Weight, rows: Range<usize>, device: &B::Device) -> Array<B> {
    struct Shared(WeightBytes);
    impl AsRef<[u8]> for Shared {
        fn as_ref(&self) -> &[u8] {
            self.0.as_slice()
        }
    }

    let cols = weight.cols();
    let shape = [rows.len(), weight.cols()];
    if let Weight::Exact(exact) = weight
        && exact.encoding().is_none()
        && exact.dtype() == DType::F32
        && exact.bytes().as_ptr().cast::<f32>().is_aligned()
    {
        let memory = exact.memory().slice(4 * cols * rows.start..4 * cols * rows.end).expect("rows of the matrix");
        let bytes = Bytes::from_shared(bytes::Bytes::from_owner(Shared(memory)), AllocationProperty::Other);
        return Array(B::float_from_data(TensorData::from_bytes(bytes, shape, Element::F32), device));
    }
    let mut values = vec![0.0; rows.len() * cols];
    for (row, values) in rows.zip(values.chunks_exact_mut(cols)) {
        weight.widen_row(row, values);
    }
    Array::new(values, shape, device)
}

impl<B: Backend> Tile<B> {
    fn upload(weight: &Weight, rows: Range<usize>, device: &B::Device) -> Self {
        let flat = |bytes: Vec<u8>, element: Element| {
            let count = bytes.len() / element.size();
            TensorData::from_bytes_vec(bytes, [count], element)
        };
        match weight {
            Weight::Exact(exact) => {
                let element = match exact.dtype() {
                    DType::BF16 => Element::BF16,
                    DType::F16 => Element::F16,
                    DType::F32 => Element::F32,
                };
                Self::Exact(exact.dtype(), B::float_from_data(flat(exact.rows_bytes(rows).to_vec(), element), device))
            }
            Weight::Sliced(sliced) => {
                let cells = cells(sliced, rows);
                let base = sliced.base()[cells.start * BASE_CELL..cells.end * BASE_CELL].chunks(BASE_CELL);
                let (high, constants): (Vec<_>, Vec<_>) = base.map(|cell| cell.split_at(NIBBLES)).unzip();
                let low = sliced.refine().map(|refine| refine[cells.start * NIBBLES..cells.end * NIBBLES].to_vec());
                let ints = |bytes, element| B::int_from_data(flat(bytes, element), device);
                Self::Sliced {
                    high: ints(high.concat(), Element::U8),
                    constants: ints(constants.concat(), Element::U16),
                    low: low.map(|low| ints(low, Element::U8)),
                }
            }
        }
    }

    /// The tile's weights, `[rows, cols]`. `docs/design/slice-format.md` defines the slices.
    fn widen(&self, platform: &dyn Platform<B>, rows: usize, cols: usize) -> Array<B> {
        let (high, constants, low) = match self {
            Self::Exact(_, values) => return platform.widen(values.clone()).reshape([rows, cols]),
            Self::Sliced { high, constants, low } => (high, constants, low),
        };
        let blocks = rows.div_ceil(BLOCK_ROWS);
        let groups = cols / GROUP;
        // Storage interleaves the rows of a block: each row has `runs` runs of `width` values, and the rows take turns.
        // This puts each row's runs together, and returns one result row for each group of columns.
        let by_row = |values: Array<B>, runs: usize, width: usize| {
            values.reshape([blocks, runs, BLOCK_ROWS, width]).swap(1, 2).rows_of(runs / groups * width)
        };
        // Four bytes hold eight columns: first the low nibbles, then the high ones.
        let nibbles = |bytes: &IntTensor<B>| {
            let halves = split_bits::<B>(bytes, 4).map(|half| Array::<B>(B::int_into_float(half, FloatDType::F32)));
            Array::cat(halves.map(|half| half.rows_of(4)).into(), 1)
        };
        // Without the low nibbles, a level is the middle of the 16 that it could be.
        let levels = match low {
            Some(low) => nibbles(high) * 16.0 + nibbles(low),
            None => nibbles(high) * 16.0 + 7.5,
        };
        let look_up = |table: Vec<f32>, codes| {
            let entries = table.len();
            by_row(Array::new(table, [entries, 1], platform.device()).select(codes), groups, 1)
        };
        // Each constant has a 7-bit code for the zero point below a 9-bit code for the scale.
        let [zero_codes, scale_codes] = split_bits::<B>(constants, 7);
        let zeros = look_up((0..1 << 7).map(|code| Constants::new(0, code).zero()).collect(), zero_codes);
        let scales = look_up((0..1 << 9).map(|code| Constants::new(code, 0).scale()).collect(), scale_codes);
        let weights = (by_row(levels, cols / 8, 8) - zeros) * scales;
        // Drop the rows that pad the last block.
        weights.rows_of(cols).slice(0, 0..rows)
    }
}

/// The lowest `bits` bits of unsigned numbers, and the remaining ones.
fn split_bits<B: Backend>(numbers: &IntTensor<B>, bits: i32) -> [IntTensor<B>; 2] {
    let numbers = B::int_cast(numbers.clone(), IntDType::I32);
    let low = B::bitwise_and_scalar(numbers.clone(), ((1 << bits) - 1).into());
    [low, B::bitwise_right_shift_scalar(numbers, bits.into())]
}
