//! Detects that this node is an *orphan*: the mesh has no record of its admission. That happens when the other members
//! are restored from a backup that predates the admission.
//!
//! An orphan cannot be readmitted automatically, because only members may write to the log. It needs a new invite.
//! Detection never stops the node. It only reports the problem, and writes a marker that makes the next `coel join`
//! start with an empty log. Without the marker, an orphan that is given its old id again would resume its diverged log.

use std::path::{Path, PathBuf};

use coel_store::replace_file;
use futures::future::join_all;
use tracing::{error, warn};

use super::exclusion::ExclusionReason;
use super::readmission::remove_note;
use crate::mesh::MeshView;
use crate::mesh::admission::protocol::{Membership, ask_membership};

pub(super) const EXPLANATION: &str = "the mesh has no record of this node: other members were restored from a backup \
     that was taken before it joined. It cannot return by itself. Stop it, get a new invite from a member \
     (`coel invite`), and run `coel join INVITE` on the same data folder; its weights are kept";

/// Asks the other voters whether this node is an orphan. If so, logs an error, shows it in the status, and writes a
/// marker file in `data`.
pub(super) async fn check(view: &MeshView, data: &Path) -> bool {
    let state = view.mesh();
    let voters = view.log().voters().borrow().clone();
    // The admission of a node that has only just joined may not have reached the voters yet.
    if !view.is_member(&state) {
        return false;
    }
    let others = state.members.iter().filter(|(node, _)| **node != view.node() && voters.contains(node));
    let replies = join_all(others.map(|(_, member)| ask_membership(view, member))).await;
    let has_diverged = view.log().standing().borrow().is_lost();
    if !is_orphan(&replies, has_diverged) {
        return false;
    }
    if !is_marked(data)
        && let Err(error) = mark(data)
    {
        warn!(%error, "cannot mark the log as unusable in this mesh");
    }
    if !view.is_known_orphan() {
        error!("{EXPLANATION}");
        view.set_exclusion(Some(ExclusionReason::Orphan));
    }
    true
}

/// Whether the other voters' replies show that this node is an orphan. A single voter may be behind, so this needs a
/// majority of them. If the logs are already known to differ, a majority of those that respond is enough.
fn is_orphan(replies: &[Option<Membership>], has_diverged: bool) -> bool {
    let unknown = replies.iter().filter(|reply| **reply == Some(Membership::Unknown)).count();
    let counted = if has_diverged { replies.iter().flatten().count() } else { replies.len() };
    unknown > counted / 2
}

/// Makes the next join in `data` start with an empty log.
pub(crate) fn mark(data: &Path) -> std::io::Result<()> {
    replace_file(&marker(data), &[])
}

/// Whether the log in `data` is an orphan's.
pub(crate) fn is_marked(data: &Path) -> bool {
    marker(data).exists()
}

/// Removes the marker, once a leader replicates to this node again or the mesh is recovered from this node's log.
pub(crate) fn unmark(data: &Path) {
    if let Err(error) = remove_note(&marker(data)) {
        warn!(%error, "cannot remove {}", marker(data).display());
    }
}

fn marker(data: &Path) -> PathBuf {
    data.join("log").join("orphan")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orphan_detection_needs_a_majority_of_voters() {
        let (unknown, known) = (Some(Membership::Unknown), Some(Membership::Undisputed));
        let verdicts = |replies: &[_]| [false, true].map(|has_diverged| is_orphan(replies, has_diverged));
        assert_eq!(verdicts(&[unknown, unknown, known]), [true, true]);
        assert_eq!(verdicts(&[unknown]), [true, true]);
        assert_eq!(verdicts(&[unknown, None]), [false, true]);
        assert_eq!(verdicts(&[unknown, known, None]), [false, false]);
        assert_eq!(verdicts(&[None, None]), [false, false]);
        assert_eq!(verdicts(&[]), [false, false]);
    }
}
