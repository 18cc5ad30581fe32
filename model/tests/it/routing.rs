//! Compares routing and expert sums on a GPU with the host's. Chosen experts, rounding steps and sums must be
//! bit-identical.

use coel_common::{
    router::route,
    sums::{ExpertSums, SumStep},
};
use coel_gpu::kernels::TensorCores;
use coel_kernels::{
    DeviceRows, DeviceWork, DynKernels, Gated,
    routing::{Router, Routes},
};
use coel_weights::{
    matrix::{DType, Matrix},
    slices::{Precision, Weight},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::{
    support::weight,
    test_device::{gpu, gpu_with},
};

const D: usize = 32;

fn random(count: usize, size: f32, rng: &mut ChaCha8Rng) -> Vec<f32> {
    (0..count).map(|_| rng.random_range(-size..size)).collect()
}

fn matrix(values: &[f32]) -> Weight {
    let bytes: Vec<u8> = values.iter().flat_map(|value| value.to_le_bytes()).collect();
    Matrix::new(bytes.into(), DType::F32, values.len() / D, D).unwrap().into()
}

/// Routes on the device, their raw words, and the router's logits.
fn routed(
    kernels: &mut dyn DynKernels,
    [x, residual]: [&DeviceRows; 2],
    router: &[f32],
    top_k: usize,
    norm_topk_prob: bool,
) -> (Routes, [Vec<f32>; 2]) {
    let matrix = &kernels.matrix(matrix(router));
    let router = Router { matrix, shared_gate: None, top_k, norm_topk_prob, finer_bits: 22 };
    let routes = kernels.routing().unwrap().route(x, residual, router).unwrap();
    let read = [routes.words.clone(), kernels.linear(x, matrix, None)].map(|rows| kernels.download(rows));
    (routes, read)
}

#[test]
fn routes_and_steps_match_the_host() {
    let Some(mut kernels) = gpu() else { return };
    let rng = &mut ChaCha8Rng::seed_from_u64(1);
    // A device's compiler rounds `exp` in its own way, so weights may differ in their last bits.
    let tolerance = 1e-6;
    // Ordinary logits, underflowing ones, all equal, and NaN.
    let rows =
        [random(4 * D, 1.0, rng), random(D, 300.0, rng), vec![1e-36; D], vec![0.0; D], vec![f32::NAN; D]].concat();
    let x = kernels.upload(rows.clone(), D);
    for (experts, top_k, norm) in [(60, 3, false), (300, 8, true), (2, 2, true)] {
        // Every expert is duplicated, to create ties.
        let router = random(experts / 2 * D, 1.0, rng).repeat(2);
        let (routes, [words, mut logits]) = routed(&mut *kernels, [&x, &x], &router, top_k, norm);
        for (row, (logits, values)) in logits.chunks_mut(experts).zip(rows.chunks(D)).enumerate() {
            let (found, step) = routes.row(&words, row);
            assert_eq!(step, SumStep::below(values).exponent());
            for ((expert, weight), expected) in found.zip(route(logits, top_k, norm)) {
                let same =
                    (weight - expected.weight).abs() <= tolerance || (weight.is_nan() && expected.weight.is_nan());
                assert!(
                    expert == expected.expert && same,
                    "row {row}: expert {expert} with weight {weight}, expected {expected:?}"
                );
            }
        }
    }
}

#[test]
fn sums_match_the_host_for_any_resident_experts() {
    let rng = &mut ChaCha8Rng::seed_from_u64(2);
    for (tensor_cores, n) in [(TensorCores::Off, 1), (TensorCores::Off, 19), (TensorCores::Emulated, 45)] {
        let Some(mut kernels) = gpu_with(tensor_cores) else { return };
        let mut precisions = Precision::ALL.into_iter().chain([Precision::Q4]).cycle();
        let mut weight = || weight(precisions.next().unwrap(), D, D, rng);
        let experts: Vec<_> =
            (0..10).map(|_| kernels.expert(Gated { gate: weight(), up: weight(), down: weight() })).collect();
        // With a small residual, sums exceed 2^48 steps and terms are clamped.
        let residual: Vec<f32> = (0..n).flat_map(|row| random(D, [1.0, 1e4, 1e-4, 1e-7, 1e-9][row % 5], rng)).collect();
        let mut x = random(n * D, 1.0, rng);
        x.iter_mut().skip(7 * D).take(1).for_each(|value| *value = 1e30);
        let [x, before] = [x, residual.clone()].map(|values| kernels.upload(values, D));
        let (routes, [words, _]) = routed(&mut *kernels, [&x, &before], &random(10 * D, 0.2, rng), 8, false);
        let all: Vec<u32> = (0..n as u32).collect();
        let outputs =
            kernels.experts(&x, &experts.iter().map(|expert| DeviceWork { expert, rows: &all }).collect::<Vec<_>>());
        let outputs = kernels.download(outputs);
        let sums_from = |first: u16| {
            let mut sums = ExpertSums::new(residual.chunks(D).map(SumStep::below).collect(), D);
            for row in 0..n {
                for (expert, weight) in routes.row(&words, row).0.filter(|(expert, _)| *expert >= first) {
                    sums.add(row, weight, &outputs[(usize::from(expert) * n + row) * D..][..D]);
                }
            }
            sums
        };
        let expected: Vec<f32> = sums_from(0).total().iter().zip(&residual).map(|(sum, value)| value + sum).collect();
        assert!(
            n == 1 || (expected[7 * D].is_nan() && sums_from(0).multiples().iter().any(|sum| *sum > 2f64.powi(48)))
        );
        let norm = kernels.vector(vec![1.0; D]);
        for count in [10, 4, 0] {
            let held: Vec<_> = (0..=10).map(|index| experts[..count].get(index)).collect();
            let (routing, others) = (kernels.routing().unwrap(), sums_from(count as u16));
            let launched = routing.routed_experts(0, &x, &routes, &held);
            let [found, _] = routing.mix(&before, &launched, (count < 10).then(|| others.multiples()), &norm, 1e-6);
            for (index, (found, expected)) in kernels.download(found).iter().zip(&expected).enumerate() {
                let same = found == expected || (found.is_nan() && expected.is_nan());
                assert!(same, "{n} rows, {count} experts held: value {index} is {found:e}, not {expected:e}");
            }
        }
    }
}
