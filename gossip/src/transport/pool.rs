//! A pool of request streams per member and protocol.
//!
//! A pooled stream is always at a frame boundary. At most [`CONCURRENT_MAX`] requests per member and protocol are in
//! flight, and the rest queue. Callers enforce deadlines. The pool retries only if a stream died while idle or a
//! connection closed while one was being opened.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_os::sync::lock;
use libp2p::PeerId;
use tokio::sync::Semaphore;

use super::endpoint::Endpoint;
use super::frame::{Frame, Protocol};
use super::link::STREAMS_PER_PEER_MAX;
use super::stream::{self, FrameStream};
use super::substreams::NEGOTIATING_MAX;
use crate::error::{OpenError, RequestError, StreamError};

/// Maximum requests in flight per member and protocol: enough for every layer of a few sequences, and far below a
/// connection's stream limit.
const CONCURRENT_MAX: usize = 32;
const _: () = assert!(2 * CONCURRENT_MAX <= STREAMS_PER_PEER_MAX && CONCURRENT_MAX <= NEGOTIATING_MAX);
/// Maximum idle streams per member and protocol.
const IDLE_MAX: usize = 8;
/// Time for which the idle streams to an unmonitored member are kept. They keep its connections open.
pub const IDLE_STREAM_TTL: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Slot {
    idle: Mutex<Vec<FrameStream>>,
    turns: Semaphore,
    /// When a request last began.
    used: Mutex<Instant>,
}

#[derive(Debug, Default)]
pub(crate) struct StreamPool {
    slots: Mutex<HashMap<(PeerId, &'static str), Arc<Slot>>>,
}

impl StreamPool {
    fn slot(&self, peer: PeerId, protocol: Protocol) -> Arc<Slot> {
        let now = Instant::now();
        let fresh =
            || Arc::new(Slot { idle: Mutex::default(), turns: Semaphore::new(CONCURRENT_MAX), used: Mutex::new(now) });
        let slot = lock(&self.slots).entry((peer, protocol.name)).or_insert_with(fresh).clone();
        *lock(&slot.used) = now;
        slot
    }

    /// Drops the streams that have been idle for [`IDLE_STREAM_TTL`], except those of the peers to `keep`.
    pub fn expire(&self, keep: impl Fn(&PeerId) -> bool, now: Instant) {
        lock(&self.slots).retain(|(peer, _), slot| keep(peer) || now < *lock(&slot.used) + IDLE_STREAM_TTL);
    }

    /// Drops the idle streams of `peer`.
    pub fn forget(&self, peer: &PeerId) {
        lock(&self.slots).retain(|(of, _), _| of != peer);
    }

    /// One request and its reply, on an idle stream or a new one.
    pub async fn exchange(
        &self,
        endpoint: &Endpoint,
        peer: PeerId,
        protocol: Protocol,
        frame: &Frame,
    ) -> Result<Frame, RequestError> {
        let slot = self.slot(peer, protocol);
        let _turn = slot.turns.acquire().await.expect("the semaphore is never closed");
        if let Some(mut stream) = slot.take() {
            match stream.exchange(frame).await {
                Ok(reply) => {
                    slot.give_back(stream);
                    return Ok(reply);
                }
                Err(error) if !stream.is_receiving() && died_idle(&error) => {
                    tracing::debug!(%peer, protocol = protocol.name, %error, "an idle stream had died; opening another");
                }
                Err(error) => return Err(error.into()),
            }
        }
        let mut stream = match stream::open(endpoint, peer, protocol).await {
            // The connection closed during the open, but there may be another. Nothing has been sent yet.
            Err(OpenError::Io { .. }) => stream::open(endpoint, peer, protocol).await?,
            opened => opened?,
        };
        let reply = stream.exchange(frame).await?;
        // Not pooled for non-members, since an idle stream would keep their connection alive.
        if endpoint.is_member(&peer) {
            slot.give_back(stream);
        }
        Ok(reply)
    }
}

impl Slot {
    /// The most recently used stream, which is the least likely to have died.
    fn take(&self) -> Option<FrameStream> {
        let mut idle = lock(&self.idle);
        idle.retain(FrameStream::is_live);
        idle.pop()
    }

    fn give_back(&self, stream: FrameStream) {
        let mut idle = lock(&self.idle);
        if idle.len() < IDLE_MAX && stream.is_live() {
            idle.push(stream);
        }
    }
}

/// Whether the error is consistent with the peer having closed the stream while it was idle.
fn died_idle(error: &StreamError) -> bool {
    matches!(error, StreamError::Closed { .. } | StreamError::Io { .. })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_streams_expire_unless_their_peer_is_kept() {
        let pool = StreamPool::default();
        let [kept, other] = [PeerId::random(), PeerId::random()];
        let start = Instant::now();
        for peer in [kept, other] {
            pool.slot(peer, Protocol::new("/test", 1));
        }
        let left_at = |now| {
            pool.expire(|peer| *peer == kept, now);
            [kept, other].map(|peer| lock(&pool.slots).contains_key(&(peer, "/test")))
        };
        assert_eq!(left_at(start + IDLE_STREAM_TTL / 2), [true, true]);
        assert_eq!(left_at(Instant::now() + IDLE_STREAM_TTL), [true, false]);
    }
}
