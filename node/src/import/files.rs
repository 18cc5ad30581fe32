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
use serde_json::Value;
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

/// Loads the tokenizer and renders a trial chat. A broken template is an error only for a new local folder, where the
/// user can fix it. A model from another source can be given a template once it is registered.
pub(super) fn load_text(spec: &ModelSpec, files: &Files, is_new_folder: bool) -> Result<TextModel, ImportError> {
    let text = TextModel::load(spec, files)?;
    match text.chat.trial_render() {
        Err(error) if is_new_folder => Err(ImportError::Template(error)),
        _ => Ok(text),
    }
}

/// Refuses a model with a setting that coel cannot apply.
pub(super) fn check_settings(spec: &ModelSpec, text: &TextModel, files: &Files) -> Result<(), ImportError> {
    let Some(setting) = text.defaults.unapplied.first() else { return Ok(()) };
    Err(ImportError::Unapplied { setting: setting.clone(), file: file_of(setting.key, files, spec.is_gguf()) })
}

/// The file from which the user can remove the setting `key`.
fn file_of(key: &str, files: &Files, is_gguf: bool) -> &'static str {
    const GENERATION: &str = "generation_config.json";
    let modelfile = files.get(MODELFILE).and_then(|json| serde_json::from_slice::<Value>(json).ok());
    match modelfile {
        Some(settings) if settings.get(key).is_some() => "the Modelfile",
        _ if is_gguf => "the GGUF file's metadata",
        _ if files.contains_key(GENERATION) => GENERATION,
        _ => "config.json",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_file_that_has_the_setting() {
        let files = |name: &str| Files::from([(name.to_owned(), br#"{"mirostat": 2}"#.to_vec())]);
        assert_eq!(file_of("mirostat", &files(MODELFILE), true), "the Modelfile");
        assert_eq!(file_of("xtc_probability", &files(MODELFILE), true), "the GGUF file's metadata");
        assert_eq!(file_of("mirostat", &files("generation_config.json"), false), "generation_config.json");
        assert_eq!(file_of("mirostat", &files("config.json"), false), "config.json");
    }
}
