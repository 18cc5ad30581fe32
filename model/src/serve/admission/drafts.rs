//! Admission of steps with drafts.
//!
//! Caching a page, sliding a window and committing recurrent state cannot be undone, so they stop at the session's
//! *floor*: the position below which no draft can be rejected. Each request advances the floor, and the deferred
//! operations run before its first batch.

use std::ops::Range;

use super::{Admission, Sequence, SessionId};

impl Sequence {
    /// The number of stored rows that a rejected draft cannot roll back.
    pub(super) fn settled(&self) -> usize {
        self.floor.map_or(self.stored, |floor| floor.min(self.stored))
    }
}

impl Admission {
    /// Like [`close`](Self::close), for a session whose first `verified` rows are now known to be final.
    pub(crate) fn close_verified(&mut self, session: SessionId, verified: usize) {
        if let Some(Sequence { floor: Some(floor), .. }) = self.sequences.get_mut(&session) {
            *floor = verified.max(*floor);
        }
        self.close(session);
    }

    /// Advances a session's recurrent state to its floor, before its rows are [taken](Self::take_rows). `replay` reads
    /// one slot, applies journaled rows, and writes another.
    pub(crate) fn accept<E>(
        &mut self,
        session: SessionId,
        replay: impl FnMut(Range<usize>, [u32; 2]) -> Result<(), E>,
    ) -> Result<(), E> {
        let sequence = self.sequences.get_mut(&session).expect("the session has a request");
        let settled = sequence.settled();
        self.pages.accept(&mut sequence.table, settled, replay)
    }

    /// The position of a session's committed recurrent state, if it needs a journal from there on.
    pub(crate) fn journal_start(&self, session: SessionId) -> Option<usize> {
        self.sequences.get(&session)?.table.journal_start()
    }
}
