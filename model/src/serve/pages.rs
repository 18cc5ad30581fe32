//! The KV page allocator and its prefix cache.
//!
//! [`Pages`] tracks a fixed number of equal pages, and a [`PageTable`] lists one session's pages in order. A full page
//! can be [cached](Pages::cache), which makes it read-only and shareable between sequences with the same prefix.
//! Unreferenced cached pages are evicted when their space is needed, so the prefix cache takes no memory beyond the
//! pool. Eviction is in LRU order, starting with the pages that the eviction policy does not keep. The kernels define
//! the layout within a page.
//!
//! Invariants: a page is free, in one table, or cached and in any number of tables. Lookups compare the full key
//! ([`Contents`]), so a hash collision cannot return another sequence's page.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    iter,
    sync::Arc,
};

/// One session's pages. Page `i` stores the positions from `i * page_tokens`. A table cannot be cloned, and only
/// [`Pages::cut`] frees its pages.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PageTable(Vec<u32>);

impl PageTable {
    pub fn pages(&self) -> &[u32] {
        &self.0
    }
}

/// The prefix-cache key: everything that a page's contents depend on.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Contents {
    /// The [`Cached::number`] of the previous page; 0 for the first page of a sequence.
    after: u64,
    /// See [`EngineState::arrangement`](super::state::EngineState::arrangement).
    arrangement: u64,
    tokens: Box<[u32]>,
}

impl Contents {
    /// The contents of a page that is [cached under](Pages::cache_under) `key`. Only `after` is used, to hold the key.
    fn of_key(key: u64) -> Self {
        Self { after: key, arrangement: 0, tokens: Box::default() }
    }
}

#[derive(Debug)]
struct Cached<T> {
    /// Identifies this cache entry, and is never reused. Other modules know it as the page's [key](Pages::cached).
    number: u64,
    contents: Arc<Contents>,
    note: T,
    /// The clock when it last left all tables. This is its key in the LRU list.
    released_at: u64,
    /// The number of chats or resume points that [keep](Pages::keep) it.
    keepers: u32,
}

#[derive(Debug)]
struct Page<T> {
    /// Reference count.
    tables: u32,
    cached: Option<Cached<T>>,
}

/// A pool of pages. Each cached page carries a note of type `T`.
#[derive(Debug)]
pub struct Pages<T> {
    page_tokens: usize,
    pages: Vec<Page<T>>,
    /// LIFO: a recently used page is warm in the hardware caches, and an untouched one takes no physical memory.
    free: Vec<u32>,
    /// Cached pages in no table, in LRU order.
    unused: BTreeMap<u64, u32>,
    /// The keys in `unused` of the pages that have no keeper.
    unkept: BTreeSet<u64>,
    by_contents: HashMap<Arc<Contents>, u32>,
    /// All cached pages, by number.
    numbers: HashMap<u64, u32>,
    /// A logical clock that ticks when a page is cached or released.
    clock: u64,
}

/// The number of pages needed for `tokens`.
pub fn pages_for(tokens: usize, page_tokens: usize) -> usize {
    tokens.div_ceil(page_tokens)
}

impl<T> Pages<T> {
    /// A pool of at least `tokens` tokens: a whole number of pages.
    pub fn for_tokens(tokens: usize, page_tokens: usize) -> Self {
        let total = pages_for(tokens, page_tokens);
        let free = (0..u32::try_from(total).expect("a pool has fewer than 2^32 pages")).rev().collect();
        let pages = (0..total).map(|_| Page { tables: 0, cached: None }).collect();
        Self {
            page_tokens,
            pages,
            free,
            unused: BTreeMap::new(),
            unkept: BTreeSet::new(),
            by_contents: HashMap::new(),
            numbers: HashMap::new(),
            clock: 0,
        }
    }

    /// Resizes a pool that no table uses, and evicts the pages that exceed it. The others move to its start. Returns
    /// their old indices, in ascending order.
    pub(super) fn resize(&mut self, total: usize) -> Vec<u32> {
        assert_eq!(self.used(), 0, "sessions release their pages before a resize");
        for _ in total..self.unused() {
            self.evict();
        }
        let kept = Vec::from_iter((0..self.total() as u32).filter(|page| self.number(*page).is_some()));
        let listed = self.unused.values_mut().chain(self.by_contents.values_mut()).chain(self.numbers.values_mut());
        // A page's new index is its position in `kept`.
        for page in listed {
            *page = kept.partition_point(|old| *old < *page) as u32;
        }
        self.pages.retain(|page| page.cached.is_some());
        self.pages.resize_with(total, || Page { tables: 0, cached: None });
        self.free = (kept.len() as u32..total as u32).rev().collect();
        kept
    }

    pub fn page_tokens(&self) -> usize {
        self.page_tokens
    }

    pub fn total(&self) -> usize {
        self.pages.len()
    }

    /// Pages in no table, whether free or evictable.
    pub fn available(&self) -> usize {
        self.free.len() + self.unused.len()
    }

    /// Pages in tables.
    pub fn used(&self) -> usize {
        self.total() - self.available()
    }

    /// Cached pages in no table.
    pub fn unused(&self) -> usize {
        self.unused.len()
    }

    /// Grows a table to `wanted` pages. Returns false and changes nothing if too few are available.
    pub fn grow(&mut self, table: &mut PageTable, wanted: usize) -> bool {
        let missing = wanted.saturating_sub(table.0.len());
        if missing > self.available() {
            return false;
        }
        for _ in 0..missing {
            let page = self.free.pop().unwrap_or_else(|| self.evict());
            self.pages[page as usize].tables = 1;
            table.0.push(page);
        }
        true
    }

    /// Appends a table's uncached page `index` to it once more. That page must never be cached.
    pub(super) fn repeat(&mut self, table: &mut PageTable, index: usize) {
        let page = table.0[index];
        self.hold(page);
        table.0.push(page);
    }

    /// Releases all but the first `kept` pages.
    pub fn cut(&mut self, table: &mut PageTable, kept: usize) {
        // In reverse, so that later pages are evicted first: they are useless without the earlier ones.
        table.0.drain(kept.min(table.0.len())..).rev().for_each(|page| self.release(page));
    }

    /// Releases the first `count` pages.
    pub(super) fn cut_front(&mut self, table: &mut PageTable, count: usize) {
        table.0.drain(..count).for_each(|page| self.release(page));
    }

    /// Drops one reference to a page.
    fn release(&mut self, page: u32) {
        let state = &mut self.pages[page as usize];
        state.tables -= 1;
        match (state.tables, &mut state.cached) {
            (0, Some(cached)) => {
                self.clock += 1;
                cached.released_at = self.clock;
                self.unused.insert(self.clock, page);
                if cached.keepers == 0 {
                    self.unkept.insert(self.clock);
                }
            }
            (0, None) => self.free.push(page),
            _ => {}
        }
    }

    /// Caches page `index` of a table. `tokens` must fill the page, and all earlier pages must be cached. If an
    /// identical page is already cached, it replaces this one in the table.
    pub fn cache(&mut self, table: &mut PageTable, index: usize, arrangement: u64, tokens: &[u32], note: T) {
        assert_eq!(tokens.len(), self.page_tokens, "only full pages are cached");
        let after = if index == 0 { 0 } else { self.number(table.0[index - 1]).expect("the previous page is cached") };
        self.cache_contents(table, index, Contents { after, arrangement, tokens: tokens.into() }, note);
    }

    /// Like [`cache`](Self::cache), but identifies the page by `key`, the [key](Self::cached) of a page in another
    /// pool.
    pub(super) fn cache_under(&mut self, table: &mut PageTable, index: usize, key: u64, note: T) {
        self.cache_contents(table, index, Contents::of_key(key), note);
    }

    fn cache_contents(&mut self, table: &mut PageTable, index: usize, contents: Contents, note: T) {
        let page = table.0[index];
        let contents = Arc::new(contents);
        if let Some(&same) = self.by_contents.get(&contents) {
            if same != page {
                self.hold(same);
                table.0[index] = same;
                self.pages[page as usize].tables = 0;
                self.free.push(page);
            }
            return;
        }
        self.clock += 1;
        self.by_contents.insert(contents.clone(), page);
        self.numbers.insert(self.clock, page);
        self.pages[page as usize].cached =
            Some(Cached { number: self.clock, contents, note, released_at: 0, keepers: 0 });
    }

    /// Whether page `index` of a table is cached, and therefore read-only.
    pub fn is_cached(&self, table: &PageTable, index: usize) -> bool {
        table.0.get(index).is_some_and(|page| self.number(*page).is_some())
    }

    /// Returns a table of the longest cached prefix of `tokens`. `arrangement` gives the required arrangement by page
    /// index, and `note` is called with each page's note.
    pub fn find(&mut self, tokens: &[u32], arrangement: impl Fn(usize) -> u64, mut note: impl FnMut(&T)) -> PageTable {
        let mut table = PageTable::default();
        let mut after = 0;
        for (index, tokens) in tokens.chunks_exact(self.page_tokens).enumerate() {
            let contents = Contents { after, arrangement: arrangement(index), tokens: tokens.into() };
            let Some(&page) = self.by_contents.get(&contents) else { break };
            self.hold(page);
            table.0.push(page);
            let cached = self.pages[page as usize].cached.as_ref().expect("a page found by its contents is cached");
            after = cached.number;
            note(&cached.note);
        }
        table
    }

    /// The arrangement of each page of the longest cached prefix of `tokens`. The first pages must have the `known`
    /// arrangements, and later ones any of the `usable`. Among equally long prefixes, earlier entries of `usable` win.
    pub(super) fn path(&self, tokens: &[u32], known: &[u64], usable: &[u64]) -> Vec<u64> {
        // The numbers of the last pages of all matching prefixes of the current length.
        let mut ends = vec![0];
        for (index, tokens) in tokens.chunks_exact(self.page_tokens).enumerate() {
            let mut contents = Contents { after: 0, arrangement: 0, tokens: tokens.into() };
            let mut next = Vec::new();
            let allowed = known.get(index).map_or(usable, std::slice::from_ref);
            for after in &ends {
                for arrangement in allowed {
                    contents.after = *after;
                    contents.arrangement = *arrangement;
                    next.extend(self.by_contents.get(&contents).and_then(|page| self.number(*page)));
                }
            }
            if next.is_empty() {
                break;
            }
            ends = next;
        }
        // Follow the preferred prefix back from its last page.
        let cached = |number| self.pages[self.page_of(number)? as usize].cached.as_ref();
        let pages = iter::successors(cached(ends[0]), |page| cached(page.contents.after));
        let mut path = Vec::from_iter(pages.map(|page| page.contents.arrangement));
        path.reverse();
        path
    }

    /// Hides the selected pages from lookups, which also makes the pages after them unreachable. Page tables that
    /// already hold them are unaffected.
    pub(super) fn hide(&mut self, is_hidden: impl Fn(u32) -> bool) {
        self.by_contents.retain(|_, page| !is_hidden(*page));
    }

    /// The note of a cached page.
    pub(super) fn note(&self, page: u32) -> &T {
        &self.pages[page as usize].cached.as_ref().expect("the page is cached").note
    }

    /// The unique key and the note of a table's cached page `index`.
    pub(super) fn cached(&self, table: &PageTable, index: usize) -> (u64, &T) {
        let cached = self.pages[table.0[index] as usize].cached.as_ref().expect("the page is cached");
        (cached.number, &cached.note)
    }

    /// The page with this [key](Self::cached), if it is still cached.
    pub(super) fn page_of(&self, key: u64) -> Option<u32> {
        self.numbers.get(&key).copied()
    }

    /// The page that is [cached under](Self::cache_under) `key`.
    pub(super) fn page_under(&self, key: u64) -> Option<u32> {
        self.by_contents.get(&Contents::of_key(key)).copied()
    }

    /// Adds or removes one keeper of a cached page. A page with keepers is evicted only if none is
    /// [spare](Self::spare).
    pub(super) fn keep(&mut self, page: u32, is_kept: bool) {
        let state = &mut self.pages[page as usize];
        let cached = state.cached.as_mut().expect("only cached pages are kept");
        cached.keepers = if is_kept { cached.keepers + 1 } else { cached.keepers - 1 };
        match (state.tables, cached.keepers) {
            (0, 0) => _ = self.unkept.insert(cached.released_at),
            (0, _) => _ = self.unkept.remove(&cached.released_at),
            _ => {}
        }
    }

    /// The number of keepers of a cached page, if it is in no table.
    pub(super) fn keepers_of_unused(&self, page: u32) -> Option<u32> {
        let state = &self.pages[page as usize];
        let cached = state.cached.as_ref()?;
        (state.tables == 0).then_some(cached.keepers)
    }

    /// Pages that are in no table and have no keeper.
    pub(super) fn spare(&self) -> usize {
        self.free.len() + self.unkept.len()
    }

    /// A table of the pages [cached under](Self::cache_under) `keys`, which must all [exist](Self::page_under).
    pub(super) fn find_keys(&mut self, keys: &[u64]) -> PageTable {
        let pages: Vec<u32> = keys.iter().map(|key| self.by_contents[&Contents::of_key(*key)]).collect();
        pages.iter().for_each(|page| self.hold(*page));
        PageTable(pages)
    }

    fn number(&self, page: u32) -> Option<u64> {
        self.pages[page as usize].cached.as_ref().map(|cached| cached.number)
    }

    /// Adds a reference to a page.
    fn hold(&mut self, page: u32) {
        let state = &mut self.pages[page as usize];
        state.tables += 1;
        if let (1, Some(cached)) = (state.tables, &state.cached) {
            self.unused.remove(&cached.released_at);
            self.unkept.remove(&cached.released_at);
        }
    }

    /// Evicts the least recently used page without a keeper, or else the least recently used of all.
    fn evict(&mut self) -> u32 {
        let unkept = self.unkept.pop_first().and_then(|at| self.unused.remove_entry(&at));
        let (_, page) = unkept.or_else(|| self.unused.pop_first()).expect("a page is available");
        let cached = self.pages[page as usize].cached.take().expect("unused pages are cached");
        // If this page was hidden, another page may now be cached under the same contents. Keep that page's entry.
        if self.by_contents.get(&cached.contents) == Some(&page) {
            self.by_contents.remove(&cached.contents);
        }
        self.numbers.remove(&cached.number);
        page
    }
}

#[cfg(test)]
mod tests;
