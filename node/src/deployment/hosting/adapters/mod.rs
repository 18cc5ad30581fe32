//! The adapters of the served model on this node: on disk, in memory and in the log.
//!
//! | module | contents |
//! |---|---|
//! | [`versions`] | how publishing, rolling back and removing change an adapter's versions (pure) |
//! | [`registry`] | commits those changes to the log, and lists the adapters in it |
//! | [`storage`] | reads blobs, and fetches those that are missing or damaged |
//! | [`replication`] | copies every published version to this node, and deletes removed ones |
//! | [`cache`] | the LRU cache of loaded adapters (pure) |
//! | [`memory`] | loads adapters within the memory budget |
//! | [`chat`] | the chat templates of adapters |
//! | [`error`] | the failures of all of these |
//!
//! Invariants: every blob is verified when it is read; a version stays loaded while a session or call holds it, and on
//! disk while a request has it [pinned](Adapters::pin), even if it was removed; and adapters never lower the precision
//! of the base model.

mod cache;
mod chat;
mod error;
mod memory;
mod registry;
mod replication;
mod storage;
mod versions;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use cache::Cache;
pub(crate) use chat::Adapted;
use coel_adapters::stored::Manifest;
use coel_model::nn::adapter::LoadedAdapter;
use coel_os::sync::lock;
use coel_store::{BlobId, Pinned};
pub(crate) use error::AdapterError;
pub use registry::{AdapterStatus, VersionStatus};
pub(crate) use registry::{Published, Registry};
pub(crate) use storage::{AdapterBlobs, read_stored};
use tokio::sync::watch;
use tokio::time::timeout;

use super::ModelHosting;
use crate::catalog::registry::ModelMeta;

/// The timeout of a load. Layers that were fetched before the timeout stay on disk, so the next attempt resumes.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// The adapters on this node. Cloning is cheap, and all clones share the state.
#[derive(Clone, Default)]
pub(crate) struct Adapters(Arc<Inner>);

#[derive(Default)]
struct Inner {
    /// Set while the model is registered. Weak, because the handles own this struct.
    node: watch::Sender<Weak<ModelHosting>>,
    cache: Mutex<Cache<LoadedAdapter>>,
    /// Held during a load.
    loading: tokio::sync::Mutex<()>,
    /// The memory that hosting must leave to adapters.
    reserved: watch::Sender<u64>,
    /// Notified after each action of hosting, which may have freed memory.
    hosting_steps: watch::Sender<()>,
    /// The versions that may have blobs on this node's disk: those in the log, and removed ones until their blobs are
    /// deleted.
    manifests: Mutex<BTreeMap<BlobId, Arc<Manifest>>>,
    /// A current version that this node failed to copy and no live member has, with the reason.
    lost: Mutex<Option<String>>,
    /// Held while a blob is fetched, stored or deleted.
    writing: tokio::sync::Mutex<()>,
}

impl Adapters {
    /// Wakes the loads that wait for memory.
    pub(super) fn note_hosting_step(&self) {
        self.0.hosting_steps.send_replace(());
    }

    /// The version `id` with at least these layers, which is fetched and loaded if necessary.
    ///
    /// The load continues if the future is dropped, and concurrent calls share it.
    pub async fn load(&self, id: BlobId, layers: Range<usize>) -> Result<Arc<LoadedAdapter>, AdapterError> {
        if let Some(adapter) = self.get(id, layers.clone()) {
            return Ok(adapter);
        }
        let registry = self.registry()?;
        let load = tokio::spawn(async move {
            timeout(LOAD_TIMEOUT, registry.load(id, layers)).await.unwrap_or_else(|_| {
                let node = registry.node_name();
                let label = registry.label(id);
                Err(AdapterError::Unavailable(format!("{node} is still downloading {label}; try again in a moment")))
            })
        });
        load.await.map_err(|error| AdapterError::Unavailable(format!("the adapter was not loaded: {error}")))?
    }

    /// The version `id`, if it is in memory with these layers.
    pub fn get(&self, id: BlobId, layers: Range<usize>) -> Option<Arc<LoadedAdapter>> {
        self.cache().get(id, &layers, Instant::now())
    }

    /// Keeps the blobs of a version on this node even if it is removed, so that a node which takes over a request can
    /// fetch them.
    pub fn pin(&self, id: BlobId) -> Result<Pinned, AdapterError> {
        Ok(self.registry()?.node.blobs.pin(vec![id]))
    }

    /// The problem of an adapter that no live member has.
    pub fn why_lost(&self) -> Option<String> {
        lock(&self.0.lost).clone()
    }

    /// The memory of the loaded adapters.
    pub fn loaded_bytes(&self) -> u64 {
        self.cache().bytes()
    }

    /// Access to the adapters in the mesh, once this node knows the model.
    pub fn registry(&self) -> Result<Registry, AdapterError> {
        let unavailable = |why: &str| AdapterError::Unavailable(why.into());
        let starting = || unavailable("this node does not know the mesh's model yet; try again in a moment");
        let node = self.0.node.borrow().upgrade().ok_or_else(starting)?;
        let state = node.view.snapshot();
        if !node.view.is_member(&state) {
            return Err(starting());
        }
        let no_model = || unavailable("the mesh has no model; import one with `coel model import DIR`");
        let model = state.registered_id().ok_or_else(no_model)?;
        let meta: Arc<ModelMeta> = node.registry.get(model).ok_or_else(starting)?;
        Ok(Registry { node, meta, adapters: self.clone() })
    }

    /// Waits until the model's tasks have started. They may have ended since.
    pub async fn until_started(&self) {
        // `node` is an empty `Weak` until `connect` is called.
        let _ = self.0.node.subscribe().wait_for(|node| !node.ptr_eq(&Weak::new())).await;
    }

    pub(super) fn connect(&self, node: &Arc<ModelHosting>) {
        self.0.node.send_replace(Arc::downgrade(node));
    }

    /// Unloads unused adapters until the loaded ones take at most `bytes_max` bytes.
    pub(super) fn evict_unused(&self, bytes_max: u64) {
        let mut cache = self.cache();
        let before = cache.bytes();
        cache.evict(bytes_max, |_| Duration::ZERO, Instant::now());
        if cache.bytes() < before {
            self.0.reserved.send_replace(cache.bytes());
        }
    }

    /// Watches the memory that hosting must leave to adapters.
    pub(super) fn reserved(&self) -> watch::Receiver<u64> {
        self.0.reserved.subscribe()
    }

    fn cache(&self) -> MutexGuard<'_, Cache<LoadedAdapter>> {
        lock(&self.0.cache)
    }

    fn manifests(&self) -> MutexGuard<'_, BTreeMap<BlobId, Arc<Manifest>>> {
        lock(&self.0.manifests)
    }
}
