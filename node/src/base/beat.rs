//! Drives the timer that a node's periodic tasks share. A task that runs on an idle node uses [`sleep`] or [`timeout`].
//!
//! A follower takes its beat from the leader's heartbeats, which wake it anyway.

use std::io;
use std::time::{Duration, Instant};

use coel_gossip::internal::{PERIOD, Source};
pub(crate) use coel_gossip::internal::{sleep, timeout};
use tokio::sync::Notify;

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

/// A timerfd. tokio's timer wheel wakes twice for a sleep of more than 64 ms.
#[cfg(target_os = "linux")]
struct Alarm(tokio::io::unix::AsyncFd<std::os::fd::OwnedFd>);

#[cfg(target_os = "linux")]
impl Alarm {
    fn new() -> io::Result<Self> {
        use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        tokio::io::unix::AsyncFd::new(timer).map(Self)
    }

    async fn after(&self, wait: Duration) -> io::Result<()> {
        use rustix::time::{Itimerspec, TimerfdTimerFlags, Timespec, timerfd_settime};
        let it_value = Timespec::try_from(wait).map_err(io::Error::other)?;
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
        timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::empty(), &once)?;
        self.0
            .async_io(tokio::io::Interest::READABLE, |timer| Ok(rustix::io::read(timer, &mut [0_u8; 8])?))
            .await
            .map(drop)
    }
}

#[cfg(not(target_os = "linux"))]
struct Alarm;

#[cfg(not(target_os = "linux"))]
impl Alarm {
    fn new() -> io::Result<Self> {
        Ok(Self)
    }

    async fn after(&self, wait: Duration) -> io::Result<()> {
        tokio::time::sleep(wait).await;
        Ok(())
    }
}
