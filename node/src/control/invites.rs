//! Issues, lists and revokes invites.

use anyhow::anyhow;
use coel_store::{Command, Invite, MeshState, NodeId, Peer, TokenHash, Update};
use data_encoding::HEXLOWER;

use super::InviteInfo;
use super::commands::{check_quorum, propose};
use crate::mesh::admission::invite::{BadInvite, Invite as InviteLine};
use crate::mesh::admission::protocol::new_invite;
use crate::mesh::admission::verifier::invite_verifier;
use crate::mesh::{MeshView, now_ms};

/// The longest text that is treated as an invite's id, which errors may quote. Longer text may contain a token.
const INVITE_ID_BYTES_MAX: usize = 16;

/// Text that identifies none of the mesh's invites. The message never quotes a token.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum InviteError {
    #[error(transparent)]
    Malformed(#[from] BadInvite),
    #[error("the mesh has no invite '{id}'; `coel invite ls` lists them")]
    Unknown { id: String },
}

/// The unexpired invites with uses left, ordered by remaining validity. Revoked ones come last, and include
/// those without a verifier.
pub(super) fn list(state: &MeshState, now_ms: u64) -> Vec<InviteInfo> {
    let info = |(token, invite): (&TokenHash, &Invite)| InviteInfo {
        id: invite_id(token),
        uses_left: invite.uses_left,
        valid_s: invite.expires_at_ms.saturating_sub(now_ms) / 1000,
        revoked: invite.revoked || !state.is_verifier(token),
    };
    let mut invites: Vec<_> = state.invites.iter().map(info).collect();
    invites.retain(|invite| invite.uses_left > 0 && invite.valid_s > 0);
    invites.sort_by_key(|invite| (invite.revoked, invite.valid_s));
    invites
}

/// An invite's public id: a prefix of its key in the log, which does not reveal the token.
fn invite_id(token: &TokenHash) -> String {
    HEXLOWER.encode(&token.0[..4])
}

/// Finds an invite by its id or its full text.
fn invite_named(state: &MeshState, text: &str) -> Result<TokenHash, InviteError> {
    let id = coel_placement::size::number::unquote(text).to_ascii_lowercase();
    // An invite is secret even if it is damaged or for another mesh, so errors quote only its id.
    let line = text.parse::<InviteLine>();
    if line.is_err() && id.len() <= INVITE_ID_BYTES_MAX {
        let found = state.invites.keys().find(|token| invite_id(token) == id).copied();
        return found.ok_or(InviteError::Unknown { id });
    }
    let verifier = invite_verifier(&line?.token);
    if state.invites.contains_key(&verifier) {
        Ok(verifier)
    } else {
        Err(InviteError::Unknown { id: invite_id(&verifier) })
    }
}

pub(super) async fn revoke(view: &MeshView, text: &str) -> anyhow::Result<()> {
    check_quorum(view)?;
    let token = invite_named(&view.mesh(), text)?;
    propose(view, Command::Revoke { token }).await
}

pub(super) async fn issue(view: &MeshView, uses: u32, ttl_s: u64) -> anyhow::Result<String> {
    check_quorum(view)?;
    view.gossip().open_to_network().await?;
    let invite = new_invite(view);
    let verifier = invite_verifier(&invite.token);
    let expires_at_ms = now_ms().saturating_add(ttl_s.saturating_mul(1000));
    let update = Update::Invite { verifier, issuer: view.node(), uses, expires_at_ms };
    view.update_for_person(update).await.map_err(|error| anyhow!(error.describe(view)))?;
    Ok(invite.to_string())
}

/// The invites that could still be used, by their relation to a machine.
#[derive(Debug, Default, PartialEq)]
pub(super) struct OpenInvites {
    issued: Vec<TokenHash>,
    joined_with: Vec<TokenHash>,
    others: Vec<TokenHash>,
}

impl OpenInvites {
    pub fn of(state: &MeshState, node: NodeId, peer: &Peer, now_ms: u64) -> Self {
        let mut open = Self::default();
        for (verifier, issuer) in &state.access.issuers {
            let is_open = |invite: &Invite| !invite.revoked && invite.uses_left > 0 && invite.expires_at_ms > now_ms;
            if !state.invites.get(verifier).is_some_and(is_open) {
                continue;
            }
            if *issuer == node {
                open.issued.push(*verifier);
            } else if state.access.joiners.get(verifier).is_some_and(|joiners| joiners.contains(peer)) {
                open.joined_with.push(*verifier);
            } else {
                open.others.push(*verifier);
            }
        }
        open
    }

    /// Returns notes.
    pub async fn revoke_joined_with(&self, view: &MeshView) -> anyhow::Result<Vec<String>> {
        for &token in &self.joined_with {
            propose(view, Command::Revoke { token }).await?;
        }
        Ok(note("revoked the invites that it joined with", &self.joined_with))
    }

    /// Notes on the rest. The entry that forgets a machine revokes those that it issued.
    pub fn after_forgetting(&self) -> Vec<String> {
        let issued = note("revoked the invites that it issued", &self.issued);
        [issued, note("other invites stay valid until `coel invite revoke ID`", &self.others)].concat()
    }
}

fn note(what: &str, invites: &[TokenHash]) -> Vec<String> {
    super::keys::note(what, &Vec::from_iter(invites.iter().map(invite_id)))
}

#[cfg(test)]
mod tests {
    use coel_gossip::PeerId;
    use coel_store::{Access, MeshId};

    use super::*;

    #[test]
    fn invites_that_can_be_used_are_listed_and_found_by_id_or_line() {
        let line = InviteLine { mesh: MeshId([1; 16]), token: [7; 16], peer: PeerId::random(), addresses: vec![] };
        let invite = |uses_left, expires_at_ms, revoked| Invite { uses_left, expires_at_ms, revoked };
        let invites = [
            (invite_verifier(&line.token), invite(2, 90_000, false)),
            (TokenHash([0xab; 32]), invite(1, 60_000, false)),
            (TokenHash([2; 32]), invite(0, 60_000, false)),
            (TokenHash([3; 32]), invite(1, 9_000, false)),
            (TokenHash([4; 32]), invite(1, 50_000, true)),
        ];
        let issuers = invites.iter().map(|(verifier, _)| (*verifier, NodeId(1))).collect();
        let access = Access { issuers, ..Access::default() }.into();
        let mut state = MeshState { invites: invites.into(), access, ..MeshState::default() };
        state.invites.insert(TokenHash([5; 32]), invite(1, 55_000, false));
        let listed = list(&state, 10_000);
        assert_eq!(listed.iter().map(|invite| invite.valid_s).collect::<Vec<_>>(), [50, 80, 40, 45]);
        assert_eq!(listed[0].id, "abababab");
        assert_eq!(invite_named(&state, "abababab"), Ok(TokenHash([0xab; 32])));
        assert_eq!(invite_named(&state, &line.to_string()), Ok(invite_verifier(&line.token)));
        assert_eq!(invite_named(&state, &listed[1].id), Ok(invite_verifier(&line.token)));
        assert!(invite_named(&state, "abab").unwrap_err().to_string().contains("coel invite ls"));
        let foreign = InviteLine { token: [0x77; 16], ..line.clone() }.to_string();
        let line = line.to_string();
        for (text, cause) in [(&foreign[..], "no invite"), (&line[..60], "truncated"), (&line[9..], "coel1")] {
            let error = invite_named(&state, text).unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains(&text[20..40]), "{error}");
        }
    }

    #[test]
    fn open_invites_are_sorted_by_what_a_machine_has_to_do_with_them() {
        let peer = Peer(vec![4]);
        let mut state = MeshState { next_node_id: 4, ..MeshState::default() };
        let [issued, joined_with, other, earlier] = [1, 2, 3, 4].map(|byte| TokenHash([byte; 32]));
        for (verifier, issuer) in [(issued, NodeId(4)), (joined_with, NodeId(1)), (other, NodeId(1))] {
            state.apply_update(&Update::Invite { verifier, issuer, uses: 2, expires_at_ms: 9 }, None).unwrap();
        }
        state.apply_command(&Command::Invite { token: earlier, uses: 1, expires_at_ms: 9 }, None).unwrap();
        let (name, addresses) = ("attic".into(), Vec::new());
        let join = Command::Join {
            peer: peer.clone(),
            name,
            addresses,
            token: joined_with,
            now_ms: 0,
            anew: true,
            speaks: true,
        };
        state.apply_command(&join, None).unwrap();
        let expected = OpenInvites { issued: vec![issued], joined_with: vec![joined_with], others: vec![other] };
        assert_eq!(OpenInvites::of(&state, NodeId(4), &peer, 0), expected);
        assert_eq!(OpenInvites::of(&state, NodeId(4), &peer, 9), OpenInvites::default());
    }
}
