//! The KV cache on the device, and attention over it.
//!
//! A [`PagedCache`] has a key buffer and a value buffer per layer, each `[pages, kv_heads, page_tokens]` stored rows
//! and allocated up front. A latent cache has keys only.

use coel_kernels::{
    angles::Rotary,
    groups::completed,
    kv::{CacheShape, KvPrecision, Span},
};
use cubecl::{CubeCount, Runtime};

pub(crate) use self::{
    attend::{Source, attend},
    kernel::AttentionKernel,
    side::IndexQueries,
};
use crate::{
    device::{append, attention},
    launch::{PagesArg, ProjectedArg, launch},
    matrix::GpuVector,
    queue::{Queue, Words},
};

mod attend;
mod kernel;
mod side;

/// The most floats of intermediate results in attention or an indexer. Larger batches are processed in chunks of rows.
const SCRATCH_FLOATS_MAX: usize = 16 << 20;
/// A page table on the device grows by at least this many words.
const TABLE_STEP_MIN: usize = 256;
/// A negative limit turns off clipping in the append kernel.
const NO_CLIP: f32 = -1.0;

/// Keys and values of all sessions on one device.
#[derive(Debug)]
pub(crate) struct PagedCache {
    shape: CacheShape,
    /// Keys and values. In a latent cache both are the same buffer.
    layers: Vec<[Words; 2]>,
    is_latent: bool,
    /// It is fixed for the life of the cache, since the stored rows of later layers depend on it.
    kernel: AttentionKernel,
}

fn rows(spans: &[Span<'_>]) -> usize {
    spans.iter().map(|span| span.rows).sum()
}

/// The most rows whose `row_floats` fit the scratch memory, and whose `row_work` multiply-adds fit a submission. It may
/// be 0.
fn fitting_rows<R: Runtime>(queue: &Queue<R>, row_floats: usize, row_work: usize) -> usize {
    let by_memory = SCRATCH_FLOATS_MAX / row_floats;
    queue.work_max().map_or(by_memory, |work_max| by_memory.min(work_max / row_work))
}

/// Builds the page table. It has two words for each row that ends a group of `ratio` positions: the row's visible
/// position count and the offset of its session's page list. The page lists follow.
fn table(spans: &[Span<'_>], ratio: usize) -> Vec<u32> {
    // These spans count groups instead of positions.
    let group_spans = spans.iter().map(|span| completed(span, ratio));
    let groups: usize = group_spans.clone().map(|span| span.rows).sum();
    let page_lists_at = 2 * groups;
    let mut table = Vec::with_capacity(page_lists_at);
    let mut pages = Vec::new();
    for span in group_spans {
        let pages_offset = (page_lists_at + pages.len()) as u32;
        for group in span.past..span.past + span.rows {
            let visible_positions = ((group + 1) * ratio) as u32;
            table.extend([visible_positions, pages_offset]);
        }
        pages.extend_from_slice(span.pages);
    }
    table.extend(pages);
    table
}

/// The first row of each tile, and the end of the last. A tile is up to `rows` rows of one session.
fn tiles(spans: &[Span<'_>], rows: usize) -> Vec<u32> {
    let mut tiles = Vec::new();
    let mut first = 0;
    for span in spans {
        tiles.extend((first..first + span.rows as u32).step_by(rows));
        first += span.rows as u32;
    }
    tiles.push(first);
    tiles
}

/// The norm and the rotation of latent rows.
#[derive(Clone, Copy)]
pub(crate) struct LatentTransform<'a> {
    pub(crate) norm: &'a GpuVector,
    pub(crate) eps: f32,
    /// The number of angles per row.
    pub(crate) half: usize,
    /// Their cosines and sines.
    pub(crate) angles: &'a [Words; 2],
}

fn projected<'a>(values: &'a Words, norm: Option<&'a GpuVector>, heads: usize) -> ProjectedArg<'a> {
    // The values are a placeholder for a missing norm.
    let norm = norm.map_or(values, |norm| &norm.words);
    ProjectedArg { values: values.arg(), norm: norm.arg(), run: norm.len() as u32, heads: heads as u32 }
}

impl PagedCache {
    /// A cache of keys and values. It attends with `preferred` if that kernel supports `shape`.
    pub(crate) fn new<R: Runtime>(queue: &Queue<R>, shape: CacheShape, preferred: AttentionKernel) -> Self {
        let is_supported = preferred.supports(shape.head_dim, shape.precision);
        Self::allocate(queue, shape, false, if is_supported { preferred } else { AttentionKernel::Portable })
    }

    /// A cache of keys only.
    pub(crate) fn latent<R: Runtime>(queue: &Queue<R>, shape: CacheShape) -> Self {
        assert!(shape.kv_heads == 1);
        Self::allocate(queue, shape, true, AttentionKernel::Portable)
    }

    fn allocate<R: Runtime>(queue: &Queue<R>, shape: CacheShape, is_latent: bool, kernel: AttentionKernel) -> Self {
        let words = shape.pages * shape.kv_heads * shape.page_tokens * Self::row_words(shape);
        let layers = (0..shape.layers).map(|_| {
            let keys = queue.reserve(words);
            let values = if is_latent { keys.clone() } else { queue.reserve(words) };
            [keys, values]
        });
        Self { shape, layers: layers.collect(), is_latent, kernel }
    }

    /// Words per head of a stored row.
    fn row_words(shape: CacheShape) -> usize {
        shape.precision.row_bytes(shape.head_dim) / 4
    }

    /// The kernels' code for the cache precision.
    fn kind(shape: CacheShape) -> u32 {
        match shape.precision {
            KvPrecision::F32 => attention::F32,
            KvPrecision::F16 => attention::F16,
            KvPrecision::Q8 => attention::Q8,
        }
    }

    /// The table and the tiles of `spans` on the device.
    fn spans<R: Runtime>(&self, queue: &Queue<R>, spans: &[Span<'_>]) -> [Words; 2] {
        self.group_ends(queue, spans, 1)
    }

    /// Like [`Self::spans`], but the table has only the rows that end a group.
    fn group_ends<R: Runtime>(&self, queue: &Queue<R>, spans: &[Span<'_>], ratio: usize) -> [Words; 2] {
        let mut table = table(spans, ratio);
        // The table's length is an argument of its launches, which should repeat while a sequence grows.
        let step = (table.len().next_power_of_two() / 8).max(TABLE_STEP_MIN);
        table.resize(table.len().max(1).next_multiple_of(step), 0);
        queue.tables([&table, &tiles(spans, self.kernel.tile_rows(self.shape, spans))])
    }

    fn pages<'a>(&self, table: &'a Words) -> PagesArg<'a> {
        let CacheShape { kv_heads, page_tokens, .. } = self.shape;
        let row_words = Self::row_words(self.shape) as u32;
        PagesArg { spans: table.arg(), kv_heads: kv_heads as u32, page_tokens: page_tokens as u32, row_words }
    }

    /// Stores the keys and values of `spans`, and returns the queries, ready for attention.
    pub(crate) fn append<R: Runtime>(
        &self,
        queue: &Queue<R>,
        layer: usize,
        spans: &[Span<'_>],
        [q, k, v]: [Words; 3],
        Rotary { angles, norms, eps, clip }: Rotary<'_, GpuVector>,
        [cos, sin]: &[Words; 2],
    ) -> Words {
        let CacheShape { heads, kv_heads, head_dim, .. } = self.shape;
        let n = rows(spans);
        let half = angles.half();
        assert_eq!([q.len(), k.len(), v.len()], [heads, kv_heads, kv_heads].map(|heads| n * heads * head_dim));
        assert!(!self.is_latent, "a latent cache stores no values");
        assert!(2 * half <= head_dim);
        let q_norm = norms.map(|[q_norm, _]| q_norm);
        let k_norm = norms.map(|[_, k_norm]| k_norm);
        let queries = queue.empty(q.len());
        let [keys, values] = &self.layers[layer];
        // SAFETY: the caller has checked that the spans' pages are within this cache.
        unsafe {
            launch!(
                append::append::Append,
                queue,
                CubeCount::Static((heads + 2 * kv_heads) as u32, n as u32, 1),
                append::THREADS,
                [
                    projected(&q, q_norm, heads),
                    projected(&k, k_norm, kv_heads),
                    v.arg(),
                    cos.arg(),
                    sin.arg(),
                    self.pages(&self.spans(queue, spans)[0]),
                    queries.arg(),
                    keys.arg(),
                    values.arg(),
                    eps,
                    clip.unwrap_or(NO_CLIP),
                    half as u32
                ],
                [norms.is_some(), Self::kind(self.shape), head_dim]
            );
        }
        queries
    }

    /// Stores the latent rows of `spans`, normed and rotated, and returns the queries, ready for attention.
    pub(crate) fn append_latent<R: Runtime>(
        &self,
        queue: &Queue<R>,
        layer: usize,
        spans: &[Span<'_>],
        [absorbed, rotary, compressed]: [Words; 3],
        transform: LatentTransform<'_>,
    ) -> Words {
        let LatentTransform { norm, eps, half, angles: [cos, sin] } = transform;
        let CacheShape { heads, head_dim, .. } = self.shape;
        let n = rows(spans);
        let rank = norm.values.len();
        assert!(self.is_latent && rank + 2 * half == head_dim);
        let widths = [heads * rank, heads * 2 * half, head_dim];
        assert_eq!([&absorbed, &rotary, &compressed].map(Words::len), widths.map(|width| n * width));
        let queries = queue.empty(n * heads * head_dim);
        // SAFETY: the caller has checked that the spans' pages are within this cache.
        unsafe {
            launch!(
                append::append_latent::AppendLatent,
                queue,
                CubeCount::Static(heads as u32 + 1, n as u32, 1),
                append::THREADS,
                [
                    absorbed.arg(),
                    rotary.arg(),
                    compressed.arg(),
                    norm.words.arg(),
                    cos.arg(),
                    sin.arg(),
                    self.pages(&self.spans(queue, spans)[0]),
                    queries.arg(),
                    self.layers[layer][0].arg(),
                    eps,
                    half as u32
                ],
                [Self::kind(self.shape), head_dim]
            );
        }
        queries
    }

    /// The distinct buffers of `layer`, and the words that a page takes in each.
    pub(crate) fn buffers(&self, layer: usize) -> (&[Words], usize) {
        let count = if self.is_latent { 1 } else { 2 };
        let page_words = self.shape.kv_heads * self.shape.page_tokens * Self::row_words(self.shape);
        (&self.layers[layer][..count], page_words)
    }

    pub(crate) fn shape(&self) -> CacheShape {
        self.shape
    }
}

#[cfg(test)]
mod tests {
    use coel_kernels::attention::Attend;
    use cubecl::wgpu::WgpuRuntime;

    use super::*;
    use crate::{
        device::{dot::Language, indexer},
        queue::MatmulInput,
        vulkan,
    };

    const ROWS: usize = 7;
    const HEADS: usize = 4;
    const DIM: usize = 32;
    const SPANS: [Span<'static>; 1] = [Span { rows: ROWS, past: 0, pages: &[0] }];

    /// Runs `operation` on a cache and queries of [`ROWS`] rows. With each limit on the work in a submission, it must
    /// take the given launches and return the same values.
    #[track_caller]
    fn check_split(limits: [(usize, u64); 3], operation: impl Fn(&Queue<WgpuRuntime>, &PagedCache, Words) -> Words) {
        let Some(opened) = vulkan::or_skip(vulkan::open(0)) else { return };
        let mut queue = Queue::on_wgpu(WgpuRuntime::client(&opened.device), opened.lost, "vulkan:0".into());
        let values = |count: usize| Vec::from_iter((0..count).map(|index| (index as f32).sin()));
        let precision = KvPrecision::F32;
        let shape =
            CacheShape { layers: 1, pages: 1, page_tokens: 16, heads: HEADS, kv_heads: 1, head_dim: DIM, precision };
        let cache = PagedCache::latent(&queue, shape);
        cache.store(&queue, 0, &SPANS, &queue.upload(&values(ROWS * DIM)), None);
        let q = queue.upload(&values(ROWS * HEADS * DIM));
        // The outputs stay allocated, so that skipped rows cannot find their results in a reused buffer.
        let outputs = limits.map(|(work_max, launches)| {
            queue.set_work_max(work_max as u64);
            let before = queue.counts().launches;
            let output = operation(&queue, &cache, q.clone());
            assert_eq!(queue.counts().launches - before, launches, "at most {work_max} multiply-adds");
            output
        });
        let [first, second, third] = outputs.map(|output| queue.read(vec![output])()[0].to_vec());
        assert_eq!(first, third);
        assert_eq!(second, third);
    }

    #[test]
    fn index_scores_that_exceed_a_submission_are_split() {
        let row_work = indexer::THREADS * HEADS * DIM;
        // A chunk has at least one row, and takes two launches.
        check_split([(1, 14), (3 * row_work, 6), (1 << 30, 2)], |queue, cache, q| {
            cache.top_groups(queue, 0, &SPANS, &IndexQueries { q, weights: None }, 1, 3)
        });
    }

    #[test]
    fn attention_that_exceeds_a_submission_is_split() {
        let row_work = HEADS * attention::RUN * 2 * DIM;
        // A chunk has at least one tile of two rows, and takes two launches.
        check_split([(1, 8), (4 * row_work, 4), (1 << 30, 2)], |queue, cache, q| {
            let mut how = Attend::new(0.2);
            how.latent = Some(DIM);
            let out = MatmulInput { words: queue.empty(q.len()), int8_at: 0 };
            attend(queue, &[Source::new(cache, 0, &SPANS, None)], how, &q, None, &out, Language::Wgsl);
            out.words
        });
    }

    #[test]
    fn page_table_lists_visible_positions_and_pages() {
        let spans = [Span { rows: 2, past: 3, pages: &[7, 9] }, Span { rows: 1, past: 0, pages: &[4] }];
        assert_eq!(table(&spans, 1), [4, 6, 5, 6, 1, 8, 7, 9, 4]);
        assert_eq!(table(&spans, 2), [4, 2, 7, 9, 4]);
    }
}
