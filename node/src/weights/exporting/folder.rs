//! Writes the files of an export into its output folder, and finds what an interrupted export has left there.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use coel_model::tools::assembly::{Assembly, INDEX, pieces};
use coel_os::durable;
use coel_os::file::{FileExt, Stamp, folder_lock};
use coel_placement::size::Size;
use coel_store::{BlobEntry, Blobs, CHUNK_BYTES, free_disk_bytes, reclaim_space, replace_output_file};
use coel_weights::input::{self, target};

use crate::weights::details::ExportedFile;

/// Suffix of an incomplete weight file.
pub(super) const PARTIAL: &str = ".partial";
/// Suffix of a small file during its atomic replacement.
const TEMPORARY: &str = ".tmp";
/// Time to wait for the folder's lock. A cancelled export may still be syncing one file.
const FOLDER_LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// An output folder that cannot take the export.
#[derive(Debug, thiserror::Error)]
pub(super) enum FolderError {
    /// The inner error names its path.
    #[error("{0}; {advice}", advice = remedy(.0))]
    Io(io::Error),
    #[error("{} contains other files ({name}); choose a new folder, or an empty one", .dir.display())]
    Occupied { dir: PathBuf, name: String },
    #[error("another export is writing to {}; wait until it is done, or name another folder", .dir.display())]
    Locked { dir: PathBuf },
    #[error(
        "{} has {free} free, and the checkpoint needs {missing} more; free some space there, or choose a folder on a \
         larger disk",
        .dir.display()
    )]
    Full { dir: PathBuf, free: Size, missing: Size },
}

/// The outcome of writing one part.
pub(super) enum Written {
    Whole,
    /// The part's header differs from the predicted one.
    Mispredicted,
    /// The local blob is damaged or missing.
    Damaged,
}

/// The state of an output weight file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// It has a temporary name.
    Partial,
    /// It already existed under its final name, with the expected header.
    Finished,
}

/// An open weight file of the export.
struct OutputFile {
    file: File,
    state: State,
}

/// The output folder.
pub(super) struct Target {
    dir: PathBuf,
    /// The expected header of each part's blob.
    headers: Vec<Vec<u8>>,
    assembly: Assembly,
    /// The weight files. Those that an earlier export has finished are only read.
    files: Vec<OutputFile>,
    /// Whether all files were empty, so that there is nothing to resume.
    is_fresh: bool,
    /// The folder's lock: one export writes to it at a time.
    _turn: File,
}

impl Target {
    /// Creates the folder, or resumes an earlier export to it. A file that has its final name is never changed.
    pub fn open(
        dir: &Path,
        headers: Vec<Vec<u8>>,
        assembly: Assembly,
        small_files: &[(String, Vec<u8>)],
    ) -> Result<Arc<Self>, FolderError> {
        let fault = |path: &Path| {
            let path = path.to_owned();
            move |error| explain(&path, &error)
        };
        target::create_folder(dir).map_err(FolderError::Io)?;
        let turn = lock_output_folder(dir)?;
        check_unoccupied(dir, &assembly, small_files)?;
        let mut missing_bytes = 0;
        let mut is_fresh = true;
        let mut files = Vec::new();
        for file in &assembly.files {
            let whole = dir.join(&file.name);
            let partial = dir.join(format!("{}{PARTIAL}", file.name));
            if whole.exists() {
                let opened = File::open(&whole).map_err(fault(&whole))?;
                let mut header = vec![0; file.header.len()];
                let is_same = opened.metadata().is_ok_and(|there| there.len() == file.bytes)
                    && opened.read_exact_at(&mut header, 0).is_ok()
                    && header == file.header;
                if !is_same {
                    return Err(occupied(dir, &file.name));
                }
                is_fresh = false;
                files.push(OutputFile { file: opened, state: State::Finished });
                continue;
            }
            partial.parent().map_or(Ok(()), fs::create_dir_all).map_err(fault(&partial))?;
            let opened = File::options().read(true).write(true).create(true).truncate(false).open(&partial);
            let opened = opened.map_err(fault(&partial))?;
            is_fresh &= opened.metadata().map_err(fault(&partial))?.len() == 0;
            let allocated_bytes = Stamp::of(&partial).map_err(fault(&partial))?.allocated_bytes;
            missing_bytes += file.bytes.saturating_sub(allocated_bytes);
            files.push(OutputFile { file: opened, state: State::Partial });
        }
        let free = free_disk_bytes(dir).unwrap_or(u64::MAX);
        if missing_bytes > free {
            return Err(FolderError::Full { dir: dir.to_owned(), free: Size(free), missing: Size(missing_bytes) });
        }
        reclaim_space(dir, missing_bytes.saturating_add(Blobs::RESERVE_BYTES));
        for (OutputFile { file, state }, layout) in files.iter().zip(&assembly.files) {
            if *state == State::Partial {
                let prepared = file.set_len(layout.bytes).and_then(|()| file.write_all_at(&layout.header, 0));
                prepared.map_err(fault(&dir.join(&layout.name)))?;
            }
        }
        Ok(Arc::new(Self { dir: dir.to_owned(), headers, assembly, files, is_fresh, _turn: turn }))
    }

    /// Whether an earlier export has written the part, which is checked against the blob's chunk hashes.
    pub fn has(&self, part: usize, entry: &BlobEntry) -> Result<bool, FolderError> {
        if self.is_fresh {
            return Ok(false);
        }
        let header = &self.headers[part];
        let mut buffer = vec![0; CHUNK_BYTES];
        for chunk in 0..entry.chunks.len() as u32 {
            let start = u64::from(chunk) * CHUNK_BYTES as u64;
            let bytes = &mut buffer[..entry.chunk_bytes(chunk).unwrap_or(0)];
            // Rebuild the chunk from the expected header, which is not in the output, and the written tensors.
            if let Some(rest) = header.get(start as usize..) {
                let shared = rest.len().min(bytes.len());
                bytes[..shared].copy_from_slice(&rest[..shared]);
            }
            for (range, file, offset) in pieces(&self.assembly.runs[part], start, bytes.len()) {
                let read = self.files[file].file.read_exact_at(&mut bytes[range], offset);
                read.map_err(|error| self.explain(file, &error))?;
            }
            if !entry.chunk_matches(chunk, bytes) {
                return Ok(false);
            }
            // A range may be written to several files. Only the copy read last was hashed, so compare the rest.
            for (range, file, offset) in pieces(&self.assembly.runs[part], start, bytes.len()) {
                if !self.holds(file, offset, &bytes[range]) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn holds(&self, file: usize, offset: u64, bytes: &[u8]) -> bool {
        let mut found = vec![0; bytes.len()];
        self.files[file].file.read_exact_at(&mut found, offset).is_ok() && found == bytes
    }

    /// Copies the part's tensors from its exact blob.
    pub fn write(&self, part: usize, blobs: &Blobs, entry: &BlobEntry) -> Result<Written, FolderError> {
        let Ok(mut reader) = blobs.reader(entry) else { return Ok(Written::Damaged) };
        let header = &self.headers[part];
        let mut buffer = vec![0; CHUNK_BYTES];
        for chunk in 0..entry.chunks.len() as u32 {
            let start = u64::from(chunk) * CHUNK_BYTES as u64;
            let bytes = &mut buffer[..entry.chunk_bytes(chunk).unwrap_or(0)];
            if reader.read_at(start, bytes).is_err() || !entry.chunk_matches(chunk, bytes) {
                return Ok(Written::Damaged);
            }
            let expected = header.get(start as usize..).unwrap_or_default();
            let shared = expected.len().min(bytes.len());
            if bytes[..shared] != expected[..shared] {
                return Ok(Written::Mispredicted);
            }
            for (range, file, offset) in pieces(&self.assembly.runs[part], start, bytes.len()) {
                let OutputFile { file: to, state } = &self.files[file];
                if *state == State::Partial {
                    to.write_all_at(&bytes[range], offset).map_err(|error| self.explain(file, &error))?;
                } else if !self.holds(file, offset, &bytes[range]) {
                    return Err(occupied(&self.dir, &self.assembly.files[file].name));
                }
            }
        }
        Ok(Written::Whole)
    }

    /// Renames the weight files into place, then writes the index and the small `files` in order. Returns all files.
    pub fn finish(&self, files: &[(String, Vec<u8>)]) -> Result<Vec<ExportedFile>, FolderError> {
        let mut written = Vec::new();
        for (OutputFile { file, state }, layout) in self.files.iter().zip(&self.assembly.files) {
            written.push(ExportedFile { path: self.dir.join(&layout.name), bytes: layout.bytes });
            if *state == State::Partial {
                let partial = self.dir.join(format!("{}{PARTIAL}", layout.name));
                let whole = self.dir.join(&layout.name);
                let renamed = durable::sync(file).and_then(|()| durable::rename(partial, &whole));
                renamed.map_err(|error| explain(&whole, &error))?;
            }
        }
        let index = self.assembly.index.iter().map(|index| (INDEX, index));
        for (name, bytes) in index.chain(files.iter().map(|(name, bytes)| (name.as_str(), bytes))) {
            // This also syncs the folder, and so the renames above.
            let path = self.dir.join(name);
            let parent = path.parent().map_or(Ok(()), fs::create_dir_all);
            parent.and_then(|()| replace_output_file(&path, bytes)).map_err(|error| explain(&path, &error))?;
            written.push(ExportedFile { path, bytes: bytes.len() as u64 });
        }
        if self.assembly.index.is_none() && files.is_empty() {
            durable::sync_folder(&self.dir).map_err(|error| explain(&self.dir, &error))?;
        }
        Ok(written)
    }

    fn explain(&self, file: usize, error: &io::Error) -> FolderError {
        explain(&self.dir.join(&self.assembly.files[file].name), error)
    }
}

/// Fails if the folder has a file that the export does not write, or one of its small files with other contents.
fn check_unoccupied(dir: &Path, assembly: &Assembly, small_files: &[(String, Vec<u8>)]) -> Result<(), FolderError> {
    let index = assembly.index.iter().map(|index| (INDEX, index));
    let small = small_files.iter().map(|(name, bytes)| (name.as_str(), bytes)).chain(index);
    let small: BTreeMap<&str, &Vec<u8>> = small.collect();
    let paths = assembly.files.iter().map(|file| file.name.as_str()).chain(small.keys().copied());
    let own: BTreeSet<&str> = paths.filter_map(|path| path.split('/').next()).collect();
    let differs = |name: &str| small.get(name).is_some_and(|bytes| !has_content(&dir.join(name), bytes));

    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    for entry in entries.map_err(|error| explain(dir, &error))? {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !target::is_clutter(&name) && (!is_own(&name, &own) || differs(&name)) {
            return Err(occupied(dir, &name));
        }
    }
    // The listing does not cover subfolders.
    for name in small.keys().copied() {
        if name.contains('/') && dir.join(name).exists() && differs(name) {
            return Err(occupied(dir, name));
        }
    }
    Ok(())
}

/// Locks the folder. Waits for a cancelled export that is still finishing a write.
fn lock_output_folder(dir: &Path) -> Result<File, FolderError> {
    let since = Instant::now();
    let folder = folder_lock(dir).map_err(|error| explain(dir, &error))?;
    loop {
        match folder.try_lock() {
            Ok(()) => return Ok(folder),
            Err(TryLockError::WouldBlock) if since.elapsed() < FOLDER_LOCK_TIMEOUT => sleep(Duration::from_millis(50)),
            Err(TryLockError::WouldBlock) => return Err(FolderError::Locked { dir: dir.to_owned() }),
            // Some network shares do not support locks.
            Err(TryLockError::Error(_)) => return Ok(folder),
        }
    }
}

fn occupied(dir: &Path, name: &str) -> FolderError {
    FolderError::Occupied { dir: dir.to_owned(), name: name.to_owned() }
}

fn has_content(path: &Path, bytes: &[u8]) -> bool {
    fs::metadata(path).is_ok_and(|there| there.len() == bytes.len() as u64)
        && fs::read(path).is_ok_and(|read| read == bytes)
}

/// Whether `found` is one of the export's `own` files, possibly with a temporary suffix.
fn is_own(found: &str, own: &BTreeSet<&str>) -> bool {
    let name = found.strip_suffix(PARTIAL).or_else(|| found.strip_suffix(TEMPORARY)).unwrap_or(found);
    own.contains(name)
}

/// Adds the path to a write error.
pub(super) fn explain(path: &Path, error: &io::Error) -> FolderError {
    FolderError::Io(io::Error::new(error.kind(), input::fault::explain(path, error)))
}

fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "free some space there and export again to resume",
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            "name a folder that the node's user may write, or change its permissions"
        }
        _ => "check the folder and export again to resume",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_export_files_are_recognized_for_resuming() {
        let own = BTreeSet::from(["config.json", "model.safetensors"]);
        for name in ["config.json", "config.json.tmp", "model.safetensors", "model.safetensors.partial"] {
            assert!(is_own(name, &own), "{name}");
        }
        for name in ["notes.txt", "model.safetensors.index.json", ".git", ".partial"] {
            assert!(!is_own(name, &own), "{name}");
        }
    }

    #[test]
    fn export_waits_for_the_folder_lock() {
        let dir = tempfile::tempdir().unwrap();
        let first = lock_output_folder(dir.path()).unwrap();
        let path = dir.path().to_owned();
        let (ended, has_ended) = std::sync::mpsc::channel();
        let second = std::thread::spawn(move || lock_output_folder(&path).map(|_| has_ended.try_recv().is_ok()));
        sleep(Duration::from_millis(200));
        ended.send(()).unwrap();
        drop(first);
        assert!(second.join().unwrap().unwrap());
    }

    #[test]
    fn disk_errors_include_a_remedy() {
        let said = |kind: io::ErrorKind| explain(Path::new("/mnt/x"), &kind.into()).to_string();
        assert!(said(io::ErrorKind::StorageFull).contains("free some space"));
        assert!(said(io::ErrorKind::PermissionDenied).contains("may write"));
        assert!(said(io::ErrorKind::ReadOnlyFilesystem).starts_with("/mnt/x: "));
    }
}
