//! Probes individual connections for liveness, and keeps selected idle connections open.
//!
//! Streams may use any of a peer's connections. After an address change one of them can be dead while the others work,
//! and the OS takes minutes to notice. To probe a connection, its handler opens a stream for a protocol that no node
//! serves; the rejection proves that the connection works. The driver acts on the results.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::core::upgrade::{DeniedUpgrade, ReadyUpgrade};
use libp2p::swarm::handler::{ConnectionEvent, DialUpgradeError};
use libp2p::swarm::{
    ConnectionDenied, ConnectionHandler, ConnectionHandlerEvent, ConnectionId, FromSwarm, NetworkBehaviour,
    NotifyHandler, StreamProtocol, StreamUpgradeError, SubstreamProtocol, THandler, THandlerInEvent, THandlerOutEvent,
    ToSwarm,
};
use libp2p::{Multiaddr, PeerId};

const UNSERVED_PROTOCOL: StreamProtocol = StreamProtocol::new("/coel/there");

/// A connection has answered a probe.
#[derive(Debug)]
pub(crate) struct Answered {
    pub peer: PeerId,
    pub connection: ConnectionId,
}

/// A command to a connection's handler.
#[derive(Debug)]
pub(crate) enum Order {
    Ask,
    Keep(bool),
}

#[derive(Default)]
pub(crate) struct Behaviour {
    orders: VecDeque<(PeerId, ConnectionId, Order)>,
    answers: VecDeque<Answered>,
}

impl Behaviour {
    /// Queues a probe of this connection. No waker is called, so the caller must poll the swarm afterwards.
    pub fn ask(&mut self, peer: PeerId, connection: ConnectionId) {
        self.orders.push_back((peer, connection, Order::Ask));
    }

    /// Sets whether the connection stays open without streams. An idle TCP connection is useful because it reports the
    /// peer's exit.
    pub fn keep(&mut self, peer: PeerId, connection: ConnectionId, is_kept: bool) {
        self.orders.push_back((peer, connection, Order::Keep(is_kept)));
    }
}

impl NetworkBehaviour for Behaviour {
    type ConnectionHandler = Handler;
    type ToSwarm = Answered;

    fn handle_established_inbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        Ok(Handler::default())
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        Ok(Handler::default())
    }

    fn on_swarm_event(&mut self, _: FromSwarm) {}

    fn on_connection_handler_event(&mut self, peer: PeerId, connection: ConnectionId, (): THandlerOutEvent<Self>) {
        self.answers.push_back(Answered { peer, connection });
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Answered, THandlerInEvent<Self>>> {
        if let Some(answered) = self.answers.pop_front() {
            return Poll::Ready(ToSwarm::GenerateEvent(answered));
        }
        let order = self.orders.pop_front().map(|(peer_id, connection, event)| ToSwarm::NotifyHandler {
            peer_id,
            handler: NotifyHandler::One(connection),
            event,
        });
        order.map_or(Poll::Pending, Poll::Ready)
    }
}

#[derive(Default)]
pub(crate) struct Handler {
    is_kept: bool,
    is_asked: bool,
    has_answered: bool,
}

impl ConnectionHandler for Handler {
    type FromBehaviour = Order;
    type ToBehaviour = ();
    type InboundProtocol = DeniedUpgrade;
    type OutboundProtocol = ReadyUpgrade<StreamProtocol>;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = ();

    fn listen_protocol(&self) -> SubstreamProtocol<DeniedUpgrade> {
        SubstreamProtocol::new(DeniedUpgrade, ())
    }

    fn on_behaviour_event(&mut self, order: Order) {
        match order {
            Order::Ask => self.is_asked = true,
            Order::Keep(is_kept) => self.is_kept = is_kept,
        }
    }

    fn connection_keep_alive(&self) -> bool {
        self.is_kept
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ConnectionHandlerEvent<ReadyUpgrade<StreamProtocol>, (), ()>> {
        if std::mem::take(&mut self.has_answered) {
            return Poll::Ready(ConnectionHandlerEvent::NotifyBehaviour(()));
        }
        if std::mem::take(&mut self.is_asked) {
            let protocol = SubstreamProtocol::new(ReadyUpgrade::new(UNSERVED_PROTOCOL), ());
            return Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol });
        }
        Poll::Pending
    }

    fn on_connection_event(&mut self, event: ConnectionEvent<DeniedUpgrade, ReadyUpgrade<StreamProtocol>>) {
        if let ConnectionEvent::DialUpgradeError(DialUpgradeError {
            error: StreamUpgradeError::NegotiationFailed,
            ..
        }) = event
        {
            self.has_answered = true;
        }
    }
}
