//! The prompt and length of a single reply, which size a local model's KV cache.

use std::collections::BTreeMap;
use std::path::Path;

use coel_weights::model_files::MODELFILE;

use super::{LocalError, ModelFolder, TextModel};

/// The one reply that a model is opened for. Its KV cache is no longer than that needs.
pub struct Reply {
    /// From [`Reply::load_text`].
    pub text: TextModel,
    pub prompt_tokens: usize,
    pub max_tokens: Option<usize>,
}

impl Reply {
    /// Loads a model's tokenizer and chat template ahead of its weights. Also returns its context length.
    /// `modelfile` is the content of [`MODELFILE`], for a model in Ollama's store.
    pub fn load_text(dir: &Path, modelfile: Option<String>) -> Result<(TextModel, usize), LocalError> {
        let folder = ModelFolder::open(dir)?;
        let mut files = BTreeMap::from_iter(folder.read_files()?);
        files.extend(modelfile.map(|json| (MODELFILE.to_owned(), json.into_bytes())));
        Ok((TextModel::load(folder.spec(), &files)?, folder.spec().max_position_embeddings()))
    }
}
