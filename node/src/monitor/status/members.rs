//! The entry of each member in the status document.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use coel_gossip::membership::liveness::Liveness;
use coel_gossip::{Path, PeerView};
use coel_placement::PlanFacts;
use coel_placement::budget::{AUTO_DISK_BYTES, Offer};
use coel_store::{Member, MeshState, ModelId, NodeId, Placement, Precision};
use serde::{Deserialize, Serialize};

use super::devices::budget_bytes;
use super::paging::StagedNode;
use super::{Ages, Counts, DeploymentStatus, Selected, StatusSource, record_of};
use crate::catalog::registry::ModelMeta;
use crate::mesh::MeshView;
use crate::mesh::membership::releases::OtherRelease;
use crate::monitor::role::{Condition, Role};
use crate::util::ids;

/// A member, as the reporting node sees it. A new field needs a default.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// Id in the log.
    pub node_id: NodeId,
    /// Its name.
    pub name: String,
    /// Its libp2p identity.
    pub peer_id: String,
    /// `up`, `suspect`, `down`, or `incompatible` if it runs another release; `self` for the reporting node.
    pub liveness: String,
    /// Whether it is leaving the mesh.
    pub leaving: bool,
    /// Whether it is a Raft voter, as of the last completed change of voters.
    pub voter: bool,
    /// Its known addresses, the most recently confirmed first.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// Seconds since the last direct message from it.
    #[serde(default)]
    pub heard_s: Option<f64>,
    /// Smoothed round-trip time.
    pub rtt_ms: Option<f64>,
    /// The member that relays traffic between the reporting node and this member, while there is no direct path.
    #[serde(default)]
    pub relay: Option<String>,
    /// The fraction of the node's memory budget that is usable now. This counts both allocated memory and memory that
    /// could still be allocated.
    pub memory_headroom: Option<f64>,
    /// Fraction of its threads' CPU time that other programs leave it.
    pub compute_headroom: Option<f64>,
    /// Its memory budget for models, summed over its devices.
    pub memory_budget_bytes: Option<u64>,
    /// Whether it only stores weights for the others, and computes nothing.
    #[serde(default)]
    pub store_only: bool,
    /// What it does for the selected model. `None` from a node of an older release.
    #[serde(default)]
    pub role: Option<Role>,
    /// Its disk quota for weights, if it has one.
    pub disk_budget_bytes: Option<u64>,
    /// Bytes of its placed experts that exceed its memory allowance and are paged. `None` if the reporting node does
    /// not know the model's sizes.
    pub paged_bytes: Option<u64>,
    /// Experts placed on it.
    pub experts: usize,
    /// Placed experts that it has reported ready at the planned precision.
    pub experts_ready: usize,
    /// Experts that it has reported ready, by current precision.
    pub precisions: Counts,
    /// The size of those experts, if the reporting node knows the model.
    pub expert_bytes: Option<u64>,
    /// The precision of its layers' trunk; the lowest if its stages differ. `None` if it runs no layers.
    pub trunk: Option<Precision>,
    /// The release of coel that it runs.
    pub version: Option<String>,
    /// The GPU's part of its memory budget.
    pub vram_budget_bytes: Option<u64>,
    /// The rate at which its device reads expert weights, measured at startup.
    pub read_bytes_s: Option<u64>,
    /// Its prefill FLOP/s, measured at startup. `None` if the reporting node does not know the model.
    pub flop_s: Option<f64>,
    /// Rate at which large frames arrive from it.
    pub throughput_bytes_s: Option<f64>,
    /// The age of these values.
    #[serde(default)]
    pub ages: Ages,
}

fn liveness_label(peer: Option<&PeerView>) -> &'static str {
    match peer.map(|peer| peer.liveness) {
        Some(Liveness::Up) => "up",
        Some(Liveness::Suspect) => "suspect",
        Some(Liveness::Down) | None => "down",
    }
}

/// A member's role for `model`, as this node sees it. `offer` is the member's offer to that model.
pub(crate) fn role_of(view: &MeshView, model: Option<ModelId>, node: NodeId, offer: Option<&Offer>) -> Role {
    let condition = if view.down().contains(&node) {
        Condition::Down
    } else if offer.is_some_and(|offer| offer.store_only) {
        Condition::StoreOnly
    } else if view.budget_of(node) == Some(0) {
        Condition::WithoutMemory
    } else {
        Condition::Computing
    };
    Role::of(record_of(&view.mesh(), model), node, condition)
}

/// The inputs that are read once for the statuses of all members.
struct MemberInputs<'a> {
    deployment: &'a DeploymentStatus,
    placement: Option<&'a Placement>,
    /// The metadata of the placed model.
    meta: Option<&'a ModelMeta>,
    voters: BTreeSet<NodeId>,
    other_releases: BTreeMap<NodeId, OtherRelease>,
    /// `None` without a model.
    facts: Option<PlanFacts>,
    model: Option<Selected<'a>>,
    budgets: &'a BTreeMap<NodeId, Option<u64>>,
}

impl MemberInputs<'_> {
    fn model_id(&self) -> Option<ModelId> {
        self.model.map(|model| model.view.id())
    }

    /// The bytes of a member's experts that do not fit its memory.
    fn paged_bytes(&self, node_id: NodeId, offer: &Offer) -> Option<u64> {
        let placement = self.placement?;
        let meta = self.meta?;
        let facts = self.facts.as_ref()?;
        let allowed_bytes = facts.allowances.get(&node_id).and_then(|allowance| allowance.memory_bytes);
        if !self.deployment.stages.is_empty() {
            let devices = facts.stage_offers.get(&node_id)?;
            let node = StagedNode { id: node_id, offer, devices, allowed_bytes };
            return node.paged_bytes(&meta.sizes, placement, self.deployment);
        }
        let memory_bytes = offer.memory_bytes.min(allowed_bytes.unwrap_or(u64::MAX));
        let kv_tokens = if allowed_bytes.is_some() { facts.kv_tokens_min(node_id, offer) } else { offer.kv_tokens };
        let allowed = Offer { memory_bytes, kv_tokens, ..Offer::clone(offer) };
        let free_bytes = meta.sizes.offered_memory(&allowed)?;
        let expert_bytes =
            placement.of(node_id).map(|(expert, replica)| meta.sizes.expert_bytes(expert, replica.precision));
        Some(expert_bytes.sum::<u64>().saturating_sub(free_bytes))
    }
}

impl StatusSource {
    /// `budgets` replace the memory that members offer to the model.
    pub(super) fn members(
        &self,
        state: &MeshState,
        model: Option<Selected<'_>>,
        deployment: &DeploymentStatus,
        budgets: &BTreeMap<NodeId, Option<u64>>,
    ) -> Vec<MemberStatus> {
        let peers = self.view.peers();
        let voters = self.view.log().settled_voters();
        let placement = model.and_then(|model| state.placement_of(model.view.id()));
        let meta = placement.and_then(|placement| self.registry.get(placement.model));
        let other_releases = self.view.other_releases();
        let facts = model.map(|model| model.view.plan_facts());
        let inputs = MemberInputs {
            deployment,
            placement,
            meta: meta.as_deref(),
            voters,
            other_releases,
            facts,
            model,
            budgets,
        };
        let statuses = state.members.iter().map(|(&node_id, member)| {
            let peer = ids::peer_id(&member.peer).and_then(|id| peers.get(&id));
            self.member(node_id, member, peer, &inputs)
        });
        statuses.collect()
    }

    fn member(
        &self,
        node_id: NodeId,
        member: &Member,
        peer: Option<&PeerView>,
        inputs: &MemberInputs<'_>,
    ) -> MemberStatus {
        let placement = inputs.placement;
        let meta = inputs.meta;
        let devices = inputs.facts.as_ref().and_then(|facts| facts.stage_offers.get(&node_id)).map(Arc::as_ref);
        let other_release = inputs.other_releases.get(&node_id);
        let offer = self.view.offer_for(inputs.model_id(), node_id, peer);
        let about = self.view.about_for(inputs.model_id(), node_id, peer);
        let offered_bytes = offer.as_ref().map(|offer| budget_bytes(offer, devices, |_| true));
        let speed = offer.as_ref().and_then(|offer| offer.speed);
        let is_own = node_id == self.view.node();
        let liveness = if other_release.is_some() {
            "incompatible"
        } else if is_own {
            "self"
        } else {
            liveness_label(peer)
        };
        let headroom = if is_own { self.view.gossip().status() } else { peer.and_then(|peer| peer.status) };
        let age = |of: fn(&PeerView) -> Option<Instant>| peer.and_then(of).map(|at| at.elapsed().as_secs_f64());
        let placed = || placement.into_iter().flat_map(|placement| placement.of(node_id));
        // The placed experts that are ready, each with the precision that it is served at.
        let served = || placed().filter_map(|(expert, replica)| Some((expert, replica.ready?)));
        MemberStatus {
            node_id,
            name: member.name.clone(),
            peer_id: ids::peer_id(&member.peer).map(|id| id.to_string()).unwrap_or_default(),
            liveness: liveness.into(),
            leaving: member.leaving,
            voter: inputs.voters.contains(&node_id),
            addresses: match peer.map(|peer| &peer.addresses).filter(|addresses| !addresses.is_empty()) {
                Some(addresses) => addresses.iter().map(ToString::to_string).collect(),
                None => member.addresses.clone(),
            },
            heard_s: age(|peer| peer.last_heard),
            rtt_ms: peer.and_then(|peer| peer.rtt).map(|rtt| rtt.smoothed.as_secs_f64() * 1e3),
            relay: peer.filter(|peer| peer.connected).and_then(|peer| self.relay(peer.path)),
            memory_headroom: headroom.map(|status| f64::from(status.memory) / f64::from(u8::MAX)),
            compute_headroom: headroom.map(|status| f64::from(status.compute) / f64::from(u8::MAX)),
            memory_budget_bytes: inputs.budgets.get(&node_id).copied().unwrap_or(offered_bytes),
            store_only: offer.as_ref().is_some_and(|offer| offer.store_only),
            role: Some(role_of(&self.view, inputs.model_id(), node_id, offer.as_deref())),
            disk_budget_bytes: offer.as_ref().and_then(|offer| offer.disk_bytes).filter(|it| *it != AUTO_DISK_BYTES),
            paged_bytes: offer.as_ref().and_then(|offer| inputs.paged_bytes(node_id, offer)),
            experts: placed().count(),
            experts_ready: placed().filter(|(_, replica)| replica.is_settled()).count(),
            precisions: Counts::of(served().map(|(_, precision)| precision)),
            expert_bytes: meta
                .map(|meta| served().map(|(expert, precision)| meta.sizes.expert_bytes(expert, precision)).sum()),
            trunk: self.trunk(node_id, offer.as_deref(), inputs),
            vram_budget_bytes: about.as_ref().and_then(|about| about.vram_bytes),
            read_bytes_s: speed.map(|speed| speed.bytes_s),
            // Each row takes one multiplication and one addition for each weight of an expert's three matrices.
            flop_s: speed.zip(meta).map(|(speed, meta)| speed.rows_s as f64 * (2 * meta.sizes.block_weights()) as f64),
            throughput_bytes_s: peer.and_then(|peer| peer.throughput_bytes_s),
            ages: Ages {
                budgets_s: age(|peer| peer.facts_said),
                load_s: age(|peer| peer.status_said),
                speed_s: about.as_ref().and_then(|about| about.speed_age_s).map(|seconds| seconds as f64),
                rtt_s: age(|peer| peer.rtt_measured),
                throughput_s: age(|peer| peer.throughput_measured),
            },
            version: match other_release {
                Some(other) => Some(other.release.clone()),
                None => about.map(|about| about.release),
            },
        }
    }

    /// The precision of a member's trunk. If the model is split into stages, it is the lowest of the member's stages.
    fn trunk(&self, node_id: NodeId, offer: Option<&Offer>, inputs: &MemberInputs<'_>) -> Option<Precision> {
        let deployment = inputs.deployment;
        if !deployment.stages.is_empty() {
            return deployment.stages_of(node_id).map(|stage| stage.trunk).min();
        }
        // For a ladder, report this node's loaded rung. Its offer names the target rung, which may not be loaded yet.
        if let Some(own) = inputs.model.and_then(|model| model.loaded.whole())
            && node_id == self.view.node()
            && !own.meta.sizes.rungs().is_empty()
        {
            return Some(own.trunk);
        }
        offer.and_then(|offer| offer.trunk)
    }

    fn relay(&self, path: Path) -> Option<String> {
        let Path::Relayed(relay) = path else { return None };
        let state = self.view.mesh();
        let member = relay.and_then(|relay| state.node_of(&ids::peer_key(relay)));
        Some(member.map_or("another member".into(), |node| state.labels().of(node)))
    }
}
