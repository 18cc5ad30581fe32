//! Stores the software version and protocols that peers report in identify messages.
//!
//! Identify works across releases, so this is known even for a member whose gossip protocol differs. Entries are
//! bounded in size. A member's entry outlives its connections; a non-member's is kept only while it is connected, in
//! case it joins.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use libp2p::PeerId;

/// Maximum length of an agent version or a protocol name, in characters.
const TEXT_CHARS_MAX: usize = 200;
/// Maximum number of protocols kept for one peer.
const PROTOCOLS_MAX: usize = 64;

/// The latest identify message of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identified {
    /// Its agent version: at most 200 characters, with control characters replaced by U+FFFD.
    pub agent: String,
    /// The protocols it serves, sorted; at most 64. The list grows while a node starts.
    pub protocols: Vec<String>,
    /// Whether it has stayed connected since that message.
    pub connected: bool,
    /// The current time while it is connected, otherwise the time its last connection closed.
    pub last_seen: Instant,
}

/// Truncates `text` and makes it safe to print on one line.
pub(crate) fn printable(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).map(|c| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c }).collect()
}

#[derive(Debug, Default)]
pub(crate) struct IdentifiedPeers(HashMap<PeerId, Identified>);

impl IdentifiedPeers {
    /// Records an identify message from a connected peer.
    pub fn received<'a>(&mut self, peer: PeerId, agent: &str, protocols: impl Iterator<Item = &'a str>, now: Instant) {
        let protocols: BTreeSet<String> = protocols.map(printable).collect();
        let protocols = protocols.into_iter().take(PROTOCOLS_MAX).collect();
        self.0.insert(peer, Identified { agent: printable(agent), protocols, connected: true, last_seen: now });
    }

    /// The last connection to `peer` closed.
    pub fn disconnected(&mut self, peer: &PeerId, is_member: bool, now: Instant) {
        if !is_member {
            self.0.remove(peer);
        } else if let Some(entry) = self.0.get_mut(peer).filter(|entry| entry.connected) {
            entry.connected = false;
            entry.last_seen = now;
        }
    }

    /// Drops the entries of disconnected peers that are not in `members`.
    pub fn set_members(&mut self, members: &BTreeSet<PeerId>) {
        self.0.retain(|peer, entry| entry.connected || members.contains(peer));
    }

    pub fn get(&self, peer: &PeerId, now: Instant) -> Option<Identified> {
        let entry = self.0.get(peer)?;
        Some(Identified { last_seen: if entry.connected { now } else { entry.last_seen }, ..entry.clone() })
    }

    /// The peers that do not serve `protocol` and were connected `within` the given time.
    pub fn lacking(&self, protocol: &str, within: Duration, now: Instant) -> Vec<PeerId> {
        let is_recent = |entry: &Identified| entry.connected || now.saturating_duration_since(entry.last_seen) < within;
        let lacks = |entry: &Identified| !entry.protocols.iter().any(|served| served == protocol);
        self.0.iter().filter(|(_, entry)| is_recent(entry) && lacks(entry)).map(|(peer, _)| *peer).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn entries_are_bounded_and_printable() {
        let (peer, now, mut peers) = (PeerId::random(), Instant::now(), IdentifiedPeers::default());
        let protocols: Vec<String> = (0..100).map(|n| format!("/{n}/{}", "p".repeat(300))).collect();
        peers.received(peer, &format!("a\n\x1b{}", "é".repeat(300)), protocols.iter().map(String::as_str), now);
        let entry = peers.get(&peer, now).expect("identified");
        assert_eq!(entry.agent, format!("a\u{fffd}\u{fffd}{}", "é".repeat(197)));
        assert_eq!(entry.protocols.len(), PROTOCOLS_MAX);
        assert!(entry.protocols.iter().all(|name| name.len() == TEXT_CHARS_MAX));
    }

    #[test]
    fn only_members_are_remembered_after_disconnecting() {
        let (member, non_member, start) = (PeerId::random(), PeerId::random(), Instant::now());
        let mut peers = IdentifiedPeers::default();
        for peer in [member, non_member] {
            peers.received(peer, "coel", ["/old"].into_iter(), start);
        }
        assert_eq!(peers.get(&member, start + SECOND).map(|entry| entry.last_seen), Some(start + SECOND));
        peers.disconnected(&member, true, start + 2 * SECOND);
        peers.disconnected(&non_member, false, start + 2 * SECOND);
        let later = start + 5 * SECOND;
        let entry = peers.get(&member, later).expect("remembered");
        assert_eq!((entry.connected, entry.last_seen), (false, start + 2 * SECOND));
        assert_eq!(peers.get(&non_member, later), None);

        assert_eq!(peers.lacking("/new", 4 * SECOND, later), [member]);
        assert_eq!(peers.lacking("/new", 2 * SECOND, later), []);
        assert_eq!(peers.lacking("/old", 4 * SECOND, later), []);

        peers.set_members(&BTreeSet::new());
        assert_eq!(peers.get(&member, later), None);
    }
}
