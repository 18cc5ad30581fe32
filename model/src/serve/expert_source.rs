//! Where an engine turns for experts it does not hold.
//!
//! Owns [`ExpertSource`], which whoever runs several machines implements, and what goes to and fro: a call as plain
//! values, and one sum per row with a word on who computed it. The invariant: every request is answered once;
//! one that is dropped counts as failed. The engine knows nothing of hosts, and the source nothing of sessions.

use tokio::sync::oneshot;

use crate::{
    lossy::Reduction,
    nn::{adapter::RowAdapter, expert_call::ExpertCall, sums::ExpertSums},
};

/// Computes experts elsewhere.
pub trait ExpertSource: Send + Sync {
    /// Takes a request and returns at once: the compute thread calls this. It never has more requests open than an
    /// engine has batches in flight.
    fn ask(&self, request: ExpertRequest);

    /// How experts are computed elsewhere: while it is the same, the usual host of each computes it with the same kernels at the same
    /// precision. Called for every batch.
    fn arrangement(&self) -> Arrangement;

    /// The token fusion and pruning for a prompt that begins now: the first advance of a [`Session`](super::session::Session).
    /// It is ignored unless pages and batches hold whole [windows](crate::lossy::WINDOW_TOKENS), as they do by default.
    fn reduction(&self) -> Reduction {
        Reduction::OFF
    }

    /// Whether a row travels with the same precision in any call. Drafts are verified only if so.
    fn is_batch_invariant(&self) -> bool {
        true
    }
}

/// How experts are computed: two that are equal compute every row alike.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Arrangement {
    /// By which experts are held at which precision, and by whom.
    pub id: u64,
    /// Counts changes: what changed and changed back was not the same all the time.
    pub changes: u64,
}

/// Expert outputs wanted from elsewhere.
#[derive(Debug)]
pub struct ExpertRequest {
    /// Rows of a layer, with none but the experts wanted in their routes; a row may have none.
    pub call: ExpertCall,
    pub reply: ExpertReply,
}

/// Where the answer goes.
#[derive(Debug)]
pub struct ExpertReply {
    answer: oneshot::Sender<Result<ExpertOutputs, SourceError>>,
    adapters: Vec<RowAdapter>,
    requests: Vec<usize>,
}

/// What came of a request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExpertOutputs {
    /// Of all outputs of the call, a sum for each of its rows.
    pub sums: ExpertSums,
    /// Who computed them.
    pub shares: Vec<Share>,
}

/// Slots that were computed by one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// Kernel class and precision, if it was not this machine after all.
    pub elsewhere: Option<String>,
    /// Whether another one would have been asked, had all been well: then its outputs are no prefix for others.
    pub is_fallback: bool,
    pub slots: Vec<u32>,
}

/// Why experts cannot be had.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// Nobody has some of them; the text names them and who should.
    #[error("{0}")]
    Missing(String),
    /// Those who have these experts of the layer are away and expected back; the text names them. The same request may succeed later.
    #[error("{why}")]
    Unavailable { layer: u16, experts: Vec<u16>, why: String },
    #[error("{0}")]
    Failed(String),
}

impl ExpertRequest {
    pub(crate) fn new(
        call: ExpertCall,
        adapters: Vec<RowAdapter>,
        requests: Vec<usize>,
    ) -> (Self, oneshot::Receiver<Result<ExpertOutputs, SourceError>>) {
        let (reply, answer) = oneshot::channel();
        (Self { call, reply: ExpertReply { answer: reply, adapters, requests } }, answer)
    }
}

impl ExpertReply {
    /// The adapter of each row of the request's call, or nothing if no row has one. The answer must include their terms, as
    /// [`sum_adapted_experts`](super::engine::Engine::sum_adapted_experts) computes them.
    pub fn adapters(&self) -> &[RowAdapter] {
        &self.adapters
    }

    /// The call's rows belong to these sessions, one after the other: the number of rows of each.
    pub fn requests(&self) -> &[usize] {
        &self.requests
    }

    /// Ends the request.
    pub fn answer(self, result: Result<ExpertOutputs, SourceError>) {
        // The batch may have been cancelled meanwhile.
        let _ = self.answer.send(result);
    }

    /// Resolves when nobody waits for the answer any more.
    pub async fn given_up(&mut self) {
        self.answer.closed().await;
    }
}
