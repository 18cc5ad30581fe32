//! Byte-level entry points and seed inputs for fuzzing the log's decoders.
//!
//! Accepted input has passed the same checks as in [`calls`](super::calls).

use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;

use super::raft::rpc::{Candidacy, Envelope, RpcReply, RpcRequest, check_append, check_chunk, check_vote};
use super::raft::state_machine;
use super::raft::types::{Entry, Payload, Vote, entry_id};
use crate::ids::{ExpertId, MeshId, ModelId, NodeId, Peer, TokenHash};
use crate::ladder::{Ladder, Ranges, Rung};
use crate::precision::Precision;
use crate::state::access::ApiKey;
use crate::state::command::Command;
use crate::state::extensions::{
    Cause, Layout, Move, ResidencyChange, RunningStage, Slot, Split, Stage, Update, UpdateRefusal, Wish,
};
use crate::state::mesh::MeshState;
use crate::state::{Member, Model, ModelDetails};

/// Whether the bytes are a valid request.
pub fn accepts_call(bytes: &[u8]) -> bool {
    let Ok(Envelope { request, .. }) = Envelope::decode(bytes) else { return false };
    match &request {
        RpcRequest::Append(request) => check_append(request).is_ok() && check_vote(&request.vote, 1).is_ok(),
        RpcRequest::Vote(request) => check_vote(&request.vote, 1).is_ok(),
        RpcRequest::Snapshot(chunk) => check_chunk(chunk).is_ok() && check_vote(chunk.vote(), 1).is_ok(),
        _ => true,
    }
}

/// Whether the bytes are a valid reply.
pub fn accepts_reply(bytes: &[u8]) -> bool {
    RpcReply::decode(bytes).is_ok()
}

/// Whether the bytes are a valid snapshot.
pub fn accepts_snapshot(bytes: &[u8]) -> bool {
    state_machine::contents(bytes, None).is_ok()
}

/// Sample requests.
pub fn calls() -> Vec<Vec<u8>> {
    let log_id = |index| entry_id(1, NodeId(1), index);
    let vote = Vote::new_committed(1, NodeId(1));
    let leave = Command::Leave { node: NodeId(3) };
    let entries = vec![Entry::new_blank(log_id(5)), Entry::new(log_id(6), Payload::Normal(leave.clone()), None)];
    let append = AppendEntriesRequest { vote, prev_log_id: Some(log_id(4)), entries, leader_commit: Some(log_id(5)) };
    let requests = [
        RpcRequest::Append(append),
        RpcRequest::Vote(Candidacy { vote: Vote::new(2, NodeId(2)), last_log_id: Some(log_id(6)) }),
        RpcRequest::Propose { command: leave, wait_ms: 7 },
        RpcRequest::PreVote { last: Some(log_id(6)) },
        RpcRequest::Knows(Peer(vec![7; 38])),
    ];
    let encode = |request| Envelope { mesh: MeshId([1; 16]), to: NodeId(2), request }.encode().unwrap_or_default();
    let model = ModelId([1; 32]);
    let updates = [
        Update::Replicas(3),
        Update::Freeze(true),
        Update::Routing { model, counts: vec![vec![1, 2]] },
        Update::Moves(vec![sample_move()]),
        Update::RegisterModel { id: model, model: Model::default(), details: sample_details() },
        Update::Deploy { expect: crate::Epoch(1), model, layout: sample_layout() },
        Update::Running {
            model,
            node: NodeId(1),
            stages: [(0, RunningStage::new(Stage::new(0..2, Precision::Q8), 64))].into(),
        },
    ];
    let updates = updates.into_iter().chain(sample_model_updates()).chain(sample_access_updates());
    let updates = updates.map(|update| RpcRequest::Update { update, wait_ms: 7 });
    let register = Payload::Normal(Command::RegisterModel { id: model, model: Model::default() });
    let entries = vec![
        Entry::new(log_id(5), register, Some(NodeId(1))),
        Entry::new(log_id(6), Payload::Update(Update::Replicas(3)), Some(NodeId(1))),
    ];
    let append = AppendEntriesRequest { vote, prev_log_id: Some(log_id(4)), entries, leader_commit: None };
    requests.into_iter().chain(updates).chain([RpcRequest::Append(append)]).map(encode).collect()
}

/// Updates that, applied in order, leave a draining, an unloaded and a removed model.
fn sample_model_updates() -> Vec<Update> {
    let [a, b, c] = [1, 2, 3].map(|byte| ModelId([byte; 32]));
    let register = |id: ModelId| {
        let model = Model { name: id.0[0].to_string(), ..Model::default() };
        Update::RegisterModel { id, model, details: ModelDetails::default() }
    };
    let change = ResidencyChange {
        // The revision after two further registrations, the pin and the wish.
        expect: 4,
        loaded: [(a, Some([(NodeId(1), 1 << 20)].into()))].into(),
        draining: [a].into(),
        remove: [c].into(),
        ..ResidencyChange::default()
    };
    let place = Command::Place { expect: crate::Epoch(0), model: b, replicas: sample_layout().replicas };
    let mut low = Rung::new("Q2_K", vec![2]);
    let high = Rung::new("Q8_0", vec![8]);
    low.is_registered = true;
    let ranges = Ranges { rung: high.key(), entries: [(0, crate::BlobEntry::of(&[1; 8]))].into() };
    let ladder = Ladder::new(vec![low, high]).expect("the sample is valid");
    vec![
        register(a),
        register(b),
        register(c),
        Update::Command { model: b, command: place },
        Update::Alias { name: "small".into(), model: Some(b) },
        Update::Pin { model: b, pinned: true },
        Update::Wish { model: c, wish: Wish::Remove },
        Update::Reside(change),
        Update::Drained { model: a, node: NodeId(1), drain: 5 },
        Update::Freed { model: c, node: NodeId(1), removal: 5 },
        Update::Attach { model: b, attachment: crate::Attachment::Ladder(ladder) },
        Update::Attach { model: b, attachment: crate::Attachment::Ranges(ranges) },
    ]
}

fn sample_access_updates() -> [Update; 3] {
    let key = ApiKey { hash: TokenHash([1; 32]), inference_only: true, created_ms: 7 };
    [
        Update::Invite { verifier: TokenHash([2; 32]), issuer: NodeId(1), uses: 8, expires_at_ms: 9 },
        Update::AddKey { name: "editor".into(), key },
        Update::RemoveKey(TokenHash([3; 32])),
    ]
}

fn sample_layout() -> Layout {
    let stages = [(Slot::new(NodeId(1), 0), Stage::new(0..2, Precision::Q8))].into();
    Layout::new(stages, [(ExpertId::new(0, 1), [(NodeId(1), Precision::Q8)].into())].into())
}

fn sample_move() -> Move {
    Move { handed: [(NodeId(2), 212)].into(), ..Move::new(NodeId(1), Cause::MemoryPressure) }
}

fn sample_details() -> ModelDetails {
    ModelDetails {
        files: [("a.json".into(), "{}".into())].into(),
        wire_kl: [("int8".into(), 0.5)].into(),
        gate_energy: vec![vec![0.5, 2.0]],
        attached: Some(crate::AttachedManifest::new(ModelId([4; 32]), 9)),
        preparation: Some(crate::Preparation::new(NodeId(1), &[None, Some([5, 4])]).into()),
        ladder: None,
        provenance: None,
        mtp: None,
        tower: None,
        embedder: None,
        frame: None,
    }
}

/// Sample replies.
pub fn replies() -> Vec<Vec<u8>> {
    [
        RpcReply::PreVote(true),
        RpcReply::NotLeader(Some((NodeId(1), Peer(vec![7; 38])))),
        RpcReply::Failed("why".into()),
        RpcReply::UpdateRefused(UpdateRefusal::Replicas(0)),
    ]
    .map(|reply| reply.encode())
    .into()
}

/// Sample snapshots. Those of earlier formats are in the corpus.
pub fn snapshots() -> Vec<Vec<u8>> {
    let id = ModelId([1; 32]);
    let members = [1, 2].map(|node| (NodeId(node), Member::default())).into();
    let model = Model { name: "1".into(), popularity: vec![vec![1, 2]], ..Model::default() };
    let updates = [
        Update::Split(Split::Layers),
        Update::RegisterModel { id, model, details: sample_details() },
        Update::Deploy { expect: crate::Epoch(0), model: id, layout: sample_layout() },
        Update::Considered { model: id, offers: [(NodeId(1), 1 << 20)].into() },
        Update::Routing { model: id, counts: vec![vec![2, 1]] },
        Update::Freeze(true),
        Update::Moves(vec![sample_move()]),
    ];
    let mut state = MeshState { members, ..MeshState::default() };
    for update in updates.into_iter().chain(sample_model_updates()).chain(sample_access_updates()) {
        state.apply_update(&update, None).expect("the samples are valid");
    }
    let encode = |state| state_machine::snapshot_bytes(&state, &Default::default()).unwrap_or_default();
    [MeshState::default(), state].map(encode).into()
}
