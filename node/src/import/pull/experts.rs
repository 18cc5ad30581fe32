//! The experts of a model that is being pulled, as measuring reads them: from this node's disk, or from the member that has them.
//!
//! Owns [`PulledExperts`]. Of an expert on a member only the exact weights come, once; slices are made of them in memory. Invariant: what
//! came only to be measured does not stay on the disk, and the next experts come while the present one is measured.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use coel_model::tools::survey::SurveySource;
use coel_model::weights::error::LoadError;
use coel_model::weights::layout;
use coel_model::weights::memory::{Buffer, WeightBytes};
use coel_model::weights::slices::Precision;
use coel_model::weights::tensors::Tensors;
use coel_store::{BlobEntry, Blobs, ExpertId};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::{Arrived, Shared, arrival};
use crate::base::ids;
use crate::base::system::trim_heap;
use coel_transfer::fetch::{FetchError, Fetcher};
use coel_transfer::sources::Priority;

/// Experts that come while one is measured: each takes a moment to be durable.
pub const AHEAD: usize = 3;

/// Reads experts for a survey, on a thread that may block.
pub struct PulledExperts {
    pub runtime: Handle,
    pub blobs: Arc<Blobs>,
    pub fetcher: Fetcher,
    pub stopping: CancellationToken,
    /// The place of each expert among the parts.
    pub parts: BTreeMap<ExpertId, usize>,
    pub arrived: watch::Receiver<Arrived>,
    pub progress: Shared,
    /// The expert that is being measured.
    pub present: Option<(ExpertId, Tensors)>,
    /// Those that are on their way, in their order.
    pub coming: VecDeque<Coming>,
}

/// An expert on its way from a member.
pub struct Coming {
    expert: ExpertId,
    entry: BlobEntry,
    task: JoinHandle<Result<(), FetchError>>,
}

impl PulledExperts {
    /// Begins to fetch an expert that was pulled and does not lie here.
    fn fetch(&self, expert: ExpertId) -> Option<Coming> {
        let (slices, holder) = self.arrived.borrow()[*self.parts.get(&expert)?].clone()?;
        let (entry, holder) = (slices.exact, holder?);
        if self.blobs.has(&entry.id) {
            self.blobs.mark_used([entry.id]);
            return None;
        }
        let (fetcher, wanted) = (self.fetcher.clone(), entry.clone());
        let task = self.runtime.spawn(async move {
            fetcher.replace(&format!("expert {expert}"), &wanted, &[holder], Priority::Placed).await
        });
        Some(Coming { expert, entry, task })
    }

    /// Ends what is on its way and not needed.
    fn give_up(&self, coming: Coming) {
        coming.task.abort();
        let _ = self.runtime.block_on(coming.task);
        let _ = self.blobs.discard(&coming.entry.id);
    }

    fn read(&mut self, expert: ExpertId, entry: &BlobEntry) -> Result<Tensors, LoadError> {
        let file = format!("expert {expert}");
        let failed = |why: String| LoadError::Io { file: file.clone(), source: std::io::Error::other(why) };
        // Nearly every expert is chosen by a text of some length; the others come in vain.
        while self.coming.front().is_some_and(|coming| coming.expert < expert)
            && let Some(passed) = self.coming.pop_front()
        {
            self.give_up(passed);
        }
        let is_coming = self.coming.front().is_some_and(|coming| coming.expert == expert);
        let coming = if is_coming { self.coming.pop_front() } else { self.fetch(expert) };
        let following =
            self.parts.range((Bound::Excluded(expert), Bound::Unbounded)).take(AHEAD).map(|(next, _)| *next);
        for next in following.collect::<Vec<_>>() {
            if self.coming.back().is_none_or(|last| last.expert < next) {
                self.coming.extend(self.fetch(next));
            }
        }
        let borrowed = coming.is_some();
        if let Some(Coming { task, .. }) = coming {
            let fetched = self.runtime.block_on(task).map_err(|error| failed(error.to_string()))?;
            fetched.map_err(|error| failed(error.to_string()))?;
        }
        let read = self.blobs.read_verified_into(entry, Buffer::new);
        if borrowed {
            let _ = self.blobs.discard(&entry.id);
        }
        Tensors::parse(WeightBytes::from(read.map_err(|error| failed(error.to_string()))?), &file)
    }
}

impl SurveySource for PulledExperts {
    fn expert(&mut self, id: layout::ExpertId, precision: Precision) -> Result<Option<Tensors>, LoadError> {
        let expert = ids::to_store(id);
        let Some(&part) = self.parts.get(&expert) else { return Ok(None) };
        let (slices, _) = self
            .runtime
            .block_on(arrival(&mut self.arrived, part))
            .map_err(|why| LoadError::Io { file: format!("expert {expert}"), source: std::io::Error::other(why) })?;
        let (entry, has_slices) = (slices.exact, slices.base.is_some());
        let exact = match &self.present {
            Some((present, tensors)) if *present == expert => tensors.clone(),
            _ => {
                self.present = None;
                // What measuring the last one took would stay with its threads, and be more with every expert.
                trim_heap();
                let tensors = self.read(expert, &entry)?;
                self.present = Some((expert, tensors.clone()));
                tensors
            }
        };
        match precision {
            Precision::Exact => Ok(Some(exact)),
            _ if !has_slices => Ok(None),
            _ => exact.sliced(precision).map(Some),
        }
    }

    fn go_on(&mut self, done: usize, total: usize) -> bool {
        // Until then, what is to come matters more.
        if self.arrived.borrow().iter().all(Option::is_some) {
            self.progress.show("measuring experts, layers", done as u64, total as u64);
        }
        !self.stopping.is_cancelled()
    }
}

impl Drop for PulledExperts {
    fn drop(&mut self) {
        while let Some(coming) = self.coming.pop_front() {
            self.give_up(coming);
        }
    }
}
