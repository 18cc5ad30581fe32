//! The sizes of a model's experts, with totals and look-ups that take constant time.

use std::ops::Deref;

use coel_store::{ExpertId, Precision};

use super::{ExpertSizes, SizeByPrecision};

/// Expert sizes with an index by layer. Arrays are in the order of [`Precision::ALL`].
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ExpertTable {
    each: ExpertSizes,
    sorted: Vec<(ExpertId, SizeByPrecision)>,
    /// The index in `sorted` of each layer's first expert.
    starts: Vec<usize>,
    pub largest_bytes: [u64; 3],
    pub total_bytes: [u64; 3],
}

impl FromIterator<(ExpertId, SizeByPrecision)> for ExpertTable {
    fn from_iter<I: IntoIterator<Item = (ExpertId, SizeByPrecision)>>(experts: I) -> Self {
        let mut table = Self { each: experts.into_iter().collect(), ..Self::default() };
        for (&expert, &sizes) in &table.each {
            table.starts.resize(usize::from(expert.layer) + 1, table.sorted.len());
            table.sorted.push((expert, sizes));
            for (at, bytes) in Precision::ALL.map(|precision| sizes.nearest(precision)).into_iter().enumerate() {
                table.largest_bytes[at] = table.largest_bytes[at].max(bytes);
                table.total_bytes[at] = table.total_bytes[at].saturating_add(bytes);
            }
        }
        table
    }
}

impl Deref for ExpertTable {
    type Target = ExpertSizes;

    fn deref(&self) -> &ExpertSizes {
        &self.each
    }
}

impl ExpertTable {
    /// The expert's position in ascending order, and its sizes.
    pub fn find(&self, expert: ExpertId) -> Option<(usize, &SizeByPrecision)> {
        let guess = self.starts.get(usize::from(expert.layer))? + usize::from(expert.index);
        let at = match self.sorted.get(guess) {
            Some((found, _)) if *found == expert => guess,
            _ => self.sorted.binary_search_by_key(&expert, |(id, _)| *id).ok()?,
        };
        Some((at, &self.sorted[at].1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn experts_are_found_across_dense_layers_and_gaps() {
        let ids = [(1, 0), (1, 1), (3, 0), (3, 2), (3, 5)].map(|(layer, index)| ExpertId::new(layer, index));
        let sizes = (1..).map(|bytes| SizeByPrecision::new([Some(bytes), None, Some(4 * bytes)]));
        let table: ExpertTable = ids.into_iter().zip(sizes).collect();
        assert_eq!((table.largest_bytes, table.total_bytes), ([5, 20, 20], [15, 60, 60]));
        for expert in (0..5).flat_map(|layer| (0..7).map(move |index| ExpertId::new(layer, index))) {
            assert_eq!(table.find(expert), ids.iter().position(|id| *id == expert).zip(table.get(&expert)));
        }
    }
}
