//! Wire encodings of the rows and partial sums in expert calls.
//!
//! Except for BF16, the choice of format does not change the results. Sliced experts quantize their input per group
//! anyway, so for them [`RowFormat::Quantized`] sends the quantized input, at about a quarter of the size. Sums are
//! integers far below 2^53 and use a variable-length code, as do [rounded](super::rounding) rows.
//!
//! Input is untrusted: it is either decoded or rejected. The caller must bound `rows` and `width`, which size the
//! allocations.

mod blocks;

use bytes::{BufMut, BytesMut};
use coel_kernels::cpu::activations::{self, Values};
use coel_weights::{isa::Isa, slices::GROUP};
use serde::{Deserialize, Serialize};

/// Largest magnitude of a quantized value.
const QUANTIZED_MAX: f32 = 127.0;
/// Below this, f64 adds integers exactly, so the order of addition does not matter.
const SUM_MAX: f64 = (1u64 << 53) as f64;
/// Typical encoded size of one value of a sum.
pub const SUM_BYTES: usize = 3;

/// Encoding of the input rows of an expert call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub enum RowFormat {
    /// Four bytes per value.
    F32,
    /// Per group of 32 values: the largest magnitude as f32, then each value as i8. Lossless for sliced experts, but
    /// not for exact ones.
    Quantized,
    /// Per row: a power-of-two step, then the values as integer multiples of it, encoded like sums.
    Rounded,
    /// Two bytes per value, rounded to nearest.
    Bf16,
}

impl From<RowFormat> for u8 {
    fn from(format: RowFormat) -> Self {
        format as Self
    }
}

impl TryFrom<u8> for RowFormat {
    type Error = &'static str;

    fn try_from(format: u8) -> Result<Self, Self::Error> {
        [Self::F32, Self::Quantized, Self::Rounded, Self::Bf16]
            .into_iter()
            .find(|known| *known as u8 == format)
            .ok_or("unknown row format")
    }
}

impl RowFormat {
    /// The smallest format for `rows [n, width]` that is lossless for sliced experts.
    pub fn for_sliced(rows: &[f32], width: usize) -> Self {
        let is_quantizable = width.is_multiple_of(GROUP) && max_magnitude(rows).is_finite();
        if is_quantizable { Self::Quantized } else { Self::F32 }
    }

    /// The smallest lossless format for rounded rows.
    pub fn for_rounded(rows: &[f32]) -> Self {
        if max_magnitude(rows).is_finite() { Self::Rounded } else { Self::F32 }
    }

    /// Bytes and values per encoding unit. `None` for a variable-length format.
    fn unit(self) -> Option<(usize, usize)> {
        match self {
            Self::F32 => Some((4, 1)),
            Self::Quantized => Some((4 + GROUP, GROUP)),
            Self::Rounded => None,
            Self::Bf16 => Some((2, 1)),
        }
    }

    /// Encoded size of one row. For `Rounded` it is an estimate of one byte per value.
    pub fn bytes(self, width: usize) -> usize {
        let (bytes, values) = self.unit().unwrap_or((1, 1));
        width.div_ceil(values) * bytes
    }

    /// Appends rows `[n, width]`.
    pub fn encode(self, rows: &[f32], width: usize, to: &mut BytesMut) {
        vectorized(
            #[inline(always)]
            || match self {
                Self::F32 => encode_each(rows, |value| value.to_le_bytes(), to),
                Self::Bf16 => encode_each(rows, |value| to_bf16(*value), to),
                Self::Quantized => {
                    for group in rows.as_chunks().0 {
                        to.extend_from_slice(&quantize(group));
                    }
                }
                Self::Rounded => {
                    to.put_u16_le(width as u16);
                    for row in rows.chunks_exact(width) {
                        let exponent = common_exponent(row);
                        let inverse = 2f64.powi(-i32::from(exponent));
                        to.put_i8(exponent);
                        blocks::encode(row, |value| f64::from(value) * inverse, to);
                    }
                }
            },
        );
    }

    /// The row width implied by `bytes`, or `None` if they cannot hold `rows` rows.
    pub fn width(self, bytes: &[u8], rows: usize) -> Option<usize> {
        let Some((unit_bytes, unit_values)) = self.unit() else {
            // Variable-length rows start with their width.
            let width = usize::from(u16::from_le_bytes(*bytes.first_chunk()?));
            return (width > 0).then_some(width);
        };
        let row_bytes = bytes.len().checked_div(rows)?;
        let is_whole = row_bytes > 0 && row_bytes * rows == bytes.len() && row_bytes.is_multiple_of(unit_bytes);
        is_whole.then_some(row_bytes / unit_bytes * unit_values)
    }

    /// Decodes `[rows, width]`, with `width` from [`width`](Self::width). `None` if the bytes are malformed.
    pub fn decode(self, bytes: &[u8], rows: usize, width: usize) -> Option<Vec<f32>> {
        let mut values = vec![0.0; rows * width];
        vectorized(
            #[inline(always)]
            || match self {
                Self::F32 => decode_each(bytes, |value| f32::from_le_bytes(*value), &mut values),
                Self::Bf16 => decode_each(bytes, from_bf16, &mut values),
                Self::Quantized => decode_each(bytes, dequantize, values.as_chunks_mut().0),
                Self::Rounded => {
                    // Skip the width.
                    let mut bytes = bytes.get(2..)?;
                    for row in values.chunks_exact_mut(width) {
                        let exponent = *bytes.split_off_first()? as i8;
                        let step = 2f64.powi(exponent.into());
                        blocks::decode(&mut bytes, |multiple| (multiple * step) as f32, row)?;
                    }
                    bytes.is_empty().then_some(())
                }
            },
        )?;
        Some(values)
    }
}

/// Encoding of the partial sums in a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub enum SumFormat {
    /// Lossless, with a variable-length code.
    Whole,
    /// Two bytes per value, rounded to nearest. The values remain integers.
    Bf16,
}

impl From<SumFormat> for u8 {
    fn from(format: SumFormat) -> Self {
        format as Self
    }
}

impl TryFrom<u8> for SumFormat {
    type Error = &'static str;

    fn try_from(format: u8) -> Result<Self, Self::Error> {
        [Self::Whole, Self::Bf16].into_iter().find(|known| *known as u8 == format).ok_or("unknown sum format")
    }
}

impl SumFormat {
    /// Appends sums `[n, width]`, which are integers or NaN.
    pub fn encode(self, sums: &[f64], width: usize, to: &mut BytesMut) {
        vectorized(
            #[inline(always)]
            || match self {
                Self::Whole => {
                    for row in sums.chunks_exact(width) {
                        blocks::encode(row, |sum| sum, to);
                    }
                }
                Self::Bf16 => encode_each(sums, |sum| to_bf16(*sum as f32), to),
            },
        );
    }

    /// Decodes `[rows, width]`. `None` if the bytes are malformed.
    pub fn decode(self, mut bytes: &[u8], rows: usize, width: usize) -> Option<Vec<f64>> {
        let mut sums = vec![0.0; rows * width];
        vectorized(
            #[inline(always)]
            || match self {
                Self::Whole => {
                    for row in sums.chunks_exact_mut(width) {
                        blocks::decode(&mut bytes, |sum| sum, row)?;
                    }
                    bytes.is_empty().then_some(())
                }
                Self::Bf16 => {
                    decode_each(bytes, |sum| from_bf16(sum).into(), &mut sums)?;
                    sums.iter().fold(true, |all, sum| all & is_sum(*sum)).then_some(())
                }
            },
        )?;
        Some(sums)
    }
}

/// Runs `work` with AVX2 enabled if the CPU has it. Only inlined code is affected, and results are bit-identical.
#[inline(always)]
pub fn vectorized<T>(work: impl FnOnce() -> T) -> T {
    #[cfg(target_arch = "x86_64")]
    if Isa::best().level() >= coel_weights::isa::Level::Avx2 {
        #[target_feature(enable = "avx2")]
        fn with_avx2<T>(work: impl FnOnce() -> T) -> T {
            work()
        }
        // SAFETY: an `Isa` exists only for instructions that this machine has.
        return unsafe { with_avx2(work) };
    }
    work()
}

/// Appends `N` bytes for each value.
#[inline(always)]
fn encode_each<T, const N: usize>(values: &[T], bytes: impl Fn(&T) -> [u8; N], to: &mut BytesMut) {
    let start = to.len();
    to.resize(start + values.len() * N, 0);
    for (to, value) in to[start..].as_chunks_mut().0.iter_mut().zip(values) {
        *to = bytes(value);
    }
}

/// Fills `values` from `N` bytes each. `None` if the length does not match.
#[inline(always)]
fn decode_each<T, const N: usize>(bytes: &[u8], value: impl Fn(&[u8; N]) -> T, values: &mut [T]) -> Option<()> {
    for (to, bytes) in values.iter_mut().zip(bytes.as_chunks().0) {
        *to = value(bytes);
    }
    (bytes.len() == values.len() * N).then_some(())
}

#[inline(always)]
fn to_bf16(value: f32) -> [u8; 2] {
    half::bf16::from_f32(value).to_le_bytes()
}

#[inline(always)]
fn from_bf16(bytes: &[u8; 2]) -> f32 {
    f32::from_bits(u32::from(u16::from_le_bytes(*bytes)) << 16)
}

/// Whether `sum` is valid: NaN, or an integer below [`SUM_MAX`] in magnitude.
#[inline(always)]
fn is_sum(sum: f64) -> bool {
    sum.is_nan() | ((sum.trunc() == sum) & (sum.abs() < SUM_MAX))
}

/// The largest magnitude. It is not finite if any value is infinite or NaN.
#[inline(always)]
fn max_magnitude(values: &[f32]) -> f32 {
    // Magnitudes have the same order as their bit patterns, in which infinity and NaN are the largest.
    f32::from_bits(values.iter().fold(0, |most, value| most.max(value.abs().to_bits() as i32)) as u32)
}

/// The exponent of the largest power of two that divides all values, which must be finite.
#[inline(always)]
pub fn common_exponent(row: &[f32]) -> i8 {
    // The bits of the smallest divisor so far, minus one. The subtraction makes a zero wrap to the maximum, so zeros
    // are ignored.
    let mut least = u32::MAX;
    for value in row {
        let bits = value.abs().to_bits();
        // Clearing the lowest set bit of the significand lowers the value by the largest power of two that divides
        // it. With an empty mantissa, that is the whole value.
        let without_lowest_bit = if bits << 9 == 0 { 0 } else { bits & (bits - 1) };
        let divisor = value.abs() - f32::from_bits(without_lowest_bit);
        least = least.min(divisor.to_bits().wrapping_sub(1));
    }
    // Rows are never rounded to subnormal steps.
    ((least.wrapping_add(1) >> 23) as i32 - 127) as i8
}

/// Quantizes a group as sliced experts do, but stores its largest magnitude instead of the scale.
#[inline(always)]
fn quantize(group: &[f32; GROUP]) -> [u8; 4 + GROUP] {
    let mut values = Values::default();
    let mut bytes = [0; 4 + GROUP];
    activations::quantize(Isa::best(), group, &mut values);
    bytes[..4].copy_from_slice(&max_magnitude(group).to_le_bytes());
    for (byte, value) in bytes[4..].iter_mut().zip(&values.0) {
        *byte = *value as u8;
    }
    bytes
}

/// Dequantizes to values that the kernels quantize back to the same integers. The largest magnitude is restored
/// exactly, so the scale is too.
#[inline(always)]
fn dequantize(bytes: &[u8; 4 + GROUP]) -> [f32; GROUP] {
    let (most, values) = bytes.split_first_chunk().expect("more than four bytes");
    let most = f32::from_le_bytes(*most);
    let step = most / QUANTIZED_MAX;
    let mut group = [0.0; GROUP];
    for (to, value) in group.iter_mut().zip(values) {
        let value = f32::from(*value as i8);
        *to = if value.abs() == QUANTIZED_MAX { most.copysign(value) } else { value * step };
    }
    group
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn quantized_format_is_lossless_for_sliced_experts(
            group in proptest::array::uniform32(prop_oneof![4 => -3f32..3.0, 1 => -1e-3f32..1e-3, 1 => Just(0.0)]),
            exponent in -130..120i32,
        ) {
            let group = group.map(|value| value * 2f32.powi(exponent));
            let format = RowFormat::for_sliced(&group, GROUP);
            prop_assert_eq!(format, RowFormat::Quantized);
            let mut bytes = BytesMut::new();
            format.encode(&group, GROUP, &mut bytes);
            prop_assert_eq!((bytes.len(), format.width(&bytes, 1)), (4 + GROUP, Some(GROUP)));
            let back: [f32; GROUP] = format.decode(&bytes, 1, GROUP).unwrap().try_into().unwrap();
            for isa in Isa::available() {
                let mut values = [Values::default(), Values::default()];
                let scales = [activations::quantize(isa, &group, &mut values[0]), activations::quantize(isa, &back, &mut values[1])];
                prop_assert_eq!(scales[0], scales[1]);
                prop_assert_eq!(values[0].0, values[1].0);
            }
        }

        #[test]
        fn sums_round_trip(
            sums in proptest::collection::vec(
                prop_oneof![8 => -1_000_000i64..1_000_000, 1 => -(1i64 << 32)..1 << 32, 1 => Just(i64::from(i32::MIN))], 1..300),
            coarser in 0..32,
        ) {
            let sums: Vec<f64> = sums.into_iter().map(|sum| (sum >> coarser) as f64).collect();
            let mut bytes = BytesMut::new();
            SumFormat::Whole.encode(&sums, sums.len(), &mut bytes);
            prop_assert_eq!(SumFormat::Whole.decode(&bytes, 1, sums.len()), Some(sums));
        }

        #[test]
        fn arbitrary_bytes_decode_to_valid_sums_or_fail(bytes in proptest::collection::vec(any::<u8>(), 0..600), width in 1usize..300) {
            let mut sums = vec![0.5; width];
            if blocks::decode(&mut bytes.as_slice(), |sum| sum, &mut sums).is_some() {
                prop_assert!(sums.iter().all(|sum| sum.is_nan() || sum.fract() == 0.0));
            }
        }
    }

    #[test]
    fn a_few_large_values_do_not_widen_the_whole_block() {
        let sums: Vec<f64> =
            (0..256).map(|index| f64::from(if index % 16 == 0 { 31 } else { index % 7 - 3 })).collect();
        let mut bytes = BytesMut::new();
        SumFormat::Whole.encode(&sums, sums.len(), &mut bytes);
        assert!(bytes.len() < 256 * 5 / 8, "{} bytes", bytes.len());
    }

    #[test]
    fn nan_survives_encoding() {
        for format in [SumFormat::Whole, SumFormat::Bf16] {
            let back = round_trip(format, &[1.0, f64::NAN]).unwrap();
            assert!(back[0] == 1.0 && back[1].is_nan());
        }
        assert_eq!(RowFormat::for_sliced(&[f32::NAN; 32], 32), RowFormat::F32);
        assert_eq!(RowFormat::for_sliced(&[1.0; 33], 33), RowFormat::F32);
    }

    fn round_trip(format: SumFormat, sums: &[f64]) -> Option<Vec<f64>> {
        let mut bytes = BytesMut::new();
        format.encode(sums, sums.len(), &mut bytes);
        assert_eq!(format.decode(&bytes[..bytes.len() - 1], 1, sums.len()), None, "a byte is missing");
        format.decode(&bytes, 1, sums.len())
    }

    #[test]
    fn longest_quotients_and_bit_width_boundaries_round_trip() {
        let edges = (0..52).flat_map(|bits| (-2..=2).map(move |beside| (1i64 << bits) + beside));
        for number in edges.flat_map(|edge| [edge, -edge]) {
            for count in [1, 2, 127, 128] {
                let mut sums = vec![0.0; 128];
                sums[128 - count..].fill(number as f64);
                assert_eq!(round_trip(SumFormat::Whole, &sums), Some(sums));
            }
        }
    }

    #[test]
    fn bf16_keeps_eight_bits_and_sums_stay_integers() {
        let mut bytes = BytesMut::new();
        RowFormat::Bf16.encode(&[1.003, -1.005], 2, &mut bytes);
        assert_eq!(RowFormat::Bf16.width(&bytes, 1), Some(2));
        assert_eq!(RowFormat::Bf16.decode(&bytes, 1, 2), Some(vec![1.0, -1.0 - 1.0 / 128.0]));
        assert_eq!(round_trip(SumFormat::Bf16, &[255.0, -1029.0]), Some(vec![255.0, -1032.0]));
        for no_sum in [0.5, 1e30, f64::INFINITY] {
            assert_eq!(round_trip(SumFormat::Bf16, &[no_sum]), None);
        }
    }
}
