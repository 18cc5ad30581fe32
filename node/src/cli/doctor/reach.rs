//! Probes peer addresses for reachability, without authenticating.
//!
//! A QUIC server replies to an unknown version with a Version Negotiation packet (RFC 9000, section 6), so no keys are
//! needed.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::time::Duration;

use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

/// Timeout for one probe. Windows retries a refused connection for 2 s.
const PROBE_TIMEOUT: Duration = Duration::from_millis(if cfg!(windows) { 3000 } else { 1500 });
/// Attempts per QUIC probe, because datagrams may be lost.
const DATAGRAMS: u32 = 3;
/// QUIC servers ignore shorter datagrams.
const DATAGRAM_BYTES: usize = 1200;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Tcp,
    Quic,
}

/// A transport address that a node listens on or would listen on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Endpoint {
    pub transport: Transport,
    pub address: SocketAddr,
}

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    Answer,
    Refusal,
    Silence,
}

/// The direct endpoints among these multiaddrs. DNS names and relayed addresses are skipped.
pub fn endpoints(addresses: &[String]) -> Vec<Endpoint> {
    let endpoint = |address: &String| {
        let parts: Vec<_> = address.split('/').skip(1).collect();
        let (ip, transport, port) = match parts[..] {
            ["ip4" | "ip6", ip, "tcp", port, ..] => (ip, Transport::Tcp, port),
            ["ip4" | "ip6", ip, "udp", port, "quic-v1", ..] => (ip, Transport::Quic, port),
            _ => return None,
        };
        let is_direct = !parts.contains(&"p2p-circuit");
        is_direct.then_some(Endpoint { transport, address: SocketAddr::new(ip.parse().ok()?, port.parse().ok()?) })
    };
    addresses.iter().filter_map(endpoint).collect()
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = match self.transport {
            Transport::Tcp => "TCP",
            Transport::Quic => "UDP",
        };
        write!(f, "{port} {}", self.address)
    }
}

impl Endpoint {
    /// Checks that the address can be bound, and releases it.
    pub fn bind(&self) -> io::Result<()> {
        match self.transport {
            Transport::Tcp => TcpListener::bind(self.address).map(drop),
            Transport::Quic => std::net::UdpSocket::bind(self.address).map(drop),
        }
    }
}

/// Probes an endpoint.
pub async fn probe(endpoint: Endpoint) -> (Endpoint, Reply) {
    let answered = match endpoint.transport {
        Transport::Tcp => {
            timeout(PROBE_TIMEOUT, TcpStream::connect(endpoint.address)).await.map(|opened| opened.map(drop))
        }
        Transport::Quic => timeout(PROBE_TIMEOUT, negotiate_version(endpoint.address)).await,
    };
    let reply = match answered {
        Ok(Ok(())) => Reply::Answer,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Reply::Refusal,
        // Windows reports a closed UDP port as a reset.
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionReset => Reply::Refusal,
        _ => Reply::Silence,
    };
    (endpoint, reply)
}

/// Triggers QUIC version negotiation, and waits for the reply.
async fn negotiate_version(address: SocketAddr) -> io::Result<()> {
    let any = if address.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(address).await?;
    let mut question = [0; DATAGRAM_BYTES];
    // A long header, a version reserved for forcing negotiation, and two 8-byte connection ids.
    question[..6].copy_from_slice(&[0xc0, 0x1a, 0x2a, 0x3a, 0x4a, 8]);
    question[14] = 8;
    let mut answer = [0; DATAGRAM_BYTES];
    loop {
        socket.send(&question).await?;
        if let Ok(answered) = timeout(PROBE_TIMEOUT / DATAGRAMS, socket.recv(&mut answer)).await {
            return answered.map(drop);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_direct_ip_addresses_are_probed() {
        let addresses = [
            "/ip4/10.0.0.7/tcp/4600",
            "/ip4/10.0.0.7/udp/4600/quic-v1/p2p/12D3KooW",
            "/ip6/::1/tcp/4600/p2p/12D3KooW",
            "/dns4/attic.example/tcp/4600",
            "/ip4/10.0.0.9/tcp/4600/p2p/12D3KooW/p2p-circuit",
            "/ip4/10.0.0.7/udp/4600",
            "/ip4/ten/tcp/4600",
            "/ip4/10.0.0.7/tcp/99999",
            "",
        ];
        let found: Vec<_> = endpoints(&addresses.map(Into::into)).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["TCP 10.0.0.7:4600", "UDP 10.0.0.7:4600", "TCP [::1]:4600"]);
    }

    #[tokio::test]
    async fn an_open_port_answers_and_a_closed_one_refuses() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = Endpoint { transport: Transport::Tcp, address: listener.local_addr().unwrap() };
        assert_eq!(probe(endpoint).await, (endpoint, Reply::Answer));
        assert!(endpoint.bind().is_err());
        drop(listener);
        assert_eq!(probe(endpoint).await, (endpoint, Reply::Refusal));
        let quic = Endpoint { transport: Transport::Quic, ..endpoint };
        assert_eq!(probe(quic).await, (quic, Reply::Refusal));
        assert!(endpoint.bind().is_ok() && quic.bind().is_ok());
    }
}
