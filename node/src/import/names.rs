//! Makes the name that a command asked for select the model that it added.

use coel_api::service::ModelInfo;
use coel_cloud::Location;
use coel_store::internal::MeshState;
use coel_store::{ModelId, Update};

use super::admission::ImportContext;
use super::cut::are_parts_of;
use super::error::Conflict;
use super::turn::Turn;
use super::{ImportError, Importer};
use crate::catalog::cloud::checkpoint::CloudCheckpoint;

/// The name by which a Hub location selects its model.
pub(super) fn source_name(location: &Location) -> Option<String> {
    location.is_on_hub().then(|| location.to_string().trim_start_matches("hf://").to_owned())
}

/// The place that `alias` was pulled from, unless that is its model's own source or the user has set the alias.
fn mirror_of<'a>(state: &'a MeshState, alias: &str) -> Option<&'a str> {
    let provenance = state.record(*state.aliases.get(alias)?).details.provenance.as_ref()?;
    provenance.mirror_aliases.get(alias).map(String::as_str)
}

/// Refuses to change the content of `model` to that of `source` while an alias stands for the files of another place.
pub(super) fn check_mirrors(state: &MeshState, model: ModelId, source: &str) -> Result<(), Conflict> {
    for (alias, _) in state.aliases.iter().filter(|(_, id)| **id == model) {
        if let Some(place) = mirror_of(state, alias).filter(|place| *place != source) {
            let model = state.record(model).registration.name.clone();
            return Err(Conflict::Mirrored { model, alias: alias.clone(), place: place.into() });
        }
    }
    Ok(())
}

impl ImportContext {
    /// Interprets the aliases that a pull of `asked` names.
    pub fn resolve_aliases(&mut self, importer: &Importer, asked: &Location, opened: &CloudCheckpoint) {
        let state = importer.view.mesh();
        // An unconfirmed snapshot has no place, since it may be older than what the name serves.
        self.claimed = self.asked.clone().or_else(|| source_name(asked)).filter(|_| !self.origin.places.is_empty());
        let mirror = self.claimed.as_ref().and_then(|name| mirror_of(&state, name));
        if mirror == Some(self.provenance.place.as_str()) {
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
        let has_shape = match asked.is_ladder() {
            true => manifest.slices().count() == opened.parts().len(),
            false => are_parts_of(manifest, opened.parts()),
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
    let refusal = |why: String| format!("the mesh has these weights as '{}', but not as '{name}': {why}", model.name);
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
    turn.note(&why.message);
    Ok(())
}

/// Commits a model's `registration`. `alias` is its name if it may take that from another model.
pub(super) async fn commit_registration(
    importer: &Importer,
    registration: Update,
    alias: Option<String>,
    turn: &Turn,
) -> Result<(), ImportError> {
    let holder = alias.as_ref().and_then(|name| importer.view.mesh().aliases.get(name).copied());
    let Some((name, holder)) = alias.zip(holder) else {
        return Ok(importer.view.update_or_local(registration).await?);
    };
    let view = importer.view.clone();
    let commit = move |update: Update| {
        let view = view.clone();
        async move { view.update_or_local(update).await.map_err(ImportError::from) }
    };
    // As a task, it goes on if the command is interrupted between the two entries.
    let replacing = tokio::spawn(replace_alias(name.clone(), holder, registration, commit));
    replacing.await.map_err(|error| error.to_string())??;
    turn.note(&format!("{name} was an alias of a different model, and is now a model of its own"));
    Ok(())
}

/// Deletes the alias `name` of `holder` and commits `registration`, which the log cannot do in one entry. If the
/// registration fails, the alias is restored.
async fn replace_alias<F: Future<Output = Result<(), ImportError>>>(
    name: String,
    holder: ModelId,
    registration: Update,
    mut commit: impl FnMut(Update) -> F,
) -> Result<(), ImportError> {
    commit(Update::Alias { name: name.clone(), model: None }).await?;
    let Err(why) = commit(registration).await else { return Ok(()) };
    match commit(Update::Alias { name: name.clone(), model: Some(holder) }).await {
        Ok(()) => Err(why),
        Err(_) => Err(format!("{why}. To restore the alias, run `coel model alias {name} {holder}`").into()),
    }
}

#[cfg(test)]
mod tests {
    use coel_store::internal::Provenance;
    use coel_store::{Model, ModelDetails};

    use super::*;

    const BASE: ModelId = ModelId([1; 32]);
    const TUNED: ModelId = ModelId([2; 32]);

    fn registration(id: ModelId, name: &str, details: ModelDetails) -> Update {
        Update::RegisterModel { id, model: Model { name: name.into(), ..Model::default() }, details }
    }

    /// A mesh with the model `base` and its alias `copy`.
    fn mesh(details: ModelDetails) -> MeshState {
        let mut state = MeshState::default();
        state.apply_update(&registration(BASE, "base", details), None).unwrap();
        state.aliases.insert("copy".into(), BASE);
        state
    }

    #[test]
    fn only_a_free_name_or_a_movable_alias_is_claimed() {
        let mut state = mesh(ModelDetails::default());
        state.apply_update(&registration(TUNED, "tuned", ModelDetails::default()), None).unwrap();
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

    #[test]
    fn only_the_alias_of_another_place_holds_back_an_update() {
        assert_eq!(check_mirrors(&mesh(ModelDetails::default()), BASE, "origin"), Ok(()), "the user set the alias");
        let mirror_aliases = [("copy".to_owned(), "mirror".to_owned())].into();
        let mut details = ModelDetails::default();
        details.provenance = Some(Provenance { mirror_aliases, ..Provenance::default() }.into());
        let mut state = mesh(details);
        let conflict = Conflict::Mirrored { model: "base".into(), alias: "copy".into(), place: "mirror".into() };
        assert_eq!(check_mirrors(&state, BASE, "origin"), Err(conflict));
        assert_eq!(check_mirrors(&state, BASE, "mirror"), Ok(()));
        state.aliases.insert("copy".into(), TUNED);
        assert_eq!(check_mirrors(&state, BASE, "origin"), Ok(()));
    }

    #[tokio::test]
    async fn a_refused_registration_leaves_the_alias() {
        let mut oversized = ModelDetails::default();
        oversized.files.insert("template".into(), "x".repeat(ModelDetails::FILE_BYTES_MAX));
        for (details, expected) in [(oversized, BASE), (ModelDetails::default(), TUNED)] {
            let mut state = mesh(ModelDetails::default());
            let commit = |update: Update| {
                std::future::ready(state.apply_update(&update, None).map(drop).map_err(ImportError::from))
            };
            let outcome = replace_alias("copy".into(), BASE, registration(TUNED, "copy", details), commit).await;
            assert_eq!(outcome.is_ok(), expected == TUNED);
            assert_eq!(state.find("copy"), Some(expected));
        }
    }
}
