//! The bodies of requests: read within limits, and unpacked.
//!
//! The invariants: no body, packed or not, is longer than [`BODY_BYTES_MAX`], nor takes longer than [`BODY_TIMEOUT`]; large
//! ones take turns ([`Turns`]), so that many of them take no more memory than a few; while others wait for a turn, one that
//! arrives slowly loses its own; and small ones never wait for large ones. The module does not know what a body says.

use std::borrow::Cow;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, EXPECT};
use axum::http::{HeaderMap, HeaderName, StatusCode};
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use futures::{StreamExt, TryStreamExt};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

use super::connections::Answering;
use super::error::ApiError;
use super::media_type::JsonType;
use coel_base::system::{run_blocking, trim_heap};

/// A context of a million tokens in plain text is about this long.
pub(super) const BODY_BYTES_MAX: usize = 4 << 20;
/// A body over the limit is read this far, so that a client that sends all of it still gets to read the refusal.
const BODY_BYTES_DISCARDED: usize = 2 * BODY_BYTES_MAX;
/// The same for a body whose length is announced, and which is therefore never kept.
const ANNOUNCED_BYTES_DISCARDED: usize = 1 << 30;
/// Bodies up to this length are small: most chats.
const SMALL_BYTES: usize = 64 << 10;
/// Large bodies that arrive at the same time.
const ARRIVING_MAX: usize = 16;
/// Bytes of the large bodies that wait for a model to load without holding up others.
const PARKED_BYTES_MAX: usize = 4 * BODY_BYTES_MAX;
/// What a large body must bring in each [`PACE`] while another one waits for a place.
const PACE_BYTES: usize = 64 << 10;
const PACE: Duration = Duration::from_secs(1);
/// The whole body must arrive within this time.
pub(super) const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// What large bodies wait for.
#[derive(Debug, Clone)]
pub(super) struct Turns {
    arriving: Arc<Semaphore>,
    /// Large bodies that wait for a place among those that arrive.
    waiting: Arc<AtomicUsize>,
    /// A body of many tiny parts takes thirty times its memory once it is parsed: one at a time.
    parsed: Arc<Semaphore>,
    /// One permit for each of [`PARKED_BYTES_MAX`].
    parked: Arc<Semaphore>,
}

impl Default for Turns {
    fn default() -> Self {
        let arriving = Arc::new(Semaphore::new(ARRIVING_MAX));
        let parked = Arc::new(Semaphore::new(PARKED_BYTES_MAX));
        Self { arriving, waiting: Arc::default(), parsed: Arc::new(Semaphore::new(1)), parked }
    }
}

impl Turns {
    /// A place for a large body that arrives.
    async fn arrive(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(free) = self.arriving.clone().try_acquire_owned() {
            return Some(free);
        }
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waits = Waits(&self.waiting);
        turn(&self.arriving).await
    }

    /// Whether others wait for the place of a body that brought no more than so many bytes in a [`PACE`].
    fn are_held_up_by(&self, brought: usize) -> bool {
        brought < PACE_BYTES && self.waiting.load(Ordering::Relaxed) > 0
    }
}

/// A large body that waits, until dropped: its client may leave.
struct Waits<'a>(&'a AtomicUsize);

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The turn of a large body that was parsed, over when dropped. Small ones need none.
pub(super) type Turn = Option<Parsed>;

/// Gives back what a large body took: the allocator would keep it for the thread that parsed it.
#[derive(Debug)]
pub(super) struct Parsed {
    permit: Option<OwnedSemaphorePermit>,
    /// Where it can be parked, and its length. Absent once it is parked.
    parking: Option<(Arc<Semaphore>, usize)>,
}

impl Parsed {
    /// Lets the next large body be parsed while this one waits for its model, unless too many bytes wait already.
    pub fn park(&mut self) {
        let Some((parked, bytes)) = &self.parking else { return };
        if let Ok(permit) = parked.clone().try_acquire_many_owned(*bytes as u32) {
            (self.permit, self.parking) = (Some(permit), None);
        }
    }
}

impl Drop for Parsed {
    fn drop(&mut self) {
        let turn = self.permit.take();
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(move || {
                trim_heap();
                drop(turn);
            });
        }
    }
}

/// Reads the body of a JSON request and parses it with `parse`. The next large body is parsed when the turn is over.
///
/// # Errors
/// 408, 413 and 415, 400 where it breaks off, or what `parse` says.
pub(super) async fn read<T: Send + 'static>(
    request: Request,
    turns: &Turns,
    parse: impl FnOnce(&[u8]) -> Result<T, ApiError> + Send + 'static,
) -> Result<(T, Turn), ApiError> {
    let json = JsonType::parse(&header(request.headers(), &CONTENT_TYPE))?;
    let packing = Packing::of(request.headers())?;
    let announced = header(request.headers(), &CONTENT_LENGTH).parse::<usize>().ok();
    if let Some(length) = announced.filter(|length| *length > BODY_BYTES_MAX) {
        // A client that sends `Expect` waits for the answer before it sends the body.
        if length <= ANNOUNCED_BYTES_DISCARDED && !request.headers().contains_key(EXPECT) {
            let discard = request.into_body().into_data_stream().try_for_each(async |_| Ok(()));
            let _ = tokio::time::timeout(BODY_TIMEOUT, discard).await;
        }
        return Err(too_large());
    }
    let answering = request.extensions().get::<Answering>().cloned();
    let (body, arrived) = match tokio::time::timeout(BODY_TIMEOUT, collect(request.into_body(), turns)).await {
        Ok(body) => body?,
        Err(_) => {
            let message = format!("the request body did not arrive within {} s", BODY_TIMEOUT.as_secs());
            return Err(ApiError::refused(StatusCode::REQUEST_TIMEOUT, message));
        }
    };
    if let Some(answering) = answering {
        answering.begin();
    }
    if arrived.is_none() && matches!(packing, Packing::Plain) {
        return Ok((parse(&json.transcode(body)?)?, None));
    }
    let mut turn = Parsed { permit: turn(&turns.parsed).await, parking: None };
    // It may take a while, which must not hold up other connections.
    let parsed = run_blocking(move || {
        let _arrived = arrived;
        let body = json.transcode(packing.unpack(body)?)?;
        parse(&body).map(|parsed| (parsed, body.len()))
    });
    let (parsed, bytes) = parsed.await?;
    turn.parking = Some((turns.parked.clone(), bytes));
    Ok((parsed, Some(turn)))
}

async fn turn(turns: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
    // The semaphore is never closed.
    turns.clone().acquire_owned().await.ok()
}

fn too_large() -> ApiError {
    let message = format!(
        "the request body is larger than {BODY_BYTES_MAX} bytes ({} MiB): shorten the prompt, or leave out images and files",
        BODY_BYTES_MAX >> 20
    );
    ApiError::refused(StatusCode::PAYLOAD_TOO_LARGE, message).code("body_too_large")
}

/// How fast a large body arrives.
#[derive(Debug)]
struct Pace {
    since: Instant,
    /// How much had come by then.
    length: usize,
}

impl Pace {
    /// Resolves once the body, of which `length` bytes have come, holds up others.
    async fn is_too_slow(&mut self, length: usize, turns: &Turns) {
        loop {
            sleep_until(self.since + PACE).await;
            if turns.are_held_up_by(length - self.length) {
                return;
            }
            *self = Self { since: Instant::now(), length };
        }
    }
}

/// The body, with the turn that it took if it is large.
async fn collect(body: Body, turns: &Turns) -> Result<(Vec<u8>, Option<OwnedSemaphorePermit>), ApiError> {
    let mut frames = body.into_data_stream();
    let (mut body, mut arriving) = (Vec::new(), None);
    let (mut length, mut pace) = (0, Pace { since: Instant::now(), length: 0 });
    loop {
        let frame = tokio::select! {
            frame = frames.next() => frame,
            () = pace.is_too_slow(length, turns), if arriving.is_some() => {
                let message = "the request body arrives too slowly while others wait; try again in a moment";
                return Err(ApiError::refused(StatusCode::REQUEST_TIMEOUT, message));
            }
        };
        let Some(frame) = frame else { break };
        let frame = frame.map_err(|error| ApiError::request(format!("the request body could not be read: {error}")))?;
        length += frame.len();
        if length > SMALL_BYTES && arriving.is_none() {
            arriving = turns.arrive().await;
            pace = Pace { since: Instant::now(), length };
        }
        if length <= BODY_BYTES_MAX {
            body.extend_from_slice(&frame);
        } else if length > BODY_BYTES_DISCARDED {
            break;
        } else {
            body = Vec::new();
        }
    }
    if length <= BODY_BYTES_MAX { Ok((body, arriving)) } else { Err(too_large()) }
}

/// How a body is packed.
#[derive(Debug, Clone, Copy)]
enum Packing {
    Plain,
    Gzip,
    Deflate,
}

impl Packing {
    fn of(headers: &HeaderMap) -> Result<Self, ApiError> {
        let given = header(headers, &CONTENT_ENCODING);
        match given.trim().to_ascii_lowercase().as_str() {
            "" | "identity" => Ok(Self::Plain),
            "gzip" | "x-gzip" => Ok(Self::Gzip),
            "deflate" => Ok(Self::Deflate),
            other => {
                let message =
                    format!("the body is compressed with {other}: send it uncompressed, or compressed with gzip");
                Err(ApiError::refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, message).code("unsupported_encoding"))
            }
        }
    }

    fn unpack(self, body: Vec<u8>) -> Result<Vec<u8>, ApiError> {
        let (unpacked, name): (Box<dyn Read>, _) = match self {
            Self::Plain => return Ok(body),
            Self::Gzip => (Box::new(MultiGzDecoder::new(&body[..])), "gzip"),
            Self::Deflate => (Box::new(ZlibDecoder::new(&body[..])), "deflate"),
        };
        let mut plain = Vec::new();
        let read = unpacked.take(BODY_BYTES_MAX as u64 + 1).read_to_end(&mut plain);
        read.map_err(|error| ApiError::request(format!("the request body is not valid {name}: {error}")))?;
        if plain.len() > BODY_BYTES_MAX { Err(too_large()) } else { Ok(plain) }
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Cow<'a, str> {
    headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn those_who_send_no_more_give_their_places_to_others() {
        let turns = Turns::default();
        let begun = || stream::iter([Ok::<_, std::io::Error>(Bytes::from(vec![b' '; SMALL_BYTES + 1]))]);
        let silent = (0..ARRIVING_MAX).map(|_| {
            let (turns, body) = (turns.clone(), Body::from_stream(begun().chain(stream::pending())));
            tokio::spawn(async move { collect(body, &turns).await.map(|_| ()) })
        });
        let silent: Vec<_> = silent.collect();
        while turns.arriving.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        assert!(!turns.are_held_up_by(0), "nobody waits, so they may take their time");
        let (body, _) = collect(Body::from_stream(begun()), &turns).await.unwrap();
        assert_eq!(body.len(), SMALL_BYTES + 1);
        let (refused, ..) = futures::future::select_all(silent).await;
        assert_eq!(refused.unwrap().unwrap_err().status, StatusCode::REQUEST_TIMEOUT);
    }
}
