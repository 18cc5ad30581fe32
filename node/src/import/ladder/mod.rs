//! Registers several GGUF files of one model as its precisions, or adds them to a model registered from one of them.
//!
//! One file is imported or pulled like any checkpoint. Invariants: every rung was compared with that file, and the
//! lowest rung is complete on the mesh's disks before the log lists it. See `docs/design/ladder.md`.

mod choice;
mod compare;
pub(super) mod error;
mod files;
pub(super) mod hashing;
pub(super) mod listing;
mod matching;
pub(super) mod note;

use std::path::PathBuf;
use std::sync::Arc;

use coel_api::service::ModelInfo;
use coel_base::system::run_blocking;
use coel_cloud::Location;
use coel_store::{Attachment, Bounds, Ladder, Manifest, MeshState, ModelId, Precision, Rounded, Rung, Slices};

use self::error::LadderError;
use self::files::RungFile;
use self::listing::Anchor;
use self::note::{LocalFile, Note};
use super::admission::ImportContext;
use super::ollama::OllamaModel;
use super::pull::pull_checkpoint;
use super::pull::rungs::{is_outdated, may_be_file_of, pull_rung, recheck_rung};
use super::staging::{Link, stage};
use super::turn::Turn;
use super::{ImportError, Importer, Until, default_name, import_checkpoint};
use crate::catalog::cloud::checkpoint::CloudCheckpoint;
use crate::catalog::inventory::staging::with_weights;
use crate::catalog::inventory::succession::own_source;
use crate::catalog::progress::Phase;

/// Imports two or more local files. The model gets the Modelfile of `ollama`.
pub(super) async fn import(
    importer: &Importer,
    paths: Vec<PathBuf>,
    ollama: Option<OllamaModel>,
    name: Option<String>,
    until: Until,
    turn: &Turn,
) -> Result<ModelInfo, ImportError> {
    if paths.len() > Ladder::RUNGS_MAX {
        return Err(LadderError::TooManyFiles { files: paths.len() }.into());
    }
    let mut opened = Vec::new();
    for location in paths.into_iter().map(Location::from) {
        importer.cloud.forget(&location);
        opened.push(importer.cloud.open(&location).await?);
        importer.cloud.forget(&location);
    }
    let files = compare(opened, turn).await?;
    let shown_name = name.clone().unwrap_or_else(|| {
        let lowest = files[0].checkpoint.location().folder().and_then(default_name).unwrap_or_default();
        let has_tag = lowest.to_ascii_uppercase().ends_with(&files[0].rung.name);
        if has_tag { format!("{lowest}..{}", files[files.len() - 1].rung.name) } else { lowest }
    });
    let mut context = ImportContext::new(importer, name, shown_name).await;
    context.ollama_rung = ollama;
    let mut anchor = None;
    for path in files.iter().filter_map(|file| file.checkpoint.location().folder()) {
        context.locate_path(importer, path);
    }
    for model in context.extensible(importer) {
        for file in &files {
            if anchor.is_none() && may_be_file_of(importer, &file.checkpoint, &model).await? {
                anchor = Some(Anchor { location: file.checkpoint.location().clone() });
            }
        }
    }
    add(importer, files, anchor, context, until, turn).await
}

/// Pulls a range of quantizations, or `auto`. `first` is the file that `location` resolves to.
pub(super) async fn pull(
    importer: &Importer,
    location: &Location,
    first: Arc<CloudCheckpoint>,
    mut context: ImportContext,
    until: Until,
    turn: &Turn,
) -> Result<ModelInfo, ImportError> {
    let (mut opened, anchor) = listing::resolve(importer, location, &first, &context).await?;
    if opened.len() < 2 {
        let only = opened.pop().unwrap_or(first);
        let file = only.location().gguf().unwrap_or_default();
        turn.note(&format!("no other quantization is worth a rung, so {file} is pulled alone"));
        return Box::pin(pull_checkpoint(importer, location, only, context, until, turn)).await;
    }
    opened.iter().for_each(|file| context.locate(importer, location, file));
    add(importer, compare(opened, turn).await?, anchor, context, until, turn).await
}

async fn compare(opened: Vec<Arc<CloudCheckpoint>>, turn: &Turn) -> Result<Vec<RungFile>, ImportError> {
    turn.set(&Phase::new("comparing samples of the files"), 0, 0);
    files::compare(opened).await
}

/// Registers one file as the model and adds the others as its rungs. It chooses `anchor`, the file of an already
/// registered model. Without an anchor, it chooses the lowest rung.
async fn add(
    importer: &Importer,
    mut files: Vec<RungFile>,
    anchor: Option<Anchor>,
    mut context: ImportContext,
    until: Until,
    turn: &Turn,
) -> Result<ModelInfo, ImportError> {
    let is_anchor = |file: &RungFile| anchor.as_ref().is_some_and(|it| it.location == *file.checkpoint.location());
    let registered = files.iter().position(is_anchor).unwrap_or(0);
    let before = importer.view.mesh();
    files[registered].rung.is_registered = true;
    let ladder = merge(None, files.iter().map(|file| file.rung.clone()).collect())?;
    let rungs = Vec::from_iter(ladder.iter().map(|(_, it)| format!("{} ({})", it.name, Rounded::Up(it.bytes()))));
    turn.note(&format!("the chosen rungs are {}", rungs.join(", ")));
    for file in files.iter().filter(|file| !file.rung.is_registered) {
        if let Some(path) = file.checkpoint.location().folder() {
            context.local_rungs.push((file.rung.clone(), path.to_owned()));
        }
        for model in &context.known {
            if may_be_file_of(importer, &file.checkpoint, model).await? {
                context.origin.unchanged.insert(model.meta.id);
            }
        }
    }
    context.find_predecessor(importer);
    if context.is_confirmed() {
        let others = Box::pin(matching::with_other_rungs(importer, &context, &files[registered], &files)).await?;
        context.with_other_rungs = others;
    } else if !context.local_rungs.is_empty() {
        let others =
            Box::pin(matching::with_other_cloud_rungs(importer, &context, &files[registered], &files, turn)).await?;
        context.with_other_rungs = others;
    }
    context.rung_locations =
        files.iter().filter_map(|it| Some((it.rung.name.clone(), it.rung.location.clone()?))).collect();
    context.has_rungs = true;
    // If the anchor turns out to be a new model and is not the lowest rung, `extend` adds the ladder.
    let registers_lowest = registered == 0;
    context.ladder = registers_lowest.then(|| Arc::new(ladder));

    let checkpoint = files[registered].checkpoint.clone();
    let location = files[registered].checkpoint.location();
    let model = match location.folder() {
        // Import even a registered file again, since it may have moved.
        Some(path) => Box::pin(import_checkpoint(importer, path.into(), context, until, turn)).await?,
        None => Box::pin(pull_checkpoint(importer, location, checkpoint, context, until, turn)).await?,
    };
    let id = model.id.parse::<ModelId>()?;
    let outdated = Box::pin(outdated_rungs(importer, id, &files, location)).await?;
    // Of the further rungs, only the lowest is downloaded whole, so only it can be checked again and repaired. It is in
    // the `Q4` slot, whatever its quantization.
    let lowest = before.record(id).details.ladder.as_ref().and_then(|ladder| ladder.rung(Precision::Q4));
    if let Some(rung) = lowest
        && location.is_on_hub()
        && !rung.is_registered
        && rung.pending().next().is_none()
        && !outdated.iter().any(|newer| newer.name == rung.name)
        && let Some((blobs, _helpers)) = Box::pin(recheck_rung(importer, id, rung, turn)).await?
    {
        replace_hashes(importer, id, rung, blobs, turn).await?;
    }
    Box::pin(extend(importer, id, files, outdated, &before, until, turn)).await?;
    Ok(model)
}

/// The rungs among `files` that replace an earlier commit in the model's ladder. Empty unless `registered`, the
/// location of the file that was just registered, is the model's own source.
async fn outdated_rungs(
    importer: &Importer,
    model: ModelId,
    files: &[RungFile],
    registered: &Location,
) -> Result<Vec<Rung>, ImportError> {
    let state = importer.view.mesh();
    let record = state.record(model);
    let is_own = own_source(record).as_ref() == Some(registered);
    let Some(ladder) = record.details.ladder.as_ref().filter(|_| is_own) else { return Ok(Vec::new()) };
    let mut newer = Vec::new();
    for file in files {
        let known = ladder.iter().find(|(_, rung)| !rung.is_registered && rung.name == file.rung.name);
        if let Some((_, known)) = known
            && is_outdated(importer, known, &file.checkpoint).await?
        {
            newer.push(file.rung.clone());
        }
    }
    Ok(newer)
}

/// `ladder` with the `newer` rungs in place of their namesakes, and with its registered file at `source`.
fn relocated(ladder: &Ladder, newer: &[Rung], source: Option<&String>) -> Result<Ladder, LadderError> {
    let current = ladder.iter().map(|(_, rung)| newer.iter().find(|it| it.name == rung.name).unwrap_or(rung).clone());
    let mut rungs = Vec::from_iter(current);
    for rung in rungs.iter_mut().filter(|rung| rung.is_registered) {
        rung.location = source.cloned();
    }
    Ladder::new(rungs).map_err(LadderError::Invalid)
}

/// Gives a `damaged` rung from the Hub its repaired `blobs`.
///
/// In every release, the log keeps the first hashes that it records for a file. So this lists the rung again with the
/// `hf://` prefix of its location added or removed, which makes it a new file. That also reloads the model.
async fn replace_hashes(
    importer: &Importer,
    model: ModelId,
    damaged: &Rung,
    blobs: Vec<Slices>,
    turn: &Turn,
) -> Result<(), ImportError> {
    let state = importer.view.mesh();
    let ladder = state.record(model).details.ladder.as_ref().ok_or(LadderError::ModelRemoved)?.without_hashes();
    let mut rungs = Vec::from_iter(ladder.iter().map(|(_, rung)| rung.clone()));
    let rung = rungs.iter_mut().find(|it| it.key() == damaged.key()).ok_or(LadderError::RungGone)?;
    let old = rung.location.take().unwrap_or_default();
    let respelled = match old.strip_prefix("hf://") {
        Some(bare) => bare.to_owned(),
        None => format!("hf://{old}"),
    };
    rung.location = Some(respelled);
    let rung = rung.clone();
    let relisted = Ladder::new(rungs).map_err(LadderError::Invalid)?;
    importer.attach(model, Attachment::Ladder(relisted)).await?;
    hashing::record(importer, model, &rung, blobs).await?;
    importer.view.until_applied_everywhere().await;
    let is_reset = importer.view.mesh().record(model).precision.bounds != state.record(model).precision.bounds;
    let advice = if is_reset { "; set `coel model precision` again" } else { "" };
    turn.note(&format!("rung {} is repaired{advice}", rung.name));
    Ok(())
}

/// Hashes a local rung of an update, and copies each part to the members that have it in the same rung of `old`.
/// `None` if `old` has no such rung.
pub(super) async fn stage_rung(
    importer: &Importer,
    old: ModelId,
    registered: &Manifest,
    rung: &Rung,
    path: PathBuf,
    turn: &Turn,
) -> Result<Option<(Vec<Slices>, Vec<Link>)>, ImportError> {
    let Some(slot) = importer.view.mesh().record(old).details.rungs().find(&rung.name) else { return Ok(None) };
    let file = run_blocking(move || LocalFile::open(&path).map(|(file, _)| file)).await?;
    let blobs = hashing::hash(importer, old, rung, file, turn.progress()).await?;
    let manifest = with_weights(registered, blobs.iter().map(|slices| &slices.exact));
    Ok(Some((blobs, stage(importer, old, Some(slot), &manifest, turn).await?)))
}

/// Adds the new rungs among `named` to the `known` ones, which stay unchanged.
fn merge(known: Option<&Ladder>, named: Vec<Rung>) -> Result<Ladder, LadderError> {
    let mut rungs: Vec<_> = known.into_iter().flat_map(Ladder::iter).map(|(_, rung)| rung.clone()).collect();
    for rung in named {
        match rungs.iter().find(|old| old.name == rung.name || (old.is_registered && rung.is_registered)) {
            Some(old) if old.lengths() != rung.lengths() => {
                return Err(LadderError::OtherFile { rung: old.name.clone() });
            }
            Some(_) => {}
            None => rungs.push(rung),
        }
    }
    if rungs.len() > Ladder::RUNGS_MAX {
        return Err(LadderError::TooManyRungs { rungs: rungs.iter().map(|rung| rung.name.clone()).collect() });
    }
    Ladder::new(rungs).map_err(LadderError::Invalid)
}

/// Gives a registered model the rungs that it lacks, and the `newer` commits of those that it has.
/// `before` is the state from before this command.
async fn extend(
    importer: &Importer,
    model: ModelId,
    files: Vec<RungFile>,
    newer: Vec<Rung>,
    before: &MeshState,
    until: Until,
    turn: &Turn,
) -> Result<(), ImportError> {
    importer.view.catch_up().await;
    let state = importer.view.mesh();
    let record = state.record(model);
    let mut named = Vec::from_iter(files.iter().map(|file| file.rung.clone()));
    for rung in named.iter_mut().filter(|rung| rung.is_registered) {
        rung.location.clone_from(&record.registration.source);
    }
    let logged = record.details.ladder.as_deref();
    let known = logged.map(|it| relocated(it, &newer, record.registration.source.as_ref())).transpose()?;
    let ladder = merge(known.as_ref(), named)?;
    let data = importer.data.clone();
    // Match locations without their revision, since the log may name an earlier commit of the same file.
    for location in ladder.iter().filter_map(|(_, rung)| rung.location.as_ref()?.parse::<Location>().ok()) {
        let mut online =
            files.iter().filter(|it| it.rung.location.is_some() && !it.checkpoint.repository().is_offline());
        if online.any(|file| file.checkpoint.location().without_revision() == location.without_revision()) {
            importer.cloud.keep_credentials(model, location);
        }
    }
    let mut note = run_blocking(move || Note::read(&data, model)).await;
    note.rungs = ladder.without_hashes().iter().map(|(_, rung)| rung.clone()).collect();

    // The rungs whose whole file is hashed: each with its blobs and, if it was pulled, the pull's helpers.
    let mut hashed = Vec::new();
    for file in &files {
        // A rung keeps the source that it was added with.
        let source = |rung: &Rung| rung.location.as_ref().and_then(|it| it.parse::<Location>().ok());
        let is_this_file = |rung: &Rung| rung.name == file.rung.name && source(rung) == source(&file.rung);
        let Some((slot, rung)) = ladder.iter().find(|(_, rung)| !rung.is_registered && is_this_file(rung)) else {
            continue;
        };
        let is_lowest = slot == Precision::Q4;
        if let Some(path) = file.checkpoint.location().folder().map(PathBuf::from) {
            let local = run_blocking(move || LocalFile::open(&path).map(|(local, _)| local)).await?;
            note.files.insert(rung.name.clone(), local.clone());
            // Hash an already registered rung now. Its file may have moved, and the background task would not learn
            // that from the log.
            let is_known = before.record(model).details.ladder.as_ref().is_some_and(|it| it.slot_of(rung).is_some());
            if is_lowest || is_known || until == Until::Complete {
                let blobs = hashing::hash(importer, model, rung, local, turn.progress()).await?;
                hashed.push((rung, blobs, None));
            }
        } else if is_lowest && rung.pending().next().is_some() {
            let (blobs, helpers) = pull_rung(importer, &file.checkpoint, model, &rung.name, turn).await?;
            hashed.push((rung, blobs, Some(helpers)));
        } else if !is_lowest {
            let why = "only parts of its file are downloaded, and a published SHA-256 covers the whole";
            turn.note(&format!("rung {} is unchecked: {why}", rung.name));
        }
    }
    // `Attachment::Ladder` replaces the whole rung list, so check that no other node has changed it.
    let current_rungs = importer.view.mesh().record(model).details.rungs();
    if current_rungs != record.details.rungs() {
        return Err(LadderError::ChangedMeanwhile.into());
    }
    let data = importer.data.clone();
    run_blocking(move || note.write(&data, model)).await?;
    if logged.map(Ladder::without_hashes) != Some(ladder.without_hashes()) {
        importer.attach(model, Attachment::Ladder(ladder.without_hashes())).await?;
    }
    for rung in newer {
        let advice = if record.precision.bounds == Bounds::AUTO { "" } else { "; check `coel model precision`" };
        turn.note(&format!("rung {} is now read from the current commit{advice}", rung.name));
    }
    for (rung, blobs, _helpers) in hashed {
        hashing::record(importer, model, rung, blobs).await?;
        importer.view.until_applied_everywhere().await;
    }
    importer.registry.refresh(model).await;
    importer.view.until_applied_everywhere().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds rungs from names and sizes. The first is the registered one.
    fn rungs(each: &[(&str, u64)]) -> Vec<Rung> {
        let mut rungs: Vec<_> = each.iter().map(|(name, bytes)| Rung::new(*name, vec![*bytes])).collect();
        rungs[0].is_registered = true;
        rungs
    }

    #[test]
    fn rungs_are_only_ever_added() {
        let two = merge(None, rungs(&[("Q4_0", 4), ("Q8_0", 8)])).unwrap();
        let three = merge(Some(&two), rungs(&[("RENAMED", 4), ("Q2_K", 2)])).unwrap();
        assert_eq!(Vec::from_iter(three.iter().map(|(_, rung)| rung.name.as_str())), ["Q2_K", "Q4_0", "Q8_0"]);
        let with = |rung| merge(Some(&three), rungs(&[("Q4_0", 4), rung]));
        assert_eq!(with(("Q8_0", 8)).unwrap(), three);
        assert!(with(("Q8_0", 9)).unwrap_err().to_string().contains("Q8_0 was imported from a different file"));
        assert!(with(("Q6_K", 6)).unwrap_err().to_string().contains("at most 3"));
    }
}
