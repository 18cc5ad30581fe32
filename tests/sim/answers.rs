//! Simulated requests: chains of expert calls whose outputs are hashes of their inputs.
//!
//! One wrong or duplicated row therefore changes every later token. The calls use the node's real state machine; hosts
//! compute hashes instead of matmuls.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coel_calls::call::{AttemptId, CallEffect, CallError, CallInput, LayerCall, LocalError};
use coel_calls::dispatch::LayerReplicas;
use coel_calls::hosts::HostTable;
use coel_calls::wait::{ExpertWait, WaitStep};
use coel_calls::wire::{ReplyHeader, decode_call, decode_reply, encode_done, encode_reply};
use coel_common::router::Route;
use coel_common::sums::{ExpertSums, SumStep};
use coel_gossip::Frame;
use coel_gossip::membership::liveness::Liveness;
use coel_model::nn::expert_call::ExpertCall;
use coel_node::util::ids::peer_id;
use coel_store::simulation::Simulation;
use coel_store::{ExpertId, NodeId};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use futures::{FutureExt, future};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::checker::Checker;
use crate::model::{EXPERTS, Held, LAYERS, MODEL};
use crate::network::{Network, Port};
use crate::node::Node;

const TOKENS: u32 = 3;
const EXPERTS_PER_TOKEN: u16 = 2;
/// A host's compute time per call.
const COMPUTE: Duration = Duration::from_millis(2);

fn hash(parts: &[u32]) -> u32 {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(&part.to_le_bytes());
    }
    u32::from_le_bytes(*hasher.finalize().as_bytes().first_chunk().expect("32 bytes"))
}

/// An expert's output for a one-element row. It is a small integer, so that sums are exact.
fn output(expert: ExpertId, row: f32) -> f32 {
    (hash(&[expert.layer.into(), expert.index.into(), row.to_bits()]) & 0xffff) as f32
}

/// The experts that a row is routed to, ascending.
fn routes(layer: u16, row: f32) -> Vec<u16> {
    let first = (hash(&[layer.into(), row.to_bits()]) % u32::from(EXPERTS)) as u16;
    let mut experts: Vec<u16> = (0..EXPERTS_PER_TOKEN).map(|nth| (first + nth) % EXPERTS).collect();
    experts.sort_unstable();
    experts
}

fn next_row(row: f32, outputs: f32) -> f32 {
    (hash(&[row.to_bits(), outputs.to_bits()]) & 0xffff) as f32
}

/// The reference completion of a prompt, without any faults.
fn undisturbed(prompt: u32) -> Vec<f32> {
    let mut row = prompt as f32;
    let token = |_| {
        for layer in 0..LAYERS {
            let sum = routes(layer, row).into_iter().map(|index| output(ExpertId::new(layer, index), row)).sum();
            row = next_row(row, sum);
        }
        row
    };
    (0..TOKENS).map(token).collect()
}

/// A home that serves one request.
pub struct Home {
    pub simulation: Simulation,
    pub network: Network,
    pub checker: Checker,
    pub node: Node,
    /// Planted bug: a host's reply is added twice.
    pub counts_twice: bool,
}

impl Home {
    /// Generates the completion of a prompt. Tokens that differ from the reference are a violation; a failed request is
    /// not.
    pub async fn answer(self, prompt: u32) {
        let hosts = Arc::new(Mutex::new(HostTable::default()));
        let (mut row, mut tokens, mut waits) = (prompt as f32, Vec::new(), ExpertWait::default());
        for _ in 0..TOKENS {
            for layer in 0..LAYERS {
                let experts = routes(layer, row);
                let sum = loop {
                    match self.call(layer, row, &experts, &hosts).await {
                        Ok(sum) => break sum,
                        Err(CallError::Unavailable { .. }) => {
                            if !self.wait(layer, &experts, &mut waits).await {
                                return;
                            }
                        }
                        Err(_) => return,
                    }
                };
                row = next_row(row, sum);
            }
            tokens.push(row);
        }
        self.checker.answered();
        if tokens != undisturbed(prompt) {
            self.checker.violated(format!("prompt {prompt} was completed with wrong tokens"));
        }
    }

    async fn wait(&self, layer: u16, experts: &[u16], waits: &mut ExpertWait) -> bool {
        loop {
            let Some(replicas) = self.replicas(layer, experts) else { return false };
            match waits.step(&replicas, self.simulation.now()) {
                WaitStep::Retry => return true,
                WaitStep::GiveUp(_) => return false,
                WaitStep::Wait(time) => self.simulation.sleep(time.min(Duration::from_millis(200))).await,
            }
        }
    }

    fn replicas(&self, layer: u16, experts: &[u16]) -> Option<LayerReplicas> {
        let (log, state) = (self.node.log()?, self.node.state()?);
        let liveness = self.node.liveness.lock().unwrap().clone();
        let is_live = |node: &NodeId| {
            let peer = state.members.get(node).and_then(|member| peer_id(&member.peer));
            peer.and_then(|peer| liveness.get(&peer)).is_some_and(|liveness| *liveness != Liveness::Down)
        };
        let live = state.members.keys().copied().filter(is_live).map(|node| (node, None)).collect();
        let held = self.node.port.held.lock().unwrap().clone();
        let placement = state.default_record().placement.as_ref();
        Some(LayerReplicas::from_placement(log.node_id(), layer, experts.iter().copied(), placement, &held, live))
    }

    /// The sum of the experts' outputs for a row.
    async fn call(&self, layer: u16, row: f32, experts: &[u16], hosts: &Mutex<HostTable>) -> Result<f32, CallError> {
        let replicas = self.replicas(layer, experts).ok_or(CallError::Cancelled)?;
        let route = |&expert: &u16| Route { expert, weight: 1.0 };
        let (routes, steps) = (vec![experts.iter().map(route).collect()], vec![SumStep::below(&[row])]);
        let call = ExpertCall { layer, hidden: 1, rows: vec![row], routes, steps };
        let mut call = LayerCall::new(MODEL, call, replicas);
        let mut rng = StdRng::seed_from_u64(self.simulation.random());
        let mut pending = FuturesUnordered::<BoxFuture<'static, CallInput>>::new();
        let (mut input, mut twice, mut asked) = (CallInput::Start, 0.0, BTreeMap::new());
        loop {
            if self.counts_twice
                && let CallInput::Reply { attempt, frame } = &input
                && let Ok((ReplyHeader::Done { .. }, Some(sums))) = decode_reply(frame, &asked[attempt])
            {
                twice += sums.total()[0];
            }
            let effects = call.handle(input, &mut hosts.lock().unwrap(), self.simulation.now(), &mut rng);
            for effect in effects {
                match effect {
                    CallEffect::Send { attempt, host, frame, deadline } => {
                        asked.insert(attempt, decode_call(&frame).expect("a valid call"));
                        pending.push(self.send(attempt, host, frame, deadline));
                    }
                    CallEffect::Compute { attempt, experts } => {
                        let sums = compute(&experts, &self.node.port.held.lock().unwrap());
                        let sums = sums.map_err(|missing| LocalError::NotHeld(missing[0].index));
                        pending.push(future::ready(CallInput::Computed { attempt, sums }).boxed());
                    }
                    CallEffect::ArmSecondChance { chance, after } => {
                        let due = self.simulation.sleep(after);
                        pending.push(due.map(move |()| CallInput::SecondChanceDue { chance }).boxed());
                    }
                    CallEffect::Report { .. } => {}
                    CallEffect::Finish(outcome) => return outcome.map(|outputs| outputs.sums.total()[0] + twice),
                }
            }
            input = pending.next().await.expect("a call that has not finished waits for something");
        }
    }

    /// Sends a call to a host, and resolves to its reply, a failure or the deadline.
    fn send(
        &self,
        attempt: AttemptId,
        host: NodeId,
        frame: Frame,
        deadline: Duration,
    ) -> BoxFuture<'static, CallInput> {
        let peer = self.node.state().and_then(|state| peer_id(&state.members.get(&host)?.peer));
        let Some(peer) = peer else {
            return future::ready(CallInput::Failed { attempt, reason: "no member".into() }).boxed();
        };
        let simulation = self.simulation.clone();
        let asked = self.network.ask(&self.node.port, peer, move |there: Port| serve(simulation, there, frame).boxed());
        let until = self.simulation.sleep(deadline);
        async move {
            match future::select(asked, until).await {
                future::Either::Left((Ok(frame), _)) => CallInput::Reply { attempt, frame },
                future::Either::Left((Err(reason), _)) => CallInput::Failed { attempt, reason },
                future::Either::Right(_) => CallInput::DeadlineReached { attempt },
            }
        }
        .boxed()
    }
}

/// A host's side of a call.
async fn serve(simulation: Simulation, there: Port, frame: Frame) -> Option<Frame> {
    let call = decode_call(&frame).ok()?;
    simulation.sleep(COMPUTE).await;
    let sums = compute(&call.experts, &there.held.lock().unwrap());
    Some(match sums {
        Ok(sums) => encode_done("simulated/exact", 0, &sums, call.sums),
        Err(missing) => encode_reply(&ReplyHeader::NotHeld(missing)),
    })
}

/// The sums of a call with one-element rows, or the experts that are not held.
fn compute(call: &ExpertCall, held: &Held) -> Result<ExpertSums, Vec<ExpertId>> {
    let id = |route: &Route| ExpertId::new(call.layer, route.expert);
    let missing: Vec<ExpertId> = call.routes.iter().flatten().map(id).filter(|id| !held.contains_key(id)).collect();
    if !missing.is_empty() {
        return Err(missing);
    }
    let rows = call.routes.iter().zip(&call.rows);
    let outputs = rows.flat_map(|(routes, row)| routes.iter().map(|route| output(id(route), *row)));
    Ok(call.sums(&outputs.collect::<Vec<_>>()))
}
