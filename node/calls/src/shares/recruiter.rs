//! Finds helpers for an engine, and links it to them.
//!
//! A peer is greeted on the mesh's runtime. If it agrees, its socket leaves that runtime, and the compute thread polls it.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_base::metrics::Metrics;
use coel_gossip::{Handle, PeerId, PolledStream, open_polled};
use coel_model::nn::shares::call::{
    HelperLink, HelperLost, HelperPeer, HelperSource, PartCall, PartOutcome, PartReply,
};
use coel_os::sync::lock;
use coel_store::{ModelId, NodeId};
use tracing::debug;

use super::attempts::{AttemptGuard, HelpAttempts};
use super::record::HelpRecord;
use super::wire::{HelpRequest, OutputShape, decode_agreement, decode_part_reply};
use crate::wire::{PROTOCOL, model_tag};

/// The time between two looks at the mesh, while the engine computes.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// With this variable, a test draws shares at random from its value as the seed, whatever they gain.
const RANDOM_SHARES_VARIABLE: &str = "COEL_TEST_RANDOM_SHARES";

/// A nearby member that has a complete copy of the model.
#[derive(Clone, Copy, Debug)]
pub struct HelperCandidate {
    pub node: NodeId,
    pub peer: PeerId,
    pub round_trip: Duration,
}

/// The node's handles for one model's helpers.
pub struct RecruiterHandles {
    pub model: ModelId,
    pub gossip: Handle,
    pub runtime: tokio::runtime::Handle,
    pub metrics: Arc<Metrics>,
    pub record: Arc<HelpRecord>,
    pub candidates: Box<dyn Fn() -> Vec<HelperCandidate> + Send + Sync>,
}

/// The source of one engine's helpers.
pub struct Recruiter {
    handles: Arc<RecruiterHandles>,
    agreed: Arc<Mutex<Vec<HelperPeer>>>,
    looks: Mutex<MeshLooks>,
    random_seed: Option<u64>,
}

#[derive(Default)]
struct MeshLooks {
    latest: Option<Instant>,
    attempts: HelpAttempts,
}

impl Recruiter {
    pub fn new(handles: RecruiterHandles) -> Self {
        let random_seed = std::env::var(RANDOM_SHARES_VARIABLE).ok().and_then(|seed| seed.parse().ok());
        Self { handles: Arc::new(handles), agreed: Arc::default(), looks: Mutex::default(), random_seed }
    }

    /// Greets the nearest candidates for which there is room.
    fn look(&self, now: Instant) {
        let mut looks = lock(&self.looks);
        if looks.latest.is_some_and(|latest| now < latest + LOOK_INTERVAL) {
            return;
        }
        looks.latest = Some(now);
        let mut candidates = (self.handles.candidates)();
        candidates.sort_by_key(|candidate| candidate.round_trip);
        for candidate in candidates {
            let Some(guard) = looks.attempts.begin(candidate.node, now) else { continue };
            let handles = self.handles.clone();
            let agreed = self.agreed.clone();
            self.handles.runtime.spawn(async move {
                let helper = greet(handles, candidate, guard).await;
                debug!(node = %candidate.node, agreed = helper.is_some(), "asked a peer to share matmuls");
                lock(&agreed).extend(helper);
            });
        }
    }
}

impl HelperSource for Recruiter {
    fn take_helpers(&self) -> Vec<HelperPeer> {
        self.look(Instant::now());
        std::mem::take(&mut lock(&self.agreed))
    }

    fn random_shares(&self) -> Option<u64> {
        self.random_seed
    }
}

async fn greet(handles: Arc<RecruiterHandles>, candidate: HelperCandidate, guard: AttemptGuard) -> Option<HelperPeer> {
    let HelperCandidate { node, peer, round_trip } = candidate;
    let greeting = HelpRequest::Greet(handles.model).encode();
    let opened = open_polled(&handles.gossip, peer, PROTOCOL, &greeting).await;
    let (stream, reply) = opened.inspect_err(|error| debug!(%node, %error, "no direct socket to a helper")).ok()?;
    let digests = decode_agreement(&reply)?;
    let link = PolledLink { stream, node, awaited: None, handles, _guard: guard };
    Some(HelperPeer { id: node.0, digests, round_trip, link: Box::new(link) })
}

struct PolledLink {
    stream: PolledStream,
    node: NodeId,
    /// The shape of the outstanding call's reply.
    awaited: Option<OutputShape>,
    handles: Arc<RecruiterHandles>,
    _guard: AttemptGuard,
}

impl HelperLink for PolledLink {
    fn is_open(&self) -> bool {
        self.stream.is_usable()
    }

    fn send(&mut self, call: PartCall) -> Result<(), HelperLost> {
        self.awaited = Some(OutputShape::of(&call));
        let frame = HelpRequest::Part(model_tag(self.handles.model), call).encode();
        self.stream.send(&frame).map_err(|_| HelperLost)
    }

    fn poll(&mut self) -> Result<Option<PartReply>, HelperLost> {
        let Some(frame) = self.stream.try_recv().map_err(|_| HelperLost)? else { return Ok(None) };
        let reply = self.awaited.take().and_then(|shape| decode_part_reply(&frame, shape));
        reply.map(Some).ok_or(HelperLost)
    }

    fn note(&mut self, outcome: PartOutcome) {
        let RecruiterHandles { metrics, record, .. } = &*self.handles;
        match outcome {
            PartOutcome::Used => {
                metrics.matmul_parts_received.inc();
                record.note(self.node, Instant::now());
            }
            PartOutcome::Late => _ = metrics.matmul_parts_late.inc(),
        }
    }
}
