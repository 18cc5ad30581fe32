//! Asks one machine whether anything still listens at a member's TCP port.
//!
//! A dial is too slow for that: it waits for the last of a member's addresses. UDP is no use either: QUIC ignores the refusals (ICMP) of a
//! closed port, and its retransmissions use up the few that a machine sends. Invariant: silence is never a refusal.
//! Deliberately does not know: whose port it is, and what follows.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

/// Longer than a round trip.
const PATIENCE: Duration = Duration::from_millis(500);

/// Whether the port refuses a connection.
pub(crate) async fn is_closed(port: SocketAddr) -> bool {
    let outcome = timeout(PATIENCE, TcpStream::connect(port)).await;
    matches!(outcome, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}
