//! Per-peer state shared by all streams: cancellation, traffic statistics and stream limits.
//!
//! A [`Link`] lives from a peer's first connection to its last. It is cut when the peer goes down or disconnects, which
//! fails all pending stream operations at once, whatever the transport's state. A peer has at most
//! [`STREAMS_PER_PEER_MAX`] inbound streams per protocol.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_os::sync::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::membership::measure::{TRANSFER_BYTES_MIN, Throughput};

/// Maximum inbound streams per peer and protocol; each costs the server a task. This is twice the pool's concurrency,
/// because a caller that has timed out opens a new stream while the old one is still being served.
pub(crate) const STREAMS_PER_PEER_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Link {
    /// Cancelled when the link is cut.
    pub cut: CancellationToken,
    /// Number of frames received since the driver last checked, and the time of the latest.
    heard: Mutex<Option<(u32, Instant)>>,
    /// Whether there has been non-gossip traffic since the driver last checked.
    used: AtomicBool,
    /// The inbound throughput estimate, with the time of the last sample.
    inbound: Mutex<(Throughput, Option<Instant>)>,
    /// When a large frame was last sent.
    sent_large: Mutex<Option<Instant>>,
    /// Limits on the peer's inbound streams, by protocol.
    permits: Mutex<HashMap<&'static str, Arc<Semaphore>>>,
    has_refused: AtomicBool,
}

/// A permit for one inbound stream, released on drop.
#[derive(Debug)]
pub(crate) struct StreamPermit {
    _permit: OwnedSemaphorePermit,
}

impl Link {
    /// Records a received frame and the time its body took to arrive.
    pub fn received(&self, payload_bytes: usize, took: Duration) {
        let mut heard = lock(&self.heard);
        let frames = heard.map_or(1, |(earlier, _)| earlier.saturating_add(1));
        *heard = Some((frames, Instant::now()));
        drop(heard);
        if payload_bytes >= TRANSFER_BYTES_MIN {
            let (throughput, measured) = &mut *lock(&self.inbound);
            throughput.add(payload_bytes, took);
            *measured = Some(Instant::now());
        }
    }

    /// Records an outbound frame.
    pub fn sends(&self, payload_bytes: usize) {
        if payload_bytes >= TRANSFER_BYTES_MIN {
            *lock(&self.sent_large) = Some(Instant::now());
        }
    }

    /// When a large frame was last sent or received.
    pub fn last_transfer(&self) -> Option<Instant> {
        let (_, received) = *lock(&self.inbound);
        received.max(*lock(&self.sent_large))
    }

    /// Marks the peer as in use.
    pub fn uses(&self) {
        self.used.store(true, Ordering::Relaxed);
    }

    /// Whether the peer was used since the last call.
    pub fn take_used(&self) -> bool {
        self.used.swap(false, Ordering::Relaxed)
    }

    /// The number of frames received since the last call, and the time of the latest.
    pub fn take_heard(&self) -> Option<(u32, Instant)> {
        lock(&self.heard).take()
    }

    /// Inbound throughput in bytes per second, and the time of the latest sample.
    pub fn throughput(&self) -> Option<(f64, Instant)> {
        let (throughput, measured) = *lock(&self.inbound);
        throughput.bytes_per_s().zip(measured)
    }

    /// Returns true only on the first call, so that refused streams are logged once.
    pub fn is_first_refusal(&self) -> bool {
        !self.has_refused.swap(true, Ordering::Relaxed)
    }

    /// A permit for another inbound stream, or `None` at the limit.
    pub fn admit(&self, protocol: &'static str) -> Option<StreamPermit> {
        let permits = lock(&self.permits)
            .entry(protocol)
            .or_insert_with(|| Arc::new(Semaphore::new(STREAMS_PER_PEER_MAX)))
            .clone();
        permits.try_acquire_owned().ok().map(|permit| StreamPermit { _permit: permit })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_limited_per_protocol() {
        let link = Link::default();
        let mut held: Vec<_> =
            (0..STREAMS_PER_PEER_MAX).map(|_| link.admit("/one").expect("below the limit")).collect();
        assert!(link.admit("/one").is_none());
        assert!(link.admit("/other").is_some(), "each protocol has its own limit");
        held.pop();
        assert!(link.admit("/one").is_some(), "a closed stream releases its permit");
    }
}
