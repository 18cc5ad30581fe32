//! Assigns the (row, expert) pairs of one layer to hosts, given the routes, the placement and host statistics. Pure.
//!
//! A pair goes to a node with a ready replica of its expert, in this order of preference:
//!
//! 1. this node, unless it pages and a peer with the expert in memory is faster than the read;
//! 2. healthy hosts, the highest precision first, so that the precision of a reply does not depend on a random choice;
//! 3. overloaded hosts, the highest precision first ([`HostTable::is_overloaded`]);
//! 4. hosts that are cooling down, the highest precision first.
//!
//! Within a rank, a host that this layer already contacts is preferred, unless that would clearly delay the layer.
//! Otherwise the host with the lowest estimated latency is chosen. Near ties are broken by the power of two random
//! choices, so that homes do not all pick the same host.
//!
//! Hosts gossip their load from other programs, which raises their estimated latency. That load is considered only when
//! choosing among hosts with the same rank and kernels, so it never changes the output.
//!
//! Invariant: each pair is assigned to exactly one available holder, or its expert is reported missing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coel_store::{ExpertId, NodeId, NodeLabels, Placement, Precision};
use rand::Rng;
use rand::seq::IndexedRandom;

use crate::hosts::HostTable;

/// The speedup that justifies contacting one more host, which costs a frame. Estimates within this factor count as
/// equal.
const SPEEDUP_MIN: f64 = 1.25;
/// Maximum number of experts listed in an error message.
const NAMED_MAX: usize = 8;

/// One (row, expert) pair of a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pair {
    /// Row of the decoder's call.
    pub row: u16,
    /// Expert index within the layer.
    pub expert: u16,
    /// Its position among the outputs that the decoder expects.
    pub slot: u32,
}

/// A snapshot of the replicas of one layer's experts, as seen by this home.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LayerReplicas {
    /// This node.
    pub home: NodeId,
    /// The decoder layer.
    pub layer: u16,
    /// By expert index, the nodes with a ready replica, reachable or not. The home is among them if it holds the
    /// expert.
    pub holders: BTreeMap<u16, BTreeMap<NodeId, Precision>>,
    /// By expert index, the nodes that are assigned a replica but do not have it ready.
    pub loading: BTreeMap<u16, BTreeSet<NodeId>>,
    /// The peers that gossip does not consider down, and their smoothed round trips where measured.
    pub live: BTreeMap<NodeId, Option<Duration>>,
}

impl LayerReplicas {
    /// The replicas of `experts`: from the committed placement for peers, and from `held` for this node.
    pub fn from_placement(
        home: NodeId,
        layer: u16,
        experts: impl IntoIterator<Item = u16>,
        placement: Option<&Placement>,
        held: &BTreeMap<ExpertId, Precision>,
        live: BTreeMap<NodeId, Option<Duration>>,
    ) -> Self {
        let mut holders = BTreeMap::new();
        let mut loading = BTreeMap::new();
        for index in experts {
            let expert = ExpertId { layer, index };
            let placed = || placement.into_iter().filter_map(|placement| placement.replicas.get(&expert)).flatten();
            let mut ready: BTreeMap<_, _> = placed()
                .filter(|(node, _)| **node != home)
                .filter_map(|(&node, replica)| Some((node, replica.ready?)))
                .collect();
            if let Some(&precision) = held.get(&expert) {
                ready.insert(home, precision);
            }
            let not_ready = placed().map(|(&node, _)| node).filter(|node| !ready.contains_key(node));
            loading.insert(index, not_ready.collect());
            holders.insert(index, ready);
        }
        Self { home, layer, holders, loading, live }
    }

    /// Whether the node is the home or a live peer.
    pub fn is_live(&self, node: NodeId) -> bool {
        node == self.home || self.live.contains_key(&node)
    }

    /// The round trip to a peer, if it is live and has been measured.
    pub fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.live.get(&node).copied().flatten()
    }

    /// The nodes with a ready replica of the expert, and its precision on each.
    pub fn of(&self, expert: u16) -> impl Iterator<Item = (NodeId, Precision)> + '_ {
        self.holders.get(&expert).into_iter().flatten().map(|(&node, &precision)| (node, precision))
    }

    /// The highest precision at which a live node has the expert ready.
    pub fn usual_precision(&self, expert: u16) -> Option<Precision> {
        self.of(expert).filter(|(node, _)| self.is_live(*node)).map(|(_, precision)| precision).max()
    }

    /// The nodes that hold the expert or are assigned it.
    pub fn placed(&self, expert: u16) -> impl Iterator<Item = NodeId> + '_ {
        self.of(expert).map(|(node, _)| node).chain(self.loading.get(&expert).into_iter().flatten().copied())
    }

    /// Whether every expert has a ready replica on a live node.
    pub fn is_complete(&self) -> bool {
        self.holders.values().all(|nodes| nodes.keys().any(|&node| self.is_live(node)))
    }
}

/// The hosts and replicas that one call has found unusable.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Exclusions {
    /// Hosts that failed in this call.
    pub failed: BTreeSet<NodeId>,
    /// Replicas that their node reported as not held, despite the placement.
    pub absent: BTreeSet<(NodeId, u16)>,
}

impl Exclusions {
    /// Whether nothing is excluded.
    pub fn is_empty(&self) -> bool {
        self.failed.is_empty() && self.absent.is_empty()
    }

    /// Removes all exclusions.
    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

/// The pairs that one node is to compute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// The node; the home itself for experts that it holds.
    pub host: NodeId,
    /// Sorted by (expert, row).
    pub pairs: Vec<Pair>,
}

impl Assignment {
    /// Rows that the host needs, ascending, each once.
    pub fn rows(&self) -> Vec<u16> {
        let mut rows: Vec<_> = self.pairs.iter().map(|pair| pair.row).collect();
        rows.sort_unstable();
        rows.dedup();
        rows
    }

    /// Whether the host is to compute this expert for this row.
    pub fn has(&self, row: u16, expert: u16) -> bool {
        self.pairs.binary_search_by_key(&(expert, row), |pair| (pair.expert, pair.row)).is_ok()
    }
}

/// Experts that no live node has ready.
#[derive(Debug, Clone, Default, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.describe(&NodeLabels::default()))]
pub struct MissingExperts {
    /// Each missing expert, with the nodes that the placement assigns it to, ready or not.
    pub experts: BTreeMap<ExpertId, Vec<NodeId>>,
}

impl MissingExperts {
    /// The error message, with node names in place of ids.
    pub fn describe(&self, labels: &NodeLabels) -> String {
        let experts = &self.experts;
        let each = experts.iter().map(|(expert, nodes)| {
            let nodes: Vec<_> = nodes.iter().map(|node| labels.of(*node)).collect();
            if nodes.is_empty() {
                format!("{expert} (no replica in the placement)")
            } else {
                format!("{expert} (placed on {})", nodes.join(" and "))
            }
        });
        let descriptions: Vec<_> = each.take(NAMED_MAX).collect();
        let unnamed = experts.len().saturating_sub(descriptions.len());
        let more = if unnamed == 0 { String::new() } else { format!(" and {unnamed} more") };
        let named = descriptions.join(", ");
        format!(
            "no live replica of expert {named}{more}; start a node that holds what is missing, or add one with free memory"
        )
    }
}

/// A host's preference rank. Lower is better.
type Rank = (Health, Reverse<Precision>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Good,
    Overloaded,
    CoolingDown,
}

/// The inputs of [`assign`].
#[derive(Debug, Clone, Copy)]
pub struct DispatchContext<'a> {
    /// The replicas of the layer's experts.
    pub replicas: &'a LayerReplicas,
    /// The hosts and replicas to skip in this call.
    pub excluded: &'a Exclusions,
    /// Hosts that the call has contacted already.
    pub contacted: &'a BTreeSet<NodeId>,
    /// The measured speed, queues and failures of the hosts.
    pub hosts: &'a HostTable,
    /// The current time.
    pub now: Instant,
}

impl DispatchContext<'_> {
    fn estimate(&self, node: NodeId, rows: usize) -> Duration {
        self.hosts.estimate(node, self.replicas.round_trip(node), rows)
    }

    /// The latency estimate for comparing `node` with `equals`, the hosts of the same rank. It includes load from other
    /// programs only if all of them give identical outputs.
    fn estimate_among(&self, equals: &[NodeId], node: NodeId, rows: usize) -> Duration {
        let is_substitute = |other: &NodeId| !self.hosts.have_different_kernels(node, *other);
        match self.hosts.estimate_if_busy(node, self.replicas.round_trip(node), rows) {
            Some(busy) if equals.len() > 1 && equals.iter().all(is_substitute) => busy,
            _ => self.estimate(node, rows),
        }
    }

    fn is_available(&self, node: NodeId, expert: u16) -> bool {
        let Exclusions { failed, absent } = self.excluded;
        self.replicas.is_live(node) && !failed.contains(&node) && !absent.contains(&(node, expert))
    }

    /// The rank of a host for `rows` rows of an expert that it holds at this precision.
    fn rank(&self, node: NodeId, precision: Precision, rows: usize) -> Rank {
        let health = if self.hosts.is_cooling_down(node, self.now) {
            Health::CoolingDown
        } else if self.hosts.is_overloaded(node, self.estimate(node, rows)) {
            Health::Overloaded
        } else {
            Health::Good
        };
        (health, Reverse(precision))
    }

    /// The available nodes of the best rank. If the home holds the expert, these are the peers that are faster than
    /// its disk, or else the home alone.
    fn best(&self, expert: u16, rows: usize) -> Vec<NodeId> {
        let available: Vec<_> = self.replicas.of(expert).filter(|(node, _)| self.is_available(*node, expert)).collect();
        if available.iter().any(|(node, _)| *node == self.replicas.home) {
            let mut peers = self.hosts.faster_than_disk(self.replicas, expert, rows, self.now);
            peers.retain(|node| self.is_available(*node, expert));
            return if peers.is_empty() { vec![self.replicas.home] } else { peers };
        }
        let ranked: Vec<_> =
            available.into_iter().map(|(node, precision)| (self.rank(node, precision, rows), node)).collect();
        let best = ranked.iter().map(|(rank, _)| *rank).min();
        let equals = ranked.into_iter().filter(|(rank, _)| Some(*rank) == best).map(|(_, node)| node).collect();
        self.hosts.without_slower_disks(self.replicas, equals, rows)
    }
}

/// Assigns every pair of one layer to a node.
///
/// # Errors
/// [`MissingExperts`] names every expert that no available node holds; then nothing is assigned.
pub fn assign(
    pairs: &[Pair],
    context: DispatchContext<'_>,
    rng: &mut impl Rng,
) -> Result<Vec<Assignment>, MissingExperts> {
    let DispatchContext { replicas, contacted, .. } = context;
    let mut by_expert = BTreeMap::<u16, Vec<Pair>>::new();
    for &pair in pairs {
        by_expert.entry(pair.expert).or_default().push(pair);
    }
    let mut missing = BTreeMap::new();
    let mut choices = Vec::new();
    for (index, pairs) in by_expert {
        let best = context.best(index, pairs.len());
        if best.is_empty() {
            missing.insert(ExpertId { layer: replicas.layer, index }, replicas.placed(index).collect());
        } else {
            choices.push((best, pairs));
        }
    }
    if !missing.is_empty() {
        return Err(MissingExperts { experts: missing });
    }
    // Assign the experts with the fewest candidate hosts first. Their hosts must be contacted anyway, so later experts
    // can be grouped onto them.
    choices.sort_by_key(|(best, pairs)| (best.len(), pairs[0].expert));
    let mut assigned = BTreeMap::<NodeId, Vec<Pair>>::new();
    // A lower bound on the layer's latency, set by the hosts that are the only choice for some expert.
    let mut latency_min = 0f64;
    for (best, pairs) in choices {
        let rows_of = |node: NodeId| assigned.get(&node).map_or(0, Vec::len) + pairs.len();
        let estimate = |node: &NodeId| context.estimate_among(&best, *node, rows_of(*node)).as_secs_f64();
        let (in_use, unused): (Vec<_>, Vec<_>) =
            best.iter().copied().partition(|node| assigned.contains_key(node) || contacted.contains(node));
        let best_in_use = in_use.into_iter().min_by(|a, b| estimate(a).total_cmp(&estimate(b)));
        let best_unused = soonest(&unused, estimate, rng);
        let is_worth_contacting =
            |extra: NodeId, used: NodeId| estimate(&used) > SPEEDUP_MIN * estimate(&extra).max(latency_min);
        let host = match (best_in_use, best_unused) {
            (Some(used), Some(extra)) if is_worth_contacting(extra, used) => extra,
            (Some(used), _) => used,
            (None, Some(extra)) => extra,
            (None, None) => unreachable!("every expert that is left has a choice"),
        };
        if best.len() == 1 {
            latency_min = latency_min.max(estimate(&host));
        }
        assigned.entry(host).or_default().extend(pairs);
    }
    let each = assigned.into_iter().map(|(host, mut pairs)| {
        pairs.sort_by_key(|pair| (pair.expert, pair.row));
        Assignment { host, pairs }
    });
    Ok(each.collect())
}

/// The faster of two random nodes among those whose estimate is close to the lowest. `None` if `nodes` is empty.
fn soonest(nodes: &[NodeId], estimate: impl Fn(&NodeId) -> f64, rng: &mut impl Rng) -> Option<NodeId> {
    let limit = nodes.iter().map(&estimate).reduce(f64::min)? * SPEEDUP_MIN;
    let alike: Vec<NodeId> = nodes.iter().copied().filter(|node| estimate(node) <= limit).collect();
    alike.sample(rng, 2).copied().min_by(|a, b| estimate(a).total_cmp(&estimate(b)))
}

#[cfg(test)]
mod tests {
    use coel_store::{Epoch, ModelId, Placement, Replica};
    use proptest::prelude::*;
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::super::hosts::Answered;
    use super::*;

    /// A test fixture of replicas and hosts. The home is node 1.
    struct World {
        replicas: LayerReplicas,
        hosts: HostTable,
        excluded: Exclusions,
        contacted: BTreeSet<NodeId>,
        now: Instant,
    }

    /// A world with these exact replicas. Nodes 2 to 5 are live, with a round trip of 1 ms.
    fn world(holders: &[(u16, &[u64])]) -> World {
        let exact = |nodes: &[u64]| nodes.iter().map(|&node| (NodeId(node), Precision::Exact)).collect();
        let replicas = LayerReplicas {
            home: NodeId(1),
            layer: 2,
            holders: holders.iter().map(|&(expert, nodes)| (expert, exact(nodes))).collect(),
            live: (2..6).map(|node| (NodeId(node), Some(Duration::from_millis(1)))).collect(),
            ..LayerReplicas::default()
        };
        World {
            replicas,
            hosts: HostTable::default(),
            excluded: Exclusions::default(),
            contacted: BTreeSet::new(),
            now: Instant::now(),
        }
    }

    impl World {
        fn hold(&mut self, expert: u16, node: u64, precision: Precision) {
            self.replicas.holders.entry(expert).or_default().insert(NodeId(node), precision);
        }

        /// Records a reply in which the host took `row` for one row.
        fn pace(&mut self, node: u64, row: Duration) {
            self.hosts.answered(NodeId(node), Answered { rows: 1, rows_ahead: 0, took: row, round_trip: None });
        }

        fn context(&self) -> DispatchContext<'_> {
            let Self { replicas, hosts, excluded, contacted, now } = self;
            DispatchContext { replicas, excluded, contacted, hosts, now: *now }
        }

        fn assign(&self, rows: &[&[u16]], seed: u64) -> Result<Vec<Assignment>, MissingExperts> {
            assign(&pairs(rows), self.context(), &mut SmallRng::seed_from_u64(seed))
        }

        /// The assigned (expert, row) pairs of each host.
        fn hosts(&self, rows: &[&[u16]]) -> Vec<(u64, Vec<(u16, u16)>)> {
            let pair = |pair: &Pair| (pair.expert, pair.row);
            let each = self.assign(rows, 1).unwrap().into_iter();
            each.map(|call| (call.host.0, call.pairs.iter().map(pair).collect())).collect()
        }

        /// The number of times that each host is chosen for expert 0, over many seeds.
        fn chosen(&self) -> BTreeMap<u64, usize> {
            let mut counts = BTreeMap::new();
            for seed in 0..400 {
                *counts.entry(self.assign(&[&[0]], seed).unwrap()[0].host.0).or_default() += 1;
            }
            counts
        }
    }

    /// Pairs in decoder order from each row's experts.
    fn pairs(rows: &[&[u16]]) -> Vec<Pair> {
        let each = rows.iter().zip(0..).flat_map(|(experts, row)| experts.iter().map(move |&expert| (row, expert)));
        each.zip(0..).map(|((row, expert), slot)| Pair { row, expert, slot }).collect()
    }

    fn nodes<const N: usize>(nodes: [u64; N]) -> BTreeSet<NodeId> {
        nodes.map(NodeId).into()
    }

    #[test]
    fn local_experts_are_computed_locally() {
        let mut world = world(&[(0, &[1, 2]), (1, &[2, 3])]);
        world.excluded.failed = nodes([2]);
        assert_eq!(world.hosts(&[&[0, 1]]), [(1, vec![(0, 0)]), (3, vec![(1, 0)])]);
    }

    #[test]
    fn experts_are_grouped_on_a_host_that_is_needed_anyway() {
        let mut world = world(&[(0, &[2]), (1, &[2, 3]), (2, &[2, 3])]);
        world.pace(2, Duration::from_micros(10));
        assert_eq!(world.hosts(&[&[0, 1, 2]]), [(2, vec![(0, 0), (1, 0), (2, 0)])]);
    }

    #[test]
    fn a_row_is_sent_once_per_host() {
        let world = world(&[(0, &[2]), (1, &[2])]);
        let call = &world.assign(&[&[0, 1], &[1]], 1).unwrap()[0];
        assert_eq!(call.rows(), [0, 1]);
    }

    #[test]
    fn dead_failed_and_excluded_hosts_are_skipped() {
        let mut world = world(&[(0, &[2, 3])]);
        world.replicas.live.remove(&NodeId(2));
        assert_eq!(world.chosen().into_keys().collect::<Vec<_>>(), [3]);
        world.replicas.live.insert(NodeId(2), None);
        world.excluded.failed = nodes([3]);
        assert_eq!(world.chosen().into_keys().collect::<Vec<_>>(), [2]);
        world.excluded = Exclusions { absent: [(NodeId(2), 0)].into(), ..Exclusions::default() };
        assert_eq!(world.chosen().into_keys().collect::<Vec<_>>(), [3]);
    }

    #[test]
    fn hosts_in_cooldown_are_chosen_last() {
        let mut world = world(&[(0, &[2, 3]), (1, &[2])]);
        world.hosts.failed(NodeId(2), world.now);
        assert_eq!(world.hosts(&[&[0]]), [(3, vec![(0, 0)])]);
        assert_eq!(world.hosts(&[&[1]]), [(2, vec![(1, 0)])]);
    }

    #[test]
    fn of_two_replicas_the_nearer_is_preferred() {
        let mut world = world(&[(0, &[2, 3])]);
        world.replicas.live.insert(NodeId(2), Some(Duration::from_millis(500)));
        assert_eq!(world.chosen(), [(3, 400)].into());
    }

    #[test]
    fn of_two_replicas_the_faster_is_preferred() {
        let mut world = world(&[(0, &[2, 3])]);
        world.pace(2, Duration::from_millis(80));
        world.pace(3, Duration::from_millis(2));
        assert_eq!(world.chosen(), [(3, 400)].into());
    }

    #[test]
    fn of_two_replicas_the_idle_one_is_preferred_even_before_anything_was_measured() {
        let mut world = world(&[(0, &[2, 3])]);
        world.replicas.live.extend([(NodeId(2), None), (NodeId(3), None)]);
        world.hosts.sent(NodeId(2), 40);
        assert_eq!(world.chosen(), [(3, 400)].into());
    }

    #[test]
    fn a_contacted_host_is_preferred_unless_another_is_clearly_faster() {
        let mut world = world(&[(0, &[2, 3])]);
        world.contacted = nodes([2]);
        world.pace(2, Duration::from_millis(5));
        world.pace(3, Duration::from_millis(4));
        assert_eq!(world.chosen(), [(2, 400)].into(), "the speedup does not justify another frame");
        world.pace(2, Duration::from_millis(40));
        assert_eq!(world.chosen(), [(3, 400)].into());
    }

    #[test]
    fn another_host_is_contacted_only_if_the_layer_ends_sooner() {
        let mut world = world(&[(0, &[2]), (1, &[2, 3])]);
        world.replicas.live.insert(NodeId(2), Some(Duration::from_millis(20)));
        assert_eq!(world.hosts(&[&[0, 1]]), [(2, vec![(0, 0), (1, 0)])]);
        world.pace(2, Duration::from_millis(20));
        world.pace(3, Duration::from_millis(1));
        assert_eq!(
            world.hosts(&[&[0, 1]]),
            [(2, vec![(0, 0)]), (3, vec![(1, 0)])],
            "another host would delay the layer"
        );
    }

    #[test]
    fn equal_hosts_split_their_common_experts() {
        let mut world = world(&[]);
        for node in [2, 3] {
            (0..8).for_each(|expert| world.hold(expert, node, Precision::Exact));
            world.pace(node, Duration::from_micros(300));
        }
        let shares = world.hosts(&[&[0, 1, 2, 3, 4, 5, 6, 7]]);
        assert!(shares.len() == 2 && shares.iter().all(|(_, pairs)| pairs.len() >= 3), "{shares:?}");
    }

    #[test]
    fn much_more_distant_replicas_are_never_chosen() {
        let mut world = world(&[(0, &[2, 3, 4, 5])]);
        for (node, ms) in [(3, 20), (4, 30), (5, 1)] {
            world.replicas.live.insert(NodeId(node), Some(Duration::from_millis(ms)));
        }
        assert_eq!(world.chosen().into_keys().collect::<Vec<_>>(), [2, 5]);
    }

    #[test]
    fn gossiped_load_spreads_calls_over_the_idle_hosts() {
        let mut world = world(&[(0, &[2, 3, 4, 5])]);
        world.contacted = nodes([2]);
        world.hosts.gossiped(NodeId(2), 0);
        let chosen = world.chosen();
        assert!(chosen.keys().eq(&[3, 4, 5]) && chosen.values().all(|count| *count > 80), "{chosen:?}");
    }

    #[test]
    fn a_busy_host_is_used_again_only_when_it_is_clearly_idle() {
        let mut world = world(&[(0, &[2, 3])]);
        let is_used = [255, 150, 128, 150, 170, 130, 190, 150].map(|compute| {
            world.hosts.gossiped(NodeId(2), compute);
            world.chosen().contains_key(&2)
        });
        assert_eq!(is_used, [true, true, false, false, false, false, true, true]);
    }

    #[test]
    fn a_busy_host_is_chosen_over_a_long_queue_at_an_idle_one() {
        let mut world = world(&[(0, &[2, 3])]);
        world.hosts.gossiped(NodeId(2), 0);
        world.hosts.sent(NodeId(3), 10);
        assert_eq!(world.chosen(), [(3, 400)].into());
        world.hosts.sent(NodeId(3), 90);
        assert_eq!(world.chosen(), [(2, 400)].into());
    }

    #[test]
    fn a_quick_reply_outweighs_a_slow_ping() {
        let (mut world, round_trip) = (world(&[(0, &[2, 3])]), Some(Duration::from_millis(40)));
        world.pace(2, Duration::from_micros(100));
        world.hosts.gossiped(NodeId(2), 0);
        world.replicas.live.insert(NodeId(3), round_trip);
        assert_eq!(world.chosen(), [(2, 400)].into());
        // The first reply is faster than the ping. Later ones are as slow as the ping, so the estimate catches up.
        for (ms, host) in [(6, 3), (40, 3), (40, 3), (40, 2)] {
            let took = Duration::from_millis(ms);
            world.hosts.answered(NodeId(3), Answered { rows: 4, rows_ahead: 0, took, round_trip });
            assert_eq!(world.chosen(), [(host, 400)].into());
        }
    }

    #[test]
    fn hosts_that_are_all_busy_share_the_calls() {
        let mut world = world(&[(0, &[2, 3])]);
        [2, 3].into_iter().for_each(|node| world.hosts.gossiped(NodeId(node), 0));
        assert_eq!(world.chosen().into_keys().collect::<Vec<_>>(), [2, 3]);
    }

    #[test]
    fn outside_load_changes_neither_precision_nor_kernels() {
        let mut world = world(&[(0, &[2])]);
        world.hold(0, 3, Precision::Q8);
        world.hosts.gossiped(NodeId(2), 0);
        world.hosts.sent(NodeId(2), 1000);
        assert_eq!(world.chosen(), [(2, 400)].into());

        world.hosts.settled(NodeId(2), 1000);
        world.hold(0, 3, Precision::Exact);
        world.contacted = nodes([2]);
        world.hosts.intern_class(NodeId(2), "cpu-avx2/q8+exact");
        world.hosts.intern_class(NodeId(3), "cpu-avx2/exact");
        assert_eq!(world.chosen(), [(3, 400)].into());
        world.hosts.intern_class(NodeId(3), "cuda/exact");
        assert_eq!(world.chosen(), [(2, 400)].into());
        world.hold(0, 4, Precision::Exact);
        assert_eq!(world.chosen(), [(2, 400)].into(), "leaving node 2 could lead to node 3");
    }

    #[test]
    fn precision_outranks_speed() {
        let mut world = world(&[]);
        world.hold(0, 2, Precision::Q4);
        world.hold(0, 3, Precision::Exact);
        world.hold(0, 4, Precision::Q8);
        world.pace(3, Duration::from_millis(200));
        world.contacted = nodes([2]);
        assert_eq!(world.chosen(), [(3, 400)].into());
        world.replicas.live.remove(&NodeId(3));
        assert_eq!(world.chosen(), [(4, 400)].into(), "the next lower one");
    }

    #[test]
    fn one_slow_reply_does_not_lower_precision() {
        let mut world = world(&[]);
        world.hold(0, 2, Precision::Q4);
        world.hold(0, 3, Precision::Exact);
        let slow = Answered { rows: 1, rows_ahead: 0, took: Duration::from_secs(4), round_trip: None };
        world.hosts.answered(NodeId(3), slow);
        assert_eq!(world.chosen(), [(3, 400)].into(), "an idle host is tried again");
    }

    #[test]
    fn lower_precision_is_preferred_to_an_overloaded_or_failed_exact_host() {
        let mut world = world(&[]);
        world.hold(0, 2, Precision::Q8);
        world.hold(0, 3, Precision::Exact);
        world.hosts.sent(NodeId(3), 10_000);
        assert_eq!(world.chosen(), [(2, 400)].into(), "node 3 is overloaded");
        world.hosts.failed(NodeId(2), world.now);
        assert_eq!(world.chosen(), [(3, 400)].into(), "an overloaded host outranks a failed one");
        world.hosts.failed(NodeId(3), world.now);
        assert_eq!(world.chosen(), [(3, 400)].into(), "the exact replica is preferred among failed hosts");
        world.hosts = HostTable::default();
        world.hosts.failed(NodeId(3), world.now);
        assert_eq!(world.chosen(), [(2, 400)].into(), "node 3 cools down");
    }

    #[test]
    fn replicas_include_locally_held_experts() {
        let held = BTreeMap::from([(ExpertId::new(2, 0), Precision::Q8), (ExpertId::new(3, 0), Precision::Q4)]);
        let live = BTreeMap::from([(NodeId(2), None)]);
        let replicas = LayerReplicas::from_placement(NodeId(1), 2, [0, 1], None, &held, live);
        assert_eq!(replicas.of(0).collect::<Vec<_>>(), [(NodeId(1), Precision::Q8)]);
        assert_eq!(replicas.of(1).count(), 0);
        assert!(replicas.is_live(NodeId(1)) && replicas.is_live(NodeId(2)) && !replicas.is_live(NodeId(3)));
    }

    #[test]
    fn readiness_comes_from_the_log_for_peers_and_from_the_engine_locally() {
        let replica = |ready| Replica { precision: Precision::Exact, ready };
        let ready = Some(Precision::Q8);
        let nodes = [(NodeId(1), replica(ready)), (NodeId(2), replica(ready)), (NodeId(3), replica(None))];
        let placement = Placement {
            epoch: Epoch(4),
            model: ModelId([1; 32]),
            replicas: [(ExpertId::new(2, 0), nodes.into())].into(),
            trunk_ready: BTreeSet::new(),
        };
        let seen = |held: &[(u16, Precision)], live: &[u64]| {
            let held = held.iter().map(|&(index, precision)| (ExpertId::new(2, index), precision)).collect();
            let live = live.iter().map(|&node| (NodeId(node), None)).collect();
            LayerReplicas::from_placement(NodeId(1), 2, [0], Some(&placement), &held, live)
        };
        let replicas = seen(&[], &[3]);
        assert_eq!((replicas.of(0).collect(), replicas.placed(0).count()), (vec![(NodeId(2), Precision::Q8)], 3));
        assert_eq!(replicas.loading[&0], self::nodes([1, 3]), "this node dropped it, node 3 never had it");
        assert!(!replicas.is_complete(), "node 2 is away");
        assert!(seen(&[], &[2]).is_complete() && seen(&[(0, Precision::Q4)], &[]).is_complete());
    }

    #[test]
    fn the_error_names_missing_experts_and_their_holders() {
        let mut world = world(&[(0, &[2]), (1, &[3])]);
        world.replicas.live.remove(&NodeId(2));
        let error = world.assign(&[&[0, 1, 5]], 1).unwrap_err();
        assert_eq!(error.experts.len(), 2);
        let text = error.to_string();
        assert!(text.contains("2.0 (placed on node 2") && text.contains("2.5 (no replica"), "{text}");
    }

    proptest! {
        #[test]
        fn every_pair_is_assigned_exactly_once_to_a_live_holder_of_the_best_precision(
            holders in proptest::collection::vec(proptest::collection::btree_map(1u64..6, 0usize..3, 1..4), 8),
            routes in proptest::collection::vec(proptest::collection::btree_set(0u16..8, 1..4), 1..20),
            down in proptest::collection::btree_set(2u64..6, 0..3),
            cooling in proptest::collection::btree_set(2u64..6, 0..3),
            seed in any::<u64>(),
        ) {
            let mut world = world(&[]);
            for (nodes, expert) in holders.iter().zip(0..) {
                nodes.iter().for_each(|(&node, &precision)| world.hold(expert, node, Precision::ALL[precision]));
            }
            down.iter().for_each(|&node| _ = world.replicas.live.remove(&NodeId(node)));
            cooling.iter().for_each(|&node| world.hosts.failed(NodeId(node), world.now));
            let routes: Vec<Vec<u16>> = routes.into_iter().map(|r| r.into_iter().collect()).collect();
            let rows: Vec<&[u16]> = routes.iter().map(Vec::as_slice).collect();
            match world.assign(&rows, seed) {
                Ok(calls) => {
                    let mut got: Vec<_> = calls.iter().flat_map(|call| call.pairs.clone()).collect();
                    got.sort_by_key(|pair| pair.slot);
                    prop_assert_eq!(got, pairs(&rows));
                    for call in &calls {
                        let host = call.host.0;
                        prop_assert!(!down.contains(&host));
                        for pair in &call.pairs {
                            let nodes = &holders[usize::from(pair.expert)];
                            prop_assert!(nodes.contains_key(&host));
                            prop_assert!(host == 1 || !nodes.contains_key(&1), "a local expert is computed locally");
                            let better = nodes.iter().any(|(node, precision)| {
                                !down.contains(node) && !cooling.contains(node) && *precision > nodes[&host]
                            });
                            prop_assert!(host == 1 || !better, "a healthy host holds it at a higher precision");
                        }
                    }
                }
                Err(missing) => for expert in missing.experts.keys() {
                    prop_assert!(holders[usize::from(expert.index)].keys().all(|node| down.contains(node)));
                },
            }
        }
    }
}
