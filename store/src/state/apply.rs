//! The replicated state machine's transition function.
//!
//! It is total and deterministic: every command has an outcome, and a refused one changes nothing. It uses no clock,
//! randomness or I/O, only the command and its origin. Every member runs it over the same log, so a change of behaviour
//! here is a change of the log's format.
//!
//! # Authorization
//!
//! Invariant: a node reports only on itself, and only the leader plans. The leader records each entry's author from the
//! authenticated connection, and [`authority`] defines the permitted authors. A plan made under an earlier leader is
//! refused, and the current leader plans again.
//!
//! Any member may propose `Join`, because the new node has no log yet. The proposer has checked that the node holds the
//! invite. For an existing member, `Join` only returns its id, unless that member has lost its log. Only a node itself
//! may change its name, addresses or leaving flag.
//!
//! Entries without an author come from an older release. They are applied without authorization, as in that release, so
//! that the state does not depend on when a member upgrades. This opens no hole: only a leader writes entries, and a
//! leader could record any author anyway. An older release would diverge by accepting entries that this release
//! refuses, so the RPC version ([`crate::log`]) keeps the two releases from sharing a log.

mod deployment;
mod keys;
mod ladder;
mod members;
mod record;
mod registration;
mod replacement;
mod residency;

use super::change::{Change, ModelChange};
use super::command::{Command, Origin, Outcome, Refusal};
use super::extensions::UpdateRefusal;
use super::mesh::{MeshState, REPLICAS_MAX};
use crate::ids::{Epoch, ModelId, NodeId};
use std::sync::Arc;

/// Maximum number of members. A gossip digest lists at most twice as many.
pub const MEMBERS_MAX: usize = 1024;
/// Maximum number of models. Each takes at most one 4 MiB log entry, so together they fill at most half of a snapshot.
pub const MODELS_MAX: usize = 8;
/// Longest name of a node or a model, in bytes.
pub const NAME_BYTES_MAX: usize = 128;
/// Maximum addresses per member. A machine typically has a few.
pub const ADDRESSES_MAX: usize = 32;
/// Longest address, in bytes.
pub const ADDRESS_BYTES_MAX: usize = 512;
/// Longest network identity, in bytes; the ones in use have about 40.
pub const PEER_BYTES_MAX: usize = 128;
/// Maximum number of stored invites. Beyond that, the one with the earliest expiry is dropped.
pub const INVITES_MAX: usize = 1024;

/// The permitted authors of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Authority {
    /// The leader of a mesh that has no members yet.
    Founder,
    /// The leader.
    Leader,
    /// Only the given node.
    Node(NodeId),
    /// Any member.
    Member,
}

pub(super) type Step<T = Outcome> = Result<T, UpdateRefusal>;

fn authority(change: Change) -> Authority {
    use ModelChange::*;
    match change {
        Change::Members(command) => match command {
            Command::CreateMesh { .. } => Authority::Founder,
            Command::Readdress { node, .. } | Command::Leaving { node, .. } => Authority::Node(*node),
            Command::Leave { node } | Command::Readmit { node } => Authority::Node(*node),
            _ => Authority::Member,
        },
        Change::Invite { issuer, .. } => Authority::Node(issuer),
        Change::AddKey(..) | Change::RemoveKey(_) => Authority::Member,
        Change::Reside(_) => Authority::Leader,
        Change::Drained(_, node, _) | Change::Freed(_, node, _) => Authority::Node(node),
        Change::Replicas(_) | Change::Split(_) | Change::Sync | Change::Register { .. } => Authority::Member,
        Change::Ladder(..) | Change::Ranges(..) => Authority::Member,
        Change::Alias(..) | Change::SetDefault(_) | Change::Pin(..) | Change::Wish(..) => Authority::Member,
        Change::Model(_, change) | Change::Template(change) => match change {
            Place(..) | Prepare(_) | Deploy(..) | Considered(_) => Authority::Leader,
            Routing(_) | RoutingCheckpoint(_) | Moves(_) => Authority::Leader,
            Ready { node, .. } | NotReady(node, _) | Fetched(node, _) | Running(node, _) => Authority::Node(node),
            Precisions(..) | Prefer(..) | Freeze(_) | Context(_) | Attach(_) | Adapter { .. } => Authority::Member,
        },
    }
}

/// Refuses an entry whose author lacks this authority.
fn authorize(state: &MeshState, authority: Authority, origin: Origin) -> Result<(), Refusal> {
    let Origin { author, leader } = origin;
    match authority {
        Authority::Founder | Authority::Leader if author != leader => {
            return Err(Refusal::NotTheLeader { author, leader });
        }
        Authority::Node(node) if author != node => return Err(Refusal::SpeaksForAnother { author, node }),
        Authority::Founder => return Ok(()),
        Authority::Leader | Authority::Node(_) | Authority::Member => {}
    }
    if state.members.contains_key(&author) { Ok(()) } else { Err(Refusal::NotAMember(author)) }
}

/// Applies one change. Every step finishes its checks before it writes, so a refusal changes nothing.
pub(super) fn apply_change(state: &mut MeshState, change: Change, origin: Option<Origin>) -> Step {
    if let Some(origin) = origin {
        authorize(state, authority(change), origin)?;
    }
    check_chat_models(state, change)?;
    let outcome = dispatch(state, change, origin)?;
    // A sync only reads its position in the log.
    if !matches!(change, Change::Sync) {
        residency::close_removals(state);
        confirm_admission(state, origin);
    }
    Ok(outcome)
}

/// Refuses a change that is valid only for chat models, if it names an encoder.
fn check_chat_models(state: &MeshState, change: Change) -> Step<()> {
    match change {
        Change::SetDefault(id) | Change::Pin(id, _) | Change::Ladder(id, _) | Change::Model(id, _) => {
            state.check_chat_model(id)?;
        }
        Change::Reside(change) => change.loaded.keys().try_for_each(|id| state.check_chat_model(*id))?,
        _ => {}
    }
    Ok(())
}

/// Runs the step for an authorized change.
fn dispatch(state: &mut MeshState, change: Change, origin: Option<Origin>) -> Step {
    match change {
        Change::Members(command) => return Ok(members::step(state, command, origin)?),
        Change::Invite { verifier, issuer, uses, expires_at_ms } => {
            members::issue_invite(state, verifier, issuer, uses, expires_at_ms);
        }
        Change::AddKey(name, key) => keys::add(state, name, key, origin)?,
        Change::RemoveKey(hash) => keys::remove(state, hash),
        Change::Replicas(count @ (None | Some(1..=REPLICAS_MAX))) => state.settings.replicas = count,
        Change::Replicas(Some(count)) => return Err(UpdateRefusal::Replicas(count)),
        Change::Split(split) => state.settings.split = split,
        // The log protocol has no outcome for a sync, so the previous entry's index travels as an epoch.
        Change::Sync => return Ok(Outcome::Epoch(Epoch(state.applied.index))),
        Change::Register { id, model, details, announces } => {
            registration::register(state, id, model, details.unwrap_or(&Default::default()), announces, origin)?;
        }
        Change::Ladder(id, rungs) => ladder::set(state, id, rungs)?,
        Change::Ranges(id, ranges) => ladder::record(state, id, ranges)?,
        Change::Alias(name, model) => registration::alias(state, name, model)?,
        Change::SetDefault(id) => residency::set_default(state, id)?,
        Change::Pin(id, pinned) => residency::pin(state, id, pinned)?,
        Change::Wish(id, wish) => residency::wish(state, id, wish)?,
        Change::Reside(change) => residency::reside(state, change)?,
        Change::Drained(id, node, number) => residency::drained(state, id, node, number),
        Change::Freed(id, node, number) => residency::freed(state, id, node, number),
        Change::Model(id, change) => return change_model(state, id, change),
        Change::Template(change) => change_template(state, change)?,
    }
    Ok(Outcome::Done)
}

fn change_model(state: &mut MeshState, id: ModelId, change: ModelChange) -> Step {
    let is_unloaded = state.refuses_reports(id);
    let record = Arc::make_mut(state.models.get_mut(&id).ok_or(Refusal::UnknownModel(id))?);
    if is_unloaded {
        record::check_unloaded(record, id, change)?;
    }
    record::step(record, id, change, &state.members, &mut state.move_totals)
}

fn change_template(state: &mut MeshState, change: ModelChange) -> Step<()> {
    // The id is a dummy: no change that applies to the template reads it.
    let id = ModelId([0; 32]);
    record::step(Arc::make_mut(&mut state.template), id, change, &state.members, &mut state.move_totals).map(drop)
}

/// An accepted entry proves that its author knows it was admitted.
fn confirm_admission(state: &mut MeshState, origin: Option<Origin>) {
    if let Some(author) = origin.and_then(|origin| state.members.get_mut(&origin.author)) {
        author.awaited = false;
    }
}

fn at_most(what: &str, actual: usize, limit: usize) -> Result<(), Refusal> {
    if actual <= limit {
        return Ok(());
    }
    Err(Refusal::TooLarge { what: what.into(), actual: actual as u64, limit: limit as u64 })
}

#[cfg(test)]
mod tests;
