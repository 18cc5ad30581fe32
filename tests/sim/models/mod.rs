//! Several models in one mesh: loads, evictions and removals under crashes and partitions.
//!
//! The log, gossip, both planners and admission are the real ones. [`checks`] says what must hold.

mod catalog;
mod checks;
mod drivers;

pub use checks::Scene;
pub use drivers::{Advert, Driver, Memory};

use std::time::Duration;

use coel_store::simulation::Simulation;
use coel_store::{Split, Update, Wish};
use rand::Rng;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::checker::trace;
use crate::history::{Report, report};
use crate::node::{Faults, PROPOSE_DEADLINE};
use crate::world::World;
use catalog::{MESH_BYTES, MODELS};
use checks::Tally;

/// The default number of histories: enough for everything in [`Tally`] to occur.
const HISTORIES: u64 = 24;
/// How long a mesh may take to finish its work once nothing disturbs it.
const REST: Duration = Duration::from_secs(120);

/// A planted bug, which the checks must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Nodes advertise twice their memory.
    OverstatesItsBudget,
    /// A node reports a drain without waiting for its requests.
    ReportsDrainedAtOnce,
    /// The planner is not told of pins.
    IgnoresPins,
    /// Nodes do not gossip their waiting requests.
    HidesWaitingRequests,
    /// A node that has restarted reports removals without deleting anything.
    KeepsBlobsAfterARestart,
}

fn driver(world: &World, machine: usize) -> Option<Driver> {
    world.hosts[machine].node.as_ref()?.driver.lock().unwrap().clone()
}

/// Forms a mesh of two to four unequal nodes, and registers the models in a random order.
async fn form(world: &mut World, scene: &Scene) {
    let weights: Vec<u64> = (0..world.rng.random_range(2..=4)).map(|_| world.rng.random_range(10..20)).collect();
    scene.truth().budgets = weights.iter().map(|weight| MESH_BYTES * weight / weights.iter().sum::<u64>()).collect();
    let first = world.create().await;
    for _ in 1..weights.len() {
        world.join(first).await;
    }
    world.sleep(5000).await;
    let mut models = MODELS;
    models.shuffle(&mut world.rng);
    let log = world.log_of(first).expect("nothing has disturbed it");
    // These nodes run no stages.
    for update in [Update::Split(Split::Experts)].into_iter().chain(models.map(catalog::registration)) {
        assert_eq!(log.update(update, PROPOSE_DEADLINE).await, Ok(Ok(())));
    }
}

/// A client's request or an operator's command, on any node.
fn act(world: &mut World) {
    let machine = world.any();
    let Some(driver) = driver(world, machine) else { return };
    let model = *MODELS.choose(&mut world.rng).expect("there are models");
    let wish = |wish| Update::Wish { model, wish };
    let updates = match world.rng.random_range(0..40) {
        0..2 => vec![wish(Wish::Load)],
        2..4 => vec![wish(Wish::Unload)],
        4..6 => vec![wish(Wish::Remove)],
        6..11 => vec![catalog::registration(model)],
        11..13 if driver.may_pin(model) => vec![Update::Pin { model, pinned: true }, wish(Wish::Load)],
        13 => vec![Update::Pin { model, pinned: false }],
        14 => vec![Update::SetDefault(model)],
        _ => return driver.request(model, Duration::from_millis(world.rng.random_range(100..4000))),
    };
    trace(&format!("{:?} on {machine}, {}: {:?}", world.simulation.elapsed(), catalog::name(model), updates[0].name()));
    driver.operate(updates);
}

fn disturb(world: &mut World) {
    let (any, machines) = (world.any(), 0..world.hosts.len());
    match world.rng.random_range(0..12) {
        0 | 1 => world.kill(any),
        2 => world.cut_power(any),
        3 => world.pause(any),
        4 | 5 => {
            let both = world.rng.random_bool(0.7);
            world.part(&[any], &machines.filter(|other| *other != any).collect::<Vec<_>>(), both);
        }
        6 => world.lose_messages(100),
        _ => world.heal(),
    }
}

/// Waits until every request, wish, drain and removal is done.
async fn finish(world: &mut World, scene: &Scene) {
    let until = world.simulation.elapsed() + REST;
    while world.checker.violation().is_none() {
        world.sleep(500).await;
        let Some(what) = scene.truth().unfinished() else { return };
        if world.simulation.elapsed() > until {
            let latest = scene.truth().latest.clone();
            let (residency, pinned) = (latest.extensions.residency(&latest.state), &latest.extensions.pinned);
            let mesh = world.describe();
            world.checker.violated(format!("{what} at rest; loaded {residency:?}, pinned {pinned:?}; {mesh}"));
        }
    }
}

fn history(seed: u64, bug: Option<Bug>) -> (Report, Tally) {
    let (simulation, scene) = (Simulation::new(seed), Scene::default());
    scene.truth().bug = bug;
    simulation.run(async {
        let mut world = World::new(&simulation, Faults::default());
        world.scene = Some(scene.clone());
        form(&mut world, &scene).await;
        for _ in 0..world.rng.random_range(4..12) {
            for _ in 0..world.rng.random_range(2..10) {
                act(&mut world);
                let pause = world.rng.random_range(0..1500);
                world.sleep(pause).await;
            }
            if world.checker.violation().is_some() {
                return (report(seed, &world), scene.truth().tally);
            }
            disturb(&mut world);
            scene.truth().requests.retain(|_, request| world.network.has(request.process));
        }
        world.heal();
        finish(&mut world, &scene).await;

        // Without pins, requests for all models at once are all served.
        if let Some(driver) = driver(&world, 0) {
            let pinned = scene.truth().latest.extensions.pinned.clone();
            driver.operate(pinned.into_iter().map(|model| Update::Pin { model, pinned: false }).collect());
        }
        world.sleep(2000).await;
        let state = scene.truth().latest.state.clone();
        for model in state.models.keys() {
            let machine = world.any();
            driver(&world, machine).expect("every machine runs").request(*model, Duration::from_secs(1));
        }
        finish(&mut world, &scene).await;
        (report(seed, &world), scene.truth().tally)
    })
}

#[test]
fn models_are_loaded_evicted_and_removed_through_any_fault() {
    let count = crate::number("COEL_MODEL_HISTORIES", HISTORIES);
    let (mut totals, mut failures) = ([0; 7], Vec::new());
    for seed in crate::seeds(count) {
        let (report, tally) = history(seed, None);
        failures.extend(report.violation.map(|violation| format!("seed {seed}: {violation}")));
        let Tally { served, refused, loads, evictions, unloads_without_a_member, removals, freed_on_return } = tally;
        let counts = [served, refused, loads, evictions, unloads_without_a_member, removals, freed_on_return];
        totals.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
    }
    println!(
        "{count} histories: [served, refused, loads, evictions, unloads without a member, removals, freed on return] = {totals:?}"
    );
    assert!(failures.is_empty(), "{} of {count} histories broke a rule:\n{}", failures.len(), failures.join("\n"));
    assert!(count < HISTORIES || totals.iter().all(|total| *total > 0), "{totals:?}");
}

#[test]
fn a_seed_of_models_replays_exactly() {
    crate::seeds(2).for_each(|seed| assert_eq!(history(seed, None), history(seed, None)));
}

#[test]
fn planted_bugs_in_the_handling_of_models_are_caught() {
    for (bug, says) in [
        (Bug::OverstatesItsBudget, "exceed the budget"),
        (Bug::ReportsDrainedAtOnce, "cut off"),
        (Bug::IgnoresPins, "is pinned"),
        (Bug::HidesWaitingRequests, "is not served"),
        (Bug::KeepsBlobsAfterARestart, "still on the disk"),
    ] {
        let shows = |seed| history(seed, Some(bug)).0.violation.is_some_and(|found| found.contains(says));
        assert!((1..=100).any(shows), "{bug:?}: none of 100 histories shows it");
    }
}
