//! Checks a scenario's expectations of which nodes compute and which hold no trunk.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coel_placement::size::Size;
use coel_store::Split;
use serde::Deserialize;
use tokio::task::JoinSet;

use super::scenario::Scenario;
use super::values::Time;
use crate::cluster::client::Client;
use crate::cluster::layout::Route;
use crate::cluster::mesh::Mesh;
use crate::cluster::stages::view;

/// An expectation that a node does or does not compute, as a stage or an expert host, during an interval of the
/// disturbed run.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Work {
    node: String,
    from: Option<Time>,
    until: Time,
    used: bool,
}

impl Work {
    /// Reads the node's row counters at `from` and `until`, and returns a failure message if the expectation is not
    /// met.
    async fn watch(self, client: Client, begun: Instant) -> Option<String> {
        let rows_at = async |at: Duration| {
            tokio::time::sleep_until((begun + at).into()).await;
            let metrics = client.metrics().await?;
            anyhow::Ok(metrics.get("coel_flight_rows_total")? + metrics.get("coel_rows_served_total")?)
        };
        let Self { node, until: Time(until), used, .. } = &self;
        let from = self.from.map(|at| at.0).unwrap_or_default();
        let before = rows_at(from).await;
        let after = rows_at(*until).await;
        match before.and_then(|before| Ok(after? - before)) {
            Ok(rows) if (rows > 0.0) == *used => None,
            Ok(rows) => {
                let expected = if *used { "used" } else { "unused" };
                Some(format!("{node} should be {expected} from {from:?} to {until:?}, but computed {rows} rows"))
            }
            Err(error) => Some(format!("cannot tell whether {node} is used from {from:?} to {until:?}: {error:#}")),
        }
    }
}

/// Validates `split`, `expect.work` and `expect.entry_only`.
pub fn check(scenario: &Scenario) -> Result<()> {
    let is_unset = scenario.split.is_none() && scenario.expect.work.is_empty() && scenario.expect.entry_only.is_empty();
    ensure!(
        is_unset || scenario.nodes.iter().all(|node| node.run.is_none()),
        "split, expect.work and expect.entry_only are for nodes that run coel; leave them out"
    );
    scenario.expect.entry_only.iter().try_for_each(|name| scenario.check_name("expect.entry_only", name))?;
    for Work { node, from, until, .. } in &scenario.expect.work {
        scenario.check_name("expect.work", node)?;
        ensure!(*from < Some(*until), "expect.work: until = {:?} for {node} is not after its from", until.0);
    }
    Ok(())
}

/// Starts watching the nodes at the start of the disturbed run. Each task returns a failure, if it finds one.
pub fn watch(scenario: &Scenario, mesh: &Mesh) -> JoinSet<Option<String>> {
    let mut watchers = JoinSet::new();
    let begun = Instant::now();
    for work in &scenario.expect.work {
        watchers.spawn(work.clone().watch(Client::on_machine_of(&mesh.nodes()[scenario.index(&work.node)]), begun));
    }
    watchers
}

/// A failure for each entry-only node that holds a trunk now.
pub async fn trunk_failures(scenario: &Scenario, mesh: &Mesh) -> Result<Vec<String>> {
    let mut failures = Vec::new();
    for name in &scenario.expect.entry_only {
        let status = mesh.nodes()[scenario.index(name)].status().await?;
        let bytes = status.own.ledger.map_or(0, |ledger| ledger.trunk_bytes);
        if bytes > 0 {
            failures.push(format!("{name} should be entry-only, but holds {} of trunk", Size(bytes)));
        }
    }
    Ok(failures)
}

/// Describes the current route of each responding node that gets requests. Empty with `--split experts`.
pub async fn describe(scenario: &Scenario, mesh: &Mesh) -> Vec<String> {
    if mesh.launcher().split() == Split::Experts {
        return Vec::new();
    }
    let mut routes = Vec::new();
    for index in scenario.asked() {
        if let Ok((status, layout)) = view(&mesh.nodes()[index]).await
            && layout.route != Route::default()
        {
            routes.push(format!("route from {}: {}", status.name, layout.route));
        }
    }
    routes
}
