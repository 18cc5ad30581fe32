//! Requests on [direct sockets](crate::transport::socket), for a thread that must not wait for the swarm's.
//!
//! A request never waits for a socket. Without an idle one it takes a multiplexed stream, and a socket is opened in the
//! background. A request whose socket fails is repeated on such a stream, so requests must be idempotent.
//!
//! A socket is used only while the swarm's connection to the same host lives. The swarm's probes therefore cover it,
//! for example when an address changes.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_os::sync::lock;
use libp2p::PeerId;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::error::{OpenError, RequestError, StreamError};
use crate::handle::Handle;
use crate::transport::frame::{Frame, Protocol};
use crate::transport::stream::{self, FrameStream};

/// Time without a request after which a server should close a direct socket.
pub const DIRECT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a pool stops using an idle socket, so that no request races with the server's timeout.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(50);
/// Maximum sockets per peer. Further concurrent requests take multiplexed streams.
const SOCKETS_MAX: usize = 4;
/// The pause before the next socket is opened, after one has broken. Each failed open doubles it.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(256);

/// Direct sockets of one protocol. All requests must run on the same tokio runtime, which need not be the swarm's.
/// Clones share the sockets.
#[derive(Clone)]
pub struct DirectPool {
    gossip: Handle,
    protocol: Protocol,
    slots: Arc<Mutex<HashMap<PeerId, Slot>>>,
}

/// The sockets to one peer.
#[derive(Default)]
struct Slot {
    /// The most recently used last.
    idle: Vec<Pooled>,
    /// Each socket holds a clone, also during a request.
    count: Arc<()>,
    attempts: Attempts,
}

struct Pooled {
    stream: FrameStream,
    /// Cancelled when the swarm's connection closes.
    closed: CancellationToken,
    /// Whether the requests' runtime waits for it. Until its first use, the swarm's does.
    has_moved: bool,
    used_at: Instant,
    _counted: Arc<()>,
}

/// Decides when a socket to one peer may be opened.
#[derive(Default)]
struct Attempts {
    is_opening: bool,
    not_before: Option<Instant>,
    /// The pause after the latest open, if that failed.
    pause: Duration,
}

impl Attempts {
    /// Whether to open a socket now. If so, [`Self::end`] must follow.
    fn begin(&mut self, now: Instant) -> bool {
        let may_open = !self.is_opening && self.not_before.is_none_or(|time| now >= time);
        self.is_opening |= may_open;
        may_open
    }

    fn end(&mut self, has_opened: bool, now: Instant) {
        self.is_opening = false;
        self.pause = if has_opened { Duration::ZERO } else { (2 * self.pause).clamp(PAUSE_MIN, PAUSE_MAX) };
        self.not_before = Some(now + self.pause);
    }

    fn note_broken(&mut self, now: Instant) {
        self.not_before = self.not_before.max(Some(now + PAUSE_MIN));
    }
}

impl Pooled {
    fn is_usable(&self, now: Instant) -> bool {
        now < self.used_at + IDLE_MAX && !self.closed.is_cancelled() && self.stream.is_live()
    }

    /// `None` if the socket is of no further use, for a reason that need not affect the swarm's streams.
    async fn exchange(&mut self, frame: &Frame) -> Option<Result<Frame, StreamError>> {
        if !std::mem::replace(&mut self.has_moved, true) {
            self.stream.move_here().ok()?;
        }
        match self.closed.run_until_cancelled(self.stream.exchange(frame)).await? {
            outcome @ (Ok(_) | Err(StreamError::PeerLost { .. })) => Some(outcome),
            Err(error) => {
                tracing::debug!(%error, "a direct socket failed; repeating the request on a multiplexed stream");
                None
            }
        }
    }
}

impl DirectPool {
    pub fn new(gossip: Handle, protocol: Protocol) -> Self {
        Self { gossip, protocol, slots: Arc::default() }
    }

    /// Like [`Handle::request`]. With an idle socket, the first poll sends the frame.
    ///
    /// # Errors
    /// As for [`Handle::request`].
    pub async fn request(&self, peer: PeerId, frame: Frame, deadline: Duration) -> Result<Frame, RequestError> {
        let since = Instant::now();
        let late = || RequestError::TimedOut { peer, protocol: self.protocol.name, after: deadline };
        if let Some(mut socket) = self.take(peer, since) {
            let exchange = self.gossip.endpoint.watching(peer, socket.exchange(&frame));
            let outcome = tokio::time::timeout(deadline, exchange).await;
            match outcome {
                Ok(Some(Ok(reply))) => {
                    self.give_back(peer, socket);
                    return Ok(reply);
                }
                Ok(Some(Err(lost))) => return Err(lost.into()),
                Ok(None) => self.discard(peer),
                Err(_) => {
                    self.discard(peer);
                    return Err(late());
                }
            }
        }
        match self.request_multiplexed(peer, frame, deadline.saturating_sub(since.elapsed())).await {
            Err(RequestError::TimedOut { .. }) => Err(late()),
            outcome => outcome,
        }
    }

    /// Runs on the swarm's runtime, because opening a stream takes several round trips, and the caller's thread may be
    /// busy in between.
    async fn request_multiplexed(&self, peer: PeerId, frame: Frame, deadline: Duration) -> Result<Frame, RequestError> {
        let gossip = self.gossip.clone();
        let protocol = self.protocol;
        let request = async move { gossip.request(peer, protocol, frame, deadline).await };
        let task = AbortOnDropHandle::new(self.gossip.endpoint.runtime.spawn(request));
        task.await.unwrap_or(Err(OpenError::Unreachable { peer }.into()))
    }

    /// An idle socket. If there is none, opens one for later requests.
    fn take(&self, peer: PeerId, now: Instant) -> Option<Pooled> {
        let mut slots = lock(&self.slots);
        let slot = slots.entry(peer).or_default();
        slot.idle.retain(|socket| socket.is_usable(now));
        let socket = slot.idle.pop();
        let has_room = Arc::strong_count(&slot.count) - 1 < SOCKETS_MAX;
        if socket.is_none() && has_room && slot.attempts.begin(now) {
            let counted = slot.count.clone();
            slots.retain(|other, _| *other == peer || self.gossip.endpoint.is_member(other));
            drop(slots);
            self.gossip.endpoint.runtime.spawn(self.clone().add_socket(peer, counted));
        }
        socket
    }

    fn give_back(&self, peer: PeerId, socket: Pooled) {
        lock(&self.slots).entry(peer).or_default().idle.push(Pooled { used_at: Instant::now(), ..socket });
    }

    /// Drops the peer's idle sockets after another has failed, since they are likely to fail too.
    fn discard(&self, peer: PeerId) {
        if let Some(slot) = lock(&self.slots).get_mut(&peer) {
            slot.idle.clear();
            slot.attempts.note_broken(Instant::now());
        }
    }

    async fn add_socket(self, peer: PeerId, counted: Arc<()>) {
        let opened = stream::open_direct(&self.gossip.endpoint, &self.gossip.tls, peer, self.protocol).await;
        lock(&self.slots).entry(peer).or_default().attempts.end(opened.is_ok(), Instant::now());
        match opened {
            Ok((stream, closed)) => {
                let socket = Pooled { stream, closed, has_moved: false, used_at: Instant::now(), _counted: counted };
                self.give_back(peer, socket);
            }
            Err(error) => tracing::debug!(%peer, %error, "no direct socket; requests stay on multiplexed streams"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_opens_back_off_until_one_succeeds() {
        let mut attempts = Attempts::default();
        let mut now = Instant::now();
        for pause_s in [1, 2, 4, 8, 16, 32, 64, 128, 256, 256] {
            assert!(attempts.begin(now) && !attempts.begin(now), "one open at a time");
            attempts.end(false, now);
            now += Duration::from_secs(pause_s);
            assert!(!attempts.begin(now - Duration::from_millis(1)));
        }
        assert!(attempts.begin(now));
        attempts.end(true, now);
        assert!(attempts.begin(now));
        attempts.end(true, now);
        attempts.note_broken(now);
        assert!(!attempts.begin(now) && attempts.begin(now + PAUSE_MIN));
    }
}
