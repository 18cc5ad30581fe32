//! Converts a KL budget into a price for each layer, using the ungated routes. Does no I/O.

use coel_common::router::Route;

use crate::nn::cost_gate::{CostGate, ExpertCosts};

/// Adjacent layers are grouped into bands that share a sensitivity, since each measurement costs a pass over the
/// samples.
pub(super) const BANDS: usize = 4;
/// A probe gate, which measures one band's sensitivity, has this fraction of the largest possible [`load`] in that
/// band. A smaller effect would be lost in rounding noise.
const PROBED_SHARE: f64 = 0.25;
/// The minimum sensitivity of a band relative to the mean, since its measurement may rest on few rows.
const SENSITIVITY_MIN: f64 = 0.25;

/// The routes of every row, by layer.
pub(super) type LayerRoutes<'a> = Vec<Vec<&'a [Route]>>;

fn band(layer: usize, layers: usize) -> usize {
    layer * BANDS / layers
}

/// For each band, the squared weight that `gate` would displace per token.
pub(super) fn load(gate: &CostGate, routes: &LayerRoutes<'_>) -> [f64; BANDS] {
    let mut load = [0.0; BANDS];
    for (layer, rows) in routes.iter().enumerate().filter(|(_, rows)| !rows.is_empty()) {
        let displaced = rows.iter().filter_map(|row| gate.shortcut(layer, row)).map(|shortcut| shortcut.displaced);
        let squares: f64 = displaced.map(|weight| f64::from(weight).powi(2)).sum();
        load[band(layer, routes.len())] += squares / rows.len() as f64;
    }
    load
}

/// Finds the lowest prices at which the weighted sum of the bands' loads is at most `limit`, and returns that gate.
/// Each band's price is proportional to its entry in `weights`.
fn cheapest(costs: &ExpertCosts, routes: &LayerRoutes<'_>, weights: [f64; BANDS], limit: f64) -> CostGate {
    let gate = |log_scale: f64| {
        let price = |layer| (log_scale.exp() * weights[band(layer, costs.len())]) as f32;
        CostGate::new(costs.clone(), (0..costs.len()).map(price).collect())
    };
    // Bands without load are skipped, since their weight may be infinite.
    let weighted = |gate: &CostGate| -> f64 {
        load(gate, routes).iter().zip(weights).filter(|(load, _)| **load > 0.0).map(|(load, by)| load * by).sum()
    };
    // Bisect the logarithm of the factor that all prices share.
    let mut low = -30.0;
    let mut high = 30.0;
    for _ in 0..16 {
        let middle = (low + high) / 2.0;
        if weighted(&gate(middle)) <= limit {
            high = middle;
        } else {
            low = middle;
        }
    }
    gate(high)
}

/// A gate that acts in one band only.
pub(super) fn probe(costs: &ExpertCosts, probed: usize, routes: &LayerRoutes<'_>) -> CostGate {
    let weights = std::array::from_fn(|band| if band == probed { 1.0 } else { f64::INFINITY });
    let most = load(&CostGate::new(costs.clone(), vec![0.0; costs.len()]), routes)[probed];
    cheapest(costs, routes, weights, PROBED_SHARE * most)
}

/// KL divergence per unit of squared displaced weight, for each band.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Sensitivities([f64; BANDS]);

impl Sensitivities {
    /// Takes the measured KL divergence and load of each band's probe. A band whose probe changed nothing gets the
    /// mean.
    pub(super) fn new(measured: &[(f64, f64)]) -> Self {
        let (kl, load) = measured.iter().fold((0.0, 0.0), |sum, (kl, load)| (sum.0 + kl, sum.1 + load));
        let mean = if kl > 0.0 && load > 0.0 { kl / load } else { 1.0 };
        Self(std::array::from_fn(|band| match measured[band] {
            (kl, load) if load > 0.0 => (kl / load).max(SENSITIVITY_MIN * mean),
            _ => mean,
        }))
    }

    /// The predicted KL divergence of a gate with this [`load`].
    pub(super) fn divergence(self, load: [f64; BANDS]) -> f64 {
        load.iter().zip(self.0).map(|(load, sensitivity)| load * sensitivity).sum()
    }

    /// The gate that is predicted to save the most time with a KL divergence of `kl`.
    pub(super) fn gate(self, costs: &ExpertCosts, routes: &LayerRoutes<'_>, kl: f64) -> CostGate {
        cheapest(costs, routes, self.0, kl)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The loads of the gate fitted to `kl`. Each of four layers has two rows, whose remote expert has a weight of 0.1
    /// and 0.3.
    fn loads(costs: [f32; 4], sensitivities: [f64; 4], kl: f64) -> [f64; 4] {
        let row = |weight: f32| [Route { expert: 0, weight: 1.0 - weight }, Route { expert: 1, weight }];
        let rows = [row(0.1), row(0.3)];
        let routes = vec![rows.iter().map(|row| &row[..]).collect(); 4];
        let costs = costs.map(|cost| vec![0.0, cost, 0.0]).into();
        load(&Sensitivities(sensitivities).gate(&costs, &routes, kl), &routes).map(|load| (load * 1e3).round() / 1e3)
    }

    #[test]
    fn the_budget_goes_to_light_experts_slow_hosts_and_insensitive_layers() {
        assert_eq!(loads([0.01; 4], [1.0; 4], 0.0), [0.0; 4]);
        assert_eq!(loads([0.01; 4], [1.0; 4], 0.03), [0.005; 4]);
        assert_eq!(loads([0.01, 0.01, 1.0, 0.01], [1.0; 4], 0.051), [0.0, 0.0, 0.05, 0.0]);
        assert_eq!(loads([0.01; 4], [100.0, 1.0, 100.0, 100.0], 0.051), [0.0, 0.05, 0.0, 0.0]);
        assert_eq!(loads([0.01; 4], [1.0; 4], 1.0), [0.05; 4]);
    }

    #[test]
    fn unmeasured_bands_get_a_nonzero_sensitivity() {
        let found = Sensitivities::new(&[(0.0, 0.0), (0.0, 1.0), (3.0, 1.0), (3.0, 1.0)]);
        assert_eq!(found, Sensitivities([2.0, 0.5, 3.0, 3.0]));
    }
}
