//! The pools of an engine: pages for full attention and for each sliding window, and slots for recurrent layers.
//!
//! The *full pool* serves full attention. It has a page for every position of a session, and identifies prefixes for
//! all pools: a window page is cached under the key of the full-pool page for the same positions. In a window pool, a
//! session holds only the pages from the start of its window onwards, and at most [`Window::session_pages`]. A prefix
//! is a hit only if the window pages at its end are still cached, and recurrent layers have a
//! [snapshot](super::state_pool) there.
//!
//! The window and state pools are too small to cache every position, so they keep only the most valuable *resume
//! points* (`points`).

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    ops::Range,
};

use coel_common::slots::StateSlots;

use super::{
    pages::{PageTable, Pages},
    results::Origin,
    retention::{ChatId, Forks, Point, Retention},
    state_pool::{Pass, StatePool, StateTable},
};
use crate::nn::{kv_cache::WindowPages, window::Window};

mod chunks;
mod copies;
mod points;
mod ring;

pub(super) use copies::{PageChain, Targets};

/// Fills the page table entries that have slid out of the window.
const PLACEHOLDER: u32 = 0;

#[derive(Debug)]
struct WindowPool {
    window: Window,
    pages: Pages<()>,
}

impl WindowPool {
    /// The pages that rows after the first `end` pages attend to.
    fn seen(&self, end: usize) -> Range<usize> {
        self.window.first_page(end * self.pages.page_tokens())..end
    }

    /// The number of pages that `table` lacks when the full table has `end` pages.
    fn missing(&self, table: &WindowTable, end: usize) -> usize {
        let most = self.window.session_pages().saturating_add(table.extra);
        (end - table.first).min(most).saturating_sub(table.held.pages().len())
    }
}

/// A session's pages in one window pool.
#[derive(Debug, Default)]
struct WindowTable {
    /// The index, in the full table, of the first page of `held`.
    first: usize,
    held: PageTable,
    /// Pages beyond [`Window::session_pages`], for a chunk that is longer than a batch.
    extra: usize,
    /// The indices, in the full table, of the pages that share a [ring]. Later rows overwrite them.
    transient: BTreeSet<usize>,
}

/// A session's pages in all pools.
#[derive(Debug, Default)]
pub(super) struct Tables {
    full: PageTable,
    /// Empty while the session has no pages.
    windows: Vec<WindowTable>,
    /// Set while the session has pages, if the engine has recurrent layers.
    state: Option<StateTable>,
    /// Set from the session's [admission](Pools::admit) until it releases all pages.
    chat: Option<ChatId>,
    /// The forks of that chat's latest prompt.
    forks: Forks,
}

impl Tables {
    /// The pages in the full pool.
    pub(super) fn pages(&self) -> &[u32] {
        self.full.pages()
    }

    pub(super) fn has_state(&self) -> bool {
        self.state.is_some()
    }

    /// See [`StateTable::journal_start`].
    pub(super) fn journal_start(&self) -> Option<usize> {
        self.state.as_ref()?.journal_start()
    }

    /// The table of each window pool, padded to start at the session's first page. The state slots, if any, come last.
    pub(super) fn window_pages(&self) -> WindowPages {
        let padded = |table: &WindowTable| {
            iter::repeat_n(PLACEHOLDER, table.first).chain(table.held.pages().iter().copied()).collect()
        };
        self.windows.iter().map(padded).chain(self.state.as_ref().map(|state| state.slots().to_vec())).collect()
    }
}

/// A prefix in the cache.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) tables: Tables,
    /// Kernel classes and precisions that computed it.
    pub(super) origin: Origin,
    /// The page key of each of its pages.
    pub(super) arrangements: Vec<u64>,
    /// The keys of the pages that match in the full pool. The prefix is shorter if another pool lacks part of it.
    pub(super) matched: Vec<u64>,
}

/// The pool that has too few pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shortage {
    Full,
    /// A window pool, while the full pool has enough.
    Window,
    /// All recurrent-state slots are reserved by running sessions.
    Slots,
}

#[derive(Debug)]
pub(super) struct Pools {
    full: Pages<Origin>,
    windows: Vec<WindowPool>,
    state: Option<StatePool>,
    state_sessions_max: Option<usize>,
    retention: Retention,
    /// The resume points, each with its pages in every window pool.
    points: BTreeMap<Point, Vec<Vec<u32>>>,
}

impl Pools {
    pub(super) fn new(tokens: usize, page_tokens: usize, windows: impl IntoIterator<Item = Window>) -> Self {
        let full = Pages::for_tokens(tokens, page_tokens);
        let pool = |window: Window| {
            let tokens = window.pool_pages(full.total()) * page_tokens;
            WindowPool { window, pages: Pages::for_tokens(tokens, page_tokens) }
        };
        let windows = windows.into_iter().map(pool).collect();
        Self {
            windows,
            full,
            state: None,
            state_sessions_max: None,
            retention: Retention::new(page_tokens),
            points: BTreeMap::new(),
        }
    }

    /// Limits the sessions of a later [`with_state`](Self::with_state).
    pub(super) fn with_state_limit(self, state_sessions_max: Option<usize>) -> Self {
        Self { state_sessions_max, ..self }
    }

    fn slots_for(&self, pages: usize) -> StateSlots {
        crate::budget::slots::state_slots(pages * self.page_tokens(), self.state_sessions_max)
    }

    /// Adds state slots for recurrent layers if `has_state` is set.
    pub(super) fn with_state(self, has_state: bool) -> Self {
        let size = self.slots_for(self.full.total());
        Self { state: has_state.then(|| StatePool::new(size, self.page_tokens())), ..self }
    }

    /// Empty pools for the same layers.
    pub(super) fn resized(&self, tokens: usize) -> Self {
        let windows = self.windows.iter().map(|pool| pool.window);
        Self::new(tokens, self.page_tokens(), windows)
            .with_state_limit(self.state_sessions_max)
            .with_state(self.state.is_some())
    }

    pub(super) fn full(&self) -> &Pages<Origin> {
        &self.full
    }

    pub(super) fn page_tokens(&self) -> usize {
        self.full.page_tokens()
    }

    /// The pages that sessions hold in each window pool.
    #[cfg(test)]
    pub(super) fn window_pages_used(&self) -> Vec<usize> {
        self.windows.iter().map(|pool| pool.pages.used()).collect()
    }

    /// The slots of recurrent state that sessions hold.
    #[cfg(test)]
    pub(super) fn slots_used(&self) -> usize {
        self.state.as_ref().map_or(0, StatePool::used)
    }

    /// Grows the full table to at least `wanted` pages, and each window table up to its limit. Reserves the slots of
    /// recurrent state. Changes nothing on error.
    pub(super) fn grow(&mut self, tables: &mut Tables, wanted: usize) -> Result<(), Shortage> {
        self.check_space(tables, wanted)?;
        if let (Some(pool), Some(table)) = (&mut self.state, &mut tables.state) {
            pool.start(table);
        }
        self.full.grow(&mut tables.full, wanted);
        let end = tables.pages().len();
        for (index, table) in tables.windows.iter_mut().enumerate() {
            let missing = self.windows[index].missing(table, end);
            self.free_window_pages(index, missing);
            let length = table.held.pages().len() + missing;
            self.windows[index].pages.grow(&mut table.held, length);
        }
        Ok(())
    }

    /// Registers a session with the eviction policy, and [grows](Self::grow) its tables for the first time. `tables`
    /// and `matched` come from [`find`](Self::find).
    pub(super) fn admit(
        &mut self,
        tables: &mut Tables,
        wanted: usize,
        matched: &[u64],
        forks: Forks,
    ) -> Result<(), Shortage> {
        self.check_space(tables, wanted)?;
        // Open the chat before growing, so that the pages that it no longer needs are evicted first.
        self.open_chat(tables, matched, forks);
        self.grow(tables, wanted)
    }

    fn check_space(&self, tables: &Tables, wanted: usize) -> Result<(), Shortage> {
        let end = wanted.max(tables.pages().len());
        if end - tables.pages().len() > self.full.available() {
            return Err(Shortage::Full);
        }
        let mut windows = self.windows.iter().zip(&tables.windows);
        if windows.any(|(pool, table)| pool.missing(table, end) > pool.pages.available()) {
            return Err(Shortage::Window);
        }
        match (&self.state, &tables.state) {
            (Some(pool), Some(table)) if !table.is_running() && !pool.has_space() => Err(Shortage::Slots),
            _ => Ok(()),
        }
    }

    /// Whether every window pool could serve a session of `pages` pages that shares none with others.
    pub(super) fn fits_unshared(&self, pages: usize) -> bool {
        self.windows.iter().all(|pool| pages.min(pool.window.session_pages()) <= pool.pages.available())
    }

    /// Releases the window pages that no row from `position` on attends to, and returns whether there were any.
    pub(super) fn slide(&mut self, tables: &mut Tables, position: usize) -> bool {
        let mut released = false;
        for (pool, table) in self.windows.iter_mut().zip(&mut tables.windows) {
            let count = pool.window.first_page(position).saturating_sub(table.first);
            pool.pages.cut_front(&mut table.held, count);
            table.first += count;
            table.transient.retain(|index| *index >= table.first);
            released |= count > 0;
        }
        released
    }

    /// Truncates to the last reachable position up to `limit`, and returns that position.
    pub(super) fn roll_back(&mut self, tables: &mut Tables, limit: usize) -> usize {
        let Some(position) = self.reachable(tables, limit) else {
            self.cut(tables, 0);
            return 0;
        };
        if let (Some(pool), Some(table)) = (&self.state, &mut tables.state) {
            pool.roll_back(table, position);
        }
        let whole_pages = position / self.page_tokens();
        // The page that holds `position` is kept only if it can still be written.
        let kept = if self.is_cached(tables, whole_pages) { whole_pages } else { whole_pages + 1 };
        self.cut(tables, kept);
        position
    }

    /// The last position up to `limit` from which the session can continue with what it holds.
    fn reachable(&self, tables: &Tables, limit: usize) -> Option<usize> {
        let state_at = |limit| tables.state.as_ref().map_or(Some(limit), |state| state.reachable(limit));
        let mut position = state_at(limit)?;
        // A cached page is read-only, so its rows are recomputed on a new one.
        if self.is_cached(tables, position / self.page_tokens()) {
            position -= position % self.page_tokens();
        }
        let mut windows = self.windows.iter().zip(&tables.windows);
        let windows_are_intact = windows.all(|(pool, table)| table.first_intact() <= pool.window.first_page(position));
        (windows_are_intact && state_at(position) == Some(position)).then_some(position)
    }

    /// Releases all but the first `kept` pages. Only [`roll_back`](Self::roll_back) passes a nonzero `kept`.
    pub(super) fn cut(&mut self, tables: &mut Tables, kept: usize) {
        if kept == 0 {
            self.close_chat(tables);
        }
        self.full.cut(&mut tables.full, kept);
        for (pool, table) in self.windows.iter_mut().zip(&mut tables.windows) {
            pool.pages.cut(&mut table.held, kept.saturating_sub(table.first));
        }
        if kept == 0 {
            tables.windows.clear();
            if let (Some(pool), Some(table)) = (&mut self.state, tables.state.take()) {
                pool.release(table);
            }
        }
    }

    /// See [`StatePool::chunk_end`].
    pub(super) fn chunk_end(&self, tables: &Tables, end: usize, length: usize, forks: Forks) -> usize {
        match (&self.state, &tables.state) {
            (Some(pool), Some(table)) => pool.chunk_end(table, end, length, forks),
            _ => end,
        }
    }

    /// Prepares for a batch that computes the session's `rows`.
    pub(super) fn begin(&mut self, tables: &mut Tables, rows: Range<usize>, pass: Pass) {
        if let (Pass::Final(forks), Some(chat)) = (pass, tables.chat) {
            // Only a prompt's chunk contains this position, so decode steps do not move the chat's forks.
            let position = forks.repeated() - forks.repeated() % self.page_tokens();
            if rows.contains(&position) {
                tables.forks = forks;
                self.retention.set_forks(chat, forks);
                self.add_point(chat, position);
            }
        }
        if let Some(table) = &mut tables.state {
            self.begin_state(table, rows, pass);
        }
    }

    fn begin_state(&mut self, table: &mut StateTable, rows: Range<usize>, pass: Pass) {
        let Some(pool) = &mut self.state else { return };
        let needs_slot = pool.begin(table, rows, pass);
        if needs_slot {
            self.free_slot();
            if let Some(pool) = &mut self.state {
                pool.allocate(table);
            }
        }
    }

    /// Ends a batch that computed up to `position`. The pages that it filled must already be [cached](Self::cache)
    /// where possible.
    pub(super) fn end(&mut self, tables: &mut Tables, position: usize) {
        let Some(table) = &mut tables.state else { return };
        let was_tentative = table.end_tentative(position);
        if !was_tentative {
            self.commit(tables, position);
            self.commit_snapshots(tables);
        }
    }

    /// Commits the recurrent state after the journaled rows up to `end`. `replay` reads one slot, applies the given
    /// rows, and writes another.
    pub(super) fn accept<E>(
        &mut self,
        tables: &mut Tables,
        end: usize,
        mut replay: impl FnMut(Range<usize>, [u32; 2]) -> Result<(), E>,
    ) -> Result<(), E> {
        // Stop at the last page boundary first, because the state there becomes a snapshot.
        let page_boundary = end - end % self.page_tokens();
        for stop in [page_boundary, end] {
            let Some(table) = &mut tables.state else { break };
            let Some(start) = table.journal_start().filter(|start| *start < stop) else { continue };
            if !table.has_written(stop) {
                self.begin_state(table, start..stop, Pass::Replay);
                replay(start..stop, table.slots())?;
            }
            self.commit(tables, stop);
        }
        Ok(())
    }

    fn commit(&mut self, tables: &mut Tables, position: usize) {
        let page_tokens = self.page_tokens();
        if let (Some(pool), Some(table)) = (&mut self.state, &mut tables.state) {
            let last_page = (position - 1) / page_tokens;
            let ends_cached_page = position.is_multiple_of(page_tokens) && self.full.is_cached(&tables.full, last_page);
            let key = if ends_cached_page {
                let (key, _) = self.full.cached(&tables.full, last_page);
                Some(key)
            } else {
                None
            };
            pool.commit(table, position, key);
            if ends_cached_page && let Some(chat) = tables.chat {
                self.add_point(chat, position);
            }
        }
    }

    /// Like [`Pages::cache`], in every pool.
    pub(super) fn cache(&mut self, tables: &mut Tables, index: usize, arrangement: u64, tokens: &[u32], by: Origin) {
        self.full.cache(&mut tables.full, index, arrangement, tokens, by);
        self.cache_windows(tables, index);
        if let Some(chat) = tables.chat {
            self.extend_chat(chat, index, self.key_at(&tables.full, index));
        }
    }

    /// Caches the session's `index`-th page in the windows that reach back to it.
    fn cache_windows(&mut self, tables: &mut Tables, index: usize) {
        let key = self.key_at(&tables.full, index);
        for (pool, table) in self.windows.iter_mut().zip(&mut tables.windows).filter(|(_, it)| it.keeps(index)) {
            pool.pages.cache_under(&mut table.held, index - table.first, key, ());
        }
    }

    /// The key of the cached page at `index` in a table of the full pool.
    fn key_at(&self, table: &PageTable, index: usize) -> u64 {
        let (key, _) = self.full.cached(table, index);
        key
    }

    /// Whether the session's `index`-th pages are cached, and so must not be written.
    fn is_cached(&self, tables: &Tables, index: usize) -> bool {
        self.full.is_cached(&tables.full, index)
    }

    /// The length, in pages, of the longest prefix of `keys` from which a session can continue.
    pub(super) fn resumable(&self, keys: &[u64]) -> usize {
        // Shortening the prefix for one pool can make it unusable in another, so repeat until all pools accept it.
        let mut found = keys.len();
        loop {
            if let Some(pool) = &self.state {
                found = keys[..found].iter().rposition(|key| pool.offers(*key)).map_or(0, |last| last + 1);
            }
            // Skip the shorter prefixes whose window contains the same missing page.
            let last_missing =
                |pool: &WindowPool| pool.seen(found).rfind(|index| pool.pages.page_under(keys[*index]).is_none());
            let Some(missing) = self.windows.iter().find_map(last_missing) else { return found };
            found = missing;
        }
    }

    /// The cached pages of the longest prefix of `tokens` from which a session can continue. See [`Pages::path`].
    pub(super) fn find(&mut self, tokens: &[u32], known: &[u64], usable: &[u64]) -> Found {
        let mut arrangements = self.full.path(tokens, known, usable);
        let tokens = &tokens[..arrangements.len() * self.page_tokens()];
        let mut full = self.full.find(tokens, |index| arrangements[index], |_| {});
        let keys: Vec<u64> = (0..full.pages().len()).map(|index| self.key_at(&full, index)).collect();
        let found = self.resumable(&keys);
        arrangements.truncate(found);
        let state = self.state.as_mut().map(|pool| pool.find(&keys[..found]));
        self.full.cut(&mut full, found);
        let windows = self.windows.iter_mut().map(|pool| {
            let seen = pool.seen(found);
            WindowTable { first: seen.start, held: pool.pages.find_keys(&keys[seen]), ..WindowTable::default() }
        });
        let tables = Tables { full, windows: windows.collect(), state, ..Tables::default() };
        let origin = self.origin_of(tables.pages());
        Found { tables, origin, arrangements, matched: keys }
    }

    /// The combined origin of cached `pages`.
    pub(super) fn origin_of(&self, pages: &[u32]) -> Origin {
        let mut origin = Origin::default();
        pages.iter().for_each(|page| origin.add(self.full.note(*page)));
        origin
    }
}
