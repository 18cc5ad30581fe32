//! Serves stored blobs and derived slices to members, and receives their corruption reports.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coel_base::metrics::Metrics;
use coel_base::system::run_blocking;
use coel_gossip::{Frame, FrameStream, Incoming, PeerId, StreamError};
use coel_os::process::trim_heap;
use coel_store::{BlobError, BlobId, Blobs, Preload};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;
use tracing::{debug, warn};

use super::derive::{DeriveError, Derived, Deriver};
use super::fetch::Fetcher;
use super::pacer::DiskTurn;
use super::uploads::Uploads;
use super::wire::{
    Ask, ChunkReply, HELD, Request, WireError, blobs_asked, decode_request, encode, piece_asked, shortened,
};

/// Maximum concurrent streams: a few per downloading member, while bounding the memory of chunk buffers.
pub(super) const STREAMS_MAX: usize = 64;
/// Timeout for receiving a request or sending a reply. Slow links need a minute per chunk.
pub(super) const STREAM_TIMEOUT: Duration = Duration::from_secs(180);

/// Bounds concurrent chunk reads. Each read takes a thread with its own stack and heap arena, and on a busy CPU there
/// could otherwise be one thread per stream.
static READS: Semaphore = Semaphore::const_new(8);

/// Idle time after the last upload before the memory of chunk buffers is returned to the OS.
const UPLOADS_IDLE: Duration = Duration::from_millis(200);

/// The reason for closing a peer's stream.
#[derive(Debug, thiserror::Error)]
enum ServeError {
    #[error("the stream was idle for too long")]
    Idle,
    #[error("it sends requests but does not read the responses")]
    NotReading,
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Refused(WireError),
}

/// A stored blob that cannot be read. For a derived slice, this is its exact blob.
struct Unreadable {
    blob: BlobId,
    error: Box<dyn std::error::Error + Send + Sync>,
}

/// Finds a slice of a known model by its blob.
pub type FindSlice = dyn Fn(&BlobId) -> Option<Derived> + Send + Sync;

/// The node's components that the server uses.
#[derive(Clone)]
pub struct ServeHandles {
    /// Weights on disk.
    pub blobs: Arc<Blobs>,
    /// Computes slices that are not stored.
    pub deriver: Deriver,
    /// Looks up derivable slices.
    pub find: Arc<FindSlice>,
    /// Provides this node's cloud claims, peer id and pacer.
    pub fetcher: Fetcher,
    /// Throttles outgoing chunks.
    pub uploads: Uploads,
    /// Receives blobs that are suspected to be corrupt. Reports are dropped when the queue is full; the next reader
    /// repeats them.
    pub damaged: mpsc::Sender<BlobId>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
}

/// Serves the weight protocol until the swarm stops.
pub async fn serve(incoming: Incoming, handles: ServeHandles) {
    serve_with_timeout(STREAM_TIMEOUT, incoming, handles).await;
}

/// Like [`serve`], with a timeout other than [`STREAM_TIMEOUT`].
pub(super) async fn serve_with_timeout(stream_timeout: Duration, mut incoming: Incoming, handles: ServeHandles) {
    let slots = Arc::new(Semaphore::new(STREAMS_MAX));
    let (sent, sent_signal) = watch::channel(());
    tokio::spawn(trim_after(sent_signal));
    while let Some((peer, stream)) = incoming.next().await {
        // Drop streams over the limit. The peer tries another source.
        let Ok(slot) = slots.clone().try_acquire_owned() else {
            continue;
        };
        let handles = handles.clone();
        let sent = sent.clone();
        tokio::spawn(async move {
            if let Err(error) = answer(peer, stream, stream_timeout, &handles, &sent).await {
                debug!(%peer, error = error.to_string(), "weight stream ended");
            }
            drop(slot);
        });
    }
}

/// Trims the heap at the end of each burst of `uploads`.
async fn trim_after(mut uploads: watch::Receiver<()>) {
    while uploads.changed().await.is_ok() {
        // Wait for a pause of `UPLOADS_IDLE`.
        while let Ok(Ok(())) = timeout(UPLOADS_IDLE, uploads.changed()).await {}
        run_blocking(trim_heap).await;
    }
}

/// Answers the requests of one stream until it ends. Signals `sent` after each chunk that is not paced.
async fn answer(
    peer: PeerId,
    mut stream: FrameStream,
    stream_timeout: Duration,
    handles: &ServeHandles,
    sent: &watch::Sender<()>,
) -> Result<(), ServeError> {
    // The chunk that is being sent in pieces, so that it is read only once.
    let mut begun: Option<((BlobId, u32), Bytes)> = None;
    loop {
        let asked_in_time = timeout(stream_timeout, stream.recv()).await.map_err(|_| ServeError::Idle)?;
        let Some(frame) = asked_in_time? else { return Ok(()) };
        match decode_request(&frame) {
            Ok(Request { ask: Ask::Chunk { blob, chunk }, is_background, .. }) => {
                let key = (blob, chunk);
                let whole = match begun.take().filter(|(begun_key, _)| *begun_key == key) {
                    Some((_, whole)) => Ok(whole),
                    None => find_chunk(peer, blob, chunk, is_background, handles).await,
                };
                let piece = match whole {
                    Ok(whole) => {
                        let range = piece_asked(&frame, whole.len());
                        begun = (range.end < whole.len()).then(|| (key, whole.clone()));
                        encode(&chunk_header(chunk, is_background, handles), whole.slice(range))
                    }
                    Err(lack) => encode(&lack, Bytes::new()),
                };
                let _turn = handles.uploads.turn(piece.payload.len()).await;
                handles.metrics.bytes_sent.inc_by(piece.payload.len() as u64);
                send(&mut stream, &piece, stream_timeout).await?;
                // Only a paced request has a payload. The pause that follows it is not the end of a burst, and must
                // not trigger a heap trim during decode.
                if frame.payload.is_empty() {
                    sent.send_replace(());
                }
            }
            Ok(Request { ask: Ask::Held, .. }) => {
                let blobs = handles.blobs.clone();
                let fetcher = handles.fetcher.clone();
                let status = move |blob: &BlobId| if blobs.has(blob) { HELD } else { fetcher.watch().claim(blob) };
                let statuses = run_blocking(move || blobs_asked(&frame).iter().map(status).collect::<Vec<_>>()).await;
                send(&mut stream, &encode(&ChunkReply::Held, statuses.into()), stream_timeout).await?;
            }
            Ok(Request { ask: Ask::Verify { blob }, .. }) => {
                // An empty payload also asks for a promise to keep the blob.
                let promises = frame.payload.is_empty();
                let reply = verify(peer, blob, promises, handles).await;
                send(&mut stream, &encode(&reply, Bytes::new()), stream_timeout).await?;
            }
            Ok(Request { ask: Ask::Damaged { blob, chunk }, .. }) => {
                warn!(%peer, %blob, chunk, "a peer reported a corrupt chunk from this node; verifying the local copy");
                let _ = handles.damaged.try_send(blob);
            }
            Err(error) => {
                let refusal = encode(&ChunkReply::Refused(error.to_string()), Bytes::new());
                send(&mut stream, &refusal, stream_timeout).await?;
                return Err(ServeError::Refused(error));
            }
        }
    }
}

async fn send(stream: &mut FrameStream, frame: &Frame, stream_timeout: Duration) -> Result<(), ServeError> {
    let sent = timeout(stream_timeout, stream.send(frame)).await.map_err(|_| ServeError::NotReading)?;
    Ok(sent?)
}

/// Checks a stored blob for `peer`, and builds the reply. With `promises`, this node also promises to keep the blob.
async fn verify(peer: PeerId, blob: BlobId, promises: bool, handles: &ServeHandles) -> ChunkReply {
    let blobs = handles.blobs.clone();
    handles.uploads.give_way().await;
    // If two nodes want to drop the same blob, the one with the lower peer id keeps it.
    let is_firm = handles.fetcher.peer() < peer;
    let verified = run_blocking(move || {
        // Never promise an absent blob: the promise would block the eviction of a copy that is downloaded later.
        blobs.bytes(&blob)?;
        // Promise first, so that the blob is not deleted between the check and the reply.
        if promises {
            blobs.promise(&blob, is_firm);
        }
        blobs.check(&blob)
    })
    .await;
    if let Ok(false) = verified {
        warn!(%peer, %blob, "a blob that a peer relies on is damaged; replacing it");
        let _ = handles.damaged.try_send(blob);
    }
    if verified.unwrap_or(false) { ChunkReply::Verified } else { ChunkReply::NotHeld }
}

/// The header of a chunk's reply. It tells a background download what requests need of this node's link.
fn chunk_header(chunk: u32, is_background: bool, handles: &ServeHandles) -> ChunkReply {
    match is_background.then(|| handles.fetcher.pacer.own_messages_per_s()) {
        None | Some(0) => ChunkReply::Chunk(chunk),
        Some(messages_per_s) => ChunkReply::SharedChunk { chunk, messages_per_s },
    }
}

/// Returns the chunk, or the reply that says why this node cannot supply it.
async fn find_chunk(
    peer: PeerId,
    blob: BlobId,
    chunk: u32,
    is_background: bool,
    handles: &ServeHandles,
) -> Result<Bytes, ChunkReply> {
    match read(blob, chunk, is_background, handles).await {
        Ok(found) => found.ok_or(ChunkReply::NotHeld),
        Err(Unreadable { blob: damaged, error }) => {
            let error = error.to_string();
            warn!(%peer, blob = %damaged, chunk, error, "cannot read a stored blob; verifying it");
            let _ = handles.damaged.try_send(damaged);
            Err(ChunkReply::Unreadable(shortened(&error)))
        }
    }
}

/// Takes a chunk from a running import, reads it from disk, or derives it from exact weights. Returns `None` if it is
/// not available.
async fn read(
    blob: BlobId,
    chunk: u32,
    is_background: bool,
    handles: &ServeHandles,
) -> Result<Option<Bytes>, Unreadable> {
    if let Some(bytes) = Preload::of(&handles.blobs).take_chunk(blob, chunk) {
        return Ok(Some(bytes.into()));
    }
    let blobs = handles.blobs.clone();
    let turn = if is_background { handles.fetcher.pacer.disk_turn().await } else { DiskTurn::default() };
    let permit = READS.acquire().await;
    let read = turn.run(move || blobs.read_chunk(&blob, chunk)).await;
    drop(permit);
    match read {
        Ok(bytes) => return Ok(Some(bytes.into())),
        Err(BlobError::Missing { .. }) => {}
        // The request is at fault, not the blob.
        Err(BlobError::NoSuchChunk { .. }) => return Ok(None),
        Err(error) => return Err(Unreadable { blob, error: error.into() }),
    }
    let Some(wanted) = (handles.find)(&blob) else { return Ok(None) };
    let exact = wanted.exact();
    handles.uploads.give_way().await;
    match handles.deriver.chunk(wanted, chunk).await {
        Ok(bytes) => Ok(Some(bytes)),
        Err(DeriveError::Blob(BlobError::Missing { .. } | BlobError::NoSuchChunk { .. }) | DeriveError::Ending) => {
            Ok(None)
        }
        Err(error) => Err(Unreadable { blob: exact, error: error.into() }),
    }
}
