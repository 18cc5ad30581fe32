//! Tests of gossiped liveness in a mesh that is not fully connected.

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::tests::{advert, identity, peer, process, started};
use super::watching::{CONTACT_TTL, HEALTHY_CONTACT_TTL, UNREACHABLE_TTL};
use super::*;
use crate::membership::message::Part;

const STATUS: Status = Status { memory: 30, compute: 0 };

/// One of forty members, linked to its overlay neighbours.
struct Node {
    state: State,
    rng: StdRng,
    now: Instant,
    beside: Vec<PeerId>,
    /// Members that are not overlay neighbours.
    far: Vec<PeerId>,
}

impl Node {
    fn new() -> Node {
        let now = Instant::now();
        let state = State::new(identity(1), process(10), Policy::default(), now);
        let mut node = Node { state, rng: StdRng::seed_from_u64(7), now, beside: Vec::new(), far: Vec::new() };
        let others: BTreeSet<PeerId> = (2..=40).map(peer).collect();
        let outputs = node.handle(Input::SetMembers(others.clone()));
        let [Output::Neighbours(beside)] = &outputs[..] else { panic!("{outputs:?}") };
        node.far = others.difference(beside).copied().collect();
        node.beside = beside.iter().copied().collect();
        node.beside.clone().into_iter().for_each(|peer| drop(node.handle(Input::Linked(peer))));
        node
    }

    fn handle(&mut self, input: Input) -> Vec<Output> {
        self.state.handle(input, self.now, &mut self.rng)
    }

    /// Receives a status of `origin` through a neighbour.
    fn hears_of(&mut self, origin: PeerId, version: u64) {
        let status = Some(Versioned { version, age_ms: 0, value: STATUS });
        self.handle(Input::Received(self.beside[0], Message::Delta(vec![advert(origin, 5, status)])));
    }

    /// The sent messages and their recipients.
    fn told(outputs: &[Output]) -> Vec<(PeerId, &Message)> {
        let sent = outputs.iter().filter_map(|output| match output {
            Output::Send { to, message } => Some((*to, message)),
            _ => None,
        });
        sent.collect()
    }
}

fn said(of: PeerId, started_ms: u64, version: u16, liveness: Liveness) -> Message {
    let process = started(started_ms).mark() as u16;
    Message::News(vec![News { member: tag(&of), process, version, status: STATUS, liveness, age: 0 }])
}

#[test]
fn suspicion_is_forwarded_and_refuted_by_its_subject() {
    let mut node = Node::new();
    let (from, others, far) = (node.beside[0], node.beside[1..].to_vec(), node.far[0]);
    node.hears_of(far, 3);
    assert_eq!(node.state.liveness(&far), Liveness::Up);
    let suspected = said(far, 5, 3, Liveness::Suspect);
    let outputs = node.handle(Input::Received(from, suspected.clone()));
    assert_eq!(Node::told(&outputs), others.iter().map(|to| (*to, &suspected)).collect::<Vec<_>>());
    assert_eq!(node.handle(Input::Received(others[0], suspected)), [], "a known update is not forwarded");
    assert_eq!(node.state.liveness(&far), Liveness::Suspect);
    node.handle(Input::Received(from, said(far, 5, 4, Liveness::Up)));
    assert_eq!(node.state.liveness(&far), Liveness::Up);
    // This node is itself reported down.
    node.handle(Input::SetStatus(STATUS));
    let down = said(peer(1), 10, 1, Liveness::Down);
    let outputs = node.handle(Input::Received(from, down.clone()));
    let refuted = said(peer(1), 10, 2, Liveness::Up);
    assert_eq!(Node::told(&outputs), node.beside.iter().map(|to| (*to, &refuted)).collect::<Vec<_>>());
    assert_eq!(node.handle(Input::Received(from, down)), [], "the report is refuted only once");
    // A second refutation is rate-limited.
    let again = said(peer(1), 10, 2, Liveness::Down);
    assert_eq!(node.handle(Input::Received(from, again)), []);
    node.now += Policy::default().gap;
    let outputs = node.handle(Input::Tick);
    assert!(Node::told(&outputs).contains(&(from, &said(peer(1), 10, 3, Liveness::Up))), "{outputs:?}");
}

#[test]
fn a_forged_maximum_version_is_refuted_with_a_new_incarnation() {
    let mut node = Node::new();
    node.handle(Input::SetStatus(STATUS));
    let status = Some(Versioned { version: u64::MAX, age_ms: 0, value: STATUS });
    let forged = Advert { liveness: Liveness::Down, ..advert(peer(1), 10, status) };
    let outputs = node.handle(Input::Received(node.beside[0], Message::Delta(vec![forged.clone()])));
    let Some((_, Message::Delta(adverts))) = Node::told(&outputs).first().copied() else { panic!("{outputs:?}") };
    let mut record = Record::default();
    record.merge(forged, node.now);
    record.merge(adverts[0].clone(), node.now);
    assert_eq!((record.liveness, record.stamp().status), (Liveness::Up, 1));
}

#[test]
fn member_without_status_can_be_reported_down() {
    let mut node = Node::new();
    let absent = node.beside[1];
    node.handle(Input::Noticed(absent, Liveness::Suspect));
    assert_eq!(node.state.liveness(&absent), Liveness::Suspect);
    let outputs = node.handle(Input::Noticed(absent, Liveness::Down));
    assert_eq!(node.state.liveness(&absent), Liveness::Down);
    let (_, word) = Node::told(&outputs)[0];
    // A node that does not monitor the member accepts the report.
    let mut other = Node::new();
    let far = other.far[0];
    let Message::Delta(adverts) = word else { panic!("{word:?}") };
    let word = Message::Delta(vec![Advert { origin: far, ..adverts[0].clone() }]);
    other.handle(Input::Received(other.beside[0], word));
    assert_eq!(other.state.liveness(&far), Liveness::Down);
    other.hears_of(far, 1);
    assert_eq!(other.state.liveness(&far), Liveness::Up, "its first status clears the report");
}

#[test]
fn local_verdict_overrides_gossip() {
    let mut node = Node::new();
    let far = node.far[0];
    node.hears_of(far, 1);
    let outputs = node.handle(Input::Used(far));
    let watched = node.beside.iter().copied().chain([far]).collect();
    assert_eq!(outputs, [Output::Neighbours(watched)]);
    node.handle(Input::Noticed(far, Liveness::Suspect));
    assert_eq!(node.state.liveness(&far), Liveness::Up, "it has not been dialled yet");
    node.handle(Input::Noticed(far, Liveness::Up));
    node.handle(Input::Received(node.beside[0], said(far, 5, 1, Liveness::Down)));
    assert_eq!(node.state.liveness(&far), Liveness::Up);
    // The verdict on a contact is not gossiped.
    node.hears_of(far, 2);
    let outputs = node.handle(Input::Noticed(far, Liveness::Down));
    assert_eq!((Node::told(&outputs), node.state.liveness(&far)), (vec![], Liveness::Down));
    // An unused contact expires.
    node.now += CONTACT_TTL;
    let outputs = node.handle(Input::Tick);
    assert!(outputs.contains(&Output::Neighbours(node.beside.iter().copied().collect())), "{outputs:?}");
}

#[test]
fn a_contact_is_released_early_only_if_gossip_and_this_node_find_it_up() {
    use Liveness::{Down, Suspect, Up};
    assert!(HEALTHY_CONTACT_TTL > crate::membership::liveness::Thresholds::default().down_after);
    for (seen, reported, is_released) in [(Up, Up, true), (Suspect, Up, false), (Down, Up, false), (Up, Down, false)] {
        let mut node = Node::new();
        let far = node.far[0];
        node.hears_of(far, 1);
        node.handle(Input::Used(far));
        node.handle(Input::Noticed(far, Up));
        node.handle(Input::Noticed(far, seen));
        node.handle(Input::Received(node.beside[0], said(far, 5, 1, reported)));
        node.now += HEALTHY_CONTACT_TTL;
        let only_the_ring = Output::Neighbours(node.beside.iter().copied().collect());
        assert_eq!(node.handle(Input::Tick).contains(&only_the_ring), is_released, "{seen:?}, {reported:?}");
    }
}

#[test]
fn unreachable_neighbour_is_replaced_and_reported_once() {
    let mut node = Node::new();
    let lost = node.beside[0];
    node.hears_of(lost, 1);
    node.handle(Input::Noticed(lost, Liveness::Up));
    let outputs = node.handle(Input::Noticed(lost, Liveness::Down));
    assert!(!Node::told(&outputs).is_empty());
    let chosen = node.state.watch.beside.clone();
    assert!(
        chosen.len() > node.beside.len() && chosen.contains(&lost),
        "a replacement is added, and the lost neighbour is still dialled"
    );
    // Others report it alive.
    node.hears_of(lost, 2);
    node.now += UNREACHABLE_TTL / 2;
    node.handle(Input::Tick);
    assert_eq!(node.state.watch.beside, chosen);
    let outputs = node.handle(Input::Noticed(lost, Liveness::Down));
    assert_eq!(Node::told(&outputs), []);
}

#[test]
fn update_with_version_zero_is_ignored() {
    let mut node = Node::new();
    let (from, far) = (node.beside[0], node.far[0]);
    node.handle(Input::Received(from, Message::Delta(vec![advert(far, 5, None)])));
    assert_eq!(node.handle(Input::Received(from, said(far, 5, 0, Liveness::Down))), []);
    assert_eq!(node.state.record(&far).and_then(|record| record.status.clone()), None);
}

#[test]
fn every_link_cycles_through_all_buckets() {
    let mut node = Node::new();
    let mut parts = BTreeMap::<PeerId, BTreeSet<u8>>::new();
    let mut all = 0;
    for _ in 0..16 {
        node.now += Policy::default().pulse;
        let outputs = node.handle(Input::Tick);
        for (to, message) in Node::told(&outputs) {
            let Message::Pulse { part: Part { depth, index }, .. } = message else { panic!("{message:?}") };
            parts.entry(to).or_default().insert(*index);
            all = 1 << depth;
        }
    }
    assert!(all > 1 && parts.len() == node.beside.len());
    assert!(parts.values().all(|seen| seen.len() == all), "{parts:?}");
}

#[test]
fn batched_updates_are_forwarded_as_one_message() {
    let mut node = Node::new();
    let (from, far) = (node.beside[0], node.far.clone());
    let status = |version| Some(Versioned { version, age_ms: 0, value: STATUS });
    for version in [1, 2] {
        let adverts = far.iter().map(|origin| advert(*origin, 5, status(version))).collect();
        let outputs = node.handle(Input::Received(from, Message::Delta(adverts)));
        let told = Node::told(&outputs);
        assert_eq!(told.iter().map(|(to, _)| *to).collect::<Vec<_>>(), node.beside[1..]);
        let brings_all = |message: &Message| match message {
            Message::Delta(adverts) => version == 1 && adverts.len() == far.len(),
            Message::News(news) => version == 2 && news.len() == far.len(),
            _ => false,
        };
        assert!(told.iter().all(|(_, message)| brings_all(message)), "{told:?}");
    }
}

#[test]
fn only_urgent_facts_skip_the_large_mesh_delay() {
    let mut node = Node::new();
    let mut is_told = |facts: &'static str, urgent| {
        node.now += Policy::default().gap;
        !Node::told(&node.handle(Input::SetFacts(facts.into(), urgent))).is_empty()
    };
    assert!(is_told("one", false) && !is_told("two", false) && is_told("three", true) && is_told("four", true));
}
