//! Applies [`choice`] to a repository and to this mesh: resolves a range or `auto`, and suggests a range.

use std::collections::BTreeSet;
use std::sync::Arc;

use coel_cloud::{Location, Quantization};
use coel_model::weights::folder::ModelFolder;
use coel_store::internal::{Ladder, Rounded};
use coel_store::{BlobId, Precision};

use super::choice::{self, Memory, Offered};
use super::files::lengths;
use crate::base::system::run_blocking;
use crate::budget::ModelSizes;
use crate::catalog::cloud::checkpoint::CloudCheckpoint;
use crate::import::Importer;
use crate::import::admission::{Application, Known};
use crate::import::pull::is_file_of;
use crate::placement::Liveness;

/// The file of a registered model, to which the other files are added.
pub(super) struct Anchor {
    pub model: Known,
    pub location: Location,
}

fn offered(listed: &[Quantization]) -> Vec<Offered<'_>> {
    listed.iter().map(|file| Offered { tag: &file.tag, bytes: file.bytes }).collect()
}

/// What a file has beside its parts, mainly the tokenizer. It is about the same in all quantizations.
fn header_bytes(file: &CloudCheckpoint) -> i128 {
    let whole: u64 = file.files().iter().map(|file| file.bytes).sum();
    i128::from(whole) - i128::from(lengths(file.parts()).iter().sum::<u64>())
}

/// How large a quantization of this model may be to fit the live members.
async fn memory(importer: &Importer, file: &Arc<CloudCheckpoint>) -> Memory {
    let Importer { view, limits, .. } = importer;
    let file = file.clone();
    let sizes = move || (ModelSizes::of_folder(&ModelFolder::Checkpoint(file.headers().clone())), header_bytes(&file));
    let (sizes, header_bytes) = run_blocking(sizes).await;
    let mut others = view.model_inputs().nodes;
    others.retain(|node, facts| *node != view.node() && facts.liveness != Liveness::Down);
    let budgets = others.values().filter_map(|facts| Some(facts.budget?.memory_bytes));
    // A node that has just started has not advertised its budget.
    let own = view.budget_of(view.node()).unwrap_or(limits.memory_bytes);
    let fixed = sizes.fixed_bytes_with(limits.kv_tokens, limits.kv, Precision::Exact);
    let overhead = (fixed - sizes.trunk_bytes(Precision::Exact)).saturating_sub(header_bytes.max(0) as u64);
    Memory::new(&Vec::from_iter(budgets.chain([own])), overhead)
}

/// The one listed file that `model` could be, given another file of the repository.
fn suspect(importer: &Importer, model: &Known, listed: &[Quantization], other: &CloudCheckpoint) -> Option<usize> {
    let manifest = &model.meta.manifest;
    let (name, tokenizer) = other.headers().generated_files().iter().find(|(name, _)| name == "tokenizer.json")?;
    if manifest.slices().count() != other.parts().len() || manifest.file(name)?.id != BlobId::of(tokenizer) {
        return None;
    }
    let source = importer.view.mesh().registration(model.meta.id)?.source.clone();
    let source = source.and_then(|source| source.parse::<Location>().ok());
    let named = listed.iter().position(|file| source.as_ref().is_some_and(|it| it.gguf() == file.location.gguf()));
    let bytes = i128::from(manifest.slices().map(|slices| slices.exact.bytes).sum::<u64>()) + header_bytes(other);
    let (gap, nearest) = listed.iter().map(|file| (i128::from(file.bytes) - bytes).abs()).zip(0..).min()?;
    named.or((gap <= bytes / 20).then_some(nearest))
}

async fn open(
    importer: &Importer,
    first: &Arc<CloudCheckpoint>,
    location: &Location,
) -> Result<Arc<CloudCheckpoint>, String> {
    if location == first.location() {
        return Ok(first.clone());
    }
    importer.cloud.open(location).await.map_err(|error| error.to_string())
}

/// Opens the files that `location` means, at the commit of `first`, which is one of the repository's files. A registered
/// model's file among them is always chosen, and so are its rungs.
pub(super) async fn resolve(
    importer: &Importer,
    location: &Location,
    first: &Arc<CloudCheckpoint>,
    application: &Application,
) -> Result<(Vec<Arc<CloudCheckpoint>>, Option<Anchor>), String> {
    let listed = first.repository().quantizations().await.map_err(|error| error.to_string())?;
    let (mut anchor, mut kept, mut slots) = (None, BTreeSet::new(), Ladder::RUNGS_MAX);
    for model in application.extensible(importer) {
        let Some(index) = suspect(importer, &model, &listed, first) else { continue };
        let file = open(importer, first, &listed[index].location).await?;
        if is_file_of(importer, &file, &model).await? {
            kept.insert(index);
            let ladder = importer.view.mesh().record(model.meta.id).details.ladder.clone();
            for (_, rung) in ladder.iter().flat_map(|ladder| ladder.iter()).filter(|(_, rung)| !rung.is_registered) {
                match listed.iter().position(|file| file.tag.eq_ignore_ascii_case(&rung.name)) {
                    Some(index) => _ = kept.insert(index),
                    None => slots -= 1,
                }
            }
            anchor = Some(Anchor { model, location: file.location().clone() });
            break;
        }
    }
    let chosen = match location.gguf().unwrap_or_default().split("..").count() {
        1 => choice::of_memory(&offered(&listed), kept, slots, memory(importer, first).await),
        2 => choice::of_range(&offered(&listed), kept, slots),
        _ => (0..listed.len()).collect(),
    };
    let mut files = Vec::new();
    for index in chosen {
        files.push(open(importer, first, &listed[index].location).await?);
    }
    Ok((files, anchor))
}

/// A sentence with the ladder to pull instead, if `file` is larger than the mesh's memory and a smaller one is not.
pub async fn suggestion(importer: &Importer, asked: &Location, file: &Arc<CloudCheckpoint>) -> Option<String> {
    if !asked.is_on_hub() || asked.is_ladder() || !file.headers().is_gguf() {
        return None;
    }
    let (listed, memory) = (file.repository().quantizations().await.ok()?, memory(importer, file).await);
    let high = listed.iter().find(|it| it.location == *file.location() && it.bytes > memory.total_bytes)?;
    let low = &listed[choice::lowest(&offered(&listed), memory)?];
    let asked = asked.to_string();
    let repository = asked.trim_start_matches("hf://").split(':').next()?;
    let (bytes, free, low, high) = (Rounded::Up(high.bytes), Rounded::Down(memory.total_bytes), &low.tag, &high.tag);
    Some(format!(
        "{high} has {bytes}, and the mesh has {free} of memory for weights. The ladder {repository}:{low}..{high} fits: it \
         starts at {low} and raises as many experts as memory allows"
    ))
}
