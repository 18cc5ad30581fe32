//! Fuzzing entry points, which feed decoded messages to both state machines. No input from a peer may cause a panic.

use std::time::{Duration, Instant};

use coel_common::rounding::{WireMode, WirePrecision};
use coel_store::{NodeId, Slot};

use crate::images::{Images, Span};
use crate::rounding::Packing;
use crate::wire::annex::{read_annex, read_frame};
use crate::{
    Advance, Body, Candidate, Done, Entry, Fault, Forward, Hop, Host, HostEffect, Job, Message, Open, Outcome, Profile,
    RequestId, Serving, Settings, Tally, Topology,
};

const NODE: NodeId = NodeId(1);
const REQUEST: RequestId = RequestId::new(NODE, 7);
const WIDTH: usize = 2;

fn hops() -> Vec<Hop> {
    (0..3).map(|device| Hop::new(Slot::new(NODE, device), device.into()..u16::from(device) + 1)).collect()
}

/// Returns whether `bytes` decode as one or more messages, and delivers them to a route's middle stage or its entry.
pub fn accepts(mut bytes: &[u8]) -> bool {
    let now = Instant::now();
    let is_empty = bytes.is_empty();
    // The second half also serves as an arbitrary header of the first.
    let (payload, header) = bytes.split_at(bytes.len() / 2);
    let _ = read_frame(header, payload);
    let mut host = Host::new(Slot::new(NODE, 1), Settings::default());
    host.serve(Some(Serving::new(0, 1..2, 3, WIDTH)));
    let mut entry = Entry::new(NODE, Settings::default());
    let stages = hops().into_iter().map(|hop| Candidate::new(hop.slot, hop.layers, 64)).collect();
    entry.update(Topology::new(0, 3, stages), now);
    entry.open(REQUEST.nonce, 0, 64, now);
    entry.advance(REQUEST, Advance::new(0, &[5; 40], Vec::new()), now);
    entry.advance(REQUEST, Advance { verified: Some(40), ..Advance::new(40, &[6], Vec::new()) }, now);
    while !bytes.is_empty() {
        let Ok(mut message) = Message::decode(&mut bytes) else { return false };
        // The bytes that follow also serve as an arbitrary annex.
        let mut header = bytes;
        let _ = read_annex(&mut message, &mut header);
        if message.is_for_entry() {
            entry.receive(NODE, message, now);
            continue;
        }
        for effect in host.receive(NODE, message, now) {
            let HostEffect::Start { session, job } = effect else { continue };
            let outcome = match job {
                Job::Resume(job) => Outcome { held: job.tokens.len() / 2, ..Outcome::default() },
                Job::Run(job) => {
                    assert!(job.saved.end <= job.tokens.len() && job.compute.end <= job.tokens.len());
                    assert!(job.upstream.is_none() || job.rows.len() == job.compute.len() * WIDTH);
                    Outcome { rows: vec![0.0; (job.saved.len() + job.compute.len()) * WIDTH], ..Outcome::default() }
                }
            };
            host.finished(session, Ok(outcome));
        }
    }
    !is_empty
}

/// Messages of every kind, in two lists: those for a stage and those for an entry.
pub(crate) fn messages() -> [Vec<Message>; 2] {
    let compute = Duration::from_micros(70);
    let slowest = Duration::from_micros(40);
    let profile = Profile { compute, slowest, load: 2, refuses_drafts: false, proposes: true };
    let tally =
        Tally { pairs_local: 3, pairs_remote: 4, classes: vec!["cpu-avx2/q4".into()], profile, ..Tally::default() };
    let tokens = vec![5; 4];
    let held = vec![4];
    let spans = vec![Span { start: 1, grid: [1, 2], key: [3; 32], first_row: 4 }];
    let open = Open {
        model: 0,
        adapter: Some([6; 32]),
        images: Images { spans, mrope: Some([3, 2, 1]), deepstack: 3, bidirectional: true }.into(),
        hops: hops(),
        capacity: 64,
        standby: false,
        tokens,
        held,
        lineage: 9,
        provenance: Vec::new(),
        may_store: false,
        is_open_ended: false,
        owner: None,
        quality: WireMode::Auto(WirePrecision::BALANCED),
        tally: tally.clone(),
    };
    let chunk = Forward {
        number: 1,
        position: 0,
        digest: 0,
        tokens: vec![5; 4],
        skips: vec![4, 2, 1],
        rows: vec![0.5, -0.0, f32::MIN_POSITIVE, 3.0],
        lineage: 9,
        provenance: Vec::new(),
        message_rows: 0,
        packing: Packing::default(),
        verified: Some(3),
        query: Some(vec![1, 2]),
        tally: tally.clone(),
    };
    let for_stage = [
        Body::Open(open),
        Body::Forward(chunk),
        Body::Heartbeat { sent: 2 },
        Body::Renew,
        Body::Rows { number: 2, offset: 0, values: vec![0.5; WIDTH], packing: Packing::default() },
        Body::Cancel { next: 3 },
        Body::Confirm { rows: 4 },
        Body::Close,
    ];
    let for_entry = [
        Body::Opened { held: vec![32, 0, 32], tally: tally.clone() },
        Body::Alive { sent: 1 },
        Body::Progress { position: 36 },
        Body::Done(Done { number: 1, answer: vec![8], tally }),
        Body::Failed(Fault::ExpertsAway("why".into())),
        Body::Failed(Fault::TooLong { limit: 32 }),
        Body::Failed(Fault::RefusesDrafts),
    ];
    let message = |device, body| Message { request: REQUEST, attempt: 1, device, body };
    [for_stage.map(|body| message(1, body)).into(), for_entry.map(|body| message(2, body)).into()]
}

/// Bytes that [`accepts`] accepts.
pub fn samples() -> Vec<Vec<u8>> {
    let encode = |messages: Vec<Message>| {
        let mut bytes = Vec::new();
        messages.iter().for_each(|message| message.encode(&mut bytes));
        bytes
    };
    let packed = [WirePrecision::Bf16, WirePrecision::BALANCED].map(|precision| {
        let body = Body::Rows { number: 2, offset: 0, values: vec![0.5; 128], packing: Packing::new(precision, 64) };
        vec![Message { request: REQUEST, attempt: 1, device: 1, body }]
    });
    messages().into_iter().chain(packed).map(encode).collect()
}
