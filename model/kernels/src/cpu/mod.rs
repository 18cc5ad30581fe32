//! Multithreaded CPU kernels in plain Rust, which read packed weights in place.
//!
//! [`CpuKernels`] only wraps and unwraps `Flex` tensors. The loops are in the submodules, each compiled for every
//! instruction set ([`isa`]). A row's bits do not depend on its batch, the thread count or the instruction set.

// `per_isa` dispatches all loops through one signature, so auto-vectorized loops have an unused `V`.
#![allow(clippy::extra_unused_type_parameters)]

use burn::backend::flex::{Flex, FlexTensor};
use coel_weights::{isa::Isa, slices::Weight};

use self::{
    activations::Quantized,
    attention::{attention, attention_with},
    feed_forward::experts,
    flex::{FlexRows, primitive, storage, tensor, values},
    heads::rotate,
    kv_cache::{CpuCache, Half},
    product::linears,
    threads::Pool,
};
use crate::{
    ExpertWork, Kernels,
    angles::{Angles, Rotary},
    attention::Attend,
    elementwise::Elementwise,
    groups::{Groups, Pooling, completed},
    kv::{CacheShape, Span},
    low_rank::{GatedPairs, Term},
    recurrent::{DeltaNet, Rule, StateShape, StateSpan},
    rotation::Rotation,
    streams::{StreamGates, Streams},
};

pub mod activations;
pub(crate) mod attention;
pub mod bench;
mod delta_net;
pub mod dispatch;
pub(crate) mod exact;
mod feed_forward;
mod flex;
pub(crate) mod flush;
mod heads;
pub(crate) mod isa;
pub(crate) mod kv_cache;
pub mod lanes;
pub(crate) mod low_rank;
pub mod packed;
mod parts;
mod pooling;
pub mod primitives;
mod product;
pub mod profile;
pub mod rows;
pub(crate) mod sliced;
mod sparse;
mod streams;
mod stripe;
pub mod threads;

/// The CPU kernels for one instruction set, with their thread pool.
#[derive(Debug)]
pub struct CpuKernels {
    isa: Isa,
    pool: Pool,
    /// Activations as int8, for matrices with an integer kernel; kept between calls.
    quantized: Quantized,
    /// The hidden rows of experts; kept between calls.
    hidden: feed_forward::Scratch,
    /// Each thread's buffers for attention; kept between calls.
    attention: Vec<attention::Scratch>,
    /// Each thread's buffers for DeltaNet; kept between calls.
    delta_net: Vec<delta_net::Scratch>,
    /// Each thread's buffers for sparse attention; kept between calls.
    sparse: Vec<sparse::Scratch>,
}

impl CpuKernels {
    /// `threads` includes the calling thread. 0 means one per core available to the process.
    pub fn new(isa: Isa, threads: usize) -> Self {
        let pool = Pool::new(threads);
        Self {
            isa,
            pool,
            quantized: Quantized::default(),
            hidden: Default::default(),
            attention: Vec::new(),
            delta_net: Vec::new(),
            sparse: Vec::new(),
        }
    }

    /// The thread count, including the calling thread.
    pub fn threads(&self) -> usize {
        self.pool.threads()
    }

    /// Ends the current profile and returns it. With `threads`, starts one in which work is cut for that many.
    pub fn profile(&mut self, threads: Option<usize>) -> Option<profile::Profile> {
        self.pool.profile(threads)
    }

    /// Lets the helper threads sleep soon, because the caller is about to wait.
    pub fn rest(&self) {
        self.pool.rest();
    }

    /// Whether [`Self::free_scores`] would free anything.
    pub fn holds_scores(&self) -> bool {
        !self.attention.is_empty() || !self.sparse.is_empty()
    }

    /// Frees attention's buffers, which grow with the context. The next call allocates them again.
    pub fn free_scores(&mut self) {
        self.attention.clear();
        self.sparse.clear();
    }

    /// Changes each row of `x` in parallel. `f` also gets the row index.
    #[track_caller]
    fn update_rows(&mut self, x: FlexRows, f: impl Fn(Isa, usize, &mut [f32]) + Sync) -> FlexRows {
        let isa = self.isa;
        let mut x = flex::owned(x);
        let width = x.layout().shape()[1];
        self.pool.rows().update(x.storage_mut(), width, |row, values| f(isa, row, values));
        flex::wrap(x)
    }

    /// Builds a `[n, width]` tensor in parallel. `f` gets the row index, that row of each of `inputs`, and the zeroed
    /// output row.
    #[track_caller]
    fn map_rows<const N: usize>(
        &mut self,
        inputs: [&FlexRows; N],
        [n, width]: [usize; 2],
        f: impl Fn(Isa, usize, [&[f32]; N], &mut [f32]) + Sync,
    ) -> FlexRows {
        let isa = self.isa;
        let inputs = inputs.map(storage);
        assert!(inputs.iter().all(|input| input.layout().shape()[0] == n));
        let inputs = inputs.each_ref().map(FlexTensor::storage::<f32>);
        let out = self.pool.rows().build([n, width], |row, out: &mut [f32]| {
            let input_rows = inputs.map(|input| {
                let input_width = input.len() / n;
                &input[row * input_width..][..input_width]
            });
            f(isa, row, input_rows, out);
        });
        tensor(out, width)
    }
}

/// The machine's best instruction set, single-threaded.
impl Default for CpuKernels {
    fn default() -> Self {
        Self::new(Isa::best(), 1)
    }
}

impl Kernels for CpuKernels {
    type Backend = Flex;
    type Matrix = Weight;
    type Vector = Vec<f32>;
    type Cache = CpuCache;

    fn class(&self) -> String {
        format!("cpu-{}", self.isa.name())
    }

    fn cpu(&mut self) -> Option<&mut CpuKernels> {
        Some(self)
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

    fn upload(&self, values: Vec<f32>, width: usize) -> FlexRows {
        tensor(values, width)
    }

    fn download(&self, rows: FlexRows) -> Vec<f32> {
        values(rows)
    }

    fn select(&self, rows: &FlexRows, ranges: &[(usize, usize)]) -> FlexRows {
        let width = rows.dims()[1];
        let rows = storage(rows);
        let values: &[f32] = rows.storage();
        let each = ranges.iter().map(|(first, count)| &values[first * width..(first + count) * width]);
        tensor(each.collect::<Vec<_>>().concat(), width)
    }

    fn linears(&mut self, x: &FlexRows, matrices: &[(&Weight, Option<&Vec<f32>>)]) -> Vec<FlexRows> {
        self.adapted_linears(x, matrices, &[])
    }

    fn adapted_linears(
        &mut self,
        x: &FlexRows,
        matrices: &[(&Weight, Option<&Vec<f32>>)],
        terms: &[Term<'_>],
    ) -> Vec<FlexRows> {
        let work: Vec<_> = matrices.iter().map(|(weight, bias)| (*weight, bias.map(Vec::as_slice))).collect();
        let outputs = linears(&mut self.pool, self.isa, &mut self.quantized, storage(x).storage(), &work, terms);
        outputs.into_iter().zip(matrices).map(|(output, (weight, _))| tensor(output, weight.rows())).collect()
    }

    fn rms_norm(&mut self, x: &FlexRows, weight: &Vec<f32>, eps: f32) -> FlexRows {
        self.map_rows([x], x.dims(), |isa, _, [x], out| primitives::rms_norm(isa, x, weight, eps, out))
    }

    fn add_norm(&mut self, a: &FlexRows, b: FlexRows, weight: &Vec<f32>, eps: f32) -> [FlexRows; 2] {
        assert_eq!(a.dims(), b.dims());
        let a = storage(a);
        let a: &[f32] = a.storage();
        let sum = self.update_rows(b, |_, row, sum| {
            let a = &a[row * sum.len()..];
            sum.iter_mut().zip(a).for_each(|(sum, a)| *sum += a);
        });
        let normed = self.rms_norm(&sum, weight, eps);
        [sum, normed]
    }

    fn cache(&self, shape: CacheShape) -> CpuCache {
        CpuCache::new(shape)
    }

    fn append(
        &mut self,
        cache: &mut CpuCache,
        layer: usize,
        spans: &[Span<'_>],
        mut qkv: [FlexRows; 3],
        rotary: Rotary<'_, Vec<f32>>,
    ) -> FlexRows {
        if let Some([q_norm, k_norm]) = rotary.norms {
            let [q, k, _] = &mut qkv;
            *q = self.rms_norm(q, q_norm, rotary.eps);
            *k = self.rms_norm(k, k_norm, rotary.eps);
        }
        if let Some(limit) = rotary.clip {
            qkv = qkv.map(|rows| {
                self.update_rows(rows, |_, _, row| row.iter_mut().for_each(|value| *value = value.clamp(-limit, limit)))
            });
        }
        let [q, k, v] = qkv;
        let head_dim = cache.shape().head_dim;
        let [q, k] =
            [q, k].map(|rows| self.update_rows(rows, |_, row, heads| rotate(row, heads, head_dim, 0, rotary.angles)));
        cache.store_on(self.pool.rows(), layer, Half::Keys, spans, storage(&k).storage());
        cache.store_on(self.pool.rows(), layer, Half::Values, spans, storage(&v).storage());
        q
    }

    fn attention(
        &mut self,
        q: FlexRows,
        cache: &CpuCache,
        layer: usize,
        window: Option<usize>,
        spans: &[Span<'_>],
    ) -> FlexRows {
        let Self { pool, isa, attention: scratch, .. } = self;
        let out = attention(pool, *isa, scratch, storage(&q).storage(), cache, layer, window, spans);
        tensor(out, q.dims()[1])
    }

    fn has_extended_operations(&self) -> bool {
        true
    }

    fn columns(&mut self, x: &FlexRows, run: usize, first: usize, count: usize) -> FlexRows {
        let [n, width] = x.dims();
        self.map_rows([x], [n, width / run * count], |_, _, [x], out| {
            for (out, run) in out.chunks_exact_mut(count).zip(x.chunks_exact(run)) {
                out.copy_from_slice(&run[first..first + count]);
            }
        })
    }

    fn join_columns(&mut self, parts: [FlexRows; 3]) -> FlexRows {
        let dims = [parts[0].dims()[0], parts.iter().map(|part| part.dims()[1]).sum()];
        self.map_rows(parts.each_ref(), dims, |_, _, [a, b, c], out| {
            out[..a.len()].copy_from_slice(a);
            out[a.len()..][..b.len()].copy_from_slice(b);
            out[a.len() + b.len()..].copy_from_slice(c);
        })
    }

    fn elementwise(&mut self, x: FlexRows, function: Elementwise) -> FlexRows {
        self.update_rows(x, |isa, _, x| primitives::elementwise(isa, x, function))
    }

    fn sigmoid_gate(&mut self, x: FlexRows, gate: &FlexRows) -> FlexRows {
        let gate = storage(gate);
        let gate: &[f32] = gate.storage();
        self.update_rows(x, |isa, row, x| {
            let gate = &gate[row * x.len()..][..x.len()];
            primitives::sigmoid_gate(isa, x, gate);
        })
    }

    fn head_linear(&mut self, x: &FlexRows, matrix: &Weight, heads: usize) -> FlexRows {
        let Weight::Exact(matrix) = matrix else { panic!("per-head matrices must not be sliced") };
        tensor(heads::head_linear(&mut self.pool, self.isa, storage(x).storage(), matrix, heads), matrix.rows())
    }

    fn attend(
        &mut self,
        q: FlexRows,
        cache: &CpuCache,
        layer: usize,
        spans: &[Span<'_>],
        how: Attend<'_, Vec<f32>>,
    ) -> FlexRows {
        let Self { pool, isa, attention: scratch, .. } = self;
        let out = attention_with(pool, *isa, scratch, storage(&q).storage(), cache, layer, spans, &how);
        tensor(out, how.latent.map_or(q.dims()[1], |rank| cache.shape().heads * rank))
    }

    fn latent_cache(&self, shape: CacheShape) -> CpuCache {
        CpuCache::latent(shape)
    }

    fn append_latent(
        &mut self,
        cache: &mut CpuCache,
        layer: usize,
        spans: &[Span<'_>],
        rows: [FlexRows; 3],
        norm: &Vec<f32>,
        eps: f32,
        angles: &Angles,
    ) -> FlexRows {
        let CacheShape { heads, head_dim, .. } = cache.shape();
        let rank = norm.len();
        assert!(cache.is_latent() && head_dim == rank + 2 * angles.half());
        let [absorbed, rotary, compressed] = &rows;
        let n = compressed.dims()[0];
        // A stored row is the normed latent followed by the rotated key.
        let stored = self.map_rows([compressed], [n, head_dim], |isa, row, [compressed], out| {
            primitives::rms_norm(isa, &compressed[..rank], norm, eps, &mut out[..rank]);
            out[rank..].copy_from_slice(&compressed[rank..]);
            rotate(row, out, head_dim, rank, angles);
        });
        cache.store_on(self.pool.rows(), layer, Half::Keys, spans, storage(&stored).storage());
        // A query head has the same layout: its absorbed part followed by its rotated part.
        self.map_rows([absorbed, rotary], [n, heads * head_dim], |_, row, [absorbed, rotary], out| {
            let parts = absorbed.chunks_exact(rank).zip(rotary.chunks_exact(head_dim - rank));
            for (head, (absorbed, rotary)) in out.chunks_exact_mut(head_dim).zip(parts) {
                head[..rank].copy_from_slice(absorbed);
                head[rank..].copy_from_slice(rotary);
            }
            rotate(row, out, head_dim, rank, angles);
        })
    }

    fn state_cache(&self, shape: StateShape) -> CpuCache {
        CpuCache::recurrent(shape)
    }

    fn delta_net(
        &mut self,
        cache: &mut CpuCache,
        layer: usize,
        spans: &[StateSpan],
        rows: [FlexRows; 4],
        weights: DeltaNet<'_, Vec<f32>>,
    ) -> FlexRows {
        let Self { pool, isa, delta_net: scratch, .. } = self;
        // The output is as wide as the gate `z`.
        let width = rows[1].dims()[1];
        let rows = rows.map(primitive);
        let rows = rows.each_ref().map(|rows| rows.storage());
        let out =
            tensor(delta_net::delta_net(pool, *isa, scratch, cache.states(), layer, spans, rows, &weights), width);
        // The delta rules have already normed each head. Mamba-2 norms all heads that share a key head together.
        match weights.rule {
            Rule::StateSpace { .. } => {
                self.group_norm(&out, weights.norm, width / cache.states().key_heads(), weights.eps)
            }
            _ => out,
        }
    }

    fn can_export_pages(&self) -> bool {
        true
    }

    fn export_pages(&self, cache: &CpuCache, layer: usize, pages: &[u32]) -> Vec<u8> {
        cache.export(layer, pages)
    }

    fn import_pages(&self, cache: &mut CpuCache, layer: usize, pages: &[u32], bytes: &[u8]) {
        cache.import(layer, pages, bytes);
    }

    fn has_stream_operations(&self) -> bool {
        true
    }

    fn group_norm(&mut self, x: &FlexRows, weight: &Vec<f32>, run: usize, eps: f32) -> FlexRows {
        assert!(weight.len() == x.dims()[1] && weight.len().is_multiple_of(run));
        self.map_rows([x], x.dims(), |isa, _, [x], out| {
            for ((x, weight), out) in x.chunks_exact(run).zip(weight.chunks_exact(run)).zip(out.chunks_exact_mut(run)) {
                primitives::rms_norm(isa, x, weight, eps, out);
            }
        })
    }

    fn layer_norm(&mut self, x: &FlexRows, weight: &Vec<f32>, bias: &Vec<f32>, eps: f32) -> FlexRows {
        assert!(weight.len() == x.dims()[1] && bias.len() == weight.len());
        self.map_rows([x], x.dims(), |isa, _, [x], out| {
            let mean = x.iter().sum::<f32>() / x.len() as f32;
            primitives::rms_norm(isa, &Vec::from_iter(x.iter().map(|x| x - mean)), weight, eps, out);
            low_rank::add(out, bias);
        })
    }

    fn rotate(&mut self, x: FlexRows, how: Rotation<'_, Vec<f32>>) -> FlexRows {
        self.update_rows(x, |isa, row, values| heads::rotate_row(isa, row, values, &how))
    }

    fn store_rows(
        &mut self,
        cache: &mut CpuCache,
        layer: usize,
        spans: &[Span<'_>],
        x: &FlexRows,
        rest: Option<&FlexRows>,
    ) {
        let [n, x_width] = x.dims();
        let width = cache.shape().head_dim;
        assert!(cache.is_latent() && width == x_width + rest.map_or(0, |rest| rest.dims()[1]));
        let joined = rest.map(|rest| {
            self.map_rows([x, rest], [n, width], |_, _, [x, rest], out| {
                out[..x_width].copy_from_slice(x);
                out[x_width..].copy_from_slice(rest);
            })
        });
        cache.store_on(self.pool.rows(), layer, Half::Keys, spans, storage(joined.as_ref().unwrap_or(x)).storage());
    }

    fn pool_groups(
        &mut self,
        cache: &CpuCache,
        layer: usize,
        spans: &[Span<'_>],
        how: Pooling<'_, Vec<f32>>,
    ) -> FlexRows {
        // These spans count groups instead of tokens, so their positions are the indices of the completed groups.
        let group_spans: Vec<_> = spans.iter().map(|span| completed(span, how.ratio)).collect();
        let groups = cache.positions(layer, &group_spans);
        self.map_rows([], [groups.len(), how.dim(cache.shape().head_dim)], |isa, row, [], out| {
            let (session, group) = groups[row];
            pooling::pool(isa, session, group, &how, out);
        })
    }

    fn top_groups(
        &mut self,
        q: &FlexRows,
        weights: Option<&FlexRows>,
        cache: &CpuCache,
        layer: usize,
        spans: &[Span<'_>],
        ratio: usize,
        count: usize,
    ) -> FlexRows {
        let Self { pool, isa, sparse: scratch, .. } = self;
        let mut rows = cache.positions(layer, spans);
        let weights = weights.map(storage);
        // Replace each row's position by the number of whole groups that it sees.
        rows.iter_mut().for_each(|(_, seen)| *seen = (*seen + 1) / ratio);
        let weights = weights.as_ref().map(FlexTensor::storage);
        tensor(sparse::top_groups(pool, *isa, scratch, storage(q).storage(), weights, &rows, count), count)
    }

    fn attend_groups(
        &mut self,
        q: FlexRows,
        cache: &CpuCache,
        layer: usize,
        spans: &[Span<'_>],
        how: Attend<'_, Vec<f32>>,
        groups: Groups<'_, FlexRows, CpuCache>,
    ) -> FlexRows {
        let Self { pool, isa, sparse: scratch, .. } = self;
        let width = q.dims()[1];
        let mut q = values(q);
        let chosen = groups.chosen.map(storage);
        let chosen = chosen.as_ref().map(FlexTensor::storage);
        let groups = Groups { ratio: groups.ratio, chosen: chosen.as_ref(), pooled: groups.pooled };
        // The results replace the queries in place, so a latent cache's are cut to its rank below.
        sparse::attend_groups(pool, *isa, scratch, &mut q, &cache.positions(layer, spans), &how, &groups);
        let out = tensor(q, width);
        let dim = cache.shape().head_dim;
        match how.latent {
            Some(rank) if rank < dim => self.columns(&out, dim, 0, rank),
            _ => out,
        }
    }

    fn stream_gates(&mut self, logits: FlexRows, how: StreamGates<'_, Vec<f32>>) -> FlexRows {
        self.update_rows(logits, |_, _, row| streams::gates(row, &how))
    }

    fn read_streams(&mut self, x: &FlexRows, gates: &FlexRows, streams: Streams) -> FlexRows {
        let dims = [x.dims()[0], x.dims()[1] / streams.count()];
        self.map_rows([x, gates], dims, |isa, _, [x, gates], out| streams::read(isa, x, gates, streams, out))
    }

    fn write_streams(&mut self, x: &FlexRows, y: &FlexRows, gates: &FlexRows, streams: Streams) -> FlexRows {
        self.map_rows([x, y, gates], x.dims(), |isa, _, [x, y, gates], out| {
            streams::write(isa, x, y, gates, streams, out);
        })
    }

    fn ngram_gate(&mut self, keys: &FlexRows, queries: &FlexRows, value: &FlexRows) -> FlexRows {
        self.map_rows([keys, queries, value], keys.dims(), |isa, _, [keys, queries, value], out| {
            streams::ngram_gate(isa, keys, queries, value, out);
        })
    }

    fn add_convolution(
        &mut self,
        a: &FlexRows,
        b: &FlexRows,
        cache: &CpuCache,
        layer: usize,
        spans: &[Span<'_>],
        weights: &Vec<f32>,
        dilation: usize,
    ) -> FlexRows {
        let rows = cache.positions(layer, spans);
        self.map_rows([a, b], a.dims(), |isa, row, addends, out| {
            let (session, position) = rows[row];
            pooling::add_convolution(isa, session, position, weights, dilation, addends, out);
        })
    }

    fn experts(&mut self, x: &FlexRows, work: &[ExpertWork<'_, Weight>]) -> FlexRows {
        self.adapted_experts(x, work, &[])
    }

    fn adapted_experts(
        &mut self,
        x: &FlexRows,
        work: &[ExpertWork<'_, Weight>],
        pairs: &[Option<&GatedPairs>],
    ) -> FlexRows {
        let output = experts(&mut self.pool, self.isa, &mut self.hidden, storage(x).storage(), work, pairs);
        tensor(output, x.dims()[1])
    }
}
