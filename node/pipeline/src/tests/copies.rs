//! Routes among complete copies, one of which is the entry's own.

use std::time::Duration;

use coel_store::{NodeId, Precision, Slot};

use super::SECOND;
use super::world::{ENTRY, World, expected, nodes, prompt};
use crate::{Candidate, Failure, RequestId};

type Change = fn(&mut Candidate);

pub const OWN: u64 = 1;
pub const PEER: u64 = 2;

/// The entry and a peer on a LAN, with the milliseconds that a token takes on each.
pub fn pair(own_ms: u64, peer_ms: u64) -> World {
    let mut world = World::new(&[(OWN, 0..4), (PEER, 0..4)]);
    world.change(|topology| {
        for (stage, ms) in topology.stages.iter_mut().zip([own_ms, peer_ms]) {
            (stage.step, stage.prefill) = (Duration::from_millis(ms), Duration::from_millis(ms) / 5);
        }
        topology.round_trips = [((ENTRY, NodeId(PEER)), Duration::from_millis(2))].into();
        topology.prefers_exact = true;
    });
    world
}

fn ask(world: &mut World, tokens: &[u32]) -> (RequestId, u64) {
    let id = world.open();
    (id, nodes(&world.entry.place(id, tokens, 0, world.now).unwrap())[0])
}

/// The node that a request would run on.
fn node_for(world: &mut World, tokens: &[u32]) -> u64 {
    let (id, node) = ask(world, tokens);
    world.close(id);
    node
}

#[test]
fn a_peer_is_used_if_it_is_clearly_faster_for_the_prompt() {
    for (own_ms, peer_ms, node) in [(80, 20, PEER), (30, 20, PEER), (22, 20, OWN), (20, 80, OWN), (2, 1, OWN)] {
        assert_eq!(node_for(&mut pair(own_ms, peer_ms), &prompt(50)), node, "{own_ms} and {peer_ms} ms");
    }
    for (round_trip_ms, node) in [(20, PEER), (40, OWN)] {
        let mut world = pair(40, 20);
        world.change(|topology| {
            topology.round_trips.values_mut().for_each(|it| *it = Duration::from_millis(round_trip_ms))
        });
        assert_eq!(node_for(&mut world, &[1]), node);
    }
    let mut world = pair(20, 25);
    world.change(|topology| topology.stages[1].prefill /= 20);
    assert_eq!([50, 3000].map(|tokens| node_for(&mut world, &prompt(tokens))), [OWN, PEER]);
}

#[test]
fn neither_speed_nor_load_lowers_precision() {
    let lowered: [Change; 3] = [|it| it.trunk = Precision::Q8, |it| it.expert_loss = 1, |it| it.kv_bits = 8];
    for lower in lowered {
        for (index, node) in [(1, OWN), (0, PEER)] {
            let mut world = pair(80, 20);
            world.change(|topology| lower(&mut topology.stages[index]));
            assert_eq!([(); 30].map(|()| ask(&mut world, &[1]).1), [node; 30]);
        }
    }
}

#[test]
fn a_slow_peer_with_more_memory_takes_only_what_does_not_fit() {
    let mut world = pair(20, 80);
    world.change(|topology| (topology.stages[0].kv_tokens, topology.stages[0].trunk) = (1024, Precision::Q4));
    assert_eq!([50, 1000, 2000].map(|tokens| node_for(&mut world, &prompt(tokens))), [OWN, PEER, PEER]);
    assert_eq!(world.topology.context(), Some(4096));

    let (id, tokens) = (world.open(), prompt(1100));
    assert_eq!(nodes(&world.advance(id, 0, &tokens[..500]).unwrap().route), [OWN]);
    let reply = world.advance(id, 500, &tokens[500..]).unwrap();
    assert_eq!((nodes(&reply.route), reply.answer), (vec![PEER], expected(&tokens)));

    world.change(|topology| topology.stages[1].is_usable = false);
    assert_eq!(world.advance(id, 1100, &[1]), Err(Failure::TooLong { limit: 1024 }));
}

#[test]
fn concurrent_requests_spread_by_speed_and_free_pages() {
    for (peer_ms, on_peer) in [(20, 8), (80, 2)] {
        let mut world = pair(20, peer_ms);
        assert_eq!((0..16).filter(|_| ask(&mut world, &[1]).1 == PEER).count(), on_peer);
    }
    for (used, node) in [(100, OWN), (4000, PEER)] {
        let mut world = pair(20, 30);
        world.change(|topology| (topology.stages[0].sessions, topology.stages[0].kv_tokens_used) = (1, used));
        assert_eq!(node_for(&mut world, &prompt(200)), node);
    }
}

#[test]
fn a_conversation_stays_with_its_cache_if_that_saves_time() {
    for (tokens, node) in [(100, PEER), (3000, OWN)] {
        let mut world = pair(40, 20);
        world.change(|topology| topology.stages[1].is_ready = false);
        let (id, _) = ask(&mut world, &prompt(tokens));
        world.entry.note_computed(id, 0, &prompt(tokens));
        world.close(id);
        world.change(|topology| topology.stages[1].is_ready = true);
        assert_eq!(node_for(&mut world, &prompt(tokens + 20)), node);
    }
}

#[test]
fn reported_prefixes_replace_the_entrys_own_record() {
    let (mut world, tokens) = (pair(20, 30), prompt(3000));
    let (id, _) = ask(&mut world, &tokens);
    world.entry.note_computed(id, 0, &tokens);
    world.close(id);
    for (held, node) in [(&[(PEER, 2976)][..], OWN), (&[(OWN, 64), (PEER, 2976)], PEER), (&[(OWN, 0), (PEER, 64)], OWN)]
    {
        let id = world.open();
        world.entry.note_held(id, held.iter().map(|it| (Slot::new(NodeId(it.0), 0), it.1)).collect());
        assert_eq!(nodes(&world.entry.place(id, &tokens, 0, world.now).unwrap()), [node], "{held:?}");
        world.close(id);
    }
}

#[test]
fn a_preferred_stage_wins_unless_it_is_busy_or_less_precise() {
    let cases: [(Change, u64); 3] = [(|_| (), PEER), (|it| it.sessions = 1, OWN), (|it| it.kv_bits = 8, OWN)];
    for (change, node) in cases {
        let mut world = pair(20, 80);
        world.change(|topology| change(&mut topology.stages[1]));
        let id = world.open();
        world.entry.prefer(id, vec![Slot::new(NodeId(PEER), 0)]);
        assert_eq!(nodes(&world.entry.place(id, &prompt(300), 0, world.now).unwrap()), [node]);
    }
}

#[test]
fn a_request_fails_over_to_the_own_copy_and_a_recovered_peer_is_reused() {
    let (mut world, tokens) = (pair(80, 20), prompt(301));
    let (id, _) = ask(&mut world, &tokens[..300]);
    world.advance(id, 0, &tokens[..300]).unwrap();
    world.pass(SECOND);
    assert_eq!(world.take_computed(), [(PEER, 300)], "a slow copy is not primed");
    world.kill(PEER);
    let (before, reply) = (world.now, world.advance(id, 300, &tokens[300..]).unwrap());
    assert_eq!((nodes(&reply.route), reply.answer, world.now), (vec![OWN], expected(&tokens), before));
    world.change(|topology| topology.stages[1].is_usable = false);
    world.restart(PEER);
    world.change(|topology| topology.stages[1].is_usable = true);
    assert_eq!((node_for(&mut world, &[1]), world.outdone), (PEER, vec![id]));
}

#[test]
fn a_running_request_moves_only_for_a_large_gain() {
    for (own_ms, computed, moves) in [(80, 0, true), (80, 3000, false), (25, 0, false)] {
        let mut world = pair(own_ms, 20);
        world.change(|topology| topology.stages[1].is_ready = false);
        let (id, _) = ask(&mut world, &prompt(3000));
        if computed > 0 {
            world.entry.note_computed(id, 0, &prompt(computed));
        }
        world.change(|topology| topology.stages[1].is_ready = true);
        assert_eq!(world.outdone.contains(&id), moves, "{own_ms} ms, {computed} computed");
    }
}

#[test]
fn a_running_request_moves_once_a_peer_has_loaded_enough_to_be_fast() {
    let mut world = pair(80, 100);
    let (id, _) = ask(&mut world, &[1]);
    for (ms, moves) in [(70, false), (20, true)] {
        world.change(|topology| topology.stages[1].step = Duration::from_millis(ms));
        assert_eq!(world.outdone.contains(&id), moves);
    }
}

#[test]
fn a_reply_moves_once_a_congested_link_has_drained() {
    for (round_trip_ms, is_decoding, moves) in [(2, true, true), (70, true, false), (2, false, false)] {
        let mut world = pair(80, 20);
        let set = |world: &mut World, ms| {
            world.change(|topology| topology.round_trips.values_mut().for_each(|it| *it = Duration::from_millis(ms)))
        };
        set(&mut world, 200);
        let (id, node) = ask(&mut world, &prompt(20));
        if is_decoding {
            world.entry.note_computed(id, 0, &prompt(20));
        }
        set(&mut world, round_trip_ms);
        world.pass(6 * SECOND);
        assert_eq!((node, world.outdone.contains(&id)), (OWN, moves), "{round_trip_ms} ms");
    }
}

#[test]
fn a_local_prompt_that_is_nearly_done_is_not_started_again_elsewhere() {
    let mut world = pair(80, 20);
    world.change(|topology| topology.stages[1].is_ready = false);
    ask(&mut world, &prompt(3000));
    world.pass(45 * SECOND);
    world.change(|topology| topology.stages[1].is_ready = true);
    assert_eq!(world.outdone, []);
}

#[test]
fn a_slow_copy_wins_on_precision_only_if_complete_and_clearly_better() {
    let slow_copies: [(Change, bool); 3] = [
        (|it| it.expert_loss = 142, true),
        (|it| it.expert_loss = 120, false),
        (|it| (it.trunk, it.calls_peers) = (Precision::Q8, true), true),
    ];
    for (change, uses_fast) in slow_copies {
        // With the slow copy on node 3, the entry has no copy of its own.
        for slow in [OWN, 3] {
            let mut world = pair(80, 20);
            world.change(|topology| {
                topology.stages.iter_mut().for_each(|it| (it.trunk, it.expert_loss) = (Precision::Q4, 143));
                topology.stages[0].hop.slot.node = NodeId(slow);
                change(&mut topology.stages[0]);
            });
            assert_eq!(ask(&mut world, &[1]).1, if uses_fast { PEER } else { slow });
        }
    }
}
