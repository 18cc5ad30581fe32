//! Quantized matrices in burn's tensors, for the burn executor.
//!
//! A matrix has the layout of a [`GpuMatrix`], so the tuned kernels' decoders read it. Each of its parts is one tensor
//! of words, which starts with the part's descriptor table.

use std::ops::Range;

use burn::tensor::DType;
use burn_cubecl::{CubeRuntime, tensor::CubeTensor};
use coel_weights::slices::{GROUP, Weight};
use cubecl::{CubeCount, CubeDim, bytes::Bytes, prelude::ArrayArg};

use crate::{
    arena::{SlabRange, word_count},
    device::{
        blocks::SPAN,
        exact::FP8,
        product::{BLOCK, ENTRY, LINEAR, ProductLaunch},
        widen::{THREADS, widen_blocks, widen_floats},
    },
    launch::cubes,
    matrix::{self, Form, GpuMatrix, MatrixPart, Store},
    ranges::{self, ALIGNED},
    tables::{Bias, Division, Entry, Table},
};

/// The size limit of a part, which bounds the copies that an upload makes in host memory.
const PART_BYTES_MAX: usize = 16 << 20;
/// The words before a part's rows.
const HEADER_WORDS: u32 = (ENTRY as u32).next_multiple_of(ALIGNED);

/// A matrix in a GGUF block type, MXFP4, NVFP4 or FP8, on the device.
pub struct QuantizedMatrix<R: CubeRuntime> {
    layout: GpuMatrix,
    parts: Vec<CubeTensor<R>>,
}

/// Lays `weight` out, and passes each part's size in words and its pieces to `visit`.
fn lay_out(weight: &Weight, mut visit: impl FnMut(u32, &[&[u8]])) -> GpuMatrix {
    let mut put = |pieces: &[&[u8]]| {
        let words = word_count(pieces).next_multiple_of(ALIGNED);
        visit(HEADER_WORDS + words, pieces);
        Some(SlabRange::unmanaged(ranges::Range { slab: 0, at: HEADER_WORDS, words }))
    };
    GpuMatrix::in_store(&mut Store { bytes_max: PART_BYTES_MAX, put: &mut put }, weight)
        .expect("every part has a place")
}

/// The descriptor table of one part.
fn table(layout: &GpuMatrix, part: &MatrixPart) -> Vec<u32> {
    let mut matrix = layout.share();
    matrix.parts = vec![part.clone()];
    let division = Division { slabs_max: 1, specializes: false };
    Table::new(&[vec![Entry { matrix: &matrix, bias: Bias::None, offset: 0, heads: 1 }]], division).words
}

fn upload_words<R: CubeRuntime>(words: Vec<u32>, device: &R::Device) -> CubeTensor<R> {
    let client = R::client(device);
    let shape = [words.len()].into();
    let handle = client.create(Bytes::from_elems(words));
    CubeTensor::new_contiguous(client, device.clone(), shape, handle, DType::U32)
}

/// The whole tensor as an array whose elements have `element_words` words.
fn array<R: CubeRuntime>(tensor: &CubeTensor<R>, element_words: usize) -> ArrayArg<R> {
    // SAFETY: the tensor is contiguous, and has that many elements.
    unsafe { ArrayArg::from_raw_parts(tensor.handle.clone(), tensor.meta.num_elements() / element_words) }
}

/// The tables that [`QuantizedMatrix::widen`] needs, one copy of which serves every matrix on a device.
pub fn codebooks<R: CubeRuntime>(device: &R::Device) -> CubeTensor<R> {
    upload_words(matrix::codebooks(), device)
}

impl<R: CubeRuntime> QuantizedMatrix<R> {
    /// # Panics
    /// If `weight` has no [encoding](Weight::encoding).
    pub fn upload(weight: &Weight, device: &R::Device) -> Self {
        assert!(weight.encoding().is_some());
        // The tables come first in the tensors, but describe the finished layout.
        let layout = lay_out(weight, |_, _| {});
        let mut parts = Vec::new();
        lay_out(weight, |count, pieces| {
            let mut words = table(&layout, &layout.parts[parts.len()]);
            words.resize(count as usize, 0);
            let mut free: &mut [u8] = bytemuck::cast_slice_mut(&mut words[HEADER_WORDS as usize..]);
            for piece in pieces {
                free.split_off_mut(..piece.len()).expect("the part holds its pieces").copy_from_slice(piece);
            }
            parts.push(upload_words(words, device));
        });
        Self { layout, parts }
    }

    /// The memory that [`upload`](Self::upload) takes, if allocations are multiples of `alignment` bytes.
    pub fn bytes(weight: &Weight, alignment: usize) -> u64 {
        let mut bytes = 0;
        lay_out(weight, |words, _| bytes += (4 * words as usize).next_multiple_of(alignment) as u64);
        bytes
    }

    /// The uploaded weight, bit for bit. `read` returns the bytes of a tensor.
    pub fn download(&self, read: impl Fn(&CubeTensor<R>) -> Vec<u8>) -> Weight {
        let stored = self.parts.iter().map(|part| read(part).split_off(4 * HEADER_WORDS as usize));
        self.layout.rebuild(&stored.collect::<Vec<_>>())
    }

    /// The weights of `rows` as f32, `[rows.len(), cols]`.
    ///
    /// # Panics
    /// If the range is empty or beyond the matrix.
    pub fn widen(&self, rows: Range<usize>, codebooks: &CubeTensor<R>) -> CubeTensor<R> {
        let cols = self.layout.cols;
        assert!(!rows.is_empty() && rows.end <= self.layout.rows && u32::try_from(rows.len() * cols).is_ok());
        let CubeTensor { client, device, .. } = codebooks;
        let memory = client.empty(4 * rows.len() * cols);
        let out =
            CubeTensor::new_contiguous(client.clone(), device.clone(), [rows.len(), cols].into(), memory, DType::F32);
        for (part, words) in self.layout.parts.iter().zip(&self.parts) {
            let shared = rows.start.max(part.first)..rows.end.min(part.first + part.rows);
            if shared.is_empty() {
                continue;
            }
            let first = (shared.start - part.first) as u32;
            let count = shared.len() as u32;
            let to = (shared.start - rows.start) as u32;
            let product = operands(words);
            let threads = CubeDim::new_1d(THREADS as u32);
            let out = array(&out, 1);
            // SAFETY: the table describes the part that follows it, and `shared` is within both the part and `out`.
            unsafe {
                if let Form::Exact(kind) = self.layout.form {
                    let grid = cubes((shared.len() * cols).div_ceil(THREADS));
                    widen_floats::launch_unchecked(client, grid, threads, product, out, first, count, to, kind == FP8);
                } else {
                    let grid = CubeCount::new_2d(count.div_ceil(BLOCK as u32), cols.div_ceil(SPAN * GROUP) as u32);
                    let codebooks = array(codebooks, 1);
                    widen_blocks::launch_unchecked(client, grid, threads, product, codebooks, out, first, count, to);
                }
            }
        }
        out
    }
}

/// A part as the only slab and as the table. It also stands in for the other arrays, which are not read.
fn operands<R: CubeRuntime>(part: &CubeTensor<R>) -> ProductLaunch<R> {
    let words = || array(part, 1);
    ProductLaunch::new(
        [array(part, 4)].into_iter().collect(),
        words(),
        words(),
        words(),
        words(),
        0,
        LINEAR,
        0,
        1,
        1,
        0,
    )
}
