//! Each node's resource usage in the main job: downloads, peak memory and disk space.
//!
//! Downloads come from the node's metrics; the rest is measured from outside, on its process and in its data folder.

use std::path::Path;

use anyhow::{Context, Result};
use coel_node::config::Size;
use coel_os::file::Stamp;
use comfy_table::{CellAlignment, Table, presets};
use serde_json::Value;

use crate::checkpoint::remote::Remote;
use crate::cluster::mesh::Mesh;
use crate::main_job::peaks::Peaks;

/// Peak memory allowed above a node's budget, including during the pull or import.
pub(crate) const PEAK_SLACK_BYTES: u64 = 150 << 20;
const DOWNLOADED_METRIC: &str = "coel_cloud_received_bytes_total ";

/// The usage of all nodes, in the order of the report.
#[derive(Debug)]
pub(crate) struct Usage {
    nodes: Vec<NodeUsage>,
    /// For a pull: the size of one copy, and the most that may be downloaded.
    pull: Option<(u64, u64)>,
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
    pub(crate) async fn of(mesh: &Mesh, pulled: Option<&Remote>, peaks: &Peaks) -> Result<Self> {
        let client = reqwest::Client::builder().no_proxy().build()?;
        let mut nodes = Vec::new();
        for node in mesh.nodes() {
            let name = node.name().to_owned();
            let metrics = client.get(format!("{}/metrics", node.api()?)).send().await?.text().await?;
            let hub_bytes = metrics.lines().find_map(|line| line.strip_prefix(DOWNLOADED_METRIC)?.parse().ok());
            nodes.push(NodeUsage {
                hub_bytes: hub_bytes.with_context(|| format!("{name} does not report its downloads"))?,
                budget_bytes: node.spec().memory_bytes,
                peak_rss_bytes: node
                    .pid()
                    .and_then(|pid| peaks.of(pid))
                    .with_context(|| format!("{name} has exited"))?,
                disk_bytes: disk_bytes(&node.data()),
                name,
            });
        }
        Ok(Self { pull: pulled.map(|remote| (remote.bytes(), remote.download_limit(nodes.len()))), nodes })
    }

    fn hub_bytes(&self) -> u64 {
        self.nodes.iter().map(|node| node.hub_bytes).sum()
    }

    /// Every limit that was exceeded.
    pub(crate) fn failures(&self) -> Vec<String> {
        let over = self.nodes.iter().filter(|node| node.peak_rss_bytes > node.budget_bytes + PEAK_SLACK_BYTES);
        let over = over.map(|node| {
            format!(
                "{} peaked at {} with a budget of {}",
                node.name,
                Size(node.peak_rss_bytes),
                Size(node.budget_bytes)
            )
        });
        let repeated = self.pull.filter(|(_, limit)| self.hub_bytes() > *limit);
        over.chain(
            repeated.map(|(copy, _)| format!("{} was downloaded; one copy has {}", Size(self.hub_bytes()), Size(copy))),
        )
        .collect()
    }

    /// Adds the figures to the report's JSON document.
    pub(crate) fn add_to(&self, report: &mut Value) {
        report["hub_bytes"] = self.hub_bytes().into();
        report["checkpoint_bytes"] = self.pull.map(|(copy, _)| copy).into();
        for (index, usage) in self.nodes.iter().enumerate() {
            let node = &mut report["nodes"][index];
            node["hub_bytes"] = usage.hub_bytes.into();
            node["peak_rss_bytes"] = usage.peak_rss_bytes.into();
            node["disk_bytes"] = usage.disk_bytes.into();
        }
    }

    /// A table of the nodes and, for a pull, a line on the download.
    pub(crate) fn text(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::UTF8_FULL_CONDENSED);
        table.set_header(["node", "downloaded", "peak memory", "budget", "disk"]);
        for node in &self.nodes {
            let sizes = [node.hub_bytes, node.peak_rss_bytes, node.budget_bytes, node.disk_bytes];
            table.add_row(std::iter::once(node.name.clone()).chain(sizes.map(|bytes| Size(bytes).to_string())));
        }
        table.column_iter_mut().skip(1).for_each(|column| column.set_cell_alignment(CellAlignment::Right));
        let Some((copy, _)) = self.pull else { return table.to_string() };
        let (downloaded, copies) = (self.hub_bytes(), self.hub_bytes() as f64 / copy as f64);
        let cached = if downloaded < copy { "; the rest was in the Hugging Face cache" } else { "" };
        format!(
            "{table}\nDownloaded {} in all, {copies:.3} copies of the {} checkpoint{cached}.",
            Size(downloaded),
            Size(copy)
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
        Usage { nodes: vec![node("a"), node("b")], pull: Some((100, 110)) }.failures()
    }

    #[test]
    fn a_second_copy_or_a_peak_beyond_the_slack_fails_the_run() {
        assert_eq!(failures(55, 9 + PEAK_SLACK_BYTES), [""; 0]);
        assert_eq!(failures(56, 9), ["112 B was downloaded; one copy has 100 B"]);
        assert!(failures(0, 10 + PEAK_SLACK_BYTES)[1].starts_with("b peaked at"));
    }
}
