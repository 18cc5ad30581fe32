//! The measurements from which a placement's speed is predicted.

use std::collections::BTreeMap;

use coel_store::NodeId;

use super::queueing::Load;
use super::speed::Speeds;
use crate::usage::popularity::Popularity;
use crate::usage::traffic::Traffic;

/// The number of synthetic tokens, drawn by expert popularity, that are added to a home's 256 sampled tokens. 64
/// measured best among 0, 32, 64, 128 and 256 (docs/design/placement.md).
const SYNTHETIC_TOKENS: usize = 64;

/// The inputs of the cost model.
#[derive(Debug, Clone)]
pub struct Evidence {
    /// Selection counts of the experts.
    pub popularity: Popularity,
    /// Each home's sampled expert selections.
    pub traffic: BTreeMap<NodeId, Traffic>,
    /// The request load of each home.
    pub load: Load,
    /// Synthetic traffic for homes without a sample.
    pub assumed: Traffic,
    /// Speeds of nodes and links.
    pub speeds: Speeds,
}

impl Evidence {
    /// The home's sampled traffic, or the synthetic one if it has none.
    pub(crate) fn traffic_of(&self, home: NodeId) -> &Traffic {
        self.traffic.get(&home).unwrap_or(&self.assumed)
    }

    /// The home's expert selections for planning, `[layers]` of `[tokens, experts per token]`. Synthetic tokens are
    /// appended, because a sample alone generalizes poorly to other texts.
    pub(crate) fn routes_of(&self, home: NodeId) -> Vec<Vec<u16>> {
        let Some(seen) = self.traffic.get(&home) else { return self.assumed.routes().cloned().collect() };
        let synthetic_len = SYNTHETIC_TOKENS * self.assumed.experts_per_token();
        let layers = seen.routes().zip(self.assumed.routes());
        layers
            .map(|(sampled, synthetic)| sampled.iter().chain(synthetic.iter().take(synthetic_len)).copied().collect())
            .collect()
    }
}
