//! Large batches, which take other loops than single rows and must give the same bits.

use coel_kernels::{
    DynKernels, Gated,
    angles::Rotary,
    cpu::CpuKernels,
    kv::{CacheShape, KvPrecision, Span},
};
use coel_weights::{
    matrix::Matrix,
    packed::Encoding,
    slices::{Precision, Weight},
};

use crate::{
    definitions::all_kernels,
    support::{bits, experts, identity_angles, linear, rng, rows, weight},
};

/// More rows than one pass over a matrix takes.
const ROWS: usize = 151;

fn packed(rows: usize, cols: usize) -> Weight {
    Matrix::random(Encoding::Q8_0, rows, cols, 1).unwrap().into()
}

#[test]
fn matmuls_in_several_passes_and_panels_match_single_rows() {
    let rng = &mut rng(1);
    // Two pairs of blocks, and one whose second block is partial.
    let paired = Matrix::random(Encoding::Q4_0, 83, 288, 1).unwrap().into();
    for weight in [weight(Precision::Exact, 19, 1101, rng), weight(Precision::Q8, 19, 64, rng), packed(19, 544), paired]
    {
        let (x, mut alone) = (rows(ROWS, weight.cols(), rng), CpuKernels::default());
        let expected = Vec::from_iter(x.chunks(weight.cols()).flat_map(|x| bits(&linear(&mut alone, x, &weight))));
        for mut kernels in all_kernels() {
            assert!(bits(&linear(&mut kernels, &x, &weight)) == expected, "{}", kernels.class());
        }
    }
}

#[test]
fn experts_in_several_passes_match_single_rows() {
    let all = [Gated { gate: packed(32, 64), up: packed(32, 64), down: packed(64, 32) }];
    let (x, chosen) = (rows(ROWS, 64, &mut rng(2)), Vec::from_iter((1..ROWS as u32).rev()));
    let singles = Vec::from_iter(chosen.iter().map(|row| (0, vec![*row])));
    let expected = bits(&experts(&mut CpuKernels::default(), &x, &all, &singles).concat());
    for mut kernels in all_kernels() {
        assert!(bits(&experts(&mut kernels, &x, &all, &[(0, vec![]), (0, chosen.clone())]).concat()) == expected);
    }
}

/// Position 100 holds NaN, which must reach only the rows that see it.
#[test]
fn attention_in_bands_matches_single_rows() {
    let pages = Vec::from_iter((0..5).rev());
    for (heads, head_dim, window) in [(1, 80, Some(21)), (3, 24, None), (8, 16, Some(60))] {
        let (rng, widths, precision) = (&mut rng(3), [heads * head_dim, head_dim, head_dim], KvPrecision::F16);
        let shape = CacheShape { layers: 1, pages: 5, page_tokens: 32, heads, kv_heads: 1, head_dim, precision };
        let mut qkv = widths.map(|width| rows(ROWS, width, rng));
        (qkv[1][100 * head_dim], qkv[2][100 * head_dim]) = (f32::NAN, f32::NAN);
        let run = |kernels: &mut dyn DynKernels, rows: usize| {
            let (mut cache, angles) = (kernels.cache(shape), identity_angles(rows, head_dim));
            let outputs = (0..ROWS).step_by(rows).flat_map(|past| {
                let spans = [Span { rows, past, pages: &pages }];
                let own =
                    |at: usize| kernels.upload(qkv[at][past * widths[at]..][..rows * widths[at]].to_vec(), widths[at]);
                let qkv = std::array::from_fn(own);
                let q = kernels.append(&mut cache, 0, &spans, qkv, Rotary::from(&angles));
                let out = kernels.attention(q, &cache, 0, window, &spans);
                kernels.download(out)
            });
            Vec::from_iter(outputs.map(|value| (!value.is_nan()).then_some(value.to_bits())))
        };
        let expected = run(&mut CpuKernels::default(), 1);
        assert_eq!(expected.iter().position(Option::is_none), Some(100 * widths[0]));
        for mut kernels in all_kernels() {
            assert!(run(&mut kernels, ROWS) == expected, "{}, {heads} heads", kernels.class());
        }
    }
}
