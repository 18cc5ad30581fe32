//! Issues, lists and revokes invites.

use anyhow::anyhow;
use coel_store::{Command, Invite, MeshState, NodeId, TokenHash, Update};
use data_encoding::HEXLOWER;

use super::InviteInfo;
use super::commands::{check_quorum, propose};
use crate::mesh::admission::invite::{BadInvite, Invite as InviteLine, token_hash};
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

/// The unexpired invites with uses left, ordered by remaining validity. Revoked ones come last.
pub(super) fn list(state: &MeshState, now_ms: u64) -> Vec<InviteInfo> {
    let info = |(token, invite): (&TokenHash, &Invite)| InviteInfo {
        id: invite_id(token),
        uses_left: invite.uses_left,
        valid_s: invite.expires_at_ms.saturating_sub(now_ms) / 1000,
        revoked: invite.revoked,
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
    let token = line?.token;
    let verifier = invite_verifier(&token);
    // An earlier release has stored the hash instead.
    let found = [verifier, token_hash(&token)].into_iter().find(|key| state.invites.contains_key(key));
    found.ok_or_else(|| InviteError::Unknown { id: invite_id(&verifier) })
}

pub(super) async fn revoke(view: &MeshView, text: &str) -> anyhow::Result<()> {
    check_quorum(view)?;
    let token = invite_named(&view.mesh(), text)?;
    propose(view, Command::Revoke { token }).await
}

pub(super) async fn issue(view: &MeshView, uses: u32, ttl_s: u64) -> anyhow::Result<String> {
    check_quorum(view)?;
    let invite = new_invite(view);
    let verifier = invite_verifier(&invite.token);
    let expires_at_ms = now_ms().saturating_add(ttl_s.saturating_mul(1000));
    let update = Update::Invite { verifier, issuer: view.node(), uses, expires_at_ms };
    view.update_for_person(update).await.map_err(|error| anyhow!(error.describe(view)))?;
    Ok(invite.to_string())
}

/// Sentences on what forgetting `node` does to the invites that can still be used in `state`.
pub(super) fn on_forgetting(state: &MeshState, node: NodeId, now_ms: u64) -> Vec<String> {
    let is_open = |invite: &Invite| !invite.revoked && invite.uses_left > 0 && invite.expires_at_ms > now_ms;
    let open_of = |issuer: Option<&NodeId>| {
        let open =
            state.invites.iter().filter(|(token, invite)| is_open(invite) && state.access.issuers.get(token) == issuer);
        let ids: Vec<_> = open.map(|(token, _)| invite_id(token)).collect();
        (!ids.is_empty()).then(|| ids.join(", "))
    };
    let revoked = open_of(Some(&node)).map(|ids| format!("revoked the invites that it issued: {ids}."));
    let earlier = open_of(None).map(|ids| {
        format!(
            "it may know these invites of an earlier release, which stay valid until `coel invite revoke ID`: {ids}."
        )
    });
    revoked.into_iter().chain(earlier).collect()
}

#[cfg(test)]
mod tests {
    use coel_gossip::PeerId;
    use coel_store::MeshId;

    use super::*;

    #[test]
    fn invites_that_can_be_used_are_listed_and_found_by_id_or_line() {
        let line = InviteLine { mesh: MeshId([1; 16]), token: [7; 16], peer: PeerId::random(), addresses: vec![] };
        let invite = |uses_left, expires_at_ms, revoked| Invite { uses_left, expires_at_ms, revoked };
        let invites = [
            (token_hash(&line.token), invite(2, 90_000, false)),
            (TokenHash([0xab; 32]), invite(1, 60_000, false)),
            (TokenHash([2; 32]), invite(0, 60_000, false)),
            (TokenHash([3; 32]), invite(1, 9_000, false)),
            (TokenHash([4; 32]), invite(1, 50_000, true)),
        ];
        let state = MeshState { invites: invites.into(), ..MeshState::default() };
        let listed = list(&state, 10_000);
        assert_eq!(listed.iter().map(|invite| invite.valid_s).collect::<Vec<_>>(), [50, 80, 40]);
        assert_eq!(listed[0].id, "abababab");
        assert_eq!(invite_named(&state, "abababab"), Ok(TokenHash([0xab; 32])));
        assert_eq!(invite_named(&state, &line.to_string()), Ok(token_hash(&line.token)));
        assert_eq!(invite_named(&state, &listed[1].id), Ok(token_hash(&line.token)));
        assert!(invite_named(&state, "abab").unwrap_err().to_string().contains("coel invite ls"));
        let foreign = InviteLine { token: [0x77; 16], ..line.clone() }.to_string();
        let line = line.to_string();
        for (text, cause) in [(&foreign[..], "no invite"), (&line[..60], "truncated"), (&line[9..], "coel1")] {
            let error = invite_named(&state, text).unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains(&text[20..40]), "{error}");
        }
    }

    #[test]
    fn forgetting_names_the_revoked_invites_and_those_without_an_issuer() {
        let line = InviteLine { mesh: MeshId([1; 16]), token: [7; 16], peer: PeerId::random(), addresses: vec![] };
        let verifier = invite_verifier(&line.token);
        let mut state = MeshState::default();
        state.apply_update(&Update::Invite { verifier, issuer: NodeId(2), uses: 1, expires_at_ms: 9 }, None).unwrap();
        assert_eq!(invite_named(&state, &line.to_string()), Ok(verifier));
        assert!(on_forgetting(&state, NodeId(3), 0).is_empty() && on_forgetting(&state, NodeId(2), 9).is_empty());
        state
            .apply_command(&Command::Invite { token: TokenHash([0xab; 32]), uses: 1, expires_at_ms: 9 }, None)
            .unwrap();
        let said = on_forgetting(&state, NodeId(2), 0);
        assert!(said[0].contains(&invite_id(&verifier)) && said[1].contains("abababab"), "{said:?}");
    }
}
