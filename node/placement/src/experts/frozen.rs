//! The planner's input while precisions are frozen.
//!
//! The planner sees each expert at its frozen precision only, so no plan changes a precision when members join or
//! leave. If the experts do not fit, the planner pages them or reports a shortfall, as it does under `coel model
//! precision exact`.

use std::collections::BTreeMap;

use coel_store::{Bounds, ExpertId, Precision};

use crate::budget::ExpertSizes;

/// Appended to a shortfall message while precisions are frozen.
pub(crate) const REMEDY: &str = ". Precisions are frozen; `coel model precision --unfreeze` allows lower ones";

/// `experts` restricted to their `frozen` precisions. An expert stays unrestricted if its precision is outside the
/// mesh's `bounds` or no member can provide it, since it could then never be placed.
pub(crate) fn restrict(
    mut experts: ExpertSizes,
    frozen: Option<&BTreeMap<ExpertId, Precision>>,
    bounds: Bounds,
) -> ExpertSizes {
    let Some(frozen) = frozen else { return experts };
    for (expert, &precision) in frozen {
        let Some(sizes) = experts.get_mut(expert) else { continue };
        if bounds.has(precision) && sizes.bytes(precision).is_some() {
            *sizes = sizes.only(|other| other == precision);
        }
    }
    experts
}

#[cfg(test)]
mod tests {
    use coel_store::{NodeId, Replica};

    use super::*;
    use crate::budget::SizeByPrecision;
    use crate::{Candidate, Current, ExpectedLoss, Plan, Popularity, plan};

    fn experts() -> ExpertSizes {
        (0..60).map(|index| (ExpertId::new(0, index), SizeByPrecision::new([5, 9, 16].map(Some)))).collect()
    }

    fn nodes(count: u64, page_bytes_max: u64) -> Vec<Candidate> {
        let candidate = |node| Candidate { node, expert_bytes_max: 200, page_bytes_max, accepts: Bounds::AUTO };
        (1..=count).map(NodeId).map(candidate).collect()
    }

    #[test]
    fn frozen_precisions_hold_through_joins_new_counts_and_shortfalls() {
        let loss = ExpectedLoss::new(Popularity::new(vec![(0..60).map(|n| n * n).collect()]), Vec::new());
        let placed = plan(&experts(), &nodes(3, 0), &Current::new(), &loss).unwrap();
        assert_eq!(placed.uniform_precision(), None);
        let frozen = placed.replicas.iter().map(|(&expert, nodes)| (expert, *nodes.values().max().unwrap())).collect();
        let ready = |(&node, &precision): (&NodeId, &Precision)| (node, Replica { precision, ready: Some(precision) });
        let current: Current =
            placed.replicas.iter().map(|(&expert, nodes)| (expert, nodes.iter().map(ready).collect())).collect();
        let restricted = restrict(experts(), Some(&frozen), Bounds::AUTO);
        let is_frozen =
            |plan: &Plan| plan.replicas.iter().all(|(expert, nodes)| nodes.values().all(|at| *at == frozen[expert]));

        let shifted = loss.with_routing(Some(&vec![(0..60).rev().collect()]));
        for candidates in [nodes(3, 0), nodes(4, 0), nodes(12, 0), nodes(2, 1000)] {
            let plan = plan(&restricted, &candidates, &current, &shifted).unwrap();
            assert!(is_frozen(&plan) && plan.replicas.len() == 60, "{candidates:?}");
        }
        assert!(plan(&experts(), &nodes(2, 0), &current, &shifted).is_ok(), "lower precisions would fit");
        assert!(is_frozen(&plan(&restricted, &nodes(2, 0), &current, &shifted).unwrap_err().partial));
    }

    #[test]
    fn a_precision_that_cannot_be_placed_is_not_enforced() {
        let (first, mut experts) = (ExpertId::new(0, 0), experts());
        let frozen = BTreeMap::from([(first, Precision::Exact), (ExpertId::new(9, 9), Precision::Q4)]);
        assert_eq!(restrict(experts.clone(), Some(&frozen), Bounds::only(Precision::Q8)), experts);
        experts.insert(first, SizeByPrecision::new([Some(5), None, None]));
        assert_eq!(restrict(experts.clone(), Some(&frozen), Bounds::AUTO), experts);
    }
}
