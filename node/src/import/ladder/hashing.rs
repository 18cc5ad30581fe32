//! Hashes local rungs in place, and records the hashes of complete rungs in the log.
//!
//! The log lists the pending rungs and the [`Note`] has their file paths, so the work resumes after a restart.

use std::sync::Arc;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_store::{Ladder, MeshState, ModelId, Rung, Slices};
use tracing::{info, warn};

use super::error::LadderError;
use super::note::{LocalFile, Note};
use crate::catalog::progress::Phase;
use crate::import::ahead::Ahead;
use crate::import::background::until_loaded;
use crate::import::cut::Cut;
use crate::import::{ImportError, Importer};
use crate::util::beat;

/// Bounds of the exponential backoff after a failure.
const RETRY_MIN: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// Hashes a local rung. The caller [tracks](coel_store::Blobs::track) its blobs until they are recorded.
pub(super) async fn hash(
    importer: &Importer,
    model: ModelId,
    rung: &Rung,
    file: LocalFile,
    mut progress: impl FnMut(&Phase, u64, u64) + Send + 'static,
) -> Result<Vec<Slices>, ImportError> {
    let (importer, _guard) = importer.guarded();
    let what = Phase::bytes(format!("hashing weights of {}", rung.name));
    run_blocking(move || {
        let checkpoint = file.reopen()?;
        let is_removed = || !importer.view.mesh().models.contains_key(&model);
        let stopped = || importer.stopping.is_cancelled() || is_removed();
        Cut::new(&checkpoint, &importer.blobs)
            .and_then(|cut| cut.run(&Ahead::default(), &mut |_, done, total| progress(&what, done, total), &stopped))
            .map_err(|error| if is_removed() { LadderError::ModelRemoved.into() } else { ImportError::Cut(error) })
    })
    .await
}

/// Records the blobs of all parts of a rung, and tells the mesh which are on this disk.
pub(in crate::import) async fn record(
    importer: &Importer,
    model: ModelId,
    rung: &Rung,
    blobs: Vec<Slices>,
) -> Result<(), ImportError> {
    let mut entries: Vec<_> = (0..).zip(blobs.into_iter().map(|slices| slices.exact)).collect();
    if entries.iter().any(|(part, entry)| rung.recorded(*part).is_some_and(|known| !known.same_content(entry))) {
        return Err(LadderError::OtherFile { rung: rung.name.clone() }.into());
    }
    entries.retain(|(part, _)| rung.recorded(*part).is_none());
    importer.view.record_hashes(model, rung.key(), entries).await?;
    if let Some(meta) = importer.registry.get(model) {
        importer.offer_weights(meta).await;
    }
    Ok(())
}

fn ladders(state: &MeshState) -> Vec<(ModelId, Arc<Ladder>)> {
    state.models.iter().filter_map(|(id, record)| Some((*id, record.details.ladder.clone()?))).collect()
}

/// Hashes the pending rungs whose files this node has. Runs until the node stops.
pub async fn run(importer: Importer) {
    let mut log = importer.view.watch_mesh();
    let mut pause = RETRY_MIN;
    loop {
        // Wait for running imports, because an import writes its `Note` only after it has registered the model.
        importer.imports.until_idle().await;
        let seen = ladders(&importer.view.mesh());
        let mut failed = Vec::new();
        for (model, ladder) in &seen {
            let local = ladder.iter().map(|(_, rung)| rung).filter(|rung| rung.location.is_none());
            let pending: Vec<_> = local.filter(|rung| rung.pending().next().is_some()).collect();
            for rung in pending {
                if let Err(why) = complete(&importer, *model, rung).await
                    && !importer.stopping.is_cancelled()
                    && let Some(registered) = importer.view.mesh().registration(*model)
                {
                    let name = &registered.name;
                    let rung = &rung.name;
                    warn!(
                        "cannot hash rung {rung} of '{name}': {why}. If the file has moved or changed, import it again"
                    );
                    let task = importer.imports.background(*model);
                    task.set(&Phase::new(format!("waiting to hash {rung} (the node's log says why)")), 0, 0);
                    failed.push(task);
                }
            }
        }
        let changed = async {
            while ladders(&importer.view.mesh()) == seen {
                log.changed().await.ok()?;
            }
            Some(())
        };
        pause = tokio::select! {
            Some(()) = changed => RETRY_MIN,
            () = beat::sleep(pause), if !failed.is_empty() => RETRY_MAX.min(2 * pause),
            else => return,
        };
    }
}

async fn complete(importer: &Importer, model: ModelId, rung: &Rung) -> Result<(), ImportError> {
    let data = importer.data.clone();
    let Some(file) = run_blocking(move || Note::read(&data, model)).await.files.remove(&rung.name) else {
        return Ok(());
    };
    let task = importer.imports.background(model);
    task.set(&Phase::new(format!("waiting to hash {}", rung.name)), 0, 0);
    until_loaded(importer).await;
    let _tracker = importer.blobs.track();
    let blobs = hash(importer, model, rung, file, move |what, done, total| task.set(what, done, total)).await?;
    record(importer, model, rung, blobs).await?;
    info!(%model, rung = rung.name, "hashed");
    Ok(())
}
