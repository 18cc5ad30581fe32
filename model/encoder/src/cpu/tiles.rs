//! The inner loop of all float matmuls: projections, attention scores and weighted values.
//!
//! It computes `out[i] = sum over k of factor(i, k) * x[k]` for a group of strips, as one chain of fused multiply-adds
//! in the order of `k`. The factors are broadcast scalars.

use coel_kernels::{
    cpu::lanes::{LANES, Lanes},
    per_isa,
};

use super::simd::{Line, Simd};

pub(super) const AHEAD_BYTES: usize = 256;

/// One matmul. `x` and `out` have a slice for each strip.
pub(super) struct Product<'a, 'out> {
    pub(super) factors: &'a [&'a [Line]],
    pub(super) layout: Layout,
    pub(super) x: &'a [&'a [Line]],
    pub(super) out: &'a mut [&'out mut [Line]],
    /// Whether the sums are added to `out` instead of replacing it.
    pub(super) accumulate: bool,
    /// Memory to prefetch during the arithmetic: [`AHEAD_BYTES`] at each address, which need not be readable.
    pub(super) ahead: &'a [*const u8],
}

/// The location of `factor(i, k)`.
#[derive(Clone, Copy)]
pub(super) enum Layout {
    /// Lane `i % 16` of `factors[i / 16][k]`, for keys.
    OutputsInLanes,
    /// Lane `j % 16` of `factors[j / 16][i]` with `j = skip + k`, for values and weights.
    TermsInLanes { skip: usize },
}

per_isa! {
    /// Computes `product`. `per_isa` supplies the vector type `V`, and a register tile of `R` outputs by `C` strips.
    pub(super) fn multiply(simd: Simd, product: &mut Product<'_, '_>) {
        let depth = product.x[0].len();
        let outputs = product.out[0].len();
        let (lanes, lines) = match product.layout {
            Layout::OutputsInLanes => (outputs, depth),
            Layout::TermsInLanes { skip } => (skip + depth, outputs),
        };
        assert!(product.factors[..lanes.div_ceil(LANES)].iter().all(|factors| factors.len() >= lines));
        for strip in (0..product.out.len()).step_by(C) {
            // SAFETY: `per_isa` chose a `V` that this CPU supports, and the assertion covers the factors.
            unsafe {
                match C.min(product.out.len() - strip) {
                    1 => tiles::<V, R, 1>(product, strip),
                    2 => tiles::<V, R, 2>(product, strip),
                    _ => tiles::<V, R, C>(product, strip),
                }
            }
        }
    }
}

/// Computes all outputs of `C` strips.
///
/// # Safety
/// The CPU supports `V`, and every `factor(i, k)` is in bounds.
#[inline(always)]
unsafe fn tiles<V: Lanes, const R: usize, const C: usize>(product: &mut Product<'_, '_>, strip: usize) {
    let depth = product.x[0].len();
    let outputs = product.out[0].len();
    let mut x = [std::ptr::null(); C];
    let mut out = [std::ptr::null_mut(); C];
    for c in 0..C {
        x[c] = product.x[strip + c][..depth].as_ptr();
        out[c] = product.out[strip + c][..outputs].as_mut_ptr();
    }
    let mut first = 0;
    while first < outputs {
        // The most outputs that the next tile may take. Outputs in lanes cannot cross a line of factors.
        let left = match product.layout {
            Layout::OutputsInLanes => (outputs - first).min(LANES - first % LANES),
            Layout::TermsInLanes { .. } => outputs - first,
        };
        // SAFETY: the slices above have all terms and outputs, and no tile is larger than `left`.
        first += unsafe {
            match left {
                // Two tiles of four are faster than one of six and two single outputs.
                _ if left >= R && left != R + 2 => tile::<V, R, C>(product, depth, x, out, first),
                4.. => tile::<V, 4, C>(product, depth, x, out, first),
                _ => tile::<V, 1, C>(product, depth, x, out, first),
            }
        };
    }
}

/// Computes outputs `first..first + R` in registers, and returns `R`.
///
/// # Safety
/// As [`tiles`]. `x` has `depth` lines and `out` has these outputs, which share a line of factors if they are in lanes.
#[inline(always)]
unsafe fn tile<V: Lanes, const R: usize, const C: usize>(
    product: &mut Product<'_, '_>,
    depth: usize,
    x: [*const Line; C],
    out: [*mut Line; C],
    first: usize,
) -> usize {
    // SAFETY: by the function's contract.
    unsafe {
        let mut sums = [[V::zero(); C]; R];
        let accumulate = product.accumulate;
        match product.layout {
            Layout::OutputsInLanes => {
                let factors = product.factors[first / LANES].as_ptr().cast::<f32>().add(first % LANES);
                for k in 0..depth {
                    add_term(&mut sums, factors.add(k * LANES), 1, x, k);
                }
            }
            Layout::TermsInLanes { skip } => {
                let mut k = 0;
                while k < depth {
                    let part = (skip + k) / LANES;
                    let lane = (skip + k) % LANES;
                    let factors = product.factors[part].as_ptr().add(first).cast::<f32>();
                    let count = (LANES - lane).min(depth - k);
                    if count == LANES {
                        prefetch(&mut product.ahead);
                        for term in 0..LANES {
                            add_term(&mut sums, factors.add(term), LANES, x, k + term);
                        }
                    } else {
                        for term in 0..count {
                            add_term(&mut sums, factors.add(lane + term), LANES, x, k + term);
                        }
                    }
                    k += count;
                }
            }
        }
        for c in 0..C {
            for r in 0..R {
                let sum = sums[r][c];
                let to = out[c].add(first + r).cast::<f32>();
                let result = if accumulate { sum.add_product(V::load(to), V::splat(1.0)) } else { sum };
                result.store(to);
            }
        }
    }
    R
}

/// Takes the first address of `ahead`, and prefetches its bytes into the L2 cache.
#[inline(always)]
fn prefetch(ahead: &mut &[*const u8]) {
    let [_address, rest @ ..] = *ahead else { return };
    *ahead = rest;
    #[cfg(target_arch = "x86_64")]
    for line in 0..AHEAD_BYTES / size_of::<Line>() {
        use std::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
        // SAFETY: a hint that reads nothing, which every x86-64 has.
        unsafe { _mm_prefetch::<_MM_HINT_T1>(_address.cast::<Line>().wrapping_add(line).cast()) };
    }
}

/// # Safety
/// The CPU supports `V`. Line `k` of each strip is readable, and so are `R` factors that are `stride` apart.
#[inline(always)]
unsafe fn add_term<V: Lanes, const R: usize, const C: usize>(
    sums: &mut [[V; C]; R],
    factors: *const f32,
    stride: usize,
    x: [*const Line; C],
    k: usize,
) {
    // SAFETY: by the function's contract.
    unsafe {
        for r in 0..R {
            let factor = V::splat(*factors.add(r * stride));
            for c in 0..C {
                sums[r][c] = sums[r][c].add_product(V::load(x[c].add(k).cast()), factor);
            }
        }
    }
}
