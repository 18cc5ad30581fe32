//! Planning without a Raft quorum: finds the models that this node can serve alone, decides when it takes them over,
//! and makes a local fork of the log's state for that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coel_store::{MeshState, ModelId, NodeId, Placement, Resident, Wish};

use super::demand::Demand;
use super::facts::ResidencyFacts;
use crate::facts::inputs::{PlanFacts, is_serving};
use crate::facts::since::COVER_AFTER;

/// How long a request for a model that this node can serve alone waits behind requests for a model that spans peers.
const TURN: Duration = Duration::from_secs(10);

/// Which live nodes are needed to serve a model under the committed placement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Cover {
    /// The model is unloaded, or a part of it is on no live node.
    #[default]
    Missing,
    /// This node serves the whole model.
    Own,
    /// The model is served only with the help of live peers.
    Peers,
}

/// A model's status on a node without a quorum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Prospect {
    /// The model is complete on this node's disk and fits its budget.
    pub is_servable: bool,
    pub cover: Cover,
    /// The model is loaded, or a load is requested.
    is_wanted: bool,
    /// Some live node is still loading its part.
    is_loading: bool,
    /// The model has a request on a node that cannot serve it alone, and the live nodes together can serve it under the
    /// committed placement.
    pub needs_peers: bool,
    /// This node cannot serve the model, but a live peer will load it on demand.
    pub has_host: bool,
    /// The peer that `has_host` refers to, once it is ready. `None` if the committed placement has a route.
    pub borrowed_from: Option<NodeId>,
    /// The longest wait among the requests of this node and its guests.
    waited: Option<Duration>,
    is_running: bool,
}

/// The [`Prospect`] of every model.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Prospects {
    models: BTreeMap<ModelId, Prospect>,
    /// The guests: live peers that cannot serve a model, and forward their requests for it to this node.
    guests: BTreeSet<(ModelId, NodeId)>,
}

impl Prospects {
    /// `agreed` is the committed state. The state in `facts` may be a local fork of it.
    pub fn of(facts: &ResidencyFacts, agreed: &MeshState, is_loading: impl Fn(ModelId, NodeId) -> bool) -> Self {
        let mut all = Self::default();
        let down = facts.down();
        for (&id, record) in &facts.state.models {
            let pagers = facts.pagers_of(id);
            let live = facts.live().map(|(node, _)| node);
            let (able, unable): (Vec<_>, Vec<_>) =
                live.partition(|node| can_serve_alone(facts, *node, id, pagers.contains(node)));
            let is_ready = |host: &NodeId| facts.demand(id).any(|(node, it)| node == *host && it.ready.is_some());
            let is_servable = able.contains(&facts.node);
            let has_route = serves(facts, agreed, id, |node| down.contains(node));
            // The choice of host is deterministic, so every live node makes the same one.
            let holds_all = |host: &NodeId| serves(facts, agreed, id, |node| node != host);
            let hosts = able.into_iter().filter(|host| !has_route || holds_all(host));
            let host = hosts.min_by_key(|host| (!is_ready(host), *host));
            if host == Some(facts.node) {
                all.guests.extend(unable.into_iter().map(|guest| (id, guest)));
            }
            let with_guests = all.demand(facts, id);
            let prospect = Prospect {
                is_servable,
                has_host: !is_servable && host.is_some(),
                borrowed_from: host.filter(|host| !is_servable && !has_route && is_ready(host)),
                cover: cover(facts, agreed, id, |node| is_loading(id, node)),
                is_wanted: record.resident.is_some() || matches!(record.wish, Some(Wish::Load | Wish::Added)),
                is_loading: facts.live().any(|(node, _)| is_loading(id, node)),
                needs_peers: needs_peers(facts, agreed, id, &pagers),
                waited: (with_guests.waiting > 0).then(|| Duration::from_millis(with_guests.waited_ms)),
                is_running: with_guests.running > 0,
            };
            all.models.insert(id, prospect);
        }
        all
    }

    /// The demand of this node and its guests together.
    fn demand(&self, facts: &ResidencyFacts, model: ModelId) -> Demand {
        let mut sum = facts.nodes.get(&facts.node).and_then(|own| own.demand.get(&model)).copied().unwrap_or_default();
        for (_, guest) in facts.demand(model).filter(|(node, _)| self.guests.contains(&(model, *node))) {
            sum.waiting = sum.waiting.saturating_add(guest.waiting);
            sum.running = sum.running.saturating_add(guest.running);
            sum.waited_ms = sum.waited_ms.max(guest.waited_ms);
            sum.idle_ms = sum.idle_ms.into_iter().chain(guest.idle_ms).min();
        }
        sum
    }

    /// The model planner's facts for a node that plans alone.
    pub fn residency_facts(&self, mut facts: ResidencyFacts) -> ResidencyFacts {
        for id in facts.state.clone().models.keys().copied() {
            let demand = self.demand(&facts, id);
            let waiting = if self.get(id).is_servable { demand.waiting } else { 0 };
            if let Some(own) = facts.nodes.get_mut(&facts.node) {
                own.demand.insert(id, Demand { waiting, ..demand });
            }
        }
        facts.alone()
    }

    /// The borrowed models, each with its host: a peer that has loaded it in its own fork and serves this node's
    /// requests for it.
    pub fn borrowed(&self) -> impl Iterator<Item = (ModelId, NodeId)> {
        self.models.iter().filter_map(|(id, it)| Some((*id, it.borrowed_from?)))
    }

    /// Marks each borrowed model in `state` as loaded on its host, with the load number `load`.
    pub fn show_borrowed(&self, state: &mut MeshState, load: u64) {
        for (model, host) in self.borrowed() {
            let Some(record) = state.models.get_mut(&model).map(Arc::make_mut) else { continue };
            let epoch = record.epoch();
            let deployment = &mut record.deployment;
            (deployment.stages, deployment.running, deployment.pending) = Default::default();
            record.placement = Some(Placement { epoch, model, replicas: BTreeMap::new(), trunk_ready: [host].into() });
            record.resident = Some(Resident::new(load, Some(BTreeMap::new())));
        }
    }

    pub fn get(&self, model: ModelId) -> Prospect {
        self.models.get(&model).copied().unwrap_or_default()
    }

    pub fn servable(&self) -> BTreeSet<ModelId> {
        self.models.keys().copied().filter(|id| self.get(*id).is_servable).collect()
    }

    /// Whether this node should plan alone. `lost_for` is the time without a quorum, and `is_alone` is true if the node
    /// is already planning alone.
    ///
    /// The node keeps the committed placement as long as that serves its requests. Once alone, it returns to that
    /// placement only if a request needs the live peers and no model that it can serve alone is in use.
    pub fn plans_alone(&self, is_alone: bool, lost_for: Duration) -> bool {
        let is_sharing = self.models.values().any(|it| it.cover == Cover::Peers);
        let needs_peers = self.models.values().any(|it| it.needs_peers);
        let mut servable = self.models.values().filter(|it| it.is_servable);
        if is_alone {
            return !needs_peers || servable.any(|it| it.waited.is_some() || it.is_running);
        }
        let is_stuck = |it: &Prospect| match (it.cover, it.waited) {
            // A request waits for a model that the live nodes do not serve.
            (Cover::Missing, Some(_)) => true,
            // No request waits, so give the quorum time to return.
            (Cover::Missing, None) => lost_for >= COVER_AFTER && (it.is_running || (it.is_wanted && !is_sharing)),
            // The log's reports may be outdated, for example after a restart with a smaller budget.
            (_, waited) => waited >= Some(COVER_AFTER) && !it.is_loading,
        };
        servable.any(|it| is_stuck(it) && (!needs_peers || it.waited >= Some(TURN)))
    }

    /// Whether [`Self::plans_alone`] may change with the passage of time alone.
    pub fn is_timed(&self, lost_for: Duration) -> bool {
        lost_for < COVER_AFTER || self.models.values().any(|it| it.waited.is_some())
    }

    /// Rewrites the record of `model` in the forked `state`, so that `node` can plan it by itself. The node keeps its
    /// loaded weights if they are useful without the other nodes.
    pub fn take_over(&self, state: &mut MeshState, node: NodeId, model: ModelId) {
        let Some(record) = state.models.get_mut(&model).map(Arc::make_mut) else { return };
        let Prospect { is_servable, cover, is_running, .. } = self.get(model);
        // Keep a pin only if this node already serves the whole model. Otherwise the pin relied on other nodes' memory.
        record.pinned &= cover == Cover::Own;
        if !is_servable {
            record.wish.take_if(|wish| matches!(*wish, Wish::Load | Wish::Added));
            if cover != Cover::Missing || is_running {
                return;
            }
            record.resident = None;
        }
        if cover != Cover::Own
            && let Some(resident) = &mut record.resident
        {
            // The new load number tells live peers that this node no longer runs its committed part.
            state.loads += 1;
            resident.load = state.loads;
        }
        let deployment = &mut record.deployment;
        if deployment.is_staged() && cover != Cover::Own {
            (deployment.stages, deployment.running, record.placement) = Default::default();
        }
        deployment.pending = None;
        deployment.stages.retain(|slot, _| slot.node == node);
        deployment.running.retain(|slot, _| slot.node == node);
        if let Some(placement) = &mut record.placement {
            placement.epoch = placement.epoch.next();
            placement.trunk_ready.retain(|host| *host == node);
            placement.replicas.values_mut().for_each(|hosts| hosts.retain(|host, _| *host == node));
        }
        if let Some(shares) = record.resident.as_mut().and_then(|resident| resident.shares.as_mut()) {
            shares.retain(|host, _| *host == node);
        }
    }
}

/// Whether `node` has every part of `model` at some precision, and the memory for it.
///
/// `pages` is whether it is among [`ResidencyFacts::pagers_of`]: automatic paging counts only if the live members
/// together lack the memory too.
fn can_serve_alone(facts: &ResidencyFacts, node: NodeId, model: ModelId, pages: bool) -> bool {
    // The rest copies the whole state, so leave out the many members of a large mesh that have only a part.
    if !facts.stores(node, model) {
        return false;
    }
    let mut alone = ResidencyFacts { node, ..facts.clone() }.alone();
    for record in Arc::make_mut(&mut alone.state).models.values_mut() {
        if record.resident.is_some() {
            Arc::make_mut(record).resident = None;
        }
    }
    if let Some(budget) = alone.nodes.get_mut(&node).and_then(|own| own.budget.as_mut()) {
        budget.auto_paging = pages;
    }
    alone.can_load(model).is_ok()
}

/// Whether the committed placement serves a model without the nodes that are `out`.
fn serves(facts: &ResidencyFacts, agreed: &MeshState, id: ModelId, out: impl Fn(&NodeId) -> bool) -> bool {
    let out: BTreeSet<_> = agreed.members.keys().copied().filter(out).collect();
    let placed = facts.sizes.get(&id).zip(agreed.placement_of(id));
    agreed.resident(id).is_some_and(|resident| resident.drain.is_none())
        && placed.is_some_and(|(sizes, placed)| is_serving(sizes, agreed.deployment(id), placed, &out))
}

fn cover(facts: &ResidencyFacts, agreed: &MeshState, id: ModelId, is_loading: impl Fn(NodeId) -> bool) -> Cover {
    // A live peer may have dropped its part in its own fork.
    let load = agreed.resident(id).map(|resident| resident.load);
    let runs_its_part =
        |peer: NodeId| facts.demand(id).any(|(node, it)| node == peer && (it.ready == load || is_loading(node)));
    if serves(facts, agreed, id, |node| *node != facts.node) {
        Cover::Own
    } else if serves(facts, agreed, id, |node| *node != facts.node && !runs_its_part(*node)) {
        Cover::Peers
    } else {
        Cover::Missing
    }
}

/// Computes [`Prospect::needs_peers`].
fn needs_peers(facts: &ResidencyFacts, agreed: &MeshState, id: ModelId, pagers: &BTreeSet<NodeId>) -> bool {
    let own = facts.node;
    let down = facts.down();
    let peers_need_this_node = || !serves(facts, agreed, id, |node| *node == own || down.contains(node));
    let mut asking = facts.demand(id).filter(|(_, demand)| demand.waiting > 0 || demand.running > 0);
    let live_nodes_serve = serves(facts, agreed, id, |node| down.contains(node));
    let serves_alone = || serves(facts, agreed, id, |node| *node != own);
    live_nodes_serve
        && !serves_alone()
        && asking.any(|(node, _)| {
            (node == own || peers_need_this_node()) && !can_serve_alone(facts, node, id, pagers.contains(&node))
        })
}

fn keep_only(state: &mut Arc<MeshState>, node: NodeId) {
    let members = &mut Arc::make_mut(state).members;
    members.retain(|member, _| *member == node);
    members.values_mut().for_each(|own| own.leaving = false);
}

impl ResidencyFacts {
    /// The facts of a mesh that has only this node.
    #[must_use]
    pub fn alone(mut self) -> Self {
        keep_only(&mut self.state, self.node);
        self.nodes.retain(|node, _| *node == self.node);
        Self { leader: Some(self.node), ..self }
    }
}

impl PlanFacts {
    /// The facts of a mesh that has only this node.
    #[must_use]
    pub fn alone(mut self) -> Self {
        let own = self.node;
        keep_only(&mut self.state.whole, own);
        self.members.retain(|node, _| *node == own);
        self.stage_offers.retain(|node, _| *node == own);
        self.allowances.retain(|node, _| *node == own);
        self.trunk_accepts.retain(|node, _| *node == own);
        Arc::make_mut(&mut self.reports).retain(|node, _| *node == own);
        (self.incompatible, self.stopped, self.round_trips_us) = Default::default();
        Self { leader: Some(own), ..self }
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{ModelRecord, Precision, Slot, Stage};

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn all(models: &[Prospect]) -> Prospects {
        let models = (0..).map(|index| ModelId([index; 32])).zip(models.iter().copied()).collect();
        Prospects { models, ..Prospects::default() }
    }

    fn loaded(cover: Cover, is_servable: bool) -> Prospect {
        Prospect { is_servable, cover, is_wanted: true, ..Prospect::default() }
    }

    fn asked(model: Prospect) -> Prospect {
        Prospect { waited: Some(COVER_AFTER), needs_peers: model.cover == Cover::Peers && !model.is_servable, ..model }
    }

    #[test]
    fn a_node_takes_over_only_what_the_agreed_placement_does_not_serve() {
        let takes_over = |model, lost_for| all(&[model]).plans_alone(false, lost_for);
        let broken = loaded(Cover::Missing, true);
        assert!(takes_over(asked(broken), Duration::ZERO) && takes_over(broken, LONG));
        assert!(!takes_over(broken, Duration::ZERO), "the peer may only be restarting");
        assert!(!takes_over(asked(loaded(Cover::Missing, false)), LONG));
        for served in [loaded(Cover::Own, true), loaded(Cover::Peers, true)] {
            assert!(!takes_over(served, LONG) && !takes_over(Prospect { is_loading: true, ..asked(served) }, LONG));
            assert!(takes_over(asked(served), LONG), "nothing is loading, and yet the request waits");
        }
    }

    #[test]
    fn minority_partition_alternates_between_a_shared_model_and_a_local_one() {
        let (large, small) = (loaded(Cover::Peers, false), loaded(Cover::Missing, true));
        let from_either = |models: &[Prospect]| [false, true].map(|is_alone| all(models).plans_alone(is_alone, LONG));
        assert_eq!(from_either(&[large, small]), [false, true]);
        assert_eq!(from_either(&[large, asked(small)]), [true, true]);
        assert_eq!(from_either(&[asked(large), small]), [false, false]);
        assert_eq!(from_either(&[asked(large), asked(small)]), [false, true]);
        assert_eq!(from_either(&[asked(large), Prospect { waited: Some(TURN), ..small }]), [true, true]);
        assert_eq!(from_either(&[Prospect { needs_peers: true, ..small }]), [false, false], "a peer lacks the weights");
    }

    #[test]
    fn a_takeover_keeps_loads_that_still_serve() {
        let (own, model) = (NodeId(1), ModelId([0; 32]));
        let mut record = ModelRecord { pinned: true, resident: Some(Resident::new(7, None)), ..ModelRecord::default() };
        record.deployment.stages =
            [own, NodeId(2)].map(|it| (Slot::new(it, 0), Stage::new(0..2, Precision::Q8))).into();
        let after = |prospect| {
            let mut state = MeshState { models: [(model, Arc::new(record.clone()))].into(), ..MeshState::default() };
            all(&[prospect]).take_over(&mut state, own, model);
            (state.resident(model).map(|it| it.load), state.deployment(model).stages.len(), state.record(model).pinned)
        };
        assert_eq!(after(loaded(Cover::Own, true)), (Some(7), 1, true));
        assert_eq!(after(loaded(Cover::Missing, true)), (Some(1), 0, false));
        assert_eq!(after(loaded(Cover::Peers, false)), (Some(7), 2, false));
        assert_eq!(after(loaded(Cover::Missing, false)), (None, 0, false));
    }
}
