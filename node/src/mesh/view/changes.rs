//! Wakes a watcher when the view changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use coel_gossip::{PeerId, PeerView};
use coel_placement::Liveness;
use coel_placement::budget::Offer;
use coel_store::{MeshState, ModelId, NodeId};
use tokio::sync::watch;

use super::rest::WatcherRest;
use super::{MeshView, liveness};
use crate::catalog::registry::ModelMeta;
use crate::mesh::membership::releases::Releases;

impl MeshView {
    /// Subscribes to changes of the view.
    pub(crate) fn changes(&self) -> Changes {
        Changes {
            state: self.log.shown_state(),
            leader: self.log.leader(),
            peers: self.gossip.peers(),
            offer: self.offer.subscribe(),
            direct: self.heard.offer_changes(),
            models: self.registry.subscribe(),
            releases: self.releases.clone(),
            seen: Vec::new(),
            rest: WatcherRest::default(),
        }
    }
}

/// Waits for changes of a [`MeshView`].
pub(crate) struct Changes {
    state: watch::Receiver<Arc<MeshState>>,
    leader: watch::Receiver<Option<NodeId>>,
    peers: watch::Receiver<Arc<BTreeMap<PeerId, PeerView>>>,
    offer: watch::Receiver<Arc<Offer>>,
    direct: watch::Receiver<()>,
    models: watch::Receiver<BTreeMap<ModelId, Arc<ModelMeta>>>,
    releases: Releases,
    /// The peers as last reported.
    seen: Vec<PeerSummary>,
    rest: WatcherRest,
}

/// The state of a peer, without the measurements that change even in an idle mesh.
#[derive(PartialEq)]
struct PeerSummary {
    peer: PeerId,
    liveness: Liveness,
    started_ms: u64,
    facts_version: u64,
    is_heard: bool,
}

impl PeerSummary {
    fn new(peer: PeerId, view: &PeerView) -> Self {
        Self {
            peer,
            liveness: liveness(view),
            started_ms: view.started_ms,
            facts_version: view.facts_version,
            is_heard: view.last_heard.is_some(),
        }
    }
}

impl Changes {
    /// Watches one model's state and offer, in place of those of the whole mesh and node.
    pub(super) fn narrowed(self, state: watch::Receiver<Arc<MeshState>>, offer: watch::Receiver<Arc<Offer>>) -> Self {
        Self { state, offer, ..self }
    }

    /// Waits until something has changed since the last call. `false` once the log or the network has stopped.
    pub(crate) async fn changed(&mut self) -> bool {
        self.next(true).await
    }

    /// Like [`Self::changed`], but ignores round trips and load from other programs, which change even in an idle mesh.
    pub(crate) async fn changed_ignoring_measurements(&mut self) -> bool {
        self.next(false).await
    }

    /// Ends the reaction to the last change, and returns the end of the [rest](super::rest) that follows. A watcher that sleeps before
    /// its next wait calls this first, so that the sleep does not count as work.
    pub(crate) fn end_reaction(&mut self) -> Option<Instant> {
        let members = self.state.borrow().members.len();
        self.rest.end(Instant::now(), members)
    }

    async fn next(&mut self, with_measurements: bool) -> bool {
        if let Some(until) = self.end_reaction() {
            tokio::time::sleep_until(until.into()).await;
        }
        let peers = async {
            loop {
                let changed = self.peers.changed().await;
                if with_measurements || changed.is_err() {
                    break changed;
                }
                let peers = self.peers.borrow().clone();
                let peers = self.releases.split(peers).usable;
                let current: Vec<_> = peers.iter().map(|(peer, view)| PeerSummary::new(*peer, view)).collect();
                if current != self.seen {
                    self.seen = current;
                    break changed;
                }
            }
        };
        let changed = tokio::select! {
            changed = self.state.changed() => changed,
            changed = self.leader.changed() => changed,
            changed = peers => changed,
            changed = self.offer.changed() => changed,
            changed = self.direct.changed() => changed,
            changed = self.models.changed() => changed,
        };
        self.rest = WatcherRest::ReactingSince(Instant::now());
        changed.is_ok()
    }
}
