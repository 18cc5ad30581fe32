//! Corrections of a cut from the timings of real requests.

use coel_common::times::{BatchTimes, EngineTimes};
use coel_store::Precision::Exact;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::cost::timed::RecentTimes;

/// Two machines whose benchmarks need not match their real speeds.
struct Pair {
    mesh: Mesh,
    recent: [RecentTimes; 2],
    /// The decode steps and the prompt chunks of a request.
    batches: [u64; 2],
    /// The fixed cost of a batch in each phase, in layers. The planner does not know it.
    overhead: [f64; 2],
}

impl Pair {
    fn new(split: Split, benchmarks: [f64; 2], batches: [u64; 2]) -> Self {
        let machine = if split == Split::Auto { holding(GRANITE, 0.8) } else { node(8 * GB) };
        let mesh = Mesh::new(GRANITE, benchmarks.map(|speed| Node { speed, ..machine.clone() })).with(split, 2);
        Self { mesh, recent: Default::default(), batches, overhead: [0.0; 2] }
    }

    fn cut(&self) -> usize {
        self.mesh.stages().iter().map(|(_, layers)| layers.start as usize).max().unwrap()
    }

    /// Runs a request of three seconds with these slowdowns, and returns whether layers moved.
    fn request(&mut self, slowdowns: [f64; 2]) -> bool {
        self.request_by_phase(slowdowns.map(|slowdown| [slowdown; 2]))
    }

    fn request_by_phase(&mut self, slowdowns: [[f64; 2]; 2]) -> bool {
        let sizes = self.mesh.sizes();
        for (id, layers) in self.mesh.stages() {
            let (index, count) = (id as usize - 1, layers.len() as u64);
            // In layers: the head adds to decode, and prefill skips the last experts.
            let extra = if layers.start > 0 { [3.2, -0.8] } else { [0.0; 2] };
            let phases = [(0, 1, 3e3), (1, 64, 40e3)].map(|(phase, rows, layer_us)| {
                let batches = self.batches[phase];
                let work = count as f64 + extra[phase] + self.overhead[phase];
                let micros = (batches as f64 * work * layer_us * slowdowns[index][phase]) as u64;
                BatchTimes { batches, rows: batches * rows, positions: batches * rows * 256, micros }
            });
            let experts = [(0, 0), (0, 0), (32 * count, sizes.experts_bytes(Exact) / 24 * count)];
            let layers = layers.start as usize..layers.end as usize;
            self.recent[index].note(&sizes, Exact, EngineTimes { layers, experts, phases });
            self.mesh.device(id).times = self.recent[index].advertised();
        }
        [self.mesh.settle(), self.mesh.after(3)].concat().contains(&"deploy")
    }
}

#[test]
fn equal_machines_reach_the_best_cut_in_one_move_after_a_disturbed_start() {
    for split in [Split::Layers, Split::Auto] {
        assert_eq!(Pair::new(split, [1.0, 0.82], [0; 2]).cut(), 12, "noise does not decide the first cut");
        for (benchmarks, batches) in [([1.0, 0.7], [32, 8]), ([0.4, 1.0], [0, 8]), ([1.0, 0.2], [32, 0])] {
            let mut pair = Pair::new(split, benchmarks, batches);
            assert_ne!(pair.cut(), 12);
            let noise = [[1.0, 2.5], [1.2, 1.1], [1.9, 1.3], [1.0, 1.2], [1.1, 1.1]].repeat(2);
            let moves = noise.into_iter().filter(|noise| pair.request(*noise)).count();
            assert_eq!((pair.cut(), moves), (12, 1), "{split:?} {benchmarks:?}");
        }
    }
}

#[test]
fn noisy_equal_machines_are_cut_evenly_after_ten_requests_and_stay_so() {
    let mut extreme_starts = 0;
    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut benchmarks = [1.0; 2];
        benchmarks[rng.random_range(0..2)] /= rng.random_range(1.0..3.0);
        let mut pair = Pair::new(if seed % 4 == 0 { Split::Auto } else { Split::Layers }, benchmarks, [15, 2]);
        pair.overhead = [rng.random_range(0.0..0.6), rng.random_range(0.0..0.3)];
        extreme_starts += usize::from([1, 23].contains(&pair.cut()));
        for request in 1..=25 {
            let mut sample = || rng.random_range(0.8..1.2) * if rng.random_bool(0.1) { 2.0 } else { 1.0 };
            pair.request_by_phase([[sample(), sample()], [sample(), sample()]]);
            assert!(request < 10 || pair.cut().abs_diff(12) <= 1, "seed {seed}, request {request}: {}", pair.cut());
        }
    }
    assert!(extreme_starts >= 5, "{extreme_starts}");
}

#[test]
fn a_forced_split_gives_up_decode_speed_for_a_faster_request() {
    let mut pair = Pair::new(Split::Layers, [1.0, 0.2], [32, 8]);
    assert_eq!(pair.cut(), 1);
    let moves = (0..10).filter(|_| pair.request_by_phase([[1.0, 1.0], [2.0, 1.0]])).count();
    assert!(moves == 1 && pair.cut() >= 9, "{moves} moves to {}", pair.cut());
}

#[test]
fn the_cut_of_unequal_machines_settles() {
    for slowdown in [1.5, 1.8, 2.0, 2.2, 3.0] {
        let mut pair = Pair::new(Split::Layers, [1.0, 0.2], [32, 8]);
        for round in 0..4 {
            let moves = (0..15).filter(|_| pair.request([1.0, slowdown])).count() + pair.mesh.after(3600).len();
            assert!(round < 2 || (moves == 0 && pair.cut() <= 10), "{slowdown}: {moves} moves to {}", pair.cut());
        }
    }
}

#[test]
fn timings_move_layers_for_a_small_gain_only_twice() {
    let mut pair = Pair::new(Split::Layers, [1.0; 2], [32, 8]);
    let spells = [[1.0, 1.4], [1.4, 1.0]].repeat(3).into_iter();
    let moves = spells.map(|slowdowns| (0..30).filter(|_| pair.request(slowdowns)).count());
    assert_eq!(Vec::from_iter(moves), [1, 1, 0, 0, 0, 0]);
    assert!((0..30).any(|_| pair.request([1.0, 8.0])), "a large gain still moves them");
}

#[test]
fn absurd_timings_leave_a_valid_plan() {
    let mut pair = Pair::new(Split::Layers, [1.0; 2], [0; 2]);
    for (end, number) in [(usize::MAX, 1), (0, 1), (24, 0), (24, u64::MAX)] {
        let times = BatchTimes { batches: number, rows: 1, positions: number, micros: number };
        let engine = EngineTimes { layers: 1..end, experts: [(number, number); 3], phases: [times; 2] };
        pair.mesh.device(2).times = Some(crate::budget::StageTimes { trunk: Exact, engine, layers_max: end });
        pair.mesh.after(60);
        pair.mesh.check();
    }
}
