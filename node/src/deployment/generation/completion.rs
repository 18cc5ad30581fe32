//! The task of one completion, from waiting for a slot to its last event.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use coel_api::service::{Event, PromptUsage, RouteUsage, ServiceError, Usage};
use coel_base::requests::{RouteStage, Trace};
use coel_calls::wait::ExpertWait;
use coel_common::rounding::{WireMode, WirePrecision};
use coel_model::generation::rounds::generate_speculating;
use coel_model::lossy::ReducedRows;
use coel_model::nn::cost_gate::CostGate;
use coel_model::serve::Advanced;
use coel_model::serve::images::CacheOwner;
use coel_model::serve::prompt_watch::{Lookup, Obstacle};
use coel_model::serve::requests::PromptTreatment;
use coel_model::speculation::DraftCounts;
use coel_model::text::query::{Answer, Query};
use coel_model::text::sequence::{self, FinishReason, Sequence, SequenceError};
use coel_pipeline::coarser;
use coel_placement::ids::to_store_precision;
use coel_store::{NodeId, Precision, Slot};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tracing::{info, warn};

use super::adapter::RequestAdapter;
use super::driver::NodeDriver;
use super::form::Guide;
use super::hits::{Fingerprint, Prefilled};
use super::holds::Holds;
use super::images::RequestImages;
use super::prefill::Prefill;
use super::stopwatch::Stopwatch;
use super::{Queue, RequestHandles, Resubmit, SharedHitLog, Submission, internal, usage};
use crate::catalog::registry::ModelMeta;
use crate::deployment::hosting::LoadedModel;
use crate::deployment::stages::{StageReply, route_stage};
use crate::mesh::now_ms;
use crate::mesh::planning::routing;

/// One completion of a request.
pub(super) struct Completion {
    pub node: RequestHandles,
    /// `None` only while the client has stopped reading, and after the completion has ended.
    pub holds: Option<Holds>,
    /// Whether only the context limits its length. It then also ends at the size of a KV pool that has shrunk.
    pub is_open_ended: bool,
    pub meta: Arc<ModelMeta>,
    /// The adapter that every backend of this completion is opened with.
    pub adapter: Option<Arc<RequestAdapter>>,
    pub images: Arc<RequestImages>,
    /// Whether its prefix may be written to the prompt cache on disk.
    pub may_store: bool,
    /// The client whose cached prefixes it may share.
    pub owner: Option<CacheOwner>,
    /// The `--gate-kl` gate that every local session of this completion is opened with.
    pub gate: Option<Arc<CostGate>>,
    pub events: mpsc::Sender<Event>,
    /// Updated before the first event.
    pub prompt: Arc<PromptUsage>,
    pub prefill: Prefill,
    /// The log in which to record the prompt's cache hits. Only one completion of a request has it, and only until the
    /// hits are recorded.
    pub uncounted: Option<(SharedHitLog, Fingerprint)>,
    /// The result of the prompt's cache lookup. It is reported only by the completion that records the hits.
    pub lookup: Lookup,
    /// Whether the prompt ends inside a reasoning block.
    pub thinking: bool,
    /// The number of alternatives to list for each prompt token, if the prompt is scored.
    pub scores: Option<usize>,
    /// Whether the request generates no tokens.
    pub prompt_alone: bool,
    /// Whether a request that generates no tokens still prefills its prompt, to warm the prefix cache.
    pub warms_cache: bool,
    /// The callback that resubmits the request, and this completion's index. `None` once an event may have been sent.
    pub resubmit: Option<(Resubmit, usize)>,
    pub has_emitted: bool,
    /// Whether the prompt has already run once, to choose between a tool call and a text reply.
    pub has_probed: bool,
    pub waits: ExpertWait,
    pub usage: Usage,
    /// This node's kernel class at exact precision. It is cached because the node has no engine while its layers
    /// change.
    pub own_class: Option<String>,
    /// The stages in use.
    pub hops: Vec<(Slot, Range<u16>)>,
    pub failovers: u32,
    /// The number of backends that it has left for a faster route. The router bounds it.
    pub moves: u32,
    /// Set if fusion or pruning applied to the prompt.
    pub reduced: Option<ReducedRows>,
    /// The nodes that have shared its matmuls.
    pub helpers: BTreeSet<NodeId>,
    /// The nodes that have computed experts for its stages.
    pub expert_hosts: BTreeSet<NodeId>,
    /// Which prompt rows the first local session fused and pruned. Later sessions are opened with the same choice.
    pub treatment: Option<PromptTreatment>,
    pub drafts: DraftCounts,
    pub stopwatch: Stopwatch,
    /// Its part of the request's record.
    pub trace: Trace,
}

/// Why a completion ends early.
#[derive(Debug)]
pub(super) enum End {
    /// The receiver was dropped.
    Cancelled,
    /// An open-ended reply has filled a shrunken KV pool. Its last event has been sent.
    PoolFull,
    Failed(ServiceError),
}

impl From<ServiceError> for End {
    fn from(error: ServiceError) -> Self {
        Self::Failed(error)
    }
}

impl From<SequenceError> for End {
    fn from(error: SequenceError) -> Self {
        Self::Failed(internal(&error))
    }
}

/// Forwards the events of a resubmitted completion to the original client.
async fn relay(again: Submission, events: &mpsc::Sender<Event>) {
    let mut answer = match again.await {
        Ok(mut answers) => answers.remove(0),
        Err(error) => return drop(events.send(Event::Failed(error.into())).await),
    };
    while let Some(event) = answer.events.recv().await {
        let _ = events.send(event).await;
    }
}

impl Completion {
    pub async fn run(mut self, queue: &Queue, admitted: OwnedSemaphorePermit, sequence: Sequence, guide: Guide) {
        let stopping = self.node.lifecycle.stopping().clone();
        let events = self.events.clone();
        let work = self.node.view.offer().work().clone();
        let progress = self.prefill.clone().publish(work, self.meta.id, self.prompt.clone());
        let ended = tokio::select! {
            never = progress => match never {},
            ended = self.generate(queue, admitted, sequence, guide) => ended,
            () = events.closed() => Err(End::Cancelled),
            () = stopping.cancelled() => Err(ServiceError::NotReady("this node is stopping; ask another one".into()).into()),
        };
        self.prompt.set_progress(None);
        // Stages record their own routing statistics.
        if let Some(model) = self.node.loaded.whole() {
            routing::record_request(&self.node.view, &self.node.traffic, &model.engine);
        }
        self.holds = None;
        if matches!(ended, Err(End::Failed(_)))
            && let Some(again) = self.resubmit.take().and_then(|(resubmit, index)| resubmit(index))
        {
            info!("the model was replaced; continuing on its new version");
            // Release the old version's adapter, whose blobs and memory are about to be freed.
            drop(self);
            return tokio::select! {
                () = relay(again, &events) => {}
                () = events.closed() => {}
            };
        }
        match ended {
            Ok(()) | Err(End::Cancelled) => {}
            Err(End::PoolFull) => info!("the reply has filled the KV cache, which shrank while it ran"),
            Err(End::Failed(error)) => {
                let error = self.images.explain(error);
                warn!(%error, "failed");
                self.node.metrics.requests_failed.inc();
                let _ = events.send(Event::Failed(error)).await;
            }
        }
    }

    async fn generate(
        &mut self,
        queue: &Queue,
        admitted: OwnedSemaphorePermit,
        mut sequence: Sequence,
        mut guide: Guide,
    ) -> Result<(), End> {
        // One prompt is scored at a time. This permit comes first, so that a waiting request holds no slot.
        let scoring = match self.scores {
            Some(_) => Some(queue.scoring.acquire().await.map_err(|_| End::Cancelled)?),
            None => None,
        };
        let mut slot = self.enter(queue, admitted, &sequence).await?;
        if let Some(top) = self.scores {
            self.score_prompt(&mut slot.backend, &mut sequence, top).await?;
        }
        drop(scoring);
        if self.warms_cache {
            // Prefill the prompt. `None` means that the backend is gone, so try again on a new one.
            while self.ask(&mut slot.backend, sequence.next_input(), Query::Nothing).await?.is_none() {
                slot.backend = self.open(&sequence).await?;
                sequence.forget_cache();
            }
        }
        if self.prompt_alone {
            return self.finish(FinishReason::Length, sequence.usage()).await;
        }
        // Sample one unconstrained token, which chooses between a tool call and a text reply. The loop repeats only if
        // the backend is gone before it answers.
        while guide.has_branches() {
            match self.ask(&mut slot.backend, sequence.next_input(), sequence.query(None)).await? {
                Some(Answer::Token(choice)) => guide.choose_branch(choice.token),
                Some(_) => return Err(internal(&"the last stage returned no token").into()),
                None => {}
            }
            // Reopen the backend, so that the first token is sampled again under the chosen branch's token mask. The
            // prefix cache avoids recomputing most of the prompt.
            self.has_probed = !guide.has_branches();
            slot.backend = self.open(&sequence).await?;
            sequence.forget_cache();
        }
        // The gate is fitted on the base model, from tokens alone.
        let feeds_gate = self.adapter.is_none() && self.images.layout.spans().is_empty();
        let gate = feeds_gate.then(|| self.node.gate.clone());
        let speculation = self.speculation();
        let mut driver = NodeDriver::new(self, queue, slot);
        let (sequence, reason) = generate_speculating(&mut driver, sequence, guide, None, speculation).await?;
        if let Some(gate) = gate {
            gate.record(sequence.tokens());
        }
        driver.finish(reason, sequence.usage()).await
    }

    /// Sends the finish reason and the usage record.
    pub async fn finish(&self, reason: FinishReason, counted: sequence::Usage) -> Result<(), End> {
        let sequence::Usage { prompt_tokens, completion_tokens } = counted;
        self.node.view.offer().note_request(prompt_tokens, completion_tokens);
        let (epoch, decoded) = self.stopwatch.read();
        self.node.view.offer().note_decoded(epoch, decoded);
        self.trace.add_rows(self.usage.rows_local, self.usage.rows_remote);
        let route = self.finish_route();
        let usage = Usage { prompt_tokens, completion_tokens, route: Some(Box::new(route)), ..self.usage.clone() };
        self.events.send(Event::Finished { reason, usage }).await.map_err(|_| End::Cancelled)
    }

    /// The stages in use, by name.
    pub fn route(&self) -> Vec<RouteStage> {
        let labels = self.node.view.mesh().labels();
        self.hops.iter().map(|(slot, layers)| route_stage(&labels, *slot, layers)).collect()
    }

    /// Ends the completion's timeline, and tells where and how it ran.
    fn finish_route(&self) -> RouteUsage {
        let (times, mut earlier_routes) = self.trace.finish();
        earlier_routes.pop();
        let labels = self.node.view.mesh().labels();
        let nodes: Vec<_> = self.hops.iter().map(|(slot, _)| slot.node).collect();
        let if_any = |tokens: usize| (tokens > 0).then_some(tokens as u64);
        RouteUsage {
            request_id: Some(self.trace.id()),
            times: Some(times),
            route: self.route(),
            earlier_routes,
            failovers: self.failovers,
            drafted_tokens: self.drafts.drafted as u64,
            accepted_tokens: self.drafts.accepted as u64,
            rows_fused: self.reduced.map(|rows| rows.fused),
            rows_pruned: self.reduced.map(|rows| rows.pruned),
            adapter: self.adapter.as_ref().map(|adapter| adapter.usage.clone()),
            busy_nodes: self.node.view.busy_nodes(&nodes),
            expert_hosts: self.expert_hosts.iter().map(|&node| labels.of(node)).collect(),
            helpers: self.helpers.iter().map(|&node| labels.of(node)).collect(),
            cached_tokens_disk: if_any(self.lookup.disk_tokens),
            cached_tokens_earlier_plan: if_any(self.lookup.earlier_tokens),
        }
    }

    /// Records the precisions, kernel classes and expert hosts of a local advance.
    pub fn count_local(&mut self, model: &LoadedModel, advanced: &Advanced) {
        self.expert_hosts.extend(advanced.expert_hosts.iter().copied().map(NodeId));
        let local: BTreeSet<_> = advanced.precisions.iter().map(|&p| to_store_precision(p)).collect();
        // The trunk may have been replaced since the session was opened.
        let trunk = self.node.loaded.whole().map_or(model.trunk, |now| now.trunk.min(model.trunk));
        usage::add_local_classes(&mut self.usage, advanced, &local, trunk, |precisions| model.class(precisions));
    }

    /// Records the gate and the rounding of a local advance that started at `began`. Both need experts on other nodes.
    pub fn count_lossy_calls(&mut self, advanced: &Advanced, began: Instant) {
        self.usage.gate_biased |= self.gate.is_some() && self.adapter.is_none();
        self.count_gate();
        if advanced.pairs_elsewhere > 0 {
            self.count_rounding(self.node.loaded.rounded_calls().since(began));
        }
    }

    /// `--gate-bias` changes no choice while this node has every expert of its layers.
    fn count_gate(&mut self) {
        if self.node.gate_biased && !self.usage.gate_biased {
            let loads = self.node.view.offer().stage_loads();
            self.usage.gate_biased = loads.is_empty() || loads.iter().any(|load| load.calls_peers);
        }
    }

    fn count_rounding(&mut self, precision: WirePrecision) {
        let coarsest = coarser(self.usage.quality.coarsest(), precision);
        self.usage.quality = match self.node.quality {
            WireMode::Auto(_) if coarsest != WirePrecision::Exact => WireMode::Auto(coarsest),
            _ => WireMode::Fixed(coarsest),
        };
    }

    /// Counts the rows that fusion and pruning removed from the expert calls of a local advance.
    pub fn count_reduced(&mut self, rows: Option<ReducedRows>) {
        let Some(rows) = rows else { return };
        *self.reduced.get_or_insert_default() += rows;
        self.node.metrics.rows_fused.inc_by(rows.fused);
        self.node.metrics.rows_pruned.inc_by(rows.pruned);
    }

    /// Records the precisions, kernel classes and route of a staged advance.
    pub fn count_staged(&mut self, reply: &StageReply) {
        if self.own_class.is_none() {
            self.own_class = self.node.loaded.model().map(|model| model.class(&[Precision::Exact].into()));
        }
        usage::add_classes(&mut self.usage, reply.classes.iter().cloned(), self.own_class.as_deref());
        self.count_rounding(reply.rounded);
        self.helpers.extend(&reply.helpers);
        self.expert_hosts.extend(&reply.expert_hosts);
        if self.node.gate_biased && reply.route.hops.iter().any(|hop| hop.slot.node == self.node.view.node()) {
            self.count_gate();
        }
        self.hops = reply.route.hops.iter().map(|hop| (hop.slot, hop.layers.clone())).collect();
        if self.uncounted.is_some() {
            self.lookup = Lookup {
                disk_tokens: reply.reuse.disk_tokens as usize,
                earlier_tokens: reply.reuse.earlier_tokens as usize,
                obstacle: Obstacle::from_code(reply.reuse.miss),
            };
        }
    }

    /// Records the prompt's cache hits, after its first advance.
    fn count_hits(&mut self) {
        let Some((log, prompt)) = self.uncounted.take() else { return };
        let found = self.prefill.local_lookup().unwrap_or(self.lookup);
        let cached_tokens = self.usage.cached_tokens;
        self.trace.add_cached_tokens(cached_tokens);
        // `found` has the maximum over the stages, whereas `cached_tokens` counts only what every stage had.
        let disk_tokens = found.disk_tokens.min(cached_tokens);
        let earlier_tokens = found.earlier_tokens.min(cached_tokens);
        self.lookup = Lookup { disk_tokens, earlier_tokens, ..found };
        let hops = self.hops.clone();
        let precisions = self.usage.precisions.clone();
        let prefilled = Prefilled { prompt, cached_tokens, lookup: self.lookup, hops, precisions };
        log.lock().record(prefilled, &self.node.metrics.prompts, now_ms());
    }

    pub fn count_rows(&mut self, cached_tokens: usize, local: u64, remote: u64) {
        // Count only prefix cache hits on the prompt, not those of a resumed completion on its generated tokens.
        if !self.has_emitted && !self.has_probed {
            self.usage.cached_tokens = (self.usage.cached_tokens + cached_tokens).min(self.prompt.tokens());
            self.prompt.set_cached_tokens(self.usage.cached_tokens);
            self.count_hits();
        }
        self.usage.rows_local += local;
        self.usage.rows_remote += remote;
        self.node.metrics.rows_local.inc_by(local);
        self.node.metrics.rows_remote.inc_by(remote);
    }
}
