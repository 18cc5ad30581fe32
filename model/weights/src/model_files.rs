//! The files of a checkpoint other than its weights.
//!
//! [`FILES`] are hashed into a model's id, so that list never changes. The [extra files](is_extra) also affect
//! tokenization and chat rendering, but not the id: a checkpoint keeps its id when coel learns to read more of it.

pub mod limits;

use std::fs;
use std::path::{Path, PathBuf};

/// The files that are part of a model's id, if present, in this order.
pub const FILES: [&str; 5] =
    ["config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja"];

/// Kimi's vocabulary. It is read, and is part of the model's id, only if there is no `tokenizer.json`.
pub const TIKTOKEN: &str = "tiktoken.model";

/// The pre-tokenizer regex for that vocabulary. Checkpoints state it only in their Python code.
pub const TIKTOKEN_PATTERN: &str = concat!(
    r"\p{Han}+",
    r"|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}&&[^\p{Han}]]*[\p{Ll}\p{Lm}\p{Lo}\p{M}&&[^\p{Han}]]+",
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)?",
    r"|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}&&[^\p{Han}]]+[\p{Ll}\p{Lm}\p{Lo}\p{M}&&[^\p{Han}]]*",
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)?",
    r"|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
);

/// The settings of a GGUF file that its `generation_config.json` cannot gain, since that is part of the model's id.
pub const GGUF_DEFAULTS: &str = "gguf_defaults.json";

/// The parameters of an Ollama model under the keys of `generation_config.json`, and its messages.
pub const MODELFILE: &str = "modelfile.json";

/// The extra files that have a fixed name.
pub(crate) const EXTRA_FILES: [&str; 5] =
    ["special_tokens_map.json", "added_tokens.json", "chat_template.json", GGUF_DEFAULTS, MODELFILE];

/// The subfolder with named chat templates, each in `NAME.jinja`.
pub const TEMPLATE_DIR: &str = "additional_chat_templates";

/// Whether `name`, relative to the checkpoint's folder, is read but is not part of the model's id. An accepted name
/// never points outside the folder.
pub fn is_extra(name: &str) -> bool {
    EXTRA_FILES.contains(&name) || template_name(name).is_some()
}

/// `NAME` of `additional_chat_templates/NAME.jinja`.
pub fn template_name(file: &str) -> Option<&str> {
    let name = file.strip_prefix(TEMPLATE_DIR)?.strip_prefix('/')?.strip_suffix(".jinja")?;
    let is_plain = !name.is_empty() && !name.contains(|c: char| matches!(c, '/' | '\\') || c.is_control());
    (is_plain && !coel_os::path::is_reserved(name)).then_some(name)
}

/// The files of `dir` that belong to a model beside its weights, as (name, path): [`FILES`], a `tiktoken.model` if that
/// is the tokenizer, then the extra files. A name may begin with [`TEMPLATE_DIR`], so create its parent before writing
/// a copy.
pub fn files_beside(dir: &Path) -> Vec<(String, PathBuf)> {
    let entries = fs::read_dir(dir.join(TEMPLATE_DIR)).into_iter().flatten().flatten();
    let templates = entries.filter_map(|entry| Some(format!("{TEMPLATE_DIR}/{}", entry.file_name().to_str()?)));
    // macOS keeps a file's attributes in `._NAME` on foreign file systems.
    let mut templates: Vec<_> = templates.filter(|name| is_extra(name) && !name.contains("/._")).collect();
    templates.sort();
    let vocabulary = (!dir.join("tokenizer.json").is_file()).then_some(TIKTOKEN);
    let names = FILES.into_iter().chain(vocabulary).chain(EXTRA_FILES).map(str::to_owned).chain(templates);
    let files = names.map(|name| {
        let path = dir.join(&name);
        (name, path)
    });
    files.filter(|(_, path)| path.is_file()).collect()
}
