//! Parses and validates requests in OpenAI's format.
//!
//! Invariant: every field is applied, refused by name, or listed in `coel.ignored`. `null` counts as absent, and so
//! does a value that requests the default behaviour (`"best_of": 1`).
//!
//! - `messages`: a chat's messages. `sampling`: sampling and stop conditions. `tools`: tools and structured output.
//! - `descriptions`: guidance that chat templates have no field for.
//!
//! The module is pure: the default seed is an argument. It does not know the model, so the service checks prompts
//! against the context length and token ids against the vocabulary.

pub(super) mod descriptions;
pub(super) mod messages;
pub(super) mod sampling;
pub(super) mod tools;

use serde_json::{Map, Value};

use super::error::ApiError;
use super::fields::{Fields, missing, mistyped, outside, quote};
use super::ignored::is_unset;
use super::images::{Images, TakesImages};
use super::request::{ParsedRequest, ReasoningDisplay, Submission};
use super::thinking::Thinking;
use crate::service::{CONTINUE_FINAL_MESSAGE, Prompt};
use tools::Tools;

/// OpenAI's own limits.
pub(super) const CHAT_TOP_LOGPROBS_MAX: i64 = 20;
pub(super) const TEXT_LOGPROBS_MAX: i64 = 5;
/// The token limit of `/v1/completions` if `max_tokens` is absent, the same as OpenAI's. A chat has no default limit
/// and may run to the end of the context.
const TEXT_MAX_TOKENS: usize = 16;
/// The most completions of one request: prompts times `n`. More would exceed the service's queue anyway.
pub(super) const ANSWERS_MAX: usize = 64;

/// Fields that label a request or configure OpenAI's servers.
const LABELS: &[&str] =
    &["user", "metadata", "store", "safety_identifier", "prompt_cache_key", "prompt_cache_retention", "prediction"];

/// Unsupported fields that would change the reply. Only their neutral values are accepted.
const UNSUPPORTED: &[&str] = &[
    "audio",
    "bad_words",
    "continue_final_message",
    "documents",
    "dry_multiplier",
    "dynatemp_range",
    "function_call",
    "functions",
    "include_stop_str_in_output",
    "lora",
    "min_tokens",
    "mirostat",
    "moderation",
    "prompt_logprobs",
    "stop_token_ids",
    "suffix",
    "tool_choice",
    "tools",
    "truncate_prompt_tokens",
    "use_beam_search",
    "web_search_options",
    "xtc_probability",
];

/// Likewise, with 1 as the neutral value.
const UNSUPPORTED_UNLESS_ONE: &[&str] = &["length_penalty", "tfs_z", "typical_p"];

/// llama.cpp's default `samplers`, the only chain that a request may name.
const SAMPLERS: [&str; 9] =
    ["penalties", "dry", "top_n_sigma", "top_k", "typ_p", "top_p", "min_p", "xtc", "temperature"];

/// Reads the body of `POST /v1/chat/completions`.
pub(super) fn read_chat(body: &[u8], seed: u64, takes_images: TakesImages<'_>) -> Result<Submission, ApiError> {
    let mut fields = Fields::parse(body)?;
    let mut images = Images::new(&fields, takes_images);
    let mut messages = messages::messages(&mut fields, &mut images)?;
    let about_format = fields.peek_mut("response_format").and_then(descriptions::take_from_format);
    descriptions::add_to_chat(&mut messages, about_format);
    let mut thinking = Thinking { variables: template_variables(&mut fields)?, budget: None };
    thinking.read(&mut fields)?;
    let mut variables = thinking.variables;
    if fields.boolean(CONTINUE_FINAL_MESSAGE)? == Some(true) {
        variables.insert(CONTINUE_FINAL_MESSAGE.into(), true.into());
        // vLLM's clients also send `add_generation_prompt: false`.
        fields.unsupported("add_generation_prompt", |value| *value == false)?;
    }
    let mut tools = Tools::take(&mut fields, tools::function)?;
    tools.choose(&mut fields)?;
    tools.several = fields.boolean("parallel_tool_calls")?.unwrap_or(true);
    let (mut asked, include_progress) = common(&mut fields, seed)?;
    asked.ignored.append(&mut tools.ignored);
    // A required tool call overrides the response format. Otherwise the service allows either tool calls or a reply
    // that matches the schema.
    asked.form = tools.form()?.or(asked.form);
    asked.one_call = !tools.several;
    asked.prompts = vec![tools.into_chat(messages, variables)];
    let limits = [sampling::token_limit(&mut fields, "max_completion_tokens")?, asked.params.max_tokens];
    // Clients use both `max_tokens` and `max_completion_tokens`. If both are given, the smaller one applies.
    asked.params.max_tokens = limits.into_iter().flatten().min();

    asked.params.logprobs = chat_logprobs(&mut fields)?;
    fields.unsupported("modalities", |value| *value == serde_json::json!(["text"]))?;
    let budget = sampling::reasoning_budget(&mut fields, &sampling::BUDGETS).into_iter().chain(thinking.budget).min();
    let memory_only = memory_only(&mut fields)?;
    let truncates = truncates(&mut fields);
    let submission = Submission::new(finish(asked, fields)?, budget, memory_only);
    Ok(Submission { images, include_progress, truncates, ..submission })
}

/// Reads `truncation`, by which a chat lets the node drop old turns that do not fit the context.
pub(super) fn truncates(fields: &mut Fields) -> bool {
    let is_auto = fields.peek("truncation") == "auto";
    fields.no_effect("truncation", |mode| mode == "disabled" || mode == "auto");
    is_auto
}

/// Reads a chat's `logprobs` and `top_logprobs`: the number of alternatives to list for each token, or `None` for no
/// log-probabilities.
fn chat_logprobs(fields: &mut Fields) -> Result<Option<usize>, ApiError> {
    let is_requested = fields.boolean("logprobs")?.unwrap_or(false);
    let top = fields.integer("top_logprobs", 0, CHAT_TOP_LOGPROBS_MAX)?.unwrap_or(0);
    if is_requested {
        return Ok(Some(top as usize));
    }
    if top > 0 {
        let message = format!("`top_logprobs` is {top}, but `logprobs` is not true: set `logprobs` to true as well");
        return Err(ApiError::field("top_logprobs", message));
    }
    Ok(None)
}

/// Reads the body of `POST /v1/completions`.
pub(super) fn read_completion(body: &[u8], seed: u64) -> Result<Submission, ApiError> {
    let mut fields = Fields::parse(body)?;
    let prompts = prompts(&mut fields)?;
    let echo = fields.boolean("echo")?.unwrap_or(false);
    // `echo` with `max_tokens: 0` returns only the prompt.
    let echoes_only = echo && super::fields::whole(&fields.peek("max_tokens")) == Some(0);
    if echoes_only {
        // Hide it from `common`. The limit is set below.
        fields.consume(&["max_tokens"]);
    }
    let has_limit = sampling::LIMITS.iter().any(|name| fields.contains(name));
    let (mut asked, include_progress) = common(&mut fields, seed)?;
    asked.prompts = prompts;
    asked.echo = echo;
    if !has_limit {
        asked.params.max_tokens = Some(if echoes_only { 0 } else { TEXT_MAX_TOKENS });
    }
    asked.params.logprobs = fields.integer("logprobs", 0, TEXT_LOGPROBS_MAX)?.map(|count| count as usize);
    if asked.echo && asked.params.logprobs.is_some() && asked.answers > 1 {
        let message = "`n` must be 1 where `echo` and `logprobs` score the prompt: every completion would be the same";
        return Err(ApiError::field("n", message).code("invalid_value"));
    }
    let memory_only = memory_only(&mut fields)?;
    Ok(Submission { include_progress, ..Submission::new(finish(asked, fields)?, None, memory_only) })
}

/// Reads `cache_disk`, by which a request in any dialect opts out of the prompt cache on disk.
pub(super) fn memory_only(fields: &mut Fields) -> Result<bool, ApiError> {
    Ok(fields.boolean("cache_disk")? == Some(false))
}

/// Reads the fields that all endpoints share. Also returns `stream_options.include_progress`.
pub(super) fn common(fields: &mut Fields, seed: u64) -> Result<(ParsedRequest, bool), ApiError> {
    let (params, sampling) = sampling::read(fields, seed)?;
    let stream = fields.boolean("stream")?.unwrap_or(false);
    let mut include_usage = false;
    let mut include_progress = false;
    let mut ignored = Vec::new();
    if let Some(mut options) = fields.object("stream_options")? {
        include_usage = options.boolean("include_usage")?.unwrap_or(false);
        include_progress = options.boolean("include_progress")?.unwrap_or(false);
        options.labels(&["include_obfuscation"]);
        ignored = options.unknown_entries();
    }
    let answers = fields.integer("n", 1, ANSWERS_MAX as i64)?.map_or(1, |n| n as usize);
    fields.unsupported("best_of", |value| super::fields::whole(value) == Some(answers as i64))?;
    let asked = ParsedRequest {
        model: fields.string("model")?.filter(|name| !name.is_empty()),
        prompts: Vec::new(),
        answers,
        params,
        sampling,
        strict_format: tools::is_strict(&fields.peek("response_format")).then_some("response_format"),
        form: tools::form(fields)?,
        one_call: false,
        echo: false,
        reasoning_display: ReasoningDisplay::Text,
        stream,
        include_usage,
        repeated: Map::new(),
        ignored,
    };
    Ok((asked, include_progress))
}

/// Refuses the remaining fields that would change the reply, and lists the others as ignored.
pub(super) fn finish(mut asked: ParsedRequest, mut fields: Fields) -> Result<ParsedRequest, ApiError> {
    let wanted = asked.prompts.len() * asked.answers;
    if wanted > ANSWERS_MAX {
        let message = format!(
            "{} prompts with `n` {} ask for {wanted} completions, but a request may ask for at most {ANSWERS_MAX}: \
             send several requests",
            asked.prompts.len(),
            asked.answers
        );
        return Err(ApiError::field("n", message));
    }
    // Even an empty object requests a search. List it as ignored here, or the loop below would accept it as neutral.
    if fields.peek("web_search_options").as_object().is_some_and(Map::is_empty) {
        fields.no_effect("web_search_options", |_| false);
    }
    for name in UNSUPPORTED {
        fields.unsupported(name, is_neutral)?;
    }
    for name in UNSUPPORTED_UNLESS_ONE {
        fields.unsupported(name, |value| value.as_f64() == Some(1.0))?;
    }
    fields.unsupported("top_n_sigma", |value| value.as_f64().is_some_and(|sigmas| sigmas <= 0.0))?;
    fields.unsupported("samplers", |chain| is_unset(chain) || *chain == serde_json::json!(SAMPLERS))?;
    fields.labels(LABELS);
    fields.no_effect("service_tier", |tier| tier == "auto" || tier == "default");
    fields.no_effect("cache_prompt", |value| *value == true);
    asked.ignored.extend(fields.finish());
    Ok(asked)
}

/// Whether a value is neutral: empty, false, zero, `none` or `auto`.
fn is_neutral(value: &Value) -> bool {
    is_unset(value) || value.as_f64() == Some(0.0) || matches!(value.as_str(), Some("none" | "auto"))
}

/// Reads the chat template's variables that do not concern reasoning. A template ignores those that it does not use.
fn template_variables(fields: &mut Fields) -> Result<Map<String, Value>, ApiError> {
    let mut variables = Map::new();
    for name in ["verbosity", "chat_template"] {
        if let Some(value) = fields.take(name) {
            variables.insert(name.into(), value);
        }
    }
    match fields.take("documents") {
        None => {}
        Some(Value::Array(documents)) if documents.iter().all(Value::is_object) => {
            variables.insert("documents".into(), documents.into());
        }
        Some(other) if is_neutral(&other) => {}
        Some(other) => return Err(mistyped("documents", &other, "an array of objects, such as {\"text\": \"...\"}")),
    }
    Ok(variables)
}

fn prompts(fields: &mut Fields) -> Result<Vec<Prompt>, ApiError> {
    const ACCEPTED: &str = "a string, an array of token ids, or an array of several of either";
    let value =
        fields.take("prompt").ok_or_else(|| missing("prompt", "give the text to continue, or its token ids"))?;
    let items = match value {
        Value::String(text) => return Ok(vec![Prompt::Text(text)]),
        Value::Array(items) => items,
        other => return Err(mistyped("prompt", &other, ACCEPTED)),
    };
    match items.first() {
        None => return Err(outside("prompt", "an empty array", ACCEPTED)),
        Some(Value::Number(_)) => return Ok(vec![Prompt::Tokens(token_ids(&items, "prompt")?)]),
        Some(_) if items.len() > ANSWERS_MAX => {
            let given = format_args!("an array of {} prompts", items.len());
            return Err(outside("prompt", given, &format!("at most {ANSWERS_MAX}: send several requests")));
        }
        Some(_) => {}
    }
    let parse_prompt = |(index, item): (usize, Value)| {
        let path = format!("prompt[{index}]");
        match item {
            Value::String(text) => Ok(Prompt::Text(text)),
            Value::Array(ids) if !ids.is_empty() => Ok(Prompt::Tokens(token_ids(&ids, &path)?)),
            other => Err(outside(&path, quote(&other), ACCEPTED)),
        }
    };
    items.into_iter().enumerate().map(parse_prompt).collect()
}

pub(super) fn token_ids(items: &[Value], path: &str) -> Result<Vec<u32>, ApiError> {
    let id = |(index, value): (usize, &Value)| {
        let id = super::fields::whole(value).and_then(|id| u32::try_from(id).ok());
        id.ok_or_else(|| outside(&format!("{path}[{index}]"), quote(value), "a token id"))
    };
    items.iter().enumerate().map(id).collect()
}
