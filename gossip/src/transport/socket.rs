//! Direct sockets: TCP connections that each carry one stream, with TLS and without a multiplexer.
//!
//! The swarm does not know them, so the thread that uses one reads and writes it itself. They reach the swarm's TCP
//! port and prove the same identities. The listener tells them apart by the first byte: libp2p begins with
//! multistream-select, and a direct socket with TLS.
//!
//! ```text
//! opener := TLS handshake, name length u8, protocol name, frames
//! server := TLS handshake, accept byte, frames
//! ```

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{io, net};

use futures::future::Either;
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId, Stream};
use tokio::net::TcpStream;
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt};

use super::tls::{Secured, Tls};
use super::traversal::is_relayed;

/// The content type of a TLS handshake record.
const TLS_HANDSHAKE: u8 = 0x16;
/// Time after which unacknowledged data fails an opener's socket. Short, because a multiplexed stream can take over.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(5);

/// The bytes of a stream: multiplexed on one of the swarm's connections, or on a direct socket.
pub(crate) type Carrier = Either<Stream, Box<Secured<Socket>>>;

/// A TCP socket that can move between tokio runtimes, or leave them.
pub(crate) enum Socket {
    Watched(Compat<TcpStream>),
    /// It wakes no task, so its owner must poll it.
    Unwatched(net::TcpStream),
    /// After a failed move.
    Lost,
}

impl Socket {
    fn new(tcp: TcpStream) -> Self {
        Self::Watched(tcp.compat())
    }

    /// Makes the current runtime wait for this socket, instead of the previous one.
    pub fn move_here(&mut self) -> io::Result<()> {
        *self = Self::new(TcpStream::from_std(self.take()?)?);
        Ok(())
    }

    pub fn leave_runtime(&mut self) -> io::Result<()> {
        *self = Self::Unwatched(self.take()?);
        Ok(())
    }

    /// The socket, still in non-blocking mode.
    fn take(&mut self) -> io::Result<net::TcpStream> {
        match std::mem::replace(self, Self::Lost) {
            Self::Watched(tcp) => tcp.into_inner().into_std(),
            Self::Unwatched(tcp) => Ok(tcp),
            Self::Lost => Err(io::ErrorKind::NotConnected.into()),
        }
    }
}

fn unless_blocked(result: io::Result<usize>) -> Poll<io::Result<usize>> {
    match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => Poll::Pending,
        result => Poll::Ready(result),
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        match &mut *self {
            Self::Watched(tcp) => Pin::new(tcp).poll_read(cx, into),
            Self::Unwatched(tcp) => unless_blocked(io::Read::read(tcp, into)),
            Self::Lost => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut *self {
            Self::Watched(tcp) => Pin::new(tcp).poll_write(cx, bytes),
            Self::Unwatched(tcp) => unless_blocked(io::Write::write(tcp, bytes)),
            Self::Lost => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }

    /// TCP has no buffer to flush.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Self::Watched(tcp) => Pin::new(tcp).poll_close(cx),
            Self::Unwatched(tcp) => Poll::Ready(tcp.shutdown(net::Shutdown::Write)),
            Self::Lost => Poll::Ready(Ok(())),
        }
    }
}

/// A host and a TCP port.
pub(crate) type Listener = (String, u16);

/// The peer's TCP listener on the host that one of the swarm's connections leads to. `remote` is that connection's
/// address, which is a listener's only if this node has dialled it. `known` are the peer's addresses, the best first.
pub(crate) fn listener(remote: &Multiaddr, is_dialled: bool, known: &[Multiaddr]) -> Option<Listener> {
    let host = remote.iter().next().filter(|_| !is_relayed(remote))?;
    let port_on_host = |address: &Multiaddr| {
        let mut parts = address.iter();
        match (parts.next()?, parts.next()?) {
            (first, Protocol::Tcp(port)) if first == host && !is_relayed(address) => Some(port),
            _ => None,
        }
    };
    let port = is_dialled.then_some(remote).into_iter().chain(known).find_map(port_on_host)?;
    match &host {
        Protocol::Ip4(ip) => Some((ip.to_string(), port)),
        Protocol::Ip6(ip) => Some((ip.to_string(), port)),
        Protocol::Dns(name) | Protocol::Dns4(name) | Protocol::Dns6(name) => Some((name.to_string(), port)),
        _ => None,
    }
}

/// Connects to `peer` and asks for `protocol`. Fails if another identity answers.
pub(crate) async fn connect(tls: &Tls, listener: Listener, peer: PeerId, protocol: &str) -> io::Result<Carrier> {
    let name_bytes = u8::try_from(protocol.len()).map_err(io::Error::other)?;
    let tcp = TcpStream::connect(listener).await?;
    tcp.set_nodelay(true)?;
    coel_os::net::limit_unread(&tcp, UNACKNOWLEDGED_TIMEOUT)?;
    let (answered, mut stream) = tls.connect(Socket::new(tcp)).await?;
    if answered != peer {
        return Err(io::Error::other(format!("{answered} answered instead")));
    }
    stream.write_all(&[&[name_bytes], protocol.as_bytes()].concat()).await?;
    stream.flush().await?;
    Ok(Either::Right(Box::new(stream)))
}

/// Waits for the first byte of an inbound connection, and returns whether it is a direct socket.
pub(crate) async fn is_direct(tcp: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    tcp.peek(&mut first).await?;
    Ok(first == [TLS_HANDSHAKE])
}

/// Authenticates an inbound direct socket. Returns the peer and the protocol that it asks for.
pub(crate) async fn accept(tls: &Tls, tcp: TcpStream) -> io::Result<(PeerId, String, Carrier)> {
    let (peer, mut stream) = tls.accept(Socket::new(tcp)).await?;
    let mut name_bytes = [0];
    stream.read_exact(&mut name_bytes).await?;
    let mut name = vec![0; usize::from(name_bytes[0])];
    stream.read_exact(&mut name).await?;
    let protocol = String::from_utf8(name).map_err(io::Error::other)?;
    Ok((peer, protocol, Either::Right(Box::new(stream))))
}

#[cfg(test)]
mod tests {
    use libp2p::identity::Keypair;
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn only_a_listener_on_the_connected_host_is_used() {
        let relay = PeerId::random();
        let circuit = format!("/ip4/10.0.0.2/tcp/1/p2p/{relay}/p2p-circuit");
        let known = ["/ip4/10.9.9.9/tcp/2", &circuit, "/ip4/10.0.0.2/udp/3/quic-v1", "/ip4/10.0.0.2/tcp/4600"];
        let known = known.map(|address| address.parse().unwrap());
        let of = |remote: &str, is_dialled| listener(&remote.parse().unwrap(), is_dialled, &known);
        assert_eq!(of("/ip4/10.0.0.2/tcp/5000", true), Some(("10.0.0.2".into(), 5000)));
        assert_eq!(of("/ip4/10.0.0.2/tcp/51234", false), Some(("10.0.0.2".into(), 4600)));
        assert_eq!(of("/ip4/10.0.0.2/udp/3/quic-v1", true), Some(("10.0.0.2".into(), 4600)));
        assert_eq!(of("/dns4/tower.example/tcp/7", true), Some(("tower.example".into(), 7)));
        assert_eq!(of("/ip4/203.0.113.1/tcp/51234", false), None, "behind a NAT");
        assert_eq!(of(&circuit, true), None);
    }

    #[tokio::test]
    async fn both_ends_prove_their_identities() {
        let keys = [Keypair::generate_ed25519(), Keypair::generate_ed25519()];
        let [opener, server] = keys.each_ref().map(|key| Tls::new(key).unwrap());
        let [opener_id, server_id] = keys.map(|key| key.public().to_peer_id());
        let listening = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = ("127.0.0.1".to_owned(), listening.local_addr().unwrap().port());
        let serve = || async {
            let (tcp, _) = listening.accept().await.unwrap();
            assert!(is_direct(&tcp).await.unwrap());
            accept(&server, tcp).await.map(|(peer, protocol, _)| (peer, protocol)).ok()
        };
        let (opened, served) = tokio::join!(connect(&opener, address.clone(), server_id, "/echo"), serve());
        assert_eq!((opened.is_ok(), served), (true, Some((opener_id, "/echo".into()))));
        let (opened, served) = tokio::join!(connect(&opener, address, PeerId::random(), "/echo"), serve());
        assert_eq!((opened.is_ok(), served), (false, None));
    }
}
