//! Weights that come to a running node because a person asked for them.
//!
//! Owns [`Running`] and [`Sources`]. Invariants: what has come stays, whatever ends a task; the cloud is read for what no peer has, and by one
//! node for all whose people ask for the same.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use coel_store::internal::MeshState;
use coel_store::{BlobEntry, BlobId, NodeId, Precision, Slice};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::FetchFrom;
use super::stock::Stock;
use crate::base::ids;
use crate::base::system::run_blocking;
use crate::catalog::cloud::{BorrowedCloud, CloudModels};
use crate::catalog::imports::Imports;
use crate::catalog::inventory::parts::{ModelPart, PartName};
use crate::catalog::registry::{ModelMeta, ModelRegistry};
use crate::deployment::hosting::{HostingHandles, Loaded, PartStore, WantedPart};
use crate::mesh::{MeshView, OwnOffer};
use coel_transfer::fetch::{FetchError, Fetcher};
use coel_transfer::sources::{BlobSource, Likelihood, Place, Priority, Source, SourceFault};

/// How long peers that do not answer are waited for. A node that was stopped for 40 s goes on.
const PATIENCE: Duration = Duration::from_secs(90);
/// Pause before they are asked again.
const RETRY: Duration = Duration::from_secs(1);

/// Whom to ask for weights.
pub struct Sources {
    /// This node alone.
    pub only: Option<NodeId>,
    /// The cloud, for what no peer has.
    pub cloud: Option<BlobSource>,
    /// Whether a ladder's rungs may be read at their own locations.
    reads_rungs: bool,
    /// The place there that was given, read for as long as this is there.
    _borrowed: Option<BorrowedCloud>,
    /// Since when nothing has come and a peer has not answered.
    silent: Mutex<Option<Instant>>,
}

impl Sources {
    fn new(only: Option<NodeId>, cloud: Option<(Place, String)>, borrowed: Option<BorrowedCloud>) -> Self {
        let likelihood = Likelihood::Cloud;
        let cloud = cloud.map(|(place, name)| BlobSource { source: Source::Cloud(place), name, likelihood });
        Self { only, cloud, reads_rungs: false, _borrowed: borrowed, silent: Mutex::default() }
    }

    /// Where in the cloud a slice or its exact weights may be read. A given location replaces only a ladder's registered file.
    pub(super) fn cloud_of(&self, stock: &Stock, part: &ModelPart<'_>, slice: Slice) -> Option<BlobSource> {
        let is_registered = !part.has_rungs() || stock.rung(&part.name, slice).is_some_and(|rung| rung.is_registered);
        self.cloud.clone().filter(|_| is_registered).or_else(|| {
            let name = stock.source_of(part, slice).filter(|_| self.reads_rungs)?.clone();
            Some(BlobSource { source: Source::Cloud(Place::ORIGIN), name, likelihood: Likelihood::Cloud })
        })
    }

    /// Whether to try again after this fault: a peer that has not answered may be back in a moment.
    fn may_come_back(&self, fault: &FetchError, state: &MeshState) -> bool {
        let members = state.labels().into_map();
        // Somebody else may have asked for the same from the cloud.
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
                silent.is_some_and(|since| since.elapsed() < PATIENCE)
            }
        }
    }

    /// Whether a peer is waited for.
    pub fn are_silent(&self) -> bool {
        self.silent().is_some()
    }

    fn silent(&self) -> MutexGuard<'_, Option<Instant>> {
        self.silent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What the tools need of a running node.
#[derive(Clone)]
pub struct Running {
    pub meta: Arc<ModelMeta>,
    pub view: MeshView,
    pub fetcher: Fetcher,
    pub parts: PartStore,
    pub loaded: Loaded,
    pub offer: OwnOffer,
    pub imports: Imports,
    pub cloud: CloudModels,
    /// Has a blob looked at that was found damaged.
    pub complain: mpsc::Sender<BlobId>,
    pub(super) registry: ModelRegistry,
    /// Downloads the ranges of a ladder that have no hash yet. Pushes have none, since they never read the cloud.
    pub(super) hosting: Option<HostingHandles>,
}

impl Running {
    /// Whom to ask, where weights may come `from` there.
    ///
    /// # Errors
    /// In words, where that is this node or no node.
    pub fn sources(&self, stock: &Stock, from: FetchFrom) -> Result<Sources, String> {
        Ok(match from {
            FetchFrom::Anyone => {
                let origin = stock.source().map(|source| (Place::ORIGIN, source.clone()));
                Sources { reads_rungs: true, ..Sources::new(None, origin, None) }
            }
            FetchFrom::Peers => Sources::new(None, None, None),
            FetchFrom::Node(called) => match stock.member(&called)? {
                node if Some(node) == stock.node => {
                    return Err("this node cannot fetch from itself; name another one, or none".into());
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

    /// Gets slices of a part that are `missing` to the disk. It waits for peers that do not answer, and for another node that reads the same
    /// from the cloud.
    ///
    /// # Errors
    /// [`FetchError`]; what had come by then is kept.
    pub async fn bring(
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
                Some(_) => self.fetcher.claim_cloud(part.origin(slice).1.id, &others).await,
                None => None,
            };
            let cloud = source.as_ref().filter(|_| claim.is_some());
            match self.try_to_bring(stock, part, missing, from.only, cloud).await {
                Ok(()) => {
                    *from.silent() = None;
                    return Ok(());
                }
                // Another node reads it for both.
                Err(fault) if source.is_some() && cloud.is_none() && fault.blob().is_some() => sleep(RETRY).await,
                Err(fault) if from.may_come_back(&fault, &stock.state) => sleep(RETRY).await,
                Err(fault) => return Err(fault),
            }
        }
    }

    async fn try_to_bring(
        &self,
        stock: &Stock,
        part: &ModelPart<'_>,
        missing: &[(Slice, &BlobEntry)],
        only: Option<NodeId>,
        cloud: Option<&BlobSource>,
    ) -> Result<(), FetchError> {
        let only = only.and_then(|node| ids::peer_id(&stock.state.members.get(&node)?.peer));
        let state = self.view.mesh();
        let sources = |slice: Slice| {
            let expert = match &part.name {
                PartName::Expert(expert) => Some((*expert, slice)),
                PartName::File(_) | PartName::Trunk(_) => None,
            };
            let mut sources = self.view.blob_peers(&state, stock.model, expert);
            sources.retain(|known| only.is_none_or(|only| known.source == Source::Peer(only)));
            sources.extend(cloud.cloned().filter(|_| slice == part.origin(slice).0));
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

    /// The model with the hashes that have been recorded by now.
    pub(super) fn latest(&self) -> Arc<ModelMeta> {
        self.registry.get(self.meta.id).unwrap_or_else(|| self.meta.clone())
    }

    /// Tells the mesh what lies here now.
    pub async fn offer_inventory(&self) {
        let (fetcher, meta) = (self.fetcher.clone(), self.latest());
        let (complete, holds) = run_blocking(move || fetcher.inventory(meta.id, &meta.manifest)).await;
        self.offer.set_inventory(self.meta.id, complete, holds);
    }
}
