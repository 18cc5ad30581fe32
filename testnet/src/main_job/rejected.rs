//! Records the number of rows that peers computed without use, as of the time of a report: those of rejected drafts, and
//! those of calls that timed out on a busy machine and were sent again.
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
    let mut rejected = 0;
    let mut failed_calls = 0;
    for node in mesh.nodes() {
        let metrics = Client::of(node)?.metrics().await?;
        // Older releases do not speculate, and lack the metric.
        rejected += metrics.get("coel_rows_rejected_total").unwrap_or(0.0) as u64;
        failed_calls += metrics.get("coel_expert_calls_failed_total")? as u64;
    }
    let remote: u64 = report.nodes.iter().map(|node| node.rows_remote).sum();
    let served: u64 = report.nodes.iter().map(|node| node.rows_served).sum();
    let rows = explained(remote, served, rejected, failed_calls);
    let path = path(report).context("the report has no nodes")?;
    fs::write(&path, rows.to_string()).with_context(|| format!("writing {}", path.display()))
}

/// The served rows beyond `remote` that the counters explain. A failed call may or may not have been computed, and had at
/// most all of the request's remote rows.
fn explained(remote: u64, served: u64, rejected: u64, failed_calls: u64) -> u64 {
    served.saturating_sub(remote).clamp(rejected, rejected + failed_calls * (remote + rejected))
}

/// The saved count for the report, or 0 if there is none.
pub(crate) fn rows(report: &Report) -> u64 {
    path(report).and_then(|path| fs::read_to_string(path).ok()?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failed_calls_explain_rows_beyond_the_rejected_ones() {
        assert_eq!([12, 13, 20].map(|served| explained(10, served, 3, 0)), [3, 3, 3]);
        assert_eq!([12, 13, 20, 99].map(|served| explained(10, served, 3, 1)), [3, 3, 10, 16]);
    }
}
