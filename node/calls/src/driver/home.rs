//! The home's driver for expert calls.
//!
//! Each request of an engine runs as one task that does the I/O for a [`LayerCall`], which makes all decisions. The
//! task reports one outcome for each attempt, unless the call ends first.
//!
//! The task of a short call runs on the engine's compute thread and uses direct sockets, so it wakes no other thread.
//! Longer calls run on the mesh's runtime, where their frames are encoded and sent while the engine computes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_base::metrics::Metrics;
use coel_common::codec::RowFormat;
use coel_common::rounding::{WireMode, WirePrecision};
use coel_gossip::{DirectPool, Frame, Handle, PeerId, RequestError};
use coel_model::lossy::Reduction;
use coel_model::nn::adapter::RowAdapter;
use coel_model::nn::expert_call::ExpertCall;
use coel_model::offload::OffloadError;
use coel_model::serve::engine::Engine;
use coel_model::serve::error::EngineError;
use coel_model::serve::expert_source::{ExpertRequest, SourceError};
use coel_model::serve::tasks::ComputeTasks;
use coel_os::sync::lock;
use coel_placement::WayReport;
use coel_placement::budget::ModelSizes;
use coel_placement::budget::inputs::Int8Inputs;
use coel_store::{ExpertId, ModelId, ModelSnapshot, NodeId, NodeLabels};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tracing::{debug, warn};

use super::watch::{LiveHosts, ReplicaWatch};
use crate::call::{AttemptId, CallEffect, CallError, CallInput, HostFailure, LayerCall, LocalError};
use crate::disks::Paging;
use crate::dispatch::LayerReplicas;
use crate::hosts::{CallTotals, HostTable};
use crate::wire::{CallRequests, PROTOCOL};

/// Users' log filters name this target.
const LOG: &str = "coel_node::deployment::experts::caller";
/// The most values in the rows of a short call. Its frames then fit a socket's buffers, so they travel while the
/// compute thread is busy.
const SHORT_CALL_VALUES_MAX: usize = 16 << 10;

/// The node's state and settings when a call begins.
pub struct CallSetup {
    pub model: ModelId,
    pub sizes: Arc<ModelSizes>,
    /// The engine that has the call's layer.
    pub engine: Engine,
    pub wire: WireMode,
    /// The fusion and pruning settings, as `[on any link, on a slow link]`.
    pub reductions: [Reduction; 2],
    pub mesh: ReplicaWatch,
    /// Keeps the model, and with it the feeds of `mesh`, alive until the call ends.
    pub guard: Box<dyn Send>,
}

/// The node on which a home runs.
pub trait HomeNode: Send + Sync {
    /// Prepares a call to these experts. `None` during shutdown or a change of layers.
    fn begin(&self, layer: u16, experts: Vec<u16>) -> Option<CallSetup>;

    /// Notes that a call chooses its hosts from this state and these live nodes.
    fn observe(&self, state: &ModelSnapshot, live: Vec<NodeId>);

    /// Notes that a call has rounded its rows to `precision`.
    fn note_rounded(&self, precision: WirePrecision);

    /// The names of nodes in error messages.
    fn labels(&self) -> NodeLabels;

    /// Whether experts are briefly unplaced, so that missing ones are worth waiting for.
    fn is_replanning(&self) -> bool;
}

/// Sends expert calls, and keeps statistics on their hosts. Clones share the statistics.
#[derive(Clone)]
pub struct Home {
    /// Mutex poisoning is ignored, because the table holds only independent estimates and a panic in one call must not
    /// fail all others.
    hosts: Arc<Mutex<HostTable>>,
    gossip: Handle,
    metrics: Arc<Metrics>,
    runtime: tokio::runtime::Handle,
    /// Set if all requests come from one engine.
    compute_thread: Option<Arc<ComputeThread>>,
}

/// Where an engine's short calls run.
struct ComputeThread {
    tasks: ComputeTasks,
    sockets: DirectPool,
}

impl Home {
    /// Creates a home whose calls run on the current tokio runtime.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn new(gossip: Handle, metrics: Arc<Metrics>) -> Self {
        // Lets a test keep this machine's real load out of the choice of hosts.
        let are_equal = std::env::var_os("COEL_TEST_EQUAL_HOSTS").is_some();
        let hosts = if are_equal { HostTable::ignoring_timings() } else { HostTable::default() };
        let runtime = tokio::runtime::Handle::current();
        Self { hosts: Arc::new(Mutex::new(hosts)), gossip, metrics, runtime, compute_thread: None }
    }

    /// A home for the requests of one engine, which shares this one's statistics.
    #[must_use]
    pub fn for_engine(&self, engine: &Engine) -> Self {
        let sockets = DirectPool::new(self.gossip.clone(), PROTOCOL);
        let compute_thread = ComputeThread { tasks: engine.tasks().clone(), sockets };
        Self { compute_thread: Some(Arc::new(compute_thread)), ..self.clone() }
    }

    /// Starts the call for an engine's `request`.
    pub fn ask(&self, node: Arc<dyn HomeNode>, request: ExpertRequest) {
        let home = self.clone();
        let is_short = request.call.rows.len() <= SHORT_CALL_VALUES_MAX;
        match self.compute_thread.as_ref().filter(|thread| is_short && thread.tasks.is_open()) {
            Some(thread) => thread.tasks.start(Box::pin(async move { drive(&home, &*node, request).await })),
            None => {
                let home = Self { compute_thread: None, ..home };
                self.runtime.spawn(async move { drive(&home, &*node, request).await });
            }
        }
    }

    /// Records the gossiped free compute (0 to 255) of some hosts.
    pub fn note_compute(&self, gossiped: impl IntoIterator<Item = (NodeId, u8)>) {
        let mut hosts = lock(&self.hosts);
        for (node, compute) in gossiped {
            hosts.gossiped(node, compute);
        }
    }

    pub fn set_paging(&self, paging: Paging) {
        lock(&self.hosts).paging = paging;
    }

    /// The latency of one row, in seconds, for each expert that `mesh` watches. `None` while one has no live host.
    pub fn expert_costs(&self, mut mesh: ReplicaWatch) -> Option<Vec<f32>> {
        let replicas = mesh.replicas();
        self.note_compute(mesh.compute().iter().copied());
        let hosts = lock(&self.hosts);
        let cost =
            |node| if node == replicas.home { Duration::ZERO } else { hosts.cost(node, replicas.round_trip(node)) };
        let lowest_cost = |&expert: &u16| {
            let live_holders = replicas.of(expert).map(|(node, _)| node).filter(|node| replicas.is_live(*node));
            live_holders.map(cost).min().map(|lowest| lowest.as_secs_f32())
        };
        replicas.holders.keys().map(lowest_cost).collect()
    }

    /// Those of the `home`'s cache `misses`, as (expert, rows), that a peer computes sooner than its disk reads them.
    pub fn faster_than_disk(
        &self,
        home: NodeId,
        state: &ModelSnapshot,
        live: &LiveHosts,
        layer: u16,
        misses: &[(u16, usize)],
    ) -> Vec<u16> {
        let mut hosts = lock(&self.hosts);
        if hosts.paging.substitutes.is_empty() {
            return Vec::new();
        }
        let indices = || misses.iter().map(|(index, _)| *index);
        let ready_here = |index: u16| {
            let expert = ExpertId { layer, index };
            Some((expert, state.placement()?.replicas.get(&expert)?.get(&home)?.ready?))
        };
        let held: BTreeMap<_, _> = indices().filter_map(ready_here).collect();
        let replicas = LayerReplicas::from_placement(home, layer, indices(), state.placement(), &held, live.clone());
        let now = Instant::now();
        hosts.age(now);
        let faster =
            misses.iter().filter(|(index, rows)| !hosts.faster_than_disk(&replicas, *index, *rows, now).is_empty());
        faster.map(|(index, _)| *index).collect()
    }

    pub fn has_slow_link(&self) -> bool {
        lock(&self.hosts).has_slow_link()
    }

    /// The sums over the calls to each host so far.
    pub fn totals(&self) -> BTreeMap<NodeId, CallTotals> {
        lock(&self.hosts).totals()
    }

    /// The measured call overhead and bandwidth of the link to each host.
    pub fn ways(&self) -> BTreeMap<NodeId, WayReport> {
        lock(&self.hosts).ways(Instant::now())
    }
}

/// A running call. Dropping it cancels the call, so its rows stop counting as in flight even if the task panics or is
/// aborted.
struct Running<'a> {
    call: LayerCall,
    hosts: &'a Mutex<HostTable>,
}

impl Running<'_> {
    fn handle(&mut self, input: CallInput) -> Vec<CallEffect> {
        self.call.handle(input, &mut lock(self.hosts), Instant::now(), &mut rand::rng())
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        // A no-op if the call has finished.
        self.handle(CallInput::Cancelled);
    }
}

/// Runs one call to completion, on the home's compute thread if it has one.
async fn drive(home: &Home, node: &dyn HomeNode, request: ExpertRequest) {
    let ExpertRequest { call, mut reply } = request;
    let layer = call.layer;
    let experts = call.routes.iter().flatten().map(|route| route.expert).collect();
    // Dropping the request without a reply fails it.
    let Some(setup) = node.begin(layer, experts) else { return };
    let CallSetup { model, sizes, engine, wire, reductions, mut mesh, guard: _guard } = setup;
    let requests = CallRequests::of(&call, reply.requests(), reply.adapters());
    let call = LayerCall::new(model, call, replicas_to_ask(&mut mesh, node))
        .with_int8_inputs(Int8Inputs::of_layer(&sizes, layer))
        .one_of(reply.calls_together())
        .rounded(wire)
        .with_requests(requests, reductions);
    let mut running = Running { call, hosts: &home.hosts };
    let mut pending = FuturesUnordered::<BoxFuture<'_, CallInput>>::new();
    let mut input = CallInput::Start;
    loop {
        if matches!(input, CallInput::Start | CallInput::MeshChanged(_)) {
            home.note_compute(mesh.compute().iter().copied());
        }
        let effects = running.handle(input);
        for precision in running.call.take_rounded() {
            node.note_rounded(precision);
        }
        for effect in effects {
            match effect {
                CallEffect::Send { attempt, host, frame, deadline } => {
                    let peer = mesh.peer(host);
                    home.metrics.expert_bytes_sent.inc_by(bytes(&frame));
                    pending.push(send(home, peer, attempt, frame, deadline).boxed());
                }
                CallEffect::Compute { attempt, experts } => {
                    // `adapters` is `None` only if the call has already finished, so the attempt needs no outcome.
                    let adapters = running.call.requests_of(attempt).and_then(|rows| rows.adapters(reply.adapters()));
                    if let Some(adapters) = adapters {
                        pending.push(compute(engine.clone(), attempt, experts, adapters).boxed());
                    }
                }
                CallEffect::ArmSecondChance { chance, after } => {
                    let due = tokio::time::sleep(after).map(move |()| CallInput::SecondChanceDue { chance });
                    pending.push(due.boxed());
                }
                CallEffect::Report { host, failure: HostFailure::NotHeld } => {
                    debug!(
                        target: LOG, %host, layer,
                        "a host no longer holds an expert; failing over to another replica"
                    );
                }
                CallEffect::Report { host, failure } => {
                    warn!(
                        target: LOG, %host, layer, %failure,
                        "an expert call failed; failing over to another replica"
                    );
                    home.metrics.expert_calls_failed.inc();
                }
                CallEffect::Finish(outcome) => {
                    return reply.answer(outcome.map_err(|error| source_error(layer, &error, node)));
                }
            }
        }
        input = tokio::select! {
            biased;
            () = reply.given_up() => CallInput::Cancelled,
            Some(input) = pending.next() => input,
            () = mesh.changed() => CallInput::MeshChanged(replicas_to_ask(&mut mesh, node)),
        };
        if let CallInput::Reply { frame, .. } = &input {
            home.metrics.expert_bytes_received.inc_by(bytes(frame));
            home.metrics.traffic.note(bytes(frame));
            running.call.set_unwatched_since(home.compute_thread.as_ref().and_then(|on| on.tasks.unwatched_since()));
        }
    }
}

/// A snapshot of the replicas. The node observes it too, because a call's outputs depend on it.
fn replicas_to_ask(mesh: &mut ReplicaWatch, node: &dyn HomeNode) -> LayerReplicas {
    let (state, replicas) = mesh.snapshot();
    node.observe(&state, replicas.live.keys().copied().collect());
    replicas
}

fn bytes(frame: &Frame) -> u64 {
    (frame.header.len() + frame.payload.len()) as u64
}

/// Converts a call's failure to the engine's error type.
fn source_error(layer: u16, error: &CallError, node: &dyn HomeNode) -> SourceError {
    let why = error.describe(&node.labels());
    match error {
        CallError::Missing { .. } if !node.is_replanning() => SourceError::Missing(why),
        CallError::Missing { missing, .. } | CallError::Unavailable { missing, .. } => {
            let experts = missing.experts.keys().map(|expert| expert.index).collect();
            SourceError::Unavailable { layer, experts, why }
        }
        CallError::Engine(_) | CallError::Cancelled => SourceError::Failed(why),
    }
}

/// Sends one frame, and returns the attempt's outcome.
async fn send(home: &Home, peer: Option<PeerId>, attempt: AttemptId, frame: Frame, deadline: Duration) -> CallInput {
    let Some(peer) = peer else {
        return CallInput::Failed { attempt, reason: "it is no longer a member".into() };
    };
    let reply = match &home.compute_thread {
        Some(thread) => thread.sockets.request(peer, frame, deadline).await,
        // Boxed, so that the state of a short call stays small.
        None => Box::pin(home.gossip.request(peer, PROTOCOL, frame, deadline)).await,
    };
    match reply {
        Ok(frame) => CallInput::Reply { attempt, frame },
        Err(RequestError::TimedOut { .. }) => CallInput::DeadlineReached { attempt },
        Err(error) => CallInput::Failed { attempt, reason: error.to_string() },
    }
}

/// Computes local experts that are paged or were loaded after the engine asked, and returns the attempt's outcome.
async fn compute(engine: Engine, attempt: AttemptId, experts: ExpertCall, adapters: Vec<RowAdapter>) -> CallInput {
    let summed = engine.sum_adapted_experts(experts, RowFormat::F32, &adapters).await.map_err(|error| match error {
        // An unreadable expert is about to be dropped, so another replica takes over.
        EngineError::NotHeld(id) | EngineError::Offload(OffloadError::Read { id, .. }) => LocalError::NotHeld(id.index),
        error => LocalError::Engine(error.to_string()),
    });
    CallInput::Computed { attempt, sums: summed.map(|summed| summed.sums) }
}
