//! Keeps the model's final hidden states (its rows after the final norm) at the positions from which a sequence may
//! continue.
//!
//! Two kinds of row are kept: the last row of each page, where a prefix-cache hit resumes, and the trailing rows of
//! recent chunks (those that get logits, and at least the last one).

use std::collections::VecDeque;

use coel_common::CHUNK_ROWS;

use crate::nn::batch::SequenceChunk;

/// Enough for the rows of the two batches that can be in flight.
const RECENT_MAX: usize = 2 * CHUNK_ROWS;

pub(super) struct FinalRows {
    page_tokens: usize,
    zeros: Vec<f32>,
    /// `[pages, d]`
    page_ends: Vec<f32>,
    /// Rows with their page and offset, oldest first.
    recent: VecDeque<((usize, usize), Vec<f32>)>,
}

impl FinalRows {
    pub(super) fn new(pages: usize, page_tokens: usize, d: usize) -> Self {
        Self { page_tokens, zeros: vec![0.0; d], page_ends: vec![0.0; pages * d], recent: VecDeque::new() }
    }

    pub(super) fn bytes(pages: usize, d: usize) -> u64 {
        ((pages + RECENT_MAX) * d * size_of::<f32>()) as u64
    }

    pub(super) fn width(&self) -> usize {
        self.zeros.len()
    }

    /// The row at the last position of `page`.
    pub(super) fn page_end(&self, page: usize) -> &[f32] {
        &self.page_ends[page * self.width()..][..self.width()]
    }

    pub(super) fn set_page_end(&mut self, page: usize, row: &[f32]) {
        let d = self.width();
        self.page_ends[page * d..][..d].copy_from_slice(row);
    }

    fn slot(&self, pages: &[u32], position: usize) -> (usize, usize) {
        (pages[position / self.page_tokens] as usize, position % self.page_tokens)
    }

    /// The row before `position`. All zeros at the start of a sequence, or if the row was not kept.
    pub(super) fn before(&self, pages: &[u32], position: usize) -> &[f32] {
        let Some(last) = position.checked_sub(1) else { return &self.zeros };
        let (page, offset) = self.slot(pages, last);
        if offset + 1 == self.page_tokens {
            return self.page_end(page);
        }
        match self.recent.iter().rfind(|(slot, _)| *slot == (page, offset)) {
            Some((_, row)) => row,
            None => &self.zeros,
        }
    }

    pub(super) fn keep(&mut self, chunk: &SequenceChunk, rows: &[f32]) {
        for (index, row) in rows.chunks_exact(self.width()).enumerate() {
            let (page, offset) = self.slot(&chunk.pages, chunk.past + index);
            let is_trailing = index + chunk.wanted.max(1) >= chunk.tokens.len();
            if offset + 1 == self.page_tokens {
                self.set_page_end(page, row);
            } else if is_trailing {
                if self.recent.len() == RECENT_MAX {
                    self.recent.pop_front();
                }
                self.recent.push_back(((page, offset), row.to_vec()));
            }
        }
    }
}
