//! Conversions between [`MeshState`] and its released views. Writing a view copies only the parts that differ.

use crate::state::legacy::snapshot::{StoredExtensions, StoredModel, StoredState, StoredTable, upgrade};
use crate::state::mesh::{MeshState, ModelRecord, PrecisionSettings};
use crate::{Deployment, ExpertId, Extensions, ModelId, Precision, Replicated, State};
use std::collections::BTreeMap;

/// Moves every field of a view into the stored layout, which has the same fields.
macro_rules! stored {
    ($view:ident: $from:ident => $to:ident { $($field:ident),* }) => {{
        let $from { $($field),* } = $view.clone();
        $to { $($field),* }
    }};
}

/// Builds the replicated value from its released views.
pub fn gather(state: &State, extensions: &Extensions) -> MeshState {
    let state = stored!(state: State => StoredState {
        mesh, members, next_node_id, invites, models, placement, precisions, preference, preferred, applied, former
    });
    let extensions = stored!(extensions: Extensions => StoredExtensions {
        replicas, frozen, routing, routing_checkpoints, details, moves, move_totals, split, deployments, aliases, pinned,
        wishes, removed, revision, loads, table, tombstones, access
    });
    upgrade(state, extensions)
}

/// The views of `mesh`.
pub fn views(mesh: &MeshState) -> Replicated {
    Replicated::of(mesh)
}

impl Replicated {
    pub(crate) fn of(mesh: &MeshState) -> Self {
        let mut state = State::default();
        let mut extensions = Extensions::default();
        write_state(mesh, &mut state);
        write_extensions(mesh, &mut extensions);
        Self::new(state, extensions)
    }
}

fn set<T: Clone + PartialEq>(field: &mut T, value: &T) {
    if field != value {
        field.clone_from(value);
    }
}

/// Fills `map` with the value that `part` selects from each model's record, if any. Unchanged values are reused rather
/// than cloned.
fn set_each<T: Clone + PartialEq>(
    map: &mut BTreeMap<ModelId, T>,
    mesh: &MeshState,
    part: fn(&ModelRecord) -> Option<&T>,
) {
    let mut known = std::mem::take(map);
    map.extend(mesh.models.iter().filter_map(|(id, record)| {
        let value = part(record)?;
        Some((*id, known.remove(id).filter(|known| known == value).unwrap_or_else(|| value.clone())))
    }));
}

fn set_frozen(field: &mut Option<(ModelId, BTreeMap<ExpertId, Precision>)>, id: Option<ModelId>, record: &ModelRecord) {
    let value = id.zip(record.precision.frozen.as_ref());
    if field.as_ref().map(|(id, frozen)| (*id, frozen)) != value {
        *field = value.map(|(id, frozen)| (id, frozen.clone()));
    }
}

pub(super) fn write_state(mesh: &MeshState, view: &mut State) {
    let ModelRecord { placement, precision, .. } = mesh.default_record();
    (view.mesh, view.applied, view.next_node_id) = (mesh.mesh, mesh.applied, mesh.next_node_id);
    (view.precisions, view.preference) = (precision.bounds, precision.preference);
    set(&mut view.members, &mesh.members);
    set(&mut view.invites, &mesh.invites);
    set(&mut view.former, &mesh.former);
    set(&mut view.placement, placement);
    set(&mut view.preferred, &precision.preferred);
    set_each(&mut view.models, mesh, |record| Some(&*record.registration));
}

pub(super) fn write_extensions(mesh: &MeshState, view: &mut Extensions) {
    let own = mesh.default_record();
    (view.replicas, view.split) = (mesh.settings.replicas, mesh.settings.split);
    (view.revision, view.loads) = (mesh.revision, mesh.loads);
    set(&mut view.aliases, &mesh.aliases);
    set(&mut view.removed, &mesh.removed);
    set(&mut view.tombstones, &mesh.tombstones);
    set(&mut view.access, &mesh.access);
    set(&mut view.move_totals, &mesh.move_totals);
    set(&mut view.moves, &own.moves);
    set_frozen(&mut view.frozen, mesh.default.or(own.placement.as_ref().map(|placed| placed.model)), own);
    set_each(&mut view.routing, mesh, |record| record.routing.as_deref());
    set_each(&mut view.routing_checkpoints, mesh, |record| record.routing_checkpoint.as_deref());
    set_each(&mut view.details, mesh, |record| (!record.details.is_empty()).then_some(&*record.details));
    set_each(&mut view.deployments, mesh, |record| Some(&record.deployment).filter(|it| **it != Deployment::default()));
    set_each(&mut view.wishes, mesh, |record| record.wish.as_ref());
    view.pinned = mesh.models.iter().filter(|(_, record)| record.pinned).map(|(id, _)| *id).collect();
    let known = view.table.take().map(|table| table.others).unwrap_or_default();
    view.table = table(mesh, known);
}

fn table(mesh: &MeshState, mut known: BTreeMap<ModelId, StoredModel>) -> Option<StoredTable> {
    let (loaded, unloaded_at, others) = Default::default();
    let mut table = StoredTable { default: mesh.default?, original: mesh.implied?, loaded, unloaded_at, others };
    set_each(&mut table.loaded, mesh, |record| record.resident.as_ref());
    set_each(&mut table.unloaded_at, mesh, |record| (record.unloaded_at > 0).then_some(&record.unloaded_at));
    for (id, record) in mesh.models.iter().filter(|(id, _)| **id != table.default) {
        let PrecisionSettings { bounds: precisions, preference, ref preferred, .. } = record.precision;
        let mut other = StoredModel { precisions, preference, ..known.remove(id).unwrap_or_default() };
        set(&mut other.placement, &record.placement);
        set(&mut other.preferred, preferred);
        set(&mut other.moves, &record.moves);
        set_frozen(&mut other.frozen, Some(*id), record);
        table.others.extend((other != StoredModel::default()).then_some((*id, other)));
    }
    Some(table)
}

/// The `state_hash` field of the status. It is defined as the hash of the released view.
pub fn state_hash(state: &MeshState) -> String {
    let mut view = State::default();
    write_state(state, &mut view);
    let encoded = crate::cbor::to_vec(&view).expect("the state is plain data");
    blake3::hash(&encoded).to_hex().to_string()
}
