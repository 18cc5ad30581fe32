//! Registers a checkpoint with the mesh: makes blobs of it, measures its experts, and tells the log. One in a folder of this machine is
//! cut where it lies ([`cut`]); one in the cloud is fetched by the nodes together ([`pull`]). One whose log is lost is registered again from
//! the weights on the disk ([`restore`]).
//!
//! Nothing is registered before everything is checked and kept, so a bad checkpoint or a full disk leaves no trace in the mesh. The next
//! import finds what an interrupted one had kept ([`cut`]). The exact weights are not copied: they stay in the checkpoint's files,
//! which must stay where they are.

mod cut;
mod files;
pub mod pull;
pub mod restore;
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
use coel_store::{
    BlobId, Blobs, FileEntry, Loss, Manifest, Model, ModelDetails, ModelId, PartEntry, Slices, Split, Update,
};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{info, instrument, warn};

pub use crate::catalog::imports::{ImportProgress, Imports};
pub use crate::compat::in_import::*;
pub use source::default_name;

use crate::base::ids;
use crate::base::system::{run_blocking, trim_heap};
use crate::catalog::cloud::CloudModels;
use crate::catalog::registry::{ExtraFiles, ModelMeta, ModelRegistry, RegistryError};
use crate::config::Limits;
use crate::mesh::updates::UpdateError;
use crate::mesh::{MeshView, OwnOffer};
use crate::placement::model_to_serve;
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
    // Before hours of cutting what could not be registered.
    importer.view.quorum_lost().map_or(Ok(()), Err)?;
    let source = dir.display().to_string();
    let turn = importer.imports.begin(&source, |same| progress(&same.what, same.done, same.total)).await?;
    let served = served(importer).await?;
    // It lasts for as long as the work on another thread does, which ends soon after this future.
    let shown = turn.clone();
    let mut progress = move |what: &str, done, total| {
        shown.set(what, done, total);
        progress(what, done, total);
    };
    let (importing, _guard) = importer.guarded();
    let (meta, model) = run_blocking(move || {
        let checkpoint = Checkpoint::open(&dir).map_err(|error| error.to_string())?;
        let meta = cut(&importing, &checkpoint, &called, served.as_ref(), &mut progress)?;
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
    details.files.clone_from(&extra_files);
    let name = model.name.clone();
    // Otherwise the trunk can be split among nodes, some of which may join later.
    let is_useless = importer.view.state().members.len() == 1 && !meta.sizes.fits_a_layer(&importer.limits);
    if importer.view.extensions().split == Split::Experts || is_useless {
        meta.sizes.check_memory(&name, &importer.limits).map_err(|short| meta.sizes.explain(&short))?;
    }
    // Another one may have been registered meanwhile.
    let state = importer.view.state();
    if let Some((other, model)) = model_to_serve(&state).filter(|(other, _)| *other != id) {
        return Err(another_model(other, &model.name, &name));
    }
    let meta = importer.registry.insert_with(meta, &extra_files).await;
    let (fetcher, seen) = (importer.fetcher.clone(), meta.clone());
    let (complete, holds) = run_blocking(move || fetcher.inventory(seen.id, &seen.manifest)).await;
    importer.offer.set_inventory(id, complete, holds);
    match importer.view.update(Update::RegisterModel { id, model, details }).await {
        Ok(()) => {
            info!(%id, name, "registered");
            importer.registry.keep_copy(id, &extra_files).await;
            Ok(ModelInfo { id: id.to_string(), name })
        }
        Err(error @ UpdateError::Refused(_)) => Err(error.to_string()),
        Err(error) => Err(format!("the model could not be registered: {error}")),
    }
}

/// What the mesh serves already.
struct Served {
    meta: Arc<ModelMeta>,
    name: String,
}

impl Served {
    /// Whether the files that describe the model are these.
    fn has_files(&self, files: &Files) -> bool {
        let manifest = &self.meta.manifest;
        let is_listed = |name, bytes| manifest.file(name).is_some_and(|blob| blob.id == BlobId::of(bytes));
        files::hashed(files).count() == manifest.files.len()
            && files::hashed(files).all(|(name, bytes)| is_listed(name, bytes))
    }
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

/// The model that the mesh serves. `None` where it serves nothing, or where no member has the manifest any more: then an import may
/// bring the model back.
async fn served(importer: &Importer) -> Result<Option<Served>, String> {
    let state = importer.view.state();
    let Some((id, model)) = model_to_serve(&state) else { return Ok(None) };
    let sources = importer.view.sources(&state, id, None);
    match importer.registry.obtain(id, model, &sources).await {
        Ok(meta) => Ok(Some(Served { meta, name: model.name.clone() })),
        Err(RegistryError::Unusable(why)) => Err(format!(
            "this mesh serves the model '{}', which this coel cannot run: {why}; use the version that imported it, or start another mesh \
             with `coel up --new --data DIR`",
            model.name
        )),
        Err(error) => {
            warn!(%error, "whether this is the model that the mesh serves is only known once it is sliced");
            Ok(None)
        }
    }
}

fn another_model(id: ModelId, name: &str, wanted: &str) -> String {
    format!(
        "this mesh serves the model '{name}' ({id}) and serves one model only; start another mesh for '{wanted}' with \
         `coel up --new --data DIR`"
    )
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

/// Cuts the checkpoint into blobs and writes its manifest. Refuses at once what cannot be the model that is `served`.
fn cut(
    importer: &Importer,
    checkpoint: &Checkpoint,
    name: &str,
    served: Option<&Served>,
    progress: Progress<'_>,
) -> Result<Assembled, String> {
    let words = |error: &dyn std::fmt::Display| error.to_string();
    if served.is_none() {
        source::check_precision(importer, checkpoint)?;
    }
    let files = read_files(checkpoint)?;
    // Faults of these are reported before hours of cutting.
    load_text(checkpoint.config(), &files, served.is_some())?;
    let blobs = &importer.blobs;
    let cut = Cut::new(checkpoint, blobs, &importer.data).map_err(|error| words(&error))?;
    if let Some(served) = served {
        let could_be = || cut.could_be(&served.meta.manifest).map_err(|error| words(&error));
        if !served.has_files(&files) || !could_be()? {
            return Err(another_model(served.meta.id, &served.name, name));
        }
    }
    let stopped = || importer.stopping.is_cancelled();
    let before = served.map(|served| &*served.meta.manifest);
    let slices = cut.run(before, progress, &stopped).map_err(|error| words(&error))?;
    let parts = cut.parts().iter().map(|part| part.kind.clone()).zip(slices).collect();
    let made = assemble(blobs, checkpoint.spec().family().name(), &files, parts, before);
    made.map_err(|why| format!("{}: {why}", checkpoint.dir().display()))
}

/// Writes the manifest of a model whose parts are there, and keeps its files. If `served` lists the same content in an
/// older format, that manifest and its id are kept.
fn assemble(
    blobs: &Blobs,
    architecture: &str,
    files: &Files,
    parts: Vec<(PartKind, Slices)>,
    served: Option<&Manifest>,
) -> Result<Assembled, String> {
    let put = |bytes: &[u8]| blobs.put(bytes).map_err(|error| error.to_string());
    let listed = files::hashed(files).map(|(name, bytes)| Ok(FileEntry { name: name.clone(), blob: put(bytes)? }));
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
    let manifest = match served {
        Some(served) if served.same_content(&manifest) => served.clone(),
        // Entries reused from an older manifest would not be valid in this one.
        Some(served) if served.format != FORMAT => {
            return Err(
                "its weights differ from those of the model that this mesh serves, and a mesh serves one model \
                        only; start another with `coel up --new --data DIR`"
                    .into(),
            );
        }
        _ => manifest,
    };
    let (encoded, id) = manifest.encode().map_err(|error| error.to_string())?;
    put(&encoded)?;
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
    let registered = importer.view.state().models.get(&meta.id).cloned();
    // A restored model has no calibration, and one of an earlier release has no gate energy.
    let is_calibrated =
        importer.view.extensions().details.get(&meta.id).is_some_and(|details| !details.gate_energy.is_empty());
    let called = match registered {
        Some(registered) if is_calibrated => return Ok((registered, ModelDetails::default())),
        Some(registered) => registered.name,
        None => called,
    };
    Ok(registration(called, meta, &surveyed(meta.sizes.spec(), &meta.text, trunk, experts)?))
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
