//! Finds the members that have a slice, and the cheapest way to get it.
//!
//! [`Copies`] combines the log and gossip, so it may be slightly stale. Callers confirm with the member before they
//! rely on a copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_placement::budget::Offer;
use coel_store::{BlobEntry, Holdings, Manifest, ModelId, NodeId, Placement, Precision, Slice};

use super::ledger::Claims;
use super::parts::{ModelPart, PartName};
use super::share::DiskShare;

/// The other members' copies of one model's weights.
#[derive(Clone)]
pub struct Copies<'a> {
    pub model: ModelId,
    /// Its placement, if it has one.
    pub placement: Option<&'a Placement>,
    /// The live members other than this node, with their offers.
    pub others: BTreeMap<NodeId, Option<Arc<Offer>>>,
}

impl Copies<'_> {
    /// The members that have the slice.
    pub fn of(&self, part: &ModelPart<'_>, slice: Slice) -> BTreeSet<NodeId> {
        self.others.keys().copied().filter(|node| self.has(*node, part, slice)).collect()
    }

    fn has(&self, node: NodeId, part: &ModelPart<'_>, slice: Slice) -> bool {
        self.offers(node, part, slice) || self.serves(node, part, slice)
    }

    /// Whether the member's offer lists the slice.
    fn offers(&self, node: NodeId, part: &ModelPart<'_>, slice: Slice) -> bool {
        let offer = self.others.get(&node).and_then(Option::as_ref);
        let listed = |offer: &Arc<Offer>| {
            let holds = offer.holds.as_ref().filter(|holds| holds.model() == self.model);
            holds.is_some_and(|holds| part.is_in(holds, slice))
        };
        offer.is_some_and(|offer| offer.has_all_of(self.model) || listed(offer))
    }

    /// Whether the placement shows that the member has loaded the slice or file at its assigned precision.
    fn serves(&self, node: NodeId, part: &ModelPart<'_>, slice: Slice) -> bool {
        let Some(placement) = self.placement else { return false };
        let held = match &part.name {
            PartName::File(_) => placement.trunk_ready.contains(&node).then_some(Precision::Exact),
            // The offered rung proves nothing: the node may still be downloading it while serving a lower one.
            PartName::Trunk(_) if part.has_rungs() => None,
            PartName::Trunk(_) if !placement.trunk_ready.contains(&node) => None,
            PartName::Trunk(_) => self.others.get(&node).and_then(Option::as_ref).and_then(|offer| offer.trunk),
            PartName::Expert(expert) => {
                let replica = placement.replicas.get(expert).and_then(|nodes| nodes.get(&node));
                // A replica that is changing precision is about to drop its current slices.
                replica.and_then(|replica| replica.ready.filter(|ready| *ready == replica.precision))
            }
        };
        held.is_some_and(|precision| part.at(precision).any(|(one, _)| one == slice))
    }
}

/// [`Copies`] of a model that may be split by layers.
pub(crate) struct Holders<'a> {
    pub copies: Copies<'a>,
    /// For a model that is split by layers, the parts that each member's running stages have loaded.
    pub stages: Option<BTreeMap<NodeId, DiskShare>>,
    /// The blobs that members list or serve, but whose files are missing or have changed.
    pub lost: BTreeMap<NodeId, Holdings>,
}

impl Holders<'_> {
    /// The other members that have the slice.
    pub fn of(&self, part: &ModelPart<'_>, slice: Slice) -> BTreeSet<NodeId> {
        let is_lost = |node: &NodeId| self.lost.get(node).is_some_and(|lost| part.is_in(lost, slice));
        self.listed(part, slice)
            .into_iter()
            .filter(|node| matches!(part.name, PartName::File(_)) || !is_lost(node))
            .collect()
    }

    pub fn add_claims(&self, manifest: &Manifest, claims: &mut Claims) {
        for part in ModelPart::all(manifest) {
            for (slice, blob) in &part.blobs {
                for node in self.of(&part, *slice) {
                    claims.entry(node).or_default().insert(blob.id);
                }
            }
        }
    }

    /// The members that list or serve the slice, even if they have lost it. If the model is split by layers, a member
    /// serves only the trunk parts that its stages have loaded.
    fn listed(&self, part: &ModelPart<'_>, slice: Slice) -> BTreeSet<NodeId> {
        let is_expert = matches!(part.name, PartName::Expert(_));
        let stages = match &self.stages {
            Some(stages) if !is_expert && !part.has_rungs() => stages,
            _ => return self.copies.of(part, slice),
        };
        let runs = |node: &NodeId| stages.get(node).is_some_and(|share| share.has(part, slice));
        self.copies.others.keys().copied().filter(|node| runs(node) || self.copies.offers(*node, part, slice)).collect()
    }

    /// The cheapest way to get the slice. `here` tests for a local blob, and `cloud` is whether the origin can be read.
    pub fn way(&self, part: &ModelPart<'_>, slice: Slice, cloud: bool, here: impl Fn(&BlobEntry) -> bool) -> Way {
        let has = |wanted: Slice| part.blob(wanted).is_some_and(&here);
        let (origin, _) = part.origin(slice);
        if has(slice) {
            return Way::Here;
        }
        if slice != origin && has(origin) {
            return Way::Made;
        }
        let sources = [slice, origin].map(|slice| self.of(part, slice));
        match sources.into_iter().find(|nodes| !nodes.is_empty()) {
            Some(nodes) => Way::Fetched(nodes),
            None if cloud => Way::Cloud,
            None => Way::Lost,
        }
    }
}

/// The source of a slice for this node's disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Way {
    /// Already on the disk.
    Here,
    /// Derived from local exact weights.
    Made,
    /// Fetched from one of these nodes, which have the slice or derive it from exact weights.
    Fetched(BTreeSet<NodeId>),
    /// Read from the cloud, or derived from exact weights that are read there.
    Cloud,
    /// No live node has it.
    Lost,
}

impl Way {
    /// Bytes to transfer; `None` if the slice is unavailable.
    pub fn fetched_bytes(&self, part: &ModelPart<'_>, slice: Slice) -> Option<u64> {
        match self {
            Self::Here | Self::Made => Some(0),
            Self::Fetched(_) => part.blob(slice).map(|blob| blob.bytes),
            Self::Cloud => Some(part.origin(slice).1.bytes),
            Self::Lost => None,
        }
    }

    /// The peers to fetch from.
    pub fn sources(&self) -> impl Iterator<Item = NodeId> {
        let nodes = match self {
            Self::Fetched(nodes) => Some(nodes),
            Self::Here | Self::Made | Self::Cloud | Self::Lost => None,
        };
        nodes.into_iter().flatten().copied()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use coel_store::{Epoch, Manifest, Replica};

    use super::super::parts::tests::{id, manifest};
    use super::super::ranges::tests::three_rungs;
    use super::*;

    pub const MODEL: ModelId = ModelId([9; 32]);

    /// Node 2 serves expert 0.0 at Q4. It is assigned 0.1 at exact precision, but still serves it at Q4. Nodes 2 and 3
    /// have the trunk.
    pub fn placement() -> Placement {
        let replica = |precision, ready| BTreeMap::from([(NodeId(2), Replica { precision, ready })]);
        let replicas = [
            ("0.0", replica(Precision::Q4, Some(Precision::Q4))),
            ("0.1", replica(Precision::Exact, Some(Precision::Q4))),
        ];
        Placement {
            epoch: Epoch(1),
            model: MODEL,
            replicas: replicas.into_iter().map(|(name, nodes)| (name.parse().unwrap(), nodes)).collect(),
            trunk_ready: BTreeSet::from([NodeId(2), NodeId(3)]),
        }
    }

    /// Node 2 holds the trunk at Q8, and node 3 has the blobs of experts that `listed` names.
    pub fn others(manifest: &Manifest, listed: &[&str]) -> BTreeMap<NodeId, Option<Arc<Offer>>> {
        let holds = Holdings::of(MODEL, manifest, |blob| listed.iter().any(|name| id(name) == *blob));
        let two = Offer { trunk: Some(Precision::Q8), ..Offer::default() };
        let three = Offer { holds, ..Offer::default() };
        BTreeMap::from([(NodeId(2), Some(Arc::new(two))), (NodeId(3), Some(Arc::new(three))), (NodeId(4), None)])
    }

    fn nodes<const N: usize>(ids: [u64; N]) -> BTreeSet<NodeId> {
        ids.map(NodeId).into()
    }

    /// The holders of a model that is not split by layers.
    pub(in crate::catalog::inventory) fn holders<'a>(copies: &Copies<'a>) -> Holders<'a> {
        Holders { copies: copies.clone(), stages: None, lost: BTreeMap::new() }
    }

    #[test]
    fn copies_include_served_listed_and_complete_models() {
        let (manifest, placement) = (manifest(), placement());
        let mut copies =
            Copies { model: MODEL, placement: Some(&placement), others: others(&manifest, &["1.1 exact"]) };
        let parts = ModelPart::all(&manifest);
        let of = |copies: &Copies<'_>, name: &str, slice| {
            copies.of(parts.iter().find(|part| part.name.to_string() == name).unwrap(), slice)
        };
        assert_eq!(of(&copies, "config.json", Slice::Exact), nodes([2, 3]));
        assert_eq!(of(&copies, "layer.0", Slice::Refine), nodes([2]), "how node 3 holds the trunk is not known");
        assert_eq!(of(&copies, "head", Slice::Exact), nodes([2]), "it has no other slices");
        assert_eq!(of(&copies, "0.0", Slice::Base), nodes([2]));
        assert_eq!(of(&copies, "0.0", Slice::Refine), nodes([]));
        assert_eq!(of(&copies, "1.1", Slice::Exact), nodes([3]));
        let complete = Offer { complete_models: vec![MODEL], ..Offer::default() };
        copies.others.insert(NodeId(4), Some(Arc::new(complete)));
        assert_eq!(of(&copies, "0.0", Slice::Refine), nodes([4]));
        assert_eq!(of(&copies, "1.1", Slice::Exact), nodes([3, 4]));
    }

    #[test]
    fn cheapest_source_is_chosen_with_its_cost() {
        let (manifest, placement) = (manifest(), placement());
        let mut copies = Copies {
            model: MODEL,
            placement: Some(&placement),
            others: others(&manifest, &["1.0 exact", "1.1 exact", "1.1 base"]),
        };
        let here = ["0.1 exact", "0.0 refine"].map(id);
        for (name, slice, way, bytes) in [
            ("0.0", Slice::Refine, Way::Here, Some(0)),
            ("0.1", Slice::Base, Way::Made, Some(0)),
            ("0.0", Slice::Base, Way::Fetched(nodes([2])), Some(5)),
            ("1.1", Slice::Base, Way::Fetched(nodes([3])), Some(5)),
            ("1.0", Slice::Base, Way::Fetched(nodes([3])), Some(5)),
            ("0.0", Slice::Exact, Way::Lost, None),
        ] {
            let part = ModelPart::all(&manifest).into_iter().find(|part| part.name.to_string() == name).unwrap();
            let found = holders(&copies).way(&part, slice, false, |blob| here.contains(&blob.id));
            assert_eq!((found.fetched_bytes(&part, slice), &found), (bytes, &way), "{name} {slice:?}");
        }
        let part = &ModelPart::all(&manifest)[6];
        let ways = [Slice::Exact, Slice::Refine].map(|slice| holders(&copies).way(part, slice, true, |_| false));
        assert_eq!(ways, [Way::Fetched(nodes([3])), Way::Fetched(nodes([3]))], "peers come first");
        copies.others.clear();
        assert_eq!(
            holders(&copies).way(part, Slice::Refine, true, |_| false).fetched_bytes(part, Slice::Refine),
            Some(16)
        );
    }

    #[test]
    fn rungs_are_not_derived_from_each_other() {
        let (manifest, placement) = (three_rungs().0, placement());
        let others = others(&manifest, &["layer.0 highest"]);
        let copies = Copies { model: MODEL, placement: Some(&placement), others };
        let part = &ModelPart::all(&manifest)[1];
        let way = holders(&copies).way(part, Slice::Refine, true, |blob| blob.id == id("layer.0 highest"));
        assert_eq!((way.fetched_bytes(part, Slice::Refine), way), (Some("layer.0 middle".len() as u64), Way::Cloud));
    }
}
