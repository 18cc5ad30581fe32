//! Handles the requests that remove members, set precisions or run long work.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use coel_cloud::Waits;
use coel_placement::Unplaceable;
use coel_placement::models::Unloadable;
use coel_store::{
    Bounds, Command, ExpertId, MeshState, NodeId, Outcome, Peer, Precision, Preference, Refusal, RemovalKind,
};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use super::error::Disconnected;
use super::handles::{ModelHandles, NodeHandles};
use super::invites::OpenInvites;
use super::leave::leave;
use super::paging_notice::paging_notice;
use super::progress::{self, Reporter};
use super::{Conversation, Reply, keys, losses, settings};
use crate::catalog::progress::Report;
use crate::mesh::membership::members::FAREWELL;
use crate::mesh::membership::names::{find_member, to_forget};
use crate::mesh::view::Changes;
use crate::mesh::{MeshView, ModelView, PROPOSE_DEADLINE, ProposalError, now_ms};
use crate::weights;

/// Interval for retrying a member's removal, and for polling until it has taken effect.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs long work and sends its progress. The work is cancelled if the client disconnects.
pub(super) async fn run_with_progress<T, F>(
    conversation: &mut Conversation,
    waits: Waits,
    work: impl FnOnce(Reporter) -> F,
) -> anyhow::Result<Value>
where
    T: serde::Serialize,
    F: Future<Output = anyhow::Result<T>>,
{
    let (reporter, progress) = progress::channel();
    let work = work(reporter);
    forward_replies(conversation, progress, waits, async { json(&work.await?) }).await
}

/// Leaves the mesh and sends the progress. It continues if the client disconnects.
pub(super) async fn run_leave(conversation: &mut Conversation, node: &NodeHandles) -> anyhow::Result<()> {
    let (talk, mut said) = weights::Talk::new();
    let forward = async {
        while let Some(reply) = said.recv().await {
            conversation.say(&reply.into()).await;
        }
    };
    let (left, ()) = tokio::join!(Box::pin(leave(node, talk)), forward);
    left?;
    node.lifecycle.set_left();
    Ok(())
}

/// Runs a `coel weights` task. It is cancelled if the client disconnects.
pub(super) async fn run_weights_task(
    conversation: &mut Conversation,
    node: &NodeHandles,
    asked: Option<&str>,
    task: weights::Task,
    files: weights::ExportFiles,
) -> anyhow::Result<Value> {
    let (talk, said) = weights::Talk::new();
    let tools = node.weight_tools();
    let work = weights::run_named(&tools, asked, task, files, &talk);
    forward_replies(conversation, said, node.importer.cloud.waits(), work).await
}

/// Forwards the work's replies and the node's cloud retry notices to the client until the work ends. Cancels the work
/// if the client disconnects.
async fn forward_replies(
    conversation: &mut Conversation,
    mut said: mpsc::Receiver<impl Into<Reply>>,
    mut waits: Waits,
    work: impl Future<Output = anyhow::Result<Value>>,
) -> anyhow::Result<Value> {
    tokio::pin!(work);
    let answer = loop {
        tokio::select! {
            answer = &mut work => break answer,
            Some(reply) = said.recv() => conversation.say(&reply.into()).await,
            wait = waits.next() => conversation.report(wait.into()).await,
            () = conversation.closed() => return Err(Disconnected.into()),
        }
    };
    while let Ok(reply) = said.try_recv() {
        conversation.say(&reply.into()).await;
    }
    answer
}

pub(super) fn json(value: &impl serde::Serialize) -> anyhow::Result<Value> {
    Ok(serde_json::to_value(value)?)
}

pub(super) async fn propose(view: &MeshView, command: Command) -> anyhow::Result<()> {
    view.propose_for_person(command).await.map(drop).map_err(|error| anyhow!(error.describe(view)))
}

async fn propose_for(view: &ModelView, command: Command) -> anyhow::Result<()> {
    view.propose_for_person(command).await.map(drop).map_err(|error| anyhow!(error.describe(view)))
}

/// Commits a fixed placement for a benchmark, and suspends the planner.
pub(super) async fn place(view: &ModelView, replicas: Vec<(ExpertId, Vec<NodeId>)>) -> anyhow::Result<()> {
    let hosts = |nodes: Vec<NodeId>| nodes.into_iter().map(|node| (node, Precision::Exact)).collect();
    let replicas = replicas.into_iter().map(|(expert, nodes)| (expert, hosts(nodes))).collect();
    view.hold_placement(true);
    let placed =
        propose_for(view, Command::Place { expect: view.snapshot().epoch(), model: view.id(), replicas }).await;
    if placed.is_err() {
        view.hold_placement(false);
    }
    placed
}

/// Fails immediately if the mesh has lost its quorum.
pub(super) fn check_quorum(view: &MeshView) -> anyhow::Result<()> {
    view.quorum_lost().map_or(Ok(()), |why| Err(anyhow!(why)))
}

/// Removes the member `name`, and revokes its invites and, except for `keep_keys`, its API keys. Tells the client of
/// those, and of the weights that only that member had.
///
/// Revocations come first, because an interrupted command can be repeated only while the member is listed.
pub(super) async fn remove(
    conversation: &mut Conversation,
    node: &NodeHandles,
    kind: RemovalKind,
    name: &str,
    keep_keys: &[String],
) -> anyhow::Result<Value> {
    let view = &node.view;
    // Look up the member's copies first, since the removal drops them.
    let census = view.take_census().await;
    check_quorum(view)?;
    view.until_level_with_peers().await;
    let before = view.mesh();
    let gone = match kind {
        RemovalKind::Forget => to_forget(&before, view.node(), &view.unreachable(), name)?,
        RemovalKind::Kick => find_member(&before, name)?,
    };
    if gone == view.node() {
        bail!("this node cannot kick itself; `coel leave` leaves the mesh");
    }
    let peer = peer_of(&before, gone)?;
    tell(conversation, keys::revoke_issued(view, &peer, keep_keys).await?).await;
    match kind {
        RemovalKind::Forget => forget(conversation, view, gone, &peer).await?,
        RemovalKind::Kick => kick(view, gone).await?,
    }
    // The member could add keys until it was removed.
    view.catch_up().await;
    let late = keys::revoke_issued(view, &peer, keep_keys).await;
    tell(conversation, late.context("the node was removed, but has added keys meanwhile; see `coel key ls`")?).await;
    tell(conversation, keys::still_valid(&before.access, &peer, keep_keys)).await;
    if kind == RemovalKind::Kick && view.log().peers().contains_key(&gone) {
        bail!(
            "node {name} was removed, but its vote still counts; wait until the vote has been handed over before you \
             invite another node"
        );
    }
    // A member of a former mesh can be forgotten too, but its disk no longer counts.
    if before.members.contains_key(&gone) {
        tell(conversation, losses::describe(&node.importer, &census.facts, gone).await).await;
    }
    Ok(Value::Null)
}

async fn tell(conversation: &mut Conversation, notes: Vec<String>) {
    for note in notes {
        conversation.report(Report::Note(note)).await;
    }
}

/// The identity of a member of this mesh or of a former one.
pub(super) fn peer_of(state: &MeshState, node: NodeId) -> Result<Peer, Refusal> {
    let former = || state.former.iter().find_map(|former| Some(&former.members.get(&node)?.peer));
    state.members.get(&node).map(|member| &member.peer).or_else(former).cloned().ok_or(Refusal::NotAMember(node))
}

/// Removes a member that is permanently down, and revokes its invites.
async fn forget(conversation: &mut Conversation, view: &MeshView, node: NodeId, peer: &Peer) -> anyhow::Result<()> {
    let invites = OpenInvites::of(&view.mesh(), node, peer, now_ms());
    tell(conversation, invites.revoke_joined_with(view).await?).await;
    // The leader samples who is up periodically, so it may learn of the failure later than this node.
    let proposal = || view.propose_for_person(Command::Forget { node });
    retry_refused(PROPOSE_DEADLINE, &Refusal::StillUp(node), proposal)
        .await
        .map_err(|error| anyhow!(error.describe(view)))?;
    tell(conversation, invites.after_forgetting()).await;
    Ok(())
}

/// Repeats `proposal` for up to `timeout` while it is refused with `transient`.
async fn retry_refused<F: Future<Output = Result<Outcome, ProposalError>>>(
    timeout: Duration,
    transient: &Refusal,
    mut proposal: impl FnMut() -> F,
) -> Result<(), ProposalError> {
    let deadline = Instant::now() + timeout;
    loop {
        match proposal().await {
            Err(ProposalError::Refused { refusal }) if refusal == *transient && Instant::now() < deadline => {}
            answer => return answer.map(drop),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Removes a member, whether it is up or not.
async fn kick(view: &MeshView, node: NodeId) -> anyhow::Result<()> {
    let_go(view, &Command::Kick { node }).await?;
    // Wait until replication to the removed member has stopped. Until then it could still receive log entries,
    // including the next invite.
    let deadline = Instant::now() + PROPOSE_DEADLINE;
    sleep(2 * FAREWELL).await;
    while view.log().peers().contains_key(&node) && Instant::now() <= deadline {
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Runs the check `asked`. If the check lacks information about the mesh, it is repeated whenever `changes` fires, for
/// up to [`PROPOSE_DEADLINE`].
pub(super) async fn once_known(
    view: &MeshView,
    mut changes: Changes,
    asked: impl Fn() -> Result<(), Unplaceable>,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + PROPOSE_DEADLINE;
    loop {
        let missing = match asked() {
            Ok(()) => return Ok(()),
            Err(Unplaceable::Short(why)) => bail!(why),
            Err(Unplaceable::NotYet(missing)) => missing,
        };
        check_quorum(view)?;
        if !timeout_at(deadline, changes.changed()).await.unwrap_or(false) {
            bail!("{missing}; `coel status` shows which node is not responding; try again in a moment");
        }
    }
}

/// Converts the multi-model planner's error to that of the single-model planner.
pub(super) fn unplaceable(why: Unloadable) -> Unplaceable {
    match why {
        Unloadable::NotYet(missing) => Unplaceable::NotYet(missing),
        short => Unplaceable::Short(short.to_string()),
    }
}

/// Sets the experts' precision bounds, for the first model if there is none yet. Refused if the mesh could not serve
/// all experts, even by paging.
pub(super) async fn precision(
    conversation: &mut Conversation,
    mesh: &MeshView,
    model: Option<ModelHandles>,
    bounds: Bounds,
    preference: Preference,
) -> anyhow::Result<()> {
    check_quorum(mesh)?;
    let command = Command::Precisions { bounds, preference };
    let Some(ModelHandles { view, .. }) = &model else { return propose(mesh, command).await };
    settings::check_has_experts(view)?;
    settings::check_not_frozen(view, bounds, preference)?;
    if let Some(meta) = view.meta() {
        meta.sizes.check_expert_bounds(bounds)?;
    }
    // An unloaded model has no memory share, and the share of one among several can change. In both cases, check
    // against the memory that the model could get.
    if view.resident().is_none_or(|resident| resident.shares.is_some()) {
        once_known(view, view.changes(), || view.model_inputs().can_hold(view.id(), bounds).map_err(unplaceable))
            .await?;
    } else {
        once_known(view, view.changes(), || view.plan_facts().can_hold(bounds)).await?;
    }
    propose_for(view, command).await?;
    view.catch_up().await;
    if let Some(notice) = paging_notice(view) {
        conversation.report(notice).await;
    }
    Ok(())
}

/// Proposes a node's removal. Retries on [`Refusal::Needed`], because that refusal may be temporary. A new member may
/// soon replace the node as a voter, and a new leader soon learns which members are up.
pub(super) async fn let_go(view: &MeshView, command: &Command) -> anyhow::Result<()> {
    let deadline = Instant::now() + PROPOSE_DEADLINE;
    loop {
        match view.propose(command.clone()).await {
            Err(ProposalError::Refused { refusal: Refusal::Needed(_) }) if Instant::now() < deadline => {
                sleep(RETRY_INTERVAL).await;
            }
            answer => return answer.map(drop).map_err(|error| anyhow!(error.describe(view))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_transient_refusal_is_retried_and_only_for_a_while() {
        let still_up = Refusal::StillUp(NodeId(2));
        for (patience, first, succeeds) in [
            (PROPOSE_DEADLINE, still_up.clone(), true),
            (PROPOSE_DEADLINE, Refusal::LastMember(NodeId(2)), false),
            (Duration::ZERO, still_up.clone(), false),
        ] {
            let mut answers = [Err(ProposalError::Refused { refusal: first }), Ok(Outcome::Done)].into_iter();
            let ended = retry_refused(patience, &still_up, || std::future::ready(answers.next().unwrap())).await;
            assert_eq!(ended.is_ok(), succeeds, "{ended:?}");
        }
    }
}
