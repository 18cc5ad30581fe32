//! Deterministic simulation of a mesh in virtual time.
//!
//! The real log and consensus library run with the sans-I/O state machines of gossip, placement and hosting, on
//! simulated links, disks and processes. Each seed yields one reproducible history.
//!
//! | Module | Contents |
//! |---|---|
//! | [`clock`] | Wall clocks, which can be wrong |
//! | [`network`] | Connections, delay, loss and partitions |
//! | [`node`] | One process |
//! | [`world`] | Machines and fault injection |
//! | [`checker`] | Invariants, checked after every step |
//! | [`history`] | Random histories |
//! | [`scenarios`] | Regression scenarios for known faults |
//! | [`switching`] | Every order of shutdown, sleep, crash and return |
//! | [`load`] | Other programs that use a machine's CPU and memory |
//! | [`slow`] | Slow links, slow disks and large entries |
//! | [`model`], [`answers`] | A model without tensors, and requests to it |
//! | [`models`] | The lifecycle of models, with all planners and the real hosting |
//! | [`stages`] | The stage protocol, in a separate simulator |
//! | [`crowd`] | Meshes of hundreds of members and their connections, in a separate simulator |
//!
//! `COEL_SEED` sets the first seed, and `COEL_HISTORIES` the number of histories. `COEL_SLOW_HISTORIES` sets the number
//! under each slow condition, `COEL_STAGE_HISTORIES` for the stage protocol, `COEL_LIFECYCLE_HISTORIES` for [`models`],
//! and `COEL_DISK_HISTORIES` for its histories with disks and updates. `COEL_TRACE=1` prints every step.

mod answers;
mod checker;
mod clock;
mod crowd;
mod history;
mod load;
mod model;
mod models;
mod network;
mod node;
mod scenarios;
mod slow;
mod stages;
mod switching;
mod world;

use std::collections::BTreeMap;
use std::panic::{RefUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::time::Instant;

use checker::Disturbance;
use history::Report;
use node::Faults;

/// The default number of histories.
const HISTORIES: u64 = 100;
/// Enough histories for every kind of disturbance to occur, from any seed.
const COVERING_HISTORIES: u64 = 400;

/// `count` consecutive seeds, starting at `COEL_SEED` or 1.
fn seeds(count: u64) -> std::ops::Range<u64> {
    let first = number("COEL_SEED", 1);
    first..first + count
}

fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).ok().map_or(default, |text| text.parse().expect(variable))
}

/// Runs one history per seed on all cores, and returns the reports in seed order.
fn run_all(seeds: std::ops::Range<u64>, history: impl Fn(u64) -> Report + Sync + RefUnwindSafe) -> Vec<Report> {
    let seeds = Mutex::new(seeds);
    let reports = Mutex::new(Vec::new());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = { seeds.lock().unwrap().next() } {
                    let report = catch_unwind(|| history(seed));
                    reports.lock().unwrap().push(report.unwrap_or_else(|panic| Report::of_panic(seed, &*panic)));
                }
            });
        }
    });
    let mut reports = reports.into_inner().unwrap();
    reports.sort_by_key(|report| report.seed);
    reports
}

#[test]
fn histories() {
    let (first, count) = (number("COEL_SEED", 1), number("COEL_HISTORIES", HISTORIES));
    let started = Instant::now();
    let reports = run_all(seeds(count), |seed| history::random(seed, Faults::default()));
    let seconds = started.elapsed().as_secs_f64();
    let steps: u64 = reports.iter().map(|report| report.steps).sum();
    let acknowledged: usize = reports.iter().map(|report| report.acknowledged).sum();
    let answers: u64 = reports.iter().map(|report| report.answers).sum();
    let virtual_s: u128 = reports.iter().map(|report| report.virtual_ms).sum::<u128>() / 1000;
    println!(
        "{count} histories from seed {first}: {virtual_s} s of virtual time in {seconds:.1} s ({:.0} histories/s), {steps} steps, \
         {acknowledged} commands acknowledged, {answers} answers",
        count as f64 / seconds
    );
    let mut disturbances: BTreeMap<Disturbance, u64> = BTreeMap::new();
    for (what, times) in reports.iter().flat_map(|report| &report.disturbances) {
        *disturbances.entry(*what).or_default() += times;
    }
    println!("disturbances: {disturbances:?}");
    let found: Vec<&Report> = reports.iter().filter(|report| report.violation.is_some()).collect();
    for report in &found {
        println!("seed {}: {}", report.seed, report.violation.as_deref().unwrap_or_default());
    }
    assert!(found.is_empty(), "{} of {count} histories violated an invariant", found.len());
    let missing: Vec<_> = Disturbance::ALL.into_iter().filter(|what| !disturbances.contains_key(what)).collect();
    let covering = if first == 1 { HISTORIES } else { COVERING_HISTORIES };
    assert!(count < covering || missing.is_empty(), "{missing:?} never happened");
}

#[test]
fn a_seed_replays_exactly() {
    for seed in seeds(number("COEL_HISTORIES", HISTORIES) / 10 + 1) {
        let first = history::random(seed, Faults::default());
        assert_eq!(history::random(seed, Faults::default()), first);
    }
}

/// Asserts that `faults` cause a violation containing `says` in some history. `first` is a seed known to do so, which
/// shortens the search.
#[track_caller]
fn caught(faults: Faults, first: u64, says: &str) {
    let mut reports = (first..first + 500).map(|seed| history::random(seed, faults));
    let found = reports.find(|report| report.violation.as_ref().is_some_and(|violation| violation.contains(says)));
    let report = found.unwrap_or_else(|| panic!("{faults:?}: none of 500 histories shows it"));
    println!("{faults:?}: seed {}: {}", report.seed, report.violation.as_deref().unwrap_or_default());
}

#[test]
fn an_unsynced_vote_is_caught() {
    // Before the node can vote again, its peers report the term in which it voted. The lost vote is therefore detected
    // as a rollback, not as a double vote.
    caught(Faults { unsynced_vote: true, ..Faults::default() }, 3, "no disk was rolled back");
}

#[test]
fn a_missing_author_check_is_caught() {
    caught(Faults { skips_author_check: true, ..Faults::default() }, 228, "never reported holding");
}

#[test]
fn double_counted_reply_is_caught() {
    caught(Faults { counts_twice: true, ..Faults::default() }, 142, "wrong tokens");
}
