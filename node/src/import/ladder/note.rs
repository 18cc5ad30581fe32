//! The importing node's local record of a ladder: the paths of local rungs, and the rung list for a restore.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use coel_store::{Ladder, Manifest, ModelId, Rung, cbor, replace_file};
use coel_weights::checkpoint::Checkpoint;
use coel_weights::slicing::SourceFiles;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::error::LadderError;
use crate::catalog::imports::rungs_path;
use crate::import::ImportError;

/// Size limit of the file. A log entry holds the same rungs and has the same limit.
const BYTES_MAX: usize = 4 << 20;

/// A local GGUF file, and its state at the time it was compared with the other rungs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LocalFile {
    path: PathBuf,
    /// The paths, lengths and modification times of its shards.
    origin: String,
}

impl LocalFile {
    pub fn open(path: &Path) -> Result<(Self, Checkpoint), ImportError> {
        let checkpoint = Checkpoint::open(path)?;
        let shards = SourceFiles::open(checkpoint.weight_files())?;
        Ok((Self { path: path.to_owned(), origin: shards.origin().to_string() }, checkpoint))
    }

    /// Fails if the file has changed, since it could be another model now.
    pub fn reopen(&self) -> Result<Checkpoint, ImportError> {
        let (now, checkpoint) = Self::open(&self.path)?;
        if now != *self {
            return Err(LadderError::FileChanged { path: self.path.clone() }.into());
        }
        Ok(checkpoint)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Note {
    /// The ladder's rungs, without hashes.
    pub rungs: Vec<Rung>,
    /// The local files, by rung name.
    pub files: BTreeMap<String, LocalFile>,
}

impl Note {
    /// Reads the model's note. Returns an empty one if the file is missing or damaged.
    pub fn read(data: &Path, model: ModelId) -> Self {
        let path = rungs_path(data, model);
        let read = std::fs::read(&path).and_then(|bytes| cbor::from_slice(&bytes, BYTES_MAX).map_err(io::Error::other));
        if let Err(error) = &read
            && error.kind() != io::ErrorKind::NotFound
        {
            warn!("{}: {error}; import the model's files again", path.display());
        }
        read.unwrap_or_default()
    }

    pub fn write(&self, data: &Path, model: ModelId) -> Result<(), LadderError> {
        let path = rungs_path(data, model);
        let written = cbor::to_vec(self).map_err(io::Error::other).and_then(|bytes| replace_file(&path, &bytes));
        written.map_err(|cause| LadderError::NoteUnwritten { path, cause })
    }
}

/// Whether `path` is the local file of one of `model`'s additional rungs, and has changed since it was imported.
pub fn is_changed_rung(data: &Path, model: ModelId, path: &Path) -> bool {
    Note::read(data, model).files.values().any(|file| file.path == path && file.reopen().is_err())
}

/// Rebuilds a model's ladder after the log was lost, skipping rungs whose files are missing or changed. Blocking.
pub fn restored(data: &Path, model: ModelId, manifest: &Manifest) -> Option<Ladder> {
    let Note { mut rungs, files } = Note::read(data, model);
    let is_here = |rung: &Rung| files.get(&rung.name).is_some_and(|file| file.reopen().is_ok());
    for rung in rungs.extract_if(.., |rung| !(rung.is_registered || rung.location.is_some() || is_here(rung))) {
        warn!(rung = rung.name, "a rung is not restored, because its file is missing or has changed");
    }
    Ladder::new(rungs).ok().filter(|ladder| ladder.fits(manifest))
}

#[cfg(test)]
mod tests {
    use coel_store::{BlobEntry, PartEntry, Slices};

    use super::*;

    #[test]
    fn a_restore_drops_the_rung_whose_file_has_changed() {
        let (dir, model) = (tempfile::tempdir().unwrap(), ModelId([1; 32]));
        let (data, path) = (dir.path(), dir.path().join("b.gguf"));
        std::fs::copy(concat!(env!("CARGO_MANIFEST_DIR"), "/../model/tests/gguf/granite-moe.gguf"), &path).unwrap();
        let mut manifest = crate::import::registration::describe("any", &BTreeMap::new(), &[], Vec::new());
        manifest.trunk.push(PartEntry { name: "head".into(), slices: Slices::exact_only(BlobEntry::of(b"a")) });
        let names = || restored(data, model, &manifest).map(|it| String::from_iter(it.iter().map(|it| &*it.1.name)));
        assert_eq!(names(), None);

        let mut rungs = Vec::from([("A", 1), ("B", 2), ("C", 3)].map(|(name, bytes)| Rung::new(name, vec![bytes])));
        (rungs[0].is_registered, rungs[2].location) = (true, Some("hf://org/name:c.gguf".into()));
        Note { rungs, files: [("B".into(), LocalFile::open(&path).unwrap().0)].into() }.write(data, model).unwrap();
        assert_eq!(names().unwrap(), "ABC");
        std::fs::File::options().write(true).open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(names().unwrap(), "AC");
    }
}
