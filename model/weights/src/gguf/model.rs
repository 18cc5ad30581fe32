//! A GGUF model: its configuration, its generated files and its tensors, checked against one another.

use super::{
    Metadata,
    config::{self, error::ArchitectureError},
    defaults, header, mapping,
    metadata::KeyError,
    ollama,
    table::{Shards, Table},
    tokenizer,
};
use crate::{
    config::{ConfigError, ModelSpec},
    error::LoadError,
    memory::WeightBytes,
    model_files::{FILES, GGUF_DEFAULTS},
    mtp::{self, MtpSpec},
    tensors::Tensors,
};

/// A well-formed file that is not a usable language model.
#[derive(Debug, thiserror::Error)]
enum ModelError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Architecture(#[from] ArchitectureError),
    #[error("it is an embedding model, which generates no text; serve it with `coel model import`")]
    Embedder,
    #[error("its metadata describes a model that coel does not run: {0}")]
    Config(ConfigError),
    #[error("tensor token_embd.weight has {rows} rows for {tokens} tokens")]
    Vocabulary { rows: usize, tokens: usize },
}

pub(crate) struct Model {
    pub spec: ModelSpec,
    pub tensors: Tensors,
    pub mtp: Option<Tensors>,
    /// See [`mtp::stray_tensor`].
    pub stray: Option<String>,
    /// `config.json` and the tokenizer's files, as (name, content), in the order of [`FILES`].
    pub files: Vec<(String, Vec<u8>)>,
}

impl Model {
    /// Reads the headers of `shards`, which must not be empty. No weight is read.
    pub fn read(shards: Shards) -> Result<Self, LoadError> {
        // Check this first: a new architecture often has new tensor types too, whose parse error would be less helpful.
        let (file, first) = &shards[0];
        check_gguf_architecture(first.as_slice()).map_err(invalid(file))?;
        let (mut metadata, mut table) = Table::read(shards)?;
        let template = ollama::translate(&mut metadata, &mut table).map_err(invalid(file))?;
        let architecture = language_architecture(&metadata).map_err(invalid(file))?;
        let text = config::generate(&metadata, architecture, &table).map_err(invalid(file))?;
        let spec = ModelSpec::from_bytes(&text).map_err(ModelError::Config).map_err(invalid(file))?;
        let blocks = metadata.get_integer(&format!("{architecture}.block_count")).map_err(invalid(file))?.unwrap_or(0);
        let tensors = mapping::tensors(&spec, architecture, blocks as usize, &table)?;
        let mtp = MtpSpec::of(&spec).and_then(|mtp| mtp::usable(mapping::mtp_tensors(&mtp, architecture, &table)));
        check_vocabulary(&metadata, spec.vocab_size()).map_err(invalid(file))?;
        let mut files = tokenizer::files(&metadata).map_err(invalid(file))?;
        files.push(("config.json", text));
        files.extend(template.map(|template| ("chat_template.json", template)));
        let defaults = defaults::file(&metadata).map_err(invalid(file))?;
        files.extend(defaults.map(|defaults| (GGUF_DEFAULTS, defaults.into_bytes())));
        files.sort_by_key(|(name, _)| FILES.iter().position(|known| known == name).unwrap_or(FILES.len()));
        Ok(Self {
            stray: mtp::stray_tensor(table.tensors.keys(), spec.layers().len()).cloned(),
            spec,
            tensors,
            mtp,
            files: files.into_iter().map(|(name, bytes)| (name.to_owned(), bytes)).collect(),
        })
    }
}

/// For `map_err`: attributes an error to `file`.
fn invalid<E: std::error::Error + Send + Sync + 'static>(file: &str) -> impl FnOnce(E) -> LoadError {
    move |error| LoadError::invalid(file, error)
}

/// The architecture of a supported language model.
fn language_architecture(metadata: &Metadata) -> Result<&'static str, ModelError> {
    match config::architecture(metadata) {
        Err(_) if is_embedder_gguf(metadata) => Err(ModelError::Embedder),
        found => Ok(found?),
    }
}

/// The metadata of a GGUF model, and all its tensors under their GGUF names, in place.
pub fn gguf_tensors(shards: &[(String, WeightBytes)]) -> Result<(Metadata, Tensors), LoadError> {
    gguf_tensors_where(shards, &|_| true)
}

/// Like [`gguf_tensors`], with only the tensors that `keep` accepts.
pub fn gguf_tensors_where(
    shards: &[(String, WeightBytes)],
    keep: &dyn Fn(&str) -> bool,
) -> Result<(Metadata, Tensors), LoadError> {
    let (metadata, table) = Table::read(shards)?;
    Ok((metadata, mapping::stored_tensors(&table, keep)?))
}

/// Whether the file is an embedding model or a reranker: it has a pooling type, or is a variant of BERT.
pub fn is_embedder_gguf(metadata: &Metadata) -> bool {
    let Ok(Some(architecture)) = metadata.get_string("general.architecture") else { return false };
    architecture.contains("bert")
        || matches!(metadata.get_integer(&format!("{architecture}.pooling_type")), Ok(Some(1..)))
}

/// Fails if the start of a file shows that it is neither a supported language model nor an embedding model.
pub fn check_gguf_architecture(prefix: &[u8]) -> Result<(), ArchitectureError> {
    let metadata = header::leading_metadata(prefix);
    match metadata.get_string("general.architecture")? {
        Some(found) if !ollama::translates(found) && !is_embedder_gguf(&metadata) => {
            config::architecture(&metadata).map(drop)
        }
        _ => Ok(()),
    }
}

fn check_vocabulary(metadata: &Metadata, rows: usize) -> Result<(), ModelError> {
    let tokens = metadata.get_strings("tokenizer.ggml.tokens")?.map_or(0, <[String]>::len);
    if tokens > rows { Err(ModelError::Vocabulary { rows, tokens }) } else { Ok(()) }
}

/// Checks that `file`, a whole GGUF file in memory, is a model that [`Checkpoint`](crate::checkpoint::Checkpoint)
/// opens.
pub fn check(file: Vec<u8>) -> Result<(), LoadError> {
    Model::read(&[("GGUF file".to_owned(), file.into())]).map(drop)
}
