//! Enters local mode when the quorum is lost, and leaves it without unloading the models that are in use.

use std::time::{Duration, Instant};

use coel_store::NodeId;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::{Hold, LocalDeployments};
use crate::deployment::LocalDeployment;
use crate::mesh::local::LOCAL_NUMBERS;
use crate::mesh::planning::residency::Inputs;

/// The quorum counts as lost once there has been no leader for this long while a member is down. A timeout is needed
/// because this node's list of voters may be too outdated to reveal the loss. Elections take up to 3 s.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);
/// The polling interval while a decision depends on time, and after a failure to catch up with the log.
const RETRY: Duration = Duration::from_millis(250);
/// After local mode ends, the longest that this node keeps a model in memory while waiting for the leader to load it.
const HANDOVER_MAX: Duration = Duration::from_secs(30);

impl LocalDeployments {
    /// Runs until the node stops.
    pub async fn follow_quorum(self) {
        let view = self.view();
        let log = self.view().log();
        let mut inputs = Inputs::new(view);
        let mut voters = log.voters();
        let mut missed = log.missed_leader();
        let mut leaderless_since = None;
        let mut handovers = JoinSet::new();
        loop {
            inputs.mark_seen(view);
            let is_lost = view.quorum_lost().is_some();
            let is_member_down = !view.down().is_empty();
            let is_led = view.leader().is_some_and(|leader| *missed.borrow() != Some(leader)) && !is_lost;
            leaderless_since = (!is_led && is_member_down).then(|| leaderless_since.unwrap_or_else(Instant::now));
            let is_overdue = leaderless_since.is_some_and(|since| since.elapsed() >= LEADERLESS_MAX);
            let needs_poll = if is_led {
                let is_due = view.fork(|fork| fork.lost_at.is_some() || !fork.unregistered.is_empty());
                is_due && !self.rejoin(&mut handovers).await
            } else if (is_lost || is_overdue || view.is_local()) && view.is_member(&view.mesh()) {
                view.review_local().await
            } else {
                leaderless_since.is_some()
            };
            let was_local = view.is_local();
            tokio::select! {
                is_running = inputs.changed(view) => if !is_running { return },
                Ok(()) = voters.changed() => {}
                Ok(()) = missed.changed() => {}
                () = view.until_fork(|fork| fork.lost_at.is_some() != was_local) => {}
                Some(_) = handovers.join_next() => {}
                () = sleep(RETRY), if needs_poll => {}
            }
        }
    }

    /// Leaves local mode, and returns whether that succeeded. Locally loaded models stay held until the leader has
    /// loaded them, for at most [`HANDOVER_MAX`]. The leader sees those holds as demand for the models.
    async fn rejoin(&self, handovers: &mut JoinSet<()>) -> bool {
        let kept = match self.view().rejoin(|| self.hold_local_loads()).await {
            Ok(kept) => kept,
            Err(error) => {
                debug!(%error, "cannot leave local mode yet");
                return false;
            }
        };
        for (deployment, hold) in kept {
            handovers.spawn(async move {
                let _ = timeout(HANDOVER_MAX, deployment.view.until_loaded()).await;
                drop(hold);
            });
        }
        true
    }

    /// Takes a hold on each model that this node loaded in local mode, unless a peer has used another model more
    /// recently.
    fn hold_local_loads(&self) -> Vec<(LocalDeployment, Hold)> {
        let facts = self.view().model_inputs();
        let hold = |deployment: LocalDeployment| {
            let model = deployment.model;
            let is_local_load = facts.state.resident(model)?.load >= LOCAL_NUMBERS;
            if !is_local_load {
                return None;
            }
            let idle_ms = facts.nodes.get(&facts.node)?.demand.get(&model)?.idle_ms.unwrap_or(u64::MAX);
            let is_peer = |node: &NodeId| *node != facts.node;
            let mut others = facts.nodes.iter().filter(|(node, _)| is_peer(node)).flat_map(|(_, peer)| &peer.demand);
            if others.any(|(id, demand)| *id != model && demand.idle_ms.is_some_and(|other| other < idle_ms)) {
                return None;
            }
            deployment.admitter.try_hold().map(|hold| (deployment, hold))
        };
        self.all().into_iter().filter_map(hold).collect()
    }
}
