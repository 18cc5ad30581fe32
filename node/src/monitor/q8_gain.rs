//! Predicts the decode speedup from exact weights to Q8, on the same route.
//!
//! The time per token is the time to read the weights and KV cache at each device's measured bandwidth, plus the
//! network round trips.

use std::collections::BTreeMap;

use coel_kernels::kv::KvPrecision;
use coel_store::Precision::{self, Exact, Q8};
use coel_store::{Bounds, NodeId, Preference};
use serde::{Deserialize, Serialize};

use super::status::{DeploymentStatus, HopStatus};
use crate::deployment::LocalDeployment;

/// Minimum speedup worth reporting. `--prefer speed` uses the same threshold to lower the precision.
const GAIN_MIN: f64 = 1.1;
/// The assumed context length, that of a short chat.
const CONTEXT_TOKENS: usize = 256;

/// The ratio of the decode speed at Q8 to the current one.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Q8Gain {
    pub all_weights: f64,
    /// The speedup if only the experts go to Q8 and the trunk stays exact. `None` if it is below [`GAIN_MIN`].
    pub experts_only: Option<f64>,
    /// Whether the mesh has other members, which would need the Q8 flags too.
    pub has_peers: bool,
}

/// Indices into the arrays of a [`Cost`].
const AT_EXACT: usize = 0;
const AT_Q8: usize = 1;

/// The seconds that a token spends in one stage. Each array is `[exact, Q8]`.
struct Cost {
    trunk_s: [f64; 2],
    experts_s: [f64; 2],
    rest_s: f64,
}

impl Q8Gain {
    /// Predicts the speedup. `None` if it is small or unknown, if some weights are not exact, if the user has chosen a
    /// precision, or if the model is a ladder.
    pub fn of(LocalDeployment { view, loaded, .. }: &LocalDeployment) -> Option<Self> {
        let facts = view.plan_facts();
        let round_trips_us = view.round_trips_us();
        let meta = view.meta()?;
        let state = view.snapshot();
        let status = DeploymentStatus::of(view, loaded);
        if !meta.sizes.rungs().is_empty() {
            return None;
        }
        let settings = state.precision();
        let replicas = &state.placement()?.replicas;
        let is_default =
            (settings.bounds, settings.preference) == (Bounds::AUTO, Preference::Exact) && settings.frozen.is_none();
        let are_experts_exact =
            || replicas.values().flat_map(|hosts| hosts.values()).all(|replica| replica.precision == Exact);
        if !is_default || !are_experts_exact() {
            return None;
        }
        let round_trip_s = |node: &NodeId| round_trips_us.get(node).map_or(0.0, |us| *us as f64 / 1e6);
        let cost = |hop: &HopStatus| {
            let offer = facts.members.get(&hop.node)?.offer.as_ref().filter(|offer| offer.accepts.has(Q8))?;
            let stage = status.stages.iter().find(|stage| stage.hop == *hop);
            let trunk = stage.map(|stage| stage.trunk).or(offer.trunk)?;
            let [first, end] = hop.layers.map(usize::from);
            if trunk != Exact || first >= end || end > status.layers {
                return None;
            }
            let sizes = meta.sizes.of_range(first..end);
            let speed = offer.speed?;
            let exact_bytes_s = speed.bytes_s as f64;
            let [_, q8_bytes_s] = speed.sliced_bytes_s?.map(|bytes_s| bytes_s as f64);
            let seconds = |bytes: &dyn Fn(Precision) -> u64| {
                // Weights that are quantized already stay as they are.
                let bytes_s = if bytes(Q8) < bytes(Exact) { q8_bytes_s } else { exact_bytes_s };
                [bytes(Exact) as f64 / exact_bytes_s, bytes(Q8) as f64 / bytes_s]
            };
            // One remote call for each layer that has experts on other nodes.
            let remote_calls: BTreeMap<_, _> = replicas
                .iter()
                .filter(|(expert, hosts)| hop.range().contains(&expert.layer) && !hosts.contains_key(&hop.node))
                .filter_map(|(expert, hosts)| Some((expert.layer, hosts.keys().next()?)))
                .collect();
            let network_s: f64 = remote_calls.into_values().chain([&hop.node]).map(round_trip_s).sum();
            let kv_bytes = |tokens| sizes.kv_bytes(tokens, offer.kv.unwrap_or(KvPrecision::F32));
            Some(Cost {
                trunk_s: seconds(&|at| sizes.trunk_bytes_read(at)),
                experts_s: seconds(&|at| sizes.pairs_per_token() * sizes.largest_expert_bytes(at)),
                // Take the difference of two pool sizes to exclude the KV pool's fixed overhead, which a token does not
                // read.
                rest_s: network_s
                    + kv_bytes(2 * CONTEXT_TOKENS).saturating_sub(kv_bytes(CONTEXT_TOKENS)) as f64 / exact_bytes_s,
            })
        };
        let costs = status.route.iter().map(cost).collect::<Option<Vec<_>>>()?;
        let has_peers = state.members.len() > 1;
        Self::from_costs(&costs, has_peers)
    }

    fn from_costs(stages: &[Cost], has_peers: bool) -> Option<Self> {
        let token_s = |trunk: usize, experts: usize| -> f64 {
            stages.iter().map(|stage| stage.trunk_s[trunk] + stage.experts_s[experts] + stage.rest_s).sum()
        };
        let gain = |trunk| {
            let gain = token_s(AT_EXACT, AT_EXACT) / token_s(trunk, AT_Q8);
            (gain.is_finite() && gain >= GAIN_MIN).then_some(gain)
        };
        Some(Self { all_weights: gain(AT_Q8)?, experts_only: gain(AT_EXACT), has_peers })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gain_depends_on_where_a_token_spends_its_time() {
        let gain = |trunk_s, experts_s, rest_s| {
            Q8Gain::from_costs(&[Cost { trunk_s, experts_s, rest_s }], false)
                .map(|it| (it.all_weights, it.experts_only))
        };
        assert_eq!(gain([4.0, 2.0], [8.0, 4.0], 0.0), Some((2.0, Some(1.5))));
        assert_eq!(gain([4.0, 2.0], [0.0, 0.0], 2.0), Some((1.5, None)), "a dense model");
        assert_eq!(gain([4.0, 2.0], [8.0, 4.0], 100.0), None, "a slow link");
        assert_eq!(gain([4.0, 4.0], [8.0, 8.0], 0.0), None, "quantized already");
        assert_eq!(Q8Gain::from_costs(&[], false), None, "no route");
    }
}
