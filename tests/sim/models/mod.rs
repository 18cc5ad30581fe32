//! The lifecycle of one to four models on default settings, under joins, leaves, sleep, crashes, budget changes and
//! pressure.
//!
//! The log, gossip, all three planners, admission and the hosting machine are the real ones. [`checks`] has the
//! invariants that always hold, and [`rest`] those that hold once the faults stop. [`weights`] adds disks and updates.

mod adverts;
mod catalog;
mod checks;
mod disk;
mod drivers;
mod hosting;
mod ladder;
mod leaving;
mod rest;
mod servable;
mod users;
mod waiting;
mod weights;

use std::sync::Mutex;
use std::time::{Duration, Instant};

pub use adverts::Memory;
use catalog::{MESH_BYTES, MODELS};
pub use checks::Scene;
use checks::{Hardware, Tally};
use coel_placement::Allowance;
use coel_store::simulation::Simulation;
use coel_store::{Command, ModelId, Split, Update, Wish};
pub use drivers::Driver;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::checker::trace;
use crate::history::{Report, report};
use crate::node::{Faults, PROPOSE_DEADLINE};
use crate::world::World;

/// The default number of histories.
const HISTORIES: u64 = 25;
/// Enough histories for everything in [`EXPECTED`] to occur.
const COVERING_HISTORIES: u64 = 100;
const EXPECTED: [&str; 15] = [
    "requests served",
    "requests refused",
    "loads",
    "evictions",
    "unloads without a member",
    "removals",
    "nodes left",
    "stages started",
    "stages carried over",
    "trunks swapped",
    "batches paged",
    "commands undone",
    "clean stops",
    "spare copies pressed",
    "slow joiners",
];
const MACHINES_MAX: usize = 5;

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
    /// `coel leave` hands over no weights.
    LeavesWithLastCopies,
    /// Hosting is not told which trunks the members have.
    AssumesAnyTrunk,
    /// A node without weights routes to its peers only after the first residency change, such as a pin.
    UsesPeersOnlyAfterAPin,
    /// A clean shutdown looks like a crash.
    StopsUnannounced,
    /// Memory pressure reaches neither the planners nor hosting.
    IgnoresPressure,
    /// An unloaded model reports the smallest KV cache.
    ReportsTheSmallestContext,
    /// Nodes do not check whether a model that the log lists as loaded can still be served.
    TrustsALoadedModel,
    /// A checkpoint counts as a copy for as long as it has the same length.
    CountsOverwrittenFiles,
    /// A peer confirms its copy without hashing it.
    TrustsUncheckedCopies,
    /// An update replaces the old version before any peer has the new one.
    RegistersBeforeCopying,
    /// A ladder replaces the model of its highest file, even if that is unchanged.
    ReplacesUnchangedModels,
    /// A ladder updates a model only if one file matches both its name and its source.
    MatchesRungsSeparately,
    /// A pull is not compared with the published hash.
    SkipsThePublishedHash,
    /// Importing a registered model does not record its new path.
    IgnoresAMovedFile,
    /// Nodes do not advertise their free disk space.
    HidesAFullDisk,
    /// A waiting request does not move to the new version.
    WaitsForAReplacedVersion,
    /// `gc` keeps the files that belong to no model.
    KeepsAbandonedPulls,
    /// Partial downloads are not shown.
    HidesPartialFiles,
    /// A promise to keep a blob outlasts the blob.
    KeepsStalePromises,
    /// A version can be imported again while it is being removed.
    ImportsDuringARemoval,
    /// Hosting keeps its stored trunk as if the other nodes had space for the experts.
    OverratesOtherDisks,
    /// A node leaves with its share of a pull that is not registered yet.
    LeavesDuringAPull,
    /// A file that was judged as a partial download is deleted without a check, even if it is complete by then.
    DeletesAFinishedDownload,
    /// Nodes do not offer their disks for paging.
    OffersNoDisk,
    /// The leader is not told which blobs the members have.
    PlansWithoutInventories,
}

/// One history.
struct Run {
    world: World,
    scene: Scene,
    /// The models that its users know.
    models: Vec<ModelId>,
}

impl Run {
    fn driver(&self, machine: usize) -> Option<Driver> {
        self.world.hosts[machine].node.as_ref()?.driver.lock().unwrap().clone()
    }

    fn note(&self, what: impl std::fmt::Display) {
        trace(&format!("{:?} == {what}", self.world.simulation.elapsed()));
    }

    fn set_budget(&self, machine: usize, bytes: u64) {
        self.note(format!("machine {machine} has {} MiB", bytes >> 20));
        let hardware = &mut self.scene.truth().machines[machine];
        (hardware.budget, hardware.budget_max, hardware.allowance) =
            (bytes, bytes.max(hardware.budget_max), Allowance::default());
    }

    /// Limits a machine's allowance to `percent` of its budget.
    fn press(&self, machine: usize, percent: u64) {
        self.note(format!("machine {machine} may use {percent} % of its budget"));
        let Hardware { budget, allowance, .. } = &mut self.scene.truth().machines[machine];
        (allowance.memory_bytes, allowance.critical) =
            ((percent < 100).then(|| *budget * percent / 100), percent <= 10);
    }

    /// A random budget, from too little for a trunk to enough for every model.
    fn any_budget(&mut self) -> u64 {
        *[60, 200, 350, 600, 1200, 4000].choose(&mut self.world.rng).unwrap() << 20
    }

    async fn join(&mut self, via: usize, budget: u64) -> Option<usize> {
        self.set_budget(self.world.hosts.len(), budget);
        self.world.join(via).await
    }

    async fn shut_down(&mut self, machine: usize) {
        self.note(format!("machine {machine} shuts down"));
        self.driver(machine).iter().for_each(Driver::begin_stopping);
        self.world.sleep(600).await;
        self.world.shut_down(machine);
        // Kill the process after a timeout, since a paused one never exits.
        for _ in 0..220 {
            if self.world.is_running(machine) {
                self.world.sleep(50).await;
            }
        }
        self.world.kill(machine);
    }

    /// Forms a mesh of one to four unequal nodes, and imports each model on one of them.
    async fn form(&mut self) {
        let rng = &mut self.world.rng;
        let weights: Vec<u64> =
            (0..*[1, 2, 2, 2, 3, 3, 4].choose(rng).unwrap()).map(|_| rng.random_range(5..20)).collect();
        let all_bytes = MESH_BYTES * *[1, 1, 2, 4].choose(rng).unwrap();
        let split = *[Split::Auto, Split::Auto, Split::Auto, Split::Experts, Split::Layers].choose(rng).unwrap();
        self.models.shuffle(rng);
        self.models.truncate(*[1, 1, 2, 4].choose(rng).unwrap());
        self.scene.truth().download_time = Duration::from_millis(rng.random_range(10..300));
        self.scene.truth().machines = vec![Hardware::default(); MACHINES_MAX + 1];
        let budget = |machine: usize| all_bytes * weights[machine] / weights.iter().sum::<u64>();
        self.set_budget(0, budget(0));
        self.world.create().await;
        for machine in 1..weights.len() {
            self.join(0, budget(machine)).await;
        }
        self.world.sleep(4000).await;
        self.note(format!("--split {split}"));
        self.driver(0).expect("nothing has disturbed it").operate(vec![Update::Split(split)]);
        for model in self.models.clone() {
            let machine = self.world.any();
            self.note(format!("machine {machine} imports {}", catalog::name(model)));
            self.driver(machine).iter().for_each(|driver| driver.import(model));
        }
    }

    /// A client's request or an operator's command, on any node.
    fn act(&mut self) {
        let machine = self.world.any();
        let (Some(driver), rng) = (self.driver(machine), &mut self.world.rng) else { return };
        let model = *self.models.choose(rng).expect("there are models");
        let wish = |wish| Update::Wish { model, wish };
        let updates = match rng.random_range(0..50) {
            0..2 => vec![wish(Wish::Load)],
            2..4 => vec![wish(Wish::Unload)],
            4 => vec![wish(Wish::Remove)],
            5..7 if driver.facts().can_load(model).is_ok() => {
                vec![Update::Pin { model, pinned: true }, wish(Wish::Load)]
            }
            7 => vec![Update::Pin { model, pinned: false }],
            8 => vec![Update::SetDefault(model)],
            9..30 if !driver.whole().models.contains_key(&model) => return driver.import(model),
            _ => {
                return driver.request(
                    model,
                    Duration::from_millis(rng.random_range(100..4000)),
                    Some(Duration::from_secs(30)),
                );
            }
        };
        self.note(format!("on {machine}, {}: {:?}", catalog::name(model), updates[0]));
        driver.operate(updates);
    }

    async fn disturb(&mut self) {
        let (any, machines, budget) = (self.world.any(), self.world.hosts.len(), self.any_budget());
        let (kind, percent) = (self.world.rng.random_range(0..24), self.world.rng.random_range(5..90));
        self.note(format!("disturbance {kind} on machine {any}"));
        match kind {
            0 => self.world.kill(any),
            1 => self.world.cut_power(any),
            2 => self.world.pause(any),
            3 => self.world.suspend(any),
            4 | 5 => {
                self.world.partition(&[any], &Vec::from_iter((0..machines).filter(|other| *other != any)), kind == 4)
            }
            6 => self.world.lose_messages(100),
            7 => self.shut_down(any).await,
            8..11 => {
                self.shut_down(any).await;
                self.set_budget(any, budget);
                self.world.start(any);
            }
            11 | 12 => self.press(any, percent),
            13 | 14 if machines < MACHINES_MAX => {
                self.world.simulation.resume_all();
                self.join(any, budget).await;
            }
            15 | 16 => self.driver(any).iter().for_each(Driver::leave),
            // `coel kick`, which loses any weights that only that machine has.
            17 => {
                if let Some((by, node)) = self.driver((any + 1) % machines).zip(self.world.node_id(any)) {
                    self.scene.truth().machines[any].is_lost = true;
                    let (process, log) = (by.setup.process, by.log.clone());
                    let kick = async move { drop(log.propose(Command::Kick { node }, PROPOSE_DEADLINE).await) };
                    self.world.simulation.spawn_in(process, kick);
                }
            }
            _ => self.world.heal(),
        }
    }

    /// Advances time. Fails if an invariant was violated meanwhile.
    async fn sleep(&mut self, ms: u64) -> Result<(), String> {
        self.scene.truth().requests.retain(|_, request| self.world.network.has(request.process));
        self.world.sleep(ms).await;
        self.world.checker.violation().map_or(Ok(()), Err)
    }

    async fn run(&mut self) -> Result<(), String> {
        self.form().await;
        self.live().await
    }

    /// Runs random requests, commands and disturbances, then the final checks.
    async fn live(&mut self) -> Result<(), String> {
        for _ in 0..self.world.rng.random_range(0..10) {
            for _ in 0..self.world.rng.random_range(1..8) {
                self.act();
                self.vary_ladder();
                let pause = self.world.rng.random_range(0..2000);
                self.sleep(pause).await?;
            }
            self.disturb().await;
        }
        self.rest().await
    }
}

fn history(seed: u64, bug: Option<Bug>) -> (Report, Tally) {
    play(seed, bug, Run::run)
}

fn play(seed: u64, bug: Option<Bug>, script: impl AsyncFnOnce(&mut Run) -> Result<(), String>) -> (Report, Tally) {
    let (simulation, scene) = (Simulation::new(seed), Scene::default());
    scene.truth().bug = bug;
    simulation.run(async {
        let mut run =
            Run { world: World::new(&simulation, Faults::default()), scene: scene.clone(), models: MODELS[..4].into() };
        run.world.scene = Some(scene.clone());
        if let Err(what) = script(&mut run).await {
            run.note(run.describe());
            run.world.checker.violated(what);
        }
        (report(seed, &run.world), scene.truth().tally.clone())
    })
}

type History = fn(u64, Option<Bug>) -> (Report, Tally);

/// Runs `count` histories, in which every `expected` event must occur.
fn assert_no_violation(history: History, count: u64, expected: &[&str]) {
    let (totals, began) = (Mutex::new(Tally::new()), Instant::now());
    let reports = crate::run_all(crate::seeds(count), |seed| {
        let (report, tally) = history(seed, None);
        report.violation.iter().for_each(|what| println!("seed {seed}: {what}"));
        if seed.is_multiple_of(100) {
            println!("finished seed {seed} after {:.0?}", began.elapsed());
        }
        tally.into_iter().for_each(|(what, times)| *totals.lock().unwrap().entry(what).or_default() += times);
        report
    });
    let (totals, virtual_s) =
        (totals.into_inner().unwrap(), reports.iter().map(|it| it.virtual_ms).sum::<u128>() / 1000);
    println!("{count} histories, {virtual_s} s of virtual time in {:.1?}: {totals:?}", began.elapsed());
    let failures =
        Vec::from_iter(reports.into_iter().filter_map(|it| Some(format!("seed {}: {}", it.seed, it.violation?))));
    assert!(
        failures.is_empty(),
        "{} of {count} histories violated an invariant:\n{}",
        failures.len(),
        failures.join("\n")
    );
    expected.iter().for_each(|what| assert!(totals.contains_key(what), "no history has {what}"));
}

/// Asserts that `bug` causes a violation containing `says`. The search starts at a seed that is known to show it, and
/// tries later ones in case the simulator has changed.
fn assert_caught(history: History, bug: Bug, first: u64, says: &str) {
    let shows = |seed: &u64| history(*seed, Some(bug)).0.violation.is_some_and(|found| found.contains(says));
    let seed = (first..first + 300).find(shows).unwrap_or_else(|| panic!("{bug:?}: none of 300 histories shows it"));
    assert_eq!(history(seed, None).0.violation, None, "{bug:?}: seed {seed} fails without it too");
    println!("{bug:?}: seed {seed}");
}

#[test]
fn the_lifecycle_of_models_survives_any_fault() {
    let count = crate::number("COEL_LIFECYCLE_HISTORIES", HISTORIES);
    assert_no_violation(history, count, if count < COVERING_HISTORIES { &[] } else { &EXPECTED });
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn rare_histories_keep_every_invariant() {
    for (seed, what) in [
        (4872, "pressure ends on a node whose budget has shrunk"),
        (6289, "paged experts become resident under pressure"),
        (6163, "experts that are to be paged cannot be downloaded"),
        (6025, "the founder leaves before an absent member knows its successor"),
        (1039, "a node with room for two pooled experts could reserve it for context"),
        (1562, "a member crashes before reporting its last entry, and returns much later"),
        (3777, "a node purges a model while it imports the model again"),
        (3561, "a node purges a model that a peer has just registered again"),
        (5871, "a lagging follower imports a model again while its purge waits for the log"),
        (9335, "a joiner's welcome is lost, and its inviter leaves"),
        (3986, "a follower purges a model just after the leader has imported it again"),
        (196, "a paging node keeps trying to load experts that are lost"),
        (746, "a model is pinned for a moment beside one that pages"),
        (1561, "a placement made for a smaller trunk raises an expert's precision"),
    ] {
        assert_eq!(history(seed, None).0.violation, None, "{what}");
    }
}

#[test]
fn a_lifecycle_seed_replays_exactly() {
    crate::seeds(4).for_each(|seed| assert_eq!(history(seed, None), history(seed, None)));
}

#[test]
fn planted_bugs_in_the_handling_of_models_are_caught() {
    for (bug, first, says) in [
        (Bug::OverstatesItsBudget, 2, "exceed the budget"),
        (Bug::ReportsDrainedAtOnce, 4, "cut off"),
        (Bug::IgnoresPins, 24, "is pinned"),
        (Bug::HidesWaitingRequests, 3, "is not served"),
        (Bug::KeepsBlobsAfterARestart, 6, "still on the disk"),
        (Bug::LeavesWithLastCopies, 11, "last copy"),
        (Bug::UsesPeersOnlyAfterAPin, 15, "on a joiner"),
        (Bug::IgnoresPressure, 4, "under pressure"),
        (Bug::ReportsTheSmallestContext, 3, "context"),
        (Bug::TrustsALoadedModel, 220, "no reason is shown"),
    ] {
        assert_caught(history, bug, first, says);
    }
}

/// With the planted bug, the interim layout is never replaced.
#[test]
fn a_pooling_node_keeps_to_the_trunk_that_it_can_obtain() {
    let script = async |run: &mut Run| {
        let model = MODELS[2];
        run.scene.truth().download_time = Duration::from_millis(20);
        run.scene.truth().machines = vec![Hardware::default(); 2];
        run.set_budget(0, 600 << 20);
        run.world.create().await;
        // The importer has too little memory to host anything.
        run.join(0, 10 << 20).await;
        run.sleep(4000).await?;
        let [host, importer] = [0, 1].map(|machine| run.driver(machine).expect("it has joined"));
        host.operate(vec![Update::Split(Split::Experts)]);
        importer.import(model);
        run.sleep(5000).await?;
        run.serves(&host, model, rest::REST_S, "at first").await?;
        run.lose_the_importer(model).await?;
        run.within(rest::REST_S, "without its importer", |run| {
            let is_staged = run.scene.truth().latest.deployment(model).is_staged();
            is_staged.then(|| "an interim layout still serves".into())
        })
        .await
    };
    assert_eq!(play(1, None, script).0.violation, None);
    let violation = play(1, Some(Bug::AssumesAnyTrunk), script).0.violation;
    assert!(violation.as_ref().is_some_and(|it| it.contains("without its importer")), "{violation:?}");
}
