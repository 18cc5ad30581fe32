//! The settings `--fuse` and `--prune`, and what they resolve to for a model.

use std::{fmt, ops::RangeInclusive, str::FromStr};

use coel_common::rounding::{AUTO_BUDGET, WireMode};

use super::costs::LossyCosts;
use crate::nn::wire_costs::{WireCosts, WireSetting};

/// A number that is neither NaN nor a negative zero, so its bits identify it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Threshold(u32);

impl Threshold {
    const fn new(value: f32) -> Self {
        Self(value.to_bits())
    }

    fn value(self) -> f32 {
        f32::from_bits(self.0)
    }
}

impl fmt::Debug for Threshold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.value(), f)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Choice {
    Off,
    Auto,
    At(Threshold),
}

impl Choice {
    fn parse(text: &str, range: RangeInclusive<f32>) -> Option<Self> {
        match text.to_ascii_lowercase().as_str() {
            "off" | "false" => Some(Self::Off),
            "auto" => Some(Self::Auto),
            number => match number.parse().ok()? {
                0.0 => Some(Self::Off),
                value => range.contains(&value).then_some(Self::At(Threshold::new(value))),
            },
        }
    }

    fn fixed(self) -> Option<Threshold> {
        match self {
            Self::At(threshold) => Some(threshold),
            Self::Off | Self::Auto => None,
        }
    }
}

impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::Auto => f.write_str("auto"),
            Self::At(threshold) => threshold.value().fmt(f),
        }
    }
}

/// The error from parsing an invalid value of `--fuse` or `--prune`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{text}' is not a setting; expected off, auto, or {expected}")]
pub struct BadLossySetting {
    text: String,
    expected: &'static str,
}

/// A value of `--fuse`: `off`, `auto`, or the minimum similarity for merging rows. At 1, no rows are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fuse(Choice);

impl FromStr for Fuse {
    type Err = BadLossySetting;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let expected = "a similarity from 0.5 to 1, e.g. 0.98; 1 is lossless";
        Choice::parse(text, 0.5..=1.0).map(Self).ok_or_else(|| BadLossySetting { text: text.into(), expected })
    }
}

impl fmt::Display for Fuse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A value of `--prune`: `off`, `auto`, or the effect below which rows are pruned. A row's effect is the norm of its
/// remote gate weights, scaled by the share of layers that remain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prune(Choice);

impl FromStr for Prune {
    type Err = BadLossySetting;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let expected = "an effect from 0 to 1, e.g. 0.02";
        Choice::parse(text, 0.0..=1.0).map(Self).ok_or_else(|| BadLossySetting { text: text.into(), expected })
    }
}

impl fmt::Display for Prune {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// `--fuse` and `--prune` as given. An omitted one is `auto` if `--wire` has a KL budget, and `off` otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LossySettings {
    fuse: Option<Fuse>,
    prune: Option<Prune>,
}

impl LossySettings {
    pub fn new(fuse: Option<Fuse>, prune: Option<Prune>) -> Self {
        Self { fuse, prune }
    }

    /// The reduction that applies whatever the link's speed. Only settings with an explicit threshold contribute.
    pub fn fixed(self) -> Reduction {
        Reduction {
            similarity: self.fuse.and_then(|fuse| fuse.0.fixed()),
            effect: self.prune.and_then(|prune| prune.0.fixed()),
        }
    }

    /// Whether `[fuse, prune]` were given with a value other than `off`.
    pub fn are_set(self) -> [bool; 2] {
        self.choices(WireSetting::default()).map(|choice| choice != Choice::Off)
    }

    /// Whether [`resolve`](Self::resolve) depends on a calibration.
    pub fn is_auto(self, wire: WireSetting) -> bool {
        self.choices(wire).contains(&Choice::Auto)
    }

    /// The reduction for a slow link. Without a calibration, `auto` is `off`.
    pub fn resolve(self, wire: WireSetting, costs: Option<(&WireCosts, &LossyCosts)>) -> Reduction {
        let Some((rounding, costs)) = costs else { return self.fixed() };
        let is_auto = self.choices(wire).map(|choice| choice == Choice::Auto);
        let precision = rounding.resolve(wire).coarsest();
        // Fusion and pruning may spend what rounding leaves of the KL budget.
        let rounding_nats = rounding.nats(WireMode::Fixed(precision));
        let spare_nats = wire.budget().map_or(AUTO_BUDGET as f32, |budget| budget.nats() - rounding_nats);
        let fixed = self.fixed();
        let chosen = costs.choose(rounding, precision, spare_nats, is_auto);
        Reduction { similarity: fixed.similarity.or(chosen.similarity), effect: fixed.effect.or(chosen.effect) }
    }

    /// The effective `[fuse, prune]`, with defaults filled in.
    fn choices(self, wire: WireSetting) -> [Choice; 2] {
        let unset = if wire.budget().is_some() { Choice::Auto } else { Choice::Off };
        [self.fuse.map_or(unset, |fuse| fuse.0), self.prune.map_or(unset, |prune| prune.0)]
    }
}

/// The fusion and pruning thresholds for prompt rows sent to other nodes. Both are off by default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Reduction {
    similarity: Option<Threshold>,
    effect: Option<Threshold>,
}

impl Reduction {
    /// Every row is sent as it is.
    pub const OFF: Self = Self { similarity: None, effect: None };

    pub(crate) const fn with_fusion(self, similarity: f32) -> Self {
        Self { similarity: Some(Threshold::new(similarity)), ..self }
    }

    pub(crate) const fn with_pruning(self, effect: f32) -> Self {
        Self { effect: Some(Threshold::new(effect)), ..self }
    }

    /// The value of `--fuse` that selects this.
    pub fn fuse(self) -> Fuse {
        Fuse(self.similarity.map_or(Choice::Off, Choice::At))
    }

    /// The value of `--prune` that selects this.
    pub fn prune(self) -> Prune {
        Prune(self.effect.map_or(Choice::Off, Choice::At))
    }

    /// Whether rounded rows are sent as [differences](super::differences).
    pub fn sends_differences(self) -> bool {
        self.similarity.is_some()
    }

    /// Whether replies can change.
    pub(crate) fn is_lossy(self) -> bool {
        self.merges_from().is_some() || self.effect.is_some()
    }

    /// The least similarity at which rows are merged. `None` also at 1, which only sends differences.
    pub(crate) fn merges_from(self) -> Option<f32> {
        self.similarity.map(Threshold::value).filter(|similarity| *similarity < 1.0)
    }

    pub(crate) fn prunes_below(self) -> Option<f32> {
        self.effect.map(Threshold::value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_parse_and_display() {
        for (text, shown) in
            [("off", "off"), ("0", "off"), ("-0", "off"), ("AUTO", "auto"), ("0.98", "0.98"), ("1", "1")]
        {
            assert_eq!(text.parse::<Fuse>().unwrap().to_string(), shown);
            assert_eq!(text.parse::<Prune>().unwrap().to_string(), shown);
        }
        for bad in ["", "on", "nan", "inf", "-0.1", "1.5", "98%"] {
            assert!(bad.parse::<Fuse>().unwrap_err().to_string().contains("off, auto, or a similarity"), "{bad}");
            assert!(bad.parse::<Prune>().unwrap_err().to_string().contains("off, auto, or an effect"), "{bad}");
        }
        assert!("0.02".parse::<Fuse>().is_err() && "0.02".parse::<Prune>().is_ok());
    }

    #[test]
    fn reductions_are_off_by_default() {
        let wire = |text: &str| text.parse::<WireSetting>().unwrap();
        let unset = LossySettings::default();
        assert_eq!(unset.fixed(), Reduction::OFF);
        assert!(["exact", "int4", "auto:int6"].iter().all(|text| !unset.is_auto(wire(text))));
        assert!(unset.is_auto(wire("auto")));
        assert_eq!(unset.resolve(wire("auto"), None), Reduction::OFF, "the model was not calibrated");
        let lossless = LossySettings::new("1".parse().ok(), "off".parse().ok());
        assert!(
            lossless.fixed().sends_differences() && !lossless.fixed().is_lossy() && !lossless.is_auto(wire("auto"))
        );
    }
}
