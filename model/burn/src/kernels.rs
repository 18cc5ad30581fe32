//! The engine's interface to the executor: [`Kernels`] for experts, the cache and transfers, and an [`Interpreter`] for
//! layers.

use std::{ops::Range, sync::Arc};

use burn::tensor::{Tensor, backend::Backend};
use coel_kernels::{
    DeviceCache, DeviceRows, DeviceTag, ExpertWork, Kernels, Rows,
    angles::Rotary,
    decoder::{self, Interpreter, Mixing},
    kv::{CacheShape, Span},
    low_rank::{AdaptedRows, GatedPairs, Term},
    recurrent::{StateShape, StateSpan},
    side::{Paged, SideShape},
};
use coel_weights::{config::ModelSpec, error::LoadError, slices::Weight, tensors::Tensors};

use crate::{
    array::Array, attention::Attention, cache::Cache, cached::Cached, decoder::Decoder, matrix::Matrix, ops,
    pages::Pages, platform::Platform, side_cache::SideCache, states::States,
};

pub(crate) struct BurnKernels<B: Backend> {
    class: &'static str,
    platform: Arc<dyn Platform<B>>,
}

impl<B: Backend> BurnKernels<B> {
    pub(crate) fn new(class: &'static str, platform: Arc<dyn Platform<B>>) -> Self {
        Self { class, platform }
    }
}

impl<B: Backend> Kernels for BurnKernels<B> {
    type Backend = B;
    type Matrix = Matrix<B>;
    type Vector = Array<B>;
    type Cache = Cache<B>;

    fn class(&self) -> String {
        self.class.into()
    }

    fn tag(&self) -> DeviceTag {
        self.platform.tag()
    }

    fn interpreter(&self) -> Option<&dyn Interpreter> {
        Some(self)
    }

    fn matrix(&self, weight: Weight) -> Matrix<B> {
        Matrix::new(&*self.platform, weight)
    }

    fn weight(&self, matrix: &Matrix<B>) -> Weight {
        matrix.weight(&*self.platform)
    }

    fn bytes(&self, weight: &Weight) -> u64 {
        Matrix::bytes(&*self.platform, weight)
    }

    fn wait(&self) {
        self.platform.wait();
    }

    fn vector(&self, values: Vec<f32>) -> Array<B> {
        Array::row(values, self.platform.device())
    }

    fn cache(&self, shape: CacheShape) -> Cache<B> {
        Pages::new(&*self.platform, shape).into()
    }

    fn latent_cache(&self, shape: CacheShape) -> Cache<B> {
        Pages::latent(&*self.platform, shape).into()
    }

    fn state_cache(&self, shape: StateShape) -> Cache<B> {
        States::new(&*self.platform, shape).into()
    }

    fn can_export_pages(&self) -> bool {
        true
    }

    fn export_pages(&self, cache: &Cache<B>, layer: usize, pages: &[u32]) -> Vec<u8> {
        cache.export(&*self.platform, layer, pages)
    }

    fn import_pages(&self, cache: &mut Cache<B>, layer: usize, pages: &[u32], bytes: &[u8]) {
        cache.import(&*self.platform, layer, pages, bytes);
    }

    fn upload(&self, values: Vec<f32>, width: usize) -> Rows<Self> {
        let rows = values.len() / width;
        Array::<B>::new(values, [rows, width], self.platform.device()).into()
    }

    fn download(&self, rows: Rows<Self>) -> Vec<f32> {
        self.platform.download(rows.into())
    }

    fn select(&self, rows: &Rows<Self>, ranges: &[(usize, usize)]) -> Rows<Self> {
        let chosen = ranges.iter().flat_map(|&(first, count)| first..first + count);
        Array::from(rows).rows(chosen).into()
    }

    fn linears(&mut self, x: &Rows<Self>, matrices: &[(&Matrix<B>, Option<&Array<B>>)]) -> Vec<Rows<Self>> {
        matrices.iter().map(|(matrix, bias)| ops::linear(&*self.platform, &x.into(), matrix, *bias).into()).collect()
    }

    fn rms_norm(&mut self, x: &Rows<Self>, weight: &Array<B>, eps: f32) -> Rows<Self> {
        ops::rms_norm(x.into(), weight, eps).into()
    }

    fn add_norm(&mut self, a: &Rows<Self>, b: Rows<Self>, weight: &Array<B>, eps: f32) -> [Rows<Self>; 2] {
        let sum = Array::from(b) + Array::from(a);
        [sum.clone().into(), ops::rms_norm(sum, weight, eps).into()]
    }

    fn append(
        &mut self,
        cache: &mut Cache<B>,
        layer: usize,
        spans: &[Span<'_>],
        qkv: [Rows<Self>; 3],
        rotary: Rotary<'_, Array<B>>,
    ) -> Rows<Self> {
        let [q, k, v] = ops::position(qkv.map(Array::from), cache.pages().shape().head_dim, &rotary);
        cache.pages_mut().write(&*self.platform, layer, spans, vec![k, v]);
        q.into()
    }

    fn attention(
        &mut self,
        q: Rows<Self>,
        cache: &Cache<B>,
        layer: usize,
        window: Option<usize>,
        spans: &[Span<'_>],
    ) -> Rows<Self> {
        let scale = (cache.pages().shape().head_dim as f32).sqrt().recip();
        let attention = Attention { window, ..Attention::new(&*self.platform, cache.pages(), layer, scale) };
        attention.apply(q.into(), spans).into()
    }

    fn experts(&mut self, x: &Rows<Self>, work: &[ExpertWork<'_, Matrix<B>>]) -> Rows<Self> {
        Kernels::adapted_experts(self, x, work, &[])
    }

    fn adapted_experts(
        &mut self,
        x: &Rows<Self>,
        work: &[ExpertWork<'_, Matrix<B>>],
        pairs: &[Option<&GatedPairs>],
    ) -> Rows<Self> {
        let platform = &*self.platform;
        let x = Array::from(x);
        let nonempty: Vec<_> = work.iter().enumerate().filter(|(_, work)| !work.rows.is_empty()).collect();
        let run_expert = |task: usize| {
            let (index, ExpertWork { expert, rows }) = nonempty[task];
            let expert_pairs = pairs.get(index).copied().flatten();
            // One low-rank term for each of the expert's matrices that the adapter updates.
            let by_matrix = expert_pairs.into_iter().flat_map(GatedPairs::each).enumerate();
            let terms =
                by_matrix.filter_map(|(matrix, pair)| Some(Term { matrix, pair: pair.as_ref()?, rows: 0..rows.len() }));
            let x = x.clone().rows(rows.iter().map(|&row| row as usize));
            ops::adapted_gated(platform, x, expert, &terms.collect::<Vec<_>>())
        };
        Array::cat(platform.map(nonempty.len(), &run_expert), 0).into()
    }
}

impl<B: Backend> Interpreter for BurnKernels<B> {
    fn load(
        &self,
        spec: &ModelSpec,
        layers: Range<usize>,
        tensors: &Tensors,
    ) -> Result<Box<dyn decoder::Decoder>, LoadError> {
        let decoder = Decoder::load_on(self.platform.clone(), spec, layers, tensors)?;
        Ok(Box::new(Erased { decoder, tag: self.tag() }))
    }
}

/// A [`Decoder`] behind the engine's type-erased handles.
struct Erased<B: Backend> {
    decoder: Decoder<B>,
    tag: DeviceTag,
}

impl<B: Backend> Erased<B> {
    fn typed(&self, rows: &DeviceRows) -> Tensor<B, 2> {
        self.tag.check(rows);
        rows.as_tensor::<BurnKernels<B>>().clone()
    }

    fn typed_cache<'a>(&self, cache: &'a mut DeviceCache) -> &'a mut Cache<B> {
        self.tag.check(cache);
        cache.get_mut::<BurnKernels<B>>()
    }

    fn erased(&self, rows: Tensor<B, 2>) -> DeviceRows {
        DeviceRows::tagged::<BurnKernels<B>>(rows, self.tag)
    }
}

impl<B: Backend> decoder::Decoder for Erased<B> {
    fn embed(&self, rows: DeviceRows) -> DeviceRows {
        self.erased(self.decoder.embed(self.typed(&rows)))
    }

    fn mix(
        &self,
        layer: usize,
        residual: &DeviceRows,
        cache: &mut DeviceCache,
        slot: usize,
        spans: &[Span<'_>],
    ) -> [DeviceRows; 2] {
        self.decoder
            .mix(layer, self.typed(residual), self.typed_cache(cache), slot, spans)
            .map(|rows| self.erased(rows))
    }

    fn adapted_mix(
        &self,
        layer: usize,
        residual: &DeviceRows,
        cache: &mut DeviceCache,
        slot: usize,
        spans: &[Span<'_>],
        adapted: &[AdaptedRows<'_>],
    ) -> Option<[DeviceRows; 2]> {
        let mut mixing = Mixing::new(cache, slot, spans);
        mixing.adapted = adapted;
        self.mix_layer(layer, residual, mixing)
    }

    fn mix_layer(&self, layer: usize, residual: &DeviceRows, mixing: Mixing<'_>) -> Option<[DeviceRows; 2]> {
        let Mixing { cache, slot, spans, states, adapted, mut sides, ngrams, images, selection, .. } = mixing;
        let mut cached = Cached { states, images, ..self.decoder.cached(self.typed_cache(cache), slot, spans) };
        for SideShape { side, .. } in SideShape::of_layer(&self.decoder.spec().layers()[layer]) {
            let Paged { cache, slot, spans } = sides.take(side);
            cached.sides.push((side, SideCache { pages: self.typed_cache(cache).pages_mut(), slot, spans }));
        }
        let ngrams = ngrams.map(|rows| self.typed(rows).into());
        // Layers that share a selection pass it from one to the next, through `selection`. Without it, such a layer
        // cannot run, and the result is `None`.
        if self.decoder.spec().reuses_selection(layer) {
            let previous = selection.as_deref()?.as_ref()?;
            cached.load_selection(self.typed(previous).into());
        }
        let mixed = self.decoder.mix_cached(layer, self.typed(residual), &mut cached, ngrams, adapted);
        if self.decoder.spec().reuses_selection(layer + 1) {
            *selection? = Some(self.erased(cached.selection_rows().into()));
        }
        Some(mixed.map(|rows| self.erased(rows)))
    }

    fn skip_mixer(&self, layer: usize, residual: &DeviceRows, adapted: &[AdaptedRows<'_>]) -> Option<[DeviceRows; 2]> {
        Some(self.decoder.skip_mixer(layer, self.typed(residual), adapted).map(|rows| self.erased(rows)))
    }

    fn recurrent_mix(
        &self,
        layer: usize,
        residual: &DeviceRows,
        cache: &mut DeviceCache,
        slot: usize,
        spans: &[StateSpan],
    ) -> Option<[DeviceRows; 2]> {
        let residual = self.typed(residual);
        let cache = self.typed_cache(cache);
        Some(self.decoder.recurrent_mix(layer, residual, cache, slot, spans)?.map(|rows| self.erased(rows)))
    }

    fn scores(&self, layer: usize, normed: &DeviceRows) -> DeviceRows {
        self.stream_scores(layer, normed, normed)
    }

    fn stream_scores(&self, layer: usize, residual: &DeviceRows, normed: &DeviceRows) -> DeviceRows {
        self.erased(self.decoder.scores(layer, self.typed(residual), self.typed(normed)))
    }

    fn choose(&self, layer: usize, scores: DeviceRows) -> Vec<Vec<(u16, f32)>> {
        self.decoder.choose(layer, self.typed(&scores))
    }

    fn feed_forward(
        &self,
        layer: usize,
        residual: &DeviceRows,
        normed: &DeviceRows,
        routed: Option<DeviceRows>,
    ) -> DeviceRows {
        self.erased(self.decoder.feed_forward(
            layer,
            self.typed(residual),
            self.typed(normed),
            routed.as_ref().map(|rows| self.typed(rows)),
        ))
    }

    fn adapted_feed_forward(
        &self,
        layer: usize,
        residual: &DeviceRows,
        normed: &DeviceRows,
        routed: Option<DeviceRows>,
        adapted: &[AdaptedRows<'_>],
    ) -> Option<DeviceRows> {
        let residual = self.typed(residual);
        let normed = self.typed(normed);
        let routed = routed.as_ref().map(|rows| self.typed(rows));
        Some(self.erased(self.decoder.adapted_feed_forward(layer, residual, normed, routed, adapted)))
    }

    fn logits(&self, residual: &DeviceRows) -> DeviceRows {
        self.erased(self.decoder.logits(self.typed(residual)))
    }
}
