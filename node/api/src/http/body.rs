//! Reads and decompresses request bodies within limits.
//!
//! Invariants: no body takes more than [`BODY_BYTES_MAX`], compressed or not, or stalls for [`BODY_TIMEOUT`]; large
//! bodies share a bounded amount of memory (see `memory`); a slow upload is rejected while others wait for that memory;
//! and small bodies are read without waiting for large ones. Only `buffer` changes a body.

mod buffer;
pub(super) mod memory;

use std::borrow::Cow;
use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderName, StatusCode};
use buffer::Buffer;
use coel_base::system::run_blocking;
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use futures::StreamExt;
use memory::{Arrival, BodyCharge};
pub(super) use memory::{Held, Size, Turn, Turns};
use tokio::time::{Instant, sleep_until, timeout};

use super::connections::Answering;
use super::error::ApiError;
use super::media_type::require_json;

/// Maximum size of a request body in memory. A longer one loses its oldest images.
pub(super) const BODY_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a body with all its images, which clients resend with every request.
pub(super) const UPLOAD_BYTES_MAX: usize = 1 << 30;
/// This much more of a refused body is drained, so that a client that sends all of it can still read the error. A
/// body with a `Content-Length` is drained to its end.
const DISCARDED_BYTES: usize = 8 << 20;
/// Bodies up to this length, which includes most chats, bypass the memory accounting.
const SMALL_BYTES: usize = 64 << 10;
/// The bytes that a large upload must deliver in each [`PACE`] while another one waits for memory.
const PACE_BYTES: usize = 64 << 10;
const PACE: Duration = Duration::from_secs(1);
/// The longest allowed pause within a body. The whole upload may take much longer on a slow link.
pub(super) const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads a JSON request's body and parses it with `parse`. For a large body, the returned [`Turn`] holds the parsing
/// lock: no other large body is parsed until it is dropped.
///
/// # Errors
/// 408, 413, 415, 503, 400 for a truncated body, or the error of `parse`.
pub(super) async fn read<T: Send + 'static>(
    request: Request,
    turns: &Turns,
    parse: impl FnOnce(&[u8]) -> Result<T, ApiError> + Send + 'static,
) -> Result<(T, Turn), ApiError> {
    require_json(&header(request.headers(), &CONTENT_TYPE))?;
    let encoding = ContentEncoding::of(request.headers())?;
    let announced = header(request.headers(), &CONTENT_LENGTH).parse::<usize>().ok();
    if announced.is_some_and(|length| length > UPLOAD_BYTES_MAX) {
        return Err(too_large());
    }
    let answering = request.extensions().get::<Answering>().cloned();
    let (body, arrival, charge) = collect(request.into_body(), turns, encoding, BODY_TIMEOUT).await?;
    if let Some(answering) = answering {
        answering.begin();
    }
    if matches!((&arrival, encoding), (Arrival::Small, ContentEncoding::Plain)) {
        return Ok((parse(&body)?, None));
    }
    let mut turn = turns.parse(charge).await;
    // Parsing is slow and must not block other connections. The blocking task holds the parsing lock until it finishes,
    // even if the client disconnects.
    run_blocking(move || {
        let body = encoding.decompress(body)?;
        let size = Size::of(&body);
        size.check()?;
        let parsed = turn.parse(size, move || parse(&body))?;
        drop(arrival);
        Ok((parsed, Some(turn)))
    })
    .await
}

/// Runs `work`, which adds JSON of size `added` to a body returned by [`read`]. The added JSON counts towards the
/// body's limits.
///
/// # Errors
/// 413, or the error of `work`.
pub(super) async fn expand<T: Send + 'static>(
    turns: &Turns,
    turn: Turn,
    added: Size,
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<(T, Turn), ApiError> {
    let size = turn.as_ref().map_or(added, |turn| turn.size + added);
    size.check()?;
    let mut turn = match turn {
        Some(turn) => turn,
        None if size.bytes <= SMALL_BYTES => return Ok((work()?, None)),
        None => turns.parse(None).await,
    };
    run_blocking(move || Ok((turn.parse(size, work)?, Some(turn)))).await
}

/// Runs `work` with the parsing lock, unless its `bytes` do not fit in memory beside the parsed body.
pub(super) async fn run_if_fits(turns: &Turns, turn: &mut Turn, bytes: u64, work: impl FnOnce() + Send + 'static) {
    // A lock that the caller held is handed back, and one that is taken here is released.
    let caller_held_lock = turn.is_some();
    let lock = if let Some(lock) = turn.take() { lock } else { turns.parse(None).await };
    let fits = bytes <= lock.size.spare_bytes() as u64;
    let charge = fits.then(|| turns.charge(bytes));
    *turn = run_blocking(move || {
        if let Some(_charge) = charge {
            work();
        }
        caller_held_lock.then_some(lock)
    })
    .await;
}

pub(super) fn too_large() -> ApiError {
    let message = format!(
        "the request body is larger than {BODY_BYTES_MAX} bytes ({} MiB), or {} GiB with its older images: shorten \
         the prompt, or leave out images and files",
        BODY_BYTES_MAX >> 20,
        UPLOAD_BYTES_MAX >> 30
    );
    ApiError::refused(StatusCode::PAYLOAD_TOO_LARGE, message).code("body_too_large")
}

/// Tracks the upload rate of a large body.
#[derive(Debug)]
struct Pace {
    since: Instant,
    /// The bytes received at `since`.
    length: usize,
}

impl Pace {
    /// Resolves once the upload, at `length` bytes, is below the minimum rate while others wait.
    async fn is_too_slow(&mut self, length: usize, turns: &Turns) {
        loop {
            sleep_until(self.since + PACE).await;
            if length - self.length < PACE_BYTES && turns.is_contended() {
                return;
            }
            *self = Self { since: Instant::now(), length };
        }
    }
}

/// Receives a body, and returns it with its memory reservation. Each pause must be shorter than `stall`.
/// A wait for memory may last twice as long, so that it outlasts an upload that has stalled.
async fn collect(
    body: Body,
    turns: &Turns,
    encoding: ContentEncoding,
    stall: Duration,
) -> Result<(Vec<u8>, Arrival, Option<BodyCharge>), ApiError> {
    let timed_out = |message: String| ApiError::refused(StatusCode::REQUEST_TIMEOUT, message);
    let announced = body.size_hint().lower() as usize;
    let mut frames = body.into_data_stream();
    let mut buffer = Buffer::default();
    let mut arrival = Arrival::Small;
    let mut length = 0;
    let mut pace = Pace { since: Instant::now(), length: 0 };
    let mut charge: Option<BodyCharge> = None;
    let memory_timeout = 2 * stall;
    let overloaded = || ApiError::overloaded("other requests use the memory for request bodies; try again in a moment");
    // A complete body, and an error of the upload itself, return directly. Only a refusal breaks out of the loop.
    let refusal = loop {
        let was_small = matches!(arrival, Arrival::Small);
        let frame = tokio::select! {
            biased;
            () = pace.is_too_slow(length, turns), if !was_small => {
                return Err(timed_out("the request body arrives too slowly while others wait; try again in a moment".into()));
            }
            frame = timeout(stall, frames.next()) => frame,
        };
        let frame = frame.map_err(|_| timed_out(format!("the request body stalled for {} s", stall.as_secs())))?;
        let Some(frame) = frame else { return Ok((buffer.bytes, arrival, charge)) };
        let frame = frame.map_err(|error| ApiError::request(format!("the request body could not be read: {error}")))?;
        length += frame.len();
        let expected = announced.max(length).min(BODY_BYTES_MAX);
        match &mut charge {
            None if length > SMALL_BYTES => {
                let Ok(admitted) = timeout(memory_timeout, turns.admit(expected)).await else { break overloaded() };
                charge = Some(admitted);
                buffer.bytes.reserve_exact(expected - buffer.bytes.len());
            }
            // The length of a chunked body is not announced.
            Some(charge) if charge.bytes() < expected as u64 => charge.resize(expected.next_power_of_two() as u64),
            _ => {}
        }
        let grown = timeout(memory_timeout, turns.grow(&mut arrival, length.min(BODY_BYTES_MAX))).await;
        let Ok(has_waited) = grown else { break overloaded() };
        // The rate is measured only once the body is large, and a wait for memory does not count against the client.
        if has_waited || was_small {
            pace = Pace { since: Instant::now(), length };
        }
        // Images cannot be dropped from compressed bytes.
        if length > BODY_BYTES_MAX && encoding != ContentEncoding::Plain {
            break too_large();
        }
        let written = buffer.write_all(&frame);
        if written.is_err() {
            break too_large();
        }
    };
    drop((buffer, arrival, charge));
    // Drain the refused body, so that the client can read the error.
    let drain_until = announced.max(length + DISCARDED_BYTES);
    let discard = async {
        while length <= drain_until
            && let Some(Ok(frame)) = frames.next().await
        {
            length += frame.len();
        }
    };
    let _ = timeout(stall, discard).await;
    Err(refusal)
}

/// The `Content-Encoding` of a body.
#[derive(Debug, Clone, Copy, PartialEq)]
enum ContentEncoding {
    Plain,
    Gzip,
    Deflate,
}

impl ContentEncoding {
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

    fn decompress(self, body: Vec<u8>) -> Result<Vec<u8>, ApiError> {
        let (mut decoder, name): (Box<dyn Read>, _) = match self {
            Self::Plain => return Ok(body),
            Self::Gzip => (Box::new(MultiGzDecoder::new(&body[..])), "gzip"),
            Self::Deflate => (Box::new(ZlibDecoder::new(&body[..])), "deflate"),
        };
        let mut plain = Buffer::default();
        match io::copy(&mut decoder, &mut plain) {
            Ok(_) => Ok(plain.bytes),
            Err(error) if error.kind() == ErrorKind::WriteZero => Err(too_large()),
            Err(error) => Err(ApiError::request(format!("the request body is not valid {name}: {error}"))),
        }
    }
}

fn header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Cow<'a, str> {
    headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use coel_base::memory::{MemoryLedger, MemoryUse};
    use futures::{FutureExt, stream};

    use super::ContentEncoding::Plain;
    use super::*;

    fn spaces(length: usize) -> io::Result<Bytes> {
        Ok(vec![b' '; length].into())
    }

    #[tokio::test]
    async fn a_stalled_upload_is_rejected_while_others_wait() {
        let turns = Turns::new(MemoryLedger::default());
        let mut taken = <[Arrival; 2]>::default();
        turns.grow(&mut taken[0], BODY_BYTES_MAX).await;
        turns.grow(&mut taken[1], memory::ARRIVING_BYTES - SMALL_BYTES - 1).await;
        let begun = || stream::iter([spaces(SMALL_BYTES + 1)]);
        let silent = collect(Body::from_stream(begun().chain(stream::pending())), &turns, Plain, BODY_TIMEOUT);
        let (silent, next) = futures::join!(silent, collect(Body::from_stream(begun()), &turns, Plain, BODY_TIMEOUT));
        assert!(silent.is_err_and(|refused| refused.status == 408 && refused.message.contains("others wait")));
        assert_eq!(next.unwrap().0.len(), SMALL_BYTES + 1);
    }

    #[tokio::test]
    async fn a_body_times_out_on_a_stall_and_not_on_its_duration() {
        let (turns, stall) = (Turns::new(MemoryLedger::default()), Duration::from_millis(40));
        // A ready frame takes precedence over an elapsed timeout, so a late wake-up cannot make this test fail.
        let slow = || {
            stream::iter(0..20).then(move |_| async move {
                tokio::time::sleep(stall / 8).await;
                spaces(1)
            })
        };
        assert_eq!(collect(Body::from_stream(slow()), &turns, Plain, stall).await.unwrap().0.len(), 20);
        let refused =
            collect(Body::from_stream(slow().chain(stream::pending())), &turns, Plain, stall).await.unwrap_err();
        assert!(refused.status == 408 && refused.message.contains("stalled"), "{refused:?}");
    }

    #[tokio::test]
    async fn a_large_body_waits_for_the_ledger_and_a_stalled_one_loses_its_charge() {
        let ledger = MemoryLedger::default();
        ledger.set_room(0);
        let turns = Turns::new(ledger.clone());
        let receive = |body: Body| Box::pin(collect(body, &turns, Plain, BODY_TIMEOUT));
        let length = MemoryLedger::SLACK_BYTES as usize / 2;
        let mut stalled = receive(Body::from_stream(stream::iter([spaces(length)]).chain(stream::pending())));
        assert!(stalled.as_mut().now_or_never().is_none());
        let charged = ledger.bytes(MemoryUse::Bodies);
        assert!(charged >= length as u64);

        let mut large = receive(vec![b' '; length].into());
        assert!(large.as_mut().now_or_never().is_none());
        assert_eq!(ledger.bytes(MemoryUse::Bodies), charged);
        assert!(receive(vec![b' '; 4 * SMALL_BYTES].into()).await.is_ok(), "a shorter body passes both");

        assert_eq!(stalled.await.unwrap_err().status, 408);
        assert_eq!(large.await.unwrap().0.len(), length);
        assert_eq!(ledger.bytes(MemoryUse::Bodies), 0);
    }

    #[tokio::test]
    async fn a_trickling_upload_loses_its_charge_to_a_waiting_one() {
        let ledger = MemoryLedger::default();
        ledger.set_room(0);
        let turns = Turns::new(ledger.clone());
        let receive = |body: Body| Box::pin(collect(body, &turns, Plain, BODY_TIMEOUT));
        let length = MemoryLedger::SLACK_BYTES as usize / 2;
        let trickle = stream::iter(0..1000).then(|_| async {
            tokio::time::sleep(PACE / 50).await;
            spaces(1)
        });
        let mut slow = receive(Body::from_stream(stream::iter([spaces(length)]).chain(trickle)));
        assert!(slow.as_mut().now_or_never().is_none());
        let mut next = receive(vec![b' '; length].into());
        assert!(next.as_mut().now_or_never().is_none());

        assert!(slow.await.is_err_and(|refused| refused.status == 408 && refused.message.contains("others wait")));
        assert_eq!(next.await.unwrap().0.len(), length);
        assert_eq!(ledger.bytes(MemoryUse::Bodies), 0);
    }

    #[tokio::test]
    async fn a_body_that_gets_no_memory_is_told_to_retry() {
        let ledger = MemoryLedger::default();
        ledger.set_room(0);
        let turns = Turns::new(ledger.clone());
        let receive = || collect(vec![b' '; SMALL_BYTES + 1].into(), &turns, Plain, Duration::from_millis(1));
        let mut charges = [turns.admit(1).await, turns.admit(1).await];
        for charge in &mut charges {
            charge.resize(MemoryLedger::SLACK_BYTES);
        }
        let by_ledger = receive().await.unwrap_err();
        drop(charges);

        let mut taken = <[Arrival; 2]>::default();
        turns.grow(&mut taken[0], BODY_BYTES_MAX).await;
        turns.grow(&mut taken[1], memory::ARRIVING_BYTES).await;
        let by_pool = receive().await.unwrap_err();
        drop(taken);

        for refused in [by_ledger, by_pool] {
            assert!(refused.status == 503 && refused.retry_after_s.is_some(), "{refused:?}");
        }
        assert!(!turns.is_contended() && ledger.total_bytes() == 0);
        assert!(receive().await.is_ok());
    }
}
