//! Sets the metrics that are read from the node's state at each scrape.

use std::sync::atomic::Ordering;

use coel_base::metrics::{LoadMetrics, Metrics, ModelFigures};
use coel_store::ModelId;

use super::{GossipStatus, MemoryStatus, PlacementDetails, record_of};
use crate::deployment::generation::meter;
use crate::deployment::hosting::Loaded;
use crate::deployment::{LocalDeployment, LocalDeployments};
use crate::mesh::MeshView;

/// Updates the metrics of a node with any number of models.
pub(crate) fn update_node_metrics(deployments: &LocalDeployments, metrics: &Metrics) {
    let default = deployments.default();
    let all = deployments.all();
    let model = default.as_ref().map(|default| default.model);
    let view = deployments.view();
    let state = view.mesh();
    let budget_bytes = deployments.granted().memory_bytes;
    metrics.epoch.set(record_of(&view.agreed(), model).epoch().0 as i64);
    metrics.nodes_up.set(state.members.len() as i64 - view.down().len() as i64);
    metrics.coverage.set(deployments.readiness().coverage);
    metrics.memory_bytes.set(deployments.ledger_bytes() as i64);
    metrics.encoder_bytes.set(deployments.encoders().held_bytes() as i64);
    metrics.memory_budget_bytes.set(budget_bytes as i64);
    MemoryStatus::of(deployments, metrics).update(metrics);

    let engines: Vec<_> = all.iter().flat_map(|one| one.loaded.engines()).collect();
    metrics.note_engine(meter::activity(&engines));
    metrics.note_offload(&meter::offload(&engines));
    metrics.sessions_waiting.set(all.iter().map(|one| one.requests.waiting() as i64).sum());
    update_placement(view, model, metrics);
    if default.and_then(|default| default.loaded.granted()).is_none_or(|limits| limits.memory_bytes != budget_bytes) {
        let allowed = view.offer().allowance().borrow().memory_bytes;
        metrics.load.allowance_bytes.set(allowed.map_or(budget_bytes, |bytes| bytes.min(budget_bytes)) as i64);
    }
    update_loaded(&all.iter().map(|one| &one.loaded).collect::<Vec<_>>(), metrics);
    metrics.note_models(&all.iter().map(figures).collect::<Vec<_>>());
}

fn figures(deployment: &LocalDeployment) -> ModelFigures {
    let summary = deployment.summary();
    let counts = deployment.counts();
    let node = deployment.view.node();
    ModelFigures {
        state: summary.state.name(),
        share_bytes: summary.shares.iter().find(|share| share.node == node).map_or(0, |share| share.bytes),
        name: summary.name,
        memory_bytes: summary.memory_bytes,
        requests_running: counts.running.into(),
        requests_waiting: counts.waiting.into(),
        requests: counts.requests_total,
        loads: counts.loads_total,
    }
}

/// Updates the metrics of loaded weights, summed over `models`.
fn update_loaded(models: &[&Loaded], metrics: &Metrics) {
    let mut paged_bytes = 0;
    let mut prefix_cache_bytes = 0;
    let mut layers = 0;
    let mut experts = Vec::new();
    for loaded in models {
        let released = loaded.released();
        paged_bytes += released.paged_bytes;
        prefix_cache_bytes += released.prefix_cache_bytes;
        layers += loaded.stages().iter().map(|(_, model)| model.engine.layers().len()).sum::<usize>();
        if let Some(model) = loaded.engines().first() {
            let held = loaded.held();
            let sizes = &model.meta.sizes;
            experts.extend(held.iter().map(|(&expert, &precision)| (precision, sizes.expert_bytes(expert, precision))));
        }
    }
    metrics.load.paged_bytes.inner().store(paged_bytes, Ordering::Relaxed);
    metrics.load.prefix_cache_bytes.inner().store(prefix_cache_bytes, Ordering::Relaxed);
    metrics.layers.set(layers as i64);
    metrics.note_experts(experts.into_iter());
}

/// Updates the metrics for load from other programs, mesh settings, moves, and the stages of `model`.
fn update_placement(view: &MeshView, model: Option<ModelId>, metrics: &Metrics) {
    let details = PlacementDetails::of(view, model);
    let LoadMetrics {
        memory_headroom, compute_headroom, allowance_bytes, busy, critical, replicas_wanted, frozen, ..
    } = &metrics.load;
    if let Some(status) = view.gossip().status() {
        memory_headroom.set(f64::from(status.memory) / 255.0);
        compute_headroom.set(f64::from(status.compute) / 255.0);
    }
    let gossip = GossipStatus::of(view);
    metrics.load.updates_sent.inner().store(gossip.updates_sent, Ordering::Relaxed);
    metrics.load.updates_suppressed.inner().store(gossip.updates_suppressed, Ordering::Relaxed);
    if let Some(own) = details.allowance(view.node()) {
        allowance_bytes.set(own.memory_bytes as i64);
        busy.set(own.busy.into());
        critical.set(own.critical.into());
    }
    replicas_wanted.set(details.replicas_wanted as i64);
    frozen.set(details.precision_frozen.into());
    let state = view.mesh();
    metrics.note_moves(&state.move_totals);
    let deployment = model.map(|model| state.deployment(model));
    metrics.stages.set(deployment.map_or(0, |deployment| deployment.stages.len() as i64));
    metrics.layout_pending.set(deployment.is_some_and(|deployment| deployment.pending.is_some()).into());
}
