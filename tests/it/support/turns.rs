//! Schedules the tests that start processes.
//!
//! A test needs a *turn* before it starts processes. Most tests spend more time waiting for timers than computing, so
//! another turn is granted whenever the CPU has idle time. Tests that need an idle machine run alone, after all others,
//! so that the machine has to become idle only once.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, Semaphore, SemaphorePermit, watch};

/// The number of tests that may run at once however busy the machine is. Two cores run this many without starving the
/// nodes' failure detectors.
const RUNNING_MIN: usize = 3;
/// The most tests that run at once, which bounds the load when many of them stop waiting together.
const SLOTS: u32 = 10;
/// The sampling period: long enough for the latest test to show in the CPU's load.
const SAMPLE: Duration = Duration::from_millis(300);
/// The fraction of a sample that the CPU must have been idle for another test to start.
const IDLE_MIN: f64 = 0.25;

static FREE: Semaphore = Semaphore::const_new(SLOTS as usize);
/// Held by the test that starts next.
static NEXT: Mutex<()> = Mutex::const_new(());
/// Has one receiver for each test that holds or awaits a shared turn.
static SHARING: LazyLock<watch::Sender<()>> = LazyLock::new(|| watch::Sender::new(()));

/// Permission to start processes, until it is dropped.
#[must_use]
pub struct Turn {
    _slots: SemaphorePermit<'static>,
    _sharing: Option<watch::Receiver<()>>,
    began: Instant,
}

/// Prints the turn's duration, because libtest's own times include the wait for it. `--show-output` shows the line.
impl Drop for Turn {
    fn drop(&mut self) {
        println!("the turn took {:.1} s", self.began.elapsed().as_secs_f64());
    }
}

/// Waits for a shared turn. Other tests run concurrently, and may slow this one down.
pub async fn turn() -> Turn {
    let sharing = SHARING.subscribe();
    let _next = NEXT.lock().await;
    while SLOTS as usize - FREE.available_permits() >= RUNNING_MIN && idle_share().await < Some(IDLE_MIN) {}
    Turn { _slots: FREE.acquire().await.unwrap(), _sharing: Some(sharing), began: Instant::now() }
}

/// The share of the next [`SAMPLE`] that the machine's cores are idle, if the system reports it.
async fn idle_share() -> Option<f64> {
    let ticks = || {
        let stat = std::fs::read_to_string("/proc/stat").ok()?;
        let ticks: Vec<f64> = stat.lines().next()?.split(' ').filter_map(|field| field.parse().ok()).collect();
        Some((*ticks.get(3)?, ticks.iter().sum::<f64>()))
    };
    let before = ticks();
    tokio::time::sleep(SAMPLE).await;
    before.zip(ticks()).map(|(before, after)| (after.0 - before.0) / (after.1 - before.1).max(1.0))
}

/// Waits until no other test has a turn. Only for assertions that uneven load can change: the planner places experts by
/// measured speed, and a slow expert call is retried elsewhere.
pub async fn exclusive_turn() -> Turn {
    SHARING.closed().await;
    Turn { _slots: FREE.acquire_many(SLOTS).await.unwrap(), _sharing: None, began: Instant::now() }
}
