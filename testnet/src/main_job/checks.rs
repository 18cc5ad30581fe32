//! Checks the main job's report for evidence that every step happened.
//!
//! There is one pure function per property. A run passes only if all hold, and each failure gives the expected and the
//! actual value.

use std::collections::BTreeSet;

use coel_placement::size::Size;

use crate::checkpoint::budget::Budget;
use crate::main_job::report::{NodeReport, Report};

/// Resident memory allowed above the budget, for code, stacks, allocator overhead and network buffers.
pub const RSS_SLACK_BYTES: u64 = 32 << 20;

/// The expected outcome of a run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Expected {
    /// The model's needs.
    pub budget: Budget,
    /// Ready replicas of every expert.
    pub replicas: usize,
}

/// Blob sizes from a model's manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlobSizes {
    /// The size of the smallest expert. The experts of a GGUF file differ in size.
    pub smallest_expert_bytes: u64,
    /// The Q4 and Q8 slices of all weights.
    pub slice_bytes: u64,
    /// A complete copy: the manifest, the files and the exact weights.
    pub copy_bytes: u64,
    /// The blobs of that copy that the [`keeper`] has on its disk, or has begun to download.
    pub kept_bytes: u64,
    /// The MTP layer, which no manifest lists. A node fetches and loads it if its budget allows.
    pub mtp_bytes: u64,
    /// The size of the manifest with slices, if it was made after the import. A node may not have fetched it yet, or
    /// may have fetched both manifests.
    pub late_manifest_bytes: u64,
}

/// Describes each failed check of a run in which the first node imported the model, except for [`memory_failures`].
pub(crate) fn import_failures(report: &Report, expected: &Expected, sizes: BlobSizes) -> Vec<String> {
    let mut failures = common_failures(report, expected, sizes);
    failures.extend(fetched(report, sizes));
    failures
}

/// Like [`import_failures`], for a pull. Fetched bytes are not checked, because each node starts with the parts that it
/// downloaded.
pub(crate) fn pull_failures(report: &Report, expected: &Expected, sizes: BlobSizes) -> Vec<String> {
    let mut failures = common_failures(report, expected, sizes);
    let unassigned = report.nodes.iter().filter(|node| node.bytes_assigned == 0);
    failures.extend(unassigned.map(|node| format!("nothing is assigned to {}", node.name)));
    failures
}

/// Like [`import_failures`], for a run in which the planner may split by layers. Nodes may then have fetched weights
/// for an earlier layout, or hold none.
pub(crate) fn any_split_failures(
    report: &Report,
    expected: &Expected,
    sizes: BlobSizes,
    is_staged: bool,
) -> Vec<String> {
    // Stages are replicated only on nodes that are not on the route, so require just one replica.
    let replicas = if is_staged { 1 } else { expected.replicas };
    let mut failures = Vec::new();
    failures.extend(answered(report));
    failures.extend(covered(report, &Expected { replicas, ..*expected }));
    failures.extend(agreed(report));
    if !is_staged {
        failures.extend(rows(report, expected, sizes));
    }
    failures
}

fn common_failures(report: &Report, expected: &Expected, sizes: BlobSizes) -> Vec<String> {
    let mut failures = Vec::new();
    failures.extend(answered(report));
    failures.extend(covered(report, expected));
    failures.extend(shared(report, expected, sizes));
    failures.extend(rows(report, expected, sizes));
    failures.extend(agreed(report));
    failures
}

fn answered(report: &Report) -> Option<String> {
    match (report.answer.trim().is_empty(), report.finish_reason.as_deref()) {
        (true, _) => Some("the reply is empty".into()),
        (false, Some("stop")) => None,
        (false, reason) => Some(format!("the reply should end with finish_reason stop, but ended with {reason:?}")),
    }
}

fn covered(report: &Report, expected: &Expected) -> Option<String> {
    if report.coverage < 1.0 {
        return Some(format!("coverage is {}, not 1.0", report.coverage));
    }
    let have = report.replicas_min;
    let want = expected.replicas;
    (have < want).then(|| format!("an expert has {have} ready replica(s); the budgets allow {want}"))
}

/// The index of the only node that may have fetched a disk replica: the one that is furthest above its assigned bytes.
pub(crate) fn keeper(report: &Report) -> Option<usize> {
    let surplus = |node: &NodeReport| node.bytes_fetched.saturating_sub(node.bytes_assigned);
    // Node 0 is the importer, which fetches nothing.
    (1..report.nodes.len()).max_by_key(|index| surplus(&report.nodes[*index]))
}

/// Checks that the importer fetched nothing, and that the others fetched their assigned bytes once. For a node with
/// quantized experts, that is only a lower bound, because precisions may have changed as nodes joined.
///
/// One node may be copying the rest of the model to its disk, if the mesh lacks two exact replicas of an expert or if
/// the node's budget exceeds the model's size. Only the blobs that are found on its disk are allowed for.
fn fetched(report: &Report, sizes: BlobSizes) -> impl Iterator<Item = String> {
    // If the first node placed the model before the others joined, they may have fetched slices before upgrading to
    // exact weights.
    let slice_bytes = if report.epoch > 1 { sizes.slice_bytes } else { 0 };
    let extra = sizes.mtp_bytes + sizes.late_manifest_bytes + slice_bytes;
    let is_any_quantized = report.nodes.iter().any(|node| node.precisions.exact < node.experts);
    let lacks_exact_replicas = report.replicas_min < 2 || is_any_quantized;
    let may_copy = |index: &usize| lacks_exact_replicas || report.nodes[*index].memory_budget_bytes > sizes.copy_bytes;
    let keeper = keeper(report).filter(may_copy);
    report.nodes.iter().enumerate().filter_map(move |(index, node)| {
        let is_importer = index == 0;
        let has_quantized_experts = node.precisions.exact != node.experts;
        let expected = if is_importer { 0 } else { node.bytes_assigned };
        let most = if is_importer {
            0
        } else if has_quantized_experts {
            u64::MAX
        } else if keeper == Some(index) {
            expected.max(sizes.kept_bytes) + extra
        } else {
            expected + extra
        };
        let least = expected.saturating_sub(sizes.late_manifest_bytes);
        if (least..=most).contains(&node.bytes_fetched) && node.bytes_assigned > 0 {
            return None;
        }
        Some(format!(
            "{} fetched {} instead of {}, a difference of {}; {} is assigned to it",
            node.name,
            Size(node.bytes_fetched),
            Size(expected),
            Size(node.bytes_fetched.abs_diff(expected)),
            Size(node.bytes_assigned),
        ))
    })
}

/// Checks that each node holds some experts and, unless it quantizes them, no more than its budget allows.
fn shared(report: &Report, expected: &Expected, sizes: BlobSizes) -> impl Iterator<Item = String> {
    let budget = Budget { expert_bytes: sizes.smallest_expert_bytes, ..expected.budget };
    let capacity = move |node: &NodeReport| budget.experts_in(node.memory_budget_bytes);
    let wrong = move |node: &&NodeReport| {
        let lossless = node.precisions.exact == node.experts;
        let is_unused = node.experts == 0 && budget.experts > 0;
        is_unused || (lossless && node.experts > capacity(node).min(budget.experts))
    };
    report
        .nodes
        .iter()
        .filter(wrong)
        .map(move |node| format!("{} holds {} experts; its budget allows {}", node.name, node.experts, capacity(node)))
}

/// Checks the row counters. Every token but the last passes through every layer, partly on peers, and prefill needs the
/// last layer's experts only for its last token. Hosts must have served the homes' remote rows plus the rows of
/// rejected drafts and repeated calls.
fn rows(report: &Report, expected: &Expected, sizes: BlobSizes) -> Vec<String> {
    let sum = |of: fn(&NodeReport) -> u64| report.nodes.iter().map(of).sum::<u64>();
    let local = sum(|n| n.rows_local);
    let remote = sum(|n| n.rows_remote);
    let served = sum(|n| n.rows_served);
    let tokens = (report.prompt_tokens + report.completion_tokens).saturating_sub(1);
    let skipped_in_prefill = report.prompt_tokens.saturating_sub(1) * expected.budget.pairs_last_layer;
    let pairs = tokens * expected.budget.pairs_per_token - skipped_in_prefill;
    let mut failures = Vec::new();
    // A loaded MTP layer needs the last layer's output at every position, so prefill then skips no pairs.
    let computed = local + remote;
    let is_expected = computed == pairs || (sizes.mtp_bytes > 0 && computed == pairs + skipped_in_prefill);
    if !is_expected {
        failures
            .push(format!("{tokens} tokens make {pairs} (row, expert) pairs, but {local} + {remote} were computed"));
    }
    let home_holds_all =
        report.nodes.iter().any(|node| node.name == report.home && node.experts >= expected.budget.experts);
    if remote == 0 && !home_holds_all {
        failures.push("no row was computed by a peer".into());
    }
    let rejected = report.rows_rejected;
    if remote + rejected != served {
        failures
            .push(format!("homes count {remote} rows computed by peers and {rejected} rejected, hosts count {served}"));
    }
    failures
}

fn agreed(report: &Report) -> Option<String> {
    let states: BTreeSet<_> = report.nodes.iter().map(|node| (node.applied, &node.state_hash)).collect();
    (states.len() > 1).then(|| format!("the log's state differs between nodes (applied, hash): {states:?}"))
}

/// Checks each node's ledger and resident memory against its budget. A GPU's driver may add `driver_bytes` to the latter.
pub(crate) fn memory_failures(report: &Report, driver_bytes: u64) -> Vec<String> {
    let mut failures = Vec::new();
    for node in &report.nodes {
        let NodeReport { name, memory_bytes, memory_budget_bytes, rss_bytes, rss_before_bytes, .. } = node;
        let budget = Size(*memory_budget_bytes);
        if memory_bytes > memory_budget_bytes || *memory_bytes == 0 {
            failures.push(format!("{name} accounts for {} with a budget of {budget}", Size(*memory_bytes)));
        }
        let grown = rss_bytes.saturating_sub(*rss_before_bytes);
        let growth_max = memory_budget_bytes + RSS_SLACK_BYTES + driver_bytes;
        if grown > growth_max || *rss_bytes == 0 {
            failures.push(format!(
                "{name} grew by {} (to {}) with a budget of {budget}",
                Size(grown),
                Size(*rss_bytes)
            ));
        }
    }
    failures
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ask::Answer;
    use crate::cluster::settle::tests::status;
    use crate::main_job::report::OutsideFacts;

    const EXPECTED: Expected = Expected {
        budget: Budget {
            fixed_bytes: 2,
            kv_tokens: 1,
            expert_bytes: 2,
            experts: 3,
            pairs_per_token: 4,
            pairs_last_layer: 1,
        },
        replicas: 2,
    };

    const SIZES: BlobSizes = BlobSizes {
        smallest_expert_bytes: 2,
        slice_bytes: 0,
        copy_bytes: 0,
        kept_bytes: 0,
        mtp_bytes: 0,
        late_manifest_bytes: 0,
    };

    /// A report that passes every check.
    fn run() -> Report {
        let answer = Answer {
            text: "Paris.".into(),
            finish_reason: Some("stop".into()),
            usage: json!({"prompt_tokens": 5, "completion_tokens": 3}),
            ..Answer::default()
        };
        let facts = OutsideFacts { pid: 1, data: "d".into(), rss_bytes: 5, bytes_assigned: 10 };
        let own = |fetched: u64, local: u64, remote: u64, served: u64| json!({"own": {"bytes_fetched": fetched, "rows_local": local, "rows_remote": remote, "rows_served": served}});
        let statuses = [
            (status("node-1", &own(0, 0, 0, 6)), facts.clone()),
            (status("node-2", &own(10, 0, 0, 4)), facts.clone()),
            (status("node-3", &own(10, 14, 10, 0)), facts),
        ];
        Report::new("Where?", &answer, 2, &statuses)
    }

    fn failures(report: &Report) -> Vec<String> {
        [import_failures(report, &EXPECTED, SIZES), memory_failures(report, 0)].concat()
    }

    #[test]
    fn valid_report_passes() {
        assert_eq!(failures(&run()), Vec::<String>::new());
    }

    #[test]
    fn each_failed_check_is_reported() {
        type Case = (fn(&mut Report), &'static str);
        let cases: [Case; 14] = [
            (|r| r.answer = " ".into(), "empty"),
            (|r| r.finish_reason = Some("length".into()), "finish_reason"),
            (|r| r.coverage = 0.99, "coverage"),
            (|r| r.replicas_min = 1, "ready replica"),
            (|r| r.nodes[0].bytes_fetched = 1, "node-1 fetched 1"),
            (|r| r.nodes[1].bytes_fetched = 9, "node-2 fetched 9"),
            (|r| (r.nodes[1].experts, r.nodes[1].precisions.exact) = (3, 3), "holds 3 experts"),
            (|r| r.nodes[2].rows_local += 1, "pairs"),
            (|r| (r.nodes[2].rows_remote, r.nodes[2].rows_local) = (0, 24), "by a peer"),
            (|r| r.nodes[0].rows_served = 0, "hosts count"),
            (|r| r.nodes[1].state_hash = "other".into(), "differs"),
            (|r| r.nodes[1].memory_bytes = 7, "accounts for 7"),
            (|r| r.nodes[1].rss_bytes = 8 + RSS_SLACK_BYTES, "grew by"),
            (|r| r.nodes[1].rss_bytes = 0, "grew by"),
        ];
        for (change, named) in cases {
            let mut report = run();
            change(&mut report);
            let failures = failures(&report).join("; ");
            assert!(failures.contains(named), "{named}: {failures}");
        }
    }

    #[test]
    fn expert_limit_uses_the_smallest_expert_size() {
        let expected = Expected { budget: Budget { experts: 9, ..EXPECTED.budget }, ..EXPECTED };
        let mut report = run();
        for (smallest_expert_bytes, held, failures) in [(2, 2, 0), (2, 3, 1), (1, 4, 0), (1, 5, 1)] {
            (report.nodes[1].experts, report.nodes[1].precisions.exact) = (held, held);
            let sizes = BlobSizes {
                smallest_expert_bytes,
                slice_bytes: 0,
                copy_bytes: 0,
                kept_bytes: 0,
                mtp_bytes: 0,
                late_manifest_bytes: 0,
            };
            assert_eq!(shared(&report, &expected, sizes).count(), failures, "{held} of {smallest_expert_bytes} bytes");
        }
    }

    #[test]
    fn only_slices_may_be_fetched_in_addition_and_only_after_a_new_placement() {
        let (mut report, sizes) = (
            run(),
            BlobSizes {
                smallest_expert_bytes: 2,
                slice_bytes: 5,
                copy_bytes: 20,
                kept_bytes: 20,
                mtp_bytes: 0,
                late_manifest_bytes: 0,
            },
        );
        for (epoch, bytes, failures) in [(1, 10, 0), (1, 11, 1), (9, 15, 0), (9, 16, 1), (9, 9, 1)] {
            (report.epoch, report.nodes[1].bytes_fetched) = (epoch, bytes);
            assert_eq!(fetched(&report, sizes).count(), failures, "{bytes} bytes by epoch {epoch}");
        }
    }

    #[test]
    fn fetched_bytes_may_differ_by_the_size_of_a_late_manifest() {
        let (mut report, sizes) = (run(), BlobSizes { late_manifest_bytes: 2, ..SIZES });
        for (bytes, failures) in [(7, 1), (8, 0), (12, 0), (13, 1)] {
            report.nodes[1].bytes_fetched = bytes;
            assert_eq!(fetched(&report, sizes).count(), failures, "{bytes} bytes");
        }
    }

    #[test]
    fn one_node_may_fetch_as_much_of_a_useful_copy_as_its_disk_has() {
        let mut report = run();
        for case @ (replicas, budget, kept_bytes, second, third, failures) in [
            (1, 6, 20, 20, 10, 0),
            (1, 6, 20, 21, 10, 1),
            (1, 6, 20, 20, 11, 1),
            (2, 6, 20, 20, 10, 1),
            (2, 25, 20, 20, 10, 0),
            (2, 25, 14, 14, 10, 0),
            (2, 25, 14, 15, 10, 1),
            (2, 25, 10, 11, 10, 1),
        ] {
            report.replicas_min = replicas;
            report.nodes[1].memory_budget_bytes = budget;
            report.nodes[1].bytes_fetched = second;
            report.nodes[2].bytes_fetched = third;
            let sizes = BlobSizes { copy_bytes: 20, kept_bytes, ..SIZES };
            assert_eq!(fetched(&report, sizes).count(), failures, "{case:?}");
        }
    }

    #[test]
    fn replicas_and_remote_rows_are_required_only_without_stages() {
        let mut report = run();
        assert_eq!(any_split_failures(&report, &EXPECTED, SIZES, false), [""; 0]);
        (report.replicas_min, report.nodes[2].rows_remote, report.nodes[2].rows_local) = (1, 0, 24);
        let failures = any_split_failures(&report, &EXPECTED, SIZES, false).join("; ");
        assert!(failures.contains("ready replica") && failures.contains("by a peer"), "{failures}");
        assert_eq!(any_split_failures(&report, &EXPECTED, SIZES, true), [""; 0]);
    }

    #[test]
    fn hosts_serve_exactly_the_kept_and_the_rejected_rows() {
        let mut report = run();
        report.nodes[0].rows_served += 3;
        let failures = |rows_rejected| rows(&Report { rows_rejected, ..report.clone() }, &EXPECTED, SIZES).len();
        assert_eq!([0, 2, 3, 4].map(failures), [1, 1, 0, 1]);
    }

    #[test]
    fn an_mtp_layer_allows_extra_fetched_bytes_and_last_layer_prefill_rows() {
        let mut report = run();
        report.nodes[2].rows_local += 4;
        report.nodes[2].bytes_fetched += 3;
        let failures = |mtp_bytes| import_failures(&report, &EXPECTED, BlobSizes { mtp_bytes, ..SIZES }).len();
        assert_eq!([0, 2, 3].map(failures), [2, 1, 0]);
    }

    #[test]
    fn the_json_report_has_its_required_fields() {
        let document = serde_json::to_value(run()).unwrap();
        for field in ["answer", "tokens_per_s", "epoch", "leader", "coverage", "replicas_min", "nodes"] {
            assert!(!document[field].is_null(), "{field}");
        }
        for field in
            "name peer_id api experts bytes_fetched memory_bytes rss_bytes memory_budget_bytes rows_local rows_remote"
                .split(' ')
        {
            assert!(!document["nodes"][0][field].is_null(), "{field}");
        }
    }
}
