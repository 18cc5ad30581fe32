//! Items that are public only for coel's other crates.

pub use crate::checkpoint::beside::read_model_files;
pub use crate::checkpoint::read_spec;
pub use crate::checkpoint::stored::{gguf_paths, map_files};
pub use crate::checkpoint::unused::UnusedTensor;
pub use crate::gguf::config::error::ArchitectureError as GgufArchitectureError;
pub use crate::gguf::keys::Keys as GgufKeys;
pub use crate::gguf::metadata::KeyError as GgufKeyError;
pub use crate::gguf::model::{check_gguf_architecture, gguf_tensors, gguf_tensors_where, is_embedder_gguf};
pub use crate::gguf::tokenizer::{embedder::embedder_tokenizer, error::TokenizerError as GgufTokenizerError};
pub use crate::input::bytes::{check_regular, read_bytes, read_regular, too_long};
pub use crate::input::{fault::without_path, json::parse_record};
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

use crate::{config::ModelSpec, error::LoadError, memory::WeightBytes, tensors::Tensors};

/// Maps a tensor's `name` in a part to its name in an exported checkpoint.
pub fn exported_name(spec: &ModelSpec, name: &str) -> String {
    let family = spec.family();
    let is_as_published = !spec.is_gguf() && spec.is_wrapped == family.is_multimodal();
    match family.spelling().export {
        Some(export) if is_as_published => export(name),
        _ => name.to_owned(),
    }
}

/// The tensors of a safetensors file that `keep` accepts. The others may have any type.
pub fn safetensors_where(bytes: WeightBytes, source: &str, keep: &dyn Fn(&str) -> bool) -> Result<Tensors, LoadError> {
    Tensors::parse_renamed(&[bytes], source, |name| keep(name).then(|| name.to_owned()))
}

/// The codebooks of the IQ1, IQ2 and IQ3 types.
pub mod codebooks {
    pub use crate::packed::codebooks::{IQ1, IQ2_S, IQ2_XS, IQ2_XXS, IQ3_S, IQ3_XXS};
}
