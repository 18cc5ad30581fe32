//! Tests of the disk space that a node offers, and of plans under that limit.

use std::assert_matches;

use coel_store::Precision::{Exact, Q4};

use super::*;
use crate::budget::space::{SpaceOffer, SpaceReading, trunk_in_space};
use crate::models::NodeBudget;

/// The bytes in `percent` percent of the model's exact weights.
fn part(shape: Shape, percent: u64) -> u64 {
    let sizes = shape.model().sizes;
    (sizes.disk_fixed_bytes(Exact) + sizes.experts_bytes(Exact)) / 100 * percent
}

fn limits() -> Limits {
    NodeBudget { memory_bytes: 1 << 40, ..NodeBudget::default() }.limits(u64::MAX)
}

fn reading(free: u64, stored: u64, missing: u64) -> SpaceReading {
    let [free_bytes, stored_bytes, missing_bytes] = [free, stored, missing].map(|percent| part(SMALL, percent));
    SpaceReading { free_bytes, held_bytes: stored_bytes, stored_bytes, missing_bytes, ..SpaceReading::default() }
}

/// The successive offers, in percent of the model, for one reading a minute.
fn offers(readings: impl IntoIterator<Item = SpaceReading>) -> Vec<Option<u64>> {
    let (sizes, start, mut offer) = (SMALL.model().sizes, Instant::now(), SpaceOffer::default());
    let mut offers = Vec::new();
    for (minute, reading) in (0..).zip(readings) {
        offer.observe(&sizes, &limits(), reading, start + Duration::from_secs(60 * minute));
        offers.push(offer.bytes());
    }
    offers.dedup();
    offers.into_iter().map(|bytes| Some(bytes? / part(SMALL, 1))).collect()
}

#[test]
fn downloads_and_drift_leave_the_offer_unchanged() {
    assert_eq!(offers((0..=40).map(|done| reading(50 - done, done, 40 - done))), [Some(43)]);
    assert_eq!(offers([50, 46, 54, 45].map(|free| reading(free, 0, 0))), [Some(43)]);
    assert_eq!(offers([500, 0, 500, 3].map(|free| reading(free, 40, 0))), [None], "no download is needed");
    assert_eq!(offers([SpaceReading { is_complete: true, ..reading(0, 0, 0) }]), [None]);
}

#[test]
fn offer_falls_when_the_part_does_not_fit_and_rises_when_space_is_freed() {
    assert_eq!(offers([500, 0, 500].map(|free| reading(free, 10, 30))), [None, Some(10), None]);
    let pending = SpaceReading { is_changing: true, ..reading(0, 40, 0) };
    assert_matches!(offers([reading(500, 40, 0), pending])[..], [None, Some(40..=42)]);
}

#[test]
fn fluctuating_free_space_is_offered_only_when_stable_or_needed() {
    let builds = || (0..=60).map(|minute| reading(if minute % 6 == 0 { 0 } else { 500 }, 0, 0));
    assert_eq!(offers(builds()), [Some(0), None, Some(0)]);
    assert_eq!(offers(builds().chain([reading(500, 0, 0); 11])).last(), Some(&None));
    assert_eq!(offers(builds().chain([SpaceReading { is_needed: true, ..reading(500, 0, 0) }])).last(), Some(&None));
}

#[test]
fn held_weights_are_not_offered_as_space_after_a_failure_until_the_mesh_changes() {
    let before = SpaceReading { held_bytes: part(SMALL, 50), is_needed: true, ..reading(0, 10, 30) };
    let (failed, replanned) =
        (SpaceReading { is_failing: true, ..before }, SpaceReading { missing_bytes: 0, ..before });
    assert_eq!(offers([before, failed, replanned]), [Some(50), Some(10)]);
    assert_eq!(offers([before, failed, SpaceReading { members_up: 3, ..replanned }]), [50, 10, 50].map(Some));
}

#[test]
fn trunk_is_lowered_to_fit_the_disk() {
    let trunk = |percent| trunk_in_space(&DENSE.model().sizes, &limits(), part(DENSE, percent));
    assert_eq!([0, 40, 70, 101].map(trunk), [Q4, Q4, Precision::Q8, Exact]);
}

#[test]
fn layers_avoid_a_small_disk() {
    for shape in [SMALL, DENSE] {
        let crowded = Node { space_bytes: Some(part(shape, 1)), ..holding(shape, 2.0) };
        let mesh = Mesh::settled(shape, [holding(shape, 0.8), crowded, holding(shape, 0.8)]);
        assert_eq!(mesh.staged_nodes(), [1, 3].into());
        assert!(mesh.facts.small_disks().unwrap().contains(" on node-2; free some"));
    }
}

#[test]
fn experts_fit_the_disk_with_or_without_a_larger_quota() {
    for disk_bytes in [None, Some(1 << 40)] {
        let crowded = Node { space_bytes: Some(part(GRANITE, 50)), disk_bytes, ..holding(GRANITE, 2.0) };
        let mesh = Mesh::new(GRANITE, [holding(GRANITE, 0.8), crowded]).with(Split::Experts, 2);
        let (sizes, placed) = (mesh.sizes(), mesh.facts.state.placement().unwrap());
        let bytes: u64 = placed.of(NodeId(2)).map(|(expert, it)| sizes.expert_bytes(expert, it.precision)).sum();
        assert!((1..=part(GRANITE, 50) - sizes.disk_fixed_bytes(Exact)).contains(&bytes), "{bytes}");
    }
}

#[test]
fn a_full_disk_keeps_its_experts_but_has_no_space_to_change_their_precision() {
    let mut mesh = Mesh::new(SMALL, [holding(SMALL, 2.0)]).with(Split::Experts, 1);
    Arc::make_mut(mesh.facts.stage_offers.get_mut(&NodeId(1)).unwrap()).space_bytes = Some(0);
    let capacity = |mesh: &Mesh| {
        let candidates = mesh.facts.candidates(&SMALL.model(), &BTreeSet::new(), Bounds::AUTO);
        candidates.unwrap()[0].expert_bytes_max
    };
    assert_eq!(capacity(&mesh), mesh.sizes().experts_bytes(Exact));
    let replicas = mesh.record().placement.as_mut().unwrap().replicas.values_mut();
    replicas.flat_map(BTreeMap::values_mut).for_each(|replica| replica.precision = Q4);
    assert_eq!(capacity(&mesh), 0);
}

#[test]
fn trunks_make_room_for_the_experts_that_a_peer_cannot_store() {
    let sizes = GRANITE.model().sizes;
    let memory_bytes = sizes.fixed_bytes(KV_TOKENS, Exact) + sizes.experts_bytes(Q4) / 20 * 19;
    let trunk = |space_bytes| {
        let mesh = Mesh::new(GRANITE, [node(memory_bytes), holding(GRANITE, 2.0)]);
        let mut facts = mesh.facts.clone();
        Arc::make_mut(facts.stage_offers.get_mut(&NodeId(2)).unwrap()).space_bytes = space_bytes;
        facts.own_trunk(&Limits { memory_bytes, kv_tokens: KV_TOKENS, ..limits() }, Split::Experts, &BTreeSet::new())
    };
    assert_eq!([None, Some(part(GRANITE, 50)), Some(0)].map(trunk), [Exact, Exact, Q4].map(Some));
}

#[test]
fn a_restart_with_another_budget_is_not_blamed_on_traffic() {
    let mut mesh = Mesh::settled(SMALL, [holding(SMALL, 2.0)]);
    for share in [0.7, 2.0] {
        (mesh.leader, mesh.moves) = Default::default();
        mesh.start(1, holding(SMALL, share));
        mesh.settle();
        assert_eq!(mesh.causes(), [Cause::Budget].into(), "{share}");
    }
}

#[test]
fn a_node_that_loses_its_experts_to_a_full_disk_is_not_reported_as_down() {
    let mut mesh = Mesh::new(SMALL, vec![holding(SMALL, 2.0); 2]).with(Split::Experts, 2);
    mesh.moves.clear();
    mesh.start(2, Node { space_bytes: Some(0), ..holding(SMALL, 2.0) });
    mesh.settle();
    assert_eq!(mesh.causes(), [Cause::Budget].into());
}
