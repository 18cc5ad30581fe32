//! Simulated traffic through the windows, the tracker and the planner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_store::{
    Assignment, Bounds, Epoch, ExpertId, Model, ModelDetails, NodeId, Placement, Precision, Replica, Update,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::tracker::Inputs;
use super::*;
use crate::budget::{ExpertSizes, SizeByPrecision};
use crate::{Candidate, Current, ExpectedLoss, Plan, Popularity, plan};

const MODEL: ModelId = ModelId([7; 32]);
const LAYERS: usize = 6;
const EXPERTS: usize = 64;
const TOP_K: usize = 4;
/// Bytes per node with which three nodes hold the experts at mixed precision, and at exact precision.
const MIXED: u64 = 1000;
const EXACT: u64 = 2500;

/// A kind of text, as each expert's share of its layer's rows: `[layer][expert]`.
type Domain = Vec<Vec<f64>>;

/// Multiplies each share by a random factor of up to e to the power of `spread`, in either direction.
fn varied(domain: &Domain, spread: f64, rng: &mut StdRng) -> Domain {
    let layer = |shares: &Vec<f64>| {
        let weights: Vec<_> = shares.iter().map(|share| share * rng.random_range(-spread..spread).exp()).collect();
        let total: f64 = weights.iter().sum();
        weights.iter().map(|weight| weight / total).collect()
    };
    domain.iter().map(layer).collect()
}

fn domain(seed: u64) -> Domain {
    varied(&vec![vec![1.0; EXPERTS]; LAYERS], 1.5, &mut StdRng::seed_from_u64(seed))
}

fn rows(domain: &Domain, tokens: usize) -> Vec<Vec<u32>> {
    let rows = |share: &f64| (share * (tokens * TOP_K) as f64).round() as u32;
    domain.iter().map(|layer| layer.iter().map(rows).collect()).collect()
}

/// Wraps the counts in `rows`, with `gate(index)` as each expert's squared gate weight.
fn routed(rows: &[Vec<u32>], gate: impl Fn(usize) -> f32) -> RoutedRows {
    let energy = |rows: &Vec<u32>| rows.iter().enumerate().map(|(index, rows)| *rows as f32 * gate(index)).collect();
    let mut routed = RoutedRows::default();
    (routed.rows, routed.gate_energy) = (rows.to_vec(), rows.iter().map(energy).collect());
    routed
}

/// Three nodes with a model that was calibrated on `domain(0)`. The leader replans whenever `routing` changes.
struct Mesh {
    experts: ExpertSizes,
    candidates: Vec<Candidate>,
    placement: Placement,
    record: ModelRecord,
    windows: [RoutingWindow; 3],
    tracker: RoutingTracker,
    now: Instant,
    rng: StdRng,
    replans: usize,
    checkpoints: usize,
}

impl Mesh {
    fn new(expert_bytes_max: u64) -> Self {
        let ids = (0..LAYERS as u16).flat_map(|layer| (0..EXPERTS as u16).map(move |index| ExpertId { layer, index }));
        let candidate = |node| Candidate { node, expert_bytes_max, page_bytes_max: 0, accepts: Bounds::AUTO };
        let mut mesh = Self {
            experts: ids.map(|expert| (expert, SizeByPrecision::new([5, 9, 16].map(Some)))).collect(),
            candidates: [1, 2, 3].map(NodeId).map(candidate).into(),
            placement: Placement {
                epoch: Epoch(0),
                model: MODEL,
                replicas: Current::new(),
                trunk_ready: BTreeSet::new(),
            },
            record: ModelRecord {
                registration: Arc::new(Model { popularity: rows(&domain(0), 900), ..Model::default() }),
                ..ModelRecord::default()
            },
            windows: Default::default(),
            tracker: RoutingTracker::default(),
            now: Instant::now(),
            rng: StdRng::seed_from_u64(1),
            replans: 0,
            checkpoints: 0,
        };
        mesh.place();
        mesh
    }

    fn planned(&self, routing: Option<&Vec<Vec<u32>>>) -> Plan {
        let loss = ExpectedLoss::new(Popularity::new(self.record.registration.popularity.clone()), Vec::new());
        plan(&self.experts, &self.candidates, &self.placement.replicas, &loss.with_routing(routing)).unwrap()
    }

    /// The plan for the committed counts.
    fn plan(&self) -> Plan {
        self.planned(self.record.routing.as_deref())
    }

    fn place(&mut self) {
        let ready = |(node, precision)| (node, Replica { precision, ready: Some(precision) });
        let replicas = self.plan().replicas.into_iter();
        self.placement.replicas =
            replicas.map(|(expert, nodes)| (expert, nodes.into_iter().map(ready).collect())).collect();
        self.placement.epoch.0 += 1;
    }

    fn base(&self) -> RoutingBase {
        RoutingBase::of(MODEL, &self.record)
    }

    fn blend(&self) -> Vec<Vec<u32>> {
        self.base().blend(&self.windows.each_ref()).0
    }

    fn request(&mut self, rows: &[Vec<u32>]) {
        let base = self.base();
        self.windows[self.rng.random_range(0..3)].record(&base, &routed(rows, |_| 1.0), TOP_K);
    }

    fn wait(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        let inputs = Inputs {
            record: &self.record,
            experts: &self.experts,
            placement: &self.placement,
            accepts: self.candidates.iter().map(|candidate| (candidate.node, candidate.accepts)).collect(),
        };
        match self.tracker.decide(&inputs, &self.windows.each_ref(), self.now) {
            Some(Update::Routing { counts, .. }) => {
                self.record.routing = Some(Arc::new(counts));
                self.record.routing_checkpoint = None;
                self.replans += 1;
                self.place();
            }
            Some(Update::RoutingCheckpoint { counts, .. }) => {
                self.record.routing_checkpoint = Some(Arc::new(counts));
                self.checkpoints += 1;
            }
            other => assert_eq!(other, None),
        }
    }

    /// One request every five seconds, each on its own topic within the domain.
    fn serve(&mut self, domain: &Domain, minutes: u64) {
        for _ in 0..minutes * 12 {
            let topic = varied(domain, 1.0, &mut self.rng);
            let tokens = self.rng.random_range(20..2000);
            self.request(&rows(&topic, tokens));
            self.wait(5);
        }
    }
}

fn holders(replicas: &Assignment) -> Vec<Vec<NodeId>> {
    replicas.values().map(|nodes| nodes.keys().copied().collect()).collect()
}

#[test]
fn a_domain_shift_changes_precisions_at_the_same_bytes_without_moving_replicas() {
    let (mut mesh, code) = (Mesh::new(MIXED), domain(1));
    let (before, ideal) = (mesh.plan(), mesh.planned(Some(&rows(&code, 100_000))));
    mesh.serve(&code, 10);
    let (after, replans) = (mesh.plan(), mesh.replans);
    let loss = ExpectedLoss::new(Popularity::new(rows(&code, 100_000)), Vec::new());
    let [before_loss, after_loss, ideal_loss] = [&before, &after, &ideal].map(|plan| loss.of_plan(plan));
    let closed = (before_loss - after_loss) / (before_loss - ideal_loss);
    assert!(closed > 0.8 && (1..=5).contains(&replans), "{closed} of the gap in {replans} replans");
    assert_eq!(holders(&after.replicas), holders(&before.replicas));
    for Candidate { node, .. } in &mesh.candidates {
        assert_eq!(after.bytes_on(&mesh.experts, *node), before.bytes_on(&mesh.experts, *node));
    }
    mesh.serve(&code, 30);
    assert_eq!(mesh.plan(), after, "the new domain is steady traffic now");
}

#[test]
fn steady_traffic_and_outlier_requests_cause_no_replan() {
    let (mut mesh, prose) = (Mesh::new(MIXED), domain(0));
    let before = mesh.plan();
    // A million repetitions of one token.
    let one_token = (0..EXPERTS).map(|index| if index < TOP_K { 1_000_000 } else { 0 });
    for odd in [vec![one_token.collect(); LAYERS], rows(&domain(1), 100_000), rows(&domain(2), 100_000)] {
        mesh.request(&odd);
        mesh.wait(60);
        mesh.serve(&prose, 9);
    }
    assert_eq!((mesh.replans, mesh.plan()), (0, before));
    assert!((4..=6).contains(&mesh.checkpoints), "{}", mesh.checkpoints);
}

#[test]
fn the_training_data_of_a_published_adapter_raises_the_precision_of_its_experts() {
    let (mut mesh, facts) = (Mesh::new(MIXED), rows(&domain(1), 100_000));
    let (before, ideal, base) = (mesh.plan(), mesh.planned(Some(&facts)), mesh.base());
    mesh.windows[0].record_training(&base, &[(0, vec![9; 3]), (LAYERS, vec![9; EXPERTS])].into(), TOP_K);
    assert_eq!(mesh.windows[0], RoutingWindow::default(), "counts of another shape are ignored");
    let tokens = facts.iter().map(|layer| layer.iter().copied().map(u64::from).collect());
    mesh.windows[0].record_training(&base, &tokens.enumerate().collect(), TOP_K);
    mesh.wait(2);
    let loss = ExpectedLoss::new(Popularity::new(facts), Vec::new());
    let [before, after, ideal] = [&before, &mesh.plan(), &ideal].map(|plan| loss.of_plan(plan));
    let closed = (before - after) / (before - ideal);
    assert!(closed > 0.25 && mesh.replans == 1, "{closed} of the gap in {} replans", mesh.replans);
}

#[test]
fn an_idle_mesh_commits_nothing() {
    let mut mesh = Mesh::new(MIXED);
    (0..30).for_each(|_| mesh.wait(60));
    assert_eq!((mesh.replans, mesh.checkpoints), (0, 0));
}

#[test]
fn an_exact_mesh_only_checkpoints_and_uses_the_counts_once_memory_is_short() {
    let mut mesh = Mesh::new(EXACT);
    let before = mesh.plan();
    assert_eq!(before.uniform_precision(), Some(Precision::Exact));
    mesh.serve(&domain(1), 30);
    assert_eq!((mesh.replans, mesh.plan()), (0, before));
    mesh.windows = Default::default();
    mesh.candidates.iter_mut().for_each(|candidate| candidate.expert_bytes_max = MIXED);
    mesh.place();
    mesh.wait(1);
    assert_eq!(mesh.replans, 1);
}

#[test]
fn frozen_mesh_keeps_counting_and_replans_once_unfrozen() {
    let mut mesh = Mesh::new(MIXED);
    mesh.record.precision.frozen = Some(BTreeMap::new());
    mesh.serve(&domain(1), 12);
    assert!(mesh.replans == 0 && mesh.checkpoints > 0);
    mesh.record.precision.frozen = None;
    mesh.wait(1);
    assert_eq!(mesh.replans, 1);
}

#[test]
fn alternating_domains_are_rate_limited() {
    let mut mesh = Mesh::new(MIXED);
    (0..28).for_each(|turn| mesh.serve(&domain(turn % 2), 2));
    assert_eq!(mesh.replans, 12);
}

#[test]
fn a_request_counts_once_across_commits_leaders_and_restarts() {
    let mut mesh = Mesh::new(MIXED);
    let imported = mesh.blend();
    mesh.request(&rows(&domain(1), 256));
    let blended = mesh.blend();
    let distance = |a: &[Vec<u32>], b: &[Vec<u32>]| {
        a.iter().flatten().zip(b.iter().flatten()).map(|(a, b)| a.abs_diff(*b)).max().unwrap()
    };
    assert!(distance(&blended, &imported) > 10_000);
    mesh.wait(1);
    // A new leader gets the same windows, and commits them.
    mesh.tracker = RoutingTracker::default();
    mesh.wait(1);
    mesh.wait(300);
    assert_eq!(mesh.record.routing_checkpoint.as_deref(), Some(&blended));
    // Resent windows are already part of the base, so only rounding differs.
    assert!(distance(&mesh.blend(), &blended) < 10);
    mesh.wait(600);
    mesh.wait(600);
    assert_eq!(mesh.checkpoints, 1);
    (mesh.windows, mesh.tracker) = Default::default();
    assert!(distance(&mesh.blend(), &blended) < 10);
}

#[test]
fn windows_of_peers_are_bounded_or_ignored() {
    let base = Mesh::new(MIXED).base();
    let window = |id, shares| RoutingWindow { base: Some(id), shares };
    for ignored in [
        window(base.id, vec![vec![9; EXPERTS]; LAYERS + 1]),
        window(base.id, vec![vec![9; EXPERTS - 1]; LAYERS]),
        window(base.id, vec![vec![0; EXPERTS]; LAYERS]),
        window(BaseId(ModelId([8; 32]), base.id.1), vec![vec![9; EXPERTS]; LAYERS]),
    ] {
        assert_eq!(base.blend(&[&ignored]), base.blend(&[]));
    }
    let (counts, tokens) = base.blend(&[&window(base.id, vec![vec![u32::MAX; EXPERTS]; LAYERS])]);
    assert_eq!(tokens, WINDOW_HORIZONS_MAX * HORIZON_TOKENS);
    assert!(counts.iter().all(|layer| (sum(layer) / ONE - 1.0).abs() < 1e-4));
}

#[test]
fn rows_count_by_their_gate_weights_relative_to_the_import() {
    let even = vec![vec![1000; EXPERTS]; LAYERS];
    let registration = Arc::new(Model { popularity: even.clone(), ..Model::default() });
    // The share of expert 0 over that of expert 1, whose squared gate weights were 0.2 and 0.1 at import.
    let ratio = |is_measured: bool, gate: f32| {
        let gates = |first| move |index: usize| if index == 0 { first } else { 0.1 };
        let (mut details, mut window) = (ModelDetails::default(), RoutingWindow::default());
        if is_measured {
            details.gate_energy = routed(&even, gates(0.2)).gate_energy;
        }
        let record =
            ModelRecord { registration: registration.clone(), details: Arc::new(details), ..ModelRecord::default() };
        window.record(&RoutingBase::of(MODEL, &record), &routed(&even, gates(gate)), TOP_K);
        (f64::from(window.shares[0][0]) / f64::from(window.shares[0][1]) * 100.0).round() / 100.0
    };
    assert_eq!([ratio(true, 0.2), ratio(true, 0.6)], [1.0, 3.0]);
    assert_eq!([ratio(false, 0.6), ratio(true, f32::NAN)], [1.0, 1.0], "plain counts are the fallback");
}
