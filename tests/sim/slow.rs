//! The log on slow links and slow disks, with entries as large as those of a real model.

use std::assert_matches;
use std::ops::Range;
use std::time::Duration;

use coel_store::{Command, ExpertId, Model, ModelId, NodeId, Outcome, Precision, cbor};

use crate::history;
use crate::network::Link;
use crate::node::Faults;
use crate::scenarios::{hold, hold_for_all};
use crate::world::World;

const LARGE_MODEL: ModelId = ModelId([9; 32]);
const LAYERS: u16 = 48;
const EXPERTS: u16 = 128;
/// The size of a real placement of 6,144 experts.
const PLACEMENT_BYTES: usize = 500_000;

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

const LAN: Link = Link { delay: Duration::from_micros(100)..ms(2), bits_per_s: None };
const SLOW_LINK: Link = Link { delay: ms(300)..ms(320), bits_per_s: Some(1_000_000) };
const FAST_FSYNC: Range<Duration> = ms(1)..ms(15);
const SLOW_FSYNC: Range<Duration> = ms(490)..ms(510);
const CONDITIONS: [(Link, Range<Duration>); 3] = [(SLOW_LINK, FAST_FSYNC), (LAN, SLOW_FSYNC), (SLOW_LINK, SLOW_FSYNC)];

/// Runs a scenario under each of the slow conditions.
fn hold_when_slow(seeds: u64, scenario: impl AsyncFn(&mut World)) {
    for (link, fsync) in CONDITIONS {
        println!("{link:?}, fsync {fsync:?}");
        hold(seeds, async |world| {
            world.set_speeds(link.clone(), fsync.clone());
            scenario(world).await;
        });
    }
}

/// Waits up to `seconds` of virtual time for a condition, and returns how long it took.
async fn within(world: &mut World, seconds: u64, what: &str, holds: impl Fn(&World) -> bool) -> Duration {
    let start = world.simulation.elapsed();
    while !holds(world) {
        let is_late = world.simulation.elapsed() > start + Duration::from_secs(seconds);
        assert!(!is_late, "not within {seconds} s: {what}; {}", world.describe());
        world.sleep(10).await;
    }
    world.simulation.elapsed() - start
}

/// Forms a mesh in which every node votes, and returns its leader.
async fn form(world: &mut World, nodes: usize) -> usize {
    let first = world.create().await;
    for _ in 1..nodes {
        world.join(first).await.expect("an invite");
    }
    let votes = |world: &World, machine| world.log_of(machine).is_some_and(|log| log.settled_voters().len() == nodes);
    within(world, 90, "all nodes vote", |world| (0..nodes).all(|machine| votes(world, machine))).await;
    world.sleep(5000).await;
    world.leading().expect("a leader")
}

async fn commit(world: &World, machine: usize, command: Command) -> Outcome {
    let outcome = world.log_of(machine).expect("it runs").propose(command, Duration::from_secs(30)).await;
    outcome.unwrap_or_else(|error| panic!("{error}; {}", world.describe()))
}

fn registration(id: ModelId, name: &str) -> Command {
    let popularity = vec![vec![100_000; EXPERTS.into()]; LAYERS.into()];
    Command::RegisterModel { id, model: Model { name: name.into(), popularity, ..Model::default() } }
}

/// Places 6,144 experts on three nodes.
fn placement(world: &World, leader: usize) -> Command {
    let state = world.log_of(leader).expect("it runs").state().borrow().clone();
    let experts = (0..LAYERS).flat_map(|layer| (0..EXPERTS).map(move |index| ExpertId::new(layer, index)));
    let hosts = || state.members.keys().map(|node| (*node, Precision::Exact)).collect();
    Command::Place {
        expect: state.default_record().epoch(),
        model: LARGE_MODEL,
        replicas: experts.map(|id| (id, hosts())).collect(),
    }
}

/// A placement of [`PLACEMENT_BYTES`], whatever the encoding. It names nodes that are not members, so it is replicated
/// and then refused.
fn largest_placement(world: &World, leader: usize) -> Command {
    let mut command = placement(world, leader);
    for node in 100.. {
        if cbor::to_vec(&command).expect("plain data").len() >= PLACEMENT_BYTES {
            break;
        }
        let Command::Place { replicas, .. } = &mut command else { unreachable!() };
        replicas.values_mut().for_each(|hosts| hosts.extend([(NodeId(node), Precision::Exact)]));
    }
    command
}

fn applied(world: &World, machine: usize) -> u64 {
    world.log_of(machine).map_or(0, |log| log.state().borrow().applied.index)
}

#[test]
fn a_large_entry_reaches_every_member_without_an_election() {
    hold_when_slow(2, async |world| {
        let leader = form(world, 3).await;
        let (term, mut known) = (world.term(leader), world.log_of(leader).expect("it runs").leader());
        known.mark_unchanged();
        commit(world, (leader + 1) % 3, registration(LARGE_MODEL, "large")).await;
        commit(world, leader, largest_placement(world, leader)).await;
        let index = applied(world, leader);
        within(world, 10, "all have it", |world| (0..3).all(|machine| applied(world, machine) >= index)).await;
        assert_eq!([0, 1, 2].map(|machine| world.term(machine)), [term; 3]);
        assert!(!known.has_changed().expect("it runs"), "the leader lost contact with its quorum");
    });
}

#[test]
fn a_burst_of_writes_causes_no_election() {
    hold_when_slow(5, async |world| {
        let leader = form(world, 3).await;
        let (term, before) = (world.term(leader), applied(world, leader));
        (0..12).for_each(|_| world.write(leader));
        within(world, 20, "all have them", |world| (0..3).all(|machine| applied(world, machine) >= before + 12)).await;
        assert_eq!([0, 1, 2].map(|machine| world.term(machine)), [term; 3]);
    });
}

#[test]
fn a_member_catches_up_from_a_large_snapshot() {
    hold_when_slow(1, async |world| {
        let leader = form(world, 3).await;
        let (term, away) = (world.term(leader), (leader + 1) % 3);
        let id = world.node_id(away);
        world.kill(away);
        commit(world, leader, registration(LARGE_MODEL, "large")).await;
        assert_matches!(commit(world, leader, placement(world, leader)).await, Outcome::Epoch(_));
        // Write more entries than the log retains, to force a snapshot transfer.
        for _ in 0..60 {
            world.write(leader);
            world.sleep(1000).await;
        }
        let index = applied(world, leader);
        assert!(world.log_of(leader).expect("it runs").lag(index - 50) > Duration::from_secs(30));
        world.start(away);
        within(world, 30, "it catches up", |world| applied(world, away) >= index).await;
        assert_eq!((world.term(leader), world.node_id(away)), (term, id));
    });
}

/// The number of voters that respond to a machine's probe. It runs in that machine's process, whose clock may drift.
async fn probe(world: &World, machine: usize) -> usize {
    let node = world.hosts[machine].node.as_ref().expect("it runs");
    let (log, (done, count)) = (node.log().expect("a log"), tokio::sync::oneshot::channel());
    world.simulation.spawn_in(node.port.process, async move {
        let _ = done.send(log.answering_voters(ms(500)).await.len());
    });
    count.await.expect("it runs")
}

#[test]
fn a_probe_waits_for_slow_voters_but_not_for_dead_ones() {
    hold(5, async |world| {
        world.set_speeds(SLOW_LINK, FAST_FSYNC);
        form(world, 5).await;
        for machine in 0..5 {
            assert_eq!(probe(world, machine).await, 5, "asked by machine {machine}");
        }
        (1..5).for_each(|machine| world.kill(machine));
        world.sleep(1000).await;
        let start = world.simulation.elapsed();
        assert_eq!(probe(world, 0).await, 1);
        assert!(world.simulation.elapsed() - start < ms(600));
    });
}

/// Kills the leader or cuts it off, and returns the time until another node leads.
async fn fail_over(world: &mut World, nodes: usize, is_killed: bool) -> Duration {
    let old = form(world, nodes).await;
    let others: Vec<usize> = (0..nodes).filter(|machine| *machine != old).collect();
    if is_killed {
        world.kill(old);
    } else {
        world.partition(&[old], &others, true);
    }
    let leads = |world: &World, machine: usize| {
        world.log_of(machine).is_some_and(|log| *log.leader().borrow() == Some(log.node_id()))
    };
    let took = within(world, 20, "a new leader", |world| others.iter().any(|other| leads(world, *other))).await;
    world.heal();
    world.await_convergence().await;
    took
}

#[test]
fn a_lost_leader_is_replaced() {
    for (nodes, is_killed) in [(3, true), (3, false), (5, true), (5, false)] {
        hold_when_slow(3, async |world| {
            fail_over(world, nodes, is_killed).await;
        });
    }
}

/// `COEL_FAILOVERS` sets the number of seeds. Times are virtual.
#[test]
fn failover_on_a_lan_does_not_wait_for_slow_link_timeouts() {
    for (is_killed, median_max) in [(true, ms(600)), (false, ms(2300))] {
        let times = std::cell::RefCell::new(Vec::new());
        hold_for_all(crate::number("COEL_FAILOVERS", 21), async |world| {
            world.set_speeds(LAN, FAST_FSYNC);
            let took = fail_over(world, 3, is_killed).await;
            times.borrow_mut().push(took);
        });
        let mut times = times.into_inner();
        times.sort();
        let [median, p90, p99] = [50, 90, 99].map(|percent| times[times.len() * percent / 100]);
        println!("killed: {is_killed}, median {median:?}, p90 {p90:?}, p99 {p99:?}");
        assert!(median <= median_max, "killed: {is_killed}, {times:?}");
    }
}

#[test]
fn random_histories_keep_every_invariant() {
    for (link, fsync) in CONDITIONS {
        for seed in crate::seeds(crate::number("COEL_SLOW_HISTORIES", 2)) {
            let report =
                history::random_in(seed, Faults::default(), |world| world.set_speeds(link.clone(), fsync.clone()));
            assert_eq!(report.violation, None, "seed {seed}, {link:?}, fsync {fsync:?}");
        }
    }
}
