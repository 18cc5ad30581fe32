//! Drives the [`Schedule`]: requests chunks, verifies them and writes them to disk.
//!
//! One [`Downloads`] task runs per node, so all callers share each source's request window. Only chunks that match the
//! manifest are written. Each blob's file has one writer at a time, on a blocking thread, and downloads continue while
//! finished blobs are synced. The task does not know why a blob is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coel_base::memory::MemoryUse;
use coel_base::metrics::Metrics;
use coel_gossip::Handle;
use coel_store::{BlobEntry, BlobError, BlobId, Blobs, Partial};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{debug, warn};

use super::link::{Answer, ChunkReader, Link, LinkEvent};
use super::pacer::{DiskTurn, DiskWaits, Pacer};
use super::schedule::{Effect, Schedule, Want};
use super::sources::{BlobSource, Likelihood, Priority, Source, SourceFault};
use super::watch::DownloadWatch;
use super::wire::Ask;

/// Interval between checks for stalled sources and cancelled callers.
const TICK: Duration = Duration::from_millis(100);
/// Time that a download continues without a waiter, because the next placement may request it again.
const ORPHAN_GRACE: Duration = Duration::from_secs(2);
/// Idle time after which a link is closed, to free its stream slots at the source.
const LINK_IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Small disk operations are batched onto one thread up to this many bytes.
const GROUP_BYTES: u64 = 4 << 20;

type DiskWork = Box<dyn FnOnce() -> DiskResult + Send + Sync>;

/// The cause of a failed download.
#[derive(Debug, Clone)]
pub(super) enum Failure {
    Sources(Vec<(String, SourceFault)>),
    Store(Arc<BlobError>),
}

/// A caller's request for a blob.
pub(super) struct Order {
    pub what: String,
    pub entry: BlobEntry,
    pub sources: Vec<BlobSource>,
    pub priority: Priority,
    pub reply: oneshot::Sender<Result<(), Failure>>,
}

/// The result of a disk operation.
enum DiskResult {
    Opened {
        blob: BlobId,
        partial: Result<Partial, BlobError>,
    },
    /// `chunks` has each chunk's index, its size in bytes, and the result of writing it.
    Wrote {
        blob: BlobId,
        partial: Partial,
        chunks: Vec<(u32, u64, Result<(), BlobError>)>,
    },
    Finished(Vec<(BlobId, Result<(), Arc<BlobError>>)>),
}

/// Both ends of a channel on which other tasks report to [`Downloads`].
struct Inbox<T> {
    sender: UnboundedSender<T>,
    receiver: UnboundedReceiver<T>,
}

impl<T> Inbox<T> {
    fn new() -> Self {
        let (sender, receiver) = unbounded_channel();
        Self { sender, receiver }
    }
}

/// A download in progress.
struct Job {
    what: String,
    entry: Arc<BlobEntry>,
    replies: Vec<oneshot::Sender<Result<(), Failure>>>,
    sources: Vec<(Source, Likelihood)>,
    priority: Priority,
    /// The partial file; `None` while a disk thread owns it.
    partial: Option<Partial>,
    /// Whether the blob is in the schedule.
    scheduled: bool,
    /// The time when the last waiter left.
    orphaned_at: Option<Instant>,
    /// Received chunks that are not written yet.
    arrived: Vec<(u32, Bytes)>,
}

/// The node's download task.
pub struct Downloads {
    gossip: Handle,
    blobs: Arc<Blobs>,
    metrics: Arc<Metrics>,
    watch: Arc<DownloadWatch>,
    cloud: Arc<dyn ChunkReader>,
    schedule: Schedule,
    pub(super) pacer: Arc<Pacer>,
    /// The callback that the pacer measures the disk with, which lives as long as this task.
    disk_waits: Option<Arc<DiskWaits>>,
    jobs: BTreeMap<BlobId, Job>,
    /// Fully written blobs, collected for the next batched sync.
    complete: Vec<Partial>,
    is_syncing: bool,
    links: BTreeMap<Source, Link>,
    /// The number of links created so far, which gives each its [`Link::number`].
    links_made: u64,
    names: BTreeMap<Source, String>,
    orders: UnboundedReceiver<Order>,
    answers: Inbox<LinkEvent>,
    disk: Inbox<Vec<DiskResult>>,
    /// Disk operations that are not dispatched yet.
    group: Vec<DiskWork>,
    /// The total bytes of the operations in `group`.
    group_bytes: u64,
}

impl Downloads {
    pub(super) fn new(
        gossip: Handle,
        blobs: Arc<Blobs>,
        metrics: Arc<Metrics>,
        watch: Arc<DownloadWatch>,
        cloud: Arc<dyn ChunkReader>,
        orders: UnboundedReceiver<Order>,
    ) -> Self {
        Self {
            pacer: Arc::new(Pacer::new(metrics.clone())),
            gossip,
            blobs,
            metrics,
            watch,
            cloud,
            schedule: Schedule::default(),
            disk_waits: None,
            jobs: BTreeMap::new(),
            complete: Vec::new(),
            is_syncing: false,
            links: BTreeMap::new(),
            links_made: 0,
            names: BTreeMap::new(),
            orders,
            answers: Inbox::new(),
            disk: Inbox::new(),
            group: Vec::new(),
            group_bytes: 0,
        }
    }

    /// Makes the node's background transfers yield its disk to requests. `disk_waits` returns the total time for which
    /// they have waited for that disk.
    #[must_use]
    pub fn yielding_to(mut self, disk_waits: impl Fn() -> Duration + Send + Sync + 'static) -> Self {
        self.pacer.watch_disk(self.disk_waits.insert(Arc::new(disk_waits)));
        self
    }

    /// Runs until the node stops.
    pub async fn run(mut self) {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut buffers = self.metrics.ledger.charge(MemoryUse::Downloads, 0);
        loop {
            // The charge stays at its peak until the downloads end, since their buffers are reused.
            let peak_bytes = buffers.bytes().max(self.schedule.buffered_bytes());
            buffers.resize(if self.jobs.is_empty() { 0 } else { peak_bytes });
            let is_idle = self.jobs.is_empty() && self.links.is_empty();
            tokio::select! {
                Some(order) = self.orders.recv() => self.accept_order(order),
                Some(answer) = self.answers.receiver.recv() => self.handle_link_event(answer),
                Some(done) = self.disk.receiver.recv() => {
                    done.into_iter().for_each(|result| self.handle_disk_result(result));
                }
                _ = tick.tick(), if !is_idle => self.sweep(),
            }
            while let Ok(order) = self.orders.try_recv() {
                self.accept_order(order);
            }
            while let Ok(answer) = self.answers.receiver.try_recv() {
                self.handle_link_event(answer);
            }
            self.step();
            self.dispatch_group();
            // Sync once half of the blobs are complete, so that syncing overlaps downloading. Smaller batches wait for
            // the next tick.
            if 2 * self.complete.len() >= self.jobs.len() {
                self.start_sync();
            }
        }
    }

    fn accept_order(&mut self, order: Order) {
        let Order { what, entry, sources, priority, reply } = order;
        self.names.extend(sources.iter().map(|source| (source.source, source.name.clone())));
        let sources: Vec<_> = sources.iter().map(|source| (source.source, source.likelihood)).collect();
        let blob = entry.id;
        if let Some(job) = self.jobs.get_mut(&blob) {
            job.replies.push(reply);
            job.priority = job.priority.min(priority);
            job.sources.extend(sources);
            if job.scheduled {
                // The schedule already tracks the missing chunks.
                let sources = job.sources.clone();
                let want = Want { bytes: entry.bytes, missing: Vec::new(), sources, priority: job.priority };
                self.schedule.want(Instant::now(), blob, want);
            }
            return;
        }
        // An order that nobody waits for only adds sources.
        if reply.is_closed() {
            return;
        }
        let entry = Arc::new(entry);
        let replies = vec![reply];
        let arrived = Vec::new();
        self.open(entry.clone(), Duration::ZERO);
        let job = Job {
            what,
            entry,
            replies,
            sources,
            priority,
            partial: None,
            scheduled: false,
            orphaned_at: None,
            arrived,
        };
        self.jobs.insert(blob, job);
    }

    /// Opens or resumes the blob's partial file after `pause`.
    fn open(&mut self, entry: Arc<BlobEntry>, pause: Duration) {
        let blobs = self.blobs.clone();
        let bytes = entry.bytes;
        let open: DiskWork = Box::new(move || {
            std::thread::sleep(pause);
            DiskResult::Opened { blob: entry.id, partial: blobs.receive(&entry) }
        });
        // Work that sleeps gets its own thread, so that it does not delay a batch.
        if pause.is_zero() {
            self.batch_disk_work(bytes, open);
        } else {
            tokio::task::spawn_blocking(self.reporting(vec![open]));
        }
    }

    fn batch_disk_work(&mut self, bytes: u64, work: DiskWork) {
        self.group.push(work);
        self.group_bytes = self.group_bytes.saturating_add(bytes);
        if self.group_bytes >= GROUP_BYTES {
            self.dispatch_group();
        }
    }

    fn dispatch_group(&mut self) {
        let group = std::mem::take(&mut self.group);
        self.group_bytes = 0;
        self.spawn_disk_work(group);
    }

    /// Runs disk operations on a blocking thread. Those of background downloads wait for their turn on the disk.
    fn spawn_disk_work(&self, group: Vec<DiskWork>) {
        if group.is_empty() {
            return;
        }
        let (pacer, work) = (self.pacer.clone(), self.reporting(group));
        tokio::spawn(async move {
            let turn = tokio::select! {
                biased;
                () = pacer.until_awaited() => DiskTurn::default(),
                turn = pacer.disk_turn() => turn,
            };
            turn.run(work).await;
        });
    }

    /// A function that runs `group` and sends the results to this task.
    fn reporting(&self, group: Vec<DiskWork>) -> impl FnOnce() + Send + use<> {
        let results = self.disk.sender.clone();
        move || {
            let done = group.into_iter().map(|work| work()).collect();
            let _ = results.send(done);
        }
    }

    fn handle_link_event(&mut self, LinkEvent { source, link, at, answer }: LinkEvent) {
        let is_from_current_link = self.links.get(&source).is_some_and(|current| current.number == link);
        if !is_from_current_link {
            return;
        }
        match answer {
            Answer::Chunk { blob, chunk, bytes } => {
                let is_wanted = self.schedule.arrived(at, source, blob, chunk);
                if is_wanted && let Some(job) = self.jobs.get_mut(&blob) {
                    job.arrived.push((chunk, bytes));
                    self.write(blob);
                } else {
                    self.metrics.bytes_wasted.inc_by(bytes.len() as u64);
                }
            }
            Answer::Lacks { blob, chunk, fault } => self.schedule.lacks(at, source, (blob, chunk), fault),
            Answer::Broke { why, is_final } => {
                debug!(source = self.name(source), why, "a weight stream ended");
                self.links.remove(&source);
                self.schedule.broke(at, source, &why, is_final);
            }
        }
    }

    /// Queues received chunks to be verified and written, unless a write is in progress.
    fn write(&mut self, blob: BlobId) {
        let Some(job) = self.jobs.get_mut(&blob).filter(|job| !job.arrived.is_empty()) else { return };
        let Some(mut partial) = job.partial.take() else { return };
        let arrived = std::mem::take(&mut job.arrived);
        let bytes = arrived.iter().map(|(_, bytes)| bytes.len() as u64).sum();
        let work = move || {
            let write = |(chunk, bytes): (u32, Bytes)| (chunk, bytes.len() as u64, partial.write(chunk, &bytes));
            let chunks = arrived.into_iter().map(write).collect();
            DiskResult::Wrote { blob, partial, chunks }
        };
        self.batch_disk_work(bytes, Box::new(work));
    }

    fn handle_disk_result(&mut self, result: DiskResult) {
        match result {
            DiskResult::Opened { blob, partial: Ok(partial) } => {
                let Some(job) = self.jobs.get_mut(&blob) else { return };
                self.watch.set_arrived(blob, partial.bytes_held());
                let missing = partial.missing();
                let sources = job.sources.clone();
                let want = Want { bytes: job.entry.bytes, missing, sources, priority: job.priority };
                job.partial = Some(partial);
                job.scheduled = true;
                self.schedule.want(Instant::now(), blob, want);
            }
            // The blob was sliced locally or imported in the meantime.
            DiskResult::Opened { blob, partial: Err(BlobError::Held { .. }) } => self.end(blob, Ok(())),
            // Another local writer has the blob. Retry later.
            DiskResult::Opened { blob, partial: Err(BlobError::Busy { .. }) } => {
                let Some(job) = self.jobs.get(&blob) else { return };
                self.open(job.entry.clone(), TICK);
            }
            DiskResult::Opened { blob, partial: Err(error) } => self.end(blob, Err(Failure::Store(Arc::new(error)))),
            DiskResult::Wrote { blob, partial, chunks } => {
                let Some(job) = self.jobs.get_mut(&blob) else { return };
                self.watch.set_arrived(blob, partial.bytes_held());
                job.partial = Some(partial);
                for (chunk, bytes, wrote) in chunks {
                    match wrote {
                        Ok(()) => {
                            self.metrics.bytes_fetched.inc_by(bytes);
                            if let Some(source) = self.schedule.source_of(blob, chunk) {
                                self.watch.count(blob, bytes, || self.name(source));
                            }
                            self.schedule.stored(blob, chunk);
                        }
                        Err(error @ BlobError::Corrupt { .. }) => self.report_corrupt_chunk(blob, chunk, bytes, &error),
                        Err(error) => {
                            self.schedule.forget(blob);
                            return self.end(blob, Err(Failure::Store(Arc::new(error))));
                        }
                    }
                }
                self.write(blob);
            }
            DiskResult::Finished(finished) => {
                for (blob, finished) in finished {
                    self.end(blob, finished.map_err(Failure::Store));
                }
                self.is_syncing = false;
            }
        }
    }

    /// Distrusts the source of a corrupt chunk, records the fault, and tells the source.
    fn report_corrupt_chunk(&mut self, blob: BlobId, chunk: u32, bytes: u64, error: &BlobError) {
        self.metrics.bytes_wasted.inc_by(bytes);
        let Some((source, was_trusted)) = self.schedule.lied(Instant::now(), blob, chunk, format!("chunk {chunk}"))
        else {
            return;
        };
        let Some(job) = self.jobs.get(&blob) else { return };
        let name = self.name(source);
        let what = job.what.clone();
        if was_trusted {
            warn!(source = name, what, %error, "a source sent weights that do not match the manifest; notifying it \
                 and trying other sources");
        }
        self.metrics.note_wrong_chunk(&name);
        self.watch.distrust(name, matches!(source, Source::Cloud(_)), what);
        if let Some(link) = self.links.get_mut(&source) {
            link.ask(Ask::Damaged { blob, chunk }, &job.entry);
        }
    }

    fn name(&self, source: Source) -> String {
        self.names.get(&source).cloned().unwrap_or_else(|| format!("{source:?}"))
    }

    /// Decides whether the downloads are in the background, and which of their sources are paced.
    fn update_pacing(&mut self) {
        // An urgent download shares its links with the others, so it suspends the pacing of all.
        self.schedule.is_background = !self.jobs.is_empty()
            && !self.pacer.has_command()
            && self.jobs.values().all(|job| job.priority == Priority::Finer);
        self.pacer.set_background(self.schedule.is_background);
        let is_paced = |source: &Source| matches!(source, Source::Peer(peer) if self.pacer.is_paced(*peer));
        let paced: BTreeSet<_> = self.names.keys().copied().filter(is_paced).collect();
        if paced != self.schedule.paced {
            debug!(paced_sources = paced.len(), "the pacing of downloads has changed");
            self.schedule.paced = paced;
        }
    }

    /// Steps the schedule and executes its effects.
    fn step(&mut self) {
        self.update_pacing();
        for effect in self.schedule.step(Instant::now()) {
            match effect {
                Effect::Ask { source, blob, chunk } => {
                    let Some(entry) = self.jobs.get(&blob).map(|job| job.entry.clone()) else { continue };
                    self.link(source).ask(Ask::Chunk { blob, chunk }, &entry);
                }
                Effect::HangUp { source } => drop(self.links.remove(&source)),
                Effect::Complete { blob } => {
                    let Some(job) = self.jobs.get_mut(&blob) else { continue };
                    job.scheduled = false;
                    self.complete.extend(job.partial.take());
                }
                Effect::Fail { blob, tried } => {
                    let tried = tried.into_iter().map(|(source, fault)| (self.name(source), fault)).collect();
                    self.end(blob, Err(Failure::Sources(tried)));
                }
            }
        }
    }

    /// Starts syncing the complete blobs, unless a sync is in progress.
    fn start_sync(&mut self) {
        if !self.is_syncing && !self.complete.is_empty() {
            self.is_syncing = true;
            let complete = std::mem::take(&mut self.complete);
            self.spawn_disk_work(vec![Box::new(|| DiskResult::Finished(Partial::finish_all(complete)))]);
        }
    }

    /// Returns the link to `source`, creating it if needed.
    fn link(&mut self, source: Source) -> &mut Link {
        self.links.entry(source).or_insert_with(|| {
            self.links_made += 1;
            let number = self.links_made;
            let answers = &self.answers.sender;
            match source {
                Source::Peer(peer) => Link::to_peer(number, &self.gossip, peer, answers, &self.pacer),
                Source::Cloud(place) => Link::to_cloud(number, place, self.cloud.clone(), answers),
            }
        })
    }

    /// Ends a download and notifies its waiters. Received chunks stay on disk.
    fn end(&mut self, blob: BlobId, outcome: Result<(), Failure>) {
        let Some(job) = self.jobs.remove(&blob) else { return };
        // Release the file first, so that a waiter can retry immediately.
        drop(job.partial);
        for reply in job.replies {
            let _ = reply.send(outcome.clone());
        }
    }

    /// Syncs complete blobs, cancels abandoned downloads and closes idle links.
    fn sweep(&mut self) {
        self.start_sync();
        let mut orphans = Vec::new();
        for (blob, job) in &mut self.jobs {
            job.replies.retain(|reply| !reply.is_closed());
            if !job.replies.is_empty() {
                job.orphaned_at = None;
                continue;
            }
            let orphaned_at = *job.orphaned_at.get_or_insert_with(Instant::now);
            // Never cancel while a disk thread owns the file.
            if orphaned_at.elapsed() > ORPHAN_GRACE && job.partial.is_some() {
                orphans.push(*blob);
            }
        }
        for blob in orphans {
            self.schedule.forget(blob);
            self.end(blob, Err(Failure::Sources(Vec::new())));
        }
        if self.schedule.is_idle() {
            self.links.retain(|_, link| link.used.elapsed() < LINK_IDLE_TIMEOUT);
        }
    }
}
