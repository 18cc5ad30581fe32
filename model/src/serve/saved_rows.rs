//! The output rows of an engine without the model's last layer, stored in host memory by page of the full KV pool.
//!
//! A row is valid exactly as long as the keys and values of its position, so sharing, caching and eviction need no
//! bookkeeping here. The exception is a page that was restored from a stage with another last layer: it has no rows.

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

    /// Keeps only these pages, renumbered from 0.
    pub(super) fn keep(&mut self, pages: &[u32]) {
        self.pages = pages.iter().map(|page| std::mem::take(self.slot(*page))).collect();
    }

    /// Stores `rows` from `position` on, for a session with this page `table`.
    pub(super) fn write(&mut self, table: &[u32], position: usize, rows: &[f32]) {
        for (position, row) in (position..).zip(rows.chunks_exact(self.width)) {
            let (page, values) = self.locate(table, position);
            let length = self.page_tokens * self.width;
            let stored = self.slot(page);
            if stored.is_empty() {
                *stored = vec![0.0; length].into();
            }
            stored[values].copy_from_slice(row);
        }
    }

    /// The rows at `positions`. The error is the index in `table` of the first page that has none.
    pub(super) fn read(&self, table: &[u32], positions: Range<usize>) -> Result<Vec<f32>, usize> {
        let mut rows = Vec::with_capacity(positions.len() * self.width);
        for position in positions {
            let (page, values) = self.locate(table, position);
            rows.extend_from_slice(&self.page(page).ok_or(position / self.page_tokens)?[values]);
        }
        Ok(rows)
    }

    pub(super) fn page(&self, page: u32) -> Option<&[f32]> {
        self.pages.get(page as usize).map(|rows| &rows[..]).filter(|rows| !rows.is_empty())
    }

    pub(super) fn forget(&mut self, page: u32) {
        *self.slot(page) = Box::default();
    }

    /// Updates the rows after deduplication has changed a page table from `before` to `after`. If a replacement page
    /// has no rows, it takes those of the page that it replaced.
    pub(super) fn follow(&mut self, before: &[u32], after: &[u32]) {
        for (&old, &new) in before.iter().zip(after) {
            if old != new && self.page(new).is_none() {
                let rows = std::mem::take(self.slot(old));
                *self.slot(new) = rows;
            }
        }
    }

    /// The rows of full `pages` as bytes, if all have rows.
    pub(super) fn export(&self, pages: &[u32]) -> Option<Vec<u8>> {
        let mut values = Vec::with_capacity(pages.len() * self.page_tokens * self.width);
        for page in pages {
            values.extend(self.page(*page)?.iter().map(|value| value.to_le_bytes()));
        }
        Some(values.into_flattened())
    }

    /// Stores [exported](Self::export) rows. `None` if their length is wrong.
    pub(super) fn import(&mut self, pages: &[u32], bytes: &[u8]) -> Option<()> {
        let page_bytes = self.page_tokens * self.width * size_of::<f32>();
        if bytes.len() != pages.len() * page_bytes {
            return None;
        }
        for (page, bytes) in pages.iter().zip(bytes.chunks_exact(page_bytes)) {
            *self.slot(*page) = bytes.as_chunks().0.iter().copied().map(f32::from_le_bytes).collect();
        }
        Some(())
    }

    fn slot(&mut self, page: u32) -> &mut Box<[f32]> {
        self.pages.resize_with(self.pages.len().max(page as usize + 1), Box::default);
        &mut self.pages[page as usize]
    }

    fn locate(&self, table: &[u32], position: usize) -> (u32, Range<usize>) {
        let start = position % self.page_tokens * self.width;
        (table[position / self.page_tokens], start..start + self.width)
    }
}
