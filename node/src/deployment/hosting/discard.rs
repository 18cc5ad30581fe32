//! Chooses the blobs to discard when the disk budget needs space. Pure.
//!
//! [`to_discard`] sees only ids and sizes, and deletes nothing. It never chooses:
//! - a blob that this node serves or is assigned;
//! - a blob that every member needs, such as the manifest;
//! - a blob that another node has yet to fetch or slice, unless a third node serves it;
//! - the last copy of a trunk part.
//!
//! Blobs that peers have are discarded before last copies. A pending layout counts like the current one.
//!
//! The caller leaves a ladder's blobs to [eviction](crate::mesh::weights::quota), because the placement does not tell which rungs
//! a disk has.

use std::collections::{BTreeMap, BTreeSet};

use coel_model::weights::config::ModelSpec;
use coel_store::{
    BlobEntry, BlobId, Deployment, ExpertId, Manifest, ModelId, NodeId, PartEntry, Placement, Precision, Slice, Slices,
    Stage,
};

use super::HeldExperts;
use super::roles::Role;

/// The state of a node and its peers that decides which blobs it may discard.
pub struct DiskView<'a> {
    /// The model that is served.
    pub model: ModelId,
    /// Its blobs.
    pub manifest: &'a Manifest,
    /// The placement of its experts.
    pub placement: Option<&'a Placement>,
    /// Its layers.
    pub spec: &'a ModelSpec,
    /// Its current and pending stages.
    pub deployment: &'a Deployment,
    /// The node that needs space.
    pub node: NodeId,
    /// The precision of the node's whole trunk under a layout without stages. `None` if the node is too small for that.
    pub trunk: Option<Precision>,
    /// The experts that the node serves.
    pub held: &'a HeldExperts,
    /// The other members that are up.
    pub there: BTreeSet<NodeId>,
    /// Whether one of those members has every blob of the model.
    pub complete: bool,
    /// Whether another model's blobs are being written.
    pub importing: bool,
    /// Whether a member is short of memory. Precision is then lowered only temporarily, so last copies will be needed
    /// again.
    pub under_pressure: bool,
}

/// The reason that a blob may be discarded, in the order of discarding. A blob that must stay has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    /// It belongs to no registered model. The caller has already filtered out the files of other registered models.
    Foreign,
    /// A peer has it.
    Elsewhere,
    /// No node holds the expert at a precision that needs this blob. It is the mesh's last copy, but the checkpoint
    /// still has it.
    Unused,
}

/// Chooses enough of `files` to free `wanted_bytes`, or all that may be discarded if those do not suffice.
pub fn to_discard(view: &DiskView<'_>, files: &[(BlobId, u64)], wanted_bytes: u64) -> Vec<BlobId> {
    let reasons = view.reasons();
    let reason = |id: &BlobId| match reasons.get(id) {
        Some(reason) => *reason,
        None => (!view.importing).then_some(Reason::Foreign),
    };
    let mut may_go: Vec<_> = files.iter().filter_map(|(id, bytes)| Some((reason(id)?, *bytes, *id))).collect();
    // Largest first, so that fewer blobs are discarded.
    may_go.sort_by_key(|&(reason, bytes, id)| (reason, std::cmp::Reverse(bytes), id));
    let mut freed = 0;
    let enough = may_go.into_iter().take_while(|(_, bytes, _)| {
        let before = freed;
        freed += bytes;
        before < wanted_bytes
    });
    enough.map(|(_, _, id)| id).collect()
}

impl DiskView<'_> {
    /// For every blob of the model, the reason that it may be discarded, if any.
    fn reasons(&self) -> BTreeMap<BlobId, Option<Reason>> {
        let mut reasons = BTreeMap::new();
        let mut judge = |id: BlobId, reason: Option<Reason>| {
            // Identical parts share a blob, so the most conservative verdict wins.
            let found = reasons.entry(id).or_insert(reason);
            *found = found.zip(reason).map(|(a, b)| a.max(b));
        };
        judge(BlobId(self.model.0), None);
        for file in &self.manifest.files {
            judge(file.blob.id, None);
        }
        for part in &self.manifest.trunk {
            for (slice, blob) in slices_of(&part.slices) {
                judge(blob.id, self.of_trunk(part, slice));
            }
        }
        let pending = self.deployment.pending.as_ref();
        for (expert, slices) in &self.manifest.experts {
            let next = pending.and_then(|pending| pending.layout.replicas.get(expert));
            for (slice, blob) in slices_of(slices) {
                let is_own = next.and_then(|hosts| hosts.get(&self.node)).is_some_and(|at| slice.is_part_of(*at));
                // Other nodes of the pending layout may have to fetch this last copy, or slices made from it.
                let mut theirs = next.into_iter().flatten();
                let is_awaited = theirs.any(|(_, at)| slice.is_part_of(*at) || slice == Slice::Exact);
                let reason = self.of_expert(*expert, slice).filter(|_| !is_own);
                judge(blob.id, reason.filter(|reason| *reason != Reason::Unused || !is_awaited));
            }
        }
        reasons
    }

    fn of_trunk(&self, part: &PartEntry, slice: Slice) -> Option<Reason> {
        let is_in = |trunk| slice.is_part_of(part.slices.nearest(trunk).0);
        let (spec, deployment) = (self.spec, self.deployment);
        let loads = |stage: &Stage| is_in(stage.trunk) && Role::of(stage, spec).needs(spec, &part.name);
        let running = || deployment.running.iter().map(|(slot, running)| (slot, &running.stage));
        let mut layouts = deployment.pending.iter().map(|next| &next.layout.stages).chain([&deployment.stages]);
        let mut stages = layouts.clone().flatten().chain(running());
        let is_needed = stages.any(|(slot, stage)| slot.node == self.node && loads(stage))
            || (self.trunk.is_some_and(is_in) && layouts.any(BTreeMap::is_empty));
        // The log does not record the precision of a peer's whole trunk, so only stages count as copies.
        let is_elsewhere =
            self.complete || running().any(|(slot, stage)| self.there.contains(&slot.node) && loads(stage));
        (!is_needed && is_elsewhere).then_some(Reason::Elsewhere)
    }

    fn of_expert(&self, expert: ExpertId, slice: Slice) -> Option<Reason> {
        let nodes = self.placement?.replicas.get(&expert)?;
        let served = self.held.get(&expert).copied();
        let given = nodes.get(&self.node).map(|replica| replica.precision);
        if served.into_iter().chain(given).any(|precision| slice.is_part_of(precision)) {
            return None;
        }
        let others = || nodes.iter().filter(|(node, _)| **node != self.node);
        let serves = |node: &NodeId, ready: Option<Precision>| {
            self.there.contains(node) && ready.is_some_and(|ready| slice.is_part_of(ready))
        };
        if others().any(|(node, replica)| serves(node, replica.ready)) {
            return Some(Reason::Elsewhere);
        }
        // After a change of layers, a node holds no experts and needs space for its trunk first. The peer with every
        // blob can supply the experts later.
        if self.complete && self.held.is_empty() {
            return Some(Reason::Elsewhere);
        }
        if others().any(|(_, replica)| slice.is_part_of(replica.precision)) {
            return None;
        }
        // Slices that are not ready yet may have to be made from this blob.
        let to_come = || nodes.values().any(|replica| replica.ready != Some(replica.precision));
        if slice == Slice::Exact && !self.complete && to_come() {
            return None;
        }
        if self.complete { Some(Reason::Elsewhere) } else { (!self.under_pressure).then_some(Reason::Unused) }
    }
}

fn slices_of(slices: &Slices) -> impl Iterator<Item = (Slice, &BlobEntry)> {
    let all = [
        (Slice::Exact, Some(&slices.exact)),
        (Slice::Base, slices.base.as_ref()),
        (Slice::Refine, slices.refine.as_ref()),
    ];
    all.into_iter().filter_map(|(slice, blob)| Some((slice, blob?)))
}

#[cfg(test)]
mod tests {
    use coel_store::manifest::FORMAT;
    use coel_store::{Epoch, Layout, Replica, RunningStage};

    use super::super::roles::tests::{pending, spec, stages};
    use super::*;

    fn blob(name: &str, bytes: u64) -> BlobEntry {
        BlobEntry { id: BlobId::of(name.as_bytes()), bytes, chunks: Vec::new() }
    }

    fn slices(name: &str) -> Slices {
        let of = |slice: &str, bytes| blob(&format!("{name} {slice}"), bytes);
        Slices { exact: of("exact", 16), base: Some(of("base", 5)), refine: Some(of("refine", 4)) }
    }

    fn manifest() -> Manifest {
        let names = ["0.0", "0.1", "0.2", "0.3"];
        Manifest {
            format: FORMAT,
            architecture: "Test".into(),
            files: Vec::new(),
            trunk: vec![PartEntry { name: "head".into(), slices: slices("head") }],
            experts: names.map(|name| (name.parse().unwrap(), slices(name))).into(),
        }
    }

    const NAMES: [&str; 5] = ["head", "0.0", "0.1", "0.2", "0.3"];

    /// Every blob of the manifest as a file, plus the manifest itself and a foreign blob.
    fn files() -> Vec<(BlobId, u64)> {
        let all = NAMES.map(slices).into_iter().flat_map(|slices| slices.blobs().cloned().collect::<Vec<_>>());
        let model = [(BlobId([9; 32]), 3), (BlobId::of(b"another model's"), 7)];
        all.map(|blob| (blob.id, blob.bytes)).chain(model).collect()
    }

    fn names(ids: &[BlobId]) -> Vec<String> {
        let all = NAMES.iter().flat_map(|name| ["exact", "base", "refine"].map(|slice| format!("{name} {slice}")));
        let all: Vec<_> = all.chain(["another model's".to_owned()]).collect();
        ids.iter().map(|id| all.iter().find(|name| BlobId::of(name.as_bytes()) == *id).unwrap().clone()).collect()
    }

    /// Node 1 is assigned 0.0 at Q8 and serves it at Q4. It also still serves 0.1, which it is no longer assigned, at
    /// exact precision. Node 2 serves 0.1, and is the only node assigned 0.2, at Q4. 0.3 is assigned only to a node
    /// that is down.
    fn placement() -> Placement {
        let replica = |precision, ready| Replica { precision, ready };
        let (q4, q8, exact) = (Precision::Q4, Precision::Q8, Precision::Exact);
        let replicas = [
            ("0.0", vec![(1, replica(q8, Some(q4)))]),
            ("0.1", vec![(2, replica(q8, Some(q8)))]),
            ("0.2", vec![(2, replica(q4, None))]),
            ("0.3", vec![(3, replica(exact, Some(exact)))]),
        ];
        let nodes =
            |nodes: Vec<(u64, Replica)>| nodes.into_iter().map(|(node, replica)| (NodeId(node), replica)).collect();
        Placement {
            epoch: Epoch(1),
            model: ModelId([9; 32]),
            replicas: replicas.into_iter().map(|(name, held)| (name.parse().unwrap(), nodes(held))).collect(),
            trunk_ready: BTreeSet::new(),
        }
    }

    fn check(change: impl FnOnce(&mut DiskView<'_>), wanted_bytes: u64) -> Vec<String> {
        check_with(&Deployment::default(), change, wanted_bytes)
    }

    fn check_with(deployment: &Deployment, change: impl FnOnce(&mut DiskView<'_>), wanted_bytes: u64) -> Vec<String> {
        let spec = spec();
        let (manifest, placement) = (manifest(), placement());
        let held =
            HeldExperts::from([("0.0".parse().unwrap(), Precision::Q4), ("0.1".parse().unwrap(), Precision::Exact)]);
        let mut view = DiskView {
            model: ModelId([9; 32]),
            manifest: &manifest,
            placement: Some(&placement),
            node: NodeId(1),
            spec: &spec,
            deployment,
            trunk: Some(Precision::Q4),
            held: &held,
            there: BTreeSet::from([NodeId(2)]),
            complete: false,
            importing: false,
            under_pressure: false,
        };
        change(&mut view);
        names(&to_discard(&view, &files(), wanted_bytes))
    }

    #[test]
    fn blobs_needed_locally_or_by_peers_are_kept() {
        // Exact weights that still have to be sliced are kept too, and so are the trunk's other slices, because it is
        // not known which nodes need them.
        let may_go = ["another model's", "0.1 base", "0.1 refine", "0.3 base", "0.2 refine", "0.3 refine"];
        let found = check(|_| (), u64::MAX);
        assert_eq!(found[..3], may_go[..3], "others have them");
        assert!(
            may_go.iter().all(|name| found.contains(&(*name).to_owned())) && found.len() == may_go.len(),
            "{found:?}"
        );
        let with_complete = check(|view| view.complete = true, u64::MAX);
        for name in ["head exact", "head refine", "0.0 exact", "0.2 exact"] {
            assert!(with_complete.contains(&name.to_owned()), "{with_complete:?}");
        }
        for name in ["head base", "0.0 base", "0.0 refine", "0.1 exact", "0.2 base", "0.3 exact"] {
            assert!(!with_complete.contains(&name.to_owned()), "{name}: {with_complete:?}");
        }
    }

    #[test]
    fn a_trunk_part_is_discarded_only_if_replicated_and_unneeded() {
        let (last, mut deployment) = (spec().layers().len() as u16, Deployment::default());
        let head = |deployment: &Deployment, change: fn(&mut DiskView<'_>)| {
            let mut found = check_with(deployment, change, u64::MAX);
            found.retain(|name| name.starts_with("head"));
            found.join(", ")
        };
        assert_eq!(head(&deployment, |view| view.complete = true), "head exact, head refine", "it runs all layers");

        deployment.stages = stages(&[(1, 0, 0..1, Precision::Q4), (2, 0, 1..last, Precision::Q8)]);
        assert_eq!(head(&deployment, |_| ()), "", "the other stage has not loaded it yet");
        assert_eq!(head(&deployment, |view| view.complete = true), "head exact, head base, head refine");
        let running = deployment.stages.iter().map(|(slot, stage)| (*slot, RunningStage::new(stage.clone(), 16)));
        deployment.running = running.collect();
        assert_eq!(head(&deployment, |_| ()), "head base, head refine", "the exact weights are the last copy");
        assert_eq!(head(&deployment, |view| view.there.clear()), "");

        for next in [stages(&[(1, 0, 1..last, Precision::Q4)]), stages(&[])] {
            deployment.pending = pending(Layout::new(next, BTreeMap::new()));
            assert_eq!(head(&deployment, |_| ()), "head refine");
        }
    }

    #[test]
    fn a_restarting_node_discards_needed_experts_only_if_a_peer_has_the_whole_model() {
        static NOTHING: HeldExperts = HeldExperts::new();
        let goes = |complete| {
            check(|view| (view.held, view.complete) = (&NOTHING, complete), u64::MAX).contains(&"0.2 base".into())
        };
        assert_eq!([false, true].map(goes), [false, true]);
    }

    #[test]
    fn experts_of_a_pending_layout_are_kept() {
        let host = |node, precision| BTreeMap::from([(NodeId(node), precision)]);
        let next = [("0.1", host(1, Precision::Q4)), ("0.3", host(2, Precision::Q4))];
        let next = next.map(|(name, hosts)| (name.parse().unwrap(), hosts));
        let mut deployment = Deployment::default();
        deployment.pending = pending(Layout::new(stages(&[]), next.into()));
        let (before, after) = (check(|_| (), u64::MAX), check_with(&deployment, |_| (), u64::MAX));
        let kept: Vec<_> = before.into_iter().filter(|name| !after.contains(name)).collect();
        assert_eq!(kept, ["0.1 base", "0.3 base"]);
    }

    #[test]
    fn last_copies_are_kept_under_memory_pressure() {
        assert_eq!(check(|view| view.under_pressure = true, u64::MAX), ["another model's", "0.1 base", "0.1 refine"]);
    }

    #[test]
    fn discards_only_enough_and_replicated_blobs_before_last_copies() {
        assert_eq!(check(|_| (), 0), Vec::<String>::new());
        assert_eq!(check(|_| (), 7), ["another model's"]);
        assert_eq!(check(|_| (), 8), ["another model's", "0.1 base"]);
        let unused = check(|_| (), 7 + 5 + 4 + 1).split_off(3);
        assert_eq!(unused, ["0.3 base"], "the largest of the last copies");
    }

    #[test]
    fn imports_missing_placements_and_down_peers_protect_blobs() {
        assert!(!check(|view| view.importing = true, u64::MAX).contains(&"another model's".into()));
        assert_eq!(check(|view| view.placement = None, u64::MAX), ["another model's"]);
        let gone = check(|view| view.there.clear(), u64::MAX);
        assert!(!gone.contains(&"0.1 refine".into()), "its holder is down: {gone:?}");
    }
}
