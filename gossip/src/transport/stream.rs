//! Opens, accepts and operates framed streams between two nodes.
//!
//! A stream is open only after the server has accepted it by sending one byte. The queue between the swarm and a server
//! silently drops streams on overflow, and the byte lets the opener tell a dropped stream from a slow server and retry.
//! On a members-only protocol, non-members get no byte and no reason.
//!
//! Each peer holds a bounded number of streams, and operations fail when the peer's link is cut. Stream reuse is
//! handled by `pool`.
//!
//! A member may also open a stream on a [direct socket](super::socket). The same rules apply to it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::Either;
use futures::{AsyncReadExt, AsyncWriteExt};
use libp2p::PeerId;
use rand::RngExt;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::endpoint::Endpoint;
use super::frame::{Frame, FrameError, Framed, Protocol};
use super::link::{Link, StreamPermit};
use super::socket::{self, Carrier};
use super::tls::Tls;
use crate::error::{OpenError, ServeError, StreamError};
use crate::membership::liveness::Liveness;

const ACCEPTED: u8 = 0x06;
/// Timeout for connecting and being accepted.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of attempts before a stream that is closed without being accepted counts as refused.
const OPEN_TRIES: u32 = 6;
/// Timeout for writing the accept byte.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time an inbound stream waits for the driver to register its connection.
const LINK_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum accepted streams queued for a server: a full burst from each of eight peers. Overflow is dropped, and the
/// openers retry.
const BACKLOG: usize = 256;
/// Maximum frame size on a direct socket. Those are for short exchanges.
const DIRECT_FRAME_BYTES_MAX: u32 = 1 << 20;

/// Access control for a protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Members only. Other peers' streams are closed without a reply.
    Members,
    /// Any peer that connects. The server must bound its work for non-members.
    Anyone,
}

/// A stream of frames with one peer. One frame at a time each way; dropping it resets it.
pub struct FrameStream {
    framed: Framed<Carrier>,
    link: Arc<Link>,
    peer: PeerId,
    protocol: Protocol,
    /// Held by inbound streams.
    _permit: Option<StreamPermit>,
}

impl FrameStream {
    fn new(
        stream: Carrier,
        link: Arc<Link>,
        peer: PeerId,
        protocol: Protocol,
        permit: Option<StreamPermit>,
    ) -> FrameStream {
        let bytes_max = if is_direct(&stream) { DIRECT_FRAME_BYTES_MAX } else { u32::MAX };
        let framed = Framed::new(stream, protocol.frame_bytes_max.min(bytes_max));
        FrameStream { framed, link, peer, protocol, _permit: permit }
    }

    pub fn peer(&self) -> PeerId {
        self.peer
    }

    /// Whether the stream has a socket of its own, which the task that uses the stream reads and writes.
    pub fn is_direct(&self) -> bool {
        is_direct(self.framed.io_ref())
    }

    /// Makes the current tokio runtime wait for a direct stream's socket, so that no other thread wakes for it.
    ///
    /// # Errors
    /// [`StreamError::Io`]; the stream is unusable afterwards.
    pub fn move_here(&mut self) -> Result<(), StreamError> {
        let Either::Right(tls) = self.framed.io() else { return Ok(()) };
        let (buffered, _) = tls.get_mut();
        let moved = buffered.get_mut().move_here();
        moved.map_err(|cause| self.error(cause.into()))
    }

    /// Takes a direct stream's socket from its runtime. Nothing wakes a task for it afterwards.
    pub(crate) fn leave_runtime(&mut self) -> io::Result<()> {
        let Either::Right(tls) = self.framed.io() else { return Err(io::ErrorKind::Unsupported.into()) };
        let (buffered, _) = tls.get_mut();
        buffered.get_mut().leave_runtime()
    }

    /// Sends one frame and flushes it.
    ///
    /// Not cancel-safe: if the future is dropped partway, later sends fail with [`StreamError::Torn`].
    ///
    /// # Errors
    /// [`StreamError`]; a frame over the limit is refused before a byte is sent, and the stream stays usable.
    pub async fn send(&mut self, frame: &Frame) -> Result<(), StreamError> {
        self.link.sends(frame.payload.len());
        self.note_use();
        let sent = tokio::select! {
            biased;
            () = self.link.cut.cancelled() => return Err(self.lost()),
            sent = self.framed.send(frame) => sent,
        };
        sent.map_err(|error| self.error(error))
    }

    /// The next frame, or `None` if the peer closed the stream between frames. Cancel-safe.
    ///
    /// # Errors
    /// [`StreamError`]; the stream is unusable afterwards.
    pub async fn recv(&mut self) -> Result<Option<Frame>, StreamError> {
        let received = tokio::select! {
            biased;
            () = self.link.cut.cancelled() => return Err(self.lost()),
            received = self.framed.recv() => received,
        };
        let received = received.map_err(|error| self.error(error))?;
        // The end of a stream is no use, or closing idle streams would make the peer monitor this node again.
        Ok(received.map(|received| {
            self.note_use();
            // A direct socket's thread may be busy before or during a frame, so its timing is no sample of the link.
            let timed_bytes = if self.is_direct() { 0 } else { received.frame.payload.len() };
            self.link.received(timed_bytes, received.took);
            received.frame
        }))
    }

    /// Sends `frame` and waits for its reply.
    pub(crate) async fn exchange(&mut self, frame: &Frame) -> Result<Frame, StreamError> {
        self.send(frame).await?;
        let closed = StreamError::Closed { peer: self.peer, protocol: self.protocol.name };
        self.recv().await?.ok_or(closed)
    }

    /// Flushes and closes the stream, ignoring errors.
    pub async fn close(mut self) {
        tokio::select! {
            () = self.link.cut.cancelled() => {}
            _ = self.framed.io().close() => {}
        }
    }

    /// Whether the peer's link has not been cut.
    pub(crate) fn is_live(&self) -> bool {
        !self.link.cut.is_cancelled()
    }

    /// Whether a frame has begun to arrive.
    pub(crate) fn is_receiving(&self) -> bool {
        self.framed.is_receiving()
    }

    fn note_use(&self) {
        if self.protocol.is_use {
            self.link.uses();
        }
    }

    fn lost(&self) -> StreamError {
        StreamError::PeerLost { peer: self.peer, protocol: self.protocol.name }
    }

    fn error(&self, error: FrameError) -> StreamError {
        let peer = self.peer;
        let protocol = self.protocol.name;
        match error {
            FrameError::TooLarge { bytes, max } => StreamError::FrameTooLarge { peer, protocol, bytes, max },
            FrameError::HeaderTooLarge { bytes } => StreamError::HeaderTooLarge { bytes },
            FrameError::Malformed { .. } => StreamError::Malformed { peer, protocol },
            FrameError::Truncated => StreamError::Closed { peer, protocol },
            FrameError::Torn => StreamError::Torn { peer, protocol },
            FrameError::Io(cause) => StreamError::Io { peer, protocol, cause },
        }
    }
}

fn is_direct(stream: &Carrier) -> bool {
    matches!(stream, Either::Right(_))
}

/// Opens a stream on a direct socket to a connected member. The token is cancelled when the swarm's connection to the
/// same host closes.
pub(crate) async fn open_direct(
    endpoint: &Endpoint,
    tls: &Tls,
    peer: PeerId,
    protocol: Protocol,
) -> io::Result<(FrameStream, CancellationToken)> {
    let opening = async {
        let link = connected_link(endpoint, peer).await.map_err(io::Error::other)?;
        let known = endpoint.peers.borrow().get(&peer).map(|view| view.addresses.clone()).unwrap_or_default();
        let (listener, closed) = endpoint.streams.listener(&peer, &known).ok_or(io::ErrorKind::AddrNotAvailable)?;
        let stream = socket::connect(tls, listener, peer, protocol.name).await?;
        let stream = once_accepted(stream, &link, peer, protocol).await.ok_or(io::ErrorKind::ConnectionRefused)?;
        Ok((stream, closed))
    };
    tokio::time::timeout(OPEN_TIMEOUT, opening).await?
}

/// Opens a stream to a connected peer, or to a member that is about to be.
pub(crate) async fn open(endpoint: &Endpoint, peer: PeerId, protocol: Protocol) -> Result<FrameStream, OpenError> {
    let opened = tokio::time::timeout(OPEN_TIMEOUT, open_with_retries(endpoint, peer, protocol)).await;
    opened.unwrap_or(Err(OpenError::TimedOut { peer, protocol: protocol.name, after: OPEN_TIMEOUT }))
}

async fn open_with_retries(endpoint: &Endpoint, peer: PeerId, protocol: Protocol) -> Result<FrameStream, OpenError> {
    let link = connected_link(endpoint, peer).await?;
    let opening = async {
        for attempt in 1..=OPEN_TRIES {
            if let Some(stream) = open_once(endpoint, &link, peer, protocol).await? {
                return Ok(stream);
            }
            // Jittered backoff that grows with each attempt.
            let pause_ms = rand::rng().random_range(5..30) * u64::from(attempt);
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
        Err(OpenError::Refused { peer, protocol: protocol.name })
    };
    tokio::select! {
        biased;
        () = link.cut.cancelled() => Err(OpenError::Unreachable { peer }),
        opened = opening => opened,
    }
}

/// `None` if the far side closed the stream without accepting it.
async fn open_once(
    endpoint: &Endpoint,
    link: &Arc<Link>,
    peer: PeerId,
    protocol: Protocol,
) -> Result<Option<FrameStream>, OpenError> {
    let stream = endpoint.streams.open(peer, protocol.name).await?;
    Ok(once_accepted(Either::Left(stream), link, peer, protocol).await)
}

/// Waits for the accept byte.
async fn once_accepted(mut stream: Carrier, link: &Arc<Link>, peer: PeerId, protocol: Protocol) -> Option<FrameStream> {
    let mut answer = [0];
    match stream.read(&mut answer).await {
        Ok(1) if answer[0] == ACCEPTED => Some(FrameStream::new(stream, link.clone(), peer, protocol, None)),
        Ok(_) | Err(_) => None,
    }
}

/// Waits until `peer` is connected. Fails if it is down or not a member, or if the driver has stopped.
async fn connected_link(endpoint: &Endpoint, peer: PeerId) -> Result<Arc<Link>, OpenError> {
    let mut peers = endpoint.peers.subscribe();
    loop {
        // Read before the link, so that any later change wakes the wait below.
        let is_down = peers.borrow_and_update().get(&peer).is_some_and(|view| view.liveness == Liveness::Down);
        if let Some(link) = endpoint.link(&peer) {
            return Ok(link);
        }
        if !endpoint.is_member(&peer) {
            return Err(OpenError::UnknownPeer { peer });
        }
        if is_down || endpoint.stopped.is_cancelled() {
            return Err(OpenError::Unreachable { peer });
        }
        // If the queue is full, the next view update causes a retry.
        let _ = endpoint.wanted.try_send(peer);
        tokio::select! {
            () = endpoint.stopped.cancelled() => {}
            _ = peers.changed() => {}
        }
    }
}

/// Inbound streams of one protocol. Streams per peer are bounded, so a server may spawn a task for each. Dropping this
/// stops serving the protocol.
#[derive(Debug)]
pub struct Incoming {
    streams: mpsc::Receiver<(PeerId, FrameStream)>,
}

impl Incoming {
    /// The next accepted stream and the peer that opened it; `None` once the node has shut down.
    pub async fn next(&mut self) -> Option<(PeerId, FrameStream)> {
        self.streams.recv().await
    }
}

impl std::fmt::Debug for FrameStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FrameStream").field("peer", &self.peer).field("protocol", &self.protocol).finish()
    }
}

pub(crate) fn serve(endpoint: &Arc<Endpoint>, protocol: Protocol, access: Access) -> Result<Incoming, ServeError> {
    let opened = endpoint.streams.accept(protocol.name, BACKLOG)?;
    let (accepted, streams) = mpsc::channel(BACKLOG);
    endpoint.runtime.spawn(accept(endpoint.clone(), opened, protocol, access, accepted));
    Ok(Incoming { streams })
}

/// Drains the swarm's queue without blocking. Anything that waits runs in a spawned task.
async fn accept(
    endpoint: Arc<Endpoint>,
    mut opened: mpsc::Receiver<(PeerId, Carrier)>,
    protocol: Protocol,
    access: Access,
    accepted: mpsc::Sender<(PeerId, FrameStream)>,
) {
    let mut has_warned = false;
    loop {
        let next = tokio::select! {
            () = accepted.closed() => break,
            () = endpoint.stopped.cancelled() => break,
            next = opened.recv() => next,
        };
        let Some((peer, mut stream)) = next else { break };
        // The swarm's limits on non-members do not count direct sockets.
        let needs_member = access == Access::Members || is_direct(&stream);
        if needs_member && !endpoint.is_member(&peer) {
            tracing::debug!(%peer, protocol = protocol.name, "closed a stream from a non-member");
            // An error means that there is no receiver.
            let _ = endpoint.unauthorized.send(peer);
            continue;
        }
        let Ok(backlog_slot) = accepted.clone().try_reserve_owned() else {
            // Logged once, so that a flood of streams cannot fill the disk.
            if !has_warned {
                has_warned = true;
                tracing::warn!(%peer, protocol = protocol.name, "the stream backlog is full; closing new streams");
            }
            continue;
        };
        let endpoint = endpoint.clone();
        // The reserved backlog entry bounds the number of these tasks.
        tokio::spawn(async move {
            // The connection runs in its own task, so a stream can arrive before the driver has registered the
            // connection.
            let Ok(Some(link)) = tokio::time::timeout(LINK_TIMEOUT, endpoint.linked(&peer)).await else {
                return;
            };
            let Some(permit) = link.admit(protocol.name) else {
                if link.is_first_refusal() {
                    tracing::warn!(%peer, protocol = protocol.name, "a peer has too many streams open; closing new ones");
                }
                return;
            };
            let write_accept_byte = async {
                stream.write_all(&[ACCEPTED]).await?;
                stream.flush().await
            };
            if let Ok(Ok(())) = tokio::time::timeout(ACCEPT_TIMEOUT, write_accept_byte).await {
                backlog_slot.send((peer, FrameStream::new(stream, link, peer, protocol, Some(permit))));
            }
        });
    }
}
