//! The admission handshake's messages and challenge-response proof, without I/O.
//!
//! ```text
//! joiner                                  host (any member)
//!   Hello { version, mesh }          ─►
//!                                    ◄─   Challenge { nonce }
//!   Proof { name, ... }              ─►   finds the matching invite; commits the join, which spends one use
//!                                    ◄─   Welcome { node, members }  or  Refused { reason }
//! ```
//!
//! The frame of `Proof` has a signature as its header, which proves an invite that the log has a verifier of.
//!
//! A former member whose connections are rejected uses the same protocol to ask why. It sends `Missed`, and the host
//! replies with `Excluded`. The header of that frame has the log's record of the removal, if there is one.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use coel_gossip::PeerId;
use coel_store::{Command, Invite, Log, MeshId, MeshState, NodeId, Peer, Refusal, TokenHash};
use humantime::{Rfc3339Timestamp, format_rfc3339_seconds};
use serde::{Deserialize, Serialize};

use super::formats::{self, VersionMismatch};
use super::verifier::Signature;
use crate::config::NAME_BYTES_MAX;
use crate::util::ids;

/// The handshake version. Version 1 did not carry a version string.
pub const VERSION: u32 = 2;
/// Maximum message size. The largest message is the member list.
pub const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Maximum number of addresses that a joining node may register.
pub(crate) const ADDRESSES_MAX: usize = 16;

/// The refusal for a node that asks for a mesh which has since been recovered.
const MESH_RECOVERED: &str = "the mesh was recovered without its other members; ask for an invite to the recovered mesh \
     (coel invite), and use it here (coel join INVITE)";

const CONTEXT: &[u8] = b"coel admission 1";

/// A handshake message, in either direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Joiner: the mesh to join, and its version string.
    Hello {
        version: u32,
        mesh: MeshId,
        /// Version 1 has none, and must still be told why it is refused.
        #[serde(default)]
        speaks: String,
    },
    /// Host: the nonce that the proof must cover.
    Challenge {
        #[serde(with = "serde_bytes")]
        nonce: [u8; 32],
    },
    /// Joiner: the details for its member entry.
    Proof {
        /// Unused, but hosts of release `aa6ffddd` require the field.
        #[serde(with = "serde_bytes")]
        proof: [u8; 32],
        name: String,
        addresses: Vec<String>,
        /// The mesh that the joiner's data folder belongs to.
        former: Option<MeshId>,
        /// The joiner has no log of this mesh. If it is already a member, that means it has lost its log.
        anew: bool,
    },
    /// Host: the joiner's node id and the member list.
    Welcome { node: NodeId, members: Vec<Greeted> },
    /// Host: the joiner is not admitted.
    Refused {
        reason: String,
        /// The refusal is temporary: a retry, here or at another member, may succeed. Version 1 omits it.
        #[serde(default)]
        for_now: bool,
    },
    /// Former member: asks why it is rejected, giving the mesh and node id that it had.
    Missed { mesh: MeshId, node: NodeId },
    /// Host: the reason for the exclusion, if the host's log has one.
    Excluded { why: Option<Exclusion> },
}

/// Why a host rejects a joiner's hello or proof. The message is sent to the joiner.
#[derive(Debug, thiserror::Error)]
pub enum Rejection {
    #[error("expected Hello")]
    ExpectedHello,
    #[error("admission version {theirs}; this node uses version {VERSION}: run the same release of coel on all nodes")]
    HandshakeVersion { theirs: u32 },
    #[error(transparent)]
    OtherRelease(#[from] VersionMismatch),
    #[error("{MESH_RECOVERED}")]
    MeshRecovered,
    /// The message does not reveal the mesh id, because the peer is unauthenticated.
    #[error("the invite is for another mesh")]
    OtherMesh,
    #[error("expected Proof")]
    ExpectedProof,
    #[error("a node must have a name of 1 to {NAME_BYTES_MAX} bytes and at most {ADDRESSES_MAX} addresses")]
    InvalidEntry,
    #[error("this mesh knows no such invite; ask a member for a new one with `coel invite`")]
    UnknownInvite,
    #[error(
        "the node belongs to mesh {former}, and this mesh was not recovered from that one; leave it first \
         (coel leave), or use another data folder (--data)"
    )]
    ForeignFolder { former: MeshId },
    #[error("{}; {}", Refusal::RevokedInvite, invite_remedy())]
    RevokedInvite,
    /// The message has both times, so that the user can spot clock skew.
    #[error(
        "the invite expired at {}, and by this member's clock it is {}; {}",
        timestamp(*.expires_at_ms), timestamp(*.now_ms), invite_remedy()
    )]
    ExpiredInvite { expires_at_ms: u64, now_ms: u64 },
    #[error("{}; {}", Refusal::UsedUpInvite, invite_remedy())]
    UsedUpInvite,
}

fn invite_remedy() -> &'static str {
    Refusal::UsedUpInvite.remedy()
}

fn timestamp(unix_ms: u64) -> Rfc3339Timestamp {
    format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(unix_ms))
}

/// Why a former member is no longer part of the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Exclusion {
    /// An operator recovered the mesh on another node.
    #[error("{MESH_RECOVERED}")]
    Succeeded,
    /// The node was removed and is no longer a voter.
    #[error("this node was removed from the mesh; `coel join INVITE` on its data folder readmits it")]
    Removed,
}

impl Exclusion {
    /// Host: why `peer`, formerly `node` of `mesh`, is excluded according to this log.
    ///
    /// A removal is final, because node ids are never reused. Returns `None` if this log does not know the member yet,
    /// because it lags or was restored from a backup.
    pub(crate) fn of(
        state: &MeshState,
        voters: &BTreeSet<NodeId>,
        mesh: MeshId,
        node: NodeId,
        peer: &Peer,
    ) -> Option<Self> {
        let was_admitted = state.mesh == mesh && node.0 < state.next_node_id;
        let is_gone = state.node_of(peer).is_none() && !state.members.contains_key(&node) && !voters.contains(&node);
        if state.follows(mesh) { Some(Self::Succeeded) } else { (was_admitted && is_gone).then_some(Self::Removed) }
    }
}

impl Message {
    /// Joiner: the opening message.
    pub fn hello(mesh: MeshId) -> Self {
        Self::Hello { version: VERSION, mesh, speaks: formats::spoken() }
    }

    /// Joiner: the answer to the challenge, which is sent with a signature.
    pub fn proof(Newcomer { name, addresses, former, anew }: Newcomer) -> Self {
        Self::Proof { proof: [0; 32], name, addresses, former, anew }
    }
}

/// The details that a joining node provides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Newcomer {
    /// Its display name.
    pub name: String,
    /// Its network addresses.
    pub addresses: Vec<String>,
    /// The mesh that the joiner's data folder belongs to, if any. If set, the host's mesh must have been recovered from
    /// it.
    pub former: Option<MeshId>,
    /// It has no log of the mesh that it joins.
    pub anew: bool,
}

/// A member, as listed in the welcome message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeted {
    /// Its id in the log.
    pub node: NodeId,
    /// Its network identity.
    pub peer: Peer,
    /// Its last known addresses.
    pub addresses: Vec<String>,
}

impl Greeted {
    /// All members in the log, and removed nodes that are still voters, since one of those may be the leader.
    pub fn all(log: &Log) -> Vec<Self> {
        let state = log.state().borrow().clone();
        let mut known = log.peers();
        known.extend(state.members.iter().map(|(&node, member)| (node, member.peer.clone())));
        let addresses = |node| state.members.get(&node).map(|member| member.addresses.clone()).unwrap_or_default();
        known.into_iter().map(|(node, peer)| Self { node, peer, addresses: addresses(node) }).collect()
    }
}

/// Host: validates the opening message.
pub fn accept_hello(hello: &Message, mesh: MeshId, state: &MeshState) -> Result<(), Rejection> {
    match hello {
        Message::Hello { version: VERSION, mesh: asked, speaks } if *asked == mesh => {
            Ok(formats::compare(speaks, "this node", "the mesh")?)
        }
        Message::Hello { version: VERSION, mesh: asked, .. } if state.follows(*asked) => Err(Rejection::MeshRecovered),
        Message::Hello { version: VERSION, .. } => Err(Rejection::OtherMesh),
        Message::Hello { version, .. } => Err(Rejection::HandshakeVersion { theirs: *version }),
        _ => Err(Rejection::ExpectedHello),
    }
}

/// The parameters of one handshake: the mesh, both peers and the host's nonce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handshake {
    pub mesh: MeshId,
    pub joiner: PeerId,
    pub host: PeerId,
    pub nonce: [u8; 32],
}

impl Handshake {
    /// What a proof covers. That binds it to this host, joiner and nonce, so it cannot be replayed.
    fn transcript(&self) -> Vec<u8> {
        let mut transcript = [CONTEXT, &self.mesh.0].concat();
        for peer in [self.joiner, self.host] {
            let bytes = peer.to_bytes();
            transcript.extend((bytes.len() as u64).to_le_bytes());
            transcript.extend(bytes);
        }
        transcript.extend(self.nonce);
        transcript
    }

    /// Joiner: proves knowledge of the invite's token.
    pub(crate) fn sign(&self, token: &[u8; 16]) -> Signature {
        Signature::sign(token, &self.transcript())
    }

    /// Host: the invite in `state` whose token the joiner has proved to know. One without a verifier cannot be proved.
    pub(crate) fn proven_invite(&self, signature: Option<Signature>, state: &MeshState) -> Option<TokenHash> {
        signature?.signer(&self.transcript()).filter(|verifier| state.is_verifier(verifier))
    }

    /// Host: checks the joiner's answer and returns the log command that admits it with the invite that it has `proven`.
    pub fn admission(
        &self,
        answer: Message,
        proven: Option<TokenHash>,
        state: &MeshState,
        now_ms: u64,
    ) -> Result<Command, Rejection> {
        let Message::Proof { name, addresses, former, anew, .. } = answer else {
            return Err(Rejection::ExpectedProof);
        };
        if name.is_empty() || name.len() > NAME_BYTES_MAX || addresses.len() > ADDRESSES_MAX {
            return Err(Rejection::InvalidEntry);
        }
        let token = proven.filter(|token| state.invites.contains_key(token)).ok_or(Rejection::UnknownInvite)?;
        if let Some(former) = former.filter(|former| !state.follows(*former)) {
            return Err(Rejection::ForeignFolder { former });
        }
        let peer = ids::peer_key(self.joiner);
        // Checked before proposing, so that a non-member cannot append to the log with a spent invite.
        if state.node_of(&peer).is_none() {
            check_invite(&state.invites[&token], now_ms)?;
        }
        Ok(Command::Join { peer, name, addresses, token, now_ms, anew, speaks: true })
    }
}

fn check_invite(invite: &Invite, now_ms: u64) -> Result<(), Rejection> {
    if invite.revoked {
        Err(Rejection::RevokedInvite)
    } else if now_ms >= invite.expires_at_ms {
        Err(Rejection::ExpiredInvite { expires_at_ms: invite.expires_at_ms, now_ms })
    } else if invite.uses_left == 0 {
        Err(Rejection::UsedUpInvite)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{FormerMesh, Member, Update};

    use super::*;
    use crate::mesh::admission::verifier::invite_verifier;

    #[test]
    fn only_a_signature_of_this_handshake_proves_an_invite_and_only_one_with_a_verifier() {
        let issued = [1; 16];
        let earlier = [2; 16];
        let mut state = MeshState::default();
        let verifier = invite_verifier(&issued);
        state.apply_update(&Update::Invite { verifier, issuer: NodeId(1), uses: 1, expires_at_ms: 9 }, None).unwrap();
        for token in [TokenHash::of(&earlier), invite_verifier(&earlier)] {
            state.apply_command(&Command::Invite { token, uses: 1, expires_at_ms: 9 }, None).unwrap();
        }
        let handshake =
            Handshake { mesh: state.mesh, joiner: PeerId::random(), host: PeerId::random(), nonce: [5; 32] };
        let proven = |signature| handshake.proven_invite(signature, &state);
        assert_eq!(proven(Some(handshake.sign(&issued))), Some(verifier));
        assert_eq!([proven(Some(handshake.sign(&earlier))), proven(None)], [None, None]);
        let [joiner, host] = [PeerId::random(), PeerId::random()];
        for other in [
            Handshake { joiner, ..handshake },
            Handshake { host, ..handshake },
            Handshake { nonce: [6; 32], ..handshake },
            Handshake { mesh: MeshId([2; 16]), ..handshake },
        ] {
            assert_eq!(proven(Some(other.sign(&issued))), None, "{other:?}");
        }
    }

    #[test]
    fn valid_proof_is_admitted_and_others_get_a_reason() {
        let token = invite_verifier(&[1; 16]);
        let invites = [(token, Invite { uses_left: 1, expires_at_ms: 9, revoked: false })].into();
        let state = MeshState { mesh: MeshId([1; 16]), invites, ..MeshState::default() };
        let [joiner, host] = [PeerId::random(), PeerId::random()];
        let handshake = Handshake { mesh: state.mesh, joiner, host, nonce: [5; 32] };
        let admit =
            |answer, token| handshake.admission(answer, Some(token), &state, 7).map_err(|error| error.to_string());
        let answer = |token, change: fn(&mut Newcomer)| {
            let mut me = Newcomer { name: "attic".into(), addresses: vec![], former: None, anew: true };
            change(&mut me);
            admit(Message::proof(me), token)
        };
        let (peer, name) = (ids::peer_key(joiner), "attic".to_owned());
        let join = Command::Join { peer, name, addresses: vec![], token, now_ms: 7, anew: true, speaks: true };
        assert_eq!(answer(token, |_| ()), Ok(join));
        let refused = |answer: Result<Command, String>, why: &str| {
            let said = answer.unwrap_err();
            assert!(said.contains(why), "no {why:?} in {said}");
        };
        refused(answer(invite_verifier(&[2; 16]), |_| ()), "no such invite");
        refused(answer(token, |me| me.name.clear()), "a name of 1 to");
        for (invite, why) in [
            (Invite { uses_left: 0, expires_at_ms: 9, revoked: false }, "used up; ask"),
            (Invite { uses_left: 1, expires_at_ms: 7, revoked: false }, "expired at 1970-01-01"),
            (Invite { uses_left: 1, expires_at_ms: 9, revoked: true }, "revoked; ask"),
        ] {
            assert!(check_invite(&invite, 7).unwrap_err().to_string().contains(why), "{why}");
        }
        refused(answer(token, |me| me.addresses = vec![String::new(); ADDRESSES_MAX + 1]), "addresses");
        refused(answer(token, |me| me.former = Some(MeshId([9; 16]))), "was not recovered from that one");
        refused(admit(Message::Challenge { nonce: [0; 32] }, token), "expected Proof");
    }

    #[test]
    fn hello_for_another_mesh_or_version_is_refused() {
        let former = vec![FormerMesh { mesh: MeshId([2; 16]), members: [].into() }];
        let state = MeshState { mesh: MeshId([1; 16]), former, ..MeshState::default() };
        let hello = |version, mesh| {
            let hello = Message::Hello { version, mesh: MeshId([mesh; 16]), speaks: formats::spoken() };
            accept_hello(&hello, state.mesh, &state).map_err(|error| error.to_string())
        };
        assert_eq!(hello(VERSION, 1), Ok(()));
        assert_eq!(hello(VERSION, 2), Err(MESH_RECOVERED.into()));
        for (refused, why) in [(hello(VERSION, 3), "another mesh"), (hello(99, 1), "version 99")] {
            assert!(refused.unwrap_err().contains(why));
        }
        let other = Message::Hello { version: VERSION, mesh: state.mesh, speaks: "log 1".into() };
        let refused = accept_hello(&other, state.mesh, &state).unwrap_err().to_string();
        assert!(refused.contains("uses log 1;") && refused.contains(&formats::spoken()), "{refused}");
    }

    #[test]
    fn exclusion_is_reported_for_removed_but_not_unknown_members() {
        let [stays, other] = [Peer(vec![1]), Peer(vec![2])];
        let member = |peer: &Peer| Member { peer: peer.clone(), ..Member::default() };
        let former = vec![FormerMesh { mesh: MeshId([2; 16]), members: [].into() }];
        let members = [(NodeId(1), member(&stays))].into();
        let state = MeshState { mesh: MeshId([1; 16]), former, members, next_node_id: 3, ..MeshState::default() };
        let find = |mesh, node, peer| {
            Exclusion::of(&state, &BTreeSet::from([NodeId(1)]), MeshId([mesh; 16]), NodeId(node), peer)
        };
        assert_eq!(find(1, 2, &other), Some(Exclusion::Removed));
        assert_eq!(find(2, 2, &other), Some(Exclusion::Succeeded));
        assert_eq!(find(3, 2, &other), None, "another mesh");
        assert_eq!(find(1, 3, &other), None, "the log has not reached its admission");
        assert_eq!(find(1, 1, &stays), None, "a member");
        assert_eq!(find(1, 2, &stays), None, "a member under another id");
        let voters = BTreeSet::from([NodeId(1), NodeId(2)]);
        assert_eq!(Exclusion::of(&state, &voters, state.mesh, NodeId(2), &other), None, "it is still a voter");
    }
}
