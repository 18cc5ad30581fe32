//! The released [`HostingHandles`] of a node that hosts the [served](super::served) model.

use std::sync::Arc;

use coel_model::serve::device::Device;
use coel_model::serve::expert_source::ExpertSource;
use coel_store::Blobs;
use coel_transfer::fetch::Fetcher;
use tokio_util::sync::CancellationToken;

use crate::catalog::cloud::CloudModels;
use crate::catalog::imports::Imports;
use crate::catalog::registry::ModelRegistry;
use crate::config::{Flags, Limits, Priority};
use crate::deployment::hosting::broker::Broker;
use crate::deployment::hosting::budget::Request;
use crate::deployment::hosting::{Loaded, ModelHosting, PartStore, Settings, keep, run_until};
use crate::mesh::planning::reports::OwnTraffic;
use crate::mesh::{MeshView, OwnOffer};
use crate::util::lifecycle::Lifecycle;
use crate::util::metrics::Metrics;

/// The node handles that hosting uses.
#[derive(Clone)]
pub struct HostingHandles {
    /// The node's resource limits.
    pub limits: Limits,
    /// The device to compute on.
    pub device: Device,
    /// Whether compute threads run at low CPU priority.
    pub low_priority: bool,
    /// The mesh.
    pub view: MeshView,
    /// The metadata of known models.
    pub registry: ModelRegistry,
    /// The blob store on disk.
    pub blobs: Arc<Blobs>,
    /// Downloads weights.
    pub fetcher: Fetcher,
    /// Slices or fetches the model's parts.
    pub parts: PartStore,
    /// This node's offer to the mesh.
    pub offer: OwnOffer,
    /// The loaded state, which only hosting changes.
    pub loaded: Loaded,
    /// The running imports, which write blobs that no manifest lists yet.
    pub imports: Imports,
    /// The cloud origins of models.
    pub cloud: CloudModels,
    /// The experts that this home's tokens were routed to.
    pub traffic: OwnTraffic,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// Stops the node, or marks it as leaving.
    pub lifecycle: Lifecycle,
    /// Whether this node joined the mesh during this run of its process.
    pub newcomer: bool,
    /// The engine's source for the outputs of experts that are not held here.
    pub remote_experts: Arc<dyn ExpertSource>,
    /// The maximum rows of one expert call, given the hidden size and the experts per token.
    pub rows_max: fn(usize, usize) -> usize,
}

impl HostingHandles {
    fn of_served(self) -> ModelHosting {
        ModelHosting {
            view: self.view.served(),
            offer: self.offer.base(),
            limits: self.limits,
            device: self.device,
            low_priority: self.low_priority,
            registry: self.registry,
            blobs: self.blobs,
            fetcher: self.fetcher,
            parts: self.parts,
            loaded: self.loaded,
            imports: self.imports,
            cloud: self.cloud,
            traffic: self.traffic,
            metrics: self.metrics,
            lifecycle: self.lifecycle,
            newcomer: self.newcomer,
            remote_experts: self.remote_experts,
            rows_max: self.rows_max,
        }
    }
}

/// Loads and unloads weights to follow the placement, until the node stops.
pub async fn run(node: HostingHandles) {
    let broker = Broker::new(vec![node.limits]);
    loop {
        let hosting = node.clone().of_served();
        let model = hosting.view.id();
        let stop = CancellationToken::new();
        let mut hosted = std::pin::pin!(host_until(hosting, broker.clone(), stop.clone()));
        tokio::select! {
            () = &mut hosted => return,
            () = node.view.until_serving_other_than(model) => stop.cancel(),
        }
        // Free the previous model's memory first.
        hosted.await;
    }
}

async fn host_until(node: ModelHosting, broker: Broker, stop: CancellationToken) {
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
        broker: broker.clone(),
        caches: None,
    };
    tokio::select! {
        biased;
        () = keep(node.clone(), request, vec![device], broker) => {}
        () = run_until(node, settings, stop) => {}
    }
}
