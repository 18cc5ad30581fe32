//! Closes a data folder to the machine's other users.

use std::fs;
use std::path::Path;

use coel_os::access::{is_common, is_private, make_private};

/// The subfolders of a data folder, apart from logs. A file system puts `lost+found` at its root.
const SUBFOLDERS: [&str; 11] = [
    "blobs",
    "cache",
    "chats",
    "cloud",
    "damaged-index",
    "index",
    "lost+found",
    "partial",
    "removed-adapters",
    "sums",
    "training",
];
/// How the names of archived logs begin.
const ARCHIVES: [&str; 3] = ["log-of-", "former-log", "damaged-log"];
/// The files that earlier releases left open at the top of a data folder. A final `*` stands for any text.
const FILES: [&str; 27] = [
    "ballast",
    "cache-cleared",
    "cache-cleared-models",
    "codex-models-*",
    "coel.log*",
    "coel.predictor*",
    "disks.cbor",
    "fingerprint",
    "formats.json",
    "had-api-key",
    "joining",
    "key-uses.json",
    "left",
    "listening.json",
    "lock",
    "model-encoder-*",
    "model-files-*",
    "model-record-*",
    "model-rungs-*",
    "models-scanned",
    "node.json",
    "q8-hints",
    "readmitted.json",
    "removed.json",
    "settings.json",
    "unregistered-*",
    "welcome.json",
];

/// Takes away other users' access to the data folder `dir` and to its logs.
///
/// A folder that has other uses, such as `/tmp` or the root of a disk, must stay open. There, only a node's own
/// files and subfolders are closed. A failure is only a warning, because some file systems have no permissions.
pub fn make_data_private(dir: &Path) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let (folders, files): (Vec<_>, Vec<_>) = entries.partition(|path| path.is_dir());
    let (own, others): (Vec<_>, Vec<_>) = folders.into_iter().partition(|path| is_own(path));
    // Before a node's first start, a subfolder such as `cache` is another program's.
    if dir.join("identity.key").exists() || own.contains(&dir.join("log")) {
        own.iter().filter(|path| !path.ends_with("lost+found")).for_each(|path| close(path));
        files.iter().filter(|path| is_own_file(path)).for_each(|path| close(path));
    }
    if others.is_empty() && !is_common(dir) {
        close(dir);
    } else if !is_private(dir).unwrap_or(false) {
        tracing::warn!(
            data = %dir.display(),
            "the data folder has other uses, so it stays open, and other users can list the node's files; \
             give the node a folder of its own"
        );
    }
}

fn is_own(folder: &Path) -> bool {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let is_log = name == "log" || ARCHIVES.iter().any(|start| name.starts_with(start));
    // An unrelated `log` folder has no database.
    SUBFOLDERS.contains(&&*name) || (is_log && folder.join("db").exists())
}

fn is_own_file(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    // An interrupted replacement leaves a temporary file, which the next one reuses.
    let name = name.trim_end_matches(".tmp");
    let is_listed = FILES.iter().any(|own| own.strip_suffix('*').map_or(name == *own, |start| name.starts_with(start)));
    // Another user may have placed a link here.
    is_listed && !file.is_symlink()
}

fn close(path: &Path) {
    if !is_private(path).unwrap_or(false)
        && let Err(error) = make_private(path)
    {
        tracing::warn!(path = %path.display(), %error, "other users can read this, and that cannot be changed");
    }
}

#[cfg(test)]
mod tests {
    #[cfg(unix)]
    #[test]
    fn a_data_folder_is_closed_unless_it_has_other_uses() {
        use std::os::unix::fs::PermissionsExt;

        use super::*;

        for (mode, file, subfolder, expected) in [
            (0o755, "coel.toml", "lost+found", [true, false]),
            (0o755, "identity.key", "blobs", [true, true]),
            (0o1777, "identity.key", "blobs", [false, true]),
            (0o1777, "coel.toml", "cache", [false, false]),
            (0o755, "identity.key", "photos", [false, false]),
            (0o755, "identity.key", "log", [false, false]),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let paths = [dir.path().to_owned(), dir.path().join(subfolder)];
            fs::create_dir(&paths[1]).unwrap();
            fs::write(paths[0].join(file), "").unwrap();
            for (path, mode) in paths.iter().zip([mode, 0o755]) {
                fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
            }
            make_data_private(dir.path());
            assert_eq!(paths.map(|path| is_private(&path).unwrap()), expected, "{mode:o} {subfolder}");
        }

        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("photos")).unwrap();
        let names = ["identity.key", "settings.json.tmp", "model-record-01.cbor", "lock", "lock.txt", "notes"];
        let files = names.map(|name| dir.path().join(name));
        for file in &files {
            fs::write(file, "").unwrap();
            fs::set_permissions(file, PermissionsExt::from_mode(0o644)).unwrap();
        }
        std::os::unix::fs::symlink("notes", dir.path().join("left")).unwrap();
        make_data_private(dir.path());
        let closed = files.map(|file| is_private(&file).unwrap());
        assert_eq!(closed[1..], [true, true, true, false, false]);
    }
}
