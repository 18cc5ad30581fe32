//! Planning without a quorum: which models one node can serve alone, when it takes over, and the state that it then plans in.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coel_store::internal::{MeshState, ModelRecord};
use coel_store::{ModelId, NodeId, Wish};

use super::facts::ResidencyFacts;
use crate::facts::disks::Disks;
use crate::facts::inputs::{PlanFacts, is_serving};
use crate::facts::since::COVER_AFTER;

/// Which live nodes serve a model under the agreed placement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Cover {
    /// It is unloaded, or a part of it is on no live node.
    #[default]
    Missing,
    /// This node has all of it.
    Own,
    /// It takes live peers.
    Peers,
}

/// One model, as a node without a quorum sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Prospect {
    /// It is whole on this node's disk and fits its budget.
    pub is_servable: bool,
    pub cover: Cover,
    /// It is loaded or is to be.
    is_wanted: bool,
    /// Some live node is still loading its part.
    is_loading: bool,
    /// A request waits for it on some live node.
    is_awaited: bool,
    /// The longest wait of this node's requests.
    waited: Option<Duration>,
    is_running: bool,
}

/// The [`Prospect`] of every model.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Prospects(BTreeMap<ModelId, Prospect>);

impl Prospects {
    /// `facts` may have a fork of the `agreed` state.
    pub fn of(facts: &ResidencyFacts, agreed: &MeshState, is_loading: impl Fn(ModelId, NodeId) -> bool) -> Self {
        let mut alone = facts.clone().alone();
        Arc::make_mut(&mut alone.state).models.values_mut().for_each(|record| Arc::make_mut(record).resident = None);
        let prospect = |(&id, record): (&ModelId, &Arc<ModelRecord>)| {
            let own = alone.demand(id).next().map(|(_, demand)| *demand).unwrap_or_default();
            let prospect = Prospect {
                is_servable: is_on_disk(facts, id) && alone.can_load(id).is_ok(),
                cover: cover(facts, agreed, id, |node| is_loading(id, node)).unwrap_or_default(),
                is_wanted: record.resident.is_some() || matches!(record.wish, Some(Wish::Load | Wish::Added)),
                is_loading: facts.live().any(|(node, _)| is_loading(id, node)),
                is_awaited: facts.demand(id).any(|(_, demand)| demand.waiting > 0),
                waited: (own.waiting > 0).then(|| Duration::from_millis(own.waited_ms)),
                is_running: own.running > 0,
            };
            (id, prospect)
        };
        Self(facts.state.models.iter().map(prospect).collect())
    }

    pub fn get(&self, model: ModelId) -> Prospect {
        self.0.get(&model).copied().unwrap_or_default()
    }

    pub fn servable(&self) -> BTreeSet<ModelId> {
        self.0.keys().copied().filter(|id| self.get(*id).is_servable).collect()
    }

    /// Whether the node is to plan by itself, once the quorum has been `lost_for` this long. It keeps to the agreed placement
    /// while that serves, and returns to it for a model that only the live nodes together can hold.
    pub fn plans_alone(&self, is_alone: bool, lost_for: Duration) -> bool {
        let mut shared = self.0.values().filter(|it| it.cover == Cover::Peers);
        let is_sharing = shared.clone().next().is_some();
        let needs_peers = shared.any(|it| !it.is_servable && it.is_awaited);
        let mut servable = self.0.values().filter(|it| it.is_servable);
        if is_alone {
            return !needs_peers || servable.any(|it| it.waited.is_some() || it.is_running);
        }
        let is_stuck = |it: &Prospect| match (it.cover, it.waited) {
            (Cover::Missing, Some(_)) => true,
            (Cover::Missing, None) => lost_for >= COVER_AFTER && (it.is_running || (it.is_wanted && !is_sharing)),
            // The log's reports may be outdated, for example after a restart with a smaller budget.
            (_, waited) => waited >= Some(COVER_AFTER) && !it.is_loading,
        };
        !needs_peers && servable.any(is_stuck)
    }

    /// Whether time alone can change [`Self::plans_alone`].
    pub fn is_timed(&self, lost_for: Duration) -> bool {
        lost_for < COVER_AFTER || self.0.values().any(|it| it.waited.is_some())
    }

    /// Prepares `model` for plans that `node` makes by itself. What the node has loaded stays if it is of use without the others.
    pub fn take_over(&self, state: &mut MeshState, node: NodeId, model: ModelId) {
        let Some(record) = state.models.get_mut(&model).map(Arc::make_mut) else { return };
        let Prospect { is_servable, cover, is_running, .. } = self.get(model);
        // Any other pin was made with the memory of other nodes.
        record.pinned &= cover == Cover::Own;
        if !is_servable {
            record.wish.take_if(|wish| matches!(*wish, Wish::Load | Wish::Added));
            if cover != Cover::Missing || is_running {
                return;
            }
            record.resident = None;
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

/// Whether this node has every part of `model` at some precision.
fn is_on_disk(facts: &ResidencyFacts, model: ModelId) -> bool {
    let offer = facts.nodes.get(&facts.node).and_then(|own| own.offers.get(&model));
    let listed = offer.filter(|offer| offer.holds.is_some() || offer.has_all_of(model));
    listed.zip(facts.manifests.get(&model)).is_some_and(|(offer, manifest)| {
        Disks { model, manifest, has_origin: false, offers: vec![Some(&**offer)] }.is_obtainable()
    })
}

fn cover(
    facts: &ResidencyFacts,
    agreed: &MeshState,
    id: ModelId,
    is_loading: impl Fn(NodeId) -> bool,
) -> Option<Cover> {
    let resident = agreed.resident(id).filter(|resident| resident.drain.is_none())?;
    let (sizes, placed) = (facts.sizes.get(&id)?, agreed.placement_of(id)?);
    let peers: BTreeSet<_> = agreed.members.keys().copied().filter(|node| *node != facts.node).collect();
    // A live peer may have unloaded the model in a fork of its own.
    let hosting = facts.demand(id).filter(|(node, demand)| demand.ready == Some(resident.load) || is_loading(*node));
    let absent = &peers - &hosting.map(|(node, _)| node).collect();
    let mut covers = [(Cover::Own, peers), (Cover::Peers, absent)].into_iter();
    covers.find(|(_, out)| is_serving(sizes, agreed.deployment(id), placed, out)).map(|(cover, _)| cover)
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
        keep_only(&mut self.state, own);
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
    use coel_store::{Precision, Resident, Slot, Stage};

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn all(models: &[Prospect]) -> Prospects {
        Prospects((0..).map(|index| ModelId([index; 32])).zip(models.iter().copied()).collect())
    }

    fn loaded(cover: Cover, is_servable: bool) -> Prospect {
        Prospect { is_servable, cover, is_wanted: true, ..Prospect::default() }
    }

    fn asked(model: Prospect) -> Prospect {
        Prospect { waited: Some(LONG), is_awaited: true, ..model }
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
    fn a_minority_takes_turns_between_a_shared_model_and_a_local_one() {
        let (large, small) = (loaded(Cover::Peers, false), loaded(Cover::Missing, true));
        let from_either = |models: &[Prospect]| [false, true].map(|is_alone| all(models).plans_alone(is_alone, LONG));
        assert_eq!(from_either(&[large, small]), [false, true]);
        assert_eq!(from_either(&[large, asked(small)]), [true, true]);
        assert_eq!(from_either(&[asked(large), small]), [false, false]);
        assert_eq!(from_either(&[asked(large), asked(small)]), [false, true]);
    }

    #[test]
    fn a_takeover_keeps_what_still_serves() {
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
        assert_eq!(after(loaded(Cover::Missing, true)), (Some(7), 0, false));
        assert_eq!(after(loaded(Cover::Peers, false)), (Some(7), 2, false));
        assert_eq!(after(loaded(Cover::Missing, false)), (None, 0, false));
    }
}
