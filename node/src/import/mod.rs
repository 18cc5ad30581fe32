//! Registers a checkpoint with the mesh: makes blobs of it, measures its experts, and tells the log. One in a folder of this machine is
//! cut where it lies ([`cut`]); one in the cloud is fetched by the nodes together ([`pull`]). One whose log is lost is registered again from
//! the weights on the disk ([`restore`]).
//!
//! Nothing is registered before everything is checked and kept, so a bad checkpoint or a full disk leaves no trace in the mesh. The next
//! import finds what an interrupted one had kept ([`cut`]). The exact weights are not copied: they stay in the checkpoint's files,
//! which must stay where they are.

mod admission;
mod cut;
mod files;
pub mod pull;
pub mod restore;
pub(crate) mod reuse;
mod source;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coel_model::text::model::TextModel;
use coel_model::tools::popularity::{CALIBRATION_NAME, CALIBRATION_TEXT};
use coel_model::tools::survey;
use coel_model::tools::survey::{Calibration, Survey, SurveyError, SurveySource};
use coel_model::weights::checkpoint::Checkpoint;
use coel_model::weights::config::ModelSpec;
use coel_model::weights::error::LoadError;
use coel_model::weights::input::fault;
use coel_model::weights::layout::ExpertId;
use coel_model::weights::memory::Buffer;
use coel_model::weights::memory::WeightBytes;
use coel_model::weights::parts::PartKind;
use coel_model::weights::slices::PartBlobs;
use coel_model::weights::slices::Precision;
use coel_model::weights::tensors::Tensors;
use coel_store::manifest::FORMAT;
use coel_store::{BlobEntry, BlobId, Blobs, FileEntry, Loss, Manifest, Model, ModelDetails, PartEntry, Slices, Update};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{info, instrument};

pub use crate::catalog::imports::{ImportProgress, Imports};
pub use crate::compat::in_import::*;
pub use source::default_name;

use crate::base::ids;
use crate::base::system::{run_blocking, trim_heap};
use crate::catalog::cloud::CloudModels;
use crate::catalog::registry::{ExtraFiles, ModelMeta, ModelRegistry};
use crate::config::Limits;
use crate::mesh::disk::Disk;
use crate::mesh::{MeshView, OwnOffer};
use admission::{Application, Known};
use coel_api::service::ModelInfo;
use coel_transfer::fetch::Fetcher;
use cut::{Cut, CutError};
use files::{Files, load_text, read_files};
use pull::part::PartPuller;

/// A step of the import, for progress: what is counted, how many are done, of how many.
pub type Progress<'a> = &'a mut (dyn FnMut(&str, u64, u64) + Send);

/// What an import needs of the node.
#[derive(Clone)]
pub struct Importer {
    /// The data folder.
    pub data: PathBuf,
    /// What the node may take.
    pub limits: Limits,
    /// The mesh.
    pub view: MeshView,
    /// Models without tensors.
    pub registry: ModelRegistry,
    /// Weights on disk.
    pub blobs: Arc<Blobs>,
    /// Weights from peers.
    pub fetcher: Fetcher,
    /// What this node offers the mesh.
    pub offer: OwnOffer,
    /// The import that runs.
    pub imports: Imports,
    /// Checkpoints in the cloud.
    pub cloud: CloudModels,
    /// Pulls parts of them into this node's blobs.
    pub pulled: PartPuller,
    /// Ends work on other threads.
    pub stopping: CancellationToken,
}

impl Importer {
    /// The same, whose work ends when the guard is dropped.
    fn guarded(&self) -> (Self, DropGuard) {
        let stopping = self.stopping.child_token();
        (Self { stopping: stopping.clone(), ..self.clone() }, stopping.drop_guard())
    }

    fn disk(&self) -> Disk {
        Disk::new(self.view.clone(), self.registry.clone(), self.blobs.clone(), self.fetcher.clone())
    }
}

/// Imports `dir`, a folder or a GGUF file, under `name`; without one, under the name that the mesh knows the model by, or under the directory's.
///
/// # Errors
/// In words: what is wrong with the checkpoint, the budget or the mesh, and what to do.
#[instrument(skip(importer, progress))]
pub async fn import(
    importer: &Importer,
    dir: &Path,
    name: Option<String>,
    mut progress: impl FnMut(&str, u64, u64) + Send + 'static,
) -> Result<ModelInfo, String> {
    let dir = source::canonical(dir).map_err(|error| fault::explain(dir, &error))?;
    if dir.to_str().is_none() {
        return Err(format!("{dir:?}: a node needs a path that is valid UTF-8; rename the folder"));
    }
    let called =
        name.clone().or_else(|| default_name(&dir)).filter(|name| !name.is_empty()).ok_or("give the model a --name")?;
    let source = dir.display().to_string();
    let turn = importer.imports.begin(&source, |same| progress(&same.what, same.done, same.total)).await?;
    let _tracker = importer.blobs.track();
    // A follower that lags would take a registered checkpoint for a new one, and then find its name taken.
    importer.view.catch_up().await;
    let application = Application::new(importer, name.clone(), called.clone()).await;
    // It lasts for as long as the work on another thread does, which ends soon after this future.
    let shown = turn.clone();
    let mut progress = move |what: &str, done, total| {
        shown.set(what, done, total);
        progress(what, done, total);
    };
    let (importing, _guard) = importer.guarded();
    let (meta, model) = run_blocking(move || {
        let checkpoint = Checkpoint::open(&dir).map_err(|error| error.to_string())?;
        let meta = cut(&importing, &checkpoint, &application, &mut progress)?;
        let manifest = meta.manifest.clone();
        let mut experts = CutExperts {
            blobs: &importing.blobs,
            checkpoint: &checkpoint,
            manifest: &manifest,
            stopping: &importing.stopping,
            progress: &mut progress,
        };
        let model = registered_or_measured(&importing, called, &meta, &checkpoint.trunk(), &mut experts)?;
        Ok::<_, String>((meta, model))
    })
    .await?;
    register(importer, meta, model, name).await
}

/// Registers a model whose blobs are there, under `name` if one was given.
async fn register(
    importer: &Importer,
    made: Assembled,
    (found, mut details): Registration,
    name: Option<String>,
) -> Result<ModelInfo, String> {
    run_blocking(trim_heap).await;
    let Assembled { meta, extra_files } = made;
    let (id, model) = (meta.id, Model { name: name.unwrap_or(found.name.clone()), ..found });
    let logged_files = files::keeping_user_template(&extra_files, &importer.view.mesh().record(id).details.files);
    details.files.clone_from(&logged_files);
    let name = model.name.clone();

    let meta = importer.registry.insert_with(meta, &extra_files).await;
    let (fetcher, seen) = (importer.fetcher.clone(), meta.clone());
    let (complete, holds) = run_blocking(move || fetcher.inventory(seen.id, &seen.manifest)).await;
    importer.offer.set_inventory(id, complete, holds);
    let registered = importer.view.update_or_local(Update::RegisterModel { id, model, details }).await;
    registered.map_err(|why| format!("the model could not be registered: {why}"))?;
    info!(%id, name, "registered");
    importer.registry.keep_copy(id, &logged_files).await;
    importer.registry.refresh(id).await;
    importer.view.until_applied_everywhere().await;
    Ok(ModelInfo { id: id.to_string(), name })
}

/// A model whose manifest is written, and which is not registered yet.
struct Assembled {
    meta: ModelMeta,
    extra_files: ExtraFiles,
}

impl std::ops::Deref for Assembled {
    type Target = ModelMeta;

    fn deref(&self) -> &ModelMeta {
        &self.meta
    }
}

/// What the log stores about a model. Empty parts of the details keep what it already has.
type Registration = (Model, ModelDetails);

fn registration(name: String, meta: &ModelMeta, calibration: &Calibration) -> Registration {
    let Calibration { survey: found, wire, gate_energy, .. } = calibration;
    let model = Model {
        name,
        manifest_bytes: meta.manifest_bytes,
        popularity: counts(found),
        popularity_text: CALIBRATION_NAME.into(),
        sensitivity: losses(found),
        ..Model::default()
    };
    let mut details = ModelDetails::default();
    if !meta.sizes.is_dense() {
        details.wire_kl = wire.to_map();
        details.wire_kl.extend(calibration.lossy.to_map());
    }
    details.gate_energy = finite_or_zero(gate_energy);
    (model, details)
}

/// Cuts the checkpoint into blobs and writes its manifest. Refuses at once what the mesh would not take.
fn cut(
    importer: &Importer,
    checkpoint: &Checkpoint,
    application: &Application,
    progress: Progress<'_>,
) -> Result<Assembled, String> {
    let words = |error: CutError| error.to_string();
    let (files, blobs) = (read_files(checkpoint)?, &importer.blobs);
    let cut = Cut::new(checkpoint, blobs, &importer.data).map_err(words)?;
    let mut same_weights = Vec::new();
    for model in &application.known {
        same_weights.extend(cut.could_be(&model.meta.manifest).map_err(words)?.then_some(model));
    }
    let candidates: Vec<_> = same_weights.iter().copied().filter(|model| model.has_files(&files)).cloned().collect();
    // Faults of these are reported before hours of cutting.
    load_text(checkpoint.config(), &files, candidates.is_empty() && !checkpoint.is_gguf())?;
    application.check_name(importer, &candidates)?;
    if candidates.is_empty() {
        application.check_new(importer, checkpoint, true)?;
    }
    // A model that differs only in its configuration has the same slices.
    let reusable =
        candidates.iter().chain(same_weights.into_iter().filter(|model| model.meta.manifest.format == FORMAT));
    let mut reused = reusable.map(|model| &*model.meta.manifest).next();
    blobs.mark_used(reused.iter().flat_map(|manifest| manifest.blobs()).map(|blob| blob.id));
    let in_checkpoint = |why| format!("{}: {why}", checkpoint.dir().display());
    loop {
        let slices = cut_within_budget(importer, &cut, reused, progress).map_err(words)?;
        let parts = cut.parts().iter().map(|part| part.kind.clone()).zip(slices).collect();
        let manifest = describe(blobs, checkpoint.spec().family().name(), &files, parts, &candidates);
        let manifest = manifest.map_err(in_checkpoint)?;
        // Entries of an older manifest are not valid in a new one.
        if reused.take().is_none_or(|reused| reused.format == FORMAT || reused.format == manifest.format) {
            return assemble(blobs, manifest, &files).map_err(in_checkpoint);
        }
    }
}

/// Runs `cut`, after evicting spare weights of other models if that makes its slices fit the disk budget. Blocks.
fn cut_within_budget(
    importer: &Importer,
    cut: &Cut<'_>,
    reused: Option<&Manifest>,
    progress: Progress<'_>,
) -> Result<Vec<Slices>, CutError> {
    let stopped = || importer.stopping.is_cancelled();
    let outcome = cut.run(reused, progress, &stopped);
    let Err(CutError::OverBudget { needed_bytes, .. } | CutError::Full { needed_bytes, .. }) = outcome else {
        return outcome;
    };
    let (disk, runtime) = (importer.disk(), tokio::runtime::Handle::current());
    if runtime.block_on(disk.space_bytes()) < needed_bytes {
        return outcome;
    }
    runtime.block_on(disk.make_room(None, needed_bytes));
    cut.run(reused, progress, &stopped)
}

fn put(blobs: &Blobs, bytes: &[u8]) -> Result<BlobEntry, String> {
    blobs.mark_used([BlobId::of(bytes)]);
    blobs.put(bytes).map_err(|error| error.to_string())
}

/// Keeps the files of a model whose parts are there, and returns its manifest. If one of the `candidates` lists the same content
/// in an older format, that manifest and its id are kept.
fn describe(
    blobs: &Blobs,
    architecture: &str,
    files: &Files,
    parts: Vec<(PartKind, Slices)>,
    candidates: &[Known],
) -> Result<Manifest, String> {
    let listed =
        files::hashed(files).map(|(name, bytes)| Ok(FileEntry { name: name.clone(), blob: put(blobs, bytes)? }));
    let mut manifest = Manifest {
        format: FORMAT,
        architecture: architecture.to_owned(),
        files: listed.collect::<Result<_, String>>()?,
        trunk: Vec::new(),
        experts: BTreeMap::new(),
    };
    for (kind, slices) in parts {
        match kind {
            PartKind::Trunk { name } => manifest.trunk.push(PartEntry { name, slices }),
            PartKind::Expert(expert) => {
                manifest.experts.insert(ids::to_store(expert), slices);
            }
        }
    }
    let registered = candidates.iter().map(|model| &*model.meta.manifest).find(|known| known.same_content(&manifest));
    Ok(registered.cloned().unwrap_or(manifest))
}

/// Writes the manifest.
fn assemble(blobs: &Blobs, manifest: Manifest, files: &Files) -> Result<Assembled, String> {
    let (encoded, id) = manifest.encode().map_err(|error| error.to_string())?;
    put(blobs, &encoded)?;
    let meta = ModelMeta::new(id, manifest, encoded.len() as u64, files)?;
    Ok(Assembled { meta, extra_files: files::extra(files) })
}

/// What the log is to know of a model: as registered if that is calibrated, or else as measured now.
fn registered_or_measured(
    importer: &Importer,
    called: String,
    meta: &ModelMeta,
    trunk: &Tensors,
    experts: &mut (impl SurveySource + Send),
) -> Result<Registration, String> {
    let registered = importer.view.mesh().registration(meta.id).cloned();
    // A restored model has no calibration, and one of an earlier release has no gate energy.
    let is_calibrated = !importer.view.mesh().record(meta.id).details.gate_energy.is_empty();
    let called = match registered {
        Some(registered) if is_calibrated => return Ok((registered, ModelDetails::default())),
        Some(registered) => registered.name,
        None => called,
    };
    reuse::kept_or(meta.id, called, |called| {
        Ok(registration(called, meta, &surveyed(meta.sizes.spec(), &meta.text, trunk, experts)?))
    })
}

/// Measures the experts and the wire precisions on the built-in text, layer by layer, each read once.
fn surveyed(
    spec: &ModelSpec,
    text: &TextModel,
    trunk: &Tensors,
    experts: &mut (impl SurveySource + Send),
) -> Result<Calibration, String> {
    let tokens = text.tokenizer.encode(CALIBRATION_TEXT, true).map_err(|error| error.to_string())?;
    if spec.config().sparse_layers().next().is_some() {
        experts.go_on(0, spec.config().num_hidden_layers);
    }
    Calibration::measure(spec.clone(), trunk, &tokens, 0, experts).map_err(|error| match error {
        SurveyError::Stopped => CutError::Stopped.to_string(),
        error => error.to_string(),
    })
}

/// The experts of a checkpoint that was just cut.
struct CutExperts<'a> {
    blobs: &'a Blobs,
    checkpoint: &'a Checkpoint,
    manifest: &'a Manifest,
    stopping: &'a CancellationToken,
    progress: Progress<'a>,
}

impl SurveySource for CutExperts<'_> {
    fn expert(&mut self, id: ExpertId, precision: Precision) -> Result<Option<Tensors>, LoadError> {
        if precision == Precision::Exact {
            return Ok(Some(self.checkpoint.expert(id)));
        }
        let slices = self.manifest.experts.get(&ids::to_store(id));
        let Some(entries) = slices.and_then(|slices| slices.at(ids::to_store_precision(precision))) else {
            return Ok(None);
        };
        let file = || format!("{precision} of {id}");
        let read = |entry| match self.blobs.read_verified_into(entry, Buffer::new) {
            Ok(buffer) => Ok(WeightBytes::from(buffer)),
            Err(error) => Err(LoadError::Io { file: file(), source: std::io::Error::other(error) }),
        };
        let mut blobs = entries.into_iter().map(|(_, entry)| read(entry)).collect::<Result<Vec<_>, _>>()?.into_iter();
        let Some(main) = blobs.next() else { return Ok(None) };
        Tensors::parse_part(PartBlobs { main, refine: blobs.next() }, &file()).map(Some)
    }

    fn go_on(&mut self, done: usize, total: usize) -> bool {
        (self.progress)("measuring experts, layers", done as u64, total as u64);
        !self.stopping.is_cancelled()
    }
}

/// Routed rows and losses of a survey, both `[layers][experts]`, as the log keeps them and the planner reads them.
pub fn measurements(found: &Survey) -> (Vec<Vec<u32>>, Vec<Vec<Loss>>) {
    (counts(found), losses(found))
}

fn counts(found: &Survey) -> Vec<Vec<u32>> {
    found.counts.iter().map(|layer| layer.iter().map(|&rows| saturate(rows)).collect()).collect()
}

fn losses(found: &Survey) -> Vec<Vec<Loss>> {
    found.losses.iter().map(|layer| layer.iter().copied().map(loss).collect()).collect()
}

fn loss(measured: Option<survey::Loss>) -> Loss {
    // Where nothing was measured the planner takes the layer's mean.
    measured.map_or(Loss::default(), |loss| Loss { q4: loss.q4, q8: loss.q8 })
}

/// Weights that overflow give no measurement, which must not fail the import.
fn finite_or_zero(energy: &[Vec<f32>]) -> Vec<Vec<f32>> {
    let finite = |&energy: &f32| if energy.is_finite() { energy } else { 0.0 };
    energy.iter().map(|layer| layer.iter().map(finite).collect()).collect()
}

fn saturate(rows: u64) -> u32 {
    u32::try_from(rows).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gate_energy_that_overflowed_is_registered_as_zero() {
        assert_eq!(finite_or_zero(&[vec![f32::NAN, 0.5], vec![f32::INFINITY, 2.0]]), [[0.0, 0.5], [0.0, 2.0]]);
    }
}
