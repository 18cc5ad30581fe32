//! The released task functions of a node that serves one model. Their original modules re-export them under the
//! released names.

use std::sync::Arc;
use std::time::Duration;

use coel_gossip::Incoming;
use coel_transfer::uploads::Uploads;
use tokio::sync::watch;

use crate::deployment::experts::host::{self, Hosts};
use crate::deployment::experts::wait::{ExpertWait, for_hosts};
use crate::deployment::hosting::{Loaded, claims};
use crate::mesh::MeshView;
use crate::mesh::membership::exclusion;
use crate::mesh::planning::leader;
use crate::placement::LeaderReport;
use crate::util::lifecycle::Lifecycle;
use crate::util::metrics::Metrics;

/// Runs the leader's tasks for a single-model mesh whenever this node leads, until the node stops. The leader's reports
/// are published on `report`.
pub async fn lead(view: MeshView, report: Arc<watch::Sender<LeaderReport>>) {
    let report = &report;
    let place = view.follow_served(|view| async move { leader::run_model(&view, report).await });
    tokio::join!(leader::run_membership(view.clone()), place);
}

/// The node's handles for serving expert calls.
#[derive(Clone)]
pub struct HostHandles {
    /// The model that is loaded, with its engine, and the experts held in it.
    pub loaded: Loaded,
    /// Counts the rows that were served.
    pub metrics: Arc<Metrics>,
    /// Outgoing weight transfers, which yield to expert calls.
    pub uploads: Uploads,
}

/// Serves expert calls until the swarm stops. The calls of one stream are answered in order.
pub async fn serve_experts(incoming: Incoming, handles: HostHandles) {
    let HostHandles { loaded, metrics, uploads } = handles;
    host::serve_models(
        incoming,
        Hosts { find: Arc::new(move |_| Some(loaded.clone())), metrics, uploads, spare_cpu: None },
    )
    .await;
}

/// Periodically checks whether this node has been excluded from the mesh, until the node stops.
pub async fn follow_exclusion(view: MeshView, lifecycle: Lifecycle) {
    exclusion::follow_and_mark(view, lifecycle, None).await;
}

/// Reports the loaded weights to the log until the node stops.
pub async fn follow_claims(view: MeshView, loaded: Loaded) {
    view.follow_served(|view| claims::report(view, loaded.clone())).await;
}

/// Waits until a call to these experts of a layer can be retried.
///
/// # Errors
/// The request's total waiting time, once it reaches [`WAIT_MAX`](coel_calls::wait::WAIT_MAX).
pub async fn wait_for_hosts(
    waits: &mut ExpertWait,
    view: &MeshView,
    loaded: &Loaded,
    layer: u16,
    experts: Vec<u16>,
) -> Result<(), Duration> {
    for_hosts(waits, &view.served(), loaded, layer, experts).await
}
