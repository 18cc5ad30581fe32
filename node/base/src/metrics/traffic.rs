//! Counts what requests exchange with other nodes, which background transfers yield to.

use std::sync::atomic::{AtomicU64, Ordering};

/// The stage messages and expert calls that this node has sent or received.
#[derive(Debug, Default)]
pub struct RequestTraffic {
    messages: AtomicU64,
    bytes: AtomicU64,
}

impl RequestTraffic {
    /// Counts one message of `bytes`.
    pub fn note(&self, bytes: u64) {
        self.messages.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// The number of messages so far, and their bytes.
    pub fn totals(&self) -> (u64, u64) {
        (self.messages.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }
}
