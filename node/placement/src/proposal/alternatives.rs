//! Predicts the effect of one more GiB of memory, one more node, or a lower expert precision.
//!
//! Each [`Alternative`] reruns the planner with that change. The cost of the transition is not considered.

use coel_store::{Bounds, NodeId};
use serde::{Deserialize, Serialize};

use crate::cost::tradeoffs::{LOWER_PRECISION_GAIN, Outlook};
use crate::plan::Candidate;
use crate::search::outlook::PlannerInput;

/// The memory that the alternative adds.
pub(super) const MORE_BYTES: u64 = 1 << 30;
/// The maximum number of nodes on which more memory is tried, since each try runs the planner.
const TRIED_MAX: usize = 4;

/// A change that the user could make to the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// One more GiB of memory on this node.
    Memory(NodeId),
    /// Another node like this one.
    Node(NodeId),
    /// Experts at these precisions: `coel model precision`.
    Precision(Bounds),
}

/// A change and its predicted result.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Alternative {
    /// The change.
    pub change: Change,
    /// The prediction with the change applied.
    pub outlook: Outlook,
}

impl PlannerInput<'_> {
    /// Up to three alternatives: one more GiB on the node where it helps most, another node like the median one, and a
    /// lower precision if that is clearly faster.
    pub fn alternatives(&self, now: &Outlook) -> Vec<Alternative> {
        if self.experts.is_empty() {
            // All alternatives concern experts, so a dense model has none.
            return Vec::new();
        }
        let mut tightest: Vec<&Candidate> = self.candidates.iter().filter(|node| node.expert_bytes_max > 0).collect();
        tightest.sort_by_key(|candidate| (candidate.expert_bytes_max, candidate.node));
        // More memory does not help a node that is limited by its disk. Only one node of each size is tried.
        let has_spare_disk =
            |node: &&&Candidate| node.page_bytes_max == 0 || node.expert_bytes_max < node.page_bytes_max;
        let mut tried: Vec<_> = tightest.iter().filter(has_spare_disk).collect();
        if tried.is_empty() {
            // Report that more memory changes nothing.
            tried.extend(tightest.first());
        }
        tried.dedup_by_key(|candidate| candidate.expert_bytes_max);
        let with_memory = tried.into_iter().take(TRIED_MAX).map(|grown| {
            let mut candidates = self.candidates.to_vec();
            for candidate in candidates.iter_mut().filter(|candidate| candidate.node == grown.node) {
                let disk = if candidate.page_bytes_max > 0 { candidate.page_bytes_max } else { u64::MAX };
                candidate.expert_bytes_max = disk.min(candidate.expert_bytes_max + MORE_BYTES);
            }
            let outlook = PlannerInput { candidates: &candidates, ..*self }.outlook();
            Alternative { change: Change::Memory(grown.node), outlook }
        });
        let better = |a: &Alternative, b: &Alternative| {
            let worth = |alternative: &Alternative| (alternative.outlook.exact, alternative.outlook.tokens_s);
            worth(a).partial_cmp(&worth(b)).unwrap_or(std::cmp::Ordering::Equal)
        };
        let memory = with_memory.max_by(better);
        let node = tightest.get(tightest.len() / 2).map(|like| self.with_another(like));
        let faster =
            self.lower_precision_alternatives().max_by(|a, b| a.outlook.tokens_s.total_cmp(&b.outlook.tokens_s));
        let faster = faster.filter(|faster| faster.outlook.tokens_s > LOWER_PRECISION_GAIN * now.tokens_s);
        memory.into_iter().chain(node).chain(faster).collect()
    }

    /// The alternatives with a lower maximum precision.
    fn lower_precision_alternatives(&self) -> impl Iterator<Item = Alternative> {
        self.with_lower_precisions().map(|(precisions, candidates)| {
            let outlook = PlannerInput { candidates: &candidates, ..*self }.outlook();
            Alternative { change: Change::Precision(precisions), outlook }
        })
    }

    fn with_another(&self, like: &Candidate) -> Alternative {
        let last = self.candidates.iter().map(|candidate| candidate.node.0).max().unwrap_or(0);
        let another = NodeId(last.saturating_add(1));
        let candidates = [self.candidates, &[Candidate { node: another, ..like.clone() }]].concat();
        let mut evidence = self.evidence.clone();
        evidence.speeds.add_like(another, like.node);
        let outlook = PlannerInput { candidates: &candidates, evidence: &evidence, ..*self }.outlook();
        Alternative { change: Change::Node(like.node), outlook }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use coel_store::{ExpertId, Preference};

    use super::*;
    use crate::budget::{ExpertSizes, SizeByPrecision};
    use crate::{Current, Evidence, ExpectedLoss, Load, Popularity, Speeds, Traffic};

    #[test]
    fn predicted_speed_includes_paging() {
        let sizes = SizeByPrecision::new([None, None, Some(16 << 20)]);
        let experts: ExpertSizes = (0..8).map(|index| (ExpertId::new(0, index), sizes)).collect();
        let popularity = Popularity::new(vec![vec![99, 99, 99, 99, 0, 0, 0, 0]]);
        let evidence = Evidence {
            popularity: popularity.clone(),
            traffic: BTreeMap::new(),
            load: Load::default(),
            assumed: Traffic::assumed(&popularity, experts.keys().copied(), 2),
            speeds: Speeds::default(),
        };
        let node = NodeId(1);
        let tokens_s = |experts_in_memory: u64| {
            let room = Candidate {
                node,
                expert_bytes_max: experts_in_memory << 24,
                page_bytes_max: 1 << 30,
                accepts: Bounds::AUTO,
            };
            let input = PlannerInput {
                copies: &Default::default(),
                experts: &experts,
                candidates: &[room],
                current: &Current::new(),
                loss: &ExpectedLoss::new(popularity.clone(), Vec::new()),
                evidence: &evidence,
                homes: &BTreeMap::from([(node, 0)]),
                preference: Preference::Exact,
                replicas: 2,
            };
            input.outlook().tokens_s
        };
        let [all, hot, few] = [8, 4, 2].map(tokens_s);
        assert!(hot < all && all < 1.2 * hot, "only cold experts are paged: {all} {hot}");
        assert!(few < all / 3.0, "half of the hot experts are paged: {all} {few}");
    }

    #[test]
    fn lower_precision_is_suggested_if_it_avoids_remote_calls() {
        let sizes = SizeByPrecision::new([5, 9, 16].map(|bytes| Some(bytes << 20)));
        let experts: ExpertSizes = (0..32).map(|index| (ExpertId::new(index / 8, index % 8), sizes)).collect();
        let [a, b] = [NodeId(1), NodeId(2)];
        let popularity = Popularity::new(Vec::new());
        let evidence = |round_trip_s| Evidence {
            popularity: popularity.clone(),
            traffic: BTreeMap::new(),
            load: Load::default(),
            assumed: Traffic::assumed(&popularity, experts.keys().copied(), 2),
            speeds: Speeds { round_trip_s: [((a, b), round_trip_s)].into(), ..Speeds::default() },
        };
        // Each node has room for 20 of the 32 experts, and for all of them at Q8.
        let room = |node| Candidate { node, expert_bytes_max: 320 << 20, page_bytes_max: 0, accepts: Bounds::AUTO };
        let faster = |round_trip_s| {
            let mut input = PlannerInput {
                copies: &Default::default(),
                experts: &experts,
                candidates: &[a, b].map(room),
                current: &Current::new(),
                loss: &ExpectedLoss::new(popularity.clone(), Vec::new()),
                evidence: &evidence(round_trip_s),
                homes: &BTreeMap::from([(a, 0), (b, 0)]),
                preference: Preference::Exact,
                replicas: 2,
            };
            let now = input.outlook();
            let precision = input.alternatives(&now).pop().filter(|last| matches!(last.change, Change::Precision(_)));
            let faster = precision.unwrap().outlook;
            input.preference = Preference::Speed;
            assert_eq!(
                (input.outlook(), input.alternatives(&faster).len()),
                (faster, 2),
                "preferring speed already applies it"
            );
            faster.tokens_s / now.tokens_s
        };
        let [near, far] = [1e-6, 10e-3].map(faster);
        assert!(far > 5.0 && near < 3.0, "{far} {near}");
    }
}
