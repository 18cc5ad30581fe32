//! Roofline benchmark of the CPU kernels against this machine's memory bandwidth and peak arithmetic rate.
//!
//! Weights, keys and values are synthetic, and rotate through a buffer larger than the CPU caches. Both limits are
//! measured again before every kernel sample, so background load slows all three alike. No model is needed.

use std::{
    hint::black_box,
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use coel_weights::{
    isa::Isa,
    matrix::{DType, Matrix},
    memory::WeightBytes,
    slices::{Precision, Slice, Sliced, Weight},
};
use serde::Serialize;

use super::{
    attention::attention,
    feed_forward::{self, experts},
    isa::fetch,
    kv_cache::{CpuCache, Half},
    stripe::STREAMS,
    threads::Pool,
};
use crate::{
    ExpertWork, Gated,
    kv::{CacheShape, KvPrecision, Span},
};

mod ports;

/// Rows per expert: single decode, batched decode, prefill, and prefill of a shared expert.
const EXPERT_ROWS: [usize; 4] = [1, 4, 16, 256];
/// Query rows for decode and for prefill.
const ATTENTION_ROWS: [usize; 2] = [1, 48];
const HEAD_DIM: usize = 128;
const PAGE_TOKENS: usize = 32;

/// The benchmark's shapes and sample length.
#[derive(Clone, Copy, Debug)]
pub struct KernelBench {
    hidden_size: usize,
    intermediate_size: usize,
    context: usize,
    /// Working set size.
    bytes: usize,
    /// Minimum duration of a sample.
    sample: Duration,
}

/// One kernel's median throughput, in GB/s and 10^9 multiply-adds per second.
#[derive(Clone, Debug, Serialize)]
pub struct KernelFigures {
    pub kernel: String,
    pub isa: &'static str,
    pub rows: usize,
    pub gb_s: f64,
    /// Bandwidth of plain reads.
    pub memory_gb_s: f64,
    pub gmac_s: f64,
    /// Peak rate of the kernel's multiply-add instructions in isolation. `None` for portable code.
    pub ports_gmac_s: Option<f64>,
}

/// One call of a kernel.
struct Call {
    kernel: String,
    rows: usize,
    /// Selects the instructions whose peak rate the kernel is compared with.
    arithmetic: Precision,
    bytes: usize,
    macs: usize,
}

impl KernelBench {
    /// The shapes of Qwen1.5-MoE-A2.7B. It takes about 1 GiB.
    pub const DEFAULT: Self = Self {
        hidden_size: 2048,
        intermediate_size: 1408,
        context: 1024,
        bytes: 512 << 20,
        sample: Duration::from_millis(15),
    };

    /// Measures every instruction set that this machine supports. Portable code is measured only if there is no other.
    pub fn run(self, threads: usize, rounds: usize) -> Vec<KernelFigures> {
        // Nonzero, because untouched pages read faster than real weights.
        let memory = vec![0x3c; self.bytes].into();
        let mut run = Run { bench: self, pool: Pool::new(threads), memory, rounds, figures: Vec::new() };
        Precision::ALL.into_iter().for_each(|precision| run.experts(precision));
        KvPrecision::ALL.into_iter().for_each(|precision| run.attention(precision));
        run.figures
    }
}

struct Run {
    bench: KernelBench,
    pool: Pool,
    memory: WeightBytes,
    rounds: usize,
    figures: Vec<KernelFigures>,
}

impl Run {
    /// As many experts as fit in the working set, stored back to back in it.
    fn synthetic_experts(&self, precision: Precision) -> Vec<Gated<Weight>> {
        let KernelBench { hidden_size: d, intermediate_size: width, .. } = self.bench;
        // The matrices start at the first cache line boundary. `take` returns `None` once the memory is used up.
        let mut end = self.memory.as_slice().as_ptr().align_offset(64);
        let mut take = |bytes: usize| {
            end += bytes;
            self.memory.slice(end - bytes..end)
        };
        let mut matrix = |rows: usize, cols: usize| {
            let bytes = |slice: Slice| slice.shape(rows, cols).iter().product();
            let refine = if precision == Precision::Q8 { Some(take(bytes(Slice::Refine))?) } else { None };
            match precision {
                Precision::Exact => Matrix::new(take(2 * rows * cols)?, DType::BF16, rows, cols).map(Weight::Exact),
                _ => Sliced::new(rows, cols, take(bytes(Slice::Base))?, refine).map(Weight::Sliced),
            }
        };
        let expert = || Some(Gated { gate: matrix(width, d)?, up: matrix(width, d)?, down: matrix(d, width)? });
        std::iter::from_fn(expert).collect()
    }

    fn experts(&mut self, precision: Precision) {
        let KernelBench { hidden_size: d, intermediate_size: width, .. } = self.bench;
        let all = self.synthetic_experts(precision);
        let bytes = 3 * all[0].gate.bytes();
        let mut scratch = feed_forward::Scratch::default();
        for rows in EXPERT_ROWS {
            let x = vec![0.5; rows * d];
            let row_indices = Vec::from_iter(0..rows as u32);
            let kernel = format!("expert {precision}");
            let macs = 3 * rows * d * width;
            self.measure(Call { kernel, rows, arithmetic: precision, bytes, macs }, |pool, isa, turn| {
                let work = [ExpertWork { expert: &all[turn % all.len()], rows: &row_indices }];
                experts(pool, isa, &mut scratch, &x, &work, &[])
            });
        }
    }

    fn attention(&mut self, precision: KvPrecision) {
        let KernelBench { hidden_size: d, context, .. } = self.bench;
        let heads = d / HEAD_DIM;
        let pages = context / PAGE_TOKENS;
        let bytes = 2 * context * heads * precision.row_bytes(HEAD_DIM);
        let layers = self.bench.bytes / 2 / bytes;
        let page_tokens = PAGE_TOKENS;
        let head_dim = HEAD_DIM;
        let mut cache =
            CpuCache::new(CacheShape { layers, pages, page_tokens, heads, kv_heads: heads, head_dim, precision });
        let pages = Vec::from_iter(0..pages as u32);
        let x = vec![0.5; context * d];
        let mut scratch = Vec::new();
        let last_rows = |rows| [Span { rows, past: context - rows, pages: &pages }];
        for layer in 0..layers {
            cache.store(layer, Half::Keys, &last_rows(context), &x);
            cache.store(layer, Half::Values, &last_rows(context), &x);
        }
        for rows in ATTENTION_ROWS {
            let kernel = format!("attention {precision}");
            // Each row multiplies the keys and the values of the positions that it sees, which are
            // `context - (rows - 1) / 2` on average.
            let macs = rows * (2 * context - rows + 1) * d;
            self.measure(Call { kernel, rows, arithmetic: Precision::Exact, bytes, macs }, |pool, isa, turn| {
                attention(pool, isa, &mut scratch, &x[..rows * d], &cache, turn % layers, None, &last_rows(rows))
            });
        }
    }

    /// `kernel` receives the call index, which it uses to rotate through the working set.
    fn measure(&mut self, call: Call, mut kernel: impl FnMut(&mut Pool, Isa, usize) -> Vec<f32>) {
        let sets = Isa::available();
        let pool = &mut self.pool;
        let sample = self.bench.sample;
        // The first set is portable code.
        let measured = if sets.len() > 1 { &sets[1..] } else { &sets[..] };
        for &isa in measured {
            let mut memory_rates = Vec::new();
            let mut port_rates = Vec::new();
            let mut call_rates = Vec::new();
            for _ in 0..self.rounds.max(1) {
                memory_rates.push(rate(sample, |_| read(pool, self.memory.as_slice())));
                port_rates.push(rate(sample, |_| saturate(pool, isa, call.arithmetic)));
                call_rates.push(rate(sample, |turn| {
                    black_box(kernel(pool, isa, turn));
                    1
                }));
            }
            let memory_gb_s = median(memory_rates) / 1e9;
            let ports_gmac_s = median(port_rates) / 1e9;
            let gigacalls_s = median(call_rates) / 1e9;
            self.figures.push(KernelFigures {
                kernel: call.kernel.clone(),
                isa: isa.name(),
                rows: call.rows,
                gb_s: gigacalls_s * call.bytes as f64,
                memory_gb_s,
                gmac_s: gigacalls_s * call.macs as f64,
                ports_gmac_s: (ports_gmac_s > 0.0).then_some(ports_gmac_s),
            });
        }
    }
}

fn median(mut rates: Vec<f64>) -> f64 {
    rates.sort_by(f64::total_cmp);
    rates[rates.len() / 2]
}

/// Repeats `work` for at least `time`, and returns the sum of its results per second.
fn rate(time: Duration, mut work: impl FnMut(usize) -> usize) -> f64 {
    let began = Instant::now();
    let done: usize = (0..).take_while(|turn| *turn == 0 || began.elapsed() < time).map(&mut work).sum();
    done as f64 / began.elapsed().as_secs_f64()
}

/// Reads one byte of every cache line, in [`STREAMS`] sequential streams per thread. Returns the total size of those
/// lines.
fn read(pool: &mut Pool, memory: &[u8]) -> usize {
    const PIECE: usize = 1 << 16;
    const AHEAD: usize = 1024;
    let pieces = memory.as_chunks::<PIECE>().0;
    let stream_pieces = pieces.len() / STREAMS;
    pool.each(stream_pieces, 1, |_, piece| {
        let streams: [_; STREAMS] = std::array::from_fn(|stream| &pieces[stream * stream_pieces + piece]);
        let mut all = 0;
        for at in (0..PIECE).step_by(64) {
            for stream in streams {
                fetch(stream.as_ptr().wrapping_add(at + AHEAD));
                all ^= stream[at];
            }
        }
        black_box(all);
    });
    STREAMS * stream_pieces * PIECE
}

/// [`ports::saturate`] on all threads.
fn saturate(pool: &mut Pool, isa: Isa, precision: Precision) -> usize {
    let macs = AtomicUsize::new(0);
    pool.each(4 * pool.threads(), 1, |_, _| _ = macs.fetch_add(ports::saturate(isa, precision), Ordering::Relaxed));
    macs.into_inner()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kernel_reports_both_roofline_limits_and_bits_per_weight() {
        let small = KernelBench {
            hidden_size: 128,
            intermediate_size: 32,
            context: 64,
            bytes: 1 << 18,
            sample: Duration::ZERO,
        };
        let mut figures = small.run(1, 1);
        figures.retain(|figures| figures.isa == Isa::best().name());
        assert_eq!(figures.len(), 18);
        for one in &figures {
            assert!(one.memory_gb_s.is_normal() && one.gmac_s.is_normal(), "{one:?}");
            assert_eq!(one.ports_gmac_s.is_none(), one.isa == "portable");
        }
        for (kernel, rows, bits) in [("expert q4", 1, 4.5), ("expert q8", 16, 8.5), ("attention f16", 1, 16.0)] {
            let one = figures.iter().find(|one| one.kernel == kernel && one.rows == rows).unwrap();
            assert!((8.0 * one.gb_s / one.gmac_s * rows as f64 - bits).abs() < 1e-9, "{one:?}");
        }
    }
}
