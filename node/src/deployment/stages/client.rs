//! The handle by which a generation runs its tokens on stages.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use coel_model::nn::batch::Want;
use coel_model::text::query::{Answer, Query};
use coel_pipeline::{Advance, Reply, RequestId, Route};
use coel_store::{BlobId, ModelId};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::topology::model_tag;
use super::{StageFailure, Stages};
use crate::base::ids;
use crate::deployment::experts::class;

/// A decode step is late after this time plus twice the request's slowest step. Its nodes are then probed, because QUIC does not
/// report a process that has died.
const LATE_AFTER: Duration = Duration::from_millis(150);

/// One request on the mesh's stages. Dropping it closes its sessions.
pub(crate) struct StageClient {
    stages: Stages,
    id: RequestId,
    model: ModelId,
    /// The route that was chosen, or that answered last.
    pub route: Option<Arc<Route>>,
    /// Cancelled when the request would end much sooner if it were opened again.
    pub outdone: CancellationToken,
    slowest_step: Option<Duration>,
}

/// The result of an advance, and what it took on all stages.
#[derive(Debug)]
pub(crate) struct StageReply {
    pub answer: Answer,
    /// Tokens that every stage had in its prefix cache. Replays never count.
    pub cached_tokens: usize,
    /// (row, expert) pairs that this node's stages computed themselves.
    pub pairs_local: u64,
    pub pairs_remote: u64,
    /// The kernel classes that took part, with their precisions: those of trunks and of experts.
    pub classes: Vec<String>,
    pub route: Arc<Route>,
    /// Of the whole request so far.
    pub failovers: u32,
}

impl Stages {
    /// Begins a request of at most `capacity` tokens, with one version of an adapter or none, on the best route for `tokens`.
    /// If there is none, its first advance waits for one.
    pub fn open(&self, model: ModelId, tokens: &[u32], capacity: usize, adapter: Option<BlobId>) -> StageClient {
        // The start time is the request's priority. Clocks that differ a little only change who is preempted.
        let started_ns = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() % (1 << 63);
        let nonce = started_ns << 64 | u128::from(rand::random::<u64>());
        let id = self.switchboard().open(nonce, model_tag(model), adapter.map(|version| version.0), capacity);
        self.refresh();
        let outdone = CancellationToken::new();
        let route = self.switchboard().place(id, tokens, outdone.clone()).map(Arc::new);
        StageClient { stages: self.clone(), id, model, route, outdone, slowest_step: None }
    }
}

impl StageClient {
    /// A local session has computed `tokens` in place of the route, from `position` on.
    pub fn note_computed(&self, position: usize, tokens: &[u32]) {
        self.stages.switchboard().note_computed(self.id, position, tokens);
    }

    fn probe_route(&self) {
        let view = &self.stages.0.node.view;
        let (state, hops) = (view.mesh(), self.route.iter().flat_map(|route| &route.hops));
        let members =
            hops.filter(|hop| hop.slot.node != view.node()).filter_map(|hop| state.members.get(&hop.slot.node));
        members.filter_map(|member| ids::peer_id(&member.peer)).for_each(|peer| view.gossip().doubt(peer));
    }

    async fn await_step<T>(&mut self, mut step: impl Future<Output = T> + Unpin) -> T {
        let began = Instant::now();
        let result = match self.slowest_step {
            None => step.await,
            Some(slowest) => match timeout(LATE_AFTER + 2 * slowest, &mut step).await {
                Ok(result) => result,
                Err(_) => {
                    self.probe_route();
                    step.await
                }
            },
        };
        self.slowest_step = self.slowest_step.max(Some(began.elapsed()));
        result
    }

    /// Computes `tokens` from `position` on and answers `query` about the result. It fails over and waits for re-placement by
    /// itself. The future may be dropped.
    pub async fn advance(
        &mut self,
        position: usize,
        tokens: &[u32],
        query: &Query,
    ) -> Result<StageReply, StageFailure> {
        let mut advance = Advance::new(position, tokens, query.encode());
        if query.want() == Want::All {
            advance.rows_wanted = tokens.len();
        }
        let finished = self.stages.switchboard().advance(self.id, advance);
        let reply = if tokens.len() == 1 { self.await_step(finished).await } else { finished.await };
        let reply = reply.map_err(|_| StageFailure::Internal("this node is stopping".into()))??;
        let Reply { answer, tally, cached_tokens, route, failovers, .. } = reply;
        self.route = Some(route.clone());
        let meta = self.stages.0.node.view.model_meta(self.model).ok_or(StageFailure::ModelChanged)?;
        let answer = Answer::decode(&answer)
            .and_then(|answer| query.check_answer(&answer, meta.config.vocab_size).map(|()| answer))
            .map_err(|error| StageFailure::Internal(format!("the last stage sent an invalid answer: {error}")))?;
        let (pairs_local, pairs_remote) = (tally.pairs_local, tally.pairs_remote);
        let classes = tally.classes.into_iter().filter(|name| class::check(name)).collect();
        Ok(StageReply { answer, cached_tokens, pairs_local, pairs_remote, classes, route, failovers })
    }
}

impl Drop for StageClient {
    fn drop(&mut self) {
        self.stages.switchboard().close(self.id);
    }
}
