//! A running SHA-256, which another node can continue over the blobs that it holds.

use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::channel;

use coel_base::system::run_blocking;
use coel_store::{BlobEntry, BlobError, Blobs};
use serde_bytes::ByteBuf;
use sha2::Digest;
use sha2::digest::common::hazmat::{SerializableState, SerializedState};

/// Bytes per read, and the number of reads that may be ahead of the hash.
const READ_BYTES: u64 = 1 << 20;
const BUFFERS: usize = 4;

/// A peer has sent bytes that are not the state of a hash.
#[derive(Debug, thiserror::Error)]
#[error("malformed hash state")]
pub(crate) struct MalformedState;

pub(super) enum Sha256 {
    /// Twice as fast on a CPU without SHA instructions, but its state cannot be exported.
    Local(ring::digest::Context),
    Shared(sha2::Sha256),
}

impl Sha256 {
    pub fn new(is_shared: bool) -> Self {
        if is_shared {
            Self::Shared(sha2::Sha256::new())
        } else {
            Self::Local(ring::digest::Context::new(&ring::digest::SHA256))
        }
    }

    pub fn resume(state: &[u8]) -> Result<Self, MalformedState> {
        let state = SerializedState::<sha2::Sha256>::try_from(state).ok();
        let hasher = state.and_then(|state| sha2::Sha256::deserialize(&state).ok());
        Ok(Self::Shared(hasher.ok_or(MalformedState)?))
    }

    /// The input of [`Self::resume`]; empty unless the hash is shared.
    pub fn state(&self) -> ByteBuf {
        if let Self::Shared(hasher) = self { hasher.serialize().to_vec().into() } else { ByteBuf::new() }
    }

    pub fn over(mut self, bytes: &[u8]) -> Self {
        match &mut self {
            Self::Local(hasher) => hasher.update(bytes),
            Self::Shared(hasher) => hasher.update(bytes),
        }
        self
    }

    /// Adds the bytes in `range` to the hash. `read` fills a buffer with the bytes at a given offset.
    pub fn over_range<E>(
        mut self,
        range: Range<u64>,
        mut read: impl FnMut(u64, &mut [u8]) -> Result<(), E>,
    ) -> Result<Self, E> {
        let mut buffer = Vec::new();
        for start in range.clone().step_by(READ_BYTES as usize) {
            buffer.resize((range.end - start).min(READ_BYTES) as usize, 0);
            read(start, &mut buffer)?;
            self = self.over(&buffer);
        }
        Ok(self)
    }

    pub async fn over_blobs(self, blobs: Arc<Blobs>, ranges: Vec<(BlobEntry, Range<u64>)>) -> Result<Self, BlobError> {
        // Hashing is the only serial step of a pull, so a second thread reads ahead into a pool of reused buffers.
        let (emptied, empty) = channel::<Vec<u8>>();
        let (filled, full) = channel::<Vec<u8>>();
        for _ in 0..BUFFERS {
            let _ = emptied.send(Vec::new());
        }
        let reading = run_blocking(move || {
            for (entry, range) in ranges {
                let mut reader = blobs.reader(&entry)?;
                for (start, mut buffer) in range.clone().step_by(READ_BYTES as usize).zip(&empty) {
                    buffer.resize((range.end - start).min(READ_BYTES) as usize, 0);
                    reader.read_at(start, &mut buffer)?;
                    let _ = filled.send(buffer);
                }
            }
            Ok::<_, BlobError>(())
        });
        let hashing = run_blocking(move || {
            full.into_iter().fold(self, |hash, buffer| {
                let hash = hash.over(&buffer);
                let _ = emptied.send(buffer);
                hash
            })
        });
        let (read, hash) = tokio::join!(reading, hashing);
        read.map(|()| hash)
    }

    /// The hash in hexadecimal.
    pub fn finish(self) -> String {
        let hash = match self {
            Self::Local(hasher) => hasher.finish().as_ref().to_vec(),
            Self::Shared(hasher) => hasher.finalize().to_vec(),
        };
        data_encoding::HEXLOWER.encode(&hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_continues_from_its_state_at_any_offset() {
        let content = Vec::from_iter(0..200u8);
        for split in 0..=content.len() {
            let state = Sha256::new(true).over(&content[..split]).state();
            let resumed = Sha256::resume(&state).unwrap().over(&content[split..]);
            assert_eq!(resumed.finish(), Sha256::new(false).over(&content).finish());
            assert!(Sha256::resume(&state[1..]).is_err());
        }
    }

    #[test]
    fn the_state_has_the_layout_that_other_members_expect() {
        let state = Sha256::new(true).state();
        assert_eq!((state.len(), &state[..4]), (104, &0x6a09_e667u32.to_le_bytes()[..]));
    }
}
