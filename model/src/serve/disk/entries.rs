//! [`ModelCache`]: finds, reads, writes and copies the entries of one model.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::PathBuf;

use coel_common::PAGE_TOKENS;
use coel_os::durable::rename;
use coel_os::file::FileExt;
use serde::{Deserialize, Serialize};
use tracing::{debug, warn};

use super::budget::Cost;
use super::cache::{PromptCache, Refusal, now_ms};
use super::folder::{discard, set_used};
use super::format::{Header, Record, link};
use super::index::Indexed;
use super::keys::{Address, Hash, Kind, Prefix, Track};
use crate::serve::retention::Forks;

/// Describes an entry to be written.
#[derive(Clone, Copy, Debug)]
pub(in crate::serve) struct Entry {
    pub(in crate::serve) kind: Kind,
    /// The end of the run that this entry continues. It equals `end` for a state.
    pub(in crate::serve) start: Prefix,
    pub(in crate::serve) end: Prefix,
    /// Whether a session needs a state entry to resume. If false, it can resume at the end of any run.
    pub(in crate::serve) needs_state: bool,
    pub(in crate::serve) forks: Forks,
    /// The [generation](ModelCache::generation) in which the request began.
    pub(in crate::serve) generation: u64,
    /// The Unix time of the chat's last use, which may be long before the write.
    pub(in crate::serve) used_ms: u64,
}

/// A stored record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Found {
    /// Its first position, in tokens.
    pub(crate) start: usize,
    /// The length of its plaintext.
    pub(crate) bytes: usize,
}

/// The description of a stored entry that is sent to other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryInfo {
    pub id: u64,
    pub layers: Range<usize>,
    /// The token positions that the entry covers. Empty for a state entry.
    pub tokens: Range<usize>,
    pub needs_state: bool,
    pub bytes: u64,
}

/// One model's part of a [`PromptCache`]. Cloning is cheap. Methods block on the disk unless they say otherwise.
#[derive(Clone, Debug)]
pub struct ModelCache {
    cache: PromptCache,
    model: Hash,
}

impl PromptCache {
    pub fn model(&self, model: Hash) -> ModelCache {
        ModelCache { cache: self.clone(), model }
    }
}

impl ModelCache {
    /// Whether the cache is turned on. Does no I/O.
    pub fn is_enabled(&self) -> bool {
        self.budget_bytes() > 0
    }

    /// The budget that all models share. Does no I/O.
    pub(crate) fn budget_bytes(&self) -> u64 {
        self.cache.state().budget_bytes
    }

    /// The number of times that this model's entries have been cleared. Does no I/O.
    pub fn generation(&self) -> u64 {
        self.cache.state().generation(&self.model)
    }

    fn address<'a>(&'a self, kind: Kind, end: &'a Prefix, track: &'a Track) -> Address<'a> {
        Address { model: &self.model, kind, end, track }
    }

    /// Finds a record. Returns its entry's id, its byte range in the entry's file, and its description.
    fn locate(&self, address: &Address) -> Option<(u64, Range<u64>, Found)> {
        let name = address.name();
        let state = self.cache.state();
        let (id, header, index) = state.index.find(&name)?;
        if state.index.entries()[&id].has_expired(now_ms()) {
            return None;
        }
        let found = Found { start: header.tokens.start, bytes: header.records[index].bytes as usize };
        // Check the header's token range, because callers use `start` before the record has been authenticated.
        let has_same_end = header.tokens.end == address.end.tokens();
        let is_state_entry = header.tokens.is_empty();
        let has_same_kind = is_state_entry == (address.kind == Kind::State);
        (has_same_end && has_same_kind).then(|| (id, header.offset(index)..header.offset(index + 1), found))
    }

    /// Looks up a record in the index. Does no I/O.
    pub(crate) fn find(&self, kind: Kind, end: &Prefix, track: &Track) -> Option<Found> {
        self.locate(&self.address(kind, end, track)).map(|(_, _, found)| found)
    }

    /// Reads and authenticates a record, and marks it as used.
    pub(crate) fn read(&self, kind: Kind, end: &Prefix, track: &Track) -> Option<Vec<u8>> {
        let address = self.address(kind, end, track);
        let (id, range, found) = self.locate(&address)?;
        let plain = self.with_file(id, |file| {
            let mut record = vec![0; (range.end - range.start) as usize];
            file.read_exact_at(&mut record, range.start)?;
            address.open(found.start, record).ok_or_else(|| io::Error::other("authentication failed"))
        })?;
        self.mark_used(id, now_ms());
        Some(plain)
    }

    /// Reads from an entry's file. A damaged entry is deleted with those that depend on it, so that the prefill which
    /// follows writes them all again.
    fn with_file(&self, id: u64, read: impl FnOnce(File) -> io::Result<Vec<u8>>) -> Option<Vec<u8>> {
        let path = self.cache.folder().entry(&self.model, id);
        let error = match File::open(&path) {
            Ok(file) => match read(file) {
                Ok(bytes) => return Some(bytes),
                Err(error) => error,
            },
            // Keep the entry, since the error may be temporary, such as running out of file descriptors.
            Err(error) if error.kind() != ErrorKind::PermissionDenied && path.exists() => return None,
            Err(error) => error,
        };
        debug!(%error, file = %path.display(), "deleting an unreadable entry of the prompt cache");
        let _changing = self.cache.changing();
        let subtree = self.cache.state().index.subtree(id);
        self.cache.delete(subtree);
        if error.kind() == ErrorKind::NotFound {
            self.cache.forget_missing();
        }
        None
    }

    /// Whether another program has deleted the file of one of these records, or of an entry that they depend on. If so,
    /// the index is corrected.
    pub(crate) fn detect_deletion(&self, records: &[(Kind, Prefix, Track)]) -> bool {
        let located = records.iter().filter_map(|(kind, end, track)| self.locate(&self.address(*kind, end, track)));
        let ids = located.map(|(id, ..)| id).collect();
        let _changing = self.cache.changing();
        let needed = self.cache.state().index.with_ancestors(ids);
        let is_complete = needed.into_iter().all(|id| self.cache.folder().entry(&self.model, id).exists());
        !is_complete && self.cache.forget_missing()
    }

    /// Marks a record's entry and its ancestors as used at `used_ms`.
    pub(crate) fn touch(&self, kind: Kind, end: &Prefix, track: &Track, used_ms: u64) {
        if let Some((id, ..)) = self.locate(&self.address(kind, end, track)) {
            self.mark_used(id, used_ms);
        }
    }

    fn mark_used(&self, id: u64, used_ms: u64) {
        let touched = self.cache.state().index.touch(id, used_ms);
        for id in touched {
            self.cache.folder().stamp(&self.model, id, used_ms);
        }
    }

    /// Starts an entry with a record for each of `tracks`, which have at most `bytes` of plaintext in all.
    pub(in crate::serve) fn begin(&self, entry: Entry, tracks: &[Track], bytes: u64) -> Result<Draft, Refusal> {
        let records = tracks.iter().map(|track| Record {
            name: self.address(entry.kind, &entry.end, track).name(),
            parent: link(&self.address(Kind::Pages, &entry.start, track).name()),
            layer: track.layer,
            bytes: 0,
        });
        let header = Header {
            tokens: entry.start.tokens()..entry.end.tokens(),
            tag: entry.end.tag(&self.model),
            start_tag: entry.start.tag(&self.model),
            needs_state: entry.needs_state,
            forks: entry.forks,
            records: records.collect(),
        };
        // State entries, and no others, have an empty token range.
        if !header.is_valid() || header.tokens.is_empty() != (entry.kind == Kind::State) {
            return Err(Refusal::Malformed);
        }
        Ok(Draft { file: self.create(header, bytes, entry.generation)?, entry, tracks: tracks.to_vec(), pushed: 0 })
    }

    /// Reserves budget for the entry that `header` describes plus `further_bytes`, and opens its temporary file.
    fn create(&self, header: Header, further_bytes: u64, generation: u64) -> Result<Unfinished, Refusal> {
        let _changing = self.cache.changing();
        let cost = Cost::of(&header, further_bytes);
        self.cache.state().accepts(&self.model, generation)?;
        self.cache.admit(&header, cost)?;
        let (file, path) = self.cache.folder().draft(&self.model)?;
        let mut state = self.cache.state();
        state.reserved = state.reserved.plus(cost);
        Ok(Unfinished { owner: self.clone(), file, path, header, cost, generation, is_renamed: false })
    }

    /// The bytes last given to [`Self::set_note`]; empty if they are lost.
    pub fn note(&self) -> Vec<u8> {
        self.cache.folder().note(&self.model).unwrap_or_default()
    }

    /// Stores up to 1 MiB beside the entries, without encryption.
    pub fn set_note(&self, note: &[u8]) {
        let _changing = self.cache.changing();
        if self.is_enabled()
            && let Err(error) = self.cache.folder().set_note(&self.model, note)
        {
            warn!(%error, "cannot write to the prompt cache");
        }
    }

    /// One tag for each full page of `tokens`, which identifies the prefix up to the end of that page. Does no I/O.
    pub fn tags(&self, tokens: &[u32]) -> Vec<u64> {
        let tags = tokens.as_chunks::<PAGE_TOKENS>().0.iter().scan(Prefix::EMPTY, |prefix, page| {
            *prefix = prefix.then(page);
            Some(prefix.tag(&self.model))
        });
        tags.collect()
    }

    /// The entries that store parts of the prompt with these [tags](Self::tags), parents first. Does no I/O.
    pub fn entries_of(&self, tags: &[u64]) -> Vec<EntryInfo> {
        let mut tags = tags.to_vec();
        tags.sort_unstable();
        let state = self.cache.state();
        let entries = state.index.entries().iter();
        let of_prompt = entries.filter(|(_, it)| it.model == self.model && tags.binary_search(&it.header.tag).is_ok());
        let mut listed = Vec::from_iter(of_prompt.map(|(&id, Indexed { header, .. })| EntryInfo {
            id,
            layers: header.layers(),
            tokens: header.tokens.clone(),
            needs_state: header.needs_state,
            bytes: header.file_bytes(),
        }));
        listed.sort_by_key(|info| (info.tokens.end, info.tokens.start));
        listed
    }

    /// Returns the file of entry `id`, reduced to the records of `layers`. The records stay encrypted.
    pub fn export(&self, id: u64, layers: Range<usize>) -> Option<Vec<u8>> {
        let whole = self.cache.state().index.entries().get(&id).filter(|it| it.model == self.model)?.header.clone();
        let wanted = || whole.records.iter().enumerate().filter(|(_, it)| layers.contains(&usize::from(it.layer)));
        let part = Header { records: wanted().map(|(_, record)| *record).collect(), ..whole.clone() };
        if part.records.is_empty() {
            return None;
        }
        self.with_file(id, |file| {
            let mut bytes = part.encode(&self.model);
            bytes.resize(part.file_bytes() as usize, 0);
            for (to, (from, _)) in wanted().enumerate() {
                let range = part.offset(to) as usize..part.offset(to + 1) as usize;
                file.read_exact_at(&mut bytes[range], whole.offset(from))?;
            }
            Ok(bytes)
        })
    }

    /// Stores a file that another node has [exported](Self::export). Its records are authenticated when they are read.
    pub fn import(&self, file: &[u8], generation: u64) -> Result<(), Refusal> {
        let header = Header::decode(&self.model, &mut &*file, file.len() as u64).ok_or(Refusal::Malformed)?;
        if self.cache.state().index.entries().contains_key(&header.id()) {
            return Ok(());
        }
        let unfinished = self.create(header, 0, generation)?;
        unfinished.file.write_all_at(file, 0)?;
        unfinished.finish(now_ms())
    }
}

/// A temporary file and its reservation. Dropping it releases both.
struct Unfinished {
    owner: ModelCache,
    file: File,
    path: PathBuf,
    header: Header,
    cost: Cost,
    generation: u64,
    is_renamed: bool,
}

impl Unfinished {
    fn finish(mut self, used_ms: u64) -> Result<(), Refusal> {
        // If this fails, the time of the write counts as the last use after a restart.
        let _ = set_used(&self.file, used_ms);
        let ModelCache { cache, model } = &self.owner;
        let id = self.header.id();
        let _changing = cache.changing();
        cache.state().accepts(model, self.generation)?;
        rename(&self.path, cache.folder().entry(model, id))?;
        self.is_renamed = true;
        cache.state().index.insert(Indexed { model: *model, header: self.header.clone(), used_ms });
        let parents = cache.state().index.parents(&self.header);
        parents.into_iter().for_each(|parent| self.owner.mark_used(parent, used_ms));
        Ok(())
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if !self.is_renamed {
            discard(&self.path);
        }
        let mut state = self.owner.cache.state();
        state.reserved = state.reserved.minus(self.cost);
    }
}

/// An entry that is being written, one record at a time.
pub(in crate::serve) struct Draft {
    file: Unfinished,
    entry: Entry,
    tracks: Vec<Track>,
    pushed: usize,
}

impl Draft {
    /// Encrypts the next track's record in place, and writes it. `record` should have spare capacity for
    /// [`TRAILER_BYTES`](super::TRAILER_BYTES).
    pub(in crate::serve) fn push(&mut self, mut record: Vec<u8>) -> Result<(), Refusal> {
        let Unfinished { owner, file, header, cost, .. } = &mut self.file;
        let track = self.tracks.get(self.pushed).ok_or(Refusal::Malformed)?;
        header.records[self.pushed].bytes = record.len().try_into().map_err(|_| Refusal::Malformed)?;
        if header.file_bytes() > cost.bytes {
            return Err(Refusal::Malformed);
        }
        let address = owner.address(self.entry.kind, &self.entry.end, track);
        let offset = header.offset(self.pushed);
        let trailer = address.seal(header.tokens.start, rand::random(), &mut record).ok_or(Refusal::Malformed)?;
        record.extend_from_slice(&trailer);
        file.write_all_at(&record, offset)?;
        self.pushed += 1;
        Ok(())
    }

    pub(in crate::serve) fn commit(self) -> Result<(), Refusal> {
        if self.pushed < self.tracks.len() {
            return Err(Refusal::Malformed);
        }
        let Unfinished { owner, file, header, .. } = &self.file;
        file.write_all_at(&header.encode(&owner.model), 0)?;
        self.file.finish(self.entry.used_ms)
    }
}
