//! Tests the burn executor's matmul.

use burn::tensor::DType;
use burn_cubecl::{CubeRuntime, tensor::CubeTensor};
use coel_gpu::{cuda, matmul};
use cubecl::{cuda::CudaRuntime, wgpu::WgpuRuntime};
use rand::RngExt;

use crate::{device::vulkan_device, support::rng};

fn check_shapes<R: CubeRuntime>(device: &R::Device) {
    let (client, mut rng) = (R::client(device), rng(30));
    // Sums of these integers are exact in f32, in any order. TF32 would round the left operand's values.
    let mut operand = |mut shape: [usize; 4], transposed: bool, most: i16| {
        let values =
            Vec::from_iter((0..shape.iter().product::<usize>()).map(|_| f32::from(rng.random_range(-most..=most))));
        let (handle, other) = (client.create_from_slice(bytemuck::cast_slice(&values)), 2 + usize::from(transposed));
        shape.swap(2, other);
        let mut tensor = CubeTensor::new_contiguous(client.clone(), device.clone(), shape.into(), handle, DType::F32);
        tensor.meta.swap(2, other);
        (tensor, values)
    };
    let at = |(tensor, values): &(CubeTensor<R>, Vec<f32>), index: [usize; 4]| {
        values[(0..4).map(|dim| index[dim] % tensor.meta.shape()[dim] * tensor.meta.strides()[dim]).sum::<usize>()]
    };
    for [m, k, n] in [[1, 1, 1], [19, 300, 1], [1, 129, 21], [8, 128, 8], [32, 64, 32], [35, 71, 66], [9, 3, 10]] {
        for transposed in 0..4 {
            let left = operand([2, 1, m, k], transposed & 1 != 0, 5000);
            let right = operand([1, 3, k, n], transposed & 2 != 0, 9);
            let out = matmul(left.0.clone(), right.0.clone());
            assert_eq!(out.meta.shape().dims(), [2, 3, m, n]);
            let values = bytemuck::cast_slice(&client.read_one(out.handle.clone()).unwrap()).to_vec();
            let out = (out, values);
            for index @ [a, b, row, column] in (0..6 * m * n).map(|i| [i % 2, i / 2 % 3, i / 6 % m, i / 6 / m]) {
                let products = (0..k).map(|inner| at(&left, [a, b, row, inner]) * at(&right, [a, b, inner, column]));
                assert_eq!(at(&out, index), products.sum::<f32>(), "{m} x {k} x {n}, layout {transposed}: {index:?}");
            }
        }
    }
}

#[test]
fn matmul_is_exact_at_edges_transposed_and_broadcast() {
    if cuda::probe(0).is_ok() {
        check_shapes::<CudaRuntime>(&Default::default());
    } else if let Some(opened) = vulkan_device() {
        check_shapes::<WgpuRuntime>(&opened.device);
    }
}
