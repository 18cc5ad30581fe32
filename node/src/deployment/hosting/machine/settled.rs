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

/// The counters of an engine that can affect a pass.
#[derive(Debug, Clone, Copy, PartialEq)]
struct EngineSummary {
    ledger_bytes: u64,
    cache_bytes: u64,
    batches: u64,
    held_experts: usize,
    paged_experts: usize,
    kv_tokens: usize,
    pages_used: usize,
    pages_cached: usize,
}

fn summary(engine: &EngineState) -> EngineSummary {
    EngineSummary {
        ledger_bytes: engine.ledger.total(),
        cache_bytes: engine.cache_bytes,
        batches: engine.pool.batches,
        held_experts: engine.held.len(),
        paged_experts: engine.paged.len(),
        kv_tokens: engine.kv_tokens,
        pages_used: engine.pool.pages_used,
        pages_cached: engine.pool.pages_cached,
    }
}

impl Settled {
    pub fn new(around: &Surroundings, engines: &[EngineState], is_shedding: bool) -> Self {
        Self { around: around.clone(), engines: engines.iter().map(summary).collect(), is_shedding }
    }

    pub fn holds(&self, around: &Surroundings, engines: &[EngineState], is_shedding: bool) -> bool {
        let counts = |it: &Surroundings| [it.disk_changes, it.leased_bytes, it.unleased_bytes, it.adapter_bytes_loaded];
        counts(&self.around) == counts(around)
            && self.is_shedding == is_shedding
            && self.around.facts.has_same_offers(&around.facts)
            && self.engines.iter().copied().eq(engines.iter().map(summary))
    }
}
