//! Describes how a plan changes the expert replicas, grouped by node. Pure.

use std::collections::BTreeMap;

use coel_store::{Assignment, ExpertId, NodeId, NodeLabels, Placement, Precision};

use crate::util::rung_names::RungNames;

/// The verb of the clause for additional replicas.
pub const REPLICATES: &str = "replicates";
/// Longer lists of experts are only counted.
const NAMED_MAX: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    /// A replica that is not an additional one: the expert's first, or one that replaces another.
    Place(Precision),
    Replicate(Precision),
    Raise(Precision),
    Lower(Precision),
    Drop,
}

/// One clause for each node and kind of change.
pub(super) fn changes(
    old: Option<&Placement>,
    new: &Assignment,
    labels: &NodeLabels,
    rungs: &RungNames,
) -> Vec<String> {
    let clause = |((change, node), ids): ((Change, NodeId), Vec<ExpertId>)| {
        let which = experts(&ids);
        let node = labels.of(node);
        match change {
            Change::Place(at) => format!("places {which} on {node} at {}", rungs.name(at)),
            Change::Replicate(at) => format!("{REPLICATES} {which} to {node} at {}", rungs.name(at)),
            Change::Raise(to) => format!("raises {which} on {node} to {}", rungs.name(to)),
            Change::Lower(to) => format!("lowers {which} on {node} to {}", rungs.name(to)),
            Change::Drop => format!("drops {which} from {node}"),
        }
    };
    compare(old, new).into_iter().map(clause).collect()
}

fn compare(old: Option<&Placement>, new: &Assignment) -> BTreeMap<(Change, NodeId), Vec<ExpertId>> {
    let mut changed = BTreeMap::<_, Vec<_>>::new();
    for (expert, hosts) in new {
        let old_hosts = old.and_then(|old| old.replicas.get(expert));
        let gains_a_replica = old_hosts.is_some_and(|old| !old.is_empty() && old.len() < hosts.len());
        for (node, &precision) in hosts {
            let change = match old_hosts.and_then(|hosts| hosts.get(node)) {
                None if gains_a_replica => Change::Replicate(precision),
                None => Change::Place(precision),
                Some(replica) if replica.precision < precision => Change::Raise(precision),
                Some(replica) if replica.precision > precision => Change::Lower(precision),
                Some(_) => continue,
            };
            changed.entry((change, *node)).or_default().push(*expert);
        }
    }
    for (expert, hosts) in old.into_iter().flat_map(|old| &old.replicas) {
        for node in hosts.keys().filter(|node| !new.get(expert).is_some_and(|hosts| hosts.contains_key(*node))) {
            changed.entry((Change::Drop, *node)).or_default().push(*expert);
        }
    }
    changed
}

/// `expert 2.7`, `experts 2.7, 2.9` or `72 experts`.
pub(super) fn experts(ids: &[ExpertId]) -> String {
    match ids.len() {
        1 => format!("expert {}", ids[0]),
        2..=NAMED_MAX => format!("experts {}", Vec::from_iter(ids.iter().map(ExpertId::to_string)).join(", ")),
        count => format!("{count} experts"),
    }
}
