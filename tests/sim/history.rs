//! Generates and runs a random fault history from a seed.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};

use coel_store::simulation::Simulation;
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::checker::Disturbance;
use crate::node::Faults;
use crate::world::World;

/// The outcome of a history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub seed: u64,
    pub violation: Option<String>,
    /// The number of states applied plus leaders elected.
    pub steps: u64,
    pub acknowledged: usize,
    pub answers: u64,
    pub virtual_ms: u128,
    /// The count of each disturbance.
    pub disturbances: BTreeMap<Disturbance, u64>,
    /// A hash of the history, to check that a seed replays exactly.
    pub trace: [u8; 32],
}

impl Report {
    /// The report of a history that panicked.
    pub fn of_panic(seed: u64, panic: &(dyn Any + Send)) -> Self {
        let said = panic.downcast_ref::<String>().cloned();
        let said = said.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
        Self { seed, violation: Some(format!("a panic: {}", said.unwrap_or_default())), ..Self::default() }
    }
}

/// Runs a mesh of one to five nodes under a write load and random faults. Once the faults stop, it must converge with
/// every acknowledged command.
pub fn random(seed: u64, faults: Faults) -> Report {
    random_in(seed, faults, |_| {})
}

/// Like [`random`], in a world that `prepare` has changed.
pub fn random_in(seed: u64, faults: Faults, prepare: impl FnOnce(&mut World)) -> Report {
    let simulation = Simulation::new(seed);
    simulation.run(async {
        let mut world = World::new(&simulation, faults);
        prepare(&mut world);
        disturb(&mut world).await;
        world.heal();
        world.await_convergence().await;
        report(seed, &world)
    })
}

pub fn report(seed: u64, world: &World) -> Report {
    Report {
        seed,
        violation: world.checker.violation(),
        steps: world.checker.steps(),
        acknowledged: world.checker.acknowledgements(),
        answers: world.checker.answers(),
        virtual_ms: world.simulation.elapsed().as_millis(),
        disturbances: world.checker.disturbances(),
        trace: world.checker.trace(),
    }
}

async fn disturb(world: &mut World) {
    let first = world.create().await;
    if world.rng.random_bool(0.5) {
        world.register_model(first).await;
    }
    let nodes = world.rng.random_range(1..=5);
    for _ in 1..nodes {
        let via = *world.running().choose(&mut world.rng).unwrap_or(&first);
        world.join(via).await;
        let pause = world.rng.random_range(0..3000);
        world.sleep(pause).await;
    }
    // Joiners that die at once.
    if world.rng.random_bool(0.3) {
        for _ in 0..world.rng.random_range(1..4) {
            let via = *world.running().choose(&mut world.rng).unwrap_or(&first);
            let newcomer = world.join(via).await;
            let pause = world.rng.random_range(0..1800);
            world.sleep(pause).await;
            newcomer.into_iter().for_each(|machine| world.destroy_newcomer(machine));
        }
    }
    // Most meshes form before they are disturbed.
    if world.rng.random_bool(0.8) {
        world.sleep(5000).await;
    }
    let disturbances = world.rng.random_range(1..12);
    // In some histories one machine's disk is rolled back, sometimes without checking that a member can detect it.
    let rolls_back = world.rng.random_bool(0.3).then(|| world.rng.random_range(0..world.hosts.len()));
    let unseen = world.rng.random_bool(0.2);
    for _ in 0..disturbances {
        if let Some(machine) = rolls_back {
            world.back_up(machine);
            if world.rng.random_bool(0.2) {
                if unseen { world.roll_back_undetected(machine) } else { world.roll_back(machine).await }
            }
        }
        let writes = world.rng.random_range(0..6);
        for _ in 0..writes {
            if let Some(&machine) = world.running().choose(&mut world.rng) {
                world.write(machine);
                if world.rng.random_bool(0.3) {
                    world.answer(machine);
                }
            }
            let pause = world.rng.random_range(0..400);
            world.sleep(pause).await;
        }
        disturb_once(world).await;
        let pause = world.rng.random_range(0..4000);
        world.sleep(pause).await;
        if world.checker.violation().is_some() {
            return;
        }
    }
}

async fn disturb_once(world: &mut World) {
    let machines = world.hosts.len();
    let any = world.rng.random_range(0..machines);
    match world.rng.random_range(0..100) {
        0..12 => world.kill(any),
        12..18 => world.shut_down(any),
        18..33 => world.cut_power(any),
        33..52 => {
            let dead: Vec<usize> = (0..machines).filter(|&machine| world.hosts[machine].node.is_none()).collect();
            dead.into_iter().for_each(|machine| world.start(machine));
        }
        52..58 => world.pause(any),
        58..60 => world.suspend(any),
        60..65 => world.simulation.resume_all(),
        65..75 => {
            let left: BTreeSet<usize> = (0..machines).filter(|_| world.rng.random_bool(0.5)).collect();
            let right: Vec<usize> = (0..machines).filter(|machine| !left.contains(machine)).collect();
            let left: Vec<usize> = left.into_iter().collect();
            let both = world.rng.random_bool(0.7);
            world.partition(&left, &right, both);
        }
        75..80 => world.network.heal_all(),
        80..82 => {
            world.network.heal_all();
            let full = !world.hosts[any].full;
            world.fill(any, full);
        }
        82..84 => world.forge_ready(any),
        84..86 => {
            let permille = world.rng.random_range(1..200);
            world.lose_messages(permille);
        }
        86..88 => world.jump_clock(any),
        88..91 => world.leave(any),
        91 => world.destroy_voter(any),
        92..95 => {
            if let Some(&by) = world.members().choose(&mut world.rng) {
                world.forget(by, any);
            }
        }
        95..97 => {
            let via = world.members().choose(&mut world.rng).copied();
            if let Some(via) = via.filter(|_| !world.hosts[any].gone && !world.is_in(any)) {
                world.invite_again(any, via).await;
            }
        }
        97 => {
            world.network.heal_all();
            world.simulation.resume_all();
            world.start_copy(any).await;
        }
        98 => lose_majority(world).await,
        _ => {
            // All machines lose power.
            (0..machines).for_each(|machine| world.cut_power(machine));
        }
    }
}

/// Destroys a majority of the voters and all machines that are down, then recovers the mesh from a survivor. The other
/// survivors stay in the old mesh until they are invited again.
async fn lose_majority(world: &mut World) {
    let (voters, others) = world.voters();
    let lost = (voters.len() / 2 + 1).min(voters.len());
    let Some(&survivor) = voters[lost..].iter().chain(&others).next() else { return };
    for machine in 0..world.hosts.len() {
        if voters[..lost].contains(&machine) || world.hosts[machine].node.is_none() {
            world.destroy(machine);
        }
    }
    let pause = world.rng.random_range(0..10_000);
    world.sleep(pause).await;
    world.recover(survivor).await;
}
