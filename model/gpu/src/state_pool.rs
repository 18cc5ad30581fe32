//! The recurrent state of gated DeltaNet layers on the device, and the three launches that advance it.

use coel_kernels::recurrent::{DeltaNet, DeltaShape, StateShape, StateSpan};
use cubecl::{CubeCount, Runtime};

use crate::{
    device::{
        delta::{self, RatesLaunch},
        product::NONE,
        quantize,
    },
    launch::launch,
    matrix::GpuVector,
    queue::{Memo, Queue, Words, cubes},
};

/// One buffer of slots per layer, allocated up front.
#[derive(Debug)]
pub(crate) struct StatePool {
    shape: StateShape,
    layers: Vec<Words>,
    /// The [`tables`] of the latest batch, shared by all layers.
    tables: Memo<[Vec<u32>; 2], [Words; 2]>,
}

fn slot_values(shape: DeltaShape) -> usize {
    shape.window_values() + shape.matrix_values()
}

/// The entries of rows and of spans, as [`delta`] reads them.
fn tables(spans: &[StateSpan], shape: StateShape) -> [Vec<u32>; 2] {
    let start = |slot: u32| {
        assert!((slot as usize) < shape.slots, "slot {slot} is outside a pool of {}", shape.slots);
        (slot as usize * slot_values(shape.delta)) as u32
    };
    let (mut rows, mut bounds, mut first) = (Vec::new(), Vec::new(), 0);
    for span in spans {
        assert!(span.rows > 0 && span.read != Some(span.write));
        let (last, read, write) = (span.rows as u32 - 1, span.read.map_or(NONE, start), start(span.write));
        rows.extend((0..=last).flat_map(|position| [position, read, if position == last { write } else { NONE }]));
        bounds.extend([first, first + last]);
        first += last + 1;
    }
    [rows, bounds]
}

impl StatePool {
    pub(crate) fn new<R: Runtime>(queue: &Queue<R>, shape: StateShape) -> Self {
        let words = shape.slots * slot_values(shape.delta);
        assert!(words < NONE as usize, "kernels count words in 32 bits");
        Self { shape, layers: (0..shape.layers).map(|_| queue.reserve(words)).collect(), tables: Memo::default() }
    }

    /// The only buffer of `layer`, and the words that a slot takes in it.
    pub(crate) fn buffers(&self, layer: usize) -> (&[Words], usize) {
        (&self.layers[layer..=layer], slot_values(self.shape.delta))
    }

    /// Advances the state of `spans` in `layer`, and writes the gated, normed outputs to `out` as f32 and int8.
    pub(crate) fn advance<R: Runtime>(
        &mut self,
        queue: &Queue<R>,
        layer: usize,
        spans: &[StateSpan],
        [qkv, z, b, a]: [Words; 4],
        weights: DeltaNet<'_, GpuVector>,
        (out, int8_at): &(Words, u32),
    ) {
        let shape = self.shape.delta;
        let DeltaShape { key_heads, value_heads, key_dim, value_dim, taps, .. } = shape;
        let (n, channels) = (spans.iter().map(|span| span.rows).sum::<usize>(), shape.channels());
        let widths = [channels, value_heads * value_dim, value_heads, value_heads];
        assert_eq!([&qkv, &z, &b, &a].map(Words::len), widths.map(|width| n * width));
        let lengths = weights.vectors().map(|vector| vector.values.len());
        assert_eq!(lengths, [taps * channels, value_heads, value_heads, value_dim]);
        let tables = self.tables.get(tables(spans, self.shape), |[rows, bounds]| queue.upload_all([rows, bounds]));
        let ([rows, bounds], pool) = (&*tables, &self.layers[layer]);
        let (convolved, outputs) = (queue.empty(qkv.len()), queue.empty(z.len()));
        // SAFETY: all lengths and slots were checked above.
        unsafe {
            launch!(
                delta::convolve::Convolve,
                queue,
                CubeCount::new_2d(channels.div_ceil(delta::THREADS) as u32, n as u32),
                delta::THREADS,
                [
                    qkv.arg(),
                    weights.convolution.words.arg(),
                    rows.arg(),
                    pool.arg(),
                    convolved.arg(),
                    channels as u32,
                    taps as u32
                ]
            );
            launch!(
                delta::delta_rule::DeltaRule,
                queue,
                CubeCount::Static(value_dim.div_ceil(delta::THREADS) as u32, value_heads as u32, spans.len() as u32),
                delta::THREADS,
                [
                    convolved.arg(),
                    RatesLaunch::new(a.arg(), b.arg(), weights.decay.words.arg(), weights.step_bias.words.arg()),
                    rows.arg(),
                    bounds.arg(),
                    pool.arg(),
                    outputs.arg(),
                    shape.window_values() as u32,
                    key_heads as u32,
                    value_dim as u32,
                    u32::from(weights.tiled)
                ],
                [key_dim]
            );
            launch!(
                delta::gated_norm::GatedNorm,
                queue,
                cubes(z.len().div_ceil(quantize::THREADS)),
                quantize::THREADS,
                [
                    outputs.arg(),
                    z.arg(),
                    weights.norm.words.arg(),
                    out.arg(),
                    *int8_at,
                    z.len() as u32,
                    value_dim as u32,
                    weights.eps
                ],
                [weights.sigmoid_gate]
            );
        }
    }
}
