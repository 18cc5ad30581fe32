//! Hands over this node's vote before a clean shutdown that would otherwise break the quorum.
//!
//! The stopping node asks the leader for permission to stop, and keeps voting until it is granted. A non-voter asks
//! too, because it may be about to be promoted. Only ordinary membership changes are used, so Raft's safety does not
//! depend on this module.

use super::attendance;
use super::changes::{self, ROLL_TIMEOUT, lasting_members};
use super::voters::{Change, Group, Handover, Turnout};
use crate::ids::NodeId;
use crate::log::calls::probe::roll_call;
use crate::log::local::LocalMember;
use crate::log::raft::network::call;
use crate::log::raft::rpc::{RollReply, RpcReply, RpcRequest};
use crate::runtime::{self, sleep_until, timeout};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The longest that a shutdown is delayed: enough for an election and a change of voters.
const DEADLINE: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

type Roll = BTreeMap<NodeId, RollReply>;

/// Returns once this node can stop without breaking the quorum, once waiting no longer helps, or at the deadline.
pub(in crate::log) async fn hand_over(local: &LocalMember) {
    local.attendance.is_stopping.store(true, Ordering::SeqCst);
    let released = async {
        attendance::save(local).await;
        while !local.has_ended() && !may_stop(local).await {
            sleep_until(runtime::now() + RETRY_PAUSE).await;
        }
    };
    if timeout(DEADLINE, released).await.is_err() {
        tracing::warn!("could not hand over this node's vote in time; the mesh may accept no changes until it returns");
    }
}

async fn may_stop(local: &LocalMember) -> bool {
    if *local.leader.borrow() == Some(local.identity.node) {
        return release(local).await;
    }
    let (handover, roll) = assess(local).await;
    // Ask the leader with the highest term: a leader that has just resumed from suspension may not know that it was
    // replaced.
    match roll.iter().filter_map(|(node, reply)| Some((reply.led_term?, *node))).max() {
        None => handover == Handover::Skip,
        Some((_, leader)) if leader == local.identity.node => false,
        Some((_, leader)) => {
            let Some(peer) = local.peer_of(leader) else { return false };
            let asked = call(&*local.transport, local.identity.mesh, leader, peer, RpcRequest::Release);
            matches!(timeout(local.timing.election_max(), asked).await, Ok(Ok(RpcReply::Released(true))))
        }
    }
}

/// On the leader: moves the votes away from the stopping members if necessary, and returns whether those may stop.
pub(in crate::log) async fn release(local: &LocalMember) -> bool {
    let _changes = local.changes.lock().await;
    if *local.leader.borrow() != Some(local.identity.node) {
        return false;
    }
    let (handover, _) = assess(local).await;
    match handover {
        Handover::Skip => true,
        Handover::Wait => false,
        Handover::To(voters) => matches!(changes::apply(local, Change::SetVoters(voters)).await, Ok(true)),
    }
}

/// Probes the voters and the leader to learn whether they will keep running. The other members are probed only if the
/// quorum is at risk.
async fn assess(local: &LocalMember) -> (Handover, Roll) {
    let mut first = local.voters.borrow().clone();
    first.extend(*local.leader.borrow());
    let mut roll = ask(local, &first).await;
    if turnout(local, &roll).is_at_stake() {
        roll.extend(ask(local, &(&lasting_members(local) - &first)).await);
    }
    let turnout = turnout(local, &roll);
    let handover = turnout.handover();
    tracing::debug!(?turnout, ?handover, "a member is stopping");
    (handover, roll)
}

/// A roll call that uses a shorter timeout for members that are known to be down.
async fn ask(local: &LocalMember, nodes: &BTreeSet<NodeId>) -> Roll {
    let down = nodes & &*local.attendance.down.borrow();
    let mut roll = roll_call(local, &down, local.timing.heartbeat()).await;
    roll.extend(roll_call(local, &(nodes - &down), ROLL_TIMEOUT).await);
    roll
}

fn turnout(local: &LocalMember, roll: &Roll) -> Turnout {
    let metrics = local.raft.metrics().borrow().clone();
    let state = Arc::clone(&local.state.borrow());
    let nodes_where = |holds: fn(&RollReply) -> bool| -> BTreeSet<NodeId> {
        roll.iter().filter(|(_, reply)| holds(reply)).map(|(node, _)| *node).collect()
    };
    let mut ready = &nodes_where(|reply| reply.may_vote) & &Group::of(&metrics).caught_up;
    // Exclude members that have not authored an entry yet (`awaited`): they may rejoin under the same id with an empty
    // log.
    ready.retain(|node| state.members.get(node).is_some_and(|member| !member.awaited));
    Turnout {
        electorates: metrics.membership_config.membership().get_joint_config().clone(),
        is_committed: *metrics.membership_config.log_id() <= metrics.last_applied,
        present: nodes_where(|reply| reply.is_sound),
        staying: &nodes_where(RollReply::stays) & &lasting_members(local),
        ready,
    }
}
