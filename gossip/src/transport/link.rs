//! What the streams of one peer share.
//!
//! Owns [`Link`], one per peer from its first connection to its last. Invariants: when a peer goes down or loses its last
//! connection its link is cut, and everything that waits on a stream of it ends at once, whatever the transport believes;
//! of each protocol a peer has at most [`STREAMS_PER_PEER_MAX`] streams open to us.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::membership::measure::{TRANSFER_BYTES_MIN, Throughput};
use crate::sync::lock;

/// Streams of one protocol that a peer may have open to us; each costs its server a task. Twice what the pool of an honest
/// peer keeps on the wire, because a caller whose deadline has passed opens another stream while the old one is being
/// served.
pub(crate) const STREAMS_PER_PEER_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Link {
    /// Cancelled when the link is cut.
    pub cut: CancellationToken,
    /// Frames that came in since the driver looked, and when the last one did.
    heard: Mutex<Option<(u32, Instant)>>,
    /// Whether anything but gossip was sent or came in since then.
    used: AtomicBool,
    /// With the time of the last sample.
    inbound: Mutex<(Throughput, Option<Instant>)>,
    /// When a large frame was last sent.
    sent_large: Mutex<Option<Instant>>,
    /// Places for the peer's streams, by protocol.
    places: Mutex<HashMap<&'static str, Arc<Semaphore>>>,
    has_refused: AtomicBool,
}

/// A peer's right to one stream, until it is dropped.
#[derive(Debug)]
pub(crate) struct Place {
    _permit: OwnedSemaphorePermit,
}

impl Link {
    /// A frame with this payload came in, and its body took this long.
    pub fn received(&self, payload_bytes: usize, took: Duration) {
        let mut heard = lock(&self.heard);
        *heard = Some((heard.map_or(1, |(frames, _)| frames.saturating_add(1)), Instant::now()));
        drop(heard);
        if payload_bytes >= TRANSFER_BYTES_MIN {
            let (throughput, measured) = &mut *lock(&self.inbound);
            throughput.add(payload_bytes, took);
            *measured = Some(Instant::now());
        }
    }

    /// A frame with this payload is being sent.
    pub fn sends(&self, payload_bytes: usize) {
        if payload_bytes >= TRANSFER_BYTES_MIN {
            *lock(&self.sent_large) = Some(Instant::now());
        }
    }

    /// When a large frame last went either way.
    pub fn last_transfer(&self) -> Option<Instant> {
        let received = lock(&self.inbound).1;
        received.max(*lock(&self.sent_large))
    }

    /// The peer is in use.
    pub fn uses(&self) {
        self.used.store(true, Ordering::Relaxed);
    }

    /// Whether it was since the last call.
    pub fn take_used(&self) -> bool {
        self.used.swap(false, Ordering::Relaxed)
    }

    /// How many frames came in since the last call, and when the last one did.
    pub fn take_heard(&self) -> Option<(u32, Instant)> {
        lock(&self.heard).take()
    }

    /// Bytes a second of large frames, and when the last one came in.
    pub fn throughput(&self) -> Option<(f64, Instant)> {
        let (throughput, measured) = *lock(&self.inbound);
        throughput.bytes_per_s().zip(measured)
    }

    /// Whether the peer has had no stream refused before.
    pub fn is_first_refusal(&self) -> bool {
        !self.has_refused.swap(true, Ordering::Relaxed)
    }

    /// A place for one more stream that the peer opens, unless it has too many.
    pub fn admit(&self, protocol: &'static str) -> Option<Place> {
        let places = lock(&self.places)
            .entry(protocol)
            .or_insert_with(|| Arc::new(Semaphore::new(STREAMS_PER_PEER_MAX)))
            .clone();
        places.try_acquire_owned().ok().map(|permit| Place { _permit: permit })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_has_so_many_streams_of_a_protocol_and_no_more() {
        let link = Link::default();
        let mut held: Vec<_> = (0..STREAMS_PER_PEER_MAX).map(|_| link.admit("/one").expect("a place")).collect();
        assert!(link.admit("/one").is_none());
        assert!(link.admit("/other").is_some(), "each protocol has places of its own");
        held.pop();
        assert!(link.admit("/one").is_some(), "a stream that ended gives its place back");
    }
}
