//! The context of a `coel weights` task: one node's disk, a model, and the mesh's state.
//!
//! For a stopped node, the state is that of its log at shutdown, and no peer is contacted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use coel_base::system::run_blocking;
use coel_placement::Liveness;
use coel_placement::budget::Offer;
use coel_placement::ids::to_model;
use coel_store::stamps::{Standing, standing};
use coel_store::{
    BlobEntry, BlobId, Blobs, EncoderEntry, ExpertId, Ladder, Manifest, MeshState, ModelId, Nesting, NodeId, PartEntry,
    Placement, Precision, Rung, Slice, Slices,
};
use coel_weights::parts::PartKind;

use super::ToolHandles;
use super::running::Running;
use crate::catalog::blob_users::manifest_of;
use crate::catalog::inventory::copies::Copies;
use crate::catalog::inventory::parts::{Assigned, ModelPart, PartName, slot_of, stored_precision};
use crate::catalog::inventory::ranges::disposable;
use crate::catalog::inventory::share::DiskShare;
use crate::catalog::registry::RegistryError;
use crate::deployment::LocalDeployment;
use crate::deployment::hosting::HeldExperts;
use crate::mesh::membership::data_folder::no_node;
use crate::mesh::membership::names::{MemberError, find_member};
use crate::util::rung_names::RungNames;

/// Something that a task needs and this node lacks.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StockError {
    #[error("{NO_MODEL}")]
    NoModel,
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error("the manifest of '{model}' is no longer on this node")]
    ManifestGone { model: String },
    #[error("{}", no_node(.data))]
    NotRunning { data: PathBuf },
}

/// The weights of one model, or of its tower, on one node. Cloning is cheap.
#[derive(Clone)]
pub struct Stock {
    /// The data folder.
    pub data: PathBuf,
    /// The folder's blob store.
    pub blobs: Arc<Blobs>,
    pub model: ModelId,
    pub manifest: Arc<Manifest>,
    /// This node's copy of the replicated state.
    pub state: Arc<MeshState>,
    /// The node, if the folder belongs to one.
    pub node: Option<NodeId>,
    /// The node's handles, if it is running.
    pub running: Option<Running>,
}

impl Stock {
    /// A running node's weights for one model.
    ///
    /// # Errors
    /// The model has been removed, or its metadata cannot be obtained.
    pub(crate) async fn of(node: &ToolHandles, handles: &LocalDeployment) -> Result<Self, StockError> {
        let view = &handles.view;
        let model = view.id();
        let importer = &node.importer;
        let state = view.mesh();
        let registered = state.registration(model).ok_or(StockError::NoModel)?;
        let sources = view.blob_sources(&state, model, None);
        let details = &state.record(model).details;
        if let Some(entry) = details.encoder() {
            importer.cloud.serve_encoder(entry);
        }
        let (manifest, meta) = match &details.embedder {
            Some(entry) => (Arc::new(entry.manifest()), None),
            None => {
                let meta = importer.registry.obtain(model, registered, &sources).await?;
                (meta.manifest.clone(), Some(meta))
            }
        };
        let running = Running {
            meta,
            view: view.whole().clone(),
            model: view.clone(),
            fetcher: importer.fetcher.clone(),
            parts: node.parts.clone(),
            loaded: handles.loaded.clone(),
            imports: importer.imports.clone(),
            cloud: importer.cloud.clone(),
            complain: node.complain.clone(),
            registry: importer.registry.clone(),
            hosting: None,
            received: Arc::default(),
        };
        Ok(Self {
            data: importer.data.clone(),
            blobs: importer.blobs.clone(),
            model,
            manifest,
            state: state.clone(),
            node: Some(view.node()),
            running: Some(running),
        })
    }

    /// The weights of this chat model's tower.
    pub(super) fn tower(&self) -> Option<Self> {
        let manifest = Arc::new(self.state.record(self.model).details.tower.as_ref()?.manifest());
        let running = self.running.clone().map(|running| Running { meta: None, ..running });
        Some(Self { manifest, running, ..self.clone() })
    }

    /// Named blobs that the model's manifest does not list. Like an encoder, they have no placement.
    pub(super) fn of_blobs(&self, blobs: &[(&str, &BlobEntry)]) -> Self {
        let part = |&(name, blob): &(&str, &BlobEntry)| PartEntry {
            name: name.into(),
            slices: Slices::exact_only(blob.clone()),
        };
        let manifest = Manifest { trunk: blobs.iter().map(part).collect(), ..EncoderEntry::default().manifest() };
        let running = self.running.clone().map(|running| Running { meta: None, ..running });
        Self { manifest: Arc::new(manifest), running, ..self.clone() }
    }

    /// The model's frame and MTP layer, if it has either.
    pub(super) fn extras(&self) -> Option<Self> {
        let details = &self.state.record(self.model).details;
        let named = [("frame", &details.frame), ("mtp", &details.mtp)];
        let blobs = Vec::from_iter(named.into_iter().filter_map(|(name, blob)| Some((name, blob.as_deref()?))));
        (!blobs.is_empty()).then(|| self.of_blobs(&blobs))
    }

    /// Whether these are the weights of a tower or an embedding model, which have no placement and one precision.
    pub(super) fn is_encoder(&self) -> bool {
        self.manifest.architecture == EncoderEntry::PART
    }

    pub(super) fn encoder(&self) -> Option<&Arc<EncoderEntry>> {
        self.state.record(self.model).details.encoder().filter(|_| self.is_encoder())
    }

    /// Rehashes the blobs whose files have changed, and marks the intact ones as verified.
    pub(super) async fn rehash_changed(&self) {
        let blobs = self.blobs.clone();
        let manifest = self.manifest.clone();
        run_blocking(move || {
            let changed = manifest.blobs().filter(|blob| standing(&blobs, &blob.id) == Standing::Changed);
            let intact = Vec::from_iter(changed.filter(|blob| blobs.verify(blob).is_ok()).map(|blob| (blob.id, true)));
            // If this fails, they are hashed again after a restart.
            let _ = blobs.note_checked(&intact);
        })
        .await;
    }

    pub(super) fn ladder(&self) -> Option<&Ladder> {
        self.state.record(self.model).details.ladder.as_deref().filter(|_| !self.is_encoder())
    }

    pub(super) fn rung_names(&self) -> RungNames {
        RungNames::of(&self.ladder().map(Ladder::rungs).unwrap_or_default())
    }

    /// The rung that a slice belongs to. `None` if the model has no ladder, or the part is a plain file.
    pub(super) fn rung(&self, part: &PartName, slice: Slice) -> Option<&Rung> {
        self.ladder().filter(|_| !matches!(part, PartName::File(_)))?.rung(slot_of(slice))
    }

    /// The cloud location of a slice, or of the weights to derive it from.
    pub(super) fn source_of(&self, part: &ModelPart<'_>, slice: Slice) -> Option<&String> {
        match self.rung(&part.name, slice).filter(|_| part.has_rungs()) {
            // The model's own origin is the location of only the rung that it was registered with.
            Some(rung) => rung.location.as_ref().or(self.source().filter(|_| rung.is_registered)),
            None => self.source(),
        }
    }

    /// The ladder ranges that a node may delete even without another copy. `needs` lists the parts that the node must
    /// keep.
    pub(super) fn disposable(&self, needs: &DiskShare) -> BTreeSet<BlobId> {
        disposable(&self.manifest, self.ladder(), needs)
    }

    /// The manifest on disk. For a ladder, it covers only the rung that the model was registered with.
    pub(super) fn stored_manifest(&self) -> Result<Arc<Manifest>, StockError> {
        if Nesting::of(&self.manifest) == Nesting::Nested {
            return Ok(self.manifest.clone());
        }
        let stored = match &self.running {
            Some(running) => running.registry.registered(self.model).map(|file| file.manifest.clone()),
            None => manifest_of(self.model, None, &self.blobs, None),
        };
        stored.ok_or_else(|| StockError::ManifestGone { model: self.model_name() })
    }

    /// The model's encoded manifests: the source manifest, which lists no slices, and the full one. A model imported by
    /// an earlier release has only one.
    pub(super) fn manifests(&self) -> BTreeMap<BlobId, Vec<u8>> {
        let Ok(manifest) = self.stored_manifest() else { return BTreeMap::new() };
        let source = manifest.source().encode().ok().filter(|(_, id)| *id == self.model);
        source.into_iter().chain(manifest.encode()).map(|(bytes, id)| (BlobId(id.0), bytes)).collect()
    }

    /// The model's name, or its id if it is not registered.
    pub(super) fn model_name(&self) -> String {
        self.state.registration(self.model).map_or_else(|| self.model.to_string(), |model| model.name.clone())
    }

    /// The running node.
    ///
    /// # Errors
    /// The node is not running.
    pub(crate) fn running(&self) -> Result<&Running, StockError> {
        self.running.as_ref().ok_or_else(|| StockError::NotRunning { data: self.data.clone() })
    }

    /// The placement of the model.
    pub fn placement(&self) -> Option<&Placement> {
        self.state.placement_of(self.model).filter(|_| !self.is_encoder())
    }

    /// This node's assignment if it runs all layers. A store-only node is assigned the whole model.
    pub fn assigned(&self) -> Assigned {
        let nesting = Nesting::of(&self.manifest);
        let default = stored_precision(&self.manifest);
        if self.running.as_ref().is_some_and(|running| running.model.offer().get().store_only) {
            let has = |blob: &BlobEntry| self.blobs.has(&blob.id);
            // If an expert's exact weights were no longer available, the node stores its Q8 slices instead.
            let stored = |slices: &Slices| match &slices.base {
                Some(base) if nesting.derives() && has(base) && !has(&slices.exact) => Precision::Q8,
                _ => default,
            };
            let experts = self.manifest.experts.iter().map(|(expert, slices)| (*expert, stored(slices))).collect();
            return Assigned { experts, trunk: default };
        }
        let has_trunk_at = |precision: &Precision| {
            let parts = self.manifest.trunk.iter().filter_map(|part| {
                let (nearest, _) = nesting.nearest(&part.slices, *precision);
                nesting.blobs(&part.slices, nearest)
            });
            parts.flatten().all(|(_, blob)| self.blobs.has(&blob.id))
        };
        let offered = self.running.as_ref().and_then(|running| running.model.offer().trunk());
        // A stopped node's trunk precision is not recorded, so infer it from the blobs on disk.
        let trunk = offered.or_else(|| Precision::ALL.into_iter().rev().find(has_trunk_at)).unwrap_or(default);
        Assigned { experts: self.node.map(|node| self.placed(node)).unwrap_or_default(), trunk }
    }

    /// The experts that the placement assigns to `node`.
    pub fn placed(&self, node: NodeId) -> BTreeMap<ExpertId, Precision> {
        let placed = self.placement().into_iter().flat_map(|placement| placement.of(node));
        placed.map(|(expert, replica)| (expert, replica.precision)).collect()
    }

    /// The experts that this node serves now.
    pub fn serves(&self) -> HeldExperts {
        self.running.as_ref().map(|running| (*running.loaded.held()).clone()).unwrap_or_default()
    }

    /// The other members' copies. A stopped node has no offers, and relies on the log alone.
    pub fn copies(&self) -> Copies<'_> {
        let others = match (&self.running, self.encoder()) {
            (Some(running), Some(entry)) => {
                // An encoder has no placement, so each of its holders counts as offering the complete model.
                let complete = Arc::new(Offer { complete_models: vec![self.model], ..Offer::default() });
                running.view.census().holders(entry).into_iter().map(|node| (node, Some(complete.clone()))).collect()
            }
            (Some(running), None) => {
                let members = running.model.plan_facts().members.into_iter();
                let not_down = members.filter(|(_, facts)| facts.liveness != Liveness::Down);
                not_down.map(|(node, facts)| (node, facts.offer)).collect()
            }
            (None, _) => self.state.members.keys().map(|node| (*node, None)).collect(),
        };
        let mut copies = Copies { model: self.model, placement: self.placement(), others };
        if let Some(own) = self.node {
            copies.others.remove(&own);
        }
        copies
    }

    /// The model's cloud origin, if it was pulled.
    pub fn source(&self) -> Option<&String> {
        let registered = self.state.registration(self.model)?;
        match self.encoder() {
            Some(entry) => entry.source.as_ref(),
            None => registered.source.as_ref(),
        }
    }

    /// A member's name, with its id if that is needed to tell it from another.
    pub fn name(&self, node: NodeId) -> String {
        self.state.labels().of(node)
    }

    /// Finds a member by name or id.
    ///
    /// # Errors
    /// No member or several members match.
    pub(crate) fn member(&self, called: &str) -> Result<NodeId, MemberError> {
        find_member(&self.state, called)
    }

    /// The kind and the slices of a part. `None` for a file.
    pub fn slices(&self, part: &PartName) -> Option<(PartKind, &Slices)> {
        slices_of(&self.manifest, part)
    }
}

pub(crate) fn slices_of<'a>(manifest: &'a Manifest, part: &PartName) -> Option<(PartKind, &'a Slices)> {
    match part {
        PartName::File(_) => None,
        PartName::Trunk(name) => {
            let part = manifest.trunk.iter().find(|part| part.name == *name)?;
            Some((PartKind::Trunk { name: name.clone() }, &part.slices))
        }
        PartName::Expert(expert) => Some((PartKind::Expert(to_model(*expert)), manifest.experts.get(expert)?)),
    }
}

pub(crate) const NO_MODEL: &str = "no model is known here; import one with `coel model import DIR`";
