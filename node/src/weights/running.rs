//! Downloads weights to a running node on a user's request.
//!
//! Invariants: downloaded data is kept however a task ends; the cloud is read only for blobs that no peer has, and by
//! only one node if several want the same blob.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::bail;
use coel_base::system::run_blocking;
use coel_os::sync::lock;
use coel_store::{BlobEntry, BlobId, MeshState, NodeId, Precision, Slice};
use coel_transfer::fetch::{FetchError, Fetcher};
use coel_transfer::sources::{BlobSource, Likelihood, Place, Priority, Source, SourceFault};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::FetchFrom;
use super::stock::Stock;
use crate::catalog::cloud::{BorrowedCloud, CloudModels};
use crate::catalog::imports::Imports;
use crate::catalog::inventory::parts::{ModelPart, PartName};
use crate::catalog::registry::{ModelMeta, ModelRegistry};
use crate::deployment::hosting::{Loaded, ModelHosting, PartStore, WantedPart};
use crate::mesh::{MeshView, ModelView};
use crate::util::ids;

/// Time to keep retrying unreachable peers. Long enough to wait for a node that is suspended for 40 s.
const UNREACHABLE_PEER_TIMEOUT: Duration = Duration::from_secs(90);
/// Delay between retries.
const RETRY: Duration = Duration::from_secs(1);

/// The permitted sources of one fetch.
pub struct Sources {
    /// Restricts the peers to this node.
    pub only: Option<NodeId>,
    /// The cloud fallback, for blobs that no peer has.
    pub cloud: Option<BlobSource>,
    /// Whether a ladder's rungs may be read from their own cloud locations.
    reads_rungs: bool,
    /// Keeps a user-supplied cloud location registered.
    _borrowed: Option<BorrowedCloud>,
    /// The time at which a peer was first unreachable. Cleared by a successful download.
    silent: Mutex<Option<Instant>>,
}

impl Sources {
    fn new(only: Option<NodeId>, cloud: Option<(Place, String)>, borrowed: Option<BorrowedCloud>) -> Self {
        let likelihood = Likelihood::Cloud;
        let cloud = cloud.map(|(place, name)| BlobSource { source: Source::Cloud(place), name, likelihood });
        Self { only, cloud, reads_rungs: false, _borrowed: borrowed, silent: Mutex::default() }
    }

    /// The cloud source of a slice, or of the exact weights to derive it from. For a ladder, a user-supplied location
    /// applies only to the rung that the model was registered with.
    pub(super) fn cloud_of(&self, stock: &Stock, part: &ModelPart<'_>, slice: Slice) -> Option<BlobSource> {
        let is_registered = !part.has_rungs() || stock.rung(&part.name, slice).is_some_and(|rung| rung.is_registered);
        if is_registered && self.cloud.is_some() {
            return self.cloud.clone();
        }
        if !self.reads_rungs {
            return None;
        }
        let name = stock.source_of(part, slice)?.clone();
        Some(BlobSource { source: Source::Cloud(Place::ORIGIN), name, likelihood: Likelihood::Cloud })
    }

    /// Whether to retry after this error. An unreachable peer may return shortly.
    fn should_retry(&self, fault: &FetchError, state: &MeshState) -> bool {
        let members = state.labels().into_map();
        // Ignore unreachable sources that are not members. The error may list a cloud source that another task
        // requested for the same blob.
        let is_silent = |(name, fault): &(String, SourceFault)| {
            matches!(fault, SourceFault::Unreachable(_)) && members.values().any(|label| label == name)
        };
        let mut silent = self.silent();
        match fault {
            FetchError::Store { .. } => false,
            FetchError::NoSource { tried, .. } | FetchError::Lost { tried, .. } => {
                if silent.is_none() && tried.iter().any(is_silent) {
                    *silent = Some(Instant::now());
                }
                silent.is_some_and(|since| since.elapsed() < UNREACHABLE_PEER_TIMEOUT)
            }
        }
    }

    /// Whether the fetch is waiting for an unreachable peer.
    pub fn are_silent(&self) -> bool {
        self.silent().is_some()
    }

    fn silent(&self) -> MutexGuard<'_, Option<Instant>> {
        lock(&self.silent)
    }
}

/// The handles of a running node that tasks use.
#[derive(Clone)]
pub struct Running {
    /// `None` for a tower or an embedding model.
    pub meta: Option<Arc<ModelMeta>>,
    pub view: MeshView,
    pub(super) model: ModelView,
    pub fetcher: Fetcher,
    pub parts: PartStore,
    pub loaded: Loaded,
    pub imports: Imports,
    pub cloud: CloudModels,
    /// Queues a damaged blob for repair.
    pub complain: mpsc::Sender<BlobId>,
    pub(super) registry: ModelRegistry,
    /// Downloads the ranges of a ladder that have no hash yet. `None` for pushes, which never read the cloud.
    pub(super) hosting: Option<ModelHosting>,
    /// The bytes that [`Self::bring`] has downloaded from each source. Clones share them.
    pub(super) received: Arc<Mutex<BTreeMap<String, u64>>>,
}

impl Running {
    /// Resolves `from` to the permitted sources.
    ///
    /// # Errors
    /// `from` names this node or an unknown one.
    pub fn sources(&self, stock: &Stock, from: FetchFrom) -> anyhow::Result<Sources> {
        Ok(match from {
            FetchFrom::Anyone => {
                let origin = stock.source().map(|source| (Place::ORIGIN, source.clone()));
                Sources { reads_rungs: true, ..Sources::new(None, origin, None) }
            }
            FetchFrom::Peers => Sources::new(None, None, None),
            FetchFrom::Node(called) => match stock.member(&called)? {
                node if Some(node) == stock.node => {
                    bail!("this node cannot fetch from itself; name another one, or none");
                }
                node => Sources::new(Some(node), None, None),
            },
            FetchFrom::Cloud(location) => {
                let name = location.to_string();
                let borrowed = self.cloud.borrow_from(location, &*stock.stored_manifest()?);
                Sources { reads_rungs: true, ..Sources::new(None, Some((borrowed.place, name)), Some(borrowed)) }
            }
        })
    }

    /// Fetches the `missing` slices of a part. Waits for unreachable peers, and for another node that is reading the
    /// same blob from the cloud. Returns the blobs of which it downloaded bytes, including exact weights that were
    /// downloaded only to make the `missing` slices.
    ///
    /// # Errors
    /// [`FetchError`]. Downloaded data is kept.
    pub async fn bring(
        &self,
        stock: &Stock,
        part: &ModelPart<'_>,
        missing: &[(Slice, &BlobEntry)],
        from: &Sources,
    ) -> Result<BTreeSet<BlobId>, FetchError> {
        let mut tallies = BTreeMap::new();
        for &(slice, blob) in missing {
            let (_, origin) = part.origin(slice);
            for id in [blob.id, origin.id] {
                tallies.entry(id).or_insert_with(|| self.fetcher.watch().tally([id].into()));
            }
        }
        let brought = self.bring_retrying(stock, part, missing, from).await;
        let mut downloads = BTreeMap::from_iter(tallies.into_iter().map(|(id, tally)| (id, tally.bytes())));
        downloads.retain(|_, sources| !sources.is_empty());
        // If no slice had to be made, exact weights that arrived meanwhile were for another task.
        if missing.iter().all(|(_, blob)| downloads.contains_key(&blob.id)) {
            downloads.retain(|id, _| missing.iter().any(|(_, blob)| blob.id == *id));
        }
        let downloaded = downloads.keys().copied().collect();
        for (source, bytes) in downloads.into_values().flatten() {
            *lock(&self.received).entry(source).or_default() += bytes;
        }
        brought.map(|()| downloaded)
    }

    async fn bring_retrying(
        &self,
        stock: &Stock,
        part: &ModelPart<'_>,
        missing: &[(Slice, &BlobEntry)],
        from: &Sources,
    ) -> Result<(), FetchError> {
        let Some(&(slice, _)) = missing.first() else { return Ok(()) };
        let source = from.cloud_of(stock, part, slice);
        loop {
            let others: Vec<_> = self.view.members_there().into_iter().map(|(peer, _)| peer).collect();
            let claim = match source {
                Some(_) => {
                    let (_, origin) = part.origin(slice);
                    self.fetcher.claim_cloud(origin.id, &others).await
                }
                None => None,
            };
            let cloud = source.as_ref().filter(|_| claim.is_some());
            let is_claimed_elsewhere = source.is_some() && cloud.is_none();
            match self.bring_once(stock, part, missing, from.only, cloud).await {
                Ok(()) => {
                    *from.silent() = None;
                    return Ok(());
                }
                // Another node holds the cloud claim, and will have the blob soon.
                Err(fault) if is_claimed_elsewhere && fault.blob().is_some() => sleep(RETRY).await,
                Err(fault) if from.should_retry(&fault, &stock.state) => sleep(RETRY).await,
                Err(fault) => return Err(fault),
            }
        }
    }

    async fn bring_once(
        &self,
        stock: &Stock,
        part: &ModelPart<'_>,
        missing: &[(Slice, &BlobEntry)],
        only: Option<NodeId>,
        cloud: Option<&BlobSource>,
    ) -> Result<(), FetchError> {
        let _unpaced = self.fetcher.unpaced();
        let only_peer = only.and_then(|node| ids::peer_id(&stock.state.members.get(&node)?.peer));
        let state = self.view.mesh();
        let sources = |slice: Slice| {
            let expert = match &part.name {
                PartName::Expert(expert) => Some((*expert, slice)),
                PartName::File(_) | PartName::Trunk(_) => None,
            };
            let mut sources = self.view.blob_peers(&state, stock.model, expert);
            sources.retain(|known| only_peer.is_none_or(|peer| known.source == Source::Peer(peer)));
            if let Some(cloud) = cloud {
                // The cloud has only the slice that the others are derived from.
                let (cloud_slice, _) = part.origin(slice);
                if slice == cloud_slice {
                    sources.push(cloud.clone());
                }
            }
            sources
        };
        match stock.slices(&part.name) {
            Some((kind, slices)) => {
                let wanted =
                    WantedPart::of(part.name.to_string(), kind, slices, Precision::Exact).in_model(&stock.manifest);
                self.parts.bring(&wanted, missing, &sources, Priority::Finer).await
            }
            None => {
                for (slice, entry) in missing {
                    self.fetcher.replace(&part.name.to_string(), entry, &sources(*slice), Priority::Finer).await?;
                }
                Ok(())
            }
        }
    }

    /// The model's metadata, including the hashes recorded since the task began.
    pub(super) fn latest(&self) -> Option<Arc<ModelMeta>> {
        self.registry.get(self.meta.as_ref()?.id).or_else(|| self.meta.clone())
    }

    /// Advertises the model's blobs that are on this disk now.
    pub async fn offer_inventory(&self) {
        let Some(meta) = self.latest() else { return };
        let fetcher = self.fetcher.clone();
        let id = meta.id;
        let (complete, holds) = run_blocking(move || fetcher.inventory(meta.id, &meta.manifest)).await;
        self.model.offer().set_inventory(id, complete, holds);
    }
}
