//! Counts the rows that peers had computed for rejected drafts when a report was made.
//!
//! [`Report`] cannot gain a field, and may be checked after its nodes have stopped. So the count is saved in the mesh's folder.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::main_job::report::Report;

/// The number of served rows distinguishes the reports of one mesh.
fn path(report: &Report) -> Option<PathBuf> {
    let served: u64 = report.nodes.iter().map(|node| node.rows_served).sum();
    Some(Path::new(&report.nodes.first()?.data).with_file_name(format!("rejected-of-{served}-rows")))
}

pub(crate) async fn save(mesh: &Mesh, report: &Report) -> Result<()> {
    let mut rows = 0;
    for node in mesh.nodes() {
        // Older releases do not speculate, and lack the metric.
        rows += Client::of(node)?.metrics().await?.get("coel_rows_rejected_total").unwrap_or(0.0) as u64;
    }
    let path = path(report).context("the report has no nodes")?;
    fs::write(&path, rows.to_string()).with_context(|| format!("writing {}", path.display()))
}

/// 0 if no count was saved for the report.
pub(crate) fn rows(report: &Report) -> u64 {
    path(report).and_then(|path| fs::read_to_string(path).ok()?.parse().ok()).unwrap_or(0)
}
