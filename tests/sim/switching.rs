//! Two or three machines shut down, sleep, crash and return, in every order and in the middle of a vote handover.
//!
//! The checker watches for a second leader in a term and for lost commands. In addition, a shutdown or a return must
//! not lose the quorum, and the voter set must be restored once all machines are back. `COEL_SEED` varies the timing.
//! `COEL_SWITCHING_CASE` runs one case.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::panic::RefUnwindSafe;
use std::sync::Mutex;
use std::time::Duration;

use coel_store::{Log, NodeId, majority, voters_among};
use rand::RngExt;

use crate::checker::trace;
use crate::network::Link;
use crate::node::Faults;
use crate::scenarios::{caught, hold, run};
use crate::world::World;
use crate::{number, run_all};
use Switch::{Crash, Return, ShutDown, Sleep};

/// A mesh with a quorum commits within this time, even after a cold start.
const WRITE_DEADLINE: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Switch {
    ShutDown,
    Sleep,
    Crash,
    Return,
}

/// An action, and the machine that it applies to. Machine 0 is the founder.
type Step = (Switch, usize);

struct House<'a> {
    world: &'a mut World,
    /// The last action on each machine.
    last: Vec<Switch>,
    /// The final logs of the machines that are off.
    left: BTreeMap<usize, Log>,
}

impl<'a> House<'a> {
    async fn new(world: &'a mut World, machines: usize) -> Self {
        world.create().await;
        for _ in 1..machines {
            world.join(0).await;
        }
        let mut house = Self { world, last: vec![Return; machines], left: BTreeMap::new() };
        house.expect_all_votes().await;
        house
    }

    fn machines(&self, last: Switch) -> Vec<usize> {
        (0..self.last.len()).filter(|machine| self.last[*machine] == last).collect()
    }

    fn fail(&self, what: &str) {
        self.world.checker.violated(format!("{what}; {}", self.world.describe()));
    }

    async fn until(&mut self, what: &str, holds: impl Fn(&World) -> bool) {
        for _ in 0..600 {
            if holds(self.world) {
                return;
            }
            self.world.sleep(50).await;
        }
        self.fail(&format!("never: {what}"));
    }

    async fn expect_all_votes(&mut self) {
        let machines = self.last.len();
        let knows = |log: Log| {
            log.voters().borrow().len() == voters_among(machines)
                && log.settled_voters().len() == voters_among(machines)
        };
        self.until("all votes are there", |world| (0..machines).all(|it| world.log_of(it).is_some_and(knows))).await;
    }

    async fn expect_sole_voter(&mut self, machine: usize) {
        let is_alone = |log: Log| log.voters().borrow().iter().eq([&log.node_id()]);
        let holds = |world: &World| world.leading() == Some(machine) && world.log_of(machine).is_some_and(is_alone);
        self.until(&format!("machine {machine} votes alone"), holds).await;
    }

    async fn await_exit(&mut self, machine: usize) {
        self.until("a shutdown ends", |world| world.hosts[machine].node.is_none()).await;
    }

    /// Begins a step while every running machine has a write in flight.
    async fn begin(&mut self, (switch, machine): Step) {
        trace(&format!("{:?} {switch:?} {machine}: {}", self.world.simulation.elapsed(), self.world.describe()));
        self.machines(Return).into_iter().for_each(|on| self.world.write(on));
        match self.world.log_of(machine).filter(|_| switch != Return) {
            Some(log) => self.left.insert(machine, log),
            None => self.left.remove(&machine),
        };
        match (std::mem::replace(&mut self.last[machine], switch), switch) {
            (_, ShutDown) => self.world.shut_down(machine),
            (_, Sleep) | (Sleep, Return) => self.update_sleepers(),
            (_, Crash) => self.world.cut_power(machine),
            (_, Return) => {
                self.await_exit(machine).await;
                self.world.start(machine);
            }
        }
    }

    /// Stops the clocks and the links of exactly the machines that sleep.
    fn update_sleepers(&self) {
        self.world.simulation.resume_all();
        self.world.network.heal_all();
        for machine in self.machines(Sleep) {
            self.world.suspend(machine);
            self.world.partition(&[machine], &Vec::from_iter(0..self.last.len()), true);
        }
    }

    /// Whether a majority of the latest voters is running. During a joint configuration, both sets need one.
    fn is_majority_on(&self) -> bool {
        let running: Vec<Log> = self.machines(Return).into_iter().filter_map(|it| self.world.log_of(it)).collect();
        let on: BTreeSet<NodeId> = running.iter().map(Log::node_id).collect();
        let logs = running.iter().chain(self.left.values());
        let latest = logs.clone().map(|log| log.progress().applied.index).max();
        let current = logs.filter(|log| Some(log.progress().applied.index) == latest || log.electorates().len() > 1);
        let mut sets = current.flat_map(|log| log.electorates().into_iter().chain([log.settled_voters()]));
        sets.all(|voters| voters.intersection(&on).count() >= majority(voters.len()))
    }

    /// Whether every running machine can write; `None` if no machine is running.
    async fn has_quorum(&mut self) -> Option<bool> {
        let on = self.machines(Return);
        self.until("the logs open", |world| on.iter().all(|machine| world.log_of(*machine).is_some())).await;
        for machine in &on {
            if !self.world.can_write(*machine, WRITE_DEADLINE).await {
                if self.is_majority_on() {
                    self.fail("a majority of the voters is on, but cannot write");
                }
                return Some(false);
            }
        }
        on.first().map(|_| true)
    }

    /// Runs each step once the previous one has taken effect.
    async fn run_sequentially(&mut self, steps: &[Step]) {
        let mut before = self.has_quorum().await;
        for &(switch, machine) in steps {
            self.begin((switch, machine)).await;
            if switch == ShutDown {
                self.await_exit(machine).await;
            }
            let after = self.has_quorum().await;
            if matches!(switch, ShutDown | Return) && (before, after) == (Some(true), Some(false)) {
                self.fail(&format!("{switch:?} of machine {machine} cost the quorum"));
            }
            if self.machines(Return).len() == self.last.len() {
                self.expect_all_votes().await;
            }
            before = after;
        }
    }

    /// Runs the steps up to 4 s apart, and often within milliseconds.
    async fn run_overlapping(&mut self, steps: &[Step]) {
        for step in steps {
            self.begin(*step).await;
            let longest_ms = 1_u64 << self.world.rng.random_range(0..=12_u32);
            let pause_ms = self.world.rng.random_range(0..longest_ms);
            self.world.sleep(pause_ms).await;
        }
    }

    /// Brings every machine back. All of them must then have every acknowledged command.
    async fn restore_all(mut self) {
        self.left.clear();
        self.world.heal();
        self.world.await_convergence().await;
        self.expect_all_votes().await;
    }
}

/// Every sequence of `length` steps in which no machine goes off more than `times` times.
fn orders(machines: usize, length: usize, times: usize) -> Vec<Vec<Step>> {
    let Some(shorter) = length.checked_sub(1) else { return vec![Vec::new()] };
    let mut all = Vec::new();
    for order in orders(machines, shorter, times) {
        for machine in 0..machines {
            let next: &[Switch] = match order.iter().filter(|step| step.1 == machine).count() {
                steps if steps % 2 == 1 => &[Return],
                steps if steps < 2 * times => &[ShutDown, Sleep, Crash],
                _ => &[],
            };
            all.extend(next.iter().map(|switch| [&order[..], &[(*switch, machine)]].concat()));
        }
    }
    all
}

/// Runs every `stride`th case, each with a seed of its own.
fn check<C: Debug + Sync + RefUnwindSafe>(
    cases: &[C],
    stride: usize,
    history: impl AsyncFn(&mut World, &C) + Sync + RefUnwindSafe,
) {
    let chosen: Vec<usize> = match number("COEL_SWITCHING_CASE", u64::MAX) {
        u64::MAX => (0..cases.len()).step_by(stride).collect(),
        case => vec![case as usize],
    };
    let first = number("COEL_SEED", 1);
    let reports = run_all(0..chosen.len() as u64, |at| {
        let case = chosen[at as usize];
        let history = async |world: &mut World| history(world, &cases[case]).await;
        let mut report = run(first + case as u64, Faults::default(), history);
        report.seed = at;
        report
    });
    let acknowledged: usize = reports.iter().map(|report| report.acknowledged).sum();
    println!("{} of {} cases, {acknowledged} commands acknowledged", chosen.len(), cases.len());
    let failures = chosen
        .iter()
        .zip(&reports)
        .filter_map(|(case, report)| Some(format!("case {case}, {:?}: {}", cases[*case], report.violation.as_ref()?)));
    let failures: Vec<String> = failures.collect();
    assert!(failures.is_empty(), "{} cases failed:\n{}", failures.len(), failures.join("\n"));
}

fn check_orders(stride: usize) {
    let mut cases = Vec::new();
    for (machines, length, times) in [(2, 5, 3), (3, 4, 2), (3, 6, 1)] {
        for order in orders(machines, length, times) {
            cases.extend([false, true].map(|is_overlapping| (machines, is_overlapping, order.clone())));
        }
    }
    check(&cases, stride, async |world, (machines, is_overlapping, order)| {
        let mut house = House::new(world, *machines).await;
        if *is_overlapping {
            house.run_overlapping(order).await
        } else {
            house.run_sequentially(order).await
        }
        for machine in house.machines(ShutDown) {
            house.await_exit(machine).await;
        }
        house.restore_all().await;
    });
}

#[test]
fn some_orders_of_switching_lose_nothing() {
    check_orders(131);
}

#[test]
#[ignore = "slow; run by .ci/full random:switching"]
fn every_order_of_switching_loses_nothing() {
    check_orders(1);
}

/// A vote handover, and the fault that interrupts it.
#[derive(Debug)]
struct Interruption {
    machines: usize,
    off: &'static [Step],
    stopping: &'static [usize],
    strike: Switch,
    victims: Vec<usize>,
    /// The fault's delay after the leader began the change of voters.
    after_ms: u64,
}

fn interruptions() -> Vec<Interruption> {
    let handovers: [(usize, &[Step], &[usize]); 5] =
        [(2, &[], &[0]), (3, &[(ShutDown, 2)], &[0]), (3, &[(Sleep, 2)], &[1]), (3, &[], &[0, 1]), (3, &[], &[1, 2])];
    let mut all = Vec::new();
    for (machines, off, stopping) in handovers {
        for mask in 1..1_usize << (machines - off.len()) {
            for (strike, after_ms) in (0..30).flat_map(|ms| [(Crash, ms), (Sleep, ms), (ShutDown, ms)]) {
                let victims = (0..machines).filter(|machine| (mask >> machine) & 1 == 1).collect();
                all.push(Interruption { machines, off, stopping, strike, victims, after_ms });
            }
        }
    }
    all
}

fn check_interruptions(stride: usize) {
    let struck = Mutex::new(BTreeSet::new());
    check(&interruptions(), stride, async |world, case| {
        // Fault delays are 1 ms apart, and every message and write takes at least that long, so some case hits each
        // intermediate state.
        let ms = Duration::from_millis;
        world.set_speeds(Link { delay: ms(1)..ms(2), bits_per_s: None }, ms(2)..ms(3));
        let mut house = House::new(world, case.machines).await;
        house.run_sequentially(case.off).await;
        let heir = (0..case.machines).find(|machine| !case.stopping.contains(machine)).expect("one stays");
        let logs = [0, heir].map(|machine| house.world.log_of(machine).expect("it runs"));
        let before = logs[0].electorates();
        for machine in case.stopping {
            house.begin((ShutDown, *machine)).await;
        }
        // A change of voters takes two log entries. This counts how many of them a log has.
        let entries = |log: &Log| match log.electorates() {
            now if now == before => 0,
            now => 3 - now.len(),
        };
        while entries(&logs[0]) == 0 && case.stopping.iter().any(|machine| house.world.is_running(*machine)) {
            house.world.sleep(1).await;
        }
        house.world.write(heir);
        house.world.sleep(case.after_ms).await;
        struck.lock().unwrap().insert(logs.map(|log| entries(&log)));
        for victim in &case.victims {
            house.begin((case.strike, *victim)).await;
        }
        let pause_ms = house.world.rng.random_range(0..6000);
        house.world.sleep(pause_ms).await;
        for machine in house.machines(Sleep) {
            house.begin((Return, machine)).await;
        }
        for machine in house.machines(ShutDown).iter().chain(case.stopping) {
            house.await_exit(*machine).await;
        }
        house.restore_all().await;
    });
    if std::env::var_os("COEL_SWITCHING_CASE").is_some() {
        return;
    }
    let phases = BTreeSet::from([[1, 0], [1, 1], [2, 1], [2, 2]]);
    assert_eq!(struck.into_inner().unwrap(), phases, "entries of the leader and its successor at the fault");
}

#[test]
fn some_interrupted_handovers_lose_nothing() {
    check_interruptions(29);
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn every_interrupted_handover_loses_nothing() {
    check_interruptions(1);
}

#[test]
fn concurrent_shutdowns_leave_the_last_machine_as_sole_voter() {
    hold(20, async |world| {
        let machines = world.rng.random_range(3..=5);
        let mut house = House::new(world, machines).await;
        let last = house.world.any();
        let steps: Vec<Step> = (0..machines).filter(|it| *it != last).map(|it| (ShutDown, it)).collect();
        house.run_overlapping(&steps).await;
        house.expect_sole_voter(last).await;
        for (_, machine) in steps {
            house.await_exit(machine).await;
        }
        house.run_sequentially(&[(ShutDown, last), (Return, last)]).await;
        house.expect_sole_voter(last).await;
        house.restore_all().await;
    });
}

#[test]
fn full_mesh_shutdown_leaves_no_voter_change_half_done() {
    hold(20, async |world| {
        let machines = world.rng.random_range(2..=3);
        let mut house = House::new(world, machines).await;
        let logs: Vec<_> = (0..machines).filter_map(|machine| house.world.log_of(machine)).collect();
        let started = house.world.simulation.elapsed();
        for machine in 0..machines {
            house.begin((ShutDown, machine)).await;
            let pause_ms = house.world.rng.random_range(0..20);
            house.world.sleep(pause_ms).await;
        }
        house.until("all have stopped", |world| world.running().is_empty()).await;
        let is_voter = |log: &Log| matches!(&log.electorates()[..], [voters] if voters.contains(&log.node_id()));
        assert!(logs.into_iter().any(|log| is_voter(&log)));
        assert!(house.world.simulation.elapsed() - started < Duration::from_secs(8), "a node waited for its deadline");
        house.restore_all().await;
    });
}

#[test]
fn the_more_available_of_two_machines_is_the_voter() {
    for (laptop, away) in [(0, Sleep), (0, Crash), (0, ShutDown), (1, Sleep)] {
        hold(2, async |world| {
            let (mut house, desktop) = (House::new(world, 2).await, 1 - laptop);
            house.run_sequentially(&[(away, laptop)]).await;
            house.world.sleep(90_000).await;
            house.run_sequentially(&[(Return, laptop)]).await;
            house.expect_sole_voter(desktop).await;

            house.run_sequentially(&[(ShutDown, desktop)]).await;
            house.expect_sole_voter(laptop).await;
            house.run_sequentially(&[(Crash, laptop), (Return, laptop), (Return, desktop)]).await;
            house.expect_sole_voter(desktop).await;
            let term = house.world.term(desktop);
            house.world.sleep(20_000).await;
            assert_eq!(house.world.term(desktop), term, "the vote has moved again");
            house.restore_all().await;
        });
    }
}

#[test]
fn a_restarted_founder_gets_its_vote_back_from_a_newcomer() {
    for (alone_ms, off_ms) in [(0, 0), (200_000, 60_000)] {
        hold(2, async |world| {
            let mut house = House::new(world, 1).await;
            house.world.sleep(alone_ms).await;
            house.world.join(0).await;
            house.last.push(Return);
            house.world.sleep(3000).await;
            house.run_sequentially(&[(ShutDown, 0)]).await;
            house.expect_sole_voter(1).await;
            house.world.sleep(off_ms).await;
            house.run_sequentially(&[(Return, 0)]).await;
            house.expect_sole_voter(0).await;
        });
    }
}

#[test]
fn a_shutdown_without_a_handover_is_caught() {
    let violation = caught(Faults { keeps_its_vote: true, ..Faults::default() }, async |world| {
        House::new(world, 3).await.run_sequentially(&[(ShutDown, 1), (ShutDown, 2)]).await;
    });
    assert!(violation.contains("ShutDown of machine 2 cost the quorum"), "{violation}");
}

#[test]
fn a_minority_that_commits_is_caught() {
    run(1, Faults { counts_absent_voters: true, ..Faults::default() }, async |world: &mut World| {
        let mut house = House::new(world, 3).await;
        house.run_sequentially(&[(Sleep, 2), (Crash, 0), (Crash, 1), (Return, 2)]).await;
        world.checker.check_durability(&world.log_of(2).expect("it runs").state().borrow());
        for words in ["both led term", "acknowledged commands are lost"] {
            assert!(world.checker.has_found(words), "not found: {words}; {}", world.describe());
        }
    });
}

#[test]
fn a_leader_that_wakes_up_behind_a_snapshot_can_write() {
    let steps = [(ShutDown, 1), (Return, 1), (Sleep, 0), (ShutDown, 2), (Return, 2), (Return, 0)];
    check(&[steps; 8], 1, async |world, steps| {
        let mut house = House::new(world, 3).await;
        house.run_sequentially(steps).await;
        house.restore_all().await;
    });
}
