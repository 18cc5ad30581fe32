//! Keeps noisy measurements from leaving one node to page while another one's memory is unused.

use std::collections::BTreeSet;

use coel_store::{Precision, Split};

use super::StageInput;
use super::capacity::{EPSILON, Fitted, Planner};
use super::choice::GAIN_MIN;
use super::contenders::{Contender, Design, Merit};
use crate::budget::noise::level;
use crate::cost::device::DeviceSpeed;

/// The most that a disturbance is assumed to have slowed a benchmark down.
const DISTURBANCE_MAX: f64 = 8.0;
/// A layout is disk-bound if a token takes this many times as long as it would from memory.
const DISK_BOUND_SLOWDOWN: f64 = 2.0;

impl Planner<'_> {
    /// The best layout, allowing for noise if it pages.
    pub fn choose(&self) -> Option<Contender> {
        let input = self.input;
        let chosen = self.choose_as_measured()?;
        if !chosen.merit.pages || input.split != Split::Auto || input.devices.len() == 1 {
            return Some(chosen);
        }
        if let Some(undisturbed) = self.choose_undisturbed() {
            return Some(self.retimed(undisturbed));
        }
        let speeds = self.levelled_speeds();
        let disks = input.loss.disks().levelled();
        if input.is_held || (speeds == input.speeds && disks == *input.loss.disks()) {
            return Some(self.or_shared(chosen));
        }
        let loss = input.loss.clone().with_disks(disks);
        let levelled = StageInput { speeds, loss: &loss, ..input.clone() };
        let planner = Planner::new(&levelled);
        planner.choose_as_measured().map(|chosen| self.retimed(planner.or_shared(chosen)))
    }

    /// The best layout if the devices with disturbed benchmarks are as fast as the fastest one that pages. `None`
    /// unless there are such devices and that layout is disk-bound, in which case a wrong guess costs little.
    fn choose_undisturbed(&self) -> Option<Contender> {
        let input = self.input;
        let pagers = Vec::from_iter(self.pagers().into_iter().filter(|&device| input.speeds[device].is_measured));
        let mut speeds = input.speeds.clone();
        for &device in pagers.iter().filter(|&&device| input.disturbed.contains(&input.devices[device].slot)) {
            let others = pagers.iter().map(|&other| input.speeds[other]);
            let fastest = others.fold(input.speeds[device], |a, b| combined(a, b, f64::min));
            speeds[device] = combined(fastest, input.speeds[device].slowed(1.0 / DISTURBANCE_MAX), f64::max);
        }
        if speeds == input.speeds {
            return None;
        }
        let undisturbed = StageInput { speeds, disturbed: BTreeSet::new(), ..input.clone() };
        let planner = Planner::new(&undisturbed);
        let from_memory_s = pagers.iter().map(|&device| planner.token_s_from_memory(device)).fold(f64::MAX, f64::min);
        planner.choose().filter(|chosen| chosen.merit.token_s >= DISK_BOUND_SLOWDOWN * from_memory_s)
    }

    /// Seconds per token on a device that has all layers in memory, at the lowest precision.
    fn token_s_from_memory(&self, device: usize) -> f64 {
        let layers = self.all();
        let trunk = self.trunk(device, &layers, Precision::Q4);
        self.work(&Fitted { device, trunk, layers, fill: 0.0, excess: 0.0 }, &[]).token_s
    }

    /// The devices that may page and have only a benchmark, without GPUs that offload experts.
    fn pagers(&self) -> Vec<usize> {
        let input = self.input;
        let is_untimed = |device: &usize| !input.measured.contains(&input.devices[*device].slot);
        self.devices()
            .filter(|&it| input.devices[it].pages && input.speeds[it].host.is_none())
            .filter(is_untimed)
            .collect()
    }

    /// Takes a layout that was chosen with adjusted speeds, and predicts its timing again with the measured ones.
    fn retimed(&self, chosen: Contender) -> Contender {
        let Merit { pages, loss, context, exact, .. } = chosen.merit;
        let measured = match &chosen.design {
            Design::Chain(chain) => self.merit(&chain.stages[..chain.len], &chain.stages, &chain.spill),
            Design::Copies(nodes) | Design::Pooled(nodes) => {
                let has_nodes = |it: &Contender| matches!(&it.design, Design::Copies(others) | Design::Pooled(others) if others == nodes);
                let layouts = self.pooled().into_iter().chain(self.wholes()).filter(has_nodes);
                layouts.map(|it| it.merit).find(|merit| merit.pages == pages && (merit.exact - exact).abs() < EPSILON)
            }
        };
        let Some(measured) = measured else { return chosen };
        Contender { merit: Merit { pages, loss, context, exact, ..measured }, ..chosen }
    }

    /// The speeds, made equal among the devices that may page and differ only by noise.
    fn levelled_speeds(&self) -> Vec<DeviceSpeed> {
        let mut speeds = self.input.speeds.clone();
        let pagers = self.pagers();
        for at in Precision::ALL.map(|precision| precision as usize) {
            let byte_s = level(pagers.iter().map(|&device| (device, speeds[device].byte_s[at])).collect());
            let mac_s = level(pagers.iter().map(|&device| (device, speeds[device].mac_s[at])).collect());
            for device in &pagers {
                speeds[*device].byte_s[at] = byte_s[device];
                speeds[*device].mac_s[at] = mac_s[device];
            }
        }
        speeds
    }

    /// Replans a deployed layout in which one node pages alone, with the lower minimum gain that applies when a node
    /// joins. A new node's first measurements are its worst, and the usual hysteresis would keep that node unused.
    fn or_shared(&self, chosen: Contender) -> Contender {
        let gain_min = self.input.gain_min;
        let keeps_gain_min = gain_min <= GAIN_MIN || gain_min.is_infinite();
        if !chosen.is_deployed || !chosen.is_one_device() || keeps_gain_min {
            return chosen;
        }
        let joining = StageInput { gain_min: GAIN_MIN, ..self.input.clone() };
        let other = Planner::new(&joining).choose_as_measured();
        other.filter(|it| !it.is_one_device()).unwrap_or(chosen)
    }
}

/// Applies `pick` to each cost of two devices.
fn combined(a: DeviceSpeed, b: DeviceSpeed, pick: fn(f64, f64) -> f64) -> DeviceSpeed {
    let byte_s = std::array::from_fn(|at| pick(a.byte_s[at], b.byte_s[at]));
    let mac_s = std::array::from_fn(|at| pick(a.mac_s[at], b.mac_s[at]));
    DeviceSpeed { byte_s, mac_s, ..a }
}
