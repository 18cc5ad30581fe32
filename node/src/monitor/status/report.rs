//! Builds the status document from the node's components.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use coel_gossip::{Liveness, Path, PeerView};
use coel_model::nn::wire_costs::WireCosts;
use coel_placement::internal::{AUTO_DISK_BYTES, PlanFacts};
use coel_store::internal::{MeshState, state_hash};
use coel_store::{Blobs, Member, ModelId, NodeId, Placement, Precision};

use super::devices::{budget_bytes, devices, total_ledger};
use super::paging::StagedNode;
use super::warnings::{diverged_log, full_disk, vote_note, warnings, wrong_weights};
use super::{
    Ages, Counts, DeploymentStatus, Extended, FullPlan, FullStatus, NodeStatus, OwnDetails, OwnStatus,
    PlacementDetails, ReadinessView, ReplicaStatus, Status, StatusDetails, WireStatus, expert_key,
};
use crate::base::ids;
use crate::base::metrics::Metrics;
use crate::base::system::Allowance;
use crate::budget::{Limits, Offer};
use crate::catalog::registry::{ModelMeta, ModelRegistry};
use crate::deployment::hosting::Loaded;
use crate::mesh::consensus::divergence::explain;
use crate::mesh::membership::readmission::lost_decisions;
use crate::mesh::membership::releases::OtherRelease;
use crate::mesh::{MeshView, Quorum};
use crate::placement::Proposal;
use coel_api::service::ModelInfo;
use coel_transfer::fetch::Fetcher;

/// The handles from which the status document is built.
#[derive(Clone)]
pub struct StatusView {
    /// This node's name.
    pub name: String,
    /// Its data folder.
    pub data: PathBuf,
    /// The base URL of its HTTP API.
    pub api: String,
    /// The mesh.
    pub view: MeshView,
    /// Model metadata, without tensors.
    pub registry: ModelRegistry,
    /// The weights and engines loaded on this node.
    pub loaded: Loaded,
    /// Weights on disk.
    pub blobs: Arc<Blobs>,
    /// Whether a request would be served.
    pub readiness: ReadinessView,
    /// Blob downloads and their sources.
    pub fetcher: Fetcher,
    /// This node's metrics.
    pub metrics: Arc<Metrics>,
    /// The configured resource limits.
    pub limits: Limits,
    /// Resident memory after startup, in bytes.
    pub rss_before_bytes: u64,
}

fn liveness_label(peer: Option<&PeerView>) -> &'static str {
    match peer.map(|peer| peer.liveness) {
        Some(Liveness::Up) => "up",
        Some(Liveness::Suspect) => "suspect",
        Some(Liveness::Down) | None => "down",
    }
}

fn model_info(state: &MeshState, id: ModelId) -> Option<ModelInfo> {
    let model = state.registration(id)?;
    Some(ModelInfo { id: id.to_string(), name: model.name.clone() })
}

/// The replicas of each expert, for [`Status::placement`].
fn replica_table(placement: &Placement) -> BTreeMap<String, Vec<ReplicaStatus>> {
    let mut table = BTreeMap::new();
    for (&expert, nodes) in &placement.replicas {
        let replicas = nodes.iter().map(|(&node, replica)| ReplicaStatus {
            node,
            precision: replica.precision,
            serves: replica.ready,
            ready: replica.is_settled(),
        });
        table.insert(expert_key(expert), replicas.collect());
    }
    table
}

/// The inputs that are read once for the statuses of all members.
struct MemberInputs<'a> {
    deployment: &'a DeploymentStatus,
    placement: Option<&'a Placement>,
    /// The metadata of the placed model.
    meta: Option<&'a ModelMeta>,
    voters: BTreeSet<NodeId>,
    other_releases: BTreeMap<NodeId, OtherRelease>,
    facts: PlanFacts,
}

impl MemberInputs<'_> {
    /// The bytes of a member's experts that do not fit its memory.
    fn paged_bytes(&self, node_id: NodeId, offer: &Offer) -> Option<u64> {
        let placement = self.placement?;
        let meta = self.meta?;
        let allowed_bytes = self.facts.allowances.get(&node_id).and_then(|allowance| allowance.memory_bytes);
        if !self.deployment.stages.is_empty() {
            let devices = self.facts.stage_offers.get(&node_id)?;
            let node = StagedNode { id: node_id, offer, devices, allowed_bytes };
            return node.paged_bytes(&meta.sizes, placement, self.deployment);
        }
        let memory_bytes = offer.memory_bytes.min(allowed_bytes.unwrap_or(u64::MAX));
        let kv_tokens =
            if allowed_bytes.is_some() { self.facts.kv_tokens_min(node_id, offer) } else { offer.kv_tokens };
        let allowed = Offer { memory_bytes, kv_tokens, ..Offer::clone(offer) };
        let free_bytes = meta.sizes.offered_memory(&allowed)?;
        let expert_bytes =
            placement.of(node_id).map(|(expert, replica)| meta.sizes.expert_bytes(expert, replica.precision));
        Some(expert_bytes.sum::<u64>().saturating_sub(free_bytes))
    }
}

impl StatusView {
    /// The current status document of the view's model.
    pub(crate) fn full(&self) -> FullStatus {
        let deployment = self.deployment();
        let devices = devices(&self.loaded);
        let mode = self.view.resolve_wire(self.loaded.wire());
        let costs = self.view.wire_costs();
        let assumed = self.view.mesh().default_record().details.awaits_calibration().then(WireCosts::assumed);
        let costs = costs.or(assumed);
        let own = OwnDetails {
            data_before_bytes: super::data_bytes_at_start(),
            pressure_paged_experts: self.loaded.released().paged_experts,
            kv_tokens: devices.iter().map(|device| device.kv_tokens).min(),
            devices,
            adapter_bytes: self.loaded.adapters().loaded_bytes(),
            encoder_bytes: 0,
            memory: super::MemoryStatus::default(),
            gpu_fallbacks: Vec::new(),
            gossip: Some(super::GossipStatus::of(&self.view)),
            wire: WireStatus {
                mode,
                kl_nats: costs.map(|costs| costs.nats(mode)),
                costs: costs.map(|costs| costs.to_map()).unwrap_or_default(),
            },
        };
        let base = self.base_status(&deployment);
        let paging = self.paging_note(&base.nodes);
        let adapters = self.loaded.adapters().registry().map(|adapters| adapters.statuses()).unwrap_or_default();
        Extended {
            base,
            extra: StatusDetails {
                own,
                placement: PlacementDetails::of(&self.view),
                deployment,
                adapters,
                selected_model: None,
                model_details: Vec::new(),
                removals: Vec::new(),
                local: self.view.is_local(),
                single_copies: super::SingleCopy::all(&self.view),
                progress: self.view.work(),
                ladder: super::LadderStatus::of(&self.view),
                context_tokens: BTreeMap::new(),
                notes: vote_note(&self.view.mesh(), &self.reported_quorum()).into_iter().collect(),
                paging,
            },
        }
    }

    fn paging_note(&self, nodes: &[NodeStatus]) -> Option<String> {
        if !nodes.iter().any(|node| node.paged_bytes > Some(0)) {
            return None;
        }
        self.loaded.paging_forecast(&self.view).map(|forecast| format!("experts are paged from disk: {forecast}"))
    }

    /// The current stages and this node's route.
    pub(crate) fn deployment(&self) -> DeploymentStatus {
        DeploymentStatus::of(&self.view, &self.loaded)
    }

    /// A proposal together with the settings, load and moves behind the current placement.
    pub(crate) fn plan(&self, proposal: Proposal) -> FullPlan {
        Extended { base: proposal, extra: PlacementDetails::of(&self.view) }
    }

    /// The [`Status`] part of the document, without the details.
    pub(crate) fn base_status(&self, deployment: &DeploymentStatus) -> Status {
        let log = self.view.log();
        let state = self.view.mesh();
        let readiness = self.readiness.now();
        let placement = state.placement();
        let leader_report = self.readiness.leader_report();
        let replicas_min = placement.map_or(0, |placement| self.replicas_min(placement, deployment));
        Status {
            mesh: log.mesh_id().to_string(),
            node_id: self.view.node(),
            name: self.name.clone(),
            peer_id: self.view.gossip().local_peer_id().to_string(),
            api: self.api.clone(),
            device: self.loaded.model().map(|model| model.engine.class().to_string()),
            leader: self.view.leader(),
            term: log.term(),
            // Read from the same snapshot as `state_hash`, so that the two match.
            applied: state.applied.index,
            state_hash: state_hash(&state),
            epoch: self.view.agreed().epoch().0,
            flips_last_hour: self.metrics.flips.get().cast_unsigned(),
            models: state.models.keys().filter_map(|id| model_info(&state, *id)).collect(),
            model: placement.and_then(|placement| model_info(&state, placement.model)),
            precisions: state.precision().bounds,
            preference: state.precision().preference,
            coverage: readiness.coverage,
            replicas_min,
            planner: leader_report.problem,
            awaited: leader_report.awaited.into_iter().collect(),
            warnings: self.warnings_at(&state),
            importing: self.readiness.imports.progress(),
            readiness,
            nodes: self.members(&state, deployment),
            own: self.own(),
            placement: placement.map(replica_table).unwrap_or_default(),
        }
    }

    /// The smallest number of live replicas of any expert.
    fn replicas_min(&self, placement: &Placement, deployment: &DeploymentStatus) -> usize {
        let held = self.loaded.held();
        let live_replicas = self.view.live_replicas(placement, &held);
        if let Some(fewest) = live_replicas.into_values().min() {
            return fewest;
        }
        // A dense model has no experts to count, so the replicas of its layers count instead.
        if deployment.stages.is_empty() {
            placement.trunk_ready.difference(&self.view.down()).count()
        } else {
            deployment.replicas_min()
        }
    }

    /// The quorum that warnings are based on. It is empty when advice about voters does not apply: on an excluded node,
    /// and during a rolling upgrade.
    fn reported_quorum(&self) -> Quorum {
        let applies = self.view.exclusion().is_none() && !self.view.is_upgrading();
        if applies { self.view.weakest_quorum() } else { Quorum::default() }
    }

    /// Current problems and risks, each with its remedy.
    pub(crate) fn warnings_at(&self, state: &MeshState) -> Vec<String> {
        let log = self.view.log();
        let labels = state.labels();
        let mut all = Vec::new();
        if let Some(why) = log.fault() {
            all.push(format!(
                "the placement log has failed: {why}. This node keeps serving the last placement; restart it"
            ));
        }
        if let Some(why) = self.view.upgrade_blocks_quorum() {
            all.push(format!("the mesh cannot commit changes: {why}"));
        }
        for (node, other) in self.view.other_releases() {
            if let Some(label) = labels.get(node) {
                all.push(other.warning(label));
            }
        }
        all.extend(full_disk(log.full_disk(), self.blobs.full_disk()));
        all.extend(self.view.plan_facts().small_disks());
        // An excluded node reports its exclusion instead of its log's standing.
        let standing = explain(*log.standing().borrow(), self.view.votes_alone());
        if let Some(exclusion) = self.view.exclusion() {
            all.push(exclusion);
        } else if !standing.is_empty() {
            all.push(standing);
        }
        all.extend(self.view.local_warnings());
        all.extend(self.view.preparation_problems());
        all.extend(self.registry.warnings(state));
        all.extend(super::ladder::stalls(&self.view, state));
        let diverged = log.parted().borrow().keys().copied().collect();
        all.extend(warnings(state, &self.reported_quorum(), self.view.copied(), diverged));
        all.extend(super::lag::lagging(&self.view, state));
        all.extend(lost_decisions(&self.data).iter().map(|log| diverged_log(log)));
        all.extend(self.fetcher.watch().distrusted().iter().map(wrong_weights));
        all.extend(super::SingleCopy::all(&self.view).into_iter().filter(|it| it.stalled).map(|it| it.message));
        if let Some(unmet) = self.registry.find(|meta| meta.sizes.check_precisions(&self.limits).err()) {
            all.push(format!("ignoring {unmet}"));
        }
        all
    }

    fn members(&self, state: &MeshState, deployment: &DeploymentStatus) -> Vec<NodeStatus> {
        let peers = self.view.peers();
        let voters = self.view.log().settled_voters();
        let placement = state.placement();
        let meta = placement.and_then(|placement| self.registry.get(placement.model));
        let other_releases = self.view.other_releases();
        let facts = self.view.plan_facts();
        let inputs = MemberInputs { deployment, placement, meta: meta.as_deref(), voters, other_releases, facts };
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
    ) -> NodeStatus {
        let placement = inputs.placement;
        let meta = inputs.meta;
        let devices = inputs.facts.stage_offers.get(&node_id);
        let other_release = inputs.other_releases.get(&node_id);
        let offer = self.view.offer_of(node_id, peer);
        let about = self.view.about(node_id, peer);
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
        NodeStatus {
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
            memory_budget_bytes: offer.as_ref().map(|offer| budget_bytes(offer, devices, |_| true)),
            store_only: offer.as_ref().is_some_and(|offer| offer.store_only),
            disk_budget_bytes: offer.as_ref().and_then(|offer| offer.disk_bytes).filter(|it| *it != AUTO_DISK_BYTES),
            paged_bytes: offer.as_ref().and_then(|offer| inputs.paged_bytes(node_id, offer)),
            experts: placed().count(),
            experts_ready: placed().filter(|(_, replica)| replica.is_settled()).count(),
            precisions: Counts::of(served().map(|(_, precision)| precision)),
            expert_bytes: meta
                .map(|meta| served().map(|(expert, precision)| meta.sizes.expert_bytes(expert, precision)).sum()),
            trunk: self.trunk(node_id, offer.as_deref(), inputs.deployment),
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
    fn trunk(&self, node_id: NodeId, offer: Option<&Offer>, deployment: &DeploymentStatus) -> Option<Precision> {
        if !deployment.stages.is_empty() {
            return deployment.stages_of(node_id).map(|stage| stage.trunk).min();
        }
        // For a ladder, report this node's loaded rung. Its offer names the target rung, which may not be loaded yet.
        if let Some(own) = self.loaded.whole()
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

    fn own(&self) -> OwnStatus {
        let metrics = &self.metrics;
        let held = self.loaded.held();
        let limits = self.loaded.granted().unwrap_or(self.limits);
        OwnStatus {
            experts: held.len(),
            precisions: Counts::of(held.values().copied()),
            paged: self.loaded.paged().len(),
            disk_bytes: self.blobs.usage().used_bytes,
            bytes_fetched: metrics.bytes_fetched.get(),
            blobs_repaired: metrics.blobs_repaired.get(),
            memory_bytes: self.loaded.ledger_bytes(),
            ledger: total_ledger(&self.loaded),
            rss_before_bytes: self.rss_before_bytes,
            memory_budget_bytes: limits.memory_bytes,
            host_budget_bytes: limits.host_bytes(),
            allowance: Allowance::now(),
            rows_local: metrics.rows_local.get(),
            rows_remote: metrics.rows_remote.get(),
            rows_served: metrics.rows_served.get(),
            answers_waiting: metrics.answers_waiting.get().cast_unsigned(),
        }
    }
}
