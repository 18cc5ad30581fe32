//! Asks one machine whether anything still listens at a member's TCP ports.
//!
//! A dial is too slow for that: it waits for the last of a member's addresses. UDP is no use either: QUIC ignores the refusals (ICMP) of a
//! closed port, and its retransmissions use up the few that a machine sends. Invariant: silence is never a refusal.
//! Deliberately does not know: whose ports they are, and what follows.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

/// Longer than a round trip.
const PATIENCE: Duration = Duration::from_millis(500);

/// Whether there are ports, and each refuses a connection.
pub(crate) async fn are_closed(ports: &[SocketAddr]) -> bool {
    for port in ports {
        let outcome = timeout(PATIENCE, TcpStream::connect(port)).await;
        if !matches!(outcome, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused) {
            return false;
        }
    }
    !ports.is_empty()
}
