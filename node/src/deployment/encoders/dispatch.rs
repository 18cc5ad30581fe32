//! Carries out a request's [`Schedule`]: sends its jobs to this node and its peers, and collects the results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coel_api::service::ServiceError;
use coel_os::sync::lock;
use coel_placement::encoders::memory::{kept_bytes_max, sufficient_budget};
use coel_placement::encoders::pace::Lane;
use coel_placement::encoders::schedule::{Attempt, Schedule};
use coel_store::{NodeId, Rounded};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio_util::sync::CancellationToken;

use super::Encoders;
use super::job::{Fault, Job, Registered};
use super::queue::JobQueue;
use super::wire::{Call, PROTOCOL, read_reply};
use crate::util::ids;

/// This node's concurrent calls to one lane of one host. The limit leaves streams to the other lanes.
const CALLS_MAX: usize = 4;
/// A backstop, since a call may include a download. The failure detector ends calls to a dead or sleeping host.
const CALL_TIMEOUT: Duration = Duration::from_secs(3600);

impl Encoders {
    /// The results of `jobs`, in their order. Dropping the future cancels them.
    pub(super) async fn dispatch(
        &self,
        encoder: &Registered,
        lane: Lane,
        jobs: Vec<Job>,
    ) -> Result<Vec<Vec<f32>>, ServiceError> {
        let mut nodes = self.0.view.encoder_nodes(encoder.model);
        for it in &mut nodes {
            // Every unfinished call holds a reference to the queue, and the map holds one more.
            it.calls = lock(&self.0.calls).get(&(it.node, lane)).map_or(0, |calls| Arc::strong_count(calls) - 1);
        }
        let mut schedule = Schedule::new(lane, nodes, jobs.len());
        let mut results = vec![Vec::new(); jobs.len()];
        let jobs: Vec<_> = jobs.into_iter().map(|job| (Arc::new(job), CancellationToken::new())).collect();
        let mut calls = FuturesUnordered::new();
        let mut faults = BTreeMap::new();
        while !schedule.is_finished() {
            while let Some((attempt, chunk)) = schedule.next_call() {
                let (job, done) = &jobs[chunk];
                let call = done.run_until_cancelled(self.call(encoder, attempt, lane, job.clone()));
                calls.push(async move { (attempt, chunk, call.await) });
            }
            let Some((attempt, chunk, result)) = calls.next().await else { return Err(self.refusal(encoder, &faults)) };
            match result {
                // Another call has finished this job first, which cancelled this one.
                None => {}
                Some(Ok(floats)) => {
                    results[chunk] = floats;
                    let (_, done) = &jobs[chunk];
                    done.cancel();
                    schedule.done(chunk);
                }
                Some(Err(Fault::Invalid(message))) => return Err(ServiceError::Invalid { param: None, message }),
                Some(Err(fault)) => {
                    schedule.failed(attempt, matches!(fault, Fault::Memory { .. }));
                    faults.insert(attempt.node, fault);
                }
            }
        }
        Ok(results)
    }

    pub(super) async fn call(
        &self,
        encoder: &Registered,
        Attempt { node, displaces }: Attempt,
        lane: Lane,
        job: Arc<Job>,
    ) -> Result<Vec<f32>, Fault> {
        let view = &self.0.view;
        let call = Call { model: encoder.model, version: encoder.version, displaces, job };
        // A local call waits for no turn, but holds the queue too, so that `dispatch` counts it.
        let turns = lock(&self.0.calls).entry((node, lane)).or_insert_with(|| JobQueue::new(CALLS_MAX).into()).clone();
        if node == view.node() {
            return self.host(call).await;
        }
        let _turn = turns.enter(call.job.cost()).await;
        let peer = view.mesh().members.get(&node).and_then(|member| ids::peer_id(&member.peer));
        let peer = peer.ok_or_else(|| Fault::Unavailable("it has left the mesh".into()))?;
        let reply = view.gossip().request(peer, PROTOCOL, call.to_frame(), CALL_TIMEOUT).await;
        read_reply(&reply.map_err(|error| Fault::Unavailable(error.to_string()))?, encoder.result_len(&call.job))
    }

    /// The sum of [`kept_bytes_max`] over the loaded chat models, with the settings of `node`.
    fn kept_by_chat_models(&self, node: NodeId) -> u64 {
        let view = &self.0.view;
        let state = view.mesh();
        let peers = view.peers();
        let peer = state.members.get(&node).and_then(|member| peers.get(&ids::peer_id(&member.peer)?));
        let loaded = state.chat_models().filter(|model| state.resident(*model).is_some());
        let each = loaded.filter_map(|model| view.model_meta(model)).map(|meta| {
            let offer = view.offer_for(Some(meta.id), node, peer).unwrap_or_default();
            let floor = state.deployment(meta.id).context_floor as usize;
            // An offer comes from a peer, so its size is bounded before it is multiplied.
            let offered = offer.kv_tokens.min(u32::MAX.into()) as usize;
            kept_bytes_max(&meta.sizes, floor.max(offered), offer.kv.unwrap_or_default())
        });
        each.sum()
    }

    /// The error of a request that no node could run.
    fn refusal(&self, encoder: &Registered, faults: &BTreeMap<NodeId, Fault>) -> ServiceError {
        let labels = self.0.view.mesh().labels();
        let down = self.0.view.down();
        let cause = |(&node, fault): (&NodeId, &Fault)| match fault {
            Fault::Invalid(why) | Fault::Unavailable(why) => format!("{}: {why}", labels.of(node)),
            Fault::Memory { needed_bytes, room_bytes, unplanned_bytes } => {
                let needed = Rounded::Up(*needed_bytes);
                let room = Rounded::Down(*room_bytes);
                let enough = sufficient_budget(*needed_bytes, self.kept_by_chat_models(node));
                let enough = Rounded::Up(enough.saturating_add(*unplanned_bytes));
                let name = labels.of(node);
                format!(
                    "it needs {needed} of memory, and {name} has {room} beside its chat models \
                     ({enough} in all is enough)"
                )
            }
        };
        let absent = down.iter().filter(|node| !faults.contains_key(node));
        let mut causes: Vec<String> = faults.iter().map(cause).collect();
        causes.extend(absent.map(|node| format!("{} is down", labels.of(*node))));
        let causes = if causes.is_empty() { "no member has offered any memory".to_owned() } else { causes.join("; ") };
        let message = format!("no node can run {}: {causes}", encoder.label());
        let all_lack_memory = !faults.is_empty() && faults.values().all(|it| matches!(it, Fault::Memory { .. }));
        if down.is_empty() && all_lack_memory {
            let message = format!("{message}. Raise --memory, set a smaller --kv-tokens, or add a node");
            return ServiceError::Invalid { param: Some("model"), message };
        }
        ServiceError::NotReady(message)
    }
}
