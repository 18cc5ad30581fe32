//! Keeps noisy measurements from leaving one node to page while another one's memory is unused.

use coel_store::Split;

use super::StageInput;
use super::capacity::Planner;
use super::choice::GAIN_MIN;
use super::contenders::Contender;

impl Planner<'_> {
    /// The best layout, allowing for noise if it pages.
    pub fn choose(&self) -> Option<Contender> {
        let input = self.input;
        let chosen = self.choose_as_measured()?;
        if !chosen.merit.pages || input.split != Split::Auto || input.devices.len() == 1 {
            return Some(chosen);
        }
        Some(self.or_shared(chosen))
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
