//! Loads the layers and experts that the log assigns to this node, and drops those that it no longer assigns.
//! [`claims`] reports the loaded ones to the log.
//!
//! The pure state [`machine`] decides roles, budgets, the trunk's precision, the KV pool and paging. The [`driver`]
//! executes its actions. Each loaded model has one machine and one driver, and the [`broker`] keeps the memory of all
//! models within the node's budget. The weights for a change of layout are downloaded beforehand ([`prefetch`]), and
//! pass to the next engines in memory ([`carryover`]). A ladder's [`ranges`] get their hashes at their first
//! download.
//!
//! Invariants: nothing is held unverified, and loading never waits for the log.

pub(crate) mod adapters;
pub(crate) mod batches;
mod benchmark;
mod blobs;
pub mod broker;
pub mod budget;
mod carryover;
pub(crate) mod claims;
mod copying;
pub(crate) mod corruption;
pub mod coverage;
mod disk_offer;
mod disk_rate;
mod disk_room;
mod driver;
pub(crate) mod gate_bias;
pub(crate) mod gpu_faults;
mod inventory;
mod keeping;
mod kv_growth;
mod kv_holds;
mod loaded;
pub(crate) mod loans;
pub mod machine;
pub(crate) mod on_disk;
pub(crate) mod predictor;
mod prefetch;
pub(crate) mod preload;
mod ranges;
pub(crate) mod reclaim;
pub(crate) mod repair;
pub(crate) mod reservations;
mod slicing;
mod space;
pub mod steps;
mod storing;
mod tasks;

use std::sync::Arc;
use std::time::Duration;

pub(crate) use blobs::{PartStore, WantedPart};
pub(crate) use broker::Broker;
use coel_base::metrics::Metrics;
use coel_model::serve::device_name::Device;
use coel_model::serve::engine::Engine;
use coel_model::serve::expert_source::ExpertSource;
use coel_model::serve::options::EngineSettings;
use coel_placement::budget::Limits;
use coel_store::{BlobId, Blobs, ModelId, Rounded, Split};
use coel_transfer::fetch::{FetchError, Fetcher};
pub(crate) use driver::run_until;
use futures::{StreamExt, stream};
pub(crate) use kv_growth::KvNeed;
pub(crate) use kv_holds::KvHold;
pub(crate) use loaded::{HeldExperts, LoadProgress, Loaded, LoadedModel, WeakLoaded};
pub(crate) use slicing::make_slices;
pub(crate) use space::watch_space;
pub(crate) use tasks::keep;
use tokio::time::timeout;

use self::budget::Request;
use self::loaded::Hosted;
use self::machine::{Fault, RETRY, roles};
use crate::catalog::cloud::CloudModels;
use crate::catalog::imports::Imports;
use crate::catalog::registry::{ModelMeta, ModelRegistry, RegistryError};
use crate::catalog::work::TRANSFERRING;
use crate::mesh::planning::reports::OwnTraffic;
use crate::mesh::prompt_cache::Caches;
use crate::mesh::{ModelOffer, ModelView, ProposalError};
use crate::util::lifecycle::Lifecycle;

/// The interval at which download progress is counted.
const COUNT_PERIOD: Duration = Duration::from_millis(500);
/// The number of experts that are dropped or paged together. The engine takes up to this many jobs after each layer.
/// Sent one at a time, each job would wait for a whole layer, which is slow during prefill.
const ENGINE_JOBS: usize = 16;

/// The handles for hosting one model.
#[derive(Clone)]
pub(crate) struct ModelHosting {
    /// The node's resource limits.
    pub limits: Limits,
    /// Whether compute threads run at low CPU priority.
    pub low_priority: bool,
    pub view: ModelView,
    /// The metadata of known models.
    pub registry: ModelRegistry,
    /// The blob store on disk.
    pub blobs: Arc<Blobs>,
    /// Downloads weights.
    pub fetcher: Fetcher,
    /// Slices or fetches the model's parts.
    pub parts: PartStore,
    /// This node's offer to the model.
    pub offer: ModelOffer,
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
    /// The maximum rows of one expert call, given the hidden size and the experts per token.
    pub rows_max: fn(usize, usize) -> usize,
}

/// The source of remote experts for an engine.
pub(crate) type SourceFor = Box<dyn Fn(&Engine) -> Arc<dyn ExpertSource> + Send + Sync>;

/// Hosting's configuration besides its [`ModelHosting`].
pub(crate) struct Settings {
    /// For the node as a whole.
    pub request: Request,
    /// What all engines share.
    pub engine: EngineSettings,
    /// As listed by `--device`; never empty.
    pub devices: Vec<Device>,
    /// The node's own `--split`, which may not have reached the log yet.
    pub split: Option<Split>,
    pub source_for: SourceFor,
    /// Whether spare memory may hold the model's MTP layer.
    pub loads_mtp: bool,
    /// The node's memory, which all of its models share.
    pub broker: Broker,
    /// The prompt caches to clear after a GPU has failed.
    pub caches: Caches,
}

/// An error that ends a hosting pass early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HostingError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error("{what} cannot be loaded: {why}")]
    Load { what: String, why: String },
    #[error(
        "{what} is waiting for free memory: loading it would use {} of the {} that --memory allows. \
         The placement was made for a larger budget; the leader plans a new one",
        Rounded::Up(*.total), Rounded::Down(*.budget)
    )]
    Room { what: String, total: u64, budget: u64 },
    #[error("{what} is served from memory, but its weights are gone from the disk and cannot be fetched again: {why}")]
    Gone { what: String, why: String },
    #[error("cannot record in the log that this node is leaving: {0}")]
    Leave(#[from] ProposalError),
}

impl HostingError {
    /// An error that says why `what` cannot be loaded.
    fn load(what: impl Into<String>, why: impl ToString) -> Self {
        Self::Load { what: what.into(), why: why.to_string() }
    }

    fn fault(&self) -> Fault {
        match self {
            Self::Fetch(fetch) | Self::Registry(RegistryError::Fetch(fetch)) if !fetch.is_lasting() => Fault::Passing,
            Self::Room { .. } | Self::Leave(_) => Fault::Passing,
            Self::Gone { .. } => Fault::FilesGone,
            _ => Fault::Lasting,
        }
    }
}

impl ModelHosting {
    /// Fetches the model without its tensors, and records its cloud origins. `None` if it is not registered.
    async fn obtain(&self) -> Result<Option<Arc<ModelMeta>>, HostingError> {
        let state = self.view.snapshot();
        let id = state.model;
        let Some(registered) = state.registered() else { return Ok(None) };
        let meta = self.registry.obtain(id, registered, &self.view.blob_sources(&state, id, None)).await?;
        if let Some(file) = self.registry.registered(id) {
            let source = registered.source.as_ref().and_then(|source| source.parse().ok());
            self.cloud.set_origins(source, &file.manifest, self.view.mesh().record(id).details.ladder.as_deref());
        }
        Ok(Some(meta))
    }

    /// The model as the registry has it now.
    fn meta(&self) -> Result<Arc<ModelMeta>, HostingError> {
        self.view.meta().ok_or_else(|| HostingError::load("the model", "it has been removed"))
    }

    /// The number of bytes of a blob that have been received and verified.
    fn arrived(&self, blob: &BlobId) -> u64 {
        self.fetcher.watch().arrived(blob).unwrap_or(0)
    }

    /// Runs `fetches` concurrently, and returns their results in the order in which they end. Meanwhile it publishes
    /// `arrived()` of `total` bytes as the progress of `model`.
    async fn fetch_with_progress(
        &self,
        model: ModelId,
        fetches: Vec<impl Future<Output = Result<(), HostingError>>>,
        total: u64,
        arrived: impl Fn() -> u64,
    ) -> Vec<Result<(), HostingError>> {
        let task = self.imports.background(model);
        let mut fetched = stream::iter(fetches).buffer_unordered(self.fetches_max()).collect();
        loop {
            match timeout(COUNT_PERIOD, &mut fetched).await {
                Ok(results) => return results,
                Err(_) => task.set(TRANSFERRING, arrived(), total),
            }
        }
    }
}

fn is_gpu(device: Device) -> bool {
    matches!(device, Device::Cuda(_) | Device::Vulkan(_))
}
