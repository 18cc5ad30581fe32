//! Each node's resource usage in the main job: downloads, peak memory and disk space.
//!
//! Downloads come from the node's metrics; the rest is measured from outside, on its process and in its data folder.

use std::path::Path;

use anyhow::{Context, Result};
use coel_os::file::Stamp;
use coel_placement::size::Size;
use comfy_table::{CellAlignment, ColumnConstraint, Table, presets};
use serde_json::Value;

use crate::ask::local_client;
use crate::checkpoint::remote::Remote;
use crate::cluster::gpu::GpuShare;
use crate::cluster::mesh::Mesh;
use crate::main_job::peaks::Peaks;
use crate::main_job::report::Report;

/// Peak memory allowed above a node's budget, including during the pull or import.
pub(crate) const PEAK_SLACK_BYTES: u64 = 150 << 20;
const DOWNLOADED_METRIC: &str = "coel_cloud_received_bytes_total ";

/// The usage of all nodes, in the order of the report.
#[derive(Debug)]
pub(crate) struct Usage {
    nodes: Vec<NodeUsage>,
    /// For a pull: the size of one copy, and the most that may be downloaded.
    pull: Option<(u64, u64)>,
    gpu: Option<GpuShare>,
}

#[derive(Debug)]
struct NodeUsage {
    name: String,
    hub_bytes: u64,
    budget_bytes: u64,
    peak_rss_bytes: u64,
    disk_bytes: u64,
}

impl Usage {
    /// Measures the running nodes.
    pub(crate) async fn of(mesh: &Mesh, report: &Report, pulled: Option<&Remote>, peaks: &Peaks) -> Result<Self> {
        let client = local_client().build()?;
        let mut nodes = Vec::new();
        for (node, reported) in mesh.nodes().iter().zip(&report.nodes) {
            let name = node.name().to_owned();
            let metrics = client.get(format!("{}/metrics", node.api()?)).send().await?.text().await?;
            let hub_bytes = metrics.lines().find_map(|line| line.strip_prefix(DOWNLOADED_METRIC)?.parse().ok());
            nodes.push(NodeUsage {
                hub_bytes: hub_bytes.with_context(|| format!("{name} does not report its downloads"))?,
                // With offload, `--memory` is only the host's part of the budget.
                budget_bytes: if mesh.gpu().is_some() {
                    reported.memory_budget_bytes
                } else {
                    node.spec().memory_bytes
                },
                peak_rss_bytes: node
                    .pid()
                    .and_then(|pid| peaks.of(pid))
                    .with_context(|| format!("{name} has exited"))?,
                disk_bytes: disk_bytes(&node.data()),
                name,
            });
        }
        let pull = pulled.map(|remote| (remote.bytes(), remote.download_limit(nodes.len())));
        Ok(Self { nodes, pull, gpu: mesh.gpu().copied() })
    }

    /// The resident memory that a GPU may add to each node.
    pub(crate) fn driver_bytes(&self) -> u64 {
        self.gpu.as_ref().map_or(0, GpuShare::host_allowance_bytes)
    }

    fn peak_limit_bytes(&self, node: &NodeUsage) -> u64 {
        node.budget_bytes + PEAK_SLACK_BYTES + self.driver_bytes()
    }

    fn hub_bytes(&self) -> u64 {
        self.nodes.iter().map(|node| node.hub_bytes).sum()
    }

    /// Every limit that was exceeded.
    pub(crate) fn failures(&self) -> Vec<String> {
        let mut failures = Vec::new();
        for node in &self.nodes {
            let limit_bytes = self.peak_limit_bytes(node);
            if node.peak_rss_bytes > limit_bytes {
                failures.push(format!(
                    "{} peaked at {} and may use {} with a budget of {}",
                    node.name,
                    Size(node.peak_rss_bytes),
                    Size(limit_bytes),
                    Size(node.budget_bytes)
                ));
            }
        }
        if let Some((copy_bytes, limit_bytes)) = self.pull
            && self.hub_bytes() > limit_bytes
        {
            failures.push(format!("{} was downloaded; one copy has {}", Size(self.hub_bytes()), Size(copy_bytes)));
        }
        failures
    }

    /// Adds the figures to the report's JSON document.
    pub(crate) fn add_to(&self, report: &mut Value) {
        report["hub_bytes"] = self.hub_bytes().into();
        report["checkpoint_bytes"] = self.pull.map(|(copy_bytes, _)| copy_bytes).into();
        report["gpu_share_bytes"] = self.gpu.map(|gpu| gpu.bytes).into();
        for (index, usage) in self.nodes.iter().enumerate() {
            let node = &mut report["nodes"][index];
            node["hub_bytes"] = usage.hub_bytes.into();
            node["peak_rss_bytes"] = usage.peak_rss_bytes.into();
            node["peak_limit_bytes"] = self.peak_limit_bytes(usage).into();
            node["disk_bytes"] = usage.disk_bytes.into();
        }
    }

    /// The main job's table, with one row per node. It fits 100 columns. Nodes do not count the rows that they compute
    /// as a stage of a peer's request, so stages have no such column.
    pub(crate) fn table(&self, report: &Report, is_staged: bool) -> Table {
        const HEADER: [&str; 8] =
            ["node", "experts", "rows", "downloaded", "from peers", "memory\nbudget", "peak\nmemory", "peak\nlimit"];
        let mut table = Table::new();
        table.load_style(presets::UTF8_FULL_CONDENSED).set_header(HEADER);
        for (usage, node) in self.nodes.iter().zip(&report.nodes) {
            table.add_row([
                node.name.clone(),
                node.precisions.to_string().replace(", ", "\n"),
                (node.rows_local + node.rows_served).to_string(),
                Size(usage.hub_bytes).to_string(),
                Size(node.bytes_fetched).to_string(),
                Size(usage.budget_bytes).to_string(),
                Size(usage.peak_rss_bytes).to_string(),
                Size(self.peak_limit_bytes(usage)).to_string(),
            ]);
        }
        for (column, title) in table.column_iter_mut().zip(HEADER).skip(1) {
            column.set_cell_alignment(CellAlignment::Right);
            let is_empty = match title {
                "experts" => report.is_dense(),
                "rows" => report.is_dense() || is_staged,
                "downloaded" => self.pull.is_none(),
                _ => false,
            };
            if is_empty {
                column.set_constraint(ColumnConstraint::Hidden);
            }
        }
        table
    }

    /// The lines below the table: the limits and, for a pull, the download.
    pub(crate) fn text(&self) -> String {
        let limit = format!(
            "Peak limit: the budget plus {} for the process{}. Disk used: {}.",
            Size(PEAK_SLACK_BYTES + self.driver_bytes()),
            if self.gpu.is_some() { " and the GPU's driver" } else { "" },
            Size(self.nodes.iter().map(|node| node.disk_bytes).sum())
        );
        let Some((copy_bytes, _)) = self.pull else { return limit };
        let downloaded = self.hub_bytes();
        let copies = downloaded as f64 / copy_bytes as f64;
        let cached = if downloaded < copy_bytes { "; the rest was in the Hugging Face cache" } else { "" };
        format!(
            "{limit}\nDownloaded {}, {copies:.3} copies of the {} checkpoint{cached}.",
            Size(downloaded),
            Size(copy_bytes)
        )
    }
}

/// Disk space that the files below a folder occupy.
fn disk_bytes(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let bytes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { disk_bytes(&entry.path()) } else { Stamp::of(&entry.path()).ok()?.allocated_bytes })
    });
    bytes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failures(hub_bytes: u64, peak_rss_bytes: u64) -> Vec<String> {
        let node =
            |name: &str| NodeUsage { name: name.into(), hub_bytes, budget_bytes: 9, peak_rss_bytes, disk_bytes: 1 };
        Usage { nodes: vec![node("a"), node("b")], pull: Some((100, 110)), gpu: None }.failures()
    }

    #[test]
    fn a_second_copy_or_a_peak_beyond_the_slack_fails_the_run() {
        assert_eq!(failures(55, 9 + PEAK_SLACK_BYTES), [""; 0]);
        assert_eq!(failures(56, 9), ["112 B was downloaded; one copy has 100 B"]);
        assert!(failures(0, 10 + PEAK_SLACK_BYTES)[1].starts_with("b peaked at"));
    }
}
