//! Frees memory for a replica on a full node, by dropping or moving another replica.
//!
//! Candidates are indexed by size. Scanning the table for each replica would be quadratic in the number of experts.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{ExpertId, NodeId};

use super::table::Table;

/// Candidates grouped by size. A model's experts have few distinct sizes.
#[derive(Default)]
struct Index<K, T>(BTreeMap<K, BTreeSet<T>>);

impl<K: Ord, T: Ord + Copy> Index<K, T> {
    fn insert(&mut self, size: K, candidate: T) {
        self.0.entry(size).or_default().insert(candidate);
    }

    /// The first valid candidate in `T`'s order, among the sizes that `fits` accepts. Invalid ones are removed lazily.
    fn first(&mut self, fits: impl Fn(&K) -> bool, is_valid: impl Fn(T) -> bool) -> Option<T> {
        let each = self.0.iter_mut().filter(|(size, _)| fits(size)).filter_map(|(_, candidates)| {
            while !is_valid(*candidates.first()?) {
                candidates.pop_first();
            }
            candidates.first().copied()
        });
        each.min()
    }
}

/// The additional bytes that `node` needs to hold `expert`; `None` if it accepts none of the expert's precisions.
fn lacking_bytes(table: &Table<'_>, expert: ExpertId, node: NodeId) -> Option<u64> {
    Some(table.bytes(expert, table.floor(expert, node)?).saturating_sub(table.room(node)))
}

fn may_leave(table: &Table<'_>, expert: ExpertId, node: NodeId) -> bool {
    table.held(expert, node).is_some() && !table.is_sole_holder(expert, node)
}

/// An index of spare replicas by node and size. The table must not gain further spares while it is in use.
///
/// A candidate is `(rank, expert, node)`, where the least popular expert has rank 0.
pub(super) struct Spares(Index<(NodeId, u64), (usize, ExpertId, NodeId)>);

impl Spares {
    /// `ranked` has the most popular expert first.
    pub fn new(table: &Table<'_>, ranked: &[ExpertId]) -> Self {
        let mut index = Index::default();
        for (rank, &expert) in ranked.iter().rev().filter(|expert| table.count(**expert) > 1).enumerate() {
            for (node, precision) in table.of(expert) {
                index.insert((node, table.bytes(expert, precision)), (rank, expert, node));
            }
        }
        Self(index)
    }

    /// Places an uncovered expert by evicting the least popular spare replica that frees enough memory.
    pub fn evict_for(&mut self, table: &mut Table<'_>, expert: ExpertId) -> bool {
        let spare = self.0.first(
            |&(node, bytes)| lacking_bytes(table, expert, node).is_some_and(|lacking| lacking <= bytes),
            |(_, other, node)| table.count(other) > 1 && may_leave(table, other, node),
        );
        let Some((_, other, node)) = spare else { return false };
        table.take(other, node);
        table.put_floor(expert, node);
        true
    }
}

/// The experts that could move from one node to another, by their bytes on each of the two.
type Movable = Index<(u64, u64), ExpertId>;

/// The possible moves between pairs of nodes, indexed on first use.
#[derive(Default)]
pub(super) struct Exchanges(BTreeMap<(NodeId, NodeId), Movable>);

fn add(movable: &mut Movable, table: &Table<'_>, expert: ExpertId, from: NodeId, to: NodeId) {
    if let Some(held) = table.held(expert, from)
        && let Some(floor) = table.floor(expert, to)
    {
        movable.insert((table.bytes(expert, held), table.bytes(expert, floor)), expert);
    }
}

impl Exchanges {
    /// Must be called when the replicas of `expert` have changed.
    pub fn note(&mut self, table: &Table<'_>, expert: ExpertId) {
        for (&(from, to), movable) in &mut self.0 {
            add(movable, table, expert, from, to);
        }
    }

    /// Replicates `expert` when the only nodes with free memory already hold it: moves another expert from a full node
    /// to one of them, and uses the freed memory.
    pub fn exchange_for(&mut self, table: &mut Table<'_>, expert: ExpertId) {
        if let Some((other, from, to)) = self.find(table, expert) {
            table.take(other, from);
            table.put_floor(other, to);
            table.put_floor(expert, from);
            self.note(table, other);
            self.note(table, expert);
        }
    }

    /// A move `(other, from, to)` that frees enough memory on `from` for `expert`.
    fn find(&mut self, table: &Table<'_>, expert: ExpertId) -> Option<(ExpertId, NodeId, NodeId)> {
        let roomy = table.of(expert).map(|(to, _)| to).filter(|&to| table.room(to) >= table.least_bytes());
        let pairs = roomy.flat_map(|to| table.nodes().map(move |from| (from, to)));
        pairs.filter(|&(from, _)| table.held(expert, from).is_none()).find_map(|(from, to)| {
            let lacking = lacking_bytes(table, expert, from)?;
            let movable = self.0.entry((from, to)).or_insert_with(|| {
                let mut movable = Movable::default();
                let held = table.all().filter(|(_, node, _)| *node == from);
                held.for_each(|(other, ..)| add(&mut movable, table, other, from, to));
                movable
            });
            let other = movable.first(
                |&(freed, taken)| freed >= lacking && taken <= table.room(to),
                |other| table.held(other, to).is_none() && may_leave(table, other, from),
            );
            Some((other?, from, to))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn used_and_unfitting_candidates_are_not_examined_again() {
        let (mut index, looks) = (Index::default(), Cell::new(0));
        (0..30_720).for_each(|candidate| index.insert(candidate % 3, candidate));
        for next in (0..30_720).filter(|candidate| candidate % 3 > 0) {
            let is_unused = |candidate| {
                looks.set(looks.get() + 1);
                candidate >= next
            };
            assert_eq!(index.first(|size| *size > 0, is_unused), Some(next));
        }
        assert!(looks.get() <= 2 * 30_720);
    }
}
