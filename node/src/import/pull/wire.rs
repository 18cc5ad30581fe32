//! The protocol between the node that pulls a model and its helpers. Pure.
//!
//! The puller sends one request at a time on each stream. For parts, the helper reports progress, and then each part's
//! blobs. Both derive the same parts from the checkpoint's headers, so a part is identified by its index.

use std::ops::Range;

use bytes::Bytes;
use coel_cloud::Wait;
use coel_gossip::{Frame, Protocol};
use coel_store::cbor::CborError;
use coel_store::{BlobEntry, BlobId, Slices, cbor};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_bytes::ByteBuf;

/// The protocol version. Other versions are refused.
pub(crate) const VERSION: u32 = 1;
/// Size limit of a message. A part of 256 GB has 16 MB of hashes.
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// Size limit of a retry notice that is shown.
const WAIT_BYTES_MAX: usize = 512;
pub const PROTOCOL: Protocol = Protocol::new("/coel/pull/1", MESSAGE_BYTES_MAX as u32 + 64);

/// A request from the puller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub enum Ask {
    /// Asks which parts of the checkpoint at this location the helper already has.
    Kept { version: u32, location: String },
    /// No longer sent, and refused by helpers.
    Part(u32),
}

/// A request that follows [`Ask::Kept`].
#[derive(Debug, Serialize, serde::Deserialize)]
pub(super) enum Job {
    /// Pull these parts, and send an [`Answer::Pulled`] for each. Those in the `damaged` files are downloaded again.
    Parts { indices: Vec<usize>, damaged: Vec<usize> },
    /// Asks which of these blobs the helper has. [`Answer::Kept`] lists their positions.
    Held(Vec<BlobId>),
    /// Continue a SHA-256 over these ranges of blobs. The reply is a [`HashReply`].
    Hash { state: ByteBuf, ranges: Vec<(BlobEntry, Range<u64>)> },
}

#[derive(Debug, Serialize, serde::Deserialize)]
pub(super) enum HashReply {
    State(ByteBuf),
    /// [`Answer::Refused`].
    Refused(String),
}

/// Whether `bytes` decode as a request to a helper or as its reply with a hash state. For the fuzzer.
pub fn is_job_message(bytes: &[u8]) -> bool {
    cbor::from_slice::<Job>(bytes, MESSAGE_BYTES_MAX).is_ok()
        || cbor::from_slice::<HashReply>(bytes, MESSAGE_BYTES_MAX).is_ok()
}

/// A reply from the helper.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub enum Answer {
    /// These parts were pulled before.
    Kept(Vec<u32>),
    /// Bytes received since the last report.
    Came(u64),
    /// The part is stored as these blobs.
    Pulled(Slices),
    /// The helper cannot take part, or has failed.
    Refused(String),
}

/// Encodes a message as a frame.
pub(crate) fn encode(message: &impl Serialize) -> Frame {
    Frame { header: Bytes::new(), payload: cbor::to_vec(message).expect("messages are plain data").into() }
}

/// The frame header that asks for exact weights without slices.
const EXACT_ONLY: &[u8] = b"exact";
/// Suffix of the greeting's frame header on every stream but the first. It tells the helper not to list its parts
/// again.
const FURTHER: &[u8] = b"+";

/// Encodes [`Ask::Kept`], which begins a stream.
pub(crate) fn encode_greeting(location: String, makes_slices: bool, is_first: bool) -> Frame {
    let prefix: &[u8] = if makes_slices { &[] } else { EXACT_ONLY };
    let suffix: &[u8] = if is_first { &[] } else { FURTHER };
    let header = [prefix, suffix].concat().into();
    Frame { header, ..encode(&Ask::Kept { version: VERSION, location }) }
}

/// Whether the helper should slice the parts of the stream that begins with this frame.
pub(crate) fn wants_slices(frame: &Frame) -> bool {
    !frame.header.starts_with(EXACT_ONLY)
}

/// Whether the greeting in this frame expects an [`Answer::Kept`].
pub(crate) fn wants_kept(frame: &Frame) -> bool {
    !frame.header.ends_with(FURTHER)
}

/// Encodes [`Answer::Came`]. A retry notice, if any, goes in the frame's header.
pub(crate) fn encode_came(bytes: u64, wait: Option<String>) -> Frame {
    Frame { header: wait.unwrap_or_default().into(), ..encode(&Answer::Came(bytes)) }
}

/// Encodes [`Answer::Kept`], with the helper's disk space for the pull in the frame's header.
pub(crate) fn encode_kept(kept: Vec<u32>, space_bytes: u64) -> Frame {
    Frame { header: space_bytes.to_be_bytes().to_vec().into(), ..encode(&Answer::Kept(kept)) }
}

/// The disk space that a frame reports.
pub(crate) fn space_in(frame: &Frame) -> Option<u64> {
    Some(u64::from_be_bytes(frame.header[..].try_into().ok()?))
}

/// The retry notice that a frame reports.
pub(crate) fn wait_in(frame: &Frame) -> Option<&str> {
    std::str::from_utf8(&frame.header).ok().filter(|text| text.len() <= WAIT_BYTES_MAX && Wait::is_message(text))
}

/// A frame does not hold the expected message.
#[derive(Debug, thiserror::Error)]
#[error("malformed message: {0}")]
pub(crate) struct MalformedMessage(CborError);

/// Decodes the message in a frame.
pub(crate) fn parse<T: DeserializeOwned>(frame: &Frame) -> Result<T, MalformedMessage> {
    cbor::from_slice(&frame.payload, MESSAGE_BYTES_MAX).map_err(MalformedMessage)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_notice_is_carried_in_the_frame_header() {
        let frame = encode_came(3, Some("Waiting 5 s".into()));
        assert_eq!((parse(&frame).ok(), wait_in(&frame)), (Some(Answer::Came(3)), Some("Waiting 5 s")));
        assert_eq!(wait_in(&encode_came(3, None)), None);
    }

    #[test]
    fn disk_space_is_carried_in_the_frame_header() {
        let frame = encode_kept(vec![1], 1 << 40);
        assert_eq!((parse(&frame).ok(), space_in(&frame)), (Some(Answer::Kept(vec![1])), Some(1 << 40)));
        assert_eq!(space_in(&encode(&Answer::Kept(vec![1]))), None);
    }

    #[test]
    fn messages_round_trip_and_wrong_types_are_rejected() {
        let slices = Slices::exact_only(BlobEntry::of(&[7; 3 << 20]));
        for answer in [Answer::Kept(vec![1, 2]), Answer::Came(3), Answer::Pulled(slices), Answer::Refused("no".into())]
        {
            assert_eq!(parse::<Answer>(&encode(&answer)).ok(), Some(answer));
        }
        let ask = Ask::Kept { version: VERSION, location: "hf://a/b".into() };
        assert_eq!(parse::<Ask>(&encode(&ask)).ok(), Some(ask));
        assert!(parse::<Ask>(&encode(&Answer::Came(3))).is_err());
    }
}
