//! The node's side of shared matmuls: which members could help it, and whether it may help others.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_calls::hosts::BUSY_BELOW;
use coel_calls::shares::recruiter::HelperCandidate;
use coel_gossip::membership::liveness::Liveness;
use coel_os::sync::lock;
use coel_placement::SITE_S;
use coel_store::{ModelSnapshot, NodeId};
use tracing::debug;

use crate::mesh::{MeshView, ModelView};
use crate::util::ids;

/// The age at which the power source is read again.
const POWER_AGE_MAX: Duration = Duration::from_secs(5);
/// An answer is reused this long, since calls come hundreds of times a second.
const ANSWER_AGE_MAX: Duration = Duration::from_millis(50);

/// The live members at this node's site that run all layers. Each tells itself whether it can help.
pub(super) fn helper_candidates(view: &ModelView) -> Vec<HelperCandidate> {
    let state = view.snapshot();
    let Some(layers) = view.meta().map(|meta| meta.spec().num_hidden_layers()) else { return Vec::new() };
    let peers = view.peers();
    let others = state.members.iter().filter(|(node, _)| **node != view.node() && runs_all(&state, **node, layers));
    let candidates = others.filter_map(|(&node, member)| {
        let peer = ids::peer_id(&member.peer)?;
        let round_trip = peers.get(&peer).filter(|peer| peer.liveness != Liveness::Down)?.rtt?.least;
        (round_trip.as_secs_f64() < SITE_S).then_some(HelperCandidate { node, peer, round_trip })
    });
    candidates.collect()
}

fn runs_all(state: &ModelSnapshot, node: NodeId, layers: usize) -> bool {
    let Some(placed) = state.placement() else { return false };
    let mut loaded = state.record().deployment.loaded(placed, layers as u16);
    loaded.any(|(slot, range)| slot.node == node && range.len() == layers)
}

/// Decides whether this node may spend its CPU on the replies of others. Clones share their readings.
#[derive(Clone)]
pub(crate) struct SpareCpu {
    view: MeshView,
    runtime: tokio::runtime::Handle,
    is_on_battery: Arc<AtomicBool>,
    readings: Arc<Mutex<SpareReadings>>,
}

struct SpareReadings {
    power_read_at: Instant,
    /// The latest answer, and its time.
    answer: Option<(bool, Instant)>,
}

impl SpareCpu {
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn new(view: MeshView) -> Self {
        let spare = Self {
            view,
            runtime: tokio::runtime::Handle::current(),
            is_on_battery: Arc::new(AtomicBool::new(true)),
            readings: Arc::new(Mutex::new(SpareReadings { power_read_at: Instant::now(), answer: None })),
        };
        spare.read_power();
        spare
    }

    /// Whether the machine is on mains power, and neither the node nor other programs need its CPU. It does not block.
    pub fn is_available(&self) -> bool {
        let now = Instant::now();
        let mut readings = lock(&self.readings);
        if let Some((answer, _)) = readings.answer.filter(|(_, at)| now < *at + ANSWER_AGE_MAX) {
            return answer;
        }
        if now >= readings.power_read_at + POWER_AGE_MAX {
            readings.power_read_at = now;
            self.read_power();
        }
        let is_on_battery = self.is_on_battery.load(Ordering::Relaxed);
        let has_outside_load = self.view.gossip().status().is_some_and(|status| status.compute < BUSY_BELOW);
        let is_idle = self.view.serving_signal().is_idle() && self.view.offer().work().steps().is_empty();
        let answer = is_idle && !has_outside_load && !is_on_battery;
        if !answer {
            debug!(is_idle, has_outside_load, is_on_battery, "this node has no CPU to spare for a peer's matmuls");
        }
        readings.answer = Some((answer, now));
        answer
    }

    fn read_power(&self) {
        let is_on_battery = self.is_on_battery.clone();
        self.runtime.spawn_blocking(move || is_on_battery.store(coel_os::power::is_on_battery(), Ordering::Relaxed));
    }
}
