//! The leader's heartbeats: [`pace`] triggers openraft's, and [`Heartbeats`] sends extra ones while openraft awaits the
//! reply to its last one or waits for its own disk.
//!
//! An extra heartbeat is an AppendEntries with no previous entry, no entries and no commit index, so it cannot change a
//! log.
//!
//! Invariant: a heartbeat is sent only after openraft's main loop has run or a write has completed. A leader whose
//! write hangs therefore stops sending them and is replaced.

use super::links::Links;
use super::network::{Transport, call};
use super::rpc::{AppendReply, RpcReply, RpcRequest};
use super::types::{Metrics, Vote};
use crate::ids::{MeshId, NodeId, Peer};
use crate::log::local::LocalMember;
use crate::log::rollback::standing::Durable;
use crate::log::timing::Timing;
use crate::runtime::{self, timeout, timeout_near};
use coel_os::sync::lock;
use openraft::ServerState;
use openraft::raft::AppendEntriesRequest;
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::watch;

/// Triggers openraft's heartbeats while this node leads, until the log stops. openraft's own timer needs exact
/// deadlines, so it would wake an idle node between the firings of the [shared timer](runtime::share_timer).
pub(in crate::log) async fn pace(member: Weak<LocalMember>) {
    let Some(mut metrics) = member.upgrade().map(|local| local.raft.metrics()) else { return };
    while metrics.wait_for(leads).await.is_ok() {
        let Some(local) = member.upgrade() else { return };
        // A leader whose disk is full falls silent, so that another node takes over.
        let has_room = local.full_disk().is_none();
        if has_room && local.raft.trigger().heartbeat().await.is_err() {
            return;
        }
        let next = runtime::now() + local.timing.heartbeat() * 3 / 2;
        drop(local);
        runtime::sleep_near(next).await;
    }
}

/// Sends the extra heartbeats of one node.
pub(in crate::log) struct Heartbeats {
    pub transport: Arc<dyn Transport>,
    pub mesh: MeshId,
    pub timing: Timing,
    pub links: Arc<Mutex<Links>>,
    /// Changes when a write completes.
    pub durable: Arc<Mutex<Durable>>,
}

impl Heartbeats {
    /// Runs until the log stops. openraft publishes `metrics` on every turn of its main loop.
    pub async fn run(self, mut metrics: watch::Receiver<Metrics>) {
        while metrics.wait_for(leads).await.is_ok() {
            let before = *lock(&self.durable);
            let is_writing = match timeout_near(self.timing.heartbeat(), metrics.changed()).await {
                Ok(Ok(())) => false,
                Ok(Err(_)) => return,
                Err(_) if *lock(&self.durable) != before => true,
                Err(_) => continue,
            };
            let (vote, group) = {
                let metrics = metrics.borrow();
                if !leads(&metrics) {
                    continue;
                }
                (metrics.vote, Arc::clone(&metrics.membership_config))
            };
            lock(&self.links).retain(|node| group.membership().get_node(node).is_some());
            for (&to, node) in group.nodes().filter(|(node, _)| **node != vote.leader_id.node_id) {
                if lock(&self.links).takes_heartbeat(to, is_writing, runtime::now()) {
                    self.send(to, node.peer.clone(), vote);
                }
            }
        }
    }

    /// Sends one heartbeat. A reply with a higher vote is ignored, because openraft's own call gets the same reply.
    fn send(&self, to: NodeId, peer: Peer, vote: Vote) {
        let transport = Arc::clone(&self.transport);
        let links = Arc::clone(&self.links);
        let mesh = self.mesh;
        let useful_for = self.timing.election_max();
        runtime::spawn(async move {
            let request = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
            let sent = runtime::now();
            let reply = timeout(useful_for, call(&*transport, mesh, to, peer, RpcRequest::Append(request))).await;
            if matches!(reply, Ok(Ok(RpcReply::Append(AppendReply::Success)))) {
                lock(&links).acknowledged(to, vote, sent, runtime::now());
            }
        });
    }
}

fn leads(metrics: &Metrics) -> bool {
    let is_elected = metrics.vote.committed && metrics.vote.leader_id.node_id == metrics.id;
    metrics.running_state.is_ok() && metrics.state == ServerState::Leader && is_elected
}
