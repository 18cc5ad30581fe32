//! Downloads several parts at once, with one request for each run of neighboring ranges.
//!
//! A GGUF file stacks a layer's experts in each tensor, so neighboring experts share one request per tensor. A
//! safetensors file stores an expert's tensors together, but in a different order than the expert's blob does. A draft
//! (a blob that is being written) can only be appended to, so a range that arrives early is buffered in memory.

use std::collections::HashMap;
use std::io::{self, Write};
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use bytes::{Buf, Bytes};
use coel_base::system::run_blocking;
use coel_cloud::Reader;
use coel_store::{BlobEntry, BlobError, Blobs, Draft, NewPart, NewSlices, PartKey, keep_drafts, keep_written};
use coel_transfer::exact::ExactBlob;
use coel_weights::error::LoadError;
use coel_weights::parts::{Part, PartKind};
use coel_weights::slices::SliceError;
use coel_weights::slicing::part_slices::check_part;
use futures::{StreamExt, stream};
use tokio::sync::Semaphore;

use super::checkpoint::{CloudCheckpoint, Piece, pieces};

/// Maximum concurrent requests, the same as for chunks.
const READS_MAX: usize = 8;
/// Maximum bytes that are buffered because they arrived out of blob order. A larger tensor gets its own request.
const EARLY_BYTES_MAX: u64 = 4 << 20;
/// A request spans gaps up to this size, such as alignment padding and unused scales.
const GAP_BYTES_MAX: u64 = 64;
/// Bytes per write. Each write costs two thread switches.
const WRITE_BYTES: u64 = 1 << 20;

/// Limits concurrent writes to half of the cores. Otherwise they starve the thread that computes the file's SHA-256,
/// which then has to catch up alone after the download.
static WRITERS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from).div_ceil(2)));

/// Receives the size of each downloaded piece.
pub(crate) type Came<'a> = &'a (dyn Fn(u64) + Sync);

/// A range of a weight file, which belongs at offset `at` of a part's exact blob.
struct Placed {
    file: usize,
    bytes: Range<u64>,
    part: usize,
    at: u64,
}

impl Placed {
    fn is_followed_by(&self, next: &Self) -> bool {
        self.file == next.file && (self.bytes.end..=self.bytes.end + GAP_BYTES_MAX).contains(&next.bytes.start)
    }
}

/// Orders the ranges for download so that ranges adjacent in the file are consecutive, unless that would buffer more
/// than [`EARLY_BYTES_MAX`]. `due` holds, for each part, the blob offset that must be written next.
fn order(mut pending: Vec<Placed>, mut due: Vec<u64>) -> Vec<Placed> {
    pending.sort_by_key(|range| (range.file, range.bytes.start));
    let mut ordered = Vec::new();
    // The length of each range that would be buffered, by part and blob offset.
    let mut early = HashMap::<(usize, u64), u64>::new();
    while let Some(first) = pending.iter().position(|range| range.at == due[range.part]) {
        // From the run of adjacent ranges around `first`, take those that are due or fit the buffer.
        let begins_run = |index: &usize| !pending[index - 1].is_followed_by(&pending[*index]);
        let start = (1..=first).rfind(begins_run).unwrap_or(0);
        let end = (first + 1..pending.len()).find(begins_run).unwrap_or(pending.len());
        ordered.extend(pending.extract_if(start..end, |range| {
            let bytes = range.bytes.end - range.bytes.start;
            let due = &mut due[range.part];
            if range.at != *due && early.values().sum::<u64>() + bytes > EARLY_BYTES_MAX {
                return false;
            }
            // Simulate the write: buffer the range, then flush every buffered range that continues the blob.
            early.insert((range.part, range.at), bytes);
            while let Some(bytes) = early.remove(&(range.part, *due)) {
                *due += bytes;
            }
            true
        }));
    }
    ordered
}

/// The response to one range request. Sub-ranges are read from it in ascending order.
pub(crate) struct Response {
    reader: Reader,
    /// The file offset of `received`.
    at: u64,
    received: Bytes,
}

impl Response {
    /// Reads `range` into the reused buffer `taken`, and skips any bytes before it.
    pub async fn take(
        &mut self,
        range: Range<u64>,
        mut taken: Vec<u8>,
        came: Came<'_>,
    ) -> Result<Vec<u8>, coel_cloud::Error> {
        taken.clear();
        taken.reserve((range.end - range.start) as usize);
        while self.at < range.end {
            if self.received.is_empty() {
                self.received = self.reader.next().await?.expect("the range is within the request");
            }
            let within_received = |offset: u64| offset.saturating_sub(self.at).min(self.received.len() as u64);
            let from = within_received(range.start);
            let to = within_received(range.end);
            taken.extend_from_slice(&self.received[from as usize..to as usize]);
            self.received.advance(to as usize);
            self.at += to;
            came(to - from);
        }
        Ok(taken)
    }
}

/// An error in [`CloudCheckpoint::fill`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum FillError {
    #[error(transparent)]
    Cloud(#[from] Box<coel_cloud::Error>),
    #[error("cannot write {part}: {source}")]
    Write { part: PartKind, source: io::Error },
}

/// An error in [`CloudCheckpoint::download`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum RangesError {
    /// The file no longer has this part, or has it with another size.
    #[error("its {0} has changed; pull the model again")]
    PartChanged(PartKind),
    #[error(transparent)]
    Fill(#[from] FillError),
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// A downloaded blob has an invalid header.
    #[error(transparent)]
    Header(#[from] LoadError),
    #[error(transparent)]
    Weights(#[from] SliceError),
}

/// The drafts of a download, which take pieces in any order.
struct Filling {
    drafts: Vec<Draft>,
    /// The length of each draft.
    written: Vec<u64>,
    /// The pieces that are not written yet, by part and blob offset.
    waiting: HashMap<(usize, u64), Vec<u8>>,
    /// The buffer of the piece that was written last, for reuse.
    spare: Vec<u8>,
}

impl Filling {
    fn new(drafts: Vec<Draft>) -> Self {
        let written = Vec::from_iter(drafts.iter().map(Draft::bytes));
        Self { drafts, written, waiting: HashMap::new(), spare: Vec::new() }
    }

    /// Queues the missing headers of `parts`, and returns the missing ranges in download order. `came` gets the bytes
    /// that need no download.
    fn plan(&mut self, parts: &[&Part], came: Came<'_>) -> Vec<Placed> {
        let mut ranges = Vec::new();
        let mut due = self.written.clone();
        for (part, mut at) in self.written.iter().copied().enumerate() {
            for piece in pieces(parts[part], at..u64::MAX) {
                match piece {
                    Piece::Header(header) => {
                        self.waiting.insert((part, at), header.to_vec());
                        at += header.len() as u64;
                        due[part] = at;
                    }
                    Piece::File { file, bytes } => {
                        ranges.push(Placed { file, bytes: bytes.clone(), part, at });
                        at += bytes.end - bytes.start;
                    }
                }
            }
        }
        came(due.iter().sum());
        order(ranges, due)
    }

    /// Adds the piece at offset `at` of a part's blob, and writes every piece that now continues the draft.
    async fn add(&mut self, part: usize, at: u64, piece: Vec<u8>) -> io::Result<()> {
        self.waiting.insert((part, at), piece);
        while let Some(next) = self.waiting.remove(&(part, self.written[part])) {
            self.written[part] += next.len() as u64;
            let _writer = WRITERS.acquire().await;
            let mut drafts = std::mem::take(&mut self.drafts);
            let appended = run_blocking(move || drafts[part].write_all(&next).map(|()| (drafts, next))).await;
            (self.drafts, self.spare) = appended?;
        }
        Ok(())
    }
}

impl CloudCheckpoint {
    /// Prepares a request for a range of the weight file with this index.
    pub(crate) fn request(&self, file: usize, range: Range<u64>) -> Response {
        Response { at: range.start, reader: self.stream(file, range), received: Bytes::new() }
    }

    /// Completes the exact blob of each part in its draft, with one request open at a time.
    pub(crate) async fn fill(
        &self,
        parts: &[&Part],
        drafts: Vec<Draft>,
        came: Came<'_>,
    ) -> Result<Vec<Draft>, FillError> {
        let mut filling = Filling::new(drafts);
        let ranges = filling.plan(parts, came);
        let runs = Vec::from_iter(ranges.chunk_by(Placed::is_followed_by));
        for run in runs {
            let mut response = self.request(run[0].file, run[0].bytes.start..run[run.len() - 1].bytes.end);
            for &Placed { ref bytes, part, at, .. } in run {
                for start in bytes.clone().step_by(WRITE_BYTES as usize) {
                    let end = bytes.end.min(start + WRITE_BYTES);
                    let buffer = std::mem::take(&mut filling.spare);
                    let piece = response.take(start..end, buffer, came).await.map_err(Box::new)?;
                    let added = filling.add(part, at + start - bytes.start, piece).await;
                    added.map_err(|source| FillError::Write { part: parts[part].kind.clone(), source })?;
                }
            }
        }
        Ok(filling.drafts)
    }

    /// Downloads `parts`, given in the manifest's order with their pending entries. Each is then [noted](Blobs::noted)
    /// under its placeholder id. A later call continues where a failed one stopped.
    pub(crate) async fn download(
        &self,
        blobs: &Arc<Blobs>,
        parts: Vec<(PartKind, BlobEntry)>,
    ) -> Result<(), RangesError> {
        let mut wanted = Vec::new();
        for (kind, BlobEntry { id, bytes, .. }) in parts {
            let part = self.part(&kind).filter(|part| part.header().len() as u64 + part.data_bytes() == bytes);
            wanted.push((part.ok_or(RangesError::PartChanged(kind))?, id.0));
        }
        // Consecutive experts of a layer form one run.
        let reads: Vec<_> = wanted
            .chunk_by(|(a, _), (b, _)| {
                a.expert().zip(b.expert()).is_some_and(|(a, b)| (a.layer, a.index + 1) == (b.layer, b.index))
            })
            .map(|run| self.download_run(blobs.clone(), run))
            .collect();
        let mut reads = stream::iter(reads).buffer_unordered(READS_MAX);
        while let Some(read) = reads.next().await {
            read?;
        }
        Ok(())
    }

    async fn download_run<'a>(&'a self, blobs: Arc<Blobs>, run: &'a [(&'a Part, PartKey)]) -> Result<(), RangesError> {
        let (parts, keys): (Vec<_>, Vec<_>) = run.iter().copied().unzip();
        let store = blobs.clone();
        let names = Vec::from_iter(run.iter().map(|(part, key)| (part.kind.clone(), *key)));
        let drafts =
            run_blocking(move || keys.iter().map(|key| store.draft_of(key)).collect::<Result<Vec<_>, _>>()).await?;
        let drafts = self.fill(&parts, drafts, &|_| ()).await?;
        run_blocking(move || keep_checked(&blobs, names, drafts)).await
    }
}

/// Checks the weights in complete `drafts`, and notes each under the key in `names`. Blocks.
fn keep_checked(blobs: &Blobs, names: Vec<(PartKind, PartKey)>, drafts: Vec<Draft>) -> Result<(), RangesError> {
    let mut made = Vec::new();
    for ((kind, key), entry) in names.into_iter().zip(keep_drafts(blobs, drafts)?) {
        let source = ExactBlob::open(blobs, &entry)?;
        let segments = blobs.segments(&entry)?;
        check_part(&source.part(kind)?, &source)?;
        made.push(NewPart { key, exact: (entry, segments), slices: NewSlices::None });
    }
    keep_written(blobs, made)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use coel_cloud::testing::Hub;
    use coel_cloud::{Cloud, Environment, Limits};
    use coel_store::BlobId;

    use super::super::checkpoint::HeaderRead;
    use super::*;

    #[test]
    fn ranges_are_merged_as_far_as_memory_allows() {
        // Eight experts of three tensors. `slot` gives the position of an expert's tensor in the file.
        let requests = |size: u64, slot: fn(u64, u64) -> u64| {
            let ranges = (0..24).map(|n| {
                let start = slot(n / 3, n % 3) * size;
                Placed { file: 0, bytes: start..start + size, part: (n / 3) as usize, at: n % 3 * size }
            });
            let ordered = order(ranges.collect(), vec![0; 8]);
            assert_eq!(ordered.len(), 24);
            ordered.chunk_by(Placed::is_followed_by).count()
        };
        let stacked = |expert: u64, tensor: u64| (tensor + 1) % 3 * 256 + expert;
        let alphabetical = |expert: u64, tensor: u64| expert * 3 + (tensor + 1) % 3;
        assert_eq!([1 << 20, 1 << 30].map(|size| requests(size, stacked)), [3, 3]);
        assert_eq!([EARLY_BYTES_MAX, EARLY_BYTES_MAX + 1].map(|size| requests(size, alphabetical)), [1, 16]);
    }

    #[tokio::test]
    async fn neighbors_share_requests_and_no_other_byte_is_read() {
        let (served, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/gguf/granite-moe.gguf");
        let file = std::fs::read(fixture).unwrap();
        std::fs::write(served.path().join("tiny-Q8_0.gguf"), &file).unwrap();
        let hub = Hub::start("coel/tiny", served.path()).await.unwrap();
        let cloud = Cloud::new(Environment::new([("HF_ENDPOINT", hub.endpoint())]), Limits::default()).unwrap();
        let repository = cloud.open(&"coel/tiny:Q8_0".parse().unwrap()).await.unwrap();
        let opened =
            CloudCheckpoint::open_temporary(repository, dir.path().join("headers"), |_| false, HeaderRead::Exact)
                .await
                .unwrap();
        let blobs = Arc::new(Blobs::open(dir.path().join("blobs")).unwrap());

        let experts: Vec<_> = opened.parts().iter().filter(|part| matches!(part.kind, PartKind::Expert(_))).collect();
        let wanted = [experts[0], experts[1], experts[3]];
        let whole = |part: &Part| {
            let data = part.tensors.iter().flat_map(|tensor| &file[tensor.offset as usize..][..tensor.bytes as usize]);
            BlobEntry::of(&part.header().iter().chain(data).copied().collect::<Vec<_>>())
        };
        let pending = |part: &Part| BlobEntry { id: BlobId::of(&whole(part).id.0), chunks: Vec::new(), ..whole(part) };
        let (requests, sent) = (hub.requests().len(), hub.bytes_sent());
        opened.download(&blobs, wanted.map(|part| (part.kind.clone(), pending(part))).into()).await.unwrap();
        assert_eq!(hub.requests().len() - requests, 2 * wanted[0].tensors.len());
        assert!(hub.requests()[requests..].iter().all(|it| it.is_for_weights), "ranges cost no rate-limited request");
        assert!(hub.bytes_sent() - sent <= 3 * wanted[0].data_bytes());
        for part in wanted {
            assert_eq!(blobs.noted(&pending(part).id.0).unwrap().unwrap().exact, whole(part));
            blobs.verify(&whole(part)).unwrap();
        }
        let other = (experts[2].kind.clone(), BlobEntry { bytes: 1, ..pending(experts[2]) });
        assert!(opened.download(&blobs, vec![other]).await.unwrap_err().to_string().contains("has changed"));
    }
}
