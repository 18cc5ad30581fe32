//! Tracks which nodes can compute a set of experts.
//!
//! [`ReplicaWatch`] combines the placement, gossip and the local engine's state, and makes no decisions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coel_gossip::{Liveness, PeerId, PeerView, Peers};
use coel_store::NodeId;
use coel_store::internal::MeshState;
use tokio::sync::watch;

use super::arrangement::KnownArrangement;
use super::dispatch::LayerReplicas;
use crate::base::ids;
use crate::deployment::hosting::{HeldExperts, Loaded};
use crate::mesh::MeshView;
use crate::mesh::membership::releases::Releases;

/// Watches the replicas of some experts of one layer.
pub(super) struct ReplicaWatch {
    home: NodeId,
    layer: u16,
    experts: Vec<u16>,
    held: watch::Receiver<Arc<HeldExperts>>,
    state: watch::Receiver<Arc<MeshState>>,
    peers: watch::Receiver<Peers>,
    releases: Releases,
    /// The gossiped free compute (0 to 255) of each live host, as of the latest snapshot.
    compute: Vec<(NodeId, u8)>,
}

impl ReplicaWatch {
    pub fn new(view: &MeshView, loaded: &Loaded, layer: u16, mut experts: Vec<u16>) -> Self {
        experts.sort_unstable();
        experts.dedup();
        Self {
            home: view.node(),
            layer,
            experts,
            held: loaded.held_changes(),
            state: view.watch_mesh(),
            peers: view.gossip().peers(),
            releases: view.releases().clone(),
            compute: Vec::new(),
        }
    }

    /// A snapshot of the experts' replicas.
    pub fn replicas(&mut self) -> LayerReplicas {
        let (_, replicas) = self.snapshot();
        replicas
    }

    /// Like [`Self::replicas`], but also records the arrangement, because a call's outputs depend on it.
    pub fn replicas_to_ask(&mut self, arrangement: &KnownArrangement) -> LayerReplicas {
        let (state, replicas) = self.snapshot();
        arrangement.observe(&state, replicas.live.keys().copied().collect());
        replicas
    }

    fn snapshot(&mut self) -> (Arc<MeshState>, LayerReplicas) {
        let held = self.held.borrow_and_update().clone();
        let state = self.state.borrow_and_update().clone();
        let peers = self.peers.borrow_and_update().clone();
        let peers = self.releases.split(peers).usable;
        let mut live = LiveHosts::new();
        self.compute.clear();
        for (node, view) in live_views(&state, &peers) {
            live.insert(node, round_trip(view));
            self.compute.extend(view.status.map(|status| (node, status.compute)));
        }
        let replicas =
            LayerReplicas::from_state(self.home, self.layer, self.experts.iter().copied(), &state, &held, live);
        (state, replicas)
    }

    /// The gossiped free compute (0 to 255) of each host that was live in the latest snapshot.
    pub fn compute(&self) -> &[(NodeId, u8)] {
        &self.compute
    }

    /// The peer id of a member.
    pub fn peer(&self, node: NodeId) -> Option<PeerId> {
        ids::peer_id(&self.state.borrow().members.get(&node)?.peer)
    }

    /// Resolves when the result of [`Self::replicas`] may have changed.
    pub async fn changed(&mut self) {
        let changed = tokio::select! {
            changed = self.held.changed() => changed,
            changed = self.state.changed() => changed,
            changed = self.peers.changed() => changed,
        };
        if changed.is_err() {
            // The node is shutting down, so nothing will change again.
            std::future::pending().await
        }
    }
}

/// The live members, and their smoothed round trips where measured.
pub(super) type LiveHosts = BTreeMap<NodeId, Option<Duration>>;

/// The members that gossip does not consider down.
pub(super) fn live_hosts(state: &MeshState, peers: &BTreeMap<PeerId, PeerView>) -> LiveHosts {
    live_views(state, peers).map(|(node, view)| (node, round_trip(view))).collect()
}

fn live_views<'a>(
    state: &'a MeshState,
    peers: &'a BTreeMap<PeerId, PeerView>,
) -> impl Iterator<Item = (NodeId, &'a PeerView)> {
    state.members.iter().filter_map(|(&node, member)| {
        let view = peers.get(&ids::peer_id(&member.peer)?)?;
        (view.liveness != Liveness::Down).then_some((node, view))
    })
}

fn round_trip(view: &PeerView) -> Option<Duration> {
    view.rtt.map(|rtt| rtt.smoothed)
}
