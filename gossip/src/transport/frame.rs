//! Length-prefixed frames of an opaque header and payload, over any byte stream.
//!
//! A length is checked against the protocol's limit before allocation, and large buffers grow with the bytes received,
//! not with the declared length. [`Framed::recv`] is cancel-safe.
//!
//! ```text
//! frame := length u32 LE (of all that follows), header length u16 LE, header, payload
//! ```

use std::io;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Largest buffer allocated up front; beyond it, the buffer grows as data arrives. A 1 MiB payload fits with its
/// header, which avoids copying it all to make room for the last few bytes.
const PREALLOCATED_BYTES_MAX: usize = (1 << 20) + (64 << 10);
/// The start of the payload is copied after the header, up to this total, so that the header is not sent in its own
/// packet.
const JOINED_BYTES: usize = 16 * 1024;
/// A receive buffer up to this size is reused if its frame has been dropped.
const REUSED_BYTES: usize = 128 << 10;
const HEADER_LENGTH_BYTES: usize = 2;

/// A named stream protocol and the largest frame it carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Protocol {
    /// Name on the wire, with a leading slash and a version: `/coel/expert/1`.
    pub name: &'static str,
    /// Maximum frame size: header, payload and the two-byte header length.
    pub frame_bytes_max: u32,
    /// Whether traffic on this protocol marks the peer as in use. Gossip does not.
    pub(crate) is_use: bool,
}

impl Protocol {
    pub const fn new(name: &'static str, frame_bytes_max: u32) -> Protocol {
        assert!(!name.is_empty() && name.as_bytes()[0] == b'/', "a protocol name begins with a slash");
        Protocol { name, frame_bytes_max, is_use: true }
    }

    /// Marks the protocol as background traffic, which does not keep a peer in use.
    pub(crate) const fn in_background(self) -> Protocol {
        Protocol { is_use: false, ..self }
    }
}

/// One message of a stream. Cloning is cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Frame {
    /// At most 65535 bytes.
    pub header: Bytes,
    pub payload: Bytes,
}

impl Frame {
    pub fn new(header: impl Into<Bytes>, payload: impl Into<Bytes>) -> Frame {
        Frame { header: header.into(), payload: payload.into() }
    }

    fn wire_bytes(&self) -> usize {
        HEADER_LENGTH_BYTES + self.header.len() + self.payload.len()
    }
}

/// Why a frame was not sent or received.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("a frame of {bytes} bytes exceeds the limit of {max}")]
    TooLarge { bytes: u64, max: u32 },
    #[error("a header of {bytes} bytes exceeds the limit of 65535")]
    HeaderTooLarge { bytes: usize },
    #[error("a header of {header} bytes does not fit a frame of {frame}")]
    Malformed { header: usize, frame: usize },
    #[error("the stream ended within a frame")]
    Truncated,
    #[error("an earlier send was abandoned half way")]
    Torn,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A received frame and how long its body took from the first byte to the last.
#[derive(Debug)]
pub(crate) struct Received {
    pub frame: Frame,
    pub took: Duration,
}

/// The frame codec. It holds any partially read frame, which makes reads cancel-safe.
#[derive(Debug)]
pub(crate) struct Framed<S> {
    io: S,
    max: u32,
    /// The length prefix of the frame being received, and how many of its bytes have arrived.
    length: [u8; 4],
    length_read: usize,
    body: Option<Body>,
    /// Set during a write. It stays set if the write is cancelled or fails, which leaves the stream torn.
    sending: bool,
    /// Reusable buffers for each direction.
    sent: BytesMut,
    received: BytesMut,
}

#[derive(Debug)]
struct Body {
    /// Declared length.
    length: usize,
    /// Bytes read so far. The buffer may be longer.
    read: usize,
    buffer: BytesMut,
    since: Instant,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Framed<S> {
    pub fn new(io: S, max: u32) -> Framed<S> {
        Framed {
            io,
            max,
            length: [0; 4],
            length_read: 0,
            body: None,
            sending: false,
            sent: BytesMut::new(),
            received: BytesMut::new(),
        }
    }

    pub fn io(&mut self) -> &mut S {
        &mut self.io
    }

    pub fn io_ref(&self) -> &S {
        &self.io
    }

    /// Whether a frame has begun to arrive.
    pub fn is_receiving(&self) -> bool {
        self.length_read > 0 || self.body.is_some()
    }

    /// Sends and flushes. If cancelled partway, every later send fails with [`FrameError::Torn`].
    pub async fn send(&mut self, frame: &Frame) -> Result<(), FrameError> {
        if self.sending {
            return Err(FrameError::Torn);
        }
        let bytes = frame.wire_bytes();
        let length = u32::try_from(bytes).ok().filter(|length| *length <= self.max);
        let Some(length) = length else {
            return Err(FrameError::TooLarge { bytes: bytes as u64, max: self.max });
        };
        let Ok(header_length) = u16::try_from(frame.header.len()) else {
            return Err(FrameError::HeaderTooLarge { bytes: frame.header.len() });
        };
        let head = &mut self.sent;
        head.clear();
        head.reserve(JOINED_BYTES.min(4 + bytes));
        head.put_u32_le(length);
        head.put_u16_le(header_length);
        head.put_slice(&frame.header);
        let room_in_head = JOINED_BYTES.saturating_sub(head.len());
        let (joined, rest) = frame.payload.split_at(room_in_head.min(frame.payload.len()));
        head.put_slice(joined);
        self.sending = true;
        self.io.write_all(head).await?;
        self.io.write_all(rest).await?;
        self.io.flush().await?;
        self.sending = false;
        Ok(())
    }

    /// The next frame, or `None` if the peer closed the stream between frames.
    pub async fn recv(&mut self) -> Result<Option<Received>, FrameError> {
        if self.body.is_none() && !self.begin().await? {
            return Ok(None);
        }
        let body = self.body.as_mut().expect("begun above");
        while body.read < body.length {
            if body.read == body.buffer.len() {
                let grown = body.length.min(PREALLOCATED_BYTES_MAX.max(2 * body.read));
                body.buffer.resize(grown, 0);
            }
            match self.io.read(&mut body.buffer[body.read..]).await? {
                0 => return Err(FrameError::Truncated),
                read => body.read += read,
            }
        }
        let Body { length, mut buffer, since, .. } = self.body.take().expect("begun above");
        self.length_read = 0;
        let mut rest = buffer.split().freeze();
        if length <= REUSED_BYTES {
            // `buffer` is empty now, but can reclaim the allocation once the frame is dropped.
            self.received = buffer;
        }
        let header_length = usize::from(rest.get_u16_le());
        if header_length > rest.len() {
            return Err(FrameError::Malformed { header: header_length, frame: length });
        }
        let header = rest.split_to(header_length);
        Ok(Some(Received { frame: Frame { header, payload: rest }, took: since.elapsed() }))
    }

    /// Reads and validates the length prefix. Returns false at the end of the stream.
    async fn begin(&mut self) -> Result<bool, FrameError> {
        while self.length_read < self.length.len() {
            match self.io.read(&mut self.length[self.length_read..]).await? {
                0 if self.length_read == 0 => return Ok(false),
                0 => return Err(FrameError::Truncated),
                read => self.length_read += read,
            }
        }
        let length = u32::from_le_bytes(self.length);
        if length > self.max {
            return Err(FrameError::TooLarge { bytes: length.into(), max: self.max });
        }
        let length = length as usize;
        if length < HEADER_LENGTH_BYTES {
            return Err(FrameError::Malformed { header: 0, frame: length });
        }
        let mut spare = std::mem::take(&mut self.received);
        let buffer = if spare.try_reclaim(length) { spare } else { BytesMut::new() };
        self.body = Some(Body { length, read: 0, buffer, since: Instant::now() });
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use futures::FutureExt;
    use futures::io::Cursor;
    use proptest::prelude::*;

    use super::*;

    fn written(frames: &[Frame]) -> Vec<u8> {
        let mut framed = Framed::new(Cursor::new(Vec::new()), u32::MAX);
        for frame in frames {
            framed.send(frame).now_or_never().expect("in-memory I/O is ready").expect("fits");
        }
        framed.io.into_inner()
    }

    fn read(bytes: Vec<u8>, max: u32) -> Result<Option<Frame>, FrameError> {
        let mut framed = Framed::new(Cursor::new(bytes), max);
        let received = framed.recv().now_or_never().expect("in-memory I/O is ready")?;
        Ok(received.map(|received| received.frame))
    }

    fn frame() -> impl Strategy<Value = Frame> {
        let bytes = |most| proptest::collection::vec(any::<u8>(), 0..most);
        (bytes(300), bytes(40_000)).prop_map(|(header, payload)| Frame::new(header, payload))
    }

    proptest! {
        #[test]
        fn frames_survive_the_round_trip(frames in proptest::collection::vec(frame(), 0..4)) {
            let mut framed = Framed::new(Cursor::new(written(&frames)), u32::MAX);
            for frame in frames {
                let received = framed.recv().now_or_never().expect("in-memory I/O is ready");
                prop_assert_eq!(received.expect("well formed").map(|received| received.frame), Some(frame));
            }
            let end = framed.recv().now_or_never().expect("in-memory I/O is ready");
            prop_assert!(end.expect("a clean end").is_none());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..100), max in any::<u32>()) {
            let _ = read(bytes, max);
        }

        #[test]
        fn truncated_frame_is_an_error(frame in frame(), cut in any::<prop::sample::Index>()) {
            let bytes = written(&[frame]);
            let cut = 1 + cut.index(bytes.len() - 1);
            prop_assert!(matches!(read(bytes[..cut].to_vec(), u32::MAX), Err(FrameError::Truncated)));
        }
    }

    #[test]
    fn wire_format_is_as_documented() {
        let bytes = written(&[Frame::new("ab", "xyz")]);
        assert_eq!(bytes, [7, 0, 0, 0, 2, 0, b'a', b'b', b'x', b'y', b'z']);
    }

    #[test]
    fn oversized_length_is_rejected_before_allocation() {
        let mut framed = Framed::new(Cursor::new(u32::MAX.to_le_bytes().to_vec()), 1000);
        let refused = framed.recv().now_or_never().expect("in-memory I/O is ready");
        assert_matches!(refused, Err(FrameError::TooLarge { bytes: 0xffff_ffff, max: 1000 }));
        assert!(framed.body.is_none());
    }

    #[test]
    fn declared_length_allocates_a_bounded_buffer() {
        let mut bytes = u32::MAX.to_le_bytes().to_vec();
        bytes.extend([0; 10]);
        let mut framed = Framed::new(Cursor::new(bytes), u32::MAX);
        let cut = framed.recv().now_or_never().expect("in-memory I/O is ready");
        assert_matches!(cut, Err(FrameError::Truncated));
        assert_eq!(framed.body.expect("begun").buffer.len(), PREALLOCATED_BYTES_MAX);
    }

    #[test]
    fn a_header_that_does_not_fit_its_frame_is_refused() {
        assert_matches!(read(vec![3, 0, 0, 0, 2, 0, 1], 100), Err(FrameError::Malformed { header: 2, frame: 3 }));
        assert_matches!(read(vec![1, 0, 0, 0, 9], 100), Err(FrameError::Malformed { header: 0, frame: 1 }));
    }

    #[test]
    fn too_large_a_frame_is_not_sent_and_leaves_the_stream_intact() {
        let mut framed = Framed::new(Cursor::new(Vec::new()), 100);
        let large = Frame::new("", vec![0; 99]);
        let refused = framed.send(&large).now_or_never().expect("in-memory I/O is ready");
        assert_matches!(refused, Err(FrameError::TooLarge { bytes: 101, max: 100 }));
        let fits = framed.send(&Frame::new("", vec![0; 98])).now_or_never().expect("in-memory I/O is ready");
        assert!(fits.is_ok());
        let long = Frame::new(vec![0; 65_536], "");
        let mut framed = Framed::new(Cursor::new(Vec::new()), u32::MAX);
        let refused = framed.send(&long).now_or_never().expect("in-memory I/O is ready");
        assert_matches!(refused, Err(FrameError::HeaderTooLarge { bytes: 65_536 }));
    }

    #[tokio::test]
    async fn recv_is_cancel_safe() {
        use tokio_util::compat::TokioAsyncReadCompatExt;
        let (near, far) = tokio::io::duplex(64);
        let (mut near, mut far) = (Framed::new(near.compat(), 1000), far.compat());
        let bytes = written(&[Frame::new("head", vec![7; 50])]);
        for part in bytes.chunks(3) {
            assert!(near.recv().now_or_never().is_none());
            far.write_all(part).await.expect("the pipe has room");
        }
        let received = near.recv().await.expect("well formed").expect("a frame");
        assert_eq!(received.frame, Frame::new("head", vec![7; 50]));
    }

    #[tokio::test]
    async fn cancelled_send_fails_later_sends() {
        use tokio_util::compat::TokioAsyncReadCompatExt;
        let (near, _far) = tokio::io::duplex(8);
        let mut near = Framed::new(near.compat(), 1000);
        assert!(near.send(&Frame::new("", vec![0; 100])).now_or_never().is_none());
        assert_matches!(near.send(&Frame::default()).await, Err(FrameError::Torn));
    }

    #[tokio::test]
    async fn buffer_is_reused_only_after_its_frame_is_dropped() {
        let frames = [1, 2, 3].map(|byte| Frame::new(vec![byte], vec![byte; 5000]));
        let mut framed = Framed::new(Cursor::new(Vec::new()), 1 << 20);
        for frame in &frames {
            framed.send(frame).await.unwrap();
        }
        framed.io().set_position(0);
        let first = framed.recv().await.unwrap().unwrap().frame.payload.as_ptr();
        // If the buffer had been freed, this allocation would take its address.
        let _other = std::hint::black_box(vec![1u8; frames[0].wire_bytes()]);
        let second = framed.recv().await.unwrap().unwrap().frame;
        assert_eq!(second.payload.as_ptr(), first);
        let third = framed.recv().await.unwrap().unwrap().frame;
        assert_eq!([second, third], frames[1..]);
    }
}
