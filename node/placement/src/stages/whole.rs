//! Estimates the mode without stages with the cost model of stages, so that the two can be compared.
//!
//! Every node that holds the whole trunk keeps as many whole layers of experts as it can and calls its peers for the rest. A
//! node without the trunk sends its requests to the one that answers soonest.

use coel_store::Precision;

use super::capacity::{FILL_MAX, Fitted, Level, Planner, Room};
use super::choice::Merit;
use super::timing::Timing;
use crate::experts::planner::plan_replicated;
use crate::plan::{Candidate, Current};

/// Steps of the bisection for the quality that the pooled memory reaches.
const BISECTIONS: usize = 16;

/// A device that holds the whole trunk.
struct Home {
    device: usize,
    trunk: Precision,
    room: Room,
}

impl Planner<'_> {
    fn homes(&self) -> Vec<Home> {
        let home = |device: usize| {
            let trunk = self.input.devices[device].whole_trunk?;
            let room = self.room(device, &self.all(), trunk).unwrap_or(Room { memory_bytes: 0, disk_bytes: 0 });
            Some(Home { device, trunk, room })
        };
        self.devices().filter_map(home).collect()
    }

    /// Whether a device holds the whole model at the best precisions that it accepts.
    pub fn holds_everything(&self, device: usize) -> bool {
        self.input.devices[device].whole_trunk.is_some()
            && self.fit(device, self.all(), Level::new(Precision::Exact, FILL_MAX)).is_some()
    }

    /// Whether that is true of every device that holds the whole trunk.
    pub fn are_homes_complete(&self) -> bool {
        self.homes().iter().all(|home| self.holds_everything(home.device))
    }

    /// The share of all experts that so many bytes of a home hold at `fill`.
    fn share(&self, home: &Home, bytes: u64, fill: f64) -> f64 {
        let mix = self.mix(home.device, &self.all(), fill);
        match mix.total_bytes() {
            _ if !self.can_hold(home.device, &self.all()) => 0.0,
            0.0 => 1.0,
            all => (bytes.saturating_sub(self.reserve_bytes(&mix)) as f64 / all).min(1.0),
        }
    }

    /// How well the mesh would serve without stages; `None` if it could not hold the model.
    pub fn whole(&self) -> Option<Merit> {
        let homes = self.homes();
        let in_memory = |home: &Home, fill| self.share(home, home.room.memory_bytes, fill);
        let strict = |home: &Home| self.admits(home.device, Level::BEST);
        let is_lossless =
            homes.iter().filter(|home| strict(home)).map(|home| in_memory(home, FILL_MAX)).sum::<f64>() >= 1.0;
        let pooled = |fill| homes.iter().map(|home| in_memory(home, fill)).sum::<f64>();
        let (mut fill, mut too_much) = (if is_lossless || pooled(FILL_MAX) >= 1.0 { FILL_MAX } else { 0.0 }, FILL_MAX);
        for _ in 0..BISECTIONS {
            let middle = fill.midpoint(too_much);
            *if pooled(middle) >= 1.0 { &mut fill } else { &mut too_much } = middle;
        }
        let on_disk = |home: &Home| match self.can_page(home.device, home.room) {
            true => self.share(home, home.room.disk_bytes, 0.0),
            false => in_memory(home, 0.0),
        };
        if homes.iter().map(on_disk).sum::<f64>() < 1.0 {
            return None;
        }
        let hosts: Vec<&Home> = homes.iter().filter(|home| !is_lossless || strict(home)).collect();
        let timing = |home: &Home| {
            let excess = 1.0 - in_memory(home, fill);
            let stage = Fitted { device: home.device, layers: self.all(), trunk: home.trunk, fill, excess };
            let cost_s = |peer: &Home| Timing::default().with(self.work(&stage, &[(peer.device, excess)])).request_s();
            let peers = hosts.iter().filter(|peer| peer.device != home.device);
            let mut peers: Vec<_> = peers.map(|peer| (cost_s(peer), *peer)).collect();
            peers.sort_by(|a, b| a.0.total_cmp(&b.0));
            let mut missing = excess;
            let take = |(_, peer): (f64, &Home)| {
                let share = in_memory(peer, fill).min(missing);
                missing -= share;
                (peer.device, share)
            };
            Timing::default().with(self.work(&stage, &peers.into_iter().map(take).collect::<Vec<_>>()))
        };
        let timings: Vec<Timing> = homes.iter().map(timing).collect();
        let (mut request_s, mut tokens_s, mut trunk_loss) = (0.0, 0.0, 0.0);
        for &(entry, share) in &self.entries {
            let has_trunk = self.input.devices[entry].whole_trunk.is_some();
            let usable = homes.iter().zip(&timings).filter(|(home, _)| !has_trunk || home.device == entry);
            let ways = usable.map(|(home, timing)| (home, timing.delayed(2.0 * self.hop_s(entry, home.device))));
            let (_, timing) = ways.min_by(|a, b| a.1.request_s().total_cmp(&b.1.request_s()))?;
            request_s += share * timing.request_s();
            tokens_s += share / timing.token_s();
        }
        for home in &homes {
            trunk_loss += self.trunk_loss(&self.all(), home.trunk) / homes.len() as f64;
        }
        // The mean over the hosts of a figure of their experts, by how many each holds.
        let held = hosts.iter().map(|home| in_memory(home, fill).max(f64::MIN_POSITIVE)).sum::<f64>();
        let (mut loss, mut exact) = (trunk_loss, 0.0);
        for home in &hosts {
            let (mix, share) =
                (self.mix(home.device, &self.all(), fill), in_memory(home, fill).max(f64::MIN_POSITIVE) / held);
            loss += share * self.expert_loss(&mix);
            exact += share * self.exact_share(&mix);
        }
        Some(Merit { pages: pooled(0.0) < 1.0, loss, request_s, tokens_s, exact })
    }

    /// Whether the expert planner finds a placement without stages. The estimate ignores that experts cannot be divided.
    pub fn is_whole_feasible(&self) -> bool {
        let candidates =
            self.homes().into_iter().filter_map(|Home { device, room, .. }| self.candidate(device, room, true));
        let candidates: Vec<Candidate> = candidates.collect();
        let is_ample =
            self.homes().iter().map(|home| self.share(home, home.room.memory_bytes, 0.0)).sum::<f64>() >= 2.0;
        is_ample || plan_replicated(self.input.experts, &candidates, &Current::new(), self.input.loss, 1).is_ok()
    }
}
