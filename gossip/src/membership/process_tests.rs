//! Simulates several processes with one identity, with delayed, lost, duplicated and reordered messages.

use proptest::prelude::{ProptestConfig, Strategy, any, prop_assert, prop_assert_eq, proptest};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::copies::{ECHO_TIMEOUT, SIGHTING_TIMEOUT, SUSPECTED_COPY_TIMEOUT};
use super::tests::{advert, identity, peer, process, started};
use super::*;
use crate::membership::process::Sighting;

const TICK: Duration = Duration::from_millis(100);
/// The node whose data folder was copied.
const NODE: u8 = 1;

struct Actor {
    peer: PeerId,
    process: Process,
    state: State,
    linked: BTreeSet<PeerId>,
    runs: bool,
    confirmed: bool,
    duplicate_of: Option<Process>,
}

/// `actors` holds the fully linked neighbours first, then the processes of [`NODE`].
struct World {
    actors: Vec<Actor>,
    node: PeerId,
    members: BTreeSet<PeerId>,
    under_way: Vec<(usize, PeerId, Message)>,
    rng: StdRng,
    now: Instant,
    /// Probability that a message is lost. `late` is that of a delay until the next tick, and also that of a duplicate.
    lost: f64,
    late: f64,
    alternated: usize,
}

impl World {
    fn new(neighbours: u8, seed: u64, lost: f64, late: f64) -> World {
        let members: BTreeSet<PeerId> = (NODE..=NODE + neighbours).map(peer).collect();
        let (rng, now) = (StdRng::seed_from_u64(seed), Instant::now());
        let mut world = World {
            actors: Vec::new(),
            node: peer(NODE),
            members,
            under_way: Vec::new(),
            rng,
            now,
            lost,
            late,
            alternated: 0,
        };
        let all = world.members.clone();
        for nth in 1..=neighbours {
            world.start(NODE + nth, process(1), all.clone());
        }
        world
    }

    /// Starts a process that is linked to these members.
    fn start(&mut self, seed: u8, process: Process, linked: BTreeSet<PeerId>) -> usize {
        let state = State::new(identity(seed), process, Policy::default(), self.now);
        let peer = peer(seed);
        let linked: BTreeSet<PeerId> = linked.into_iter().filter(|member| *member != peer).collect();
        let links = linked.clone();
        self.actors.push(Actor { peer, process, state, linked, runs: true, confirmed: false, duplicate_of: None });
        let actor = self.actors.len() - 1;
        self.act(actor, Input::SetMembers(self.members.clone()));
        links.into_iter().for_each(|member| self.act(actor, Input::Linked(member)));
        actor
    }

    /// The running processes of `to` that are linked with `from`.
    fn processes(&self, from: PeerId, to: PeerId) -> Vec<usize> {
        let runs = |actor: &Actor| actor.peer == to && actor.linked.contains(&from) && actor.runs;
        self.actors.iter().enumerate().filter(|(_, actor)| runs(actor)).map(|(nth, _)| nth).collect()
    }

    fn act(&mut self, at: usize, input: Input) {
        let from = self.actors[at].peer;
        for output in self.actors[at].state.handle(input, self.now, &mut self.rng) {
            let (to, message, reached) = match output {
                // The sender cannot tell the processes apart, so a random one receives the message.
                Output::Send { to, message } => {
                    let reached = self.processes(from, to).into_iter().choose(&mut self.rng);
                    (to, message, reached.into_iter().collect::<Vec<_>>())
                }
                Output::Reflect { to, message } => (to, message, self.processes(from, to)),
                Output::Confirmed => {
                    self.actors[at].confirmed = true;
                    continue;
                }
                Output::Duplicate(earlier) => {
                    (self.actors[at].duplicate_of, self.actors[at].runs) = (Some(earlier), false);
                    continue;
                }
                Output::Alternates(_) => {
                    self.alternated += 1;
                    continue;
                }
                Output::Changed(_) | Output::Left(_) | Output::Neighbours(_) | Output::Restarted(_) => continue,
            };
            assert!(self.members.contains(&to));
            self.under_way.extend(reached.into_iter().map(|at| (at, from, message.clone())));
        }
    }

    /// Delivers messages in random order until only delayed ones are left.
    fn carry(&mut self) {
        let mut waiting = Vec::new();
        while !self.under_way.is_empty() {
            let next = self.rng.random_range(0..self.under_way.len());
            let (at, from, message) = self.under_way.swap_remove(next);
            if self.rng.random_bool(self.late) {
                waiting.push((at, from, message));
            } else if !self.rng.random_bool(self.lost) && self.actors[at].runs {
                if self.rng.random_bool(self.late) {
                    waiting.push((at, from, message.clone()));
                }
                self.act(at, Input::Received(from, message));
            }
        }
        self.under_way = waiting;
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.carry();
            self.now += TICK;
            for at in 0..self.actors.len() {
                if !self.actors[at].runs {
                    continue;
                }
                self.act(at, Input::Tick);
                if self.rng.random_bool(0.05) {
                    let memory = self.rng.random();
                    self.act(at, Input::SetStatus(Status { memory, compute: 0 }));
                }
            }
        }
        self.carry();
    }

    /// Gives the neighbours a record from a dead process of the node.
    fn remember(&mut self, dead: Process) {
        let neighbours = (0..self.actors.len()).filter(|&at| self.actors[at].peer != self.node).collect::<Vec<_>>();
        for at in neighbours {
            let told = Advert { incarnation: Incarnation::first(dead), ..advert(peer(NODE), 0, None) };
            self.act(at, Input::Received(peer(NODE), Message::Delta(vec![told])));
        }
    }

    fn of_node(&self) -> impl Iterator<Item = &Actor> {
        self.actors.iter().filter(|actor| actor.peer == self.node)
    }

    fn first_neighbour(&self) -> &State {
        &self.actors[0].state
    }
}

/// Process starts as (start time in ms, nonce, bitmask of linked neighbours, ms until the next start).
fn starts() -> impl Strategy<Value = Vec<(u64, u64, u8, u64)>> {
    proptest::collection::vec((10..14_u64, any::<u64>(), 1..8_u8, 0..3000_u64), 1..4)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn only_the_earliest_process_survives(
        starts in starts(), neighbours in 1..4_u8, seed: u64, dead in proptest::option::of((5..20_u64, any::<u64>())),
        lost in 0.0..0.3_f64, late in 0.0..0.5_f64,
    ) {
        let mut world = World::new(neighbours, seed, lost, late);
        world.run(TICK * 3);
        if let Some((started_ms, nonce)) = dead {
            world.remember(Process { started_ms, nonce });
        }
        for (started_ms, nonce, reached, pause_ms) in starts {
            let reached = (1..=neighbours).filter(|nth| reached >> (nth - 1) & 1 == 1).map(|nth| peer(NODE + nth));
            let mut reached: BTreeSet<PeerId> = reached.collect();
            if reached.is_empty() {
                reached.insert(peer(NODE + 1));
            }
            world.start(NODE, Process { started_ms, nonce }, reached);
            world.run(Duration::from_millis(pause_ms));
        }
        world.run(Duration::from_secs(20));
        let started: BTreeSet<Process> = world.of_node().map(|actor| actor.process).collect();
        let earliest = *started.first().expect("one was started");
        for actor in world.of_node() {
            prop_assert_eq!(actor.duplicate_of.is_none(), actor.process == earliest, "{:?}", actor.process);
            prop_assert!(actor.duplicate_of.is_none_or(|by| started.contains(&by) && by < actor.process));
        }
        // The mesh's record is that of the surviving process.
        let known = world.first_neighbour().record(&peer(NODE)).expect("known").incarnation.process;
        prop_assert_eq!(known, earliest);
    }
}

#[test]
fn copy_detects_the_original_before_it_is_confirmed() {
    for copy_ms in [20, 10, 5] {
        let mut world = World::new(1, 3, 0.0, 0.0);
        let everyone = world.members.clone();
        let original = world.start(NODE, process(10), everyone.clone());
        world.run(Duration::from_secs(2));
        assert!(world.actors[original].confirmed);
        let copy = world.start(NODE, Process { started_ms: copy_ms, nonce: 7 }, everyone);
        world.carry();
        let ended = |at: usize| world.actors[at].duplicate_of.is_some();
        assert_eq!((ended(original), ended(copy)), (copy_ms < 10, copy_ms >= 10), "start times decide, then nonces");
        assert!(!world.actors[copy].confirmed);
        assert_eq!(world.alternated, usize::from(copy_ms >= 10), "the neighbour hears the original again");
        // Start another copy right after the original has outranked the first.
        let everyone = world.members.clone();
        let another = world.start(NODE, process(30), everyone);
        world.run(SIGHTING_TIMEOUT + TICK);
        assert!(world.actors[another].duplicate_of.is_some() && !world.actors[another].confirmed);
    }
}

#[test]
fn restart_is_confirmed_without_a_duplicate_alarm() {
    let mut world = World::new(2, 5, 0.0, 0.0);
    let everyone = world.members.clone();
    // Started in this order; the clock was set back before the last two.
    for (nonce, started_ms) in (1..).zip([10, 20, 15, 15]) {
        let running = world.start(NODE, Process { started_ms, nonce }, everyone.clone());
        world.carry();
        assert!(!world.actors[running].confirmed);
        world.run(SIGHTING_TIMEOUT + TICK);
        assert!(world.actors[running].confirmed && world.actors[running].duplicate_of.is_none());
        world.run(Duration::from_secs(3));
        // kill -9
        world.actors[running].runs = false;
    }
    assert_eq!(world.alternated, 0);
}

#[test]
fn lone_process_is_confirmed_at_once_and_isolated_one_after_timeout() {
    let mut alone = World::new(0, 1, 0.0, 0.0);
    let first = alone.start(NODE, process(10), BTreeSet::new());
    assert!(alone.actors[first].confirmed);
    let mut cut_off = World::new(1, 1, 0.0, 0.0);
    let first = cut_off.start(NODE, process(10), BTreeSet::new());
    cut_off.run(ECHO_TIMEOUT - TICK);
    assert!(!cut_off.actors[first].confirmed);
    cut_off.run(TICK * 2);
    assert!(cut_off.actors[first].confirmed);
}

#[test]
fn a_suspected_copy_waits_longer_even_if_it_knows_no_members_yet() {
    for members in [BTreeSet::new(), [peer(2)].into()] {
        let (start, mut rng) = (Instant::now(), StdRng::seed_from_u64(7));
        let mut state = State::new(identity(NODE), process(10), Policy::default(), start);
        state.suspect_copy();
        let mut confirms = |input, after| {
            state.handle(input, start + after, &mut rng).iter().any(|output| matches!(output, Output::Confirmed))
        };
        assert!(!confirms(Input::SetMembers(members), Duration::ZERO));
        assert!(!confirms(Input::Tick, SUSPECTED_COPY_TIMEOUT - TICK));
        assert!(confirms(Input::Tick, SUSPECTED_COPY_TIMEOUT));
    }
}

#[test]
fn outdated_member_is_sent_the_current_record() {
    let (a, now, mut rng) = (peer(2), Instant::now(), StdRng::seed_from_u64(7));
    let mut state = State::new(identity(NODE), process(10), Policy::default(), now);
    state.handle(Input::SetMembers([a].into()), now, &mut rng);
    state.handle(Input::Linked(a), now, &mut rng);
    let mut told = |started_ms| {
        let known = Advert { incarnation: started(started_ms), ..advert(peer(NODE), 0, None) };
        state.handle(Input::Received(a, Message::Delta(vec![known])), now, &mut rng)
    };
    let present = Advert { incarnation: started(10), ..advert(peer(NODE), 0, None) };
    assert_eq!(told(5), [Output::Send { to: a, message: Message::Delta(vec![present]) }]);
    assert_eq!(told(10), []);
}

#[test]
fn forged_or_outdated_sightings_do_not_stop_a_process() {
    let (me, a) = (peer(NODE), peer(2));
    let [earlier, own] = [process(5), process(10)];
    let tells = |sighting: Sighting, now: Instant| {
        let mut state = State::new(identity(NODE), own, Policy::default(), now);
        let mut rng = StdRng::seed_from_u64(7);
        state.handle(Input::SetMembers([a].into()), now, &mut rng);
        let incarnation = started(10).outranked_by(earlier).expect("not the end of the range");
        let told = Advert { incarnation, sighting: Some(sighting), ..advert(me, 0, None) };
        let message = Message::Delta(vec![told]);
        let outputs = state.handle(Input::Received(a, message.clone()), now, &mut rng);
        assert!(
            state.handle(Input::Received(a, message), now, &mut rng).is_empty(),
            "a repeated message has no effect"
        );
        outputs.contains(&Output::Duplicate(earlier))
    };
    let now = Instant::now();
    let genuine = Sighting::sign(&identity(NODE), earlier, own);
    assert!(tells(genuine, now));
    assert!(!tells(Sighting::sign(&identity(2), earlier, own), now), "signed by another node");
    assert!(!tells(Sighting { signature: [0; 64], ..genuine }, now));
    let predecessor = Process { nonce: 2, ..own };
    assert!(!tells(Sighting::sign(&identity(NODE), earlier, predecessor), now), "of another process");
}
