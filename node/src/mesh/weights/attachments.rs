//! Waits for the slices that are made after a model is registered, and records the hashes of a ladder.

use std::time::Duration;

use coel_store::{Attachment, BlobEntry, BlobId, FullDisk, MeshState, ModelId, Ranges, Update};
use coel_transfer::fetch::FetchError;
use tokio::time::sleep;
use tracing::debug;

use crate::catalog::calibration;
use crate::catalog::registry::RegistryError;
use crate::mesh::MeshView;
use crate::mesh::local::ChangeError;

const RETRY: Duration = Duration::from_secs(1);
/// Bounds the retries, because a leader with a full disk refuses every request.
const REFUSALS_MAX: u32 = 3;

/// Why a model's slices are not available.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SlicesError {
    /// The manifest that lists them cannot be fetched or used.
    #[error(transparent)]
    Manifest(#[from] Box<RegistryError>),
    #[error("cannot register the model's slices: {0}")]
    FullDisk(FullDisk),
    #[error("cannot ask for the model's slices: {0}")]
    Unrequested(ChangeError),
    /// The node that makes them has recorded this problem in the log.
    #[error("{problem}")]
    Failed { problem: String },
}

impl MeshView {
    /// Whether the model has or will have slices that this node's copy of its manifest does not list.
    pub(crate) fn lacks_slices(&self, model: ModelId) -> bool {
        let details = self.mesh().record(model).details.clone();
        details.awaits_slices()
            || (details.attached.is_some() && self.registry().get_with(model, details.attached).is_none())
    }

    /// Whether any model lacks slices. If so, a blob that no known manifest lists may be one of those slices.
    pub(crate) fn lacks_any_slices(&self) -> bool {
        self.mesh().models.keys().any(|model| self.lacks_slices(*model))
    }

    /// Whether the model lacks a calibration that its plan or a live member's lossy wire mode depends on.
    pub(crate) fn needs_calibration(&self, model: ModelId) -> bool {
        let state = self.mesh();
        let record = state.record(model);
        let has_lossy_wire = || self.members_of(model).values().any(|member| member.needs_wire_costs);
        calibration::is_needed_by_plan(record)
            || (record.details.awaits_calibration() && record.placement.is_some() && has_lossy_wire())
    }

    /// Asks for the model's slices at full priority, and waits until [`Self::model_meta`] lists them. Fails with the
    /// reason if they cannot be made.
    pub(crate) async fn until_sliced(&self, model: ModelId) -> Result<(), SlicesError> {
        let mut log = self.watch_mesh();
        let mut registry = self.registry().subscribe();
        let mut refusals = 0;
        while self.lacks_slices(model) {
            let state = self.mesh();
            if self.fetch_attached_manifest(&state, model).await? {
                break;
            }
            let preparation = state.record(model).details.preparation.as_ref();
            // Check again, since the slices may have become known meanwhile.
            let Some(preparation) = preparation.filter(|_| self.lacks_slices(model)) else { break };
            // With a full disk, the log can record neither the slices nor a failure to make them. Fail instead of
            // waiting, since the caller may be the command that frees space.
            if let Some(full) = self.log().full_disk() {
                return Err(SlicesError::FullDisk(full));
            }
            if !preparation.is_urgent {
                self.request_slices(model, &mut refusals).await?;
            } else if let Some(problem) = &preparation.problem {
                return Err(SlicesError::Failed { problem: problem.clone() });
            }
            tokio::select! {
                Ok(()) = log.changed() => {}
                Ok(()) = registry.changed() => {}
                () = sleep(RETRY) => {}
            }
        }
        Ok(())
    }

    /// Fetches the manifest that lists the model's slices. Returns false if the slices have yet to be made, or are made
    /// again because no member has that manifest.
    async fn fetch_attached_manifest(&self, state: &MeshState, model: ModelId) -> Result<bool, Box<RegistryError>> {
        let record = state.record(model);
        if record.details.attached.is_none() {
            return Ok(false);
        }
        let sources = self.blob_peers(state, model, None);
        let can_be_remade = record.details.preparation.as_ref().is_some_and(|it| it.has_slices());
        match self.registry().obtain_with(model, &record.registration, &record.details, &sources).await {
            Ok(_) => Ok(true),
            Err(RegistryError::Fetch(FetchError::NoSource { .. })) if can_be_remade => Ok(false),
            Err(error) => Err(Box::new(error)),
        }
    }

    /// Marks the model's slicing as urgent. A failure is only counted in `refusals`, until there are [`REFUSALS_MAX`].
    async fn request_slices(&self, model: ModelId, refusals: &mut u32) -> Result<(), SlicesError> {
        let urgency = Update::Attach { model, attachment: Attachment::Urgency };
        let Err(error) = self.update_or_local(urgency).await else { return Ok(()) };
        *refusals += 1;
        if *refusals == REFUSALS_MAX {
            return Err(SlicesError::Unrequested(error));
        }
        debug!(%model, why = error.to_string(), "cannot ask for the model's slices; retrying");
        Ok(())
    }

    /// Records the hashes of a rung's ranges in the log, or locally until the quorum returns. Afterwards
    /// [`Self::model_meta`] has them.
    pub(crate) async fn record_hashes(
        &self,
        model: ModelId,
        rung: BlobId,
        entries: Vec<(u32, BlobEntry)>,
    ) -> Result<(), ChangeError> {
        for batch in Ranges::batches(rung, entries) {
            self.update_or_local(Update::Attach { model, attachment: Attachment::Ranges(batch) }).await?;
        }
        self.registry().refresh(model).await;
        Ok(())
    }

    /// The problems that keep models from being sliced or calibrated.
    pub(crate) fn preparation_problems(&self) -> Vec<String> {
        let state = self.mesh();
        let unprepared = state.models.iter().filter(|(id, _)| self.needs_calibration(**id) || self.lacks_slices(**id));
        unprepared.filter_map(|(_, record)| record.details.preparation.as_ref()?.problem.clone()).collect()
    }
}
