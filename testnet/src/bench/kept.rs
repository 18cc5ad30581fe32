//! Saves the data folder of a node that has imported a model, so that later runs skip the import.

use std::path::Path;

use anyhow::{Context, Result};

use crate::cluster::node::clone_data;

/// Copies a stopped node's `data` folder to `kept`, which appears atomically once the copy is complete.
pub(super) fn keep_data(data: &Path, kept: &Path) -> Result<()> {
    let partial = kept.with_extension(std::process::id().to_string());
    clone_data(data, &partial).with_context(|| format!("cannot write {}", partial.display()))?;
    Ok(std::fs::rename(partial, kept)?)
}
