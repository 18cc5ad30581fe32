//! The handle by which a generation runs its tokens on stages.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use coel_base::requests::Trace;
use coel_calls::class;
use coel_common::rounding::WirePrecision;
use coel_model::serve::prompt_watch::PromptWatch;
use coel_model::text::query::{Answer, Query};
use coel_pipeline::{Advance, Reply, RequestId, Reuse, Route};
use coel_store::{ModelId, NodeId, Slot};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::prefixes::{Located, Prompt};
use super::topology::model_tag;
use super::{StageFailure, Stages, images};
use crate::util::ids;

/// A decode step counts as late after this time plus twice the request's slowest step so far. The route's nodes are
/// then probed, because QUIC does not report that a peer's process has died.
const LATE_AFTER: Duration = Duration::from_millis(150);

/// One request on the mesh's stages. Dropping it closes its sessions.
pub(crate) struct StageClient {
    stages: Stages,
    id: RequestId,
    model: ModelId,
    /// The route that sent the latest reply. Until the first reply, it is the initially chosen route.
    pub route: Option<Arc<Route>>,
    /// Cancelled when a much faster route is available, so that the request should be reopened.
    pub outdone: CancellationToken,
    slowest_step: Option<Duration>,
    /// The advances in flight, oldest first.
    unanswered: VecDeque<Sent>,
}

/// The inputs to a new request's route choice, apart from its prompt.
#[derive(Clone, Copy)]
pub(crate) struct RouteHints<'a> {
    /// The stages that have cached a prefix of the prompt.
    pub located: Option<&'a Located>,
    /// The router picks these stages if they are idle, even if it predicts others to be faster.
    pub preferred: &'a [Slot],
    /// The number of times that the completion has already moved to a faster route.
    pub moves: u32,
}

/// An advance whose result has not been read.
struct Sent {
    /// The position after its last token.
    end: usize,
    query: Query,
    /// Whether it is a decode step, with or without drafts.
    is_step: bool,
    result: oneshot::Receiver<Result<Reply, StageFailure>>,
}

/// The result of an advance, with statistics from all stages.
#[derive(Debug)]
pub(crate) struct StageReply {
    pub answer: Answer,
    /// The number of tokens that every stage had in its prefix cache. Tokens that are replayed after a failure never
    /// count.
    pub cached_tokens: usize,
    pub reuse: Reuse,
    /// (row, expert) pairs that this node's stages computed themselves.
    pub pairs_local: u64,
    pub pairs_remote: u64,
    /// The kernel classes that took part, with their precisions: those of trunks and of experts.
    pub classes: Vec<String>,
    /// The coarsest precision to which rows were rounded.
    pub rounded: WirePrecision,
    /// The nodes that have shared a stage's matmuls.
    pub helpers: Vec<NodeId>,
    /// The nodes that have computed experts for a stage.
    pub expert_hosts: BTreeSet<NodeId>,
    pub route: Arc<Route>,
    /// The request's failovers so far.
    pub failovers: u32,
    /// This and the following fields describe the last chunk, as in [`coel_pipeline::Profile`].
    pub compute: Duration,
    pub slowest: Duration,
    pub load: usize,
    pub is_batch_invariant: bool,
    pub has_mtp: bool,
}

impl Stages {
    /// Opens a request of at most `capacity` tokens on the best route for `prompt`. If there is no route, its first
    /// advance waits for one. With `may_store`, the stages may cache the prompt on disk.
    pub fn open(
        &self,
        model: ModelId,
        prompt: Prompt<'_>,
        capacity: usize,
        may_store: bool,
        hints: RouteHints<'_>,
        trace: &Trace,
    ) -> StageClient {
        // The start time is the request's priority. A small clock skew only changes which request is preempted.
        let started_ns = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() % (1 << 63);
        let nonce = started_ns << 64 | u128::from(rand::random::<u32>()) << 32 | u128::from(trace.short_id());
        let id = self.switchboard().open(nonce, model_tag(model), prompt.adapter, capacity);
        self.switchboard().set_trace(id, trace.clone());
        self.switchboard().set_images(id, images::describe(prompt.images));
        self.switchboard().set_owner(id, prompt.owner);
        let node = &self.0.node;
        self.switchboard().set_quality(id, node.view.resolve_wire(node.loaded.wire()));
        if !may_store {
            self.switchboard().keep_off_disk(id);
        }
        if let Some(held) = hints.located.map(Located::held) {
            self.switchboard().note_held(id, held, hints.preferred);
        }
        self.refresh();
        let outdone = CancellationToken::new();
        let route = self.switchboard().place(id, prompt.tokens, hints.moves, outdone.clone()).map(Arc::new);
        StageClient { stages: self.clone(), id, model, route, outdone, slowest_step: None, unanswered: VecDeque::new() }
    }
}

impl StageClient {
    /// Lets the stages shrink their KV pools below the request's capacity.
    pub fn set_open_ended(&self) {
        self.stages.switchboard().set_open_ended(self.id);
    }

    /// Tells the router how far the local session with this `watch` has got, for as long as the request is open.
    pub fn follow_session(&self, watch: PromptWatch) {
        self.stages.switchboard().follow_session(self.id, watch);
    }

    /// Records that a local session, instead of the route, has computed `tokens` from `position` on.
    pub fn note_computed(&self, position: usize, tokens: &[u32]) {
        self.stages.switchboard().note_computed(self.id, position, tokens);
    }

    /// Returns a function that reports how many positions every stage has computed or found in its cache.
    pub fn position_probe(&self) -> Box<dyn Fn() -> Option<usize> + Send + Sync> {
        let stages = self.stages.clone();
        let id = self.id;
        Box::new(move || stages.switchboard().position(id))
    }

    fn probe_route(&self) {
        let view = &self.stages.0.node.view;
        let state = view.mesh();
        let hops = self.route.iter().flat_map(|route| &route.hops);
        let members =
            hops.filter(|hop| hop.slot.node != view.node()).filter_map(|hop| state.members.get(&hop.slot.node));
        members.filter_map(|member| ids::peer_id(&member.peer)).for_each(|peer| view.gossip().doubt(peer));
    }

    /// Starts to compute `tokens` from `position` on. With speculation, only the sequence's first `verified` tokens are
    /// final. A draft window that starts where the advances in flight end is queued behind them. Any other advance
    /// cancels those in flight.
    pub fn send(&mut self, position: usize, tokens: &[u32], verified: Option<usize>, query: Query) {
        let queues_behind = verified.is_some() && self.unanswered.back().is_none_or(|last| last.end == position);
        if !queues_behind {
            self.unanswered.clear();
        }
        let mut advance = Advance::new(position, tokens, query.encode());
        let end = position + tokens.len();
        advance.rows_wanted = query.rows();
        advance.verified = verified;
        let has_drafts = verified.is_some_and(|verified| verified < end);
        let is_step = tokens.len() == 1 || has_drafts;
        let result = self.stages.switchboard().advance(self.id, advance);
        self.unanswered.push_back(Sent { end, query, is_step, result });
    }

    /// Tells the stages, at the end of a completion, that its first `rows` positions are final and may be cached.
    pub fn confirm(&self, rows: usize) {
        self.stages.switchboard().confirm(self.id, rows);
    }

    /// Waits for the oldest advance. If it is a late decode step, probes the route once and keeps waiting.
    async fn oldest_result(&mut self) -> Result<(Query, Reply), StageFailure> {
        let internal = |why: &str| StageFailure::Internal(why.into());
        let oldest = self.unanswered.front_mut().ok_or_else(|| internal("nothing was sent to the stages"))?;
        let began = Instant::now();
        let result = match self.slowest_step.filter(|_| oldest.is_step) {
            None => (&mut oldest.result).await,
            Some(slowest) => match timeout(LATE_AFTER + 2 * slowest, &mut oldest.result).await {
                Ok(result) => result,
                Err(_) => {
                    self.probe_route();
                    (&mut self.unanswered[0].result).await
                }
            },
        };
        let Sent { query, is_step, .. } = self.unanswered.pop_front().expect("it was just awaited");
        if is_step {
            self.slowest_step = self.slowest_step.max(Some(began.elapsed()));
        }
        let Ok(reply) = result else { return Err(internal("this node is stopping")) };
        Ok((query, reply?))
    }

    /// The answer to the oldest unanswered advance. Handles failover, and waits for a new placement if necessary.
    /// Cancel-safe.
    pub async fn receive(&mut self) -> Result<StageReply, StageFailure> {
        let (query, reply) = self.oldest_result().await?;
        let Reply { answer, tally, cached_tokens, route, failovers, .. } = reply;
        self.route = Some(route.clone());
        let meta = self.stages.0.node.view.model_meta(self.model).ok_or(StageFailure::ModelChanged)?;
        let answer = Answer::decode(&answer)
            .and_then(|answer| query.check_answer(&answer, meta.spec().vocab_size()).map(|()| answer))
            .map_err(|error| StageFailure::Internal(format!("the last stage sent an invalid answer: {error}")))?;
        Ok(StageReply {
            answer,
            cached_tokens,
            reuse: tally.reuse,
            pairs_local: tally.pairs_local,
            pairs_remote: tally.pairs_remote,
            classes: tally.classes.into_iter().filter(|name| class::check(name)).collect(),
            rounded: tally.rounded,
            helpers: tally.helpers,
            expert_hosts: tally.expert_hosts,
            route,
            failovers,
            compute: tally.profile.compute,
            slowest: tally.profile.slowest,
            load: tally.profile.load as usize,
            is_batch_invariant: !tally.profile.refuses_drafts,
            has_mtp: tally.profile.proposes,
        })
    }
}

impl Drop for StageClient {
    fn drop(&mut self) {
        self.stages.switchboard().close(self.id);
    }
}
