//! Tracks pending dials and builds their options, without I/O.
//!
//! A dial requested through a handle is answered exactly once: with the first peer reached, or with every failure.

use std::collections::{BTreeMap, HashMap};

use libp2p::swarm::ConnectionId;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::{Multiaddr, PeerId};
use tokio::sync::oneshot;

use crate::error::DialError;
use crate::membership::addresses::split_peer;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum DialPurpose {
    Member(PeerId),
    /// Requested through a handle, with the request's id.
    Requested(u64),
    /// A bootstrap address from the configuration.
    Seed,
    /// An additional path to a member that may already be connected.
    Path(PeerId),
}

/// A dial that a handle is waiting for. It may have several concurrent attempts.
struct RequestedDial {
    reply: oneshot::Sender<Result<PeerId, DialError>>,
    under_way: usize,
    causes: Vec<String>,
    /// Every attempt so far was refused.
    refused: bool,
}

#[derive(Default)]
pub(super) struct Dials {
    under_way: HashMap<ConnectionId, DialPurpose>,
    requested: HashMap<u64, RequestedDial>,
    requests_made: u64,
}

/// Dials `peer` even if it is connected, because the failure detector redials when it distrusts a connection.
///
/// Each dial uses a new port. Two nodes dialling each other from their listen ports would cause a TCP simultaneous
/// open, in which both ends act as the dialer.
pub(super) fn to_peer(peer: PeerId, addresses: Vec<Multiaddr>) -> DialOpts {
    DialOpts::peer_id(peer).condition(PeerCondition::Always).addresses(addresses).allocate_new_port().build()
}

/// Dials `peer` from the listen port, so that a NAT creates a mapping for that port.
pub(super) fn from_own_port(peer: PeerId, addresses: Vec<Multiaddr>) -> DialOpts {
    DialOpts::peer_id(peer).condition(PeerCondition::Always).addresses(addresses).build()
}

/// Dials `address` and accepts any peer.
pub(super) fn to_address(address: Multiaddr) -> DialOpts {
    DialOpts::unknown_peer_id().address(address).allocate_new_port().build()
}

/// Groups addresses by expected peer: `peer` if given, otherwise the address's `/p2p` suffix. Addresses with neither
/// are returned separately.
pub(super) fn by_peer(
    addresses: &[Multiaddr],
    peer: Option<PeerId>,
) -> (BTreeMap<PeerId, Vec<Multiaddr>>, Vec<Multiaddr>) {
    let mut named = BTreeMap::<_, Vec<_>>::new();
    let mut unnamed = Vec::new();
    for address in addresses {
        let (bare, peer_in_address) = split_peer(address);
        match peer.or(peer_in_address) {
            Some(peer) => named.entry(peer).or_default().push(bare),
            None => unnamed.push(bare),
        }
    }
    (named, unnamed)
}

impl Dials {
    pub fn began(&mut self, connection: ConnectionId, purpose: DialPurpose) {
        if let DialPurpose::Requested(number) = purpose
            && let Some(dial) = self.requested.get_mut(&number)
        {
            dial.under_way += 1;
        }
        self.under_way.insert(connection, purpose);
    }

    /// Registers a request and returns its id. Start its attempts next, then call [`Dials::settle`].
    pub fn request(&mut self, reply: oneshot::Sender<Result<PeerId, DialError>>) -> u64 {
        let number = self.requests_made;
        self.requests_made += 1;
        self.requested.insert(number, RequestedDial { reply, under_way: 0, causes: Vec::new(), refused: true });
        number
    }

    /// Records an attempt that could not be started. No host refused it, so the request does not count as refused.
    pub fn refuse(&mut self, number: u64, cause: String) {
        if let Some(dial) = self.requested.get_mut(&number) {
            dial.causes.push(cause);
            dial.refused = false;
        }
    }

    /// Fails the request if it has no pending attempts.
    pub fn settle(&mut self, number: u64) {
        if self.requested.get(&number).is_some_and(|dial| dial.under_way == 0)
            && let Some(dial) = self.requested.remove(&number)
        {
            // The caller may have gone.
            let _ = dial.reply.send(Err(DialError::Failed { causes: dial.causes, refused: dial.refused }));
        }
    }

    /// Records a successful dial and answers its request, if any.
    pub fn connected(&mut self, connection: ConnectionId, peer: PeerId) {
        if let Some(DialPurpose::Requested(number)) = self.under_way.remove(&connection)
            && let Some(dial) = self.requested.remove(&number)
        {
            let _ = dial.reply.send(Ok(peer)); // the caller may have gone
        }
    }

    /// Records a failed dial, settles its request if any, and returns its purpose. `refused` means that no node listens
    /// at the address.
    pub fn failed(
        &mut self,
        connection: ConnectionId,
        cause: &dyn std::fmt::Display,
        refused: bool,
    ) -> Option<DialPurpose> {
        let purpose = self.under_way.remove(&connection)?;
        if let DialPurpose::Requested(number) = purpose
            && let Some(dial) = self.requested.get_mut(&number)
        {
            dial.under_way -= 1;
            dial.causes.push(cause.to_string());
            dial.refused &= refused;
            self.settle(number);
        }
        Some(purpose)
    }

    /// Drops requests whose callers have stopped waiting.
    pub fn prune(&mut self) {
        self.requested.retain(|_, dial| !dial.reply.is_closed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: usize) -> ConnectionId {
        ConnectionId::new_unchecked(number)
    }

    #[test]
    fn a_request_is_answered_by_the_first_peer_that_is_reached() {
        let mut dials = Dials::default();
        let (reply, mut answer) = oneshot::channel();
        let number = dials.request(reply);
        dials.began(id(1), DialPurpose::Requested(number));
        dials.began(id(2), DialPurpose::Requested(number));
        assert_eq!(dials.failed(id(1), &"refused", true), Some(DialPurpose::Requested(number)));
        assert!(answer.try_recv().is_err(), "another attempt is under way");
        let peer = PeerId::random();
        dials.connected(id(2), peer);
        assert_eq!(answer.try_recv().expect("answered").expect("reached"), peer);
        assert!(dials.under_way.is_empty() && dials.requested.is_empty());
    }

    #[test]
    fn a_request_that_fails_names_every_cause() {
        let mut dials = Dials::default();
        let (reply, mut answer) = oneshot::channel();
        let number = dials.request(reply);
        dials.refuse(number, "no transport".into());
        dials.began(id(1), DialPurpose::Requested(number));
        dials.settle(number);
        assert!(answer.try_recv().is_err(), "an attempt is under way");
        dials.failed(id(1), &"refused", true);
        let failed = answer.try_recv().expect("answered").expect_err("nobody was reached");
        assert!(
            matches!(failed, DialError::Failed { causes, refused: false } if causes == ["no transport", "refused"])
        );
        assert_eq!(dials.failed(id(1), &"again", true), None, "it is no longer under way");
    }

    #[test]
    fn abandoned_requests_are_pruned() {
        let mut dials = Dials::default();
        let (reply, answer) = oneshot::channel();
        dials.request(reply);
        dials.prune();
        assert_eq!(dials.requested.len(), 1);
        drop(answer);
        dials.prune();
        assert!(dials.requested.is_empty());
    }

    #[test]
    fn addresses_are_grouped_by_expected_peer() {
        let (named, given) = (PeerId::random(), PeerId::random());
        let address = |text: String| text.parse::<Multiaddr>().expect("a multiaddress");
        let bare = address("/ip4/10.0.0.1/tcp/1".into());
        let both = [bare.clone(), address(format!("{bare}/p2p/{named}"))];
        assert_eq!(by_peer(&both, None), ([(named, vec![bare.clone()])].into(), vec![bare.clone()]));
        assert_eq!(by_peer(&both, Some(given)), ([(given, vec![bare.clone(), bare])].into(), vec![]));
    }
}
