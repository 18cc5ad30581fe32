//! Keeps the names of two sources apart while their files differ, and joins them when they are equal again. Pure.

use coel_model::text::chat::sources::USER_TEMPLATE;
use coel_store::{MODELS_MAX, MeshState, Mirror, ModelDetails, ModelId, ModelRecord, Provenance};

use super::admission::ImportContext;
use super::error::Conflict;

/// Whether the name of `old` may become an alias of `twin`: a pull has separated one of them from another model, and no
/// adapter or custom template would be lost.
fn can_merge(old: &ModelRecord, twin: &ModelRecord) -> bool {
    let Some((own, other)) = old.details.provenance.as_ref().zip(twin.details.provenance.as_ref()) else {
        return false;
    };
    let template = old.details.files.get(USER_TEMPLATE);
    let keeps_template = template.is_none() || template == twin.details.files.get(USER_TEMPLATE);
    let keeps_adapters =
        old.deployment.adapters.iter().all(|(name, versions)| twin.deployment.adapters.get(name) == Some(versions));
    (own.was_alias || other.was_alias) && keeps_template && keeps_adapters
}

/// Whether the frame in `next` may take the place of the `logged` one. Files with equal weights can have other headers,
/// so another source replaces a frame only together with a tower, which the old frame lacks.
fn may_set_frame(logged: &ModelDetails, next: &ModelDetails, is_own_source: bool) -> bool {
    is_own_source || logged.frame.is_none() || (logged.tower.is_none() && next.tower.is_some())
}

/// The note that `name` has a new version. `heir` is the name under which `old` stays.
pub(super) fn update_note(name: &str, old: ModelId, heir: Option<&str>) -> String {
    match heir {
        Some(heir) => format!("{name} has changed, and the old version stays as {heir}, which is from another source"),
        None => format!("{name} has changed, and the new version replaces {}", &old.to_string()[..12]),
    }
}

impl ImportContext {
    /// Removes the frame from `next` if the model `id` must keep exporting the files of its own source.
    pub fn drop_foreign_frame(&self, state: &MeshState, id: ModelId, next: &mut ModelDetails) {
        let is_own_source = self.provenance.replaces == Some(id) || self.is_source_of(state, id);
        if !may_set_frame(&state.record(id).details, next, is_own_source) {
            next.frame = None;
        }
    }

    /// The alias under which the predecessor stays if the command updates it.
    pub fn heir(&self, state: &MeshState) -> Option<String> {
        state.staying_aliases(self.provenance.replaces?, &self.provenance).into_keys().next()
    }

    /// Refuses an update whose old version must stay, if the mesh cannot have both.
    pub fn check_room_for_heir(&self, state: &MeshState) -> Result<(), Conflict> {
        match self.heir(state) {
            Some(alias) if state.models.len() >= MODELS_MAX => {
                Err(Conflict::Full { model: self.called.clone(), alias })
            }
            _ => Ok(()),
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

#[cfg(test)]
mod tests {
    use coel_store::{BlobEntry, EncoderEntry};

    use super::*;

    fn details(has_frame: bool, has_tower: bool) -> ModelDetails {
        ModelDetails {
            frame: has_frame.then(|| BlobEntry::of(b"frame").into()),
            tower: has_tower.then(|| EncoderEntry::default().into()),
            ..ModelDetails::default()
        }
    }

    #[test]
    fn a_mirror_sets_only_a_frame_that_is_missing_or_lacks_the_tower() {
        for (logged, next, expected) in [
            (details(true, false), details(true, false), false),
            (details(true, true), details(true, true), false),
            (details(false, false), details(true, false), true),
            (details(true, false), details(true, true), true),
        ] {
            assert_eq!(may_set_frame(&logged, &next, false), expected);
            assert!(may_set_frame(&logged, &next, true));
        }
    }
}
