//! Loads parts of a ladder whose hashes may not be known yet, and detects when its rungs change.

use std::sync::Arc;
use std::time::Duration;

use coel_placement::ids::to_model;
use coel_store::{Ladder, MeshState, Precision};
use coel_weights::parts::PartKind;
use tokio::time::timeout;

use super::super::blobs::trunk_parts;
use super::super::machine::{ExpertBudget, ExpertLoad};
use super::super::ranges::pending;
use super::{Driver, Hosted, HostingError, Stop};
use crate::catalog::progress::{Phase, Unit};

const DOWNLOADING: &Phase = &Phase::counting("downloading further precisions", Unit::Bytes);
/// The time that running requests get to finish after the model's rungs have changed. Any that take longer continue on
/// the restarted engines.
const OLD_RUNGS_MAX: Duration = Duration::from_secs(60);

impl Driver {
    /// Downloads a batch of ranges and records their hashes. A started batch continues even if the action is
    /// interrupted, because otherwise a peer would download the same ranges again.
    async fn record_batch(&self, parts: Vec<(PartKind, Precision)>) -> Result<(), Stop> {
        if parts.is_empty() {
            return Ok(());
        }
        let node = self.node.clone();
        let ended = self.ended.clone();
        let turn = self.interruptible(node.parts.recording_turn()).await?;
        let batch = tokio::spawn(async move { ended.run_until_cancelled(node.record_batch(&parts, turn)).await });
        let recorded = self.interruptible(batch).await?.map_err(|error| HostingError::load("a new range", error))?;
        recorded.ok_or(Stop::Interrupted)??;
        self.node.offer.set_stall(None);
        Ok(())
    }

    /// Downloads the trunk's pending ranges at this precision. Returns the device's [`Hosted`], with its trunk
    /// precision set to `trunk`.
    pub(super) async fn with_trunk(&self, index: u8, trunk: Precision) -> Result<Hosted, Stop> {
        let task = self.node.imports.background(self.engine(index).meta.id);
        let mut total = 0;
        loop {
            let model = Hosted { trunk, ..self.engine(index) };
            let mut parts = Vec::new();
            let mut left: u64 = 0;
            for part in trunk_parts(&model.meta, &model.role, trunk) {
                if let Some(range) = pending(&model.meta, &part.kind, trunk) {
                    left += range.entry.bytes;
                    parts.push((part.kind, trunk));
                }
            }
            if left == 0 {
                return Ok(model);
            }
            total = left.max(total);
            task.set(DOWNLOADING, total - left, total);
            self.record_batch(parts).await?;
        }
    }

    /// Loads the experts whose hashes are known. Concurrently, it downloads the next batch of experts without hashes,
    /// and repeats until all are loaded.
    pub(super) async fn load_in_batches(
        &self,
        index: u8,
        mut loads: Vec<ExpertLoad>,
        budget: &ExpertBudget,
    ) -> Result<(), Stop> {
        let kind = |load: &ExpertLoad| PartKind::Expert(to_model(load.expert));
        let task = self.node.imports.background(self.engine(index).meta.id);
        let mut total = 0;
        let mut loaded = Ok(());
        let mut recorded: Result<(), Stop> = Ok(());
        while !loads.is_empty() {
            let model = self.engine(index);
            let bytes = |load: &ExpertLoad| Some(pending(&model.meta, &kind(load), load.precision)?.entry.bytes);
            let known: Vec<_> = loads.extract_if(.., |load| bytes(load).is_none()).collect();
            // After a failed download, load only what has already arrived.
            if recorded.is_err() {
                loads.clear();
            }
            let left = loads.iter().filter_map(bytes).sum::<u64>();
            total = left.max(total);
            if left > 0 {
                task.set(DOWNLOADING, total - left, total);
            }
            let parts = loads.iter().map(|load| (kind(load), load.precision)).collect();
            match tokio::join!(self.load_known(&model, known, budget), self.record_batch(parts)) {
                (Err(stop @ (Stop::Device(..) | Stop::Interrupted)), _) | (_, Err(stop @ Stop::Interrupted)) => {
                    return Err(stop);
                }
                (load, record) => {
                    loaded = loaded.and(load);
                    recorded = recorded.and(record);
                }
            }
        }
        recorded.and(loaded)
    }

    /// Waits until the model's rung files differ from those of `ladder`, and then for the running requests to end.
    /// Watching the model's load sequence number would miss some changes, because a node that leaves local mode keeps
    /// its engines. Returns `false` if the log stops.
    pub(super) async fn until_other_rungs(&self, ladder: Option<&Ladder>) -> bool {
        let differs = |state: &Arc<MeshState>| {
            let Some(record) = state.models.get(&self.node.view.id()) else { return false };
            match (&record.details.ladder, ladder) {
                (Some(now), Some(then)) => !now.has_same_files(then),
                (now, then) => now.is_some() != then.is_some(),
            }
        };
        let is_running = self.node.view.watch_model().wait_for(differs).await.is_ok();
        let _ = timeout(OLD_RUNGS_MAX, self.node.loaded.kv_holds().until_present_ended()).await;
        is_running
    }
}
