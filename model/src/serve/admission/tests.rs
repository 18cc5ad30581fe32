//! Admission with an oversubscribed pool. A hash of the token prefix stands for each position's keys and values.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash, Hasher},
};

use proptest::{collection::vec, prelude::*};

use super::*;

mod traces;
mod windows;

const PAGE: usize = 4;

/// An [`Admission`] with simulated page memory and sequential request ids.
struct Sim {
    admission: Admission,
    memory: Vec<[u64; PAGE]>,
    arrangement: u64,
    next: u64,
    /// Rows that each started request still has to compute.
    started: BTreeMap<RequestId, (SessionId, usize)>,
    computed: usize,
}

fn hash(tokens: &[u32]) -> u64 {
    let mut hasher = DefaultHasher::new();
    tokens.hash(&mut hasher);
    hasher.finish()
}

impl Sim {
    fn new(pages: usize) -> Self {
        let (memory, started) = (vec![[0; PAGE]; pages], BTreeMap::new());
        Self { admission: Admission::new(pages * PAGE, PAGE), memory, arrangement: 0, next: 0, started, computed: 0 }
    }

    fn ask(&mut self, session: u64, capacity: usize, past: usize, tokens: &[u32]) -> RequestId {
        self.next += 1;
        let (id, tokens) = (RequestId(self.next), tokens.to_vec());
        self.admission.ask(Request { id, session: SessionId(session), capacity, past, tokens, every_row: false });
        id
    }

    /// Runs admission, and returns the started sessions with their row counts.
    fn admit(&mut self) -> Vec<(u64, usize)> {
        let changes = self.admission.admit(|| self.arrangement);
        for id in changes.stop {
            assert!(self.started.remove(&id).is_some(), "stopped a request that was not started");
        }
        let start = changes.start.into_iter().map(|start| {
            self.started.insert(start.request, (start.session, start.rows));
            (start.session.0, start.rows)
        });
        start.collect()
    }

    /// Starts a chunk: checks the session's stored prefix, and writes the new rows.
    fn begin(&mut self, session: u64, rows: usize, tokens: &[u32]) -> bool {
        let taken = self.admission.take_rows(SessionId(session), rows);
        assert_eq!(taken.tokens, tokens[taken.past..taken.past + rows]);
        for position in 0..taken.past {
            let stored = self.memory[taken.pages[position / PAGE] as usize][position % PAGE];
            assert_eq!(stored, hash(&tokens[..=position]), "position {position} of session {session}");
        }
        for position in taken.past..taken.past + rows {
            self.memory[taken.pages[position / PAGE] as usize][position % PAGE] = hash(&tokens[..=position]);
        }
        taken.last
    }

    fn end(&mut self, session: u64, rows: usize) {
        self.computed += rows;
        self.admission.computed(SessionId(session), rows, Some((self.arrangement, Origin::default())));
    }

    /// Computes a session's whole request.
    fn run(&mut self, session: u64, tokens: &[u32]) {
        let id = *self.started.iter().find(|(_, (of, _))| of.0 == session).expect("the request has started").0;
        let (_, rows) = self.started.remove(&id).unwrap();
        assert!(self.begin(session, rows, tokens));
        self.end(session, rows);
    }
}

fn tokens(count: usize, salt: u32) -> Vec<u32> {
    (0..count as u32).map(|index| index * 3 + salt).collect()
}

#[test]
fn a_session_takes_pages_as_it_grows() {
    let mut sim = Sim::new(100);
    sim.ask(1, 400, 0, &tokens(10, 1));
    sim.ask(2, 400, 0, &tokens(10, 2));
    assert_eq!(sim.admit(), [(1, 10), (2, 10)]);
    assert_eq!(sim.admission.pages().used(), 2 * (10 + HEADROOM_TOKENS).div_ceil(PAGE));
    sim.run(1, &tokens(10, 1));
    sim.ask(1, 400, 10, &tokens(101, 1)[10..]);
    assert_eq!(sim.admit(), [(1, 91)]);
    assert_eq!(sim.admission.pages().used(), 26 + (10 + HEADROOM_TOKENS).div_ceil(PAGE));
}

#[test]
fn a_session_reuses_its_cached_prefix_but_computes_the_last_row() {
    let mut sim = Sim::new(40);
    let prompt = tokens(16, 1);
    sim.ask(1, 40, 0, &prompt);
    sim.admit();
    sim.run(1, &prompt);
    sim.ask(2, 40, 0, &prompt);
    assert_eq!(sim.admit(), [(2, 4)], "the last page is recomputed for its logits");
    sim.run(2, &prompt);
    sim.admission.close(SessionId(1));
    sim.admission.close(SessionId(2));
    assert_eq!((sim.admission.pages().used(), sim.admission.pages().unused()), (0, 4));
    sim.arrangement = 1;
    sim.ask(3, 40, 0, &prompt);
    assert_eq!(sim.admit(), [(3, 16)], "pages cached under another expert arrangement are not reused");
    // `every_row` bypasses the prefix cache.
    let request = Request {
        id: RequestId(99),
        session: SessionId(4),
        capacity: 40,
        past: 0,
        tokens: prompt.clone(),
        every_row: true,
    };
    sim.admission.ask(request);
    assert_eq!(sim.admit(), [(4, 16)]);
}

#[test]
fn a_session_waits_for_a_shared_prefix_in_prefill() {
    let mut sim = Sim::new(200);
    let prompt = tokens(40, 1);
    let other = [&prompt[..8], &tokens(30, 2)].concat();
    for (session, tokens) in [(1, &prompt), (2, &prompt), (3, &other)] {
        sim.ask(session, 50, 0, tokens);
    }
    assert_eq!(sim.admit(), [(1, 40), (3, 38)], "the third has little in common with the first");
    sim.begin(1, 24, &prompt);
    assert_eq!(sim.admit(), []);
    sim.end(1, 24);
    assert_eq!(sim.admit(), [], "most of the remaining prefix is still being computed");
    // The waiting session computes the rest itself once the first session closes.
    sim.admission.close(SessionId(1));
    assert_eq!(sim.admit(), [(2, 16)]);
    sim.run(2, &prompt);
    sim.run(3, &other);
}

#[test]
fn rows_after_an_arrangement_change_are_not_cached() {
    let mut sim = Sim::new(40);
    let prompt = tokens(20, 1);
    sim.ask(1, 40, 0, &prompt);
    sim.admit();
    for (rows, by) in [(6, Some(0)), (6, Some(1)), (8, Some(1))] {
        sim.begin(1, rows, &prompt);
        sim.admission.computed(SessionId(1), rows, by.map(|by| (by, Origin::default())));
    }
    for (arrangement, rows) in [(0, 16), (1, 20)] {
        sim.arrangement = arrangement;
        sim.ask(2, 40, 0, &prompt);
        assert_eq!(sim.admit(), [(2, rows)]);
        sim.started.clear();
        sim.admission.close(SessionId(2));
    }
}

#[test]
fn a_cancelled_advance_is_overwritten_except_for_cached_pages() {
    let mut sim = Sim::new(40);
    let (given_up, kept) = (tokens(14, 1), [&tokens(6, 1)[..], &[77, 78, 79]].concat());
    let id = sim.ask(1, 40, 0, &given_up);
    sim.admit();
    sim.begin(1, 10, &given_up);
    sim.admission.cancel(SessionId(1), id);
    sim.started.clear();
    sim.ask(1, 40, 0, &kept);
    assert_eq!(sim.admit(), [], "a batch still writes its pages");
    sim.end(1, 10);
    // Two pages are cached by now, and the new tokens match the first.
    assert_eq!(sim.admit(), [(1, 5)]);
    sim.run(1, &kept);
    sim.ask(2, 40, 0, &given_up);
    assert_eq!(sim.admit(), [(2, 6)]);
    sim.run(2, &given_up);
}

#[test]
fn the_youngest_session_is_preempted_and_resumes() {
    let mut sim = Sim::new(51);
    let each: Vec<_> = (1..=3).map(|salt| tokens(100, salt)).collect();
    for (session, tokens) in (1..).zip(&each) {
        sim.ask(session, 100, 0, &tokens[..4]);
    }
    assert_eq!(sim.admit().len(), 3, "each session needs 17 pages");
    (1..=3).for_each(|session| sim.run(session, &each[session as usize - 1][..4]));
    // The first session grows and preempts the third, even though the third has already started.
    sim.ask(3, 100, 4, &each[2][4..5]);
    assert_eq!(sim.admit(), [(3, 1)]);
    sim.ask(1, 100, 4, &each[0][4..80]);
    assert_eq!(sim.admit(), [(1, 76)]);
    assert_eq!((sim.admission.waiting(), sim.admission.preempted(), sim.started.len()), (1, 1, 1));
    sim.run(1, &each[0][..80]);
    assert_eq!(sim.admit(), []);
    sim.admission.close(SessionId(1));
    assert_eq!(sim.admit(), [(3, 1)], "its first page is still cached");
    sim.run(3, &each[2][..5]);
}

#[test]
fn short_requests_overtake_a_long_one_up_to_the_limit() {
    let mut sim = Sim::new(30);
    let long = tokens(100, 1);
    sim.ask(1, 110, 0, &long);
    sim.admit();
    sim.run(1, &long);
    sim.ask(2, 110, 0, &tokens(100, 2));
    sim.ask(3, 110, 0, &[1]);
    assert_eq!(sim.admit(), [], "session 2 does not fit, and session 3 may outgrow the free pages");
    for session in 4..4 + PASSES_MAX as u64 {
        sim.ask(session, 8, 0, &[9, 9]);
        assert_eq!(sim.admit(), [(session, 2)]);
        sim.run(session, &[9, 9]);
        sim.admission.close(SessionId(session));
    }
    sim.ask(1000, 8, 0, &[9, 9]);
    assert_eq!(sim.admit(), []);
    sim.admission.close(SessionId(1));
    assert_eq!(sim.admit(), [(2, 100)]);
    sim.admission.close(SessionId(2));
    assert_eq!(sim.admit(), [(3, 1), (1000, 2)]);
}

#[test]
fn sessions_recompute_their_prefix_after_a_reset() {
    let mut sim = Sim::new(30);
    let all = tokens(12, 1);
    sim.ask(1, 20, 0, &all[..10]);
    sim.admit();
    sim.run(1, &all[..10]);
    sim.admission.reset();
    sim.memory.fill([0; PAGE]);
    sim.ask(1, 20, 10, &all[10..11]);
    assert_eq!(sim.admit(), [(1, 11)]);
    sim.run(1, &all[..11]);
}

proptest! {
    /// Sessions with and without shared prefixes oversubscribe the pool, with random chunk sizes and early closes. Each
    /// must read its own prefix and finish.
    #[test]
    fn every_session_finishes_and_reads_its_own_prefix(
        sessions in vec((0usize..60, 1usize..40, 0u32..3, prop::bool::weighted(0.2)), 1..12),
        picks in vec((any::<prop::sample::Index>(), 1usize..30, 0u64..3), 50..51),
    ) {
        let longest = sessions.iter().map(|(prompt, more, ..)| prompt + more + 1).max().unwrap();
        let mut sim = Sim::new(longest.div_ceil(PAGE) + 3);
        let all: Vec<Vec<u32>> = sessions.iter().map(|(prompt, more, salt, _)| tokens(prompt + more + 1, *salt)).collect();
        let mut left: BTreeMap<u64, usize> = BTreeMap::new();
        for (session, (prompt, ..)) in (0u64..).zip(&sessions) {
            sim.ask(session, all[session as usize].len(), 0, &all[session as usize][..prompt + 1]);
            left.insert(session, prompt + 1);
        }
        let total: usize = all.iter().map(Vec::len).sum();
        let mut picks = picks.iter().cycle();
        for _ in 0..40 * total + 100 {
            sim.admit();
            if left.is_empty() {
                break;
            }
            prop_assert!(!sim.started.is_empty(), "deadlock: none of {:?} has started", left);
            // Put up to two sessions in one batch.
            let mut batch = BTreeSet::new();
            for (pick, rows, arrangement) in picks.by_ref().take(2) {
                let (id, (session, wanted)) = pick.get(&sim.started.iter().collect::<Vec<_>>()).to_owned();
                if batch.insert((session.0, *id, (*wanted).min(*rows))) && batch.iter().filter(|one| one.0 == session.0).count() > 1 {
                    batch.remove(&(session.0, *id, (*wanted).min(*rows)));
                }
                sim.arrangement = *arrangement / 2;
            }
            for (session, _, rows) in &batch {
                sim.begin(*session, *rows, &all[*session as usize]);
            }
            // Admission also runs while the batch is in flight.
            sim.admit();
            for (session, id, rows) in batch {
                sim.end(session, rows);
                let open = sim.started.get_mut(&id).expect("a request in a batch is never stopped");
                open.1 -= rows;
                if open.1 > 0 {
                    continue;
                }
                sim.started.remove(&id);
                let (used, tokens) = (left[&session], &all[session as usize]);
                if used == tokens.len() || sessions[session as usize].3 {
                    left.remove(&session);
                    sim.admission.close(SessionId(session));
                } else {
                    sim.ask(session, tokens.len(), used, &tokens[used..=used]);
                    left.insert(session, used + 1);
                }
            }
        }
        prop_assert!(left.is_empty(), "{:?} did not finish", left);
        prop_assert_eq!((sim.admission.pages().used(), sim.admission.waiting()), (0, 0));
    }
}
