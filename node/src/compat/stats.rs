//! The released [`OwnStats`] and the functions that take it. They follow the [served](super::served) model.

use std::collections::BTreeMap;
use std::sync::Arc;

use coel_gossip::Incoming;
use coel_store::NodeId;

use crate::deployment::hosting::Loaded;
use crate::mesh::MeshView;
use crate::mesh::planning::reports::OwnTraffic;
use crate::monitor::dashboard::stats::{ModelStats, NodeStats, StatsSource, serve_from};
use crate::util::metrics::Metrics;

/// The sources of this node's statistics.
#[derive(Clone)]
pub struct OwnStats {
    /// The mesh.
    pub view: MeshView,
    /// The locally loaded model.
    pub loaded: Loaded,
    /// Routing statistics of this home's tokens.
    pub traffic: OwnTraffic,
    /// This node's metrics.
    pub metrics: Arc<Metrics>,
}

impl OwnStats {
    pub(crate) fn source(&self) -> StatsSource {
        let Self { view, loaded, traffic, metrics } = self.clone();
        let served = view.served();
        let model = served.snapshot().registered_id().map(|id| ModelStats { id, loaded, traffic });
        StatsSource { view: served.whole().clone(), metrics, model }
    }

    /// The current statistics.
    pub async fn now(&self, with_experts: bool) -> NodeStats {
        self.source().now(with_experts).await
    }
}

/// The statistics of this node, and of each member that responds in time.
pub async fn gather(own: &OwnStats, with_experts: bool) -> BTreeMap<NodeId, NodeStats> {
    own.source().gather(with_experts, |_| true).await
}

/// Serves this node's stats to members, until the swarm stops.
pub async fn serve(incoming: Incoming, own: OwnStats) {
    serve_from(incoming, move |_| own.source()).await;
}
