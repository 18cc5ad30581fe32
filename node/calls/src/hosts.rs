//! A home's statistics on its hosts: compute speed, rows in flight and recent failures.
//!
//! [`HostTable`] is pure, with time as an argument. Gossip takes seconds to declare a dead node down, whereas this
//! table reacts to the first timeout. It never declares a node down: a failed host is *cooling down*, and ranks last.
//!
//! Work is counted in *rows*, which here means (row, expert) pairs.
//!
//! Invariants: a host's rows in flight are those passed to [`HostTable::sent`] and not yet to [`HostTable::settled`],
//! and the memory kept for a host is bounded, whatever it sends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_placement::WayReport;
use coel_store::NodeId;

use crate::auto::CallTimes;
use crate::class;
use crate::disks::Paging;
use crate::way::Way;

/// Weight of the newest sample in the exponential moving average.
const EWMA_WEIGHT: f64 = 0.1;
/// A call may take this many times its estimate, because hosts share their cores with other work.
const DEADLINE_FACTOR: f64 = 20.0;
/// Bounds on the deadline when another replica could take over. The lower one exceeds the scheduling delay of a busy
/// two-core machine, and the upper one is well below what a user would take for a hang.
const DEADLINE_MIN: Duration = Duration::from_millis(500);
const DEADLINE_MAX: Duration = Duration::from_secs(5);
/// The deadline when no other replica is left. It is long, because a slow reply is better than a failure.
const DEADLINE_LAST_REPLICA: Duration = Duration::from_secs(30);
/// A host may take this many times the estimate for its reads and for this home's other calls.
const BACKLOG_FACTOR: f64 = 4.0;
/// The most time allowed for that, because the host reports its own disk rate.
const BACKLOG_MAX: Duration = Duration::from_secs(600);
/// The time for which a failed host ranks last. Gossip detects a dead node within it.
const COOL_DOWN: Duration = Duration::from_secs(10);
/// The time for which a host is sent unquantized rows after asking for them. This is long enough for the log to record
/// the host's new precision, provided that there is a quorum.
const ROWS_WANTED_FOR: Duration = Duration::from_secs(10);
/// The age at which a speed measurement becomes stale, so that a slow host is tried again. This risks only one slow
/// call per period, and a host that was busy may now be the fastest.
const STALE_AFTER: Duration = Duration::from_secs(2);
/// The estimate above which a host is overloaded: half of the longest deadline, beyond which a call is likely to time
/// out.
const OVERLOADED_AFTER: Duration = DEADLINE_MAX.checked_div(2).expect("two is not zero");
/// The round trip assumed before a ping has been measured: that of a typical LAN.
const ROUND_TRIP_PRIOR: Duration = Duration::from_millis(1);
/// Seconds per row assumed before any host has been measured: reading a 17 MB expert from memory at 17 GB/s.
const ROW_SECONDS_PRIOR: f64 = 1e-3;
/// Seconds that a row and its sum take on an unmeasured link: 16 KB at 1 Gbit/s.
const ROW_LINK_SECONDS_PRIOR: f64 = 1.3e-4;
/// Hysteresis thresholds on a host's gossiped free compute (0 to 255): it becomes busy below the first, and idle above
/// the second. The first is above 50%, which is the CPU share left by one competing thread of equal priority.
pub const BUSY_BELOW: u8 = 140;
const IDLE_ABOVE: u8 = 178;
/// The maximum slowdown assumed for a host that other programs use: a low-priority thread gets a tenth of a contended
/// core.
const SLOWDOWN_MAX: f64 = 10.0;
/// A scheduler time slice. On a host that is slowed down n times, a call waits for n - 1 slices before it gets a core.
const TIME_SLICE: Duration = Duration::from_millis(3);
/// Maximum number of kernel classes stored per host. A host that computes on two devices at three precisions has at
/// most 63.
const CLASSES_MAX: usize = 64;

/// This home's statistics on one host.
#[derive(Debug, Clone, Default)]
struct HostRecord {
    rows_in_flight: usize,
    /// Moving average of the seconds per row, without the round trip. `None` before the first reply.
    row_s: Option<f64>,
    /// An upper bound on the round trip, derived from recent calls and kept only while it is below the ping time. The
    /// ping time may be too high, because pings are infrequent, and slow while a node starts.
    round_trip_max: Option<Duration>,
    failed_at: Option<Instant>,
    wanted_rows_at: Option<Instant>,
    way: Way,
    times: CallTimes,
    totals: CallTotals,
    answered_at: Option<Instant>,
    /// Whether the measurements are stale, because the host has not replied recently.
    is_stale: bool,
    classes: Vec<Arc<str>>,
    /// The fraction of the host's CPU that other programs leave free. `None` unless the host counts as busy.
    busy: Option<f64>,
}

/// Sums over all calls to one host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CallTotals {
    /// In both directions.
    pub on_link: Duration,
    pub at_host: Duration,
    pub failures: u64,
}

impl CallTotals {
    /// The sums over the calls since `earlier` was read.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        Self {
            on_link: self.on_link.saturating_sub(earlier.on_link),
            at_host: self.at_host.saturating_sub(earlier.at_host),
            failures: self.failures.saturating_sub(earlier.failures),
        }
    }
}

/// The timing of a successful call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Answered {
    /// Rows of the call.
    pub rows: usize,
    /// This home's rows that were already in flight at the host when the call was sent.
    pub rows_ahead: usize,
    /// The time from sending the call to receiving the reply.
    pub took: Duration,
    /// The smoothed ping round trip, if measured.
    pub round_trip: Option<Duration>,
}

/// The statistics of every host that a home has called.
#[derive(Debug, Default)]
pub struct HostTable {
    records: BTreeMap<NodeId, HostRecord>,
    ignores_timings: bool,
    pub(crate) paging: Paging,
}

impl HostTable {
    /// A table in which all hosts are equally fast and near, whatever is measured.
    pub(crate) fn ignoring_timings() -> Self {
        Self { ignores_timings: true, ..Self::default() }
    }

    /// Records that a call of `rows` rows was sent.
    pub(crate) fn sent(&mut self, node: NodeId, rows: usize) {
        self.records.entry(node).or_default().rows_in_flight += rows;
    }

    /// Records that a call of `rows` rows has succeeded, failed or been cancelled.
    pub(crate) fn settled(&mut self, node: NodeId, rows: usize) {
        if let Some(host) = self.records.get_mut(&node) {
            host.rows_in_flight = host.rows_in_flight.saturating_sub(rows);
        }
    }

    /// Records that the host asked for unquantized rows: some of its experts read floats, for example because its
    /// precision is higher than the log says.
    pub(crate) fn wanted_rows(&mut self, node: NodeId, now: Instant) {
        self.records.entry(node).or_default().wanted_rows_at = Some(now);
    }

    /// Whether the host has recently asked for unquantized rows.
    pub(crate) fn wants_rows(&self, node: NodeId, now: Instant) -> bool {
        let wanted = self.records.get(&node).and_then(|host| host.wanted_rows_at);
        wanted.is_some_and(|at| now.saturating_duration_since(at) < ROWS_WANTED_FOR)
    }

    /// Records a successful call. Its time beyond the round trip is divided among all of this home's rows that were in
    /// flight at the host, so that queueing does not make the host look slow.
    pub(crate) fn answered(&mut self, node: NodeId, answered: Answered) {
        let Answered { rows, rows_ahead, took, round_trip } = answered;
        let computing = took.saturating_sub(round_trip.unwrap_or_default());
        let row_s = computing.as_secs_f64() / (rows_ahead + rows).max(1) as f64;
        let host = self.records.entry(node).or_default();
        let mean = host.row_s.filter(|_| !host.is_stale);
        host.row_s = Some(mean.map_or(row_s, |mean| mean + EWMA_WEIGHT * (row_s - mean)));
        // One slow reply at most doubles the bound.
        let bound = match host.round_trip_max {
            Some(before) if !host.is_stale => took.min(2 * before),
            _ => took,
        };
        let bound = bound.max(ROUND_TRIP_PRIOR);
        let is_below_ping = round_trip.is_some_and(|ping| bound < ping);
        host.round_trip_max = is_below_ping.then_some(bound);
        host.failed_at = None;
    }

    /// Records a link sample. `bytes` counts both directions, and `took` excludes the ping round trip and the host's
    /// compute time.
    pub(crate) fn travelled(&mut self, node: NodeId, rows: usize, bytes: usize, took: Duration, now: Instant) {
        let host = self.records.entry(node).or_default();
        host.way.note(rows, bytes, took.as_secs_f64(), now);
        host.answered_at = Some(now);
        host.is_stale = false;
    }

    /// Adds a successful call to the host's totals. The host has reported `at_host` itself.
    pub(crate) fn count(&mut self, node: NodeId, took: Duration, at_host: Duration) {
        let totals = &mut self.records.entry(node).or_default().totals;
        totals.on_link += took.saturating_sub(at_host);
        totals.at_host += at_host.min(took);
    }

    pub(crate) fn totals(&self) -> BTreeMap<NodeId, CallTotals> {
        self.records.iter().map(|(&node, host)| (node, host.totals)).collect()
    }

    /// The host's latency model.
    pub fn times(&mut self, node: NodeId) -> &mut CallTimes {
        &mut self.records.entry(node).or_default().times
    }

    /// Whether the link to any host [is slow](CallTimes::is_slow).
    pub(crate) fn has_slow_link(&self) -> bool {
        self.records.values().any(|host| host.times.is_slow())
    }

    /// Marks the measurements of hosts without a recent reply as stale, so that a host that was once slow is tried
    /// again.
    pub(crate) fn age(&mut self, now: Instant) {
        let is_stale = |at: Instant| now.saturating_duration_since(at) > STALE_AFTER;
        for host in self.records.values_mut() {
            // A host with rows in flight is not stale: it has not replied because it is still computing.
            host.is_stale = host.rows_in_flight == 0 && host.answered_at.is_some_and(is_stale);
        }
    }

    /// Records the free compute (0 to 255) from the host's gossiped status.
    pub(crate) fn gossiped(&mut self, node: NodeId, compute: u8) {
        let host = self.records.entry(node).or_default();
        let is_busy = if host.busy.is_some() { compute <= IDLE_ABOVE } else { compute < BUSY_BELOW };
        host.busy = is_busy.then(|| f64::from(compute) / f64::from(u8::MAX));
    }

    /// The [estimate](Self::estimate) of a host that other programs keep busy, including the slowdown from their load.
    /// `None` if the host is not busy.
    pub(crate) fn estimate_if_busy(&self, node: NodeId, round_trip: Option<Duration>, rows: usize) -> Option<Duration> {
        let slowdown = self.records.get(&node)?.busy?.recip().min(SLOWDOWN_MAX);
        let round_trip = self.round_trip(node, round_trip);
        let row_s = self.row_s(node) * slowdown;
        Some(self.latency(node, round_trip, rows, row_s).saturating_add(TIME_SLICE.mul_f64(slowdown - 1.0)))
    }

    /// The latency of a one-row call to a host, with its gossiped load but without this home's own queue. Never zero.
    pub(crate) fn cost(&self, node: NodeId, round_trip: Option<Duration>) -> Duration {
        let share_if_busy = self.records.get(&node).and_then(|host| host.busy);
        let slowdown = share_if_busy.map_or(1.0, |share| share.recip().min(SLOWDOWN_MAX));
        let computing = Duration::from_secs_f64(self.row_s(node) * slowdown) + TIME_SLICE.mul_f64(slowdown - 1.0);
        (self.round_trip(node, round_trip).unwrap_or(ROUND_TRIP_PRIOR) + computing).max(Duration::from_micros(1))
    }

    /// Whether the replies of two hosts show that they compute with different kernels, and so with different rounding.
    pub(crate) fn have_different_kernels(&self, a: NodeId, b: NodeId) -> bool {
        let kernels = |node: NodeId| {
            let class = self.records.get(&node)?.classes.last()?;
            let (kernels, _precisions) = class.rsplit_once('/')?;
            Some(kernels)
        };
        kernels(a).zip(kernels(b)).is_some_and(|(a, b)| a != b)
    }

    /// The measured call overhead and bandwidth of the link to each host.
    pub(crate) fn ways(&self, now: Instant) -> BTreeMap<NodeId, WayReport> {
        self.records.iter().filter_map(|(&node, host)| Some((node, host.way.report(now)?))).collect()
    }

    /// Records a failed call, which starts the host's cooldown.
    pub(crate) fn failed(&mut self, node: NodeId, now: Instant) {
        let host = self.records.entry(node).or_default();
        host.failed_at = Some(now);
        host.totals.failures += 1;
    }

    /// This home's rows that the host has not answered yet.
    pub(crate) fn rows_in_flight(&self, node: NodeId) -> usize {
        self.records.get(&node).map_or(0, |host| host.rows_in_flight)
    }

    /// Whether the host has failed recently, so that others are preferred.
    pub(crate) fn is_cooling_down(&self, node: NodeId, now: Instant) -> bool {
        let failed_at = self.records.get(&node).and_then(|host| host.failed_at);
        failed_at.is_some_and(|at| now.saturating_duration_since(at) < COOL_DOWN)
    }

    /// The expected latency of a call of `rows` rows sent now: a round trip, plus these rows and those in flight at the
    /// measured speed. An unmeasured host is assumed to have the mean speed of the others.
    pub(crate) fn estimate(&self, node: NodeId, round_trip: Option<Duration>, rows: usize) -> Duration {
        self.latency(node, self.round_trip(node, round_trip), rows, self.row_s(node))
    }

    /// The delay of calling a host for `rows` rows that the home could compute. `None` if the host is busy.
    pub(crate) fn detour(&self, node: NodeId, round_trip: Option<Duration>, rows: usize) -> Option<Duration> {
        let host = self.records.get(&node);
        if host.is_some_and(|host| host.busy.is_some()) {
            return None;
        }
        let row_s = host.filter(|host| !host.is_stale && !self.ignores_timings).and_then(|host| host.row_s);
        Some(self.latency(node, self.round_trip(node, round_trip), rows, row_s.unwrap_or(ROW_LINK_SECONDS_PRIOR)))
    }

    /// The ping round trip, unless recent calls were faster.
    fn round_trip(&self, node: NodeId, ping: Option<Duration>) -> Option<Duration> {
        if self.ignores_timings {
            return None;
        }
        let ping = ping?;
        let bound = self.records.get(&node).filter(|host| !host.is_stale).and_then(|host| host.round_trip_max);
        Some(bound.map_or(ping, |bound| ping.min(bound)))
    }

    fn latency(&self, node: NodeId, round_trip: Option<Duration>, rows: usize, row_s: f64) -> Duration {
        let queued = self.rows_in_flight(node) + rows;
        let computing = Duration::try_from_secs_f64(queued as f64 * row_s).unwrap_or(Duration::MAX);
        round_trip.unwrap_or(ROUND_TRIP_PRIOR).saturating_add(computing)
    }

    /// Whether a host with this [estimate](Self::estimate) is overloaded, in which case a healthy host of lower
    /// precision is preferred. A host with no rows in flight is never overloaded, however slow its last reply was, so
    /// that another call can measure it again.
    pub(crate) fn is_overloaded(&self, node: NodeId, estimate: Duration) -> bool {
        self.rows_in_flight(node) > 0 && estimate > OVERLOADED_AFTER
    }

    /// The timeout for a call of `rows` rows sent now. `has_spares` says whether other replicas could compute them all.
    pub(crate) fn deadline(
        &self,
        node: NodeId,
        round_trip: Option<Duration>,
        rows: usize,
        has_spares: bool,
    ) -> Duration {
        if !has_spares || self.ignores_timings {
            return DEADLINE_LAST_REPLICA;
        }
        // Uses the host's own speed even if it is stale, so that a slow host does not time out.
        let Some(row_s) = self.records.get(&node).and_then(|host| host.row_s) else { return DEADLINE_MAX };
        let estimate = self.latency(node, round_trip, rows, row_s);
        let allowed = Duration::try_from_secs_f64(DEADLINE_FACTOR * estimate.as_secs_f64()).unwrap_or(DEADLINE_MAX);
        DEADLINE_MIN.saturating_add(allowed).min(DEADLINE_MAX)
    }

    /// The least timeout that allows for the host's reads and for this home's other rows there. The call is one of
    /// `calls` that start together. They share the link and the reads, so the first may end as late as the last.
    pub(crate) fn backlog_deadline(&self, node: NodeId, rows: usize, calls: usize) -> Duration {
        let other_rows = self.rows_in_flight(node).max(rows * calls.saturating_sub(1));
        let row_s = self.records.get(&node).and_then(|host| host.row_s).unwrap_or(ROW_SECONDS_PRIOR);
        // A host reads each expert of the layer once, and reads ahead for the next layer.
        let reads = (rows + other_rows).min(2 * self.paging.layer_experts);
        let read_s = self.paging.reads.get(&node).map_or(0.0, Duration::as_secs_f64);
        let backlog_s = other_rows as f64 * row_s + reads as f64 * read_s;
        DEADLINE_MIN + Duration::from_secs_f64((BACKLOG_FACTOR * backlog_s).min(BACKLOG_MAX.as_secs_f64()))
    }

    /// Interns a kernel class that the host reported. At most 64 are stored per host. For any further one, the result
    /// names only its precisions.
    pub(crate) fn intern_class(&mut self, node: NodeId, class: &str) -> Arc<str> {
        let classes = &mut self.records.entry(node).or_default().classes;
        if let Some(known) = classes.iter().find(|known| ***known == *class) {
            return known.clone();
        }
        if classes.len() == CLASSES_MAX {
            return class::unlisted(class).into();
        }
        let class: Arc<str> = class.into();
        classes.push(class.clone());
        class
    }

    /// The host's seconds per row: its own measurement, or else the mean of the other hosts, or else the prior.
    fn row_s(&self, node: NodeId) -> f64 {
        let measured = |host: &HostRecord| host.row_s.filter(|_| !host.is_stale && !self.ignores_timings);
        if let Some(row_s) = self.records.get(&node).and_then(measured) {
            return row_s;
        }
        let mut count = 0;
        let mut sum = 0.0;
        for row_s in self.records.values().filter_map(measured) {
            count += 1;
            sum += row_s;
        }
        if count == 0 { ROW_SECONDS_PRIOR } else { sum / f64::from(count) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: NodeId = NodeId(2);
    const OTHER: NodeId = NodeId(3);
    const NO_DISTANCE: Option<Duration> = Some(Duration::ZERO);

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn answer(hosts: &mut HostTable, node: NodeId, rows: usize, took_ms: u64) {
        hosts.answered(node, Answered { rows, rows_ahead: 0, took: ms(took_ms), round_trip: NO_DISTANCE });
    }

    #[test]
    fn deadlines_follow_the_estimate_within_their_bounds() {
        let mut hosts = HostTable::default();
        let deadline = |hosts: &HostTable, rows, spare| hosts.deadline(HOST, NO_DISTANCE, rows, spare);
        assert_eq!(deadline(&hosts, 4, true), DEADLINE_MAX, "nothing is known yet");
        answer(&mut hosts, HOST, 4, 4);
        assert_eq!(deadline(&hosts, 4, true), DEADLINE_MIN + ms(80));
        assert_eq!(deadline(&hosts, 1000, true), DEADLINE_MAX);
        assert_eq!(deadline(&hosts, 4, false), DEADLINE_LAST_REPLICA, "no other replica is left");
        assert_eq!(hosts.deadline(HOST, Some(ms(10)), 4, true), DEADLINE_MIN + ms(280), "the round trip counts");
        answer(&mut hosts, HOST, 4, 44);
        assert_eq!(deadline(&hosts, 4, true), DEADLINE_MIN + ms(160));
        hosts.sent(HOST, 4);
        assert_eq!(deadline(&hosts, 4, true), DEADLINE_MIN + ms(320), "queued rows count");
    }

    #[test]
    fn deadlines_allow_for_the_other_calls_and_the_reads() {
        let mut hosts = HostTable::default();
        answer(&mut hosts, HOST, 4, 8);
        assert_eq!(hosts.backlog_deadline(HOST, 1000, 1), DEADLINE_MIN);
        assert_eq!(hosts.backlog_deadline(HOST, 1000, 16).as_secs(), 4 * 30, "the first call of a chunk");
        hosts.sent(HOST, 16_000);
        assert_eq!(hosts.backlog_deadline(HOST, 4, 1).as_secs(), 4 * 32, "decode behind a chunk");
        hosts.settled(HOST, 16_000);
        hosts.paging = Paging { reads: [(HOST, ms(250))].into(), layer_experts: 64, ..Paging::default() };
        assert_eq!(hosts.backlog_deadline(HOST, 4, 1).as_secs(), 4);
        assert_eq!(hosts.backlog_deadline(HOST, 1000, 1).as_secs(), 4 * 32, "two layers of reads");
        hosts.paging.reads.insert(HOST, Duration::MAX);
        assert_eq!(hosts.backlog_deadline(HOST, 4, 1), DEADLINE_MIN + BACKLOG_MAX);
    }

    #[test]
    fn a_failed_host_cools_down_until_it_answers_or_time_passes() {
        let (mut hosts, start) = (HostTable::default(), Instant::now());
        assert!(!hosts.is_cooling_down(HOST, start));
        hosts.failed(HOST, start);
        assert!(hosts.is_cooling_down(HOST, start + COOL_DOWN / 2));
        assert!(!hosts.is_cooling_down(HOST, start + COOL_DOWN));
        answer(&mut hosts, HOST, 1, 1);
        assert!(!hosts.is_cooling_down(HOST, start));
    }

    #[test]
    fn rows_in_flight_are_counted() {
        let mut hosts = HostTable::default();
        hosts.sent(HOST, 3);
        hosts.sent(HOST, 4);
        hosts.settled(HOST, 3);
        assert_eq!((hosts.rows_in_flight(HOST), hosts.rows_in_flight(OTHER)), (4, 0));
        hosts.settled(HOST, 4);
        hosts.settled(HOST, 4);
        assert_eq!(hosts.rows_in_flight(HOST), 0);
    }

    #[test]
    fn the_estimate_includes_round_trip_queue_and_new_rows() {
        let mut hosts = HostTable::default();
        answer(&mut hosts, HOST, 4, 8);
        assert_eq!(hosts.estimate(HOST, Some(ms(5)), 3), ms(5 + 3 * 2));
        hosts.sent(HOST, 10);
        assert_eq!(hosts.estimate(HOST, Some(ms(5)), 3), ms(5 + 13 * 2));
    }

    #[test]
    fn cost_includes_gossiped_load_but_not_the_queue() {
        let mut hosts = HostTable::default();
        answer(&mut hosts, HOST, 4, 8);
        hosts.sent(HOST, 10);
        assert_eq!(hosts.cost(HOST, Some(ms(5))), ms(5 + 2));
        hosts.gossiped(HOST, 0);
        assert_eq!(hosts.cost(HOST, Some(ms(5))), ms(5 + 10 * 2 + 9 * 3));
    }

    #[test]
    fn rows_in_flight_raise_the_estimate_of_an_unmeasured_host() {
        let mut hosts = HostTable::default();
        let idle = hosts.estimate(HOST, None, 2);
        assert_eq!(idle, ROUND_TRIP_PRIOR + Duration::from_secs_f64(2.0 * ROW_SECONDS_PRIOR));
        hosts.sent(HOST, 100);
        assert!(hosts.estimate(HOST, None, 2) > hosts.estimate(OTHER, None, 2));
    }

    #[test]
    fn an_unmeasured_host_counts_as_the_mean_of_the_measured_ones() {
        let mut hosts = HostTable::default();
        answer(&mut hosts, OTHER, 1, 2);
        answer(&mut hosts, NodeId(4), 1, 4);
        assert_eq!(hosts.estimate(HOST, NO_DISTANCE, 2), ms(6));
    }

    #[test]
    fn a_host_that_was_slow_long_ago_is_tried_again() {
        let (mut hosts, start) = (HostTable::default(), Instant::now());
        answer(&mut hosts, OTHER, 1, 2);
        answer(&mut hosts, HOST, 1, 50);
        hosts.travelled(HOST, 1, 1, Duration::ZERO, start);
        hosts.age(start + STALE_AFTER);
        assert_eq!(hosts.estimate(HOST, NO_DISTANCE, 1), ms(50));
        hosts.age(start + STALE_AFTER + ms(1));
        assert_eq!(hosts.estimate(HOST, NO_DISTANCE, 1), ms(2), "as fast as the others");
        assert_eq!(
            hosts.deadline(HOST, NO_DISTANCE, 1, true),
            DEADLINE_MIN + 20 * ms(50),
            "a slow host gets a longer deadline"
        );
        hosts.sent(HOST, 1);
        hosts.age(start + 2 * STALE_AFTER);
        assert_eq!(hosts.estimate(HOST, NO_DISTANCE, 1), ms(100), "it computes");
        hosts.settled(HOST, 1);
        hosts.age(start + 2 * STALE_AFTER);
        answer(&mut hosts, HOST, 1, 4);
        hosts.travelled(HOST, 1, 1, Duration::ZERO, start + STALE_AFTER);
        assert_eq!(hosts.estimate(HOST, NO_DISTANCE, 1), ms(4), "and measured anew");
    }

    #[test]
    fn neither_the_round_trip_nor_the_rows_ahead_make_a_host_look_slow() {
        let mut hosts = HostTable::default();
        hosts.answered(HOST, Answered { rows: 2, rows_ahead: 8, took: ms(30), round_trip: Some(ms(10)) });
        assert_eq!(hosts.estimate(HOST, NO_DISTANCE, 1), ms(2));
        let instant = Answered { rows: 1, rows_ahead: 0, took: ms(1), round_trip: Some(ms(50)) };
        hosts.answered(OTHER, instant);
        assert_eq!(
            hosts.estimate(OTHER, NO_DISTANCE, 1000),
            Duration::ZERO,
            "a reply faster than a ping costs nothing"
        );
    }

    #[test]
    fn overload_begins_at_half_the_longest_deadline() {
        let (mut hosts, node) = (HostTable::default(), NodeId(1));
        assert!(!hosts.is_overloaded(node, DEADLINE_MAX), "it owes nothing");
        hosts.sent(node, 1);
        assert!(!hosts.is_overloaded(node, DEADLINE_MAX / 2));
        assert!(hosts.is_overloaded(node, DEADLINE_MAX / 2 + ms(1)));
    }

    #[test]
    fn interned_classes_are_bounded_per_host() {
        let mut hosts = HostTable::default();
        let first = hosts.intern_class(HOST, "cpu-avx2/exact");
        assert!(Arc::ptr_eq(&first, &hosts.intern_class(HOST, "cpu-avx2/exact")), "kept once");
        for number in 0..1000 {
            hosts.intern_class(HOST, &format!("class {number}/q4"));
        }
        assert_eq!(hosts.records[&HOST].classes.len(), CLASSES_MAX);
        assert_eq!(&*hosts.intern_class(HOST, "class 999/q4"), "unlisted/q4");
        assert_eq!(hosts.intern_class(HOST, "cpu-avx2/exact"), first, "classes that were already interned are kept");
        assert_eq!(&*hosts.intern_class(OTHER, "class 999/q4"), "class 999/q4", "the limit is per host");
    }
}
