//! The content of a tool result as text, in any dialect.
//!
//! A tool's result stays in the client's history, so refusing a part of it would fail every later request of the
//! session. A part that the model does not take therefore becomes a placeholder that names its kind, and is listed in
//! `coel.ignored`.

use coel_model::text::chat::Message;
use serde_json::{Value, json};

use super::error::ApiError;
use super::fields::{mistyped, shorten};
use super::ignored::Ignored;
use super::images::Images;

/// Maximum number of messages between a tool result and the user message that carries its attachments.
const FOLLOWING_MAX: usize = 256;

/// JSON pointers to the name of a tool reference, a file, a document or an MCP resource.
const NAMES: [&str; 7] = ["/tool_name", "/filename", "/file/filename", "/title", "/name", "/resource/uri", "/uri"];

/// Whether `kind` is a type of message text or attachment in any dialect. Silently omitting such a part would change
/// the prompt.
pub(super) fn is_content(kind: &str) -> bool {
    let kind = kind.trim_start_matches("input_").trim_start_matches("output_").trim_end_matches("_url");
    matches!(kind, "text" | "image" | "audio" | "video" | "file" | "document" | "container_upload")
}

/// Whether `kind` is a [content](is_content) type other than text.
pub(super) fn is_attachment(kind: &str) -> bool {
    is_content(kind) && !kind.ends_with("text")
}

/// Whether a user message after these `messages` may carry a tool's attachments. Many APIs allow only text in the
/// result itself, so agents send a screenshot after it.
pub(super) fn precedes(messages: &[Message]) -> bool {
    let mut latest = messages.iter().rev().take(FOLLOWING_MAX);
    let turn = latest.find(|message| !matches!(message.role.as_str(), "user" | "system"));
    turn.is_some_and(|message| message.role == "tool" || !message.calls.is_empty())
}

/// Reads a string or an array of parts. Text and images are joined without a separator, and each placeholder for
/// another part goes on its own line.
pub(super) fn text(content: Value, path: &str, ignored: &Ignored, images: &mut Images) -> Result<String, ApiError> {
    let parts = match content {
        Value::String(text) => return Ok(text),
        Value::Array(parts) => parts,
        other => return Err(mistyped(path, &other, "a string or an array of parts")),
    };
    let mut joined = String::new();
    let mut after_placeholder = false;
    for (index, part) in parts.iter().enumerate() {
        let path = format!("{path}[{index}]");
        if let Some(image) = images.read_part(part, &path, true, ignored)? {
            joined.push_str(&image);
            continue;
        }
        let text = plain(part, &path)?;
        let needs_new_line = text.is_none() || after_placeholder;
        let is_at_line_start = joined.is_empty() || joined.ends_with('\n');
        if needs_new_line && !is_at_line_start {
            joined.push('\n');
        }
        after_placeholder = text.is_none();
        match text {
            Some(text) => {
                let name = if part["type"] == "refusal" { "refusal" } else { "text" };
                ignored.unread(part.as_object(), &path, &["type", name]);
                joined.push_str(text);
            }
            None => joined.push_str(&placeholder(part, &path, ignored)),
        }
    }
    Ok(joined)
}

/// Reads the result of a hosted tool. Anything but text and parts is shown as JSON.
pub(super) fn of_any_shape(
    mut content: Value,
    path: &str,
    ignored: &Ignored,
    images: &mut Images,
) -> Result<String, ApiError> {
    let is_part = |part: &Value| part["type"].as_str().is_some_and(is_content);
    if content.is_string() || content.as_array().is_some_and(|parts| parts.iter().all(is_part)) {
        return text(content, path, ignored, images);
    }
    make_readable(&mut content, path, ignored);
    Ok(content.to_string())
}

/// Replaces the attachments within `value` with their placeholders, and removes what only the provider can decrypt.
fn make_readable(value: &mut Value, path: &str, ignored: &Ignored) {
    if value["type"].as_str().is_some_and(is_attachment) {
        *value = placeholder(value, path, ignored).into();
    } else if let Some(fields) = value.as_object_mut() {
        let count = fields.len();
        fields.retain(|name, _| !name.starts_with("encrypted_"));
        if fields.len() < count {
            ignored.omitted(path, "encrypted data");
        }
        fields.values_mut().for_each(|field| make_readable(field, path, ignored));
    } else if let Some(items) = value.as_array_mut() {
        items.iter_mut().for_each(|item| make_readable(item, path, ignored));
    }
}

/// The text of a part, or `None` if it is not a text part.
fn plain<'a>(part: &'a Value, path: &str) -> Result<Option<&'a str>, ApiError> {
    let fields = match part {
        Value::String(text) => return Ok(Some(text)),
        Value::Object(fields) => fields,
        other => return Err(mistyped(path, other, "an object")),
    };
    let string = |name: &str| match fields.get(name) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.as_str())),
        Some(other) => Err(mistyped(&format!("{path}.{name}"), other, "a string")),
    };
    Ok(match string("type")? {
        None => string("text")?,
        Some("text" | "input_text" | "output_text") => Some(string("text")?.unwrap_or_default()),
        Some("refusal") => Some(string("refusal")?.unwrap_or_default()),
        Some(_) => None,
    })
}

/// The text that replaces a non-text part, such as `[image omitted]` or `[file omitted: a.pdf]`. If the part wraps
/// plain text, its source, its context and that text follow the label.
pub(super) fn placeholder(part: &Value, path: &str, ignored: &Ignored) -> String {
    let kind = part["type"].as_str().filter(|kind| !kind.is_empty()).unwrap_or("unknown part");
    let kind = shorten(kind.trim_start_matches("input_").trim_end_matches("_url"));
    // A tool reference has no other content, so its name is not shortened.
    let is_reference = kind == "tool_reference";
    let name = name(part).map(|name| format!(": {}", if is_reference { name.to_owned() } else { shorten(name) }));
    let name = name.unwrap_or_default();
    let text = wrapped_text(part);
    if text.is_none() && !is_reference {
        ignored.omitted(path, &kind);
        return format!("[{kind} omitted{name}]");
    }
    list_unshown(part, path, ignored);
    let notes = ["source", "context"].into_iter().filter_map(|field| part[field].as_str());
    notes.chain(text.as_deref()).fold(format!("[{kind}{name}]"), |shown, line| shown + "\n" + line)
}

/// Lists the fields and inner parts that the placeholder of a wrapped text or of a tool reference does not show.
fn list_unshown(part: &Value, path: &str, ignored: &Ignored) {
    let read = ["type", "content", "resource", "title", "tool_name", "source", "context", "tabs"];
    ignored.unread(part.as_object(), path, &read);
    for (field, content) in [("content", &part["content"]), ("source.content", &part["source"]["content"])] {
        let Some(parts) = content.as_array() else { continue };
        for (index, inner) in parts.iter().enumerate() {
            let path = format!("{path}.{field}[{index}]");
            if inner["text"].is_string() {
                ignored.unread(inner.as_object(), &path, &["type", "text"]);
            } else {
                ignored.omitted(&path, &shorten(inner["type"].as_str().unwrap_or("part")));
            }
        }
    }
}

/// Reduces an attachment to what its [`placeholder`] shows, so that its data is not kept.
pub(super) fn drop_data(part: &mut Value) {
    if part["type"].as_str().is_some_and(is_attachment) && wrapped_text(part).is_none() {
        *part = json!({ "type": part["type"], "name": name(part) });
    }
}

fn name(part: &Value) -> Option<&str> {
    NAMES.iter().find_map(|pointer| part.pointer(pointer)?.as_str().filter(|name| !name.is_empty()))
}

/// The text of a plain text document, a search result, a browser's state or an MCP text resource.
fn wrapped_text(part: &Value) -> Option<String> {
    if part["type"] == "browser_state" {
        return Some(part["tabs"].to_string());
    }
    let source = &part["source"];
    if source["type"] == "text"
        && let Some(text) = joined_text(&source["data"])
    {
        return Some(text);
    }
    if part["type"] == "search_result"
        && let Some(text) = joined_text(&part["content"])
    {
        return Some(text);
    }
    joined_text(&source["content"]).or_else(|| part.pointer("/resource/text").and_then(joined_text))
}

/// A string, or the texts of an array of parts with line breaks between them.
fn joined_text(content: &Value) -> Option<String> {
    match content {
        Value::String(text) => Some(text.clone()),
        Value::Array(parts) => {
            let texts: Vec<_> = parts.iter().filter_map(|part| part["text"].as_str()).collect();
            (!texts.is_empty()).then(|| texts.join("\n"))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(content: Value, path: &str) -> Result<String, ApiError> {
        super::text(content, path, &Ignored::default(), &mut Images::default())
    }

    #[test]
    fn a_part_that_is_not_text_is_named_and_its_data_is_left_out() {
        let cases = [
            (json!({"type": "image", "source": {"type": "base64", "data": "AAAA"}}), "[image omitted]"),
            (json!({"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}}), "[image omitted]"),
            (json!({"type": "input_image", "image_url": "data:image/png;base64,AAAA"}), "[image omitted]"),
            (json!({"type": "input_audio", "input_audio": {"data": "AAAA"}}), "[audio omitted]"),
            (json!({"type": "input_file", "filename": "a.pdf", "file_data": "AAAA"}), "[file omitted: a.pdf]"),
            (json!({"type": "file", "file": {"filename": "a.pdf", "file_data": "AAAA"}}), "[file omitted: a.pdf]"),
            (json!({"type": "document", "source": {"type": "base64", "data": "AAAA"}}), "[document omitted]"),
            (json!({"type": "document", "title": "T", "source": {"type": "text", "data": "a"}}), "[document: T]\na"),
            (json!({"type": "search_result", "source": "s", "content": [{"text": "a"}]}), "[search_result]\ns\na"),
            (json!({"type": "resource", "resource": {"uri": "x:1", "blob": "AAAA"}}), "[resource omitted: x:1]"),
            (json!({"type": "resource", "resource": {"uri": "x:1", "text": "a"}}), "[resource: x:1]\na"),
            (json!({"type": "tool_reference", "tool_name": "Read"}), "[tool_reference: Read]"),
            (json!({"type": "browser_state", "tabs": [{"url": "a:b"}]}), "[browser_state]\n[{\"url\":\"a:b\"}]"),
            (json!({"type": "hologram", "content": "AAAA"}), "[hologram omitted]"),
            (json!({"data": "AAAA"}), "[unknown part omitted]"),
        ];
        for (part, expected) in cases {
            let content =
                json!([{"type": "text", "text": "be"}, "fore", part, {"type": "input_text", "text": "after"}]);
            assert_eq!(text(content, "content").unwrap(), format!("before\n{expected}\nafter"));
        }
        assert_eq!(text(json!([{"type": "image"}]), "content").unwrap(), "[image omitted]");
        assert_eq!(text(json!([]), "content").unwrap(), "");
        let refused = text(json!([{"type": "text", "text": 1}]), "content").unwrap_err();
        assert_eq!(refused.param.as_deref(), Some("content[0].text"));
    }
}
