//! Computes slices on demand from local exact weights, for peers that request a slice this node does not store.
//!
//! Every chunk is verified against the manifest before it is sent. The work runs at the lowest priority, so that
//! inference goes first, unless a local request or command is waiting for it. Memory use is independent of the part's
//! size. One pass yields both slices, and a cache shares them between concurrent readers. Nothing is written to disk,
//! which the exact weights may already fill. Access control and rate limits are left to the caller.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use bytes::Bytes;
use coel_kernels::tally::{Tallied, Tally};
use coel_model::system::guest::{Foreground, NICE_FAIR, give_way};
use coel_store::{BlobEntry, BlobError, BlobId, Blobs, CHUNK_BYTES, Manifest, Nesting, Slices};
use coel_weights::error::LoadError;
use coel_weights::layout::ExpertId;
use coel_weights::parts::{Part, PartKind};
use coel_weights::slices::{Slice, SliceError};
use coel_weights::slicing::part_slices::{Piece, pieces};
use tokio::sync::oneshot;
use tracing::warn;

use super::exact::ExactBlob;

/// Capacity of the cache of sliced pieces: enough for a few experts.
const CACHE_BYTES: usize = 32 << 20;
/// Idle time after which the cache is dropped.
const CACHE_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The nice value of the background thread.
const NICE_LOWEST: i32 = 19;

/// A slice and the exact blob that it is derived from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Derived {
    part: PartKind,
    exact: BlobEntry,
    slice: Slice,
    entry: BlobEntry,
}

impl Derived {
    /// Looks up `blob` among the manifest's derivable slices.
    pub fn find(manifest: &Manifest, blob: &BlobId) -> Option<Self> {
        if !Nesting::of(manifest).derives() {
            return None;
        }
        // `part` is a closure, so that a name is cloned only for the match.
        let find_in = |slices: &Slices, part: &dyn Fn() -> PartKind| {
            let both = [(Slice::Base, &slices.base), (Slice::Refine, &slices.refine)];
            both.into_iter().find_map(|(slice, entry)| {
                let entry = entry.clone().filter(|entry| entry.id == *blob)?;
                Some(Self { part: part(), exact: slices.exact.clone(), slice, entry })
            })
        };
        let mut experts = manifest.experts.iter();
        let expert = experts.find_map(|(id, slices)| {
            find_in(slices, &|| PartKind::Expert(ExpertId { layer: id.layer, index: id.index }))
        });
        let mut trunk = manifest.trunk.iter();
        expert.or_else(|| trunk.find_map(|part| find_in(&part.slices, &|| PartKind::Trunk { name: part.name.clone() })))
    }

    /// The id of the exact blob.
    pub(crate) fn exact(&self) -> BlobId {
        self.exact.id
    }
}

/// A failure to derive a chunk.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeriveError {
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Slice(#[from] SliceError),
    #[error("the slice derived from the local exact weights does not match the manifest")]
    Other,
    #[error("the node is shutting down")]
    Ending,
}

struct Request {
    wanted: Derived,
    chunk: u32,
    reply: oneshot::Sender<Result<Bytes, DeriveError>>,
}

/// Derives chunks of slices. Clones are cheap and share the threads, which exit when the last is dropped.
#[derive(Clone)]
pub struct Deriver {
    background: Sender<Request>,
    /// A second thread with a fair share of the CPU, which is used while the [`Foreground`] is active.
    foreground: Option<(Sender<Request>, Foreground)>,
}

impl Deriver {
    /// Starts the worker thread.
    pub(crate) fn start(blobs: Arc<Blobs>) -> Self {
        Self { background: spawn(blobs, false), foreground: None }
    }

    /// Like [`start`](Self::start), but gives slicing a fair share of the CPU while `foreground` is active.
    pub fn start_with(blobs: Arc<Blobs>, foreground: Foreground) -> Self {
        Self { foreground: Some((spawn(blobs.clone(), true), foreground)), ..Self::start(blobs) }
    }

    /// Derives one chunk of a slice from local exact weights. The queue is unbounded, so each caller should have only
    /// one request in flight.
    ///
    /// # Errors
    /// [`DeriveError`].
    pub(crate) async fn chunk(&self, wanted: Derived, chunk: u32) -> Result<Bytes, DeriveError> {
        let (reply, response) = oneshot::channel();
        let foreground = self.foreground.as_ref().filter(|(_, foreground)| foreground.is_active());
        let thread = foreground.map_or(&self.background, |(thread, _)| thread);
        thread.send(Request { wanted, chunk, reply }).map_err(|_| DeriveError::Ending)?;
        response.await.map_err(|_| DeriveError::Ending)?
    }
}

fn spawn(blobs: Arc<Blobs>, is_foreground: bool) -> Sender<Request> {
    let (sender, requests) = channel();
    let work = move || {
        coel_os::priority::lower_to(if is_foreground { NICE_FAIR } else { NICE_LOWEST });
        run_worker(&blobs, &requests, is_foreground);
    };
    if let Err(error) = std::thread::Builder::new().name("coel-derive".into()).spawn(work) {
        warn!(%error, "cannot start the thread that derives slices for other nodes");
    }
    sender
}

fn run_worker(blobs: &Blobs, requests: &Receiver<Request>, is_foreground: bool) {
    let mut slicer = Slicer::default();
    let mut timeout = Duration::MAX;
    loop {
        let received = requests.recv_timeout(timeout);
        // After a timeout the cache is empty, so there is no need to wake up before the next request.
        timeout = if received.is_ok() { CACHE_IDLE_TIMEOUT } else { Duration::MAX };
        match received {
            // Skip cancelled requests.
            Ok(request) if request.reply.is_closed() => {}
            Ok(Request { wanted, chunk, reply }) => {
                give_way(1, || !is_foreground && !reply.is_closed());
                let result = slicer.chunk(blobs, &wanted, chunk);
                if result.is_err() {
                    slicer = Slicer::default();
                }
                let _ = reply.send(result);
            }
            Err(RecvTimeoutError::Timeout) => slicer = Slicer::default(),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// The base and the refine slice of a piece.
type SlicePair = [Vec<u8>; 2];

/// The open part and a cache of recently sliced pieces.
#[derive(Default)]
struct Slicer {
    open: Option<OpenPart>,
    /// Keyed by exact blob and piece index, most recently used last.
    cache: VecDeque<((BlobId, usize), SlicePair)>,
    /// Counts the cache's bytes as used memory until it is dropped.
    _cached: Tally,
}

struct OpenPart {
    exact: BlobId,
    source: ExactBlob,
    part: Part,
    pieces: Vec<Piece>,
}

impl OpenPart {
    fn new(blobs: &Blobs, wanted: &Derived) -> Result<Self, DeriveError> {
        let source = ExactBlob::open(blobs, &wanted.exact)?;
        let part = source.part(wanted.part.clone())?;
        let pieces = pieces(&part)?;
        Ok(Self { exact: wanted.exact.id, source, part, pieces })
    }
}

impl Slicer {
    fn chunk(&mut self, blobs: &Blobs, wanted: &Derived, chunk: u32) -> Result<Bytes, DeriveError> {
        let Derived { exact, slice, entry, .. } = wanted;
        let no_such = || BlobError::NoSuchChunk { id: entry.id, chunk, bytes: entry.bytes };
        let start = u64::from(chunk) * CHUNK_BYTES as u64;
        let end = start + entry.chunk_bytes(chunk).ok_or_else(no_such)? as u64;
        let open = match self.open.take().filter(|open| open.exact == exact.id) {
            Some(open) => open,
            None => OpenPart::new(blobs, wanted)?,
        };
        let mut bytes = Vec::with_capacity((end - start) as usize);
        for (index, piece) in open.pieces.iter().enumerate() {
            let range = piece.range(*slice);
            let from = range.start.max(start);
            let to = range.end.min(end);
            if from < to {
                let [base, refine] = self.piece(&open, index)?;
                let data = if *slice == Slice::Refine { refine } else { base };
                bytes.extend_from_slice(&data[(from - range.start) as usize..(to - range.start) as usize]);
            }
        }
        self.open = Some(open);
        // Corrupt weights or a different format version cause a mismatch.
        if entry.chunk_matches(chunk, &bytes) { Ok(bytes.into()) } else { Err(DeriveError::Other) }
    }

    /// Returns both slices of a piece, from the cache if possible.
    fn piece(&mut self, open: &OpenPart, index: usize) -> Result<&SlicePair, DeriveError> {
        let key = (open.exact, index);
        let pair = match self.cache.iter().position(|(known, _)| *known == key).and_then(|at| self.cache.remove(at)) {
            Some((_, pair)) => pair,
            None => {
                let mut base = Vec::new();
                let mut refine = Vec::new();
                open.pieces[index].write(&open.part, &open.source, &mut base, &mut refine)?;
                [base, refine]
            }
        };
        let bytes = |pair: &SlicePair| pair.iter().map(Vec::len).sum::<usize>();
        let mut cached_bytes = bytes(&pair) + self.cache.iter().map(|(_, pair)| bytes(pair)).sum::<usize>();
        while cached_bytes > CACHE_BYTES
            && let Some((_, oldest)) = self.cache.pop_front()
        {
            cached_bytes -= bytes(&oldest);
        }
        self._cached = Tally::new(Tallied::Slices, cached_bytes);
        self.cache.push_back((key, pair));
        Ok(&self.cache[self.cache.len() - 1].1)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use coel_store::{MANIFEST_FORMAT as FORMAT, PartEntry};
    use coel_weights::layout::ExpertId;
    use coel_weights::matrix::DType;
    use coel_weights::memory::WeightBytes;
    use coel_weights::parts::TensorRange;
    use coel_weights::slicing::part_slices::write_part;

    use super::*;

    /// Builds a multi-chunk trunk part and a small expert, and returns their manifest and slices. Only the exact
    /// weights are stored in `blobs`.
    pub fn model(blobs: &Blobs) -> (Manifest, Vec<[Vec<u8>; 2]>) {
        let mut manifest = Manifest {
            format: FORMAT,
            architecture: "Test".into(),
            files: Vec::new(),
            trunk: Vec::new(),
            experts: Default::default(),
        };
        let mut sliced = Vec::new();
        let trunk = PartKind::Trunk { name: "layer.0".into() };
        for (kind, rows) in [(trunk, 3000), (PartKind::Expert(ExpertId { layer: 0, index: 0 }), 40)] {
            let shapes = [("a.weight", vec![rows, 1024]), ("b.weight", vec![rows + 7, 96]), ("norm.weight", vec![500])];
            let (mut tensors, mut offset) = (Vec::new(), 0);
            for (name, shape) in shapes {
                let bytes = 2 * shape.iter().product::<usize>() as u64;
                tensors.push(TensorRange { name: name.into(), dtype: DType::BF16, shape, file: 0, offset, bytes });
                offset += bytes;
            }
            let part = Part { kind, tensors };
            let weights: Vec<u8> =
                (0..offset / 2).flat_map(|at| (0x3d00 + at as u16 * 7919 % 0x300).to_le_bytes()).collect();
            let exact = [part.header(), weights.clone()].concat();
            let [mut base, mut refine] = [Vec::new(), Vec::new()];
            write_part(&part, &[WeightBytes::from(weights)][..], &mut base, &mut refine).unwrap();
            let slices = Slices {
                exact: blobs.put(&exact).unwrap(),
                base: Some(BlobEntry::of(&base)),
                refine: Some(BlobEntry::of(&refine)),
            };
            match part.kind {
                PartKind::Trunk { name } => manifest.trunk.push(PartEntry { name, slices }),
                PartKind::Expert(ExpertId { layer, index }) => {
                    manifest.experts.insert(coel_store::ExpertId { layer, index }, slices);
                }
            }
            sliced.push([base, refine]);
        }
        (manifest, sliced)
    }

    #[tokio::test]
    async fn derived_chunks_match_slicing_the_whole_part() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Arc::new(Blobs::open(dir.path()).unwrap());
        let (manifest, sliced) = model(&blobs);
        assert!(sliced[0].iter().all(|slice| slice.len() > CHUNK_BYTES));
        let deriver = Deriver::start(blobs.clone());
        let used = blobs.usage();
        for content in sliced.iter().flatten() {
            let id = BlobId::of(content);
            let wanted = Derived::find(&manifest, &id).unwrap();
            assert!(blobs.has(&wanted.exact()) && !blobs.has(&id));
            // Chunks may be requested in any order.
            for (chunk, expected) in content.chunks(CHUNK_BYTES).enumerate().rev() {
                let derived = deriver.chunk(wanted.clone(), chunk as u32).await.unwrap();
                assert!(derived == expected, "chunk {chunk} of {wanted:?}");
            }
            let beyond = deriver.chunk(wanted.clone(), wanted.entry.chunks.len() as u32).await.unwrap_err();
            assert!(matches!(beyond, DeriveError::Blob(BlobError::NoSuchChunk { .. })), "{beyond}");
        }
        assert_eq!(blobs.usage(), used, "nothing is written");
        let exact = manifest.experts.values().next().unwrap().exact.id;
        assert_eq!([exact, BlobId([3; 32])].map(|id| Derived::find(&manifest, &id)), [None, None]);
    }

    #[tokio::test]
    async fn deriving_fails_until_corrupt_weights_are_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Arc::new(Blobs::open(dir.path()).unwrap());
        let (manifest, sliced) = model(&blobs);
        let deriver = Deriver::start(blobs.clone());
        let wanted = Derived::find(&manifest, &BlobId::of(&sliced[1][0])).unwrap();
        let exact = wanted.exact().to_string();
        let path = dir.path().join("blobs").join(&exact[..2]).join(&exact);
        let whole = std::fs::read(&path).unwrap();
        let mut corrupt = whole.clone();
        // Flip an exponent bit of a weight in the middle.
        corrupt[(whole.len() / 2) | 1] ^= 0x40;
        std::fs::write(&path, corrupt).unwrap();
        assert!(deriver.chunk(wanted.clone(), 0).await.is_err());
        std::fs::write(&path, whole).unwrap();
        assert!(deriver.chunk(wanted, 0).await.unwrap() == sliced[1][0][..CHUNK_BYTES.min(sliced[1][0].len())]);
    }

    #[test]
    fn the_piece_cache_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let (manifest, sliced) = model(&blobs);
        let wanted = Derived::find(&manifest, &BlobId::of(&sliced[0][0])).unwrap();
        let (mut slicer, open) = (Slicer::default(), OpenPart::new(&blobs, &wanted).unwrap());
        let full = ((BlobId([1; 32]), 0), [vec![0; CACHE_BYTES], Vec::new()]);
        slicer.cache.push_back(full);
        slicer.piece(&open, 1).unwrap();
        assert_eq!(slicer.cache.iter().map(|(key, _)| *key).collect::<Vec<_>>(), [(wanted.exact(), 1)]);
    }
}
