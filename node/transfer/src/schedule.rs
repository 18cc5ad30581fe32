//! Which chunk to ask of which source, and when a source is given up. Pure: it takes the time and says what to do.
//!
//! Owns [`Schedule`]: the blobs that are wanted, and for each source what it owes and how fast it is. Invariants: every chunk that has
//! not arrived is owed by a source or open to be asked; a chunk is asked twice only while one who owes it is late, or once nothing else
//! is left to ask for; what is on its way, and what waits for the disk, is bounded in bytes, for each source and in all. It does not know
//! streams, files or hashes: whoever drives it says what arrived, and whether it was right.
//!
//! A source answers in any order, but roughly in that in which it was asked.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use coel_store::{BlobId, CHUNK_BYTES};

use super::sources::{Likelihood, Priority, Source, SourceFault};

/// Chunks asked of a source that has not shown yet how fast it is.
const FIRST_CHUNKS: u64 = 4;
/// Least that is on its way from a fast source, so that neither disk nor wire waits for the other.
const WINDOW_CHUNKS_MIN: u64 = 8;
/// Seconds of a slow source's work that are asked ahead: little, since others may finish it sooner.
const AHEAD_S: f64 = 0.5;
/// Most that is asked of one source, and waits for the disk.
const SOURCE_BYTES_MAX: u64 = 24 << 20;
/// Most that is asked of all sources that deliver, and waits for the disk.
const BYTES_MAX: u64 = 48 << 20;
/// Least wait for a chunk that makes asking twice for it worthwhile.
const DUPLICATE_GAIN: Duration = Duration::from_millis(100);
/// How much of a source's past remains with each chunk.
const RATE_KEPT: f64 = 0.8;
/// A source is late once it takes this many times as long as it should.
const LATE_FACTOR: f64 = 4.0;
/// Silence that never makes a source late, and silence that always does.
const LATE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(20));
/// Silence that makes a source late which has delivered nothing yet.
const FIRST_LATE: Duration = Duration::from_secs(3);
/// Silence after which a source is given up, even if there is no other. A node that was stopped for 40 s goes on.
const SILENCE_MAX: Duration = Duration::from_secs(90);
/// The same for the cloud, which may ask for some minutes of patience. Its reader gives up by itself, and says why.
const CLOUD_SILENCE_MAX: Duration = Duration::from_secs(400);
/// Silence of a peer that has a blob after which the cloud is asked instead, if requests are waiting for the blob.
const CLOUD_AFTER: Duration = Duration::from_secs(30);
/// Streams that may break one after the other before a source is given up.
const BREAKS_MAX: u32 = 3;
/// Pause before the next stream; it doubles with each break.
const REST: Duration = Duration::from_millis(250);
/// How long a source that sent a wrong byte is asked only for what nobody else can deliver.
pub const DISTRUST: Duration = Duration::from_secs(600);
/// How long it is not asked again for the blob that was wrong: it was told, and may have repaired it.
const REPAIR: Duration = Duration::from_secs(30);

/// A blob to be fetched.
#[derive(Debug, Clone)]
pub struct Want {
    /// Its length.
    pub bytes: u64,
    /// The chunks that are not here.
    pub missing: Vec<u32>,
    /// Who may have it.
    pub sources: Vec<(Source, Likelihood)>,
    /// How much hangs on it.
    pub priority: Priority,
}

/// What is to be done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Ask for a chunk.
    Ask { source: Source, blob: BlobId, chunk: u32 },
    /// End the stream: nothing that was asked there is awaited any more.
    HangUp { source: Source },
    /// Every chunk is on the disk. The blob is not wanted any more.
    Complete { blob: BlobId },
    /// No source is left. The blob is not wanted any more.
    Fail { blob: BlobId, tried: Vec<(Source, SourceFault)> },
}

/// Decides what to ask of whom.
#[derive(Debug, Default)]
pub struct Schedule {
    blobs: BTreeMap<BlobId, Wanted>,
    links: BTreeMap<Source, Link>,
    /// Chunks that are being checked and written, with who sent them and their bytes.
    storing: BTreeMap<(BlobId, u32), (Source, u64)>,
    /// Until when a source is not asked for a blob of which it sent a wrong chunk.
    lies: BTreeMap<(Source, BlobId), (Instant, SourceFault)>,
    wants: u64,
    /// Who is asked first of equals: each in turn.
    turn: usize,
    effects: Vec<Effect>,
}

#[derive(Debug)]
struct Wanted {
    bytes: u64,
    priority: Priority,
    /// Which want it was.
    order: u64,
    /// Chunks that have not arrived.
    missing: BTreeSet<u32>,
    /// Of these, those to be asked of somebody.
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
struct Owed {
    blob: BlobId,
    chunk: u32,
    bytes: u64,
    asked: Instant,
}

/// One source, and what passes between it and this node.
#[derive(Debug)]
struct Link {
    owed: VecDeque<Owed>,
    heard: Instant,
    /// Whether what it owes was opened to others.
    lent: bool,
    /// Bytes and seconds of its last chunks, decayed alike: a burst that waited in a buffer cannot inflate the rate for long.
    rate: (f64, f64),
    /// Least time from a question to its answer.
    least: Option<Duration>,
    /// Streams that broke since it delivered something.
    breaks: u32,
    rests_until: Instant,
    distrusted_until: Option<Instant>,
}

impl Link {
    fn new(now: Instant) -> Self {
        Self {
            owed: VecDeque::new(),
            heard: now,
            lent: false,
            rate: (0.0, 0.0),
            least: None,
            breaks: 0,
            rests_until: now,
            distrusted_until: None,
        }
    }

    fn bytes_per_s(&self) -> Option<f64> {
        (self.rate.1 > 0.0).then(|| self.rate.0 / self.rate.1)
    }

    fn owed_bytes(&self) -> u64 {
        self.owed.iter().map(|owed| owed.bytes).sum()
    }

    /// Twice what the wire holds at its bandwidth and round trip.
    fn window_bytes(&self) -> u64 {
        let chunk = CHUNK_BYTES as u64;
        let Some((rate, least)) = self.bytes_per_s().zip(self.least) else {
            return if self.breaks == 0 { FIRST_CHUNKS * chunk } else { chunk };
        };
        let ahead = ((rate * AHEAD_S) as u64).clamp(2 * chunk, WINDOW_CHUNKS_MIN * chunk);
        ((2.0 * rate * least.as_secs_f64()) as u64).clamp(ahead, SOURCE_BYTES_MAX)
    }

    /// Time that a chunk takes behind `ahead_bytes` that were asked before it.
    fn expected(&self, ahead_bytes: u64) -> Option<Duration> {
        let (rate, least) = self.bytes_per_s().zip(self.least)?;
        let transfer = (ahead_bytes + CHUNK_BYTES as u64) as f64 / rate.max(1.0);
        Some(least + Duration::try_from_secs_f64(transfer).unwrap_or(SILENCE_MAX))
    }

    /// For how long it has owed something in silence.
    fn silence(&self, now: Instant) -> Duration {
        self.owed.front().map_or(Duration::ZERO, |owed| now.saturating_duration_since(self.heard.max(owed.asked)))
    }

    /// The silence that makes it late.
    fn patience(&self) -> Duration {
        self.expected(0).map_or(FIRST_LATE, |expected| expected.mul_f64(LATE_FACTOR).clamp(LATE.0, LATE.1))
    }

    fn is_late(&self, now: Instant) -> bool {
        self.silence(now) > self.patience()
    }

    fn is_distrusted(&self, now: Instant) -> bool {
        self.distrusted_until.is_some_and(|until| now < until)
    }

    fn owes(&self, blob: BlobId, chunk: u32) -> bool {
        self.owed.iter().any(|owed| (owed.blob, owed.chunk) == (blob, chunk))
    }

    /// It owes this no more.
    fn pay(&mut self, blob: BlobId, chunk: u32) -> Option<Owed> {
        let at = self.owed.iter().position(|owed| (owed.blob, owed.chunk) == (blob, chunk))?;
        self.owed.remove(at)
    }
}

/// Who is asked first; of one rank, all who can.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// It has the blob, as far as is known.
    Holder,
    /// It has to make it first.
    Maker,
    /// It may have it.
    Member,
    /// Only for what no peer has.
    Cloud,
    /// It sent a wrong byte a while ago.
    Distrusted,
}

impl Schedule {
    /// Begins to fetch a blob. One that is wanted already keeps what has arrived, and may gain sources and priority.
    pub fn want(&mut self, now: Instant, blob: BlobId, want: Want) {
        if self.is_idle() {
            self.hang_up();
        }
        self.lies.retain(|_, (until, _)| now < *until);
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
            if let Some((_, fault)) = self.lies.get(&(source, blob)) {
                wanted.tried.push((source, fault.clone()));
                continue;
            }
            wanted.sources.insert(source, likelihood);
            let link = self.links.entry(source).or_insert_with(|| Link::new(now));
            // One more try for a source that was given up.
            link.breaks = link.breaks.min(BREAKS_MAX - 1);
        }
        self.complete(blob);
    }

    /// Nobody wants the blob any more.
    pub fn forget(&mut self, blob: BlobId) {
        self.blobs.remove(&blob);
        self.storing.retain(|(of, _), _| *of != blob);
        self.hang_up();
    }

    /// Ends streams on which nothing is awaited any more: what is still to come there would hold up what is asked next.
    fn hang_up(&mut self) {
        for (source, link) in self.links.iter_mut().filter(|(_, link)| !link.owed.is_empty()) {
            let is_awaited =
                |owed: &Owed| self.blobs.get(&owed.blob).is_some_and(|wanted| wanted.missing.contains(&owed.chunk));
            if !link.owed.iter().any(is_awaited) {
                link.owed.clear();
                link.lent = false;
                self.effects.push(Effect::HangUp { source: *source });
            }
        }
    }

    /// Whether nothing is wanted.
    pub fn is_idle(&self) -> bool {
        self.blobs.is_empty()
    }

    /// A source sent a chunk that it owed. Returns whether that is to be checked and written.
    pub fn arrived(&mut self, now: Instant, source: Source, blob: BlobId, chunk: u32) -> bool {
        let Some(link) = self.links.get_mut(&source) else { return false };
        let mut since = link.silence(now);
        if link.bytes_per_s().is_some() {
            // A node that was stopped for a while is not slow from then on.
            since = since.min(link.patience());
        }
        let Some(Owed { bytes, asked, .. }) = link.pay(blob, chunk) else { return false };
        link.rate = (link.rate.0 * RATE_KEPT + bytes as f64, link.rate.1 * RATE_KEPT + since.as_secs_f64());
        let took = now.saturating_duration_since(asked);
        link.least = Some(link.least.map_or(took, |least| least.min(took)));
        (link.heard, link.breaks) = (now, 0);
        if std::mem::take(&mut link.lent) {
            self.take_back(source);
        }
        let is_news = self.blobs.get_mut(&blob).is_some_and(|wanted| {
            wanted.open.remove(&chunk);
            wanted.missing.remove(&chunk)
        });
        if is_news {
            self.storing.insert((blob, chunk), (source, bytes));
        }
        is_news
    }

    /// A late source delivers again: what it owes need not be asked of others, unless it was.
    fn take_back(&mut self, source: Source) {
        let owed: Vec<_> = self.links[&source].owed.iter().map(|owed| (owed.blob, owed.chunk)).collect();
        for (blob, chunk) in owed {
            if let Some(wanted) = self.blobs.get_mut(&blob) {
                wanted.open.remove(&chunk);
            }
        }
    }

    /// A chunk that arrived was right and is written.
    pub fn stored(&mut self, blob: BlobId, chunk: u32) {
        self.storing.remove(&(blob, chunk));
        self.complete(blob);
    }

    /// A chunk that arrived was wrong. Returns who sent it, and whether that source was trusted until now.
    pub fn lied(&mut self, now: Instant, blob: BlobId, chunk: u32, what: String) -> Option<(Source, bool)> {
        let (source, _) = self.storing.remove(&(blob, chunk))?;
        let fault = SourceFault::Corrupt(what);
        self.lies.insert((source, blob), (now + REPAIR, fault.clone()));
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

    /// Ends a blob of which everything is on the disk.
    fn complete(&mut self, blob: BlobId) {
        if self.blobs.get(&blob).is_some_and(|wanted| wanted.missing.is_empty()) && !self.is_storing(blob) {
            self.blobs.remove(&blob);
            self.effects.push(Effect::Complete { blob });
        }
    }

    /// A source does not have a chunk that it owed, for this reason.
    pub fn lacks(&mut self, now: Instant, source: Source, (blob, chunk): (BlobId, u32), fault: SourceFault) {
        let Some(link) = self.links.get_mut(&source) else { return };
        (link.heard, link.breaks) = (now, 0);
        let Some(owed) = link.pay(blob, chunk) else { return };
        self.reopen(&[owed]);
        if let Some(wanted) = self.blobs.get_mut(&blob) {
            wanted.drop_source(source, fault);
        }
    }

    /// A source cannot be reached, or its stream ended: what it owes will not come. `is_final`: another stream would end alike.
    pub fn broke(&mut self, now: Instant, source: Source, why: &str, is_final: bool) {
        let Some(link) = self.links.get_mut(&source) else { return };
        // Whoever reads the cloud has tried again for a minute by itself.
        let is_final = is_final || matches!(source, Source::Cloud(_)) && link.least.is_none();
        link.breaks = if is_final { BREAKS_MAX } else { link.breaks + 1 };
        link.rests_until = now + REST * 2u32.pow(link.breaks.min(8));
        link.lent = false;
        let owed: Vec<_> = link.owed.drain(..).collect();
        let is_given_up = link.breaks >= BREAKS_MAX;
        self.reopen(&owed);
        if is_given_up {
            for wanted in self.blobs.values_mut() {
                if wanted.sources.get(&source).is_some_and(|likelihood| wanted.priority.waits_for(*likelihood)) {
                    wanted.sources.retain(|other, _| matches!(other, Source::Peer(_)));
                }
                wanted.drop_source(source, SourceFault::Unreachable(why.to_owned()));
            }
        }
    }

    /// Lets others be asked for what a source owes.
    fn lend(&mut self, source: Source) {
        let Some(link) = self.links.get_mut(&source) else { return };
        link.lent = true;
        let owed: Vec<_> = link.owed.iter().copied().collect();
        self.reopen(&owed);
    }

    fn reopen(&mut self, owed: &[Owed]) {
        for Owed { blob, chunk, .. } in owed {
            if let Some(wanted) = self.blobs.get_mut(blob).filter(|wanted| wanted.missing.contains(chunk)) {
                wanted.open.insert(*chunk);
            }
        }
    }

    /// What is to be done now. To be called after every event, and a few times a second while anything is wanted.
    pub fn step(&mut self, now: Instant) -> Vec<Effect> {
        self.judge(now);
        // One chunk each in turn, so that all begin at once.
        loop {
            let mut sources: Vec<_> = self.links.keys().copied().filter(|source| self.may_ask(now, *source)).collect();
            let first = self.turn.checked_rem(sources.len()).unwrap_or(0);
            sources.rotate_left(first);
            let mut asked = false;
            for source in sources {
                let Some((blob, chunk)) = self.next_of(now, source) else { continue };
                self.ask(now, source, blob, chunk);
                self.turn = self.turn.wrapping_add(1);
                asked = true;
            }
            if !asked {
                break;
            }
        }
        self.fail_hopeless();
        std::mem::take(&mut self.effects)
    }

    /// Opens what late sources owe to others, and gives up those that have been silent for too long.
    fn judge(&mut self, now: Instant) {
        let late: Vec<_> = self.links.iter().filter(|(_, link)| link.is_late(now)).map(|(source, _)| *source).collect();
        for source in late {
            let silence_max = if matches!(source, Source::Cloud(_)) { CLOUD_SILENCE_MAX } else { SILENCE_MAX };
            if self.links[&source].silence(now) > silence_max {
                self.effects.push(Effect::HangUp { source });
                self.broke(now, source, &format!("no data received for {} s", silence_max.as_secs()), true);
            } else if !self.links[&source].lent {
                self.lend(source);
            }
        }
    }

    fn may_ask(&self, now: Instant, source: Source) -> bool {
        let link = &self.links[&source];
        let storing = |of: Option<Source>| {
            let of_it = |from: &Source| of.is_none_or(|source| source == *from);
            self.storing.values().filter(|(from, _)| of_it(from)).map(|(_, bytes)| bytes).sum::<u64>()
        };
        let owed: u64 = self.links.values().filter(|link| !link.is_late(now)).map(Link::owed_bytes).sum();
        now >= link.rests_until
            && !link.is_late(now)
            && link.owed_bytes() + storing(Some(source)) < link.window_bytes()
            && owed + storing(None) < BYTES_MAX
    }

    /// How early a source is asked for a blob.
    fn rank(&self, now: Instant, source: Source, likelihood: Likelihood) -> Rank {
        match likelihood {
            _ if self.links[&source].is_distrusted(now) => Rank::Distrusted,
            Likelihood::Serves | Likelihood::Complete => Rank::Holder,
            Likelihood::Derives => Rank::Maker,
            Likelihood::Unknown => Rank::Member,
            Likelihood::Cloud => Rank::Cloud,
        }
    }

    /// Whether no better source of the blob can be asked instead of this one.
    fn is_first_choice(&self, now: Instant, source: Source, wanted: &Wanted) -> bool {
        let Some(likelihood) = wanted.sources.get(&source) else { return false };
        let own = self.rank(now, source, *likelihood);
        let better = |(other, likelihood): (&Source, &Likelihood)| {
            let (link, rank) = (&self.links[other], self.rank(now, *other, *likelihood));
            // A late holder is replaced by another peer, but not by the cloud: it is probably just busy.
            let is_awaited = own == Rank::Cloud
                && rank <= Rank::Maker
                && (wanted.priority != Priority::Unserved || link.silence(now) < CLOUD_AFTER);
            rank < own && (is_awaited || !link.is_late(now))
        };
        !wanted.sources.iter().any(better)
    }

    /// The chunk to ask of a source: of the most urgent blob, then of the rarest, then in the order of the file.
    fn next_of(&self, now: Instant, source: Source) -> Option<(BlobId, u32)> {
        let link = &self.links[&source];
        let holders = |wanted: &Wanted| {
            wanted
                .sources
                .values()
                .filter(|likelihood| !matches!(likelihood, Likelihood::Unknown | Likelihood::Cloud))
                .count()
        };
        let open = self.blobs.iter().filter_map(|(&blob, wanted)| {
            let chunk = wanted.open.iter().copied().find(|chunk| !link.owes(blob, *chunk))?;
            self.is_first_choice(now, source, wanted)
                .then(|| ((wanted.priority, holders(wanted), wanted.order), (blob, chunk)))
        });
        open.min().map(|(_, next)| next).or_else(|| self.duplicate_of(now, source))
    }

    /// At the end: a chunk that somebody else owes, if this source would be much faster.
    fn duplicate_of(&self, now: Instant, source: Source) -> Option<(BlobId, u32)> {
        let link = &self.links[&source];
        if !link.owed.is_empty() {
            return None;
        }
        let own = link.expected(0)?;
        let mut slowest = None;
        for (other, owing) in self.links.iter().filter(|(other, _)| **other != source) {
            let mut ahead = 0;
            for owed in &owing.owed {
                // Who has been silent for a while will be for as long again.
                let (expected, silence) = (owing.expected(ahead).unwrap_or_default(), owing.silence(now));
                let remaining = expected.saturating_sub(silence).max(silence);
                ahead += owed.bytes;
                let Some(wanted) = self.blobs.get(&owed.blob).filter(|wanted| wanted.missing.contains(&owed.chunk))
                else {
                    continue;
                };
                let is_single = || {
                    let mut links = self.links.iter().filter(|(third, _)| *third != other);
                    !links.any(|(_, link)| link.owes(owed.blob, owed.chunk))
                };
                if remaining > DUPLICATE_GAIN.max(2 * own)
                    && slowest.is_none_or(|(longest, _)| longest < remaining)
                    && self.is_first_choice(now, source, wanted)
                    && is_single()
                {
                    slowest = Some((remaining, (owed.blob, owed.chunk)));
                }
            }
        }
        slowest.map(|(_, chunk)| chunk)
    }

    fn ask(&mut self, now: Instant, source: Source, blob: BlobId, chunk: u32) {
        let (Some(wanted), Some(link)) = (self.blobs.get_mut(&blob), self.links.get_mut(&source)) else { return };
        wanted.open.remove(&chunk);
        link.owed.push_back(Owed { blob, chunk, bytes: wanted.chunk_bytes(chunk), asked: now });
        self.effects.push(Effect::Ask { source, blob, chunk });
    }

    /// Ends what nobody is left to ask for.
    fn fail_hopeless(&mut self) {
        let is_hopeless = |blob: BlobId, wanted: &Wanted| {
            wanted.sources.is_empty() && !wanted.missing.is_empty() && !self.is_storing(blob)
        };
        let hopeless = self.blobs.iter().filter(|(blob, wanted)| is_hopeless(**blob, wanted));
        let failed: Vec<_> = hopeless.map(|(blob, _)| *blob).collect();
        for blob in failed {
            let tried = self.blobs.remove(&blob).map(|wanted| wanted.tried).unwrap_or_default();
            self.effects.push(Effect::Fail { blob, tried });
        }
    }
}

#[cfg(test)]
mod tests;
