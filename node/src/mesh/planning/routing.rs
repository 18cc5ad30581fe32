//! Sends live expert routing counts to the leader, which commits them to the log.
//!
//! A node sends its [`RoutingWindow`] when the window or the leader has changed, so an idle mesh sends nothing. A
//! window replaces the sender's previous one, which makes retries harmless. The leader passes the windows to a
//! [`RoutingTracker`], which makes all decisions.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_base::system::run_blocking;
use coel_gossip::{Frame, Incoming, Protocol};
use coel_model::serve::engine::Engine;
use coel_placement::{RoutingBase, RoutingTracker, RoutingWindow, routing_base};
use coel_store::{ModelId, NodeId, cbor};
use tracing::{info, warn};

use super::reports::{ModelMeasurements, OwnTraffic};
use crate::mesh::ModelView;
use crate::mesh::rpc::fan_out;
use crate::util::beat::sleep;
use crate::util::ids;

/// The largest window: five bytes for each of 200,000 experts.
const BYTES_MAX: usize = 1 << 20;
/// The protocol of this module. The request is a window in CBOR, with its model in the header, and the reply is empty.
pub(crate) const PROTOCOL: Protocol = Protocol::new("/coel/routing/1", BYTES_MAX as u32 + 64);
const DEADLINE: Duration = Duration::from_secs(5);
/// How often a node checks whether it has anything to send or to decide.
const PERIOD: Duration = Duration::from_secs(2);
/// Interval at which the leader re-evaluates unchanged windows while one of the tracker's timers is running.
const RECHECK: Duration = Duration::from_secs(30);

/// Stores the peers' windows by model, until the swarm stops. Followers accept them too, because the sender may learn
/// of an election before the winner does.
pub(crate) async fn receive(
    incoming: Incoming,
    find: impl Fn(ModelId) -> Option<OwnTraffic> + Clone + Send + Sync + 'static,
) {
    let keep = move |peer, message: Frame| {
        let window = cbor::from_slice(&message.payload, BYTES_MAX).ok();
        if let Some((window, traffic)) = window.zip(fan_out::model_of(&message).and_then(&find)) {
            traffic.with_received(|received| received.insert(peer, Arc::new(window)));
        }
        ready(Vec::new())
    };
    fan_out::serve_frames(incoming, keep).await;
}

/// Sends and commits the routing counts of one model, until the future is dropped.
pub(crate) async fn follow(own: &ModelMeasurements) {
    tokio::join!(send(own), commit(own));
}

/// Adds the routing counts of `engine` to this node's window. Call it once per request, since the weight of each call
/// is capped.
pub(crate) fn record_request(view: &ModelView, traffic: &OwnTraffic, engine: &Engine) {
    let routed = engine.take_routed_rows();
    if let Some(base) = base(view) {
        traffic.with_routing(|window| window.record(&base, &routed, engine.spec().num_experts_per_tok()));
    }
}

/// Adds the routing counts from the training data of an adapter that this node has published. `tokens` has each
/// expert's token count, by layer.
pub(crate) fn record_training(
    view: &ModelView,
    traffic: &OwnTraffic,
    tokens: &BTreeMap<usize, Vec<u64>>,
    top_k: usize,
) {
    if let Some(base) = base(view) {
        traffic.with_routing(|window| window.record_training(&base, tokens, top_k));
    }
}

fn base(view: &ModelView) -> Option<RoutingBase> {
    routing_base(&view.snapshot())
}

/// Keeps the leader's copy of this node's window current.
async fn send(own: &ModelMeasurements) {
    let view = &own.view;
    let mut delivered = None;
    loop {
        sleep(PERIOD).await;
        let Some(leader) = view.leader().filter(|leader| *leader != view.node()) else { continue };
        // Include the term, because the same node may lead again after a restart that lost its windows.
        let latest = (leader, view.log().term(), own.traffic.routing());
        if delivered.as_ref() == Some(&latest) {
            continue;
        }
        let (_, _, window) = &latest;
        // An outdated window is not sent, but counts as delivered.
        let is_outdated = !base(view).is_some_and(|base| window.belongs_to(&base));
        if is_outdated || deliver(view, leader, window).await.is_some() {
            delivered = Some(latest);
        }
    }
}

async fn deliver(view: &ModelView, leader: NodeId, window: &RoutingWindow) -> Option<Frame> {
    let peer = ids::peer_id(&view.mesh().members.get(&leader)?.peer)?;
    let payload = cbor::to_vec(window).expect("numbers are plain data").into();
    let header = fan_out::model_header(view.id());
    view.gossip().request(peer, PROTOCOL, Frame { header, payload }, DEADLINE).await.ok()
}

/// Proposes what the tracker decides, while this node leads.
async fn commit(own: &ModelMeasurements) {
    let view = &own.view;
    let mut tracker = RoutingTracker::default();
    let mut last_inputs = None;
    let mut recheck_at = None::<Instant>;
    loop {
        sleep(PERIOD).await;
        let state = view.mesh();
        let mut windows: Vec<_> = own.traffic.with_received(|received| {
            received.retain(|peer, _| state.node_of(&ids::peer_key(*peer)).is_some());
            received.values().cloned().collect()
        });
        if view.leader() != Some(view.node()) {
            continue;
        }
        windows.push(own.traffic.routing());
        let facts = view.plan_facts();
        let now = Instant::now();
        let inputs = (state.applied, facts.model.is_some(), windows.clone());
        let is_recheck_due = recheck_at.is_some_and(|at| now >= at);
        if last_inputs.as_ref() == Some(&inputs) && !is_recheck_due {
            continue;
        }
        last_inputs = Some(inputs);
        let update;
        (tracker, update) = run_blocking(move || {
            let windows: Vec<_> = windows.iter().map(Arc::as_ref).collect();
            let update = tracker.propose(&facts, &windows, now);
            (tracker, update)
        })
        .await;
        recheck_at = tracker.is_timed(now).then_some(now + RECHECK);
        let Some(update) = update else { continue };
        // Decide again in the next period, even if the update fails and the inputs stay the same.
        last_inputs = None;
        let name = update.name();
        match view.update(update).await {
            Ok(()) => info!(update = name, "committed live routing counts"),
            Err(error) => warn!(%error, "cannot commit live routing counts; retrying later"),
        }
    }
}
