//! Splits a snapshot into chunks, and reassembles it on the receiver. Pure.
//!
//! Invariant: an assembled snapshot consists of consecutive chunks with one vote and one header.

use super::types::{LogId, Snapshot, SnapshotHeader, Vote};
use serde::{Deserialize, Serialize};

/// Maximum size of a chunk's data.
const CHUNK_BYTES: usize = 1 << 20;

/// A piece of a snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Chunk {
    vote: Vote,
    meta: SnapshotHeader,
    offset: u64,
    #[serde(with = "serde_bytes")]
    data: Vec<u8>,
    done: bool,
}

impl Chunk {
    /// The vote of the leader that sends it.
    pub fn vote(&self) -> &Vote {
        &self.vote
    }

    /// The last entry that the snapshot covers.
    pub fn covers(&self) -> Option<LogId> {
        self.meta.last_log_id
    }

    /// Whether it is the last piece.
    pub fn is_last(&self) -> bool {
        self.done
    }

    /// The offset after this piece, in bytes.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.data.len() as u64)
    }
}

/// The chunks in which the leader with `vote` sends `snapshot`. There is at least one.
pub(in crate::log) fn split(vote: Vote, snapshot: Snapshot) -> impl Iterator<Item = Chunk> {
    let meta = SnapshotHeader::from(snapshot.meta);
    let bytes = snapshot.snapshot;
    (0..bytes.len().max(1)).step_by(CHUNK_BYTES).map(move |start| {
        let end = bytes.len().min(start + CHUNK_BYTES);
        let data = bytes[start..end].to_vec();
        Chunk { vote, meta: meta.clone(), offset: start as u64, data, done: end == bytes.len() }
    })
}

/// A position in a snapshot.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    id: String,
    offset: u64,
}

/// A chunk that does not continue the ones before it. The sender must start again.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("the receiver lacks the chunks of snapshot {} before offset {}", .got.id, .got.offset)]
pub(crate) struct Gap {
    expect: Position,
    got: Position,
}

/// The snapshot that this node is receiving, if any.
#[derive(Default)]
pub(in crate::log) struct Assembly {
    source: Option<(Vote, SnapshotHeader)>,
    bytes: Vec<u8>,
}

impl Assembly {
    /// Adds a chunk, which may be a repeated one. Returns the snapshot once it is complete.
    pub fn add(&mut self, chunk: Chunk) -> Result<Option<Snapshot>, Gap> {
        let Chunk { vote, meta, offset, data, done } = chunk;
        let is_same = self.source.as_ref().is_some_and(|(sender, header)| *sender == vote && *header == meta);
        let received = if is_same { self.bytes.len() } else { 0 };
        if offset > received as u64 {
            let at = |offset| Position { id: meta.snapshot_id.clone(), offset };
            return Err(Gap { expect: at(0), got: at(offset) });
        }
        self.bytes.truncate(offset as usize);
        self.bytes.extend(data);
        if done {
            let Self { bytes, .. } = std::mem::take(self);
            return Ok(Some(Snapshot { meta: meta.into(), snapshot: bytes }));
        }
        self.source = Some((vote, meta));
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeId;
    use crate::log::raft::types::{SnapshotMeta, entry_id};

    fn bytes(len: usize) -> Vec<u8> {
        (0..len).map(|at| (at % 251) as u8).collect()
    }

    fn chunks(term: u64, index: u64, len: usize) -> Vec<Chunk> {
        let meta = SnapshotMeta { last_log_id: Some(entry_id(1, NodeId(1), index)), ..SnapshotMeta::default() };
        split(Vote::new_committed(term, NodeId(1)), Snapshot { meta, snapshot: bytes(len) }).collect()
    }

    #[test]
    fn a_snapshot_of_any_length_is_reassembled_even_if_chunks_are_repeated() {
        let mut assembly = Assembly::default();
        for (len, count) in [(0, 1), (CHUNK_BYTES, 1), (CHUNK_BYTES + 1, 2), (3 * CHUNK_BYTES, 3)] {
            let mut chunks = chunks(1, 7, len);
            assert_eq!(chunks.len(), count);
            let last = chunks.pop().unwrap();
            for chunk in chunks.into_iter().flat_map(|chunk| [chunk.clone(), chunk]) {
                assert!(assembly.add(chunk).unwrap().is_none());
            }
            let whole = assembly.add(last).unwrap().unwrap();
            assert_eq!(whole.meta.last_log_id, Some(entry_id(1, NodeId(1), 7)));
            assert!(whole.snapshot == bytes(len), "{len} bytes");
        }
    }

    #[test]
    fn a_chunk_after_a_gap_or_of_another_transfer_is_refused() {
        let len = 2 * CHUNK_BYTES + 1;
        for (term, index, nth) in [(1, 7, 2), (2, 7, 1), (1, 8, 1)] {
            let mut assembly = Assembly::default();
            assert!(assembly.add(chunks(1, 7, len).remove(0)).unwrap().is_none());
            let at = |offset| Position { id: format!("T1-N1-{index}"), offset };
            let gap = Gap { expect: at(0), got: at((nth * CHUNK_BYTES) as u64) };
            assert_eq!(assembly.add(chunks(term, index, len).remove(nth)).err(), Some(gap));
        }
    }

    #[test]
    fn a_first_chunk_discards_an_unfinished_transfer() {
        let mut assembly = Assembly::default();
        assert!(assembly.add(chunks(1, 7, 2 * CHUNK_BYTES).remove(0)).unwrap().is_none());
        assert_eq!(assembly.add(chunks(2, 8, 3).remove(0)).unwrap().unwrap().snapshot, [0, 1, 2]);
    }
}
