//! Admission with sliding windows and recurrent layers. Each pool has simulated memory, in which a hash of the token
//! prefix replaces keys, values and state.

use coel_common::CHUNK_ROWS;
use rand::{RngExt, SeedableRng, seq::IteratorRandom};
use rand_chacha::ChaCha8Rng;

use super::*;

mod recurrent;

/// The caller's view of a session.
#[derive(Default)]
struct Client {
    /// The `used` tokens, then those of the open request.
    tokens: Vec<u32>,
    used: usize,
    request: Option<RequestId>,
}

struct World {
    admission: Admission,
    /// The window size of each pool, starting with full attention.
    windows: Vec<usize>,
    /// Keyed by pool, page and position on the page.
    memory: BTreeMap<(usize, u32, usize), u64>,
    /// Keyed by slot.
    states: BTreeMap<u32, u64>,
    capacity: usize,
    /// `Request::every_row` for subsequent requests.
    every_row: bool,
    clients: BTreeMap<SessionId, Client>,
    /// Requests that may compute, with the rows that they have left.
    started: BTreeMap<SessionId, usize>,
    in_batch: BTreeMap<SessionId, (RequestId, usize)>,
    requests: u64,
    rows_computed: usize,
    stalls: usize,
}

impl World {
    fn new(capacity: usize, windows: &[usize]) -> Self {
        let paged: Vec<_> = windows.iter().map(|tokens| Window::new(*tokens, PAGE)).collect();
        let (memory, clients, started, in_batch, requests, rows_computed, stalls) = Default::default();
        let (admission, windows) = (Admission::with_windows(capacity, PAGE, &paged), [&[usize::MAX], windows].concat());
        Self {
            admission,
            windows,
            memory,
            states: BTreeMap::new(),
            capacity,
            every_row: false,
            clients,
            started,
            in_batch,
            requests,
            rows_computed,
            stalls,
        }
    }

    fn with_state(self, has_state: bool) -> Self {
        Self { admission: self.admission.with_state(has_state), ..self }
    }

    fn ask(&mut self, session: SessionId, past: usize, tokens: &[u32]) {
        self.requests += 1;
        let (id, capacity) = (RequestId(self.requests), self.capacity);
        let client = self.clients.entry(session).or_default();
        client.tokens.splice(past.., tokens.iter().copied());
        (client.used, client.request) = (past, Some(id));
        self.admission.ask(Request { id, session, capacity, past, tokens: tokens.to_vec(), every_row: self.every_row });
    }

    fn cancel(&mut self, session: SessionId) {
        if let Some(id) = self.clients.get_mut(&session).and_then(|client| client.request.take()) {
            self.admission.cancel(session, id);
            self.started.remove(&session);
        }
    }

    fn close(&mut self, session: SessionId) {
        self.cancel(session);
        self.clients.remove(&session);
        self.admission.close(session);
    }

    fn stop(&mut self, requests: Vec<RequestId>) {
        self.started.retain(|session, _| self.clients[session].request.is_none_or(|id| !requests.contains(&id)));
    }

    fn resize(&mut self, pages: usize) {
        let (stopped, carried) = self.admission.resize_pool(pages);
        self.stop(stopped);
        let moved = |pool: usize, page: &u32| Some(carried[pool].1.binary_search(page).ok()? as u32);
        let rows = self.memory.iter();
        self.memory =
            rows.filter_map(|((pool, page, at), row)| Some(((*pool, moved(*pool, page)?, *at), *row))).collect();
        let states = self.states.iter();
        self.states = states.filter_map(|(slot, state)| Some((moved(self.windows.len(), slot)?, *state))).collect();
    }

    fn admit(&mut self) {
        while self.admission.has_changed() {
            let changes = self.admission.admit(|| 0);
            self.stop(changes.stop);
            for start in changes.start {
                assert_eq!(self.started.insert(start.session, start.rows), None);
            }
        }
    }

    fn ready(&self) -> impl Iterator<Item = SessionId> {
        self.started.keys().copied().filter(|session| !self.in_batch.contains_key(session))
    }

    /// Starts a chunk: checks the positions that it attends to in every pool, and writes its rows.
    fn begin(&mut self, session: SessionId, most: usize) {
        let (client, count) =
            (&self.clients[&session], self.admission.chunk_rows(session, self.started[&session].min(most)));
        let rows = self.admission.take_rows(session, count);
        let (past, end) = (rows.past, rows.past + count);
        assert_eq!(rows.tokens, client.tokens[past..end]);
        let states = client.tokens[..end].iter().scan(0u64, |state, token| {
            *state = (*state ^ u64::from(*token + 1)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23);
            Some(*state)
        });
        let states: Vec<u64> = states.collect();
        let tables = [vec![rows.pages], self.admission.window_pages(session)].concat();
        for (pool, (table, window)) in tables.iter().zip(&self.windows).enumerate() {
            let place = |position: usize| (pool, table[position / PAGE], position % PAGE);
            self.memory.extend((past..end).map(|position| (place(position), states[position])));
            for (position, state) in states.iter().enumerate().skip((past + 1).saturating_sub(*window)) {
                assert_eq!(self.memory.get(&place(position)), Some(state), "pool {pool}, position {position}");
            }
        }
        if let Some(&[read, write]) = tables.get(self.windows.len()).map(Vec::as_slice) {
            // Written before the read, as a speculative pass would do.
            self.states.insert(write, states[end - 1]);
            assert!(past == 0 || self.states.get(&read) == Some(&states[past - 1]), "the state at position {past}");
        }
        self.in_batch.insert(session, (client.request.expect("the request has started"), count));
    }

    fn end(&mut self, session: SessionId, by: Option<u64>) {
        let (id, rows) = self.in_batch.remove(&session).expect("the session is in a batch");
        self.rows_computed += rows;
        self.admission.computed(session, rows, by.map(|by| (by, Origin::default())));
        let Some(client) = self.clients.get_mut(&session).filter(|client| client.request == Some(id)) else { return };
        match self.started.remove(&session).expect("a request in a batch is never stopped") - rows {
            0 => (client.used, client.request) = (client.tokens.len(), None),
            _ if self.admission.waits(session) => self.stalls += 1,
            left => _ = self.started.insert(session, left),
        }
    }

    /// Runs a request to its end, and returns how many rows that took.
    fn run(&mut self, session: u64, past: usize, tokens: &[u32]) -> usize {
        let (session, before) = (SessionId(session), self.rows_computed);
        self.ask(session, past, tokens);
        while self.clients[&session].request.is_some() {
            self.admit();
            self.begin(session, CHUNK_ROWS);
            self.end(session, Some(0));
        }
        self.rows_computed - before
    }

    fn held(&self) -> Vec<usize> {
        self.admission.pages.window_pages_used()
    }
}

#[test]
fn a_long_session_holds_only_its_windows() {
    let (mut world, all) = (World::new(2000, &[9, 100]), tokens(2000, 1));
    assert_eq!(world.run(1, 0, &all[..1900]), 1900);
    for position in 1900..2000 {
        assert_eq!(world.run(1, position, &all[position..=position]), 1);
    }
    assert_eq!((world.admission.pages().used(), world.held()), (500, vec![2 + 1, 25 + 1]));
    assert_eq!(world.admission.preempted(), 0);
}

#[test]
fn a_prefix_is_a_hit_only_where_its_window_is_cached() {
    let (mut world, all) = (World::new(2000, &[9]), tokens(1500, 1));
    world.run(1, 0, &all);
    world.close(SessionId(1));
    assert_eq!(world.run(2, 0, &all[..1402]), 2);
    world.close(SessionId(2));
    assert_eq!(
        world.run(3, 0, &all[..402]),
        402 - 256,
        "the full pool still has these pages, but the window pool kept only a resume point"
    );
}

#[test]
fn a_full_cache_keeps_its_latest_chat_in_a_smaller_pool() {
    for (windows, has_state) in [(&[][..], false), (&[9, 100], false), (&[], true), (&[41], true)] {
        let mut world = World::new(8000, windows).with_state(has_state);
        for chat in 1..40 {
            world.run(chat.into(), 0, &[chat; 240]);
            world.close(SessionId(chat.into()));
        }
        for (session, pages) in [(40, 600), (41, 70), (42, 2000)] {
            world.resize(pages);
            assert_eq!(world.run(session, 0, &[39; 241]), 1, "{windows:?}, {has_state}, {pages}");
            world.close(SessionId(session));
        }
    }
}

#[test]
fn a_rollback_recomputes_only_what_the_window_has_lost() {
    let (mut world, all) = (World::new(2000, &[9]), tokens(1500, 1));
    world.run(1, 0, &all);
    assert_eq!(world.run(1, 1400, &[7]), 1, "within the last batch");
    assert_eq!(world.run(1, 1202, &[7]), 3, "from the prefix cache");
    assert_eq!(world.run(1, 300, &[7]), 301 - 256, "from a resume point");
    assert_eq!(world.run(1, 100, &[7]), 101);
}

#[test]
fn idle_blocker_ignores_a_shortage_of_full_pages_unless_any_pool_is_set() {
    for (length, is_blocker) in [(300, true), (900, false)] {
        let mut world = World::new(1000, &[200]);
        world.run(1, 0, &tokens(300, 1));
        world.ask(SessionId(2), 0, &tokens(length, 2));
        world.admit();
        assert_eq!(world.admission.waiting(), 1);
        assert_eq!(world.admission.idle_blocker(false), is_blocker.then_some(SessionId(1)));
        assert_eq!(world.admission.idle_blocker(true), Some(SessionId(1)));
    }
}

#[test]
fn a_request_that_outgrows_shared_window_pages_waits_for_the_idle_holder() {
    let (mut world, all, younger) = (World::new(1000, &[200]), tokens(700, 1), SessionId(2));
    world.run(1, 0, &all[..200]);
    world.run(2, 0, &all[..200]);
    world.every_row = true;
    world.ask(younger, 200, &all[200..]);
    let mut blockers = Vec::new();
    for round in 0.. {
        assert!(round < 10, "the request keeps preempting itself");
        world.admit();
        if world.clients[&younger].request.is_none() {
            break;
        } else if let Some(idle) = world.admission.idle_blocker(false) {
            world.admission.preempt_idle(idle);
            blockers.push(idle);
        } else {
            world.begin(younger, CHUNK_ROWS);
            world.end(younger, Some(0));
        }
    }
    assert_eq!(blockers, [SessionId(1)]);
}

/// Random requests, rollbacks, cancellations, failed batches and resizes. The vocabulary is tiny, so that sessions
/// share prefixes.
#[test]
fn every_row_reads_its_own_prefix_and_every_request_finishes() {
    let (mut stalls, mut preempted) = (0, 0);
    for seed in crate::serve::seeds(90) {
        let random = &mut ChaCha8Rng::seed_from_u64(seed);
        let windows: Vec<usize> = [1, 6, 41, 150].into_iter().filter(|_| random.random_bool(0.6)).collect();
        let mut world = World::new(PAGE * random.random_range(70..400), &windows).with_state(seed % 3 == 0);
        let mut newest = 0;
        for _ in 0..400 {
            let session = world.clients.keys().copied().choose(random).filter(|_| random.random_bool(0.85));
            match (random.random_range(0..40), session) {
                (0..12, _) if session.is_none_or(|session| world.clients[&session].request.is_none()) => {
                    newest += 1;
                    let used = session.map_or(0, |session| world.clients[&session].used);
                    let past = used.saturating_sub([0, 0, 0, 3, 40, 500][random.random_range(0..6)]);
                    let past = past.min(world.capacity - 1);
                    let most = [1, 9, 700][random.random_range(0..3)].min(world.capacity - past);
                    let salt = u32::from(random.random_bool(0.2));
                    let tokens = tokens(past + random.random_range(1..=most), salt);
                    world.every_row = random.random_bool(0.3);
                    world.ask(session.unwrap_or(SessionId(newest)), past, &tokens[past..]);
                }
                (12, Some(session)) => world.cancel(session),
                (13..16, Some(session)) => world.close(session),
                (16, _) if world.in_batch.is_empty() && random.random_bool(0.2) => {
                    let stopped = world.admission.replace_pool(world.capacity + random.random_range(0..400));
                    world.stop(stopped);
                    world.memory.clear();
                    world.states.clear();
                }
                (16, _) if world.in_batch.is_empty() => {
                    world.resize(world.capacity / PAGE + random.random_range(0..200))
                }
                (17, _) => _ = world.in_batch.pop_first().map(|(session, _)| world.admission.left_batch(session)),
                (18..29, _) => {
                    world.admit();
                    if let Some(session) = world.ready().choose(random) {
                        world.begin(session, [5, 64, CHUNK_ROWS][random.random_range(0..3)]);
                    }
                }
                _ => {
                    if let Some(session) = world.in_batch.keys().copied().choose(random) {
                        world.end(session, random.random_bool(0.95).then_some(0));
                    }
                }
            }
        }
        for round in 0.. {
            assert!(round < 2000, "seed {seed}: requests keep preempting one another");
            while let Some(session) = world.in_batch.keys().copied().next() {
                world.end(session, Some(0));
            }
            let done = world.clients.iter().filter(|(_, client)| client.request.is_none());
            done.map(|(session, _)| *session).collect::<Vec<_>>().into_iter().for_each(|session| world.close(session));
            if world.clients.is_empty() {
                break;
            }
            world.admit();
            let session =
                world.ready().choose(random).unwrap_or_else(|| panic!("seed {seed}: no session can make progress"));
            world.begin(session, CHUNK_ROWS);
        }
        assert_eq!((world.admission.pages().used(), world.held()), (0, vec![0; windows.len()]), "seed {seed}");
        assert_eq!(world.admission.pages.slots_used(), 0, "seed {seed}");
        (stalls, preempted) = (stalls + world.stalls, preempted + world.admission.preempted());
    }
    assert!(stalls > 0 && preempted > 0, "the pools were never exhausted: {stalls} stalls, {preempted} preemptions");
}
