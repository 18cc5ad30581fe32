//! A lossless variable-length code for blocks of integers.
//!
//! A block is a tag followed by the numbers, as bit-packed values, Rice codes or f64. Rice codes are split: first the
//! bit-packed low bits of all numbers, then all quotients in unary. This removes the serial dependency between codes,
//! so most of the work is vectorized.

use bitpacking::{BitPacker, BitPacker4x};
use bytes::{BufMut, BytesMut};

use super::is_sum;

/// Numbers per block. A shorter block is padded with zeros.
const BLOCK: usize = BitPacker4x::BLOCK_LEN;
/// Tag of a block with a value outside i32, stored as f64. Tags 0 to 32 give the width of bit-packed numbers.
const WIDE: u8 = 64;
/// Tag of a Rice-coded block, to which the number of low bits is added.
const RICE: u8 = 128;
/// Numbers of up to this many bits are Rice-coded, which saves about half a bit each.
const RICE_BITS_MAX: u8 = 16;
/// Upper bound on the length of a block's unary quotients: see [`rice_parameter`].
const UNARY_BITS_MAX: usize = 3 * BLOCK;
/// Adding 1.5 * 2^52 moves an integer into the low bits of an f64. Unlike a saturating cast, that is one vector
/// instruction.
const TO_LOW_BITS: f64 = 6_755_399_441_055_744.0;

/// For each byte value, the positions of its set bits: one per byte, lowest first.
static ONES: [u64; 256] = {
    let mut table = [0; 256];
    let mut byte = 1usize;
    while byte < 256 {
        table[byte] = table[byte & (byte - 1)] << 8 | byte.trailing_zeros() as u64;
        byte += 1;
    }
    table
};

/// Appends `values`, which `whole` converts to integers or NaN.
#[inline(always)]
pub(super) fn encode<T: Copy>(values: &[T], whole: impl Fn(T) -> f64, to: &mut BytesMut) {
    let packer = BitPacker4x::new();
    let mut block = [0u32; BLOCK];
    let mut packed = [0; 4 * BLOCK];
    for values in values.chunks(BLOCK) {
        // Its upper 32 bits stay zero while every value fits an i32.
        let mut range_check = 0;
        for (number, value) in block.iter_mut().zip(values) {
            let signed = (whole(*value) + TO_LOW_BITS).to_bits().wrapping_sub(TO_LOW_BITS.to_bits());
            range_check |= signed.wrapping_add(1 << 31);
            *number = signed as u32;
        }
        if range_check >> 32 != 0 {
            to.put_u8(WIDE);
            values.iter().for_each(|value| to.put_f64_le(whole(*value)));
            continue;
        }
        block[values.len()..].fill(0);
        let mut used_bits = 0;
        for number in &mut block {
            // Zigzag encoding keeps small numbers of either sign short.
            *number = *number << 1 ^ (*number as i32 >> 31) as u32;
            used_bits |= *number;
        }
        let bits = (u32::BITS - used_bits.leading_zeros()) as u8;
        // The number of low bits, if the block is Rice-coded.
        let rice_bits = if (1..=RICE_BITS_MAX).contains(&bits) { Some(rice_parameter(&block)) } else { None };
        let mut quotients = [0; BLOCK];
        if let Some(rice_bits) = rice_bits {
            for (quotient, number) in quotients.iter_mut().zip(&mut block) {
                (*quotient, *number) = ((*number >> rice_bits) as u8, *number & ((1 << rice_bits) - 1));
            }
        }
        let bytes = packer.compress(&block, &mut packed, rice_bits.unwrap_or(bits));
        let tag = rice_bits.map_or(bits, |rice_bits| RICE + rice_bits);
        to.extend_from_slice(&[tag]);
        to.extend_from_slice(&packed[..bytes]);
        if rice_bits.is_some() {
            encode_unary(&quotients, to);
        }
    }
}

/// The number of low bits that gives the shortest codes. At the optimum, halving the quotients with one more low bit
/// would save less than one bit per number, so the quotients sum to less than 256.
#[inline(always)]
fn rice_parameter(block: &[u32; BLOCK]) -> u8 {
    // Start from an estimate based on the mean. Add a low bit while that saves at least one bit per number.
    let mut low = (sum_of(block, |number| number) / BLOCK as u32 / 2).max(1).ilog2();
    while sum_of(block, |number| ((number >> low) + 1) >> 1) >= BLOCK as u32 {
        low += 1;
    }
    low as u8
}

/// A plain loop, which is inlined and vectorized where `Iterator::sum` is not.
#[inline(always)]
fn sum_of(block: &[u32; BLOCK], term: impl Fn(u32) -> u32) -> u32 {
    let mut sum = 0;
    for number in block {
        sum += term(*number);
    }
    sum
}

/// Appends each quotient `q` as `q` zeros and a one.
#[inline(always)]
fn encode_unary(quotients: &[u8; BLOCK], to: &mut BytesMut) {
    let mut bits = [0u8; UNARY_BITS_MAX];
    let mut zeros = 0u8;
    for (ones, quotient) in quotients.iter().enumerate() {
        zeros += quotient;
        bits[usize::from(zeros) + ones] = 1;
    }
    let mut bytes = [0; UNARY_BITS_MAX / 8];
    for (byte, bits) in bytes.iter_mut().zip(bits.as_chunks().0) {
        // The multiplication gathers the lowest bits of eight bytes in the highest byte.
        *byte = (u64::from_le_bytes(*bits).wrapping_mul(0x0102_0408_1020_4080) >> 56) as u8;
    }
    to.extend_from_slice(&bytes[..(usize::from(zeros) + BLOCK).div_ceil(8)]);
}

/// Consumes a block's quotients from `bytes` and inserts them above the `low` bits of its numbers.
#[inline(always)]
fn decode_unary(bytes: &mut &[u8], low: u8, block: &mut [u32; BLOCK]) -> Option<()> {
    // Positions of the set bits modulo 256, after a sentinel at -1.
    let mut positions = [u8::MAX; 1 + BLOCK + 8];
    let mut found = 0;
    let mut read = 0;
    while found < BLOCK {
        let byte = *bytes.get(read)?;
        let ones = ONES[usize::from(byte)] | u64::from_le_bytes([(read * 8) as u8; 8]);
        positions[1 + found..][..8].copy_from_slice(&ones.to_le_bytes());
        found += byte.count_ones() as usize;
        read += 1;
    }
    // A quotient is the number of zeros between two set bits.
    for (index, number) in block.iter_mut().enumerate() {
        *number |= u32::from(positions[index + 1].wrapping_sub(positions[index]).wrapping_sub(1)) << low;
    }
    *bytes = &bytes[read..];
    (found == BLOCK && read * 8 <= UNARY_BITS_MAX).then_some(())
}

/// Consumes blocks from `bytes` and fills `values`, converting each number with `value`. `None` if the bytes are
/// malformed.
#[inline(always)]
pub(super) fn decode<T>(bytes: &mut &[u8], value: impl Fn(f64) -> T, values: &mut [T]) -> Option<()> {
    let packer = BitPacker4x::new();
    let mut block = [0u32; BLOCK];
    for values in values.chunks_mut(BLOCK) {
        let tag = *bytes.split_off_first()?;
        let bits = match tag {
            0..=32 => tag,
            RICE.. if tag - RICE <= RICE_BITS_MAX => tag - RICE,
            WIDE => {
                let (words, _) = bytes.split_off(..8 * values.len())?.as_chunks::<8>();
                for (word, to) in words.iter().zip(values) {
                    let number = f64::from_le_bytes(*word);
                    if !is_sum(number) {
                        return None;
                    }
                    *to = value(number);
                }
                continue;
            }
            _ => return None,
        };
        packer.decompress(bytes.split_off(..BitPacker4x::compressed_block_size(bits))?, &mut block, bits);
        if tag >= RICE {
            decode_unary(bytes, bits, &mut block)?;
        }
        for (to, number) in values.iter_mut().zip(&block) {
            // Undo the zigzag encoding.
            *to = value(f64::from((number >> 1) as i32 ^ -((number & 1) as i32)));
        }
    }
    Some(())
}
