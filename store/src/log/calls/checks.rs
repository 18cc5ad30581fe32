//! The checks on a proposal that the state machine cannot make, because they depend on more than the replicated state.

use crate::cbor;
use crate::ids::NodeId;
use crate::log::local::LocalMember;
use crate::log::raft::sled_log::ENTRY_BYTES_MAX;
use crate::log::raft::types::Operation;
use crate::log::voting::voters::Group;
use crate::state::command::{Command, Outcome, Refusal};
use coel_os::sync::lock;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::MutexGuard;

/// Bytes reserved in an entry for the log id and the author.
const ENTRY_OVERHEAD: usize = 256;

/// Refuses an operation that exceeds the entry size limit.
pub(super) fn refuse_too_long(operation: &Operation) -> Option<Outcome> {
    let bytes = cbor::to_vec(operation).map_or(usize::MAX, |bytes| bytes.len());
    let limit = ENTRY_BYTES_MAX - ENTRY_OVERHEAD;
    let refusal = Refusal::TooLarge { what: "bytes of the command".into(), actual: bytes as u64, limit: limit as u64 };
    (bytes > limit).then_some(Outcome::Refused(refusal))
}

/// Refuses a `Forget` command for this leader, or for a member that this leader sees as up. Liveness is not replicated,
/// so the state machine cannot make this check.
pub(super) fn refuse_still_up(local: &LocalMember, operation: &Operation) -> Option<Outcome> {
    let is_up = |node: &NodeId| *node == local.identity.node || lock(&local.presence).up.contains(node);
    match operation {
        Operation::Command(Command::Forget { node }) if is_up(node) => Some(Outcome::Refused(Refusal::StillUp(*node))),
        _ => None,
    }
}

/// Refuses a departure that would leave no quorum of live members.
pub(super) fn refuse_needed(local: &LocalMember, operation: &Operation) -> Option<Outcome> {
    match operation {
        Operation::Command(Command::Leave { node } | Command::Kick { node }) if !can_spare(local, *node) => {
            Some(Outcome::Refused(Refusal::Needed(*node)))
        }
        _ => None,
    }
}

/// Serializes departures: two concurrent ones would each rely on the other member staying.
pub(super) async fn lock_departures<'a>(local: &'a LocalMember, operation: &Operation) -> Option<MutexGuard<'a, ()>> {
    match operation {
        Operation::Command(Command::Leave { .. } | Command::Kick { .. }) => Some(local.departure.lock().await),
        _ => None,
    }
}

fn can_spare(local: &LocalMember, node: NodeId) -> bool {
    let state = Arc::clone(&local.state.borrow());
    // Do not count on other members that are also leaving, since they may leave first.
    let stays = state.members.iter().filter(|(other, member)| **other == node || !member.leaving);
    let members: BTreeSet<NodeId> = stays.map(|(other, _)| *other).collect();
    let mut presence = lock(&local.presence).clone();
    presence.up.insert(local.identity.node);
    let group = Group::of(&local.raft.metrics().borrow());
    // The state machine itself refuses to remove a non-member or the last member.
    !members.contains(&node) || state.members.len() == 1 || group.can_spare(node, &members, &presence)
}
