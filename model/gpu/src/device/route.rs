//! Selects experts from router logits, and sorts the routes into a work plan.
//!
//! Routes have the layout of `coel_kernels::routing::Routes`. They start with the expert of each pair, so a single
//! row's routes serve as its plan without sorting.

use cubecl::prelude::*;

use super::{
    hints::unroll_next,
    norm::{mean_square, turns},
    numbers::{exp, magnitude, sigmoid, softplus},
    product::{UNIT_HEAD, bounded_shared},
};

/// Threads of a cube of [`route`], and of [`plan`].
pub const THREADS: usize = 256;
pub const PLAN_THREADS: usize = 128;
/// The experts that compete for the first round of a selection.
const HEAT: usize = 32;

/// Scoring functions, which turn logits into scores.
pub const SOFTMAX: u32 = 0;
pub const SIGMOID: u32 = 1;
pub const SQRT_SOFTPLUS: u32 = 2;

/// The mean exponent of the normal values in this cube's row. The result is valid only in thread 0.
#[cube]
fn mean_exponent(rows: &Array<f32>, width: usize) -> i32 {
    let mut sums = SharedMemory::<u32>::new(THREADS);
    let mut counts = SharedMemory::<u32>::new(THREADS);
    let thread = UNIT_POS as usize;
    let mut sum = 0u32;
    let mut count = 0u32;
    // Eight loads are in flight at a time.
    for round in 0..(width + (8 * THREADS - 1)) / (8 * THREADS) {
        #[unroll]
        for turn in 0..8usize {
            let column = round * (8 * THREADS) + thread + comptime!(turn * THREADS);
            let value = rows[CUBE_POS_X as usize * width + min(column, width - 1usize)];
            let exponent = select(column < width, magnitude(value) >> 23u32, 0u32);
            sum += exponent;
            count += min(exponent, 1u32);
        }
    }
    // Two levels of 16-to-1 reduction.
    #[unroll]
    for level in 0..2usize {
        let remaining_sums = comptime!(if level == 0 { 16usize } else { 1usize });
        sums[thread] = sum;
        counts[thread] = count;
        sync_cube();
        if thread < remaining_sums {
            for other in 1..16usize {
                sum += sums[other * remaining_sums + thread];
                count += counts[other * remaining_sums + thread];
            }
        }
        sync_cube();
    }
    select(count == 0u32, 0i32, i32::cast_from(sum / max(count, 1u32)) - 127i32)
}

/// A nonzero integer sort key that is ordered like `x`. The order is total, so experts get distinct ranks even if
/// scores are NaN.
#[cube]
pub fn key(x: f32) -> u32 {
    let bits = u32::reinterpret(x);
    max(bits ^ select(bits < 0x8000_0000u32, 0x8000_0000u32, 0xFFFF_FFFFu32), 1u32)
}

/// The rank of `index` among `count` of `keys` from `first` on, highest first. Ties go to the lower index.
#[cube]
fn rank(keys: &SharedMemory<u32>, index: usize, first: usize, count: usize) -> usize {
    let mine = keys[index];
    let mut rank = 0usize;
    let steps = bounded_shared(count);
    let from = bounded_shared(first);
    unroll_next();
    for step in 0..steps {
        let other = from + step;
        let theirs = keys[other];
        rank += select(theirs > mine || (theirs == mine && other < index), 1usize, 0usize);
    }
    rank
}

/// Writes the indices of the `top_k` highest `keys` to `best`, by rank. The best of each [`HEAT`] reach a final round, in
/// an order that preserves how ties are broken. It has a barrier between the rounds.
#[cube]
fn select_best(
    keys: &SharedMemory<u32>,
    best: &mut SharedMemory<u32>,
    #[comptime] experts: usize,
    #[comptime] top_k: usize,
) {
    let kept = comptime!(top_k.min(HEAT));
    let finalists = comptime!(experts / HEAT * kept + kept.min(experts % HEAT));
    let mut final_keys = SharedMemory::<u32>::new(finalists);
    let mut final_experts = SharedMemory::<u32>::new(finalists);
    for turn in 0..turns(experts) {
        let expert = turn * THREADS + UNIT_POS as usize;
        let first = expert / HEAT * HEAT;
        let rank = rank(keys, expert, first, min(experts - first, HEAT));
        if rank < kept {
            final_keys[expert / HEAT * kept + rank] = keys[expert];
            final_experts[expert / HEAT * kept + rank] = expert as u32;
        }
    }
    sync_cube();
    for turn in 0..turns(finalists) {
        let finalist = turn * THREADS + UNIT_POS as usize;
        let rank = rank(&final_keys, finalist, 0usize, finalists);
        if rank < top_k {
            best[rank] = final_experts[finalist];
        }
    }
}

/// Replaces the logits in `scores` by their softmax. `powers` is overwritten. It has a barrier before it reads.
#[cube]
fn softmax(scores: &mut SharedMemory<f32>, powers: &mut SharedMemory<f32>, #[comptime] experts: usize) {
    let columns = comptime!(experts.min(16));
    // The highest logit of each column, and then the sum of the powers.
    let mut reduced = SharedMemory::<f32>::new(comptime!(columns + 1));
    let thread = UNIT_POS as usize;
    sync_cube();
    if thread < columns {
        let mut highest = scores[thread];
        unroll_next();
        for row in 0..comptime!(experts.div_ceil(columns)) {
            highest = max(highest, scores[min(row * columns + thread, comptime!(experts - 1))]);
        }
        reduced[thread] = highest;
    }
    sync_cube();
    let mut highest = reduced[0usize];
    for column in 1..columns {
        highest = max(highest, reduced[column]);
    }
    for turn in 0..turns(experts) {
        powers[turn * THREADS + thread] = exp(scores[turn * THREADS + thread] - highest);
    }
    sync_cube();
    if thread == 0usize {
        let mut sum = 0.0f32;
        unroll_next();
        for expert in 0..experts {
            sum += powers[expert];
        }
        reduced[columns] = sum;
    }
    sync_cube();
    for turn in 0..turns(experts) {
        scores[turn * THREADS + thread] = powers[turn * THREADS + thread] / reduced[columns];
    }
}

/// Keeps the `kept` best groups, ranked by the sum of their two highest `choices`, and clears the `keys` of all other
/// experts.
#[cube]
fn keep_groups(
    choices: &SharedMemory<f32>,
    keys: &mut SharedMemory<u32>,
    kept: u32,
    #[comptime] experts: usize,
    #[comptime] groups: usize,
) {
    let size = comptime!(experts / groups);
    let mut sums = SharedMemory::<u32>::new(groups);
    let group = UNIT_POS as usize;
    if group < groups {
        let mut best = f32::new(-3.0e38f32);
        let mut second = f32::new(-3.0e38f32);
        for index in 0..size {
            let choice = choices[group * size + index];
            second = max(second, min(best, choice));
            best = max(best, choice);
        }
        sums[group] = key(best + second);
    }
    sync_cube();
    for turn in 0..turns(experts) {
        let expert = turn * THREADS + UNIT_POS as usize;
        if rank(&sums, expert / size, 0usize, groups) >= kept as usize {
            keys[expert] = 0u32;
        }
    }
    sync_cube();
}

/// Routes each row (`CUBE_POS_X`). Writes the best `top_k` experts in ascending order with their weights, the shared
/// expert's weight, and the exponent of the fixed-point step, which is `finer` bits below the magnitude of the
/// `residual`.
///
/// If `given`, `selection` has each row's distinct experts. Otherwise they are chosen by score, plus `selection` if
/// `biased`. The shared expert's weight is the sigmoid of its `gate`, or one if `ungated`. There are at most
/// [`THREADS`] `groups`. If `scaled`, weights are multiplied by `expert_scales`. If `squared`, the step follows the
/// mean square of the `residual`.
#[cube(launch_unchecked)]
pub fn route(
    logits: &Array<f32>,
    gate: &Array<f32>,
    selection: &Array<u32>,
    expert_scales: &Array<f32>,
    residual: &Array<f32>,
    routes: &mut Array<u32>,
    width: u32,
    finer: i32,
    step_min: i32,
    kept_groups: u32,
    scale: f32,
    ungated: u32,
    #[comptime] experts: usize,
    #[comptime] top_k: usize,
    #[comptime] normalized: bool,
    #[comptime] scoring: u32,
    #[comptime] given: bool,
    #[comptime] biased: bool,
    #[comptime] scaled: bool,
    #[comptime] squared: bool,
    #[comptime] groups: usize,
) {
    // First the logits, later their scores.
    let mut scores = SharedMemory::<f32>::new(experts);
    // First the softmax exponentials, later the selection scores.
    let mut powers = SharedMemory::<f32>::new(experts);
    let mut keys = SharedMemory::<u32>::new(experts);
    let mut best = SharedMemory::<u32>::new(top_k);
    let row = CUBE_POS_X as usize;
    let thread = UNIT_POS as usize;
    let first_pair = row * comptime!(top_k + 1);
    let pairs = CUBE_COUNT_X as usize * comptime!(top_k + 1);
    let shared_gate = gate[row];
    for turn in 0..turns(experts) {
        scores[turn * THREADS + thread] = logits[row * experts + turn * THREADS + thread];
    }
    let mut residual_exponent = 0i32;
    if comptime!(squared) {
        residual_exponent +=
            i32::cast_from(magnitude(mean_square(residual, row * width as usize, width as usize)) >> 23u32) - 127i32;
    } else {
        residual_exponent += mean_exponent(residual, width as usize);
    }
    // Thread 0 writes the shared expert's id and weight, and the exponent of the row's step.
    if thread == 0usize {
        routes[first_pair + top_k] = comptime!(experts as u32);
        routes[pairs + first_pair + top_k] = u32::reinterpret(select(ungated == 0u32, sigmoid(shared_gate), 1.0f32));
        routes[2usize * pairs + row] = u32::reinterpret(max(min(residual_exponent - finer, 120i32), step_min));
    }
    if comptime!(scoring != SOFTMAX) {
        for turn in 0..turns(experts) {
            let logit = scores[turn * THREADS + thread];
            scores[turn * THREADS + thread] =
                if comptime!(scoring == SIGMOID) { sigmoid(logit) } else { f32::sqrt(softplus(logit)) };
        }
    } else {
        softmax(&mut scores, &mut powers, experts);
    }
    for turn in 0..turns(experts) {
        let expert = turn * THREADS + thread;
        let mut choice = scores[expert];
        if comptime!(biased) {
            choice += f32::reinterpret(selection[expert]);
        }
        powers[expert] = choice;
        keys[expert] = key(choice);
    }
    sync_cube();
    if comptime!(groups > 1) {
        keep_groups(&powers, &mut keys, kept_groups, experts, groups);
    }
    if comptime!(given) {
        if thread < top_k {
            best[thread] = selection[row * top_k + thread];
        }
    } else {
        select_best(&keys, &mut best, experts, top_k);
    }
    sync_cube();
    if thread < top_k {
        let expert = best[thread];
        let mut total = 0.0f32;
        // Experts are written in ascending order, so this one follows all chosen experts with a lower index.
        let mut place = first_pair;
        for rank in 0..top_k {
            total += scores[best[rank] as usize];
            place += select(best[rank] < expert, 1usize, 0usize);
        }
        let mut weight = scores[expert as usize];
        if comptime!(scoring != SOFTMAX) {
            total += 1e-20f32;
        }
        if comptime!(normalized) {
            weight /= total;
        }
        weight *= scale;
        if comptime!(scaled) {
            weight *= expert_scales[expert as usize];
        }
        routes[place] = expert;
        routes[pairs + place] = u32::reinterpret(weight);
    }
}

/// Sorts `pairs` into [units](super::product) of `unit_rows`, with one cube per expert. The remaining `units` are left
/// empty.
///
/// Cubes do not synchronize. Each finds its first unit from an upper bound on the earlier experts' units: one per
/// chosen expert, plus one per `unit_rows` of their pairs.
#[cube(launch_unchecked)]
pub fn plan(
    routes: &Array<u32>,
    plan: &mut Array<u32>,
    pairs: u32,
    units: u32,
    #[comptime] unit_rows: usize,
    #[comptime] experts: usize,
) {
    // For each earlier expert that has a pair, an allowance of one unit. Zero for all others.
    let mut padding = SharedMemory::<u32>::new(experts);
    // Per thread: this expert's pair count, and the space that earlier experts take, in pairs.
    let mut counts = SharedMemory::<u32>::new(PLAN_THREADS);
    let mut earlier_sizes = SharedMemory::<u32>::new(PLAN_THREADS);
    let unit_words = comptime!(UNIT_HEAD + unit_rows);
    let expert = CUBE_POS_X;
    let thread = UNIT_POS as usize;
    for turn in 0..turns(experts) {
        padding[turn * PLAN_THREADS + thread] = 0u32;
    }
    sync_cube();
    let mut own_pairs = 0u32;
    let mut earlier = 0u32;
    let pair_turns = turns(pairs as usize);
    unroll_next();
    for turn in 0..pair_turns {
        let pair_expert = routes[turn * PLAN_THREADS + thread];
        own_pairs += select(pair_expert == expert, 1u32, 0u32);
        if pair_expert < expert {
            earlier += 1u32;
            // A benign race: all writers store the same value.
            padding[pair_expert as usize] = comptime!(unit_rows as u32);
        }
    }
    sync_cube();
    for turn in 0..turns(experts) {
        earlier += padding[turn * PLAN_THREADS + thread];
    }
    counts[thread] = own_pairs;
    earlier_sizes[thread] = earlier;
    sync_cube();
    let mut earlier_size = 0usize;
    let mut count = 0usize;
    let mut place = 0usize;
    for other in 0..PLAN_THREADS {
        earlier_size += earlier_sizes[other] as usize;
        count += counts[other] as usize;
        place += select(other < thread, counts[other], 0u32) as usize;
    }
    let first = earlier_size / unit_rows;
    // This expert's units end where the next one's start. The last expert also takes all remaining units.
    let end =
        select(expert + 1u32 == CUBE_COUNT_X, units as usize, (earlier_size + count) / unit_rows + min(count, 1usize));
    for turn in 0..turns(end - first) {
        let unit = turn * PLAN_THREADS + thread;
        plan[(first + unit) * unit_words] = expert;
        plan[(first + unit) * unit_words + 1usize] = min(count - min(count, unit * unit_rows), unit_rows) as u32;
    }
    // Eight loads precede their stores, which the compiler could not move them past.
    for round in 0..select(own_pairs == 0u32, 0usize, (pair_turns + 7usize) / 8usize) {
        let first_pair = 8usize * round * PLAN_THREADS + thread;
        let mut pair_experts = Array::<u32>::new(8usize);
        #[unroll]
        for turn in 0..8usize {
            pair_experts[turn] = routes[min(first_pair + comptime!(turn * PLAN_THREADS), pairs as usize - 1usize)];
        }
        #[unroll]
        for turn in 0..8usize {
            let pair = first_pair + comptime!(turn * PLAN_THREADS);
            if pair < pairs as usize && pair_experts[turn] == expert {
                plan[(first + place / unit_rows) * unit_words + UNIT_HEAD + place % unit_rows] = pair as u32;
                place += 1usize;
            }
        }
    }
}
