//! Builds the libp2p swarm, starts its listeners and classifies its errors.
//!
//! Only a failing transport or listen address is fatal. Without QUIC, multicast or a DNS resolver, the node continues
//! with a warning.

#![allow(unreachable_code, reason = "the `NetworkBehaviour` derive wraps the events of behaviours that have none")]

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use futures::StreamExt;
use libp2p::connection_limits::{self, ConnectionLimits};
use libp2p::core::muxing::StreamMuxerBox;
use libp2p::core::transport::ListenerId;
use libp2p::core::upgrade::Version;
use libp2p::core::{ConnectedPoint, Transport};
use libp2p::identity::Keypair;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::behaviour::toggle::Toggle;
use libp2p::swarm::{DialError, NetworkBehaviour, SwarmEvent};
use libp2p::{Multiaddr, PeerId, Swarm, SwarmBuilder, TransportError, identify, mdns, ping, quic, relay, tcp, yamux};

use super::advertiser::Advertiser;
use super::handshakes::HandshakeLimit;
use super::substreams::Substreams;
use super::tls::Tls;
use super::traversal::{Members, Traversal};
use super::{probe, socket};
use crate::config::Config;
use crate::error::StartError;

/// The agent version of a node that was not given one.
pub(crate) const DEFAULT_AGENT: &str = concat!("coel/", env!("CARGO_PKG_VERSION"));
const IDENTIFY_PROTOCOL: &str = "/coel/1";
/// Longer than the failure detector's timeout, so that a late reply still counts as a sign of life.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for a listener to report its first address.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECTIONS_PER_STRANGER_MAX: u32 = 4;
/// Linux's `EAFNOSUPPORT`. Other systems number it differently, but map 97 to the same uncategorized `ErrorKind`.
const EAFNOSUPPORT: i32 = 97;
/// Allowance per member in the total connection limit: one per direction, plus a replacement for each.
const CONNECTIONS_PER_MEMBER: u32 = 4;
/// Time a peer may leave sent data unread. Without it, a connection that is never read would never close.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(NetworkBehaviour)]
pub(crate) struct Behaviour {
    // Must come first, so that the other behaviours never see a connection that it denies.
    pub limits: connection_limits::Behaviour,
    pub identify: Advertiser,
    pub ping: ping::Behaviour,
    pub probe: probe::Behaviour,
    pub mdns: Toggle<mdns::tokio::Behaviour>,
    pub streams: Substreams,
    pub traversal: Traversal,
}

impl Behaviour {
    fn new(
        keypair: &Keypair,
        relayed: relay::client::Behaviour,
        config: &Config,
        agent: &str,
        members: &Members,
        streams: Substreams,
    ) -> Behaviour {
        let local = keypair.public().to_peer_id();
        // Addresses go to the address book, which knows which to trust; identify's own cache does not.
        let identify = identify::Config::new(IDENTIFY_PROTOCOL.to_owned(), keypair.public())
            .with_agent_version(agent.to_owned())
            .with_push_listen_addr_updates(true)
            .with_cache_size(0);
        Behaviour {
            limits: connection_limits::Behaviour::new(connection_limits(config.strangers_max, 0)),
            identify: Advertiser::new(identify),
            ping: ping::Behaviour::new(
                ping::Config::new().with_interval(config.ping_interval).with_timeout(PING_TIMEOUT),
            ),
            probe: probe::Behaviour::default(),
            mdns: discovery(config),
            streams,
            traversal: Traversal::new(local, relayed, members),
        }
    }
}

/// mDNS, if it is wanted and can start.
pub(crate) fn discovery(config: &Config) -> Toggle<mdns::tokio::Behaviour> {
    let mdns = config.mdns.then(|| mdns::tokio::Behaviour::new(mdns::Config::default(), config.identity.peer_id()));
    let warn = |error: &io::Error| tracing::warn!(%error, "mDNS is off: the local network is not searched");
    mdns.and_then(|started| started.inspect_err(warn).ok()).into()
}

/// Connection limits for non-members. Members bypass them but count towards the total, which therefore grows with the
/// mesh.
///
/// The total is only a backstop for connections that close slowly. It rejects the newest connection, whereas the driver
/// evicts old ones.
pub(crate) fn connection_limits(strangers_max: u32, members: usize) -> ConnectionLimits {
    let members = u32::try_from(members).unwrap_or(u32::MAX);
    let total = strangers_max.saturating_mul(2).saturating_add(CONNECTIONS_PER_MEMBER.saturating_mul(members));
    ConnectionLimits::default()
        .with_max_pending_outgoing(Some(strangers_max))
        .with_max_established(Some(total))
        .with_max_established_per_peer(Some(CONNECTIONS_PER_STRANGER_MAX))
}

/// Passes an inbound direct socket to its server, and every other TCP connection on to libp2p. To the swarm, a direct
/// socket is a failed handshake, so the same limits apply until it is authenticated.
async fn unless_direct(
    stream: tcp::tokio::TcpStream,
    end: ConnectedPoint,
    tls: Tls,
    streams: Substreams,
) -> io::Result<tcp::tokio::TcpStream> {
    if end.is_dialer() || !socket::is_direct(&stream.0).await? {
        return Ok(stream);
    }
    let (peer, protocol, stream) = socket::accept(&tls, stream.0).await?;
    streams.deliver(peer, &protocol, stream);
    Err(io::Error::other("the connection is a direct socket"))
}

/// TCP and QUIC, with a limit on inbound handshakes.
fn transport(
    keypair: &Keypair,
    strangers_max: u32,
    streams: Substreams,
) -> io::Result<HandshakeLimit<(PeerId, StreamMuxerBox)>> {
    let tls = Tls::new(keypair)?;
    let direct_tls = tls.clone();
    let tcp = tcp::tokio::Transport::new(tcp::Config::default().nodelay(true))
        .map(|stream, _| {
            if let Err(error) = coel_os::net::limit_unread(&stream.0, UNREAD_TIMEOUT) {
                tracing::debug!(%error, "cannot set a connection's send timeout");
            }
            stream
        })
        .and_then(move |stream, end| unless_direct(stream, end, direct_tls, streams))
        .upgrade(Version::V1Lazy)
        .authenticate(tls)
        .multiplex(yamux::Config::default())
        .map(|(peer, connection), _| (peer, StreamMuxerBox::new(connection)));
    let quic = quic::tokio::Transport::new(quic::Config::new(keypair));
    let quic = quic.map(|(peer, connection), _| (peer, StreamMuxerBox::new(connection)));
    let either = tcp.or_transport(quic).map(|either, _| either.into_inner()).boxed();
    Ok(HandshakeLimit::new(either, strangers_max as usize))
}

/// A swarm with all transports, not listening yet. It identifies itself as `agent` and relays for `members`.
pub(crate) fn build(config: &Config, agent: &str, members: &Members) -> Result<Swarm<Behaviour>, StartError> {
    let failed = |cause: &dyn std::fmt::Display| StartError::Transport { cause: cause.to_string() };
    let streams = Substreams::default();
    let transports = || {
        let builder = SwarmBuilder::with_existing_identity(config.identity.keypair().clone()).with_tokio();
        builder.with_other_transport(|keypair| Ok(transport(keypair, config.strangers_max, streams.clone())?))
    };
    let behaviour =
        |keypair: &Keypair, relayed| Behaviour::new(keypair, relayed, config, agent, members, streams.clone());
    // The default of 10 s would close connections between messages in a quiet mesh.
    let idle = |swarm: libp2p::swarm::Config| swarm.with_idle_connection_timeout(config.idle_timeout);
    match transports().map_err(|error| failed(&error))?.with_dns() {
        Ok(builder) => {
            let builder =
                builder.with_relay_client(Tls::new, yamux::Config::default).map_err(|error| failed(&error))?;
            let built = builder.with_behaviour(behaviour).map_err(|error| failed(&error))?;
            Ok(built.with_swarm_config(idle).build())
        }
        Err(error) => {
            tracing::warn!(%error, "no DNS resolver: addresses with host names cannot be dialled");
            let builder = transports().map_err(|error| failed(&error))?;
            let builder =
                builder.with_relay_client(Tls::new, yamux::Config::default).map_err(|error| failed(&error))?;
            let built = builder.with_behaviour(behaviour).map_err(|error| failed(&error))?;
            Ok(built.with_swarm_config(idle).build())
        }
    }
}

/// The listeners of a started swarm.
pub(crate) struct Listening {
    /// Concrete addresses, at least one.
    pub addresses: Vec<Multiaddr>,
    pub listeners: Vec<ListenerId>,
    /// Events received during start-up: peers may connect before the last listener is ready.
    pub early: Vec<SwarmEvent<BehaviourEvent>>,
}

/// Listens on every configured address, and waits until each has produced a concrete address.
///
/// If there is a TCP address, a QUIC listener may fail. A port in use is still an error, so that the caller can wait
/// for it.
pub(crate) async fn listen(swarm: &mut Swarm<Behaviour>, config: &Config) -> Result<Listening, StartError> {
    if config.listen.is_empty() {
        return Err(StartError::NoListenAddress);
    }
    let has_tcp = config.listen.iter().flatten().any(|part| matches!(part, Protocol::Tcp(_)));
    let may_fail = |address: &Multiaddr, error: &StartError| {
        has_tcp
            && address.iter().any(|part| part == Protocol::QuicV1)
            && !matches!(error, StartError::PortInUse { .. } | StartError::Unsupported { .. })
    };
    // Check all ports before the first listener starts: a wildcard of one IP family may cover the other.
    for address in &config.listen {
        if let Err(error) = probe(address)
            && !may_fail(address, &error)
        {
            return Err(error);
        }
    }
    let mut listening = Listening { addresses: Vec::new(), listeners: Vec::new(), early: Vec::new() };
    for address in &config.listen {
        match listening.add(swarm, address).await {
            Err(error) if may_fail(address, &error) => tracing::warn!(%error, "QUIC is unavailable; continuing on TCP"),
            added => added?,
        }
    }
    Ok(listening)
}

impl Listening {
    async fn add(&mut self, swarm: &mut Swarm<Behaviour>, address: &Multiaddr) -> Result<(), StartError> {
        let listener = swarm.listen_on(address.clone()).map_err(|error| match error {
            TransportError::MultiaddrNotSupported(_) => StartError::Unsupported { address: address.clone() },
            TransportError::Other(cause) => listen_error(address, cause),
        })?;
        let first_address = async {
            loop {
                match swarm.select_next_some().await {
                    SwarmEvent::NewListenAddr { listener_id, address } => {
                        self.addresses.push(address);
                        // An earlier wildcard listener may still be reporting its addresses.
                        if listener_id == listener {
                            return Ok(());
                        }
                    }
                    SwarmEvent::ListenerClosed { listener_id, reason: Err(cause), .. } if listener_id == listener => {
                        return Err(listen_error(address, cause));
                    }
                    other => self.early.push(other),
                }
            }
        };
        let timeout = StartError::NoAddress { address: address.clone(), after: LISTEN_TIMEOUT };
        let found = tokio::time::timeout(LISTEN_TIMEOUT, first_address).await.unwrap_or(Err(timeout));
        if found.is_ok() {
            self.listeners.push(listener);
        } else {
            swarm.remove_listener(listener);
        }
        found
    }
}

/// Checks that a port is free by binding it briefly. The TCP transport sets `SO_REUSEPORT`, so two nodes of one user
/// could otherwise share a port and split its connections.
fn probe(address: &Multiaddr) -> Result<(), StartError> {
    let mut parts = address.iter();
    let ip = match parts.next() {
        Some(Protocol::Ip4(ip)) => ip.into(),
        Some(Protocol::Ip6(ip)) => ip.into(),
        _ => return Ok(()),
    };
    let bound = match parts.next() {
        Some(Protocol::Tcp(port)) if port != 0 => TcpListener::bind(SocketAddr::new(ip, port)).map(drop),
        Some(Protocol::Udp(port)) if port != 0 => UdpSocket::bind(SocketAddr::new(ip, port)).map(drop),
        _ => Ok(()),
    };
    bound.map_err(|cause| listen_error(address, cause))
}

fn listen_error(address: &Multiaddr, cause: io::Error) -> StartError {
    let address = address.clone();
    match io_kind(&cause) {
        Some(io::ErrorKind::AddrInUse) => StartError::PortInUse { address },
        Some(io::ErrorKind::PermissionDenied) => StartError::PortDenied { address },
        _ => StartError::Listen { address, cause },
    }
}

/// Whether a failed dial shows that the peer is not listening: every address refused, or another peer answered.
/// Unroutable addresses, such as IPv6 on an IPv4-only host, are ignored.
pub(crate) fn is_refusal(error: &DialError) -> bool {
    match error {
        DialError::WrongPeerId { .. } | DialError::LocalPeerId { .. } => true,
        DialError::Transport(attempts) => {
            let kinds = attempts.iter().map(|(_, error)| match error {
                TransportError::Other(cause) => io_kind(cause),
                TransportError::MultiaddrNotSupported(_) => None,
            });
            let mut routable = kinds.filter(|kind| !kind.is_some_and(is_unroutable)).peekable();
            routable.peek().is_some() && routable.all(|kind| kind == Some(io::ErrorKind::ConnectionRefused))
        }
        _ => false,
    }
}

/// Like [`is_refusal`], but one refusal per host is enough: a node listens on all its addresses, and QUIC cannot report
/// a refusal.
pub(crate) fn nobody_listens(error: &DialError) -> bool {
    let attempts = match error {
        DialError::Transport(attempts) => attempts,
        DialError::WrongPeerId { .. } | DialError::LocalPeerId { .. } => return true,
        _ => return false,
    };
    let failures = attempts.iter().map(|(address, error)| {
        let host = address.iter().next();
        match error {
            TransportError::Other(cause) => (host, io_kind(cause)),
            TransportError::MultiaddrNotSupported(_) => (host, None),
        }
    });
    let routable: Vec<_> = failures.filter(|(_, kind)| !kind.is_some_and(is_unroutable)).collect();
    let refuses = |host| routable.contains(&(host, Some(io::ErrorKind::ConnectionRefused)));
    !routable.is_empty() && routable.iter().all(|(host, _)| refuses(host.clone()))
}

/// Whether the error means that this host has no route to the address.
fn is_unroutable(kind: io::ErrorKind) -> bool {
    // `EAFNOSUPPORT` has no named `ErrorKind`.
    let unsupported = io::Error::from_raw_os_error(EAFNOSUPPORT).kind();
    matches!(kind, io::ErrorKind::NetworkUnreachable | io::ErrorKind::AddrNotAvailable) || kind == unsupported
}

/// The kind of the underlying OS error. Some transports wrap it in opaque types that omit it from `source()`, so this
/// parses the error number from the message.
fn io_kind(error: &io::Error) -> Option<io::ErrorKind> {
    if error.kind() != io::ErrorKind::Other {
        return Some(error.kind());
    }
    let text = error.to_string();
    let (_, number) = text.rsplit_once("(os error ")?;
    let (number, _) = number.split_once(')')?;
    Some(io::Error::from_raw_os_error(number.parse().ok()?).kind())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Identity;

    /// Dials `address` with a node's swarm and returns the error.
    async fn failure(address: &str) -> DialError {
        let mut swarm = build(
            &Config { mdns: false, ..Config::new(Identity::generate()) },
            "test",
            &tokio::sync::watch::Sender::default().subscribe(),
        )
        .expect("builds");
        swarm.dial(address.parse::<Multiaddr>().expect("a multiaddress")).expect("begins");
        loop {
            if let SwarmEvent::OutgoingConnectionError { error, .. } = swarm.select_next_some().await {
                return error;
            }
        }
    }

    #[tokio::test]
    async fn refusal_is_recognised_in_wrapped_errors() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("binds");
        let port = listener.local_addr().expect("bound").port();
        drop(listener);
        let error = failure(&format!("/ip4/127.0.0.1/tcp/{port}")).await;
        assert!(is_refusal(&error) && nobody_listens(&error), "{error:?}");
    }

    #[test]
    fn unroutable_addresses_are_ignored_for_refusals() {
        let failed = |errors: &[io::Error]| {
            let attempt = |error: &io::Error| {
                let error = error.raw_os_error().map_or(error.kind().into(), io::Error::from_raw_os_error);
                (Multiaddr::empty(), TransportError::Other(error))
            };
            is_refusal(&DialError::Transport(errors.iter().map(attempt).collect()))
        };
        let refused = || io::ErrorKind::ConnectionRefused.into();
        let no_address = || io::ErrorKind::AddrNotAvailable.into();
        let no_family = || io::Error::from_raw_os_error(EAFNOSUPPORT);
        assert!(failed(&[refused(), no_address(), no_family()]));
        assert!(!failed(&[no_address(), no_family()]));
        assert!(!failed(&[refused(), io::ErrorKind::TimedOut.into()]));
    }

    #[tokio::test]
    async fn failed_handshake_is_not_a_refusal() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("binds");
        let port = listener.local_addr().expect("bound").port();
        let closing = std::thread::spawn(move || listener.accept().map(drop));
        let error = failure(&format!("/ip4/127.0.0.1/tcp/{port}")).await;
        assert!(!is_refusal(&error) && !nobody_listens(&error), "{error:?}");
        closing.join().expect("no panic").expect("accepted");
    }

    #[test]
    fn a_privileged_port_is_refused_with_the_remedy() {
        let address = "/ip4/0.0.0.0/tcp/443".parse().expect("a multiaddress");
        assert!(listen_error(&address, io::ErrorKind::PermissionDenied.into()).to_string().contains("setcap"));
    }
}
