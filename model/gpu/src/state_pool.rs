//! The state of recurrent layers on the device, and the launches that advance it.

use coel_kernels::recurrent::{DeltaNet, DeltaShape, Rule, StateShape, StateSpan};
use cubecl::{CubeCount, Runtime};

use crate::{
    device::{delta, product::NONE},
    launch::{RatesArg, launch},
    matrix::GpuVector,
    queue::{Queue, Words},
};

/// One buffer of slots per layer, allocated up front.
#[derive(Debug)]
pub(crate) struct StatePool {
    shape: StateShape,
    layers: Vec<Words>,
}

/// A recurrence whose outputs still need their gate and norm.
pub(crate) struct Advanced<'a> {
    pub(crate) outputs: Words,
    /// The convolution's input, the table of its rows, and the layer's slots.
    pub(crate) unconvolved: Words,
    pub(crate) rows: Words,
    pub(crate) pool: &'a Words,
    /// The convolution's taps if [`delta::gated_norm`] must still move its window, or else zero.
    pub(crate) pending_taps: usize,
}

fn slot_values(shape: DeltaShape) -> usize {
    shape.window_values() + shape.matrix_values()
}

/// The two tables that [`delta`] reads. The first has, for each row, its position in its span and the offsets of the
/// slots to read and to write. The second has the first and the last row of each span.
fn tables(spans: &[StateSpan], shape: StateShape) -> [Vec<u32>; 2] {
    let slot_offset = |slot: u32| {
        assert!((slot as usize) < shape.slots, "slot {slot} is outside a pool of {}", shape.slots);
        (slot as usize * slot_values(shape.delta)) as u32
    };
    let mut rows = Vec::new();
    let mut bounds = Vec::new();
    let mut first = 0;
    for span in spans {
        assert!(span.rows > 0);
        let last = span.rows as u32 - 1;
        let read = span.read.map_or(NONE, slot_offset);
        let write = slot_offset(span.write);
        for position in 0..=last {
            // Only the span's last row writes its state.
            let row_write = if position == last { write } else { NONE };
            rows.extend([position, read, row_write]);
        }
        bounds.extend([first, first + last]);
        first += last + 1;
    }
    [rows, bounds]
}

fn rates<'a>(a: &'a Words, b: &'a Words, weights: &DeltaNet<'a, GpuVector>) -> RatesArg<'a> {
    RatesArg { a: a.arg(), b: b.arg(), decay: weights.decay.words.arg(), step_bias: weights.step_bias.words.arg() }
}

/// The decay factors of [`Rule::ChannelDelta`], in the shape of their projection `a`.
fn channel_decay<R: Runtime>(
    queue: &Queue<R>,
    a: &Words,
    weights: &DeltaNet<'_, GpuVector>,
    lower_bound: Option<f32>,
) -> Words {
    let width = weights.step_bias.values.len();
    let out = queue.empty(a.len());
    let key_dim = width / weights.decay.values.len();
    // SAFETY: the caller has checked that `a` and the bias have `key_dim` columns for each head.
    unsafe {
        launch!(
            delta::channel_decay::ChannelDecay,
            queue,
            CubeCount::new_2d(width.div_ceil(delta::THREADS) as u32, (a.len() / width) as u32),
            delta::THREADS,
            [rates(a, a, weights), out.arg(), width as u32, key_dim as u32, lower_bound.unwrap_or_default()],
            [lower_bound.is_some()]
        );
    }
    out
}

/// The kernel arguments that depend on the [`Rule`].
struct RuleInputs<'a> {
    /// The rule's code in [`delta`].
    rule: u32,
    /// The decay factors of Kimi delta attention, which take the place of the projection `a`.
    decay_factors: Option<Words>,
    /// The projection `b`. Mamba-2 does not use it, and passes its skip weights instead.
    b: &'a Words,
    /// The bias of the convolution.
    bias: Option<&'a GpuVector>,
}

impl<'a> RuleInputs<'a> {
    fn new<R: Runtime>(
        queue: &Queue<R>,
        shape: DeltaShape,
        a: &Words,
        b: &'a Words,
        weights: &DeltaNet<'a, GpuVector>,
    ) -> Self {
        match weights.rule {
            Rule::Delta => Self { rule: delta::DELTA, decay_factors: None, b, bias: None },
            Rule::ChannelDelta { lower_bound } => {
                let decay_factors = Some(channel_decay(queue, a, weights, lower_bound));
                Self { rule: delta::CHANNEL_DELTA, decay_factors, b, bias: None }
            }
            Rule::StateSpace { convolution_bias, skip } => {
                assert_eq!([convolution_bias.values.len(), skip.values.len()], [shape.channels(), shape.value_heads]);
                Self { rule: delta::STATE_SPACE, decay_factors: None, b: &skip.words, bias: Some(convolution_bias) }
            }
        }
    }
}

impl StatePool {
    pub(crate) fn new<R: Runtime>(queue: &Queue<R>, shape: StateShape) -> Self {
        let words = shape.slots * slot_values(shape.delta);
        assert!(words < NONE as usize, "kernels count words in 32 bits");
        Self { shape, layers: (0..shape.layers).map(|_| queue.reserve(words)).collect() }
    }

    pub(crate) fn shape(&self) -> DeltaShape {
        self.shape.delta
    }

    /// The only buffer of `layer`, and the words that a slot takes in it.
    pub(crate) fn buffers(&self, layer: usize) -> (&[Words], usize) {
        (&self.layers[layer..=layer], slot_values(self.shape.delta))
    }

    /// Advances the state of `spans` in `layer`.
    pub(crate) fn advance<R: Runtime>(
        &self,
        queue: &Queue<R>,
        layer: usize,
        spans: &[StateSpan],
        [qkv, b, a]: [Words; 3],
        weights: &DeltaNet<'_, GpuVector>,
        shuffles: bool,
    ) -> Advanced<'_> {
        let shape = self.shape.delta;
        let DeltaShape { key_heads, value_heads, key_dim, value_dim, taps, .. } = shape;
        let n = spans.iter().map(|span| span.rows).sum::<usize>();
        let channels = shape.channels();
        assert_eq!([qkv.len(), b.len()], [n * channels, n * value_heads]);
        assert_eq!([weights.convolution.values.len(), weights.decay.values.len()], [taps * channels, value_heads]);
        let decays_per_head = if matches!(weights.rule, Rule::ChannelDelta { .. }) { key_dim } else { 1 };
        let decays = value_heads * decays_per_head;
        assert_eq!([a.len(), weights.step_bias.values.len()], [n * decays, decays]);
        let RuleInputs { rule, decay_factors, b, bias } = RuleInputs::new(queue, shape, &a, &b, weights);
        let [rows, bounds] = tables(spans, self.shape);
        let [rows, bounds] = queue.tables([&rows, &bounds]);
        let pool = &self.layers[layer];
        // With more rows, the work that each cube would repeat costs more than a launch.
        let pending_taps = if n == 1 && rule != delta::STATE_SPACE { taps } else { 0 };
        let convolved = (pending_taps == 0).then(|| queue.empty(qkv.len()));
        let outputs = queue.empty(n * value_heads * value_dim);
        let division = delta::Division::new(key_dim);
        let head_cubes = value_dim.div_ceil(division.columns());
        // SAFETY: all lengths and slots were checked above. The placeholder for a missing bias is not read.
        unsafe {
            if let Some(convolved) = &convolved {
                launch!(
                    delta::convolve::Convolve,
                    queue,
                    CubeCount::new_2d(channels.div_ceil(delta::THREADS) as u32, n as u32),
                    delta::THREADS,
                    [
                        qkv.arg(),
                        weights.convolution.words.arg(),
                        bias.unwrap_or(weights.convolution).words.arg(),
                        rows.arg(),
                        pool.arg(),
                        convolved.arg(),
                        channels as u32
                    ],
                    [taps, bias.is_some()]
                );
            }
            launch!(
                delta::delta_rule::DeltaRule,
                queue,
                CubeCount::Static(head_cubes as u32, value_heads as u32, spans.len() as u32),
                delta::THREADS,
                [
                    convolved.as_ref().unwrap_or(&qkv).arg(),
                    weights.convolution.words.arg(),
                    rates(decay_factors.as_ref().unwrap_or(&a), b, weights),
                    rows.arg(),
                    bounds.arg(),
                    pool.arg(),
                    outputs.arg(),
                    shape.window_values() as u32,
                    key_heads as u32,
                    value_dim as u32,
                    u32::from(weights.tiled)
                ],
                [rule, division, shuffles, pending_taps]
            );
        }
        Advanced { outputs, unconvolved: qkv, rows, pool, pending_taps }
    }
}
