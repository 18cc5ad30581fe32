//! Selects the blobs of a stage's frozen weights, and maps them one layer at a time.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Context;
use coel_base::system::run_blocking;
use coel_store::{BlobEntry, Blobs, ExpertId, Precision, free_disk_bytes};
use coel_transfer::exact::{VerifiedMaps, sealed_tensors};
use coel_weights::tensors::Tensors;

use super::ModelTraining;
use super::link::Link;
use super::wire::{Capacity, Fault, Job, Packet};
use crate::catalog::registry::ModelMeta;
use crate::deployment::hosting::{HostingError, WantedPart};

/// The blobs of one part, the base slice before its refinement.
pub(super) struct StoredPart {
    what: String,
    pub blobs: Vec<BlobEntry>,
    is_table: bool,
    maps: VerifiedMaps,
}

impl StoredPart {
    pub fn of(part: &WantedPart<'_>) -> Result<Self, Fault> {
        let blobs = part.blobs()?.into_iter().map(|(_, blob)| blob.clone()).collect();
        Ok(Self { what: part.what.clone(), blobs, is_table: part.is_table(), maps: VerifiedMaps::default() })
    }

    pub fn bytes(&self) -> u64 {
        self.blobs.iter().map(|blob| blob.bytes).sum()
    }
}

/// Memory-maps and verifies parts. The rows of a table are verified as they are read. Dropping the result releases the
/// pages.
pub(super) fn map(blobs: &Blobs, parts: &[StoredPart]) -> anyhow::Result<Tensors> {
    let mut all = Vec::with_capacity(parts.len());
    for StoredPart { what, blobs: entries, is_table, maps } in parts {
        let mut slices = entries.iter().map(|entry| {
            let tensors = if *is_table { sealed_tensors(blobs, entry, what) } else { maps.tensors(blobs, entry, what) };
            tensors.map_err(anyhow::Error::msg)
        });
        let main = slices.next().with_context(|| format!("{what} has no blobs"))??;
        all.push(slices.try_fold(main, |main, refine| anyhow::Ok(main.with_refine(refine?)?))?);
    }
    Ok(Tensors::merge(all)?)
}

/// Lists the precisions of `parts`, such as `q4+q8`.
pub(super) fn precisions(meta: &ModelMeta, parts: &[&WantedPart<'_>]) -> String {
    let used: BTreeSet<_> = parts.iter().map(|part| part.precision).collect();
    used.into_iter().map(|precision| meta.sizes.rungs().name(precision)).collect::<Vec<_>>().join("+")
}

pub(super) fn trunk_part<'a>(meta: &'a ModelMeta, name: &str, precision: Precision) -> Result<WantedPart<'a>, Fault> {
    let part = meta.manifest.trunk.iter().find(|part| part.name == name);
    let part = part.ok_or_else(|| Fault::Failed(format!("the model's manifest lacks {name}")))?;
    Ok(WantedPart::trunk(part, precision).in_model(&meta.manifest))
}

impl From<HostingError> for Fault {
    fn from(error: HostingError) -> Self {
        match &error {
            HostingError::Fetch(fetch) if !fetch.is_lasting() => Self::Lost(error.to_string()),
            _ => Self::Failed(error.to_string()),
        }
    }
}

impl ModelTraining<'_> {
    /// The trunk and all experts of each layer. They have the job's precision if it sets one, and otherwise the
    /// precision at which they are served.
    pub(super) fn parts_by_layer<'a>(&self, meta: &'a ModelMeta, job: &Job) -> Result<Vec<Vec<WantedPart<'a>>>, Fault> {
        let view = &self.node.view;
        let loaded = &self.node.loaded;
        let state = view.mesh();
        let down = view.down();
        let held = loaded.held();
        let stages = loaded.stages();
        let registered = state.record(meta.id).details.ladder.as_ref().map_or(Precision::Exact, |it| it.registered());
        let best_live_precision = |expert: ExpertId| {
            let replicas = state.placement_of(meta.id)?.replicas.get(&expert)?;
            replicas.iter().filter(|(node, _)| !down.contains(node)).filter_map(|(_, replica)| replica.ready).max()
        };
        let of_layer = |layer: u16| {
            let own_stage = stages.iter().find(|(_, stage)| stage.engine.layers().contains(&layer.into()));
            let trunk = job.precision.or(own_stage.map(|(_, stage)| stage.trunk)).unwrap_or(registered);
            let mut parts = vec![trunk_part(meta, &format!("layer.{layer}"), trunk)?];
            let experts = ExpertId::new(layer, 0)..=ExpertId::new(layer, u16::MAX);
            for (&expert, slices) in meta.manifest.experts.range(experts) {
                let precision =
                    job.precision.or_else(|| held.get(&expert).copied()).or_else(|| best_live_precision(expert));
                let (nearest, _) = slices.nearest(precision.unwrap_or(trunk));
                parts.push(WantedPart::expert(meta, expert, nearest)?);
            }
            Ok(parts)
        };
        (0..meta.spec().num_hidden_layers() as u16).map(of_layer).collect()
    }

    /// Records any missing hashes of `parts`, and returns the updated metadata. Hashes can be missing for a ladder,
    /// because a job may need byte ranges of a rung's file that no node has read yet.
    pub(super) async fn with_hashes(
        &self,
        link: &mut Link,
        parts: &[&WantedPart<'_>],
    ) -> Result<Arc<ModelMeta>, Fault> {
        let parts: Vec<_> = parts.iter().map(|part| (part.kind.clone(), part.precision)).collect();
        link.during(async { Ok(self.node.record_ranges(&parts).await?) }, || Packet::Alive).await
    }

    /// Reports how many bytes of each layer this node would have to fetch, how many it has in total, and how much disk
    /// space is free.
    pub(super) async fn capacity(&self, meta: &ModelMeta, job: &Job) -> Result<Capacity, Fault> {
        let needs_slices = job.precision.is_some_and(|precision| precision != Precision::Exact);
        if needs_slices && self.node.view.lacks_slices(meta.id) {
            return Err(Fault::Lost("it does not know the model's slices yet".into()));
        }
        let stored = |parts: &Vec<WantedPart<'_>>| parts.iter().map(StoredPart::of).collect::<Result<Vec<_>, _>>();
        let layers = self.parts_by_layer(meta, job)?.iter().map(stored).collect::<Result<Vec<_>, _>>()?;
        let blobs = self.node.blobs.clone();
        let data = self.all.data.clone();
        let count = move || {
            let free_on_disk =
                free_disk_bytes(&data).map_or(u64::MAX, |free| free.saturating_sub(Blobs::RESERVE_BYTES));
            let free_bytes = blobs.usage().room_bytes().map_or(free_on_disk, |quota| quota.min(free_on_disk));
            let mut capacity = Capacity { free_bytes, ..Capacity::default() };
            for parts in layers {
                let (held, missing): (Vec<_>, Vec<_>) =
                    parts.iter().flat_map(|part| &part.blobs).partition(|blob| blobs.has(&blob.id));
                capacity.held_bytes += held.iter().map(|blob| blob.bytes).sum::<u64>();
                capacity.missing_bytes.push(missing.iter().map(|blob| blob.bytes).sum());
            }
            capacity
        };
        Ok(run_blocking(count).await)
    }
}
