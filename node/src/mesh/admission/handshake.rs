//! The words of the handshake, and the proof in it. Pure: the nonce is an argument, the log's answer is an argument.
//!
//! ```text
//! joiner                                  host (any member)
//!   Hello { version, mesh }          ─►
//!                                    ◄─   Challenge { nonce }
//!   Proof { proof, name, ... }       ─►   finds the invite whose hash made the proof; takes one use through the log
//!                                    ◄─   Welcome { node, members }  or  Refused { reason }
//! ```
//!
//! A node that members do not let in any more asks on the same protocol why: `Missed { mesh, node }`, answered by `Excluded { why }`.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use coel_gossip::PeerId;
use coel_store::internal::{MeshState, mesh_state};
use coel_store::{Command, Invite, Log, MeshId, NodeId, Peer, Refusal, TokenHash};
use humantime::format_rfc3339_seconds;
use serde::{Deserialize, Serialize};

use super::formats;
use crate::base::ids;
pub use crate::compat::views::check_hello;
use crate::config::NAME_BYTES_MAX;

/// Nodes of version 1 do not say what they speak.
pub const VERSION: u32 = 2;
/// A message of the handshake is small: a hash, a name, some addresses, or the members of a mesh.
pub const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Most addresses a joining node may leave with the log.
pub const ADDRESSES_MAX: usize = 16;

/// The refusal of a node that asks for a mesh which was recovered.
const SUCCEEDED: &str = "the mesh was recovered without its other members; ask for an invite to the recovered mesh \
     (coel invite), and use it here (coel join INVITE)";

const CONTEXT: &[u8] = b"coel admission 1";

/// What is said, both ways.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Joiner: which mesh it wants, and the versions that it speaks.
    Hello {
        version: u32,
        mesh: MeshId,
        #[serde(default)]
        speaks: String,
    },
    /// Host: prove it for this nonce.
    Challenge {
        #[serde(with = "serde_bytes")]
        nonce: [u8; 32],
    },
    /// Joiner: the proof, and what the log shall know of it.
    Proof {
        #[serde(with = "serde_bytes")]
        proof: [u8; 32],
        name: String,
        addresses: Vec<String>,
        /// The mesh that the joiner's data folder belongs to.
        #[serde(default)]
        former: Option<MeshId>,
        /// The joiner has no log of this mesh: if it is a member, it has lost it.
        #[serde(default)]
        anew: bool,
    },
    /// Host: you are a member; these are the others.
    Welcome { node: NodeId, members: Vec<Greeted> },
    /// Host: no, and why.
    Refused {
        reason: String,
        /// Another member may say otherwise, or this one later.
        #[serde(default)]
        for_now: bool,
    },
    /// Former member: why does nobody let me in, who was this member of this mesh?
    Missed { mesh: MeshId, node: NodeId },
    /// Host: for this reason, if its log knows one.
    Excluded { why: Option<Exclusion> },
}

/// Why a mesh goes on without one of its members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Exclusion {
    /// A person has recovered the mesh on another node.
    #[error("{SUCCEEDED}")]
    Succeeded,
    /// It was removed, and its vote counts no more.
    #[error("this node was removed from the mesh; `coel join INVITE` on its data folder readmits it")]
    Removed,
}

impl Exclusion {
    /// Host: what this log says of a peer that was the member `node` of `mesh`. Once a log says that a member was removed, it does so for good:
    /// no id is used twice. One that was put back, or is behind, may not know the member yet, and gives no reason.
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
    /// Joiner: the first word to a member of this mesh.
    pub fn hello(mesh: MeshId) -> Self {
        Self::Hello { version: VERSION, mesh, speaks: formats::spoken() }
    }
}

/// What a joining node says of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Newcomer {
    /// Its name, for people.
    pub name: String,
    /// Where it can be reached.
    pub addresses: Vec<String>,
    /// The mesh that its data folder belongs to, if any. The mesh that it joins must go on from that one.
    pub former: Option<MeshId>,
    /// It has no log of the mesh that it joins.
    pub anew: bool,
}

/// A member, as told to a newcomer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeted {
    /// Its id in the log.
    pub node: NodeId,
    /// Its identity on the network.
    pub peer: Peer,
    /// Where it was last reachable.
    pub addresses: Vec<String>,
}

impl Greeted {
    /// All members that a log knows, and those that have left and whose votes still count: it may be one of them that leads.
    pub fn all(log: &Log) -> Vec<Self> {
        let state = mesh_state(log).borrow().clone();
        let mut known = log.peers();
        known.extend(state.members.iter().map(|(&node, member)| (node, member.peer.clone())));
        let addresses = |node| state.members.get(&node).map(|member| member.addresses.clone()).unwrap_or_default();
        known.into_iter().map(|(node, peer)| Self { node, peer, addresses: addresses(node) }).collect()
    }
}

/// Host: whether a stranger that begins like this may prove that it was invited.
///
/// # Errors
/// Why not, for the stranger.
pub(crate) fn accept_hello(hello: &Message, mesh: MeshId, state: &MeshState) -> Result<(), String> {
    match hello {
        Message::Hello { version: VERSION, mesh: asked, speaks } if *asked == mesh => {
            formats::check(speaks, "this node", "the mesh")
        }
        Message::Hello { version: VERSION, mesh: asked, .. } if state.follows(*asked) => Err(SUCCEEDED.into()),
        // Which mesh this is, a stranger is not told.
        Message::Hello { version: VERSION, .. } => Err("the invite is for another mesh".into()),
        Message::Hello { version, .. } => Err(format!(
            "admission version {version}; this node uses version {VERSION}: run the same release of coel on all nodes"
        )),
        _ => Err("expected Hello".into()),
    }
}

/// One handshake: which mesh, which two peers, and the nonce that the host has drawn for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handshake {
    pub mesh: MeshId,
    pub joiner: PeerId,
    pub host: PeerId,
    pub nonce: [u8; 32],
}

impl Handshake {
    /// The proof of knowing the token behind `hash`. It is worth nothing in another handshake: to another host, by another joiner, or
    /// a second time.
    pub(crate) fn proof(&self, hash: &TokenHash) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&hash.0);
        hasher.update(CONTEXT);
        hasher.update(&self.mesh.0);
        for peer in [self.joiner, self.host] {
            let bytes = peer.to_bytes();
            hasher.update(&(bytes.len() as u64).to_le_bytes());
            hasher.update(&bytes);
        }
        hasher.update(&self.nonce);
        hasher.finalize()
    }

    /// Joiner: the answer to the challenge.
    pub fn prove(&self, token: &TokenHash, me: Newcomer) -> Message {
        let Newcomer { name, addresses, former, anew } = me;
        Message::Proof { proof: *self.proof(token).as_bytes(), name, addresses, former, anew }
    }

    /// The invite among `known` that a proof was made with.
    pub(crate) fn find_invite<'a>(
        &self,
        known: impl IntoIterator<Item = &'a TokenHash>,
        proof: [u8; 32],
    ) -> Option<TokenHash> {
        // blake3::Hash compares in constant time.
        let given = blake3::Hash::from_bytes(proof);
        known.into_iter().find(|hash| self.proof(hash) == given).copied()
    }

    /// Host: whether its log has the invite that an answer was made with. Another member may have issued it a moment ago.
    pub(crate) fn has_invite(&self, answer: &Message, state: &MeshState) -> bool {
        matches!(answer, Message::Proof { proof, .. } if self.find_invite(state.invites.keys(), *proof).is_some())
    }

    /// Host: what the log is told to admit the joiner, by its answer to the challenge.
    ///
    /// # Errors
    /// Why it is not admitted, for the joiner.
    pub(crate) fn admission(&self, answer: Message, state: &MeshState, now_ms: u64) -> Result<Command, String> {
        let Message::Proof { proof, name, addresses, former, anew } = answer else {
            return Err("expected Proof".into());
        };
        if name.is_empty() || name.len() > NAME_BYTES_MAX || addresses.len() > ADDRESSES_MAX {
            return Err(format!(
                "a node has a name of 1 to {NAME_BYTES_MAX} bytes and at most {ADDRESSES_MAX} addresses"
            ));
        }
        let token = self
            .find_invite(state.invites.keys(), proof)
            .ok_or("this mesh knows no such invite; ask a member for a new one with `coel invite`")?;
        if let Some(former) = former.filter(|former| !state.follows(*former)) {
            return Err(format!(
                "the node belongs to mesh {former}, and this mesh was not recovered from that one; leave it first \
                 (coel leave), or use another data folder (--data)"
            ));
        }
        let peer = ids::peer_key(self.joiner);
        // Who is no member writes nothing into the log with an invite that has ended.
        if state.node_of(&peer).is_none() {
            check_invite(&state.invites[&token], now_ms)?;
        }
        Ok(Command::Join { peer, name, addresses, token, now_ms, anew, speaks: true })
    }
}

fn check_invite(invite: &Invite, now_ms: u64) -> Result<(), String> {
    let time = |ms| format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms));
    let why = if invite.revoked {
        Refusal::RevokedInvite.to_string()
    } else if now_ms >= invite.expires_at_ms {
        // Clocks differ, and people can tell whose is wrong.
        format!(
            "the invite expired at {}, and by this member's clock it is {}",
            time(invite.expires_at_ms),
            time(now_ms)
        )
    } else if invite.uses_left == 0 {
        Refusal::UsedUpInvite.to_string()
    } else {
        return Ok(());
    };
    Err(format!("{why}; {}", Refusal::UsedUpInvite.remedy()))
}

#[cfg(test)]
mod tests {
    use coel_store::{FormerMesh, Member};

    use coel_store::State;

    use super::*;
    use crate::mesh::admission::invite::token_hash;

    #[test]
    fn a_proof_is_good_for_its_own_handshake_only() {
        let [joiner, host, other] = [PeerId::random(), PeerId::random(), PeerId::random()];
        let handshake = Handshake { mesh: MeshId([1; 16]), joiner, host, nonce: [5; 32] };
        let known = [token_hash(&[1; 16]), token_hash(&[2; 16])];
        let good = *handshake.proof(&known[1]).as_bytes();
        let found = |handshake: Handshake| handshake.find_invite(&known, good);
        assert_eq!(found(handshake), Some(known[1]));
        assert_eq!(found(Handshake { joiner: other, ..handshake }), None, "another joiner");
        assert_eq!(found(Handshake { host: other, ..handshake }), None, "another host");
        assert_eq!(found(Handshake { nonce: [6; 32], ..handshake }), None, "another nonce");
        assert_eq!(found(Handshake { mesh: MeshId([2; 16]), ..handshake }), None, "another mesh");
        assert_eq!(handshake.find_invite(&known, *handshake.proof(&token_hash(&[3; 16])).as_bytes()), None);
    }

    #[test]
    fn who_knows_the_token_is_admitted_by_name_and_others_hear_why_not() {
        let token = token_hash(&[1; 16]);
        let invites = [(token, Invite { uses_left: 1, expires_at_ms: 9, revoked: false })].into();
        let state = State { mesh: MeshId([1; 16]), invites, ..State::default() };
        let [joiner, host] = [PeerId::random(), PeerId::random()];
        let handshake = Handshake { mesh: state.mesh, joiner, host, nonce: [5; 32] };
        let answer = |token, change: fn(&mut Newcomer)| {
            let mut me = Newcomer { name: "attic".into(), addresses: vec![], former: None, anew: true };
            change(&mut me);
            handshake.admit(handshake.prove(&token, me), &state, 7)
        };
        let (peer, name) = (ids::peer_key(joiner), "attic".to_owned());
        let join = Command::Join { peer, name, addresses: vec![], token, now_ms: 7, anew: true, speaks: true };
        assert_eq!(answer(token, |_| ()), Ok(join));
        let refused = |answer: Result<Command, String>, why: &str| {
            let said = answer.unwrap_err();
            assert!(said.contains(why), "no {why:?} in {said}");
        };
        refused(answer(token_hash(&[2; 16]), |_| ()), "no such invite");
        refused(answer(token, |me| me.name.clear()), "a name of 1 to");
        for (invite, why) in [
            (Invite { uses_left: 0, expires_at_ms: 9, revoked: false }, "used up; ask"),
            (Invite { uses_left: 1, expires_at_ms: 7, revoked: false }, "expired at 1970-01-01"),
            (Invite { uses_left: 1, expires_at_ms: 9, revoked: true }, "revoked; ask"),
        ] {
            assert!(check_invite(&invite, 7).unwrap_err().contains(why), "{why}");
        }
        refused(answer(token, |me| me.addresses = vec![String::new(); ADDRESSES_MAX + 1]), "addresses");
        refused(answer(token, |me| me.former = Some(MeshId([9; 16]))), "was not recovered from that one");
        refused(handshake.admit(Message::Challenge { nonce: [0; 32] }, &state, 7), "expected Proof");
    }

    #[test]
    fn a_stranger_of_another_mesh_or_version_is_sent_away() {
        let former = vec![FormerMesh { mesh: MeshId([2; 16]), members: [].into() }];
        let state = State { mesh: MeshId([1; 16]), former, ..State::default() };
        let hello = |version, mesh| {
            let hello = Message::Hello { version, mesh: MeshId([mesh; 16]), speaks: formats::spoken() };
            check_hello(&hello, state.mesh, &state)
        };
        assert_eq!(hello(VERSION, 1), Ok(()));
        assert_eq!(hello(VERSION, 2), Err(SUCCEEDED.into()));
        for (refused, why) in [(hello(VERSION, 3), "another mesh"), (hello(99, 1), "version 99")] {
            assert!(refused.unwrap_err().contains(why));
        }
        let other = Message::Hello { version: VERSION, mesh: state.mesh, speaks: "log 1".into() };
        let refused = check_hello(&other, state.mesh, &state).unwrap_err();
        assert!(refused.contains("uses log 1;") && refused.contains(&formats::spoken()), "{refused}");
    }

    #[test]
    fn a_member_that_was_removed_hears_so_and_one_that_is_not_known_yet_does_not() {
        let [stays, other] = [Peer(vec![1]), Peer(vec![2])];
        let member = |peer: &Peer| Member { peer: peer.clone(), ..Member::default() };
        let former = vec![FormerMesh { mesh: MeshId([2; 16]), members: [].into() }];
        let members = [(NodeId(1), member(&stays))].into();
        let state = State { mesh: MeshId([1; 16]), former, members, next_node_id: 3, ..State::default() };
        let find = |mesh, node, peer| {
            Exclusion::find(&state, &BTreeSet::from([NodeId(1)]), MeshId([mesh; 16]), NodeId(node), peer)
        };
        assert_eq!(find(1, 2, &other), Some(Exclusion::Removed));
        assert_eq!(find(2, 2, &other), Some(Exclusion::Succeeded));
        assert_eq!(find(3, 2, &other), None, "another mesh");
        assert_eq!(find(1, 3, &other), None, "the log has not got as far as its admission");
        assert_eq!(find(1, 1, &stays), None, "a member");
        assert_eq!(find(1, 2, &stays), None, "a member under another id");
        let voters = BTreeSet::from([NodeId(1), NodeId(2)]);
        assert_eq!(Exclusion::find(&state, &voters, state.mesh, NodeId(2), &other), None, "its vote counts still");
    }
}
