//! Chat templates that replace a checkpoint's: one that the user gives, or those of an adapter.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::OnceLock;

use coel_adapters::ChatFormat;
use coel_weights::input::{json, text};
use serde_json::Value;

use super::sources::USER_TEMPLATE;
use super::{ChatError, ChatTemplate, DEFAULT, Message, Template};
use crate::text::tokenizer::Tokenizer;

/// The largest template that a user can give. Escaped as JSON, it fits in a control request.
const USER_BYTES_MAX: usize = 100 << 10;
/// Enough for a `tokenizer_config.json` with its added tokens.
const FILE_BYTES_MAX: usize = 16 << 20;

/// Reads a Jinja file, or the `chat_template` of a JSON file such as `tokenizer_config.json`.
pub fn read_template(path: &Path) -> Result<String, String> {
    let refuse = |why: String| Err(format!("{}: {why}", path.display()));
    let mut source = text::read_at_most(path, FILE_BYTES_MAX).map_err(|error| error.to_string())?;
    if let Ok(Value::Object(mut fields)) = json::parse_text::<Value>(&source) {
        let Some(Value::String(inner)) = fields.remove("chat_template") else {
            return refuse("it is JSON, and has no `chat_template` string".into());
        };
        source = inner;
    }
    let is_go = || [" .Prompt", "{.Prompt", " .Messages"].iter().any(|field| source.contains(field));
    match source.len() {
        _ if source.trim().is_empty() => refuse("it is empty".into()),
        bytes if bytes > USER_BYTES_MAX => {
            refuse(format!("a chat template may have at most {} KiB", USER_BYTES_MAX >> 10))
        }
        _ if is_go() && Template::compile(&source).is_err() => {
            refuse("it is a Go template, as Ollama uses; give a Jinja template such as a chat_template.jinja".into())
        }
        _ => Ok(source),
    }
}

/// The Jinja source of the default template, and whether the user has set it.
pub fn template_source(chat: &ChatTemplate) -> Option<(&str, bool)> {
    chat.sources.get(DEFAULT).map(|source| (source.text.as_str(), source.file == USER_TEMPLATE))
}

impl ChatTemplate {
    /// Compiles the templates of `format` as a replacement for the model's. Each special token that `format` names
    /// overrides the model's, provided that the model's tokenizer has that token.
    pub(crate) fn replaced(&self, format: &ChatFormat, tokenizer: &Tokenizer) -> Result<Self, String> {
        let known =
            format.special_tokens.clone().into_iter().filter(|(_, token)| tokenizer.token_named(token).is_some());
        let chat = Self {
            templates: format
                .templates
                .iter()
                .map(|(name, source)| (name.clone(), Template::compile(source)))
                .collect(),
            special_tokens: self.special_tokens.iter().cloned().chain(known).collect(),
            markup: self.markup,
            sources: BTreeMap::new(),
            delimiters: OnceLock::new(),
        };
        match chat.templates.get(DEFAULT) {
            None => Err("none of the templates is called `default`".into()),
            Some(Err(reason)) => Err(format!("it is not valid Jinja: {reason}")),
            Some(Ok(_)) => chat.check_shows_messages().map(|()| chat),
        }
    }

    /// Checks that the template prints the user's message. Almost any text is valid Jinja, so the wrong file would
    /// otherwise give every chat the same prompt.
    fn check_shows_messages(&self) -> Result<(), String> {
        const PROBE: &str = "8675309";
        let check = |messages: Vec<Message>| match self.render(&messages.into(), true) {
            Ok(prompt) if prompt.contains(PROBE) => Ok(()),
            Ok(_) => Err("it does not print the user's message".to_owned()),
            Err(ChatError::Failed(why) | ChatError::Refused(why)) => Err(format!("it fails on a simple chat: {why}")),
            Err(error) => Err(error.to_string()),
        };
        check(vec![Message::user(PROBE)])
            .or_else(|_| check(vec![Message::new("system", "Be brief."), Message::user(PROBE)]))
    }
}
