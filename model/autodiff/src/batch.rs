//! Packed batches: sequences are not padded, and a shared prefix is stored once.

use std::{collections::HashMap, ops::Range};

use coel_autodiff_cpu::attention::Forest;
use serde::{Deserialize, Serialize};

use crate::error::{Error, require};

/// Consecutive rows of one sequence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// The row of an earlier segment that this one continues, or `None` at the start of a sequence.
    pub after: Option<usize>,
    pub rows: usize,
}

/// The shape of a batch: its rows are those of its segments, in order. It holds no tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    pub segments: Vec<Segment>,
}

/// The result of [`pack`].
#[derive(Clone, Debug)]
pub struct Packed {
    pub batch: Batch,
    /// The token of each row.
    pub tokens: Vec<u32>,
    /// The row of each position of each sequence.
    pub rows: Vec<Vec<usize>>,
}

/// Lays `sequences` out as rows. Each shares the longest prefix that it has in common with an earlier one.
pub fn pack<S: AsRef<[u32]>>(sequences: &[S]) -> Packed {
    let mut segments = Vec::new();
    let mut tokens = Vec::new();
    // A prefix tree: maps a row (`None` at the start of a sequence) and the next token to that token's row.
    let mut known = HashMap::new();
    let place = |sequence: &S| {
        let mut rows = Vec::new();
        let before = tokens.len();
        for &token in sequence.as_ref() {
            let row = *known.entry((rows.last().copied(), token)).or_insert_with(|| {
                tokens.push(token);
                tokens.len() - 1
            });
            rows.push(row);
        }
        let added = tokens.len() - before;
        if added > 0 {
            let shared_prefix = &rows[..rows.len() - added];
            segments.push(Segment { after: shared_prefix.last().copied(), rows: added });
        }
        rows
    };
    let rows = sequences.iter().map(place).collect();
    Packed { batch: Batch { segments }, tokens, rows }
}

impl Batch {
    /// The number of rows, or `usize::MAX` if that overflows.
    pub fn rows(&self) -> usize {
        self.segments.iter().fold(0, |rows, segment| segment.rows.saturating_add(rows))
    }

    /// The length of the longest sequence.
    ///
    /// # Errors
    /// If the batch or a segment is empty, or a segment continues a row that does not come before it.
    pub fn longest(&self) -> Result<usize, Error> {
        require((1..usize::MAX).contains(&self.rows()), || "the batch has no rows, or too many to count".into())?;
        // The first row of each segment, and its position.
        let mut starts = Vec::<(usize, usize)>::new();
        let mut row = 0;
        let mut longest = 0;
        for (index, segment) in self.segments.iter().enumerate() {
            require(segment.rows > 0, || format!("segment {index} of the batch has no rows"))?;
            let mut position = 0;
            if let Some(after) = segment.after {
                require(after < row, || {
                    format!("segment {index} starts at row {row}, so it cannot continue row {after}")
                })?;
                let parent_segment = starts.partition_point(|(first_row, _)| *first_row <= after) - 1;
                let (first_row, first_position) = starts[parent_segment];
                position = first_position + (after - first_row) + 1;
            }
            starts.push((row, position));
            row += segment.rows;
            longest = longest.max(position + segment.rows);
        }
        Ok(longest)
    }
}

/// A valid batch, row by row.
#[derive(Debug, Default)]
pub(crate) struct Layout {
    pub(crate) forest: Forest,
    pub(crate) positions: Vec<usize>,
}

impl Layout {
    pub(crate) fn new(batch: &Batch) -> Result<Self, Error> {
        batch.longest()?; // validates the batch
        let mut forest = Forest::default();
        let mut positions: Vec<usize> = Vec::new();
        for segment in &batch.segments {
            let rows = positions.len()..positions.len() + segment.rows;
            for row in rows.clone() {
                let parent = if row == rows.start { segment.after } else { Some(row - 1) };
                positions.push(parent.map_or(0, |parent| positions[parent] + 1));
                forest.parents.push(parent);
            }
            forest.segments.push(rows);
        }
        Ok(Self { forest, positions })
    }

    /// The rows that complete a group of `ratio` positions, ascending.
    pub(crate) fn group_ends(&self, ratio: usize) -> Vec<usize> {
        (0..self.positions.len()).filter(|row| (self.positions[*row] + 1).is_multiple_of(ratio)).collect()
    }

    /// The segments, cut into runs of at most `rows` rows.
    pub(crate) fn runs(&self, rows: usize) -> impl Iterator<Item = Range<usize>> {
        let segments = self.forest.segments.iter();
        segments.flat_map(move |segment| {
            segment.clone().step_by(rows).map(move |first| first..segment.end.min(first + rows))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(segments: &[(Option<usize>, usize)]) -> Batch {
        Batch { segments: segments.iter().map(|&(after, rows)| Segment { after, rows }).collect() }
    }

    #[test]
    fn shared_prefixes_have_one_set_of_rows() {
        let packed = pack(&[&[1, 2, 3][..], &[1, 2, 4, 5], &[], &[2, 3], &[1, 2], &[1, 2, 4, 6, 7]]);
        assert_eq!(packed.tokens, [1, 2, 3, 4, 5, 2, 3, 6, 7]);
        assert_eq!(packed.rows, [&[0, 1, 2][..], &[0, 1, 3, 4], &[], &[5, 6], &[0, 1], &[0, 1, 3, 7, 8]]);
        assert_eq!(packed.batch, batch(&[(None, 3), (Some(1), 2), (None, 2), (Some(3), 2)]));
        assert_eq!((packed.batch.rows(), packed.batch.longest().unwrap()), (9, 5));
        assert_eq!(Layout::new(&packed.batch).unwrap().positions, [0, 1, 2, 2, 3, 0, 1, 3, 4]);
    }

    #[test]
    fn malformed_batches_are_refused() {
        for segments in [
            &[][..],
            &[(None, 1), (None, 0)],
            &[(Some(0), 1)],
            &[(None, 2), (Some(2), 1)],
            &[(None, usize::MAX), (None, 2)],
        ] {
            assert!(matches!(batch(segments).longest(), Err(Error::Invalid(_))), "{segments:?}");
        }
    }
}
