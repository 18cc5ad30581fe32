//! Weight precisions, and the bounds and preference that users set for them.
//!
//! [`Bounds`] are never empty. The manifest gives each precision's size, and the planner chooses among them.

use crate::ids::ParseIdError;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The precision at which weights are held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Precision {
    /// The base slice alone: 4.5 bits per weight.
    Q4,
    /// The base and refine slices together: 8.5 bits per weight.
    Q8,
    /// The checkpoint's own precision: BF16, F16 or F32, or the blocks of a quantized checkpoint.
    Exact,
}

impl Precision {
    /// All precisions, from lowest to highest.
    pub const ALL: [Self; 3] = [Self::Q4, Self::Q8, Self::Exact];

    /// The name used in commands, reports and the log.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Q4 => "q4",
            Self::Q8 => "q8",
            Self::Exact => "exact",
        }
    }
}

impl fmt::Display for Precision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Precision {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let found = Self::ALL.into_iter().find(|precision| precision.name() == text);
        found.ok_or_else(|| ParseIdError::new("precision", text, "q4, q8 or exact"))
    }
}

/// The trade-off to make when a lower precision would decode clearly faster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Preference {
    /// The highest precision that fits.
    #[default]
    Exact,
    /// Faster decoding.
    Speed,
}

impl fmt::Display for Preference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Exact => "exact",
            Self::Speed => "speed",
        })
    }
}

impl FromStr for Preference {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let found = [Self::Exact, Self::Speed].into_iter().find(|preference| preference.to_string() == text);
        found.ok_or_else(|| ParseIdError::new("preference", text, "exact or speed"))
    }
}

/// An inclusive range of accepted precisions.
///
/// Written as `auto` (all precisions), `q8` (only Q8), `q8..` (Q8 or higher) or `..q8` (Q8 or lower).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Bounds {
    lowest: Precision,
    highest: Precision,
}

impl Bounds {
    /// Every precision.
    pub const AUTO: Self = Self { lowest: Precision::Q4, highest: Precision::Exact };

    /// From `lowest` to `highest`; `None` if that is empty.
    pub fn new(lowest: Precision, highest: Precision) -> Option<Self> {
        (lowest <= highest).then_some(Self { lowest, highest })
    }

    /// This precision and no other.
    pub fn only(precision: Precision) -> Self {
        Self { lowest: precision, highest: precision }
    }

    /// The lowest accepted precision.
    pub fn lowest(self) -> Precision {
        self.lowest
    }

    /// The highest accepted precision.
    pub fn highest(self) -> Precision {
        self.highest
    }

    /// Whether `precision` is accepted.
    pub fn has(self, precision: Precision) -> bool {
        (self.lowest..=self.highest).contains(&precision)
    }

    /// The intersection, unless it is empty.
    pub fn and(self, other: Self) -> Option<Self> {
        Self::new(self.lowest.max(other.lowest), self.highest.min(other.highest))
    }
}

impl Default for Bounds {
    fn default() -> Self {
        Self::AUTO
    }
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { lowest, highest } = self;
        match (*lowest, *highest) {
            (Precision::Q4, Precision::Exact) => f.write_str("auto"),
            (lowest, highest) if lowest == highest => write!(f, "{lowest}"),
            (lowest, Precision::Exact) => write!(f, "{lowest}.."),
            (_, highest) => write!(f, "..{highest}"),
        }
    }
}

impl FromStr for Bounds {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        let bad =
            || ParseIdError::new("choice of precision", text, "auto, q4, q8, exact, or bounds such as q8.. or ..q8");
        let one = |text: &str| text.parse::<Precision>().map_err(|_| bad());
        match text.split_once("..") {
            None if text == "auto" => Ok(Self::AUTO),
            None => one(text).map(Self::only),
            Some((lowest, "")) => Ok(Self { lowest: one(lowest)?, ..Self::AUTO }),
            Some(("", highest)) => Ok(Self { highest: one(highest)?, ..Self::AUTO }),
            Some((lowest, highest)) => Self::new(one(lowest)?, one(highest)?).ok_or_else(bad),
        }
    }
}

impl TryFrom<String> for Bounds {
    type Error = ParseIdError;

    fn try_from(text: String) -> Result<Self, ParseIdError> {
        text.parse()
    }
}

impl From<Bounds> for String {
    fn from(bounds: Bounds) -> Self {
        bounds.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cbor;

    #[test]
    fn precisions_are_ordered_and_round_trip() {
        for precision in Precision::ALL {
            assert_eq!(precision.to_string().parse(), Ok(precision));
            // Commands, reports and the log use the same spelling.
            let encoded = cbor::to_vec(&precision).unwrap();
            assert_eq!(encoded[1..], *precision.name().as_bytes());
        }
        assert!(Precision::ALL.is_sorted());
        // The encoding must not change, because it is stored on disk and sent on the wire.
        let pinned: [&[u8]; 3] = [b"\x62q4", b"\x62q8", b"\x65exact"];
        assert_eq!(Precision::ALL.map(|precision| cbor::to_vec(&precision).unwrap()), pinned.map(<[u8]>::to_vec));
        assert!("q5".parse::<Precision>().unwrap_err().to_string().contains("q4, q8 or exact"));
    }

    #[test]
    fn bounds_round_trip_through_text() {
        for (text, lowest, highest) in [
            ("auto", Precision::Q4, Precision::Exact),
            ("q4", Precision::Q4, Precision::Q4),
            ("exact", Precision::Exact, Precision::Exact),
            ("q8..", Precision::Q8, Precision::Exact),
            ("..q8", Precision::Q4, Precision::Q8),
        ] {
            let bounds: Bounds = text.parse().unwrap();
            assert_eq!((bounds.lowest(), bounds.highest(), bounds.to_string().as_str()), (lowest, highest, text));
            let encoded = cbor::to_vec(&bounds).unwrap();
            assert_eq!(cbor::from_slice::<Bounds>(&encoded, encoded.len()), Ok(bounds));
        }
        assert_eq!("q4..exact".parse(), Ok(Bounds::AUTO));
        for text in ["", "..", "q5", "q8..q4", "Q8", "auto.."] {
            assert!(text.parse::<Bounds>().is_err(), "{text}");
        }
        assert!(cbor::from_slice::<Bounds>(&cbor::to_vec("exact..q4").unwrap(), 64).is_err());
    }

    #[test]
    fn bounds_intersect() {
        let bounds = |text: &str| text.parse::<Bounds>().unwrap();
        assert_eq!(bounds("..q8").and(bounds("q8..")), Some(bounds("q8")));
        assert_eq!(bounds("auto").and(bounds("q4")), Some(bounds("q4")));
        assert_eq!(bounds("q4").and(bounds("q8..")), None);
        assert!(bounds("..q8").has(Precision::Q4) && !bounds("..q8").has(Precision::Exact));
    }
}
