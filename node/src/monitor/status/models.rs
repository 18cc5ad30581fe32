//! The parts of the status document that concern all of the node's models.

use std::collections::BTreeMap;

use coel_api::service::ModelInfo;
use coel_base::metrics::Metrics;
use coel_common::ledger::Ledger;
use coel_store::{MeshState, NodeId};
use serde::{Deserialize, Serialize};

use super::devices::{sum_ledgers, total_ledger};
use super::report::model_info;
use super::{GpuFallback, MemoryStatus, ModelSummary};
use crate::deployment::{LocalDeployment, LocalDeployments};

/// A model that has been removed from the mesh, but not yet from every disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalStatus {
    /// Its id, in hex.
    pub id: String,
    /// The name that it had.
    pub name: String,
    /// The labels of the members that have not yet deleted its weights.
    pub waiting_for: Vec<String>,
}

impl RemovalStatus {
    fn all(state: &MeshState) -> Vec<Self> {
        let labels = state.labels();
        let mut all = Vec::new();
        for (id, removed) in &state.removed {
            let awaited = state.members.keys().filter(|node| removed.awaits(**node));
            let waiting_for = awaited.map(|node| labels.of(*node)).collect();
            all.push(Self { id: id.to_string(), name: removed.name.clone(), waiting_for });
        }
        all
    }
}

/// The list of models, and the memory of the whole node. The selected model may have only a share of that, or none.
#[derive(Default)]
pub(super) struct AllModels {
    pub selected: Option<ModelInfo>,
    pub summaries: Vec<ModelSummary>,
    pub removals: Vec<RemovalStatus>,
    /// The context length of each model, by id.
    pub context_tokens: BTreeMap<String, usize>,
    pub warnings: Vec<String>,
    pub gpu_fallbacks: Vec<GpuFallback>,
    pub memory_bytes: u64,
    pub ledger: Option<Ledger>,
    pub memory_budget_bytes: u64,
    pub host_budget_bytes: u64,
    pub adapter_bytes: u64,
    pub encoder_bytes: u64,
    pub memory: MemoryStatus,
    /// The whole budget of each member that does not offer all of it to the selected model.
    pub member_budgets: BTreeMap<NodeId, Option<u64>>,
}

impl AllModels {
    pub fn of(deployments: &LocalDeployments, selected: Option<&LocalDeployment>, metrics: &Metrics) -> Self {
        let view = deployments.view();
        let state = view.mesh();
        let all = deployments.all();
        let limits = deployments.granted();
        let gpu_fallbacks = GpuFallback::all(deployments);
        let mut warnings =
            Vec::from_iter(selected.and_then(LocalDeployment::draft_mismatch).map(|mismatch| mismatch.to_string()));
        warnings.extend(gpu_fallbacks.iter().map(ToString::to_string));
        let offering_all = selected.map(|model| model.view.offering_all()).unwrap_or_default();
        let sharing = state.members.keys().filter(|node| !offering_all.contains(node));
        Self {
            selected: selected.and_then(|selected| model_info(&state, selected.model)),
            summaries: deployments.summaries(),
            removals: RemovalStatus::all(&state),
            context_tokens: all.iter().filter_map(context_tokens).collect(),
            warnings,
            gpu_fallbacks,
            memory_bytes: deployments.ledger_bytes(),
            ledger: sum_ledgers(all.iter().filter_map(ledger)),
            memory_budget_bytes: limits.memory_bytes,
            host_budget_bytes: limits.host_bytes(),
            adapter_bytes: all.iter().map(|one| one.loaded.adapters().loaded_bytes()).sum(),
            encoder_bytes: deployments.encoders().held_bytes(),
            memory: MemoryStatus::of(deployments, metrics),
            member_budgets: sharing.map(|&node| (node, view.budget_of(node))).collect(),
        }
    }
}

/// The model's id, and its context length if that is known.
fn context_tokens(deployment: &LocalDeployment) -> Option<(String, usize)> {
    let of_embedder = deployment.encoders.details(deployment.model).map(|details| details.context_tokens);
    let tokens = of_embedder.or_else(|| deployment.requests.max_model_len())?;
    Some((deployment.model.to_string(), tokens))
}

fn ledger(deployment: &LocalDeployment) -> Option<Ledger> {
    let has_empty_share = deployment.loaded.share_bytes() == Some(0);
    total_ledger(&deployment.loaded).or(has_empty_share.then(Ledger::default))
}
