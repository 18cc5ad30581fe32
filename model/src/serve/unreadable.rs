//! The paged experts whose files have failed a read.

use std::collections::BTreeSet;

use coel_weights::layout::ExpertId;

/// The experts that must be loaded again. The engine keeps reading an expert from the files that it was loaded with, even
/// if its weights have been restored to another place.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnreadableExperts {
    /// The experts in whose bytes a read has failed.
    pub failed: BTreeSet<ExpertId>,
    /// All experts in the files of those reads.
    pub affected: BTreeSet<ExpertId>,
}

impl UnreadableExperts {
    /// Records a failed read of `failed` from the file of `in_same_file`. Returns whether that is news. It is not if the
    /// expert has meanwhile been dropped, or loaded from another file.
    pub(super) fn note(&mut self, failed: ExpertId, in_same_file: Vec<ExpertId>) -> bool {
        if !in_same_file.contains(&failed) {
            return false;
        }
        self.failed.insert(failed);
        let count_before = self.affected.len();
        self.affected.extend(in_same_file);
        self.affected.len() > count_before
    }

    /// Forgets an expert that was dropped or loaded again.
    pub(super) fn forget(&mut self, id: ExpertId) {
        self.failed.remove(&id);
        self.affected.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_news_once_and_again_after_its_experts_were_reloaded() {
        let [a, b, elsewhere] = [0, 1, 2].map(|index| ExpertId { layer: 0, index });
        let mut unreadable = UnreadableExperts::default();
        assert!(!unreadable.note(elsewhere, vec![a, b]));
        assert_eq!([a, b].map(|failed| unreadable.note(failed, vec![a, b])), [true, false]);
        unreadable.forget(a);
        assert_eq!(unreadable, UnreadableExperts { failed: [b].into(), affected: [b].into() });
        assert!(unreadable.note(a, vec![a, b]));
    }
}
