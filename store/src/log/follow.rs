//! Derives the leader, the voters and any fatal error from Raft's metrics, and publishes them.
//!
//! Invariants:
//!
//! - A voter counts until its removal is committed.
//! - This node is not reported as the leader while its disk is full, or if it is the sole voter and was rolled back.
//! - After a failure, subscribers get the cause but their channels stay open, so the node keeps serving the last
//!   placement.

use super::raft::links::Links;
use super::raft::published::Published;
use super::raft::types::Metrics;
use super::rollback::standing::{Standing, votes_alone};
use super::timing::Timing;
use crate::disk::FullDisk;
use crate::ids::NodeId;
use crate::runtime;
use coel_os::sync::lock;
use openraft::errors::Fatal;
use openraft::{Instant, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// The inputs of [`follow`].
pub(super) struct Sources {
    pub metrics: watch::Receiver<Metrics>,
    pub full: watch::Receiver<Option<FullDisk>>,
    pub standing: watch::Receiver<Standing>,
    pub timing: Timing,
    pub links: Arc<Mutex<Links>>,
    /// The voters at startup.
    pub voters: BTreeSet<NodeId>,
    /// The voters of the last membership change that had completed at startup.
    pub settled_voters: BTreeSet<NodeId>,
    /// The replicated state's channels.
    pub published: Published,
}

/// The channels that [`follow`] publishes on.
pub(super) struct Followed {
    pub leader: watch::Receiver<Option<NodeId>>,
    pub voters: watch::Receiver<BTreeSet<NodeId>>,
    pub settled_voters: watch::Receiver<BTreeSet<NodeId>>,
    pub admitted_by: watch::Receiver<BTreeMap<NodeId, u64>>,
    /// The cause of a fatal error, if any.
    pub fault: watch::Receiver<Option<String>>,
}

/// Spawns a task that updates the channels until the log stops.
pub(super) fn follow(sources: Sources) -> Followed {
    let Sources { mut metrics, mut full, mut standing, timing, links, voters, settled_voters, published } = sources;
    let leader = watch::Sender::new(None);
    let voters = watch::Sender::new(voters);
    let fault = watch::Sender::new(None);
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
                set_if_different(known, now)
            });
            admitted.send_modify(|known| {
                let index = seen.membership_config.log_id().map_or(0, |entry| entry.index);
                for (node, _) in seen.membership_config.nodes() {
                    known.entry(*node).or_insert(index);
                }
            });
            // The voters settle once their entry is applied. In a joint configuration, the first set is the old one.
            if let Some(old_voters) = seen.membership_config.membership().get_joint_config().first()
                && *seen.membership_config.log_id() <= seen.last_applied
            {
                settled.send_replace(old_voters.clone());
            }
            let cannot_lead = full.borrow_and_update().is_some()
                || (standing.borrow_and_update().is_lost() && votes_alone(seen.id, slice::from_ref(&voters.borrow())));
            let reported_leader = match known_leader(&seen, timing, &links) {
                Some(node) if cannot_lead && node == seen.id => None,
                known => known,
            };
            leader.send_if_modified(|known| set_if_different(known, reported_leader));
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
        // Keep the senders alive, and so the channels open, while anyone subscribes.
        tokio::join!(leader.closed(), voters.closed(), fault.closed(), published.closed());
    });
    followed
}

/// Assigns `new` to `known`. Returns whether that changed it.
fn set_if_different<T: PartialEq>(known: &mut T, new: T) -> bool {
    let is_different = *known != new;
    *known = new;
    is_different
}

/// The current voters. While a membership change is uncommitted, those in `before` count too.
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
    // Also check `links`, because openraft does not see the replies to the extra heartbeats that `Heartbeats` sends.
    let voters = metrics.membership_config.membership().get_joint_config();
    let has_quorum = metrics.last_quorum_acked.is_some_and(|sent| sent.elapsed() <= timing.election_max())
        || lock(links).has_quorum(&metrics.vote, voters, runtime::now());
    (metrics.state == ServerState::Leader && has_quorum).then_some(leader)
}

/// The cause of openraft's exit, from its last metrics; `None` after a clean shutdown. A panic leaves no error in the
/// metrics.
fn failure(last: &Metrics) -> Option<String> {
    match &last.running_state {
        Err(Fatal::Stopped) => None,
        Err(error) => Some(error.to_string()),
        Ok(()) => Some("a fault in the consensus library".into()),
    }
}
