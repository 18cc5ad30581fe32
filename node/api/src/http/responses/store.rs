//! An in-memory store of responses, with a size limit and expiry.
//!
//! A response can be reached only by its id, which has 128 random bits, and only with the API key that created it; no
//! route lists responses. A response and each of its output items are separate entries, and the least recently used
//! entry is evicted first. An agent that refers to its old items in every request therefore keeps them, while its old
//! responses, which repeat the whole conversation, are evicted.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use coel_base::memory::{Charge, MemoryLedger, MemoryUse};
use coel_os::sync::lock;
use coel_store::TokenHash;
use serde_json::Value;

use crate::http::body::{Held, Size};
use crate::http::error::ApiError;
use crate::http::fields::shorten;
use crate::http::keys::Caller;

/// Maximum memory of all entries. An item that several of them share is counted once.
pub(in crate::http) const STORE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a stored conversation. A response to a longer one is not stored, because it would evict most other
/// entries.
pub(in crate::http) const CONVERSATION_BYTES_MAX: usize = STORE_BYTES_MAX / 2;
/// Maximum size of the images of a stored conversation, in Base64.
pub(in crate::http) const IMAGE_BYTES_MAX: usize = CONVERSATION_BYTES_MAX / 4 * 3;
/// The time from an entry's last use until it expires.
pub(in crate::http) const LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// How often an idle node frees the entries that have expired.
const SWEEP_PERIOD: Duration = Duration::from_secs(60);
/// Estimates of the bookkeeping for an item, and for an entry.
const ITEM_BYTES: usize = 64;
const ENTRY_BYTES: usize = 384;

/// An item or a response as JSON text, which is far smaller than its [`Value`].
#[derive(Debug, Clone)]
pub(in crate::http) struct Item {
    json: Arc<str>,
    pub size: Size,
}

impl Item {
    pub fn new(value: &Value) -> Self {
        let json = value.to_string();
        Self { size: Size::of(json.as_bytes()), json: json.into() }
    }

    pub fn value(&self) -> Value {
        serde_json::from_str(&self.json).expect("it was written from a value within the nesting limit")
    }

    pub fn json(&self) -> &str {
        &self.json
    }

    /// The memory that it takes.
    pub fn bytes(&self) -> usize {
        self.json.len() + ITEM_BYTES
    }
}

#[derive(Debug)]
struct Entry {
    item: Item,
    /// For a response, its input and output. Requests that continue it share the list.
    conversation: Arc<[Item]>,
    /// Its key in [`Entries::by_use`].
    used: Use,
}

impl Entry {
    fn items(&self) -> impl Iterator<Item = &Item> {
        self.conversation.iter().chain([&self.item])
    }

    /// Its memory without the text of its items.
    fn overhead_bytes(&self) -> usize {
        ENTRY_BYTES + (self.conversation.len() + 1) * ITEM_BYTES
    }
}

/// The time of an entry's last use, with a counter that breaks ties.
type Use = (Instant, u64);

/// The entries by their owners and their ids without the prefix: `OWNER/HEX` for a response, and `OWNER/HEX_INDEX` for
/// its items.
#[derive(Debug, Default)]
struct Entries {
    by_key: BTreeMap<String, Entry>,
    by_use: BTreeMap<Use, String>,
    /// The number of references to each item, by the address of its text.
    references: HashMap<usize, usize>,
    bytes: usize,
    /// The charge in the memory ledger, which is resized to match `bytes`.
    charge: Option<Charge>,
    /// The counter of the latest [`Use`].
    uses: u64,
}

impl Entries {
    fn insert(&mut self, key: &str, item: Item, conversation: Vec<Item>, now: Instant) {
        self.remove(key);
        self.uses += 1;
        self.by_use.insert((now, self.uses), key.to_owned());
        let entry = Entry { item, conversation: conversation.into(), used: (now, self.uses) };
        self.bytes += entry.overhead_bytes();
        for item in entry.items() {
            let references = self.references.entry(item.json.as_ptr().addr()).or_default();
            if *references == 0 {
                self.bytes += item.json.len();
            }
            *references += 1;
        }
        self.by_key.insert(key.to_owned(), entry);
        self.evict(now);
        self.update_charge();
    }

    fn update_charge(&mut self) {
        if let Some(charge) = &mut self.charge {
            charge.resize(self.bytes as u64);
        }
    }

    /// Looks up an entry and marks it as recently used.
    fn get(&mut self, key: &str, now: Instant) -> Option<&Entry> {
        self.evict(now);
        let entry = self.by_key.get_mut(key)?;
        self.uses += 1;
        let previous_use = entry.used;
        entry.used = (now, self.uses);
        let key = self.by_use.remove(&previous_use)?;
        self.by_use.insert(entry.used, key);
        Some(entry)
    }

    fn remove(&mut self, key: &str) -> bool {
        let Some(entry) = self.by_key.remove(key) else { return false };
        self.by_use.remove(&entry.used);
        self.bytes -= entry.overhead_bytes();
        for item in entry.items() {
            let address = item.json.as_ptr().addr();
            let references = self.references.remove(&address).unwrap_or(0);
            if references > 1 {
                self.references.insert(address, references - 1);
            } else {
                self.bytes -= item.json.len();
            }
        }
        self.update_charge();
        true
    }

    /// Removes a response and its items. Returns whether any of them was there.
    fn remove_response(&mut self, key: &str, now: Instant) -> bool {
        self.evict(now);
        let prefix = format!("{key}_");
        let keys = self.by_key.range(prefix.clone()..).map(|(key, _)| key.clone());
        let items: Vec<_> = keys.take_while(|key| key.starts_with(&prefix)).collect();
        for item_key in &items {
            self.remove(item_key);
        }
        let had_response = self.remove(key);
        had_response || !items.is_empty()
    }

    /// Removes the entries that have expired or do not fit.
    fn evict(&mut self, now: Instant) {
        while let Some(((used, _), key)) = self.by_use.first_key_value()
            && (self.bytes > STORE_BYTES_MAX || now.saturating_duration_since(*used) >= LIFETIME)
        {
            self.remove(&key.clone());
        }
    }
}

/// The stored responses of one API key. Clones share them, and all keys share the size limit.
#[derive(Debug, Clone, Default)]
pub(in crate::http) struct Store {
    entries: Arc<Mutex<Entries>>,
    /// See [`Caller::key`].
    owner: Option<TokenHash>,
}

impl Store {
    /// A store that also frees expired entries while it is not used. It needs a runtime.
    pub fn start(ledger: &MemoryLedger) -> Self {
        let store = Self::default();
        store.entries().charge = Some(ledger.charge(MemoryUse::StoredResponses, 0));
        let entries = Arc::downgrade(&store.entries);
        tokio::spawn(async move {
            while let Some(store) = entries.upgrade().map(|entries| Self { entries, owner: None }) {
                store.entries().evict(Instant::now());
                drop(store);
                tokio::time::sleep(SWEEP_PERIOD).await;
            }
        });
        store
    }

    /// The responses that belong to the key of `caller`.
    pub fn of(&self, caller: Caller) -> Self {
        Self { entries: self.entries.clone(), owner: caller.key }
    }

    pub fn response(&self, id: &str) -> Option<Item> {
        Some(self.entries().get(&self.response_key(id)?, Instant::now())?.item.clone())
    }

    /// The input and the output of a response.
    pub fn conversation(&self, id: &str) -> Option<Arc<[Item]>> {
        Some(self.entries().get(&self.response_key(id)?, Instant::now())?.conversation.clone())
    }

    /// An item of a response's output.
    pub fn item(&self, id: &str) -> Option<Item> {
        Some(self.entries().get(&self.item_key(id)?, Instant::now())?.item.clone())
    }

    /// Returns whether the response or any of its items was stored.
    pub fn delete(&self, id: &str) -> bool {
        self.response_key(id).is_some_and(|key| self.entries().remove_response(&key, Instant::now()))
    }

    fn insert(&self, response: &Value, mut conversation: Vec<Item>) {
        let Some(key) = response["id"].as_str().and_then(|id| self.response_key(id)) else { return };
        let output = response["output"].as_array().into_iter().flatten();
        let items: Vec<_> =
            output.filter_map(|item| Some((self.item_key(item["id"].as_str()?)?, Item::new(item)))).collect();
        conversation.extend(items.iter().map(|(_, item)| item.clone()));
        let response = Item::new(response);
        let mut entries = self.entries();
        let now = Instant::now();
        entries.insert(&key, response, conversation, now);
        for (key, item) in items {
            entries.insert(&key, item, Vec::new(), now);
        }
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        lock(&self.entries)
    }

    fn response_key(&self, id: &str) -> Option<String> {
        id.strip_prefix("resp_").filter(|key| !key.contains('_')).map(|key| self.owned(key))
    }

    fn item_key(&self, id: &str) -> Option<String> {
        id.split_once('_').map(|(_, key)| key).filter(|key| key.contains('_')).map(|key| self.owned(key))
    }

    /// Clients cannot choose their keys, so 64 bits of the hash tell the owners apart.
    fn owned(&self, key: &str) -> String {
        let owner = self.owner.map(|hash| hash.to_string()).unwrap_or_default();
        format!("{owner:.16}/{key}")
    }
}

/// The error for an id that is not stored. `param` is the field that has it.
pub(super) fn not_found(what: &str, id: &str, param: Option<&str>) -> ApiError {
    let message = format!(
        "{what} with id '{}' not found: it was not stored, was deleted or has expired. A response is kept only in the \
         memory of the node that wrote it, and only for the API key that asked for it, so send the whole conversation \
         in `input` instead",
        shorten(id)
    );
    ApiError { param: param.map(str::to_owned), ..ApiError::refused(StatusCode::NOT_FOUND, message) }
}

/// Stores one response when it ends. The default stores nothing.
#[derive(Debug, Default)]
pub(in crate::http) struct Keeper {
    /// The store and the response's input. `None` once the response is stored, or if it is not to be stored.
    pending: RefCell<Option<(Store, Vec<Item>)>>,
    /// Reserves memory for the request data that the reply keeps.
    _memory: Option<Held>,
}

impl Keeper {
    /// Without a `conversation`, the response is not stored.
    pub fn new(store: &Store, conversation: Option<Vec<Item>>, memory: Option<Held>) -> Self {
        Self { pending: conversation.map(|conversation| (store.clone(), conversation)).into(), _memory: memory }
    }

    pub fn is_pending(&self) -> bool {
        self.pending.borrow().is_some()
    }

    /// Stores the response. Only the first call has an effect.
    pub fn keep(&self, response: &Value) {
        if let Some((store, conversation)) = self.pending.take() {
            store.insert(response, conversation);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(bytes: usize) -> Item {
        Item::new(&"a".repeat(bytes).into())
    }

    #[test]
    fn an_entry_expires_after_its_last_use() {
        let (mut entries, start, second) = (Entries::default(), Instant::now(), Duration::from_secs(1));
        ["used", "idle"].into_iter().for_each(|key| entries.insert(key, text(1), Vec::new(), start));
        assert!(entries.get("used", start + LIFETIME - second).is_some());
        assert!(entries.get("idle", start + LIFETIME).is_none());
        assert!(entries.get("used", start + LIFETIME).is_some());
        entries.evict(start + 2 * LIFETIME);
        assert_eq!((entries.bytes, entries.by_key.len(), entries.by_use.len()), (0, 0, 0));
    }

    #[test]
    fn an_item_of_many_responses_is_counted_once() {
        let (mut entries, now, photo) = (Entries::default(), Instant::now(), text(STORE_BYTES_MAX / 64));
        (0..100).for_each(|turn| entries.insert(&turn.to_string(), text(1), vec![photo.clone()], now));
        assert!((1..100).all(|turn| entries.remove(&turn.to_string())) && entries.bytes > photo.bytes());
        assert!(entries.remove("0") && entries.bytes == 0 && entries.references.is_empty());
    }

    #[test]
    fn old_responses_are_evicted_before_items_in_use() {
        let (mut entries, now, long) = (Entries::default(), Instant::now(), text(STORE_BYTES_MAX / 64 * 15));
        entries.insert("0_0", text(1), Vec::new(), now);
        for turn in 0..10 {
            entries.insert(&turn.to_string(), text(1), vec![Item { json: long.json().into(), ..long }], now);
            assert!(entries.get("0_0", now).is_some() && entries.bytes <= STORE_BYTES_MAX);
        }
        assert_eq!(Vec::from_iter(entries.by_key.keys()), ["0_0", "6", "7", "8", "9"]);
        assert!(entries.remove_response("0", now) && !entries.remove_response("0", now));
        assert_eq!(Vec::from_iter(entries.by_key.keys()), ["6", "7", "8", "9"]);
    }

    #[tokio::test]
    async fn a_response_is_charged_until_it_is_deleted() {
        let ledger = MemoryLedger::default();
        let store = Store::start(&ledger);
        store.insert(&serde_json::json!({"id": "resp_1"}), vec![text(10_000)]);
        assert!((10_000..11_000).contains(&ledger.bytes(MemoryUse::StoredResponses)));
        assert!(store.delete("resp_1"));
        assert_eq!(ledger.bytes(MemoryUse::StoredResponses), 0);
    }
}
