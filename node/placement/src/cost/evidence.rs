//! The measurements by which the speed of a placement is judged.

use std::collections::BTreeMap;

use coel_store::NodeId;

use super::queueing::Load;
use super::speed::Speeds;
use crate::usage::popularity::Popularity;
use crate::usage::traffic::Traffic;

/// Tokens that choose by popularity, beside the 256 that a home wrote. Of 0, 32, 64, 128 and 256 it did best (docs/design/placement.md).
const ASSUMED_TOKENS: usize = 64;

/// What the speed of a placement is judged by.
#[derive(Debug, Clone)]
pub struct Evidence {
    /// How often each expert is chosen.
    pub popularity: Popularity,
    /// What the tokens of each home need together.
    pub traffic: BTreeMap<NodeId, Traffic>,
    /// What homes ask of the mesh.
    pub load: Load,
    /// What tokens of homes need of which nothing is known.
    pub assumed: Traffic,
    /// Of nodes and links.
    pub speeds: Speeds,
}

impl Evidence {
    /// What the tokens of a home need, as far as is known.
    pub(crate) fn traffic_of(&self, home: NodeId) -> &Traffic {
        self.traffic.get(&home).unwrap_or(&self.assumed)
    }

    /// The same to plan by, `[layers]` of `[tokens, experts per token]`. A sample tells little of other texts, so it comes with some tokens
    /// that choose by popularity.
    pub(crate) fn routes_of(&self, home: NodeId) -> Vec<Vec<u16>> {
        let Some(seen) = self.traffic.get(&home) else { return self.assumed.routes().cloned().collect() };
        let assumed = ASSUMED_TOKENS * self.assumed.experts_per_token();
        let each = seen.routes().zip(self.assumed.routes());
        each.map(|(seen, others)| seen.iter().chain(others.iter().take(assumed)).copied().collect()).collect()
    }
}
