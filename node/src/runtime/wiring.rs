//! Constructs the node's components, and gives each only the handles that it needs.

use std::net::SocketAddr;
use std::sync::Arc;

use coel_api::service::api_url;
use coel_base::metrics::Metrics;
use coel_gossip::Handle;
use coel_model::serve::disk::PromptCache;
use coel_model::system::guest::Yields;
use coel_model::system::resident_bytes;
use coel_placement::budget::Limits;
use coel_store::{BlobId, Blobs, Log};
use coel_transfer::derive::Derived;
use coel_transfer::downloads::Downloads;
use coel_transfer::fetch::Fetcher;
use coel_transfer::serve::FindSlice;
use tokio::sync::mpsc;

use super::api_pull::ApiPuller;
use super::service::NodeService;
use crate::catalog::cloud::CloudModels;
use crate::catalog::registry::ModelRegistry;
use crate::config::NodeConfig;
use crate::control::handles::NodeHandles;
use crate::deployment::encoders::Encoders;
use crate::deployment::generation::AnswerGate;
use crate::deployment::hosting::repair::RepairHandles;
use crate::deployment::hosting::{Broker, PartStore};
use crate::deployment::purge::PurgeHandles;
use crate::deployment::{DeploymentHandles, LocalDeployments, Supervisor};
use crate::import::pull::helper::HelperHandles;
use crate::import::pull::part::PartPuller;
use crate::import::{Importer, Imports};
use crate::mesh::advert::api_address::ApiAddress;
use crate::mesh::keys::KeyUses;
use crate::mesh::membership::members::Departure;
use crate::mesh::prompt_cache::last_clears;
use crate::mesh::weights::encoders::EncoderStore;
use crate::mesh::weights::quota::Disk;
use crate::mesh::{MeshView, OwnOffer};
use crate::monitor::dashboard::Dashboard;
use crate::monitor::status::unused::LossyFlags;
use crate::monitor::status::{StatusSource, data_bytes_at_start};
use crate::util::lifecycle::Lifecycle;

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
    pub deployments: LocalDeployments,
    pub supervisor: Supervisor,
    pub metrics: Arc<Metrics>,
    pub purge: PurgeHandles,
    pub dashboard: Dashboard,
    pub generator: NodeService,
    pub commands: NodeHandles,
    pub downloads: Downloads,
    pub repairs: RepairHandles,
    pub helper: HelperHandles,
    pub find_slice: Arc<FindSlice>,
    /// The queue of damaged blobs awaiting repair.
    pub damaged: mpsc::Receiver<BlobId>,
}

/// The handles that several components share.
struct Shared {
    metrics: Arc<Metrics>,
    answers: AnswerGate,
    offer: OwnOffer,
    imports: Imports,
    cloud: CloudModels,
    fetcher: Fetcher,
    registry: ModelRegistry,
    parts: PartStore,
    view: MeshView,
}

/// Constructs the node's components.
pub(super) fn wire_up(node: &Node, api: SocketAddr) -> Parts {
    let (shared, downloads) = Shared::new(node, api);
    connect_draft_model(node, &shared);
    let repairs = shared.repair_handles();
    let (deployments, supervisor) = LocalDeployments::new(shared.deployment_handles(node));
    let purge = shared.purge_handles(node, &deployments);
    let importer = shared.importer(node);
    let helper = shared.helper_handles(&importer);
    // The first call takes the measurement that the status reports later.
    data_bytes_at_start();
    let status = shared.status_source(node, api);
    let dashboard = Dashboard::default();
    let puller = node.config.api_pull.then(|| ApiPuller { importer: importer.clone() });
    let generator = NodeService::new(deployments.clone(), dashboard.clone(), puller, &node.config);
    let (complain, damaged) = mpsc::channel(DAMAGE_REPORTS_MAX);
    let commands = NodeHandles {
        complain,
        deployments: deployments.clone(),
        view: shared.view.clone(),
        status,
        importer,
        answers: shared.answers,
        parts: shared.parts,
        departure: Departure::default(),
        lifecycle: node.lifecycle.clone(),
    };
    Parts {
        view: shared.view,
        deployments,
        supervisor,
        metrics: shared.metrics,
        purge,
        dashboard,
        generator,
        commands,
        downloads,
        repairs,
        helper,
        find_slice: slice_finder(shared.registry),
        damaged,
    }
}

impl Shared {
    /// Also returns the downloads that serve the fetcher's orders.
    fn new(node: &Node, api: SocketAddr) -> (Self, Downloads) {
        let Node { config, broker, gossip, blobs, .. } = node;
        let metrics = new_metrics(broker);
        let answers = AnswerGate::default();
        let offer = initial_offer(node, api);
        let imports = Imports::within(offer.work().clone(), config.engine.threads);
        let cloud = metered_cloud(config, &metrics);
        let (fetcher, downloads) =
            Fetcher::new(gossip.clone(), blobs.clone(), metrics.clone(), Arc::new(cloud.clone()));
        let registry = ModelRegistry::new(fetcher.clone(), blobs.clone())
            .with_data_dir(config.data.clone())
            .with_ledger(metrics.ledger.clone());
        let parts = PartStore::new(blobs.clone(), fetcher.clone());
        let view = mesh_view(node, &offer, &registry);
        (Self { metrics, answers, offer, imports, cloud, fetcher, registry, parts, view }, downloads)
    }

    fn repair_handles(&self) -> RepairHandles {
        RepairHandles {
            view: self.view.clone(),
            registry: self.registry.clone(),
            fetcher: self.fetcher.clone(),
            parts: self.parts.clone(),
        }
    }

    fn deployment_handles(&self, node: &Node) -> DeploymentHandles {
        DeploymentHandles {
            config: node.config.clone(),
            limits: node.limits,
            broker: node.broker.clone(),
            encoders: self.encoders(node),
            view: self.view.clone(),
            registry: self.registry.clone(),
            blobs: node.blobs.clone(),
            fetcher: self.fetcher.clone(),
            parts: self.parts.clone(),
            cloud: self.cloud.clone(),
            imports: self.imports.clone(),
            answers: self.answers.clone(),
            metrics: self.metrics.clone(),
            lifecycle: node.lifecycle.clone(),
            newcomer: node.newcomer,
        }
    }

    fn encoders(&self, node: &Node) -> Encoders {
        let store = EncoderStore::new(&self.view, node.blobs.clone(), self.fetcher.clone(), self.cloud.clone());
        let loans = node.broker.loans().clone();
        let stopping = node.lifecycle.stopping().clone();
        Encoders::new(&node.config, self.view.clone(), store, loans, self.metrics.clone(), stopping)
    }

    fn purge_handles(&self, node: &Node, deployments: &LocalDeployments) -> PurgeHandles {
        PurgeHandles {
            deployments: deployments.clone(),
            data: node.config.data.clone(),
            registry: self.registry.clone(),
            blobs: node.blobs.clone(),
            fetcher: self.fetcher.clone(),
            parts: self.parts.clone(),
            cloud: self.cloud.clone(),
            imports: self.imports.clone(),
        }
    }

    fn importer(&self, node: &Node) -> Importer {
        let disk = Disk::new(self.view.clone(), self.registry.clone(), node.blobs.clone(), self.fetcher.clone());
        let pulled = PartPuller::new(node.blobs.clone()).with_disk(disk);
        Importer {
            data: node.config.data.clone(),
            // Use the larger budget, since hosting may fall back to the CPU if the model does not fit the GPU.
            limits: std::cmp::max_by_key(node.limits, node.config.limits, |limits| limits.fixed_budget().1),
            view: self.view.clone(),
            registry: self.registry.clone(),
            blobs: node.blobs.clone(),
            fetcher: self.fetcher.clone(),
            offer: self.offer.clone(),
            imports: self.imports.clone(),
            cloud: self.cloud.clone(),
            pulled,
            stopping: node.lifecycle.stopping().clone(),
        }
    }

    /// The handles for helping with another node's pull, which share the part puller of `importer`.
    fn helper_handles(&self, importer: &Importer) -> HelperHandles {
        HelperHandles { cloud: self.cloud.clone(), parts: importer.pulled.clone(), imports: self.imports.clone() }
    }

    fn status_source(&self, node: &Node, api: SocketAddr) -> StatusSource {
        StatusSource {
            name: node.config.name.clone(),
            data: node.config.data.clone(),
            api: api_url(api, node.config.tls.is_some()),
            view: self.view.clone(),
            registry: self.registry.clone(),
            blobs: node.blobs.clone(),
            imports: self.imports.clone(),
            wire: node.config.quality,
            lossy: LossyFlags::of(&node.config),
            api_pull: node.config.api_pull,
            fetcher: self.fetcher.clone(),
            metrics: self.metrics.clone(),
            limits: node.limits,
            rss_before_bytes: resident_bytes(),
        }
    }
}

/// Metrics that share the broker's memory ledger.
fn new_metrics(broker: &Broker) -> Arc<Metrics> {
    let mut metrics = Metrics::default();
    metrics.ledger = broker.loans().ledger().clone();
    Arc::new(metrics)
}

/// The resources and settings that this node advertises at startup, before any model is loaded.
fn initial_offer(node: &Node, api: SocketAddr) -> OwnOffer {
    let Node { config, limits, log, .. } = node;
    let offer = OwnOffer::new(limits);
    offer.set_devices(config.devices().len(), config.kv_tokens_is_default());
    offer.set_auto_paging(config.auto_paging && limits.disk_bytes.is_none() && limits.memory_bytes > 0);
    offer.set_cache_clears(last_clears(&config.data, log.mesh_id()));
    if config.store_only {
        offer.set_store_only();
    } else {
        offer.set_api(ApiAddress::own(api, config.tls.is_some()));
        offer.set_needs_wire_costs(config.needs_wire_costs());
    }
    offer
}

/// Access to the cloud, whose downloads count in `metrics`.
fn metered_cloud(config: &NodeConfig, metrics: &Metrics) -> CloudModels {
    let cloud = CloudModels::new(config.data.join("cloud"));
    metrics.watch_cloud({
        let cloud = cloud.clone();
        move || cloud.bytes_read()
    });
    cloud
}

fn mesh_view(node: &Node, offer: &OwnOffer, registry: &ModelRegistry) -> MeshView {
    let Node { config, gossip, log, cache, .. } = node;
    let view = MeshView::new(log.clone(), gossip.clone(), offer.clone(), registry.clone())
        .with_kl_budget(config.kl_budget())
        .with_prompt_cache(cache.clone())
        .with_key_uses(KeyUses::load(&config.data, config.requires_key))
        .with_unregistered(&config.data);
    if config.engine.yields == Yields::ExceptForeground { view.with_waiters() } else { view }
}

/// Gives the draft model, if any, the priority of this node's requests, and offers the memory that it frees.
fn connect_draft_model(node: &Node, shared: &Shared) {
    let Some(draft) = &node.config.draft else { return };
    draft.set_foreground(shared.view.waiters().any_model());
    let broker = node.broker.clone();
    let offer = shared.offer.clone();
    draft.on_leave(move |device, bytes| {
        if broker.return_draft_memory(device, bytes) {
            offer.set_node_limits(broker.limits());
        }
    });
}

/// Looks up a slice in the manifests of all known models.
fn slice_finder(registry: ModelRegistry) -> Arc<FindSlice> {
    let find_slice = move |blob: &BlobId| registry.find(|meta| Derived::find(&meta.manifest, blob));
    Arc::new(find_slice)
}
