//! The node's side of shared matmuls: which members could help it, and whether it may help others.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_calls::internal::{BUSY_BELOW, HelperCandidate};
use coel_gossip::{Handle, Liveness};
use coel_os::sync::lock;
use coel_placement::internal::SITE_S;
use coel_store::NodeId;
use coel_store::internal::ModelSnapshot;

use crate::mesh::ModelView;
use crate::util::ids;

/// The age at which the power source is read again.
const POWER_AGE_MAX: Duration = Duration::from_secs(5);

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
    let stages = &state.record().deployment.stages;
    if stages.is_empty() {
        return state.placement().is_some_and(|placement| placement.trunk_ready.contains(&node));
    }
    stages.iter().any(|(slot, stage)| slot.node == node && stage.layers.len() == layers)
}

/// Decides whether this node may spend its CPU on the replies of others. Clones share their readings.
#[derive(Clone)]
pub(crate) struct SpareCpu {
    gossip: Handle,
    runtime: tokio::runtime::Handle,
    power: Arc<PowerReading>,
}

struct PowerReading {
    is_on_battery: AtomicBool,
    read_at: Mutex<Instant>,
}

impl SpareCpu {
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn new(gossip: Handle) -> Self {
        let power = PowerReading { is_on_battery: AtomicBool::new(true), read_at: Mutex::new(Instant::now()) };
        let spare = Self { gossip, runtime: tokio::runtime::Handle::current(), power: Arc::new(power) };
        spare.read_power();
        spare
    }

    /// Whether the machine is on mains power, and other programs leave its CPU free. It does not block.
    pub fn is_available(&self) -> bool {
        let mut read_at = lock(&self.power.read_at);
        if read_at.elapsed() >= POWER_AGE_MAX {
            *read_at = Instant::now();
            self.read_power();
        }
        let is_busy = self.gossip.status().is_some_and(|status| status.compute < BUSY_BELOW);
        !is_busy && !self.power.is_on_battery.load(Ordering::Relaxed)
    }

    fn read_power(&self) {
        let power = self.power.clone();
        self.runtime
            .spawn_blocking(move || power.is_on_battery.store(coel_os::power::is_on_battery(), Ordering::Relaxed));
    }
}
