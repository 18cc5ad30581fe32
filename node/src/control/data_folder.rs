//! Distinguishes an inaccessible data folder from one on which no node runs.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use coel_base::internal::shell_path;
use coel_model::weights::input::fault;
use coel_store::Log;

/// The reason that `data` is inaccessible. `None` if it is accessible or does not exist.
pub(crate) fn unusable_folder(data: &Path) -> Option<String> {
    let path = data.join("node.json");
    let error = File::open(&path).err()?;
    let is_broken_link = |part: &Path| part.components().as_path().is_symlink() && !part.exists();
    let why = match error.kind() {
        ErrorKind::NotFound if !data.ancestors().any(is_broken_link) => return None,
        ErrorKind::PermissionDenied => format!("{}; run this as the node's user", fault::explain(&path, &error)),
        _ => fault::explain(data, &error),
    };
    Some(format!("cannot use the data folder: {why}"))
}

/// The error message for finding no node on `data`.
pub(super) fn no_node(data: &Path) -> String {
    unusable_folder(data).unwrap_or_else(|| {
        let flags = format!("--data {}", shell_path(data));
        let start = if Log::exists(data) {
            format!("start one with `coel up {flags} --detach`")
        } else {
            format!("create a mesh with `coel up {flags} --new --detach`, join one with `coel join INVITE`,")
        };
        format!("no node runs on the data folder {}; {start} or name another folder with --data", data.display())
    })
}
