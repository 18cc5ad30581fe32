//! Finds a checkpoint's chat templates, in the order of precedence of transformers.

use std::collections::BTreeMap;

use coel_weights::{
    input,
    model_files::{limits::TEMPLATES_MAX, template_name},
};
use serde::Deserialize;
use serde_json::Value;

use super::{ChatError, DEFAULT};
use crate::text::{
    markup::{Markup, dsml::Version},
    tokenizer::config::{CONFIG, Files, TokenizerConfig},
};

/// The file name under which a user's template is stored with the model. A non-empty file replaces all other templates.
pub const USER_TEMPLATE: &str = "user_chat_template.jinja";
const JINJA: &str = "chat_template.jinja";
const LEGACY: &str = "chat_template.json";
const ADDITIONAL: &str = "additional_chat_templates";
/// The size limit of all templates of a model, which stay in memory compiled.
const ALL_BYTES_MAX: usize = 2 << 20;

pub(super) struct Source {
    /// The file that contains it.
    pub file: &'static str,
    pub text: String,
}

/// coel's own template, for a model whose publisher provides no Jinja template.
pub(super) fn built_in(markup: Option<Markup>) -> Option<Source> {
    let Some(Markup::Dsml(version)) = markup else { return None };
    let settings =
        format!("{{%- set is_v4 = {} -%}}{{%- set calls_tag = '{}' -%}}", version == Version::V4, version.calls());
    Some(Source { file: "coel", text: settings + "\n" + include_str!("dsml.jinja") })
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Configured {
    One(String),
    Named(Vec<Named>),
}

#[derive(Deserialize)]
struct Named {
    name: String,
    template: String,
}

/// The checkpoint's templates by name. If there are any, one is called `default`.
pub(super) fn find(files: &Files, config: &TokenizerConfig) -> Result<BTreeMap<String, Source>, ChatError> {
    let text = |file, bytes: &[u8]| match coel_os::text::decode(bytes) {
        Ok(text) => Ok(Source { file, text: text.into_owned() }),
        Err(error) => Err(ChatError::Malformed { file, reason: error.to_string() }),
    };
    if let Some(bytes) = files.get(USER_TEMPLATE).filter(|bytes| !bytes.is_empty()) {
        return Ok([(DEFAULT.to_owned(), text(USER_TEMPLATE, bytes)?)].into());
    }
    let mut sources = match (files.get(JINJA), &config.chat_template, files.get(LEGACY)) {
        (Some(bytes), ..) => BTreeMap::from([(DEFAULT.to_owned(), text(JINJA, bytes)?)]),
        (None, Some(value), _) => configured(CONFIG, value)?,
        (None, None, Some(bytes)) => {
            let json = input::json::parse::<Value>(bytes);
            let json = json.map_err(|error| ChatError::Malformed { file: LEGACY, reason: error.to_string() })?;
            configured(LEGACY, &json["chat_template"])?
        }
        (None, None, None) => BTreeMap::new(),
    };
    for (file, bytes) in files {
        if let Some(name) = template_name(file) {
            sources.insert(name.to_owned(), text(ADDITIONAL, bytes)?);
        }
    }
    if let Some(source) = sources.values().next_back()
        && sources.values().map(|source| source.text.len()).sum::<usize>() > ALL_BYTES_MAX
    {
        let reason = format!("the model's templates have more than {} MiB, the limit", ALL_BYTES_MAX >> 20);
        return Err(ChatError::Template { file: source.file, reason });
    }
    if !sources.contains_key(DEFAULT) {
        if sources.len() > 1 {
            return Err(ChatError::NoDefault(sources.into_keys().collect::<Vec<_>>().join(", ")));
        }
        sources = sources.into_values().map(|source| (DEFAULT.to_owned(), source)).collect();
    }
    Ok(sources)
}

fn configured(file: &'static str, value: &Value) -> Result<BTreeMap<String, Source>, ChatError> {
    match Configured::deserialize(value) {
        Ok(Configured::One(text)) => Ok([(DEFAULT.to_owned(), Source { file, text })].into()),
        Ok(Configured::Named(all)) if all.len() > TEMPLATES_MAX => {
            Err(ChatError::Template { file, reason: format!("it has more than {TEMPLATES_MAX} templates, the limit") })
        }
        Ok(Configured::Named(all)) => {
            Ok(all.into_iter().map(|one| (one.name, Source { file, text: one.template })).collect())
        }
        Err(_) => {
            Err(ChatError::Template { file, reason: "it is neither a string nor a list of named templates".into() })
        }
    }
}
