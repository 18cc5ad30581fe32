//! Detects that a pass would change nothing, without visiting any expert.

use super::{EngineState, Surroundings};

/// The inputs of a pass besides its goal. If they have not changed since the last pass began, another pass would make
/// the same decisions.
#[derive(Debug)]
pub(super) struct Settled {
    around: Surroundings,
    engines: Vec<EngineSummary>,
    is_shedding: bool,
}

type EngineSummary = ([u64; 3], [usize; 5]);

fn summary(engine: &EngineState) -> EngineSummary {
    let EngineState { ledger, pool, held, paged, cache_bytes, kv_tokens, .. } = engine;
    (
        [ledger.total(), *cache_bytes, pool.batches],
        [held.len(), paged.len(), *kv_tokens, pool.pages_used, pool.pages_cached],
    )
}

impl Settled {
    pub fn new(around: &Surroundings, engines: &[EngineState], is_shedding: bool) -> Self {
        Self { around: around.clone(), engines: engines.iter().map(summary).collect(), is_shedding }
    }

    pub fn holds(&self, around: &Surroundings, engines: &[EngineState], is_shedding: bool) -> bool {
        let counts = |it: &Surroundings| [it.disk_changes, it.leased_bytes, it.unleased_bytes, it.adapter_bytes_loaded];
        (counts(&self.around), self.is_shedding) == (counts(around), is_shedding)
            && self.around.facts.has_same_offers(&around.facts)
            && self.engines.iter().copied().eq(engines.iter().map(summary))
    }
}
