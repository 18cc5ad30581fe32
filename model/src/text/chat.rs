//! Renders a conversation into a prompt with the checkpoint's Jinja chat template.
//!
//! A template renders as it does in Hugging Face transformers, given the same variables. The prompt depends on the
//! template, the conversation and, if the template calls `strftime_now`, this node's local time.
//!
//! This module does not know tokens; `tokenizer` recognizes the special tokens that a template writes.
//!
//! - `conversation`: a template's input. `sources`: finding a checkpoint's templates.
//! - `jinja`: the template environment. `tools`: detecting tool support, and the fallback without it.
//! - `repairs`: message orders that a template refuses. `thinking`: reasoning switches and efforts.
//! - `markup`: adaptations for gpt-oss, Gemma 4, DeepSeek and Kimi.
//! - `results`: the order and ids of tool results. `typescript`: Kimi K2.5's tool declarations.
//! - `replacement`: the templates of users and adapters. `parts`: content with images.

mod conversation;
mod jinja;
mod markup;
pub(crate) mod parts;
mod repairs;
pub mod replacement;
mod results;
pub mod sources;
mod thinking;
mod tools;
mod typescript;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::OnceLock;

use chrono::{Local, NaiveDateTime};
use minijinja::Value;
use serde_json::{Map, Value as Json};

use crate::text::answer::{CallFormat, THOUGHT};
use crate::text::markup::Markup;
use crate::text::tokenizer::config::{CONFIG, ConfigError, Files, TokenizerConfig};
use jinja::{Program, from_json};
use parts::{Content, ImageMarks, as_text, text_part};
use repairs::Repairs;
use sources::Source;
use thinking::Efforts;
use tools::ToolSupport;

pub use conversation::{Conversation, Message, ToolCall};
pub(crate) use jinja::as_one_request;

const DEFAULT: &str = "default";
/// The template for conversations with tools, if the checkpoint has one of this name.
const TOOL_USE: &str = "tool_use";
/// The template variable with which a request selects a template by name.
const SELECTOR: &str = "chat_template";

/// Why a conversation cannot be rendered.
#[derive(Debug, thiserror::Error)]
pub enum ChatError {
    #[error(
        "the model has no chat template: set one with `coel model template MODEL FILE` or --chat-template (try the \
         chat_template.jinja of its instruction-tuned version), or ask for a completion of plain text instead of a chat"
    )]
    NoTemplate,
    #[error(
        "the model has several chat templates and none is called `default`: {0}; \
         save the one to use as chat_template.jinja"
    )]
    NoDefault(String),
    #[error("{file} cannot be read: {reason}; copy the file again from the model's source")]
    Malformed { file: &'static str, reason: String },
    #[error("the chat template in {file} does not compile: {reason}")]
    Template { file: &'static str, reason: String },
    #[error("the list of messages is empty: send at least one")]
    NoMessages,
    #[error("the model's chat template refuses these messages: {0}")]
    Refused(String),
    #[error("the model's chat template fails on these messages: {0}")]
    Failed(String),
}

impl ChatError {
    /// Whether the request caused the error, and not the checkpoint.
    #[cfg(test)]
    pub(crate) fn is_callers_fault(&self) -> bool {
        matches!(self, Self::NoMessages | Self::Refused(_))
    }
}

impl From<ConfigError> for ChatError {
    fn from(ConfigError { file, reason }: ConfigError) -> Self {
        Self::Malformed { file, reason }
    }
}

/// A checkpoint's compiled chat templates. A base model without any still loads, and only rendering fails.
pub struct ChatTemplate {
    /// The templates by name, each either compiled or with its compile error.
    templates: BTreeMap<String, Result<Template, minijinja::Error>>,
    /// `bos_token`, `eos_token` and so on, if the checkpoint names them.
    special_tokens: Vec<(String, String)>,
    /// The markup of the model's tokenizer.
    markup: Option<Markup>,
    /// The model's templates as they were written, by name.
    sources: BTreeMap<String, Source>,
    /// Detected at the first request, with the model's tokenizer.
    pub(super) delimiters: OnceLock<Option<Delimiters>>,
}

/// The tokens that a chat template writes around a user's message.
pub(super) struct Delimiters {
    pub open: Vec<u32>,
    pub close: Vec<u32>,
    /// The start of a tool result, if the template renders it as a user's message.
    pub result: Option<Vec<u32>>,
}

struct Template {
    program: Program,
    /// Detected on first use.
    tools: OnceLock<ToolSupport>,
    efforts: OnceLock<Efforts>,
    needs_parts: OnceLock<bool>,
    /// Whether it writes `<think>` anywhere.
    has_reasoning: bool,
    /// Whether it writes `<think></think>`, with no line breaks between the tags.
    has_tight_tags: bool,
}

impl Template {
    fn compile(source: &str) -> Result<Self, minijinja::Error> {
        let (open_tag, close_tag) = THOUGHT;
        Ok(Self {
            program: Program::compile(source)?,
            tools: OnceLock::new(),
            efforts: OnceLock::new(),
            needs_parts: OnceLock::new(),
            has_reasoning: source.contains(open_tag),
            has_tight_tags: source.contains(&[open_tag, close_tag].concat()),
        })
    }
}

impl ChatTemplate {
    /// Loads the contents of `chat_template.jinja` and `tokenizer_config.json`, where present. The Jinja file takes
    /// precedence. A default template that does not compile is refused here, not at the first chat.
    pub fn from_files(jinja: Option<&[u8]>, tokenizer_config: Option<&[u8]>) -> Result<Self, ChatError> {
        let files = [("chat_template.jinja", jinja), (CONFIG, tokenizer_config)];
        let files = files.into_iter().filter_map(|(name, bytes)| Some((name, bytes?))).collect();
        let chat = Self::load(&files, &TokenizerConfig::read(&files)?)?;
        chat.check_default()?;
        Ok(chat)
    }

    /// Fails if the default template does not compile.
    pub(crate) fn check_default(&self) -> Result<(), ChatError> {
        match (self.templates.get(DEFAULT), self.sources.get(DEFAULT)) {
            (Some(Err(reason)), Some(Source { file, .. })) => {
                Err(ChatError::Template { file, reason: reason.to_string() })
            }
            _ => Ok(()),
        }
    }

    /// Loads and compiles the templates. A compile error is deferred until that template is used, so that the model
    /// still loads and the user can replace the template.
    pub(crate) fn load(files: &Files, config: &TokenizerConfig) -> Result<Self, ChatError> {
        let sources = sources::find(files, config)?;
        let templates = sources.iter().map(|(name, source)| (name.clone(), Template::compile(&source.text))).collect();
        let special_tokens = config.named().map(|(name, token)| (name.to_owned(), token.to_owned())).collect();
        Ok(Self { templates, special_tokens, markup: None, sources, delimiters: OnceLock::new() })
    }

    /// Sets the model's markup, and installs the built-in template for it if the checkpoint has none. Call this before
    /// the first rendering.
    pub(crate) fn with_markup(mut self, markup: Option<Markup>) -> Self {
        if let Some(source) = sources::built_in(markup)
            && !self.is_present()
        {
            self.templates.insert(DEFAULT.into(), Template::compile(&source.text));
            self.sources.insert(DEFAULT.into(), source);
        }
        Self { markup, ..self }
    }

    /// Whether the model has a chat template.
    pub fn is_present(&self) -> bool {
        !self.templates.is_empty()
    }

    /// Renders a few typical chats, and logs those that fail. A deliberate refusal by the template does not count as a
    /// failure.
    ///
    /// # Errors
    /// The first failure, if the template fails on all of them.
    pub fn trial_render(&self) -> Result<(), ChatError> {
        let user = || Message::user("Hi");
        let trials = [
            ("a user message", vec![user()].into()),
            ("a system message", vec![Message::new("system", "Be brief."), user()].into()),
            ("several turns", vec![user(), Message::new("assistant", "Hello."), user()].into()),
            ("tools", tools::probe()),
        ];
        let mut failures = Vec::new();
        for (description, conversation) in &trials {
            if let Err(error @ ChatError::Failed(_)) = self.render(conversation, true) {
                tracing::warn!(%error, "a trial chat with {description} does not render");
                failures.push(error);
            }
        }
        if failures.len() == trials.len() { Err(failures.swap_remove(0)) } else { Ok(()) }
    }

    /// Renders the prompt for a conversation. `add_generation_prompt` ends it where the assistant's answer begins.
    /// Tools, calls and results that the template would drop are written into the messages. Messages are merged or
    /// moved only if the template would refuse or drop them. `reasoning_effort: "none"` and `enable_thinking: false`
    /// turn reasoning off.
    ///
    /// Encode the result without adding special tokens such as BOS, because the template has already written them.
    pub fn render(&self, conversation: &Conversation, add_generation_prompt: bool) -> Result<String, ChatError> {
        let now = Local::now().naive_local();
        as_one_request(|| self.render_at(conversation, &self.repairs(conversation)?, add_generation_prompt, now))
    }

    /// The repairs that the template needs for this sequence of messages. They depend on whether each message is blank,
    /// but not on its wording.
    pub(crate) fn repairs(&self, conversation: &Conversation) -> Result<Repairs, ChatError> {
        let template = self.select(conversation)?;
        if conversation.messages.is_empty() {
            return Err(ChatError::NoMessages);
        }
        let render = |outline: &Conversation| self.run(template, outline, true, NaiveDateTime::default()).ok();
        Ok(Repairs::find(&self.adapt_tools(template, conversation), render))
    }

    pub(crate) fn render_at(
        &self,
        conversation: &Conversation,
        repairs: &Repairs,
        add_generation_prompt: bool,
        now: NaiveDateTime,
    ) -> Result<String, ChatError> {
        let template = self.select(conversation)?;
        self.run(template, &repairs.apply(self.adapt_tools(template, conversation)), add_generation_prompt, now)
    }

    /// Like [`render_at`](Self::render_at), for a conversation that refers to images.
    pub(crate) fn render_images(
        &self,
        conversation: &Conversation,
        repairs: &Repairs,
        marks: ImageMarks<'_>,
        now: NaiveDateTime,
    ) -> Result<String, ChatError> {
        let template = self.select(conversation)?;
        let conversation = repairs.apply(self.adapt_tools(template, conversation));
        marks.render(&|content| self.run_with(template, &conversation, content, true, now))
    }

    fn adapt_tools<'a>(&self, template: &Template, conversation: &'a Conversation) -> Cow<'a, Conversation> {
        let uses_tools = !conversation.tools.is_empty()
            || conversation.messages.iter().any(|message| message.role == "tool" || !message.calls.is_empty());
        if uses_tools { self.tool_support(template).adapt(conversation) } else { Cow::Borrowed(conversation) }
    }

    fn run(
        &self,
        template: &Template,
        conversation: &Conversation,
        add_generation_prompt: bool,
        now: NaiveDateTime,
    ) -> Result<String, ChatError> {
        self.run_with(template, conversation, &as_text, add_generation_prompt, now)
    }

    fn run_with(
        &self,
        template: &Template,
        conversation: &Conversation,
        content: Content<'_>,
        add_generation_prompt: bool,
        now: NaiveDateTime,
    ) -> Result<String, ChatError> {
        let adapted_content = |message: &Message| match content(message) {
            Json::String(text) if self.needs_parts(template) => vec![text_part(&text)].into(),
            content => content,
        };
        let render = |variables: &Map<String, Json>| {
            template
                .program
                .render(self.variables(conversation, &adapted_content, variables, add_generation_prompt), now)
        };
        let is_thinking_off = thinking::is_off(&conversation.variables);
        let mut variables = markup::variables(self.markup, conversation, is_thinking_off);
        if is_thinking_off || variables.contains_key(thinking::EFFORT) {
            self.efforts(template).adapt(&mut variables);
        }
        let mut prompt = if is_thinking_off {
            thinking::render_off(&variables, add_generation_prompt, template.has_tight_tags, render)?
        } else {
            render(&variables)?
        };
        if add_generation_prompt {
            markup::finish_prompt(self.markup, is_thinking_off, template.has_reasoning, &mut prompt);
        }
        Ok(prompt)
    }

    /// The format of the model's tool calls.
    pub(crate) fn call_format(&self) -> CallFormat {
        self.select(&tools::probe()).map_or(CallFormat::Hermes, |template| self.tool_support(template).format)
    }

    /// Whether any template uses this exact word, as a key to look up or a value to compare, so that rendering may
    /// depend on it.
    pub(crate) fn mentions(&self, word: &str) -> bool {
        self.templates.contains_key(word) || self.templates.values().flatten().any(|one| one.program.mentions(word))
    }

    /// The template that the request names. Without a name, [`TOOL_USE`] if it applies, or else [`DEFAULT`].
    fn select(&self, conversation: &Conversation) -> Result<&Template, ChatError> {
        let name = match conversation.variables.get(SELECTOR).filter(|name| !name.is_null()) {
            Some(name) => name.as_str().unwrap_or_default(),
            None if !conversation.tools.is_empty() && self.templates.contains_key(TOOL_USE) => TOOL_USE,
            None => DEFAULT,
        };
        match self.templates.get(name) {
            Some(template) => template.as_ref().map_err(|reason| {
                let file = self.sources.get(name).map_or("the adapter", |source| source.file);
                ChatError::Failed(format!("the template `{name}` in {file} does not compile: {reason}"))
            }),
            None if self.templates.is_empty() => Err(ChatError::NoTemplate),
            None => {
                let names = self.templates.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
                Err(ChatError::Refused(format!("`{SELECTOR}` must be the name of one of its templates: {names}")))
            }
        }
    }

    fn tool_support(&self, template: &Template) -> ToolSupport {
        let render = |probe: &Conversation| self.run(template, probe, true, NaiveDateTime::default());
        *template.tools.get_or_init(|| ToolSupport::detect(self.markup, |probe| render(probe).ok()))
    }

    fn efforts(&self, template: &Template) -> Efforts {
        let render = |variables: &Map<String, Json>| {
            let variables = self.variables(&vec![Message::user("Hi")].into(), &as_text, variables, true);
            template.program.render(variables, NaiveDateTime::default()).ok()
        };
        *template.efforts.get_or_init(|| Efforts::detect(render))
    }

    /// Whether the template prints a message only if its content is a list of parts.
    fn needs_parts(&self, template: &Template) -> bool {
        const PROBE: &str = "probe text";
        let prints = |content: Json| {
            let variables = self.variables(&vec![Message::user("")].into(), &|_| content.clone(), &Map::new(), true);
            template.program.render(variables, NaiveDateTime::default()).is_ok_and(|prompt| prompt.contains(PROBE))
        };
        let detect =
            || template.program.mentions("text") && !prints(PROBE.into()) && prints(vec![text_part(PROBE)].into());
        *template.needs_parts.get_or_init(detect)
    }

    /// The variables that transformers passes to a template. Later entries replace earlier ones.
    fn variables(
        &self,
        conversation: &Conversation,
        content: Content<'_>,
        variables: &Map<String, Json>,
        add_generation_prompt: bool,
    ) -> Value {
        let Conversation { messages, tools, .. } = conversation;
        let special_tokens = self.special_tokens.iter().map(|(name, token)| (name.as_str(), token.as_str().into()));
        let requested = variables.iter().filter(|(name, _)| *name != SELECTOR);
        let requested = requested.map(|(name, value)| (name.as_str(), from_json(value)));
        let fixed = [
            ("messages", messages.iter().map(|message| from_json(&turn(message, content(message)))).collect()),
            ("tools", (!tools.is_empty()).then(|| tools.iter().map(from_json).collect::<Value>()).into()),
            ("add_generation_prompt", add_generation_prompt.into()),
        ];
        Value::from_pairs(special_tokens.chain([("documents", Value::from(()))]).chain(requested).chain(fixed))
    }
}

/// A message as transformers passes it to a template. Absent fields are undefined.
fn turn(message: &Message, content: Json) -> Json {
    let text = |text: &Option<String>| text.as_deref().map(Json::from);
    let fields = [
        // The name under which gpt-oss templates read the reasoning.
        ("thinking", text(&message.reasoning)),
        ("role", Some(message.role.as_str().into())),
        ("content", Some(content)),
        ("name", text(&message.name)),
        ("reasoning_content", text(&message.reasoning)),
        ("tool_calls", (!message.calls.is_empty()).then(|| message.calls.iter().map(ToolCall::to_json).collect())),
        ("tool_call_id", text(&message.call_id)),
    ];
    fields.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

#[cfg(test)]
mod ollama_tests;
#[cfg(test)]
mod reference_tests;
#[cfg(test)]
mod tests;
