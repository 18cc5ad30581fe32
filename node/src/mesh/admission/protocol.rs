//! The client and server of the admission handshake.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coel_gossip::{
    DialError, Frame, FrameStream, Handle, Incoming, Multiaddr, OpenError, PeerId, Protocol, StreamError, relay_of,
};
use coel_os::sync::lock;
use coel_store::cbor::CborError;
use coel_store::{Command, Log, Member, MeshId, MeshState, NodeId, Outcome, Removal, cbor};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::handshake::{
    ADDRESSES_MAX, Exclusion, Greeted, Handshake, MESSAGE_BYTES_MAX, Message, Newcomer, Rejection, accept_hello,
};
use super::invite::Invite;
use super::slots::Slots;
use super::verifier::Signature;
use crate::mesh::membership::members;
use crate::mesh::{MeshView, ProposalError, now_ms};
use crate::util::ids;
use crate::util::removed::Removed;

/// The only protocol that is open to non-members.
pub const PROTOCOL: Protocol = Protocol::new("/coel/join/1", MESSAGE_BYTES_MAX as u32 + 64);
/// Timeout for one message.
const MESSAGE_DEADLINE: Duration = Duration::from_secs(10);
/// Time a host waits for an invite issued by another member to reach its log.
const INVITE_DEADLINE: Duration = Duration::from_secs(2);
/// Timeout for the host's verdict, which includes a Raft proposal.
const WELCOME_DEADLINE: Duration = Duration::from_secs(20);
/// Timeout for each step of a membership query.
const MEMBERSHIP_QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which a joiner keeps retrying busy or unresponsive members.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The mean delay between those attempts.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The time for which only TCP is dialled. The first connection stays in use after the join, so TCP is preferred over
/// QUIC. TCP reports a killed peer process at once, and the kernel handles its ACKs without waking the process.
const TCP_HEAD_START: Duration = Duration::from_millis(500);

/// Minimum interval between warnings about refused peers, so that repeated attempts cannot fill the disk.
const WARN_INTERVAL: Duration = Duration::from_secs(1);

/// The refusal that means [`Membership::Unknown`]. It is part of the protocol.
const NO_RECORD: &str = "the mesh's log has no record of this node";

/// Maximum size of an encoded [`Removal`], which has an identity and a label.
const REMOVAL_BYTES_MAX: usize = 1024;

/// Number of members that an invite lists besides its issuer, and of addresses for each.
const FALLBACK_MEMBERS: usize = 3;
const ADDRESSES_PER_FALLBACK: usize = 2;

/// Why a node was not admitted.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// No member answered at the invite's addresses.
    #[error(
        "no member responds at the invite's addresses: {why}. Start the node that issued it, and allow its port in \
         the firewall\nTried {tried}. With --verbose, the log has the error of each"
    )]
    Unreachable { tried: String, why: String },
    /// Members answered, but could not admit any node.
    #[error("members respond at the invite's addresses, but could not admit this node for {} \
             s: {why}", tried_for.as_secs())]
    Busy { tried_for: Duration, why: String },
    /// The mesh refused the node.
    #[error("the mesh refused: {0}")]
    Refused(String),
    /// The peer violated the protocol.
    #[error("the handshake failed: {0}")]
    Broken(String),
}

/// The result of a successful join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admitted {
    /// Its id in the log.
    pub node: NodeId,
    /// The members, itself included.
    pub members: Vec<Greeted>,
}

/// Why a message of the handshake was not sent or received.
#[derive(Debug, thiserror::Error)]
enum ExchangeError {
    #[error(transparent)]
    Open(#[from] Box<OpenError>),
    #[error(transparent)]
    Stream(#[from] Box<StreamError>),
    #[error("timed out")]
    TimedOut,
    #[error("the peer closed the connection")]
    Closed,
    #[error(transparent)]
    Malformed(#[from] CborError),
}

/// Why a host does not admit a peer. The message is sent to the peer.
#[derive(Debug, thiserror::Error)]
enum AdmitError {
    /// The handshake broke off before the peer had proved an invite.
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error(transparent)]
    RefusedByLog(ProposalError),
    #[error("{0}; try again when the mesh has a quorum")]
    Uncommitted(ProposalError),
    #[error("the log answered {0:?}")]
    UnexpectedOutcome(Outcome),
    #[error(transparent)]
    WelcomeUnsent(ExchangeError),
}

impl AdmitError {
    /// Whether a retry, here or at another member, may succeed.
    fn is_temporary(&self, has_leader: bool) -> bool {
        match self {
            // Without a leader, this node's log may be missing the invite.
            Self::Exchange(_) | Self::Rejected(_) => !has_leader,
            Self::Uncommitted(_) => true,
            Self::RefusedByLog(_) | Self::UnexpectedOutcome(_) | Self::WelcomeUnsent(_) => false,
        }
    }
}

/// Serves the handshake until the swarm stops.
pub(crate) async fn serve(mut incoming: Incoming, view: MeshView) {
    let host = Arc::new(Host { view, slots: Mutex::default(), warned_at: Mutex::default() });
    while let Some((peer_id, stream)) = incoming.next().await {
        let slot = lock(&host.slots).take(peer_id);
        tokio::spawn(host.clone().serve_peer(peer_id, stream, slot));
    }
}

/// The state that a member's handshakes share.
struct Host {
    view: MeshView,
    slots: Mutex<Slots>,
    /// The time of the last warning about a refused peer.
    warned_at: Mutex<Option<Instant>>,
}

impl Host {
    /// Runs one handshake. The peer holds `slot` until its proof has been checked.
    async fn serve_peer(self: Arc<Self>, peer_id: PeerId, mut stream: FrameStream, slot: CancellationToken) {
        let Some(proven) = slot.run_until_cancelled(receive_proof(&mut stream, peer_id, &self.view)).await else {
            // A newer handshake has taken this slot. Closing without a reply makes the peer retry.
            return;
        };
        lock(&self.slots).release(peer_id, &slot);
        let admitted = match proven {
            Ok(Some(join)) => admit(&mut stream, &self.view, join).await,
            Ok(None) => return,
            Err(error) => Err(error),
        };
        match admitted {
            Ok(node) => info!(peer = %peer_id, %node, "admitted"),
            Err(error) => self.refuse(&mut stream, peer_id, error).await,
        }
        let _ = timeout(MESSAGE_DEADLINE, stream.close()).await;
    }

    async fn refuse(&self, stream: &mut FrameStream, peer_id: PeerId, error: AdmitError) {
        let reason = error.to_string();
        let for_now = error.is_temporary(self.view.leader().is_some());
        if self.take_warning_turn() {
            warn!(peer = %peer_id, reason, "not admitted");
        }
        let _ = send_message(stream, &Message::Refused { reason, for_now }).await;
    }

    /// Returns true at most once per [`WARN_INTERVAL`].
    fn take_warning_turn(&self) -> bool {
        let mut warned_at = lock(&self.warned_at);
        let is_due = warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL);
        if is_due {
            *warned_at = Some(Instant::now());
        }
        is_due
    }
}

/// Runs the handshake up to the proof, and returns the command that admits the peer. `None` if the peer only sent a
/// membership query.
async fn receive_proof(
    stream: &mut FrameStream,
    peer_id: PeerId,
    view: &MeshView,
) -> Result<Option<Command>, AdmitError> {
    let mesh = view.log().mesh_id();
    let hello = receive_message(stream, MESSAGE_DEADLINE).await?;
    if let Message::Missed { mesh: former_mesh, node } = hello {
        let reply = membership_reply(view, peer_id, former_mesh, node);
        send_with_header(stream, encoded_removal(view, peer_id, node), &reply).await?;
        // Wait for the peer to read the reply and close the stream.
        let _ = receive_message(stream, MESSAGE_DEADLINE).await;
        return Ok(None);
    }
    accept_hello(&hello, mesh, &view.mesh())?;

    let handshake = Handshake { mesh, joiner: peer_id, host: view.gossip().local_peer_id(), nonce: rand::random() };
    send_message(stream, &Message::Challenge { nonce: handshake.nonce }).await?;
    let (header, answer) = receive_with_header(stream, MESSAGE_DEADLINE).await?;
    let signature = Signature::decode(&header);
    let invite = |state: &MeshState| handshake.proven_invite(signature, state);

    // An invite that another member has just issued may not have replicated yet.
    let _ = timeout(INVITE_DEADLINE, view.watch_mesh().wait_for(|state| invite(state).is_some())).await;
    let state = view.mesh();
    Ok(Some(handshake.admission(answer, invite(&state), &state, now_ms())?))
}

/// The reply to the membership query of `peer_id`, which was `node` of `mesh`.
fn membership_reply(view: &MeshView, peer_id: PeerId, mesh: MeshId, node: NodeId) -> Message {
    let voters = view.log().voters().borrow().clone();
    let state = view.mesh();
    let peer = ids::peer_key(peer_id);
    let why = Exclusion::of(&state, &voters, mesh, node, &peer);
    // Without a leader, this node's log may simply be behind.
    let is_current = view.is_member(&state) && view.leader().is_some();
    let is_known = state.node_of(&peer).is_some() || view.log().peers().values().any(|known| *known == peer);
    if why.is_none() && state.mesh == mesh && is_current && !is_known {
        Message::Refused { reason: NO_RECORD.into(), for_now: false }
    } else {
        Message::Excluded { why }
    }
}

/// The log's record of the removal of `node`, for the peer that it was. Empty for any other.
fn encoded_removal(view: &MeshView, peer_id: PeerId, node: NodeId) -> Vec<u8> {
    let state = view.mesh();
    let removal = state.removal_of(node).filter(|removal| removal.peer == ids::peer_key(peer_id));
    removal.map(|removal| cbor::to_vec(removal).expect("a removal is plain data")).unwrap_or_default()
}

/// Commits the join, and sends the welcome.
async fn admit(stream: &mut FrameStream, view: &MeshView, join: Command) -> Result<NodeId, AdmitError> {
    let node = match view.propose(join).await {
        Ok(Outcome::Joined { node }) => node,
        Ok(other) => return Err(AdmitError::UnexpectedOutcome(other)),
        Err(error @ ProposalError::Refused { .. }) => return Err(AdmitError::RefusedByLog(error)),
        Err(error) => return Err(AdmitError::Uncommitted(error)),
    };
    let members = welcome_members(view.log(), node).await;
    send_message(stream, &Message::Welcome { node, members }).await.map_err(AdmitError::WelcomeUnsent)?;
    Ok(node)
}

/// The member list, after waiting for this node to apply the admission.
async fn welcome_members(log: &Log, newcomer: NodeId) -> Vec<Greeted> {
    let mut state = log.state();
    let applied = state.wait_for(|state| state.members.contains_key(&newcomer));
    // A follower applies the admission shortly after the leader. After a timeout the list may be incomplete, and the
    // joiner learns the other members from the log.
    let _ = timeout(MESSAGE_DEADLINE, applied).await;
    Greeted::all(log)
}

/// The result of one join attempt.
enum Attempt {
    Admitted(Admitted),
    /// A retry, here or at another member, may succeed.
    Retry(String),
    /// No member answered.
    NoResponse(DialError),
}

/// Asks the mesh of `invite` to admit this node. Retries for 30 s if members are busy or silent, but fails at once if
/// every address refuses the connection.
///
/// # Errors
/// [`JoinError`]; nothing was written on this side.
pub async fn join(gossip: &Handle, invite: &Invite, me: Newcomer) -> Result<Admitted, JoinError> {
    let begun = Instant::now();
    let mut asked = BTreeSet::new();
    let mut busy_reason = None;
    let mut dial_error = None;
    loop {
        match try_join(gossip, invite, me.clone(), &mut asked).await? {
            Attempt::Admitted(admitted) => return Ok(admitted),
            Attempt::Retry(reason) => {
                debug!(reason, "no member has admitted this node yet");
                busy_reason = Some(reason);
            }
            Attempt::NoResponse(error) if busy_reason.is_none() && !error.is_retryable() => {
                return Err(unreachable_at(invite, &error));
            }
            Attempt::NoResponse(error) => {
                let is_first_attempt = busy_reason.is_none() && dial_error.is_none();
                if is_first_attempt {
                    info!(%error, "no member has responded yet; retrying for {} s", JOIN_TIMEOUT.as_secs());
                }
                dial_error = Some(error);
            }
        }
        if begun.elapsed() > JOIN_TIMEOUT {
            return Err(match (busy_reason, dial_error) {
                (None, Some(error)) => unreachable_at(invite, &error),
                (why, _) => JoinError::Busy { tried_for: JOIN_TIMEOUT, why: why.unwrap_or_default() },
            });
        }
        sleep(RETRY_DELAY.mul_f64(rand::random_range(0.5..1.5))).await;
    }
}

/// Makes one join attempt, rotating through the invite's members. Retrying is safe: a joiner whose welcome message was
/// lost gets the same id again.
async fn try_join(
    gossip: &Handle,
    invite: &Invite,
    me: Newcomer,
    asked: &mut BTreeSet<PeerId>,
) -> Result<Attempt, JoinError> {
    let host = match dial_preferring_tcp(gossip, next_addresses(invite, asked)).await {
        Ok(host) => host,
        Err(error) => {
            asked.clear();
            return Ok(Attempt::NoResponse(error));
        }
    };
    asked.insert(host);
    match ask_to_join(gossip, host, invite, me).await {
        Ok(Message::Welcome { node, members }) => Ok(Attempt::Admitted(Admitted { node, members })),
        Ok(Message::Refused { reason, for_now: true }) => Ok(Attempt::Retry(reason)),
        Ok(Message::Refused { reason, for_now: false }) => Err(JoinError::Refused(reason)),
        Ok(_) => Err(JoinError::Broken("expected Welcome".into())),
        Err(error) => Ok(Attempt::Retry(error.to_string())),
    }
}

/// The invite's addresses, without those of the members that were `asked`. Once all have been asked, it starts over.
fn next_addresses(invite: &Invite, asked: &mut BTreeSet<PeerId>) -> Vec<Multiaddr> {
    // An address that names no peer is the issuer's. `with_p2p` hands back unchanged one that names another member.
    let with_peer = |address: &Multiaddr| address.clone().with_p2p(invite.peer).unwrap_or_else(|address| address);
    let all: Vec<Multiaddr> = invite.addresses.iter().map(with_peer).collect();
    let is_unasked = |address: &&Multiaddr| !asked.iter().any(|peer| address.to_string().ends_with(&peer.to_string()));
    let unasked: Vec<_> = all.iter().filter(is_unasked).cloned().collect();
    if unasked.is_empty() {
        asked.clear();
        return all;
    }
    unasked
}

/// Connects to the first peer that answers, and gives TCP a [head start](TCP_HEAD_START).
async fn dial_preferring_tcp(gossip: &Handle, addresses: Vec<Multiaddr>) -> Result<PeerId, DialError> {
    let tcp: Vec<_> =
        addresses.iter().filter(|address| address.protocol_stack().any(|it| it == "tcp")).cloned().collect();
    let has_both_transports = !tcp.is_empty() && tcp.len() < addresses.len();
    if has_both_transports {
        // Ignore the result: the dial below reuses this connection, or reports why there is none.
        let _ = gossip.dial(tcp, None, TCP_HEAD_START).await;
    }
    gossip.dial(addresses, None, WELCOME_DEADLINE).await
}

/// Runs the joiner's side of the handshake, and returns the host's last message.
async fn ask_to_join(gossip: &Handle, host: PeerId, invite: &Invite, me: Newcomer) -> Result<Message, ExchangeError> {
    let mut stream = gossip.open(host, PROTOCOL).await.map_err(Box::new)?;
    send_message(&mut stream, &Message::hello(invite.mesh)).await?;
    let answer = receive_message(&mut stream, MESSAGE_DEADLINE).await?;
    let Message::Challenge { nonce } = answer else { return Ok(answer) };
    let handshake = Handshake { mesh: invite.mesh, joiner: gossip.local_peer_id(), host, nonce };
    send_with_header(&mut stream, handshake.sign(&invite.token).encode(), &Message::proof(me)).await?;
    receive_message(&mut stream, WELCOME_DEADLINE).await
}

fn unreachable_at(invite: &Invite, error: &DialError) -> JoinError {
    info!(%error, "no member has responded");
    let without_peer = |address: &Multiaddr| address.to_string().split("/p2p/").next().unwrap_or_default().to_owned();
    let tried = Vec::from_iter(BTreeSet::from_iter(invite.addresses.iter().map(without_peer))).join(", ");
    let why = match error {
        DialError::Failed { refused: true, .. } => "its node does not listen there".to_owned(),
        DialError::Failed { refused: false, .. } => "no connection succeeded".to_owned(),
        DialError::NoAddress | DialError::TimedOut { .. } | DialError::ShutDown => error.to_string(),
    };
    JoinError::Unreachable { tried, why }
}

async fn send_message(stream: &mut FrameStream, message: &Message) -> Result<(), ExchangeError> {
    send_with_header(stream, Vec::new(), message).await
}

async fn send_with_header(stream: &mut FrameStream, header: Vec<u8>, message: &Message) -> Result<(), ExchangeError> {
    let frame = Frame::new(header, cbor::to_vec(message).expect("messages are plain data"));
    let sent = timeout(MESSAGE_DEADLINE, stream.send(&frame)).await.map_err(|_| ExchangeError::TimedOut)?;
    Ok(sent.map_err(Box::new)?)
}

async fn receive_message(stream: &mut FrameStream, deadline: Duration) -> Result<Message, ExchangeError> {
    receive_with_header(stream, deadline).await.map(|(_, message)| message)
}

async fn receive_with_header(stream: &mut FrameStream, deadline: Duration) -> Result<(Bytes, Message), ExchangeError> {
    let received = timeout(deadline, stream.recv()).await.map_err(|_| ExchangeError::TimedOut)?;
    let frame = received.map_err(Box::new)?.ok_or(ExchangeError::Closed)?;
    Ok((frame.header, cbor::from_slice(&frame.payload, MESSAGE_BYTES_MAX)?))
}

/// This node's membership according to another member's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Membership {
    Excluded(Exclusion),
    /// The member follows a leader, and its log never admitted this node.
    Unknown,
    /// The member knows this node, or cannot tell.
    Undisputed,
}

impl Membership {
    fn from_reply(reply: &Message) -> Option<Self> {
        match reply {
            Message::Excluded { why } => Some(why.map_or(Self::Undisputed, Self::Excluded)),
            // Other refusals are inconclusive: an older release refuses the query itself.
            Message::Refused { reason, .. } if reason == NO_RECORD => Some(Self::Unknown),
            _ => None,
        }
    }
}

/// Asks a member about this node's membership, which works even if the member refuses this node's other traffic. `None`
/// if there is no conclusive reply.
pub(crate) async fn ask_membership(view: &MeshView, member: &Member) -> Option<Membership> {
    let (_, reply) = query_membership(view, member).await?;
    Membership::from_reply(&reply)
}

/// Asks a member whether this node was removed, and by whom. `None` unless it says so.
pub(crate) async fn ask_removal(view: &MeshView, member: &Member) -> Option<Removed> {
    let (header, reply) = query_membership(view, member).await?;
    let is_removed = Membership::from_reply(&reply) == Some(Membership::Excluded(Exclusion::Removed));
    is_removed.then(|| Removed(cbor::from_slice::<Removal>(&header, REMOVAL_BYTES_MAX).ok()))
}

async fn query_membership(view: &MeshView, member: &Member) -> Option<(Bytes, Message)> {
    let gossip = view.gossip();
    let log = view.log();
    let addresses = members::parse_addresses(&member.addresses);
    let host = gossip.dial(addresses, Some(ids::peer_id(&member.peer)?), MEMBERSHIP_QUERY_TIMEOUT).await.ok()?;
    let mut stream = timeout(MEMBERSHIP_QUERY_TIMEOUT, gossip.open(host, PROTOCOL)).await.ok()?.ok()?;
    send_message(&mut stream, &Message::Missed { mesh: log.mesh_id(), node: log.node_id() }).await.ok()?;
    receive_with_header(&mut stream, MEMBERSHIP_QUERY_TIMEOUT).await.ok()
}

/// Splits addresses into relayed and direct ones.
fn split_relayed(addresses: &[String]) -> (Vec<Multiaddr>, Vec<Multiaddr>) {
    members::parse_addresses(addresses).into_iter().partition(|address| relay_of(address).is_some())
}

/// Creates an invite that lists this node and some other live members. Commit it to the log before handing it out.
pub(crate) fn new_invite(view: &MeshView) -> Invite {
    let state = view.mesh();
    let own = view.node();
    let down = view.down();
    let listening = members::own_addresses(view.gossip(), &[]);
    // This node's member entry also has its announced addresses. They go first, so that truncation never drops them.
    let mut addresses = state.members.get(&own).map(|member| member.addresses.clone()).unwrap_or_default();
    addresses.retain(|address| !listening.contains(address));
    addresses.extend(listening);
    let (relayed, mut addresses) = split_relayed(&addresses);
    addresses.truncate(ADDRESSES_MAX);
    let relays: BTreeSet<_> = relayed.iter().filter_map(relay_of).collect();
    let others = state.members.iter().filter(|(node, member)| **node != own && !down.contains(node) && !member.awaited);
    let others = others.filter_map(|(_, member)| Some((ids::peer_id(&member.peer)?, split_relayed(&member.addresses))));
    let mut others: Vec<_> = others.collect();
    // A joiner cannot use a relay until it is a member, but any member can admit it. So list this node's relays first
    // among the fallback members, since they are directly reachable even if this node is not.
    others.sort_by_key(|(peer, (relayed, _))| (!relays.contains(peer), !relayed.is_empty()));
    for (peer, (_, direct)) in others.into_iter().take(FALLBACK_MEMBERS) {
        let best = direct.into_iter().take(ADDRESSES_PER_FALLBACK);
        addresses.extend(best.filter_map(|address| address.with_p2p(peer).ok()));
    }
    Invite { mesh: view.log().mesh_id(), token: rand::random(), peer: view.gossip().local_peer_id(), addresses }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_no_record_refusal_means_that_a_node_is_unknown() {
        let refused =
            |reason: &str| Membership::from_reply(&Message::Refused { reason: reason.into(), for_now: false });
        assert_eq!([NO_RECORD, "expected Hello", "timed out"].map(refused), [Some(Membership::Unknown), None, None]);
    }
}
