//! A model's calibrated byte savings and KL divergence for fusion and pruning. `auto` enables a reduction only where it
//! beats coarser rounding.

use std::collections::BTreeMap;

use coel_common::rounding::{DIVERGENCES, WireMode, WirePrecision};

use super::setting::Reduction;
use crate::nn::wire_costs::WireCosts;

const SIMILARITY: f32 = 0.98;
const EFFECT: f32 = 0.02;
/// The only lossy reductions that are calibrated, and that `auto` can choose: fusion of similar rows, and pruning.
pub(crate) const CALIBRATED: [Reduction; 2] =
    [Reduction::OFF.with_fusion(SIMILARITY), Reduction::OFF.with_pruning(EFFECT)];
/// The smallest saving that counts, as a fraction of the bytes. Smaller savings are within calibration noise.
const GAIN_MIN: f32 = 0.03;

/// Keys in the stored calibration, which also has the keys of [`WireCosts`].
const NAMES: [&str; 5] = ["differences:saved", "fuse:saved", "fuse:kl", "prune:saved", "prune:kl"];

/// The result of one reduction.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Measured {
    /// The share of a prompt's rows that were not sent.
    pub(crate) saved: f32,
    /// The KL divergence of the predictions after the prompt, in nats.
    pub(crate) nats: f32,
}

/// Calibration results for fusion and pruning. Fusion is measured with every expert remote, and pruning with every
/// second expert remote.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LossyCosts {
    /// The share of rounded bytes that [differences](super::differences) saved.
    differences: f32,
    merging: Measured,
    pruning: Measured,
}

impl LossyCosts {
    /// Takes the saving of difference coding, and the results for the reductions in [`CALIBRATED`].
    pub(crate) fn measured(differences: f32, [merging, pruning]: [Measured; 2]) -> Self {
        Self { differences: differences.max(0.0), merging, pruning }
    }

    /// Entries to store beside those of [`WireCosts::to_map`]. Empty if any calibrated value is not finite.
    pub fn to_map(&self) -> BTreeMap<String, f32> {
        let Self { differences, merging, pruning } = *self;
        let values = [differences, merging.saved, merging.nats, pruning.saved, pruning.nats];
        if !values.iter().all(|value| value.is_finite()) {
            return BTreeMap::new();
        }
        NAMES.into_iter().map(String::from).zip(values).collect()
    }

    /// The reverse of [`to_map`](Self::to_map); `None` for a model that an earlier release calibrated.
    pub fn from_map(map: &BTreeMap<String, f32>) -> Option<Self> {
        let [differences, fuse_saved, fuse_nats, prune_saved, prune_nats] = NAMES.map(|name| map.get(name).copied());
        Some(Self {
            differences: differences?,
            merging: Measured { saved: fuse_saved?, nats: fuse_nats? },
            pruning: Measured { saved: prune_saved?, nats: prune_nats? },
        })
    }

    /// Chooses the allowed reductions that fit in a KL budget of `spare` nats and save more bytes than coarser rounding
    /// would at the same KL.
    pub(super) fn choose(
        &self,
        rounding: &WireCosts,
        precision: WirePrecision,
        mut spare: f32,
        [may_fuse, may_prune]: [bool; 2],
    ) -> Reduction {
        let mut chosen = Reduction::OFF;
        // Choose nothing unless rows are rounded to integers. Difference coding needs integers, and for unrounded rows,
        // any rounding would save more than dropping rows.
        let WirePrecision::Bits(_) = precision else { return chosen };
        if may_fuse && self.differences >= GAIN_MIN {
            chosen = chosen.with_fusion(1.0);
        }
        let is_worthwhile = |Measured { saved, nats }: Measured, spare: f32| {
            nats <= spare && saved >= saved_by_rounding(rounding, precision, nats) + GAIN_MIN
        };
        if may_fuse && is_worthwhile(self.merging, spare) {
            spare -= self.merging.nats;
            chosen = chosen.with_fusion(SIMILARITY);
        }
        if may_prune && is_worthwhile(self.pruning, spare) {
            chosen = chosen.with_pruning(EFFECT);
        }
        chosen
    }
}

/// The fraction of the bytes at `precision` that coarser rounding would save at the cost of `more` additional nats.
/// Bytes are interpolated, or extrapolated, linearly in the logarithm of the divergence.
fn saved_by_rounding(rounding: &WireCosts, precision: WirePrecision, more: f32) -> f32 {
    let point = |precision: WirePrecision| {
        (rounding.nats(WireMode::Fixed(precision)).max(f32::MIN_POSITIVE), precision.bytes(false) as f32)
    };
    let (nats, bytes) = point(precision);
    let integer_precisions = DIVERGENCES.iter().filter(|(precision, _)| matches!(precision, WirePrecision::Bits(_)));
    let curve: Vec<_> = integer_precisions.map(|(precision, _)| point(*precision)).collect();
    // Use the two points around the target, or the two at the nearer end of the curve.
    let target_nats = nats + more;
    let first_above = curve.iter().position(|(point_nats, _)| *point_nats > target_nats);
    let coarser = first_above.unwrap_or(curve.len() - 1).max(1);
    let (fine_nats, fine_bytes) = curve[coarser - 1];
    let (coarse_nats, coarse_bytes) = curve[coarser];
    if coarse_nats <= fine_nats {
        // Coarser rounding adds no divergence here, so no reduction can do better.
        return 1.0;
    }
    let share = (target_nats / fine_nats).ln() / (coarse_nats / fine_nats).ln();
    let target_bytes = fine_bytes + share * (coarse_bytes - fine_bytes);
    1.0 - target_bytes / bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lossy::LossySettings;

    /// Each bit removed doubles the divergence, from 5e-4 at int8.
    fn rounding() -> WireCosts {
        WireCosts::measured([1e-4, 5e-4, 2e-3, 8e-3])
    }

    /// The resolved `--fuse` and `--prune`, given `(saved, nats)` for merging and pruning.
    fn resolved(wire: &str, fuse: Option<&str>, differences: f32, results: [(f32, f32); 2]) -> String {
        let costs = LossyCosts::measured(differences, results.map(|(saved, nats)| Measured { saved, nats }));
        let settings = LossySettings::new(fuse.map(|text| text.parse().unwrap()), None);
        let reduction = settings.resolve(wire.parse().unwrap(), Some((&rounding(), &costs)));
        format!("{} {}", reduction.fuse(), reduction.prune())
    }

    #[test]
    fn rounding_saves_one_bit_per_doubling_of_kl() {
        for (bits, more, saved) in [(8, 0.0, 0.0), (8, 5e-4, 1.0 / 7.0), (6, 6e-3, 0.4), (4, 8e-3, 1.0 / 3.0)] {
            let found = saved_by_rounding(&rounding(), WirePrecision::Bits(bits), more);
            assert!((found - saved).abs() < 1e-3, "int{bits} and {more}: {found}");
        }
    }

    #[test]
    fn auto_uses_only_what_beats_rounding_within_the_budget() {
        // The budget allows int6, and leaves 1.5e-3 nats. Coarser rounding would save 12 % for 1e-3 nats.
        let (wire, gain, loss, costly) = ("auto:3.5e-3", (0.2, 1e-3), (0.1, 1e-3), (0.9, 2e-3));
        assert_eq!(resolved(wire, None, 0.01, [loss, loss]), "off off");
        assert_eq!(resolved(wire, None, 0.2, [loss, costly]), "1 off");
        assert_eq!(resolved(wire, None, 0.2, [loss, gain]), "1 0.02");
        assert_eq!(resolved(wire, None, 0.2, [gain, gain]), "0.98 off", "both together exceed the budget");
        assert_eq!(resolved(wire, Some("off"), 0.2, [gain, gain]), "off 0.02");
        assert_eq!(resolved(wire, Some("0.9"), 0.2, [loss, loss]), "0.9 off");
        assert_eq!(resolved("int6", None, 0.2, [gain, gain]), "off off");
        assert_eq!(resolved("int6", Some("auto"), 0.2, [gain, gain]), "0.98 off");
        assert_eq!(resolved("exact", Some("auto"), 0.2, [gain, gain]), "off off");
    }

    #[test]
    fn lossy_costs_round_trip_in_the_same_map_as_wire_costs() {
        let costs =
            LossyCosts::measured(0.2, [Measured { saved: 0.1, nats: 1e-3 }, Measured { saved: 0.3, nats: 0.5 }]);
        let mut map = rounding().to_map();
        assert_eq!(LossyCosts::from_map(&map), None);
        map.extend(costs.to_map());
        assert_eq!((WireCosts::from_map(&map), LossyCosts::from_map(&map)), (Some(rounding()), Some(costs)));
        assert!(LossyCosts::measured(0.2, [Measured { saved: 0.1, nats: f32::NAN }; 2]).to_map().is_empty());
    }
}
