//! Exports the entries of one chat, a record at a time.
//!
//! Pages are not pinned during the export. They are looked up again for every record, and an entry is dropped if one of
//! its pages has been evicted.

use std::{collections::VecDeque, mem, ops::Range, time::Instant};

use super::{
    Memory,
    backlog::Backlog,
    catalog::Catalog,
    io::{Command, NewEntry},
    plan::{Plan, Write},
};
use crate::{
    nn::kv_cache::CachePool,
    serve::{
        disk::{Entry, Kind},
        pools::{PageChain, Pools},
    },
};

/// The rest of the entry that is being written.
struct Open {
    parts: Vec<(CachePool, Range<usize>)>,
    layers: VecDeque<usize>,
    extra: Option<Vec<u8>>,
}

pub(super) struct Writer {
    plan: Plan,
    chain: PageChain,
    generation: u64,
    used_ms: u64,
    open: Option<Open>,
    is_abandoned: bool,
    has_ended: bool,
}

impl Writer {
    pub(super) fn new(chain: &PageChain, plan: Plan, generation: u64, used_ms: u64) -> Self {
        Self { plan, chain: chain.clone(), generation, used_ms, open: None, is_abandoned: false, has_ended: false }
    }

    /// The chat's page count, or 0 once all its records are exported.
    pub(super) fn pages(&self) -> usize {
        if self.has_ended { 0 } else { self.chain.numbers.len() }
    }

    pub(super) fn abandon(&mut self) {
        self.is_abandoned = true;
        self.skip_rest();
    }

    /// Drops the plan. Unless the chat was abandoned, it returns to `backlog` for a new one.
    pub(super) fn start_over(&mut self, backlog: &mut Backlog, now: Instant) {
        if !self.is_abandoned {
            backlog.extend(vec![self.chain.clone()], now, self.used_ms);
        }
        self.abandon();
    }

    fn skip_rest(&mut self) {
        self.plan.writes.clear();
        self.open = None;
    }

    /// The next command for the I/O thread. `None` after [`Command::End`].
    pub(super) fn next_command(
        &mut self,
        catalog: &Catalog,
        pools: &Pools,
        memory: &mut Memory<'_>,
    ) -> Option<Command> {
        // Mark the chat's stored records as used first, since the writes below may evict by that time.
        if !self.plan.used.is_empty() {
            return Some(Command::Touch { records: mem::take(&mut self.plan.used), used_ms: self.used_ms });
        }
        if let Some(record) = self.next_record(pools, memory) {
            return Some(Command::Push(record));
        }
        if let Some(write) = self.plan.writes.pop_front()
            && let Some(entry) = self.begin(write, catalog, pools, memory)
        {
            return Some(Command::Begin(Box::new(entry)));
        }
        // Either the plan is done, or an entry's pages have been evicted and the later entries are dropped with it.
        self.skip_rest();
        if self.has_ended {
            return None;
        }
        self.has_ended = true;
        Some(Command::End)
    }

    fn begin(&mut self, write: Write, catalog: &Catalog, pools: &Pools, memory: &mut Memory<'_>) -> Option<NewEntry> {
        let Write { kind, pages, tracks } = write;
        let full = pools.locate(CachePool::Full, &self.chain.numbers[pages.clone()])?;
        let (parts, extra) = match kind {
            Kind::Pages => (vec![(CachePool::Full, pages.clone())], export_extra(&full, memory)),
            Kind::State => (catalog.point_parts(pages.end), None),
        };
        let start = self.plan.prefixes[pages.start];
        let end = self.plan.prefixes[pages.end];
        let needs_state = catalog.needs_points();
        let forks = self.chain.forks;
        let generation = self.generation;
        let entry = NewEntry {
            entry: Entry { kind, start, end, needs_state, forks, generation, used_ms: self.used_ms },
            key: tracks.key,
            tracks: tracks.layers.iter().copied().chain(extra.is_some().then_some(tracks.extra)).collect(),
            bytes: catalog.bytes(&parts) + extra.as_ref().map_or(0, Vec::len),
            origin: pools.origin_of(&full),
        };
        self.open = Some(Open { parts, layers: tracks.layers.iter().map(|it| usize::from(it.layer)).collect(), extra });
        Some(entry)
    }

    /// `None` once the open entry is complete, or cannot be completed.
    fn next_record(&mut self, pools: &Pools, memory: &mut Memory<'_>) -> Option<Vec<u8>> {
        let open = self.open.as_mut()?;
        let Some(layer) = open.layers.pop_front() else { return open.extra.take() };
        let mut record = Vec::new();
        for (pool, pages) in &open.parts {
            let held = pools.locate(*pool, &self.chain.numbers[pages.clone()])?;
            let exported = memory.executor.export_pages(layer, *pool, pages.start, &held);
            let bytes = exported.inspect_err(|error| tracing::debug!(%error, layer, "cannot export pages")).ok()?;
            if record.is_empty() {
                record = bytes;
            } else {
                record.extend(bytes);
            }
        }
        Some(record)
    }
}

/// The record of the [extra track](super::catalog::Tracks::extra): the pages' output rows, or else their MTP rows.
fn export_extra(pages: &[u32], memory: &mut Memory<'_>) -> Option<Vec<u8>> {
    match &memory.saved_rows {
        Some(rows) => rows.export(pages),
        None => Some(memory.executor.export_mtp(pages)).filter(|bytes| !bytes.is_empty()),
    }
}
