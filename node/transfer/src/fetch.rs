//! Obtains whole blobs from the local disk or from sources. A corrupt local copy is repaired by fetching only its bad
//! chunks.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use coel_base::metrics::Metrics;
use coel_base::system::run_blocking;
use coel_gossip::{Frame, FrameStream, Handle, PeerId};
use coel_os::sync::lock;
use coel_store::{
    BlobEntry, BlobError, BlobId, Blobs, CHUNK_BYTES, Holdings, MANIFEST_BYTES_MAX, Manifest, ModelId, Nesting,
};
use futures::future::join_all;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{sleep, timeout};
use tracing::{debug, instrument, warn};

use super::downloads::{Downloads, Failure, Order};
use super::link::ChunkReader;
use super::pacer::Pacer;
use super::sources::{BlobSource, Likelihood, Priority, Source, SourceFault};
use super::watch::{CloudClaim, DownloadWatch};
use super::wire::{Ask, BLOBS_MAX, ChunkReply, HELD, PROTOCOL, READ, WANTED, ask_held, decode, request};

/// Timeout for one chunk: 1 MiB at the slowest supported rate, about 300 kbit/s.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a peer to verify a blob, sized for the largest blob on a slow disk.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(180);

/// Delay before polling again while a competing cloud claim is unresolved.
const CLAIM_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Age of a download at which further holders are looked for. A shorter one would gain little from them.
const DISCOVERY_DELAY: Duration = Duration::from_millis(250);
/// Maximum peers that are asked whether they hold one blob.
const DISCOVERY_PEERS_MAX: usize = 16;

/// Maximum parts of a model to fetch concurrently. It is high so that small parts keep arriving while others are
/// synced.
pub const FETCHES_MAX: usize = 64;
/// Maximum chunk requests in flight for a manifest.
const MANIFEST_WINDOW: u32 = 8;

/// Downloads blobs into the store. Clones are cheap and share one [`Downloads`].
#[derive(Clone)]
pub struct Fetcher {
    /// Allows one discovery query per peer at a time, so that the queries leave its streams to chunks.
    queries: Arc<Mutex<BTreeMap<PeerId, Arc<Semaphore>>>>,
    gossip: Handle,
    blobs: Arc<Blobs>,
    metrics: Arc<Metrics>,
    orders: UnboundedSender<Order>,
    watch: Arc<DownloadWatch>,
    pub(super) pacer: Arc<Pacer>,
    /// Damaged local blobs that await repair, with the cause. The cause is kept here because the damaged copy is
    /// removed to make room for a good one.
    damaged: Arc<Mutex<BTreeMap<BlobId, Damage>>>,
}

/// The reason that a local blob cannot be read.
#[derive(Clone)]
enum Damage {
    /// The store's own file is damaged.
    Stored(String),
    /// An imported file has changed. The cause is the same for all of its blobs.
    Imported {
        cause: String,
        /// The first of that file's parts that no peer could replace.
        first_lost: Option<String>,
    },
}

impl Damage {
    /// Whether an imported file has changed in this way.
    fn has_cause(&self, wanted: &str) -> bool {
        matches!(self, Self::Imported { cause, .. } if cause == wanted)
    }

    fn first_lost(&self) -> Option<String> {
        match self {
            Self::Imported { first_lost, .. } => first_lost.clone(),
            Self::Stored(_) => None,
        }
    }
}

/// A failure to obtain a blob. Retryable unless [`is_lasting`](Self::is_lasting).
#[derive(Debug, Clone, thiserror::Error)]
pub enum FetchError {
    /// None of the sources could deliver it.
    #[error("{what} could not be fetched: {}", list_tried(.tried))]
    NoSource { blob: BlobId, what: String, tried: Vec<(String, SourceFault)> },
    /// The local copy is damaged, and no source could replace it.
    #[error("{what} cannot be used: {fault}. {}", no_replacement(.tried))]
    Lost { blob: BlobId, what: String, fault: String, tried: Vec<(String, SourceFault)> },
    /// It could not be stored or read.
    #[error("{what} could not be stored: {source}")]
    Store { what: String, source: Arc<BlobError> },
}

fn list_tried(tried: &[(String, SourceFault)]) -> String {
    let each: Vec<_> = tried.iter().map(|(name, fault)| format!("{name} {fault}")).collect();
    if each.is_empty() {
        "no connected peer could have it; start the node that has it, or import the model again".into()
    } else {
        each.join("; ")
    }
}

fn no_replacement(tried: &[(String, SourceFault)]) -> String {
    if tried.is_empty() {
        "No connected peer has a copy".into()
    } else {
        format!("No peer could replace it: {}", list_tried(tried))
    }
}

impl FetchError {
    /// The blob that no source delivered; `None` for a local storage error.
    pub fn blob(&self) -> Option<BlobId> {
        match self {
            Self::NoSource { blob, .. } | Self::Lost { blob, .. } => Some(*blob),
            Self::Store { .. } => None,
        }
    }

    /// Whether a retry is unlikely to help, because a source or the local disk is damaged.
    pub fn is_lasting(&self) -> bool {
        match self {
            Self::NoSource { tried, .. } => tried.iter().any(|(_, fault)| matches!(fault, SourceFault::Corrupt(_))),
            Self::Lost { .. } | Self::Store { .. } => true,
        }
    }
}

impl Fetcher {
    /// Creates a fetcher and its download task, which the caller must run. `cloud` serves the cloud sources.
    pub fn new(
        gossip: Handle,
        blobs: Arc<Blobs>,
        metrics: Arc<Metrics>,
        cloud: Arc<dyn ChunkReader>,
    ) -> (Self, Downloads) {
        let (orders, ordered) = unbounded_channel();
        let watch = Arc::<DownloadWatch>::default();
        let downloads = Downloads::new(gossip.clone(), blobs.clone(), metrics.clone(), watch.clone(), cloud, ordered);
        let pacer = downloads.pacer.clone();
        let fetcher =
            Self { gossip, blobs, metrics, orders, watch, pacer, damaged: Arc::default(), queries: Arc::default() };
        (fetcher, downloads)
    }

    /// Download progress and distrusted sources.
    pub fn watch(&self) -> &DownloadWatch {
        &self.watch
    }

    /// The blob's verified bytes: from this node's disk, or else from `sources`. `what` names it in errors.
    ///
    /// # Errors
    /// [`FetchError`]; verified chunks are kept for the next try.
    pub async fn obtain(&self, what: &str, entry: &BlobEntry, sources: &[BlobSource]) -> Result<Vec<u8>, FetchError> {
        if let Some(bytes) = self.held(what, entry, Blobs::read_verified).await? {
            return Ok(bytes);
        }
        self.replace(what, entry, sources, Priority::Unserved).await?;
        let read = self.held(what, entry, Blobs::read_verified).await?;
        read.ok_or_else(|| self.undelivered(what, entry, Vec::new()))
    }

    /// Applies `read` to the local copy. Returns `None` if it is missing or damaged.
    ///
    /// A damaged blob becomes a partial download that lacks only the bad chunks. A blob that references a checkpoint
    /// stays indexed, because the checkpoint may be restored.
    ///
    /// # Errors
    /// [`FetchError::Store`].
    pub async fn held<T: Send + 'static>(
        &self,
        what: &str,
        entry: &BlobEntry,
        read: fn(&Blobs, &BlobEntry) -> Result<T, BlobError>,
    ) -> Result<Option<T>, FetchError> {
        let store = |source: BlobError| FetchError::Store { what: what.into(), source: source.into() };
        // Check only the index here, so that `read` reports a missing file as damage.
        if self.blobs.bytes(&entry.id).is_err() {
            return Ok(None);
        }
        let blobs = self.blobs.clone();
        let owned = entry.clone();
        match run_blocking(move || read(&blobs, &owned)).await {
            Ok(found) => Ok(Some(found)),
            Err(fault) if !fault.is_damage() => Err(store(fault)),
            Err(fault) if fault.is_source_changed() => {
                self.note_changed_source(entry.id, &fault);
                Ok(None)
            }
            Err(fault) => {
                // Keep the first cause: later attempts see only a missing file.
                if let Entry::Vacant(first) = self.damaged().entry(entry.id) {
                    warn!(what, %fault, "a stored blob is damaged; replacing the damaged parts");
                    first.insert(Damage::Stored(fault.to_string()));
                }
                // If the file is missing, a download may already be in progress.
                if !fault.is_gone() {
                    let blobs = self.blobs.clone();
                    let id = entry.id;
                    run_blocking(move || blobs.set_back(&id)).await.map_err(store)?;
                }
                Ok(None)
            }
        }
    }

    /// Downloads a missing blob from `sources` to disk. Concurrent callers share one download. Dropping the future
    /// cancels this caller's request.
    ///
    /// # Errors
    /// [`FetchError`]; verified chunks are kept for the next try.
    #[instrument(skip(self, entry, sources), fields(blob = %entry.id))]
    pub async fn replace(
        &self,
        what: &str,
        entry: &BlobEntry,
        sources: &[BlobSource],
        priority: Priority,
    ) -> Result<(), FetchError> {
        if entry.is_pending() {
            let tried =
                vec![("its file".into(), SourceFault::Unreachable("this range has not been hashed yet".into()))];
            return Err(self.undelivered(what, entry, tried));
        }
        let (reply, mut outcome) = oneshot::channel();
        let order = Order { what: what.into(), entry: entry.clone(), sources: sources.into(), priority, reply };
        // Sending fails only during shutdown.
        let _ = self.orders.send(order);
        // Discovery runs beside the download, and is cancelled if the download ends first.
        let ended = tokio::select! {
            biased;
            ended = &mut outcome => ended,
            () = Box::pin(self.discover_holders(what, entry, sources, priority)) => outcome.await,
        };
        match ended {
            Ok(Ok(())) => {
                self.note_repaired(entry);
                Ok(())
            }
            Ok(Err(Failure::Sources(tried))) => Err(self.undelivered(what, entry, tried)),
            Ok(Err(Failure::Store(source))) => Err(FetchError::Store { what: what.into(), source }),
            // The download task has stopped.
            Err(_) => Err(self.undelivered(what, entry, Vec::new())),
        }
    }

    /// Adds the peers that hold the blob without advertising it to its running download. Adverts do not list single
    /// trunk parts, and the schedule passes over such peers while a better-known one delivers, however slowly.
    async fn discover_holders(&self, what: &str, entry: &BlobEntry, sources: &[BlobSource], priority: Priority) {
        sleep(DISCOVERY_DELAY).await;
        let Some(best) = sources.iter().map(|known| known.likelihood).min() else { return };
        // The schedule uses the sources up to this likelihood already. A greater value means less likely.
        let least_likely_in_use = best.max(Likelihood::Complete);
        let mut queries = Vec::new();
        for known in sources {
            if let Source::Peer(peer) = known.source
                && known.likelihood > least_likely_in_use
                && queries.len() < DISCOVERY_PEERS_MAX
            {
                let turns = self.query_turns(peer);
                queries.push(async move {
                    let _turn = turns.acquire().await;
                    if self.held_by(peer, &[entry.id]).await.contains(&entry.id) {
                        let sources = vec![BlobSource { likelihood: Likelihood::Serves, ..known.clone() }];
                        // An order that nobody waits for only adds its sources to the running download.
                        let (reply, _) = oneshot::channel();
                        let _ = self.orders.send(Order {
                            what: what.into(),
                            entry: entry.clone(),
                            sources,
                            priority,
                            reply,
                        });
                    }
                });
            }
        }
        join_all(queries).await;
    }

    fn query_turns(&self, peer: PeerId) -> Arc<Semaphore> {
        let mut queries = lock(&self.queries);
        queries.entry(peer).or_insert_with(|| Arc::new(Semaphore::new(1))).clone()
    }

    /// Whether the blob is stored locally and not known to be damaged. A blob that is marked as damaged, or whose
    /// checkpoint has changed, is verified again. Blocks on file I/O.
    pub fn has(&self, entry: &BlobEntry) -> bool {
        let is_stored =
            self.blobs.bytes(&entry.id).is_ok_and(|bytes| bytes == entry.bytes) && self.blobs.has(&entry.id);
        if is_stored && !self.damaged().contains_key(&entry.id) {
            return true;
        }
        match self.blobs.verify(entry) {
            Ok(()) => {
                self.note_repaired(entry);
                true
            }
            Err(fault) => {
                if fault.is_source_changed() {
                    self.note_changed_source(entry.id, &fault);
                }
                false
            }
        }
    }

    /// Records that the imported file of a blob has changed, and warns once for all of its blobs.
    fn note_changed_source(&self, blob: BlobId, fault: &BlobError) {
        let cause = fault.to_string();
        let mut damaged = self.damaged();
        if damaged.get(&blob).is_some_and(|known| known.has_cause(&cause)) {
            return;
        }
        if !damaged.values().any(|known| known.has_cause(&cause)) {
            warn!(target: "coel_transfer::fetch::source", %fault, "an imported file has changed and cannot be used");
        }
        damaged.insert(blob, Damage::Imported { cause, first_lost: None });
    }

    /// Records that the local copy is intact. Returns whether it was marked as damaged.
    pub fn note_repaired(&self, entry: &BlobEntry) -> bool {
        let repaired = self.damaged().remove(&entry.id).is_some();
        self.metrics.blobs_repaired.inc_by(u64::from(repaired));
        repaired
    }

    /// Forgets the download and any damage of a blob that was deleted on purpose.
    pub fn forget(&self, blob: &BlobId) {
        self.watch.forget(blob);
        self.damaged().remove(blob);
    }

    /// This node's peer id.
    pub fn peer(&self) -> PeerId {
        self.gossip.local_peer_id()
    }

    /// The local blobs that have not been verified since they were found damaged or the index was rebuilt. Blocks on
    /// the index.
    pub fn unchecked(&self) -> Vec<BlobId> {
        let held = self.blobs.list().unwrap_or_default().into_iter().map(|(id, _)| id);
        held.filter(|id| self.blobs.verified_ms(id).is_none()).collect()
    }

    /// Records that a blob has just been verified.
    pub async fn note_whole(&self, blob: BlobId) {
        let blobs = self.blobs.clone();
        if let Err(error) = run_blocking(move || blobs.note_checked(&[(blob, true)])).await {
            debug!(%error, "cannot record a verification");
        }
    }

    /// Whether the blob is indexed or awaits repair. Blocks on the index.
    pub fn is_expected(&self, id: &BlobId) -> bool {
        self.blobs.bytes(id).is_ok() || self.damaged().contains_key(id)
    }

    /// Returns whether all of a model's blobs are stored locally, and which expert blobs are. Blocks on file I/O.
    pub fn inventory(&self, model: ModelId, manifest: &Manifest) -> (bool, Option<Holdings>) {
        let has_all = manifest.blobs().all(|blob| self.blobs.has(&blob.id));
        // With a ladder, list only readable blobs: if one rung's file was moved, another rung can be used.
        let is_ladder = !Nesting::of(manifest).derives();
        let is_listed = |id: &BlobId| if is_ladder { self.blobs.has(id) } else { self.is_expected(id) };
        (has_all, Holdings::of(model, manifest, |id| has_all || is_listed(id)))
    }

    /// The error for a blob that no source delivered. It names the damage, if there was a local copy.
    fn undelivered(&self, what: &str, entry: &BlobEntry, mut tried: Vec<(String, SourceFault)>) -> FetchError {
        let what = what.to_owned();
        // Sort so that repeated failures give the same message.
        tried.sort_by(|(a, _), (b, _)| a.cmp(b));
        let mut damaged = self.damaged();
        match damaged.get(&entry.id).cloned() {
            Some(Damage::Stored(fault)) => FetchError::Lost { blob: entry.id, what, fault, tried },
            Some(Damage::Imported { cause, .. }) => {
                // All parts name the first one, so retries give the same message whichever part fails first.
                let known = damaged.values().filter(|known| known.has_cause(&cause)).find_map(Damage::first_lost);
                let part = known.unwrap_or(what);
                let fault = format!("{part} cannot be read, because {cause}");
                damaged.insert(entry.id, Damage::Imported { cause, first_lost: Some(part) });
                FetchError::Lost { blob: entry.id, what: "an imported checkpoint".into(), fault, tried }
            }
            None => FetchError::NoSource { blob: entry.id, what, tried },
        }
    }

    fn damaged(&self) -> MutexGuard<'_, BTreeMap<BlobId, Damage>> {
        lock(&self.damaged)
    }

    /// The blobs that were found damaged and are not repaired yet.
    pub fn damaged_ids(&self) -> Vec<BlobId> {
        self.damaged().keys().copied().collect()
    }

    /// Suspends the pacing of low-priority downloads until the result is dropped, for a command that waits for them.
    pub fn unpaced(&self) -> impl Send + Sync + use<> {
        self.pacer.commands.clone()
    }

    /// Fetches, stores and returns a manifest, given only its hash and length.
    ///
    /// # Errors
    /// [`FetchError`], also for a length beyond [`MANIFEST_BYTES_MAX`].
    pub async fn fetch_manifest(&self, id: BlobId, bytes: u64, sources: &[BlobSource]) -> Result<Vec<u8>, FetchError> {
        let what = format!("the manifest {id}");
        let mut sources: Vec<_> = sources.iter().collect();
        sources.sort_by_key(|source| source.likelihood);
        let mut tried = Vec::new();
        for BlobSource { source, name, .. } in sources {
            let Source::Peer(peer) = source else { continue };
            match self.fetch_from(*peer, id, bytes, MANIFEST_BYTES_MAX as u64).await {
                Err(fault) => tried.push((name.clone(), fault)),
                Ok(received) => {
                    let blobs = self.blobs.clone();
                    let copy = received.clone();
                    return match run_blocking(move || blobs.put(&copy)).await {
                        Ok(_) => Ok(received),
                        Err(source) => Err(FetchError::Store { what, source: source.into() }),
                    };
                }
            }
        }
        Err(FetchError::NoSource { blob: id, what, tried })
    }

    /// Asks a peer to hash `blobs` now, and returns those that it confirms. A blob without a reply counts as missing.
    pub async fn verified_by(&self, peer: PeerId, blobs: &[BlobId]) -> BTreeSet<BlobId> {
        self.checked_by(peer, blobs, true).await
    }

    /// Like [`Self::verified_by`], but the peer promises to keep the blobs only if `is_promised` is set.
    pub async fn checked_by(&self, peer: PeerId, blobs: &[BlobId], is_promised: bool) -> BTreeSet<BlobId> {
        let mut verified = BTreeSet::new();
        let Ok(mut stream) = self.gossip.open(peer, PROTOCOL).await else { return verified };
        for &blob in blobs {
            let asking = async {
                // An empty payload also asks the peer to promise to keep the blob.
                let payload = if is_promised { Bytes::new() } else { Bytes::from_static(&[1]) };
                stream.send(&Frame { payload, ..request(Ask::Verify { blob }) }).await.ok()?;
                decode::<ChunkReply>(&stream.recv().await.ok()??).ok()
            };
            match timeout(VERIFY_TIMEOUT, asking).await {
                Ok(Some(reply)) => verified.extend((reply == ChunkReply::Verified).then_some(blob)),
                Ok(None) | Err(_) => break,
            }
        }
        verified
    }

    /// Returns those of `blobs` that a peer reports having. Unlike with [`Self::verified_by`], the peer neither hashes
    /// them nor promises to keep them.
    pub async fn held_by(&self, peer: PeerId, blobs: &[BlobId]) -> BTreeSet<BlobId> {
        let status = self.query_status(peer, blobs).await;
        blobs.iter().zip(status).filter(|(_, status)| *status == HELD).map(|(blob, _)| *blob).collect()
    }

    /// Queries a peer for each blob's status byte. Returns an empty list if the query fails.
    async fn query_status(&self, peer: PeerId, blobs: &[BlobId]) -> Vec<u8> {
        let asking = async {
            let mut stream = self.gossip.open(peer, PROTOCOL).await.ok()?;
            let mut status = Vec::new();
            for some in blobs.chunks(BLOBS_MAX) {
                stream.send(&ask_held(some)).await.ok()?;
                let answer = stream.recv().await.ok()??;
                if decode::<ChunkReply>(&answer).ok()? != ChunkReply::Held {
                    return None;
                }
                status.extend(answer.payload.iter().take(some.len()));
            }
            Some(status)
        };
        timeout(CHUNK_TIMEOUT, asking).await.ok().flatten().unwrap_or_default()
    }

    /// Claims the right to download a blob from the cloud. Returns `None` if one of `others` is downloading it or has a
    /// competing claim that wins the tie-break. The claim always succeeds if one of them has the blob.
    pub async fn claim_cloud(&self, blob: BlobId, others: &[PeerId]) -> Option<CloudClaim> {
        let claim = CloudClaim::new(&self.watch, blob);
        // The lowest rank wins a tie. It depends on the blob, so that different nodes win different blobs.
        let rank = |peer: PeerId| *blake3::hash(&[&blob.0[..], &peer.to_bytes()].concat()).as_bytes();
        let own_rank = rank(self.gossip.local_peer_id());
        loop {
            let asked = others.iter().map(|&peer| async move { (peer, self.query_status(peer, &[blob]).await) });
            let status = join_all(asked).await;
            let peers_with_status =
                |what: u8| status.iter().filter(move |(_, status)| status[..] == [what]).map(|(peer, _)| *peer);
            // A peer has the blob, so the cloud is only a fallback.
            if peers_with_status(HELD).next().is_some() {
                return Some(claim);
            }
            if peers_with_status(READ).next().is_some() || peers_with_status(WANTED).any(|peer| rank(peer) < own_rank) {
                return None;
            }
            if peers_with_status(WANTED).next().is_none() {
                claim.begin();
                return Some(claim);
            }
            // The competing nodes will soon withdraw or start reading.
            sleep(CLAIM_POLL_INTERVAL).await;
        }
    }

    /// Fetches a blob from one peer and verifies its overall hash, without storing it. `bytes` determines how many
    /// chunks are requested.
    ///
    /// # Errors
    /// [`SourceFault`], also if `bytes` exceeds `bytes_max`.
    pub async fn fetch_from(
        &self,
        peer: PeerId,
        blob: BlobId,
        bytes: u64,
        bytes_max: u64,
    ) -> Result<Vec<u8>, SourceFault> {
        let chunks = u32::try_from(bytes.div_ceil(CHUNK_BYTES as u64)).ok().filter(|_| bytes <= bytes_max);
        let chunks = chunks.ok_or_else(|| SourceFault::Corrupt(format!("a blob of {bytes} bytes")))?;
        let mut stream = self.gossip.open(peer, PROTOCOL).await.map_err(|error| unreachable(&error))?;
        let mut received = Vec::with_capacity(bytes as usize);
        let mut asked = 0;
        for wanted in 0..chunks {
            while asked < chunks.min(wanted + MANIFEST_WINDOW) {
                let sent = timeout(CHUNK_TIMEOUT, stream.send(&request(Ask::Chunk { blob, chunk: asked }))).await;
                sent.map_err(|_| unreachable(&"timed out"))?.map_err(|error| unreachable(&error))?;
                asked += 1;
            }
            let payload = next_chunk(&mut stream, wanted).await?;
            self.metrics.bytes_fetched.inc_by(payload.len() as u64);
            received.extend_from_slice(&payload);
        }
        if BlobId::of(&received) == blob {
            Ok(received)
        } else {
            Err(SourceFault::Corrupt("its hash does not match".into()))
        }
    }
}

fn unreachable(why: &dyn fmt::Display) -> SourceFault {
    SourceFault::Unreachable(why.to_string())
}

async fn next_chunk(stream: &mut FrameStream, wanted: u32) -> Result<Bytes, SourceFault> {
    let frame = timeout(CHUNK_TIMEOUT, stream.recv()).await.map_err(|_| unreachable(&"timed out"))?;
    let frame = frame.map_err(|error| unreachable(&error))?.ok_or_else(|| unreachable(&"the stream ended"))?;
    match decode(&frame) {
        Ok(ChunkReply::Chunk(chunk)) if chunk == wanted => Ok(frame.payload),
        Ok(ChunkReply::Chunk(chunk)) => Err(unreachable(&format!("chunk {chunk} instead of {wanted}"))),
        Ok(ChunkReply::NotHeld) => Err(SourceFault::NotHeld),
        Ok(ChunkReply::Unreadable(why)) => Err(SourceFault::Unreadable(why)),
        Ok(ChunkReply::Held | ChunkReply::Verified | ChunkReply::SharedChunk { .. }) => {
            Err(unreachable(&"mismatched response"))
        }
        Ok(ChunkReply::Refused(reason)) => Err(unreachable(&reason)),
        Err(error) => Err(unreachable(&error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_each_source_and_its_fault() {
        let error = FetchError::NoSource {
            blob: BlobId([0; 32]),
            what: "expert 3.7".into(),
            tried: vec![
                ("tower".into(), SourceFault::Corrupt("chunk 0".into())),
                ("mini".into(), SourceFault::NotHeld),
            ],
        };
        assert!(error.is_lasting());
        let text = error.to_string();
        for part in ["expert 3.7", "tower sent wrong bytes (chunk 0)", "mini does not hold it"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
