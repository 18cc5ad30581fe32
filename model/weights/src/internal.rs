//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use crate::checkpoint::beside::read_model_files;
pub use crate::checkpoint::stored::{gguf_paths, map_files};
pub use crate::checkpoint::unused::UnusedTensor;
pub use crate::gguf::config::error::ArchitectureError as GgufArchitectureError;
pub use crate::gguf::keys::Keys as GgufKeys;
pub use crate::gguf::metadata::KeyError as GgufKeyError;
pub use crate::gguf::model::{check_gguf_architecture, gguf_tensors, gguf_tensors_where, is_embedder_gguf};
pub use crate::gguf::tokenizer::{embedder::embedder_tokenizer, error::TokenizerError as GgufTokenizerError};
pub use crate::input::bytes::{check_regular, read_bytes, read_regular, too_long};
pub use crate::layer_weights::blank::blank_expert;
pub use crate::layer_weights::modules::{Cut, cuts, modules, rearranged_weights};
pub use crate::layer_weights::token_experts::token_experts;
pub use crate::layout::{
    head::head_tensors,
    roles::{PoolRoles, StreamRoles},
    tables::{table_layer, table_shards},
};
pub use crate::model_files::limits::{TEMPLATE_BYTES_MAX, TEMPLATES_MAX, model_file_bytes_max, read_model_file};
pub use crate::mtp::{MTP_PART, MtpSpec};
pub use crate::ngram_table::NgramTable;
pub use crate::slices::format::is_on_disk;
pub use crate::slicing::tee::digest_part;
pub use coel_os::mapping::Resident;

use std::path::Path;

use crate::{
    checkpoint::Checkpoint, config::ModelSpec, error::LoadError, memory::WeightBytes, parts::Part, tensors::Tensors,
};

/// Reads and validates the `config.json` of a folder.
pub fn read_spec(dir: &Path) -> Result<ModelSpec, LoadError> {
    crate::checkpoint::read_spec(dir)
}

/// The message of `error` without the `path` that [`at`](crate::input::fault::at) added, for a caller that names the
/// path itself. Any other error keeps its whole message.
pub fn without_path(path: &Path, error: &std::io::Error) -> String {
    crate::input::fault::without_path(path, error)
}

/// Like [`parse_text`](crate::input::json::parse_text), for one record of a file, whose line the caller reports.
pub fn parse_json_record<T: serde::de::DeserializeOwned>(json: &str) -> Result<T, serde_json::Error> {
    crate::input::json::parse_record(json)
}

/// Whether the message of `error` names `path`, or a file in that folder.
pub fn load_error_names(error: &LoadError, path: &Path) -> bool {
    error.names(path)
}

/// Whether the model is the `text_config` of a multimodal model.
pub fn is_wrapped(spec: &ModelSpec) -> bool {
    spec.is_wrapped
}

/// Maps a tensor's `name` in a part to its name in an exported checkpoint.
pub fn exported_name(spec: &ModelSpec, name: &str) -> String {
    let family = spec.family();
    let is_as_published = !spec.is_gguf() && spec.is_wrapped == family.is_multimodal();
    match family.spelling().export {
        Some(export) if is_as_published => export(name),
        _ => name.to_owned(),
    }
}

/// The small tensors that [`check_hash_constants`] reads. They do not belong to any part.
pub fn hash_constants(checkpoint: &Checkpoint) -> &Tensors {
    &checkpoint.hash_constants
}

/// Checks a checkpoint's stored n-gram hash constants against its configuration. [`Checkpoint::open_headers`] skips
/// this check.
pub fn check_hash_constants(checkpoint: &Checkpoint, stored: &Tensors) -> Result<(), LoadError> {
    crate::ngram_table::check_constants(checkpoint.spec(), stored)
}

/// Fails if the checkpoint has a tensor that is neither used nor known to be optional. Such a checkpoint still opens,
/// because a registered model may read its weights from it.
pub fn check_all_used(checkpoint: &Checkpoint) -> Result<(), UnusedTensor> {
    checkpoint.check_all_used()
}

/// The tensors of a checkpoint's MTP layer, in place.
pub fn mtp_tensors(checkpoint: &Checkpoint) -> Option<&Tensors> {
    checkpoint.mtp.as_ref()
}

/// The MTP layer's tensors as a part.
pub fn mtp_part(checkpoint: &Checkpoint) -> Option<Part> {
    mtp_tensors(checkpoint).map(|tensors| Part::of_all(MTP_PART, tensors))
}

/// All of `tensors` as one part.
pub fn whole_part(name: &str, tensors: &Tensors) -> Part {
    Part::of_all(name, tensors)
}

/// The tensors of a safetensors file that `keep` accepts. The others may have any type.
pub fn safetensors_where(bytes: WeightBytes, source: &str, keep: &dyn Fn(&str) -> bool) -> Result<Tensors, LoadError> {
    Tensors::parse_renamed(&[bytes], source, |name| keep(name).then(|| name.to_owned()))
}

/// The codebooks of the IQ1, IQ2 and IQ3 types.
pub mod codebooks {
    pub use crate::packed::codebooks::{IQ1, IQ2_S, IQ2_XS, IQ2_XXS, IQ3_S, IQ3_XXS};
}
