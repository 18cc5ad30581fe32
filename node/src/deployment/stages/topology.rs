//! Describes the mesh to the router: the deployed stages from the log, and their liveness, speed and load from gossip.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use coel_gossip::{Liveness, PeerView};
use coel_pipeline::{Candidate, Entry, NoRoute, Route, Settings, Topology};
use coel_store::internal::MeshState;
use coel_store::{ModelId, NodeId, Precision, Preference, Slot};

use crate::base::ids;
use crate::catalog::registry::ModelMeta;
use crate::deployment::hosting::{Loaded, LoadedModel};
use crate::mesh::MeshView;
use crate::mesh::advert::ModelAdvert;
use crate::placement::SpeedReport;

/// Assumed for a device that has not been measured.
const BYTES_PER_SECOND_UNKNOWN: u64 = 5_000_000_000;
/// Added to the step of a stage whose node has missed heartbeats, so that new requests avoid it.
const SUSPECT_DELAY: Duration = Duration::from_millis(500);

/// How messages name a model.
pub(super) fn model_tag(model: ModelId) -> u64 {
    u64::from_le_bytes(*model.0.first_chunk().expect("an id has 32 bytes"))
}

/// The layers of an engine. A model has fewer than 2^16.
pub(super) fn layers_of(model: &LoadedModel) -> Range<u16> {
    let layers = model.engine.layers();
    layers.start as u16..layers.end as u16
}

/// The cheapest route for `model` on an idle mesh.
pub(crate) fn route(view: &MeshView, loaded: &Loaded, model: ModelId) -> Result<Route, NoRoute> {
    let (mut entry, now) = (Entry::new(view.node(), Settings::default()), Instant::now());
    entry.update(of_model(view, loaded, model), now);
    entry.route(now)
}

pub(super) fn of_served_model(view: &MeshView, loaded: &Loaded) -> Topology {
    view.mesh().default.map(|model| of_model(view, loaded, model)).unwrap_or_default()
}

/// The stages of `model`, or the nodes that run all of its layers.
pub(crate) fn of_model(view: &MeshView, loaded: &Loaded, model: ModelId) -> Topology {
    let Some(meta) = view.model_meta(model) else { return Topology::default() };
    let (state, peers) = (view.mesh(), view.peers());
    let peer = |node: NodeId| peers.get(&ids::peer_id(&state.members.get(&node)?.peer)?);
    let (deployment, layers) = (state.deployment(model), meta.config.num_hidden_layers as u16);
    let mut stages = Vec::new();
    for (&slot, stage) in &deployment.stages {
        let running = deployment.running.get(&slot).filter(|running| running.stage.layers == stage.layers);
        let mut candidate = Candidate::new(slot, stage.layers.clone(), running.map_or(0, |it| it.kv_tokens as usize));
        candidate.is_usable = running.is_some();
        candidate.trunk = running.map_or(stage.trunk, |running| running.stage.trunk);
        stages.push(candidate);
    }
    if !deployment.is_staged() {
        stages.extend(state.members.keys().filter_map(|&node| whole_node(view, &state, &meta, node, peer(node))));
    }
    for stage in &mut stages {
        match stage.hop.slot.node {
            node if node == view.node() => describe_own(stage, loaded, &meta, deployment.is_staged()),
            node => {
                let advert = view.advert_of(node, peer(node)).unwrap_or_default();
                describe_peer(stage, peer(node), advert, &meta, deployment.is_staged());
            }
        }
    }
    let mut topology = Topology::new(model_tag(model), layers, stages);
    topology.round_trips = round_trips(view, &topology.stages);
    topology.names = state.labels().into_map();
    topology.prefers_exact = state.precision().preference == Preference::Exact;
    topology
}

/// A node that runs all layers is a route of one stage.
fn whole_node(
    view: &MeshView,
    state: &MeshState,
    meta: &ModelMeta,
    node: NodeId,
    peer: Option<&PeerView>,
) -> Option<Candidate> {
    let offer = view.offer_of(node, peer).filter(|offer| !offer.store_only)?;
    let placement = state.placement_of(meta.id);
    let layers = 0..meta.config.num_hidden_layers as u16;
    let mut candidate = Candidate::new(Slot::new(node, 0), layers, meta.sizes.kv_tokens(offer.kv_tokens as usize));
    candidate.trunk = offer.trunk?;
    candidate.is_usable = placement.is_some_and(|placement| placement.trunk_ready.contains(&node));
    Some(candidate)
}

fn describe_own(stage: &mut Candidate, loaded: &Loaded, meta: &ModelMeta, is_staged: bool) {
    let own = loaded.stage(stage.hop.slot.device);
    let Some(own) = own.filter(|own| own.meta.id == meta.id && layers_of(own) == stage.hop.layers) else {
        stage.is_usable = false;
        return;
    };
    // A lone engine needs no report in the log, which may lack a quorum.
    stage.is_usable |= !is_staged;
    stage.kv_tokens = loaded.kv_tokens_offered(&own.engine);
    (stage.trunk, stage.class) = (own.trunk, own.engine.class().to_string());
    stage.step = step(stage, meta, loaded.speed_of(stage.hop.slot.device));
}

fn describe_peer(
    stage: &mut Candidate,
    peer: Option<&PeerView>,
    advert: ModelAdvert,
    meta: &ModelMeta,
    is_staged: bool,
) {
    let Some(peer) = peer.filter(|peer| peer.liveness != Liveness::Down) else {
        stage.is_usable = false;
        return;
    };
    let device = stage.hop.slot.device;
    let offered = advert.stage_offer.as_ref().and_then(|offer| offer.devices.get(usize::from(device)));
    let idle_step = step(stage, meta, offered.and_then(|offer| offer.speed).or(advert.offer.speed));
    // Other programs may be using the machine.
    let free = peer.status.map_or(1.0, |status| f64::from(status.compute.max(16)) / 255.0);
    stage.step = idle_step.div_f64(free) + if peer.liveness == Liveness::Up { Duration::ZERO } else { SUSPECT_DELAY };
    if let Some(load) = advert.stage_loads.into_iter().find(|load| load.device == device) {
        (stage.class, stage.sessions) = (load.class, load.sessions.into());
        // The log has the pools of stages, but not those of nodes that run all layers.
        if !is_staged {
            stage.kv_tokens = load.kv_tokens as usize;
        }
    }
}

/// A rough time for one token, good enough to compare replicas: the stage's share of the weights that a token reads.
fn step(stage: &Candidate, meta: &ModelMeta, speed: Option<SpeedReport>) -> Duration {
    let bytes_per_second = speed.map_or(BYTES_PER_SECOND_UNKNOWN, |speed| match (stage.trunk, speed.sliced_bytes_s) {
        (Precision::Q4, Some([q4, _])) => q4,
        (Precision::Q8, Some([_, q8])) => q8,
        _ => speed.bytes_s,
    });
    // Speeds count bytes as the checkpoint has them.
    let expert_bytes = meta.sizes.experts().values().next().map_or(0, |bytes| bytes.nearest(Precision::Exact));
    let token_bytes = meta.sizes.trunk_bytes_read(Precision::Exact) + meta.sizes.pairs_per_token() * expert_bytes;
    let bytes = token_bytes as f64 * stage.hop.layers.len() as f64 / meta.config.num_hidden_layers.max(1) as f64;
    Duration::from_secs_f64(bytes / bytes_per_second.max(1 << 20) as f64)
}

/// This node measures its own links. For a link between two others it has their reports only if it leads. Otherwise it takes
/// the difference of its own round trips to them, which is right for nodes that share a site.
fn round_trips(view: &MeshView, stages: &[Candidate]) -> BTreeMap<(NodeId, NodeId), Duration> {
    let (own, reports) = (view.round_trips_us(), view.reports());
    let mut round_trips: BTreeMap<_, _> = own.iter().map(|(&node, &us)| ((view.node(), node), us)).collect();
    for (before, after) in stages.iter().flat_map(|a| stages.iter().map(move |b| (&a.hop, &b.hop))) {
        let (from, to) = (before.slot.node, after.slot.node);
        if before.layers.end == after.layers.start
            && let (Some(&a), Some(&b)) = (own.get(&from), own.get(&to))
        {
            let reported = reports.get(&from).and_then(|report| report.round_trip_us.get(&to));
            round_trips.insert((from, to), reported.copied().unwrap_or(a.abs_diff(b)));
        }
    }
    round_trips.into_iter().map(|(link, us)| (link, Duration::from_micros(us.into()))).collect()
}
