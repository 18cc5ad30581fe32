//! The packets of a training stream. Peers and the control socket use the same ones.
//!
//! A stream carries one request and its reply at a time. Each message is split into [`Packet::Data`] chunks. The first
//! request is a [`Hello`]. After `Hello::Open`, the stream carries the requests and replies of `coel-train`.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use coel_base::text::{abridged, single_line};
use coel_gossip::{Frame, Protocol};
use coel_store::{ModelId, Precision, cbor};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::mesh::admission::formats::TRAINING_PROTOCOL;

/// The payload size of a [`Packet::Data`]. It is small, so that a chunk does not delay inference traffic for long on a
/// slow link.
const CHUNK_BYTES: usize = 256 << 10;
const HEADER_BYTES_MAX: usize = 8 << 10;
/// The length to which a [`Fault`]'s text is abridged.
const TEXT_CHARS_MAX: usize = 1500;
/// Size of the `u16` that gives the header's length.
const HEADER_LENGTH_BYTES: usize = 2;
/// Size limit of a frame: the header's length, the header and the payload.
pub(crate) const FRAME_BYTES_MAX: usize = HEADER_LENGTH_BYTES + HEADER_BYTES_MAX + CHUNK_BYTES;
/// Size limit of a [`Hello`] and of its reply.
pub(crate) const HELLO_BYTES_MAX: usize = 1 << 20;
/// The interval between heartbeats, which a node sends while it processes a request.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(1);
/// After this long without a packet, the other side counts as lost.
pub(crate) const SILENCE: Duration = Duration::from_secs(30);

pub(crate) const PROTOCOL: Protocol = Protocol::new(TRAINING_PROTOCOL, FRAME_BYTES_MAX as u32);

/// An error that ends a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Fault {
    /// Retryable.
    #[error("{0}")]
    Lost(String),
    /// Not retryable.
    #[error("{0}")]
    Failed(String),
}

impl Fault {
    /// The same kind of fault with another text.
    pub fn map(self, change: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::Lost(text) => Self::Lost(change(text)),
            Self::Failed(text) => Self::Failed(change(text)),
        }
    }

    /// Shortens the text and makes it safe to print.
    pub fn sanitized(self) -> Self {
        self.map(|text| single_line(&abridged(&text, TEXT_CHARS_MAX)).into_owned())
    }

    pub fn invalid(what: impl std::fmt::Display) -> Self {
        Self::Failed(format!("invalid training message: {what}"))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Packet {
    /// A chunk of a message. `rest` is the number of the message's bytes that follow in later chunks.
    Data {
        rest: u64,
        #[serde(skip)]
        bytes: Bytes,
    },
    Alive,
    /// A heartbeat that reports how many bytes of the weights are ready.
    Progress {
        done: u64,
        total: u64,
    },
    /// The last packet of a stream.
    Fault(Fault),
}

impl Packet {
    /// The packets of one message. An empty message has one packet too.
    pub fn of_message(mut message: Bytes) -> impl Iterator<Item = Self> {
        (0..message.len().div_ceil(CHUNK_BYTES).max(1)).map(move |_| {
            let bytes = message.split_to(message.len().min(CHUNK_BYTES));
            Self::Data { rest: message.len() as u64, bytes }
        })
    }

    pub fn to_frame(&self) -> Frame {
        match self {
            Self::Data { bytes, .. } => Frame::new(encode(self), bytes.clone()),
            Self::Fault(fault) => {
                let fault = fault.clone().map(|text| abridged(&text, TEXT_CHARS_MAX).into_owned());
                Frame::new(encode(&Self::Fault(fault)), Bytes::new())
            }
            _ => Frame::new(encode(self), Bytes::new()),
        }
    }

    pub fn from_frame(frame: Frame) -> Result<Self, Fault> {
        Ok(match cbor::from_slice(&frame.header, HEADER_BYTES_MAX).map_err(Fault::invalid)? {
            Self::Data { .. } if frame.payload.len() > CHUNK_BYTES => {
                return Err(Fault::invalid("a chunk is too long"));
            }
            Self::Data { rest, .. } => Self::Data { rest, bytes: frame.payload },
            Self::Fault(fault) => Self::Fault(fault.sanitized()),
            packet => packet,
        })
    }

    /// Encodes the packet for the control socket: a length prefix, the header's length, the header and the payload.
    pub fn to_bytes(&self) -> Vec<u8> {
        let Frame { header, payload } = self.to_frame();
        let length = (HEADER_LENGTH_BYTES + header.len() + payload.len()) as u32;
        [&length.to_le_bytes()[..], &(header.len() as u16).to_le_bytes(), &header, &payload].concat()
    }

    /// Decodes the length prefix of [`to_bytes`](Self::to_bytes).
    pub fn length(prefix: [u8; 4]) -> Result<usize, Fault> {
        let length = u32::from_le_bytes(prefix) as usize;
        if (HEADER_LENGTH_BYTES..=FRAME_BYTES_MAX).contains(&length) {
            Ok(length)
        } else {
            Err(Fault::invalid("bad frame length"))
        }
    }

    /// Decodes the bytes after the length prefix.
    pub fn from_body(body: Bytes) -> Result<Self, Fault> {
        let end = body.first_chunk().map(|length| HEADER_LENGTH_BYTES + usize::from(u16::from_le_bytes(*length)));
        let end = end.filter(|end| *end <= body.len()).ok_or_else(|| Fault::invalid("bad header length"))?;
        Self::from_frame(Frame::new(body.slice(HEADER_LENGTH_BYTES..end), body.slice(end..)))
    }
}

/// Reassembles one message from its pieces.
pub(crate) struct Assembler {
    bytes_max: usize,
    total: Option<u64>,
    bytes: Vec<u8>,
}

impl Assembler {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, total: None, bytes: Vec::new() }
    }

    /// Appends a piece. Returns the message once it is complete.
    pub fn push(&mut self, rest: u64, piece: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        let total = rest.saturating_add((self.bytes.len() + piece.len()) as u64);
        if total > self.bytes_max as u64 {
            let max = self.bytes_max;
            return Err(Fault::Failed(format!("a message of {total} bytes exceeds the memory limit of {max} bytes")));
        }
        let first_total = *self.total.get_or_insert(total);
        if first_total != total || (piece.is_empty() && rest > 0) {
            return Err(Fault::invalid("inconsistent chunk lengths"));
        }
        self.bytes.extend_from_slice(piece);
        Ok((rest == 0).then(|| std::mem::take(&mut self.bytes)))
    }
}

/// The first request on a stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Hello {
    /// Asks whether the node accepts the job. The reply is a [`Capacity`] or a fault, and ends the stream.
    Probe(Job),
    /// Begins a stage. The reply is [`Ready`].
    Open(Open),
}

/// The parameters of a `coel train` run, sent to every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Job {
    /// A random id, which is the same for all attempts of one command.
    pub run: u64,
    pub model: ModelId,
    /// The command's `--memory`.
    pub memory_bytes: Option<u64>,
    /// The precision of the frozen weights; `None` for the precision at which each is served.
    pub precision: Option<Precision>,
    /// Whether nodes that serve on CUDA train on it too.
    pub cuda: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Open {
    pub job: Job,
    pub layers: Range<u16>,
    /// The number of the run's stages on this node, which share its memory.
    pub stages_here: u16,
}

/// How much of the model a node has on disk, and its free disk space.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Capacity {
    /// For each layer, the bytes that it would have to fetch.
    pub missing_bytes: Vec<u64>,
    /// The bytes that it has, over all layers.
    pub held_bytes: u64,
    /// The bytes that the node could fetch without evicting other weights.
    pub free_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ready {
    /// The device, the precisions and the memory, for the user.
    pub description: String,
    /// Describes the memory limit, for errors.
    pub limit: String,
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    cbor::to_vec(value).expect("plain data")
}

/// Reads a [`Hello`] or its reply.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Fault> {
    cbor::from_slice(bytes, HELLO_BYTES_MAX).map_err(Fault::invalid)
}

/// For fuzzers: whether `bytes` are packets that make up a first request or its reply.
pub fn accepts(mut bytes: &[u8]) -> bool {
    let mut message = Assembler::new(HELLO_BYTES_MAX);
    while let Some((prefix, rest)) = bytes.split_first_chunk() {
        let Some((body, later_packets)) = Packet::length(*prefix).ok().and_then(|length| rest.split_at_checked(length))
        else {
            break;
        };
        let joined = match Packet::from_body(Bytes::copy_from_slice(body)) {
            Ok(Packet::Data { rest, bytes }) => message.push(rest, &bytes),
            Ok(Packet::Fault(_)) => return true,
            packet => packet.map(|_| None),
        };
        match joined {
            Ok(Some(all)) => return decode::<Hello>(&all).is_ok() || decode::<Capacity>(&all).is_ok(),
            Ok(None) => bytes = later_packets,
            Err(_) => break,
        }
    }
    false
}

/// Seed inputs for which [`accepts`] returns `true`.
pub fn samples() -> Vec<Vec<u8>> {
    let job = Job { run: 7, model: ModelId([1; 32]), memory_bytes: Some(1 << 30), precision: None, cuda: false };
    let open = Bytes::from(encode(&Hello::Open(Open { job, layers: 2..5, stages_here: 1 })));
    let capacity = encode(&Capacity { missing_bytes: vec![0, 9], held_bytes: 9, free_bytes: 20 });
    let streams = [
        vec![
            Packet::Data { rest: open.len() as u64 - 9, bytes: open.slice(..9) },
            Packet::Alive,
            Packet::Data { rest: 0, bytes: open.slice(9..) },
        ],
        Packet::of_message(capacity.into()).collect(),
        vec![Packet::Progress { done: 1, total: 2 }, Packet::Fault(Fault::Lost("why".into()))],
    ];
    streams.map(|packets| packets.iter().flat_map(Packet::to_bytes).collect()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_any_length_round_trip_through_the_socket_encoding() {
        for length in [0, 1, CHUNK_BYTES, 2 * CHUNK_BYTES + 1] {
            let message: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
            let (mut assembler, mut whole) = (Assembler::new(length), Vec::new());
            for packet in Packet::of_message(message.clone().into()) {
                let bytes = Bytes::from(packet.to_bytes());
                assert_eq!(Packet::length(*bytes.first_chunk().unwrap()), Ok(bytes.len() - 4));
                let Ok(Packet::Data { rest, bytes }) = Packet::from_body(bytes.slice(4..)) else { panic!() };
                whole.extend(assembler.push(rest, &bytes).unwrap());
            }
            assert!(whole == [message], "{length}");
        }
    }

    #[test]
    fn a_message_cannot_outgrow_its_limit_or_its_announced_length() {
        assert!(Assembler::new(10).push(u64::MAX, &[0]).is_err());
        assert!(Assembler::new(10).push(5, &[]).is_err());
        let mut assembler = Assembler::new(10);
        assert_eq!(assembler.push(2, &[0; 2]), Ok(None));
        assert!(assembler.push(2, &[0; 2]).is_err());
    }

    #[test]
    fn a_long_fault_fits_a_frame_and_arrives_without_escapes() {
        let sent = Packet::Fault(Fault::Failed(format!("\u{1b}[2J{}", "\u{1f600}".repeat(100_000))));
        let Ok(Packet::Fault(Fault::Failed(text))) = Packet::from_frame(sent.to_frame()) else { panic!() };
        assert!(text.contains("[2J") && !text.contains('\u{1b}'));
    }
}
