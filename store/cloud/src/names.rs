//! The fixed file names of a safetensors checkpoint.

pub(crate) const CONFIG: &str = "config.json";
pub(crate) const INDEX: &str = "model.safetensors.index.json";
pub(crate) const TOKENIZER: &str = "tokenizer.json";
/// Kimi has this in place of [`TOKENIZER`].
pub(crate) const TIKTOKEN: &str = "tiktoken.model";
pub(crate) const SINGLE: &str = "model.safetensors";
