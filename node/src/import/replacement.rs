//! Finds the registered model that a checkpoint is a new version of, and checks that it may be replaced.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use coel_adapters::BaseModel;
use coel_cloud::Location;
use coel_model::weights::hub_cache;
use coel_store::internal::{ModelRecord, Provenance};
use coel_store::{BlobId, Bounds, ModelId, Segment, Wish};

use super::Importer;
use super::admission::{ImportContext, KnownModel};
use super::source::{canonical, default_name};
use crate::budget::ModelSizes;
use crate::catalog::cloud::checkpoint::CloudCheckpoint;
use crate::placement::models::Unloadable;

/// The prefix that ties a local path to this node, since other nodes may have different files at the same path.
fn node_prefix(importer: &Importer) -> String {
    format!("node {}: ", importer.view.node())
}

/// A commit-independent name for `path`, if it is in the Hugging Face cache's snapshot of the default branch.
fn on_cached_branch(path: &Path) -> Option<String> {
    let repository = path.ancestors().filter(|dir| hub_cache::repository(dir).is_some()).last()?;
    let commit = std::fs::read_to_string(repository.join("refs/main")).ok()?;
    let file = path.strip_prefix(repository.join("snapshots").join(commit.trim())).ok()?;
    Some(format!("main/{} in {}", file.display(), repository.display()))
}

/// The Hub revision that `location` names, unless that is the default branch.
fn revision(location: &Location) -> Option<String> {
    let text = location.to_string();
    let (_, revision) = text.strip_prefix("hf://")?.split(':').next()?.split_once('@')?;
    (revision != "main").then(|| revision.to_owned())
}

/// Whether a model that was pulled from `place` tracks the same Hub revision as `asked`. Earlier releases recorded only
/// the commit, and not whether the user had pinned it, so their Hub models are updated only if the user gives `--name`.
fn follows(place: Option<&str>, asked: &Location, is_named: bool) -> bool {
    match place {
        Some(place) => place.parse().is_ok_and(|place| revision(&place) == revision(asked)),
        None => !asked.is_on_hub() || (is_named && revision(asked).is_none()),
    }
}

/// The files on this node that hold the exact weights of `model`, with one item per segment.
fn files_of(importer: &Importer, model: &KnownModel) -> impl Iterator<Item = PathBuf> {
    let blobs = model.meta.manifest.slices().map(|slices| importer.blobs.lies_in(&slices.exact));
    blobs.flatten().flatten().filter_map(|segment| match segment {
        Segment::File { path, .. } => Some(path),
        _ => None,
    })
}

/// A hash of the weight files' versions, if their server reports them.
fn version_of(checkpoint: &CloudCheckpoint) -> Option<BlobId> {
    let versions = checkpoint.states().into_keys().map(|name| checkpoint.repository().version(&name));
    versions.collect::<Option<String>>().map(|all| BlobId::of(all.as_bytes()))
}

/// The reason that a version of these `sizes` could not be loaded in place of `old`. `None` if it fits, or if the whole
/// mesh is already too small for `old`.
fn shortage(importer: &Importer, old: ModelId, sizes: &ModelSizes, bounds: Bounds) -> Option<Unloadable> {
    let mut mesh = importer.view.model_inputs();
    if matches!(mesh.can_hold(old, bounds), Err(Unloadable::Short(it)) if it.down.is_empty() && it.pinned.is_empty()) {
        return None;
    }
    // The new version may have other layers and experts.
    let record = Arc::make_mut(Arc::make_mut(&mut mesh.state).models.get_mut(&old)?);
    record.placement = None;
    record.deployment.stages.clear();
    mesh.sizes.insert(old, Arc::new(sizes.clone()));
    mesh.can_hold(old, bounds).err()
}

impl ImportContext {
    /// Records that the checkpoint is at `path`, and looks for the model that was imported from there.
    pub fn locate_path(&mut self, importer: &Importer, path: &Path) {
        // In Ollama's store and the Hugging Face cache, each version's weights have a different path, so use a stable
        // one.
        let ollama = self.ollama.clone();
        let path = ollama.as_ref().map_or_else(|| hub_cache::checkpoint(path), |model| model.manifest.clone());
        let path = canonical(&path).unwrap_or(path);
        let place = on_cached_branch(&path).unwrap_or_else(|| path.display().to_string());
        self.provenance.place = node_prefix(importer) + &place;
        let has_default_name = |model: &KnownModel| match &ollama {
            Some(ollama) => ollama.has_name(&model.name),
            // A ladder keeps its name when rungs are added.
            None => model.name.split("..").next() == default_name(&path).as_deref(),
        };
        // Earlier releases recorded no source path, so compare the files that the blobs refer to.
        self.find_predecessor(importer, has_default_name, |model, record| {
            let mut files = files_of(importer, model).map(|file| file == path || file.parent() == Some(&path));
            record.details.provenance.is_none() && files.next() == Some(true) && files.all(|is_there| is_there)
        });
    }

    /// Like [`Self::locate_path`], for a pull of `asked` that resolved to `opened`.
    pub fn locate(&mut self, importer: &Importer, asked: &Location, opened: &CloudCheckpoint) {
        if let Some(path) = asked.folder() {
            return self.locate_path(importer, path);
        }
        self.provenance.place = asked.to_string();
        // A cached snapshot that the Hub has not confirmed may be older than the registered model, so it replaces
        // nothing.
        if asked.is_on_hub() && opened.cached_paths().is_some() && version_of(opened).is_none() {
            return;
        }
        // Several tags may resolve to one file. The first tag pulled is the model's name, and the others are aliases.
        let state = importer.view.mesh();
        let aliased = state.find(self.provenance.place.trim_start_matches("hf://"));
        let has_default_name = |model: &KnownModel| {
            let first = state
                .record(model.meta.id)
                .details
                .provenance
                .as_ref()
                .and_then(|it| it.place.parse::<Location>().ok());
            let mut defaults = first.iter().chain([opened.location()]).map(Location::model_name);
            aliased == Some(model.meta.id) && (model.name == asked.name() || defaults.any(|name| name == model.name))
        };
        let (file, is_named) = (opened.location().without_revision(), self.asked.is_some());
        self.find_predecessor(importer, has_default_name, |_, record| {
            let rungs = record.details.ladder.iter().flat_map(|it| it.iter()).map(|(_, rung)| &rung.location);
            let mut files = rungs.chain([&record.registration.source]).flatten();
            follows(record.details.provenance.as_ref().map(|it| it.place.as_str()), asked, is_named)
                && files.any(|it| it.parse().is_ok_and(|it: Location| it.without_revision() == file))
        });
    }

    /// Looks for a registered model with the same source. A model with a custom name matches only if the user gives
    /// that name again.
    fn find_predecessor(
        &mut self,
        importer: &Importer,
        has_default_name: impl Fn(&KnownModel) -> bool,
        has_same_files: impl Fn(&KnownModel, &ModelRecord) -> bool,
    ) {
        let state = importer.view.mesh();
        let found = self.known.iter().find(|model| {
            let record = state.record(model.meta.id);
            let is_meant = model.name == self.called || (self.asked.is_none() && has_default_name(model));
            let is_from_here = record.details.provenance.as_ref().is_some_and(|it| it.place == self.provenance.place);
            is_meant && record.wish != Some(Wish::Remove) && (is_from_here || has_same_files(model, record))
        });
        self.provenance.replaces = self.provenance.replaces.or(found.map(|model| model.meta.id));
    }

    /// Whether an alias of `old` pins that version: another Hub revision, or a tag that Ollama has not updated.
    fn pins_version(&self, importer: &Importer, old: &KnownModel, alias: &str) -> bool {
        let revision_of = |text: &str| revision(&text.parse().ok()?);
        let tag = self.ollama.as_ref().and_then(|new| new.sibling(alias).filter(|tag| tag.file != new.file));
        revision_of(alias).is_some_and(|pinned| Some(pinned) != revision_of(&self.provenance.place))
            || tag
                .and_then(|tag| canonical(&tag.file).ok())
                .is_some_and(|file| files_of(importer, old).any(|it| it == file))
    }

    /// The model that the checkpoint replaces if it has changed.
    pub fn predecessor(&self) -> Option<&KnownModel> {
        self.known.iter().find(|model| Some(model.meta.id) == self.provenance.replaces)
    }

    /// Records the version of the weight files, and returns whether it differs from the predecessor's. This catches
    /// small changes that sampling would miss.
    pub fn note_version(&mut self, importer: &Importer, checkpoint: &CloudCheckpoint) -> bool {
        let version = version_of(checkpoint);
        self.provenance.version = version;
        let state = importer.view.mesh();
        let before = self.provenance.replaces.and_then(|old| state.record(old).details.provenance.as_ref()?.version);
        before.zip(version).is_some_and(|(before, now)| before != now)
    }

    /// The provenance to register for `id`. Importing a second copy of a model does not change its source, but moving
    /// it does.
    pub fn provenance_of(&self, importer: &Importer, id: ModelId) -> Option<Box<Provenance>> {
        let state = importer.view.mesh();
        let is_outdated = |known: &Provenance| {
            let path = known.place.strip_prefix(&node_prefix(importer)).map(Path::new);
            self.provenance.replaces == Some(id) || path.is_some_and(|path| path.is_absolute() && !path.exists())
        };
        let replaces = self.provenance.replaces.filter(|_| !state.models.contains_key(&id));
        let is_due = state.record(id).details.provenance.as_deref().is_none_or(is_outdated);
        is_due.then(|| Box::new(Provenance { replaces, ..self.provenance.clone() }))
    }

    /// Refuses a new version that would break the predecessor's aliases, adapters, training, rungs or precision, or
    /// would not fit.
    pub fn check_replacement(&self, importer: &Importer, sizes: &ModelSizes) -> Result<(), String> {
        let Some(known @ KnownModel { meta, name }) = self.predecessor() else { return Ok(()) };
        let mesh = importer.view.model_inputs();
        let old = mesh.state.record(meta.id);
        let (adapters, bounds) = (&old.deployment.adapters, old.precision.bounds);
        let misfit = BaseModel::of(meta.sizes.spec()).check(sizes.spec()).err().filter(|_| !adapters.is_empty());
        let mut aliases = mesh.state.aliases.iter().filter(|(_, id)| **id == meta.id).map(|(alias, _)| alias);
        // For a ladder, `sizes` describe only one file.
        let file_bounds = if self.has_rungs { Bounds::AUTO } else { bounds };
        let (why, remedy) = if let Some(why) = importer.view.quorum_lost() {
            (why, "Repeat the command when the quorum is back")
        } else if let Some(alias) = aliases.find(|alias| self.pins_version(importer, known, alias)) {
            (format!("its alias '{alias}' names the current version"), "Remove that with `coel model alias --rm`")
        } else if let Some(why) = misfit {
            let names = Vec::from_iter(adapters.keys().map(String::as_str)).join(", ");
            (format!("its adapters ({names}) do not fit the new version: {why}"), "Remove them with `coel adapter rm`")
        } else if mesh.nodes.values().any(|node| node.demand.get(&meta.id).is_some_and(|demand| demand.kept)) {
            ("a training run is using it".into(), "Repeat the command when that has ended")
        } else if old.details.ladder.is_some() && !self.has_rungs {
            ("it is a ladder, and this is one file".into(), "Name all of its rungs")
        } else if let Some(unmet) = sizes.check_expert_bounds(bounds).err().filter(|_| !self.has_rungs) {
            (format!("its precision is set to {bounds}: {unmet}"), "Change that with `coel model precision`")
        } else if let Some(why) = shortage(importer, meta.id, sizes, file_bounds) {
            (format!("the new version could not be loaded: {why}"), "Then repeat the command")
        } else {
            return Ok(());
        };
        Err(format!("model '{name}' was not updated: {why}. {remedy}, or give the new version a --name of its own"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pull_updates_only_a_model_that_is_known_to_follow_its_revision() {
        for (place, asked, is_named, expected) in [
            (Some("hf://org/m:Q8_0"), "org/m", false, true),
            (Some("hf://org/m@main:a@b.gguf"), "org/m", false, true),
            (Some("hf://org/m@v1"), "org/m", true, false),
            (Some("hf://org/m"), "org/m:Q8_0@v1", true, false),
            (Some("node 1: /models/m"), "org/m", false, false),
            (None, "org/m", false, false),
            (None, "org/m", true, true),
            (None, "org/m@v1", true, false),
            (None, "s3://bucket/m", false, true),
        ] {
            assert_eq!(follows(place, &asked.parse().unwrap(), is_named), expected, "{place:?} {asked}");
        }
    }
}
