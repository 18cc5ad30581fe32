//! Says why experts are still below the precision that `coel weights fetch --precision` asked for. Pure.

use std::collections::{BTreeMap, BTreeSet};

use coel_placement::PlanFacts;
use coel_store::{ExpertId, NodeId, Precision, Replica};

use crate::util::rung_names::RungNames;

/// What keeps a replica below its preferred precision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    Loading,
    PendingLayout,
    Frozen,
    NotAccepted,
    Stalled,
    NoRoom,
}

/// The replicas that have the same preferred precision and obstacle.
#[derive(Default)]
struct Unraised {
    experts: BTreeSet<ExpertId>,
    nodes: BTreeSet<NodeId>,
}

/// One sentence for each precision and obstacle. Only the live replicas of a loaded model count.
pub(super) fn unmet(facts: &PlanFacts, rungs: &RungNames) -> Vec<String> {
    let record = facts.state.record();
    let Some(placement) = record.placement.as_ref().filter(|_| record.resident.is_some()) else { return Vec::new() };
    let down = facts.down();
    let mut groups = BTreeMap::<(Precision, Obstacle), Unraised>::new();
    for (&expert, &wanted) in &record.precision.preferred {
        let replicas = placement.replicas.get(&expert).into_iter().flatten();
        for (&node, &replica) in replicas.filter(|(node, replica)| !down.contains(node) && replica.ready < Some(wanted))
        {
            let group = groups.entry((wanted, Obstacle::of(facts, expert, node, replica, wanted))).or_default();
            group.experts.insert(expert);
            group.nodes.insert(node);
        }
    }
    let labels = facts.state.labels();
    let sentences = groups.into_iter().map(|((wanted, obstacle), Unraised { experts, nodes })| {
        let why = obstacle.describe(&labels.list(nodes));
        format!("{} expert(s) are below the requested {}: {why}", experts.len(), rungs.name(wanted))
    });
    sentences.collect()
}

impl Obstacle {
    fn of(facts: &PlanFacts, expert: ExpertId, node: NodeId, replica: Replica, wanted: Precision) -> Self {
        let record = facts.state.record();
        let next_hosts = record.deployment.pending.as_ref().and_then(|pending| pending.layout.replicas.get(&expert));
        let offer = facts.members.get(&node).and_then(|member| member.offer.as_ref());
        if replica.precision >= wanted {
            Self::Loading
        } else if next_hosts.and_then(|hosts| hosts.values().min()).is_some_and(|next| *next >= wanted) {
            Self::PendingLayout
        } else if record.precision.frozen.is_some() {
            Self::Frozen
        } else if offer.is_some_and(|offer| offer.accepts.highest() < wanted) {
            Self::NotAccepted
        } else if facts.cannot_raise {
            Self::Stalled
        } else {
            Self::NoRoom
        }
    }

    fn describe(self, nodes: &str) -> String {
        match self {
            Self::Loading => format!("they are being loaded on {nodes}"),
            Self::PendingLayout => "they rise with the pending layout".to_owned(),
            Self::Frozen => "precisions are frozen; `coel model precision --unfreeze` changes that".to_owned(),
            Self::NotAccepted => format!("the `--precision` of {nodes} does not allow it"),
            Self::Stalled => "the download of a higher rung has stalled".to_owned(),
            Self::NoRoom => {
                format!("the present plan has no room for that on {nodes}; if that lasts, raise `--memory`")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coel_placement::budget::Offer;
    use coel_placement::{Liveness, MemberFacts};
    use coel_store::Precision::{Q4, Q8};
    use coel_store::{Bounds, Epoch, Member, MeshState, ModelId, ModelRecord, ModelSnapshot, Placement, Resident};

    use super::*;

    const DESK: NodeId = NodeId(1);
    const MODEL: ModelId = ModelId([7; 32]);

    /// Experts on `desk` that are preferred at Q8, each with its planned and its served precision.
    fn record(experts: &[(Precision, Precision)]) -> ModelRecord {
        let each = (0..).zip(experts).map(|(index, &(precision, ready))| {
            (ExpertId::new(3, index), BTreeMap::from([(DESK, Replica { precision, ready: Some(ready) })]))
        });
        let placement =
            Placement { epoch: Epoch(1), model: MODEL, replicas: each.collect(), trunk_ready: BTreeSet::new() };
        let mut record = ModelRecord { resident: Some(Resident::new(1, None)), ..ModelRecord::default() };
        record.precision.preferred.extend(placement.replicas.keys().map(|&expert| (expert, Q8)));
        ModelRecord { placement: Some(placement), ..record }
    }

    fn sentences(record: ModelRecord, accepts: Bounds, liveness: Liveness) -> Vec<String> {
        let state = MeshState {
            members: [(DESK, Member { name: "desk".into(), ..Member::default() })].into(),
            models: [(MODEL, Arc::new(record))].into(),
            ..MeshState::default()
        };
        let offer = Some(Arc::new(Offer { accepts, ..Offer::default() }));
        let facts = PlanFacts {
            node: NodeId(2),
            state: ModelSnapshot::new(MODEL, Arc::new(state)),
            members: [(DESK, MemberFacts { liveness, offer })].into(),
            ..PlanFacts::default()
        };
        unmet(&facts, &RungNames::default())
    }

    #[test]
    fn experts_below_their_preferred_precision_are_counted_by_cause() {
        let mixed = record(&[(Q8, Q8), (Q8, Q4), (Q4, Q4), (Q4, Q4)]);
        let expected = [
            "1 expert(s) are below the requested q8: they are being loaded on desk",
            "2 expert(s) are below the requested q8: the present plan has no room for that on desk; \
             if that lasts, raise `--memory`",
        ];
        assert_eq!(sentences(mixed.clone(), Bounds::AUTO, Liveness::Up), expected);
        assert!(sentences(mixed.clone(), Bounds::AUTO, Liveness::Down).is_empty());
        assert!(sentences(ModelRecord { resident: None, ..mixed }, Bounds::AUTO, Liveness::Up).is_empty());
        assert!(sentences(record(&[(Q8, Q8)]), Bounds::AUTO, Liveness::Up).is_empty());
    }

    #[test]
    fn a_setting_that_forbids_the_rise_is_named() {
        let mut low = record(&[(Q4, Q4)]);
        assert_eq!(
            sentences(low.clone(), Bounds::only(Q4), Liveness::Up),
            ["1 expert(s) are below the requested q8: the `--precision` of desk does not allow it"]
        );
        low.precision.frozen = Some(BTreeMap::new());
        assert!(sentences(low, Bounds::AUTO, Liveness::Up)[0].contains("precisions are frozen"));
    }
}
