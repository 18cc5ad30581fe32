//! The way to one source: carries questions there and answers back.
//!
//! Owns [`Link`]. Invariant: every chunk that was asked for has one answer, unless the link breaks, which is the last that is heard of
//! it. It does not know which chunk to ask for, or whether an answer is right.
//!
//! A link to a peer has several streams. Yamux lets 256 KiB of a stream be on their way, and more only over a long wire: where the round
//! trip is short and the machines are busy, one stream leaves the wire idle.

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

/// Longest wait for a question to leave: it is short, and its receiver always reads.
const SEND_DEADLINE: Duration = Duration::from_secs(60);
/// Streams to a peer, and after how many questions the others are used besides the first.
const LANES: usize = 4;
const ONE_LANE: usize = 8;
/// Chunks that are read from the cloud at once.
const CLOUD_READS: usize = 8;

/// Reads chunks from places in the cloud.
pub trait ChunkReader: Send + Sync {
    /// The bytes of a chunk, not checked yet, or `None` where such blobs do not lie there; or why they cannot be had, in words.
    fn read(&self, place: Place, entry: &BlobEntry, chunk: u32) -> BoxFuture<'static, Result<Option<Bytes>, String>>;
}

/// For a node that knows no cloud.
pub struct NoCloud;

impl ChunkReader for NoCloud {
    fn read(&self, _: Place, _: &BlobEntry, _: u32) -> BoxFuture<'static, Result<Option<Bytes>, String>> {
        std::future::ready(Ok(None)).boxed()
    }
}

/// What a source says.
#[derive(Debug)]
pub(super) enum Answer {
    Chunk {
        blob: BlobId,
        chunk: u32,
        bytes: Bytes,
    },
    /// It does not come from there, for this reason.
    Lacks {
        blob: BlobId,
        chunk: u32,
        fault: SourceFault,
    },
    /// Nothing more will come. `is_final`: neither over another link.
    Broke {
        why: String,
        is_final: bool,
    },
}

/// An answer, and over which link it came.
#[derive(Debug)]
pub(super) struct FromLink {
    pub source: Source,
    pub link: u64,
    pub at: Instant,
    pub answer: Answer,
}

/// What is asked, and the blob that it is about.
type Question = (Ask, Arc<BlobEntry>);

/// The way to a source. Dropping it ends its streams.
pub(super) struct Link {
    /// Tells it from earlier ones of the same source.
    pub number: u64,
    /// When it was last asked for something.
    pub used: Instant,
    asked: usize,
    lanes: Vec<(UnboundedSender<Question>, AbortHandle)>,
}

impl Link {
    /// Begins a link to a peer. Streams are opened as they are needed.
    pub fn to_peer(number: u64, gossip: &Handle, peer: PeerId, answers: &UnboundedSender<FromLink>) -> Self {
        let lanes = (0..LANES).map(|_| {
            let (asks, mut asked) = unbounded_channel::<Question>();
            let report = Report { source: Source::Peer(peer), link: number, answers: answers.clone() };
            let gossip = gossip.clone();
            let task = tokio::spawn(async move {
                let Some(first) = asked.recv().await else { return };
                let broke = match gossip.open(peer, PROTOCOL).await {
                    Ok(stream) => converse(stream, first, asked, &report).await,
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

    /// Begins a link to a place in the cloud, which reads some chunks at once.
    pub fn to_cloud(
        number: u64,
        place: Place,
        cloud: Arc<dyn ChunkReader>,
        answers: &UnboundedSender<FromLink>,
    ) -> Self {
        let (asks, mut asked) = unbounded_channel::<Question>();
        let report = Report { source: Source::Cloud(place), link: number, answers: answers.clone() };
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

    /// Passes a question on. What a link that has ended was asked is answered by its last word.
    pub fn ask(&mut self, ask: Ask, entry: &Arc<BlobEntry>) {
        self.used = Instant::now();
        // A slow source answers one question after the other: then something arrives sooner.
        let lane = if self.asked < ONE_LANE { 0 } else { self.asked % self.lanes.len() };
        self.asked += 1;
        let _ = self.lanes[lane].0.send((ask, entry.clone()));
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.lanes.iter().for_each(|(_, task)| task.abort());
    }
}

struct Report {
    source: Source,
    link: u64,
    answers: UnboundedSender<FromLink>,
}

impl Report {
    fn send(&self, answer: Answer) {
        let _ = self.answers.send(FromLink { source: self.source, link: self.link, at: Instant::now(), answer });
    }
}

/// Until the stream breaks: why, and whether another one would too. `None` once nobody asks any more.
async fn converse(
    mut stream: FrameStream,
    first: Question,
    mut asked: UnboundedReceiver<Question>,
    report: &Report,
) -> Option<(String, bool)> {
    let broken = |why: &dyn Display| Some((why.to_string(), false));
    let (mut awaited, mut next) = (VecDeque::new(), Some(first));
    loop {
        if let Some((ask, _)) = next.take() {
            if let Ask::Chunk { blob, chunk } = ask {
                awaited.push_back((blob, chunk));
            }
            match timeout(SEND_DEADLINE, stream.send(&request(ask))).await {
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
