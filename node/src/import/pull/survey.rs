//! Gathers the facts for a pull's [plan](super::plan) from the log, the source and the members' disks.

use std::collections::BTreeSet;

use coel_base::system::run_blocking;
use coel_store::{BlobEntry, BlobId, ModelId, ModelRecord, Precision};

use super::likeness::is_equal;
use super::model::Pull;
use super::plan::{Facts, Proof};
use crate::catalog::inventory::succession::own_source;
use crate::catalog::truncated::lacks_last_layer;
use crate::import::admission::KnownModel;
use crate::import::cut::are_parts_of;
use crate::import::replacement::version_of;
use crate::import::slices::check_room;
use crate::import::{ImportError, Importer, Until};

impl Pull<'_> {
    pub(super) async fn survey(&self) -> Result<Vec<Facts>, ImportError> {
        let state = self.importer.view.mesh();
        let has_hashes = self.weight_files.iter().all(|file| file.sha256.is_some());
        let mut all = Vec::new();
        for model in &self.context.known {
            let id = model.meta.id;
            let record = state.record(id);
            let has_parts = are_parts_of(&model.meta.manifest, self.checkpoint.parts());
            let proof = self.proof(model, record, has_parts).await?;
            all.push(Facts {
                id,
                proof,
                has_parts,
                has_files: model.has_files(&self.files),
                needs_check: has_hashes && !self.is_checked(id),
                is_whole: proof != Proof::None && is_whole(self.importer, model, record).await,
                is_prepared: self.is_prepared(id),
            });
        }
        Ok(all)
    }

    pub(super) fn is_checked(&self, id: ModelId) -> bool {
        self.importer.view.mesh().record(id).details.provenance.as_ref().is_some_and(|it| it.is_checked)
    }

    pub(super) fn is_prepared(&self, id: ModelId) -> bool {
        let details = self.importer.view.mesh().record(id).details.clone();
        self.until != Until::Complete || !(details.awaits_slices() || details.awaits_calibration())
    }

    async fn proof(&self, model: &KnownModel, record: &ModelRecord, has_parts: bool) -> Result<Proof, ImportError> {
        let location = self.checkpoint.location();
        let is_from_there =
            own_source(record).as_ref() == Some(location) || record.registration.source == Some(location.to_string());
        let is_truncated = !has_parts && lacks_last_layer(model.meta.sizes.spec(), self.checkpoint.headers().spec());
        if is_from_there && (location.is_pinned() || is_truncated) {
            return Ok(Proof::Revision);
        }
        if !has_parts {
            return Ok(Proof::None);
        }
        let version = self.context.provenance.version;
        let is_comparable = location.folder().is_some() && model.has_files(&self.files);
        let is_same = (version.is_some() && self.recorded_version(record).await == version)
            || (is_comparable && is_equal(&self.checkpoint, &model.meta.manifest, self.turn).await?);
        Ok(if is_same { Proof::Weights } else { Proof::None })
    }

    /// The version of the model's weight files, if it is comparable with the source's. On the Hub, a version is a hash
    /// of the content. Elsewhere it is meaningful only at one address.
    async fn recorded_version(&self, record: &ModelRecord) -> Option<BlobId> {
        let provenance = record.details.provenance.as_deref();
        let own = own_source(record);
        if !self.checkpoint.location().is_on_hub() {
            let is_same_file = own == self.context.source;
            let provenance = provenance?;
            let is_same_address = is_same_file && provenance.place == self.context.provenance.place;
            return if is_same_address { provenance.version } else { None };
        }
        let own = own.filter(|own| own.is_on_hub())?;
        // A record without a source has no version, or possibly that of a later commit, so ask the Hub.
        if provenance.is_none_or(|it| it.source.is_none()) && self.context.is_same_repository(&own) {
            return version_of(&*self.importer.cloud.open(&own).await.ok()?);
        }
        provenance?.version
    }
}

/// Whether live members have every part of `model`. Slices count in place of exact weights that have no room here,
/// since a disk budget evicts those.
async fn is_whole(importer: &Importer, model: &KnownModel, record: &ModelRecord) -> bool {
    // Only a ladder's lowest rung is kept whole.
    if record.details.ladder.as_ref().is_some_and(|ladder| ladder.registered() != Precision::Q4) {
        return true;
    }
    let manifest = &model.meta.manifest;
    let live = live_blobs(importer, manifest.blobs().cloned().collect()).await;
    let missing = Vec::from_iter(manifest.slices().filter(|slices| !live.contains(&slices.exact.id)));
    let missing_bytes = missing.iter().flat_map(|slices| slices.blobs()).map(|blob| blob.bytes).sum();
    let has_slices = missing.iter().all(|slices| slices.base.as_ref().is_some_and(|base| live.contains(&base.id)));
    missing.is_empty() || (has_slices && check_room(&importer.blobs, &importer.data, missing_bytes).is_err())
}

/// The ids of the `blobs` that this node or a live member has.
pub(super) async fn live_blobs(importer: &Importer, blobs: Vec<BlobEntry>) -> BTreeSet<BlobId> {
    let mut ids = Vec::from_iter(blobs.iter().map(|blob| blob.id));
    importer.blobs.mark_used(ids.iter().copied());
    let fetcher = importer.fetcher.clone();
    let mut live: BTreeSet<_> =
        run_blocking(move || blobs.iter().filter(|blob| fetcher.has(blob)).map(|blob| blob.id).collect()).await;
    ids.retain(|id| !live.contains(id));
    if !ids.is_empty() {
        live.extend(importer.disk().held_by_peers(&ids).await.into_values().flatten());
    }
    live
}
