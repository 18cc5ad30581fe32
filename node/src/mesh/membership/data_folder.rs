//! Distinguishes an inaccessible data folder from one on which no node runs.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use coel_base::shell::shell_path;
use coel_store::Log;
use coel_weights::input::fault;

use super::former_member::FormerMember;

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
pub(crate) fn no_node(data: &Path) -> String {
    if let Some(why) = unusable_folder(data) {
        return why;
    }
    let fact = format!("no node runs on the data folder {}", data.display());
    if let Some(former) = FormerMember::of(data) {
        return format!("{fact}, because {former}");
    }
    let flags = format!("--data {}", shell_path(data));
    let start = if Log::exists(data) {
        format!("start one with `coel up {flags} --detach`")
    } else {
        format!("create a mesh with `coel up {flags} --new --detach`, join one with `coel join INVITE`,")
    };
    format!("{fact}; {start} or name another folder with --data")
}

/// The error message for a folder that is in no mesh.
pub(crate) fn no_mesh(data: &Path) -> String {
    let fact = format!("the data folder {} belongs to no mesh", data.display());
    match FormerMember::of(data) {
        Some(former) => format!("{fact}, because {former}"),
        None => format!("{fact} yet; create one with `coel up --new`, or join one with `coel join INVITE`"),
    }
}
