//! Computes a model's memory and disk requirements, and what fits a node's budgets.
//!
//! Owns [`ModelSizes`], the sizes of one model; [`Offer`], the resources that a node advertises; and [`Holdings`], the
//! expert blobs on its disk. The planner, hosting, import, `coel model inspect` and the testnet all use them.
//!
//! Pure arithmetic. Invariant: a size is never less than the engine's or the blob store's actual use. This module does
//! not know the placement or the current free space.

mod checks;
pub mod context;
pub mod disk_rate;
mod expert_table;
pub mod inputs;
pub(crate) mod layers;
mod limits;
pub(crate) mod noise;
pub(crate) mod offer;
mod quantized;
mod rungs;
pub mod space;
pub(crate) mod speed_report;
mod stage_offer;
pub mod trunk_sources;

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

pub(crate) use checks::TooSmall;
use coel_common::codec::{RowFormat, SUM_BYTES};
use coel_common::footprint::{Footprint, measured_blocks};
use coel_common::inventory::range_needs;
use coel_common::ledger::Ledger;
use coel_common::{CHUNK_ROWS, PAGE_TOKENS};
use coel_kernels::kv::KvPrecision;
use coel_store::{Bounds, ExpertId, Manifest, Nesting, Precision, Rungs, Slices};
use coel_weights::config::{LayerSpec, ModelSpec};
use coel_weights::folder::ModelFolder;
use coel_weights::layout::layer_tensors;
use coel_weights::layout::tables::table_layer;
use coel_weights::memory::PAGE;
use coel_weights::parts::{Part, PartKind, parts};
use coel_weights::slicing::part_slices::part_bytes;
use coel_weights::slicing::quantized::ExactOnly;
pub use limits::Limits;
pub use offer::{AUTO_DISK_BYTES, Offer};
pub use quantized::Unmet;
use serde::Serialize;
pub(crate) use stage_offer::StageTimes;
pub use stage_offer::{DeviceOffer, StageOffer};

use self::expert_table::ExpertTable;
use self::inputs::Int8Inputs;
use crate::ids;

/// Maximum concurrent generations on a node. A KV pool never needs more full contexts than this.
pub const RUNNING_MAX: usize = 32;
/// Maximum concurrent expert loads on a node.
pub const LOADS_MAX: usize = 4;
/// A KV pool grows to the model's context length, clamped to this range, so that a short context still serves several
/// requests and a very long one does not take all memory.
const KV_TOKENS_GROWN: RangeInclusive<usize> = 32_768..=131_072;
/// The pool grows in steps of this size, so that small placement changes do not resize it.
pub(crate) const KV_TOKENS_STEP: usize = 4096;

/// Name of the embedding table's trunk part (`coel_weights::parts`). It stays in system memory, even with a GPU.
const EMBEDDINGS: &str = "embeddings";
/// Name prefix of the layers' trunk parts.
const LAYER: &str = "layer.";

/// The experts of a model and their sizes.
pub type ExpertSizes = BTreeMap<ExpertId, SizeByPrecision>;

/// The size in bytes of a model part at each available precision.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SizeByPrecision {
    /// In the order of [`Precision::ALL`].
    bytes: [Option<u64>; 3],
    /// Whether each precision is an independent blob, as in a ladder, instead of nested slices.
    is_separate: bool,
}

impl SizeByPrecision {
    /// From sizes in the order of [`Precision::ALL`].
    pub fn new(bytes: [Option<u64>; 3]) -> Self {
        Self { bytes, is_separate: false }
    }

    /// The sizes of a part with these nested slices.
    pub fn of(slices: &Slices) -> Self {
        Self::in_manifest(slices, Nesting::Nested)
    }

    /// Like [`Self::of`], for a manifest with this nesting. Each rung counts as at least one byte larger than the one
    /// below, so that all stay [sensible](Self::sensible) and a downgrade never needs more memory.
    pub(crate) fn in_manifest(slices: &Slices, nesting: Nesting) -> Self {
        let is_separate = nesting == Nesting::Separate;
        let mut least = 0;
        let bytes = Precision::ALL.map(|precision| {
            let bytes = nesting.bytes(slices, precision)?.max(least);
            least = if is_separate { bytes.saturating_add(1) } else { 0 };
            Some(bytes)
        });
        Self { bytes, is_separate }
    }

    /// The most extra memory that a precision change needs, since the smaller version is resident alongside the larger.
    pub(crate) fn exchange_bytes(&self) -> Option<u64> {
        self.bytes(Precision::Q8).or(self.bytes(Precision::Q4).filter(|_| self.is_separate))
    }

    /// Bytes to download for a precision change. A downgrade needs none, since slices are derived from local weights,
    /// except to a ladder's middle rung. A ladder's lowest rung always stays on disk.
    pub(crate) fn fetch_bytes(&self, from: Option<Precision>, to: Precision) -> u64 {
        let bytes = |precision| self.bytes(precision).unwrap_or(0);
        match from {
            Some(from) if self.is_separate && from != to && to > Precision::Q4 => bytes(to),
            Some(from) if from >= to => 0,
            // Nested Q8 is Q4 plus a refinement slice, which is all that is fetched.
            Some(from) if to == Precision::Q8 => bytes(to) - bytes(from),
            _ => bytes(to),
        }
    }

    /// The blob sizes that slicing a checkpoint's part produces.
    fn of_part(part: &Part, exact_only: ExactOnly) -> Self {
        let exact = part.header().len() as u64 + part.data_bytes();
        let slices = part_bytes(part).ok().filter(|_| !exact_only.includes(part));
        Self::new([slices.map(|s| s.base), slices.map(|s| s.base + s.refine), Some(exact)])
    }

    /// Restricts the sizes to the precisions for which `kept` is true.
    pub(crate) fn only(self, kept: impl Fn(Precision) -> bool) -> Self {
        Self { bytes: Precision::ALL.map(|precision| self.bytes(precision).filter(|_| kept(precision))), ..self }
    }

    /// Bytes at this precision; `None` if it is unavailable.
    pub fn bytes(&self, precision: Precision) -> Option<u64> {
        self.bytes[precision as usize]
    }

    /// Bytes at this precision, or at exact precision if it is unavailable.
    pub fn nearest(&self, precision: Precision) -> u64 {
        self.bytes(precision).or(self.bytes(Precision::Exact)).unwrap_or(0)
    }

    /// The precisions that take fewer bytes than every higher one, ascending.
    pub(crate) fn sensible(self) -> impl Iterator<Item = Precision> {
        let saves_bytes = move |precision: &Precision| {
            let higher = Precision::ALL.into_iter().filter(|other| other > precision);
            let mut higher_sizes = higher.filter_map(|other| self.bytes(other));
            self.bytes(*precision).is_some_and(|bytes| higher_sizes.all(|higher_bytes| bytes < higher_bytes))
        };
        Precision::ALL.into_iter().filter(saves_bytes)
    }
}

/// The experts that fit a budget, for one trunk precision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Fit {
    /// The trunk's precision.
    pub trunk: Precision,
    /// Trunk, KV cache and buffers.
    pub fixed_bytes: u64,
    /// The number of experts that fit in the remaining memory, at Q4, Q8 and exact; `None` if the model lacks that
    /// precision, or if `fixed_bytes` alone exceeds the budget.
    pub experts: [Option<usize>; 3],
}

/// The sizes of one model.
#[derive(Debug, Clone, PartialEq)]
pub struct ModelSizes {
    spec: ModelSpec,
    /// The manifest and the non-weight files, which every node stores.
    files_bytes: u64,
    /// The trunk's parts, by name.
    trunk: Vec<(String, SizeByPrecision)>,
    /// The shards of n-gram tables, each with its layer. They take no memory.
    tables: Vec<(usize, SizeByPrecision)>,
    embeddings: SizeByPrecision,
    is_head_tied: bool,
    experts: ExpertTable,
    context_tokens: usize,
    experts_per_token: usize,
    pairs_per_token: usize,
    expert_row_width: usize,
    block_weights: u64,
    /// The width of the shared expert of each layer that has routed experts; 0 where it has none.
    shared_widths: Vec<usize>,
    /// Bytes of the layers without their routed experts, at exact precision or the nearest available.
    layers_bytes: u64,
    /// Mean bytes per weight in the layers' trunk, at exact precision.
    weight_bytes: f64,
    exact_only: ExactOnly,
    rungs: Rungs,
    footprint: Footprint,
    /// One for each layer of the whole model.
    layer_footprints: Arc<[Footprint]>,
}

impl Eq for ModelSizes {}

impl ModelSizes {
    /// The sizes of a registered model, whose encoded manifest has `manifest_bytes`.
    pub fn of(manifest: &Manifest, manifest_bytes: u64, spec: &ModelSpec) -> Self {
        let files: u64 = manifest.files.iter().map(|file| file.blob.bytes).sum();
        let mut sizes = Self::empty(spec);
        sizes.files_bytes = manifest_bytes + files;
        let size = |slices| SizeByPrecision::in_manifest(slices, Nesting::of(manifest));
        for part in &manifest.trunk {
            sizes.add_trunk(&part.name, size(&part.slices));
        }
        sizes.experts = manifest.experts.iter().map(|(&id, slices)| (id, size(slices))).collect();
        sizes.with_weight_bytes().with_exact_only()
    }

    /// The sizes that a model folder's parts would have once registered. Non-weight files are not counted.
    pub fn of_folder(folder: &ModelFolder) -> Self {
        let mut sizes = Self::empty(folder.spec());
        let parts: Vec<(PartKind, SizeByPrecision)> = match folder {
            ModelFolder::Checkpoint(checkpoint) => {
                let parts = parts(checkpoint);
                let exact_only = ExactOnly::of(folder.spec(), &parts);
                parts.iter().map(|part| (part.kind.clone(), SizeByPrecision::of_part(part, exact_only))).collect()
            }
            ModelFolder::Sliced(sliced) => {
                let each = sliced.parts().map(|(kind, bytes)| {
                    let forms = [Some(bytes.base), Some(bytes.base + bytes.refine), None];
                    (kind.clone(), SizeByPrecision::new(forms))
                });
                each.collect()
            }
        };
        let mut experts = Vec::new();
        for (kind, bytes) in parts {
            match kind {
                PartKind::Trunk { name } => sizes.add_trunk(&name, bytes),
                PartKind::Expert(expert) => experts.push((ids::to_store(expert), bytes)),
            }
        }
        sizes.experts = experts.into_iter().collect();
        sizes.with_weight_bytes().with_exact_only()
    }

    /// For a quantized checkpoint, derives the bytes per weight from the layers' size, because `config.json` does not
    /// give it.
    fn with_weight_bytes(mut self) -> Self {
        if self.spec.quantization().is_some() && self.layers_bytes > 0 {
            let tensors = (0..self.spec.layers().len()).flat_map(|layer| layer_tensors(&self.spec, layer));
            let weights: f64 =
                tensors.map(|(_, tensor)| tensor.shape.iter().map(|side| *side as f64).product::<f64>()).sum();
            self.weight_bytes = self.layers_bytes as f64 / weights.max(1.0);
        }
        self
    }

    /// Mean bytes per weight in the layers' trunk, at exact precision.
    pub(crate) fn weight_bytes(&self) -> f64 {
        self.weight_bytes
    }

    /// The sizes for a node that runs only these layers of the model.
    ///
    /// # Panics
    /// If the range reaches beyond the model's layers.
    #[must_use]
    pub fn of_range(&self, layers: Range<usize>) -> Self {
        let Self { files_bytes, weight_bytes, exact_only, .. } = *self;
        let empty = Self::empty_range(&self.spec, layers.clone(), self.layer_footprints.clone());
        let mut sizes = Self { files_bytes, weight_bytes, exact_only, ..empty };
        for (name, bytes) in &self.trunk {
            if range_needs(&self.spec, &layers, &PartKind::Trunk { name: name.clone() }) {
                sizes.add_trunk(name, *bytes);
            }
        }
        sizes.tables = self.tables.iter().copied().filter(|(layer, _)| layers.contains(layer)).collect();
        let experts = self.experts.iter().filter(|(expert, _)| layers.contains(&usize::from(expert.layer)));
        sizes.experts = experts.map(|(&expert, &bytes)| (expert, bytes)).collect();
        sizes.with_rungs(self.rungs.clone())
    }

    /// Like [`of_range`](Self::of_range), for a device that may also host experts of other layers. An empty range has
    /// no trunk and no KV cache.
    #[must_use]
    pub fn of_host(&self, layers: Range<usize>) -> Self {
        Self { experts: self.experts.clone(), experts_per_token: self.experts_per_token, ..self.of_range(layers) }
    }

    /// Whether the model has no routed experts, so that it is all trunk and its placement is empty.
    pub fn is_dense(&self) -> bool {
        self.spec.layers().iter().all(|layer| layer.experts().is_none())
    }

    /// The model's architecture.
    pub fn spec(&self) -> &ModelSpec {
        &self.spec
    }

    fn empty(spec: &ModelSpec) -> Self {
        let all = 0..spec.layers().len();
        Self::empty_range(spec, all.clone(), all.map(|layer| Footprint::of_range(spec, layer..layer + 1)).collect())
    }

    fn empty_range(spec: &ModelSpec, layers: Range<usize>, layer_footprints: Arc<[Footprint]>) -> Self {
        let sparse = spec.layers()[layers.clone()].iter().filter_map(LayerSpec::experts);
        let top_k = sparse.clone().map(|experts| experts.router.top_k);
        Self {
            spec: spec.clone(),
            files_bytes: 0,
            trunk: Vec::new(),
            tables: Vec::new(),
            embeddings: SizeByPrecision::default(),
            is_head_tied: spec.tie_word_embeddings() && layers.end == spec.layers().len(),
            experts: ExpertTable::default(),
            context_tokens: spec.max_position_embeddings(),
            experts_per_token: top_k.clone().max().unwrap_or(0),
            pairs_per_token: top_k.sum(),
            expert_row_width: spec.expert_row_width(),
            block_weights: match spec.expert_weights() {
                // Without a figure from the spec, count the gate, up and down matrices.
                0 => 3 * spec.hidden_size() as u64 * measured_blocks(spec).intermediate_size as u64,
                weights => weights,
            },
            shared_widths: sparse.map(|experts| experts.shared_width.unwrap_or(0)).collect(),
            layers_bytes: 0,
            weight_bytes: spec.dtype().size() as f64,
            exact_only: ExactOnly::default(),
            rungs: Rungs::default(),
            footprint: Footprint::of_range(spec, layers),
            layer_footprints,
        }
    }

    fn add_trunk(&mut self, name: &str, bytes: SizeByPrecision) {
        if let Some(layer) = table_layer(name) {
            return self.tables.push((layer, bytes));
        }
        if name == EMBEDDINGS {
            self.embeddings = bytes;
        }
        if name.starts_with(LAYER) {
            self.layers_bytes += bytes.nearest(Precision::Exact);
        }
        self.trunk.push((name.to_owned(), bytes));
    }

    /// Every expert with its sizes.
    pub fn experts(&self) -> &ExpertSizes {
        &self.experts
    }

    /// Experts that a token selects in each layer (top-k).
    pub fn experts_per_token(&self) -> usize {
        self.experts_per_token
    }

    /// Bytes transferred per token in a call to a host with experts at this precision: the row and the returned sum.
    pub fn row_bytes(&self, precision: Precision) -> u64 {
        let format = if Int8Inputs::of_model(self).at(precision) { RowFormat::Quantized } else { RowFormat::F32 };
        (format.bytes(self.expert_row_width) + self.expert_row_width * SUM_BYTES) as u64
    }

    /// The mean size of a layer's shared expert, in units of one routed expert.
    pub fn shared_experts(&self) -> f64 {
        let mean_width = self.shared_widths.iter().sum::<usize>() as f64 / self.shared_widths.len().max(1) as f64;
        let spec = &self.spec;
        mean_width / spec.moe_intermediate_size().max(1) as f64
            * (spec.hidden_size() as f64 / self.expert_row_width as f64)
    }

    /// The memory of a long chunk's row while it waits for experts.
    pub(crate) fn waiting_row_bytes(&self) -> u64 {
        self.footprint.waiting_row_bytes()
    }

    /// See [`Footprint::long_chunk_rows`].
    pub fn long_chunk_rows(&self) -> usize {
        self.footprint.long_chunk_rows()
    }

    /// Weights of the block whose speed nodes measure: a routed expert, or a dense model's feed-forward block.
    pub fn block_weights(&self) -> u64 {
        self.block_weights
    }

    /// The size of all layers without routed and shared experts, in units of one routed expert, or for a dense model of
    /// one feed-forward block. It measures the trunk's prefill work per row.
    pub fn trunk_experts(&self) -> f64 {
        let block_bytes = match self.largest_expert_bytes(Precision::Exact) {
            // The trunk of a quantized model may have more bits than its experts.
            bytes if bytes > 0 && self.spec.quantization().is_none() => bytes,
            _ => (self.block_weights() as f64 * self.weight_bytes) as u64,
        };
        let blocks_with_shared = self.layers_bytes as f64 / block_bytes.max(1) as f64;
        (blocks_with_shared - self.shared_widths.len() as f64 * self.shared_experts()).max(0.0)
    }

    /// Bytes of an expert at this precision; 0 for one that does not exist.
    pub fn expert_bytes(&self, expert: ExpertId, precision: Precision) -> u64 {
        self.experts.find(expert).and_then(|(_, bytes)| bytes.bytes(precision)).unwrap_or(0)
    }

    /// The expert's position in the manifest.
    pub fn expert_position(&self, expert: ExpertId) -> Option<usize> {
        self.experts.find(expert).map(|(position, _)| position)
    }

    /// Bytes of the largest expert at this precision. An expert that lacks it counts as exact.
    pub fn largest_expert_bytes(&self, precision: Precision) -> u64 {
        self.experts.largest_bytes[precision as usize]
    }

    /// Bytes of all experts, each once, at this precision.
    pub fn experts_bytes(&self, precision: Precision) -> u64 {
        self.experts.total_bytes[precision as usize]
    }

    /// (row, expert) pairs that one token costs over all layers.
    pub fn pairs_per_token(&self) -> u64 {
        self.pairs_per_token as u64
    }

    /// Bytes of the trunk at this precision.
    pub fn trunk_bytes(&self, precision: Precision) -> u64 {
        self.trunk.iter().map(|(_, part)| part.nearest(precision)).sum()
    }

    /// Bytes of the n-gram tables for a trunk at this precision. They stay on disk.
    pub(crate) fn table_bytes(&self, precision: Precision) -> u64 {
        self.tables.iter().map(|(_, shard)| shard.nearest(precision)).sum()
    }

    /// Bytes of the trunk on disk, with its n-gram tables.
    pub fn stored_trunk_bytes(&self, precision: Precision) -> u64 {
        self.trunk_bytes(precision) + self.table_bytes(precision)
    }

    /// Bytes of trunk read per token. The embedding table is excluded, since only one row is read, unless it is tied to
    /// the output head.
    pub fn trunk_bytes_read(&self, precision: Precision) -> u64 {
        let unread = if self.is_head_tied { 0 } else { self.embeddings.nearest(precision) };
        self.trunk_bytes(precision) - unread
    }

    /// The KV pool size in tokens for a request of `wanted`: capped at [`RUNNING_MAX`] contexts and rounded up to whole
    /// pages.
    pub fn kv_tokens(&self, wanted: usize) -> usize {
        wanted.min(RUNNING_MAX * self.context_tokens).next_multiple_of(PAGE_TOKENS)
    }

    /// Bytes of the KV pool for a request of `kv_tokens`.
    pub fn kv_bytes(&self, kv_tokens: usize, kv: KvPrecision) -> u64 {
        self.footprint.kv_bytes(kv, self.kv_tokens(kv_tokens))
    }

    /// Bytes a node needs besides experts: trunk, KV cache, buffers.
    pub fn fixed_bytes(&self, kv_tokens: usize, trunk: Precision) -> u64 {
        self.fixed_bytes_with(kv_tokens, KvPrecision::default(), trunk)
    }

    /// Like [`Self::fixed_bytes`], with the KV cache at precision `kv`.
    pub fn fixed_bytes_with(&self, kv_tokens: usize, kv: KvPrecision, trunk: Precision) -> u64 {
        self.trunk_bytes(trunk) + self.kv_bytes(kv_tokens, kv) + self.footprint.buffer_bytes(CHUNK_ROWS)
    }

    /// The experts that fit `memory_bytes` with a KV cache of `kv_tokens`, for each available trunk precision.
    pub fn fits(&self, memory_bytes: u64, kv_tokens: usize) -> Vec<Fit> {
        let trunks = Precision::ALL.into_iter().filter(|trunk| self.has_trunk_at(*trunk));
        let fit = |trunk| {
            let fixed_bytes = self.fixed_bytes(kv_tokens, trunk);
            let experts = Precision::ALL.map(|precision| {
                let room = memory_bytes.checked_sub(fixed_bytes)?;
                if self.experts.values().all(|bytes| bytes.bytes(precision).is_none()) {
                    return None;
                }
                let each = self.largest_expert_bytes(precision).max(1);
                Some(usize::try_from(room / each).unwrap_or(usize::MAX).min(self.experts.len()))
            });
            Fit { trunk, fixed_bytes, experts }
        };
        trunks.map(fit).collect()
    }

    /// The precisions at which a node accepts the trunk. For a dense model, `--precision` applies unless `--trunk` is
    /// set.
    pub fn trunk_bounds(&self, limits: &Limits) -> Bounds {
        if self.exact_only.trunk {
            Bounds::only(Precision::Exact)
        } else if self.is_dense() && limits.trunk == Bounds::AUTO {
            limits.experts
        } else {
            limits.trunk
        }
    }

    /// Whether the trunk exists at this precision.
    pub(crate) fn has_trunk_at(&self, precision: Precision) -> bool {
        self.trunk.iter().any(|(_, part)| part.bytes(precision).is_some())
    }

    /// The precisions within `bounds` at which the trunk exists, ascending.
    pub(crate) fn trunks_within(&self, bounds: Bounds) -> impl Iterator<Item = Precision> {
        Precision::ALL.into_iter().filter(move |trunk| bounds.has(*trunk) && self.has_trunk_at(*trunk))
    }

    /// The offer of a node with these limits that holds the trunk at this precision.
    pub(crate) fn offer(&self, limits: &Limits, trunk: Precision) -> Offer {
        Offer {
            memory_bytes: self.memory_bytes(limits, trunk),
            disk_bytes: limits.disk_bytes,
            kv_tokens: limits.kv_tokens as u64,
            kv: Some(limits.kv),
            accepts: limits.experts,
            trunk: Some(trunk),
            ..Offer::default()
        }
    }

    /// The KV pool size after growing from `limits.kv_tokens` into the memory that `expert_bytes` leave. Headroom for
    /// exchanging one expert stays free.
    pub fn grown_kv_tokens(&self, limits: &Limits, trunk: Precision, expert_bytes: u64) -> usize {
        let taken = expert_bytes + self.largest_expert_bytes(Precision::Exact);
        let spare_bytes = self.expert_room(limits, trunk).saturating_sub(taken);
        let pool_bytes = self.kv_bytes(limits.kv_tokens, limits.kv).saturating_add(spare_bytes);
        let fitting_tokens = self.footprint.kv_tokens_in(limits.kv, pool_bytes);
        let spare_tokens = fitting_tokens.saturating_sub(self.kv_tokens(limits.kv_tokens));
        let tokens_max = self.kv_tokens_grown_max();
        let growth = spare_tokens.min(tokens_max) / KV_TOKENS_STEP * KV_TOKENS_STEP;
        let grown = (limits.kv_tokens + growth).min(tokens_max);
        // A pool that was requested larger than `tokens_max` does not shrink.
        self.kv_tokens(grown.max(limits.kv_tokens))
    }

    /// The size up to which a KV pool grows.
    pub(crate) fn kv_tokens_grown_max(&self) -> usize {
        self.context_tokens.clamp(*KV_TOKENS_GROWN.start(), *KV_TOKENS_GROWN.end())
    }

    /// Bytes of a GPU's CPU offload memory that are reserved for the embedding table, the experts being loaded, and two
    /// more experts for an exchange.
    pub fn offload_fixed_bytes(&self, trunk: Precision) -> u64 {
        self.embeddings.nearest(trunk) + (LOADS_MAX as u64 + 2) * self.largest_expert_bytes(Precision::Exact)
    }

    /// The limit of a node's memory ledger: its budget minus the [reserved part](Self::offload_fixed_bytes) of its
    /// offload memory.
    pub fn memory_bytes(&self, limits: &Limits, trunk: Precision) -> u64 {
        let offload = limits.offload_bytes.map_or(0, |bytes| bytes.min(self.offload_fixed_bytes(trunk)));
        limits.memory_bytes - offload
    }

    /// Bytes of memory for experts on a node that holds the trunk at this precision.
    pub fn expert_room(&self, limits: &Limits, trunk: Precision) -> u64 {
        self.memory_bytes(limits, trunk).saturating_sub(self.fixed_bytes_with(limits.kv_tokens, limits.kv, trunk))
    }

    /// Bytes of memory left for caching paged experts, after the resident experts in `ledger` and another `more` bytes
    /// of resident experts. A GPU with CPU offload caches paged experts only in the offload memory.
    pub fn paging_room(&self, limits: &Limits, trunk: Precision, ledger: &Ledger, more: u64) -> u64 {
        let rest = self.expert_room(limits, trunk).saturating_sub(ledger.expert_bytes + more);
        let offloaded = ledger.cpu_offload_bytes.saturating_sub(ledger.disk_cache_bytes_reserved);
        match limits.offload_bytes {
            Some(bytes) => rest.min(bytes.saturating_sub(self.offload_fixed_bytes(trunk) + offloaded + more)),
            None => rest,
        }
    }

    /// The minimum memory for paging: twice the experts of one row, so that reads overlap with compute. Experts are
    /// read in whole pages.
    pub fn paging_bytes_min(&self, precision: Precision) -> u64 {
        let largest = self.largest_expert_bytes(precision).next_multiple_of(PAGE as u64) + 2 * PAGE as u64;
        2 * self.experts_per_token as u64 * largest
    }

    /// Bytes of the manifest and the files, which every node keeps.
    pub(crate) fn files_bytes(&self) -> u64 {
        self.files_bytes
    }

    /// Bytes of the blobs that every node stores, including the manifest.
    pub fn disk_fixed_bytes(&self, trunk: Precision) -> u64 {
        self.files_bytes + self.stored_trunk_bytes(trunk) + self.fallback_bytes(trunk, Precision::Q4)
    }

    /// Bytes of experts that a node with this offer may hold in memory; `None` until it has reported its trunk's
    /// precision.
    pub fn offered_memory(&self, offer: &Offer) -> Option<u64> {
        let kv = offer.kv.unwrap_or(KvPrecision::F32);
        Some(offer.memory_bytes.saturating_sub(self.fixed_bytes_with(offer.kv_tokens as usize, kv, offer.trunk?)))
    }

    /// Bytes of expert blobs that a node with this offer may store; `None` without a disk budget, in which case it
    /// never pages. A node that already stores every blob (`has_all`) can hold every expert. Other nodes keep headroom
    /// for a precision change, during which an expert is stored twice.
    pub(crate) fn offered_disk(&self, offer: &Offer, has_all: bool) -> Option<u64> {
        let disk_bytes = offer.disk_bytes?;
        if has_all {
            return Some(self.experts_bytes(Precision::Exact));
        }
        let fixed = offer.trunk.map_or(0, |trunk| self.disk_fixed_bytes(trunk));
        let left = disk_bytes.saturating_sub(fixed + self.largest_expert_bytes(Precision::Exact));
        // Until the trunk's precision is known, `fixed` leaves it out, so assume its smallest size here.
        let uncounted = if offer.trunk.is_none() { self.disk_fixed_bytes(Precision::Q4) } else { 0 };
        Some(self.assignable_bytes(left, uncounted + self.experts_bytes(Precision::Q4)))
    }

    /// A node's capacity for experts in bytes, as (in memory, in total with paging). The second is 0 if it cannot page.
    /// Both are 0 if it accepts none of the precisions in the mesh's `wanted` bounds.
    pub(crate) fn offered_room(&self, offer: &Offer, has_all: bool, wanted: Bounds) -> (u64, u64) {
        let Some(accepts) = self.expert_bounds(offer.accepts, wanted) else { return (0, 0) };
        let memory = self.offered_memory(offer).unwrap_or(0);
        let disk = self.offered_disk(offer, has_all);
        // Resident experts are also stored on disk.
        let in_memory = disk.map_or(memory, |disk| memory.min(disk));
        let can_page = memory >= self.paging_bytes_min(accepts.lowest());
        let with_paging = if can_page { disk.unwrap_or(0) } else { 0 };
        (in_memory, with_paging)
    }
}

#[cfg(test)]
mod tests;
