//! A GGUF model: its configuration, its generated files and its tensors, checked against one another.

use super::{
    Metadata, config, header, mapping, ollama,
    table::{Shards, Table},
    tokenizer,
};
use crate::{
    config::ModelSpec,
    error::LoadError,
    memory::WeightBytes,
    model_files::FILES,
    mtp::{self, MtpSpec},
    tensors::Tensors,
};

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
        check_gguf_architecture(shards[0].1.as_slice()).map_err(|why| LoadError::invalid(&shards[0].0, why))?;
        let (mut metadata, mut table) = Table::read(shards)?;
        let template = ollama::translate(&mut metadata, &mut table);
        let invalid = |why: String| LoadError::invalid(table.file(), why);
        let template = template.map_err(invalid)?;
        let architecture = config::architecture(&metadata).map_err(|why| match is_embedder_gguf(&metadata) {
            true => {
                invalid("it is an embedding model, which generates no text; serve it with `coel model import`".into())
            }
            false => invalid(why),
        })?;
        let text = config::generate(&metadata, &table).map_err(invalid)?;
        let spec = ModelSpec::from_bytes(&text)
            .map_err(|error| invalid(format!("its metadata describes a model that coel does not run: {error}")))?;
        let blocks = metadata.integer(&format!("{architecture}.block_count")).map_err(invalid)?.unwrap_or(0);
        let tensors = mapping::tensors(&spec, architecture, blocks as usize, &table)?;
        let mtp = MtpSpec::of(&spec).and_then(|mtp| mtp::usable(mapping::mtp_tensors(&mtp, architecture, &table)));
        check_vocabulary(&metadata, spec.config().vocab_size).map_err(invalid)?;
        let mut files = tokenizer::files(&metadata).map_err(invalid)?;
        files.push(("config.json", text));
        files.extend(template.map(|template| ("chat_template.json", template)));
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
    let Ok(Some(architecture)) = metadata.string("general.architecture") else { return false };
    architecture.contains("bert") || matches!(metadata.integer(&format!("{architecture}.pooling_type")), Ok(Some(1..)))
}

/// Fails if the start of a file shows that it is neither a supported language model nor an embedding model.
pub fn check_gguf_architecture(prefix: &[u8]) -> Result<(), String> {
    let metadata = header::leading_metadata(prefix);
    match metadata.string("general.architecture")? {
        Some(found) if !ollama::translates(found) && !is_embedder_gguf(&metadata) => {
            config::architecture(&metadata).map(drop)
        }
        _ => Ok(()),
    }
}

fn check_vocabulary(metadata: &Metadata, rows: usize) -> Result<(), String> {
    match metadata.strings("tokenizer.ggml.tokens")?.map_or(0, <[String]>::len) {
        tokens if tokens > rows => Err(format!("tensor token_embd.weight has {rows} rows for {tokens} tokens")),
        _ => Ok(()),
    }
}

/// Checks that `file`, a whole GGUF file in memory, is a model that [`Checkpoint`](crate::checkpoint::Checkpoint)
/// opens.
pub fn check(file: Vec<u8>) -> Result<(), LoadError> {
    Model::read(&[("GGUF file".to_owned(), file.into())]).map(drop)
}
