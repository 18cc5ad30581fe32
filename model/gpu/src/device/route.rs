//! From router logits to routes, and from routes to the plan of expert work.
//!
//! Routes are laid out as `kernels::routing::Routes` says. They begin with the expert of each pair, so for one row they are the
//! plan already.

use cubecl::prelude::*;

use super::{
    norm::turns,
    numbers::{exp, magnitude},
    product::UNIT_HEAD,
};

/// Threads of a cube.
pub const THREADS: usize = 256;

/// The mean exponent of the values of this cube's row that have one, for the first thread.
#[cube]
fn mean_exponent(rows: &Array<f32>, width: usize) -> i32 {
    let mut sums = SharedMemory::<u32>::new(THREADS);
    let mut counts = SharedMemory::<u32>::new(THREADS);
    let thread = UNIT_POS as usize;
    let mut sum = 0u32;
    let mut count = 0u32;
    for turn in 0..turns(width) {
        let exponent = magnitude(rows[CUBE_POS_X as usize * width + turn * THREADS + thread]) >> 23u32;
        sum += exponent;
        count += min(exponent, 1u32);
    }
    // Sixteen to one, twice.
    #[unroll]
    for level in 0..2usize {
        let left = comptime!(if level == 0 { 16usize } else { 1usize });
        sums[thread] = sum;
        counts[thread] = count;
        sync_cube();
        if thread < left {
            for other in 1..16usize {
                sum += sums[other * left + thread];
                count += counts[other * left + thread];
            }
        }
        sync_cube();
    }
    select(count == 0u32, 0i32, i32::cast_from(sum / max(count, 1u32)) - 127i32)
}

/// For each row (`CUBE_POS_X`): softmax over its `logits`, the best `top_k` experts in ascending order (ties go to the lower
/// index), the sigmoid of its shared `gate`, and the step of its sums, so many bits `finer` than its `residual`.
#[cube(launch_unchecked)]
pub fn route(
    logits: &Array<f32>,
    gate: &Array<f32>,
    residual: &Array<f32>,
    routes: &mut Array<u32>,
    width: u32,
    finer: i32,
    #[comptime] experts: usize,
    #[comptime] top_k: usize,
    #[comptime] normalized: bool,
) {
    let mut values = SharedMemory::<f32>::new(experts);
    let mut powers = SharedMemory::<f32>::new(experts);
    let mut best = SharedMemory::<u32>::new(top_k);
    let (row, thread) = (CUBE_POS_X as usize, UNIT_POS as usize);
    let first = row * comptime!(top_k + 1);
    let pairs = CUBE_COUNT_X as usize * comptime!(top_k + 1);
    for turn in 0..turns(experts) {
        values[turn * THREADS + thread] = logits[row * experts + turn * THREADS + thread];
    }
    let mean = mean_exponent(residual, width as usize);
    if thread == 0usize {
        routes[first + top_k] = comptime!(experts as u32);
        routes[pairs + first + top_k] = u32::reinterpret(1.0f32 / (1.0f32 + exp(-gate[row])));
        routes[2usize * pairs + row] = u32::reinterpret(max(min(mean - finer, 120i32), -120i32));
    }
    for turn in 0..turns(experts) {
        let mut most = values[0usize];
        for other in 0..experts {
            most = max(most, values[other]);
        }
        powers[turn * THREADS + thread] = exp(values[turn * THREADS + thread] - most);
    }
    sync_cube();
    for turn in 0..turns(experts) {
        let mut sum = 0.0f32;
        for other in 0..experts {
            sum += powers[other];
        }
        values[turn * THREADS + thread] = powers[turn * THREADS + thread] / sum;
    }
    sync_cube();
    // Compared as bits, every expert has a rank of its own, even among NaNs.
    for turn in 0..turns(experts) {
        let expert = turn * THREADS + thread;
        let mine = magnitude(values[expert]);
        let mut rank = 0usize;
        for other in 0..experts {
            let theirs = magnitude(values[other]);
            rank += select(theirs > mine || (theirs == mine && other < expert), 1usize, 0usize);
        }
        if rank < top_k {
            best[rank] = expert as u32;
        }
    }
    sync_cube();
    if thread < top_k {
        let expert = best[thread];
        let mut total = 0.0f32;
        let mut place = first;
        for rank in 0..top_k {
            total += values[best[rank] as usize];
            place += select(best[rank] < expert, 1usize, 0usize);
        }
        let mut weight = values[expert as usize];
        if comptime!(normalized) {
            weight /= total;
        }
        routes[place] = expert;
        routes[pairs + place] = u32::reinterpret(weight);
    }
}

/// Sorts `pairs` by expert into [units](super::product) of `unit_rows`, in one cube. The rest of the `units` have no pairs.
#[cube(launch_unchecked)]
pub fn plan(
    routes: &Array<u32>,
    plan: &mut Array<u32>,
    pairs: u32,
    units: u32,
    #[comptime] unit_rows: usize,
    #[comptime] experts: usize,
) {
    let mut taken = SharedMemory::<u32>::new(experts);
    let words = comptime!(UNIT_HEAD + unit_rows);
    let thread = UNIT_POS as usize;
    for turn in 0..turns(experts) {
        let expert = turn * THREADS + thread;
        let mut count = 0usize;
        for pair in 0..pairs as usize {
            count += select(routes[pair] as usize == expert, 1usize, 0usize);
        }
        taken[expert] = ((count + unit_rows - 1usize) / unit_rows) as u32;
    }
    sync_cube();
    for turn in 0..turns(experts) {
        let expert = turn * THREADS + thread;
        let mut first = 0usize;
        for other in 0..expert {
            first += taken[other] as usize;
        }
        let mut count = 0usize;
        for pair in 0..pairs as usize {
            if routes[pair] as usize == expert {
                let (unit, row) = ((first + count / unit_rows) * words, count % unit_rows);
                plan[unit] = expert as u32;
                plan[unit + 1usize] = row as u32 + 1u32;
                plan[unit + UNIT_HEAD + row] = pair as u32;
                count += 1usize;
            }
        }
    }
    let mut used = 0usize;
    for expert in 0..experts {
        used += taken[expert] as usize;
    }
    for turn in 0..turns(units as usize - used) {
        let unit = (used + turn * THREADS + thread) * words;
        plan[unit] = 0u32;
        plan[unit + 1usize] = 0u32;
    }
}
