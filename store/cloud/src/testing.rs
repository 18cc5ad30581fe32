//! A mock cloud server for tests and demos, with byte counts and fault injection.
//!
//! It serves one folder as a Hub repository (with redirects to a second host for weights), as a plain web folder and as
//! a bucket. It listens only on 127.0.0.1.

use crate::files::files_below;
use crate::http::asked_range;
use crate::location::is_inside;
use coel_os::file::FileExt;
use coel_os::sync::lock;
use serde_json::json;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

/// The commit of every branch.
pub const COMMIT: &str = "5eed5eed5eed5eed5eed5eed5eed5eed5eed5eed";
/// Maximum size of a request's head.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// A token that the Hub rejects, even for a public repository.
pub(crate) const EXPIRED_TOKEN: &str = "hf_expired";
const BLOCK_BYTES: usize = 64 << 10;
/// How far a sender may catch up under the rate limit, since timers are too coarse to pace single blocks.
const BURST: Duration = Duration::from_millis(10);

/// An injected fault, which applies to the next response with a body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// A response with this status and these headers, and no body.
    Status(u16, Vec<(&'static str, String)>),
    /// 200 and the whole file in response to a range request.
    IgnoreRange,
    /// 206 with the requested range shifted by one byte.
    OtherRange,
    /// The connection closes after this many bytes of the body.
    BreakOff(u64),
    /// The connection stalls after this many bytes of the body.
    Stall(u64),
    /// `Content-Length` has this value.
    Promise(u64),
}

impl Fault {
    /// A response with only this status.
    pub fn status(status: u16) -> Self {
        Self::Status(status, Vec::new())
    }
}

/// A running server. It stops when it is dropped.
#[derive(Debug)]
pub struct Hub {
    shared: Arc<Shared>,
    hub: SocketAddr,
    tasks: [JoinHandle<()>; 2],
}

#[derive(Debug)]
struct Shared {
    name: String,
    folder: PathBuf,
    /// The other host, which serves the weights.
    weights: SocketAddr,
    bytes_sent: AtomicU64,
    /// The rate limit over all connections; 0 means no limit.
    bytes_per_second: AtomicU64,
    /// The offset in any file from which bytes are held back.
    held_from: watch::Sender<u64>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    faults: VecDeque<Fault>,
    /// A period in responses, and the fault that is injected once per period.
    regular: Option<(u64, Fault)>,
    /// The number of responses so far that could have had a fault.
    answers: u64,
    token: Option<String>,
    /// Signed URLs of earlier generations have expired.
    generation: u64,
    sends_hashes: bool,
    /// The only commit that exists.
    commit: String,
    /// The SHA-256 in the description, by file name.
    listed_hashes: BTreeMap<String, String>,
    damage: Damage,
    delay: Duration,
    /// All requests so far.
    requests: Vec<Request>,
    /// The earliest time for the next send under the rate limit.
    next_send: Instant,
}

/// A byte of a file that is sent with a flipped bit.
#[derive(Debug, Default)]
struct Damage {
    path: PathBuf,
    offset: u64,
    /// How many more times the byte is sent wrong.
    times: u32,
}

impl Damage {
    /// Flips the bit if it is in `block`, which was read from `path` at offset `start`.
    fn apply(&mut self, path: &Path, start: u64, block: &mut [u8]) {
        let range = start..start + block.len() as u64;
        if self.times > 0 && self.path.as_path() == path && range.contains(&self.offset) {
            block[(self.offset - start) as usize] ^= 1;
            self.times -= 1;
        }
    }
}

/// A received request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Whether it came to the host that serves weights.
    pub is_for_weights: bool,
    /// The path, with its query.
    pub path: String,
    /// The headers, their names in lower case, and the method as `:method`.
    pub headers: BTreeMap<String, String>,
}

impl Request {
    fn is_head(&self) -> bool {
        self.headers.get(":method").is_some_and(|method| method == "HEAD")
    }
}

impl Hub {
    /// Serves a folder as the repository `ORG/NAME`.
    pub async fn start(name: &str, folder: impl Into<PathBuf>) -> io::Result<Self> {
        let hub = TcpListener::bind("127.0.0.1:0").await?;
        let weights = TcpListener::bind("127.0.0.1:0").await?;
        let state = State {
            faults: VecDeque::new(),
            regular: None,
            answers: 0,
            token: None,
            generation: 0,
            sends_hashes: false,
            commit: COMMIT.into(),
            listed_hashes: BTreeMap::new(),
            damage: Damage::default(),
            delay: Duration::ZERO,
            requests: Vec::new(),
            next_send: Instant::now(),
        };
        let shared = Arc::new(Shared {
            name: name.to_owned(),
            folder: folder.into(),
            weights: weights.local_addr()?,
            bytes_sent: AtomicU64::new(0),
            bytes_per_second: AtomicU64::new(0),
            held_from: watch::Sender::new(u64::MAX),
            state: Mutex::new(state),
        });
        let address = hub.local_addr()?;
        let tasks = [(hub, false), (weights, true)]
            .map(|(listener, is_for_weights)| tokio::spawn(accept(listener, is_for_weights, Arc::clone(&shared))));
        Ok(Self { shared, hub: address, tasks })
    }

    /// The value for `HF_ENDPOINT`.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.hub)
    }

    /// The same folder on a plain web server. As a bucket it is `s3://files` with `AWS_ENDPOINT` set to
    /// [`endpoint`](Self::endpoint).
    pub fn web(&self) -> String {
        format!("http://{}/files/", self.hub)
    }

    /// Total bytes of response bodies sent.
    pub fn bytes_sent(&self) -> u64 {
        self.shared.bytes_sent.load(Ordering::Relaxed)
    }

    /// All requests so far.
    pub fn requests(&self) -> Vec<Request> {
        self.shared.state().requests.clone()
    }

    /// Limits the total send rate over all connections; 0 means no limit.
    pub fn limit(&self, bytes_per_second: u64) {
        self.shared.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Requires this bearer token for Hub requests.
    pub fn require_token(&self, token: &str) {
        self.shared.state().token = Some(token.to_owned());
    }

    /// Expires all signed URLs issued so far.
    pub fn expire_signatures(&self) {
        self.shared.state().generation += 1;
    }

    /// Sends the SHA-256 of a file when it is resolved. The file is read each time, so this is off by default.
    #[cfg(test)]
    pub(crate) fn send_hashes(&self) {
        self.shared.state().sends_hashes = true;
    }

    /// Queues faults for the next responses, one each.
    pub fn misbehave(&self, faults: impl IntoIterator<Item = Fault>) {
        self.shared.state().faults.extend(faults);
    }

    /// Injects `fault` into every nth response, where n is `answers`.
    pub fn misbehave_every(&self, answers: u64, fault: Fault) {
        self.shared.state().regular = Some((answers.max(1), fault));
    }
}

impl Drop for Hub {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

async fn accept(listener: TcpListener, is_for_weights: bool, shared: Arc<Shared>) {
    // Dropping this set with the task aborts its connections.
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let shared = Arc::clone(&shared);
        // Ignore I/O errors, since clients may disconnect at any time.
        connections.spawn(async move { serve(stream, is_for_weights, &shared).await.ok() });
        while connections.try_join_next().is_some() {}
    }
}

/// An HTTP response.
struct Answer {
    status: u16,
    headers: Vec<(&'static str, String)>,
    body: Body,
}

enum Body {
    Text(Vec<u8>),
    File { path: PathBuf, bytes: u64, version: String },
}

impl Answer {
    fn status(status: u16) -> Self {
        Self { status, headers: Vec::new(), body: Body::Text(Vec::new()) }
    }

    fn text(kind: &'static str, text: String) -> Self {
        Self { status: 200, headers: vec![("content-type", kind.into())], body: Body::Text(text.into_bytes()) }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn answer(&self, request: &Request) -> Answer {
        let (path, query) = request.path.split_once('?').unwrap_or((&request.path, ""));
        let path = unescaped(path);
        if request.is_for_weights {
            let is_signed = query == self.signature(None) || query == self.signature(request.headers.get("range"));
            if !is_signed {
                return Answer::status(403);
            }
            return path.strip_prefix("/signed/").map_or(Answer::status(404), |name| self.file(name));
        }
        if let Some(name) = path.strip_prefix("/files/") {
            return self.file(name);
        }
        if path == "/files" && query.contains("list-type=2") {
            return self.bucket();
        }
        let token = self.state().token.clone();
        let given = request.headers.get("authorization").map(|value| value.trim_start_matches("Bearer "));
        if given == Some(EXPIRED_TOKEN) || token.is_some_and(|token| given != Some(&token)) {
            return Answer::status(401);
        }
        let commit = self.state().commit.clone();
        let is_revision = |revision: &str| revision == "main" || revision == commit;
        if let Some(revision) = path.strip_prefix(&format!("/api/models/{}/revision/", self.name)) {
            return if is_revision(revision) { self.description() } else { Answer::status(404) };
        }
        match path.strip_prefix(&format!("/{}/resolve/", self.name)).and_then(|rest| rest.split_once('/')) {
            Some((revision, name)) if is_revision(revision) => self.resolve(name, request),
            _ => Answer::status(404),
        }
    }

    /// The query of a signed URL. As on the Hub, one that was resolved with a range serves only that range.
    fn signature(&self, range: Option<&String>) -> String {
        format!("signature=secret{}&{}", self.state().generation, range.map_or("", String::as_str))
    }

    /// Serves a small file directly, and redirects to a signed URL for weights.
    fn resolve(&self, name: &str, request: &Request) -> Answer {
        let mut answer = self.file(name);
        let Body::File { path, bytes, .. } = &answer.body else { return answer };
        let mut headers = vec![("x-linked-size", bytes.to_string())];
        if self.state().sends_hashes {
            let hash = sha256(path).unwrap_or_default();
            headers.push(("x-linked-etag", format!("\"{hash}\"")));
        }
        if name.ends_with(".safetensors") || name.ends_with(".gguf") {
            let signature = self.signature(request.headers.get("range"));
            headers.push(("location", format!("http://{}/signed/{name}?{signature}", self.weights)));
            answer = Answer::status(302);
        }
        Answer { headers, ..answer }
    }

    fn file(&self, name: &str) -> Answer {
        let path = self.folder.join(name);
        match std::fs::metadata(&path) {
            Ok(data) if is_inside(name) && data.is_file() => {
                let modified = data.modified().ok().and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
                let version = format!("\"{:x}-{:x}\"", data.len(), modified.unwrap_or_default().as_nanos());
                Answer { status: 200, headers: Vec::new(), body: Body::File { path, bytes: data.len(), version } }
            }
            _ => Answer::status(404),
        }
    }

    fn description(&self) -> Answer {
        let files =
            files_below(&self.folder).into_iter().map(|(name, bytes)| match self.state().listed_hashes.get(&name) {
                Some(hash) => json!({"rfilename": name, "size": bytes, "lfs": {"sha256": hash}}),
                None => json!({"rfilename": name, "size": bytes}),
            });
        let commit = self.state().commit.clone();
        let description = json!({"id": self.name, "sha": commit, "siblings": files.collect::<Vec<_>>()});
        Answer::text("application/json", description.to_string())
    }

    fn bucket(&self) -> Answer {
        let mut xml =
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?><ListBucketResult><IsTruncated>false</IsTruncated>".to_owned();
        for (name, bytes) in files_below(&self.folder) {
            let _ = write!(
                xml,
                "<Contents><Key>{name}</Key><LastModified>2026-01-01T00:00:00.000Z</LastModified><ETag>\"1\"</ETag>\
                 <Size>{bytes}</Size></Contents>"
            );
        }
        Answer::text("application/xml", xml + "</ListBucketResult>")
    }

    /// The fault to inject into the next response with a body, if any.
    fn fault(&self) -> Option<Fault> {
        let mut state = self.state();
        state.answers += 1;
        let answers = state.answers;
        let regular =
            state.regular.as_ref().filter(|(every, _)| answers.is_multiple_of(*every)).map(|(_, fault)| fault.clone());
        state.faults.pop_front().or(regular)
    }

    /// Waits until a file's bytes before `end` may be sent. Fails if the client hangs up first.
    async fn until_released(&self, end: u64, client: &mut TcpStream) -> io::Result<()> {
        let mut held_from = self.held_from.subscribe();
        tokio::select! {
            biased;
            _ = held_from.wait_for(|offset| end <= *offset) => Ok(()),
            _ = client.read_u8() => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }

    /// Waits until the rate limit allows sending `bytes`.
    async fn pace(&self, bytes: usize) {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        if rate > 0 {
            let send_at = {
                let mut state = self.state();
                let send_at = state.next_send.max(Instant::now() - BURST);
                state.next_send = send_at + Duration::from_secs_f64(bytes as f64 / rate as f64);
                send_at
            };
            tokio::time::sleep_until(send_at).await;
        }
    }
}

fn sha256(path: &Path) -> io::Result<String> {
    let mut file = std::fs::File::open(path)?;
    let mut block = vec![0; BLOCK_BYTES];
    let mut hasher = ring::digest::Context::new(&ring::digest::SHA256);
    while let read @ 1.. = io::Read::read(&mut file, &mut block)? {
        hasher.update(&block[..read]);
    }
    Ok(data_encoding::HEXLOWER.encode(hasher.finish().as_ref()))
}

fn unescaped(path: &str) -> String {
    percent_encoding::percent_decode_str(path).decode_utf8_lossy().into_owned()
}

/// Answers the requests of one connection, one after another.
async fn serve(mut stream: TcpStream, is_for_weights: bool, shared: &Shared) -> io::Result<()> {
    // Head and body are written separately, and a delayed ACK would cost each request 40 ms.
    stream.set_nodelay(true)?;
    while let Some(request) = receive(&mut stream, is_for_weights).await? {
        shared.state().requests.push(request.clone());
        let delay = shared.state().delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let answer = shared.answer(&request);
        let fault = if answer.status == 200 && !request.is_head() { shared.fault() } else { None };
        if !send(&mut stream, &request, answer, fault, shared).await? {
            break;
        }
    }
    Ok(())
}

/// Reads the head of a request; readers send no bodies.
async fn receive(stream: &mut TcpStream, is_for_weights: bool) -> io::Result<Option<Request>> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() >= HEAD_BYTES_MAX || stream.read_buf(&mut head).await? == 0 {
            return Ok(None);
        }
    }
    let head = String::from_utf8_lossy(&head);
    let mut lines = head.lines();
    let mut words = lines.next().unwrap_or_default().split(' ').map(str::to_owned);
    let method = words.next().unwrap_or_default();
    let path = words.next().unwrap_or_default();
    let headers =
        lines.filter_map(|line| line.split_once(": ")).map(|(name, value)| (name.to_ascii_lowercase(), value.into()));
    Ok(Some(Request { is_for_weights, path, headers: headers.chain([(":method".into(), method)]).collect() }))
}

/// Sends a response with an optional fault. Returns whether the connection can be reused.
async fn send(
    stream: &mut TcpStream,
    request: &Request,
    answer: Answer,
    fault: Option<Fault>,
    shared: &Shared,
) -> io::Result<bool> {
    let Answer { mut status, mut headers, body } = answer;
    let total = match &body {
        Body::Text(text) => text.len() as u64,
        Body::File { bytes, .. } => *bytes,
    };
    let mut range = 0..total;
    if let Body::File { version, .. } = &body {
        headers.extend([("etag", version.clone()), ("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT".into())]);
        if let Some(mut asked) = request.headers.get("range").and_then(|value| asked_range(value))
            && fault != Some(Fault::IgnoreRange)
        {
            if fault == Some(Fault::OtherRange) {
                asked = asked.start + 1..asked.end + 1;
            }
            if asked.start >= total {
                headers.push(("content-range", format!("bytes */{total}")));
                status = 416;
                range = 0..0;
            } else {
                range = asked.start..asked.end.min(total);
                headers.push(("content-range", format!("bytes {}-{}/{total}", range.start, range.end - 1)));
                status = 206;
            }
        }
    }
    // A fault can make the `Content-Length` differ from the bytes that are sent.
    let mut promised = range.end - range.start;
    let mut sent = range.end - range.start;
    match &fault {
        Some(Fault::Status(fault_status, fault_headers)) => {
            status = *fault_status;
            headers.clone_from(fault_headers);
            promised = 0;
            sent = 0;
        }
        Some(Fault::BreakOff(bytes) | Fault::Stall(bytes)) => sent = sent.min(*bytes),
        Some(Fault::Promise(bytes)) => promised = *bytes,
        _ => {}
    }
    let mut head = format!("HTTP/1.1 {status} as asked\r\ncontent-length: {promised}\r\n");
    for (name, value) in headers {
        let _ = write!(head, "{name}: {value}\r\n");
    }
    stream.write_all((head + "\r\n").as_bytes()).await?;
    if request.is_head() {
        return Ok(true);
    }
    match body {
        Body::Text(text) => {
            let text = &text[..sent as usize];
            stream.write_all(text).await?;
            shared.bytes_sent.fetch_add(sent, Ordering::Relaxed);
        }
        Body::File { path, .. } => send_file(stream, &path, range.start..range.start + sent, shared).await?,
    }
    stream.flush().await?;
    if let Some(Fault::Stall(_)) = fault {
        // Stall until the client gives up.
        while stream.read(&mut [0; 64]).await? > 0 {}
    }
    Ok(sent == promised)
}

async fn send_file(stream: &mut TcpStream, path: &Path, range: Range<u64>, shared: &Shared) -> io::Result<()> {
    // Reads block, because a thread switch for each would take CPU time from the client under test.
    let file = std::fs::File::open(path)?;
    let mut block = vec![0; BLOCK_BYTES];
    let mut left = range.end - range.start;
    while left > 0 {
        let bytes = left.min(BLOCK_BYTES as u64) as usize;
        let start = range.end - left;
        file.read_exact_at(&mut block[..bytes], start)?;
        shared.state().damage.apply(path, start, &mut block[..bytes]);
        shared.until_released(start + bytes as u64, stream).await?;
        shared.pace(bytes).await;
        stream.write_all(&block[..bytes]).await?;
        shared.bytes_sent.fetch_add(bytes as u64, Ordering::Relaxed);
        left -= bytes as u64;
    }
    Ok(())
}

/// Settings of a [`Hub`] that only coel's own tests use.
pub mod controls {
    use super::{Damage, Duration, Hub, files_below, io, sha256};

    /// Hashes each file now, and publishes its SHA-256 in the repository's description. Blocks.
    pub fn list_hashes(hub: &Hub) -> io::Result<()> {
        for name in files_below(&hub.shared.folder).into_keys() {
            let hash = sha256(&hub.shared.folder.join(&name))?;
            hub.shared.state().listed_hashes.insert(name, hash);
        }
        Ok(())
    }

    /// Publishes the folder's files with their hashes as commit `number`, and deletes the previous commit. Blocks.
    pub fn squash(hub: &Hub, number: u32) -> io::Result<()> {
        hub.shared.state().commit = format!("{number:040}");
        list_hashes(hub)
    }

    /// Flips a bit of a file's byte at `offset`, the next `times` that it is sent.
    pub fn damage(hub: &Hub, name: &str, offset: u64, times: u32) {
        hub.shared.state().damage = Damage { path: hub.shared.folder.join(name), offset, times };
    }

    /// Stalls every response before it reaches `offset` in its file, until [`release`].
    pub fn hold_from(hub: &Hub, offset: u64) {
        hub.shared.held_from.send_replace(offset);
    }

    /// Continues the responses that [`hold_from`] has stalled.
    pub fn release(hub: &Hub) {
        hold_from(hub, u64::MAX);
    }

    /// Delays the start of every response.
    pub fn delay(hub: &Hub, delay: Duration) {
        hub.shared.state().delay = delay;
    }
}
