//! The waits between two steps of a model's planner.

use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_placement::budget::Offer;
use coel_store::MeshState;
use tokio::sync::watch;
use tokio::time::sleep_until;

use crate::mesh::ModelView;
use crate::mesh::view::Changes;
use crate::mesh::view::polling::Pace;

/// Maximum interval between steps on the leader, unless the mesh is idle.
pub(super) const PERIOD: Duration = Duration::from_millis(500);
/// Minimum interval between steps while requests may be waiting for a load. Changes come in bursts.
const LOAD_PAUSE: Duration = Duration::from_millis(5);

pub(super) struct Wakeups {
    changes: Changes,
    state: watch::Receiver<Arc<MeshState>>,
    own_offer: watch::Receiver<Arc<Offer>>,
    /// The offers that peers have sent directly.
    peer_offers: watch::Receiver<()>,
    pace: Pace,
}

impl Wakeups {
    pub fn new(view: &ModelView) -> Self {
        Self {
            changes: view.changes(),
            state: view.watch_model(),
            own_offer: view.offer().subscribe(),
            peer_offers: view.heard().offer_changes(),
            pace: Pace::for_model(view),
        }
    }

    /// Call this before reading a step's inputs, so that only later changes end the next [`pause`](Self::pause).
    pub fn mark_seen(&mut self) {
        self.state.mark_unchanged();
        self.own_offer.mark_unchanged();
        self.peer_offers.mark_unchanged();
    }

    /// Waits for the next periodic step. With `ends_on_news`, a change of the log or of an offer ends the wait early.
    pub async fn pause(&mut self, has_work: bool, ends_on_news: bool) {
        self.changes.end_reaction();
        let Self { state, own_offer, peer_offers, pace, .. } = self;
        let earliest = Instant::now() + LOAD_PAUSE;
        let news = async {
            tokio::select! {
                changed = state.changed() => changed,
                changed = own_offer.changed() => changed,
                changed = peer_offers.changed() => changed,
            }
        };
        tokio::select! {
            () = pace.sleep(PERIOD, || has_work) => {}
            Ok(()) = news, if ends_on_news => sleep_until(earliest.into()).await,
        }
    }

    /// Waits for a change other than a measurement. Returns `false` once the node has stopped.
    pub async fn until_mesh_changes(&mut self) -> bool {
        self.changes.changed_ignoring_measurements().await
    }
}
