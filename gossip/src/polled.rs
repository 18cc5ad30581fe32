//! A [direct socket](crate::transport::socket) that no runtime waits for.
//!
//! Its owner looks for frames when it likes, for example between two steps of a computation. Each look is one system
//! call.

use std::io;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures::FutureExt;
use libp2p::PeerId;
use tokio_util::sync::CancellationToken;

use crate::direct::IDLE_MAX;
use crate::handle::Handle;
use crate::transport::frame::{Frame, Protocol};
use crate::transport::stream::{self, FrameStream};

/// The longest wait for the reply to the first frame.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for room in the socket's buffer.
const SEND_TIMEOUT: Duration = Duration::from_millis(2);

/// A stream of frames whose methods return at once. After an error it is of no further use.
pub struct PolledStream {
    stream: FrameStream,
    /// Cancelled when the swarm's connection to the same host closes.
    closed: CancellationToken,
    used_at: Instant,
}

/// Opens a direct socket to a connected member, and returns it with the reply to `greeting`.
///
/// # Errors
/// If there is no direct connection, or no reply.
pub async fn open_polled(
    gossip: &Handle,
    peer: PeerId,
    protocol: Protocol,
    greeting: &Frame,
) -> io::Result<(PolledStream, Frame)> {
    let (mut stream, closed) = stream::open_direct(&gossip.endpoint, &gossip.tls, peer, protocol).await?;
    let reply = tokio::time::timeout(GREETING_TIMEOUT, stream.exchange(greeting)).await?.map_err(io::Error::other)?;
    stream.leave_runtime()?;
    Ok((PolledStream { stream, closed, used_at: Instant::now() }, reply))
}

impl PolledStream {
    /// False once the peer is lost, or the server may be about to close an idle socket.
    pub fn is_usable(&self) -> bool {
        self.used_at.elapsed() < IDLE_MAX && !self.closed.is_cancelled() && self.stream.is_live()
    }

    /// Sends a frame that fits the socket's buffer.
    ///
    /// # Errors
    /// If the socket has failed, or stays full.
    pub fn send(&mut self, frame: &Frame) -> io::Result<()> {
        self.used_at = Instant::now();
        let deadline = self.used_at + SEND_TIMEOUT;
        let mut sending = pin!(self.stream.send(frame));
        loop {
            // Read before the attempt, so that a thread which was preempted makes one more.
            let is_last = Instant::now() >= deadline;
            match sending.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(sent) => return sent.map_err(io::Error::other),
                Poll::Pending if is_last => return Err(io::ErrorKind::TimedOut.into()),
                Poll::Pending => std::thread::yield_now(),
            }
        }
    }

    /// The next frame, if all of it has arrived.
    ///
    /// # Errors
    /// If the socket has failed or was closed.
    pub fn try_recv(&mut self) -> io::Result<Option<Frame>> {
        let Some(received) = self.stream.recv().now_or_never() else { return Ok(None) };
        received.map_err(io::Error::other)?.map(Some).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}
