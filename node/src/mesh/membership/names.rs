//! Finds the member that a user means by an id or a name.

use std::collections::BTreeSet;

use coel_store::{MeshState, NodeId, NodeLabels};

/// A name that identifies no single member, or one that cannot be forgotten.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MemberError {
    #[error("no member is called '{name}'; `coel status` lists them")]
    Unknown { name: String },
    #[error("several members are called '{name}'; give one of {labels}, or one of their ids: {}", list_ids(.found))]
    Ambiguous { name: String, labels: String, found: BTreeSet<NodeId> },
    #[error("this node cannot forget itself; `coel leave` leaves the mesh")]
    IsSelf,
    #[error("{label} is not down; run `coel leave` on it, or stop it and try again")]
    IsUp { label: String },
}

/// The members that match `name`. An id takes precedence over a name.
fn members_named(state: &MeshState, name: &str) -> BTreeSet<NodeId> {
    if let Ok(node) = name.parse().map(NodeId)
        && state.members.contains_key(&node)
    {
        return BTreeSet::from([node]);
    }
    let named = state.members.iter().filter(|(node, member)| NodeLabels::matches(name, **node, &member.name));
    named.map(|(&node, _)| node).collect()
}

/// The member with this id or name.
pub(crate) fn find_member(state: &MeshState, name: &str) -> Result<NodeId, MemberError> {
    let found = members_named(state, name);
    match found.iter().collect::<Vec<_>>()[..] {
        [] => Err(MemberError::Unknown { name: name.to_owned() }),
        [node] => Ok(*node),
        _ => Err(ambiguous(name, &found, &state.labels())),
    }
}

fn ambiguous(name: &str, found: &BTreeSet<NodeId>, labels: &NodeLabels) -> MemberError {
    let labels = labels.list(found.iter().copied());
    MemberError::Ambiguous { name: name.to_owned(), labels, found: found.clone() }
}

fn list_ids(nodes: &BTreeSet<NodeId>) -> String {
    let ids: Vec<_> = nodes.iter().map(ToString::to_string).collect();
    ids.join(", ")
}

/// The member that `name` identifies, if it may be forgotten.
pub(crate) fn to_forget(
    state: &MeshState,
    own: NodeId,
    down: &BTreeSet<NodeId>,
    name: &str,
) -> Result<NodeId, MemberError> {
    // The name may be that of a member of a former mesh.
    if members_named(state, name).is_empty() {
        let former = state.former.iter().flat_map(|former| &former.members);
        let former = former.map(|(&node, member)| (node, member.name.as_str()));
        let is_meant =
            |&(node, known): &(NodeId, &str)| NodeLabels::matches(name, node, known) || node.to_string() == name;
        let found: BTreeSet<_> = former.clone().filter(is_meant).map(|(node, _)| node).collect();
        match found.first() {
            Some(&node) if found.len() == 1 => return Ok(node),
            Some(_) => return Err(ambiguous(name, &found, &NodeLabels::new(former))),
            None => {}
        }
    }
    match find_member(state, name)? {
        node if node == own => Err(MemberError::IsSelf),
        node if !down.contains(&node) => Err(MemberError::IsUp { label: state.labels().of(node) }),
        node => Ok(node),
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{Member, Peer};

    use super::*;

    #[test]
    fn forget_requires_an_unambiguous_member_that_is_down() {
        let member = |id: u8, name: &str| Member {
            peer: Peer(vec![id]),
            name: name.into(),
            addresses: Vec::new(),
            ..Member::default()
        };
        let members = [(1, "attic"), (2, "cellar"), (3, "cellar"), (4, "2")];
        let members = members.map(|(id, name)| (NodeId(id.into()), member(id, name)));
        let state = MeshState { members: members.into(), ..MeshState::default() };
        let down = BTreeSet::from([NodeId(1), NodeId(2), NodeId(3), NodeId(4)]);
        let chosen = |name, down: &BTreeSet<NodeId>| to_forget(&state, NodeId(1), down, name);
        assert_eq!(chosen("2", &down), Ok(NodeId(2)), "an id comes before a name");
        assert_eq!(chosen("4", &down), Ok(NodeId(4)));
        for (name, down, why) in [
            ("attic", &down, "coel leave"),
            ("cellar", &down, "2, 3"),
            ("roof", &down, "no member"),
            ("9", &down, "no member"),
            ("3", &BTreeSet::new(), "is not down"),
        ] {
            let refused = chosen(name, down).unwrap_err().to_string();
            assert!(refused.contains(why), "{name}: {refused}");
        }
    }
}
