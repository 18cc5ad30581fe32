//! The crate's error types.
//!
//! Each error names the peer, protocol or address concerned. `is_retryable` lets callers decide without parsing text.

use std::io;
use std::time::Duration;

use libp2p::{Multiaddr, PeerId};

use crate::membership::message::FACTS_BYTES_MAX;

/// Why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("no address to listen on was given")]
    NoListenAddress,
    #[error(
        "cannot listen on {address}: the port is in use; stop the process that holds it, or choose another port with --listen"
    )]
    PortInUse { address: Multiaddr },
    #[error(
        "cannot listen on {address}: permission denied; allow ports below 1024 with `sudo setcap cap_net_bind_service=+ep PROGRAM`, \
         or choose another port with --listen"
    )]
    PortDenied { address: Multiaddr },
    #[error("cannot listen on {address}: {cause}")]
    Listen { address: Multiaddr, cause: io::Error },
    #[error("cannot listen on {address}: use /ip4/IP/tcp/PORT or /ip4/IP/udp/PORT/quic-v1 (or ip6)")]
    Unsupported { address: Multiaddr },
    #[error("cannot listen on {address}: no usable address appeared within {after:?}")]
    NoAddress { address: Multiaddr, after: Duration },
    #[error("cannot set up the transports: {cause}")]
    Transport { cause: String },
}

/// Why a dial failed.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("no address to dial was given")]
    NoAddress,
    #[error("no peer was reached: {}", causes.join("; "))]
    Failed {
        /// One line per address.
        causes: Vec<String>,
        /// Every dialled host refused the connection, so no node listens there.
        refused: bool,
    },
    #[error("no peer was reached within {after:?}")]
    TimedOut { after: Duration },
    #[error("this node has shut down")]
    ShutDown,
}

impl DialError {
    /// Whether a retry may succeed. An overloaded node drops connections or answers slowly.
    pub fn is_retryable(&self) -> bool {
        matches!(self, DialError::Failed { refused: false, .. } | DialError::TimedOut { .. })
    }
}

/// Why a stream could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The peer is down, or its connection was lost.
    #[error("{peer} is unreachable")]
    Unreachable { peer: PeerId },
    #[error("{peer} did not accept a stream for {protocol} within {after:?}")]
    TimedOut { peer: PeerId, protocol: &'static str, after: Duration },
    /// The peer has not registered the protocol: it runs another version, or is still starting.
    #[error("{peer} does not support {protocol} (yet)")]
    Unsupported { peer: PeerId, protocol: &'static str },
    #[error("cannot open a stream for {protocol} to {peer}: {cause}")]
    Io { peer: PeerId, protocol: &'static str, cause: io::Error },
    /// The peer closed every attempt without accepting it: it does not consider this node a member, or this node has
    /// reached the stream limit for the protocol.
    #[error("{peer} refuses {protocol} to this node, which is not among its members or has too many streams open")]
    Refused { peer: PeerId, protocol: &'static str },
    #[error("{peer} is neither a member nor connected")]
    UnknownPeer { peer: PeerId },
}

impl OpenError {
    /// Whether a retry may succeed, later or at another peer.
    pub fn is_retryable(&self) -> bool {
        !matches!(self, OpenError::Refused { .. } | OpenError::UnknownPeer { .. })
    }
}

/// Why a stream failed.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The peer went down, or its last connection closed.
    #[error("{peer} was lost during {protocol}")]
    PeerLost { peer: PeerId, protocol: &'static str },
    /// The peer closed the stream before or in the middle of an expected frame.
    #[error("{peer} closed a stream of {protocol} early")]
    Closed { peer: PeerId, protocol: &'static str },
    #[error("a stream of {protocol} with {peer} failed: {cause}")]
    Io { peer: PeerId, protocol: &'static str, cause: io::Error },
    /// An inbound or outbound frame exceeds the limit, and was not delivered.
    #[error("a frame of {bytes} bytes to or from {peer} exceeds the {max}-byte limit of {protocol}")]
    FrameTooLarge { peer: PeerId, protocol: &'static str, bytes: u64, max: u32 },
    #[error("a frame header of {bytes} bytes exceeds the limit of 65535")]
    HeaderTooLarge { bytes: usize },
    #[error("{peer} sent a malformed frame on {protocol}: the header length exceeds the frame length")]
    Malformed { peer: PeerId, protocol: &'static str },
    /// An earlier send was cancelled partway, leaving a partial frame on the stream.
    #[error("the stream of {protocol} with {peer} holds half a frame: an earlier send was abandoned")]
    Torn { peer: PeerId, protocol: &'static str },
}

impl StreamError {
    /// Whether the same frame may be tried again, on another stream or at another peer.
    pub fn is_retryable(&self) -> bool {
        match self {
            StreamError::PeerLost { .. }
            | StreamError::Closed { .. }
            | StreamError::Io { .. }
            | StreamError::Torn { .. } => true,
            StreamError::FrameTooLarge { .. } | StreamError::HeaderTooLarge { .. } | StreamError::Malformed { .. } => {
                false
            }
        }
    }
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("{peer} did not respond on {protocol} within {after:?}")]
    TimedOut { peer: PeerId, protocol: &'static str, after: Duration },
}

impl RequestError {
    /// Whether the request may be tried again, now or later, here or at another peer.
    pub fn is_retryable(&self) -> bool {
        match self {
            RequestError::Open(error) => error.is_retryable(),
            RequestError::Stream(error) => error.is_retryable(),
            RequestError::TimedOut { .. } => true,
        }
    }
}

/// An earlier process with this node's identity is alive, so this one has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("another process with the identity of this node, {peer}, is running and started earlier")]
pub struct Duplicate {
    pub peer: PeerId,
    /// Start time of the earlier process, in Unix milliseconds by its own clock.
    pub earlier_ms: u64,
}

/// The protocol already has a server.
#[derive(Debug, thiserror::Error)]
#[error("{protocol} is served already")]
pub struct ServeError {
    pub protocol: &'static str,
}

/// The facts exceed [`FACTS_BYTES_MAX`].
#[derive(Debug, thiserror::Error)]
#[error("facts of {bytes} bytes exceed the limit of {FACTS_BYTES_MAX}")]
pub struct FactsTooLarge {
    pub bytes: usize,
}
