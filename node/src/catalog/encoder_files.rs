//! Finds an embedding model, a reranker or a vision tower in local files. Only headers are read, so the files may be
//! the sparse copies of a pull. Every function that takes a path blocks.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use coel_cloud::Quantization;
use coel_cloud::gguf::choose_projector;
use coel_encoder::text::{self, EmbedderConfig, EmbedderConfigError};
use coel_encoder::vision::{TowerConfig, TowerConfigError};
use coel_model::text::embedding::{EmbeddingTokenizer, EmbeddingTokenizerError};
use coel_store::{BlobEntry, EncoderEntry, FileEntry, Rounded};
use coel_weights::checkpoint::stored::{gguf_paths, map_files};
use coel_weights::checkpoint::{Checkpoint, weight_files};
use coel_weights::error::LoadError;
use coel_weights::gguf::tokenizer::embedder::embedder_tokenizer;
use coel_weights::gguf::tokenizer::error::TokenizerError as GgufTokenizerError;
use coel_weights::gguf::{Header, HeaderError, gguf_tensors, gguf_tensors_where, is_embedder_gguf, is_model_name};
use coel_weights::hub_cache;
use coel_weights::input::fault;
use coel_weights::model_files::limits::read_model_file;
use coel_weights::parts::Part;
use coel_weights::tensors::{ElementType, Tensors, safetensors_where};

/// The files that tell an embedding model from a chat model.
pub(crate) const KIND_FILES: [&str; 2] = ["modules.json", "config.json"];
const TOKENIZER_FILES: [&str; 4] =
    ["tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json"];
const CONFIG_COPY: &str = "encoder.json";
pub(crate) const NOT_A_CHAT_MODEL: &str =
    "it is an embedding model or a reranker, and this needs a chat model; `coel up --model` serves it";

pub(crate) type Files = BTreeMap<String, Vec<u8>>;

/// Why the encoder in some files cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EncoderError {
    /// A metadata file cannot be read. The error names its path.
    #[error(transparent)]
    Read(io::Error),
    #[error(transparent)]
    Load(Box<LoadError>),
    #[error("{file}: {cause}")]
    Header { file: String, cause: HeaderError },
    #[error(transparent)]
    Embedder(Box<EmbedderConfigError>),
    #[error(transparent)]
    Tower(#[from] TowerConfigError),
    #[error(transparent)]
    GgufTokenizer(#[from] GgufTokenizerError),
    #[error(transparent)]
    Tokenizer(#[from] EmbeddingTokenizerError),
    #[error("the checkpoint has none of its tensors")]
    NoTensors,
    #[error("tensor {tensor} holds integers instead of weights")]
    Integers { tensor: String },
    #[error("its weights are larger than {}", Rounded::Down(EncoderEntry::BYTES_MAX))]
    TooLarge,
}

impl EncoderError {
    /// Whether the message names `path`, the file or folder in which the encoder was sought.
    pub fn names(&self, path: &Path) -> bool {
        match self {
            // Metadata files are read only from that folder.
            Self::Read(_) => true,
            Self::Load(error) => error.names(path),
            Self::Header { file, .. } => Path::new(file).starts_with(path),
            Self::Embedder(error) => {
                matches!(&**error, EmbedderConfigError::Load(cause) if cause.names(path))
            }
            Self::Tower(_)
            | Self::GgufTokenizer(_)
            | Self::Tokenizer(_)
            | Self::NoTensors
            | Self::Integers { .. }
            | Self::TooLarge => false,
        }
    }
}

impl From<EmbedderConfigError> for EncoderError {
    fn from(error: EmbedderConfigError) -> Self {
        Self::Embedder(Box::new(error))
    }
}

impl From<LoadError> for EncoderError {
    fn from(error: LoadError) -> Self {
        Self::Load(Box::new(error))
    }
}

/// An encoder whose configuration and tensor shapes have been checked.
#[derive(Clone)]
pub(crate) struct FoundEncoder {
    pub config: String,
    pub part: Part,
    /// The weight files, by [`TensorRange::file`](coel_weights::parts::TensorRange::file).
    pub paths: Vec<PathBuf>,
    /// The contents of [`EncoderEntry::files`].
    pub files: Files,
    is_gguf: bool,
}

impl FoundEncoder {
    fn new(config: String, tensors: &Tensors, paths: Vec<PathBuf>, is_gguf: bool) -> Result<Self, EncoderError> {
        if let Some((name, _)) = tensors.iter().find(|(_, view)| !matches!(view.element, ElementType::Weight(_))) {
            return Err(EncoderError::Integers { tensor: name.to_owned() });
        }
        if tensors.data_bytes() > EncoderEntry::BYTES_MAX {
            return Err(EncoderError::TooLarge);
        }
        Ok(Self { config, part: Part::of_all(EncoderEntry::PART, tensors), paths, files: Files::new(), is_gguf })
    }

    /// The embedding model or reranker in a folder or GGUF file, with a length limit of at most `tokens_max`. `None` if
    /// `path` is anything else.
    pub fn embedder(path: &Path, tokens_max: Option<usize>) -> Result<Option<Self>, EncoderError> {
        let path = &hub_cache::checkpoint(path);
        if !is_embedder(path) {
            return Ok(None);
        }
        let gguf = gguf_paths(path)?;
        let is_gguf = gguf.is_some();
        let (mut config, tensors, paths, mut files) = match gguf {
            Some(paths) => {
                let (metadata, tensors) = map_files(&paths).and_then(|shards| gguf_tensors(&shards))?;
                let config = EmbedderConfig::from_gguf(&metadata, &tensors)?;
                let tokenizer_json = embedder_tokenizer(&metadata)?;
                (config, tensors, paths, Files::from([(TOKENIZER_FILES[0].into(), tokenizer_json)]))
            }
            None => {
                let names = weight_files(path, |name| path.join(name).is_file())?;
                let paths = Vec::from_iter(names.iter().map(|name| path.join(name)));
                let files = read_files(path, &text::FILES)?;
                let tensors = safetensors(&paths, &|_| true)?;
                let config = EmbedderConfig::from_files(&borrowed(&files), &tensors)?;
                (config, tensors, paths, files)
            }
        };
        config.tokens_max = config.tokens_max.min(tokens_max.unwrap_or(usize::MAX));
        let json = config.to_json();
        files.retain(|name, _| TOKENIZER_FILES.contains(&name.as_str()));
        files.insert(CONFIG_COPY.into(), json.clone().into_bytes());
        // Built only to check that it can be.
        tokenizer(&json, &files)?;
        Ok(Some(Self { files, ..Self::new(json, &config.select(&tensors), paths, is_gguf)? }))
    }

    /// The tower of `model`: in the GGUF file `projector` if that is given, and otherwise in the model's own files.
    pub fn tower(model: &Checkpoint, projector: Option<&Path>) -> Result<Option<Self>, EncoderError> {
        let paths = projector.map_or_else(|| model.weight_files().to_vec(), |path| vec![path.to_owned()]);
        let config = if model.is_gguf() {
            let own = header(model.dir())?;
            let separate = projector.map(header).transpose()?;
            TowerConfig::from_gguf(separate.as_ref().unwrap_or(&own), &own.metadata)?
        } else {
            TowerConfig::from_files(&|name| read_optional(model.dir(), name))?
        };
        let Some(config) = config else { return Ok(None) };
        let needs = &|name: &str| config.needs(name);
        let tensors = if model.is_gguf() {
            let (_, tensors) = map_files(&paths).and_then(|shards| gguf_tensors_where(&shards, needs))?;
            tensors
        } else {
            safetensors(&paths, needs)?
        };
        if tensors.is_empty() {
            return Err(EncoderError::NoTensors);
        }
        config.check(&|name| Some(tensors.get(name)?.shape.clone()))?;
        Self::new(config.to_json(), &tensors, paths, model.is_gguf()).map(Some)
    }

    /// The log entry, without a cloud source. `weights` is the blob of [`Self::part`].
    pub fn entry(&self, weights: BlobEntry) -> EncoderEntry {
        let mut types = BTreeMap::<&str, u64>::new();
        for tensor in &self.part.tensors {
            *types.entry(tensor.encoding().map_or(tensor.dtype.name(), |it| it.name())).or_default() += tensor.bytes;
        }
        let files = self.files.iter().map(|(name, bytes)| FileEntry { name: name.clone(), blob: BlobEntry::of(bytes) });
        let (main_type, _) = types.into_iter().max_by_key(|(_, bytes)| *bytes).unwrap_or_default();
        EncoderEntry {
            config: self.config.clone(),
            weights,
            files: files.collect(),
            weight_type: main_type.into(),
            is_gguf: self.is_gguf,
            ..EncoderEntry::default()
        }
    }
}

/// Whether a folder or GGUF file claims to be an embedding model or a reranker, supported or not.
pub(crate) fn is_embedder(path: &Path) -> bool {
    match gguf_paths(path) {
        Ok(Some(paths)) => header(&paths[0]).is_ok_and(|header| is_embedder_gguf(&header.metadata)),
        _ => read_files(path, &KIND_FILES).is_ok_and(|files| text::is_embedder(&borrowed(&files))),
    }
}

/// Builds an embedding model's tokenizer from the `config` and the files of its entry.
pub(crate) fn tokenizer(config: &str, files: &Files) -> Result<EmbeddingTokenizer, EncoderError> {
    let config = EmbedderConfig::from_json(config.as_bytes())?;
    Ok(EmbeddingTokenizer::new(&config, &borrowed(files))?)
}

/// The `mmproj` file for a GGUF file. Repositories keep a split model in a subfolder that is named after its
/// quantization, and the projector above that.
pub(crate) fn projector_beside(model: &Path) -> Option<PathBuf> {
    let folder = model.parent()?;
    let name = model.file_name()?.to_str()?;
    let folder_name = folder.file_name().and_then(|name| name.to_str());
    let is_quantization_folder = folder_name.is_some_and(|name| Quantization::tag_of(name).is_some());
    let above = if is_quantization_folder { folder.parent() } else { None };
    [folder].into_iter().chain(above).find_map(|folder| {
        let names = Vec::from_iter(fs::read_dir(folder).ok()?.filter_map(|it| it.ok()?.file_name().into_string().ok()));
        let projector = folder.join(choose_projector(&names.iter().map(String::as_str).collect(), name)?);
        // Many repositories name the file `mmproj-F16.gguf`, so in a folder of downloads it may be another model's.
        // Reject it if its title differs from this model's and matches that of another model in the folder.
        let title = |path: &Path| Some(header(path).ok()?.metadata.get_string("general.name").ok()??.to_lowercase());
        let foreign_title = title(&projector).filter(|made_for| title(model).as_ref() != Some(made_for));
        let is_owner = |name: &String| is_model_name(name) && title(&folder.join(name)) == foreign_title;
        let has_other_owner = foreign_title.is_some() && names.iter().any(is_owner);
        (!has_other_owner).then_some(projector)
    })
}

fn header(path: &Path) -> Result<Header, EncoderError> {
    let (file, bytes) = map_files(&[path.to_owned()])?.remove(0);
    Header::parse(bytes.as_slice(), bytes.len() as u64).map_err(|cause| EncoderError::Header { file, cause })
}

fn safetensors(paths: &[PathBuf], keep: &dyn Fn(&str) -> bool) -> Result<Tensors, LoadError> {
    let shards = map_files(paths)?.into_iter().map(|(name, bytes)| safetensors_where(bytes, &name, keep));
    shards.collect::<Result<Vec<_>, _>>().and_then(Tensors::merge)
}

/// A file of settings that have defaults.
fn read_optional(dir: &Path, name: &str) -> Option<Vec<u8>> {
    let path = dir.join(name);
    let read = read_model_file(name, &path);
    if let Some(error) = read.as_ref().err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::warn!("ignoring {}", fault::explain(&path, error));
    }
    read.ok()
}

/// Reads those of `names` that exist. A broken link is an error, because the vectors may depend on that file.
fn read_files(dir: &Path, names: &[&str]) -> Result<Files, EncoderError> {
    let mut files = Files::new();
    for &name in names {
        let path = dir.join(name);
        if path.symlink_metadata().is_ok() {
            let bytes = read_model_file(name, &path).map_err(fault::at(&path)).map_err(EncoderError::Read)?;
            files.insert(name.into(), bytes);
        }
    }
    Ok(files)
}

fn borrowed(files: &Files) -> BTreeMap<&str, &[u8]> {
    files.iter().map(|(name, bytes)| (name.as_str(), bytes.as_slice())).collect()
}

#[cfg(test)]
mod tests {
    use coel_weights::gguf::{Metadata, Writer};

    use super::*;

    #[test]
    fn a_projector_is_not_taken_from_the_model_that_its_header_names() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("Q8_0")).unwrap();
        let write = |file: &str, name: &str| {
            let (mut writer, path) = (Writer::new(Metadata::default()), dir.path().join(file));
            writer.metadata.insert("general.name", name);
            writer.write(&path).unwrap();
            path
        };
        let (projector, other) = (write("mmproj-F16.gguf", "Small"), write("large-Q4_0.gguf", "Large"));
        assert_eq!(projector_beside(&other).as_ref(), Some(&projector), "a fine-tune uses its base model's");
        for own in [write("small-Q4_0.gguf", "Small"), write("Q8_0/small-Q8_0.gguf", "Small")] {
            assert_eq!(projector_beside(&own).as_ref(), Some(&projector));
        }
        assert_eq!(projector_beside(&other), None);
    }
}
