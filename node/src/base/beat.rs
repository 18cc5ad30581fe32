//! Drives the timer that a node's periodic tasks share. A task that runs on an idle node uses [`sleep`] or [`timeout`].
//!
//! A follower takes its beat from the leader's heartbeats, which wake it anyway.

use std::io;
use std::time::{Duration, Instant};

use coel_gossip::internal::{PERIOD, Source};
pub(crate) use coel_gossip::internal::{sleep, timeout};
use tokio::sync::Notify;

use super::system::Alarm;

/// How long a follower waits for a late heartbeat before it beats by itself.
const GRACE: Duration = Duration::from_millis(30);

static HEARD: Notify = Notify::const_new();

/// Reports that this node, a follower, has answered a Raft call.
pub(crate) fn follow() {
    HEARD.notify_one();
}

/// Beats until it is dropped. If it fails, each task uses a timer of its own.
pub(super) async fn run() -> io::Result<()> {
    coel_store::internal::share_timer(|duration| Box::pin(sleep(duration)));
    let (source, alarm) = (Source, Alarm::new()?);
    let (mut wait, mut followed) = (PERIOD, Instant::now());
    loop {
        source.beat();
        let heartbeat = async {
            HEARD.notified().await;
            // A log that is being written has many calls in a period.
            while followed.elapsed() < PERIOD * 3 / 4 {
                HEARD.notified().await;
            }
            followed = Instant::now();
        };
        wait = tokio::select! {
            () = heartbeat => PERIOD + GRACE,
            rung = alarm.after(wait) => rung.map(|()| PERIOD)?,
        };
    }
}
