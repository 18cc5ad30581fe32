//! Loads a model's tokenizer, chat template and sampling defaults.
//!
//! The files may come from a folder or, by name, from a peer, and are checked against the configuration. [`TextModel`]
//! holds no weights. Invariants: every token that the tokenizer produces is in the model's vocabulary; the end-of-text
//! tokens of all files are known; and control tokens in a chat prompt come only from the template, so special tokens in
//! messages are plain text.

pub mod defaults;
mod guard;
mod prefill;
mod turns;

use std::{
    borrow::Cow,
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex},
};

use chrono::Local;
use coel_adapters::ChatFormat;
use coel_os::sync::lock;
use coel_weights::{
    checkpoint::Checkpoint,
    config::ModelSpec,
    input,
    model_files::{TIKTOKEN, limits::read_model_file},
};
use defaults::{Defaults, preferences, settings, token_ids};

use crate::text::{
    chat::{ChatError, ChatTemplate, Conversation, replacement::ChatFormatError},
    grammar::{ChatPrompt, Constraint, Form, GrammarError, Grammars},
    sampling::SamplingPreferences,
    tokenizer::{
        Tokenizer, TokenizerError,
        config::{CONFIG, Files, TokenizerConfig},
        tiktoken,
    },
};

/// Why a model's text files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    #[error(
        "{file} is missing; copy it from the model's source, or, if the source has none, create it with \
         AutoTokenizer.from_pretrained(DIR).save_pretrained(DIR) in Python"
    )]
    Missing { file: &'static str },
    #[error("{}", input::fault::explain(file.as_ref(), source))]
    Io { file: String, source: std::io::Error },
    #[error("generation_config.json cannot be read: {0}")]
    GenerationConfig(serde_json::Error),
    #[error(transparent)]
    Tokenizer(#[from] TokenizerError),
    #[error(transparent)]
    Chat(#[from] ChatError),
}

/// A model's tokenizer, chat template and sampling defaults.
#[derive(Clone)]
pub struct TextModel {
    pub tokenizer: Arc<Tokenizer>,
    pub chat: Arc<ChatTemplate>,
    /// From `generation_config.json`.
    pub sampling: SamplingPreferences,
    pub defaults: Arc<Defaults>,
    /// Built at the first structured output request.
    grammars: Arc<Mutex<GrammarsByEnd>>,
}

/// Grammar compilers, keyed by the end token that an adapter adds, if any.
type GrammarsByEnd = BTreeMap<Option<u32>, Result<Arc<Grammars>, GrammarError>>;

impl TextModel {
    /// Reads the files of an open checkpoint.
    pub fn open(checkpoint: &Checkpoint) -> Result<Self, TextError> {
        if checkpoint.is_gguf() {
            return Self::from_files(checkpoint.spec(), &checkpoint.generated_files().iter().cloned().collect());
        }
        Self::read_paths(checkpoint.spec(), checkpoint.files())
    }

    /// Reads the files that [`Checkpoint::files`] lists, given as `(name, path)` pairs.
    pub(crate) fn read_paths(spec: &ModelSpec, paths: Vec<(String, PathBuf)>) -> Result<Self, TextError> {
        let mut files = BTreeMap::new();
        for (name, path) in paths {
            let bytes = read_model_file(&name, &path)
                .map_err(|source| TextError::Io { file: path.display().to_string(), source })?;
            files.insert(name, bytes);
        }
        Self::from_files(spec, &files)
    }

    /// Loads from the contents of the files that [`Checkpoint::files`] lists, keyed by name.
    pub fn from_files(spec: &ModelSpec, files: &BTreeMap<String, Vec<u8>>) -> Result<Self, TextError> {
        let text = Self::load(spec, files)?;
        text.chat.check_default()?;
        Ok(text)
    }

    /// Like [`from_files`](Self::from_files), but a default template that does not compile fails only when it is used.
    pub fn load(spec: &ModelSpec, files: &BTreeMap<String, Vec<u8>>) -> Result<Self, TextError> {
        let files: Files = files.iter().map(|(name, bytes)| (name.as_str(), bytes.as_slice())).collect();
        let tokenizer_config = TokenizerConfig::read(&files).map_err(ChatError::from)?;
        let tokenizer_json = match (files.get("tokenizer.json"), files.get(TIKTOKEN)) {
            (Some(json), _) => Cow::Borrowed(*json),
            (None, Some(ranks)) if tokenizer_config.class == tiktoken::CLASS => {
                let json = tiktoken::tokenizer_json(ranks, &tokenizer_config, spec.vocab_size());
                Cow::Owned(json.map_err(|error| ChatError::Malformed { file: TIKTOKEN, reason: error.to_string() })?)
            }
            (None, Some(_)) if !files.contains_key(CONFIG) => return Err(TextError::Missing { file: CONFIG }),
            (None, None) if tokenizer_config.class == tiktoken::CLASS => {
                return Err(TextError::Missing { file: TIKTOKEN });
            }
            _ => return Err(TextError::Missing { file: "tokenizer.json" }),
        };
        let settings = settings(&files)?;
        let sampling = preferences(&settings);
        let defaults = Defaults::new(&settings, sampling);
        for setting in &defaults.unapplied {
            tracing::warn!("{setting}");
        }
        let eos_ids = spec.eos_token_id().iter().copied().chain(token_ids(&settings["eos_token_id"]));
        let tokenizer =
            Tokenizer::load(&tokenizer_json, &tokenizer_config, spec.vocab_size())?.with_eos_tokens(eos_ids);
        let mut tokenizer = tokenizer.within(spec.vocab_size())?.with_conventional_ends();
        tokenizer.suppressed = token_ids(&settings["suppress_tokens"]).collect();
        let chat = ChatTemplate::load(&files, &tokenizer_config)?;
        Ok(Self { defaults: Arc::new(defaults), ..Self::new(tokenizer, chat, sampling) })
    }

    fn new(tokenizer: Tokenizer, chat: ChatTemplate, sampling: SamplingPreferences) -> Self {
        let chat = chat.with_markup(tokenizer.markers().map(|markers| markers.markup));
        Self {
            tokenizer: Arc::new(tokenizer),
            chat: Arc::new(chat),
            sampling,
            defaults: Arc::default(),
            grammars: Arc::default(),
        }
    }

    /// A copy with other chat templates.
    pub(crate) fn with_chat(&self, chat: ChatTemplate) -> Self {
        Self { chat: Arc::new(chat), ..self.clone() }
    }

    /// A copy that uses the chat templates and EOS token of `format`.
    pub fn with_chat_format(&self, format: &ChatFormat) -> Result<Self, ChatFormatError> {
        let mut replaced = self.with_chat(self.chat.replaced(format, &self.tokenizer)?);
        if let Some(name) = format.special_tokens.get("eos_token") {
            replaced.end_with(name);
        }
        Ok(replaced)
    }

    /// Compiles `form` into the constraint for a new completion. It may take seconds, so call it on a blocking thread.
    pub fn constrain(&self, form: &Form) -> Result<Constraint, GrammarError> {
        self.grammars()?.constrain_with(form, self.chat.call_format(), None)
    }

    /// Like [`constrain`](Self::constrain), for the [reply](crate::text::sequence::Sequence::chat_reply) to the chat
    /// `prompt`. The form applies after the reasoning and the headers that the model writes first.
    pub fn constrain_reply(&self, form: &Form, prompt: &[u32]) -> Result<Constraint, GrammarError> {
        let chat = ChatPrompt { tokens: prompt, tokenizer: &self.tokenizer };
        self.grammars()?.constrain_with(form, self.chat.call_format(), Some(chat))
    }

    /// Like [`constrain_reply`](Self::constrain_reply), for a reply that may consist of `calls` instead.
    pub fn constrain_reply_or_calls(
        &self,
        form: &Form,
        calls: &Form,
        strict: &[String],
        prompt: &[u32],
    ) -> Result<Constraint, GrammarError> {
        let chat = ChatPrompt { tokens: prompt, tokenizer: &self.tokenizer };
        self.grammars()?.constrain_either(form, calls, strict, self.chat.call_format(), chat)
    }

    /// The constraint for a chat reply that is free until it begins `calls`, of which the `strict` ones match their
    /// schemas.
    pub fn constrain_strict_calls(&self, calls: &Form, strict: &[String]) -> Result<Constraint, GrammarError> {
        self.grammars()?.constrain_strict_calls(calls, strict, self.chat.call_format())
    }

    /// The constraint for a reply to the chat `prompt` that may call only the tools with these `names`.
    pub fn restrict_calls(&self, names: &[String], prompt: &[u32]) -> Result<Constraint, GrammarError> {
        Ok(self.grammars()?.restrict_calls(names, self.chat.call_format(), prompt))
    }

    fn grammars(&self) -> Result<Arc<Grammars>, GrammarError> {
        let mut grammars = lock(&self.grammars);
        grammars
            .entry(self.tokenizer.adapter_end)
            .or_insert_with(|| Grammars::new(&self.tokenizer).map(Arc::new))
            .clone()
    }

    /// Whether [`turns`](Self::turns) has run for this chat template. Its first call may have to build the tokenizer's tables.
    pub fn knows_turns(&self) -> bool {
        self.chat.delimiters.get().is_some()
    }

    /// Frees the tables for encoding and for structured output. Their next use builds them again.
    pub fn free_tables(&self) {
        // The first search for user messages encodes sample chats, which would bring the tables back, so do it now.
        self.user_messages(&[]);
        self.tokenizer.lazy_model().free_tables();
        lock(&self.grammars).clear();
    }

    /// Makes an adapter's `eos_token` end replies too, if the model has it. The vocabulary stays shared.
    pub(crate) fn end_with(&mut self, name: &str) {
        if let Some(token) = self.tokenizer.token_named(name).filter(|token| !self.tokenizer.is_eos(*token)) {
            Arc::make_mut(&mut self.tokenizer).adapter_end = Some(token);
        }
    }

    /// Renders a conversation up to the start of the assistant's reply. Pass the text to [`Tokenizer::encode_prompt`],
    /// without adding special tokens.
    pub fn render(&self, conversation: &Conversation) -> Result<String, ChatError> {
        self.render_at(conversation, Local::now().naive_local())
    }

    /// The tokens of a conversation, ending where the assistant's answer begins.
    pub fn chat_prompt(&self, conversation: &Conversation) -> Result<Vec<u32>, TextError> {
        Ok(self.tokenizer.encode_prompt(&self.render(&self.defaults.begin(conversation))?, false, usize::MAX)?)
    }
}

#[cfg(test)]
pub(crate) mod tests;
