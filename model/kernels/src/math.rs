//! Elementwise functions whose bits must not depend on a platform's math library.
//!
//! Each is a fixed sequence of IEEE additions, multiplications and divisions on one element, so the compiler may
//! vectorise a loop over it without changing a bit.

/// e^x in f32 within about one unit in the last place; 0 below -87, infinity above 88.7; NaN stays NaN.
#[inline(always)]
pub fn exp(x: f32) -> f32 {
    const LOW: f32 = -87.0;
    const HIGH: f32 = 88.722_84;
    // Adding 1.5 * 2^23 rounds to an integer, which is then found in the low bits; 127 is the exponent's bias.
    const ROUND: f32 = 12_582_912.0;
    const LN2_HIGH: f32 = 0.693_359_4;
    const LN2_LOW: f32 = -2.121_944_4e-4;
    let clamped = if x > HIGH { HIGH } else { x };
    let clamped = if clamped < LOW { LOW } else { clamped };
    let shifted = clamped * std::f32::consts::LOG2_E + ROUND;
    // e^x = 2^n * e^r, with r = x - n * ln 2.
    let n = shifted - ROUND;
    let r = clamped - n * LN2_HIGH - n * LN2_LOW;
    // Cephes' minimax polynomial for e^r on [-ln2/2, ln2/2].
    let mut p = 1.987_569_1e-4;
    p = p * r + 1.398_2e-3;
    p = p * r + 8.333_452e-3;
    p = p * r + 4.166_579_6e-2;
    p = p * r + 1.666_666_5e-1;
    p = p * r + 0.5;
    let mantissa = p * (r * r) + r + 1.0;
    // n is in -126..=128; 2^128 has no f32, so the power is applied in two halves, both exact.
    let whole = shifted.to_bits().wrapping_sub(ROUND.to_bits()) as i32;
    let half = whole >> 1;
    let low = f32::from_bits(((half + 127) as u32) << 23);
    let high = f32::from_bits(((whole - half + 127) as u32) << 23);
    let value = mantissa * low * high;
    let value = if x < LOW { 0.0 } else { value };
    if x > HIGH { f32::INFINITY } else { value }
}

/// 1 / (1 + e^-x).
#[inline(always)]
pub fn sigmoid(x: f32) -> f32 {
    1.0 / (1.0 + exp(-x))
}

/// x * sigmoid(x).
#[inline(always)]
pub fn silu(x: f32) -> f32 {
    x / (1.0 + exp(-x))
}

/// The hyperbolic tangent, within a few units in the last place.
#[inline(always)]
pub fn tanh(x: f32) -> f32 {
    // Near zero, `1 - e` suffers from cancellation, so the Taylor series is used there.
    let s = x * x;
    let series = x + x * s * (-1.0 / 3.0 + s * (2.0 / 15.0 + s * (-17.0 / 315.0 + s * (62.0 / 2835.0))));
    let e = exp(-2.0 * x.abs());
    if s < 0.0625 { series } else { ((1.0 - e) / (1.0 + e)).copysign(x) }
}

/// GELU in its tanh approximation.
#[inline(always)]
pub(crate) fn gelu_tanh(x: f32) -> f32 {
    // (1 + tanh(y)) / 2 is sigmoid(2 y), which does not cancel for negative y.
    const TWICE_SQRT_2_OVER_PI: f32 = 1.595_769;
    x * sigmoid(TWICE_SQRT_2_OVER_PI * (x + 0.044_715 * (x * x * x)))
}

/// ln(1 + e^x), within a few units in the last place.
#[inline(always)]
pub fn softplus(x: f32) -> f32 {
    // ln(1 + e) = 2 atanh(t) with t = e / (2 + e), which is at most 1/3.
    let e = exp(-x.abs());
    let t = e / (2.0 + e);
    let s = t * t;
    let tail = 1.0 / 9.0 + s * (1.0 / 11.0 + s * (1.0 / 13.0 + s * (1.0 / 15.0)));
    let log = 2.0 * t * (1.0 + s * (1.0 / 3.0 + s * (1.0 / 5.0 + s * (1.0 / 7.0 + s * tail))));
    if x > 0.0 { x + log } else { log }
}

/// Softmax over a short slice in place, adding in order. For an all-`-inf` or NaN input the result is NaN.
pub fn softmax(values: &mut [f32]) {
    let max = values.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    for value in values.iter_mut() {
        *value = exp(*value - max);
    }
    // An ordered sum would keep the loop above from being vectorized.
    let sum = values.iter().fold(0.0, |sum, value| sum + value);
    for value in values.iter_mut() {
        *value /= sum;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exp_is_close_everywhere() {
        let mut worst: f64 = 0.0;
        for step in 0..=350_000 {
            let x = -87.0 + step as f32 * 0.0005;
            let (got, want) = (f64::from(exp(x)), f64::from(x).exp());
            worst = worst.max(((got - want) / want).abs());
        }
        assert!(worst < 1.5e-7, "worst relative error {worst:e}");
        assert_eq!((exp(0.0), exp(-1000.0), exp(1000.0)), (1.0, 0.0, f32::INFINITY));
        assert!(exp(f32::NAN).is_nan());
    }

    #[test]
    fn tanh_and_softplus_are_close_everywhere() {
        for step in 0..=40_000 {
            let x = -40.0 + step as f32 * 0.002;
            let wide = f64::from(x);
            for (got, want) in [(tanh(x), wide.tanh()), (softplus(x), wide.exp().ln_1p())] {
                assert!((f64::from(got) - want).abs() <= 5e-7 * want.abs(), "at {x}: {got}, not {want}");
            }
        }
        assert_eq!((tanh(1e30), tanh(-1e30), softplus(1e30), softplus(-1e30)), (1.0, -1.0, 1e30, 0.0));
        assert!(tanh(f32::NAN).is_nan() && softplus(f32::NAN).is_nan());
    }

    #[test]
    fn sigmoid_and_silu_saturate() {
        assert_eq!((sigmoid(0.0), sigmoid(200.0), sigmoid(-200.0)), (0.5, 1.0, 0.0));
        assert_eq!((silu(100.0), silu(-200.0)), (100.0, 0.0));
    }
}
