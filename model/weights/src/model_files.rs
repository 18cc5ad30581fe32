//! Which files of a checkpoint folder, other than weights, belong to the model.

use std::path::{Path, PathBuf};

/// The files beside the weights that belong to a model, if present, in this order.
pub const FILES: [&str; 5] =
    ["config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja"];

/// The files of `dir` that belong to a model beside its weights, as (name, path).
pub fn files_beside(dir: &Path) -> Vec<(String, PathBuf)> {
    let present = FILES.iter().map(|name| (name.to_string(), dir.join(name)));
    present.filter(|(_, path)| path.is_file()).collect()
}
