//! Chooses the earlier rows that predict a row best, by orthogonal least squares on their dot products.
//!
//! Only the sender searches, and any choice decodes correctly, so nothing here has to be exact.

use super::ROUND;

/// The maximum number of references per row.
pub(super) const REFERENCES_MAX: usize = 24;
/// The fixed-point representation of a weight of 1.
pub(super) const WEIGHT_ONE: f64 = 256.0;
/// The encoded size of one reference.
const REFERENCE_BITS: f32 = 24.0;
/// Numbers are clamped to this magnitude for the search, so that [`DOT_BLOCK`] products fit an i32.
const CLAMP: i32 = 1023;
const DOT_BLOCK: usize = 1024;
/// The variance of the rounding error per value. A prediction is rounded too, so reducing its error below this saves
/// nothing.
const NOISE: f32 = 1.0 / 12.0;

/// An earlier row and its weight in a prediction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reference {
    /// The distance in rows: 1 is the previous row.
    pub(super) back: u8,
    pub(super) weight: i16,
}

/// The rows of one request so far.
pub(super) struct Search {
    width: usize,
    /// `[n, width]`; zeros for a row that cannot be a reference.
    rows: Vec<i16>,
    /// For each row, its dot products with itself and with the rows before it, the nearest first.
    products: Vec<Vec<f32>>,
}

impl Search {
    pub(super) fn new(width: usize) -> Self {
        Self { width, rows: Vec::new(), products: Vec::new() }
    }

    /// Adds a row of integers, and returns its references. Passing `None` adds a placeholder row, which is neither
    /// predicted nor used to predict other rows.
    #[inline(always)]
    pub(super) fn push(&mut self, row: Option<&[f64]>) -> Vec<Reference> {
        let start = self.rows.len();
        self.rows.resize(start + self.width, 0);
        for (short, number) in self.rows[start..].iter_mut().zip(row.unwrap_or_default()) {
            // Adding `ROUND` leaves the integer in the low bits, in two's complement.
            *short = ((number + ROUND).to_bits() as i32).clamp(-CLAMP, CLAMP) as i16;
        }
        // The new row itself, and those at a distance that fits `Reference::back`.
        let reachable = self.rows.rchunks_exact(self.width).take(usize::from(u8::MAX) + 1);
        let mut products = Vec::with_capacity(reachable.len());
        for other in reachable {
            products.push(dot(&self.rows[start..], other));
        }
        self.products.push(products);
        self.choose()
    }

    /// The dot product of the rows at distances `a` and `b` from the latest row.
    #[inline(always)]
    fn product(&self, a: usize, b: usize) -> f32 {
        self.products[self.products.len() - 1 - a.min(b)][a.abs_diff(b)]
    }

    /// Greedily adds the reference that most reduces the latest row's error, while it saves more bits than it costs.
    #[inline(always)]
    fn choose(&self) -> Vec<Reference> {
        // `products` holds each row's dot product with the latest row, and `left` its squared length. Both are indexed
        // by distance from the latest row, and are updated as the chosen rows are projected out.
        let mut products = self.products.last().cloned().unwrap_or_default();
        let lengths: Vec<f32> = (0..products.len()).map(|back| self.product(back, back)).collect();
        let mut left = lengths.clone();
        // One orthonormal direction per chosen row, stored as the coordinates of all rows along it.
        let mut basis: Vec<(usize, Vec<f32>)> = Vec::new();
        let noise = NOISE * self.width as f32;
        while basis.len() < REFERENCES_MAX {
            // Find the largest gain by comparing bits, which is valid for non-negative floats. Skip rows that are
            // nearly linear combinations of the chosen ones, since they would get huge weights.
            // The low byte of each gain is replaced by the row's distance, so that one maximum gives both.
            let mut best_packed = 0;
            for (back, ((product, left), length)) in (1..256u32).zip(products.iter().zip(&left).zip(&lengths).skip(1)) {
                let gain = if *left > 1e-3 * length { product * product / left } else { 0.0 };
                best_packed = best_packed.max(gain.to_bits() & !0xff | back);
            }
            let gain = f32::from_bits(best_packed & !0xff);
            let best = (best_packed & 0xff) as usize;
            // Distance 0 is the latest row itself, so what is left of it is the prediction's squared error.
            let error = left[0].max(gain) + noise;
            // Each value takes half a bit less for every halving of the squared error.
            let saved_bits = self.width as f32 / 2.0 * (error / (error - gain)).log2();
            if saved_bits <= REFERENCE_BITS {
                break;
            }
            // Orthonormalize the best row against the basis, then project it out of all rows.
            let mut column: Vec<f32> = (0..left.len()).map(|back| self.product(back, best)).collect();
            for (_, earlier) in &basis {
                column.iter_mut().zip(earlier).for_each(|(value, other)| *value -= other * earlier[best]);
            }
            let scale = left[best].sqrt().recip();
            column.iter_mut().for_each(|value| *value *= scale);
            for ((product, left), value) in products.iter_mut().zip(&mut left).zip(&column) {
                *product -= value * column[0];
                *left -= value * value;
            }
            basis.push((best, column));
        }
        // Solve for the weights by back substitution. Each weight is rounded as soon as it is computed, so that the
        // remaining weights compensate for its rounding error.
        let mut references: Vec<Reference> = Vec::with_capacity(basis.len());
        for (back, column) in basis.iter().rev() {
            let later = references.iter().map(|later| f32::from(later.weight) * column[usize::from(later.back)]);
            let weight = (column[0] * WEIGHT_ONE as f32 - later.sum::<f32>()) / column[*back];
            references.push(Reference { back: *back as u8, weight: weight.round() as i16 });
        }
        references.retain(|reference| reference.weight != 0);
        references
    }
}

#[inline(always)]
fn dot(a: &[i16], b: &[i16]) -> f32 {
    let mut total = 0.0;
    for (a, b) in a.chunks(DOT_BLOCK).zip(b.chunks(DOT_BLOCK)) {
        total += dot_block(a, b) as f32;
    }
    total
}

#[inline(always)]
fn dot_block(a: &[i16], b: &[i16]) -> i32 {
    #[cfg(target_arch = "x86_64")]
    if a.len().is_multiple_of(64) && is_x86_feature_detected!("avx2") {
        // SAFETY: this machine has AVX2.
        return unsafe { dot_avx2(a.as_chunks().0, b.as_chunks().0) };
    }
    a.iter().zip(b).map(|(a, b)| i32::from(*a) * i32::from(*b)).sum()
}

/// Uses intrinsics, because the auto-vectorized loop fills only half of each register.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
#[inline]
fn dot_avx2(a: &[[i16; 64]], b: &[[i16; 64]]) -> i32 {
    use std::{arch::x86_64::*, mem::transmute};
    let mut sums = [_mm256_setzero_si256(); 4];
    for (a, b) in a.iter().zip(b) {
        // SAFETY: integers of the same size, for which every bit pattern is valid.
        let [a, b] = unsafe { transmute::<[[i16; 64]; 2], [[__m256i; 4]; 2]>([*a, *b]) };
        for index in 0..4 {
            sums[index] = _mm256_add_epi32(sums[index], _mm256_madd_epi16(a[index], b[index]));
        }
    }
    // SAFETY: as above.
    unsafe { transmute::<[__m256i; 4], [i32; 32]>(sums) }.iter().sum()
}
