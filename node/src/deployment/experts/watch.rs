//! Subscribes a [`ReplicaWatch`] to the placement, gossip and the local engine's state.

use coel_calls::driver::watch::{MeshFeeds, ReplicaWatch};

use crate::deployment::hosting::Loaded;
use crate::mesh::ModelView;

/// Watches the replicas of some experts of one layer.
pub(super) fn watch_replicas(view: &ModelView, loaded: &Loaded, layer: u16, experts: Vec<u16>) -> ReplicaWatch {
    let releases = view.releases().clone();
    let feeds = MeshFeeds {
        model: view.id(),
        held: loaded.held_changes(),
        state: view.watch_model(),
        peers: view.gossip().peers(),
        usable: Box::new(move |peers| releases.split(peers).usable),
    };
    ReplicaWatch::new(view.node(), feeds, layer, experts)
}
