//! Lets a request outgrow its engine's KV pool, up to the context that hosting offers at the expense of experts.
//!
//! The request records its length and waits. Hosting sees that length, moves experts to disk and enlarges the pool. It
//! undoes both once no request has been that long for a while.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use coel_model::serve::engine::Engine;
use coel_os::sync::lock;
use tokio::sync::watch;

/// A pool stays large for this long, so that a conversation's next turn finds its prefix.
const KEPT_FOR: Duration = Duration::from_secs(300);
/// The tokens beyond a step's end that the pool must hold, for drafts and for a token that is computed ahead.
const HEADROOM_TOKENS: usize = 128;
/// Lengths are recorded in multiples of this, because each change resizes the pool.
const STEP_TOKENS: usize = 4096;
/// The longest wait for the pool. Hosting hashes every expert that it moves to disk.
const WAIT_MAX: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(20);

/// The time at which a request last had each length. Pure.
#[derive(Debug, Default)]
struct Lengths(BTreeMap<usize, Instant>);

impl Lengths {
    fn record(&mut self, tokens: usize, now: Instant) {
        self.0.insert(tokens.next_multiple_of(STEP_TOKENS), now);
    }

    /// The longest recent one, or 0.
    fn longest(&mut self, now: Instant) -> usize {
        self.0.retain(|_, at| now < *at + KEPT_FOR);
        self.0.keys().last().copied().unwrap_or(0)
    }
}

/// The offered context and the recent lengths of one model on this node.
#[derive(Debug, Default)]
pub(crate) struct KvGrowth {
    /// 0 if the pools cannot grow.
    offered_tokens: AtomicUsize,
    lengths: Mutex<Lengths>,
    /// Wakes hosting.
    asked: watch::Sender<()>,
}

impl KvGrowth {
    /// Sets the context up to which the pools grow on demand, and returns whether it has changed.
    pub(super) fn offer(&self, tokens: usize) -> bool {
        self.offered_tokens.swap(tokens, Ordering::Relaxed) != tokens
    }

    /// The length that a request on `engine` can reach.
    pub fn reachable(&self, engine: &Engine) -> usize {
        match engine.kv_tokens() {
            0 => 0,
            tokens => tokens.max(self.offered_tokens.load(Ordering::Relaxed)),
        }
    }

    /// The pool size that recent requests need, or 0 if none has outgrown its pool.
    pub(super) fn needed_tokens(&self) -> usize {
        lock(&self.lengths).longest(Instant::now())
    }

    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.asked.subscribe()
    }

    /// Waits until the pool of `engine` holds a sequence of `tokens`. If it cannot, the engine's own error follows.
    pub async fn make_room(&self, engine: &Engine, tokens: usize) {
        let began = Instant::now();
        let wanted = || (tokens + HEADROOM_TOKENS).min(self.reachable(engine));
        let is_short = || tokens <= wanted() && engine.kv_tokens() < wanted();
        {
            let mut lengths = lock(&self.lengths);
            // A pool that has grown must not shrink under a request that still needs it.
            if is_short() || lengths.longest(began) > 0 {
                lengths.record(wanted(), began);
            }
        }
        if is_short() {
            self.asked.send_replace(());
        }
        while is_short() && !engine.is_stopped() && began.elapsed() < WAIT_MAX {
            tokio::time::sleep(POLL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_needed_size_falls_to_that_of_the_requests_that_go_on() {
        let start = Instant::now();
        let mut lengths = Lengths::default();
        lengths.record(20_000, start);
        lengths.record(5000, start + KEPT_FOR / 2);
        let needed = [1, 2, 3].map(|halves| lengths.longest(start + KEPT_FOR * halves / 2));
        assert_eq!(needed, [20_480, 8192, 0]);
    }
}
