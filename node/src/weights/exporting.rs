//! `coel weights export`: writes the model as a Hugging Face checkpoint, and as its [`originals`].
//!
//! Every tensor is byte-identical to the imported one, and [`Assembly`] gives its position. Missing exact weights are
//! fetched one part at a time, and deleted afterwards unless the node needs them. An interrupted export resumes by
//! hashing what it had written.
//!
//! Invariants: a chunk is checked against the manifest before it is written; a file gets its final name once it is
//! complete and synced, `config.json` last; memory use does not grow with the model.

mod folder;
mod originals;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, anyhow, bail};
use coel_base::shell::shell_path;
use coel_base::system::run_blocking;
use coel_encoder::vision::TowerConfig;
use coel_model::tools::assembly::{Assembly, expected, expected_like};
use coel_os::sync::lock;
use coel_placement::size::Size;
use coel_store::{Blobs, Precision, Slice};
use coel_weights::config::ModelSpec;
use coel_weights::input::{json, target};
use coel_weights::matrix::DType;
use coel_weights::model_files::is_extra;
use coel_weights::parts::{Part, PartKind, part_kinds};

use self::folder::{FolderError, Target, Written};
use self::originals::Originals;
use super::stock::Stock;
use super::{Did, ExportFiles, FetchFrom, Report, Step, Talk};
use crate::catalog::encoders::{UNKNOWN_GGUF_TOWER, read_note};
use crate::catalog::inventory::parts::{ModelPart, PartName, slice_of};
use crate::catalog::progress::Phase;
use crate::catalog::registry::held_extra_files;
use crate::mesh::membership::former_member::FormerMember;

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
        let settings: serde_json::Value = json::parse(model_config).unwrap_or_default();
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
    let bytes: u64 = missing.clone().map(|exact| exact.bytes).sum();
    if bytes == 0 {
        return Ok(());
    }
    let mut faults = missing.filter_map(|exact| stock.blobs.read_verified(exact).err());
    if let Some(changed) = faults.find(|fault| fault.is_source_changed()) {
        return Err(changed.into());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_learnt_from_tensors_of_other_layers() {
        let mut types = Types::new(DType::BF16);
        let tensor = |name: &str, dtype| coel_weights::parts::TensorRange {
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
