//! Tests of paging without `--disk`.

use super::*;
use crate::models::outlook::expected_kv_tokens;
use crate::models::paging::PagingNeed;

fn pager(times: f64) -> NodeBudget {
    NodeBudget { auto_paging: true, ..holding(times, SMALL, Precision::Q4) }
}

fn need(mesh: &Mesh, node: u64) -> PagingNeed {
    ResidencyFacts { node: NodeId(node), ..mesh.facts.clone() }.paging_need(A)
}

#[test]
fn a_model_is_paged_only_if_it_fits_in_no_other_way() {
    let mut mesh = Mesh::with([pager(0.8)], &[SMALL]);
    assert_eq!(mesh.loaded(), [A]);
    assert_eq!(need(&mesh, 1), PagingNeed::Now);
    assert_eq!(mesh.facts.lacks_memory_for(A), Some(true));
    let forecast = mesh.facts.paging_forecast_of(A).unwrap();
    mesh.start(1, NodeBudget { memory_bytes: pager(0.8).memory_bytes + forecast.missing_bytes, ..pager(0.8) });
    assert_eq!(need(&mesh, 1), PagingNeed::No);
    assert_eq!(mesh.facts.paging_forecast_of(A), None);

    mesh.start(1, NodeBudget { auto_paging: false, ..pager(0.8) });
    assert_eq!(need(&mesh, 1), PagingNeed::No);
    assert!(mesh.facts.can_import("b", &SMALL.model().sizes).is_err());
}

#[test]
fn an_absence_causes_paging_only_on_demand_and_from_stored_weights() {
    let mut mesh = Mesh::with([pager(0.8), pager(0.8)], &[SMALL]);
    assert!(mesh.facts.can_spare(NodeId(2)).is_err());
    assert_eq!(mesh.facts.lacks_memory_for(A), Some(false));
    mesh.node(2).liveness = Liveness::Down;
    assert_eq!(mesh.facts.lacks_memory_for(A), None);
    assert_eq!(need(&mesh, 1), PagingNeed::Unchanged);
    mesh.demand(1, A).waiting = 1;
    assert_eq!(need(&mesh, 1), PagingNeed::IfAbsenceLasts);
    mesh.node(2).liveness = Liveness::Up;
    assert_eq!(need(&mesh, 1), PagingNeed::No);

    mesh.node(1).liveness = Liveness::Down;
    mesh.demand(2, A).waiting = 1;
    assert_eq!(need(&mesh, 2), PagingNeed::No, "node 2 would have to download");
}

#[test]
fn a_disk_budget_does_not_shorten_the_expected_context() {
    let expected = |budget: NodeBudget| expected_kv_tokens(&Mesh::with([budget], &[SMALL]).facts, A, |_, _| true);
    let with_disk = expected(NodeBudget { auto_paging: false, disk_bytes: Some(1 << 40), ..pager(0.9) });
    assert!(with_disk > Some(KV_TOKENS), "{with_disk:?}");
    assert_eq!(with_disk, expected(pager(0.9)));
}
