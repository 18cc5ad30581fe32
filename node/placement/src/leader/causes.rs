//! Describes a placement change as [`Move`] records, which the log keeps for `status`, `plan`, metrics and the
//! dashboard.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{Assignment, Cause, Move, NodeId, Stages};

use crate::facts::inputs::PlanFacts;
use crate::plan::Plan;

/// The cause of a placement change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reason {
    /// Events on these nodes. Their records include the resulting changes on other nodes.
    Nodes(BTreeMap<NodeId, Cause>),
    /// A mesh-wide event. Each node that changes gets a record.
    Mesh(Cause),
}

impl Reason {
    /// Corrects the cause for members that are up, and have only dropped out of the plan for lack of memory or disk.
    pub fn given(mut self, facts: &PlanFacts) -> Self {
        if let Self::Nodes(nodes) = &mut self {
            let too_small = &facts.trunkless() & &facts.up();
            for (node, cause) in nodes {
                if *cause == Cause::Down && too_small.contains(node) {
                    *cause = Cause::Budget;
                }
            }
        }
        self
    }

    /// The records of the change from `before` to `after`, without epoch and time.
    pub fn moves(&self, before: &Plan, after: &Plan) -> Vec<Move> {
        let mut moves = BTreeMap::<NodeId, Move>::new();
        let nobody = BTreeMap::new();
        for (expert, new) in &after.replicas {
            let old = before.replicas.get(expert).unwrap_or(&nobody);
            // The node whose record gets all changes of this expert, if the cause names nodes.
            let subject = match self {
                Self::Nodes(nodes) => {
                    let changed = nodes.keys().find(|node| old.get(node) != new.get(node));
                    let holder = nodes.keys().find(|node| old.contains_key(node));
                    changed.or(holder).or(nodes.keys().next()).copied()
                }
                Self::Mesh(_) => None,
            };
            let mut note = |node: NodeId, change: &dyn Fn(&mut Move)| {
                let node = subject.unwrap_or(node);
                change(moves.entry(node).or_insert_with(|| Move::new(node, self.cause(node))));
            };
            let mut losers: Vec<_> = old.keys().copied().filter(|node| !new.contains_key(node)).collect();
            // The subject goes last, so that it is the first to be paired with a gainer.
            losers.sort_by_key(|node| Some(*node) == subject);
            // A busy or absent node keeps its replica while a peer takes over its calls.
            let mut relieved = subject.filter(|node| {
                old.contains_key(node)
                    && new.contains_key(node)
                    && matches!(self.cause(*node), Cause::Busy | Cause::Down)
            });
            for &gainer in new.keys().filter(|node| !old.contains_key(node)) {
                let giver = relieved.take().or_else(|| losers.pop());
                // With a subject, only its own replicas count as handed over. Any other gain counts as added.
                match giver.filter(|from| subject.is_none_or(|node| node == *from)) {
                    Some(from) => note(from, &|record| *record.handed.entry(gainer).or_default() += 1),
                    None => note(gainer, &|record| record.added += 1),
                }
            }
            for loser in losers {
                note(loser, &|record| record.dropped += 1);
            }
            for (&node, precision) in new {
                // A moved replica is compared with the expert's best previous precision.
                let best_before_move = || if is_kept(old, new) { None } else { old.values().max() };
                let was = old.get(&node).or_else(best_before_move);
                match was.map(|was| precision.cmp(was)) {
                    Some(std::cmp::Ordering::Less) => note(node, &|record| record.lowered += 1),
                    Some(std::cmp::Ordering::Greater) => note(node, &|record| record.raised += 1),
                    _ => {}
                }
            }
        }
        for (&node, &bytes) in &after.paged_bytes {
            let pages_more = before.paged_bytes.get(&node).is_none_or(|was| *was < bytes);
            if pages_more && self.concerns(node) {
                moves.entry(node).or_insert_with(|| Move::new(node, self.cause(node))).paged_bytes = bytes;
            }
        }
        moves.into_values().collect()
    }

    /// Like [`Self::moves`], for a change of stages. A change that moves no expert, as in a dense model, still records
    /// its cause.
    pub fn stage_moves(&self, before: (&Stages, &Plan), after: (&Stages, &Plan)) -> Vec<Move> {
        let (old_stages, old_plan) = before;
        let (new_stages, new_plan) = after;
        let moves = self.moves(old_plan, new_plan);
        if !moves.is_empty() {
            return moves;
        }
        let slots = old_stages.keys().chain(new_stages.keys());
        let changed = slots.filter(|slot| old_stages.get(slot) != new_stages.get(slot));
        let nodes: BTreeSet<NodeId> = match self {
            Self::Nodes(nodes) => nodes.keys().copied().collect(),
            Self::Mesh(_) => changed.map(|slot| slot.node).collect(),
        };
        nodes.into_iter().map(|node| Move::new(node, self.cause(node))).collect()
    }

    fn concerns(&self, node: NodeId) -> bool {
        match self {
            Self::Nodes(nodes) => nodes.contains_key(&node),
            Self::Mesh(_) => true,
        }
    }

    fn cause(&self, node: NodeId) -> Cause {
        match self {
            Self::Nodes(nodes) => nodes.get(&node).copied().unwrap_or(Cause::Budget),
            Self::Mesh(cause) => *cause,
        }
    }
}

/// Whether some node holds the expert both before and after.
fn is_kept<T>(old: &BTreeMap<NodeId, T>, new: &BTreeMap<NodeId, T>) -> bool {
    old.keys().any(|node| new.contains_key(node))
}

/// The nodes that hold anything.
pub(crate) fn holders(replicas: &Assignment) -> BTreeSet<NodeId> {
    replicas.values().flat_map(BTreeMap::keys).copied().collect()
}
