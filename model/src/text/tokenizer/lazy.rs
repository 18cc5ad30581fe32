//! The tokenizer's model, whose tables for encoding are built on first use and can be freed at any time.
//!
//! Invariant: tokens never depend on whether the tables were freed. The owner decides when to free them.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use coel_os::process::trim_heap;
use coel_os::sync::lock;
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_json::value::RawValue;
use tokenizers::models::bpe::{BPE, BpeTrainer};
use tokenizers::{Model, ModelWrapper, Token};

use super::packed::PackedBpe;
use super::words::WordCache;

/// The memory per token of a model that cannot be packed. Unigram's trie is the largest.
const UNIGRAM_TOKEN_BYTES: usize = 1200;
const EAGER_TOKEN_BYTES: usize = 300;
/// Smaller builds neither wait for their turn nor trim the heap.
const LARGE_BYTES: usize = 1 << 20;
/// The word cache may take `1 / CACHE_PARTS` as much memory as the library's model.
const CACHE_PARTS: usize = 8;

/// Receives a tokenizer's size in bytes, before it grows and after it shrinks.
pub type SizeObserver = Box<dyn FnMut(u64) + Send>;

/// Runs one large build at a time, and returns its scratch memory to the system before the next begins.
pub(crate) fn in_turn<T>(input_bytes: usize, build: impl FnOnce() -> T) -> T {
    static TURN: Mutex<()> = Mutex::new(());
    if input_bytes < LARGE_BYTES {
        return build();
    }
    let _turn = lock(&TURN);
    let built = build();
    trim_heap();
    built
}

enum Source {
    /// A BPE model whose tables are built on demand.
    Packed(Box<PackedBpe>),
    /// Any other model. It is built at load and never freed.
    Eager(Box<ModelWrapper>),
}

struct Tables {
    model: BPE,
    words: WordCache,
}

#[derive(Default)]
struct State {
    tables: Option<Arc<Tables>>,
    /// The time of the first call of [`LazyModel::idle_since`] after the last use.
    idle_since: Option<Instant>,
    /// The memory of the tables, or of their running build.
    table_bytes: usize,
    observer: Option<SizeObserver>,
}

pub(crate) struct LazyModel {
    source: Source,
    /// Held during a build, so that `state` is only ever locked briefly.
    building: Mutex<()>,
    state: Mutex<State>,
}

impl<'de> Deserialize<'de> for LazyModel {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = <&RawValue>::deserialize(deserializer)?.get();
        let source = match PackedBpe::parse(json) {
            Some(packed) => Source::Packed(Box::new(packed)),
            None => {
                // An error from a `Value` has no position, so it gets the section's position in the file.
                let model = serde_json::from_str::<Value>(json).and_then(serde_json::from_value);
                Source::Eager(model.map_err(D::Error::custom)?)
            }
        };
        Ok(Self { source, building: Mutex::default(), state: Mutex::default() })
    }
}

impl LazyModel {
    /// The ids of all tokens, in any order.
    pub fn ids(&self) -> Vec<u32> {
        match &self.source {
            Source::Packed(packed) => packed.vocabulary.entries().map(|(_, id)| id).collect(),
            Source::Eager(model) => model.get_vocab().into_values().collect(),
        }
    }

    /// Replaces the observer, and reports the present size to it.
    pub fn observe(&self, observer: SizeObserver) {
        self.change(|state| state.observer = Some(observer));
    }

    /// The time since which the tables are known to be unused, or `None` if they are not built. Uses do not read the
    /// clock, so this is the `now` that was passed to the first call after the last use.
    pub fn idle_since(&self, now: Instant) -> Option<Instant> {
        let mut state = lock(&self.state);
        state.tables.as_ref()?;
        Some(*state.idle_since.get_or_insert(now))
    }

    pub fn free_tables(&self) {
        let _building = lock(&self.building);
        let tables = lock(&self.state).tables.take();
        drop(tables);
        self.change(|state| state.table_bytes = 0);
    }

    /// Applies `change` to the state, then reports the new size to the observer.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let source_bytes = match &self.source {
            Source::Packed(packed) => packed.bytes(),
            Source::Eager(model) if matches!(**model, ModelWrapper::Unigram(_)) => {
                model.get_vocab_size() * UNIGRAM_TOKEN_BYTES
            }
            Source::Eager(model) => model.get_vocab_size() * EAGER_TOKEN_BYTES,
        };
        let state = &mut *lock(&self.state);
        change(state);
        if let Some(observer) = &mut state.observer {
            observer((source_bytes + state.table_bytes) as u64);
        }
    }

    /// The tables, if they are built. Resets the idle time.
    fn use_tables(&self) -> Option<Arc<Tables>> {
        let mut state = lock(&self.state);
        state.idle_since = None;
        state.tables.clone()
    }

    fn build_tables(&self, packed: &PackedBpe) -> tokenizers::Result<Arc<Tables>> {
        let _building = lock(&self.building);
        // Another thread may have built them while this one waited.
        if let Some(tables) = self.use_tables() {
            return Ok(tables);
        }
        let cache_bytes = packed.unpacked_bytes() / CACHE_PARTS;
        let table_bytes = packed.unpacked_bytes() + cache_bytes;
        let built = in_turn(packed.bytes(), || {
            self.change(|state| state.table_bytes = table_bytes + packed.scratch_bytes());
            packed.unpack().map(|model| Arc::new(Tables { model, words: WordCache::new(cache_bytes) }))
        });
        self.change(|state| {
            state.tables = built.as_ref().ok().cloned();
            state.table_bytes = if built.is_ok() { table_bytes } else { 0 };
        });
        built
    }
}

impl Model for LazyModel {
    type Trainer = BpeTrainer;

    fn tokenize(&self, sequence: &str) -> tokenizers::Result<Vec<Token>> {
        match &self.source {
            Source::Packed(packed) => {
                let tables = self.use_tables().map_or_else(|| self.build_tables(packed), Ok)?;
                tables.words.get_or(sequence, || tables.model.tokenize(sequence))
            }
            Source::Eager(model) => model.tokenize(sequence),
        }
    }

    fn token_to_id(&self, token: &str) -> Option<u32> {
        match &self.source {
            Source::Packed(packed) => packed.vocabulary.id(token),
            Source::Eager(model) => model.token_to_id(token),
        }
    }

    fn id_to_token(&self, id: u32) -> Option<String> {
        match &self.source {
            Source::Packed(packed) => packed.vocabulary.name(id).map(str::to_owned),
            Source::Eager(model) => model.id_to_token(id),
        }
    }

    fn get_vocab(&self) -> HashMap<String, u32> {
        self.ids().into_iter().filter_map(|id| Some((self.id_to_token(id)?, id))).collect()
    }

    fn get_vocab_size(&self) -> usize {
        match &self.source {
            Source::Packed(packed) => packed.vocabulary.count,
            Source::Eager(model) => model.get_vocab_size(),
        }
    }

    fn save(&self, folder: &Path, prefix: Option<&str>) -> tokenizers::Result<Vec<PathBuf>> {
        match &self.source {
            Source::Packed(packed) => packed.unpack()?.save(folder, prefix),
            Source::Eager(model) => model.save(folder, prefix),
        }
    }

    fn get_trainer(&self) -> BpeTrainer {
        BpeTrainer::default()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    fn section(key: &str, value: Value) -> String {
        let vocab = json!({"a": 0, "\"": 1, "a\"": 5, "?": 2, "aa": 3, "<0x7A>": 7});
        let mut section = json!({"type": "BPE", "unk_token": "?", "vocab": vocab, "merges": ["a \""]});
        section[key] = value;
        section.to_string()
    }

    #[test]
    fn tokens_and_refusals_are_those_of_the_library() {
        for (key, value, is_packed) in [
            ("merges", json!([["a", "a"], ["a", "\""]]), true),
            ("fuse_unk", json!(true), true),
            ("byte_fallback", json!(true), true),
            ("ignore_merges", json!(true), true),
            ("unk_token", Value::Null, true),
            ("continuing_subword_prefix", json!(""), true),
            ("end_of_word_suffix", json!("a"), false),
            ("merges", json!(["#version: 0.2", "a a"]), false),
            ("merges", json!(["a ?"]), false),
            ("type", json!("WordLevel"), false),
        ] {
            let json = section(key, value);
            assert_eq!(PackedBpe::parse(&json).is_some(), is_packed, "{json}");
            let lazy = serde_json::from_str::<LazyModel>(&json).ok();
            let library = serde_json::from_str::<ModelWrapper>(&json).ok();
            assert_eq!(lazy.as_ref().map(Model::get_vocab), library.as_ref().map(Model::get_vocab), "{json}");
            let Some((lazy, library)) = lazy.zip(library) else { continue };
            for word in ["aa", "aa\"", "zza"] {
                assert_eq!(lazy.token_to_id(word), library.token_to_id(word));
                assert_eq!(lazy.tokenize(word).unwrap(), library.tokenize(word).unwrap(), "{json}");
                lazy.free_tables();
            }
        }
    }

    #[test]
    fn only_encoding_builds_the_tables_and_every_size_is_reported() {
        let model: LazyModel = serde_json::from_str(&section("dropout", Value::Null)).unwrap();
        let (sender, sizes) = mpsc::channel();
        model.observe(Box::new(move |bytes| sender.send(bytes).unwrap()));
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        assert_eq!((model.token_to_id("aa"), model.id_to_token(4), model.idle_since(start)), (Some(3), None, None));
        model.tokenize("a").unwrap();
        assert_eq!([start, later].map(|now| model.idle_since(now)), [Some(start); 2]);
        model.tokenize("a").unwrap();
        assert_eq!(model.idle_since(later), Some(later));
        model.free_tables();
        let sizes: Vec<u64> = sizes.try_iter().collect();
        let [packed, building, built, freed] = sizes[..] else { panic!("{sizes:?}") };
        assert!(packed < built && built < building && freed == packed, "{sizes:?}");
    }
}
