//! Keeps gossip's member list in sync with the log, and keeps this node's member record up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coel_base::system::outward_addresses;
use coel_gossip::membership::liveness::Liveness;
use coel_gossip::{Handle, Multiaddr, PeerId, Peers, is_global, is_of_one_link, rank_addresses, relay_of};
use coel_store::{Command, Log, MeshState, NodeId, Peer};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use crate::mesh::admission::handshake::ADDRESSES_MAX;
use crate::mesh::{MeshView, ProposalError, advert, now_ms};
use crate::util::ids;
use crate::util::lifecycle::Lifecycle;
use crate::util::removed::Removed;

/// Retry delay for a failed update of this node's entry.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Time a removed member stays admitted, so that it receives its removal from the log and stops.
pub const FAREWELL: Duration = Duration::from_secs(2);
/// The time for which a peer stays admitted after other members have vouched for it. The admission must expire, because
/// those members may not have known that the peer was already removed.
const VOUCH_TTL: Duration = Duration::from_secs(30);

/// Held while this node hands over its data and leaves. While it is not held, a `leaving` flag in the node's member
/// entry is stale and gets cleared.
pub type Departure = Arc<tokio::sync::Mutex<()>>;

/// Maximum advertised addresses per relay, and across all relays.
const ADDRESSES_PER_RELAY: usize = 2;
const RELAYED_MAX: usize = 6;
/// The best [`address_rank`].
const OUTBOUND_RANK: u8 = 0;

/// The addresses that parse. The others are invalid or come from a newer release, and are skipped.
pub fn parse_addresses(addresses: &[String]) -> Vec<Multiaddr> {
    addresses.iter().filter_map(|address| address.parse().ok()).collect()
}

/// The addresses that this node advertises: announced ones, then listen addresses, then relayed ones. Among listen
/// addresses, the outbound interface comes first and loopback last.
pub fn own_addresses(gossip: &Handle, announced: &[Multiaddr]) -> Vec<String> {
    let listening = gossip.listen_addresses().to_vec();
    select_addresses(announced, listening, &outward_addresses()).iter().map(ToString::to_string).collect()
}

fn select_addresses(announced: &[Multiaddr], listening: Vec<Multiaddr>, outward: &[IpAddr]) -> Vec<Multiaddr> {
    let unannounced = listening.into_iter().filter(|address| !announced.contains(address) && !is_of_one_link(address));
    let (mut relayed, direct): (Vec<_>, Vec<_>) = unannounced.partition(|address| relay_of(address).is_some());
    let (mut direct, others): (Vec<_>, Vec<_>) =
        direct.into_iter().partition(|address| address_rank(address, outward) == OUTBOUND_RANK);
    // Rank the other addresses, so that container bridges do not push a second network card or a VPN off the list.
    direct.extend(rank_addresses(others));
    relayed.sort_by_key(|address| !is_global(address));
    let mut relays = BTreeMap::<_, usize>::new();
    relayed.retain(|address| {
        let count = relays.entry(relay_of(address)).or_default();
        *count += 1;
        *count <= ADDRESSES_PER_RELAY
    });
    relayed.truncate(RELAYED_MAX);
    // Put port 443 first within each rank, because it passes the most firewalls and invites list only the first few
    // addresses.
    direct.sort_by_key(|address| (address_rank(address, outward), !address.to_string().ends_with("/tcp/443")));
    // Omit `::1` unless it is the only address. A peer without IPv6 would fail to dial it, and would blame its own
    // network.
    let is_loopback = |address: &Multiaddr| address.to_string().starts_with("/ip6/::1/");
    if !direct.iter().all(is_loopback) {
        direct.retain(|address| !is_loopback(address));
    }
    let direct = announced.iter().cloned().chain(direct).take(ADDRESSES_MAX - relayed.len());
    direct.chain(relayed).collect()
}

/// Ranks an address for use by other machines, lowest first: outbound interface, others such as bridges, link-local,
/// loopback.
fn address_rank(address: &Multiaddr, outward: &[IpAddr]) -> u8 {
    match address.to_string().split('/').nth(2).and_then(|ip| ip.parse().ok()) {
        Some(ip) if ip.is_loopback() => 3,
        Some(IpAddr::V4(ip)) if ip.is_link_local() => 2,
        Some(ip) if !outward.contains(&ip) => 1,
        _ => OUTBOUND_RANK,
    }
}

/// The state from which gossip's member list is derived.
#[derive(Default)]
struct AdmissionCache {
    /// The members that the log lists, and removed nodes that still vote or are in their grace period.
    members: BTreeMap<NodeId, (PeerId, Vec<Multiaddr>)>,
    /// End of each removed node's grace period.
    grace_deadlines: BTreeMap<NodeId, Instant>,
    /// Peers that other members vouched for but this node's log does not list yet, with their expiry times.
    vouched: BTreeMap<PeerId, Instant>,
}

impl AdmissionCache {
    /// Applies the log's current state, and returns the peers to admit.
    fn update(
        &mut self,
        state: &MeshState,
        voters: &BTreeSet<NodeId>,
        now: Instant,
    ) -> BTreeMap<PeerId, Vec<Multiaddr>> {
        let Self { members, grace_deadlines, .. } = self;
        let is_gone = |node: &NodeId| !state.members.contains_key(node) && !voters.contains(node);
        members.retain(|node, _| {
            if !is_gone(node) {
                return true;
            }
            // The grace period starts when the node is first found to be gone.
            let deadline = *grace_deadlines.entry(*node).or_insert(now + FAREWELL);
            now < deadline
        });
        grace_deadlines.retain(|node, _| members.contains_key(node) && is_gone(node));
        self.members.extend(state.members.iter().filter_map(|(&node, member)| {
            Some((node, (ids::peer_id(&member.peer)?, parse_addresses(&member.addresses))))
        }));
        let mut admitted: BTreeMap<_, _> = self.members.values().cloned().collect();
        self.vouched.retain(|peer, until| !admitted.contains_key(peer) && now < *until);
        admitted.extend(self.vouched.keys().map(|&peer| (peer, Vec::new())));
        admitted
    }

    /// When the next grace period or vouched admission ends.
    fn next_expiry(&self) -> Option<Instant> {
        self.grace_deadlines.values().chain(self.vouched.values()).min().copied()
    }

    /// Admits `peer` for [`VOUCH_TTL`] if other members vouch for it.
    async fn admit_if_vouched(&mut self, log: &Log, peer: PeerId) {
        if log.admits(&ids::peer_key(peer)).await {
            self.vouched.insert(peer, Instant::now() + VOUCH_TTL);
        }
    }

    /// Renews the expired admissions that are still vouched for, however long this node's log takes to catch up.
    async fn renew_vouched(&mut self, log: &Log) {
        let now = Instant::now();
        let expired: Vec<_> = self.vouched.iter().filter(|(_, until)| **until <= now).map(|(peer, _)| *peer).collect();
        for peer in expired {
            self.admit_if_vouched(log, peer).await;
        }
    }
}

/// Minimum interval between checks of gossiped addresses. This rate-limits dialling, because every new address is
/// dialled and a member could keep sending new ones.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The inputs of [`gossiped_addresses`], comparable without decoding.
fn facts_of_missing_members(peers: &Peers) -> impl PartialEq + use<> {
    let missed = peers.iter().filter(|(_, view)| view.liveness != Liveness::Up);
    missed.map(|(peer, view)| (*peer, view.facts.clone())).collect::<Vec<_>>()
}

/// The gossiped addresses of members that are not up.
fn gossiped_addresses(peers: &Peers) -> BTreeMap<PeerId, Vec<Multiaddr>> {
    let missed = peers.iter().filter(|(_, view)| view.liveness != Liveness::Up);
    missed.map(|(peer, view)| (*peer, advert::addresses_of(view))).filter(|(_, said)| !said.is_empty()).collect()
}

/// Puts the [gossiped addresses](gossiped_addresses) that the log lacks before the logged ones.
fn add_gossiped_addresses(admitted: &mut BTreeMap<PeerId, Vec<Multiaddr>>, peers: &Peers) {
    let said = gossiped_addresses(peers);
    for (peer, addresses) in admitted {
        let unlogged = said.get(peer).into_iter().flatten().filter(|address| !addresses.contains(address));
        *addresses = unlogged.chain(&*addresses).cloned().collect();
    }
}

/// Keeps gossip's member list in sync with the log, until the log stops.
///
/// There are three exceptions:
/// - A new node's log starts empty. Until it reaches the node's own admission, the members listed in the reply to its
///   join request stay admitted, so that they can replicate to it.
/// - A removed node stays admitted while it is a voter, so that it can take part in the configuration change.
/// - A node that was down may be called by a leader that joined meanwhile. After such an unauthorized attempt, the node
///   asks the members that it knows to vouch for the caller.
pub async fn follow(gossip: Handle, log: Log) {
    let mut state = log.state();
    let mut voters = log.voters();
    let mut unauthorized = gossip.unauthorized_attempts();
    let mut peers = gossip.peers();
    // The member list that gossip was last given.
    let mut told = BTreeMap::new();
    let mut cache = AdmissionCache::default();
    loop {
        let current = state.borrow_and_update().clone();
        let mut admitted = cache.update(&current, &voters.borrow_and_update(), Instant::now());
        let missed = facts_of_missing_members(&peers.borrow());
        add_gossiped_addresses(&mut admitted, &peers.borrow());
        let has_own_admission = current.next_node_id > log.node_id().0;
        let caught_up = has_own_admission || !told.is_empty();
        if caught_up && told != admitted {
            gossip.set_members(admitted.clone());
            told = admitted;
        }

        let addresses_changed = async {
            sleep_until(Instant::now() + ADDRESS_CHECK_INTERVAL).await;
            peers.wait_for(|peers| facts_of_missing_members(peers) != missed).await.map(drop)
        };
        let expiry = cache.next_expiry();
        let expired = sleep_until(expiry.unwrap_or_else(Instant::now));
        tokio::select! {
            changed = state.changed() => if changed.is_err() { return },
            changed = voters.changed() => if changed.is_err() { return },
            changed = addresses_changed => if changed.is_err() { return },
            attempt = unauthorized.recv() => match attempt {
                // Before its own admission, this node knows no member that could vouch.
                Ok(peer) if caught_up => cache.admit_if_vouched(&log, peer).await,
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            },
            () = expired, if expiry.is_some() => cache.renew_vouched(&log).await,
        }
    }
}

/// Stops this node, whose identity is `peer`, once it is no longer a member: it was removed, or was stopped while
/// leaving. The node keeps running for as long as it is a voter, since stopping earlier could break the quorum.
pub async fn stop_if_removed(log: Log, peer: Peer, lifecycle: Lifecycle) {
    let mut state = log.state();
    let node = log.node_id();
    // Look up the peer instead of the node id, because a readmitted node is still a member under a new id.
    let removed = state.wait_for(|state| state.next_node_id > node.0 && state.node_of(&peer).is_none());
    let is_removed = removed.await.is_ok();
    if is_removed && !lifecycle.is_leaving() {
        warn!("this node is no longer a member of the mesh, and stops as soon as the others have a quorum without it");
        log.vote_passed_on().await;
        let removal = state.borrow().removal_of(node).cloned();
        lifecycle.fail_as_removed(Removed(removal));
    }
    std::future::pending().await
}

/// Opens a node that started closed to the network, once the log has an invite that can be used or another member.
pub async fn open_for_invites(view: MeshView) {
    let mut state = view.watch_mesh();
    let expects_peers = state.wait_for(|state| {
        let mut invites = state.access.issuers.keys().filter_map(|verifier| state.invites.get(verifier));
        state.members.len() > 1
            || invites.any(|invite| !invite.revoked && invite.uses_left > 0 && invite.expires_at_ms > now_ms())
    });
    let expects_peers = expects_peers.await.is_ok();
    if expects_peers && let Err(error) = view.gossip().open_to_network().await {
        warn!(%error, "other machines cannot join this node");
    }
    std::future::pending().await
}

/// Keeps this node's member entry in the log up to date: a restart may have changed its name and addresses, or
/// interrupted its departure.
pub async fn keep_own_entry(view: MeshView, name: String, announced: Vec<Multiaddr>, departure: Departure) {
    let node = view.node();
    let mut state = view.watch_mesh();
    let mut listening = view.gossip().listen_address_changes();
    loop {
        listening.mark_unchanged();
        let addresses = own_addresses(view.gossip(), &announced);
        let known = state.borrow_and_update().members.get(&node).cloned();
        let mut is_current = true;
        if let Some(member) = known {
            if member.awaited || member.name != name || member.addresses != addresses {
                is_current &=
                    propose_entry_change(&view, Command::Readdress { node, name: name.clone(), addresses }).await;
            }
            if member.leaving {
                is_current &= match departure.try_lock() {
                    Ok(_guard) => propose_entry_change(&view, Command::Leaving { node, leaving: false }).await,
                    // A departure is in progress. Check again later, in case it fails.
                    Err(_) => false,
                };
            }
        }
        tokio::select! {
            changed = state.changed() => if changed.is_err() { return std::future::pending().await },
            changed = listening.changed() => if changed.is_err() { return std::future::pending().await },
            () = tokio::time::sleep(RETRY_DELAY), if !is_current => {}
        }
    }
}

/// Proposes a change to this node's entry. Returns false if it should be retried.
async fn propose_entry_change(view: &MeshView, command: Command) -> bool {
    match view.propose(command).await {
        Ok(_) => true,
        Err(ProposalError::Refused { refusal }) => {
            warn!(%refusal, "the log rejected a change to this node's entry");
            true
        }
        // No warning: status already reports a missing quorum, which can last for days.
        Err(ProposalError::NoQuorum { .. } | ProposalError::QuorumLost { .. }) => false,
        Err(error) => {
            warn!(%error, "this node's entry in the log is not up to date yet; retrying");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use coel_store::{Member, MemberInfo, Outcome, Presence, Timing, TokenHash, Transport, Unreachable};
    use futures::FutureExt;
    use futures::future::BoxFuture;

    use super::*;

    #[test]
    fn outbound_address_ranks_first_and_loopback_last() {
        let outward = ["192.168.1.20".parse().unwrap()];
        let mut addresses = ["127.0.0.1", "169.254.7.7", "172.17.0.1", "192.168.1.20"]
            .map(|ip| format!("/ip4/{ip}/tcp/4600").parse::<Multiaddr>().unwrap());
        let wanted: Vec<_> = addresses.iter().rev().cloned().collect();
        addresses.sort_by_key(|address| address_rank(address, &outward));
        assert_eq!(addresses, wanted[..]);
        assert_eq!(address_rank(&"/dns4/attic.example/tcp/1".parse().unwrap(), &outward), 0);
    }

    #[test]
    fn container_bridges_do_not_displace_a_vpn_address() {
        let at = |ip: &str| format!("/ip4/{ip}/tcp/4600").parse::<Multiaddr>().unwrap();
        let bridges = (0..40).map(|nth| at(&format!("10.{nth}.0.1")));
        let listening = bridges.chain([at("100.64.3.7"), at("192.168.1.20")]).collect();
        let told = select_addresses(&[], listening, &["192.168.1.20".parse().unwrap()]);
        assert_eq!(told[..2], [at("192.168.1.20"), at("100.64.3.7")]);
        assert_eq!(told.len(), ADDRESSES_MAX);
    }

    #[test]
    fn port_443_is_listed_first() {
        let [usual, https] =
            [4600, 443].map(|port| format!("/ip4/203.0.113.1/tcp/{port}").parse::<Multiaddr>().unwrap());
        assert_eq!(select_addresses(&[], vec![usual.clone(), https.clone()], &[]), [https, usual]);
    }

    #[test]
    fn relayed_addresses_are_limited_and_listed_after_direct_ones() {
        let [near, far] = [PeerId::random(), PeerId::random()];
        let at = |text: String| text.parse::<Multiaddr>().unwrap();
        let through = |ip: &str, relay| at(format!("/ip4/{ip}/tcp/1/p2p/{relay}/p2p-circuit"));
        let direct: Vec<_> = (0..ADDRESSES_MAX).map(|port| at(format!("/ip4/192.168.1.20/tcp/{port}"))).collect();
        let relayed = [("10.0.0.1", near), ("10.0.0.2", near), ("203.0.113.1", near), ("203.0.113.2", far)];
        let relayed = relayed.map(|(ip, relay)| through(ip, relay));
        let told = select_addresses(&[], [&relayed[..], &[at("/ip6/::1/tcp/1".into())], &direct].concat(), &[]);
        let wanted = [&direct[..ADDRESSES_MAX - 3], &relayed[2..], &relayed[..1]].concat();
        assert_eq!(told, wanted);
        let loopback = vec![at("/ip6/::1/tcp/1".into())];
        assert_eq!(select_addresses(&[], loopback.clone(), &[]), loopback, "there is no other");
    }

    #[test]
    fn removed_voters_and_vouched_peers_are_admitted_temporarily() {
        let [one, two, stranger] = [PeerId::random(), PeerId::random(), PeerId::random()];
        let member =
            |peer| Member { peer: ids::peer_key(peer), name: String::new(), addresses: vec![], ..Member::default() };
        let mut state =
            MeshState { members: [(NodeId(1), member(one)), (NodeId(2), member(two))].into(), ..MeshState::default() };
        let mut cache = AdmissionCache::default();
        let voters = BTreeSet::from([NodeId(1), NodeId(2)]);
        let now = Instant::now();
        cache.vouched.insert(stranger, now + VOUCH_TTL);
        let admitted = |cache: &mut AdmissionCache, state: &MeshState, voters: &BTreeSet<NodeId>, now| {
            cache.update(state, voters, now).into_keys().collect::<BTreeSet<_>>()
        };
        let later = now + FAREWELL;
        assert_eq!(admitted(&mut cache, &state, &voters, now), BTreeSet::from([one, two, stranger]));
        state.members.remove(&NodeId(2));
        state.members.insert(NodeId(3), member(stranger));
        assert_eq!(
            admitted(&mut cache, &state, &voters, later),
            BTreeSet::from([one, two, stranger]),
            "it still votes"
        );
        assert!(cache.vouched.is_empty(), "the log knows it now");
        let rest = BTreeSet::from([NodeId(1)]);
        assert_eq!(
            admitted(&mut cache, &state, &rest, later),
            BTreeSet::from([one, two, stranger]),
            "it must still receive its removal"
        );
        assert_eq!(admitted(&mut cache, &state, &rest, later + FAREWELL), BTreeSet::from([one, stranger]));
        assert!(cache.grace_deadlines.is_empty());
    }

    /// An in-process transport from one member to the others.
    struct LocalTransport {
        own: Peer,
        logs: Arc<Mutex<Vec<(Peer, Log)>>>,
    }

    impl Transport for LocalTransport {
        fn call(&self, to: Peer, _: NodeId, rpc: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>> {
            let logs = self.logs.lock().unwrap();
            let there = logs.iter().find(|(peer, _)| *peer == to).map(|(_, log)| log.clone());
            let from = self.own.clone();
            async move {
                let there = there.ok_or_else(|| Unreachable("nobody is there".into()))?;
                Ok(there.handle(from, rpc).await)
            }
            .boxed()
        }
    }

    #[tokio::test]
    async fn removed_node_stops_with_a_remedy() {
        let folder = tempfile::tempdir().unwrap();
        let (one, two) = (Peer(vec![1]), Peer(vec![2]));
        let logs = Arc::default();
        let transport = |own: &Peer| Arc::new(LocalTransport { own: own.clone(), logs: Arc::clone(&logs) });
        let me = MemberInfo { peer: one.clone(), name: "attic".into(), addresses: vec![] };
        let first = Log::create(folder.path().join("1"), me, transport(&one), Timing::default()).await.unwrap();
        logs.lock().unwrap().push((one.clone(), first.clone()));
        let token = TokenHash::of(b"cellar");
        let joins = Command::Join {
            peer: two.clone(),
            name: "cellar".into(),
            addresses: vec![],
            token,
            now_ms: 1,
            anew: false,
            speaks: true,
        };
        let deadline = Duration::from_secs(60);
        for command in [Command::Invite { token, uses: 1, expires_at_ms: 2 }, joins] {
            assert!(!matches!(first.propose(command, deadline).await.unwrap(), Outcome::Refused(_)));
        }
        let (node, welcome) = (NodeId(2), [(NodeId(1), one)].into());
        let joined =
            Log::join(folder.path().join("2"), node, first.mesh_id(), welcome, transport(&two), Timing::default());
        let second = joined.await.unwrap();
        logs.lock().unwrap().push((two.clone(), second.clone()));
        first.reconcile(Presence::default()).await.unwrap();
        let mut state = second.state();
        state.wait_for(|state| state.members.contains_key(&node)).await.unwrap();

        let lifecycle = Lifecycle::default();
        let stopping = stop_if_removed(second.clone(), two, lifecycle.clone());
        let removed = async {
            first.propose(Command::Forget { node }, deadline).await.unwrap();
            lifecycle.stopping().cancelled().await;
        };
        tokio::select! {
            biased;
            () = stopping => panic!("the log has not stopped"),
            () = removed => {}
        }
        let why = lifecycle.fatal().expect("it says why");
        assert!(why.contains("attic removed it with `coel forget`") && why.contains("coel join INVITE"), "{why}");
        logs.lock().unwrap().clear();
        first.shutdown().await;
        second.shutdown().await;
    }
}
