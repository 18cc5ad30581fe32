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
    assert_eq!(world.hosts(&[&[0, 1]]), [(2, vec![(0, 0)]), (3, vec![(1, 0)])], "another host would delay the layer");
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
