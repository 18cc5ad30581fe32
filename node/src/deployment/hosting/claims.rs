//! Keeps what the log says of this node's replicas and stages true: which are ready, and at which precision.
//!
//! Owns [`follow`], a task of its own, so that loading never waits for the log: without a leader nothing can be reported, and what
//! is held serves all the same. Decisions are in [`correction`], which is pure. Invariant: what is reported ready was held
//! when it was reported.

use std::collections::BTreeMap;
use std::time::Duration;

use coel_store::{Command, Deployment, ExpertId, ModelId, NodeId, RunningStage, State, Update};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::allotment::{is_sole_model, resident};
use super::{HeldExperts, Loaded, steps};
use crate::mesh::{MeshView, ProposalError};
use crate::placement::model_to_serve;

/// How long to gather experts for one log entry. Others can use the first while the last are being loaded.
const GATHER: Duration = Duration::from_millis(200);
/// The longest time to gather.
const GATHER_MAX: Duration = Duration::from_secs(1);
/// Pause before a report that failed is made again.
const RETRY: Duration = Duration::from_secs(1);

/// Reports to the log until the node stops.
pub async fn follow(view: MeshView, loaded: Loaded) {
    let (mut state, mut held, mut model) = (view.log().state(), loaded.held_changes(), loaded.model_changes());
    let (mut extensions, mut running) = (view.log().extensions(), loaded.running());
    loop {
        // Read before the experts, so that a stage is reported after the experts that it had loaded.
        let stages = running.borrow_and_update().clone();
        let (agreed, now) = (state.borrow_and_update().clone(), held.borrow_and_update().clone());
        let serving = model.borrow_and_update().as_ref().map(|model| model.meta.id);
        // The log refuses reports of an unloaded model, whose engines may still be finishing requests.
        let (is_loaded, mut is_refused) = (resident(&view).is_some(), false);
        let command = correction_with(&agreed, view.node(), &now, serving, loaded.whole().is_some());
        if let Some(command) = command.filter(|_| is_loaded) {
            let Some(proposed) = unless_outdated(&view, &mut held, view.propose(command)).await else { continue };
            match proposed {
                // This node's own copy of the state has it in a moment.
                Ok(_) => {}
                // The placement has changed meanwhile, and so has what there is to say.
                Err(ProposalError::Refused { refusal }) => {
                    debug!(%refusal, "a report is out of date");
                    is_refused = true;
                }
                Err(error) => {
                    debug!(%error, "the log cannot be told what is ready; trying again");
                    sleep(RETRY).await;
                    continue;
                }
            }
        }
        let (node, deployed) = (view.node(), extensions.borrow_and_update().clone());
        if let Some((model, _)) = model_to_serve(&agreed).filter(|_| is_loaded && agreed.members.contains_key(&node))
            && let Some(stages) = stage_correction(deployed.deployment(model), node, stages)
                .or_else(|| lost_trunk(&view, &agreed, deployed.deployment(model)).then(BTreeMap::new))
        {
            let report = view.update(Update::Running { model, node, stages });
            let Some(reported) = unless_outdated(&view, &mut running, report).await else { continue };
            if let Err(error) = reported {
                debug!(%error, "the log cannot be told which stages run; trying again");
                sleep(RETRY).await;
                continue;
            }
        }
        let changed = tokio::select! {
            changed = extensions.changed() => changed,
            changed = running.changed() => changed,
            changed = state.changed() => changed,
            changed = held.changed() => changed,
            changed = model.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
        // Until nothing more comes for a moment. Requests wait for a model that is loaded on demand, so it reports as soon as it can.
        let (until, hurries) = (Instant::now() + GATHER_MAX, !is_refused && !is_sole_model(&view, &loaded));
        while Instant::now() < until && !(hurries && is_complete(&view, &loaded)) {
            let more = async {
                tokio::select! {
                    changed = held.changed() => changed,
                    changed = model.changed(), if hurries => changed,
                }
            };
            if !matches!(timeout(GATHER, more).await, Ok(Ok(()))) {
                break;
            }
        }
    }
}

/// Abandons a report that has to wait for a leader once its `source` changes. A node that restarts during an election would
/// otherwise withdraw what it has loaded again by then, and its peers would refuse requests until its next report.
async fn unless_outdated<S, T>(
    view: &MeshView,
    source: &mut watch::Receiver<S>,
    report: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        reported = report => Some(reported),
        Ok(()) = source.changed(), if view.leader().is_none() => None,
    }
}

/// Whether the node holds all that it is assigned, so that there is nothing more to gather.
fn is_complete(view: &MeshView, loaded: &Loaded) -> bool {
    let assigned = loaded.model().and_then(|model| steps::assigned(&view.state(), model.meta.id, view.node()));
    assigned.is_some_and(|assigned| assigned == *loaded.held())
}

/// What to tell the log where it is wrong about `node`, which holds these experts of the model that it serves. What is no longer held is
/// taken back first, so that nobody asks in vain.
pub fn correction(state: &State, node: NodeId, held: &HeldExperts, serving: Option<ModelId>) -> Option<Command> {
    correction_with(state, node, held, serving, true)
}

/// Whether the log lists this node's whole trunk although the node has restarted too small for it. An empty list of stages takes
/// that back.
fn lost_trunk(view: &MeshView, state: &State, deployment: &Deployment) -> bool {
    let node = view.node();
    !deployment.is_staged()
        && state.placement.as_ref().is_some_and(|placement| placement.trunk_ready.contains(&node))
        && view.offer_of(node, None).is_some_and(|offer| offer.trunk.is_none())
        && view.context().stage_offers.contains_key(&node)
}

/// The stages to report, if the log lists others for `node` than those of `running` that it is still assigned.
fn stage_correction(
    deployment: &Deployment,
    node: NodeId,
    mut running: BTreeMap<u8, RunningStage>,
) -> Option<BTreeMap<u8, RunningStage>> {
    running.retain(|device, running| {
        deployment.stages_of(node).any(|(own, stage)| own == *device && stage.layers == running.stage.layers)
    });
    let listed = deployment.running.iter().filter(|(slot, _)| slot.node == node);
    let is_told = listed.map(|(slot, stage)| (&slot.device, stage)).eq(&running);
    (!is_told).then_some(running)
}

/// Like [`correction`], for a node that may lack the whole `trunk`.
fn correction_with(
    state: &State,
    node: NodeId,
    held: &HeldExperts,
    serving: Option<ModelId>,
    trunk: bool,
) -> Option<Command> {
    // One that has left speaks for itself no more. Each word would be refused, and be one entry more in the log, which is news again.
    let placement = state.placement.as_ref().filter(|_| state.members.contains_key(&node))?;
    let serves = serving == Some(placement.model);
    let holds = |expert: &ExpertId| if serves { held.get(expert).copied() } else { None };
    let lost = placement.of(node).filter(|(expert, replica)| replica.ready.is_some() && holds(expert).is_none());
    let experts: Vec<_> = lost.map(|(expert, _)| expert).collect();
    if !experts.is_empty() {
        return Some(Command::NotReady { node, experts });
    }
    if !serves {
        return None;
    }
    let news = placement.of(node).filter_map(|(expert, replica)| {
        let now = holds(&expert)?;
        (replica.ready != Some(now)).then_some((expert, now))
    });
    let experts: BTreeMap<_, _> = news.collect();
    let is_told = experts.is_empty() && (!trunk || placement.trunk_ready.contains(&node));
    (!is_told).then_some(Command::Ready { node, epoch: placement.epoch, experts, trunk })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use coel_store::{Epoch, Member, Peer, Placement, Precision, Replica, Slot, Stage};

    use super::*;

    const NODE: NodeId = NodeId(2);
    const MODEL: ModelId = ModelId([1; 32]);

    fn expert(index: u16) -> ExpertId {
        ExpertId::new(0, index)
    }

    /// A placement of experts on the node, each at Q8, with what the log says of them.
    fn placed(experts: &[(u16, Option<Precision>)], trunk: bool) -> State {
        let replica = |ready| BTreeMap::from([(NODE, Replica { precision: Precision::Q8, ready })]);
        let replicas = experts.iter().map(|&(index, ready)| (expert(index), replica(ready))).collect();
        let trunk_ready = if trunk { BTreeSet::from([NODE]) } else { BTreeSet::new() };
        let placement = Placement { epoch: Epoch(3), model: MODEL, replicas, trunk_ready };
        let member = Member { peer: Peer(vec![2]), name: "node-2".into(), addresses: vec![], ..Member::default() };
        State { placement: Some(placement), members: BTreeMap::from([(NODE, member)]), ..State::default() }
    }

    fn held(experts: &[(u16, Precision)]) -> HeldExperts {
        experts.iter().map(|&(index, precision)| (expert(index), precision)).collect()
    }

    #[test]
    fn what_is_not_held_any_more_is_taken_back_before_anything_is_reported() {
        use Precision::{Q4, Q8};
        let state = placed(&[(0, Some(Q8)), (1, None), (2, Some(Q8))], true);
        let back = |experts: &[u16]| {
            let experts = experts.iter().copied().map(expert).collect();
            Some(Command::NotReady { node: NODE, experts })
        };
        assert_eq!(correction(&state, NODE, &held(&[]), None), back(&[0, 2]), "a restart");
        assert_eq!(correction(&state, NODE, &held(&[(1, Q4), (2, Q8)]), Some(MODEL)), back(&[0]));
        assert_eq!(correction(&state, NODE, &held(&[(0, Q8), (2, Q8)]), Some(ModelId([9; 32]))), back(&[0, 2]));
    }

    #[test]
    fn a_node_without_the_whole_trunk_reports_only_its_experts() {
        let (state, now) = (placed(&[(0, None)], false), held(&[(0, Precision::Q8)]));
        let ready = Command::Ready { node: NODE, epoch: Epoch(3), experts: now.clone(), trunk: false };
        assert_eq!(correction_with(&state, NODE, &now, Some(MODEL), false), Some(ready));
        assert_eq!(correction_with(&state, NODE, &held(&[]), Some(MODEL), false), None);
    }

    #[test]
    fn a_stage_is_reported_once_and_taken_back_after_a_restart() {
        let running = |layers, kv_tokens| RunningStage::new(Stage::new(layers, Precision::Q8), kv_tokens);
        let own = |layers, kv_tokens| BTreeMap::from([(1, running(layers, kv_tokens))]);
        let mut deployment = Deployment::default();
        deployment.stages.insert(Slot::new(NODE, 1), Stage::new(0..2, Precision::Q4));
        deployment.running.insert(Slot::new(NodeId(9), 0), running(2..4, 16));
        assert_eq!(stage_correction(&deployment, NODE, own(0..3, 16)), None, "it is the previous layout's");
        assert_eq!(stage_correction(&deployment, NODE, own(0..2, 16)), Some(own(0..2, 16)));
        deployment.running.insert(Slot::new(NODE, 1), running(0..2, 16));
        assert_eq!(stage_correction(&deployment, NODE, own(0..2, 16)), None);
        assert_eq!(stage_correction(&deployment, NODE, own(0..2, 32)), Some(own(0..2, 32)));
        assert_eq!(stage_correction(&deployment, NODE, BTreeMap::new()), Some(BTreeMap::new()));
    }

    #[test]
    fn what_is_held_is_reported_at_its_precision_and_once() {
        use Precision::{Q4, Q8};
        let state = placed(&[(0, Some(Q8)), (1, None), (2, Some(Q4))], true);
        let now = held(&[(0, Q8), (1, Q4), (2, Q8), (7, Q8)]);
        let experts = held(&[(1, Q4), (2, Q8)]);
        let ready = Command::Ready { node: NODE, epoch: Epoch(3), experts, trunk: true };
        assert_eq!(correction(&state, NODE, &now, Some(MODEL)), Some(ready), "7 is not assigned");
        let told = placed(&[(0, Some(Q8)), (1, Some(Q4)), (2, Some(Q8))], true);
        assert_eq!(correction(&told, NODE, &now, Some(MODEL)), None);
        assert_eq!(correction(&placed(&[(0, None)], false), NODE, &held(&[(0, Q8)]), None), None, "nothing serves yet");
        let trunk = Command::Ready { node: NODE, epoch: Epoch(3), experts: BTreeMap::new(), trunk: true };
        assert_eq!(correction(&placed(&[(0, None)], false), NODE, &held(&[]), Some(MODEL)), Some(trunk));
        assert_eq!(correction(&State::default(), NODE, &now, Some(MODEL)), None, "nothing is placed");
        let mut left = placed(&[], false);
        left.members.clear();
        assert_eq!(correction(&left, NODE, &now, Some(MODEL)), None, "it is no member any more");
    }
}
