//! The chat templates that trainers save beside an adapter.

use std::{collections::BTreeMap, fs, io, path::Path};

use coel_weights::{
    atomic_file::write_file,
    input::{json, text},
    model_files::{
        TEMPLATE_DIR, files_beside,
        limits::{TEMPLATE_BYTES_MAX, TEMPLATES_MAX},
        template_name,
    },
};
use serde_json::Value;

use super::folder::unusable;
use crate::{AdapterError, ChatFormat, error::invalid};

const JINJA: &str = "chat_template.jinja";
const FILE_BYTES_MAX: usize = 16 << 20;
/// The templates are stored in the manifest, beside the token counts.
const TEMPLATES_BYTES_MAX: usize = 512 << 10;

/// Jinja sources by the name of their file.
pub(super) type Files = BTreeMap<String, String>;

fn name_of(file: &str) -> Option<&str> {
    if file == JINJA { Some(ChatFormat::DEFAULT) } else { template_name(file) }
}

fn read_text(path: &Path) -> Result<String, AdapterError> {
    text::read_at_most(path, FILE_BYTES_MAX).map_err(AdapterError::Io)
}

/// Reads the templates and special tokens from the tokenizer's configuration in `dir`.
pub(super) fn configured(dir: &Path) -> Result<ChatFormat, AdapterError> {
    let mut format = ChatFormat::default();
    let paths = ["chat_template.json", "special_tokens_map.json", "tokenizer_config.json"].map(|name| dir.join(name));
    for path in paths.iter().filter(|path| path.is_file()) {
        let config: Value = json::parse_text(&read_text(path)?).map_err(|error| unusable(path, error.to_string()))?;
        for name in ["bos_token", "eos_token", "unk_token", "pad_token"] {
            let token = config[name].as_str().or(config[name]["content"].as_str());
            format.special_tokens.extend(token.map(|token| (name.to_owned(), token.to_owned())));
        }
        let named = |one: &Value| Some((one["name"].as_str()?.to_owned(), one["template"].as_str()?.to_owned()));
        let templates = match &config["chat_template"] {
            Value::Null => continue,
            Value::String(source) => Some(ChatFormat::new(source.clone()).templates),
            other => other.as_array().and_then(|all| all.iter().map(named).collect()),
        };
        format.templates =
            templates.ok_or_else(|| unusable(path, "chat_template must be a string or a list of named templates"))?;
    }
    Ok(format)
}

/// The `configured` format with the Jinja files of `dir`, which take precedence. `None` if there is no template.
pub(super) fn read(dir: &Path, configured: ChatFormat) -> Result<Option<ChatFormat>, AdapterError> {
    let mut templates = if dir.join(JINJA).is_file() { BTreeMap::new() } else { configured.templates };
    let files = files_beside(dir);
    let named: Vec<_> = files.iter().filter_map(|(file, path)| Some((name_of(file)?, path))).collect();
    if templates.len().max(named.len()) > TEMPLATES_MAX {
        return Err(unusable(dir, format!("it has more than {TEMPLATES_MAX} chat templates, the limit")));
    }
    for (name, path) in named {
        templates.insert(name.into(), text::read_at_most(path, TEMPLATE_BYTES_MAX).map_err(AdapterError::Io)?);
    }
    templates.retain(|_, source| !source.trim().is_empty());
    if templates.values().map(String::len).sum::<usize>() > TEMPLATES_BYTES_MAX {
        return Err(unusable(dir, format!("its chat templates have more than {} KiB", TEMPLATES_BYTES_MAX >> 10)));
    }
    if templates.len() == 1 {
        templates = templates.into_values().map(|source| (ChatFormat::DEFAULT.into(), source)).collect();
    }
    Ok((!templates.is_empty()).then_some(ChatFormat { templates, special_tokens: configured.special_tokens }))
}

/// The files that hold these templates.
pub(super) fn files(templates: BTreeMap<String, String>) -> Result<Files, AdapterError> {
    let file = |(name, source): (String, String)| {
        let file = if name == ChatFormat::DEFAULT { JINJA.into() } else { format!("{TEMPLATE_DIR}/{name}.jinja") };
        match name_of(&file) {
            Some(_) => Ok((file, source)),
            None => Err(invalid(format!("the name of its chat template {name:?} is not a valid file name"))),
        }
    };
    templates.into_iter().map(file).collect()
}

/// The Jinja files in `dir` that are not among `files` or have other contents.
pub(super) fn others(dir: &Path, files: &Files) -> Vec<String> {
    let present = files_beside(dir).into_iter().filter(|(file, _)| name_of(file).is_some());
    present.filter(|(file, path)| read_text(path).ok().as_ref() != files.get(file)).map(|(file, _)| file).collect()
}

pub(super) fn write(dir: &Path, files: &Files) -> io::Result<()> {
    for (file, source) in files {
        let (folder, name) = match file.split_once('/') {
            Some((subfolder, name)) => (dir.join(subfolder), name),
            None => (dir.to_owned(), file.as_str()),
        };
        fs::create_dir_all(&folder)?;
        write_file(&folder, name, |file| file.write_all(source.as_bytes()))?;
    }
    Ok(())
}
