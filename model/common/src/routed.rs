//! Per-expert routing statistics of an engine's sessions.

use coel_weights::config::ModelSpec;

use crate::router::Route;

/// Routing counts. Both tables are `[num_hidden_layers][num_experts]`, and empty for a layer without experts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RoutedRows {
    /// Rows routed to each expert.
    pub rows: Vec<Vec<u32>>,
    /// Sum of squared gate weights, which scales the effect of an expert's squared output error.
    pub gate_energy: Vec<Vec<f32>>,
}

impl RoutedRows {
    /// All counts zero.
    pub fn zeroed(spec: &ModelSpec) -> Self {
        let width = |layer| if spec.is_sparse(layer) { spec.num_experts() } else { 0 };
        let widths = (0..spec.num_hidden_layers()).map(width);
        Self {
            rows: widths.clone().map(|width| vec![0; width]).collect(),
            gate_energy: widths.map(|width| vec![0.0; width]).collect(),
        }
    }

    /// Counts the routes of a batch's rows in one layer.
    pub fn add(&mut self, layer: u16, routes: &[Vec<Route>]) {
        let rows = &mut self.rows[usize::from(layer)];
        let energy = &mut self.gate_energy[usize::from(layer)];
        for route in routes.iter().flatten() {
            let expert = usize::from(route.expert);
            rows[expert] = rows[expert].saturating_add(1);
            energy[expert] += route.weight * route.weight;
        }
    }
}
