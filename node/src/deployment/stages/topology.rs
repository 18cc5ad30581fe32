//! Describes the mesh to the router: the deployed stages from the log, and their liveness, speed and load from gossip.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use coel_gossip::membership::liveness::Liveness;
use coel_gossip::{PeerView, Status};
use coel_model::serve::retention::PROMPT_MARGIN;
use coel_model::serve::state_pool::SNAPSHOT_GAIN_MIN;
use coel_pipeline::{Candidate, Entry, Hop, NoRoute, Route, Settings, Topology};
use coel_placement::budget::StageOffer;
use coel_placement::pass_rows;
use coel_store::{ModelId, NodeId, Preference, Slot, Split, explicit_stages};

use super::profile;
use crate::catalog::registry::ModelMeta;
use crate::deployment::hosting::{Loaded, LoadedModel};
use crate::mesh::ModelView;
use crate::mesh::advert::StageLoad;
use crate::util::ids;

/// A single residual stream counts as at most this wide, so that its size shortens only long chunks.
const WIDTH_COUNTED_MAX: usize = 4608;

/// The prefix of a model's id that identifies it in stage messages.
pub(super) fn model_tag(model: ModelId) -> u64 {
    u64::from_le_bytes(*model.0.first_chunk().expect("an id has 32 bytes"))
}

/// The layers of an engine. They fit in `u16`, because a model has fewer than 2^16 layers.
pub(super) fn layers_of(model: &LoadedModel) -> Range<u16> {
    let layers = model.engine.layers();
    layers.start as u16..layers.end as u16
}

/// Whether this node prefers its own copy of the model for any request that fits it. Such a request leaves the node
/// only if a peer has cached more of its prompt.
pub(crate) fn stays_home(view: &ModelView) -> bool {
    let state = view.mesh();
    state.members.len() == 1 || state.settings.split == Split::Experts
}

/// The route that an idle node would give a short request for the model.
pub(crate) fn route(view: &ModelView, loaded: &Loaded) -> Result<Route, NoRoute> {
    let mut entry = Entry::new(view.node(), Settings::default());
    let now = Instant::now();
    let mut topology = of_model(view, loaded);
    if stays_home(view) && loaded.whole().is_some() {
        topology.stages.retain(|stage| stage.hop.slot.node == view.node());
    }
    // The log keeps a removed node's stages until another layout fits. The error must not say that it is only down.
    topology.stages.retain(|stage| stage.is_usable || topology.names.contains_key(&stage.hop.slot.node));
    entry.update(topology, now);
    entry.route(now)
}

/// The current KV capacity of the largest route, in tokens.
pub(crate) fn kv_tokens_max(view: &ModelView, loaded: &Loaded) -> Option<usize> {
    of_model(view, loaded).context()
}

/// The model's stages. A node that runs all layers is a route of one stage.
pub(crate) fn of_model(view: &ModelView, loaded: &Loaded) -> Topology {
    let Some(meta) = view.meta() else { return Topology::default() };
    let model = view.id();
    let state = view.snapshot();
    let peers = view.peers();
    let peer = |node: NodeId| peers.get(&ids::peer_id(&state.members.get(&node)?.peer)?);
    let deployment = state.deployment(model);
    let layers = meta.spec().num_hidden_layers() as u16;
    let offer = |node: NodeId| view.offer_of(node, peer(node)).filter(|offer| !offer.store_only);
    let trunks = state.members.keys().filter_map(|&node| Some((node, offer(node)?.trunk?)));
    let placement = state.placement_of(model);
    let ready: BTreeMap<_, _> = placement.into_iter().flat_map(|placed| deployment.loaded(placed, layers)).collect();
    let mut stages = Vec::new();
    for (slot, stage) in explicit_stages(&deployment.stages, layers, trunks) {
        let running = deployment.running.get(&slot).filter(|running| running.stage.layers == stage.layers);
        let kv_tokens = match running {
            Some(running) => running.kv_tokens as usize,
            None if deployment.is_staged() => 0,
            None => offer(slot.node).map_or(0, |offer| meta.sizes.kv_tokens(offer.kv_tokens as usize)),
        };
        let mut candidate = Candidate::new(slot, stage.layers.clone(), kv_tokens);
        candidate.is_usable = ready.get(&slot) == Some(&stage.layers);
        candidate.trunk = running.map_or(stage.trunk, |running| running.stage.trunk);
        stages.push(candidate);
    }
    // Use a complete copy on this node even if the log does not list it, since nothing can be logged without a quorum.
    for (device, _) in loaded.stages().into_iter().filter(|(_, own)| layers_of(own) == (0..layers)) {
        let slot = Slot::new(view.node(), device);
        stages.retain(|stage| stage.hop.slot != slot);
        stages.push(Candidate::new(slot, 0..layers, 0));
    }
    for stage in &mut stages {
        match stage.hop.slot.node {
            node if node == view.node() => describe_own(stage, view, loaded, model),
            node => describe_peer(stage, view, &meta, peer(node), deployment.is_staged()),
        }
    }
    let mut topology = Topology::new(model_tag(model), layers, stages);
    topology.round_trips = round_trips(view, &topology.stages);
    topology.names = state.labels().into_map();
    topology.prefers_exact = state.precision().preference == Preference::Exact;
    let spec = meta.sizes.spec();
    let width = spec.residual_width();
    let counted_width = if spec.streams().is_some() { width } else { width.min(WIDTH_COUNTED_MAX) };
    topology.row_bytes = size_of::<f32>() * counted_width;
    topology.pass_rows = pass_rows(&meta.sizes);
    topology.long_chunk_rows = meta.sizes.long_chunk_rows();
    let has_recurrent_state = spec.layers().iter().any(|layer| layer.state_per_sequence() > 0);
    topology.snapshot_margin = has_recurrent_state.then_some(PROMPT_MARGIN);
    topology.snapshot_gain_min = SNAPSHOT_GAIN_MIN;
    topology
}

fn describe_own(stage: &mut Candidate, view: &ModelView, loaded: &Loaded, model: ModelId) {
    let device = stage.hop.slot.device;
    let Some(own) = loaded.stage(device).filter(|own| own.meta.id == model && layers_of(own) == stage.hop.layers)
    else {
        stage.is_usable = false;
        return;
    };
    let load = profile::of(view, loaded, device, &own);
    stage.trunk = own.trunk;
    stage.kv_tokens = load.kv_tokens as usize;
    stage.timed_prefill = timed_prefill(&stage.hop, view.offer().stage_offer().as_deref(), &own.meta);
    describe(stage, load, view.gossip().status());
}

fn describe_peer(stage: &mut Candidate, view: &ModelView, meta: &ModelMeta, peer: Option<&PeerView>, is_staged: bool) {
    let Some(peer) = peer.filter(|peer| peer.liveness != Liveness::Down) else {
        stage.is_usable = false;
        return;
    };
    let advert = view.advert_of(stage.hop.slot.node, Some(peer)).unwrap_or_default();
    // If the advert has no entry for this stage, either the advert is late or the log still lists a stage from before
    // the peer restarted.
    let Some(load) = advert.stage_loads.into_iter().find(|load| load.device == stage.hop.slot.device) else {
        stage.is_ready = false;
        return;
    };
    // The log records the KV capacity of stages, but not of nodes that run all layers.
    if !is_staged {
        stage.kv_tokens = load.kv_tokens as usize;
    }
    // Skip this node's own requests. The router counts those itself, and the advert may list some that have ended.
    for &(_, sessions, tokens) in load.entries.iter().filter(|(entry, ..)| *entry != view.node()) {
        stage.sessions += usize::from(sessions);
        stage.kv_tokens_used += tokens as usize;
    }
    stage.timed_prefill = timed_prefill(&stage.hop, advert.stage_offer.as_ref(), meta);
    describe(stage, load, peer.status);
    stage.is_ready &= peer.liveness == Liveness::Up;
}

fn timed_prefill(Hop { slot, layers, .. }: &Hop, offer: Option<&StageOffer>, meta: &ModelMeta) -> Option<Duration> {
    let times = offer?.devices.get(usize::from(slot.device))?.times.as_ref()?;
    times.prefill(&meta.sizes, layers.start.into()..layers.end.into())
}

fn describe(stage: &mut Candidate, load: StageLoad, status: Option<Status>) {
    // `compute` is the part that other programs leave free, out of 255. Its floor limits the slowdown to about 16x.
    let free = status.map_or(1.0, |status| f64::from(status.compute.max(16)) / 255.0);
    stage.step = Duration::from_micros(load.step_us.into()).div_f64(free);
    stage.prefill = Duration::from_micros(load.prefill_us.into()).div_f64(free);
    stage.class = load.class;
    stage.is_ready = load.has_experts;
    stage.calls_peers = load.calls_peers;
    stage.expert_loss = load.expert_loss;
    stage.kv_bits = load.kv_bits;
}

/// This node's round trips to its peers. After a recent download from a peer, the round trip is capped at twice its
/// minimum. Downloads add queueing delay, but they yield to requests, so a request would not see that delay.
fn own_round_trips_us(view: &ModelView) -> BTreeMap<NodeId, u32> {
    /// A download counts as recent for this long.
    const DRAINS_WITHIN: Duration = Duration::from_secs(5);
    let state = view.mesh();
    let peers = view.peers();
    let limit_us = |node| {
        let peer = peers.get(&ids::peer_id(&state.members.get(&node)?.peer)?)?;
        if peer.throughput_measured?.elapsed() >= DRAINS_WITHIN {
            return None;
        }
        u32::try_from(2 * peer.rtt?.least.as_micros()).ok()
    };
    view.round_trips_us().into_iter().map(|(node, us)| (node, us.min(limit_us(node).unwrap_or(us)))).collect()
}

/// The round trips between this node and its peers, and between consecutive stages. Only the leader has reports on the
/// links between other nodes. Without a report, a link is estimated as the difference between this node's round trips
/// to its two ends. That is accurate if both ends are at the same site.
fn round_trips(view: &ModelView, stages: &[Candidate]) -> BTreeMap<(NodeId, NodeId), Duration> {
    let own = own_round_trips_us(view);
    let reports = view.reports();
    let mut round_trips: BTreeMap<_, _> = own.iter().map(|(&node, &us)| ((view.node(), node), us)).collect();
    for (before, after) in stages.iter().flat_map(|a| stages.iter().map(move |b| (&a.hop, &b.hop))) {
        let from = before.slot.node;
        let to = after.slot.node;
        if before.layers.end == after.layers.start
            && let (Some(&a), Some(&b)) = (own.get(&from), own.get(&to))
        {
            let reported = reports.get(&from).and_then(|report| report.round_trip_us.get(&to));
            round_trips.insert((from, to), reported.copied().unwrap_or(a.abs_diff(b)));
        }
    }
    round_trips.into_iter().map(|(link, us)| (link, Duration::from_micros(us.into()))).collect()
}
