//! Tracks which nodes can compute a set of experts.
//!
//! [`ReplicaWatch`] combines the placement, gossip and the local engine's state, and makes no decisions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coel_gossip::membership::liveness::Liveness;
use coel_gossip::{PeerId, PeerView, Peers};
use coel_store::{ExpertId, Member, MeshState, ModelId, ModelSnapshot, NodeId, Precision};
use tokio::sync::watch;

use crate::dispatch::LayerReplicas;

/// The changing state of a node that decides where experts can be computed.
pub struct MeshFeeds {
    pub model: ModelId,
    /// The experts that the node's own engines hold.
    pub held: watch::Receiver<Arc<BTreeMap<ExpertId, Precision>>>,
    pub state: watch::Receiver<Arc<MeshState>>,
    pub peers: watch::Receiver<Peers>,
    /// Marks the peers that cannot serve this node as down, such as those on another release.
    pub usable: Box<dyn Fn(Peers) -> Peers + Send + Sync>,
}

/// Watches the replicas of some experts of one layer.
pub struct ReplicaWatch {
    home: NodeId,
    layer: u16,
    experts: Vec<u16>,
    feeds: MeshFeeds,
    /// The gossiped free compute (0 to 255) of each live host, as of the latest snapshot.
    compute: Vec<(NodeId, u8)>,
}

impl ReplicaWatch {
    pub fn new(home: NodeId, feeds: MeshFeeds, layer: u16, mut experts: Vec<u16>) -> Self {
        experts.sort_unstable();
        experts.dedup();
        Self { home, layer, experts, feeds, compute: Vec::new() }
    }

    /// A snapshot of the experts' replicas.
    pub fn replicas(&mut self) -> LayerReplicas {
        let (_, replicas) = self.snapshot();
        replicas
    }

    /// Like [`Self::replicas`], together with the state that they come from.
    pub(super) fn snapshot(&mut self) -> (ModelSnapshot, LayerReplicas) {
        let held = self.feeds.held.borrow_and_update().clone();
        let state = ModelSnapshot::new(self.feeds.model, self.feeds.state.borrow_and_update().clone());
        let peers = self.feeds.peers.borrow_and_update().clone();
        let peers = (self.feeds.usable)(peers);
        let mut live = LiveHosts::new();
        self.compute.clear();
        for (node, view) in live_views(&state, &peers) {
            live.insert(node, round_trip(view));
            self.compute.extend(view.status.map(|status| (node, status.compute)));
        }
        let experts = self.experts.iter().copied();
        let replicas = LayerReplicas::from_placement(self.home, self.layer, experts, state.placement(), &held, live);
        (state, replicas)
    }

    /// The gossiped free compute (0 to 255) of each host that was live in the latest snapshot.
    pub(super) fn compute(&self) -> &[(NodeId, u8)] {
        &self.compute
    }

    /// The peer id of a member.
    pub(super) fn peer(&self, node: NodeId) -> Option<PeerId> {
        peer_id(self.feeds.state.borrow().members.get(&node)?)
    }

    /// Resolves when the result of [`Self::replicas`] may have changed.
    pub async fn changed(&mut self) {
        let changed = tokio::select! {
            changed = self.feeds.held.changed() => changed,
            changed = self.feeds.state.changed() => changed,
            changed = self.feeds.peers.changed() => changed,
        };
        if changed.is_err() {
            // The node is shutting down, so nothing will change again.
            std::future::pending().await
        }
    }
}

/// The live members, and their smoothed round trips where measured.
pub type LiveHosts = BTreeMap<NodeId, Option<Duration>>;

/// The members that gossip does not consider down.
pub fn live_hosts(state: &MeshState, peers: &BTreeMap<PeerId, PeerView>) -> LiveHosts {
    live_views(state, peers).map(|(node, view)| (node, round_trip(view))).collect()
}

fn live_views<'a>(
    state: &'a MeshState,
    peers: &'a BTreeMap<PeerId, PeerView>,
) -> impl Iterator<Item = (NodeId, &'a PeerView)> {
    state.members.iter().filter_map(|(&node, member)| {
        let view = peers.get(&peer_id(member)?)?;
        (view.liveness != Liveness::Down).then_some((node, view))
    })
}

fn peer_id(member: &Member) -> Option<PeerId> {
    PeerId::from_bytes(&member.peer.0).ok()
}

fn round_trip(view: &PeerView) -> Option<Duration> {
    view.rtt.map(|rtt| rtt.smoothed)
}
