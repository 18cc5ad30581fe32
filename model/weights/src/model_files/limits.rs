//! Size limits of a checkpoint's small files, which are read whole. `docs/reference/file-limits.md` lists them.

use std::{io, path::Path};

use crate::input::bytes::read_regular;

/// The limit of a chat template. Published ones have up to 155 kB.
pub const TEMPLATE_BYTES_MAX: usize = 1 << 20;
/// The most chat templates of a model. Published models have up to three.
pub const TEMPLATES_MAX: usize = 32;

/// The largest published vocabularies have about 35 MB.
const VOCABULARY_BYTES_MAX: u64 = 128 << 20;
/// The index of a quantized model with a trillion parameters has about 25 MB.
const INDEX_BYTES_MAX: u64 = 64 << 20;
/// Settings grow to a few MB if they list added tokens, or the quantization of each matrix.
const SETTINGS_BYTES_MAX: u64 = 16 << 20;

/// The size limit of the file `name` of a checkpoint.
pub fn model_file_bytes_max(name: &str) -> u64 {
    match name.rsplit('/').next() {
        Some("tokenizer.json" | super::TIKTOKEN) => VOCABULARY_BYTES_MAX,
        _ if name.ends_with(".index.json") => INDEX_BYTES_MAX,
        _ if name.ends_with(".jinja") => TEMPLATE_BYTES_MAX as u64,
        _ => SETTINGS_BYTES_MAX,
    }
}

/// Reads the file `name` of a checkpoint from `path`. The error does not name the path.
pub fn read_model_file(name: &str, path: &Path) -> io::Result<Vec<u8>> {
    read_regular(path, model_file_bytes_max(name))
}
