//! Remote checkpoints for commands that run without a node: their headers, or a download into the Hugging Face cache.

use std::path::PathBuf;

use coel_cloud::{Cloud, Environment, Limits, Location};
use coel_model::weights::checkpoint::INDEX;

use super::checkpoint::{CloudCheckpoint, CloudError};

/// Reads the configuration and the tensor headers of a checkpoint into a temporary folder, which is removed when the result is
/// dropped.
///
/// # Errors
/// [`CloudError`].
pub async fn headers(location: &Location) -> Result<CloudCheckpoint, CloudError> {
    let cloud = Cloud::new(Environment::of_process(), Limits::default());
    let repository = cloud.map_err(|problem| CloudError::Settings(problem.to_string()))?.open(location).await?;
    let folder = std::env::temp_dir().join(format!("coel-headers-{:016x}", rand::random::<u64>()));
    CloudCheckpoint::open_temporary(repository, folder, |name| ["config.json", INDEX].contains(&name)).await
}

/// The snapshot folder of a Hub repository in the Hugging Face cache. Missing files are downloaded first, after the headers have
/// shown that the model is supported. `progress` gets the bytes done and their total.
///
/// # Errors
/// [`CloudError`]. What was downloaded is kept.
pub async fn download(location: &Location, progress: impl FnMut(u64, u64) + Send) -> Result<PathBuf, CloudError> {
    let checkpoint = headers(location).await?;
    let names: Vec<_> = checkpoint.files().iter().map(|file| file.name.clone()).collect();
    Ok(checkpoint.repository().download(&names, progress).await?)
}
