//! Lists the data files below a folder. Each subfolder is entered once, whatever links lead to it.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
};

use coel_os::path::canonicalize;
use coel_weights::input::{bytes::check_regular, fault, target::is_clutter};

use super::{Dataset, SkipReason, files::kind, splits::Kind};

const DEPTH_MAX: usize = 8;

/// The JSON and text files below `folder`, except for `other_uses`. `dataset` gets the problems and the skipped files.
pub(super) fn list(dataset: &mut Dataset, folder: &Path, other_uses: &[PathBuf]) -> Vec<(PathBuf, Kind)> {
    let root = real(folder);
    let mut walk = Walk { dataset, other_uses, entered: [root.clone()].into(), root, files: Vec::new() };
    walk.enter(folder, 0);
    walk.files
}

/// All paths but those of `files` are canonical.
struct Walk<'a> {
    dataset: &'a mut Dataset,
    other_uses: &'a [PathBuf],
    root: PathBuf,
    entered: BTreeSet<PathBuf>,
    files: Vec<(PathBuf, Kind)>,
}

impl Walk<'_> {
    fn enter(&mut self, folder: &Path, depth: usize) {
        if depth > DEPTH_MAX {
            return self.dataset.refuse(folder, &format!("it is more than {DEPTH_MAX} folders deep"));
        }
        let entries = fs::read_dir(folder).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        let mut paths: Vec<PathBuf> = match entries {
            Ok(paths) => paths,
            Err(error) => return self.dataset.refuse(folder, &fault::cause(folder, &error)),
        };
        paths.sort();
        for path in paths {
            let target = real(&path);
            if is_hidden(path.file_name().unwrap_or_default()) || is_output(&path) || self.other_uses.contains(&target)
            {
                continue;
            }
            if path.is_dir() {
                let is_alias = path.is_symlink() && self.is_listed_by_its_own_name(&target);
                if !is_alias && self.entered.insert(target) {
                    self.enter(&path, depth + 1);
                } else {
                    self.skip(&path, SkipReason::Repeated);
                }
                continue;
            }
            match kind(&path).filter(|_| check_regular(&path).is_ok()) {
                Some(kind) => self.files.push((path, kind)),
                None => self.skip(&path, SkipReason::OtherKind),
            }
        }
    }

    /// A link to such a folder is skipped, because the folder's own name decides its split.
    fn is_listed_by_its_own_name(&self, folder: &Path) -> bool {
        folder.strip_prefix(&self.root).is_ok_and(|inside| !inside.iter().any(is_hidden))
    }

    fn skip(&mut self, path: &Path, why: SkipReason) {
        self.dataset.skipped.push((path.display().to_string(), why));
    }
}

fn real(path: &Path) -> PathBuf {
    canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

fn is_hidden(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(b".") || name == "__MACOSX" || is_clutter(name)
}

/// Whether `folder` is an adapter or the working folder of a run, which `coel train . --out DIR` leaves beside the
/// data.
fn is_output(folder: &Path) -> bool {
    let has = |name: &str| folder.join(name).is_file();
    has(coel_adapters::peft::CONFIG_FILE) || (has("lock") && has("loss.svg"))
}
