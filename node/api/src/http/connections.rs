//! Connections: accepted up to a limit, and closed where a client is silent, too slow to ask, or does not read.
//!
//! The invariants: at most [`Limits::connections`] are open; one that asks for something takes the place of one that does
//! not, so silent connections shut nobody out; and whatever a client does, its connection ends, which drops its answers. An
//! error on one connection, or in accepting one, ends nothing else.
//!
//! The module knows HTTP's framing, and nothing of what is asked.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::Uri;
use axum::http::uri::PathAndQuery;
use coel_os::net;
use futures::FutureExt;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

use super::origin::Endpoints;

/// Accepting fails where the process has no descriptors left; some are free again soon.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// How often it is looked whether a client that waits for its answer is still there.
const DEPARTURE_CHECK: Duration = Duration::from_secs(1);

/// Bytes that wait to be sent to a client. With more in the system's buffers, an answer would be computed on for long after its client
/// has stopped reading.
const UNSENT_BYTES_MAX: u32 = 16 << 10;

/// What a client may take.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// Open connections.
    pub connections: usize,
    /// From the first byte that a client may send to the end of a request's headers; so also how long a connection may idle.
    pub headers: Duration,
    /// How long a client may take nothing of what is sent to it.
    pub unread: Duration,
}

/// Listens on an address; where that is a loopback address also on the other one of the machine, since `localhost` may be
/// either.
///
/// # Errors
/// Errors of the address asked for. The other one may be taken.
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

/// Serves `app` until `stopping`, and from then on until the requests under way are answered.
pub(super) async fn serve(listeners: Vec<TcpListener>, app: Router, limits: Limits, stopping: CancellationToken) {
    let open = Arc::new(Open::default());
    let tasks = TaskTracker::new();
    for listener in listeners {
        let (open, app, tasks_of, stopping) = (open.clone(), app.clone(), tasks.clone(), stopping.clone());
        tasks.spawn(async move {
            while let Some(connection) = stopping.run_until_cancelled(accept(&listener)).await {
                let Some((place, evicted)) = open.enter(limits.connections) else {
                    // Its few bytes fit the buffer of a new connection.
                    let _ = connection.try_write(FULL.as_bytes());
                    continue;
                };
                if let Some(closed) = evicted {
                    // Others are accepted once its descriptor is free.
                    closed.cancelled().await;
                }
                tasks_of.spawn(converse(connection, app.clone(), place, limits, stopping.clone()));
            }
        });
    }
    tasks.close();
    tasks.wait().await;
}

const FULL: &str = concat!(
    "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nRetry-After: 1\r\nConnection: close\r\n\r\n",
    r#"{"error":{"message":"this node answers as many clients as it can; try again in a moment or ask another node","#,
    r#""type":"server_error","param":null,"code":"too_many_connections"}}"#
);

/// The next connection. Where none can be accepted for a while, that is said once.
async fn accept(listener: &TcpListener) -> TcpStream {
    let mut is_told = false;
    loop {
        match listener.accept().await {
            Ok((connection, _)) => return connection,
            Err(error) => {
                if !std::mem::replace(&mut is_told, true) {
                    tracing::warn!(%error, "cannot accept connections; retrying");
                }
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn set_options(connection: &TcpStream, limits: Limits) -> io::Result<()> {
    // A token is a small write with no other right behind it: without this option it could wait for the client's delayed
    // ACK.
    connection.set_nodelay(true)?;
    // A client that has vanished takes nothing and says nothing. What is written to it waits in the system's buffers.
    let socket = SockRef::from(connection);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(limits.unread))?;
    net::limit_unread(connection, limits.unread)?;
    net::limit_unsent(connection, UNSENT_BYTES_MAX)
}

/// Answers the requests of one connection, one after the other.
async fn converse(connection: TcpStream, app: Router, place: Place, limits: Limits, stopping: CancellationToken) {
    if let Err(error) = set_options(&connection, limits) {
        tracing::debug!(%error, "cannot set the socket options of a connection");
    }
    let addresses = connection.peer_addr().ok().zip(connection.local_addr().ok());
    let endpoints = addresses.map(|(client, server)| Endpoints { client: client.ip(), server: server.ip() });
    let answering = place.taken.answering.clone();
    let answer = service_fn(move |request: Request<Incoming>| {
        let (app, answering) = (app.clone(), answering.clone());
        async move {
            let mut request = request.map(Body::new);
            *request.uri_mut() = normal(request.uri());
            request.extensions_mut().insert(answering.clone());
            if let Some(endpoints) = endpoints {
                request.extensions_mut().insert(endpoints);
            }
            let ended = Ended(answering);
            let response = app.oneshot(request).await;
            response.map(|response| response.map(|body| Answer { body, _ended: ended }))
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(limits.headers);
    let (connection, waits) = (Arc::new(connection), place.taken.answering.clone());
    let io = TokioIo::new(Impatient { io: connection.clone(), patience: limits.unread, until: None });
    let mut conversation = std::pin::pin!(http.serve_connection(io, answer));
    let ended = tokio::select! {
        ended = conversation.as_mut() => ended,
        () = place.taken.evicted.cancelled() => Ok(()),
        () = departed(&connection, &waits) => Ok(()),
        () = stopping.cancelled() => {
            conversation.as_mut().graceful_shutdown();
            conversation.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection ended early");
    }
}

/// Resolves once a client has gone while it waited for its answer. HTTP's own reader does not notice that where the client had sent
/// more than its request.
async fn departed(connection: &TcpStream, waits: &Answering) {
    loop {
        sleep(DEPARTURE_CHECK).await;
        let seen = connection.ready(Interest::READABLE).now_or_never();
        let closed = seen.is_some_and(|seen| seen.is_ok_and(Ready::is_read_closed));
        if closed && waits.0.load(Ordering::Relaxed) {
            return;
        }
    }
}

/// The address without what clients put in it too much: `//v1/models/` is `/v1/models`.
fn normal(uri: &Uri) -> Uri {
    let path = uri.path();
    if !path.contains("//") && (path.len() == 1 || !path.ends_with('/')) {
        return uri.clone();
    }
    let parts = path.split('/').filter(|part| !part.is_empty());
    let mut normal: String = parts.flat_map(|part| ["/", part]).collect();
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

/// Whether a connection's request has arrived whole and its answer is not out yet. In the extensions of every request.
#[derive(Debug, Clone, Default)]
pub(super) struct Answering(Arc<AtomicBool>);

impl Answering {
    /// The request has arrived.
    pub fn begin(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Marks the end of an answer when dropped.
struct Ended(Answering);

impl Drop for Ended {
    fn drop(&mut self) {
        self.0.0.store(false, Ordering::Relaxed);
    }
}

/// The body of an answer.
struct Answer {
    body: Body,
    _ended: Ended,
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

/// The connections that are open.
#[derive(Debug, Default)]
struct Open(Mutex<Places>);

#[derive(Debug, Default)]
struct Places {
    next: u64,
    /// Oldest first.
    taken: BTreeMap<u64, Taken>,
}

/// What others know of an open connection.
#[derive(Debug, Clone, Default)]
struct Taken {
    answering: Answering,
    /// Cancelled when another connection needs the place.
    evicted: CancellationToken,
    /// Cancelled once the connection is closed.
    closed: CancellationToken,
}

/// The place of an open connection, free again when dropped.
struct Place {
    open: Arc<Open>,
    number: u64,
    taken: Taken,
}

impl Open {
    /// A place for one more. Where all are taken, the oldest connection that is not being answered loses its own; also returns what is cancelled
    /// once that one is closed.
    fn enter(self: &Arc<Self>, connections_max: usize) -> Option<(Place, Option<CancellationToken>)> {
        let mut places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut closed = None;
        if places.taken.len() >= connections_max {
            let idle = places.taken.iter().find(|(_, taken)| !taken.answering.0.load(Ordering::Relaxed));
            let number = *idle?.0;
            let loser = places.taken.remove(&number)?;
            loser.evicted.cancel();
            closed = Some(loser.closed);
        }
        let (number, taken) = (places.next, Taken::default());
        places.next += 1;
        places.taken.insert(number, taken.clone());
        Some((Place { open: self.clone(), number, taken }, closed))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.open.0.lock().unwrap_or_else(PoisonError::into_inner).taken.remove(&self.number);
        self.taken.closed.cancel();
    }
}

/// A connection whose writes fail once the other side has taken nothing for a while.
struct Impatient {
    io: Arc<TcpStream>,
    patience: Duration,
    /// Runs while a write waits.
    until: Option<Pin<Box<Sleep>>>,
}

impl Impatient {
    fn guard<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.until = None;
            return written;
        }
        let patience = self.patience;
        let until = self.until.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(Instant::now() + patience)));
        ready!(until.as_mut().poll(cx));
        tracing::info!(after = ?patience, "closing the connection of a client that is not reading");
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

/// Tries `operation` as often as the connection is ready for it.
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

impl AsyncRead for Impatient {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = when_ready(|| self.io.poll_read_ready(cx), || self.io.try_read(buffer.initialize_unfilled()));
        read.map_ok(|length| buffer.advance(length))
    }
}

impl AsyncWrite for Impatient {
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
        // Nothing is kept here.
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
    fn an_address_has_no_empty_parts() {
        for (given, expected) in [
            ("/v1/models", "/v1/models"),
            ("//v1//chat/completions//", "/v1/chat/completions"),
            ("/v1/models/owner%2Fname/?a=//b/", "/v1/models/owner%2Fname?a=//b/"),
            ("/", "/"),
            ("//", "/"),
            ("http://localhost:1/v1/models/", "http://localhost:1/v1/models"),
            ("*", "*"),
        ] {
            assert_eq!(normal(&given.parse().unwrap()).to_string(), expected, "{given}");
        }
    }

    #[test]
    fn the_oldest_silent_connection_makes_room() {
        let open = Arc::new(Open::default());
        let places: Vec<_> = (0..3).map(|_| open.enter(3).unwrap().0).collect();
        places[0].taken.answering.begin();
        let (fourth, loser) = open.enter(3).unwrap();
        let evicted: Vec<_> = places.iter().map(|place| place.taken.evicted.is_cancelled()).collect();
        assert_eq!(evicted, [false, true, false]);
        assert!(!loser.as_ref().unwrap().is_cancelled(), "it is not closed yet");
        for place in places.iter().chain([&fourth]) {
            place.taken.answering.begin();
        }
        assert!(open.enter(3).is_none(), "all are being answered");
        drop(Ended(fourth.taken.answering.clone()));
        assert!(open.enter(3).is_some() && fourth.taken.evicted.is_cancelled());
        drop(places);
        assert!(loser.unwrap().is_cancelled());
    }
}
