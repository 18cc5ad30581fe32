//! Plans the direct I/O that reads an expert's weights into a buffer.
//!
//! A [`ReadPlan`] lists the runs of bytes to read and the position of each tensor in the buffer. Runs are page-aligned
//! in both the file and the buffer, so they can bypass the page cache. Tensors that are close together in a file share
//! a run. Runs are cut into [`Piece`]s, which can be read at the same time. This module does not decide when to read.

use std::{
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::piece::{PIECE_BYTES, Piece};
use coel_weights::{
    memory::{Buffer, FileVersion, PAGE, ReadError, Seal, WeightBytes},
    tensors::Tensors,
};

/// Tensors closer than this in a file share a run, which reads the gap as well.
const GAP: u64 = 64 << 10;

/// A contiguous range of one file, and its position in the buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Run {
    file: PathBuf,
    /// A multiple of [`PAGE`], as is `at`.
    offset: u64,
    /// The length up to the end of the last tensor.
    bytes: u64,
    /// The offset in the buffer.
    at: usize,
}

impl Run {
    /// The first page-aligned buffer offset after this run.
    fn end(&self) -> usize {
        (self.at + self.bytes as usize).next_multiple_of(PAGE)
    }
}

/// The reads that load one expert's tensors.
#[derive(Clone, Debug)]
pub(super) struct ReadPlan {
    runs: Vec<Run>,
    /// The tensors, without their bytes.
    tensors: Tensors,
    /// The start and end of each byte range in the buffer, in the order of [`Tensors::moved`]. The seals' places
    /// follow.
    ranges: Vec<(usize, usize)>,
    /// The seals of the tensors' blobs, each with the indices of its places in `ranges`.
    seals: Vec<(Arc<dyn Seal>, Range<usize>)>,
    /// The files without a seal, as they were when their tensors were mapped.
    versions: Vec<(PathBuf, FileVersion)>,
}

impl ReadPlan {
    /// Plans to read `tensors`, which must all be file-backed.
    pub(super) fn of(tensors: &Tensors) -> Result<Self, ReadError> {
        let mut places = Vec::new();
        let mut seals: Vec<Arc<dyn Seal>> = Vec::new();
        let mut versions: Vec<(PathBuf, FileVersion)> = Vec::new();
        let empty = WeightBytes::from(Vec::new());
        let bare = tensors.moved(|name, bytes| {
            let place = bytes.place().ok_or_else(|| ReadError::NotInAFile { tensor: name.to_owned() })?;
            places.push((place.file.to_owned(), place.offset, place.offset + place.bytes));
            if let Some(seal) = bytes.seal()
                && !seals.iter().any(|known| Arc::ptr_eq(known, seal))
            {
                seals.push(seal.clone());
            }
            if let Some(version) = bytes.unsealed_version()
                && !versions.iter().any(|(known, _)| known == place.file)
            {
                versions.push((place.file.to_owned(), version));
            }
            Ok(empty.clone())
        })?;
        // A seal covers its blob's header too.
        let with_places = |seal: Arc<dyn Seal>| {
            let first = places.len();
            places.extend(seal.places().iter().map(|it| (it.file.to_owned(), it.offset, it.offset + it.bytes)));
            (seal, first..places.len())
        };
        let seals = seals.into_iter().map(with_places).collect();
        Ok(Self { tensors: bare, seals, versions, ..Self::of_places(&places) })
    }

    /// Plans to read `places`, each a file with the start and the end of a range in it. The plan has no tensors.
    pub(super) fn of_places(places: &[(PathBuf, u64, u64)]) -> Self {
        let mut order: Vec<usize> = (0..places.len()).collect();
        order.sort_by(|a, b| places[*a].cmp(&places[*b]));
        let mut runs: Vec<Run> = Vec::new();
        let mut ranges = vec![(0, 0); places.len()];
        for index in order {
            let (file, start, end) = &places[index];
            let near = |run: &&mut Run| run.file == *file && *start <= run.offset + run.bytes + GAP;
            let run = match runs.last_mut().filter(near) {
                Some(run) => run,
                None => {
                    let at = runs.last().map_or(0, Run::end);
                    let offset = start / PAGE as u64 * PAGE as u64;
                    runs.push(Run { file: file.clone(), offset, bytes: 0, at });
                    runs.last_mut().expect("a run was just pushed")
                }
            };
            run.bytes = run.bytes.max(end - run.offset);
            let first = run.at + (start - run.offset) as usize;
            ranges[index] = (first, first + (end - start) as usize);
        }
        Self { runs, tensors: Tensors::default(), ranges, seals: Vec::new(), versions: Vec::new() }
    }

    /// The size of the buffer that the plan fills, a multiple of the page size.
    pub(super) fn buffer_bytes(&self) -> u64 {
        self.runs.last().map_or(PAGE, Run::end).max(PAGE) as u64
    }

    pub(super) fn reads_from(&self, file: &Path) -> bool {
        self.runs.iter().any(|run| run.file == file)
    }

    /// The reads that fill the buffer, each with its offset there. Their ranges in the buffer are disjoint.
    pub(super) fn pieces(&self) -> Vec<(usize, Piece)> {
        let mut pieces = Vec::new();
        for run in &self.runs {
            for start in (0..run.bytes).step_by(PIECE_BYTES as usize) {
                let bytes = PIECE_BYTES.min(run.bytes - start);
                let piece = Piece { file: run.file.clone(), offset: run.offset + start, bytes };
                pieces.push((run.at + start as usize, piece));
            }
        }
        pieces
    }

    /// Checks a buffer that was just filled against the seals, or else that its files are unchanged. Blocks.
    pub(super) fn check(&self, buffer: &Buffer) -> Result<(), ReadError> {
        // Each read opens its file anew, so a file that was replaced counts too.
        for (file, mapped) in &self.versions {
            if FileVersion::of(file).is_some_and(|now| now != *mapped) {
                return Err(ReadError::Changed { file: file.clone() });
            }
        }
        self.seals.iter().try_for_each(|(seal, places)| {
            let read = self.ranges[places.clone()].iter().map(|&(start, end)| &buffer.as_slice()[start..end]);
            seal.check_all(&Vec::from_iter(read))
        })
    }

    /// The tensors in a filled buffer.
    pub(super) fn tensors(&self, buffer: &Arc<Buffer>) -> Tensors {
        let whole = WeightBytes::from(buffer.clone());
        let mut ranges = self.ranges.iter();
        let moved = self.tensors.moved(|_, _| {
            let (start, end) = *ranges.next().expect("each tensor buffer has a range");
            Ok::<_, std::convert::Infallible>(whole.slice(start..end).expect("runs are inside the buffer"))
        });
        moved.unwrap_or_else(|never| match never {})
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::{fs::File, path::Path};

    use super::super::{
        disk_cache::LoadId,
        readers::{Load, Loaded, Readers},
    };
    use super::*;
    use coel_weights::{
        layout::ExpertId,
        memory::FileRange,
        parts::{Entry, frame},
        slices::Precision,
    };

    fn tensors(dir: &Path, id: ExpertId) -> Tensors {
        coel_weights::folder::ModelFolder::open(dir).unwrap().expert(id, Precision::Exact).unwrap()
    }

    fn fixture() -> &'static Path {
        Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/fixture"))
    }

    fn same(a: &Tensors, b: &Tensors) {
        assert_eq!(a.len(), b.len());
        for ((name, a), (_, b)) in a.iter().zip(b.iter()) {
            assert_eq!((&a.shape, a.bytes.as_slice()), (&b.shape, b.bytes.as_slice()), "{name}");
        }
    }

    fn read(plan: &ReadPlan) -> Loaded {
        let (readers, mut loaded) = Readers::start(4, Piece::read).unwrap();
        let buffer = Buffer::new(plan.buffer_bytes() as usize).unwrap();
        readers.read(Load { id: LoadId(0), plan: Arc::new(plan.clone()), buffer }, true);
        loaded.blocking_recv().unwrap()
    }

    #[test]
    fn a_long_run_is_read_in_pieces_up_to_the_end_of_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let bytes: Vec<u8> = (0..3 * PIECE_BYTES + 5000).map(|at| (at % 251) as u8).collect();
        std::fs::write(file.path(), &bytes).unwrap();
        let expected = &bytes[PAGE..];
        let mut plan = ReadPlan::of(&tensors(fixture(), ExpertId { layer: 0, index: 0 })).unwrap();
        plan.runs = vec![Run { file: file.path().into(), offset: PAGE as u64, bytes: expected.len() as u64, at: 0 }];
        assert_eq!(plan.pieces().len(), 4);
        let Loaded { buffer, result, .. } = read(&plan);
        assert_eq!(result, Ok(expected.len() as u64));
        assert!(buffer.as_slice().starts_with(expected));
    }

    #[test]
    fn a_filled_buffer_has_the_mapped_bytes() {
        for id in [ExpertId { layer: 0, index: 0 }, ExpertId { layer: 3, index: 17 }] {
            let mapped = tensors(fixture(), id);
            let plan = ReadPlan::of(&mapped).unwrap();
            let Loaded { buffer, result, .. } = read(&plan);
            assert!(result.unwrap() >= mapped.data_bytes());
            same(&plan.tensors(&Arc::new(buffer)), &mapped);
        }
    }

    #[test]
    fn read_errors_name_the_file() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["config.json", "model.safetensors"] {
            std::fs::copy(fixture().join(name), dir.path().join(name)).unwrap();
        }
        let plan = ReadPlan::of(&tensors(dir.path(), ExpertId { layer: 5, index: 23 })).unwrap();
        let path = dir.path().join("model.safetensors");
        File::options().write(true).open(&path).unwrap().set_len(1 << 20).unwrap();
        let error = read(&plan).result.unwrap_err();
        assert!(matches!(&error, ReadError::Truncated { file, .. } if *file == path), "{error}");
        std::fs::remove_file(&path).unwrap();
        let error = read(&plan).result.unwrap_err();
        assert!(matches!(&error, ReadError::Io { file, .. } if *file == path), "{error}");
    }

    /// Accepts only this content of a whole file.
    #[derive(Debug)]
    struct Content(PathBuf, Vec<u8>);

    impl Seal for Content {
        fn places(&self) -> Vec<FileRange<'_>> {
            vec![FileRange { file: &self.0, offset: 0, bytes: self.1.len() as u64 }]
        }

        fn check_all(&self, read: &[&[u8]]) -> Result<(), ReadError> {
            if read.concat() == self.1 { Ok(()) } else { Err(ReadError::Corrupt { file: self.0.clone() }) }
        }

        fn read(&self, _: &FileRange<'_>, _: &File) -> Result<Vec<u8>, ReadError> {
            unreachable!("an expert is checked as a whole")
        }
    }

    #[test]
    fn a_load_fails_unless_its_seal_accepts_the_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("blob");
        let mut bytes = frame(None, &[Entry { name: "weight", dtype: "F32", shape: vec![4], bytes: 16 }]);
        bytes.extend([7; 16]);
        std::fs::write(&path, &bytes).unwrap();
        let mapped = WeightBytes::map(&path).unwrap().sealed(Arc::new(Content(path.clone(), bytes.clone())));
        let plan = ReadPlan::of(&Tensors::parse(mapped, "blob").unwrap()).unwrap();
        assert_eq!(read(&plan).result, Ok(bytes.len() as u64));
        *bytes.last_mut().unwrap() = 8;
        std::fs::write(&path, &bytes).unwrap();
        assert_eq!(read(&plan).result, Err(ReadError::Corrupt { file: path }));
    }

    #[test]
    fn read_plan_requires_file_backed_weights() {
        let sliced = tensors(fixture(), ExpertId { layer: 0, index: 0 }).sliced(Precision::Q4).unwrap();
        assert_matches!(ReadPlan::of(&sliced), Err(ReadError::NotInAFile { .. }));
    }
}
