//! Maintains the metric of experts whose placement flips back and forth.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use crate::base::metrics::Metrics;
use crate::mesh::MeshView;
use crate::placement::Flips;

/// Refresh interval, so that old flips expire.
const PERIOD: Duration = Duration::from_secs(60);

/// Tracks changes to the default model's placement until the node stops.
pub async fn follow(view: MeshView, metrics: Arc<Metrics>) {
    let (mut state, mut flips) = (view.watch_mesh(), Flips::default());
    loop {
        let agreed = state.borrow_and_update().clone();
        if let Some(placement) = agreed.placement() {
            flips.note(placement, &view.down(), Instant::now());
        }
        metrics.flips.set(flips.in_last_hour(Instant::now()) as i64);
        if let Ok(Err(_)) = timeout(PERIOD, state.changed()).await {
            return;
        }
    }
}
