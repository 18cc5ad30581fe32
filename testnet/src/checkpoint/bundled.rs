//! The model and the scenarios that are embedded in the binary.
//!
//! Nodes read a model from disk, so it is unpacked into the user's cache folder on first use. The folder is named after
//! the contents, so different builds can share the cache. Files appear atomically, and damaged ones are replaced.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context, Result};
use coel_weights::input::target;

/// Nodes name a model after its folder; this is the name that it has in the repository.
const FOLDER_NAME: &str = "fixture";

macro_rules! scenarios {
    ($($name:literal,)*) => {
        &[$(($name, include_str!(concat!("../../scenarios/", $name, ".toml")))),*]
    };
}

/// The name and text of each file in `testnet/scenarios`.
pub const SCENARIOS: &[(&str, &str)] = scenarios![
    "bad-disks",
    "busy-laptop",
    "domain-shift",
    "dying-host",
    "end-edge-cloud",
    "join-and-leave",
    "partition",
    "power-cuts",
    "short",
    "slow-link",
    "slow-wifi",
    "two-nats",
    "two-sites",
    "unequal-machines",
    "worsening-link",
];

/// The folder of the bundled model, unpacked if necessary.
pub fn model() -> Result<PathBuf> {
    static UNPACKED: OnceLock<PathBuf> = OnceLock::new();
    if let Some(folder) = UNPACKED.get() {
        return Ok(folder.clone());
    }
    let cache = coel_os::folders::cache()
        .context("cannot unpack the bundled model: set HOME or XDG_CACHE_HOME to an absolute path")?;
    let folder = unpack(coel_bundled::FILES, &cache).with_context(|| {
        format!("cannot unpack the bundled model into {}; set XDG_CACHE_HOME to a writable folder", cache.display())
    })?;
    Ok(UNPACKED.get_or_init(|| folder).clone())
}

/// Writes those of `files` that are missing or different below `cache`, and returns their folder.
fn unpack(files: &[(&str, &[u8])], cache: &Path) -> io::Result<PathBuf> {
    let mut digest = blake3::Hasher::new();
    for (name, contents) in files {
        digest.update(name.as_bytes()).update(blake3::hash(contents).as_bytes());
    }
    let folder = cache.join("coel/bundled").join(&digest.finalize().to_hex()[..16]).join(FOLDER_NAME);
    for (name, contents) in files {
        let path = folder.join(name);
        let is_intact = || fs::read(&path).is_ok_and(|found| found == *contents);
        if is_intact() {
            continue;
        }
        target::create_folder(path.parent().unwrap_or(&folder))?;
        // Create the temporary file outside the model's folder, which another process may be reading.
        let mut file = tempfile::NamedTempFile::new_in(folder.parent().unwrap_or(cache))?;
        file.write_all(contents)?;
        crate::system::linux::set_mode(file.path(), 0o644)?;
        // If another process was faster, keep its file: a node may have registered it already.
        if let Err(taken) = file.persist_noclobber(&path)
            && !is_intact()
        {
            taken.file.persist(&path)?;
        }
    }
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const FILES: &[(&str, &[u8])] = &[("config.json", b"{}"), ("golden/chat.txt", b"hello")];

    /// The paths of the files below `folder`, relative to it.
    fn files_in(folder: &Path) -> BTreeSet<PathBuf> {
        let below = |entry: fs::DirEntry| match entry.path().is_dir() {
            true => files_in(&entry.path()).iter().map(|path| Path::new(&entry.file_name()).join(path)).collect(),
            false => vec![entry.file_name().into()],
        };
        fs::read_dir(folder).unwrap().map(Result::unwrap).flat_map(below).collect()
    }

    #[test]
    fn every_file_in_the_repository_is_embedded() {
        let package = Path::new(env!("CARGO_MANIFEST_DIR"));
        assert_eq!(files_in(&model().unwrap()), files_in(&package.join("../model/fixture")));
        let scenarios = SCENARIOS.iter().map(|(name, _)| format!("{name}.toml")).chain(["README.md".into()]);
        assert_eq!(scenarios.map(PathBuf::from).collect::<BTreeSet<_>>(), files_in(&package.join("scenarios")));
    }

    #[test]
    fn damaged_files_are_replaced_and_intact_ones_are_kept() {
        let cache = tempfile::tempdir().unwrap();
        let folder = unpack(FILES, cache.path()).unwrap();
        let inode = || coel_os::file::Stamp::of(&folder.join("config.json")).unwrap().inode;
        let before = inode();
        fs::write(folder.join("golden/chat.txt"), "jello").unwrap();
        assert_eq!(unpack(FILES, cache.path()).unwrap(), folder);
        assert_eq!(fs::read(folder.join("golden/chat.txt")).unwrap(), b"hello");
        assert_eq!(inode(), before);
        assert_eq!(files_in(cache.path()).len(), 2);
    }

    #[test]
    fn different_contents_get_different_folders() {
        let cache = tempfile::tempdir().unwrap();
        let other: &[(&str, &[u8])] = &[("config.json", b"[]"), FILES[1]];
        assert_ne!(unpack(FILES, cache.path()).unwrap(), unpack(other, cache.path()).unwrap());
    }
}
