//! Proposes commands, directly on the leader or by forwarding, and retries until a deadline.
//!
//! Invariant: the leader sets each entry's author. For a forwarded command, that is the member that the replicated
//! state lists for the authenticated connection.

use super::checks::{lock_departures, refuse_needed, refuse_still_up, refuse_too_long};
use crate::cbor;
use crate::disk::FullDisk;
use crate::ids::{NodeId, Peer};
use crate::log::local::LocalMember;
use crate::log::raft::network::call;
use crate::log::raft::rpc::{RpcRefusal, RpcReply, RpcRequest};
use crate::log::raft::types::{EntryOutcome, Operation, Proposal};
use crate::log::timing::transfer_time;
use crate::runtime::{self, timeout, timeout_at};
use crate::state::labels::NodeLabels;
use openraft::errors::RaftError;
use rand::seq::IteratorRandom;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Delay between attempts, so that retries do not disturb an election.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout for asking an arbitrary member for the leader.
const LEADER_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest time that the leader waits for a forwarded command to commit.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Marks the [`RpcReply::Failed`] of a leader with a full disk. The reply has no other field for the cause, so this
/// text is part of the wire format.
const LEADER_IS_FULL: &str = "its log accepts no writes: ";

/// A proposal that produced no outcome. All errors except [`ProposeError::Fatal`] are retryable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No majority of the voters is up, as far as this node can see.
    #[error("no leader: a majority of the mesh's voters is not reachable; the last agreed placement stays in force")]
    NoLeader,
    /// The leader is known, but did not respond or cannot write.
    #[error("{}", leader_unavailable(*.leader, .why, &NodeLabels::default()))]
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

impl ProposeError {
    /// The message, with the leader's label in place of its id.
    pub fn labelled(&self, labels: &NodeLabels) -> String {
        match self {
            Self::Unreachable { leader, why } => leader_unavailable(*leader, why, labels),
            _ => self.to_string(),
        }
    }
}

fn leader_unavailable(leader: NodeId, why: &str, labels: &NodeLabels) -> String {
    format!("the leader, {}, is unavailable: {why}", labels.of(leader))
}

/// The result of one attempt.
enum Attempt {
    Done(EntryOutcome),
    Retryable(ProposeError),
    /// A failure that neither a retry nor an election resolves soon.
    Persistent(ProposeError),
    /// The node is not the leader. It may name another one.
    Elsewhere(Option<(NodeId, Peer)>),
}

/// The recipient of the next attempt.
enum Recipient {
    /// The leader that this node knows, if any.
    KnownLeader,
    /// The leader that another member has named.
    Named(NodeId, Peer),
    /// A random member, which may be the leader or name it.
    Guessed(NodeId, Peer),
}

/// Commits an operation, and retries across leader changes for at most `deadline`.
pub(in crate::log) async fn propose(
    local: &LocalMember,
    operation: Operation,
    deadline: Duration,
) -> Result<EntryOutcome, ProposeError> {
    if let Some(refused) = refuse_too_long(&operation) {
        return Ok(Ok(refused));
    }
    let started = runtime::now();
    let until = started + deadline;
    let mut leader = local.leader.clone();
    let mut recipient = Recipient::KnownLeader;
    let mut previous_failure = None;
    loop {
        // Whether the deadline may end this attempt before the recipient has had time to reply.
        let is_cut_short = runtime::now() + LEADER_QUERY_TIMEOUT > until;
        let known = *leader.borrow_and_update();
        check_running(local, known)?;
        let failure = match attempt(local, recipient, known, &operation, started, until).await {
            Attempt::Done(outcome) => return Ok(outcome),
            Attempt::Persistent(error) => return Err(error),
            Attempt::Retryable(error) => {
                recipient = recipient_after_failure(local);
                error
            }
            Attempt::Elsewhere(named) => {
                recipient = recipient_after_redirect(local, named, known);
                ProposeError::NoLeader
            }
        };
        if runtime::now() + RETRY_DELAY >= until {
            return Err(final_error(failure, previous_failure, is_cut_short, runtime::now() - started));
        }
        previous_failure = Some(with_total_wait(failure, deadline));
        pause(&mut leader).await?;
    }
}

/// Fails if this node's log has stopped, or if its disk is full and no other node is known to lead.
fn check_running(local: &LocalMember, leader: Option<NodeId>) -> Result<(), ProposeError> {
    if let Some(why) = local.fault.borrow().clone() {
        return Err(ProposeError::Fatal(why));
    }
    match (leader, local.full_disk()) {
        (None, Some(full)) => Err(ProposeError::Full(full)),
        _ => Ok(()),
    }
}

/// Writes the operation if this node leads, and forwards it otherwise.
async fn attempt(
    local: &LocalMember,
    recipient: Recipient,
    leader: Option<NodeId>,
    operation: &Operation,
    started: Instant,
    until: Instant,
) -> Attempt {
    let (node, peer, until) = match recipient {
        Recipient::Named(node, peer) => (node, peer, until),
        Recipient::Guessed(node, peer) => (node, peer, until.min(runtime::now() + LEADER_QUERY_TIMEOUT)),
        Recipient::KnownLeader if leader == Some(local.identity.node) => {
            return write_here(local, operation, until, started).await;
        }
        Recipient::KnownLeader => match with_peer(local, leader) {
            Some((node, peer)) => (node, peer, until),
            None => return Attempt::Retryable(ProposeError::NoLeader),
        },
    };
    forward(local, node, peer, operation, until).await
}

/// The leader and its network identity, if both are known.
fn with_peer(local: &LocalMember, leader: Option<NodeId>) -> Option<(NodeId, Peer)> {
    let node = leader?;
    Some((node, local.peer_of(node)?))
}

/// If this node has been readmitted under a new id, no leader contacts this log, and its last known leader may be gone.
/// It then asks a random member for the current leader.
fn recipient_after_failure(local: &LocalMember) -> Recipient {
    let random = local.others().into_iter().choose(&mut runtime::rng());
    match random {
        Some((node, peer)) if local.rollback.is_lost() => Recipient::Guessed(node, peer),
        _ => Recipient::KnownLeader,
    }
}

fn recipient_after_redirect(local: &LocalMember, named: Option<(NodeId, Peer)>, known: Option<NodeId>) -> Recipient {
    match named {
        Some((node, peer)) if node != local.identity.node && Some(node) != known => Recipient::Named(node, peer),
        _ => Recipient::KnownLeader,
    }
}

/// The error to report when no time is left. An attempt that the deadline cut short does not reveal the cause, so the
/// previous failure is reported instead.
fn final_error(
    last: ProposeError,
    previous: Option<ProposeError>,
    is_cut_short: bool,
    waited: Duration,
) -> ProposeError {
    match (last, previous) {
        (ProposeError::Unreachable { .. }, Some(previous)) if is_cut_short => previous,
        (last, _) => with_total_wait(last, waited),
    }
}

/// If `failure` is a timeout, replaces the wait of one attempt with `waited`, the wait of the whole proposal.
fn with_total_wait(failure: ProposeError, waited: Duration) -> ProposeError {
    match failure {
        ProposeError::TimedOut { .. } => ProposeError::TimedOut { waited },
        failure => failure,
    }
}

/// Waits before the next attempt. A new leader ends the pause early.
async fn pause(leader: &mut watch::Receiver<Option<NodeId>>) -> Result<(), ProposeError> {
    match timeout_at(runtime::now() + RETRY_DELAY, leader.changed()).await {
        Ok(Err(_)) => Err(ProposeError::Fatal("it was shut down".into())),
        _ => Ok(()),
    }
}

/// Waits for the duration of an election, and then until a node other than `leader` is known to lead.
async fn until_replaced(local: &LocalMember, leader: NodeId) {
    runtime::sleep_until(runtime::now() + local.timing.election_max() * 2).await;
    // An error means that the log has stopped.
    let _ = local.leader.clone().wait_for(|known| known.is_some_and(|known| known != leader)).await;
}

async fn write_here(local: &LocalMember, operation: &Operation, until: Instant, started: Instant) -> Attempt {
    let _departure = lock_departures(local, operation).await;
    if let Some(refused) = refuse_needed(local, operation) {
        return Attempt::Done(Ok(refused));
    }
    let proposal = Proposal { author: local.identity.node, operation: operation.clone() };
    let written = tokio::select! {
        biased;
        written = timeout_at(until, local.raft.client_write(proposal)) => written,
        full = local.until_disk_full() => return Attempt::Persistent(ProposeError::Full(full)),
        // A deposed leader gets no result until its successor's log reaches this entry, so stop waiting.
        () = until_replaced(local, local.identity.node) => return Attempt::Elsewhere(None),
    };
    match written {
        Ok(Ok(written)) => Attempt::Done(written.data),
        Ok(Err(RaftError::Fatal(error))) => Attempt::Persistent(ProposeError::Fatal(error.to_string())),
        Ok(Err(RaftError::APIError(_))) => Attempt::Elsewhere(None),
        Err(_) => Attempt::Retryable(ProposeError::TimedOut { waited: started.elapsed() }),
    }
}

async fn forward(local: &LocalMember, leader: NodeId, peer: Peer, operation: &Operation, until: Instant) -> Attempt {
    let reply_timeout = reply_timeout(local, operation, until);
    let wait_ms = reply_timeout.as_millis() as u64;
    let request = match operation.clone() {
        Operation::Command(command) => RpcRequest::Propose { command, wait_ms },
        Operation::Update(update) => RpcRequest::Update { update, wait_ms },
    };
    let reply = tokio::select! {
        biased;
        reply = timeout(reply_timeout, call(&*local.transport, local.identity.mesh, leader, peer, request)) => reply,
        () = until_replaced(local, leader) => return unreachable(leader, "another node leads now".into()),
    };
    match reply {
        Ok(Ok(reply)) => interpret(local, leader, operation, reply, reply_timeout),
        Ok(Err(error)) => unreachable(leader, error.to_string()),
        Err(_) => unreachable(leader, format!("no response within {} ms", reply_timeout.as_millis())),
    }
}

/// The time to wait for the leader: no longer than an election takes, in case it is dead. A large command also gets
/// time for its transfer, unless a new leader is known by then.
fn reply_timeout(local: &LocalMember, operation: &Operation, until: Instant) -> Duration {
    let election = local.timing.election_max() * 2;
    let transfer = transfer_time(cbor::to_vec(operation).map_or(0, |bytes| bytes.len()));
    until.saturating_duration_since(runtime::now()).min(election + transfer)
}

/// Classifies the reply to a forwarded operation, for which the leader was allowed to wait for `waited`.
fn interpret(local: &LocalMember, leader: NodeId, operation: &Operation, reply: RpcReply, waited: Duration) -> Attempt {
    let is_sole_voter = || local.voters.borrow().iter().eq([&leader]);
    match reply {
        RpcReply::Outcome(outcome) => Attempt::Done(Ok(outcome)),
        RpcReply::UpdateRefused(refusal) if matches!(operation, Operation::Update(_)) => Attempt::Done(Err(refusal)),
        RpcReply::NotLeader(elsewhere) => Attempt::Elsewhere(elsewhere),
        RpcReply::NotAgreed => Attempt::Retryable(ProposeError::TimedOut { waited }),
        // No election can replace a sole voter whose disk is full, so a retry is pointless.
        RpcReply::Failed(why) if why.starts_with(LEADER_IS_FULL) && is_sole_voter() => {
            Attempt::Persistent(ProposeError::Unreachable { leader, why })
        }
        RpcReply::Failed(why) => unreachable(leader, why),
        RpcReply::Refused(refusal) => unreachable(leader, refusal.to_string()),
        _ => unreachable(leader, "unexpected reply type".into()),
    }
}

fn unreachable(leader: NodeId, why: String) -> Attempt {
    Attempt::Retryable(ProposeError::Unreachable { leader, why })
}

/// Handles a command that member `from` forwarded to this node as the leader.
pub(in crate::log) async fn accept(local: &LocalMember, from: &Peer, operation: Operation, wait_ms: u64) -> RpcReply {
    let leader = *local.leader.borrow();
    if let (None, Some(full)) = (leader, local.full_disk()) {
        return full_disk_reply(&full);
    }
    if leader != Some(local.identity.node) {
        return RpcReply::NotLeader(with_peer(local, leader));
    }
    // A peer whose membership another member confirmed may send RPCs, but an author must be listed in this node's
    // replicated state.
    let Some(author) = local.state.borrow().node_of(from) else {
        return RpcReply::Refused(RpcRefusal::NotAMember(local.identity.mesh));
    };
    let _departure = lock_departures(local, &operation).await;
    let refused = refuse_too_long(&operation)
        .or_else(|| refuse_still_up(local, &operation))
        .or_else(|| refuse_needed(local, &operation));
    if let Some(refused) = refused {
        return RpcReply::Outcome(refused);
    }
    write_forwarded(local, Proposal { author, operation }, Duration::from_millis(wait_ms).min(WAIT_MAX)).await
}

/// Appends a member's proposal, and waits at most `wait` for its outcome.
async fn write_forwarded(local: &LocalMember, proposal: Proposal, wait: Duration) -> RpcReply {
    let written = tokio::select! {
        biased;
        written = timeout(wait, local.raft.client_write(proposal)) => written,
        full = local.until_disk_full() => return full_disk_reply(&full),
    };
    match written {
        Ok(Ok(written)) => written.data.map_or_else(RpcReply::UpdateRefused, RpcReply::Outcome),
        Ok(Err(RaftError::Fatal(error))) => RpcReply::Failed(error.to_string()),
        Ok(Err(RaftError::APIError(_))) => RpcReply::NotLeader(None),
        Err(_) => RpcReply::NotAgreed,
    }
}

fn full_disk_reply(full: &FullDisk) -> RpcReply {
    RpcReply::Failed(format!("{LEADER_IS_FULL}{full}"))
}
