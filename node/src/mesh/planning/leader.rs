//! Drives the [`Leader`] state machine: gathers its inputs and executes its effects.
//!
//! No decisions are made here. The state machine steps after every change. On the leader it also steps periodically,
//! because changes to the Raft group send no notification. A node runs one instance for membership and one for each
//! loaded model.

mod backoff;
mod wakeups;

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::ops::Range;
use std::time::{Duration, Instant};

use coel_base::system::run_blocking;
use coel_model::system::guest::at_compute_priority;
use coel_os::process::trim_heap;
use coel_placement::size::Size;
use coel_placement::{Decisions, Effect, Leader, LeaderReport, PlanFacts};
use coel_store::{Command, Epoch, Move, NodeId, Outcome, Stages, Update};
use tokio::sync::watch;
use tracing::{info, warn};

use self::backoff::Backoff;
use self::wakeups::Wakeups;
use crate::mesh::view::polling::Pace;
use crate::mesh::{MeshView, ModelView, PROPOSE_DEADLINE, now_ms};
use crate::util::scale::FEW_EXPERTS;

/// Shortens the windows over which the leader averages the load, so that a test need not keep it up for minutes.
const TEST_WINDOW_VARIABLE: &str = "COEL_TEST_WINDOW_MS";

/// Keeps the voters and the members up to date while this node leads.
pub(crate) async fn run_membership(view: MeshView) {
    let mut leader = Leader::default();
    let mut pace = Pace::new(&view);
    let mut changes = view.changes();
    loop {
        let facts = view.membership_facts();
        for effect in leader.decide_membership(&facts, Instant::now()) {
            change_members(&view, effect).await;
        }
        changes.end_reaction();
        pace.sleep(wakeups::PERIOD, || !facts.leads).await;
        if !facts.leads && !changes.changed_ignoring_measurements().await {
            return;
        }
    }
}

/// Places the model while this node leads. Call it again each time the model is loaded.
pub(crate) async fn run_model(view: &ModelView, report: &watch::Sender<LeaderReport>) {
    let mut planner = Planner { leader: new_leader(), backoff: Backoff::default() };
    let mut wakeups = Wakeups::new(view);
    loop {
        wakeups.mark_seen();
        let facts = view.planning_inputs();
        let leads = facts.leads();
        let decisions = planner.decide_placement(view, facts).await;
        let has_work = !leads || decisions != Decisions::default();
        apply(view, decisions, report).await;
        wakeups.pause(has_work, leads).await;
        if !leads && !wakeups.until_mesh_changes().await {
            return;
        }
    }
}

fn new_leader() -> Leader {
    let window_ms = std::env::var(TEST_WINDOW_VARIABLE).ok().and_then(|text| text.parse::<NonZeroU32>().ok());
    window_ms.map(|ms| Leader::with_load_window(Duration::from_millis(ms.get().into()))).unwrap_or_default()
}

/// The state machine, and the backoff of its placement steps.
struct Planner {
    leader: Leader,
    backoff: Backoff,
}

impl Planner {
    /// Plans the model if a step is due. Effects on the membership are left to that driver.
    async fn decide_placement(&mut self, view: &ModelView, facts: PlanFacts) -> Decisions {
        if !self.backoff.is_due(&facts, Instant::now()) || self.leader.stays_idle(&facts, Instant::now()) {
            return Decisions::default();
        }
        let shares_cpu = facts.leads() && competes_with_requests(view);
        let mut decisions = self.plan_on_blocking_thread(facts, shares_cpu).await;
        if let Some(explanation) = self.leader.take_explanation() {
            tracing::debug!("planned {explanation}");
        }
        decisions.effects.retain(|effect| !matches!(effect, Effect::ReconcileVoters(_) | Effect::Forget(_)));
        if decisions != Decisions::default() {
            self.backoff = Backoff::default();
        }
        decisions
    }

    async fn plan_on_blocking_thread(&mut self, facts: PlanFacts, shares_cpu: bool) -> Decisions {
        let mut leader = std::mem::take(&mut self.leader);
        let (leader, decisions) = run_blocking(move || {
            let mut plan = || leader.decide(&facts, Instant::now());
            let decisions = if shares_cpu { at_compute_priority(plan) } else { plan() };
            (leader, decisions)
        })
        .await;
        self.leader = leader;
        decisions
    }
}

/// Whether planning would delay running requests. A large model takes longer to plan than a token takes to decode.
fn competes_with_requests(view: &ModelView) -> bool {
    let has_requests = |model| view.members_of(model).values().any(|member| member.requests_running > 0);
    view.expert_count() > FEW_EXPERTS && view.mesh().models.keys().copied().any(has_requests)
}

/// Carries out the decisions of one step, the change of stages first.
async fn apply(view: &ModelView, decisions: Decisions, report: &watch::Sender<LeaderReport>) {
    let Decisions { update, effects, moves, .. } = decisions;
    if let Some(update) = update.filter(|_| !view.is_placement_held()) {
        change_stages(view, update, &moves).await;
    }
    for effect in effects {
        match effect {
            Effect::Propose { .. } if view.is_placement_held() => {}
            Effect::Propose { command, nodes, paged_bytes } => {
                propose(view, command, nodes, &paged_bytes, &moves).await
            }
            Effect::Report(latest) => publish(view, latest, report),
            Effect::ReconcileVoters(_) | Effect::Forget(_) => {}
        }
    }
    if !moves.is_empty() && view.expert_count() > FEW_EXPERTS {
        run_blocking(trim_heap).await;
    }
}

/// Prepares, withdraws or deploys a layout. A refusal means that the inputs were stale, and the layout is planned
/// again.
async fn change_stages(view: &ModelView, update: Update, moves: &[Move]) {
    let (what, stages, epoch) = match &update {
        Update::Deploy { expect, layout, .. } => ("deployed", describe(view, &layout.stages), Some(expect.next())),
        Update::Prepare { layout: Some(layout), .. } => ("preparing", describe(view, &layout.stages), None),
        Update::Considered { offers, .. } => ("planned with", format!("{} offer(s)", offers.len()), None),
        _ => ("withdrew", "the pending layout".to_owned(), None),
    };
    match view.update(update).await {
        Ok(()) => {
            info!("{what} {stages}");
            if let Some(epoch) = epoch {
                record(view, moves, epoch).await;
            }
        }
        Err(error) => info!(%error, "cannot change the stages; planning again"),
    }
}

fn describe(view: &MeshView, stages: &Stages) -> String {
    let labels = view.mesh().labels();
    let each = stages.iter().map(|(slot, stage)| {
        let name = labels.get(slot.node).unwrap_or("a former member");
        let Range { start, end } = stage.layers;
        format!("layers {start}-{} at {} on {name} (device {})", end - 1, stage.trunk, slot.device)
    });
    if stages.is_empty() { "a layout without stages".to_owned() } else { each.collect::<Vec<_>>().join(", ") }
}

/// Puts the causes of the placement change at `epoch` into the log.
async fn record(view: &ModelView, moves: &[Move], epoch: Epoch) {
    let Some(model) = view.snapshot().registered_id().filter(|_| !moves.is_empty()) else { return };
    let mut moves = moves.to_vec();
    let at_ms = now_ms();
    for change in &mut moves {
        change.epoch = epoch;
        change.at_ms = at_ms;
    }
    if let Err(error) = view.update(Update::ModelMoves { model, moves }).await {
        warn!(%error, %epoch, "cannot record the cause of a placement change");
    }
}

/// Proposes a placement that was planned for this many `nodes`, and records its `moves` if the log accepts it.
async fn propose(
    view: &ModelView,
    command: Command,
    nodes: usize,
    paged_bytes: &BTreeMap<NodeId, u64>,
    moves: &[Move],
) {
    let paged = describe_paging(view, paged_bytes);
    match view.place(command).await {
        Ok(Outcome::Epoch(epoch)) => {
            record(view, moves, epoch).await;
            if paged.is_empty() {
                info!(%epoch, nodes, "placed");
            } else {
                info!(%epoch, nodes, paged, "placed, with experts on disk");
            }
        }
        Ok(outcome) => info!(?outcome, "the placement changed before the plan arrived; planning again"),
        Err(error) => warn!(%error, "cannot propose the plan; retrying"),
    }
}

fn describe_paging(view: &MeshView, paged_bytes: &BTreeMap<NodeId, u64>) -> String {
    let labels = view.mesh().labels();
    let each = paged_bytes.iter().map(|(node, bytes)| format!("{} {}", labels.of(*node), Size(*bytes)));
    each.collect::<Vec<_>>().join(", ")
}

async fn change_members(view: &MeshView, effect: Effect) {
    match effect {
        Effect::ReconcileVoters(presence) => {
            if let Err(error) = view.log().reconcile(presence).await {
                warn!(%error, "cannot update the voters; retrying");
            }
        }
        // The member may have connected while the earlier effects ran.
        Effect::Forget(node) if view.is_awaited(node) => forget(view, node).await,
        Effect::Forget(_) | Effect::Propose { .. } | Effect::Report(_) => {}
    }
}

/// Removes a member that was admitted but never connected.
async fn forget(view: &MeshView, node: NodeId) {
    let name = view.mesh().members.get(&node).map(|member| member.name.clone()).unwrap_or_default();
    match view.log().propose(Command::Forget { node }, PROPOSE_DEADLINE).await {
        Ok(Outcome::Refused(refusal)) => info!(%node, name, %refusal, "the member is kept"),
        Ok(_) => warn!(%node, name, "removing a member that was admitted but never connected"),
        Err(error) => warn!(%error, "cannot remove a member that never connected; retrying"),
    }
}

fn publish(view: &MeshView, latest: LeaderReport, report: &watch::Sender<LeaderReport>) {
    if !latest.awaited.is_empty() {
        info!(
            members = view.mesh().labels().list(latest.awaited.iter().copied()),
            "waiting for members before placing their parts of the model elsewhere"
        );
    }
    report.send_replace(latest);
}
