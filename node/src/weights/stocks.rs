//! The models that a task covers, and the blobs of other models, which the task must not touch.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use anyhow::anyhow;
use coel_base::system::run_blocking;
use coel_store::{BlobId, Blobs, Deployment, Log, Manifest, MeshState, ModelId, NodeId, Recovery};
use tracing::warn;

use super::stock::{Stock, StockError};
use super::{Shares, Step};
use crate::catalog::blob_users::{OnDisk, UsedBlobs, has_weights, manifest_blobs, models_on_disk, stored_manifest};
use crate::catalog::inventory::ledger::{DiskLedger, Tenant};
use crate::catalog::unregistered::{self, Unregistered};

/// One or more models on one node's disk.
#[derive(Clone)]
pub(crate) struct Stocks {
    /// Never empty. A tower follows its model.
    pub(super) models: Vec<(Stock, Shares)>,
    /// The error of the first model that could not be opened.
    pub skipped: Option<String>,
    /// Whether the node could not confirm that it knows every registered model.
    pub is_stale: bool,
    /// A stopped node's whole log, if that lists models.
    logged: Option<Arc<MeshState>>,
}

/// The models of a data folder to open.
#[derive(Clone, Copy)]
pub(crate) enum Wanted<'a> {
    Default,
    /// By name, id or alias.
    Named(&'a str),
    All,
}

impl Stocks {
    /// Collects the models that could be opened, each with its deployment in a stopped node's log. Fails if there is
    /// none.
    pub async fn new(opened: Vec<anyhow::Result<(Stock, Deployment)>>) -> anyhow::Result<Self> {
        let mut models = Vec::new();
        let mut skipped = None;
        for stock in opened {
            match stock {
                Ok((stock, logged)) => {
                    let shares = Shares::of(&stock, logged).await;
                    let tower = stock.tower();
                    models.push((stock, shares));
                    models.extend(tower.map(|tower| (tower, Shares::default())));
                }
                Err(why) => skipped = skipped.or(Some(why)),
            }
        }
        if models.is_empty() {
            return Err(skipped.unwrap_or_else(|| StockError::NoModel.into()));
        }
        Ok(Self { models, skipped: skipped.map(|why| why.to_string()), is_stale: false, logged: None })
    }

    /// Opens the data folder of a stopped node, whose lock the caller holds. Without a log, models are found by their
    /// manifests, and the default is the one with the most bytes on disk. `None` if there is no model.
    ///
    /// `log` and `node` are the result of [`read_log`].
    pub(super) async fn with_log(
        data: &Path,
        log: Arc<MeshState>,
        node: Option<NodeId>,
        wanted: Wanted<'_>,
    ) -> anyhow::Result<Option<Self>> {
        let folder = data.to_owned();
        let whole = log.clone();
        let opened = run_blocking(move || {
            let blobs = Blobs::open(&folder)?;
            let found = models_of(&whole, &blobs);
            anyhow::Ok((Arc::new(blobs), found))
        });
        let (blobs, mut found) = opened.await?;
        if found.is_empty() {
            return Ok(None);
        }
        let is_logged = !log.models.is_empty();
        match wanted {
            Wanted::All => {}
            Wanted::Default => found.truncate(1),
            Wanted::Named(asked) => {
                let ids: Vec<_> = found.iter().map(|(id, _)| *id).collect();
                let model = named(&log, &ids, asked)?;
                found.retain(|(id, _)| *id == model);
            }
        }
        let stock = |(model, manifest): (ModelId, Option<Arc<Manifest>>)| {
            let manifest = manifest.ok_or_else(|| no_manifest(model))?;
            let deployment = log.deployment(model);
            let data = data.to_owned();
            let blobs = blobs.clone();
            let state = log.clone();
            Ok((Stock { data, blobs, model, manifest, state, node, running: None }, deployment.clone()))
        };
        let stocks = Self::new(found.into_iter().map(stock).collect()).await?;
        Ok(Some(Self { logged: is_logged.then_some(log), ..stocks }))
    }

    /// Any model's stock, for the fields that all share: the disk and the node.
    pub fn any(&self) -> &Stock {
        &self.models[0].0
    }

    /// The state of the whole mesh: a running node's current one, or else a stopped node's log.
    fn whole_log(&self) -> Option<Arc<MeshState>> {
        match &self.any().running {
            Some(running) => Some(running.view.mesh()),
            None => self.logged.clone(),
        }
    }

    /// The blobs of the models that the task does not cover. Reads files.
    pub fn others(&self) -> UsedBlobs {
        let Stock { data, blobs, .. } = self.any();
        let read = |id| (id, Unregistered::read(data, id).map(|model| model.details).unwrap_or_default());
        let unregistered: Vec<_> = unregistered::ids(data).into_iter().map(read).collect();
        let (mut models, log) = match self.whole_log() {
            Some(log) => (log.models.keys().map(|id| (*id, None)).collect::<Vec<_>>(), log),
            None => {
                (models_on_disk(blobs).into_iter().map(|model| (model.id, model.attached)).collect(), Arc::default())
            }
        };
        models.extend(unregistered.iter().map(|(id, details)| (*id, details.attached)));
        let unlogged = Vec::from_iter(models.iter().map(|(id, _)| *id).filter(|id| !log.models.contains_key(id)));
        models.retain(|(id, _)| self.models.iter().all(|(stock, _)| stock.model != *id));
        // If the log does not name an attached manifest, treat it as a separate model, so that its blobs count as used.
        let others = models.into_iter().flat_map(|(id, attached)| attached.map(|it| it.id).into_iter().chain([id]));
        let mut used = UsedBlobs::of(others, &log, blobs, None);
        for model in unlogged {
            used.add_noted(data, blobs, model);
        }
        for (_, details) in &unregistered {
            used.add_ladder(details.ladder.as_deref());
            used.add_logged(details);
        }
        used
    }

    /// The blobs of the unlisted models, which `coel model restore` could register. A lost log or a change of mesh
    /// leaves such models, so their absence from the log is no reason to delete them. Reads files.
    pub fn restorable(&self) -> BTreeSet<BlobId> {
        let Stock { data, blobs, .. } = self.any();
        let Some(log) = self.whole_log() else { return BTreeSet::new() };
        let mut used = UsedBlobs::default();
        for OnDisk { id, attached, manifest } in models_on_disk(blobs) {
            let is_listed = log.ids().any(|(listed, _)| listed == id || attached.is_some_and(|it| it.id == listed));
            if !is_listed && has_weights(&manifest, blobs) {
                used.ids.extend(manifest.blobs().map(|blob| blob.id).chain(manifest_blobs(id, attached)));
                used.add_noted(data, blobs, id);
            }
        }
        // A model that this node has served keeps its shared blobs too: peers delete theirs with the listed model.
        let mut recorded = UsedBlobs::default();
        if let Some(node) = self.any().node {
            recorded.add_restorable(data, blobs, &log, node, None);
        }
        let listed = self.models.iter().flat_map(|(stock, _)| stock.manifest.blobs());
        for blob in listed.filter(|blob| !recorded.has(&blob.id)) {
            used.ids.remove(&blob.id);
        }
        used.ids
    }

    /// Builds the ledger of the blobs that this disk must keep. The caller adds the local and the peers' copies. Reads
    /// files.
    pub fn ledger(&self) -> DiskLedger<'_> {
        // Check for imports before reading the log: an import that has ended by then has already registered its model.
        let is_importing =
            self.any().running.as_ref().is_some_and(|it| it.imports.is_running() || it.view.has_unlisted_blobs());
        let mut ledger = DiskLedger { reserved: self.others(), is_importing, ..DiskLedger::default() };
        // The encoders of these models are judged as tenants, unless another model shares them. They are noted here,
        // and taken out of `reserved` after the loop has added to it.
        let encoders = self.models.iter().filter_map(|(stock, _)| Some(stock.encoder()?.weights.id));
        let unshared_encoders = Vec::from_iter(encoders.filter(|id| !ledger.reserved.has(id)));
        for (stock, shares) in &self.models {
            let needed = shares.needed(stock);
            ledger.tenants.push(Tenant { manifest: &stock.manifest, ladder: stock.ladder(), needed, used_at: 0 });
            // A rung or a frame may have been added since the task began.
            let now = stock.running.as_ref().map_or_else(|| stock.state.clone(), |running| running.view.mesh());
            let details = &now.record(stock.model).details;
            if stock.is_encoder() {
                ledger.reserved.ids.insert(BlobId(stock.model.0));
                ledger.reserved.ids.extend(details.frame.as_ref().map(|frame| frame.id));
                continue;
            }
            let adapters = shares.adapters(stock);
            let manifests = stock.manifests();
            ledger.reserved.add_unlisted(stock.model, &stock.manifest, details);
            ledger.reserved.ids.extend(adapters.names.keys().chain(manifests.keys()));
            let lacks_attached = details.attached.is_some_and(|it| !manifests.contains_key(&BlobId(it.id.0)));
            ledger.is_importing |= adapters.has_unknown || details.awaits_slices() || lacks_attached;
        }
        for id in &unshared_encoders {
            ledger.reserved.ids.remove(id);
        }
        let Stock { data, blobs, .. } = self.any();
        if !ledger.reserved.pending.is_empty()
            && unregistered::ids(data).is_empty()
            && let Some(log) = self.whole_log()
        {
            ledger.reserved.resolve_pending(&log, blobs);
        }
        ledger
    }

    /// The disposable ranges. A range that several of these models share must be disposable for all of them.
    pub fn disposable(&self) -> BTreeSet<BlobId> {
        let mut disposable_for_some = BTreeSet::new();
        let mut kept = BTreeSet::new();
        for (stock, shares) in &self.models {
            let own = stock.disposable(&shares.needed(stock));
            kept.extend(stock.manifest.blobs().map(|blob| blob.id).filter(|id| !own.contains(id)));
            disposable_for_some.extend(own);
        }
        &disposable_for_some - &kept
    }

    /// Prefixes the step's part with the model's name if the task covers several models.
    pub fn labelled(&self, stock: &Stock, step: Step) -> Step {
        let is_only_model = self.models.iter().all(|(other, _)| other.model == stock.model);
        if is_only_model {
            return step;
        }
        Step { part: format!("{}: {}", stock.model_name(), step.part), ..step }
    }
}

/// A stopped node's state and id. Both are empty if it has no readable log.
pub(super) async fn read_log(data: &Path) -> (Arc<MeshState>, Option<NodeId>) {
    if !Log::exists(data) {
        return Default::default();
    }
    match Recovery::open(data).await {
        Ok(log) => (Arc::new(log.state().clone()), Some(log.node())),
        Err(error) => {
            warn!(%error, "cannot read this node's assignment from the log");
            Default::default()
        }
    }
}

/// The models of a stopped node, the default first, each with its manifest if that is here.
fn models_of(log: &MeshState, blobs: &Blobs) -> Vec<(ModelId, Option<Arc<Manifest>>)> {
    if let Some(default) = log.default.or(log.models.keys().next().copied()) {
        let others = log.models.keys().copied().filter(|id| *id != default);
        let manifest = |id| stored_manifest(id, &log.record(id).details, blobs);
        return [default].into_iter().chain(others).map(|id| (id, manifest(id))).collect();
    }
    // The log lists no model, so the one with the most bytes on this disk counts as the default.
    let mut found = models_on_disk(blobs);
    found.sort_by_cached_key(|OnDisk { id, manifest, .. }| {
        let here = manifest.blobs().filter(|blob| blobs.has(&blob.id));
        (here.map(|blob| blob.bytes).sum::<u64>(), *id)
    });
    found.into_iter().rev().map(|model| (model.id, Some(model.manifest))).collect()
}

/// Resolves `asked` as a name in the log or as an id prefix. The default is the first of `models`.
fn named(log: &MeshState, models: &[ModelId], asked: &str) -> anyhow::Result<ModelId> {
    let begins = |id: ModelId| !asked.is_empty() && id.to_string().starts_with(asked);
    let is_meant = |id: &&ModelId| begins(**id) || log.record(**id).details.attached.is_some_and(|it| begins(it.id));
    let by_id: Vec<_> = models.iter().filter(is_meant).collect();
    if let Some(model) = log.find(asked) {
        return Ok(model);
    }
    if let [only_match] = by_id[..] {
        return Ok(*only_match);
    }
    if asked == "default" {
        return Ok(models[0]);
    }
    let name = |id: &ModelId| log.registration(*id).map_or_else(|| id.to_string(), |model| model.name.clone());
    let names: Vec<_> = models.iter().map(name).collect();
    Err(anyhow!("unknown model '{asked}'; this data folder has: {}", names.join(", ")))
}

fn no_manifest(id: ModelId) -> anyhow::Error {
    anyhow!(
        "the manifest of the model {id} is missing or incomplete on this node; start the node, which fetches it from \
         its peers"
    )
}

#[cfg(test)]
mod tests {
    use coel_store::{BlobEntry, EncoderEntry, Model, ModelDetails, Update};

    use super::*;

    #[tokio::test]
    async fn the_frame_of_an_embedding_model_is_reserved() {
        let data = tempfile::tempdir().unwrap();
        let details = ModelDetails {
            embedder: Some(EncoderEntry { weights: BlobEntry::of(b"weights"), ..Default::default() }.into()),
            frame: Some(BlobEntry::of(b"frame").into()),
            ..ModelDetails::default()
        };
        let update = Update::RegisterModel { id: ModelId([1; 32]), model: Model::default(), details };
        let mut log = MeshState::default();
        log.apply_update(&update, None).unwrap();
        let stocks = Stocks::with_log(data.path(), Arc::new(log), None, Wanted::All).await.unwrap().unwrap();
        let reserved = stocks.ledger().reserved;
        assert!(reserved.has(&BlobId::of(b"frame")));
        assert!(!reserved.has(&BlobId::of(b"weights")));
    }
}
