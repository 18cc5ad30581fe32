//! Opens and accepts raw streams on the swarm's connections, without going through the driver.
//!
//! Each connection's handler registers with [`Substreams`] for as long as it lives. Opens are negotiated concurrently,
//! so a burst takes one round trip. They are limited per connection and protocol, so one protocol never waits for
//! another. This module never dials.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use coel_os::sync::lock;
use futures::future::Either;
use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::core::upgrade::{InboundUpgrade, ReadyUpgrade, UpgradeInfo};
use libp2p::swarm::handler::ConnectionEvent;
use libp2p::swarm::{
    ConnectionDenied, ConnectionHandler, ConnectionHandlerEvent, ConnectionId, FromSwarm, NetworkBehaviour,
    StreamUpgradeError, SubstreamProtocol, ToSwarm,
};
use libp2p::{Multiaddr, PeerId, Stream, StreamProtocol};
use rand::seq::IteratorRandom;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::socket::{self, Carrier, Listener};
use crate::error::{OpenError, ServeError};

/// Maximum number of streams of one protocol being negotiated on one connection. It also bounds the opens that callers
/// have abandoned on a stalled connection, which would otherwise exhaust the multiplexer's streams.
pub(crate) const NEGOTIATING_MAX: usize = 32;

/// A request for an outbound stream. It holds its permit until the negotiation ends.
pub(crate) struct Open {
    protocol: StreamProtocol,
    reply: oneshot::Sender<Result<Stream, StreamUpgradeError<Infallible>>>,
    _permit: OwnedSemaphorePermit,
}

struct Connection {
    /// Bounded by `permits`.
    opens: mpsc::UnboundedSender<Open>,
    permits: HashMap<&'static str, Arc<Semaphore>>,
    is_preferred: bool,
    remote: Multiaddr,
    is_dialled: bool,
    /// Cancelled when the connection closes.
    closed: CancellationToken,
}

#[derive(Default)]
struct Registry {
    connections: HashMap<PeerId, HashMap<ConnectionId, Connection>>,
    servers: HashMap<StreamProtocol, mpsc::Sender<(PeerId, Carrier)>>,
}

impl Registry {
    /// Queues an inbound stream for its server, or resets it.
    fn deliver(&self, peer: PeerId, protocol: &str, stream: Carrier) {
        let server = self.servers.iter().find(|(name, _)| name.as_ref() == protocol);
        let is_queued = server.is_some_and(|(_, server)| server.try_send((peer, stream)).is_ok());
        if !is_queued {
            tracing::debug!(%peer, protocol, "reset an inbound stream: its server is busy or gone");
        }
    }
}

/// Both the swarm's behaviour and the handle to it: all clones share one registry.
#[derive(Clone, Default)]
pub(crate) struct Substreams(Arc<Mutex<Registry>>);

impl Substreams {
    /// Opens a stream on one of the [preferred](Self::prefer) connections to `peer`, or else on any. The connection is
    /// chosen at random, so a retry can avoid a dead one.
    pub async fn open(&self, peer: PeerId, protocol: &'static str) -> Result<Stream, OpenError> {
        let failed = |cause: io::Error| OpenError::Io { peer, protocol, cause };
        let closed = || failed(io::Error::new(io::ErrorKind::NotConnected, "the connection closed"));
        let (opens, permits) = self.choose(&peer, protocol).ok_or_else(closed)?;
        let permit = permits.acquire_owned().await.expect("the semaphore is never closed");
        let (reply, negotiated) = oneshot::channel();
        opens.send(Open { protocol: StreamProtocol::new(protocol), reply, _permit: permit }).map_err(|_| closed())?;
        // A request that races with the handler closing stays queued until the last sender is dropped. Holding this
        // sender could therefore make the wait below hang.
        drop(opens);
        negotiated.await.map_err(|_| closed())?.map_err(|error| match error {
            StreamUpgradeError::NegotiationFailed => OpenError::Unsupported { peer, protocol },
            StreamUpgradeError::Timeout => failed(io::ErrorKind::TimedOut.into()),
            StreamUpgradeError::Io(cause) => failed(cause),
        })
    }

    /// Serves `protocol` until the receiver is dropped. Streams that arrive while `backlog` others are queued are
    /// reset.
    pub fn accept(
        &self,
        protocol: &'static str,
        backlog: usize,
    ) -> Result<mpsc::Receiver<(PeerId, Carrier)>, ServeError> {
        let name = StreamProtocol::new(protocol);
        let mut registry = lock(&self.0);
        if registry.servers.get(&name).is_some_and(|server| !server.is_closed()) {
            return Err(ServeError { protocol });
        }
        let (server, streams) = mpsc::channel(backlog);
        registry.servers.insert(name, server);
        Ok(streams)
    }

    /// Sets the connections to `peer` that take new streams.
    pub fn prefer(&self, peer: &PeerId, preferred: &[ConnectionId]) {
        for (id, connection) in lock(&self.0).connections.get_mut(peer).into_iter().flatten() {
            connection.is_preferred = preferred.contains(id);
        }
    }

    /// Passes an inbound direct socket to the server of `protocol`, like a multiplexed stream.
    pub fn deliver(&self, peer: PeerId, protocol: &str, stream: Carrier) {
        lock(&self.0).deliver(peer, protocol, stream);
    }

    /// Where a direct socket can reach `peer`, whose addresses are `known`. The token is cancelled when the connection
    /// that leads to the same host closes.
    pub fn listener(&self, peer: &PeerId, known: &[Multiaddr]) -> Option<(Listener, CancellationToken)> {
        let registry = lock(&self.0);
        let all = registry.connections.get(peer)?;
        let has_preferred = all.values().any(|connection| connection.is_preferred);
        let connections = all.values().filter(|connection| connection.is_preferred || !has_preferred);
        let listeners = connections.filter_map(|connection| {
            Some((socket::listener(&connection.remote, connection.is_dialled, known)?, connection.closed.clone()))
        });
        listeners.choose(&mut rand::rng())
    }

    fn choose(&self, peer: &PeerId, protocol: &'static str) -> Option<(mpsc::UnboundedSender<Open>, Arc<Semaphore>)> {
        let mut registry = lock(&self.0);
        let connections = registry.connections.get_mut(peer)?;
        let has_preferred = connections.values().any(|connection| connection.is_preferred);
        let candidates = connections.values_mut().filter(|connection| connection.is_preferred || !has_preferred);
        let connection = candidates.choose(&mut rand::rng())?;
        let permits = connection.permits.entry(protocol).or_insert_with(|| Arc::new(Semaphore::new(NEGOTIATING_MAX)));
        Some((connection.opens.clone(), permits.clone()))
    }

    fn register(&self, peer: PeerId, id: ConnectionId, remote: &Multiaddr, is_dialled: bool) -> Handler {
        let (opens, requested) = mpsc::unbounded_channel();
        let closed = CancellationToken::new();
        let connection = Connection {
            opens,
            permits: HashMap::new(),
            is_preferred: false,
            remote: remote.clone(),
            is_dialled,
            closed,
        };
        lock(&self.0).connections.entry(peer).or_default().insert(id, connection);
        Handler { registry: self.0.clone(), peer, id, requested }
    }
}

impl NetworkBehaviour for Substreams {
    type ConnectionHandler = Handler;
    type ToSwarm = Infallible;

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        _: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(self.register(peer, id, remote, false))
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        remote: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(self.register(peer, id, remote, true))
    }

    fn on_swarm_event(&mut self, _: FromSwarm) {}

    fn on_connection_handler_event(&mut self, _: PeerId, _: ConnectionId, event: Infallible) {
        match event {}
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Infallible, Infallible>> {
        Poll::Pending
    }
}

pub(crate) struct Handler {
    registry: Arc<Mutex<Registry>>,
    peer: PeerId,
    id: ConnectionId,
    requested: mpsc::UnboundedReceiver<Open>,
}

impl Drop for Handler {
    fn drop(&mut self) {
        let mut registry = lock(&self.registry);
        if let Some(connections) = registry.connections.get_mut(&self.peer) {
            if let Some(connection) = connections.remove(&self.id) {
                connection.closed.cancel();
            }
            if connections.is_empty() {
                registry.connections.remove(&self.peer);
            }
        }
    }
}

impl ConnectionHandler for Handler {
    type FromBehaviour = Infallible;
    type ToBehaviour = Infallible;
    type InboundProtocol = Served;
    type OutboundProtocol = ReadyUpgrade<StreamProtocol>;
    type InboundOpenInfo = ();
    // The swarm returns the request with the result, so any number can be in flight.
    type OutboundOpenInfo = Open;

    fn listen_protocol(&self) -> SubstreamProtocol<Served> {
        let registry = lock(&self.registry);
        let served = registry.servers.iter().filter(|(_, server)| !server.is_closed());
        SubstreamProtocol::new(Served(served.map(|(name, _)| name.clone()).collect()), ())
    }

    fn on_behaviour_event(&mut self, event: Infallible) {
        match event {}
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ConnectionHandlerEvent<Self::OutboundProtocol, Open, Infallible>> {
        while let Poll::Ready(Some(open)) = self.requested.poll_recv(cx) {
            if !open.reply.is_closed() {
                let protocol = SubstreamProtocol::new(ReadyUpgrade::new(open.protocol.clone()), open);
                return Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol });
            }
        }
        Poll::Pending
    }

    fn on_connection_event(&mut self, event: ConnectionEvent<Served, Self::OutboundProtocol, (), Open>) {
        // A reply fails only if its caller has given up.
        match event {
            ConnectionEvent::FullyNegotiatedOutbound(opened) => _ = opened.info.reply.send(Ok(opened.protocol)),
            ConnectionEvent::DialUpgradeError(failed) => _ = failed.info.reply.send(Err(failed.error)),
            ConnectionEvent::FullyNegotiatedInbound(accepted) => {
                let (protocol, stream) = accepted.protocol;
                lock(&self.registry).deliver(self.peer, protocol.as_ref(), Either::Left(stream));
            }
            _ => {}
        }
    }
}

/// Accepts any of the served protocols and reports which one the peer chose.
pub(crate) struct Served(Vec<StreamProtocol>);

impl UpgradeInfo for Served {
    type Info = StreamProtocol;
    type InfoIter = Vec<StreamProtocol>;

    fn protocol_info(&self) -> Vec<StreamProtocol> {
        self.0.clone()
    }
}

impl InboundUpgrade<Stream> for Served {
    type Output = (StreamProtocol, Stream);
    type Error = Infallible;
    type Future = Ready<Result<Self::Output, Infallible>>;

    fn upgrade_inbound(self, stream: Stream, protocol: StreamProtocol) -> Self::Future {
        ready(Ok((protocol, stream)))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// The protocols that the handler asks the swarm to open now, with their requests.
    fn requested(handler: &mut Handler) -> Vec<SubstreamProtocol<ReadyUpgrade<StreamProtocol>, Open>> {
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let next = || match handler.poll(&mut cx) {
            Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol }) => Some(protocol),
            _ => None,
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn a_stalled_protocol_is_bounded_and_does_not_block_another() {
        let (streams, peer) = (Substreams::default(), PeerId::random());
        let mut handler = streams.register(peer, ConnectionId::new_unchecked(0), &Multiaddr::empty(), true);
        let mut opens: Vec<_> = (0..2 * NEGOTIATING_MAX).map(|_| Box::pin(streams.open(peer, "/experts"))).collect();
        opens.push(Box::pin(streams.open(peer, "/log")));
        assert!(opens.iter_mut().all(|open| open.now_or_never().is_none()));
        let in_flight = requested(&mut handler);
        assert_eq!(in_flight.len(), NEGOTIATING_MAX + 1);
        assert_eq!(in_flight[NEGOTIATING_MAX].info().protocol, "/log");

        // Closing the connection fails the opens in flight and those that wait.
        drop((handler, in_flight));
        assert!(opens.iter_mut().all(|open| matches!(open.now_or_never(), Some(Err(OpenError::Io { .. })))));
        assert!(lock(&streams.0).connections.is_empty());
    }

    #[test]
    fn streams_are_opened_on_preferred_connections() {
        let streams = Substreams::default();
        let peer = PeerId::random();
        let ids = [0, 1].map(ConnectionId::new_unchecked);
        let mut handlers = ids.map(|id| streams.register(peer, id, &Multiaddr::empty(), true));
        streams.prefer(&peer, &ids[1..]);
        let mut opens: Vec<_> = (0..NEGOTIATING_MAX).map(|_| Box::pin(streams.open(peer, "/experts"))).collect();
        assert!(opens.iter_mut().all(|open| open.now_or_never().is_none()));
        assert_eq!(handlers.each_mut().map(|handler| requested(handler).len()), [0, NEGOTIATING_MAX]);
    }

    #[test]
    fn an_abandoned_open_is_not_sent() {
        let (streams, peer) = (Substreams::default(), PeerId::random());
        let mut handler = streams.register(peer, ConnectionId::new_unchecked(0), &Multiaddr::empty(), true);
        assert!(streams.open(peer, "/experts").now_or_never().is_none());
        assert_eq!(requested(&mut handler).len(), 0);
    }

    #[test]
    fn a_protocol_has_one_server_at_a_time() {
        let streams = Substreams::default();
        let handler = streams.register(PeerId::random(), ConnectionId::new_unchecked(0), &Multiaddr::empty(), true);
        let first = streams.accept("/log", 1).expect("not served yet");
        assert!(streams.accept("/log", 1).is_err());
        assert_eq!(handler.listen_protocol().upgrade().0, [StreamProtocol::new("/log")]);
        drop(first);
        assert!(handler.listen_protocol().upgrade().0.is_empty());
        assert!(streams.accept("/log", 1).is_ok());
    }
}
