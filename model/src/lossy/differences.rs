//! Lossless predictive coding of rounded rows and their sums.
//!
//! Each row is predicted as a weighted sum of a few earlier rows of its request, and only the difference from the
//! prediction is Rice-coded. Decoding gives back the same bits, so which rows travel together affects only the size.
//! Rows of different requests are never combined, so that a frame's size does not reveal how similar they are.
//!
//! The format: for each row, a count and that many three-byte references (the distance in rows, and a weight in
//! 256ths); then the differences as [`SumFormat::Whole`]. Activations are preceded by their width and the exponent of
//! each row's quantization step.
//!
//! The bytes may come from a peer. The caller bounds `rows * width`.

mod references;

use bytes::{BufMut, BytesMut};
use coel_common::codec::{SumFormat, common_exponent, vectorized};

use self::references::{REFERENCES_MAX, Reference, Search, WEIGHT_ONE};

/// Only rows whose magnitudes are all below this take part in predictions, which keeps the arithmetic exact.
const NUMBER_MAX: f64 = (1 << 24) as f64;
/// Adding and subtracting 1.5 * 2^52 rounds to an integer, with vector instructions that every CPU has.
const ROUND: f64 = 6_755_399_441_055_744.0;

/// Appends finite, [rounded](coel_common::rounding::WirePrecision::round) rows `[n, width]`. `requests` has the number of
/// rows of each request, and adds up to n.
pub fn encode_rows(rows: &[f32], width: usize, requests: &[usize], to: &mut BytesMut) {
    to.put_u16_le(width as u16);
    let mut numbers = vec![0.0; rows.len()];
    vectorized(
        #[inline(always)]
        || {
            for (row, numbers) in rows.chunks_exact(width).zip(numbers.chunks_exact_mut(width)) {
                let exponent = common_exponent(row);
                let inverse = 2f64.powi(-i32::from(exponent));
                to.put_i8(exponent);
                for (number, value) in numbers.iter_mut().zip(row) {
                    *number = f64::from(*value) * inverse;
                }
            }
        },
    );
    encode_sums(&numbers, width, requests, to);
}

/// Decodes the output of [`encode_rows`]. `None` if the bytes are malformed.
pub fn decode_rows(bytes: &[u8], rows: usize, width: usize) -> Option<Vec<f32>> {
    // The first two bytes are the width, which the caller already knows.
    let (exponents, rest) = bytes.get(2..)?.split_at_checked(rows)?;
    let numbers = decode_sums(rest, rows, width)?;
    let mut values = Vec::with_capacity(numbers.len());
    for (row, exponent) in numbers.chunks_exact(width).zip(exponents) {
        let step = 2f64.powi((*exponent as i8).into());
        values.extend(row.iter().map(|number| (number * step) as f32));
    }
    Some(values)
}

/// Appends `[n, width]` integers or NaNs. `requests` is as for [`encode_rows`].
pub fn encode_sums(sums: &[f64], width: usize, requests: &[usize], to: &mut BytesMut) {
    assert_eq!(requests.iter().sum::<usize>() * width, sums.len(), "every row belongs to a request");
    let mut rest = sums;
    let mut blocks = BytesMut::with_capacity(sums.len());
    for rows in requests {
        let rows = rest.split_off(..rows * width).expect("checked above");
        vectorized(
            #[inline(always)]
            || encode_request(rows, width, to, &mut blocks),
        );
    }
    to.extend_from_slice(&blocks);
}

/// Appends the references of one request's rows to `header`, and their differences to `blocks`.
#[inline(always)]
fn encode_request(rows: &[f64], width: usize, header: &mut BytesMut, blocks: &mut BytesMut) {
    let mut search = Search::new(width);
    let mut difference = vec![0.0; width];
    for (index, row) in rows.chunks_exact(width).enumerate() {
        let mut references = search.push(is_small(row).then_some(row));
        if !references.is_empty() {
            predict(&rows[..index * width], &references, &mut difference);
            for (predicted, number) in difference.iter_mut().zip(row) {
                *predicted = number - *predicted;
            }
            // The search minimizes the squared error, but the size of a Rice code depends on absolute values. Drop the
            // prediction if it does not reduce their sum.
            if magnitude(&difference) >= magnitude(row) {
                references.clear();
            }
        }
        SumFormat::Whole.encode(if references.is_empty() { row } else { &difference }, width, blocks);
        header.put_u8(references.len() as u8);
        for Reference { back, weight } in references {
            header.put_u8(back);
            header.put_i16_le(weight);
        }
    }
}

/// Decodes the output of [`encode_sums`]. `None` if the bytes are malformed.
pub fn decode_sums(mut bytes: &[u8], rows: usize, width: usize) -> Option<Vec<f64>> {
    let mut references = Vec::new();
    for _ in 0..rows {
        let count = usize::from(*bytes.split_off_first()?);
        if count > REFERENCES_MAX {
            return None;
        }
        let read = |&[back, low, high]: &[u8; 3]| Reference { back, weight: i16::from_le_bytes([low, high]) };
        references.push(bytes.split_off(..3 * count)?.as_chunks().0.iter().map(read).collect::<Vec<_>>());
    }
    let mut sums = SumFormat::Whole.decode(bytes, rows, width)?;
    vectorized(
        #[inline(always)]
        || add_predictions(&mut sums, width, &references),
    )?;
    Some(sums)
}

/// Adds each row's prediction to its differences. `None` if a referenced row is missing, or if a referenced or
/// predicted row has a value that is not below [`NUMBER_MAX`].
#[inline(always)]
fn add_predictions(sums: &mut [f64], width: usize, references: &[Vec<Reference>]) -> Option<()> {
    let mut prediction = vec![0.0; width];
    let mut usable = Vec::with_capacity(references.len());
    for (index, references) in references.iter().enumerate() {
        let (earlier, rest) = sums.split_at_mut(index * width);
        let row = &mut rest[..width];
        if !references.is_empty() {
            // A distance of 0, or one that reaches before the first row, is out of range in `usable`.
            let is_usable =
                |reference: &Reference| usable.get(index.wrapping_sub(reference.back.into())) == Some(&true);
            if !references.iter().all(is_usable) {
                return None;
            }
            predict(earlier, references, &mut prediction);
            for (number, predicted) in row.iter_mut().zip(&prediction) {
                *number += predicted;
            }
        }
        usable.push(is_small(row));
        if !references.is_empty() && !usable[index] {
            return None;
        }
    }
    Some(())
}

/// Writes the prediction of the row that follows `earlier`. Every term is an integer below 2^39, so encoder and decoder
/// agree exactly.
#[inline(always)]
fn predict(earlier: &[f64], references: &[Reference], prediction: &mut [f64]) {
    prediction.fill(0.0);
    for Reference { back, weight } in references {
        let row = &earlier[earlier.len() - usize::from(*back) * prediction.len()..];
        let weight = f64::from(*weight);
        for (sum, number) in prediction.iter_mut().zip(row) {
            *sum += weight * number;
        }
    }
    for sum in prediction {
        *sum = (*sum / WEIGHT_ONE + ROUND) - ROUND;
    }
}

/// Whether all magnitudes are below [`NUMBER_MAX`], which a NaN is not. It counts instead of exiting early, so that it
/// vectorizes.
#[inline(always)]
fn is_small(row: &[f64]) -> bool {
    let mut small = 0;
    for number in row {
        small += u64::from(number.abs() < NUMBER_MAX);
    }
    small == row.len() as u64
}

/// The L1 norm of a row of integers.
#[inline(always)]
fn magnitude(row: &[f64]) -> u64 {
    let mut sum = 0;
    for number in row {
        // Adding `ROUND` leaves the integer in the low bits of the mantissa.
        sum += (number.abs() + ROUND).to_bits() - ROUND.to_bits();
    }
    sum
}

#[cfg(test)]
mod tests {
    use coel_common::codec::RowFormat;
    use proptest::prelude::*;
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    const WIDTH: usize = 256;

    /// Rows that each mix two of four patterns, with a little noise.
    fn similar(rows: usize, seed: u64) -> Vec<f64> {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let patterns: Vec<f64> = (0..4 * WIDTH).map(|_| rng.random_range(-40.0..40.0)).collect();
        let mut numbers = Vec::new();
        for _ in 0..rows {
            let [a, b] = [(); 2].map(|()| &patterns[rng.random_range(0..4) * WIDTH..][..WIDTH]);
            numbers.extend(a.iter().zip(b).map(|(a, b)| (a + b / 2.0 + rng.random_range(-2.0..2.0)).round() + 0.0));
        }
        numbers
    }

    fn encoded(sums: &[f64], requests: &[usize]) -> BytesMut {
        let mut bytes = BytesMut::new();
        encode_sums(sums, WIDTH, requests, &mut bytes);
        bytes
    }

    #[test]
    fn similar_rows_round_trip_in_fewer_bytes() {
        let numbers = similar(300, 1);
        let step = |index: usize| 2f32.powi((index / WIDTH % 5) as i32 - 9);
        let rows: Vec<f32> = numbers.iter().enumerate().map(|(index, number)| *number as f32 * step(index)).collect();
        let (mut plain, mut bytes) = (BytesMut::new(), BytesMut::new());
        RowFormat::Rounded.encode(&rows, WIDTH, &mut plain);
        encode_rows(&rows, WIDTH, &[300], &mut bytes);
        assert_eq!(RowFormat::Rounded.width(&bytes, 300), Some(WIDTH));
        assert_eq!(decode_rows(&bytes, 300, WIDTH), Some(rows));
        assert!(bytes.len() * 10 < plain.len() * 6, "{} of {} bytes", bytes.len(), plain.len());
    }

    #[test]
    fn the_size_of_a_request_does_not_depend_on_another() {
        let one = similar(20, 2);
        assert_eq!(encoded(&one.repeat(2), &[20, 20]).len(), 2 * encoded(&one, &[20]).len());
        assert!(encoded(&one.repeat(2), &[40]).len() * 10 < encoded(&one, &[20]).len() * 12);
    }

    #[test]
    fn extreme_rows_round_trip() {
        let mut sums = similar(8, 3);
        sums[..WIDTH].fill(0.0);
        sums[WIDTH] = f64::NAN;
        sums[2 * WIDTH] = 2f64.powi(52);
        sums[3 * WIDTH..5 * WIDTH].fill(NUMBER_MAX - 1.0);
        let decoded = decode_sums(&encoded(&sums, &[8]), 8, WIDTH).unwrap();
        assert!(decoded.iter().zip(&sums).all(|(a, b)| a == b || (a.is_nan() && b.is_nan())));
    }

    #[test]
    fn references_to_missing_rows_are_refused() {
        let bytes = encoded(&similar(1, 4).repeat(2), &[2]);
        assert_eq!(bytes[..3], [0, 1, 1], "the second row refers to the first");
        for back in [0, 2, 255] {
            let mut bytes = bytes.clone();
            bytes[2] = back;
            assert_eq!(decode_sums(&bytes, 2, WIDTH), None, "{back}");
        }
    }

    proptest! {
        #[test]
        fn corrupt_bytes_are_refused_or_decode_to_integers(at in 0..80usize, byte: u8, cut in 0..3usize) {
            let mut bytes = encoded(&similar(8, 5), &[8]);
            bytes[at] = byte;
            if let Some(sums) = decode_sums(&bytes[..bytes.len() - cut], 8, WIDTH) {
                prop_assert!(sums.len() == 8 * WIDTH && sums.iter().all(|sum| sum.is_nan() || sum.trunc() == *sum));
            }
        }
    }
}
