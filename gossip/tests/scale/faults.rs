//! Checks that liveness views converge after crashes, restarts and partitions.

use std::time::Duration;

use coel_gossip::membership::overlay::FULL_MAX;

use crate::world::{Health, World};
use crate::{SECOND, settle};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn down_member_stays_down_when_the_mesh_switches_to_rings() {
    let mut world = World::with_guests(FULL_MAX, 3, 1);
    settle(&mut world);
    world.fail(3, Health::Killed);
    settle(&mut world);
    for _ in 0..3 {
        world.admit(true);
        settle(&mut world);
        world.run(SECOND * 20);
    }
    assert_eq!(world.measures.untrue(), Vec::<String>::new());
}

#[test]
fn members_never_heard_from_are_down_for_all() {
    let mut world = World::with_guests(30, 2, 2);
    settle(&mut world);
    world.admit(false);
    world.admit(false);
    settle(&mut world);
    world.fail(7, Health::Killed);
    // Restart all others, so that no process has ever heard from it.
    (0..30).filter(|nth| *nth != 7).for_each(|nth| world.restart(nth));
    settle(&mut world);
    world.run(MINUTE * 2);
    assert_eq!(world.measures.untrue(), Vec::<String>::new());
}

#[test]
fn partition_heals_after_most_members_failed() {
    let mut world = World::new(60, 3);
    settle(&mut world);
    (0..60).filter(|nth| nth % 3 != 0).for_each(|nth| world.fail(nth, Health::Silent));
    settle(&mut world);
    world.network.cut_at = Some(30);
    world.run(MINUTE * 3);
    world.network.cut_at = None;
    settle(&mut world);
}

#[test]
fn pairwise_link_failures_cause_no_false_verdicts() {
    let mut world = World::new(40, 4);
    // Each of the first ten members reaches only every second one of the rest.
    world.measures.apart =
        (0..10).flat_map(|a| (10..40).filter(move |b| (a + b) % 2 == 0).map(move |b| (a, b))).collect();
    world.run(MINUTE);
    settle(&mut world);
    world.measures.begin();
    world.run(MINUTE * 5);
    assert_eq!((world.measures.suspected, world.measures.dropped), (0, 0));
}

#[test]
fn isolated_member_rejoins_after_its_neighbours_died() {
    let mut world = World::new(30, 5);
    settle(&mut world);
    world.network.cut_at = Some(1);
    world.run(MINUTE * 3);
    world.beside(0).into_iter().for_each(|nth| world.fail(nth, Health::Killed));
    world.network.cut_at = None;
    settle(&mut world);
}
