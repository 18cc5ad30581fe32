//! The decoders of untrusted input from peers, users and the cloud, with valid samples.
//!
//! The fuzz target feeds them arbitrary bytes, and `tests/it/decoders.rs` feeds them mutated samples. Every decoder
//! accepts its own samples.

use std::sync::LazyLock;

use bytes::Bytes;
use coel_adapters::{Adapter, LayerAdapter, Lora, Target, stored};
use coel_api::http::fuzzing::{accepts_chat, accepts_completion, accepts_message, accepts_response};
use coel_autodiff::{Batch, Device, Segment};
use coel_calls::requests::CallRequests;
use coel_calls::wire as experts;
use coel_common::codec::{RowFormat, SumFormat};
use coel_common::router::Route;
use coel_common::sums::SumStep;
use coel_encoder::vision::TowerConfig;
use coel_gossip::membership::message::{Message, Stamp};
use coel_gossip::membership::process::Incarnation;
use coel_gossip::{Frame, Identity, PeerId, fuzzing as frames};
use coel_image::{Filter, Image, Size, test_png};
use coel_model::nn::expert_call::ExpertCall;
use coel_model::serve::disk;
use coel_model::serve::disk::{Stored, StoredModel};
use coel_model::text::chat::{ChatTemplate, Message as ChatMessage};
use coel_model::text::query::{Answer, Query, Verdict};
use coel_model::text::sampling::{Choice, Logprobs, SamplingParams};
use coel_node::catalog::inventory::parts::Selection;
use coel_node::catalog::inventory::staging::Stager;
use coel_node::import::pull::wire as pull;
use coel_node::mesh::admission::handshake;
use coel_node::mesh::admission::invite::Invite;
use coel_node::mesh::admission::verifier::Signature as InviteSignature;
use coel_node::mesh::advert::Advert;
use coel_node::mesh::keys::KeyReport;
use coel_node::monitor::dashboard::stats::NodeStats;
use coel_pipeline::fuzzing as stages;
use coel_placement::HomeReport;
use coel_store::fuzzing::{accepts_call, accepts_reply, accepts_snapshot, calls, replies, snapshots};
use coel_store::{
    BlobEntry, BlobId, ExpertId, FileEntry, MANIFEST_FORMAT, Manifest, MeshId, NodeId, PartEntry, Removal, RemovalKind,
    Slices, cbor,
};
use coel_train::{LayerState, Pass, Rows, Stage, Worker};
use coel_transfer::wire as weights;
use coel_weights::config::ModelSpec;
use coel_weights::gguf::{self, Metadata, TensorType, Writer};
use coel_weights::matrix::DType;
use coel_weights::packed::Encoding;
use coel_weights::tensors::Tensors;
use data_encoding::BASE64URL_NOPAD;

#[path = "shares.rs"]
mod shares;

/// Size limit of CBOR messages.
const BYTES_MAX: usize = 1 << 20;

pub struct Decoder {
    pub name: &'static str,
    accepts: fn(&[u8]) -> bool,
    samples: fn() -> Vec<Vec<u8>>,
}

impl Decoder {
    /// Whether `bytes` decode. Must not panic on any input.
    pub fn accepts(&self, bytes: &[u8]) -> bool {
        (self.accepts)(bytes)
    }

    /// Valid inputs.
    pub fn samples(&self) -> Vec<Vec<u8>> {
        (self.samples)()
    }
}

pub const DECODERS: &[Decoder] = &[
    Decoder { name: "frames", accepts: |bytes| frames::frames(bytes, 4096) > 0, samples: framed },
    Decoder { name: "gossip-message", accepts: is_gossip, samples: gossip },
    Decoder { name: "log-call", accepts: accepts_call, samples: calls },
    Decoder { name: "log-reply", accepts: accepts_reply, samples: replies },
    Decoder { name: "log-snapshot", accepts: accepts_snapshot, samples: snapshots },
    Decoder { name: "manifest", accepts: |bytes| Manifest::decode(bytes).is_ok(), samples: manifests },
    Decoder { name: "admission", accepts: is_cbor::<handshake::Message>, samples: admissions },
    Decoder { name: "invite", accepts: is_invite, samples: invites },
    Decoder {
        name: "invite-signature",
        accepts: |bytes| InviteSignature::decode(bytes).and_then(|signature| signature.signer(b"")).is_some(),
        samples: || vec![InviteSignature::sign(&[7; 16], b"").encode()],
    },
    Decoder { name: "removal", accepts: is_cbor::<Removal>, samples: removals },
    Decoder { name: "key-report", accepts: is_cbor::<KeyReport>, samples: key_reports },
    Decoder {
        name: "expert-call",
        accepts: |bytes| experts::decode_call_with(&frame(bytes)).is_ok(),
        samples: expert_calls,
    },
    Decoder { name: "expert-reply", accepts: is_expert_reply, samples: expert_replies },
    Decoder { name: "help-request", accepts: shares::is_request, samples: shares::requests },
    Decoder { name: "help-reply", accepts: shares::is_reply, samples: shares::replies },
    Decoder { name: "stage-message", accepts: stages::accepts, samples: stages::samples },
    Decoder { name: "stage-query", accepts: |bytes| Query::decode(bytes).is_ok(), samples: stage_queries },
    Decoder { name: "stage-answer", accepts: |bytes| Answer::decode(bytes).is_ok(), samples: stage_answers },
    Decoder { name: "training-stream", accepts: coel_node::training::accepts, samples: coel_node::training::samples },
    Decoder { name: "training-request", accepts: is_training_request, samples: training_requests },
    Decoder {
        name: "training-reply",
        accepts: |bytes| coel_train::Reply::from_bytes(bytes).is_ok(),
        samples: training_replies,
    },
    Decoder { name: "adapter-layer", accepts: is_adapter_layer, samples: || vec![adapter_layer().encode()] },
    Decoder {
        name: "adapter-manifest",
        accepts: |bytes| stored::Manifest::decode(bytes).is_ok(),
        samples: adapter_manifests,
    },
    Decoder {
        name: "weights-request",
        accepts: |bytes| weights::asked(&frame(bytes)).is_ok(),
        samples: weight_requests,
    },
    Decoder { name: "weights-reply", accepts: is_weights_reply, samples: weight_replies },
    Decoder {
        name: "ahead-list",
        accepts: |bytes| coel_node::import::ahead::decode_ahead(bytes).is_some(),
        samples: || vec![cbor_of(&vec![BlobEntry::of(b"part")])],
    },
    Decoder {
        name: "prefix-message",
        accepts: coel_node::deployment::stages::prefixes::is_prefix_message,
        samples: prefix_messages,
    },
    Decoder {
        name: "pull-request",
        accepts: |bytes| coel_node::import::pull::wire::is_job_message(bytes) | is_cbor::<pull::Ask>(bytes),
        samples: pull_requests,
    },
    Decoder { name: "staging-reply", accepts: is_cbor::<Stager>, samples: || vec![cbor_of(&Stager::default())] },
    Decoder { name: "pull-reply", accepts: is_cbor::<pull::Answer>, samples: pull_replies },
    Decoder { name: "push-selection", accepts: is_cbor::<Selection>, samples: selections },
    Decoder { name: "facts", accepts: is_cbor::<Advert>, samples: || vec![cbor_of(&Advert::default())] },
    Decoder { name: "report", accepts: is_cbor::<HomeReport>, samples: || vec![cbor_of(&HomeReport::default())] },
    Decoder { name: "stats", accepts: is_cbor::<NodeStats>, samples: || vec![cbor_of(&NodeStats::default())] },
    Decoder { name: "control-request", accepts: coel_node::control::is_control_request, samples: control_requests },
    Decoder { name: "http-chat", accepts: accepts_chat, samples: chats },
    Decoder { name: "http-completion", accepts: accepts_completion, samples: completions },
    Decoder { name: "http-response", accepts: accepts_response, samples: response_bodies },
    Decoder { name: "http-message", accepts: accepts_message, samples: message_bodies },
    Decoder { name: "cache-entry", accepts: disk::fuzz, samples: cache_entries },
    Decoder { name: "cache-report", accepts: is_cbor::<Result<Stored, String>>, samples: cache_reports },
    Decoder { name: "safetensors", accepts: is_safetensors, samples: safetensors },
    Decoder { name: "gguf", accepts: |file| gguf::check(file.to_vec()).is_ok(), samples: gguf_files },
    Decoder { name: "model-config", accepts: is_config, samples: configs },
    Decoder { name: "chat-template", accepts: is_chat_template, samples: chat_templates },
    Decoder { name: "image", accepts: is_image, samples: images },
    Decoder { name: "tower-config", accepts: is_tower_config, samples: tower_configs },
    Decoder {
        name: "encoder-call",
        accepts: coel_node::deployment::encoders::wire::is_encoder_call,
        samples: coel_node::deployment::encoders::wire::encoder_calls,
    },
];

/// The header of a run of 32 tokens with two records.
fn cache_entries() -> Vec<Vec<u8>> {
    let positions = [32, 64, 0, 70, 10, 10, 60].map(u32::to_le_bytes).concat();
    vec![[&b"coel-kv\x01\x02\0\0"[..], &[7; 16], &positions, &[1; 46], &[2; 46], &[0; 32]].concat()]
}

fn removals() -> Vec<Vec<u8>> {
    let peer = coel_store::Peer(vec![7; 38]);
    vec![cbor_of(&Removal { node: NodeId(2), peer, by: Some("desk".into()), kind: RemovalKind::Kick })]
}

fn key_reports() -> Vec<Vec<u8>> {
    let last_used_ms = [(coel_store::TokenHash([7; 32]), Some(9))].into();
    vec![cbor_of(&KeyReport { requires_key: true, last_used_ms })]
}

fn cache_reports() -> Vec<Vec<u8>> {
    let stored = Stored { models: vec![StoredModel::default()], ..Stored::default() };
    [Ok(stored), Err("cannot delete")].iter().map(cbor_of).collect()
}

fn cbor_of(value: &impl serde::Serialize) -> Vec<u8> {
    cbor::to_vec(value).expect("plain data")
}

fn prefix_messages() -> Vec<Vec<u8>> {
    let range = serde_json::json!({"start": 0, "end": 32});
    let file = serde_json::json!({"id": 7, "layers": range, "tokens": range, "needs_state": true, "bytes": 4096});
    vec![
        cbor_of(&serde_json::json!({"Holdings": {"tags": [1, 2], "adapter": null}})),
        cbor_of(&serde_json::json!({"File": {"id": 7, "layers": range}})),
        cbor_of(&serde_json::json!({"memory": [[range, 64]], "disk": [file]})),
    ]
}

fn is_cbor<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> bool {
    cbor::from_slice::<T>(bytes, BYTES_MAX).is_ok()
}

fn peer(number: u8) -> PeerId {
    Identity::from_seed([number; 32]).peer_id()
}

/// Builds a frame. The first byte is the length of its header.
fn frame(bytes: &[u8]) -> Frame {
    let (length, rest) = bytes.split_first().map_or((0, bytes), |(first, rest)| (usize::from(*first), rest));
    let (header, payload) = rest.split_at(length.min(rest.len()));
    Frame::new(header.to_vec(), payload.to_vec())
}

fn bytes_of(frame: &Frame) -> Vec<u8> {
    let length = u8::try_from(frame.header.len()).expect("samples are short");
    [&[length], &frame.header[..], &frame.payload[..]].concat()
}

fn framed() -> Vec<Vec<u8>> {
    vec![vec![5, 0, 0, 0, 1, 0, 7, 8, 9], vec![2, 0, 0, 0, 0, 0, 3, 0, 0, 0, 1, 0, 1]]
}

fn is_gossip(bytes: &[u8]) -> bool {
    let Ok(message) = Message::decode(Bytes::copy_from_slice(bytes)) else { return false };
    assert_eq!(message.encode(), bytes, "the encoding must be canonical");
    true
}

fn gossip() -> Vec<Vec<u8>> {
    let known = (0..3).map(|number| (peer(number), Stamp::default())).collect();
    [Message::Bye { incarnation: Incarnation::default() }, Message::Wanted(known)]
        .map(|message| message.encode().to_vec())
        .into()
}

fn manifests() -> Vec<Vec<u8>> {
    let blob = |text: &str| BlobEntry::of(text.as_bytes());
    let sliced = Slices { exact: blob("exact"), base: Some(blob("base")), refine: Some(blob("refine")) };
    let manifest = Manifest {
        format: MANIFEST_FORMAT,
        architecture: "Qwen2MoeForCausalLM".into(),
        files: vec![FileEntry { name: "config.json".into(), blob: blob("{}") }],
        trunk: vec![PartEntry { name: "embeddings".into(), slices: Slices::exact_only(blob("trunk")) }],
        experts: [(ExpertId::new(0, 0), sliced)].into(),
    };
    vec![manifest.encode().expect("sound").0]
}

fn admissions() -> Vec<Vec<u8>> {
    use handshake::{Greeted, Message};
    let member = Greeted { node: NodeId(1), peer: coel_store::Peer(vec![7; 38]), addresses: vec!["/a".into()] };
    let proof = Message::Proof {
        proof: [7; 32],
        name: "attic".into(),
        addresses: vec!["/ip4/10.0.0.1/tcp/1".into()],
        former: Some(MeshId([2; 16])),
        anew: true,
    };
    [
        Message::hello(MeshId([1; 16])),
        Message::Challenge { nonce: [3; 32] },
        proof,
        Message::Welcome { node: NodeId(2), members: vec![member] },
        Message::Refused { reason: "no".into(), for_now: true },
    ]
    .map(|message| cbor_of(&message))
    .into()
}

/// Appends a valid checksum to `body` first, since a mutated invite would otherwise always fail that check.
fn is_invite(body: &[u8]) -> bool {
    let body = [body, &blake3::hash(body).as_bytes()[..4]].concat();
    let line = format!("coel1{}", BASE64URL_NOPAD.encode(&body));
    line.parse::<Invite>().is_ok()
}

fn invites() -> Vec<Vec<u8>> {
    let address = "/ip4/192.168.1.20/udp/4001/quic-v1".parse().expect("an address");
    let invite = Invite { mesh: MeshId([7; 16]), token: [9; 16], peer: peer(1), addresses: vec![address; 2] };
    let mut body = BASE64URL_NOPAD.decode(&invite.to_string().as_bytes()[5..]).expect("an invite");
    body.truncate(body.len() - 4);
    vec![body]
}

fn expert_call(format: RowFormat, sums: SumFormat) -> experts::Call {
    let rows: Vec<f32> = (0..64).map(|index| index as f32 / 7.0).collect();
    let steps = rows.chunks(32).map(SumStep::below).collect();
    let routes = vec![vec![Route { expert: 3, weight: 0.5 }], vec![Route { expert: 9, weight: 0.25 }]];
    experts::Call { model: 4, format, sums, experts: ExpertCall { layer: 5, hidden: 32, rows, routes, steps } }
}

fn expert_calls() -> Vec<Vec<u8>> {
    let formats = [RowFormat::F32, RowFormat::Quantized, RowFormat::Rounded, RowFormat::Bf16];
    let plain = formats.map(|format| experts::encode_call(&expert_call(format, SumFormat::Whole)));
    let differences = experts::encode_call_with(&expert_call(RowFormat::Rounded, SumFormat::Whole), &expert_requests());
    plain.iter().chain([&differences]).map(bytes_of).collect()
}

/// Describes one two-row request with an adapter, with delta coding of rows enabled.
fn expert_requests() -> CallRequests {
    CallRequests::new([(2, Some(BlobId([7; 32])))], true)
}

fn is_expert_reply(bytes: &[u8]) -> bool {
    let is_reply = |sums| experts::decode_reply(&frame(bytes), &expert_call(RowFormat::F32, sums)).is_ok();
    let rounded = expert_call(RowFormat::Rounded, SumFormat::Whole);
    let has_differences = experts::decode_reply_with(&frame(bytes), &rounded, &expert_requests()).is_ok();
    is_reply(SumFormat::Whole) || is_reply(SumFormat::Bf16) || has_differences
}

fn expert_replies() -> Vec<Vec<u8>> {
    let call = expert_call(RowFormat::F32, SumFormat::Whole).experts;
    let done = |output, format| experts::encode_done("cpu-avx2/exact", 70, &call.sums(&[output; 64]), format);
    let missing = experts::ReplyHeader::NotHeld(vec![ExpertId::new(5, 3)]);
    // Small sums are Rice-coded.
    [
        done(0.25, SumFormat::Whole),
        done(1e-4, SumFormat::Whole),
        done(0.25, SumFormat::Bf16),
        experts::encode_done_with("cpu-avx2/exact", 70, &call.sums(&[1e-3; 64]), SumFormat::Whole, &expert_requests()),
        experts::encode_reply(&missing),
    ]
    .map(|frame| bytes_of(&frame))
    .into()
}

fn stage_queries() -> Vec<Vec<u8>> {
    let sample = Query::sample(SamplingParams::default(), 3, None, Some(2));
    // A speculative window that requests three drafts, and has two more rows without masks.
    let window = Query::decode(&[vec![4, 3, 2, 0, 0], sample.encode()].concat()).expect("a valid window");
    [Query::Nothing, sample, Query::Score { targets: vec![4, 5], top: 2 }, window].map(|query| query.encode()).into()
}

fn stage_answers() -> Vec<Vec<u8>> {
    let logprobs = Logprobs { chosen: -0.5, top: vec![(4, -0.5), (7, -1.0)] };
    let token = Answer::Token(Choice { token: 4, logprobs: Some(logprobs.clone()) });
    let choices = vec![Choice { token: 4, logprobs: None }; 2];
    let verdict = Verdict { choices, proposed: vec![(7, 0.5)], ..Verdict::default() };
    [Answer::Nothing, token, Answer::Scores(vec![logprobs; 2]), Answer::Window(verdict)]
        .map(|answer| answer.encode())
        .into()
}

/// A model so small that mutations are likely to reach every byte of its adapter.
static SMALL: LazyLock<ModelSpec> = LazyLock::new(|| {
    let config = serde_json::json!({
        "model_type": "mixtral", "vocab_size": 8, "hidden_size": 4, "intermediate_size": 2, "num_hidden_layers": 1,
        "num_attention_heads": 1, "num_key_value_heads": 1, "num_local_experts": 2, "num_experts_per_tok": 1,
        "max_position_embeddings": 16, "eos_token_id": 2, "dtype": "float32",
    });
    ModelSpec::parse(&config.to_string()).expect("a valid configuration")
});

fn adapter_layer() -> LayerAdapter {
    let pair = |target: Target| {
        let [outputs, inputs] = target.shape(&SMALL, 0).expect("the model has it");
        (target, Lora::new(1, 2.0, vec![0.5; inputs], vec![0.25; outputs]).expect("shapes of rank 1"))
    };
    [Target::Query, Target::ExpertGateUp(1), Target::ExpertDown(1)].map(pair).into_iter().collect()
}

fn is_adapter_layer(blob: &[u8]) -> bool {
    LayerAdapter::decode(blob).is_ok_and(|layer| layer.check(&SMALL, 0).is_ok())
}

fn adapter_manifests() -> Vec<Vec<u8>> {
    let mut adapter = Adapter::new(&SMALL);
    adapter.layers.insert(0, adapter_layer());
    adapter.metadata.expert_tokens.insert(0, vec![0, 9]);
    vec![adapter.encode().0.encode()]
}

/// Passes a decoded request to a worker, which validates it up to the point where it needs weights.
fn is_training_request(bytes: &[u8]) -> bool {
    let Ok(request) = coel_train::Request::from_bytes(bytes) else { return false };
    let weights = Box::new(|_| Err("no weights".into()));
    let mut worker = Worker::new(&SMALL, 0..1, weights, Device::Cpu { threads: 1 }, 1 << 30).expect("a CPU");
    let _ = worker.call(request);
    true
}

fn layer_state() -> Box<LayerState> {
    Box::new(LayerState { weights: adapter_layer(), moments: Some([adapter_layer(), adapter_layer()]) })
}

fn training_requests() -> Vec<Vec<u8>> {
    use coel_train::Request;
    let batch = Batch { segments: vec![Segment { after: None, rows: 2 }, Segment { after: Some(0), rows: 1 }] };
    let requests = [
        Request::Describe { longest: 9 },
        Request::Load { layer: 0, state: layer_state() },
        Request::Forward { batch, input: Rows(vec![0.5; 12]), pass: Pass::Train },
        Request::Backward { gradient: Rows(vec![0.5; 12]) },
    ];
    requests.map(|request| request.to_bytes()).into()
}

fn training_replies() -> Vec<Vec<u8>> {
    use coel_train::Reply;
    let output = Reply::Output { rows: Rows(vec![0.5; 4]), routing: vec![Default::default()] };
    [Reply::State(layer_state()), output, Reply::Norms(vec![0.5])].map(|reply| reply.to_bytes()).into()
}

fn weight_requests() -> Vec<Vec<u8>> {
    let blob = BlobId([3; 32]);
    [weights::request(weights::Ask::Chunk { blob, chunk: 3 }), weights::ask_held(&[blob])]
        .map(|frame| bytes_of(&frame))
        .into()
}

fn is_weights_reply(bytes: &[u8]) -> bool {
    weights::decode::<weights::ChunkReply>(&frame(bytes)).is_ok()
}

fn weight_replies() -> Vec<Vec<u8>> {
    [
        weights::ChunkReply::Chunk(3),
        weights::ChunkReply::SharedChunk { chunk: 3, messages_per_s: 20 },
        weights::ChunkReply::Unreadable("why".into()),
    ]
    .map(|reply| bytes_of(&weights::encode(&reply, Bytes::from_static(b"chunk"))))
    .into()
}

fn pull_requests() -> Vec<Vec<u8>> {
    let parts = serde_json::json!({"Parts": {"indices": [3, 4], "damaged": [0]}});
    let hash = serde_json::json!({"Hash": {"state": [1, 2], "ranges": []}});
    vec![cbor_of(&pull::Ask::Part(3)), cbor_of(&parts), cbor_of(&hash)]
}

fn pull_replies() -> Vec<Vec<u8>> {
    let pulled = pull::Answer::Pulled(Slices::exact_only(BlobEntry::of(b"part")));
    [pull::Answer::Kept(vec![1, 2]), pulled].map(|answer| cbor_of(&answer)).into()
}

fn selections() -> Vec<Vec<u8>> {
    vec![cbor_of(&Selection::These { experts: vec![ExpertId::new(1, 2)], layers: vec![3] })]
}

fn control_requests() -> Vec<Vec<u8>> {
    texts(&Vec::from_iter(include_str!("../../node/src/control/released_requests.jsonl").lines()))
}

fn texts(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

fn chats() -> Vec<Vec<u8>> {
    texts(&[
        r#"{"messages":[{"role":"user","content":"hi"}],"stop":["a"],"logit_bias":{"3":-1},"top_logprobs":2,"logprobs":true}"#,
        r#"{"messages":[{"role":"user","content":[{"type":"text","text":"\ud83d\ude00"}]}],"tools":[{"type":"function",
            "function":{"name":"f","parameters":{"type":"object"}}}],"tool_choice":"required","n":2,"seed":7}"#,
    ])
}

fn completions() -> Vec<Vec<u8>> {
    texts(&[
        r#"{"prompt":[[1,2],[3]],"echo":true,"logprobs":1,"max_tokens":3}"#,
        r#"{"prompt":"a","guided_regex":"[a-z]+"}"#,
    ])
}

fn response_bodies() -> Vec<Vec<u8>> {
    texts(&[r#"{"input":[{"role":"user","content":"hi"}],"max_output_tokens":20,"instructions":"be short"}"#])
}

fn message_bodies() -> Vec<Vec<u8>> {
    texts(&[
        r#"{"max_tokens":9,"system":"be short","messages":[{"role":"user","content":[{"type":"text","text":"hi"}]}]}"#,
    ])
}

/// Also decodes every tensor, because quantized ones are joined with their scales only then.
fn is_safetensors(file: &[u8]) -> bool {
    let Ok(tensors) = Tensors::parse(file.to_vec().into(), "a file") else { return false };
    tensors.iter().for_each(|(name, _)| _ = tensors.floats(name));
    true
}

fn safetensors() -> Vec<Vec<u8>> {
    let plain = r#"{"a":{"dtype":"F32","shape":[1,2],"data_offsets":[0,8]},"b":{"dtype":"BF16","shape":[2],"data_offsets":[8,12]}}"#;
    let quantized = concat!(
        r#"{"a@Q4_0":{"dtype":"U8","shape":[1,18],"data_offsets":[0,18]},"#,
        r#""b":{"dtype":"F8_E4M3","shape":[2,4],"data_offsets":[18,26]},"#,
        r#""b_scale_inv":{"dtype":"F32","shape":[1,2],"data_offsets":[26,34]},"#,
        r#""c_blocks":{"dtype":"U8","shape":[1,1,16],"data_offsets":[34,50]},"#,
        r#""c_scales":{"dtype":"U8","shape":[1,1],"data_offsets":[50,51]}}"#,
    );
    let file = |(header, data): (&str, usize)| {
        [&(header.len() as u64).to_le_bytes(), header.as_bytes(), &vec![0; data]].concat()
    };
    [(plain, 12), (quantized, 51)].map(file).into()
}

/// A dense and a sparse model with a tokenizer, so small that half of each file is its header.
fn gguf_files() -> Vec<Vec<u8>> {
    let file = |experts: usize| {
        let mut metadata = Metadata::default();
        metadata.insert("general.architecture", "llama");
        metadata.insert("general.alignment", 2u32);
        metadata.insert("llama.attention.layer_norm_rms_epsilon", 1e-5f32);
        for (key, value) in [
            ("block_count", 1),
            ("context_length", 8),
            ("embedding_length", 32),
            ("feed_forward_length", 1),
            ("attention.head_count", 1),
            ("attention.key_length", 2),
            ("expert_count", experts as u32),
            ("expert_used_count", 1),
        ] {
            metadata.insert(format!("llama.{key}"), value);
        }
        metadata.insert("tokenizer.ggml.model", "gpt2");
        metadata.insert("tokenizer.ggml.pre", "gpt-2");
        metadata.insert("tokenizer.ggml.tokens", Vec::from(["a", "b", "ab", "<e>"].map(String::from)));
        metadata.insert("tokenizer.ggml.token_type", vec![1, 1, 1, 3]);
        metadata.insert("tokenizer.ggml.merges", vec!["a b".to_owned()]);
        metadata.insert("tokenizer.ggml.eos_token_id", 3u32);
        let mut writer = Writer::new(metadata);
        let mut add = |name: &str, shape: &[usize]| {
            let (name, count) = (format!("{name}.weight"), shape.iter().product::<usize>());
            match TensorType::packed(Encoding::Q4_0).filter(|_| shape.ends_with(&[32])) {
                Some(kind) => writer.add(name, shape, kind, Encoding::Q4_0.random_blocks(count / 32, 1)),
                None => writer.add(name, shape, DType::F16, [0, 0x3C].repeat(count)),
            }
        };
        add("token_embd", &[4, 32]);
        ["output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"].iter().for_each(|norm| add(norm, &[32]));
        add("blk.0.attn_qkv", &[6, 32]);
        add("blk.0.attn_output", &[32, 2]);
        if experts == 0 {
            add("rope_freqs", &[1]);
            ["blk.0.ffn_gate", "blk.0.ffn_up"].iter().for_each(|matrix| add(matrix, &[1, 32]));
            add("blk.0.ffn_down", &[32, 1]);
        } else {
            add("blk.0.ffn_gate_inp", &[experts, 32]);
            add("blk.0.ffn_gate_up_exps", &[experts, 2, 32]);
            add("blk.0.ffn_down_exps", &[experts, 32, 1]);
        }
        writer.to_bytes()
    };
    vec![file(0), file(2)]
}

fn is_config(json: &[u8]) -> bool {
    std::str::from_utf8(json).is_ok_and(|json| ModelSpec::parse(json).is_ok())
}

fn configs() -> Vec<Vec<u8>> {
    vec![include_bytes!("../../model/fixture/config.json").to_vec()]
}

fn is_chat_template(source: &[u8]) -> bool {
    let chat = vec![ChatMessage::user("Hi")].into();
    ChatTemplate::from_files(Some(source), None).and_then(|template| template.render(&chat, true)).is_ok()
}

fn chat_templates() -> Vec<Vec<u8>> {
    texts(&[
        "{% set n = namespace(x=[]) %}{% for m in messages * 3 %}{% set n.x = [n.x, m] %}{% endfor %}{{ n.x|tojson }}",
        "{% macro f(a) %}{{ a[1:] ~ '%4d' % 7 }}{% endmacro %}{% if tools %}{% elif 1 < 2 %}{{ f('ab' + 'c') }}{% endif %}",
    ])
}

fn is_image(file: &[u8]) -> bool {
    // Larger images would only slow the run down.
    let image = Image::new(file.to_vec()).ok().filter(|image| image.size().pixels() <= 1 << 16);
    let pixels = image.and_then(|image| image.decode().ok());
    pixels.map(|pixels| pixels.resized(Size { width: 8, height: 16 }, Filter::Bicubic)).is_some()
}

fn images() -> Vec<Vec<u8>> {
    vec![
        include_bytes!("../../model/image/tests/files/palette.png").to_vec(),
        include_bytes!("../../model/image/tests/files/rotated.jpg").to_vec(),
        include_bytes!("../../model/image/tests/files/progressive.jpg").to_vec(),
        include_bytes!("../../model/image/tests/files/cmyk.jpg").to_vec(),
        include_bytes!("../../model/image/tests/files/lossless.webp").to_vec(),
        include_bytes!("../../model/image/tests/files/rotated-alpha.webp").to_vec(),
        include_bytes!("../../model/image/tests/files/animated.webp").to_vec(),
        include_bytes!("../../model/image/tests/files/animated.gif").to_vec(),
        include_bytes!("../../model/image/tests/files/palette.bmp").to_vec(),
    ]
}

fn is_tower_config(json: &[u8]) -> bool {
    static IMAGE: LazyLock<Image> = LazyLock::new(|| Image::new(test_png(90, 7, 0)).expect("a valid file"));
    let Ok(Ok(config)) = std::str::from_utf8(json).map(TowerConfig::from_json) else { return false };
    let cap = config.tokens_default();
    assert!((1..=cap).contains(&config.layout(&IMAGE, cap).tokens()));
    config.scratch_bytes(cap) > 0
}

fn tower_configs() -> Vec<Vec<u8>> {
    let stored = |family| {
        let json = format!(r#"{{"model_type": "{family}", "vision_config": {{"image_size": 256}}}}"#);
        let config = TowerConfig::from_files(&|name| (name == "config.json").then(|| json.clone().into_bytes()));
        config.ok().flatten().expect("a valid configuration").to_json().into_bytes()
    };
    ["qwen3_vl", "idefics3", "gemma4"].map(stored).into()
}
