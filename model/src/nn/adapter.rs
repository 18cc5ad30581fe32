//! LoRA adapters packed for the kernels, and their assignment to the rows of a batch.
//!
//! Granite's multipliers need no special handling: [`scaling`](super::scaling) changes no projection's input or output,
//! so a LoRA term is scaled exactly as its matrix is.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Range,
    path::Path,
    sync::Arc,
};

use coel_adapters::{Adapter, AdapterError, BaseModel, LayerAdapter, Lora, peft, pieces, stored};
use coel_common::router::Route;
use coel_kernels::{
    Gated,
    low_rank::{self, AdaptedRows, GatedPairs, LayerPairs, LowRank},
};
use coel_weights::{config::ModelSpec, layout::Role};

use super::expert_call::{Pair, pairs_by_expert};

const _: () = assert!(coel_adapters::RANK_MAX <= low_rank::RANK_MAX);
const CHECKED: &str = "the adapter fits the model";

/// An adapter that is packed for the kernels. Any engine of its model can use it, on any device.
pub struct LoadedAdapter {
    version: [u8; 32],
    base: BaseModel,
    /// The indices of the loaded layers, including those that the adapter does not change.
    loaded: BTreeSet<usize>,
    layers: BTreeMap<usize, Layer>,
}

/// The adapter of a row; `None` for the base model.
pub type RowAdapter = Option<Arc<LoadedAdapter>>;

struct Layer {
    trunk: LayerPairs,
    experts: BTreeMap<u16, Arc<GatedPairs>>,
}

impl LoadedAdapter {
    /// Checks `adapter` against the model and copies its weights.
    ///
    /// `version` keys the prefix cache, so adapters with different weights must have different versions. Use the hash
    /// of the manifest.
    pub fn new(spec: &ModelSpec, adapter: &Adapter, version: [u8; 32]) -> Result<Self, AdapterError> {
        adapter.check(spec)?;
        let layers = adapter.layers.range(..spec.layers().len());
        let layers = layers.map(|(index, layer)| (*index, Layer::new(spec, *index, layer))).collect();
        let loaded = (0..spec.layers().len()).filter(|layer| adapter.range.contains(layer)).collect();
        Ok(Self { version, base: BaseModel::of(spec), loaded, layers })
    }

    /// Reads a folder in PEFT's format.
    pub fn from_peft(spec: &ModelSpec, dir: &Path) -> Result<Self, AdapterError> {
        let adapter = peft::import(dir, spec)?;
        let version = stored::hash(&adapter.encode().0.encode());
        Self::new(spec, &adapter, version)
    }

    /// Keeps only `layers`. Engines then refuse to use the adapter for other layers.
    #[must_use]
    pub fn only(mut self, layers: Range<usize>) -> Self {
        self.layers.retain(|index, _| layers.contains(index));
        self.loaded.retain(|index| layers.contains(index));
        self
    }

    /// Adds the layers of `other`, so that an adapter can be loaded one layer at a time.
    ///
    /// # Panics
    /// If `other` is another version.
    pub fn append(&mut self, other: Self) {
        assert!(self.version == other.version && self.base == other.base, "parts of one adapter");
        self.loaded.extend(other.loaded);
        self.layers.extend(other.layers);
    }

    pub fn version(&self) -> [u8; 32] {
        self.version
    }

    /// Whether all of `layers` are loaded.
    pub(crate) fn covers(&self, mut layers: Range<usize>) -> bool {
        layers.all(|layer| self.loaded.contains(&layer))
    }

    /// Whether it changes the outputs of this routed expert.
    pub fn adapts_expert(&self, layer: u16, expert: u16) -> bool {
        self.expert(layer, expert).is_some()
    }

    /// An upper bound on its host memory, which an engine's ledger does not include.
    pub fn bytes(&self) -> u64 {
        low_rank::bytes(self.layers.values().flat_map(Layer::pairs))
    }

    /// An upper bound on the memory of its GPU copy.
    pub(crate) fn device_bytes(&self) -> u64 {
        self.bytes() / 3 * 2
    }

    pub(crate) fn base(&self) -> &BaseModel {
        &self.base
    }

    fn expert(&self, layer: u16, expert: u16) -> Option<&Arc<GatedPairs>> {
        self.layers.get(&layer.into())?.experts.get(&expert)
    }
}

impl fmt::Debug for LoadedAdapter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let version = data_encoding::HEXLOWER.encode(&self.version[..6]);
        f.debug_struct("LoadedAdapter").field("version", &version).field("layers", &self.loaded).finish_non_exhaustive()
    }
}

impl Layer {
    fn new(spec: &ModelSpec, index: usize, layer: &LayerAdapter) -> Self {
        fn split<const N: usize>(lora: &Lora) -> [LowRank; N] {
            LowRank::split(lora.a(), lora.bt(), lora.rank(), lora.scale()).expect(CHECKED)
        }
        let pack = |lora: Option<&Lora>| lora.map(split).map(|[pair]| pair);
        let mut pairs = BTreeMap::new();
        for (role, piece) in pieces(spec, index) {
            if let Some(pair) = pack(piece.of(layer).as_deref()) {
                pairs.insert(role, pair);
            }
        }
        let [gate, up, down] = [Role::Gate, Role::Up, Role::Down].map(|role| pairs.remove(&role));
        let has_pairs = |block: &GatedPairs| block.each().into_iter().any(Option::is_some);
        // Roles with a field of their own are moved out of `pairs`, and the rest become `others`.
        let trunk = LayerPairs {
            qkv: [Role::Query, Role::Key, Role::Value].map(|role| pairs.remove(&role)),
            output: pairs.remove(&Role::Output),
            block: Some(Gated { gate, up, down }).filter(has_pairs),
            others: pairs,
        };
        let is_gated = spec.layers()[index].activation.is_gated();
        let experts = layer.experts.iter().filter_map(|(index, expert)| {
            let [gate, up] = match &expert.gate_up {
                Some(lora) if is_gated => split(lora).map(Some),
                // Without a gate, `gate_up` is only the up projection. Without a pair, both are `None`.
                up => [None, pack(up.as_ref())],
            };
            let block = Gated { gate, up, down: pack(expert.down.as_ref()) };
            has_pairs(&block).then(|| (*index, Arc::new(block)))
        });
        Self { trunk, experts: experts.collect() }
    }

    fn pairs(&self) -> impl Iterator<Item = &LowRank> {
        let blocks = self.trunk.block.iter().chain(self.experts.values().map(|block| &**block));
        let named = self.trunk.qkv.iter().chain([&self.trunk.output]).chain(blocks.flat_map(Gated::each));
        named.flatten().chain(self.trunk.others.values())
    }
}

/// The (row, expert) pairs of one expert that all use the same LoRA terms.
pub(crate) struct ExpertGroup {
    pub(crate) expert: u16,
    pub(crate) pairs: Vec<Pair>,
    pub(crate) terms: Option<Arc<GatedPairs>>,
}

impl ExpertGroup {
    pub(crate) fn rows(&self) -> Vec<u32> {
        self.pairs.iter().map(|pair| pair.row).collect()
    }
}

/// The adapters of a batch's rows.
#[derive(Clone, Debug, Default)]
pub(crate) struct BatchAdapters {
    rows: usize,
    /// Ranges of rows with the same adapter, ascending. Rows that use the base model are omitted.
    runs: Vec<(Range<usize>, Arc<LoadedAdapter>)>,
}

impl BatchAdapters {
    /// Appends `rows` rows that use `adapter`.
    pub(crate) fn push(&mut self, rows: usize, adapter: &RowAdapter) {
        let start = self.rows;
        let end = start + rows;
        self.rows = end;
        match (self.runs.last_mut(), adapter) {
            (Some((run, last)), Some(adapter)) if run.end == start && Arc::ptr_eq(last, adapter) => run.end = end,
            (_, Some(adapter)) => self.runs.push((start..end, adapter.clone())),
            (_, None) => {}
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &LoadedAdapter> {
        self.runs.iter().map(|(_, adapter)| &**adapter)
    }

    fn of_row(&self, row: usize) -> Option<&Arc<LoadedAdapter>> {
        let runs_before = self.runs.partition_point(|(run, _)| run.end <= row);
        let (run, adapter) = self.runs.get(runs_before)?;
        run.contains(&row).then_some(adapter)
    }

    /// The adapter of each row. Empty if no row has an adapter.
    pub(crate) fn by_row(&self) -> Vec<RowAdapter> {
        if self.runs.is_empty() {
            return Vec::new();
        }
        (0..self.rows).map(|row| self.of_row(row).cloned()).collect()
    }

    /// The rows that have terms for a layer's attention, dense block or shared expert.
    pub(crate) fn of_layer(&self, layer: usize) -> Vec<AdaptedRows<'_>> {
        self.runs.iter().filter_map(|(run, adapter)| Some((run.clone(), &adapter.layers.get(&layer)?.trunk))).collect()
    }

    /// Groups a layer's (row, expert) pairs by expert, ascending, and then by their LoRA terms.
    pub(crate) fn groups(&self, layer: u16, routes: &[Vec<Route>]) -> Vec<ExpertGroup> {
        let experts = pairs_by_expert(routes);
        let mut groups = Vec::<ExpertGroup>::with_capacity(experts.len());
        for (expert, pairs) in experts {
            if self.runs.is_empty() {
                groups.push(ExpertGroup { expert, pairs, terms: None });
                continue;
            }
            // Search only this expert's groups. Two pairs share one if their terms are the same allocation.
            let first = groups.len();
            for pair in pairs {
                let terms = self.of_row(pair.row as usize).and_then(|adapter| adapter.expert(layer, expert));
                let address = terms.map(Arc::as_ptr);
                match groups[first..].iter_mut().find(|group| group.terms.as_ref().map(Arc::as_ptr) == address) {
                    Some(group) => group.pairs.push(pair),
                    None => groups.push(ExpertGroup { expert, pairs: vec![pair], terms: terms.cloned() }),
                }
            }
        }
        groups
    }
}

/// Splits `0..rows` into ascending runs that use the same LoRA terms for a dense block or shared expert. Returns a
/// single run if no row has such terms.
pub(super) fn block_rows<'a>(rows: usize, adapted: &[AdaptedRows<'a>]) -> Vec<(Vec<u32>, Option<&'a GatedPairs>)> {
    let mut parts = Vec::new();
    let mut next = 0;
    for (run, pairs) in adapted.iter().filter(|(_, pairs)| pairs.block.is_some()) {
        parts.push((next..run.start, None));
        parts.push((run.clone(), pairs.block.as_ref()));
        next = run.end;
    }
    parts.push((next..rows, None));
    let parts = parts.into_iter().filter(|(run, _)| !run.is_empty());
    parts.map(|(run, pairs)| ((run.start as u32..run.end as u32).collect(), pairs)).collect()
}
