//! Constructs the node's components, and gives each only the handles that it needs.

use std::net::SocketAddr;
use std::sync::Arc;

use coel_gossip::Handle;
use coel_model::internal::Yields;
use coel_model::internal::disk::PromptCache;
use coel_store::{BlobId, Blobs, Log};
use tokio::sync::mpsc;

use super::api_pull::ApiPuller;
use super::service::NodeService;
use crate::base::lifecycle::Lifecycle;
use crate::base::metrics::Metrics;
use crate::base::system::resident_bytes;
use crate::catalog::cloud::CloudModels;
use crate::catalog::registry::ModelRegistry;
use crate::config::{Limits, NodeConfig};
use crate::control::commands::CommandHandles;
use crate::deployment::encoders::Encoders;
use crate::deployment::generation::AnswerGate;
use crate::deployment::hosting::repair::RepairHandles;
use crate::deployment::hosting::{Broker, PartStore};
use crate::deployment::purge::PurgeHandles;
use crate::deployment::{Deployment, DeploymentHandles, Deployments, Supervisor};
use crate::import::pull::helper::HelperHandles;
use crate::import::pull::part::PartPuller;
use crate::import::{Importer, Imports};
use crate::mesh::advert::api_address::ApiAddress;
use crate::mesh::membership::members::Departure;
use crate::mesh::prompt_cache::last_clears;
use crate::mesh::weights::encoders::EncoderStore;
use crate::mesh::weights::quota::Disk;
use crate::mesh::{MeshView, OwnOffer};
use crate::monitor::dashboard::Dashboard;
use crate::monitor::dashboard::stats::OwnStats;
use crate::monitor::status::{StatusView, data_bytes_at_start};
use coel_transfer::derive::Derived;
use coel_transfer::downloads::Downloads;
use coel_transfer::fetch::Fetcher;
use coel_transfer::serve::FindSlice;

/// Capacity of the queue of damaged blobs awaiting repair.
const DAMAGE_REPORTS_MAX: usize = 64;

/// The resources from which a node's tasks are built.
pub(super) struct Node {
    pub config: NodeConfig,
    /// The configured limits on the selected device, before the model is known.
    pub limits: Limits,
    pub broker: Broker,
    pub gossip: Handle,
    pub log: Log,
    pub blobs: Arc<Blobs>,
    pub cache: PromptCache,
    pub newcomer: bool,
    pub lifecycle: Lifecycle,
}

/// The handles of one node, wired once.
pub(super) struct Parts {
    pub view: MeshView,
    pub deployments: Deployments,
    pub supervisor: Supervisor,
    pub metrics: Arc<Metrics>,
    pub purge: PurgeHandles,
    pub stats: OwnStats,
    pub dashboard: Dashboard,
    pub generator: NodeService,
    pub commands: CommandHandles,
    pub downloads: Downloads,
    pub repairs: RepairHandles,
    pub helper: HelperHandles,
    pub find_slice: Arc<FindSlice>,
    /// The queue of damaged blobs awaiting repair.
    pub damaged: mpsc::Receiver<BlobId>,
}

/// Constructs the node's components. The handles for commands, status and the dashboard cover the whole mesh, and are
/// scoped to a model where they are used.
pub(super) fn wire_up(node: &Node, api: SocketAddr) -> Parts {
    let Node { config, limits, broker, gossip, log, blobs, cache, newcomer, lifecycle } = node;
    let limits = *limits;
    let mut metrics = Metrics::default();
    metrics.ledger = broker.loans().ledger().clone();
    let metrics = Arc::new(metrics);
    let answers = AnswerGate::default();
    let offer = OwnOffer::new(&limits);
    let imports = Imports::within(offer.work().clone());
    offer.set_devices(config.devices().len(), config.kv_tokens_is_default());
    offer.set_auto_paging(config.auto_paging && limits.disk_bytes.is_none() && limits.memory_bytes > 0);
    offer.set_cache_clears(last_clears(&config.data, log.mesh_id()));
    if config.store_only {
        offer.set_store_only();
    } else {
        offer.set_api(ApiAddress::own(api));
        offer.set_needs_wire_costs(config.needs_wire_costs());
    }
    let cloud = CloudModels::new(config.data.join("cloud"));
    metrics.watch_cloud({
        let cloud = cloud.clone();
        move || cloud.bytes_read()
    });
    let (fetcher, downloads) = Fetcher::new(gossip.clone(), blobs.clone(), metrics.clone(), Arc::new(cloud.clone()));
    let registry = ModelRegistry::new(fetcher.clone(), blobs.clone())
        .with_data_dir(config.data.clone())
        .with_ledger(metrics.ledger.clone());
    let parts = PartStore::new(blobs.clone(), fetcher.clone());
    let view = MeshView::new(log.clone(), gossip.clone(), offer.clone(), registry.clone())
        .with_kl_budget(config.kl_budget())
        .with_lossy(config.lossy)
        .with_prompt_cache(cache.clone())
        .with_unregistered(&config.data);
    let view = if config.yields == Yields::ExceptForeground { view.with_waiters() } else { view };
    if let Some(draft) = &config.draft {
        draft.set_foreground(view.waiters().any_model());
        let broker = broker.clone();
        let offer = offer.clone();
        draft.on_leave(move |device, bytes| {
            if broker.return_draft_memory(device, bytes) {
                offer.set_node_limits(broker.limits());
            }
        });
    }
    let repairs = RepairHandles {
        view: view.clone(),
        registry: registry.clone(),
        fetcher: fetcher.clone(),
        parts: parts.clone(),
    };
    let store = EncoderStore::new(&view, blobs.clone(), fetcher.clone(), cloud.clone());
    let loans = broker.loans().clone();
    let stopping = lifecycle.stopping().clone();
    let (deployments, supervisor) = Deployments::new(DeploymentHandles {
        config: config.clone(),
        limits,
        broker: broker.clone(),
        encoders: Encoders::new(config, view.clone(), store, loans, metrics.clone(), stopping),
        view: view.clone(),
        registry: registry.clone(),
        blobs: blobs.clone(),
        fetcher: fetcher.clone(),
        parts: parts.clone(),
        cloud: cloud.clone(),
        imports: imports.clone(),
        answers: answers.clone(),
        metrics: metrics.clone(),
        lifecycle: lifecycle.clone(),
        newcomer: *newcomer,
    });
    let Deployment { loaded, readiness, traffic, .. } = deployments.placeholder();
    let purge = PurgeHandles {
        deployments: deployments.clone(),
        data: config.data.clone(),
        registry: registry.clone(),
        blobs: blobs.clone(),
        fetcher: fetcher.clone(),
        parts: parts.clone(),
        cloud: cloud.clone(),
        imports: imports.clone(),
    };
    let disk = Disk::new(view.clone(), registry.clone(), blobs.clone(), fetcher.clone());
    let pulled = PartPuller::new(blobs.clone()).with_disk(disk);
    let helper = HelperHandles { cloud: cloud.clone(), parts: pulled.clone(), imports: imports.clone() };
    let importer = Importer {
        data: config.data.clone(),
        // Use the larger budget, since hosting may fall back to the CPU if the model does not fit the GPU.
        limits: std::cmp::max_by_key(limits, config.limits, |limits| limits.fixed_budget().1),
        view: view.clone(),
        registry: registry.clone(),
        blobs: blobs.clone(),
        fetcher: fetcher.clone(),
        offer,
        imports: imports.clone(),
        cloud,
        pulled,
        stopping: lifecycle.stopping().clone(),
    };
    // The first call takes the measurement that the status reports later.
    data_bytes_at_start();
    let status = StatusView {
        name: config.name.clone(),
        data: config.data.clone(),
        api: format!("http://{api}"),
        view: view.clone(),
        registry: registry.clone(),
        loaded: loaded.clone(),
        blobs: blobs.clone(),
        readiness: readiness.clone(),
        fetcher: fetcher.clone(),
        metrics: metrics.clone(),
        limits,
        rss_before_bytes: resident_bytes(),
    };
    let stats =
        OwnStats { view: view.clone(), loaded: loaded.clone(), traffic: traffic.clone(), metrics: metrics.clone() };
    let dashboard = Dashboard::default();
    let puller = config.api_pull.then(|| ApiPuller { importer: importer.clone() });
    let generator = NodeService::new(deployments.clone(), dashboard.clone(), puller, config.checks_token_ids);
    let (complain, damaged) = mpsc::channel(DAMAGE_REPORTS_MAX);
    let commands = CommandHandles {
        complain,
        measurements: deployments.placeholder().measurements(),
        view: view.clone(),
        status,
        importer,
        answers,
        parts,
        departure: Departure::default(),
        lifecycle: lifecycle.clone(),
    };
    let find_slice = move |blob: &BlobId| registry.find(|meta| Derived::find(&meta.manifest, blob));
    let find_slice = Arc::new(find_slice);
    Parts {
        view,
        deployments,
        supervisor,
        metrics,
        purge,
        stats,
        dashboard,
        generator,
        commands,
        downloads,
        repairs,
        helper,
        find_slice,
        damaged,
    }
}
