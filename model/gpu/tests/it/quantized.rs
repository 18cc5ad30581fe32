//! Tests the burn executor's quantized matrices.

use burn_cubecl::{CubeRuntime, tensor::CubeTensor};
use coel_gpu::{QuantizedMatrix, codebooks, cuda};
use coel_weights::{matrix::Matrix, packed::Encoding, slices::Weight};
use cubecl::{cuda::CudaRuntime, wgpu::WgpuRuntime};

use crate::device::vulkan_device;

fn read<R: CubeRuntime>(tensor: &CubeTensor<R>) -> Vec<u8> {
    tensor.client.read_one(tensor.handle.clone()).unwrap().to_vec()
}

fn widened(weight: &Weight, rows: std::ops::Range<usize>) -> Vec<f32> {
    let mut values = vec![0.0; rows.len() * weight.cols()];
    for (row, values) in rows.zip(values.chunks_mut(weight.cols())) {
        weight.widen_row(row, values);
    }
    values
}

/// FP8 with every finite code, and a different scale for each block.
fn fp8(rows: usize, cols: usize, block: [usize; 2]) -> Matrix {
    let codes: Vec<u8> = (0..=255).filter(|code| code & 0x7F != 0x7F).cycle().take(rows * cols).collect();
    let scales = (0..rows.div_ceil(block[0]) * cols.div_ceil(block[1])).map(|index| 0.3 + index as f32);
    Matrix::fp8(codes.into(), rows, cols, scales.collect(), block).unwrap()
}

/// Compares 21 rows from `first` on with the host's decoder, and the downloaded matrix with the original.
fn check<R: CubeRuntime>(matrix: Matrix, first: usize, codebooks: &CubeTensor<R>) {
    let what = format!("{:?}, {} x {}", matrix.encoding(), matrix.rows(), matrix.cols());
    let weight = Weight::from(matrix.clone());
    let uploaded = QuantizedMatrix::<R>::upload(&weight, &codebooks.device);
    let rows = first..first + 21;
    let found: Vec<f32> = bytemuck::pod_collect_to_vec(&read(&uploaded.widen(rows.clone(), codebooks)));
    let expected = widened(&weight, rows.clone());
    let largest = expected.iter().fold(0.0, |largest: f32, value| largest.max(value.abs()));
    assert_eq!(found.len(), expected.len());
    for (index, (found, expected)) in found.iter().zip(&expected).enumerate() {
        assert!((found - expected).abs() <= 2e-7 * largest, "{what}, weight {index}: {found}, expected {expected}");
    }
    let back = uploaded.download(read);
    assert!(matches!(&back, Weight::Exact(back) if back.bytes() == matrix.bytes()), "{what}");
    assert!(widened(&back, rows) == expected, "{what}");
}

fn check_all<R: CubeRuntime>(device: &R::Device) {
    let codebooks = codebooks::<R>(device);
    for &encoding in Encoding::ALL {
        // With blocks of fewer than 256 columns, a row ends in the middle of a span.
        let cols = 288usize.next_multiple_of(encoding.block_cols());
        check(Matrix::random(encoding, 37, cols, 1).unwrap(), 5, &codebooks);
    }
    check(Matrix::random(Encoding::NVFP4, 37, 64, 2).unwrap().with_global_scale(0.37), 16, &codebooks);
    for matrix in [fp8(37, 160, [16, 64]), fp8(37, 40, [8, 8]), fp8(50, 64, [16, 32]).row_range(7..44).unwrap()] {
        check(matrix, 5, &codebooks);
    }
    // The rows come from two parts, the first of which has 4,080 rows.
    check(fp8(4100, 4096, [128, 128]), 4070, &codebooks);
}

#[test]
fn every_encoding_is_widened_as_on_the_host_and_downloaded_unchanged() {
    if cuda::probe(0).is_ok() {
        check_all::<CudaRuntime>(&Default::default());
    } else if let Some(opened) = vulkan_device() {
        check_all::<WgpuRuntime>(&opened.device);
    }
}
