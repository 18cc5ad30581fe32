//! Mock kernels that simulate a machine of a given speed.
//!
//! An operation sleeps for the time that its bytes and FLOPs would take, so many nodes on a few cores can each have
//! their own speed. Outputs are meaningless hashes of the inputs. As with the tuned kernels, a row's output depends on
//! that row alone, so completions are the same whichever node computes them.

use std::{
    thread,
    time::{Duration, Instant},
};

use coel_os::clock::{set_timer_slack, thread_cpu_time};
use coel_weights::slices::Weight;

use crate::{
    ExpertWork, Kernels, Rows,
    angles::{Angles, Rotary},
    attention::Attend,
    cpu::CpuKernels,
    groups::{Groups, Pooling},
    kv::{CacheShape, Span},
    low_rank::GatedPairs,
    recurrent::{DeltaNet, StateShape, StateSpan},
    rotation::Rotation,
    streams::{StreamGates, Streams},
};

/// Linear layers up to this size are really computed, because a sleep cannot be that short. The device self-test relies
/// on this.
const COMPUTED_BYTES: usize = 4096;
/// The most that one sleep is shortened to compensate for earlier oversleeping and real CPU time. A larger lag means
/// that the CPUs are busy, and operations must not appear instantaneous.
const COMPENSATION_MAX: Duration = Duration::from_micros(200);

/// A simulated machine with a fixed memory bandwidth and FLOP rate.
#[derive(Debug)]
pub struct EmulatedKernels {
    /// Stores the tensors and computes the small operations.
    cpu: CpuKernels,
    bytes_per_s: f64,
    flop_per_s: f64,
    /// Accumulated oversleep, which is deducted from later sleeps.
    late: Duration,
    /// The thread's CPU time at the end of the last operation.
    last_cpu_time: Duration,
}

/// The start of an operation.
struct OperationStart {
    at: Instant,
    /// CPU time used since the previous operation, by norms, attention and the node's own work. It counts towards the
    /// simulated time.
    cpu_time_used: Duration,
}

impl EmulatedKernels {
    /// Must be called on the compute thread.
    pub fn new(bytes_per_s: f64, flop_per_s: f64) -> Self {
        // With the default timer slack, the thread may be woken 50 µs late.
        set_timer_slack(Duration::from_nanos(1));
        Self {
            cpu: CpuKernels::default(),
            bytes_per_s,
            flop_per_s,
            late: Duration::ZERO,
            last_cpu_time: thread_cpu_time(),
        }
    }

    fn begin(&self) -> OperationStart {
        OperationStart { at: Instant::now(), cpu_time_used: thread_cpu_time().saturating_sub(self.last_cpu_time) }
    }

    /// Sleeps until the operation's simulated duration has passed.
    fn finish(&mut self, begun: &OperationStart, bytes: usize, flop: usize) {
        let memory_s = bytes as f64 / self.bytes_per_s;
        let compute_s = flop as f64 / self.flop_per_s;
        let duration = Duration::from_secs_f64(memory_s.max(compute_s));
        // Time that has already passed without being simulated shortens this sleep.
        let owed = (self.late + begun.cpu_time_used).min(COMPENSATION_MAX);
        let deducted = owed.min(duration);
        let ends = begun.at + (duration - deducted);
        thread::sleep(ends.saturating_duration_since(Instant::now()));
        self.late = owed - deducted + ends.elapsed();
        self.last_cpu_time = thread_cpu_time();
    }
}

/// A hash of a row's bits.
fn hash(row: &[f32]) -> u64 {
    row.iter().fold(0x9e37_79b9_7f4a_7c15, |hash: u64, value| {
        (hash.rotate_left(5) ^ u64::from(value.to_bits())).wrapping_mul(0x517c_c1b7_2722_0a95)
    })
}

/// Appends `width` pseudorandom values from -0.5 to 0.5 (SplitMix64).
fn fill(outputs: &mut Vec<f32>, mut seed: u64, width: usize) {
    outputs.extend((0..width).map(|_| {
        seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (seed ^ (seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed >> 40) as f32 / (1 << 24) as f32 - 0.5
    }));
}

impl Kernels for EmulatedKernels {
    type Backend = <CpuKernels as Kernels>::Backend;
    type Matrix = Weight;
    type Vector = Vec<f32>;
    type Cache = <CpuKernels as Kernels>::Cache;

    fn class(&self) -> String {
        "emulated".into()
    }

    fn matrix(&self, weight: Weight) -> Weight {
        weight
    }

    fn weight(&self, matrix: &Weight) -> Weight {
        matrix.clone()
    }

    fn vector(&self, values: Vec<f32>) -> Vec<f32> {
        values
    }

    fn upload(&self, values: Vec<f32>, width: usize) -> Rows<Self> {
        self.cpu.upload(values, width)
    }

    fn download(&self, rows: Rows<Self>) -> Vec<f32> {
        self.cpu.download(rows)
    }

    fn select(&self, rows: &Rows<Self>, ranges: &[(usize, usize)]) -> Rows<Self> {
        self.cpu.select(rows, ranges)
    }

    fn linears(&mut self, x: &Rows<Self>, matrices: &[(&Weight, Option<&Vec<f32>>)]) -> Vec<Rows<Self>> {
        if matrices.iter().all(|(matrix, _)| matrix.bytes() <= COMPUTED_BYTES) {
            return self.cpu.linears(x, matrices);
        }
        let begun = self.begin();
        let [rows, width] = x.dims();
        let bytes = matrices.iter().map(|(matrix, _)| matrix.bytes()).sum();
        let flop = matrices.iter().map(|(matrix, _)| 2 * rows * matrix.rows() * matrix.cols()).sum();
        let hashes: Vec<_> = self.cpu.download(x.clone()).chunks_exact(width).map(hash).collect();
        let mut outputs = Vec::with_capacity(matrices.len());
        for (index, (matrix, _)) in matrices.iter().enumerate() {
            let mut output = Vec::with_capacity(rows * matrix.rows());
            hashes.iter().for_each(|hash| fill(&mut output, hash ^ index as u64, matrix.rows()));
            outputs.push(self.cpu.upload(output, matrix.rows()));
        }
        self.finish(&begun, bytes, flop);
        outputs
    }

    fn rms_norm(&mut self, x: &Rows<Self>, weight: &Vec<f32>, eps: f32) -> Rows<Self> {
        self.cpu.rms_norm(x, weight, eps)
    }

    fn add_norm(&mut self, a: &Rows<Self>, b: Rows<Self>, weight: &Vec<f32>, eps: f32) -> [Rows<Self>; 2] {
        self.cpu.add_norm(a, b, weight, eps)
    }

    fn cache(&self, shape: CacheShape) -> Self::Cache {
        self.cpu.cache(shape)
    }

    fn append(
        &mut self,
        cache: &mut Self::Cache,
        layer: usize,
        spans: &[Span<'_>],
        qkv: [Rows<Self>; 3],
        rotary: Rotary<'_, Vec<f32>>,
    ) -> Rows<Self> {
        self.cpu.append(cache, layer, spans, qkv, rotary)
    }

    /// Runs the real CPU kernel. Attention is cheap compared with the experts, and this way its cost grows with the
    /// context.
    fn attention(
        &mut self,
        q: Rows<Self>,
        cache: &Self::Cache,
        layer: usize,
        window: Option<usize>,
        spans: &[Span<'_>],
    ) -> Rows<Self> {
        self.cpu.attention(q, cache, layer, window, spans)
    }

    fn has_extended_operations(&self) -> bool {
        true
    }

    fn head_linear(&mut self, x: &Rows<Self>, matrix: &Weight, heads: usize) -> Rows<Self> {
        if matrix.bytes() <= COMPUTED_BYTES {
            return self.cpu.head_linear(x, matrix, heads);
        }
        // An emulated matmul takes its cost and output width from the matrix alone.
        self.linear(x, matrix, None)
    }

    fn attend(
        &mut self,
        q: Rows<Self>,
        cache: &Self::Cache,
        layer: usize,
        spans: &[Span<'_>],
        how: Attend<'_, Vec<f32>>,
    ) -> Rows<Self> {
        self.cpu.attend(q, cache, layer, spans, how)
    }

    fn latent_cache(&self, shape: CacheShape) -> Self::Cache {
        self.cpu.latent_cache(shape)
    }

    fn append_latent(
        &mut self,
        cache: &mut Self::Cache,
        layer: usize,
        spans: &[Span<'_>],
        rows: [Rows<Self>; 3],
        norm: &Vec<f32>,
        eps: f32,
        angles: &Angles,
    ) -> Rows<Self> {
        self.cpu.append_latent(cache, layer, spans, rows, norm, eps, angles)
    }

    fn state_cache(&self, shape: StateShape) -> Self::Cache {
        self.cpu.state_cache(shape)
    }

    /// Runs the real CPU kernel, like attention, so that a wrong state changes the completion.
    fn delta_net(
        &mut self,
        cache: &mut Self::Cache,
        layer: usize,
        spans: &[StateSpan],
        rows: [Rows<Self>; 4],
        weights: DeltaNet<'_, Vec<f32>>,
    ) -> Rows<Self> {
        self.cpu.delta_net(cache, layer, spans, rows, weights)
    }

    fn can_export_pages(&self) -> bool {
        true
    }

    fn export_pages(&self, cache: &Self::Cache, layer: usize, pages: &[u32]) -> Vec<u8> {
        self.cpu.export_pages(cache, layer, pages)
    }

    fn import_pages(&self, cache: &mut Self::Cache, layer: usize, pages: &[u32], bytes: &[u8]) {
        self.cpu.import_pages(cache, layer, pages, bytes);
    }

    fn has_stream_operations(&self) -> bool {
        true
    }

    fn group_norm(&mut self, x: &Rows<Self>, weight: &Vec<f32>, run: usize, eps: f32) -> Rows<Self> {
        self.cpu.group_norm(x, weight, run, eps)
    }

    fn layer_norm(&mut self, x: &Rows<Self>, weight: &Vec<f32>, bias: &Vec<f32>, eps: f32) -> Rows<Self> {
        self.cpu.layer_norm(x, weight, bias, eps)
    }

    fn rotate(&mut self, x: Rows<Self>, how: Rotation<'_, Vec<f32>>) -> Rows<Self> {
        self.cpu.rotate(x, how)
    }

    fn store_rows(
        &mut self,
        cache: &mut Self::Cache,
        layer: usize,
        spans: &[Span<'_>],
        x: &Rows<Self>,
        rest: Option<&Rows<Self>>,
    ) {
        self.cpu.store_rows(cache, layer, spans, x, rest);
    }

    fn pool_groups(
        &mut self,
        cache: &Self::Cache,
        layer: usize,
        spans: &[Span<'_>],
        how: Pooling<'_, Vec<f32>>,
    ) -> Rows<Self> {
        self.cpu.pool_groups(cache, layer, spans, how)
    }

    fn top_groups(
        &mut self,
        q: &Rows<Self>,
        weights: Option<&Rows<Self>>,
        cache: &Self::Cache,
        layer: usize,
        spans: &[Span<'_>],
        ratio: usize,
        count: usize,
    ) -> Rows<Self> {
        self.cpu.top_groups(q, weights, cache, layer, spans, ratio, count)
    }

    fn attend_groups(
        &mut self,
        q: Rows<Self>,
        cache: &Self::Cache,
        layer: usize,
        spans: &[Span<'_>],
        how: Attend<'_, Vec<f32>>,
        groups: Groups<'_, Rows<Self>, Self::Cache>,
    ) -> Rows<Self> {
        self.cpu.attend_groups(q, cache, layer, spans, how, groups)
    }

    fn stream_gates(&mut self, logits: Rows<Self>, how: StreamGates<'_, Vec<f32>>) -> Rows<Self> {
        self.cpu.stream_gates(logits, how)
    }

    fn read_streams(&mut self, x: &Rows<Self>, gates: &Rows<Self>, streams: Streams) -> Rows<Self> {
        self.cpu.read_streams(x, gates, streams)
    }

    fn write_streams(&mut self, x: &Rows<Self>, y: &Rows<Self>, gates: &Rows<Self>, streams: Streams) -> Rows<Self> {
        self.cpu.write_streams(x, y, gates, streams)
    }

    fn ngram_gate(&mut self, keys: &Rows<Self>, queries: &Rows<Self>, value: &Rows<Self>) -> Rows<Self> {
        self.cpu.ngram_gate(keys, queries, value)
    }

    fn add_convolution(
        &mut self,
        a: &Rows<Self>,
        b: &Rows<Self>,
        cache: &Self::Cache,
        layer: usize,
        spans: &[Span<'_>],
        weights: &Vec<f32>,
        dilation: usize,
    ) -> Rows<Self> {
        self.cpu.add_convolution(a, b, cache, layer, spans, weights, dilation)
    }

    fn experts(&mut self, x: &Rows<Self>, work: &[ExpertWork<'_, Weight>]) -> Rows<Self> {
        let begun = self.begin();
        let width = x.dims()[1];
        let values = self.cpu.download(x.clone());
        let mut outputs = Vec::new();
        let mut bytes = 0;
        let mut flop = 0;
        for ExpertWork { expert, rows } in work {
            let matrices = expert.each();
            bytes += matrices.iter().map(|matrix| matrix.bytes()).sum::<usize>();
            flop += matrices.iter().map(|matrix| 2 * rows.len() * matrix.rows() * matrix.cols()).sum::<usize>();
            for &row in *rows {
                fill(&mut outputs, hash(&values[row as usize * width..][..width]), width);
            }
        }
        self.finish(&begun, bytes, flop);
        self.cpu.upload(outputs, width)
    }

    /// Ignores the LoRA terms: they take little time, and outputs are meaningless anyway.
    fn adapted_experts(
        &mut self,
        x: &Rows<Self>,
        work: &[ExpertWork<'_, Weight>],
        _: &[Option<&GatedPairs>],
    ) -> Rows<Self> {
        self.experts(x, work)
    }
}

#[cfg(test)]
mod tests {
    use coel_weights::matrix::{DType, Matrix};

    use super::*;
    use crate::Gated;

    const WIDTH: usize = 64;

    fn kernels() -> EmulatedKernels {
        EmulatedKernels::new(f64::INFINITY, f64::INFINITY)
    }

    fn weight() -> Weight {
        Weight::Exact(Matrix::new(vec![0; 4 * WIDTH * WIDTH].into(), DType::F32, WIDTH, WIDTH).unwrap())
    }

    fn rows(values: impl IntoIterator<Item = u8>) -> Vec<f32> {
        values.into_iter().flat_map(|value| [f32::from(value); WIDTH]).collect()
    }

    #[test]
    fn passes_the_device_self_test() {
        assert!(crate::DynKernels::works(&mut kernels()));
    }

    #[test]
    fn a_rows_output_depends_on_that_row_alone() {
        let mut kernels = kernels();
        let expert = Gated { gate: weight(), up: weight(), down: weight() };
        let mut outputs = |values: &[u8]| {
            let x = kernels.upload(rows(values.iter().copied()), WIDTH);
            let all: Vec<u32> = (0..values.len() as u32).collect();
            let linear = kernels.linears(&x, &[(&weight(), None)]).remove(0);
            let experts = kernels.experts(&x, &[ExpertWork { expert: &expert, rows: &all }]);
            [linear, experts].map(|rows| kernels.download(rows))
        };
        let (alone, batch) = (outputs(&[7]), outputs(&[3, 7, 9]));
        for (alone, batch) in alone.iter().zip(&batch) {
            assert_eq!(alone[..], batch[WIDTH..2 * WIDTH]);
            assert!(batch[..WIDTH] != batch[WIDTH..2 * WIDTH] && batch.iter().all(|value| value.abs() <= 0.5));
        }
    }

    #[test]
    fn total_time_covers_all_operations() {
        let begun = Instant::now();
        let mut kernels = EmulatedKernels::new(1e9, 1e9);
        for (bytes, flop) in [(1000, 10), (10, 2000), (0, 0)] {
            let begun = kernels.begin();
            kernels.finish(&begun, bytes, flop);
        }
        assert!(begun.elapsed() >= Duration::from_micros(3));
    }
}
