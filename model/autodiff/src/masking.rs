//! Builds the attention masks of a batch.

use std::{ops::Range, sync::Arc};

use coel_autodiff_cpu::attention::{Attention, heads::Mask};

use crate::batch::Layout;

/// The shape and masking of one layer's attention over a batch.
pub(crate) struct Masking {
    pub(crate) shape: Attention,
    pub(crate) layout: Arc<Layout>,
    /// One logit for each head, or none.
    pub(crate) sinks: Vec<f32>,
    pub(crate) groups: Option<Grouped>,
}

/// Attention to groups of `ratio` positions.
pub(crate) struct Grouped {
    pub(crate) ratio: usize,
    /// The chosen groups of each row, ascending. `None` means all complete groups.
    pub(crate) chosen: Option<Vec<Vec<usize>>>,
    /// If groups have pooled keys, the [last row of each group](Layout::group_ends). Pooled keys are stored after the
    /// batch's keys, and a query sees them in addition to its window. If `None`, a query sees the positions in its
    /// chosen groups and those after the last complete group.
    pub(crate) pooled: Option<Vec<usize>>,
}

impl Masking {
    /// The rows of the keys that the query in `row` sees.
    fn keys(&self, row: usize) -> Vec<usize> {
        let Layout { forest, positions } = &*self.layout;
        let recent = forest.path(row).take(self.shape.window.unwrap_or(usize::MAX));
        let Some(Grouped { ratio, chosen, pooled }) = &self.groups else { return recent.collect() };
        let group = |key: usize| positions[key] / ratio;
        let is_chosen = |key| chosen.as_ref().is_none_or(|chosen| chosen[row].binary_search(&group(key)).is_ok());
        let Some(ends) = pooled else {
            let complete_groups = (positions[row] + 1) / ratio;
            return recent.filter(|key| group(*key) >= complete_groups || is_chosen(*key)).collect();
        };
        let entries = forest.path(row).filter(|key| is_chosen(*key)).filter_map(|key| ends.binary_search(&key).ok());
        recent.chain(entries.map(|entry| positions.len() + entry)).collect()
    }

    pub(crate) fn mask(&self, rows: Range<usize>) -> Mask {
        // The batch's keys, then room for as many pooled ones.
        let mut is_seen = vec![false; 2 * self.layout.positions.len()];
        for key in rows.clone().flat_map(|row| self.keys(row)) {
            is_seen[key] = true;
        }
        let keys: Vec<_> = (0..is_seen.len()).filter(|key| is_seen[*key]).collect();
        let mut columns = vec![0; is_seen.len()];
        let mut visible = vec![false; rows.len() * keys.len()];
        for (column, key) in keys.iter().enumerate() {
            columns[*key] = column;
        }
        for (row, visible) in rows.clone().zip(visible.chunks_mut(keys.len())) {
            for key in self.keys(row) {
                visible[columns[key]] = true;
            }
        }
        Mask { rows, keys, visible }
    }
}
