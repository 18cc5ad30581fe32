//! The scores of a vocabulary in blocks. A search skips most blocks by their maxima, and a penalty copies only those that it changes.

use std::{borrow::Cow, cmp::Ordering, ops::Range};

pub(super) const BLOCK: usize = 128;
/// Independent accumulators of a loop, so that it is vectorized.
pub(super) const LANES: usize = 16;

/// A token still in the running, with its unnormalised probability.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate {
    pub token: u32,
    pub score: f32,
    pub weight: f64,
}

/// Likeliest first, equal ones by id.
pub(super) fn by_score(a: &Candidate, b: &Candidate) -> Ordering {
    // Adding zero makes the two zeros equal.
    (b.score + 0.0).total_cmp(&(a.score + 0.0)).then(a.token.cmp(&b.token))
}

/// At least one score, and no NaN.
pub(super) struct Scores<'a> {
    pub blocks: Vec<Cow<'a, [f32]>>,
    pub maxima: Vec<f32>,
    pub best: f32,
    pub count: usize,
}

pub(super) fn blocks(scores: &[f32]) -> Vec<Cow<'_, [f32]>> {
    scores.chunks(BLOCK).map(Cow::Borrowed).collect()
}

fn maximum(scores: &[f32]) -> f32 {
    // Unlike `f32::max`, this is one instruction.
    let larger = |a: f32, b: f32| if a > b { a } else { b };
    let ((chunks, rest), mut lanes) = (scores.as_chunks::<LANES>(), [f32::NEG_INFINITY; LANES]);
    for chunk in chunks {
        lanes = std::array::from_fn(|lane| larger(lanes[lane], chunk[lane]));
    }
    lanes.iter().chain(rest).copied().fold(f32::NEG_INFINITY, larger)
}

impl<'a> Scores<'a> {
    pub fn new(blocks: Vec<Cow<'a, [f32]>>) -> Self {
        let maxima: Vec<_> = blocks.iter().map(|block| maximum(block)).collect();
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

    /// The token with the largest score, the lowest where several are equal.
    pub fn argmax(&self) -> u32 {
        let index = self.maxima.iter().position(|maximum| *maximum == self.best).unwrap_or(0);
        self.block(index).find(|it| it.score == self.best).map_or(0, |it| it.token)
    }

    /// The unnormalised probability of a score. The best has 1.
    pub fn weight(&self, score: f32, temperature: f32) -> f64 {
        ((f64::from(score) - f64::from(self.best)) / f64::from(temperature)).exp()
    }

    /// The first `count` tokens [`by_score`], at least one.
    pub fn likeliest(&self, count: usize) -> Vec<Candidate> {
        let (mut kept, mut to_beat) = (Vec::new(), None);
        for (index, &maximum) in self.maxima.iter().enumerate() {
            if Some(maximum) > to_beat {
                kept.extend(self.block(index).filter(|it| Some(it.score) > to_beat));
            }
            if kept.len() / 2 >= count {
                to_beat = Some(kept.select_nth_unstable_by(count - 1, by_score).1.score);
                kept.truncate(count);
            }
        }
        kept.sort_unstable_by(by_score);
        kept.truncate(count);
        kept
    }

    /// The tokens whose scores are in `range`, [`by_score`].
    pub fn within(&self, range: Range<f32>) -> Vec<Candidate> {
        let is_within = |score: f32| (score >= range.start) & (score < range.end);
        let mut found = Vec::new();
        for (index, (block, maximum)) in self.blocks.iter().zip(&self.maxima).enumerate() {
            // A fold has no early exit, and so it is vectorized.
            if *maximum >= range.start && block.iter().fold(false, |any, score| any | is_within(*score)) {
                // A second comparison of its own would be a branch that cannot be predicted.
                found.extend(self.block(index).filter(|it| std::hint::black_box(is_within(it.score))));
            }
        }
        found.sort_unstable_by(by_score);
        found
    }
}
