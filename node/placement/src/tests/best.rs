//! Compares plans with the optimum, on meshes small enough for exhaustive search. Both are timed without
//! the planner's cost model, so a fault in that shows too.
//!
//! Placements with fewer replicas are excluded: a node computes every expert that it holds, so second replicas cost
//! slow nodes time, but they are needed for fault tolerance.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const CHOSEN: usize = 2;
const BYTES: u64 = 100;

/// A small mesh with random speeds, links, budgets and expert popularity.
struct Small {
    experts: ExpertSizes,
    nodes: Vec<Candidate>,
    evidence: Evidence,
}

impl Small {
    fn new(nodes: u64, layers: u16, experts: u16, seed: u64) -> Small {
        let mut rng = StdRng::seed_from_u64(seed);
        let all = (0..layers).flat_map(|layer| (0..experts).map(move |index| ExpertId::new(layer, index)));
        let sizes: ExpertSizes = all.map(|expert| (expert, SizeByPrecision::new([None, None, Some(BYTES)]))).collect();
        let count = sizes.len() as u64;
        let mut mesh: Vec<Candidate> = (1..=nodes)
            .map(|node| Candidate {
                node: NodeId(node),
                expert_bytes_max: rng.random_range(count / nodes + 1..count) * BYTES,
                page_bytes_max: 0,
                accepts: Bounds::AUTO,
            })
            .collect();
        mesh[0].expert_bytes_max = mesh[0].expert_bytes_max.max(count * BYTES * 2 / 3);
        let popularity = Popularity::new(vec![(0..experts).map(|_| rng.random_range(1..50)).collect(); layers.into()]);
        let assumed = Traffic::assumed(&popularity, sizes.keys().copied(), CHOSEN);
        // An expert takes between 1 and 10 ms, and a round trip between 0.2 and 20.
        let bytes_s =
            mesh.iter().map(|host| (host.node, BYTES as f64 / (rng.random_range(1.0..10.0) * 1e-3))).collect();
        let pairs = (1..=nodes).flat_map(|a| (a + 1..=nodes).map(move |b| (NodeId(a), NodeId(b))));
        let round_trip_s = pairs.map(|pair| (pair, 0.2e-3 * 100f64.powf(rng.random()))).collect();
        let speeds = Speeds { bytes_s, round_trip_s, ..Speeds::default() };
        Small {
            experts: sizes,
            nodes: mesh,
            evidence: Evidence { popularity, traffic: BTreeMap::new(), load: Load::default(), assumed, speeds },
        }
    }

    /// Seconds of a layer at `home` for a token that selects `pair`. Each absent expert is sent to its best host.
    fn layer_s(&self, replicas: &Assignment, home: NodeId, pair: [ExpertId; CHOSEN]) -> f64 {
        let speeds = &self.evidence.speeds;
        let done_s = |host: NodeId, experts: f64| {
            let round_trip_s = speeds.round_trip_s.get(&(home.min(host), home.max(host))).unwrap_or(&0.0);
            round_trip_s + experts * BYTES as f64 / speeds.bytes_s[&host]
        };
        let [firsts, seconds] = pair.map(|expert| {
            let hosts = &replicas[&expert];
            hosts.keys().copied().filter(move |&host| host == home || !hosts.contains_key(&home))
        });
        let choices = firsts.flat_map(|first| seconds.clone().map(move |second| (first, second)));
        let both_s = |(a, b)| if a == b { done_s(a, 2.0) } else { done_s(a, 1.0).max(done_s(b, 1.0)) };
        choices.map(both_s).fold(f64::INFINITY, f64::min)
    }

    /// Expected seconds per token, summed over the homes. A token draws its experts by popularity, without replacement.
    fn seconds(&self, replicas: &Assignment) -> f64 {
        let weight = |expert: &ExpertId| f64::from(self.evidence.popularity.of(*expert));
        let mut total_s = 0.0;
        for first in self.experts.keys() {
            let others = self.experts.keys().filter(|other| other.layer == first.layer && *other != first);
            let rest: f64 = others.clone().map(weight).sum();
            for second in others {
                let probability = weight(first) / (weight(first) + rest) * weight(second) / rest;
                let homes_s = self.nodes.iter().map(|home| self.layer_s(replicas, home.node, [*first, *second]));
                total_s += probability * homes_s.sum::<f64>();
            }
        }
        total_s
    }

    /// The lowest time of any placement that fits, covers every expert, and has at least `replicas_min` replicas in
    /// total.
    fn best(&self, replicas_min: usize) -> f64 {
        let (count, ways) = (self.experts.len() as u32, (1u64 << self.nodes.len()) - 1);
        let each = (0..ways.pow(count)).filter_map(|mut plan| {
            let mut used = vec![0; self.nodes.len()];
            let mut replicas = Assignment::new();
            for &expert in self.experts.keys() {
                let holders = plan % ways + 1;
                plan /= ways;
                let nodes = self.nodes.iter().enumerate().filter(|(index, _)| holders >> index & 1 == 1);
                let held = nodes.map(|(index, host)| {
                    used[index] += BYTES;
                    (host.node, Precision::Exact)
                });
                replicas.insert(expert, held.collect());
            }
            let fits = used.iter().zip(&self.nodes).all(|(used, host)| *used <= host.expert_bytes_max);
            let held = replicas.values().map(BTreeMap::len).sum::<usize>();
            (fits && held >= replicas_min).then(|| self.seconds(&replicas))
        });
        each.fold(f64::INFINITY, f64::min)
    }

    fn chosen(&self) -> Assignment {
        let loss = ExpectedLoss::new(self.evidence.popularity.clone(), Vec::new());
        let covered = plan(&self.experts, &self.nodes, &Current::new(), &loss).expect("there is room");
        arrange(covered, &self.experts, &self.nodes, &Current::new(), &self.evidence).replicas
    }
}

#[test]
fn plans_are_close_to_the_optimum() {
    for (nodes, layers, experts, meshes) in [(2, 2, 4, 24), (3, 2, 3, 4)] {
        let ratios = (0..meshes).map(|seed| {
            let small = Small::new(nodes, layers, experts, seed);
            let chosen = small.chosen();
            small.seconds(&chosen) / small.best(chosen.values().map(BTreeMap::len).sum())
        });
        let mut ratios: Vec<f64> = ratios.collect();
        ratios.sort_by(f64::total_cmp);
        let (mean, worst) = (ratios.iter().sum::<f64>() / ratios.len() as f64, ratios[ratios.len() - 1]);
        println!(
            "{nodes} nodes: {mean:.3} times the best one's time on average over {meshes} meshes, {worst:.3} at worst"
        );
        assert!(mean < 1.1 && worst < 1.4, "{ratios:?}");
    }
}
