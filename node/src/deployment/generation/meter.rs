//! Engine metrics, summed over a node's devices. The counters restart with the engines, when the node's layers change.

use coel_model::offload::meter::OffloadStats;
use coel_model::serve::state::Activity;

use crate::deployment::hosting::LoadedModel;

/// The activity of all engines, without their GPUs' queue counts.
pub(crate) fn activity(engines: &[LoadedModel]) -> Activity {
    let mut sum = Activity::default();
    for one in engines.iter().map(|model| model.engine.activity()) {
        sum.batches += one.batches;
        sum.chunks += one.chunks;
        sum.rows += one.rows;
        sum.waiting += one.waiting;
        sum.waiting_for_pages += one.waiting_for_pages;
        sum.pages_used += one.pages_used;
        sum.pages_cached += one.pages_cached;
        sum.pages += one.pages;
        sum.cached_tokens += one.cached_tokens;
        sum.preempted += one.preempted;
    }
    sum
}

pub(crate) fn offload(engines: &[LoadedModel]) -> OffloadStats {
    let all: Vec<_> = engines.iter().map(|model| model.engine.offload_stats()).collect();
    let mut sum = OffloadStats::default();
    all.iter().for_each(|one| sum.add(one));
    // `add` sums the counters but overwrites the gauges, so those are summed here.
    sum.on_disk = all.iter().map(|one| one.on_disk).sum();
    sum.device.experts = all.iter().map(|one| one.device.experts).sum();
    sum.device.bytes = all.iter().map(|one| one.device.bytes).sum();
    sum.device.budget_bytes = all.iter().map(|one| one.device.budget_bytes).sum();
    sum.device.staging_bytes = all.iter().map(|one| one.device.staging_bytes).sum();
    sum
}
