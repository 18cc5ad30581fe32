//! Downloads a registered model again when no live member has its manifest, as after a restore without the weights.
//!
//! A node can fetch single blobs from a model's source only with the manifest, and only hashing the whole checkpoint
//! yields that. Invariants: only the leader starts such a download, and the model's registration stays as it is.

use std::collections::BTreeSet;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_cloud::Location;
use coel_store::{BlobId, MeshState, ModelId, Wish};
use tracing::{info, warn};

use super::download::Download;
use super::encoders::{Checked, pull_tower};
use crate::catalog::progress::{Phase, Report};
use crate::catalog::registry::RegistryError;
use crate::import::admission::ImportContext;
use crate::import::files::{load_text, read_files};
use crate::import::registration::{Hashed, present};
use crate::import::turn::Turn;
use crate::import::{ImportError, Importer, Until, frame, mtp};
use crate::util::beat;

/// Bounds of the pause before an attempt. The first one lets peers connect, or deliver a new model's manifest.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// The result of an attempt that has not failed.
enum Outcome {
    /// The model is back, or has been removed.
    Settled,
    /// The source now has another model.
    Changed,
}

/// Runs until the node stops.
pub(in crate::import) async fn run(importer: Importer) {
    let mut log = importer.view.watch_mesh();
    let mut changed = BTreeSet::new();
    let mut pause = PAUSE_MIN;
    loop {
        let state = log.borrow_and_update().clone();
        let mut lacking = Vec::from_iter(state.chat_models());
        drop(state);
        lacking.retain(|id| !changed.contains(id) && source_if_lacking(&importer, *id).is_some());
        if lacking.is_empty() {
            pause = PAUSE_MIN;
            if log.changed().await.is_err() {
                return;
            }
            continue;
        }
        beat::sleep(pause).await;
        if importer.view.leader() != Some(importer.view.node()) {
            continue;
        }
        for id in lacking {
            match Box::pin(recover(&importer, id)).await {
                Ok(Outcome::Settled) => {}
                Ok(Outcome::Changed) => {
                    warn!(%id, "the source no longer has this model; remove it, and pull it again");
                    changed.insert(id);
                }
                Err(error) => {
                    warn!(%id, %error, "cannot download the lost model from its source yet");
                    pause = PAUSE_MAX.min(2 * pause);
                }
            }
        }
    }
}

fn is_wanted(state: &MeshState, id: ModelId) -> bool {
    state.models.get(&id).is_some_and(|record| record.wish != Some(Wish::Remove))
}

/// The pinned source of a model whose manifest is not on this node.
fn source_if_lacking(importer: &Importer, id: ModelId) -> Option<Location> {
    let state = importer.view.mesh();
    let source = state.registration(id)?.source.as_ref()?;
    let is_here = importer.registry.get(id).is_some() || importer.blobs.has(&BlobId(id.0));
    source.parse().ok().filter(|_| !is_here && is_wanted(&state, id))
}

/// Fetches the model's manifest and files from peers, unless this disk has them. False if that fails.
async fn read_metadata(importer: &Importer, id: ModelId) -> bool {
    let state = importer.view.mesh();
    let Some(registered) = state.registration(id) else { return true };
    let peers = importer.view.blob_peers(&state, id, None);
    let obtained = importer.registry.obtain(id, registered, &peers).await;
    !matches!(obtained, Err(RegistryError::Fetch(_)))
}

/// Waits until a peer has delivered the model's manifest, or a user has removed the model.
async fn until_needless(importer: &Importer, id: ModelId) {
    let mut known = importer.registry.subscribe();
    let mut log = importer.view.watch_mesh();
    let delivered = async { known.wait_for(|known| known.contains_key(&id)).await.is_ok() };
    let removed = async { log.wait_for(|state| !is_wanted(state, id)).await.is_ok() };
    tokio::select! {
        _ = delivered => {}
        _ = removed => {}
    }
}

/// Stores the model's weights, files and manifests again.
async fn recover(importer: &Importer, id: ModelId) -> Result<Outcome, ImportError> {
    let Some(location) = source_if_lacking(importer, id) else { return Ok(Outcome::Settled) };
    if read_metadata(importer, id).await {
        return Ok(Outcome::Settled);
    }
    // Opened before the turn is taken, so that a source which is down does not hold up other imports.
    importer.cloud.forget(&location);
    let checkpoint = importer.cloud.open(&location).await?;
    let source = location.to_string();
    let turn = &Turn::begin(&importer.imports, &source, |_: Report| ()).await?;
    // The import that had the turn may have brought the model back.
    if source_if_lacking(importer, id).is_none() {
        return Ok(Outcome::Settled);
    }
    let (importer, _guard) = &importer.guarded();
    let _tracker = importer.blobs.track();
    let name = present(importer, id)?.name;
    info!(model = name, source, "no live member has this model, so it is downloaded again");
    let mut download =
        Download { name: name.clone(), what: Phase::bytes("pulling lost weights"), ..Download::default() };
    let mut downloaded = tokio::select! {
        biased;
        () = until_needless(importer, id) => return Ok(Outcome::Settled),
        downloaded = download.run(importer, checkpoint, turn) => downloaded?,
    };

    let checkpoint = downloaded.checkpoint.clone();
    let blobs = std::mem::take(&mut downloaded.blobs);
    let tower = pull_tower(importer, &checkpoint, Checked::Already(downloaded.tower), turn).await?;
    let context = ImportContext::new(importer, Some(name.clone()), name).await;
    let importing = importer.clone();
    let opened = checkpoint.clone();
    let mut progress = turn.progress();
    let assembled = run_blocking(move || {
        let headers = opened.headers();
        let files = read_files(headers)?;
        let text = load_text(headers.spec(), &files, false)?;
        let hashed = Hashed::new(headers.spec(), opened.parts(), blobs, files, text);
        hashed.assemble(&importing, &context, &tower, Until::Servable, &mut progress)
    });
    let meta = assembled.await?.meta;
    if meta.id != id {
        return Ok(Outcome::Changed);
    }
    read_metadata(importer, id).await;
    if let Some(known) = importer.registry.get(id) {
        importer.offer_weights(known).await;
    }

    mtp::pull(importer, &checkpoint, id, turn).await;
    let details = importer.view.mesh().record(id).details.clone();
    let weights =
        frame::Weights { manifest: &meta.manifest, tower: details.tower.as_ref(), mtp: details.mtp.as_deref() };
    frame::pull(importer, &checkpoint, &weights, turn).await;
    Ok(Outcome::Settled)
}
