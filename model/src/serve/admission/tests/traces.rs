//! Replays coding agents' requests on every kind of cache, and compares the prefill with that of full attention.

use std::ops::Range;

use coel_common::{CHUNK_ROWS, PAGE_TOKENS};
use coel_kernels::side::{Side, SideShape};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::*;
use crate::serve::requests::{Resume, Turns};

const KV_TOKENS: usize = 32_768;
/// A later pipeline stage receives a prompt in requests of this many rows.
const STAGE_ROWS: usize = 96;

struct Server {
    admission: Admission,
    /// A counter that supplies unique session ids and unique tokens.
    next: u32,
    /// Prompt tokens computed so far.
    computed: usize,
}

#[derive(Clone)]
struct Agent {
    tokens: Vec<u32>,
    turns: Turns,
}

impl Server {
    fn new(admission: Admission) -> Self {
        Self { admission, next: 0, computed: 0 }
    }

    /// Every kind of cache that needs resume points, on a whole model and on a later stage.
    fn all() -> impl Iterator<Item = (String, Self)> {
        let side = SideShape { side: Side::CompressorInputs, width: 1, ratio: 1, window: Some(128) };
        let costly = Window::of_side(side, PAGE_TOKENS);
        let [short, long] = [128, 1024].map(|tokens| Some(Window::new(tokens, PAGE_TOKENS)));
        let kinds = [(None, true), (short, false), (long, false), (costly, false), (costly, true)];
        kinds.into_iter().flat_map(|(window, has_state)| {
            [Role::Whole, Role::Later].map(|role| {
                let admission = Admission::with_windows(KV_TOKENS, PAGE_TOKENS, window.as_slice());
                let name = format!("{window:?}, state {has_state}, {role:?}");
                (name, Self::new(admission.with_state(has_state).with_role(role)))
            })
        })
    }

    fn text(&mut self, length: usize) -> Vec<u32> {
        self.next += length as u32;
        (self.next - length as u32..self.next).collect()
    }

    /// Computes `tokens[range]`, and returns the number of rows that this took.
    fn run(&mut self, session: SessionId, tokens: &[u32], range: Range<usize>, terms: Terms) -> usize {
        let (id, capacity, past) = (RequestId(session.0), tokens.len(), range.start);
        let request = Request { id, session, capacity, past, tokens: tokens[range].to_vec(), every_row: false };
        self.admission.ask_with(request, terms);
        let rows = self.admission.admit(|| 0).start[0].rows;
        let mut left = rows;
        while left > 0 {
            let count = self.admission.chunk_rows(session, left.min(CHUNK_ROWS));
            self.admission.take_rows(session, count);
            self.admission.computed(session, count, Some((0, Origin::default())));
            left -= count;
        }
        rows
    }

    /// Sends the agent's chat followed by the assistant's header, and decodes a reply that the next prompt will not
    /// include. Returns the number of prompt tokens found in the cache.
    fn send(&mut self, agent: &Agent) -> usize {
        let (end, tokens) = (agent.tokens.len() + 8, [agent.tokens.clone(), self.text(8 + 40)].concat());
        let (session, terms) = (SessionId(self.next.into()), Terms { turns: agent.turns, ..Terms::LOCAL });
        let rows = if self.admission.role == Role::Later {
            let resume = Resume {
                session,
                capacity: tokens.len(),
                terms,
                tokens: tokens[..end - 1].to_vec(),
                images: Default::default(),
            };
            let starts = (self.admission.resume(&resume, 0).tokens..end).step_by(STAGE_ROWS);
            starts.map(|at| self.run(session, &tokens, at..end.min(at + STAGE_ROWS), terms)).sum::<usize>()
        } else {
            self.run(session, &tokens, 0..end, terms)
        };
        (end..tokens.len()).for_each(|at| _ = self.run(session, &tokens, at..at + 1, terms));
        self.admission.close(session);
        self.computed += rows;
        end - rows
    }

    /// A chat whose system prompt has `own` tokens after the `shared` ones.
    fn agent(&mut self, shared: &[u32], own: usize, message: usize) -> Agent {
        let (system_end, tokens) = (shared.len() + own, [shared, &self.text(own + message)].concat());
        Agent { turns: Turns { system_end, user_start: system_end, user_end: tokens.len() }, tokens }
    }

    /// Runs `steps` requests, each appending a tool result of `result` tokens. Returns the number of cached tokens in
    /// the last request.
    fn work(&mut self, agent: &mut Agent, steps: usize, result: usize) -> usize {
        let mut cached = 0;
        for _ in 0..steps {
            agent.tokens.extend(self.text(result));
            cached = self.send(agent);
        }
        cached
    }

    /// Sends a new user message. As a chat template would, this rewrites everything after the previous user message.
    fn task(&mut self, agent: &mut Agent) -> usize {
        let rewritten = agent.tokens.split_off(agent.turns.user_end).len();
        agent.tokens.extend(self.text(rewritten * 9 / 10 + 40));
        (agent.turns.user_start, agent.turns.user_end) = (agent.tokens.len() - 10, agent.tokens.len());
        self.send(agent)
    }

    /// Simulates an agent's day: three tasks, a request for a title, a sub-agent and a second chat. Returns the number
    /// of prompt tokens computed.
    fn day(&mut self, seed: u64) -> usize {
        let (mut random, tools, before) = (ChaCha8Rng::seed_from_u64(seed), self.text(450), self.computed);
        let mut main = self.agent(&tools, random.random_range(4000..5000), 14);
        let (title, mut helper) = (self.agent(&tools, 300, 14), self.agent(&tools, 800, 14));
        let mut second = self.agent(&main.tokens[..main.turns.system_end], 0, 14);
        self.work(&mut main, 4, 800);
        self.send(&title);
        self.task(&mut main);
        self.work(&mut main, random.random_range(10..14), random.random_range(300..500));
        self.work(&mut helper, random.random_range(10..14), 350);
        self.work(&mut main, 2, 350);
        self.task(&mut main);
        self.work(&mut main, 4, random.random_range(300..500));
        self.work(&mut second, 1, 250);
        self.computed - before
    }
}

/// Each day after the first starts with a cache full of earlier chats, which are never continued.
#[test]
fn an_agents_days_take_little_more_prefill_than_an_unlimited_cache() {
    let mut unlimited = Server::new(Admission::new(8 * KV_TOKENS, PAGE_TOKENS));
    let days = Vec::from_iter(crate::serve::seeds(4).map(|seed| (seed, unlimited.day(seed))));
    for (name, mut server) in Server::all() {
        let ratios = Vec::from_iter(days.iter().map(|&(seed, least)| server.day(seed) as f64 / least as f64));
        println!("{name}: {ratios:.3?}");
        assert!(ratios[0] <= 1.06 && ratios.iter().all(|ratio| *ratio <= 1.15), "{name}: {ratios:?}");
    }
}

#[test]
fn a_chat_resumes_at_its_end_its_last_message_and_its_system_prompt_after_a_long_sub_agent() {
    for (name, mut server) in Server::all() {
        let (mut main, mut helper) = (server.agent(&[], 3000, 1500), server.agent(&[], 800, 100));
        let second = server.agent(&main.tokens[..3000], 0, 500);
        server.work(&mut main, 10, 300);
        server.work(&mut helper, 60, 200);
        let lost = [7500 - server.work(&mut main, 1, 300), 4500 - server.task(&mut main), 3000 - server.send(&second)];
        assert!(lost.iter().all(|tokens| *tokens < 96), "{name}: {lost:?}");
    }
}

#[test]
fn pages_that_a_chat_has_rewritten_are_evicted_before_an_older_chat() {
    let mut server = Server::new(Admission::new(12_288, PAGE_TOKENS));
    let (mut older, mut main) = (server.agent(&[], 2000, 48), server.agent(&[], 500, 100));
    server.send(&older);
    server.work(&mut main, 10, 400);
    server.task(&mut main);
    server.work(&mut main, 10, 400);
    assert_eq!(server.work(&mut older, 1, 100), 2048);
}

#[test]
fn a_tool_loop_continues_after_side_questions() {
    for (name, mut server) in Server::all() {
        let mut main = server.agent(&[], 1000, 500);
        server.work(&mut main, 10, 400);
        (0..2).for_each(|_| _ = server.task(&mut main.clone()));
        let lost = 5500 - server.work(&mut main, 1, 400);
        assert!(lost < 96, "{name}: {lost}");
    }
}
