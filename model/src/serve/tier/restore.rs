//! Reads the records of a [`Hit`] in order, and imports them into a session's pages.

use std::ops::Range;

use super::{
    Memory,
    catalog::{Catalog, Hit, Source},
    io::{Command, Io, Record},
};
use crate::{
    nn::kv_cache::CachePool,
    serve::{ids::SessionId, pools::Targets, results::Origin},
};

pub(in crate::serve) enum Outcome {
    /// The key and origin of each restored page.
    Restored(Vec<(u64, Origin)>),
    /// A record was unreadable. A retry that restores at most `pages_max` pages avoids that record.
    Failed { pages_max: usize },
}

enum Part {
    Layer(Range<usize>),
    Extra(Range<usize>),
    Point,
}

pub(super) struct Restore {
    pub(super) id: u64,
    pub(super) session: SessionId,
    pages: Range<usize>,
    targets: Targets,
    reads: Vec<(Part, Source)>,
    /// The number of `reads` that have been queued.
    requested: usize,
    /// The number of `reads` that have been imported, and so the index of the next record to arrive.
    imported: usize,
    /// The pages that have no stored output rows or MTP rows.
    without_extra: Vec<u32>,
    restored: Vec<(u64, Origin)>,
}

impl Restore {
    pub(super) fn new(id: u64, session: SessionId, hit: Hit, targets: Targets) -> Self {
        let mut reads = Vec::new();
        let mut without_extra = Vec::new();
        let mut restored = Vec::new();
        for span in hit.spans {
            restored.extend(span.pages.clone().map(|_| (span.key, Origin::default())));
            reads.extend(span.layers.into_iter().map(|source| (Part::Layer(span.pages.clone()), source)));
            match span.extra {
                Some(source) => reads.push((Part::Extra(span.pages), source)),
                None => without_extra.extend_from_slice(&targets.of(CachePool::Full)[span.pages]),
            }
        }
        reads.extend(hit.point.into_iter().map(|source| (Part::Point, source)));
        Self { id, session, pages: hit.pages, targets, reads, requested: 0, imported: 0, without_extra, restored }
    }

    /// Queues as many reads as fit.
    pub(super) fn request(&mut self, io: &mut Io) {
        while io.has_space()
            && let Some((_, source)) = self.reads.get(self.requested)
        {
            io.queue(Command::Read { restore: self.id, source: source.clone() }, source.bytes);
            self.requested += 1;
        }
    }

    /// Imports the next record. Returns the outcome if this ends the restore.
    pub(super) fn import(
        &mut self,
        record: Option<Record>,
        catalog: &Catalog,
        memory: &mut Memory<'_>,
    ) -> Option<Outcome> {
        let copied = record.and_then(|record| self.copy(&record, catalog, memory));
        if copied.is_none() {
            let (part, _) = &self.reads[self.imported];
            let pages_max = match part {
                Part::Layer(pages) | Part::Extra(pages) => pages.start,
                Part::Point => self.pages.end - 1,
            };
            return Some(Outcome::Failed { pages_max });
        }
        self.imported += 1;
        if self.imported < self.reads.len() {
            return None;
        }
        // No rows were restored for these pages, so clear the stale rows from their previous use.
        for page in &self.without_extra {
            match &mut memory.saved_rows {
                Some(rows) => rows.forget(*page),
                None => memory.executor.import_mtp(&[*page], &[]),
            }
        }
        Some(Outcome::Restored(std::mem::take(&mut self.restored)))
    }

    /// Copies the next record into the session's pages. `None` if it has the wrong size, or its import fails.
    fn copy(&mut self, record: &Record, catalog: &Catalog, memory: &mut Memory<'_>) -> Option<()> {
        let (part, source) = &self.reads[self.imported];
        let layer = usize::from(source.track.layer);
        let full = self.targets.of(CachePool::Full);
        match part {
            Part::Layer(pages) => {
                let bytes = slice(&record.bytes, &source.pages, pages)?;
                memory.executor.import_pages(layer, CachePool::Full, &full[pages.clone()], bytes).ok()?;
                for page in pages.clone() {
                    let (_, origin) = &mut self.restored[page - self.pages.start];
                    origin.add(&record.origin);
                }
            }
            Part::Extra(pages) => {
                let bytes = slice(&record.bytes, &source.pages, pages)?;
                match &mut memory.saved_rows {
                    Some(rows) => rows.import(&full[pages.clone()], bytes)?,
                    None => memory.executor.import_mtp(&full[pages.clone()], bytes),
                }
            }
            Part::Point => {
                let mut rest = record.bytes.as_slice();
                for (pool, pages) in catalog.point_parts(self.pages.end) {
                    let bytes = rest.split_off(..pages.len() * catalog.caches.page_bytes(layer, pool))?;
                    memory.executor.import_pages(layer, pool, self.targets.of(pool), bytes).ok()?;
                }
                return rest.is_empty().then_some(());
            }
        }
        Some(())
    }
}

/// Extracts the bytes of the `wanted` pages from a record that holds the `stored` pages.
fn slice<'a>(record: &'a [u8], stored: &Range<usize>, wanted: &Range<usize>) -> Option<&'a [u8]> {
    if !record.len().is_multiple_of(stored.len()) {
        return None;
    }
    let page_bytes = record.len() / stored.len();
    record.get((wanted.start - stored.start) * page_bytes..(wanted.end - stored.start) * page_bytes)
}
