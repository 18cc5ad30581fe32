//! Finds the URL that serves a file's ranges, once per file.
//!
//! The Hub rate-limits resolves, and may bind a signed URL to the `Range` of the request that produced it. So a file is
//! resolved without `Range`, and ranges go only to the target. Targets may be signed and are never logged.

use super::{Http, Part, REDIRECTS_MAX, check_response, redirect, too_many_redirects};
use crate::cache::is_hash;
use crate::environment::Secret;
use crate::error::{Kind, Problem};
use coel_os::sync::lock;
use reqwest::header::HeaderMap;
use reqwest::{Method, Url};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// Capacity of the target cache.
const TARGETS_MAX: usize = 4096;
/// A retry resolves again if the target is older than this: its host may be down.
const RETRY_AGE: Duration = Duration::from_secs(30);

/// A file's download URL, and the metadata that the endpoint reported.
#[derive(Clone)]
pub(crate) struct Target {
    url: Url,
    resolved: Instant,
    pub bytes: Option<u64>,
    /// The hash of the content, if the entity tag looks like one.
    pub hash: Option<String>,
}

/// The targets of files by their URLs.
#[derive(Default)]
pub(super) struct Targets(Mutex<HashMap<Url, Arc<Slot>>>);

/// One resolve, shared by all concurrent readers.
#[derive(Default)]
struct Slot {
    target: OnceCell<Target>,
    /// HEAD gave no usable target.
    needs_get: bool,
}

impl Targets {
    fn lock(&self) -> MutexGuard<'_, HashMap<Url, Arc<Slot>>> {
        lock(&self.0)
    }

    fn slot(&self, url: &Url) -> Arc<Slot> {
        let mut slots = self.lock();
        if slots.len() >= TARGETS_MAX && !slots.contains_key(url) {
            slots.clear();
        }
        slots.entry(url.clone()).or_default().clone()
    }

    /// Discards a target, unless another reader has replaced it already. The next resolve uses GET.
    fn discard(&self, url: &Url, old: &Arc<Slot>) {
        if let Some(slot) = self.lock().get_mut(url).filter(|slot| Arc::ptr_eq(slot, old)) {
            *slot = Arc::new(Slot { target: OnceCell::new(), needs_get: true });
        }
    }
}

impl Http {
    /// The target of a file. Only the first call makes a request.
    pub(crate) async fn resolve(&self, url: &Url, token: Option<&Secret>) -> Result<Target, Problem> {
        self.resolve_once(&self.targets.slot(url), url, token).await
    }

    /// Requests a range from the target of a file. An expired target is resolved again, once.
    pub(super) async fn get_range(
        &self,
        url: &Url,
        token: Option<&Secret>,
        range: &Range<u64>,
        is_retry: bool,
    ) -> Result<Part, Problem> {
        let mut is_first = true;
        loop {
            let slot = self.targets.slot(url);
            let target = self.resolve_once(&slot, url, token).await?;
            // Only the first pass may renew the target, and only if the endpoint has redirected to it.
            let may_renew = is_first && target.url != *url;
            is_first = false;
            if may_renew && is_retry && target.resolved.elapsed() > RETRY_AGE {
                self.targets.discard(url, &slot);
                continue;
            }
            let is_endpoint = target.url.origin() == url.origin();
            match self.follow(&target.url, token.filter(|_| is_endpoint), Some(range)).await {
                Ok((served_by, part)) => {
                    // If the endpoint redirects GET but did not redirect HEAD, resolve with GET next time.
                    let was_redirected = is_endpoint && served_by.origin() != url.origin();
                    if was_redirected && !slot.needs_get {
                        self.targets.discard(url, &slot);
                    }
                    return Ok(part);
                }
                // The URL has expired, or was signed for HEAD alone.
                Err(problem) if may_renew && problem.kind() == Kind::Refused => self.targets.discard(url, &slot),
                Err(problem) => return Err(problem),
            }
        }
    }

    /// The slot's target, which is resolved if the slot is empty.
    async fn resolve_once(&self, slot: &Slot, url: &Url, token: Option<&Secret>) -> Result<Target, Problem> {
        let target = slot.target.get_or_try_init(|| async {
            if !slot.needs_get {
                match self.find_target(Method::HEAD, url, token).await {
                    // Not every server accepts HEAD.
                    Err(Problem::Status(_) | Problem::Denied { status: 403 } | Problem::Busy { status: 501, .. }) => {}
                    found => return found,
                }
            }
            self.find_target(Method::GET, url, token).await
        });
        target.await.cloned()
    }

    /// Follows redirects until one leaves the endpoint. No body is read.
    async fn find_target(&self, method: Method, url: &Url, token: Option<&Secret>) -> Result<Target, Problem> {
        let mut target = Target { url: url.clone(), resolved: Instant::now(), bytes: None, hash: None };
        for _ in 0..=REDIRECTS_MAX {
            let token = token.filter(|_| target.url.origin() == url.origin());
            let response = self.send(method.clone(), &target.url, token, None).await?;
            target.read_headers(response.headers(), "x-linked-size", "x-linked-etag");
            let Some(next) = redirect(&target.url, &response)? else {
                check_response(response.status(), response.headers(), None)?;
                target.read_headers(response.headers(), "content-length", "etag");
                return Ok(target);
            };
            // A mirror may pass the same path on to another endpoint, which resolves it in turn.
            let is_endpoint =
                next.origin() == target.url.origin() || (next.path() == url.path() && next.query().is_none());
            target.url = next;
            if !is_endpoint {
                return Ok(target);
            }
        }
        Err(too_many_redirects())
    }
}

impl Target {
    /// Takes the size and the hash from these headers, unless they are already known.
    fn read_headers(&mut self, headers: &HeaderMap, size: &str, tag: &str) {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        // Some servers answer every HEAD with a length of 0.
        self.bytes = self.bytes.or_else(|| text(size)?.parse().ok().filter(|bytes| *bytes > 0));
        let hash = text(tag).map(|tag| tag.trim_start_matches("W/").trim_matches('"')).filter(|tag| is_hash(tag));
        self.hash = self.hash.take().or(hash.map(str::to_owned));
    }
}
