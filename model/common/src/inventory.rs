//! Sizes a model folder's weights at each precision, and computes how many experts fit a budget.
//!
//! It uses only the lengths of parts and reads no weights. The totals match an engine's accounting.

use std::{collections::BTreeMap, ops::Range};

use coel_kernels::kv::KvPrecision;
use coel_weights::{
    config::ModelSpec,
    folder::ModelFolder,
    layout::{TensorSpec, tables::table_layer},
    parts::{Part, PartKind, part_kinds, parts},
    slices::Precision,
    slicing::{
        part_slices::{PartBytes, part_bytes},
        quantized::{ExactOnly, SourceType},
        widened_parts,
    },
};
use serde::Serialize;

use crate::{CHUNK_ROWS, footprint::Footprint};

/// Size of some weights as base slice, refine slice and exact tensors. Slices are `None` if the weights cannot be
/// sliced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct FormBytes {
    pub base: Option<u64>,
    pub refine: Option<u64>,
    pub exact: u64,
}

impl FormBytes {
    /// Size at `precision`, if it is available.
    pub fn at(&self, precision: Precision) -> Option<u64> {
        match precision {
            Precision::Q4 => self.base,
            Precision::Q8 => Some(self.base? + self.refine?),
            Precision::Exact => Some(self.exact),
        }
    }

    fn add(&mut self, other: Self) {
        self.base = self.base.zip(other.base).map(|(a, b)| a + b);
        self.refine = self.refine.zip(other.refine).map(|(a, b)| a + b);
        self.exact += other.exact;
    }

    const ZERO: Self = Self { base: Some(0), refine: Some(0), exact: 0 };
}

/// The sizes of a model's components.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Inventory {
    /// Whether the exact weights are in the folder.
    pub has_exact: bool,
    /// Everything but routed experts and n-gram tables.
    pub trunk: FormBytes,
    /// All routed experts together.
    pub experts: FormBytes,
    pub experts_total: usize,
    /// The largest routed expert.
    pub expert: FormBytes,
    /// KV cache per token at the default precision, including the saved output row if the range needs one.
    pub kv_bytes_per_token: u64,
    /// Scratch memory of an engine.
    pub buffer_bytes: u64,
}

/// The result of fitting a budget with the trunk at one precision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Fit {
    #[serde(serialize_with = "by_name")]
    pub trunk: Precision,
    /// Trunk, KV cache and buffers.
    pub fixed_bytes: u64,
    /// Number of experts that also fit, at Q4, Q8 and exact. `None` if that precision is unavailable, or if
    /// `fixed_bytes` exceeds the budget.
    pub experts: [Option<usize>; 3],
}

fn by_name<S: serde::Serializer>(precision: &Precision, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(precision.name())
}

impl Inventory {
    pub fn of(folder: &ModelFolder) -> Self {
        Self::of_range(folder, 0..folder.spec().layers().len())
    }

    /// The parts that an engine needs to run only these layers.
    ///
    /// # Panics
    /// If the range reaches beyond the model's layers.
    pub fn of_range(folder: &ModelFolder, layers: Range<usize>) -> Self {
        let (has_exact, lengths) = match folder {
            ModelFolder::Checkpoint(checkpoint) => (true, of_parts(folder.spec(), &parts(checkpoint))),
            ModelFolder::Sliced(sliced) => {
                let exact = exact_bytes(folder.spec());
                let part = |(kind, bytes): (&PartKind, PartBytes)| {
                    (kind.clone(), FormBytes { base: Some(bytes.base), refine: Some(bytes.refine), exact: exact[kind] })
                };
                (false, sliced.parts().map(part).collect())
            }
        };
        let footprint = Footprint::of_range(folder.spec(), layers.clone());
        let mut inventory = Self {
            has_exact,
            trunk: FormBytes::ZERO,
            experts: FormBytes::ZERO,
            experts_total: 0,
            expert: FormBytes::default(),
            kv_bytes_per_token: footprint.kv_bytes_per_token(KvPrecision::default()),
            buffer_bytes: footprint.buffer_bytes(CHUNK_ROWS),
        };
        for (kind, bytes) in lengths.into_iter().filter(|(kind, _)| range_needs(folder.spec(), &layers, kind)) {
            match kind {
                // N-gram tables do not count towards the trunk.
                PartKind::Trunk { name } if table_layer(&name).is_some() => {}
                PartKind::Trunk { .. } => inventory.trunk.add(bytes),
                PartKind::Expert(_) => {
                    inventory.experts.add(bytes);
                    inventory.experts_total += 1;
                    if bytes.exact >= inventory.expert.exact {
                        inventory.expert = bytes;
                    }
                }
            }
        }
        inventory
    }

    /// Fits `budget_bytes` with a KV cache of `kv_tokens`, for each available trunk precision. Sliding-window layers
    /// count as if they kept every token. For recurrent layers, subtract [`Footprint::state_bytes`] from the budget
    /// first.
    pub fn fits(&self, budget_bytes: u64, kv_tokens: usize) -> Vec<Fit> {
        let is_available = |precision: &Precision| self.has_exact || *precision != Precision::Exact;
        let fit = |trunk| {
            let cache = self.kv_bytes_per_token.saturating_mul(kv_tokens as u64);
            let fixed = self.trunk.at(trunk)?.saturating_add(cache).saturating_add(self.buffer_bytes);
            let experts = Precision::ALL.map(|precision| {
                if !is_available(&precision) {
                    return None;
                }
                let free_bytes = budget_bytes.checked_sub(fixed)?;
                let expert_bytes = self.expert.at(precision)?;
                Some(usize::try_from(free_bytes / expert_bytes.max(1)).unwrap_or(usize::MAX).min(self.experts_total))
            });
            Some(Fit { trunk, fixed_bytes: fixed, experts })
        };
        Precision::ALL.into_iter().filter(is_available).filter_map(fit).collect()
    }
}

/// Whether an engine that runs only `layers` needs this part. With tied embeddings, the range that ends the model also
/// needs the embedding table.
pub fn range_needs(spec: &ModelSpec, layers: &Range<usize>, part: &PartKind) -> bool {
    let is_last = layers.end == spec.layers().len();
    if layers.is_empty() {
        return false;
    }
    match part {
        PartKind::Expert(expert) => layers.contains(&usize::from(expert.layer)),
        PartKind::Trunk { name } => {
            let named_layer = name.strip_prefix("layer.").and_then(|layer| layer.parse().ok());
            match named_layer.or_else(|| table_layer(name)) {
                Some(layer) => layers.contains(&layer),
                None if name == "embeddings" => layers.start == 0 || (is_last && spec.tie_word_embeddings()),
                None => is_last,
            }
        }
    }
}

/// The sizes of a checkpoint's parts. Already quantized weights get a Q4 size only if Q4 has fewer bits than their
/// format, and never a Q8 size.
fn of_parts(spec: &ModelSpec, parts: &[Part]) -> Vec<(PartKind, FormBytes)> {
    let exact_only = ExactOnly::of(spec, parts);
    let q4_is_smaller = SourceType::of(spec).is_some_and(|source| source.exceeds(Precision::Q4));
    let of_part = |(part, widened): (&Part, Part)| {
        let sliced = part_bytes(&widened).ok();
        let is_unquantized = !exact_only.includes(part);
        let bytes = FormBytes {
            base: sliced.filter(|_| is_unquantized || q4_is_smaller).map(|bytes| bytes.base),
            refine: sliced.filter(|_| is_unquantized).map(|bytes| bytes.refine),
            exact: part.data_bytes(),
        };
        (widened.kind, bytes)
    };
    parts.iter().zip(widened_parts(parts.to_vec(), 0)).map(of_part).collect()
}

/// Each part's exact size, at the config's dtype.
fn exact_bytes(spec: &ModelSpec) -> BTreeMap<PartKind, u64> {
    let bytes = |shape: &[usize]| shape.iter().map(|side| *side as u64).product::<u64>() * spec.dtype().size() as u64;
    let part = |(kind, specs): (PartKind, Vec<TensorSpec>)| (kind, specs.iter().map(|spec| bytes(&spec.shape)).sum());
    part_kinds(spec).into_iter().map(part).collect()
}
