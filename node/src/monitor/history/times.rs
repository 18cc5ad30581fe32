//! The times at which this node applied the log's entries.
//!
//! Entries carry no time, and these are not stored. So only the entries since the node's start have one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use coel_os::sync::lock;
use coel_store::Log;

use crate::mesh::now_ms;

/// More than the entries that a node retains.
const MARKS_MAX: usize = 1024;

/// Clones share the times.
#[derive(Clone, Default)]
pub(crate) struct AppliedTimes(Arc<Mutex<Marks>>);

/// When the log was first seen at each index, in milliseconds since the Unix epoch.
#[derive(Default)]
struct Marks(BTreeMap<u64, u64>);

impl Marks {
    fn note(&mut self, index: u64, now_ms: u64) {
        self.0.entry(index).or_insert(now_ms);
        if self.0.len() > MARKS_MAX {
            self.0.pop_first();
        }
    }

    /// The entries up to the first mark were applied at some unknown time before it.
    fn time_of(&self, index: u64) -> Option<u64> {
        self.0.range(..index).next()?;
        self.0.range(index..).next().map(|(_, at_ms)| *at_ms)
    }
}

impl AppliedTimes {
    /// Notes the times until the node stops.
    pub async fn follow(self, log: Log) {
        let mut state = log.state();
        loop {
            let index = state.borrow_and_update().applied.index;
            lock(&self.0).note(index, now_ms());
            if state.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// The time of an entry of `log`, in milliseconds since the Unix epoch.
    pub fn of(&self, log: &Log, index: u64) -> Option<u64> {
        // The caller may have seen the entry before `follow` has.
        let applied = log.state().borrow().applied.index;
        let mut marks = lock(&self.0);
        marks.note(applied.max(index), now_ms());
        marks.time_of(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_after_the_start_have_a_time_and_it_never_changes() {
        let mut marks = Marks::default();
        for (index, now_ms) in [(5, 100), (6, 200), (9, 300), (9, 400)] {
            marks.note(index, now_ms);
        }
        assert_eq!([4, 5, 6, 7, 9].map(|index| marks.time_of(index)), [None, None, Some(200), Some(300), Some(300)]);
    }
}
