use coel_model::text::chat::sources::USER_TEMPLATE;
use coel_store::Precision::{Exact, Q4, Q8};
use coel_store::{
    ApiKey, Attachment, Cause, Command, Epoch, ExpertId, Member, MeshState, Model, ModelDetails, ModelId, Move,
    Precision, Replay, TokenHash, Update,
};

use super::*;

const MODEL: ModelId = ModelId([1; 32]);

fn mesh() -> MeshState {
    let member = |name: &str| Member { name: name.into(), ..Member::default() };
    let members = [(NodeId(1), member("desk")), (NodeId(2), member("attic"))].into();
    let mut state = MeshState { members, ..MeshState::default() };
    applied(&mut state, Content::Command(registration()));
    state
}

fn registration() -> Command {
    let model = Model { name: "qwen".into(), source: Some("https://host/?key=secret".into()), ..Model::default() };
    Command::RegisterModel { id: MODEL, model }
}

fn applied(state: &mut MeshState, content: Content) -> RetainedEntry {
    let before = state.clone();
    let refusal = match &content {
        Content::Command(command) => state.apply_command(command, None).err(),
        Content::Update(update) => state.apply_update(update, None).err(),
        _ => None,
    };
    let replay = Some(Replay { before, refusal });
    RetainedEntry { index: 7, term: 2, stored_ms: None, author: Some(NodeId(1)), content, state: state.clone(), replay }
}

/// A plan that puts expert 2.7 on these nodes.
fn plan(epoch: u64, hosts: &[(u64, Precision)]) -> Content {
    let hosts = hosts.iter().map(|&(node, precision)| (NodeId(node), precision)).collect();
    let replicas = [(ExpertId::new(2, 7), hosts)].into();
    Content::Command(Command::Place { expect: Epoch(epoch), model: MODEL, replicas })
}

#[test]
fn a_plan_is_described_by_what_it_changes() {
    let mut state = mesh();
    for (plan, expected) in [
        (plan(0, &[(1, Q8)]), "places expert 2.7 on desk at q8"),
        (plan(1, &[(1, Q8), (2, Q8)]), "replicates expert 2.7 to attic at q8"),
        (plan(2, &[(1, Q4), (2, Exact)]), "raises expert 2.7 on attic to exact; lowers expert 2.7 on desk to q4"),
        (plan(3, &[(2, Exact)]), "drops expert 2.7 from desk"),
        (plan(4, &[(1, Q4)]), "places expert 2.7 on desk at q4; drops expert 2.7 from attic"),
        (plan(5, &[(1, Q4)]), "keeps the placement"),
    ] {
        assert_eq!(History::default().describe(&applied(&mut state, plan)).effect, format!("qwen: {expected}"));
    }
}

#[test]
fn an_entry_that_was_refused_or_cannot_be_replayed_claims_no_effect() {
    let stale = applied(&mut mesh(), plan(9, &[(1, Q8)]));
    let refused = History::default().describe(&stale);
    assert_eq!(refused.outcome, EntryOutcome::Refused);
    assert!(refused.effect.starts_with("refused (made for epoch 9, but the mesh is at epoch 0): "), "{refused:?}");
    let unknown = History::default().describe(&RetainedEntry { replay: None, ..stale });
    assert_eq!((unknown.outcome, unknown.digest), (EntryOutcome::Unknown, None));
    assert_eq!(unknown.effect, "proposed: qwen: places expert 2.7 on desk at q8");
}

#[test]
fn a_removed_member_is_still_named() {
    let mut state = mesh();
    let mut history = History::default();
    history.describe(&applied(&mut state, Content::Elected));
    let entry = applied(&mut state, Content::Command(Command::Forget { node: NodeId(2) }));
    assert_eq!(history.describe(&entry).effect, "forgets attic");
    let moves = vec![Move::new(NodeId(2), Cause::Left)];
    let entry = applied(&mut state, Content::Update(Update::ModelMoves { model: MODEL, moves }));
    let effect = history.describe(&entry).effect;
    assert!(effect.contains("records moves (attic: left"), "{effect}");
}

#[test]
fn a_change_of_the_chat_template_is_not_listed_as_a_registration() {
    let mut state = mesh();
    for (id, name, template, expected) in [
        (MODEL, "qwen", "{{ messages }}", "qwen: replaces the chat template"),
        (MODEL, "qwen", "", "qwen: restores the checkpoint's chat template"),
        (ModelId([2; 32]), "next", "{{ messages }}", "registers next with a replaced chat template"),
    ] {
        let mut details = ModelDetails::default();
        details.files.insert(USER_TEMPLATE.into(), template.into());
        let update = Update::RegisterModel { id, model: Model { name: name.into(), ..Model::default() }, details };
        assert_eq!(History::default().describe(&applied(&mut state, Content::Update(update))).effect, expected);
    }
}

#[test]
fn tokens_locations_and_import_errors_are_left_out() {
    let token = TokenHash([0xab; 32]);
    let attachment = Attachment::Problem(Some("cannot read https://host/?key=secret".into()));
    for content in [
        Content::Command(Command::Invite { token, uses: 1, expires_at_ms: 1 }),
        Content::Command(Command::Revoke { token }),
        Content::Update(Update::Invite { verifier: token, issuer: NodeId(1), uses: 1, expires_at_ms: 1 }),
        Content::Update(Update::AddKey {
            name: "app".into(),
            key: ApiKey { hash: token, inference_only: true, created_ms: 1 },
        }),
        Content::Update(Update::RemoveKey(token)),
        Content::Command(registration()),
        Content::Update(Update::Attach { model: MODEL, attachment }),
    ] {
        let json = serde_json::to_string(&History::default().describe(&applied(&mut mesh(), content))).unwrap();
        assert!(!["abab", "171", "secret"].iter().any(|secret| json.contains(secret)), "{json}");
    }
}
