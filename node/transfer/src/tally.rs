//! Counts where the bytes of some blobs come from.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use coel_os::sync::lock;
use coel_store::BlobId;

/// Counts the verified bytes that each source delivers of some blobs, for as long as it lives.
#[derive(Debug)]
pub struct SourceTally {
    pub(crate) blobs: BTreeSet<BlobId>,
    pub(crate) bytes: Mutex<BTreeMap<String, u64>>,
}

impl SourceTally {
    /// The bytes so far, by the source's name.
    pub fn bytes(&self) -> BTreeMap<String, u64> {
        lock(&self.bytes).clone()
    }
}
