//! A model's KL divergence at each wire precision, and the precision that a KL budget allows. Does no I/O.

use std::{collections::BTreeMap, fmt, str::FromStr};

use coel_common::rounding::{AUTO_BUDGET, BadWireMode, DIVERGENCES, WireMode, WirePrecision};

/// The factor on [`DIVERGENCES`] that is assumed for an uncalibrated model. Measured on Granite 3.1 1B.
const UNCALIBRATED: f64 = 6.0;

/// A bound on KL divergence, in nats: finite and not negative.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct KlBudget(f32);

impl Eq for KlBudget {}

impl KlBudget {
    /// The budget of plain `auto`.
    const DEFAULT: Self = Self(AUTO_BUDGET as f32);

    pub fn nats(self) -> f32 {
        self.0
    }

    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|nats: &f32| nats.is_finite() && *nats >= 0.0).map(Self)
    }
}

impl FromStr for KlBudget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text).ok_or_else(|| format!("{text:?} is not a KL divergence; write e.g. 0.01"))
    }
}

impl fmt::Display for KlBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:e}", self.0)
    }
}

/// A value of `--wire`: a [`WireMode`], or a budget that [`WireCosts::resolve`] turns into one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WireSetting {
    /// A mode that does not depend on the model.
    Mode(WireMode),
    /// [`WireMode::Auto`], limited to the precisions whose KL divergence for this model is within the budget.
    Budget(KlBudget),
}

impl WireSetting {
    /// The budget, if the mode depends on the model.
    pub fn budget(self) -> Option<KlBudget> {
        match self {
            Self::Budget(budget) => Some(budget),
            Self::Mode(_) => None,
        }
    }
}

impl Default for WireSetting {
    fn default() -> Self {
        WireMode::default().into()
    }
}

impl From<WireMode> for WireSetting {
    fn from(mode: WireMode) -> Self {
        Self::Mode(mode)
    }
}

impl From<KlBudget> for WireSetting {
    fn from(budget: KlBudget) -> Self {
        Self::Budget(budget)
    }
}

impl FromStr for WireSetting {
    type Err = BadWireMode;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let budget = match text {
            "auto" => Some(KlBudget::DEFAULT),
            _ => text.strip_prefix("auto:").and_then(KlBudget::parse),
        };
        match budget {
            Some(budget) => Ok(Self::Budget(budget)),
            None => text.parse().map(Self::Mode),
        }
    }
}

impl fmt::Display for WireSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mode(mode) => mode.fmt(f),
            Self::Budget(budget) => write!(f, "auto:{budget}"),
        }
    }
}

/// The KL divergence of each wire precision from the exact wire when every expert is remote, in nats.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct WireCosts([(WirePrecision, f32); DIVERGENCES.len()]);

impl WireCosts {
    /// The precisions that a calibration runs. The others are interpolated.
    pub(crate) const MEASURED: [WirePrecision; 4] =
        [WirePrecision::Bf16, WirePrecision::Bits(8), WirePrecision::Bits(6), WirePrecision::Bits(4)];

    /// Takes the divergences at [`MEASURED`](Self::MEASURED) and interpolates the rest, assuming that they grow
    /// geometrically as bits are dropped.
    pub(crate) fn measured([bf16, int8, int6, int4]: [f32; 4]) -> Self {
        let exact = 0.0;
        let int7 = (int8 * int6).sqrt();
        let int5 = (int6 * int4).sqrt();
        // In the order of `DIVERGENCES`.
        let nats = [exact, bf16, int8, int7, int6, int5, int4];
        Self(std::array::from_fn(|index| (DIVERGENCES[index].0, nats[index])))
    }

    /// Costs for a model that was not calibrated.
    pub fn assumed() -> Self {
        Self(DIVERGENCES.map(|(precision, nats)| (precision, (nats * UNCALIBRATED) as f32)))
    }

    /// The divergences, keyed by the name of the precision. Empty if any divergence is not finite.
    pub fn to_map(&self) -> BTreeMap<String, f32> {
        if self.0.iter().any(|(_, nats)| !nats.is_finite()) {
            return BTreeMap::new();
        }
        self.0.iter().map(|(precision, nats)| (precision.to_string(), *nats)).collect()
    }

    /// The reverse of [`to_map`](Self::to_map); `None` if a precision is missing.
    pub fn from_map(map: &BTreeMap<String, f32>) -> Option<Self> {
        let mut costs = Self::assumed();
        for (precision, nats) in &mut costs.0 {
            *nats = *map.get(&precision.to_string())?;
        }
        Some(costs)
    }

    /// Resolves `setting` to a mode. For a budget, it goes from fine to coarse precisions and stops before the first
    /// one that exceeds the budget.
    pub fn resolve(&self, setting: impl Into<WireSetting>) -> WireMode {
        let budget = match setting.into() {
            WireSetting::Mode(mode) => return mode,
            WireSetting::Budget(KlBudget(budget)) => budget,
        };
        let allowed = self.0.iter().take_while(|(_, nats)| *nats <= budget);
        WireMode::Auto(allowed.last().map_or(WirePrecision::Exact, |(precision, _)| *precision))
    }

    /// The largest divergence among the precisions that `mode` may use.
    pub fn nats(&self, mode: WireMode) -> f32 {
        let used = |precision: WirePrecision| match mode {
            WireMode::Fixed(fixed) => fixed == precision,
            auto => auto.coarsest().and_finer().any(|finer| finer == precision),
        };
        self.0.iter().filter(|(precision, _)| used(*precision)).map(|(_, nats)| *nats).fold(0.0, f32::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(costs: [f32; 4], mode: &str) -> (String, f32) {
        let costs = WireCosts::measured(costs);
        let mode = costs.resolve(mode.parse::<WireSetting>().unwrap());
        (mode.to_string(), costs.nats(mode))
    }

    #[test]
    fn wire_settings_parse_like_modes_and_keep_their_budget() {
        for text in
            ["exact", "high", "auto:int6", "auto", "auto:0", "auto:2e-4", "auto:inf", "auto:-1", "auto:nan", "int3"]
        {
            let setting = text.parse::<WireSetting>();
            assert_eq!(setting.clone().err(), text.parse::<WireMode>().err(), "{text}");
            if let Ok(setting) = setting {
                assert_eq!(setting.to_string().parse(), Ok(setting));
                assert_eq!(setting.budget().is_some(), ["auto", "auto:0", "auto:2e-4"].contains(&text), "{text}");
            }
        }
    }

    #[test]
    fn a_sensitive_model_gets_a_finer_wire_precision() {
        let (robust, sensitive) = ([2e-5, 5e-5, 3e-4, 6e-3], [2e-4, 6e-4, 2.8e-3, 3e-2]);
        assert_eq!(resolved(robust, "auto"), ("auto:int6".into(), 3e-4));
        assert_eq!(resolved(sensitive, "auto"), ("auto:int8".into(), 6e-4));
        assert_eq!(resolved(sensitive, "auto:2e-3").0, "auto:int7");
        assert_eq!(resolved(sensitive, "auto:1e-4"), ("auto:exact".into(), 0.0));
        assert_eq!(resolved(sensitive, "auto:int6"), ("auto:int6".into(), 2.8e-3));
        assert_eq!(resolved(sensitive, "high"), ("int8".into(), 6e-4));
        assert_eq!(
            resolved([2e-3, 1e-4, 1e-4, 1e-4], "auto").0,
            "auto:exact",
            "bf16 exceeds the budget, which also rules out all coarser precisions"
        );
    }

    #[test]
    fn wire_costs_round_trip_unless_they_are_not_finite() {
        let costs = WireCosts::measured([1e-4, 2e-4, 3e-3, 4e-2]);
        assert_eq!(WireCosts::from_map(&costs.to_map()), Some(costs));
        assert_eq!(WireCosts::from_map(&WireCosts::measured([f32::NAN; 4]).to_map()), None);
    }
}
