//! Chooses the precision in which a stage receives rows.

use std::collections::BTreeMap;
use std::sync::Mutex;

use coel_common::rounding::{WireMode, WirePrecision};
use coel_os::sync::lock;
use coel_pipeline::LinkCost;
use coel_store::NodeId;

use super::link::peer_of;
use super::{Stages, profile};
use crate::deployment::hosting::LoadedModel;

/// The cost of the link from each node to each of this node's devices.
#[derive(Default)]
pub(super) struct InboundLinks(Mutex<BTreeMap<(NodeId, u8), LinkCost>>);

impl Stages {
    /// The precision of the rows that `sender` sends to the stage on `device`, for a request of this `quality`.
    pub(super) fn input_precision(
        &self,
        sender: NodeId,
        device: u8,
        model: &LoadedModel,
        quality: WireMode,
    ) -> WirePrecision {
        let node = &self.0.node;
        if sender == node.view.node() || quality.coarsest() == WirePrecision::Exact {
            return WirePrecision::Exact;
        }
        let link_bytes_s = peer_of(&node.view, sender).and_then(|peer| node.view.gossip().inbound_bytes_s(peer));
        let row_s = f64::from(profile::of(&node.view, &node.loaded, device, model).prefill_us) / 1e6;
        let mut links = lock(&self.0.inbound.0);
        let cost = links.entry((sender, device)).or_default();
        if let Some(bytes_s) = link_bytes_s {
            *cost = cost.updated(LinkCost::new(model.meta.spec().residual_width(), bytes_s, row_s));
        }
        cost.choose(quality)
    }
}
