//! Chunks whose rows take several messages.

use super::SECOND;
use super::world::{World, expected, prompt};
use crate::{Advance, Body, RequestId};

/// Two stages with rows of 64 KiB, of which a message holds 64.
fn wide(paged_rows: usize) -> World {
    let mut world = World::new(&[(2, 0..2), (3, 2..4)]);
    world.change(|topology| topology.row_bytes = 64 << 10);
    world.annexed = vec![1, 2, 3];
    world.engine(2).paged_rows = paged_rows;
    world
}

/// The rows of the last stage's runs for a prompt of 3,072 tokens.
fn runs(world: &mut World) -> Vec<usize> {
    let id = world.open();
    assert_eq!(world.advance(id, 0, &prompt(3072)).unwrap().answer, expected(&prompt(3072)));
    world.engine(3).runs.clone()
}

#[test]
fn stages_join_small_messages_into_long_chunks() {
    let mut world = wide(4096);
    assert_eq!(runs(&mut world), [1024; 3]);
    let sizes = world.delivered.iter().map(|(.., message)| match &message.body {
        Body::Forward(chunk) => chunk.rows.len(),
        Body::Rows { values, .. } => values.len(),
        _ => 0,
    });
    assert_eq!(sizes.max(), Some(64));
    assert_eq!(runs(&mut wide(0)), [192; 16], "in memory");
}

#[test]
fn a_stage_that_does_not_join_gets_one_message_per_chunk() {
    let mut world = wide(4096);
    world.annexed = vec![1, 3];
    assert_eq!(runs(&mut world), [64; 48]);
}

#[test]
fn lost_rows_are_sent_again() {
    for lost in [0, 64, 896] {
        let mut world = wide(4096);
        world.loses = Box::new(move |_, _, message| {
            message.attempt == 1 && matches!(message.body, Body::Rows { offset, .. } if offset == lost)
        });
        assert_eq!(runs(&mut world), [1024; 3]);
        assert_eq!(world.entry.stats().retries, 1);
    }
}

/// Stalls the first stage within a chunk of `rows`, once it has `done` of them.
fn stalled_within(rows: u32, done: usize) -> (World, RequestId) {
    let mut world = wide(4096);
    let id = world.open();
    world.advance(id, 0, &prompt(100)).unwrap();
    world.engine(2).is_stalled = true;
    world.begin(id, Advance::new(100, &prompt(rows), Vec::new()));
    let session = *world.engine(2).sessions.keys().next().unwrap();
    world.host(2, |host, _| {
        host.note_progress(session, 100 + done);
        Vec::new()
    });
    (world, id)
}

#[test]
fn the_entry_learns_of_progress_within_a_chunk() {
    for (rows, done, mean) in [(1000, 600, 400), (100, 60, 130)] {
        let (mut world, id) = stalled_within(rows, done);
        world.pass(2 * SECOND);
        assert_eq!(world.entry.position(id), Some(mean));
    }
}

#[test]
fn a_chunk_may_outlast_every_timeout_and_still_ends_at_once_with_its_request() {
    for is_closed in [false, true] {
        let (mut world, id) = stalled_within(1000, 0);
        world.pass(600 * SECOND);
        if is_closed {
            world.close(id);
            assert_eq!(world.sessions(), 0);
        } else {
            world.engine(2).is_stalled = false;
            assert_eq!(world.wait(id).unwrap().answer, expected(&[prompt(100), prompt(1000)].concat()));
        }
        assert_eq!(world.entry.stats().retries, 0);
    }
}
