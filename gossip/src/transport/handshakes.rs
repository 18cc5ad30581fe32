//! Limits the number and duration of inbound handshakes.
//!
//! At the limit, a new handshake evicts an old one. libp2p's own limit rejects the new one instead, which lets a client
//! that fills it lock everyone out. Members get no preference, because a peer's identity is unknown until its handshake
//! completes.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use libp2p::Multiaddr;
use libp2p::core::transport::{Boxed, DialOpts, ListenerId, Transport, TransportError, TransportEvent};
use tokio_util::sync::CancellationToken;

use super::slots::Slots;

/// Timeout for an inbound handshake, which takes four round trips.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A transport wrapper that limits inbound handshakes.
pub(crate) struct HandshakeLimit<O> {
    inner: Boxed<O>,
    under_way: Slots<CancellationToken>,
}

impl<O> HandshakeLimit<O> {
    pub fn new(inner: Boxed<O>, max: usize) -> HandshakeLimit<O> {
        HandshakeLimit { inner, under_way: Slots::new(max) }
    }

    /// Takes a slot. The token is cancelled when the handshake ends or is evicted, which frees the slot.
    fn admit(&mut self, remote: &Multiaddr) -> CancellationToken {
        let slot = CancellationToken::new();
        self.under_way.retain(|other| !other.is_cancelled());
        if let Some(oldest) = self.under_way.take(remote, slot.clone()) {
            oldest.cancel();
        }
        slot
    }
}

async fn handshake<O>(upgrade: impl Future<Output = io::Result<O>>, slot: CancellationToken) -> io::Result<O> {
    let _done = slot.clone().drop_guard();
    let in_time = tokio::time::timeout(HANDSHAKE_TIMEOUT, upgrade);
    match slot.run_until_cancelled(in_time).await {
        Some(Ok(upgraded)) => upgraded,
        Some(Err(_)) => Err(io::ErrorKind::TimedOut.into()),
        None => Err(io::Error::other("evicted by a newer handshake")),
    }
}

impl<O: Send + 'static> Transport for HandshakeLimit<O> {
    type Output = O;
    type Error = io::Error;
    type ListenerUpgrade = BoxFuture<'static, io::Result<O>>;
    type Dial = <Boxed<O> as Transport>::Dial;

    fn listen_on(&mut self, id: ListenerId, address: Multiaddr) -> Result<(), TransportError<io::Error>> {
        self.inner.listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.inner.remove_listener(id)
    }

    fn dial(&mut self, address: Multiaddr, options: DialOpts) -> Result<Self::Dial, TransportError<io::Error>> {
        self.inner.dial(address, options)
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        Pin::new(&mut self.inner).poll(cx).map(|event| {
            let slot = match &event {
                TransportEvent::Incoming { send_back_addr, .. } => self.admit(send_back_addr),
                _ => CancellationToken::new(),
            };
            event.map_upgrade(|upgrade| handshake(upgrade, slot).boxed())
        })
    }
}
