//! Tests every vector kernel against the portable one, and the portable one against the decoded matrix.

use super::*;
use crate::cpu::{activations::Quantized, threads::Pool};

/// Two whole blocks of rows and a partial one.
const ROWS: usize = 37;
const BATCH: usize = 35;

/// The kernels that this machine can run for `rows` rows of `matrix`.
fn kernels(matrix: &Matrix, rows: usize) -> Vec<(&'static str, Kernel)> {
    #[cfg_attr(not(target_arch = "x86_64"), expect(unused_mut))]
    let mut kernels =
        Vec::from_iter(Isa::available().into_iter().map(|isa| (isa.name(), kernel(isa, matrix.encoding(), rows))));
    #[cfg(target_arch = "x86_64")]
    if Isa::best().level() >= Level::Avx2 {
        kernels.push(("256 bits", x86::avx2::block));
        kernels.push(("emulated VNNI", x86::emulated::vnni::block));
        if is_x86_feature_detected!("avx512bw") {
            kernels.push(("512 bits", avx512bw::block));
        }
    }
    kernels
}

fn integer_encodings() -> impl Iterator<Item = Encoding> {
    Encoding::ALL.iter().copied().filter(|encoding| encoding.has_integer_kernel())
}

/// Multiplies `matrix` by `rows` of `x`. Returns `[rows.len(), ROWS]`.
fn product(kernel: Kernel, matrix: &Matrix, x: &Quantized, rows: &[u32]) -> Vec<Vec<f32>> {
    let mut outputs = vec![Vec::new(); rows.len()];
    for block in 0..ROWS.div_ceil(BLOCK_ROWS) {
        let mut sums = vec![[f32::NAN; BLOCK_ROWS]; rows.len()];
        // SAFETY: all callers pass kernels that this machine can run.
        unsafe { block_with(kernel, matrix, block, x.view(), rows, &mut sums) };
        outputs.iter_mut().zip(sums).for_each(|(output, sums)| output.extend(sums));
    }
    outputs.iter_mut().for_each(|output| output.truncate(ROWS));
    outputs
}

/// A batch whose rows 0 and 1 quantize to all +127 and all -127. The other rows are pseudorandom.
fn batch(cols: usize) -> Quantized {
    let value = |at: usize| match at / cols {
        0 => 1.0,
        1 => -1.0,
        _ => (at * at % 1009) as f32 / 500.0 - 1.0,
    };
    let mut x = Quantized::default();
    x.fill(&mut Pool::new(1), Isa::best(), &Vec::from_iter((0..BATCH * cols).map(value)), cols);
    x
}

/// A column count that gives one whole chunk and a partial one.
fn cols(encoding: Encoding) -> usize {
    (19 * 32usize).next_multiple_of(encoding.block_cols())
}

#[track_caller]
fn check_same_bits(matrix: &Matrix) {
    let bits = |row: &[f32]| Vec::from_iter(row.iter().map(|sum| if sum.is_nan() { 1 } else { sum.to_bits() }));
    let (x, all) = (batch(matrix.cols()), Vec::from_iter(0..BATCH as u32));
    let expected = product(portable::block, matrix, &x, &all);
    let check = |name: &str, rows: &[u32], found: Vec<Vec<f32>>| {
        for (row, found) in rows.iter().zip(found) {
            let (encoding, expected) = (matrix.encoding().unwrap(), &expected[*row as usize][..found.len()]);
            assert_eq!(bits(&found), bits(expected), "{encoding}, {name}, row {row} of {rows:?}");
        }
    };

    for rows in [&[0][..], &[1], &[7], &[5, 2], &[10, 0, 3, 1], &[9, 4, 6, 8, 1], &all[3..8], &all[1..20], &all] {
        for (name, kernel) in kernels(matrix, rows.len()) {
            check(name, rows, product(kernel, matrix, &x, rows));
        }
        if let Some(pair) = Pair::new(Isa::best(), matrix, 0, rows) {
            let mut sums = vec![[[f32::NAN; BLOCK_ROWS]; 2]; rows.len()];
            pair.multiply(x.view(), &mut sums);
            check("pair", rows, sums.iter().map(|sums| sums.concat()).collect());
        }
    }
    // An expert's rows are a whole batch of their own.
    let mut gathered = Quantized::default();
    for rows in (2..10).map(|count| &all[..count]) {
        gathered.gather(x.view(), rows);
        for (name, kernel) in kernels(matrix, rows.len()).into_iter().skip(1) {
            check(name, rows, product(kernel, matrix, &gathered, rows));
        }
    }
}

#[test]
fn every_kernel_gives_the_portable_bits_in_any_batch() {
    for encoding in integer_encodings() {
        check_same_bits(&Matrix::random(encoding, ROWS, cols(encoding), 1).unwrap());
    }
}

/// Rows of maximal levels overflow a narrow sum if it covers too many columns. The other rows are random bytes, which
/// give subnormal, huge and non-finite scales.
#[test]
fn extreme_levels_and_scales_give_the_portable_bits() {
    for encoding in integer_encodings() {
        let (cols, size) = (cols(encoding), encoding.block_bytes());
        let row_bytes = encoding.row_bytes(cols).unwrap();
        let mut bytes = Encoding::FP8.random_blocks(ROWS * row_bytes, 2);
        for (row, fill) in bytes.chunks_mut(row_bytes).zip([0xFF, 0x7F, 0x77, 0x80, 0x01, 0x00]) {
            row.fill(fill);
            // Keep these rows' scales finite.
            for block in row.chunks_mut(size).filter(|_| fill > 1) {
                match encoding {
                    Encoding::Q3_K | Encoding::Q6_K | Encoding::IQ1_M | Encoding::TQ1_0 | Encoding::TQ2_0 => {
                        block[size - 1] = 0x20
                    }
                    Encoding::Q2_K => (block[81], block[83]) = (0x20, 0x20),
                    Encoding::MXFP4 => block[0] = 120,
                    Encoding::Q4_1 | Encoding::Q5_1 | Encoding::Q4_K | Encoding::Q5_K => {
                        (block[1], block[3]) = (0x20, 0x20)
                    }
                    _ => block[1] = 0x20,
                }
            }
        }
        check_same_bits(&Matrix::packed(bytes.into(), encoding, ROWS, cols).unwrap());
    }
}

/// Multiplies the largest IQ2 and IQ3 levels by values of the same sign, which grow from row to row until a narrow sum
/// would overflow.
#[test]
fn narrow_sums_are_split_before_they_overflow() {
    let value = |at: usize| if at.is_multiple_of(32) { 127.0 } else { (at / 256) as f32 };
    let (mut x, all) = (Quantized::default(), Vec::from_iter(0..128));
    let (values, mut reference) = (Vec::from_iter((0..128 * 256).map(value)), Quantized::default());
    x.fill(&mut Pool::new(1), Isa::best(), &values, 256);
    for isa in Isa::available() {
        reference.fill(&mut Pool::new(1), isa, &values, 256);
        assert!(format!("{x:?}") == format!("{reference:?}"), "{} quantizes differently", isa.name());
    }
    for encoding in [Encoding::IQ2_XXS, Encoding::IQ2_S, Encoding::IQ3_XXS] {
        // Each row repeats one of the codebook's last entries.
        let block = |row: usize| {
            let mut block = vec![0; encoding.block_bytes()];
            let entry = 255 - row as u8;
            block[1] = 0x20;
            match encoding {
                Encoding::IQ2_XXS => block[2..].chunks_mut(8).for_each(|group| group[..4].fill(entry)),
                Encoding::IQ3_XXS => block[2..66].fill(entry),
                _ => {
                    block[2..34].fill(entry);
                    block[66..74].fill(255);
                }
            }
            block
        };
        let matrix = Matrix::packed(Vec::from_iter((0..ROWS).flat_map(block)).into(), encoding, ROWS, 256).unwrap();
        for rows in all.chunks(1).chain([&all[..]]) {
            let expected = product(portable::block, &matrix, &x, rows);
            for (name, kernel) in kernels(&matrix, rows.len()) {
                assert!(product(kernel, &matrix, &x, rows) == expected, "{encoding}, {name}, {rows:?}");
            }
        }
    }
}

#[test]
fn matmul_matches_the_decoded_matrix() {
    for encoding in integer_encodings() {
        let matrix = Matrix::random(encoding, ROWS, cols(encoding), 3).unwrap();
        let (x, mut weights) = (batch(matrix.cols()), vec![0.0; matrix.cols()]);
        let found = product(portable::block, &matrix, &x, &Vec::from_iter(0..BATCH as u32));
        for output in 0..ROWS {
            matrix.widen_row(output, &mut weights);
            for (row, found) in found.iter().enumerate() {
                let terms = weights.iter().enumerate().map(|(col, weight)| {
                    let (values, scale) = x.view().group(col / 32, row);
                    f64::from(*weight) * f64::from(values[col % 32]) * f64::from(scale.step)
                });
                let (sum, size) = terms.fold((0.0, 0.0), |(sum, size), term| (sum + term, size + term.abs()));
                let found = f64::from(found[output]);
                assert!((found - sum).abs() <= 1e-6 * size, "{encoding}, row {row}: {found}, not {sum}");
            }
        }
    }
}
