//! Fetches and loads the multi-token prediction (MTP) layer. The model serves without it, so failing to load it is not
//! an error.

use std::sync::Arc;

use coel_placement::size::Size;
use coel_store::{BlobEntry, Precision, Slices};
use coel_transfer::sources::Priority;
use coel_weights::mtp::MTP_PART;
use coel_weights::parts::PartKind;
use coel_weights::tensors::Tensors;
use tracing::{debug, info, warn};

use super::super::WantedPart;
use super::super::machine::Mtp;
use super::{Driver, Hosted, HostingError, Stop};

const WHAT: &str = "the multi-token prediction layer";

/// The embedding table at its lowest precision, for a stage that does not already have the table.
fn embeddings(Hosted { meta, engine, .. }: &Hosted) -> Option<WantedPart<'_>> {
    if engine.layers().start == 0 {
        return None;
    }
    let part = meta.manifest.trunk.iter().find(|part| part.name == "embeddings")?;
    Some(WantedPart::trunk(part, Precision::Q4).in_model(&meta.manifest))
}

impl Driver {
    fn mtp_blob(&self, model: &Hosted) -> Option<Arc<BlobEntry>> {
        let blob = self.node.view.mesh().record(model.meta.id).details.mtp.clone();
        blob.filter(|blob| self.settings.loads_mtp && *self.refused_mtp.borrow() != Some(blob.id))
    }

    pub(super) fn mtp_state(&self, index: u8) -> Mtp {
        let model = self.engine(index);
        let needs = || {
            let bytes = self.mtp_blob(&model)?.bytes + model.engine.mtp_cache_bytes()?;
            let table = embeddings(&model).map(|part| part.blobs()).transpose().ok()?;
            Some(Mtp::Needs(bytes + table.iter().flatten().map(|(_, blob)| blob.bytes).sum::<u64>()))
        };
        if model.engine.has_mtp() { Mtp::Loaded } else { needs().unwrap_or_default() }
    }

    pub(super) async fn load_mtp(&self, index: u8, bytes: u64, downloads: bool) -> Result<(), Stop> {
        let model = self.engine(index);
        let Some(blob) = self.mtp_blob(&model) else { return Ok(()) };
        let reservations = self.node.loaded.reservations();
        let _reserved = reservations.take_anyway(bytes);
        let in_transit = reservations.count_in_transit(bytes);
        let read = self.interruptible(self.read_mtp(&model, &blob, downloads)).await?;
        let Ok(tensors) = read.inspect_err(|error| debug!(%error, "drafting without {WHAT}")) else { return Ok(()) };
        drop(in_transit);
        match model.engine.set_mtp(Some(tensors)).await {
            Ok(()) => info!(size = %Size(bytes), "loaded {WHAT}"),
            Err(error) => {
                warn!(%error, "{WHAT} cannot be loaded");
                self.refused_mtp.send_replace(Some(blob.id));
            }
        }
        Ok(())
    }

    pub(super) async fn unload_mtp(&self, index: u8) -> Result<(), HostingError> {
        info!("unloading {WHAT} to free its memory");
        self.engine(index).engine.set_mtp(None).await.map_err(|error| HostingError::load(WHAT, error))
    }

    /// Reads the layer's tensors. With `downloads`, missing blobs are fetched, but only from peers and only into free
    /// disk space.
    async fn read_mtp(&self, model: &Hosted, blob: &BlobEntry, downloads: bool) -> Result<Tensors, HostingError> {
        let node = &self.node;
        let state = self.node.view.mesh();
        let slices = Slices::exact_only(blob.clone());
        let layer = WantedPart::of(WHAT.into(), PartKind::Trunk { name: MTP_PART.into() }, &slices, Precision::Exact);
        let peers = |_| node.view.blob_peers(&state, model.meta.id, None);
        let mut tensors = Vec::new();
        let parts: Vec<_> = [layer].into_iter().chain(embeddings(model)).collect();
        for part in &parts {
            for (slice, blob) in part.blobs()? {
                if node.parts.has(blob).await {
                    continue;
                }
                if !downloads || node.blobs.space_bytes(0) < blob.bytes {
                    return Err(HostingError::load(&part.what, "it is not on this disk"));
                }
                node.parts.bring(part, &[(slice, blob)], &peers, Priority::Finer).await?;
            }
        }
        for part in &parts {
            tensors.push(node.get(part, &state, &model.meta).await?);
        }
        Tensors::merge(tensors).map_err(|error| HostingError::load(WHAT, error))
    }
}
