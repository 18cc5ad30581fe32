//! The node's services for slicing and calibration: fetching exact weights, pausing, and reporting progress.

use std::error::Error;
use std::sync::Arc;

use coel_model::tools::survey::SurveyError;
use coel_placement::ids::to_store;
use coel_store::{BlobEntry, BlobError, BlobId, Blobs, ModelId, Precision, Slice};
use coel_transfer::exact::MapError;
use coel_transfer::fetch::FetchError;
use coel_transfer::sources::Priority;
use coel_weights::error::LoadError;
use coel_weights::parts::PartKind;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::OwnedRwLockWriteGuard;

use super::cut::CutError;
use super::{Importer, OnStep};
use crate::catalog::progress::Phase;

/// Why slicing or calibration has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WorkError {
    /// The work was cancelled.
    #[error("{}", CutError::Stopped)]
    Stopped,
    #[error(transparent)]
    Fetch(Box<FetchError>),
    /// One part cannot be read, verified or sliced.
    #[error("{part}: {cause}")]
    Part { part: PartKind, cause: Box<dyn Error + Send + Sync> },
    /// A part of the trunk cannot be memory-mapped.
    #[error("{0}")]
    Map(Box<MapError>),
    #[error(transparent)]
    Load(Box<LoadError>),
    #[error(transparent)]
    Survey(Box<SurveyError>),
    #[error(transparent)]
    Blob(Box<BlobError>),
}

impl WorkError {
    pub fn of_part(part: &PartKind, cause: impl Error + Send + Sync + 'static) -> Self {
        Self::Part { part: part.clone(), cause: Box::new(cause) }
    }
}

impl From<BlobError> for WorkError {
    fn from(error: BlobError) -> Self {
        Self::Blob(Box::new(error))
    }
}

/// The environment in which slicing and calibration run. Every method may block.
pub(super) trait Workspace: Send {
    fn blobs(&self) -> &Blobs;

    /// Fetches a part's exact blob if needed. If this returns a [`Loan`], dropping it deletes the blob.
    fn obtain(&mut self, part: &PartKind, exact: &BlobEntry) -> Result<Option<Loan>, WorkError>;

    /// Yields to other work. Fails once this work is cancelled.
    fn pause(&mut self) -> Result<(), WorkError>;

    fn report(&mut self, what: &Phase, done: u64, total: u64);

    /// Whether a request or command is waiting for the work.
    fn is_urgent(&self) -> bool {
        false
    }
}

/// Locks an exact blob for temporary use: `hosting` does not rely on the blob while the guard exists. Returns `None` if
/// `hosting` needs the blob itself.
pub(crate) type Borrow = dyn Fn(BlobId) -> BoxFuture<'static, Option<OwnedRwLockWriteGuard<()>>> + Send + Sync;

/// A temporarily fetched blob, which is deleted when the loan is dropped.
pub(super) struct Loan {
    blobs: Arc<Blobs>,
    id: BlobId,
    _guard: Option<OwnedRwLockWriteGuard<()>>,
}

impl Drop for Loan {
    fn drop(&mut self) {
        let _ = self.blobs.discard(&self.id);
    }
}

/// The workspace of a running node.
pub(super) struct OnNode<'a> {
    pub importer: &'a Importer,
    pub runtime: Handle,
    pub model: ModelId,
    /// If `None`, blobs that are fetched for a registered model are kept.
    pub borrow: Option<&'a Borrow>,
    /// Whether requests or commands wait for the work. Only then may it read the cloud.
    pub is_urgent: bool,
    pub rest: &'a mut (dyn FnMut() + Send),
    pub progress: OnStep<'a>,
}

impl Workspace for OnNode<'_> {
    fn blobs(&self) -> &Blobs {
        &self.importer.blobs
    }

    fn obtain(&mut self, part: &PartKind, exact: &BlobEntry) -> Result<Option<Loan>, WorkError> {
        let Importer { blobs, fetcher, view, stopping, .. } = self.importer;
        blobs.mark_used([exact.id]);
        if fetcher.has(exact) {
            return Ok(None);
        }
        // Peers list a ladder's blobs by rung, so these exact weights are under the slice of the registered rung.
        let slice = match view.mesh().record(self.model).details.ladder.as_ref().map(|ladder| ladder.registered()) {
            Some(Precision::Q4) => Slice::Base,
            Some(Precision::Q8) => Slice::Refine,
            _ => Slice::Exact,
        };
        let expert = if let PartKind::Expert(id) = part { Some((to_store(*id), slice)) } else { None };
        let (sources, priority) = if self.is_urgent {
            (view.blob_sources(&view.mesh(), self.model, expert), Priority::Placed)
        } else {
            (view.blob_peers(&view.mesh(), self.model, expert), Priority::Finer)
        };
        let fetch = async {
            let new_loan = |guard| Loan { blobs: blobs.clone(), id: exact.id, _guard: guard };
            let is_trunk = expert.is_none();
            let loan = if is_trunk {
                // The trunk is kept, because calibration reads it throughout.
                None
            } else if let Some(borrow) = self.borrow {
                borrow(exact.id).await.map(|guard| new_loan(Some(guard)))
            } else {
                let is_registered = view.mesh().models.contains_key(&self.model);
                if is_registered { None } else { Some(new_loan(None)) }
            };
            let fetched = fetcher.replace(&part.to_string(), exact, &sources, priority).await;
            fetched.map(|()| loan).map_err(|error| WorkError::Fetch(Box::new(error)))
        };
        self.runtime.block_on(stopping.run_until_cancelled(fetch)).unwrap_or(Err(WorkError::Stopped))
    }

    fn pause(&mut self) -> Result<(), WorkError> {
        (self.rest)();
        if self.importer.stopping.is_cancelled() { Err(WorkError::Stopped) } else { Ok(()) }
    }

    fn report(&mut self, what: &Phase, done: u64, total: u64) {
        (self.progress)(what, done, total);
    }

    fn is_urgent(&self) -> bool {
        self.is_urgent
    }
}
