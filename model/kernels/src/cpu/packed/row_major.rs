//! AVX2 kernels for one input row and Q3_K, Q4_K, Q6_K, Q8_0 or MXFP4.
//!
//! With sixteen registers and no VNNI, the shared loops are bound by instruction count rather than by memory. These
//! kernels multiply the levels as stored and transpose the partial sums instead, which takes fewer instructions. The
//! float arithmetic is the same.

use std::arch::x86_64::*;

use coel_weights::packed::Encoding;

use super::{
    AHEAD_BYTES_MIN, Block, Sums, View,
    formats::{FP4_UNSIGNED, Format, KScales, Q3K, Q6K, field, fp4_scale, half_scales, translate},
    vector::{Rows, Vector, each},
    x86::load,
};
use crate::cpu::{activations::Group, isa::fetch_far, stripe::STREAMS};

type V = __m256i;

/// Defines a single-row [`Kernel`](super::Kernel). `$add` adds one ggml block of each of eight matrix rows to their
/// sums.
macro_rules! kernel {
    ($name:ident, $encoding:ident, $add:expr) => {
        #[target_feature(enable = "avx2,fma,f16c")]
        pub(super) unsafe fn $name(block: Block, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
            // Aligns the stack frame, so that no spilled vector crosses a cache line.
            std::hint::black_box(_mm256_setzero_si256());
            let bytes = Encoding::$encoding.block_bytes();
            let blocks = 32 * x.groups() / Encoding::$encoding.block_cols();
            // In a wide matrix, prefetching half a stripe ahead is enough.
            let is_wide = V::LANES * bytes * blocks >= AHEAD_BYTES_MIN;
            // The rows to prefetch during each half of the stripe.
            let ahead = if is_wide {
                [block.rows.skip(V::LANES), block.ahead]
            } else {
                [block.ahead, block.ahead.skip(V::LANES)]
            };
            for (part, sums) in sums[0].chunks_exact_mut(V::LANES).enumerate() {
                let mut weights = block.rows.skip(part * V::LANES);
                let mut ahead = ahead[part];
                let mut sum = _mm256_setzero_si256();
                let mut input = Input { x, at: rows[0] as usize };
                for _ in 0..blocks {
                    // SAFETY: guaranteed by the caller.
                    sum = unsafe { $add(weights, ahead, &mut input, sum) };
                    weights = weights.at(bytes);
                    ahead = ahead.at(bytes * V::LANES / STREAMS);
                }
                // SAFETY: `sums` has the size of a vector.
                unsafe { sums.as_mut_ptr().cast::<V>().write_unaligned(sum) };
            }
        }
    };
}

kernel!(q3_k, Q3_K, add_halves::<Q3K>);
kernel!(q4_k, Q4_K, add_q4_k);
kernel!(q6_k, Q6_K, add_halves::<Q6K>);
kernel!(q8_0, Q8_0, add_q8_0);
kernel!(mxfp4, MXFP4, add_mxfp4);

/// The remaining groups of the input row.
#[derive(Clone, Copy)]
struct Input<'a> {
    x: View<'a>,
    at: usize,
}

impl<'a> Input<'a> {
    /// The next group's values as a vector, and the group itself.
    #[inline(always)]
    unsafe fn next(&mut self) -> (V, Group<'a>) {
        // SAFETY: the caller enables the instruction set, and the row has another group.
        unsafe {
            let group = self.x.at(self.at);
            self.at += self.x.rows();
            (_mm256_loadu_si256(group.values.0.as_ptr().cast()), group)
        }
    }
}

/// Keeps the compiler from moving the computation of `value` past later loads, which would spill registers.
#[target_feature(enable = "avx2")]
#[inline]
fn pin(mut value: V) -> V {
    // SAFETY: emits no instruction.
    unsafe { std::arch::asm!("/* {} */", inout(ymm_reg) value, options(nostack, preserves_flags)) };
    value
}

#[inline(always)]
fn prefetch(ahead: Rows, line: usize) {
    for stream in 0..STREAMS {
        fetch_far(ahead.at(64 * line).row(stream));
    }
}

/// In each 128-bit half of `a` and `b`, adds the last two words to the first two as 16-bit sums. Interleaves the
/// results.
#[inline(always)]
unsafe fn fold([a, b]: [V; 2]) -> V {
    // SAFETY: the caller enables the instruction set.
    unsafe { _mm256_add_epi16(_mm256_unpacklo_epi32(a, b), _mm256_unpackhi_epi32(a, b)) }
}

/// Adds the two 16-bit sums of each lane.
#[inline(always)]
unsafe fn widen(sums: V) -> V {
    // SAFETY: the caller enables the instruction set.
    unsafe { _mm256_madd_epi16(sums, _mm256_set1_epi16(1)) }
}

#[inline(always)]
unsafe fn add_q4_k(block: Rows, ahead: Rows, input: &mut Input<'_>, mut sum: V) -> V {
    // SAFETY: the caller enables the instruction set, and every read ends within the block.
    unsafe {
        prefetch(ahead, 0);
        let mut scales = KScales::<V>::read(block);
        // Compute all integer sums first, so that they do not wait on the dependency chain of float additions.
        let mut second_pass = *input;
        let sums = each!(pair in 0 1 2 3 => {
            prefetch(ahead, 1 + pair);
            let levels = block.at(16 + 32 * pair);
            let x = [input.next(), input.next()];
            // Each group's values with their two 128-bit halves exchanged, to match the second vector of `both`.
            let swapped = each!(group in 0 1 => _mm256_permute2x128_si256::<1>(x[group].0, x[group].0));
            let folded = each!(first in 0 2 => {
                // The low half of a vector belongs to one of the first four rows, and the high half to one of the
                // others.
                let products = each!(row in 0 1 => {
                    let (a, b): (V, V) = (load(levels, first + row), load(levels, first + row + 4));
                    let both = [_mm256_blend_epi32::<0xf0>(a, b), _mm256_permute2x128_si256::<0x21>(a, b)];
                    each!(group in 0 1 => {
                        let [a, b] = field(both, 4 * group as i32, 15);
                        _mm256_add_epi16(_mm256_maddubs_epi16(a, x[group].0), _mm256_maddubs_epi16(b, swapped[group]))
                    })
                });
                each!(group in 0 1 => pin(fold([products[0][group], products[1][group]])))
            });
            each!(group in 0 1 => {
                // Sixteen products of a level below 16 fit in 16 bits.
                let a = folded[0][group];
                let b = folded[1][group];
                pin(_mm256_add_epi16(_mm256_unpacklo_epi64(a, b), _mm256_unpackhi_epi64(a, b)))
            })
        });
        each!(pair in 0 1 2 3 => {
            for sums in sums[pair] {
                let [scale, offset] = scales.next();
                let x = second_pass.next().1.scale;
                sum = sum.add_product(widen(sums).float(), scale.times(V::splat(x.step.to_bits())));
                sum = pin(sum.add_product(offset, V::splat(x.sum.to_bits())));
            }
            scales.end_pair(pair);
        });
        sum
    }
}

#[inline(always)]
unsafe fn add_q8_0(block: Rows, ahead: Rows, input: &mut Input<'_>, sum: V) -> V {
    // SAFETY: the caller enables the instruction set, and every read ends within the block.
    unsafe {
        let (values, x) = input.next();
        let [a, b] = each!(quad in 0 1 => {
            prefetch(ahead, quad);
            let [a, b] = each!(pair in 0 1 => {
                let [a, b] = each!(row in 0 1 => {
                    // Values are within +-127, so they can take the levels' signs, and two products fit in 16 bits.
                    let levels: V = load(block.at(2), 4 * quad + 2 * pair + row);
                    widen(_mm256_maddubs_epi16(_mm256_abs_epi8(levels), _mm256_sign_epi8(values, levels)))
                });
                _mm256_unpacklo_epi32(a, b).add(_mm256_unpackhi_epi32(a, b))
            });
            pin(_mm256_unpacklo_epi64(a, b).add(_mm256_unpackhi_epi64(a, b)))
        });
        let signed = _mm256_blend_epi32::<0xf0>(a, b).add(_mm256_permute2x128_si256::<0x21>(a, b));
        // The shared arithmetic is defined on the levels plus 128, so add 128 times the sum of the values.
        let dots = signed.add(V::splat((-4 * (x.halves.offsets[0] + x.halves.offsets[1])) as u32));
        add_centered(sum, dots, first_words(block).widen_f16(), 128.0, x)
    }
}

#[inline(always)]
unsafe fn add_mxfp4(block: Rows, ahead: Rows, input: &mut Input<'_>, sum: V) -> V {
    // SAFETY: the caller enables the instruction set, and every read ends within the block.
    unsafe {
        prefetch(ahead, 0);
        let x = input.next().1;
        let values = each!(half in 0 1 => V::repeat(x.values.0.as_ptr().cast::<[u8; 16]>().add(half).read()));
        let [a, b] = each!(first in 0 2 => {
            // Eight products of a level up to 24 fit in 16 bits.
            widen(fold(each!(row in 0 1 => {
                let codes = [_mm256_set_m128i(load(block.at(1), first + row + 4), load(block.at(1), first + row))];
                let [low, high] = each!(half in 0 1 => {
                    _mm256_maddubs_epi16(translate(field(codes, 4 * half as i32, 15), FP4_UNSIGNED)[0], values[half])
                });
                pin(_mm256_add_epi16(low, high))
            })))
        });
        let dots = _mm256_unpacklo_epi64(a, b).add(_mm256_unpackhi_epi64(a, b));
        add_centered(sum, dots, fp4_scale(first_words(block)), 12.0, x)
    }
}

/// The first word of each row. Unlike [`Vector::words`] it avoids the shuffle ports, which are the bottleneck.
#[inline(always)]
unsafe fn first_words(block: Rows) -> V {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let [a, b] = each!(quad in 0 4 => {
            let [a, b] = each!(pair in 0 2 => {
                let [a, b] = each!(row in 0 1 => pin(V::splat(load(block, quad + pair + row))));
                pin(_mm256_blend_epi32::<0xaa>(a, b))
            });
            _mm256_blend_epi32::<0xcc>(a, b)
        });
        _mm256_blend_epi32::<0xf0>(a, b)
    }
}

/// Adds a group of a type whose value is `scale * (level - zero)`.
#[inline(always)]
unsafe fn add_centered(sum: V, dots: V, scale: V, zero: f32, x: Group<'_>) -> V {
    // SAFETY: the caller enables the instruction set.
    unsafe {
        let sum = sum.add_product(dots.float(), scale.times(V::splat(x.scale.step.to_bits())));
        sum.add_product(scale.times(V::splat((-zero).to_bits())), V::splat(x.scale.sum.to_bits()))
    }
}

/// Adds one block of Q3_K or Q6_K, the types with a scale per half group.
#[inline(always)]
unsafe fn add_halves<F: Format>(block: Rows, ahead: Rows, input: &mut Input<'_>, mut sum: V) -> V {
    // SAFETY: the caller enables the instruction set, and every read ends within the block.
    unsafe {
        let (unit, codes) = half_scales::<V, F>(block);
        each!(half in 0 1 => {
            let x = [input.next(), input.next(), input.next(), input.next()];
            let dots = each!(quad in 0 1 => {
                let folded = each!(pair in 0 1 => {
                    let line = 4 * half + 2 * quad + pair;
                    if 64 * line < F::ENCODING.block_bytes() * V::LANES / STREAMS {
                        prefetch(ahead, line);
                    }
                    let products = each!(row in 0 1 => {
                        let row = 4 * quad + 2 * pair + row;
                        let levels = if const { matches!(F::ENCODING, Encoding::Q3_K) } {
                            q3_k_levels(block, row, half)
                        } else {
                            q6_k_levels(block, row, half)
                        };
                        each!(group in 0 1 2 3 => _mm256_maddubs_epi16(levels[group], x[group].0))
                    });
                    // Four products of a level below 64 fit in 16 bits.
                    each!(group in 0 1 2 3 => widen(pin(fold([products[0][group], products[1][group]]))))
                });
                each!(group in 0 1 2 3 => {
                    let a = folded[0][group];
                    let b = folded[1][group];
                    _mm256_unpacklo_epi64(a, b).add(_mm256_unpackhi_epi64(a, b))
                })
            });
            each!(group in 0 1 2 3 => {
                let a = dots[0][group];
                let b = dots[1][group];
                let x = x[group].1;
                let dots = [_mm256_permute2x128_si256::<0x20>(a, b), _mm256_permute2x128_si256::<0x31>(a, b)];
                let [(first_dot, first_scale), (second_dot, second_scale)] = each!(side in 0 1 => {
                    // Sign-extend this half's byte of the scale codes.
                    let code = codes[2 * half + group / 2].shl(24 - 8 * (group % 2 * 2 + side) as u32).shr_signed(24);
                    (dots[side].add(V::splat(x.halves.offsets[side] as u32)).float(), unit.times(code.float()))
                });
                let both = first_dot.times(first_scale).add_product(second_dot, second_scale);
                sum = pin(sum.add_product(both, V::splat(x.scale.step.to_bits())));
            });
        });
        sum
    }
}

/// The levels of four groups of one row, multiplied by eight as [`half_scales`] expects.
#[inline(always)]
unsafe fn q3_k_levels(block: Rows, row: usize, half: usize) -> [V; 4] {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let low: V = load(block.at(32 + 32 * half), row);
        let high: V = load(block, row);
        each!(group in 0 1 2 3 => {
            field([low], 2 * group as i32 - 3, 0x18)[0].or(field([high], (4 * half + group) as i32 - 5, 0x20)[0])
        })
    }
}

/// The levels of four groups of one row.
#[inline(always)]
unsafe fn q6_k_levels(block: Rows, row: usize, half: usize) -> [V; 4] {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let low: [V; 2] = load(block.at(64 * half), row);
        let high: V = load(block.at(128 + 32 * half), row);
        each!(group in 0 1 2 3 => {
            field([low[group % 2]], group as i32 / 2 * 4, 15)[0].or(field([high], 2 * group as i32 - 4, 0x30)[0])
        })
    }
}
