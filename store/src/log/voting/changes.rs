//! Carries out the leader's Raft membership changes, which [`super::voters`] decides on.
//!
//! Invariant: a roll call and the change based on it happen under one lock, and the same lock is held while a stopping
//! node is given permission to stop. Such a node is therefore never made a voter.

use super::voters::{Change, Group, Presence, majority};
use crate::ids::NodeId;
use crate::log::calls::probe::roll_call;
use crate::log::error::LogError;
use crate::log::local::LocalMember;
use crate::log::raft::types::{RaftNode, TypeConfig};
use crate::runtime;
use crate::state::mesh::MeshState;
use coel_os::sync::lock;
use openraft::ChangeMembers;
use openraft::errors::{ClientWriteError, RaftError};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout for one membership change, after which it is retried.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a reply to a roll call.
pub(super) const ROLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a sole voter compares offline times with the other members. It must poll, because a node may not
/// notice that it was suspended.
const COMPARE_PERIOD: Duration = Duration::from_secs(5);

/// The leader's state between changes.
#[derive(Default)]
pub(in crate::log) struct Changes {
    /// When offline times were last compared.
    compared: Option<Instant>,
}

/// See [`Log::reconcile`](crate::Log::reconcile).
pub(in crate::log) async fn reconcile(local: &LocalMember, mut presence: Presence) -> Result<(), LogError> {
    let own = local.identity.node;
    lock(&local.presence).clone_from(&presence);
    presence.up.insert(own);
    presence.steady.insert(own);
    let mut changes = local.changes.lock().await;
    // Make at most three changes (add learners, set voters, remove nodes), since `presence` may be stale after that.
    for _ in 0..3 {
        let members: BTreeSet<NodeId> = local.state.borrow().members.keys().copied().collect();
        if *local.leader.borrow() != Some(own) || members.is_empty() {
            break;
        }
        let group = Group::of(&local.raft.metrics().borrow());
        let is_sole_voter = group.voters.iter().eq([&own]);
        let change = match group.next(&members, &presence) {
            None if is_sole_voter => changes.pass_vote(local, &group, &presence).await,
            change => change,
        };
        let Some(change) = change else { break };
        if let Change::SetVoters(target) = &change
            && let Some(node) = unavailable(local, target).await
        {
            tracing::info!(%node, "a prospective voter is stopping or not responding; the voters are unchanged for now");
            break;
        }
        if !apply(local, change).await? {
            break;
        }
    }
    Ok(())
}

impl Changes {
    /// The change that passes this node's sole vote to a more available member, if there is one.
    async fn pass_vote(&mut self, local: &LocalMember, group: &Group, presence: &Presence) -> Option<Change> {
        let others = &group.eligible(&lasting_members(local), presence) - &group.voters;
        if others.is_empty() || self.compared.is_some_and(|at| runtime::now() < at + COMPARE_PERIOD) {
            return None;
        }
        self.compared = Some(runtime::now());
        let roll = roll_call(local, &others, ROLL_TIMEOUT).await;
        let mut able = roll.into_iter().filter(|(_, reply)| reply.stays() && reply.may_vote);
        let absences = lock(&local.attendance.absences);
        let (heir, _) = able.find(|(node, reply)| absences.yields(local.identity.node, *node, reply.missed_s))?;
        Some(Change::SetVoters([heir].into()))
    }
}

/// The members that are not leaving, and whose logs have not diverged from this node's.
pub(super) fn lasting_members(local: &LocalMember) -> BTreeSet<NodeId> {
    let diverged = local.rollback.diverged().borrow().clone();
    let state = local.state.borrow();
    let lasting = state.members.iter().filter(|(node, member)| !member.leaving && !diverged.contains_key(node));
    lasting.map(|(node, _)| *node).collect()
}

/// Finds a node that blocks the change to the voters `target`: one that is unresponsive or stopping, and that either
/// would be promoted or is needed for a majority. A change needs a majority of the new voters from its first entry on.
async fn unavailable(local: &LocalMember, target: &BTreeSet<NodeId>) -> Option<NodeId> {
    let current_voters = local.voters.borrow().clone();
    let mut roll = roll_call(local, target, ROLL_TIMEOUT).await;
    roll.retain(|_, reply| !reply.is_stopping);
    let lacks_majority = roll.len() < majority(target.len());
    target.iter().copied().find(|node| !roll.contains_key(node) && (lacks_majority || !current_voters.contains(node)))
}

/// `set the voters to desk#1, attic#2`. A former member has only its id.
fn describe(change: &Change, state: &MeshState) -> String {
    let (action, nodes) = match change {
        Change::AddLearners(nodes) => ("add the learners", nodes),
        Change::SetVoters(nodes) => ("set the voters to", nodes),
        Change::Remove(nodes) => ("remove", nodes),
    };
    let label = |node: &NodeId| match state.members.get(node) {
        Some(member) => format!("{}#{node}", member.name),
        None => format!("#{node}"),
    };
    format!("{action} {}", Vec::from_iter(nodes.iter().map(label)).join(", "))
}

/// Makes a change, and returns whether it is committed.
pub(super) async fn apply(local: &LocalMember, change: Change) -> Result<bool, LogError> {
    // A leader that has removed itself steps down a moment later, and makes no further change.
    if local.raft.metrics().borrow().membership_config.membership().get_node(&local.identity.node).is_none() {
        return Ok(false);
    }
    let state = Arc::clone(&local.state.borrow());
    tracing::info!(change = describe(&change, &state).as_str(), "changing the consensus group");
    let changes = match change {
        Change::AddLearners(nodes) => ChangeMembers::AddNodes(
            nodes
                .into_iter()
                .filter_map(|node| Some((node, RaftNode { peer: state.members.get(&node)?.peer.clone() })))
                .collect(),
        ),
        Change::SetVoters(voters) => ChangeMembers::ReplaceAllVoters(voters),
        Change::Remove(nodes) => ChangeMembers::RemoveNodes(nodes),
    };
    let changed = async {
        let entry = local.raft.change_membership(changes, true).await?.log_id;
        // The next change is based on the metrics, which may lag behind the reply.
        let _ = local.raft.metrics().wait_for(|seen| *seen.membership_config.log_id() >= Some(entry)).await;
        Ok::<_, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>(())
    };
    match runtime::timeout(CHANGE_TIMEOUT, changed).await {
        Ok(Ok(())) => return Ok(true),
        Ok(Err(RaftError::Fatal(error))) => return Err(LogError::Fatal(error.to_string())),
        // Another change is under way, or this node no longer leads.
        Ok(Err(RaftError::APIError(error))) => tracing::debug!(%error, "the consensus group was not changed"),
        Err(_) => tracing::warn!("the Raft membership change is slow; retrying later"),
    }
    Ok(false)
}
