//! Makes the name that a command asked for select the model that it added.

use coel_api::service::ModelInfo;
use coel_cloud::Location;
use coel_store::{MeshState, Model, ModelDetails, ModelId, Update};

use super::admission::ImportContext;
use super::cut::are_parts_of;
use super::error::Conflict;
use super::replacement::is_in_training;
use super::turn::Turn;
use super::{ImportError, Importer};
use crate::catalog::cloud::checkpoint::CloudCheckpoint;
use crate::mesh::local::ChangeError;

/// The name by which a Hub location selects its model.
pub(super) fn source_name(location: &Location) -> Option<String> {
    location.is_on_hub().then(|| location.to_string().trim_start_matches("hf://").to_owned())
}

impl ImportContext {
    /// Interprets the aliases that a pull of `asked` names.
    pub fn resolve_aliases(&mut self, importer: &Importer, asked: &Location, opened: &CloudCheckpoint) {
        let state = importer.view.mesh();
        // An unconfirmed snapshot has no place, since it may be older than what the name serves.
        let has_place = !self.origin.places.is_empty();
        self.claimed = if has_place { self.asked.clone().or_else(|| source_name(asked)) } else { None };
        let holder = self.claimed.as_ref().and_then(|name| state.find(name));
        self.mergeable = holder.filter(|id| !is_in_training(importer, *id));
        let mirror = self.claimed.as_ref().and_then(|name| state.mirror_of(name));
        let pulls_mirror = mirror.is_some_and(|mirror| mirror.place == self.provenance.place);
        if pulls_mirror {
            self.movable_alias.clone_from(&self.claimed);
            return;
        }
        // An earlier pull has made this --name an alias, so repeating that pull must update its model.
        if let Some(&id) = self.asked.as_ref().and_then(|name| state.aliases.get(name))
            && self.is_source_of(&state, id)
        {
            self.called.clone_from(&state.record(id).registration.name);
            self.origin.called.clone_from(&self.called);
            self.asked = Some(self.called.clone());
            self.find_predecessor(importer);
        }
        let Some(name) = source_name(asked).filter(|_| self.is_confirmed()) else { return };
        let Some(model) = state.aliases.get(&name).and_then(|id| self.model(*id)) else { return };
        // A pull only ever made an alias for a model of the same shape. Any other is the user's.
        let manifest = &model.meta.manifest;
        let has_shape = if asked.is_ladder() {
            manifest.slices().count() == opened.parts().len()
        } else {
            are_parts_of(manifest, opened.parts())
        };
        let keeps_both_versions = self.asked.is_some() && self.is_source_of(&state, model.meta.id);
        self.movable_alias = (has_shape && !keeps_both_versions).then_some(name);
    }
}

/// Whether `name` does not select `model` yet. It may be an alias of another model only if `may_move` is set.
fn needs_alias(state: &MeshState, model: &ModelInfo, name: &str, may_move: bool) -> Result<bool, Conflict> {
    match state.find(name) {
        None => Ok(!name.eq_ignore_ascii_case(&model.name)),
        Some(holder) if holder.to_string() == model.id || name == model.name => Ok(false),
        Some(_) if may_move && state.aliases.contains_key(name) => Ok(true),
        Some(_) => Err(Conflict::NameTaken { model: model.name.clone(), name: name.into() }),
    }
}

/// Makes `name` select `model`.
pub(super) async fn claim(
    importer: &Importer,
    model: &ModelInfo,
    name: &str,
    may_move: bool,
    turn: &Turn,
) -> Result<(), ImportError> {
    if !needs_alias(&importer.view.mesh(), model, name, may_move)? {
        return Ok(());
    }
    let id = model.id.parse().ok();
    let refusal = |cause: ChangeError| ImportError::NotAliased {
        model: model.name.clone(),
        name: name.into(),
        cause: Box::new(cause),
    };
    importer.view.update_or_local(Update::Alias { name: name.into(), model: id }).await.map_err(refusal)?;
    importer.view.until_applied_everywhere().await;
    turn.note(&format!("{name} is now an alias of {}, which has the same weights", model.name));
    Ok(())
}

/// Like [`claim`], for the name of the command's source. A file name with a space cannot be an alias, which is only
/// noted.
pub(super) async fn claim_source(
    importer: &Importer,
    model: &ModelInfo,
    name: &str,
    may_move: bool,
    turn: &Turn,
) -> Result<(), ImportError> {
    let Err(why) = claim(importer, model, name, may_move, turn).await else { return Ok(()) };
    if !name.contains(' ') || importer.view.mesh().find(name).is_some() {
        return Err(why);
    }
    turn.note(&why.to_string());
    Ok(())
}

/// Commits a model's registration. A new model takes its name from another model if that name is the `movable` alias.
pub(super) async fn commit_registration(
    importer: &Importer,
    id: ModelId,
    model: Model,
    mut details: ModelDetails,
    movable: Option<String>,
    turn: &Turn,
) -> Result<(), ImportError> {
    let state = importer.view.mesh();
    let name = model.name.clone();
    let holder = state.aliases.get(&name).copied().filter(|_| movable.as_ref() == Some(&name));
    if holder.is_some() {
        details.provenance.get_or_insert_default().takes_name_of = holder;
    }
    importer
        .view
        .update_or_local(Update::RegisterModel { id, model, details })
        .await
        .map_err(ImportError::NotRegistered)?;
    if holder.is_some() {
        turn.note(&format!("{name} was an alias of a different model, and is now a model of its own"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: ModelId = ModelId([1; 32]);
    const TUNED: ModelId = ModelId([2; 32]);

    fn registration(id: ModelId, name: &str) -> Update {
        Update::RegisterModel {
            id,
            model: Model { name: name.into(), ..Model::default() },
            details: ModelDetails::default(),
        }
    }

    /// A mesh with the model `base` and its alias `copy`.
    fn mesh() -> MeshState {
        let mut state = MeshState::default();
        state.apply_update(&registration(BASE, "base"), None).unwrap();
        state.aliases.insert("copy".into(), BASE);
        state
    }

    #[test]
    fn only_a_free_name_or_a_movable_alias_is_claimed() {
        let mut state = mesh();
        state.apply_update(&registration(TUNED, "tuned"), None).unwrap();
        let tuned = ModelInfo { id: TUNED.to_string(), name: "tuned".into() };
        for (name, expected) in [
            ("tuned", [Some(false); 2]),
            ("Tuned", [Some(false); 2]),
            ("free", [Some(true); 2]),
            ("copy", [None, Some(true)]),
            ("base", [None; 2]),
        ] {
            assert_eq!(
                [false, true].map(|may_move| needs_alias(&state, &tuned, name, may_move).ok()),
                expected,
                "{name}"
            );
        }
    }
}
