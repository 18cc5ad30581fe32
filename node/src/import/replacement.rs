//! Describes a checkpoint's origin for the [`predecessor`] rule, and checks that the model found may be replaced.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use coel_adapters::{AdapterError, BaseModel};
use coel_cloud::Location;
use coel_placement::budget::{ModelSizes, Unmet};
use coel_placement::models::Unloadable;
use coel_store::{BlobId, Bounds, Manifest, MeshState, ModelId, Provenance, Segment};
use coel_weights::hub_cache;
use coel_weights::model_files::MODELFILE;
use coel_weights::model_files::limits::read_model_file;

use super::admission::{ImportContext, KnownModel};
use super::error::Conflict;
use super::files::{self, Files};
use super::identity::{Content, Identity, Registered, Relation, Tower, distinguishing, identify, would_overwrite};
use super::ladder::note::is_changed_rung;
use super::source::{canonical, default_name};
use super::{ImportError, Importer};
use crate::catalog::cloud::checkpoint::CloudCheckpoint;
use crate::catalog::inventory::succession::{LocalPlace, check_importable, own_source, predecessor, revision};

/// Why a model cannot be replaced by its new version, with the remedy.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("{why}. Repeat the command when the quorum is back")]
    NoQuorum { why: String },
    #[error("its alias '{alias}' names the current version. Remove that with `coel model alias --rm`")]
    PinnedAlias { alias: String },
    #[error("its adapters ({}) do not fit the new version: {cause}. Remove them with `coel adapter rm`", .names.join(", "))]
    Adapters { names: Vec<String>, cause: AdapterError },
    #[error("a training run is using it. Repeat the command when that has ended")]
    Training,
    #[error("it is a ladder, and this is one file. Name all of its rungs")]
    SingleFile,
    #[error("its precision is set to {bounds}: {unmet}. Change that with `coel model precision`")]
    Precision { bounds: Bounds, unmet: Unmet },
    #[error("the new version could not be loaded: {0}. Then repeat the command")]
    Unloadable(Unloadable),
}

/// The stored form of the place of `path` on this node.
fn local_place(importer: &Importer, path: &str) -> String {
    LocalPlace { node: importer.view.node(), path }.to_string()
}

/// A commit-independent name for `path`, if it is in the Hugging Face cache's snapshot of the default branch.
fn on_cached_branch(path: &Path) -> Option<String> {
    let repository = path.ancestors().filter(|dir| hub_cache::repository(dir).is_some()).last()?;
    let commit = read_model_file("main", &repository.join("refs/main")).ok()?;
    let commit = coel_os::text::decode(&commit).ok()?;
    let file = path.strip_prefix(repository.join("snapshots").join(commit.trim())).ok()?;
    Some(format!("main/{} in {}", file.display(), repository.display()))
}

/// The files on this node that hold the exact weights of `model`, with one item per segment.
fn files_of(importer: &Importer, model: &KnownModel) -> impl Iterator<Item = PathBuf> {
    let blobs = model.meta.manifest.slices().map(|slices| importer.blobs.segments(&slices.exact));
    blobs.flatten().flatten().filter_map(|segment| match segment {
        Segment::File { path, .. } => Some(path),
        _ => None,
    })
}

/// A hash of the weight files' versions, if their server reports them.
pub(super) fn version_of(checkpoint: &CloudCheckpoint) -> Option<BlobId> {
    let versions = checkpoint.states().into_keys().map(|name| checkpoint.repository().version(&name));
    versions.collect::<Option<String>>().map(|all| BlobId::of(all.as_bytes()))
}

/// The reason that a version of these `sizes` could not be loaded in place of `old`. `None` if it fits, or if the whole
/// mesh is already too small for `old`.
fn shortage(importer: &Importer, old: ModelId, sizes: &ModelSizes, bounds: Bounds) -> Option<Unloadable> {
    let mut mesh = importer.view.model_inputs();
    // A shortage that neither down members nor pinned models explain is one of the whole mesh.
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

pub(super) fn is_in_training(importer: &Importer, model: ModelId) -> bool {
    let mesh = importer.view.model_inputs();
    mesh.nodes.values().any(|node| node.demand.get(&model).is_some_and(|demand| demand.kept))
}

impl ImportContext {
    /// Records that the checkpoint or a rung is at `path`, and looks for the model that was imported from there.
    pub fn locate_path(&mut self, importer: &Importer, path: &Path) {
        // In Ollama's store and the Hugging Face cache, the path of the weights changes with each version. Record a
        // name that stays the same instead.
        let ollama = self.ollama.clone();
        let path = match &ollama {
            Some(model) => model.manifest.clone(),
            None => hub_cache::checkpoint(path),
        };
        let path = canonical(&path).unwrap_or(path);
        let place = on_cached_branch(&path).unwrap_or_else(|| path.display().to_string());
        self.provenance.place = local_place(importer, &place);
        self.origin.places.insert(self.provenance.place.clone());
        if let Some(former) = ollama.as_ref().and_then(|model| model.former_manifest()) {
            self.origin.places.insert(local_place(importer, &former.to_string_lossy()));
        }

        let state = importer.view.mesh();
        if let Some(ollama) = &ollama {
            let names = state.registrations().map(|(_, model)| model.name.clone());
            self.origin.default_names.extend(names.filter(|name| ollama.has_name(name)));
        } else {
            self.origin.default_names.extend(default_name(&path));
        }

        for model @ KnownModel { meta, .. } in &self.known {
            // A model without a recorded source path is matched by the files that its blobs refer to.
            let is_unrecorded = state.record(meta.id).details.provenance.is_none();
            let is_at_path = |file: PathBuf| file == path || file.parent() == Some(&path);
            let mut files = files_of(importer, model).peekable();
            let is_stored_here = is_unrecorded && files.peek().is_some() && files.all(is_at_path);
            if is_stored_here || is_changed_rung(&importer.data, meta.id, &path) {
                self.origin.read_by.insert(meta.id);
            }
        }
        self.find_predecessor(importer);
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
        if let Some(aliased) = state.find(self.provenance.place.trim_start_matches("hf://")) {
            let record = state.record(aliased);
            let name = &record.registration.name;
            let first_pulled = record.details.provenance.as_ref().and_then(|it| it.place.parse::<Location>().ok());
            let mut defaults = first_pulled.iter().chain([opened.location()]).map(Location::model_name);
            let was_alias = record.details.provenance.as_ref().is_some_and(|it| it.was_alias);
            if was_alias || *name == asked.name() || defaults.any(|default| default == *name) {
                self.origin.default_names.insert(name.clone());
            }
        }
        self.origin.places.insert(self.provenance.place.clone());
        self.origin.remote.push((asked.clone(), opened.location().clone()));
        self.find_predecessor(importer);
    }

    /// Chooses the predecessor from all the files that have been located so far.
    pub fn find_predecessor(&mut self, importer: &Importer) {
        let found = predecessor(&importer.view.mesh(), &self.origin);
        self.provenance.replaces = found.filter(|id| self.known.iter().any(|model| model.meta.id == *id));
    }

    /// Whether `alias` refers specifically to the version `old`. It does if it names a different Hub revision, or an
    /// Ollama tag that still points to the old weights.
    fn pins_version(&self, importer: &Importer, old: &KnownModel, alias: &str) -> bool {
        let revision_of = |text: &str| revision(&text.parse().ok()?);
        if revision_of(alias).is_some_and(|pinned| Some(pinned) != revision_of(&self.provenance.place)) {
            return true;
        }
        let other_tag = self.ollama.as_ref().and_then(|new| new.sibling(alias).filter(|tag| tag.file != new.file));
        let tagged_file = other_tag.and_then(|tag| canonical(&tag.file).ok());
        tagged_file.is_some_and(|tagged| files_of(importer, old).any(|file| file == tagged))
    }

    /// The model that the checkpoint replaces if it has changed.
    pub fn predecessor(&self) -> Option<&KnownModel> {
        self.model(self.provenance.replaces?)
    }

    /// Whether a server has confirmed that the checkpoint is current.
    pub fn is_confirmed(&self) -> bool {
        !self.origin.remote.is_empty()
    }

    /// Records the pinned location and the version of the checkpoint that is registered.
    pub fn note_source(&mut self, checkpoint: &CloudCheckpoint) {
        self.source = Some(checkpoint.location().clone()).filter(|location| location.folder().is_none());
        self.provenance.source = self.source.as_ref().map(ToString::to_string);
        self.provenance.version = version_of(checkpoint);
    }

    /// Whether the model follows the command's source, under whichever name.
    pub fn is_source_of(&self, state: &MeshState, id: ModelId) -> bool {
        let record = state.record(id);
        let is_same_commit = self.source.is_some() && own_source(record) == self.source;
        self.origin.shares_source(record, true) || (record.details.provenance.is_none() && is_same_commit)
    }

    /// Whether `location` is the command's source at any revision.
    pub fn is_same_repository(&self, location: &Location) -> bool {
        self.source.as_ref().is_some_and(|source| source.without_revision() == location.without_revision())
    }

    /// How the registered model `id` relates to the command's checkpoint.
    pub fn relation(&self, state: &MeshState, id: ModelId) -> Relation {
        if self.with_other_rungs.contains(&id) {
            return Relation::Mixed;
        }
        if self.provenance.replaces == Some(id) {
            return Relation::Predecessor;
        }
        let record = state.record(id);
        let own = own_source(record);
        // Whether the command refers to this model. It does not if it updates another one.
        let is_meant = match (&self.asked, &own) {
            _ if self.provenance.replaces.is_some() => false,
            (Some(name), _) => *name == record.registration.name,
            (None, Some(_)) if self.is_confirmed() => self.is_source_of(state, id),
            (None, Some(own)) => self.source.is_none() || self.is_same_repository(own),
            (None, None) => true,
        };
        if is_meant {
            return Relation::Related;
        }
        let tower_source = record.details.tower.as_ref().and_then(|it| it.source.as_ref()?.parse::<Location>().ok());
        let has_no_recorded_source = record.details.provenance.as_ref().is_none_or(|it| it.source.is_none());
        match own.zip(tower_source) {
            Some((own, tower)) if has_no_recorded_source && own.without_revision() != tower.without_revision() => {
                Relation::Mixed
            }
            _ => Relation::Foreign,
        }
    }

    /// Applies [`identify`] to the registered models.
    pub fn identify(
        &self,
        state: &MeshState,
        manifest: &Manifest,
        tower: &Tower,
        files: &Files,
    ) -> Result<Identity, ImportError> {
        let extra = files::extra(files);
        // Extra files are updated in place, unless an alias from another source needs the old ones.
        let outdated = self.provenance.replaces.filter(|old| {
            let logged = &state.record(*old).details.files;
            let extra = distinguishing(&extra, logged);
            let to_log = files::keeping_user_template(&extra, logged);
            self.heir(state).is_some() && !to_log.is_empty() && to_log != *logged
        });
        // Only a command with a model's source or name may change the extra files that it has.
        let must_keep_files = |id: ModelId| {
            let record = state.record(id);
            let has_name_or_source = record.registration.name == self.called || self.is_source_of(state, id);
            // A model that was registered without its Modelfile has the one that its name has in Ollama's store.
            let in_store = || self.ollama.as_ref()?.sibling(&record.registration.name)?.modelfile().ok()?;
            let modelfile = record.details.files.get(MODELFILE).cloned().or_else(in_store);
            let has_other_modelfile = modelfile.as_ref() != extra.get(MODELFILE);
            !has_name_or_source && (has_other_modelfile || would_overwrite(&record.details, &extra))
        };
        let relation_with_files = |id: ModelId| match self.relation(state, id) {
            _ if outdated == Some(id) => Relation::Mixed,
            Relation::Related if must_keep_files(id) => Relation::Foreign,
            relation => relation,
        };
        let models = state.models.iter().map(|(&id, record)| Registered {
            id,
            manifest: self.model(id).map(|model| &*model.meta.manifest),
            details: &record.details,
            relation: relation_with_files(id),
        });
        let identity = identify(&Content { manifest, tower, files: &extra }, &Vec::from_iter(models))?;
        if let Some(id) = identity.registered {
            self.check_duplicate(state, id)?;
        }
        Ok(identity)
    }

    /// Refuses an update whose new version is the registered model `id`, if the name would keep the old version.
    pub fn check_duplicate(&self, state: &MeshState, id: ModelId) -> Result<(), ImportError> {
        check_importable(state, id)?;
        let Some(old) = self.provenance.replaces else { return Ok(()) };
        let name_keeps_old = old != id && state.named(&self.called) == Some(old);
        if name_keeps_old && self.merged_into(state, id).is_none() {
            let twin = state.record(id).registration.name.clone();
            return Err(Conflict::Duplicate { model: self.called.clone(), twin }.into());
        }
        Ok(())
    }

    /// The provenance to register for `id`, or `None` to keep the recorded one. A second copy of a checkpoint keeps the
    /// recorded place, and becomes the mirror if it is remote. A moved checkpoint updates the place.
    pub fn provenance_of(&self, importer: &Importer, id: ModelId) -> Option<Box<Provenance>> {
        let state = importer.view.mesh();
        let Some(record) = state.models.get(&id) else { return Some(self.provenance.clone().into()) };
        let now = Provenance { replaces: record.details.replaces(), ..self.provenance.clone() };
        let is_own = self.is_source_of(&state, id);
        let Some(known) = record.details.provenance.as_deref() else {
            let is_other_source = self.source.is_some() && !is_own && record.registration.source.is_some();
            return (!is_other_source).then(|| now.into());
        };
        let on_this_node = LocalPlace::parse(&known.place).filter(|place| place.node == importer.view.node());
        let path = on_this_node.map(|place| Path::new(place.path));
        let has_moved = path.is_some_and(|path| path.is_absolute() && !path.exists());
        let is_checked = known.is_checked || now.is_checked;
        let mut next = if self.source.is_none() && (has_moved || self.provenance.replaces == Some(id)) {
            // Local files take the place of the recorded ones.
            Provenance { place: now.place, version: now.version, ..known.clone() }
        } else if !self.is_confirmed() {
            // No server has confirmed this copy, so the recorded source stays.
            Provenance { is_checked, ..known.clone() }
        } else if has_moved {
            // The recorded files are gone, so the remote copy becomes the source.
            now
        } else if is_own {
            // The model's own source was pulled again.
            Provenance { place: known.place.clone(), is_checked, ..now }
        } else {
            // A remote copy from another source becomes the mirror.
            let source = own_source(record).map(|source| source.to_string());
            Provenance { source, mirror: now.source, is_checked, ..known.clone() }
        };
        next.mirror_aliases.clone_from(&known.mirror_aliases);
        next.was_alias = known.was_alias;
        self.record_names(&state, id, &mut next);
        (next != *known).then(|| next.into())
    }

    /// Refuses a new version that would break the predecessor's aliases, adapters, training, rungs or precision, or
    /// would not fit.
    pub fn check_replacement(&self, importer: &Importer, sizes: &ModelSizes) -> Result<(), ImportError> {
        let Some(known @ KnownModel { meta, name }) = self.predecessor() else { return Ok(()) };
        let mesh = importer.view.model_inputs();
        let old = mesh.state.record(meta.id);
        let adapters = &old.deployment.adapters;
        let bounds = old.precision.bounds;
        let misfit =
            if adapters.is_empty() { None } else { BaseModel::of(meta.sizes.spec()).check(sizes.spec()).err() };
        let mut aliases = mesh.state.aliases.iter().filter(|(_, id)| **id == meta.id).map(|(alias, _)| alias);
        // For a ladder, `sizes` describe only one of its files, so the model's precision bounds do not apply to them.
        let file_bounds = if self.has_rungs { Bounds::AUTO } else { bounds };
        let obstacle = if let Some(why) = importer.view.quorum_lost() {
            Obstacle::NoQuorum { why }
        } else if let Some(alias) = aliases.find(|alias| !self.is_repair && self.pins_version(importer, known, alias)) {
            Obstacle::PinnedAlias { alias: alias.clone() }
        } else if let Some(cause) = misfit {
            Obstacle::Adapters { names: adapters.keys().cloned().collect(), cause }
        } else if is_in_training(importer, meta.id) {
            Obstacle::Training
        } else if old.details.ladder.is_some() && !self.has_rungs {
            Obstacle::SingleFile
        } else if !self.has_rungs
            && let Err(unmet) = sizes.check_expert_bounds(bounds)
        {
            Obstacle::Precision { bounds, unmet }
        } else if let Some(why) = shortage(importer, meta.id, sizes, file_bounds) {
            Obstacle::Unloadable(why)
        } else {
            return Ok(self.check_room_for_heir(&mesh.state)?);
        };
        Err(ImportError::Irreplaceable { model: name.clone(), obstacle: Box::new(obstacle) })
    }
}
