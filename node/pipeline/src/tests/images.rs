//! Requests with images: their spans reach every stage, and decide where chunks may end.

use std::sync::Arc;

use super::world::{ENTRY, World, expected, nodes, prompt};
use super::{SECOND, replicated};
use crate::images::{Images, Span};
use crate::settings::LONG_CHUNK_ROWS_MAX;
use crate::{Body, Fault, Message, RequestId, WireError, fuzzing};

fn images(key: u8, runs: &[(usize, usize)]) -> Arc<Images> {
    let span = |&(start, tokens): &(usize, usize)| Span { start, grid: [1, tokens], key: [key; 32], first_row: 0 };
    Arc::new(Images { spans: runs.iter().map(span).collect(), bidirectional: true, ..Images::default() })
}

fn open(world: &mut World, images: &Arc<Images>) -> RequestId {
    let id = world.open();
    world.entry.set_images(id, images.clone());
    id
}

#[test]
fn no_chunk_of_a_prompt_a_priming_or_a_replay_ends_inside_a_bidirectional_image() {
    let runs = [(10, 280), (292, 70), (400, 195)];
    for victim in [2, 3] {
        let (mut world, tokens, images) = (replicated(), prompt(601), images(1, &runs));
        let id = open(&mut world, &images);
        assert_eq!(world.advance(id, 0, &tokens[..600]).unwrap().answer, expected(&tokens[..600]));
        world.pass(SECOND);
        assert!(world.entry.stats().positions_primed > 0);
        world.kill(victim);
        let reply = world.advance(id, 600, &tokens[600..]).unwrap();
        assert_eq!((reply.answer, reply.failovers), (expected(&tokens), 1));
        for (_, _, message) in &world.delivered {
            match &message.body {
                Body::Open(open) => assert_eq!(open.images, images),
                Body::Forward(chunk) => {
                    let end = chunk.position as usize + chunk.tokens.len();
                    assert!(runs.iter().all(|&(start, len)| end <= start || start + len <= end), "{end}");
                }
                _ => {}
            }
        }
    }
}

#[test]
fn only_the_same_image_draws_a_request_to_the_stage_that_computed_it() {
    let mut world = World::new(&[(2, 0..4), (3, 0..4)]);
    let route = |world: &mut World, key| {
        let id = open(world, &images(key, &[(4, 100)]));
        let reply = world.advance(id, 0, &prompt(200)).unwrap();
        world.close(id);
        nodes(&reply.route)
    };
    world.change(|topology| topology.stages[0].is_usable = false);
    assert_eq!(route(&mut world, 1), [3]);
    world.change(|topology| {
        topology.stages[0].is_usable = true;
        topology.stages[1].step += SECOND / 10_000;
    });
    assert_eq!([route(&mut world, 1), route(&mut world, 2)], [[3], [2]]);
}

#[test]
fn empty_overlapping_and_oversized_spans_are_refused() {
    let cases: [&[(usize, usize)]; 5] =
        [&[(4, 0)], &[(4, 9), (12, 9)], &[(40, 9), (4, 9)], &[(4, LONG_CHUNK_ROWS_MAX + 1)], &[(u32::MAX as usize, 9)]];
    for runs in cases {
        let (mut message, mut bytes) = (fuzzing::messages()[0][0].clone(), Vec::new());
        let Body::Open(open) = &mut message.body else { panic!("{message:?}") };
        open.images = images(1, runs);
        message.encode(&mut bytes);
        assert_eq!(Message::decode(&mut bytes.as_slice()), Err(WireError::Invalid("image span")), "{runs:?}");
    }
}

#[test]
fn a_session_does_not_continue_with_another_image() {
    let mut world = World::new(&[(2, 0..4)]);
    let id = open(&mut world, &images(1, &[(4, 9)]));
    world.advance(id, 0, &prompt(40)).unwrap();
    let mut again = world.delivered[0].2.clone();
    let Body::Open(open) = &mut again.body else { panic!("{again:?}") };
    (open.images, again.attempt) = (images(2, &[(4, 9)]), 2);
    world.host(2, |host, now| host.receive(ENTRY, again, now));
    let refusal = Body::Failed(Fault::Internal("the request changed its images".into()));
    assert_eq!(world.network.pop_front().map(|(_, _, message)| message.body), Some(refusal));
}
