use std::assert_matches;

use coel_gossip::PeerId;

use super::super::sources::Place;
use super::*;

const CHUNK: u64 = CHUNK_BYTES as u64;
const MS: Duration = Duration::from_millis(1);
/// 100 Mbit/s.
const LAN: f64 = 12.5e6;

/// The behaviour of a simulated source.
#[derive(Debug, Clone)]
struct Peer {
    bytes_per_s: f64,
    round_trip: Duration,
    /// The interval during which it is suspended.
    stopped: (Duration, Duration),
    /// The time at which it dies.
    killed: Option<Duration>,
    /// Index of the first corrupt chunk. All later ones are corrupt too.
    corrupt_from: Option<u32>,
    holds: bool,
}

impl Peer {
    fn at(bytes_per_s: f64) -> Self {
        let never = (Duration::MAX, Duration::MAX);
        Self { bytes_per_s, round_trip: MS, stopped: never, killed: None, corrupt_from: None, holds: true }
    }
}

/// A source's queued requests, each with its earliest send time, and the bytes already sent of the first reply.
type Asked = (VecDeque<(Duration, BlobId, u32)>, f64);

/// Simulates links and a disk in virtual time, in steps of 1 ms.
struct Simulation {
    schedule: Schedule,
    start: Instant,
    passed: Duration,
    peers: BTreeMap<Source, Peer>,
    asked: BTreeMap<Source, Asked>,
    disk_bytes_per_s: f64,
    disk: VecDeque<(BlobId, u32, bool)>,
    written: f64,
    stored: Vec<(BlobId, u32)>,
    wasted: usize,
    pending_max: u64,
    asks: BTreeMap<Source, usize>,
    distrusted: Vec<Source>,
    failed: Vec<(BlobId, Vec<(Source, SourceFault)>)>,
    complete: Vec<BlobId>,
}

fn blob(number: u8) -> BlobId {
    BlobId([number; 32])
}

impl Simulation {
    fn new(peers: &[Peer]) -> Self {
        let peers: BTreeMap<_, _> = peers.iter().map(|peer| (Source::Peer(PeerId::random()), peer.clone())).collect();
        Self {
            schedule: Schedule::default(),
            start: Instant::now(),
            passed: Duration::ZERO,
            asked: peers.keys().map(|source| (*source, Default::default())).collect(),
            peers,
            disk_bytes_per_s: 1e9,
            disk: VecDeque::new(),
            written: 0.0,
            stored: Vec::new(),
            wasted: 0,
            pending_max: 0,
            asks: BTreeMap::new(),
            distrusted: Vec::new(),
            failed: Vec::new(),
            complete: Vec::new(),
        }
    }

    fn now(&self) -> Instant {
        self.start + self.passed
    }

    /// Finds the source whose peer matches the predicate.
    fn source(&self, wanted: impl Fn(&Peer) -> bool) -> Source {
        *self.peers.iter().find(|(_, peer)| wanted(peer)).unwrap().0
    }

    fn want(&mut self, number: u8, chunks: u32) {
        let sources = self.peers.keys().map(|source| (*source, Likelihood::Serves)).collect();
        self.want_of(number, chunks, sources, Priority::Placed);
    }

    fn want_of(&mut self, number: u8, chunks: u32, sources: Vec<(Source, Likelihood)>, priority: Priority) {
        let missing = (0..chunks).filter(|chunk| !self.stored.contains(&(blob(number), *chunk))).collect();
        let want = Want { bytes: u64::from(chunks) * CHUNK, missing, sources, priority };
        self.schedule.want(self.now(), blob(number), want);
    }

    /// Advances by 1 ms.
    fn tick(&mut self) {
        self.passed += MS;
        let now = self.now();
        for (source, peer) in self.peers.clone() {
            if peer.killed.is_some_and(|at| self.passed >= at) {
                self.asked.get_mut(&source).unwrap().0.clear();
                if !self.schedule.links.get(&source).is_none_or(|link| link.in_flight.is_empty()) {
                    self.schedule.broke(now, source, "killed", false);
                }
                continue;
            }
            if (peer.stopped.0..peer.stopped.1).contains(&self.passed) {
                continue;
            }
            self.send(source, &peer);
        }
        self.written = if self.disk.is_empty() { 0.0 } else { self.written + self.disk_bytes_per_s / 1e3 };
        while self.written >= CHUNK as f64
            && let Some((blob, chunk, right)) = self.disk.pop_front()
        {
            self.written -= CHUNK as f64;
            if right {
                self.schedule.stored(blob, chunk);
                self.stored.push((blob, chunk));
            } else if let Some((liar, true)) = self.schedule.lied(now, blob, chunk, "chunk".into()) {
                self.distrusted.push(liar);
            }
        }
        for effect in self.schedule.step(now) {
            match effect {
                Effect::Ask { source, blob, chunk } => {
                    *self.asks.entry(source).or_default() += 1;
                    let ready = self.passed + self.peers[&source].round_trip;
                    self.asked.get_mut(&source).unwrap().0.push_back((ready, blob, chunk));
                }
                Effect::HangUp { source } => *self.asked.get_mut(&source).unwrap() = Default::default(),
                Effect::Complete { blob } => self.complete.push(blob),
                Effect::Fail { blob, tried } => self.failed.push((blob, tried)),
            }
        }
        let in_flight: u64 = self.schedule.links.values().map(Link::in_flight_bytes).sum();
        self.pending_max = self.pending_max.max(in_flight + self.disk.len() as u64 * CHUNK);
    }

    /// Delivers 1 ms worth of a source's data.
    fn send(&mut self, source: Source, peer: &Peer) {
        let (queue, sent) = self.asked.get_mut(&source).unwrap();
        *sent += peer.bytes_per_s / 1e3;
        while let Some((ready, blob, chunk)) = queue.front().copied() {
            if ready > self.passed {
                *sent = 0.0;
                return;
            }
            if peer.holds && *sent < CHUNK as f64 {
                return;
            }
            queue.pop_front();
            let now = self.start + self.passed;
            if !peer.holds {
                self.schedule.lacks(now, source, (blob, chunk), SourceFault::NotHeld);
                continue;
            }
            *sent -= CHUNK as f64;
            let right = peer.corrupt_from.is_none_or(|from| chunk < from);
            match self.schedule.arrived(now, source, blob, chunk) {
                true => self.disk.push_back((blob, chunk, right)),
                false => self.wasted += 1,
            }
        }
        *sent = 0.0;
    }

    /// Runs until the schedule is idle, and returns the elapsed seconds.
    #[track_caller]
    fn run(&mut self) -> f64 {
        let before = self.passed;
        while !self.schedule.is_idle() {
            self.tick();
            assert!(self.passed < Duration::from_secs(2000), "the download never ends: {:#?}", self.schedule);
        }
        self.tick();
        let mut stored = self.stored.clone();
        stored.sort_unstable();
        stored.dedup();
        assert_eq!(stored.len(), self.stored.len(), "written twice");
        (self.passed - before).as_secs_f64()
    }

    /// Fetches one blob of `chunks` chunks; returns the seconds.
    #[track_caller]
    fn fetch(&mut self, chunks: u32) -> f64 {
        self.want(1, chunks);
        let took = self.run();
        assert_eq!((self.stored.len(), &self.complete[..]), (chunks as usize, &[blob(1)][..]), "{:?}", self.failed);
        took
    }
}

#[test]
fn one_source_saturates_a_high_latency_link() {
    // 1 Gbit/s and 80 ms: the bandwidth-delay product is 10 MB.
    let mut far = Simulation::new(&[Peer { round_trip: 80 * MS, ..Peer::at(125e6) }]);
    let took = far.fetch(1000);
    let ideal = 1000.0 * CHUNK as f64 / 125e6;
    assert!(took < ideal * 1.08, "{took} s instead of {ideal} s");
    assert_eq!(far.wasted, 0);
}

#[test]
fn three_sources_give_the_sum_of_their_rates() {
    for rates in [[1.0, 1.0, 1.0], [4.0, 2.0, 1.0], [1.0, 1.0, 0.05]] {
        let mut three = Simulation::new(&rates.map(|share| Peer::at(LAN * share)));
        let took = three.fetch(300);
        let ideal = 300.0 * CHUNK as f64 / (LAN * rates.iter().sum::<f64>());
        assert!(took < ideal * 1.05, "{rates:?}: {took} s instead of {ideal} s");
        assert!(three.wasted <= 3, "{} chunks arrived twice", three.wasted);
    }
}

#[test]
fn a_slow_disk_applies_backpressure() {
    let mut slow = Simulation::new(&[Peer::at(1e9), Peer::at(1e9), Peer::at(1e9), Peer::at(1e9)]);
    slow.disk_bytes_per_s = 20e6;
    let took = slow.fetch(400);
    assert!(took < 400.0 * CHUNK as f64 / 20e6 * 1.02, "{took}");
    assert!(slow.pending_max <= BYTES_MAX + CHUNK, "{}", slow.pending_max);
    assert_eq!(slow.wasted, 0);
}

#[test]
fn a_silent_source_barely_delays_a_download() {
    let silent = Peer { stopped: (Duration::ZERO, Duration::MAX), ..Peer::at(LAN) };
    for bad in [silent, Peer::at(1.0)] {
        let mut three = Simulation::new(&[Peer::at(LAN), Peer::at(LAN), bad]);
        let took = three.fetch(300);
        let ideal = 300.0 * CHUNK as f64 / (2.0 * LAN);
        assert!(took < ideal * 1.05, "{took} s instead of {ideal} s");
    }
}

#[test]
fn a_trickling_source_is_treated_like_a_silent_one() {
    let mut two = Simulation::new(&[Peer::at(LAN), Peer::at(1.0)]);
    let took = two.fetch(100);
    let ideal = 100.0 * CHUNK as f64 / LAN;
    assert!(took < ideal * 1.05, "{took} s instead of {ideal} s");
    // As the only source it times out, because no chunk ever completes.
    let mut only = Simulation::new(&[Peer::at(1.0)]);
    only.want(1, 3);
    let took = only.run();
    assert_matches!(&only.failed[..], [(_, tried)] if matches!(tried[..], [(_, SourceFault::Unreachable(_))]));
    assert!(took < SILENCE_MAX.as_secs_f64() + 1.0, "{took}");
}

#[test]
fn a_stalled_source_barely_delays_a_download() {
    let stalls = Peer { stopped: (2000 * MS, Duration::MAX), ..Peer::at(LAN) };
    let mut three = Simulation::new(&[Peer::at(LAN), Peer::at(LAN), stalls]);
    let took = three.fetch(300);
    let ideal = (300.0 * CHUNK as f64 - 3.0 * LAN * 2.0) / (2.0 * LAN) + 2.0;
    assert!(took < ideal * 1.08, "{took} s instead of {ideal} s");
}

#[test]
fn a_killed_source_is_replaced_by_the_other() {
    let dies = Peer { killed: Some(1000 * MS), ..Peer::at(LAN) };
    let mut two = Simulation::new(&[Peer::at(LAN), dies]);
    let took = two.fetch(100);
    let ideal = 100.0 * CHUNK as f64 / LAN - 1.0;
    assert!(took < ideal * 1.05, "{took} s instead of {ideal} s");
    assert_eq!(two.wasted, 0);
}

#[test]
fn a_download_survives_a_40_s_suspension_of_its_only_source() {
    let stops = Peer { stopped: (Duration::from_secs(2), Duration::from_secs(42)), ..Peer::at(LAN) };
    let mut only = Simulation::new(&[stops]);
    let took = only.fetch(100);
    let ideal = 100.0 * CHUNK as f64 / LAN + 40.0;
    assert!(took < ideal * 1.02, "{took} s instead of {ideal} s");
    assert_eq!(only.asks.values().sum::<usize>(), 100, "no chunk is requested twice");
}

#[test]
fn a_silent_sole_source_times_out_with_a_reason() {
    let mut only = Simulation::new(&[Peer { stopped: (Duration::ZERO, Duration::MAX), ..Peer::at(LAN) }]);
    only.want(1, 3);
    let took = only.run();
    let [(_, tried)] = &only.failed[..] else { panic!("{:?}", only.failed) };
    assert!(
        matches!(&tried[..], [(_, SourceFault::Unreachable(why))] if why.contains("no data received")),
        "{tried:?}"
    );
    assert!(took < SILENCE_MAX.as_secs_f64() + 1.0, "{took}");
}

#[test]
fn a_source_that_cannot_be_reached_is_given_up_after_a_few_tries() {
    let mut only = Simulation::new(&[Peer { killed: Some(Duration::ZERO), ..Peer::at(LAN) }]);
    only.want(1, 3);
    only.run();
    let fault = SourceFault::Unreachable("killed".into());
    assert_eq!(only.failed[0].1, [(only.source(|_| true), fault)]);
    // After it recovers, it is used again immediately.
    only.peers.values_mut().for_each(|peer| peer.killed = None);
    only.want(2, 3);
    only.run();
    assert_eq!(only.complete, [blob(2)]);
}

#[test]
fn a_corrupt_source_is_reported_once_and_avoided() {
    let lies = Peer { corrupt_from: Some(0), ..Peer::at(LAN * 1.01) };
    let mut three = Simulation::new(&[Peer::at(LAN), Peer::at(LAN), lies]);
    let took = three.fetch(300);
    let ideal = 300.0 * CHUNK as f64 / (2.0 * LAN);
    assert!(took < ideal * 1.05, "{took} s instead of {ideal} s");
    let liar = three.source(|peer| peer.corrupt_from.is_some());
    assert_eq!(three.distrusted, [liar]);
    let asked = three.asks[&liar];
    assert!(asked as u64 <= WINDOW_CHUNKS_MIN, "{asked}");
    three.want(2, 30);
    three.run();
    assert_eq!(three.asks[&liar], asked, "the source is not asked for other blobs either");
    three.passed += DISTRUST;
    three.want(3, 60);
    three.run();
    assert!(three.asks[&liar] > asked, "ten minutes later it is asked again");
}

#[test]
fn a_distrusted_sole_source_still_serves_other_blobs() {
    let mut only = Simulation::new(&[Peer { corrupt_from: Some(5), ..Peer::at(LAN) }]);
    only.want(1, 6);
    only.want(2, 5);
    only.run();
    assert_eq!((only.complete.len(), only.failed.len()), (1, 1));
    assert!(matches!(only.failed[0].1[..], [(_, SourceFault::Corrupt(_))]), "{:?}", only.failed);
    // The source is not asked for that blob again until it has had time to repair it.
    let asked = only.asks.clone();
    only.want(1, 6);
    only.run();
    assert_eq!((only.failed.len(), &only.asks), (2, &asked));
    only.passed += REPAIR_WAIT;
    only.peers.values_mut().for_each(|peer| peer.corrupt_from = None);
    only.want(1, 6);
    only.run();
    assert_eq!(only.complete, [blob(2), blob(1)]);
}

#[test]
fn sources_rank_holders_then_other_members_then_the_cloud() {
    let empty = Peer { holds: false, ..Peer::at(LAN) };
    let mut mesh = Simulation::new(&[Peer::at(LAN), empty]);
    let (holder, other) = (mesh.source(|peer| peer.holds), mesh.source(|peer| !peer.holds));
    let cloud = Source::Cloud(Place::ORIGIN);
    mesh.peers.insert(cloud, Peer::at(LAN));
    mesh.asked.insert(cloud, Default::default());
    let (has, may, costs) = (Likelihood::Serves, Likelihood::Unknown, Likelihood::Cloud);
    mesh.want_of(1, 20, vec![(holder, has), (other, may), (cloud, costs)], Priority::Placed);
    mesh.run();
    assert_eq!(mesh.asks, BTreeMap::from([(holder, 20)]));
    // With no known holder, the other member is tried before the cloud.
    mesh.want_of(2, 20, vec![(other, may), (cloud, costs)], Priority::Placed);
    mesh.run();
    assert_eq!((mesh.complete.len(), mesh.asks[&cloud]), (2, 20));
    mesh.want_of(3, 1, vec![(other, may)], Priority::Placed);
    mesh.run();
    assert_eq!(mesh.failed, [(blob(3), vec![(other, SourceFault::NotHeld)])]);
}

/// Fetches a blob that `holder` and the cloud have. Returns whether it arrived, and the chunks requested from the
/// cloud.
fn fetch_beside_cloud(holder: Peer, priority: Priority) -> (bool, usize) {
    let mut mesh = Simulation::new(&[holder]);
    let (holder, cloud) = (mesh.source(|_| true), Source::Cloud(Place::ORIGIN));
    mesh.peers.insert(cloud, Peer::at(10.0 * LAN));
    mesh.asked.insert(cloud, Default::default());
    mesh.want_of(1, 6, vec![(holder, Likelihood::Serves), (cloud, Likelihood::Cloud)], priority);
    mesh.run();
    (mesh.complete == [blob(1)], mesh.asks.get(&cloud).copied().unwrap_or(0))
}

#[test]
fn a_slow_or_stalled_holder_costs_no_cloud_bytes() {
    let stalled = Peer { stopped: (100 * MS, 20_000 * MS), ..Peer::at(LAN) };
    for priority in [Priority::Unserved, Priority::Placed, Priority::Finer] {
        assert_eq!(fetch_beside_cloud(Peer::at(LAN / 100.0), priority), (true, 0), "{priority:?}");
        assert_eq!(fetch_beside_cloud(stalled.clone(), priority), (true, 0), "{priority:?}");
    }
}

#[test]
fn the_cloud_replaces_a_failed_holder_except_for_an_upgrade() {
    let frozen = Peer { stopped: (Duration::ZERO, 60_000 * MS), ..Peer::at(LAN) };
    assert_eq!(fetch_beside_cloud(frozen.clone(), Priority::Unserved), (true, 6));
    assert_eq!(fetch_beside_cloud(frozen, Priority::Placed), (true, 0));
    let refusing = Peer { killed: Some(MS), ..Peer::at(LAN) };
    assert_eq!(fetch_beside_cloud(refusing.clone(), Priority::Placed), (true, 6));
    assert_eq!(fetch_beside_cloud(refusing, Priority::Finer), (false, 0));
}

#[test]
fn a_cloud_source_that_never_delivered_is_not_retried() {
    let (cloud, mut mesh) = (Source::Cloud(Place::ORIGIN), Simulation::new(&[]));
    mesh.peers.insert(cloud, Peer { killed: Some(MS), ..Peer::at(LAN) });
    mesh.asked.insert(cloud, Default::default());
    mesh.want_of(1, 1, vec![(cloud, Likelihood::Cloud)], Priority::Placed);
    assert!(mesh.run() < 0.1);
    assert_eq!(mesh.failed, [(blob(1), vec![(cloud, SourceFault::Unreachable("killed".into()))])]);
}

#[test]
fn blobs_are_fetched_by_priority_then_rarest_first() {
    let mut two = Simulation::new(&[Peer::at(LAN), Peer::at(LAN)]);
    let sources: Vec<_> = two.peers.keys().map(|source| (*source, Likelihood::Serves)).collect();
    two.want_of(1, 20, sources.clone(), Priority::Finer);
    two.want_of(2, 20, sources.clone(), Priority::Placed);
    two.want_of(3, 20, sources[..1].to_vec(), Priority::Placed);
    two.want_of(4, 20, sources, Priority::Unserved);
    two.run();
    assert_eq!(two.complete[0], blob(4));
    assert_eq!(two.complete[3], blob(1));
    let of = |number| two.stored.iter().position(|stored| *stored == (blob(number), 0)).unwrap();
    assert!(of(3) < of(1), "{:?}", two.stored);
}

#[test]
fn a_cancelled_blob_is_no_longer_requested() {
    let mut only = Simulation::new(&[Peer::at(LAN)]);
    only.want(1, 1000);
    (0..500).for_each(|_| only.tick());
    only.schedule.forget(blob(1));
    let asked = only.asks.clone();
    only.run();
    assert_eq!((only.asks.clone(), only.complete.len()), (asked, 0));
    // A blob with no missing chunks completes immediately.
    only.want(2, 0);
    only.run();
    assert_eq!(only.complete, [blob(2)]);
}

#[test]
fn a_cancelled_fetch_does_not_delay_the_next() {
    // Each chunk takes 10 s, and more are queued behind it.
    let mut only = Simulation::new(&[Peer::at(CHUNK as f64 / 10.0)]);
    only.want(1, 4);
    (0..3000).for_each(|_| only.tick());
    only.want(2, 1);
    only.schedule.forget(blob(1));
    assert!(only.run() < 10.1);
    only.want(3, 4);
    (0..3000).for_each(|_| only.tick());
    only.schedule.forget(blob(3));
    // Longer than the silence timeout.
    only.passed += 2 * SILENCE_MAX;
    only.want(4, 1);
    assert!(only.run() < 10.1);
    assert_eq!(only.complete, [blob(2), blob(4)], "{:?}", only.failed);
}

#[test]
fn a_background_download_queues_one_chunk_on_a_slow_link_and_a_full_window_on_a_fast_one() {
    for (chunk_ms, expected) in [(180, 1), (9, 8)] {
        let (mut schedule, start) = (Schedule { is_background: true, ..Schedule::default() }, Instant::now());
        let (source, blob, now) = (Source::Peer(PeerId::random()), BlobId([1; 32]), start + chunk_ms * MS);
        let (missing, sources) = (Vec::from_iter(0..32), vec![(source, Likelihood::Serves)]);
        schedule.want(start, blob, Want { bytes: 32 * CHUNK, missing, sources, priority: Priority::Finer });
        assert_eq!(schedule.step(start), [Effect::Ask { source, blob, chunk: 0 }]);
        assert!(schedule.arrived(now, source, blob, 0));
        schedule.stored(blob, 0);
        assert_eq!(schedule.step(now).len(), expected, "{chunk_ms} ms");
    }
}

#[test]
fn a_background_download_ignores_a_stale_throughput_estimate() {
    for (pause, expected) in [(MS, 8), (2 * RATE_LIFETIME, 1)] {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        let (source, loaded) = (Source::Peer(PeerId::random()), start + 9 * MS);
        let want = |chunks: u32, priority| {
            let (missing, sources) = (Vec::from_iter(0..chunks), vec![(source, Likelihood::Serves)]);
            Want { bytes: u64::from(chunks) * CHUNK, missing, sources, priority }
        };
        schedule.want(start, blob(1), want(1, Priority::Placed));
        schedule.step(start);
        assert!(schedule.arrived(loaded, source, blob(1), 0));
        schedule.stored(blob(1), 0);
        assert_eq!(schedule.step(loaded), [Effect::Complete { blob: blob(1) }]);

        schedule.is_background = true;
        schedule.want(loaded + pause, blob(2), want(32, Priority::Finer));
        assert_eq!(schedule.step(loaded + pause).len(), expected, "{pause:?}");
    }
}

/// A background download from `peers` sources, each of which took `chunk_ms` for its first chunk. Also returns the
/// current time.
fn background(peers: usize, chunk_ms: u32) -> (Schedule, Instant) {
    let (mut schedule, start) = (Schedule { is_background: true, ..Schedule::default() }, Instant::now());
    let sources = Vec::from_iter((0..peers).map(|_| (Source::Peer(PeerId::random()), Likelihood::Serves)));
    let (missing, now) = (Vec::from_iter(0..256), start + chunk_ms * MS);
    schedule.want(start, blob(1), Want { bytes: 256 * CHUNK, missing, sources, priority: Priority::Finer });
    for effect in schedule.step(start) {
        let Effect::Ask { source, blob, chunk } = effect else { panic!("{effect:?}") };
        assert!(schedule.arrived(now, source, blob, chunk));
        schedule.stored(blob, chunk);
    }
    (schedule, now)
}

fn set_paced(schedule: &mut Schedule, is_paced: bool) {
    schedule.paced = schedule.links.keys().copied().filter(|_| is_paced).collect();
}

#[test]
fn a_paced_source_does_not_hold_back_a_free_one() {
    let (mut schedule, now) = background(2, 2);
    let sources = Vec::from_iter(schedule.links.keys().copied());
    schedule.paced.insert(sources[0]);
    let effects = schedule.step(now);
    let asked_of = |wanted: Source| {
        effects.iter().filter(|effect| matches!(effect, Effect::Ask { source, .. } if *source == wanted)).count()
    };
    assert_eq!((asked_of(sources[0]), asked_of(sources[1])), (1, 8));
}

#[test]
fn pacing_cancels_a_whole_chunk_on_a_slow_link_but_only_once() {
    let (mut schedule, now) = background(1, 180);
    let asked = schedule.step(now);
    let [Effect::Ask { source, .. }] = asked[..] else { panic!("{asked:?}") };
    set_paced(&mut schedule, true);
    assert_eq!(schedule.step(now), [Effect::HangUp { source }, asked[0].clone()]);
    for is_paced in [false, true] {
        set_paced(&mut schedule, is_paced);
        assert!(schedule.step(now).is_empty());
    }
}

#[test]
fn pacing_lets_the_chunks_of_a_fast_link_arrive() {
    let (mut schedule, now) = background(1, 2);
    assert_eq!(schedule.step(now).len(), 8);
    set_paced(&mut schedule, true);
    assert!(schedule.step(now).is_empty());
}

#[test]
fn paced_sources_take_turns_and_only_a_stalled_one_is_replaced() {
    let (mut schedule, now) = background(40, 180);
    set_paced(&mut schedule, true);
    let asked = schedule.step(now);
    let [Effect::Ask { source: first, chunk: stalled, .. }] = asked[..] else { panic!("{asked:?}") };
    assert!(schedule.step(now + LATE_BOUNDS.1).is_empty());
    let asked = schedule.step(now + LATE_BOUNDS.1 + MS);
    assert_matches!(asked[..], [Effect::Ask { source, chunk, .. }] if source != first && chunk == stalled);
}
