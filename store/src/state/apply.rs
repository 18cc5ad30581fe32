//! How the mesh decides: one pure step from a state and a command to the next state and an outcome.
//!
//! The step is total and deterministic: any command, however senseless, has an outcome, and a refused one leaves the
//! state as it was. There is no clock, no randomness and no I/O; what a decision depends on is in the command and its
//! origin. Every member runs exactly this code over exactly the same log, so a change of behaviour here is a change of
//! the log's format.
//!
//! # Who may say what
//!
//! Invariant: a node speaks only for itself, and only the leader plans. The leader stamps each entry with the member
//! whose authenticated connection brought the command, or with itself; [`authority`] says who may be the author.
//!
//! Admission is any member's because a newcomer has no log to speak through; the member has checked its proof. For a peer
//! that is a member already, `Join` only tells its id: name, addresses and leaving remain that node's own word; unless it
//! has lost its log, and joins anew. A
//! placement that was planned under an earlier leader is refused, and the leader of now plans again.
//!
//! An entry without an author comes from a leader of a former build, and is applied as that build applied it: unchecked.
//! Members that applied it before their update did so, and the state must not depend on when a member updates. Nothing is
//! opened by that: only a leader writes entries, and a leader could stamp any author.
//! Members of the former build would apply what this one refuses, and their states would part for good. So the two do not
//! share a log: the version of Raft's messages ([`crate::log`]) refuses them by name until all nodes are updated.

mod deployment;
mod ladder;
mod members;
mod record;
mod registration;
mod replacement;
mod residency;

pub use crate::compat::steps::apply;

use super::change::{Change, ModelChange};
use super::command::{Command, Origin, Outcome, Refusal};
use super::extensions::UpdateRefusal;
use super::mesh::{MeshState, REPLICAS_MAX};
use crate::ids::{Epoch, ModelId, NodeId};
use std::sync::Arc;

/// Most members; a gossip digest lists at most twice as many.
pub const MEMBERS_MAX: usize = 1024;
/// Most models. One takes at most the 4 MiB of a log entry, so that all of them fill half of the longest snapshot.
pub const MODELS_MAX: usize = 8;
/// Longest name of a node or a model, in bytes.
pub const NAME_BYTES_MAX: usize = 128;
/// Most addresses of a member; a machine has a handful.
pub const ADDRESSES_MAX: usize = 32;
/// Longest address, in bytes.
pub const ADDRESS_BYTES_MAX: usize = 512;
/// Longest network identity, in bytes; the ones in use have about 40.
pub const PEER_BYTES_MAX: usize = 128;
/// Most invites kept. Beyond that, the one that ends first is forgotten.
pub const INVITES_MAX: usize = 1024;

/// Who may be the author of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Authority {
    /// The leader of a mesh that has no members yet.
    Founder,
    /// The leader.
    Leader,
    /// This node.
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
    let mut outcome = Outcome::Done;
    match change {
        Change::Members(command) => outcome = members::step(state, command, origin)?,
        Change::Replicas(count @ 1..=REPLICAS_MAX) => state.settings.replicas = Some(count),
        Change::Replicas(count) => return Err(UpdateRefusal::Replicas(count)),
        Change::Split(split) => state.settings.split = split,
        // `Outcome` cannot grow, so the index of the previous entry travels as an epoch.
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
        Change::Model(id, change) => {
            let is_unloaded = state.refuses_reports(id);
            let record = Arc::make_mut(state.models.get_mut(&id).ok_or(Refusal::UnknownModel(id))?);
            if is_unloaded {
                record::check_unloaded(record, id, change)?;
            }
            outcome = record::step(record, id, change, &state.members, &mut state.move_totals)?;
        }
        Change::Template(change) => {
            // No change that can be made without a model reads the id.
            let (record, id) = (Arc::make_mut(&mut state.template), ModelId([0; 32]));
            record::step(record, id, change, &state.members, &mut state.move_totals)?;
        }
    }
    residency::close_removals(state);
    // The author of an accepted entry knows of its admission.
    if let Some(author) = origin.and_then(|origin| state.members.get_mut(&origin.author)) {
        author.awaited = false;
    }
    Ok(outcome)
}

fn at_most(what: &str, actual: usize, limit: usize) -> Result<(), Refusal> {
    if actual <= limit {
        return Ok(());
    }
    Err(Refusal::TooLarge { what: what.into(), actual: actual as u64, limit: limit as u64 })
}

#[cfg(test)]
mod tests;
