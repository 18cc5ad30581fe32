//! Measures the file system for the planners. [`SpaceOffer`](coel_placement::budget::space::SpaceOffer) decides what to
//! offer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_placement::budget::Limits;
use coel_placement::budget::space::{SpaceReading, ample_space_bytes};
use coel_store::{BlobId, Blobs, Slices, partial_bytes};
use coel_transfer::fetch::FetchError;

use super::blobs::{WantedPart, trunk_parts};
use super::inventory::Found;
use super::roles::Role;
use super::{HostingError, ModelHosting, steps};
use crate::catalog::registry::{ModelMeta, RegistryError};
use crate::mesh::OwnOffer;
use crate::util::beat;

/// The interval between two readings of the free space, each of which is one system call.
const PERIOD: Duration = Duration::from_secs(5);

/// A blob that the deployed layout assigns to this node.
struct DeployedBlob {
    bytes: u64,
    is_loaded: bool,
}

/// Bytes that the file system has free for the blob store; `u64::MAX` if the quota is the tighter limit.
fn free_bytes(blobs: &Blobs, limits: &Limits) -> u64 {
    // Compare the quota with the store's total capacity: its used bytes plus the free space.
    let used_bytes = blobs.usage().used_bytes;
    match blobs.space_bytes(used_bytes) {
        bytes if Some(bytes) == limits.disk_bytes => u64::MAX,
        bytes => bytes.saturating_sub(used_bytes),
    }
}

/// Advertises the space for all models until the node stops.
pub(crate) async fn watch_space(offer: OwnOffer, blobs: Arc<Blobs>, limits: Limits) {
    loop {
        offer.set_node_space(free_bytes(&blobs, &limits).saturating_add(blobs.usage().used_bytes));
        beat::sleep(PERIOD).await;
    }
}

impl ModelHosting {
    fn free_bytes(&self) -> u64 {
        free_bytes(&self.blobs, &self.limits)
    }

    /// Offers zero disk space if `error` shows that the disk cannot even store the model's manifest and tokenizer.
    /// Without those files hosting makes no regular offer, so the leader would keep waiting for this node.
    pub(super) fn report_full(&self, error: &HostingError) {
        if let HostingError::Registry(RegistryError::Fetch(FetchError::Store { source, .. })) = error
            && source.is_full_disk()
            && self.meta().is_err()
            && let Some(resident) = self.view.resident()
        {
            self.offer.offer_no_space();
            self.offer.set_basis(resident.load, resident.share(self.view.node()));
        }
    }

    /// Updates the space that is offered to the model.
    pub(super) async fn measure_space(&self, meta: &Arc<ModelMeta>, found: &Arc<Found>) {
        let state = self.view.mesh();
        let members = self.view.members_of(meta.id);
        // Ignore members without assigned weights: the log may still list a host that can no longer load its trunk.
        let mut hosts = members.values().filter(|it| it.bytes_assigned > 0);
        let serves_or_loads =
            hosts.any(|it| it.is_ready || (it.bytes_held < it.bytes_assigned && it.problem.is_none()));
        let mut reading = SpaceReading {
            free_bytes: self.free_bytes(),
            is_complete: found.is_complete,
            is_changing: state.deployment(meta.id).pending.is_some(),
            is_needed: !serves_or_loads,
            members_up: members.len(),
            precisions: state.record(meta.id).precision.bounds,
            ..SpaceReading::default()
        };
        // The rest of this function visits every blob and may query every peer, so skip it if space is ample.
        let has_problem = self.loaded.progress().problem.is_some();
        let needs_no_space = found.is_complete && !has_problem && self.offer.space_bytes().is_none();
        let ample_bytes = ample_space_bytes(&meta.sizes, &self.offer.storage_limits());
        if needs_no_space || reading.free_bytes >= ample_bytes {
            return self.offer.observe_space(&meta.sizes, reading, 0);
        }
        // Skip a stale scan: blobs that were completed after it would count as neither held nor free.
        let has_offered = self.offer.stage_offer().is_some();
        if has_offered && !found.is_current() {
            return;
        }
        let node = self.clone();
        let model = meta.clone();
        let scan = found.clone();
        reading = run_blocking(move || {
            // Count loaded and unhashed blobs as stored, so that a touched or moved checkpoint causes no replan.
            let mut here = scan.here(&node.blobs);
            let deployed = node.deployed_blobs(&model);
            let loaded = deployed.iter().filter(|(_, blob)| blob.is_loaded).map(|(id, _)| id);
            here.extend(loaded.chain(&scan.unhashed));
            let held = model.manifest.slices().flat_map(Slices::blobs).filter(|blob| here.contains(&blob.id));
            reading.held_bytes = held.map(|blob| blob.bytes).sum::<u64>() + partial_bytes(&node.blobs);
            for (id, DeployedBlob { bytes, .. }) in deployed {
                if here.contains(&id) {
                    reading.stored_bytes += bytes;
                } else {
                    reading.missing_bytes += bytes;
                    reading.is_failing |= has_problem && bytes > reading.free_bytes;
                }
            }
            reading
        })
        .await;
        let is_settled = has_offered && reading.stored_bytes > 0 && reading.missing_bytes == 0 && !reading.is_changing;
        let stays_unlimited = self.offer.space_bytes().is_none()
            && (is_settled || reading.free_bytes + reading.held_bytes >= ample_bytes);
        let (spare_bytes, taken_bytes) =
            if stays_unlimited { (0, 0) } else { self.disk().reclaimable_bytes(meta.id).await };
        // Do not count evictable space if a download is failing, since it has already evicted all that it can.
        if !reading.is_failing {
            reading.free_bytes += spare_bytes;
        }
        self.offer.observe_space(&meta.sizes, reading, taken_bytes);
    }

    /// The blobs that the deployed layout assigns to this node.
    fn deployed_blobs(&self, meta: &ModelMeta) -> BTreeMap<BlobId, DeployedBlob> {
        let state = self.view.mesh();
        let node = self.view.node();
        let roles = Role::assigned(&state.deployment(meta.id).stages, node, self.offer.trunk(), meta.sizes.spec());
        let engines = self.loaded.stages();
        let held = self.loaded.held();
        let trunk = roles.into_iter().flat_map(|(role, at)| {
            let layers = role.layers(meta.sizes.spec());
            let is_loaded = engines.iter().any(|(_, it)| it.trunk == at && it.engine.layers() == layers);
            trunk_parts(meta, &role, at).into_iter().map(move |part| (part, is_loaded))
        });
        let experts = steps::assigned_to(&state, meta.id, node).unwrap_or_default();
        let experts = experts
            .iter()
            .filter_map(|(id, at)| Some((WantedPart::expert(meta, *id, *at).ok()?, held.get(id) == Some(at))));
        let mut blobs = BTreeMap::new();
        for (part, is_loaded) in trunk.chain(experts) {
            for (_, blob) in part.blobs().unwrap_or_default() {
                blobs.insert(blob.id, DeployedBlob { bytes: blob.bytes, is_loaded });
            }
        }
        blobs
    }
}
