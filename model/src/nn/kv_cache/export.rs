//! Exports pages and slots of recurrent state as bytes, one layer at a time, and imports them bit for bit.
//!
//! A layer may have several caches in one pool, and an exported page concatenates their rows. Its size and contents do
//! not depend on the size of the pool or on the other layers. Only kernels of the same class can import it.

use coel_kernels::{DynKernels, groups::GroupPages, kv::CacheShape};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::{CachePlan, Group, KvCache, SequenceChunk, Table, WindowPages, trial::word};

#[cfg(test)]
mod tests;

/// A pool from which sessions get page numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CachePool {
    Full,
    /// An index into [`CachePlan::windows`].
    Window(usize),
    /// The pool of recurrent state, whose pages are slots.
    State,
}

/// The pages of each pool that survive a resize: the old number of each, indexed by its new one. The full pool is
/// first.
pub(crate) type Carried = Vec<(CachePool, Vec<u32>)>;

/// Pages per copy in a resize, which bounds a GPU's staging buffers.
const COPY_PAGES: usize = 16;

/// Why pages cannot be exported or imported. The cache is unchanged.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExportError {
    #[error("these kernels cannot export or import cache pages")]
    Unsupported,
    #[error("layer {0} is not in this cache")]
    Layer(usize),
    #[error("page {page} does not exist; the pool has {pages} pages")]
    Page { page: u32, pages: usize },
    #[error("the pages take {expected} bytes, but {found} were given")]
    Length { expected: usize, found: usize },
}

/// One device cache's share of an exported page.
#[derive(Clone, Copy)]
struct Part {
    group: usize,
    /// The layer's index in the group.
    slot: usize,
    bytes: usize,
    /// The number of positions that a side cache pools into one row, if it does not divide the positions of a page. The
    /// device cache then has a page for each row.
    uneven_ratio: Option<usize>,
}

impl Part {
    /// The pages of the device cache that belong to `pages` of the pool.
    fn device_pages(self, pages: &[u32], page_tokens: usize) -> Vec<u32> {
        let each = self.uneven_ratio.map_or(1, |ratio| page_tokens.div_ceil(ratio)) as u32;
        pages.iter().flat_map(|page| page * each..(page + 1) * each).collect()
    }

    /// The number of bytes that a sequence has written at the start of its `index`-th page. The remaining bytes are
    /// stale data from the page's previous user.
    fn written(self, index: usize, page_tokens: usize) -> usize {
        let Some(ratio) = self.uneven_ratio else { return self.bytes };
        let rows_before_page = index * page_tokens / ratio;
        let rows_through_page = (index + 1) * page_tokens / ratio;
        let row_bytes = self.bytes / page_tokens.div_ceil(ratio);
        (rows_through_page - rows_before_page) * row_bytes
    }
}

impl CachePlan {
    /// The exported size of one page of `layer` in `pool`. It is 0 if the layer does not use the pool.
    pub(crate) fn page_bytes(&self, layer: usize, pool: CachePool) -> usize {
        self.parts(layer, pool).iter().flatten().map(|part| part.bytes).sum()
    }

    /// `None` if the plan does not have the layer.
    fn parts(&self, layer: usize, pool: CachePool) -> Option<Vec<Part>> {
        let slots = self.slots.get(layer.checked_sub(self.first_layer)?)?;
        let page_tokens = self.page_tokens;
        let paged = |table: Table| table.map_or(CachePool::Full, CachePool::Window);
        let row_bytes = |shape: CacheShape| shape.kv_heads * shape.precision.row_bytes(shape.head_dim);
        let part = |&(group, slot): &(usize, usize)| {
            let (group_pool, bytes, ratio) = match self.groups[group] {
                Group::KeysAndValues(table, shape) => (paged(table), 2 * page_tokens * row_bytes(shape), 1),
                Group::Latent(table, shape) => (paged(table), page_tokens * row_bytes(shape), 1),
                Group::Side(table, shape, side) => {
                    let rows = GroupPages::new(page_tokens, side.ratio).rows_per_page();
                    (paged(table), rows * row_bytes(shape), side.ratio)
                }
                Group::Recurrent(shape) => (CachePool::State, shape.slot_bytes() as usize / shape.layers, 1),
            };
            let uneven_ratio = (!page_tokens.is_multiple_of(ratio)).then_some(ratio);
            (group_pool == pool).then_some(Part { group, slot, bytes, uneven_ratio })
        };
        Some(slots.iter().filter_map(part).collect())
    }

    fn pool_pages(&self, pool: CachePool) -> usize {
        match pool {
            CachePool::Full => self.pages,
            CachePool::Window(index) => self.windows.get(index).map_or(0, |window| window.pool_pages(self.pages)),
            CachePool::State => self.state_slots,
        }
    }
}

impl KvCache {
    /// See [`CachePlan::page_bytes`].
    pub(crate) fn page_bytes(&self, layer: usize, pool: CachePool) -> usize {
        self.plan.page_bytes(layer, pool)
    }

    /// The concatenated contents of `pages`, which must be full and consecutive pages of one sequence. `first` is the
    /// index of `pages[0]` in that sequence's page table.
    pub(crate) fn export(
        &self,
        kernels: &dyn DynKernels,
        layer: usize,
        pool: CachePool,
        first: usize,
        pages: &[u32],
    ) -> Result<Vec<u8>, ExportError> {
        let parts = self.checked_parts(kernels, layer, pool, pages)?;
        let page_tokens = self.plan.page_tokens;
        let read = |part: Part| {
            kernels.export_pages(&self.memory[part.group], part.slot, &part.device_pages(pages, page_tokens))
        };
        // A single part without stale bytes already has the exported layout.
        if let [only @ Part { uneven_ratio: None, .. }] = parts[..] {
            return Ok(read(only));
        }
        let page_bytes = self.page_bytes(layer, pool);
        let mut bytes = vec![0; pages.len() * page_bytes];
        let mut offset = 0;
        for part in parts {
            for (index, stored) in read(part).chunks_exact(part.bytes).enumerate() {
                let written = part.written(first + index, page_tokens);
                bytes[index * page_bytes + offset..][..written].copy_from_slice(&stored[..written]);
            }
            offset += part.bytes;
        }
        Ok(bytes)
    }

    /// Overwrites `pages` with the [exported](Self::export) pages in `bytes`.
    pub(crate) fn import(
        &mut self,
        kernels: &dyn DynKernels,
        layer: usize,
        pool: CachePool,
        pages: &[u32],
        bytes: &[u8],
    ) -> Result<(), ExportError> {
        let parts = self.checked_parts(kernels, layer, pool, pages)?;
        let page_bytes = self.page_bytes(layer, pool);
        if bytes.len() != pages.len() * page_bytes {
            return Err(ExportError::Length { expected: pages.len() * page_bytes, found: bytes.len() });
        }
        let mut offset = 0;
        for part in parts {
            let shares = bytes.chunks_exact(page_bytes).map(|page| &page[offset..offset + part.bytes]);
            // A part that fills the page is imported without a copy.
            let gathered = (part.bytes < page_bytes).then(|| shares.collect::<Vec<_>>().concat());
            let pages = part.device_pages(pages, self.plan.page_tokens);
            kernels.import_pages(&mut self.memory[part.group], part.slot, &pages, gathered.as_deref().unwrap_or(bytes));
            offset += part.bytes;
        }
        Ok(())
    }

    /// Overwrites the pages that `chunk` would write with random rows, and its recurrent state with zeros. Pages that
    /// were never written share one page of physical memory, so reading them would be too fast for a benchmark.
    pub(crate) fn fill(&mut self, kernels: &dyn DynKernels, chunk: &SequenceChunk, windows: &WindowPages) {
        let plan = &self.plan;
        let written = chunk.past / plan.page_tokens..(chunk.past + chunk.tokens.len()).div_ceil(plan.page_tokens);
        let mut pools = vec![(CachePool::Full, &chunk.pages[written.clone()])];
        for (index, table) in windows.iter().enumerate().take(plan.windows.len()) {
            pools.push((CachePool::Window(index), &table[written.clone()]));
        }
        // Only the state after a request's last chunk is read.
        if chunk.wanted > 0 {
            let written_slot = &self.state_slots(windows)[1..];
            pools.push((CachePool::State, written_slot));
        }
        let mut rng = ChaCha8Rng::seed_from_u64(chunk.past as u64);
        for (pool, pages) in pools {
            for part in (plan.first_layer..).map_while(|layer| plan.parts(layer, pool)).flatten() {
                let mut bytes = vec![0; pages.len() * part.bytes];
                if let Group::KeysAndValues(_, shape) | Group::Latent(_, shape) | Group::Side(_, shape, _) =
                    plan.groups[part.group]
                {
                    bytes.as_chunks_mut().0.fill_with(|| word(shape.precision, &mut rng).to_le_bytes());
                }
                let pages = part.device_pages(pages, plan.page_tokens);
                kernels.import_pages(&mut self.memory[part.group], part.slot, &pages, &bytes);
            }
        }
    }

    /// Moves the `carried` pages into a cache of another size. Each group passes through host memory, and is freed
    /// before its successor is allocated.
    pub(crate) fn resized(self, kernels: &dyn DynKernels, plan: CachePlan, carried: &Carried) -> Self {
        let plan = plan.split_for(kernels);
        let mut memory = Vec::new();
        for (group, old) in self.memory.into_iter().enumerate() {
            let mut copies = Vec::new();
            for (pool, pages) in carried {
                let renumbered = Vec::from_iter(0..pages.len() as u32);
                let parts = (plan.first_layer..).map_while(|layer| plan.parts(layer, *pool)).flatten();
                for part in parts.filter(|part| part.group == group) {
                    for (from, to) in pages.chunks(COPY_PAGES).zip(renumbered.chunks(COPY_PAGES)) {
                        let from = part.device_pages(from, plan.page_tokens);
                        let to = part.device_pages(to, plan.page_tokens);
                        copies.push((part.slot, to, kernels.export_pages(&old, part.slot, &from)));
                    }
                }
            }
            drop(old);
            let mut new = plan.groups[group].allocate(kernels);
            for (slot, to, bytes) in copies {
                kernels.import_pages(&mut new, slot, &to, &bytes);
            }
            memory.push(new);
        }
        Self { plan, memory }
    }

    fn checked_parts(
        &self,
        kernels: &dyn DynKernels,
        layer: usize,
        pool: CachePool,
        pages: &[u32],
    ) -> Result<Vec<Part>, ExportError> {
        if !kernels.can_export_pages() {
            return Err(ExportError::Unsupported);
        }
        let total = self.plan.pool_pages(pool);
        match pages.iter().find(|page| **page as usize >= total) {
            Some(&page) => Err(ExportError::Page { page, pages: total }),
            None => self.plan.parts(layer, pool).ok_or(ExportError::Layer(layer)),
        }
    }
}
