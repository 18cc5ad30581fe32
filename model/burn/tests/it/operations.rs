//! Each operation of `Kernels` against the tuned CPU kernels.

use coel_kernels::{
    DeviceWork, DynKernels, Gated,
    angles::{Angles, Rotary},
    cpu::CpuKernels,
    kv::{CacheShape, KvPrecision, Span},
};
use coel_weights::{
    isa::Isa,
    matrix::{DType, Matrix},
    memory::WeightBytes,
    packed::Encoding,
    slices::{Precision, Weight, encode::slice_matrix},
};
use half::{bf16, f16};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::support::{assert_close, executors};

fn random(count: usize, seed: u64) -> Vec<f32> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    (0..count).map(|_| rng.random_range(-1.0..1.0)).collect()
}

fn exact(values: &[f32], dtype: DType, cols: usize) -> Matrix {
    let bytes: Vec<u8> = match dtype {
        DType::BF16 => values.iter().flat_map(|value| bf16::from_f32(*value).to_le_bytes()).collect(),
        DType::F16 => values.iter().flat_map(|value| f16::from_f32(*value).to_le_bytes()).collect(),
        DType::F32 => values.iter().flat_map(|value| value.to_le_bytes()).collect(),
    };
    Matrix::new(bytes.into(), dtype, values.len() / cols, cols).unwrap()
}

/// One random matrix in every form, including F32 at an odd address.
fn weights(rows: usize, cols: usize, seed: u64) -> Vec<Weight> {
    let values = random(rows * cols, seed);
    let [bf16, f16, f32] = [DType::BF16, DType::F16, DType::F32].map(|dtype| exact(&values, dtype, cols));
    let [q4, q8] =
        [Precision::Q4, Precision::Q8].map(|precision| Weight::Sliced(slice_matrix(&f32, precision).unwrap().unwrap()));
    let shifted = WeightBytes::from([&[0], f32.bytes()].concat()).slice(1..1 + f32.bytes().len()).unwrap();
    vec![bf16.into(), f16.into(), f32.into(), Matrix::new(shifted, DType::F32, rows, cols).unwrap().into(), q4, q8]
}

/// The same values in F32, for which the tuned kernels do not round activations.
fn widened(weight: &Weight) -> Weight {
    let mut values = vec![0.0; weight.rows() * weight.cols()];
    values.chunks_mut(weight.cols()).enumerate().for_each(|(row, values)| weight.widen_row(row, values));
    exact(&values, DType::F32, weight.cols()).into()
}

/// Compares `compute` on every executor with the tuned kernels. Its second argument is true for the tuned kernels.
#[track_caller]
fn compare(what: &str, tolerance: f32, compute: impl Fn(&mut dyn DynKernels, bool) -> Vec<f32>) {
    let expected = compute(&mut CpuKernels::new(Isa::best(), 1), true);
    for mut kernels in executors() {
        assert_close(&compute(&mut *kernels, false), &expected, tolerance, &format!("{what} on {}", kernels.class()));
    }
}

#[test]
fn the_self_test_passes() {
    for mut kernels in executors() {
        assert!(kernels.works() && !coel_kernels::is_batch_invariant(&kernels.class()), "{}", kernels.class());
    }
}

/// More than one tile on every platform, the last with a partial block.
const LARGE: (usize, usize) = (1037, 512);

#[test]
fn products_match_at_every_precision() {
    for (rows, cols) in [(1, 32), (21, 96), LARGE] {
        for (form, weight) in weights(rows, cols, 1).iter().enumerate() {
            compare(&format!("form {form} of {rows} x {cols}"), 1e-5, |kernels, tuned| {
                let matrix = kernels.matrix(if tuned { widened(weight) } else { weight.clone() });
                let bias = kernels.vector(random(rows, 2));
                let product = |n: usize| {
                    let x = kernels.upload(random(n * cols, 3), cols);
                    let y = kernels.linear(&x, &matrix, (n > 1).then_some(&bias));
                    kernels.download(y)
                };
                [1, 7].map(product).concat()
            });
        }
    }
}

#[test]
fn products_match_in_every_encoding() {
    compare("encodings", 1e-5, |kernels, tuned| {
        let x = kernels.upload(random(256, 3), 256);
        let product = |encoding: &Encoding| {
            let weight = Weight::from(Matrix::random(*encoding, 21, 256, 1).unwrap());
            let matrix = kernels.matrix(if tuned { widened(&weight) } else { weight });
            let y = kernels.linear(&x, &matrix, None);
            kernels.download(y)
        };
        Encoding::ALL.iter().flat_map(product).collect()
    });
}

#[test]
fn weights_round_trip_bit_for_bit() {
    let stored = |weight: &Weight| match weight {
        Weight::Exact(exact) => (Some(exact.dtype()), exact.bytes().to_vec(), None),
        Weight::Sliced(sliced) => (None, sliced.base().to_vec(), sliced.refine().map(<[u8]>::to_vec)),
    };
    for weight in weights(LARGE.0, LARGE.1, 4) {
        let block = Gated { gate: weight.clone(), up: weight.clone(), down: weight.clone() };
        for kernels in executors() {
            let back = kernels.expert_weights(&kernels.expert(block.clone())).down;
            assert!((back.rows(), back.cols()) == LARGE && stored(&back) == stored(&weight), "{}", kernels.class());
            let packed = 3 * weight.bytes() as u64;
            assert!((packed..packed + packed / 100).contains(&kernels.expert_bytes(&block)), "{}", kernels.class());
        }
    }
}

#[test]
fn experts_match_at_every_precision() {
    let [gates, ups, downs] = [weights(96, 64, 5), weights(96, 64, 6), weights(64, 96, 7)];
    let rows: [&[u32]; 6] = [&[3], &[0, 1, 2, 3, 4], &[4, 0], &[], &[2, 2], &[1, 3, 4]];
    compare("experts", 1e-5, |kernels, tuned| {
        let experts = [0, 1, 2, 3, 4, 5].map(|form| {
            let block = Gated { gate: gates[form].clone(), up: ups[form].clone(), down: downs[form].clone() };
            kernels.expert(if tuned { block.map(widened) } else { block })
        });
        let work: Vec<_> = experts.iter().zip(rows).map(|(expert, rows)| DeviceWork { expert, rows }).collect();
        let x = kernels.upload(random(5 * 64, 8), 64);
        let outputs = kernels.experts(&x, &work);
        kernels.download(outputs)
    });
}

#[test]
fn norms_and_selections_match() {
    compare("norms", 1e-6, |kernels, _| {
        let (a, b) = (kernels.upload(random(5 * 48, 9), 48), kernels.upload(random(5 * 48, 10), 48));
        let weight = kernels.vector(random(48, 11));
        let [sum, normed] = kernels.add_norm(&a, b, &weight, 0.01);
        let results = [sum, normed, kernels.rms_norm(&a, &weight, 1e-5), kernels.select(&a, &[(3, 2), (0, 1)])];
        results.map(|rows| kernels.download(rows)).concat()
    });
}

#[test]
fn non_finite_values_survive_the_cache() {
    let (angles, spans) = (Angles::new(4, vec![1.0; 4], vec![0.0; 4]), [Span { rows: 1, past: 0, pages: &[0] }]);
    for mut kernels in executors() {
        for precision in KvPrecision::ALL {
            let shape =
                CacheShape { layers: 1, pages: 1, page_tokens: 16, heads: 1, kv_heads: 1, head_dim: 8, precision };
            for value in [1e30f32, f32::NEG_INFINITY, f32::NAN] {
                let (mut cache, mut qkv) = (kernels.cache(shape), [[1.0f32; 8]; 3]);
                qkv[2][5] = value;
                let qkv = qkv.map(|values| kernels.upload(values.to_vec(), 8));
                let q = kernels.append(&mut cache, 0, &spans, qkv, Rotary::from(&angles));
                let out = kernels.attention(q, &cache, 0, None, &spans);
                assert_eq!(kernels.download(out)[5].is_finite(), value.is_finite(), "{precision} {value}");
            }
        }
    }
}

/// Two sessions on interleaved pages. The longer one has several blocks of queries and of keys.
#[test]
fn attention_matches_at_every_cache_precision() {
    const STEPS: [[usize; 2]; 4] = [[250, 1], [250, 3], [70, 20], [1, 1]];
    let (heads, kv_heads, head_dim, page_tokens) = (4, 2, 24, 16);
    // A value that is rounded the other way changes results by a fraction of the cache's precision.
    for (precision, tolerance) in KvPrecision::ALL.into_iter().zip([1e-5, 2e-4, 2e-3]) {
        for window in [None, Some(40), Some(530)] {
            compare(&format!("{precision} with window {window:?}"), tolerance, |kernels, tuned| {
                let mut cache = kernels.cache(CacheShape {
                    layers: 2,
                    pages: 80,
                    page_tokens,
                    heads,
                    kv_heads,
                    head_dim,
                    precision,
                });
                let norms = [heads * head_dim, head_dim].map(|width| kernels.vector(random(width, 12)));
                let (mut pasts, mut results) = ([0usize; 2], Vec::new());
                for (seed, rows) in (20..).step_by(4).zip(STEPS) {
                    let pages = [0, 1].map(|session: usize| {
                        // Pages that the window has left are placeholders, which the executor must not look at.
                        let freed = window
                            .filter(|_| !tuned)
                            .map_or(0, |window| (pasts[session] + 1).saturating_sub(window) / page_tokens);
                        (0..40)
                            .map(|page| if page < freed { u32::MAX } else { (2 * page + session) as u32 })
                            .collect::<Vec<_>>()
                    });
                    let spans = [0, 1].map(|session| Span {
                        rows: rows[session],
                        past: pasts[session],
                        pages: &pages[session],
                    });
                    let n = rows[0] + rows[1];
                    let qkv = [(heads, 0), (kv_heads, 1), (kv_heads, 2)].map(|(count, offset)| {
                        kernels.upload(random(n * count * head_dim, seed + offset), count * head_dim)
                    });
                    let (sin, cos) =
                        random(n * head_dim / 2, seed + 3).iter().map(|angle| (3.0 * angle).sin_cos()).unzip();
                    let angles = Angles::new(head_dim / 2, cos, sin);
                    let rotary = Rotary { norms: Some(norms.each_ref()), eps: 1e-5, clip: Some(0.9), angles: &angles };
                    let q = kernels.append(&mut cache, 1, &spans, qkv, rotary);
                    let attended = kernels.attention(q, &cache, 1, window, &spans);
                    results.extend(kernels.download(attended));
                    pasts = [pasts[0] + rows[0], pasts[1] + rows[1]];
                }
                results
            });
        }
    }
}

/// Regression test for out-of-bounds index reads. On CUDA, a weight of the same size makes the index buffer a separate
/// allocation, so reading past its end faults.
#[test]
fn one_wide_row_is_selected() {
    compare("selection", 0.0, |kernels, _| {
        let _small = kernels.matrix(exact(&random(32, 13), DType::F32, 32).into());
        let x = kernels.upload(random(2 * 4096, 14), 4096);
        kernels.download(kernels.select(&x, &[(1, 1)]))
    });
}
