//! Proposes commands, directly on the leader or by forwarding, and retries until a deadline.
//!
//! Invariant: the leader sets each entry's author. For a forwarded command, that is the member that the replicated
//! state lists for the authenticated connection.

use crate::cbor;
use crate::disk::FullDisk;
use crate::ids::{NodeId, Peer};
use crate::log::local::LocalMember;
use crate::log::raft::network::call;
use crate::log::raft::rpc::{RpcRefusal, RpcReply, RpcRequest};
use crate::log::raft::sled_log::ENTRY_BYTES_MAX;
use crate::log::raft::types::{EntryOutcome, Operation, Proposal};
use crate::log::timing::transfer_time;
use crate::log::voting::voters::Group;
use crate::runtime::{self, timeout, timeout_at};
use crate::state::command::{Command, Outcome, Refusal};
use coel_os::sync::lock;
use openraft::error::RaftError;
use rand::seq::IteratorRandom;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::MutexGuard;

/// Delay between attempts, so that retries do not disturb an election.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout for asking an arbitrary member for the leader.
const LEADER_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest time that the leader waits for a forwarded command to commit.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Bytes reserved in an entry for the log id and the author.
const ENTRY_OVERHEAD: usize = 256;

/// Prefix of the error that a leader with a full disk returns.
const LEADER_IS_FULL: &str = "its log accepts no writes: ";

/// A proposal that produced no outcome. All errors except [`ProposeError::Fatal`] are retryable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No majority of the voters is up, as far as this node can see.
    #[error("no leader: a majority of the mesh's voters is not reachable; the last agreed placement stays in force")]
    NoLeader,
    /// The leader is known, but did not respond or cannot write.
    #[error("the leader, node {leader}, is unavailable: {why}")]
    Unreachable {
        /// The leader.
        leader: NodeId,
        /// The transport's error.
        why: String,
    },
    /// The leader accepted the command but did not commit it in time. It may still be committed.
    #[error(
        "a majority of the mesh's voters did not agree within {} ms (the change may still take effect); `coel \
         status` shows which nodes are up",
        waited.as_millis()
    )]
    TimedOut {
        /// The time waited.
        waited: Duration,
    },
    /// This node's disk is full, and no other leader is known. The log resumes when space is freed.
    #[error("this node's log accepts no writes now (the change may still take effect): {0}")]
    Full(FullDisk),
    /// The log of this node stopped.
    #[error("the placement log stopped: {0}; restart the node")]
    Fatal(String),
}

/// The result of one attempt.
enum Attempt {
    Done(EntryOutcome),
    Failed(ProposeError),
    /// A failure that neither a retry nor an election resolves soon.
    Persistent(ProposeError),
    /// The node is not the leader. It may name another one.
    Elsewhere(Option<(NodeId, Peer)>),
}

/// Refuses an operation that exceeds the entry size limit.
fn too_long(operation: &Operation) -> Option<Outcome> {
    let bytes = cbor::to_vec(operation).map_or(usize::MAX, |bytes| bytes.len());
    let limit = ENTRY_BYTES_MAX - ENTRY_OVERHEAD;
    let refusal = Refusal::TooLarge { what: "bytes of the command".into(), actual: bytes as u64, limit: limit as u64 };
    (bytes > limit).then_some(Outcome::Refused(refusal))
}

/// Refuses a `Forget` command for this leader, or for a member that this leader sees as up. Liveness is not replicated,
/// so the state machine cannot make this check.
fn still_up(local: &LocalMember, operation: &Operation) -> Option<Outcome> {
    let is_up = |node: &NodeId| *node == local.identity.node || lock(&local.presence).up.contains(node);
    match operation {
        Operation::Command(Command::Forget { node }) if is_up(node) => Some(Outcome::Refused(Refusal::StillUp(*node))),
        _ => None,
    }
}

/// Refuses a departure that would leave no quorum of live members.
fn needed(local: &LocalMember, operation: &Operation) -> Option<Outcome> {
    match operation {
        Operation::Command(Command::Leave { node } | Command::Kick { node }) if !can_spare(local, *node) => {
            Some(Outcome::Refused(Refusal::Needed(*node)))
        }
        _ => None,
    }
}

/// Serializes departures: two concurrent ones would each rely on the other member staying.
async fn departure<'a>(local: &'a LocalMember, operation: &Operation) -> Option<MutexGuard<'a, ()>> {
    match operation {
        Operation::Command(Command::Leave { .. } | Command::Kick { .. }) => Some(local.departure.lock().await),
        _ => None,
    }
}

fn can_spare(local: &LocalMember, node: NodeId) -> bool {
    let state = Arc::clone(&local.state.borrow());
    // Do not count on other members that are also leaving, since they may leave first.
    let stays = state.members.iter().filter(|(other, member)| **other == node || !member.leaving);
    let members: BTreeSet<NodeId> = stays.map(|(other, _)| *other).collect();
    let mut presence = lock(&local.presence).clone();
    presence.up.insert(local.identity.node);
    let group = Group::of(&local.raft.metrics().borrow());
    // The state machine itself refuses to remove a non-member or the last member.
    !members.contains(&node) || state.members.len() == 1 || group.can_spare(node, &members, &presence)
}

pub(in crate::log) async fn propose(
    local: &LocalMember,
    operation: Operation,
    deadline: Duration,
) -> Result<EntryOutcome, ProposeError> {
    if let Some(refused) = too_long(&operation) {
        return Ok(Ok(refused));
    }
    let started = runtime::now();
    let until = started + deadline;
    let mut leader = local.leader.clone();
    let mut hint: Option<(NodeId, Peer)> = None;
    // A random member to try when the leader is unknown.
    let mut guess: Option<(NodeId, Peer)> = None;
    let mut previous = None;
    loop {
        let is_cut_short = runtime::now() + LEADER_QUERY_TIMEOUT > until;
        let known = *leader.borrow_and_update();
        if let Some(why) = local.fault.borrow().clone() {
            return Err(ProposeError::Fatal(why));
        }
        if let (None, Some(full)) = (known, local.full_disk()) {
            return Err(ProposeError::Full(full));
        }
        let attempt = match (hint.take(), guess.take(), known) {
            (Some((node, peer)), ..) => forward(local, node, peer, &operation, until).await,
            (None, Some((node, peer)), _) => {
                forward(local, node, peer, &operation, until.min(runtime::now() + LEADER_QUERY_TIMEOUT)).await
            }
            (None, None, Some(node)) if node == local.identity.node => {
                write_here(local, &operation, until, started).await
            }
            (None, None, Some(node)) => match local.peer_of(node) {
                Some(peer) => forward(local, node, peer, &operation, until).await,
                None => Attempt::Failed(ProposeError::NoLeader),
            },
            (None, None, None) => Attempt::Failed(ProposeError::NoLeader),
        };
        let failure = match attempt {
            Attempt::Done(outcome) => return Ok(outcome),
            Attempt::Persistent(error) | Attempt::Failed(error @ (ProposeError::Fatal(_) | ProposeError::Full(_))) => {
                return Err(error);
            }
            Attempt::Failed(error) => {
                // If this node has been readmitted under a new id, no leader contacts this log, and its last known
                // leader may be gone. Ask a random member for the current leader.
                guess = any(local.others()).filter(|_| local.rollback.is_lost());
                error
            }
            Attempt::Elsewhere(elsewhere) => {
                hint = elsewhere.filter(|(node, _)| *node != local.identity.node && Some(*node) != known);
                ProposeError::NoLeader
            }
        };
        // No time is left for another attempt.
        if runtime::now() + RETRY_DELAY >= until {
            return Err(match (failure, previous) {
                (ProposeError::TimedOut { .. }, _) => ProposeError::TimedOut { waited: runtime::now() - started },
                // An attempt that the deadline cut short does not reveal the cause, so report the previous failure.
                (ProposeError::Unreachable { .. }, Some(previous)) if is_cut_short => previous,
                (failure, _) => failure,
            });
        }
        previous = Some(match failure {
            ProposeError::TimedOut { .. } => ProposeError::TimedOut { waited: deadline },
            failure => failure,
        });
        // A new leader ends the pause early.
        if let Ok(Err(_)) = timeout_at(runtime::now() + RETRY_DELAY, leader.changed()).await {
            return Err(ProposeError::Fatal("it was shut down".into()));
        }
    }
}

fn any(others: BTreeMap<NodeId, Peer>) -> Option<(NodeId, Peer)> {
    others.into_iter().choose(&mut runtime::rng())
}

/// Waits for the duration of an election, and then until a node other than `leader` is known to lead.
async fn replaced(local: &LocalMember, leader: NodeId) {
    runtime::sleep_until(runtime::now() + local.timing.election_max() * 2).await;
    // An error means that the log has stopped.
    let _ = local.leader.clone().wait_for(|known| known.is_some_and(|known| known != leader)).await;
}

async fn write_here(local: &LocalMember, operation: &Operation, until: Instant, started: Instant) -> Attempt {
    let _departure = departure(local, operation).await;
    if let Some(refused) = needed(local, operation) {
        return Attempt::Done(Ok(refused));
    }
    let proposal = Proposal { author: local.identity.node, operation: operation.clone() };
    let written = tokio::select! {
        biased;
        written = timeout_at(until, local.raft.client_write(proposal)) => written,
        full = local.until_disk_full() => return Attempt::Failed(ProposeError::Full(full)),
        // A deposed leader never gets a result for an entry that its successor's snapshot has replaced, so stop
        // waiting.
        () = replaced(local, local.identity.node) => return Attempt::Elsewhere(None),
    };
    match written {
        Ok(Ok(written)) => Attempt::Done(written.data),
        Ok(Err(RaftError::Fatal(error))) => Attempt::Failed(ProposeError::Fatal(error.to_string())),
        Ok(Err(RaftError::APIError(_))) => Attempt::Elsewhere(None),
        Err(_) => Attempt::Failed(ProposeError::TimedOut { waited: started.elapsed() }),
    }
}

async fn forward(local: &LocalMember, leader: NodeId, peer: Peer, operation: &Operation, until: Instant) -> Attempt {
    // Wait no longer than an election takes, in case the leader is dead. A large command also gets time for its
    // transfer, unless a new leader is known by then.
    let election = local.timing.election_max() * 2;
    let transfer = transfer_time(cbor::to_vec(operation).map_or(0, |bytes| bytes.len()));
    let reply_timeout = until.saturating_duration_since(runtime::now()).min(election + transfer);
    let wait_ms = reply_timeout.as_millis() as u64;
    let request = match operation.clone() {
        Operation::Command(command) => RpcRequest::Propose { command, wait_ms },
        Operation::Update(update) => RpcRequest::Update { update, wait_ms },
    };
    let unreachable = |why: String| Attempt::Failed(ProposeError::Unreachable { leader, why });
    let reply = tokio::select! {
        biased;
        reply = timeout(reply_timeout, call(&*local.transport, local.identity.mesh, leader, peer, request)) => reply,
        () = replaced(local, leader) => return unreachable("another node leads now".into()),
    };
    match reply {
        Ok(Ok(RpcReply::Outcome(outcome))) => Attempt::Done(Ok(outcome)),
        Ok(Ok(RpcReply::UpdateRefused(refusal))) if matches!(operation, Operation::Update(_)) => {
            Attempt::Done(Err(refusal))
        }
        Ok(Ok(RpcReply::NotLeader(elsewhere))) => Attempt::Elsewhere(elsewhere),
        Ok(Ok(RpcReply::NotAgreed)) => Attempt::Failed(ProposeError::TimedOut { waited: reply_timeout }),
        Ok(Ok(RpcReply::Failed(why)))
            if why.starts_with(LEADER_IS_FULL) && local.voters.borrow().iter().eq([&leader]) =>
        {
            Attempt::Persistent(ProposeError::Unreachable { leader, why })
        }
        Ok(Ok(RpcReply::Failed(why))) => unreachable(why),
        Ok(Ok(RpcReply::Refused(refusal))) => unreachable(refusal.to_string()),
        Ok(Ok(_)) => unreachable("unexpected reply type".into()),
        Ok(Err(error)) => unreachable(error.to_string()),
        Err(_) => unreachable(format!("no response within {} ms", reply_timeout.as_millis())),
    }
}

/// Handles a command that member `from` forwarded to this node as the leader.
pub(in crate::log) async fn accept(local: &LocalMember, from: &Peer, operation: Operation, wait_ms: u64) -> RpcReply {
    let leader = *local.leader.borrow();
    if let (None, Some(full)) = (leader, local.full_disk()) {
        return RpcReply::Failed(format!("{LEADER_IS_FULL}{full}"));
    }
    if leader != Some(local.identity.node) {
        return RpcReply::NotLeader(leader.and_then(|node| Some((node, local.peer_of(node)?))));
    }
    // A peer whose membership another member confirmed may send RPCs, but an author must be listed in this node's
    // replicated state.
    let Some(author) = local.state.borrow().node_of(from) else {
        return RpcReply::Refused(RpcRefusal::NotAMember(local.identity.mesh));
    };
    let _departure = departure(local, &operation).await;
    let refused = too_long(&operation).or_else(|| still_up(local, &operation)).or_else(|| needed(local, &operation));
    if let Some(refused) = refused {
        return RpcReply::Outcome(refused);
    }
    let wait = Duration::from_millis(wait_ms).min(WAIT_MAX);
    let written = tokio::select! {
        biased;
        written = timeout(wait, local.raft.client_write(Proposal { author, operation })) => written,
        full = local.until_disk_full() => return RpcReply::Failed(format!("{LEADER_IS_FULL}{full}")),
    };
    match written {
        Ok(Ok(written)) => written.data.map_or_else(RpcReply::UpdateRefused, RpcReply::Outcome),
        Ok(Err(RaftError::Fatal(error))) => RpcReply::Failed(error.to_string()),
        Ok(Err(RaftError::APIError(_))) => RpcReply::NotLeader(None),
        Err(_) => RpcReply::NotAgreed,
    }
}
