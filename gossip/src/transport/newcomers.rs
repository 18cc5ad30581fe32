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

use super::places::Places;

/// The handshake takes four round trips.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A transport wrapper that limits inbound handshakes.
pub(crate) struct Newcomers<O> {
    inner: Boxed<O>,
    under_way: Places<CancellationToken>,
}

impl<O> Newcomers<O> {
    pub fn new(inner: Boxed<O>, max: usize) -> Newcomers<O> {
        Newcomers { inner, under_way: Places::new(max) }
    }

    /// Takes a slot. The token is cancelled when the handshake ends or is evicted, which frees the slot.
    fn admit(&mut self, remote: &Multiaddr) -> CancellationToken {
        let place = CancellationToken::new();
        self.under_way.retain(|other| !other.is_cancelled());
        if let Some(oldest) = self.under_way.take(remote, place.clone()) {
            oldest.cancel();
        }
        place
    }
}

async fn shake_hands<O>(upgrade: impl Future<Output = io::Result<O>>, place: CancellationToken) -> io::Result<O> {
    let _done = place.clone().drop_guard();
    let in_time = tokio::time::timeout(HANDSHAKE_TIMEOUT, upgrade);
    match place.run_until_cancelled(in_time).await {
        Some(Ok(upgraded)) => upgraded,
        Some(Err(_)) => Err(io::ErrorKind::TimedOut.into()),
        None => Err(io::Error::other("others needed the place")),
    }
}

impl<O: Send + 'static> Transport for Newcomers<O> {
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
            let place = match &event {
                TransportEvent::Incoming { send_back_addr, .. } => self.admit(send_back_addr),
                _ => CancellationToken::new(),
            };
            event.map_upgrade(|upgrade| shake_hands(upgrade, place).boxed())
        })
    }
}
