//! Windows of drafts in flight.

use super::world::{World, expected, prompt};
use super::{SECOND, replicated};
use crate::{Advance, Body, Failure, Fault, RequestId};

/// After a prompt of `len` tokens, three windows of 4 rows wait at node `stalled`. Only their first token is verified.
fn speculating(mut world: World, len: usize, stalled: u64) -> (World, RequestId) {
    let (id, tokens) = (world.open(), prompt(len as u32 + 12));
    world.advance(id, 0, &tokens[..len]).unwrap();
    world.engine(stalled).is_stalled = true;
    for position in [len, len + 4, len + 8] {
        let advance = Advance::new(position, &tokens[position..position + 4], Vec::new());
        world.begin(id, Advance { rows_wanted: 4, verified: Some(len + 1), ..advance });
    }
    world.engine(stalled).is_stalled = false;
    (world, id)
}

#[test]
fn windows_overlap_and_are_answered_in_order() {
    let (mut world, id) = speculating(World::new(&[(2, 0..3), (3, 3..4)]), 10, 3);
    assert_eq!(world.take_computed(), [(2, 22), (3, 10)]);
    for end in [14, 18, 22] {
        let reply = world.wait(id).unwrap();
        assert_eq!(reply.answer, expected(&prompt(end)));
        assert_eq!([reply.tally.profile.compute, reply.tally.profile.slowest].map(|time| time.as_millis()), [16, 12]);
    }
    world.at_entry(|entry, now| entry.confirm(id, 20, now));
    world.close(id);
    assert_eq!([2, 3].map(|node| world.engine(node).confirmed), [Some(20); 2]);
}

#[test]
fn a_rollback_cancels_stale_windows_without_a_round_trip() {
    for stalled in [2, 3] {
        let (mut world, id) = speculating(replicated(), 10, stalled);
        world.take_computed();
        world.delivered.clear();
        assert_eq!(world.advance(id, 10, &prompt(11)[10..]).unwrap().answer, expected(&prompt(11)));
        assert_eq!(world.take_computed(), [(2, 1), (3, 1)]);
        assert_eq!(world.delivered.iter().filter(|(_, _, message)| message.is_for_entry()).count(), 1);
        world.pass(20 * SECOND);
        assert_eq!(world.entry.stats().retries, 0, "cancelled chunks are not reported as lost");
    }
}

#[test]
fn a_rollback_survives_any_lost_message() {
    for (stalled, lost) in [2, 3].into_iter().flat_map(|stalled| (0..5).map(move |lost| (stalled, lost))) {
        let ((mut world, id), mut numbers) = (speculating(replicated(), 10, stalled), 0..);
        world.loses = Box::new(move |_, _, _| numbers.next() == Some(lost));
        assert_eq!(world.advance(id, 10, &prompt(11)[10..]).unwrap().answer, expected(&prompt(11)), "message {lost}");
    }
}

#[test]
fn failover_sends_every_window_again_and_opens_without_drafts() {
    let (mut world, id) = speculating(replicated(), 100, 3);
    world.take_computed();
    world.kill(3);
    for end in [104, 108, 112] {
        let reply = world.wait(id).unwrap();
        assert_eq!((reply.answer, reply.failovers), (expected(&prompt(end)), 1));
    }
    assert_eq!(world.take_computed(), [(2, 12), (5, 112)]);
    assert!(!world.delivered.iter().any(|(_, _, it)| matches!(&it.body, Body::Open(open) if open.tokens.len() > 100)));
    assert_eq!(world.engine(5).cache.iter().map(Vec::len).max(), Some(101));
}

#[test]
fn standbys_get_no_drafts() {
    let (mut world, _) = speculating(replicated(), 315, 3);
    world.pass(20 * SECOND);
    assert_eq!(world.take_computed(), [(2, 327), (3, 327), (4, 288), (5, 288)]);
}

#[test]
fn a_request_continues_without_the_drafts_that_a_stage_refuses() {
    for fault in [Fault::RefusesDrafts, Fault::TooLong { limit: 12 }, Fault::ExpertsAway("b is away".into())] {
        let (mut world, id) = speculating(World::new(&[(2, 0..2), (3, 2..4)]), 10, 3);
        world.engine(3).fault = Some(fault);
        (0..3).for_each(|_| assert_eq!(world.wait(id), Err(Failure::DraftsRefused)));
        world.engine(3).fault = None;
        assert_eq!(world.advance(id, 10, &prompt(11)[10..]).unwrap().answer, expected(&prompt(11)));
    }
}
