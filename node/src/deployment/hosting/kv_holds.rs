//! Tracks the KV cache capacity that each running request was admitted with, called its *hold*. Requests keep that
//! capacity even if the model's memory share shrinks.
//!
//! Before a pool shrinks, hosting sets a ceiling for new requests, and waits until all larger holds are released. The
//! wait is finite, because no new hold can exceed the ceiling.
//!
//! A reply that only the context limits is *open-ended*. It rarely fills the pool, so its hold follows its length.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::watch;

/// The tokens that an open-ended reply can still add after its pool has shrunk, at least.
const HEADROOM_TOKENS: usize = 1024;
/// The step in which its hold grows, so that most tokens take no lock.
const STEP_TOKENS: usize = 64;

#[derive(Debug, Default)]
struct Holds {
    /// The token capacity of each hold, keyed by an increasing id.
    tokens: BTreeMap<u64, usize>,
    /// The ids of the open-ended holds.
    open_ended: BTreeSet<u64>,
    next_id: u64,
    /// For each device whose pool is about to shrink, its new size.
    ceilings: BTreeMap<u8, usize>,
}

impl Holds {
    fn limit(&self, tokens: usize) -> usize {
        self.ceilings.values().copied().fold(tokens, usize::min)
    }
}

/// The holds of one model on this node.
#[derive(Debug, Default)]
pub(super) struct KvHolds(Arc<watch::Sender<Holds>>);

/// The hold of an open-ended reply.
#[derive(Debug)]
struct Growth {
    held_tokens: usize,
    /// The length that the reply can reach.
    tokens_max: usize,
}

/// While this guard lives, the KV pools stay large enough for one request.
#[derive(Debug)]
#[must_use]
pub(crate) struct KvHold {
    id: u64,
    /// `None` unless the reply is open-ended.
    growth: Option<Growth>,
    holds: Arc<watch::Sender<Holds>>,
}

impl KvHolds {
    /// Takes a hold for the maximum capacity that a new request may have.
    pub fn hold(&self) -> KvHold {
        let mut id = 0;
        self.0.send_modify(|holds| {
            id = holds.next_id;
            holds.next_id += 1;
            holds.tokens.insert(id, holds.limit(usize::MAX));
        });
        KvHold { id, growth: None, holds: self.0.clone() }
    }

    /// Caps a pool size of `tokens` at the ceiling for new requests.
    pub fn limit(&self, tokens: usize) -> usize {
        self.0.borrow().limit(tokens)
    }

    /// Caps new requests at `tokens`, the size that the device's pool is about to shrink to. `None` lifts the cap.
    pub fn set_ceiling(&self, device: u8, tokens: Option<usize>) {
        self.0.send_if_modified(|holds| {
            match tokens {
                Some(tokens) => holds.ceilings.insert(device, tokens),
                None => holds.ceilings.remove(&device),
            };
            false
        });
    }

    pub fn clear_ceilings(&self) {
        self.0.send_modify(|holds| holds.ceilings.clear());
    }

    /// Waits until no hold exceeds `tokens`.
    pub async fn until_within(&self, tokens: usize) {
        let _ = self.0.subscribe().wait_for(|holds| holds.tokens.values().all(|held| *held <= tokens)).await;
    }

    /// Waits until all holds that exist now are dropped.
    pub async fn until_present_ended(&self) {
        self.until_ended_or_resumable(0).await;
    }

    /// Waits until each hold that exists now is dropped, or is open-ended and fits a pool of `tokens`.
    pub async fn until_ended_or_resumable(&self, tokens: usize) {
        let first_later_id = self.0.borrow().next_id;
        let are_resumable = |holds: &Holds| {
            holds.tokens.range(..first_later_id).all(|(id, held)| holds.open_ended.contains(id) && *held <= tokens)
        };
        let _ = self.0.subscribe().wait_for(are_resumable).await;
    }
}

impl KvHold {
    /// Caps a pool size of `tokens` at this request's hold.
    pub fn limit(&self, tokens: usize) -> usize {
        self.holds.borrow().tokens.get(&self.id).map_or(tokens, |held| tokens.min(*held))
    }

    /// Sets the hold to `tokens`, the maximum length that the request can reach.
    pub fn set(&self, tokens: usize) {
        self.holds.send_modify(|holds| _ = holds.tokens.insert(self.id, tokens));
    }

    /// Makes the hold follow an open-ended request that has `length` tokens and can reach `tokens_max`.
    pub fn set_open_ended(&mut self, length: usize, tokens_max: usize) {
        self.growth = Some(Growth { held_tokens: 0, tokens_max });
        self.advance(length);
        self.holds.send_modify(|holds| _ = holds.open_ended.insert(self.id));
    }

    /// Records that the request has reached `length` tokens.
    pub fn advance(&mut self, length: usize) {
        let Some(growth) = &mut self.growth else { return };
        let tokens = (length + HEADROOM_TOKENS).next_multiple_of(STEP_TOKENS).min(growth.tokens_max);
        if tokens > growth.held_tokens {
            growth.held_tokens = tokens;
            self.set(tokens);
        }
    }
}

impl Drop for KvHold {
    fn drop(&mut self) {
        self.holds.send_modify(|holds| {
            holds.tokens.remove(&self.id);
            holds.open_ended.remove(&self.id);
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn shrinking_a_pool_waits_only_for_existing_long_requests() {
        let holds = KvHolds::default();
        let (long, short) = (holds.hold(), holds.hold());
        short.set(100);
        holds.set_ceiling(0, Some(4096));
        let new = holds.hold();
        assert_eq!([long.limit(8192), new.limit(8192), holds.limit(8192)], [8192, 4096, 4096]);
        let mut within = Box::pin(holds.until_within(4096));
        assert!(within.as_mut().now_or_never().is_none());
        drop(long);
        assert!(within.now_or_never().is_some());

        let mut ended = Box::pin(holds.until_present_ended());
        assert!(ended.as_mut().now_or_never().is_none());
        let _later = holds.hold();
        drop((short, new));
        assert!(ended.now_or_never().is_some());
        holds.set_ceiling(0, None);
        assert_eq!(holds.hold().limit(8192), 8192);
    }

    #[test]
    fn an_open_ended_reply_delays_only_a_pool_that_it_nearly_fills() {
        let holds = KvHolds::default();
        let may_shrink_to = |tokens| holds.until_within(tokens).now_or_never().is_some();
        let mut reply = holds.hold();
        reply.set_open_ended(20, 32_768);
        assert!(may_shrink_to(4096));
        reply.advance(4096 - HEADROOM_TOKENS);
        assert!(may_shrink_to(4096));
        reply.advance(4097 - HEADROOM_TOKENS);
        assert!(!may_shrink_to(4096) && may_shrink_to(8192));
        reply.advance(32_767);
        assert!(may_shrink_to(32_768));
    }

    #[test]
    fn a_restart_passes_only_open_ended_replies_that_fit_the_next_pool() {
        let holds = KvHolds::default();
        let may_restart_with = |tokens| holds.until_ended_or_resumable(tokens).now_or_never().is_some();
        let mut reply = holds.hold();
        reply.set_open_ended(4000, 32_768);
        assert_eq!([0, 4096, 8192].map(may_restart_with), [false, false, true]);
        let bounded = holds.hold();
        bounded.set(100);
        assert!(!may_restart_with(8192));
    }
}
