//! The parts of a model that one node holds or is assigned. The node may run only some of the layers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use coel_common::inventory::range_needs;
use coel_store::{BlobId, ExpertId, Manifest, MeshState, ModelId, Nesting, NodeId, Precision, Slice, Stage};
use coel_weights::config::ModelSpec;
use coel_weights::parts::PartKind;

use super::layouts::Layouts;
use super::parts::{Assigned, ModelPart, PartName};

/// Parts with their precisions. A part can have several: two stages may share the embedding table, and a node keeps
/// what it serves while it downloads its next layout.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskShare(BTreeMap<PartName, BTreeSet<Precision>>);

impl DiskShare {
    /// Only the files that describe the model, which every node has.
    pub(crate) fn files(manifest: &Manifest) -> Self {
        Self(manifest.files.iter().map(|file| (PartName::File(file.name.clone()), [Precision::Exact].into())).collect())
    }

    /// The share of a node that runs all layers.
    pub(crate) fn whole(manifest: &Manifest, assigned: &Assigned) -> Self {
        let mut share = Self::files(manifest);
        share.add_trunk(manifest, assigned.trunk);
        share.add_experts(assigned.experts.clone());
        share
    }

    /// The parts that `node` is assigned or may still serve, according to the log. `offered` is the trunk precision in
    /// the node's offer.
    pub fn assigned(
        log: &MeshState,
        node: NodeId,
        model: ModelId,
        manifest: &Manifest,
        spec: &ModelSpec,
        offered: Option<Precision>,
    ) -> Self {
        let placement = log.placement_of(model);
        let is_nested = Nesting::of(manifest).derives();
        let layouts = Layouts { manifest, spec: Some(spec), placement, deployment: log.deployment(model) };
        // The log does not say at which precision a node holds the whole trunk. Assume the offered precision and,
        // for nested slices, every lower one. Without an offer, assume all precisions.
        let may_hold =
            |precision: &Precision| offered.is_none_or(|at| *precision == at || (*precision < at && is_nested));
        let mut assigned = layouts.needed_by(node, &Vec::from_iter(Precision::ALL.into_iter().filter(may_hold)));
        for (expert, replica) in placement.iter().flat_map(|placed| placed.of(node)) {
            // An expert of a ladder may be loaded at its lowest rung first.
            let first_loaded = if is_nested { None } else { Some(Precision::Q4) };
            if let Some(precision) = replica.ready.or(first_loaded) {
                assigned.add_experts([(expert, precision)]);
            }
        }
        assigned
    }

    /// Adds every part of the trunk.
    pub(crate) fn add_trunk(&mut self, manifest: &Manifest, precision: Precision) {
        manifest.trunk.iter().for_each(|part| self.add(PartName::Trunk(part.name.clone()), precision));
    }

    /// Adds the parts of the trunk that a stage loads.
    pub fn add_stage(&mut self, manifest: &Manifest, spec: &ModelSpec, stage: &Stage) {
        let layers: Range<usize> = stage.layers.start.into()..stage.layers.end.into();
        for part in &manifest.trunk {
            if range_needs(spec, &layers, &PartKind::Trunk { name: part.name.clone() }) {
                self.add(PartName::Trunk(part.name.clone()), stage.trunk);
            }
        }
    }

    pub fn add_experts(&mut self, experts: impl IntoIterator<Item = (ExpertId, Precision)>) {
        experts.into_iter().for_each(|(expert, precision)| self.add(PartName::Expert(expert), precision));
    }

    fn add(&mut self, part: PartName, precision: Precision) {
        self.0.entry(part).or_default().insert(precision);
    }

    /// The highest precision of a part, if the share has it.
    pub(crate) fn precision(&self, part: &PartName) -> Option<Precision> {
        self.0.get(part)?.last().copied()
    }

    /// Whether the share includes this slice of a part.
    pub(crate) fn has(&self, part: &ModelPart<'_>, slice: Slice) -> bool {
        let mut precisions = self.0.get(&part.name).into_iter().flatten();
        precisions.any(|precision| part.at(*precision).any(|(one, _)| one == slice))
    }

    pub fn blobs(&self, manifest: &Manifest) -> BTreeSet<BlobId> {
        let mut ids = BTreeSet::new();
        for part in ModelPart::all(manifest) {
            ids.extend(part.blobs.iter().filter(|(slice, _)| self.has(&part, *slice)).map(|(_, blob)| blob.id));
        }
        ids
    }

    /// Whether a node with this share should keep the slice. That includes the lowest rung of its parts, as a fallback.
    pub(crate) fn keeps(&self, part: &ModelPart<'_>, slice: Slice) -> bool {
        self.has(part, slice) || (part.has_rungs() && slice == Slice::Base && self.0.contains_key(&part.name))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use coel_store::PartEntry;
    use serde_json::json;

    use super::super::parts::slice_name;
    use super::super::parts::tests::manifest;
    use super::*;

    /// A model with the two layers of [`manifest`].
    pub fn spec(is_head_tied: bool) -> ModelSpec {
        let config = json!({
            "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_size": 64, "intermediate_size": 64,
            "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 2, "vocab_size": 64,
            "max_position_embeddings": 64, "rms_norm_eps": 1e-5, "rope_theta": 1e4, "hidden_act": "silu",
            "torch_dtype": "bfloat16", "tie_word_embeddings": is_head_tied,
        });
        ModelSpec::parse(&config.to_string()).unwrap()
    }

    /// The slices that a node with these stages holds.
    fn slices(is_head_tied: bool, stages: &[(Range<u16>, Precision)]) -> Vec<String> {
        let mut manifest = manifest();
        manifest.trunk.insert(0, PartEntry { name: "embeddings".into(), ..manifest.trunk[0].clone() });
        let mut share = DiskShare::files(&manifest);
        for (layers, trunk) in stages {
            share.add_stage(&manifest, &spec(is_head_tied), &Stage::new(layers.clone(), *trunk));
        }
        let parts = ModelPart::all(&manifest);
        let slices = parts.iter().flat_map(|part| part.blobs.iter().map(move |(slice, _)| (part, *slice)));
        let held = slices.filter(|(part, slice)| share.has(part, *slice));
        held.map(|(part, slice)| format!("{} {}", part.name, slice_name(slice))).skip(1).collect()
    }

    #[test]
    fn stage_holds_its_layers_and_the_embeddings_or_head() {
        use Precision::{Exact, Q4};
        assert_eq!(slices(false, &[]), [""; 0]);
        assert_eq!(slices(false, &[(0..1, Q4)]), ["embeddings base", "layer.0 base"]);
        assert_eq!(slices(false, &[(1..2, Exact)]), ["layer.1 exact", "head exact"]);
        assert_eq!(
            slices(true, &[(0..1, Q4), (1..2, Exact)]),
            ["embeddings exact", "embeddings base", "layer.0 base", "layer.1 exact", "head exact"]
        );
    }
}
