//! Measures what requests need of this node's link and disk, and holds back background transfers by the rule of
//! [`pacing`](super::pacing).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use coel_base::metrics::Metrics;
use coel_base::system::run_blocking;
use coel_gossip::PeerId;
use coel_os::sync::lock;
use tokio::sync::{MutexGuard, watch};
use tokio::time::{sleep, sleep_until};

use super::pacing::{PIECE_BYTES, RecentRate, after_disk_work, must_yield};

/// Returns the total time for which this node's engines have waited for weights from its disk.
pub(super) type DiskWaits = dyn Fn() -> Duration + Send + Sync;

/// The pacing state that a node's downloads and uploads share.
pub(super) struct Pacer {
    /// Whether nothing waits for any of this node's downloads.
    is_background: watch::Sender<bool>,
    /// Cloned by each command that waits for low-priority downloads, so a reference count above 1 suspends pacing.
    pub commands: Arc<()>,
    metrics: Arc<Metrics>,
    messages: Mutex<RecentRate>,
    /// The messages per second that each source reported with its latest reply.
    reported: Mutex<BTreeMap<PeerId, u32>>,
    /// Weak, because the callback reaches the models, which hold this pacer.
    disk_waits: OnceLock<Weak<DiskWaits>>,
    disk_need: Mutex<RecentRate>,
    /// The end of the disk's rest. Background work holds the lock while it uses the disk.
    disk_rests_until: tokio::sync::Mutex<Instant>,
}

impl Pacer {
    pub fn new(metrics: Arc<Metrics>) -> Self {
        let now = Instant::now();
        Self {
            is_background: watch::Sender::default(),
            commands: Arc::default(),
            metrics,
            messages: Mutex::new(RecentRate::new(now)),
            reported: Mutex::default(),
            disk_waits: OnceLock::new(),
            disk_need: Mutex::new(RecentRate::new(now)),
            disk_rests_until: tokio::sync::Mutex::new(now),
        }
    }

    pub fn is_background(&self) -> bool {
        *self.is_background.borrow()
    }

    pub fn set_background(&self, is_background: bool) {
        self.is_background.send_if_modified(|was| std::mem::replace(was, is_background) != is_background);
    }

    pub fn has_command(&self) -> bool {
        Arc::strong_count(&self.commands) > 1
    }

    /// Resolves once something waits for a download, which may be queued behind a resting one.
    pub async fn until_awaited(&self) {
        let mut changes = self.is_background.subscribe();
        let _ = changes.wait_for(|is_background| !*is_background).await;
    }

    /// Rests a link for `duration`, or until a download is awaited.
    pub async fn rest(&self, duration: Duration) {
        if !duration.is_zero() {
            tokio::select! { () = sleep(duration) => {} () = self.until_awaited() => {} }
        }
    }

    /// The messages per second that requests exchange between this node and any other. A long message counts once for
    /// each piece that it could hold, since it also needs the bandwidth.
    pub fn own_messages_per_s(&self) -> u32 {
        let mut rate = lock(&self.messages);
        let (messages, bytes) = self.metrics.traffic.totals();
        rate.update(Instant::now(), (messages + bytes / PIECE_BYTES as u64) as f64).round() as u32
    }

    pub fn note_report(&self, source: PeerId, messages_per_s: u32) {
        lock(&self.reported).insert(source, messages_per_s);
    }

    /// The messages per second at the busier end of the link to `source`.
    pub fn messages_per_s(&self, source: PeerId) -> u32 {
        let reported = lock(&self.reported).get(&source).copied().unwrap_or(0);
        reported.max(self.own_messages_per_s())
    }

    /// Whether chunks from `source` are fetched in pieces.
    pub fn is_paced(&self, source: PeerId) -> bool {
        self.is_background() && self.messages_per_s(source) > 0
    }

    /// Measures the disk's need with `waits`, for as long as the caller keeps it.
    pub fn watch_disk(&self, waits: &Arc<DiskWaits>) {
        let _ = self.disk_waits.set(Arc::downgrade(waits));
    }

    fn disk_need(&self) -> f64 {
        let Some(waits) = self.disk_waits.get().and_then(Weak::upgrade) else { return 0.0 };
        let mut need = lock(&self.disk_need);
        need.update(Instant::now(), waits().as_secs_f64())
    }

    /// Waits until background work may use the disk: at once, unless requests need it.
    pub async fn disk_turn(&self) -> DiskTurn<'_> {
        if !must_yield(self.disk_need()) {
            return DiskTurn::default();
        }
        let rests_until = self.disk_rests_until.lock().await;
        sleep_until((*rests_until).into()).await;
        DiskTurn(Some((self, rests_until)))
    }
}

/// Permission for one disk operation. The default excludes no other operation, and no rest follows it.
#[derive(Default)]
pub(super) struct DiskTurn<'a>(Option<(&'a Pacer, MutexGuard<'a, Instant>)>);

impl DiskTurn<'_> {
    /// Runs `work` on a blocking thread, and starts the rest that its duration calls for.
    pub async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let timed = move || {
            let began = Instant::now();
            let done = work();
            (done, began.elapsed())
        };
        let (done, took) = run_blocking(timed).await;
        if let Some((pacer, mut rests_until)) = self.0 {
            *rests_until = Instant::now() + after_disk_work(took, pacer.disk_need());
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn background() -> Pacer {
        let pacer = Pacer::new(Arc::default());
        pacer.set_background(true);
        pacer
    }

    #[test]
    fn a_link_is_paced_only_while_requests_use_one_of_its_ends() {
        let (pacer, sources) = (background(), [PeerId::random(), PeerId::random()]);
        let paced = || sources.map(|source| pacer.is_paced(source));
        assert_eq!(paced(), [false, false]);
        pacer.note_report(sources[0], 20);
        assert_eq!(paced(), [true, false]);
        pacer.note_report(sources[0], 0);
        assert_eq!(paced(), [false, false]);
        pacer.metrics.traffic.note(1 << 50);
        assert_eq!(paced(), [true, true]);
        pacer.set_background(false);
        assert_eq!(paced(), [false, false]);
    }

    #[tokio::test]
    async fn a_rest_ends_when_a_download_is_awaited() {
        let pacer = background();
        let mut rest = Box::pin(pacer.rest(HOUR));
        assert!(poll!(&mut rest).is_pending());
        pacer.set_background(false);
        assert!(poll!(&mut rest).is_ready());
    }

    #[tokio::test]
    async fn disk_work_takes_turns_only_while_engines_wait_for_the_disk() {
        for (waited, takes_turns) in [(Duration::ZERO, false), (1000 * HOUR, true)] {
            let pacer = background();
            let waits: Arc<DiskWaits> = Arc::new(move || waited);
            pacer.watch_disk(&waits);
            let first = pacer.disk_turn().await;
            let mut second = Box::pin(pacer.disk_turn());
            assert_eq!(poll!(&mut second).is_pending(), takes_turns);
            assert_eq!(first.run(|| 7).await, 7);
        }
    }
}
