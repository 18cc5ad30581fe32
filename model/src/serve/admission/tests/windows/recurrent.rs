//! Snapshot retention for recurrent layers. [`World`] checks that every chunk reads the state of its own prefix.

use super::*;
use crate::serve::requests::Resume;

/// A world with twelve state slots, as in a node's smallest pool.
fn world() -> World {
    World::new(8000, &[]).with_state(true)
}

impl World {
    /// Runs one chat turn in a new session, which decodes `reply` and closes. Returns the number of prompt rows
    /// computed.
    fn chat(&mut self, prompt: &[u32], reply: &[u32]) -> usize {
        let session = self.requests + 1;
        let rows = self.run(session, 0, prompt);
        for (position, token) in (prompt.len()..).zip(reply) {
            assert_eq!(self.run(session, position, &[*token]), 1);
        }
        self.close(SessionId(session));
        rows
    }
}

#[test]
fn a_failed_batch_leaves_the_state_as_it_was() {
    let (mut world, all, session) = (world(), tokens(12, 1), SessionId(1));
    world.run(1, 0, &all[..10]);
    world.ask(session, 10, &all[10..]);
    world.admit();
    for _ in 0..2 {
        world.begin(session, CHUNK_ROWS);
        world.in_batch.clear();
        world.admission.left_batch(session);
    }
    world.cancel(session);
    assert_eq!(world.run(1, 10, &[7]), 1);
}

#[test]
fn a_rollback_resumes_from_the_latest_surviving_state() {
    let (mut world, all) = (world(), tokens(700, 1));
    world.run(1, 0, &all[..601]);
    world.run(1, 601, &all[601..602]);
    assert_eq!(world.run(1, 601, &[7]), 1, "the last step is redone without recomputation");
    assert_eq!(world.run(1, 601, &[8, 9]), 2);
    assert_eq!(world.run(1, 602, &[7]), 2, "a rollback into the last batch recomputes from its start");
    assert_eq!(world.run(1, 590, &[7]), 591 - 584, "resumes from the snapshot before the end of the prompt");
    assert_eq!(world.run(1, 300, &[7]), 301 - 256);
    assert_eq!(world.run(1, 100, &[7]), 101);
}

#[test]
fn a_repeated_step_recomputes_at_most_its_page() {
    let (mut world, all) = (world(), tokens(400, 1));
    world.run(1, 0, &all[..300]);
    for position in 300..400 {
        world.run(1, position, &[7]);
        assert!(world.run(1, position, &all[position..=position]) <= PAGE, "position {position}");
    }
}

#[test]
fn later_turns_continue_from_snapshots_while_chats_alternate() {
    for keeps_replies in [true, false] {
        let mut world = world();
        let mut chats = [1, 2].map(|salt| tokens(1500, salt));
        for turn in 0..6 {
            for chat in &mut chats {
                let reply = tokens(if turn == 2 { 300 } else { 20 }, 10 + turn);
                let rows = world.chat(chat, &reply);
                assert!(turn == 0 || rows < 100 + 80, "turn {turn} took {rows} rows");
                match keeps_replies {
                    true => chat.extend(reply),
                    // The template also drops the tokens that open the reasoning.
                    false => chat.truncate(chat.len() - 3),
                }
                chat.extend(tokens(100, 20 + turn));
            }
        }
    }
}

#[test]
fn a_shared_system_prompt_outlasts_a_long_chat() {
    let (mut world, system) = (world(), tokens(1000, 1));
    let question = |salt| [&system[..], &tokens(200, salt)].concat();
    assert_eq!(world.chat(&question(2), &tokens(50, 9)), 1200);
    assert_eq!(world.chat(&question(3), &tokens(50, 9)), 1200 - 768, "resumes from a periodic snapshot");
    let mut chat = question(4);
    assert_eq!(world.chat(&chat, &[]), 200, "resumes where the second prompt diverged from the first");
    for turn in 0..20 {
        chat.extend(tokens(100, 20 + turn));
        world.chat(&chat, &tokens(8, 9));
    }
    assert_eq!(world.chat(&question(5), &[]), 200);
}

#[test]
fn a_long_question_and_reply_leave_most_of_a_system_prompt_cached() {
    let (mut world, system) = (World::new(4800, &[]).with_state(true), tokens(1400, 1));
    world.chat(&[&system[..], &tokens(2400, 2)].concat(), &tokens(800, 3));
    let rows = world.chat(&[&system[..], &[7]].concat(), &[]);
    assert!(rows < 700, "{rows} rows");
}

#[test]
fn a_session_waits_for_slots_and_an_idle_one_yields_them() {
    let mut world = world();
    (1..=4).for_each(|session| _ = world.run(session, 0, &tokens(10, session as u32)));
    world.ask(SessionId(5), 0, &tokens(10, 5));
    world.admit();
    assert_eq!((world.admission.waiting(), world.admission.idle_blocker(false)), (1, Some(SessionId(4))));
    world.close(SessionId(1));
    world.admit();
    assert_eq!(world.ready().collect::<Vec<_>>(), [SessionId(5)]);
}

/// A resumed session holds its snapshot's slot even before it is admitted. Running sessions must still get a slot for
/// every batch.
#[test]
fn waiting_stage_sessions_hold_only_the_slots_of_snapshots() {
    let mut world = world();
    let prompts: Vec<_> = (1..=6).map(|salt| tokens(64, salt)).collect();
    prompts.iter().for_each(|prompt| _ = world.chat(&prompt[..60], &[]));
    let resumed = (100..).zip(prompts.iter().rev().chain(&prompts[5..])).map(|(session, prompt)| {
        let resume = Resume {
            session: SessionId(session),
            capacity: 100,
            terms: Terms::LOCAL,
            tokens: prompt.clone(),
            images: Default::default(),
        };
        world.admission.resume(&resume, 0).tokens
    });
    assert_eq!(resumed.collect::<Vec<_>>(), [60, 60, 60, 60, 0, 0, 60]);
    for position in 0..20 {
        (200..204).for_each(|session| _ = world.run(session, position, &[session as u32]));
    }
    assert_eq!(world.admission.pages.slots_used(), 12);
}
