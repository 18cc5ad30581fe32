//! Chooses the members to poll while the dashboard has no viewers. Pure.
//!
//! The history then needs only the bytes that each member has fetched. A fetch also shows in the member's advert, so an
//! idle mesh needs no polls, which would keep every pair of members connected.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{ModelId, NodeId};

use crate::catalog::inventory::replicas::Contents;

/// The weights that a member advertises.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Weights {
    pub on_disk: BTreeMap<ModelId, Contents>,
    /// Bytes of its assignment that it has. Unlike `on_disk`, this counts single parts of the trunk.
    pub assigned_bytes_held: u64,
}

/// Each member's weights when it last answered a poll.
#[derive(Debug, Default)]
pub(super) struct Polled(BTreeMap<NodeId, Weights>);

impl Polled {
    /// The members that have never answered, or whose weights have changed since.
    pub fn outdated(&self, members: &BTreeMap<NodeId, Weights>) -> BTreeSet<NodeId> {
        let changed = members.iter().filter(|(node, weights)| self.0.get(node) != Some(weights));
        changed.map(|(node, _)| *node).collect()
    }

    /// Records a poll that began when the `members` had these weights.
    pub fn note(&mut self, members: BTreeMap<NodeId, Weights>, has_answered: impl Fn(&NodeId) -> bool) {
        self.0.retain(|node, _| members.contains_key(node));
        self.0.extend(members.into_iter().filter(|(node, _)| has_answered(node)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_polled_until_it_answers_and_again_after_a_fetch() {
        let [a, b, c] = [1, 2, 3].map(NodeId);
        let mut members = BTreeMap::from([a, b, c].map(|node| (node, Weights::default())));
        let mut polled = Polled::default();
        assert_eq!(polled.outdated(&members), [a, b, c].into());
        polled.note(members.clone(), |node| *node != c);
        assert_eq!(polled.outdated(&members), [c].into());
        polled.note(members.clone(), |node| *node == c);
        assert_eq!(polled.outdated(&members), [].into());

        members.entry(a).or_default().assigned_bytes_held = 1;
        members.entry(b).or_default().on_disk.insert(ModelId([1; 32]), Contents::Everything);
        assert_eq!(polled.outdated(&members), [a, b].into());
    }
}
