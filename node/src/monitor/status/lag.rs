//! Warnings about members that are up but whose log stays behind.

use std::time::Duration;

use coel_gossip::membership::liveness::Liveness;
use coel_gossip::membership::overlay::FULL_MAX;
use coel_store::MeshState;

use crate::mesh::advert::{has_lost_log, log_of};
use crate::mesh::{MeshView, now_ms};
use crate::util::ids;

/// The lag that triggers a warning. It is about twice the time that a large placement takes to reach four members over
/// a shared 1 Mbit/s link.
const PERSISTENT: Duration = Duration::from_secs(30);

/// A member's position in the log.
struct Position<'a> {
    name: &'a str,
    applied: u64,
    /// The age of the oldest log entry that the member has not applied, capped at the member's uptime.
    lag: Duration,
}

/// One warning for each lagging member, this node included. Members that are down, diverged, restored or on another
/// release are left out.
pub(super) fn lagging(view: &MeshView, state: &MeshState) -> Vec<String> {
    let log = view.log();
    let peers = view.peers();
    let other_releases = view.other_releases();
    let voters = log.voters().borrow().clone();
    let parted = log.parted().borrow().clone();
    let labels = state.labels();
    let positions = state.members.iter().filter_map(|(node, member)| {
        let (applied, uptime) = if *node == view.node() {
            if log.standing().borrow().is_lost() {
                return None;
            }
            (state.applied.index, Duration::MAX)
        } else {
            let peer = peers.get(&ids::peer_id(&member.peer)?)?;
            let (mesh, id, progress) = log_of(peer)?;
            // A member that has just joined or restarted gets time to catch up.
            let uptime = Duration::from_millis(now_ms().saturating_sub(peer.started_ms));
            // In a large mesh, only voters gossip every change of their log position. A non-voter's position may be
            // stale.
            let is_current =
                peer.liveness != Liveness::Down && (voters.contains(node) || state.members.len() <= FULL_MAX);
            let is_same_log = (mesh, id) == (log.mesh_id(), *node) && !has_lost_log(peer) && !parted.contains_key(node);
            if !is_current || !is_same_log || other_releases.contains_key(node) {
                return None;
            }
            (progress.applied.index, uptime)
        };
        Some(Position { name: labels.get(*node)?, applied, lag: log.lag(applied).min(uptime) })
    });
    warnings(&positions.collect::<Vec<_>>())
}

fn warnings(positions: &[Position]) -> Vec<String> {
    let newest = positions.iter().map(|position| position.applied).max().unwrap_or(0);
    let lagging = positions.iter().filter(|position| position.applied < newest && position.lag >= PERSISTENT);
    let warning = |Position { name, applied, lag }: &Position| {
        format!(
            "the log of {name} has been behind for {} s (at entry {applied} of {newest}), so it may be using an outdated placement. \
             Check its disk and its link to the leader",
            lag.as_secs()
        )
    };
    lagging.map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(positions: &[(&str, u64, u64)]) -> Vec<String> {
        let positions =
            positions.iter().map(|&(name, applied, lag_s)| Position { name, applied, lag: Duration::from_secs(lag_s) });
        warnings(&positions.collect::<Vec<_>>())
    }

    #[test]
    fn only_a_persistent_lag_is_reported() {
        let found = check(&[("tower", 90, 0), ("attic", 20, 29), ("cellar", 89, 84)]);
        let [warning] = &found[..] else { panic!("{found:?}") };
        assert!(warning.starts_with("the log of cellar has been behind for 84 s (at entry 89 of 90)"), "{warning}");
    }

    #[test]
    fn entries_that_no_live_member_has_are_not_a_lag() {
        assert_eq!(check(&[("tower", 90, 60), ("attic", 90, 60)]), Vec::<String>::new());
    }
}
