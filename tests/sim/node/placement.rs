//! Plans and hosts the experts of a simulated mesh that has one model.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coel_gossip::membership::liveness::Liveness;
use coel_node::deployment::hosting::machine::correction;
use coel_node::deployment::hosting::steps;
use coel_node::util::ids::peer_id;
use coel_placement::{Effect, HomeReport, Leader, MemberFacts, PlanFacts};
use coel_store::{Command, Log, MeshState, ModelSnapshot, NodeId, Outcome, Presence, Update};

use super::{Node, PROPOSE_DEADLINE, Setup};
use crate::model::{self, MODEL};

const LEADER_PERIOD: Duration = Duration::from_millis(500);

/// The state of the default model. Without a scene, no other model is placed.
fn snapshot(state: Arc<MeshState>) -> ModelSnapshot {
    ModelSnapshot::new(state.default.unwrap_or(MODEL), state)
}

/// This node's view of the mesh. Every node offers the same memory.
fn facts(node: &Node, log: &Log, room: u64) -> PlanFacts {
    let state = log.state().borrow().clone();
    let liveness = node.liveness.lock().unwrap().clone();
    let member = |(&id, member): (&NodeId, &coel_store::Member)| {
        use coel_placement::Liveness as Placed;
        let seen = match peer_id(&member.peer).and_then(|peer| liveness.get(&peer).copied()) {
            _ if id == log.node_id() => Placed::Up,
            Some(Liveness::Up) => Placed::Up,
            Some(Liveness::Suspect) => Placed::Suspect,
            Some(Liveness::Down) | None => Placed::Down,
        };
        let offer = (seen != Placed::Down || id == log.node_id()).then(|| model::offer(room));
        (id, MemberFacts { liveness: seen, offer })
    };
    let members = state.members.iter().map(member).collect();
    let leader = *log.leader().borrow();
    let has_model = state.models.contains_key(&MODEL);
    let model = has_model.then(model::facts);
    let reports = Arc::new(BTreeMap::from([(log.node_id(), HomeReport::default())]));
    let mut allowances = node.allowances.lock().unwrap().clone();
    allowances.insert(log.node_id(), node.perceived.lock().unwrap().1);
    let state = snapshot(state);
    PlanFacts { node: log.node_id(), leader, members, state, model, reports, allowances, ..PlanFacts::default() }
}

pub(super) async fn lead(setup: Setup, node: Node, log: Log) {
    let mut leader = Leader::default();
    loop {
        let facts = facts(&node, &log, setup.room);
        let decisions = leader.decide(&facts, setup.simulation.now());
        for effect in decisions.effects {
            match effect {
                Effect::ReconcileVoters(presence) => {
                    let presence = if setup.faults.promotes_dead_learners { everyone(&facts) } else { presence };
                    let _ = log.reconcile(presence).await;
                }
                Effect::Propose { command, .. } => {
                    if let Ok(Outcome::Epoch(epoch)) = log.propose(command, PROPOSE_DEADLINE).await
                        && !decisions.moves.is_empty()
                    {
                        let mut moves = decisions.moves.clone();
                        moves.iter_mut().for_each(|record| record.epoch = epoch);
                        let _ = log.update(Update::Moves(moves), PROPOSE_DEADLINE).await;
                    }
                }
                Effect::Forget(node) => {
                    let _ = log.propose(Command::Forget { node }, PROPOSE_DEADLINE).await;
                }
                Effect::Report(_) => {}
            }
        }
        setup.simulation.sleep(LEADER_PERIOD).await;
    }
}

/// A presence that reports every member as up, even dead ones.
fn everyone(facts: &PlanFacts) -> Presence {
    let all: BTreeSet<NodeId> = facts.state.members.keys().copied().collect();
    Presence { steady: all.clone(), up: all, lost: BTreeSet::new() }
}

/// Loads the experts that the placement assigns to this node, and drops the others.
pub(super) async fn host(setup: Setup, node: Node, log: Log) {
    let mut states = log.state();
    loop {
        let state = states.borrow_and_update().clone();
        let assigned = steps::assigned_to(&state, MODEL, log.node_id()).unwrap_or_default();
        let next = {
            let mut held = node.port.held.lock().unwrap();
            for expert in steps::to_drop(&assigned, &held) {
                held.remove(&expert);
            }
            steps::to_load(&assigned, &held, |_| true).into_iter().flatten().next()
        };
        if let Some((expert, precision)) = next {
            let fetch = 10 + setup.simulation.random() % 90;
            setup.simulation.sleep(Duration::from_millis(fetch)).await;
            node.port.held.lock().unwrap().insert(expert, precision);
            setup.checker.reported_ready(log.node_id(), expert, precision);
            node.changed.send_replace(());
        } else if states.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps the log's record of this node's ready replicas accurate.
pub(super) async fn claim(setup: Setup, node: Node, log: Log) {
    let (mut states, mut changes) = (log.state(), node.changed.subscribe());
    loop {
        changes.borrow_and_update();
        let state = snapshot(states.borrow_and_update().clone());
        let held = node.port.held.lock().unwrap().clone();
        if let Some(command) = correction(&state, log.node_id(), &held, Some(MODEL), true)
            && log.propose(command, PROPOSE_DEADLINE).await.is_err()
        {
            setup.simulation.sleep(Duration::from_secs(1)).await;
            continue;
        }
        tokio::select! {
            biased;
            changed = states.changed() => if changed.is_err() { return },
            _ = changes.changed() => {}
        }
        setup.simulation.sleep(Duration::from_millis(200)).await;
    }
}
