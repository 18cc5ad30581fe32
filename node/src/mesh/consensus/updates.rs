//! Reads and updates the log's [`MeshState`] through a [`MeshView`].

use std::time::Duration;

use coel_gossip::membership::liveness::Liveness;
use coel_store::{Update, UpdateRefusal};
use tokio::time::timeout;

use crate::mesh::advert::log_of;
use crate::mesh::{MeshView, PROPOSE_DEADLINE, ProposalError};

/// Time a command waits for other members to apply its update. Slower members catch up later.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest wait for this node to apply committed entries. A timeout is needed because a node with a full disk
/// applies nothing.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

/// Why the log did not apply an update.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpdateError {
    /// The update is invalid, and retrying does not help.
    #[error("{0}; {remedy}", remedy = .0.remedy())]
    Refused(UpdateRefusal),
    /// The update was not committed in time, or there is no quorum.
    #[error(transparent)]
    Uncommitted(#[from] ProposalError),
}

impl UpdateError {
    /// The message, with nodes by name.
    pub(crate) fn describe(&self, view: &MeshView) -> String {
        match self {
            Self::Uncommitted(error) => error.describe(view),
            Self::Refused(_) => self.to_string(),
        }
    }
}

impl MeshView {
    /// Like [`Self::propose`], for an update.
    ///
    /// # Errors
    /// [`UpdateError`]. Fails without waiting for the deadline if the quorum is lost before or during the call.
    pub(crate) async fn update(&self, update: Update) -> Result<(), UpdateError> {
        if let Some(outcome) = self.plan_locally(&update) {
            return outcome.map(drop);
        }
        self.until_unforked().await?;
        tokio::select! {
            biased;
            committed = self.commit(update) => committed,
            () = self.until_fork(|fork| fork.is_alone) => Err(self.no_quorum()),
        }
    }

    /// Waits for a local fork to end. The caller of an update expects to see it, which a fork would hide.
    async fn until_unforked(&self) -> Result<(), UpdateError> {
        if !self.is_forked() {
            return Ok(());
        }
        let was_alone = self.fork(|fork| fork.is_alone);
        let has_changed = self.until_fork(|fork| fork.state.is_none() || fork.is_alone != was_alone);
        tokio::select! {
            _ = timeout(PROPOSE_DEADLINE, has_changed) => {}
            _ = self.until_quorum_lost() => {}
        }
        if self.is_forked() { Err(self.no_quorum()) } else { Ok(()) }
    }

    /// Proposes an update to the Raft log, even if the view shows a local fork.
    pub(in crate::mesh) async fn commit(&self, update: Update) -> Result<(), UpdateError> {
        if let Some(why) = self.quorum_lost() {
            return Err(ProposalError::NoQuorum { why }.into());
        }
        tokio::select! {
            committed = self.log().update(update, PROPOSE_DEADLINE) => {
                let applied = committed.map_err(ProposalError::Failed)?;
                applied.map_err(UpdateError::Refused)
            }
            why = self.until_quorum_lost() => Err(ProposalError::QuorumLost { why }.into()),
        }
    }

    /// Waits until this node has applied all entries committed so far. Best effort: errors and timeouts are ignored.
    pub(crate) async fn catch_up(&self) {
        if self.leader() != Some(self.node()) && !self.is_local() {
            let _ = timeout(CATCH_UP_MAX, self.update_for_person(Update::Sync)).await;
        }
    }

    /// If this node has just joined, briefly waits until it has the whole log.
    pub(crate) async fn until_joined(&self) {
        if !self.is_member(&self.mesh()) {
            self.until_level_with_peers().await;
            // The peers may not have advertised their progress yet.
            if self.is_member(&self.mesh()) {
                self.catch_up().await;
            }
        }
    }

    /// Briefly waits until this node has applied its own admission and whatever its peers have applied. Writes nothing
    /// to the log.
    pub(crate) async fn until_level_with_peers(&self) {
        let mesh = self.log().mesh_id();
        let mut changes = self.changes();
        let peers_index = self
            .peers()
            .values()
            .filter(|peer| peer.liveness == Liveness::Up)
            .filter_map(log_of)
            .filter(|(of, ..)| *of == mesh)
            .map(|(.., progress)| progress.applied.index)
            .max();
        let lags = || {
            !self.is_member(&self.mesh())
                || peers_index.is_some_and(|index| self.log().progress().applied.index < index)
        };
        let _ = timeout(CATCH_UP_MAX, async { while lags() && changes.changed().await {} }).await;
    }

    /// Catches up with the log, and briefly waits until the live members have too. The user's next request may go to
    /// any of them.
    pub(crate) async fn until_applied_everywhere(&self) {
        self.catch_up().await;
        let mesh = self.log().mesh_id();
        let index = self.log().progress().applied.index;
        let mut changes = self.changes();
        let any_lags = || {
            let peers = self.peers();
            let mut logs = peers.values().filter(|peer| peer.liveness == Liveness::Up).filter_map(log_of);
            logs.any(|(of, _, progress)| of == mesh && progress.applied.index < index)
        };
        let _ = timeout(PROPAGATION_TIMEOUT, async { while any_lags() && changes.changed().await {} }).await;
    }

    /// Like [`Self::propose_for_person`]: fails as soon as too few voters respond.
    pub(crate) async fn update_for_person(&self, update: Update) -> Result<(), UpdateError> {
        tokio::select! {
            updated = self.update(update) => updated,
            why = self.until_too_few_answer() => Err(ProposalError::QuorumLost { why }.into()),
        }
    }
}
