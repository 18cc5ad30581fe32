//! Excludes slow nodes as hosts under mixed precision.
//!
//! Under mixed precision, each additional host raises precision, but a slow or distant one delays all the others.
//! [`PlannerInput::without_slow`] excludes such nodes if decode becomes much faster. The remaining hosts are called a
//! region. If everything fits at the highest accepted precision, [`arrange`](super::arrange) decides instead.
//! Invariant: an excluded node holds only spare replicas, at the precision of the primary, in case a host fails.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use coel_store::{NodeId, Preference};

use super::arrange::is_reachable;
use super::outlook::PlannerInput;
use crate::cost::tradeoffs::{HORIZON_S, LOWER_PRECISION_GAIN, PAYBACK_FACTOR, PRECISION_SLOWDOWN_MAX};
use crate::experts::planner::{exchange_bytes, plan_replicated};
use crate::plan::{Candidate, Plan, fetch_bytes};

/// A node may be excluded if its response time is this multiple of the next faster node's.
const SLOW_RATIO_MIN: f64 = 1.25;
/// The maximum number of regions to try. Each costs as much as a full plan.
const REGIONS_MAX: usize = 3;
/// The factor on [`PRECISION_SLOWDOWN_MAX`] for a node that is already excluded, as hysteresis.
const EXCLUDED_HYSTERESIS: f64 = 0.75;

/// Response-time thresholds at the largest gaps between nodes. Nodes above a threshold are candidates for exclusion.
pub(crate) fn limits(answers_s: &[f64]) -> impl Iterator<Item = f64> {
    let mut sorted = answers_s.to_vec();
    sorted.sort_by(f64::total_cmp);
    let ratios = sorted.array_windows().map(|&[lower, higher]| (higher / lower, lower));
    let mut gaps: Vec<_> = ratios.filter(|(ratio, _)| *ratio >= SLOW_RATIO_MIN).collect();
    gaps.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    gaps.into_iter().take(REGIONS_MAX).map(|(_, limit)| limit)
}

/// A plan in which only some nodes are hosts.
struct Region {
    plan: Plan,
    hosts: Vec<NodeId>,
    tokens_s: f64,
    /// The speedup over the plan with all nodes that it must exceed.
    gain_min: f64,
}

impl PlannerInput<'_> {
    /// Returns a plan in which only the faster nodes are hosts, if it decodes much faster than `all`, which uses every
    /// node. Otherwise returns `all`.
    pub(crate) fn without_slow(&self, all: Plan, candidates: &[Candidate]) -> Plan {
        let hosts: Vec<&Candidate> = candidates.iter().filter(|candidate| candidate.expert_bytes_max > 0).collect();
        let highest = hosts.iter().map(|host| host.accepts.highest()).max();
        let is_at_highest = || all.uniform_precision().is_some_and(|precision| Some(precision) == highest);
        if !all.paged_bytes.is_empty() || is_at_highest() {
            return all;
        }
        let nodes: Vec<NodeId> = hosts.iter().map(|host| host.node).collect();
        let speeds = self.speeds_with(&all.replicas);
        let bytes = self.bytes_of_one(&all);
        let answers_s: Vec<f64> = nodes.iter().map(|&node| speeds.answer_s(node, &nodes, bytes)).collect();
        let headroom = exchange_bytes(self.experts);
        let bytes_min: u64 = self.experts.values().filter_map(|sizes| sizes.bytes(sizes.sensible().next()?)).sum();
        let regions = limits(&answers_s).filter_map(|limit| {
            let slow = nodes.iter().zip(&answers_s).filter(|(_, seconds)| **seconds > limit).map(|(&node, _)| node);
            let slow: BTreeSet<NodeId> = slow.collect();
            let room =
                |candidate: &Candidate| if slow.contains(&candidate.node) { 0 } else { candidate.expert_bytes_max };
            let fast: Vec<Candidate> = candidates
                .iter()
                .map(|candidate| Candidate {
                    expert_bytes_max: room(candidate),
                    page_bytes_max: 0,
                    ..candidate.clone()
                })
                .collect();
            // Check the total first, since a failing plan takes longer than a successful one.
            if fast.iter().map(|host| host.expert_bytes_max.saturating_sub(headroom)).sum::<u64>() < bytes_min {
                return None;
            }
            let plan = plan_replicated(self.experts, &fast, self.current, self.loss, self.replicas).ok()?;
            let plan = self.with_whole_layers(plan, &fast);
            let plan = self.with_spares(plan, hosts.iter().copied().filter(|host| slow.contains(&host.node)));
            let gain = match self.preference {
                Preference::Exact => PRECISION_SLOWDOWN_MAX,
                Preference::Speed => LOWER_PRECISION_GAIN,
            };
            let gain_min = if self.are_excluded(&slow) { (gain * EXCLUDED_HYSTERESIS).max(1.0) } else { gain };
            let hosts: Vec<NodeId> = nodes.iter().copied().filter(|node| !slow.contains(node)).collect();
            let tokens_s = self.outlook_of(&plan).tokens_s;
            Some(Region { plan, hosts, tokens_s, gain_min })
        });
        let all_tokens_s = self.outlook_of(&all).tokens_s;
        let better = regions.filter(|Region { plan, hosts, tokens_s, gain_min }| {
            let saved_s = HORIZON_S * (1.0 - all_tokens_s / tokens_s);
            *tokens_s > gain_min * all_tokens_s
                && saved_s > PAYBACK_FACTOR * (self.fetch_s(plan, hosts) - self.fetch_s(&all, hosts))
                && is_reachable(plan, self.current, candidates, self.experts)
        });
        better.max_by(|a, b| a.tokens_s.total_cmp(&b.tokens_s)).map_or(all, |region| region.plan)
    }

    /// Whether the current placement already excludes these nodes: others hold all their experts at least as precisely.
    fn are_excluded(&self, nodes: &BTreeSet<NodeId>) -> bool {
        if self.current.is_empty() {
            return false;
        }
        self.current.values().all(|held| {
            let on_these = held.iter().filter(|(node, _)| nodes.contains(node));
            let on_others = held.iter().filter(|(node, _)| !nodes.contains(node));
            on_these.map(|(_, replica)| replica.precision).max()
                <= on_others.map(|(_, replica)| replica.precision).max()
        })
    }

    /// Adds the plan's missing replicas on the `spare` nodes: first the experts that they already hold, then the most
    /// popular. Spares have the primary's precision, because a node uses its own replicas for its own requests.
    pub(super) fn with_spares<'c>(&self, mut plan: Plan, spare: impl Iterator<Item = &'c Candidate>) -> Plan {
        let headroom = exchange_bytes(self.experts);
        let mut room: Vec<(&Candidate, u64)> =
            spare.map(|host| (host, host.expert_bytes_max.saturating_sub(headroom))).collect();
        let has = |expert, node| self.current.get(&expert).is_some_and(|held| held.contains_key(&node));
        let mut ranked = self.loss.popularity().ranked(self.experts.keys().copied());
        ranked.sort_by_cached_key(|&expert| !room.iter().any(|(host, _)| has(expert, host.node)));
        // Second replicas come before third ones: each pass brings experts up to `wanted` replicas.
        let passes = 2..=self.replicas.min(self.candidates.len());
        for (wanted, expert) in passes.flat_map(|wanted| ranked.iter().map(move |&expert| (wanted, expert))) {
            let Some(held) = plan.replicas.get_mut(&expert).filter(|held| held.len() == wanted - 1) else { continue };
            let Some(&precision) = held.values().max() else { continue };
            let Some(bytes) = self.experts[&expert].bytes(precision) else { continue };
            let fits = room.iter_mut().filter(|(host, free)| host.accepts.has(precision) && *free >= bytes);
            let fits = fits.filter(|(host, _)| !held.contains_key(&host.node));
            let roomiest = fits.max_by_key(|(host, free)| (has(expert, host.node), *free, Reverse(host.node)));
            if let Some((host, free)) = roomiest {
                held.insert(host.node, precision);
                *free -= bytes;
            }
        }
        plan
    }

    /// The mean size of the plan's replicas.
    fn bytes_of_one(&self, plan: &Plan) -> f64 {
        let held = plan.replicas.iter().flat_map(|(expert, nodes)| nodes.values().map(move |held| (expert, *held)));
        let bytes: Vec<u64> = held.filter_map(|(expert, held)| self.experts.get(expert)?.bytes(held)).collect();
        bytes.iter().sum::<u64>() as f64 / bytes.len().max(1) as f64
    }

    /// Seconds until each of the `nodes` has fetched its part of the plan.
    pub(super) fn fetch_s(&self, plan: &Plan, nodes: &[NodeId]) -> f64 {
        let now = self.placed();
        let each = nodes.iter().map(|&node| {
            fetch_bytes(self.experts, node, &now, &plan.replicas) as f64
                / self.evidence.speeds.fetch_bytes_s(node, nodes)
        });
        each.fold(0.0, f64::max)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use coel_store::{Assignment, Bounds, ExpertId, Precision, Replica};

    use super::*;
    use crate::Evidence;
    use crate::budget::{ExpertSizes, SizeByPrecision};
    use crate::{Current, ExpectedLoss, Load, Popularity, Speeds, Traffic};

    const EXPERT_BYTES: u64 = 16 << 20;

    fn planned(rooms: [u64; 4], last_ping_s: f64, current: &Current, preference: Preference) -> Plan {
        replicated(rooms, last_ping_s, current, preference, 2)
    }

    /// The plan for three nearby nodes and a fourth at `last_ping_s`. Each has memory for `rooms[i]` of the 96 exact
    /// experts.
    fn replicated(
        rooms: [u64; 4],
        last_ping_s: f64,
        current: &Current,
        preference: Preference,
        replicas: usize,
    ) -> Plan {
        let sizes = SizeByPrecision::new([5, 9, 16].map(|bytes| Some(bytes << 20)));
        let experts: ExpertSizes = (0..96).map(|index| (ExpertId::new(index / 24, index % 24), sizes)).collect();
        let popularity = Popularity::new(Vec::new());
        let last = NodeId(4);
        let round_trip_s = (1..4).map(|node| ((NodeId(node), last), last_ping_s)).collect();
        let evidence = Evidence {
            popularity: popularity.clone(),
            traffic: BTreeMap::new(),
            load: Load::default(),
            assumed: Traffic::assumed(&popularity, experts.keys().copied(), 4),
            speeds: Speeds { round_trip_s, ..Speeds::default() },
        };
        let candidates = (1..).map(NodeId).zip(rooms).map(|(node, experts)| Candidate {
            node,
            expert_bytes_max: experts * EXPERT_BYTES,
            page_bytes_max: 0,
            accepts: Bounds::AUTO,
        });
        let input = PlannerInput {
            copies: &Default::default(),
            experts: &experts,
            candidates: &candidates.collect::<Vec<_>>(),
            current,
            loss: &ExpectedLoss::new(popularity.clone(), Vec::new()),
            evidence: &evidence,
            homes: &(1..5).map(|node| (NodeId(node), 0)).collect(),
            preference,
            replicas,
        };
        input.plan().unwrap()
    }

    /// The number of experts for which others call the last node: it has the only or the most precise replica.
    fn only_last(replicas: &Assignment) -> usize {
        let asks = |held: &&BTreeMap<NodeId, Precision>| {
            let best = held.iter().filter(|(node, _)| **node != NodeId(4)).map(|(_, held)| *held).max();
            held.get(&NodeId(4)).copied() > best
        };
        replicas.values().filter(asks).count()
    }

    #[test]
    fn a_distant_node_is_excluded_at_the_cost_of_precision() {
        let (rooms, exact, nothing) = ([20; 4], Preference::Exact, Current::new());
        let near = planned(rooms, 1e-3, &nothing, exact);
        assert!(only_last(&near.replicas) > 0);
        let far = planned(rooms, 50e-3, &nothing, exact);
        assert_eq!(only_last(&far.replicas), 0);
        assert!(far.replicas.values().any(|held| held.contains_key(&NodeId(4))), "it has second replicas");
        let replica = |precision| Replica { precision, ready: Some(precision) };
        let placed = |plan: &Plan| -> Current {
            let held = |held: &BTreeMap<_, _>| held.iter().map(|(node, held)| (*node, replica(*held))).collect();
            plan.replicas.iter().map(|(expert, nodes)| (*expert, held(nodes))).collect()
        };
        assert_eq!(planned(rooms, 50e-3, &placed(&far), exact), far, "the plan is stable");
        let back = planned(rooms, 1e-3, &placed(&far), exact);
        assert!(only_last(&back.replicas) > 0, "the link got better");
    }

    #[test]
    fn excluded_node_holds_spares_up_to_the_replication_setting() {
        let [one, two, three] = [1, 2, 3].map(|replicas| {
            let plan = replicated([15, 15, 15, 45], 50e-3, &Current::new(), Preference::Exact, replicas);
            assert_eq!(only_last(&plan.replicas), 0);
            assert!(plan.replicas.values().all(|held| held.len() <= replicas));
            plan.replicas.values().filter(|held| held.contains_key(&NodeId(4))).count()
        });
        assert!(one == 0 && two > 0 && three >= two, "{one} {two} {three}");
    }

    #[test]
    fn a_slow_node_stays_a_host_if_coverage_or_exactness_needs_it() {
        let needed = planned([10, 10, 10, 20], 50e-3, &Current::new(), Preference::Exact);
        assert!(only_last(&needed.replicas) > 0, "three nodes hold 90 experts at 4 bits");
        let exact = planned([26, 26, 26, 26], 50e-3, &Current::new(), Preference::Exact);
        assert!(only_last(&exact.replicas) > 0);
        let faster = planned([26, 26, 26, 26], 50e-3, &Current::new(), Preference::Speed);
        assert_eq!(only_last(&faster.replicas), 0);
    }
}
