//! Follows the deployment: gets the layers and experts that this node was assigned, loads them, and drops what it no longer holds.
//! [`claims`] reports what is ready.
//!
//! Each device has one engine and one budget. The node offers its devices ([`survey`]), derives their [`roles`] from the log, and
//! [starts](start) the engines anew when a role changes. The weights for that change are downloaded beforehand ([`prefetch`]).
//!
//! Among several models, each has its own hosting within an [`allotment`] of the node's memory. The [`broker`] keeps their sum within
//! the budget, and [`resize`] applies a change while requests run.
//!
//! One pass ([`Hosting::reconcile`]) goes as far as it can towards the present placement and says whether it arrived. It is
//! idempotent: after a restart, a lost peer or a new epoch the next pass starts from what is there.
//!
//! A node that was given more than its memory holds keeps its experts on disk and pages them ([`paging`]); others load them.
//! Under memory pressure any node pages what exceeds its allowance ([`pressure`]), and it makes room for [`adapters`] the same way.
//!
//! Invariants: nothing is held unverified; loading never waits for the log.
//! What is to be dropped or made smaller goes before anything is loaded in its place, so that both budgets hold at every moment. An
//! expert that is wanted at another precision is served at the old one until the new one is loaded.

pub(crate) mod adapters;
mod allotment;
mod blobs;
mod broker;
pub(crate) mod budget;
pub mod claims;
mod discard;
mod disk_room;
mod experts;
pub mod gate_bias;
mod keeping;
mod kv_holds;
mod kv_pool;
mod limit;
mod loaded;
pub(crate) mod on_disk;
mod paging;
mod pass;
pub(crate) mod predictor;
mod prefetch;
mod pressure;
mod progress;
pub mod repair;
pub(crate) mod reservations;
mod resize;
mod roles;
mod slicing;
mod start;
pub mod steps;
mod storing;
mod survey;
mod tasks;
mod trunk;
mod victims;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_model::serve::device::Device;
use coel_model::serve::engine::Engine;
use coel_model::serve::expert_source::ExpertSource;
use coel_model::serve::setup::ExecutorKind;
use coel_store::{BlobId, Blobs, Model, ModelId, Split, State};
use futures::future::join_all;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, info, info_span, warn};

pub use blobs::{PartStore, WantedPart};
pub(crate) use broker::Broker;
pub(crate) use kv_holds::KvHold;
pub use loaded::{HeldExperts, LoadProgress, Loaded, LoadedModel, Released, WeakLoaded};
pub use slicing::make as make_slices;
pub(crate) use tasks::{keep, run_until};

use self::allotment::Allotment;
use self::broker::Lease;
use self::budget::{Budget, Request};
use self::limit::Limit;
use self::loaded::Hosted;
use self::roles::Role;
use self::start::{Setback, Start};
use self::survey::Survey;
use crate::base::lifecycle::Lifecycle;
use crate::base::metrics::Metrics;
use crate::base::system::run_blocking;
#[doc(hidden)]
pub use crate::base::system::trim_heap;
use crate::catalog::cloud::CloudModels;
use crate::catalog::imports::Imports;
use crate::catalog::registry::{ModelMeta, ModelRegistry, RegistryError};
pub use crate::compat::in_hosting::*;
use crate::config::Limits;
use crate::mesh::reports::OwnTraffic;
use crate::mesh::{MeshView, OwnOffer, ProposalError};
use crate::placement::{Since, model_to_serve};
use coel_transfer::fetch::{FetchError, Fetcher};

/// Pause before another pass after one that failed.
const RETRY: Duration = Duration::from_secs(1);
/// Pause before another pass after one that arrived: blobs may have been damaged or deleted meanwhile.
const RECHECK: Duration = Duration::from_secs(30);
/// How often the bytes that have arrived are counted.
const COUNT_PERIOD: Duration = Duration::from_millis(500);
/// Passes in a row that may fail for want of a source before it is called a problem: peers come and go.
const PATIENCE: u32 = 5;
/// Experts that are dropped or paged together. The engine takes this many jobs between two layers, which are long during a prompt.
const ENGINE_JOBS: usize = 16;

/// What hosting needs of the node.
#[derive(Clone)]
pub struct HostingHandles {
    /// What the node may take.
    pub limits: Limits,
    /// Where it computes.
    pub device: Device,
    /// Compute after other programs.
    pub low_priority: bool,
    /// The mesh.
    pub view: MeshView,
    /// Models without tensors.
    pub registry: ModelRegistry,
    /// Weights on disk.
    pub blobs: Arc<Blobs>,
    /// Weights from peers.
    pub fetcher: Fetcher,
    /// Parts of the model, made here or fetched.
    pub parts: PartStore,
    /// What this node offers the mesh.
    pub offer: OwnOffer,
    /// What is loaded here; hosting alone changes it.
    pub loaded: Loaded,
    /// Whether blobs of another model are being made.
    pub imports: Imports,
    /// Where the model came from, if that was the cloud.
    pub cloud: CloudModels,
    /// What this home's tokens need.
    pub traffic: OwnTraffic,
    /// What this node counts.
    pub metrics: Arc<Metrics>,
    /// How the node ends.
    pub lifecycle: Lifecycle,
    /// This node was admitted in this run of its process.
    pub newcomer: bool,
    /// Where the engine gets the outputs of experts that are not held here.
    pub remote_experts: Arc<dyn ExpertSource>,
    /// Most rows of one expert call, from hidden size and experts per token.
    pub rows_max: fn(usize, usize) -> usize,
}

/// The source of remote experts for an engine that runs these layers.
pub(crate) type SourceFor = Box<dyn Fn(Range<usize>) -> Arc<dyn ExpertSource> + Send + Sync>;

/// What hosting needs besides its [`HostingHandles`].
pub(crate) struct Settings {
    /// For the node as a whole.
    pub request: Request,
    /// As listed by `--device`; never empty.
    pub devices: Vec<Device>,
    /// The node's own `--split`, which may not have reached the log yet.
    pub split: Option<Split>,
    pub source_for: SourceFor,
    /// The node's memory, which all of its models share.
    pub broker: Broker,
}

impl Settings {
    /// The request of each device.
    fn requests(&self) -> Vec<Request> {
        self.devices.iter().map(|device| self.request.on(*device)).collect()
    }
}

/// The task's own state.
struct Hosting {
    node: Arc<HostingHandles>,
    settings: Settings,
    /// `None` until the devices are offered.
    surveyed: watch::Sender<Option<Survey>>,
    /// The role of each device's engine; empty while there are no engines.
    roles: watch::Sender<Vec<Role>>,
    /// Failed passes in a row.
    failures: u32,
    /// The fault that was logged last.
    logged: Option<String>,
    /// The blob that did not come, and how much of it was here then: once there is more, the problem is over.
    stuck: Option<(BlobId, u64)>,
    start: Mutex<Start>,
    /// Every engine that holds memory. The lock is held while one starts, so a stop that interrupts the start still finds it.
    started: Arc<Mutex<Vec<Engine>>>,
    lease: Arc<Lease>,
    /// The latest allotment that the lease covers; `None` until there is one.
    allotments: watch::Receiver<Option<Allotment>>,
    /// The allotment that the present pass follows. A pass ends early when it changes.
    allotment: Allotment,
    /// Places for experts that are loaded.
    loads: Semaphore,
    /// Held while a replica is exchanged for one of another precision. Both are in memory then: one such pair at a time.
    exchange: Mutex<()>,
    /// Held while an expert is fetched and loaded and the disk has little room: what it replaces goes before the next comes.
    disk: Mutex<()>,
    /// Since when members have been down.
    down_since: Mutex<Since>,
    /// The latest memory limit.
    limits: watch::Receiver<Limit>,
    /// The limit that the present pass follows. A pass ends early when it changes.
    limit: Limit,
    /// When the node was last seen shedding load.
    shed_at: Option<Instant>,
}

/// Why a pass stopped short.
#[derive(Debug, thiserror::Error)]
pub enum HostingError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error("{what} cannot be loaded: {why}")]
    Load { what: String, why: String },
    #[error(
        "{what} is waiting for free memory: loading it would use {total} bytes of the {budget} that --memory allows. \
         The placement was made for a larger budget; the leader plans a new one"
    )]
    Room { what: String, total: u64, budget: u64 },
    #[error("{what} is served from memory, but its weights are gone from the disk and cannot be fetched again: {why}")]
    Gone { what: String, why: String },
    #[error("cannot record in the log that this node is leaving: {0}")]
    Leave(#[from] ProposalError),
}

impl HostingError {
    /// A load error of `what`.
    fn load(what: impl Into<String>, why: impl ToString) -> Self {
        Self::Load { what: what.into(), why: why.to_string() }
    }

    /// The blob that did not come, if that is the fault.
    fn blob(&self) -> Option<BlobId> {
        match self {
            Self::Fetch(fetch) | Self::Registry(RegistryError::Fetch(fetch)) => fetch.blob(),
            _ => None,
        }
    }

    /// Whether waiting is unlikely to mend it.
    fn is_lasting(&self) -> bool {
        match self {
            Self::Fetch(fetch) | Self::Registry(RegistryError::Fetch(fetch)) => fetch.is_lasting(),
            Self::Load { .. } | Self::Room { .. } | Self::Gone { .. } | Self::Registry(RegistryError::Unusable(_)) => {
                true
            }
            Self::Leave(_) => false,
        }
    }
}

/// Follows the placement until the node stops.
pub async fn run(node: HostingHandles) {
    let (limits, device, executor) = (node.limits, node.device, ExecutorKind::default());
    let request =
        Request { limits, device, executor, memory_is_default: false, kv_tokens_is_default: false, devices: 1 };
    let source = node.remote_experts.clone();
    let source_for = Box::new(move |_| source.clone());
    let settings =
        Settings { request, devices: vec![device], split: None, source_for, broker: Broker::new(vec![limits]) };
    tokio::select! {
        biased;
        () = keep(node.clone(), request, vec![device]) => {}
        () = run_until(node, settings, CancellationToken::new()) => {}
    }
}

impl Hosting {
    async fn run_passes(&mut self, store_only: bool) {
        let mut state = self.node.view.log().state();
        if !store_only && self.allotments.wait_for(Option::is_some).await.is_err() {
            return;
        }
        loop {
            self.begin_pass();
            let now = state.borrow_and_update().clone();
            let epoch = now.epoch();
            let arrived = tokio::select! {
                arrived = self.pass(store_only, &now).instrument(info_span!("epoch", %epoch)) => arrived,
                never = self.keep_count(), if !store_only => match never {},
            };
            self.note(&arrived);
            // What is only gone from the disk is served all the same.
            let pause = if matches!(arrived, Ok(()) | Err(HostingError::Gone { .. })) { RECHECK } else { RETRY };
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(pause) => self.measure_when_idle().await,
                () = self.gone_changed(), if !store_only => {}
                () = self.outdated(&now), if !store_only => {}
                () = self.roles_changed(), if !store_only && arrived.is_ok() => {}
                never = self.watch_prefix_cache() => match never {},
            }
        }
    }

    fn is_sole_model(&self) -> bool {
        allotment::is_sole_model(&self.node.view, &self.node.loaded)
    }

    fn note(&mut self, arrived: &Result<(), HostingError>) {
        match arrived {
            Ok(()) => {
                (self.failures, self.stuck) = (0, None);
                self.node.loaded.set_problem(None);
                if self.logged.take().is_some() {
                    info!("all weights assigned to this node are now loaded");
                }
            }
            Err(error) => {
                self.failures += 1;
                let fault = error.to_string();
                // Once, not with every try.
                if self.logged.as_ref() != Some(&fault) {
                    warn!(error = fault, "retrying until it succeeds");
                    self.logged = Some(fault);
                }
                self.stuck = error.blob().map(|blob| (blob, self.arrived(&blob)));
                // A placement for an earlier share is about to be replaced.
                let is_passing = matches!(error, HostingError::Room { .. }) && !self.is_sole_model();
                if (error.is_lasting() && !is_passing) || self.failures >= PATIENCE {
                    self.node.loaded.set_problem(Some(error.to_string()));
                }
            }
        }
    }

    async fn pass(&self, store_only: bool, state: &Arc<State>) -> Result<(), HostingError> {
        if store_only { self.store(state).await } else { self.reconcile(state).await }
    }

    /// The model, without its tensors.
    async fn obtain(&self, state: &State, id: ModelId, registered: &Model) -> Result<Arc<ModelMeta>, HostingError> {
        let node = &self.node;
        let sources = node.view.sources(state, id, None);
        let meta = node.registry.obtain(id, registered, &sources).await?;
        if let Some(location) = registered.source.as_ref().and_then(|source| source.parse().ok()) {
            node.cloud.serve_from(location, &meta.manifest);
        }
        Ok(meta)
    }

    /// One pass towards the deployment in `state`, or in a later state if the engines have to start anew.
    async fn reconcile(&self, state: &Arc<State>) -> Result<(), HostingError> {
        let mut state = state.clone();
        while let Err(setback) = self.attempt(&state).await {
            if !self.recover(setback).await? {
                // The node is ending.
                std::future::pending::<()>().await;
            }
            state = self.node.view.state();
        }
        Ok(())
    }

    async fn attempt(&self, state: &State) -> Result<(), Setback> {
        let Some((id, registered)) = model_to_serve(state) else {
            return Ok(());
        };
        if self.node.loaded.model().is_some_and(|model| model.meta.id != id) {
            let why = "this node has loaded another model; restart it";
            return Err(HostingError::load(format!("the model {id}"), why).into());
        }
        if !self.follow_allotment(state).await? {
            return Ok(());
        }
        let meta = tokio::select! {
            biased;
            meta = self.obtain(state, id, registered) => meta?,
            () = self.allotment_changed() => return Ok(()),
        };
        if self.allotment.share == Some(0) {
            self.offer_nothing(&meta);
            self.count(&meta);
            self.take_inventory(&meta).await;
            return Ok(());
        }
        self.start_engines(state, &meta, &registered.name).await?;
        let follow = async {
            tokio::select! {
                biased;
                loaded = self.load_trunks(state) => loaded?,
                // A download must not keep memory from another model.
                () = self.allotment_changed() => return Ok(()),
            }
            let passes = self.node.loaded.hosted().into_iter().map(|model| self.pass_on(state, registered, model));
            Ok(join_all(passes).await.into_iter().collect::<Result<(), _>>()?)
        };
        tokio::select! {
            biased;
            () = self.roles_changed() => Err(Setback::RolesChanged),
            followed = follow => followed,
        }
    }

    /// Looks at the disk for what lies there of the model, and offers it to the mesh.
    async fn take_inventory(&self, meta: &Arc<ModelMeta>) {
        let (fetcher, seen) = (self.node.fetcher.clone(), meta.clone());
        let (complete, holds) = run_blocking(move || fetcher.inventory(seen.id, &seen.manifest)).await;
        self.node.offer.set_inventory(meta.id, complete, holds);
    }

    /// What the node may take on a device.
    fn budget(&self, device: u8) -> Budget {
        self.node.loaded.budget(device).unwrap_or(self.node.limits.into())
    }

    /// The limits that a device's ledger must keep to, without memory pressure.
    fn net_limits(&self, model: &Hosted) -> Limits {
        self.budget(model.device).net()
    }

    /// The device's `limits` without its share of the memory for adapters, which is in proportion to its budget.
    fn beside_adapters(&self, model: &Hosted, limits: Limits) -> Limits {
        let sharing = self.node.loaded.sharing_with_adapters();
        let all: u128 = sharing.iter().map(|(_, each)| u128::from(each.memory_bytes)).sum();
        let own = sharing.iter().find(|(each, _)| each.device == model.device).map_or(0, |(_, own)| own.memory_bytes);
        let share = (u128::from(self.limit.adapter_bytes) * u128::from(own)).div_ceil(all.max(1)) as u64;
        // What offload memory needs besides experts is subtracted from the result, and must stay.
        let share = share.min(model.sizes.memory_bytes(&limits, model.trunk));
        Limits { memory_bytes: limits.memory_bytes - share, ..limits }
    }
}

fn is_gpu(device: Device) -> bool {
    matches!(device, Device::Cuda(_) | Device::Vulkan(_))
}
