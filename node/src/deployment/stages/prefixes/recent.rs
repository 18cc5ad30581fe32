//! Estimates which pages an engine has in memory, so that a query never waits for the compute thread. Pure.

use std::collections::HashSet;

/// The tags of the pages that a stage has used, in reverse order of eviction: the latest prompt first, and within a
/// prompt the earliest page first.
#[derive(Debug, Default)]
pub(super) struct RecentPages(Vec<u64>);

impl RecentPages {
    /// Records a prompt on an engine whose pool has `pages` pages.
    pub fn note(&mut self, mut tags: Vec<u64>, pages: usize) {
        let new: HashSet<u64> = tags.iter().copied().collect();
        tags.extend(self.0.iter().filter(|tag| !new.contains(*tag)));
        tags.truncate(pages);
        self.0 = tags;
    }

    /// The number of leading `tags` that the engine holds, given that `filled` pages of its pool have contents.
    pub fn matching(&self, tags: &[u64], filled: usize) -> usize {
        let held: HashSet<&u64> = self.0.iter().take(filled).collect();
        tags.iter().take_while(|tag| held.contains(tag)).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_pages_count_once_and_old_leaves_go_first() {
        let mut recent = RecentPages::default();
        recent.note(vec![1, 2, 3, 4], 5);
        recent.note(vec![1, 2, 5, 6], 5);
        assert_eq!([[1, 2, 3, 4], [1, 2, 5, 6], [7, 2, 5, 6]].map(|tags| recent.matching(&tags, 5)), [3, 4, 0]);
        assert_eq!(recent.matching(&[1, 2], 0), 0, "the pool was emptied");
    }
}
