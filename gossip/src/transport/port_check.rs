//! Checks whether a TCP port is closed, to detect a dead process quickly.
//!
//! A libp2p dial is too slow, because it waits for all of a member's addresses. UDP does not work either: QUIC ignores
//! ICMP port-unreachable messages, and its retransmissions exhaust the host's ICMP rate limit. A timeout never counts
//! as a refusal.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

/// Must be longer than a round trip.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether the port refuses a connection.
pub(crate) async fn is_closed(port: SocketAddr) -> bool {
    let outcome = timeout(CONNECT_TIMEOUT, TcpStream::connect(port)).await;
    matches!(outcome, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}
