//! What a log tells of itself while it runs: who leads, who votes, and why it has failed.
//!
//! Owns [`follow`]. Invariants: a voter counts until a change without it is agreed on; nobody leads by a log that is full, or that votes
//! alone and has lost what others have; and who follows a log that has failed is told why, but not that it was closed: the node goes on
//! serving what was placed.

use super::raft::links::Links;
use super::raft::published::Published;
use super::raft::types::Metrics;
use super::rollback::standing::{Standing, votes_alone};
use super::timing::Timing;
use crate::disk::FullDisk;
use crate::ids::NodeId;
use crate::runtime;
use crate::sync::lock;
use openraft::ServerState;
use openraft::error::Fatal;
use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// What there is to follow, from the log's start to its end.
pub(super) struct Sources {
    pub metrics: watch::Receiver<Metrics>,
    pub full: watch::Receiver<Option<FullDisk>>,
    pub standing: watch::Receiver<Standing>,
    pub timing: Timing,
    pub links: Arc<Mutex<Links>>,
    /// Those whose votes count at the start.
    pub voters: BTreeSet<NodeId>,
    /// Those of the last completed change, at the start.
    pub settled_voters: BTreeSet<NodeId>,
    /// Where the state is published.
    pub published: Published,
}

/// What is told.
pub(super) struct Followed {
    pub leader: watch::Receiver<Option<NodeId>>,
    pub voters: watch::Receiver<BTreeSet<NodeId>>,
    pub settled_voters: watch::Receiver<BTreeSet<NodeId>>,
    pub admitted_by: watch::Receiver<BTreeMap<NodeId, u64>>,
    /// Why the log has failed, if it has.
    pub fault: watch::Receiver<Option<String>>,
}

/// Tells it until the log stops.
pub(super) fn follow(sources: Sources) -> Followed {
    let Sources { mut metrics, mut full, mut standing, timing, links, voters, settled_voters, published } = sources;
    let (leader, voters, fault) = (watch::Sender::new(None), watch::Sender::new(voters), watch::Sender::new(None));
    let (settled, settled_voters) = watch::channel(settled_voters);
    let (admitted, admitted_by) = watch::channel(BTreeMap::new());
    let followed = Followed {
        leader: leader.subscribe(),
        voters: voters.subscribe(),
        settled_voters,
        admitted_by,
        fault: fault.subscribe(),
    };
    runtime::spawn(async move {
        loop {
            let seen = metrics.borrow_and_update().clone();
            voters.send_if_modified(|known| {
                let now = voters_now(known, &seen);
                std::mem::replace(known, now.clone()) != now
            });
            admitted.send_modify(|known| {
                let index = seen.membership_config.log_id().map_or(0, |entry| entry.index);
                seen.membership_config.nodes().for_each(|(node, _)| _ = known.entry(*node).or_insert(index));
            });
            // The first half of a joint configuration is the old one.
            if let Some(voters) = seen.membership_config.membership().get_joint_config().first()
                && *seen.membership_config.log_id() <= seen.last_applied
            {
                settled.send_replace(voters.clone());
            }
            let is_stuck = full.borrow_and_update().is_some()
                || (standing.borrow_and_update().is_lost() && votes_alone(seen.id, slice::from_ref(&voters.borrow())));
            let now = known_leader(&seen, timing, &links).filter(|leader| !is_stuck || *leader != seen.id);
            leader.send_if_modified(|known| std::mem::replace(known, now) != now);
            let changed = tokio::select! {
                biased;
                changed = metrics.changed() => changed,
                changed = full.changed() => changed,
                changed = standing.changed() => changed,
            };
            if changed.is_err() {
                break;
            }
        }
        leader.send_replace(None);
        let Some(why) = failure(&metrics.borrow()) else { return };
        tracing::error!(why, "the placement log has failed; this node keeps serving the last placement. Restart it");
        fault.send_replace(Some(why));
        tokio::join!(leader.closed(), voters.closed(), fault.closed(), published.closed());
    });
    followed
}

/// Those whose votes count, where these did before. As long as a change is not agreed on, both do.
fn voters_now(before: &BTreeSet<NodeId>, metrics: &Metrics) -> BTreeSet<NodeId> {
    let mut now: BTreeSet<NodeId> = metrics.membership_config.voter_ids().collect();
    if *metrics.membership_config.log_id() > metrics.last_applied {
        now.extend(before);
    }
    now
}

fn known_leader(metrics: &Metrics, timing: Timing, links: &Mutex<Links>) -> Option<NodeId> {
    let leader = metrics.current_leader?;
    if metrics.running_state.is_err() {
        return None;
    }
    if leader != metrics.id {
        return Some(leader);
    }
    // openraft does not see the replies to extra heartbeats.
    let voters = metrics.membership_config.membership().get_joint_config();
    let heard = metrics.millis_since_quorum_ack.is_some_and(|age| age <= timing.election_max_ms)
        || lock(links).has_quorum(&metrics.vote, voters, runtime::now());
    (metrics.state == ServerState::Leader && heard).then_some(leader)
}

/// Why the consensus library has ended, by its last word; `None` if it was asked to. It says nothing when it panics.
fn failure(last: &Metrics) -> Option<String> {
    match &last.running_state {
        Err(Fatal::Stopped) => None,
        Err(error) => Some(error.to_string()),
        Ok(()) => Some("a fault in the consensus library".into()),
    }
}
