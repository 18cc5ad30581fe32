//! The released [`OwnMeasurements`] and the functions that take it. They follow the [served](super::served) model.

use std::collections::BTreeMap;
use std::sync::Arc;

use coel_gossip::Incoming;
use coel_model::nn::rounding::WireMode;
use coel_store::NodeId;

use crate::mesh::planning::reports::{self, ModelMeasurements, OwnTraffic};
use crate::mesh::{MeshView, ModelView};
use crate::placement::{HomeReport, SpeedReport, WayReport};

/// The sources of this node's report. Cloning is cheap.
#[derive(Clone)]
pub struct OwnMeasurements {
    /// Provides liveness and round-trip times.
    pub view: MeshView,
    /// The expert usage of this home's tokens.
    pub traffic: OwnTraffic,
    /// The wire precision of its expert calls.
    pub wire: WireMode,
    /// The network cost of expert calls to each node.
    pub ways: Arc<dyn Fn() -> BTreeMap<NodeId, WayReport> + Send + Sync>,
    /// This node's expert speed, as measured while serving.
    pub speed: Arc<dyn Fn() -> Option<SpeedReport> + Send + Sync>,
}

impl OwnMeasurements {
    pub(super) fn of(&self, view: ModelView) -> ModelMeasurements {
        let Self { traffic, wire, ways, speed, .. } = self.clone();
        ModelMeasurements { view, traffic, wire, ways, speed }
    }
}

/// Serves this home's measurements to members, until the swarm stops.
pub async fn serve(incoming: Incoming, own: OwnMeasurements) {
    reports::serve_models(incoming, own.view.clone(), own.wire, move |_| Some(own.of(own.view.served()))).await;
}

/// Collects reports from this node and every member that replies in time. Unchanged traffic is not resent.
pub async fn gather(own: &OwnMeasurements) -> BTreeMap<NodeId, HomeReport> {
    reports::gather_for(&own.of(own.view.served())).await
}

/// Refreshes the reports while this node leads, starting as soon as it is elected. Runs until the node stops.
pub async fn follow(own: OwnMeasurements) {
    own.view.follow_served(|view| reports::follow_for(own.of(view))).await;
}
