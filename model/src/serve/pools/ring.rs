//! Window pages for a streamed chunk, which may be longer than a window's pool.
//!
//! Tiles pass each layer in order, so a page that has left the window can take later rows of the same chunk. Such
//! *transient* pages form a ring, and are never cached. The pages that the session held before stay intact, so a failed
//! chunk can be repeated. So do the windows at likely forks and at the chunk's end.

use std::collections::{BTreeMap, BTreeSet};

use coel_common::{CHUNK_ROWS, WHOLE_ROWS_MAX};

use super::{Pools, Tables, WindowPool, WindowTable};
use crate::serve::retention::Forks;

impl WindowTable {
    /// The index, in the full table, after its last page.
    fn end(&self) -> usize {
        self.first + self.held.pages().len()
    }

    /// The index from which on all its pages keep their rows.
    pub(super) fn first_intact(&self) -> usize {
        self.transient.last().map_or(self.first, |last| last + 1)
    }

    pub(super) fn keeps(&self, index: usize) -> bool {
        self.first <= index && !self.transient.contains(&index)
    }
}

impl WindowPool {
    /// The pages that a chunk may take. It leaves enough for another session, or a quarter if that is less.
    fn lendable(&self) -> usize {
        let available = self.pages.available();
        available - self.window.session_pages().min(available / 4)
    }

    /// The pages of a window and the longest tile.
    fn ring_pages(&self) -> usize {
        self.window.session_pages().saturating_add((WHOLE_ROWS_MAX - CHUNK_ROWS).div_ceil(self.pages.page_tokens()))
    }

    /// The transient pages of a chunk up to position `end`, or `None` if the pool cannot cover it.
    fn plan_ring(&self, table: &WindowTable, end: usize, forks: Forks) -> Option<BTreeSet<usize>> {
        let page_tokens = self.pages.page_tokens();
        let missing = end.div_ceil(page_tokens).saturating_sub(table.end());
        if missing <= self.lendable() {
            return Some(BTreeSet::new());
        }
        let turns = forks.turns;
        let likely = [forks.cached, forks.repeated(), turns.system_end, turns.user_start, turns.user_end];
        let is_kept = |index: &usize| likely.iter().any(|fork| self.seen(fork / page_tokens).contains(index));
        // A session may roll back its last row.
        let passed = table.end()..self.window.first_page(end - 1);
        let transient = BTreeSet::from_iter(passed.filter(|index| !is_kept(index)));
        let needed = missing - transient.len().saturating_sub(self.ring_pages());
        (needed <= self.lendable()).then_some(transient)
    }
}

impl Pools {
    /// The position up to which the windows can cover a chunk without a ring.
    pub(crate) fn coverable_end(&self, tables: &Tables) -> usize {
        let ends = self.windows.iter().zip(&tables.windows).map(|(pool, table)| table.end() + pool.lendable());
        ends.min().map_or(usize::MAX, |pages| pages * self.page_tokens())
    }

    /// Grows the session's windows up to position `end`. Returns false and changes nothing if a pool is too small.
    pub(crate) fn cover(&mut self, tables: &mut Tables, end: usize, forks: Forks) -> bool {
        let plans = self.windows.iter().zip(&tables.windows).map(|(pool, table)| pool.plan_ring(table, end, forks));
        let Some(plans) = plans.collect::<Option<Vec<_>>>() else { return false };
        for (window, (table, transient)) in tables.windows.iter_mut().zip(plans).enumerate() {
            table.transient.extend(transient);
            // For each place in the ring, the entry of `held` that has its page.
            let mut ring = BTreeMap::new();
            for index in table.end()..end.div_ceil(self.page_tokens()) {
                let length = table.held.pages().len();
                if !table.keeps(index) {
                    let first = *ring.entry(index % self.windows[window].ring_pages()).or_insert(length);
                    if first < length {
                        self.windows[window].pages.repeat(&mut table.held, first);
                        continue;
                    }
                }
                self.free_window_pages(window, 1);
                self.windows[window].pages.grow(&mut table.held, length + 1);
            }
        }
        true
    }

    /// Releases the ring of a chunk that started at `position` and did not finish.
    pub(crate) fn discard_ring(&mut self, tables: &mut Tables, position: usize) {
        let page = position / self.page_tokens();
        for (pool, table) in self.windows.iter_mut().zip(&mut tables.windows) {
            if let Some(first) = table.transient.split_off(&page).first() {
                pool.pages.cut(&mut table.held, first - table.first);
            }
        }
    }
}
