//! The released functions whose progress callbacks take a report as text.

use std::path::Path;

use coel_api::service::ModelInfo;
use coel_cloud::Location;

use crate::catalog::progress::Report;
use crate::import::pull::pull_until;
use crate::import::{Importer, Until, import_until};

/// Progress callback: the phase and unit, the amount done, and the total.
pub type Progress<'a> = &'a mut (dyn FnMut(&str, u64, u64) + Send);

/// Imports `dir`, a folder or a GGUF file, and returns once the model is sliced and calibrated. Without a `name`, a
/// known model keeps its name, and a new one is named after `dir`.
///
/// # Errors
/// A message that gives the problem with the checkpoint, the budget or the mesh, and the remedy.
pub async fn import(
    importer: &Importer,
    dir: &Path,
    name: Option<String>,
    progress: impl FnMut(&str, u64, u64) + Send + 'static,
) -> Result<ModelInfo, String> {
    import_until(importer, dir, &[], name, Until::Complete, as_text(progress)).await.map_err(|error| error.to_string())
}

/// Pulls and registers the model at `location`, and returns once it is sliced and calibrated. A known model keeps
/// its name, and gets `name` as an alias. Without a `name`, a new one is named after `location`.
///
/// # Errors
/// A message that gives the problem with the checkpoint, the cloud, the budget or the mesh, and the remedy. Downloaded
/// parts are kept.
pub async fn pull(
    importer: &Importer,
    location: &Location,
    name: Option<String>,
    progress: impl FnMut(&str, u64, u64) + Send + 'static,
) -> Result<ModelInfo, String> {
    pull_until(importer, location, name, Until::Complete.into(), as_text(progress))
        .await
        .map_err(|error| error.to_string())
}

fn as_text(mut progress: impl FnMut(&str, u64, u64) + Send + 'static) -> impl FnMut(Report) + Send + 'static {
    move |report| {
        let (text, done, total) = report.encode();
        progress(&text, done, total);
    }
}
