//! The snapshot of peer state that is published to the rest of the node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use libp2p::{Multiaddr, PeerId};

use super::liveness::Liveness;
use super::measure::Rtt;
use super::status::Status;

/// A snapshot of all members except this node.
pub type Peers = Arc<BTreeMap<PeerId, PeerView>>;

/// The route of a member's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    Direct,
    /// Through a relay, whose id is usually known.
    Relayed(Option<PeerId>),
}

/// One member as this node sees it.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerView {
    pub liveness: Liveness,
    pub connected: bool,
    pub path: Path,
    /// Last status it published; kept when it goes down.
    pub status: Option<Status>,
    /// Publication times of its status and its facts, by this node's clock.
    pub status_said: Option<Instant>,
    pub facts_said: Option<Instant>,
    /// Last facts it published, as it encoded them; kept when it goes down.
    pub facts: Option<Bytes>,
    /// When its process started, in milliseconds since the Unix epoch; 0 until it is known.
    pub started_ms: u64,
    /// Two processes with its identity were seen recently, which means that its data folder was copied.
    pub alternates: bool,
    /// Versions of its status and its facts within the current process; 0 if unpublished.
    pub status_version: u64,
    pub facts_version: u64,
    /// Round-trip time of pings.
    pub rtt: Option<Rtt>,
    /// Rate at which large frames (64 KiB and more) arrive from it.
    pub throughput_bytes_s: Option<f64>,
    /// Times of the latest RTT and throughput samples.
    pub rtt_measured: Option<Instant>,
    pub throughput_measured: Option<Instant>,
    /// Its known addresses, the most recently confirmed first.
    pub addresses: Vec<Multiaddr>,
    /// Time of the last direct traffic from it.
    pub last_heard: Option<Instant>,
}

/// Whether all members are up and the two views are equal except for `last_heard`.
pub(crate) fn is_uneventful(before: &Peers, now: &Peers) -> bool {
    before.keys().eq(now.keys())
        && before.values().zip(now.values()).all(|(before, now)| {
            let last_heard = before.last_heard.and(now.last_heard);
            now.liveness == Liveness::Up && *now == PeerView { last_heard, ..before.clone() }
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_of_last_heard_is_uneventful() {
        let (peer, start) = (PeerId::random(), Instant::now());
        let up = PeerView {
            liveness: Liveness::Up,
            connected: true,
            path: Path::Direct,
            status: None,
            status_said: None,
            facts_said: None,
            facts: None,
            started_ms: 0,
            alternates: false,
            status_version: 0,
            facts_version: 0,
            rtt: None,
            throughput_bytes_s: None,
            rtt_measured: None,
            throughput_measured: None,
            addresses: Vec::new(),
            last_heard: Some(start),
        };
        let all = |view: PeerView| Arc::new(BTreeMap::from([(peer, view)]));
        let later = all(PeerView { last_heard: Some(start + std::time::Duration::from_secs(1)), ..up.clone() });
        let down = all(PeerView { liveness: Liveness::Down, ..up.clone() });
        assert!(is_uneventful(&all(up.clone()), &later) && !is_uneventful(&down, &down));
        let unheard = all(PeerView { last_heard: None, ..up.clone() });
        for before in [Peers::default(), down, unheard, all(PeerView { facts_version: 1, ..up })] {
            assert!(!is_uneventful(&before, &later), "{before:?}");
        }
    }
}
