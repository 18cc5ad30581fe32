//! Samples of the experts that tokens select together.
//!
//! [`RecentTraffic`] samples a home's tokens into a [`Traffic`]. A layer costs no round trip if all of a token's
//! experts are local, and the same round trip whether one or all are remote. The sample therefore keeps whole
//! selections instead of pairwise counts.

use std::collections::BTreeMap;

use coel_common::trace::RouteTrace;
use coel_store::ExpertId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use super::popularity::Popularity;
use crate::budget::ExpertSizes;

/// The sample size. Larger samples did not improve plans on held-out text (docs/design/placement.md).
const TOKENS: usize = 256;
/// The probability that a token replaces an entry of a full sample, which thus covers about the last thousand tokens.
const REPLACE_PROBABILITY: f64 = 1.0 / 4.0;

/// The expert selections of sampled tokens in each layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    experts_per_token: usize,
    /// `[tokens, experts_per_token]` indices by layer.
    routes: BTreeMap<u16, Vec<u16>>,
}

impl Traffic {
    /// From observed selections, `[tokens, experts_per_token]` for each layer.
    pub fn seen(experts_per_token: usize, routes: BTreeMap<u16, Vec<u16>>) -> Self {
        Self { experts_per_token, routes }
    }

    /// Samples evenly spaced tokens of a trace.
    pub fn of_trace(trace: &RouteTrace) -> Self {
        let chosen = trace.num_experts_per_tok;
        let width = trace.layers.len() * chosen;
        let step = trace.tokens().div_ceil(TOKENS).max(1);
        let tokens = || trace.experts.chunks_exact(width.max(1)).step_by(step);
        let routes = |at: usize| tokens().flat_map(|token| &token[at * chosen..][..chosen]).copied().collect();
        Self::seen(chosen, trace.layers.iter().enumerate().map(|(at, &layer)| (layer, routes(at))).collect())
    }

    /// Synthetic traffic, for use without a sample: tokens select experts independently, by popularity.
    pub fn assumed(
        popularity: &Popularity,
        experts: impl IntoIterator<Item = ExpertId>,
        experts_per_token: usize,
    ) -> Self {
        let mut layers = BTreeMap::<u16, Vec<ExpertId>>::new();
        for expert in experts {
            layers.entry(expert.layer).or_default().push(expert);
        }
        let mut random = StdRng::seed_from_u64(0);
        let mut choose = |experts: &[ExpertId]| -> Vec<u16> {
            // Weighted sampling without replacement: take the smallest exponential variates, with the weights as rates.
            let variate = |expert: &ExpertId| {
                // Add-one smoothing, because an expert with a count of zero may still be selected for other texts.
                let rate = f64::from(popularity.of(*expert)) + 1.0;
                (-random.random::<f64>().ln() / rate, expert.index)
            };
            let mut variates: Vec<_> = experts.iter().map(variate).collect();
            if experts_per_token < variates.len() {
                variates.select_nth_unstable_by(experts_per_token, |(a, _), (b, _)| a.total_cmp(b));
                variates.truncate(experts_per_token);
            }
            variates.sort_by(|(a, _), (b, _)| a.total_cmp(b));
            variates.into_iter().map(|(_, expert)| expert).collect()
        };
        let routes =
            layers.into_iter().map(|(layer, experts)| (layer, (0..TOKENS).flat_map(|_| choose(&experts)).collect()));
        Self { experts_per_token, routes: routes.collect() }
    }

    /// Whether the sample is valid for a model with these experts. Peers' samples are untrusted.
    pub(crate) fn is_of(&self, experts: &ExpertSizes, experts_per_token: usize) -> bool {
        let mut counts = BTreeMap::<u16, usize>::new();
        experts.keys().for_each(|expert| *counts.entry(expert.layer).or_default() += 1);
        let is_sound = |(layer, routes): (&u16, &Vec<u16>)| {
            let count = counts.get(layer).copied().unwrap_or(0);
            let has_whole_tokens = routes.len().is_multiple_of(experts_per_token.max(1)) && !routes.is_empty();
            has_whole_tokens
                && routes.len() <= TOKENS * experts_per_token
                && routes.iter().all(|expert| usize::from(*expert) < count)
        };
        self.experts_per_token == experts_per_token
            && self.routes.keys().eq(counts.keys())
            && self.routes.iter().all(is_sound)
    }

    /// Mean remote rounds per token for a home that `keeps` these experts.
    pub(crate) fn remote_rounds(&self, keeps: impl Fn(ExpertId) -> bool) -> f64 {
        let rounds = self.routes.iter().map(|(&layer, routes)| {
            let is_remote = |chosen: &&[u16]| chosen.iter().any(|&index| !keeps(ExpertId { layer, index }));
            let tokens = routes.chunks_exact(self.experts_per_token);
            let count = tokens.len().max(1) as f64;
            tokens.filter(is_remote).count() as f64 / count
        });
        rounds.sum()
    }

    /// Experts that a token selects in each layer (top-k).
    pub fn experts_per_token(&self) -> usize {
        self.experts_per_token
    }

    /// The choices in each layer that has experts, `[tokens, experts_per_token]`.
    pub(crate) fn routes(&self) -> impl Iterator<Item = &Vec<u16>> {
        self.routes.values()
    }
}

/// A rolling sample of a home's recent expert selections.
#[derive(Debug)]
pub struct RecentTraffic {
    random: StdRng,
    traffic: Traffic,
    tokens: usize,
}

impl Default for RecentTraffic {
    fn default() -> Self {
        Self { random: StdRng::seed_from_u64(0), traffic: Traffic::seen(0, BTreeMap::new()), tokens: 0 }
    }
}

impl RecentTraffic {
    /// Records a token's selections in each layer that has experts. Returns whether the sample changed.
    pub fn note(&mut self, token: &BTreeMap<u16, Vec<u16>>) -> bool {
        let chosen = token.values().next().map_or(0, Vec::len);
        if chosen == 0 || token.values().any(|experts| experts.len() != chosen) {
            return false;
        }
        if self.traffic.experts_per_token != chosen || !self.traffic.routes.keys().eq(token.keys()) {
            // The model has changed.
            let routes = token.keys().map(|&layer| (layer, Vec::new())).collect();
            self.traffic = Traffic::seen(chosen, routes);
            self.tokens = 0;
        }
        let slot = if self.tokens < TOKENS {
            self.tokens
        } else if self.random.random::<f64>() < REPLACE_PROBABILITY {
            self.random.random_range(0..TOKENS)
        } else {
            return false;
        };
        let is_new_slot = slot == self.tokens;
        for (routes, experts) in self.traffic.routes.values_mut().zip(token.values()) {
            if is_new_slot {
                routes.extend(experts);
            } else {
                routes[slot * chosen..][..chosen].copy_from_slice(experts);
            }
        }
        self.tokens = self.tokens.max(slot + 1);
        true
    }

    /// The number of times that each expert occurs in the sample.
    pub fn uses(&self) -> BTreeMap<ExpertId, u32> {
        let mut uses = BTreeMap::new();
        for (&layer, routes) in &self.traffic.routes {
            routes.iter().for_each(|&index| *uses.entry(ExpertId { layer, index }).or_default() += 1);
        }
        uses
    }

    /// The sample, once it is full.
    pub fn traffic(&self) -> Option<Traffic> {
        (self.tokens == TOKENS).then(|| self.traffic.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::SizeByPrecision;

    #[test]
    fn new_tokens_replace_old_ones_in_the_sample() {
        let mut recent = RecentTraffic::default();
        let token = |expert: u16| BTreeMap::from([(0, vec![expert, 9]), (2, vec![expert, 8])]);
        (0..TOKENS - 1).for_each(|_| assert!(recent.note(&token(1))));
        assert_eq!(recent.traffic(), None, "too few");
        recent.note(&token(1));
        let changes = (0..40 * TOKENS).filter(|_| recent.note(&token(2))).count();
        assert!((9 * TOKENS..11 * TOKENS).contains(&changes), "{changes}");
        let traffic = recent.traffic().unwrap();
        let [old, new] = [1, 2].map(|expert| traffic.routes[&2].iter().filter(|one| **one == expert).count());
        assert!(old < TOKENS / 10 && old + new == TOKENS, "{old} {new}");
        assert_eq!(
            traffic.routes[&0].chunks(2).map(|chosen| chosen[0]).collect::<Vec<_>>(),
            traffic.routes[&2].chunks(2).map(|chosen| chosen[0]).collect::<Vec<_>>()
        );
        recent.note(&BTreeMap::from([(0, vec![1])]));
        assert_eq!(recent.traffic(), None, "another model");
    }

    #[test]
    fn peer_samples_are_validated_against_the_model() {
        let experts: ExpertSizes = [0, 2]
            .iter()
            .flat_map(|&layer| (0..4).map(move |index| (ExpertId { layer, index }, SizeByPrecision::default())))
            .collect();
        let said =
            |layers: [u16; 2], routes: Vec<u16>| Traffic::seen(2, layers.map(|layer| (layer, routes.clone())).into());
        assert!(said([0, 2], vec![0, 3, 1, 2]).is_of(&experts, 2));
        for wrong in [
            said([0, 1], vec![0, 3]),
            said([0, 2], vec![0, 4]),
            said([0, 2], vec![0]),
            said([0, 2], vec![]),
            said([0, 2], vec![0; 2 * TOKENS + 2]),
        ] {
            assert!(!wrong.is_of(&experts, 2), "{wrong:?}");
        }
        assert!(!said([0, 2], vec![0, 3, 1, 2]).is_of(&experts, 4));
        let rounds = said([0, 2], vec![0, 3, 1, 2]).remote_rounds(|expert| expert.layer == 0 || expert.index < 3);
        assert_eq!(rounds, 0.5);
    }

    #[test]
    fn synthetic_tokens_select_distinct_experts_by_popularity() {
        let popularity = Popularity::new(vec![vec![0, 0, 30, 300]]);
        let traffic = Traffic::assumed(&popularity, (0..4).map(|index| ExpertId::new(0, index)), 2);
        let routes = traffic.routes().next().unwrap();
        assert!(routes.len() == 2 * TOKENS && routes.chunks(2).all(|chosen| chosen[0] != chosen[1]));
        let [rare, .., hot] = [0, 1, 2, 3].map(|expert| routes.iter().filter(|chosen| **chosen == expert).count());
        assert!(hot > TOKENS * 9 / 10 && rare < TOKENS / 5, "{rare} {hot}");
    }
}
