//! Tracks which nodes can compute a set of experts.
//!
//! [`ReplicaWatch`] and [`KnownArrangement`] combine the placement, gossip and the local engine's state, and make no
//! decisions. An *arrangement* identifies which peers compute the experts, and at which precision. Its change counter
//! increases whenever a call observes a different arrangement, even a short-lived one.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coel_gossip::{Liveness, PeerId, PeerView, Peers};
use coel_model::serve::expert_source::Arrangement;
use coel_store::NodeId;
use coel_store::internal::MeshState;
use tokio::sync::watch;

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
        self.look().1
    }

    /// Like [`Self::replicas`], but also records the arrangement, because a call's outputs depend on it.
    pub fn replicas_to_ask(&mut self, arrangement: &KnownArrangement) -> LayerReplicas {
        let (state, replicas) = self.look();
        arrangement.of(self.home, &state, &replicas.live);
        replicas
    }

    fn look(&mut self) -> (Arc<MeshState>, LayerReplicas) {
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
type LiveHosts = BTreeMap<NodeId, Option<Duration>>;

/// Caches the arrangement of some layers: which peers compute their experts, and at which precision.
pub(super) struct KnownArrangement {
    layers: Range<usize>,
    known: Mutex<Known>,
}

impl Default for KnownArrangement {
    /// Covers all layers.
    fn default() -> Self {
        Self::new(0..usize::MAX)
    }
}

#[derive(Default)]
struct Known {
    arrangement: Arrangement,
    /// The cache key: the state and the live hosts. Caching matters because every batch and call reads the arrangement.
    from: Option<(Arc<MeshState>, Vec<NodeId>)>,
}

impl KnownArrangement {
    pub fn new(layers: Range<usize>) -> Self {
        Self { layers, known: Mutex::default() }
    }

    /// The arrangement as seen from `home`, for this state and these live hosts.
    pub fn of(&self, home: NodeId, state: &Arc<MeshState>, live: &LiveHosts) -> Arrangement {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let is_known =
            |(known, there): &(Arc<MeshState>, Vec<NodeId>)| Arc::ptr_eq(known, state) && there.iter().eq(live.keys());
        if !known.from.as_ref().is_some_and(is_known) {
            let id = arrangement(home, &self.layers, state, live);
            known.arrangement.changes += u64::from(known.arrangement.id != id);
            known.arrangement.id = id;
            known.from = Some((state.clone(), live.keys().copied().collect()));
        }
        known.arrangement
    }
}

/// A hash of the preferred hosts of each expert of `layers`, with their precision.
fn arrangement(home: NodeId, layers: &Range<usize>, state: &MeshState, live: &LiveHosts) -> u64 {
    let mut hasher = DefaultHasher::new();
    let placed = state.placement().into_iter().flat_map(|placement| &placement.replicas);
    for (expert, replicas) in placed.filter(|(expert, _)| layers.contains(&usize::from(expert.layer))) {
        let others = replicas.iter().filter(|(node, _)| **node != home && live.contains_key(node));
        let ready: Vec<_> = others.filter_map(|(node, replica)| Some((replica.ready?, *node))).collect();
        // Only the replicas of the highest precision are called while they are healthy.
        let best = ready.iter().map(|(precision, _)| *precision).max();
        let hosts = ready.iter().filter(|(precision, _)| Some(*precision) == best);
        (expert, hosts.collect::<Vec<_>>()).hash(&mut hasher);
    }
    hasher.finish()
}

/// The members that gossip does not consider down, and their smoothed round trips.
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use coel_store::{Epoch, ExpertId, ModelId, Placement, Precision, Replica};

    use coel_store::internal::ModelRecord;

    use super::*;

    const Q4: Option<Precision> = Some(Precision::Q4);
    const EXACT: Option<Precision> = Some(Precision::Exact);

    /// One expert with these replicas.
    fn state(replicas: &[(u64, Option<Precision>)]) -> Arc<MeshState> {
        let replica = |&(node, ready)| (NodeId(node), Replica { precision: Precision::Exact, ready });
        let replicas = [(ExpertId::new(2, 0), replicas.iter().map(replica).collect())].into();
        let placement = Placement { epoch: Epoch(4), model: ModelId([1; 32]), replicas, trunk_ready: BTreeSet::new() };
        Arc::new(MeshState {
            template: ModelRecord { placement: Some(placement), ..ModelRecord::default() }.into(),
            ..MeshState::default()
        })
    }

    fn live(nodes: &[u64]) -> LiveHosts {
        nodes.iter().map(|&node| (NodeId(node), None)).collect()
    }

    #[test]
    fn an_arrangement_depends_only_on_the_preferred_hosts() {
        let number = |replicas: &[_], there: &[u64]| arrangement(NodeId(1), &(2..3), &state(replicas), &live(there));
        let before = number(&[(2, Q4)], &[2]);
        for same in [&[(2, Q4), (1, EXACT)][..], &[(2, Q4), (3, None)], &[(2, Q4), (3, EXACT)]] {
            assert_eq!(number(same, &[2]), before, "{same:?}");
        }
        for other in [&[(2, EXACT)][..], &[(3, Q4)], &[(2, Q4), (3, Q4)], &[(2, Q4), (3, EXACT)], &[]] {
            assert_ne!(number(other, &[2, 3]), before, "{other:?}");
        }
        assert_ne!(number(&[(2, Q4)], &[]), before);
    }

    #[test]
    fn a_stage_ignores_the_hosts_of_other_layers() {
        let number = |there: &[u64]| arrangement(NodeId(1), &(0..2), &state(&[(2, Q4)]), &live(there));
        assert_eq!(number(&[2]), number(&[]));
    }

    #[test]
    fn a_past_outage_still_counts_as_a_change() {
        let (known, state) = (KnownArrangement::default(), state(&[(2, EXACT), (3, Q4)]));
        let seen = |there: &[u64]| known.of(NodeId(1), &state, &live(there));
        let (before, same, during, after) = (seen(&[2, 3]), seen(&[2, 3]), seen(&[3]), seen(&[2, 3]));
        assert_eq!(before, same);
        assert!(during.id != before.id && after.id == before.id && after != before);
    }
}
