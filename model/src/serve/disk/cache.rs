//! [`PromptCache`]: keeps the files of all models within one budget.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::SystemTime;
use std::{fmt, io};

use coel_os::sync::lock;
use serde::{Deserialize, Serialize};
use tracing::{debug, warn};

use super::budget::{Cost, Wear, victims};
use super::folder::{Folder, discard, unix_ms};
use super::format::Header;
use super::index::Index;
use super::keys::Hash;

/// The reason why an entry was not stored.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error("the prompt cache on disk is turned off")]
    Off,
    #[error("the prompt cache was cleared")]
    Cleared,
    #[error("the prefix exceeds --cache-disk or the free disk space")]
    Full,
    #[error("the prompt cache has reached its limit on the bytes written per day")]
    DailyCap,
    #[error("the entry is malformed, or belongs to another model")]
    Malformed,
    #[error("cannot write to the prompt cache: {0}")]
    Io(#[from] io::Error),
}

/// A node's limits and entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    pub budget_bytes: u64,
    pub written_today_bytes: u64,
    pub daily_cap_bytes: u64,
    pub models: Vec<StoredModel>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredModel {
    pub model: Hash,
    pub entries: u64,
    pub tokens: u64,
    pub bytes: u64,
    /// The time since the most recent use of any of the model's entries.
    pub idle_seconds: u64,
}

/// Returns the largest total size that the file system allows the cache.
type Room = Box<dyn Fn() -> u64 + Send + Sync>;

#[derive(Default)]
pub(super) struct State {
    pub(super) budget_bytes: u64,
    pub(super) index: Index,
    /// The cost of unfinished files.
    pub(super) reserved: Cost,
    wear: Wear,
    /// How often each model's entries have been cleared. The key `None` counts clears of the whole cache.
    clears: BTreeMap<Option<Hash>, u64>,
}

impl State {
    pub(super) fn generation(&self, model: &Hash) -> u64 {
        [None, Some(*model)].iter().filter_map(|scope| self.clears.get(scope)).sum()
    }

    pub(super) fn accepts(&self, model: &Hash, generation: u64) -> Result<(), Refusal> {
        match self.budget_bytes {
            0 => Err(Refusal::Off),
            _ if generation != self.generation(model) => Err(Refusal::Cleared),
            _ => Ok(()),
        }
    }
}

struct Shared {
    folder: Folder,
    room: Room,
    /// Held while files are created, renamed or deleted. Locked before `state`.
    changing: Mutex<()>,
    /// Never held during I/O, since compute threads lock it.
    state: Mutex<State>,
}

/// A node's prompt cache on disk. Cloning is cheap. The default one is turned off, and has no folder.
#[derive(Clone)]
pub struct PromptCache(Arc<Shared>);

impl Default for PromptCache {
    fn default() -> Self {
        Self::new(Path::new(coel_os::file::NULL), Box::new(|| 0))
    }
}

impl fmt::Debug for PromptCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PromptCache").field(self.folder()).finish()
    }
}

pub(in crate::serve) fn now_ms() -> u64 {
    unix_ms(SystemTime::now())
}

impl PromptCache {
    fn new(dir: &Path, room: Room) -> Self {
        Self(Arc::new(Shared {
            folder: Folder(dir.to_owned()),
            room,
            changing: Mutex::default(),
            state: Mutex::default(),
        }))
    }

    /// Indexes the entries in `dir`, and deletes those that have expired or exceed the budget. The first write creates
    /// the folder.
    pub fn open(dir: &Path, budget_bytes: u64, room: Room) -> Self {
        let cache = Self::new(dir, room);
        if budget_bytes == 0 {
            if let Err(error) = cache.turn_off() {
                warn!(%error, "cannot delete the prompt cache");
            }
            return cache;
        }
        let folder = cache.folder();
        let mut index = Index::default();
        for entry in folder.models().into_iter().flat_map(|model| folder.scan(model, now_ms())) {
            index.insert(entry);
        }
        debug!(entries = index.entries().len(), bytes = index.cost().bytes, "opened the prompt cache");
        *cache.state() = State { budget_bytes, index, wear: folder.wear().unwrap_or_default(), ..State::default() };
        cache.shrink_to(budget_bytes);
        cache
    }

    pub(super) fn folder(&self) -> &Folder {
        &self.0.folder
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0.state)
    }

    pub(super) fn changing(&self) -> MutexGuard<'_, ()> {
        lock(&self.0.changing)
    }

    /// The disk space that entries take.
    pub fn bytes(&self) -> u64 {
        self.state().index.cost().bytes
    }

    pub fn stored(&self) -> Stored {
        let state = self.state();
        let now_ms = now_ms();
        let mut models = BTreeMap::new();
        let mut runs = BTreeSet::new();
        for entry in state.index.entries().values() {
            let model = entry.model;
            let idle_seconds = now_ms.saturating_sub(entry.used_ms) / 1_000;
            let sum = models.entry(model).or_insert(StoredModel { model, idle_seconds, ..StoredModel::default() });
            sum.entries += 1;
            // Several entries can store the same run of tokens, which counts once.
            let is_new_run = runs.insert((entry.header.start_tag, entry.header.tag));
            if is_new_run {
                sum.tokens += entry.header.tokens.len() as u64;
            }
            sum.bytes += Cost::of(&entry.header, 0).bytes;
            sum.idle_seconds = sum.idle_seconds.min(idle_seconds);
        }
        Stored {
            budget_bytes: state.budget_bytes,
            written_today_bytes: state.wear.after(0, now_ms).bytes,
            daily_cap_bytes: Wear::cap_bytes(state.budget_bytes),
            models: models.into_values().collect(),
        }
    }

    /// Deletes expired entries, and gives back space if other programs have filled the disk.
    pub fn maintain(&self) {
        self.shrink_to((self.0.room)());
    }

    /// Deletes expired entries, then others until at most `bytes` remain.
    pub fn shrink_to(&self, bytes: u64) {
        let _changing = self.changing();
        let now_ms = now_ms();
        let state = self.state();
        let expired = state.index.entries().iter().filter(|(_, entry)| entry.has_expired(now_ms));
        let expired = Vec::from_iter(expired.map(|(id, _)| *id));
        drop(state);
        self.delete(expired);
        self.evict(Cost::limit(bytes), &[]);
    }

    /// Deletes the entries of one model, or of all models. Later writes from requests that began before this call are
    /// refused.
    pub fn clear(&self, model: Option<Hash>) -> io::Result<()> {
        let _changing = self.changing();
        let mut state = self.state();
        *state.clears.entry(model).or_default() += 1;
        let cleared = state.index.entries().iter().filter(|(_, entry)| model.is_none_or(|model| entry.model == model));
        for id in Vec::from_iter(cleared.map(|(id, _)| *id)) {
            state.index.remove(id);
        }
        drop(state);
        // Try every folder even after a failure, and return the first error.
        let mut outcome = Ok(());
        for model in model.map_or_else(|| self.folder().models(), |model| vec![model]) {
            outcome = outcome.and(self.folder().remove(&model));
        }
        outcome
    }

    /// Deletes everything, and refuses all further writes.
    pub fn turn_off(&self) -> io::Result<()> {
        self.state().budget_bytes = 0;
        self.clear(None)?;
        self.folder().remove_root();
        Ok(())
    }

    /// Frees space for a file of `cost` without evicting the prefix that the file continues, and charges the file to
    /// the daily write limit. The caller holds [`Self::changing`].
    pub(super) fn admit(&self, header: &Header, cost: Cost) -> Result<(), Refusal> {
        let room_bytes = (self.0.room)();
        let state = self.state();
        let limit = Cost::limit(state.budget_bytes.min(room_bytes));
        let needed = cost.plus(state.reserved);
        let wear = state.wear.after(cost.bytes, now_ms());
        let pinned = state.index.needed_by(header);
        let exceeds_limit = !needed.minus(limit).is_zero();
        if exceeds_limit {
            return Err(Refusal::Full);
        }
        if wear.bytes > Wear::cap_bytes(state.budget_bytes) {
            return Err(Refusal::DailyCap);
        }
        drop(state);
        let has_space = self.evict(limit.minus(needed), &pinned);
        if !has_space {
            return Err(Refusal::Full);
        }
        self.folder().set_wear(wear)?;
        self.state().wear = wear;
        Ok(())
    }

    /// Evicts down to `limit`. Returns false, and evicts nothing, if a `pinned` entry would have to be evicted.
    fn evict(&self, limit: Cost, pinned: &[u64]) -> bool {
        let state = self.state();
        let excess = state.index.cost().minus(limit);
        if excess.is_zero() {
            return true;
        }
        let items = state.index.items(pinned);
        drop(state);
        // Free a little more than needed, so that a full cache does not have to rank all its entries on every write.
        let extra_records = if excess.records > 0 { limit.records / 64 } else { 0 };
        let ample = excess.plus(Cost { bytes: limit.bytes / 64, records: extra_records });
        let chosen = victims(&items, ample, now_ms()).or_else(|| victims(&items, excess, now_ms()));
        debug!(?excess, entries = ?chosen.as_ref().map(Vec::len), "evicting from the prompt cache");
        let Some(ids) = chosen else { return false };
        self.delete(ids);
        true
    }

    /// Drops the entries of all models whose files are gone, and returns whether there were any. The caller holds
    /// [`Self::changing`].
    pub(super) fn forget_missing(&self) -> bool {
        let mut missing = Vec::from_iter(self.state().index.entries().iter().map(|(id, entry)| (*id, entry.model)));
        missing.retain(|(id, model)| !self.folder().entry(model, *id).exists());
        self.delete(missing.iter().map(|(id, _)| *id));
        !missing.is_empty()
    }

    /// The caller holds [`Self::changing`].
    pub(super) fn delete(&self, ids: impl IntoIterator<Item = u64>) {
        for id in ids {
            let removed = self.state().index.remove(id);
            if let Some(entry) = removed {
                discard(&self.folder().entry(&entry.model, id));
            }
        }
    }
}
