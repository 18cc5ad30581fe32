//! Live routing counts, blended into the expert popularity that precisions are chosen by.
//!
//! An expert's error scales with the square of its gate weight, and the import's sensitivity includes the gate weights
//! of the calibration text. A live row therefore counts by its squared gate weight relative to that expert's mean at
//! import.
//!
//! The log holds a [`RoutingBase`]: each expert's share of its layer's rows. Each node keeps a [`RoutingWindow`] of the
//! requests it has served since that base was committed, and starts a new one when the base changes. The blend is a
//! pure function of the base and its windows, so a new leader computes the same one and no request counts twice. Counts
//! decay with traffic, not with time: an idle mesh forgets nothing. [`RoutingTracker`] decides when a blend is
//! committed.

mod tracker;

use std::collections::BTreeMap;

use coel_common::routed::RoutedRows;
use coel_store::{ModelId, ModelRecord, ModelSnapshot};
use serde::{Deserialize, Serialize};
pub use tracker::RoutingTracker;

/// The fixed-point scale: the sum of a layer's shares.
const ONE: f64 = (1 << 24) as f64;
/// Earlier traffic decays by a factor of e over this many tokens.
const HORIZON_TOKENS: f64 = 4096.0;
/// The weight of a longer request is capped at this many tokens.
const REQUEST_TOKENS_MAX: f64 = 256.0;
/// Within one request, an expert's share is capped at this multiple of its current share, or at the uniform share if
/// that is larger.
const OUTLIER_FACTOR: f64 = 4.0;
/// The training data of a newly published adapter counts as at most this many tokens.
const TRAINING_TOKENS_MAX: f64 = 2048.0;
/// The weight of one node's window is capped at this many horizons.
const WINDOW_HORIZONS_MAX: f64 = 4.0;
/// The weight that the import's counts always keep, so that experts outside the current domain are still ranked.
const IMPORT_WEIGHT: f64 = 0.1;

/// The latest committed routing shares of a model, or the import's if there are none.
#[derive(Debug, Clone)]
pub struct RoutingBase {
    id: BaseId,
    /// `[layers][experts]`. Each layer adds up to 1.
    shares: Vec<Vec<f64>>,
    imported: Vec<Vec<f64>>,
    /// Each expert's mean squared gate weight at import. Earlier releases did not measure it.
    gates: Option<Vec<Vec<f64>>>,
}

/// Identifies a base by its model and a hash of its counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct BaseId(ModelId, u64);

/// The requests that one node has served since a base was committed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingWindow {
    base: Option<BaseId>,
    /// An exponential moving average that starts at zero, `[layers][experts]`. A layer's sum approaches [`ONE`] with
    /// traffic.
    shares: Vec<Vec<u32>>,
}

impl RoutingBase {
    /// The base of the model `id`.
    pub(crate) fn of(id: ModelId, record: &ModelRecord) -> Self {
        let registered = &record.registration;
        let committed = record.routing_checkpoint.as_deref().or(record.routing.as_deref());
        let counts = committed.filter(|counts| same_shape(counts, &registered.popularity));
        let counts = counts.unwrap_or(&registered.popularity);
        Self {
            id: BaseId(id, hash(counts)),
            shares: normalized(counts),
            imported: normalized(&registered.popularity),
            gates: mean_gates(&record.details.gate_energy, &registered.popularity),
        }
    }

    /// The rows routed to each expert of a layer. A row counts by its squared gate weight, relative to that expert's
    /// mean at import. Without gate weights, each row counts as 1.
    fn weighted_rows(&self, routed: &RoutedRows, layer: usize) -> Vec<f64> {
        let weighted = self.gates.as_ref().map(|gates| {
            let each = routed.gate_energy[layer].iter().zip(&gates[layer]);
            each.map(|(energy, gate)| f64::from(*energy) / gate).collect::<Vec<_>>()
        });
        let weighted = weighted.filter(|rows| rows.iter().sum::<f64>().is_normal());
        weighted.unwrap_or_else(|| routed.rows[layer].iter().copied().map(f64::from).collect())
    }

    /// The base blended with those of `windows` that belong to it, and their weight in tokens.
    fn blend(&self, windows: &[&RoutingWindow]) -> (Vec<Vec<u32>>, f64) {
        let mut tokens = 0f64;
        let layers = self.shares.iter().zip(&self.imported).enumerate().map(|(layer, (base, imported))| {
            let mut live = vec![0.0; base.len()];
            let mut horizons = 0.0;
            for window in windows.iter().filter(|window| window.belongs_to(self)) {
                let shares = &window.shares[layer];
                let total = sum(shares);
                // A window fills as `1 - exp(-horizons)`, so inverting that gives its traffic.
                let filled = (total / ONE).min(1.0);
                let window_horizons = (-(1.0 - filled).ln()).min(WINDOW_HORIZONS_MAX);
                for (live, share) in live.iter_mut().zip(shares) {
                    *live += window_horizons * f64::from(*share) / total.max(1.0);
                }
                horizons += window_horizons;
            }
            tokens = tokens.max(horizons * HORIZON_TOKENS);
            let kept = (-horizons).exp();
            let blended = base.iter().zip(imported).zip(live).map(|((base, imported), live)| {
                let recent = IMPORT_WEIGHT * imported + (1.0 - IMPORT_WEIGHT) * live / horizons.max(f64::MIN_POSITIVE);
                fixed_point(kept * base + (1.0 - kept) * recent)
            });
            blended.collect()
        });
        (layers.collect(), tokens)
    }
}

impl RoutingWindow {
    /// Adds the expert selections of a finished request. If the window belongs to an earlier base, it is cleared first.
    /// Counts that do not have the model's shape are ignored.
    pub fn record(&mut self, base: &RoutingBase, routed: &RoutedRows, experts_per_token: usize) {
        if !same_shape(&routed.rows, &base.shares) || !same_shape(&routed.gate_energy, &base.shares) {
            return;
        }
        if !self.belongs_to(base) {
            let shares = base.shares.iter().map(|layer| vec![0; layer.len()]).collect();
            *self = Self { base: Some(base.id), shares };
        }
        for (layer, shares) in self.shares.iter_mut().enumerate() {
            let tokens = (sum(&routed.rows[layer]) / experts_per_token.max(1) as f64).min(REQUEST_TOKENS_MAX);
            let kept = (-tokens / HORIZON_TOKENS).exp();
            let rows = base.weighted_rows(routed, layer);
            let total = rows.iter().sum::<f64>().max(f64::MIN_POSITIVE);
            let filled = sum(shares) / ONE;
            let even = 1.0 / rows.len() as f64;
            for ((share, rows), base) in shares.iter_mut().zip(rows).zip(&base.shares[layer]) {
                let before = f64::from(*share) / ONE;
                // The base stands in for the part of the window that traffic has not filled yet.
                let current_share = before + (1.0 - filled) * base;
                let limit = (OUTLIER_FACTOR * current_share).max(even);
                *share = fixed_point(kept * before + (1.0 - kept) * (rows / total).min(limit));
            }
        }
    }

    /// Adds the routing of an adapter's training data, which predicts that of its requests. `tokens` has the tokens of
    /// each expert, by layer. Layers that do not have the model's shape are ignored.
    pub fn record_training(
        &mut self,
        base: &RoutingBase,
        tokens: &BTreeMap<usize, Vec<u64>>,
        experts_per_token: usize,
    ) {
        // Each step of the average has the weight of one request.
        let steps = (TRAINING_TOKENS_MAX / REQUEST_TOKENS_MAX) as usize;
        let rows_max = TRAINING_TOKENS_MAX * experts_per_token as f64;
        let step = |(layer, shares): (usize, &Vec<f64>)| match tokens.get(&layer) {
            Some(counts) if counts.len() == shares.len() => {
                let total: f64 = counts.iter().map(|count| *count as f64).sum();
                let scale = (rows_max / total.max(1.0)).min(1.0) / steps as f64;
                counts.iter().map(|count| (*count as f64 * scale).round() as u32).collect()
            }
            _ => vec![0; shares.len()],
        };
        let rows = base.shares.iter().enumerate().map(step).collect();
        // Without gate weights, every row counts the same.
        let gate_energy = base.shares.iter().map(|shares| vec![0.0; shares.len()]).collect();
        let routed = RoutedRows { rows, gate_energy };
        if routed.rows.iter().flatten().any(|rows| *rows > 0) {
            for _ in 0..steps {
                self.record(base, &routed, experts_per_token);
            }
        }
    }

    /// Whether the window holds requests that `base` does not include yet.
    pub fn belongs_to(&self, base: &RoutingBase) -> bool {
        self.base == Some(base.id) && same_shape(&self.shares, &base.shares)
    }
}

fn same_shape<A, B>(a: &[Vec<A>], b: &[Vec<B>]) -> bool {
    a.iter().map(Vec::len).eq(b.iter().map(Vec::len))
}

fn sum(counts: &[u32]) -> f64 {
    counts.iter().copied().map(f64::from).sum()
}

fn fixed_point(share: f64) -> u32 {
    (share * ONE).round() as u32
}

/// Each expert's share of its layer, with the add-one smoothing of [`ExpectedLoss`](crate::ExpectedLoss).
fn normalized(counts: &[Vec<u32>]) -> Vec<Vec<f64>> {
    let layer = |counts: &Vec<u32>| {
        let total = sum(counts) + counts.len() as f64;
        counts.iter().map(|count| (f64::from(*count) + 1.0) / total).collect()
    };
    counts.iter().map(layer).collect()
}

/// The mean squared gate weight of each expert's `rows`, smoothed with one row of the layer's mean. `None` unless every
/// value is finite and positive.
fn mean_gates(energy: &[Vec<f32>], rows: &[Vec<u32>]) -> Option<Vec<Vec<f64>>> {
    let layer = |(energy, rows): (&Vec<f32>, &Vec<u32>)| {
        let mean = energy.iter().copied().map(f64::from).sum::<f64>() / sum(rows);
        energy.iter().zip(rows).map(|(energy, rows)| (f64::from(*energy) + mean) / (f64::from(*rows) + 1.0)).collect()
    };
    let gates: Vec<Vec<f64>> = energy.iter().zip(rows).map(layer).collect();
    let is_valid = same_shape(energy, rows) && gates.iter().flatten().all(|gate| gate.is_finite() && *gate > 0.0);
    is_valid.then_some(gates)
}

/// A hash that is the same in every build, which the standard library's is not.
fn hash(counts: &[Vec<u32>]) -> u64 {
    let mix = |hash: u64, count: &u32| (hash.rotate_left(23) ^ u64::from(*count)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    counts.iter().flatten().fold(1, mix)
}

pub fn routing_base(state: &ModelSnapshot) -> Option<RoutingBase> {
    Some(RoutingBase::of(state.registered_id()?, state.record()))
}

#[cfg(test)]
mod tests;
