//! Charges request bodies to the node's ledger, and limits their total memory to [`MEMORY_BYTES_MAX`].
//!
//! A large body waits for the ledger only once, before it holds anything else. Its charge then follows its size.
//! It waits only for bodies that are being received or parsed, never for the end of a reply or a model's load.
//!
//! Each processing step has its own part of that limit. A body therefore never holds memory from the pool that it is
//! waiting for, which prevents deadlock:
//!
//! | Step | Memory |
//! |---|---|
//! | Receiving | A pool that is reserved as bytes arrive, plus a reserve for one whole body if the pool is exhausted |
//! | Decompressing, parsing, expanding references and verifying images, until the prompt is tokenized | One body at a time |
//! | Waiting for a model to load, or held by a reply, as images and embeddings are | A second pool |
//!
//! Small bodies are not counted and wait for large ones only to verify an image. The connection limit bounds their
//! memory.

use std::ops::Add;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::http::StatusCode;
use coel_base::memory::{Charge, MemoryLedger, MemoryUse};
use coel_os::process::trim_heap;
use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{BODY_BYTES_MAX, SMALL_BYTES, too_large};
use crate::http::error::ApiError;

pub(in crate::http) const MEMORY_BYTES_MAX: usize = 512 << 20;
/// The pool for bodies that are being received.
pub(super) const ARRIVING_BYTES: usize = 32 << 20;
/// The pool for parsed data that waits for a model's load, or that a reply keeps.
pub(in crate::http) const HELD_BYTES: usize = 128 << 20;
/// The memory for parsing one body: what the two pools and the reserve for one whole body leave.
const PARSING_BYTES: usize = MEMORY_BYTES_MAX - ARRIVING_BYTES - BODY_BYTES_MAX - HELD_BYTES;
/// Estimated memory of a parsed key or value apart from its text, including its container's spare capacity.
const VALUE_BYTES: usize = 128;

/// The copies of a body that exist while it is parsed: its text, its values, and the strings taken from those.
const COPIES: usize = 3;

const _: () = assert!(COPIES * BODY_BYTES_MAX < PARSING_BYTES, "the largest body can be parsed");

/// The size of a JSON text.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(in crate::http) struct Size {
    pub bytes: usize,
    /// An upper bound on its keys and values.
    values: usize,
}

/// The state of the scanner in [`Size::of`].
#[derive(Clone, Copy, PartialEq)]
enum Scan {
    /// Outside any string.
    Structure,
    /// In a string that has only white space so far.
    StringStart,
    /// In a string of ordinary text.
    Text,
    /// In a string that may itself be JSON.
    Embedded,
}

impl Size {
    /// Measures `json` without parsing it. JSON inside a string counts too, because schemas and tool call arguments are
    /// sent that way and parsed later.
    pub fn of(json: &[u8]) -> Self {
        // A zero among the first bytes indicates UTF-16. There, half of any character may look like a quote, so strings
        // are not skipped.
        let is_utf8 = !json.iter().take(4).any(|byte| *byte == 0);
        let mut values = 1;
        let mut scan = Scan::Structure;
        let mut is_escaped = false;
        for (at, byte) in json.iter().enumerate() {
            match (scan, *byte) {
                _ if is_escaped => {
                    is_escaped = false;
                    // A `\u00XX` escape may encode JSON punctuation, so count it as a value.
                    if scan != Scan::Text && matches!(&json[at..], [b'u', b'0', b'0', b'0'..=b'7', ..]) {
                        scan = Scan::Embedded;
                        values += 1;
                    }
                }
                (Scan::Structure, b'"') if is_utf8 => scan = Scan::StringStart,
                (_, b'"') => scan = Scan::Structure,
                (_, b'\\') => is_escaped = scan != Scan::Structure,
                (Scan::Text, _) | (Scan::StringStart, b' ') => {}
                (Scan::StringStart, b'[' | b'{') => {
                    scan = Scan::Embedded;
                    values += 1;
                }
                (Scan::StringStart, _) => scan = Scan::Text,
                // Only `Structure` and `Embedded` remain. Each key or value follows one of these bytes.
                (_, b'[' | b'{' | b',' | b':') => values += 1,
                _ => {}
            }
        }
        Self { bytes: json.len(), values }
    }

    /// The memory of the parsed value.
    pub fn parsed_bytes(self) -> usize {
        self.bytes + self.values * VALUE_BYTES
    }

    /// The memory for parsing that the parsed value leaves.
    pub(super) fn spare_bytes(self) -> usize {
        PARSING_BYTES.saturating_sub(self.parsed_bytes())
    }

    /// Refuses a body that is too long, or whose parsed keys and values would not fit in memory together with its text
    /// and a copy of its strings.
    pub(super) fn check(self) -> Result<(), ApiError> {
        if self.bytes > BODY_BYTES_MAX {
            return Err(too_large());
        }
        let values_max = (PARSING_BYTES - COPIES * self.bytes) / VALUE_BYTES;
        if self.values > values_max {
            let message = format!(
                "the request body has {} JSON keys and values, but the limit for a body of this size is {values_max}: \
                 send fewer",
                self.values
            );
            return Err(ApiError::refused(StatusCode::PAYLOAD_TOO_LARGE, message).code("body_too_large"));
        }
        Ok(())
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, values: self.values + other.values }
    }
}

/// The memory pools and the parsing lock that large bodies wait for.
#[derive(Debug, Clone)]
pub(in crate::http) struct Turns {
    /// The pool for uploads, with one permit per byte of [`ARRIVING_BYTES`].
    arriving: Arc<Semaphore>,
    /// The reserve for one whole body. Its holder needs no further memory, so partial uploads cannot deadlock.
    whole: Arc<Semaphore>,
    /// The number of uploads that are waiting for the ledger, `arriving` or `whole`.
    waiting: Arc<AtomicUsize>,
    /// The lock that lets one large body at a time be parsed.
    parsing: Arc<Semaphore>,
    /// The pool for parsed data that is kept, with one permit per byte of [`HELD_BYTES`].
    held: Arc<Semaphore>,
    ledger: MemoryLedger,
    /// A second ledger, with no free memory, that counts only the bodies being received or parsed. It admits a body
    /// within [`MemoryLedger::SLACK_BYTES`] even if data that long replies hold has used up that slack in `ledger`.
    transit: MemoryLedger,
}

/// The charge of a large body, released on drop.
#[derive(Debug)]
pub(super) struct BodyCharge {
    node: Charge,
    /// `None` once the body is [parked](Parsed::park).
    transit: Option<Charge>,
}

impl BodyCharge {
    pub fn bytes(&self) -> u64 {
        self.node.bytes()
    }

    pub fn resize(&mut self, bytes: u64) {
        self.node.resize(bytes);
        if let Some(transit) = &mut self.transit {
            transit.resize(bytes);
        }
    }
}

/// The memory of request data that a reply keeps, released on drop.
#[derive(Debug)]
pub(in crate::http) struct Held {
    _permit: OwnedSemaphorePermit,
    _charge: Charge,
}

/// The memory reserved for an upload, released on drop.
#[derive(Debug, Default)]
pub(super) enum Arrival {
    #[default]
    Small,
    /// A share of the pool for uploads.
    Pooled(OwnedSemaphorePermit),
    /// The reserve for one whole body.
    Whole { _permit: OwnedSemaphorePermit },
}

impl Turns {
    pub fn new(ledger: MemoryLedger) -> Self {
        let semaphore = |permits: usize| Arc::new(Semaphore::new(permits));
        let transit = MemoryLedger::default();
        transit.set_room(0);
        Self {
            arriving: semaphore(ARRIVING_BYTES),
            whole: semaphore(1),
            waiting: Arc::default(),
            parsing: semaphore(1),
            held: semaphore(HELD_BYTES),
            ledger,
            transit,
        }
    }

    /// Waits until the node has the memory to receive and parse a body of `length` bytes.
    pub(super) async fn admit(&self, length: usize) -> BodyCharge {
        let bytes = (COPIES * length) as u64;
        if let Some(charge) = self.reserve(bytes).now_or_never() {
            return charge;
        }
        let _waits = Waits::new(&self.waiting);
        self.reserve(bytes).await
    }

    /// Waits until either ledger admits `bytes`, and charges them to both.
    async fn reserve(&self, bytes: u64) -> BodyCharge {
        tokio::select! {
            biased;
            transit = self.transit.reserve(MemoryUse::Bodies, bytes) => {
                BodyCharge { node: self.charge(bytes), transit: Some(transit) }
            }
            node = self.ledger.reserve(MemoryUse::Bodies, bytes) => self.in_transit(node),
        }
    }

    /// Adds a charge of the same size in `transit` to a charge in the node's ledger.
    fn in_transit(&self, node: Charge) -> BodyCharge {
        BodyCharge { transit: Some(self.transit.charge(MemoryUse::Bodies, node.bytes())), node }
    }

    /// Charges memory that a pool or the parsing lock bounds, without waiting.
    pub(super) fn charge(&self, bytes: u64) -> Charge {
        self.ledger.charge(MemoryUse::Bodies, bytes)
    }

    /// Makes `arrival` cover `length` bytes. Returns whether it had to wait.
    pub(super) async fn grow(&self, arrival: &mut Arrival, length: usize) -> bool {
        let covered = match arrival {
            Arrival::Small if length > SMALL_BYTES => 0,
            Arrival::Pooled(permit) => permit.num_permits(),
            Arrival::Small | Arrival::Whole { .. } => return false,
        };
        let more = (length - covered) as u32;
        let immediate = self.arriving.clone().try_acquire_many_owned(more);
        let has_waited = immediate.is_err();
        let permit = match immediate {
            Ok(permit) => permit,
            Err(_) => {
                let _waits = Waits::new(&self.waiting);
                tokio::select! {
                    permit = acquire(&self.arriving, more) => permit,
                    _permit = acquire(&self.whole, 1) => {
                        *arrival = Arrival::Whole { _permit };
                        return true;
                    }
                }
            }
        };
        match arrival {
            Arrival::Pooled(earlier) => earlier.merge(permit),
            _ => *arrival = Arrival::Pooled(permit),
        }
        has_waited
    }

    /// Whether any upload waits for memory.
    pub(super) fn is_contended(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Waits for the parsing lock. `admitted` is the charge of a body that was large on arrival.
    pub(super) async fn parse(&self, admitted: Option<BodyCharge>) -> Parsed {
        Parsed {
            permit: Some(acquire(&self.parsing, 1).await),
            charge: admitted.or_else(|| Some(self.in_transit(self.charge(0)))),
            size: Size::default(),
            parking: Some(self.held.clone()),
        }
    }

    /// Reserves memory for request data that is kept until the reply ends. Small data is not counted: `None`.
    ///
    /// # Errors
    /// 429 while other replies hold too much memory, or 413 if `bytes` exceeds the whole pool.
    pub fn hold(&self, bytes: usize) -> Result<Option<Held>, ApiError> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        if bytes > HELD_BYTES {
            let message =
                "the fields that the response repeats, such as `tools` and `metadata`, are too large: shorten them";
            return Err(ApiError::refused(StatusCode::PAYLOAD_TOO_LARGE, message).code("body_too_large"));
        }
        let Ok(permit) = self.held.clone().try_acquire_many_owned(bytes as u32) else {
            return Err(ApiError::busy("other requests use the memory for request bodies; try again in a moment"));
        };
        Ok(Some(Held { _permit: permit, _charge: self.charge(bytes as u64) }))
    }
}

async fn acquire(semaphore: &Arc<Semaphore>, permits: u32) -> OwnedSemaphorePermit {
    semaphore.clone().acquire_many_owned(permits).await.expect("it is never closed")
}

/// Counts a waiting upload until dropped, which includes a disconnect.
struct Waits<'a>(&'a AtomicUsize);

impl<'a> Waits<'a> {
    fn new(waiting: &'a AtomicUsize) -> Self {
        waiting.fetch_add(1, Ordering::Relaxed);
        Self(waiting)
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A large body's hold on the parsing lock, released on drop. `None` for a small body, which needs no lock.
pub(in crate::http) type Turn = Option<Parsed>;

/// The memory permit of a parsed body. Dropping it trims the heap, because the allocator would otherwise keep the freed
/// memory in the parsing thread's arena.
#[derive(Debug)]
pub(in crate::http) struct Parsed {
    /// The parsing lock, or the reservation that [`Self::park`] has replaced it with.
    permit: Option<OwnedSemaphorePermit>,
    /// `None` only during the drop.
    charge: Option<BodyCharge>,
    /// The body's size after decompression and with references expanded.
    pub(super) size: Size,
    /// The pool that [`Self::park`] moves the reservation to. `None` once it has been moved.
    parking: Option<Arc<Semaphore>>,
}

impl Parsed {
    /// Runs `parse` on a body of `size`. Only the parsed value stays charged, so `parse` must free the text.
    pub(super) fn parse<T>(&mut self, size: Size, parse: impl FnOnce() -> T) -> T {
        self.size = size;
        // `parsed_bytes` already includes one of the copies.
        self.set_charge(size.parsed_bytes() + (COPIES - 1) * size.bytes);
        let parsed = parse();
        self.set_charge(size.parsed_bytes());
        parsed
    }

    fn set_charge(&mut self, bytes: usize) {
        if let Some(charge) = &mut self.charge {
            charge.resize(bytes as u64);
        }
    }

    /// Stops counting `bytes` of the body that have been freed.
    pub fn discount(&mut self, bytes: usize) {
        self.size.bytes = self.size.bytes.saturating_sub(bytes);
        self.set_charge(self.size.parsed_bytes());
    }

    /// Releases the parsing lock while this body waits for its model to load, and reserves its memory in the pool for
    /// kept data instead. Does nothing if that pool is too full.
    pub fn park(&mut self) {
        let Some(held) = &self.parking else { return };
        if let Ok(permit) = held.clone().try_acquire_many_owned(self.size.parsed_bytes() as u32) {
            self.permit = Some(permit);
            self.parking = None;
            if let Some(charge) = &mut self.charge {
                charge.transit = None;
            }
        }
    }
}

impl Drop for Parsed {
    fn drop(&mut self) {
        // Both are held until the heap is trimmed, so that the next body starts after the memory is returned.
        let reservation = (self.permit.take(), self.charge.take());
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(move || {
                trim_heap();
                drop(reservation);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_counts_values_but_not_punctuation_in_strings() {
        let json = r#"{"a": [1, "x,\":[{"], "b\\": {}}"#;
        assert_eq!(Size::of(json.as_bytes()), Size { bytes: json.len(), values: 8 });
        let wide: Vec<_> = "[\"\u{122}\",1,2]".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(Size::of(&wide).values, 4);
        let fits = |bytes: usize, values: usize| Size { bytes, values }.check().map_err(|error| error.status.as_u16());
        assert_eq!([fits(4 << 20, 2 << 20), fits(BODY_BYTES_MAX, 500_000)], [Ok(()); 2]);
        assert_eq!([fits(8 << 20, 4 << 20), fits(BODY_BYTES_MAX + 1, 1)], [Err(413); 2]);
    }

    #[test]
    fn json_inside_a_string_counts_however_it_is_escaped() {
        let strings =
            [r#""[1,2,3]""#, r#"" \n{\"a\":[1]}""#, r#""\u005b1\u002c2,3]""#, r#""a[1,2,3]""#, r#""\u00e9,,,""#];
        assert_eq!(strings.map(|json| Size::of(json.as_bytes()).values), [4, 4, 4, 1, 1]);
    }

    #[tokio::test]
    async fn uploads_stay_within_the_pool_and_one_can_always_finish() {
        let turns = Turns::new(MemoryLedger::default());
        let [mut first, mut second, mut third] = <[Arrival; 3]>::default();
        let grows = |arrival: &mut Arrival, length| turns.grow(arrival, length).now_or_never().is_some();
        assert!(grows(&mut first, ARRIVING_BYTES / 2) && grows(&mut second, ARRIVING_BYTES / 2));
        assert!(grows(&mut first, BODY_BYTES_MAX), "it moves to the room for a whole body");
        assert!(grows(&mut second, ARRIVING_BYTES) && grows(&mut third, SMALL_BYTES));
        assert!(!grows(&mut second, ARRIVING_BYTES + 1) && !grows(&mut third, SMALL_BYTES + 1));
        drop(first);
        assert!(grows(&mut second, BODY_BYTES_MAX) && grows(&mut third, ARRIVING_BYTES) && !turns.is_contended());
    }

    #[test]
    fn memory_held_by_replies_is_bounded() {
        let turns = Turns::new(MemoryLedger::default());
        let all = turns.hold(HELD_BYTES).unwrap();
        let status = |bytes| turns.hold(bytes).map(drop).map_err(|error| error.status.as_u16());
        assert_eq!([SMALL_BYTES, SMALL_BYTES + 1, HELD_BYTES + 1].map(status), [Ok(()), Err(429), Err(413)]);
        assert_eq!(turns.ledger.bytes(MemoryUse::Bodies), HELD_BYTES as u64);
        drop(all);
        assert_eq!(turns.ledger.bytes(MemoryUse::Bodies), 0);
        assert_eq!(status(HELD_BYTES), Ok(()));
    }

    #[tokio::test]
    async fn a_body_on_a_full_node_waits_for_neither_a_reply_nor_a_load() {
        let turns = Turns::new(MemoryLedger::default());
        turns.ledger.set_room(0);
        let length = MemoryLedger::SLACK_BYTES as usize + 1;
        let _images = turns.hold(length).unwrap();
        let admitted = turns.admit(length).now_or_never();
        assert!(admitted.is_some());
        let mut first = turns.parse(admitted).await;
        assert!(turns.admit(length).now_or_never().is_none());
        first.park();
        assert!(turns.admit(length).now_or_never().is_some());
    }
}
