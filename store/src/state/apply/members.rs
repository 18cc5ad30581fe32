//! The steps that change members and invites.

use super::{ADDRESS_BYTES_MAX, ADDRESSES_MAX, INVITES_MAX, MEMBERS_MAX, NAME_BYTES_MAX, PEER_BYTES_MAX, at_most};
use crate::ids::{MeshId, NodeId, Peer, TokenHash};
use crate::state::access::{REMOVALS_KEPT, Removal, RemovalKind};
use crate::state::command::{Command, Origin, Outcome, Refusal};
use crate::state::mesh::MeshState;
use crate::state::{Invite, Member, MemberInfo};
use std::sync::Arc;

type Step = Result<Outcome, Refusal>;

pub(super) fn step(state: &mut MeshState, command: &Command, origin: Option<Origin>) -> Step {
    match command {
        Command::CreateMesh { mesh, member } => create(state, *mesh, member),
        Command::Join { peer, name, addresses, token, now_ms, anew, speaks } => {
            let info = MemberInfo { peer: peer.clone(), name: name.clone(), addresses: addresses.clone() };
            let joined = match state.node_of(peer) {
                Some(node) if !anew => rejoin(state, node, info, origin),
                // The node stopped before it learned of its admission. It has never voted, so it can keep its id.
                Some(node) if state.members[&node].awaited && state.invites.contains_key(token) => {
                    Ok(Outcome::Joined { node })
                }
                // A new node, or a member that has lost its log and gives up `lost_id`.
                lost_id => {
                    if lost_id.is_none() && origin.is_some() {
                        at_most("members of the mesh", state.members.len() + 1, MEMBERS_MAX)?;
                    }
                    let joined = join(state, info, token, *now_ms, lost_id)?;
                    if let Outcome::Joined { node } = joined {
                        member(state, node)?.awaited = *speaks;
                    }
                    Ok(joined)
                }
            }?;
            if state.is_verifier(token) {
                Arc::make_mut(&mut state.access).joiners.entry(*token).or_default().insert(peer.clone());
            }
            Ok(joined)
        }
        Command::Readdress { node, name, addresses } => readdress(state, *node, name, addresses),
        Command::Invite { token, uses, expires_at_ms } => {
            open_invite(state, *token, *uses, *expires_at_ms);
            Ok(Outcome::Done)
        }
        Command::Revoke { token } => {
            state.invites.get_mut(token).ok_or(Refusal::UnknownInvite)?.revoked = true;
            Ok(Outcome::Done)
        }
        Command::Leaving { node, leaving } => member(state, *node).map(|member| {
            member.leaving = *leaving;
            Outcome::Done
        }),
        Command::Leave { node } => leave(state, *node),
        Command::Forget { node } => forget(state, *node, origin),
        Command::Kick { node } => {
            let gone = remove(state, *node, RemovalKind::Kick, origin)?;
            state.invites.values_mut().for_each(|invite| invite.revoked = true);
            Ok(gone)
        }
        Command::Readmit { node } => readmit(state, *node),
        _ => unreachable!("model commands are not decoded as membership changes"),
    }
}

fn check_info(peer: &Peer, name: &str, addresses: &[String]) -> Result<(), Refusal> {
    at_most("bytes of the peer's identity", peer.0.len(), PEER_BYTES_MAX)?;
    at_most("bytes of the node's name", name.len(), NAME_BYTES_MAX)?;
    at_most("addresses of the node", addresses.len(), ADDRESSES_MAX)?;
    let longest = addresses.iter().map(String::len).max().unwrap_or(0);
    at_most("bytes of an address", longest, ADDRESS_BYTES_MAX)
}

fn member(state: &mut MeshState, node: NodeId) -> Result<&mut Member, Refusal> {
    state.members.get_mut(&node).ok_or(Refusal::NotAMember(node))
}

fn create(state: &mut MeshState, mesh: MeshId, info: &MemberInfo) -> Step {
    if !state.members.is_empty() || state.next_node_id != 0 {
        return Err(Refusal::MeshExists(state.mesh));
    }
    check_info(&info.peer, &info.name, &info.addresses)?;
    state.mesh = mesh;
    state.next_node_id = 1;
    Ok(admit(state, info.clone()))
}

fn admit(state: &mut MeshState, info: MemberInfo) -> Outcome {
    let node = NodeId(state.next_node_id);
    state.next_node_id += 1;
    for former in &mut state.former {
        former.members.retain(|_, member| member.peer != info.peer);
    }
    let MemberInfo { peer, name, addresses } = info;
    state.members.insert(node, Member { peer, name, addresses, leaving: false, awaited: false });
    Outcome::Joined { node }
}

fn rejoin(state: &mut MeshState, node: NodeId, info: MemberInfo, origin: Option<Origin>) -> Step {
    check_info(&info.peer, &info.name, &info.addresses)?;
    // Only the member itself may change its details. Entries of older releases have no author, and are also accepted.
    if origin.is_none_or(|origin| origin.author == node) {
        let member = member(state, node)?;
        member.name = info.name;
        member.addresses = info.addresses;
        member.leaving = false;
    }
    Ok(Outcome::Joined { node })
}

/// Admits a new member. `lost_id` is its previous id, if it has lost its log.
fn join(state: &mut MeshState, info: MemberInfo, token: &TokenHash, now_ms: u64, lost_id: Option<NodeId>) -> Step {
    check_info(&info.peer, &info.name, &info.addresses)?;
    let invite = state.invites.get_mut(token).ok_or(Refusal::UnknownInvite)?;
    if invite.revoked {
        return Err(Refusal::RevokedInvite);
    }
    if now_ms >= invite.expires_at_ms {
        return Err(Refusal::ExpiredInvite { late_ms: now_ms - invite.expires_at_ms });
    }
    invite.uses_left = invite.uses_left.checked_sub(1).ok_or(Refusal::UsedUpInvite)?;
    let joined = admit(state, info);
    if let Some(lost_id) = lost_id {
        give_up_id(state, lost_id)?;
    }
    Ok(joined)
}

fn readdress(state: &mut MeshState, node: NodeId, name: &str, addresses: &[String]) -> Step {
    let member = member(state, node)?;
    check_info(&member.peer, name, addresses)?;
    member.name = name.into();
    member.addresses = addresses.to_vec();
    Ok(Outcome::Done)
}

/// Opens an invite that is identified by a verifier.
pub(super) fn issue_invite(state: &mut MeshState, verifier: TokenHash, issuer: NodeId, uses: u32, expires_at_ms: u64) {
    // A retried update must not restore the uses that were spent meanwhile.
    if !state.invites.contains_key(&verifier) {
        Arc::make_mut(&mut state.access).issuers.insert(verifier, issuer);
        open_invite(state, verifier, uses, expires_at_ms);
    }
}

fn open_invite(state: &mut MeshState, token: TokenHash, uses: u32, expires_at_ms: u64) {
    // A retried command must not undo a revocation.
    let revoked = state.invites.get(&token).is_some_and(|known| known.revoked);
    state.invites.insert(token, Invite { uses_left: uses, expires_at_ms, revoked });
    if state.invites.len() > INVITES_MAX {
        let ends_first = state.invites.iter().min_by_key(|(token, i)| (i.expires_at_ms, **token));
        if let Some(evicted) = ends_first.map(|(token, _)| *token) {
            state.invites.remove(&evicted);
            let access = Arc::make_mut(&mut state.access);
            access.issuers.remove(&evicted);
            access.joiners.remove(&evicted);
        }
    }
}

/// Stops waiting for a member of a former mesh to rejoin. If `node` is not one, removes it from this mesh and revokes
/// the invites that it issued, whose tokens may still be on its machine.
fn forget(state: &mut MeshState, node: NodeId, origin: Option<Origin>) -> Step {
    let was_former = state.former.iter_mut().any(|former| former.members.remove(&node).is_some());
    if was_former {
        return Ok(Outcome::Done);
    }
    let gone = remove(state, node, RemovalKind::Forget, origin)?;
    for (verifier, invite) in &mut state.invites {
        invite.revoked |= state.access.issuers.get(verifier) == Some(&node);
    }
    Ok(gone)
}

fn readmit(state: &mut MeshState, node: NodeId) -> Step {
    let Member { peer, name, addresses, .. } = member(state, node)?.clone();
    let joined = admit(state, MemberInfo { peer, name, addresses });
    give_up_id(state, node)?;
    Ok(joined)
}

/// Removes the `old` id of a member that has just been admitted under a new one. It stays the issuer of its invites.
fn give_up_id(state: &mut MeshState, old: NodeId) -> Result<(), Refusal> {
    leave(state, old)?;
    let new = NodeId(state.next_node_id - 1);
    for issuer in Arc::make_mut(&mut state.access).issuers.values_mut().filter(|issuer| **issuer == old) {
        *issuer = new;
    }
    Ok(())
}

/// Removes a member at the request of another, and records who that was.
fn remove(state: &mut MeshState, node: NodeId, kind: RemovalKind, origin: Option<Origin>) -> Step {
    let peer = member(state, node)?.peer.clone();
    let by = origin.map(|origin| state.labels().of(origin.author));
    let gone = leave(state, node)?;
    let removals = &mut Arc::make_mut(&mut state.access).removals;
    removals.push_back(Removal { node, peer, by, kind });
    if removals.len() > REMOVALS_KEPT {
        removals.pop_front();
    }
    Ok(gone)
}

/// Removes a member. The outcome is the default model's new epoch, if the removal advanced it.
fn leave(state: &mut MeshState, node: NodeId) -> Step {
    member(state, node)?;
    if state.members.len() == 1 {
        return Err(Refusal::LastMember(node));
    }
    state.members.remove(&node);
    let before = state.default_record().epoch();
    state.retain_nodes(|other| *other != node);
    let epoch = state.default_record().epoch();
    Ok(if epoch == before { Outcome::Done } else { Outcome::Epoch(epoch) })
}
