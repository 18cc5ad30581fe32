//! The status document of a node with several models: the selected model's document, plus node-wide figures and a list
//! of all models.

use coel_api::service::ModelInfo;
use coel_model::serve::ledger::Ledger;
use coel_store::ModelId;
use coel_store::internal::state_hash;
use serde::{Deserialize, Serialize};

use super::devices::{sum_ledgers, total_ledger};
use super::{FullStatus, MemoryStatus, ModelState, ModelSummary, StatusView};
use crate::deployment::{Deployment, Deployments};
use crate::mesh::view::progress::{WorkKind, WorkStatus};

/// A model that has been removed from the mesh, but not yet from every disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RemovalStatus {
    /// Its id, in hex.
    pub id: String,
    /// The name that it had.
    pub name: String,
    /// The labels of the members that have not yet deleted its weights.
    pub waiting_for: Vec<String>,
}

impl StatusView {
    /// This view, scoped to one model.
    pub(crate) fn scoped(&self, deployment: &Deployment) -> Self {
        let Deployment { view, loaded, readiness, .. } = deployment;
        Self { view: view.clone(), loaded: loaded.clone(), readiness: readiness.clone(), ..self.clone() }
    }

    /// The document that `coel status` shows for `selected`.
    pub(crate) fn full_for(&self, deployments: &Deployments, selected: &Deployment) -> FullStatus {
        let mut status = self.scoped(selected).full();
        let state = deployments.view().mesh();
        let info = |id: &ModelId| Some(ModelInfo { id: id.to_string(), name: state.registration(*id)?.name.clone() });
        let base = &mut status.base;
        let extra = &mut status.extra;
        let agreed = deployments.view().agreed();
        base.applied = agreed.applied.index;
        base.state_hash = state_hash(&agreed);
        base.models = state.models.keys().filter_map(info).collect();
        base.warnings.extend(selected.draft_mismatch().map(|mismatch| mismatch.to_string()));
        extra.own.gpu_fallbacks = super::GpuFallback::all(deployments);
        base.warnings.extend(extra.own.gpu_fallbacks.iter().map(ToString::to_string));
        extra.selected_model = selected.model.as_ref().and_then(info);
        extra.model_details = deployments.summaries();
        let labels = state.labels();
        for (id, removed) in &state.removed {
            let awaited = state.members.keys().filter(|node| removed.awaits(**node));
            let waiting_for = awaited.map(|node| labels.of(*node)).collect();
            extra.removals.push(RemovalStatus { id: id.to_string(), name: removed.name.clone(), waiting_for });
        }
        // Report the whole node's memory and limits, since the selected model may have only a share of them, or none.
        let all = deployments.all();
        let limits = deployments.granted();
        let offering_all = selected.view.offering_all();
        base.own.memory_bytes = deployments.ledger_bytes();
        base.own.ledger = sum_ledgers(all.iter().filter_map(|one| {
            let ledger = total_ledger(&one.loaded);
            let has_empty_share = one.loaded.share_bytes() == Some(0);
            ledger.or(has_empty_share.then(Ledger::default))
        }));
        extra.context_tokens.extend(all.iter().filter_map(|one| {
            let id = one.model?.to_string();
            let of_embedder = one.encoders.details(one.model?).map(|details| details.context_tokens);
            of_embedder.or_else(|| one.requests.max_model_len(&id)).map(|tokens| (id, tokens))
        }));
        extra.own.adapter_bytes = all.iter().map(|one| one.loaded.adapters().loaded_bytes()).sum();
        extra.own.encoder_bytes = deployments.encoders().held_bytes();
        extra.own.memory = MemoryStatus::of(deployments, &self.metrics);
        base.own.memory_budget_bytes = limits.memory_bytes;
        base.own.host_budget_bytes = limits.host_bytes();
        for node in base.nodes.iter_mut().filter(|node| !offering_all.contains(&node.node_id)) {
            node.memory_budget_bytes = selected.view.budget_of(node.node_id);
        }
        status
    }
}

impl FullStatus {
    /// The model that the document describes. A node of an older release omits `selected_model`, but has only one
    /// model.
    pub(crate) fn selected_model(&self) -> Option<&ModelInfo> {
        let only = self.models.first().filter(|_| self.extra.model_details.is_empty());
        self.extra.selected_model.as_ref().or(self.model.as_ref()).or(only)
    }

    /// Whether the node's log includes its own admission, and therefore the models that the mesh had then.
    pub(crate) fn has_joined(&self) -> bool {
        self.nodes.iter().any(|node| node.node_id == self.node_id)
    }

    /// An import that runs on any member.
    pub(crate) fn any_import(&self) -> Option<&WorkStatus> {
        self.extra.progress.iter().find(|work| work.kind == WorkKind::Import)
    }

    /// The selected model's entry in the list of models.
    pub(crate) fn selected_summary(&self) -> Option<&ModelSummary> {
        let selected = self.selected_model()?;
        self.extra.model_details.iter().find(|model| model.id == selected.id)
    }

    /// Summaries of all models. A node of an older release sends none, so a summary of its only model is built from the
    /// other fields.
    pub(crate) fn model_list(&self) -> Vec<ModelSummary> {
        let Some(only) = self.selected_model().filter(|_| self.extra.selected_model.is_none()) else {
            return self.extra.model_details.clone();
        };
        vec![ModelSummary {
            id: only.id.clone(),
            name: only.name.clone(),
            default: true,
            state: if self.readiness.ready { ModelState::Loaded } else { ModelState::Loading },
            source_type: self.extra.placement.source_type.clone(),
            ..ModelSummary::default()
        }]
    }
}
