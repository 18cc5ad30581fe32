//! Checks from a checkpoint's headers whether the mesh can accept it, before any weights are read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use coel_cloud::Location;
use coel_placement::budget::{ModelSizes, Unmet};
use coel_placement::models::paging::PagingForecast;
use coel_placement::models::{Shortage, Unloadable};
use coel_store::{BlobId, Bounds, Ladder, MODELS_MAX, ModelId, Provenance, Rung, Split};
use coel_weights::checkpoint::Checkpoint;
use coel_weights::folder::ModelFolder;
use tracing::warn;

use super::error::Conflict;
use super::files::{self, Files};
use super::ollama::OllamaModel;
use super::{ImportError, Importer};
use crate::catalog::inventory::succession::Origin;
use crate::catalog::registry::{ModelMeta, RegistryError};

/// Placeholder for the id of a new model, which is known only once all its weights are hashed.
const NEW_MODEL: ModelId = ModelId([0; 32]);

/// Why the mesh could not run a new model.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unfit {
    /// This node's precision flags exclude the model.
    #[error(transparent)]
    Flags(Unmet),
    #[error("`coel model precision` is {wanted}: {unmet}")]
    Bounds { wanted: Bounds, unmet: Unmet },
    /// This node's budget is too small. `why` is from [`ModelSizes::explain`].
    #[error("{why}")]
    Node { why: String },
    #[error(transparent)]
    Mesh(Unloadable),
    /// The model fits only by paging, which `command` accepts.
    #[error("{}.\nTo go on, run `{command}`", paging_lines(.model, *.forecast).join(".\n"))]
    OnlyPaged { model: String, forecast: PagingForecast, command: String },
    /// The model needs further machines, and `command` downloads it ahead of them.
    #[error("{shortage}.\nTo download it for machines that join later, run `{command}`")]
    NeedsNodes { shortage: Box<Shortage>, command: String },
}

/// Tells the user that `model` fits only by paging, and how it would run.
pub(super) fn paging_lines(model: &str, forecast: PagingForecast) -> Vec<String> {
    vec![format!("model '{model}' does not fit the mesh's memory"), format!("With experts paged from disk, {forecast}")]
}

/// A registered model.
#[derive(Clone)]
pub(super) struct KnownModel {
    /// The model's metadata. For a ladder, it describes only the rung that was registered.
    pub meta: Arc<ModelMeta>,
    pub name: String,
}

impl KnownModel {
    /// Whether the model has exactly these metadata files.
    pub fn has_files(&self, files: &Files) -> bool {
        let manifest = &self.meta.manifest;
        let is_listed = |name, bytes| manifest.file(name).is_some_and(|blob| blob.id == BlobId::of(bytes));
        files::hashed(files).count() == manifest.files.len()
            && files::hashed(files).all(|(name, bytes)| is_listed(name, bytes))
    }
}

/// The context of an import: the checkpoint's name, and the registered models to compare it with.
#[derive(Clone)]
pub(super) struct ImportContext {
    /// The name that the user gave.
    pub asked: Option<String>,
    /// The name to register if the model is new.
    pub called: String,
    /// The registered models. The one whose name is `called` comes first.
    pub known: Vec<KnownModel>,
    /// Models whose manifest cannot be fetched from any member. The checkpoint may restore one of them.
    pub lost: Vec<ModelId>,
    /// The ladder that a new model is registered with. The checkpoint is its lowest rung.
    pub ladder: Option<Arc<Ladder>>,
    /// Whether the command names several files.
    pub has_rungs: bool,
    /// The models that differ from the command's ladder in their further rungs.
    pub with_other_rungs: BTreeSet<ModelId>,
    /// The further rungs that are files on this node.
    pub local_rungs: Vec<(Rung, PathBuf)>,
    /// Set if the checkpoint was named as a model in Ollama's store.
    pub ollama: Option<OllamaModel>,
    /// The first rung of a ladder that was named as such a model. Only its Modelfile is used.
    pub ollama_rung: Option<OllamaModel>,
    /// The checkpoint's location, and the registered model from that location that it would replace.
    pub provenance: Provenance,
    pub origin: Origin,
    /// Whether the predecessor is a damaged download of the same version.
    pub is_repair: bool,
    /// The pinned location of a remote checkpoint.
    pub source: Option<Location>,
    /// An alias that names the source, and is taken from its model if that has other weights.
    pub movable_alias: Option<String>,
    /// The name that must select the model after a pull.
    pub claimed: Option<String>,
    /// The model that `claimed` selects now, unless it is being trained.
    pub mergeable: Option<ModelId>,
    /// The pinned locations of a pulled ladder's files, by rung.
    pub rung_locations: BTreeMap<String, String>,
    /// Whether the user accepts a model that fits only by paging.
    pub may_page: bool,
    /// Whether to refuse a model that only further machines could serve.
    pub must_fit: bool,
}

impl ImportContext {
    pub async fn new(importer: &Importer, asked: Option<String>, called: String) -> Self {
        let mut known = Vec::new();
        let mut lost = Vec::new();
        for (id, model) in importer.view.mesh().registrations() {
            let view = &importer.view;
            match importer.registry.obtain(id, model, &view.blob_sources(&view.mesh(), id, None)).await {
                Ok(meta) => known.push(KnownModel {
                    meta: importer.registry.registered(id).unwrap_or(meta),
                    name: model.name.clone(),
                }),
                // Skip an embedding model, or a model that this release cannot read. Neither can be the same as a
                // readable checkpoint.
                Err(RegistryError::Unusable(_)) => {}
                Err(error) => {
                    warn!(model = model.name, %error, "cannot compare the checkpoint with this model until it is sliced");
                    lost.push(id);
                }
            }
        }
        known.sort_by_key(|model| model.name != called);
        Self {
            origin: Origin {
                called: called.clone(),
                is_named: asked.is_some(),
                misread: importer.registry.flawed(),
                ..Origin::default()
            },
            is_repair: false,
            source: None,
            movable_alias: None,
            claimed: None,
            mergeable: None,
            rung_locations: BTreeMap::new(),
            may_page: false,
            must_fit: false,
            asked,
            called,
            known,
            lost,
            ladder: None,
            has_rungs: false,
            with_other_rungs: BTreeSet::new(),
            local_rungs: Vec::new(),
            ollama: None,
            ollama_rung: None,
            provenance: Provenance::default(),
        }
    }

    /// The model in Ollama's store whose Modelfile applies.
    pub fn modelfile_source(&self) -> Option<&OllamaModel> {
        self.ollama.as_ref().or(self.ollama_rung.as_ref())
    }

    pub fn model(&self, id: ModelId) -> Option<&KnownModel> {
        self.known.iter().find(|model| model.meta.id == id)
    }

    /// Whether the user may mean `model`. If the user gave a different name, the checkpoint is assumed to be a new
    /// model until it is fully hashed.
    pub fn may_mean(&self, model: &KnownModel) -> bool {
        self.asked.as_ref().is_none_or(|name| *name == model.name)
    }

    /// The registered models that the files could be added to as rungs: ladders first, then the model named `called`,
    /// then by size.
    pub fn extensible(&self, importer: &Importer) -> Vec<KnownModel> {
        let state = importer.view.mesh();
        let mut models: Vec<_> = self.known.iter().filter(|model| self.may_mean(model)).cloned().collect();
        // Only quantized models and ladders can take a rung. A float checkpoint uses its own slices instead.
        models.retain(|it| {
            it.meta.sizes.spec().quantization().is_some() || state.record(it.meta.id).details.ladder.is_some()
        });
        models.sort_by_cached_key(|KnownModel { meta, name }| {
            let bytes: u64 = meta.manifest.slices().map(|slices| slices.exact.bytes).sum();
            (state.record(meta.id).details.ladder.is_none(), *name != self.called, bytes)
        });
        models
    }

    /// Checks that the name can be used, either for one of the matching `candidates` or for a new model.
    pub fn check_name(&self, importer: &Importer, candidates: &[KnownModel]) -> Result<(), ImportError> {
        if self.predecessor().is_some() {
            return Ok(());
        }
        self.check_name_for(importer, &Vec::from_iter(candidates.iter().map(|model| model.meta.id)))
    }

    /// Like [`Self::check_name`], for a checkpoint that replaces no model.
    pub fn check_name_for(&self, importer: &Importer, candidates: &[ModelId]) -> Result<(), ImportError> {
        let mut log = importer.view.mesh();
        if let Some(alias) = &self.movable_alias {
            Arc::make_mut(&mut log).aliases.remove(alias);
        }
        let check = |id: ModelId| {
            let registered = log.registration(id).map(|model| &model.name);
            log.check_registration(id, self.asked.as_ref().or(registered).unwrap_or(&self.called))
        };
        let is_default_taken = self.asked.is_none() && log.find(&self.called).is_some();
        let alike = candidates.iter().copied();
        let outcomes: Vec<_> = alike.chain([NEW_MODEL]).chain(self.lost.iter().copied()).map(check).collect();
        if outcomes.iter().any(Result::is_ok) {
            return Ok(());
        }
        let Some(Err(refusal)) = outcomes.into_iter().next() else { return Ok(()) };

        // Without a candidate, give a more specific reason if there is one.
        if candidates.is_empty() {
            if log.models.len() >= MODELS_MAX {
                return Err(Conflict::TooManyModels.into());
            }
            if self.ollama.is_some() && log.aliases.contains_key(&self.called) {
                return Err(Conflict::AliasOfOther { name: self.called.clone() }.into());
            }
            if is_default_taken {
                return Err(Conflict::DefaultNameTaken { name: self.called.clone() }.into());
            }
        }
        Err(refusal.into())
    }

    /// Refuses a new model that the mesh could not run. `is_in_place` is set if this node reads it without keeping a
    /// copy.
    pub fn check_new(
        &self,
        importer: &Importer,
        checkpoint: &Checkpoint,
        is_in_place: bool,
    ) -> Result<(), ImportError> {
        let sizes = self.check_usable(importer, checkpoint)?;
        check_fit(importer, &self.called, &sizes, is_in_place)?;
        Ok(())
    }

    /// The checks of [`Self::check_new`] other than [`check_fit`]. Returns the model's sizes.
    pub fn check_usable(&self, importer: &Importer, checkpoint: &Checkpoint) -> Result<ModelSizes, ImportError> {
        checkpoint.check_all_used()?;
        let sizes = ModelSizes::of_folder(&ModelFolder::Checkpoint(checkpoint.clone()));
        self.check_replacement(importer, &sizes)?;
        let state = importer.view.mesh();
        // Only the first model inherits the setting of `coel model precision`.
        let wanted = if state.default.is_none() { state.template.precision.bounds } else { Bounds::AUTO };
        match (sizes.check_precisions(&importer.limits), sizes.check_expert_bounds(wanted)) {
            // A ladder's higher rungs have the precisions that this file lacks.
            _ if self.ladder.is_some() => {}
            (Err(unmet @ Unmet::TooPrecise(_)), _) => return Err(Unfit::Flags(unmet).into()),
            (_, Err(unmet)) => return Err(Unfit::Bounds { wanted, unmet }.into()),
            _ => {}
        }
        Ok(sizes)
    }
}

/// Checks that the model fits the members with all other models unloaded. A shortage is returned instead of refused if
/// more memory can be expected. That is the case while a member is down, or while the mesh cannot serve any model yet.
pub(super) fn check_fit(
    importer: &Importer,
    name: &str,
    sizes: &ModelSizes,
    is_in_place: bool,
) -> Result<Option<Box<Shortage>>, Unfit> {
    let mesh = importer.view.model_inputs();
    let can_serve_any = mesh.state.chat_models().any(|id| mesh.can_hold(id, Bounds::AUTO).is_ok());
    // If the only member cannot hold even one layer, it could not run a stage after other nodes join either.
    let cannot_run_a_stage = mesh.state.members.len() == 1 && !sizes.fits_a_layer(&importer.limits);
    if !can_serve_any && (cannot_run_a_stage || mesh.state.settings.split == Split::Experts) {
        sizes.check_memory(name, &importer.limits).map_err(|short| Unfit::Node { why: sizes.explain(&short) })?;
    }
    let fit = if is_in_place { mesh.can_import(name, sizes) } else { mesh.can_add(name, sizes) };
    let Err(why) = fit else { return Ok(None) };
    let shortage = match &why {
        Unloadable::Short(shortage) if can_serve_any && shortage.down.is_empty() => return Err(Unfit::Mesh(why)),
        Unloadable::Short(shortage) => Some(shortage.clone()),
        _ => None,
    };
    warn!(%why, "the mesh may not be able to load this model yet");
    Ok(shortage)
}
