//! Caches the results of membership queries about peers that the local state does not list.
//!
//! Entries are bounded in number and age.

use crate::ids::Peer;
use coel_os::sync::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Lifetime of a cached result, positive or negative.
const VERDICT_TTL: Duration = Duration::from_secs(2);
/// Capacity of the cache, which is cleared when full. A mesh adds only a few nodes within one entry's lifetime.
const PEERS_MAX: usize = 64;

/// Query results by peer, with their timestamps.
#[derive(Default)]
pub(in crate::log) struct AdmissionCache(Mutex<BTreeMap<Peer, (Instant, bool)>>);

impl AdmissionCache {
    /// The cached result for a peer, unless it has expired.
    pub fn verdict(&self, peer: &Peer, now: Instant) -> Option<bool> {
        let verdicts = lock(&self.0);
        let &(cached_at, verdict) = verdicts.get(peer)?;
        let is_fresh = now.duration_since(cached_at) < VERDICT_TTL;
        is_fresh.then_some(verdict)
    }

    pub fn remember(&self, peer: &Peer, now: Instant, verdict: bool) {
        let mut verdicts = lock(&self.0);
        if verdicts.len() >= PEERS_MAX {
            verdicts.clear();
        }
        verdicts.insert(peer.clone(), (now, verdict));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_expire_and_are_bounded() {
        let cache = AdmissionCache::default();
        let (peer, now) = (Peer(vec![1]), Instant::now());
        assert_eq!(cache.verdict(&peer, now), None);
        cache.remember(&peer, now, true);
        assert_eq!(cache.verdict(&peer, now + VERDICT_TTL / 2), Some(true));
        assert_eq!(cache.verdict(&peer, now + VERDICT_TTL), None);
        for number in 0..10 * PEERS_MAX {
            cache.remember(&Peer(number.to_be_bytes().to_vec()), now, false);
            assert!(lock(&cache.0).len() <= PEERS_MAX);
        }
    }
}
