//! Invites with an issuer, named API keys, and the record of removals.

use super::*;
use crate::Update;
use crate::state::access::{ApiKey, KEYS_MAX, REMOVALS_KEPT, Removal, RemovalKind};

fn by(author: u64) -> Option<Origin> {
    Some(Origin { author: NodeId(author), leader: NodeId(1) })
}

fn invite_of(issuer: u64, verifier: u8) -> Update {
    Update::Invite { verifier: TokenHash([verifier; 32]), issuer: NodeId(issuer), uses: 2, expires_at_ms: 1_000 }
}

fn revoked(state: &MeshState) -> Vec<u8> {
    state.invites.iter().filter(|(_, invite)| invite.revoked).map(|(token, _)| token.0[0]).collect()
}

fn key(byte: u8) -> ApiKey {
    ApiKey { hash: TokenHash([byte; 32]), inference_only: false, created_ms: 5 }
}

fn add_key(state: &mut MeshState, name: &str, key: ApiKey) -> Step<()> {
    state.apply_update(&Update::AddKey { name: name.into(), key }, by(2)).map(drop)
}

#[test]
fn forgetting_a_member_revokes_only_the_invites_that_name_it() {
    let mut state = three();
    state.apply_update(&invite_of(2, 20), by(2)).unwrap();
    state.apply_update(&invite_of(3, 30), by(3)).unwrap();
    state.apply_command(&open(31, 1), by(3)).unwrap();
    assert!(state.apply_update(&invite_of(2, 32), by(3)).is_err(), "a member issues invites only in its own name");
    state.apply_command(&Command::Forget { node: NodeId(3) }, by(1)).unwrap();
    assert_eq!(revoked(&state), [30]);
    state.apply_command(&Command::Leave { node: NodeId(2) }, by(2)).unwrap();
    assert_eq!(revoked(&state), [30], "invites outlive an issuer that leaves");
}

#[test]
fn an_issuer_keeps_its_invites_under_a_new_id() {
    for (new_id, author) in [(Command::Readmit { node: NodeId(3) }, 3), (anew(3, 30), 1)] {
        let mut state = three();
        state.apply_update(&invite_of(3, 30), by(3)).unwrap();
        assert_eq!(state.apply_command(&new_id, by(author)), Ok(Outcome::Joined { node: NodeId(4) }));
        state.apply_command(&Command::Forget { node: NodeId(4) }, by(1)).unwrap();
        assert_eq!(revoked(&state), [30]);
    }
}

#[test]
fn joiners_and_the_issuers_of_keys_are_recorded_by_machine_and_are_not_hashed() {
    let mut state = three();
    state.apply_update(&invite_of(2, 20), by(2)).unwrap();
    state.apply_command(&join_of(4, 20, 0), by(1)).unwrap();
    assert!(state.apply_command(&join_of(5, 20, 1_000), by(1)).is_err());
    add_key(&mut state, "editor", key(1)).unwrap();
    state.apply_update(&Update::AddKey { name: "editor".into(), key: key(1) }, by(3)).unwrap();
    assert_eq!(state.access.joiners, [(TokenHash([20; 32]), [Peer(vec![4])].into())].into());
    assert_eq!(state.access.key_issuers, [(key(1).hash, Peer(vec![2]))].into());

    let mut upgraded = state.clone();
    let access = Arc::make_mut(&mut upgraded.access);
    access.joiners.clear();
    access.key_issuers.clear();
    assert_eq!(upgraded.state_hash(), state.state_hash());
    state.apply_update(&Update::RemoveKey(key(1).hash), by(3)).unwrap();
    assert!(state.access.key_issuers.is_empty());
}

#[test]
fn a_repeated_invite_restores_no_use() {
    let mut state = three();
    state.apply_update(&invite_of(2, 20), by(2)).unwrap();
    state.apply_command(&join_of(4, 20, 0), by(1)).unwrap();
    state.apply_update(&invite_of(2, 20), by(2)).unwrap();
    assert_eq!(state.invites[&TokenHash([20; 32])].uses_left, 1);
}

#[test]
fn an_evicted_invite_leaves_no_issuer() {
    let mut state = three();
    state.invites.clear();
    for number in 0..INVITES_MAX + 2 {
        let verifier = TokenHash::of(&number.to_le_bytes());
        state.apply_update(&Update::Invite { verifier, issuer: NodeId(1), uses: 1, expires_at_ms: 9 }, by(1)).unwrap();
    }
    assert_eq!(state.invites.len(), INVITES_MAX);
    assert!(state.invites.keys().eq(state.access.issuers.keys()));
}

#[test]
fn the_latest_removals_name_their_authors() {
    let mut state = three();
    state.apply_command(&Command::Kick { node: NodeId(3) }, by(2)).unwrap();
    state.apply_command(&Command::Leave { node: NodeId(2) }, by(2)).unwrap();
    let kick = Removal { node: NodeId(3), peer: Peer(vec![3]), by: Some("n2".into()), kind: RemovalKind::Kick };
    assert_eq!([state.removal_of(NodeId(3)), state.removal_of(NodeId(2))], [Some(&kick), None]);

    state.apply_command(&open(8, u32::MAX), by(1)).unwrap();
    for node in (4..).take(REMOVALS_KEPT) {
        state.apply_command(&join_of(4, 8, 0), by(1)).unwrap();
        state.apply_command(&Command::Forget { node: NodeId(node) }, by(1)).unwrap();
    }
    assert_eq!(state.removal_of(NodeId(3)), None);
    assert_eq!(state.removal_of(NodeId(4)).map(|removal| removal.kind), Some(RemovalKind::Forget));
}

#[test]
fn a_key_has_one_valid_name() {
    let mut state = three();
    add_key(&mut state, "the editor", key(1)).unwrap();
    let before = state.clone();
    assert_eq!(add_key(&mut state, "the editor", key(1)), Ok(()), "a retry");
    for (name, key) in [("the editor", key(2)), ("other", key(1))] {
        assert_eq!(add_key(&mut state, name, key), Err(UpdateRefusal::KeyExists("the editor".into())));
    }
    for name in ["", " a", "a\u{1b}"] {
        assert_eq!(add_key(&mut state, name, key(2)), Err(UpdateRefusal::InvalidKeyName(name.into())));
    }
    assert!(add_key(&mut state, &"a".repeat(65), key(2)).unwrap_err().to_string().contains("64 allowed"));
    assert_eq!(state, before);
}

#[test]
fn the_number_of_keys_is_limited() {
    let mut state = three();
    let mut add = |number: usize| {
        add_key(&mut state, &number.to_string(), ApiKey { hash: TokenHash::of(&number.to_le_bytes()), ..key(0) })
    };
    (0..KEYS_MAX).try_for_each(&mut add).unwrap();
    assert!(add(KEYS_MAX).unwrap_err().to_string().contains("API keys of the mesh"));
}

#[test]
fn a_repeated_removal_spares_a_later_key_of_that_name() {
    let mut state = three();
    add_key(&mut state, "editor", key(1)).unwrap();
    state.apply_update(&Update::RemoveKey(key(1).hash), by(3)).unwrap();
    add_key(&mut state, "editor", key(2)).unwrap();
    state.apply_update(&Update::RemoveKey(key(1).hash), by(3)).unwrap();
    assert_eq!(state.access.keys, [("editor".to_owned(), key(2))].into());
}

#[test]
fn a_recovery_keeps_the_keys_and_drops_the_invites() {
    let mut state = three();
    add_key(&mut state, "editor", key(1)).unwrap();
    state.apply_update(&invite_of(2, 20), by(2)).unwrap();
    state.recover(NodeId(2), Peer(vec![2]), MeshId([2; 16]));
    assert_eq!((state.access.keys.len(), state.access.issuers.len(), state.invites.len()), (1, 0, 0));
}
