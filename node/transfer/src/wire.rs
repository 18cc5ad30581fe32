//! Wire format of the weight protocol. Requests may be pipelined, and each chunk request gets one reply, in order.

use std::ops::Range;

use bytes::Bytes;
use coel_gossip::{Frame, Protocol};
use coel_store::cbor::{self, CborError};
use coel_store::{BlobId, CHUNK_BYTES};
use serde::{Deserialize, Serialize};

/// The protocol version, sent in every request. Other versions are rejected.
pub const VERSION: u32 = 5;
/// A frame carries one chunk of at most 1 MiB and a small header.
pub const PROTOCOL: Protocol = Protocol::new("/coel/weights", (1 << 20) + 4096);
const HEADER_BYTES_MAX: usize = 1024;

/// Blob status: stored on this node.
pub(crate) const HELD: u8 = 1;
/// Blob status: this node intends to download it from the cloud, unless another node does.
pub(crate) const WANTED: u8 = 2;
/// Blob status: this node is downloading it from the cloud.
pub(crate) const READ: u8 = 3;

/// The header of a request frame.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    /// [`VERSION`].
    pub version: u32,
    /// The operation.
    pub ask: Ask,
    /// Nothing waits for the reply, so the source's requests go first. Release `aa6ffddd` ignores this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_background: bool,
}

impl Request {
    pub fn new(ask: Ask, is_background: bool) -> Self {
        Self { version: VERSION, ask, is_background }
    }
}

/// The operation that a request asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ask {
    /// Requests one chunk or, if the payload is two little-endian `u32`, that byte range of it.
    Chunk { blob: BlobId, chunk: u32 },
    /// Reports that a received chunk does not match the manifest, so that the sender verifies its copy. Has no reply.
    Damaged { blob: BlobId, chunk: u32 },
    /// Queries the status of the blobs whose ids are in the payload.
    Held,
    /// Asks the peer to hash the whole blob and confirm that it is intact. If the payload is empty, the peer also
    /// promises to keep the blob.
    Verify { blob: BlobId },
}

/// The header of a reply frame.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChunkReply {
    /// The payload is this chunk.
    Chunk(u32),
    /// This node has no usable copy of the blob.
    NotHeld,
    /// The blob is indexed but cannot be read, for the given reason.
    Unreadable(String),
    /// The payload has one status byte per queried blob: [`HELD`], [`WANTED`], [`READ`], or 0.
    Held,
    /// The blob's hash is correct.
    Verified,
    /// The request is invalid.
    Refused(String),
    /// Like `Chunk`, from a node whose requests exchange this many messages over its link. Only a background request
    /// gets this reply, so release `aa6ffddd` never does.
    SharedChunk { chunk: u32, messages_per_s: u32 },
}

/// A frame that cannot be read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    #[error("malformed header: {0}")]
    Malformed(CborError),
    #[error("weight protocol version {0}; this node uses version {VERSION}")]
    Version(u32),
}

/// Truncates an error message to fit in a header. It keeps as much as possible, because file paths come late in these
/// messages.
pub(crate) fn shortened(error: &str) -> String {
    error[..error.floor_char_boundary(HEADER_BYTES_MAX - 64)].to_owned()
}

/// Only the version. It is decoded first because the other fields may differ between versions.
#[derive(Deserialize)]
struct Head {
    version: u32,
}

/// Builds a frame with a CBOR header.
pub fn encode(header: &impl Serialize, payload: Bytes) -> Frame {
    Frame { header: cbor::to_vec(header).expect("headers are plain data").into(), payload }
}

/// Encodes a request without a payload.
pub fn request(ask: Ask) -> Frame {
    encode(&Request::new(ask, false), Bytes::new())
}

/// Encodes a background request for a range of a chunk.
pub(super) fn ask_piece(blob: BlobId, chunk: u32, range: Range<usize>) -> Frame {
    let bounds = [range.start, range.end].map(|at| (at as u32).to_le_bytes());
    encode(&Request::new(Ask::Chunk { blob, chunk }, true), bounds.concat().into())
}

/// The range that a request asks for, clamped to a chunk of `bytes`.
pub(super) fn piece_asked(frame: &Frame, bytes: usize) -> Range<usize> {
    let (words, _) = frame.payload.as_chunks::<4>();
    let &[start_word, end_word] = words else { return 0..bytes };
    let start = bytes.min(u32::from_le_bytes(start_word) as usize);
    let end = bytes.min(u32::from_le_bytes(end_word) as usize);
    start.min(end)..end
}

/// Maximum number of blobs in one status query.
pub(crate) const BLOBS_MAX: usize = CHUNK_BYTES / size_of::<BlobId>();

/// Encodes a status query for at most [`BLOBS_MAX`] blobs.
pub fn ask_held(blobs: &[BlobId]) -> Frame {
    let ids: Vec<u8> = blobs.iter().flat_map(|blob| blob.0).collect();
    encode(&Request::new(Ask::Held, false), ids.into())
}

/// Decodes the blob ids of a status query.
pub(crate) fn blobs_asked(frame: &Frame) -> Vec<BlobId> {
    frame.payload.as_chunks().0.iter().copied().map(BlobId).collect()
}

/// Decodes a frame's header.
pub fn decode<T: serde::de::DeserializeOwned>(frame: &Frame) -> Result<T, WireError> {
    cbor::from_slice(&frame.header, HEADER_BYTES_MAX).map_err(WireError::Malformed)
}

/// The operation of a valid request.
pub fn asked(frame: &Frame) -> Result<Ask, WireError> {
    decode_request(frame).map(|request| request.ask)
}

/// Decodes a request and checks its version.
pub(super) fn decode_request(frame: &Frame) -> Result<Request, WireError> {
    let Head { version } = decode(frame)?;
    if version != VERSION {
        return Err(WireError::Version(version));
    }
    decode(frame)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    #[test]
    fn a_piece_is_clamped_to_its_chunk() {
        let blob = BlobId([1; 32]);
        let piece = |(start, end)| piece_asked(&ask_piece(blob, 0, start..end), 10);
        assert_eq!([(2, 5), (8, 99), (50, 99), (7, 3)].map(piece), [2..5, 8..10, 10..10, 3..3]);
        assert_eq!(piece_asked(&request(Ask::Chunk { blob, chunk: 0 }), 10), 0..10);
    }

    #[test]
    fn another_version_is_refused_by_its_number() {
        let ask = Ask::Chunk { blob: BlobId([1; 32]), chunk: 3 };
        assert_eq!(asked(&request(ask.clone())), Ok(ask.clone()));
        let newer = encode(&Request { version: 7, ask, is_background: false }, Bytes::new());
        assert!(asked(&newer).unwrap_err().to_string().contains("version 7; this node uses version 5"));
        // Even if the other fields differ.
        #[derive(Serialize)]
        struct Older {
            version: u32,
            first: u32,
        }
        let older = encode(&Older { version: 1, first: 0 }, Bytes::new());
        assert!(asked(&older).unwrap_err().to_string().contains("version 1;"));
    }

    #[test]
    fn a_background_request_is_a_plain_one_to_earlier_releases() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Earlier {
            version: u32,
            ask: Ask,
        }
        let ask = Ask::Chunk { blob: BlobId([1; 32]), chunk: 3 };
        let earlier = Earlier { version: VERSION, ask: ask.clone() };
        assert_eq!(request(ask.clone()).header, encode(&earlier, Bytes::new()).header);
        assert_eq!(decode::<Earlier>(&encode(&Request::new(ask, true), Bytes::new())), Ok(earlier));
    }

    #[test]
    fn the_largest_status_query_fits_in_one_frame() {
        let blobs: Vec<_> = (0..BLOBS_MAX).map(|number| BlobId::of(&number.to_be_bytes())).collect();
        let frame = ask_held(&blobs);
        assert_eq!((asked(&frame), blobs_asked(&frame) == blobs), (Ok(Ask::Held), true));
        assert!(frame.payload.len() <= CHUNK_BYTES);
    }

    #[test]
    fn a_long_error_is_truncated_to_fit_the_header() {
        let error = "é".repeat(HEADER_BYTES_MAX);
        for reply in [ChunkReply::Unreadable(shortened(&error)), ChunkReply::Refused(shortened(&error))] {
            assert_eq!(decode::<ChunkReply>(&encode(&reply, Bytes::new())), Ok(reply));
        }
        assert_eq!((shortened(&error).len(), shortened("short").as_str()), (960, "short"));
    }

    fn asks() -> impl Strategy<Value = Ask> {
        (any::<[u8; 32]>(), any::<u32>(), 0..4).prop_map(|(blob, chunk, kind)| {
            let blob = BlobId(blob);
            match kind {
                0 => Ask::Damaged { blob, chunk },
                1 => Ask::Chunk { blob, chunk },
                2 => Ask::Verify { blob },
                _ => Ask::Held,
            }
        })
    }

    fn replies() -> impl Strategy<Value = ChunkReply> {
        prop_oneof![
            any::<u32>().prop_map(ChunkReply::Chunk),
            any::<(u32, u32)>().prop_map(|(chunk, messages_per_s)| ChunkReply::SharedChunk { chunk, messages_per_s }),
            Just(ChunkReply::NotHeld),
            "[a-z ]{0,40}".prop_map(ChunkReply::Unreadable),
            Just(ChunkReply::Held),
            Just(ChunkReply::Verified),
            "[a-z ]{0,40}".prop_map(ChunkReply::Refused)
        ]
    }

    /// A corruption applied to a valid header.
    #[derive(Debug, Clone)]
    enum Mutation {
        Flip(Index, u8),
        Insert(Index, u8),
        Remove(Index),
        Truncate(Index),
    }

    fn mutations() -> impl Strategy<Value = Vec<Mutation>> {
        let one = prop_oneof![
            (any::<Index>(), 1u8..).prop_map(|(at, bits)| Mutation::Flip(at, bits)),
            (any::<Index>(), any::<u8>()).prop_map(|(at, byte)| Mutation::Insert(at, byte)),
            any::<Index>().prop_map(Mutation::Remove),
            any::<Index>().prop_map(Mutation::Truncate),
        ];
        proptest::collection::vec(one, 1..4)
    }

    fn mutated(header: &impl Serialize, mutations: &[Mutation]) -> Frame {
        let mut bytes = encode(header, Bytes::new()).header.to_vec();
        for mutation in mutations {
            let length = bytes.len();
            match mutation {
                _ if length == 0 => break,
                Mutation::Flip(at, bits) => bytes[at.index(length)] ^= bits,
                Mutation::Insert(at, byte) => bytes.insert(at.index(length), *byte),
                Mutation::Remove(at) => drop(bytes.remove(at.index(length))),
                Mutation::Truncate(at) => bytes.truncate(at.index(length)),
            }
        }
        Frame { header: bytes.into(), payload: Bytes::new() }
    }

    proptest! {
        #[test]
        fn headers_round_trip(ask in asks(), reply in replies()) {
            prop_assert_eq!(asked(&request(ask.clone())), Ok(ask));
            prop_assert_eq!(decode::<ChunkReply>(&encode(&reply, Bytes::new())), Ok(reply));
        }

        #[test]
        fn a_damaged_request_is_refused_or_is_another_request(ask in asks(), mutations in mutations()) {
            let frame = mutated(&Request::new(ask, true), &mutations);
            if let Ok(read) = asked(&frame) {
                prop_assert_eq!(asked(&request(read.clone())), Ok(read));
            }
        }

        #[test]
        fn a_damaged_reply_is_refused_or_is_another_reply(reply in replies(), mutations in mutations()) {
            let frame = mutated(&reply, &mutations);
            if let Ok(read) = decode::<ChunkReply>(&frame) {
                prop_assert_eq!(decode::<ChunkReply>(&encode(&read, Bytes::new())), Ok(read.clone()));
            }
        }
    }
}
