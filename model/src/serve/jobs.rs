//! The job queue between engine handles and the compute thread.
//!
//! Every [`Job`] except [`Job::Wake`] carries a reply channel. The sender validates the arguments, and gets either one
//! reply or an error that says why there was none.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use coel_kernels::{cpu::profile::Profile, speed::ExpertSpeed};
use coel_weights::{layout::ExpertId, tensors::Tensors};
use tokio::sync::{mpsc, oneshot};

use super::{
    disk::ModelCache,
    error::EngineError,
    ids::SessionId,
    lineage::Lineage,
    requests::{Advance, RemoteCall, Resume},
    results::{Computed, Resumed},
    state::EngineState,
    verify::Verified,
};
use crate::nn::shares::call::{CopyDigests, HelpRefusal, PartCall, PartReply};

/// Queue capacity. A job may hold a chunk of rows, so this also bounds memory.
pub(crate) const JOBS_MAX: usize = 16;

pub(crate) type JobReply<T> = oneshot::Sender<Result<T, EngineError>>;

pub(crate) enum Job {
    LoadTrunk {
        tensors: Tensors,
        embedding_on_disk: bool,
        reply: JobReply<()>,
    },
    Reconfigure {
        change: Reconfiguration,
        reply: JobReply<()>,
    },
    LoadExpert {
        id: ExpertId,
        tensors: Tensors,
        reply: JobReply<()>,
    },
    LoadExpertOnDisk {
        id: ExpertId,
        tensors: Tensors,
        reply: JobReply<()>,
    },
    DropExpert {
        id: ExpertId,
        reply: JobReply<bool>,
    },
    SetDiskCacheBytes {
        bytes: u64,
        reply: JobReply<()>,
    },
    /// The reply is `None` if the session was evicted.
    Advance {
        advance: Box<Advance>,
        reply: JobReply<Option<Verified>>,
    },
    Resume {
        resume: Box<Resume>,
        reply: JobReply<Resumed>,
    },
    /// The reply is `None` if the session was evicted.
    ReadSaved {
        session: SessionId,
        positions: Range<usize>,
        reply: JobReply<Option<(Vec<f32>, Lineage)>>,
    },
    SetPromptCache {
        cache: ModelCache,
        reply: JobReply<()>,
    },
    /// Writes the prefix cache to its disk tier.
    Flush {
        reply: JobReply<()>,
    },
    SetMtp {
        tensors: Option<Tensors>,
        reply: JobReply<()>,
    },
    Propose {
        session: SessionId,
        held: usize,
        token: u32,
        count: usize,
        reply: JobReply<Vec<(u32, f32)>>,
    },
    /// Lists the experts in device memory.
    ListOnDevice {
        reply: JobReply<BTreeSet<ExpertId>>,
    },
    /// Checks all mapped files for changes.
    CheckFiles {
        reply: JobReply<()>,
    },
    /// Benchmarks expert throughput.
    MeasureSpeed {
        reply: JobReply<ExpertSpeed>,
    },
    /// Ends the thread pool's profile, and starts one for `threads` if that is set. Only the CPU's kernels have one.
    Profile {
        threads: Option<usize>,
        reply: JobReply<Option<Profile>>,
    },
    RunExperts {
        call: RemoteCall,
        reply: JobReply<Computed>,
    },
    /// Asks whether the engine would share another node's matmuls, and with which weights.
    OfferHelp {
        reply: JobReply<Result<Arc<CopyDigests>, HelpRefusal>>,
    },
    ComputePart {
        call: PartCall,
        reply: JobReply<Result<PartReply, HelpRefusal>>,
    },
    /// Wakes the thread, because a session was dropped or an awaited result has arrived.
    Wake,
}

/// A change that takes all KV pages from their sessions. It is applied between batches, after a flush. Sessions are
/// then restored or recomputed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reconfiguration {
    ResizeKv {
        tokens: usize,
    },
    /// A resize that keeps the prefix cache.
    CarryKv {
        tokens: usize,
    },
    UnloadTrunk,
}

/// The sending side of the queue.
#[derive(Clone, Debug)]
pub(crate) struct JobQueue {
    pub(crate) state: Arc<EngineState>,
    jobs: mpsc::Sender<Job>,
}

impl JobQueue {
    /// Returns the queue and the compute thread's receiver.
    pub(crate) fn new(state: Arc<EngineState>) -> (Self, mpsc::Receiver<Job>) {
        let (jobs, receiver) = mpsc::channel(JOBS_MAX);
        (Self { state, jobs }, receiver)
    }

    /// Submits a job and waits for its reply.
    pub(crate) async fn ask<T>(&self, job: impl FnOnce(JobReply<T>) -> Job) -> Result<T, EngineError> {
        let (reply, answer) = oneshot::channel();
        let asked = async {
            self.jobs.send(job(reply)).await.map_err(|_| self.state.stopped())?;
            answer.await.map_err(|_| self.state.unanswered())?
        };
        self.state.watchdog.unless_hung(asked).await.unwrap_or_else(|| Err(self.state.stopped()))
    }

    /// Requests drafts from the MTP layer. Returns an empty list on any failure.
    pub(crate) async fn propose(&self, session: SessionId, held: usize, token: u32, count: usize) -> Vec<(u32, f32)> {
        if !self.state.has_mtp() || token as usize >= self.state.spec.vocab_size() {
            return Vec::new();
        }
        self.ask(|reply| Job::Propose { session, held, token, count, reply }).await.unwrap_or_default()
    }

    /// Wakes the compute thread. If the queue is full, the thread is about to run anyway.
    pub(crate) fn wake(&self) {
        let _ = self.jobs.try_send(Job::Wake);
    }

    /// Frees the pages of a session whose handle is dropped. Its first `verified` rows may be cached.
    pub(crate) fn close_session(&self, session: SessionId, verified: usize) {
        self.state.session_closed(session, verified);
        self.wake();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.jobs.is_closed() || self.state.is_shut_down() || self.state.watchdog.is_hung()
    }
}
