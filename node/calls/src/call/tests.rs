//! Tests of [`LayerCall`] with scripted hosts and a manual clock.

mod histories;

use std::assert_matches;
use std::time::{Duration, Instant};

use coel_common::codec::{RowFormat, SumFormat};
use coel_common::router::Route;
use coel_common::sums::{ExpertSums, SumStep};
use coel_model::nn::expert_call::ExpertCall;
use coel_model::serve::expert_source::ExpertOutputs;
use coel_store::{ExpertId, ModelId, NodeId, Precision};
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::super::dispatch::LayerReplicas;
use super::super::hosts::{Answered, HostTable};
use super::super::wait::{ExpertWait, WaitStep};
use super::super::wire::{ReplyHeader, WireError, decode_call, encode_done, encode_reply};
use super::*;

const HOME: NodeId = NodeId(1);
const LAYER: u16 = 5;
const HIDDEN: usize = 2;
const MODEL: ModelId = ModelId([7; 32]);
const CLASS: &str = "cpu-avx2/exact";

/// A call in which the first value of each row is the row's index.
fn layer_call(rows: &[&[u16]]) -> ExpertCall {
    let routes = |experts: &&[u16]| experts.iter().map(|&expert| Route { expert, weight: 0.5 }).collect();
    let values: Vec<f32> = (0..rows.len()).flat_map(|row| [row as f32, 0.25]).collect();
    ExpertCall {
        layer: LAYER,
        hidden: HIDDEN,
        steps: values.chunks(HIDDEN).map(SumStep::below).collect(),
        rows: values,
        routes: rows.iter().map(routes).collect(),
    }
}

/// The mock output of an expert for a row, the same on every node.
fn output(row: f32, expert: u16) -> [f32; HIDDEN] {
    [row * 1000.0 + f32::from(expert), -row]
}

/// The sums of all outputs of the call.
fn sums_of(call: &ExpertCall) -> ExpertSums {
    let rows = call.routes.iter().zip(call.rows.chunks(HIDDEN));
    let outputs = rows.flat_map(|(routes, row)| routes.iter().flat_map(|route| output(row[0], route.expert)));
    call.sums(&outputs.collect::<Vec<_>>())
}

/// An attempt as received by its host.
#[derive(Debug, Clone)]
struct Got {
    attempt: AttemptId,
    node: NodeId,
    /// (row, expert), ascending.
    pairs: Vec<(u32, u16)>,
    sums: ExpertSums,
    deadline: Duration,
}

impl Got {
    fn new(attempt: AttemptId, node: NodeId, call: &ExpertCall, deadline: Duration) -> Self {
        let rows = call.routes.iter().zip(call.rows.chunks(HIDDEN));
        let pairs = rows.flat_map(|(routes, row)| routes.iter().map(|route| (row[0] as u32, route.expert))).collect();
        Self { attempt, node, pairs, sums: sums_of(call), deadline }
    }

    /// The attempt that an effect launches, if any.
    fn of(effect: &CallEffect) -> Option<Self> {
        match effect {
            CallEffect::Send { attempt, host, frame, deadline } => {
                let call = decode_call(frame).expect("a valid call");
                assert_eq!((call.model, call.experts.layer), (model_tag(MODEL), LAYER));
                Some(Self::new(*attempt, *host, &call.experts, *deadline))
            }
            CallEffect::Compute { attempt, experts } => Some(Self::new(*attempt, HOME, experts, Duration::ZERO)),
            _ => None,
        }
    }

    /// The input that reports this attempt's success.
    fn done(&self) -> CallInput {
        if self.node == HOME {
            return CallInput::Computed { attempt: self.attempt, sums: Ok(self.sums.clone()) };
        }
        self.done_by(CLASS)
    }

    fn done_by(&self, class: &str) -> CallInput {
        CallInput::Reply { attempt: self.attempt, frame: encode_done(class, 0, &self.sums, SumFormat::Whole) }
    }

    fn reply(&self, header: &ReplyHeader) -> CallInput {
        CallInput::Reply { attempt: self.attempt, frame: encode_reply(header) }
    }

    fn not_held(&self, expert: u16) -> CallInput {
        if self.node == HOME {
            return CallInput::Computed { attempt: self.attempt, sums: Err(LocalError::NotHeld(expert)) };
        }
        self.reply(&ReplyHeader::NotHeld(vec![ExpertId { layer: LAYER, index: expert }]))
    }

    fn broken(&self) -> CallInput {
        CallInput::Failed { attempt: self.attempt, reason: "the connection broke".into() }
    }

    fn late(&self) -> CallInput {
        CallInput::DeadlineReached { attempt: self.attempt }
    }
}

/// A home with one call.
struct Home {
    machine: LayerCall,
    replicas: LayerReplicas,
    hosts: HostTable,
    now: Instant,
    rng: SmallRng,
    wanted: ExpertSums,
}

/// A home with a call of these routes. `holders` lists the exact replicas of each expert, and all peers are live.
fn home(rows: &[&[u16]], holders: &[(u16, &[u64])]) -> Home {
    let exact = |nodes: &[u64]| nodes.iter().map(|&node| (NodeId(node), Precision::Exact)).collect();
    let replicas = LayerReplicas {
        home: HOME,
        layer: LAYER,
        holders: holders.iter().map(|&(expert, nodes)| (expert, exact(nodes))).collect(),
        live: (2..6).map(|node| (NodeId(node), Some(Duration::from_millis(1)))).collect(),
        ..LayerReplicas::default()
    };
    Home::new(layer_call(rows), replicas, 1)
}

impl Home {
    fn new(call: ExpertCall, replicas: LayerReplicas, seed: u64) -> Self {
        Self {
            wanted: sums_of(&call),
            machine: LayerCall::new(MODEL, call, replicas.clone()),
            replicas,
            hosts: HostTable::default(),
            now: Instant::now(),
            rng: SmallRng::seed_from_u64(seed),
        }
    }

    fn handle(&mut self, input: CallInput) -> Vec<CallEffect> {
        self.machine.handle(input, &mut self.hosts, self.now, &mut self.rng)
    }

    /// Handles the input and returns the attempts that it launches. Asserts that it has no other effects.
    fn asked(&mut self, input: CallInput) -> Vec<Got> {
        let effects = self.handle(input);
        let asked: Vec<_> = effects.iter().filter_map(Got::of).collect();
        let reports = effects.iter().filter(|effect| matches!(effect, CallEffect::Report { .. })).count();
        assert_eq!(asked.len() + reports, effects.len(), "{effects:?}");
        asked
    }

    fn asks_one(&mut self, input: CallInput) -> Got {
        let [one] = self.asked(input).try_into().expect("one node is asked");
        one
    }

    fn finishes(&mut self, input: CallInput) -> Result<ExpertOutputs, CallError> {
        match self.handle(input).pop() {
            Some(CallEffect::Finish(outcome)) => outcome,
            other => panic!("not finished: {other:?}"),
        }
    }

    /// Asserts that the input completes the call with the correct outputs.
    fn completes(&mut self, input: CallInput) -> ExpertOutputs {
        let outputs = self.finishes(input).unwrap();
        assert_eq!(outputs.sums, self.wanted);
        outputs
    }

    /// Asserts that the input starts a retry timer.
    fn pauses(&mut self, input: CallInput) -> CallInput {
        match self.handle(input).pop() {
            Some(CallEffect::ArmSecondChance { chance, after: SECOND_CHANCE_AFTER }) => {
                CallInput::SecondChanceDue { chance }
            }
            other => panic!("no pause: {other:?}"),
        }
    }

    fn mesh_changed(&self) -> CallInput {
        CallInput::MeshChanged(self.replicas.clone())
    }
}

fn missing(outcome: Result<ExpertOutputs, CallError>) -> (MissingExperts, Vec<(NodeId, HostFailure)>) {
    match outcome {
        Err(CallError::Missing { missing, failures }) => (missing, failures),
        other => panic!("{other:?}"),
    }
}

fn unavailable(outcome: Result<ExpertOutputs, CallError>) -> (MissingExperts, Vec<(NodeId, HostFailure)>) {
    match outcome {
        Err(CallError::Unavailable { missing, failures }) => (missing, failures),
        other => panic!("{other:?}"),
    }
}

fn expert(index: u16) -> ExpertId {
    ExpertId { layer: LAYER, index }
}

#[test]
fn outputs_do_not_depend_on_reply_order() {
    let mut home = home(&[&[0, 1], &[1, 2], &[0, 2]], &[(0, &[2]), (1, &[3]), (2, &[2])]);
    let asked = home.asked(CallInput::Start);
    let [two, three] = asked.try_into().expect("one frame per host");
    assert_eq!((two.node, three.node), (NodeId(2), NodeId(3)));
    assert_eq!(two.pairs, [(0, 0), (1, 2), (2, 0), (2, 2)]);
    assert_eq!(home.handle(three.done()), []);
    let outputs = home.completes(two.done());
    let shares: Vec<_> = outputs.shares.iter().map(|share| (share.elsewhere.as_deref(), &*share.slots)).collect();
    assert_eq!(shares, [(Some(CLASS), &[1, 2][..]), (Some(CLASS), &[0, 4, 3, 5][..])]);
    assert_eq!(Vec::from_iter(outputs.shares.iter().map(|share| share.host)), [3, 2]);
}

#[test]
fn an_empty_call_finishes_at_once() {
    let mut home = home(&[&[], &[]], &[]);
    home.completes(CallInput::Start);
}

#[test]
fn a_host_that_fails_is_replaced_at_once_while_others_compute() {
    let mut home = home(&[&[0, 1]], &[(0, &[2]), (1, &[3])]);
    home.replicas.holders.get_mut(&0).unwrap().insert(NodeId(4), Precision::Exact);
    assert_eq!(home.handle(home.mesh_changed()), []);
    home.hosts.failed(NodeId(4), home.now);
    let [two, three] = home.asked(CallInput::Start).try_into().expect("two hosts");
    let four = home.asks_one(two.broken());
    assert_eq!((four.node, &four.pairs), (NodeId(4), &two.pairs));
    assert!(home.hosts.is_cooling_down(NodeId(2), home.now));
    assert_eq!(home.handle(four.done()), []);
    home.completes(three.done());
}

/// Builds the outcome of an attempt.
type Outcome<'a> = &'a dyn Fn(&Got) -> CallInput;

#[test]
fn a_failure_is_reported_with_its_reason() {
    let refused = ReplyHeader::Refused("rows of 3 values".into());
    let short = |got: &Got| {
        let CallInput::Reply { attempt, mut frame } = got.done() else { panic!("a reply") };
        frame.payload.clear();
        CallInput::Reply { attempt, frame }
    };
    let cases: [(Outcome<'_>, HostFailure); 5] = [
        (&Got::broken, HostFailure::Transport("the connection broke".into())),
        (&|got| got.reply(&refused), HostFailure::Refused("rows of 3 values".into())),
        (&short, HostFailure::InvalidReply(WireError::Payload { bytes: 0 })),
        (&|got| got.not_held(9), HostFailure::Unasked),
        (&|got| got.not_held(0), HostFailure::NotHeld),
    ];
    for (input, failure) in cases {
        let mut home = home(&[&[0]], &[(0, &[2, 3])]);
        let first = home.asks_one(CallInput::Start);
        let effects = home.handle(input(&first));
        assert_eq!(effects[0], CallEffect::Report { host: first.node, failure: failure.clone() });
        let second = Got::of(&effects[1]).expect("a replica is asked");
        assert_ne!(second.node, first.node);
        let forgiven = failure == HostFailure::NotHeld;
        assert_eq!(home.hosts.is_cooling_down(first.node, home.now), !forgiven, "{failure}");
        home.completes(second.done());
    }
}

#[test]
fn lower_precision_outputs_are_marked_as_fallback() {
    let mut home = home(&[&[0]], &[(0, &[2])]);
    home.replicas.holders.get_mut(&0).unwrap().insert(NodeId(3), Precision::Q4);
    home.handle(home.mesh_changed());
    let usual = home.asks_one(CallInput::Start);
    assert_eq!(usual.node, NodeId(2));
    let effects = home.handle(usual.broken());
    let replica = Got::of(&effects[1]).expect("the other one is asked");
    let outputs = home.completes(replica.done_by("cpu-avx2/q4"));
    assert!(outputs.shares[0].is_fallback);
    // Once the preferred host is known to be down, the other one no longer counts as a fallback.
    home.replicas.live.remove(&NodeId(2));
    let mut home = Home::new(layer_call(&[&[0]]), home.replicas, 1);
    let only = home.asks_one(CallInput::Start);
    assert!(!home.completes(only.done_by("cpu-avx2/q4")).shares[0].is_fallback);
}

#[test]
fn a_late_host_is_replaced_and_its_late_reply_ignored() {
    let mut home = home(&[&[0]], &[(0, &[2, 3])]);
    let late = home.asks_one(CallInput::Start);
    let effects = home.handle(late.late());
    assert_eq!(effects[0], CallEffect::Report { host: late.node, failure: HostFailure::Late(late.deadline) });
    let replica = Got::of(&effects[1]).unwrap();
    assert_eq!(home.handle(late.done()), []);
    assert_eq!(home.handle(late.late()), []);
    let outputs = home.completes(replica.done());
    assert_eq!(outputs.shares.len(), 1, "counted once");
}

#[test]
fn the_deadline_is_shorter_with_spare_replicas() {
    let mut sole = home(&[&[0]], &[(0, &[2])]);
    let mut one_of_two = home(&[&[0]], &[(0, &[2, 3])]);
    assert!(one_of_two.asks_one(CallInput::Start).deadline < sole.asks_one(CallInput::Start).deadline);
    one_of_two.replicas.live.remove(&NodeId(3));
    let mut other_down = Home::new(layer_call(&[&[0]]), one_of_two.replicas, 1);
    assert_eq!(other_down.asks_one(CallInput::Start).deadline, Duration::from_secs(30));
}

#[test]
fn a_host_that_lost_one_expert_still_computes_the_others() {
    let mut home = home(&[&[0, 1]], &[(0, &[2]), (1, &[2])]);
    home.replicas.holders.get_mut(&0).unwrap().insert(NodeId(3), Precision::Q4);
    home.handle(home.mesh_changed());
    let both = home.asks_one(CallInput::Start);
    assert_eq!((both.node, both.pairs.len()), (NodeId(2), 2));
    let [two, three] = home.asked(both.not_held(0)).try_into().expect("both hosts");
    assert_eq!((two.node, &*two.pairs), (NodeId(2), &[(0, 1)][..]));
    assert_eq!((three.node, &*three.pairs), (NodeId(3), &[(0, 0)][..]));
    home.handle(two.done());
    home.completes(three.done());
}

#[test]
fn rows_for_sliced_experts_are_quantized_unless_the_host_refuses_them() {
    let values: Vec<f32> = (0..32).map(|index| (index as f32).sin()).collect();
    let route = Route { expert: 0, weight: 0.5 };
    let steps = vec![SumStep::below(&values)];
    let call = ExpertCall { layer: LAYER, hidden: 32, rows: values, routes: vec![vec![route]], steps };
    let format = |effects: &[CallEffect]| match effects {
        [CallEffect::Send { attempt, frame, .. }] => (*attempt, decode_call(frame).unwrap().format),
        other => panic!("{other:?}"),
    };
    let mut home = home(&[&[0]], &[]);
    home.replicas.holders.insert(0, [(NodeId(2), Precision::Q8)].into());
    let only_q4 = Int8Inputs([true, false, false]);
    let mut ladder = LayerCall::new(MODEL, call.clone(), home.replicas.clone()).with_int8_inputs(only_q4);
    let effects = ladder.handle(CallInput::Start, &mut HostTable::default(), home.now, &mut home.rng);
    assert_eq!(format(&effects).1, RowFormat::F32, "this rung has float weights");
    let mut home = Home { machine: LayerCall::new(MODEL, call, home.replicas.clone()), ..home };
    let (attempt, sent) = format(&home.handle(CallInput::Start));
    assert_eq!(sent, RowFormat::Quantized);
    let wanted = |attempt| CallInput::Reply { attempt, frame: encode_reply(&ReplyHeader::RowsWanted) };
    let (attempt, sent) = format(&home.handle(wanted(attempt)));
    assert_eq!((sent, home.hosts.is_cooling_down(NodeId(2), home.now)), (RowFormat::F32, false));
    // A host that asks for unquantized rows after receiving them has failed.
    assert_matches!(home.handle(wanted(attempt))[0], CallEffect::Report { failure: HostFailure::Unasked, .. });
}

#[test]
fn the_time_that_a_reply_waits_for_a_busy_home_does_not_count_against_its_host() {
    let estimate_after = |unwatched_ms: Option<u64>, read_ms: u64| {
        let mut home = home(&[&[0]], &[(0, &[2])]);
        let asked = home.asks_one(CallInput::Start);
        home.machine.set_unwatched_since(unwatched_ms.map(|ms| home.now + Duration::from_millis(ms)));
        home.now += Duration::from_millis(read_ms);
        home.completes(asked.done());
        home.hosts.estimate(NodeId(2), Some(Duration::from_millis(1)), 1)
    };
    assert!(estimate_after(None, 50) > estimate_after(None, 20));
    assert_eq!(estimate_after(Some(0), 50), estimate_after(None, 1), "it probably took the round trip");
    assert_eq!(estimate_after(Some(20), 50), estimate_after(None, 20), "it had not arrived before");
}

#[test]
fn rounded_sums_do_not_depend_on_the_split_among_hosts() {
    let values: Vec<f32> = (0..64).map(|index| (index as f32).sin()).collect();
    let route = |expert| Route { expert, weight: 0.3 };
    let steps = values.chunks(32).map(SumStep::below).collect();
    let routes = vec![vec![route(0), route(1), route(2)], vec![route(1)]];
    let call = ExpertCall { layer: LAYER, hidden: 32, rows: values, routes, steps };
    // The output of each expert for each row.
    let outputs = |part: &ExpertCall| {
        let rows = part.routes.iter().zip(part.rows.chunks(32));
        let each = rows.flat_map(|(routes, row)| routes.iter().map(move |route| (route.expert, row)));
        part.sums(
            &each.flat_map(|(expert, row)| row.iter().map(move |x| x * 0.7 + f32::from(expert))).collect::<Vec<_>>(),
        )
    };
    let sums = |holders: &[(u16, &[u64])]| {
        let mut home = home(&[&[0]], holders);
        let machine =
            LayerCall::new(MODEL, call.clone(), home.replicas.clone()).rounded(WireMode::Fixed(WirePrecision::Bits(5)));
        home.machine = machine;
        let mut inputs = vec![CallInput::Start];
        while let Some(input) = inputs.pop() {
            for effect in home.handle(input) {
                match effect {
                    CallEffect::Send { attempt, frame, .. } => {
                        let call = decode_call(&frame).unwrap();
                        assert_eq!(call.format, RowFormat::Rounded);
                        let frame = encode_done("cpu/exact", 1, &outputs(&call.experts), call.sums);
                        inputs.push(CallInput::Reply { attempt, frame });
                    }
                    CallEffect::Compute { attempt, experts } => {
                        inputs.push(CallInput::Computed { attempt, sums: Ok(outputs(&experts)) });
                    }
                    CallEffect::Finish(outcome) => return outcome.unwrap().sums,
                    other => panic!("{other:?}"),
                }
            }
        }
        panic!("the call did not end")
    };
    let alone = sums(&[(0, &[2]), (1, &[2]), (2, &[2])]);
    assert_ne!(alone.total(), outputs(&call).total(), "something was rounded");
    assert_eq!(sums(&[(0, &[2]), (1, &[3]), (2, &[4])]), alone);
    assert_eq!(sums(&[(0, &[1]), (1, &[3]), (2, &[3])]), alone);
}

#[test]
fn auto_rounds_rows_only_on_the_slow_link() {
    let (fast, slow) = (NodeId(2), NodeId(3));
    let mut home = home(&[&[0, 1]], &[(0, &[2]), (1, &[3])]);
    let mut formats = Vec::new();
    for rows in 1..12 {
        let call = layer_call(&vec![&[0u16, 1][..]; rows]);
        let call = ExpertCall { hidden: 256, rows: (0..rows * 256).map(|at| (at as f32).sin()).collect(), ..call };
        let wanted: Vec<_> = call.rows.clone();
        home.machine = LayerCall::new(MODEL, call, home.replicas.clone()).rounded(WireMode::Auto(WirePrecision::HIGH));
        let mut last = None;
        for effect in home.handle(CallInput::Start) {
            let CallEffect::Send { attempt, host, frame, .. } = effect else { panic!("{effect:?}") };
            let call = decode_call(&frame).unwrap();
            formats.push((host, call.format));
            // Each expert's output is its input row. Both have weight 0.5, so the sum equals the row.
            let reply = encode_done(CLASS, 0, &call.experts.sums(&call.experts.rows), call.sums);
            let bytes = (frame.payload.len() + reply.payload.len()) as u64;
            home.now += Duration::from_micros(if host == slow { bytes } else { 100 });
            last = home.handle(CallInput::Reply { attempt, frame: reply }).pop();
        }
        let Some(CallEffect::Finish(Ok(outputs))) = last else { panic!("{last:?}") };
        assert!(outputs.sums.total().iter().zip(wanted).all(|(sum, wanted)| (sum - wanted).abs() < 0.02));
    }
    assert_eq!(formats[..2], [(fast, RowFormat::F32), (slow, RowFormat::F32)]);
    assert_eq!(formats[20..], [(fast, RowFormat::F32), (slow, RowFormat::Rounded)]);
}

#[test]
fn an_exact_replica_is_asked_first_and_a_lower_one_when_it_fails() {
    let mut home = home(&[&[0]], &[(0, &[2])]);
    home.replicas.holders.get_mut(&0).unwrap().insert(NodeId(3), Precision::Q4);
    home.handle(home.mesh_changed());
    let exact = home.asks_one(CallInput::Start);
    assert_eq!(exact.node, NodeId(2));
    let lower = home.asks_one(exact.broken());
    assert_eq!(lower.node, NodeId(3));
    home.completes(lower.done());
}

#[test]
fn a_call_without_live_replicas_fails_at_once_and_names_the_holders() {
    let mut home = home(&[&[0, 1, 2]], &[(0, &[2]), (1, &[9]), (2, &[])]);
    let (missing, failures) = missing(home.finishes(CallInput::Start));
    assert_eq!(missing.experts, [(expert(1), vec![NodeId(9)]), (expert(2), vec![])].into());
    assert_eq!(failures, []);
    assert_eq!(home.hosts.rows_in_flight(NodeId(2)), 0, "nothing was sent");
}

#[test]
fn experts_on_down_or_loading_hosts_are_unavailable_rather_than_missing() {
    let mut home = home(&[&[0, 1, 2]], &[(0, &[2]), (1, &[9]), (2, &[])]);
    home.replicas.loading.insert(2, [HOME, NodeId(3)].into());
    home.handle(home.mesh_changed());
    let (missing, failures) = unavailable(home.finishes(CallInput::Start));
    assert_eq!(missing.experts, [(expert(1), vec![NodeId(9)]), (expert(2), vec![HOME, NodeId(3)])].into());
    assert_eq!(failures, []);
}

#[test]
fn a_host_going_down_mid_call_makes_its_expert_unavailable() {
    let mut home = home(&[&[0]], &[(0, &[2])]);
    let asked = home.asks_one(CallInput::Start);
    home.replicas.live.remove(&NodeId(2));
    assert_eq!(home.handle(home.mesh_changed()), [], "the attempt is still open");
    let due = home.pauses(asked.broken());
    let (missing, _) = unavailable(home.finishes(due));
    assert_eq!(missing.experts, [(expert(0), vec![NodeId(2)])].into());
}

#[test]
fn a_host_that_recovers_during_a_pause_is_used() {
    let mut home = home(&[&[0]], &[(0, &[2])]);
    let asked = home.asks_one(CallInput::Start);
    let away = home.replicas.live.remove(&NodeId(2)).unwrap();
    home.handle(home.mesh_changed());
    let due = home.pauses(asked.broken());
    home.replicas.live.insert(NodeId(2), away);
    home.handle(home.mesh_changed());
    let again = home.asks_one(due);
    home.completes(again.done());
}

#[test]
fn a_retry_after_the_sole_host_recovers_gives_the_same_outputs() {
    let call = || home(&[&[0, 1], &[1]], &[(0, &[2]), (1, &[3])]);
    let (mut first, mut waits) = (call(), ExpertWait::default());
    let [two, three] = first.asked(CallInput::Start).try_into().expect("two hosts");
    assert_eq!(first.handle(two.done()), []);
    let away = first.replicas.live.remove(&NodeId(3)).unwrap();
    first.handle(first.mesh_changed());
    let due = first.pauses(three.broken());
    let (missing, _) = unavailable(first.finishes(due));
    assert_eq!(missing.experts.keys().collect::<Vec<_>>(), [&expert(1)]);
    // The replicas of the missing experts, polled once a second during the outage.
    let lacks = |replicas: &LayerReplicas| {
        let holders = replicas.holders.iter().filter(|(index, _)| **index == 1);
        LayerReplicas { holders: holders.map(|(&index, nodes)| (index, nodes.clone())).collect(), ..replicas.clone() }
    };
    for second in 0..8 {
        let step = waits.step(&lacks(&first.replicas), first.now + Duration::from_secs(second));
        assert!(matches!(step, WaitStep::Wait(_)), "after {second} s: {step:?}");
    }
    first.replicas.live.insert(NodeId(3), away);
    let heard = first.now + Duration::from_secs(8);
    assert_eq!(waits.step(&lacks(&first.replicas), heard), WaitStep::Retry);
    let mut second = Home { now: heard, hosts: first.hosts, ..call() };
    let [two, three] = second.asked(CallInput::Start).try_into().expect("both again");
    second.handle(three.done());
    second.completes(two.done());
}

#[test]
fn a_permanent_host_failure_is_reported_as_missing_experts() {
    let refused = ReplyHeader::Refused("rows of 3 values".into());
    let for_good: [Outcome<'_>; 3] =
        [&|got| got.reply(&refused), &|got| got.not_held(9), &|got| got.reply(&ReplyHeader::NotHeld(vec![]))];
    for input in for_good {
        let mut home = home(&[&[0]], &[(0, &[2])]);
        let mut asked = home.asks_one(CallInput::Start);
        for _ in 0..SECOND_CHANCES {
            let due = home.pauses(input(&asked));
            asked = home.asks_one(due);
        }
        missing(home.finishes(input(&asked)));
    }
}

#[test]
fn the_call_fails_once_retries_are_exhausted() {
    let mut home = home(&[&[0]], &[(0, &[2])]);
    let mut asked = home.asks_one(CallInput::Start);
    for _ in 0..SECOND_CHANCES {
        let due = home.pauses(asked.broken());
        asked = home.asks_one(due.clone());
        assert_eq!(asked.node, NodeId(2));
        assert_eq!(home.handle(due), [], "a timer counts once");
    }
    let error = home.finishes(asked.broken());
    let text = error.clone().unwrap_err().to_string();
    assert!(text.contains("expert 5.0 (placed on node 2"), "{text}");
    assert!(text.ends_with("(node 2 is unreachable: the connection broke)"), "each reason once: {text}");
    assert_eq!(unavailable(error).1.len(), 1);
}

#[test]
fn a_retry_can_succeed() {
    let mut home = home(&[&[0]], &[(0, &[2])]);
    let first = home.asks_one(CallInput::Start);
    let due = home.pauses(first.not_held(0));
    let second = home.asks_one(due);
    home.completes(second.done());
}

#[test]
fn pairs_with_a_replica_do_not_wait_for_those_without() {
    let mut home = home(&[&[0, 1]], &[(0, &[2]), (1, &[2, 3])]);
    let quick = Answered { rows: 1, rows_ahead: 0, took: Duration::from_micros(10), round_trip: None };
    home.hosts.answered(NodeId(2), quick);
    let both = home.asks_one(CallInput::Start);
    assert_eq!(both.pairs.len(), 2);
    let effects = home.handle(both.broken());
    let [_, CallEffect::ArmSecondChance { chance, .. }, send] = &effects[..] else { panic!("{effects:?}") };
    let three = Got::of(send).expect("the other expert's replica is asked");
    assert_eq!((three.node, &*three.pairs), (NodeId(3), &[(0, 1)][..]));
    let two = home.asks_one(CallInput::SecondChanceDue { chance: *chance });
    assert_eq!((two.node, &*two.pairs), (NodeId(2), &[(0, 0)][..]));
    home.handle(two.done());
    home.completes(three.done());
}

#[test]
fn a_failure_during_a_pause_shares_its_retry_timer() {
    let mut home = home(&[&[0, 1]], &[(0, &[2]), (1, &[3])]);
    let [two, three] = home.asked(CallInput::Start).try_into().expect("two hosts");
    let due = home.pauses(two.broken());
    assert_eq!(home.asked(three.broken()).len(), 0, "no second pause");
    let [two, three] = home.asked(due).try_into().expect("both again");
    home.handle(two.done());
    home.completes(three.done());
}

#[test]
fn a_replica_that_appears_during_a_pause_is_asked_at_once() {
    let mut home = home(&[&[0]], &[(0, &[2])]);
    let first = home.asks_one(CallInput::Start);
    let due = home.pauses(first.broken());
    assert_eq!(home.handle(home.mesh_changed()), [], "nothing that helps");
    home.replicas.holders.get_mut(&0).unwrap().insert(NodeId(4), Precision::Q8);
    let four = home.asks_one(home.mesh_changed());
    assert_eq!(four.node, NodeId(4));
    assert_eq!(home.handle(due), [], "the pause is over already");
    home.completes(four.done());
}

#[test]
fn an_expert_loaded_meanwhile_is_computed_locally() {
    let mut home = home(&[&[0, 1], &[0]], &[(0, &[1, 2]), (1, &[2])]);
    let [here, there] = home.asked(CallInput::Start).try_into().expect("here and there");
    assert_eq!((here.node, &*here.pairs), (HOME, &[(0, 0), (1, 0)][..]));
    home.handle(there.done());
    let outputs = home.completes(here.done());
    assert_eq!(outputs.shares[1].elsewhere, None);
    assert_eq!(home.hosts.rows_in_flight(HOME), 0);
}

#[test]
fn an_expert_dropped_meanwhile_fails_over_to_a_replica() {
    let mut home = home(&[&[0]], &[(0, &[1, 2])]);
    let here = home.asks_one(CallInput::Start);
    let there = home.asks_one(here.not_held(0));
    assert_eq!(there.node, NodeId(2));
    home.completes(there.done());
}

#[test]
fn a_fault_of_this_nodes_engine_ends_the_call() {
    let results = [
        Err(LocalError::Engine("the compute thread has stopped".into())),
        Err(LocalError::NotHeld(9)),
        Ok(ExpertSums::default()),
    ];
    for sums in results {
        let mut home = home(&[&[0, 1]], &[(0, &[1, 2]), (1, &[2])]);
        let [here, there] = home.asked(CallInput::Start).try_into().expect("here and there");
        let outcome = home.finishes(CallInput::Computed { attempt: here.attempt, sums });
        assert_matches!(outcome, Err(CallError::Engine(_)));
        assert_eq!(home.hosts.rows_in_flight(NodeId(2)), 0);
        assert_eq!(home.handle(there.done()), []);
    }
}

#[test]
fn cancelling_a_call_ends_it_and_clears_its_rows_in_flight() {
    let mut home = home(&[&[0, 1]], &[(0, &[2]), (1, &[3])]);
    let [two, three] = home.asked(CallInput::Start).try_into().expect("two hosts");
    assert_eq!(home.hosts.rows_in_flight(NodeId(3)), 1);
    let due = home.pauses(two.broken());
    assert_eq!(home.finishes(CallInput::Cancelled), Err(CallError::Cancelled));
    assert_eq!(home.hosts.rows_in_flight(NodeId(3)), 0);
    for input in [due, three.done(), three.late(), CallInput::Start, home.mesh_changed(), CallInput::Cancelled] {
        assert_eq!(home.handle(input), []);
    }
}

#[test]
fn an_outcome_of_the_wrong_kind_is_ignored() {
    let mut home = home(&[&[0, 1]], &[(0, &[1]), (1, &[2])]);
    let [here, there] = home.asked(CallInput::Start).try_into().expect("here and there");
    assert_eq!(home.handle(CallInput::DeadlineReached { attempt: here.attempt }), []);
    assert_eq!(home.handle(CallInput::Computed { attempt: there.attempt, sums: Ok(there.sums.clone()) }), []);
    home.handle(here.done());
    home.completes(there.done());
}

#[test]
fn a_reply_updates_the_hosts_speed_estimate() {
    let mut home = home(&[&[0], &[0]], &[(0, &[2])]);
    let two = home.asks_one(CallInput::Start);
    home.now += Duration::from_millis(9);
    home.completes(two.done());
    let estimate = home.hosts.estimate(NodeId(2), Some(Duration::ZERO), 1);
    assert_eq!(estimate, Duration::from_millis(4), "8 ms beyond the round trip, for two rows");
}
