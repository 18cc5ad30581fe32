//! Finds and maps weight files without interpreting them, for models that are not decoders.

use std::path::{Path, PathBuf};

use super::{gguf_file, io_error, reject_placeholder};
use crate::{error::LoadError, gguf, memory::WeightBytes};

/// The shards of the GGUF model that a file or folder names. `None` for a safetensors checkpoint.
pub fn gguf_paths(path: &Path) -> Result<Option<Vec<PathBuf>>, LoadError> {
    Ok(gguf_file(path)?.map(|file| gguf::shard_paths(&file)))
}

/// Maps each file, and pairs it with its name for messages.
pub fn map_files(paths: &[PathBuf]) -> Result<Vec<(String, WeightBytes)>, LoadError> {
    let map = |path: &PathBuf| {
        reject_placeholder(&path.file_name().unwrap_or_default().to_string_lossy(), path)?;
        Ok((path.display().to_string(), WeightBytes::map(path).map_err(|source| io_error(path, source))?))
    };
    paths.iter().map(map).collect()
}
