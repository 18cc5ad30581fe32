//! Reads headers and downloads remote checkpoints for commands that run without a node.

use std::io::Write;
use std::path::PathBuf;

use coel_cloud::{Cloud, Environment, Limits, Location, Wait, Waits};
use coel_weights::checkpoint::INDEX;

use super::checkpoint::{CloudCheckpoint, CloudError, HeaderRead, unchecked_notice};
use super::copy;
use crate::catalog::encoder_files::KIND_FILES;
use crate::catalog::progress::Report;

/// Reads the configuration and the tensor headers of a checkpoint into a temporary folder, which is removed when the
/// result is dropped.
///
/// # Errors
/// [`CloudError`].
pub async fn headers(location: &Location) -> Result<CloudCheckpoint, CloudError> {
    let cloud = Cloud::new(Environment::of_process(), Limits::default());
    let cloud = cloud.map_err(|problem| CloudError::Settings(problem.to_string()))?;
    let folder = std::env::temp_dir().join(format!("coel-headers-{:016x}", rand::random::<u64>()));
    let open = async {
        let repository = cloud.open(location).await?;
        CloudCheckpoint::open_temporary(
            repository,
            folder,
            |name| name == INDEX || KIND_FILES.contains(&name),
            HeaderRead::Ahead,
        )
        .await
    };
    let opened = showing(cloud.waits(), open).await?;
    match opened.chat_refusal() {
        Some(refusal) => Err(refusal),
        None => Ok(opened),
    }
}

/// Returns the snapshot folder of a Hub repository in the Hugging Face cache. Missing files are downloaded first, after
/// the headers have shown that the model is supported. `progress` gets the downloaded and total bytes.
///
/// For a GGUF model, returns the path of its first file. A GGUF model that is not on the Hub is downloaded to coel's
/// own cache.
///
/// # Errors
/// [`CloudError`]. Partial downloads are kept.
pub async fn download(location: &Location, progress: impl FnMut(u64, u64) + Send) -> Result<PathBuf, CloudError> {
    let checkpoint = headers(location).await?;
    checkpoint.check_ngram_hash().await?;
    let names: Vec<_> = checkpoint.files().iter().map(|file| file.name.clone()).collect();
    let repository = checkpoint.repository();
    let mut files = checkpoint.weight_files().await?;
    files.retain(|file| !file.is_cached);
    if let Some(notice) = unchecked_notice(&files) {
        let _ = writeln!(std::io::stderr(), "{}", Report::Note(format!("{notice}.")));
    }
    if checkpoint.gguf_file().is_some() && !location.is_on_hub() {
        let downloads =
            copy::folder().ok_or(CloudError::Settings("there is no cache folder; set XDG_CACHE_HOME".into()))?;
        let folder = showing(repository.waits(), copy::download(&checkpoint, &downloads, progress)).await?;
        return Ok(folder.join(checkpoint.headers().dir().file_name().unwrap_or_default()));
    }
    let snapshot = showing(repository.waits(), repository.download(&names, progress)).await?;
    Ok(checkpoint.gguf_file().map(|file| snapshot.join(file)).unwrap_or(snapshot))
}

/// Runs `work`, and prints its retry delays to stderr unless they are already logged.
async fn showing<T>(mut waits: Waits, work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    loop {
        tokio::select! {
            done = &mut work => return done,
            wait = waits.next(), if !Wait::is_logged() => drop(writeln!(std::io::stderr(), "{wait}")),
        }
    }
}
