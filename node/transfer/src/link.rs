//! Carries chunk requests and replies between this node and one source.
//!
//! Every chunk request gets one reply, unless the link breaks, which is its final event. A link neither schedules nor
//! verifies chunks.
//!
//! A peer link uses several streams. Yamux's window is 256 KiB per stream and grows only with a long round trip, so
//! between nearby, busy machines one stream cannot saturate the network.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coel_gossip::{Frame, FrameStream, Handle, PeerId, StreamError};
use coel_store::{BlobEntry, BlobId};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::pacer::Pacer;
use super::pacing::{PIECE_BYTES, after_piece};
use super::sources::{Place, Source, SourceFault};
use super::wire::{Ask, ChunkReply, PROTOCOL, Request, ask_piece, decode, encode, shortened};

/// Timeout for sending a request. Requests are small and the peer always reads, so it rarely expires.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// Streams per peer link.
const STREAMS_PER_PEER: usize = 4;
/// Number of initial requests that use only the first stream.
const SINGLE_STREAM_REQUESTS: usize = 8;
/// Maximum concurrent chunk reads per cloud link.
const CLOUD_READS: usize = 8;

/// Reads chunks from cloud locations.
pub trait ChunkReader: Send + Sync {
    /// Returns the unverified chunk, `None` if the location does not have the blob, or an error message.
    fn read(&self, place: Place, entry: &BlobEntry, chunk: u32) -> BoxFuture<'static, Result<Option<Bytes>, String>>;
}

/// A reader for nodes without cloud access.
pub struct NoCloud;

impl ChunkReader for NoCloud {
    fn read(&self, _: Place, _: &BlobEntry, _: u32) -> BoxFuture<'static, Result<Option<Bytes>, String>> {
        std::future::ready(Ok(None)).boxed()
    }
}

/// An event from a source.
#[derive(Debug)]
pub(super) enum Answer {
    Chunk {
        blob: BlobId,
        chunk: u32,
        bytes: Bytes,
    },
    /// The source cannot supply this chunk.
    Lacks {
        blob: BlobId,
        chunk: u32,
        fault: SourceFault,
    },
    /// The link failed. `is_final` means that reconnecting would not help.
    Broke {
        why: String,
        is_final: bool,
    },
}

/// An event, tagged with the link that produced it.
#[derive(Debug)]
pub(super) struct LinkEvent {
    pub source: Source,
    pub link: u64,
    pub at: Instant,
    pub answer: Answer,
}

/// A request and its blob's entry.
type QueuedRequest = (Ask, Arc<BlobEntry>);

/// A connection to one source. Dropping it closes its streams.
pub(super) struct Link {
    /// Distinguishes this link from earlier links to the same source.
    pub number: u64,
    /// The time of the last request.
    pub used: Instant,
    /// The number of requests so far.
    asked: usize,
    /// The request queue and the task of each stream. A cloud link has one.
    lanes: Vec<(UnboundedSender<QueuedRequest>, AbortHandle)>,
}

impl Link {
    /// Creates a link to a peer. Streams are opened lazily.
    pub fn to_peer(
        number: u64,
        gossip: &Handle,
        peer: PeerId,
        answers: &UnboundedSender<LinkEvent>,
        pacer: &Arc<Pacer>,
    ) -> Self {
        let pace = Arc::new(Pace { peer, pacer: pacer.clone(), piece_bytes: Mutex::new(PIECE_BYTES) });
        let lanes = (0..STREAMS_PER_PEER).map(|_| {
            let (asks, mut asked) = unbounded_channel::<QueuedRequest>();
            let report = EventSender { source: Source::Peer(peer), link: number, answers: answers.clone() };
            let gossip = gossip.clone();
            let pace = pace.clone();
            let task = tokio::spawn(async move {
                let Some(first) = asked.recv().await else { return };
                let ended = match gossip.open(peer, PROTOCOL).await {
                    Ok(stream) => run_stream(stream, first, asked, &report, &pace).await,
                    Err(error) => Err(broken(error)),
                };
                if let Err(broke) = ended {
                    report.send(broke);
                }
            });
            (asks, task.abort_handle())
        });
        Self { number, used: Instant::now(), asked: 0, lanes: lanes.collect() }
    }

    /// Creates a link to a cloud location, which reads several chunks concurrently.
    pub fn to_cloud(
        number: u64,
        place: Place,
        cloud: Arc<dyn ChunkReader>,
        answers: &UnboundedSender<LinkEvent>,
    ) -> Self {
        let (asks, mut asked) = unbounded_channel::<QueuedRequest>();
        let report = EventSender { source: Source::Cloud(place), link: number, answers: answers.clone() };
        let task = tokio::spawn(async move {
            let mut reads = FuturesUnordered::new();
            loop {
                tokio::select! {
                    Some((ask, entry)) = asked.recv(), if reads.len() < CLOUD_READS => {
                        if let Ask::Chunk { blob, chunk } = ask {
                            reads.push(cloud.read(place, &entry, chunk).map(move |read| (blob, chunk, read)));
                        }
                    }
                    Some((blob, chunk, read)) = reads.next() => match read {
                        Ok(Some(bytes)) => report.send(Answer::Chunk { blob, chunk, bytes }),
                        Ok(None) => report.send(Answer::Lacks { blob, chunk, fault: SourceFault::NotHeld }),
                        Err(why) => return report.send(Answer::Broke { why, is_final: false }),
                    },
                    else => return,
                }
            }
        });
        Self { number, used: Instant::now(), asked: 0, lanes: vec![(asks, task.abort_handle())] }
    }

    /// Queues a request. If the link has failed, its `Broke` event stands in for the reply.
    pub fn ask(&mut self, ask: Ask, entry: &Arc<BlobEntry>) {
        self.used = Instant::now();
        // Start on one stream: a slow source then finishes the first chunk sooner.
        let lane = if self.asked < SINGLE_STREAM_REQUESTS { 0 } else { self.asked % self.lanes.len() };
        self.asked += 1;
        let (requests, _) = &self.lanes[lane];
        let _ = requests.send((ask, entry.clone()));
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.lanes.iter().for_each(|(_, task)| task.abort());
    }
}

/// The pacing state that the streams to one peer share.
struct Pace {
    peer: PeerId,
    pacer: Arc<Pacer>,
    /// The size of the next piece. Only the stream that holds the lock fetches pieces.
    piece_bytes: Mutex<usize>,
}

impl Pace {
    fn is_on(&self) -> bool {
        self.pacer.is_paced(self.peer)
    }
}

struct EventSender {
    source: Source,
    link: u64,
    answers: UnboundedSender<LinkEvent>,
}

impl EventSender {
    fn send(&self, answer: Answer) {
        let _ = self.answers.send(LinkEvent { source: self.source, link: self.link, at: Instant::now(), answer });
    }
}

fn broken(why: impl Display) -> Answer {
    Answer::Broke { why: why.to_string(), is_final: false }
}

/// Exchanges requests and replies until the link is dropped or the stream fails.
async fn run_stream(
    mut stream: FrameStream,
    first: QueuedRequest,
    mut asked: UnboundedReceiver<QueuedRequest>,
    report: &EventSender,
    pace: &Pace,
) -> Result<(), Answer> {
    // The chunks that are requested and not yet received, oldest first.
    let mut awaited = VecDeque::new();
    // The request that is taken from the queue and not yet sent.
    let mut next = Some(first);
    loop {
        let is_paced = pace.is_on();
        // A paced fetch reads its own replies from the stream, so the earlier replies must have arrived.
        let may_send = !is_paced || awaited.is_empty();
        match next.take_if(|_| may_send) {
            Some((Ask::Chunk { chunk, .. }, entry)) if is_paced => {
                report.send(fetch_in_pieces(&mut stream, &entry, chunk, pace).await?);
            }
            Some((ask, _)) => {
                if let Ask::Chunk { blob, chunk } = ask {
                    awaited.push_back((blob, chunk));
                }
                send(&mut stream, &encode(&Request::new(ask, pace.pacer.is_background()), Bytes::new())).await?;
            }
            None => {}
        }
        tokio::select! {
            ask = asked.recv(), if next.is_none() => match ask {
                Some(queued) => next = Some(queued),
                None => return Ok(()),
            },
            frame = stream.recv() => report.send(interpret(frame, awaited.pop_front(), pace)?),
        }
    }
}

/// Fetches a chunk piece by piece, or its remainder at once when pacing ends. An error ends the link.
async fn fetch_in_pieces(
    stream: &mut FrameStream,
    entry: &BlobEntry,
    chunk: u32,
    pace: &Pace,
) -> Result<Answer, Answer> {
    let blob = entry.id;
    let length = entry.chunk_bytes(chunk).unwrap_or(0);
    let mut received = Vec::<u8>::with_capacity(length);
    let mut piece_bytes = pace.piece_bytes.lock().await;
    loop {
        let end = if pace.is_on() { length.min(received.len() + *piece_bytes) } else { length };
        let began = Instant::now();
        send(stream, &ask_piece(blob, chunk, received.len()..end)).await?;
        let answer = interpret(stream.recv().await, Some((blob, chunk)), pace)?;
        let Answer::Chunk { bytes, .. } = &answer else { return Ok(answer) };
        received.extend_from_slice(bytes);
        let (rest, next_bytes) = after_piece(bytes.len(), began.elapsed(), pace.pacer.messages_per_s(pace.peer));
        // The end of a chunk may cut a piece short, which is no reason for smaller ones.
        *piece_bytes = if rest.is_zero() { next_bytes.max(*piece_bytes) } else { next_bytes };
        pace.pacer.rest(rest).await;
        // A piece of another length ends the chunk, and verification decides. Empty pieces would never end it.
        if end == length || received.len() != end {
            return Ok(Answer::Chunk { blob, chunk, bytes: received.into() });
        }
    }
}

async fn send(stream: &mut FrameStream, frame: &Frame) -> Result<(), Answer> {
    timeout(SEND_TIMEOUT, stream.send(frame)).await.map_err(|_| broken("it accepts no more requests"))?.map_err(broken)
}

/// Decodes the reply to the `awaited` request, and passes its report on to the pacer. An error ends the link.
fn interpret(
    frame: Result<Option<Frame>, StreamError>,
    awaited: Option<(BlobId, u32)>,
    pace: &Pace,
) -> Result<Answer, Answer> {
    let frame = frame.map_err(broken)?.ok_or_else(|| broken("the stream ended"))?;
    let reply: ChunkReply = decode(&frame).map_err(broken)?;
    if let ChunkReply::Refused(reason) = &reply {
        return Err(Answer::Broke { why: shortened(reason), is_final: true });
    }
    let (blob, chunk) = awaited.ok_or_else(|| broken("unexpected response"))?;
    let lacks = |fault| Answer::Lacks { blob, chunk, fault };
    let (sent, messages_per_s) = match reply {
        ChunkReply::Chunk(sent) => (sent, 0),
        ChunkReply::SharedChunk { chunk: sent, messages_per_s } => (sent, messages_per_s),
        ChunkReply::Held | ChunkReply::Verified => return Err(broken("mismatched response")),
        ChunkReply::NotHeld | ChunkReply::Refused(_) => return Ok(lacks(SourceFault::NotHeld)),
        ChunkReply::Unreadable(why) => return Ok(lacks(SourceFault::Unreadable(why))),
    };
    if sent != chunk {
        return Err(broken(format!("chunk {sent} instead of {chunk}")));
    }
    pace.pacer.note_report(pace.peer, messages_per_s);
    Ok(Answer::Chunk { blob, chunk, bytes: frame.payload })
}
