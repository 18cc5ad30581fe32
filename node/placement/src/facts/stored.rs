//! The weights that each live member has on its own disk, and the bytes that a layout has yet to download and load.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use coel_store::{Bounds, ExpertId, Layout, NodeId, Precision, Stages, explicit_stages};

use super::inputs::{ModelFacts, PlanFacts};
use crate::budget::Offer;
use crate::budget::layers::{LayerSizes, LayerSums};
use crate::budget::trunk_sources::{best_trunk, precision};
use crate::stages::Device;

/// The layers that a node stores whole, at precisions that it accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stored {
    layers: Vec<bool>,
    /// The highest precisions at which it has all of those layers.
    trunk: Precision,
    experts: Precision,
}

impl Stored {
    /// Counts the layers that it lacks.
    pub fn unstored(&self) -> LayerSums {
        LayerSums::new(self.layers.iter().map(|is_stored| u64::from(!is_stored)))
    }

    /// Limits the precisions of one of its devices.
    pub fn restrict(&self, device: &mut Device) {
        let up_to = |highest| Bounds::new(Precision::Q4, highest);
        device.trunk = up_to(self.trunk).and_then(|stored| device.trunk.and(stored)).unwrap_or(device.trunk);
        device.accepts = device.accepts.and_then(|accepts| accepts.and(up_to(self.experts)?));
    }
}

/// The bytes that a node has yet to download, and to load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Backlog {
    pub download_bytes: u64,
    pub load_bytes: u64,
}

impl Backlog {
    fn of_part(bytes: u64, is_stored: bool, is_loaded: bool) -> Self {
        Self { download_bytes: if is_stored { 0 } else { bytes }, load_bytes: if is_loaded { 0 } else { bytes } }
    }
}

/// The blobs of a member that has advertised them.
struct Disk<'a> {
    model: &'a ModelFacts,
    offer: &'a Offer,
}

impl Disk<'_> {
    fn trunk(&self, layers: &Range<usize>) -> Option<Precision> {
        let ModelFacts { id, manifest, sizes } = self.model;
        best_trunk(*id, manifest, sizes.spec(), layers, &[Some(self.offer)])
    }

    fn expert(&self, expert: ExpertId) -> Option<Precision> {
        if self.offer.has_all_of(self.model.id) {
            return Some(Precision::Exact);
        }
        let holds = self.offer.holds.as_ref()?;
        let index = self.model.sizes.expert_position(expert)?;
        precision(&self.model.manifest, |slice| holds.has(index, slice))
    }

    /// Whether a part that it has at `stored` can be loaded for `wanted`. A ladder starts from any rung.
    fn serves(&self, stored: Option<Precision>, wanted: Precision) -> bool {
        stored.is_some_and(|stored| stored >= wanted || self.model.sizes.is_ladder())
    }

    fn layers(&self, device: &Device) -> Option<Stored> {
        let sizes = &self.model.sizes;
        let mut experts = vec![Some(Precision::Exact); sizes.spec().layers().len()];
        for &expert in sizes.experts().keys() {
            let lowest = experts.get_mut(usize::from(expert.layer))?;
            *lowest = self.expert(expert).min(*lowest);
        }
        let mut stored = Stored { layers: Vec::new(), trunk: Precision::Exact, experts: Precision::Exact };
        for (layer, experts) in experts.into_iter().enumerate() {
            let trunk = self.trunk(&(layer..layer + 1)).filter(|it| *it >= device.trunk.lowest());
            let experts = experts.filter(|it| Some(*it) >= device.accepts.map(Bounds::lowest));
            stored.layers.push(trunk.is_some() && experts.is_some());
            if let Some((trunk, experts)) = trunk.zip(experts) {
                stored.trunk = stored.trunk.min(trunk);
                stored.experts = stored.experts.min(experts);
            }
        }
        stored.layers.contains(&true).then_some(stored)
    }
}

impl PlanFacts {
    fn disk<'a>(&'a self, model: &'a ModelFacts, node: NodeId) -> Option<Disk<'a>> {
        let offer = self.offer(node)?;
        let is_listed = offer.holds.as_ref().is_some_and(|holds| holds.model() == model.id);
        (is_listed || offer.has_all_of(model.id)).then_some(Disk { model, offer })
    }

    /// The nodes of `devices` that store any layer.
    pub(crate) fn stored_layers(&self, model: &ModelFacts, devices: &[Device]) -> BTreeMap<NodeId, Stored> {
        let firsts = devices.iter().filter(|device| device.slot.device == 0);
        firsts.filter_map(|it| Some((it.slot.node, self.disk(model, it.slot.node)?.layers(it)?))).collect()
    }

    /// The work that each node has left before `layout` serves. A part counts on the live host that is furthest with
    /// it. `None` if a part has no live host. A member that has not advertised its blobs is assumed to have them.
    pub(crate) fn backlogs(&self, model: &ModelFacts, layout: &Layout) -> Option<BTreeMap<NodeId, Backlog>> {
        let sizes = &model.sizes;
        let down = self.down();
        let live = self.state.members.keys().copied().filter(|node| !down.contains(node));
        let disks: BTreeMap<NodeId, _> = live.map(|node| (node, self.disk(model, node))).collect();
        let deployment = self.state.deployment(model.id);
        let placed = self.state.placement_of(model.id);
        let keeps_layers = |node: &NodeId| !deployment.restarts(&layout.stages, *node);
        let undisturbed: BTreeSet<NodeId> = disks.keys().copied().filter(keeps_layers).collect();
        let mut backlogs = BTreeMap::<NodeId, Backlog>::new();
        let mut add = |(part, node): (Backlog, NodeId)| {
            let backlog = backlogs.entry(node).or_default();
            backlog.download_bytes += part.download_bytes;
            backlog.load_bytes += part.load_bytes;
        };
        for (&expert, hosts) in &layout.replicas {
            let on_hosts = hosts.iter().filter_map(|(&node, &wanted)| {
                // A node that is loading seldom advertises its blobs, but the log has its ready replicas.
                let is_ready = placed.is_some_and(|it| it.hosts(expert).any(|(host, _)| host == node));
                let is_stored = disks.get(&node)?.as_ref().is_none_or(|disk| disk.serves(disk.expert(expert), wanted));
                let is_loaded = is_ready && undisturbed.contains(&node);
                Some((Backlog::of_part(sizes.expert_bytes(expert, wanted), is_stored || is_ready, is_loaded), node))
            });
            add(on_hosts.min()?);
        }
        let trunks = LayerSizes::new(sizes);
        let stages = self.explicit_stages(model, &layout.stages);
        let has_trunk = |node: NodeId| placed.is_some_and(|placed| deployment.has_loaded(placed, node));
        for layer in 0..trunks.count() {
            let layers = layer..layer + 1;
            let on_hosts = trunk_hosts(&stages, layer as u16).filter_map(|(node, wanted)| {
                let is_stored = disks.get(&node)?.as_ref().is_none_or(|disk| disk.serves(disk.trunk(&layers), wanted));
                let is_loaded = has_trunk(node) && undisturbed.contains(&node);
                Some((Backlog::of_part(trunks.stored_bytes(&layers, wanted), is_stored, is_loaded), node))
            });
            add(on_hosts.min()?);
        }
        Some(backlogs)
    }

    /// The [`explicit_stages`] of a layout, with the trunks that the members offer.
    pub(crate) fn explicit_stages(&self, model: &ModelFacts, stages: &Stages) -> Stages {
        let trunks = self.members.keys().filter_map(|&node| Some((node, self.offer(node)?.trunk?)));
        explicit_stages(stages, model.sizes.spec().layers().len() as u16, trunks)
    }
}

/// The nodes that run `layer`, with the precisions of their trunks.
pub(crate) fn trunk_hosts(stages: &Stages, layer: u16) -> impl Iterator<Item = (NodeId, Precision)> {
    let running = stages.iter().filter(move |(_, stage)| stage.layers.contains(&layer));
    running.map(|(slot, stage)| (slot.node, stage.trunk))
}
