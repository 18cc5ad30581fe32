//! Drives the planner that decides which models are loaded, and their shares of each node's memory.

use std::time::{Duration, Instant};

use coel_gossip::{Liveness, PeerId};
use coel_placement::internal::plan_residency;
use coel_store::internal::mesh_state;
use tokio::time::sleep;
use tracing::info;

use super::MeshView;
use crate::base::system::run_blocking;
use crate::placement::models::ModelPlanner;

/// The pause after an update that the log did not take, unless it was planned from an outdated residency.
const RETRY: Duration = Duration::from_millis(250);

/// Steps the planner after every change of the log or of an advert, until the node stops. Followers only keep its clocks.
pub(crate) async fn run(view: MeshView) {
    let (mut planner, log) = (ModelPlanner::default(), view.log());
    let (mut replicated, mut leader, mut known) = (mesh_state(log), log.leader(), view.registry().subscribe());
    let (mut own, mut direct, mut peers) =
        (view.offer().said().subscribe(), view.heard().changes(), view.gossip().peers());
    loop {
        replicated.mark_unchanged();
        leader.mark_unchanged();
        known.mark_unchanged();
        own.mark_unchanged();
        direct.mark_unchanged();
        let (seen, facts) = (gossiped(&view), view.model_inputs());
        view.heard().retain(|node| facts.state.members.contains_key(node));
        let revision = facts.state.revision;
        let step;
        (planner, step) = run_blocking(move || {
            let step = plan_residency(&mut planner, &facts, Instant::now());
            (planner, step)
        })
        .await;
        let mut again_in = step.again_in;
        if let Some(update) = step.update {
            match view.update(update).await {
                Ok(()) => info!("{}", step.reason),
                Err(error) => {
                    info!(%error, "cannot change which models are loaded; planning again");
                    // A refused entry wakes this loop too, and the same facts would give the same update.
                    if replicated.borrow().revision == revision {
                        sleep(RETRY).await;
                    }
                }
            }
            again_in = Some(again_in.map_or(RETRY, |due| due.min(RETRY)));
        }
        // Gossip also publishes round trips, several times a second.
        let gossip_changed = async {
            while gossiped(&view) == seen {
                peers.changed().await?;
            }
            Ok(())
        };
        let changed = tokio::select! {
            changed = replicated.changed() => changed,
            changed = leader.changed() => changed,
            changed = known.changed() => changed,
            changed = own.changed() => changed,
            changed = direct.changed() => changed,
            changed = gossip_changed => changed,
            () = sleep(again_in.unwrap_or_default()), if again_in.is_some() => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Changes whenever a peer's liveness or advert does.
fn gossiped(view: &MeshView) -> Vec<(PeerId, Liveness, u64, u64)> {
    view.peers().iter().map(|(peer, view)| (*peer, view.liveness, view.started_ms, view.facts_version)).collect()
}
