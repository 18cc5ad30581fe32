//! The state that the log's tasks and RPC handlers share.

use super::calls::admission_cache::AdmissionCache;
use super::lag::Timeline;
use super::raft::chunks::Assembly;
use super::raft::links::Links;
use super::raft::network::Transport;
use super::raft::published::Subscription;
use super::raft::sled_log::{Identity, SledLog};
use super::raft::state_machine::StateMachine;
use super::raft::types::{LogId, TypeConfig, Vote};
use super::rollback::recall::RollbackDetector;
use super::rollback::standing::{Contradiction, Electors, votes_alone};
use super::timing::Timing;
use super::voting::attendance::Attendance;
use super::voting::changes::Changes;
use super::voting::elections::Elections;
use super::voting::voters::Presence;
use crate::disk::{Disk, FullDisk};
use crate::ids::{NodeId, Peer};
use crate::state::mesh::MeshState;
use coel_os::sync::lock;
use openraft::{LogIdOptionExt, Raft};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// This node's Raft instance and its associated state.
pub(super) struct LocalMember {
    pub raft: Raft<TypeConfig, StateMachine>,
    /// Taken at shutdown.
    pub disk: Mutex<Option<Disk>>,
    pub transport: Arc<dyn Transport>,
    pub links: Arc<Mutex<Links>>,
    pub timeline: Arc<Mutex<Timeline>>,
    pub incoming_snapshot: Mutex<Assembly>,
    pub identity: Identity,
    pub timing: Timing,
    /// The replicated state. It is published here first, so it is at least as new as any state that a subscriber has
    /// seen.
    pub state: watch::Receiver<Arc<MeshState>>,
    pub published: Subscription,
    pub leader: watch::Receiver<Option<NodeId>>,
    pub voters: watch::Receiver<BTreeSet<NodeId>>,
    pub settled_voters: watch::Receiver<BTreeSet<NodeId>>,
    /// For each member, the earliest log index at which this process saw it as a member.
    pub admitted_by: watch::Receiver<BTreeMap<NodeId, u64>>,
    /// The cause of a fatal error, if any.
    pub fault: watch::Receiver<Option<String>>,
    /// The members' liveness at the last reconciliation.
    pub presence: Mutex<Presence>,
    /// Held while this leader processes a member's departure.
    pub departure: tokio::sync::Mutex<()>,
    /// Held while this leader decides on or makes a change of voters.
    pub changes: tokio::sync::Mutex<Changes>,
    pub attendance: Attendance,
    pub admissions: AdmissionCache,
    pub elections: Arc<Elections>,
    pub rollback: RollbackDetector,
    /// The full disk that is blocking writes, if any.
    pub full: watch::Receiver<Option<FullDisk>>,
}

impl LocalMember {
    /// A member's network identity, from the Raft membership or else the replicated state.
    pub fn peer_of(&self, node: NodeId) -> Option<Peer> {
        let from_raft = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            metrics.membership_config.membership().get_node(&node).map(|node| node.peer.clone())
        };
        from_raft.or_else(|| self.state.borrow().members.get(&node).map(|member| member.peer.clone()))
    }

    /// The other nodes in the Raft membership or the replicated state.
    pub fn others(&self) -> BTreeMap<NodeId, Peer> {
        let mut others = self.electors().peers;
        let state = Arc::clone(&self.state.borrow());
        others.extend(state.members.iter().map(|(node, member)| (*node, member.peer.clone())));
        others.remove(&self.identity.node);
        others
    }

    /// This node's view of the voter configuration.
    pub fn electors(&self) -> Electors {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let after_applied = metrics.last_applied.map_or(0, |applied| applied.index + 1);
        let index = metrics.membership_config.log_id().index().unwrap_or(0).max(after_applied);
        let membership = metrics.membership_config.membership();
        let peers = membership.nodes().map(|(node, known)| (*node, known.peer.clone())).collect();
        Electors { index, voters: membership.get_joint_config().clone(), peers }
    }

    /// Whether the log has stopped or failed.
    pub fn has_ended(&self) -> bool {
        self.raft.metrics().borrow().running_state.is_err() || self.fault.borrow().is_some()
    }

    /// Whether this node is the sole voter.
    pub fn votes_alone(&self) -> bool {
        votes_alone(self.identity.node, slice::from_ref(&self.voters.borrow()))
    }

    /// Checks whether the log ids in a leader's request conflict with entries applied here, and records any conflict. A
    /// stale leader is exempt, so that Raft can tell it of the newer term.
    pub fn is_contradicted(
        &self,
        vote: &Vote,
        named: impl IntoIterator<Item = LogId>,
        committed: Option<LogId>,
    ) -> bool {
        let Some(applied) = self.raft.metrics().borrow().last_applied else { return false };
        let leader = vote.leader_id;
        let applied_leader = applied.leader_id;
        let is_stale = (leader.term, leader.node_id) < (applied_leader.term, applied_leader.node_id);
        if is_stale {
            return false;
        }
        let applied_id_at = |index| match applied.index.cmp(&index) {
            Ordering::Less => None,
            Ordering::Equal => Some(applied),
            Ordering::Greater => SledLog::log_id_in(lock(&self.disk).clone()?, index),
        };
        let named = named.into_iter().map(|log_id| (log_id.index, log_id));
        let found = Contradiction::find(named, committed.index(), applied_id_at);
        if let Some(found) = found {
            self.rollback.contradicted(self, leader.node_id, found);
        }
        found.is_some()
    }

    /// The full disk that is blocking writes, if any. openraft stalls at its next write: it then sends nothing, and
    /// only queues incoming requests.
    pub fn full_disk(&self) -> Option<FullDisk> {
        self.full.borrow().clone()
    }

    /// Resolves when the disk becomes full.
    pub async fn until_disk_full(&self) -> FullDisk {
        let mut full = self.full.clone();
        loop {
            if let Some(full) = full.borrow_and_update().clone() {
                return full;
            }
            if full.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// The last log id. The outer `None` means that it cannot be read.
    pub fn last_log_id(&self) -> Option<Option<LogId>> {
        let disk = lock(&self.disk).clone()?;
        SledLog::last_in(disk).ok()
    }

    /// Whether `node` is a former member.
    pub fn is_former_member(&self, node: NodeId) -> bool {
        let state = self.state.borrow();
        node.0 < state.next_node_id && !state.members.contains_key(&node)
    }

    /// Whether this node's own copy of the state lists the peer as a member.
    pub fn knows(&self, peer: &Peer) -> bool {
        self.state.borrow().node_of(peer).is_some()
    }

    /// Whether the peer is in the Raft group, even if it is no longer a member.
    pub fn replicates_with(&self, peer: &Peer) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let mut group = metrics.membership_config.membership().nodes();
        group.any(|(_, node)| node.peer == *peer)
    }

    /// Whether the peer is a Raft voter, even if it is no longer a member.
    pub fn has_voter(&self, peer: &Peer) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let group = metrics.membership_config.membership();
        group.voter_ids().any(|voter| group.get_node(&voter).is_some_and(|node| node.peer == *peer))
    }

    /// Whether this node has not applied its own admission yet. Its state may then list only former members.
    pub fn is_joining(&self) -> bool {
        self.identity.node.0 >= self.state.borrow().next_node_id
    }

    /// Whether this node has just joined, so that its state is still empty.
    pub fn is_empty(&self) -> bool {
        self.state.borrow().members.is_empty()
    }
}
