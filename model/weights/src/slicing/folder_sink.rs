//! Writes the slices of a whole model into a folder, resumably.
//!
//! Two files exist only until the folder is complete: `slicing.json` identifies the source, and `slicing.sums` lists
//! the checksums of finished files. Each file is written atomically, and `slices.json` comes last, so after any
//! interruption the folder is either complete or not recognized as a model.
//!
//! Finished files are not rewritten, a folder started from another source is rejected, and in a complete folder only
//! damaged files are regenerated.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use serde_json::{Value, json};

use super::{
    checksums::checksum_of_file,
    part_slices::part_bytes,
    quantized::SourceType,
    sliced_folder::{PartFiles, SLICES, SLICES_BYTES_MAX, SliceFile, SlicesFile, file_name},
    source::{ReadAt, SourceError, SourceFiles},
    widened::{Widened, widened_parts},
    writer::{Kept, Made, PartError, SliceSink, slice_parts},
};
use crate::{
    atomic_file::{TemporaryFile, write_file},
    checkpoint::Checkpoint,
    error::LoadError,
    input::{self, bytes::read_regular, fault, target},
    parts::{Part, PartKind, parts},
    slices::{FORMAT, Precision, SliceError},
    tensors::Packing,
};

/// Identifies the source. Removed once the folder is complete.
const MARKER: &str = "slicing.json";
/// One line per finished file, with its BLAKE3 hash and name. Removed once the folder is complete.
const CHECKSUMS: &str = "slicing.sums";

/// A failure to slice a model.
#[derive(Debug, thiserror::Error)]
pub enum SlicingError {
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("{part}: {source}")]
    Slice { part: PartKind, source: SliceError },
    #[error("{}", fault::explain(file.as_ref(), source))]
    Io { file: String, source: io::Error },
    #[error(
        "the disk is full: {file} could not be written ({done} of {total} parts are finished); free some space and \
         run the same command again to resume"
    )]
    Full { file: String, done: usize, total: usize },
    #[error("{dir} holds another model already; name a folder that does not exist yet, or remove this one")]
    Occupied { dir: String },
    #[error(
        "{dir} holds unfinished slices of another source (see {MARKER} there); name another folder, or remove this one"
    )]
    Other { dir: String },
}

/// The input of slicing: parts, the source of their bytes, and the model's other files.
pub struct Material<'a, S: ?Sized> {
    pub parts: &'a [Part],
    pub source: &'a S,
    /// Files other than weights: name and contents.
    pub files: Vec<(String, Vec<u8>)>,
    /// Identifies the input. A folder that was started with another origin is rejected.
    pub origin: Value,
}

/// Slices the checkpoint `dir` into the folder `out`. `progress` gets the weight bytes done and their total. A
/// quantized checkpoint is sliced with a warning if Q4 has fewer bits, and is rejected otherwise.
///
/// # Errors
/// [`SlicingError`]. Repeating the call resumes the work.
pub fn slice_checkpoint(dir: &Path, out: &Path, progress: impl FnMut(u64, u64)) -> Result<(), SlicingError> {
    // Opening the checkpoint maps the weights, but only their headers are read through the mapping.
    let checkpoint = Checkpoint::open(dir)?;
    let refuse = |why: String| Err(io_error(dir)(io::Error::new(io::ErrorKind::Unsupported, why)));
    let tensors = checkpoint.tensors();
    let has_fp4 = tensors.iter().any(|(name, _)| tensors.packing(name) == Some(Packing::Fp4));
    match SourceType::of(checkpoint.spec()) {
        Some(source_type) if !source_type.exceeds(Precision::Q4) => {
            return refuse(format!(
                "its weights are {source_type} already, so slices would quantize them twice and be no smaller; use it \
                 as it is, which also works with --memory, or slice the model's original BF16 checkpoint"
            ));
        }
        _ if has_fp4 || !checkpoint.spec().has_sliceable_experts() => {
            return refuse(
                "its experts are stored in a form that has no slices; use it as it is, or a GGUF of it".into(),
            );
        }
        Some(source_type) => tracing::warn!("{}", source_type.quantized_twice(Precision::Q4)),
        None => {}
    }
    let opened = SourceFiles::open(checkpoint.weight_files())?;
    let parts = widened_parts(parts(&checkpoint), checkpoint.weight_files().len());
    let source = Widened::new(&checkpoint, &opened, &parts);
    let files = checkpoint.read_files()?;
    let origin = opened.origin();
    write_slices(&Material { parts: &parts, source: &source, files, origin }, out, progress)
}

/// Slices `material` into the folder `out`, creating it if needed. If it already holds these slices, damaged files are
/// repaired. See [`slice_checkpoint`].
pub fn write_slices<S: ReadAt + ?Sized>(
    material: &Material<'_, S>,
    out: &Path,
    mut progress: impl FnMut(u64, u64),
) -> Result<(), SlicingError> {
    fs::create_dir_all(out).map_err(io_error(out))?;
    let (mut folder, files_to_write) = match claim_folder(material, out)? {
        FolderState::Incomplete => (FolderSink::resume(material.parts, out)?, material.files.iter().collect()),
        FolderState::Complete => FolderSink::repair(material, out)?,
    };
    slice_parts(material.parts, material.source, &mut folder, |done, total| {
        progress(done, total);
        Ok(())
    })?;
    folder.complete(files_to_write)
}

/// The state of the output folder.
enum FolderState {
    /// Empty, or left unfinished by an earlier call.
    Incomplete,
    /// Completed earlier, but possibly damaged since.
    Complete,
}

/// Claims `out` for `material`, unless it was started from another source.
fn claim_folder<S: ?Sized>(material: &Material<'_, S>, out: &Path) -> Result<FolderState, SlicingError> {
    let dir = || out.display().to_string();
    let marker = out.join(MARKER);
    // Another version of coel may slice the same source differently, and a folder must not mix formats.
    let origin = json!({"format": FORMAT, "of": material.origin});
    match read_regular(&marker, SLICES_BYTES_MAX) {
        Ok(begun) if serde_json::from_slice::<Value>(&begun).ok().as_ref() == Some(&origin) => {
            Ok(FolderState::Incomplete)
        }
        Ok(_) => Err(SlicingError::Other { dir: dir() }),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(&marker)(error)),
        // In the remaining cases there is no marker.
        Err(_) if out.join(SLICES).exists() => Ok(FolderState::Complete),
        Err(_) if out.join("config.json").exists() => Err(SlicingError::Occupied { dir: dir() }),
        Err(_) => {
            for (name, contents) in &material.files {
                let path = out.join(name);
                target::check_replaceable(&path, contents).map_err(io_error(&path))?;
            }
            write_file(out, MARKER, |file| file.write_all(origin.to_string().as_bytes()))
                .map_err(|error| write_error(&marker, error, 0, material.parts.len()))?;
            Ok(FolderState::Incomplete)
        }
    }
}

/// The name and contents of a file other than weights.
type OtherFile = (String, Vec<u8>);

/// A folder that slices are written into.
struct FolderSink<'a> {
    out: &'a Path,
    /// The files of each part. A regenerated file must match its checksum, if one is listed.
    listed: Vec<PartFiles>,
    /// Checksums of files that were finished before, by name.
    finished: BTreeMap<String, String>,
    /// The open `slicing.sums`; `None` if `slices.json` already has the checksums.
    checksum_log: Option<File>,
    /// The part that is regenerated first, even if intact, to check the source before anything is changed.
    probe: Option<usize>,
    /// The number of finished parts.
    done: usize,
}

impl<'a> FolderSink<'a> {
    /// Opens an incomplete folder.
    fn resume(parts: &[Part], out: &'a Path) -> Result<Self, SlicingError> {
        let listed = parts.iter().map(part_files).collect::<Result<_, _>>()?;
        let path = out.join(CHECKSUMS);
        let finished = recorded_checksums(&path).map_err(io_error(&path))?;
        let checksum_log = File::options().append(true).create(true).open(&path).map_err(io_error(&path))?;
        Ok(Self { out, listed, finished, checksum_log: Some(checksum_log), probe: None, done: 0 })
    }

    /// Opens a completed folder for repair, and returns the non-weight files of `material` that the folder lacks.
    /// Before anything is changed, one expert (or one layer of a dense model) must reproduce its listed checksums. This
    /// avoids overwriting the slices of another checkpoint with the same shape.
    fn repair<'m, S: ?Sized>(
        material: &'m Material<'_, S>,
        out: &'a Path,
    ) -> Result<(Self, Vec<&'m OtherFile>), SlicingError> {
        let occupied = || SlicingError::Occupied { dir: out.display().to_string() };
        let path = out.join(SLICES);
        let slices = read_regular(&path, SLICES_BYTES_MAX).map_err(io_error(&path))?;
        let slices: SlicesFile = input::json::parse(&slices).map_err(|_| occupied())?;
        let mut listed = Vec::new();
        for part in material.parts {
            let wanted = part_files(part)?;
            let found = slices.parts.iter().find(|found| found.part == wanted.part).ok_or_else(occupied)?;
            let same = |found: &SliceFile, wanted: &SliceFile| {
                found.file == wanted.file && found.bytes == wanted.bytes && !found.blake3.is_empty()
            };
            if !same(&found.base, &wanted.base) || !same(&found.refine, &wanted.refine) {
                return Err(occupied());
            }
            listed.push(found.clone());
        }
        let mut missing = Vec::new();
        for file @ (name, contents) in &material.files {
            match read_regular(&out.join(name), contents.len() as u64) {
                Ok(found) if found == *contents => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => missing.push(file),
                Err(error) if error.kind() == io::ErrorKind::FileTooLarge => return Err(occupied()),
                Ok(_) => return Err(occupied()),
                Err(source) => return Err(io_error(&out.join(name))(source)),
            }
        }
        if slices.format != FORMAT || listed.len() != slices.parts.len() {
            return Err(occupied());
        }
        let files = listed.iter().flat_map(|part| [&part.base, &part.refine]);
        let finished = files.map(|slice| (slice.file.clone(), slice.blake3.clone())).collect();
        // Probe the last expert or layer. The embeddings are a poor check, because fine-tuning often leaves them
        // unchanged.
        let in_layer = |part: &Part| part.kind.to_string().starts_with("layer.");
        let probe = material.parts.iter().rposition(in_layer).unwrap_or_default();
        Ok((Self { out, listed, finished, checksum_log: None, probe: Some(probe), done: 0 }, missing))
    }

    /// Writes the remaining files and finally `slices.json`, which marks the folder as complete.
    fn complete(self, others: Vec<&OtherFile>) -> Result<(), SlicingError> {
        let failed = |file: &Path, error| write_error(file, error, self.done, self.listed.len());
        for (name, contents) in others {
            let written = write_file(self.out, name, |file| file.write_all(contents));
            written.map_err(|error| failed(&self.out.join(name), error))?;
        }
        let is_repair = self.checksum_log.is_none();
        if is_repair {
            // The folder already has its `slices.json`.
            return Ok(());
        }
        let slices = SlicesFile { format: FORMAT.to_owned(), parts: self.listed.clone() };
        let slices = serde_json::to_vec_pretty(&slices).expect("strings and numbers");
        let written = write_file(self.out, SLICES, |file| file.write_all(&slices));
        written.map_err(|error| failed(&self.out.join(SLICES), error))?;
        for name in [CHECKSUMS, MARKER] {
            let path = self.out.join(name);
            fs::remove_file(&path).map_err(io_error(&path))?;
        }
        Ok(())
    }

    fn failed(&self, file: &str, error: io::Error) -> SlicingError {
        write_error(&self.out.join(file), error, self.done, self.listed.len())
    }
}

impl SliceSink for FolderSink<'_> {
    type Writer = TemporaryFile;
    type Digest = Infallible;
    type Error = SlicingError;

    fn digest(&self) -> Option<Infallible> {
        None
    }

    fn first(&self) -> Option<usize> {
        self.probe
    }

    fn kept(&mut self, index: usize) -> Result<Kept, SlicingError> {
        let files = &mut self.listed[index];
        let is_finished = |slice| is_finished(self.out, slice, &self.finished);
        let whole = is_finished(&mut files.base) && is_finished(&mut files.refine);
        if !whole || self.probe == Some(index) {
            return Ok(Kept::Nothing);
        }
        self.done += 1;
        Ok(Kept::Whole)
    }

    fn begin(&mut self, index: usize) -> Result<Option<[TemporaryFile; 2]>, SlicingError> {
        let open = |slice: &SliceFile| {
            TemporaryFile::new(self.out, &slice.file).map_err(|error| self.failed(&slice.file, error))
        };
        let PartFiles { base, refine, .. } = &self.listed[index];
        Ok(Some([open(base)?, open(refine)?]))
    }

    fn finish(&mut self, index: usize, made: Made<TemporaryFile>, _: Option<Infallible>) -> Result<(), SlicingError> {
        let Made::Slices(written) = made else { unreachable!("a folder stores only slices") };
        let mut files = self.listed[index].clone();
        let contradicts_listing =
            |slice: &SliceFile, file: &TemporaryFile| !slice.blake3.is_empty() && slice.blake3 != file.checksum();
        if contradicts_listing(&files.base, &written[0]) || contradicts_listing(&files.refine, &written[1]) {
            return Err(SlicingError::Occupied { dir: self.out.display().to_string() });
        }
        for (file, slice) in written.into_iter().zip([&mut files.base, &mut files.refine]) {
            let kept = file.keep(&self.out.join(&slice.file));
            slice.blake3 = kept.map_err(|error| self.failed(&slice.file, error))?;
        }
        if let Some(checksum_log) = &mut self.checksum_log {
            let note = [&files.base, &files.refine].map(|slice| format!("{} {}\n", slice.blake3, slice.file));
            let noted = checksum_log.write_all(note.concat().as_bytes());
            noted.map_err(|error| self.failed(CHECKSUMS, error))?;
        }
        self.listed[index] = files;
        self.done += 1;
        Ok(())
    }

    fn fail(&mut self, error: PartError<SlicingError>) -> SlicingError {
        match error {
            PartError::Slice { part, source: SliceError::Write { slice, source } } => {
                self.failed(&file_name(&part, slice), source)
            }
            PartError::Slice { part, source } => SlicingError::Slice { part, source },
            PartError::Source(error) => error.into(),
            PartError::Sink(error) => error,
        }
    }
}

/// The files of a part's slices, without checksums.
fn part_files(part: &Part) -> Result<PartFiles, SlicingError> {
    let bytes = part_bytes(part).map_err(|source| SlicingError::Slice { part: part.kind.clone(), source })?;
    Ok(PartFiles::new(&part.kind, bytes))
}

/// The recorded checksums of finished files, by name. A truncated line matches no file.
fn recorded_checksums(path: &Path) -> io::Result<BTreeMap<String, String>> {
    match read_regular(path, SLICES_BYTES_MAX) {
        Ok(bytes) => {
            let text = String::from_utf8_lossy(&bytes);
            let lines = text.lines().filter_map(|line| line.split_once(' '));
            Ok(lines.map(|(checksum, name)| (name.to_owned(), checksum.to_owned())).collect())
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(error) => Err(error),
    }
}

/// Whether the file has the expected length and its recorded checksum, which is then copied to `slice`.
fn is_finished(out: &Path, slice: &mut SliceFile, noted: &BTreeMap<String, String>) -> bool {
    let path = out.join(&slice.file);
    let whole = fs::metadata(&path).is_ok_and(|found| found.is_file() && found.len() == slice.bytes);
    match noted.get(&slice.file) {
        Some(checksum) if whole && checksum_of_file(&path).is_ok_and(|found| found == *checksum) => {
            slice.blake3.clone_from(checksum);
            true
        }
        _ => false,
    }
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> SlicingError {
    let file = path.display().to_string();
    move |source| SlicingError::Io { file, source }
}

fn write_error(path: &Path, source: io::Error, done: usize, total: usize) -> SlicingError {
    let file = path.display().to_string();
    match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => SlicingError::Full { file, done, total },
        _ => SlicingError::Io { file, source },
    }
}
