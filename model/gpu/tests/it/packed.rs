//! Checks packed matrices, per-head matrices, and experts with biases and other activations against the CPU.

use coel_gpu::{cuda, kernels::TensorCores};
use coel_kernels::{
    DeviceWork, DynKernels, Gated,
    low_rank::{LowRank, Term},
};
use coel_weights::{
    matrix::{Activation, DType, Matrix},
    packed::Encoding,
    slices::{Precision, Weight},
};

use crate::{
    device::{gpu, gpu_with},
    kernels::{check, distance, exact},
    support::{bits, experts, linear, oracle, rng, rows, weight},
};

const SWIGLU: Activation = Activation::ClampedSwiglu { alpha: 1.702, limit: 1.5 };

fn packed(encoding: Encoding, rows: usize, cols: usize) -> Weight {
    Matrix::random(encoding, rows, cols, (rows * cols) as u64).unwrap().into()
}

fn fp8(rows: usize, cols: usize, block: [usize; 2]) -> Matrix {
    let scales = (0..rows.div_ceil(block[0]) * cols.div_ceil(block[1])).map(|index| (3 + index % 11) as f32 * 1e-4);
    Matrix::fp8(Encoding::FP8.random_blocks(rows * cols, 1).into(), rows, cols, scales.collect(), block).unwrap()
}

/// A matrix of every encoding. Its rows need several iterations of the kernel's loop and are not word-aligned.
fn matrices() -> Vec<Weight> {
    let cols =
        |encoding: Encoding| if encoding.block_cols() == 256 { 13 * 256 } else { 35 * encoding.block_cols().max(32) };
    let all = Encoding::ALL.iter().map(|encoding| packed(*encoding, 19, cols(*encoding)));
    // Partial blocks, a per-tensor scale, rows that begin inside a block, and two shapes that are uploaded as F32.
    let scaled = [
        fp8(19, 160, [8, 64]),
        fp8(5, 96, [usize::MAX; 2]),
        fp8(30, 64, [8, 32]).row_range(5..27).unwrap(),
        fp8(19, 64, [16, 16]),
        fp8(19, 50, [8, 32]),
    ];
    all.chain(scaled.map(Weight::from)).collect()
}

fn name(weight: &Weight) -> String {
    format!("{:?} {} x {}", weight.encoding(), weight.rows(), weight.cols())
}

fn values(weight: &Weight) -> Vec<f32> {
    let mut values = vec![0.0; weight.rows() * weight.cols()];
    values.chunks_mut(weight.cols()).enumerate().for_each(|(row, values)| weight.widen_row(row, values));
    values
}

#[test]
fn every_encoding_matches_the_cpu_with_the_same_bits_in_any_batch() {
    let Some(mut kernels) = gpu() else { return };
    let mut rng = rng(20);
    for weight in matrices() {
        let (cols, outputs) = (weight.cols(), weight.rows());
        let mut x = rows(11, cols, &mut rng);
        let together = linear(&mut *kernels, &x, &weight);
        let off = distance(&together, &linear(&mut oracle(), &x, &weight));
        assert!(off < 5e-6, "{}: off by {off}", name(&weight));
        check(
            &linear(&mut *kernels, &x[9 * cols..10 * cols], &weight),
            &together[9 * outputs..10 * outputs],
            &name(&weight),
        );
        x[cols + 37] = f32::NAN;
        let found = linear(&mut *kernels, &x[..2 * cols], &weight);
        check(&found[..outputs], &together[..outputs], &name(&weight));
        assert!(found[outputs..].iter().all(|value| value.is_nan()), "{}", name(&weight));
    }
}

#[test]
fn tensor_cores_and_shuffles_change_no_bit_of_any_encoding() {
    let Some(mut ordinary) = gpu_with(TensorCores::Off) else { return };
    for mut kernels in [TensorCores::Emulated, TensorCores::Auto].into_iter().filter_map(gpu_with) {
        let mut rng = rng(28);
        for encoding in Encoding::ALL {
            let cols =
                if encoding.block_cols() == 256 { 512 } else { (11 * 32usize).next_multiple_of(encoding.block_cols()) };
            let (weight, x) = (packed(*encoding, 37, cols), rows(35, cols, &mut rng));
            let expected = linear(&mut *ordinary, &x, &weight);
            for n in [1, 7, 35] {
                let what = format!("{encoding}, {n} rows");
                check(&linear(&mut *kernels, &x[..n * cols], &weight), &expected[..n * 37], &what);
            }
        }
    }
}

/// The types that have kernels of their own on CUDA.
const COMMON: [Encoding; 8] = [
    Encoding::Q4_0,
    Encoding::Q5_0,
    Encoding::Q8_0,
    Encoding::MXFP4,
    Encoding::Q4_K,
    Encoding::Q5_K,
    Encoding::Q6_K,
    Encoding::IQ4_XS,
];

/// The portable kernels without tensor cores, and the specialized ones. `None` without CUDA.
fn portable_and_specialized() -> Option<[Box<dyn DynKernels>; 2]> {
    cuda::probe(0).ok()?;
    let mut portable = gpu()?;
    let device = portable.routing()?;
    let mut variant = device.offered_variant();
    variant.subgroups = false;
    variant.tensor_cores = false;
    device.set_variant(variant);
    Some([portable, gpu()?])
}

#[test]
fn specialized_kernels_have_the_bits_of_the_portable_one() {
    let Some([mut portable, mut specialized]) = portable_and_specialized() else { return };
    let mut rng = rng(34);
    for encoding in COMMON {
        // The last tile of outputs, the last round and the last span are partial, and rows start anywhere in a quad.
        let cols = if encoding.block_cols() == 256 { 5 * 256 } else { 43 * 32 };
        let outputs = 128 + 45;
        let weight = packed(encoding, outputs, cols);
        let mut x = rows(41, cols, &mut rng);
        // The sum of this group overflows, although its values do not.
        x[3 * cols..][..32].fill(1e38);
        let expected = linear(&mut *portable, &x, &weight);
        for n in [1, 5, 41] {
            let found = linear(&mut *specialized, &x[..n * cols], &weight);
            let is_same = |(a, b): (&f32, &f32)| a.to_bits() == b.to_bits() || (a.is_nan() && b.is_nan());
            assert!(found.len() == n * outputs && found.iter().zip(&expected).all(is_same), "{encoding}, {n} rows");
        }
    }
}

#[test]
fn every_tile_and_round_of_a_specialized_kernel_has_the_same_bits() {
    let Some([mut portable, mut specialized]) = portable_and_specialized() else { return };
    let mut rng = rng(36);
    for encoding in COMMON {
        // On the mock, these rows take the middle and the largest tile. Long matrix rows take more threads, and then more
        // than one round.
        for (n, outputs, spans) in [(83, 173, 3), (131, 685, 2), (2, 21, 11), (1, 7, 35)] {
            let cols = 256 * spans - if encoding.block_cols() == 256 { 0 } else { 96 };
            let (weight, x) = (packed(encoding, outputs, cols), rows(n, cols, &mut rng));
            let expected = linear(&mut *portable, &x, &weight);
            check(&linear(&mut *specialized, &x, &weight), &expected, &format!("{encoding}, {n} rows"));
        }
    }
}

#[test]
fn specialized_kernels_find_experts_in_many_slabs() {
    let matrix = |encoding, seed| Weight::from(Matrix::random(encoding, 256, 256, seed).unwrap());
    let x = rows(9, 256, &mut rng(35));
    for pair in COMMON.chunks(2) {
        let Some([mut portable, mut specialized]) = portable_and_specialized() else { return };
        // Once the first slab is full, each matrix gets its own after an empty reservation.
        let _filler = specialized.matrix(packed(Encoding::Q8_0, 3850, 4096));
        specialized.reserve(0);
        let layer = [0, 3, 6, 9, 12].map(|seed| Gated {
            gate: matrix(pair[0], seed),
            up: matrix(pair[0], seed + 1),
            down: matrix(pair[1], seed + 2),
        });
        for n in [1, 3, 9] {
            let work = [0, 1, 2, 3, 4].map(|expert| (expert, Vec::from_iter(0..n)));
            let [(expected, few), (found, more)] = [&mut portable, &mut specialized].map(|kernels| {
                let before = kernels.routing().unwrap().counts();
                let outputs = experts(&mut **kernels, &x, &layer, &work).concat();
                (outputs, (kernels.routing().unwrap().counts() - before).launches)
            });
            check(&found, &expected, &format!("{pair:?}, {n} rows"));
            // Only the portable kernels launch the activation of a single row.
            assert!(more > few - u64::from(n == 1), "{pair:?}: ten slabs take two launches");
        }
    }
}

#[test]
fn a_low_rank_term_is_added_to_its_own_rows() {
    let Some(mut kernels) = gpu() else { return };
    let (weight, rng) = (packed(Encoding::Q4_K, 19, 256), &mut rng(29));
    let (x, pair) = (rows(3, 256, rng), LowRank::new(&rows(4, 256, rng), &rows(4, 19, rng), 4, 0.01).unwrap());
    let (mut expected, term) = (linear(&mut *kernels, &x, &weight), Term { matrix: 0, pair: &pair, rows: 1..3 });
    term.add_to(&x, &mut expected);
    let (x, matrix) = (kernels.upload(x, 256), kernels.matrix(weight));
    let found = kernels.adapted_linears(&x, &[(&matrix, None)], &[term]).remove(0);
    assert!(distance(&kernels.download(found), &expected) < 5e-6);
}

#[test]
fn matrices_of_different_portable_encodings_share_a_launch() {
    let Some(mut kernels) = gpu() else { return };
    let weights = [packed(Encoding::Q2_K, 20, 256), packed(Encoding::Q3_K, 7, 256), packed(Encoding::Q4_1, 33, 256)];
    let (x, bias) = (rows(3, 256, &mut rng(21)), rows(1, 7, &mut rng(22)));
    let [found, expected] = [&mut *kernels, &mut oracle()].map(|kernels| {
        // Projections ignore the bias that a weight carries.
        let matrices =
            weights.clone().map(|weight| kernels.matrix(weight.clone().with_bias(vec![9.0; weight.rows()]).unwrap()));
        let (x, bias) = (kernels.upload(x.clone(), 256), kernels.vector(bias.clone()));
        let before = kernels.routing().map(|device| device.counts());
        let outputs = kernels.linears(&x, &[(&matrices[0], None), (&matrices[1], Some(&bias)), (&matrices[2], None)]);
        if let Some((device, before)) = kernels.routing().zip(before) {
            assert_eq!((device.counts() - before).launches, 2, "the int8 form of x, and the products");
        }
        outputs.into_iter().flat_map(|rows| kernels.download(rows)).collect::<Vec<_>>()
    });
    assert!(distance(&found, &expected) < 5e-6);
}

#[test]
fn projections_of_a_single_row_take_two_common_types_in_one_launch() {
    let Some(mut kernels) = gpu() else { return };
    let weights = [packed(Encoding::Q4_K, 20, 512), packed(Encoding::Q6_K, 53, 512), packed(Encoding::Q4_K, 7, 512)];
    let x = rows(1, 512, &mut rng(39));
    let apart = weights.each_ref().map(|weight| linear(&mut *kernels, &x, weight));
    let matrices = weights.map(|weight| kernels.matrix(weight));
    let x = kernels.upload(x, 512);
    let before = kernels.routing().unwrap().counts();
    let outputs = kernels.linears(&x, &matrices.each_ref().map(|matrix| (matrix, None)));
    assert_eq!((kernels.routing().unwrap().counts() - before).launches, 2, "the int8 form of x, and the products");
    let together = Vec::from_iter(outputs.into_iter().flat_map(|rows| kernels.download(rows)));
    check(&together, &apart.concat(), "two types");
}

#[test]
fn a_weight_is_read_back_with_its_encoding_bias_and_activation() {
    let Some(kernels) = gpu() else { return };
    let mut rng = rng(23);
    let others = Precision::ALL.map(|precision| weight(precision, 19, 96, &mut rng));
    for (index, plain) in matrices().into_iter().chain(others).enumerate() {
        let biased = plain.clone().with_bias(rows(1, plain.rows(), &mut rng)).unwrap().with_activation(SWIGLU);
        let given = Gated { gate: biased.clone(), up: plain, down: biased };
        let found = kernels.expert_weights(&kernels.expert(given.clone()));
        for (found, given) in found.each().into_iter().zip(given.each()) {
            let facts =
                |weight: &Weight| (weight.encoding(), weight.precision(), weight.activation(), weight.bias().map(bits));
            assert!(facts(found) == facts(given) && bits(&values(found)) == bits(&values(given)), "matrix {index}");
            if let (Weight::Exact(found), Weight::Exact(given)) = (found, given) {
                assert!(found.bytes() == given.bytes(), "matrix {index}");
            }
        }
    }
}

#[test]
fn a_packed_matrix_keeps_its_size_on_the_device() {
    let Some(kernels) = gpu() else { return };
    let bytes = |weight: &Weight| {
        kernels.expert_bytes(&Gated { gate: weight.clone(), up: weight.clone(), down: weight.clone() }) / 3
    };
    for encoding in Encoding::ALL {
        let weight = packed(*encoding, 200, 256);
        let biased = weight.clone().with_bias(vec![0.0; 200]).unwrap();
        assert!((0..256).contains(&(bytes(&weight) - weight.bytes() as u64)), "{encoding}");
        assert!((800..800 + 256).contains(&(bytes(&biased) - weight.bytes() as u64)), "{encoding}");
    }
    assert_eq!(bytes(&fp8(16, 64, [16, 16]).into()), 16 * 64 * 4, "held as F32");
}

#[test]
fn experts_apply_their_biases_and_activations_in_any_mix_of_types() {
    // With this many rows, sliced and packed matrices use the tensor-core kernels.
    let Some(mut kernels) = gpu_with(TensorCores::Emulated) else { return };
    let (mut rng, d, width) = (rng(24), 256, 64);
    let mut floats = |outputs, cols| weight(Precision::Exact, outputs, cols, &mut rng);
    let plans = [
        (
            [packed(Encoding::Q4_K, width, d), packed(Encoding::IQ4_XS, width, d), packed(Encoding::Q5_0, d, width)],
            SWIGLU,
        ),
        ([packed(Encoding::MXFP4, width, d), floats(width, d), fp8(d, width, [128, 32]).into()], SWIGLU),
        ([floats(50, d), packed(Encoding::Q3_K, 50, d), floats(d, 50)], Activation::GeluTanh),
        (
            [
                weight(Precision::Q4, width, d, &mut rng),
                packed(Encoding::Q8_0, width, d),
                weight(Precision::Q8, d, width, &mut rng),
            ],
            Activation::Silu,
        ),
        (
            [(width, d), (width, d), (d, width)].map(|(rows, cols)| packed(Encoding::MXFP4, rows, cols)),
            Activation::ClampedSilu { limit: 0.5 },
        ),
    ];
    let plans = plans.map(|(matrices, activation)| {
        let [gate, up, down] = matrices.map(|matrix| {
            let bias = rows(1, matrix.rows(), &mut rng).into_iter().map(|value| value / 4.0).collect();
            matrix.with_bias(bias).unwrap()
        });
        Gated { gate: gate.with_activation(activation), up, down }
    });
    let x = rows(10, d, &mut rng);
    let work = [
        (0, (0..10).rev().collect()),
        (1, vec![3, 4]),
        (3, vec![]),
        (2, vec![5, 0, 5]),
        (3, vec![1, 2]),
        (1, vec![7]),
        (4, vec![6]),
    ];
    let [found, expected] = [&mut *kernels, &mut oracle()].map(|kernels| experts(kernels, &x, &plans, &work));
    let pairs = work.iter().flat_map(|(expert, rows)| rows.iter().map(move |row| (*expert, *row)));
    for (index, (expert, row)) in pairs.enumerate() {
        // A one-ulp difference in the activation may round a value to the next int8 step.
        let off = distance(&found[index], &expected[index]);
        assert!(off < if matches!(expert, 1 | 2) { 1e-5 } else { 2e-3 }, "expert {expert}, row {row}: off by {off}");
        if index % 3 == 1 {
            check(&experts(&mut *kernels, &x, &plans, &[(expert, vec![row])])[0], &found[index], "alone");
        }
    }
}

#[test]
fn a_single_row_is_activated_within_its_matmul_with_the_bits_of_a_batch() {
    let Some(mut kernels) = gpu() else { return };
    // There are several rounds, and the last is partial. So is the last group of the second expert's hidden values.
    let d = 5 * 256;
    let mut rng = rng(37);
    let x = rows(3, d, &mut rng);
    for encoding in [Encoding::Q4_K, Encoding::MXFP4, Encoding::Q3_K] {
        let layer = [64, 50].map(|width| {
            let [gate, up] = [1, 2].map(|seed| {
                let matrix = Weight::from(Matrix::random(encoding, width, d, seed).unwrap());
                matrix.with_bias(rows(1, width, &mut rng)).unwrap()
            });
            let down = if width == 64 {
                packed(Encoding::Q8_0, d, width)
            } else {
                weight(Precision::Exact, d, width, &mut rng)
            };
            Gated { gate: gate.with_activation(SWIGLU), up, down }
        });
        let together = experts(&mut *kernels, &x, &layer, &[(0, vec![0, 1, 2]), (1, vec![2])]);
        // On Vulkan, an upload of weights takes launches too.
        let loaded = layer.map(|expert| kernels.expert(expert));
        let work = loaded.each_ref().map(|expert| DeviceWork { expert, rows: &[2] });
        let x = kernels.upload(x.clone(), d);
        let before = kernels.routing().unwrap().counts();
        let alone = kernels.experts(&x, &work);
        let launches = (kernels.routing().unwrap().counts() - before).launches;
        // CUDA activates only the specialized types within their matmul.
        let activations = u64::from(encoding == Encoding::Q3_K && cuda::probe(0).is_ok());
        assert_eq!(launches - activations, 4, "the int8 form of x, the hidden values, and two forms of down");
        check(&kernels.download(alone), &together[2..].concat(), &encoding.to_string());
    }
}

#[test]
fn ungated_experts_match_the_cpu_and_keep_their_empty_gate() {
    let Some(mut kernels) = gpu() else { return };
    let (mut rng, d) = (rng(33), 256);
    let ups = [Matrix::random(Encoding::Q4_K, 96, d, 1).unwrap(), fp8(64, d, [128, 32])];
    let layer = ups.map(|up| Gated {
        gate: Weight::from(up.row_range(0..0).unwrap()).with_activation(Activation::Relu2),
        down: packed(Encoding::FP8, d, up.rows()),
        up: up.into(),
    });
    let (x, work) = (rows(2, d, &mut rng), [(1, vec![1]), (0, vec![0]), (1, vec![0])]);
    let [found, expected] = [&mut *kernels, &mut oracle()].map(|kernels| experts(kernels, &x, &layer, &work));
    for (found, expected) in found.iter().zip(&expected) {
        assert!(distance(found, expected) < 1e-5, "off by {}", distance(found, expected));
    }
    for expert in layer {
        let gate = kernels.expert_weights(&kernels.expert(expert)).gate;
        assert_eq!((gate.rows(), gate.cols(), gate.activation()), (0, d, Activation::Relu2));
    }
}

#[test]
fn the_experts_of_a_layer_may_each_have_another_encoding() {
    let Some(mut kernels) = gpu() else { return };
    let layer = Vec::from_iter(Encoding::ALL.iter().map(|&encoding| Gated {
        gate: packed(encoding, 32, 256),
        up: packed(Encoding::IQ2_S, 32, 256),
        down: packed(Encoding::FP8, 256, 32),
    }));
    let (x, work) = (rows(1, 256, &mut rng(27)), Vec::from_iter((0..layer.len()).map(|expert| (expert, vec![0]))));
    let [found, expected] = [&mut *kernels, &mut oracle()].map(|kernels| experts(kernels, &x, &layer, &work));
    for ((found, expected), encoding) in found.iter().zip(&expected).zip(Encoding::ALL) {
        let off = distance(found, expected);
        assert!(off < 1e-4, "{encoding}: off by {off}");
    }
}

#[test]
fn each_head_is_multiplied_by_its_own_rows() {
    let Some(mut kernels) = gpu() else { return };
    let (mut rng, heads) = (rng(25), 3);
    let floats = exact(&rows(heads * 19, 24, &mut rng), DType::F32, heads * 19);
    for weight in [floats, packed(Encoding::Q5_0, heads * 19, 96), fp8(heads * 7, 64, [4, 32]).into()] {
        let width = heads * weight.cols();
        let product = |kernels: &mut dyn DynKernels, x: &[f32]| {
            let (x, matrix) = (kernels.upload(x.to_vec(), width), kernels.matrix(weight.clone()));
            let product = kernels.head_linear(&x, &matrix, heads);
            kernels.download(product)
        };
        let x = rows(9, width, &mut rng);
        let found = product(&mut *kernels, &x);
        let off = distance(&found, &product(&mut oracle(), &x));
        assert!(off < 5e-6, "{}: off by {off}", name(&weight));
        check(&product(&mut *kernels, &x[8 * width..]), &found[8 * weight.rows()..], &name(&weight));
    }
}

#[test]
#[ignore = "takes 280 MB and many seconds on a software device"]
fn a_matrix_larger_than_a_slab_is_multiplied_and_read_back() {
    let Some(mut kernels) = gpu() else { return };
    let (weight, heads, mut rng) = (packed(Encoding::Q8_0, 3 * 21_000, 4128), 3, rng(26));
    let x = rows(heads, weight.cols(), &mut rng);
    let [found, expected] = [&mut *kernels, &mut oracle()].map(|kernels| {
        let (x, matrix) = (kernels.upload(x.clone(), x.len()), kernels.matrix(weight.clone()));
        let product = kernels.head_linear(&x, &matrix, heads);
        kernels.download(product)
    });
    assert!(distance(&found, &expected) < 1e-5);
    let small = packed(Encoding::Q8_0, 1, 32);
    let expert = kernels.expert(Gated { gate: weight.clone(), up: small.clone(), down: small });
    let (Weight::Exact(found), Weight::Exact(given)) = (kernels.expert_weights(&expert).gate, weight) else {
        panic!("sliced")
    };
    assert!(found.bytes() == given.bytes());
}
