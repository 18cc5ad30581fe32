//! Outside load: simulated readings drive the real estimator, governor, gossip, leader and log.

use std::sync::{Arc, Mutex};

use coel_node::perception::{Cpu, Estimator, Memory, Readings, SAMPLE_PERIOD, Usage};
use coel_placement::Governor;
use coel_store::{Cause, Move, Placement};

use crate::model;
use crate::node::{Node, Setup};
use crate::scenarios::{hold, settled};
use crate::world::World;

/// Outside load on a machine that has one core and twice the node's memory budget.
#[derive(Clone, Copy, Debug, Default)]
pub struct Use {
    cores: f64,
    /// Memory use in multiples of the budget. The node itself uses 0.8, and tries to keep 0.1 free.
    memory: f64,
}

pub type Outside = Arc<Mutex<Use>>;

const IDLE: Use = Use { cores: 0.0, memory: 0.0 };
/// A load that leaves the node its current memory use, but not its whole budget.
const HEAVY: Use = Use { cores: 1.0, memory: 1.08 };
/// A load that exhausts the machine's memory.
const EXHAUSTING: Use = Use { cores: 0.0, memory: 1.2 };
const LAPTOP: usize = 1;

/// Samples the simulated machine as the node's driver samples a real one.
pub async fn perceive(setup: Setup, node: Node, outside: Outside) {
    let (mut estimator, mut governor) = (Estimator::default(), Governor::default());
    let budget = model::offer(setup.room).memory_bytes;
    let bytes = |share: f64| (share * budget as f64) as u64;
    loop {
        let used = *outside.lock().unwrap();
        let noise = (setup.simulation.random() % 100) as f64 / 100.0;
        let mut readings = Readings::default();
        readings.memory.push(Memory::new(bytes(2.0), bytes(0.8 + used.memory + 0.02 * noise)));
        readings.cpu.push(Cpu::new(1.0, (used.cores + 0.1 * noise).min(1.0)));
        let headroom = estimator.observe(&readings, Usage::new(budget, bytes(0.8), 1));
        let (status, now) = (headroom.status, setup.simulation.now());
        let allowance = governor.observe(budget, status.memory, status.compute, headroom.critical, now);
        *node.perceived.lock().unwrap() = (status, allowance);
        setup.simulation.sleep(SAMPLE_PERIOD).await;
    }
}

/// Forms a mesh of three nodes, and returns the handle that sets the second node's outside load.
async fn mesh(world: &mut World) -> Outside {
    let outside = world.outside.entry(LAPTOP).or_default().clone();
    settled(world, 3).await;
    outside
}

fn placement(world: &World) -> Placement {
    world.log_of(LAPTOP).unwrap().state().borrow().default_record().placement.clone().unwrap()
}

fn laptop_experts(world: &World) -> usize {
    placement(world).of(world.node_id(LAPTOP).unwrap()).count()
}

fn latest_move(world: &World) -> Move {
    world.log_of(LAPTOP).unwrap().state().borrow().default_record().moves.back().unwrap().clone()
}

async fn bursts(world: &mut World, outside: &Outside, load: Use, minutes: u64) {
    for _ in 0..6 * minutes {
        for used in [load, IDLE] {
            *outside.lock().unwrap() = used;
            world.sleep(5000).await;
        }
    }
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn thirty_minutes_of_bursts_move_nothing() {
    hold(2, async |world| {
        let outside = mesh(world).await;
        let before = placement(world);
        bursts(world, &outside, HEAVY, 30).await;
        assert_eq!(placement(world), before);
    });
}

#[test]
fn steady_load_sheds_once_and_experts_return_when_it_ends() {
    hold(2, async |world| {
        let outside = mesh(world).await;
        let before = placement(world);
        assert!(laptop_experts(world) > 0);
        *outside.lock().unwrap() = HEAVY;
        world.sleep(15_000).await;
        assert_eq!((laptop_experts(world), latest_move(world).cause), (0, Cause::MemoryPressure));
        let shed = placement(world);
        world.sleep(30 * 60_000).await;
        assert_eq!(placement(world), shed);
        *outside.lock().unwrap() = IDLE;
        world.sleep(30_000).await;
        assert_eq!((placement(world).replicas, latest_move(world).cause), (before.replicas, Cause::LoadEnded));
    });
}

#[test]
fn bursts_that_exhaust_memory_shed_once() {
    hold(2, async |world| {
        let outside = mesh(world).await;
        bursts(world, &outside, EXHAUSTING, 1).await;
        let shed = placement(world);
        assert_eq!(laptop_experts(world), 0);
        bursts(world, &outside, EXHAUSTING, 10).await;
        assert_eq!(placement(world), shed);
    });
}

#[test]
fn experts_return_after_a_change_of_leader() {
    hold(10, async |world| {
        let outside = mesh(world).await;
        *outside.lock().unwrap() = HEAVY;
        world.sleep(15_000).await;
        world.destroy(world.leading().unwrap());
        world.sleep(45_000).await;
        assert_eq!(laptop_experts(world), 0);
        *outside.lock().unwrap() = IDLE;
        world.sleep(30_000).await;
        assert_eq!((placement(world).replicas_min(), latest_move(world).cause), (2, Cause::LoadEnded));
    });
}
