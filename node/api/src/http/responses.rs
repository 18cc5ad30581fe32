//! Parses requests of OpenAI's Responses API: `POST /v1/responses`.
//!
//! - `items`: the conversation. `tools`: the callable tools. `names`: their flat names for the model.
//! - `lark`: the grammars of custom tools.
//! - `updates`: the settings that items change. `hosted`: the calls and results of hosted and predefined tools.
//! - `store`: stored responses. `references`: resolving references to them. `routes`: the handlers.

mod hosted;
mod items;
mod lark;
mod names;
mod references;
pub(super) mod routes;
pub(super) mod store;
pub(super) mod tools;
mod updates;

use coel_model::text::chat::Message;
use coel_model::text::grammar::Form;
use serde_json::{Map, Value, json};

use super::body::Size;
use super::error::ApiError;
use super::fields::{Fields, missing, mistyped, whole};
use super::ignored::{Entry, Ignored};
use super::images::{self, Images, TakesImages};
use super::openai::tools::Choice;
use super::openai::{self, common, descriptions, sampling};
use super::request::{ReasoningDisplay, Submission};
use super::thinking::Thinking;
use items::History;
use references::References;
use store::{CONVERSATION_BYTES_MAX, IMAGE_BYTES_MAX, Item};
use tools::Offer;
use updates::Updates;

pub(super) use names::{Names, Target, ToolKind};
pub(super) use store::Keeper;

/// Fields that label a request, or that concern hosted tools.
const LABELS: &[&str] = &["include", "client_metadata", "max_tool_calls"];
/// The entry of `include` that asks for log-probabilities.
const LOGPROBS: &str = "message.output_text.logprobs";
/// Fields that a reply echoes.
const REPEATED: &[&str] = &[
    "instructions",
    "tool_choice",
    "parallel_tool_calls",
    "temperature",
    "top_p",
    "max_output_tokens",
    "metadata",
    "text",
    "reasoning",
    "previous_response_id",
];

/// A parsed request, with the data that its reply keeps until it ends.
struct Read {
    submission: Submission,
    /// The items to store with the response. `None` if it is not stored.
    conversation: Option<Vec<Item>>,
    /// The memory of these items and of the echoed fields.
    held_bytes: usize,
}

/// An item of the conversation.
struct Input {
    path: String,
    value: Value,
    /// The stored item, if it came from the store.
    stored: Option<Item>,
}

/// Reads a body for a model that reads only text, and finds no stored responses.
pub(super) fn read_without_store(body: &[u8], seed: u64) -> Result<Submission, ApiError> {
    let body = super::json::parse(body)?;
    let references = References::find(&body, &store::Store::default())?;
    Ok(read(body, references, seed, &|_| false)?.submission)
}

fn read(body: Value, references: References, seed: u64, takes_images: TakesImages<'_>) -> Result<Read, ApiError> {
    let mut fields = Fields::of_request(body)?;
    let mut repeated = repeated_fields(&fields);
    for name in ["conversation", "prompt"] {
        if fields.take(name).is_some() {
            let message = format!(
                "`{name}` refers to a stored object of a kind that this node does not support: send \
                 `previous_response_id`, or the whole conversation in `input`"
            );
            return Err(ApiError::unsupported(name, message));
        }
    }
    let continues = fields.string("previous_response_id")?.is_some();
    let images = Images::new(&fields, takes_images);
    let given = match fields.take("input") {
        None if continues => Vec::new(),
        None => return Err(missing("input", "give a text, or a list of items")),
        Some(Value::String(text)) => vec![json!({ "role": "user", "content": text })],
        Some(Value::Array(items)) => items,
        Some(other) => return Err(mistyped("input", &other, "a string or an array of items")),
    };
    let mut input = references.expand(given, &fields.ignored);
    // Drop the data of attachments that the model cannot read, so that it is not stored.
    for item in &mut input {
        items::drop_data(&mut item.value, &mut |_| images.are_taken);
    }
    let stores = fields.take("store").is_none_or(|store| store != false);
    let mut conversation = stores.then(|| items_to_store(&input));

    let mut offer = Offer::new(&fields);
    if let Some(tools) = fields.take("tools") {
        offer.add(tools, "tools")?;
    }
    let mut updates = read_updates(&mut input, &mut offer, &fields.ignored)?;
    let names = Names::new(&offer.listed);
    let mut tools = offer.select(&mut fields, &names)?;
    if let Choice::Named(name) = &tools.choice
        && let Some(target) = names.target(name)
    {
        updates.load(target.clone());
    }
    tools.described.retain(|tool| {
        let target = tool["function"]["name"].as_str().and_then(|name| names.target(name));
        target.is_none_or(|target| updates.offers(target))
    });
    // The reply derives the same names from this list.
    repeated.insert("tools".into(), offer.listed.into());

    let mut history = History::new(images);
    history.messages.extend(fields.string("instructions")?.map(|text| Message::new("system", text)));
    // Do not report unread fields of stored items in `coel.ignored`, because the client did not send them.
    let unlisted = Ignored::default();
    for item in input {
        let ignored = if item.stored.is_some() { &unlisted } else { &fields.ignored };
        history.add(item, &names, ignored)?;
    }
    let mut thinking = Thinking::default();
    let mut is_strict = openai::tools::is_strict(&fields.peek("text")["format"]);
    let mut about_format =
        fields.peek_mut("text").and_then(|text| text.get_mut("format")).and_then(descriptions::take_from_format);
    let mut form = take_text_settings(&mut fields, &mut thinking.variables)?;
    if let Some((format, path)) = &mut updates.format {
        about_format = descriptions::take_from_format(format);
        form = openai::tools::format(format, path, &fields.ignored)?;
        is_strict = openai::tools::is_strict(format);
    }
    descriptions::add_to_chat(&mut history.messages, about_format);
    thinking.variables.extend(updates.effort.map(|effort| ("reasoning_effort".to_owned(), effort)));
    let reasoning_display = take_summary(&mut fields)?;
    thinking.read(&mut fields)?;
    // A response has one completion.
    fields.unsupported("n", |value| whole(value) == Some(1))?;
    let (mut asked, include_progress) = common(&mut fields, seed)?;
    if include_progress {
        asked.ignored.push(Entry::unknown("stream_options.include_progress".to_owned()));
    }
    asked.ignored.extend(offer.ignored.into_iter().chain(history.ignored));
    let limits = [sampling::token_limit(&mut fields, "max_output_tokens")?, asked.params.max_tokens];
    asked.params.max_tokens = limits.into_iter().flatten().min();
    if form.is_some() && asked.form.is_some() {
        fields.ignored.no_effect("structured output settings other than text.format");
    }
    if form.is_some() {
        asked.strict_format = is_strict.then_some("text.format");
    }
    // A required tool call overrides `text.format`, which overrides the other structured output settings.
    asked.form = tools.form()?.or(form).or(asked.form);
    asked.one_call = !tools.several;
    asked.reasoning_display = reasoning_display;
    asked.prompts = vec![tools.into_chat(history.messages, thinking.variables)];

    let repeated_size = Size::of(&serde_json::to_vec(&repeated).expect("it was parsed from JSON"));
    let stored_bytes: usize = conversation.iter().flatten().map(Item::bytes).sum();
    if stores && stored_bytes + repeated_size.bytes > CONVERSATION_BYTES_MAX {
        conversation = None;
        fields.ignored.no_effect("store");
    }
    let held_bytes = repeated_size.parsed_bytes() + if conversation.is_some() { stored_bytes } else { 0 };
    repeated.insert("store".into(), conversation.is_some().into());
    asked.repeated = repeated;

    if fields.peek("prompt_cache_options")["prewarm"] == true {
        let message = "`prompt_cache_options.prewarm` is not supported: set `max_output_tokens` to 1 instead";
        return Err(ApiError::unsupported("prompt_cache_options.prewarm", message));
    }
    fields.unsupported("background", |value| *value == false)?;
    refuse_logprobs(&mut fields)?;
    // `metadata` is applied by being echoed and stored.
    fields.consume(&["metadata"]);
    fields.labels(LABELS);
    let truncates = openai::truncates(&mut fields);
    let budget = sampling::reasoning_budget(&mut fields, &sampling::BUDGETS).into_iter().chain(thinking.budget).min();
    let memory_only = openai::memory_only(&mut fields)?;
    let submission = Submission::new(openai::finish(asked, fields)?, budget, memory_only);
    Ok(Read { submission: Submission { images: history.images, truncates, ..submission }, conversation, held_bytes })
}

/// Follows the items that change settings or tools, and moves the tools that they define to `offer`.
fn read_updates(input: &mut [Input], offer: &mut Offer, ignored: &Ignored) -> Result<Updates, ApiError> {
    let mut updates = Updates::default();
    updates.defer(std::mem::take(&mut offer.deferred));
    for Input { path, value, .. } in input {
        if let Some(tools) = items::take_tools(value) {
            offer.add(tools.clone(), &format!("{path}.tools"))?;
            tools.as_array().into_iter().flatten().for_each(|tool| updates.switch(tool, true));
        } else if value["type"] == "configuration_update" {
            updates.read(Fields::nested(value.clone(), path, ignored)?, offer)?;
        } else if value["type"] == "function_call" || value["type"] == "custom_tool_call" {
            updates.load(Target::of(value, value["namespace"].as_str()));
        }
        // The tools that a search has found keep their `defer_loading`.
        let deferred = std::mem::take(&mut offer.deferred);
        if value["type"] != "tool_search_output" {
            updates.defer(deferred);
        }
    }
    if offer.has_hosted_search {
        updates.load_all();
    }
    Ok(updates)
}

/// Takes `reasoning.summary` and its older name, unless their values are unknown.
fn take_summary(fields: &mut Fields) -> Result<ReasoningDisplay, ApiError> {
    let mut display = ReasoningDisplay::Text;
    let Some(reasoning) = fields.peek_mut("reasoning").and_then(Value::as_object_mut) else { return Ok(display) };
    for name in ["summary", "generate_summary"] {
        match reasoning.get(name).and_then(Value::as_str) {
            Some("auto" | "detailed") => {
                reasoning.shift_remove(name);
                display = ReasoningDisplay::Summary;
            }
            Some("concise") => {
                let path = format!("reasoning.{name}");
                let message = format!("`{path}` cannot be concise, because a summary is the whole reasoning: use auto");
                return Err(ApiError::unsupported(path, message));
            }
            _ => {}
        }
    }
    Ok(display)
}

fn refuse_logprobs(fields: &mut Fields) -> Result<(), ApiError> {
    if fields.peek_items("include").iter().any(|entry| entry == LOGPROBS) {
        let message = format!("`include` asks for {LOGPROBS}, which is not supported: use /v1/chat/completions");
        return Err(ApiError::unsupported("include", message));
    }
    fields.unsupported("top_logprobs", |count| whole(count) == Some(0))
}

/// The fields that a reply echoes, with defaults for those that must not be null.
fn repeated_fields(fields: &Fields) -> Map<String, Value> {
    let mut repeated = Map::from_iter(REPEATED.iter().map(|name| ((*name).to_owned(), fields.peek(name))));
    for (name, default) in
        [("tool_choice", "auto".into()), ("parallel_tool_calls", true.into()), ("metadata", json!({}))]
    {
        if repeated[name].is_null() {
            repeated[name] = default;
        }
    }
    repeated
}

/// The conversation as it is stored. The oldest images lose their data if all of them exceed [`IMAGE_BYTES_MAX`].
fn items_to_store(input: &[Input]) -> Vec<Item> {
    let item = |input: &Input| input.stored.clone().unwrap_or_else(|| Item::new(&input.value));
    let mut stored: Vec<_> = input.iter().map(item).collect();
    if stored.iter().map(Item::bytes).sum::<usize>() > IMAGE_BYTES_MAX {
        let mut image_bytes = 0;
        let mut keeps = |image: &Value| {
            image_bytes += images::source(image).len();
            image_bytes <= IMAGE_BYTES_MAX
        };
        for item in stored.iter_mut().rev() {
            let mut value = item.value();
            if items::drop_data(&mut value, &mut keeps) {
                *item = Item::new(&value);
            }
        }
    }
    stored
}

/// Reads `text` into the chat's `variables`, and returns the structured output constraint.
fn take_text_settings(fields: &mut Fields, variables: &mut Map<String, Value>) -> Result<Option<Form>, ApiError> {
    let mut form = None;
    if let Some(mut text) = fields.object("text")? {
        if let Some(format) = text.take("format") {
            form = openai::tools::format(&format, "text.format", &fields.ignored)?;
        }
        variables.extend(text.take("verbosity").map(|value| ("verbosity".to_owned(), value)));
    }
    Ok(form)
}
