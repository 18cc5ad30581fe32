//! Copies pages, or slots of recurrent state, between the device and the host. Consecutive pages share a transfer.

use cubecl::Runtime;

use crate::{
    pools::KEPT_WORDS_MAX,
    queue::{Queue, Words},
};

/// Words per upload. A buffer of this size comes from the smallest memory pool, so an import opens no larger one.
const UPLOAD_WORDS_MAX: usize = KEPT_WORDS_MAX;
/// The most bytes that are uploaded before waiting for the device, which frees their staging buffers.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

/// One layer of a cache. An exported page has its words from each buffer in turn.
pub(crate) struct Layer<'a> {
    pub(super) buffers: &'a [Words],
    pub(super) page_words: usize,
}

impl Layer<'_> {
    /// The first word and the page count of each run of consecutive pages.
    fn runs(&self, pages: &[u32]) -> Vec<(usize, usize)> {
        assert!(pages.iter().all(|page| (*page as usize + 1) * self.page_words <= self.buffers[0].len()));
        pages.chunk_by(|a, b| a + 1 == *b).map(|run| (run[0] as usize * self.page_words, run.len())).collect()
    }

    pub(crate) fn export<R: Runtime>(&self, queue: &Queue<R>, pages: &[u32]) -> Vec<u8> {
        let runs = self.runs(pages);
        let words = self.page_words;
        if runs.is_empty() {
            return Vec::new();
        }
        let mut parts = Vec::new();
        for &(first, count) in &runs {
            parts.extend(self.buffers.iter().map(|buffer| buffer.part(first, count * words)));
        }
        let read = queue.read(parts)();
        let mut bytes = Vec::with_capacity(4 * words * self.buffers.len() * pages.len());
        // Each run was read buffer by buffer, and is exported page by page.
        for (&(_, count), parts) in runs.iter().zip(read.chunks_exact(self.buffers.len())) {
            for page in 0..count {
                for part in parts {
                    bytes.extend_from_slice(bytemuck::cast_slice::<f32, u8>(&part[page * words..][..words]));
                }
            }
        }
        bytes
    }

    pub(crate) fn import<R: Runtime>(&self, queue: &Queue<R>, pages: &[u32], mut bytes: &[u8]) {
        let part_bytes = 4 * self.page_words;
        let stride = self.buffers.len();
        assert_eq!(bytes.len(), pages.len() * stride * part_bytes);
        let mut in_flight = 0;
        for (first, count) in self.runs(pages) {
            let (run, rest) = bytes.split_at(count * stride * part_bytes);
            bytes = rest;
            for (index, buffer) in self.buffers.iter().enumerate() {
                // This buffer's part of each page of the run.
                let parts: Vec<_> = run.chunks_exact(part_bytes).skip(index).step_by(stride).collect();
                let joined = parts.concat();
                for (number, piece) in joined.chunks(4 * UPLOAD_WORDS_MAX).enumerate() {
                    if in_flight + piece.len() > IN_FLIGHT_BYTES_MAX {
                        queue.wait();
                        in_flight = 0;
                    }
                    queue.write(buffer, first + number * UPLOAD_WORDS_MAX, piece);
                    in_flight += piece.len();
                }
            }
        }
        // A failed upload must be reported before the caller offers the pages to sessions.
        queue.flush();
        queue.wait();
    }
}
