//! Host side of the GPU kernels: the implementation of `Kernels` that launches the code in `device`.
//!
//! [`GpuKernels`] is generic over the CubeCL runtime, so CUDA and Vulkan run the same source. Rows are contiguous burn
//! tensors on that runtime. Operations queue their launches without waiting; the host blocks only on reads. Descriptor
//! tables are cached on the device until their matrices change.
//!
//! A row's bits are the same alone and in any batch. Float and sliced matmuls add in the same order as on the CPU, so
//! they are bit-identical to it on devices that really fuse `fma`.

use std::{cell::RefCell, collections::HashMap, num::NonZeroU64};

use burn::tensor::{DType, Tensor, TensorPrimitive};
use burn_cubecl::{CubeBackend, CubeRuntime, tensor::CubeTensor};
use coel_kernels::{
    DeviceTag, DynKernels, ExpertWork, Kernels,
    angles::{Angles, Rotary},
    attention::Attend,
    elementwise::Elementwise,
    groups::{Groups, Pooling},
    kv::{CacheShape, Span},
    low_rank::{GatedPairs, Term},
    recurrent::{DeltaNet, StateShape, StateSpan},
    rotation::Rotation,
    routing::Routing,
    streaming::{Destination, PendingWeight},
    streams::{StreamGates, Streams},
    variant::Variant,
};
use coel_weights::slices::{GROUP, Weight};
use cubecl::{
    CubeCount, Runtime,
    cuda::{CudaDevice, CudaRuntime},
    wgpu::WgpuRuntime,
};

pub use self::tensor_cores::TensorCores;
use self::{
    products::{Instructions, Pairs},
    terms::{Factors, Operands, Strided},
};
use crate::{
    arena::Arena,
    cache::{Contents, GpuCache},
    copier::{Api, Copier, Target},
    cuda,
    device::{elementwise, indexer, memory, norm, product::LINEAR, quantize::GROUP_WORDS},
    hardware::WGPU_API,
    kv_cache::{self, AttentionKernel, IndexQueries, LatentTransform, PagedCache, Source},
    launch::{NormArg, launch},
    matrix::{self, GpuMatrix, GpuVector, Id},
    queue::{MatmulInput, Memo, Queue, Words, cubes},
    state_pool::StatePool,
    tables::Table,
    vulkan::Opened,
};

mod joined;
mod pointwise;
mod products;
mod recurrent;
mod rotation;
mod routing;
mod streams;
mod tensor_cores;
mod terms;

/// The backend whose tensors the kernels take.
pub(crate) type Backend<R> = CubeBackend<R, f32, i32, u32>;
/// A tensor's buffer holds its floats, optionally followed by their int8 form.
type Rows<R> = Tensor<Backend<R>, 2>;

/// A descriptor table, cached while its matrices and biases stay the same.
type TableMemo<T> = Memo<Vec<Option<Id>>, T>;

/// The GPU kernels on one device.
pub(crate) struct GpuKernels<R: CubeRuntime> {
    device: R::Device,
    tag: DeviceTag,
    queue: Queue<R>,
    class: String,
    /// The class while attention runs on tensor cores. `None` except on CUDA.
    f16_class: Option<String>,
    /// The attention kernel of new caches that it supports.
    attention: AttentionKernel,
    instructions: Instructions,
    tensor_cores: TensorCores,
    /// See [`Routing::offered_variant`].
    offered: Variant,
    /// The multiprocessors that the tiles of a matmul should fill.
    processors: usize,
    /// Whether graphs failed their test.
    has_faulty_replays: bool,
    arena: RefCell<Arena>,
    copier: RefCell<Copier<R>>,
    /// See [`matrix::codebooks()`].
    codebooks: Words,
    /// Tables of projections, keyed by the slab and offset of the first matrix, and the head count.
    projections: HashMap<(usize, u32, usize), TableMemo<Table<Words>>>,
    /// Tables of the experts on the device, by layer, for the serial numbers of those experts.
    layers: HashMap<usize, Memo<Vec<Option<NonZeroU64>>, routing::LayerExperts>>,
    /// The (row, expert) pairs of the latest routed batch, keyed by its row count, its top k, and the hidden widths of
    /// the routed and shared experts.
    pairs: Memo<[usize; 4], Pairs>,
    factors: RefCell<Factors>,
}

/// Creates the kernels for CUDA device `index`, which must exist. All CUDA devices round alike, so they form one kernel
/// class, until an engine moves attention to tensor cores.
///
/// The kernels are boxed so that their generic code is compiled only in this crate.
pub fn on_cuda(index: usize, tensor_cores: TensorCores) -> Box<dyn DynKernels> {
    Box::new(GpuKernels::cuda(index, tensor_cores))
}

/// Creates the kernels for an open Vulkan or Metal device. Rounding and fusing vary by driver, so the kernel class
/// includes the device name.
pub fn on_vulkan(opened: Opened, tensor_cores: TensorCores) -> Box<dyn DynKernels> {
    Box::new(GpuKernels::vulkan(opened, tensor_cores))
}

impl GpuKernels<CudaRuntime> {
    pub(crate) fn cuda(index: usize, tensor_cores: TensorCores) -> Self {
        let device = CudaDevice::new(index);
        let tag = DeviceTag::unique("cuda", index);
        let copier = Copier::new(Api::Cuda(index), Target::on_cuda);
        let kernels = cuda::with_kernel_cache(index, || {
            let queue = Queue::on_cuda(CudaRuntime::client(&device), index, tag.to_string());
            Self::new(device, tag, queue, "cuda".into(), Instructions::CUDA, tensor_cores, copier)
        });
        // The order and the rounding of a tensor core's f32 additions depend on the architecture.
        let f16_class = cuda::architecture(index).map(|architecture| format!("cuda-sm{architecture}"));
        Self { f16_class, ..kernels }
    }
}

impl GpuKernels<WgpuRuntime> {
    fn vulkan(opened: Opened, tensor_cores: TensorCores) -> Self {
        let instructions = Instructions::wgsl(&opened);
        let Opened { device, name, number, lost, queue, .. } = opened;
        let tag = DeviceTag::unique(WGPU_API, number);
        let client = WgpuRuntime::client(&device);
        Self::new(
            device,
            tag,
            Queue::on_wgpu(client, lost, tag.to_string()),
            format!("{WGPU_API}-{name}"),
            instructions,
            tensor_cores,
            Copier::new(Api::Wgpu(queue.0.clone()), Target::on_wgpu),
        )
    }
}

/// The tensor's whole buffer. Every tensor here is created by [`GpuKernels::rows`].
fn words<R: CubeRuntime>(rows: &Rows<R>) -> Words {
    match rows.clone().into_primitive() {
        TensorPrimitive::Float(rows) => Words(rows.handle),
        TensorPrimitive::QFloat(_) => unreachable!("rows are not quantized"),
    }
}

/// The floats of rows, without their int8 form.
fn floats<R: CubeRuntime>(rows: &Rows<R>) -> Words {
    words(rows).part(0, rows.dims().iter().product())
}

impl<R: CubeRuntime> GpuKernels<R> {
    /// Devices with the same `class` must give bit-identical results.
    fn new(
        device: R::Device,
        tag: DeviceTag,
        queue: Queue<R>,
        class: String,
        instructions: Instructions,
        tensor_cores: TensorCores,
        copier: Copier<R>,
    ) -> Self {
        let arena = RefCell::new(Arena::new(queue.client().properties().memory.max_page_size));
        let codebooks = queue.keep(&matrix::codebooks());
        queue.flush();
        let mut kernels = Self {
            device,
            tag,
            processors: queue.processors(),
            queue,
            class,
            f16_class: None,
            attention: AttentionKernel::Portable,
            instructions,
            tensor_cores,
            offered: Variant::default(),
            has_faulty_replays: false,
            arena,
            copier: RefCell::new(copier),
            codebooks,
            projections: HashMap::new(),
            layers: HashMap::new(),
            pairs: Default::default(),
            factors: RefCell::default(),
        };
        kernels.choose_variant();
        kernels
    }

    fn rows(&self, words: Words, [n, width]: [usize; 2]) -> Rows<R> {
        let client = self.queue.client().clone();
        let device = self.device.clone();
        let rows = CubeTensor::new_contiguous(client, device, [n, width].into(), words.0, DType::F32);
        Tensor::from_primitive(TensorPrimitive::Float(rows))
    }

    /// Allocates a matmul input. It has no int8 form if the width is not a multiple of [`GROUP`], because such rows
    /// cannot be quantized.
    fn operand(&self, [n, width]: [usize; 2]) -> MatmulInput {
        let values = n * width;
        if !width.is_multiple_of(GROUP) {
            return MatmulInput { words: self.queue.empty(values), int8_at: 0 };
        }
        let int8_words = values / GROUP * GROUP_WORDS;
        MatmulInput { words: self.queue.empty(values + int8_words), int8_at: values as u32 }
    }

    /// The argument and the output buffer for a norm kernel.
    fn norm<'a>(&self, dims: [usize; 2], weight: &'a GpuVector, eps: f32) -> (NormArg<'a>, Words) {
        let width = dims[1];
        assert!(weight.values.len().is_multiple_of(width));
        let weight_rows = (weight.values.len() / width) as u32;
        let MatmulInput { words: out, int8_at } = self.operand(dims);
        (NormArg { weight: weight.words.arg(), weight_rows, width: width as u32, eps, int8_at }, out)
    }

    fn attend_to(
        &self,
        q: &Rows<R>,
        sources: &[Source<'_>],
        how: Attend<'_, GpuVector>,
        gate: Option<&Rows<R>>,
    ) -> Rows<R> {
        let CacheShape { heads, head_dim, .. } = sources[0].shape();
        assert_eq!(q.dims()[1], heads * head_dim);
        let dims = [q.dims()[0], heads * how.latent.unwrap_or(head_dim)];
        let out = self.operand(dims);
        let gate = gate.map(floats);
        kv_cache::attend(&self.queue, sources, how, &floats(q), gate.as_ref(), &out, self.instructions.language);
        self.rows(out.words, dims)
    }
}

impl<R: CubeRuntime> Kernels for GpuKernels<R> {
    type Backend = Backend<R>;
    type Matrix = GpuMatrix;
    type Vector = GpuVector;
    type Cache = GpuCache;

    fn class(&self) -> String {
        let f16_class = self.f16_class.as_ref().filter(|_| self.attention == AttentionKernel::TensorCores);
        f16_class.unwrap_or(&self.class).clone()
    }

    fn tag(&self) -> DeviceTag {
        self.tag
    }

    fn matrix(&self, weight: Weight) -> GpuMatrix {
        GpuMatrix::new(&self.queue, &mut self.arena.borrow_mut(), &weight)
    }

    fn weight(&self, matrix: &GpuMatrix) -> Weight {
        self.copier.borrow_mut().finish(&self.queue, &self.arena.borrow(), matrix.id);
        matrix.weight(&self.queue, &self.arena.borrow())
    }

    fn start_upload(&self, weight: &Weight, to: Destination) -> Option<GpuMatrix> {
        self.copier.borrow_mut().upload(&self.queue, &mut self.arena.borrow_mut(), weight, to)
    }

    fn is_uploaded(&self, matrix: &GpuMatrix) -> bool {
        self.copier.borrow_mut().is_uploaded(&self.queue, &self.arena.borrow(), matrix.id)
    }

    fn start_download(&self, matrix: &GpuMatrix) -> PendingWeight {
        self.copier.borrow_mut().download(&self.queue, &self.arena.borrow(), matrix)
    }

    fn reserve_staging(&self, bytes: u64, threads: usize) -> bool {
        self.copier.borrow_mut().reserve_staging(&self.queue, &mut self.arena.borrow_mut(), bytes, threads)
    }

    fn stop_background_copies(&self) -> bool {
        self.copier.borrow().stop()
    }

    fn bytes(&self, weight: &Weight) -> u64 {
        self.arena.borrow().share(matrix::bytes(weight))
    }

    fn reserve(&self, bytes: u64) {
        self.queue.reserve_scratch();
        self.arena.borrow_mut().reserve(&self.queue, bytes);
    }

    fn wait(&self) {
        self.copier.borrow_mut().finish_staged(&self.queue, &self.arena.borrow());
        self.queue.wait();
    }

    fn routing(&mut self) -> Option<&mut dyn Routing> {
        Some(self)
    }

    fn vector(&self, values: Vec<f32>) -> GpuVector {
        GpuVector::new(&self.queue, values)
    }

    fn upload(&self, values: Vec<f32>, width: usize) -> Rows<R> {
        self.rows(self.queue.upload(&values), [values.len() / width, width])
    }

    fn download(&self, rows: Rows<R>) -> Vec<f32> {
        let wait_for_values = self.queue.read(vec![floats(&rows)]);
        wait_for_values()[0].to_vec()
    }

    fn select(&self, rows: &Rows<R>, ranges: &[(usize, usize)]) -> Rows<R> {
        let [n, width] = rows.dims();
        let selected: Vec<u32> =
            ranges.iter().flat_map(|(first, count)| *first as u32..(first + count) as u32).collect();
        let selects_all = selected.iter().copied().eq(0..n as u32);
        if selects_all {
            return rows.clone();
        }
        assert!(selected.iter().all(|row| (*row as usize) < n));
        let out = self.queue.empty(selected.len() * width);
        let [selection] = self.queue.tables([&selected]);
        // SAFETY: every row selected is one of `rows`.
        unsafe {
            launch!(
                memory::select::Select,
                self.queue,
                cubes(out.len().div_ceil(memory::THREADS)),
                memory::THREADS,
                [words(rows).arg(), selection.arg(), out.arg(), out.len() as u32, width as u32]
            );
        }
        self.rows(out, [selected.len(), width])
    }

    fn linears(&mut self, x: &Rows<R>, matrices: &[(&GpuMatrix, Option<&GpuVector>)]) -> Vec<Rows<R>> {
        let outputs = self.project(x, matrices, 1).into_iter().zip(matrices);
        outputs.map(|(output, (matrix, _))| self.rows(output, [x.dims()[0], matrix.rows])).collect()
    }

    fn adapted_linears(
        &mut self,
        x: &Rows<R>,
        matrices: &[(&GpuMatrix, Option<&GpuVector>)],
        terms: &[Term<'_>],
    ) -> Vec<Rows<R>> {
        let outputs = Kernels::linears(self, x, matrices);
        let input = MatmulInput { words: words(x), int8_at: 0 };
        for term in terms {
            assert!(term.rows.end <= x.dims()[0]);
            let operands =
                Operands { stage: LINEAR, x: &input, pairs: &input.words, out: &words(&outputs[term.matrix]) };
            let rows = Strided { first: term.rows.start, step: 1, count: term.rows.len() };
            self.add_term(matrices[term.matrix].0, term.pair, &operands, 0, rows);
        }
        outputs
    }

    fn rms_norm(&mut self, x: &Rows<R>, weight: &GpuVector, eps: f32) -> Rows<R> {
        Kernels::group_norm(self, x, weight, weight.values.len(), eps)
    }

    fn group_norm(&mut self, x: &Rows<R>, weight: &GpuVector, run: usize, eps: f32) -> Rows<R> {
        let [n, width] = x.dims();
        assert!(width.is_multiple_of(weight.values.len()));
        let runs = n * width / run;
        let (norm, out) = self.norm([runs, run], weight, eps);
        let count = CubeCount::new_1d(runs as u32);
        // SAFETY: the lengths of the rows and of the weight are multiples of `run`.
        unsafe {
            launch!(
                norm::rms_norm::RmsNorm,
                self.queue,
                count,
                norm::THREADS,
                [words(x).arg(), norm, out.arg()],
                [norm::thread_values(run)]
            )
        };
        self.rows(out, x.dims())
    }

    fn add_norm(&mut self, a: &Rows<R>, b: Rows<R>, weight: &GpuVector, eps: f32) -> [Rows<R>; 2] {
        let [n, width] = a.dims();
        assert!(b.dims() == [n, width] && weight.values.len() == width);
        let sum = self.queue.empty(n * width);
        let (norm, out) = self.norm(a.dims(), weight, eps);
        // SAFETY: all rows have the weight's width.
        unsafe {
            launch!(
                norm::add_norm::AddNorm,
                self.queue,
                CubeCount::new_1d(n as u32),
                norm::THREADS,
                [words(a).arg(), words(&b).arg(), norm, sum.arg(), out.arg()],
                [norm::thread_values(width)]
            );
        }
        [sum, out].map(|words| self.rows(words, [n, width]))
    }

    fn cache(&self, shape: CacheShape) -> GpuCache {
        GpuCache(Contents::Pages(PagedCache::new(&self.queue, shape, self.attention)))
    }

    fn append(
        &mut self,
        cache: &mut GpuCache,
        layer: usize,
        spans: &[Span<'_>],
        qkv: [Rows<R>; 3],
        rotary: Rotary<'_, GpuVector>,
    ) -> Rows<R> {
        let angles = self.angles(rotary.angles, qkv[0].dims()[0]);
        let queries = cache.pages().append(&self.queue, layer, spans, qkv.each_ref().map(floats), rotary, &angles);
        self.rows(queries, qkv[0].dims())
    }

    fn attention(
        &mut self,
        q: Rows<R>,
        cache: &GpuCache,
        layer: usize,
        window: Option<usize>,
        spans: &[Span<'_>],
    ) -> Rows<R> {
        let mut how = Attend::new(1.0 / (cache.pages().shape().head_dim as f32).sqrt());
        how.window = window;
        Kernels::attend(self, q, cache, layer, spans, how)
    }

    fn has_extended_operations(&self) -> bool {
        true
    }

    fn attend(
        &mut self,
        q: Rows<R>,
        cache: &GpuCache,
        layer: usize,
        spans: &[Span<'_>],
        how: Attend<'_, GpuVector>,
    ) -> Rows<R> {
        self.attend_to(&q, &[Source::new(cache.pages(), layer, spans, how.window)], how, None)
    }

    fn append_and_attend(
        &mut self,
        cache: &mut GpuCache,
        layer: usize,
        spans: &[Span<'_>],
        qkv: [Rows<R>; 3],
        rotary: Rotary<'_, GpuVector>,
        how: Attend<'_, GpuVector>,
        gate: Option<&Rows<R>>,
    ) -> Rows<R> {
        let dims = qkv[0].dims();
        let angles = self.angles(rotary.angles, dims[0]);
        let mut source = Source::new(cache.pages(), layer, spans, how.window);
        let q = source.append(&self.queue, qkv.map(|rows| floats(&rows)), rotary, angles);
        self.attend_to(&self.rows(q, dims), &[source], how, gate)
    }

    fn latent_cache(&self, shape: CacheShape) -> GpuCache {
        GpuCache(Contents::Pages(PagedCache::latent(&self.queue, shape)))
    }

    fn append_latent(
        &mut self,
        cache: &mut GpuCache,
        layer: usize,
        spans: &[Span<'_>],
        rows: [Rows<R>; 3],
        norm: &GpuVector,
        eps: f32,
        angles: &Angles,
    ) -> Rows<R> {
        let cache = cache.pages();
        let n = rows[0].dims()[0];
        let tables = self.angles(angles, n);
        let transform = LatentTransform { norm, eps, half: angles.half(), angles: &tables };
        let queries = cache.append_latent(&self.queue, layer, spans, rows.each_ref().map(floats), transform);
        self.rows(queries, [n, cache.shape().heads * cache.shape().head_dim])
    }

    fn head_linear(&mut self, x: &Rows<R>, matrix: &GpuMatrix, heads: usize) -> Rows<R> {
        let output = self.project(x, &[(matrix, None)], heads).remove(0);
        self.rows(output, [x.dims()[0], matrix.rows])
    }

    fn state_cache(&self, shape: StateShape) -> GpuCache {
        GpuCache(Contents::State(StatePool::new(&self.queue, shape)))
    }

    fn delta_net(
        &mut self,
        cache: &mut GpuCache,
        layer: usize,
        spans: &[StateSpan],
        [qkv, z, b, a]: [Rows<R>; 4],
        weights: DeltaNet<'_, GpuVector>,
    ) -> Rows<R> {
        let pool = cache.state();
        let shuffles = self.instructions.shuffles && self.tensor_cores != TensorCores::Emulated;
        let advanced = pool.advance(&self.queue, layer, spans, [&qkv, &b, &a].map(floats), &weights, shuffles);
        self.gate_and_norm(advanced, &z, pool.shape(), &weights)
    }

    fn columns(&mut self, x: &Rows<R>, run: usize, first: usize, count: usize) -> Rows<R> {
        self.copy_columns(x, run, first, count)
    }

    fn elementwise(&mut self, x: Rows<R>, function: Elementwise) -> Rows<R> {
        let (code, constant) = match function {
            Elementwise::Scale(factor) => (elementwise::SCALE, factor),
            Elementwise::Softcap(cap) => (elementwise::SOFTCAP, cap),
            Elementwise::ScaledSilu(factor) => {
                return self.apply(&x, &x, elementwise::SCALED_SILU, factor, self.operand(x.dims()));
            }
        };
        // No matrix reads these results, so they get no int8 form.
        let out = MatmulInput { words: self.queue.empty(floats(&x).len()), int8_at: 0 };
        self.apply(&x, &x, code, constant, out)
    }

    fn sigmoid_gate(&mut self, x: Rows<R>, gate: &Rows<R>) -> Rows<R> {
        self.apply(&x, gate, elementwise::GATE, 0.0, self.operand(x.dims()))
    }

    fn gelu_gate(&mut self, x: Rows<R>, gate: &Rows<R>) -> Rows<R> {
        self.apply(&x, gate, elementwise::GELU_GATE, 0.0, self.operand(x.dims()))
    }

    fn can_export_pages(&self) -> bool {
        true
    }

    fn export_pages(&self, cache: &GpuCache, layer: usize, pages: &[u32]) -> Vec<u8> {
        cache.layer(layer).export(&self.queue, pages)
    }

    fn import_pages(&self, cache: &mut GpuCache, layer: usize, pages: &[u32], bytes: &[u8]) {
        cache.layer(layer).import(&self.queue, pages, bytes);
    }

    fn has_stream_operations(&self) -> bool {
        true
    }

    fn join_columns(&mut self, parts: [Rows<R>; 3]) -> Rows<R> {
        self.side_by_side(&parts)
    }

    fn layer_norm(&mut self, x: &Rows<R>, weight: &GpuVector, bias: &GpuVector, eps: f32) -> Rows<R> {
        let [n, dim] = x.dims();
        assert_eq!([weight.values.len(), bias.values.len()], [dim; 2]);
        let out = self.queue.empty(n * dim);
        // SAFETY: all lengths were checked above.
        unsafe {
            launch!(
                indexer::layer_norm::LayerNorm,
                self.queue,
                CubeCount::new_2d(dim.div_ceil(indexer::THREADS) as u32, n as u32),
                indexer::THREADS,
                [words(x).arg(), weight.words.arg(), bias.words.arg(), out.arg(), dim as u32, eps]
            );
        }
        self.rows(out, [n, dim])
    }

    fn rotate(&mut self, x: Rows<R>, how: Rotation<'_, GpuVector>) -> Rows<R> {
        self.rotated(&x, how)
    }

    fn store_rows(
        &mut self,
        cache: &mut GpuCache,
        layer: usize,
        spans: &[Span<'_>],
        x: &Rows<R>,
        rest: Option<&Rows<R>>,
    ) {
        cache.pages().store(&self.queue, layer, spans, &floats(x), rest.map(floats).as_ref());
    }

    fn pool_groups(
        &mut self,
        cache: &GpuCache,
        layer: usize,
        spans: &[Span<'_>],
        how: Pooling<'_, GpuVector>,
    ) -> Rows<R> {
        let (pooled, dims) = cache.pages().pool(&self.queue, layer, spans, how);
        self.rows(pooled, dims)
    }

    fn top_groups(
        &mut self,
        q: &Rows<R>,
        weights: Option<&Rows<R>>,
        cache: &GpuCache,
        layer: usize,
        spans: &[Span<'_>],
        ratio: usize,
        count: usize,
    ) -> Rows<R> {
        let queries = IndexQueries { q: floats(q), weights: weights.map(floats) };
        let chosen = cache.pages().top_groups(&self.queue, layer, spans, &queries, ratio, count);
        self.rows(chosen, [q.dims()[0], count])
    }

    fn attend_groups(
        &mut self,
        q: Rows<R>,
        cache: &GpuCache,
        layer: usize,
        spans: &[Span<'_>],
        how: Attend<'_, GpuVector>,
        Groups { ratio, chosen, pooled }: Groups<'_, Rows<R>, GpuCache>,
    ) -> Rows<R> {
        assert!(chosen.is_none_or(|chosen| chosen.dims()[0] == q.dims()[0]));
        let main = Source::new(cache.pages(), layer, spans, how.window);
        let chosen = chosen.map(floats);
        match pooled {
            // The groups come from a second cache, which has one row per group.
            Some((pooled_cache, pooled_layer, pooled_spans)) => {
                let groups = Source::new(pooled_cache.pages(), pooled_layer, pooled_spans, None);
                self.attend_to(&q, &[main, groups.grouped(ratio, 1, chosen)], how, None)
            }
            // The groups come from the main cache, where each has `ratio` rows.
            None => self.attend_to(&q, &[main.grouped(ratio, ratio, chosen)], how, None),
        }
    }

    fn stream_gates(&mut self, logits: Rows<R>, how: StreamGates<'_, GpuVector>) -> Rows<R> {
        self.gates(&logits, how)
    }

    fn read_streams(&mut self, x: &Rows<R>, gates: &Rows<R>, streams: Streams) -> Rows<R> {
        self.block_input(x, gates, streams)
    }

    fn write_streams(&mut self, x: &Rows<R>, y: &Rows<R>, gates: &Rows<R>, streams: Streams) -> Rows<R> {
        self.after_block([x, y, gates], streams)
    }

    fn ngram_gate(&mut self, keys: &Rows<R>, queries: &Rows<R>, value: &Rows<R>) -> Rows<R> {
        self.gated_ngrams([keys, queries, value])
    }

    fn add_convolution(
        &mut self,
        a: &Rows<R>,
        b: &Rows<R>,
        cache: &GpuCache,
        layer: usize,
        spans: &[Span<'_>],
        weights: &GpuVector,
        dilation: usize,
    ) -> Rows<R> {
        self.rows(
            cache.pages().add_convolution(&self.queue, layer, spans, [a, b].map(floats), weights, dilation),
            a.dims(),
        )
    }

    fn experts(&mut self, x: &Rows<R>, work: &[ExpertWork<'_, GpuMatrix>]) -> Rows<R> {
        Kernels::adapted_experts(self, x, work, &[])
    }

    fn adapted_experts(
        &mut self,
        x: &Rows<R>,
        work: &[ExpertWork<'_, GpuMatrix>],
        pairs: &[Option<&GatedPairs>],
    ) -> Rows<R> {
        let count = work.iter().map(|work| work.rows.len()).sum();
        self.rows(self.planned_experts(x, work, pairs), [count, x.dims()[1]])
    }
}
