//! The page pools of an engine: one for full attention, and one for each sliding window.
//!
//! The full pool has a page for every position of a session, and identifies prefixes for all pools: a window page is cached under
//! the full page of the same positions. In a window pool, a session holds only the pages from the start of its window onwards, and
//! at most [`Window::session_pages`]. A prefix is a hit only if the window pages at its end are still cached.

use std::iter;

use super::{
    jobs::Origin,
    pages::{PageTable, Pages},
};
use crate::nn::{kv_cache::WindowPages, window::Window};

/// Stands in a page table for the pages that the window has left.
const PLACEHOLDER: u32 = 0;

#[derive(Debug)]
struct WindowPool {
    window: Window,
    pages: Pages<()>,
}

/// A session's pages in one window pool.
#[derive(Debug, Default)]
struct WindowTable {
    /// The index, in the full table, of the first page of `held`.
    first: usize,
    held: PageTable,
}

/// A session's pages in all pools.
#[derive(Debug, Default)]
pub(super) struct Tables {
    full: PageTable,
    /// Empty while the session has no pages.
    windows: Vec<WindowTable>,
}

impl Tables {
    /// The pages in the full pool.
    pub(super) fn pages(&self) -> &[u32] {
        self.full.pages()
    }

    pub(super) fn window_pages(&self) -> WindowPages {
        let padded = |table: &WindowTable| {
            iter::repeat_n(PLACEHOLDER, table.first).chain(table.held.pages().iter().copied()).collect()
        };
        self.windows.iter().map(padded).collect()
    }
}

/// The pool that has too few pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shortage {
    Full,
    /// The full pool has enough.
    Window,
}

#[derive(Debug)]
pub(super) struct Pools {
    full: Pages<Origin>,
    windows: Vec<WindowPool>,
}

impl Pools {
    pub(super) fn new(tokens: usize, page_tokens: usize, windows: impl IntoIterator<Item = Window>) -> Self {
        let full = Pages::for_tokens(tokens, page_tokens);
        let pool = |window: Window| {
            let tokens = window.pool_pages(full.total()) * page_tokens;
            WindowPool { window, pages: Pages::for_tokens(tokens, page_tokens) }
        };
        Self { windows: windows.into_iter().map(pool).collect(), full }
    }

    /// Empty pools for the same windows.
    pub(super) fn resized(&self, tokens: usize) -> Self {
        Self::new(tokens, self.page_tokens(), self.windows.iter().map(|pool| pool.window))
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

    /// Grows the full table to at least `wanted` pages, and each window table as far along as it may go. Changes nothing on error.
    pub(super) fn grow(&mut self, tables: &mut Tables, wanted: usize) -> Result<(), Shortage> {
        let end = wanted.max(tables.pages().len());
        if end - tables.pages().len() > self.full.available() {
            return Err(Shortage::Full);
        }
        let length = |pool: &WindowPool, table: &WindowTable| (end - table.first).min(pool.window.session_pages());
        let is_short = |(pool, table): (&WindowPool, &WindowTable)| {
            length(pool, table) > table.held.pages().len() + pool.pages.available()
        };
        if self.windows.iter().zip(&tables.windows).any(is_short) {
            return Err(Shortage::Window);
        }
        self.full.grow(&mut tables.full, end);
        for (pool, table) in self.windows.iter_mut().zip(&mut tables.windows) {
            let length = length(pool, table);
            pool.pages.grow(&mut table.held, length);
        }
        Ok(())
    }

    /// Whether every window pool could serve a session of `pages` pages that shares none with others.
    pub(super) fn fits_unshared(&self, pages: usize) -> bool {
        self.windows.iter().all(|pool| pages.min(pool.window.session_pages()) <= pool.pages.available())
    }

    /// Gives back the window pages that no row from `position` on can see, and returns whether there were any.
    pub(super) fn slide(&mut self, tables: &mut Tables, position: usize) -> bool {
        let mut released = false;
        for (pool, table) in self.windows.iter_mut().zip(&mut tables.windows) {
            let count = pool.window.first_page(position).saturating_sub(table.first);
            pool.pages.cut_front(&mut table.held, count);
            table.first += count;
            released |= count > 0;
        }
        released
    }

    /// Whether the session still has all pages that a row at `position` sees.
    pub(super) fn reaches_back_to(&self, tables: &Tables, position: usize) -> bool {
        self.windows.iter().zip(&tables.windows).all(|(pool, table)| table.first <= pool.window.first_page(position))
    }

    /// Gives back all pages from the `kept`-th on. Unless `kept` is 0, the tables must [reach back](Self::reaches_back_to) to it.
    pub(super) fn cut(&mut self, tables: &mut Tables, kept: usize) {
        self.full.cut(&mut tables.full, kept);
        for (pool, table) in self.windows.iter_mut().zip(&mut tables.windows) {
            pool.pages.cut(&mut table.held, kept.saturating_sub(table.first));
        }
        if kept == 0 {
            tables.windows.clear();
        }
    }

    /// Like [`Pages::cache`], in every pool.
    pub(super) fn cache(&mut self, tables: &mut Tables, index: usize, arrangement: u64, tokens: &[u32], by: Origin) {
        self.full.cache(&mut tables.full, index, arrangement, tokens, by);
        let (key, _) = self.full.cached(&tables.full, index);
        for (pool, table) in self.windows.iter_mut().zip(&mut tables.windows) {
            pool.pages.cache_under(&mut table.held, index - table.first, key, ());
        }
    }

    /// Whether the session's `index`-th pages are cached, and so must not be written.
    pub(super) fn is_cached(&self, tables: &Tables, index: usize) -> bool {
        self.full.is_cached(&tables.full, index)
    }

    /// The cached pages of the longest prefix of `tokens` from which a session can continue, and what computed them.
    pub(super) fn find(&mut self, tokens: &[u32], arrangement: impl Fn(usize) -> u64) -> (Tables, Origin) {
        let mut full = self.full.find(tokens, arrangement, |_| {});
        let keys: Vec<u64> = (0..full.pages().len()).map(|index| self.full.cached(&full, index).0).collect();
        let page_tokens = self.page_tokens();
        let seen = |pool: &WindowPool, found: usize| pool.window.first_page(found * page_tokens)..found;
        let mut found = keys.len();
        // Every shorter prefix that includes a missing page sees it too.
        while let Some(missing) =
            self.windows.iter().find_map(|pool| seen(pool, found).rfind(|index| !pool.pages.has_key(keys[*index])))
        {
            found = missing;
        }
        self.full.cut(&mut full, found);
        let windows = self.windows.iter_mut().map(|pool| {
            let seen = seen(pool, found);
            WindowTable { first: seen.start, held: pool.pages.find_keys(&keys[seen]) }
        });
        let tables = Tables { full, windows: windows.collect() };
        let origin = self.origin(&tables, found);
        (tables, origin)
    }

    /// What computed a session's first `count` pages, which are cached.
    pub(super) fn origin(&self, tables: &Tables, count: usize) -> Origin {
        let mut origin = Origin::default();
        (0..count).for_each(|index| origin.add(self.full.cached(&tables.full, index).1));
        origin
    }
}
