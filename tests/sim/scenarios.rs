//! Regression scenarios for known faults.
//!
//! To show that a scenario detects its fault, it also runs with the fix disabled by a flag in [`Faults`].

use std::time::Duration;

use coel_store::simulation::Simulation;
use coel_store::stranded_by_leaving;

use crate::history::{Report, report};
use crate::node::Faults;
use crate::world::World;

/// Runs a history in a fresh world.
pub fn run<F: AsyncFnOnce(&mut World)>(seed: u64, faults: Faults, history: F) -> Report {
    let simulation = Simulation::new(seed);
    simulation.run(async {
        let mut world = World::new(&simulation, faults);
        history(&mut world).await;
        report(seed, &world)
    })
}

/// Like [`hold_for_all`], but runs only `COEL_SCENARIO_PERCENT` percent of the seeds, rounded up.
pub fn hold(seeds: u64, history: impl AsyncFn(&mut World)) {
    hold_for_all((seeds * crate::number("COEL_SCENARIO_PERCENT", 10)).div_ceil(100), history);
}

/// Asserts that a scenario has no violation under `seeds` seeds, which vary the network, disks and interleavings.
pub fn hold_for_all(seeds: u64, history: impl AsyncFn(&mut World)) {
    for seed in crate::seeds(seeds) {
        let report = run(seed, Faults::default(), async |world: &mut World| history(world).await);
        assert_eq!(report.violation, None, "seed {seed}");
    }
}

/// The first violation that `faults` cause in the scenario.
pub fn caught(faults: Faults, history: impl AsyncFn(&mut World)) -> String {
    let reports = (1..=200).map(|seed| run(seed, faults, async |world: &mut World| history(world).await));
    let found = reports.into_iter().find_map(|report| Some((report.seed, report.violation?)));
    let (seed, violation) = found.unwrap_or_else(|| panic!("{faults:?}: no history shows it"));
    println!("{faults:?}: seed {seed}: {violation}");
    violation
}

/// Forms a mesh of `nodes` nodes, and waits until it converges.
pub async fn settled(world: &mut World, nodes: usize) {
    let first = world.create().await;
    world.register_model(first).await;
    for _ in 1..nodes {
        world.join(first).await;
        world.sleep(1000).await;
    }
    world.await_convergence().await;
    // Long enough to promote voters, and for gossip to spread each node's log progress.
    world.sleep(5000).await;
}

/// Two nodes join a mesh of one, and each is destroyed within two seconds.
async fn newcomers_die(world: &mut World) {
    let first = world.create().await;
    for _ in 0..2 {
        let newcomer = world.join(first).await;
        let pause = 1000 + world.simulation.random() % 900;
        world.sleep(pause).await;
        newcomer.into_iter().for_each(|machine| world.destroy_newcomer(machine));
    }
    world.sleep(40_000).await;
    world.await_convergence().await;
}

#[test]
fn joiners_that_die_at_once_do_not_cost_the_quorum() {
    hold(30, newcomers_die);
}

#[test]
fn a_joiner_that_cannot_reach_its_inviter_joins_through_another_member() {
    hold(10, async |world| {
        settled(world, 3).await;
        let joiner = world.join(0).await.expect("the mesh has a quorum");
        world.partition(&[joiner], &[0], true);
        world.sleep(10_000).await;
        assert!(world.log_of(joiner).is_some(), "{}", world.describe());
        world.heal();
        world.await_convergence().await;
    });
}

#[test]
fn promoting_a_dead_learner_is_caught() {
    let violation = caught(Faults { promotes_dead_learners: true, ..Faults::default() }, newcomers_die);
    assert!(violation.contains("cannot write"), "{violation}");
}

#[test]
fn a_node_with_a_restored_disk_rejoins_under_a_new_id() {
    hold(30, async |world| {
        settled(world, 3).await;
        world.back_up(2);
        for _ in 0..5 {
            world.write(0);
            world.sleep(500).await;
        }
        let before = world.node_id(2);
        world.roll_back(2).await;
        world.sleep(10_000).await;
        world.await_convergence().await;
        if world.node_id(2) == before {
            world.checker.violated("a node whose log was rolled back kept its id".into());
        }
    });
}

/// The leader's disk is rolled back. One follower has the entries committed since, and the other was partitioned and
/// lacks them.
async fn leader_disk_restored(world: &mut World) {
    settled(world, 3).await;
    let leader = world.leading().expect("a settled mesh has a leader");
    let behind = (leader + 1) % 3;
    world.back_up(leader);
    world.partition(&[behind], &[leader, (leader + 2) % 3], true);
    // Keep the partition short enough that no node is suspected.
    for _ in 0..5 {
        world.write(leader);
        world.sleep(200).await;
    }
    world.network.heal_all();
    world.roll_back(leader).await;
    world.sleep(10_000).await;
    world.await_convergence().await;
}

#[test]
fn restoring_the_leaders_disk_loses_no_committed_entry() {
    hold(30, leader_disk_restored);
}

#[test]
fn ignoring_gossiped_log_progress_is_caught() {
    let violation = caught(Faults { ignores_progress: true, ..Faults::default() }, leader_disk_restored);
    assert!(violation.contains("two histories") || violation.contains("lost"), "{violation}");
}

#[test]
fn two_nodes_with_restored_disks_wait_for_the_third() {
    hold(30, async |world| {
        settled(world, 3).await;
        // Wait until all three are voters.
        world.sleep(10_000).await;
        world.back_up(0);
        world.back_up(1);
        write_often(world, 2, 10).await;
        world.sleep(3000).await;
        world.network.refuse();
        world.roll_back_before(&[0, 1], 2).await;
        world.sleep(10_000).await;
        let standings = [0, 1, 2].map(|machine| world.log_of(machine).map(|log| *log.standing().borrow()));
        if !matches!(standings, [Some(one), Some(two), Some(third)] if one.is_lost() && two.is_lost() && third.may_vote())
        {
            world.checker.violated(format!("the two restored nodes continued without the third: {standings:?}"));
        }
    });
}

/// The only voter's disk is rolled back while the other member is partitioned. The voter then writes until the other
/// can catch up only by snapshot.
async fn only_voter_disk_restored(world: &mut World) {
    settled(world, 2).await;
    let voter = world.leading().expect("a settled mesh has a leader");
    world.back_up(voter);
    write_often(world, voter, 5).await;
    world.partition(&[voter], &[1 - voter], true);
    world.roll_back_undetected(voter);
    world.sleep(5000).await;
    write_often(world, voter, 100).await;
    world.network.heal_all();
    world.await_convergence().await;
}

async fn write_often(world: &mut World, machine: usize, times: usize) {
    for _ in 0..times {
        world.write(machine);
        world.sleep(100).await;
    }
}

#[test]
fn a_diverged_snapshot_does_not_overwrite_a_log() {
    hold(30, only_voter_disk_restored);
}

#[test]
fn skipping_the_log_comparison_is_caught() {
    let violation = caught(Faults { skips_log_comparison: true, ..Faults::default() }, only_voter_disk_restored);
    assert!(violation.contains("were overwritten"), "{violation}");
}

/// A member's data folder is copied, and the copy is started.
async fn folder_copied(world: &mut World, nodes: usize) {
    settled(world, nodes).await;
    let machine = if nodes == 2 { world.leading().expect("a settled mesh has a leader") } else { world.any() };
    world.start_copy(machine).await;
    world.write(machine);
    world.await_convergence().await;
}

#[test]
fn exactly_one_of_two_processes_with_one_identity_survives() {
    hold(30, async |world| folder_copied(world, 3).await);
}

#[test]
fn the_copy_of_the_only_voter_does_not_lead_a_mesh_of_its_own() {
    hold(30, async |world| folder_copied(world, 2).await);
}

#[test]
fn a_duplicate_that_keeps_running_is_caught() {
    let faults = Faults { ignores_duplicates: true, ..Faults::default() };
    caught(faults, async |world| folder_copied(world, 2).await);
}

/// A voter is partitioned for a while.
async fn cut_off(world: &mut World) {
    settled(world, 3).await;
    let leader = world.leading().expect("a settled mesh has a leader");
    let other = (leader + 1) % 3;
    let rest: Vec<usize> = (0..3).filter(|machine| *machine != other).collect();
    world.partition(&[other], &rest, true);
    world.sleep(20_000).await;
    let term = world.term(leader);
    world.network.heal_all();
    world.sleep(5000).await;
    if world.term(leader) != term {
        world.checker.violated(format!("term {term} ended when a node came back"));
    }
    world.await_convergence().await;
}

#[test]
fn a_partitioned_node_returns_without_causing_an_election() {
    hold(30, cut_off);
}

#[test]
fn skipping_the_pre_vote_is_caught() {
    let violation = caught(Faults { skips_pre_vote: true, ..Faults::default() }, cut_off);
    assert!(violation.contains("when a node came back"), "{violation}");
}

#[test]
fn a_mesh_that_lost_its_only_voter_recovers_from_a_survivor() {
    hold(30, async |world| {
        settled(world, 3).await;
        // After a departure and a join, only one of the members votes.
        world.leave(2);
        world.sleep(10_000).await;
        world.join(0).await;
        world.sleep(500).await;
        let (voters, others) = world.voters();
        if voters.len() != 1 || others.is_empty() {
            return;
        }
        world.destroy(voters[0]);
        world.sleep(10_000).await;
        world.recover(others[0]).await;
        world.sleep(5000).await;
        // A member that is still in the former mesh is rejected with `OtherMesh`.
        if let Some(&former) = others.get(1)
            && world.refusals(former) == 0
        {
            world.checker.violated("a member of the former mesh is not rejected with OtherMesh".into());
        }
        world.await_convergence().await;
    });
}

#[test]
fn a_mesh_that_lost_its_only_voter_cannot_write_without_recovery() {
    let violation = caught(Faults::default(), async |world| {
        settled(world, 2).await;
        let voter = world.leading().expect("a settled mesh has a leader");
        world.destroy(voter);
        world.sleep(10_000).await;
        world.await_convergence().await;
    });
    assert!(violation.contains("cannot write"), "{violation}");
}

#[test]
fn forgotten_member_rejoins_under_a_new_id() {
    hold(30, async |world| {
        settled(world, 3).await;
        let before = world.node_id(2);
        world.kill(2);
        world.sleep(10_000).await;
        world.forget(0, 2);
        world.sleep(5000).await;
        world.start(2);
        world.await_convergence().await;
        if world.node_id(2) == before {
            world.checker.violated("a node that was forgotten is back under its id".into());
        }
    });
}

#[test]
fn a_member_keeps_its_id_after_a_long_absence() {
    hold(30, async |world| {
        settled(world, 3).await;
        let before = world.node_id(2);
        world.kill(2);
        write_often(world, 0, 200).await;
        world.start(2);
        world.await_convergence().await;
        if world.node_id(2) != before {
            world.checker.violated("it returned under a new id, although no disk was rolled back".into());
        }
    });
}

/// The only voter leaves, while the other member is down for a while.
async fn only_voter_leaves(world: &mut World) {
    settled(world, 2).await;
    let voter = world.leading().expect("a settled mesh has a leader");
    world.leave(voter);
    let pause = world.simulation.random() % 3000;
    world.sleep(pause).await;
    world.kill(1 - voter);
    world.sleep(40_000).await;
    world.start(1 - voter);
    world.await_convergence().await;
}

#[test]
fn the_mesh_survives_the_departure_of_its_only_voter() {
    hold(100, only_voter_leaves);
}

#[test]
fn the_mesh_survives_an_interrupted_departure() {
    hold(100, async |world| {
        settled(world, 2).await;
        let voter = world.leading().expect("a settled mesh has a leader");
        world.leave(voter);
        let pause = world.simulation.random() % 1500;
        world.sleep(pause).await;
        world.kill(voter);
        world.sleep(1000).await;
        world.start(voter);
        world.await_convergence().await;
    });
}

#[test]
fn leaving_before_the_vote_handover_is_caught() {
    let violation = caught(Faults { leaves_at_once: true, ..Faults::default() }, async |world| {
        settled(world, 2).await;
        let voter = world.leading().expect("a settled mesh has a leader");
        world.leave(voter);
        world.sleep(20_000).await;
        world.await_convergence().await;
    });
    assert!(violation.contains("cannot write"), "{violation}");
}

/// A node loses power right after voting. Meanwhile a third node, which has not heard from the first candidate, starts
/// its own election.
async fn power_cut_after_vote(world: &mut World) {
    settled(world, 3).await;
    let leader = world.leading().expect("a settled mesh has a leader");
    let others: Vec<usize> = (0..3).filter(|machine| *machine != leader).collect();
    let (voter, other) = (others[0], others[1]);
    // Partition the leader from `other`, and restart it so that it forgets its leadership.
    world.partition(&[leader], &[other], true);
    world.kill(leader);
    world.start(leader);
    let term = world.term(voter);
    let until = world.simulation.elapsed() + Duration::from_secs(30);
    while world.simulation.elapsed() < until && world.term(voter) == term {
        world.sleep(1).await;
    }
    world.cut_power_keeping(voter, 0);
    world.partition(&[leader], &[voter], true);
    world.start(voter);
    world.sleep(15_000).await;
    world.heal();
    world.await_convergence().await;
}

#[test]
fn vote_survives_a_power_cut() {
    hold(20, power_cut_after_vote);
}

/// The leader's disk fills up. Another of the `nodes`, if there is one, takes over and commits. The full node rejects
/// writes at once, and resumes when it has space.
async fn leader_full(world: &mut World, nodes: usize) {
    let first = world.create().await;
    for _ in 1..nodes {
        world.join(first).await;
    }
    world.sleep(20_000).await;
    let full = world.leading().expect("the mesh has a leader");
    world.fill(full, true);
    world.write(full);
    world.sleep(10_000).await;
    let (leads, before) = (world.leading(), world.checker.acknowledgements());
    if leads == Some(full) || (leads.is_none() && nodes > 1) {
        world.checker.violated(format!("the disk of {full} is full, and {leads:?} leads; {}", world.describe()));
    }
    world.write(leads.unwrap_or(full));
    world.sleep(5000).await;
    let written = world.checker.acknowledgements() - before;
    if written != usize::from(nodes > 1) {
        world.checker.violated(format!("{nodes} nodes, one with a full disk, acknowledged {written}"));
    }
    world.heal();
    world.await_convergence().await;
}

#[test]
fn a_leader_with_a_full_disk_steps_down_and_the_others_continue() {
    hold(20, async |world| leader_full(world, 1).await);
    hold(20, async |world| leader_full(world, 3).await);
}

/// The first write to find the disk full saves the members' progress, so no Raft write is blocked.
#[test]
fn an_idle_leader_with_a_full_disk_is_replaced() {
    hold(20, async |world| {
        let first = world.create().await;
        world.join(first).await;
        world.join(first).await;
        world.sleep(20_000).await;
        let full = world.leading().expect("the mesh has a leader");
        assert!(world.can_write(full, Duration::from_secs(5)).await);
        world.sleep(100).await;
        world.fill(full, true);
        world.sleep(20_000).await;
        assert!(world.log_of(full).unwrap().full_disk().is_some(), "no background write found the disk full");
        if !world.can_write((full + 1) % 3, Duration::from_secs(15)).await {
            world.checker.violated(format!("the full disk of {full} blocks the mesh; {}", world.describe()));
        }
        world.heal();
        world.await_convergence().await;
    });
}

#[test]
fn a_log_that_fails_on_a_full_disk_is_caught() {
    let violation =
        caught(Faults { fails_when_full: true, ..Faults::default() }, async |world| leader_full(world, 1).await);
    assert!(violation.contains("cannot write"), "{violation}");
}

#[test]
fn leaving_strands_only_an_absent_member_that_knows_no_remaining_member() {
    hold(3, async |world: &mut World| {
        settled(world, 3).await;
        let (absent, known) = (world.node_id(1).unwrap(), world.node_id(2).unwrap());
        world.kill(1);
        let later = world.join(0).await.unwrap();
        // The absent member's vote is reassigned meanwhile.
        world.sleep(40_000).await;
        let (founder, later) = (world.log_of(0).unwrap(), world.node_id(later).unwrap());
        assert_eq!(stranded_by_leaving(&founder, &[known, later].into()), []);
        assert_eq!(stranded_by_leaving(&founder, &[later].into()), [absent]);
        assert_eq!(stranded_by_leaving(&founder, &[absent, later].into()), []);
    });
}
