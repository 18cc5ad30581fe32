//! Applies the [eviction policy](crate::serve::retention) to the pools.
//!
//! A resume point keeps a snapshot and the pages of every window at its position. Each part is useless without the
//! others, so a point is dropped from all pools at once. Its parts then stay cached until their space is reused.
//!
//! Invariant: a window pool or the state pool evicts a page or snapshot only after all points that use it are dropped.

use super::{Pools, Tables, WindowPool};
use crate::{
    nn::kv_cache::{CachePool, Carried},
    serve::retention::{ChatId, Forks, Point, STRIDE},
};

impl Pools {
    /// Starts the chat of a session that holds only cached pages. `matched` has the keys of its longest match.
    pub(super) fn open_chat(&mut self, tables: &mut Tables, matched: &[u64], forks: Forks) {
        let held = Vec::from_iter((0..tables.pages().len()).map(|index| self.key_at(&tables.full, index)));
        let resumed = held.len() * self.page_tokens();
        let keys = if matched.starts_with(&held) { matched.to_vec() } else { held };
        self.keep_full(&keys, true);
        let (chat, replaced) = self.retention.open(keys, forks);
        self.keep_full(&replaced, false);
        tables.chat = Some(chat);
        tables.forks = forks;
        for position in self.retention.wanted(chat).into_iter().chain([resumed]) {
            self.add_point(chat, position);
        }
    }

    /// Adds a newly cached page to a chat.
    pub(super) fn extend_chat(&mut self, chat: ChatId, index: usize, key: u64) {
        self.keep_full(&[key], true);
        let replaced = self.retention.extend(chat, index, key);
        self.keep_full(&replaced, false);
        let end = (index + 1) * self.page_tokens();
        let is_first_after_stride = end % STRIDE < self.page_tokens();
        if is_first_after_stride || self.retention.wanted(chat).contains(&end) {
            self.add_point(chat, end);
        }
    }

    /// Ends a session's chat, before it releases its pages.
    pub(super) fn close_chat(&mut self, tables: &mut Tables) {
        let Some(chat) = tables.chat.take() else { return };
        if let Some(last) = (0..tables.pages().len()).rfind(|index| self.is_cached(tables, *index)) {
            self.add_point(chat, (last + 1) * self.page_tokens());
        }
        let forgotten = self.retention.close(chat, |key| self.full.page_of(key).is_some());
        self.keep_full(&forgotten, false);
        self.drop_unreachable();
    }

    /// Adds or removes a chat's eviction protection on full-pool pages. They need no ranking, since each saves the same
    /// number of tokens.
    fn keep_full(&mut self, keys: &[u64], is_kept: bool) {
        for key in keys {
            if let Some(page) = self.full.page_of(*key) {
                self.full.keep(page, is_kept);
            }
        }
    }

    /// Makes the page boundary at `position` a resume point, if its window pages and state snapshot are all cached.
    pub(super) fn add_point(&mut self, chat: ChatId, position: usize) {
        let Some(keys) = self.retention.keys(chat).get(..position / self.page_tokens()) else { return };
        let Some(&key) = keys.last() else { return };
        let point = Point { position, key };
        let is_possible = match &self.state {
            Some(pool) => pool.has(key),
            // With full attention alone, a session can resume at any page, so there are no points.
            None => !self.windows.is_empty(),
        };
        if !is_possible || self.points.contains_key(&point) {
            return;
        }
        let window = |pool: &WindowPool| -> Option<Vec<u32>> {
            keys[pool.window.first_page(position)..].iter().map(|key| pool.pages.page_under(*key)).collect()
        };
        let Some(pages) = self.windows.iter().map(window).collect::<Option<Vec<_>>>() else { return };
        self.keep_parts(point, &pages, true);
        self.points.insert(point, pages);
    }

    fn drop_point(&mut self, point: Point) {
        let pages = self.points.remove(&point).expect("the point exists");
        self.keep_parts(point, &pages, false);
    }

    fn keep_parts(&mut self, point: Point, pages: &[Vec<u32>], is_kept: bool) {
        for (pool, pages) in self.windows.iter_mut().zip(pages) {
            pages.iter().for_each(|page| pool.pages.keep(*page, is_kept));
        }
        if let Some(pool) = &mut self.state {
            pool.keep(point.key, is_kept);
        }
    }

    /// Drops the points whose prefix the full pool has evicted.
    fn drop_unreachable(&mut self) {
        let lost = self.points.keys().copied().filter(|point| self.full.page_of(point.key).is_none());
        for point in Vec::from_iter(lost) {
            self.drop_point(point);
        }
    }

    /// Drops points until window pool `index` has `count` spare pages. That many must be available.
    pub(super) fn free_window_pages(&mut self, index: usize, count: usize) {
        if self.windows[index].pages.spare() < count {
            self.drop_unreachable();
        }
        while self.windows[index].pages.spare() < count {
            let pool = &self.windows[index].pages;
            // A point that shares all its pages with other points counts as one page: dropping it frees nothing yet,
            // but lets the next eviction free more.
            let size = |pages: &[u32]| {
                let unused = || pages.iter().filter_map(|page| pool.keepers_of_unused(*page));
                let has_unused = unused().next().is_some();
                has_unused.then(|| unused().filter(|keepers| *keepers == 1).count().max(1))
            };
            let points = Vec::from_iter(self.points.iter().map(|(point, pages)| (*point, size(&pages[index]))));
            let (point, _) = self.retention.cheapest(&points).expect("points keep the other available pages");
            self.drop_point(point);
        }
    }

    /// Drops points until a state slot is spare. Points that save no prefill are always dropped, so that their slots
    /// are reused before untouched slots, which take no physical memory yet.
    pub(super) fn free_slot(&mut self) {
        self.drop_unreachable();
        while let Some(pool) = &self.state {
            let points = self.points.keys().map(|point| (*point, pool.is_unused(point.key).then_some(1)));
            match self.retention.cheapest(&Vec::from_iter(points)) {
                Some((point, saving)) if saving == 0.0 || pool.spare().is_none() => self.drop_point(point),
                _ => break,
            }
        }
    }

    /// Resizes the pools, which no session may use, and evicts only what exceeds them.
    pub(in crate::serve) fn resize(&mut self, pages: usize) -> Carried {
        let mut carried = vec![(CachePool::Full, self.full.resize(pages))];
        self.drop_unreachable();
        let slots = self.slots_for(pages);
        while self.state.is_some() && self.points.len() > slots.total() {
            let points = Vec::from_iter(self.points.keys().map(|point| (*point, Some(1))));
            let (point, _) = self.retention.cheapest(&points).expect("there are points");
            self.drop_point(point);
        }
        for index in 0..self.windows.len() {
            let total = self.windows[index].window.pool_pages(pages);
            let excess = self.windows[index].pages.total().saturating_sub(total);
            self.free_window_pages(index, excess);
            let kept = self.windows[index].pages.resize(total);
            // A page's new index is its position in `kept`.
            for page in self.points.values_mut().flat_map(|pages| &mut pages[index]) {
                *page = kept.partition_point(|old| *old < *page) as u32;
            }
            carried.push((CachePool::Window(index), kept));
        }
        carried.extend(self.state.as_mut().map(|pool| (CachePool::State, pool.resize(slots))));
        carried
    }
}
