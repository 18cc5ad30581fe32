//! Functions that are applied to each value of a tensor.

use crate::math;

/// A function of one value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Elementwise {
    /// `x * factor`
    Scale(f32),
    /// `tanh(x / cap) * cap`. An infinite value becomes NaN, so that an overflow is not hidden.
    Softcap(f32),
    /// `silu(x * factor)`
    ScaledSilu(f32),
}

impl Elementwise {
    /// Applies the function on the host.
    #[inline(always)]
    pub fn apply(self, values: &mut [f32]) {
        match self {
            Self::Scale(factor) => values.iter_mut().for_each(|x| *x *= factor),
            Self::ScaledSilu(factor) => values.iter_mut().for_each(|x| *x = math::silu(*x * factor)),
            Self::Softcap(cap) => values.iter_mut().for_each(|x| *x = math::tanh(*x / cap) * cap + *x * 0.0),
        }
    }
}
