//! The assignment of layers to nodes, parsed from `coel status --json` and usage records. No I/O.

use std::fmt;
use std::ops::Range;

use coel_node::monitor::status::{DeploymentStatus, HopStatus, StageState};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A range of layers on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hop {
    /// The node's name.
    pub node: String,
    /// The half-open layer range `[start, end)`.
    pub layers: [usize; 2],
}

impl Hop {
    pub fn range(&self) -> Range<usize> {
        self.layers[0]..self.layers[1]
    }
}

/// The stages that a request passes, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route(pub Vec<Hop>);

impl Route {
    /// The route on which a reply ended; empty if its usage record has none.
    pub fn of_usage(usage: &Value) -> Self {
        Self::deserialize(&usage["coel"]["route"]).unwrap_or_default()
    }

    /// Whether the route runs each of `layers` layers exactly once, in order.
    pub fn tiles(&self, layers: usize) -> bool {
        let mut reached = 0;
        for hop in &self.0 {
            let [start, end] = hop.layers;
            if start != reached || end <= start {
                return false;
            }
            reached = end;
        }
        reached == layers
    }

    /// Whether the route has a stage on this node.
    pub fn uses(&self, node: &str) -> bool {
        self.0.iter().any(|hop| hop.node == node)
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |hop: &Hop| format!("{} (layers {}-{})", hop.node, hop.layers[0], hop.layers[1].max(1) - 1);
        f.write_str(&self.0.iter().map(describe).collect::<Vec<_>>().join(" → "))
    }
}

/// The deployment, as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layout {
    /// Every stage, replicas included. Empty unless the model is split by layers.
    pub stages: Vec<Hop>,
    /// The route that this node would choose for a request now.
    pub route: Route,
    /// Whether a stage is loading or down, or another layout is being prepared.
    pub is_changing: bool,
}

impl Layout {
    pub(crate) fn of(deployment: &DeploymentStatus) -> Self {
        let hop = |hop: &HopStatus| Hop { node: hop.name.clone(), layers: hop.layers.map(usize::from) };
        let is_loading = deployment.stages.iter().any(|stage| stage.state != StageState::Running);
        Self {
            stages: deployment.stages.iter().map(|stage| hop(&stage.hop)).collect(),
            route: Route(deployment.route.iter().map(hop).collect()),
            is_changing: is_loading || deployment.pending.is_some(),
        }
    }

    /// The stages on a node.
    pub fn stages_of(&self, node: &str) -> impl Iterator<Item = &Hop> {
        self.stages.iter().filter(move |stage| stage.node == node)
    }

    /// Whether the stages on the other nodes still form a complete route if `node` fails.
    pub(crate) fn survives(&self, node: &str) -> bool {
        let mut others: Vec<_> = self.stages.iter().filter(|stage| stage.node != node).collect();
        others.sort_by_key(|stage| stage.layers);
        // The layers at which a chain of stages from layer 0 can end.
        let mut reached = vec![0];
        for stage in others {
            if reached.contains(&stage.layers[0]) {
                reached.push(stage.layers[1]);
            }
        }
        self.stages.iter().map(|stage| stage.layers[1]).max().is_some_and(|end| reached.contains(&end))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn hops(hops: &[(&str, usize, usize)]) -> Vec<Hop> {
        hops.iter().map(|&(node, start, end)| Hop { node: node.into(), layers: [start, end] }).collect()
    }

    #[test]
    fn a_route_runs_every_layer_once() {
        let route = Route(hops(&[("a", 0, 3), ("b", 3, 6)]));
        assert_eq!(route.to_string(), "a (layers 0-2) → b (layers 3-5)");
        assert!(route.tiles(6) && !route.tiles(7));
        assert!(!Route(hops(&[("a", 0, 4), ("b", 3, 6)])).tiles(6) && !Route::default().tiles(6));
    }

    #[test]
    fn a_layout_survives_a_node_loss_only_if_other_stages_tile_the_layers() {
        let stages = hops(&[("a", 0, 3), ("b", 3, 6), ("c", 3, 6), ("d", 0, 4)]);
        let layout = Layout { stages, ..Layout::default() };
        assert_eq!(["a", "b", "c", "d"].map(|node| layout.survives(node)), [false, true, true, true]);
    }
}
