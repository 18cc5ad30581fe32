//! [`ExpertSource`], the engine's interface to experts that it does not hold.
//!
//! A request carries an expert call. Its reply has one sum per row, and says which hosts computed it. Every request
//! gets one reply, and a dropped request counts as failed. The engine knows nothing of hosts, and the source nothing of
//! sessions.

use std::sync::Arc;

use coel_common::sums::ExpertSums;
use tokio::sync::oneshot;

use super::lineage::{RemoteExperts, Tolerance};
use crate::{
    lossy::Reduction,
    nn::{adapter::RowAdapter, expert_call::ExpertCall},
};

/// Computes experts on other nodes.
pub trait ExpertSource: Send + Sync {
    /// Submits a request. Runs on the compute thread, so it must not block. One request per batch in flight is open at
    /// most, or up to 16 for a long prompt chunk on an engine that has experts on disk.
    fn ask(&self, request: ExpertRequest);

    /// The arrangement of remote experts. While it is unchanged, each expert's usual host uses the same kernels and
    /// precision. Called for every batch.
    fn arrangement(&self) -> Arrangement;

    /// The token fusion and pruning for a prompt that begins now. A prompt is the first advance of a
    /// [`Session`](super::session::Session). The result is ignored unless pages and batches hold whole
    /// [windows](crate::lossy::WINDOW_TOKENS), as they do by default.
    fn reduction(&self) -> Reduction {
        Reduction::OFF
    }

    /// Whether a row's wire precision is independent of the call that it is in. Drafts are verified only if so.
    fn is_batch_invariant(&self) -> bool {
        true
    }

    /// The precision and kernels of each remote expert. If this is `Some`, it replaces [`Arrangement::id`] in the keys
    /// of cached pages. Called right after [`arrangement`](Self::arrangement).
    fn remote_experts(&self) -> Option<Arc<RemoteExperts>> {
        None
    }

    /// Those of a layer's `misses` for which a request is faster than the engine's disk, and gives the same bits. Each
    /// is an expert with its number of rows. Must not block.
    fn faster_than_disk(&self, _layer: u16, _misses: &[(u16, usize)]) -> Vec<u16> {
        Vec::new()
    }

    /// The terms on which pages of earlier precision plans are reused. Called for every batch, even if all experts are
    /// local.
    fn tolerance(&self) -> Option<Arc<Tolerance>> {
        None
    }

    /// Finds idle peers that share the engine's matmuls.
    fn helpers(&self) -> Option<Arc<dyn crate::nn::shares::call::HelperSource>> {
        None
    }
}

/// Identifies a placement of experts. Equal arrangements compute identical rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Arrangement {
    /// A hash of the experts' kernels and precisions.
    pub id: u64,
    /// A change counter, which detects a change that was later reverted.
    pub changes: u64,
}

/// A request to compute remote experts.
#[derive(Debug)]
pub struct ExpertRequest {
    /// A layer's rows, routed only to the requested experts. A row may have no routes.
    pub call: ExpertCall,
    pub reply: ExpertReply,
}

/// The reply channel of an [`ExpertRequest`].
#[derive(Debug)]
pub struct ExpertReply {
    answer: oneshot::Sender<Result<ExpertOutputs, SourceError>>,
    adapters: Vec<RowAdapter>,
    requests: Vec<usize>,
    pub(crate) calls_together: usize,
}

/// The result of an [`ExpertRequest`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExpertOutputs {
    /// The sum of the expert outputs for each row.
    pub sums: ExpertSums,
    /// The call's slots, one per (row, expert) pair, grouped by the host that computed them.
    pub shares: Vec<Share>,
}

/// Slots that were computed by one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// The source's id of the host. The engine only passes it on.
    pub host: u64,
    /// The host's kernel class and precision, or `None` if the host is this machine.
    pub elsewhere: Option<String>,
    /// Whether the host was a fallback for the usual one. Its outputs must then not enter the prefix cache.
    pub is_fallback: bool,
    pub slots: Vec<u32>,
}

/// A failure to compute remote experts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// No node holds some of the experts. The message names them and their assigned hosts.
    #[error("{0}")]
    Missing(String),
    /// The hosts of these experts are temporarily down, so a retry may succeed. The message names them.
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
        (Self { call, reply: ExpertReply { answer: reply, adapters, requests, calls_together: 1 } }, answer)
    }
}

impl ExpertReply {
    /// The adapter of each row of the request's call, or empty if no row has one. The reply must include their LoRA
    /// terms, as [`sum_adapted_experts`](super::engine::Engine::sum_adapted_experts) computes them.
    pub fn adapters(&self) -> &[RowAdapter] {
        &self.adapters
    }

    /// The number of consecutive rows of the call that belong to each session.
    pub fn requests(&self) -> &[usize] {
        &self.requests
    }

    /// The number of requests that the batch makes for this layer.
    pub fn calls_together(&self) -> usize {
        self.calls_together
    }

    /// Sends the result.
    pub fn answer(self, result: Result<ExpertOutputs, SourceError>) {
        // The batch may have been cancelled meanwhile.
        let _ = self.answer.send(result);
    }

    /// Resolves when the request is cancelled.
    pub async fn given_up(&mut self) {
        self.answer.closed().await;
    }
}
