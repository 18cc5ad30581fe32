//! The step that replaces a registered model with a new version of it.

use super::deployment::drop_reports;
use super::registration::same_shape;
use crate::ids::ModelId;
use crate::state::extensions::Wish;
use crate::state::mesh::{MeshState, ModelRecord};
use crate::state::{ModelDetails, Placement};
use std::sync::Arc;

/// Copies the user's settings from `old_id` to `new` and marks the old model for removal. The old model keeps its
/// adapters until it is removed, because its running requests may use them.
pub(super) fn hand_over(state: &mut MeshState, old_id: ModelId, id: ModelId, new: &mut ModelRecord) {
    let Some(old) = state.models.get(&old_id) else { return };
    new.wish = match old.wish {
        Some(Wish::Unload) => None,
        wish => wish.or(old.resident.as_ref().map(|_| Wish::Load)),
    };
    new.pinned = old.pinned;
    new.deployment.adapters.clone_from(&old.deployment.adapters);
    new.deployment.context_floor = old.deployment.context_floor;
    new.precision.preference = old.precision.preference;
    let rungs = |details: &ModelDetails| Vec::from_iter(details.rungs().iter().map(|(_, rung)| rung.name.clone()));
    if rungs(&old.details) == rungs(&new.details) {
        new.precision.bounds = old.precision.bounds;
        if same_shape(&old.registration.popularity, &new.registration.popularity)
            && (old.details.attached.is_none() || new.details.attached.is_some())
        {
            // Start planning from the old layout, so that nodes tend to be assigned blobs that they already have.
            new.precision.clone_from(&old.precision);
            new.routing.clone_from(&old.routing);
            new.placement = old.placement.clone().map(|placement| Placement { model: id, ..placement });
            new.deployment.stages.clone_from(&old.deployment.stages);
            drop_reports(new, |_| true);
        }
    }
    state.default.iter_mut().filter(|it| **it == old_id).for_each(|it| *it = id);
    retire(state, old_id, id);
}

/// The name of a replaced model until it is removed.
pub(super) fn placeholder(id: ModelId) -> String {
    format!("replaced-{}", &id.to_string()[..12])
}

/// Gives the aliases of `old_id` to `id`, and frees its name. A chat model is removed once the planner has drained it,
/// and an embedding model at once.
pub(super) fn retire(state: &mut MeshState, old_id: ModelId, id: ModelId) {
    state.add_tombstone(old_id, Some(id));
    let Some(old) = state.models.get_mut(&old_id).map(Arc::make_mut) else { return };
    Arc::make_mut(&mut old.registration).name = placeholder(old_id);
    (old.wish, old.pinned) = (Some(Wish::Remove), false);
    state.aliases.values_mut().filter(|it| **it == old_id).for_each(|it| *it = id);
    state.revision += 1;
    if state.is_embedder(old_id) {
        super::residency::remove(state, old_id);
    }
}
