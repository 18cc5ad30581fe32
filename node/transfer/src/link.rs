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
use coel_gossip::{FrameStream, Handle, PeerId};
use coel_store::{BlobEntry, BlobId};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::sources::{Place, Source, SourceFault};
use super::wire::{Ask, ChunkReply, PROTOCOL, decode, request, shortened};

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
    asked: usize,
    lanes: Vec<(UnboundedSender<QueuedRequest>, AbortHandle)>,
}

impl Link {
    /// Creates a link to a peer. Streams are opened lazily.
    pub fn to_peer(number: u64, gossip: &Handle, peer: PeerId, answers: &UnboundedSender<LinkEvent>) -> Self {
        let lanes = (0..STREAMS_PER_PEER).map(|_| {
            let (asks, mut asked) = unbounded_channel::<QueuedRequest>();
            let report = EventSender { source: Source::Peer(peer), link: number, answers: answers.clone() };
            let gossip = gossip.clone();
            let task = tokio::spawn(async move {
                let Some(first) = asked.recv().await else { return };
                let broke = match gossip.open(peer, PROTOCOL).await {
                    Ok(stream) => run_stream(stream, first, asked, &report).await,
                    Err(error) => Some((error.to_string(), false)),
                };
                if let Some((why, is_final)) = broke {
                    report.send(Answer::Broke { why, is_final });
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
        let _ = self.lanes[lane].0.send((ask, entry.clone()));
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.lanes.iter().for_each(|(_, task)| task.abort());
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

/// Exchanges requests and replies until the stream fails, and returns the reason and whether it is final. Returns
/// `None` if the link was dropped.
async fn run_stream(
    mut stream: FrameStream,
    first: QueuedRequest,
    mut asked: UnboundedReceiver<QueuedRequest>,
    report: &EventSender,
) -> Option<(String, bool)> {
    let broken = |why: &dyn Display| Some((why.to_string(), false));
    let (mut awaited, mut next) = (VecDeque::new(), Some(first));
    loop {
        if let Some((ask, _)) = next.take() {
            if let Ask::Chunk { blob, chunk } = ask {
                awaited.push_back((blob, chunk));
            }
            match timeout(SEND_TIMEOUT, stream.send(&request(ask))).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return broken(&error),
                Err(_) => return broken(&"it accepts no more requests"),
            }
        }
        tokio::select! {
            ask = asked.recv() => next = Some(ask?),
            frame = stream.recv() => {
                let frame = match frame {
                    Ok(Some(frame)) => frame,
                    Ok(None) => return broken(&"the stream ended"),
                    Err(error) => return broken(&error),
                };
                let reply = match decode(&frame) {
                    Ok(ChunkReply::Refused(reason)) => return Some((shortened(&reason), true)),
                    Ok(reply) => reply,
                    Err(reason) => return broken(&reason),
                };
                let Some((blob, chunk)) = awaited.pop_front() else { return broken(&"unexpected response") };
                report.send(match reply {
                    ChunkReply::Chunk(sent) if sent == chunk => Answer::Chunk { blob, chunk, bytes: frame.payload },
                    ChunkReply::Chunk(sent) => return broken(&format!("chunk {sent} instead of {chunk}")),
                    ChunkReply::Held | ChunkReply::Verified => return broken(&"mismatched response"),
                    ChunkReply::NotHeld | ChunkReply::Refused(_) => {
                        Answer::Lacks { blob, chunk, fault: SourceFault::NotHeld }
                    }
                    ChunkReply::Unreadable(why) => Answer::Lacks { blob, chunk, fault: SourceFault::Unreadable(why) },
                });
            }
        }
    }
}
