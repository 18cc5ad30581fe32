//! The versions of everything that a data folder stores, in its `formats.json`.
//!
//! Older formats are read without conversion, so an upgrade only has to update this file. That update is atomic, and
//! precedes any write in a newer format. Invariant: [`check`] runs before a database is opened, because opening one
//! modifies it.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use coel_base::system;
use coel_placement::size::Size;
use coel_store::{ENTRY_FORMAT, INDEX_FORMAT, MANIFEST_FORMAT, SNAPSHOT_FORMAT, replace_file};
use coel_weights::input::fault;
use serde::{Deserialize, Serialize};

const FILE_NAME: &str = "formats.json";
const SLICES_FORMAT: u32 = match u32::from_str_radix(coel_weights::slices::FORMAT, 10) {
    Ok(version) => version,
    Err(_) => panic!("the slice format is a number"),
};

/// The newest version of each format that this release reads and writes. `docs/formats.md` lists the files.
const SUPPORTED: [(&str, u32); 6] = [
    ("log", ENTRY_FORMAT),
    ("snapshots", SNAPSHOT_FORMAT),
    ("index", INDEX_FORMAT),
    ("manifests", MANIFEST_FORMAT),
    ("slices", SLICES_FORMAT),
    ("side_files", 1),
];

/// A data folder whose formats cannot be read, recorded or used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FormatsError {
    #[error("{}: {cause}; if no newer release of coel has used this folder, delete that file", .path.display())]
    Unreadable { path: PathBuf, cause: io::Error },
    #[error(
        "the data folder {} was written by a newer release, coel {}: {}. This is coel {}; upgrade it. Nothing was changed",
        .data.display(), .release.escape_debug(), .formats.join("; "), system::release()
    )]
    Newer { data: PathBuf, release: String, formats: Vec<String> },
    #[error(
        "cannot write {}: the disk is full ({free} free). Nothing that was stored is lost; free some space and start again",
        .path.display()
    )]
    DiskFull { path: PathBuf, free: Size },
    #[error("cannot write {}", fault::explain(.path, .cause))]
    Unwritable { path: PathBuf, cause: io::Error },
}

#[derive(Debug, Serialize, Deserialize)]
struct Recorded {
    /// The last release that raised a version.
    release: String,
    formats: BTreeMap<String, u32>,
}

/// `None` for a new folder, or one written by a release that did not record versions.
fn read(data: &Path) -> io::Result<Option<Recorded>> {
    match std::fs::read(data.join(FILE_NAME)) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Refuses a folder that a newer release has written. Changes nothing.
pub(crate) fn check(data: &Path) -> Result<(), FormatsError> {
    let recorded = match read(data) {
        Ok(Some(recorded)) => recorded,
        Ok(None) => return Ok(()),
        // Ignore these errors here. A command that needs the folder will hit them again, and give more specific advice.
        Err(error) if error.kind() == ErrorKind::PermissionDenied || !data.is_dir() => return Ok(()),
        Err(cause) => return Err(FormatsError::Unreadable { path: data.join(FILE_NAME), cause }),
    };
    let supported = BTreeMap::from(SUPPORTED);
    let newer = recorded.formats.iter().filter_map(|(name, version)| match supported.get(name.as_str()) {
        Some(known) if version <= known => None,
        Some(known) => Some(format!("{name} format {version}, supported up to {known}")),
        None => Some(format!("unknown format {name:?}")),
    });
    let newer: Vec<_> = newer.collect();
    if newer.is_empty() {
        return Ok(());
    }
    Err(FormatsError::Newer { data: data.to_owned(), release: recorded.release, formats: newer })
}

/// Records that this release is about to write to the folder. The caller holds the folder's lock.
pub(crate) fn record(data: &Path) -> Result<(), FormatsError> {
    check(data)?;
    let formats = SUPPORTED.map(|(name, version)| (name.to_owned(), version)).into();
    if read(data).ok().flatten().is_some_and(|recorded| recorded.formats == formats) {
        return Ok(());
    }
    let path = data.join(FILE_NAME);
    let recorded = Recorded { release: system::release().into(), formats };
    let bytes = serde_json::to_vec_pretty(&recorded).expect("versions are plain data");
    replace_file(&path, &bytes).map_err(|cause| match coel_store::free_disk_bytes(data) {
        Ok(free) if cause.kind() == ErrorKind::StorageFull => FormatsError::DiskFull { path, free: Size(free) },
        _ => FormatsError::Unwritable { path, cause },
    })
}

#[cfg(test)]
mod tests {
    use coel_store::ENTRY_FORMAT;

    use super::*;

    #[test]
    fn older_folders_are_recorded_and_newer_ones_refused_unchanged() {
        let folder = tempfile::tempdir().unwrap();
        let (data, path) = (folder.path(), folder.path().join(FILE_NAME));
        record(data).unwrap();
        assert_eq!(read(data).unwrap().unwrap().formats["log"], ENTRY_FORMAT);
        std::fs::write(&path, r#"{"release": "0.0.1", "formats": {"log": 1}}"#).unwrap();
        record(data).unwrap();
        assert_eq!(read(data).unwrap().unwrap().formats.len(), SUPPORTED.len());
        for (content, cause) in [
            (r#"{"release": "9\u001b", "formats": {"index": 99}}"#, "coel 9\\u{1b}: index format 99, supported up to"),
            (r#"{"release": "9", "formats": {"adapters": 1}}"#, "unknown format \"adapters\""),
            ("{", "delete that file"),
        ] {
            std::fs::write(&path, content).unwrap();
            let refused = record(data).unwrap_err().to_string();
            assert!(refused.contains(cause), "{refused}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), content);
        }
    }
}
