//! Derives the blobs that each node needs and serves from a model's current and pending layouts.

use std::collections::BTreeSet;

use coel_store::{BlobId, Deployment, Manifest, NodeId, Placement, Precision, Slice, Stage};
use coel_weights::config::ModelSpec;

use super::ledger::Judged;
use super::parts::{ModelPart, PartName};
use super::share::DiskShare;
use super::spare::Verdict;

/// One model's current and pending layouts. For a ladder, the layouts give the rungs that a node needs, which may
/// differ from the rungs on its disk.
pub(crate) struct Layouts<'a> {
    pub manifest: &'a Manifest,
    /// `None` on a stopped node that cannot read the model's configuration.
    pub spec: Option<&'a ModelSpec>,
    pub placement: Option<&'a Placement>,
    pub deployment: &'a Deployment,
}

impl Layouts<'_> {
    /// Adds a stage's trunk parts to `share`. Without the configuration, the stage could need any of them.
    pub fn add_stage(&self, share: &mut DiskShare, stage: &Stage) {
        match self.spec {
            Some(spec) => share.add_stage(self.manifest, spec, stage),
            None => share.add_trunk(self.manifest, stage.trunk),
        }
    }

    /// Adds the stages that `node` runs. An unsplit trunk is omitted, since the log lacks its precision.
    fn with_running(&self, mut share: DiskShare, node: NodeId) -> DiskShare {
        let own = self.deployment.running.iter().filter(|(slot, _)| slot.node == node);
        own.for_each(|(_, running)| self.add_stage(&mut share, &running.stage));
        share
    }

    /// The blobs that `node` has loaded, and therefore keeps. An expert counts only if it is loaded at its assigned
    /// precision.
    pub fn served_by(&self, node: NodeId) -> BTreeSet<BlobId> {
        let mut share = self.with_running(DiskShare::files(self.manifest), node);
        let placed = self.placement.into_iter().flat_map(|it| it.of(node));
        let loaded = placed.filter(|(_, replica)| replica.ready == Some(replica.precision));
        share.add_experts(loaded.map(|(expert, replica)| (expert, replica.precision)));
        share.blobs(self.manifest)
    }

    /// The parts that `node` runs or is [assigned](Self::assigned_to).
    pub fn needed_by(&self, node: NodeId, trunks: &[Precision]) -> DiskShare {
        self.with_running(self.assigned_to(node, trunks), node)
    }

    /// The parts that the current or the pending layout gives `node`. In a layout without stages, the node gets the
    /// whole trunk at each precision in `trunks`.
    pub fn assigned_to(&self, node: NodeId, trunks: &[Precision]) -> DiskShare {
        let mut share = DiskShare::files(self.manifest);
        let pending = self.deployment.pending.as_ref().map(|it| &it.layout);
        for stages in pending.map(|layout| &layout.stages).into_iter().chain([&self.deployment.stages]) {
            if stages.is_empty() {
                for precision in trunks {
                    share.add_trunk(self.manifest, *precision);
                }
            }
            let own = stages.iter().filter(|(slot, _)| slot.node == node);
            own.for_each(|(_, stage)| self.add_stage(&mut share, stage));
        }
        let next = pending.into_iter().flat_map(|layout| &layout.replicas);
        share.add_experts(next.filter_map(|(expert, hosts)| Some((*expert, *hosts.get(&node)?))));
        share.add_experts(
            self.placement.into_iter().flat_map(|it| it.of(node)).map(|(expert, it)| (expert, it.precision)),
        );
        share
    }

    /// Allows the [replaceable](Self::replaceable) last copies to be deleted.
    pub fn release(&self, judged: &mut [Judged], is_in_cloud: bool, here: impl Fn(&BlobId) -> bool) {
        let replaceable = self.replaceable(is_in_cloud, here);
        for one in judged {
            if one.verdict == Verdict::LastCopy && replaceable.contains(&one.file.id) {
                one.verdict = Verdict::Useless;
            }
        }
    }

    /// Expert blobs that may be deleted even if no peer has a copy. No node needs them for serving or slicing, and they
    /// can be restored from the cloud or from local exact weights (`here`).
    fn replaceable(&self, is_in_cloud: bool, here: impl Fn(&BlobId) -> bool) -> BTreeSet<BlobId> {
        let mut unused = BTreeSet::new();
        let mut kept = BTreeSet::new();
        for part in ModelPart::all(self.manifest) {
            let PartName::Expert(expert) = part.name else { continue };
            let Some(hosts) = self.placement.and_then(|it| it.replicas.get(&expert)) else { continue };
            let next = self.deployment.pending.iter().filter_map(|it| it.layout.replicas.get(&expert)).flatten();
            let now = hosts.values().map(|it| (it.precision, it.ready == Some(it.precision)));
            // Each assigned precision, and whether its host has loaded it.
            let wanted = Vec::from_iter(now.chain(next.map(|(_, at)| (*at, false))));
            for &(slice, blob) in &part.blobs {
                let is_exact = slice == Slice::Exact;
                let is_wanted = wanted.iter().any(|&(at, is_ready)| slice.is_part_of(at) || (is_exact && !is_ready));
                let may_go = !is_wanted && (is_in_cloud || (!is_exact && here(&part.exact().id)));
                let set = if may_go { &mut unused } else { &mut kept };
                set.insert(blob.id);
            }
        }
        &unused - &kept
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{Pending, RunningStage, Slot};

    use super::super::copies::tests::placement;
    use super::super::parts::tests::{id, manifest};
    use super::super::share::tests::spec;
    use super::*;

    /// Checks the weights that `find` returns for the [`placement`].
    #[track_caller]
    fn check(deployment: &Deployment, find: impl Fn(&Layouts<'_>) -> BTreeSet<BlobId>, names: &[&str]) {
        let mut found = find(&Layouts {
            manifest: &manifest(),
            spec: Some(&spec(false)),
            placement: Some(&placement()),
            deployment,
        });
        found.remove(&id("config.json exact"));
        assert_eq!(found, BTreeSet::from_iter(names.iter().map(|name| id(name))));
    }

    /// A layout without stages that gives node 1 expert 0.0 at Q8.
    fn pending() -> Option<Pending> {
        let pending = serde_json::json!({ "revision": 1, "layout": coel_store::Layout::default(), "fetched": [] });
        let mut pending: Pending = serde_json::from_value(pending).unwrap();
        pending.layout.replicas.insert("0.0".parse().unwrap(), [(NodeId(1), Precision::Q8)].into());
        Some(pending)
    }

    #[test]
    fn a_node_needs_both_layouts_but_serves_only_what_is_loaded_and_stays() {
        let (mut deployment, slot, stage) =
            (Deployment::default(), Slot::new(NodeId(2), 0), Stage::new(0..1, Precision::Q4));
        let needs = |node| move |it: &Layouts<'_>| it.needed_by(NodeId(node), &[Precision::Q4]).blobs(it.manifest);
        deployment.stages.insert(slot, stage.clone());
        check(&deployment, needs(1), &[]);
        check(&deployment, needs(2), &["layer.0 base", "0.0 base", "0.1 exact"]);
        check(&deployment, |it| it.served_by(NodeId(2)), &["0.0 base"]);
        deployment.running.insert(slot, RunningStage::new(stage, 16));
        check(&deployment, |it| it.served_by(NodeId(2)), &["layer.0 base", "0.0 base"]);
        deployment.pending = pending();
        check(&deployment, needs(1), &["layer.0 base", "layer.1 base", "head exact", "0.0 base", "0.0 refine"]);
    }

    #[test]
    fn an_unused_precision_is_replaceable_only_if_it_has_a_source() {
        let mut deployment = Deployment::default();
        check(&deployment, |it| it.replaceable(false, |_| false), &[]);
        check(&deployment, |it| it.replaceable(false, |blob| *blob == id("0.0 exact")), &["0.0 refine"]);
        check(
            &deployment,
            |it| it.replaceable(true, |_| false),
            &["0.0 exact", "0.0 refine", "0.1 base", "0.1 refine"],
        );
        deployment.pending = pending();
        check(&deployment, |it| it.replaceable(true, |_| false), &["0.1 base", "0.1 refine"]);
    }
}
