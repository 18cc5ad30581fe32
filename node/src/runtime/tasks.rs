//! Starts a node's long-running tasks, in order. None of them is expected to end before the node stops.

use std::sync::Arc;

use coel_base::metrics::Metrics;
use coel_gossip::{Access, Incoming, Protocol};
use coel_store::{BlobId, Preload};
use coel_transfer::derive::Deriver;
use coel_transfer::downloads::Downloads;
use coel_transfer::serve::{FindSlice, ServeHandles};
use coel_transfer::uploads::Uploads;
use futures::FutureExt;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::keep_ballast;
use super::service::NodeService;
use super::wiring::{Node, Parts};
use crate::control::handles::NodeHandles;
use crate::deployment::hosting::repair::{self, RepairHandles};
use crate::deployment::hosting::{preload, reclaim};
use crate::deployment::{LocalDeployments, Supervisor, purge, served};
use crate::import::background::Background;
use crate::import::pull::helper::{self, HelperHandles};
use crate::import::pull::wire as pull_wire;
use crate::import::{ahead, staging};
use crate::mesh::admission::protocol;
use crate::mesh::consensus::{leader_failure, raft_network};
use crate::mesh::keys::{self, MeshKeys};
use crate::mesh::membership::{duplicate, exclusion, members, readmission};
use crate::mesh::prompt_cache::{self, Caches};
use crate::mesh::rpc::server::{BoxTask, Calls};
use crate::mesh::{self, MeshView};
use crate::monitor::dashboard::{self, Dashboard, stats};
use crate::perception::{self, PerceptionHandles};
use crate::training::{self, Training};
use crate::util::{ids, log_names};
use crate::weights::pushing;

/// A started node's tasks, and the handles that its commands and its shutdown need.
pub(super) struct Running {
    pub training: Training,
    pub tasks: Tasks,
    pub deployments: LocalDeployments,
    pub view: MeshView,
    pub commands: NodeHandles,
}

/// Named tasks. Dropping the set aborts them.
#[derive(Default)]
pub(super) struct Tasks(JoinSet<&'static str>);

impl Tasks {
    pub fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, Box::pin(task));
    }

    /// Not generic, so that tokio's task code is compiled only once.
    fn spawn_boxed(&mut self, name: &'static str, task: BoxTask) {
        self.0.spawn(async move {
            task.await;
            name
        });
    }

    /// Waits for a task to end, and describes how it did. `None` if no task is left. Cancel-safe.
    pub async fn next_end(&mut self) -> Option<String> {
        let ended = self.0.join_next().await?;
        Some(ended.map_or_else(|error| error.to_string(), |name| format!("the task '{name}' ended")))
    }

    /// Aborts all tasks, and waits for them to end.
    pub async fn shutdown(&mut self) {
        self.0.shutdown().await;
    }
}

/// Starts every task except HTTP, and returns the service for that.
pub(super) fn start(node: &Node, parts: Parts) -> (Running, NodeService) {
    // The prompt cache follows the reports of corrupt blobs, so subscribe before any task can find one. A store-only
    // node ignores them, since it has not computed with its weights.
    let corrupt = (!node.config.store_only).then(|| parts.commands.parts.corrupt().subscribe());
    let training = Training::new(parts.deployments.clone(), &node.config);
    let uploads = Uploads::new(node.config.upload_limit.map(|rate| rate.0));
    let caches = Caches { view: parts.view.clone(), data: node.config.data.clone() };
    let mut starter = Starter {
        node,
        calls: Calls { gossip: node.gossip.clone(), lifecycle: node.lifecycle.clone() },
        tasks: Tasks::default(),
        view: parts.view,
        deployments: parts.deployments,
        metrics: parts.metrics,
        commands: parts.commands,
    };

    starter.start_records();
    starter.start_perception(&training);
    starter.start_consensus();
    starter.start_memory_loans();
    starter.start_imports(parts.helper);
    starter.start_admission();
    starter.start_keys();
    starter.start_models(parts.supervisor, &uploads);
    starter.tasks.spawn("cache", caches.clone().follow(corrupt));
    starter.serve_members("caches", prompt_cache::PROTOCOL, |calls| caches.serve(calls));
    starter.tasks.spawn("purge", purge::follow(parts.purge));
    starter.start_preparation();
    starter.start_training(training.clone());
    starter.start_transfers(parts.downloads, parts.repairs, parts.damaged, parts.find_slice, uploads);
    starter.start_planning();
    starter.start_own_entry();
    starter.start_dashboard(parts.dashboard);

    let Starter { tasks, deployments, view, commands, .. } = starter;
    (Running { training, tasks, deployments, view, commands }, parts.generator)
}

/// The tasks started so far, and the handles that several of them share.
struct Starter<'a> {
    node: &'a Node,
    calls: Calls,
    tasks: Tasks,
    view: MeshView,
    deployments: LocalDeployments,
    metrics: Arc<Metrics>,
    commands: NodeHandles,
}

impl Starter<'_> {
    /// Starts a task that serves `protocol` to members only.
    fn serve_members<F: Future<Output = ()> + Send>(
        &mut self,
        name: &'static str,
        protocol: Protocol,
        serve: impl FnOnce(Incoming) -> F + Send + 'static,
    ) {
        self.tasks.spawn_boxed(name, self.calls.serve(protocol, Access::Members, serve));
    }

    /// Keeps what explains events afterwards: the members' names for the log, and the records of requests, which
    /// members may ask for.
    fn start_records(&mut self) {
        self.tasks.spawn("names", log_names::follow(self.node.log.clone()));
        let requests = self.commands.requests();
        self.serve_members("requests", mesh::requests::PROTOCOL, |calls| requests.serve(calls));
    }

    fn start_perception(&mut self, training: &Training) {
        let Node { config, gossip, .. } = self.node;
        let handles = PerceptionHandles {
            data: config.data.clone(),
            sheds: config.sheds() && !config.store_only,
            cpu_threads: config.engine.threads,
            gossip: gossip.clone(),
            deployments: self.deployments.clone(),
            training: training.load().clone(),
        };
        self.tasks.spawn("perception", perception::run(handles));
    }

    /// Starts Raft's server, and the tasks that keep this node able to take part in the log.
    fn start_consensus(&mut self) {
        let Node { config, gossip, log, lifecycle, .. } = self.node;
        let data = &config.data;
        self.tasks.spawn("suspicion", leader_failure::follow(self.view.clone()));
        self.tasks.spawn("progress", readmission::hear_others(self.view.clone()));
        self.tasks.spawn("readmission", readmission::follow(self.view.clone(), data.clone(), lifecycle.clone()));
        self.tasks.spawn("ballast", keep_ballast(data.clone()));
        let exclusion = exclusion::follow(self.view.clone(), lifecycle.clone(), data.clone());
        self.tasks.spawn("exclusion", exclusion);
        self.tasks.spawn("members", members::follow(gossip.clone(), log.clone()));
        let log = log.clone();
        self.serve_members("raft", raft_network::PROTOCOL, |calls| raft_network::serve(calls, log));
    }

    fn start_memory_loans(&mut self) {
        let Node { broker, blobs, .. } = self.node;
        let preloaded = Preload::of(blobs).clone();
        self.tasks.spawn("preload", preload::follow(preloaded, broker.loans().clone(), self.view.clone()));
        self.tasks.spawn("reclaim", reclaim::follow(broker.loans().clone(), self.view.clone()));
    }

    /// Serves this node's part in other members' imports, updates and pulls.
    fn start_imports(&mut self, handles: HelperHandles) {
        let importer = self.commands.importer.clone();
        self.serve_members("ahead", ahead::PROTOCOL, |calls| ahead::serve(calls, importer));
        let importer = self.commands.importer.clone();
        self.serve_members("staging", staging::PROTOCOL, |calls| staging::serve(calls, importer));
        self.serve_members("pull", pull_wire::PROTOCOL, |calls| helper::serve(calls, handles));
    }

    /// Serves joins, which come from peers that are not members yet.
    fn start_admission(&mut self) {
        let view = self.view.clone();
        let joins = self.calls.serve(protocol::PROTOCOL, Access::Anyone, move |calls| protocol::serve(calls, view));
        self.tasks.spawn_boxed("admission", joins);
        if self.node.config.is_closed_while_alone {
            self.tasks.spawn("opening", members::open_for_invites(self.view.clone()));
        }
    }

    /// Saves when this node last saw each API key, and tells the members that ask.
    fn start_keys(&mut self) {
        let keys = MeshKeys::new(self.view.clone());
        self.tasks.spawn("key uses", keys.clone().save_uses(self.node.config.data.clone()));
        self.serve_members("keys", keys::PROTOCOL, |calls| keys.serve(calls));
    }

    /// Hosts models and encoders, and serves peers' calls to them.
    fn start_models(&mut self, supervisor: Supervisor, uploads: &Uploads) {
        let Node { config, limits, .. } = self.node;
        let tasks = &mut self.tasks;
        served::start(
            &self.deployments,
            &self.calls,
            self.metrics.clone(),
            uploads.clone(),
            config.announce.clone(),
            |name, task| tasks.spawn_boxed(name, task),
        );
        tasks.spawn("models", supervisor.run(uploads.clone()));
        tasks.spawn("census", mesh::weights::census::follow(self.view.clone(), config.data.clone()));
        let drains = self.commands.importer.imports.drain_orders();
        tasks.spawn("encoder drains", self.deployments.encoders().clone().drain_for_imports(drains));
        tasks.spawn("encoder copies", self.deployments.encoders().store().clone().keep_copies(*limits));
    }

    /// Slices and calibrates registered models in the background.
    fn start_preparation(&mut self) {
        let store = self.commands.parts.clone();
        let borrow = move |blob: BlobId| {
            let store = store.clone();
            async move { store.borrow(&blob).await }.boxed()
        };
        let loans = self.deployments.broker().loans().clone();
        let check_loan = Arc::new(move |bytes: u64, kept_bytes: u64| reclaim::check_loan(&loans, bytes, kept_bytes));
        let importer = self.commands.importer.clone();
        let background = Background::new(importer, Arc::new(borrow), check_loan, self.node.config.memory_is_default());
        self.tasks.spawn("preparation", background.run());
    }

    fn start_training(&mut self, training: Training) {
        self.serve_members("training", training::PROTOCOL, |calls| training.serve(calls));
    }

    /// Downloads and repairs this node's weights, and serves them to peers.
    fn start_transfers(
        &mut self,
        downloads: Downloads,
        repairs: RepairHandles,
        damaged: mpsc::Receiver<BlobId>,
        find_slice: Arc<FindSlice>,
        uploads: Uploads,
    ) {
        let blobs = self.node.blobs.clone();
        let deriver = Deriver::start_with(blobs.clone(), self.view.waiters().any_model_of_neighbor());
        let deployments = self.deployments.clone();
        let downloads = downloads.yielding_to(move || deployments.disk_waits());
        let serving = ServeHandles {
            blobs,
            deriver,
            find: find_slice,
            fetcher: self.commands.importer.fetcher.clone(),
            uploads,
            damaged: self.commands.complain.clone(),
            metrics: self.metrics.clone(),
        };
        self.tasks.spawn("downloads", downloads.run());
        self.tasks.spawn("repairs", repair::follow(repairs, damaged));
        self.serve_members("weights", coel_transfer::wire::PROTOCOL, |calls| {
            coel_transfer::serve::serve(calls, serving)
        });
        let tools = self.commands.weight_tools();
        self.serve_members("pushes", pushing::PROTOCOL, |calls| pushing::accept(calls, tools));
    }

    fn start_planning(&mut self) {
        if let Some(split) = self.node.config.split {
            // The task stays pending after it has set the split, because a task that ends would stop the node.
            let set = mesh::planning::split::set(self.view.clone(), split).then(|()| std::future::pending::<()>());
            self.tasks.spawn("split", set);
        }
        self.tasks.spawn("flips", mesh::planning::churn::follow(self.view.clone(), self.metrics.clone()));
    }

    /// Keeps this node's name and addresses on record, and stops the node if it is removed.
    fn start_own_entry(&mut self) {
        let Node { config, gossip, log, lifecycle, .. } = self.node;
        let own = ids::peer_key(gossip.local_peer_id());
        self.tasks.spawn("membership", members::stop_if_removed(log.clone(), own, lifecycle.clone()));
        self.tasks.spawn("listening", duplicate::note(config.data.clone(), self.view.gossip().clone()));
        let departure = self.commands.departure.clone();
        let entry = members::keep_own_entry(self.view.clone(), config.name.clone(), config.announce.clone(), departure);
        self.tasks.spawn("entry", entry);
    }

    fn start_dashboard(&mut self, dashboard: Dashboard) {
        let models = self.deployments.clone();
        self.serve_members("stats", stats::PROTOCOL, |calls| stats::serve_models(calls, models));
        let status = self.commands.status.clone();
        self.tasks.spawn("dashboard", dashboard::follow_models(dashboard, status, self.deployments.clone()));
    }
}
