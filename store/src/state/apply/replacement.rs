//! The step that replaces a registered model with a new version of it.

use super::Step;
use super::deployment::drop_reports;
use super::registration::{alias, same_shape};
use super::residency::{pin, staying};
use crate::ids::ModelId;
use crate::state::attachments::Provenance;
use crate::state::extensions::Wish;
use crate::state::mesh::{MeshState, ModelRecord};
use crate::state::mirrors::Mirror;
use crate::state::{ModelDetails, Placement};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Copies the user's settings from `old_id` to `new`. The old model keeps its adapters until it is removed,
/// because its running requests may use them.
pub(super) fn hand_over(state: &mut MeshState, old_id: ModelId, id: ModelId, new: &mut ModelRecord) {
    let Some(old) = state.models.get(&old_id) else { return };
    new.wish = match old.wish {
        Some(Wish::Unload) => None,
        None if old.resident.is_some() => Some(Wish::Load),
        wish => wish,
    };
    new.pinned = old.pinned;
    new.deployment.adapters.clone_from(&old.deployment.adapters);
    new.deployment.context_floor = old.deployment.context_floor;
    new.precision.preference = old.precision.preference;
    let rung_names = |details: &ModelDetails| Vec::from_iter(details.rungs().iter().map(|(_, rung)| rung.name.clone()));
    // Precision bounds name slots, which mean the same only if both versions have the same rungs.
    if rung_names(&old.details) == rung_names(&new.details) {
        new.precision.bounds = old.precision.bounds;
        let loses_slices = old.details.attached.is_some() && new.details.attached.is_none();
        if same_shape(&old.registration.popularity, &new.registration.popularity) && !loses_slices {
            // Start planning from the old layout, so that nodes tend to be assigned blobs that they already have.
            new.precision.clone_from(&old.precision);
            new.routing.clone_from(&old.routing);
            new.placement = old.placement.clone().map(|placement| Placement { model: id, ..placement });
            new.deployment.stages.clone_from(&old.deployment.stages);
            drop_reports(new, |_| true);
        }
    }
    if state.default == Some(old_id) {
        state.default = Some(id);
    }
}

/// Replaces `old_id` with the registered model `id`, which gets its name as an alias. Unlike other steps, this may write
/// before it refuses, so it must run on a copy of the state.
pub(super) fn merge(state: &mut MeshState, old_id: ModelId, id: ModelId, next: &Provenance) -> Step<()> {
    let old = Arc::clone(staying(state, old_id)?);
    if !state.is_embedder(old_id) {
        state.check_chat_model(id)?;
    }
    if old.pinned {
        pin(state, id, true)?;
    }
    if state.default == Some(old_id) {
        state.default = Some(id);
    }
    let mirrors = state.staying_aliases(old_id, next);
    vacate(state, old_id, id, mirrors);
    alias(state, &old.registration.name, Some(id))
}

/// Frees the name of `old_id` for its new version `id`. The old version stays under the first of its aliases in
/// `mirrors`, and is retired if there is none.
pub(super) fn vacate(state: &mut MeshState, old_id: ModelId, id: ModelId, mut mirrors: BTreeMap<String, Mirror>) {
    let Some((name, mirror)) = mirrors.pop_first() else { return retire(state, old_id, id) };
    state.aliases.remove(&name);
    for (other, model) in &mut state.aliases {
        if *model == old_id && !mirrors.contains_key(other) {
            *model = id;
        }
    }
    // `mirror` becomes the old version's own source, so aliases of the same source need no record of it.
    mirrors.retain(|_, other| other.place != mirror.place);
    if let Some(old) = state.models.get_mut(&old_id).map(Arc::make_mut) {
        Arc::make_mut(&mut old.registration).name = name;
        // The two versions need not fit in memory together.
        old.wish = old.resident.as_ref().map(|_| Wish::Unload);
        old.pinned = false;
        adopt_source(old, &mirror, mirrors);
    }
    super::ladder::relocate(state, old_id, &mirror);
    state.revision += 1;
}

/// Makes `mirror` the source that updates the model.
fn adopt_source(record: &mut ModelRecord, mirror: &Mirror, mirror_aliases: BTreeMap<String, Mirror>) {
    let registration = Arc::make_mut(&mut record.registration);
    let details = Arc::make_mut(&mut record.details);
    let provenance = Provenance {
        place: mirror.place.clone(),
        version: mirror.version,
        is_checked: details.provenance.as_ref().is_some_and(|it| it.is_checked),
        source: mirror.source.clone(),
        // Other nodes cannot read a local path, so they keep the former location.
        mirror: if mirror.source.is_none() { registration.source.clone() } else { None },
        mirror_aliases,
        was_alias: true,
        ..Provenance::default()
    };
    details.provenance = Some(provenance.into());
    if mirror.source.is_some() {
        registration.source.clone_from(&mirror.source);
        for encoder in details.tower.iter_mut().chain(&mut details.embedder).filter(|it| it.source.is_some()) {
            Arc::make_mut(encoder).source.clone_from(&mirror.source);
        }
    }
}

/// The name of a replaced model until it is removed.
pub(super) fn placeholder(id: ModelId) -> String {
    format!("replaced-{}", &id.to_string()[..12])
}

/// Gives the aliases of `old_id` to `id`, and frees its name. A chat model is removed once the planner has drained it,
/// and an embedding model at once.
fn retire(state: &mut MeshState, old_id: ModelId, id: ModelId) {
    state.add_tombstone(old_id, Some(id));
    let Some(old) = state.models.get_mut(&old_id).map(Arc::make_mut) else { return };
    Arc::make_mut(&mut old.registration).name = placeholder(old_id);
    old.wish = Some(Wish::Remove);
    old.pinned = false;
    for model in state.aliases.values_mut() {
        if *model == old_id {
            *model = id;
        }
    }
    state.revision += 1;
    if state.is_embedder(old_id) {
        super::residency::remove(state, old_id);
    }
}
