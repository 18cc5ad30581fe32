//! Top-k token selection per block of the vocabulary. The blocks' results together include the global top k, so the
//! sampler needs no other logits.
//!
//! The order is the sampler's: by logit, with ties broken by id. Non-finite logits come first, so that the sampler sees
//! and reports them.

use cubecl::prelude::*;

use super::norm::turns;

/// A cube's threads form a square with this side.
const SIDE: usize = 16;
pub const THREADS: usize = SIDE * SIDE;
/// Tokens of one cube.
pub const BLOCK: usize = 4096;

/// A nonzero sort key that is ordered like the logits. Both zeros have the same key.
#[cube]
fn key(logit: u32) -> u32 {
    let ordered = select(logit > 0x8000_0000u32, 0xFFFF_FFFFu32 - logit, logit | 0x8000_0000u32);
    select((logit & 0x7FFF_FFFFu32) >= 0x7F80_0000u32, 0xFFFF_FFFFu32, ordered)
}

/// Of two indices into `keys`, the one with the higher key. Ties go to the lower index.
#[cube]
fn likelier(keys: &SharedMemory<u32>, a: u32, b: u32) -> u32 {
    let of_a = keys[a as usize];
    let of_b = keys[b as usize];
    select(of_a > of_b || (of_a == of_b && a < b), a, b)
}

/// Writes the top `count` (token, logit) pairs for each block (`CUBE_POS_X`) of each row (`CUBE_POS_Y`) of `logits`. If
/// the last block has fewer than `count` tokens, its first token is repeated.
#[cube(launch_unchecked)]
pub fn shortlist(logits: &Array<u32>, pairs: &mut Array<u32>, vocab: u32, count: u32) {
    // The key is zero for a token that was already selected or is beyond the vocabulary.
    let mut keys = SharedMemory::<u32>::new(BLOCK);
    let mut of_threads = SharedMemory::<u32>::new(THREADS);
    let mut of_columns = SharedMemory::<u32>::new(SIDE);
    let thread = UNIT_POS as usize;
    let first = CUBE_POS_X as usize * BLOCK;
    let row = (CUBE_POS_Y * vocab) as usize;
    for turn in 0..turns(BLOCK) {
        let token = first + turn * THREADS + thread;
        let logit = logits[row + min(token, vocab as usize - 1usize)];
        keys[turn * THREADS + thread] = select(token < vocab as usize, key(logit), 0u32);
    }
    for rank in 0..count {
        // Find the best remaining token in three steps: per thread, per column of the square, and for the cube.
        let mut best = UNIT_POS;
        for turn in 1..turns(BLOCK) {
            best = likelier(&keys, best, (turn * THREADS + thread) as u32);
        }
        of_threads[thread] = best;
        sync_cube();
        if thread < SIDE {
            for other in 1..SIDE {
                best = likelier(&keys, best, of_threads[other * SIDE + thread]);
            }
            of_columns[thread] = best;
        }
        sync_cube();
        if thread == 0usize {
            for other in 1..SIDE {
                best = likelier(&keys, best, of_columns[other]);
            }
            let pair = 2usize * ((CUBE_POS_Y * CUBE_COUNT_X + CUBE_POS_X) * count + rank) as usize;
            pairs[pair] = first as u32 + best;
            pairs[pair + 1usize] = logits[row + first + best as usize];
            keys[best as usize] = 0u32;
        }
        sync_cube();
    }
}
