//! Emulates the effect of a power cut on the data folder of a real process.
//!
//! `power_cut.c` is preloaded into the process and records the durable state in a shadow folder: each file's content
//! and each folder's entries as of their last sync. A cut leaves a seeded random state between that and the current
//! files. A file keeps some of its unsynced pages, and perhaps its new length. A folder has either all old or all new
//! entries, because a file system orders these changes.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{Error, ErrorKind, Result};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

use coel_os::file::Stamp;
use rand::{Rng, RngExt};

/// The unit in which unsynced writes are kept or lost.
const PAGE: usize = 4096;
const SOURCE: &str = include_str!("power_cut.c");

/// Compiles the preload library into `folder`.
///
/// # Errors
/// No C compiler, or an I/O error.
pub fn compile(folder: &Path) -> Result<PathBuf> {
    crate::system::linux::require("emulating power cuts")?;
    let source = folder.join("power_cut.c");
    let library = folder.join("power_cut.so");
    fs::write(&source, SOURCE)?;
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-O2", "-Wall", "-Werror", "-o"]).arg(&library).arg(&source).arg("-ldl");
    let compiled = compiler.output().map_err(|error| Error::new(error.kind(), format!("cannot run cc: {error}")))?;
    if !compiled.status.success() {
        let stderr = String::from_utf8_lossy(&compiled.stderr);
        return Err(Error::other(format!("cc failed to compile {}: {stderr}", source.display())));
    }
    Ok(library)
}

/// Identifies a file across renames, by inode and creation time.
type Key = String;

fn key(path: &Path) -> Result<Key> {
    let born =
        path.metadata()?.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    Ok(format!("{}-{}.{:09}", Stamp::of(path)?.inode, born.as_secs(), born.subsec_nanos()))
}

struct Entry {
    is_folder: bool,
    key: Key,
    name: OsString,
}

impl Entry {
    /// Parses a line of a shadow listing: `KIND KEY NAME`, where `KIND` is `d` for a folder.
    fn parse(line: &[u8]) -> Option<Self> {
        let mut parts = line.splitn(3, |byte| *byte == b' ');
        let kind = parts.next()?;
        let key = parts.next()?;
        let name = parts.next()?;
        let key = String::from_utf8(key.into()).ok()?;
        Some(Self { is_folder: kind == b"d", key, name: coel_os::path::from_bytes(name).into() })
    }
}

/// Files and folders with their content.
#[derive(Default)]
struct Content {
    files: BTreeMap<Key, Vec<u8>>,
    folders: BTreeMap<Key, Vec<Entry>>,
}

impl Content {
    /// Reads the current state of `folder`, recursively.
    fn of(folder: &Path) -> Result<Self> {
        let mut content = Self::default();
        content.add(folder)?;
        Ok(content)
    }

    fn add(&mut self, folder: &Path) -> Result<()> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let path = entry.path();
            let metadata = entry.metadata()?;
            let is_folder = metadata.is_dir();
            if is_folder {
                self.add(&path)?;
            } else if metadata.is_file() {
                self.files.insert(key(&path)?, fs::read(&path)?);
            } else {
                // Sockets have no content on disk.
                continue;
            }
            entries.push(Entry { is_folder, key: key(&path)?, name: entry.file_name() });
        }
        self.folders.insert(key(folder)?, entries);
        Ok(())
    }

    /// Reads the durable state from a shadow folder.
    fn read(shadow: &Path) -> Result<Self> {
        let read_all = |kind: &str| -> Result<BTreeMap<Key, Vec<u8>>> {
            let mut contents = BTreeMap::new();
            for entry in fs::read_dir(shadow.join(kind))? {
                let entry = entry?;
                contents.insert(entry.file_name().to_string_lossy().into_owned(), fs::read(entry.path())?);
            }
            Ok(contents)
        };
        let files = read_all("files")?;
        let mut folders = BTreeMap::new();
        for (key, listing) in read_all("names")? {
            let lines = listing.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
            let Some(entries) = lines.map(Entry::parse).collect::<Option<Vec<_>>>() else {
                return Err(Error::new(ErrorKind::InvalidData, format!("corrupt shadow listing of folder {key}")));
            };
            folders.insert(key, entries);
        }
        Ok(Self { files, folders })
    }

    /// The inverse of [`Self::read`]. `shadow` must be empty.
    fn write(&self, shadow: &Path) -> Result<()> {
        for kind in ["files", "names"] {
            fs::create_dir_all(shadow.join(kind))?;
        }
        for (key, bytes) in &self.files {
            fs::write(shadow.join("files").join(key), bytes)?;
        }
        for (key, entries) in &self.folders {
            let mut text = Vec::new();
            for Entry { is_folder, key, name } in entries {
                let kind = if *is_folder { 'd' } else { 'f' };
                text.extend(format!("{kind} {key} ").into_bytes());
                text.extend(name.as_encoded_bytes());
                text.push(b'\n');
            }
            fs::write(shadow.join("names").join(key), text)?;
        }
        Ok(())
    }
}

/// The emulated disk of one process's data folder.
#[derive(Debug)]
pub struct Disk {
    data: PathBuf,
    shadow: PathBuf,
}

impl Disk {
    /// The disk of `folder/data`. `folder` must exist.
    ///
    /// # Errors
    /// An I/O error.
    pub fn of(folder: &Path) -> Result<Self> {
        let folder = folder.canonicalize()?;
        Ok(Self { data: folder.join("data"), shadow: folder.join("shadow") })
    }

    /// Marks the current contents as durable. Creates the data folder if it is missing.
    ///
    /// # Errors
    /// An I/O error.
    pub fn settle(&self) -> Result<()> {
        fs::create_dir_all(&self.data)?;
        match fs::remove_dir_all(&self.shadow) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        Content::of(&self.data)?.write(&self.shadow)
    }

    /// The environment variables that preload `library` into a process on this disk.
    pub fn env(&self, library: &Path) -> Vec<(OsString, OsString)> {
        let variables =
            [("LD_PRELOAD", library), ("COEL_POWER_CUT_DATA", &self.data), ("COEL_POWER_CUT_SHADOW", &self.shadow)];
        variables.map(|(name, path)| (name.into(), path.into())).into()
    }

    /// Replaces the data folder with a possible state after a power cut. Kill the process first.
    ///
    /// # Errors
    /// An I/O error.
    pub fn cut(&self, rng: &mut impl Rng) -> Result<()> {
        let synced = Content::read(&self.shadow)?;
        let later = Content::of(&self.data)?;
        // Sometimes only synced data survives.
        let survival_chance = if rng.random_bool(0.3) { 0.0 } else { rng.random_range(0.0..1.0) };
        let root = key(&self.data)?;
        fs::remove_dir_all(&self.data)?;
        Torn { synced, later, survival_chance, rng }.write(&root, &self.data)?;
        self.settle()
    }
}

/// Builds a state between `synced` and `later`. Each page, file length and folder listing comes from `later` with
/// probability `survival_chance`.
struct Torn<'a, R> {
    synced: Content,
    later: Content,
    survival_chance: f64,
    rng: &'a mut R,
}

impl<R: Rng> Torn<'_, R> {
    /// Draws whether one unsynced change survives.
    fn change_survives(&mut self) -> bool {
        self.rng.random_bool(self.survival_chance)
    }

    fn write(&mut self, folder: &Key, path: &Path) -> Result<()> {
        fs::create_dir(path)?;
        // A deleted folder has no later listing.
        let uses_later_listing = self.change_survives() && self.later.folders.contains_key(folder);
        let source = if uses_later_listing { &mut self.later } else { &mut self.synced };
        for Entry { is_folder, key, name } in source.folders.remove(folder).unwrap_or_default() {
            let path = path.join(name);
            if is_folder {
                self.write(&key, &path)?;
            } else {
                fs::write(path, self.bytes(&key))?;
            }
        }
        Ok(())
    }

    fn bytes(&mut self, file: &Key) -> Vec<u8> {
        let mut bytes = self.synced.files.get(file).cloned().unwrap_or_default();
        let Some(later) = self.later.files.get(file).cloned() else { return bytes };
        // The length is separate metadata, and may be persisted before the content.
        if self.change_survives() {
            bytes.resize(later.len(), 0);
        }
        let end = bytes.len().min(later.len());
        for start in (0..end).step_by(PAGE) {
            if self.change_survives() {
                let stop = end.min(start + PAGE);
                bytes[start..stop].copy_from_slice(&later[start..stop]);
            }
        }
        bytes
    }
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    /// Runs a shell script in the disk's data folder, with the library preloaded.
    fn run(disk: &Disk, library: &Path, script: &str) {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(&disk.data).envs(disk.env(library));
        assert!(shell.status().unwrap().success(), "{script}");
    }

    #[test]
    fn power_cut_keeps_synced_writes_and_may_lose_others() {
        let folder = tempfile::tempdir().unwrap();
        let library = compile(folder.path()).unwrap();
        let (mut kept_old, mut kept_new) = (false, false);
        for seed in 0..24 {
            let root = folder.path().join(seed.to_string());
            fs::create_dir(&root).unwrap();
            let disk = Disk::of(&root).unwrap();
            disk.settle().unwrap();
            let file = |name: &str| fs::read_to_string(disk.data.join(name)).ok();
            // `sync FILE` calls fsync on it.
            run(&disk, &library, "printf old > a; printf old > b; mkdir c; printf in > c/d; sync a b c/d c .");
            run(&disk, &library, "printf new > a; mv b e; printf new > f; sync f");
            disk.cut(&mut SmallRng::seed_from_u64(seed)).unwrap();
            assert_eq!(file("c/d").as_deref(), Some("in"));
            assert!(matches!(file("a").as_deref(), Some("old" | "new")), "seed {seed}: {:?}", file("a"));
            match [file("b"), file("e"), file("f")] {
                [Some(old), None, None] => kept_old |= old == "old",
                [None, Some(old), Some(new)] => kept_new |= old == "old" && new == "new",
                names => panic!("seed {seed}: half of the changes of a folder: {names:?}"),
            }
            run(&disk, &library, "printf last > a; printf last > c/g; sync a c/g c");
            disk.cut(&mut SmallRng::seed_from_u64(seed)).unwrap();
            assert_eq!([file("a"), file("c/g")], [Some("last".into()), Some("last".into())]);
        }
        assert!(kept_old && kept_new, "some cuts keep a rename, and some do not");
    }
}
