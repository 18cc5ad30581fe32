//! A BPE model in a few flat arrays, which take a fraction of the memory of the library's hash tables.
//!
//! It looks up names and ids. Encoding needs the library's model, which [`PackedBpe::unpack`] builds without any file.

use std::borrow::Cow;
use std::fmt;
use std::hash::{BuildHasher, RandomState};

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use tokenizers::models::bpe::{BPE, Vocab};

use super::TOKEN_ID_MAX;

const EMPTY_SLOT: u32 = u32::MAX;
/// The smallest allocation of glibc, which holds almost any token's name.
const NAME_HEAP_BYTES: usize = 32;

#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

/// The entries of `vocab`, in the file's order.
struct Entries<'a>(Vec<(Name<'a>, u32)>);

struct EntriesVisitor;

impl<'de> Visitor<'de> for EntriesVisitor {
    type Value = Entries<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map from tokens to ids")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = map.next_entry()? {
            entries.push(entry);
        }
        Ok(Entries(entries))
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Entries<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(EntriesVisitor)
    }
}

/// The `model` section of `tokenizer.json`.
#[derive(Deserialize)]
struct Section<'a> {
    #[serde(rename = "type")]
    kind: Option<String>,
    #[serde(borrow)]
    vocab: Entries<'a>,
    #[serde(borrow)]
    merges: Vec<&'a RawValue>,
    dropout: Option<f32>,
    continuing_subword_prefix: Option<String>,
    end_of_word_suffix: Option<String>,
    unk_token: Option<String>,
    fuse_unk: Option<bool>,
    byte_fallback: Option<bool>,
    ignore_merges: Option<bool>,
}

/// Token names by id, and ids by name.
pub(super) struct Vocabulary {
    names: String,
    /// Token `id` is `names[starts[id]..starts[id + 1]]`, which is empty for a skipped id.
    starts: Vec<u32>,
    /// A hash table of ids with linear probing. It always has an empty slot.
    slots: Vec<u32>,
    hasher: RandomState,
    pub count: usize,
}

impl Vocabulary {
    /// `None` if a name is empty, an id is too large, or either occurs twice.
    fn new(Entries(mut entries): Entries<'_>) -> Option<Self> {
        entries.sort_unstable_by_key(|(_, id)| *id);
        let count = entries.len();
        let mut vocabulary = Self {
            names: String::with_capacity(entries.iter().map(|(name, _)| name.0.len()).sum()),
            starts: Vec::with_capacity(count + 1),
            slots: vec![EMPTY_SLOT; count + count / 2 + 1],
            hasher: RandomState::new(),
            count,
        };
        for (Name(name), id) in entries {
            let slot = vocabulary.slot(&name);
            let is_repeated = vocabulary.slots[slot] != EMPTY_SLOT || vocabulary.name(id).is_some();
            if is_repeated || name.is_empty() || id > TOKEN_ID_MAX {
                return None;
            }
            // Skipped ids get empty ranges.
            vocabulary.starts.resize(id as usize + 1, vocabulary.names.len() as u32);
            vocabulary.names.push_str(&name);
            vocabulary.starts.push(u32::try_from(vocabulary.names.len()).ok()?);
            vocabulary.slots[slot] = id;
        }
        Some(vocabulary)
    }

    /// The slot that holds `name`, or the empty one where it belongs.
    fn slot(&self, name: &str) -> usize {
        let mut slot = self.hasher.hash_one(name) as usize % self.slots.len();
        while self.slots[slot] != EMPTY_SLOT && self.name(self.slots[slot]) != Some(name) {
            slot = (slot + 1) % self.slots.len();
        }
        slot
    }

    pub fn id(&self, name: &str) -> Option<u32> {
        let id = self.slots[self.slot(name)];
        (id != EMPTY_SLOT).then_some(id)
    }

    pub fn name(&self, id: u32) -> Option<&str> {
        let start = *self.starts.get(id as usize)? as usize;
        let end = *self.starts.get(id as usize + 1)? as usize;
        (start < end).then(|| &self.names[start..end])
    }

    pub fn entries(&self) -> impl Iterator<Item = (&str, u32)> {
        (0..self.starts.len() as u32).filter_map(|id| Some((self.name(id)?, id)))
    }

    /// The ids of a merge, written as `["a", "b"]` or `"a b"`. `None` unless both parts and their result are tokens.
    fn merge(&self, json: &str) -> Option<[u32; 2]> {
        let ids = |left: &str, right: &str| {
            self.id(&[left, right].concat())?;
            Some([self.id(left)?, self.id(right)?])
        };
        if json.starts_with('[') {
            let (Name(left), Name(right)) = serde_json::from_str(json).ok()?;
            return ids(&left, &right);
        }
        let Name(line) = serde_json::from_str(json).ok()?;
        let (left, right) = line.split_once(' ')?;
        let is_pair = !right.contains(' ') && !left.starts_with("#version");
        if is_pair { ids(left, right) } else { None }
    }
}

pub(super) struct PackedBpe {
    pub vocabulary: Vocabulary,
    /// In order of rank.
    merges: Vec<[u32; 2]>,
    unk_token: Option<String>,
    fuse_unk: bool,
    byte_fallback: bool,
    ignore_merges: bool,
}

impl PackedBpe {
    /// Reads the `model` section. `None` for another algorithm, an unusual option or damage, which are all left to the
    /// library.
    pub fn parse(json: &str) -> Option<Self> {
        let section: Section<'_> = serde_json::from_str(json).ok()?;
        let affixes = [section.continuing_subword_prefix, section.end_of_word_suffix];
        let is_plain = section.dropout.is_none() && affixes.iter().flatten().all(String::is_empty);
        if !is_plain || section.kind.is_some_and(|kind| kind != "BPE") {
            return None;
        }
        let vocabulary = Vocabulary::new(section.vocab)?;
        let mut merges = Vec::with_capacity(section.merges.len());
        for merge in section.merges {
            merges.push(vocabulary.merge(merge.get())?);
        }
        Some(Self {
            vocabulary,
            merges,
            unk_token: section.unk_token,
            fuse_unk: section.fuse_unk.unwrap_or(false),
            byte_fallback: section.byte_fallback.unwrap_or(false),
            ignore_merges: section.ignore_merges.unwrap_or(false),
        })
    }

    pub fn unpack(&self) -> tokenizers::Result<BPE> {
        let mut vocab = Vocab::default();
        vocab.reserve(self.vocabulary.count);
        vocab.extend(self.vocabulary.entries().map(|(name, id)| (name.to_owned(), id)));
        let name = |id: u32| self.vocabulary.name(id).unwrap_or_default().to_owned();
        let merges = self.merges.iter().map(|&[left, right]| (name(left), name(right))).collect();
        // The library's word caches belong to threads and outlive their model, so each rebuild would leak some.
        let mut builder = BPE::builder()
            .cache_capacity(0)
            .vocab_and_merges(vocab, merges)
            .fuse_unk(self.fuse_unk)
            .byte_fallback(self.byte_fallback)
            .ignore_merges(self.ignore_merges);
        if let Some(token) = &self.unk_token {
            builder = builder.unk_token(token.clone());
        }
        builder.build()
    }

    pub fn bytes(&self) -> usize {
        let Vocabulary { names, starts, slots, .. } = &self.vocabulary;
        names.len() + size_of::<u32>() * (starts.len() + slots.len() + 2 * self.merges.len())
    }

    /// The memory of the library's model: the vocabulary in both directions, and the merges.
    pub fn unpacked_bytes(&self) -> usize {
        let count = self.vocabulary.count;
        let one_direction = table_bytes(count, size_of::<(String, u32)>()) + count * NAME_HEAP_BYTES;
        2 * one_direction + table_bytes(self.merges.len(), size_of::<[u32; 4]>())
    }

    /// The further memory while [`Self::unpack`] runs, since the library takes the merges as strings.
    pub fn scratch_bytes(&self) -> usize {
        2 * self.merges.len() * (size_of::<String>() + NAME_HEAP_BYTES)
    }
}

/// The size of a standard hash table, which is at most 7/8 full and has a control byte for each bucket.
fn table_bytes(entries: usize, entry_bytes: usize) -> usize {
    (entries * 8 / 7).next_power_of_two() * (entry_bytes + 1)
}
