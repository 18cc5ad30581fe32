//! Accepts connections up to a limit, and closes those that idle, send headers too slowly or stop reading.
//!
//! Invariants: at most [`Limits::connections`] are open; at that limit, a new connection evicts an idle one, so idle
//! clients cannot lock others out; and no client can keep a stalled connection, or its generations, forever. An error
//! on one connection, or in accepting one, affects no other connection. A connection that gets no slot, or loses it
//! before its response has begun, is sent a whole 503.
//!
//! The module knows HTTP framing and whether a connection is encrypted, but not the routes.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::Uri;
use axum::http::uri::PathAndQuery;
use coel_os::net;
use coel_os::sync::lock;
use futures::FutureExt;
use futures::future::{self, BoxFuture};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, Interest, ReadBuf, Ready};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

use super::origin::Endpoints;
use super::tls::{HANDSHAKE_RECORD, Tls, Unencrypted};

/// The delay before retrying a failed accept, which usually means that the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// How often a client that awaits its response is checked for a disconnect.
const DISCONNECT_CHECK: Duration = Duration::from_secs(1);

/// The most unsent bytes in a socket's buffer. With more, generation would continue long after the client stopped
/// reading.
const UNSENT_BYTES_MAX: u32 = 16 << 10;

/// The connections that the kernel queues until they are accepted. It may reset those of a larger burst.
const BACKLOG: i32 = 4096;

/// The time for which a refused client may go on sending while all permits of [`Refusals`] are taken.
const LINGER_MIN: Duration = Duration::from_millis(250);
/// The same limit while a permit is free.
const LINGER_MAX: Duration = Duration::from_secs(10);

/// Limits on connections.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// Open connections.
    pub connections: usize,
    /// The timeout for receiving a request's headers, which is also the idle timeout and that of a TLS handshake.
    pub headers: Duration,
    /// The timeout for a client that reads nothing.
    pub unread: Duration,
}

/// Listens on an address. For IPv4 or IPv6 loopback it listens on both, since `localhost` may resolve to either.
///
/// # Errors
/// If `address` cannot be bound. A failure to bind the other loopback address is only logged.
pub async fn bind(address: SocketAddr) -> io::Result<Vec<TcpListener>> {
    let listener = TcpListener::bind(address).await?;
    let port = listener.local_addr()?.port();
    let twin = match address.ip() {
        IpAddr::V4(Ipv4Addr::LOCALHOST) => Some(IpAddr::V6(Ipv6Addr::LOCALHOST)),
        IpAddr::V6(Ipv6Addr::LOCALHOST) => Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        _ => None,
    };
    let mut listeners = vec![listener];
    if let Some(ip) = twin {
        match TcpListener::bind((ip, port)).await {
            Ok(listener) => listeners.push(listener),
            Err(error) => tracing::info!(%ip, port, %error, "`localhost` may not resolve to this node"),
        }
    }
    Ok(listeners)
}

/// Serves `app` until `stopping`, and then until the requests in flight are complete.
pub(super) async fn serve(
    listeners: Vec<TcpListener>,
    app: Router,
    tls: Option<Tls>,
    limits: Limits,
    stopping: CancellationToken,
) {
    let open = Arc::new(Open::default());
    let tasks = TaskTracker::new();
    let refusals = Refusals {
        permits: Arc::new(Semaphore::new(limits.connections.div_ceil(2))),
        tasks: tasks.clone(),
        stopping: stopping.clone(),
    };
    for listener in listeners {
        if let Err(error) = SockRef::from(&listener).listen(BACKLOG) {
            tracing::debug!(%error, "cannot raise the listen backlog");
        }
        let refusals = refusals.clone();
        let open = open.clone();
        let app = app.clone();
        let tls = tls.clone();
        let connection_tasks = tasks.clone();
        let stopping = stopping.clone();
        tasks.spawn(async move {
            while let Some(connection) = stopping.run_until_cancelled(accept(&listener)).await {
                let Some((slot, victim_closed)) = open.enter(limits.connections) else {
                    let socket = WriteTimeout::new(Arc::new(connection), LINGER_MAX, Answering::default());
                    refusals.send(open_wire(socket, tls.clone())).await;
                    continue;
                };
                if let Some(closed) = victim_closed {
                    // Waits until the evicted connection's descriptor is free, or counts as a refusal.
                    closed.cancelled().await;
                }
                connection_tasks.spawn(serve_connection(
                    connection,
                    app.clone(),
                    tls.clone(),
                    slot,
                    limits,
                    refusals.clone(),
                    stopping.clone(),
                ));
            }
        });
    }
    tasks.close();
    tasks.wait().await;
}

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// The bytes of HTTP on a connection, whether or not they are encrypted below.
struct Wire {
    io: Box<dyn Duplex>,
    /// Set if the server has a certificate, and the client did not begin with TLS.
    unencrypted: Option<Unencrypted>,
}

/// A connection that may still have its TLS handshake to do.
type OpeningWire = BoxFuture<'static, io::Result<Wire>>;

fn open_wire(socket: WriteTimeout, tls: Option<Tls>) -> OpeningWire {
    Box::pin(async move {
        let Some(tls) = tls else { return Ok(Wire { io: Box::new(socket), unencrypted: None }) };
        let mut first = [0];
        socket.io.peek(&mut first).await?;
        if first != [HANDSHAKE_RECORD] {
            return Ok(Wire { io: Box::new(socket), unencrypted: Some(Unencrypted) });
        }
        Ok(Wire { io: Box::new(tls.accept(socket).await?), unencrypted: None })
    })
}

/// The body of the 503.
const FULL: &str = concat!(
    r#"{"error":{"message":"this node has too many open connections; try again in a moment or ask another node","#,
    r#""type":"server_error","param":null,"code":"too_many_connections"}}"#
);

/// Sends 503 to connections without a slot.
#[derive(Clone)]
struct Refusals {
    /// Bounds their file descriptors.
    permits: Arc<Semaphore>,
    tasks: TaskTracker,
    stopping: CancellationToken,
}

impl Refusals {
    /// Waits for a permit, and then refuses `connection` in the background.
    async fn send(&self, connection: OpeningWire) {
        let Self { permits, tasks, stopping } = self.clone();
        let permit = permits.clone().acquire_owned().await;
        tasks.spawn(async move {
            let _permit = permit;
            let began = Instant::now();
            // Cuts the refusal short: after `LINGER_MAX`, or sooner if permits run out or the server stops.
            let linger_ended = async {
                sleep(LINGER_MIN).await;
                while permits.available_permits() > 0 && began.elapsed() < LINGER_MAX && !stopping.is_cancelled() {
                    sleep(LINGER_MIN).await;
                }
            };
            tokio::select! {
                biased;
                _ = refuse(connection) => {}
                () = linger_ended => {}
            }
        });
    }
}

/// Writes the 503 and discards the request. Closing a socket with unread bytes would reset the connection, and the
/// client could lose the response.
async fn refuse(connection: OpeningWire) -> io::Result<()> {
    let mut socket = connection.await?.io;
    let response = format!(
        "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
         Retry-After: 1\r\nConnection: close\r\n\r\n{FULL}",
        FULL.len()
    );
    socket.write_all(response.as_bytes()).await?;
    socket.shutdown().await?;
    tokio::io::copy(&mut socket, &mut tokio::io::sink()).await.map(drop)
}

/// Accepts the next connection, retrying on errors. Only the first error is logged.
async fn accept(listener: &TcpListener) -> TcpStream {
    let mut is_logged = false;
    loop {
        match listener.accept().await {
            Ok((connection, _)) => return connection,
            Err(error) => {
                if !is_logged {
                    is_logged = true;
                    tracing::warn!(%error, "cannot accept connections; retrying");
                }
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn set_options(connection: &TcpStream, limits: Limits) -> io::Result<()> {
    // A token is a small, isolated write, which Nagle's algorithm could hold until the client's delayed ACK.
    connection.set_nodelay(true)?;
    // A client that has vanished sends no reset, and writes to it would only fill the kernel's buffers.
    let socket = SockRef::from(connection);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(limits.unread))?;
    net::limit_unread(connection, limits.unread)?;
    net::limit_unsent(connection, UNSENT_BYTES_MAX)
}

/// Serves the requests of one connection in order.
async fn serve_connection(
    connection: TcpStream,
    app: Router,
    tls: Option<Tls>,
    slot: Slot,
    limits: Limits,
    refusals: Refusals,
    stopping: CancellationToken,
) {
    if let Err(error) = set_options(&connection, limits) {
        tracing::debug!(%error, "cannot set the socket options of a connection");
    }
    let addresses = connection.peer_addr().ok().zip(connection.local_addr().ok());
    let endpoints = addresses.map(|(client, server)| Endpoints { client: client.ip(), server: server.ip() });
    let connection = Arc::new(connection);
    let answering = slot.state.answering.clone();
    let mut opening = open_wire(WriteTimeout::new(connection.clone(), limits.unread, answering.clone()), tls);
    let opened = tokio::select! {
        biased;
        opened = timeout(limits.headers, &mut opening) => opened.unwrap_or_else(|late| Err(late.into())),
        () = slot.state.evicted.cancelled() => return refusals.send(opening).await,
        () = stopping.cancelled() => return,
    };
    let Wire { io, unencrypted } = match opened {
        Ok(wire) => wire,
        Err(error) => return tracing::debug!(%error, "a TLS handshake failed"),
    };
    let answer = service_fn(move |request: Request<Incoming>| {
        let app = app.clone();
        let answering = answering.clone();
        async move {
            let mut request = request.map(Body::new);
            *request.uri_mut() = normalized(request.uri());
            request.extensions_mut().insert(answering.clone());
            if let Some(endpoints) = endpoints {
                request.extensions_mut().insert(endpoints);
            }
            if let Some(unencrypted) = unencrypted {
                request.extensions_mut().insert(unencrypted);
            }
            let guard = BufferedOnDrop { answering };
            let response = app.oneshot(request).await;
            guard.answering.set(Answering::RESPONDING);
            response.map(|response| response.map(|body| Answer { body, _guard: guard }))
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(limits.headers);
    let answering = slot.state.answering.clone();
    let mut serving = http.serve_connection(TokioIo::new(io), answer);
    let ended = tokio::select! {
        ended = &mut serving => ended,
        () = slot.state.evicted.cancelled() => {
            if !answering.has(Answering::RESPONDING) {
                let io = serving.into_parts().io.into_inner();
                refusals.send(future::ok(Wire { io, unencrypted }).boxed()).await;
                Ok(())
            } else if answering.has(Answering::RECEIVED) {
                // Its request was read and accepted just as it was evicted. The response is completed, and the
                // connection that took the slot does not wait for that.
                slot.state.closed.cancel();
                Pin::new(&mut serving).graceful_shutdown();
                serving.await
            } else {
                // A response began before the whole request had arrived, so a 503 can no longer be sent.
                Ok(())
            }
        }
        () = disconnected(&connection, &answering) => Ok(()),
        () = stopping.cancelled() => {
            Pin::new(&mut serving).graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection ended early");
    }
}

/// Resolves once a client has disconnected while awaiting its response. hyper misses that if the client had sent bytes
/// beyond its request.
async fn disconnected(connection: &TcpStream, answering: &Answering) {
    loop {
        sleep(DISCONNECT_CHECK).await;
        let seen = connection.ready(Interest::READABLE).now_or_never();
        let closed = seen.is_some_and(|seen| seen.is_ok_and(Ready::is_read_closed));
        if closed && answering.has(Answering::RECEIVED) {
            return;
        }
    }
}

/// Removes empty path segments: `//v1/models/` becomes `/v1/models`.
fn normalized(uri: &Uri) -> Uri {
    let path = uri.path();
    let has_trailing_slash = path.len() > 1 && path.ends_with('/');
    if !path.contains("//") && !has_trailing_slash {
        return uri.clone();
    }
    let segments = path.split('/').filter(|segment| !segment.is_empty());
    let mut normal: String = segments.flat_map(|segment| ["/", segment]).collect();
    if normal.is_empty() {
        normal.push('/');
    }
    if let Some(query) = uri.query() {
        normal = format!("{normal}?{query}");
    }
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = PathAndQuery::try_from(normal).ok();
    Uri::from_parts(parts).unwrap_or_else(|_| uri.clone())
}

/// The progress of a connection's current request, as flags. It is attached to every request as an extension.
#[derive(Debug, Clone, Default)]
pub(super) struct Answering(Arc<AtomicU8>);

impl Answering {
    /// The whole request has arrived, which protects the connection from eviction.
    const RECEIVED: u8 = 1;
    /// A part of the response may have been written.
    const RESPONDING: u8 = 2;
    /// The rest of the response is in hyper's buffer.
    const BUFFERED: u8 = 4;

    /// Marks the request as received.
    pub fn begin(&self) {
        self.0.store(Self::RECEIVED, Ordering::Relaxed);
    }

    fn set(&self, flag: u8) {
        self.0.fetch_or(flag, Ordering::Relaxed);
    }

    fn has(&self, flag: u8) -> bool {
        self.0.load(Ordering::Relaxed) & flag != 0
    }

    /// Records that hyper's buffer is empty. If it held the end of the response, the connection is idle again.
    fn flushed(&self) {
        if self.has(Self::BUFFERED) {
            self.0.store(0, Ordering::Relaxed);
        }
    }
}

/// Marks the response as buffered when dropped.
struct BufferedOnDrop {
    answering: Answering,
}

impl Drop for BufferedOnDrop {
    fn drop(&mut self) {
        self.answering.set(Answering::BUFFERED);
    }
}

/// A response body that updates [`Answering`] when dropped.
struct Answer {
    body: Body,
    _guard: BufferedOnDrop,
}

impl HttpBody for Answer {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The registry of open connections.
#[derive(Debug, Default)]
struct Open(Mutex<Slots>);

#[derive(Debug, Default)]
struct Slots {
    next_number: u64,
    /// By slot number, so oldest first.
    taken: BTreeMap<u64, SlotState>,
}

/// The shared state of an open connection.
#[derive(Debug, Clone, Default)]
struct SlotState {
    answering: Answering,
    /// Cancelled when another connection needs the slot.
    evicted: CancellationToken,
    /// Cancelled once the connection is closed.
    closed: CancellationToken,
}

/// The slot of an open connection, released on drop.
struct Slot {
    open: Arc<Open>,
    number: u64,
    state: SlotState,
}

impl Open {
    /// Takes a slot. If none is free, it evicts the oldest connection without a request in progress, and also returns a
    /// token that is cancelled once that connection is closed. `None` if no connection can be evicted.
    fn enter(self: &Arc<Self>, connections_max: usize) -> Option<(Slot, Option<CancellationToken>)> {
        let mut slots = lock(&self.0);
        let mut closed = None;
        if slots.taken.len() >= connections_max {
            let (&idle, _) = slots.taken.iter().find(|(_, state)| !state.answering.has(Answering::RECEIVED))?;
            let victim = slots.taken.remove(&idle)?;
            victim.evicted.cancel();
            closed = Some(victim.closed);
        }
        let number = slots.next_number;
        let state = SlotState::default();
        slots.next_number += 1;
        slots.taken.insert(number, state.clone());
        Some((Slot { open: self.clone(), number, state }, closed))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        lock(&self.open.0).taken.remove(&self.number);
        self.state.closed.cancel();
    }
}

/// A connection with a write timeout.
struct WriteTimeout {
    io: Arc<TcpStream>,
    timeout: Duration,
    /// The deadline of the pending write.
    until: Option<Pin<Box<Sleep>>>,
    answering: Answering,
}

impl WriteTimeout {
    fn new(io: Arc<TcpStream>, timeout: Duration, answering: Answering) -> Self {
        Self { io, timeout, until: None, answering }
    }

    /// Passes on the result of a write, or fails once it has been pending for `timeout`.
    fn guard<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.until = None;
            return written;
        }
        let timeout = self.timeout;
        let until = self.until.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(Instant::now() + timeout)));
        ready!(until.as_mut().poll(cx));
        tracing::info!(after = ?timeout, "closing the connection of a client that is not reading");
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

/// Retries `operation` whenever the socket is ready, until it does not block.
fn when_ready<T>(
    mut ready: impl FnMut() -> Poll<io::Result<()>>,
    mut operation: impl FnMut() -> io::Result<T>,
) -> Poll<io::Result<T>> {
    loop {
        ready!(ready())?;
        match operation() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            done => return Poll::Ready(done),
        }
    }
}

impl AsyncRead for WriteTimeout {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = when_ready(|| self.io.poll_read_ready(cx), || self.io.try_read(buffer.initialize_unfilled()));
        read.map_ok(|length| buffer.advance(length))
    }
}

impl AsyncWrite for WriteTimeout {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = when_ready(|| self.io.poll_write_ready(cx), || self.io.try_write(bytes));
        self.guard(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = when_ready(|| self.io.poll_write_ready(cx), || self.io.try_write_vectored(parts));
        self.guard(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Writes are not buffered here, and hyper flushes once it has written its own buffer.
        self.answering.flushed();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(SockRef::from(&*self.io).shutdown(Shutdown::Write))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_path_segments_are_removed() {
        for (given, expected) in [
            ("/v1/models", "/v1/models"),
            ("//v1//chat/completions//", "/v1/chat/completions"),
            ("/v1/models/owner%2Fname/?a=//b/", "/v1/models/owner%2Fname?a=//b/"),
            ("/", "/"),
            ("//", "/"),
            ("http://localhost:1/v1/models/", "http://localhost:1/v1/models"),
            ("*", "*"),
        ] {
            assert_eq!(normalized(&given.parse().unwrap()).to_string(), expected, "{given}");
        }
    }

    #[test]
    fn the_oldest_idle_connection_is_evicted() {
        let open = Arc::new(Open::default());
        let slots: Vec<_> = (0..3).map(|_| open.enter(3).unwrap().0).collect();
        slots[0].state.answering.begin();
        let (fourth, victim) = open.enter(3).unwrap();
        let evicted: Vec<_> = slots.iter().map(|slot| slot.state.evicted.is_cancelled()).collect();
        assert_eq!(evicted, [false, true, false]);
        assert!(!victim.as_ref().unwrap().is_cancelled(), "it is not closed yet");
        for slot in slots.iter().chain([&fourth]) {
            slot.state.answering.begin();
        }
        assert!(open.enter(3).is_none(), "all are being answered");
        drop(BufferedOnDrop { answering: fourth.state.answering.clone() });
        assert!(open.enter(3).is_none(), "the end of its response is not written yet");
        fourth.state.answering.flushed();
        assert!(open.enter(3).is_some() && fourth.state.evicted.is_cancelled());
        drop(slots);
        assert!(victim.unwrap().is_cancelled());
    }
}
