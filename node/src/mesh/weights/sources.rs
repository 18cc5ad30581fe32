//! Finds the sources of a blob: the members that have it, and the cloud if it is this node's turn to download it.

use std::collections::BTreeSet;

use coel_common::inventory::range_needs;
use coel_placement::ids::to_store;
use coel_placement::{Liveness, MemberFacts};
use coel_store::{Deployment, ExpertId, MeshState, ModelId, Nesting, NodeId, Slice, Slot, Stage};
use coel_transfer::sources::{BlobSource, Likelihood, Place, Source, reads_cloud};
use coel_weights::parts::PartKind;

use crate::catalog::registry::ModelMeta;
use crate::mesh::{MeshView, now_ms};
use crate::util::ids;

/// The key from which nodes derive whose turn it is to download the trunk. Each expert has its own key.
const TRUNK: &str = "the trunk";

impl MeshView {
    /// The other members that are not down, and whether one of them has every blob of the model.
    pub(crate) fn others(&self, model: ModelId) -> (BTreeSet<NodeId>, bool) {
        let members = self.members(&self.mesh(), model);
        let there = members.iter().filter(|(node, facts)| **node != self.node() && facts.liveness != Liveness::Down);
        let complete = |facts: &MemberFacts| facts.offer.as_ref().is_some_and(|offer| offer.has_all_of(model));
        let nodes = there.clone().map(|(&node, _)| node).collect();
        let has_complete = there.clone().any(|(_, facts)| complete(facts));
        (nodes, has_complete)
    }

    /// The sources of a blob: other members, and the cloud if it is this node's turn. `expert` is `None` for a trunk
    /// blob or a file.
    pub(crate) fn blob_sources(
        &self,
        state: &MeshState,
        model: ModelId,
        expert: Option<(ExpertId, Slice)>,
    ) -> Vec<BlobSource> {
        let mut sources = self.blob_peers(state, model, expert);
        sources.extend(self.cloud_source(state, model, expert));
        sources
    }

    /// Like [`Self::blob_sources`], for a slice of a part. If the model is split by layers, a trunk part is stored only
    /// by the nodes whose stages need it. Only those nodes take turns downloading it from the cloud.
    pub(crate) fn part_sources(
        &self,
        state: &MeshState,
        meta: &ModelMeta,
        part: &PartKind,
        slice: Slice,
    ) -> Vec<BlobSource> {
        // Use the current state, because `state` may date from the start of a long download.
        let current = self.mesh();
        let deployment = current.deployment(meta.id);
        let is_split_by_layers = || planned_stages(deployment).next().is_some();
        match part {
            PartKind::Expert(expert) => self.blob_sources(state, meta.id, Some((to_store(*expert), slice))),
            // Nodes may load different rungs of a ladder's trunk, so each reads the cloud without waiting for its turn.
            PartKind::Trunk { .. } if meta.sizes.is_ladder() => {
                let cloud = self.cloud_turn(state, meta.id, Some(slice), TRUNK, BTreeSet::new());
                self.blob_peers(state, meta.id, None).into_iter().chain(cloud).collect()
            }
            PartKind::Trunk { .. } if !is_split_by_layers() => self.blob_sources(state, meta.id, None),
            PartKind::Trunk { .. } => self.stage_sources(state, deployment, meta, part),
        }
    }

    /// The sources of a trunk part of a model that is split by layers.
    fn stage_sources(
        &self,
        state: &MeshState,
        deployment: &Deployment,
        meta: &ModelMeta,
        part: &PartKind,
    ) -> Vec<BlobSource> {
        let node_if_needed = |(slot, stage): (&Slot, &Stage)| {
            let layers = usize::from(stage.layers.start)..usize::from(stage.layers.end);
            range_needs(meta.sizes.spec(), &layers, part).then_some(slot.node)
        };
        let running = deployment.running.iter().map(|(slot, running)| (slot, &running.stage));
        let mut holders: BTreeSet<_> = running.filter_map(node_if_needed).collect();
        holders.extend(serving(state, meta.id, None));
        let wanting: BTreeSet<_> = planned_stages(deployment).filter_map(node_if_needed).collect();

        let holder_peers: Vec<_> =
            holders.iter().filter_map(|node| ids::peer_id(&state.members.get(node)?.peer)).collect();
        let mut sources = self.blob_peers(state, meta.id, None);
        for known in &mut sources {
            if matches!(&known.source, Source::Peer(peer) if holder_peers.contains(peer)) {
                known.likelihood = Likelihood::Serves;
            }
        }
        sources.extend(self.cloud_turn(state, meta.id, None, TRUNK, &wanting - &holders));
        sources
    }

    /// All other members that are not down, each with its likelihood of having the blob. From most to least likely: it
    /// serves or stores this slice, has the whole model, or can derive the slice from exact weights.
    pub(crate) fn blob_peers(
        &self,
        state: &MeshState,
        model: ModelId,
        expert: Option<(ExpertId, Slice)>,
    ) -> Vec<BlobSource> {
        let members = self.members(state, model);
        let index = expert.and_then(|(expert, _)| self.registry().get(model)?.sizes.expert_position(expert));
        let ranking = Ranking::new(state, model, expert, index);
        let labels = state.labels();
        let there = members.iter().filter(|(node, facts)| **node != self.node() && facts.liveness != Liveness::Down);
        let source = |(node, facts): (&NodeId, &MemberFacts)| {
            let source = Source::Peer(ids::peer_id(&state.members.get(node)?.peer)?);
            Some(BlobSource { source, name: labels.of(*node), likelihood: ranking.likelihood(*node, facts) })
        };
        there.filter_map(source).collect()
    }

    /// The cloud, if it has the blob and it is this node's turn to read it there.
    fn cloud_source(&self, state: &MeshState, model: ModelId, expert: Option<(ExpertId, Slice)>) -> Option<BlobSource> {
        let slice = expert.map(|(_, slice)| slice);
        // Return before the work below if the cloud does not have the slice.
        cloud_location(state, model, slice)?;
        let what = expert.map_or_else(|| TRUNK.to_owned(), |(expert, _)| expert.to_string());
        let wanting = match expert {
            Some((expert, slice)) => wanting_slice(state, model, expert, slice),
            None => self.wanting_trunk(state, model),
        };
        self.cloud_turn(state, model, slice, &what, &wanting - &serving(state, model, expert))
    }

    /// The members that may load the model's trunk.
    fn wanting_trunk(&self, state: &MeshState, model: ModelId) -> BTreeSet<NodeId> {
        let measured = self.each_member(|node, peer| self.advert_for(Some(model), node, peer)?.stage_offer);
        let may_load = |(node, facts): &(NodeId, MemberFacts)| {
            !measured.contains_key(node) || facts.offer.as_ref().is_some_and(|offer| offer.trunk.is_some())
        };
        self.members(state, model).into_iter().filter(may_load).map(|(node, _)| node).collect()
    }

    /// The cloud, if it is this node's turn to download `what` on behalf of the nodes `lacking` it.
    fn cloud_turn(
        &self,
        state: &MeshState,
        model: ModelId,
        slice: Option<Slice>,
        what: &str,
        lacking: BTreeSet<NodeId>,
    ) -> Option<BlobSource> {
        let location = cloud_location(state, model, slice)?.clone();
        let members = self.members(state, model);
        let is_up = |node: &NodeId| members.get(node).is_some_and(|facts| facts.liveness == Liveness::Up);
        let lacking = lacking.into_iter().filter(is_up).chain([self.node()]);
        let is_own_turn = reads_cloud(what, lacking, now_ms()) == Some(self.node());
        is_own_turn.then_some(BlobSource {
            source: Source::Cloud(Place::ORIGIN),
            name: location,
            likelihood: Likelihood::Cloud,
        })
    }
}

/// Estimates how likely each member is to have one blob.
struct Ranking {
    model: ModelId,
    slice: Slice,
    /// The expert's position in the manifest. `None` for any other blob, and while the manifest is unknown.
    index: Option<usize>,
    serving_slice: BTreeSet<NodeId>,
    serving_exact: BTreeSet<NodeId>,
    is_in_cloud: bool,
    is_ladder: bool,
}

impl Ranking {
    fn new(state: &MeshState, model: ModelId, expert: Option<(ExpertId, Slice)>, index: Option<usize>) -> Self {
        let slice = expert.map_or(Slice::Exact, |(_, slice)| slice);
        Self {
            model,
            slice,
            index,
            serving_slice: serving(state, model, expert),
            serving_exact: serving(state, model, expert.map(|(expert, _)| (expert, Slice::Exact))),
            is_in_cloud: cloud_location(state, model, Some(slice)).is_some(),
            is_ladder: nesting(state, model) == Nesting::Separate,
        }
    }

    /// Whether a member stores this slice of the expert, if its advert says.
    fn stores(&self, facts: &MemberFacts, slice: Slice) -> Option<bool> {
        let holds = facts.offer.as_ref()?.holds.as_ref().filter(|holds| holds.model() == self.model)?;
        Some(holds.has(self.index?, slice))
    }

    fn likelihood(&self, node: NodeId, facts: &MemberFacts) -> Likelihood {
        // A pull leaves parts on its helpers, which advertise them only later. Wait for them even if they reply late.
        let may_have_exact = self.stores(facts, Slice::Exact).unwrap_or(self.is_in_cloud);
        // For a ladder, any member may have just downloaded the range. Ranking every member at least as `Derives` makes
        // the fetch wait for their replies before it reads the cloud.
        let may_derive = self.is_ladder || self.serving_exact.contains(&node) || may_have_exact;
        if self.serving_slice.contains(&node) || self.stores(facts, self.slice) == Some(true) {
            Likelihood::Serves
        } else if facts.offer.as_ref().is_some_and(|offer| offer.has_all_of(self.model)) {
            Likelihood::Complete
        } else if may_derive {
            Likelihood::Derives
        } else {
            Likelihood::Unknown
        }
    }
}

/// The deployed stages, followed by those of a pending layout.
fn planned_stages(deployment: &Deployment) -> impl Iterator<Item = (&Slot, &Stage)> {
    let next = deployment.pending.iter().flat_map(|pending| &pending.layout.stages);
    deployment.stages.iter().chain(next)
}

/// The nodes whose replicas of `expert` still need this slice.
fn wanting_slice(state: &MeshState, model: ModelId, expert: ExpertId, slice: Slice) -> BTreeSet<NodeId> {
    let nesting = nesting(state, model);
    let nodes = state.placement_of(model).and_then(|placement| placement.replicas.get(&expert));
    // A replica that is already at its target precision needs no exact weights.
    let wanting = nodes.into_iter().flatten().filter(|(_, replica)| !replica.is_settled());
    let wanting = wanting.filter(|(_, it)| nesting.derives() || nesting.needs(slice, it.precision));
    wanting.map(|(&node, _)| node).collect()
}

fn nesting(state: &MeshState, model: ModelId) -> Nesting {
    if state.record(model).details.ladder.is_some() { Nesting::Separate } else { Nesting::Nested }
}

/// The cloud location of this slice of the model's parts, or of the registered checkpoint for `None`.
fn cloud_location(state: &MeshState, model: ModelId, slice: Option<Slice>) -> Option<&String> {
    let source = state.registration(model)?.source.as_ref();
    let Some((ladder, slice)) = state.record(model).details.ladder.as_ref().zip(slice) else {
        // Without a ladder, the checkpoint has only the exact weights.
        return source.filter(|_| slice.is_none_or(|slice| slice == Slice::Exact));
    };
    let (_, rung) = ladder.iter().find(|(slot, _)| Nesting::Separate.needs(slice, *slot))?;
    rung.location.as_ref().or(source.filter(|_| rung.is_registered))
}

/// The nodes that serve this slice of an expert, or the trunk.
fn serving(state: &MeshState, model: ModelId, expert: Option<(ExpertId, Slice)>) -> BTreeSet<NodeId> {
    match (state.placement_of(model), expert) {
        (Some(placement), Some((expert, slice))) => {
            let hosts = placement.hosts(expert).filter(|(_, precision)| nesting(state, model).needs(slice, *precision));
            hosts.map(|(node, _)| node).collect()
        }
        (Some(placement), None) => placement.trunk_ready.clone(),
        (None, _) => BTreeSet::new(),
    }
}
