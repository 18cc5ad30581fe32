//! Per-model views of the mesh, and each member's state for a model.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_gossip::PeerView;
use coel_placement::internal::PlanFacts;
use coel_placement::internal::ResidencyFacts;
use coel_placement::internal::encoders::EncoderNode;
use coel_store::{ModelId, NodeId, Resident};

use super::liveness;
use crate::base::ids;
use crate::mesh::advert::{Basis, EncoderAdvert, ModelAdvert, activity, printable_problem};
use crate::mesh::{MeshView, OwnOffer};
use crate::placement::Liveness;
use crate::placement::models::{NodeBudget, NodeFacts};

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
    /// Whether it has requests now, or had one in the last few seconds. Unlike the counts, this covers requests that a
    /// peer has not advertised yet.
    pub is_in_use: bool,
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
    /// The model that this view is scoped to.
    pub(crate) fn model(&self) -> Option<ModelId> {
        self.log().model()
    }

    /// The residency of a scoped view's model; `None` if it is not loaded.
    pub(crate) fn resident(&self) -> Option<Resident> {
        let state = self.mesh();
        state.resident(self.model()?)
    }

    /// Resolves once the model of a scoped view is loaded, with the number of that load.
    pub(crate) async fn until_loaded(&self) -> u64 {
        self.until(|resident| resident.map(|resident| resident.load)).await
    }

    /// Resolves once this `load` of the model has ended.
    pub(crate) async fn until_unloaded(&self, load: u64) {
        self.until(|resident| resident.is_none_or(|resident| resident.load != load).then_some(())).await;
    }

    async fn until<T>(&self, look: impl Fn(Option<Resident>) -> Option<T>) -> T {
        let mut changes = self.watch_mesh();
        loop {
            if let Some(found) = look(self.resident()) {
                return found;
            }
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// The members that offer their whole budget to this view's model.
    pub(crate) fn offering_all(&self) -> BTreeSet<NodeId> {
        let offers_all = |advert: ModelAdvert| advert.basis.filter(|basis| basis.share_bytes.is_none());
        self.each_member(|node, peer| offers_all(self.advert_of(node, peer)?)).into_keys().collect()
    }

    /// Calls `read` with each member that gossip knows, and with this node, which has no [`PeerView`]. The
    /// result omits the members for which `read` returns `None`.
    pub(in crate::mesh) fn each_member<T>(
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

    /// The model whose offers this view reads: its own, or else the default one.
    pub(in crate::mesh) fn subject(&self) -> Option<ModelId> {
        self.model().or_else(|| self.mesh().default)
    }

    /// A member's advert for this view's model.
    pub(crate) fn advert_of(&self, node: NodeId, peer: Option<&PeerView>) -> Option<ModelAdvert> {
        self.advert_for(self.subject(), node, peer)
    }

    fn advert_for(&self, model: Option<ModelId>, node: NodeId, peer: Option<&PeerView>) -> Option<ModelAdvert> {
        if node == self.node() {
            Some(self.own_offer_to(model).advert())
        } else {
            self.heard().advert(node, peer?, model)
        }
    }

    pub(in crate::mesh) fn own_offer_to(&self, model: Option<ModelId>) -> OwnOffer {
        model.and_then(|id| self.offer().of_model(id)).unwrap_or_else(|| self.offer().whole())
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
                is_in_use: activity::is_in_use(&demand),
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
        let state = self.unscoped().mesh();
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

    /// Whether any member has requests for any model, or may have some that it has not advertised yet.
    pub(crate) fn has_requests(&self) -> bool {
        let state = self.unscoped().mesh();
        state.models.keys().any(|model| self.members_of(*model).values().any(|member| member.is_in_use))
    }

    /// The inputs for deciding which models are loaded.
    pub(crate) fn model_inputs(&self) -> ResidencyFacts {
        let state = self.unscoped().mesh().without_embedders();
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
    pub(crate) fn why_not_loadable(&self, id: ModelId) -> Option<String> {
        if self.registry().is_unread(id) || self.unscoped().mesh().is_embedder(id) {
            return None;
        }
        if let Some(obstacle) = coel_placement::internal::obstacle(&self.inputs_for(id), id) {
            return Some(obstacle);
        }
        if self.model() == Some(id) { self.lack_of_space() } else { None }
    }

    /// Why the model that is being loaded has no placement, if the cause is free disk space.
    pub(crate) fn lack_of_space(&self) -> Option<String> {
        let is_unplaced = self.resident().is_some() && self.mesh().placement().is_none();
        if is_unplaced { self.planning_inputs().lack_of_space() } else { None }
    }

    /// The inputs of a model's planner. If a live member's offer was made for another model load or memory share, it is
    /// treated as not made yet.
    pub(in crate::mesh) fn planning_inputs(&self) -> PlanFacts {
        let state = self.mesh();
        let mut adverts = self.adverts(self.subject());
        let resident = self.model().and_then(|id| state.resident(id));
        for (&node, (liveness, advert)) in &mut adverts {
            let Some((advert, resident)) = advert.as_mut().zip(resident.as_ref()) else { continue };
            let wanted = Basis { load: resident.load, share_bytes: resident.share(node) };
            if *liveness != Liveness::Down && !advert.is_for(wanted) {
                Arc::make_mut(&mut advert.offer).trunk = None;
                advert.stage_offer = None;
            }
        }
        self.localized(self.for_planning(self.facts_from(state, adverts)))
    }

    /// Adds the inputs that only a planner uses.
    pub(crate) fn for_planning(&self, facts: PlanFacts) -> PlanFacts {
        let round_trips_us = self.round_trips_us();
        let has_waiting_command = self.waiters().has_command();
        PlanFacts { expects_stage_offers: true, round_trips_us, has_waiting_command, ..facts }
    }
}
