//! The window pages and state slots of a chunk that is longer than a batch.

use super::Admission;
use crate::{nn::tiles::Snapshot, serve::ids::SessionId};

impl Admission {
    /// The position up to which [`cover_streamed_chunk`](Self::cover_streamed_chunk) is sure to succeed.
    pub(crate) fn coverable_end(&self, session: SessionId) -> usize {
        self.pages.coverable_end(&self.sequences[&session].table)
    }

    /// Gives a session the window pages for a streamed chunk up to `end`, which must be its next batch.
    pub(crate) fn cover_streamed_chunk(&mut self, session: SessionId, end: usize) -> bool {
        let sequence = self.sequences.get_mut(&session).expect("the session has a request");
        let forks = sequence.forks(self.pages.page_tokens());
        self.pages.cover(&mut sequence.table, end, forks)
    }

    /// Gives a session the window pages for one long chunk of `rows`, if the pools can spare them.
    pub(crate) fn cover_long_chunk(&mut self, session: SessionId, rows: usize) -> bool {
        let sequence = self.sequences.get_mut(&session).expect("the session has a request");
        let usual = sequence.whole_rows();
        self.pages.set_chunk_rows(&mut sequence.table, rows);
        let is_covered = self.pages.grow_if_ample(&mut sequence.table);
        self.pages.set_chunk_rows(&mut sequence.table, usual);
        is_covered
    }

    /// The positions of the snapshots inside a chunk up to `end`, and its end, which is earlier if slots are short.
    pub(crate) fn plan_snapshots(&self, session: SessionId, end: usize) -> (Vec<usize>, usize) {
        let sequence = &self.sequences[&session];
        if !sequence.takes_snapshots() {
            return (Vec::new(), end);
        }
        self.pages.plan_snapshots(&sequence.table, end, sequence.forks(self.pages.page_tokens()))
    }

    /// Allocates the planned snapshots for the rows that were just [taken](Self::take_rows).
    pub(crate) fn begin_snapshots(&mut self, session: SessionId, positions: &[usize]) -> Vec<Snapshot> {
        let sequence = self.sequences.get_mut(&session).expect("the session has a request");
        positions.iter().filter_map(|position| self.pages.begin_snapshot(&mut sequence.table, *position)).collect()
    }
}
