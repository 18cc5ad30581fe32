//! Checks that liveness views converge after crashes, restarts and partitions.

use std::time::Duration;

use coel_gossip::membership::overlay::FULL_MAX;

use crate::world::{Health, World};
use crate::{SECOND, settle};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn who_is_dead_stays_dead_when_the_mesh_outgrows_its_small_form() {
    let mut world = World::with_guests(FULL_MAX, 3, 1);
    settle(&mut world);
    world.strike(3, Health::Killed);
    settle(&mut world);
    for _ in 0..3 {
        world.admit(true);
        settle(&mut world);
        world.run(SECOND * 20);
    }
    assert_eq!(world.measures.untrue(), Vec::<String>::new());
}

#[test]
fn who_never_came_is_down_to_all_and_so_is_who_never_came_back() {
    let mut world = World::with_guests(30, 2, 2);
    settle(&mut world);
    world.admit(false);
    world.admit(false);
    settle(&mut world);
    world.strike(7, Health::Killed);
    // Restart all others, so that no process has ever heard from it.
    (0..30).filter(|nth| *nth != 7).for_each(|nth| world.restart(nth));
    settle(&mut world);
    world.run(MINUTE * 2);
    assert_eq!(world.measures.untrue(), Vec::<String>::new());
}

#[test]
fn a_mesh_that_has_lost_most_members_and_falls_apart_finds_itself_again() {
    let mut world = World::new(60, 3);
    settle(&mut world);
    (0..60).filter(|nth| nth % 3 != 0).for_each(|nth| world.strike(nth, Health::Silent));
    settle(&mut world);
    world.network.cut_at = Some(30);
    world.run(MINUTE * 3);
    world.network.cut_at = None;
    settle(&mut world);
}

#[test]
fn two_members_that_cannot_connect_are_no_news_for_the_others() {
    let mut world = World::new(40, 4);
    // Each of the first ten reaches only every other of the rest.
    world.measures.apart =
        (0..10).flat_map(|a| (10..40).filter(move |b| (a + b) % 2 == 0).map(move |b| (a, b))).collect();
    world.run(MINUTE);
    settle(&mut world);
    world.measures.begin();
    world.run(MINUTE * 5);
    assert_eq!((world.measures.suspected, world.measures.dropped), (0, 0));
}

#[test]
fn a_member_that_was_away_finds_the_others_though_those_beside_it_are_gone() {
    let mut world = World::new(30, 5);
    settle(&mut world);
    world.network.cut_at = Some(1);
    world.run(MINUTE * 3);
    world.beside(0).into_iter().for_each(|nth| world.strike(nth, Health::Killed));
    world.network.cut_at = None;
    settle(&mut world);
}
