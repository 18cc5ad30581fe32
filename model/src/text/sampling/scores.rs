//! Stores the scores of a vocabulary in blocks. A search skips most blocks based on their maxima, and a penalty copies
//! only the blocks that it changes.
//!
//! Hot loops use indices: without LTO, parts of `zip`, `filter` and `chain` are not inlined.

use std::{borrow::Cow, cmp::Ordering, ops::Range};

use super::vectors::vectorized;

pub(super) const BLOCK: usize = 128;
/// The number of independent accumulators in a loop, which lets the compiler vectorize it.
pub(super) const LANES: usize = 16;

/// A token that passed the filters so far, with its unnormalized probability.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    pub token: u32,
    pub score: f32,
    pub weight: f64,
}

/// Likeliest first, equal ones by id.
#[inline]
pub(super) fn by_score(a: &Candidate, b: &Candidate) -> Ordering {
    // Adding zero turns -0.0 into 0.0, so that the two compare equal.
    (b.score + 0.0).total_cmp(&(a.score + 0.0)).then(a.token.cmp(&b.token))
}

/// The scores of all tokens. There is at least one, and none is NaN.
pub(super) struct Scores<'a> {
    pub blocks: Vec<Cow<'a, [f32]>>,
    pub maxima: Vec<f32>,
    pub best: f32,
    pub count: usize,
}

pub(super) fn blocks(scores: &[f32]) -> Vec<Cow<'_, [f32]>> {
    scores.chunks(BLOCK).map(Cow::Borrowed).collect()
}

#[inline(always)]
fn maximum(scores: &[f32]) -> f32 {
    // Unlike `f32::max`, this is one instruction.
    let larger = |a: f32, b: f32| if a > b { a } else { b };
    let (chunks, rest) = scores.as_chunks::<LANES>();
    let mut lanes = [f32::NEG_INFINITY; LANES];
    for chunk in chunks {
        for lane in 0..LANES {
            lanes[lane] = larger(lanes[lane], chunk[lane]);
        }
    }
    // Without `black_box`, the compiler shapes the loop for the reduction below and leaves registers half empty.
    let lanes = std::hint::black_box(lanes);
    let quarter = |at: usize| larger(larger(lanes[at], lanes[at + 4]), larger(lanes[at + 8], lanes[at + 12]));
    let most = larger(larger(quarter(0), quarter(2)), larger(quarter(1), quarter(3)));
    rest.iter().fold(most, |most, score| larger(most, *score))
}

impl<'a> Scores<'a> {
    pub fn new(blocks: Vec<Cow<'a, [f32]>>) -> Self {
        let mut maxima = Vec::with_capacity(blocks.len());
        vectorized(
            #[inline(always)]
            |_| {
                for block in &blocks {
                    maxima.push(maximum(block));
                }
            },
        );
        Self { best: maximum(&maxima), count: blocks.iter().map(|block| block.len()).sum(), blocks, maxima }
    }

    /// The tokens of a block, without weights.
    pub fn block(&self, index: usize) -> impl Iterator<Item = Candidate> {
        let tokens = (index * BLOCK) as u32..;
        tokens.zip(self.blocks[index].iter()).map(|(token, &score)| Candidate { token, score, weight: 0.0 })
    }

    pub fn all(&self) -> impl Iterator<Item = Candidate> {
        (0..self.blocks.len()).flat_map(|index| self.block(index))
    }

    /// The token with the largest score. Ties go to the lowest id.
    pub fn argmax(&self) -> u32 {
        let index = self.maxima.iter().position(|maximum| *maximum == self.best).unwrap_or(0);
        self.block(index).find(|it| it.score == self.best).map_or(0, |it| it.token)
    }

    /// The unnormalized probability of a score, scaled so that the best score has weight 1.
    pub fn weight(&self, score: f32, temperature: f32) -> f64 {
        libm::exp((f64::from(score) - f64::from(self.best)) / f64::from(temperature))
    }

    /// Appends the wanted tokens of a block, which are expected to be few.
    #[inline(always)]
    fn gather(&self, index: usize, is_wanted: impl Fn(f32) -> bool, found: &mut Vec<Candidate>) {
        let block = &*self.blocks[index];
        // This loop has no early exit, and so it is vectorized.
        let mut wanted_count = 0;
        for score in block {
            wanted_count += u32::from(is_wanted(*score));
        }
        if wanted_count == 0 {
            return;
        }
        // Write every offset, and advance only past the wanted ones, since a branch would be unpredictable.
        let mut offsets = [0; BLOCK];
        let mut count = 0;
        for (offset, score) in block.iter().enumerate() {
            offsets[count] = offset as u8;
            count += usize::from(is_wanted(*score));
        }
        for offset in offsets[..count].iter().map(|offset| usize::from(*offset)) {
            found.push(Candidate { token: (index * BLOCK + offset) as u32, score: block[offset], weight: 0.0 });
        }
    }

    /// The first `count` tokens in [`by_score`] order. `count` must be at least 1.
    pub fn likeliest(&self, count: usize) -> Vec<Candidate> {
        // Start from the `count`-th highest block maximum: at least `count` tokens reach that score.
        let mut maxima = self.maxima.clone();
        let mut floor = match maxima.len().checked_sub(count) {
            Some(others) => *maxima.select_nth_unstable_by(others, f32::total_cmp).1,
            None => f32::NEG_INFINITY,
        };
        let mut kept = Vec::new();
        for (index, &maximum) in self.maxima.iter().enumerate() {
            if maximum >= floor {
                self.gather(index, |score| score >= floor, &mut kept);
            }
            // Once twice as many as needed are kept, drop the surplus and raise the floor.
            if kept.len() / 2 >= count {
                // Later tokens have higher ids and lose ties, so they must beat the `count`-th score.
                floor = kept.select_nth_unstable_by(count - 1, by_score).1.score.next_up();
                kept.truncate(count);
            }
        }
        kept.sort_unstable_by(by_score);
        kept.truncate(count);
        kept
    }

    /// The tokens whose scores are in `range`, in [`by_score`] order.
    pub fn within(&self, range: Range<f32>) -> Vec<Candidate> {
        let Range { start, end } = range;
        let mut found = Vec::new();
        vectorized(
            #[inline(always)]
            |_| {
                for (index, &maximum) in self.maxima.iter().enumerate() {
                    if maximum >= start {
                        self.gather(index, |score| (score >= start) & (score < end), &mut found);
                    }
                }
            },
        );
        found.sort_unstable_by(by_score);
        found
    }
}
