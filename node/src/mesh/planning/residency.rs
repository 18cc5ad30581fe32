//! Drives the planner that decides which models are loaded, and their shares of each node's memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_base::system::run_blocking;
use coel_gossip::PeerId;
use coel_gossip::membership::liveness::Liveness;
use coel_placement::models::ModelPlanner;
use coel_store::{MeshState, ModelId, NodeId};
use tokio::sync::watch::Receiver;
use tokio::time::sleep;
use tracing::info;

use crate::catalog::registry::ModelMeta;
use crate::mesh::MeshView;
use crate::mesh::advert::models::ModelAdverts;
use crate::util::beat;

/// Delay after a failed update. It is skipped if the residency has changed since the update was planned.
const RETRY: Duration = Duration::from_millis(250);
/// Maximum polling interval for the planner's timers.
const POLL_MAX: Duration = Duration::from_secs(10);

/// Steps the planner after every change of the log or of an advert, until the node stops. On followers, this only
/// advances its timers.
pub(crate) async fn run(view: MeshView) {
    loop {
        let view = view.for_planner();
        tokio::select! {
            () = view.until_outdated() => {}
            () = plan(&view) => return,
        }
    }
}

async fn plan(view: &MeshView) {
    let mut planner = ModelPlanner::default();
    let mut inputs = Inputs::new(view);
    let mut changed_at = Instant::now();
    let mut last_wait = None;
    loop {
        inputs.mark_seen(view);
        let state = view.mesh();
        let facts = view.residency_inputs();
        view.heard().retain(|node| state.members.contains_key(node));
        let revision = facts.state.revision;
        let step;
        (planner, step) = run_blocking(move || {
            let step = planner.decide(&facts, Instant::now());
            (planner, step)
        })
        .await;
        let mut again_in = step.again_in;
        if let Some(update) = step.update {
            match view.update(update).await {
                Ok(()) => info!("{}", step.reason),
                Err(error) => {
                    info!(%error, "cannot change which models are loaded; planning again");
                    // Pause if the state is unchanged. A refused entry wakes this loop too, and the same inputs would
                    // give the same update again.
                    if view.mesh().revision == revision {
                        sleep(RETRY).await;
                    }
                }
            }
            again_in = Some(again_in.map_or(RETRY, |due| due.min(RETRY)));
        }
        // If the planner asks for the same wait twice in a row, it is polling, not waiting for a deadline. The polling
        // interval then grows to an eighth of the time since the last change. A timer that started at that change may
        // thus fire late by up to an eighth of its duration.
        let is_poll = last_wait == again_in;
        last_wait = again_in;
        let wait = again_in.unwrap_or_default();
        let backoff = POLL_MAX.min(changed_at.elapsed() / 8);
        let poll_interval = wait.max(backoff);
        let due = async {
            if is_poll && poll_interval > beat::PERIOD { beat::sleep(poll_interval).await } else { sleep(wait).await }
        };
        tokio::select! {
            is_running = inputs.changed(view) => if is_running { changed_at = Instant::now() } else { return },
            () = due, if again_in.is_some() => {}
        }
    }
}

/// Waits for changes to the residency planner's inputs.
pub(crate) struct Inputs {
    state: Receiver<Arc<MeshState>>,
    leader: Receiver<Option<NodeId>>,
    /// The metadata of the models.
    known: Receiver<BTreeMap<ModelId, Arc<ModelMeta>>>,
    /// This node's adverts.
    own: Receiver<Arc<ModelAdverts>>,
    /// Notified when a peer's advert arrives directly.
    direct: Receiver<()>,
    /// The result of [`gossiped`] when the inputs were last marked as seen.
    gossiped: Vec<(PeerId, Liveness, u64, u64)>,
}

impl Inputs {
    pub fn new(view: &MeshView) -> Self {
        let state = view.watch_mesh();
        let leader = view.log().leader();
        let known = view.registry().subscribe();
        let own = view.offer().said().subscribe();
        let direct = view.heard().changes();
        Self { state, leader, known, own, direct, gossiped: Vec::new() }
    }

    pub fn mark_seen(&mut self, view: &MeshView) {
        self.state.mark_unchanged();
        self.leader.mark_unchanged();
        self.known.mark_unchanged();
        self.own.mark_unchanged();
        self.direct.mark_unchanged();
        self.gossiped = gossiped(view);
    }

    /// Returns `false` once the log or the network has stopped.
    pub async fn changed(&mut self, view: &MeshView) -> bool {
        let seen = &self.gossiped;
        let mut peers = view.gossip().peers();
        // Ignore updates that only change round-trip times, which gossip publishes several times a second.
        let gossip_changed = async {
            while gossiped(view) == *seen {
                peers.changed().await?;
            }
            Ok(())
        };
        let changed = tokio::select! {
            changed = self.state.changed() => changed,
            changed = self.leader.changed() => changed,
            changed = self.known.changed() => changed,
            changed = self.own.changed() => changed,
            changed = self.direct.changed() => changed,
            changed = gossip_changed => changed,
        };
        changed.is_ok()
    }
}

/// Changes whenever a peer's liveness or advert does.
fn gossiped(view: &MeshView) -> Vec<(PeerId, Liveness, u64, u64)> {
    view.peers().iter().map(|(peer, view)| (*peer, view.liveness, view.started_ms, view.facts_version)).collect()
}
