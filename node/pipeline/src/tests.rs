//! Scenarios for one entry and its stages. Random faults are left to the simulator in `tests/sim`.

mod copies;
mod drafts;
mod guards;
mod images;
mod joined;
mod moves;
mod routes;
mod world;

use std::assert_matches;
use std::time::Duration;

use coel_store::NodeId;

use crate::{Advance, Body, Failure, Fault};
use world::{ENTRY, World, expected, prompt};

const SECOND: Duration = Duration::from_secs(1);

/// Two stages on nodes 2 and 3, with slower replicas on nodes 4 and 5.
fn replicated() -> World {
    let mut world = World::new(&[(2, 0..2), (3, 2..4), (4, 0..2), (5, 2..4)]);
    world.change(|topology| topology.stages[2..].iter_mut().for_each(|stage| stage.step += stage.step / 10));
    world
}

#[test]
fn a_decode_step_is_one_message_per_hop() {
    let (mut world, tokens) = (World::new(&[(1, 0..1), (2, 1..3), (3, 3..4)]), prompt(11));
    let id = world.open();
    let reply = world.advance(id, 0, &tokens[..10]).unwrap();
    assert_eq!((reply.tally.pairs_local, reply.tally.pairs_remote), (10, 30));
    assert_eq!(reply.tally.classes, ["node 1", "node 2", "node 3"]);
    world.delivered.clear();
    assert_eq!(world.advance(id, 10, &tokens[10..]).unwrap().answer, expected(&tokens));
    assert_eq!(world.delivered.len(), 4);
    world.close(id);
    assert_eq!(world.sessions(), 0);
}

#[test]
fn every_stage_learns_whether_a_reply_is_open_ended() {
    for is_open_ended in [false, true] {
        let mut world = World::new(&[(2, 0..2), (3, 2..4)]);
        world.annexed = vec![1, 2, 3];
        let id = world.open();
        if is_open_ended {
            world.entry.set_open_ended(id);
        }
        world.advance(id, 0, &prompt(10)).unwrap();
        let told = world.delivered.iter().filter_map(|(.., message)| match &message.body {
            Body::Open(open) => Some(open.is_open_ended),
            _ => None,
        });
        assert_eq!(Vec::from_iter(told), [is_open_ended; 2]);
    }
}

#[test]
fn a_long_prompt_streams_within_the_window() {
    let (mut world, tokens) = (World::new(&[(2, 0..2), (3, 2..4)]), prompt(2048));
    let id = world.open();
    world.loses = Box::new(|_, _, message| matches!(message.body, Body::Done(_)));
    world.begin(id, Advance::new(0, &tokens, Vec::new()));
    assert_eq!(world.take_computed(), [(2, 4 * 128), (3, 4 * 128)]);
    world.loses = Box::new(|_, _, _| false);
    assert_eq!(world.wait(id).unwrap().answer, expected(&tokens));
    assert_eq!(world.take_computed(), [(2, 12 * 128), (3, 12 * 128)], "lost acknowledgements cost no computation");
}

#[test]
fn each_stage_computes_only_what_its_cache_lacks() {
    let (mut world, tokens) = (World::new(&[(2, 0..1), (3, 1..2), (4, 2..4)]), prompt(200));
    let first = world.open();
    world.advance(first, 0, &tokens).unwrap();
    world.close(first);
    world.take_computed();
    world.engine(3).cache.iter_mut().for_each(|rows| rows.truncate(64));
    let second = world.open();
    let reply = world.advance(second, 0, &tokens).unwrap();
    assert_eq!((reply.answer, reply.cached_tokens), (expected(&tokens), 64));
    assert_eq!(world.take_computed(), [(2, 8), (3, 136), (4, 8)]);
}

#[test]
fn a_slow_restore_on_every_stage_needs_no_retry_and_sends_no_saved_rows() {
    let (mut world, tokens) = (World::new(&[(2, 0..1), (3, 1..2), (4, 2..4)]), prompt(200));
    let first = world.open();
    world.advance(first, 0, &tokens).unwrap();
    world.close(first);
    world.delivered.clear();
    (2..=4).for_each(|node| world.engine(node).is_stalled = true);
    let second = world.open();
    world.begin(second, Advance::new(0, &tokens, Vec::new()));
    for node in 2..=4 {
        world.pass(200 * SECOND);
        world.engine(node).is_stalled = false;
    }
    assert_eq!((world.wait(second).unwrap().cached_tokens, world.entry.stats().retries), (192, 0));
    let rows = world.delivered.iter().filter_map(|(.., message)| match &message.body {
        Body::Forward(chunk) => Some(chunk.rows.len()),
        _ => None,
    });
    assert_eq!(Vec::from_iter(rows), [0, 8, 8]);
}

#[test]
fn an_earlier_position_rolls_back() {
    let (mut world, mut tokens) = (World::new(&[(2, 0..2), (3, 2..4)]), prompt(50));
    let id = world.open();
    world.advance(id, 0, &tokens).unwrap();
    tokens.splice(45.., [999]);
    world.delivered.clear();
    assert_eq!(world.advance(id, 45, &[999]).unwrap().answer, expected(&tokens));
    assert_eq!(world.delivered.len(), 3);
}

#[test]
fn the_rows_of_a_query_are_in_one_chunk() {
    let (mut world, tokens) = (World::new(&[(2, 0..2), (3, 2..4)]), prompt(300));
    let id = world.open();
    world.begin(id, Advance { rows_wanted: 200, ..Advance::new(0, &tokens, Vec::new()) });
    let chunks = world.delivered.iter().filter_map(|(_, to, message)| match &message.body {
        Body::Forward(chunk) if *to == NodeId(3) => Some((chunk.tokens.len(), chunk.query.is_some())),
        _ => None,
    });
    assert_eq!(chunks.collect::<Vec<_>>(), [(64, false), (36, false), (200, true)]);
}

#[test]
fn failover_replays_only_the_lost_stage() {
    // A stage before the dead one computes the step twice.
    for (dead, route, computed) in [(2, [4, 3], [(3, 1), (4, 101)]), (3, [2, 5], [(2, 2), (5, 101)])] {
        let (mut world, tokens) = (replicated(), prompt(101));
        let id = world.open();
        world.advance(id, 0, &tokens[..100]).unwrap();
        world.take_computed();
        world.kill(dead);
        let (before, reply) = (world.now, world.advance(id, 100, &tokens[100..]).unwrap());
        assert_eq!(world::nodes(&reply.route), route);
        assert_eq!((reply.answer, reply.cached_tokens, reply.failovers), (expected(&tokens), 0, 1));
        assert_eq!((world.take_computed(), world.now), (computed.into(), before));
        assert_eq!(world.entry.stats().positions_replayed, 100);
    }
}

#[test]
fn any_single_lost_message_is_noticed() {
    for lost in 0..18 {
        let (mut world, tokens) = (World::new(&[(2, 0..2), (3, 2..4)]), prompt(300));
        let (id, start, mut numbers) = (world.open(), world.now, 0..);
        world.loses = Box::new(move |_, _, _| numbers.next() == Some(lost));
        assert_eq!(world.advance(id, 0, &tokens).unwrap().answer, expected(&tokens), "message {lost}");
        assert_eq!(world.entry.stats().retries, 1, "message {lost}");
        assert!(world.now - start <= 2 * SECOND, "message {lost}");
    }
}

#[test]
fn repeated_messages_change_nothing() {
    let (mut world, tokens) = (replicated(), prompt(102));
    let id = world.open();
    world.advance(id, 0, &tokens[..100]).unwrap();
    world.kill(3);
    world.advance(id, 100, &tokens[100..101]).unwrap();
    world.take_computed();
    let retries = world.entry.stats().retries;
    world.network.extend(world.delivered.drain(..).filter(|(_, to, _)| *to != NodeId(3)));
    assert_eq!(world.advance(id, 101, &tokens[101..]).unwrap().answer, expected(&tokens));
    assert_eq!((world.take_computed(), world.entry.stats().retries), (vec![(2, 1), (5, 1)], retries));
}

#[test]
fn a_silent_link_is_found_and_avoided() {
    let (mut world, tokens) = (replicated(), prompt(10));
    world.loses = Box::new(|from, to, _| (from.0, to.0) == (2, 3));
    let id = world.open();
    let reply = world.advance(id, 0, &tokens).unwrap();
    assert_eq!((world::nodes(&reply.route), reply.answer), (vec![2, 5], expected(&tokens)));
}

#[test]
fn a_stage_that_computes_for_minutes_is_not_taken_for_dead() {
    for slow in [2, 3] {
        let (mut world, tokens) = (replicated(), prompt(100));
        world.engine(slow).is_stalled = true;
        let id = world.open();
        world.begin(id, Advance::new(0, &tokens, Vec::new()));
        world.pass(600 * SECOND);
        world.engine(slow).is_stalled = false;
        assert_eq!((world.wait(id).unwrap().answer, world.entry.stats().retries), (expected(&tokens), 0));
    }
}

#[test]
fn an_evicted_stage_recomputes_from_saved_rows() {
    let (mut world, tokens) = (replicated(), prompt(21));
    let id = world.open();
    world.advance(id, 0, &tokens[..20]).unwrap();
    world.engine(3).sessions.values_mut().for_each(Vec::clear);
    let reply = world.advance(id, 20, &tokens[20..]).unwrap();
    assert_eq!((world::nodes(&reply.route), reply.answer, reply.failovers), (vec![2, 3], expected(&tokens), 0));
}

#[test]
fn without_a_replica_a_request_waits_for_another_placement() {
    let (mut world, tokens) = (World::new(&[(2, 0..2), (3, 2..4), (4, 2..4)]), prompt(51));
    world.change(|topology| topology.stages[2].is_usable = false);
    let id = world.open();
    world.advance(id, 0, &tokens[..50]).unwrap();
    world.change(|topology| topology.stages[1].is_usable = false);
    world.begin(id, Advance::new(50, &tokens[50..], Vec::new()));
    world.pass(110 * SECOND);
    assert_eq!(world.entry.waiting(), 1);
    world.take_computed();
    world.change(|topology| topology.stages[2].is_usable = true);
    assert_eq!(world.wait(id).unwrap().answer, expected(&tokens));
    assert_eq!(world.take_computed(), [(2, 1), (4, 51)], "the lease of the first stage was renewed");

    world.change(|topology| topology.stages[2].is_usable = false);
    let failure = world.advance(id, 51, &[1]).unwrap_err().to_string();
    assert_eq!(failure, "timed out after 120 s: no node runs layers 2-3 (down or still loading: node 3, node 4)");
}

#[test]
fn a_fault_causes_failover_or_else_the_matching_failure() {
    let waited = |why: &str| Failure::Unavailable { waited: 120 * SECOND, why: format!("layers 2-3 on node 3: {why}") };
    for (fault, failure) in [
        (Fault::ExpertsAway("b is away".into()), waited("b is away")),
        (Fault::Busy, waited("it is at its limit of sessions or queued prompts")),
        (Fault::ExpertsMissing("none".into()), Failure::ExpertsMissing("none".into())),
        (Fault::TooLong { limit: 8 }, Failure::TooLong { limit: 8 }),
        (Fault::Internal("broken".into()), Failure::Internal("layers 2-3 on node 3: broken".into())),
    ] {
        let alone = World::new(&[(2, 0..2), (3, 2..4)]);
        for (mut world, result) in [(replicated(), Ok(vec![2, 5])), (alone, Err(failure))] {
            world.engine(3).fault = Some(fault.clone());
            let id = world.open();
            assert_eq!(world.advance(id, 0, &prompt(10)).map(|reply| world::nodes(&reply.route)), result);
            assert!(world.entry.stats().retries < 130, "{fault:?}");
        }
    }
}

#[test]
fn slow_attempts_do_not_extend_the_wait_for_experts() {
    let mut world = World::new(&[(2, 0..4)]);
    world.engine(2).fault = Some(Fault::ExpertsAway("b is away".into()));
    let id = world.open();
    world.begin(id, Advance::new(0, &prompt(10), Vec::new()));
    for second in 0..130 {
        world.engine(2).is_stalled = second % 5 > 0;
        world.pass(SECOND);
    }
    let before = world.now;
    assert_matches!(world.wait(id), Err(Failure::Unavailable { .. }));
    assert_eq!(world.now, before, "the request had already failed");
}

#[test]
fn sessions_end_when_their_entry_disappears() {
    let mut world = World::new(&[(2, 0..2), (3, 2..4)]);
    let id = world.open();
    world.advance(id, 0, &prompt(10)).unwrap();
    world.pass(100 * SECOND);
    assert_eq!(world.sessions(), 2, "an idle request keeps its leases");
    world.loses = Box::new(|from, _, _| from == ENTRY);
    world.host(2, |host, _| host.node_down(ENTRY));
    assert_eq!(world.sessions(), 1);
    world.pass(41 * SECOND);
    assert_eq!(world.sessions(), 0);
}

#[test]
fn a_standby_has_little_to_replay() {
    for (dead, computed) in [(2, [(3, 1), (4, 9)]), (3, [(2, 2), (5, 9)])] {
        let (mut world, tokens) = (replicated(), prompt(1001));
        let id = world.open();
        world.advance(id, 0, &tokens[..1000]).unwrap();
        world.take_computed();
        world.pass(SECOND);
        assert_eq!((world.take_computed(), world.sessions()), (vec![(4, 992), (5, 992)], 2));
        assert_eq!(world.entry.stats().positions_primed, 2 * 992);
        world.kill(dead);
        assert_eq!(world.advance(id, 1000, &tokens[1000..]).unwrap().answer, expected(&tokens));
        assert_eq!(world.take_computed(), computed);
    }
}

#[test]
fn a_restarted_stage_is_primed_again_to_within_one_page() {
    let (mut world, tokens) = (replicated(), prompt(2400));
    let (id, mut position) = (world.open(), 2048);
    world.advance(id, 0, &tokens[..position]).unwrap();
    for dead in [3, 5, 3, 5] {
        for _ in 0..57 {
            world.advance(id, position, &tokens[position..=position]).unwrap();
            world.pass(SECOND / 10);
            position += 1;
        }
        let before = world.entry.stats().positions_replayed;
        world.kill(dead);
        let reply = world.advance(id, position, &tokens[position..=position]).unwrap();
        assert_eq!(reply.answer, expected(&tokens[..=position]));
        assert_eq!(world.entry.stats().positions_replayed - before, position as u64 % 32, "at {position}");
        position += 1;
        world.restart(dead);
        for is_usable in [false, true] {
            world.change(|topology| topology.stages[dead as usize - 2].is_usable = is_usable);
        }
    }
}

#[test]
fn stages_standbys_and_replacements_get_the_requests_owner() {
    let (mut world, tokens, owner) = (replicated(), prompt(1001), Some([7; 32]));
    world.annexed = (1..=5).collect();
    let id = world.open();
    world.entry.set_owner(id, owner);
    world.advance(id, 0, &tokens[..1000]).unwrap();
    world.pass(SECOND);
    world.kill(3);
    world.advance(id, 1000, &tokens[1000..]).unwrap();
    for node in [2, 5] {
        let seen = &world.engine(node).owners;
        assert!(!seen.is_empty() && seen.iter().all(|seen| *seen == owner), "{node}: {seen:?}");
    }
}

#[test]
fn standbys_and_replacements_get_the_requests_adapter() {
    let (mut world, tokens, adapter) = (replicated(), prompt(1001), Some([7; 32]));
    let id = world.entry.open_adapted(9, 0, adapter, 4096, world.now);
    world.advance(id, 0, &tokens[..1000]).unwrap();
    world.pass(SECOND);
    assert_eq!(world.engine(5).adapters, [adapter], "it was primed");
    world.kill(3);
    assert_eq!(world.advance(id, 1000, &tokens[1000..]).unwrap().failovers, 1);
    assert_eq!(world.engine(5).adapters, [adapter; 2]);
    assert!([2, 4].into_iter().all(|node| world.engine(node).adapters.iter().all(|seen| *seen == adapter)));
}

#[test]
fn priming_costs_the_route_nothing_and_stops_without_prefix_caches() {
    let (mut world, tokens) = (replicated(), prompt(1000));
    world.engine(2).caches = false;
    world.engine(4).caches = false;
    let id = world.open();
    world.advance(id, 0, &tokens[..500]).unwrap();
    for position in (500..1000).step_by(100) {
        world.pass(20 * SECOND);
        world.advance(id, position, &tokens[position..position + 100]).unwrap();
    }
    assert_eq!(world.take_computed(), [(2, 1000), (3, 1000), (4, 480)]);
}
