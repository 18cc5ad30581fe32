//! The steps that change the default model, aliases, pins, wishes and the residency, and that remove models.

use std::collections::{BTreeMap, BTreeSet};

use super::Step;
use crate::ids::{ModelId, NodeId};
use crate::state::State;
use crate::state::apply::{NAME_BYTES_MAX, at_most};
use crate::state::command::Refusal;
use crate::state::extensions::models::{ModelState, ModelTable};
use crate::state::extensions::{Drain, Extensions, Removed, ResidencyChange, Resident, UpdateRefusal, Wish};

/// Most aliases of all models together.
const ALIASES_MAX: usize = 256;
/// Most removals that wait for absent members; beyond that the oldest is forgotten. One takes at most 140 KiB of a snapshot.
const REMOVED_MAX: usize = 64;

/// The log's table, made from the single-model rules if there is none yet. `None` if no model is registered.
fn table<'a>(state: &State, extensions: &'a mut Extensions) -> Option<&'a mut ModelTable> {
    if extensions.table.is_none() {
        let (default, loaded) = (extensions.default_model(state)?, extensions.residency(state));
        let (unloaded_at, others) = Default::default();
        extensions.table = Some(ModelTable { default, original: default, loaded, unloaded_at, others });
    }
    extensions.table.as_mut()
}

/// Runs `step` with `model`'s placement and settings in place of the default model's.
pub(super) fn scoped<T, E: From<Refusal>>(
    state: &mut State,
    extensions: &mut Extensions,
    model: ModelId,
    step: impl FnOnce(&mut State, &mut Extensions) -> Result<T, E>,
) -> Result<T, E> {
    state.models.get(&model).ok_or(Refusal::UnknownModel(model))?;
    if extensions.default_model(state) == Some(model) {
        return step(state, extensions);
    }
    let had_table = extensions.table.is_some();
    let mut own = table(state, extensions).and_then(|table| table.others.remove(&model)).unwrap_or_default();
    own.swap(state, extensions);
    let result = step(state, extensions);
    own.swap(state, extensions);
    keep(extensions, model, own);
    extensions.table.take_if(|_| result.is_err() && !had_table);
    result
}

/// Stores the data of a model that is not the default.
fn keep(extensions: &mut Extensions, model: ModelId, own: ModelState) {
    if let Some(table) = extensions.table.as_mut().filter(|_| own != ModelState::default()) {
        table.others.insert(model, own);
    }
}

/// Whether the log says that `model` is not loaded. A log without a table never does.
pub(super) fn is_unloaded(extensions: &Extensions, model: ModelId) -> bool {
    extensions.table.as_ref().is_some_and(|table| !table.loaded.contains_key(&model))
}

/// Refuses a model that is not registered, or is about to be removed.
fn check_stays(state: &State, extensions: &Extensions, model: ModelId) -> Step {
    let registered = state.models.get(&model).ok_or(Refusal::UnknownModel(model))?;
    match extensions.wishes.get(&model) {
        Some(Wish::Remove) => Err(UpdateRefusal::BeingRemoved(registered.name.clone())),
        _ => Ok(()),
    }
}

/// Refuses a model's name that is an alias.
pub(super) fn check_name(state: &State, extensions: &Extensions, id: ModelId, name: &str) -> Result<(), Refusal> {
    match extensions.aliases.get(name) {
        Some(other) if !state.models.contains_key(&id) => Err(Refusal::NameTaken { name: name.into(), id: *other }),
        _ => Ok(()),
    }
}

/// Runs `register`, keeping the default, and leaves it to the planner whether a further model is loaded.
pub(super) fn add(
    state: &mut State,
    extensions: &mut Extensions,
    id: ModelId,
    register: impl FnOnce(&mut State, &mut Extensions) -> Step,
) -> Step {
    if state.models.contains_key(&id) {
        check_stays(state, extensions, id)?;
        return register(state, extensions);
    }
    let had_table = extensions.table.is_some();
    table(state, extensions);
    register(state, extensions).inspect_err(|_| drop(extensions.table.take_if(|_| !had_table)))?;
    if extensions.table.is_some() {
        extensions.wishes.insert(id, Wish::Added);
        extensions.revision += 1;
    }
    Ok(())
}

pub(super) fn set_default(state: &mut State, extensions: &mut Extensions, model: ModelId) -> Step {
    check_stays(state, extensions, model)?;
    if extensions.default_model(state) != Some(model) {
        make_default(state, extensions, model);
        extensions.revision += 1;
    }
    Ok(())
}

fn make_default(state: &mut State, extensions: &mut Extensions, model: ModelId) {
    let Some(table) = table(state, extensions) else { return };
    let previous = std::mem::replace(&mut table.default, model);
    let mut own = table.others.remove(&model).unwrap_or_default();
    own.swap(state, extensions);
    keep(extensions, previous, own);
}

pub(super) fn alias(state: &State, extensions: &mut Extensions, name: &str, model: Option<ModelId>) -> Step {
    let Some(model) = model else {
        extensions.aliases.remove(name);
        return Ok(());
    };
    at_most("bytes of the alias", name.len(), NAME_BYTES_MAX)?;
    check_stays(state, extensions, model)?;
    let invalid = |why: &str| Err(UpdateRefusal::InvalidAlias { name: name.into(), why: why.into() });
    if name.is_empty() {
        return invalid("it is empty");
    }
    if name.chars().any(|c| c.is_whitespace() || c.is_control()) {
        return invalid("it contains whitespace or a control character");
    }
    if name.parse::<ModelId>().is_ok() {
        return invalid("it has the form of a model id");
    }
    if state.model(name).is_some() {
        return invalid("it is the name of a model");
    }
    at_most("aliases", extensions.aliases.len() + usize::from(!extensions.aliases.contains_key(name)), ALIASES_MAX)?;
    extensions.aliases.insert(name.into(), model);
    Ok(())
}

pub(super) fn pin(state: &State, extensions: &mut Extensions, model: ModelId, pinned: bool) -> Step {
    check_stays(state, extensions, model)?;
    let is_changed = if pinned { extensions.pinned.insert(model) } else { extensions.pinned.remove(&model) };
    if pinned && extensions.wishes.get(&model) == Some(&Wish::Unload) {
        extensions.wishes.remove(&model);
    }
    extensions.revision += u64::from(is_changed);
    Ok(())
}

pub(super) fn wish(state: &State, extensions: &mut Extensions, model: ModelId, wish: Wish) -> Step {
    match check_stays(state, extensions, model) {
        Err(_) if wish == Wish::Remove => return Ok(()),
        checked => checked?,
    }
    let is_unpinned = matches!(wish, Wish::Unload | Wish::Remove) && extensions.pinned.remove(&model);
    let pending = Some(wish).filter(|wish| !is_met(*wish, extensions.resident(state, model).as_ref()));
    let before = match pending {
        Some(wish) => extensions.wishes.insert(model, wish),
        None => extensions.wishes.remove(&model),
    };
    extensions.revision += u64::from(is_unpinned || before != pending);
    Ok(())
}

fn is_met(wish: Wish, resident: Option<&Resident>) -> bool {
    match wish {
        Wish::Added | Wish::Load => resident.is_some_and(|resident| resident.drain.is_none()),
        Wish::Unload => resident.is_none(),
        Wish::Remove => false,
    }
}

fn check_change(state: &State, extensions: &Extensions, change: &ResidencyChange) -> Step {
    let ResidencyChange { expect, loaded, draining, remove, .. } = change;
    if *expect != extensions.revision {
        return Err(UpdateRefusal::StaleResidency { expected: *expect, actual: extensions.revision });
    }
    if let Some(unknown) = loaded.keys().chain(draining).chain(remove).find(|id| !state.models.contains_key(id)) {
        return Err(Refusal::UnknownModel(*unknown).into());
    }
    let before = extensions.residency(state);
    for (id, model) in &state.models {
        let (was, is_loaded) = (before.get(id), loaded.contains_key(id));
        let is_unloaded = was.is_some() && !is_loaded;
        let is_to_remove = extensions.wishes.get(id) == Some(&Wish::Remove);
        let faults = [
            (is_unloaded && was.is_some_and(|was| was.drain.is_none()), "is unloaded without a drain"),
            (extensions.pinned.contains(id) && (is_unloaded || draining.contains(id)), "is pinned"),
            (loaded.len() > 1 && loaded.get(id) == Some(&None), "has whole budgets beside another model"),
            (draining.contains(id) && !is_loaded, "drains but is not loaded"),
            (remove.contains(id) && is_loaded, "is removed but stays loaded"),
            (remove.contains(id) && !is_to_remove, "is removed without a request"),
            (is_to_remove && is_loaded && was.is_none(), "is loaded while it is being removed"),
        ];
        if let Some((_, fault)) = faults.iter().find(|(applies, _)| *applies) {
            return Err(UpdateRefusal::Residency(format!("{} {fault}", model.name)));
        }
    }
    Ok(())
}

pub(super) fn reside(state: &mut State, extensions: &mut Extensions, change: &ResidencyChange) -> Step {
    check_change(state, extensions, change)?;
    let Some(before) = table(state, extensions).map(|table| std::mem::take(&mut table.loaded)) else { return Ok(()) };
    extensions.revision += 1;
    let mut loaded = BTreeMap::new();
    for (id, shares) in &change.loaded {
        let mut resident = before.get(id).cloned().unwrap_or_else(|| {
            extensions.loads += 1;
            Resident::new(extensions.loads, None)
        });
        resident.shares.clone_from(shares);
        resident.shares.iter_mut().for_each(|shares| shares.retain(|node, _| state.members.contains_key(node)));
        let started = || Drain { number: extensions.revision, drained: BTreeSet::new() };
        resident.drain = change.draining.contains(id).then(|| resident.drain.take().unwrap_or_else(started));
        loaded.insert(*id, resident);
    }
    for id in before.keys().chain(loaded.keys()).filter(|id| before.contains_key(id) != loaded.contains_key(id)) {
        scoped(state, extensions, *id, |state, extensions| {
            restart(state, extensions, *id);
            Step::Ok(())
        })?;
    }
    extensions
        .wishes
        .retain(|id, wish| *wish == Wish::Remove || !(change.dismiss.contains(id) || is_met(*wish, loaded.get(id))));
    if let Some(table) = &mut extensions.table {
        table
            .unloaded_at
            .extend(before.keys().filter(|id| !loaded.contains_key(id)).map(|id| (*id, extensions.revision)));
        table.loaded = loaded;
    }
    change.remove.iter().for_each(|id| remove(state, extensions, *id));
    Ok(())
}

/// Forgets what nodes have reported of a model that is loaded or unloaded. The new epoch outdates reports still on their way.
fn restart(state: &mut State, extensions: &mut Extensions, model: ModelId) {
    if let Some(placement) = &mut state.placement {
        placement.epoch = placement.epoch.next();
        placement.trunk_ready.clear();
        placement.replicas.values_mut().flatten().for_each(|(_, replica)| replica.ready = None);
    }
    if let Some(deployment) = extensions.deployments.get_mut(&model) {
        deployment.running.clear();
        deployment.pending = None;
    }
}

fn remove(state: &mut State, extensions: &mut Extensions, id: ModelId) {
    let Some(model) = state.models.remove(&id) else { return };
    if extensions.default_model(state) == Some(id) {
        let is_going = |id| extensions.wishes.get(id) == Some(&Wish::Remove);
        let next = state.models.iter().min_by_key(|(id, m)| (is_going(*id), is_unloaded(extensions, **id), &m.name));
        match next {
            Some((next, _)) => make_default(state, extensions, *next),
            None => {
                // The next model is loaded by its registration, under a load number of its own.
                ModelState::default().swap(state, extensions);
                extensions.table = None;
                extensions.loads += 1;
            }
        }
    }
    if let Some(table) = &mut extensions.table {
        table.others.remove(&id);
        table.unloaded_at.remove(&id);
    }
    extensions.routing.remove(&id);
    extensions.routing_checkpoints.remove(&id);
    extensions.details.remove(&id);
    extensions.wishes.remove(&id);
    extensions.aliases.retain(|_, model| *model != id);
    let adapters = extensions.deployments.remove(&id).unwrap_or_default().adapters;
    let removed = Removed {
        number: extensions.revision,
        name: model.name,
        manifest_bytes: model.manifest_bytes,
        adapters: adapters.values().flatten().map(|version| version.manifest).collect(),
        freed: BTreeSet::new(),
    };
    extensions.removed.insert(id, removed);
    let oldest = extensions.removed.iter().min_by_key(|(_, removed)| removed.number).map(|(id, _)| *id);
    if let Some(oldest) = oldest.filter(|_| extensions.removed.len() > REMOVED_MAX) {
        extensions.removed.remove(&oldest);
    }
}

pub(super) fn drained(state: &State, extensions: &mut Extensions, model: ModelId, node: NodeId, number: u64) {
    let drain = extensions.table.as_mut().and_then(|table| table.loaded.get_mut(&model)?.drain.as_mut());
    if let Some(drain) = drain.filter(|drain| drain.number == number && state.members.contains_key(&node)) {
        drain.drained.insert(node);
    }
}

pub(super) fn freed(state: &State, extensions: &mut Extensions, model: ModelId, node: NodeId, number: u64) {
    let removed = extensions.removed.get_mut(&model);
    if let Some(removed) = removed.filter(|removed| removed.number == number && state.members.contains_key(&node)) {
        removed.freed.insert(node);
    }
}

/// Drops the removals that every member has carried out, and those of models that are registered again. After a recovery,
/// members of the former mesh may still come back with the model on disk.
pub(super) fn close_removals(state: &State, extensions: &mut Extensions) {
    let is_anyone_expected = state.former.iter().any(|former| !former.members.is_empty());
    extensions.removed.retain(|id, removed| {
        !state.models.contains_key(id) && (is_anyone_expected || state.members.keys().any(|node| removed.awaits(*node)))
    });
}

#[cfg(test)]
mod tests;
