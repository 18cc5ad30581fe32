//! Control requests for adapters, and the client calls that make them.
//!
//! Weights travel over the socket itself, so the node needs no access to the command's files. In both directions, the
//! node announces each blob with a [`Reply::Progress`] line, and the blob's bytes follow. The manifest comes first,
//! then its layers in order.

mod client;
pub(crate) mod rescue;

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
pub(crate) use client::{download, list, model_spec, pinned_id, publish, remove, roll_back};
use coel_adapters::check_name;
use coel_adapters::stored::{MANIFEST_BYTES_MAX, Manifest};
use coel_base::system::run_blocking;
use coel_store::{BlobId, ModelId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

use super::commands::check_quorum;
use super::error::Disconnected;
use super::handles::ModelHandles;
use super::{Conversation, Reply};
pub(crate) use crate::deployment::adapters::Published;
use crate::deployment::adapters::{Adapted, AdapterStatus, Registry};
use crate::import::Importer;
use crate::mesh::ModelView;

/// The longest that a command waits for a starting node to read a model that has adapters.
const START_WAIT: Duration = Duration::from_secs(10);
const START_POLL: Duration = Duration::from_millis(50);

/// The handlers, for the model that a request names.
pub(super) struct AdapterCommands<'a> {
    pub importer: &'a Importer,
    pub model: ModelHandles,
}

impl AdapterCommands<'_> {
    /// The model's adapter called `only`, or else all of its adapters.
    pub async fn list(&self, only: Option<&str>) -> anyhow::Result<Vec<AdapterStatus>> {
        let registry = match only {
            Some(reference) => self.of(reference).await?,
            None => self.registry().await?,
        };
        Ok(registry.list(only).await?)
    }

    /// The model's `config.json`.
    pub async fn model_config(&self) -> anyhow::Result<Vec<u8>> {
        let registry = self.registry().await?;
        let config = registry.meta.manifest.file("config.json").context("the model has no config.json")?;
        let sources = self.model.view.blob_sources(&self.model.view.mesh(), registry.meta.id, None);
        Ok(self.importer.fetcher.obtain("the file config.json", config, &sources).await?)
    }

    /// The model's adapters, for a request about the existing adapter `NAME` or `NAME@VERSION`.
    pub async fn of(&self, reference: &str) -> anyhow::Result<Registry> {
        let name = reference.split_once('@').map_or(reference, |(name, _)| name);
        check_model(&self.model.view, name)?;
        self.registry().await
    }

    /// The model's adapters. Waits up to [`START_WAIT`] until this node can read those that the log lists.
    async fn registry(&self) -> anyhow::Result<Registry> {
        let has_adapters = !self.model.view.snapshot().record().deployment.adapters.is_empty();
        let deadline = Instant::now() + START_WAIT;
        while has_adapters && self.model.loaded.adapters().registry().is_err() && Instant::now() < deadline {
            sleep(START_POLL).await;
        }
        Ok(self.model.loaded.adapters().registry()?)
    }

    /// Checks and stores an adapter one layer at a time, then publishes it.
    pub async fn receive(
        &self,
        conversation: &mut Conversation,
        name: &str,
        manifest_bytes: u64,
    ) -> anyhow::Result<Published> {
        let registry = self.registry().await?;
        check_name(name)?;
        check_quorum(&self.model.view)?;
        if manifest_bytes > MANIFEST_BYTES_MAX as u64 {
            bail!("the adapter's manifest has {manifest_bytes} bytes; the limit is {MANIFEST_BYTES_MAX}");
        }
        let encoded = read_blob(conversation, manifest_bytes).await?;
        let id = BlobId::of(&encoded);
        let manifest = Manifest::decode(&encoded)?;
        manifest.base.check(registry.meta.sizes.spec())?;
        let meta = registry.meta.clone();
        let copy = manifest.clone();
        let adapted = run_blocking(move || Adapted::new(meta, &copy)).await?;
        let layers = manifest.layers.iter().map(|entry| BlobId(entry.hash));
        let _pinned = self.importer.blobs.pin(layers.chain([id]).collect());
        for entry in &manifest.layers {
            let blob = read_blob(conversation, entry.bytes).await?;
            let entry = entry.clone();
            let meta = registry.meta.clone();
            let checked =
                run_blocking(move || entry.decode(&blob)?.check(meta.sizes.spec(), entry.layer).map(|()| blob));
            registry.store(checked.await?).await?;
        }
        registry.store(encoded).await?;
        let mut published = registry.publish(name, id, manifest_bytes, manifest).await?;
        published.warnings.extend(adapted.warnings);
        Ok(published)
    }

    pub async fn send(&self, conversation: &mut Conversation, reference: &str) -> anyhow::Result<()> {
        let registry = self.of(reference).await?;
        let id = registry.find(reference).map(|(_, version)| version.manifest)?;
        let _pinned = self.importer.blobs.pin(vec![id]);
        let manifest = registry.manifest(id).await?;
        write_blob(conversation, &manifest.encode()).await?;
        for entry in &manifest.layers {
            write_blob(conversation, &registry.layer(id, entry).await?).await?;
        }
        Ok(())
    }
}

/// Fails if the view's model has no adapter of this name, but another model has one.
fn check_model(view: &ModelView, name: &str) -> anyhow::Result<()> {
    let log = view.mesh();
    let has_it = |id: ModelId| log.deployment(id).adapters.contains_key(name);
    match log.registrations().find(|(id, _)| has_it(*id)) {
        Some((_, other)) if !has_it(view.id()) => {
            Err(anyhow!("the adapter '{name}' belongs to the model '{}'; select that with --model", other.name))
        }
        _ => Ok(()),
    }
}

/// The adapters of all `models`.
pub(super) async fn list_all(models: &[ModelHandles]) -> anyhow::Result<Vec<AdapterStatus>> {
    let mut all = Vec::new();
    for model in models {
        if model.view.snapshot().record().deployment.adapters.is_empty() {
            continue;
        }
        let registry = model.loaded.adapters().registry()?;
        all.extend(registry.list(None).await?);
    }
    Ok(all)
}

async fn read_blob(conversation: &mut Conversation, bytes: u64) -> Result<Vec<u8>, Disconnected> {
    conversation.say(&announcement(bytes)).await;
    let mut blob = Vec::new();
    match (&mut conversation.stream).take(bytes).read_to_end(&mut blob).await {
        Ok(read) if read as u64 == bytes => Ok(blob),
        _ => Err(Disconnected),
    }
}

async fn write_blob(conversation: &mut Conversation, blob: &[u8]) -> Result<(), Disconnected> {
    conversation.say(&announcement(blob.len() as u64)).await;
    conversation.stream.write_all(blob).await.map_err(|_| Disconnected)
}

/// The line that precedes a blob of `bytes` bytes.
fn announcement(bytes: u64) -> Reply {
    Reply::Progress { what: "blob".into(), done: 0, total: bytes }
}
