//! The precision of the rows between two stages.
//!
//! The entry's `--quality` travels with `Open`. Each stage chooses the precision of its input, because only the
//! receiver of a link can measure it, and the entry passes those choices on with every chunk.

use coel_common::codec::RowFormat;
use coel_common::rounding::{DIVERGENCES, WireMode, WirePrecision};

/// A finer precision is preferred unless it makes a row slower by more than this factor.
const SLOWDOWN_MAX: f64 = 1.1;
/// A link is judged anew once its measurement has changed by this factor.
const CHANGE_MIN: f64 = 2.0;
/// Rice codes of `Bits(n)` take about this many bits more than `n`.
const CODE_BITS: f64 = 1.5;

/// How a message's rows were rounded, so that they can be encoded in fewer bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Packing(pub(crate) Option<(RowFormat, usize)>);

impl Packing {
    /// For rows of `width` values that were [rounded](WirePrecision::round_residual) to `precision`.
    pub(crate) fn new(precision: WirePrecision, width: usize) -> Self {
        Self(match precision {
            WirePrecision::Exact => None,
            WirePrecision::Bf16 => Some((RowFormat::Bf16, width)),
            WirePrecision::Bits(_) => Some((RowFormat::Rounded, width)),
        })
    }
}

/// The time for which an exact row occupies a link, over the time in which the receiver computes it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LinkCost(f64);

impl LinkCost {
    pub fn new(width: usize, link_bytes_s: f64, row_s: f64) -> Self {
        Self((size_of::<f32>() * width) as f64 / link_bytes_s.max(1.0) / row_s.max(1e-6))
    }

    /// Follows only large changes. Another precision has other cache keys, so a chat would be computed again.
    #[must_use]
    pub fn updated(self, measured: Self) -> Self {
        let is_similar = (self.0 / CHANGE_MIN..self.0 * CHANGE_MIN).contains(&measured.0);
        if is_similar { self } else { measured }
    }

    /// The precision for this link. `auto` takes the finest that is nearly as fast as the coarsest.
    pub fn choose(self, quality: WireMode) -> WirePrecision {
        let WireMode::Auto(coarsest) = quality else { return quality.coarsest() };
        let time = |precision| 1.0 + self.0 * size_over_exact(precision);
        coarsest.and_finer().find(|finer| time(*finer) <= SLOWDOWN_MAX * time(coarsest)).unwrap_or(coarsest)
    }
}

fn size_over_exact(precision: WirePrecision) -> f64 {
    match precision {
        WirePrecision::Exact => 1.0,
        WirePrecision::Bf16 => 0.5,
        WirePrecision::Bits(bits) => (f64::from(bits) + CODE_BITS) / 32.0,
    }
}

/// The number of finer precisions, which is also a precision's code on the wire.
pub(crate) fn rank(precision: WirePrecision) -> u8 {
    precision.and_finer().count() as u8 - 1
}

pub(crate) fn of_rank(rank: u8) -> Option<WirePrecision> {
    DIVERGENCES.get(usize::from(rank)).map(|(precision, _)| *precision)
}

pub fn coarser(one: WirePrecision, other: WirePrecision) -> WirePrecision {
    std::cmp::max_by_key(one, other, |precision| rank(*precision))
}

#[cfg(test)]
mod tests {
    use super::*;

    const INT6: WirePrecision = WirePrecision::Bits(6);

    /// Rows of 1,024 values that take 5 ms to compute.
    fn link(megabits_s: f64) -> LinkCost {
        LinkCost::new(1024, megabits_s * 125e3, 5e-3)
    }

    #[test]
    fn auto_rounds_more_on_slower_links_and_never_beyond_its_limit() {
        let chosen = [1000.0, 100.0, 30.0, 10.0, 2.0, 0.1].map(|rate| link(rate).choose(WireMode::Auto(INT6)));
        assert_eq!(chosen.map(|precision| precision.to_string()), ["exact", "exact", "bf16", "int8", "int7", "int6"]);
        assert_eq!(link(0.1).choose(WireMode::EXACT), WirePrecision::Exact);
        assert_eq!(link(1000.0).choose(WireMode::Fixed(INT6)), INT6);
        assert_eq!(LinkCost::default().choose(WireMode::Auto(INT6)), WirePrecision::Exact, "without a measurement");
    }

    #[test]
    fn noise_does_not_change_a_link_but_a_real_change_does() {
        let first = LinkCost::default().updated(link(10.0));
        assert_eq!([6.0, 17.0, 9.0].map(link).into_iter().fold(first, LinkCost::updated), link(10.0));
        assert_eq!(first.updated(link(2.0)), link(2.0));
        assert_eq!(first.updated(link(100.0)), link(100.0));
    }
}
