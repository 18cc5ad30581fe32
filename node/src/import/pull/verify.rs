//! Checks whole weight files against their published SHA-256, while their parts arrive on several nodes.
//!
//! SHA-256 is sequential, so the hash state is sent to the node that holds the next range. No weights are sent between
//! nodes.
//!
//! Invariant: the check hashes the bytes that the model is built from, which are the stored blobs and the parsed
//! header. It downloads only the remaining bytes of each file.

use std::collections::VecDeque;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use coel_base::system::run_blocking;
use coel_os::file::FileExt;
use coel_store::{Blobs, Slices};
use coel_weights::parts::Part;
use tokio::sync::watch;

use super::batches::BATCH_PARTS_MAX;
use super::member::Member;
use super::sha256::Sha256;
use crate::catalog::cloud::checkpoint::{CloudCheckpoint, WeightFile};
use crate::catalog::cloud::ranges::Came;
use crate::catalog::progress::{Phase, Unit};
use crate::import::ImportError;

pub(super) const CHECKING: &Phase = &Phase::counting("checking the SHA-256", Unit::Bytes);

/// Maximum length of a span. It bounds the memory for bytes that are read from the cloud.
const SPAN_BYTES: u64 = 4 << 20;
/// Bytes that a node hashes per request, so that it replies well within the timeout.
const TURN_BYTES: u64 = 32 << 20;
/// Ranges that must be read from the cloud share a request if they are at most this far apart.
const NEAR_BYTES: u64 = 4 << 10;

/// The blobs of a part, and the node that has them.
#[derive(Clone)]
pub(super) struct Pulled {
    pub slices: Slices,
    /// The node's number in the pull. This node is 0, and has no `member`.
    pub node: usize,
    pub member: Option<Arc<Member>>,
}

/// The parts that have been pulled so far, by index.
pub(super) type Arrived = watch::Sender<Vec<Option<Pulled>>>;

/// Where a range of a weight file is read from.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Origin {
    /// The exact blob of a part, from offset `at`.
    Part { index: usize, at: u64 },
    /// [`WeightFile::local`].
    Local,
    /// The cloud, in a request that ends at `until`.
    Cloud { until: u64 },
}

type Span = (Range<u64>, Origin);

/// Splits a file into consecutive spans. The `tensors` are read from their blobs. Other bytes are read from the local
/// file if they are in a `local` range, and otherwise from the cloud.
fn cover(bytes: u64, mut tensors: Vec<Span>, local: &[Range<u64>]) -> VecDeque<Span> {
    tensors.sort_by_key(|(range, _)| range.start);
    let mut tensors = tensors.into_iter().peekable();
    let mut spans = VecDeque::new();
    let mut start = 0;
    while start < bytes {
        while tensors.next_if(|(range, _)| range.end <= start).is_some() {}
        let tensor_start = tensors.peek().map_or(bytes, |(range, _)| range.start);
        let (end, origin) = match (tensors.peek(), local.iter().find(|range| range.contains(&start))) {
            (Some((range, Origin::Part { index, at })), _) if tensor_start <= start => {
                (range.end, Origin::Part { index: *index, at: at + start - tensor_start })
            }
            (_, Some(range)) => (range.end.min(tensor_start), Origin::Local),
            _ => {
                let later = local.iter().map(|range| range.start).filter(|later| *later > start);
                (later.fold(tensor_start, u64::min), Origin::Cloud { until: 0 })
            }
        };
        let end = end.min(start + SPAN_BYTES);
        spans.push_back((start..end, origin));
        start = end;
    }
    merge_requests(&mut spans);
    spans
}

/// Sets `until` in each cloud span, so that spans at most [`NEAR_BYTES`] apart share a request.
fn merge_requests(spans: &mut VecDeque<Span>) {
    // Going backwards, these bound the request that follows the current span.
    let mut request_start = u64::MAX;
    let mut request_end = 0;
    for (range, origin) in spans.iter_mut().rev() {
        if let Origin::Cloud { until } = origin {
            *until = if request_start - range.end <= NEAR_BYTES { request_end } else { range.end };
            request_start = range.start;
            request_end = *until;
        }
    }
}

/// A node could not hash its ranges.
pub(super) struct CheckError {
    /// The node's [number](Pulled::node) in the pull.
    pub node: usize,
    pub cause: Box<ImportError>,
}

impl CheckError {
    fn here(cause: impl Into<ImportError>) -> Self {
        Self { node: 0, cause: Box::new(cause.into()) }
    }
}

/// The check of one checkpoint.
pub(super) struct Check<'a> {
    pub checkpoint: &'a CloudCheckpoint,
    pub files: &'a [WeightFile],
    pub blobs: Arc<Blobs>,
    /// The parts that are read from blobs, once they have `arrived`.
    pub parts: &'a [&'a Part],
    /// The indices of the parts whose blobs may have been made from other files.
    pub reused: &'a [usize],
    pub arrived: &'a Arrived,
    /// Whether members may hold some of the parts.
    pub is_shared: bool,
    pub hashed: Came<'a>,
}

/// The bytes that a check of these files hashes.
pub(super) fn checked_bytes(files: &[WeightFile]) -> u64 {
    files.iter().filter(|file| file.sha256.is_some()).map(|file| file.bytes).sum()
}

impl Check<'_> {
    /// Returns the indices of the files that differ from their published hash.
    pub async fn damaged(&self) -> Result<Vec<usize>, CheckError> {
        let mut damaged = Vec::new();
        for (index, tensors) in self.tensors().into_iter().enumerate() {
            let WeightFile { sha256: Some(published), bytes, local_ranges, .. } = &self.files[index] else { continue };
            let hash = self.hash(index, cover(*bytes, tensors, local_ranges)).await?;
            let is_intact = hash == *published && self.has_headers(index).await?;
            if !is_intact {
                damaged.push(index);
            }
        }
        Ok(damaged)
    }

    /// Whether the reused blobs of a file give its tensors the right names, types and shapes. A blob has those in a
    /// header of its own, which the file's hash does not cover.
    async fn has_headers(&self, file: usize) -> Result<bool, CheckError> {
        let is_in_file = |index: &usize| self.parts[*index].tensors.iter().any(|tensor| tensor.file == file);
        let reused = Vec::from_iter(self.reused.iter().copied().filter(is_in_file));
        let mut expected = Sha256::new(false);
        let mut stored = Sha256::new(self.is_shared);
        for batch in reused.chunks(BATCH_PARTS_MAX) {
            let mut spans = VecDeque::new();
            for &index in batch {
                let header = self.parts[index].header();
                expected = expected.over(&header);
                spans.push_back((0..header.len() as u64, Origin::Part { index, at: 0 }));
            }
            while let Some(&(_, Origin::Part { index, .. })) = spans.front() {
                stored = self.turn(stored, index, &mut spans).await?;
            }
        }
        Ok(stored.finish() == expected.finish())
    }

    /// The ranges of each file that the parts hold.
    fn tensors(&self) -> Vec<Vec<Span>> {
        let mut spans = vec![Vec::new(); self.files.len()];
        let tied = self.checkpoint.decoder().and_then(|it| it.copied_head());
        for (index, part) in self.parts.iter().enumerate() {
            let mut at = part.header().len() as u64;
            for tensor in &part.tensors {
                let span = |start: u64| (start..start + tensor.bytes, Origin::Part { index, at });
                spans[tensor.file].push(span(tensor.offset));
                // `check_head` has shown that a tied head equals the embeddings, so hash the embeddings' blob for the
                // head's range.
                if let Some([head, embeddings]) = tied
                    && (embeddings.source, embeddings.offset) == (tensor.file, tensor.offset)
                {
                    spans[head.source].push(span(head.offset));
                }
                at += tensor.bytes;
            }
        }
        spans
    }

    async fn hash(&self, file: usize, mut spans: VecDeque<Span>) -> Result<String, CheckError> {
        let mut hash = Sha256::new(self.is_shared);
        // A cloud response that later spans continue to read.
        let mut response = None;
        while let Some((range, origin)) = spans.pop_front() {
            let start = range.start;
            hash = match origin {
                Origin::Part { index, .. } => {
                    // `turn` takes this span from the queue itself, along with those after it on the same node.
                    spans.push_front((range, origin));
                    self.turn(hash, index, &mut spans).await?
                }
                Origin::Local => {
                    let path = self.files[file].local.clone();
                    let hashed = run_blocking(move || {
                        File::open(&path)
                            .and_then(|opened| hash.over_range(range, |at, into| opened.read_exact_at(into, at)))
                            .map_err(|error| CheckError::here(ImportError::file(&path, error)))
                    });
                    hashed.await?
                }
                Origin::Cloud { until } => {
                    let mut open = response.take().unwrap_or_else(|| self.checkpoint.request(file, start..until));
                    let bytes = open.take(range.clone(), Vec::new(), &|_| ()).await.map_err(CheckError::here)?;
                    response = (range.end < until).then_some(open);
                    run_blocking(move || hash.over(&bytes)).await
                }
            };
            let hashed_until = spans.front().map_or(self.files[file].bytes, |(next, _)| next.start);
            (self.hashed)(hashed_until - start);
        }
        Ok(hash.finish())
    }

    /// Waits until the part `first` has arrived. The node that holds it then hashes spans from the front of `spans`. It
    /// stops after [`TURN_BYTES`], or at a span that it does not hold.
    async fn turn(&self, hash: Sha256, first: usize, spans: &mut VecDeque<Span>) -> Result<Sha256, CheckError> {
        drop(self.arrived.subscribe().wait_for(|arrived| arrived[first].is_some()).await);
        let Pulled { node, member, .. } = self.arrived.borrow()[first].clone().expect("it has arrived");
        let mut ranges = Vec::new();
        let mut bytes = 0;
        while bytes < TURN_BYTES
            && let Some((range, Origin::Part { index, at })) = spans.front().cloned()
            && let Some(pulled) = self.arrived.borrow()[index].as_ref().filter(|pulled| pulled.node == node)
        {
            ranges.push((pulled.slices.exact.clone(), at..at + range.end - range.start));
            bytes += range.end - range.start;
            spans.pop_front();
        }
        let hashed = match member {
            Some(member) => member.hash(hash, ranges).await.map_err(ImportError::Member),
            None => hash.over_blobs(self.blobs.clone(), ranges).await.map_err(ImportError::Blob),
        };
        hashed.map_err(|cause| CheckError { node, cause: Box::new(cause) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_covered_by_blobs_then_its_header_then_the_cloud() {
        let (part, long) = (|index: usize, at: u64| Origin::Part { index, at }, 100 + SPAN_BYTES);
        let tensors = vec![(100..long + 5, part(0, 64)), (10..50, part(1, 8))];
        let expected = [
            (0..10, Origin::Local),
            // The local header read overlaps this tensor. The blob is hashed instead, because the model is built from
            // it.
            (10..50, part(1, 8)),
            (50..60, Origin::Cloud { until: 100 }),
            (60..70, Origin::Local),
            (70..100, Origin::Cloud { until: 100 }),
            (100..long, part(0, 64)),
            (long..long + 5, part(0, 64 + SPAN_BYTES)),
            (long + 5..long + 9, Origin::Cloud { until: long + 9 }),
        ];
        assert_eq!(cover(long + 9, tensors, &[0..30, 60..70]), expected);
    }
}
