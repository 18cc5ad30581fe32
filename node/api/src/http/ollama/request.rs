//! Reads and checks the bodies of `/api/chat` and `/api/generate`. Pure.

use coel_model::text::chat::{Conversation, Message};
use coel_model::text::grammar::Form;
use serde_json::{Map, Value, json};

use super::messages::{messages, with_images};
use super::{context, options, template};
use crate::http::error::ApiError;
use crate::http::fields::{Fields, mistyped, outside, quote};
use crate::http::ignored::{Entry, abridge, texts};
use crate::http::images::{Images, TakesImages};
use crate::http::openai::tools::{self, Tools};
use crate::http::openai::{CHAT_TOP_LOGPROBS_MAX, memory_only, sampling};
use crate::http::request::{ParsedRequest, ReasoningDisplay};
use crate::http::thinking::{Thinking, as_switch};
use crate::service::{CONTINUE_FINAL_MESSAGE, Prompt, SubmitOptions};

/// A request in Ollama's dialect.
#[derive(Debug)]
pub(super) struct Read {
    /// Without a prompt, the request only loads or unloads the model.
    pub asked: ParsedRequest,
    pub images: Images,
    pub options: SubmitOptions,
    /// The text after the gap that the model fills. The prompt is the text before it.
    pub suffix: Option<String>,
    /// Whether `keep_alive` is 0.
    pub unloads: bool,
    /// Whether old turns are dropped from a chat that does not fit.
    pub truncates: bool,
    /// `num_ctx`.
    pub context_max: Option<usize>,
}

/// Reads the body of `POST /api/chat`.
///
/// # Errors
/// 400, naming the field at fault.
pub(super) fn chat(body: &[u8], seed: u64, takes_images: TakesImages<'_>) -> Result<Read, ApiError> {
    let mut fields = Fields::parse(body)?;
    let mut images = Images::new(&fields, takes_images);
    let messages = messages(&mut fields, &mut images)?;
    let mut tools = Tools::take(&mut fields, tools::function)?;
    let (mut read, mut variables) = common(fields, seed, images)?;
    read.asked.ignored.append(&mut tools.ignored);
    let continues_reply = matches!(&messages[..], [_, .., last] if last.role == "assistant" && last.calls.is_empty());
    if continues_reply {
        variables.insert(CONTINUE_FINAL_MESSAGE.into(), true.into());
    }
    if !messages.is_empty() {
        read.asked.prompts.push(tools.into_chat(messages, variables));
    }
    Ok(read)
}

/// Reads the body of `POST /api/generate`.
///
/// # Errors
/// 400, naming the field at fault.
pub(super) fn generate(body: &[u8], seed: u64, takes_images: TakesImages<'_>) -> Result<Read, ApiError> {
    let mut fields = Fields::parse(body)?;
    let mut images = Images::new(&fields, takes_images);
    let prompt = with_images(fields.string("prompt")?.unwrap_or_default(), &mut fields, false, &mut images)?;
    let mut text = |name: &str| Ok::<_, ApiError>(fields.string(name)?.filter(|text| !text.is_empty()));
    let system = text("system")?;
    let suffix = text("suffix")?;
    let template = text("template")?;
    let mut messages = fields.take("context").map_or(Ok(Vec::new()), |context| context::unpack(&context))?;
    let is_raw = fields.boolean("raw")?.unwrap_or(false);
    if is_raw && (system.is_some() || !messages.is_empty()) {
        return Err(ApiError::field("raw", "`raw` sends the prompt as it is: leave out `system` and `context`"));
    }
    // A client may send back the outline that `/api/show` gave it, which stands for the model's own chat template.
    let template = template.filter(|text| !template::is_outline(text));
    // Editor plugins send the template `{{ .Prompt }}` instead of setting `raw`, so accept that one.
    if template.as_ref().is_some_and(|template| template.replace(' ', "") != "{{.Prompt}}") {
        let message = "`template` is not supported: leave it out to use the model's chat template, or render the prompt \
                       yourself and set `raw`";
        return Err(ApiError::unsupported("template", message));
    }
    let (mut read, variables) = common(fields, seed, images)?;
    if prompt.is_empty() && suffix.is_none() {
        return Ok(read);
    }
    let bypasses_chat_template = is_raw || template.is_some() || suffix.is_some();
    let prompt = if bypasses_chat_template {
        // These fields have no effect on a prompt that bypasses the chat template.
        let given = [
            ("system", system.is_some()),
            ("context", !messages.is_empty()),
            ("think", !variables.is_empty()),
            ("the reasoning budget", read.options.reasoning_budget.is_some()),
            ("suffix", is_raw && suffix.is_some()),
        ];
        for (name, is_given) in given {
            if is_given {
                read.asked.ignored.push(Entry::no_effect(name));
            }
        }
        Prompt::Text(prompt)
    } else {
        if let Some(system) = system {
            messages.retain(|message| message.role != "system");
            messages.insert(0, Message::new("system", system));
        }
        messages.push(Message::user(prompt));
        Prompt::Chat(Conversation { messages, tools: Vec::new(), variables })
    };
    read.asked.prompts.push(prompt);
    // A raw prompt already has its fill-in-the-middle markers.
    let suffix = if is_raw { None } else { suffix };
    Ok(Read { suffix, ..read })
}

/// The model of `/api/show` or `/api/pull`. `name` is the older spelling.
pub(super) fn model_name(fields: &mut Fields) -> Result<Option<String>, ApiError> {
    Ok([fields.string("model")?, fields.string("name")?].into_iter().flatten().find(|name| !name.is_empty()))
}

/// The `coel` field of a reply to `/api/show` or `/api/pull`, which lists the request's unread fields. `None` if there
/// are none.
pub(super) fn remarks(mut fields: Fields) -> Option<Value> {
    // `insecure: false` asks for the default, so it is not listed.
    if fields.peek("insecure") == false {
        fields.consume(&["insecure"]);
    }
    let mut ignored: Vec<_> = fields.unknown().iter().map(|name| Entry::no_effect(name)).collect();
    abridge(&mut ignored);
    (!ignored.is_empty()).then(|| json!({ "ignored": texts(ignored) }))
}

/// Reads the fields of both endpoints, and lists the rest as ignored. Also returns the chat template's variables.
fn common(mut fields: Fields, seed: u64, images: Images) -> Result<(Read, Map<String, Value>), ApiError> {
    let options_value = fields.take("options").unwrap_or_else(|| json!({}));
    let mut option_fields = Fields::nested(options_value, "options", &fields.ignored)?;
    let (mut params, preferences, mut options) = options::read(&mut option_fields, seed)?;
    let context_max = options::context_max(&mut option_fields)?;
    let mut thinking = Thinking { variables: think(&mut fields)?, budget: None };
    thinking.read(&mut fields)?;
    // Ollama's clients pass unknown fields only in `options`.
    thinking.read(&mut option_fields)?;
    let budgets =
        [options.reasoning_budget, sampling::reasoning_budget(&mut fields, &sampling::BUDGETS), thinking.budget];
    options.reasoning_budget = budgets.into_iter().flatten().min();
    // `|` does not short-circuit, so both fields are taken.
    options.memory_only = memory_only(&mut fields)? | memory_only(&mut option_fields)?;
    let top = fields.integer("top_logprobs", 0, CHAT_TOP_LOGPROBS_MAX)?.unwrap_or(0) as usize;
    params.logprobs = fields.boolean("logprobs")?.unwrap_or(false).then_some(top);
    if top > 0 && params.logprobs.is_none() {
        fields.ignored.no_effect("top_logprobs");
    }
    let unloads = unloads(&mut fields)?;
    let truncates = fields.boolean("truncate")?.unwrap_or(true);
    fields.labels(&["shift"]);
    let ignored = fields.ignored.clone();
    let asked = ParsedRequest {
        model: fields.string("model")?.filter(|name| !name.is_empty()),
        prompts: Vec::new(),
        answers: 1,
        params,
        sampling: preferences,
        form: format(&mut fields)?,
        strict_format: None,
        one_call: false,
        echo: false,
        reasoning_display: ReasoningDisplay::Text,
        stream: fields.boolean("stream")?.unwrap_or(true),
        include_usage: true,
        repeated: Map::new(),
        ignored: [fields.unknown_entries(), option_fields.unknown_entries(), ignored.take()].concat(),
    };
    Ok((Read { asked, images, options, suffix: None, unloads, truncates, context_max }, thinking.variables))
}

/// Reads `keep_alive`, and returns whether it is 0.
pub(in crate::http) fn unloads(fields: &mut Fields) -> Result<bool, ApiError> {
    let Some(duration) = fields.take("keep_alive") else { return Ok(false) };
    let unloads = is_zero(&duration)?;
    if !unloads {
        fields.ignored.no_effect("keep_alive");
    }
    Ok(unloads)
}

fn format(fields: &mut Fields) -> Result<Option<Form>, ApiError> {
    let format = match fields.take("format") {
        None => return Ok(None),
        Some(name) if name == "" => return Ok(None),
        Some(name) if name == "json" => json!({ "type": "json_object" }),
        Some(schema @ Value::Object(_)) => json!({ "type": "json_schema", "schema": schema }),
        Some(other) => return Err(outside("format", quote(&other), "\"json\" or a JSON schema")),
    };
    tools::format(&format, "format", &fields.ignored)
}

/// The template variables for `think`.
fn think(fields: &mut Fields) -> Result<Map<String, Value>, ApiError> {
    let Some(given) = fields.take("think").filter(|given| given != "") else { return Ok(Map::new()) };
    let (is_on, effort) = match as_switch(&given) {
        Some(is_on) => (is_on, None),
        None if given.is_string() => (Value::Bool(given != "none"), Some(given)),
        None => return Err(mistyped("think", &given, "true, false or an effort such as \"low\"")),
    };
    let switches = ["enable_thinking", "thinking"].map(|name| (name.to_owned(), is_on.clone()));
    Ok(switches.into_iter().chain(effort.map(|effort| ("reasoning_effort".to_owned(), effort))).collect())
}

/// Whether `keep_alive` is zero. It is a number of seconds, or a Go duration such as `1h30m`.
fn is_zero(duration: &Value) -> Result<bool, ApiError> {
    const ACCEPTED: &str = "a number of seconds or a duration such as \"5m\"";
    const UNITS: [&str; 8] = ["ns", "us", "µs", "μs", "ms", "s", "m", "h"];
    let text = match duration {
        Value::Number(seconds) => return Ok(seconds.as_f64() == Some(0.0)),
        Value::String(text) => text.strip_prefix(['-', '+']).unwrap_or(text),
        other => return Err(mistyped("keep_alive", other, ACCEPTED)),
    };
    let is_number_char = |character: char| character.is_ascii_digit() || character == '.';
    let mut numbers = text.split(|character| !is_number_char(character)).filter(|number| !number.is_empty());
    let is_valid = text.starts_with(is_number_char)
        && numbers.clone().all(|number| number.parse::<f64>().is_ok())
        && text.split(is_number_char).all(|unit| unit.is_empty() || UNITS.contains(&unit));
    if !is_valid {
        return Err(outside("keep_alive", quote(duration), ACCEPTED));
    }
    Ok(numbers.all(|number| number.parse() == Ok(0.0)))
}
