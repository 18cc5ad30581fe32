//! One training stream, to a peer or to a command on this machine.

use std::pin::pin;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use coel_base::metrics::Metrics;
use coel_gossip::{FrameStream, StreamError};
use coel_os::channel::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::wire::{Assembler, Fault, HEARTBEAT, Packet, SILENCE};

/// Size of the length prefix of a packet on a command link.
const PREFIX_BYTES: usize = 4;

pub(crate) enum Link {
    Peer {
        stream: Box<FrameStream>,
        metrics: Arc<Metrics>,
        /// The time of the peer's last packet. `None` if the peer is not required to send heartbeats.
        heard_at: Option<Instant>,
    },
    /// A local `coel train` command. It needs no heartbeats, because the operating system reports when it exits.
    Command { stream: Stream, received: BytesMut, unsent: Bytes },
}

fn lost(cause: impl std::fmt::Display) -> Fault {
    Fault::Lost(format!("the connection was lost: {cause}"))
}

fn broken(error: StreamError) -> Fault {
    // The `PeerLost` message has the peer's id, which is redundant because callers add the peer's name.
    if matches!(error, StreamError::PeerLost { .. }) { lost("the node is down or unreachable") } else { lost(error) }
}

fn silent() -> Fault {
    Fault::Lost(format!("no response for {} s", SILENCE.as_secs()))
}

impl Link {
    /// A stream that a peer has opened. That peer must send heartbeats.
    pub fn accepted(stream: FrameStream, metrics: Arc<Metrics>) -> Self {
        Self::Peer { stream: Box::new(stream), metrics, heard_at: Some(Instant::now()) }
    }

    /// A stream that this node has opened. Receiving on it has no timeout.
    pub fn opened(stream: FrameStream, metrics: Arc<Metrics>) -> Self {
        Self::Peer { stream: Box::new(stream), metrics, heard_at: None }
    }

    pub fn to_command(stream: Stream) -> Self {
        Self::Command { stream, received: BytesMut::new(), unsent: Bytes::new() }
    }

    /// Sends a packet. On a peer link this is not cancel-safe: the stream is unusable after a cancellation. On a
    /// command link it is cancel-safe, because the next call first sends the rest of the cancelled packet.
    pub async fn send(&mut self, packet: &Packet) -> Result<(), Fault> {
        match self {
            Self::Peer { stream, metrics, .. } => {
                let frame = packet.to_frame();
                metrics.training.bytes_sent.inc_by(frame.payload.len() as u64);
                timeout(SILENCE, stream.send(&frame)).await.map_err(|_| silent())?.map_err(broken)
            }
            Self::Command { stream, unsent, .. } => {
                stream.write_all_buf(unsent).await.map_err(lost)?;
                *unsent = packet.to_bytes().into();
                stream.write_all_buf(unsent).await.map_err(lost)
            }
        }
    }

    /// Receives a packet. Cancel-safe.
    pub async fn recv(&mut self) -> Result<Packet, Fault> {
        match self {
            Self::Peer { stream, metrics, heard_at } => {
                let received = match *heard_at {
                    Some(at) => timeout_at(at + SILENCE, stream.recv()).await.map_err(|_| silent())?,
                    None => stream.recv().await,
                };
                let frame = received.map_err(broken)?.ok_or_else(|| lost("the node closed it"))?;
                *heard_at = heard_at.map(|_| Instant::now());
                metrics.training.bytes_received.inc_by(frame.payload.len() as u64);
                Packet::from_frame(frame)
            }
            Self::Command { stream, received, .. } => loop {
                // A packet's length is never 0, so 0 stands for an incomplete prefix.
                let length = match received.first_chunk() {
                    Some(prefix) => Packet::length(*prefix)?,
                    None => 0,
                };
                if length > 0 && received.len() >= PREFIX_BYTES + length {
                    received.advance(PREFIX_BYTES);
                    return Packet::from_body(received.split_to(length).freeze());
                }
                received.reserve(PREFIX_BYTES + length - received.len());
                if stream.read_buf(received).await.map_err(lost)? == 0 {
                    return Err(lost("the command ended"));
                }
            },
        }
    }

    pub async fn send_message(&mut self, message: impl Into<Bytes>) -> Result<(), Fault> {
        for packet in Packet::of_message(message.into()) {
            self.send(&packet).await?;
        }
        Ok(())
    }

    pub async fn recv_message(&mut self, bytes_max: usize) -> Result<Vec<u8>, Fault> {
        let mut message = Assembler::new(bytes_max);
        let mut quiet_since = None;
        loop {
            match self.recv().await? {
                Packet::Data { rest, bytes } => {
                    if let Some(message) = message.push(rest, &bytes)? {
                        return Ok(message);
                    }
                    // Send heartbeats while a long message arrives. On a slow link the sender already waits for the
                    // reply while its request is still in flight, and would otherwise time out.
                    if quiet_since.get_or_insert_with(Instant::now).elapsed() >= HEARTBEAT {
                        quiet_since = None;
                        self.send(&Packet::Alive).await?;
                    }
                }
                Packet::Fault(fault) => return Err(fault),
                Packet::Alive | Packet::Progress { .. } => {}
            }
        }
    }

    /// Runs `work` and sends `heartbeat` meanwhile. Cancels the work if the other side disconnects.
    pub async fn during<T>(
        &mut self,
        work: impl Future<Output = Result<T, Fault>>,
        heartbeat: impl Fn() -> Packet,
    ) -> Result<T, Fault> {
        let mut work = pin!(work);
        let mut due = pin!(sleep(HEARTBEAT));
        loop {
            tokio::select! {
                done = &mut work => return done,
                () = &mut due => {
                    self.send(&heartbeat()).await?;
                    due.as_mut().reset(Instant::now() + HEARTBEAT);
                }
                packet = self.recv() => if packet? != Packet::Alive {
                    return Err(Fault::invalid("a request came before the reply to the previous one"));
                },
            }
        }
    }

    /// Sends the fault in `result`, if any, and then discards incoming packets until the other side closes the stream.
    /// If this side closed the stream first, the last packet could be dropped unread.
    pub async fn finish(mut self, result: Result<(), Fault>) {
        if let Err(fault) = result
            && self.send(&Packet::Fault(fault)).await.is_err()
        {
            return;
        }
        while self.recv().await.is_ok() {}
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    async fn pair() -> (Link, Link) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("s");
        let mut listener = coel_os::channel::Listener::bind(&path).unwrap();
        let (one, other) = tokio::try_join!(listener.accept(), coel_os::channel::connect(&path)).unwrap();
        (Link::to_command(one), Link::to_command(other))
    }

    #[tokio::test]
    async fn work_is_cancelled_on_disconnect() {
        let (mut host, command) = pair().await;
        drop(command);
        let ended = host.during(std::future::pending::<Result<(), _>>(), || Packet::Alive).await;
        assert_matches!(ended, Err(Fault::Lost(_)));
    }

    #[tokio::test]
    async fn the_sender_of_an_oversized_message_reads_why_it_was_refused() {
        let (mut host, mut command) = pair().await;
        let host = tokio::spawn(async move {
            let received = host.recv_message(1 << 20).await;
            host.finish(received.map(drop)).await;
        });
        command.send_message(vec![0; 4 << 20]).await.unwrap();
        let refusal = command.recv_message(16).await.unwrap_err();
        assert!(matches!(&refusal, Fault::Failed(why) if why.contains("4194304 bytes")), "{refusal}");
        drop(command);
        host.await.unwrap();
    }
}
