//! The caches of a range of layers on a device.
//!
//! Layers whose caches have the same kind and shape share one [`DeviceCache`]. Side caches are grouped the same way. A
//! session has a page table for full attention, one for each window size, and two slots for recurrent layers.
//! [`serve`](crate::serve) assigns them to sessions.

use std::{borrow::Cow, ops::Range};

use coel_common::slots::StateSlots;
use coel_kernels::{
    DeviceCache, DynKernels,
    groups::GroupPages,
    kv::{CacheShape, KvPrecision, Span},
    recurrent::{DeltaShape, StateShape},
    side::{Paged, SideShape, Sides},
};
use coel_weights::config::{Attention, LayerSpec, Mixer, ModelSpec};

pub(crate) use self::export::{CachePool, Carried, ExportError};
use super::{
    batch::{DecodeError, SequenceChunk},
    window::Window,
};

mod export;
mod trial;

/// A chunk's page table for each of [`CachePlan::windows`]. Entries before the window are placeholders, which attention
/// never reads.
///
/// With recurrent layers, one more table follows: the slot that the chunk reads, and the slot that it writes.
pub(crate) type WindowPages = Vec<Vec<u32>>;

/// The default state slots, for a chunk that was assigned none. Such a chunk starts a sequence, so it reads no state.
const ONLY_SLOT: [u32; 2] = [0, 0];

/// The CPU's caches are allocated in up to this many runs of layers, so that a [resize](KvCache::resized) copies one
/// run at a time. Each run makes at least one huge page resident.
const CPU_RUNS: usize = 8;

/// An index into [`CachePlan::windows`], or `None` for the full page table.
type Table = Option<usize>;

/// Layers that share a device cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Group {
    KeysAndValues(Table, CacheShape),
    Latent(Table, CacheShape),
    Side(Table, CacheShape, SideShape),
    Recurrent(StateShape),
}

impl Group {
    fn layers(&mut self) -> &mut usize {
        match self {
            Self::KeysAndValues(_, shape) | Self::Latent(_, shape) | Self::Side(_, shape, _) => &mut shape.layers,
            Self::Recurrent(shape) => &mut shape.layers,
        }
    }

    fn bytes(&self) -> u64 {
        let rows = |shape: &CacheShape| {
            let token = shape.layers * shape.kv_heads * shape.precision.row_bytes(shape.head_dim);
            token as u64 * (shape.pages * shape.page_tokens) as u64
        };
        match self {
            Self::KeysAndValues(_, shape) => 2 * rows(shape),
            Self::Latent(_, shape) | Self::Side(_, shape, _) => rows(shape),
            Self::Recurrent(shape) => shape.slot_bytes() * shape.slots as u64,
        }
    }

    fn allocate(&self, kernels: &dyn DynKernels) -> DeviceCache {
        match *self {
            Self::KeysAndValues(_, shape) => kernels.cache(shape),
            Self::Latent(_, shape) | Self::Side(_, shape, _) => kernels.latent_cache(shape),
            Self::Recurrent(shape) => kernels.state_cache(shape),
        }
    }
}

/// The device caches that a range of layers needs.
#[derive(Debug)]
pub(crate) struct CachePlan {
    /// Pages in the full-attention pool. Sessions are assigned its page numbers even if no layer uses the pool.
    pages: usize,
    page_tokens: usize,
    /// Slots in each recurrent group.
    state_slots: usize,
    windows: Vec<Window>,
    groups: Vec<Group>,
    first_layer: usize,
    /// For each layer, a `(group, index within the group)` pair for each of its caches.
    slots: Vec<Vec<(usize, usize)>>,
}

/// The index of `item` in `items`, to which it is added if it is new.
fn intern<T: PartialEq>(items: &mut Vec<T>, item: T) -> usize {
    if let Some(index) = items.iter().position(|known| *known == item) {
        return index;
    }
    items.push(item);
    items.len() - 1
}

impl CachePlan {
    /// Layers with full or latent attention get `pages` pages, sliding-window layers get [fewer](Window::pool_pages),
    /// and recurrent layers get a matching number of [slots](StateSlots).
    pub(crate) fn new(
        spec: &ModelSpec,
        layers: Range<usize>,
        pages: usize,
        page_tokens: usize,
        precision: KvPrecision,
    ) -> Self {
        let state_slots = StateSlots::for_tokens(pages * page_tokens).total();
        let plan = Self { first_layer: layers.start, ..Self::empty(pages, page_tokens, state_slots) };
        plan.with_layers(&spec.layers()[layers], precision, true)
    }

    /// Replaces the number of slots in each recurrent group.
    pub(crate) fn with_state_slots(mut self, slots: StateSlots) -> Self {
        self.state_slots = slots.total();
        for group in &mut self.groups {
            if let Group::Recurrent(shape) = group {
                shape.slots = slots.total();
            }
        }
        self
    }

    fn empty(pages: usize, page_tokens: usize, state_slots: usize) -> Self {
        Self {
            pages,
            page_tokens,
            state_slots,
            windows: Vec::new(),
            groups: Vec::new(),
            first_layer: 0,
            slots: Vec::new(),
        }
    }

    /// Adds the caches of `layers` to an empty plan. Without `has_windows`, all layers use the full page table.
    fn with_layers(mut self, layers: &[LayerSpec], precision: KvPrecision, has_windows: bool) -> Self {
        let pages = self.pages;
        let page_tokens = self.page_tokens;
        // Groups are interned with a layer count of 0, so that equal shapes compare equal. Layers are counted below.
        let mut groups_by_layer = Vec::new();
        for layer in layers {
            // The page table for a window, and the number of pages in its pool.
            let mut pool = |window: Option<Window>| match window {
                Some(window) if has_windows => (Some(intern(&mut self.windows, window)), window.pool_pages(pages)),
                _ => (None, pages),
            };
            let (table, pages) = pool(Window::of_layer(layer, page_tokens));
            let shape = |heads, kv_heads, head_dim| CacheShape {
                layers: 0,
                pages,
                page_tokens,
                heads,
                kv_heads,
                head_dim,
                precision,
            };
            let main = match &layer.mixer {
                // These layers have no cache of their own.
                Mixer::None | Mixer::Attention(Attention { kv_from: Some(_), .. }) => {
                    groups_by_layer.push(Vec::new());
                    continue;
                }
                Mixer::Attention(attention) => {
                    Group::KeysAndValues(table, shape(attention.heads, attention.kv_heads, attention.head_dim))
                }
                Mixer::Latent(latent) => Group::Latent(table, shape(latent.heads, 1, latent.row_width())),
                Mixer::Compressed(attention) => Group::Latent(table, shape(attention.heads, 1, attention.head_dim)),
                Mixer::DeltaNet(net) => {
                    let delta = DeltaShape {
                        key_heads: net.key_heads,
                        value_heads: net.value_heads,
                        key_dim: net.key_dim,
                        value_dim: net.value_dim,
                        taps: net.conv_kernel,
                    };
                    Group::Recurrent(StateShape { layers: 0, slots: self.state_slots, delta })
                }
            };
            let sides = SideShape::of_layer(layer).into_iter().map(|side| {
                let (table, pages) = pool(Window::of_side(side, page_tokens));
                Group::Side(table, CacheShape { layers: 0, ..side.cache_shape(pages, page_tokens, precision) }, side)
            });
            let groups: Vec<usize> = sides.chain([main]).map(|group| intern(&mut self.groups, group)).collect();
            groups_by_layer.push(groups);
        }
        let mut add_to_group = |group: usize| {
            let layer_count = self.groups[group].layers();
            let slot = *layer_count;
            *layer_count += 1;
            (group, slot)
        };
        self.slots =
            groups_by_layer.into_iter().map(|groups| groups.into_iter().map(&mut add_to_group).collect()).collect();
        self
    }

    /// On the CPU, splits each group into up to [`CPU_RUNS`] runs of consecutive layers. On a GPU the groups stay
    /// whole, because each uploads its page tables.
    fn split_for(mut self, kernels: &dyn DynKernels) -> Self {
        let runs = if kernels.class().starts_with("cpu") { CPU_RUNS } else { 1 };
        let run_layers = self.slots.len().div_ceil(runs);
        let whole = std::mem::take(&mut self.groups);
        let mut keys = Vec::new();
        for (layer, slots) in self.slots.iter_mut().enumerate() {
            for (group, slot) in slots {
                // Each pair of a run and a whole group becomes a group of its own.
                let index = intern(&mut keys, (layer / run_layers, *group));
                let is_new = index == self.groups.len();
                if is_new {
                    let mut part = whole[*group];
                    *part.layers() = 0;
                    self.groups.push(part);
                }
                let layers = self.groups[index].layers();
                *group = index;
                *slot = *layers;
                *layers += 1;
            }
        }
        self
    }

    /// The distinct windows of the layers. Each has a pool of pages.
    pub(crate) fn windows(&self) -> &[Window] {
        &self.windows
    }

    /// Whether any layer is recurrent.
    pub(crate) fn has_state(&self) -> bool {
        self.groups.iter().any(|group| matches!(group, Group::Recurrent(_)))
    }

    /// The memory of all caches.
    pub(crate) fn bytes(&self) -> u64 {
        self.groups.iter().map(Group::bytes).sum()
    }
}

/// The keys, values and recurrent state of all sessions of a device.
pub struct KvCache {
    plan: CachePlan,
    /// One for each group of the plan.
    memory: Vec<DeviceCache>,
}

impl KvCache {
    /// An empty cache whose layers all have keys and values of one `shape`.
    pub fn uniform(kernels: &dyn DynKernels, shape: CacheShape) -> Self {
        let groups = vec![Group::KeysAndValues(None, shape)];
        let slots = (0..shape.layers).map(|slot| vec![(0, slot)]).collect();
        Self::with_plan(kernels, CachePlan { groups, slots, ..CachePlan::empty(shape.pages, shape.page_tokens, 0) })
    }

    /// An f32 cache with a single page of `tokens` positions, for a model of any family. The whole sequence must be run
    /// as one chunk.
    pub(crate) fn for_one_chunk(kernels: &dyn DynKernels, spec: &ModelSpec, tokens: usize) -> Self {
        Self::with_plan(kernels, CachePlan::empty(1, tokens, 1).with_layers(spec.layers(), KvPrecision::F32, false))
    }

    pub(crate) fn with_plan(kernels: &dyn DynKernels, plan: CachePlan) -> Self {
        let plan = plan.split_for(kernels);
        Self { memory: plan.groups.iter().map(|group| group.allocate(kernels)).collect(), plan }
    }

    /// The positions that a chunk's pages can hold.
    pub(super) fn capacity(&self, chunk: &SequenceChunk, windows: &WindowPages) -> usize {
        let tables = windows.iter().take(self.plan.windows.len());
        let shortest_window_table = tables.map(Vec::len).min().unwrap_or(usize::MAX);
        chunk.pages.len().min(shortest_window_table) * self.plan.page_tokens
    }

    /// Checks that all pages and slots of a chunk exist. GPU kernels rely on this.
    pub(super) fn check_pages(&self, chunk: &SequenceChunk, windows: &WindowPages) -> Result<(), DecodeError> {
        let plan = &self.plan;
        let check = |table: &[u32], pages: usize| match table.iter().find(|page| **page as usize >= pages) {
            Some(page) => Err(DecodeError::Page { page: *page, pages }),
            None => Ok(()),
        };
        check(&chunk.pages, plan.pages)?;
        if plan.has_state() {
            let slots = self.state_slots(windows);
            assert!(chunk.past == 0 || slots[0] != slots[1], "a step must not overwrite the state that it reads");
            check(slots, plan.state_slots)?;
        }
        plan.windows.iter().zip(windows).try_for_each(|(window, table)| check(table, window.pool_pages(plan.pages)))
    }

    /// The slot that a chunk reads and the slot that it writes. They follow its window tables.
    fn state_slots<'a>(&self, windows: &'a WindowPages) -> &'a [u32] {
        windows.get(self.plan.windows.len()).map_or(&ONLY_SLOT, Vec::as_slice)
    }

    /// A chunk's page table in `group`.
    fn table<'a>(&self, group: usize, chunk: &'a SequenceChunk, windows: &'a WindowPages) -> Cow<'a, [u32]> {
        let pages = |table: Table| table.map_or(&chunk.pages, |window| &windows[window]);
        match self.plan.groups[group] {
            Group::KeysAndValues(table, _) | Group::Latent(table, _) => pages(table).into(),
            Group::Side(table, _, side) => GroupPages::new(self.plan.page_tokens, side.ratio).table(pages(table)),
            Group::Recurrent(_) => self.state_slots(windows).into(),
        }
    }

    /// Calls `work` with the main and side caches of `layer`, and the spans of `chunks`. In a recurrent layer's main
    /// cache, a span's two pages are the slot to read (ignored if `past` is 0) and the slot to write.
    pub(super) fn with_layer<T>(
        &mut self,
        layer: usize,
        chunks: &[SequenceChunk],
        windows: &[WindowPages],
        work: impl FnOnce(Paged<'_>, Sides<'_>) -> T,
    ) -> T {
        // For each cache of the layer: its group, its index in the group, and every chunk's page table.
        let layer_caches = self.plan.slots[layer - self.plan.first_layer].iter().map(|&(group, slot)| {
            let tables = chunks.iter().zip(windows).map(|(chunk, windows)| self.table(group, chunk, windows));
            (group, slot, tables.collect::<Vec<_>>())
        });
        let layer_caches: Vec<_> = layer_caches.collect();
        let mut main = None;
        let mut sides = Sides::default();
        for (index, cache) in self.memory.iter_mut().enumerate() {
            let Some((_, slot, tables)) = layer_caches.iter().find(|(group, ..)| *group == index) else { continue };
            let spans = chunks.iter().zip(tables).map(|(chunk, pages)| Span {
                rows: chunk.tokens.len(),
                past: chunk.past,
                pages,
            });
            let paged = Paged { cache, slot: *slot, spans: spans.collect() };
            match self.plan.groups[index] {
                Group::Side(.., shape) => sides.insert(shape.side, paged),
                _ => main = Some(paged),
            }
        }
        work(main.expect("every mixer has a main cache"), sides)
    }
}
