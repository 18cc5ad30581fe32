//! The forward pass on the CPU. `definition` has the same mathematics without chunks, buffers and threads.
//!
//! A layer makes two passes over a batch's chunks: one projects queries, keys and values, and the other computes
//! attention and the MLP. Memory is therefore linear in the number of rows.

use coel_kernels::{angles::Angles, cpu::lanes::LANES};
use coel_weights::{error::LoadError, tensors::Tensors};

use crate::{
    cpu::{Attention, CHUNK_ROWS, Cpu, GROUP_ROWS, Strips, activate, add, rotate},
    layer::{BlockNorms, Layer, Names},
    spec::Spec,
};

/// Called between steps, while the other threads are idle. It may block to pause the pass, or return false to cancel.
pub type Proceed<'a> = &'a mut dyn FnMut() -> bool;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the encoding was cancelled")]
pub struct Cancelled;

/// Concatenated sequences, without padding.
#[derive(Clone, Copy)]
pub struct Batch<'a> {
    /// `[sum of lengths, width]`
    pub rows: &'a [f32],
    pub lengths: &'a [usize],
    /// `head_size / 2` angles for each row, if the spec has a rotary embedding.
    pub angles: Option<&'a Angles>,
    /// The layers whose outputs are also returned.
    pub taps: &'a [usize],
}

/// The outputs of the last layer and of each tap, shaped like the input. No final norm is applied.
#[derive(Debug)]
pub struct Encoded {
    pub rows: Vec<f32>,
    pub taps: Vec<Vec<f32>>,
}

pub struct Encoder {
    spec: Spec,
    layers: Vec<Layer>,
}

/// Intermediate results for one chunk.
#[derive(Default)]
struct Buffers {
    /// A block's normalized input, and later its output.
    block: Strips,
    up: Strips,
    hidden: Strips,
}

impl Spec {
    /// Peak memory of a forward pass over `rows` rows, with its input, angles and output, but without taps.
    pub fn scratch_bytes(&self, rows: usize) -> u64 {
        let [q, k, v] = self.qkv_widths();
        let rows = (rows as u64).saturating_add(LANES as u64);
        let per_row = 3 * self.width + q + k + v + 3 * self.head_size + LANES;
        // A quantized matrix copies its input twice: row-major, and as int8 with scales.
        let copies = 2 * self.width.max(q).max(self.mlp_width);
        let per_chunk_row = self.width + (1 + usize::from(self.gated)) * self.mlp_width + copies;
        rows.saturating_mul(4 * per_row as u64).saturating_add(rows.min(CHUNK_ROWS as u64) * 4 * per_chunk_row as u64)
    }
}

impl Encoder {
    /// Checks the spec and every tensor's shape. It reads no matrix.
    pub fn load(spec: &Spec, tensors: &Tensors, names: Names<'_>) -> Result<Self, LoadError> {
        Ok(Self { spec: *spec, layers: Layer::load_all(spec, tensors, names)? })
    }

    /// # Panics
    /// If the shapes in `batch` disagree with each other or with the spec.
    pub fn forward(&self, cpu: &mut Cpu, batch: Batch<'_>, proceed: Proceed<'_>) -> Result<Encoded, Cancelled> {
        let spec = &self.spec;
        let row_count = batch.lengths.iter().sum::<usize>();
        let half = spec.head_size / 2;
        assert!(batch.rows.len() == row_count * spec.width && batch.taps.iter().all(|tap| *tap < spec.layers));
        assert_eq!(batch.angles.map(|angles| angles.cos().len()), (spec.rotary_blocks > 0).then_some(row_count * half));
        let mut check_proceed = || if proceed() { Ok(()) } else { Err(Cancelled) };

        // Spread the rows evenly over as few chunks as possible.
        let chunk_count = row_count.max(1).div_ceil(CHUNK_ROWS);
        let chunk_rows = row_count.max(1).div_ceil(chunk_count).next_multiple_of(GROUP_ROWS);
        let split = |rows: &[f32], width: usize| -> Vec<_> {
            rows.chunks(chunk_rows * width).map(|rows| Strips::from_rows(rows, width)).collect()
        };
        let join = |chunks: &[Strips]| {
            let mut rows = vec![0.0; batch.rows.len()];
            rows.chunks_mut(chunk_rows * spec.width).zip(chunks).for_each(|(rows, chunk)| chunk.write_rows(rows));
            rows
        };
        let mut x = split(batch.rows, spec.width);
        let angle_tables = batch.angles.map(|angles| [angles.cos(), angles.sin()].map(|table| split(table, half)));
        let [mut q, mut k, mut v] = [(); 3].map(|()| vec![Strips::default(); x.len()]);
        let mut buffers = Buffers::default();
        let mut taps = vec![Vec::new(); batch.taps.len()];

        for (index, layer) in self.layers.iter().enumerate() {
            for (chunk, x) in x.iter().enumerate() {
                check_proceed()?;
                let input = block_input(cpu, &layer.attention_norms, x, &mut buffers.block);
                let angles = angle_tables.as_ref().map(|[cos, sin]| [&cos[chunk], &sin[chunk]]);
                self.project(cpu, layer, input, angles, [&mut q[chunk], &mut k[chunk], &mut v[chunk]]);
            }
            let attention = Attention::new(spec, batch.lengths, &k, &v);
            for (chunk, (x, q)) in x.iter_mut().zip(&mut q).enumerate() {
                attention.attend(cpu, chunk * chunk_rows, q, &mut check_proceed)?;
                layer.output.project(cpu, q, &mut buffers.block, &|_, _, _| ());
                add_block_output(cpu, &layer.attention_norms, x, &mut buffers.block);
                check_proceed()?;
                self.mlp(cpu, layer, x, &mut buffers);
            }
            for (rows, tap) in taps.iter_mut().zip(batch.taps) {
                if *tap == index {
                    *rows = join(&x);
                }
            }
        }
        Ok(Encoded { rows: join(&x), taps })
    }

    /// Computes a chunk's queries, keys and values.
    fn project(&self, cpu: &mut Cpu, layer: &Layer, x: &Strips, angles: Option<[&Strips; 2]>, qkv: [&mut Strips; 3]) {
        let simd = cpu.simd;
        // Queries and keys are rotated, but values are not.
        for (index, (out, angles)) in qkv.into_iter().zip([angles, angles, None]).enumerate() {
            layer.qkv[index].project(cpu, x, out, &|_, _, _| ());
            cpu.each(out.iter_mut().enumerate(), |(at, strip), _| {
                if let Some(norm) = &layer.head_norms[index] {
                    norm.normalize(simd, strip);
                }
                if let Some([cos, sin]) = angles {
                    rotate(simd, strip, cos.strip(at), sin.strip(at), self.spec.rotary_blocks);
                }
            });
        }
    }

    fn mlp(&self, cpu: &mut Cpu, layer: &Layer, x: &mut Strips, Buffers { block, up, hidden }: &mut Buffers) {
        let simd = cpu.simd;
        let input = block_input(cpu, &layer.mlp_norms, x, block);
        if self.spec.gated {
            layer.up.project(cpu, input, up, &|_, _, _| ());
        }
        // The activation applies to the gate, which is then multiplied by `up`. Without a gate, it applies to up.
        let activated = layer.gate.as_ref().unwrap_or(&layer.up);
        activated.project(cpu, input, hidden, &|strip, column, lines| {
            activate(simd, self.spec.activation, lines, self.spec.gated.then(|| &up.strip(strip)[column..]));
        });
        layer.down.project(cpu, hidden, block, &|_, _, _| ());
        add_block_output(cpu, &layer.mlp_norms, x, block);
    }
}

/// Returns `x`, or its normalized copy in `buffer`.
fn block_input<'a>(cpu: &mut Cpu, norms: &BlockNorms, x: &'a Strips, buffer: &'a mut Strips) -> &'a Strips {
    let Some(norm) = &norms.input else { return x };
    let simd = cpu.simd;
    buffer.reshape(x.rows(), norm.weight.len());
    cpu.each(buffer.iter_mut().zip(x.iter()), |(strip, x), _| {
        strip.copy_from_slice(x);
        norm.normalize(simd, strip);
    });
    buffer
}

fn add_block_output(cpu: &mut Cpu, norms: &BlockNorms, x: &mut Strips, output: &mut Strips) {
    let simd = cpu.simd;
    cpu.each(x.iter_mut().zip(output.iter_mut()), |(x, output), _| {
        if let Some(norm) = &norms.output {
            norm.normalize(simd, output);
        }
        add(simd, x, output);
        if let Some(norm) = &norms.sum {
            norm.normalize(simd, x);
        }
    });
}
