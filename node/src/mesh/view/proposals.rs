//! The quorum as this node sees it, and the proposals that need one.

use std::collections::BTreeSet;
use std::time::Duration;

use coel_placement::Liveness;
use coel_store::{Command, NodeId, Outcome, ProposeError};
use futures::future::BoxFuture;

use super::{MeshView, liveness};
use crate::mesh::consensus::divergence::{explain, parted_from_voter};
use crate::mesh::consensus::quorum::Quorum;
use crate::mesh::{PROPOSE_DEADLINE, ProposalError, advert};
use crate::util::ids;

/// A commit normally takes less than this, unless the leader or the quorum is lost.
const TYPICAL_COMMIT_TIME: Duration = Duration::from_millis(250);
/// Time, on top of two round trips, after which a voter counts as unresponsive for an interactive command.
const VOTER_TIMEOUT: Duration = Duration::from_millis(500);
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

impl MeshView {
    /// The voters, classified by gossip's liveness.
    pub(crate) fn quorum(&self) -> Quorum {
        let voters = self.log.voters().borrow().clone();
        self.quorum_of(voters)
    }

    /// The quorum that tolerates the fewest further failures. During a change of voters, a commit also needs a quorum
    /// of the old voters, which may be the weaker one.
    pub(crate) fn weakest_quorum(&self) -> Quorum {
        let all = self.quorum();
        let old = self.quorum_of(self.log.settled_voters());
        if !old.voters.is_empty() && old.spare() < all.spare() { old } else { all }
    }

    fn quorum_of(&self, voters: BTreeSet<NodeId>) -> Quorum {
        let state = self.mesh();
        let peers = self.peers();
        // `None` for a voter that is not a member, or that gossip does not list. It counts as neither up nor down.
        let liveness_of = |node: &NodeId| {
            let member = state.members.get(node)?;
            if *node == self.node() {
                Some(Liveness::Up)
            } else {
                peers.get(&ids::peer_id(&member.peer)?).map(liveness)
            }
        };
        let (down, rest): (BTreeSet<_>, BTreeSet<_>) =
            voters.iter().copied().partition(|node| liveness_of(node) == Some(Liveness::Down));
        let (disqualified, rest): (BTreeSet<_>, BTreeSet<_>) =
            rest.into_iter().partition(|node| self.has_lost_log(*node));
        let up = rest.into_iter().filter(|node| liveness_of(node).is_some()).collect();
        Quorum { voters, up, down, disqualified }
    }

    /// Whether a member reports that its log was rolled back or diverged.
    fn has_lost_log(&self, node: NodeId) -> bool {
        if node == self.node() {
            return self.log.standing().borrow().is_lost();
        }
        let peer = self.mesh().members.get(&node).and_then(|member| ids::peer_id(&member.peer));
        peer.and_then(|peer| self.peers().get(&peer).map(advert::has_lost_log)).unwrap_or(false)
    }

    /// Explains a lost quorum and how to restore it. `None` unless the quorum is lost.
    pub(crate) fn quorum_lost(&self) -> Option<String> {
        if let Some(why) = self.only_voter_lost() {
            return Some(why);
        }
        let general_reason = self.quorum().why_lost(&self.mesh().labels())?;
        Some(self.exclusion().or_else(|| self.upgrade_blocks_quorum()).unwrap_or(general_reason))
    }

    /// The explanation if the only voter cannot commit because its log was rolled back or diverged.
    fn only_voter_lost(&self) -> Option<String> {
        let standing = *self.log.standing().borrow();
        if standing.is_lost() && self.votes_alone() {
            return Some(explain(standing, true));
        }
        let voters = self.log.voters().borrow().clone();
        if voters.len() != 1 {
            return None;
        }
        let only = voters.first()?;
        let has_diverged = self.log.parted().borrow().contains_key(only) || self.has_lost_log(*only);
        has_diverged.then(|| parted_from_voter(self.mesh().labels().get(*only).unwrap_or("it")))
    }

    /// Resolves with [`Self::quorum_lost`] as soon as there is such a reason.
    pub(in crate::mesh) async fn until_quorum_lost(&self) -> String {
        let mut peers = self.gossip.peers();
        let mut voters = self.log.voters();
        loop {
            peers.mark_unchanged();
            voters.mark_unchanged();
            if let Some(why) = self.quorum_lost() {
                return why;
            }
            let changed = tokio::select! {
                changed = peers.changed() => changed,
                changed = voters.changed() => changed,
            };
            if changed.is_err() {
                // The node is shutting down. Never resolve, because the caller's proposal fails with the log's own
                // error.
                return std::future::pending().await;
            }
        }
    }

    /// Resolves once too few voters respond to form a majority.
    pub(in crate::mesh) async fn until_too_few_answer(&self) -> String {
        loop {
            tokio::time::sleep(TYPICAL_COMMIT_TIME).await;
            let quorum = self.quorum();
            let round_trips = self.round_trips_us();
            let farthest_us = quorum.voters.iter().filter_map(|voter| round_trips.get(voter)).max().copied();
            let round_trip = Duration::from_micros(farthest_us.unwrap_or(0).into()).min(ROUND_TRIP_MAX);
            let answering = self.log.answering_voters(VOTER_TIMEOUT + 2 * round_trip).await;
            let able_to_vote = &answering - &quorum.disqualified;
            let why_too_few = quorum.absent(&able_to_vote, &self.mesh().labels());
            // The voters may have changed during the check.
            if let Some(why) = why_too_few
                && *self.log.voters().borrow() == quorum.voters
            {
                return why;
            }
        }
    }

    /// [Proposes](Self::propose) an interactive command, and fails as soon as too few voters respond. The user can
    /// simply retry, so this does not wait for gossip's slower failure detector.
    ///
    /// # Errors
    /// [`ProposalError`].
    pub(crate) async fn propose_for_person(&self, command: Command) -> Result<Outcome, ProposalError> {
        tokio::select! {
            proposed = self.propose(command) => proposed,
            why = self.until_too_few_answer() => Err(ProposalError::QuorumLost { why }),
        }
    }

    /// Proposes a command, retrying across leader changes.
    ///
    /// # Errors
    /// [`ProposalError`]; at once if the quorum is lost, or as soon as it is.
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, ProposalError> {
        self.with_quorum(self.log.propose(command, PROPOSE_DEADLINE)).await
    }

    /// Awaits a proposal for as long as there is a quorum, and turns a refusal into an error.
    pub(super) async fn with_quorum(
        &self,
        proposal: BoxFuture<'_, Result<Outcome, ProposeError>>,
    ) -> Result<Outcome, ProposalError> {
        if let Some(why) = self.quorum_lost() {
            return Err(ProposalError::NoQuorum { why });
        }
        let outcome = tokio::select! {
            outcome = proposal => outcome?,
            why = self.until_quorum_lost() => return Err(ProposalError::QuorumLost { why }),
        };
        match outcome {
            Outcome::Refused(refusal) => Err(ProposalError::Refused { refusal }),
            outcome => Ok(outcome),
        }
    }

    /// Whether this node is the only voter.
    pub(crate) fn votes_alone(&self) -> bool {
        let voters = self.log.voters();
        let voters = voters.borrow();
        voters.len() == 1 && voters.contains(&self.node())
    }
}
