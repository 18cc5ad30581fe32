//! Tests the decoders against other implementations, and the shape checks of packed matrices.

use super::*;
use crate::{
    matrix::{Activation, Matrix},
    slices::{Precision, Weight, encode::slice_matrix},
};

/// Name, ggml's number and the digest of the decoded stream, from `model/scripts/packed_golden.py`.
const DIGESTS: &[(&str, Option<u32>, u64)] = &[
    ("Q4_0", Some(2), 0x896c29c306f143ba),
    ("Q4_1", Some(3), 0xc39599ddd40cac59),
    ("Q5_0", Some(6), 0x87a8e4e242a70585),
    ("Q5_1", Some(7), 0xd50cf8ae1fbd36bc),
    ("Q8_0", Some(8), 0x561db4c940ca9da5),
    ("Q2_K", Some(10), 0x994f2837cb6c607b),
    ("Q3_K", Some(11), 0x19fbb6c9302beda5),
    ("Q4_K", Some(12), 0xd9698ff1d2189979),
    ("Q5_K", Some(13), 0x8f70521d7ba2b9d9),
    ("Q6_K", Some(14), 0x4317ca7a986d9cf7),
    ("IQ4_NL", Some(20), 0x4fdb8ca1783dbee5),
    ("IQ4_XS", Some(23), 0x3be712b6fa6bf6a5),
    ("MXFP4", Some(39), 0x75d79160eab22325),
    ("IQ1_S", Some(19), 0x3771df3e05f07285),
    ("IQ1_M", Some(29), 0x9a5392d9fbfc44a5),
    ("IQ2_XXS", Some(16), 0xb6e403d291b71b71),
    ("IQ2_XS", Some(17), 0x7f27fd10a957e8f9),
    ("IQ2_S", Some(22), 0xf485e281a644ed0d),
    ("IQ3_XXS", Some(18), 0x0b36f3ef0d416425),
    ("IQ3_S", Some(21), 0xe13f06e1132ddcd5),
    ("Q1_0", Some(41), 0x2d244b93a6a953a5),
    ("Q2_0", Some(42), 0x1b0f6657b897e225),
    ("TQ1_0", Some(34), 0xa680e20f785d7d25),
    ("TQ2_0", Some(35), 0x45576fededb76725),
    ("NVFP4", Some(40), 0x9fb455a3163a2325),
    ("FP8", None, 0xec57b334b3727194),
];

/// The input is random bytes, so it includes subnormal, infinite and NaN scales.
#[test]
fn values_have_the_bits_of_gguf_py_and_torch() {
    assert_eq!(DIGESTS.len(), Encoding::ALL.len());
    let mut values = vec![0.0; 1 << 18];
    for (name, number, expected) in DIGESTS {
        let encoding = Encoding::from_name(name).unwrap();
        assert_eq!(number.and_then(Encoding::from_ggml_type).unwrap_or(Encoding::FP8), encoding);
        let mut state = 1u64;
        let bytes = Vec::from_iter((0..encoding.row_bytes(values.len()).unwrap()).map(|_| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 56) as u8
        }));
        encoding.decode(&bytes, &mut values);
        let words = values.iter().map(|value| if value.is_nan() { 1 } else { u64::from(value.to_bits()) });
        let digest = words.fold(0xCBF2_9CE4_8422_2325, |total, word| (total ^ word).wrapping_mul(0x100_0000_01B3));
        assert_eq!(digest, *expected, "{name}");
    }
}

fn row(matrix: &Matrix, row: usize) -> Vec<f32> {
    let mut values = vec![0.0; matrix.cols()];
    matrix.widen_row(row, &mut values);
    values
}

#[test]
fn sizes_are_checked() {
    let bytes = |len: usize| vec![0; len].into();
    assert!(Matrix::packed(bytes(3 * 288), Encoding::Q4_K, 3, 512).is_some());
    assert!(Matrix::packed(bytes(3 * 288 - 1), Encoding::Q4_K, 3, 512).is_none());
    assert!(Matrix::packed(bytes(144), Encoding::Q4_K, 2, 128).is_none());
    assert!(Matrix::packed(bytes(0), Encoding::Q8_0, 1 << 63, 32).is_none());
    assert!(Matrix::packed(bytes(4), Encoding::FP8, 2, 2).is_none());
    for (scales, block, fits) in [(6, [2, 2], true), (4, [2, 2], false), (1, [3, 5], true), (0, [0, 2], false)] {
        assert_eq!(Matrix::fp8(bytes(15), 3, 5, vec![1.0; scales], block).is_some(), fits);
    }
}

#[test]
fn fp8_elements_take_the_scale_of_their_block() {
    // 0x38 is 1.0.
    let matrix = Matrix::fp8(vec![0x38; 15].into(), 3, 5, vec![1.0, 2.0, 3.0, 4.0, 5.0, 6.0], [2, 2]).unwrap();
    assert_eq!([row(&matrix, 1), row(&matrix, 2)], [[1.0, 1.0, 2.0, 2.0, 3.0], [4.0, 4.0, 5.0, 5.0, 6.0]]);
    let mut middle = [0.0; 2];
    matrix.widen_columns(2, 1..3, &mut middle);
    assert_eq!(middle, [4.0, 5.0]);
    assert_eq!(Weight::from(matrix).bytes(), 15 + 6 * 4);
}

#[test]
fn parts_of_a_matrix_keep_values_bias_and_activation() {
    for encoding in [Encoding::Q6_K, Encoding::MXFP4, Encoding::FP8] {
        let weight = Weight::from(Matrix::random(encoding, 130, 256, 1).unwrap());
        assert!(weight.clone().with_bias(vec![0.0; 129]).is_none());
        let weight = weight.with_bias(Vec::from_iter((0..130u8).map(f32::from))).unwrap();
        let Weight::Exact(matrix) = weight.with_activation(Activation::GeluTanh) else { unreachable!() };
        assert!(matrix.row_range(129..131).is_none() && matrix.select_rows([130]).is_none());
        // Both selections span two FP8 scale blocks.
        let (range, chosen) = (matrix.row_range(127..129).unwrap(), matrix.select_rows([129, 3]).unwrap());
        let sliced = Weight::Sliced(slice_matrix(&range, Precision::Q8).unwrap().unwrap());
        assert_eq!((sliced.bias(), sliced.activation()), (Some(&[127.0, 128.0][..]), Activation::GeluTanh));
        for (part, rows) in [(range.widened(), [127, 128]), (range, [127, 128]), (chosen, [129, 3u8])] {
            assert_eq!([row(&part, 0), row(&part, 1)], rows.map(|index| row(&matrix, index.into())));
            let part = Weight::from(part);
            assert_eq!((part.bias(), part.activation()), (Some(&rows.map(f32::from)[..]), Activation::GeluTanh));
        }
    }
}
