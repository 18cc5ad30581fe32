//! Sends model adverts directly to the nodes that are waiting for them, bypassing gossip's delay.
//!
//! Loading a model takes three adverts in sequence: the demand, the hosts' offers, and their readiness. Gossip delays
//! each by up to a third of a second. Gossip still carries all of them, so a lost direct advert is not resent.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coel_gossip::membership::message::FACTS_BYTES_MAX;
use coel_gossip::{Frame, Incoming, PeerId, Protocol};
use coel_store::{NodeId, cbor};
use tokio::task::JoinSet;

use super::models::ModelAdverts;
use crate::mesh::MeshView;
use crate::mesh::rpc::fan_out;
use crate::util::ids;

/// The request is a node's adverts for all models in CBOR, and the reply is empty.
pub(crate) const PROTOCOL: Protocol = Protocol::new("/coel/advert/1", FACTS_BYTES_MAX as u32 + 64);
/// Timeout for a direct advert. By then, gossip has delivered it anyway.
const DEADLINE: Duration = Duration::from_secs(2);
/// In a mesh of at most this many nodes, a changed offer is sent directly to every node. Nodes need the offers to route
/// requests. All other direct adverts go only to the leader.
const ALL_NODES_MAX: usize = 16;
const IN_FLIGHT_MAX: usize = 64;

/// Sends and receives direct adverts until the swarm stops.
pub(crate) async fn run(incoming: Incoming, view: MeshView) {
    let receiver = view.clone();
    let receive = move |peer, frame: Frame| {
        let node = receiver.mesh().node_of(&ids::peer_key(peer));
        if let Some((node, adverts)) = node.zip(cbor::from_slice(&frame.payload, FACTS_BYTES_MAX).ok()) {
            receiver.heard().receive(node, adverts);
        }
        ready(Vec::new())
    };
    tokio::select! {
        () = fan_out::serve_frames(incoming, receive) => {}
        () = send(&view) => {}
    }
}

async fn send(view: &MeshView) {
    let mut own_adverts = view.offer().said().subscribe();
    let mut before = Arc::<ModelAdverts>::default();
    let mut sends = JoinSet::new();
    while own_adverts.changed().await.is_ok() {
        let adverts = own_adverts.borrow_and_update().clone();
        let changes_offers = adverts.offers_other_than(&before);
        before = adverts.clone();
        while sends.try_join_next().is_some() {}
        if sends.len() >= IN_FLIGHT_MAX {
            continue;
        }
        let payload = Bytes::from(cbor::to_vec(&*adverts).expect("adverts are plain data"));
        for peer in recipients(view, changes_offers) {
            let gossip = view.gossip().clone();
            let frame = Frame::new(Bytes::new(), payload.clone());
            sends.spawn(async move { gossip.request(peer, PROTOCOL, frame, DEADLINE).await.is_ok() });
        }
    }
}

/// The live members that get a direct advert. See [`ALL_NODES_MAX`].
fn recipients(view: &MeshView, changes_offers: bool) -> Vec<PeerId> {
    let state = view.mesh();
    let leader = view.leader();
    let down = view.down();
    let to_all = changes_offers && state.members.len() <= ALL_NODES_MAX;
    let is_wanted = |node: NodeId| node != view.node() && !down.contains(&node) && (to_all || Some(node) == leader);
    let wanted = state.members.iter().filter(|(node, _)| is_wanted(**node));
    wanted.filter_map(|(_, member)| ids::peer_id(&member.peer)).collect()
}
