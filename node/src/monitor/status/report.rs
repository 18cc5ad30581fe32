//! Builds the status document from the node's components.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use coel_api::service::ModelInfo;
use coel_model::nn::wire_costs::WireCosts;
use coel_store::internal::{MeshState, state_hash};
use coel_store::{Blobs, ModelId, Placement};
use coel_transfer::fetch::Fetcher;

use super::devices::devices;
use super::models::AllModels;
use super::warnings::{diverged_log, full_disk, vote_note, warnings, wrong_weights};
use super::{
    Counts, DeploymentStatus, Extended, FullPlan, GossipStatus, LadderStatus, MemberStatus, OwnFigures,
    PlacementDetails, ReadinessView, ReplicaStatus, SingleCopy, StatusDocument, WireStatus, expert_key,
};
use crate::base::metrics::Metrics;
use crate::base::system::Allowance;
use crate::budget::Limits;
use crate::catalog::registry::ModelRegistry;
use crate::deployment::hosting::Loaded;
use crate::deployment::{Deployment, Deployments};
use crate::mesh::consensus::divergence::explain;
use crate::mesh::membership::readmission::lost_decisions;
use crate::mesh::{MeshView, Quorum};
use crate::placement::Proposal;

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

pub(super) fn model_info(state: &MeshState, id: ModelId) -> Option<ModelInfo> {
    let model = state.registration(id)?;
    Some(ModelInfo { id: id.to_string(), name: model.name.clone() })
}

/// The replicas of each expert, for [`StatusDocument::placement`].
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

impl StatusView {
    /// This view, scoped to one model.
    pub(crate) fn scoped(&self, deployment: &Deployment) -> Self {
        Self {
            view: deployment.limited_view(),
            loaded: deployment.loaded.clone(),
            readiness: deployment.limited_readiness(),
            ..self.clone()
        }
    }

    /// The document that `coel status` shows for `selected`.
    pub(crate) fn document(&self, deployments: &Deployments, selected: Option<&Deployment>) -> StatusDocument {
        selected.map_or_else(|| self.clone(), |one| self.scoped(one)).build(AllModels::of(
            deployments,
            selected,
            &self.metrics,
        ))
    }

    /// The document of a node that serves only this view's model.
    pub(crate) fn document_of_one(&self) -> StatusDocument {
        self.build(AllModels::of_one(self))
    }

    fn build(&self, all: AllModels) -> StatusDocument {
        let view = &self.view;
        let state = view.mesh();
        let whole = view.unscoped().mesh();
        let agreed = view.unscoped().agreed();
        let readiness = self.readiness.now();
        let placement = state.placement();
        let leader_report = self.readiness.leader_report();
        let deployment = self.deployment();
        let nodes = self.members(&state, &deployment, &all.member_budgets);
        let own = self.own(&all);
        let mut warnings = self.warnings_at(&whole);
        warnings.extend(all.warnings);
        StatusDocument {
            mesh: view.log().mesh_id().to_string(),
            node_id: view.node(),
            name: self.name.clone(),
            peer_id: view.gossip().local_peer_id().to_string(),
            api: self.api.clone(),
            device: self.loaded.model().map(|model| model.engine.class().to_string()),
            leader: view.leader(),
            term: view.log().term(),
            // Read from the same snapshot as `state_hash`, so that the two match.
            applied: agreed.applied.index,
            state_hash: state_hash(&agreed),
            epoch: view.agreed().epoch().0,
            flips_last_hour: self.metrics.flips.get().cast_unsigned(),
            models: whole.models.keys().filter_map(|id| model_info(&whole, *id)).collect(),
            model: placement.and_then(|placement| model_info(&state, placement.model)),
            precisions: state.precision().bounds,
            preference: state.precision().preference,
            coverage: readiness.coverage,
            replicas_min: placement.map_or(0, |placement| self.replicas_min(placement, &deployment)),
            planner: leader_report.problem,
            awaited: leader_report.awaited.into_iter().collect(),
            warnings,
            importing: self.readiness.imports.progress(),
            readiness,
            paging: self.paging_note(&nodes),
            nodes,
            own,
            placement: placement.map(replica_table).unwrap_or_default(),
            planning: PlacementDetails::of(view),
            deployment,
            adapters: self.loaded.adapters().registry().map(|adapters| adapters.statuses()).unwrap_or_default(),
            selected_model: all.selected,
            model_details: all.summaries,
            removals: all.removals,
            local: view.is_local(),
            single_copies: SingleCopy::all(view),
            progress: view.work(),
            ladder: LadderStatus::of(view),
            context_tokens: all.context_tokens,
            notes: vote_note(&whole, &self.reported_quorum()).into_iter().collect(),
        }
    }

    fn paging_note(&self, nodes: &[MemberStatus]) -> Option<String> {
        if !nodes.iter().any(|node| node.paged_bytes > Some(0)) {
            return None;
        }
        self.loaded
            .paging_forecast(&self.view.served())
            .map(|forecast| format!("experts are paged from disk: {forecast}"))
    }

    /// The current stages and this node's route.
    pub(crate) fn deployment(&self) -> DeploymentStatus {
        DeploymentStatus::of(&self.view, &self.loaded)
    }

    /// A proposal together with the settings, load and moves behind the current placement.
    pub(crate) fn plan(&self, proposal: Proposal) -> FullPlan {
        Extended { base: proposal, extra: PlacementDetails::of(&self.view) }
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

    /// Current problems and risks, each with its remedy. `state` has every model.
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
        all.extend(self.view.served().plan_facts().small_disks());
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
        all.extend(SingleCopy::all(&self.view).into_iter().filter(|it| it.stalled).map(|it| it.message));
        if let Some(unmet) = self.registry.find(|meta| meta.sizes.check_precisions(&self.limits).err()) {
            all.push(format!("ignoring {unmet}"));
        }
        all
    }

    fn own(&self, all: &AllModels) -> OwnFigures {
        let metrics = &self.metrics;
        let held = self.loaded.held();
        let devices = devices(&self.loaded);
        OwnFigures {
            experts: held.len(),
            precisions: Counts::of(held.values().copied()),
            paged: self.loaded.paged().len(),
            disk_bytes: self.blobs.usage().used_bytes,
            bytes_fetched: metrics.bytes_fetched.get(),
            blobs_repaired: metrics.blobs_repaired.get(),
            memory_bytes: all.memory_bytes,
            ledger: all.ledger,
            rss_before_bytes: self.rss_before_bytes,
            memory_budget_bytes: all.memory_budget_bytes,
            host_budget_bytes: all.host_budget_bytes,
            allowance: Allowance::now(),
            rows_local: metrics.rows_local.get(),
            rows_remote: metrics.rows_remote.get(),
            rows_served: metrics.rows_served.get(),
            answers_waiting: metrics.answers_waiting.get().cast_unsigned(),
            kv_tokens: devices.iter().map(|device| device.kv_tokens).min(),
            devices,
            gpu_fallbacks: all.gpu_fallbacks.clone(),
            wire: self.wire(),
            pressure_paged_experts: self.loaded.released().paged_experts,
            adapter_bytes: all.adapter_bytes,
            encoder_bytes: all.encoder_bytes,
            memory: all.memory.clone(),
            data_before_bytes: super::data_bytes_at_start(),
            gossip: Some(GossipStatus::of(&self.view)),
        }
    }

    fn wire(&self) -> WireStatus {
        let mode = self.view.served().resolve_wire(self.loaded.wire());
        let assumed = self.view.mesh().default_record().details.awaits_calibration().then(WireCosts::assumed);
        let costs = self.view.served().wire_costs().or(assumed);
        let kl_nats = costs.map(|costs| costs.nats(mode));
        WireStatus { mode, kl_nats, costs: costs.map(|costs| costs.to_map()).unwrap_or_default() }
    }
}
