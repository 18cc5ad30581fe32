//! Prepares projections for attention: normalizes, clips and rotates queries and keys, and stores keys and values.

use cubecl::prelude::*;

use super::{
    attention::{F16, F32, Pages, place},
    hints::await_inputs,
    norm::{inverse_rms, turns},
    numbers::{INFINITE, NAN, f32_to_half, magnitude},
};

/// Threads per cube. A cube handles one head of one row.
pub const THREADS: usize = 128;

/// Projected queries or keys, before the norm and rotation.
#[derive(CubeLaunch, CubeType)]
pub struct Projected {
    /// `[n, heads, dim]`
    pub values: Array<f32>,
    /// The norm's weights. It normalizes chunks of `run` values: a head or a row.
    pub norm: Array<f32>,
    pub run: u32,
    pub heads: u32,
}

/// Encodes word `word` of a cache row of `dim` values at precision `kind`. A non-finite value makes a Q8 scale NaN.
#[cube]
pub fn packed(values: &SharedMemory<f32>, word: usize, #[comptime] kind: u32, #[comptime] dim: usize) -> u32 {
    let mut bits = 0u32;
    if comptime!(kind == F32) {
        if word < dim {
            bits = u32::reinterpret(values[word]);
        }
    } else if comptime!(kind == F16) {
        for part in 0..2usize {
            let index = 2usize * word + part;
            if index < dim {
                bits |= f32_to_half(values[index]) << (16u32 * part as u32);
            }
        }
    } else {
        let mut largest_bits = 0u32;
        for index in 0..dim {
            largest_bits = max(largest_bits, magnitude(values[index]));
        }
        let finite = largest_bits < INFINITE;
        let largest_magnitude = f32::reinterpret(largest_bits);
        let has_scale = finite && largest_magnitude >= 1e-30f32;
        let divisor = select(has_scale, largest_magnitude, 1.0f32);
        if word == 0usize {
            let step = select(has_scale, divisor / 127.0f32, 0.0f32);
            bits = select(finite, u32::reinterpret(step), NAN);
        } else {
            let scale = select(has_scale, 127.0f32 / divisor, 0.0f32);
            for part in 0..4usize {
                let index = 4usize * (word - 1usize) + part;
                if index < dim {
                    let level = i32::cast_from(f32::round(values[index] * scale));
                    let level = max(min(level, 127i32), -127i32);
                    bits |= (u32::cast_from(level + 256i32) & 0xFFu32) << (8u32 * part as u32);
                }
            }
        }
    }
    bits
}

/// Clamps `x` to `-limit..=limit`, but keeps a NaN. A negative limit disables clamping.
#[cube]
pub fn clipped(x: f32, limit: f32) -> f32 {
    select(limit < 0.0f32 || magnitude(x) > INFINITE, x, clamp(x, -limit, limit))
}

/// Writes head `index` of this cube's row of `x` to `head`, normed, clipped and rotated.
#[cube]
fn rotate(
    x: &Projected,
    index: usize,
    cos: &Array<f32>,
    sin: &Array<f32>,
    head: &mut SharedMemory<f32>,
    eps: f32,
    limit: f32,
    half: usize,
    #[comptime] normed: bool,
    #[comptime] dim: usize,
) {
    let row = CUBE_POS_Y as usize;
    let from = (row * x.heads as usize + index) * dim;
    let within = from % x.run as usize;
    let count = comptime!(dim.div_ceil(THREADS));
    let mut values = Array::<f32>::new(count);
    let mut weights = Array::<f32>::new(count);
    #[unroll]
    for step in 0..count {
        let column = min(UNIT_POS as usize + comptime!(step * THREADS), comptime!(dim - 1));
        values[step] = x.values[from + column];
        weights[step] = x.norm[within + column];
    }
    if comptime!(normed) {
        let scale = inverse_rms(&x.values, from - within, x.run as usize, eps);
        #[unroll]
        for step in 0..count {
            values[step] = weights[step] * (values[step] * scale);
        }
    }
    #[unroll]
    for step in 0..count {
        let column = UNIT_POS as usize + comptime!(step * THREADS);
        if column < dim {
            head[column] = clipped(values[step], limit);
        }
    }
    turn(head, 0usize, half, cos, sin);
}

/// Rotates the `2 * half` values of `head` that start at index `from`, by the angles of row `CUBE_POS_Y`. It has a
/// barrier before and after.
#[cube]
fn turn(head: &mut SharedMemory<f32>, from: usize, half: usize, cos: &Array<f32>, sin: &Array<f32>) {
    sync_cube();
    let mut index = UNIT_POS as usize;
    while index < half {
        let first = head[from + index];
        let second = head[from + index + half];
        let angle = CUBE_POS_Y as usize * half + index;
        head[from + index] = first * cos[angle] - second * sin[angle];
        head[from + index + half] = second * cos[angle] + first * sin[angle];
        index += THREADS;
    }
    sync_cube();
}

/// For each row (`CUBE_POS_Y`), writes the queries to `queries` and stores the keys and values at the row's position.
/// `CUBE_POS_X` counts the heads of the queries, then of the keys, then of the values.
/// `cos` and `sin` are `[n, half]`, and the first `2 * half` values of a head are rotated.
#[cube(launch_unchecked)]
pub fn append(
    q: &Projected,
    k: &Projected,
    v: &Array<f32>,
    cos: &Array<f32>,
    sin: &Array<f32>,
    pages: &Pages,
    queries: &mut Array<f32>,
    keys: &mut Array<u32>,
    values: &mut Array<u32>,
    eps: f32,
    limit: f32,
    half: u32,
    #[comptime] normed: bool,
    #[comptime] kind: u32,
    #[comptime] dim: usize,
) {
    let row = CUBE_POS_Y as usize;
    let mut held = SharedMemory::<f32>::new(dim);
    if CUBE_POS_X < q.heads {
        await_inputs();
        rotate(q, CUBE_POS_X as usize, cos, sin, &mut held, eps, limit, half as usize, normed, dim);
        for step in 0..turns(dim) {
            let index = step * THREADS + UNIT_POS as usize;
            queries[(CUBE_POS_Y * q.heads + CUBE_POS_X) as usize * dim + index] = held[index];
        }
    } else {
        let head = ((CUBE_POS_X - q.heads) % k.heads) as usize;
        let to = place(pages, row, pages.spans[2usize * row] as usize - 1usize, head);
        let is_key = CUBE_POS_X < q.heads + k.heads;
        await_inputs();
        if is_key {
            rotate(k, head, cos, sin, &mut held, eps, limit, half as usize, normed, dim);
        } else {
            for step in 0..turns(dim) {
                let index = step * THREADS + UNIT_POS as usize;
                held[index] = clipped(v[(row * k.heads as usize + head) * dim + index], limit);
            }
            sync_cube();
        }
        for step in 0..turns(pages.row_words as usize) {
            let word = step * THREADS + UNIT_POS as usize;
            let bits = packed(&held, word, kind, dim);
            if is_key {
                keys[to + word] = bits;
            } else {
                values[to + word] = bits;
            }
        }
    }
}

/// For each row (`CUBE_POS_Y`), writes the query of head `CUBE_POS_X` to `queries`: its `absorbed` part, then its
/// rotated part. One extra cube stores the row's normed `compressed` vector and its rotated key.
#[cube(launch_unchecked)]
pub fn append_latent(
    absorbed: &Array<f32>,
    rotary: &Array<f32>,
    compressed: &Array<f32>,
    norm: &Array<f32>,
    cos: &Array<f32>,
    sin: &Array<f32>,
    pages: &Pages,
    queries: &mut Array<f32>,
    keys: &mut Array<u32>,
    eps: f32,
    half: u32,
    #[comptime] kind: u32,
    #[comptime] dim: usize,
) {
    let row = CUBE_POS_Y as usize;
    let heads = CUBE_COUNT_X as usize - 1usize;
    let rotary_dim = 2usize * half as usize;
    let head = row * heads + CUBE_POS_X as usize;
    let rank = dim - rotary_dim;
    let mut held = SharedMemory::<f32>::new(dim);
    if CUBE_POS_X as usize == heads {
        // This is the extra cube.
        let scale = inverse_rms(compressed, row * dim, rank, eps);
        for step in 0..turns(dim) {
            let index = step * THREADS + UNIT_POS as usize;
            let mut value = compressed[row * dim + index];
            if index < rank {
                value = norm[index] * (value * scale);
            }
            held[index] = value;
        }
        turn(&mut held, rank, half as usize, cos, sin);
        let to = place(pages, row, pages.spans[2usize * row] as usize - 1usize, 0usize);
        for step in 0..turns(pages.row_words as usize) {
            let word = step * THREADS + UNIT_POS as usize;
            keys[to + word] = packed(&held, word, kind, dim);
        }
    } else {
        for step in 0..turns(dim) {
            let index = step * THREADS + UNIT_POS as usize;
            if index < rank {
                held[index] = absorbed[head * rank + index];
            } else {
                held[index] = rotary[head * rotary_dim + index - rank];
            }
        }
        turn(&mut held, rank, half as usize, cos, sin);
        for step in 0..turns(dim) {
            let index = step * THREADS + UNIT_POS as usize;
            queries[head * dim + index] = held[index];
        }
    }
}

/// Norms and rotates each head (`CUBE_POS_X`) of each row (`CUBE_POS_Y`) without caching it. The `2 * half` values
/// starting at `first` are rotated in pairs. `apart` is the distance within a pair: 1 or `half`. Sines are multiplied
/// by `direction`.
#[cube(launch_unchecked)]
pub fn rotate_heads(
    x: &Array<f32>,
    norm: &Array<f32>,
    cos: &Array<f32>,
    sin: &Array<f32>,
    out: &mut Array<f32>,
    eps: f32,
    direction: f32,
    dim: u32,
    first: u32,
    half: u32,
    apart: u32,
    #[comptime] normed: bool,
) {
    let dim = dim as usize;
    let first = first as usize;
    let half = half as usize;
    let apart = apart as usize;
    let from = CUBE_POS * dim;
    let mut scale = 1.0f32;
    if comptime!(normed) {
        scale = inverse_rms(x, from, dim, eps);
    }
    for step in 0..turns(dim) {
        let index = step * THREADS + UNIT_POS as usize;
        let mut value = x[from + index];
        if comptime!(normed) {
            value = norm[index] * (value * scale);
        }
        if index >= first && index < first + 2usize * half {
            let within = index - first;
            let is_first_of_pair = within / apart % 2usize == 0usize;
            let partner_index = select(is_first_of_pair, index + apart, index - apart);
            let mut partner = x[from + partner_index];
            if comptime!(normed) {
                partner = norm[partner_index] * (partner * scale);
            }
            let angle = CUBE_POS_Y as usize * half + within / (2usize * apart) + within % apart;
            value = value * cos[angle] + partner * (sin[angle] * select(is_first_of_pair, -direction, direction));
        }
        out[from + index] = value;
    }
}
