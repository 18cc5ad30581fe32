//! The layout of snapshot formats 1 to 5, in which a model's data is spread over the state, the extensions and several
//! maps within them.

use crate::ids::{ExpertId, MeshId, ModelId, NodeId, TokenHash};
use crate::precision::{Bounds, Precision, Preference};
use crate::state::extensions::{Cause, Deployment, Move, Removed, Resident, Split, Wish};
use crate::state::mesh::{MeshSettings, MeshState, ModelRecord, PrecisionSettings};
use crate::state::{Applied, FormerMesh, Invite, Member, Model, ModelDetails, Placement};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The state in a snapshot. The placement and the precision settings belong to the default model.
#[derive(Deserialize)]
#[cfg_attr(test, derive(Debug, PartialEq, serde::Serialize))]
pub(crate) struct StoredState {
    pub mesh: MeshId,
    pub members: BTreeMap<NodeId, Member>,
    pub next_node_id: u64,
    pub invites: BTreeMap<TokenHash, Invite>,
    pub models: BTreeMap<ModelId, Model>,
    pub placement: Option<Placement>,
    pub precisions: Bounds,
    #[serde(default)]
    pub preference: Preference,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub preferred: BTreeMap<ExpertId, Precision>,
    #[serde(default)]
    pub applied: Applied,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<FormerMesh>,
}

/// The extensions in a snapshot, present from format 3 on. `frozen` and `moves` belong to the default model.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(Debug, PartialEq, serde::Serialize))]
#[serde(default)]
pub(crate) struct StoredExtensions {
    pub replicas: Option<u8>,
    pub frozen: Option<(ModelId, BTreeMap<ExpertId, Precision>)>,
    pub routing: BTreeMap<ModelId, Vec<Vec<u32>>>,
    pub routing_checkpoints: BTreeMap<ModelId, Vec<Vec<u32>>>,
    pub details: BTreeMap<ModelId, ModelDetails>,
    pub moves: VecDeque<Move>,
    pub move_totals: BTreeMap<Cause, u64>,
    pub split: Split,
    pub deployments: BTreeMap<ModelId, Deployment>,
    pub aliases: BTreeMap<String, ModelId>,
    pub pinned: BTreeSet<ModelId>,
    pub wishes: BTreeMap<ModelId, Wish>,
    pub removed: BTreeMap<ModelId, Removed>,
    pub revision: u64,
    pub loads: u64,
    pub table: Option<StoredTable>,
}

/// Present in format 5 once the log has entered its multi-model phase.
#[derive(Deserialize)]
#[cfg_attr(test, derive(Debug, PartialEq, serde::Serialize))]
pub(crate) struct StoredTable {
    pub default: ModelId,
    /// [`MeshState::implied`].
    pub original: ModelId,
    pub loaded: BTreeMap<ModelId, Resident>,
    pub unloaded_at: BTreeMap<ModelId, u64>,
    /// The data of the models other than the default model. A model is omitted if all its values are the defaults.
    pub others: BTreeMap<ModelId, StoredModel>,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(Debug, PartialEq, serde::Serialize))]
pub(crate) struct StoredModel {
    pub placement: Option<Placement>,
    pub precisions: Bounds,
    pub preference: Preference,
    pub preferred: BTreeMap<ExpertId, Precision>,
    pub frozen: Option<(ModelId, BTreeMap<ExpertId, Precision>)>,
    pub moves: VecDeque<Move>,
}

impl StoredModel {
    fn into_record(self, id: Option<ModelId>) -> ModelRecord {
        let Self { placement, precisions: bounds, preference, preferred, frozen, moves } = self;
        let frozen = frozen.filter(|(of, _)| Some(*of) == id).map(|(_, frozen)| frozen);
        let precision = PrecisionSettings { bounds, preference, preferred, frozen };
        ModelRecord { placement, precision, moves, ..ModelRecord::default() }
    }
}

/// Gathers each model's data into its record.
pub(crate) fn upgrade(state: StoredState, mut extensions: StoredExtensions) -> MeshState {
    let StoredState { models, placement, precisions, preference, preferred, .. } = state;
    let (default, implied, mut loaded, unloaded_at, mut others) = match extensions.table {
        Some(table) => (Some(table.default), Some(table.original), table.loaded, table.unloaded_at, table.others),
        // Before the multi-model phase, only the default model is loaded.
        None => {
            let default = placement.as_ref().map(|placed| placed.model).or(models.keys().next().copied());
            let loaded = default.map(|id| (id, Resident::new(extensions.loads, None))).into_iter().collect();
            (default, None, loaded, BTreeMap::new(), BTreeMap::new())
        }
    };
    let StoredExtensions { frozen, moves, .. } = extensions;
    // The top-level data goes to the default model, or to the template if that model is not registered.
    let mut top_level = Some(StoredModel { placement, precisions, preference, preferred, frozen, moves });
    let record = |(id, model): (ModelId, Model)| {
        let stored = if default == Some(id) { top_level.take() } else { others.remove(&id) };
        let record = ModelRecord {
            registration: Arc::new(model),
            details: Arc::new(extensions.details.remove(&id).unwrap_or_default()),
            routing: extensions.routing.remove(&id).map(Arc::new),
            routing_checkpoint: extensions.routing_checkpoints.remove(&id).map(Arc::new),
            deployment: extensions.deployments.remove(&id).unwrap_or_default(),
            resident: loaded.remove(&id),
            unloaded_at: unloaded_at.get(&id).copied().unwrap_or(0),
            pinned: extensions.pinned.contains(&id),
            wish: extensions.wishes.remove(&id),
            ..stored.unwrap_or_default().into_record(Some(id))
        };
        (id, Arc::new(record))
    };
    MeshState {
        mesh: state.mesh,
        applied: state.applied,
        members: state.members,
        next_node_id: state.next_node_id,
        invites: state.invites,
        access: Arc::default(),
        former: state.former,
        settings: MeshSettings { replicas: extensions.replicas, split: extensions.split },
        default: default.filter(|id| models.contains_key(id)),
        models: models.into_iter().map(record).collect(),
        aliases: extensions.aliases,
        removed: extensions.removed,
        tombstones: Arc::default(),
        move_totals: extensions.move_totals,
        revision: extensions.revision,
        loads: extensions.loads,
        template: Arc::new(top_level.unwrap_or_default().into_record(default)),
        implied,
    }
}

/// The inverse of [`upgrade`]: `mesh` as a snapshot of format 5 holds it.
#[cfg(test)]
pub(crate) fn downgrade(mesh: &MeshState) -> (StoredState, StoredExtensions) {
    fn each<T>(mesh: &MeshState, part: impl Fn(ModelId, &ModelRecord) -> Option<T>) -> BTreeMap<ModelId, T> {
        mesh.models.iter().filter_map(|(id, record)| Some((*id, part(*id, record)?))).collect()
    }
    let stored = |id: Option<ModelId>, record: &ModelRecord| {
        let PrecisionSettings { bounds: precisions, preference, preferred, frozen } = record.precision.clone();
        let (placement, moves) = (record.placement.clone(), record.moves.clone());
        StoredModel { placement, precisions, preference, preferred, frozen: id.zip(frozen), moves }
    };
    let table = mesh.default.zip(mesh.implied).map(|(default, original)| StoredTable {
        default,
        original,
        loaded: mesh.residency(),
        unloaded_at: each(mesh, |_, record| (record.unloaded_at > 0).then_some(record.unloaded_at)),
        others: each(mesh, |id, record| {
            Some(stored(Some(id), record)).filter(|other| id != default && *other != StoredModel::default())
        }),
    });
    let StoredModel { placement, precisions, preference, preferred, frozen, moves } =
        stored(mesh.default, mesh.default_record());
    let state = StoredState {
        mesh: mesh.mesh,
        members: mesh.members.clone(),
        next_node_id: mesh.next_node_id,
        invites: mesh.invites.clone(),
        models: each(mesh, |_, record| Some(Model::clone(&record.registration))),
        placement,
        precisions,
        preference,
        preferred,
        applied: mesh.applied,
        former: mesh.former.clone(),
    };
    let extensions = StoredExtensions {
        replicas: mesh.settings.replicas,
        frozen,
        routing: each(mesh, |_, record| record.routing.as_deref().cloned()),
        routing_checkpoints: each(mesh, |_, record| record.routing_checkpoint.as_deref().cloned()),
        details: each(mesh, |_, record| (!record.details.is_empty()).then(|| ModelDetails::clone(&record.details))),
        moves,
        move_totals: mesh.move_totals.clone(),
        split: mesh.settings.split,
        deployments: each(mesh, |_, record| Some(record.deployment.clone()).filter(|it| *it != Deployment::default())),
        aliases: mesh.aliases.clone(),
        pinned: mesh.models.iter().filter(|(_, record)| record.pinned).map(|(id, _)| *id).collect(),
        wishes: each(mesh, |_, record| record.wish),
        removed: mesh.removed.clone(),
        revision: mesh.revision,
        loads: mesh.loads,
        table,
    };
    (state, extensions)
}
