//! Applies the updates that set the default model, pin, load, unload and remove models.

use super::Step;
use super::deployment::drop_reports;
use crate::ids::{ModelId, NodeId};
use crate::state::Member;
use crate::state::command::Refusal;
use crate::state::extensions::{Drain, Removed, ResidencyChange, Resident, UpdateRefusal, Wish};
use crate::state::mesh::{MeshState, ModelRecord};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of removals that wait for absent members; beyond that, the oldest keeps only its tombstone. Each
/// adds at most 140 KiB to a snapshot.
pub(super) const REMOVED_MAX: usize = 64;

/// The record of a model that is registered, and is not about to be removed.
pub(super) fn staying(state: &mut MeshState, id: ModelId) -> Step<&mut Arc<ModelRecord>> {
    let record = state.models.get_mut(&id).ok_or(Refusal::UnknownModel(id))?;
    match record.wish {
        Some(Wish::Remove) => Err(UpdateRefusal::BeingRemoved(record.registration.name.clone())),
        _ => Ok(record),
    }
}

pub(super) fn set_default(state: &mut MeshState, id: ModelId) -> Step<()> {
    staying(state, id)?;
    if state.default != Some(id) {
        state.default = Some(id);
        state.revision += 1;
    }
    Ok(())
}

pub(super) fn pin(state: &mut MeshState, id: ModelId, pinned: bool) -> Step<()> {
    let record = Arc::make_mut(staying(state, id)?);
    if pinned && record.wish == Some(Wish::Unload) {
        record.wish = None;
    }
    if record.pinned != pinned {
        record.pinned = pinned;
        state.revision += 1;
    }
    Ok(())
}

pub(super) fn wish(state: &mut MeshState, id: ModelId, wish: Wish) -> Step<()> {
    if wish == Wish::Remove && state.is_embedder(id) {
        state.revision += 1;
        remove(state, id);
        return Ok(());
    }
    state.check_chat_model(id)?;
    let record = match staying(state, id) {
        Ok(record) => Arc::make_mut(record),
        // The model is already gone, or is being removed.
        Err(_) if wish == Wish::Remove => return Ok(()),
        Err(refusal) => return Err(refusal),
    };
    let unpins = record.pinned && matches!(wish, Wish::Unload | Wish::Remove);
    if unpins {
        record.pinned = false;
    }
    let pending = if is_met(wish, record.resident.as_ref()) { None } else { Some(wish) };
    let is_changed = unpins || record.wish != pending;
    record.wish = pending;
    if is_changed {
        state.revision += 1;
    }
    Ok(())
}

fn is_met(wish: Wish, resident: Option<&Resident>) -> bool {
    match wish {
        Wish::Added | Wish::Load => resident.is_some_and(|resident| resident.drain.is_none()),
        Wish::Unload => resident.is_none(),
        Wish::Remove => false,
    }
}

fn check_change(state: &MeshState, change: &ResidencyChange) -> Step<()> {
    let ResidencyChange { expect, loaded, draining, remove, .. } = change;
    if *expect != state.revision {
        return Err(UpdateRefusal::StaleResidency { expected: *expect, actual: state.revision });
    }
    if let Some(unknown) = loaded.keys().chain(draining).chain(remove).find(|id| !state.models.contains_key(id)) {
        return Err(Refusal::UnknownModel(*unknown).into());
    }
    for (id, record) in &state.models {
        let was = record.resident.as_ref();
        let is_loaded_after = loaded.contains_key(id);
        let unloads = was.is_some() && !is_loaded_after;
        let is_to_remove = record.wish == Some(Wish::Remove);
        let faults = [
            (unloads && was.is_some_and(|was| was.drain.is_none()), "is unloaded without a drain"),
            (record.pinned && (unloads || draining.contains(id)), "is pinned"),
            (loaded.len() > 1 && loaded.get(id) == Some(&None), "has whole budgets beside another model"),
            (draining.contains(id) && !is_loaded_after, "drains but is not loaded"),
            (remove.contains(id) && is_loaded_after, "is removed but stays loaded"),
            (remove.contains(id) && !is_to_remove, "is removed without a request"),
            (is_to_remove && is_loaded_after && was.is_none(), "is loaded while it is being removed"),
        ];
        if let Some((_, fault)) = faults.iter().find(|(applies, _)| *applies) {
            return Err(UpdateRefusal::Residency(format!("{} {fault}", record.registration.name)));
        }
    }
    Ok(())
}

pub(super) fn reside(state: &mut MeshState, change: &ResidencyChange) -> Step<()> {
    check_change(state, change)?;
    if !state.models.is_empty() {
        state.revision += 1;
    }
    for (id, record) in &mut state.models {
        let current = record.resident.as_ref();
        let begins_load = current.is_none() && change.loaded.contains_key(id);
        if begins_load {
            state.loads += 1;
        }
        let resident = next_resident(*id, current, change, &state.members, state.loads, state.revision);
        let wish = match record.wish {
            // A removal cannot be dismissed. Any other wish ends when it is dismissed or met.
            Some(Wish::Remove) => Some(Wish::Remove),
            Some(_) if change.dismiss.contains(id) => None,
            Some(wish) if is_met(wish, resident.as_ref()) => None,
            pending => pending,
        };
        if record.resident == resident && record.wish == wish {
            continue;
        }
        let record = Arc::make_mut(record);
        if record.resident.is_some() != resident.is_some() {
            // The new epoch invalidates reports that are still in flight.
            if let Some(placement) = &mut record.placement {
                placement.epoch = placement.epoch.next();
            }
            drop_reports(record, |_| true);
            if resident.is_none() {
                record.unloaded_at = state.revision;
            }
        }
        record.resident = resident;
        record.wish = wish;
    }
    change.remove.iter().for_each(|id| remove(state, *id));
    Ok(())
}

/// A model's residency after `change`; `None` if it is then not loaded. `load_number` is used only if a load begins,
/// and `drain_number` only if a drain begins.
fn next_resident(
    id: ModelId,
    current: Option<&Resident>,
    change: &ResidencyChange,
    members: &BTreeMap<NodeId, Member>,
    load_number: u64,
    drain_number: u64,
) -> Option<Resident> {
    let shares = change.loaded.get(&id)?;
    let mut resident = current.cloned().unwrap_or(Resident::new(load_number, None));
    resident.shares.clone_from(shares);
    if let Some(shares) = &mut resident.shares {
        shares.retain(|node, _| members.contains_key(node));
    }
    if !change.draining.contains(&id) {
        resident.drain = None;
    } else if resident.drain.is_none() {
        resident.drain = Some(Drain { number: drain_number, drained: BTreeSet::new() });
    }
    Some(resident)
}

pub(super) fn remove(state: &mut MeshState, id: ModelId) {
    // A replaced model is recognized by its placeholder name. It has its tombstone already, unless an earlier release
    // began the replacement.
    let is_replaced = state.record(id).registration.name == super::replacement::placeholder(id);
    let successor = if is_replaced { state.successor(id) } else { None };
    state.add_tombstone(id, successor);
    let Some(record) = state.models.remove(&id) else { return };
    if state.default == Some(id) {
        // Prefer a model that is not being removed, then a loaded one, then the first by name.
        let chat_models = state.models.iter().filter(|(_, next)| next.details.embedder.is_none());
        let next = chat_models.min_by_key(|&(_, next)| {
            (next.wish == Some(Wish::Remove), next.resident.is_none(), &next.registration.name)
        });
        state.default = next.map(|(id, _)| *id);
        // If no model is left, the next registration loads its model implicitly and needs a fresh load number.
        if next.is_none() {
            state.loads += 1;
        }
    }
    state.aliases.retain(|_, model| *model != id);
    let encoder_blobs = record.details.encoder().into_iter().flat_map(|encoder| encoder.blobs());
    let removed = Removed {
        number: state.revision,
        name: record.registration.name.clone(),
        manifest_bytes: record.registration.manifest_bytes,
        adapters: record.deployment.adapters.values().flatten().map(|version| version.manifest).collect(),
        freed: BTreeSet::new(),
        attached: record.details.attached,
        ladder: record.details.ladder.clone(),
        mtp: record.details.mtp.as_ref().map(|blob| blob.id),
        encoder: encoder_blobs.chain(record.details.frame.as_deref()).map(|blob| blob.id).collect(),
    };
    state.removed.insert(id, removed);
    super::ladder::trim_removed(state);
    let oldest = state.removed.iter().min_by_key(|(_, removed)| removed.number).map(|(id, _)| *id);
    if state.removed.len() > REMOVED_MAX
        && let Some(oldest) = oldest
    {
        state.removed.remove(&oldest);
    }
}

pub(super) fn drained(state: &mut MeshState, model: ModelId, node: NodeId, number: u64) {
    let Some(record) = state.models.get_mut(&model) else { return };
    let Some(resident) = &mut Arc::make_mut(record).resident else { return };
    if let Some(drain) = &mut resident.drain
        && drain.number == number
        && state.members.contains_key(&node)
    {
        drain.drained.insert(node);
    }
}

pub(super) fn freed(state: &mut MeshState, model: ModelId, node: NodeId, number: u64) {
    if let Some(removed) = state.removed.get_mut(&model)
        && removed.number == number
        && state.members.contains_key(&node)
    {
        removed.freed.insert(node);
    }
}

/// Drops the removal records that every member has carried out, and those of models that are registered again. While
/// members of a former mesh are still expected to rejoin, completed removals are kept, because those members may return
/// with the model on disk.
pub(super) fn close_removals(state: &mut MeshState) {
    let is_anyone_expected = state.former.iter().any(|former| !former.members.is_empty());
    state.removed.retain(|id, removed| {
        let is_awaited = is_anyone_expected || state.members.keys().any(|node| removed.awaits(*node));
        is_awaited && !state.models.contains_key(id)
    });
}
