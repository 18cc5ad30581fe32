//! An in-memory index of all entry headers, searchable by file id and by record name. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use coel_kernels::tally::{Tallied, Tally};

use super::{
    budget::{Cost, Item, LIFETIME_MS},
    format::{Header, link},
    keys::Hash,
};

/// The memory per record, with its share of its entry and of eviction's ranking.
const LINK_BYTES: usize = 128;

#[derive(Debug)]
pub(super) struct Indexed {
    pub(super) model: Hash,
    pub(super) header: Header,
    /// The Unix time of the entry's last use. It is persisted as the file's modification time.
    pub(super) used_ms: u64,
}

impl Indexed {
    pub(super) fn has_expired(&self, now_ms: u64) -> bool {
        self.used_ms + LIFETIME_MS <= now_ms
    }
}

#[derive(Debug, Default)]
pub(super) struct Index {
    entries: BTreeMap<u64, Indexed>,
    /// A `(link, entry id)` pair for each of an entry's [`links`]. One record can be in several entries after layers
    /// have moved between nodes.
    links: BTreeSet<(u64, u64)>,
    cost: Cost,
    _memory: Tally,
}

/// The values under which an entry is found: its records' names, and its tag.
fn links(header: &Header) -> impl Iterator<Item = u64> {
    header.records.iter().map(|record| link(&record.name)).chain([header.tag])
}

impl Index {
    pub(super) fn entries(&self) -> &BTreeMap<u64, Indexed> {
        &self.entries
    }

    pub(super) fn cost(&self) -> Cost {
        self.cost
    }

    pub(super) fn insert(&mut self, entry: Indexed) {
        let id = entry.header.id();
        self.remove(id);
        self.links.extend(links(&entry.header).map(|link| (link, id)));
        self.cost = self.cost.plus(Cost::of(&entry.header, 0));
        self.entries.insert(id, entry);
        self.tally();
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Indexed> {
        let entry = self.entries.remove(&id)?;
        for link in links(&entry.header) {
            self.links.remove(&(link, id));
        }
        self.cost = self.cost.minus(Cost::of(&entry.header, 0));
        self.tally();
        Some(entry)
    }

    fn tally(&mut self) {
        self._memory = Tally::new(Tallied::PromptCache, self.links.len() * LINK_BYTES);
    }

    /// The entries that have `link` among their [`links`].
    fn holders(&self, link: u64) -> impl Iterator<Item = (u64, &Header)> {
        self.links.range((link, 0)..=(link, u64::MAX)).map(|(_, id)| (*id, &self.entries[id].header))
    }

    /// The entry with the longest record of this name, and the record's index in it.
    pub(super) fn find(&self, name: &Hash) -> Option<(u64, &Header, usize)> {
        let found = self.holders(link(name)).filter_map(|(id, header)| {
            let index = header.records.iter().position(|record| record.name == *name)?;
            Some((id, header, index))
        });
        // Records of one name end at the same position, so the longest starts first.
        found.min_by_key(|(_, header, _)| header.tokens.start)
    }

    /// The runs that `child` continues. A parent always starts before its child, so even forged links cannot form a
    /// cycle.
    pub(super) fn parents(&self, child: &Header) -> Vec<u64> {
        let layers = child.layers();
        let mut runs = Vec::from_iter(self.holders(child.start_tag).filter(|(_, run)| {
            let shares_a_layer = run.records.iter().any(|record| layers.contains(&usize::from(record.layer)));
            let is_state = run.tokens.is_empty();
            shares_a_layer && !is_state && run.tokens.end == child.tokens.start
        }));
        // Prefer runs on the child's own tracks. If there are none, as after a change of precisions, accept runs on
        // other tracks.
        let is_on_own_track = |id: u64| child.records.iter().any(|record| self.links.contains(&(record.parent, id)));
        if runs.iter().any(|(id, _)| is_on_own_track(*id)) {
            runs.retain(|(id, _)| is_on_own_track(*id));
        }
        runs.into_iter().map(|(id, _)| id).collect()
    }

    /// The entries that must not be evicted to make space for `new`: its parents, and the entries that hold other
    /// layers of the same prefix.
    pub(super) fn needed_by(&self, new: &Header) -> Vec<u64> {
        let layers = new.layers();
        let same_prefix = self.holders(new.start_tag).chain(self.holders(new.tag));
        let other_layers =
            same_prefix.filter(|(_, it)| it.layers().end <= layers.start || it.layers().start >= layers.end);
        other_layers.map(|(id, _)| id).chain(self.parents(new)).collect()
    }

    /// The entries `ids`, and every entry that they depend on.
    pub(super) fn with_ancestors(&self, mut ids: Vec<u64>) -> BTreeSet<u64> {
        let mut found = BTreeSet::new();
        while let Some(id) = ids.pop() {
            if let Some(entry) = self.entries.get(&id)
                && found.insert(id)
            {
                ids.extend(self.parents(&entry.header));
            }
        }
        found
    }

    /// `id`, and every entry that depends on it.
    pub(super) fn subtree(&self, id: u64) -> BTreeSet<u64> {
        let mut ordered = Vec::from_iter(&self.entries);
        let mut subtree = BTreeSet::from([id]);
        // Parents start before their children, so one pass in this order finds all descendants.
        ordered.sort_by_key(|(_, entry)| entry.header.tokens.start);
        for (id, entry) in ordered {
            if self.parents(&entry.header).iter().any(|parent| subtree.contains(parent)) {
                subtree.insert(*id);
            }
        }
        subtree
    }

    /// Marks an entry and its ancestors as used at `used_ms`, unless they were used later. Returns the entries whose
    /// file modification time must be updated.
    pub(super) fn touch(&mut self, id: u64, used_ms: u64) -> Vec<u64> {
        /// Entries that were touched this recently are skipped. Otherwise a restore would walk all ancestors again for
        /// every record that it reads.
        const RESOLUTION_MS: u64 = 1_000;
        let mut pending = vec![id];
        let mut touched = Vec::new();
        while let Some(id) = pending.pop() {
            let Some(entry) = self.entries.get_mut(&id) else { continue };
            if used_ms.saturating_sub(entry.used_ms) >= RESOLUTION_MS {
                entry.used_ms = used_ms;
                touched.push(id);
                pending.extend(self.parents(&self.entries[&id].header));
            }
        }
        touched
    }

    /// Converts the entries to the eviction policy's input. `pinned` lists those that a new entry depends on.
    pub(super) fn items(&self, pinned: &[u64]) -> Vec<Item> {
        let ids = Vec::from_iter(self.entries.keys().copied());
        let items = self.entries.iter().map(|(&id, Indexed { header, used_ms, .. })| Item {
            id,
            parents: self.parents(header).iter().filter_map(|parent| ids.binary_search(parent).ok()).collect(),
            tokens: header.tokens.clone(),
            needs_state: header.needs_state,
            forks: header.forks,
            cost: Cost::of(header, 0),
            used_ms: *used_ms,
            is_pinned: pinned.contains(&id),
        });
        items.collect()
    }
}
