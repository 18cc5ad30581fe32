//! Reads a checkpoint's metadata files: those that the model id covers, and the extra files that are stored in the log.

use std::borrow::Cow;
use std::collections::BTreeMap;

use coel_model::text::chat::sources::USER_TEMPLATE;
use coel_model::text::model::TextModel;
use coel_os::text;
use coel_store::ModelDetails;
use coel_weights::checkpoint::Checkpoint;
use coel_weights::config::ModelSpec;
use coel_weights::model_files::{MODELFILE, is_extra};
use tracing::warn;

use super::ImportError;
use super::ollama::OllamaModel;
use crate::catalog::registry::ExtraFiles;

/// The files that describe a model, by name.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

/// Reads the metadata files. An extra file that the log cannot carry is left out, so that every node uses the same
/// files.
pub(super) fn read_files(checkpoint: &Checkpoint) -> Result<Files, ImportError> {
    let mut files = Files::new();
    let mut room = ModelDetails::FILE_BYTES_MAX;
    for (name, mut bytes) in checkpoint.read_files()? {
        if is_extra(&name) {
            // Convert extra files to UTF-8, which the log requires. The other files are left unchanged, because the
            // model's id depends on their bytes.
            match text::decode(&bytes) {
                Ok(Cow::Owned(decoded)) => bytes = decoded.into_bytes(),
                Ok(Cow::Borrowed(_)) => {}
                Err(cause) => return Err(ImportError::Undecodable { file: name, cause }),
            }
            let size = name.len() + bytes.len();
            if size > room {
                warn!(file = name, "ignored: extra tokenizer files must be at most 1 MiB together");
                continue;
            }
            room -= size;
        }
        files.insert(name, bytes);
    }
    Ok(files)
}

/// Like [`read_files`], with the Modelfile of a checkpoint from Ollama's store.
pub(super) fn read_local_files(checkpoint: &Checkpoint, ollama: Option<&OllamaModel>) -> Result<Files, ImportError> {
    let mut files = read_files(checkpoint)?;
    let modelfile = ollama.map(OllamaModel::modelfile).transpose()?.flatten();
    files.extend(modelfile.map(|json| (MODELFILE.to_owned(), json.into_bytes())));
    Ok(files)
}

/// The files that the manifest lists.
pub(super) fn hashed(files: &Files) -> impl Iterator<Item = (&String, &Vec<u8>)> {
    files.iter().filter(|(name, _)| !is_extra(name))
}

/// The files that the manifest does not list.
pub(super) fn extra(files: &Files) -> ExtraFiles {
    let extra = files.iter().filter(|(name, _)| is_extra(name));
    extra.map(|(name, bytes)| (name.clone(), String::from_utf8_lossy(bytes).into_owned())).collect()
}

/// The `imported` extra files, plus the user's template if the `logged` files have one. If `imported` is empty, so is
/// the result, and the log then keeps its current files. Only a Modelfile is dropped even then.
pub(super) fn keeping_user_template(imported: &ExtraFiles, logged: &ExtraFiles) -> ExtraFiles {
    if imported.is_empty() && logged.contains_key(MODELFILE) {
        let mut files = logged.clone();
        files.remove(MODELFILE);
        // The log ignores an empty set of files. An empty template stands for none.
        files.entry(USER_TEMPLATE.into()).or_default();
        return files;
    }
    let template = logged.get_key_value(USER_TEMPLATE).filter(|_| !imported.is_empty());
    imported.iter().chain(template).map(|(name, text)| (name.clone(), text.clone())).collect()
}

/// Loads the tokenizer and renders a trial chat. A broken template or an unapplied setting is an error only for a new
/// local folder, where the user can fix it. A model from another source can be given a template once it is registered.
pub(super) fn load_text(spec: &ModelSpec, files: &Files, is_new_folder: bool) -> Result<TextModel, ImportError> {
    let text = TextModel::load(spec, files)?;
    if is_new_folder {
        let file = "generation_config.json";
        check_settings(&text, if files.contains_key(file) { file } else { "config.json" })?;
    }
    match text.chat.trial_render() {
        Err(error) if is_new_folder => Err(ImportError::Template(error)),
        _ => Ok(text),
    }
}

/// Refuses a model with a setting that coel cannot apply. The user can remove that from `file`.
pub(super) fn check_settings(text: &TextModel, file: &'static str) -> Result<(), ImportError> {
    text.defaults.unapplied.first().map_or(Ok(()), |first| Err(ImportError::Unapplied { setting: first.clone(), file }))
}
