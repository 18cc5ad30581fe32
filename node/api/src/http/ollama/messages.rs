//! The messages of `/api/chat`.

use std::collections::VecDeque;

use coel_model::text::chat::{Message, ToolCall};
use serde_json::Value;

use crate::http::error::ApiError;
use crate::http::fields::{Fields, missing, mistyped, outside};
use crate::http::images::{IMAGES_MAX, Images, PLACEHOLDER};
use crate::http::openai::messages::{calls, read_each, text};
use crate::http::tool_result;

/// Reads `messages`, which may be absent or empty.
pub(super) fn messages(fields: &mut Fields, images: &mut Images) -> Result<Vec<Message>, ApiError> {
    let items = match fields.take("messages") {
        None => Vec::new(),
        Some(Value::Array(items)) => items,
        Some(other) => return Err(mistyped("messages", &other, "an array of messages")),
    };
    let mut messages = read_each(items, &fields.ignored, images, message)?;
    pair_results(&mut messages);
    Ok(messages)
}

fn message(mut fields: Fields, follows_tool: bool, images: &mut Images) -> Result<Message, ApiError> {
    const ROLES: &str = "one of system, user, assistant, tool";
    let role = fields.string("role")?.ok_or_else(|| missing(&fields.path("role"), ROLES))?.to_lowercase();
    let role = match role.as_str() {
        "developer" => "system",
        role @ ("system" | "user" | "assistant" | "tool") => role,
        other => return Err(outside(&fields.path("role"), format_args!("\"{other}\""), ROLES)),
    };
    let path = fields.path("content");
    // As in the other APIs, a tool's unreadable images become placeholders, so that an agent's session can continue.
    let is_from_tool = role == "tool" || (role == "user" && follows_tool);
    let read = if is_from_tool { tool_result::text } else { text };
    // The Python client leaves out empty content.
    let content = match fields.take("content") {
        Some(content) => read(content, &path, &fields.ignored, images)?,
        None => String::new(),
    };
    let content = with_images(content, &mut fields, is_from_tool, images)?;
    let is_set = |text: &String| !text.is_empty();
    Ok(Message {
        name: fields.string("tool_name")?.filter(is_set).or(fields.string("name")?.filter(is_set)),
        reasoning: fields.string("thinking")?.filter(is_set),
        calls: calls(&mut fields)?,
        call_id: fields.string("tool_call_id")?.filter(is_set),
        ..Message::new(role, content)
    })
}

/// Reads `images` into `text`. As in Ollama, an image replaces the tag `[img-N]` or `[img]`, or else precedes the text.
pub(super) fn with_images(
    mut text: String,
    fields: &mut Fields,
    is_from_tool: bool,
    images: &mut Images,
) -> Result<String, ApiError> {
    let path = fields.path("images");
    let sources = match fields.take("images").filter(|given| !given.as_array().is_some_and(Vec::is_empty)) {
        None => return Ok(text),
        Some(Value::Array(sources)) if images.are_taken => sources,
        Some(_) if is_from_tool => {
            fields.ignored.omitted(&path, "image");
            return Ok(format!("{text}{}{PLACEHOLDER}", if text.is_empty() { "" } else { "\n" }));
        }
        Some(other) if images.are_taken => return Err(mistyped(&path, &other, "an array of Base64 strings")),
        Some(_) => {
            let message = format!(
                "`{path}` is not supported, because this model reads text only: leave the images out, or use a model \
                 with the `vision` capability"
            );
            return Err(ApiError::unsupported(path, message));
        }
    };
    let mut leading = String::new();
    // Each search for a tag reads the whole text, so their number is bounded.
    let has_tags = sources.len() <= IMAGES_MAX && text.contains("[img");
    for (index, source) in sources.into_iter().enumerate() {
        let path = format!("{path}[{index}]");
        let source = source.as_str().ok_or_else(|| mistyped(&path, &source, "a Base64 string"))?;
        let image = images.read(source, &path, is_from_tool)?;
        let numbered_tag = format!("[img-{index}]");
        if has_tags && text.contains(&numbered_tag) {
            text = text.replacen(&numbered_tag, &image, 1);
        } else if has_tags && text.contains("[img]") {
            text = text.replacen("[img]", &image, 1);
        } else {
            leading.push_str(&image);
        }
    }
    Ok(leading + &text)
}

/// Assigns ids to tool calls and their results. Some chat templates need them, but most Ollama clients omit them. A
/// result without an id is matched to the first unanswered call of the same tool, or to the first unanswered call if it
/// names no tool.
fn pair_results(messages: &mut [Message]) {
    /// Bounds the search for each result.
    const OPEN_MAX: usize = 256;
    // The id and the tool name of each unanswered call of the latest assistant message.
    let mut open = VecDeque::new();
    let mut count = 0;
    for message in messages {
        if message.role == "assistant" {
            for call in message.calls.iter_mut().filter(|call| call.id.is_empty()) {
                // Nine letters and digits, which every template accepts.
                call.id = format!("call{count:05}");
                count += 1;
            }
            open = message.calls.iter().map(|ToolCall { id, name, .. }| (id.clone(), name.clone())).collect();
        } else if message.role == "tool" {
            let is_answered = |(id, name): &(String, String)| match (&message.call_id, &message.name) {
                (Some(given), _) => given == id,
                (None, given) => given.as_ref().is_none_or(|given| given == name),
            };
            let at = open.iter().take(OPEN_MAX).position(is_answered);
            if let Some((id, name)) = at.and_then(|at| open.remove(at)) {
                message.call_id = Some(id);
                message.name = Some(name);
            }
        }
    }
}
