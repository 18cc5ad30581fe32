//! Tests of paging without `--disk`.

use super::*;
use crate::models::outlook::expected_kv_tokens;

fn pager(times: f64) -> NodeBudget {
    NodeBudget { auto_paging: true, ..holding(times, SMALL, Precision::Q4) }
}

fn pagers(mesh: &Mesh) -> Vec<u64> {
    mesh.facts.pagers_of(A).into_iter().map(|node| node.0).collect()
}

#[test]
fn paging_counts_towards_a_share_only_if_the_model_fits_in_no_other_way() {
    let mut mesh = Mesh::with([pager(0.8)], &[SMALL]);
    assert_eq!(mesh.loaded(), [A]);
    assert_eq!(pagers(&mesh), [1]);
    let forecast = mesh.facts.paging_forecast_of(A).unwrap();
    mesh.start(1, NodeBudget { memory_bytes: pager(0.8).memory_bytes + forecast.missing_bytes, ..pager(0.8) });
    assert!(pagers(&mesh).is_empty());
    assert_eq!(mesh.facts.paging_forecast_of(A), None);

    mesh.start(1, NodeBudget { auto_paging: false, ..pager(0.8) });
    assert!(pagers(&mesh).is_empty());
    assert!(mesh.facts.can_import("b", &SMALL.model().sizes).is_err());
}

#[test]
fn the_live_members_may_page_if_a_peer_is_off_or_has_a_full_disk() {
    let mut mesh = Mesh::with([pager(0.8), pager(0.8)], &[SMALL]);
    assert!(pagers(&mesh).is_empty());
    mesh.node(2).liveness = Liveness::Down;
    assert_eq!(pagers(&mesh), [1]);

    mesh.node(2).liveness = Liveness::Up;
    mesh.demand(2, A).space_bytes = Some(1 << 20);
    assert_eq!(pagers(&mesh), [1, 2]);
    assert_eq!(mesh.facts.check(A, None, &mesh.facts.rooms()), Ok(()));
}

#[test]
fn a_leave_or_a_precision_may_begin_paging_unless_the_nodes_refuse_it() {
    for auto_paging in [true, false] {
        let budget = NodeBudget { auto_paging, ..pager(0.8) };
        let mesh = Mesh::with([budget, budget], &[SMALL]);
        assert!(pagers(&mesh).is_empty());
        assert_eq!(mesh.facts.can_spare(NodeId(2)).is_ok(), auto_paging);
        assert_eq!(mesh.facts.can_hold(A, Bounds::only(Precision::Exact)).is_ok(), auto_paging);
    }
}

#[test]
fn a_disk_budget_does_not_shorten_the_expected_context() {
    let expected = |budget: NodeBudget| expected_kv_tokens(&Mesh::with([budget], &[SMALL]).facts, A, |_, _| true);
    let with_disk = expected(NodeBudget { auto_paging: false, disk_bytes: Some(1 << 40), ..pager(0.9) });
    assert!(with_disk > Some(KV_TOKENS), "{with_disk:?}");
    assert_eq!(with_disk, expected(pager(0.9)));
}

#[test]
fn a_small_model_is_loaded_beside_one_that_pages() {
    let tiny = Shape { layers: 2, hidden: 128, heads: [2, 2, 64], width: 128, ..SMALL };
    let mut mesh = Mesh::with([pager(0.8)], &[SMALL, tiny]);
    mesh.demand(1, A).running = 1;
    mesh.demand(1, B).waiting = 1;
    mesh.settle();
    assert_eq!(mesh.loaded(), [A, B]);
}
