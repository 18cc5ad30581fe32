//! Recognizes a local checkpoint from the hashes that an earlier import recorded, without reading its weights.

use std::path::Path;

use coel_api::service::ModelInfo;
use coel_base::system::run_blocking;
use coel_store::ModelId;
use coel_weights::checkpoint::Checkpoint;

use super::admission::ImportContext;
use super::cut::Cut;
use super::encoders::find_tower;
use super::files::read_local_files;
use super::identity::Tower;
use super::registration::{describe, present};
use super::{ImportError, Importer, resolve};

/// The chat model that was imported from `dir`, if its files are unchanged and it has their tower. Anything else must
/// be imported to find out. Changes nothing.
pub(crate) async fn registered_as(importer: &Importer, dir: &Path) -> Result<Option<ModelInfo>, ImportError> {
    let (dir, ollama) = resolve(dir)?;
    let mut context = ImportContext::new(importer, None, String::new()).await;
    context.ollama = ollama;
    let reader = importer.clone();
    let id = run_blocking(move || recognize(&reader, &context, &dir)).await;
    id.map(|id| present(importer, id)).transpose()
}

/// Errors are left for the import to report.
fn recognize(importer: &Importer, context: &ImportContext, dir: &Path) -> Option<ModelId> {
    let checkpoint = Checkpoint::open(dir).ok()?;
    let cut = Cut::new(&checkpoint, &importer.blobs).ok()?;
    let blobs = cut.recorded()?;
    let files = read_local_files(&checkpoint, context.ollama.as_ref()).ok()?;
    let manifest = describe(checkpoint.spec().family().name(), &files, cut.parts(), blobs);
    let tower = match find_tower(&checkpoint, None) {
        Ok(Some(found)) => {
            let cut = Cut::of_files(&found.paths, vec![found.part.clone()], &importer.blobs).ok()?;
            Tower::Found(found.entry(cut.recorded()?.pop()?.exact).into())
        }
        Ok(None) => Tower::Absent,
        Err(_) => Tower::Unusable,
    };
    let state = importer.view.mesh();
    let id = context.identify(&state, &manifest, &tower, &files).ok()?.registered?;
    let has_tower = state.record(id).details.tower.is_some();
    (context.model(id).is_some() && has_tower == tower.entry().is_some()).then_some(id)
}
