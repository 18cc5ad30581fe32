//! Assigns chunk requests to sources and decides when to give up on a source.
//!
//! [`Schedule`] is a pure state machine. It tracks the wanted blobs and each source's outstanding requests and
//! throughput. The driver handles streams, files and hashes, and reports the results. Invariants:
//!
//! - Every missing chunk is either requested from a source or open for assignment.
//! - A chunk is requested twice only if its source is late or no other work remains (endgame mode).
//! - Bytes in flight or waiting for the disk are bounded, per source and in total.
//!
//! Replies may arrive in any order, but the estimates assume roughly the order of the requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use coel_store::{BlobId, CHUNK_BYTES};

use super::sources::{Likelihood, Priority, Source, SourceFault};

/// Initial window, used until a source's throughput is measured.
const FIRST_CHUNKS: u64 = 4;
/// Minimum window of a fast source, so that network and disk transfers overlap.
const WINDOW_CHUNKS_MIN: u64 = 8;
/// Window of a slow source, in seconds of transfer. It is short because other sources may finish the work sooner.
const WINDOW_S: f64 = 0.5;
/// Limit on one source's bytes in flight or waiting for the disk.
const SOURCE_BYTES_MAX: u64 = 24 << 20;
/// The same limit across all sources, excluding the requests to late sources.
const BYTES_MAX: u64 = 48 << 20;
/// Minimum expected wait that justifies a duplicate request.
const DUPLICATE_GAIN: Duration = Duration::from_millis(100);
/// Window of background downloads from a peer, in seconds of transfer. It bounds the queue ahead of the first request
/// after a pause, and the data that is discarded when pacing begins.
const BACKGROUND_WINDOW_S: f64 = 0.15;
/// When pacing begins, a peer's outstanding chunks are cancelled if they take longer than this many seconds.
const DRAIN_S_MAX: f64 = 0.05;
/// Per-chunk decay factor of the throughput estimate.
const RATE_DECAY: f64 = 0.8;
/// Age at which a background download discards the throughput estimate of an idle source.
const RATE_LIFETIME: Duration = Duration::from_secs(5);
/// A source is late after this multiple of its expected time per chunk.
const LATE_FACTOR: f64 = 4.0;
/// Lower and upper bounds on the silence after which a source is late.
const LATE_BOUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(20));
/// Silence after which a source that has delivered nothing yet is late.
const FIRST_LATE: Duration = Duration::from_secs(3);
/// Silence after which a peer is abandoned, even if it is the only source. Tolerates a node that is suspended for 40 s.
const SILENCE_MAX: Duration = Duration::from_secs(90);
/// The same for the cloud, whose rate limits can impose waits of minutes. The cloud reader normally times out first,
/// with a better error.
const CLOUD_SILENCE_MAX: Duration = Duration::from_secs(400);
/// Silence of a holder after which an [unserved](Priority::Unserved) blob is requested from the cloud instead.
const CLOUD_AFTER: Duration = Duration::from_secs(30);
/// Consecutive stream failures after which a source is abandoned.
const FAILURES_MAX: u32 = 3;
/// Base delay before reconnecting; it doubles with each failure.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(250);
/// Time for which a source that sent a corrupt chunk is used only as a last resort.
pub const DISTRUST: Duration = Duration::from_secs(600);
/// Time that a source gets to repair a corrupt blob before it is asked for that blob again.
const REPAIR_WAIT: Duration = Duration::from_secs(30);

/// A blob to be fetched.
#[derive(Debug, Clone)]
pub struct Want {
    /// Size in bytes.
    pub bytes: u64,
    /// Indices of the chunks to fetch.
    pub missing: Vec<u32>,
    /// Candidate sources.
    pub sources: Vec<(Source, Likelihood)>,
    /// Download priority.
    pub priority: Priority,
}

/// An action for the driver to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Request a chunk.
    Ask { source: Source, blob: BlobId, chunk: u32 },
    /// Close the link, which cancels its outstanding requests.
    HangUp { source: Source },
    /// Every chunk is written. The blob has left the schedule.
    Complete { blob: BlobId },
    /// All sources failed. The blob has left the schedule.
    Fail { blob: BlobId, tried: Vec<(Source, SourceFault)> },
}

/// The chunk scheduler.
#[derive(Debug, Default)]
pub struct Schedule {
    blobs: BTreeMap<BlobId, Wanted>,
    links: BTreeMap<Source, Link>,
    /// Chunks that are being verified and written, with their source and size.
    storing: BTreeMap<(BlobId, u32), (Source, u64)>,
    /// Sources that are banned for a blob after a corrupt chunk, with the ban's expiry.
    bans: BTreeMap<(Source, BlobId), (Instant, SourceFault)>,
    /// The number of calls to `want`, which gives each blob its `order`.
    wants: u64,
    /// Round-robin offset among equally ranked sources.
    turn: usize,
    effects: Vec<Effect>,
    /// Set by the driver while no load or command waits for any of the blobs.
    pub(super) is_background: bool,
    /// The sources whose chunks are fetched in pieces, with rests. Set by the driver.
    pub(super) paced: BTreeSet<Source>,
}

#[derive(Debug)]
struct Wanted {
    bytes: u64,
    priority: Priority,
    /// Sequence number, for first-come ordering.
    order: u64,
    /// Chunks that have not arrived.
    missing: BTreeSet<u32>,
    /// The missing chunks that are open for assignment.
    open: BTreeSet<u32>,
    sources: BTreeMap<Source, Likelihood>,
    tried: Vec<(Source, SourceFault)>,
}

impl Wanted {
    fn chunk_bytes(&self, chunk: u32) -> u64 {
        self.bytes.saturating_sub(u64::from(chunk) * CHUNK_BYTES as u64).min(CHUNK_BYTES as u64)
    }

    fn drop_source(&mut self, source: Source, fault: SourceFault) {
        if self.sources.remove(&source).is_some() {
            self.tried.push((source, fault));
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct InFlight {
    blob: BlobId,
    chunk: u32,
    bytes: u64,
    asked: Instant,
    /// Whether the link was paced at that time.
    is_paced: bool,
}

/// Exponentially decayed sums of bytes and seconds. Using the ratio of the sums keeps a buffered burst from inflating
/// the rate for long.
#[derive(Debug, Default)]
struct Throughput {
    bytes: f64,
    seconds: f64,
}

impl Throughput {
    fn record(&mut self, bytes: u64, elapsed: Duration) {
        self.bytes = self.bytes * RATE_DECAY + bytes as f64;
        self.seconds = self.seconds * RATE_DECAY + elapsed.as_secs_f64();
    }
}

/// Outstanding requests and statistics of one source.
#[derive(Debug)]
struct Link {
    in_flight: VecDeque<InFlight>,
    /// The time of the last reply, or of the link's creation.
    heard: Instant,
    /// Whether its outstanding chunks were reopened to other sources.
    is_reopened: bool,
    rate: Throughput,
    /// Minimum observed request latency.
    latency_min: Option<Duration>,
    /// Stream failures since the last reply.
    failures: u32,
    retry_at: Instant,
    distrusted_until: Option<Instant>,
    is_paced: bool,
}

impl Link {
    fn new(now: Instant) -> Self {
        Self {
            in_flight: VecDeque::new(),
            heard: now,
            is_reopened: false,
            rate: Throughput::default(),
            latency_min: None,
            failures: 0,
            retry_at: now,
            distrusted_until: None,
            is_paced: false,
        }
    }

    fn bytes_per_s(&self) -> Option<f64> {
        (self.rate.seconds > 0.0).then(|| self.rate.bytes / self.rate.seconds)
    }

    fn in_flight_bytes(&self) -> u64 {
        self.in_flight.iter().map(|request| request.bytes).sum()
    }

    /// The request window: twice the bandwidth-delay product, within limits.
    fn window_bytes(&self) -> u64 {
        let chunk = CHUNK_BYTES as u64;
        let Some((rate, latency_min)) = self.bytes_per_s().zip(self.latency_min) else {
            return if self.failures == 0 { FIRST_CHUNKS * chunk } else { chunk };
        };
        let window_min = ((rate * WINDOW_S) as u64).clamp(2 * chunk, WINDOW_CHUNKS_MIN * chunk);
        ((2.0 * rate * latency_min.as_secs_f64()) as u64).clamp(window_min, SOURCE_BYTES_MAX)
    }

    /// Expected latency of a chunk that is queued behind `ahead_bytes`.
    fn expected(&self, ahead_bytes: u64) -> Option<Duration> {
        let (rate, latency_min) = self.bytes_per_s().zip(self.latency_min)?;
        let transfer = (ahead_bytes + CHUNK_BYTES as u64) as f64 / rate.max(1.0);
        Some(latency_min + Duration::try_from_secs_f64(transfer).unwrap_or(SILENCE_MAX))
    }

    /// Time without a reply while requests are outstanding.
    fn silence(&self, now: Instant) -> Duration {
        self.in_flight
            .front()
            .map_or(Duration::ZERO, |request| now.saturating_duration_since(self.heard.max(request.asked)))
    }

    /// The silence after which the source is late. A paced chunk takes seconds, whatever the source's rate.
    fn late_after(&self) -> Duration {
        let (late_min, late_max) = LATE_BOUNDS;
        if self.is_paced {
            return late_max;
        }
        self.expected(0).map_or(FIRST_LATE, |expected| expected.mul_f64(LATE_FACTOR).clamp(late_min, late_max))
    }

    fn is_late(&self, now: Instant) -> bool {
        self.silence(now) > self.late_after()
    }

    fn is_rate_stale(&self, now: Instant) -> bool {
        self.in_flight.is_empty() && now > self.heard + RATE_LIFETIME
    }

    fn is_distrusted(&self, now: Instant) -> bool {
        self.distrusted_until.is_some_and(|until| now < until)
    }

    fn is_in_flight(&self, blob: BlobId, chunk: u32) -> bool {
        self.in_flight.iter().any(|request| (request.blob, request.chunk) == (blob, chunk))
    }

    /// Removes and returns an outstanding request.
    fn remove_request(&mut self, blob: BlobId, chunk: u32) -> Option<InFlight> {
        let at = self.in_flight.iter().position(|request| (request.blob, request.chunk) == (blob, chunk))?;
        self.in_flight.remove(at)
    }
}

/// Source preference, best first. Sources of equal rank are used in parallel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// Known to have the blob.
    Holder,
    /// Must derive the slice first.
    Deriver,
    /// May have the blob.
    Member,
    /// Used only if no peer has the blob.
    Cloud,
    /// Recently sent a corrupt chunk.
    Distrusted,
}

impl Schedule {
    /// Adds a blob. If it is already scheduled, keeps its progress, merges the sources and takes the higher priority.
    pub fn want(&mut self, now: Instant, blob: BlobId, want: Want) {
        if self.is_idle() {
            self.close_obsolete_links();
        }
        self.bans.retain(|_, (until, _)| now < *until);
        self.wants += 1;
        let order = self.wants;
        let wanted = self.blobs.entry(blob).or_insert_with(|| Wanted {
            bytes: want.bytes,
            priority: want.priority,
            order,
            open: want.missing.iter().copied().collect(),
            missing: want.missing.into_iter().collect(),
            sources: BTreeMap::new(),
            tried: Vec::new(),
        });
        wanted.priority = wanted.priority.min(want.priority);
        for (source, likelihood) in want.sources {
            if let Some((_, fault)) = self.bans.get(&(source, blob)) {
                wanted.tried.push((source, fault.clone()));
                continue;
            }
            wanted.sources.insert(source, likelihood);
            let link = self.links.entry(source).or_insert_with(|| Link::new(now));
            // Give an abandoned source one more attempt.
            link.failures = link.failures.min(FAILURES_MAX - 1);
            // The link may have become slower, and pacing cannot hold back chunks that are already requested.
            if want.priority == Priority::Finer && link.is_rate_stale(now) {
                link.rate = Throughput::default();
            }
        }
        self.complete_if_written(blob);
    }

    /// Cancels a blob's download.
    pub fn forget(&mut self, blob: BlobId) {
        self.blobs.remove(&blob);
        self.storing.retain(|(of, _), _| *of != blob);
        self.close_obsolete_links();
    }

    /// Closes links whose outstanding requests are all obsolete, because their replies would delay new requests.
    fn close_obsolete_links(&mut self) {
        for (source, link) in self.links.iter_mut().filter(|(_, link)| !link.in_flight.is_empty()) {
            let is_awaited = |request: &InFlight| {
                self.blobs.get(&request.blob).is_some_and(|wanted| wanted.missing.contains(&request.chunk))
            };
            if !link.in_flight.iter().any(is_awaited) {
                link.in_flight.clear();
                link.is_reopened = false;
                self.effects.push(Effect::HangUp { source: *source });
            }
        }
    }

    /// Whether no blob is scheduled.
    pub fn is_idle(&self) -> bool {
        self.blobs.is_empty()
    }

    /// Records a received chunk. Returns whether it is still needed and should be verified and written.
    pub fn arrived(&mut self, now: Instant, source: Source, blob: BlobId, chunk: u32) -> bool {
        let Some(link) = self.links.get_mut(&source) else { return false };
        let mut since = link.silence(now);
        if link.bytes_per_s().is_some() {
            // Cap the sample so that one stall does not ruin the throughput estimate.
            since = since.min(link.late_after());
        }
        let Some(InFlight { bytes, asked, .. }) = link.remove_request(blob, chunk) else { return false };
        link.rate.record(bytes, since);
        let took = now.saturating_duration_since(asked);
        link.latency_min = Some(link.latency_min.map_or(took, |latency_min| latency_min.min(took)));
        link.heard = now;
        link.failures = 0;
        if std::mem::take(&mut link.is_reopened) {
            self.reclaim_requests(source);
        }
        let Some(wanted) = self.blobs.get_mut(&blob) else { return false };
        wanted.open.remove(&chunk);
        let is_needed = wanted.missing.remove(&chunk);
        if is_needed {
            self.storing.insert((blob, chunk), (source, bytes));
        }
        is_needed
    }

    /// Stops offering a recovered source's outstanding chunks to other sources. Duplicate requests that were already
    /// sent are not cancelled.
    fn reclaim_requests(&mut self, source: Source) {
        let in_flight: Vec<_> =
            self.links[&source].in_flight.iter().map(|request| (request.blob, request.chunk)).collect();
        for (blob, chunk) in in_flight {
            if let Some(wanted) = self.blobs.get_mut(&blob) {
                wanted.open.remove(&chunk);
            }
        }
    }

    /// The source of a chunk that has arrived and is not stored yet.
    pub(super) fn source_of(&self, blob: BlobId, chunk: u32) -> Option<Source> {
        self.storing.get(&(blob, chunk)).map(|(source, _)| *source)
    }

    /// Records that a chunk was verified and written.
    pub fn stored(&mut self, blob: BlobId, chunk: u32) {
        self.storing.remove(&(blob, chunk));
        self.complete_if_written(blob);
    }

    /// Records that a chunk failed verification. Returns its source, and whether that source was trusted until now.
    pub fn lied(&mut self, now: Instant, blob: BlobId, chunk: u32, what: String) -> Option<(Source, bool)> {
        let (source, _) = self.storing.remove(&(blob, chunk))?;
        let fault = SourceFault::Corrupt(what);
        self.bans.insert((source, blob), (now + REPAIR_WAIT, fault.clone()));
        if let Some(wanted) = self.blobs.get_mut(&blob) {
            wanted.missing.insert(chunk);
            wanted.open.insert(chunk);
            wanted.drop_source(source, fault);
        }
        let link = self.links.get_mut(&source)?;
        let was_trusted = !link.is_distrusted(now);
        link.distrusted_until = Some(now + DISTRUST);
        Some((source, was_trusted))
    }

    fn is_storing(&self, blob: BlobId) -> bool {
        self.storing.range((blob, 0)..=(blob, u32::MAX)).next().is_some()
    }

    /// Completes the blob if all its chunks are written.
    fn complete_if_written(&mut self, blob: BlobId) {
        if self.blobs.get(&blob).is_some_and(|wanted| wanted.missing.is_empty()) && !self.is_storing(blob) {
            self.blobs.remove(&blob);
            self.effects.push(Effect::Complete { blob });
        }
    }

    /// Records that a source cannot supply a requested chunk, and stops using it for that blob.
    pub fn lacks(&mut self, now: Instant, source: Source, (blob, chunk): (BlobId, u32), fault: SourceFault) {
        let Some(link) = self.links.get_mut(&source) else { return };
        link.heard = now;
        link.failures = 0;
        let Some(request) = link.remove_request(blob, chunk) else { return };
        self.reopen(&[request]);
        if let Some(wanted) = self.blobs.get_mut(&blob) {
            wanted.drop_source(source, fault);
        }
    }

    /// Records a failed connection or stream, and reopens its outstanding chunks. `is_final` means that reconnecting
    /// would not help.
    pub fn broke(&mut self, now: Instant, source: Source, why: &str, is_final: bool) {
        let Some(link) = self.links.get_mut(&source) else { return };
        // Do not retry a cloud source that never delivered: its reader has already retried for a minute.
        let is_final = is_final || (matches!(source, Source::Cloud(_)) && link.latency_min.is_none());
        link.failures = if is_final { FAILURES_MAX } else { link.failures + 1 };
        link.retry_at = now + RECONNECT_BACKOFF * 2u32.pow(link.failures.min(8));
        link.is_reopened = false;
        let in_flight: Vec<_> = link.in_flight.drain(..).collect();
        let is_given_up = link.failures >= FAILURES_MAX;
        self.reopen(&in_flight);
        if is_given_up {
            for wanted in self.blobs.values_mut() {
                // A blob that can wait for this peer loses its cloud sources, so that it fails and is retried later.
                if wanted.sources.get(&source).is_some_and(|likelihood| wanted.priority.waits_for(*likelihood)) {
                    wanted.sources.retain(|other, _| matches!(other, Source::Peer(_)));
                }
                wanted.drop_source(source, SourceFault::Unreachable(why.to_owned()));
            }
        }
    }

    /// Reopens a source's outstanding chunks to other sources.
    fn reopen_requests(&mut self, source: Source) {
        let Some(link) = self.links.get_mut(&source) else { return };
        link.is_reopened = true;
        let in_flight: Vec<_> = link.in_flight.iter().copied().collect();
        self.reopen(&in_flight);
    }

    fn reopen(&mut self, in_flight: &[InFlight]) {
        for InFlight { blob, chunk, .. } in in_flight {
            if let Some(wanted) = self.blobs.get_mut(blob).filter(|wanted| wanted.missing.contains(chunk)) {
                wanted.open.insert(*chunk);
            }
        }
    }

    /// Returns the pending effects. Call it after every event, and a few times a second unless the schedule is idle.
    pub fn step(&mut self, now: Instant) -> Vec<Effect> {
        self.follow_pacing();
        self.handle_late_sources(now);
        // Assign one chunk per source per round, so that all sources start at once.
        loop {
            let mut sources: Vec<_> = self.links.keys().copied().filter(|source| self.may_ask(now, *source)).collect();
            let first = self.turn.checked_rem(sources.len()).unwrap_or(0);
            sources.rotate_left(first);
            let mut asked = false;
            for source in sources {
                let Some((blob, chunk)) = self.next_chunk_for(now, source) else { continue };
                self.ask(now, source, blob, chunk);
                self.turn = self.turn.wrapping_add(1);
                asked = true;
                // Only one paced source may have a request in flight, so `may_ask` must be evaluated again.
                if self.links[&source].is_paced {
                    break;
                }
            }
            if !asked {
                break;
            }
        }
        self.fail_sourceless();
        std::mem::take(&mut self.effects)
    }

    /// Cancels whole chunks that would occupy a paced link for long. A chunk that was requested under pacing is never
    /// cancelled while it is the link's oldest, so a download advances however often pacing starts and stops.
    fn follow_pacing(&mut self) {
        let mut cancelled = Vec::<InFlight>::new();
        for (source, link) in &mut self.links {
            link.is_paced = self.paced.contains(source);
            let is_long = link.bytes_per_s().is_some_and(|rate| link.in_flight_bytes() as f64 > rate * DRAIN_S_MAX);
            if link.is_paced && is_long && link.in_flight.front().is_some_and(|request| !request.is_paced) {
                cancelled.extend(link.in_flight.drain(..));
                link.is_reopened = false;
                self.effects.push(Effect::HangUp { source: *source });
            }
        }
        self.reopen(&cancelled);
    }

    /// Reopens the chunks of late sources, and abandons sources that have timed out.
    fn handle_late_sources(&mut self, now: Instant) {
        let late: Vec<_> = self.links.iter().filter(|(_, link)| link.is_late(now)).map(|(source, _)| *source).collect();
        for source in late {
            let silence_max = if matches!(source, Source::Cloud(_)) { CLOUD_SILENCE_MAX } else { SILENCE_MAX };
            if self.links[&source].silence(now) > silence_max {
                self.effects.push(Effect::HangUp { source });
                self.broke(now, source, &format!("no data received for {} s", silence_max.as_secs()), true);
            } else if !self.links[&source].is_reopened {
                self.reopen_requests(source);
            }
        }
    }

    /// The chunks that are in flight or wait for the disk.
    pub(crate) fn buffered_bytes(&self) -> u64 {
        let storing = self.storing.values().map(|(_, bytes)| *bytes);
        self.links.values().map(Link::in_flight_bytes).chain(storing).sum()
    }

    fn may_ask(&self, now: Instant, source: Source) -> bool {
        let link = &self.links[&source];
        let all_storing_bytes = || self.storing.values().map(|(_, bytes)| bytes).sum::<u64>();
        let own_storing_bytes =
            || self.storing.values().filter(|(from, _)| *from == source).map(|(_, bytes)| bytes).sum::<u64>();
        let in_flight: u64 = self.links.values().filter(|link| !link.is_late(now)).map(Link::in_flight_bytes).sum();
        let background_bytes = (link.bytes_per_s().unwrap_or(0.0) * BACKGROUND_WINDOW_S) as u64;
        let has_background_window = self.is_background && matches!(source, Source::Peer(_));
        let fits_background_window =
            !has_background_window || link.in_flight_bytes() < background_bytes.max(CHUNK_BYTES as u64 / 2);
        // Paced sources take turns, so that further ones do not multiply the rate.
        let holds_turn = |other: &Link| other.is_paced && !other.in_flight.is_empty() && !other.is_late(now);
        let waits_for_turn = link.is_paced && self.links.values().any(holds_turn);
        let fits_source_window = || link.in_flight_bytes() + own_storing_bytes() < link.window_bytes();
        let fits_total_limit = || in_flight + all_storing_bytes() < BYTES_MAX;
        now >= link.retry_at
            && !waits_for_turn
            && fits_background_window
            && !link.is_late(now)
            && fits_source_window()
            && fits_total_limit()
    }

    fn rank(&self, now: Instant, source: Source, likelihood: Likelihood) -> Rank {
        if self.links[&source].is_distrusted(now) {
            return Rank::Distrusted;
        }
        match likelihood {
            Likelihood::Serves | Likelihood::Complete => Rank::Holder,
            Likelihood::Derives => Rank::Deriver,
            Likelihood::Unknown => Rank::Member,
            Likelihood::Cloud => Rank::Cloud,
        }
    }

    /// Whether `source` has the best rank among the blob's usable sources.
    fn is_first_choice(&self, now: Instant, source: Source, wanted: &Wanted) -> bool {
        let Some(likelihood) = wanted.sources.get(&source) else { return false };
        let own = self.rank(now, source, *likelihood);
        let better = |(other, likelihood): (&Source, &Likelihood)| {
            let link = &self.links[other];
            let rank = self.rank(now, *other, *likelihood);
            // A late holder is replaced by another peer, but not by the cloud: it is probably just busy.
            let is_awaited = own == Rank::Cloud
                && rank <= Rank::Deriver
                && (wanted.priority != Priority::Unserved || link.silence(now) < CLOUD_AFTER);
            rank < own && (is_awaited || !link.is_late(now))
        };
        !wanted.sources.iter().any(better)
    }

    /// Picks the next chunk for a source: by priority, then rarest first, then by blob age and file order.
    fn next_chunk_for(&self, now: Instant, source: Source) -> Option<(BlobId, u32)> {
        let link = &self.links[&source];
        let holders = |wanted: &Wanted| {
            wanted
                .sources
                .values()
                .filter(|likelihood| !matches!(likelihood, Likelihood::Unknown | Likelihood::Cloud))
                .count()
        };
        let open = self.blobs.iter().filter_map(|(&blob, wanted)| {
            let chunk = wanted.open.iter().copied().find(|chunk| !link.is_in_flight(blob, *chunk))?;
            self.is_first_choice(now, source, wanted)
                .then(|| ((wanted.priority, holders(wanted), wanted.order), (blob, chunk)))
        });
        open.min().map(|(_, next)| next).or_else(|| self.duplicate_chunk_for(now, source))
    }

    /// Endgame mode: picks a chunk that is outstanding at another source, if this idle source would be much faster.
    fn duplicate_chunk_for(&self, now: Instant, source: Source) -> Option<(BlobId, u32)> {
        let link = &self.links[&source];
        if !link.in_flight.is_empty() {
            return None;
        }
        let own_latency = link.expected(0)?;
        let mut slowest = None;
        for (other, other_link) in self.links.iter().filter(|(other, _)| **other != source) {
            let mut ahead = 0;
            for request in &other_link.in_flight {
                // Assume that a source that has been silent for some time stays silent for as long again.
                let expected = other_link.expected(ahead).unwrap_or_default();
                let silence = other_link.silence(now);
                let remaining = expected.saturating_sub(silence).max(silence);
                ahead += request.bytes;
                let Some(wanted) =
                    self.blobs.get(&request.blob).filter(|wanted| wanted.missing.contains(&request.chunk))
                else {
                    continue;
                };
                let is_requested_once = || {
                    let mut links = self.links.iter().filter(|(third, _)| *third != other);
                    !links.any(|(_, link)| link.is_in_flight(request.blob, request.chunk))
                };
                if remaining > DUPLICATE_GAIN.max(2 * own_latency)
                    && slowest.is_none_or(|(longest, _)| longest < remaining)
                    && self.is_first_choice(now, source, wanted)
                    && is_requested_once()
                {
                    slowest = Some((remaining, (request.blob, request.chunk)));
                }
            }
        }
        slowest.map(|(_, chunk)| chunk)
    }

    fn ask(&mut self, now: Instant, source: Source, blob: BlobId, chunk: u32) {
        let (Some(wanted), Some(link)) = (self.blobs.get_mut(&blob), self.links.get_mut(&source)) else { return };
        wanted.open.remove(&chunk);
        let bytes = wanted.chunk_bytes(chunk);
        let is_paced = link.is_paced;
        link.in_flight.push_back(InFlight { blob, chunk, bytes, asked: now, is_paced });
        self.effects.push(Effect::Ask { source, blob, chunk });
    }

    /// Fails the blobs that have no source left.
    fn fail_sourceless(&mut self) {
        let is_sourceless = |blob: BlobId, wanted: &Wanted| {
            wanted.sources.is_empty() && !wanted.missing.is_empty() && !self.is_storing(blob)
        };
        let sourceless = self.blobs.iter().filter(|(blob, wanted)| is_sourceless(**blob, wanted));
        let failed: Vec<_> = sourceless.map(|(blob, _)| *blob).collect();
        for blob in failed {
            let tried = self.blobs.remove(&blob).map(|wanted| wanted.tried).unwrap_or_default();
            self.effects.push(Effect::Fail { blob, tried });
        }
    }
}

#[cfg(test)]
mod tests;
