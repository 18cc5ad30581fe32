//! The part of a model's hosting that runs for as long as the model is registered.

use std::sync::Arc;

use coel_base::system::run_blocking;
use coel_model::serve::device::select_except;
use coel_model::serve::device_name::Device;
use coel_model::serve::scratch::{executor_bytes, gpu_memory};

use super::budget::Request;
use super::{Broker, ModelHosting, prefetch};

/// Maintains a registered model's adapters and advertises its scratch memory, whether or not the model is loaded. Never
/// returns.
pub(crate) async fn keep(node: ModelHosting, request: Request, devices: Vec<Device>, broker: Broker) {
    let node = Arc::new(node);
    let adapters = node.loaded.adapters();
    adapters.connect(&node);
    let ((), never) = tokio::join!(offer_scratch(&node, request, devices, broker), adapters.follow(&node));
    match never {}
}

/// Once the model is known, advertises the scratch memory that the model needs on a device. The engine's ledger does
/// not count that memory.
async fn offer_scratch(node: &ModelHosting, request: Request, devices: Vec<Device>, broker: Broker) {
    if node.offer.get().store_only {
        return;
    }
    let meta = loop {
        match node.view.meta() {
            Some(meta) => break meta,
            None => tokio::time::sleep(prefetch::OFFER_PERIOD).await,
        }
    };
    loop {
        let faults = broker.devices().faults;
        let has_gpu_budget = broker.limits().vram_bytes.is_some();
        let avoided = faults.avoided(Some(meta.id));
        let devices = devices.clone();
        let sizes = meta.sizes.clone();
        let bytes = run_blocking(move || {
            let spec = sizes.spec();
            let Request { executor, limits, .. } = request;
            let gpus = devices.into_iter().filter(|_| has_gpu_budget);
            let gpus = gpus.filter_map(|it| select_except(it, executor, None, &avoided).ok());
            let gpus = gpus.filter_map(|selected| gpu_memory(selected.device, executor, Some(spec)));
            gpus.map(|gpu| gpu.overhead).max().unwrap_or(0) + executor_bytes(executor, spec, limits.kv_tokens)
        });
        node.offer.set_overhead(bytes.await);
        broker.until_other_gpus(Some(meta.id), &faults, broker.devices().returned_bytes).await;
    }
}
