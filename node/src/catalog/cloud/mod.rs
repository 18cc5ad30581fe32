//! Opens remote checkpoints and serves their blobs to downloads when no peer has them.
//!
//! [`checkpoint`] reads one checkpoint, and [`seen`] detects changed files. A checkpoint is opened once and shared by
//! its readers. The cloud provides only exact blobs, rungs and metadata files, since only nodes make slices. Choosing a
//! source and verifying chunks are left to the download.

pub mod checkpoint;
mod copy;
pub(crate) mod ranges;
mod rungs;
mod seen;
pub mod standalone;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use bytes::Bytes;
use checkpoint::{CloudCheckpoint, CloudError, HeaderRead, is_model_file};
use coel_base::system::run_blocking;
use coel_cloud::{Cloud, Environment, Limits, Location, Problem, Repository, Waits};
use coel_os::sync::lock;
use coel_placement::ids;
use coel_store::{BlobEntry, BlobId, CHUNK_BYTES, EncoderEntry, Ladder, Manifest, ModelId, Rung};
use coel_transfer::link::ChunkReader;
use coel_transfer::sources::Place;
use coel_weights::hub_cache;
use coel_weights::parts::PartKind;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use ranges::RangesError;
use rungs::Denial;
use tokio::sync::OnceCell;

/// Subfolders of the node's cloud folder.
const HEADERS: &str = "headers";
const SEEN: &str = "seen";

/// Why a registered model's data cannot be read from the cloud.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OriginError {
    #[error(transparent)]
    Cloud(Box<CloudError>),
    #[error(transparent)]
    Denied(Denial),
    #[error(transparent)]
    Ranges(Box<RangesError>),
    #[error("the blob has no such chunk")]
    NoSuchChunk,
    #[error("it no longer has any {0}")]
    PartMissing(PartKind),
}

impl From<CloudError> for OriginError {
    fn from(error: CloudError) -> Self {
        Self::Cloud(Box::new(error))
    }
}

/// This node's remote checkpoints and the origins of its models. Clones share them.
#[derive(Clone)]
pub struct CloudModels {
    node: Arc<Inner>,
    client: Arc<Client>,
}

/// One set of endpoints and credentials, and the checkpoints that were opened with it.
struct Client {
    /// The client, or the error in its settings.
    cloud: Result<Cloud, Problem>,
    opened: Mutex<HashMap<Location, Opening>>,
    /// The time and cause of each rung's last access denial.
    refusals: Mutex<HashMap<Location, (Instant, Denial)>>,
}

impl Client {
    fn new(cloud: Result<Cloud, Problem>) -> Arc<Self> {
        Arc::new(Self { cloud, opened: Mutex::default(), refusals: Mutex::default() })
    }
}

struct Inner {
    /// Holds headers and the recorded file versions.
    folder: PathBuf,
    /// The origins of the registered models, by [`origin_key`].
    origins: Mutex<HashMap<blake3::Hash, Vec<Arc<CloudModel>>>>,
    /// Temporary download locations that commands have added with [`CloudModels::borrow_from`].
    places: Mutex<HashMap<Place, Arc<CloudModel>>>,
    /// The number of places added so far, from which the next one takes its id.
    borrowed: AtomicU32,
    /// For each rung that was pulled through this node: its model, and the client with the pull's credentials.
    pulled_with: Mutex<HashMap<Location, (ModelId, Arc<Client>)>>,
}

type Opening = Arc<OnceCell<Arc<CloudCheckpoint>>>;

/// The blobs of a model that one remote location provides.
struct CloudModel {
    client: Arc<Client>,
    location: Location,
    is_rung: bool,
    blobs: HashMap<BlobId, Origin>,
}

/// The file or part that a blob is read from.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Origin {
    File(String),
    Part(PartKind),
}

impl CloudModels {
    /// Takes endpoints and credentials from the process environment. Headers and file versions are kept in `folder`.
    pub(crate) fn new(folder: PathBuf) -> Self {
        let cloud = Cloud::new(Environment::of_process(), Limits::default());
        // Headers from earlier runs are fetched again on demand.
        let _ = std::fs::remove_dir_all(folder.join(HEADERS));
        let node = Arc::new(Inner {
            folder,
            origins: Mutex::default(),
            places: Mutex::default(),
            borrowed: AtomicU32::new(0),
            pulled_with: Mutex::default(),
        });
        Self { node, client: Client::new(cloud) }
    }

    /// A handle for one command, whose environment variables override the node's. The variables are dropped when the
    /// command ends, unless [kept for a ladder](Self::keep_credentials) that it pulled.
    pub(crate) fn for_command(&self, variables: &Environment) -> Self {
        let cloud = match &self.client.cloud {
            Ok(cloud) => cloud.for_command(variables),
            Err(_) => Cloud::new(variables.clone(), Limits::default()),
        };
        Self { node: self.node.clone(), client: Client::new(cloud) }
    }

    /// Bytes that this node has received from the cloud.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.client.cloud.as_ref().map_or(0, Cloud::bytes_read)
    }

    /// Subscribes to this node's retry delays.
    pub(crate) fn waits(&self) -> Waits {
        self.client.cloud.as_ref().map_or_else(|_| Waits::none(), Cloud::waits)
    }

    /// Opens the checkpoint at `location`, or returns the one that is already open.
    ///
    /// # Errors
    /// [`CloudError`].
    pub async fn open(&self, location: &Location) -> Result<Arc<CloudCheckpoint>, CloudError> {
        self.open_by(location, HeaderRead::Ahead).await
    }

    async fn open_by(&self, location: &Location, how: HeaderRead) -> Result<Arc<CloudCheckpoint>, CloudError> {
        let opened = self.open_any(location, how).await?;
        opened.chat_refusal().map_or(Ok(opened), Err)
    }

    /// Like [`Self::open`], but also accepts an embedding model.
    pub(crate) async fn open_any(
        &self,
        location: &Location,
        how: HeaderRead,
    ) -> Result<Arc<CloudCheckpoint>, CloudError> {
        // One cell per location, so that only callers for the same checkpoint wait.
        let cell = self.opened().entry(location.clone()).or_default().clone();
        let opened = cell.get_or_try_init(|| async {
            let cloud = self.client.cloud.as_ref().map_err(|problem| CloudError::Settings(problem.to_string()))?;
            // A repository folder in the Hugging Face cache resolves to its snapshot.
            let snapshot = location.folder().map(|folder| Location::from(hub_cache::checkpoint(folder)));
            let repository = cloud.open(snapshot.as_ref().unwrap_or(location)).await?;
            self.read_headers(repository, how).await
        });
        opened.await.cloned()
    }

    /// Opens the same revision again, because the headers that `stale` has read may be damaged.
    pub(crate) async fn reopen(&self, stale: &Arc<CloudCheckpoint>) -> Result<Arc<CloudCheckpoint>, CloudError> {
        self.opened().retain(|_, cell| cell.get().is_none_or(|opened| !Arc::ptr_eq(opened, stale)));
        let fresh = self.read_headers(stale.repository().clone(), HeaderRead::Ahead).await?;
        if stale.decoder().is_some() {
            return fresh.chat_refusal().map_or(Ok(fresh), Err);
        }
        // `stale` has no decoder, so it is a separate encoder file. Find that file again.
        let location = stale.location().to_string();
        let why = "its header has changed; pull it again".into();
        fresh
            .encoder_source()
            .await?
            .filter(|it| it.decoder().is_none())
            .ok_or(CloudError::Checkpoint { location, why })
    }

    async fn read_headers(&self, repository: Repository, how: HeaderRead) -> Result<Arc<CloudCheckpoint>, CloudError> {
        // A fresh folder, because an earlier instance of the checkpoint may still have readers.
        let folder = self.node.folder.join(HEADERS).join(format!("{:016x}", rand::random::<u64>()));
        Ok(Arc::new(CloudCheckpoint::open_temporary(repository, folder, is_model_file, how).await?))
    }

    /// Drops the cached checkpoint of an unpinned location, whose content may have changed.
    pub(crate) fn forget(&self, location: &Location) {
        if !location.is_pinned() {
            self.opened().remove(location);
        }
    }

    /// The weight files that changed since the previous call. Called before each pull.
    pub async fn changed(&self, checkpoint: &Arc<CloudCheckpoint>) -> Vec<String> {
        let folder = self.node.folder.join(SEEN);
        let checkpoint = checkpoint.clone();
        run_blocking(move || seen::changed(&folder, &checkpoint.location().to_string(), &checkpoint.states())).await
    }

    fn opened(&self) -> MutexGuard<'_, HashMap<Location, Opening>> {
        lock(&self.client.opened)
    }

    /// Like [`Self::set_origins`], for a tower or an embedding model.
    pub(crate) fn serve_encoder(&self, entry: &EncoderEntry) {
        self.set_origins(entry.source.as_ref().and_then(|source| source.parse().ok()), &entry.manifest(), None);
    }

    /// Records the origin of a registered model and of each rung's hashed ranges, from which its blobs can then be read.
    /// `manifest` is the registered manifest, without rungs.
    pub(crate) fn set_origins(&self, source: Option<Location>, manifest: &Manifest, ladder: Option<&Ladder>) {
        let model_at = |location: Location, rung: Option<&Rung>| {
            let model = CloudModel::new(self.client.clone(), location, manifest, rung);
            Arc::new(CloudModel { is_rung: ladder.is_some(), ..model })
        };
        let mut models = Vec::new();
        for (_, rung) in ladder.into_iter().flat_map(Ladder::iter) {
            // The registered rung is read from `source`, if there is one.
            if rung.is_registered && source.is_some() {
                continue;
            }
            if let Some(location) = rung.location.as_ref().and_then(|text| text.parse::<Location>().ok()) {
                models.push(model_at(location, Some(rung)));
            }
        }
        if let Some(source) = source {
            models.push(model_at(source, None));
        }
        if !models.is_empty() {
            self.origins().insert(origin_key(manifest), models);
        }
    }

    /// Forgets the origins of a removed model.
    pub(crate) fn forget_origin(&self, manifest: &Manifest) {
        let models = self.origins().remove(&origin_key(manifest));
        for model in models.unwrap_or_default() {
            self.opened().remove(&model.location);
        }
    }

    fn origins(&self) -> MutexGuard<'_, HashMap<blake3::Hash, Vec<Arc<CloudModel>>>> {
        lock(&self.node.origins)
    }

    /// Adds a temporary location for the model's blobs, until the result is dropped.
    pub(crate) fn borrow_from(&self, location: Location, manifest: &Manifest) -> BorrowedCloud {
        // Ids start at 1, because 0 is `Place::ORIGIN`.
        let place = Place(self.node.borrowed.fetch_add(1, Ordering::Relaxed) + 1);
        self.places().insert(place, Arc::new(CloudModel::new(self.client.clone(), location, manifest, None)));
        BorrowedCloud { cloud: self.clone(), place }
    }

    fn places(&self) -> MutexGuard<'_, HashMap<Place, Arc<CloudModel>>> {
        lock(&self.node.places)
    }

    async fn read_chunk(self, place: Place, entry: BlobEntry, chunk: u32) -> Result<Option<Bytes>, OriginError> {
        let models: Vec<_> = match place {
            Place::ORIGIN => self.origins().values().flatten().cloned().collect(),
            place => self.places().get(&place).cloned().into_iter().collect(),
        };
        let mut read = Ok(None);
        // Models may share the blob, and any of their origins will do.
        for model in models {
            let Some(origin) = model.blobs.get(&entry.id) else { continue };
            read = self.read_from(&model, origin, &entry, chunk).await.map(Some);
            if read.is_ok() {
                break;
            }
        }
        read
    }

    async fn read_from(
        &self,
        model: &CloudModel,
        origin: &Origin,
        entry: &BlobEntry,
        chunk: u32,
    ) -> Result<Bytes, OriginError> {
        let start = u64::from(chunk) * CHUNK_BYTES as u64;
        let end = start + entry.chunk_bytes(chunk).ok_or(OriginError::NoSuchChunk)? as u64;
        let cloud = Self { client: model.client.clone(), node: self.node.clone() };
        let cloud = if model.is_rung { cloud.for_rung(&model.location) } else { cloud };
        let checkpoint = cloud.open_origin(model, origin).await?;
        let read = match origin {
            Origin::File(name) => checkpoint.read_file(name, start..end).await,
            Origin::Part(kind) => {
                let part = checkpoint.part(kind).ok_or_else(|| OriginError::PartMissing(kind.clone()))?;
                checkpoint.read_whole(part, start..end).await
            }
        };
        read.map_err(|error| {
            cloud.forget(&model.location);
            if model.is_rung { cloud.explain(&model.location, &error) } else { CloudError::Cloud(error).into() }
        })
    }

    /// Opens the files that hold `origin`. An encoder may be in an `mmproj` file beside the model.
    async fn open_origin(&self, model: &CloudModel, origin: &Origin) -> Result<Arc<CloudCheckpoint>, OriginError> {
        let checkpoint = if model.is_rung {
            self.open_rung(&model.location).await?
        } else {
            self.open_any(&model.location, HeaderRead::Ahead).await?
        };
        let is_encoder = matches!(origin, Origin::Part(PartKind::Trunk { name }) if name == EncoderEntry::PART);
        let encoder_source = if is_encoder { checkpoint.encoder_source().await? } else { None };
        Ok(encoder_source.unwrap_or(checkpoint))
    }
}

/// Identifies a model without encoding its manifest.
fn origin_key(manifest: &Manifest) -> blake3::Hash {
    // Variants have the same blobs, and differ in their architecture.
    let ids = manifest.blobs().flat_map(|blob| blob.id.0);
    blake3::hash(&Vec::from_iter(ids.chain(manifest.architecture.bytes())))
}

impl CloudModel {
    /// Maps each blob to the file or part that it is read from. For a `rung` other than the registered one, the blobs
    /// are the ranges hashed so far. Otherwise they are the blobs of `manifest`.
    fn new(client: Arc<Client>, location: Location, manifest: &Manifest, rung: Option<&Rung>) -> Self {
        let rung = rung.filter(|rung| !rung.is_registered);
        // The metadata files come only from the location of the registered manifest.
        let files = manifest.files.iter().filter(|_| rung.is_none());
        let files = files.map(|file| (file.blob.id, Origin::File(file.name.clone())));
        let trunk = manifest.trunk.iter().map(|trunk| PartKind::Trunk { name: trunk.name.clone() });
        let kinds = trunk.chain(manifest.experts.keys().map(|id| PartKind::Expert(ids::to_model(*id))));
        let parts = (0..).zip(kinds.zip(manifest.slices())).filter_map(|(index, (kind, slices))| {
            let blob = match rung {
                Some(rung) => rung.recorded(index)?,
                None => &slices.exact,
            };
            Some((blob.id, Origin::Part(kind)))
        });
        Self { client, location, is_rung: false, blobs: files.chain(parts).collect() }
    }
}

/// A temporary location, which is unregistered on drop.
pub(crate) struct BorrowedCloud {
    cloud: CloudModels,
    pub place: Place,
}

impl Drop for BorrowedCloud {
    fn drop(&mut self) {
        self.cloud.places().remove(&self.place);
    }
}

impl ChunkReader for CloudModels {
    fn read(&self, place: Place, entry: &BlobEntry, chunk: u32) -> BoxFuture<'static, Result<Option<Bytes>, String>> {
        self.clone().read_chunk(place, entry.clone(), chunk).map_err(|error| error.to_string()).boxed()
    }
}
