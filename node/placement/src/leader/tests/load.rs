//! Tests of the leader under outside load: the order of shedding, recovery, and the recorded causes.

use coel_store::Cause;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::Allowance;

const LAPTOP: NodeId = NodeId(2);

/// A [`World`] whose nodes have allowances, and whose replicas take one step to become ready.
struct Mesh {
    world: World,
    second: u64,
}

impl Mesh {
    /// A settled mesh with 12 experts. Each node has memory for `rooms[i]` exact ones.
    fn new(rooms: &[u64]) -> Self {
        Self::with(rooms, |_| {})
    }

    fn with(rooms: &[u64], prepare: impl FnOnce(&mut Self)) -> Self {
        let mut mesh = Self { world: World::of(model(12), rooms), second: 0 };
        prepare(&mut mesh);
        mesh.settle();
        mesh
    }

    fn give_disk(&mut self, node: NodeId) {
        let offer = self.world.facts.members.get_mut(&node).unwrap().offer.as_mut().unwrap();
        Arc::make_mut(offer).disk_bytes = Some(1 << 30);
    }

    /// Limits the node's allowance to `room` exact experts.
    fn limit(&mut self, node: NodeId, room: u64) -> Vec<Move> {
        let memory_bytes = Some(offer(self.world.facts.model.as_ref().unwrap(), room, false).memory_bytes);
        self.world.facts.allowances.entry(node).or_default().memory_bytes = memory_bytes;
        self.settle()
    }

    fn busy(&mut self, node: NodeId) -> Vec<Move> {
        self.world.facts.allowances.insert(node, Allowance { busy: true, ..Allowance::default() });
        self.settle()
    }

    fn release(&mut self) -> Vec<Move> {
        self.world.facts.allowances.clear();
        self.settle()
    }

    fn placed(&self) -> Assignment {
        let placed = self.world.facts.state.placement().into_iter().flat_map(|placed| &placed.replicas);
        placed
            .map(|(&expert, nodes)| (expert, nodes.iter().map(|(&node, held)| (node, held.precision)).collect()))
            .collect()
    }

    fn bytes_on(&self, node: NodeId) -> u64 {
        let sizes = &self.world.facts.model.as_ref().unwrap().sizes;
        self.placed().iter().filter_map(|(&expert, nodes)| Some(sizes.expert_bytes(expert, *nodes.get(&node)?))).sum()
    }

    fn is_exact(&self) -> bool {
        self.placed().values().flat_map(BTreeMap::values).all(|held| *held == Precision::Exact)
    }

    /// Carries out every step, checking that each keeps a serving replica and stays within the budgets.
    fn settle(&mut self) -> Vec<Move> {
        let mut moves = Vec::new();
        for _ in 0..100 {
            self.second += 1;
            let now = self.world.start + Duration::from_secs(self.second);
            let decisions = self.world.leader.decide(&self.world.facts, now);
            let proposed = decisions.effects.into_iter().find_map(|effect| match effect {
                Effect::Propose { command: Command::Place { replicas, .. }, .. } => Some(replicas),
                _ => None,
            });
            let Some(step) = proposed else { return moves };
            for (expert, nodes) in self.placed() {
                assert!(nodes.keys().any(|node| step[&expert].contains_key(node)), "{expert} loses its last replica");
            }
            self.world.apply(&step);
            for (&node, member) in &self.world.facts.members {
                let (sizes, offer) = (&self.world.facts.model.as_ref().unwrap().sizes, member.offer.as_ref().unwrap());
                let budget = sizes.offered_memory(offer).unwrap();
                assert!(offer.disk_bytes.is_some() || self.bytes_on(node) <= budget, "{node} is over its budget");
            }
            moves.extend(decisions.moves);
        }
        panic!("the placement does not settle");
    }
}

fn only(moves: Vec<Move>) -> Move {
    let [record] = <[Move; 1]>::try_from(moves).unwrap();
    record
}

#[test]
fn spare_replicas_are_shed_first_and_restored() {
    let mut mesh = Mesh::new(&[12, 12]);
    let before = mesh.placed();
    let shed = only(mesh.limit(LAPTOP, 5));
    assert_eq!((shed.node, shed.cause, shed.dropped, shed.replicas_changed()), (LAPTOP, Cause::MemoryPressure, 7, 7));
    assert_eq!((mesh.bytes_on(LAPTOP), mesh.bytes_on(NodeId(1))), (5 * EXACT, 12 * EXACT));
    let back = only(mesh.release());
    assert_eq!((back.node, back.cause, back.added), (LAPTOP, Cause::LoadEnded, 7));
    assert_eq!(mesh.placed(), before);
}

#[test]
fn peers_evict_spares_to_take_experts_before_paging_or_downgrading() {
    let mut mesh = Mesh::with(&[7, 7, 7], |mesh| mesh.give_disk(LAPTOP));
    let before = mesh.placed();
    let alone = before.values().filter(|nodes| nodes.keys().eq([&LAPTOP])).count() as u32;
    let shed = only(mesh.limit(LAPTOP, 0));
    assert!(alone > 0 && mesh.is_exact() && mesh.bytes_on(LAPTOP) == 0, "{before:?}");
    assert_eq!((shed.handed.values().sum::<u32>(), shed.paged_bytes, shed.lowered), (alone, 0, 0));
    mesh.release();
    assert_eq!(mesh.placed(), before);
}

#[test]
fn paging_is_preferred_to_lower_precision() {
    let mut mesh = Mesh::new(&[6, 6]);
    assert_eq!(only(mesh.limit(LAPTOP, 3)).paged_bytes, 3 * EXACT);
    assert!(mesh.is_exact());
    // With a disk budget, any fraction of a node's experts may be paged. The node's budget is large because paging has
    // a minimum memory.
    let mut mesh = Mesh::with(&[4, 2000], |mesh| mesh.give_disk(LAPTOP));
    let shed = only(mesh.limit(LAPTOP, 3));
    assert!(mesh.is_exact());
    assert_eq!((mesh.bytes_on(LAPTOP), shed.paged_bytes), (8 * EXACT, 5 * EXACT));
    let deeper = only(mesh.limit(LAPTOP, 1));
    assert_eq!((deeper.cause, deeper.replicas_changed(), deeper.paged_bytes), (Cause::MemoryPressure, 0, 7 * EXACT));
}

#[test]
fn precision_is_lowered_last_and_restored() {
    let mut mesh = Mesh::new(&[6, 6]);
    let before = mesh.placed();
    let shed = only(mesh.limit(LAPTOP, 2));
    assert!(shed.lowered > 0 && !mesh.is_exact() && mesh.bytes_on(LAPTOP) <= 4 * EXACT, "{shed:?}");
    assert!(mesh.placed().values().all(|nodes| nodes.len() == 1));
    assert!(only(mesh.release()).raised > 0);
    assert_eq!(mesh.placed(), before);
}

#[test]
fn last_replicas_stay_when_nothing_else_helps() {
    let mut mesh = Mesh::with(&[6, 6], |mesh| mesh.world.record().precision.bounds = Bounds::only(Precision::Exact));
    let before = mesh.placed();
    assert_eq!(only(mesh.limit(LAPTOP, 0)).replicas_changed(), 0);
    assert_eq!(mesh.placed(), before);
    let mut frozen = Mesh::new(&[6, 6]);
    let exact = before.keys().map(|&expert| (expert, Precision::Exact)).collect();
    frozen.world.record().precision.frozen = Some(exact);
    frozen.limit(LAPTOP, 0);
    assert_eq!(frozen.placed(), before);
    let mut alone = Mesh::new(&[12]);
    alone.limit(NodeId(1), 0);
    assert!(alone.placed().values().all(|nodes| nodes.values().eq([&Precision::Q4])), "{:?}", alone.placed());
}

#[test]
fn a_sufficient_allowance_moves_nothing() {
    let mut mesh = Mesh::new(&[40, 40]);
    assert_eq!((mesh.limit(LAPTOP, 20), mesh.limit(LAPTOP, 12), mesh.release()), (vec![], vec![], vec![]));
}

#[test]
fn idle_nodes_take_over_the_sole_replicas_of_a_busy_node() {
    for replicas in [1, 2] {
        let set = |mesh: &mut Mesh| mesh.world.state().settings.replicas = Some(replicas);
        let mut mesh = Mesh::with(&[7, 7, 7], set);
        let before = mesh.placed();
        let node = *before.values().find(|nodes| nodes.len() == 1).unwrap().keys().next().unwrap();
        let shed = only(mesh.busy(node));
        assert!(shed.cause == Cause::Busy && !shed.handed.is_empty(), "{shed:?}");
        let is_relieved = |nodes: &BTreeMap<NodeId, Precision>| nodes.keys().any(|other| *other != node);
        assert!(mesh.placed().values().all(is_relieved));
        assert!(replicas > 1 || mesh.bytes_on(node) == 0);
        mesh.release();
        assert_eq!(mesh.placed(), before);
    }
}

#[test]
fn a_new_leader_continues_the_shedding_and_ends_it() {
    let mut mesh = Mesh::new(&[8, 8, 8]);
    mesh.limit(LAPTOP, 3);
    mesh.world.leader = Leader::default();
    assert_eq!(mesh.settle(), []);
    assert_eq!(only(mesh.release()).cause, Cause::LoadEnded);
    assert!(mesh.is_exact() && mesh.placed().values().all(|nodes| nodes.len() == 2));
}

#[test]
fn a_node_under_pressure_covers_for_a_peer_that_is_down() {
    let mut mesh = Mesh::new(&[1, 12, 12]);
    mesh.limit(LAPTOP, 2);
    mesh.world.set(3, Liveness::Down);
    mesh.settle();
    mesh.second += 2;
    let covering = mesh.world.leader.decide(&mesh.world.facts, mesh.world.start + Duration::from_secs(mesh.second));
    let is_covered = |effect: &Effect| {
        let Effect::Propose { command: Command::Place { replicas, .. }, .. } = effect else { return false };
        replicas.values().all(|nodes| nodes.keys().any(|node| node.0 != 3))
    };
    assert!(covering.effects.iter().any(is_covered), "{covering:?}");
    assert_eq!(only(covering.moves).cause, Cause::Down);
}

#[test]
fn latencies_measured_under_load_are_ignored() {
    let mut mesh = Mesh::new(&[8, 8, 8]);
    let report = |round_trip_us| {
        let report = HomeReport { round_trip_us: [(LAPTOP, round_trip_us)].into(), ..HomeReport::default() };
        Arc::new(BTreeMap::from([(NodeId(1), report)]))
    };
    let planned_with = |mesh: &mut Mesh, round_trip_us, compute| {
        mesh.world.facts.reports = report(round_trip_us);
        mesh.world.facts.compute.insert(LAPTOP, compute);
        mesh.second += 70;
        mesh.settle();
        mesh.world.leader.reports[&NodeId(1)].round_trip_us[&LAPTOP]
    };
    let seen =
        [(500, 255), (90_000, 0), (90_000, 255), (90_000, 255)].map(|(us, left)| planned_with(&mut mesh, us, left));
    assert_eq!(seen, [500, 500, 500, 90_000]);
}

#[test]
fn lowering_the_replica_setting_frees_copies() {
    // With room for two experts no node can compute a token alone, so extra copies gain no speed.
    let mut mesh = Mesh::new(&[2; 24]);
    let copies = [4, 2, 1].map(|replicas| {
        mesh.world.state().settings.replicas = Some(replicas);
        mesh.settle();
        mesh.placed().values().map(BTreeMap::len).sum::<usize>()
    });
    assert!(copies[0] == 48 && (24..48).contains(&copies[1]) && copies[2] == 12, "{copies:?}");
}

#[test]
fn membership_and_setting_changes_record_their_causes() {
    let causes = |moves: Vec<Move>| moves.into_iter().map(|record| (record.node.0, record.cause)).collect::<Vec<_>>();
    let mut mesh = Mesh { world: World::of(model(12), &[8, 8, 8]), second: 0 };
    assert_eq!(causes(mesh.settle()), [1, 2, 3].map(|node| (node, Cause::FirstPlacement)));
    mesh.world.state().members.get_mut(&LAPTOP).unwrap().leaving = true;
    assert_eq!(causes(mesh.settle()), [(2, Cause::Left)]);
    mesh.world.state().members.get_mut(&LAPTOP).unwrap().leaving = false;
    assert_eq!(causes(mesh.settle()), [(2, Cause::Joined)]);
    mesh.world.state().settings.replicas = Some(1);
    let changed = causes(mesh.settle());
    assert!(!changed.is_empty() && changed.iter().all(|(_, cause)| *cause == Cause::Setting), "{changed:?}");
}

#[test]
fn any_sequence_of_loads_settles_and_the_mesh_recovers() {
    for seed in crate::tests::seeds(400) {
        let mut rng = StdRng::seed_from_u64(seed);
        let rooms: Vec<u64> = (0..rng.random_range(2..=4)).map(|_| rng.random_range(3..=12)).collect();
        let mut mesh = Mesh::new(&rooms);
        let before = mesh.placed();
        for _ in 0..4 {
            let index = rng.random_range(0..rooms.len());
            let node = NodeId(index as u64 + 1);
            if rng.random_bool(0.25) {
                mesh.busy(node);
                continue;
            }
            let room = rng.random_range(0..=rooms[index]);
            mesh.limit(node, room);
            // If the allowances hold every expert at Q4 plus exchange headroom, a node pages at most half of its
            // experts.
            let allowed = |(index, room): (usize, &u64)| {
                let sizes = &mesh.world.facts.model.as_ref().unwrap().sizes;
                let allowance = mesh.world.facts.allowances.get(&NodeId(index as u64 + 1)).and_then(|a| a.memory_bytes);
                allowance.map_or(room * EXACT, |bytes| bytes - sizes.fixed_bytes(16, Precision::Exact))
            };
            let fitting: u64 = rooms.iter().enumerate().map(allowed).map(|bytes| bytes.saturating_sub(90) / 50).sum();
            assert!(fitting < 12 || mesh.bytes_on(node) <= 2 * room * EXACT, "seed {seed}: {:?}", mesh.placed());
        }
        mesh.release();
        assert_eq!(mesh.placed(), before, "seed {seed}: {rooms:?}");
    }
}
