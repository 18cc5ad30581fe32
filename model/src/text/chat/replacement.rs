//! Chat templates that replace a checkpoint's: one that the user gives, or those of an adapter.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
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

/// A file that gives no chat template. Each message begins with its path.
#[derive(Debug, thiserror::Error)]
pub enum TemplateFileError {
    #[error("{0}")]
    Read(io::Error),
    #[error("{}: it is JSON, and has no `chat_template` string", .path.display())]
    NotInJson { path: PathBuf },
    #[error("{}: it is empty", .path.display())]
    Empty { path: PathBuf },
    #[error("{}: a chat template may have at most {} KiB", .path.display(), USER_BYTES_MAX >> 10)]
    TooLarge { path: PathBuf },
    #[error(
        "{}: it is a Go template, as Ollama uses; give a Jinja template such as a chat_template.jinja",
        .path.display()
    )]
    GoTemplate { path: PathBuf },
}

/// The reason that the templates of a [`ChatFormat`] cannot replace a model's.
#[derive(Debug, thiserror::Error)]
pub enum ChatFormatError {
    #[error("none of the templates is called `default`")]
    NoDefault,
    #[error("it is not valid Jinja: {0}")]
    Syntax(minijinja::Error),
    #[error("it does not print the user's message")]
    OmitsMessage,
    /// The message of the template or of the template engine.
    #[error("it fails on a simple chat: {0}")]
    FailsOnChat(String),
    #[error(transparent)]
    Chat(ChatError),
}

/// Reads a Jinja file, or the `chat_template` of a JSON file such as `tokenizer_config.json`.
pub fn read_template(path: &Path) -> Result<String, TemplateFileError> {
    let mut source = text::read_at_most(path, FILE_BYTES_MAX).map_err(TemplateFileError::Read)?;
    let path = path.to_owned();
    if let Ok(Value::Object(mut fields)) = json::parse_text::<Value>(&source) {
        let Some(Value::String(inner)) = fields.remove("chat_template") else {
            return Err(TemplateFileError::NotInJson { path });
        };
        source = inner;
    }
    let is_go = || [" .Prompt", "{.Prompt", " .Messages"].iter().any(|field| source.contains(field));
    if source.trim().is_empty() {
        return Err(TemplateFileError::Empty { path });
    }
    if source.len() > USER_BYTES_MAX {
        return Err(TemplateFileError::TooLarge { path });
    }
    if is_go() && Template::compile(&source).is_err() {
        return Err(TemplateFileError::GoTemplate { path });
    }
    Ok(source)
}

/// The Jinja source of the default template, and whether the user has set it.
pub fn template_source(chat: &ChatTemplate) -> Option<(&str, bool)> {
    chat.sources.get(DEFAULT).map(|source| (source.text.as_str(), source.file == USER_TEMPLATE))
}

impl ChatTemplate {
    /// Compiles the templates of `format` as a replacement for the model's. Each special token that `format` names
    /// overrides the model's, provided that the model's tokenizer has that token.
    pub(crate) fn replaced(&self, format: &ChatFormat, tokenizer: &Tokenizer) -> Result<Self, ChatFormatError> {
        let compile = |(name, source): (&String, &String)| (name.clone(), Template::compile(source));
        let mut templates: BTreeMap<_, _> = format.templates.iter().map(compile).collect();
        let default = templates.remove(DEFAULT).ok_or(ChatFormatError::NoDefault)?;
        templates.insert(DEFAULT.into(), Ok(default.map_err(ChatFormatError::Syntax)?));
        let known =
            format.special_tokens.clone().into_iter().filter(|(_, token)| tokenizer.token_named(token).is_some());
        let chat = Self {
            templates,
            special_tokens: self.special_tokens.iter().cloned().chain(known).collect(),
            markup: self.markup,
            sources: BTreeMap::new(),
            delimiters: OnceLock::new(),
        };
        chat.check_shows_messages().map(|()| chat)
    }

    /// Checks that the template prints the user's message. Almost any text is valid Jinja, so the wrong file would
    /// otherwise give every chat the same prompt.
    fn check_shows_messages(&self) -> Result<(), ChatFormatError> {
        const PROBE: &str = "8675309";
        let check = |messages: Vec<Message>| match self.render(&messages.into(), true) {
            Ok(prompt) if prompt.contains(PROBE) => Ok(()),
            Ok(_) => Err(ChatFormatError::OmitsMessage),
            Err(ChatError::Failed(why) | ChatError::Refused(why)) => Err(ChatFormatError::FailsOnChat(why)),
            Err(error) => Err(ChatFormatError::Chat(error)),
        };
        check(vec![Message::user(PROBE)])
            .or_else(|_| check(vec![Message::new("system", "Be brief."), Message::user(PROBE)]))
    }
}
