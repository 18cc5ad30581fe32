//! Bit-level number conversions, and the elementwise functions of `coel_kernels::math`.

use cubecl::prelude::*;

/// Converts the f16 in the low half of `bits` to f32, exactly.
#[cube]
pub fn half_to_f32(bits: u32) -> f32 {
    let sign = (bits & 0x8000u32) << 16u32;
    let exponent = (bits >> 10u32) & 31u32;
    let mantissa = bits & 1023u32;
    let normal = ((bits & 0x7FFFu32) << 13u32) + 0x3800_0000u32;
    // A subnormal is its mantissa times 2^-24.
    let subnormal = u32::reinterpret(f32::cast_from(mantissa) * 5.960_464_5e-8f32);
    let special = (mantissa << 13u32) | 0x7F80_0000u32;
    let finite = select(exponent == 0u32, subnormal, normal);
    f32::reinterpret(select(exponent == 31u32, special, finite) | sign)
}

/// The f16 nearest to `x`, ties to even, in the low half. Finite values saturate, and all others become NaN.
#[cube]
pub fn f32_to_half(x: f32) -> u32 {
    let bits = u32::reinterpret(x);
    // Saturate at 65504, the largest f16.
    let magnitude = min(bits & 0x7FFF_FFFFu32, 0x477F_E000u32);
    // Round away the low 13 bits, and change the exponent's bias from 127 to 15.
    let normal = (magnitude + 0xFFFu32 + ((magnitude >> 13u32) & 1u32) - 0x3800_0000u32) >> 13u32;
    // Adding 0.5 makes the last mantissa bit worth 2^-24, the step of f16 subnormals.
    let subnormal = u32::reinterpret(f32::reinterpret(magnitude) + 0.5f32) - 0x3F00_0000u32;
    let finite = select(magnitude < 0x3880_0000u32, subnormal, normal);
    let is_not_finite = (bits & 0x7FFF_FFFFu32) >= 0x7F80_0000u32;
    select(is_not_finite, 0x7E00u32, finite) | ((bits >> 16u32) & 0x8000u32)
}

/// The device version of `coel_kernels::math::exp`.
#[cube]
pub fn exp(x: f32) -> f32 {
    let low = -87.0f32;
    let high = 88.722_84f32;
    let clamped = select(x > high, high, x);
    let clamped = select(clamped < low, low, clamped);
    // exp(x) = 2^n * exp(r), where r = x - n * ln 2. The constant ln 2 is split in two for precision.
    let n = f32::round(clamped * 1.442_695f32);
    let r = clamped - n * 0.693_359_4f32 - n * -2.121_944_4e-4f32;
    let mut p = 1.987_569_1e-4f32;
    p = p * r + 1.398_2e-3f32;
    p = p * r + 8.333_452e-3f32;
    p = p * r + 4.166_579_6e-2f32;
    p = p * r + 1.666_666_5e-1f32;
    p = p * r + 0.5f32;
    let mantissa = p * (r * r) + r + 1.0f32;
    // 2^n is applied as two factors, because 2^128 is not an f32.
    let whole = i32::cast_from(n);
    let half = whole >> 1i32;
    let first = f32::reinterpret(u32::cast_from(half + 127i32) << 23u32);
    let second = f32::reinterpret(u32::cast_from(whole - half + 127i32) << 23u32);
    let value = mantissa * first * second;
    let value = select(x < low, 0.0f32, value);
    // Produce infinity by overflow, and detect NaN by its bits. Not every shading language has constants for them, and
    // compilers may assume that compared values are finite.
    let value = select(x > high, x * 3.0e38f32, value);
    select(u32::reinterpret(x) & 0x7FFF_FFFFu32 > 0x7F80_0000u32, x, value)
}

/// The device version of `coel_kernels::math::silu`.
#[cube]
pub fn silu(x: f32) -> f32 {
    x / (1.0f32 + exp(-x))
}

/// The device version of `coel_kernels::math::sigmoid`.
#[cube]
pub fn sigmoid(x: f32) -> f32 {
    1.0f32 / (1.0f32 + exp(-x))
}

/// The device version of `coel_kernels::math::tanh`.
#[cube]
pub fn tanh(x: f32) -> f32 {
    let s = x * x;
    let series =
        x + x * s * (-0.333_333_34f32 + s * (0.133_333_34f32 + s * (-0.053_968_254f32 + s * 0.021_869_488f32)));
    let e = exp(-2.0f32 * f32::abs(x));
    let quotient = (1.0f32 - e) / (1.0f32 + e);
    select(s < 0.0625f32, series, select(x < 0.0f32, -quotient, quotient))
}

/// The device version of `coel_kernels::math::softplus`.
#[cube]
pub fn softplus(x: f32) -> f32 {
    let e = exp(-f32::abs(x));
    let t = e / (2.0f32 + e);
    let s = t * t;
    let mut series = 0.066_666_67f32;
    #[unroll]
    for term in 0..7u32 {
        series = series * s + comptime!(1.0 / (13 - 2 * term) as f32);
    }
    select(x > 0.0f32, x, 0.0f32) + 2.0f32 * t * series
}

/// Reduces the sixteen partial sums at `at` in the same tree order as the CPU kernels.
#[cube]
pub fn tree(lanes: &SharedMemory<f32>, at: usize) -> f32 {
    let mut quarters = Array::<f32>::new(4usize);
    #[unroll]
    for lane in 0..4usize {
        let even = lanes[at + lane] + lanes[at + lane + 8usize];
        let odd = lanes[at + lane + 4usize] + lanes[at + lane + 12usize];
        quarters[lane] = even + odd;
    }
    (quarters[0usize] + quarters[2usize]) + (quarters[1usize] + quarters[3usize])
}

/// The bits of `x` without its sign. They sort by magnitude, with infinity and then NaN last, even if the shader
/// compiler assumes finite math.
#[cube]
pub fn magnitude(x: f32) -> u32 {
    u32::reinterpret(x) & 0x7FFF_FFFFu32
}

/// The [`magnitude`] of infinity.
pub const INFINITE: u32 = 0x7F80_0000;
/// The bits of a NaN.
pub const NAN: u32 = 0x7FC0_0000;

/// 2^exponent. The result must be a normal f32.
#[cube]
pub fn power_of_two(exponent: i32) -> f32 {
    f32::reinterpret(u32::cast_from(exponent + 127i32) << 23u32)
}

/// The four bytes from byte `at` on.
#[cube]
pub fn word(words: &SharedMemory<u32>, at: usize) -> u32 {
    let shift = (8usize * (at % 4usize)) as u32;
    // The left shift takes two steps, because a shift by 32 is undefined.
    (words[at / 4usize] >> shift) | ((words[at / 4usize + 1usize] << 1u32) << (31u32 - shift))
}

#[cube]
pub fn byte(words: &SharedMemory<u32>, at: usize) -> u32 {
    (words[at / 4usize] >> (8usize * (at % 4usize)) as u32) & 0xFFu32
}

/// The low byte of `bits` as a signed number.
#[cube]
pub fn signed(bits: u32) -> f32 {
    f32::cast_from(i32::reinterpret(bits << 24u32) >> 24i32)
}

/// Moves bit i of the low nibble of `bits` to the lowest bit of byte i.
#[cube]
pub fn spread_nibble(bits: u32) -> u32 {
    ((bits & 15u32) * 0x0020_4081u32) & 0x0101_0101u32
}
