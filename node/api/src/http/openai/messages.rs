//! Parses the messages of a chat, including earlier replies that clients send back.
//!
//! Invariant: all text, reasoning and tool calls reach the chat template, or are refused with their path. Other fields
//! of messages and parts (`id`, `cache_control`, `annotations`) are listed as ignored.

use coel_model::text::answer::parse_arguments;
use coel_model::text::chat::{Message, ToolCall};
use serde_json::{Map, Value};

use crate::http::anthropic::without_billing_line;
use crate::http::error::ApiError;
use crate::http::fields::{Fields, missing, mistyped, outside};
use crate::http::ignored::Ignored;
use crate::http::images::Images;
use crate::http::tool_result;

pub(super) fn messages(fields: &mut Fields, images: &mut Images) -> Result<Vec<Message>, ApiError> {
    const EXAMPLE: &str = r#"give at least one message, such as {"role": "user", "content": "Hello"}"#;
    let items = match fields.take("messages") {
        None => return Err(missing("messages", EXAMPLE)),
        Some(Value::Array(items)) => items,
        Some(other) => return Err(mistyped("messages", &other, "an array of messages")),
    };
    if items.is_empty() {
        return Err(ApiError::field("messages", format!("`messages` is empty: {EXAMPLE}")).code("empty_array"));
    }
    read_each(items, &fields.ignored, images, message)
}

/// Reads the items of `messages` in order. `read` is told whether its message follows a tool's result.
pub(in crate::http) fn read_each(
    items: Vec<Value>,
    ignored: &Ignored,
    images: &mut Images,
    read: fn(Fields, bool, &mut Images) -> Result<Message, ApiError>,
) -> Result<Vec<Message>, ApiError> {
    let mut messages = Vec::new();
    for (index, item) in items.into_iter().enumerate() {
        let fields = Fields::nested(item, &format!("messages[{index}]"), ignored)?;
        messages.push(read(fields, tool_result::precedes(&messages), images)?);
    }
    Ok(messages)
}

/// Parses one message. In a user message that `follows_tool`, unreadable attachments become placeholders.
pub(in crate::http) fn message(
    mut fields: Fields,
    follows_tool: bool,
    images: &mut Images,
) -> Result<Message, ApiError> {
    const ROLES: &str = "one of system, developer, user, assistant, tool";
    let role = fields.string("role")?.ok_or_else(|| missing(&fields.path("role"), ROLES))?;
    let role = match role.as_str() {
        // Chat templates know neither `developer`, the newer name for `system`, nor `function`, the older name for
        // `tool`.
        "developer" => "system",
        "function" => "tool",
        "system" | "user" | "assistant" | "tool" => role.as_str(),
        other => return Err(outside(&fields.path("role"), format_args!("\"{other}\""), ROLES)),
    };
    // Accept a blank `audio` object, which typed SDKs send for an unset field.
    fields.unsupported("audio", is_blank)?;
    let path = fields.path("content");
    // An empty array counts as absent.
    let content = fields.take("content").filter(|content| content.as_array().is_none_or(|parts| !parts.is_empty()));
    let mut inline_reasoning = None;
    let content = match content {
        Some(Value::Array(mut parts)) if role == "assistant" => {
            inline_reasoning = Some(take_reasoning(&mut parts, &path, &fields.ignored));
            text(parts.into(), &path, &fields.ignored, images)?
        }
        Some(content) if role == "tool" || (role == "user" && follows_tool) => {
            tool_result::text(content, &path, &fields.ignored, images)?
        }
        Some(content) => text(content, &path, &fields.ignored, images)?,
        // An assistant message may have only tool calls, and a tool result may be empty.
        None if matches!(role, "assistant" | "tool") => String::new(),
        None => return Err(missing(&path, "give the message's text")),
    };
    // Proxies that translate Claude Code's requests to OpenAI's format keep its billing line.
    let content = if role == "system" { without_billing_line(&content).to_owned() } else { content };
    let content = content + &fields.string("refusal")?.unwrap_or_default();
    let reasoning = [fields.string("reasoning_content")?, fields.string("reasoning")?, inline_reasoning];
    Ok(Message {
        name: fields.string("name")?,
        reasoning: reasoning.into_iter().flatten().find(|text| !text.is_empty()),
        calls: calls(&mut fields)?,
        call_id: fields.string("tool_call_id")?,
        ..Message::new(role, content)
    })
}

/// Whether a value holds nothing but nulls, empty strings and zeros.
fn is_blank(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.values().all(is_blank),
        other => other.is_null() || *other == "" || *other == 0,
    }
}

/// Extracts the reasoning from an assistant message's content parts, where clients that support several APIs put it.
/// Each reasoning part is replaced with empty text, so that the other parts keep their indices.
fn take_reasoning(parts: &mut [Value], path: &str, ignored: &Ignored) -> String {
    const TEXT_FIELDS: [&str; 3] = ["thinking", "reasoning", "text"];
    const READ_FIELDS: [&str; 4] = ["thinking", "reasoning", "text", "type"];
    let mut reasoning = String::new();
    for (index, part) in parts.iter_mut().enumerate() {
        if let Some("thinking" | "redacted_thinking" | "reasoning" | "reasoning_text") = part["type"].as_str() {
            if let Some(text) = TEXT_FIELDS.iter().find_map(|name| part[name].as_str()) {
                reasoning.push_str(text);
            }
            ignored.unread(part.as_object(), &format!("{path}[{index}]"), &READ_FIELDS);
            *part = "".into();
        }
    }
    reasoning
}

/// A message's text: a string, or text parts and images joined without a separator.
pub(in crate::http) fn text(
    content: Value,
    path: &str,
    ignored: &Ignored,
    images: &mut Images,
) -> Result<String, ApiError> {
    let parts = match content {
        Value::String(text) => return Ok(text),
        Value::Array(parts) => parts,
        other => return Err(mistyped(path, &other, "a string or an array of text parts")),
    };
    let read_part = |(index, part): (usize, Value)| {
        if let Value::String(text) = part {
            return Ok(text);
        }
        let path = format!("{path}[{index}]");
        if let Some(image) = images.read_part(&part, &path, false, ignored)? {
            return Ok(image);
        }
        let mut part = Fields::nested(part, &path, ignored)?;
        match part.string("type")?.as_deref() {
            None | Some("text" | "input_text" | "output_text") => {
                part.string("text")?.ok_or_else(|| missing(&part.path("text"), "give the part's text"))
            }
            Some("refusal") => Ok(part.string("refusal")?.unwrap_or_default()),
            Some(kind) => Err(images.refusal(kind, &part.path("type"))),
        }
    };
    parts.into_iter().enumerate().map(read_part).collect()
}

/// Reads an assistant message's `tool_calls`, and the older `function_call`.
pub(in crate::http) fn calls(fields: &mut Fields) -> Result<Vec<ToolCall>, ApiError> {
    let path = fields.path("tool_calls");
    let mut calls = match fields.take("tool_calls") {
        None => Vec::new(),
        Some(Value::Array(calls)) => {
            let read_call = |(index, call): (usize, Value)| {
                let mut call = Fields::nested(call, &format!("{path}[{index}]"), &fields.ignored)?;
                call.no_effect("type", |kind| kind == "function");
                let id = call.string("id")?.unwrap_or_default();
                let path = call.path("function");
                let function = call.take("function").ok_or_else(|| missing(&path, "name the function"))?;
                tool_call(id, Fields::nested(function, &path, &fields.ignored)?)
            };
            calls.into_iter().enumerate().map(read_call).collect::<Result<_, _>>()?
        }
        Some(other) => return Err(mistyped(&path, &other, "an array of calls")),
    };
    let path = fields.path("function_call");
    if let Some(function) = fields.take("function_call").filter(|function| !is_blank(function)) {
        calls.push(tool_call(String::new(), Fields::nested(function, &path, &fields.ignored)?)?);
    }
    Ok(calls)
}

fn tool_call(id: String, mut function: Fields) -> Result<ToolCall, ApiError> {
    let name = function.string("name")?.ok_or_else(|| missing(&function.path("name"), "name the function"))?;
    Ok(ToolCall { id, name, arguments: arguments(function.take("arguments")) })
}

/// A call's arguments as an object. Invalid JSON from a model stays a string.
pub(in crate::http) fn arguments(given: Option<Value>) -> Value {
    match given {
        None => Value::Object(Map::new()),
        Some(Value::String(text)) => match parse_arguments(&text) {
            Ok(object @ Value::Object(_)) => object,
            _ if text.trim().is_empty() => Value::Object(Map::new()),
            _ => Value::String(text),
        },
        Some(other) => other,
    }
}
