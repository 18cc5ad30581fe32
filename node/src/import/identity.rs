//! Decides whether hashed weights are a registered model or a new one. Pure.
//!
//! A model's id is the hash of its manifest, which lists neither the tower nor the extra tokenizer files. A checkpoint
//! that differs from a registered model only in those is a *variant*: its manifest's architecture ends with a hash of
//! them, so it has an id of its own and shares every blob.

use std::sync::Arc;

use coel_model::text::chat::sources::USER_TEMPLATE;
use coel_store::{BlobId, EncoderEntry, Manifest, ManifestError, ModelDetails, ModelId};
use coel_weights::model_files::{GGUF_DEFAULTS, MODELFILE};

use crate::catalog::encoders::is_same_tower;
use crate::catalog::registry::ExtraFiles;
use crate::catalog::variants::VARIANT;

/// A checkpoint's vision tower.
pub(super) enum Tower {
    Absent,
    /// The checkpoint has one that is unsupported or damaged.
    Unusable,
    Found(Arc<EncoderEntry>),
}

impl Tower {
    pub fn entry(&self) -> Option<&Arc<EncoderEntry>> {
        if let Self::Found(entry) = self { Some(entry) } else { None }
    }

    /// The entry to log for a model that has `known`. A local copy leaves a cloud source in place.
    pub fn to_log(&self, known: &ModelDetails) -> Option<Arc<EncoderEntry>> {
        let entry = self.entry()?;
        let is_update = known.tower.as_ref().is_none_or(|known| entry.source.is_some() && known != entry);
        is_update.then(|| entry.clone())
    }
}

/// Everything that determines a checkpoint's output.
pub(super) struct Content<'a> {
    pub manifest: &'a Manifest,
    pub tower: &'a Tower,
    pub files: &'a ExtraFiles,
}

/// How a registered model relates to the command's source, closest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Relation {
    /// The command updates it if it has changed.
    Predecessor,
    /// It is from the same source, or may be a copy. The command may add to it.
    Related,
    /// The command must not change its output.
    Foreign,
    /// Like `Foreign`, but it is not the checkpoint whatever its manifest lists: it has other rungs, must keep its
    /// extra files, or an earlier release has given it the tower of another source.
    Mixed,
}

/// A registered model.
pub(super) struct Registered<'a> {
    pub id: ModelId,
    /// `None` if no member has it.
    pub manifest: Option<&'a Manifest>,
    pub details: &'a ModelDetails,
    pub relation: Relation,
}

pub(super) struct Identity {
    /// The architecture that the checkpoint's manifest must have.
    pub architecture: String,
    /// The model that the checkpoint is, unless it is new.
    pub registered: Option<ModelId>,
}

pub(super) fn identify(content: &Content<'_>, models: &[Registered<'_>]) -> Result<Identity, ManifestError> {
    let plain = without_variant(content.manifest);
    let siblings = models.iter().filter_map(|model| Some((model, model.manifest?)));
    let siblings = Vec::from_iter(siblings.filter(|(_, manifest)| without_variant(manifest).same_content(&plain)));
    let matching = siblings.iter().filter(|(model, _)| content.matches(model));
    let closest = matching.min_by_key(|(model, _)| {
        let is_predecessor = model.relation == Relation::Predecessor;
        let agrees_on_tower = model.details.tower.is_some() == content.tower.entry().is_some();
        (!is_predecessor, !agrees_on_tower)
    });
    if let Some((model, manifest)) = closest {
        return Ok(Identity { architecture: manifest.architecture.clone(), registered: Some(model.id) });
    }

    // Try the plain architecture, and then one variant hash after another.
    let mut hash = content.variant_hash();
    let mut manifest = plain.clone();
    loop {
        let (_, id) = manifest.encode()?;
        let holder = models.iter().find(|model| model.id == id);
        // If a registered model has the same blobs, a new one must be a variant, even if the plain id is unused.
        let may_be_new_id = siblings.is_empty() || manifest.architecture != plain.architecture;
        if holder.map_or(may_be_new_id, |model| content.matches(model)) {
            return Ok(Identity { architecture: manifest.architecture, registered: holder.map(|model| model.id) });
        }
        manifest.architecture = format!("{}{VARIANT}{hash}", plain.architecture);
        // That id may belong to a variant that has gained a tower or other files since.
        hash = BlobId::of(&hash.0);
    }
}

/// Whether logging the extra `files` for a model would change or drop one that it has.
pub(super) fn would_overwrite(known: &ModelDetails, files: &ExtraFiles) -> bool {
    let mut logged = known.files.iter().filter(|(name, _)| *name != USER_TEMPLATE);
    !files.is_empty() && logged.any(|(name, text)| files.get(name) != Some(text))
}

/// The extra `files` that can tell a checkpoint from a model with the `logged` ones. A model that an earlier release
/// registered lacks [`GGUF_DEFAULTS`], and gains it under the same id.
pub(super) fn distinguishing(files: &ExtraFiles, logged: &ExtraFiles) -> ExtraFiles {
    let mut files = files.clone();
    if !logged.contains_key(GGUF_DEFAULTS) {
        files.remove(GGUF_DEFAULTS);
    }
    files
}

fn without_variant(manifest: &Manifest) -> Manifest {
    let architecture = manifest.architecture.split(VARIANT).next().unwrap_or_default().to_owned();
    Manifest { architecture, ..manifest.source() }
}

impl Content<'_> {
    /// Whether this is `model`, given that their manifests list the same blobs.
    fn matches(&self, model: &Registered<'_>) -> bool {
        let has_tower = match (self.tower, &model.details.tower) {
            (Tower::Found(own), Some(known)) => is_same_tower(own, known),
            // Only one of them has a tower, which is tolerated for a model of the same source.
            (Tower::Found(_), None) | (Tower::Absent, Some(_)) => {
                matches!(model.relation, Relation::Predecessor | Relation::Related)
            }
            (Tower::Unusable, Some(_)) => false,
            (Tower::Absent | Tower::Unusable, None) => true,
        };
        let logged = &model.details.files;
        let files = distinguishing(self.files, logged);
        let has_files = logged.iter().filter(|(name, _)| *name != USER_TEMPLATE).eq(&files);
        match model.relation {
            // The log can replace a model's extra files, but cannot delete the last one, unless it is a Modelfile.
            Relation::Predecessor => {
                has_tower && (has_files || !self.files.is_empty() || logged.contains_key(MODELFILE))
            }
            Relation::Related => has_tower,
            Relation::Foreign => has_tower && has_files,
            Relation::Mixed => false,
        }
    }

    fn variant_hash(&self) -> BlobId {
        let tower = self.tower.entry().map(|entry| (entry.weights.id.to_string(), &entry.config));
        let files = distinguishing(self.files, &ExtraFiles::new());
        BlobId::of(serde_json::json!([tower, files]).to_string().as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use coel_store::BlobEntry;

    use super::Relation::{Foreign, Mixed, Predecessor, Related};
    use super::*;
    use crate::import::files::keeping_user_template;
    use crate::import::registration::{describe, id_of};

    fn tower(weights: u8, config: &str) -> Tower {
        let entry = EncoderEntry { weights: BlobEntry::of(&[weights]), config: config.into(), ..Default::default() };
        Tower::Found(entry.into())
    }

    /// Whether a checkpoint is the model that has the same weights, the tower `known` and no extra files.
    fn is_same(known: &Tower, relation: Relation, tower: &Tower, files: &ExtraFiles) -> bool {
        let manifest = &describe("llama", &Default::default(), &[], Vec::new());
        let id = id_of(manifest).unwrap();
        let mut details = ModelDetails { tower: known.entry().cloned(), ..ModelDetails::default() };
        details.files.insert(USER_TEMPLATE.into(), "custom".into());
        let content = Content { manifest, tower, files };
        assert_eq!(identify(&content, &[]).unwrap().architecture, "llama", "alone, it has its released id");
        let [held, lost] = [Some(manifest), None]
            .map(|manifest| identify(&content, &[Registered { id, manifest, details: &details, relation }]).unwrap());
        assert_eq!((&held.architecture, held.registered), (&lost.architecture, lost.registered));
        assert_eq!(held.architecture == "llama", held.registered.is_some());
        held.registered.is_some()
    }

    #[test]
    fn only_a_related_model_gains_a_tower_and_none_changes_its_own() {
        for (known, found, expected) in [
            (tower(1, "a"), tower(1, "a"), [true, true, true, false]),
            (tower(1, "a"), tower(2, "a"), [false; 4]),
            (tower(1, "a"), tower(1, "b"), [false; 4]),
            (tower(1, "a"), Tower::Unusable, [false; 4]),
            (tower(1, "a"), Tower::Absent, [true, true, false, false]),
            (Tower::Absent, tower(1, "a"), [true, true, false, false]),
            (Tower::Absent, Tower::Unusable, [true, true, true, false]),
        ] {
            let relations = [Predecessor, Related, Foreign, Mixed];
            assert_eq!(relations.map(|relation| is_same(&known, relation, &found, &[].into())), expected);
        }
    }

    #[test]
    fn each_tower_finds_its_own_model_in_any_order_of_pulls() {
        let plain = describe("llama", &Default::default(), &[], Vec::new());
        let files = ExtraFiles::default();
        for order in [[1, 2, 3], [3, 1, 2], [2, 3, 1]] {
            let mut mesh: Vec<(Manifest, ModelDetails)> = Vec::new();
            for (step, weights) in order.into_iter().chain(order).enumerate() {
                let tower = tower(weights, "a");
                let models = Vec::from_iter(mesh.iter().map(|(manifest, details)| Registered {
                    id: id_of(manifest).unwrap(),
                    manifest: Some(manifest),
                    details,
                    relation: Foreign,
                }));
                let found = identify(&Content { manifest: &plain, tower: &tower, files: &files }, &models).unwrap();
                assert_eq!(found.registered, step.checked_sub(order.len()).map(|first| models[first].id));
                if found.registered.is_none() {
                    assert!(mesh.iter().all(|(known, _)| known.architecture != found.architecture));
                    let details = ModelDetails { tower: tower.entry().cloned(), ..ModelDetails::default() };
                    mesh.push((Manifest { architecture: found.architecture, ..plain.clone() }, details));
                }
            }
        }
    }

    #[test]
    fn adding_an_extra_file_overwrites_nothing() {
        let template = ("chat_template.json", "a");
        let tokens = ("added_tokens.json", "{}");
        let files = |all: &[(&str, &str)]| -> ExtraFiles {
            all.iter().map(|&(name, text)| (name.to_owned(), text.to_owned())).collect()
        };
        let known = ModelDetails { files: files(&[template, (USER_TEMPLATE, "custom")]), ..ModelDetails::default() };
        assert!(!would_overwrite(&known, &files(&[])));
        assert!(!would_overwrite(&known, &files(&[template, tokens])));
        assert!(would_overwrite(&known, &files(&[tokens])));
        assert!(would_overwrite(&known, &files(&[("chat_template.json", "b")])));
    }

    #[test]
    fn a_model_gains_its_gguf_defaults_under_the_same_id() {
        let files: ExtraFiles = [(GGUF_DEFAULTS.into(), "{}".into())].into();
        for relation in [Predecessor, Related, Foreign] {
            assert!(is_same(&Tower::Absent, relation, &Tower::Absent, &files), "{relation:?}");
        }
        let manifest = &describe("llama", &Default::default(), &[], Vec::new());
        let hash = |files: &ExtraFiles| Content { manifest, tower: &Tower::Absent, files }.variant_hash();
        assert_eq!(hash(&files), hash(&ExtraFiles::new()));
    }

    #[test]
    fn a_model_loses_its_modelfile_under_the_same_id() {
        let manifest = &describe("llama", &Default::default(), &[], Vec::new());
        let (id, none) = (id_of(manifest).unwrap(), ExtraFiles::new());
        let logged: ExtraFiles = [(MODELFILE.into(), "{}".into())].into();
        let cleared = keeping_user_template(&none, &logged);
        assert_eq!(cleared, ExtraFiles::from([(USER_TEMPLATE.to_owned(), String::new())]));
        for files in [logged, cleared] {
            let details = &ModelDetails { files, ..ModelDetails::default() };
            let model = Registered { id, manifest: Some(manifest), details, relation: Predecessor };
            let found = identify(&Content { manifest, tower: &Tower::Absent, files: &none }, &[model]).unwrap();
            assert_eq!(found.registered, Some(id));
        }
    }

    #[test]
    fn another_source_with_other_extra_files_is_another_model() {
        let files = [("chat_template.json".into(), "{}".into())].into();
        let found = [Predecessor, Foreign].map(|relation| is_same(&Tower::Absent, relation, &Tower::Absent, &files));
        assert_eq!(found, [true, false]);
    }
}
