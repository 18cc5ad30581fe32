//! Lists the parts of a model, and resolves a user's selection of them.
//!
//! Invariant: [`ModelPart::all`] has every blob of the manifest, once for each use.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use coel_store::{BlobEntry, ExpertId, Holdings, Manifest, Nesting, Precision, Slice, Slices};
use coel_weights::layout::tables::table_layer;
use serde::{Deserialize, Serialize};

use super::share::DiskShare;

/// The user-facing name of a part.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PartName {
    /// A file that describes the model: `config.json`.
    File(String),
    /// A part of the trunk: `layer.3`.
    Trunk(String),
    /// An expert: `3.17`.
    Expert(ExpertId),
}

impl fmt::Display for PartName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(name) | Self::Trunk(name) => f.write_str(name),
            Self::Expert(expert) => write!(f, "{expert}"),
        }
    }
}

/// A part with its blobs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelPart<'a> {
    pub name: PartName,
    /// Its index among the experts, or among the parts of the trunk.
    pub index: usize,
    /// Its blobs, with the exact one first. A file has only an exact blob. For a ladder, these are the rungs, lowest
    /// first.
    pub blobs: Vec<(Slice, &'a BlobEntry)>,
}

impl<'a> ModelPart<'a> {
    /// All parts in manifest order: files, trunk, experts.
    pub fn all(manifest: &'a Manifest) -> Vec<Self> {
        let sliced = |name, index, slices: &'a Slices| {
            let exact = std::iter::once((Slice::Exact, &slices.exact));
            let base = slices.base.iter().map(|blob| (Slice::Base, blob));
            let refine = slices.refine.iter().map(|blob| (Slice::Refine, blob));
            let blobs = match Nesting::of(manifest) {
                Nesting::Nested => exact.chain(base).chain(refine).collect(),
                Nesting::Separate => base.chain(refine).chain(exact).collect(),
            };
            Self { name, index, blobs }
        };
        let file = |file: &'a coel_store::FileEntry| {
            let name = PartName::File(file.name.clone());
            Self { name, index: 0, blobs: vec![(Slice::Exact, &file.blob)] }
        };
        let files = manifest.files.iter().map(file);
        let trunk = manifest.trunk.iter().enumerate();
        let trunk = trunk.map(|(index, part)| sliced(PartName::Trunk(part.name.clone()), index, &part.slices));
        let experts = manifest.experts.iter().enumerate();
        let experts = experts.map(|(index, (expert, slices))| sliced(PartName::Expert(*expert), index, slices));
        files.chain(trunk).chain(experts).collect()
    }

    /// The parts that messages count: all but the configuration and tokenizer files.
    pub(crate) fn weights(manifest: &'a Manifest) -> Vec<Self> {
        let mut parts = Self::all(manifest);
        parts.retain(|part| !matches!(part.name, PartName::File(_)));
        parts
    }

    /// Whether a node's holdings include this slice. A node that advertises holdings has all of the model's files.
    pub(crate) fn is_in(&self, holds: &Holdings, slice: Slice) -> bool {
        match self.name {
            PartName::File(_) => true,
            PartName::Trunk(_) => holds.has_trunk(self.index, slice),
            PartName::Expert(_) => holds.has(self.index, slice),
        }
    }

    /// Its exact blob.
    pub(crate) fn exact(&self) -> &'a BlobEntry {
        self.blob(Slice::Exact).unwrap_or(self.blobs[0].1)
    }

    pub(crate) fn blob(&self, slice: Slice) -> Option<&'a BlobEntry> {
        self.blobs.iter().find_map(|(one, blob)| (*one == slice).then_some(*blob))
    }

    /// Whether its blobs are the rungs of a ladder. This is inferred from their order.
    pub(crate) fn has_rungs(&self) -> bool {
        matches!(self.blobs.first(), Some((Slice::Base, _)))
    }

    /// The blob from which a slice can be derived: the exact one, or for a rung the rung itself.
    pub(crate) fn origin(&self, slice: Slice) -> (Slice, &'a BlobEntry) {
        match self.blob(slice) {
            Some(blob) if self.has_rungs() => (slice, blob),
            _ => (Slice::Exact, self.exact()),
        }
    }

    /// The slices needed to hold the part at `precision`. Falls back to the exact blob if the part lacks that
    /// precision.
    pub fn at(&self, precision: Precision) -> impl Iterator<Item = (Slice, &'a BlobEntry)> {
        let precision = if self.blob(slice_of(precision)).is_some() { precision } else { Precision::Exact };
        let nesting = if self.has_rungs() { Nesting::Separate } else { Nesting::Nested };
        self.blobs.iter().copied().filter(move |(slice, _)| nesting.needs(*slice, precision))
    }
}

/// The lowest precision that needs this slice. For a ladder, it identifies the rung that the slice represents.
pub(crate) fn slot_of(slice: Slice) -> Precision {
    match slice {
        Slice::Base => Precision::Q4,
        Slice::Refine => Precision::Q8,
        Slice::Exact => Precision::Exact,
    }
}

/// The inverse of [`slot_of`].
pub(crate) fn slice_of(slot: Precision) -> Slice {
    match slot {
        Precision::Q4 => Slice::Base,
        Precision::Q8 => Slice::Refine,
        Precision::Exact => Slice::Exact,
    }
}

/// The precision at which a node stores parts that it does not serve: exact, or a ladder's lowest rung.
pub(crate) fn stored_precision(manifest: &Manifest) -> Precision {
    if Nesting::of(manifest).derives() { Precision::Exact } else { Precision::Q4 }
}

/// The user-facing name of a slice.
pub(crate) fn slice_name(slice: Slice) -> &'static str {
    match slice {
        Slice::Exact => "exact",
        Slice::Base => "base",
        Slice::Refine => "refine",
    }
}

/// The parts that a command applies to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Selection {
    /// The experts assigned to the node, the trunk of its layers, and the files that every node has.
    Placed,
    /// The whole model.
    All,
    /// These experts, and all parts of these layers.
    These { experts: Vec<ExpertId>, layers: Vec<u16> },
}

/// A selection names a layer or an expert that the model does not have.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SelectionError {
    #[error("the model has no layers")]
    NoLayers,
    #[error("the model has no layer {layer}; the last one is {last}")]
    Layer { layer: u64, last: u16 },
    #[error("the model has no expert {layer}.{index}; it is a dense model, so use --layer")]
    DenseModel { layer: u64, index: u64 },
    #[error("the model has no expert {layer}.{index}; layer {layer} has no experts")]
    DenseLayer { layer: u64, index: u64 },
    #[error("the model has no expert {layer}.{index}; in layer {layer} the last one is {last}")]
    PastLastExpert { layer: u64, index: u64, last: ExpertId },
    #[error("the model has no expert {layer}.{index}; the last one is {last}")]
    PastLastLayer { layer: u64, index: u64, last: ExpertId },
}

/// A node's assignment in the placement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Assigned {
    /// Its experts, each with its precision.
    pub experts: BTreeMap<ExpertId, Precision>,
    /// The precision at which the node holds the trunk.
    pub trunk: Precision,
}

impl Selection {
    pub(crate) fn includes(&self, part: &PartName, is_placed: bool) -> bool {
        match (self, part) {
            (Self::All, _) => true,
            (Self::Placed, _) => is_placed,
            (Self::These { .. }, PartName::File(_)) => false,
            (Self::These { layers, .. }, PartName::Trunk(name)) => layers
                .iter()
                .any(|layer| *name == format!("layer.{layer}") || table_layer(name) == Some(usize::from(*layer))),
            (Self::These { experts, layers }, PartName::Expert(expert)) => {
                experts.contains(expert) || layers.contains(&expert.layer)
            }
        }
    }

    /// The selected parts, each with its precision: `precision` if given, or else the assigned one, or else the [stored
    /// one](stored_precision).
    pub(crate) fn choose_for<'a>(
        &self,
        manifest: &'a Manifest,
        assigned: &DiskShare,
        precision: Option<Precision>,
    ) -> Result<Vec<(ModelPart<'a>, Precision)>, SelectionError> {
        self.check(manifest)?;
        let is_meant = |part: &ModelPart<'a>| self.includes(&part.name, assigned.precision(&part.name).is_some());
        let parts = ModelPart::all(manifest).into_iter().filter(is_meant);
        let precise = |part: ModelPart<'a>| {
            let precision = precision.or(assigned.precision(&part.name)).unwrap_or(stored_precision(manifest));
            (part, precision)
        };
        Ok(parts.map(precise).collect())
    }

    /// Rejects experts and layers that the model does not have.
    fn check(&self, manifest: &Manifest) -> Result<(), SelectionError> {
        let Self::These { experts, layers } = self else { return Ok(()) };
        let trunk = Extent::of_parts(manifest.trunk.iter().map(|part| part.name.as_str()));
        let model = Extent { experts: manifest.experts.keys().copied().collect(), ..trunk };
        // Check in reverse order, so that for a range the error names the upper end, which the user typed.
        experts.iter().rev().try_for_each(|expert| model.check_expert(expert.layer.into(), expert.index.into()))?;
        layers.iter().rev().try_for_each(|&layer| model.check_layer(layer.into()))
    }
}

/// The layers and experts that a model has.
pub(crate) struct Extent {
    pub layers: BTreeSet<u16>,
    pub experts: BTreeSet<ExpertId>,
}

impl Extent {
    /// From the names of its parts, such as `layer.3` and `3.17`.
    pub fn of_parts<'a>(names: impl Iterator<Item = &'a str> + Clone) -> Self {
        Self {
            layers: names.clone().filter_map(|name| name.strip_prefix("layer.")?.parse().ok()).collect(),
            experts: names.filter_map(|name| name.parse().ok()).collect(),
        }
    }

    pub fn check_layer(&self, layer: u64) -> Result<(), SelectionError> {
        if u16::try_from(layer).is_ok_and(|layer| self.layers.contains(&layer)) {
            return Ok(());
        }
        match self.layers.last() {
            Some(&last) => Err(SelectionError::Layer { layer, last }),
            None => Err(SelectionError::NoLayers),
        }
    }

    pub fn check_expert(&self, layer: u64, index: u64) -> Result<(), SelectionError> {
        let id = u16::try_from(layer).ok().zip(u16::try_from(index).ok());
        if id.is_some_and(|(layer, index)| self.experts.contains(&ExpertId::new(layer, index))) {
            return Ok(());
        }
        let in_layer = self.experts.iter().rfind(|expert| u64::from(expert.layer) == layer);
        Err(match (in_layer, self.experts.last()) {
            (Some(&last), _) => SelectionError::PastLastExpert { layer, index, last },
            (None, None) => SelectionError::DenseModel { layer, index },
            (None, Some(_)) if self.check_layer(layer).is_ok() => SelectionError::DenseLayer { layer, index },
            (None, Some(&last)) => SelectionError::PastLastLayer { layer, index, last },
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use coel_store::{BlobId, FileEntry, MANIFEST_FORMAT as FORMAT, PartEntry};

    use super::super::ranges::tests::{ladder, three_rungs};
    use super::*;

    fn blob(name: &str, bytes: u64) -> BlobEntry {
        BlobEntry { id: BlobId::of(name.as_bytes()), bytes, chunks: Vec::new() }
    }

    /// A blob of [`manifest`]: `config.json exact`, `head base`, `0.1 refine`.
    pub fn id(name: &str) -> BlobId {
        BlobId::of(name.as_bytes())
    }

    /// A model of two layers with two experts each. Exact weights have 16 bytes, base slices 5, refine slices 4.
    pub fn manifest() -> Manifest {
        let slices = |name: &str| Slices {
            exact: blob(&format!("{name} exact"), 16),
            base: Some(blob(&format!("{name} base"), 5)),
            refine: Some(blob(&format!("{name} refine"), 4)),
        };
        let trunk = ["layer.0", "layer.1"].map(|name| PartEntry { name: name.into(), slices: slices(name) });
        let head = PartEntry { name: "head".into(), slices: Slices::exact_only(blob("head exact", 3)) };
        Manifest {
            format: FORMAT,
            architecture: "Test".into(),
            files: vec![FileEntry { name: "config.json".into(), blob: blob("config.json exact", 2) }],
            trunk: trunk.into_iter().chain([head]).collect(),
            experts: ["0.0", "0.1", "1.0", "1.1"].map(|name| (name.parse().unwrap(), slices(name))).into(),
        }
    }

    pub fn assigned(experts: &[(&str, Precision)], trunk: Precision) -> Assigned {
        let experts = experts.iter().map(|(name, precision)| (name.parse().unwrap(), *precision)).collect();
        Assigned { experts, trunk }
    }

    /// The selected slices, as `part:slice+slice`.
    fn chosen(selection: &Selection, precision: Option<Precision>) -> Vec<String> {
        let (manifest, assigned) = (manifest(), assigned(&[("0.1", Precision::Q8)], Precision::Q4));
        let parts = selection.choose_for(&manifest, &DiskShare::whole(&manifest, &assigned), precision).unwrap();
        let slices = |part: &ModelPart<'_>, precision| {
            let names: Vec<_> = part.at(precision).map(|(slice, _)| slice_name(slice)).collect();
            format!("{}:{}", part.name, names.join("+"))
        };
        parts.iter().map(|(part, precision)| slices(part, *precision)).collect()
    }

    #[test]
    fn parts_cover_every_blob_of_the_manifest() {
        let manifest = manifest();
        let parts: Vec<_> = ModelPart::all(&manifest).into_iter().flat_map(|part| part.blobs).collect();
        assert!(manifest.blobs().eq(parts.into_iter().map(|(_, blob)| blob)));
    }

    #[test]
    fn selection_defaults_to_the_assigned_precision() {
        let placed = ["config.json:exact", "layer.0:base", "layer.1:base", "head:exact", "0.1:base+refine"];
        assert_eq!(chosen(&Selection::Placed, None), placed);
        let one = Selection::These { experts: vec!["0.1".parse().unwrap(), "1.0".parse().unwrap()], layers: vec![] };
        assert_eq!(chosen(&one, None), ["0.1:base+refine", "1.0:exact"]);
        assert_eq!(chosen(&one, Some(Precision::Q4)), ["0.1:base", "1.0:base"]);
        let layer = Selection::These { experts: vec![], layers: vec![1] };
        assert_eq!(chosen(&layer, Some(Precision::Q4)), ["layer.1:base", "1.0:base", "1.1:base"]);
        assert_eq!(
            ["table.1.0", "table.0.1"].map(|name| layer.includes(&PartName::Trunk(name.into()), false)),
            [true, false]
        );
        assert_eq!(chosen(&Selection::All, Some(Precision::Exact)).len(), 8);
    }

    #[test]
    fn unknown_expert_or_layer_is_named_in_the_error() {
        let (manifest, assigned) = (manifest(), assigned(&[], Precision::Q4));
        let share = DiskShare::whole(&manifest, &assigned);
        let refused = |selection: Selection| selection.choose_for(&manifest, &share, None).unwrap_err().to_string();
        let expert = refused(Selection::These { experts: vec!["1.2".parse().unwrap()], layers: vec![] });
        assert!(expert.contains("no expert 1.2") && expert.contains("last one is 1.1"), "{expert}");
        assert!(refused(Selection::These { experts: vec![], layers: vec![2] }).ends_with("2; the last one is 1"));
    }

    #[test]
    fn a_rung_is_one_blob_and_the_lowest_is_the_default() {
        let blobs = |manifest: Manifest, precision| {
            let one = Selection::These { experts: vec!["0.1".parse().unwrap()], layers: vec![] };
            let (part, precision) =
                one.choose_for(&manifest, &DiskShare::files(&manifest), precision).unwrap().remove(0);
            assert_eq!(part.exact().id, id("0.1 highest"));
            Vec::from_iter(part.at(precision).map(|(_, blob)| blob.id))
        };
        assert_eq!(blobs(three_rungs().0, None), [id("0.1 low")]);
        assert_eq!(blobs(three_rungs().0, Some(Precision::Q8)), [id("0.1 middle")]);
        assert_eq!(blobs(ladder(&["low", "highest"], |_| ()).0, Some(Precision::Q8)), [id("0.1 highest")]);
    }
}
