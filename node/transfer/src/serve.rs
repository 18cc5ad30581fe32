//! Sends members the chunks of blobs that are held here, or of slices that can be made here, and hears from them which are damaged.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coel_gossip::{Frame, FrameStream, Incoming, PeerId};
use coel_store::{BlobError, BlobId, Blobs};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;
use tracing::{debug, warn};

use super::derive::{DeriveError, Derived, Deriver};
use super::fetch::Fetcher;
use super::uploads::Uploads;
use super::wire::{Ask, ChunkReply, HELD, asked, blobs_asked, encode, shortened};
use coel_base::metrics::Metrics;
use coel_base::system::{run_blocking, trim_heap};

/// Streams served at once: a few of every member that fetches, and few enough to bound the memory of their chunks.
pub(super) const STREAMS_MAX: usize = 64;
/// How long a stream keeps its place while nobody asks, or while a chunk does not get away: some links need a minute for one.
pub(super) const PATIENCE: Duration = Duration::from_secs(180);

/// After so long without an upload, the memory of chunk buffers is returned to the system.
const UPLOADS_IDLE: Duration = Duration::from_millis(200);

/// Finds a slice of a known model by its blob.
pub type FindSlice = dyn Fn(&BlobId) -> Option<Derived> + Send + Sync;

/// What serving needs of its node.
#[derive(Clone)]
pub struct ServeHandles {
    /// Weights on disk.
    pub blobs: Arc<Blobs>,
    /// Makes slices that do not lie there.
    pub deriver: Deriver,
    /// Which of them could be made.
    pub find: Arc<FindSlice>,
    /// What is on its way here.
    pub fetcher: Fetcher,
    /// When a chunk may leave.
    pub uploads: Uploads,
    /// Blobs that a peer found damaged. What does not fit the queue is told again by the next who finds it.
    pub damaged: mpsc::Sender<BlobId>,
    /// What this node counts.
    pub metrics: Arc<Metrics>,
}

/// Serves the weight protocol until the swarm stops.
pub async fn serve(incoming: Incoming, handles: ServeHandles) {
    serve_within(PATIENCE, incoming, handles).await;
}

/// The same with another [`PATIENCE`].
pub(super) async fn serve_within(patience: Duration, mut incoming: Incoming, handles: ServeHandles) {
    let places = Arc::new(Semaphore::new(STREAMS_MAX));
    let (sent, uploads) = watch::channel(());
    tokio::spawn(trim_after(uploads));
    while let Some((peer, stream)) = incoming.next().await {
        // A stream beyond the bound is dropped; its owner tries another source.
        let Ok(place) = places.clone().try_acquire_owned() else {
            continue;
        };
        let (handles, sent) = (handles.clone(), sent.clone());
        tokio::spawn(async move {
            if let Err(error) = answer(peer, stream, patience, &handles, &sent).await {
                debug!(%peer, error, "weight stream ended");
            }
            drop(place);
        });
    }
}

/// Trims the heap at the end of each burst of `uploads`.
async fn trim_after(mut uploads: watch::Receiver<()>) {
    while uploads.changed().await.is_ok() {
        while let Ok(Ok(())) = timeout(UPLOADS_IDLE, uploads.changed()).await {}
        run_blocking(trim_heap).await;
    }
}

async fn answer(
    peer: PeerId,
    mut stream: FrameStream,
    patience: Duration,
    handles: &ServeHandles,
    sent: &watch::Sender<()>,
) -> Result<(), String> {
    loop {
        let asked_in_time = timeout(patience, stream.recv()).await.map_err(|_| "the stream was idle for too long")?;
        let Some(frame) = asked_in_time.map_err(|error| error.to_string())? else { return Ok(()) };
        match asked(&frame) {
            Ok(Ask::Chunk { blob, chunk }) => {
                let chunk = reply(peer, blob, chunk, handles).await;
                let _turn = handles.uploads.turn(chunk.payload.len()).await;
                handles.metrics.bytes_sent.inc_by(chunk.payload.len() as u64);
                send(&mut stream, &chunk, patience).await?;
                sent.send_replace(());
            }
            Ok(Ask::Held) => {
                let (blobs, fetcher) = (handles.blobs.clone(), handles.fetcher.clone());
                let said = move |blob: &BlobId| if blobs.has(blob) { HELD } else { fetcher.watch().claim(blob) };
                let held = run_blocking(move || blobs_asked(&frame).iter().map(said).collect::<Vec<_>>()).await;
                send(&mut stream, &encode(&ChunkReply::Held, held.into()), patience).await?;
            }
            Ok(Ask::Verify { blob }) => {
                let blobs = handles.blobs.clone();
                handles.uploads.give_way().await;
                // First, so that it does not go between the look and the answer. Of two nodes that drop the same, the higher may.
                blobs.promise(&blob, handles.fetcher.peer() < peer);
                let verified = run_blocking(move || blobs.check(&blob)).await;
                if let Ok(false) = verified {
                    warn!(%peer, %blob, "a blob that a peer relies on is damaged; it is replaced");
                    let _ = handles.damaged.try_send(blob);
                }
                let reply = if verified.unwrap_or(false) { ChunkReply::Verified } else { ChunkReply::NotHeld };
                send(&mut stream, &encode(&reply, Bytes::new()), patience).await?;
            }
            Ok(Ask::Damaged { blob, chunk }) => {
                warn!(%peer, %blob, chunk, "a peer reported a corrupt chunk from this node; verifying the local copy");
                let _ = handles.damaged.try_send(blob);
            }
            Err(reason) => {
                let refusal = encode(&ChunkReply::Refused(reason.clone()), Bytes::new());
                send(&mut stream, &refusal, patience).await?;
                return Err(reason);
            }
        }
    }
}

async fn send(stream: &mut FrameStream, frame: &Frame, patience: Duration) -> Result<(), String> {
    let sent =
        timeout(patience, stream.send(frame)).await.map_err(|_| "it sends requests but does not read the responses")?;
    sent.map_err(|error| error.to_string())
}

/// The answer to a question for a chunk.
async fn reply(peer: PeerId, blob: BlobId, chunk: u32, handles: &ServeHandles) -> Frame {
    match read(blob, chunk, handles).await {
        Ok(Some(payload)) => encode(&ChunkReply::Chunk(chunk), payload),
        Ok(None) => encode(&ChunkReply::NotHeld, Bytes::new()),
        Err((damaged, error)) => {
            warn!(%peer, blob = %damaged, chunk, error, "a blob that should be here cannot be read; it is checked");
            let _ = handles.damaged.try_send(damaged);
            encode(&ChunkReply::Unreadable(shortened(&error)), Bytes::new())
        }
    }
}

/// A chunk: from the disk, or made of exact weights there; `None` where neither is possible. An error names the blob at fault.
async fn read(blob: BlobId, chunk: u32, handles: &ServeHandles) -> Result<Option<Bytes>, (BlobId, String)> {
    let blobs = handles.blobs.clone();
    match run_blocking(move || blobs.read_chunk(&blob, chunk)).await {
        Ok(bytes) => return Ok(Some(bytes.into())),
        Err(BlobError::Missing { .. }) => {}
        Err(error) => return Err((blob, error.to_string())),
    }
    let Some(wanted) = (handles.find)(&blob) else { return Ok(None) };
    let exact = wanted.exact();
    handles.uploads.give_way().await;
    match handles.deriver.chunk(wanted, chunk).await {
        Ok(bytes) => Ok(Some(bytes)),
        Err(DeriveError::Blob(BlobError::Missing { .. }) | DeriveError::Ending) => Ok(None),
        Err(error) => Err((exact, error.to_string())),
    }
}
