//! One timer for all periodic work of a process, so that an idle node wakes once for all of it.
//!
//! A [`Source`] supplies the beats. In a process without one, the functions here behave like tokio's.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Interval between beats. Equal to the Raft heartbeat interval.
pub const PERIOD: Duration = Duration::from_millis(375);

/// Notifies its watchers at each beat. The value is whether a [`Source`] exists.
static BEATS: LazyLock<watch::Sender<bool>> = LazyLock::new(watch::Sender::default);

/// Drives the beat from its first call until it is dropped.
pub struct Source;

impl Source {
    /// Must be called every [`PERIOD`].
    pub fn beat(&self) {
        BEATS.send_replace(true);
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        BEATS.send_replace(false);
    }
}

pub(crate) fn subscribe() -> watch::Receiver<bool> {
    BEATS.subscribe()
}

/// Waits for the last beat within `duration`, or for the next one if there is none.
pub async fn sleep(duration: Duration) {
    sleep_on(subscribe(), duration).await;
}

/// Runs `future`, and returns `None` if a [`sleep`] of `duration` ends first.
pub async fn timeout<T>(duration: Duration, future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = sleep(duration) => None,
    }
}

async fn sleep_on(mut beats: watch::Receiver<bool>, duration: Duration) {
    let deadline = Instant::now() + duration;
    loop {
        let has_source = *beats.borrow();
        if !has_source || beats.changed().await.is_err() {
            return tokio::time::sleep_until(deadline).await;
        }
        if Instant::now() + PERIOD > deadline {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn beat_ends_sleeps_due_before_the_next_beat() {
        let (source, beats) = watch::channel(true);
        for (duration, ends) in [(Duration::ZERO, true), (PERIOD / 2, true), (1000 * PERIOD, false)] {
            let mut sleep = pin!(sleep_on(source.subscribe(), duration));
            assert_eq!(sleep.as_mut().now_or_never(), None);
            source.send_replace(true);
            assert_eq!(sleep.now_or_never().is_some(), ends, "{duration:?}");
        }
        source.send_replace(false);
        sleep_on(beats, Duration::from_millis(1)).await;
    }
}
