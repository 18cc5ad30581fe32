//! The usage score of a cache entry.
//!
//! A [`Score`] is the sum of an entry's uses, each decaying by half every [`HALF_LIFE`] ticks. This is the combined
//! recency and frequency of LRFU (Lee et al., 2001), stored as a logarithm. Two scores keep their order over time
//! unless one of the entries is used, so no periodic decay is needed.

/// Ticks after which a use counts half.
pub(super) const HALF_LIFE: f64 = 64.0;

/// Base-2 logarithm of the sum of all uses, each weighted by 2^(tick / half-life).
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Score(f64);

impl Score {
    /// The score of an entry that was never used.
    pub(super) const NONE: Self = Self(f64::NEG_INFINITY);

    /// The score after one more use at `tick`, weighted by the fraction `share` of the batch's rows.
    #[must_use]
    pub(super) fn after_use(self, tick: u64, share: f64) -> Self {
        let use_now = tick as f64 / HALF_LIFE + share.max(f64::MIN_POSITIVE).log2();
        let low = self.0.min(use_now);
        let high = self.0.max(use_now);
        if low == f64::NEG_INFINITY {
            return Self(high);
        }
        // log2(2^high + 2^low), without overflow.
        Self(high + (low - high).exp2().ln_1p() / std::f64::consts::LN_2)
    }

    /// The score of an entry that is used `factor` times less.
    #[must_use]
    pub(super) fn divided_by(self, factor: f64) -> Self {
        Self(self.0 - factor.log2())
    }

    /// This score's sum of uses over that of `other`, which must have some.
    pub(super) fn ratio_to(self, other: Self) -> f64 {
        (self.0 - other.0).exp2()
    }

    /// An integer that orders scores as their values do.
    pub(super) fn sort_key(self) -> i64 {
        let magnitude = self.0.abs().to_bits().cast_signed();
        if self.0 < 0.0 { -magnitude } else { magnitude }
    }

    pub(super) fn total_cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.0.total_cmp(&other.0)
    }

    #[cfg(test)]
    pub(super) fn is_at_least(&self, other: &Self) -> bool {
        self.0 >= other.0
    }
}
