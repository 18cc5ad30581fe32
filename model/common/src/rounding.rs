//! Lossy wire precisions that reduce the size of remote expert calls, and of the rows between stages.
//!
//! A home rounds the rows that it sends and requests a coarser step for the outputs. Everything else works as for exact
//! calls, so the sum has the same bits however a row's remote experts are divided among hosts. Two modes give that up:
//! BF16, which rounds each host's sum, and `auto`, which adapts to the links.
//!
//! A rounding error matters relative to the residual that it is added to, not relative to the value that was rounded.
//! The output step is therefore derived from the residual, and a row's step gets finer as its experts' gate weights
//! grow (docs/design/expert-calls.md).

use std::{fmt, str::FromStr};

use coel_weights::slices::GROUP;
use half::bf16;
use serde::{Deserialize, Serialize};

use super::{
    codec::{RowFormat, SUM_BYTES, SumFormat, vectorized},
    router::Route,
    sums::{FINER_BITS, SumStep},
};

/// Precision of rows and sums on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WirePrecision {
    /// Lossless.
    #[default]
    Exact,
    /// Rounded to BF16.
    Bf16,
    /// Fixed-point, with about this many bits per value.
    Bits(u8),
}

/// How a home chooses the precision of its calls.
///
/// Parsing resolves a KL budget with [`DIVERGENCES`]. `coel-model`'s `WireSetting` keeps the budget instead, to
/// resolve it for a given model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum WireMode {
    /// The same on every link.
    Fixed(WirePrecision),
    /// Chosen per call from its estimated transfer time: this precision or a finer one.
    Auto(WirePrecision),
}

/// Every precision, finest first, with its KL budget in nats: about twice the divergence of the bundled model when all
/// experts are remote. `coel-model`'s `WireCosts` has the values for the served model.
pub const DIVERGENCES: [(WirePrecision, f64); 7] = [
    (WirePrecision::Exact, 0.0),
    (WirePrecision::Bf16, 5e-5),
    (WirePrecision::Bits(8), 1e-4),
    (WirePrecision::Bits(7), 3e-4),
    (WirePrecision::Bits(6), 6e-4),
    (WirePrecision::Bits(5), 2e-3),
    (WirePrecision::Bits(4), 6e-3),
];
/// The budget of plain `auto`, in nats.
pub const AUTO_BUDGET: f64 = 1e-3;

/// At `Bits(n)`, the output step is `n - SUM_STEP_OFFSET` bits below the residual's magnitude.
const SUM_STEP_OFFSET: i32 = 1;
/// At `Bits(n)`, a row's step is `n - ROW_STEP_OFFSET` bits below its own magnitude, before adjusting for gate
/// weights. With these two offsets, an encoded sum takes one bit more per value than an encoded row, which minimizes
/// their combined cost.
const ROW_STEP_OFFSET: i32 = 3;

impl WirePrecision {
    /// KL divergence below 1e-4 nats on the bundled model.
    pub const HIGH: Self = Self::Bits(8);
    /// KL divergence below 1e-3 nats on the bundled model.
    pub const BALANCED: Self = Self::Bits(6);

    /// The coarsest precision within a KL divergence budget. `None` if the budget is negative or NaN.
    fn within(budget: f64) -> Option<Self> {
        DIVERGENCES.into_iter().rfind(|(_, nats)| *nats <= budget).map(|(precision, _)| precision)
    }

    /// All precisions from `Exact` down to this one.
    pub fn and_finer(self) -> impl Iterator<Item = Self> {
        DIVERGENCES.into_iter().map(|(precision, _)| precision).take_while(move |finer| *finer != self).chain([self])
    }

    /// Approximate bytes per value for a row and its sum together. `is_sliced` is whether the host's experts are
    /// sliced.
    pub fn bytes(self, is_sliced: bool) -> f64 {
        let row = |unsliced: RowFormat| {
            let format = if is_sliced { RowFormat::Quantized } else { unsliced };
            format.bytes(GROUP) as f64 / GROUP as f64
        };
        match self {
            Self::Exact => row(RowFormat::F32) + SUM_BYTES as f64,
            Self::Bf16 => row(RowFormat::Bf16) + 2.0,
            // Measured: rows and sums average one bit less than `bits` per value.
            Self::Bits(bits) => 2.0 * (f64::from(bits) - 1.0) / 8.0,
        }
    }

    /// Rounds a row and coarsens its output step. `routes` are all of the row's remote routes, across all hosts.
    pub fn round(self, row: &mut [f32], routes: &[Route], step: &mut SumStep) {
        let Self::Bits(bits) = self else { return };
        // An exact step is `FINER_BITS` below the magnitude. Dropping this many bits leaves it `bits` below.
        let dropped_bits = FINER_BITS - i32::from(bits);
        *step = step.coarser(dropped_bits + SUM_STEP_OFFSET);
        let row_step = SumStep::below(row).coarser(dropped_bits + ROW_STEP_OFFSET - weight_exponent(routes)).value();
        round_to(row, row_step);
    }

    /// Rounds rows `[n, width]` of the residual stream, as they pass between two stages. The step is the one that
    /// [`round`](Self::round) gives every expert output, so a route adds less noise than a calibration does.
    pub fn round_residual(self, rows: &mut [f32], width: usize) {
        match self {
            Self::Exact => {}
            Self::Bf16 => rows.iter_mut().for_each(|value| *value = bf16::from_f32(*value).to_f32()),
            Self::Bits(bits) => {
                for row in rows.chunks_exact_mut(width) {
                    let step = SumStep::below(row).coarser(FINER_BITS - i32::from(bits) + SUM_STEP_OFFSET);
                    round_to(row, step.value());
                }
            }
        }
    }

    /// The encodings for [rounded](Self::round) rows `[n, width]` and their sums. `is_sliced` is whether the host's
    /// experts are sliced.
    pub fn formats(self, rows: &[f32], width: usize, is_sliced: bool) -> (RowFormat, SumFormat) {
        let rows = match self {
            Self::Bits(_) => RowFormat::for_rounded(rows),
            _ if is_sliced => RowFormat::for_sliced(rows, width),
            Self::Exact => RowFormat::F32,
            Self::Bf16 => RowFormat::Bf16,
        };
        (rows, if self == Self::Bf16 { SumFormat::Bf16 } else { SumFormat::Whole })
    }
}

impl WireMode {
    /// Nothing is rounded.
    pub const EXACT: Self = Self::Fixed(WirePrecision::Exact);

    /// The precision on the slowest links.
    pub fn coarsest(self) -> WirePrecision {
        let (Self::Fixed(precision) | Self::Auto(precision)) = self;
        precision
    }
}

impl Default for WireMode {
    fn default() -> Self {
        Self::EXACT
    }
}

/// Rounds `values` to multiples of `step`, a power of two.
fn round_to(values: &mut [f32], step: f32) {
    vectorized(
        #[inline(always)]
        move || {
            let inverse = step.recip();
            for value in values {
                *value = (*value * inverse).round_ties_even() * step;
            }
        },
    );
}

/// The binary exponent of the L2 norm of a row's gate weights.
fn weight_exponent(routes: &[Route]) -> i32 {
    let squares: f32 = routes.iter().map(|route| route.weight * route.weight).sum();
    let exponent = (squares.to_bits() >> 23) as i32 - 127;
    // The square root halves the exponent.
    exponent >> 1
}

impl fmt::Display for WirePrecision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact => f.write_str("exact"),
            Self::Bf16 => f.write_str("bf16"),
            Self::Bits(bits) => write!(f, "int{bits}"),
        }
    }
}

impl fmt::Display for WireMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(precision) => write!(f, "{precision}"),
            Self::Auto(coarsest) => write!(f, "auto:{coarsest}"),
        }
    }
}

impl From<WireMode> for String {
    fn from(mode: WireMode) -> Self {
        mode.to_string()
    }
}

impl TryFrom<String> for WireMode {
    type Error = BadWireMode;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

/// A string that does not parse as a [`WireMode`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "'{0}' is not known; write exact, high, balanced, bf16, int4 to int8, auto, or auto with a limit: auto:1e-4 (nats), auto:int8"
)]
pub struct BadWireMode(String);

impl FromStr for WireMode {
    type Err = BadWireMode;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let named = |name: &str| match name {
            "high" => Some(WirePrecision::HIGH),
            "balanced" => Some(WirePrecision::BALANCED),
            _ => DIVERGENCES.into_iter().map(|(precision, _)| precision).find(|known| known.to_string() == name),
        };
        let mode = match text.strip_prefix("auto:") {
            Some(limit) => named(limit).or_else(|| WirePrecision::within(limit.parse().ok()?)).map(Self::Auto),
            None if text == "auto" => WirePrecision::within(AUTO_BUDGET).map(Self::Auto),
            None => named(text).map(Self::Fixed),
        };
        mode.ok_or_else(|| BadWireMode(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn wire_modes_round_trip_through_strings() {
        for (text, mode) in [
            ("exact", WireMode::EXACT),
            ("bf16", WireMode::Fixed(WirePrecision::Bf16)),
            ("high", WireMode::Fixed(WirePrecision::HIGH)),
            ("int4", WireMode::Fixed(WirePrecision::Bits(4))),
            ("auto", WireMode::Auto(WirePrecision::BALANCED)),
            ("auto:1e-4", WireMode::Auto(WirePrecision::HIGH)),
            ("auto:high", WireMode::Auto(WirePrecision::HIGH)),
        ] {
            assert_eq!(text.parse(), Ok(mode));
            assert_eq!(mode.to_string().parse(), Ok(mode));
        }
        for bad in ["", "int3", "int9", "f16", "8", "auto:", "auto:-1", "auto:nan", "auto:auto"] {
            let error = bad.parse::<WireMode>().unwrap_err().to_string();
            assert!(error.contains("exact, high, balanced, bf16, int4 to int8, auto"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn rounded_rows_round_trip_within_their_bit_budget(
            seed in proptest::collection::vec(-1f32..1.0, 512),
            exponent in -30..30i32,
            weights in proptest::collection::vec(0.02f32..1.0, 1..8),
            bits in 4u8..=8,
        ) {
            let rows: Vec<f32> = seed.iter().map(|value| value * 2f32.powi(exponent)).collect();
            let routes: Vec<_> = (0..).zip(weights).map(|(expert, weight)| Route { expert, weight }).collect();
            let (mut sent, mut step) = (rows.clone(), SumStep::below(&[1.0]));
            WirePrecision::Exact.round(&mut sent, &routes, &mut step);
            prop_assert_eq!(&sent, &rows);
            WirePrecision::Bits(bits).round(&mut sent, &routes, &mut step);
            let format = RowFormat::for_rounded(&sent);
            let mut bytes = bytes::BytesMut::new();
            format.encode(&sent, 512, &mut bytes);
            prop_assert_eq!(format.width(&bytes, 1), Some(512));
            prop_assert_eq!(format.decode(&bytes, 1, 512), Some(sent.clone()));
            // Small gate weights need fewer bits.
            prop_assert!(bytes.len() * 8 <= 512 * (usize::from(bits) + 3), "{} bytes", bytes.len());
            let most = 2f32.powi(exponent + 4 - i32::from(bits));
            let error = rows.iter().zip(&sent).map(|(value, rounded)| (value - rounded).abs()).fold(0.0, f32::max);
            prop_assert!(weight_exponent(&routes) < -1 || error <= most, "{error} of {most}");
        }
    }
}
