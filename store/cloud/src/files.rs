//! Lists and validates a repository's files: their number is bounded, and no name escapes the folder.

use crate::error::Problem;
use crate::location::is_inside;
use crate::names::INDEX;
use coel_os::path::canonicalize;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{MAIN_SEPARATOR, Path};

/// Maximum number of files in a repository.
pub(crate) const FILES_MAX: usize = 20_000;
/// Maximum size of a checkpoint's shard index.
pub(crate) const INDEX_BYTES_MAX: u64 = 64 << 20;

/// A file of a repository.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct File {
    /// The slash-separated path within the repository.
    pub name: String,
    /// Size in bytes.
    pub bytes: u64,
}

/// Refuses a listing of more than [`FILES_MAX`] files.
pub(crate) fn check_count(files: usize) -> Result<(), Problem> {
    if files > FILES_MAX {
        return Err(Problem::Malformed(format!("there are more than {FILES_MAX} files; name the folder of one model")));
    }
    Ok(())
}

/// Validates a listing, sorts it by name and removes duplicates.
pub(crate) fn checked(mut files: Vec<File>) -> Result<Vec<File>, Problem> {
    check_count(files.len())?;
    if let Some(file) = files.iter().find(|file| !is_inside(&file.name)) {
        return Err(Problem::UnsafeName(file.name.clone()));
    }
    files.sort();
    files.dedup_by(|one, other| one.name == other.name);
    Ok(files)
}

/// The weight files that a checkpoint's index names.
pub(crate) fn shards(index: &[u8]) -> Result<BTreeSet<String>, Problem> {
    #[derive(Deserialize)]
    struct Index {
        weight_map: BTreeMap<String, String>,
    }
    let malformed = |cause: &dyn std::fmt::Display| Problem::Malformed(format!("{INDEX} cannot be read: {cause}"));
    let index = coel_os::text::decode(index).map_err(|error| malformed(&error))?;
    let index: Index = serde_json::from_str(&index).map_err(|error| malformed(&error))?;
    Ok(index.weight_map.into_values().collect())
}

/// The sizes of a folder's readable files by relative path, recursively. Enters no more subfolders once the total
/// exceeds [`FILES_MAX`], and enters none twice, because links may form cycles.
pub(crate) fn files_below(folder: &Path) -> BTreeMap<String, u64> {
    let mut found = BTreeMap::new();
    let mut entered = BTreeSet::new();
    let mut folders = VecDeque::from([folder.to_owned()]);
    while let Some(one) = folders.pop_front().filter(|_| found.len() <= FILES_MAX) {
        if !entered.insert(canonicalize(&one).unwrap_or_else(|_| one.clone())) {
            continue;
        }
        for entry in std::fs::read_dir(one).into_iter().flatten().flatten() {
            let path = entry.path();
            // Follow symlinks, which make up a cached snapshot.
            match std::fs::metadata(&path) {
                // Links come last, so that a folder is listed under its own name.
                Ok(data) if data.is_dir() && path.is_symlink() => folders.push_back(path),
                Ok(data) if data.is_dir() => folders.push_front(path),
                Ok(data) if data.is_file() => {
                    let name = path.strip_prefix(folder).ok().and_then(Path::to_str);
                    found.extend(name.map(|name| (name.replace(MAIN_SEPARATOR, "/"), data.len())));
                }
                // Reading a pipe would block.
                Ok(_) | Err(_) => {}
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[cfg(unix)]
    #[test]
    fn each_folder_is_listed_once_whatever_links_lead_to_it() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("real")).unwrap();
        std::fs::write(dir.path().join("real/file"), "1").unwrap();
        for (link, target) in [("a", "."), ("b", "."), ("latest", "real"), ("real/up", "..")] {
            coel_os::file::link_folder(target, dir.path().join(link)).unwrap();
        }
        assert_eq!(files_below(dir.path()), [("real/file".to_owned(), 1)].into());
    }

    #[test]
    fn a_listing_with_a_name_that_leaves_the_folder_is_refused() {
        let file = |name: &str| File { name: name.into(), bytes: 1 };
        assert_eq!(checked(vec![file("b"), file("a"), file("b")]), Ok(vec![file("a"), file("b")]));
        assert_eq!(checked(vec![file("a"), file("../b")]), Err(Problem::UnsafeName("../b".into())));
        assert_matches!(checked(vec![file("a"); FILES_MAX + 1]), Err(Problem::Malformed(_)));
    }
}
