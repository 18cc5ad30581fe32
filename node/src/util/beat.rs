//! Drives the timer that a node's periodic tasks share. Tasks that keep running while the node is idle should wait with
//! [`sleep`] or [`timeout`], so that their wakeups coincide.
//!
//! On a follower, the timer ticks when the leader's heartbeat arrives, since the heartbeat wakes the node anyway.

use std::{
    io,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use coel_gossip::beat::Source;
pub(crate) use coel_gossip::beat::{PERIOD, sleep, timeout};
use coel_os::clock::{Alarm, process_cpu_time as cpu_time};
use tokio::sync::Notify;

/// Time that a follower waits for a late heartbeat before it ticks by itself.
const GRACE: Duration = Duration::from_millis(30);

/// Time that an idle leader waits so that it handles the replies to its heartbeats in one wakeup.
const GATHER: Duration = Duration::from_millis(10);
/// A process that uses less CPU time than this in a period is idle.
const IDLE_BELOW: Duration = Duration::from_millis(15);

static RAFT_CALL: Notify = Notify::const_new();
/// `IS_IDLE_BEAT` is set if the node was idle before the current tick. `HAS_CALLED` is set once the node has sent a
/// Raft RPC in this tick.
static IS_IDLE_BEAT: AtomicBool = AtomicBool::new(false);
static HAS_CALLED: AtomicBool = AtomicBool::new(false);

/// Records that this node has sent a Raft RPC during the current tick. See [`gather_replies`].
pub(crate) fn expect_reply() {
    HAS_CALLED.store(true, Relaxed);
}

/// Called when the mesh's worker thread parks. Sleeps for [`GATHER`] if the node is idle and has just sent Raft RPCs.
/// The thread then wakes once for all replies, instead of once for each.
pub(super) fn gather_replies() {
    if IS_IDLE_BEAT.swap(false, Relaxed) & HAS_CALLED.swap(false, Relaxed) {
        std::thread::sleep(GATHER);
    }
}

/// Signals that this node, as a follower, has answered a Raft RPC. The shared timer aligns its ticks with these RPCs.
pub(crate) fn follow() {
    RAFT_CALL.notify_one();
}

/// Runs the shared timer until the future is dropped. If it fails, each task uses a timer of its own.
pub(super) async fn run() -> io::Result<()> {
    coel_store::share_timer(|duration| Box::pin(sleep(duration)));
    let source = Source;
    let alarm = Alarm::new()?;
    let mut wait = PERIOD;
    let mut followed = Instant::now();
    let mut used = Duration::ZERO;
    loop {
        let before = std::mem::replace(&mut used, cpu_time());
        IS_IDLE_BEAT.store(used < before + IDLE_BELOW, Relaxed);
        source.beat();
        let heartbeat = async {
            RAFT_CALL.notified().await;
            // Tick about once per period, even if appended entries cause many Raft calls.
            while followed.elapsed() < PERIOD * 3 / 4 {
                RAFT_CALL.notified().await;
            }
            followed = Instant::now();
        };
        wait = tokio::select! {
            () = heartbeat => PERIOD + GRACE,
            rung = alarm.after(wait) => rung.map(|()| PERIOD)?,
        };
    }
}
