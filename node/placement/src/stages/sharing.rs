//! Keeps noisy measurements from leaving one node to page while another one's memory is unused.

use coel_store::{Precision, Split};

use super::StageInput;
use super::capacity::Planner;
use super::choice::GAIN_MIN;
use super::contenders::Contender;
use crate::budget::disk_rate::can_measure_disk;
use crate::cost::speed::round_trip_s;

/// A round trip up to this long may consist of waits for a CPU on busy machines.
const BUSY_ROUND_TRIP_S: f64 = 20e-3;
/// The ping between idle machines on a wired network.
const IDLE_PING_US: u32 = 100;

impl StageInput<'_> {
    /// The input as if waits for a CPU explained all differences between devices, and all short round trips.
    fn undisturbed(&self) -> Self {
        let mut input = self.clone();
        let exact = Precision::Exact as usize;
        if let Some(fastest) = self.speeds.iter().min_by(|a, b| a.byte_s[exact].total_cmp(&b.byte_s[exact])) {
            input.speeds.fill(*fastest);
        }
        for seconds in input.links.round_trip_s.values_mut() {
            if *seconds <= BUSY_ROUND_TRIP_S {
                *seconds = round_trip_s(IDLE_PING_US);
            }
        }
        input
    }
}

impl Planner<'_> {
    /// The best layout, allowing for noise if it pages.
    pub fn choose(&self) -> Option<Contender> {
        let input = self.input;
        let chosen = self.choose_as_measured()?;
        if !chosen.merit.pages || input.split != Split::Auto || input.devices.len() == 1 {
            return Some(chosen);
        }
        let is_benchmarked = input.speeds.iter().any(|speed| speed.is_measured);
        if can_measure_disk(input.sizes) || !is_benchmarked {
            return Some(self.or_shared(chosen));
        }
        // With so small a model, the reads that a second cache saves per token take less than one wait for a CPU.
        let undisturbed = input.undisturbed();
        let planner = Planner::new(&undisturbed);
        let chosen = planner.choose_as_measured()?;
        Some(planner.or_shared(chosen))
    }

    /// Replaces a node that pages alone for the same gain as when another node joins. A new node's first measurements
    /// are its worst, and the usual hysteresis would make their verdict last.
    fn or_shared(&self, chosen: Contender) -> Contender {
        let gain_min = self.input.gain_min;
        if !chosen.is_deployed || !chosen.is_one_device() || gain_min <= GAIN_MIN || gain_min.is_infinite() {
            return chosen;
        }
        let joining = StageInput { gain_min: GAIN_MIN, ..self.input.clone() };
        let other = Planner::new(&joining).choose_as_measured();
        other.filter(|it| !it.is_one_device()).unwrap_or(chosen)
    }
}
