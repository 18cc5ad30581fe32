//! Records the number of rows that peers computed for rejected drafts, as of the time of a report.
//!
//! [`Report`] is a released type that cannot gain a field, and it may be checked after its nodes have stopped. The
//! count is therefore saved to a file in the mesh's folder.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::main_job::report::Report;

/// The file for a report's count. Its name includes the number of served rows, which distinguishes the reports of one
/// mesh.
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

/// The saved count for the report, or 0 if there is none.
pub(crate) fn rows(report: &Report) -> u64 {
    path(report).and_then(|path| fs::read_to_string(path).ok()?.parse().ok()).unwrap_or(0)
}
