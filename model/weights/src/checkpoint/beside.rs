//! Reads the files beside a checkpoint's weights, within their limits.

use std::path::PathBuf;

use super::io_error;
use crate::{
    error::LoadError,
    model_files::{
        limits::{TEMPLATES_MAX, read_model_file},
        template_name,
    },
};

/// The content of each of these files, which [`files_beside`](super::files_beside) has listed.
pub fn read_model_files(files: Vec<(String, PathBuf)>) -> Result<Vec<(String, Vec<u8>)>, LoadError> {
    let mut templates = files.iter().filter(|(name, _)| template_name(name).is_some());
    if let Some((_, path)) = templates.nth(TEMPLATES_MAX) {
        let folder = path.parent().unwrap_or(path).display().to_string();
        return Err(LoadError::invalid(&folder, format!("it has more than {TEMPLATES_MAX} chat templates, the limit")));
    }
    let mut contents = Vec::new();
    for (name, path) in files {
        let bytes = read_model_file(&name, &path).map_err(|source| io_error(&path, source))?;
        contents.push((name, bytes));
    }
    Ok(contents)
}
