//! The main job's checks of a split by layers.

use std::path::Path;

use anyhow::Result;
use coel_placement::size::Size;
use coel_store::{Precision, Split};
use serde_json::{Value, json};

use crate::ask::Answer;
use crate::checkpoint::shares::Shares;
use crate::cluster::layout::{Hop, Route};
use crate::cluster::mesh::Mesh;
use crate::cluster::stages::view;

/// Factor by which the loaded trunk may exceed its blobs, for alignment and widened norms.
const TRUNK_SLACK: f64 = 1.05;

/// The split of the model, and the weights that each node loaded for it.
#[derive(Debug)]
pub(crate) struct Staging {
    split: Split,
    layers: usize,
    experts: usize,
    /// From the reply's usage record.
    route: Route,
    nodes: Vec<NodeShare>,
}

#[derive(Debug)]
struct NodeShare {
    name: String,
    stages: Vec<Hop>,
    experts: usize,
    trunk_bytes: u64,
    /// The limit on `trunk_bytes`: its stages' trunk at the checkpoint's precision, times [`TRUNK_SLACK`].
    trunk_bytes_max: u64,
}

impl Staging {
    /// Queries the nodes. `model` needs only the checkpoint's headers.
    pub async fn of(mesh: &Mesh, model: &Path, answer: &Answer) -> Result<Self> {
        let shares = Shares::of(model, Precision::Exact, 0)?;
        let mut nodes = Vec::new();
        for node in mesh.nodes() {
            let (status, layout) = view(node).await?;
            let stages: Vec<_> = layout.stages_of(node.name()).cloned().collect();
            let trunks = stages.iter().map(|stage| shares.sizes.of_range(stage.range()).trunk_bytes(Precision::Exact));
            nodes.push(NodeShare {
                name: status.name,
                experts: status.own.experts,
                trunk_bytes: status.own.ledger.map_or(0, |ledger| ledger.trunk_bytes),
                trunk_bytes_max: (trunks.sum::<u64>() as f64 * TRUNK_SLACK) as u64,
                stages,
            });
        }
        let split = mesh.launcher().split();
        let route = Route::of_usage(&answer.usage);
        Ok(Self { split, layers: shares.layers(), experts: shares.sizes.experts().len(), route, nodes })
    }

    /// Whether the model is split by layers.
    pub fn is_staged(&self) -> bool {
        self.nodes.iter().any(|node| !node.stages.is_empty())
    }

    pub fn failures(&self) -> Vec<String> {
        let mut failures = Vec::new();
        let must_split = self.split == Split::Layers && self.nodes.len() > 1;
        if !self.route.tiles(self.layers) {
            failures.push(format!("the route should run all {} layers, but is: {}", self.layers, self.route));
        } else if must_split && self.route.0.len() < 2 {
            failures.push(format!("the route should have at least two stages, but is: {}", self.route));
        }
        if self.split == Split::Experts && self.is_staged() {
            failures.push("the model is split by layers despite --split experts".into());
        }
        if !self.is_staged() {
            return failures;
        }
        for node in &self.nodes {
            let NodeShare { name, trunk_bytes, trunk_bytes_max, .. } = node;
            if !node.stages.is_empty() && *trunk_bytes == 0 {
                failures.push(format!("{name} has a stage, but has loaded no trunk"));
            }
            if trunk_bytes > trunk_bytes_max {
                let loaded = Size(*trunk_bytes);
                let needed = Size(*trunk_bytes_max);
                failures.push(format!("{name} has loaded {loaded} of the trunk, but its layers need at most {needed}"));
            }
            let layers: usize = node.stages.iter().map(|stage| stage.range().len()).sum();
            if must_split && layers == self.layers {
                failures.push(format!("{name} holds the whole trunk"));
            }
            if must_split && self.experts > 0 && node.experts == self.experts {
                failures.push(format!("{name} holds every expert"));
            }
        }
        failures
    }

    /// Adds the findings to the report's JSON document.
    pub fn add_to(&self, report: &mut Value) {
        report["split"] = self.split.name().into();
        report["route"] = json!(self.route);
        for (index, node) in self.nodes.iter().enumerate() {
            report["nodes"][index]["stages"] = node.stages.iter().map(|stage| json!(stage.layers)).collect();
            report["nodes"][index]["trunk_bytes"] = node.trunk_bytes.into();
        }
    }

    /// The line below the table, for a model that is split by layers.
    pub fn summary(&self, tokens_per_s: f64) -> String {
        let trunks = self.nodes.iter().map(|node| format!("{} on {}", Size(node.trunk_bytes), node.name));
        let trunks = trunks.collect::<Vec<_>>().join(", ");
        format!("{tokens_per_s:.1} tokens/s; route: {}\nTrunk loaded: {trunks}", self.route)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::layout::tests::hops;

    #[test]
    fn a_mesh_that_does_not_really_split_fails_the_run() {
        let good = || {
            let route = hops(&[("a", 0, 3), ("b", 3, 6)]);
            let node = |hop: &Hop| NodeShare {
                name: hop.node.clone(),
                stages: vec![hop.clone()],
                experts: 5,
                trunk_bytes: 50,
                trunk_bytes_max: 52,
            };
            let nodes = route.iter().map(node).collect();
            Staging { split: Split::Layers, layers: 6, experts: 10, route: Route(route), nodes }
        };
        assert_eq!(good().failures(), [""; 0]);
        type Case = (fn(&mut Staging), &'static str);
        let cases: [Case; 7] = [
            (|run| run.route.0.truncate(1), "all 6 layers"),
            (|run| run.route = Route(hops(&[("a", 0, 6)])), "two stages"),
            (|run| run.split = Split::Experts, "despite"),
            (|run| run.nodes[1].trunk_bytes = 100, "b has loaded"),
            (|run| run.nodes[1].trunk_bytes = 0, "no trunk"),
            (|run| run.nodes[0].stages = hops(&[("a", 0, 6)]), "a holds the whole trunk"),
            (|run| run.nodes[0].experts = 10, "a holds every expert"),
        ];
        for (change, expected) in cases {
            let mut run = good();
            change(&mut run);
            let failures = run.failures();
            assert!(failures.len() == 1 && failures[0].contains(expected), "{expected}: {failures:?}");
        }
    }
}
