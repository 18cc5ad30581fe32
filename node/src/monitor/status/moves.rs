//! Placement changes and their causes, as JSON and as sentences. Pure.

use std::fmt;

use coel_placement::size::Size;
use coel_store::{Cause, Move, NodeId};
use serde::{Deserialize, Serialize};

/// The effects and cause of one placement change on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveStatus {
    /// The epoch of the placement that made the change.
    pub epoch: u64,
    /// The leader's clock, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The node that it happened on.
    pub node: NodeId,
    /// The cause, such as `memory_pressure`.
    pub cause: String,
    /// Experts handed to other nodes.
    pub handed: Vec<Handover>,
    /// Replicas dropped without a replacement.
    pub dropped: u32,
    /// Replicas added.
    pub added: u32,
    /// Replicas whose precision was lowered.
    pub lowered: u32,
    /// Replicas whose precision was raised.
    pub raised: u32,
    /// Bytes of experts served from disk.
    pub paged_bytes: u64,
    /// The move as a sentence: `laptop: memory pressure, handed 212 experts to desk`. Node names are not escaped.
    pub text: String,
}

/// Experts that one node took over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The receiving node.
    pub to: NodeId,
    /// The number of experts.
    pub experts: u32,
}

impl MoveStatus {
    /// Describes a recorded move. Nodes that `name_of` does not know appear by id.
    pub(crate) fn new<'a>(recorded: &Move, name_of: impl Fn(NodeId) -> Option<&'a str>) -> Self {
        let name = |node| name_of(node).map_or_else(|| format!("node {node}"), str::to_owned);
        let handed = recorded.handed.iter().filter(|(_, experts)| **experts > 0);
        let handed: Vec<_> = handed.map(|(&to, &experts)| Handover { to, experts }).collect();
        let mut clauses = vec![format!("{}: {}", name(recorded.node), recorded.cause)];
        if !handed.is_empty() {
            let each = handed.iter().map(|one| format!("{} to {}", Count(one.experts, "expert"), name(one.to)));
            clauses.push(format!("handed {}", each.collect::<Vec<_>>().join(" and ")));
        }
        let counts = [
            ("dropped", Count(recorded.dropped, "replica")),
            ("added", Count(recorded.added, "replica")),
            ("lowered the precision of", Count(recorded.lowered, "expert")),
            ("raised the precision of", Count(recorded.raised, "expert")),
        ];
        // The record of a change of members counts the changes on all nodes, of which this one may have none.
        let is_about_members = matches!(recorded.cause, Cause::Joined | Cause::Left | Cause::Down);
        let mut subject = is_about_members.then_some("the mesh ");
        for (verb, count) in counts.iter().filter(|(_, count)| count.0 > 0) {
            clauses.push(format!("{}{verb} {count}", subject.take().unwrap_or_default()));
        }
        if recorded.paged_bytes > 0 {
            clauses.push(format!("serves {} from disk", Size(recorded.paged_bytes)));
        }
        Self {
            epoch: recorded.epoch.0,
            at_ms: recorded.at_ms,
            node: recorded.node,
            cause: recorded.cause.name().to_owned(),
            handed,
            dropped: recorded.dropped,
            added: recorded.added,
            lowered: recorded.lowered,
            raised: recorded.raised,
            paged_bytes: recorded.paged_bytes,
            text: clauses.join(", "),
        }
    }
}

/// A number with its noun.
struct Count(u32, &'static str);

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}{}", self.0, self.1, if self.0 == 1 { "" } else { "s" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(recorded: &Move) -> MoveStatus {
        MoveStatus::new(recorded, |node| ["laptop", "desk"].get(node.0 as usize - 1).copied())
    }

    #[test]
    fn a_move_names_its_node_cause_and_receivers() {
        let mut shed = Move::new(NodeId(1), Cause::MemoryPressure);
        shed.handed.insert(NodeId(2), 212);
        let status = describe(&shed);
        assert_eq!(status.text, "laptop: memory pressure, handed 212 experts to desk");
        assert_eq!(
            (status.cause.as_str(), status.handed[0]),
            ("memory_pressure", Handover { to: NodeId(2), experts: 212 })
        );

        shed.handed.insert(NodeId(7), 1);
        (shed.dropped, shed.lowered, shed.paged_bytes) = (1, 30, 3 << 20);
        let expected = format!(
            "laptop: memory pressure, handed 212 experts to desk and 1 expert to node 7, dropped 1 replica, \
             lowered the precision of 30 experts, serves {} from disk",
            Size(3 << 20)
        );
        assert_eq!(describe(&shed).text, expected);
    }

    #[test]
    fn the_changes_after_a_join_are_not_ascribed_to_the_new_member() {
        let mut join = Move::new(NodeId(1), Cause::Joined);
        join.added = 256;
        assert_eq!(describe(&join).text, "laptop: joined, the mesh added 256 replicas");
    }

    #[test]
    fn returning_experts_are_described() {
        let mut back = Move::new(NodeId(2), Cause::LoadEnded);
        (back.added, back.raised) = (5, 1);
        let expected = format!("desk: {}, added 5 replicas, raised the precision of 1 expert", Cause::LoadEnded);
        assert_eq!(describe(&back).text, expected);
    }
}
