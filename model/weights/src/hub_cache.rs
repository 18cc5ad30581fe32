//! Resolves paths in the Hugging Face Hub cache.
//!
//! A checkpoint is stored in `models--ORG--NAME/snapshots/COMMIT`, as symlinks into `models--ORG--NAME/blobs`. The only
//! file read here is `refs/main`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::input::bytes::read_regular;

/// The size limit of a ref, which holds a commit's hash.
const REF_BYTES_MAX: u64 = 1 << 10;
/// The prefix of a repository's cache folder.
const PREFIX: &str = "models--";

/// `ORG/NAME` if `dir` is a repository's cache folder or one of its snapshots. Tries `dir` as given, then
/// canonicalized.
pub fn repository(dir: &Path) -> Option<String> {
    named(dir).or_else(|| named(&coel_os::path::canonicalize(dir).ok()?))
}

fn named(dir: &Path) -> Option<String> {
    let name = |dir: &Path| Some(dir.file_name()?.to_str()?.strip_prefix(PREFIX)?.replace("--", "/"));
    let parent = dir.parent().filter(|parent| parent.ends_with("snapshots"));
    name(dir).or_else(|| name(parent?.parent()?)).filter(|name| !name.is_empty())
}

/// Resolves a repository's cache folder to its snapshot. Other folders are returned unchanged.
pub fn checkpoint(dir: &Path) -> PathBuf {
    let snapshots = dir.join("snapshots");
    if dir.join("config.json").exists() || repository(dir).is_none() || !snapshots.is_dir() {
        return dir.to_owned();
    }
    let commit = read_regular(&dir.join("refs/main"), REF_BYTES_MAX).ok();
    let main = commit.and_then(|commit| Some(snapshots.join(coel_os::text::decode(&commit).ok()?.trim())));
    if let Some(main) = main.filter(|snapshot| snapshot.is_dir()) {
        return main;
    }
    let mut entries = fs::read_dir(&snapshots).into_iter().flatten().flatten();
    match (entries.next(), entries.next()) {
        (Some(only), None) => only.path(),
        _ => dir.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_named_after_its_repository() {
        let named = |dir: &str| named(Path::new(dir));
        let hub = "/home/me/.cache/huggingface/hub/models--Qwen--Qwen1.5-MoE-A2.7B";
        assert_eq!(
            named(&format!("{hub}/snapshots/1a758c50ecb6350748b9ce0a99d2352fd9fc11c9")).unwrap(),
            "Qwen/Qwen1.5-MoE-A2.7B"
        );
        assert_eq!(named(hub).unwrap(), "Qwen/Qwen1.5-MoE-A2.7B");
        assert_eq!(named("/models--gpt2/snapshots/abc").unwrap(), "gpt2");
        for other in ["/home/me/models/Qwen", "/home/me/snapshots/abc", "/", "/models--", "/models--a--b/blobs/abc"] {
            assert_eq!(named(other), None, "{other}");
        }
    }

    #[test]
    fn a_repository_folder_resolves_to_its_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("models--org--name");
        let snapshot = |commit: &str| folder.join("snapshots").join(commit);
        assert_eq!(checkpoint(&folder), folder, "nothing is there");
        fs::create_dir_all(snapshot("one")).unwrap();
        assert_eq!(checkpoint(&folder), snapshot("one"));
        fs::create_dir_all(snapshot("two")).unwrap();
        assert_eq!(checkpoint(&folder), folder, "two snapshots and no ref");
        fs::create_dir(folder.join("refs")).unwrap();
        fs::write(folder.join("refs/main"), "two\n").unwrap();
        assert_eq!(checkpoint(&folder), snapshot("two"));
        assert_eq!(checkpoint(&snapshot("one")), snapshot("one"));
        // A path that does not end in the folder's name, like `.` from inside it.
        let inside = folder.join("refs/..");
        assert_eq!(checkpoint(&inside), inside.join("snapshots/two"));
    }
}
