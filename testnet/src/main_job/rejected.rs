//! Counts the rows that peers computed without use: those of rejected drafts, and those of calls that timed out on a busy
//! machine and were sent again.

use anyhow::Result;

use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::main_job::report::NodeReport;

/// The count for these figures of the mesh's nodes.
pub(crate) async fn rows(mesh: &Mesh, nodes: &[NodeReport]) -> Result<u64> {
    let mut rejected = 0;
    let mut failed_calls = 0;
    for node in mesh.nodes() {
        let metrics = Client::of(node)?.metrics().await?;
        // Older releases do not speculate, and lack the metric.
        rejected += metrics.get("coel_rows_rejected_total").unwrap_or(0.0) as u64;
        failed_calls += metrics.get("coel_expert_calls_failed_total")? as u64;
    }
    let remote: u64 = nodes.iter().map(|node| node.rows_remote).sum();
    let served: u64 = nodes.iter().map(|node| node.rows_served).sum();
    Ok(explained(remote, served, rejected, failed_calls))
}

/// The served rows beyond `remote` that the counters explain. A failed call may or may not have been computed, and had at
/// most all of the request's remote rows.
fn explained(remote: u64, served: u64, rejected: u64, failed_calls: u64) -> u64 {
    served.saturating_sub(remote).clamp(rejected, rejected + failed_calls * (remote + rejected))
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
