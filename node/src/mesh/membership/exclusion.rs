//! Detects that this node has been excluded from its mesh.
//!
//! After a removal or a recovery, members treat this node as a non-member and stop replicating to it, so it may never
//! receive the log entry that says so. It therefore queries the members that reject it.
//!
//! The node stops only if a majority of the other known voters confirm the removal. This prevents a single member,
//! which may itself have been removed or restored from a backup, from stopping the node.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use coel_gossip::PeerView;
use coel_gossip::membership::liveness::Liveness;
use coel_store::{Member, NodeId};
use futures::future::join_all;
use rand::seq::IteratorRandom;
use tracing::warn;

use super::orphan;
use crate::mesh::MeshView;
use crate::mesh::admission::handshake::Exclusion;
use crate::mesh::admission::protocol::{Membership, ask_membership, ask_removal};
use crate::mesh::consensus::raft_network::PROTOCOL;
use crate::util::beat::sleep;
use crate::util::ids;
use crate::util::lifecycle::Lifecycle;
use crate::util::removed::Removed;

/// Interval between rounds. The first rounds are faster, so that a node removed while it was down finds out soon.
const PERIOD: Duration = Duration::from_secs(10);
const FIRST_PERIOD: Duration = Duration::from_secs(1);
const FIRST_ROUNDS: u32 = 10;
/// Number of members sampled per round.
const QUERIES_PER_ROUND: usize = 3;

/// Why the other members do not accept this node. The message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub(in crate::mesh) enum ExclusionReason {
    #[error("{}", orphan::EXPLANATION)]
    Orphan,
    /// `member` is the label of the member that reported it.
    #[error("{member} refuses to admit this node: {why}")]
    Refused { member: String, why: Exclusion },
}

/// Checks periodically until the node stops. While this node is an [`orphan`], it keeps a marker file in `data`.
pub(crate) async fn follow(view: MeshView, lifecycle: Lifecycle, data: PathBuf) {
    let mut reported_by: Option<NodeId> = None;
    for round in 0_u32.. {
        sleep(if round < FIRST_ROUNDS { FIRST_PERIOD } else { PERIOD }).await;
        // A node whose log has diverged may still hear a leader, or be accepted by members that share its history.
        let is_lost = view.log().standing().borrow().is_lost();
        if is_lost && orphan::check(&view, &data).await {
            continue;
        }
        if has_remote_leader(&view) {
            if !is_lost {
                orphan::unmark(&data);
            }
            reported_by = None;
            view.set_exclusion(None);
            continue;
        }
        let state = view.mesh();
        let own = view.node();
        let others = state.members.iter().filter(|(node, _)| **node != own && Some(**node) != reported_by);
        let mut asked: Vec<(&NodeId, &Member)> = others.sample(&mut rand::rng(), QUERIES_PER_ROUND);
        // Keep querying the member that reported the exclusion until it stops doing so.
        asked.extend(reported_by.and_then(|node| state.members.get_key_value(&node)));
        let mut found = None;
        let mut is_unknown = false;
        for (&node, member) in asked {
            let leads = !is_lost && view.leader() == Some(own);
            let peers = view.gossip().peers().borrow().clone();
            let peer = ids::peer_id(&member.peer).and_then(|peer| peers.get(&peer));
            let skips = peer.is_some_and(|peer| is_skipped(peer, round, leads, Instant::now()));
            if skips || accepts_this_node(&view, node, member).await {
                continue;
            }
            let membership = ask_membership(&view, member).await;
            is_unknown |= membership == Some(Membership::Unknown);
            let Some(Membership::Excluded(why)) = membership else { continue };
            if why == Exclusion::Removed
                && !lifecycle.is_leaving()
                && let Some(removed) = confirmed_removal(&view).await
            {
                lifecycle.fail_as_removed(removed);
                return std::future::pending().await;
            }
            found = Some((node, ExclusionReason::Refused { member: state.labels().of(node), why }));
            break;
        }
        if found.is_none() && is_unknown && orphan::check(&view, &data).await {
            continue;
        }
        if let Some((node, reason)) = &found
            && reported_by != Some(*node)
        {
            warn!(%node, why = reason.to_string(), "a member refuses to admit this node");
        }
        reported_by = found.as_ref().map(|(node, _)| *node);
        view.set_exclusion(found.map(|(_, reason)| reason));
    }
}

/// Whether this node receives heartbeats from another member as its leader. Rejections by others then do not matter.
fn has_remote_leader(view: &MeshView) -> bool {
    let is_heard = view.log().missed_leader().borrow().is_none();
    is_heard && view.leader().is_some_and(|leader| leader != view.node())
}

/// Whether to skip querying a member. After the first rounds, a leader with an intact log (`leads`) skips the members
/// that gossip cannot dial. Gossip's `Down` state alone does not show that: a member that rejects this node is also
/// marked down, but still accepts connections.
fn is_skipped(peer: &PeerView, round: u32, leads: bool, now: Instant) -> bool {
    let is_silent = peer.last_heard.is_none_or(|at| now > at + 2 * PERIOD);
    leads && round >= FIRST_ROUNDS && peer.liveness == Liveness::Down && !peer.connected && is_silent
}

/// Whether the member accepts a members-only stream from this node.
async fn accepts_this_node(view: &MeshView, node: NodeId, member: &Member) -> bool {
    let Some(peer) = ids::peer_id(&member.peer) else { return false };
    !view.down().contains(&node) && view.gossip().open(peer, PROTOCOL).await.is_ok()
}

/// This node's removal, if a majority of the other voters confirm it.
async fn confirmed_removal(view: &MeshView) -> Option<Removed> {
    let state = view.mesh();
    let voters = view.log().voters().borrow().clone();
    let others: Vec<&NodeId> = voters.iter().filter(|node| **node != view.node()).collect();
    let asked = others.iter().filter_map(|node| state.members.get(node)).map(|member| ask_removal(view, member));
    let confirmations: Vec<Removed> = join_all(asked).await.into_iter().flatten().collect();
    let is_confirmed = confirmations.len() > others.len() / 2;
    is_confirmed.then(|| Removed(confirmations.into_iter().find_map(|Removed(removal)| removal)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_skips_only_unreachable_members() {
        let start = Instant::now();
        let now = start + 3 * PERIOD;
        let off = PeerView {
            liveness: Liveness::Down,
            connected: false,
            path: coel_gossip::Path::Direct,
            status: None,
            status_said: None,
            facts_said: None,
            facts: None,
            started_ms: 0,
            alternates: false,
            status_version: 0,
            facts_version: 0,
            rtt: None,
            throughput_bytes_s: None,
            rtt_measured: None,
            throughput_measured: None,
            addresses: Vec::new(),
            last_heard: Some(start),
        };
        for (what, peer, expected) in [
            ("off", off.clone(), true),
            ("never heard", PeerView { last_heard: None, ..off.clone() }, true),
            ("accepted a recent dial", PeerView { last_heard: Some(start + 2 * PERIOD), ..off.clone() }, false),
            ("connected", PeerView { connected: true, ..off.clone() }, false),
            ("up through others", PeerView { liveness: Liveness::Up, ..off.clone() }, false),
        ] {
            assert_eq!(is_skipped(&peer, FIRST_ROUNDS, true, now), expected, "{what}");
        }
        assert!(!is_skipped(&off, FIRST_ROUNDS - 1, true, now), "a node that has just started asks every member");
        assert!(!is_skipped(&off, FIRST_ROUNDS, false, now), "so does one without a leader");
    }
}
