//! The softmax of a band of scores. Each step can run on any part of the list of scores.

// Loops over lanes index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use coel_weights::isa::Isa;

use crate::{
    cpu::lanes::{LANES, Lanes, Line},
    math, per_isa,
};

per_isa! {
    /// Multiplies each line by `factors`.
    pub(super) fn scale(isa: Isa, lines: &mut [Line], factors: &Line) = scale_body
}

per_isa! {
    /// Raises `highest` to each lane's largest score.
    pub(super) fn raise(isa: Isa, highest: &mut Line, scores: &[Line]) = raise_body
}

per_isa! {
    /// Replaces scores by `exp(score - highest)`.
    pub(super) fn exponentials(isa: Isa, scores: &mut [Line], highest: &Line) = exponentials_body
}

per_isa! {
    /// Adds `lines` to `sums` in order.
    pub(super) fn accumulate(isa: Isa, sums: &mut Line, lines: &[Line]) = accumulate_body
}

#[inline(always)]
unsafe fn scale_body<V: Lanes, const R: usize, const C: usize>(lines: &mut [Line], factors: &Line) {
    for Line(line) in lines {
        // SAFETY: the caller enables the instruction set of `V`, and both arrays have sixteen values.
        unsafe { V::load(line.as_ptr()).times(V::load(factors.0.as_ptr())).store(line.as_mut_ptr()) };
    }
}

#[inline(always)]
unsafe fn raise_body<V: Lanes, const R: usize, const C: usize>(highest: &mut Line, scores: &[Line]) {
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe { highest.raise::<V>(scores) }
}

#[inline(always)]
unsafe fn exponentials_body<V: Lanes, const R: usize, const C: usize>(scores: &mut [Line], highest: &Line) {
    for Line(line) in scores {
        for lane in 0..LANES {
            line[lane] = math::exp(line[lane] - highest.0[lane]);
        }
    }
}

#[inline(always)]
unsafe fn accumulate_body<V: Lanes, const R: usize, const C: usize>(sums: &mut Line, lines: &[Line]) {
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe { sums.accumulate::<V>(lines) }
}
