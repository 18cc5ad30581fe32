//! The reply to `coel show`: what a registered model is, and which members hold it.

use coel_api::service::ModelDetails;
use coel_api::service::encoders::capabilities;
use coel_model::text::chat::sources::USER_TEMPLATE;
use coel_store::{MeshState, ModelId, NodeId, NodeLabels};
use serde::{Deserialize, Serialize};

use crate::catalog::encoders::owner;
use crate::catalog::inventory::parts::ModelPart;
use crate::catalog::inventory::replicas::Contents;
use crate::catalog::inventory::succession::LocalPlace;
use crate::deployment::{LocalDeployment, ModelSummary};
use crate::mesh::MeshView;

/// A model's entry in `coel ls`, and more. The facts from its files are absent until this node has fetched them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Description {
    #[serde(flatten)]
    pub summary: ModelSummary,
    /// The location that it was pulled or imported from.
    pub source: Option<String>,
    pub family: Option<String>,
    pub parameters: Option<u64>,
    pub weight_type: Option<String>,
    /// The longest request that the mesh takes now.
    pub context_tokens: Option<usize>,
    /// The longest context that the model supports.
    pub context_limit: Option<usize>,
    pub capabilities: Vec<String>,
    /// Whether a member has replaced the checkpoint's chat template.
    pub custom_template: bool,
    pub holders: Vec<Holder>,
}

/// A member with weights of the model on its disk.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub node_id: NodeId,
    pub name: String,
    pub up: bool,
    /// The number of parts that it has at any precision. `None` if its list is too long to gossip.
    pub parts: Option<usize>,
    pub parts_total: usize,
}

impl Description {
    pub(super) fn of(deployment: &LocalDeployment) -> Self {
        let id = deployment.model;
        let meta = deployment.view.model_meta(id);
        let of_embedder = deployment.encoders.details(id);
        let embedder_tokens = of_embedder.as_ref().map(|details| details.context_tokens);
        let details =
            of_embedder.or_else(|| meta.as_ref().map(|meta| ModelDetails::new(meta.sizes.spec(), &meta.text)));
        Self {
            context_tokens: embedder_tokens.or_else(|| deployment.requests.max_model_len()),
            holders: holders(id, &deployment.view),
            ..Self::of_record(&deployment.view.mesh(), id, deployment.summary(), details)
        }
    }

    /// The facts that need no running node.
    pub(super) fn of_record(
        state: &MeshState,
        id: ModelId,
        summary: ModelSummary,
        details: Option<ModelDetails>,
    ) -> Self {
        let pinned = state.registration(id).and_then(|model| model.source.clone());
        let provenance = state.record(id).details.provenance.as_ref();
        let place = provenance.map(|provenance| with_label(&provenance.place, &state.labels()));
        let abilities = capabilities(summary.kind, &details.clone().unwrap_or_default());
        Self {
            source: pinned.or(place),
            family: details.as_ref().map(|details| details.family.clone()),
            parameters: details.as_ref().map(|details| details.parameters),
            weight_type: summary.source_type.clone().or_else(|| Some(details.as_ref()?.weight_type.clone())),
            context_tokens: None,
            context_limit: details.as_ref().map(|details| details.context_tokens),
            capabilities: abilities.into_iter().map(Into::into).collect(),
            custom_template: state.record(id).details.files.get(USER_TEMPLATE).is_some_and(|text| !text.is_empty()),
            holders: Vec::new(),
            summary,
        }
    }
}

/// Rewrites the place of an import, `node ID: PATH`, with the member's label.
fn with_label(place: &str, labels: &NodeLabels) -> String {
    match LocalPlace::parse(place) {
        Some(LocalPlace { node, path }) => format!("{path} on {}", labels.of(node)),
        None => place.to_owned(),
    }
}

fn holders(id: ModelId, view: &MeshView) -> Vec<Holder> {
    let census = view.census();
    let state = view.mesh();
    // The census lists an embedding model under another id.
    let is_model = |listed: ModelId| listed == id || (state.is_embedder(id) && owner(&state, listed).0 == id);
    let Some(stored) = census.facts.models.iter().find(|stored| is_model(stored.id)) else { return Vec::new() };
    let weights = ModelPart::weights(&stored.manifest);
    let labels = state.labels();
    let each = census.facts.disks.iter().filter_map(|(&node_id, disk)| {
        let contents = disk.models.get(&stored.id)?;
        let held = weights.iter().filter(|part| part.blobs.iter().any(|(slice, _)| contents.has(part, *slice)));
        let parts = (*contents != Contents::Unlisted).then(|| held.count());
        Some(Holder { node_id, name: labels.of(node_id), up: disk.is_up, parts, parts_total: weights.len() })
    });
    each.filter(|holder| holder.parts != Some(0)).collect()
}
