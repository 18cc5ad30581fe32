//! Registers a checkpoint with the mesh.
//!
//! A local checkpoint is hashed in place ([`cut`]), and a remote one is downloaded by the nodes together ([`pull`]). If
//! the log is lost, a model is registered again from the weights on disk ([`restore`]). Several GGUF files of one model
//! become its precisions (`ladder`). Vision towers and embedding models are `encoders`.
//!
//! A checkpoint is registered only after all its weights are hashed and checked, so a bad one leaves no trace in the
//! mesh. A ladder's other rungs may be hashed later. Slicing and calibration follow in the `background`, unless the
//! caller waits for them. The exact weights are not copied, so the checkpoint's files must not be moved.

mod admission;
pub mod ahead;
pub(crate) mod background;
mod calibration;
mod cut;
mod encoders;
mod error;
mod files;
mod frame;
mod hash;
mod identity;
mod ladder;
mod mirrors;
mod mtp;
mod names;
pub(crate) mod ollama;
pub mod pull;
pub(crate) mod recognition;
mod registration;
mod replacement;
pub(crate) mod restore;
pub mod reuse;
mod slices;
mod source;
pub(crate) mod staging;
mod turn;
mod workspace;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use admission::ImportContext;
use ahead::Ahead;
pub use calibration::measurements;
use coel_api::service::ModelInfo;
use coel_base::system::run_blocking;
use coel_placement::budget::Limits;
use coel_store::{Attachment, Blobs, Model, ModelDetails, ModelId, Update};
use coel_transfer::fetch::Fetcher;
use coel_weights::checkpoint::Checkpoint;
use coel_weights::model_files::MODELFILE;
use cut::Cut;
pub(crate) use error::{ImportError, ImportFailure};
use files::{check_settings, load_text, read_local_files};
pub(crate) use ladder::listing::ladder_sizes;
use ollama::{OllamaModel, TEMPLATE_NOTICE};
use pull::part::PartPuller;
use registration::{Hashed, register};
pub use source::default_name;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::instrument;
use turn::Turn;

use crate::catalog::cloud::CloudModels;
use crate::catalog::encoder_files::FoundEncoder;
pub(crate) use crate::catalog::imports::Imports;
use crate::catalog::progress::{Phase, Report};
use crate::catalog::registry::{ModelMeta, ModelRegistry};
use crate::mesh::local::ChangeError;
use crate::mesh::weights::quota::Disk;
use crate::mesh::{MeshView, OwnOffer};

/// The work that an import completes before it registers the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// Like `Servable`, but a pull makes no slices even if members help. For a mesh that is known to have enough memory
    /// for the exact weights.
    Exact,
    /// Slicing and calibration are left to background work.
    Servable,
    Complete,
}

/// The options of a pull.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AddOptions {
    pub until: Until,
    /// Whether the user accepts a model that fits only by paging.
    pub may_page: bool,
    /// Whether to refuse a model that only further machines could serve.
    pub must_fit: bool,
}

impl From<Until> for AddOptions {
    fn from(until: Until) -> Self {
        Self { until, may_page: false, must_fit: false }
    }
}

/// A model's entry in the log. Empty fields of the details leave the logged values unchanged.
type Registration = (Model, ModelDetails);

/// Progress callback: the phase, the amount done, and the total.
type OnStep<'a> = &'a mut (dyn FnMut(&Phase, u64, u64) + Send);

/// The node's handles that an import uses.
#[derive(Clone)]
pub struct Importer {
    /// The data folder.
    pub data: PathBuf,
    /// The node's resource limits.
    pub limits: Limits,
    pub view: MeshView,
    /// Model metadata.
    pub registry: ModelRegistry,
    /// Weights on disk.
    pub blobs: Arc<Blobs>,
    /// Downloads weights from peers.
    pub fetcher: Fetcher,
    /// This node's advertised offer.
    pub offer: OwnOffer,
    /// The import lock and progress.
    pub imports: Imports,
    /// Checkpoints in the cloud.
    pub cloud: CloudModels,
    /// Pulls parts of cloud checkpoints into this node's blob store.
    pub pulled: PartPuller,
    /// Cancels work on other threads.
    pub stopping: CancellationToken,
}

impl Importer {
    /// A clone whose work is cancelled when the guard is dropped.
    fn guarded(&self) -> (Self, DropGuard) {
        let stopping = self.stopping.child_token();
        (Self { stopping: stopping.clone(), ..self.clone() }, stopping.drop_guard())
    }

    async fn attach(&self, model: ModelId, attachment: Attachment) -> Result<(), ChangeError> {
        self.view.update_or_local(Update::Attach { model, attachment }).await?;
        self.view.catch_up().await;
        Ok(())
    }

    /// Tells the mesh which of a model's weights are on this disk.
    async fn offer_weights(&self, meta: Arc<ModelMeta>) {
        let fetcher = self.fetcher.clone();
        let id = meta.id;
        let (complete, holds) = run_blocking(move || fetcher.inventory(id, &meta.manifest)).await;
        self.offer.set_inventory(id, complete, holds);
    }

    fn disk(&self) -> Disk {
        Disk::new(self.view.clone(), self.registry.clone(), self.blobs.clone(), self.fetcher.clone())
    }
}

/// Imports `dir`, a folder or a GGUF file, and returns at `until`. If `rungs` is not empty, those files and `dir`
/// become a ladder. Without a `name`, a known model keeps its name, and a new one is named after `dir`.
#[instrument(name = "import", skip(importer, rungs, until, progress))]
pub(crate) async fn import_until(
    importer: &Importer,
    dir: &Path,
    rungs: &[PathBuf],
    name: Option<String>,
    until: Until,
    progress: impl FnMut(Report) + Send + 'static,
) -> Result<ModelInfo, ImportError> {
    let (dir, ollama) = resolve(dir)?;
    let rungs = rungs.iter().map(|path| resolve(path)).collect::<Result<Vec<_>, _>>()?;
    let (mut rungs, ollama_rungs): (Vec<_>, Vec<_>) = rungs.into_iter().unzip();
    let called =
        name.clone().or_else(|| default_name(&dir)).filter(|name| !name.is_empty()).ok_or(ImportError::Unnamed)?;
    let source = dir.display().to_string();
    let turn = Turn::begin(&importer.imports, &source, progress).await?;
    let _tracker = importer.blobs.track();
    // A lagging follower would mistake a registered checkpoint for a new one, and then find its name taken.
    importer.view.catch_up().await;
    let path = dir.clone();
    let tokens_max = ollama.as_ref().and_then(|model| model.context_tokens);
    let embedder = run_blocking(move || FoundEncoder::embedder(&path, tokens_max)).await;
    let embedder = embedder.map_err(|cause| ImportError::Embedder { path: dir.clone(), cause })?;
    if !rungs.is_empty() {
        if embedder.is_some() {
            return Err(ImportError::EmbedderLadder);
        }
        rungs.insert(0, dir);
        let ollama = ollama.or_else(|| ollama_rungs.into_iter().flatten().next());
        return Box::pin(ladder::import(importer, rungs, ollama, name, until, &turn)).await;
    }
    // Use Ollama's name only as a default, because several of its tags may have the same weights.
    let is_ollama_name = ollama.as_ref().is_some_and(|model| model.has_name(&called));
    let mut context = ImportContext::new(importer, name.filter(|_| !is_ollama_name), called.clone()).await;
    context.ollama = ollama;
    let model = match embedder {
        Some(found) => {
            context.locate_path(importer, &dir);
            Box::pin(encoders::import_embedder(importer, found, context, &turn)).await?
        }
        None => import_checkpoint(importer, dir, context, until, &turn).await?,
    };
    if is_ollama_name {
        names::claim_source(importer, &model, &called, true, &turn).await?;
    }
    Ok(model)
}

/// The path of the weights that `path` names, and its model in Ollama's store if it is a manifest.
fn resolve(path: &Path) -> Result<(PathBuf, Option<OllamaModel>), ImportError> {
    let ollama = OllamaModel::at(path)?;
    Ok((usable_path(ollama.as_ref().map_or(path, |model| &model.file))?, ollama))
}

fn usable_path(path: &Path) -> Result<PathBuf, ImportError> {
    let path = source::canonical(path).map_err(|error| ImportError::file(path, error))?;
    if path.to_str().is_none() {
        return Err(ImportError::NotUtf8(path));
    }
    Ok(path)
}

async fn import_checkpoint(
    importer: &Importer,
    dir: PathBuf,
    mut context: ImportContext,
    until: Until,
    turn: &Turn,
) -> Result<ModelInfo, ImportError> {
    context.locate_path(importer, &dir);
    // The closure holds the import lock until the blocking work ends, which is soon after this future is dropped.
    let mut progress = turn.progress();
    let shown = turn.clone();
    let (importing, _guard) = importer.guarded();
    let assembled = run_blocking(move || {
        let checkpoint = Checkpoint::open(&dir)?;
        let (hashed, ahead) = cut(&importing, &checkpoint, &context, until, &mut progress)?;
        if context.modelfile_source().is_some_and(OllamaModel::has_template) {
            shown.note(TEMPLATE_NOTICE);
        }
        let tower = encoders::import_tower(&importing, &checkpoint, context.ollama.as_ref(), &shown);
        let mut assembled = hashed.assemble(&importing, &context, &tower, until, &mut progress)?;
        assembled.details.mtp = mtp::hash(&importing, &checkpoint);
        let weights = frame::Weights {
            manifest: &assembled.meta.manifest,
            tower: tower.entry(),
            mtp: assembled.details.mtp.as_deref(),
        };
        assembled.details.frame = frame::import(&importing, &checkpoint, context.ollama.as_ref(), &weights, &shown);
        Ok::<_, ImportError>((assembled, ahead))
    });
    // Keep `_ahead` until the model is registered, or the nodes discard the parts that they were sent.
    let (assembled, _ahead) = assembled.await?;
    register(importer, assembled, turn).await
}

/// Hashes the checkpoint, after checking that the mesh would accept it.
fn cut(
    importer: &Importer,
    checkpoint: &Checkpoint,
    context: &ImportContext,
    until: Until,
    progress: OnStep<'_>,
) -> Result<(Hashed, Ahead), ImportError> {
    let files = read_local_files(checkpoint, context.modelfile_source())?;
    let cut = Cut::new(checkpoint, &importer.blobs)?;
    // The registered models that this checkpoint may turn out to be.
    let mut candidates = Vec::new();
    for model in context.known.iter().filter(|model| model.has_files(&files)) {
        if cut.could_be(&model.meta.manifest)? {
            candidates.push(model.clone());
        }
    }
    // Report tokenizer and name errors before the weights are read.
    let text = load_text(checkpoint.spec(), &files, candidates.is_empty() && !checkpoint.is_gguf())?;
    // A Modelfile may be new although its weights are registered.
    if candidates.is_empty() || files.contains_key(MODELFILE) {
        check_settings(checkpoint.spec(), &text, &files)?;
    }
    context.check_name(importer, &candidates)?;
    let mut ahead = Ahead::default();
    if candidates.is_empty() {
        context.check_new(importer, checkpoint, true)?;
        // Send blobs to peers during hashing only for a new model. An update must first check the space on every disk.
        if context.predecessor().is_none() {
            ahead = Ahead::plan(importer, checkpoint, cut.parts(), until);
        }
    }
    let blobs = cut.run(&ahead, progress, &|| importer.stopping.is_cancelled())?;
    Ok((Hashed::new(checkpoint.spec(), cut.parts(), blobs, files, text), ahead))
}
