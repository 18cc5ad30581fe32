//! Checks recurrent layers, latent attention, attention with sinks and their helper operations against the CPU.

use coel_gpu::kernels::TensorCores;
use coel_kernels::{
    DeviceRows, DynKernels,
    angles::Angles,
    attention::Attend,
    elementwise::Elementwise,
    kv::{CacheShape, KvPrecision, Span},
    recurrent::{DeltaNet, DeltaShape, Rule, StateShape, StateSpan},
    streams::Streams,
};
use coel_weights::slices::Precision;

use crate::{
    device::{gpu, gpu_with},
    kernels::{check, distance},
    support::{linear, oracle, rng, rows, weight},
};

/// A random row for each of `positions`, determined by the position and `seed`.
pub fn rows_at(kernels: &dyn DynKernels, positions: &[usize], width: usize, seed: u64) -> DeviceRows {
    let values = positions.iter().flat_map(|position| rows(1, width, &mut rng(1000 * seed + *position as u64)));
    kernels.upload(values.collect(), width)
}

pub fn angles(positions: &[usize], half: usize) -> Angles {
    let turns = positions
        .iter()
        .flat_map(|position| (0..half).map(move |pair| (*position as f32 / (1 + pair) as f32).sin_cos()));
    let (sin, cos) = turns.unzip();
    Angles::new(half, cos, sin)
}

#[derive(Clone, Copy, Debug)]
enum Recurrence {
    Delta { tiled: bool, sigmoid_gate: bool },
    ChannelDelta(Option<f32>),
    StateSpace,
}

/// Runs `batches` of spans, each with its first position, through one DeltaNet layer, and returns the outputs of each
/// batch.
fn delta_net(
    kernels: &mut dyn DynKernels,
    shape: DeltaShape,
    recurrence: Recurrence,
    batches: &[Vec<(usize, StateSpan)>],
) -> Vec<Vec<f32>> {
    let (mut pool, heads, mut rng) =
        (kernels.state_cache(StateShape { layers: 2, slots: 4, delta: shape }), shape.value_heads, rng(30));
    let (decays, normed) = match recurrence {
        Recurrence::Delta { .. } => (heads, shape.value_dim),
        Recurrence::ChannelDelta(_) => (heads * shape.key_dim, shape.value_dim),
        Recurrence::StateSpace => (heads, heads * shape.value_dim),
    };
    let [convolution, rates, step_bias, norm] =
        [shape.taps * shape.channels(), heads, decays, normed].map(|count| rows(1, count, &mut rng));
    let [convolution_bias, skip] = &[shape.channels(), heads].map(|count| kernels.vector(rows(1, count, &mut rng)));
    let decay = rates.iter().map(|rate| -rate.abs() / 20.0).collect();
    let vectors = [convolution, decay, step_bias, norm].map(|values| kernels.vector(values));
    let widths = [shape.channels(), heads * shape.value_dim, heads, decays];
    let weights = || {
        let mut net = DeltaNet::new(vectors.each_ref(), 1e-6, false);
        match recurrence {
            Recurrence::Delta { tiled, sigmoid_gate } => (net.tiled, net.sigmoid_gate) = (tiled, sigmoid_gate),
            Recurrence::ChannelDelta(lower_bound) => net.rule = Rule::ChannelDelta { lower_bound },
            Recurrence::StateSpace => net.rule = Rule::StateSpace { convolution_bias, skip },
        }
        net
    };
    // Fill all slots with NaN first: no result may depend on a slot's contents before it is written.
    let poison = widths.map(|width| kernels.upload(vec![f32::NAN; 4 * width], width));
    let all = [0, 1, 2, 3].map(|slot| StateSpan { rows: 1, read: None, write: slot });
    kernels.delta_net(&mut pool, 1, &all, poison, weights());
    let outputs = batches.iter().map(|batch| {
        let positions: Vec<_> = batch.iter().flat_map(|(past, span)| *past..past + span.rows).collect();
        let spans: Vec<_> = batch.iter().map(|(_, span)| *span).collect();
        let inputs = [0, 1, 2, 3].map(|index| rows_at(kernels, &positions, widths[index], index as u64));
        let out = kernels.delta_net(&mut pool, 1, &spans, inputs, weights());
        kernels.download(out)
    });
    outputs.collect()
}

#[test]
fn delta_net_matches_the_cpu_and_has_the_same_bits_however_a_sequence_is_cut() {
    let (large, small) = (
        DeltaShape { key_heads: 2, value_heads: 4, key_dim: 128, value_dim: 72, taps: 4 },
        DeltaShape { key_heads: 2, value_heads: 6, key_dim: 16, value_dim: 8, taps: 2 },
    );
    let delta = |tiled, sigmoid_gate| Recurrence::Delta { tiled, sigmoid_gate };
    check_recurrences(&[(large, delta(false, false)), (small, delta(true, false)), (small, delta(false, true))]);
}

#[test]
fn shared_columns_have_the_same_bits_with_and_without_shuffles() {
    let (Some(mut shuffling), Some(mut plain)) = (gpu(), gpu_with(TensorCores::Emulated)) else { return };
    // Four threads share a column, and the second cube of a head is half empty.
    let shape = DeltaShape { key_heads: 2, value_heads: 2, key_dim: 64, value_dim: 24, taps: 4 };
    let batches = [
        vec![(0, StateSpan { rows: 3, read: None, write: 0 })],
        vec![(3, StateSpan { rows: 1, read: Some(0), write: 1 })],
    ];
    for recurrence in [Recurrence::ChannelDelta(None), Recurrence::StateSpace] {
        let outputs = |kernels: &mut dyn DynKernels| delta_net(kernels, shape, recurrence, &batches).concat();
        let found = outputs(&mut *shuffling);
        check(&outputs(&mut *plain), &found, "sums through shared memory");
        let off = distance(&found, &outputs(&mut oracle()));
        assert!(off < 2e-5, "{recurrence:?}: off by {off}");
    }
}

#[test]
fn mamba_and_channel_decay_match_the_cpu() {
    check_recurrences(&[
        (DeltaShape { key_heads: 2, value_heads: 6, key_dim: 8, value_dim: 72, taps: 4 }, Recurrence::StateSpace),
        (
            DeltaShape { key_heads: 9, value_heads: 9, key_dim: 8, value_dim: 24, taps: 4 },
            Recurrence::ChannelDelta(None),
        ),
        (
            DeltaShape { key_heads: 9, value_heads: 9, key_dim: 8, value_dim: 24, taps: 4 },
            Recurrence::ChannelDelta(Some(-5.0)),
        ),
    ]);
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn mamba_and_channel_decay_match_the_cpu_at_full_size() {
    // Nemotron 3 Nano, and GLM-5.3-Flash.
    check_recurrences(&[
        (DeltaShape { key_heads: 8, value_heads: 64, key_dim: 128, value_dim: 64, taps: 4 }, Recurrence::StateSpace),
        (
            DeltaShape { key_heads: 64, value_heads: 64, key_dim: 128, value_dim: 128, taps: 4 },
            Recurrence::ChannelDelta(Some(-5.0)),
        ),
    ]);
}

/// Checks that each layer matches the CPU, and has the same bits however a sequence is cut.
fn check_recurrences(layers: &[(DeltaShape, Recurrence)]) {
    let Some(mut kernels) = gpu() else { return };
    let span = |past, rows, read, write| (past, StateSpan { rows, read, write });
    let batches = [
        vec![span(0, 12, None, 0)],
        vec![span(0, 2, None, 1)],
        // Shorter than the convolution window, so rows of the old window are carried over.
        vec![span(2, 1, Some(1), 2)],
        // Two spans read the same slot, in one batch with a new sequence.
        vec![span(3, 4, Some(2), 0), span(0, 1, None, 3), span(3, 9, Some(2), 1)],
        vec![span(7, 5, Some(0), 3), span(3, 1, Some(2), 1)],
        // The tiles of a long chunk update their slot in place.
        vec![span(3, 2, Some(2), 2), span(4, 6, Some(1), 1)],
        vec![span(5, 4, Some(2), 2), span(10, 1, Some(1), 1)],
        vec![span(9, 3, Some(2), 2), span(11, 1, Some(1), 1)],
        // Single rows start a sequence and continue it in place, and a batch reads their window.
        vec![span(0, 1, None, 3)],
        vec![span(1, 1, Some(3), 3)],
        vec![span(2, 1, Some(3), 3)],
        vec![span(3, 2, Some(3), 0)],
    ];
    for &(shape, recurrence) in layers {
        let [found, expected] =
            [&mut *kernels, &mut oracle()].map(|kernels| delta_net(kernels, shape, recurrence, &batches));
        let off = distance(&found.concat(), &expected.concat());
        assert!(off < 2e-5, "{shape:?}, {recurrence:?}: off by {off}");
        let width = shape.value_heads * shape.value_dim;
        for (batch, outputs) in batches.iter().zip(&found) {
            let whole = batch.iter().flat_map(|(past, span)| &found[0][past * width..(past + span.rows) * width]);
            check(outputs, &whole.copied().collect::<Vec<_>>(), "a part of the sequence");
        }
    }
}

/// An attention layer with sinks, partial rotation, a window or a latent cache.
#[derive(Clone, Copy, Debug)]
struct Layer {
    shape: CacheShape,
    half: usize,
    window: Option<usize>,
    has_sinks: bool,
    is_latent: bool,
}

impl Layer {
    fn new(heads: usize, kv_heads: usize, head_dim: usize, half: usize, precision: KvPrecision) -> Self {
        let shape = CacheShape { layers: 2, pages: 3, page_tokens: 100, heads, kv_heads, head_dim, precision };
        Self { shape, half, window: None, has_sinks: false, is_latent: false }
    }

    /// Stores 259 positions, then computes attention for the last five in batches of `together`.
    fn run(self, kernels: &mut dyn DynKernels, together: usize) -> Vec<f32> {
        let CacheShape { heads, kv_heads, head_dim, .. } = self.shape;
        let (rank, pages) = (head_dim - 2 * self.half, [2, 0, 1]);
        let mut cache = if self.is_latent { kernels.latent_cache(self.shape) } else { kernels.cache(self.shape) };
        let [norm, sinks] = [rank.max(1), heads].map(|count| kernels.vector(rows(1, count, &mut rng(31))));
        let widths = match self.is_latent {
            true => [heads * rank, heads * 2 * self.half, head_dim],
            false => [heads, kv_heads, kv_heads].map(|heads| heads * head_dim),
        };
        let positions: Vec<_> = (0..259).collect();
        let (spans, angles) = ([Span { rows: 259, past: 0, pages: &pages }], angles(&positions, self.half));
        let inputs = [0, 1, 2].map(|index| rows_at(kernels, &positions, widths[index], index as u64));
        let q = match self.is_latent {
            true => kernels.append_latent(&mut cache, 1, &spans, inputs, &norm, 1e-6, &angles),
            false => kernels.append(&mut cache, 1, &spans, inputs, (&angles).into()),
        };
        let outputs = (254..259).step_by(together).flat_map(|past| {
            let mut how = Attend::new(0.2 / (head_dim as f32).sqrt());
            (how.window, how.sinks, how.latent) =
                (self.window, self.has_sinks.then_some(&sinks), self.is_latent.then_some(rank));
            let (q, span) = (kernels.select(&q, &[(past, together)]), Span { rows: together, past, pages: &pages });
            let out = kernels.attend(q, &cache, 1, &[span], how);
            kernels.download(out)
        });
        outputs.collect()
    }
}

#[test]
fn sinks_partial_rotation_large_heads_and_latent_rows_match_the_cpu() {
    check_attention(&[
        Layer { has_sinks: true, window: Some(4), ..Layer::new(8, 1, 32, 4, KvPrecision::F32) },
        Layer { has_sinks: true, ..Layer::new(8, 1, 32, 0, KvPrecision::F32) },
        Layer { has_sinks: true, ..Layer::new(4, 2, 200, 100, KvPrecision::Q8) },
        Layer { is_latent: true, ..Layer::new(3, 1, 576, 32, KvPrecision::F16) },
        Layer { is_latent: true, ..Layer::new(12, 1, 28, 4, KvPrecision::F32) },
    ]);
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn attention_matches_the_cpu_at_full_size() {
    for precision in [KvPrecision::F32, KvPrecision::F16, KvPrecision::Q8] {
        // gpt-oss, Qwen3, Qwen3.6 and Gemma 4, then DeepSeek-V3.
        check_attention(&[64, 128, 256, 512].map(|head_dim| Layer::new(8, 1, head_dim, 32, precision)));
        check_attention(&[Layer { is_latent: true, ..Layer::new(8, 1, 576, 32, precision) }]);
    }
}

/// Checks that each layer matches the CPU, and has the same bits for a row alone as in a batch.
fn check_attention(layers: &[Layer]) {
    let Some(mut kernels) = gpu() else { return };
    for layer in layers {
        let found = layer.run(&mut *kernels, 5);
        let off = distance(&found, &layer.run(&mut oracle(), 5));
        // A one-ulp difference may change how a key is rounded.
        assert!(off < if layer.shape.precision == KvPrecision::F32 { 5e-6 } else { 3e-4 }, "{layer:?}: off by {off}");
        check(&layer.run(&mut *kernels, 1), &found, "rows alone");
    }
}

#[test]
fn elementwise_operations_and_norms_of_heads_match_the_cpu() {
    let Some(mut kernels) = gpu() else { return };
    let (mut rng, n, width) = (rng(32), 3, 192);
    let ([x, gate], norm) = ([(); 2].map(|()| rows(n, width, &mut rng)), rows(1, 64, &mut rng));
    let outputs = |kernels: &mut dyn DynKernels| {
        let [x, gate] = [&x, &gate].map(|values| kernels.upload(values.clone(), width));
        let norms = [&norm[..], &norm[..24]].map(|norm| kernels.vector(norm.to_vec()));
        [
            kernels.columns(&x, 48, 20, 24),
            kernels.sigmoid_gate(x.clone(), &gate),
            kernels.gelu_gate(x.clone(), &gate),
            kernels.elementwise(x.clone(), Elementwise::Scale(0.3)),
            kernels.elementwise(x.clone(), Elementwise::Softcap(2.5)),
            kernels.rms_norm(&x, &norms[0], 1e-6),
            kernels.rms_norm(&x, &norms[1], 1e-6),
            kernels.group_norm(&x, &kernels.vector(norm.repeat(3)), 96, 1e-6),
            kernels.elementwise(x.clone(), Elementwise::ScaledSilu(0.25)),
            kernels.read_streams(&x, &gate, Streams::Gated(3)),
            kernels.layer_norm(&x, &kernels.vector(norm.repeat(3)), &kernels.vector(norm[..24].repeat(8)), 0.1),
            kernels.join_columns([32, 200, 56].map(|width| rows_at(kernels, &[0, 1, 2], width, width as u64))),
        ]
    };
    let mut cpu = oracle();
    for (index, (rows, expected)) in outputs(&mut *kernels).into_iter().zip(outputs(&mut cpu)).enumerate() {
        assert_eq!(rows.dims(), expected.dims());
        let (found, weight) = (kernels.download(rows.clone()), weight(Precision::Q8, 5, rows.dims()[1], &mut rng));
        let off = distance(&found, &DynKernels::download(&cpu, expected));
        assert!(off < 1e-6, "operation {index}: off by {off}");
        // The int8 form that an operation appends must match its floats.
        let product = kernels.linear(&rows, &kernels.matrix(weight.clone()), None);
        check(&kernels.download(product), &linear(&mut *kernels, &found, &weight), "a product");
    }
    let extremes = kernels.upload(vec![1e30, -1e30, f32::INFINITY, f32::NAN], 4);
    let capped = kernels.elementwise(extremes, Elementwise::Softcap(30.0));
    let capped = kernels.download(capped);
    assert!(capped[..2] == [30.0, -30.0] && capped[2..].iter().all(|value| value.is_nan()), "{capped:?}");
}
