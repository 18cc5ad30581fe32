//! Messages that are malformed, misdirected or too many.

use std::assert_matches;

use coel_store::NodeId;

use super::world::{ENTRY, World, expected, prompt};
use super::{SECOND, replicated};
use crate::{Advance, Body, CHUNK_ROWS_MAX, Failure, Fault, Forward, Message, Settings, WireError, fuzzing};

#[test]
fn every_message_round_trips_and_no_prefix_of_it_decodes() {
    for message in fuzzing::messages().concat() {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        assert_eq!(Message::decode(&mut bytes.as_slice()), Ok(message));
        assert!((0..bytes.len()).all(|len| Message::decode(&mut &bytes[..len]) == Err(WireError::Truncated)));
    }
    assert!(fuzzing::samples().iter().all(|sample| fuzzing::accepts(sample)));
}

#[test]
fn a_length_over_its_limit_is_refused() {
    let mut message = fuzzing::messages()[0][1].clone();
    let Body::Forward(chunk) = &mut message.body else { panic!("{message:?}") };
    chunk.tokens = vec![0; 4097];
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    let error = Message::decode(&mut bytes.as_slice()).unwrap_err();
    assert_eq!(error.to_string(), "a stage message has 4097 tokens; the limit is 4096");
}

#[test]
fn a_full_chunk_of_four_wide_streams_is_one_message() {
    let mut message = fuzzing::messages()[0][1].clone();
    let Body::Forward(chunk) = &mut message.body else { panic!("{message:?}") };
    (chunk.tokens, chunk.rows) = (vec![0; CHUNK_ROWS_MAX], vec![0.5; CHUNK_ROWS_MAX * 4 * 7168]);
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    assert!(bytes.len() <= crate::MESSAGE_BYTES_MAX && Message::decode(&mut bytes.as_slice()) == Ok(message));
}

#[test]
fn wide_rows_travel_in_shorter_chunks() {
    let longest = |mut world: World, row_bytes: usize| {
        world.change(|topology| topology.row_bytes = row_bytes);
        let id = world.open();
        world.advance(id, 0, &prompt(4000)).unwrap();
        let rows = world.delivered.iter().filter_map(|(_, _, message)| match &message.body {
            Body::Forward(chunk) => Some(chunk.tokens.len()),
            _ => None,
        });
        rows.max().unwrap()
    };
    for (kib, rows) in [(0, CHUNK_ROWS_MAX), (40, 96), (64, 64), (112, 32)] {
        assert_eq!(longest(World::new(&[(2, 0..2), (3, 2..4)]), kib << 10), rows);
    }
    assert_eq!(longest(World::new(&[(2, 0..4)]), 64 << 10), CHUNK_ROWS_MAX);
}

/// A world after a prompt of 10 tokens, and the next decode step on its way from node 2 to node 3.
fn intercepted() -> (World, Message) {
    let mut world = World::new(&[(2, 0..2), (3, 2..4)]);
    let id = world.open();
    world.advance(id, 0, &prompt(10)).unwrap();
    let (taken, step) = std::sync::mpsc::channel();
    world.loses = Box::new(move |_, to, message| to.0 == 3 && taken.send(message.clone()).is_ok());
    world.begin(id, Advance::new(10, &prompt(11)[10..], Vec::new()));
    world.take_computed();
    world.delivered.clear();
    (world, step.try_recv().unwrap())
}

#[test]
fn a_chunk_that_does_not_continue_the_session_is_not_computed() {
    let malformed = |what| Fault::Internal(format!("it was sent a chunk with {what}"));
    let cases: [(fn(&mut Forward), _); 6] = [
        (|chunk| chunk.digest ^= 1, Fault::Lost),
        (|chunk| chunk.position += 1, Fault::Lost),
        (|chunk| chunk.number += 1, Fault::Lost),
        (|chunk| chunk.position = u32::MAX, Fault::TooLong { limit: 4096 }),
        (|chunk| chunk.rows.push(0.0), malformed("rows of the wrong size")),
        (|chunk| chunk.skips[1] = 2, malformed("inconsistent lengths")),
    ];
    for (change, fault) in cases {
        let (mut world, mut step) = intercepted();
        let Body::Forward(chunk) = &mut step.body else { panic!("{step:?}") };
        change(chunk);
        world.host(3, |host, now| host.receive(NodeId(2), step, now));
        assert_eq!(world.network.pop_front().map(|(_, _, message)| message.body), Some(Body::Failed(fault)));
        world.settle();
        assert_eq!(world.take_computed(), []);
    }
}

#[test]
fn a_cancel_beyond_the_window_ends_the_attempt() {
    let (mut world, step) = intercepted();
    world.host(3, |host, now| host.receive(NodeId(2), Message { body: Body::Cancel { next: u32::MAX }, ..step }, now));
    assert_eq!(world.network.pop_front().map(|(_, _, message)| message.body), Some(Body::Failed(Fault::Lost)));
}

#[test]
fn messages_from_the_wrong_sender_are_ignored() {
    let (mut world, step) = intercepted();
    let (id, stranger) = (step.request, NodeId(9));
    let with = |body| Message { body, ..step.clone() };
    for (from, to, message) in [
        (stranger, 3, step.clone()),
        (ENTRY, 3, step.clone()),
        (NodeId(2), 3, with(Body::Close)),
        (stranger, 3, with(Body::Heartbeat { sent: 99 })),
        (stranger, 3, with(Body::Cancel { next: 3 })),
        (NodeId(2), 3, with(Body::Confirm { rows: 10 })),
        (stranger, 1, with(Body::Failed(Fault::Lost))),
        (NodeId(2), 1, with(Body::Done(crate::Done { number: 2, answer: vec![0], tally: Default::default() }))),
    ] {
        world.network.push_back((from, NodeId(to), message));
    }
    world.settle();
    assert_eq!((world.delivered.len(), world.sessions(), world.engine(3).confirmed), (8, 2, None));
    world.network.push_back((NodeId(2), NodeId(3), step));
    assert_eq!((world.wait(id).unwrap().answer, world.entry.stats().retries), (expected(&prompt(11)), 0));
}

#[test]
fn an_open_that_arrives_after_its_close_makes_no_session() {
    let mut world = World::new(&[(2, 0..2), (3, 2..4)]);
    let id = world.open();
    world.advance(id, 0, &prompt(10)).unwrap();
    world.close(id);
    world.network.extend(world.delivered.drain(..).filter(|(_, _, message)| matches!(message.body, Body::Open(_))));
    world.settle();
    assert_eq!(world.sessions(), 0);
}

#[test]
fn a_session_keeps_its_adapter() {
    let mut world = World::new(&[(2, 0..4)]);
    let id = world.open();
    world.advance(id, 0, &prompt(10)).unwrap();
    let mut message = world.delivered[0].2.clone();
    let Body::Open(open) = &mut message.body else { panic!("{message:?}") };
    (open.adapter, message.attempt) = (Some([7; 32]), message.attempt + 1);
    world.host(2, |host, now| host.receive(ENTRY, message, now));
    let refusal = Body::Failed(Fault::Internal("the request changed its adapter".into()));
    assert_eq!(world.network.pop_front().map(|(_, _, message)| message.body), Some(refusal));
}

#[test]
fn a_full_stage_takes_a_request_once_another_has_ended() {
    let mut world = World::with(&[(2, 0..4)], &Settings { sessions_max: 1, ..Settings::default() });
    let (first, second) = (world.open(), world.open());
    world.advance(first, 0, &[1]).unwrap();
    world.begin(second, Advance::new(0, &[2], Vec::new()));
    world.pass(5 * SECOND);
    assert_eq!((world.sessions(), world.entry.waiting()), (1, 1));
    world.close(first);
    assert_eq!(world.wait(second).unwrap().answer, expected(&[2]));
}

#[test]
fn a_busy_replica_declines_to_be_a_standby() {
    let mut world = replicated();
    let (long, other) = (world.open(), world.open());
    world.advance(long, 0, &prompt(500)).unwrap();
    world.advance(other, 0, &[1]).unwrap();
    // As with another entry's request, the stages hold a session that this entry does not know of.
    world.loses = Box::new(move |_, _, message| message.request == other);
    world.close(other);
    world.take_computed();
    world.pass(5 * SECOND);
    assert_eq!(world.take_computed(), []);
    assert!(world.delivered.iter().any(|(_, _, message)| message.body == Body::Failed(Fault::Busy)));
}

#[test]
fn an_invalid_advance_fails_at_once() {
    let mut world = replicated();
    let id = world.open();
    assert_matches!(world.advance(id, 1, &[1]), Err(Failure::Internal(_)));
    assert_matches!(world.advance(id, 0, &[]), Err(Failure::Internal(_)));
    assert_eq!(world.advance(id, 0, &[1; 4097]), Err(Failure::TooLong { limit: 4096 }));
    world.change(|topology| topology.model = Some(1));
    assert_eq!(world.advance(id, 0, &[1]), Err(Failure::ModelChanged));
}
