//! `coel weights export`: writes the model as a Hugging Face checkpoint, and as its [`originals`].
//!
//! Every tensor is byte-identical to the imported one, and [`Assembly`] gives its position. Missing exact weights are
//! fetched one part at a time, and deleted afterwards unless the node needs them. An interrupted export resumes by
//! hashing what it had written.
//!
//! Invariants: a chunk is checked against the manifest before it is written; a file gets its final name once it is
//! complete and synced, `config.json` last; memory use does not grow with the model.

mod originals;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use coel_base::internal::shell_path;
use coel_model::internal::encoder::vision::TowerConfig;
use coel_model::tools::assembly::{Assembly, INDEX, expected, expected_like, pieces};
use coel_model::weights::config::ModelSpec;
use coel_model::weights::input::{self, target};
use coel_model::weights::matrix::DType;
use coel_model::weights::model_files::is_extra;
use coel_model::weights::parts::{Part, PartKind, part_kinds};
use coel_os::durable;
use coel_os::file::{FileExt, Stamp, folder_lock};
use coel_os::sync::lock;
use coel_store::internal::reclaim_space;
use coel_store::{BlobEntry, Blobs, CHUNK_BYTES, Precision, Slice, free_disk_bytes, replace_file};

use self::originals::Originals;
use super::details::ExportedFile;
use super::stock::Stock;
use super::{Did, ExportFiles, FetchFrom, Report, Step, Talk};
use crate::catalog::encoders::{UNKNOWN_GGUF_TOWER, read_note};
use crate::catalog::inventory::parts::{ModelPart, PartName, slice_of};
use crate::catalog::progress::Phase;
use crate::catalog::registry::held_extra_files;
use crate::config::Size;
use crate::control::former_member::FormerMember;
use crate::util::system::run_blocking;

/// Suffix of an incomplete weight file.
const PARTIAL: &str = ".partial";
/// Suffix of a small file during its atomic replacement.
const TEMPORARY: &str = ".tmp";
/// Time to wait for the folder's lock. A cancelled export may still be syncing one file.
const FOLDER_LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// An output folder that cannot take the export.
#[derive(Debug, thiserror::Error)]
enum FolderError {
    /// The inner error names its path.
    #[error("{0}; {advice}", advice = remedy(.0))]
    Io(io::Error),
    #[error("{} contains other files ({name}); choose a new folder, or an empty one", .dir.display())]
    Occupied { dir: PathBuf, name: String },
    #[error("another export is writing to {}; wait until it is done, or name another folder", .dir.display())]
    Locked { dir: PathBuf },
    #[error(
        "{} has {free} free, and the checkpoint needs {missing} more; free some space there, or choose a folder on a \
         larger disk",
        .dir.display()
    )]
    Full { dir: PathBuf, free: Size, missing: Size },
}

/// Writes the checkpoint to `dir`, in weight files of at most `shard_bytes` bytes of tensors, unless `wanted` leaves
/// it out.
///
/// # Errors
/// Weights are missing, or the folder cannot be written. Repeating the export resumes it.
pub async fn export(
    stock: &Stock,
    dir: &Path,
    shard_bytes: u64,
    wanted: ExportFiles,
    talk: &Talk,
) -> anyhow::Result<Report> {
    let is_gguf_alone = wanted == ExportFiles::Gguf;
    let not_gguf = || anyhow!("'{}' was not imported from a GGUF file; export it without --gguf", stock.model_name());
    // For a ladder, export the rung of the registered file, because the configuration describes that one.
    let stock = &Stock { manifest: stock.stored_manifest()?, ..stock.clone() };
    let folder = dir.to_owned();
    // Check the folder before anything is fetched.
    run_blocking(move || target::check_folder(&folder)).await.map_err(FolderError::Io)?;
    if stock.is_encoder() {
        if is_gguf_alone && stock.encoder().is_some_and(|entry| !entry.is_gguf) {
            return Err(not_gguf());
        }
        return Box::pin(export_embedder(stock, dir, talk)).await;
    }
    let mut files = metadata_files(stock).await?;
    let (_, config) = files.iter().find(|(name, _)| name == "config.json").context("the model has no config.json")?;
    let spec = ModelSpec::from_bytes(config)?;
    if is_gguf_alone && !spec.is_gguf() {
        return Err(not_gguf());
    }
    let all_parts = ModelPart::all(&stock.manifest);
    let weights: Vec<_> = all_parts.iter().filter(|part| !matches!(part.name, PartName::File(_))).collect();
    if stock.running.is_none() {
        check_complete(stock, &weights)?;
    }
    // A tower that is unavailable must not prevent the rescue of the language model.
    let (tower, mut tower_notice) = match Box::pin(obtain_tower(stock, config)).await {
        Ok(None) if spec.is_gguf() && stock.state.registration(stock.model).is_none() => {
            (None, Some(UNKNOWN_GGUF_TOWER.to_owned()))
        }
        Ok(tower) => (tower, None),
        Err(why) => (None, Some(format!("the export has the language model, without its vision tower: {why}"))),
    };
    let tower_parts = tower.as_ref().map(|tower| ModelPart::all(&tower.stock.manifest)).unwrap_or_default();
    let mut sources: Vec<_> = weights.iter().map(|part| (stock, *part)).collect();
    if let (Some(tower), Some(part)) = (&tower, tower_parts.last()) {
        sources.push((&tower.stock, part));
        files.insert(0, tower.config.processor_file());
    }
    let checkpoint_blobs: Vec<_> = sources.iter().map(|(_, part)| part.exact().id).collect();
    let checkpoint_bytes: u64 = if is_gguf_alone { 0 } else { stock.manifest.source().total_bytes() };
    let mut originals: Option<Originals> = None;
    let mut originals_notice = None;
    if spec.is_gguf() {
        let obtained = Box::pin(Originals::obtain(stock, &checkpoint_blobs)).await;
        let with_room = obtained.and_then(|found| found.check_room(dir, checkpoint_bytes).map(|()| found));
        match with_room {
            Ok(found) => originals = Some(found),
            Err(why) if is_gguf_alone => bail!("cannot export the original GGUF files: {why}"),
            Err(why) => originals_notice = Some(format!("the export lacks the original GGUF files: {why}")),
        }
    }
    let original_parts = originals.as_ref().map(|it| ModelPart::all(&it.stock.manifest)).unwrap_or_default();
    if let Some(originals) = &originals {
        sources.extend(original_parts.iter().map(|part| (&originals.stock, part)));
        // The original files include the tower, so the export does not lack it after all.
        if originals.has_tower() {
            tower_notice = None;
        }
    }
    let files = Arc::new(if is_gguf_alone { Vec::new() } else { files });
    let mut types = Types::new(spec.dtype());
    // Start over if a part turns out to have other element types than predicted.
    let target = loop {
        let mut parts = headers(stock, &spec, &weights, &mut types).await?;
        parts.extend(tower.as_ref().map(|tower| tower.header.clone()));
        let folder = dir.to_owned();
        let files = files.clone();
        let mut assembly = if is_gguf_alone {
            Assembly { files: Vec::new(), runs: vec![Vec::new(); parts.len()], index: None }
        } else {
            Assembly::with_tower(&spec, &parts, tower.is_some(), shard_bytes)
        };
        let mut blob_headers: Vec<_> = parts.iter().map(Part::header).collect();
        if let Some(originals) = &originals {
            originals.extend(&mut assembly, &checkpoint_blobs);
            blob_headers.extend_from_slice(&originals.headers);
        }
        let opened = run_blocking(move || Target::open(&folder, blob_headers, assembly, &files)).await?;
        let is_complete = write_weights(&sources, &opened, talk).await?;
        if is_complete {
            break opened;
        }
    };
    let written = run_blocking(move || target.finish(&files)).await?;
    lock(&talk.details).files = written;
    let rung_notice = stock.ladder().map(|_| format!("exported the rung {}", stock.rung_names().name(exported(stock))));
    let notices = rung_notice.into_iter().chain(tower_notice).chain(originals_notice);
    let outcome = notices.reduce(|first, second| format!("{first}; {second}"));
    let fault = match &originals {
        Some(originals) => originals.verify(dir).await,
        None => None,
    };
    Ok(Report { outcome, fault, ..talk.report(None) })
}

/// Writes the original files of an embedding model or a reranker.
async fn export_embedder(stock: &Stock, dir: &Path, talk: &Talk) -> anyhow::Result<Report> {
    let originals = Originals::obtain(stock, &[]).await;
    let originals = originals.map_err(|why| anyhow!("cannot export this embedding model's files: {why}"))?;
    let mut assembly = Assembly { files: Vec::new(), runs: Vec::new(), index: None };
    originals.extend(&mut assembly, &[]);
    let folder = dir.to_owned();
    let headers = originals.headers.clone();
    let target = run_blocking(move || Target::open(&folder, headers, assembly, &[])).await?;
    let parts = ModelPart::all(&originals.stock.manifest);
    let sources: Vec<_> = parts.iter().map(|part| (&originals.stock, part)).collect();
    let is_complete = write_weights(&sources, &target, talk).await?;
    if !is_complete {
        bail!("the weights changed while they were read; export again");
    }
    let written = run_blocking(move || target.finish(&[])).await?;
    lock(&talk.details).files = written;
    let fault = originals.verify(dir).await;
    Ok(Report { fault, ..talk.report(None) })
}

/// A vision tower whose blob is on this node.
struct Tower {
    stock: Stock,
    config: TowerConfig,
    header: Part,
}

/// The model's tower, which is fetched if necessary. The error is the reason that it cannot be exported.
async fn obtain_tower(model: &Stock, model_config: &[u8]) -> anyhow::Result<Option<Tower>> {
    let entry = if model.state.registration(model.model).is_some() {
        model.state.record(model.model).details.tower.clone()
    } else {
        // The log is lost, but the data folder has a copy of the entry.
        let data = model.data.clone();
        let id = model.model;
        run_blocking(move || read_note(&data, id)).await.map(Arc::new)
    };
    let Some(entry) = entry else {
        let settings: serde_json::Value = serde_json::from_slice(model_config).unwrap_or_default();
        let unknown = "this node has no record of it, so keep the original files for images";
        return if settings["vision_config"].is_object() { Err(anyhow!(unknown)) } else { Ok(None) };
    };
    let stock = model.tower().unwrap_or_else(|| Stock { manifest: Arc::new(entry.manifest()), ..model.clone() });
    if entry.is_gguf {
        bail!("a Hugging Face checkpoint cannot hold a GGUF tower, so keep the original files for images");
    }
    let config = TowerConfig::from_json(&entry.config)?;
    let part = ModelPart::all(&stock.manifest).pop().context("the manifest is inconsistent")?;
    if stock.running.is_some() {
        fetch(&stock, &part).await?;
    }
    let missing = "it is missing or damaged here; start the node and export to a new folder";
    let header = header(&stock, &part).await?.context(missing)?;
    Ok(Some(Tower { stock: stock.clone(), config, header }))
}

/// The precision that is exported.
fn exported(stock: &Stock) -> Precision {
    stock.ladder().map_or(Precision::Exact, |ladder| ladder.registered())
}

/// Reads the model's metadata files, with `config.json` last.
async fn metadata_files(stock: &Stock) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let mut files = Vec::new();
    for file in &stock.manifest.files {
        let bytes = match &stock.running {
            Some(running) => {
                let sources = running.view.blob_sources(&stock.state, stock.model, None);
                running.fetcher.obtain(&file.name, &file.blob, &sources).await?
            }
            None => {
                let blobs = stock.blobs.clone();
                let entry = file.blob.clone();
                let read = run_blocking(move || blobs.read_verified(&entry)).await;
                read.map_err(|error| anyhow!("{}: {error}", file.name))?
            }
        };
        files.push((file.name.clone(), bytes));
    }
    let extra = match &stock.running {
        Some(running) => running.view.mesh().record(stock.model).details.files.clone(),
        None => held_extra_files(&stock.data, stock.model)?,
    };
    files.extend(extra.into_iter().filter(|(name, _)| is_extra(name)).map(|(name, text)| (name, text.into_bytes())));
    files.sort_by_key(|(name, _)| name == "config.json");
    Ok(files)
}

/// Fails if a stopped node lacks any exact weights.
fn check_complete(stock: &Stock, weights: &[&ModelPart<'_>]) -> anyhow::Result<()> {
    let missing = weights.iter().map(|part| part.exact()).filter(|exact| !stock.blobs.has(&exact.id));
    let bytes: u64 = missing.map(|exact| exact.bytes).sum();
    if bytes == 0 {
        return Ok(());
    }
    let rungs = stock.rung_names();
    let fact = format!("{} of weights are not stored here at {} precision", Size(bytes), rungs.name(exported(stock)));
    Err(match FormerMember::of(&stock.data) {
        Some(former) => anyhow!("{fact}, and no peer can supply them, because {former}"),
        None => anyhow!(
            "{fact}; start the node and export again: it fetches them from its peers (`coel up --data {}`)",
            shell_path(&stock.data)
        ),
    })
}

/// Predicts the element types of missing tensors from the same tensors of other layers and experts on this node.
struct Types {
    known: BTreeMap<String, DType>,
    default: DType,
    /// An expert of each layer. In a quantized model, types differ from layer to layer.
    experts: BTreeMap<u16, Part>,
}

impl Types {
    fn new(default: DType) -> Self {
        Self { known: BTreeMap::new(), default, experts: BTreeMap::new() }
    }

    /// The tensor name without its digits.
    fn kind(name: &str) -> String {
        name.chars().filter(|c| !c.is_ascii_digit()).collect()
    }

    fn learn(&mut self, part: &Part) {
        self.known.extend(part.tensors.iter().map(|tensor| (Self::kind(&tensor.name), tensor.dtype)));
        if let Some(id) = part.expert() {
            self.experts.entry(id.layer).or_insert_with(|| part.clone());
        }
    }

    fn of(&self, name: &str) -> DType {
        self.known.get(&Self::kind(name)).copied().unwrap_or(self.default)
    }
}

/// The tensor headers of all parts: read from local blobs, or else predicted. A part that cannot be predicted is
/// fetched.
async fn headers(
    stock: &Stock,
    spec: &ModelSpec,
    weights: &[&ModelPart<'_>],
    types: &mut Types,
) -> anyhow::Result<Vec<Part>> {
    let mut parts: Vec<Option<Part>> = Vec::new();
    for part in weights {
        parts.push(header(stock, part).await?);
    }
    parts.iter().flatten().for_each(|part| types.learn(part));
    let mut specs_by_kind: BTreeMap<PartKind, _> = part_kinds(spec).into_iter().collect();
    for (found, part) in parts.iter_mut().zip(weights).filter(|(found, _)| found.is_none()) {
        let (kind, _) = stock.slices(&part.name).context("the manifest is inconsistent")?;
        let tensor_specs =
            specs_by_kind.remove(&kind).with_context(|| format!("config.json does not describe part {}", part.name))?;
        let bytes = part.exact().bytes;
        *found = if spec.quantization().is_none() {
            expected(kind, tensor_specs, bytes, |name| types.of(name))
        } else {
            // In a quantized model, only an expert can be predicted, from another expert of its layer.
            match kind {
                PartKind::Expert(id) => {
                    types.experts.get(&id.layer).and_then(|like| expected_like(spec, id, bytes, like))
                }
                PartKind::Trunk { .. } => None,
            }
        };
        if found.is_none() {
            fetch_required(stock, part).await?;
            *found = header(stock, part).await?;
            found.iter().for_each(|part| types.learn(part));
        }
    }
    parts.into_iter().collect::<Option<_>>().context("weights vanished while they were read; export again")
}

/// Reads the tensor header of a part's exact blob, if that is local.
async fn header(stock: &Stock, part: &ModelPart<'_>) -> anyhow::Result<Option<Part>> {
    let (kind, _) = stock.slices(&part.name).context("the manifest is inconsistent")?;
    let blobs = stock.blobs.clone();
    let entry = part.exact().clone();
    let read = run_blocking(move || {
        let reader = std::cell::RefCell::new(blobs.reader(&entry).ok()?);
        let read = |offset, into: &mut [u8]| reader.borrow_mut().read_at(offset, into).map_err(io::Error::other);
        Part::of_blob(kind, entry.bytes, read).ok()
    });
    Ok(read.await)
}

/// Like [`fetch`], for a part without which the export fails.
async fn fetch_required(stock: &Stock, part: &ModelPart<'_>) -> anyhow::Result<()> {
    stock.running()?;
    fetch(stock, part).await.map_err(|why| anyhow!("{why}. Progress is saved; run the same export again to resume"))
}

/// Fetches a part's exact weights.
async fn fetch(stock: &Stock, part: &ModelPart<'_>) -> anyhow::Result<()> {
    let running = stock.running()?;
    // A damaged blob is discarded first.
    let held = running.fetcher.held(&part.name.to_string(), part.exact(), Blobs::verify).await;
    if held?.is_some() {
        return Ok(());
    }
    let from = running.sources(stock, FetchFrom::Anyone)?;
    running.bring(stock, part, &[(Slice::Exact, part.exact())], &from).await?;
    Ok(())
}

/// The outcome of writing one part.
enum Written {
    Whole,
    /// The part's header differs from the predicted one.
    Mispredicted,
    /// The local blob is damaged or missing.
    Damaged,
}

/// Writes the missing weights. Returns `false` if a part's header was mispredicted.
async fn write_weights(
    weights: &[(&Stock, &ModelPart<'_>)],
    target: &Arc<Target>,
    talk: &Talk,
) -> anyhow::Result<bool> {
    let mut done = 0;
    let total = weights.iter().map(|(_, part)| part.exact().bytes).sum();
    for (index, &(stock, part)) in weights.iter().enumerate() {
        talk.progress(&Phase::new("writing"), done, total);
        let entry = part.exact();
        let is_written = {
            let target = target.clone();
            let entry = entry.clone();
            run_blocking(move || target.has(index, &entry)).await?
        };
        if !is_written {
            let borrowed = match &stock.running {
                Some(running) => running.parts.borrow(&entry.id).await,
                None => None,
            };
            if !stock.blobs.has(&entry.id) {
                fetch_required(stock, part).await?;
            }
            let write = || {
                let target = target.clone();
                let blobs = stock.blobs.clone();
                let entry = entry.clone();
                run_blocking(move || target.write(index, &blobs, &entry))
            };
            let mut written = write().await?;
            if matches!(written, Written::Damaged) {
                if stock.running.is_none() {
                    bail!("{} is damaged here; `coel weights verify --repair` replaces it", part.name);
                }
                fetch_required(stock, part).await?;
                written = write().await?;
            }
            match written {
                Written::Whole => {}
                Written::Mispredicted => return Ok(false),
                Written::Damaged => bail!("{} is damaged again; check this node's disk", part.name),
            }
            // Delete weights that were fetched only for the export.
            if let Some(_guard) = borrowed {
                let blobs = stock.blobs.clone();
                let id = entry.id;
                let _ = run_blocking(move || blobs.discard(&id)).await;
            }
        }
        done += entry.bytes;
        talk.did(Step::of(Did::Written, stock, &part.name, slice_of(exported(stock)), entry.bytes)).await;
    }
    Ok(true)
}

/// The state of an output weight file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// It has a temporary name.
    Partial,
    /// It already existed under its final name, with the expected header.
    Finished,
}

/// An open weight file of the export.
struct OutputFile {
    file: File,
    state: State,
}

/// The output folder.
struct Target {
    dir: PathBuf,
    /// The expected header of each part's blob.
    headers: Vec<Vec<u8>>,
    assembly: Assembly,
    /// The weight files. Those that an earlier export has finished are only read.
    files: Vec<OutputFile>,
    /// Whether all files were empty, so that there is nothing to resume.
    is_fresh: bool,
    /// The folder's lock: one export writes to it at a time.
    _turn: File,
}

impl Target {
    /// Creates the folder, or resumes an earlier export to it. A file that has its final name is never changed.
    fn open(
        dir: &Path,
        headers: Vec<Vec<u8>>,
        assembly: Assembly,
        small_files: &[(String, Vec<u8>)],
    ) -> Result<Arc<Self>, FolderError> {
        let fault = |path: &Path| {
            let path = path.to_owned();
            move |error| explain(&path, &error)
        };
        target::create_folder(dir).map_err(FolderError::Io)?;
        let turn = lock_output_folder(dir)?;
        check_unoccupied(dir, &assembly, small_files)?;
        let mut missing_bytes = 0;
        let mut is_fresh = true;
        let mut files = Vec::new();
        for file in &assembly.files {
            let whole = dir.join(&file.name);
            let partial = dir.join(format!("{}{PARTIAL}", file.name));
            if whole.exists() {
                let opened = File::open(&whole).map_err(fault(&whole))?;
                let mut header = vec![0; file.header.len()];
                let is_same = opened.metadata().is_ok_and(|there| there.len() == file.bytes)
                    && opened.read_exact_at(&mut header, 0).is_ok()
                    && header == file.header;
                if !is_same {
                    return Err(occupied(dir, &file.name));
                }
                is_fresh = false;
                files.push(OutputFile { file: opened, state: State::Finished });
                continue;
            }
            partial.parent().map_or(Ok(()), fs::create_dir_all).map_err(fault(&partial))?;
            let opened = File::options().read(true).write(true).create(true).truncate(false).open(&partial);
            let opened = opened.map_err(fault(&partial))?;
            is_fresh &= opened.metadata().map_err(fault(&partial))?.len() == 0;
            let allocated_bytes = Stamp::of(&partial).map_err(fault(&partial))?.allocated_bytes;
            missing_bytes += file.bytes.saturating_sub(allocated_bytes);
            files.push(OutputFile { file: opened, state: State::Partial });
        }
        let free = free_disk_bytes(dir).unwrap_or(u64::MAX);
        if missing_bytes > free {
            return Err(FolderError::Full { dir: dir.to_owned(), free: Size(free), missing: Size(missing_bytes) });
        }
        reclaim_space(dir, missing_bytes.saturating_add(Blobs::RESERVE_BYTES));
        for (OutputFile { file, state }, layout) in files.iter().zip(&assembly.files) {
            if *state == State::Partial {
                let prepared = file.set_len(layout.bytes).and_then(|()| file.write_all_at(&layout.header, 0));
                prepared.map_err(fault(&dir.join(&layout.name)))?;
            }
        }
        Ok(Arc::new(Self { dir: dir.to_owned(), headers, assembly, files, is_fresh, _turn: turn }))
    }

    /// Whether an earlier export has written the part, which is checked against the blob's chunk hashes.
    fn has(&self, part: usize, entry: &BlobEntry) -> Result<bool, FolderError> {
        if self.is_fresh {
            return Ok(false);
        }
        let header = &self.headers[part];
        let mut buffer = vec![0; CHUNK_BYTES];
        for chunk in 0..entry.chunks.len() as u32 {
            let start = u64::from(chunk) * CHUNK_BYTES as u64;
            let bytes = &mut buffer[..entry.chunk_bytes(chunk).unwrap_or(0)];
            // Rebuild the chunk from the expected header, which is not in the output, and the written tensors.
            if let Some(rest) = header.get(start as usize..) {
                let shared = rest.len().min(bytes.len());
                bytes[..shared].copy_from_slice(&rest[..shared]);
            }
            for (range, file, offset) in pieces(&self.assembly.runs[part], start, bytes.len()) {
                let read = self.files[file].file.read_exact_at(&mut bytes[range], offset);
                read.map_err(|error| self.explain(file, &error))?;
            }
            if !entry.chunk_matches(chunk, bytes) {
                return Ok(false);
            }
            // A range may be written to several files. Only the copy read last was hashed, so compare the rest.
            for (range, file, offset) in pieces(&self.assembly.runs[part], start, bytes.len()) {
                if !self.holds(file, offset, &bytes[range]) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn holds(&self, file: usize, offset: u64, bytes: &[u8]) -> bool {
        let mut found = vec![0; bytes.len()];
        self.files[file].file.read_exact_at(&mut found, offset).is_ok() && found == bytes
    }

    /// Copies the part's tensors from its exact blob.
    fn write(&self, part: usize, blobs: &Blobs, entry: &BlobEntry) -> Result<Written, FolderError> {
        let Ok(mut reader) = blobs.reader(entry) else { return Ok(Written::Damaged) };
        let header = &self.headers[part];
        let mut buffer = vec![0; CHUNK_BYTES];
        for chunk in 0..entry.chunks.len() as u32 {
            let start = u64::from(chunk) * CHUNK_BYTES as u64;
            let bytes = &mut buffer[..entry.chunk_bytes(chunk).unwrap_or(0)];
            if reader.read_at(start, bytes).is_err() || !entry.chunk_matches(chunk, bytes) {
                return Ok(Written::Damaged);
            }
            let expected = header.get(start as usize..).unwrap_or_default();
            let shared = expected.len().min(bytes.len());
            if bytes[..shared] != expected[..shared] {
                return Ok(Written::Mispredicted);
            }
            for (range, file, offset) in pieces(&self.assembly.runs[part], start, bytes.len()) {
                let OutputFile { file: to, state } = &self.files[file];
                if *state == State::Partial {
                    to.write_all_at(&bytes[range], offset).map_err(|error| self.explain(file, &error))?;
                } else if !self.holds(file, offset, &bytes[range]) {
                    return Err(occupied(&self.dir, &self.assembly.files[file].name));
                }
            }
        }
        Ok(Written::Whole)
    }

    /// Renames the weight files into place, then writes the index and the small `files` in order. Returns all files.
    fn finish(&self, files: &[(String, Vec<u8>)]) -> Result<Vec<ExportedFile>, FolderError> {
        let mut written = Vec::new();
        for (OutputFile { file, state }, layout) in self.files.iter().zip(&self.assembly.files) {
            written.push(ExportedFile { path: self.dir.join(&layout.name), bytes: layout.bytes });
            if *state == State::Partial {
                let partial = self.dir.join(format!("{}{PARTIAL}", layout.name));
                let whole = self.dir.join(&layout.name);
                let renamed = durable::sync(file).and_then(|()| durable::rename(partial, &whole));
                renamed.map_err(|error| explain(&whole, &error))?;
            }
        }
        let index = self.assembly.index.iter().map(|index| (INDEX, index));
        for (name, bytes) in index.chain(files.iter().map(|(name, bytes)| (name.as_str(), bytes))) {
            // This also syncs the folder, and so the renames above.
            let path = self.dir.join(name);
            let parent = path.parent().map_or(Ok(()), fs::create_dir_all);
            parent.and_then(|()| replace_file(&path, bytes)).map_err(|error| explain(&path, &error))?;
            written.push(ExportedFile { path, bytes: bytes.len() as u64 });
        }
        if self.assembly.index.is_none() && files.is_empty() {
            durable::sync_folder(&self.dir).map_err(|error| explain(&self.dir, &error))?;
        }
        Ok(written)
    }

    fn explain(&self, file: usize, error: &io::Error) -> FolderError {
        explain(&self.dir.join(&self.assembly.files[file].name), error)
    }
}

/// Fails if the folder has a file that the export does not write, or one of its small files with other contents.
fn check_unoccupied(dir: &Path, assembly: &Assembly, small_files: &[(String, Vec<u8>)]) -> Result<(), FolderError> {
    let index = assembly.index.iter().map(|index| (INDEX, index));
    let small = small_files.iter().map(|(name, bytes)| (name.as_str(), bytes)).chain(index);
    let small: BTreeMap<&str, &Vec<u8>> = small.collect();
    let paths = assembly.files.iter().map(|file| file.name.as_str()).chain(small.keys().copied());
    let own: BTreeSet<&str> = paths.filter_map(|path| path.split('/').next()).collect();
    let differs = |name: &str| small.get(name).is_some_and(|bytes| !has_content(&dir.join(name), bytes));

    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    for entry in entries.map_err(|error| explain(dir, &error))? {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !target::is_clutter(&name) && (!is_own(&name, &own) || differs(&name)) {
            return Err(occupied(dir, &name));
        }
    }
    // The listing does not cover subfolders.
    for name in small.keys().copied() {
        if name.contains('/') && dir.join(name).exists() && differs(name) {
            return Err(occupied(dir, name));
        }
    }
    Ok(())
}

/// Locks the folder. Waits for a cancelled export that is still finishing a write.
fn lock_output_folder(dir: &Path) -> Result<File, FolderError> {
    let since = Instant::now();
    let folder = folder_lock(dir).map_err(|error| explain(dir, &error))?;
    loop {
        match folder.try_lock() {
            Ok(()) => return Ok(folder),
            Err(TryLockError::WouldBlock) if since.elapsed() < FOLDER_LOCK_TIMEOUT => sleep(Duration::from_millis(50)),
            Err(TryLockError::WouldBlock) => return Err(FolderError::Locked { dir: dir.to_owned() }),
            // Some network shares do not support locks.
            Err(TryLockError::Error(_)) => return Ok(folder),
        }
    }
}

fn occupied(dir: &Path, name: &str) -> FolderError {
    FolderError::Occupied { dir: dir.to_owned(), name: name.to_owned() }
}

fn has_content(path: &Path, bytes: &[u8]) -> bool {
    fs::metadata(path).is_ok_and(|there| there.len() == bytes.len() as u64)
        && fs::read(path).is_ok_and(|read| read == bytes)
}

/// Whether `found` is one of the export's `own` files, possibly with a temporary suffix.
fn is_own(found: &str, own: &BTreeSet<&str>) -> bool {
    let name = found.strip_suffix(PARTIAL).or_else(|| found.strip_suffix(TEMPORARY)).unwrap_or(found);
    own.contains(name)
}

/// Adds the path to a write error.
fn explain(path: &Path, error: &io::Error) -> FolderError {
    FolderError::Io(io::Error::new(error.kind(), input::fault::explain(path, error)))
}

fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "free some space there and export again to resume",
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            "name a folder that the node's user may write, or change its permissions"
        }
        _ => "check the folder and export again to resume",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_export_files_are_recognized_for_resuming() {
        let own = BTreeSet::from(["config.json", "model.safetensors"]);
        for name in ["config.json", "config.json.tmp", "model.safetensors", "model.safetensors.partial"] {
            assert!(is_own(name, &own), "{name}");
        }
        for name in ["notes.txt", "model.safetensors.index.json", ".git", ".partial"] {
            assert!(!is_own(name, &own), "{name}");
        }
    }

    #[test]
    fn export_waits_for_the_folder_lock() {
        let dir = tempfile::tempdir().unwrap();
        let (first, path) = (lock_output_folder(dir.path()).unwrap(), dir.path().to_owned());
        let (ended, has_ended) = std::sync::mpsc::channel();
        let second = std::thread::spawn(move || lock_output_folder(&path).map(|_| has_ended.try_recv().is_ok()));
        sleep(Duration::from_millis(200));
        ended.send(()).unwrap();
        drop(first);
        assert!(second.join().unwrap().unwrap());
    }

    #[test]
    fn disk_errors_include_a_remedy() {
        let said = |kind: io::ErrorKind| explain(Path::new("/mnt/x"), &kind.into()).to_string();
        assert!(said(io::ErrorKind::StorageFull).contains("free some space"));
        assert!(said(io::ErrorKind::PermissionDenied).contains("may write"));
        assert!(said(io::ErrorKind::ReadOnlyFilesystem).starts_with("/mnt/x: "));
    }

    #[test]
    fn types_are_learnt_from_tensors_of_other_layers() {
        let mut types = Types::new(DType::BF16);
        let tensor = |name: &str, dtype| coel_model::weights::parts::TensorRange {
            name: name.into(),
            dtype,
            shape: vec![1],
            file: 0,
            offset: 0,
            bytes: 4,
        };
        let tensors = vec![tensor("model.layers.3.mlp.gate.weight", DType::F32)];
        types.learn(&Part { kind: PartKind::Trunk { name: "layer.3".into() }, tensors });
        assert_eq!(types.of("model.layers.17.mlp.gate.weight"), DType::F32);
        assert_eq!(types.of("model.norm.weight"), DType::BF16);
    }
}
