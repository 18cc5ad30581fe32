//! Packed matrices, biases and activations in the CPU's operations.

use coel_kernels::{DeviceWork, DynKernels, Gated, cpu::CpuKernels, low_rank::LowRank};
use coel_weights::{
    isa::Isa,
    matrix::{Activation, Matrix},
    packed::Encoding,
    slices::{Precision, Weight},
};

use crate::support::{bits, experts, linear, oracle, rng, rows, weight};

/// More rows than one matmul accumulator chunk.
const ROWS: usize = 50;

fn every_kernel() -> impl Iterator<Item = CpuKernels> {
    Isa::available().into_iter().map(|isa| CpuKernels::new(isa, 2))
}

#[track_caller]
fn check_near(found: &[f32], expected: &[f32], tolerance: f32) {
    let largest = expected.iter().fold(0.0f32, |largest, value| largest.max(value.abs()));
    assert!(found.len() == expected.len() && largest > 0.0);
    for (found, expected) in found.iter().zip(expected) {
        assert!((found - expected).abs() <= tolerance * largest, "{found}, expected {expected}");
    }
}

#[test]
fn packed_matmul_matches_its_f32_copy() {
    let x = rows(ROWS, 256, &mut rng(1));
    for &encoding in Encoding::ALL {
        let matrix = Matrix::random(encoding, 19, 256, 1).unwrap();
        let (copy, weight) = (linear(&mut oracle(), &x, &matrix.widened().into()), Weight::from(matrix));
        let found = linear(&mut oracle(), &x, &weight);
        // Integer kernels round the activations.
        check_near(&found, &copy, if encoding.has_integer_kernel() { 0.01 } else { 0.0 });
        for mut kernels in every_kernel() {
            assert_eq!(bits(&linear(&mut kernels, &x, &weight)), bits(&found), "{encoding}");
            assert_eq!(bits(&linear(&mut kernels, &x[..256], &weight)), bits(&found[..19]), "{encoding}");
        }
    }
}

/// A single row reads the matrices in another order than a batch does.
#[test]
fn single_row_experts_match_batched_ones() {
    let (rng, d) = (&mut rng(4), 256);
    let x = rows(3, d, rng);
    for (&encoding, width) in Encoding::ALL.iter().zip([83, 64, 7].into_iter().cycle()) {
        let all = [1, 2, 3].map(|seed| Gated {
            gate: Weight::from(Matrix::random(encoding, width, d, seed).unwrap()),
            up: weight(Precision::Exact, width, d, rng),
            down: weight(Precision::Exact, d, width, rng),
        });
        let batch = experts(&mut CpuKernels::default(), &x, &all, &[0, 1, 2].map(|expert| (expert, vec![0, 1, 2])));
        let batch = batch.concat();
        let expected = Vec::from_iter([2, 3, 4, 7].into_iter().flat_map(|slot| bits(&batch[slot * d..][..d])));
        for mut kernels in every_kernel() {
            let found = experts(&mut kernels, &x, &all, &[(0, vec![2]), (1, vec![0, 1]), (2, vec![1])]);
            assert_eq!(bits(&found.concat()), expected, "{encoding}");
        }
    }
}

/// The shape puts a stripe's streams in different scale blocks, and makes the last scale block of a row partial.
#[test]
fn single_row_fp8_matmul_matches_its_f32_copy() {
    let (x, matrix) = (rows(1, 272, &mut rng(5)), Matrix::random(Encoding::FP8, 300, 272, 1).unwrap());
    let matrix = matrix.row_range(3..300).unwrap();
    let expected = bits(&linear(&mut oracle(), &x, &matrix.widened().into()));
    for mut kernels in every_kernel() {
        assert_eq!(bits(&linear(&mut kernels, &x, &matrix.clone().into())), expected);
    }
}

#[test]
fn every_fp8_code_decodes_correctly_at_any_block_width() {
    // Row `byte` has that byte in its last column, and the input selects that column.
    let bytes = Vec::from_iter((0..=255).flat_map(|byte| [[0; 31].as_slice(), &[byte]].concat()));
    let (mut x, mut row) = ([0.0; 32], [0.0; 32]);
    x[31] = 1.0;
    for width in [16, 24] {
        let matrix = Matrix::fp8(bytes.clone().into(), 256, 32, vec![1.0, 0.3, 1.0, 7.0], [128, width]).unwrap();
        for mut kernels in every_kernel() {
            for (byte, found) in linear(&mut kernels, &x, &matrix.clone().into()).into_iter().enumerate() {
                matrix.widen_row(byte, &mut row);
                assert!(found == row[31] || found.is_nan() && byte % 128 == 127, "{byte}: {found}");
                assert_eq!(found.is_nan(), row[31].is_nan());
            }
        }
    }
}

#[test]
fn experts_apply_their_biases_and_activation() {
    let (rng, d, width) = (&mut rng(2), 40, 35);
    let clamped = Activation::ClampedSwiglu { alpha: 1.702, limit: 3.0 };
    let formula = |activation, g: f32, u: f32| match activation {
        Activation::Silu => g / (1.0 + (-g).exp()) * u,
        Activation::GeluTanh => {
            0.5 * g * (1.0 + ((2.0 / std::f32::consts::PI).sqrt() * (g + 0.044_715 * g.powi(3))).tanh()) * u
        }
        Activation::ClampedSilu { .. } => g.min(3.0) / (1.0 + (-g.min(3.0)).exp()) * u.clamp(-3.0, 3.0),
        _ => g.min(3.0) / (1.0 + (-1.702 * g.min(3.0)).exp()) * (u.clamp(-3.0, 3.0) + 1.0),
    };
    let affine = |x: &[f32], weight: &Weight| -> Vec<f32> {
        linear(&mut oracle(), x, weight).iter().zip(weight.bias().unwrap().iter().cycle()).map(|(y, b)| y + b).collect()
    };
    for activation in [Activation::Silu, Activation::GeluTanh, clamped, Activation::ClampedSilu { limit: 3.0 }] {
        let [gate, up, down] = [[width, d], [width, d], [d, width]].map(|[outputs, cols]| {
            weight(Precision::Exact, outputs, cols, rng).with_bias(rows(1, outputs, rng)).unwrap()
        });
        let x = rows(3, d, rng);
        let hidden = affine(&x, &gate).into_iter().zip(affine(&x, &up)).map(|(g, u)| formula(activation, g, u));
        let expected = affine(&Vec::from_iter(hidden), &down);
        let expert = [Gated { gate: gate.with_activation(activation), up, down }];
        let found = experts(&mut oracle(), &x, &expert, &[(0, vec![0, 1, 2])]).concat();
        check_near(&found, &expected, 1e-5);
        for mut kernels in every_kernel() {
            assert_eq!(bits(&experts(&mut kernels, &x, &expert, &[(0, vec![1])])[0]), bits(&found[d..2 * d]));
        }
    }
}

#[test]
fn ungated_experts_square_their_positive_values_in_any_batch() {
    let (d, width) = (96, 160);
    let x = rows(ROWS, d, &mut rng(4));
    let matrix = |encoding, rows, cols| Weight::from(Matrix::random(encoding, rows, cols, 1).unwrap());
    let (up, down) = (matrix(Encoding::Q5_0, width, d), matrix(Encoding::Q8_0, d, width));
    let hidden = Vec::from_iter(linear(&mut oracle(), &x, &up).iter().map(|u| u.max(0.0) * u.max(0.0)));
    let expected = linear(&mut oracle(), &hidden, &down);
    let expert = [Gated { gate: matrix(Encoding::Q5_0, 0, d).with_activation(Activation::Relu2), up, down }];
    for mut kernels in every_kernel() {
        for chosen in [vec![7], vec![3, 9, 20], Vec::from_iter(0..ROWS as u32)] {
            let expected = Vec::from_iter(chosen.iter().flat_map(|row| bits(&expected[*row as usize * d..][..d])));
            assert_eq!(bits(&experts(&mut kernels, &x, &expert, &[(0, chosen)]).concat()), expected);
        }
    }
}

#[test]
fn packed_experts_with_adapters_have_the_same_bits_in_any_batch() {
    use Encoding::{FP8, MXFP4, Q4_K, Q5_1, Q6_K};
    let (rng, d) = (&mut rng(3), 256);
    let x = rows(ROWS, d, rng);
    for encodings in [[Q4_K, Q6_K, Q6_K], [FP8, MXFP4, Q5_1]] {
        let matrices = encodings.map(|encoding| Matrix::random(encoding, d, d, 2).unwrap());
        let [gate, up, down] = [(); 3].map(|()| LowRank::new(&rows(2, d, rng), &rows(2, d, rng), 2, 1e-3));
        let pairs = Gated { gate, up, down };
        let run = |mut kernels: CpuKernels, matrices: [Matrix; 3], chosen: &[u32]| {
            let [gate, up, down] = matrices.map(Weight::from);
            let (expert, x) = (&kernels.expert(Gated { gate, up, down }), kernels.upload(x.clone(), d));
            let outputs = kernels.adapted_experts(&x, &[DeviceWork { expert, rows: chosen }], &[Some(&pairs)]);
            kernels.download(outputs)
        };
        let all = Vec::from_iter(0..ROWS as u32);
        let found = run(CpuKernels::default(), matrices.clone(), &all);
        check_near(&found, &run(CpuKernels::default(), matrices.each_ref().map(Matrix::widened), &all), 0.03);
        for chosen in [&[49][..], &[3, 9, 13, 20, 47, 48]] {
            let expected = Vec::from_iter(chosen.iter().flat_map(|row| bits(&found[*row as usize * d..][..d])));
            assert!(every_kernel().all(|kernels| bits(&run(kernels, matrices.clone(), chosen)) == expected));
        }
    }
}
