//! Detects members that run another release of coel.
//!
//! Such a member can neither vote nor serve together with this node, so [`Releases`] lists it as down wherever work is
//! routed. A separate list distinguishes it from members that are really down. The mesh therefore does not replace it,
//! and does not advise the operator to run a recovery.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex};

use coel_base::system;
use coel_gossip::membership::liveness::Liveness;
use coel_gossip::{GOSSIP_PROTOCOL, Handle, PeerId, PeerView, Peers};
use coel_os::sync::lock;

use crate::mesh::admission::formats;
use crate::mesh::advert;

/// The release and versions that a member on another release reports, safe to print.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OtherRelease {
    pub release: String,
    /// Its protocol and format versions.
    pub versions: String,
}

impl OtherRelease {
    /// `None` if `versions` are this node's.
    fn new(release: &str, versions: &str) -> Option<Self> {
        static OWN: LazyLock<String> = LazyLock::new(formats::spoken);
        let printable = |text: &str| text.chars().filter(|c| c.is_ascii_graphic() || *c == ' ').take(200).collect();
        (versions != OWN.as_str()).then(|| Self { release: printable(release), versions: printable(versions) })
    }

    /// Parses a peer's identify message, which works even between releases that cannot gossip with each other.
    fn identified(agent: &str, protocols: &[String]) -> Option<Self> {
        let agent = agent.strip_prefix("coel/").unwrap_or(agent);
        if let Some((release, versions)) = agent.split_once("; ") {
            return Self::new(release, versions);
        }
        // If the agent string has no versions, derive them from the peer's protocol names. A peer that is still
        // starting does not list all its protocols yet.
        let version = |name: &str| protocols.iter().find_map(|protocol| protocol.strip_prefix(name));
        if protocols.iter().any(|name| name == GOSSIP_PROTOCOL) {
            return None;
        }
        let gossip = version("/coel/gossip/")?;
        let others = [("expert calls", "/coel/expert/"), ("weights", "/coel/weights/")];
        let others = others.into_iter().filter_map(|(what, name)| Some(format!(", {what} {}", version(name)?)));
        Self::new(agent, &format!("gossip {gossip}{}", others.collect::<String>()))
    }

    fn gossiped(view: &PeerView) -> Option<Self> {
        let release = advert::release_of(view).unwrap_or_default();
        Self::new(&release, &advert::spoken_by(view)?)
    }

    /// The warning about the member called `name`.
    pub fn warning(&self, name: &str) -> String {
        format!(
            "{name} runs coel {} with {}; this node runs coel {} with {}. They exchange no log entries or expert calls until \
             the older one is upgraded; both keep their votes and weights",
            self.release,
            self.versions,
            system::release(),
            formats::spoken()
        )
    }
}

/// The agent version for this node's identify messages. Later releases parse it.
pub(crate) fn agent() -> String {
    format!("coel/{}; {}", system::release(), formats::spoken())
}

/// The peers, split by release.
#[derive(Clone, Default)]
pub(crate) struct SplitPeers {
    /// All peers, with those in `others` marked down.
    pub usable: Peers,
    /// Peers that are running another release now.
    pub others: Arc<BTreeMap<PeerId, OtherRelease>>,
}

/// Caches the split of each published peer view, because dispatch needs it for every call. Clones share the cache.
#[derive(Clone)]
pub(crate) struct Releases {
    gossip: Handle,
    last: Arc<Mutex<(Peers, SplitPeers)>>,
}

impl Releases {
    pub fn new(gossip: Handle) -> Self {
        Self { gossip, last: Arc::default() }
    }

    pub fn split(&self, peers: Peers) -> SplitPeers {
        let mut last = lock(&self.last);
        let (cached_peers, cached_split) = &mut *last;
        if !Arc::ptr_eq(cached_peers, &peers) {
            let running = peers.iter().filter(|(_, view)| view.liveness != Liveness::Down);
            let others: BTreeMap<_, _> =
                running.filter_map(|(&peer, view)| Some((peer, self.of(peer, view)?))).collect();
            let mut usable = peers.clone();
            for peer in others.keys() {
                Arc::make_mut(&mut usable).entry(*peer).and_modify(|view| view.liveness = Liveness::Down);
            }
            *cached_peers = peers;
            *cached_split = SplitPeers { usable, others: Arc::new(others) };
        }
        cached_split.clone()
    }

    fn of(&self, peer: PeerId, view: &PeerView) -> Option<OtherRelease> {
        let identified = self.gossip.identified(peer).filter(|identified| identified.connected);
        let identified = identified.and_then(|said| OtherRelease::identified(&said.agent, &said.protocols));
        identified.or_else(|| OtherRelease::gossiped(view))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identified(agent: &str, protocols: &[&str]) -> Option<(String, String)> {
        let protocols: Vec<_> = protocols.iter().map(ToString::to_string).collect();
        OtherRelease::identified(agent, &protocols).map(|other| (other.release, other.versions))
    }

    #[test]
    fn identify_messages_reveal_older_and_newer_releases() {
        assert_eq!(identified(&agent(), &[]), None);
        assert_eq!(identified(&format!("coel/9.0.0; {}", formats::spoken()), &[]), None, "only versions count");
        assert_eq!(identified("coel/0.1.0", &[GOSSIP_PROTOCOL]), None, "its gossip has its versions");
        assert_eq!(identified("coel/0.1.0", &["/ipfs/ping/1.0.0"]), None, "it is starting");
        assert_eq!(
            identified("coel/0.1.0", &["/coel/expert/1", "/coel/gossip/1", "/coel/weights/1"]),
            Some(("0.1.0".into(), "gossip 1, expert calls 1, weights 1".into()))
        );
        assert_eq!(identified("coel/9.0.0\u{1b}; log\n 99", &[]), Some(("9.0.0".into(), "log 99".into())));
    }
}
