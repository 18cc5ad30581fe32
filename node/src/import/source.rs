//! The path and the default name of a checkpoint on this machine.

use std::io;
use std::path::{Path, PathBuf};

use coel_cloud::Location;
use coel_os::path::canonicalize;
use coel_weights::checkpoint::folder_of;
use coel_weights::hub_cache;

/// The canonical path of a checkpoint. For a GGUF file, only the folder is resolved. In the Hugging Face cache the file
/// is a symlink to a blob, and the link's name is needed to find the other shards.
pub(super) fn canonical(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(folder_of(path))?;
    match path.parent().zip(path.file_name()).filter(|_| path.is_file()) {
        Some((folder, name)) => Ok(canonicalize(folder)?.join(name)),
        None => canonicalize(path),
    }
}

/// The default name of the model in a local folder or GGUF file.
pub fn default_name(path: &Path) -> Option<String> {
    let path = canonical(path).unwrap_or_else(|_| path.to_owned());
    let own = path.file_name().map(|name| name.to_string_lossy().into_owned());
    if !path.is_file() {
        return hub_cache::repository(&path).or(own);
    }
    // The file may be directly in a Hugging Face snapshot folder, or in a subfolder for its quantization.
    let cached = path.ancestors().skip(1).take(2).find_map(|snapshot| {
        let repository: Location = format!("hf://{}", hub_cache::repository(snapshot)?).parse().ok()?;
        Some(repository.with_gguf(path.strip_prefix(snapshot).ok()?.to_str()?))
    });
    Some(cached.unwrap_or_else(|| path.into()).model_name())
}
