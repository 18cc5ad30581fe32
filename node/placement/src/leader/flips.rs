//! Counts placement flapping.
//!
//! A flip is a replica that returns to a node that dropped it less than an hour before, wasting two moves. Pure:
//! placements and time are arguments.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use coel_store::{Epoch, ExpertId, ModelId, NodeId, Placement};

const HOUR: Duration = Duration::from_secs(3600);

/// The flips of the last hour.
#[derive(Debug, Default)]
pub struct Flips {
    last: Option<(ModelId, Epoch)>,
    placed: BTreeSet<(ExpertId, NodeId)>,
    given_up: BTreeMap<(ExpertId, NodeId), Instant>,
    flips: VecDeque<Instant>,
}

impl Flips {
    /// Records the current placement. Replicas lost by nodes that are `down` do not count, since the planner had no
    /// choice.
    pub fn note(&mut self, placement: &Placement, down: &BTreeSet<NodeId>, now: Instant) {
        let version = (placement.model, placement.epoch);
        if self.last == Some(version) {
            return;
        }
        if self.last.is_some_and(|(model, _)| model != placement.model) {
            *self = Self::default();
        }
        let replicas = placement.replicas.iter();
        let placed: BTreeSet<_> =
            replicas.flat_map(|(&expert, nodes)| nodes.keys().map(move |&node| (expert, node))).collect();
        self.given_up.retain(|_, at| now < *at + HOUR);
        for replica in placed.difference(&self.placed) {
            if self.given_up.remove(replica).is_some() {
                self.flips.push_back(now);
            }
        }
        let given_up = self.placed.difference(&placed).filter(|(_, node)| !down.contains(node));
        self.given_up.extend(given_up.map(|replica| (*replica, now)));
        self.last = Some(version);
        self.placed = placed;
    }

    /// The number of flips in the last hour.
    pub fn in_last_hour(&mut self, now: Instant) -> usize {
        while self.flips.front().is_some_and(|at| now >= *at + HOUR) {
            self.flips.pop_front();
        }
        self.flips.len()
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{Precision, Replica};

    use super::*;

    #[test]
    fn a_replica_that_returns_within_an_hour_is_a_flip() {
        let (mut flips, start) = (Flips::default(), Instant::now());
        let mut place_of = |model: u8, down: &[u64], epoch: u64, node: u64, minutes: u64| {
            let replica = Replica { precision: Precision::Exact, ready: None };
            let replicas = [(ExpertId::new(0, 0), [(NodeId(node), replica)].into())].into();
            let placement =
                Placement { epoch: Epoch(epoch), model: ModelId([model; 32]), replicas, trunk_ready: BTreeSet::new() };
            let now = start + Duration::from_secs(60 * minutes);
            flips.note(&placement, &down.iter().copied().map(NodeId).collect(), now);
            flips.in_last_hour(now)
        };
        let mut place = |epoch, node, minutes| place_of(0, &[], epoch, node, minutes);
        assert_eq!([place(1, 1, 0), place(2, 2, 1), place(2, 1, 2)], [0; 3], "a repeated epoch is ignored");
        assert_eq!([place(3, 1, 10), place(4, 2, 11), place(5, 3, 69)], [1, 2, 2]);
        assert_eq!(place(6, 1, 100), 0, "it was given up long ago");
        assert_eq!([place_of(0, &[1], 7, 4, 101), place_of(0, &[], 8, 1, 102)], [0; 2], "it was down");
        assert_eq!([place_of(0, &[], 9, 4, 103), place_of(1, &[], 10, 1, 104)], [1, 0], "another model");
    }
}
