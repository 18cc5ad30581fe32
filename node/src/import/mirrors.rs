//! Keeps the names of two sources apart while their files differ, and joins them when they are equal again. Pure.

use coel_model::internal::USER_TEMPLATE;
use coel_store::ModelId;
use coel_store::internal::{MeshState, Mirror, ModelRecord, Provenance};
use coel_store::state::apply::MODELS_MAX;

use super::admission::ImportContext;
use super::error::Conflict;

/// Whether the name of `old` may become an alias of `twin`: a pull has separated one of them from another model, and no
/// adapter or custom template would be lost.
fn can_merge(old: &ModelRecord, twin: &ModelRecord) -> bool {
    let Some((own, other)) = old.details.provenance.as_ref().zip(twin.details.provenance.as_ref()) else {
        return false;
    };
    let template = old.details.files.get(USER_TEMPLATE);
    (own.was_alias || other.was_alias)
        && (template.is_none() || template == twin.details.files.get(USER_TEMPLATE))
        && old.deployment.adapters.iter().all(|(name, versions)| twin.deployment.adapters.get(name) == Some(versions))
}

/// The note that `name` has a new version. `heir` is the name under which `old` stays.
pub(super) fn update_note(name: &str, old: ModelId, heir: Option<&str>) -> String {
    match heir {
        Some(heir) => format!("{name} has changed, and the old version stays as {heir}, which is from another source"),
        None => format!("{name} has changed, and the new version replaces {}", &old.to_string()[..12]),
    }
}

impl ImportContext {
    /// The alias under which the predecessor stays if the command updates it.
    pub fn heir(&self, state: &MeshState) -> Option<String> {
        state.staying_aliases(self.provenance.replaces?, &self.provenance).into_keys().next()
    }

    /// Refuses an update whose old version must stay, if the mesh cannot have both.
    pub fn check_room_for_heir(&self, state: &MeshState) -> Result<(), Conflict> {
        match self.heir(state).filter(|_| state.models.len() >= MODELS_MAX) {
            Some(alias) => Err(Conflict::Full { model: self.called.clone(), alias }),
            None => Ok(()),
        }
    }

    /// The predecessor, if its name becomes an alias because its new version is the registered model `id`.
    pub fn merged_into(&self, state: &MeshState, id: ModelId) -> Option<ModelId> {
        let old = self.mergeable.filter(|old| *old != id && self.provenance.replaces == Some(*old))?;
        can_merge(state.record(old), state.record(id)).then_some(old)
    }

    /// Records the source of the command's names in `next`, the provenance for the registered model `id`.
    pub fn record_names(&self, state: &MeshState, id: ModelId, next: &mut Provenance) {
        let mirror = Mirror {
            place: self.provenance.place.clone(),
            source: self.provenance.source.clone(),
            version: self.provenance.version,
            rungs: self.rung_locations.clone(),
        };
        next.takes_name_of = self.merged_into(state, id);
        if let Some(old) = next.takes_name_of {
            let aliases =
                state.aliases.iter().filter(|(alias, model)| **model == old && state.mirror_of(alias).is_none());
            let names = aliases.map(|(alias, _)| alias).chain([&state.record(old).registration.name]);
            next.mirror_aliases.extend(names.map(|name| (name.clone(), mirror.clone())));
        } else if let Some(name) = self.claimed.clone().filter(|name| *name != state.record(id).registration.name) {
            if self.is_source_of(state, id) || next.place == mirror.place {
                next.mirror_aliases.remove(&name);
            } else {
                next.mirror_aliases.insert(name, mirror);
            }
        }
    }
}
