//! Drives a [`LayerCall`] through random histories of replies, failures and changes of the mesh.

use std::collections::{BTreeMap, BTreeSet};

use coel_gossip::Frame;
use proptest::prelude::*;

use super::*;

/// One step of a random history. Its `usize` values pick one of the attempts that exist at that point.
#[derive(Debug, Clone, Copy)]
enum Step {
    Done(usize),
    NotHeld(usize, u16),
    Broken(usize),
    Late(usize),
    Refused(usize),
    Garbage(usize),
    /// An outcome for an attempt that has ended or never existed.
    Stale(usize),
    ChanceDue,
    /// The node dies or comes back.
    Liveness(u64),
    /// The node loads the expert or drops it.
    Placement(u64, u16),
    Wait(u64),
    Cancel,
}

fn step() -> impl Strategy<Value = Step> {
    let pick = any::<usize>;
    prop_oneof![
        6 => pick().prop_map(Step::Done),
        4 => (pick(), 0..7u16).prop_map(|(pick, expert)| Step::NotHeld(pick, expert)),
        4 => pick().prop_map(Step::Broken),
        3 => pick().prop_map(Step::Late),
        1 => pick().prop_map(Step::Refused),
        2 => pick().prop_map(Step::Garbage),
        2 => pick().prop_map(Step::Stale),
        4 => Just(Step::ChanceDue),
        3 => (2..6u64).prop_map(Step::Liveness),
        3 => (1..6u64, 0..6u16).prop_map(|(node, expert)| Step::Placement(node, expert)),
        2 => (0..15_000u64).prop_map(Step::Wait),
        1 => Just(Step::Cancel),
    ]
}

/// Drives a call through a random history, and checks its invariants after every input.
struct History {
    home: Home,
    open: BTreeMap<AttemptId, Got>,
    over: Vec<Got>,
    chances: Vec<ChanceId>,
    answered: BTreeSet<(u32, u16)>,
    attempts: usize,
    pauses: u32,
    outcomes: Vec<Result<ExpertOutputs, CallError>>,
    cancelled: bool,
}

impl History {
    fn new(home: Home) -> Self {
        Self {
            home,
            open: BTreeMap::new(),
            over: Vec::new(),
            chances: Vec::new(),
            answered: BTreeSet::new(),
            attempts: 0,
            pauses: 0,
            outcomes: Vec::new(),
            cancelled: false,
        }
    }

    fn is_over(&self) -> bool {
        !self.outcomes.is_empty()
    }

    fn pick(&self, pick: usize) -> Option<Got> {
        self.open.values().nth(pick % self.open.len().max(1)).cloned()
    }

    /// Ends an attempt with the input.
    fn end(&mut self, got: Option<Got>, input: impl Fn(&Got) -> CallInput) -> Result<(), TestCaseError> {
        let Some(got) = got else { return Ok(()) };
        self.open.remove(&got.attempt);
        let input = input(&got);
        if input == got.done() {
            for &pair in &got.pairs {
                prop_assert!(self.answered.insert(pair), "{:?} is answered twice", pair);
            }
        }
        self.over.push(got);
        self.feed(input)
    }

    fn feed(&mut self, input: CallInput) -> Result<(), TestCaseError> {
        let was_over = self.is_over();
        for effect in self.home.handle(input) {
            prop_assert!(!self.is_over(), "an effect after the end: {:?}", effect);
            if let Some(got) = Got::of(&effect) {
                self.attempts += 1;
                prop_assert!(self.home.replicas.is_live(got.node));
                for (_, expert) in &got.pairs {
                    prop_assert!(self.home.replicas.of(*expert).any(|(node, _)| node == got.node));
                }
                self.open.insert(got.attempt, got);
                continue;
            }
            match effect {
                CallEffect::ArmSecondChance { chance, .. } => {
                    self.pauses += 1;
                    self.chances.push(chance);
                }
                CallEffect::Finish(outcome) => {
                    self.check_missing(&outcome)?;
                    self.outcomes.push(outcome);
                }
                _ => {}
            }
        }
        if self.is_over() {
            self.open.clear();
        }
        if was_over {
            prop_assert!(self.outcomes.len() == 1);
        }
        self.check()
    }

    /// Checks that missing experts are reported as retryable if and only if each is placed on a node that has not
    /// failed permanently.
    fn check_missing(&self, outcome: &Result<ExpertOutputs, CallError>) -> Result<(), TestCaseError> {
        let (missing, failures, is_retryable) = match outcome {
            Err(CallError::Missing { missing, failures }) => (missing, failures, false),
            Err(CallError::Unavailable { missing, failures }) => (missing, failures, true),
            _ => return Ok(()),
        };
        prop_assert!(!missing.experts.is_empty());
        let fails_permanently = |node| failures.iter().any(|(failed, why)| *failed == node && !why.is_passing());
        let is_expected =
            |expert: &ExpertId| self.home.replicas.placed(expert.index).any(|node| !fails_permanently(node));
        prop_assert_eq!(is_retryable, missing.experts.keys().all(is_expected));
        Ok(())
    }

    fn check(&self) -> Result<(), TestCaseError> {
        let mut rows = BTreeMap::<NodeId, usize>::new();
        let mut pairs = self.answered.clone();
        for got in self.open.values() {
            *rows.entry(got.node).or_default() += got.pairs.len();
            for &pair in &got.pairs {
                prop_assert!(pairs.insert(pair), "{:?} is in two attempts", pair);
            }
        }
        for node in (2..6).map(NodeId) {
            let expected = rows.get(&node).copied().unwrap_or(0);
            prop_assert_eq!(self.home.hosts.rows_in_flight(node), expected, "in flight at {}", node);
        }
        prop_assert!(self.pauses <= SECOND_CHANCES);
        // A failed attempt excludes its host, or one expert on that host, until the next retry.
        let (experts, nodes) = (6, 5);
        let attempts_max = (SECOND_CHANCES as usize + 1) * experts * nodes * (experts + 1);
        prop_assert!(self.attempts <= attempts_max, "{} attempts", self.attempts);
        Ok(())
    }

    fn take(&mut self, step: Step) -> Result<(), TestCaseError> {
        match step {
            Step::Done(pick) => self.end(self.pick(pick), Got::done),
            Step::NotHeld(pick, expert) => self.end(self.pick(pick), |got| {
                // Report one of the requested experts as not held. Occasionally a peer reports an unrequested one
                // instead.
                let asked = got.pairs[usize::from(expert) % got.pairs.len()].1;
                got.not_held(if expert == 6 && got.node != HOME { 99 } else { asked })
            }),
            Step::Broken(pick) => self.end(self.peer(pick), Got::broken),
            Step::Late(pick) => self.end(self.peer(pick), Got::late),
            Step::Refused(pick) => self.end(self.peer(pick), |got| got.reply(&ReplyHeader::Refused("no".into()))),
            Step::Garbage(pick) => self.end(self.peer(pick), |got| {
                let frame =
                    Frame::new(vec![pick as u8; 3], got.pairs.iter().map(|(_, e)| *e as u8).collect::<Vec<_>>());
                CallInput::Reply { attempt: got.attempt, frame }
            }),
            Step::Stale(pick) => {
                let Some(got) = self.over.get(pick % self.over.len().max(1)).cloned() else { return Ok(()) };
                let inputs = [got.done(), got.broken(), got.late(), got.not_held(0)];
                self.feed(inputs[pick % inputs.len()].clone())
            }
            Step::ChanceDue => match self.chances.last().copied() {
                Some(chance) => self.feed(CallInput::SecondChanceDue { chance }),
                None => Ok(()),
            },
            Step::Liveness(node) => {
                let (node, live) = (NodeId(node), &mut self.home.replicas.live);
                if live.remove(&node).is_none() {
                    live.insert(node, None);
                }
                self.feed(self.home.mesh_changed())
            }
            Step::Placement(node, expert) => {
                let nodes = self.home.replicas.holders.entry(expert).or_default();
                if nodes.remove(&NodeId(node)).is_none() {
                    nodes.insert(NodeId(node), Precision::Q8);
                }
                self.feed(self.home.mesh_changed())
            }
            Step::Wait(ms) => {
                self.home.now += Duration::from_millis(ms);
                Ok(())
            }
            Step::Cancel => {
                self.cancelled |= !self.is_over();
                self.feed(CallInput::Cancelled)
            }
        }
    }

    /// An open attempt at a peer.
    fn peer(&self, pick: usize) -> Option<Got> {
        self.pick(pick).filter(|got| got.node != HOME)
    }

    /// Resolves every open attempt and fires every timer, until the call ends.
    fn drain(&mut self, outcomes: &[bool]) -> Result<(), TestCaseError> {
        for answers in outcomes.iter().copied().cycle().take(5000) {
            if self.is_over() {
                return Ok(());
            }
            match self.pick(0) {
                Some(got) if answers => self.end(Some(got), Got::done)?,
                Some(got) if got.node == HOME => self.end(Some(got), |got| got.not_held(got.pairs[0].1))?,
                Some(got) => self.end(Some(got), Got::late)?,
                None => self.take(Step::ChanceDue)?,
            }
        }
        prop_assert!(false, "the call does not end");
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn a_call_finishes_exactly_once_with_every_pair_answered_once(
        holders in proptest::collection::vec(proptest::collection::btree_map(1u64..6, 0usize..3, 0..4), 6),
        routes in proptest::collection::vec(proptest::collection::btree_set(0u16..6, 0..4), 0..6),
        down in proptest::collection::btree_set(2u64..6, 0..2),
        steps in proptest::collection::vec(step(), 0..60),
        outcomes in proptest::collection::vec(any::<bool>(), 1..20),
        seed in any::<u64>(),
    ) {
        let node = |(&node, &precision): (&u64, &usize)| (NodeId(node), Precision::ALL[precision]);
        let replicas = LayerReplicas {
            home: HOME,
            layer: LAYER,
            holders: holders.iter().zip(0..).map(|(nodes, expert)| (expert, nodes.iter().map(node).collect())).collect(),
            live: (2..6).filter(|node| !down.contains(node)).map(|node| (NodeId(node), None)).collect(),
            ..LayerReplicas::default()
        };
        let routes: Vec<Vec<u16>> = routes.into_iter().map(|experts| experts.into_iter().collect()).collect();
        let call = layer_call(&routes.iter().map(Vec::as_slice).collect::<Vec<_>>());
        let slots = call.slots() as u32;
        let mut history = History::new(Home::new(call, replicas, seed));
        history.feed(CallInput::Start)?;
        for step in steps {
            history.take(step)?;
        }
        history.drain(&outcomes)?;
        prop_assert_eq!(history.outcomes.len(), 1);
        for node in (2..6).map(NodeId) {
            prop_assert_eq!(history.home.hosts.rows_in_flight(node), 0);
        }
        match history.outcomes.pop() {
            Some(Ok(outputs)) => {
                prop_assert_eq!(&outputs.sums, &history.home.wanted);
                let mut answered: Vec<_> = outputs.shares.into_iter().flat_map(|share| share.slots).collect();
                answered.sort_unstable();
                prop_assert_eq!(answered, (0..slots).collect::<Vec<_>>());
            }
            Some(Err(CallError::Missing { .. } | CallError::Unavailable { .. })) => {}
            Some(Err(CallError::Cancelled)) => prop_assert!(history.cancelled),
            other => prop_assert!(false, "{:?}", other),
        }
    }
}
