//! Caches each chat model's metadata: manifest, configuration, tokenizer and chat template.
//!
//! Every member fetches these small files, because the leader plans with them and every node can be a home. Entries are
//! verified against the model id, except for the [extra files](ExtraFiles), which come from the log. An entry is either
//! complete or absent. The registry knows nothing of loaded weights or budgets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use coel_base::memory::{MemoryLedger, MemoryUse};
use coel_base::system::run_blocking;
use coel_model::text::chat::sources::USER_TEMPLATE;
use coel_model::text::model::{TextError, TextModel};
use coel_os::process::trim_heap;
use coel_os::sync::lock;
use coel_placement::budget::ModelSizes;
use coel_store::{
    AttachedManifest, BlobEntry, BlobId, Blobs, CHUNK_BYTES, Ladder, MANIFEST_BYTES_MAX, Manifest, ManifestError,
    MeshState, Model, ModelDetails, ModelId, replace_file,
};
use coel_transfer::fetch::{FetchError, Fetcher};
use coel_transfer::sources::BlobSource;
use coel_weights::config::{ConfigError, ModelSpec};
use coel_weights::model_files::is_extra;
use tokio::sync::{Mutex, watch};

use super::flaw::{Flaw, FlawedModel};

/// The memory of one expert in the parsed manifest, the blob index, the placement and the planner's tables. Measured at
/// its peak on the node that imports and plans for a mesh of three.
const BOOKKEEPING_BYTES_PER_EXPERT: u64 = 4 << 10;

/// The tokenizer and template files that are not part of a model's id, by name.
pub(crate) type ExtraFiles = BTreeMap<String, String>;

/// The extra files that a [`TextModel`] reads: the checkpoint's, and the user's chat template.
pub(crate) fn text_files(extra: &ExtraFiles) -> impl Iterator<Item = (String, Vec<u8>)> {
    let named = extra.iter().filter(|(name, _)| is_extra(name) || *name == USER_TEMPLATE);
    named.map(|(name, text)| (name.clone(), text.clone().into_bytes()))
}

/// A model without its tensors.
pub struct ModelMeta {
    /// The hash of the manifest that the model was registered with.
    pub id: ModelId,
    /// The blobs, including attached ones and the rungs of a ladder. A manifest with rungs cannot be encoded.
    pub manifest: Arc<Manifest>,
    /// Length of the encoded manifest.
    pub manifest_bytes: u64,
    /// Its memory and disk requirements, including precisions that are not attached yet.
    pub sizes: Arc<ModelSizes>,
    /// Tokenizer and chat template.
    pub text: TextModel,
}

/// An error in obtaining a model's metadata.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RegistryError {
    /// Its files could not be fetched from peers. Retryable.
    #[error(transparent)]
    Fetch(#[from] FetchError),
    /// Its files are intact, but this version of coel cannot run the model. Not retryable.
    #[error("the registered model cannot be run: {0}")]
    Unusable(String),
}

impl RegistryError {
    fn unusable(why: impl ToString) -> Self {
        Self::Unusable(why.to_string())
    }
}

/// Why a manifest and its files do not describe a supported model.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MetadataError {
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("its attached manifest {attached} lists the weights of another model, {listed}")]
    OtherWeights { attached: ModelId, listed: ModelId },
    #[error("it has no config.json")]
    NoConfig,
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Text(#[from] TextError),
}

/// The copy of a model's extra files in a data folder is unreadable or malformed.
#[derive(Debug, thiserror::Error)]
#[error("{}: {cause}; remove it, or import the checkpoint again", .path.display())]
pub(crate) struct ExtraFilesError {
    path: PathBuf,
    cause: io::Error,
}

impl ModelMeta {
    /// Builds the metadata from a manifest and the model's files. Passing `text` avoids parsing the tokenizer again.
    pub(crate) fn build(
        id: ModelId,
        manifest: Manifest,
        manifest_bytes: u64,
        files: &BTreeMap<String, Vec<u8>>,
        text: Option<TextModel>,
    ) -> Result<Self, MetadataError> {
        let config = files.get("config.json").ok_or(MetadataError::NoConfig)?;
        let spec = ModelSpec::from_bytes(config)?;
        let text = text.map_or_else(|| TextModel::load(&spec, files), Ok)?;
        let sizes = Arc::new(ModelSizes::of(&manifest, manifest_bytes, &spec));
        let manifest = Arc::new(manifest);
        Ok(Self { id, manifest, manifest_bytes, sizes, text })
    }

    /// Includes the source manifest, the attached manifest and the announced slices in the sizes, so that plans do not
    /// depend on when slices are attached.
    pub(crate) fn sized_for(self, registered: &Model, details: &ModelDetails) -> Self {
        let sizes = match &details.preparation {
            Some(preparation) if details.awaits_slices() => {
                let mut announced = Manifest::clone(&self.manifest);
                for (slices, bytes) in announced.slices_mut().zip(preparation.slice_bytes()) {
                    let entry = |index: usize| Some(BlobEntry { bytes: bytes?[index], ..BlobEntry::default() });
                    slices.base = entry(0);
                    slices.refine = entry(1);
                }
                // The attached manifest lists three blobs per source blob, so the two together take four times the size
                // of the source manifest.
                ModelSizes::of(&announced, 4 * self.manifest_bytes, self.sizes.spec())
            }
            _ if details.attached.is_none() => return self,
            // `self.manifest` is the attached manifest, so add the size of the source manifest.
            _ => {
                let bytes = self.manifest_bytes + registered.manifest_bytes.min(self.manifest_bytes);
                ModelSizes::of(&self.manifest, bytes, self.sizes.spec())
            }
        };
        Self { sizes: Arc::new(sizes), ..self }
    }

    /// The registered model with all rungs. Earlier `sizes` can be reused if only hashes were added.
    fn with_ladder(&self, ladder: &Ladder, sizes: Option<Arc<ModelSizes>>) -> Self {
        let manifest = Arc::new(ladder.combine(&self.manifest));
        let sizes = sizes.unwrap_or_else(|| {
            Arc::new(ModelSizes::of(&manifest, self.manifest_bytes, self.sizes.spec()).with_rungs(ladder.rungs()))
        });
        Self { manifest, sizes, ..self.with_text(self.text.clone()) }
    }

    pub(crate) fn spec(&self) -> &ModelSpec {
        self.sizes.spec()
    }

    /// Makes the first call of [`TextModel::turns`], which may take long, on a blocking thread.
    pub(crate) async fn detect_turns(&self) {
        if !self.text.knows_turns() {
            let text = self.text.clone();
            run_blocking(move || text.turns(&[])).await;
        }
    }

    /// The same model with another chat template.
    pub(crate) fn with_text(&self, text: TextModel) -> Self {
        Self { text, manifest: self.manifest.clone(), sizes: self.sizes.clone(), ..*self }
    }
}

/// The fields of [`ModelDetails`] that a registry entry depends on.
#[derive(Clone, Default, PartialEq)]
struct Basis {
    files: ExtraFiles,
    attached: Option<AttachedManifest>,
    awaits_slices: bool,
}

impl Basis {
    fn of(details: &ModelDetails) -> Self {
        Self { files: details.files.clone(), attached: details.attached, awaits_slices: details.awaits_slices() }
    }
}

/// The inputs from which an entry was built.
#[derive(Clone)]
struct Built {
    basis: Basis,
    /// The entry without its ladder.
    registered: Arc<ModelMeta>,
    ladder: Option<Arc<Ladder>>,
}

/// A model's manifest and metadata files, from which its entry is built.
struct Contents {
    manifest: Manifest,
    /// Length of the encoded manifest.
    manifest_bytes: u64,
    files: BTreeMap<String, Vec<u8>>,
}

/// The models that this node knows. Clones share them.
#[derive(Clone)]
pub struct ModelRegistry {
    fetcher: Fetcher,
    blobs: Arc<Blobs>,
    models: Arc<watch::Sender<BTreeMap<ModelId, Arc<ModelMeta>>>>,
    /// The inputs of each entry. Written under the lock of `models`.
    bases: Arc<watch::Sender<BTreeMap<ModelId, Built>>>,
    /// Held while an entry is combined with its ladder, so that an older ladder never replaces a newer one.
    combining: Arc<std::sync::Mutex<()>>,
    /// The log's state, which has the extra files. Set once the log is open.
    state: Arc<OnceLock<watch::Receiver<Arc<MeshState>>>>,
    /// Held while a model's files are read, so that its tokenizer is built once.
    reading: Arc<Mutex<BTreeMap<ModelId, Arc<Mutex<()>>>>>,
    /// The models that [`Self::obtain`] has failed for.
    failed: Arc<watch::Sender<BTreeSet<ModelId>>>,
    /// The models that are refused.
    flaws: Arc<std::sync::Mutex<BTreeMap<ModelId, Flaw>>>,
    data_dir: Option<PathBuf>,
    ledger: MemoryLedger,
}

impl ModelRegistry {
    /// Creates an empty registry, which reads `blobs` and fetches missing files.
    pub fn new(fetcher: Fetcher, blobs: Arc<Blobs>) -> Self {
        Self {
            fetcher,
            blobs,
            models: Arc::default(),
            bases: Arc::default(),
            combining: Arc::default(),
            state: Arc::default(),
            reading: Arc::default(),
            failed: Arc::default(),
            flaws: Arc::default(),
            data_dir: None,
            ledger: MemoryLedger::default(),
        }
    }

    /// Keeps a copy of each model's extra files in this folder, so that it can be restored without the log.
    #[must_use]
    pub(crate) fn with_data_dir(self, dir: impl Into<PathBuf>) -> Self {
        Self { data_dir: Some(dir.into()), ..self }
    }

    /// Charges the models' tokenizers to `ledger`.
    pub(crate) fn with_ledger(self, ledger: MemoryLedger) -> Self {
        Self { ledger, ..self }
    }

    pub(crate) fn ledger(&self) -> &MemoryLedger {
        &self.ledger
    }

    /// Charges the model's tokenizer, manifest and bookkeeping to the ledger. The charges last as long as the tokenizer,
    /// which a request may hold after its model is forgotten.
    fn charge_tokenizer(&self, meta: &ModelMeta) {
        let mut charge = self.ledger.charge(MemoryUse::Tokenizers, 0);
        let bookkeeping_bytes = meta.manifest.experts.len() as u64 * BOOKKEEPING_BYTES_PER_EXPERT;
        let manifest = self.ledger.charge(MemoryUse::Manifests, meta.manifest_bytes + bookkeeping_bytes);
        meta.text.tokenizer.observe_size(Box::new(move |bytes| {
            // Moves the manifest's charge into the closure, so that both charges end together.
            let _kept = &manifest;
            charge.resize(bytes);
        }));
    }

    pub(crate) fn data_dir(&self) -> Option<&Path> {
        self.data_dir.as_deref()
    }

    /// Takes the extra files of registered models from this log. Only the first call has an effect.
    pub(crate) fn follow(&self, state: watch::Receiver<Arc<MeshState>>) {
        self.state.get_or_init(|| state);
    }

    /// The model, if it is known already.
    pub fn get(&self, id: ModelId) -> Option<Arc<ModelMeta>> {
        self.models.borrow().get(&id).cloned()
    }

    /// The model as it was registered, without the other rungs of its ladder.
    pub(crate) fn registered(&self, id: ModelId) -> Option<Arc<ModelMeta>> {
        let built = self.bases.borrow().get(&id).map(|built| built.registered.clone());
        built.or_else(|| self.get(id))
    }

    /// The first `Some` that `look` returns for a known model.
    pub fn find<T>(&self, look: impl Fn(&Arc<ModelMeta>) -> Option<T>) -> Option<T> {
        self.models.borrow().values().find_map(look)
    }

    /// The models that need importing again.
    pub(crate) fn flawed(&self) -> Vec<ModelId> {
        lock(&self.flaws).keys().copied().collect()
    }

    /// Why the model must not compute, if it has a flaw. The answer is final once the model is known.
    pub(crate) fn refusal(&self, state: &MeshState, id: ModelId) -> Option<FlawedModel> {
        let flaw = *lock(&self.flaws).get(&id)?;
        Some(FlawedModel { name: state.registration(id)?.name.clone(), flaw })
    }

    /// A warning for each model in `state` that needs importing again.
    pub(crate) fn warnings(&self, state: &MeshState) -> Vec<String> {
        self.flawed().into_iter().filter_map(|id| Some(self.refusal(state, id)?.to_string())).collect()
    }

    /// Notifies when a model becomes known, or its files on this disk turn out to be unusable.
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<ModelId, Arc<ModelMeta>>> {
        self.models.subscribe()
    }

    /// Adds a model.
    pub fn insert(&self, meta: ModelMeta) -> Arc<ModelMeta> {
        self.charge_tokenizer(&meta);
        let meta = Arc::new(meta);
        self.models.send_modify(|models| {
            models.insert(meta.id, meta.clone());
        });
        meta
    }

    /// Forgets a model that was removed.
    pub(crate) async fn forget(&self, id: ModelId) {
        self.reading.lock().await.remove(&id);
        self.failed.send_if_modified(|failed| failed.remove(&id));
        self.models.send_if_modified(|models| {
            self.bases.send_modify(|bases| drop(bases.remove(&id)));
            models.remove(&id).is_some()
        });
    }

    /// The model, if it is known and `suits` accepts its inputs.
    fn get_if(&self, id: ModelId, suits: impl FnOnce(&Basis) -> bool) -> Option<Arc<ModelMeta>> {
        let models = self.models.borrow();
        let bases = self.bases.borrow();
        let meta = models.get(&id)?;
        let is_suitable = match bases.get(&id) {
            Some(built) => suits(&built.basis),
            None => suits(&Basis::default()),
        };
        is_suitable.then(|| meta.clone())
    }

    /// The model, if it is known with this attached manifest.
    pub(crate) fn get_with(&self, id: ModelId, attached: Option<AttachedManifest>) -> Option<Arc<ModelMeta>> {
        self.get_if(id, |basis| basis.attached == attached)
    }

    /// Rebuilds a known model now if its extra files or its ladder have changed in the log. On failure, the old entry
    /// is kept.
    pub(crate) async fn refresh(&self, id: ModelId) {
        let state = self.state.get().map(|state| state.borrow().clone()).unwrap_or_default();
        if let Some(registered) = state.registration(id)
            && self.get(id).is_some()
            && let Err(error) = self.obtain(id, registered, &[]).await
        {
            tracing::debug!(%error, "the model keeps its earlier tokenizer files");
        }
    }

    /// Saves a local copy of extra files that the log has accepted.
    pub(crate) async fn keep_copy(&self, id: ModelId, files: &ExtraFiles) {
        if let Some(dir) = &self.data_dir
            && !files.is_empty()
        {
            let path = extra_files_path(dir, id);
            let json = serde_json::json!(files).to_string();
            if let Err(error) = run_blocking(move || replace_file(&path, json.as_bytes())).await {
                tracing::warn!(%error, "cannot keep a copy of the model's extra tokenizer files");
            }
        }
    }

    /// Adds a model that was built with these details, and combines it with its ladder.
    pub(crate) fn insert_with(&self, meta: ModelMeta, details: &ModelDetails) -> Arc<ModelMeta> {
        self.charge_tokenizer(&meta);
        self.publish(Arc::new(meta), Basis::of(details), details)
    }

    /// The model's ladder from the log. If the model is not registered yet, the ladder comes from `details`.
    fn latest_ladder(&self, id: ModelId, details: &ModelDetails) -> Option<Arc<Ladder>> {
        let logged = self.state.get().and_then(|state| Some(state.borrow().models.get(&id)?.details.ladder.clone()));
        logged.unwrap_or_else(|| details.ladder.clone())
    }

    /// Combines `registered` with its latest ladder, and makes the result the model's entry.
    fn publish(&self, registered: Arc<ModelMeta>, basis: Basis, details: &ModelDetails) -> Arc<ModelMeta> {
        let _turn = lock(&self.combining);
        let id = registered.id;
        let ladder = self.latest_ladder(id, details);
        let before = self.bases.borrow().get(&id).filter(|it| Arc::ptr_eq(&it.registered, &registered)).cloned();
        // The current entry with its ladder, if it was built from the same registered model.
        let previous = before.and_then(|built| built.ladder).zip(self.get(id));
        let meta = match (&ladder, previous) {
            (None, _) => registered.clone(),
            (Some(ladder), Some((previous_ladder, meta))) if *ladder == previous_ladder => return meta,
            (Some(ladder), _) if !ladder.fits(&registered.manifest) => {
                tracing::warn!(model = %id, "ignoring a ladder whose parts do not match the model's manifest");
                registered.clone()
            }
            (Some(ladder), Some((previous_ladder, meta)))
                if previous_ladder.has_same_files(ladder) && *meta.sizes.rungs() == ladder.rungs() =>
            {
                Arc::new(registered.with_ladder(ladder, Some(meta.sizes.clone())))
            }
            (Some(ladder), _) => Arc::new(registered.with_ladder(ladder, None)),
        };
        self.models.send_modify(|models| {
            self.bases.send_modify(|bases| drop(bases.insert(id, Built { basis, registered, ladder })));
            models.insert(id, meta.clone());
        });
        meta
    }

    /// The model, from this node's blobs or else from `sources`.
    ///
    /// # Errors
    /// [`RegistryError`]; fetched files are kept.
    pub(crate) async fn obtain(
        &self,
        id: ModelId,
        registered: &Model,
        sources: &[BlobSource],
    ) -> Result<Arc<ModelMeta>, RegistryError> {
        let state = self.state.get().map(|state| state.borrow().clone()).unwrap_or_default();
        state.check_chat_model(id).map_err(RegistryError::unusable)?;
        let details = &state.record(id).details;
        let was_sliced_later =
            details.attached.is_some() && details.preparation.as_ref().is_some_and(|it| it.has_slices());
        let obtained = match self.obtain_with(id, registered, details, sources).await {
            // The exact weights keep serving while the attached manifest cannot be fetched.
            Err(RegistryError::Fetch(_)) if was_sliced_later => {
                let mut earlier = ModelDetails::clone(details);
                earlier.attached = None;
                self.obtain_with(id, registered, &earlier, sources).await
            }
            obtained => obtained,
        };
        let was_unread = obtained.is_err() && self.is_unread(id);
        self.failed.send_if_modified(|failed| if obtained.is_ok() { failed.remove(&id) } else { failed.insert(id) });
        // After the first failure, wakes the requests that wait for the files to be read. The map is unchanged.
        self.models.send_if_modified(|_| was_unread);
        obtained
    }

    /// Whether the model is unknown only because its files on this disk have not been read yet, as after a restart.
    pub(crate) fn is_unread(&self, id: ModelId) -> bool {
        let has_failed = self.failed.borrow().contains(&id);
        let is_embedder = self.state.get().is_some_and(|state| state.borrow().is_embedder(id));
        !has_failed && !is_embedder && self.get(id).is_none() && self.blobs.has(&BlobId(id.0))
    }

    /// [`Self::obtain`] with these details instead of the log's.
    pub(crate) async fn obtain_with(
        &self,
        id: ModelId,
        registered: &Model,
        details: &ModelDetails,
        sources: &[BlobSource],
    ) -> Result<Arc<ModelMeta>, RegistryError> {
        let wanted = Basis::of(details);
        if self.has_latest_ladder(id, details)
            && let Some(meta) = self.current(id, &wanted)
        {
            return Ok(meta);
        }
        let turn = self.reading.lock().await.entry(id).or_default().clone();
        let _turn = turn.lock().await;
        if let Some(meta) = self.current(id, &wanted) {
            return Ok(self.recombine(id, details).await.unwrap_or(meta));
        }
        let contents = self.obtain_contents(id, registered, details, sources).await?;
        let meta = self.build_entry(id, contents, registered, details).await.map_err(RegistryError::unusable)?;
        self.keep_copy(id, &details.files).await;
        Ok(self.insert_with(meta, details))
    }

    /// The model's entry, if it was built from `wanted` or from a manifest that the log has attached since. A caller
    /// that read the log just before the slices were attached must not revert the entry.
    fn current(&self, id: ModelId, wanted: &Basis) -> Option<Arc<ModelMeta>> {
        let is_ahead = |basis: &Basis| {
            let logged = self.state.get().and_then(|state| state.borrow().record(id).details.attached);
            logged.is_some() && basis.attached == logged && basis.files == wanted.files
        };
        self.get_if(id, |basis| basis == wanted || is_ahead(basis))
    }

    /// False if the model's entry has an outdated ladder.
    fn has_latest_ladder(&self, id: ModelId, details: &ModelDetails) -> bool {
        let ladder = self.latest_ladder(id, details);
        self.bases.borrow().get(&id).is_none_or(|built| built.ladder == ladder)
    }

    /// Combines the model's entry with its latest ladder. `None` for an entry from [`Self::insert`], which has none.
    async fn recombine(&self, id: ModelId, details: &ModelDetails) -> Option<Arc<ModelMeta>> {
        let built = self.bases.borrow().get(&id).cloned()?;
        let registry = self.clone();
        let details = details.clone();
        Some(run_blocking(move || registry.publish(built.registered, built.basis, &details)).await)
    }

    /// Reads or fetches the model's latest manifest, and the files that it lists.
    async fn obtain_contents(
        &self,
        id: ModelId,
        registered: &Model,
        details: &ModelDetails,
        sources: &[BlobSource],
    ) -> Result<Contents, RegistryError> {
        let (hash, listed_bytes) = details.attached.map_or((id, registered.manifest_bytes), |it| (it.id, it.bytes));
        let encoded = self.obtain_manifest(hash, listed_bytes, sources).await?;
        let manifest_bytes = encoded.len() as u64;
        let blobs = self.blobs.clone();
        let decoded = run_blocking(move || decode(&blobs, &encoded, hash, id)).await;
        let manifest = decoded.map_err(RegistryError::unusable)?;
        let mut files: BTreeMap<_, _> = text_files(&details.files).collect();
        for file in &manifest.files {
            let what = format!("the file {}", file.name);
            let read = self.fetcher.obtain(&what, &file.blob, sources).await?;
            files.insert(file.name.clone(), read);
        }
        Ok(Contents { manifest, manifest_bytes, files })
    }

    /// The encoded manifest with this `hash` and length, from this node's disk or else from `sources`.
    async fn obtain_manifest(&self, hash: ModelId, bytes: u64, sources: &[BlobSource]) -> Result<Vec<u8>, FetchError> {
        let blobs = self.blobs.clone();
        match run_blocking(move || held_manifest(&blobs, hash)).await {
            Some(encoded) => Ok(encoded),
            None => self.fetcher.fetch_manifest(BlobId(hash.0), bytes, sources).await,
        }
    }

    /// Parses `contents` on a blocking thread. An earlier entry's tokenizer is reused if the extra files are the same.
    async fn build_entry(
        &self,
        id: ModelId,
        contents: Contents,
        registered: &Model,
        details: &ModelDetails,
    ) -> Result<ModelMeta, MetadataError> {
        let text = self.get_if(id, |basis| basis.files == details.files).map(|known| known.text.clone());
        let registry = self.clone();
        let registered = registered.clone();
        let details = details.clone();
        run_blocking(move || {
            let Contents { manifest, manifest_bytes, files } = contents;
            let meta = ModelMeta::build(id, manifest, manifest_bytes, &files, text)?;
            if let Some(flaw) = Flaw::of(&meta, &files, &registry.blobs)
                && lock(&registry.flaws).insert(id, flaw).is_none()
            {
                tracing::warn!("{}", FlawedModel { name: registered.name.clone(), flaw });
            }
            drop(files);
            trim_heap();
            Ok(meta.sized_for(&registered, &details))
        })
        .await
    }
}

/// Decodes the manifest with this `hash`. An attached manifest must list the source weights of `model`. The source
/// manifest is then stored too, because it identifies the model if the log is lost.
fn decode(blobs: &Blobs, bytes: &[u8], hash: ModelId, model: ModelId) -> Result<Manifest, MetadataError> {
    let manifest = Manifest::decode_as(bytes, hash)?;
    if hash != model {
        let (source, id) = manifest.source().encode()?;
        if id != model {
            return Err(MetadataError::OtherWeights { attached: hash, listed: id });
        }
        if let Err(error) = blobs.put(&source) {
            tracing::debug!(%error, "cannot store the manifest of the model's source");
        }
    }
    Ok(manifest)
}

pub(crate) fn extra_files_path(data_dir: &Path, id: ModelId) -> PathBuf {
    data_dir.join(format!("model-files-{id}.json"))
}

/// The copy of a model's extra files in a data folder; empty if there is none.
pub(crate) fn held_extra_files(data_dir: &Path, id: ModelId) -> Result<ExtraFiles, ExtraFilesError> {
    let path = extra_files_path(data_dir, id);
    let read = match std::fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(ExtraFiles::new()),
        read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
    };
    read.map_err(|cause| ExtraFilesError { path, cause })
}

/// The manifest from this node's disk, if it is there and undamaged.
pub fn held_manifest(blobs: &Blobs, id: ModelId) -> Option<Vec<u8>> {
    let blob = BlobId(id.0);
    let bytes = blobs.bytes(&blob).ok().filter(|&bytes| bytes <= MANIFEST_BYTES_MAX as u64)?;
    let mut encoded = Vec::with_capacity(bytes as usize);
    for chunk in 0..bytes.div_ceil(CHUNK_BYTES as u64) {
        encoded.extend(blobs.read_chunk(&blob, chunk as u32).ok()?);
    }
    (BlobId::of(&encoded) == blob).then_some(encoded)
}

#[cfg(test)]
mod tests {
    use coel_transfer::link::NoCloud;

    use super::*;

    #[tokio::test]
    async fn a_failure_to_read_a_model_wakes_its_waiters_once() {
        let mut config = coel_gossip::Config::new(coel_gossip::Identity::generate());
        config.listen = vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()];
        config.mdns = false;
        let (gossip, dir) = (coel_gossip::start(config).await.unwrap(), tempfile::tempdir().unwrap());
        let blobs = Arc::new(Blobs::open(dir.path()).unwrap());
        blobs.put(b"not a manifest").unwrap();
        let id = ModelId(BlobId::of(b"not a manifest").0);
        let (fetcher, _downloads) = Fetcher::new(gossip, blobs.clone(), Arc::default(), Arc::new(NoCloud));
        let registry = ModelRegistry::new(fetcher, blobs);
        assert!(registry.is_unread(id));
        for is_first in [true, false] {
            let known = registry.subscribe();
            assert!(registry.obtain(id, &Model::default(), &[]).await.is_err());
            assert_eq!((registry.is_unread(id), known.has_changed().unwrap()), (false, is_first));
        }
        registry.forget(id).await;
        assert!(registry.is_unread(id));
    }
}
