//! Lets a request outgrow its engine's KV pool, up to the context that hosting offers at the expense of experts.
//!
//! The request records its length and waits. Hosting sees that length, moves experts to disk and enlarges the pool. It
//! undoes both once no request has been that long for a while.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_model::serve::engine::Engine;
use coel_os::sync::lock;
use tokio::sync::watch;

use super::machine::LentContext;

/// A pool stays large for this long after a request, so that the conversation's next turn finds its prefix.
const KEPT_FOR: Duration = Duration::from_secs(300);
/// The tokens beyond a step's end that the pool must hold, for drafts and for a token that is computed ahead.
const HEADROOM_TOKENS: usize = 128;
/// Hosting sees lengths in multiples of this, because each change resizes the pool.
const STEP_TOKENS: usize = 4096;
/// The longest wait for the pool. Hosting hashes every expert that it moves to disk.
const WAIT_MAX: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(20);

/// The pool size that a running request needs.
#[derive(Debug, Clone, Copy)]
struct Need {
    tokens: usize,
    is_waiting: bool,
}

/// The offered context, and the needs of running and recent requests. Pure.
#[derive(Debug, Default)]
struct Needs {
    context: LentContext,
    running: BTreeMap<u64, Need>,
    next_id: u64,
    /// The time at which a request of each length last ended, for lengths that displace experts.
    ended: BTreeMap<usize, Instant>,
}

impl Needs {
    fn end(&mut self, id: u64, now: Instant) {
        if let Some(need) = self.running.remove(&id).filter(|need| need.tokens > self.context.resident_tokens) {
            self.ended.insert(need.tokens.next_multiple_of(STEP_TOKENS), now);
        }
    }

    /// The pool size to ask hosting for, or 0.
    fn tokens(&mut self, now: Instant) -> usize {
        self.ended.retain(|_, at| now < *at + KEPT_FOR);
        let long = self.running.values().filter(|need| need.is_waiting || need.tokens > self.context.resident_tokens);
        let all = long.map(|need| need.tokens).chain(self.ended.keys().copied());
        all.max().unwrap_or(0).next_multiple_of(STEP_TOKENS)
    }
}

#[derive(Debug, Default)]
struct Shared {
    needs: Mutex<Needs>,
    /// Wakes hosting.
    asked: watch::Sender<()>,
}

/// The growth of one model's KV pools on this node. Cloning the handle is cheap.
#[derive(Debug, Clone, Default)]
pub(crate) struct KvGrowth(Arc<Shared>);

/// One request's need. While it lives, the pools do not shrink below the request's length.
#[derive(Debug)]
pub(crate) struct KvNeed {
    growth: KvGrowth,
    id: u64,
}

impl KvGrowth {
    /// Sets the context up to which the pools grow on demand, and returns whether its length has changed.
    pub(super) fn offer(&self, context: LentContext) -> bool {
        std::mem::replace(&mut lock(&self.0.needs).context, context).tokens != context.tokens
    }

    /// The length that a request on `engine` can reach.
    pub fn reachable(&self, engine: &Engine) -> usize {
        match engine.kv_tokens() {
            0 => 0,
            tokens => tokens.max(lock(&self.0.needs).context.tokens),
        }
    }

    /// The pool size that running and recent requests need, or 0 if they fit beside the experts.
    pub(super) fn needed_tokens(&self) -> usize {
        lock(&self.0.needs).tokens(Instant::now())
    }

    /// The longest running request within the offered context, or 0.
    pub(super) fn running_tokens(&self) -> usize {
        let needs = lock(&self.0.needs);
        needs.running.values().map(|need| need.tokens).max().unwrap_or(0).min(needs.context.tokens)
    }

    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.0.asked.subscribe()
    }

    /// Registers a request.
    pub fn begin(&self) -> KvNeed {
        let mut needs = lock(&self.0.needs);
        needs.next_id += 1;
        KvNeed { growth: self.clone(), id: needs.next_id }
    }
}

impl KvNeed {
    /// Waits until the pool of `engine` holds a sequence of `tokens`. If it cannot, the engine's own error follows.
    pub async fn make_room(&self, engine: &Engine, tokens: usize) {
        let began = Instant::now();
        let Shared { needs, asked } = &*self.growth.0;
        let mut has_asked = false;
        loop {
            let wanted = (tokens + HEADROOM_TOKENS).min(self.growth.reachable(engine));
            let can_wait = !engine.is_stopped() && began.elapsed() < WAIT_MAX;
            let is_waiting = can_wait && tokens <= wanted && engine.kv_tokens() < wanted;
            self.record(&mut lock(needs), Need { tokens: wanted, is_waiting });
            if !is_waiting {
                return;
            }
            if !std::mem::replace(&mut has_asked, true) {
                asked.send_replace(());
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// A stage computes its prompt in chunks, so a need never falls.
    fn record(&self, needs: &mut Needs, need: Need) {
        let before = needs.running.get(&self.id).map_or(0, |before| before.tokens);
        needs.running.insert(self.id, Need { tokens: need.tokens.max(before), ..need });
    }
}

impl Drop for KvNeed {
    fn drop(&mut self) {
        lock(&self.growth.0.needs).end(self.id, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loan_lasts_through_a_long_request_and_is_not_renewed_by_short_ones() {
        let start = Instant::now();
        let mut needs = Needs { context: LentContext { tokens: 32_768, resident_tokens: 6560 }, ..Needs::default() };
        needs.running.insert(1, Need { tokens: 20_000, is_waiting: false });
        let ended = start + 10 * KEPT_FOR;
        assert_eq!(needs.tokens(ended), 20_480);
        needs.end(1, ended);

        needs.running.insert(2, Need { tokens: 6000, is_waiting: false });
        assert_eq!(needs.tokens(ended + KEPT_FOR / 2), 20_480);
        needs.end(2, ended + KEPT_FOR / 2);
        assert_eq!(needs.tokens(ended + KEPT_FOR), 0);
    }
}
