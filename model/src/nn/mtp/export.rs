//! Exports and imports the MTP layer's part of the model's pages: its keys and values, and the model's final hidden
//! state for the last token of each page.

use coel_kernels::DynKernels;

use super::Mtp;
use crate::nn::{
    batch::SequenceChunk,
    kv_cache::{CachePool, ExportError},
};

impl Mtp {
    /// Records whether the rows of `chunk` were stored in its pages.
    pub(super) fn mark_pages(&mut self, chunk: &SequenceChunk, is_stored: bool) {
        let page_tokens = self.pool.page_tokens;
        for index in chunk.past / page_tokens..(chunk.past + chunk.tokens.len()).div_ceil(page_tokens) {
            let is_written = &mut self.is_written[chunk.pages[index] as usize];
            // A page that began before the chunk also needs its earlier rows.
            let begins_in_chunk = index * page_tokens >= chunk.past;
            *is_written = is_stored && (*is_written || begins_in_chunk);
        }
    }

    /// Checks that `pages` exist. Returns the bytes of a page's keys and values, and of a whole exported page.
    fn page_sizes(&self, pages: &[u32]) -> Result<(usize, usize), ExportError> {
        if let Some(&page) = pages.iter().find(|page| **page as usize >= self.pool.pages) {
            return Err(ExportError::Page { page, pages: self.pool.pages });
        }
        let kv_bytes = self.cache.page_bytes(self.layer, CachePool::Full);
        Ok((kv_bytes, kv_bytes + self.rows.width() * size_of::<f32>()))
    }

    /// The contents of full `pages`, one after the other. A page that the layer has not written is all zeros.
    pub(crate) fn export(&self, kernels: &dyn DynKernels, pages: &[u32]) -> Result<Vec<u8>, ExportError> {
        let (kv_bytes, page_bytes) = self.page_sizes(pages)?;
        // The layer has no side caches, so the pages' position in their sequence does not matter.
        let stored = self.cache.export(kernels, self.layer, CachePool::Full, 0, pages)?;
        let mut bytes = Vec::with_capacity(pages.len() * page_bytes);
        for (index, &page) in pages.iter().enumerate() {
            if self.is_written[page as usize] {
                bytes.extend_from_slice(&stored[index * kv_bytes..][..kv_bytes]);
                bytes.extend(self.rows.page_end(page as usize).iter().flat_map(|value| value.to_le_bytes()));
            }
            bytes.resize((index + 1) * page_bytes, 0);
        }
        Ok(bytes)
    }

    /// Overwrites `pages` with the exported pages in `bytes`. If the length does not match, as when the exporter had no
    /// MTP layer, the pages are zeroed.
    pub(crate) fn import(&mut self, kernels: &dyn DynKernels, pages: &[u32], bytes: &[u8]) -> Result<(), ExportError> {
        let (kv_bytes, page_bytes) = self.page_sizes(pages)?;
        if bytes.len() != pages.len() * page_bytes {
            return self.import(kernels, pages, &vec![0; pages.len() * page_bytes]);
        }
        let (stored, rows): (Vec<_>, Vec<_>) =
            bytes.chunks_exact(page_bytes).map(|page| page.split_at(kv_bytes)).unzip();
        self.cache.import(kernels, self.layer, CachePool::Full, pages, &stored.concat())?;
        for (&page, row) in pages.iter().zip(rows) {
            let row: Vec<_> = row.as_chunks::<4>().0.iter().map(|value| f32::from_le_bytes(*value)).collect();
            self.rows.set_page_end(page as usize, &row);
            self.is_written[page as usize] = true;
        }
        Ok(())
    }
}
