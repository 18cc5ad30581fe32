//! The limits on moving a running request to a faster route.

use std::time::Duration;

use super::SECOND;
use super::copies::{OWN, PEER, pair};
use super::world::{World, expected, nodes, prompt};
use crate::entry::MOVES_MAX;
use crate::{Advance, RequestId};

/// The tokens that stages compute before they [stall](stall_in_prefill).
const FIRST_TOKENS: usize = 100;

fn set_step(world: &mut World, node: u64, ms: u64) {
    world.change(|topology| {
        let stage = topology.stages.iter_mut().find(|stage| stage.hop.slot.node.0 == node).unwrap();
        stage.step = Duration::from_millis(ms);
        stage.prefill = stage.step / 5;
    });
}

fn set_peer_ready(world: &mut World, is_ready: bool) {
    world.change(|topology| topology.stages[1].is_ready = is_ready);
}

fn set_stalled(world: &mut World, is_stalled: bool) {
    for node in [OWN, PEER] {
        world.engine(node).is_stalled = is_stalled;
    }
}

fn placed(world: &mut World, tokens: &[u32], moves: u32) -> RequestId {
    let id = world.open();
    world.entry.place(id, tokens, moves, world.now).unwrap();
    id
}

/// Leaves most of a prompt in flight on the stages.
fn stall_in_prefill(world: &mut World, id: RequestId, tokens: &[u32]) {
    set_stalled(world, false);
    world.advance(id, 0, &tokens[..FIRST_TOKENS]).unwrap();
    set_stalled(world, true);
    world.begin(id, Advance::new(FIRST_TOKENS, &tokens[FIRST_TOKENS..], Vec::new()));
}

#[test]
fn a_route_that_slows_down_under_its_prompt_is_left_only_after_the_prefill() {
    let mut world = pair(20, 25);
    let id = placed(&mut world, &prompt(3000), 0);
    set_step(&mut world, OWN, 320);
    set_step(&mut world, PEER, 24);
    assert_eq!(world.outdone, []);
    world.entry.note_computed(id, 0, &prompt(3000));
    world.pass(6 * SECOND);
    assert_eq!(world.outdone, [id]);
}

#[test]
fn time_and_progress_within_a_chunk_count_against_a_move() {
    for (seconds, reported, moves) in [(2, 0, true), (50, 0, false), (2, 2900, false)] {
        let mut world = pair(80, 20);
        world.annexed = vec![OWN];
        world.engine(OWN).paged_rows = 4096;
        set_peer_ready(&mut world, false);
        let id = placed(&mut world, &prompt(3000), 0);
        stall_in_prefill(&mut world, id, &prompt(3000));
        let session = *world.engine(OWN).sessions.keys().next().unwrap();
        world.host(OWN, |host, _| {
            host.note_progress(session, reported);
            Vec::new()
        });
        world.pass(seconds * SECOND);
        set_peer_ready(&mut world, true);
        assert_eq!(world.outdone.contains(&id), moves, "{seconds} s, {reported} reported");
    }
}

#[test]
fn the_progress_of_a_local_session_counts_against_a_move() {
    for (position, moves) in [(100, true), (2900, false)] {
        let mut world = pair(80, 20);
        set_peer_ready(&mut world, false);
        let id = placed(&mut world, &prompt(3000), 0);
        world.entry.note_position(id, position);
        set_peer_ready(&mut world, true);
        assert_eq!(world.outdone.contains(&id), moves, "{position}");
    }
}

#[test]
fn each_move_needs_a_larger_gain_than_the_last() {
    let cases = [(0, 40, true), (1, 40, false), (1, 80, true), (2, 80, false), (MOVES_MAX, 100_000, false)];
    for (earlier_moves, own_ms, moves) in cases {
        let mut world = pair(own_ms, 20);
        set_peer_ready(&mut world, false);
        let id = placed(&mut world, &[1], earlier_moves);
        set_peer_ready(&mut world, true);
        assert_eq!(world.outdone.contains(&id), moves, "{own_ms} ms after {earlier_moves} moves");
    }
}

#[test]
fn a_request_that_may_not_move_again_still_fails_over() {
    let mut world = pair(80, 20);
    let tokens = prompt(301);
    let id = placed(&mut world, &tokens[..300], MOVES_MAX);
    assert_eq!(nodes(&world.advance(id, 0, &tokens[..300]).unwrap().route), [PEER]);
    world.kill(PEER);
    let reply = world.advance(id, 300, &tokens[300..]).unwrap();
    assert_eq!((nodes(&reply.route), reply.answer), (vec![OWN], expected(&tokens)));
}

/// Two copies, each of which advertises a random speed every second.
struct Fluctuating {
    world: World,
    random: u64,
}

impl Fluctuating {
    /// Passes half a minute, unless the request is outdone first. Returns whether it was.
    fn outdoes(&mut self, id: RequestId) -> bool {
        (0..30).any(|_| {
            for node in [OWN, PEER] {
                // Knuth's linear congruential generator, whose low bits are weak.
                self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                set_step(&mut self.world, node, 1 << ((self.random >> 33) % 13));
            }
            self.world.pass(SECOND);
            self.world.outdone.contains(&id)
        })
    }

    /// Runs a prefill that reports no progress, and then a reply. Returns `false` if the request must move instead.
    fn finishes(&mut self, moves: u32, is_local: bool) -> bool {
        let tokens = prompt(1000);
        let id = placed(&mut self.world, &tokens, moves);
        if !is_local {
            stall_in_prefill(&mut self.world, id, &tokens);
        }
        let is_prefilled = !self.outdoes(id);
        if is_prefilled && is_local {
            self.world.entry.note_computed(id, 0, &tokens);
        } else if is_prefilled {
            set_stalled(&mut self.world, false);
            assert_eq!(self.world.wait(id).unwrap().answer, expected(&tokens));
        }
        let is_finished = is_prefilled && !self.outdoes(id);
        self.world.close(id);
        is_finished
    }
}

#[test]
fn a_request_finishes_after_a_few_moves_however_speeds_fluctuate() {
    let first_seed: u64 = std::env::var("COEL_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(0);
    for is_local in [true, false] {
        let moves = (0..25).map(|index| {
            let seed = first_seed.wrapping_add(index);
            let mut mesh = Fluctuating { world: pair(20, 20), random: seed };
            let moves = (0..=MOVES_MAX).find(|&moves| mesh.finishes(moves, is_local));
            moves.unwrap_or_else(|| panic!("seed {seed}: the request keeps moving"))
        });
        assert_eq!(moves.max(), Some(MOVES_MAX), "the speeds must fluctuate enough to reach the limit");
    }
}
