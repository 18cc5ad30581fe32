//! The blobs that this node has [promised](Blobs::promise) to keep. Pure.

use std::collections::BTreeMap;
use std::time::Instant;

use super::store::Blobs;
use crate::ids::BlobId;

/// The expiry of each blob's promise, and whether it is firm.
#[derive(Debug, Default)]
pub struct Promises(BTreeMap<BlobId, (Instant, bool)>);

impl Promises {
    /// Makes or renews a promise. A firm one stays firm.
    pub fn make(&mut self, id: &BlobId, is_firm: bool, now: Instant) {
        // Drop expired promises only when the map's size is a power of two, to amortize the scan.
        if self.0.len().is_power_of_two() && !self.0.contains_key(id) {
            self.0.retain(|_, (until, _)| now < *until);
        }
        let is_firm = is_firm || self.has_firm(id, now);
        self.0.insert(*id, (now + Blobs::PROMISE, is_firm));
    }

    /// Ends the promise of a deleted blob. A copy that is downloaded later does not inherit it, since no peer relies on
    /// that copy.
    pub fn end(&mut self, id: &BlobId) {
        self.0.remove(id);
    }

    pub fn has(&self, id: &BlobId, now: Instant) -> bool {
        self.0.get(id).is_some_and(|(until, _)| now < *until)
    }

    pub fn has_firm(&self, id: &BlobId, now: Instant) -> bool {
        self.0.get(id).is_some_and(|(until, is_firm)| now < *until && *is_firm)
    }
}
