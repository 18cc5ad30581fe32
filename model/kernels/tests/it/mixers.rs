//! Recurrent mixers, attention with sinks and latent attention, against their definitions in f64.

use coel_kernels::{
    DynKernels,
    angles::{Angles, Rotary},
    attention::Attend,
    cpu::CpuKernels,
    elementwise::Elementwise,
    kv::{CacheShape, KvPrecision, Span},
    recurrent::{DeltaNet, DeltaShape, Rule, StateShape, StateSpan},
};
use coel_weights::{isa::Isa, matrix::Matrix, packed::Encoding, slices::Precision};

use crate::{
    definitions::{all_kernels, check_near, dot, sigmoid, wide},
    support::{bits, linear, oracle, rng, rows, weight},
};

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Delta,
    Channels(Option<f32>),
    Mamba,
}

/// A recurrent layer, and its inputs for one sequence.
struct Delta {
    shape: DeltaShape,
    tiled: bool,
    kind: Kind,
    vectors: [Vec<f32>; 6],
    inputs: [Vec<f32>; 4],
}

impl Delta {
    const ROWS: usize = 9;
    const EPS: f32 = 1e-5;

    fn new(shape: DeltaShape, tiled: bool, kind: Kind) -> Self {
        let (rng, heads) = (&mut rng(1), shape.value_heads);
        let decays = if matches!(kind, Kind::Channels(_)) { heads * shape.key_dim } else { heads };
        let widths = [shape.channels(), heads * shape.value_dim, heads, decays];
        let norm = if kind == Kind::Mamba { widths[1] } else { shape.value_dim };
        let mut vectors = [shape.taps * widths[0], heads, decays, norm, widths[0], heads].map(|len| rows(1, len, rng));
        vectors[1].iter_mut().for_each(|decay| *decay = -0.1 * decay.abs());
        Self { shape, tiled, kind, vectors, inputs: widths.map(|width| rows(Self::ROWS, width, rng)) }
    }

    fn reference(&self) -> Vec<f64> {
        let DeltaShape { key_heads, value_heads: heads, key_dim: dk, value_dim: dv, taps, .. } = self.shape;
        let [convolution, decay, step_bias, norm, bias, skip] = self.vectors.each_ref().map(|values| wide(values));
        let [x, z, b, a] = self.inputs.each_ref().map(|values| wide(values));
        let (channels, is_mamba, mut out) = (self.shape.channels(), self.kind == Kind::Mamba, Vec::new());
        let mut states = vec![vec![vec![0.0; dk]; dv]; heads];
        for t in 0..Self::ROWS {
            let convolved = (0..channels).map(|at| {
                let term = |back: usize| convolution[(taps - 1 - back) * channels + at] * x[(t - back) * channels + at];
                (0..taps.min(t + 1)).map(term).sum::<f64>() + if is_mamba { bias[at] } else { 0.0 }
            });
            let c: Vec<f64> = convolved.map(|sum| sum * sigmoid(sum)).collect();
            for (h, state) in states.iter_mut().enumerate() {
                let key_head = if self.tiled { h % key_heads } else { h / (heads / key_heads) };
                let [q, k] = [key_head, key_heads + key_head].map(|head| {
                    let values = &c[head * dk..][..dk];
                    let length = if is_mamba { 1.0 } else { (dot(values, values) + 1e-6).sqrt() };
                    values.iter().map(|value| value / length).collect::<Vec<_>>()
                });
                let logit = |at: usize| a[t * step_bias.len() + at] + step_bias[at];
                let step = |at: usize| logit(at).exp().ln_1p();
                let log_decay = |channel: usize| match self.kind {
                    Kind::Channels(Some(bound)) => f64::from(bound) * sigmoid(-decay[h] * logit(h * dk + channel)),
                    Kind::Channels(None) => decay[h] * step(h * dk + channel),
                    Kind::Delta | Kind::Mamba => decay[h] * step(h),
                };
                out.extend(state.iter_mut().zip(&c[2 * key_heads * dk + h * dv..]).map(|(column, v)| {
                    column.iter_mut().enumerate().for_each(|(channel, value)| *value *= log_decay(channel).exp());
                    let delta = if is_mamba { v * step(h) } else { (v - dot(column, &k)) * sigmoid(b[t * heads + h]) };
                    column.iter_mut().zip(&k).for_each(|(value, k)| *value += k * delta);
                    if is_mamba { dot(column, &q) + skip[h] * v } else { dot(column, &q) / (dk as f64).sqrt() }
                }));
            }
        }
        let gated = Vec::from_iter(out.iter().zip(z).map(|(o, z)| o * z * sigmoid(z)));
        let (normed, run) = if is_mamba { (&gated, heads * dv / key_heads) } else { (&out, dv) };
        let rms = Vec::from_iter(normed.chunks(run).map(|o| (dot(o, o) / run as f64 + f64::from(Self::EPS)).sqrt()));
        gated.iter().enumerate().map(|(at, o)| norm[at % norm.len()] * o / rms[at / run]).collect()
    }

    /// The outputs of each batch, whose spans are `(first row, span)`.
    fn run(&self, kernels: &mut dyn DynKernels, batches: &[&[(usize, StateSpan)]]) -> Vec<Vec<f32>> {
        let mut cache = kernels.state_cache(StateShape { layers: 2, slots: 4, delta: self.shape });
        let [vectors @ .., convolution_bias, skip] = &self.vectors.clone().map(|values| kernels.vector(values));
        let widths = self.inputs.each_ref().map(|input| input.len() / Self::ROWS);
        let weights = |tiled| {
            let mut weights = DeltaNet::new(vectors.each_ref(), Self::EPS, tiled);
            weights.rule = match self.kind {
                Kind::Delta => Rule::Delta,
                Kind::Channels(lower_bound) => Rule::ChannelDelta { lower_bound },
                Kind::Mamba => Rule::StateSpace { convolution_bias, skip },
            };
            weights
        };
        let outputs = batches.iter().map(|batch| {
            let (ranges, spans): (Vec<_>, Vec<_>) =
                batch.iter().map(|(first, span)| ((*first, span.rows), *span)).unzip();
            let rows =
                std::array::from_fn(|at| kernels.select(&kernels.upload(self.inputs[at].clone(), widths[at]), &ranges));
            let out = kernels.delta_net(&mut cache, 1, &spans, rows.clone(), weights(self.tiled));
            // Write a different state to the other layer of the same slots, to check that layers do not overlap.
            kernels.delta_net(&mut cache, 0, &spans, rows, weights(!self.tiled));
            kernels.download(out)
        });
        outputs.collect()
    }
}

#[test]
fn delta_net_follows_its_definition_however_rows_are_split() {
    let span = |first, rows, read, write| (first, StateSpan { rows, read, write });
    for (shape, tiled, kind) in [
        (DeltaShape { key_heads: 2, value_heads: 4, key_dim: 12, value_dim: 40, taps: 4 }, false, Kind::Delta),
        (DeltaShape { key_heads: 2, value_heads: 6, key_dim: 32, value_dim: 6, taps: 3 }, true, Kind::Delta),
        (DeltaShape { key_heads: 1, value_heads: 1, key_dim: 4, value_dim: 32, taps: 1 }, false, Kind::Delta),
        (DeltaShape { key_heads: 1, value_heads: 2, key_dim: 64, value_dim: 72, taps: 4 }, false, Kind::Delta),
        (DeltaShape { key_heads: 3, value_heads: 3, key_dim: 12, value_dim: 12, taps: 3 }, false, Kind::Channels(None)),
        (
            DeltaShape { key_heads: 2, value_heads: 2, key_dim: 72, value_dim: 72, taps: 4 },
            false,
            Kind::Channels(Some(-5.0)),
        ),
        (DeltaShape { key_heads: 3, value_heads: 6, key_dim: 12, value_dim: 6, taps: 3 }, false, Kind::Mamba),
        (DeltaShape { key_heads: 1, value_heads: 2, key_dim: 128, value_dim: 64, taps: 4 }, false, Kind::Mamba),
    ] {
        let layer = Delta::new(shape, tiled, kind);
        let whole = layer.run(&mut oracle(), &[&[span(0, Delta::ROWS, None, 0)]]).remove(0);
        check_near(&whole, &layer.reference());
        // Used slots are overwritten, a step is repeated, two spans continue from one snapshot, and one stays in place.
        let batches: [&[_]; 7] = [
            &[span(0, 7, None, 0), span(0, 1, None, 1)],
            &[span(1, 1, Some(1), 0)],
            &[span(1, 1, Some(1), 0), span(0, 3, None, 2)],
            &[span(2, 4, Some(0), 1), span(2, 1, Some(0), 3), span(0, 2, None, 2)],
            &[span(6, 3, Some(1), 0), span(3, 6, Some(3), 2)],
            &[span(3, 2, Some(3), 3)],
            &[span(5, 4, Some(3), 3)],
        ];
        let width = whole.len() / Delta::ROWS;
        for mut kernels in all_kernels() {
            for (found, batch) in layer.run(&mut kernels, &batches).iter().zip(batches) {
                let expected =
                    batch.iter().flat_map(|(first, span)| bits(&whole[first * width..][..span.rows * width]));
                assert_eq!(bits(found), Vec::from_iter(expected), "{}, {batch:?}", kernels.class());
            }
        }
    }
}

#[test]
#[should_panic = "slot 0 is written while it is in use"]
fn a_span_cannot_overwrite_the_state_that_another_reads() {
    let spans = [(0, StateSpan { rows: 1, read: Some(0), write: 1 }), (0, StateSpan { rows: 1, read: None, write: 0 })];
    Delta::new(DeltaShape { key_heads: 1, value_heads: 1, key_dim: 4, value_dim: 4, taps: 2 }, false, Kind::Delta)
        .run(&mut oracle(), &[&spans]);
}

const TOKENS: usize = 11;
const PAGES: [u32; 3] = [2, 0, 1];
/// Two ways to split the tokens into calls, as `(past, rows)`.
const SPLITS: [&[(usize, usize)]; 2] = [&[(0, TOKENS)], &[(0, 1), (1, 5), (6, 1), (7, 4)]];

fn shape(heads: usize, kv_heads: usize, head_dim: usize) -> CacheShape {
    CacheShape { layers: 2, pages: 3, page_tokens: 4, heads, kv_heads, head_dim, precision: KvPrecision::F32 }
}

fn angle(position: usize, pair: usize) -> f32 {
    position as f32 / (1 + pair) as f32
}

fn angles(past: usize, rows: usize, half: usize) -> Angles {
    let all = (past..past + rows).flat_map(|position| (0..half).map(move |pair| angle(position, pair)));
    Angles::new(half, all.clone().map(f32::cos).collect(), all.map(f32::sin).collect())
}

/// `values` with the first `2 * half` of them rotated.
fn rotated(values: &[f32], position: usize, half: usize) -> Vec<f64> {
    let mut out = wide(values);
    for pair in 0..half {
        let (sin, cos) = f64::from(angle(position, pair)).sin_cos();
        (out[pair], out[half + pair]) =
            (out[pair] * cos - out[half + pair] * sin, out[half + pair] * cos + out[pair] * sin);
    }
    out
}

/// One head's attention over pairs of a key and a value.
fn attended(q: &[f64], seen: &[(Vec<f64>, Vec<f64>)], scale: f32, sink: f32) -> Vec<f64> {
    let weights: Vec<f64> = seen.iter().map(|(key, _)| (dot(q, key) * f64::from(scale)).exp()).collect();
    let total = weights.iter().sum::<f64>() + f64::from(sink).exp();
    let column = |at: usize| seen.iter().zip(&weights).map(|((_, value), weight)| value[at] * weight / total).sum();
    (0..seen[0].1.len()).map(column).collect()
}

/// Checks `run` against `expected`, and that its bits are the same for every split, instruction set and thread count.
fn check_splits(expected: &[f64], run: impl Fn(&mut dyn DynKernels, &[(usize, usize)]) -> Vec<f32>) {
    let whole = run(&mut oracle(), SPLITS[0]);
    check_near(&whole, expected);
    for mut kernels in all_kernels() {
        SPLITS.iter().for_each(|split| assert_eq!(bits(&run(&mut kernels, split)), bits(&whole)));
    }
}

#[test]
fn attention_with_sinks_a_scale_a_window_and_partial_rotation() {
    let (heads, kv_heads, dim, half, window, scale) = (16, 2, 24, 3, 6, 0.05);
    let (rng, widths) = (&mut rng(2), [heads * dim, kv_heads * dim, kv_heads * dim]);
    let (qkv, mut sinks) = (widths.map(|width| rows(TOKENS, width, rng)), rows(1, heads, rng));
    sinks[1] = 200.0;
    let expected = (0..TOKENS * heads).flat_map(|index| {
        let (t, h) = (index / heads, index % heads);
        let stored = |p: usize| {
            let [k, v] = [1, 2].map(|at| &qkv[at][(p * kv_heads + h * kv_heads / heads) * dim..][..dim]);
            (rotated(k, p, half), wide(v))
        };
        let seen: Vec<_> = ((t + 1).saturating_sub(window)..=t).map(stored).collect();
        attended(&rotated(&qkv[0][index * dim..][..dim], t, half), &seen, scale, sinks[h])
    });
    check_splits(&Vec::from_iter(expected), |kernels, split| {
        let (mut cache, sinks) = (kernels.cache(shape(heads, kv_heads, dim)), kernels.vector(sinks.clone()));
        let calls = split.iter().flat_map(|&(past, rows)| {
            let (spans, angles) = ([Span { rows, past, pages: &PAGES }], angles(past, rows, half));
            let qkv =
                std::array::from_fn(|at| kernels.select(&kernels.upload(qkv[at].clone(), widths[at]), &[(past, rows)]));
            let q = kernels.append(&mut cache, 1, &spans, qkv, Rotary::from(&angles));
            let mut how = Attend::new(scale);
            (how.window, how.sinks) = (Some(window), Some(&sinks));
            let out = kernels.attend(q, &cache, 1, &spans, how);
            kernels.download(out)
        });
        calls.collect()
    });
}

#[test]
fn latent_attention_uses_the_normed_latent_as_its_value() {
    for (heads, rank, rope) in [(3, 24, 6), (20, 512, 64)] {
        let (rng, widths, scale) = (&mut rng(3), [heads * rank, heads * rope, rank + rope], 0.02);
        let (inputs, norm) = (widths.map(|width| rows(TOKENS, width, rng)), rows(1, rank, rng));
        let stored = inputs[2].chunks(rank + rope).enumerate().map(|(position, row)| {
            let latent = wide(&row[..rank]);
            let rms = (dot(&latent, &latent) / rank as f64 + 0.25).sqrt();
            let value: Vec<f64> = latent.iter().zip(wide(&norm)).map(|(value, weight)| weight * value / rms).collect();
            ([value.clone(), rotated(&row[rank..], position, rope / 2)].concat(), value)
        });
        let stored: Vec<_> = stored.collect();
        let queries = inputs[0].chunks(rank).zip(inputs[1].chunks(rope)).enumerate();
        let expected = queries.flat_map(|(index, (absorbed, rotary))| {
            let q = [wide(absorbed), rotated(rotary, index / heads, rope / 2)].concat();
            attended(&q, &stored[..=index / heads], scale, f32::NEG_INFINITY)
        });
        check_splits(&Vec::from_iter(expected), |kernels, split| {
            let (mut cache, norm) = (kernels.latent_cache(shape(heads, 1, rank + rope)), kernels.vector(norm.clone()));
            let calls = split.iter().flat_map(|&(past, rows)| {
                let (spans, angles) = ([Span { rows, past, pages: &PAGES }], angles(past, rows, rope / 2));
                let inputs = std::array::from_fn(|at| {
                    kernels.select(&kernels.upload(inputs[at].clone(), widths[at]), &[(past, rows)])
                });
                let q = kernels.append_latent(&mut cache, 1, &spans, inputs, &norm, 0.25, &angles);
                let mut how = Attend::new(scale);
                how.latent = Some(rank);
                let out = kernels.attend(q, &cache, 1, &spans, how);
                kernels.download(out)
            });
            calls.collect()
        });
    }
}

#[test]
fn head_linear_uses_each_heads_matrix() {
    let rng = &mut rng(4);
    let packed = |rows, cols| Matrix::random(Encoding::Q8_0, rows, cols, 1).unwrap().into();
    // In the last case, a head is large enough to be split across all threads.
    for (weight, heads, n) in
        [(weight(Precision::Exact, 60, 32, rng), 3, 5), (packed(60, 32), 3, 5), (packed(2048, 1024), 2, 2)]
    {
        let (inputs, outputs) = (weight.cols(), weight.rows() / heads);
        let (x, mut kernels) = (rows(n, heads * inputs, rng), CpuKernels::new(Isa::best(), 2));
        let all = linear(&mut kernels, &x, &weight);
        let own =
            all.chunks(heads * outputs).enumerate().flat_map(|(at, row)| bits(&row[at % heads * outputs..][..outputs]));
        let (x, matrix) = (kernels.upload(x, heads * inputs), kernels.matrix(weight));
        let found = kernels.head_linear(&x, &matrix, heads);
        assert_eq!(found.dims(), [n, heads * outputs]);
        assert_eq!(bits(&kernels.download(found)), Vec::from_iter(own));
    }
}

#[test]
fn small_operations_match_their_definitions() {
    let (values, mut kernels) = (rows(3, 10, &mut rng(5)), CpuKernels::default());
    let x = kernels.upload(values.clone(), 10);
    let kept = kernels.columns(&x, 5, 1, 2);
    assert_eq!(kept.dims(), [3, 4]);
    assert_eq!(kernels.download(kept)[..4], [1, 2, 6, 7].map(|at| values[at]));
    let parts = [(0, 1), (1, 6), (7, 3)].map(|(first, count)| kernels.columns(&x, 10, first, count));
    let joined = kernels.join_columns(parts);
    assert_eq!((joined.dims(), kernels.download(joined)), ([3, 10], values.clone()));
    let [weight, bias] = [[3.0, 6.0], [0.5, 1.0]].map(|values| kernels.vector(values.into()));
    let normed = kernels.layer_norm(&kernels.upload(vec![1.0, 5.0, 7.0, 7.0], 2), &weight, &bias, 5.0);
    check_near(&kernels.download(normed), &[-1.5, 5.0, 0.5, 1.0]);
    let expected = |f: fn(f64) -> f64| Vec::from_iter(wide(&values).into_iter().map(f));
    let gated = kernels.sigmoid_gate(x.clone(), &x);
    check_near(&kernels.download(gated), &expected(|x| x * sigmoid(x)));
    let capped = kernels.elementwise(x, Elementwise::Softcap(3.0));
    check_near(&kernels.download(capped), &expected(|x| 3.0 * (x / 3.0).tanh()));
    let overflow = kernels.elementwise(kernels.upload(vec![f32::INFINITY], 1), Elementwise::Softcap(3.0));
    assert!(kernels.download(overflow)[0].is_nan());
}
