//! Each member's state for a model, and the inputs for deciding which models are loaded.

use std::collections::{BTreeMap, BTreeSet};

use coel_gossip::PeerView;
use coel_placement::Liveness;
use coel_placement::encoders::schedule::EncoderNode;
use coel_placement::models::{NodeBudget, NodeFacts, ResidencyFacts};
use coel_store::{ModelId, NodeId};

use super::liveness;
use crate::mesh::MeshView;
use crate::mesh::advert::{EncoderAdvert, ModelAdvert, printable_problem};
use crate::util::ids;

/// Each member's liveness, and its advert for one model if it has sent one.
pub(in crate::mesh) type Adverts = BTreeMap<NodeId, (Liveness, Option<ModelAdvert>)>;

/// One member's state for one model.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ModelMember {
    /// Whether it would serve a request now.
    pub is_ready: bool,
    /// Number of its requests that are waiting for the model to load.
    pub requests_waiting: u32,
    /// Number of its running requests. A peer's count may be a few seconds old.
    pub requests_running: u32,
    /// Size of its assigned weights, and how much of that it has.
    pub bytes_assigned: u64,
    pub bytes_held: u64,
    /// Why it cannot load them.
    pub problem: Option<String>,
    /// Why it cannot load the higher rungs of a ladder.
    pub stall: Option<String>,
    /// Whether it is reloading the model after leaving a GPU.
    pub is_changing_device: bool,
    pub needs_wire_costs: bool,
}

impl MeshView {
    /// Calls `read` with each member that gossip knows, and with this node, which has no [`PeerView`]. The
    /// result omits the members for which `read` returns `None`.
    pub(crate) fn each_member<T>(
        &self,
        mut read: impl FnMut(NodeId, Option<&PeerView>) -> Option<T>,
    ) -> BTreeMap<NodeId, T> {
        let state = self.mesh();
        let peers = self.peers();
        let each = state.members.iter().filter_map(|(&node, member)| {
            let peer = if node == self.node() { None } else { Some(peers.get(&ids::peer_id(&member.peer)?)?) };
            Some((node, read(node, peer)?))
        });
        each.collect()
    }

    /// The members that are down after announcing their shutdown.
    pub(crate) fn stopped(&self) -> BTreeSet<NodeId> {
        let has_stopped =
            |node, peer: &PeerView| liveness(peer) == Liveness::Down && self.heard().is_stopping(node, peer);
        self.each_member(|node, peer| has_stopped(node, peer?).then_some(())).into_keys().collect()
    }

    pub(in crate::mesh) fn adverts(&self, model: Option<ModelId>) -> Adverts {
        self.each_member(|node, peer| Some((peer.map_or(Liveness::Up, liveness), self.advert_for(model, node, peer))))
    }

    fn node_budget(&self, node: NodeId, peer: Option<&PeerView>) -> Option<NodeBudget> {
        if node == self.node() { Some(self.offer().budget()) } else { self.heard().budget(node, peer?) }
    }

    /// The memory that a member's models share.
    pub(crate) fn budget_of(&self, node: NodeId) -> Option<u64> {
        let peer = ids::peer_id(&self.mesh().members.get(&node)?.peer)?;
        let peers = self.peers();
        self.node_budget(node, peers.get(&peer)).map(|budget| budget.memory_bytes)
    }

    /// The state of `model` on each member that is not down.
    pub(crate) fn members_of(&self, model: ModelId) -> BTreeMap<NodeId, ModelMember> {
        self.each_member(|node, peer| {
            let is_live = peer.is_none_or(|peer| liveness(peer) != Liveness::Down);
            let ModelAdvert { demand, progress, needs_wire_costs, .. } =
                self.advert_for(Some(model), node, peer).filter(|_| is_live)?;
            Some(ModelMember {
                is_ready: demand.ready.is_some(),
                requests_waiting: demand.waiting,
                requests_running: demand.running,
                bytes_assigned: progress.bytes_assigned,
                bytes_held: progress.bytes_held,
                problem: progress.problem.as_deref().map(printable_problem),
                stall: progress.stall.as_deref().map(printable_problem),
                is_changing_device: progress.is_changing_device,
                needs_wire_costs,
            })
        })
    }

    /// Whether a live member is reloading `model` after leaving a GPU. A load that keeps failing does not count.
    pub(crate) fn is_reloading(&self, model: ModelId) -> bool {
        self.members_of(model).values().any(|it| it.is_changing_device && it.problem.is_none())
    }

    /// The members that could run the encoder of `model`.
    pub(crate) fn encoder_nodes(&self, model: ModelId) -> Vec<EncoderNode> {
        let state = self.mesh();
        let round_trips = self.round_trips_us();
        let Some(entry) = state.record(model).details.encoder() else { return Vec::new() };
        let each = self.each_member(|node, peer| {
            let liveness = peer.map_or(Liveness::Up, liveness);
            if liveness == Liveness::Down || self.node_budget(node, peer)?.memory_bytes == 0 {
                return None;
            }
            let ModelAdvert { encoder, encoder_disk, allowance, .. } =
                self.advert_for(Some(model), node, peer).unwrap_or_default();
            let EncoderAdvert { threads, is_loaded, aside_bytes } = encoder.unwrap_or_default();
            let is_own = peer.is_none();
            let is_leaving = state.members.get(&node)?.leaving;
            Some(EncoderNode {
                node,
                is_impaired: liveness != Liveness::Up || is_leaving || allowance.busy || allowance.critical,
                threads,
                is_stored: is_loaded || encoder_disk.is_some_and(|disk| disk.held == Some(entry.weights.id)),
                is_loaded,
                aside_bytes,
                calls: 0,
                round_trip_us: if is_own { 0 } else { round_trips.get(&node).copied().unwrap_or(u32::MAX) },
            })
        });
        each.into_values().collect()
    }

    /// The inputs for deciding which models are loaded.
    pub(crate) fn model_inputs(&self) -> ResidencyFacts {
        let state = self.mesh().without_embedders();
        let mut facts = ResidencyFacts {
            node: self.node(),
            leader: self.leader(),
            state: state.clone(),
            ..ResidencyFacts::default()
        };
        for meta in state.models.keys().filter_map(|&id| self.model_meta(id)) {
            facts.sizes.insert(meta.id, meta.sizes.clone());
            facts.manifests.insert(meta.id, meta.manifest.clone());
        }
        let stopped = self.stopped();
        facts.nodes = self.each_member(|node, peer| {
            let mut member = NodeFacts::new(peer.map_or(Liveness::Up, liveness), self.node_budget(node, peer));
            member.stopped = stopped.contains(&node);
            member.allowance = self.advert_for(None, node, peer).map(|whole| whole.allowance).unwrap_or_default();
            for &id in state.models.keys() {
                if let Some(advert) = self.advert_for(Some(id), node, peer) {
                    member.demand.insert(id, advert.demand);
                    member.complete.extend(advert.offer.has_all_of(id).then_some(id));
                    member.offers.insert(id, advert.offer);
                }
            }
            Some(member)
        });
        facts
    }

    /// Why the live members cannot serve a model alongside the pinned ones. `None` if they can, or if that is not known
    /// yet.
    pub(crate) fn obstacle_to_loading(&self, id: ModelId) -> Option<String> {
        if self.registry().is_unread(id) || self.mesh().is_embedder(id) {
            return None;
        }
        coel_placement::models::outlook::obstacle(&self.inputs_for(id), id)
    }
}
