//! The weights that each live member has on its own disk, and the bytes that a layout has yet to download.

use std::collections::BTreeMap;
use std::ops::Range;

use coel_store::{Bounds, ExpertId, Layout, NodeId, Precision};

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

    /// The bytes of the parts of `layout` that none of their live hosts stores. `None` if a part has no live host. A
    /// member that has not advertised its blobs is assumed to have them.
    pub(crate) fn unstored_bytes(&self, model: &ModelFacts, layout: &Layout) -> Option<u64> {
        let sizes = &model.sizes;
        let down = self.down();
        let live = self.state.members.keys().copied().filter(|node| !down.contains(node));
        let disks: BTreeMap<NodeId, _> = live.map(|node| (node, self.disk(model, node))).collect();
        let mut bytes = 0;
        // A node that is loading seldom advertises its blobs, but the log has its ready replicas.
        let placed = self.state.placement_of(model.id);
        for (&expert, hosts) in &layout.replicas {
            let is_ready = |node: &NodeId| placed.is_some_and(|it| it.hosts(expert).any(|(host, _)| host == *node));
            let missing = hosts.iter().filter_map(|(node, &wanted)| {
                let is_stored = disks.get(node)?.as_ref().is_none_or(|disk| disk.serves(disk.expert(expert), wanted));
                Some(if is_stored || is_ready(node) { 0 } else { sizes.expert_bytes(expert, wanted) })
            });
            bytes += missing.min()?;
        }
        let trunks = LayerSizes::new(sizes);
        for layer in 0..trunks.count() {
            let layers = layer..layer + 1;
            let hosts = self.trunk_hosts(layout, layer as u16).into_iter();
            let missing = hosts.filter_map(|(node, wanted)| {
                let is_stored = disks.get(&node)?.as_ref().is_none_or(|disk| disk.serves(disk.trunk(&layers), wanted));
                Some(if is_stored { 0 } else { trunks.stored_bytes(&layers, wanted) })
            });
            bytes += missing.min()?;
        }
        Some(bytes)
    }

    /// The nodes that run `layer` in `layout`, with the precisions of their trunks.
    fn trunk_hosts(&self, layout: &Layout, layer: u16) -> Vec<(NodeId, Precision)> {
        if layout.stages.is_empty() {
            return self.members.keys().filter_map(|&node| Some((node, self.offer(node)?.trunk?))).collect();
        }
        let stages = layout.stages.iter().filter(|(_, stage)| stage.layers.contains(&layer));
        stages.map(|(slot, stage)| (slot.node, stage.trunk)).collect()
    }
}
