//! Pulls parts of a checkpoint for another member.
//!
//! The member only names the parts, and this node reads them from the cloud itself. Local folders are never read for
//! another member. While this node helps, its pulled parts are protected from garbage collection.

use std::sync::Arc;
use std::time::Duration;

use coel_cloud::{Location, LocationError};
use coel_gossip::{FrameStream, Incoming, StreamError};
use coel_store::{BlobError, Slices};
use coel_weights::parts::Part;
use futures::FutureExt;
use tokio::sync::{Semaphore, watch};
use tracing::{debug, info, warn};

use super::batches::{BATCH_PARTS_MAX, LANES, WINDOW_BYTES};
use super::error::MemberError;
use super::member::send;
use super::part::{PartPuller, PullError, stored_bytes};
use super::sha256::{MalformedState, Sha256};
use super::wire::{
    Answer, Ask, HashReply, Job, MalformedMessage, VERSION, encode, encode_came, encode_kept, parse, wants_kept,
    wants_slices,
};
use crate::catalog::cloud::CloudModels;
use crate::catalog::cloud::checkpoint::{CloudCheckpoint, CloudError};
use crate::catalog::imports::{HelpGuard, Imports};

/// Maximum concurrent streams. A puller opens one for each lane, and one for hashing.
const STREAMS_MAX: usize = 5 * (LANES + 1);
/// Interval between progress reports to the puller.
const REPORT_PERIOD: Duration = Duration::from_millis(500);

/// Why this node stops helping. The message is sent to the puller.
#[derive(Debug, thiserror::Error)]
enum HelpError {
    #[error(transparent)]
    Stream(#[from] Box<StreamError>),
    #[error(transparent)]
    Send(#[from] MemberError),
    #[error(transparent)]
    Malformed(#[from] MalformedMessage),
    #[error(transparent)]
    HashState(#[from] MalformedState),
    #[error("pull version {theirs}; this node uses version {VERSION}")]
    Version { theirs: u32 },
    #[error("no checkpoint was named")]
    NoCheckpoint,
    #[error(transparent)]
    Location(#[from] LocationError),
    #[error("a local folder cannot be pulled by another machine")]
    LocalFolder,
    #[error("it is leaving the mesh")]
    Leaving,
    #[error("the checkpoint has no such batch of parts")]
    NoSuchBatch,
    #[error(transparent)]
    Cloud(#[from] Box<CloudError>),
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Pull(Box<PullError>),
}

/// The node's handles that a helper uses.
#[derive(Clone)]
pub struct HelperHandles {
    /// Checkpoints in the cloud.
    pub cloud: CloudModels,
    /// Pulls parts into this node's blobs.
    pub parts: PartPuller,
    /// Tracks the help as a running import.
    pub imports: Imports,
}

/// Serves pull requests until the swarm stops.
pub async fn serve(mut incoming: Incoming, helper: HelperHandles) {
    let permits = Arc::new(Semaphore::new(STREAMS_MAX));
    while let Some((peer, mut stream)) = incoming.next().await {
        let Ok(permit) = permits.clone().try_acquire_owned() else { continue };
        let helper = helper.clone();
        tokio::spawn(async move {
            let _permit = permit;
            let _tracker = helper.parts.track();
            let mut helping = None;
            if let Err(error) = help(&mut stream, &helper, &mut helping).await {
                let why = error.to_string();
                debug!(%peer, why, "no longer pulling for a member");
                let _ = stream.send(&encode(&Answer::Refused(why))).await;
            }
            // Catch up before releasing the parts: until this node's log lists the new model, they look like garbage.
            if let Some(disk) = helper.parts.shared_disk()
                && helping.is_some()
            {
                disk.catch_up().await;
            }
        });
    }
}

/// Serves one stream of a puller. `helping` is set once the checkpoint is open, and outlives this call.
async fn help(
    stream: &mut FrameStream,
    helper: &HelperHandles,
    helping: &mut Option<HelpGuard>,
) -> Result<(), HelpError> {
    let Some(first) = stream.recv().await.map_err(Box::new)? else { return Ok(()) };
    let location = match parse(&first)? {
        Ask::Kept { version: VERSION, location } => location,
        Ask::Kept { version, .. } => return Err(HelpError::Version { theirs: version }),
        Ask::Part(_) => return Err(HelpError::NoCheckpoint),
    };
    let helper = &mut helper.clone();
    helper.parts.makes_slices = wants_slices(&first);
    let location: Location = location.parse()?;
    if location.folder().is_some() {
        return Err(HelpError::LocalFolder);
    }
    if wants_kept(&first) {
        // The files may have changed since an earlier pull, whose parts must not be offered for the new version.
        helper.cloud.forget(&location);
    }
    let checkpoint = helper.cloud.open(&location).await.map_err(Box::new)?;
    let bytes = checkpoint.parts().iter().map(Part::data_bytes).sum();
    let helping = &*helping.insert(helper.imports.help(&location.to_string(), bytes));
    if wants_kept(&first) {
        // A leaving node may be gone before this pull is registered, and would take its share along.
        if helper.parts.is_leaving() {
            return Err(HelpError::Leaving);
        }
        let kept = helper.parts.kept(&checkpoint).await?;
        info!(%location, "pulling a model together with other nodes");
        send(stream, encode_kept(kept, helper.parts.space_bytes(&checkpoint).await)).await?;
    }
    while let Some(frame) = stream.recv().await.map_err(Box::new)? {
        let indices = match parse(&frame)? {
            Job::Parts { indices, damaged } => {
                helper.parts.damaged = damaged;
                indices
            }
            Job::Held(ids) => {
                send(stream, encode(&Answer::Kept(helper.parts.held(ids).await))).await?;
                continue;
            }
            Job::Hash { state, ranges } => {
                let hash = Sha256::resume(&state)?.over_blobs(helper.parts.blobs.clone(), ranges).await?;
                send(stream, encode(&HashReply::State(hash.state()))).await?;
                continue;
            }
        };
        // After a failure, reopen the checkpoint, since the remote files may have changed.
        let pulled = pull(stream, helper, helping, &checkpoint, &indices).await;
        for slices in pulled.inspect_err(|_| helper.cloud.forget(&location))? {
            send(stream, encode(&Answer::Pulled(slices))).await?;
        }
    }
    Ok(())
}

/// Pulls parts and reports their progress. Stops if the puller disconnects.
async fn pull(
    stream: &mut FrameStream,
    helper: &HelperHandles,
    helping: &HelpGuard,
    checkpoint: &Arc<CloudCheckpoint>,
    indices: &[usize],
) -> Result<Vec<Slices>, HelpError> {
    if indices.len() > BATCH_PARTS_MAX {
        return Err(HelpError::NoSuchBatch);
    }
    let parts: Option<Vec<_>> = indices.iter().map(|index| checkpoint.parts().get(*index)).collect();
    let parts = parts.ok_or(HelpError::NoSuchBatch)?;
    let bytes: u64 = parts.iter().map(|part| stored_bytes(checkpoint, part)).sum();
    let came = watch::Sender::new(0u64);
    let pulling = async {
        if let Some(disk) = helper.parts.shared_disk() {
            // Free space for the batches of the other lanes as well as for this one.
            disk.make_room(None, (LANES as u64 * bytes).min(2 * (bytes + WINDOW_BYTES))).await;
        }
        let count = |bytes: u64| {
            came.send_modify(|all| *all += bytes);
            helping.came(bytes);
        };
        helper.parts.pull_parts(checkpoint, &parts, &count).await
    };
    tokio::pin!(pulling);
    let mut reported_bytes = 0;
    let mut waits = checkpoint.repository().waits();
    loop {
        tokio::select! {
            pulled = &mut pulling => {
                return pulled.map_err(|error| {
                    warn!(%error, "a part could not be pulled");
                    HelpError::Pull(Box::new(error))
                });
            }
            () = tokio::time::sleep(REPORT_PERIOD) => {
                let received_bytes = *came.borrow();
                // Report only the latest retry delay.
                let wait = std::iter::from_fn(|| waits.next().now_or_never()).last().map(|wait| wait.to_string());
                stream.send(&encode_came(received_bytes - reported_bytes, wait)).await.map_err(Box::new)?;
                reported_bytes = received_bytes;
            }
        }
    }
}
