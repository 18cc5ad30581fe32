//! A gate that trades routing weight against the time spent waiting for expert hosts. Does no I/O.
//!
//! A layer's calls run in parallel, so a row waits for its slowest host. Avoiding a host therefore saves time only if
//! the row also avoids every host that is at least as slow. The gate does that when the time saved exceeds the layer's
//! price times the square of the displaced weight, which is the total routing weight of the replaced experts.

use std::hash::{Hash, Hasher};

use coel_common::router::{Route, Selector};

/// The seconds that a row waits for each expert, `[layers][experts]`. Local experts cost 0, and a dense layer has no
/// entries.
pub type ExpertCosts = Vec<Vec<f32>>;

/// One node's policy for routing around slow hosts. It is lossy: it changes the model's output.
#[derive(Clone, Debug, PartialEq)]
pub struct CostGate {
    costs: ExpertCosts,
    /// For each layer, the seconds that a row must save per unit of squared displaced weight.
    prices: Vec<f32>,
}

/// A cheaper choice of experts for one row.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Shortcut {
    /// The cost of the slowest expert that is still allowed.
    limit: f32,
    /// The weight of the experts that are given up.
    pub displaced: f32,
}

impl CostGate {
    pub(crate) fn new(costs: ExpertCosts, prices: Vec<f32>) -> Self {
        Self { costs, prices }
    }

    /// Bytes that identify the gate on every machine.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        self.costs.iter().flatten().chain(&self.prices).flat_map(|value| value.to_le_bytes()).collect()
    }

    /// The routes of one row, ascending. The top expert is always kept, and the router's weights are unchanged.
    /// Overwrites `logits`.
    pub(crate) fn route(&self, layer: usize, logits: &mut [f32], selector: &Selector) -> Vec<Route> {
        let routes = selector.route(logits);
        let Some(Shortcut { limit, .. }) = self.shortcut(layer, &routes) else { return routes };
        selector.route_among(logits, |expert| self.costs[layer][expert] <= limit)
    }

    /// The best shortcut for a row with the router's own `routes`, if any is worth its price.
    pub(crate) fn shortcut(&self, layer: usize, routes: &[Route]) -> Option<Shortcut> {
        let costs = self.costs.get(layer)?;
        let price = *self.prices.get(layer)?;
        let cost = |route: &Route| costs[usize::from(route.expert)];
        let top_route = routes.iter().rev().max_by(|a, b| a.weight.total_cmp(&b.weight))?;
        let top_cost = cost(top_route);
        let waited = wait(costs, routes);
        // A limit must allow the top expert, and exclude the slowest chosen one.
        let mut limits: Vec<f32> = costs.iter().copied().filter(|limit| (top_cost..waited).contains(limit)).collect();
        limits.sort_by(f32::total_cmp);
        limits.dedup();
        let options = limits.into_iter().filter_map(|limit| {
            let displaced: f32 = routes.iter().filter(|route| cost(route) > limit).map(|route| route.weight).sum();
            let gain = waited - limit - price * displaced * displaced;
            let has_enough = || costs.iter().filter(|cost| **cost <= limit).count() >= routes.len();
            (gain > 0.0 && has_enough()).then_some((gain, Shortcut { limit, displaced }))
        });
        options.max_by(|(a, _), (b, _)| a.total_cmp(b)).map(|(_, shortcut)| shortcut)
    }
}

impl Hash for CostGate {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.to_bytes().hash(state);
    }
}

/// The seconds that a row with these routes waits in a layer with these costs.
pub(crate) fn wait(costs: &[f32], routes: &[Route]) -> f32 {
    routes.iter().map(|route| costs[usize::from(route.expert)]).fold(0.0, f32::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The router picks experts 0, 1 and 2, with 0.4, 0.25 and 0.15.
    const PROBABILITIES: [f32; 6] = [0.4, 0.25, 0.15, 0.1, 0.06, 0.04];

    fn routes(costs: [f32; 6], price: f32, normalize: bool) -> Vec<Route> {
        CostGate::new(vec![costs.into()], vec![price]).route(
            0,
            &mut PROBABILITIES.map(f32::ln),
            &Selector::softmax(3, normalize),
        )
    }

    fn experts(costs: [f32; 6], price: f32) -> Vec<u16> {
        routes(costs, price, false).iter().map(|route| route.expert).collect()
    }

    #[test]
    fn slowest_host_is_avoided_first() {
        let costs = [0.0, 0.001, 0.05, 0.001, 0.0, 0.0];
        assert_eq!(experts(costs, 10.0), [0, 1, 2], "0.15 squared, times 10, is more than 49 ms");
        assert_eq!(experts(costs, 1.0), [0, 1, 3], "the fast host stays");
        assert_eq!(experts(costs, 0.001), [0, 4, 5], "no host is left");
    }

    #[test]
    fn nothing_changes_unless_the_wait_gets_shorter() {
        assert_eq!(experts([1.0, 1.0, 1.0, 0.0, 0.0, 0.0], 0.0), [0, 1, 2], "the likeliest expert is remote");
        assert_eq!(experts([0.0, 1.0, 1.0, 0.0, 1.0, 1.0], 0.0), [0, 1, 2], "too few experts are local");
        assert_eq!(experts([0.0, 0.0, 1.0, 0.0, 0.0, 0.0], f32::INFINITY), [0, 1, 2]);
    }

    #[test]
    fn gate_keeps_router_weights() {
        for (normalize, expected) in [(false, [0.4, 0.25, 0.1]), (true, [0.4, 0.25, 0.1].map(|weight| weight / 0.75))] {
            let found = routes([0.0, 0.0, 1.0, 0.0, 0.0, 0.0], 0.0, normalize);
            assert!(
                found.iter().zip(expected).all(|(route, weight)| (route.weight - weight).abs() < 1e-6),
                "{found:?}"
            );
        }
    }

    #[test]
    fn nan_router_logits_do_not_panic() {
        let gate = CostGate::new(vec![vec![0.0, 1.0, 0.0, 0.0]], vec![0.0]);
        assert_eq!(gate.route(0, &mut [f32::NAN; 4], &Selector::softmax(2, true)).len(), 2);
    }
}
