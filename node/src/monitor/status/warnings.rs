//! Formats warnings about the mesh's problems and risks to its quorum, each with a remedy. Pure.

use std::collections::BTreeSet;
use std::path::Path;

use coel_store::{FullDisk, MeshState, NodeId, NodeLabels};
use coel_transfer::watch::Distrusted;

use crate::mesh::Quorum;
use crate::mesh::consensus::divergence::A_PERSON_DECIDES;

/// The words after a source's name in the warning that its weights do not match the manifest.
pub const SENT_WRONG_WEIGHTS: &str = "sent wrong weights";

/// Warnings about a mesh in `state`, the most urgent first. `copied` lists the members that run as two processes.
/// `diverged` lists the members whose log has diverged from this node's log.
pub(super) fn warnings(
    state: &MeshState,
    quorum: &Quorum,
    copied: BTreeSet<NodeId>,
    diverged: BTreeSet<NodeId>,
) -> Vec<String> {
    let labels = state.labels();
    let names = |nodes: BTreeSet<NodeId>| labels.list(nodes);
    let voters = quorum.voters.len();
    let members = state.members.len();
    let mut warnings = Vec::new();
    if let Some(missing) = quorum.why_missing(&labels) {
        warnings.push(format!("the mesh cannot commit changes: {missing}"));
    }
    if !copied.is_empty() {
        warnings.push(format!(
            "two processes run as {}: the data folder was copied or restored while the original runs. The one that started later stops \
             by itself; start only one of them from now on. To make the copy a node of its own, give it an empty data folder and \
             `coel join INVITE`",
            names(copied)
        ));
    }
    if !diverged.is_empty() {
        warnings.push(format!(
            "the log of {} has diverged from this node's: they have committed different entries at the same index. A \
             backup was restored, or a copied data folder was in use. {}",
            names(diverged),
            if voters == 1 {
                format!("Only one node votes, so nothing is committed until {A_PERSON_DECIDES}")
            } else {
                "Nodes whose log differs from the majority's rejoin under new ids automatically; entries that only \
                 they had committed are kept beside their data, in log-of-*"
                    .into()
            }
        ));
    }
    // Skip voters that are no longer members: a removed member stays in the voter set for a moment.
    let absent: BTreeSet<_> =
        quorum.voters.difference(&quorum.up).copied().filter(|node| state.members.contains_key(node)).collect();
    // A lost quorum is reported above, so these risks apply only while there is one.
    let has_quorum = quorum.why_missing(&labels).is_none();
    if has_quorum && voters == 1 && members >= 3 {
        warnings.push(format!(
            "only {} votes: if it fails permanently, the latest changes to the mesh may be lost. Two more nodes \
             become voters once both have been up for a few seconds; use `coel forget` to remove nodes that do not \
             come back",
            names(quorum.voters.clone())
        ));
    } else if has_quorum && !absent.is_empty() && quorum.spare() == Some(0) {
        warnings.push(format!(
            "changes to the mesh now need all of {}. Bring back {}; or if it is lost for good, `coel forget` it",
            names(quorum.up.clone()),
            names(absent)
        ));
    }
    let left_behind: Vec<_> = state.former.iter().flat_map(|former| &former.members).collect();
    if !left_behind.is_empty() {
        let former = left_behind.iter().map(|&(&node, member)| (node, member.name.as_str()));
        let current = state.members.iter().map(|(&node, member)| (node, member.name.as_str()));
        let labels = NodeLabels::new(former.chain(current));
        warnings.push(format!(
            "this mesh was recovered without {}: run `coel join INVITE` on each of them, with its existing data folder",
            labels.list(left_behind.iter().map(|&(&node, _)| node))
        ));
    }
    warnings
}

/// The note that only one of two members votes. It is not a warning, because that is true of every healthy mesh of two.
pub(super) fn vote_note(state: &MeshState, quorum: &Quorum) -> Option<String> {
    let labels = state.labels();
    let one_of_two_votes = quorum.voters.len() == 1 && state.members.len() == 2;
    (one_of_two_votes && quorum.why_missing(&labels).is_none()).then(|| {
        format!(
            "only {} votes: if it fails permanently, the latest changes to the mesh may be lost, and the other node \
             needs `coel recover` to continue. A mesh of three nodes survives the loss of any one",
            labels.list(quorum.voters.clone())
        )
    })
}

/// The warning about the old `log` that a node kept after it diverged from the other members.
pub(super) fn diverged_log(log: &Path) -> String {
    format!(
        "a backup was restored on another member, and the mesh has lost log entries that this node had committed. \
         Invites, models or members that those entries added may be missing: add them again. This node's old log is \
         kept in {}; delete it to clear this warning",
        log.display()
    )
}

/// The warning about a source that sent weights which do not match the manifest.
pub(super) fn wrong_weights(source: &Distrusted) -> String {
    let name = &source.name;
    let what = &source.what;
    let seconds = source.at.elapsed().as_secs();
    let advice = if source.is_cloud {
        "the source has changed since the model was imported, or it was damaged in transit. Peers are asked first; \
         if this persists, fetch from another location (`coel weights fetch --cloud URL`)"
    } else {
        "that node's copy is damaged. The node was notified and repairs the copy; until then other sources are used. \
         If this persists, check its disk"
    };
    format!("{name} {SENT_WRONG_WEIGHTS} ({what}) {seconds} s ago: {advice}")
}

/// The warning that the disk is too full for the log or for more weights.
pub(super) fn full_disk(log: Option<FullDisk>, weights: Option<FullDisk>) -> Option<String> {
    match (log, weights) {
        (Some(full), _) => Some(format!(
            "{full}. Until space is freed, this node's log accepts no writes, so it neither votes nor leads, and it \
             accepts no weights. What it holds is safe and served, and it resumes automatically"
        )),
        (None, Some(full)) => Some(format!(
            "{full}. Until space is freed, this node accepts no more weights; if free space drops further, its log \
             accepts no writes either"
        )),
        (None, None) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use coel_store::{FormerMesh, Member, MemberInfo, MeshId, Peer};

    use super::*;

    fn mesh(members: u64) -> MeshState {
        let member = |id: u64| Member {
            peer: Peer(vec![id as u8]),
            name: format!("node-{id}"),
            addresses: Vec::new(),
            ..Member::default()
        };
        MeshState { members: (1..=members).map(|id| (NodeId(id), member(id))).collect(), ..MeshState::default() }
    }

    fn quorum(voters: u64, up: &[u64]) -> Quorum {
        let (voters, up) =
            ((1..=voters).map(NodeId).collect::<BTreeSet<_>>(), up.iter().copied().map(NodeId).collect());
        Quorum { down: voters.difference(&up).copied().collect(), disqualified: BTreeSet::new(), voters, up }
    }

    #[track_caller]
    fn check(state: &MeshState, quorum: &Quorum, expected: &[&str]) {
        let found = warnings(state, quorum, BTreeSet::new(), BTreeSet::new());
        assert_eq!(found.len(), expected.len(), "{found:?}");
        for (warning, part) in found.iter().zip(expected) {
            assert!(warning.contains(part), "{warning:?} does not say {part:?}");
        }
    }

    #[test]
    fn no_warning_for_a_single_node_or_a_mesh_with_a_spare_voter() {
        check(&mesh(1), &quorum(1, &[1]), &[]);
        check(&mesh(3), &quorum(3, &[1, 2, 3]), &[]);
        check(&mesh(5), &quorum(5, &[1, 2, 3, 5]), &[]);
    }

    #[test]
    fn a_healthy_mesh_of_two_has_a_note_and_no_warning() {
        check(&mesh(2), &quorum(1, &[1]), &[]);
        assert!(vote_note(&mesh(2), &quorum(1, &[1])).unwrap().starts_with("only node-1 votes"));
        for (members, quorum) in [(1, quorum(1, &[1])), (2, quorum(1, &[])), (3, quorum(1, &[1]))] {
            assert_eq!(vote_note(&mesh(members), &quorum), None);
        }
    }

    #[test]
    fn a_fragile_or_lost_quorum_is_reported() {
        check(&mesh(3), &quorum(1, &[1]), &["more nodes become voters once both"]);
        check(&mesh(3), &quorum(3, &[1, 3]), &["Bring back node-2"]);
        check(&mesh(2), &quorum(1, &[]), &["node-1 cannot be reached, and changes to the mesh need it;"]);
        check(&mesh(5), &quorum(5, &[1, 2]), &["node-3, node-4, node-5 cannot be reached"]);
    }

    #[test]
    fn a_forgotten_member_is_not_asked_for() {
        check(&mesh(2), &quorum(3, &[1, 2]), &[]);
        check(&mesh(2), &quorum(2, &[1, 2]), &[]);
        check(&mesh(4), &quorum(5, &[1, 2, 3]), &["Bring back node-4;"]);
    }

    #[test]
    fn a_full_disk_warning_names_the_blocked_writes() {
        let full = |needed_bytes| FullDisk { path: "/data".into(), free_bytes: 7, needed_bytes };
        let weights = full_disk(None, Some(full(64))).unwrap();
        assert!(
            weights.contains("/data") && weights.contains("7 B") && weights.contains("no more weights"),
            "{weights}"
        );
        let log = full_disk(Some(full(16)), Some(full(64))).unwrap();
        assert!(log.contains("16 B is needed") && log.contains("log accepts no writes"), "{log}");
        assert_eq!(full_disk(None, None), None);
    }

    #[test]
    fn duplicate_and_diverged_members_are_named() {
        let found =
            warnings(&mesh(3), &quorum(3, &[1, 2, 3]), BTreeSet::from([NodeId(2)]), BTreeSet::from([NodeId(3)]));
        let [copied, diverged] = &found[..] else { panic!("{found:?}") };
        assert!(copied.contains("two processes run as node-2") && diverged.contains("the log of node-3"), "{found:?}");
    }

    #[test]
    fn members_of_one_name_are_told_apart() {
        let mut state = mesh(3);
        state.members.values_mut().for_each(|member| member.name = "pi".into());
        check(&state, &quorum(3, &[1, 3]), &["Bring back pi#2;"]);
    }

    #[test]
    fn members_left_behind_by_a_recovery_are_named() {
        let info = MemberInfo { peer: Peer(vec![9]), name: "cellar".into(), addresses: Vec::new() };
        let former = FormerMesh { mesh: MeshId([1; 16]), members: BTreeMap::from([(NodeId(2), info)]) };
        check(&MeshState { former: vec![former], ..mesh(1) }, &quorum(1, &[1]), &["recovered without cellar"]);
    }
}
