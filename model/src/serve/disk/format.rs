//! The file format of an entry: a checksummed header, then the encrypted records in the order that the header lists
//! them.
//!
//! `docs/design/prompt-cache.md` has the layout. Files come from disks and peers, so they are decoded as untrusted
//! input.

use std::io::Read;
use std::ops::Range;

use super::keys::{Hash, TRAILER_BYTES, short};
use crate::serve::requests::Turns;
use crate::serve::retention::Forks;

/// The last byte is the format's version.
const MAGIC: [u8; 8] = *b"coel-kv\x01";
/// The magic, the record count, `needs_state`, two tags and seven positions.
const FIXED_BYTES: usize = 8 + 2 + 1 + 2 * 8 + 7 * 4;
/// A record's name, parent, layer and length.
const RECORD_BYTES: usize = 32 + 8 + 2 + 4;
const CHECKSUM_BYTES: usize = 32;
/// The most records in an entry. This is several times the layer count of the deepest model.
const RECORDS_MAX: usize = 1024;

#[derive(Clone, Copy, Debug)]
pub(super) struct Record {
    pub(super) name: Hash,
    /// The [`link`] of the parent record: the run of pages on the same track that ends where this record starts.
    pub(super) parent: u64,
    pub(super) layer: u16,
    /// The length of the plaintext.
    pub(super) bytes: u32,
}

impl Record {
    pub(super) fn stored_bytes(&self) -> u64 {
        u64::from(self.bytes) + TRAILER_BYTES as u64
    }
}

/// The first 64 bits of a record's name, used for indexing and eviction. A cache hit always compares the full name.
pub(super) fn link(name: &Hash) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|index| name[index]))
}

#[derive(Clone, Debug)]
pub(super) struct Header {
    /// The positions of a run of pages. The range of a state is empty.
    pub(super) tokens: Range<usize>,
    /// The tag of the prefix up to `tokens.end`. `start_tag` is the tag of the prefix up to `tokens.start`.
    pub(super) tag: u64,
    pub(super) start_tag: u64,
    pub(super) needs_state: bool,
    pub(super) forks: Forks,
    pub(super) records: Vec<Record>,
}

impl Header {
    /// The file's name.
    pub(super) fn id(&self) -> u64 {
        let mut hasher = blake3::Hasher::new();
        for record in &self.records {
            hasher.update(&record.name);
        }
        short(hasher.update(&(self.tokens.start as u64).to_le_bytes()))
    }

    pub(super) fn is_valid(&self) -> bool {
        let Range { start, end } = self.tokens;
        // The range may be empty, as for a state, but must end after position 0.
        (1..=RECORDS_MAX).contains(&self.records.len()) && start <= end && end > 0
    }

    /// The file offset of record `index`.
    pub(super) fn offset(&self, index: usize) -> u64 {
        let header = FIXED_BYTES + self.records.len() * RECORD_BYTES + CHECKSUM_BYTES;
        header as u64 + self.records[..index].iter().map(Record::stored_bytes).sum::<u64>()
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.offset(self.records.len())
    }

    pub(super) fn layers(&self) -> Range<usize> {
        let layers = || self.records.iter().map(|record| usize::from(record.layer));
        layers().min().unwrap_or(0)..layers().max().map_or(0, |last| last + 1)
    }

    pub(super) fn encode(&self, model: &Hash) -> Vec<u8> {
        let Forks { cached, prompt_end, turns: Turns { system_end, user_start, user_end } } = self.forks;
        let mut bytes = MAGIC.to_vec();
        bytes.extend((self.records.len() as u16).to_le_bytes());
        bytes.push(self.needs_state.into());
        bytes.extend(self.tag.to_le_bytes());
        bytes.extend(self.start_tag.to_le_bytes());
        for position in [self.tokens.start, self.tokens.end, cached, prompt_end, system_end, user_start, user_end] {
            bytes.extend((position as u32).to_le_bytes());
        }
        for record in &self.records {
            bytes.extend(record.name);
            bytes.extend(record.parent.to_le_bytes());
            bytes.extend(record.layer.to_le_bytes());
            bytes.extend(record.bytes.to_le_bytes());
        }
        with_checksum(model, bytes)
    }

    /// Reads the header of a file of `file_bytes`. `None` if it is damaged, or of another model or version.
    pub(super) fn decode(model: &Hash, file: &mut dyn Read, file_bytes: u64) -> Option<Self> {
        let header = Self::parse(file)?;
        if header.file_bytes() != file_bytes {
            return None;
        }
        let checksum = take::<CHECKSUM_BYTES>(file)?;
        // Encoding the header again recomputes its checksum.
        header.encode(model).ends_with(&checksum).then_some(header)
    }

    /// Reads a header up to its checksum.
    fn parse(file: &mut dyn Read) -> Option<Self> {
        let magic = take::<8>(file)?;
        let count = u16::from_le_bytes(take(file)?);
        let [needs_state] = take::<1>(file)?;
        if magic != MAGIC || usize::from(count) > RECORDS_MAX || needs_state > 1 {
            return None;
        }
        let tag = u64::from_le_bytes(take(file)?);
        let start_tag = u64::from_le_bytes(take(file)?);
        let mut positions = [0; 7];
        let mut records = Vec::with_capacity(count.into());
        for position in &mut positions {
            *position = u32::from_le_bytes(take(file)?) as usize;
        }
        for _ in 0..count {
            records.push(Record {
                name: take(file)?,
                parent: u64::from_le_bytes(take(file)?),
                layer: u16::from_le_bytes(take(file)?),
                bytes: u32::from_le_bytes(take(file)?),
            });
        }
        let [start, end, cached, prompt_end, system_end, user_start, user_end] = positions;
        let forks = Forks { cached, prompt_end, turns: Turns { system_end, user_start, user_end } };
        let header = Self { tokens: start..end, tag, start_tag, needs_state: needs_state == 1, forks, records };
        header.is_valid().then_some(header)
    }
}

fn take<const N: usize>(file: &mut dyn Read) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact(&mut bytes).ok()?;
    Some(bytes)
}

pub(super) fn with_checksum(model: &Hash, mut bytes: Vec<u8>) -> Vec<u8> {
    let checksum = blake3::keyed_hash(model, &bytes);
    bytes.extend(checksum.as_bytes());
    bytes
}

/// The inverse of [`with_checksum`].
pub(super) fn checked<'a>(model: &Hash, bytes: &'a [u8]) -> Option<&'a [u8]> {
    let (content, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
    (blake3::keyed_hash(model, content) == *checksum).then_some(content)
}

/// The fuzz target. Returns whether `bytes` start with a valid header. The result ignores the checksum, which a fuzzer
/// cannot guess.
pub fn fuzz(bytes: &[u8]) -> bool {
    let model = [0; 32];
    let Some(header) = Header::parse(&mut &*bytes) else { return false };
    let encoded = header.encode(&model);
    assert!(checked(&model, &encoded).is_some_and(|content| bytes.starts_with(content)));
    let is_intact = Header::decode(&model, &mut &*bytes, header.file_bytes()).is_some();
    assert_eq!(is_intact, bytes.starts_with(&encoded));
    assert!(!header.layers().is_empty());
    true
}
