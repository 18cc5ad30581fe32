//! The released task functions of a node that serves one model. Their original modules re-export them under the
//! released names.

use std::sync::Arc;

use crate::config::{Flags, Priority};
use coel_gossip::Incoming;
use coel_transfer::uploads::Uploads;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::base::lifecycle::Lifecycle;
use crate::base::metrics::Metrics;
use crate::control::Conversation;
use crate::control::commands::CommandHandles;
use crate::control::dispatch::converse_with;
use crate::control::weights::pushing;
use crate::deployment::experts::host::{self, Hosts};
use crate::deployment::hosting::broker::Broker;
use crate::deployment::hosting::budget::Request;
use crate::deployment::hosting::{HostingHandles, Loaded, Settings, keep, run_until};
use crate::mesh::MeshView;
use crate::mesh::membership::exclusion;
use crate::mesh::planning::leader;
use crate::mesh::planning::reports::{self, OwnMeasurements};
use crate::monitor::dashboard::stats::{self, OwnStats};
use crate::placement::LeaderReport;

/// Runs the leader's tasks for a single-model mesh whenever this node leads, until the node stops. The leader's reports
/// are published on `report`.
pub async fn lead(view: MeshView, report: Arc<watch::Sender<LeaderReport>>) {
    tokio::join!(leader::run_membership(view.clone()), leader::run_model(&view, &report));
}

/// Handles one control connection.
pub async fn converse(conversation: Conversation, node: CommandHandles) {
    converse_with(conversation, node, None, None).await;
}

/// Fetches the weights that members push, until the swarm stops.
pub async fn serve_pushes(incoming: Incoming, node: CommandHandles) {
    pushing::accept(incoming, node, None).await;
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
    host::serve_models(incoming, Hosts { find: Arc::new(move |_| Some(loaded.clone())), metrics, uploads }).await;
}

/// Loads and unloads weights to follow the placement, until the node stops.
pub async fn host_model(node: HostingHandles) {
    let limits = node.limits;
    let device = node.device;
    let priority = if node.low_priority { Priority::Low } else { Priority::Normal };
    let engine = Flags { priority: Some(priority), ..Flags::default() }.engine();
    let executor = engine.executor;
    let request =
        Request { limits, device, executor, memory_is_default: false, kv_tokens_is_default: false, devices: 1 };
    let source = node.remote_experts.clone();
    let settings = Settings {
        request,
        engine,
        devices: vec![device],
        split: None,
        source_for: Box::new(move |_| source.clone()),
        loads_mtp: false,
        broker: Broker::new(vec![limits]),
        caches: None,
    };
    tokio::select! {
        biased;
        () = keep(node.clone(), request, vec![device], settings.broker.clone()) => {}
        () = run_until(node, settings, CancellationToken::new()) => {}
    }
}

/// Serves this home's measurements to members, until the swarm stops.
pub async fn serve_reports(incoming: Incoming, own: OwnMeasurements) {
    reports::serve_models(incoming, move |_| own.clone()).await;
}

/// Periodically checks whether this node has been excluded from the mesh, until the node stops.
pub async fn follow_exclusion(view: MeshView, lifecycle: Lifecycle) {
    exclusion::follow_and_mark(view, lifecycle, None).await;
}

/// Serves this node's stats to members, until the swarm stops.
pub async fn serve_stats(incoming: Incoming, own: OwnStats) {
    stats::serve_from(incoming, move |_| own.clone()).await;
}
