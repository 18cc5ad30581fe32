//! The home's driver for expert calls.
//!
//! [`Caller`] is the engine's source of remote experts, and owns the home's [`HostTable`]. Each engine request runs as
//! one task that does the I/O for a [`LayerCall`], which makes all decisions. The task reports one outcome for each
//! attempt, unless the call ends first.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_gossip::{Frame, Handle, PeerId, PeerView, RequestError};
use coel_model::gate::ExpertCosts;
use coel_model::internal::{RemoteExperts, Tolerance};
use coel_model::lossy::Reduction;
use coel_model::nn::adapter::RowAdapter;
use coel_model::nn::codec::RowFormat;
use coel_model::nn::expert_call::ExpertCall;
use coel_model::nn::rounding::{WireMode, WirePrecision};
use coel_model::serve::engine::{Engine, EngineError};
use coel_model::serve::expert_source::{Arrangement, ExpertRequest, ExpertSource, SourceError};
use coel_model::weights::config::{LayerSpec, ModelSpec};
use coel_os::sync::lock;
use coel_placement::internal::DISK_BYTES_S;
use coel_store::internal::MeshState;
use coel_store::{ExpertId, NodeId};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tracing::{debug, warn};

use super::arrangement::KnownArrangement;
#[doc(hidden)]
pub use super::call::CallError;
use super::call::{AttemptId, CallEffect, CallInput, HostFailure, LayerCall, LocalError};
use super::dispatch::LayerReplicas;
use super::hosts::{HostTable, Paging};
use super::watch::{LiveHosts, ReplicaWatch, live_hosts};
use super::wire::{CallRequests, PROTOCOL};
use crate::base::ids;
use crate::base::memo::{Memo, Version};
use crate::base::metrics::Metrics;
use crate::deployment::hosting::{Loaded, LoadedModel, WeakLoaded};
use crate::mesh::MeshView;
use crate::mesh::advert::ModelAdvert;
use crate::placement::WayReport;

type PeersVersion = Version<BTreeMap<PeerId, PeerView>>;

/// The node handles that a [`Caller`] uses.
pub struct CallerHandles {
    /// The loaded model and its engine. Weak, because the engine owns the caller.
    pub loaded: WeakLoaded,
    /// The replicated state, peer liveness, and the transport to the hosts.
    pub view: MeshView,
    /// Counts failed calls and transferred bytes.
    pub metrics: Arc<Metrics>,
    /// The wire precision of rows and sums.
    pub wire: WireMode,
}

/// Sends a home's expert calls to other nodes.
pub struct Caller {
    handles: Arc<CallerHandles>,
    /// Mutex poisoning is ignored, because the table holds only independent estimates and a panic in one call must not
    /// fail all others.
    hosts: Arc<Mutex<HostTable>>,
    arrangement: Arc<KnownArrangement>,
    /// Caches the live hosts. The members' adverts are read only when this cache is refreshed, not for every token.
    live: Memo<(Version<MeshState>, PeersVersion), LiveHosts>,
    runtime: tokio::runtime::Handle,
}

impl Caller {
    /// Creates a caller whose calls run on the current tokio runtime.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn new(handles: CallerHandles) -> Self {
        let runtime = tokio::runtime::Handle::current();
        let arrangement = Arc::new(KnownArrangement::new(handles.view.node(), 0..usize::MAX, &handles.view.mesh()));
        // Lets a test keep this machine's real load out of the choice of hosts.
        let are_equal = std::env::var_os("COEL_TEST_EQUAL_HOSTS").is_some();
        let hosts = Arc::new(Mutex::new(if are_equal { HostTable::ignoring_timings() } else { HostTable::default() }));
        Self { handles: Arc::new(handles), hosts, arrangement, live: Memo::default(), runtime }
    }

    /// A caller for an engine that runs only `layers`. It shares this caller's host table, but has its own
    /// [`Arrangement`], so that the engine's prefix cache stays valid when experts of other layers move.
    pub(crate) fn for_layers(&self, layers: Range<usize>) -> Self {
        let handles = self.handles.clone();
        let hosts = self.hosts.clone();
        let runtime = self.runtime.clone();
        let arrangement = Arc::new(KnownArrangement::new(handles.view.node(), layers, &handles.view.mesh()));
        Self { handles, hosts, arrangement, live: Memo::default(), runtime }
    }

    /// The latency of one row for each expert, estimated from its hosts' round trips, measured speed and gossiped load.
    /// `None` while an expert has no live host.
    pub(crate) fn expert_costs(&self, loaded: &Loaded, spec: &ModelSpec) -> Option<ExpertCosts> {
        let layer_costs = |(layer, layer_spec): (u16, &LayerSpec)| {
            let experts = 0..layer_spec.experts().map_or(0, |experts| experts.count as u16);
            let mut mesh = ReplicaWatch::new(&self.handles.view, loaded, layer, experts.clone().collect());
            let replicas = mesh.replicas();
            let mut hosts = lock(&self.hosts);
            mesh.compute().iter().for_each(|&(node, compute)| hosts.gossiped(node, compute));
            let cost =
                |node| if node == replicas.home { Duration::ZERO } else { hosts.cost(node, replicas.round_trip(node)) };
            let lowest_cost = |expert| {
                let live_holders = replicas.of(expert).map(|(node, _)| node).filter(|node| replicas.is_live(*node));
                live_holders.map(cost).min().map(|lowest| lowest.as_secs_f32())
            };
            experts.map(lowest_cost).collect::<Option<Vec<_>>>()
        };
        (0..).zip(spec.layers()).map(layer_costs).collect()
    }

    /// The live hosts. If the mesh has changed, first notes the members' kernels and paging.
    fn follow_members(&self, state: &Arc<MeshState>) -> Arc<LiveHosts> {
        let view = &self.handles.view;
        let gossiped = view.gossip().peers().borrow().clone();
        self.live.get((Version::of(state), Version::of(&gossiped)), |_| {
            let peers = view.peers();
            let mut adverts = BTreeMap::new();
            for (&node, member) in &state.members {
                let peer = ids::peer_id(&member.peer).and_then(|peer| peers.get(&peer));
                if let Some(status) = peer.and_then(|peer| peer.status) {
                    lock(&self.hosts).gossiped(node, status.compute);
                }
                adverts.extend(view.advert_of(node, peer).map(|advert| (node, advert)));
            }
            let paging = self.paging(state, &adverts).unwrap_or_default();
            lock(&self.hosts).paging = paging;
            let kernels = adverts.into_iter().map(|(node, advert)| (node, advert.kernels));
            self.arrangement.describe(kernels.collect(), view.resolve_wire(self.handles.wire));
            live_hosts(state, &peers)
        })
    }

    /// The time that each paging member takes to read one expert, and the peers that may compute in place of this
    /// node's reads. Such a substitute does not page, and must give the same output bit for bit.
    fn paging(&self, state: &MeshState, adverts: &BTreeMap<NodeId, ModelAdvert>) -> Option<Paging> {
        let view = &self.handles.view;
        let meta = view.model_meta(state.default?)?;
        let own_kernels = &adverts.get(&view.node())?.kernels;
        let is_exact = view.resolve_wire(self.handles.wire).coarsest() == WirePrecision::Exact
            && view.resolve_lossy(self.handles.wire) == [Reduction::OFF; 2];
        let matches_all_own = |name: &String| own_kernels.values().all(|own| own == name);
        let has_same_kernels =
            |advert: &ModelAdvert| !advert.kernels.is_empty() && advert.kernels.values().all(matches_all_own);
        let mut paging = Paging { layer_experts: meta.config.num_experts, ..Paging::default() };
        for (&node, advert) in adverts {
            if advert.stage_loads.iter().any(|load| load.pages) {
                let Some((expert, replica)) = state.placement()?.of(node).next() else { continue };
                let measured = advert.stage_offer.as_ref().and_then(|offer| offer.disk_bytes_s);
                let bytes_s = measured.map_or(DISK_BYTES_S, |bytes_s| bytes_s.max(1) as f64);
                let bytes = meta.sizes.expert_bytes(expert, replica.precision);
                paging.reads.insert(node, Duration::from_secs_f64(bytes as f64 / bytes_s));
            } else if is_exact && node != view.node() && has_same_kernels(advert) {
                paging.substitutes.insert(node);
            }
        }
        Some(paging)
    }

    /// The measured call overhead and bandwidth of the link to each host.
    pub fn ways(&self) -> BTreeMap<NodeId, WayReport> {
        lock(&self.hosts).ways(Instant::now())
    }
}

impl ExpertSource for Caller {
    fn ask(&self, request: ExpertRequest) {
        let handles = self.handles.clone();
        let hosts = self.hosts.clone();
        let arrangement = self.arrangement.clone();
        self.runtime.spawn(async move {
            // During shutdown or a change of layers, return without a reply. Dropping the request fails it.
            let Some(loaded) = handles.loaded.upgrade() else { return };
            let Some(model) = loaded.engine_for(ExpertId { layer: request.call.layer, index: 0 }) else { return };
            drive(&handles, &loaded, &model, &hosts, &arrangement, request).await;
        });
    }

    fn arrangement(&self) -> Arrangement {
        let state = self.handles.view.mesh();
        self.arrangement.observe(&state, self.follow_members(&state).keys().copied().collect())
    }

    fn faster_than_disk(&self, layer: u16, misses: &[(u16, usize)]) -> Vec<u16> {
        let home = self.handles.view.node();
        let state = self.handles.view.mesh();
        let live = self.follow_members(&state);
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
        let replicas = LayerReplicas::from_state(home, layer, indices(), &state, &held, LiveHosts::clone(&live));
        let now = Instant::now();
        hosts.age(now);
        let faster =
            misses.iter().filter(|(index, rows)| !hosts.faster_than_disk(&replicas, *index, *rows, now).is_empty());
        faster.map(|(index, _)| *index).collect()
    }

    fn remote_experts(&self) -> Option<Arc<RemoteExperts>> {
        self.arrangement.remote_experts()
    }

    fn tolerance(&self) -> Option<Arc<Tolerance>> {
        let view = &self.handles.view;
        let state = view.mesh();
        let meta = view.model_meta(state.default?)?;
        self.arrangement.tolerance(&state, &meta.sizes, &view.offer().limits())
    }

    fn reduction(&self) -> Reduction {
        let [anywhere, on_slow_links] = self.handles.view.resolve_lossy(self.handles.wire);
        if lock(&self.hosts).has_slow_link() { on_slow_links } else { anywhere }
    }

    /// A lossy `auto` is not batch-invariant, because it picks a format by the size of the call. Neither is `bf16`,
    /// because it rounds each host's partial sums, which depend on how the whole call was split among hosts.
    fn is_batch_invariant(&self) -> bool {
        match self.handles.view.resolve_wire(self.handles.wire) {
            WireMode::Fixed(precision) => precision != WirePrecision::Bf16,
            WireMode::Auto(coarsest) => coarsest == WirePrecision::Exact,
        }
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

/// Runs one call to completion.
async fn drive(
    handles: &CallerHandles,
    loaded: &Loaded,
    model: &LoadedModel,
    hosts: &Mutex<HostTable>,
    arrangement: &KnownArrangement,
    request: ExpertRequest,
) {
    let ExpertRequest { call, mut reply } = request;
    let layer = call.layer;
    let experts = call.routes.iter().flatten().map(|route| route.expert).collect();
    let mut mesh = ReplicaWatch::new(&handles.view, loaded, layer, experts);
    let requests = CallRequests::of(&call, reply.requests(), reply.adapters());
    let call = LayerCall::new(model.meta.id, call, mesh.replicas_to_ask(arrangement))
        .with_nesting(model.meta.sizes.rungs().nesting())
        .one_of(reply.calls_together())
        .rounded(handles.view.resolve_wire(handles.wire))
        .with_requests(requests, handles.view.resolve_lossy(handles.wire));
    let mut running = Running { call, hosts };
    let mut pending = FuturesUnordered::<BoxFuture<'static, CallInput>>::new();
    let mut input = CallInput::Start;
    loop {
        if matches!(input, CallInput::Start | CallInput::MeshChanged(_)) {
            let mut hosts = lock(hosts);
            mesh.compute().iter().for_each(|&(node, compute)| hosts.gossiped(node, compute));
        }
        let effects = running.handle(input);
        for effect in effects {
            match effect {
                CallEffect::Send { attempt, host, frame, deadline } => {
                    let gossip = handles.view.gossip().clone();
                    let peer = mesh.peer(host);
                    handles.metrics.expert_bytes_sent.inc_by(bytes(&frame));
                    pending.push(send(gossip, peer, attempt, frame, deadline).boxed());
                }
                CallEffect::Compute { attempt, experts } => {
                    // `adapters` is `None` only if the call has already finished, so the attempt needs no outcome.
                    let adapters = running.call.requests_of(attempt).and_then(|rows| rows.adapters(reply.adapters()));
                    if let Some(adapters) = adapters {
                        pending.push(compute(model.engine.clone(), attempt, experts, adapters).boxed());
                    }
                }
                CallEffect::ArmSecondChance { chance, after } => {
                    let due = tokio::time::sleep(after).map(move |()| CallInput::SecondChanceDue { chance });
                    pending.push(due.boxed());
                }
                CallEffect::Report { host, failure: HostFailure::NotHeld } => {
                    debug!(%host, layer, "a host no longer holds an expert; failing over to another replica");
                }
                CallEffect::Report { host, failure } => {
                    warn!(%host, layer, %failure, "an expert call failed; failing over to another replica");
                    handles.metrics.expert_calls_failed.inc();
                }
                CallEffect::Finish(outcome) => {
                    return reply.answer(outcome.map_err(|error| source_error(layer, &error, &handles.view)));
                }
            }
        }
        input = tokio::select! {
            biased;
            () = reply.given_up() => CallInput::Cancelled,
            Some(input) = pending.next() => input,
            () = mesh.changed() => CallInput::MeshChanged(mesh.replicas_to_ask(arrangement)),
        };
        if let CallInput::Reply { frame, .. } = &input {
            handles.metrics.expert_bytes_received.inc_by(bytes(frame));
        }
    }
}

fn bytes(frame: &Frame) -> u64 {
    (frame.header.len() + frame.payload.len()) as u64
}

/// Converts a call's failure to the engine's error type.
fn source_error(layer: u16, error: &CallError, view: &MeshView) -> SourceError {
    let why = error.describe(&view.mesh().labels());
    // While the node enters or leaves local mode, experts are briefly unplaced, so treat missing ones as retryable.
    let is_replanning = view.places_alone() || (view.model().is_some() && view.mesh().placement().is_none());
    match error {
        CallError::Missing { .. } if !is_replanning => SourceError::Missing(why),
        CallError::Missing { missing, .. } | CallError::Unavailable { missing, .. } => {
            let experts = missing.experts.keys().map(|expert| expert.index).collect();
            SourceError::Unavailable { layer, experts, why }
        }
        CallError::Engine(_) | CallError::Cancelled => SourceError::Failed(why),
    }
}

/// Sends one frame, and returns the attempt's outcome.
async fn send(gossip: Handle, peer: Option<PeerId>, attempt: AttemptId, frame: Frame, deadline: Duration) -> CallInput {
    let Some(peer) = peer else {
        return CallInput::Failed { attempt, reason: "it is no longer a member".into() };
    };
    match gossip.request(peer, PROTOCOL, frame, deadline).await {
        Ok(frame) => CallInput::Reply { attempt, frame },
        Err(RequestError::TimedOut { .. }) => CallInput::DeadlineReached { attempt },
        Err(error) => CallInput::Failed { attempt, reason: error.to_string() },
    }
}

/// Computes local experts that are paged or were loaded after the engine asked, and returns the attempt's outcome.
async fn compute(engine: Engine, attempt: AttemptId, experts: ExpertCall, adapters: Vec<RowAdapter>) -> CallInput {
    let summed = engine.sum_adapted_experts(experts, RowFormat::F32, &adapters).await.map_err(|error| match error {
        EngineError::NotHeld(expert) => LocalError::NotHeld(expert.index),
        error => LocalError::Engine(error.to_string()),
    });
    CallInput::Computed { attempt, sums: summed.map(|summed| summed.sums) }
}
