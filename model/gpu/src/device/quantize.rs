//! Int8 quantization of rows, as in `coel_kernels::cpu::activations`, and the gated activation of experts.
//!
//! A kernel whose output feeds a matmul writes it twice into one buffer: the floats, and from word `int8_at` on their
//! *int8 form*, `[groups, GROUP_WORDS]`. Quantization therefore needs no separate launch. If `int8_at` is zero, there
//! is no int8 form.

use cubecl::prelude::*;

use super::{
    numbers::{INFINITE, NAN, magnitude, sigmoid, silu},
    product::bounded_shared,
};

/// Values of a group.
pub const GROUP: usize = 32;
/// Words of a group: its 32 bytes, its step, the total of its bytes as an f32, and padding to a multiple of 16 bytes.
pub const GROUP_WORDS: usize = 12;
pub const STEP: usize = 8;
pub const TOTAL: usize = 9;
/// Threads of a cube that calls [`emit`].
pub const THREADS: usize = 256;
/// The threads that quantize a group together, and the most values that a cube quantizes at once.
const GROUP_THREADS: usize = 4;
pub const PUT_MAX: usize = THREADS / GROUP_THREADS * GROUP;
/// The bits of `TINY` in `coel_kernels::cpu::activations`. A group with a smaller maximum is flushed to zero.
const TINY: u32 = 0x0554_AD2E;

/// The shared memory index of value `index`, padded so that groups start in different banks.
#[cube]
pub fn spread(index: usize) -> usize {
    index + index / GROUP
}

/// Quantizes up to [`PUT_MAX`] values in shared memory, laid out by [`spread`], into the int8 form of `out` from value
/// `first` on. It has a barrier before it reads them, and one after.
#[cube]
pub fn put(held: &SharedMemory<f32>, first: usize, count: usize, out: &mut Array<u32>, int8_at: u32) {
    let mut totals = SharedMemory::<i32>::new(THREADS);
    let thread = UNIT_POS as usize;
    let group = thread / GROUP_THREADS;
    let part = thread % GROUP_THREADS;
    let has_group = int8_at != 0u32 && group < count / GROUP;
    let to = int8_at as usize + (first / GROUP + group) * GROUP_WORDS;
    sync_cube();
    if has_group {
        let from = bounded_shared(spread(group * GROUP));
        let mut most = 0u32;
        #[unroll]
        for index in 0..GROUP {
            most = max(most, magnitude(held[from + index]));
        }
        let finite = most < INFINITE;
        let usual = finite && most >= TINY;
        let scale = 127.0f32 / select(usual, f32::reinterpret(most), 1.0f32);
        let mut total = 0i32;
        #[unroll]
        for index in 0..GROUP / 4 / GROUP_THREADS {
            let word = part * (GROUP / 4 / GROUP_THREADS) + index;
            let mut bytes = 0u32;
            #[unroll]
            for byte in 0..4usize {
                let value = select(usual, held[from + 4usize * word + byte], 0.0f32);
                let whole = max(min(i32::cast_from(f32::round(value * scale)), 127i32), -127i32);
                total += whole;
                bytes |= (u32::reinterpret(whole) & 0xFFu32) << comptime!(8 * byte as u32);
            }
            out[to + word] = bytes;
        }
        totals[thread] = total;
        if part == 0usize {
            let step = select(most < TINY, 0.0f32, f32::reinterpret(most) / 127.0f32);
            out[to + STEP] = select(finite, u32::reinterpret(step), NAN);
        }
    }
    sync_cube();
    if has_group && part == 0usize {
        let mut total = 0i32;
        #[unroll]
        for other in 0..GROUP_THREADS {
            total += totals[thread + other];
        }
        out[to + TOTAL] = u32::reinterpret(f32::cast_from(total));
    }
}

/// Writes each thread's `value` as f32 and int8 at index `at` of `out`, if that is before `end`. Threads must have
/// consecutive indices.
#[cube]
pub fn emit(value: f32, at: usize, end: usize, out: &mut Array<u32>, int8_at: u32) {
    let mut held = SharedMemory::<f32>::new(THREADS + THREADS / GROUP);
    held[spread(UNIT_POS as usize)] = value;
    if at < end {
        out[at] = u32::reinterpret(value);
    }
    let first = min(at - UNIT_POS as usize, end);
    put(&held, first, min(end - first, THREADS), out, int8_at);
}

/// Writes the first `values` elements of `x` as f32 and int8.
#[cube(launch_unchecked)]
pub fn quantize(x: &Array<f32>, out: &mut Array<u32>, values: u32) {
    let at = CUBE_POS * THREADS + UNIT_POS as usize;
    let end = values as usize;
    emit(x[min(at, end - 1usize)], at, end, out, values);
}

/// The variants of `coel_weights::matrix::Activation`.
pub const SILU: u32 = 0;
pub const GELU_TANH: u32 = 1;
pub const CLAMPED_SWIGLU: u32 = 2;
pub const CLAMPED_SILU: u32 = 3;
/// Ignores the gate outputs, which are undefined.
pub const RELU2: u32 = 4;

/// The hidden value for the outputs `gate` and `up`. Only [`CLAMPED_SWIGLU`] reads `alpha`, and only the clamped kinds
/// read `limit`.
#[cube]
pub fn activated(gate: f32, up: f32, alpha: f32, limit: f32, #[comptime] kind: u32) -> f32 {
    if comptime!(kind == SILU) {
        silu(gate) * up
    } else if comptime!(kind == GELU_TANH) {
        // (1 + tanh(y)) / 2 is the sigmoid of 2 y.
        gate * sigmoid(1.595_769f32 * (gate + 0.044_715f32 * (gate * gate * gate))) * up
    } else if comptime!(kind == RELU2) {
        select(up < 0.0f32, 0.0f32, up * up)
    } else {
        // Unlike `min` and `clamp`, these keep a NaN.
        let gate = select(gate > limit, limit, gate);
        let up = select(up > limit, limit, select(up < -limit, -limit, up));
        if comptime!(kind == CLAMPED_SILU) { silu(gate) * up } else { gate * sigmoid(alpha * gate) * (up + 1.0f32) }
    }
}

/// Writes the hidden values `first..end` as f32 and int8. `first` must start a group. `gates_ups` has `values` gate
/// outputs, followed by as many up outputs.
#[cube(launch_unchecked)]
pub fn activate(
    gates_ups: &Array<f32>,
    out: &mut Array<u32>,
    values: u32,
    first: u32,
    end: u32,
    alpha: f32,
    limit: f32,
    #[comptime] kind: u32,
) {
    let at = first as usize + CUBE_POS * THREADS + UNIT_POS as usize;
    let end = end as usize;
    let from = min(at, end - 1usize);
    let gate = gates_ups[from];
    let up = gates_ups[values as usize + from];
    emit(activated(gate, up, alpha, limit, kind), at, end, out, values);
}
