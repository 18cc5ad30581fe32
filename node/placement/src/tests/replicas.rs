//! Tests of the replication setting, from the initial covering plan to the plan optimized for speed.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

fn planned(
    experts: &ExpertSizes,
    nodes: &[Candidate],
    current: &Current,
    evidence: &Evidence,
    replicas: usize,
) -> Plan {
    let input = PlannerInput {
        copies: &Default::default(),
        experts,
        candidates: nodes,
        current,
        loss: &ExpectedLoss::new(evidence.popularity.clone(), Vec::new()),
        evidence,
        homes: &nodes.iter().map(|candidate| (candidate.node, 0)).collect(),
        preference: Preference::Exact,
        replicas,
    };
    input.plan().unwrap()
}

/// The plan for 6 layers of 24 experts.
fn small(nodes: &[Candidate], current: &Current, replicas: usize) -> Plan {
    let experts = experts(6, 24);
    planned(&experts, nodes, current, &evidence(&experts, &rising(6, 24)), replicas)
}

/// The fewest and the most replicas of any expert.
fn range(plan: &Plan) -> (usize, usize) {
    let counts = || plan.replicas.values().map(BTreeMap::len);
    (counts().min().unwrap(), counts().max().unwrap())
}

#[test]
fn one_replica_leaves_free_memory_unused_and_keeps_whole_layers() {
    for budgets in [[50, 50, 50], [100, 100, 100], [200, 200, 200]] {
        let plan = small(&mesh(&budgets), &Current::new(), 1);
        assert_eq!((range(&plan), counts(&plan)), ((1, 1), [0, 0, 144]), "{budgets:?}");
        let whole: usize = [1, 2, 3].map(|node| whole_layers(&plan, node)).iter().sum();
        assert!(whole >= 4, "{budgets:?}: {whole}");
    }
}

#[test]
fn lowering_the_setting_to_one_only_drops_replicas() {
    let nodes = mesh(&[100, 100, 100]);
    let two = small(&nodes, &Current::new(), 2);
    let one = small(&nodes, &replicas_of(&two, true), 1);
    assert_eq!(range(&one), (1, 1));
    assert!(
        one.replicas.iter().all(|(expert, nodes)| nodes.keys().all(|node| two.replicas[expert].contains_key(node)))
    );
}

#[test]
fn three_replicas_are_held_where_memory_allows() {
    for accepts in [Bounds::AUTO, Bounds::only(Precision::Q8)] {
        let bytes = choices(1).bytes(accepts.highest()).unwrap();
        let nodes = mesh_of(&[(110 * bytes, accepts); 4]);
        let two = small(&nodes, &Current::new(), 2);
        for current in [Current::new(), replicas_of(&two, true)] {
            assert_eq!(range(&small(&nodes, &current, 3)).0, 3, "{accepts}");
        }
    }
    let short = small(&mesh(&[100, 100, 100]), &Current::new(), 3);
    assert_eq!((range(&short), counts(&short)), ((2, 3), [0, 0, 300]));
    assert_eq!(range(&small(&mesh(&[200, 200]), &Current::new(), 255)), (2, 2));
}

#[test]
fn second_replicas_take_priority_over_third_ones() {
    let three = small(&mesh(&[88; 5]), &Current::new(), 3);
    let survivors = mesh(&[88, 88, 88, 30]);
    assert_eq!(range(&small(&survivors, &replicas_of(&three, true), 3)).0, 2);
}

#[test]
fn one_replica_raises_mixed_precision_and_a_third_does_not_lower_it() {
    let [one, two, three] = [1, 2, 3].map(|replicas| small(&mesh(&[30, 30, 30]), &Current::new(), replicas));
    assert_eq!([range(&one), range(&two)], [(1, 1), (1, 2)]);
    assert!(rising(6, 24).of_plan(&one) < rising(6, 24).of_plan(&two));
    assert_eq!(three, two);
}

/// A mesh of several layers with random budgets, speeds and sampled tokens.
pub(crate) fn random_mesh(seed: u64) -> (ExpertSizes, Vec<Candidate>, Evidence) {
    let mut random = StdRng::seed_from_u64(seed);
    let (layers, per_layer, count) = (random.random_range(2..6), 12, random.random_range(2..6u64));
    let experts = experts(layers, per_layer);
    let least = (experts.len() as u64).div_ceil(2 * count) + 1;
    let nodes = mesh(&(0..count).map(|_| random.random_range(least..8 * least)).collect::<Vec<_>>());
    let mut popularity = || {
        let mut layer = |_| (0..per_layer).map(|_| random.random_range(1..10u32).pow(3)).collect();
        Popularity::new((0..layers).map(&mut layer).collect())
    };
    let mut evidence = evidence(&experts, &ExpectedLoss::new(popularity(), Vec::new()));
    for node in nodes.iter().take(seed as usize % 4) {
        evidence.traffic.insert(node.node, Traffic::assumed(&popularity(), experts.keys().copied(), 4));
    }
    // An expert takes 0.1 to 2 ms, and a round trip 1 ms.
    let bytes_s = nodes.iter().map(|node| (node.node, EXACT as f64 / random.random_range(0.1e-3..2e-3)));
    evidence.speeds.bytes_s = bytes_s.collect();
    (experts, nodes, evidence)
}

#[test]
fn arranged_plans_fit_and_are_fixed_points_at_every_setting() {
    for seed in seeds(24) {
        let (experts, nodes, evidence) = random_mesh(seed);
        // Each setting starts from the placement of the one before.
        let mut current = Current::new();
        for replicas in [2, 4, 1, 3] {
            let plan = planned(&experts, &nodes, &current, &evidence, replicas);
            let (fewest, most) = range(&plan);
            assert!(fewest >= 1 && (replicas > 1 || most == 1), "seed {seed}, {replicas} replicas");
            assert!(nodes.iter().all(|node| used(&plan, &experts, node.node) <= node.expert_bytes_max));
            current = replicas_of(&plan, true);
            let again = planned(&experts, &nodes, &current, &evidence, replicas);
            assert!(again == plan, "seed {seed}, {replicas} replicas");
        }
    }
}
