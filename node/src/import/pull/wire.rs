//! What the node that pulls a model and a member that helps it say to each other. Pure.
//!
//! The puller asks for one part after the other on a stream; the helper says how much has come, and at the end what the part's blobs
//! are. Both find the same parts in the checkpoint's headers, so a part is named by its index.

use bytes::Bytes;
use coel_cloud::Wait;
use coel_gossip::{Frame, Protocol};
use coel_store::{Slices, cbor};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The version of this protocol; another one is refused by number.
pub const VERSION: u32 = 1;
/// Longest message: a part of 256 GB has 16 MB of hashes.
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// Longest message of a wait that is shown.
const WAIT_BYTES_MAX: usize = 512;
pub const PROTOCOL: Protocol = Protocol::new("/coel/pull/1", MESSAGE_BYTES_MAX as u32 + 64);

/// What the puller asks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub enum Ask {
    /// Which parts of the checkpoint at this location lie there already?
    Kept { version: u32, location: String },
    /// Pull this part.
    Part(u32),
}

/// What the helper answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub enum Answer {
    /// These parts were pulled before.
    Kept(Vec<u32>),
    /// So many bytes more have come.
    Came(u64),
    /// The part's blobs lie there.
    Pulled(Slices),
    /// It cannot help, or not any more.
    Refused(String),
}

/// A message as a frame.
pub fn encode(message: &impl Serialize) -> Frame {
    Frame { header: Bytes::new(), payload: cbor::to_vec(message).expect("messages are plain data").into() }
}

/// [`Answer::Came`], and the message of a wait for the cloud if one has begun. That is in the frame's header, which earlier
/// releases ignore.
pub(crate) fn encode_came(bytes: u64, wait: Option<String>) -> Frame {
    Frame { header: wait.unwrap_or_default().into(), ..encode(&Answer::Came(bytes)) }
}

/// [`Answer::Kept`], and the disk space that the helper has for the pull. That is in the frame's header too.
pub(crate) fn encode_kept(kept: Vec<u32>, space_bytes: u64) -> Frame {
    Frame { header: space_bytes.to_be_bytes().to_vec().into(), ..encode(&Answer::Kept(kept)) }
}

/// The disk space that a frame reports.
pub(crate) fn space_in(frame: &Frame) -> Option<u64> {
    Some(u64::from_be_bytes(frame.header[..].try_into().ok()?))
}

/// The message of the wait that a frame reports.
pub(crate) fn wait_in(frame: &Frame) -> Option<&str> {
    std::str::from_utf8(&frame.header).ok().filter(|text| text.len() <= WAIT_BYTES_MAX && Wait::is_message(text))
}

/// The message in a frame.
///
/// # Errors
/// In words, when it is none.
pub fn decode<T: DeserializeOwned>(frame: &Frame) -> Result<T, String> {
    cbor::from_slice(&frame.payload, MESSAGE_BYTES_MAX).map_err(|error| format!("malformed message: {error}"))
}

#[cfg(test)]
mod tests {
    use coel_store::BlobEntry;

    use super::*;

    #[test]
    fn a_wait_travels_beside_an_unchanged_message() {
        let frame = encode_came(3, Some("Waiting 5 s".into()));
        assert_eq!((decode(&frame), wait_in(&frame)), (Ok(Answer::Came(3)), Some("Waiting 5 s")));
        assert_eq!(wait_in(&encode_came(3, None)), None);
    }

    #[test]
    fn disk_space_travels_beside_an_unchanged_message() {
        let frame = encode_kept(vec![1], 1 << 40);
        assert_eq!((decode(&frame), space_in(&frame)), (Ok(Answer::Kept(vec![1])), Some(1 << 40)));
        assert_eq!(space_in(&encode(&Answer::Kept(vec![1]))), None, "an earlier release does not say");
    }

    #[test]
    fn messages_arrive_as_they_were_sent_and_others_are_refused() {
        let slices = Slices::exact_only(BlobEntry::of(&[7; 3 << 20]));
        for answer in [Answer::Kept(vec![1, 2]), Answer::Came(3), Answer::Pulled(slices), Answer::Refused("no".into())]
        {
            assert_eq!(decode::<Answer>(&encode(&answer)), Ok(answer));
        }
        let ask = Ask::Kept { version: VERSION, location: "hf://a/b".into() };
        assert_eq!(decode::<Ask>(&encode(&ask)), Ok(ask));
        assert!(decode::<Ask>(&encode(&Answer::Came(3))).is_err());
    }
}
