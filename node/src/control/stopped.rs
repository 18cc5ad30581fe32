//! Lists and describes the models in the data folder of a stopped node, as its log last had them.
//!
//! It contacts no peer and reads no weights. The caller holds the folder's lock.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use coel_api::service::ModelDetails;
use coel_model::text::model::TextModel;
use coel_placement::budget::ModelSizes;
use coel_store::{BlobError, Blobs, Log, LogError, Manifest, MeshState, ModelId, NodeId, Recovery, Wish};
use coel_weights::config::ModelSpec;

use super::description::{Description, Holder};
use crate::catalog::blob_users::{disk_bytes, stored_manifest};
use crate::catalog::inventory::parts::ModelPart;
use crate::catalog::registry::text_files;
use crate::catalog::unregistered::{self, Unregistered};
use crate::deployment::encoders::embedder_details;
use crate::deployment::{ModelState, ModelSummary, UnknownModel, resolve_model};

#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Blobs(#[from] BlobError),
}

/// The models of a stopped node.
pub(crate) struct StoppedModels {
    state: MeshState,
    node: NodeId,
    /// The models that were added without a quorum.
    unregistered: BTreeSet<ModelId>,
    blobs: Blobs,
}

impl StoppedModels {
    /// `None` if the folder belongs to no mesh, or its log is still empty.
    pub async fn open(data: &Path) -> Result<Option<Self>, OpenError> {
        if !Log::exists(data) {
            return Ok(None);
        }
        let log = match Recovery::open(data).await {
            Err(LogError::NothingToRecover { .. }) => return Ok(None),
            opened => opened?,
        };
        let node = log.node();
        let mut state = log.into_state().await;
        let mut added = Vec::from_iter(unregistered::ids(data).into_iter().flat_map(|id| Unregistered::read(data, id)));
        added.sort_by_key(|model| model.imported_ms);
        let unregistered = added.iter().map(|model| model.id).filter(|id| !state.models.contains_key(id)).collect();
        for model in &added {
            for update in model.updates(&state) {
                // A running node ignores a refusal too, and reports it in its status.
                let _ = state.apply_update(&update, None);
            }
        }
        Ok(Some(Self { state, node, unregistered, blobs: Blobs::open(data)? }))
    }

    /// Every model, sorted by name.
    pub fn summaries(&self) -> Vec<ModelSummary> {
        let on_disk = disk_bytes(&self.state, &self.blobs, None).unwrap_or_default();
        let summary = |id: &ModelId| ModelSummary { disk_bytes: on_disk.get(id).copied(), ..self.summary(*id) };
        let mut summaries = Vec::from_iter(self.state.models.keys().map(summary));
        summaries.sort_by(|a, b| a.name.cmp(&b.name));
        summaries
    }

    /// Describes the model with this name, id or alias.
    pub fn describe(&self, asked: &str) -> Result<Description, UnknownModel> {
        let id = resolve_model(&self.state, asked).ok_or_else(|| UnknownModel::among(&self.state, asked))?;
        let manifest = self.manifest(id);
        let details = embedder_details(&self.state, id).or_else(|| self.chat_details(id, manifest.as_deref()?));
        let holders = Vec::from_iter(manifest.and_then(|manifest| self.own_copy(&manifest)));
        Ok(Description { holders, ..Description::of_record(&self.state, id, self.summary(id), details) })
    }

    fn summary(&self, id: ModelId) -> ModelSummary {
        let is_removing = self.state.record(id).wish == Some(Wish::Remove);
        ModelSummary {
            state: if is_removing { ModelState::Removing } else { ModelState::Unloaded },
            unregistered: self.unregistered.contains(&id),
            ..ModelSummary::of_record(&self.state, id, self.sizes(id).as_ref())
        }
    }

    fn manifest(&self, id: ModelId) -> Option<Arc<Manifest>> {
        stored_manifest(id, &self.state.record(id).details, &self.blobs)
    }

    fn spec(&self, manifest: &Manifest) -> Option<ModelSpec> {
        let config = manifest.files.iter().find(|file| file.name == "config.json")?;
        ModelSpec::from_bytes(&self.blobs.read_verified(&config.blob).ok()?).ok()
    }

    /// `None` for an embedding model, or if this node lacks the model's files.
    fn sizes(&self, id: ModelId) -> Option<ModelSizes> {
        let record = self.state.record(id);
        let manifest = self.manifest(id).filter(|_| record.details.embedder.is_none())?;
        let sizes = ModelSizes::of(&manifest, record.registration.manifest_bytes, &self.spec(&manifest)?);
        Some(match &record.details.ladder {
            Some(ladder) => sizes.with_rungs(ladder.rungs()),
            None => sizes,
        })
    }

    fn chat_details(&self, id: ModelId, manifest: &Manifest) -> Option<ModelDetails> {
        let spec = self.spec(manifest)?;
        let mut files: BTreeMap<_, _> = text_files(&self.state.record(id).details.files).collect();
        for file in &manifest.files {
            files.insert(file.name.clone(), self.blobs.read_verified(&file.blob).ok()?);
        }
        Some(ModelDetails::new(&spec, &TextModel::load(&spec, &files).ok()?))
    }

    /// This node as a holder, if it has any of the weights. The log does not say what the other disks have.
    fn own_copy(&self, manifest: &Manifest) -> Option<Holder> {
        let weights = ModelPart::weights(manifest);
        let held = weights.iter().filter(|part| part.blobs.iter().any(|(_, blob)| self.blobs.has(&blob.id))).count();
        (held > 0).then(|| Holder {
            node_id: self.node,
            name: self.state.labels().of(self.node),
            up: false,
            parts: Some(held),
            parts_total: weights.len(),
        })
    }
}
