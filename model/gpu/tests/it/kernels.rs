//! Compares the GPU kernels with the CPU's, on [the test device](crate::device).
//!
//! Matmuls and norms must be bit-identical to the documented order of operations. The tests first probe whether the
//! device fuses multiply-adds. If so, results must match the portable kernels, and otherwise the same operations with
//! two roundings.

use std::{
    io::{Write, stderr},
    panic::{AssertUnwindSafe, catch_unwind},
};

use coel_gpu::kernels::TensorCores;
use coel_kernels::{
    DynKernels, Gated,
    angles::{Angles, Rotary},
    cpu::{
        CpuKernels,
        activations::{Values, quantize},
    },
    fault::DeviceFault,
    kv::{CacheShape, KvPrecision, Span},
};
use coel_weights::{
    isa::Isa,
    matrix::{DType, Matrix},
    slices::{BASE_CELL, GROUP, NIBBLES, Precision, REFINE_CELL, Sliced, Weight, constants::Constants},
};
use half::f16;
use rand::RngExt;

use crate::{
    device::{gpu, gpu_with},
    support::{bits, check_close, experts, identity_angles, linear, mixed, oracle, reference, rng, rows, weight},
};

pub fn exact(values: &[f32], dtype: DType, rows: usize) -> Weight {
    let bytes = |value: &f32| match dtype {
        DType::BF16 => value.to_le_bytes()[2..].to_vec(),
        DType::F16 => f16::from_f32(*value).to_le_bytes().to_vec(),
        DType::F32 => value.to_le_bytes().to_vec(),
    };
    let bytes: Vec<u8> = values.iter().flat_map(bytes).collect();
    Matrix::new(bytes.into(), dtype, rows, values.len() / rows).unwrap().into()
}

/// Whether the device rounds a multiply-add once.
fn fuses(kernels: &mut dyn DynKernels) -> bool {
    let e = 1.0 + f32::EPSILON;
    let (mut w, mut x) = ([0.0; 17], [0.0; 17]);
    // Columns 0 and 16 share a partial sum, which gets the rounded `-(e * e)` and then `e * e`. Only a fused
    // multiply-add leaves a remainder.
    (w[0], x[0], w[16], x[16]) = (-(e * e), 1.0, e, e);
    linear(kernels, &x, &exact(&w, DType::F32, 1)) != [0.0]
}

/// The reference for the documented order of operations, with fused or unfused multiply-adds.
#[derive(Clone, Copy)]
struct Order {
    fused: bool,
}

impl Order {
    fn of(kernels: &mut dyn DynKernels) -> Self {
        Self { fused: fuses(kernels) }
    }

    fn add_product(self, a: f32, b: f32, sum: f32) -> f32 {
        if self.fused { a.mul_add(b, sum) } else { a * b + sum }
    }

    /// 16 partial sums, then a fixed tree.
    fn dot(self, x: &[f32], w: &[f32]) -> f32 {
        let mut lanes = [0.0f32; 16];
        for (index, (x, w)) in x.iter().zip(w).enumerate() {
            lanes[index % 16] = self.add_product(*x, *w, lanes[index % 16]);
        }
        for width in [8, 4, 2, 1] {
            for lane in 0..width {
                lanes[lane] += lanes[lane + width];
            }
        }
        lanes[0]
    }

    fn sliced(self, x: &[f32], sliced: &Sliced, output: usize) -> f32 {
        let (block, lane) = (output / 16, output % 16);
        let mut sum = 0.0;
        for (group, x) in x.as_chunks::<GROUP>().0.iter().enumerate() {
            let mut values = Values::default();
            let scale = quantize(Isa::available()[0], x, &mut values);
            let cell = block * sliced.groups() + group;
            let base = &sliced.base()[cell * BASE_CELL..][..BASE_CELL];
            let refine = sliced.refine().map(|refine| &refine[cell * REFINE_CELL..][..REFINE_CELL]);
            let constants = &base[NIBBLES + 2 * lane..][..2];
            let constants = Constants::from_le_bytes([constants[0], constants[1]]);
            let (s, offset) = match refine {
                Some(_) => (constants.scale(), constants.offset()),
                None => (constants.scale(), constants.middle_offset()),
            };
            let level = |column: usize| {
                let at = 64 * (column / 8) + 4 * lane + column % 4;
                let nibble = |cell: &[u8]| i32::from(cell[at] >> (column % 8 / 4 * 4) & 15);
                16 * nibble(base) + refine.map_or(0, nibble)
            };
            let whole: i32 = values.0.iter().enumerate().map(|(column, x)| level(column) * i32::from(*x)).sum();
            sum = self.add_product(whole as f32, s * scale.step, sum);
            sum = self.add_product(offset, scale.sum, sum);
        }
        sum
    }

    fn linear(self, x: &[f32], weight: &Weight) -> Vec<f32> {
        let mut row = vec![0.0; weight.cols()];
        let mut product = |x: &[f32], output: usize| match weight {
            Weight::Sliced(sliced) => self.sliced(x, sliced, output),
            Weight::Exact(matrix) => {
                matrix.widen_row(output, &mut row);
                self.dot(x, &row)
            }
        };
        x.chunks(weight.cols())
            .flat_map(|x| (0..weight.rows()).map(|row| product(x, row)).collect::<Vec<_>>())
            .collect()
    }
}

#[track_caller]
pub fn check(found: &[f32], expected: &[f32], what: &str) {
    assert_eq!(found.len(), expected.len());
    for (index, (found, expected)) in found.iter().zip(expected).enumerate() {
        assert!(found.to_bits() == expected.to_bits(), "{what}: output {index} is {found:e}, not {expected:e}");
    }
}

#[test]
fn reference_order_matches_the_portable_kernels() {
    let (order, mut rng) = (Order { fused: true }, rng(9));
    for precision in Precision::ALL {
        let weight = weight(precision, 19, 544, &mut rng);
        let x = rows(2, 544, &mut rng);
        check(&order.linear(&x, &weight), &linear(&mut oracle(), &x, &weight), &precision.to_string());
    }
}

#[test]
fn the_device_works() {
    let Some(mut kernels) = gpu() else { return };
    assert!(kernels.works());
    assert!(kernels.class().starts_with(&format!("{}-", coel_gpu::hardware::WGPU_API)) || kernels.class() == "cuda");
    writeln!(stderr(), "{}: multiply-adds are fused: {}", kernels.class(), fuses(&mut *kernels)).unwrap();
}

#[test]
fn matmul_matches_the_reference_order() {
    let Some(mut kernels) = gpu_with(TensorCores::Off) else { return };
    let (order, mut rng) = (Order::of(&mut *kernels), rng(1));
    for (out, cols) in [(1, 32), (5, 96), (16, 512), (17, 544), (250, 1408), (18, 2112)] {
        let mut weights: Vec<Weight> = Precision::ALL.map(|precision| weight(precision, out, cols, &mut rng)).into();
        let values: Vec<f32> = (0..out * (cols - 1)).map(|_| rng.random_range(-0.3f32..0.3)).collect();
        let odd = [DType::BF16, DType::F16, DType::F32].map(|dtype| exact(&values, dtype, out));
        weights.extend(odd);
        for weight in &weights {
            for n in [1, 2, 7, 8, 9, 17] {
                let x = rows(n, weight.cols(), &mut rng);
                let found = linear(&mut *kernels, &x, weight);
                check_close(&found, &reference(&x, weight), 3e-6);
                check(
                    &found,
                    &order.linear(&x, weight),
                    &format!("{} {out} x {}, {n} rows", weight.precision(), weight.cols()),
                );
            }
        }
    }
}

#[test]
fn tensor_cores_give_bit_identical_results() {
    let Some(mut ordinary) = gpu_with(TensorCores::Off) else { return };
    for mut kernels in [TensorCores::Emulated, TensorCores::Auto].into_iter().filter_map(gpu_with) {
        let mut rng = rng(11);
        for (out, cols, n) in [(1, 32, 16), (17, 544, 9), (70, 288, 33)] {
            for precision in Precision::ALL {
                let (weight, x) = (weight(precision, out, cols, &mut rng), rows(n, cols, &mut rng));
                let what = format!("{precision} {out} x {cols}, {n} rows");
                check(&linear(&mut *kernels, &x, &weight), &linear(&mut *ordinary, &x, &weight), &what);
            }
        }
        let (plans, x) = (mixed(64, 96, &mut rng), rows(40, 64, &mut rng));
        let work = [(0, vec![7]), (3, (0..40).rev().collect()), (1, vec![]), (4, (5..16).collect())];
        let [found, expected] = [&mut kernels, &mut ordinary].map(|kernels| experts(&mut **kernels, &x, &plans, &work));
        check(&found.concat(), &expected.concat(), "experts");
    }
}

#[test]
fn experts_in_more_slabs_than_a_launch_binds_have_the_same_bits() {
    let Some((mut together, mut scattered)) = gpu_with(TensorCores::Off).zip(gpu_with(TensorCores::Off)) else {
        return;
    };
    // After an empty reservation, each matrix of this size gets its own slab.
    scattered.reserve(0);
    let mut rng = rng(12);
    let (plans, x) = (
        [mixed(256, 256, &mut rng), mixed(256, 256, &mut rng), mixed(256, 256, &mut rng)].concat(),
        rows(1, 256, &mut rng),
    );
    let work: Vec<_> = (0..plans.len()).map(|expert| (expert, vec![0])).collect();
    let [(expected, few), (found, more)] = [&mut together, &mut scattered].map(|kernels| {
        (experts(&mut **kernels, &x, &plans, &work).concat(), kernels.routing().unwrap().counts().launches)
    });
    check(&found, &expected, "experts");
    assert_eq!(more, few + 3, "a launch more for the gates and ups of each precision");
}

#[test]
fn out_of_memory_raises_a_fault_and_the_device_recovers() {
    fn fault<T>(work: impl FnOnce() -> T) -> DeviceFault {
        *catch_unwind(AssertUnwindSafe(work)).err().expect("it fails").downcast().expect("a typed fault")
    }
    // Only software Vulkan has a known allocation limit.
    let Some(mut kernels) = gpu().filter(|kernels| kernels.class().contains("llvmpipe")) else { return };
    let precision = KvPrecision::F32;
    let shape =
        CacheShape { layers: 1, pages: 1 << 20, page_tokens: 32, heads: 1, kv_heads: 1, head_dim: 64, precision };
    assert_eq!(fault(|| kernels.cache(shape)), DeviceFault::Full { bytes: 8 << 30 });
    assert!(kernels.works());
    // A temporary buffer is refused before anything is launched.
    let row = kernels.upload(vec![1.0; 1 << 16], 1 << 16);
    assert_eq!(fault(|| kernels.select(&row, &vec![(0, 1); 1 << 15])), DeviceFault::Full { bytes: 8 << 30 });
    assert!(kernels.works());
}

#[test]
fn several_matrices_and_biases_at_once() {
    let Some(mut kernels) = gpu() else { return };
    let (order, mut rng) = (Order::of(&mut *kernels), rng(2));
    let weights: Vec<Weight> =
        Precision::ALL.into_iter().chain(Precision::ALL).map(|precision| weight(precision, 37, 96, &mut rng)).collect();
    let biases: Vec<Vec<f32>> = weights.iter().map(|_| rows(1, 37, &mut rng)).collect();
    let matrices: Vec<_> = weights.iter().map(|weight| kernels.matrix(weight.clone())).collect();
    let vectors: Vec<_> = biases.iter().map(|bias| kernels.vector(bias.clone())).collect();
    for n in [1, 3, 11] {
        let x = rows(n, 96, &mut rng);
        let work: Vec<_> = matrices.iter().zip(&vectors).map(|(matrix, vector)| (matrix, Some(vector))).collect();
        let outputs = kernels.upload(x.clone(), 96);
        let outputs = kernels.linears(&outputs, &work);
        for ((output, weight), bias) in outputs.into_iter().zip(&weights).zip(&biases) {
            let mut expected = order.linear(&x, weight);
            expected.chunks_mut(37).for_each(|row| row.iter_mut().zip(bias).for_each(|(sum, bias)| *sum += bias));
            check(&kernels.download(output), &expected, &format!("{}, {n} rows", weight.precision()));
        }
    }
}

#[test]
fn results_are_batch_invariant() {
    let Some(mut kernels) = gpu() else { return };
    let (d, width, most) = (96, 160, 64);
    let mut rng = rng(3);
    let plans = mixed(d, width, &mut rng);
    let x = rows(most, d, &mut rng);
    let row = |index: usize| &x[index * d..][..d];
    let alone: Vec<Vec<Vec<f32>>> = (0..most)
        .map(|index| {
            let work: Vec<_> = (0..plans.len()).map(|expert| (expert, vec![0])).collect();
            experts(&mut *kernels, row(index), &plans, &work)
        })
        .collect();
    for n in 1..=most {
        let rows: Vec<u32> = (0..n as u32).collect();
        let work: Vec<_> = (0..plans.len()).map(|expert| (expert, rows.clone())).collect();
        let found = experts(&mut *kernels, &x[..n * d], &plans, &work);
        for (slot, found) in found.iter().enumerate() {
            let (expert, index) = (slot / n, slot % n);
            assert!(bits(found) == bits(&alone[index][expert]), "row {index} of {n}, expert {expert}");
        }
    }
}

/// Largest difference, relative to the largest expected value.
pub fn distance(found: &[f32], expected: &[f32]) -> f32 {
    assert!(found.len() == expected.len() && found.iter().all(|value| value.is_finite()));
    let size = expected.iter().fold(0.0f32, |most, value| most.max(value.abs()));
    found.iter().zip(expected).fold(0.0f32, |worst, (a, b)| worst.max((a - b).abs())) / size
}

#[test]
fn experts_match_the_cpu() {
    let Some(mut kernels) = gpu() else { return };
    let mut rng = rng(4);
    // The hidden width is not a multiple of the group size, so `down` must be exact.
    let odd = Gated {
        gate: weight(Precision::Exact, 50, 64, &mut rng),
        up: weight(Precision::Q4, 50, 64, &mut rng),
        down: weight(Precision::Exact, 64, 50, &mut rng),
    };
    let mut plans = mixed(64, 96, &mut rng);
    plans.push(odd);
    let x = rows(9, 64, &mut rng);
    let work =
        [(5, vec![8, 0, 3]), (1, vec![]), (3, vec![4, 4]), (0, vec![7, 6, 5, 4, 3, 2]), (2, vec![1]), (1, vec![0])];
    let found = experts(&mut *kernels, &x, &plans, &work);
    let expected = experts(&mut oracle(), &x, &plans, &work);
    assert_eq!(found.len(), expected.len());
    for (index, (found, expected)) in found.iter().zip(&expected).enumerate() {
        // A one-ulp difference in the activation may round a value to the next int8 step.
        assert!(distance(found, expected) < 2e-3, "output {index}: off by {}", distance(found, expected));
    }
}

#[test]
fn norms_match_the_cpu() {
    let Some(mut kernels) = gpu() else { return };
    let (order, mut rng) = (Order::of(&mut *kernels), rng(5));
    for (n, width) in [(1, 32), (3, 52), (7, 256), (2, 4099)] {
        let (x, weight) = (rows(n, width, &mut rng), rows(1, width, &mut rng));
        let (vector, input) = (kernels.vector(weight.clone()), kernels.upload(x.clone(), width));
        let found = kernels.rms_norm(&input, &vector, 1e-6);
        let found = kernels.download(found);
        let expected = x.chunks(width).flat_map(|x| {
            let scale = 1.0 / (order.dot(x, x) / width as f32 + 1e-6).sqrt();
            x.iter().zip(&weight).map(move |(x, weight)| weight * (x * scale))
        });
        check(&found, &expected.collect::<Vec<_>>(), &format!("norm of {n} x {width}"));
    }
}

#[test]
fn queries_and_keys_are_normed_clipped_and_rotated_as_on_the_cpu() {
    let Some(mut kernels) = gpu() else { return };
    let (mut rng, n, half, heads) = (rng(13), 5, 16, 4);
    let width = heads * 2 * half;
    let turns = [0.0, 1.0, 7.0, 1000.0, 3.0].iter().flat_map(|position| {
        (0..half).map(move |pair| (position * 10_000f64.powf(-(pair as f64) / half as f64)).sin_cos())
    });
    let (sin, cos): (Vec<f64>, Vec<f64>) = turns.unzip();
    let [cos, sin] = [cos, sin].map(|values| values.into_iter().map(|value| value as f32).collect());
    let (angles, widths) = (Angles::new(half, cos, sin), [width, width / 2, width / 2]);
    let qkv = widths.map(|width| (rows(n, width, &mut rng), width));
    let precision = KvPrecision::F32;
    let shape =
        CacheShape { layers: 1, pages: 1, page_tokens: n, heads, kv_heads: heads / 2, head_dim: 2 * half, precision };
    for (runs, clip) in [(None, None), (Some([2 * half; 2]), None), (Some([widths[0], widths[1]]), Some(1.5))] {
        let weights = runs.map(|runs| runs.map(|run| rows(1, run, &mut rng)));
        let [found, expected] = [&mut *kernels, &mut oracle()].map(|kernels| {
            let norms = weights.clone().map(|weights| weights.map(|weight| kernels.vector(weight)));
            let rotary =
                Rotary { norms: norms.as_ref().map(|norms| norms.each_ref()), eps: 1e-6, clip, angles: &angles };
            let (mut cache, spans) = (kernels.cache(shape), [Span { rows: n, past: 0, pages: &[0] }]);
            let qkv = qkv.clone().map(|(values, width)| kernels.upload(values, width));
            let q = kernels.append(&mut cache, 0, &spans, qkv, rotary);
            [q.clone(), kernels.attention(q, &cache, 0, None, &spans)].map(|rows| kernels.download(rows))
        });
        let off = [0, 1].map(|index| distance(&found[index], &expected[index]));
        assert!(off[0] < 1e-6 && off[1] < 2e-6, "{runs:?} {clip:?}: off by {off:?}");
    }
}

#[test]
fn sums_and_selections_match_the_cpu() {
    let Some(mut kernels) = gpu() else { return };
    let (mut rng, n, width) = (rng(6), 5, 96);
    let [a, b, weight] = [n, n, 1].map(|n| rows(n, width, &mut rng));
    let [found, expected] = [&mut *kernels, &mut oracle()].map(|kernels| {
        let [a, b] = [&a, &b].map(|values| kernels.upload(values.clone(), width));
        let [sum, normed] = kernels.add_norm(&a, b, &kernels.vector(weight.clone()), 1e-6);
        [sum, kernels.select(&a, &[(3, 2), (0, 1), (3, 1)]), normed].map(|rows| kernels.download(rows))
    });
    check(&found[..2].concat(), &expected[..2].concat(), "a sum and a selection");
    assert!(distance(&found[2], &expected[2]) < 1e-6);
}

#[test]
fn fused_norm_quantization_matches_a_separate_launch() {
    let Some(mut kernels) = gpu() else { return };
    let (mut rng, width) = (rng(14), 2112);
    let (x, norm) = (kernels.upload(rows(3, width, &mut rng), width), kernels.vector(rows(1, width, &mut rng)));
    let (normed, weight) = (kernels.rms_norm(&x, &norm, 1e-6), weight(Precision::Q8, 5, width, &mut rng));
    let found = kernels.linear(&normed, &kernels.matrix(weight.clone()), None);
    let [found, normed] = [found, normed].map(|rows| kernels.download(rows));
    check(&found, &linear(&mut *kernels, &normed, &weight), "a product");
}

/// Attention of the last rows of the `sessions`, given as `(past, rows)`, in one batch over a cache of this `shape`.
fn attend(
    kernels: &mut dyn DynKernels,
    shape: CacheShape,
    window: Option<usize>,
    sessions: &[(usize, usize)],
    values: &[[Vec<f32>; 3]],
) -> Vec<f32> {
    let (width, kv_width) = (shape.heads * shape.head_dim, shape.kv_heads * shape.head_dim);
    let mut cache = kernels.cache(shape);
    let mut free = (0..shape.pages as u32).rev();
    let (mut q, mut tables) = (Vec::new(), Vec::new());
    for ((past, n), [queries, keys, values]) in sessions.iter().zip(values) {
        let pages: Vec<u32> = free.by_ref().take((past + n).div_ceil(shape.page_tokens)).collect();
        let stored = Span { rows: past + n, past: 0, pages: &pages };
        let (keys, values) = (kernels.upload(keys.clone(), kv_width), kernels.upload(values.clone(), kv_width));
        let (unused, angles) =
            (kernels.upload(vec![0.0; stored.rows * width], width), identity_angles(stored.rows, shape.head_dim));
        kernels.append(&mut cache, 1, &[stored], [unused, keys, values], (&angles).into());
        q.extend_from_slice(queries);
        tables.push(pages);
    }
    let spans = sessions.iter().zip(&tables).map(|((past, n), pages)| Span { rows: *n, past: *past, pages });
    let q = kernels.upload(q, width);
    let out = kernels.attention(q, &cache, 1, window, &spans.collect::<Vec<_>>());
    kernels.download(out)
}

#[test]
fn attention_matches_the_cpu() {
    let Some(mut kernels) = gpu() else { return };
    let mut rng = rng(6);
    for (kv_heads, group, dim) in [(2, 1, 32), (1, 4, 19), (3, 2, 128)] {
        let heads = kv_heads * group;
        let sessions = [(0, 1), (5, 3), (255, 1), (250, 9), (700, 2), (0, 20)];
        let values: Vec<[Vec<f32>; 3]> = sessions
            .iter()
            .map(|(past, n)| {
                let cached = (past + n) * kv_heads;
                [rows(n * heads, dim, &mut rng), rows(cached, dim, &mut rng), rows(cached, dim, &mut rng)]
            })
            .collect();
        let whole = KvPrecision::ALL.map(|precision| (None, precision));
        let windows = [1, 100, 300].map(|window| (Some(window), KvPrecision::F32));
        for (window, precision) in whole.into_iter().chain(windows) {
            let shape = |page_tokens| CacheShape {
                layers: 2,
                pages: 2000,
                page_tokens,
                heads,
                kv_heads,
                head_dim: dim,
                precision,
            };
            let together = attend(&mut *kernels, shape(32), window, &sessions, &values);
            assert!(
                bits(&together) == bits(&attend(&mut *kernels, shape(1), window, &sessions, &values)),
                "pages of 1"
            );
            let mut alone = Vec::new();
            for (session, values) in sessions.iter().zip(&values) {
                alone.extend(attend(&mut *kernels, shape(7), window, &[*session], std::slice::from_ref(values)));
            }
            assert!(bits(&together) == bits(&alone), "alone, on pages of 7, window {window:?}");
            let expected = attend(&mut CpuKernels::new(Isa::best(), 1), shape(32), window, &sessions, &values);
            assert!(
                distance(&together, &expected) < 2e-6,
                "{precision}, window {window:?}: off by {}",
                distance(&together, &expected)
            );
        }
    }
}

#[test]
fn nan_propagates_only_to_its_own_row() {
    let Some(mut kernels) = gpu() else { return };
    let mut rng = rng(7);
    for precision in Precision::ALL {
        let weight = weight(precision, 20, 64, &mut rng);
        let mut x = rows(3, 64, &mut rng);
        let clean = linear(&mut *kernels, &x, &weight);
        for poison in [f32::NAN, f32::NEG_INFINITY] {
            x[64 + 37] = poison;
            let found = linear(&mut *kernels, &x, &weight);
            assert!(found[20..40].iter().all(|value| !value.is_finite()), "{precision} {poison}");
            assert!(bits(&found[..20]) == bits(&clean[..20]) && bits(&found[40..]) == bits(&clean[40..]));
        }
        let ends: Vec<f32> = (0..64).map(|index| [1e-45, 1e-38, 0.0, -0.0][index % 4]).collect();
        assert!(linear(&mut *kernels, &ends, &weight).iter().all(|value| value.abs() < 1e-30));
    }
}

/// The attention of one position to itself, where one of its values is `value`.
fn attend_to(kernels: &mut dyn DynKernels, precision: KvPrecision, clip: Option<f32>, value: f32) -> Vec<f32> {
    let shape = CacheShape { layers: 1, pages: 1, page_tokens: 32, heads: 1, kv_heads: 1, head_dim: 32, precision };
    let (mut cache, spans) = (kernels.cache(shape), [Span { rows: 1, past: 0, pages: &[0] }]);
    let (mut qkv, angles) = ([[1.0f32; 32]; 3], identity_angles(1, 32));
    qkv[2][5] = value;
    let qkv = qkv.map(|values| kernels.upload(values.to_vec(), 32));
    let q = kernels.append(&mut cache, 0, &spans, qkv, Rotary { norms: None, eps: 0.0, clip, angles: &angles });
    let out = kernels.attention(q, &cache, 0, None, &spans);
    kernels.download(out)
}

#[test]
fn non_finite_values_survive_the_cache_here_and_on_the_cpu() {
    let cpu: Box<dyn DynKernels> = Box::new(oracle());
    for mut kernels in [cpu].into_iter().chain(gpu()) {
        for precision in KvPrecision::ALL {
            for (value, clip) in [(1e30, None), (f32::NEG_INFINITY, None), (f32::NAN, None), (f32::NAN, Some(8.0))] {
                let found = attend_to(&mut *kernels, precision, clip, value)[5];
                assert_eq!(
                    found.is_finite(),
                    f32::is_finite(value),
                    "{}: {precision} {value} {clip:?}",
                    kernels.class()
                );
            }
        }
    }
}

#[test]
fn uploaded_weights_download_unchanged() {
    let Some(kernels) = gpu() else { return };
    let mut rng = rng(10);
    let values: Vec<f32> = (0..21 * 50).map(|_| rng.random_range(-0.3f32..0.3)).collect();
    let mut weights: Vec<Weight> = Precision::ALL.map(|precision| weight(precision, 37, 96, &mut rng)).into();
    // Rows of 50 columns are padded on the device.
    weights.extend([DType::BF16, DType::F16, DType::F32].map(|dtype| exact(&values, dtype, 21)));
    for expected in &weights {
        let expert = kernels.expert(Gated { gate: expected.clone(), up: expected.clone(), down: expected.clone() });
        match (kernels.expert_weights(&expert).up, expected) {
            (Weight::Exact(found), Weight::Exact(expected)) => {
                assert_eq!((found.dtype(), found.rows()), (expected.dtype(), expected.rows()));
                assert!(found.bytes() == expected.bytes(), "{}", expected.dtype());
            }
            (Weight::Sliced(found), Weight::Sliced(expected)) => {
                assert_eq!((found.rows(), found.cols()), (expected.rows(), expected.cols()));
                assert!((found.base(), found.refine()) == (expected.base(), expected.refine()));
            }
            _ => panic!("another form"),
        }
    }
}

#[test]
fn matrices_are_correct_in_reused_memory() {
    let Some(mut kernels) = gpu() else { return };
    let mut rng = rng(8);
    let x = rows(2, 96, &mut rng);
    let weights: Vec<Weight> = (0..12).map(|index| weight(Precision::ALL[index % 3], 70, 96, &mut rng)).collect();
    let mut held: Vec<_> = weights.iter().map(|weight| Some(kernels.matrix(weight.clone()))).collect();
    for round in 0..3 {
        for index in (round..12).step_by(3) {
            held[index] = None;
        }
        for index in (round..12).step_by(3).rev() {
            held[index] = Some(kernels.matrix(weights[index].clone()));
        }
        for (matrix, weight) in held.iter().zip(&weights) {
            let input = kernels.upload(x.clone(), 96);
            let found = kernels.linear(&input, matrix.as_ref().expect("held again"), None);
            let found = kernels.download(found);
            assert!(bits(&found) == bits(&linear(&mut *gpu().expect("it is open"), &x, weight)));
        }
    }
}

#[test]
fn chunked_attention_is_bit_identical() {
    let Some(mut kernels) = gpu() else { return };
    let (mut rng, n, dim, precision) = (rng(15), 8, 256, KvPrecision::F16);
    let mut cache = kernels.cache(CacheShape {
        layers: 1,
        pages: 1,
        page_tokens: n,
        heads: 1,
        kv_heads: 1,
        head_dim: dim,
        precision,
    });
    // All positions map to one page, and many short prompts keep the work small.
    let pages = [0; 2051];
    let (prompt, long) = (Span { rows: n, past: 0, pages: &pages }, Span { rows: 1, past: 16_400, pages: &pages });
    let qkv = [(); 3].map(|()| kernels.upload(rows(n, dim, &mut rng), dim));
    let q = kernels.append(&mut cache, 0, &[prompt], qkv, (&identity_angles(n, dim)).into());
    let mut attend = |spans: &[Span<'_>]| {
        let q = kernels.select(&q, &spans.iter().map(|span| (0, span.rows)).collect::<Vec<_>>());
        let before = kernels.routing().unwrap().counts();
        let out = kernels.attention(q, &cache, 0, None, spans);
        (kernels.download(out), (kernels.routing().unwrap().counts() - before).launches)
    };
    let (together, launches) = attend(&[&[prompt; 128][..], &[long]].concat());
    assert_eq!(launches, 4);
    check(&together, &[attend(&[prompt]).0.repeat(128), attend(&[long]).0].concat(), "attention");
}

#[test]
fn shortlist_contains_the_top_k_tokens() {
    let Some(mut kernels) = gpu() else { return };
    let logits = kernels.upload(vec![0.5, 3.0, -4.0, 2.0, 1.0], 5);
    let lists = kernels.routing().unwrap().shortlist(&logits, 2).unwrap();
    let words = kernels.download(lists.words.clone());
    assert_eq!(Vec::from_iter(lists.rows(&words)), [(vec![1, 3], vec![3.0, 2.0])]);
}
