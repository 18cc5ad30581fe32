//! Derives from the nodes' statuses at which precision a request uses each part of the model. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Context, Result};
use coel_common::inventory::range_needs;
use coel_node::monitor::status::StatusDocument;
use coel_store::{ExpertId, Precision};
use coel_weights::config::ModelSpec;
use coel_weights::parts::PartKind;

use crate::cluster::layout::Route;

/// The precisions along one route.
#[derive(Debug, Default)]
pub(super) struct Precisions {
    /// Each stage's layers, in order.
    trunks: Vec<(Range<usize>, Precision)>,
    experts: BTreeMap<ExpertId, Precision>,
}

impl Precisions {
    /// A stage uses its own replica of an expert, and otherwise the most precise one.
    pub fn along(route: &Route, statuses: &[StatusDocument]) -> Result<Self> {
        let mut precisions = Self::default();
        for hop in &route.0 {
            let status = statuses.iter().find(|status| status.name == hop.node);
            let status = status.with_context(|| format!("the route has the unknown node {}", hop.node))?;
            let trunk = status.nodes.iter().find(|node| node.node_id == status.node_id).and_then(|node| node.trunk);
            precisions.trunks.push((hop.range(), trunk.with_context(|| format!("{} has no trunk", hop.node))?));
            for (expert, replicas) in &status.placement {
                let expert: ExpertId = expert.parse()?;
                // The maximum of these pairs is the stage's own replica if it has one.
                let served = replicas.iter().filter_map(|replica| {
                    let is_own = replica.node == status.node_id;
                    Some((is_own, replica.serves?))
                });
                if hop.range().contains(&usize::from(expert.layer))
                    && let Some((_, precision)) = served.max()
                {
                    precisions.experts.insert(expert, precision);
                }
            }
        }
        Ok(precisions)
    }

    pub fn of_expert(&self, expert: ExpertId) -> Option<Precision> {
        self.experts.get(&expert).copied()
    }

    /// Tied embeddings get the precision of the last stage, where they are the output head.
    pub fn of_trunk(&self, spec: &ModelSpec, name: &str) -> Option<Precision> {
        let part = PartKind::Trunk { name: name.to_owned() };
        self.trunks.iter().rfind(|(layers, _)| range_needs(spec, layers, &part)).map(|(_, precision)| *precision)
    }

    /// Whether the trunks of the first and the last stage differ in precision.
    pub fn ends_differ(&self) -> bool {
        self.trunks.first().zip(self.trunks.last()).is_some_and(|((_, first), (_, last))| first != last)
    }

    pub fn has_experts(&self) -> bool {
        !self.experts.is_empty()
    }

    /// Every precision that occurs.
    pub fn all(&self) -> BTreeSet<Precision> {
        self.trunks.iter().map(|(_, precision)| precision).chain(self.experts.values()).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::layout::tests::hops;
    use crate::cluster::settle::tests::status;

    #[test]
    fn a_stage_uses_its_own_replica_and_otherwise_the_most_precise_one() {
        let on = |node: u64, serves: Option<&str>| json!({"node": node, "precision": "exact", "serves": serves, "ready": false});
        let placement = json!({
            "0.0": [on(1, Some("q4")), on(2, Some("exact"))],
            "0.1": [on(1, None), on(2, Some("q4")), on(3, Some("q8"))],
            "1.0": [on(1, Some("q4")), on(2, Some("exact"))],
        });
        let statuses = [1, 2].map(|id| StatusDocument {
            placement: serde_json::from_value(placement.clone()).unwrap(),
            ..status(&format!("node-{id}"), &json!({"node_id": id}))
        });
        let precisions = Precisions::along(&Route(hops(&[("node-1", 0, 1), ("node-2", 1, 2)])), &statuses).unwrap();
        let found: Vec<_> = precisions.experts.into_values().collect();
        assert_eq!(found, [Precision::Q4, Precision::Q8, Precision::Exact]);
    }
}
