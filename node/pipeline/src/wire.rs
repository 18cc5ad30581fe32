//! The encoding of messages: fixed-width little-endian fields, and lists that start with their length.
//!
//! Messages delimit themselves, so a frame may hold several. Every length is checked against its limit and against the
//! remaining bytes before anything is allocated. The encoding of rows is lossless, so splitting a model does not
//! change any output bit.

pub(crate) mod annex;
mod rows;

use std::time::Duration;

use coel_common::rounding::{WireMode, WirePrecision};
use coel_store::{NodeId, Slot};

use crate::images::{Images, SPANS_MAX, Span};
use crate::message::{Body, CLASSES_MAX, Done, Fault, Forward, Message, Open, Profile, RequestId, Tally};
use crate::rounding::{Packing, of_rank, rank};
use crate::route::Hop;
use crate::settings::{CHUNK_ROWS_MAX, HOPS_MAX, PAGED_CHUNK_ROWS_MAX, TOKENS_MAX};

/// Maximum values in the rows of a message: an ordinary chunk of four residual streams of 8,192 values.
pub(crate) const ROW_VALUES_MAX: usize = CHUNK_ROWS_MAX * 4 * 8192;
/// Maximum bytes of a query or an answer.
pub(crate) const OPAQUE_BYTES_MAX: usize = 4 << 20;
/// Longer text is truncated.
const TEXT_BYTES_MAX: usize = 1024;
/// Upper bound on the size of an encoded message: its rows, its query or answer, and 128 KiB for all other fields.
pub const MESSAGE_BYTES_MAX: usize = size_of::<f32>() * ROW_VALUES_MAX + OPAQUE_BYTES_MAX + (128 << 10);

/// The first byte of an encoded [`Body`].
mod body_tag {
    pub(super) const OPEN: u8 = 0;
    pub(super) const FORWARD: u8 = 1;
    pub(super) const HEARTBEAT: u8 = 2;
    pub(super) const RENEW: u8 = 3;
    pub(super) const CLOSE: u8 = 4;
    pub(super) const OPENED: u8 = 5;
    pub(super) const DONE: u8 = 6;
    pub(super) const ALIVE: u8 = 7;
    pub(super) const FAILED: u8 = 8;
    pub(super) const CANCEL: u8 = 9;
    pub(super) const CONFIRM: u8 = 10;
    pub(super) const ROWS: u8 = 11;
    pub(super) const PROGRESS: u8 = 12;
}

/// The first byte of an encoded [`Fault`].
mod fault_tag {
    pub(super) const EVICTED: u8 = 0;
    pub(super) const LOST: u8 = 1;
    pub(super) const UNREACHABLE: u8 = 2;
    pub(super) const NOT_SERVING: u8 = 3;
    pub(super) const BUSY: u8 = 4;
    pub(super) const EXPERTS_AWAY: u8 = 5;
    pub(super) const EXPERTS_MISSING: u8 = 6;
    pub(super) const INTERNAL: u8 = 7;
    pub(super) const TOO_LONG: u8 = 8;
    pub(super) const REFUSES_DRAFTS: u8 = 9;
}

/// A malformed message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The bytes end within a message.
    #[error("a stage message is truncated")]
    Truncated,
    /// A list exceeds its limit.
    #[error("a stage message has {len} {what}; the limit is {max}")]
    TooLong {
        /// The kind of item in the list.
        what: &'static str,
        /// The length that was given.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// A field has an invalid value.
    #[error("a stage message has an invalid {0}")]
    Invalid(&'static str),
}

impl Message {
    /// Appends its encoding.
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.reserve(self.bytes());
        let mut out = Writer(bytes);
        out.put(self.request.entry.0.to_le_bytes());
        out.put(self.request.nonce.to_le_bytes());
        out.u32(self.attempt);
        out.put([self.device]);
        out.body(&self.body);
    }

    /// Takes one message from the front of `bytes`.
    pub fn decode(bytes: &mut &[u8]) -> Result<Self, WireError> {
        let mut input = Reader(bytes);
        let request = RequestId::new(NodeId(input.u64()?), u128::from_le_bytes(input.take()?));
        let message = Self { request, attempt: input.u32()?, device: input.u8()?, body: input.body()? };
        *bytes = input.0;
        Ok(message)
    }
}

struct Writer<'a>(&'a mut Vec<u8>);

impl Writer<'_> {
    fn put<const N: usize>(&mut self, bytes: [u8; N]) {
        self.0.extend_from_slice(&bytes);
    }

    fn u32(&mut self, value: u32) {
        self.put(value.to_le_bytes());
    }

    fn list<T: Copy, const N: usize>(&mut self, items: &[T], encode: impl Fn(T) -> [u8; N]) {
        self.u32(items.len() as u32);
        self.0.extend(items.iter().flat_map(|&item| encode(item)));
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.u32(bytes.len() as u32);
        self.0.extend_from_slice(bytes);
    }

    fn text(&mut self, text: &str) {
        self.bytes(&text.as_bytes()[..text.floor_char_boundary(TEXT_BYTES_MAX)]);
    }

    fn tally(&mut self, tally: &Tally) {
        self.put(tally.pairs_local.to_le_bytes());
        self.put(tally.pairs_remote.to_le_bytes());
        self.u32(tally.classes.len() as u32);
        tally.classes.iter().for_each(|class| self.text(class));
        let Profile { compute, slowest, load, refuses_drafts, proposes } = tally.profile;
        for time in [compute, slowest] {
            self.u32(u32::try_from(time.as_micros()).unwrap_or(u32::MAX));
        }
        self.u32(load);
        self.put([refuses_drafts, proposes].map(u8::from));
        self.put([rank(tally.rounded)]);
        self.list(&tally.inputs, |precision| [rank(precision)]);
        self.list(&tally.helpers, |helper| helper.0.to_le_bytes());
    }

    fn images(&mut self, images: &Images) {
        self.put([images.bidirectional, images.mrope.is_some()].map(u8::from));
        for size in images.mrope.into_iter().flatten() {
            self.u32(size as u32);
        }
        self.u32(images.deepstack as u32);
        self.u32(images.spans.len() as u32);
        for &Span { start, grid: [height, width], key, first_row } in &images.spans {
            for size in [start, height, width, first_row] {
                self.u32(size as u32);
            }
            self.put(key);
        }
    }

    fn body(&mut self, body: &Body) {
        match body {
            Body::Open(open) => {
                self.put([body_tag::OPEN]);
                self.put(open.model.to_le_bytes());
                self.put([u8::from(open.adapter.is_some())]);
                if let Some(version) = open.adapter {
                    self.put(version);
                }
                self.images(&open.images);
                self.u32(open.hops.len() as u32);
                for hop in &open.hops {
                    self.put(hop.slot.node.0.to_le_bytes());
                    self.put([hop.slot.device]);
                    self.put(hop.layers.start.to_le_bytes());
                    self.put(hop.layers.end.to_le_bytes());
                }
                self.u32(open.capacity);
                self.put([u8::from(open.standby)]);
                self.list(&open.tokens, u32::to_le_bytes);
                self.list(&open.held, u32::to_le_bytes);
                self.put(open.lineage.to_le_bytes());
                self.put([u8::from(matches!(open.quality, WireMode::Auto(_))), rank(open.quality.coarsest())]);
                self.tally(&open.tally);
            }
            Body::Forward(chunk) => {
                self.put([body_tag::FORWARD]);
                self.u32(chunk.number);
                self.u32(chunk.position);
                self.put(chunk.digest.to_le_bytes());
                self.list(&chunk.tokens, u32::to_le_bytes);
                self.list(&chunk.skips, u16::to_le_bytes);
                self.put(chunk.lineage.to_le_bytes());
                self.put([u8::from(chunk.verified.is_some())]);
                if let Some(verified) = chunk.verified {
                    self.u32(verified);
                }
                self.put([u8::from(chunk.query.is_some())]);
                if let Some(query) = &chunk.query {
                    self.bytes(query);
                }
                self.tally(&chunk.tally);
                self.rows(&chunk.rows, chunk.packing);
            }
            Body::Heartbeat { sent } => {
                self.put([body_tag::HEARTBEAT]);
                self.u32(*sent);
            }
            Body::Renew => self.put([body_tag::RENEW]),
            Body::Close => self.put([body_tag::CLOSE]),
            Body::Opened { held, tally } => {
                self.put([body_tag::OPENED]);
                self.list(held, u32::to_le_bytes);
                self.tally(tally);
            }
            Body::Done(done) => {
                self.put([body_tag::DONE]);
                self.u32(done.number);
                self.bytes(&done.answer);
                self.tally(&done.tally);
            }
            Body::Alive { sent } => {
                self.put([body_tag::ALIVE]);
                self.u32(*sent);
            }
            Body::Failed(fault) => {
                self.put([body_tag::FAILED]);
                self.fault(fault);
            }
            Body::Cancel { next } => {
                self.put([body_tag::CANCEL]);
                self.u32(*next);
            }
            Body::Confirm { rows } => {
                self.put([body_tag::CONFIRM]);
                self.u32(*rows);
            }
            Body::Rows { number, offset, values, packing } => {
                self.put([body_tag::ROWS]);
                self.u32(*number);
                self.u32(*offset);
                self.rows(values, *packing);
            }
            Body::Progress { position } => {
                self.put([body_tag::PROGRESS]);
                self.u32(*position);
            }
        }
    }

    fn fault(&mut self, fault: &Fault) {
        let (tag, text) = match fault {
            Fault::Evicted => (fault_tag::EVICTED, None),
            Fault::Lost => (fault_tag::LOST, None),
            Fault::Unreachable => (fault_tag::UNREACHABLE, None),
            Fault::NotServing => (fault_tag::NOT_SERVING, None),
            Fault::Busy => (fault_tag::BUSY, None),
            Fault::ExpertsAway(why) => (fault_tag::EXPERTS_AWAY, Some(why)),
            Fault::ExpertsMissing(why) => (fault_tag::EXPERTS_MISSING, Some(why)),
            Fault::Internal(why) => (fault_tag::INTERNAL, Some(why)),
            Fault::TooLong { limit } => {
                self.put([fault_tag::TOO_LONG]);
                return self.u32(*limit);
            }
            Fault::RefusesDrafts => (fault_tag::REFUSES_DRAFTS, None),
        };
        self.put([tag]);
        if let Some(text) = text {
            self.text(text);
        }
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        let (first, rest) = self.0.split_first_chunk().ok_or(WireError::Truncated)?;
        self.0 = rest;
        Ok(*first)
    }

    fn u8(&mut self) -> Result<u8, WireError> {
        self.take().map(u8::from_le_bytes)
    }

    fn u16(&mut self) -> Result<u16, WireError> {
        self.take().map(u16::from_le_bytes)
    }

    fn u32(&mut self) -> Result<u32, WireError> {
        self.take().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Result<u64, WireError> {
        self.take().map(u64::from_le_bytes)
    }

    fn flag(&mut self) -> Result<bool, WireError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(WireError::Invalid("flag")),
        }
    }

    fn len(&mut self, what: &'static str, max: usize) -> Result<usize, WireError> {
        let len = self.u32()? as usize;
        if len > max { Err(WireError::TooLong { what, len, max }) } else { Ok(len) }
    }

    /// The bytes of a list whose items have `size` bytes each.
    fn slice(&mut self, what: &'static str, max: usize, size: usize) -> Result<&'a [u8], WireError> {
        let len = self.len(what, max)?;
        self.0.split_off(..len * size).ok_or(WireError::Truncated)
    }

    fn list<T, const N: usize>(
        &mut self,
        what: &'static str,
        max: usize,
        decode: impl Fn([u8; N]) -> T,
    ) -> Result<Vec<T>, WireError> {
        let (items, _) = self.slice(what, max, N)?.as_chunks::<N>();
        Ok(items.iter().map(|&item| decode(item)).collect())
    }

    fn opaque(&mut self) -> Result<Vec<u8>, WireError> {
        Ok(self.slice("bytes of query or answer", OPAQUE_BYTES_MAX, 1)?.to_vec())
    }

    /// Text ends up in logs and terminals, so control characters are replaced.
    fn text(&mut self) -> Result<String, WireError> {
        let text = str::from_utf8(self.slice("bytes of text", TEXT_BYTES_MAX, 1)?);
        Ok(text.map_err(|_| WireError::Invalid("text"))?.replace(char::is_control, " "))
    }

    fn tally(&mut self) -> Result<Tally, WireError> {
        let pairs_local = self.u64()?;
        let pairs_remote = self.u64()?;
        let classes = (0..self.len("classes", CLASSES_MAX)?).map(|_| self.text()).collect::<Result<_, _>>()?;
        let compute = Duration::from_micros(self.u32()?.into());
        let slowest = Duration::from_micros(self.u32()?.into());
        let profile =
            Profile { compute, slowest, load: self.u32()?, refuses_drafts: self.flag()?, proposes: self.flag()? };
        let rounded = self.precision()?;
        let inputs = (0..self.len("stages", HOPS_MAX)?).map(|_| self.precision()).collect::<Result<_, _>>()?;
        let helpers = (0..self.len("helpers", HOPS_MAX)?).map(|_| self.u64().map(NodeId)).collect::<Result<_, _>>()?;
        Ok(Tally { pairs_local, pairs_remote, classes, profile, rounded, inputs, helpers, ..Tally::default() })
    }

    fn precision(&mut self) -> Result<WirePrecision, WireError> {
        of_rank(self.u8()?).ok_or(WireError::Invalid("precision"))
    }

    fn quality(&mut self) -> Result<WireMode, WireError> {
        let mode = if self.flag()? { WireMode::Auto } else { WireMode::Fixed };
        self.precision().map(mode)
    }

    fn hop(&mut self) -> Result<Hop, WireError> {
        let node = NodeId(self.u64()?);
        let device = self.u8()?;
        let layers = self.u16()?..self.u16()?;
        Ok(Hop::new(Slot::new(node, device), layers))
    }

    fn size(&mut self) -> Result<usize, WireError> {
        Ok(self.u32()? as usize)
    }

    fn span(&mut self) -> Result<Span, WireError> {
        Ok(Span { start: self.size()?, grid: [self.size()?, self.size()?], first_row: self.size()?, key: self.take()? })
    }

    fn images(&mut self) -> Result<Images, WireError> {
        let images = Images {
            bidirectional: self.flag()?,
            mrope: if self.flag()? { Some([self.size()?, self.size()?, self.size()?]) } else { None },
            deepstack: self.size()?,
            spans: (0..self.len("image spans", SPANS_MAX)?).map(|_| self.span()).collect::<Result<_, _>>()?,
        };
        if images.is_valid() { Ok(images) } else { Err(WireError::Invalid("image span")) }
    }

    /// Fields are read in the order written here. Those set to constants are not in this encoding; see [`annex`].
    fn body(&mut self) -> Result<Body, WireError> {
        Ok(match self.u8()? {
            body_tag::OPEN => Body::Open(Open {
                model: self.u64()?,
                adapter: if self.flag()? { Some(self.take()?) } else { None },
                images: self.images()?.into(),
                hops: (0..self.len("stages", HOPS_MAX)?).map(|_| self.hop()).collect::<Result<_, _>>()?,
                capacity: self.u32()?,
                standby: self.flag()?,
                tokens: self.list("tokens", TOKENS_MAX, u32::from_le_bytes)?,
                held: self.list("stages", HOPS_MAX, u32::from_le_bytes)?,
                lineage: self.u64()?,
                provenance: Vec::new(),
                may_store: false,
                is_open_ended: false,
                owner: None,
                quality: self.quality()?,
                tally: self.tally()?,
            }),
            body_tag::FORWARD => Body::Forward(Forward {
                number: self.u32()?,
                position: self.u32()?,
                digest: self.u64()?,
                tokens: self.list("tokens", PAGED_CHUNK_ROWS_MAX, u32::from_le_bytes)?,
                skips: self.list("stages", HOPS_MAX, u16::from_le_bytes)?,
                lineage: self.u64()?,
                provenance: Vec::new(),
                message_rows: 0,
                verified: if self.flag()? { Some(self.u32()?) } else { None },
                query: if self.flag()? { Some(self.opaque()?) } else { None },
                tally: self.tally()?,
                rows: self.rows()?,
                packing: Packing::default(),
            }),
            body_tag::HEARTBEAT => Body::Heartbeat { sent: self.u32()? },
            body_tag::RENEW => Body::Renew,
            body_tag::CLOSE => Body::Close,
            body_tag::OPENED => {
                Body::Opened { held: self.list("stages", HOPS_MAX, u32::from_le_bytes)?, tally: self.tally()? }
            }
            body_tag::DONE => Body::Done(Done { number: self.u32()?, answer: self.opaque()?, tally: self.tally()? }),
            body_tag::ALIVE => Body::Alive { sent: self.u32()? },
            body_tag::FAILED => Body::Failed(self.fault()?),
            body_tag::CANCEL => Body::Cancel { next: self.u32()? },
            body_tag::CONFIRM => Body::Confirm { rows: self.u32()? },
            body_tag::ROWS => Body::Rows {
                number: self.u32()?,
                offset: self.u32()?,
                values: self.rows()?,
                packing: Packing::default(),
            },
            body_tag::PROGRESS => Body::Progress { position: self.u32()? },
            _ => return Err(WireError::Invalid("kind")),
        })
    }

    fn fault(&mut self) -> Result<Fault, WireError> {
        Ok(match self.u8()? {
            fault_tag::EVICTED => Fault::Evicted,
            fault_tag::LOST => Fault::Lost,
            fault_tag::UNREACHABLE => Fault::Unreachable,
            fault_tag::NOT_SERVING => Fault::NotServing,
            fault_tag::BUSY => Fault::Busy,
            fault_tag::EXPERTS_AWAY => Fault::ExpertsAway(self.text()?),
            fault_tag::EXPERTS_MISSING => Fault::ExpertsMissing(self.text()?),
            fault_tag::INTERNAL => Fault::Internal(self.text()?),
            fault_tag::TOO_LONG => Fault::TooLong { limit: self.u32()? },
            fault_tag::REFUSES_DRAFTS => Fault::RefusesDrafts,
            _ => return Err(WireError::Invalid("fault")),
        })
    }
}
