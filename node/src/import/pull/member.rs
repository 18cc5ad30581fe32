//! Sends the puller's requests to a helping member, and validates the replies.

use std::ops::Range;
use std::time::Duration;

use coel_gossip::{Frame, FrameStream, Handle, PeerId};
use coel_store::{BlobEntry, BlobId, Slices};
use coel_weights::parts::Part;
use coel_weights::slicing::part_slices::part_bytes;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::batches::LANES;
use super::error::MemberError;
use super::sha256::Sha256;
use super::wire::{Answer, HashReply, Job, PROTOCOL, encode, encode_greeting, parse, space_in, wait_in};
use crate::catalog::cloud::ranges::Came;
use crate::mesh::rpc::starting;

/// Timeout for a helper's next message. It reports twice a second.
const HELPER_DEADLINE: Duration = Duration::from_secs(30);
/// A batch's timeout is this plus its transfer time at the minimum rate below.
const BATCH_DEADLINE: Duration = Duration::from_secs(600);
const PULL_BYTES_S_MIN: u64 = 125_000;
/// Timeout for a member to read the checkpoint's headers.
const GREETING_DEADLINE: Duration = Duration::from_secs(120);

/// A helper's stream for hashing. The helper keeps its parts while this is open.
pub(super) struct Member(Mutex<FrameStream>);

/// A member's streams, stored parts and disk space, as established by the handshake.
pub(super) struct Offer {
    pub peer: PeerId,
    pub member: Member,
    pub lanes: Vec<FrameStream>,
    /// The parts that it has from an earlier pull.
    pub kept: Vec<u32>,
    /// The indices of the registered model's parts that it has.
    pub held: Vec<u32>,
    pub space_bytes: u64,
}

/// Asks a member to help with the pull, and to report which of the `known` blobs it has.
pub(super) async fn greet(
    gossip: Handle,
    peer: PeerId,
    location: String,
    makes_slices: bool,
    known: Vec<BlobId>,
) -> Result<Offer, MemberError> {
    let mut stream = starting::open(&gossip, peer, PROTOCOL).await.map_err(Box::new)?;
    send(&mut stream, encode_greeting(location.clone(), makes_slices, true)).await?;
    let frame = receive(&mut stream, GREETING_DEADLINE).await?;
    let (kept, space_bytes) = match parse(&frame)? {
        Answer::Kept(kept) => (kept, space_in(&frame).ok_or(MemberError::Unexpected)?),
        Answer::Refused(why) => return Err(MemberError::Refused { why }),
        _ => return Err(MemberError::Unexpected),
    };
    send(&mut stream, encode(&Job::Held(known))).await?;
    let Answer::Kept(held) = parse(&receive(&mut stream, GREETING_DEADLINE).await?)? else {
        return Err(MemberError::Unexpected);
    };
    let mut lanes = Vec::new();
    for _ in 0..LANES {
        let mut lane = starting::open(&gossip, peer, PROTOCOL).await.map_err(Box::new)?;
        send(&mut lane, encode_greeting(location.clone(), makes_slices, false)).await?;
        lanes.push(lane);
    }
    Ok(Offer { peer, member: Member(Mutex::new(stream)), lanes, kept, held, space_bytes })
}

impl Member {
    /// Has the member continue `hash` over ranges of its blobs.
    pub async fn hash(&self, hash: Sha256, ranges: Vec<(BlobEntry, Range<u64>)>) -> Result<Sha256, MemberError> {
        let mut stream = self.0.lock().await;
        send(&mut stream, encode(&Job::Hash { state: hash.state(), ranges })).await?;
        match parse(&receive(&mut stream, HELPER_DEADLINE).await?)? {
            HashReply::State(state) => Ok(Sha256::resume(&state)?),
            HashReply::Refused(why) => Err(MemberError::Refused { why }),
        }
    }
}

/// Has a member pull the `parts` that `job` names. `waits` gets its retry notices.
pub(super) async fn ask_for(
    stream: &mut FrameStream,
    job: Job,
    parts: &[&Part],
    came: Came<'_>,
    waits: &(dyn Fn(&str) + Sync),
) -> Result<Vec<Slices>, MemberError> {
    send(stream, encode(&job)).await?;
    let sizes = Vec::from_iter(parts.iter().map(|part| part.header().len() as u64 + part.data_bytes()));
    let mut pulled = Vec::new();
    let mut unreported_bytes = sizes.iter().sum::<u64>();
    let began = Instant::now();
    let limit = BATCH_DEADLINE + Duration::from_secs(unreported_bytes / PULL_BYTES_S_MIN);
    // The member sends the parts in order, so the next one is at `pulled.len()`. Progress reports come in between.
    while let Some((part, &bytes)) = parts.get(pulled.len()).zip(sizes.get(pulled.len())) {
        let frame = receive(stream, HELPER_DEADLINE).await?;
        if let Some(message) = wait_in(&frame) {
            waits(message);
        }
        match parse(&frame)? {
            Answer::Came(_) if began.elapsed() > limit => {
                return Err(MemberError::Late { part: part.kind.clone(), limit });
            }
            Answer::Came(more) => {
                came(more.min(unreported_bytes));
                unreported_bytes = unreported_bytes.saturating_sub(more);
            }
            Answer::Pulled(slices) if slices.exact.bytes == bytes && has_lengths_of(part, &slices) => {
                pulled.push(slices)
            }
            Answer::Pulled(slices) => {
                let found_bytes = slices.exact.bytes;
                return Err(MemberError::OtherLength { part: part.kind.clone(), found_bytes, expected_bytes: bytes });
            }
            Answer::Refused(why) => return Err(MemberError::Refused { why }),
            Answer::Kept(_) => return Err(MemberError::Unexpected),
        }
    }
    came(unreported_bytes);
    Ok(pulled)
}

pub(super) async fn send(stream: &mut FrameStream, frame: Frame) -> Result<(), MemberError> {
    let sent = timeout(HELPER_DEADLINE, stream.send(&frame)).await.map_err(|_| MemberError::TimedOut)?;
    Ok(sent.map_err(Box::new)?)
}

async fn receive(stream: &mut FrameStream, deadline: Duration) -> Result<Frame, MemberError> {
    let frame = timeout(deadline, stream.recv()).await.map_err(|_| MemberError::TimedOut)?;
    frame.map_err(Box::new)?.ok_or(MemberError::Closed)
}

/// Whether the slices, if any, have the lengths that the part's header implies.
fn has_lengths_of(part: &Part, slices: &Slices) -> bool {
    match (&slices.base, &slices.refine, part_bytes(part)) {
        (Some(base), Some(refine), Ok(bytes)) => (base.bytes, refine.bytes) == (bytes.base, bytes.refine),
        (None, None, _) => true,
        _ => false,
    }
}
