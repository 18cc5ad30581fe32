//! The two tasks of a model's hosting: [`keep`] runs while the model is registered, and [`run_until`] while it is loaded.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use coel_model::serve::device::{self, Device};
use coel_model::serve::scratch::{executor_bytes, gpu_memory};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use super::allotment::{self, Allotment, is_sole_model};
use super::budget::Request;
use super::limit::{self, Limit};
use super::{Hosting, HostingHandles, Settings, prefetch};
use crate::base::system::run_blocking;
use crate::budget::LOADS_MAX;
use crate::placement::model_to_serve;

/// How often the compute threads are checked.
const ENGINE_PERIOD: Duration = Duration::from_millis(250);

/// What a registered model needs whether it is loaded or not: its adapters, and its scratch memory in the offer. Never returns.
pub(crate) async fn keep(node: HostingHandles, request: Request, devices: Vec<Device>) {
    let node = Arc::new(node);
    let adapters = node.loaded.adapters();
    adapters.connect(&node);
    let ((), never) = tokio::join!(offer_scratch(&node, request, devices), adapters.follow(&node));
    match never {}
}

/// Tells the planner what the model takes on a device beyond its ledger, once the model is known.
async fn offer_scratch(node: &HostingHandles, request: Request, devices: Vec<Device>) {
    if node.offer.get().store_only {
        return;
    }
    let meta = loop {
        match model_to_serve(&node.view.state()).and_then(|(id, _)| node.registry.get(id)) {
            Some(meta) => break meta,
            None => tokio::time::sleep(prefetch::OFFER_PERIOD).await,
        }
    };
    let has_gpu_budget = node.limits.vram_bytes.is_some();
    let bytes = run_blocking(move || {
        let (spec, Request { executor, limits, .. }) = (meta.sizes.spec(), request);
        let gpus = devices.into_iter().filter(|_| has_gpu_budget);
        let gpus = gpus.filter_map(|it| gpu_memory(device::select(it, executor).ok()?.device, executor, Some(spec)));
        gpus.map(|gpu| gpu.overhead).max().unwrap_or(0) + executor_bytes(executor, spec, limits.kv_tokens)
    });
    node.offer.set_overhead(bytes.await);
}

/// Hosts the view's model within its share of the node. After `stop` it frees all that it holds, and may then be called again.
pub(crate) async fn run_until(node: HostingHandles, settings: Settings, stop: CancellationToken) {
    let (node, (limit, limits), (leased, allotments)) =
        (Arc::new(node), watch::channel(Limit::default()), watch::channel(None));
    let (lease, budget_bytes) = (Arc::new(settings.broker.lease()), settings.broker.limits().memory_bytes);
    let computes = !node.offer.get().store_only;
    let mut hosting = Hosting {
        node: node.clone(),
        settings,
        surveyed: watch::Sender::default(),
        roles: watch::Sender::default(),
        failures: 0,
        logged: None,
        stuck: None,
        start: Mutex::default(),
        started: Arc::default(),
        lease: lease.clone(),
        allotments,
        allotment: Allotment::default(),
        loads: Semaphore::new(LOADS_MAX),
        exchange: Mutex::default(),
        disk: Mutex::default(),
        down_since: Mutex::default(),
        limits,
        limit: Limit::default(),
        shed_at: None,
    };
    tokio::select! {
        // The limit and the allotment come first, so that the first pass sees them.
        biased;
        () = stop.cancelled() => {}
        never = limit::follow(node.offer.allowance(), node.loaded.adapters().reserved(), limit) => match never {},
        never = allotment::follow(&node.view, &lease, budget_bytes, leased), if computes => match never {},
        () = hosting.run_passes(!computes) => {}
        never = node.prefetch(), if computes => match never {},
        never = watch_engines(&node), if computes => match never {},
    }
    hosting.stop().await;
}

/// Ends the node when a compute thread of the mesh's only model has stopped.
async fn watch_engines(node: &HostingHandles) -> Infallible {
    loop {
        if let Some(engine) = node.loaded.stopped().filter(|_| is_sole_model(&node.view, &node.loaded)) {
            let why = engine.fault().unwrap_or_else(|| "it has stopped, see the log".into());
            node.lifecycle.fail(format!("the compute thread: {why}; restart the node"));
        }
        tokio::time::sleep(ENGINE_PERIOD).await;
    }
}
