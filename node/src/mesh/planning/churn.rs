//! Maintains the metric of experts whose placement flips back and forth.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_base::metrics::Metrics;
use coel_placement::Flips;
use coel_store::{MeshState, ModelId, NodeId};
use tokio::time::timeout;

use crate::mesh::MeshView;

/// Refresh interval, so that old flips expire.
const PERIOD: Duration = Duration::from_secs(60);

/// Tracks changes to the placements of all models until the node stops.
pub async fn follow(view: MeshView, metrics: Arc<Metrics>) {
    let mut state = view.watch_mesh();
    let mut flips = BTreeMap::new();
    loop {
        let agreed = state.borrow_and_update().clone();
        metrics.flips.set(count(&mut flips, &agreed, &view.down(), Instant::now()) as i64);
        if let Ok(Err(_)) = timeout(PERIOD, state.changed()).await {
            return;
        }
    }
}

/// Records each model's placement, and returns the sum of their flips in the last hour.
fn count(flips: &mut BTreeMap<ModelId, Flips>, state: &MeshState, down: &BTreeSet<NodeId>, now: Instant) -> usize {
    flips.retain(|model, _| state.models.contains_key(model));
    for placement in state.models.keys().filter_map(|model| state.placement_of(*model)) {
        flips.entry(placement.model).or_default().note(placement, down, now);
    }
    flips.values_mut().map(|one| one.in_last_hour(now)).sum()
}

#[cfg(test)]
mod tests {
    use coel_store::{Epoch, ExpertId, ModelRecord, Placement, Precision, Replica};

    use super::*;

    #[test]
    fn the_flips_of_every_model_count() {
        let (mut flips, now) = (BTreeMap::new(), Instant::now());
        let mut state = MeshState { default: Some(ModelId([1; 32])), ..MeshState::default() };
        let mut place = |model: u8, epoch: u64, node: u64| {
            let (model, replica) = (ModelId([model; 32]), Replica::wanted(Precision::Exact));
            let replicas = [(ExpertId::new(0, 0), [(NodeId(node), replica)].into())].into();
            let placement = Some(Placement { epoch: Epoch(epoch), model, replicas, trunk_ready: BTreeSet::new() });
            state.models.insert(model, Arc::new(ModelRecord { placement, ..ModelRecord::default() }));
            count(&mut flips, &state, &BTreeSet::new(), now)
        };
        assert_eq!([place(1, 1, 1), place(1, 2, 2), place(1, 3, 1)], [0, 0, 1]);
        assert_eq!([place(2, 1, 1), place(2, 2, 2), place(2, 3, 1)], [1, 1, 2]);
    }
}
