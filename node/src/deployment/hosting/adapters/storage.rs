//! The blobs of adapters: reads them from disk, and fetches those that are missing or damaged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_adapters::stored::{LAYER_BYTES_MAX, LayerEntry, MANIFEST_BYTES_MAX, Manifest};
use coel_base::system::run_blocking;
use coel_store::{BlobError, BlobId, Blobs, CHUNK_BYTES, Deployment};
use rand::seq::SliceRandom;
use tracing::debug;

use super::error::{CommandError, CopyError};
use super::{AdapterError, Adapters, Registry};

/// The blobs that belong to adapters, which garbage collection must keep.
#[derive(Debug, Clone, Default)]
pub(crate) struct AdapterBlobs {
    /// A description of each blob, for users.
    pub names: BTreeMap<BlobId, String>,
    /// Whether a manifest on disk is damaged, so that any unknown blob may be one of its layers.
    pub has_unknown: bool,
}

impl AdapterBlobs {
    /// The blobs of the versions in `deployment`, and of those that a `running` node still uses. Reads files.
    pub fn of(blobs: &Blobs, deployment: &Deployment, running: Option<&Adapters>) -> Self {
        let mut known = running.map(|adapters| adapters.manifests().clone()).unwrap_or_default();
        let mut found = Self::default();
        for (name, versions) in &deployment.adapters {
            for version in versions {
                let id = version.manifest;
                let manifest = known.remove(&id).or_else(|| stored_manifest(blobs, id));
                found.has_unknown |= manifest.is_none() && blobs.bytes(&id).is_ok();
                found.add(&format!("adapter {name}@{}", version.number), id, manifest.as_deref());
            }
        }
        known.iter().for_each(|(id, manifest)| found.add("a removed adapter", *id, Some(manifest)));
        found
    }

    fn add(&mut self, label: &str, id: BlobId, manifest: Option<&Manifest>) {
        self.names.entry(id).or_insert_with(|| format!("{label}, manifest"));
        for entry in manifest.iter().flat_map(|manifest| &manifest.layers) {
            self.names.entry(BlobId(entry.hash)).or_insert_with(|| format!("{label}, layer {}", entry.layer));
        }
    }
}

/// The blobs of the version `id`, its manifest first.
pub(super) fn blobs_of(id: BlobId, manifest: &Manifest) -> impl Iterator<Item = BlobId> {
    [id].into_iter().chain(manifest.layers.iter().map(|entry| BlobId(entry.hash)))
}

/// The manifest `id`, if it is on disk and intact.
pub(super) fn stored_manifest(blobs: &Blobs, id: BlobId) -> Option<Arc<Manifest>> {
    Manifest::decode(&read_stored(blobs, id, MANIFEST_BYTES_MAX as u64)?).ok().map(Arc::new)
}

/// A blob from disk, if it is there and matches its hash.
pub(crate) fn read_stored(blobs: &Blobs, id: BlobId, bytes_max: u64) -> Option<Vec<u8>> {
    let bytes = blobs.bytes(&id).ok().filter(|bytes| *bytes <= bytes_max)?;
    let mut content = Vec::with_capacity(bytes as usize);
    for chunk in 0..bytes.div_ceil(CHUNK_BYTES as u64) {
        content.extend(blobs.read_chunk(&id, chunk as u32).ok()?);
    }
    (BlobId::of(&content) == id).then_some(content)
}

impl Registry {
    /// The manifest of the version `id`.
    pub async fn manifest(&self, id: BlobId) -> Result<Arc<Manifest>, AdapterError> {
        let known = self.adapters.manifests().get(&id).cloned();
        if let Some(manifest) = known {
            return Ok(manifest);
        }
        // If the version was removed while a request was using it, the log no longer has its manifest's size. Assume at
        // most one chunk, which is enough for nearly every manifest.
        let listed_bytes = self.listed().get(&id).map(|version| version.manifest_bytes);
        let bytes = listed_bytes.unwrap_or(CHUNK_BYTES as u64).min(MANIFEST_BYTES_MAX as u64);
        let manifest = Arc::new(Manifest::decode(&self.blob(id, id, bytes).await?)?);
        if listed_bytes.is_some() {
            self.adapters.manifests().insert(id, manifest.clone());
        }
        Ok(manifest)
    }

    /// The blob of one layer of the version `id`.
    pub async fn layer(&self, id: BlobId, entry: &LayerEntry) -> Result<Vec<u8>, AdapterError> {
        self.blob(id, BlobId(entry.hash), entry.bytes).await
    }

    /// Reads or fetches a blob of at most `bytes`. A fetched blob is also stored, if its version is in the log and the
    /// disk has space.
    async fn blob(&self, version: BlobId, id: BlobId, bytes: u64) -> Result<Vec<u8>, AdapterError> {
        if let Some(content) = self.read(id, bytes).await {
            return Ok(content);
        }
        let _writing = self.adapters.0.writing.lock().await;
        // Another task may have stored it while this one waited for the lock.
        if let Some(content) = self.read(id, bytes).await {
            return Ok(content);
        }
        let content = self.fetch(version, id, bytes).await?;
        if !self.listed().contains_key(&version) || !self.has_disk_room(bytes) {
            return Ok(content);
        }
        let (content, stored) = self.put(content).await;
        if let Err(error) = stored {
            debug!(%error, blob = %id, "an adapter's blob is used without being stored");
        }
        Ok(content)
    }

    async fn read(&self, id: BlobId, bytes_max: u64) -> Option<Vec<u8>> {
        let blobs = self.node.blobs.clone();
        run_blocking(move || read_stored(&blobs, id, bytes_max)).await
    }

    /// Stores a blob, replacing a damaged copy, and returns the content.
    async fn put(&self, content: Vec<u8>) -> (Vec<u8>, Result<(), BlobError>) {
        let blobs = self.node.blobs.clone();
        run_blocking(move || {
            let stored = blobs.put(&content).map(drop);
            (content, stored)
        })
        .await
    }

    async fn fetch(&self, version: BlobId, id: BlobId, bytes: u64) -> Result<Vec<u8>, AdapterError> {
        let mut peers = self.node.view.members_there();
        let mut faults = BTreeSet::new();
        peers.shuffle(&mut rand::rng());
        for (peer, name) in peers {
            match self.node.fetcher.fetch_from(peer, id, bytes, LAYER_BYTES_MAX).await {
                Ok(content) => return Ok(content),
                Err(fault) => faults.insert(format!("{name} {fault}")),
            };
        }
        let why = if faults.is_empty() { "no other node is up".into() } else { Vec::from_iter(faults).join("; ") };
        Err(AdapterError::Unavailable(format!(
            "{} has no intact copy of {} and cannot fetch one ({why}); start a node that has it, import it again, \
             or roll it back",
            self.node_name(),
            self.label(version)
        )))
    }

    /// Stores a blob of an adapter that is being published. The caller has pinned it.
    pub async fn store(&self, content: Vec<u8>) -> Result<(), CommandError> {
        self.node.discard_weights(&self.meta, content.len() as u64, true).await;
        let _writing = self.adapters.0.writing.lock().await;
        let (_, stored) = self.put(content).await;
        stored.map_err(CommandError::Unstored)
    }

    /// Replaces a blob of the version `version` that is missing or damaged on disk.
    pub(super) async fn restore(&self, version: BlobId, id: BlobId, bytes: u64) -> Result<(), CopyError> {
        let _writing = self.adapters.0.writing.lock().await;
        if self.read(id, bytes).await.is_some() {
            self.node.fetcher.note_whole(id).await;
            return Ok(());
        }
        let content = self.fetch(version, id, bytes).await?;
        let (_, stored) = self.put(content).await;
        stored.map_err(CopyError::Store)
    }

    /// Replaces a damaged blob, whose size is `bytes`, with a peer's copy.
    pub async fn repair(&self, id: BlobId, bytes: u64) -> Result<(), CopyError> {
        let has_it = |(version, manifest): (&BlobId, &Arc<Manifest>)| {
            blobs_of(*version, manifest).any(|blob| blob == id).then_some(*version)
        };
        let version = self.adapters.manifests().iter().find_map(has_it);
        // The version serves only to name the adapter in an error.
        self.restore(version.unwrap_or(id), id, bytes).await
    }

    /// The free space that the `--disk` quota must have before another `bytes` of adapter blobs are stored. This leaves
    /// space for the assigned weights that are still missing, and for one spare expert during a change of precision.
    pub(super) fn disk_needed(&self, bytes: u64) -> u64 {
        let progress = self.node.loaded.progress();
        let exchange = self.meta.sizes.largest_expert_bytes(coel_store::Precision::Exact);
        bytes + progress.bytes_assigned.saturating_sub(progress.bytes_held) + exchange
    }

    pub(super) fn has_disk_room(&self, bytes: u64) -> bool {
        self.node.blobs.usage().room_bytes().is_none_or(|room| room >= self.disk_needed(bytes))
    }
}
