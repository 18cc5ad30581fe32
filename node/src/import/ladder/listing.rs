//! Applies [`choice`] to a repository and to this mesh: resolves a range or `auto`, and suggests a range.

use std::collections::BTreeSet;
use std::sync::Arc;

use coel_base::system::run_blocking;
use coel_cloud::{Location, Quantization};
use coel_placement::Liveness;
use coel_placement::budget::{Limits, ModelSizes};
use coel_store::{BlobEntry, BlobId, Ladder, Precision, Rounded, Slices};
use coel_weights::folder::ModelFolder;
use coel_weights::layout::tables::table_layer;

use super::choice::{self, Memory, Offered};
use super::error::LadderError;
use super::files::{compare, lengths};
use crate::catalog::cloud::checkpoint::CloudCheckpoint;
use crate::catalog::cloud::standalone;
use crate::import::admission::{ImportContext, KnownModel};
use crate::import::files::Files;
use crate::import::pull::rungs::may_be_file_of;
use crate::import::registration::describe;
use crate::import::{ImportError, Importer};

/// The file that a registered model seems to be from. If its hashes confirm that, the other files become its rungs.
pub(super) struct Anchor {
    pub location: Location,
}

fn offered(listed: &[Quantization]) -> Vec<Offered<'_>> {
    listed.iter().map(|file| Offered { tag: &file.tag, bytes: file.bytes }).collect()
}

/// Bytes of a file outside its parts, mainly the tokenizer. It is about the same in all quantizations.
fn header_bytes(file: &CloudCheckpoint) -> i128 {
    let whole: u64 = file.files().iter().map(|file| file.bytes).sum();
    i128::from(whole) - i128::from(lengths(file.parts()).iter().sum::<u64>())
}

/// The live members' memory for the weights of this model.
async fn memory(importer: &Importer, file: &Arc<CloudCheckpoint>) -> Memory {
    let Importer { view, limits, .. } = importer;
    let mut others = view.model_inputs().nodes;
    others.retain(|node, facts| *node != view.node() && facts.liveness != Liveness::Down);
    let budgets = others.values().filter_map(|facts| Some(facts.budget?.memory_bytes));
    // A node that has just started has not advertised its budget yet, so fall back to the configured limit.
    let own = view.budget_of(view.node()).unwrap_or(limits.memory_bytes);
    let budgets = Vec::from_iter(budgets.chain([own]));
    memory_of(&budgets, limits, file).await
}

/// Like [`memory`], for nodes with these `budgets` and the KV cache of `limits`.
async fn memory_of(budgets: &[u64], limits: &Limits, file: &Arc<CloudCheckpoint>) -> Memory {
    let tables = file.parts().iter().filter(|part| table_layer(&part.kind.to_string()).is_some());
    let table_bytes: u64 = tables.map(|part| part.data_bytes()).sum();
    let all_bytes = lengths(file.parts()).iter().sum();
    let file = file.clone();
    let (sizes, header_bytes) = run_blocking(move || {
        let sizes = ModelSizes::of_folder(&ModelFolder::Checkpoint(file.headers().clone()));
        (sizes, header_bytes(&file))
    })
    .await;
    let fixed = sizes.fixed_bytes_with(limits.kv_tokens, limits.kv, Precision::Exact);
    // File sizes are compared with this memory. They include the header, which is not loaded, so deduct it here.
    let overhead = (fixed - sizes.trunk_bytes(Precision::Exact)).saturating_sub(header_bytes.max(0) as u64);
    Memory::new(budgets, overhead).with_tables(table_bytes, all_bytes)
}

/// The indices of the listed files that `location` selects, including the `kept` ones.
fn choose(
    location: &Location,
    listed: &[Quantization],
    kept: BTreeSet<usize>,
    slots: usize,
    memory: Memory,
) -> BTreeSet<usize> {
    // The selector is `auto`, a range `LOW..HIGH`, or a list of all rungs.
    let selector = location.gguf().unwrap_or_default();
    match selector.split("..").count() {
        1 => choice::of_memory(&offered(listed), kept, slots, memory),
        2 => choice::of_range(&offered(listed), kept, slots),
        _ => (0..listed.len()).collect(),
    }
}

/// The index of the listed file that `model` was most likely imported from. `other` is any file of the repository.
fn suspect(importer: &Importer, model: &KnownModel, listed: &[Quantization], other: &CloudCheckpoint) -> Option<usize> {
    let manifest = &model.meta.manifest;
    let (name, tokenizer) = other.headers().generated_files().iter().find(|(name, _)| name == "tokenizer.json")?;
    if manifest.slices().count() != other.parts().len() || manifest.file(name)?.id != BlobId::of(tokenizer) {
        return None;
    }
    let source = importer.view.mesh().registration(model.meta.id)?.source.clone();
    let source = source.and_then(|source| source.parse::<Location>().ok());
    let named = listed.iter().position(|file| source.as_ref().is_some_and(|it| it.gguf() == file.location.gguf()));
    let bytes = i128::from(manifest.slices().map(|slices| slices.exact.bytes).sum::<u64>()) + header_bytes(other);
    let gaps = listed.iter().map(|file| (i128::from(file.bytes) - bytes).abs());
    let (nearest, gap) = gaps.enumerate().min_by_key(|(_, gap)| *gap)?;
    // Unless the model's source names a listed file, accept the nearest size within 5%.
    named.or((gap <= bytes / 20).then_some(nearest))
}

async fn open(
    importer: &Importer,
    first: &Arc<CloudCheckpoint>,
    location: &Location,
) -> Result<Arc<CloudCheckpoint>, ImportError> {
    if location == first.location() {
        return Ok(first.clone());
    }
    Ok(importer.cloud.open(location).await?)
}

/// Opens the files that `location` selects, at the commit of `first`, which is one of the repository's files. If a
/// registered model's file is listed, that file and the model's rungs are always chosen.
pub(super) async fn resolve(
    importer: &Importer,
    location: &Location,
    first: &Arc<CloudCheckpoint>,
    context: &ImportContext,
) -> Result<(Vec<Arc<CloudCheckpoint>>, Option<Anchor>), ImportError> {
    let listed = first.repository().quantizations().await?;
    let mut anchor = None;
    let mut kept = BTreeSet::new();
    // A rung that the repository does not list cannot be in `kept`, but still takes a slot.
    let mut slots = Ladder::RUNGS_MAX;
    for model in context.extensible(importer) {
        let Some(index) = suspect(importer, &model, &listed, first) else { continue };
        let file = open(importer, first, &listed[index].location).await?;
        if may_be_file_of(importer, &file, &model).await? {
            kept.insert(index);
            let ladder = importer.view.mesh().record(model.meta.id).details.ladder.clone();
            for (_, rung) in ladder.iter().flat_map(|ladder| ladder.iter()).filter(|(_, rung)| !rung.is_registered) {
                match listed.iter().position(|file| file.tag.eq_ignore_ascii_case(&rung.name)) {
                    Some(index) => _ = kept.insert(index),
                    None => slots -= 1,
                }
            }
            anchor = Some(Anchor { location: file.location().clone() });
            break;
        }
    }
    let chosen = choose(location, &listed, kept, slots, memory(importer, first).await);
    let mut files = Vec::new();
    for index in chosen {
        files.push(open(importer, first, &listed[index].location).await?);
    }
    Ok((files, anchor))
}

/// The model's sizes if a new mesh of these `machines` pulled `location`, which selects a range of quantizations or
/// `auto`. Works without a running node.
pub(crate) async fn ladder_sizes(location: &Location, machines: &[&Limits]) -> Result<ModelSizes, ImportError> {
    let open = async |location: &Location| standalone::headers(location).await.map(Arc::new).map_err(ImportError::from);
    let first = open(location).await?;
    let listed = first.repository().quantizations().await?;
    let budgets = Vec::from_iter(machines.iter().map(|limits| limits.memory_bytes));
    let memory = memory_of(&budgets, machines.first().ok_or(LadderError::NoMachines)?, &first).await;
    let mut opened = Vec::new();
    for index in choose(location, &listed, BTreeSet::new(), Ladder::RUNGS_MAX, memory) {
        let file = &listed[index].location;
        opened.push(if file == first.location() { first.clone() } else { open(file).await? });
    }
    if opened.len() < 2 {
        return Ok(ModelSizes::of_folder(&ModelFolder::Checkpoint(opened.pop().unwrap_or(first).headers().clone())));
    }
    let mut files = compare(opened).await?;
    files[0].rung.is_registered = true;
    let ladder = Ladder::new(files.iter().map(|file| file.rung.clone()).collect()).map_err(LadderError::Invalid)?;
    let spec = files[0].checkpoint.headers().spec();
    let parts = files[0].checkpoint.parts();
    let unhashed =
        lengths(parts).into_iter().map(|bytes| Slices::exact_only(BlobEntry { bytes, ..BlobEntry::default() }));
    let lowest = describe(spec.family().name(), &Files::new(), parts, unhashed.collect());
    Ok(ModelSizes::of(&ladder.combine(&lowest), 0, spec).with_rungs(ladder.rungs()))
}

/// Suggests a ladder to pull instead, if `file` exceeds the mesh's memory and a smaller quantization fits.
pub async fn suggestion(importer: &Importer, asked: &Location, file: &Arc<CloudCheckpoint>) -> Option<String> {
    if !asked.is_on_hub() || asked.is_ladder() || !file.headers().is_gguf() {
        return None;
    }
    let listed = file.repository().quantizations().await.ok()?;
    let memory = memory(importer, file).await;
    let high = listed.iter().find(|it| it.location == *file.location() && it.bytes > memory.total_bytes)?;
    let low = &listed[choice::lowest(&offered(&listed), memory)?];
    let asked = asked.to_string();
    let repository = asked.trim_start_matches("hf://").split(':').next()?;
    let bytes = Rounded::Up(high.bytes);
    let free = Rounded::Down(memory.total_bytes);
    let low = &low.tag;
    let high = &high.tag;
    Some(format!(
        "{high} has {bytes}, and the mesh has {free} of memory for weights. The ladder \
         {repository}:{low}..{high} fits: it starts at {low} and raises as many experts as memory allows"
    ))
}
