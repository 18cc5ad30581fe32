//! Which registered model a checkpoint is a new version of, and whether it may replace that.

use std::path::Path;

use coel_adapters::BaseModel;
use coel_cloud::Location;
use coel_model::weights::hub_cache;
use coel_store::internal::{ModelRecord, Provenance};
use coel_store::{ModelId, Segment, Wish};

use super::Importer;
use super::admission::{Application, Known};
use super::source::canonical;
use crate::budget::ModelSizes;
use crate::catalog::cloud::checkpoint::CloudCheckpoint;

/// Other nodes may have other files at the same paths.
fn node_prefix(importer: &Importer) -> String {
    format!("node {}: ", importer.view.node())
}

impl Application {
    /// Notes that the checkpoint is at `path`, and looks for the model that was imported from there.
    pub fn locate_path(&mut self, importer: &Importer, path: &Path) {
        let path = canonical(path).unwrap_or_else(|_| path.to_owned());
        // Ollama's store and the Hugging Face cache give each version another path.
        let is_blob = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("sha256-"));
        let cache = || path.ancestors().filter(|dir| hub_cache::repository(dir).is_some()).last();
        self.provenance.place = match path.parent().filter(|_| is_blob).or_else(cache) {
            Some(store) => format!("{} in {}", self.called, store.display()),
            None => format!("{}{}", node_prefix(importer), path.display()),
        };
        // Earlier releases recorded no place, but the blobs refer to the files.
        self.find_predecessor(importer, |model, record| {
            let blobs = model.meta.manifest.trunk.iter().map(|part| importer.blobs.lies_in(&part.slices.exact));
            let mut files = blobs.flatten().flatten().filter_map(|segment| match segment {
                Segment::File { path: file, .. } => Some(file == path || file.parent() == Some(&path)),
                _ => None,
            });
            record.details.provenance.is_none() && files.next() == Some(true) && files.all(|is_there| is_there)
        });
    }

    /// The same for a pull of `asked`, which has led to `opened`.
    pub fn locate(&mut self, importer: &Importer, asked: &Location, opened: &Location) {
        if let Some(path) = asked.folder() {
            return self.locate_path(importer, path);
        }
        self.provenance.place = asked.to_string();
        // Several tags lead to one file, but a revision that the user has named is a source of its own.
        let follows_head = |location: &Location| *location == location.without_revision();
        self.find_predecessor(importer, |_, record| {
            let place = record.details.provenance.as_ref().and_then(|it| it.place.parse::<Location>().ok());
            let rungs = record.details.ladder.iter().flat_map(|it| it.iter()).map(|(_, rung)| &rung.location);
            let mut files = rungs.chain([&record.registration.source]).flatten();
            follows_head(asked)
                && place.as_ref().is_none_or(follows_head)
                && files
                    .any(|it| it.parse().is_ok_and(|it: Location| it.without_revision() == opened.without_revision()))
        });
    }

    /// The model of this name if it has the same source. Without `--name`, also the only model from this place.
    fn find_predecessor(&mut self, importer: &Importer, has_same_files: impl Fn(&Known, &ModelRecord) -> bool) {
        let state = importer.view.mesh();
        let record = |model: &Known| state.record(model.meta.id);
        let is_from_here = |model: &&Known| {
            record(model).details.provenance.as_ref().is_some_and(|it| it.place == self.provenance.place)
        };
        let staying = || self.known.iter().filter(|it| self.may_mean(it) && record(it).wish != Some(Wish::Remove));
        let named = staying().find(|model| state.find(&self.called) == Some(model.meta.id));
        let only = || staying().find(is_from_here).filter(|_| staying().filter(is_from_here).count() == 1);
        let found = named.filter(|model| is_from_here(model) || has_same_files(model, record(model))).or_else(only);
        self.provenance.replaces = self.provenance.replaces.or(found.map(|model| model.meta.id));
    }

    /// The model that the checkpoint replaces if it has changed.
    pub fn predecessor(&self) -> Option<&Known> {
        self.known.iter().find(|model| Some(model.meta.id) == self.provenance.replaces)
    }

    /// Notes the version of the weight files, and returns whether the predecessor had another. Samples miss small changes.
    pub fn note_version(&mut self, importer: &Importer, checkpoint: &CloudCheckpoint) -> bool {
        let versions = checkpoint.states().into_keys().map(|name| checkpoint.repository().version(&name));
        let version = versions.collect::<Option<String>>().map(|all| coel_store::BlobId::of(all.as_bytes()));
        self.provenance.version = version;
        let state = importer.view.mesh();
        let before = self.provenance.replaces.and_then(|old| state.record(old).details.provenance.as_ref()?.version);
        before.zip(version).is_some_and(|(before, now)| before != now)
    }

    /// What to register for `id`. Importing a second copy of a model does not change its source, but moving it does.
    pub fn provenance_of(&self, importer: &Importer, id: ModelId) -> Option<Box<Provenance>> {
        let state = importer.view.mesh();
        let is_outdated = |known: &Provenance| {
            let path = known.place.strip_prefix(&node_prefix(importer));
            self.provenance.replaces == Some(id) || path.is_some_and(|path| !Path::new(path).exists())
        };
        let replaces = self.provenance.replaces.filter(|_| !state.models.contains_key(&id));
        let is_due = state.record(id).details.provenance.as_deref().is_none_or(is_outdated);
        is_due.then(|| Box::new(Provenance { replaces, ..self.provenance.clone() }))
    }

    /// Refuses a new version that would lose something of its predecessor.
    pub fn check_replacement(&self, importer: &Importer, sizes: &ModelSizes) -> Result<(), String> {
        let Some(Known { meta, name }) = self.predecessor() else { return Ok(()) };
        let mesh = importer.view.model_inputs();
        let old = mesh.state.record(meta.id);
        let (adapters, bounds) = (&old.deployment.adapters, old.precision.bounds);
        let misfit = BaseModel::of(meta.sizes.spec()).check(sizes.spec()).err().filter(|_| !adapters.is_empty());
        let (why, remedy) = if let Some(why) = importer.view.quorum_lost() {
            (why, "Repeat the command when the quorum is back")
        } else if let Some(why) = misfit {
            let names = Vec::from_iter(adapters.keys().map(String::as_str)).join(", ");
            (format!("its adapters ({names}) do not fit the new version: {why}"), "Remove them with `coel adapter rm`")
        } else if mesh.nodes.values().any(|node| node.demand.get(&meta.id).is_some_and(|demand| demand.kept)) {
            ("a training run is using it".into(), "Repeat the command when that has ended")
        } else if old.details.ladder.is_some() && !self.has_rungs {
            ("it is a ladder, and this is one file".into(), "Name all of its rungs")
        } else if let Some(unmet) = sizes.check_expert_bounds(bounds).err().filter(|_| !self.has_rungs) {
            (format!("its precision is set to {bounds}: {unmet}"), "Change that with `coel model precision`")
        } else {
            return Ok(());
        };
        Err(format!("model '{name}' was not updated: {why}. {remedy}, or give the new version a --name of its own"))
    }
}
