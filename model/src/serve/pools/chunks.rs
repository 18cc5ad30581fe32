//! Window pages for chunks of more than [`CHUNK_ROWS`] rows.

use coel_common::CHUNK_ROWS;

use super::{Pools, Tables};

impl Pools {
    /// Makes the session's windows cover a chunk of `rows` rows whenever they [grow](Self::grow).
    pub(crate) fn set_chunk_rows(&self, tables: &mut Tables, rows: usize) {
        let extra = rows.saturating_sub(CHUNK_ROWS).div_ceil(self.page_tokens());
        tables.windows.iter_mut().for_each(|table| table.extra = extra);
    }

    /// Grows the session's windows, unless that takes more than half of a pool's available pages.
    pub(crate) fn grow_if_ample(&mut self, tables: &mut Tables) -> bool {
        let (end, mut windows) = (tables.pages().len(), self.windows.iter().zip(&tables.windows));
        windows.all(|(pool, table)| 2 * pool.missing(table, end) <= pool.pages.available())
            && self.grow(tables, 0).is_ok()
    }
}
