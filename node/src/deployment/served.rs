//! Connects the deployments to the rest of the mesh: peers' calls reach the model that they name, and the leader plans
//! each model.

use std::sync::Arc;

use coel_base::metrics::Metrics;
use coel_calls::wire::{self, model_tag};
use coel_gossip::{Access, Multiaddr};
use coel_store::ModelId;
use coel_transfer::uploads::Uploads;

use super::experts::host::{self, Hosts};
use super::experts::shares::SpareCpu;
use super::hosting::{LoadProgress, watch_space};
use super::{DeploymentHandles, LocalDeployment, LocalDeployments, encoders, stages};
use crate::mesh::advert::{self, direct};
use crate::mesh::planning::{leader, reports, residency, routing};
use crate::mesh::rpc::server::{BoxTask, Calls};

/// Passes the node-wide tasks to `spawn`, with their names. None of them ends while the node runs.
pub(crate) fn start(
    deployments: &LocalDeployments,
    calls: &Calls,
    metrics: Arc<Metrics>,
    uploads: Uploads,
    announced: Vec<Multiaddr>,
    mut spawn: impl FnMut(&'static str, BoxTask),
) {
    let view = deployments.view().clone();
    let registered = deployments.changes();
    let find_loaded = move |tag| {
        let registered = registered.borrow();
        registered.iter().find(|(id, _)| model_tag(**id) == tag).map(|(_, deployment)| deployment.loaded.clone())
    };
    let spare_cpu = deployments.shared().config.shares_matmuls.then(|| SpareCpu::new(view.clone()));
    let hosts = Hosts { find: Arc::new(find_loaded), metrics, uploads, spare_cpu };
    spawn("experts", calls.serve(wire::PROTOCOL, Access::Members, |calls| host::serve_models(calls, hosts)));

    let all = deployments.clone();
    let find_stages = move |id| all.get(id).map(|deployment| deployment.stages);
    let prefixes = find_stages.clone();
    let serve = |calls| stages::prefixes::serve(calls, prefixes);
    spawn("prefixes", calls.serve(stages::prefixes::PROTOCOL, Access::Members, serve));
    let images = find_stages.clone();
    let serve = |calls| stages::images::serve(calls, images);
    spawn("images", calls.serve(stages::images::PROTOCOL, Access::Members, serve));
    spawn("stages", calls.serve(stages::PROTOCOL, Access::Members, |calls| stages::accept(calls, find_stages)));

    let all = deployments.clone();
    let find_measurements = move |id: Option<ModelId>| {
        id.map_or_else(|| all.default(), |id| all.get(id)).map(|deployment| deployment.measurements())
    };
    let DeploymentHandles { config, blobs, limits, .. } = deployments.shared();
    let mesh = view.clone();
    let wire = config.quality;
    let serve = move |calls| reports::serve_models(calls, mesh, wire, find_measurements);
    spawn("reports", calls.serve(reports::PROTOCOL, Access::Members, serve));

    let all = deployments.clone();
    let find_traffic = move |id| all.get(id).map(|deployment| deployment.traffic);
    spawn("routing", calls.serve(routing::PROTOCOL, Access::Members, |calls| routing::receive(calls, find_traffic)));

    let service = deployments.encoders().clone();
    spawn("encoders", Box::pin(service.clone().follow()));
    spawn("encoder calls", calls.serve(encoders::wire::PROTOCOL, Access::Members, |calls| service.serve(calls)));

    spawn("voters", Box::pin(leader::run_membership(view.clone())));
    spawn("local mode", Box::pin(deployments.clone().follow_quorum()));
    spawn("disk space", Box::pin(watch_space(view.offer().clone(), blobs.clone(), *limits)));
    spawn("residency", Box::pin(residency::run(view.clone())));
    let gossip = view.gossip().clone();
    let offer = view.offer().clone();
    let log = view.log().clone();
    spawn("offer", Box::pin(advert::publish(gossip, offer, log, announced)));
    spawn("adverts", calls.serve(direct::PROTOCOL, Access::Members, |calls| direct::run(calls, view)));
}

/// Runs a registered model's mesh tasks, most of which sleep while the model is not loaded. Dropping it closes the
/// model's streams.
pub(crate) async fn run(deployment: LocalDeployment, uploads: Uploads) {
    let view = &deployment.view;
    let own = deployment.measurements();
    let stages = async {
        // Wait until no other process is known to run with this node's identity, because a duplicate must not call
        // peers.
        if view.gossip().confirmed().await.is_ok() {
            deployment.stages.run(uploads).await;
        }
    };
    let plan = async {
        loop {
            let load = view.until_loaded().await;
            let view = &view.for_planner();
            tokio::select! {
                biased;
                () = view.until_unloaded(load) => {}
                () = view.until_outdated() => {}
                () = reports::follow_for(own.clone()) => return,
                () = routing::follow(&own) => return,
                () = leader::run_model(view, &deployment.readiness.leader_report) => return,
            }
            deployment.readiness.leader_report.send_replace(Default::default());
        }
    };
    tokio::select! {
        () = stages => {}
        () = plan => {}
        () = publish_progress(&deployment) => {}
    }
    // The log or the network has stopped, and the node's own tasks report that.
    std::future::pending().await
}

async fn publish_progress(deployment: &LocalDeployment) {
    let mut changes = deployment.loaded.progress_changes();
    loop {
        let LoadProgress { bytes_assigned, bytes_held, problem } = changes.borrow_and_update().clone();
        deployment.offer.set_progress(bytes_assigned, bytes_held, problem.as_deref());
        if changes.changed().await.is_err() {
            return;
        }
    }
}
