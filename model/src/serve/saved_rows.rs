//! The output rows of an engine without the model's last layer, stored in host memory by page of the full KV pool.
//!
//! A row is valid exactly as long as the keys and values of its position, so sharing, caching and eviction need no
//! bookkeeping here.

use std::ops::Range;

pub(super) struct SavedRows {
    width: usize,
    page_tokens: usize,
    /// `[page_tokens, width]` for each page, or empty until the page is first written.
    pages: Vec<Box<[f32]>>,
}

impl SavedRows {
    pub(super) fn new(width: usize, page_tokens: usize) -> Self {
        Self { width, page_tokens, pages: Vec::new() }
    }

    /// Frees all rows.
    pub(super) fn clear(&mut self) {
        self.pages = Vec::new();
    }

    /// Stores `rows` from `position` on, for a session with this page `table`.
    pub(super) fn write(&mut self, table: &[u32], position: usize, rows: &[f32]) {
        for (position, row) in (position..).zip(rows.chunks_exact(self.width)) {
            let (page, values) = self.locate(table, position);
            if self.pages.len() <= page {
                self.pages.resize_with(page + 1, Box::default);
            }
            if self.pages[page].is_empty() {
                self.pages[page] = vec![0.0; self.page_tokens * self.width].into();
            }
            self.pages[page][values].copy_from_slice(row);
        }
    }

    /// The rows at `positions`, which must all have been written.
    pub(super) fn read(&self, table: &[u32], positions: Range<usize>) -> Vec<f32> {
        let mut rows = Vec::with_capacity(positions.len() * self.width);
        for (page, values) in positions.map(|position| self.locate(table, position)) {
            rows.extend_from_slice(&self.pages[page][values]);
        }
        rows
    }

    fn locate(&self, table: &[u32], position: usize) -> (usize, Range<usize>) {
        let start = position % self.page_tokens * self.width;
        (table[position / self.page_tokens] as usize, start..start + self.width)
    }
}
