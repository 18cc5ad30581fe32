//! Decides among equally fast stages by the layers that they move.

use super::capacity::{Fitted, Planner};

/// Predicted times within this factor of each other differ only by the noise of measurements.
const EQUAL_WITHIN: f64 = 1.05;

impl Planner<'_> {
    /// The layers of `stages` that their devices do not run now. Zero while no stages are deployed.
    pub fn moved_layers(&self, stages: &[Fitted]) -> usize {
        let Some(deployed) = self.input.incumbents.first().filter(|stages| !stages.is_empty()) else { return 0 };
        let moved = |stage: &Fitted| {
            let own = deployed.get(&self.input.devices[stage.device].slot);
            stage.layers.clone().filter(|&layer| own.is_none_or(|own| !own.layers.contains(&(layer as u16)))).count()
        };
        stages.iter().map(moved).sum()
    }

    /// Of the options that are as fast as the best, the one that moves least. Each comes with its predicted time.
    pub fn least_moving(&self, timed: Vec<(f64, Vec<Fitted>)>) -> Option<Vec<Fitted>> {
        let best_s = timed.iter().map(|(seconds, _)| *seconds).reduce(f64::min)?;
        let rank =
            |(seconds, stages): &(f64, Vec<Fitted>)| (*seconds > EQUAL_WITHIN * best_s, self.moved_layers(stages));
        let least = timed.into_iter().min_by(|a, b| rank(a).cmp(&rank(b)).then(a.0.total_cmp(&b.0)));
        least.map(|(_, stages)| stages)
    }
}
