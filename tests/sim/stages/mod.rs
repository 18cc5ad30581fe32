//! The stage protocol in virtual time, with the real wire format and the real state machines of entry nodes and stage
//! hosts. The engines only compute hashes.
//!
//! Every output must equal that of one undisturbed engine, every request must end, and no session may outlive its
//! lease. No stage may treat a rejected draft as final.

mod caller;
mod engine;
mod world;

use std::time::Duration;

use coel_store::{NodeId, Slot};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use caller::Style;
use engine::LAYERS;
use world::{Layout, NODES, Record, World, nodes};

/// The number of fault steps, of up to 1.5 s each. The total is short enough that no request should time out.
const STEPS: usize = 40;
const MINUTE: Duration = Duration::from_secs(60);

/// A planted bug, which the checks must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// The entry accepts a reply to an earlier attempt as one to the current attempt.
    AcceptsOldAttempts,
    /// Heartbeats carry no message counts, so they cannot reveal a lost message.
    HeartbeatsDoNotCount,
    /// Sessions end only when the entry closes them or gossip reports it down.
    NoLeases,
    /// A stage computes on pages that it has lost.
    IgnoresEviction,
    /// A stage attends to positions that were rolled back.
    KeepsRolledBackRows,
    /// The prefix cache matches by position alone.
    CacheIgnoresTokens,
    /// Unverified rows enter the prefix cache.
    CachesDrafts,
    /// The last token of a reply is confirmed, though its position holds a rejected draft.
    ConfirmsRejectedRow,
}

/// One to three chains on random devices, each with its own layer boundaries.
fn random_layout(random: &mut StdRng) -> Layout {
    let mut slots: Vec<_> = nodes().flat_map(|node| [Slot::new(node, 0), Slot::new(node, 1)]).collect();
    slots.shuffle(random);
    let mut layout = Layout::new();
    for _ in 0..random.random_range(1..=3) {
        let cuts: &[u16] = [&[3][..], &[3], &[2, 4], &[1, 3], &[]][random.random_range(0..5)];
        let mut start = 0;
        for &end in cuts.iter().chain(&[LAYERS]) {
            layout.insert(slots.pop().expect("ten slots for nine stages"), start..end);
            start = end;
        }
    }
    layout
}

fn history(seed: u64, bug: Option<Bug>) -> World {
    let mut world = World::new(seed, Layout::new(), !seed.is_multiple_of(4), bug);
    let layout = random_layout(&mut world.random);
    world.deploy(layout);
    (world.duplicates, world.late_reads) = ([0.0, 0.02, 0.3][seed as usize % 3], 0.1);
    for _ in 0..STEPS {
        let [node, other] = [(); 2].map(|()| NodeId(world.random.random_range(1..=NODES)));
        let flip = world.random.random();
        match world.random.random_range(0..20) {
            0..6 => {
                // Prompts often share a prefix.
                let (topic, shared) = (u32::from(flip), world.random.random_range(0..60));
                let own: Vec<u32> =
                    (0..world.random.random_range(1..20)).map(|_| world.random.random_range(0..50)).collect();
                let steps = world.random.random_range(1..60);
                let (windows, right) = (world.random.random_range(1..12), world.random.random_range(0.3..1.0));
                world.style =
                    if world.random.random() { Style::Drafts { windows, rows: 6, right } } else { Style::Guesses(0.1) };
                world.ask(node, (0..shared).map(|at| (at + topic) % 50).chain(own).collect(), steps);
            }
            6 | 7 => world.crash(node, flip),
            8..11 => nodes().filter(|_| flip).chain([node]).for_each(|node| world.restart(node)),
            11 | 12 => nodes().filter(|other| *other != node).for_each(|other| world.reset_link(other, node, flip)),
            13 => world.cut(node, other),
            14 => world.heal(),
            15 => {
                let time = world.millis(100..15_000);
                world.freeze(node, time);
            }
            16 | 17 => {
                let kept = world.random.random_range(0..30);
                world.evict(node, kept);
            }
            18 => world.cancel(node),
            _ => {
                let layout = random_layout(&mut world.random);
                world.deploy(layout);
            }
        }
        let pause = world.millis(0..1500);
        world.run_for(pause);
    }
    world.heal();
    nodes().for_each(|node| world.restart(node));
    world.finish_requests(5 * MINUTE);
    world.check_leaks();
    world
}

#[test]
fn stages_give_exact_tokens_through_any_fault() {
    let (first, count) = (crate::number("COEL_SEED", 1), crate::number("COEL_STAGE_HISTORIES", 1000));
    let mut totals = [0; 6];
    for seed in first..first + count {
        let world = history(seed, None);
        let Record { violation, failures, completed, rollbacks, cancelled_jobs, cached_tokens, .. } = &world.record;
        assert_eq!((violation, failures.as_slice()), (&None, &[][..]), "seed {seed}");
        let (failovers, primed) = world.recoveries();
        let counts = [*completed, *rollbacks, *cancelled_jobs, *cached_tokens as u64, failovers, primed];
        totals.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
    }
    println!(
        "{count} histories: [requests, rollbacks, cancelled jobs, cached tokens, failovers, primed positions] = {totals:?}"
    );
    assert!(count < 100 || totals.iter().all(|total| *total > 0), "{totals:?}");
}

#[test]
fn a_stage_seed_replays_exactly() {
    (1..=20).for_each(|seed| assert_eq!(history(seed, None).record, history(seed, None).record));
}

#[test]
fn planted_bugs_in_the_stage_protocol_are_caught() {
    for (bug, says) in [
        (Bug::AcceptsOldAttempts, "wrong token"),
        (Bug::HeartbeatsDoNotCount, "hangs"),
        (Bug::NoLeases, "leaks"),
        (Bug::IgnoresEviction, "wrong token"),
        (Bug::KeepsRolledBackRows, "wrong token"),
        (Bug::CacheIgnoresTokens, "wrong token"),
        (Bug::CachesDrafts, "rejected draft"),
        (Bug::ConfirmsRejectedRow, "rejected draft"),
    ] {
        let shows = |seed: &u64| history(*seed, Some(bug)).record.violation.is_some_and(|found| found.contains(says));
        assert!((1..=500).any(|seed| shows(&seed)), "{bug:?}: none of 500 histories shows it");
    }
}

/// Node 1 runs the first half. Nodes 2 and 3 each run the second.
fn replicated(standby: bool) -> World {
    let slot = |node| Slot::new(NodeId(node), 0);
    World::new(1, [(slot(1), 0..3), (slot(2), 3..LAYERS), (slot(3), 3..LAYERS)].into(), standby, None)
}

fn prompt(tokens: u32) -> Vec<u32> {
    (0..tokens).map(|at| at * at % 50).collect()
}

#[test]
fn a_token_costs_one_round_trip_and_a_repeated_prompt_is_cached_on_every_stage() {
    let mut world = replicated(false);
    world.ask(NodeId(1), prompt(1), 100);
    world.finish_requests(MINUTE);
    assert_eq!(world.record.crossings, 2 * 100);
    for _ in 0..2 {
        world.ask(NodeId(1), prompt(41).into_iter().map(|token| (token + 1) % engine::VOCABULARY).collect(), 1);
        world.finish_requests(MINUTE);
    }
    let second_half = world.computed(2) + world.computed(3);
    assert_eq!((world.record.cached_tokens, world.computed(1), second_half), (40, 100 + 42, 100 + 42));
    assert_eq!(world.record.violation, None);
}

#[test]
fn failover_computes_only_the_lost_layers_and_a_standby_has_most_of_them_already() {
    for standby in [false, true] {
        let mut world = replicated(standby);
        world.ask(NodeId(1), prompt(200), 200);
        world.run_for(Duration::from_secs(10));
        let (used, spare) = if world.computed(2) > world.computed(3) { (2, 3) } else { (3, 2) };
        let lag = world.computed(used) - world.computed(spare);
        assert!(if standby { lag < 30 } else { lag > 200 }, "{lag} positions behind");
        world.crash(NodeId(used), true);
        world.finish_requests(MINUTE);
        assert_eq!((&world.record.violation, world.record.completed, world.recoveries().0), (&None, 1, 1));
        // The step in flight may be computed twice.
        assert!((399..=400).contains(&world.computed(1)), "{}", world.computed(1));
    }
}

#[test]
fn pipelined_drafts_overlap_stages_and_rollbacks_cause_no_failover() {
    let [serial, overlapped, _] = [(1, 1.0), (4, 1.0), (11, 0.7)].map(|(windows, right)| {
        let mut world = replicated(false);
        world.style = Style::Drafts { windows, rows: 6, right };
        world.ask(NodeId(1), prompt(3), 400);
        let took = world.finish_requests(2 * MINUTE);
        assert_eq!((&world.record.violation, world.record.completed, world.recoveries().0), (&None, 1, 0));
        assert_eq!(world.record.cancelled_jobs > 0, right < 1.0);
        took
    });
    assert!(overlapped.mul_f64(1.7) < serial, "{overlapped:?} against {serial:?}");
}

#[test]
fn a_slow_stage_causes_no_failover() {
    let mut world = replicated(false);
    world.job_time = 3 * MINUTE;
    world.ask(NodeId(4), prompt(3), 2);
    world.finish_requests(30 * MINUTE);
    assert_eq!((&world.record.violation, world.record.completed, world.recoveries().0), (&None, 1, 0));
}

#[test]
fn without_a_replica_a_request_fails_naming_the_layers() {
    let mut world = replicated(false);
    world.ask(NodeId(4), prompt(20), 200);
    world.run_for(Duration::from_secs(2));
    world.crash(NodeId(1), false);
    world.finish_requests(3 * MINUTE);
    world.check_leaks();
    let [failure] = world.record.failures.as_slice() else { panic!("{:?}", world.record) };
    assert!(failure.to_string().contains("no node runs layers 0-2"), "{failure}");
    assert_eq!(world.record.violation, None);
}
