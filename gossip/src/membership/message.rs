//! Gossip messages and their little-endian wire encoding.
//!
//! Decoding never panics, allocates only in proportion to its input, and accepts exactly what encoding produces. The
//! `state` module decides which adverts to keep or send.
//!
//! ```text
//! message := kind u8, body                     1 delta, 2 digest, 3 wanted, 4 bye, 5 pulse, 6 news, 7 ask, 8 answer
//! delta   := count u16, advert*                advert := peer, incarnation, flags u8, [version u64, age u32, status u16],
//!                                                        [version u64, age u32, length u32, facts], [process, signature]
//! digest  := part, count u16, entry*           entry  := peer, incarnation, status version u64, liveness u8, facts version u64
//! wanted  := count u16, entry*                 peer   := length u8, multihash bytes
//! bye     := incarnation                       incarnation := rank u64, process
//! pulse   := part, summary u32                 process := start u64, nonce u64
//! news    := item*, see module `news`          part   := depth u8, index u8
//! ```
//!
//! Flag bits: 0 has a status, 1 has facts, 2 has a sighting, 3 and 4 the liveness. Ages are in milliseconds.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use libp2p::PeerId;

use super::hash::tag;
use super::liveness::Liveness;
use super::news::{NEWS_BYTES, News};
use super::process::{Incarnation, Process, SIGNATURE_BYTES, Sighting};
use super::status::Status;

/// Maximum size of a node's facts (opaque metadata). All nodes must agree on it, so it is not configurable.
pub const FACTS_BYTES_MAX: usize = 64 * 1024;
pub(crate) const DIGEST_ENTRIES_MAX: usize = 2048;
/// A delta is split once it exceeds this size.
pub(crate) const DELTA_BYTES_SOFT_MAX: usize = 96 * 1024;
/// Size of a digest entry with an ed25519 peer id.
pub(crate) const DIGEST_ENTRY_BYTES: usize = 1 + 38 + 5 * 8 + 1;
/// Upper bound of every message this module encodes.
pub(crate) const MESSAGE_BYTES_MAX: usize = 256 * 1024;

const _: () = assert!(DELTA_BYTES_SOFT_MAX + FACTS_BYTES_MAX + 1024 < MESSAGE_BYTES_MAX);
const _: () = assert!(DIGEST_ENTRIES_MAX * (DIGEST_ENTRY_BYTES + 40) + 5 < MESSAGE_BYTES_MAX);

const KIND_DELTA: u8 = 1;
const KIND_DIGEST: u8 = 2;
const KIND_WANTED: u8 = 3;
const KIND_BYE: u8 = 4;
const KIND_PULSE: u8 = 5;
const KIND_NEWS: u8 = 6;
const KIND_ASK: u8 = 7;
const KIND_ANSWER: u8 = 8;

const HAS_STATUS: u8 = 1;
const HAS_FACTS: u8 = 2;
const HAS_SIGHTING: u8 = 4;
const LIVENESS_SHIFT: u8 = 3;
const LIVENESS_BITS: u8 = 2;

/// A value and its version within one incarnation. Versions start at 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned<T> {
    pub version: u64,
    /// Time since the origin published the value.
    pub age_ms: u32,
    pub value: T,
}

/// A node's record, or the part of it that the receiver lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advert {
    pub origin: PeerId,
    /// A higher incarnation supersedes the whole record.
    pub incarnation: Incarnation,
    /// The origin's signed statement that it superseded another process with its identity.
    pub sighting: Option<Sighting>,
    /// The verdict of the origin's monitors. It applies to the accompanying status version, or to version 0 if there is
    /// none.
    pub liveness: Liveness,
    pub status: Option<Versioned<Status>>,
    pub facts: Option<Versioned<Bytes>>,
}

/// The versions of one record. Version 0 means absent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    pub incarnation: Incarnation,
    pub status: u64,
    pub liveness: Liveness,
    pub facts: u64,
}

impl Stamp {
    /// The key that orders status and liveness updates.
    pub(crate) fn load(&self) -> (u64, Liveness) {
        (self.status, self.liveness)
    }
}

/// A hash bucket of members: those whose tag matches `index` in the lowest `depth` bits. Depth 0 covers all members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// At most 8.
    pub depth: u8,
    pub index: u8,
}

impl Part {
    pub(crate) const DEPTH_MAX: u8 = 8;

    pub fn contains(self, peer: &PeerId) -> bool {
        (tag(peer) ^ u32::from(self.index)) & ((1 << self.depth) - 1) == 0
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Records to merge.
    Delta(Vec<Advert>),
    /// The sender's stamps for a bucket. The receiver replies with newer records and requests those it lacks.
    Digest(Part, Vec<(PeerId, Stamp)>),
    /// The sender's stamps for specific members. The receiver replies with newer records.
    Wanted(Vec<(PeerId, Stamp)>),
    /// The sender's process is shutting down.
    Bye {
        incarnation: Incarnation,
    },
    /// A heartbeat, with a checksum of the sender's records in one bucket.
    Pulse {
        part: Part,
        summary: u32,
    },
    /// Compact status updates for members that the receiver already knows.
    News(Vec<News>),
    /// A probe, to be answered at once.
    Ask,
    Answer,
}

/// Why a message could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("gossip message ends {missing} bytes early")]
    Short { missing: usize },
    #[error("gossip message has {extra} bytes too many")]
    Long { extra: usize },
    #[error("unknown gossip message kind {0}")]
    Kind(u8),
    #[error("unknown advert flags {0:#04x}")]
    Flags(u8),
    #[error("malformed peer id in a gossip message")]
    Peer,
    #[error("unknown liveness in a gossip message")]
    Liveness,
    #[error("bucket depth {depth} exceeds the limit of {}", Part::DEPTH_MAX)]
    Part { depth: u8 },
    #[error("a status or facts value has version 0")]
    Version,
    #[error("facts of {bytes} bytes exceed the limit of {FACTS_BYTES_MAX}")]
    Facts { bytes: usize },
    #[error("digest of {entries} entries exceeds the limit of {DIGEST_ENTRIES_MAX}")]
    Entries { entries: usize },
}

impl Message {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Message::Delta(adverts) => {
                out.put_u8(KIND_DELTA);
                out.put_u16_le(count(adverts.len()));
                adverts.iter().for_each(|advert| put_advert(&mut out, advert));
            }
            Message::Digest(part, entries) => {
                out.put_slice(&[KIND_DIGEST, part.depth, part.index]);
                put_entries(&mut out, entries);
            }
            Message::Wanted(entries) => {
                out.put_u8(KIND_WANTED);
                put_entries(&mut out, entries);
            }
            Message::Bye { incarnation } => {
                out.put_u8(KIND_BYE);
                put_incarnation(&mut out, *incarnation);
            }
            Message::Pulse { part, summary } => {
                out.put_slice(&[KIND_PULSE, part.depth, part.index]);
                out.put_u32_le(*summary);
            }
            Message::News(items) => {
                out.put_u8(KIND_NEWS);
                items.iter().for_each(|news| news.put(&mut out));
            }
            Message::Ask => out.put_u8(KIND_ASK),
            Message::Answer => out.put_u8(KIND_ANSWER),
        }
        debug_assert!(out.len() <= MESSAGE_BYTES_MAX);
        out.freeze()
    }

    /// Facts in the result share the memory of `bytes`.
    pub fn decode(mut bytes: Bytes) -> Result<Message, DecodeError> {
        let message = match get(&mut bytes, 1, Buf::get_u8)? {
            KIND_DELTA => {
                let count = get(&mut bytes, 2, Buf::get_u16_le)?;
                // Not preallocated: an untrusted count must not reserve memory.
                let mut adverts = Vec::new();
                for _ in 0..count {
                    adverts.push(get_advert(&mut bytes)?);
                }
                Message::Delta(adverts)
            }
            KIND_DIGEST => Message::Digest(get_part(&mut bytes)?, get_entries(&mut bytes)?),
            KIND_WANTED => Message::Wanted(get_entries(&mut bytes)?),
            KIND_BYE => Message::Bye { incarnation: get_incarnation(&mut bytes)? },
            KIND_PULSE => {
                let part = get_part(&mut bytes)?;
                Message::Pulse { part, summary: get(&mut bytes, 4, Buf::get_u32_le)? }
            }
            KIND_NEWS => {
                let mut items = Vec::new();
                while bytes.has_remaining() {
                    items.push(get(&mut bytes, NEWS_BYTES, News::get)?.ok_or(DecodeError::Liveness)?);
                }
                Message::News(items)
            }
            KIND_ASK => Message::Ask,
            KIND_ANSWER => Message::Answer,
            kind => return Err(DecodeError::Kind(kind)),
        };
        if bytes.has_remaining() {
            return Err(DecodeError::Long { extra: bytes.remaining() });
        }
        Ok(message)
    }
}

/// Encoded size of `advert` within a delta.
pub(crate) fn advert_bytes(advert: &Advert) -> usize {
    const PROCESS: usize = 8 + 8;
    const INCARNATION: usize = 8 + PROCESS;
    const FLAGS: usize = 1;
    const VERSION_AND_AGE: usize = 8 + 4;
    let peer = 1 + advert.origin.to_bytes().len();
    let status = if advert.status.is_some() { VERSION_AND_AGE + 2 } else { 0 };
    let facts = advert.facts.as_ref().map_or(0, |facts| VERSION_AND_AGE + 4 + facts.value.len());
    let sighting = if advert.sighting.is_some() { PROCESS + SIGNATURE_BYTES } else { 0 };
    peer + INCARNATION + FLAGS + status + facts + sighting
}

fn count(len: usize) -> u16 {
    u16::try_from(len).expect("the state bounds what goes into one message")
}

fn put_peer(out: &mut BytesMut, peer: &PeerId) {
    let bytes = peer.to_bytes();
    out.put_u8(bytes.len() as u8); // a peer id is a multihash of at most 64 bytes
    out.put_slice(&bytes);
}

fn put_process(out: &mut BytesMut, process: Process) {
    out.put_u64_le(process.started_ms);
    out.put_u64_le(process.nonce);
}

fn put_incarnation(out: &mut BytesMut, incarnation: Incarnation) {
    out.put_u64_le(incarnation.rank);
    put_process(out, incarnation.process);
}

fn put_advert(out: &mut BytesMut, advert: &Advert) {
    put_peer(out, &advert.origin);
    put_incarnation(out, advert.incarnation);
    let status = if advert.status.is_some() { HAS_STATUS } else { 0 };
    let facts = if advert.facts.is_some() { HAS_FACTS } else { 0 };
    let sighting = if advert.sighting.is_some() { HAS_SIGHTING } else { 0 };
    out.put_u8(status | facts | sighting | (advert.liveness as u8) << LIVENESS_SHIFT);
    if let Some(status) = &advert.status {
        out.put_u64_le(status.version);
        out.put_u32_le(status.age_ms);
        out.put_u16_le(status.value.to_bits());
    }
    if let Some(facts) = &advert.facts {
        out.put_u64_le(facts.version);
        out.put_u32_le(facts.age_ms);
        out.put_u32_le(facts.value.len() as u32); // bounded by FACTS_BYTES_MAX where facts are set
        out.put_slice(&facts.value);
    }
    if let Some(sighting) = &advert.sighting {
        put_process(out, sighting.of);
        out.put_slice(&sighting.signature);
    }
}

fn put_entries(out: &mut BytesMut, entries: &[(PeerId, Stamp)]) {
    out.put_u16_le(count(entries.len()));
    for (peer, stamp) in entries {
        put_peer(out, peer);
        put_incarnation(out, stamp.incarnation);
        out.put_u64_le(stamp.status);
        out.put_u8(stamp.liveness as u8);
        out.put_u64_le(stamp.facts);
    }
}

/// Reads `size` bytes with `read`, or fails with the number missing.
fn get<T>(bytes: &mut Bytes, size: usize, read: impl FnOnce(&mut Bytes) -> T) -> Result<T, DecodeError> {
    if bytes.remaining() < size {
        return Err(DecodeError::Short { missing: size - bytes.remaining() });
    }
    Ok(read(bytes))
}

fn get_peer(bytes: &mut Bytes) -> Result<PeerId, DecodeError> {
    let length = usize::from(get(bytes, 1, Buf::get_u8)?);
    let raw = get(bytes, length, |bytes| bytes.split_to(length))?;
    let peer = PeerId::from_bytes(&raw).map_err(|_| DecodeError::Peer)?;
    // A multihash has several encodings of the same id. Only the canonical one is accepted.
    if peer.to_bytes() == raw[..] { Ok(peer) } else { Err(DecodeError::Peer) }
}

fn get_process(bytes: &mut Bytes) -> Result<Process, DecodeError> {
    Ok(Process { started_ms: get(bytes, 8, Buf::get_u64_le)?, nonce: get(bytes, 8, Buf::get_u64_le)? })
}

fn get_incarnation(bytes: &mut Bytes) -> Result<Incarnation, DecodeError> {
    Ok(Incarnation { rank: get(bytes, 8, Buf::get_u64_le)?, process: get_process(bytes)? })
}

fn get_version(bytes: &mut Bytes) -> Result<u64, DecodeError> {
    match get(bytes, 8, Buf::get_u64_le)? {
        0 => Err(DecodeError::Version),
        version => Ok(version),
    }
}

fn get_liveness(bits: u8) -> Result<Liveness, DecodeError> {
    Liveness::from_bits(bits).ok_or(DecodeError::Liveness)
}

fn get_part(bytes: &mut Bytes) -> Result<Part, DecodeError> {
    let (depth, index) = get(bytes, 2, |bytes| (bytes.get_u8(), bytes.get_u8()))?;
    if depth > Part::DEPTH_MAX { Err(DecodeError::Part { depth }) } else { Ok(Part { depth, index }) }
}

fn get_advert(bytes: &mut Bytes) -> Result<Advert, DecodeError> {
    let origin = get_peer(bytes)?;
    let incarnation = get_incarnation(bytes)?;
    let flags = get(bytes, 1, Buf::get_u8)?;
    let unknown_flags = flags >> (LIVENESS_SHIFT + LIVENESS_BITS);
    if unknown_flags != 0 {
        return Err(DecodeError::Flags(flags));
    }
    let liveness = get_liveness(flags >> LIVENESS_SHIFT)?;
    let mut advert = Advert { origin, incarnation, sighting: None, liveness, status: None, facts: None };
    if flags & HAS_STATUS != 0 {
        let version = get_version(bytes)?;
        let age_ms = get(bytes, 4, Buf::get_u32_le)?;
        let value = Status::from_bits(get(bytes, 2, Buf::get_u16_le)?);
        advert.status = Some(Versioned { version, age_ms, value });
    }
    if flags & HAS_FACTS != 0 {
        let version = get_version(bytes)?;
        let age_ms = get(bytes, 4, Buf::get_u32_le)?;
        let length = get(bytes, 4, Buf::get_u32_le)? as usize;
        if length > FACTS_BYTES_MAX {
            return Err(DecodeError::Facts { bytes: length });
        }
        let value = get(bytes, length, |bytes| bytes.split_to(length))?;
        advert.facts = Some(Versioned { version, age_ms, value });
    }
    if flags & HAS_SIGHTING != 0 {
        let of = get_process(bytes)?;
        let signature = get(bytes, SIGNATURE_BYTES, |bytes| {
            let mut signature = [0; SIGNATURE_BYTES];
            bytes.copy_to_slice(&mut signature);
            signature
        })?;
        advert.sighting = Some(Sighting { of, signature });
    }
    Ok(advert)
}

fn get_entries(bytes: &mut Bytes) -> Result<Vec<(PeerId, Stamp)>, DecodeError> {
    let entries = usize::from(get(bytes, 2, Buf::get_u16_le)?);
    if entries > DIGEST_ENTRIES_MAX {
        return Err(DecodeError::Entries { entries });
    }
    let mut digest = Vec::new();
    for _ in 0..entries {
        let peer = get_peer(bytes)?;
        let incarnation = get_incarnation(bytes)?;
        let status = get(bytes, 8, Buf::get_u64_le)?;
        let liveness = get_liveness(get(bytes, 1, Buf::get_u8)?)?;
        let facts = get(bytes, 8, Buf::get_u64_le)?;
        digest.push((peer, Stamp { incarnation, status, liveness, facts }));
    }
    Ok(digest)
}

#[cfg(test)]
#[path = "message_tests.rs"]
mod tests;
