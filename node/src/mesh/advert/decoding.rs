//! Decodes each gossiped advert once, however often and in whatever order the members are read.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coel_gossip::membership::message::FACTS_BYTES_MAX;
use coel_store::cbor;

use super::Advert;

/// Time after which an advert that nobody reads is dropped. Its process has probably ended.
const UNREAD_TTL: Duration = Duration::from_secs(60);
/// A backstop for a member that claims ever new processes.
const ADVERTS_MAX: usize = 1024;

struct Entry {
    /// The start time of the process that published it.
    started_ms: u64,
    encoded: Bytes,
    advert: Arc<Advert>,
    read: Instant,
}

/// The latest advert of each process.
pub(super) struct DecodedAdverts(VecDeque<Entry>);

impl DecodedAdverts {
    pub const fn new() -> Self {
        Self(VecDeque::new())
    }

    /// The advert in `encoded`, which the process that started at `started_ms` has published.
    pub fn get(&mut self, started_ms: u64, encoded: &Bytes, now: Instant) -> Option<Arc<Advert>> {
        // An entry keeps its buffer alive, so the same address means the same advert.
        if let Some(entry) = self.0.iter_mut().find(|entry| entry.encoded.as_ptr_range() == encoded.as_ptr_range()) {
            entry.read = now;
            return Some(entry.advert.clone());
        }
        let advert = Arc::new(cbor::from_slice::<Advert>(encoded, FACTS_BYTES_MAX).ok()?);
        self.0.retain(|entry| entry.started_ms != started_ms && now < entry.read + UNREAD_TTL);
        self.0.truncate(ADVERTS_MAX - 1);
        self.0.push_front(Entry { started_ms, encoded: encoded.clone(), advert: advert.clone(), read: now });
        Some(advert)
    }
}

#[cfg(test)]
mod tests {
    use super::super::encode;
    use super::*;

    #[test]
    fn a_scan_of_a_large_mesh_decodes_nothing_twice_and_keeps_no_old_adverts() {
        let now = Instant::now();
        let mut cache = DecodedAdverts::new();
        let members: Vec<_> = (0..256).map(|started_ms| (started_ms, encode(&Advert::default()))).collect();
        let mut scan = || Vec::from_iter(members.iter().map(|(process, it)| cache.get(*process, it, now).unwrap()));
        let first = scan();
        assert!(scan().iter().zip(&first).all(|(again, first)| Arc::ptr_eq(again, first)));

        cache.get(0, &encode(&Advert::default()), now);
        assert_eq!(cache.0.len(), members.len(), "a new advert replaces that of its process");
        cache.get(0, &encode(&Advert::default()), now + UNREAD_TTL);
        assert_eq!(cache.0.len(), 1);
    }
}
