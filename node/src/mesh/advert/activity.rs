//! Tracks a node's activity for one model, and decides when a change must be advertised. No I/O.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use coel_placement::OffloadSpeeds;
use coel_placement::models::Demand;
use coel_placement::models::contexts::RecentContexts;
use serde::{Deserialize, Serialize};

use super::measured::RecentReplies;

/// Delay before a model is advertised as idle, which lets a waiting model evict it. The client may be about to send
/// another request.
const IDLE_AFTER: Duration = Duration::from_millis(100);
/// Minimum interval between adverts that only update download progress.
pub(super) const PROGRESS_GAP: Duration = Duration::from_secs(1);
/// Minimum interval between adverts that only update request counts.
const COUNTS_GAP: Duration = Duration::from_secs(5);
/// A request after an idle period this long is advertised at once.
const IDLE_PERIOD: Duration = Duration::from_secs(2);
/// The time constant of the exponentially decaying request count. At 60 s, that count is a rate per minute.
const RATE_WINDOW: Duration = Duration::from_secs(60);

/// A node's progress in loading its assigned weights.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Progress {
    pub bytes_assigned: u64,
    pub bytes_held: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Why it cannot load the higher rungs of a ladder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stall: Option<String>,
    /// Whether it is reloading the model after leaving a GPU.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_changing_device: bool,
}

/// The inputs to this node's [`Demand`] for a model. They change only on events, never with time alone.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Activity {
    pub progress: Progress,
    /// Number of training runs that hold the model.
    pub keepers: u32,
    pub scratch_bytes: u64,
    /// Disk quota that the model always keeps, and the additional quota that it uses while loaded.
    pub disk_bytes: (u64, u64),
    /// The file system space that the model may use, if limited, and the extra space if the other models were unloaded.
    pub space_bytes: (Option<u64>, u64),
    pub contexts: RecentContexts,
    pub replies: RecentReplies,
    /// The speeds of the first device, if it is a GPU with CPU offload.
    pub offload: Option<OffloadSpeeds>,
    waiting: u32,
    running: u32,
    is_ready: bool,
    waiting_since: Option<Instant>,
    /// When the number of running requests last changed, and the requests per minute at that time.
    used: Option<(Instant, f64)>,
}

impl Activity {
    /// Records the present counts, and returns whether they changed.
    pub fn set_requests(&mut self, waiting: u32, running: u32, is_ready: bool, now: Instant) -> bool {
        let has_changed = (self.waiting, self.running, self.is_ready) != (waiting, running, is_ready);
        if running != self.running {
            let started = running.saturating_sub(self.running);
            self.used = Some((now, self.per_minute(now) + f64::from(started)));
        }
        self.waiting_since = (waiting > 0).then(|| self.waiting_since.unwrap_or(now));
        self.waiting = waiting;
        self.running = running;
        self.is_ready = is_ready;
        has_changed
    }

    fn per_minute(&self, now: Instant) -> f64 {
        let Some((at, rate)) = self.used else { return 0.0 };
        let windows = now.saturating_duration_since(at).div_duration_f64(RATE_WINDOW);
        rate / windows.exp()
    }

    /// The demand at `now`. `load` is the number of the model load that the node hosts.
    pub fn demand(&self, load: Option<u64>, now: Instant) -> Demand {
        let ms_since = |at: Instant| now.saturating_duration_since(at).as_millis() as u64;
        let (disk_kept_bytes, disk_used_bytes) = self.disk_bytes;
        let (space_bytes, space_taken_bytes) = self.space_bytes;
        Demand {
            waiting: self.waiting,
            waited_ms: self.waiting_since.map_or(0, ms_since),
            running: self.running,
            per_minute: self.per_minute(now).round() as u32,
            idle_ms: self.used.map(|(at, _)| if self.running > 0 { 0 } else { ms_since(at) }),
            ready: load.filter(|_| self.is_ready),
            kept: self.keepers > 0,
            scratch_bytes: self.scratch_bytes,
            disk_kept_bytes,
            disk_used_bytes,
            space_bytes,
            space_taken_bytes,
            context_tokens: self.contexts.advertised(),
            offload_bytes_s: self
                .offload
                .and_then(|both| Some([NonZeroU64::new(both.gpu.bytes_s)?, NonZeroU64::new(both.host.bytes_s)?])),
        }
    }

    /// Whether something has changed since the advert `said` that could unblock a load or an eviction.
    pub fn is_urgent_after(&self, said: &Self) -> bool {
        let key = |it: &Self| (it.waiting_since, it.is_ready, it.keepers > 0, it.scratch_bytes, it.space_bytes.0);
        key(self) != key(said)
    }

    /// When the next advert is due, given that `said` was advertised at `said_at`. `None` if nothing has changed.
    ///
    /// The first request after an idle period is always advertised promptly. If the model `may_be_evicted` for another
    /// one, every change between busy and idle is advertised promptly too.
    pub fn due(&self, said: &Self, said_at: Instant, may_be_evicted: bool) -> Option<Instant> {
        let has_paused = self.used.zip(said.used).is_none_or(|((now, _), (then, _))| now >= then + IDLE_PERIOD);
        let became_busy = self.running > 0 && said.running == 0;
        let at_once = self.is_urgent_after(said) || (became_busy && (may_be_evicted || has_paused));
        // Compare `used` instead of the counts, since a request may have started and ended after `said`.
        let became_idle = self.running == 0 && self.used != said.used;
        let idle_since = self.used.filter(|_| may_be_evicted && became_idle);
        let has_progressed = self.progress != said.progress || self.disk_bytes != said.disk_bytes;
        let deadlines = [
            at_once.then_some(said_at),
            idle_since.map(|(since, _)| since + IDLE_AFTER),
            has_progressed.then(|| said_at + PROGRESS_GAP),
            (self != said).then(|| said_at + COUNTS_GAP),
        ];
        deadlines.into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn waiting_requests_are_advertised_at_once_and_counts_later() {
        let (mut activity, mut now) = (Activity::default(), Instant::now());
        let mut due = |waiting, running| {
            let (said, said_at) = (activity.clone(), now);
            now += SECOND;
            activity.set_requests(waiting, running, false, now);
            let after = |may_be_evicted| activity.due(&said, said_at, may_be_evicted).map(|due| due - said_at);
            (after(true), after(false))
        };
        assert_eq!(due(0, 0), (None, None));
        assert_eq!(due(1, 0), (Some(Duration::ZERO), Some(Duration::ZERO)));
        assert_eq!(due(2, 0).0, Some(COUNTS_GAP));
        assert_eq!(due(0, 2), (Some(Duration::ZERO), Some(Duration::ZERO)));
        assert_eq!(due(0, 3), (Some(COUNTS_GAP), Some(COUNTS_GAP)));
        assert_eq!(due(0, 0), (Some(SECOND + IDLE_AFTER), Some(COUNTS_GAP)));
        assert_eq!(due(0, 1), (Some(Duration::ZERO), Some(COUNTS_GAP)));
    }

    #[test]
    fn the_first_request_after_an_idle_period_is_advertised_at_once() {
        for (pause, delay) in [(SECOND, COUNTS_GAP), (IDLE_PERIOD, Duration::ZERO)] {
            let (mut activity, ended) = (Activity::default(), Instant::now());
            activity.set_requests(0, 1, true, ended);
            activity.set_requests(0, 0, true, ended);
            let (said, now) = (activity.clone(), ended + pause);
            activity.set_requests(0, 1, true, now);
            assert_eq!(activity.due(&said, now, false), Some(now + delay));
        }
    }

    #[test]
    fn request_between_two_adverts_is_advertised() {
        let (mut activity, now) = (Activity::default(), Instant::now());
        activity.set_requests(0, 1, false, now);
        activity.set_requests(0, 0, false, now + SECOND);
        assert_eq!(activity.due(&Activity::default(), now, true), Some(now + SECOND + IDLE_AFTER));
    }

    #[test]
    fn the_demand_has_the_rate_the_idle_time_and_the_longest_wait() {
        let (mut activity, start) = (Activity::default(), Instant::now());
        assert_eq!(activity.demand(Some(4), start), Demand::default());
        activity.set_requests(0, 30, true, start);
        let busy = activity.demand(Some(4), start + SECOND / 10);
        assert_eq!((busy.per_minute, busy.idle_ms, busy.ready), (30, Some(0), Some(4)));
        activity.set_requests(1, 0, false, start + SECOND);
        activity.set_requests(2, 0, false, start + 9 * SECOND);
        let later = activity.demand(Some(4), start + 60 * SECOND);
        assert_eq!((later.per_minute, later.idle_ms, later.waited_ms, later.ready), (11, Some(59_000), 59_000, None));
    }
}
