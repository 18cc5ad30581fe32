//! Builds the status document from the node's components.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use coel_api::service::{ModelInfo, Readiness};
use coel_base::metrics::Metrics;
use coel_base::system::ProcessLimits;
use coel_common::rounding::WireMode;
use coel_model::nn::wire_costs::WireCosts;
use coel_placement::budget::Limits;
use coel_store::{Blobs, MeshState, ModelId, Placement};
use coel_transfer::fetch::Fetcher;

use super::devices::devices;
use super::models::AllModels;
use super::unused::{LossyFlags, Traffic};
use super::warnings::{diverged_log, full_disk, vote_note, warnings, wrong_weights};
use super::{
    Counts, DeploymentStatus, GossipStatus, LadderStatus, MemberStatus, OwnFigures, PlacementDetails, ReplicaStatus,
    StatusDocument, WireStatus, expert_key, raises, record_of,
};
use crate::catalog::imports::Imports;
use crate::catalog::registry::ModelRegistry;
use crate::deployment::hosting::Loaded;
use crate::deployment::readiness::{self, ModelReadiness};
use crate::deployment::{LocalDeployment, LocalDeployments};
use crate::mesh::consensus::divergence::explain;
use crate::mesh::membership::readmission::lost_decisions;
use crate::mesh::weights::single_copies::SingleCopy;
use crate::mesh::{MeshView, ModelView, Quorum};
use crate::monitor::idle::IdleMember;

/// The node's handles from which the status document is built.
#[derive(Clone)]
pub(crate) struct StatusSource {
    /// This node's name.
    pub name: String,
    /// Its data folder.
    pub data: PathBuf,
    /// The base URL of its HTTP API.
    pub api: String,
    pub view: MeshView,
    pub registry: ModelRegistry,
    pub blobs: Arc<Blobs>,
    pub fetcher: Fetcher,
    pub imports: Imports,
    pub metrics: Arc<Metrics>,
    /// The configured resource limits.
    pub limits: Limits,
    /// The configured wire mode.
    pub wire: WireMode,
    pub lossy: LossyFlags,
    /// Whether API clients may pull models.
    pub api_pull: bool,
    /// Resident memory after startup, in bytes.
    pub rss_before_bytes: u64,
}

/// The handles of the model that a document describes.
#[derive(Clone, Copy)]
pub(crate) struct Selected<'a> {
    pub view: &'a ModelView,
    pub loaded: &'a Loaded,
    pub readiness: &'a ModelReadiness,
}

impl<'a> From<&'a ModelReadiness> for Selected<'a> {
    fn from(readiness: &'a ModelReadiness) -> Self {
        Self { view: &readiness.view, loaded: &readiness.loaded, readiness }
    }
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

impl StatusSource {
    /// The document that `coel status` shows. `selected` is `None` while the mesh has no default model.
    pub fn document(&self, deployments: &LocalDeployments, selected: Option<&LocalDeployment>) -> StatusDocument {
        let all = AllModels::of(deployments, selected, &self.metrics);
        let model = selected.map(|deployment| Selected::from(&deployment.readiness));
        let view = &self.view;
        let state = view.mesh();
        let agreed = view.agreed();
        let id = model.map(|model| model.view.id());
        let record = record_of(&state, id);
        let placement = record.placement.as_ref();
        let readiness = self.readiness(model);
        let leader_report = model.map(|model| model.readiness.leader_report()).unwrap_or_default();
        let deployment = self.deployment(model);
        let nodes = self.members(&state, model, &deployment, &all.member_budgets);
        let adapters = model.and_then(|model| model.loaded.adapters().registry().ok());
        let own = self.own(model, &all);
        let unused_settings = model.map(|model| self.unused_settings(model, &deployment)).unwrap_or_default();
        let planning = PlacementDetails::of(view, id);
        let unmet_precisions =
            model.map(|model| raises::unmet(&model.view.plan_facts(), &planning.rungs)).unwrap_or_default();
        let mut warnings = self.warnings_at(&state, model);
        warnings.extend(all.warnings);
        StatusDocument {
            mesh: view.log().mesh_id().to_string(),
            node_id: view.node(),
            name: self.name.clone(),
            peer_id: view.gossip().local_peer_id().to_string(),
            api: self.api.clone(),
            device: model.and_then(|model| model.loaded.model()).map(|model| model.engine.class().to_string()),
            leader: view.leader(),
            term: view.log().term(),
            // Read from the same snapshot as `state_hash`, so that the two match.
            applied: agreed.applied.index,
            state_hash: agreed.state_hash(),
            epoch: record_of(&agreed, id).epoch().0,
            flips_last_hour: self.metrics.flips.get().cast_unsigned(),
            models: state.models.keys().filter_map(|id| model_info(&state, *id)).collect(),
            model: placement.and_then(|placement| model_info(&state, placement.model)),
            precisions: record.precision.bounds,
            preference: record.precision.preference,
            coverage: readiness.coverage,
            replicas_min: model.zip(placement).map_or(0, |(model, placement)| model.replicas_min(placement)),
            planner: leader_report.problem,
            awaited: leader_report.awaited.into_iter().collect(),
            warnings,
            importing: self.imports.progress(),
            readiness,
            paging: model.and_then(|model| model.paging_note(&nodes)),
            nodes,
            own,
            placement: placement.map(replica_table).unwrap_or_default(),
            planning,
            deployment,
            adapters: adapters.map(|adapters| adapters.statuses()).unwrap_or_default(),
            selected_model: all.selected,
            model_details: all.summaries,
            removals: all.removals,
            local: view.is_local(),
            single_copies: SingleCopy::all(view),
            progress: view.work(),
            ladder: model.and_then(|model| LadderStatus::of(model.view)),
            context_tokens: all.context_tokens,
            unused_settings,
            helpers: model.map(|model| model.loaded.help_record().recent(Instant::now())).unwrap_or_default(),
            notes: vote_note(&state, &self.reported_quorum()).into_iter().collect(),
            idle_members: model.map(|model| IdleMember::now(model.view)).unwrap_or_default(),
            unmet_precisions,
        }
    }

    /// Empty until this node has a route, since the layout is not known before.
    fn unused_settings(&self, model: Selected<'_>, deployment: &DeploymentStatus) -> Vec<String> {
        let loads = model.view.offer().stage_loads();
        if deployment.route.is_empty() && loads.is_empty() {
            return Vec::new();
        }
        self.lossy.unused(Traffic {
            calls_experts: loads.iter().any(|load| load.calls_peers),
            runs_all_layers: deployment.route.iter().all(|hop| hop.node == self.view.node())
                && model.loaded.whole().is_some(),
            crosses_nodes: deployment.route.array_windows().any(|[from, to]| from.node != to.node),
        })
    }

    /// Whether a request for `model` would be served now.
    pub fn readiness(&self, model: Option<Selected<'_>>) -> Readiness {
        match model {
            Some(model) => model.readiness.now(),
            None => readiness::without_model(&self.view, &self.imports),
        }
    }

    /// The current stages of `model`, and this node's route.
    pub fn deployment(&self, model: Option<Selected<'_>>) -> DeploymentStatus {
        match model {
            Some(model) => DeploymentStatus::of(model.view, model.loaded),
            None => DeploymentStatus { split: self.view.mesh().settings.split, ..DeploymentStatus::default() },
        }
    }

    /// The quorum that warnings are based on. It is empty when advice about voters does not apply: on an excluded node,
    /// and during a rolling upgrade.
    fn reported_quorum(&self) -> Quorum {
        let applies = self.view.exclusion().is_none() && !self.view.is_upgrading();
        if applies { self.view.weakest_quorum() } else { Quorum::default() }
    }

    /// Current problems and risks, each with its remedy. Only the warning about disk space depends on `model`.
    pub fn warnings_at(&self, state: &MeshState, model: Option<Selected<'_>>) -> Vec<String> {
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
        all.extend(model.and_then(|model| model.view.plan_facts().small_disks()));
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
        let single_copies = SingleCopy::all(&self.view);
        all.extend(SingleCopy::at_risk(&single_copies).filter(|it| it.stalled).map(|it| it.message.clone()));
        if let Some(unmet) = self.registry.find(|meta| meta.sizes.check_precisions(&self.limits).err()) {
            all.push(format!("ignoring {unmet}"));
        }
        all
    }

    fn own(&self, model: Option<Selected<'_>>, all: &AllModels) -> OwnFigures {
        let metrics = &self.metrics;
        let loaded = model.map(|model| model.loaded);
        let held = loaded.map(Loaded::held).unwrap_or_default();
        let devices = loaded.map(devices).unwrap_or_default();
        OwnFigures {
            experts: held.len(),
            precisions: Counts::of(held.values().copied()),
            paged: loaded.map_or(0, |loaded| loaded.paged().len()),
            disk_bytes: self.blobs.usage().used_bytes,
            bytes_fetched: metrics.bytes_fetched.get(),
            blobs_repaired: metrics.blobs_repaired.get(),
            memory_bytes: all.memory_bytes,
            ledger: all.ledger,
            rss_before_bytes: self.rss_before_bytes,
            memory_budget_bytes: all.memory_budget_bytes,
            host_budget_bytes: all.host_budget_bytes,
            allowance: ProcessLimits::now(),
            rows_local: metrics.rows_local.get(),
            rows_remote: metrics.rows_remote.get(),
            rows_served: metrics.rows_served.get(),
            answers_waiting: metrics.answers_waiting.get().cast_unsigned(),
            kv_tokens: devices.iter().map(|device| device.kv_tokens).min(),
            devices,
            gpu_fallbacks: all.gpu_fallbacks.clone(),
            wire: model.map_or_else(|| self.wire_without_model(), Selected::wire),
            pressure_paged_experts: loaded.map_or(0, |loaded| loaded.released().paged_experts),
            adapter_bytes: all.adapter_bytes,
            encoder_bytes: all.encoder_bytes,
            memory: all.memory.clone(),
            data_before_bytes: super::data_bytes_at_start(),
            gossip: Some(GossipStatus::of(&self.view)),
        }
    }

    fn wire_without_model(&self) -> WireStatus {
        WireStatus { mode: self.view.wire_at(|| None, self.wire), ..WireStatus::default() }
    }
}

impl Selected<'_> {
    fn paging_note(self, nodes: &[MemberStatus]) -> Option<String> {
        if !nodes.iter().any(|node| node.paged_bytes > Some(0)) {
            return None;
        }
        self.loaded.paging_forecast(self.view).map(|forecast| format!("experts are paged from disk: {forecast}"))
    }

    /// The smallest number of live replicas of any expert.
    fn replicas_min(self, placement: &Placement) -> usize {
        let held = self.loaded.held();
        let live_replicas = self.view.live_replicas(placement, &held);
        if let Some(fewest) = live_replicas.into_values().min() {
            return fewest;
        }
        // A dense model has no experts to count, so the replicas of its layers count instead.
        self.view.snapshot().record().deployment.replicas_min(placement, &self.view.down())
    }

    fn wire(self) -> WireStatus {
        let mode = self.view.resolve_wire(self.loaded.wire());
        let assumed = self.view.snapshot().record().details.awaits_calibration().then(WireCosts::assumed);
        let costs = self.view.wire_costs().or(assumed);
        let kl_nats = costs.map(|costs| costs.nats(mode));
        WireStatus { mode, kl_nats, costs: costs.map(|costs| costs.to_map()).unwrap_or_default() }
    }
}
