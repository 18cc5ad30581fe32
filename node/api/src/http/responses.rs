//! Reads requests in the format of OpenAI's responses: `POST /v1/responses`. Nothing is kept between requests, so each must
//! bring the whole conversation.

use coel_model::text::chat::{Conversation, Message, ToolCall};
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::fields::{Fields, missing, mistyped, outside};
use super::openai::messages;
use super::openai::tools::{self, Tools};
use super::openai::{Asked, common};
use crate::service::Prompt;

/// Fields that label a request, or that ask for what happens anyway.
const LABELS: &[&str] = &["include", "client_metadata", "max_tool_calls", "truncation"];
/// Fields that a reply repeats.
const REPEATED: &[&str] = &[
    "instructions",
    "tools",
    "tool_choice",
    "parallel_tool_calls",
    "temperature",
    "top_p",
    "max_output_tokens",
    "metadata",
    "text",
    "reasoning",
];

/// Reads the body of `POST /v1/responses`.
///
/// # Errors
/// 400, naming the field at fault.
pub fn responses(body: &[u8], seed: u64) -> Result<Asked, ApiError> {
    let mut fields = Fields::parse(body)?;
    let mut repeated = Map::from_iter(REPEATED.iter().map(|name| ((*name).to_owned(), fields.peek(name))));
    for (name, absent) in [
        ("tools", json!([])),
        ("tool_choice", "auto".into()),
        ("parallel_tool_calls", true.into()),
        ("metadata", json!({})),
    ] {
        if repeated[name].is_null() {
            repeated[name] = absent;
        }
    }
    for name in ["previous_response_id", "conversation", "prompt"] {
        if fields.take(name).is_some() {
            let message =
                format!("`{name}` refers to what this node does not keep: send the whole conversation in `input`");
            return Err(ApiError::unsupported(name, message));
        }
    }
    let mut conversation = Conversation::default();
    conversation.messages.extend(fields.string("instructions")?.map(|text| Message::new("system", text)));
    match fields.take("input") {
        None => return Err(missing("input", "give a text, or a list of items")),
        Some(Value::String(text)) => conversation.messages.push(Message::user(text)),
        Some(Value::Array(items)) => {
            for (index, item) in items.into_iter().enumerate() {
                add(item, &format!("input[{index}]"), &mut conversation.messages)?;
            }
        }
        Some(other) => return Err(mistyped("input", &other, "a string or an array of items")),
    }

    let mut tools = Tools::take(&mut fields, tools::function)?;
    tools.choice = tools::choice(&mut fields)?;
    tools.several = fields.boolean("parallel_tool_calls")?.unwrap_or(true);
    let mut form = None;
    if let Some(text) = fields.take("text") {
        let mut text = Fields::nested(text, "text")?;
        if let Some(format) = text.take("format") {
            form = tools::format(&format, "text.format")?;
        }
        conversation.variables.extend(text.take("verbosity").map(|value| ("verbosity".to_owned(), value)));
    }
    if let Some(effort) = fields.take("reasoning").and_then(|reasoning| reasoning.get("effort").cloned()) {
        conversation.variables.extend((!effort.is_null()).then(|| ("reasoning_effort".to_owned(), effort)));
    }
    let mut asked = common(&mut fields, seed)?;
    asked.ignored.append(&mut tools.elsewhere);
    asked.params.max_tokens = super::openai::sampling::token_limit(&mut fields, "max_output_tokens")?;
    asked.form = tools.form()?.or(form);
    asked.one_call = !tools.several;
    conversation.tools = tools.callable();
    asked.prompts = vec![Prompt::Chat(conversation)];
    asked.repeated = repeated;
    fields.unsupported("background", |value| *value == false)?;
    fields.ignore(LABELS);
    super::openai::finish(asked, fields)
}

/// Adds an item of the input: a message, a call that was made, or what it brought.
fn add(item: Value, path: &str, messages: &mut Vec<Message>) -> Result<(), ApiError> {
    // Calls and thoughts belong to the assistant's message that they stand beside.
    let assistant = |messages: &mut Vec<Message>| {
        if messages.last().is_none_or(|last| last.role != "assistant") {
            messages.push(Message::new("assistant", ""));
        }
    };
    let mut fields = Fields::nested(item, path)?;
    let kind = fields.string("type")?;
    match kind.as_deref() {
        None | Some("message") => {
            let message = messages::message(fields)?;
            match messages.last_mut() {
                // Its thoughts came before it.
                Some(last)
                    if message.role == "assistant"
                        && last.role == "assistant"
                        && last.content.is_empty()
                        && last.calls.is_empty() =>
                {
                    last.content = message.content;
                }
                _ => messages.push(message),
            }
        }
        Some("function_call") => {
            let call = ToolCall {
                id: fields.string("call_id")?.unwrap_or_default(),
                name: fields.string("name")?.ok_or_else(|| missing(&fields.path("name"), "name the function"))?,
                arguments: messages::arguments(fields.take("arguments")),
            };
            assistant(messages);
            messages.last_mut().into_iter().for_each(|last| last.calls.push(call.clone()));
        }
        Some("function_call_output") => {
            let path = fields.path("output");
            let output = fields.take("output").map_or(Ok(String::new()), |output| messages::text(output, &path))?;
            messages.push(Message { call_id: fields.string("call_id")?, ..Message::new("tool", output) });
        }
        Some("reasoning") => {
            let parts = fields.take("content").or_else(|| fields.take("summary"));
            let parts = parts.as_ref().and_then(Value::as_array).cloned().unwrap_or_default();
            let text: String = parts.iter().filter_map(|part| part["text"].as_str()).collect();
            if !text.is_empty() {
                messages.push(Message { reasoning: Some(text), ..Message::new("assistant", "") });
            }
        }
        Some(other) => {
            const ACCEPTED: &str = "message, function_call, function_call_output or reasoning";
            return Err(outside(&fields.path("type"), format_args!("\"{other}\""), ACCEPTED));
        }
    }
    Ok(())
}
