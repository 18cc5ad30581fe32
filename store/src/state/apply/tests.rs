//! Examples of each command's rules. `histories` checks the invariants over random sequences.

mod access;
mod authors;
mod deployments;
mod histories;
mod models;
mod updates;

use super::*;
use crate::ids::{ExpertId, MeshId, Peer, TokenHash};
use crate::precision::{Bounds, Precision, Preference};
use crate::state::command::Assignment;
use crate::state::{Loss, MemberInfo, Model, Replica};
use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};

fn info(peer: u8) -> MemberInfo {
    MemberInfo { peer: Peer(vec![peer]), name: format!("n{peer}"), addresses: vec![format!("/{peer}")] }
}

fn join_of(peer: u8, token: u8, now_ms: u64) -> Command {
    let MemberInfo { peer, name, addresses } = info(peer);
    Command::Join { peer, name, addresses, token: TokenHash([token; 32]), now_ms, anew: false, speaks: true }
}

/// A `Join` by a node that has lost its log.
fn anew(peer: u8, token: u8) -> Command {
    let MemberInfo { peer, name, addresses } = info(peer);
    Command::Join { peer, name, addresses, token: TokenHash([token; 32]), now_ms: 0, anew: true, speaks: true }
}

/// Applies an entry authored by `node`, which clears its `awaited` flag.
fn author_entry(state: &mut MeshState, node: u64) {
    let node = NodeId(node);
    assert_eq!(apply(state, &Command::Leaving { node, leaving: false }), Outcome::Done);
}

fn open(token: u8, uses: u32) -> Command {
    Command::Invite { token: TokenHash([token; 32]), uses, expires_at_ms: 1_000 }
}

fn model(name: &str) -> Model {
    Model {
        name: name.into(),
        manifest_bytes: 10,
        popularity: vec![vec![1, 1], vec![1, 1]],
        popularity_text: "test".into(),
        sensitivity: Vec::new(),
        ..Model::default()
    }
}

fn register_of(id: u8, name: &str) -> Command {
    Command::RegisterModel { id: ModelId([id; 32]), model: model(name) }
}

/// Parses a text such as "0.0: 1 2 | 0.1: 3".
fn assignment(text: &str) -> Assignment {
    let mut result = Assignment::new();
    for part in text.split('|').filter(|part| !part.trim().is_empty()) {
        let (expert, nodes) = part.trim().split_once(':').unwrap();
        let nodes = nodes.split_whitespace().map(|n| (NodeId(n.parse().unwrap()), Precision::Exact));
        result.insert(expert.parse().unwrap(), nodes.collect());
    }
    result
}

fn place_of(expect: u64, text: &str) -> Command {
    Command::Place { expect: Epoch(expect), model: ModelId([1; 32]), replicas: assignment(text) }
}

fn ready_of(node: u64, epoch: u64, experts: &[&str], trunk: bool) -> Command {
    let experts = experts.iter().map(|e| (e.parse().unwrap(), Precision::Exact)).collect();
    Command::Ready { node: NodeId(node), epoch: Epoch(epoch), experts, trunk }
}

fn authority(command: &Command) -> Authority {
    super::authority(Change::of_command(command, None))
}

/// An authorized origin for the command, with node 1 as the leader.
fn authorized_origin(command: &Command) -> Origin {
    let author = match authority(command) {
        Authority::Node(node) => node,
        Authority::Founder | Authority::Leader | Authority::Member => NodeId(1),
    };
    Origin { author, leader: NodeId(1) }
}

/// Applies a command, and returns a refusal as its outcome.
fn apply_as(state: &mut MeshState, command: &Command, origin: Option<Origin>) -> Outcome {
    state.apply_command(command, origin).or_else(UpdateRefusal::into_outcome).unwrap()
}

/// Applies a command with an authorized origin.
fn apply(state: &mut MeshState, command: &Command) -> Outcome {
    apply_as(state, command, Some(authorized_origin(command)))
}

/// Three members, one model.
fn three() -> MeshState {
    let mut state = MeshState::default();
    let create = Command::CreateMesh { mesh: MeshId([9; 16]), member: info(1) };
    assert_eq!(apply(&mut state, &create), Outcome::Joined { node: NodeId(1) });
    assert_eq!(apply(&mut state, &open(7, 2)), Outcome::Done);
    assert_eq!(apply(&mut state, &join_of(2, 7, 0)), Outcome::Joined { node: NodeId(2) });
    assert_eq!(apply(&mut state, &join_of(3, 7, 0)), Outcome::Joined { node: NodeId(3) });
    assert_eq!(apply(&mut state, &register_of(1, "tiny")), Outcome::Done);
    state
}

#[track_caller]
fn refused(state: &mut MeshState, command: Command, expected: Refusal) {
    let before = state.clone();
    assert_eq!(apply(state, &command), Outcome::Refused(expected));
    assert_eq!(*state, before, "a refusal changes nothing");
}

#[test]
fn a_mesh_is_created_once() {
    let mut state = three();
    let again = Command::CreateMesh { mesh: MeshId([8; 16]), member: info(8) };
    refused(&mut state, again, Refusal::MeshExists(MeshId([9; 16])));
}

#[test]
fn invalid_invites_give_specific_refusals() {
    let mut state = three();
    refused(&mut state, join_of(4, 8, 0), Refusal::UnknownInvite);
    refused(&mut state, join_of(4, 7, 0), Refusal::UsedUpInvite);
    apply(&mut state, &open(8, 1));
    refused(&mut state, join_of(4, 8, 3_500), Refusal::ExpiredInvite { late_ms: 2_500 });
    assert_eq!(apply(&mut state, &join_of(4, 8, 999)), Outcome::Joined { node: NodeId(4) });
}

#[test]
fn a_repeated_join_keeps_the_id_and_uses_no_invite() {
    let mut state = three();
    apply(&mut state, &open(8, 1));
    let again = Command::Join {
        peer: Peer(vec![2]),
        name: "renamed".into(),
        addresses: vec!["/elsewhere".into()],
        token: TokenHash([0; 32]),
        now_ms: u64::MAX,
        anew: false,
        speaks: true,
    };
    let before = state.clone();
    assert_eq!(apply(&mut state, &again), Outcome::Joined { node: NodeId(2) });
    assert_eq!(state, before, "only node 2 may change its own details");

    // The details change if the node itself is the author, or if the entry has none.
    for origin in [Some(Origin { author: NodeId(2), leader: NodeId(1) }), None] {
        let mut state = before.clone();
        assert_eq!(apply_as(&mut state, &again, origin), Outcome::Joined { node: NodeId(2) });
        assert_eq!(state.members[&NodeId(2)].addresses, ["/elsewhere"]);
        assert_eq!(state.members[&NodeId(2)].name, "renamed");
        assert_eq!(state.invites[&TokenHash([8; 32])].uses_left, 1);
    }
}

#[test]
fn a_member_is_readmitted_under_a_new_id_each_time() {
    let mut state = three();
    let readmit = |node| Command::Readmit { node: NodeId(node) };
    let by = |author| Some(Origin { author: NodeId(author), leader: NodeId(1) });
    assert_eq!(apply_as(&mut state, &readmit(2), by(2)), Outcome::Joined { node: NodeId(4) });
    assert_eq!(state.members.keys().copied().collect::<Vec<_>>(), [NodeId(1), NodeId(3), NodeId(4)]);
    assert_eq!(state.node_of(&Peer(vec![2])), Some(NodeId(4)));
    // A late duplicate names the old id. The refusal contains the new one.
    let refusal = Refusal::SpeaksForAnother { author: NodeId(4), node: NodeId(2) };
    assert_eq!(apply_as(&mut state, &readmit(2), by(4)), Outcome::Refused(refusal));
    assert_eq!(apply_as(&mut state, &readmit(4), by(4)), Outcome::Joined { node: NodeId(5) });
}

#[test]
fn a_member_that_has_lost_its_log_comes_back_under_a_new_id() {
    let mut state = three();
    author_entry(&mut state, 2);
    let anew = anew(2, 8);
    refused(&mut state, anew.clone(), Refusal::UnknownInvite);
    apply(&mut state, &open(8, 2));
    assert_eq!(apply(&mut state, &anew), Outcome::Joined { node: NodeId(4) });
    assert_eq!(state.members.keys().copied().collect::<Vec<_>>(), [NodeId(1), NodeId(3), NodeId(4)]);
    assert_eq!(state.node_of(&Peer(vec![2])), Some(NodeId(4)));
    assert_eq!(apply(&mut state, &anew), Outcome::Joined { node: NodeId(4) }, "a retry gets the same id");
    // Once it has authored an entry, it may have voted under that id too.
    author_entry(&mut state, 4);
    assert_eq!(apply(&mut state, &anew), Outcome::Joined { node: NodeId(5) });
    author_entry(&mut state, 5);
    refused(&mut state, anew, Refusal::UsedUpInvite);
}

#[test]
fn a_member_that_never_authored_an_entry_rejoins_under_the_same_id() {
    let mut state = three();
    assert!(state.members[&NodeId(3)].awaited && !state.members[&NodeId(1)].awaited);
    assert_eq!(apply(&mut state, &anew(3, 7)), Outcome::Joined { node: NodeId(3) }, "though the invite is used up");
    author_entry(&mut state, 3);
    assert!(!state.members[&NodeId(3)].awaited);
    refused(&mut state, anew(3, 7), Refusal::UsedUpInvite);
}

#[test]
fn old_join_entries_replay_to_the_same_ids() {
    let mut state = three();
    apply(&mut state, &open(8, 3));
    let Command::Join { peer, name, addresses, token, now_ms, anew, .. } = anew(4, 8) else { unreachable!() };
    let old = Command::Join { peer, name, addresses, token, now_ms, anew, speaks: false };
    assert_eq!(apply(&mut state, &old), Outcome::Joined { node: NodeId(4) });
    assert_eq!(apply(&mut state, &old), Outcome::Joined { node: NodeId(5) }, "the previous id may have voted");
    assert!(!state.members[&NodeId(5)].awaited);
}

#[test]
fn revoked_invites_are_refused_and_a_kick_revokes_all() {
    let mut state = three();
    apply(&mut state, &open(8, 2));
    apply(&mut state, &open(9, 2));
    let revoke = |token| Command::Revoke { token: TokenHash([token; 32]) };
    assert_eq!(apply(&mut state, &revoke(8)), Outcome::Done);
    refused(&mut state, revoke(1), Refusal::UnknownInvite);
    assert_eq!(apply(&mut state, &open(8, 2)), Outcome::Done, "the same command again, late");
    refused(&mut state, join_of(4, 8, 0), Refusal::RevokedInvite);
    assert_eq!(apply(&mut state, &Command::Kick { node: NodeId(3) }), Outcome::Done);
    assert_eq!(state.node_of(&Peer(vec![3])), None);
    refused(&mut state, join_of(3, 9, 0), Refusal::RevokedInvite);
    refused(&mut state, Command::Kick { node: NodeId(3) }, Refusal::NotAMember(NodeId(3)));
}

#[test]
fn node_ids_are_not_reused() {
    let mut state = three();
    assert_eq!(apply(&mut state, &Command::Leave { node: NodeId(3) }), Outcome::Done);
    apply(&mut state, &open(8, 1));
    assert_eq!(apply(&mut state, &join_of(3, 8, 0)), Outcome::Joined { node: NodeId(4) });
    refused(&mut state, Command::Leaving { node: NodeId(3), leaving: true }, Refusal::NotAMember(NodeId(3)));
}

#[test]
fn the_last_member_cannot_leave() {
    let mut state = three();
    apply(&mut state, &Command::Leave { node: NodeId(1) });
    apply(&mut state, &Command::Leave { node: NodeId(3) });
    refused(&mut state, Command::Leave { node: NodeId(2) }, Refusal::LastMember(NodeId(2)));
}

#[test]
fn a_model_name_is_unique_and_cannot_be_changed() {
    let mut state = three();
    assert_eq!(apply(&mut state, &register_of(1, "tiny")), Outcome::Done);
    let id = ModelId([1; 32]);
    refused(&mut state, register_of(2, "tiny"), Refusal::NameTaken { name: "tiny".into(), id });
    refused(&mut state, register_of(1, "other"), Refusal::RegisteredAs { id, name: "tiny".into() });
    assert_eq!(apply(&mut state, &register_of(2, "other")), Outcome::Done);
}

#[test]
fn placements_compare_and_set_the_epoch() {
    let mut state = three();
    assert_eq!(apply(&mut state, &place_of(0, "0.0: 1 2")), Outcome::Epoch(Epoch(1)));
    let stale = Refusal::StaleEpoch { expected: Epoch(0), actual: Epoch(1) };
    refused(&mut state, place_of(0, "0.0: 1 2"), stale);
    refused(&mut state, place_of(1, "0.0: 1 9"), Refusal::NotAMember(NodeId(9)));
    refused(&mut state, place_of(1, "2.0: 1"), Refusal::UnknownExpert(ExpertId::new(2, 0)));
    let unknown = Command::Place { expect: Epoch(1), model: ModelId([5; 32]), replicas: Assignment::new() };
    refused(&mut state, unknown, Refusal::UnknownModel(ModelId([5; 32])));
    let placement = state.default_record().placement.as_ref().unwrap();
    assert_eq!(placement.replicas.len(), 4, "unassigned experts are listed too");
    assert_eq!(placement.missing().len(), 4);
}

#[test]
fn unchanged_replicas_stay_ready() {
    let mut state = three();
    apply(&mut state, &place_of(0, "0.0: 1 2 | 0.1: 2 3"));
    apply(&mut state, &ready_of(1, 1, &["0.0", "0.1"], true));
    apply(&mut state, &ready_of(2, 1, &["0.0", "0.1"], false));
    assert_eq!(apply(&mut state, &place_of(1, "0.0: 1 3 | 0.1: 2 3")), Outcome::Epoch(Epoch(2)));
    let placement = state.default_record().placement.clone().unwrap();
    let ready = |expert: &str| placement.hosts(expert.parse().unwrap()).map(|h| h.0.0).collect::<Vec<_>>();
    assert_eq!((ready("0.0"), ready("0.1")), (vec![1], vec![2]));
    assert_eq!(placement.trunk_ready, BTreeSet::from([NodeId(1)]));
}

#[test]
fn a_replica_serves_at_its_loaded_precision_until_the_assigned_one_loads() {
    let mut state = three();
    apply(&mut state, &place_of(0, "0.0: 1"));
    let expert = ExpertId::new(0, 0);
    let claim = |state: &mut MeshState, precision| {
        let epoch = state.default_record().epoch();
        apply(state, &Command::Ready { node: NodeId(1), epoch, experts: [(expert, precision)].into(), trunk: false })
    };
    assert_eq!(claim(&mut state, Precision::Q4), Outcome::Done);
    let replica = |state: &MeshState| state.default_record().placement.as_ref().unwrap().replicas[&expert][&NodeId(1)];
    assert_eq!(replica(&state), Replica { precision: Precision::Exact, ready: Some(Precision::Q4) });

    let replicas = [(expert, [(NodeId(1), Precision::Q8)].into())].into();
    apply(&mut state, &Command::Place { expect: Epoch(1), model: ModelId([1; 32]), replicas });
    assert_eq!(replica(&state), Replica { precision: Precision::Q8, ready: Some(Precision::Q4) });
    assert_eq!(
        state.default_record().placement.as_ref().unwrap().missing().len(),
        3,
        "only the unassigned experts are missing"
    );
    claim(&mut state, Precision::Q8);
    assert!(replica(&state).is_settled());
}

#[test]
fn sensitivity_needs_the_models_shape_and_valid_losses() {
    let mut state = three();
    let register = |sensitivity| Command::RegisterModel {
        id: ModelId([2; 32]),
        model: Model { sensitivity, ..model("measured") },
    };
    let loss = |q4, q8| Loss { q4, q8 };
    for bad in [
        vec![vec![loss(0.1, 0.0); 2]],
        vec![vec![loss(0.1, 0.0); 2], vec![loss(0.1, f32::NAN); 2]],
        vec![vec![loss(-0.1, 0.0); 2], vec![loss(0.1, 0.0); 2]],
    ] {
        let before = state.clone();
        let outcome = apply(&mut state, &register(bad));
        assert_matches!(outcome, Outcome::Refused(Refusal::Sensitivity(_)));
        assert_eq!(state, before);
    }
    assert_eq!(apply(&mut state, &register(vec![vec![loss(0.1, 0.0); 2]; 2])), Outcome::Done);
}

#[test]
fn precision_settings_are_stored() {
    let mut state = three();
    assert_eq!(state.default_record().precision.bounds, Bounds::AUTO);
    let (bounds, preference) = (Bounds::only(Precision::Q8), Preference::Speed);
    assert_eq!(apply(&mut state, &Command::Precisions { bounds, preference }), Outcome::Done);
    assert_eq!(
        (
            state.default_record().precision.bounds,
            state.default_record().precision.preference,
            state.default_record().epoch()
        ),
        (bounds, preference, Epoch(0))
    );
}

#[test]
fn preferred_experts_survive_replanning_and_are_cleared_by_new_precisions() {
    let mut state = three();
    let prefer = |expert: &str| Command::Prefer { experts: vec![expert.parse().unwrap()], precision: Precision::Q8 };
    refused(&mut state, prefer("0.0"), Refusal::UnknownExpert(ExpertId::new(0, 0)));
    apply(&mut state, &place_of(0, "0.0: 1"));
    refused(&mut state, prefer("7.7"), Refusal::UnknownExpert(ExpertId::new(7, 7)));
    assert_eq!(apply(&mut state, &prefer("0.0")), Outcome::Done);
    apply(&mut state, &place_of(1, "0.0: 2"));
    let preferred = [(ExpertId::new(0, 0), Precision::Q8)].into();
    assert_eq!(state.default_record().precision.preferred, preferred);
    assert_eq!(
        apply(&mut state, &Command::Precisions { bounds: Bounds::AUTO, preference: Preference::Exact }),
        Outcome::Done
    );
    assert_eq!(state.default_record().precision.preferred, BTreeMap::new());
}

#[test]
fn stale_reports_and_reports_of_unassigned_experts_change_nothing() {
    let mut state = three();
    let nothing = Refusal::StaleEpoch { expected: Epoch(1), actual: Epoch(0) };
    refused(&mut state, ready_of(2, 1, &["0.0"], true), nothing);
    apply(&mut state, &place_of(0, "0.0: 1"));
    author_entry(&mut state, 2);
    let late = Refusal::StaleEpoch { expected: Epoch(0), actual: Epoch(1) };
    refused(&mut state, ready_of(1, 0, &["0.0"], true), late);
    let before = state.clone();
    assert_eq!(apply(&mut state, &ready_of(2, 1, &["0.0", "7.7"], false)), Outcome::Done);
    assert_eq!(state, before, "node 2 was not assigned any of these");
}

#[test]
fn experts_without_a_ready_replica_are_listed_as_missing() {
    let mut state = three();
    apply(&mut state, &place_of(0, "0.0: 1 | 0.1: 1 2 | 1.0: 2 | 1.1: 2 3"));
    for node in 1..=3 {
        apply(&mut state, &ready_of(node, 1, &["0.0", "0.1", "1.0", "1.1"], true));
    }
    assert_eq!(state.default_record().placement.as_ref().unwrap().coverage(), 1.0);
    let corrupt = Command::NotReady { node: NodeId(2), experts: vec![ExpertId::new(1, 0)] };
    assert_eq!(apply(&mut state, &corrupt), Outcome::Done);
    assert_eq!(state.default_record().placement.as_ref().unwrap().missing(), [ExpertId::new(1, 0)]);
    assert_eq!(apply(&mut state, &Command::Leave { node: NodeId(1) }), Outcome::Epoch(Epoch(2)));
    let placement = state.default_record().placement.as_ref().unwrap();
    assert_eq!(placement.missing(), [ExpertId::new(0, 0), ExpertId::new(1, 0)]);
    assert!(!placement.trunk_ready.contains(&NodeId(1)));
}

#[test]
fn oversized_parts_are_refused() {
    let mut state = three();
    let long = Command::Readdress { node: NodeId(1), name: "x".repeat(129), addresses: vec![] };
    let what = "bytes of the node's name".to_string();
    refused(&mut state, long, Refusal::TooLarge { what, actual: 129, limit: 128 });
    for token in 0..2_000u32 {
        let mut hash = [0; 32];
        hash[..4].copy_from_slice(&token.to_be_bytes());
        apply(&mut state, &Command::Invite { token: TokenHash(hash), uses: 1, expires_at_ms: u64::from(token) });
    }
    assert_eq!(state.invites.len(), INVITES_MAX);
    let earliest = state.invites.values().map(|i| i.expires_at_ms).min();
    // The fixture's own invite, which expires at 1000 ms, occupies one of the slots.
    assert_eq!(earliest, Some(2_001 - INVITES_MAX as u64));
}

#[test]
fn every_refusal_says_what_to_do() {
    let id = ModelId([1; 32]);
    for refusal in [
        Refusal::MeshExists(MeshId([1; 16])),
        Refusal::UnknownInvite,
        Refusal::ExpiredInvite { late_ms: 5_000 },
        Refusal::UsedUpInvite,
        Refusal::StaleEpoch { expected: Epoch(1), actual: Epoch(2) },
        Refusal::SpeaksForAnother { author: NodeId(1), node: NodeId(2) },
        Refusal::NotTheLeader { author: NodeId(1), leader: NodeId(2) },
        Refusal::NotAMember(NodeId(1)),
        Refusal::LastMember(NodeId(1)),
        Refusal::UnknownModel(id),
        Refusal::NameTaken { name: "a".into(), id },
        Refusal::RegisteredAs { id, name: "a".into() },
        Refusal::UnknownExpert(ExpertId::new(0, 1)),
        Refusal::Sensitivity("x".into()),
        Refusal::TooLarge { what: "x".into(), actual: 2, limit: 1 },
    ] {
        assert!(!refusal.to_string().is_empty() && !refusal.remedy().is_empty());
    }
}
