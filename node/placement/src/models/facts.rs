//! A node's snapshot of all models and members, and each model's resulting claim on memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_store::{Bounds, Deployment, ExpertId, Manifest, MeshState, ModelId, NodeId, Placement};

use super::demand::Demand;
use super::division::within;
use super::needs::{BEST, FLOOR, Host, Needs, Room, Rooms, Space};
use super::node_budget::NodeBudget;
use super::packing::{Shares, Tenant};
use crate::budget::{ModelSizes, Offer};
use crate::experts::frozen;
use crate::facts::disks::Disks;
use crate::facts::governor::Allowance;
use crate::facts::inputs::{Liveness, is_serving};

/// One node's view of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFacts {
    /// Whether it is reachable.
    pub liveness: Liveness,
    /// Its whole budget, once reported.
    pub budget: Option<NodeBudget>,
    /// Its use of each model, [as of now](Demand::aged).
    pub demand: BTreeMap<ModelId, Demand>,
    /// The models of which it has every blob.
    pub complete: BTreeSet<ModelId>,
    /// Its offer to each model, which lists the blobs that it has.
    pub offers: BTreeMap<ModelId, Arc<Offer>>,
    /// Its reduced budget under outside load.
    pub allowance: Allowance,
    /// Whether it is down after announcing its shutdown.
    pub stopped: bool,
}

impl NodeFacts {
    /// A member without demand or blobs.
    pub fn new(liveness: Liveness, budget: Option<NodeBudget>) -> Self {
        Self {
            liveness,
            budget,
            demand: BTreeMap::new(),
            complete: BTreeSet::new(),
            offers: BTreeMap::new(),
            allowance: Allowance::default(),
            stopped: false,
        }
    }
}

/// One node's snapshot of the mesh.
#[derive(Debug, Clone, Default)]
pub struct ResidencyFacts {
    /// This node.
    pub node: NodeId,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The committed state of the log, for all models.
    pub state: Arc<MeshState>,

    /// The members known through gossip, including this node. A member that is missing here is down.
    pub nodes: BTreeMap<NodeId, NodeFacts>,
    /// The sizes of the models whose manifests this node has.
    pub sizes: BTreeMap<ModelId, Arc<ModelSizes>>,
    /// The manifests of the models in `sizes`.
    pub manifests: BTreeMap<ModelId, Arc<Manifest>>,
}

impl ResidencyFacts {
    /// The members that are not down.
    pub(super) fn live(&self) -> impl Iterator<Item = (NodeId, &NodeFacts)> {
        let live = self.nodes.iter().filter(|(_, facts)| facts.liveness != Liveness::Down);
        live.filter(|(node, _)| self.state.members.contains_key(node)).map(|(node, facts)| (*node, facts))
    }

    /// The members that are down.
    pub(super) fn down(&self) -> BTreeSet<NodeId> {
        let live: BTreeSet<_> = self.live().map(|(node, _)| node).collect();
        self.state.members.keys().copied().filter(|node| !live.contains(node)).collect()
    }

    /// The live members that have not reported their budgets.
    pub(super) fn mute(&self) -> BTreeSet<NodeId> {
        self.live().filter(|(_, facts)| facts.budget.is_none()).map(|(node, _)| node).collect()
    }

    /// The whole budgets of the live members that compute and are not leaving. Disk quotas exclude the space taken by
    /// the last copies of blobs.
    pub(super) fn rooms(&self) -> Rooms {
        let staying = self.live().filter(|(node, _)| !self.state.members[node].leaving);
        let room = |(node, facts): (NodeId, &NodeFacts)| {
            let NodeBudget { memory_bytes, disk_bytes, .. } = facts.budget?;
            let kept = facts.demand.values().map(|demand| demand.disk_kept_bytes);
            let disk_bytes = disk_bytes.map(|bytes| kept.fold(bytes, u64::saturating_sub));
            (memory_bytes > 0).then_some((node, Room { memory_bytes, disk_bytes, space: Space::BesideLoaded }))
        };
        staying.filter_map(room).collect()
    }

    /// Whether the live members or a source outside the mesh have the weights of `model`. Also true while that is
    /// unknown.
    pub(crate) fn can_obtain(&self, model: ModelId) -> bool {
        self.disks(model).is_none_or(|disks| disks.is_obtainable())
    }

    /// Whether `model` can be placed on any of the live members without a download.
    pub(super) fn needs_no_download(&self, model: ModelId) -> bool {
        let hosts = self.rooms().into_keys().map(|node| self.nodes[&node].offers.get(&model).map(Arc::as_ref));
        self.disks(model).is_some_and(|disks| disks.need_no_download(hosts))
    }

    /// Whether `node` has every part of `model` at some precision.
    pub(super) fn stores(&self, node: NodeId, model: ModelId) -> bool {
        let Some(offer) = self.nodes.get(&node).and_then(|own| own.offers.get(&model)) else { return false };
        let Some(manifest) = self.manifests.get(&model) else { return false };
        let is_listed = offer.holds.is_some() || offer.has_all_of(model);
        is_listed && Disks { model, manifest, has_origin: false, offers: vec![Some(&**offer)] }.is_obtainable()
    }

    fn disks(&self, model: ModelId) -> Option<Disks<'_>> {
        let manifest = self.manifests.get(&model)?;
        let has_origin = self.state.registration(model)?.source.is_some();
        let offers = self.live().map(|(_, facts)| facts.offers.get(&model).map(Arc::as_ref)).collect();
        Some(Disks { model, manifest, has_origin, offers })
    }

    /// The available memory of each live member on which other programs have reduced it below the budget.
    pub(super) fn allowed_bytes(&self) -> Shares {
        self.live().filter_map(|(node, facts)| Some((node, facts.allowance.memory_bytes?))).collect()
    }

    /// The last reported whole budget of each member that computes.
    pub(super) fn budgets(&self) -> Shares {
        let budget = |node: &NodeId| Some((*node, self.nodes.get(node)?.budget?.memory_bytes));
        self.state.members.keys().filter_map(budget).filter(|(_, bytes)| *bytes > 0).collect()
    }

    /// Whether the live members other than `node` have loaded every layer and every expert of `model`.
    pub(super) fn is_served_without(&self, model: ModelId, node: NodeId) -> bool {
        let state = &self.state;
        let Some(resident) = state.resident(model) else { return false };
        let going = state.members.iter().filter(|(id, member)| member.leaving || resident.share(**id) == Some(0));
        let out = going.map(|(id, _)| *id).chain(self.down()).chain([node]).collect();
        let placed = state.placement_of(model).zip(self.sizes.get(&model));
        placed.is_some_and(|(placed, sizes)| is_serving(sizes, state.deployment(model), placed, &out))
    }

    /// Each live member's use of `model`.
    pub(super) fn demand(&self, model: ModelId) -> impl Iterator<Item = (NodeId, &Demand)> {
        self.live().filter_map(move |(node, facts)| Some((node, facts.demand.get(&model)?)))
    }

    /// Whether `model` may not be evicted.
    pub(super) fn is_pinned(&self, model: ModelId) -> bool {
        self.state.record(model).pinned || self.demand(model).any(|(_, demand)| demand.kept)
    }

    pub(super) fn name(&self, model: ModelId) -> &str {
        self.state.registration(model).map_or("", |registered| &registered.name)
    }

    /// The nodes of `rooms` as hosts of `model`, or of an unregistered model.
    pub(super) fn hosts(&self, model: Option<ModelId>, rooms: &Rooms) -> BTreeMap<NodeId, Host> {
        let host = |node: &NodeId| {
            let facts = self.nodes.get(node)?;
            let Demand { scratch_bytes, disk_kept_bytes, disk_used_bytes, space_bytes, space_taken_bytes, .. } =
                model.and_then(|id| facts.demand.get(&id)).copied().unwrap_or_default();
            let is_complete = model.is_some_and(|id| facts.complete.contains(&id));
            let budget = facts.budget?;
            let space_bytes = if model.is_some() { space_bytes } else { budget.space_bytes };
            let host = Host {
                budget,
                scratch_bytes,
                is_complete,
                disk_kept_bytes,
                disk_used_bytes,
                space_bytes,
                space_taken_bytes,
            };
            Some((*node, host))
        };
        rooms.keys().filter_map(host).collect()
    }

    /// The requirements of `model` on `rooms`, without automatic paging.
    pub(super) fn needs(&self, model: ModelId, rooms: &Rooms, precisions: Option<Bounds>) -> Option<Needs<'_>> {
        let sizes = self.sizes.get(&model)?;
        let settings = &self.state.record(model).precision;
        // Explicit `precisions` replace both the model's bounds and its frozen precisions.
        let frozen = settings.frozen.as_ref().filter(|_| precisions.is_none());
        let precisions = precisions.unwrap_or(settings.bounds);
        let experts = frozen::restrict(sizes.experts().clone(), frozen, precisions);
        let floor = self.state.deployment(model).context_floor as usize;
        Some(Needs::new(sizes, experts, precisions, self.state.settings.split, floor, self.hosts(Some(model), rooms)))
    }

    /// The memory claim of `model` on `rooms`, ignoring demand; `None` until its sizes are known. `precisions`
    /// overrides the model's own bounds. `former` are the nodes on which it had a share when it was last loaded.
    pub(super) fn tenant(
        &self,
        model: ModelId,
        rooms: &Rooms,
        precisions: Option<Bounds>,
        former: &BTreeSet<NodeId>,
    ) -> Option<Tenant<'_>> {
        // The pagers are those of the present members and settings, whatever `rooms` and `precisions` are.
        let needs = self.needs(model, rooms, precisions)?.paged_by(self.pagers_of(model));
        let sizes = needs.sizes();
        let state = &self.state;
        let is_complete = |node: &NodeId| self.nodes.get(node).is_some_and(|facts| facts.complete.contains(&model));
        let complete = rooms.keys().copied().filter(is_complete).collect();
        let shares = state.resident(model).map(|resident| {
            let share = |(&node, room): (&NodeId, &Room)| (node, resident.share(node).unwrap_or(room.memory_bytes));
            rooms.iter().map(share).filter(|(_, bytes)| *bytes > 0).collect::<Shares>()
        });
        let mut own = shares.as_ref().map_or_else(|| rooms.clone(), |shares| within(shares, rooms));
        let deployment = state.deployment(model);
        if shares.is_none() && sizes.is_dense() && !deployment.is_staged() {
            own.retain(|node, _| former.contains(node));
        }
        let placed = placed(sizes, &needs, &own, state.placement_of(model), deployment);
        let is_pinned = self.is_pinned(model);
        let is_staged = deployment.is_staged();
        Some(Tenant { is_pinned, shares, placed, is_staged, complete, ..Tenant::new(needs) })
    }
}

/// The share that a model's stages and replicas take on each node of `rooms`.
fn placed(
    sizes: &ModelSizes,
    needs: &Needs<'_>,
    rooms: &Rooms,
    placement: Option<&Placement>,
    deployment: &Deployment,
) -> Shares {
    // Without stages, the log does not record the precision of each node's trunk.
    let level = needs.level(rooms).unwrap_or(FLOOR);
    let share_on = |(&node, &room): (&NodeId, &Room)| {
        let held: Vec<(ExpertId, u64)> = placement
            .into_iter()
            .flat_map(|placement| placement.of(node))
            .map(|(expert, replica)| (expert, sizes.expert_bytes(expert, replica.precision)))
            .collect();
        let all_bytes = held.iter().map(|(_, bytes)| bytes).sum();
        let stages = deployment.stages_of(node).map(|(_, stage)| {
            let bytes = held.iter().filter(|(expert, _)| stage.layers.contains(&expert.layer)).map(|(_, bytes)| bytes);
            let layers = stage.layers.start.into()..stage.layers.end.into();
            needs.share_for(node, &layers, stage.trunk, bytes.sum(), level)
        });
        let bytes = match stages.max() {
            Some(bytes) => bytes,
            // A dense model without stages has no replicas to go by, so count a copy at the best level that fits.
            None if sizes.is_dense() && !deployment.is_staged() => {
                (FLOOR..=BEST).rev().find_map(|level| needs.share_alone(node, room, level))?
            }
            None if held.is_empty() => return None,
            None => {
                // In a staged mesh the node is a helper, which holds experts but no trunk.
                let layers = if deployment.is_staged() { 0..0 } else { needs.all() };
                needs.share_for(node, &layers, needs.trunk(node, level), all_bytes, level)
            }
        };
        Some((node, bytes))
    };
    rooms.iter().filter_map(share_on).collect()
}
