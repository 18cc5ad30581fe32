//! Converts the items of `input` to the messages of a chat.
//!
//! Invariant: every item that a reply can contain is accepted, and the items of one reply become one assistant message,
//! so that the results of its tool calls follow it directly. Items that are neither a message, a call nor a result are
//! omitted and listed in `coel.ignored`.

use coel_model::text::chat::{Message, ToolCall};
use serde_json::{Value, json};

use super::Input;
use super::hosted::{Hosted, Role};
use super::names::{Names, Target, ToolKind};
use super::tools::CUSTOM_INPUT;
use crate::http::error::ApiError;
use crate::http::fields::{Fields, missing, shorten};
use crate::http::ignored::{Entry, Ignored};
use crate::http::images::{Images, is_image};
use crate::http::openai::messages;
use crate::http::tool_result;

/// The items that were read so far.
#[derive(Debug, Default)]
pub(super) struct History {
    pub messages: Vec<Message>,
    pub images: Images,
    /// The paths of the items that were left out.
    pub ignored: Vec<Entry>,
    hosted: Hosted,
}

/// Takes the `tools` out of an input item that adds tools to the request. A search result keeps their names.
pub(super) fn take_tools(item: &mut Value) -> Option<Value> {
    let adds_tools = matches!(item["type"].as_str(), Some("additional_tools" | "tool_search_output"));
    if !adds_tools {
        return None;
    }
    let tools = item.get_mut("tools").filter(|tools| !tools.is_null()).map(Value::take)?;
    if item["type"] == "tool_search_output" {
        item["tools"] = tools.as_array().into_iter().flatten().filter_map(|tool| tool["name"].as_str()).collect();
    }
    Some(tools)
}

/// Drops the data of an item's attachments, except that of the images for which `keeps` holds. `keeps` sees the
/// newest image first. Returns whether an image was dropped.
pub(super) fn drop_data(item: &mut Value, keeps: &mut dyn FnMut(&Value) -> bool) -> bool {
    let mut has_dropped = false;
    for name in ["content", "output"] {
        for part in item.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten().rev() {
            if is_image(part) {
                if keeps(part) {
                    continue;
                }
                has_dropped = true;
            }
            tool_result::drop_data(part);
        }
    }
    has_dropped
}

impl History {
    pub fn new(images: Images) -> Self {
        Self { images, ..Self::default() }
    }

    pub fn add(
        &mut self,
        Input { path, value, stored }: Input,
        names: &Names,
        ignored: &Ignored,
    ) -> Result<(), ApiError> {
        let mut fields = Fields::nested(value, &path, ignored)?;
        match fields.string("type")?.as_deref().unwrap_or("message") {
            "message" => {
                let follows_tool = tool_result::precedes(&self.messages);
                // A stored image may have lost its data, which the client cannot repair.
                let may_omit = follows_tool || (stored.is_some() && self.images.are_taken);
                let message = messages::message(fields, may_omit, &mut self.images)?;
                self.push(message);
            }
            // A message between two of Codex's agents.
            "agent_message" => {
                let content = text(&mut fields, "content", &mut self.images)?;
                self.push(Message::user(content));
            }
            "reasoning" => {
                // Use the summary only if the item has no reasoning content.
                let mut texts = ["content", "summary"].into_iter().map(|name| joined(&mut fields, name));
                if let Some(text) = texts.find(|text| !text.is_empty()) {
                    self.push(Message { reasoning: Some(text), ..Message::new("assistant", "") });
                }
            }
            kind @ ("function_call" | "custom_tool_call") => {
                let call = call(fields, kind == "custom_tool_call", names)?;
                self.push(Message { calls: vec![call], ..Message::new("assistant", "") });
            }
            "function_call_output" | "custom_tool_call_output" => {
                let call_id = fields.string("call_id")?;
                let name = if call_id.is_none() { tool_name(&mut fields, ToolKind::Function, names)? } else { None };
                let output = text(&mut fields, "output", &mut self.images)?;
                self.push(Message { call_id, name, ..Message::new("tool", output) });
            }
            "additional_tools" => fields.consume(&["role"]),
            // `Updates` has read it.
            "configuration_update" => fields.discard(),
            "current_time_reminder" => {
                let time = fields.string("current_time")?.unwrap_or_default();
                self.push(Message::new("system", format!("The current time is {time}.")));
            }
            "reasoning_deadline" => {
                let deadline = fields.string("deadline")?.unwrap_or_default();
                self.push(Message::new("system", format!("The deadline for this turn is {deadline}.")));
            }
            "compaction_trigger" => {
                let message = format!("`{path}` asks for a compaction, which is not supported: ask for a summary");
                return Err(ApiError::unsupported(fields.path("type"), message));
            }
            // No node writes this item, so refusing it breaks no conversation that a node has served.
            kind if kind.contains("compaction") && fields.peek("encrypted_content").is_string() => {
                let message = format!(
                    "`{path}` replaces earlier turns with a summary that only OpenAI can decrypt: send those turns, or \
                     start a new conversation"
                );
                return Err(ApiError::unsupported(fields.path("encrypted_content"), message));
            }
            kind if tool_result::is_content(kind) => {
                let message = format!(
                    "`{path}` is a part of type {}, not an item: put it in the `content` of a message, as in \
                     {{\"role\": \"user\", \"content\": [PART]}}",
                    shorten(kind)
                );
                return Err(ApiError::field(fields.path("type"), message).code("invalid_value"));
            }
            kind => match Role::of(kind, &fields) {
                Some(role) => {
                    for message in self.hosted.read(role, kind, fields, &mut self.images)? {
                        self.push(message);
                    }
                }
                None => {
                    fields.discard();
                    self.ignored.push(Entry::left_out(&path, &shorten(kind)));
                }
            },
        }
        Ok(())
    }

    fn push(&mut self, message: Message) {
        match self.messages.last_mut() {
            Some(last) if is_same_turn(last, &message) => {
                append(&mut last.content, &message.content);
                if let Some(reasoning) = &message.reasoning {
                    append(last.reasoning.get_or_insert_default(), reasoning);
                }
                last.calls.extend(message.calls);
            }
            _ => self.messages.push(message),
        }
    }
}

/// Whether `next` belongs to the same assistant message as `last`. Once `last` has text, only a tool call continues it.
/// Once it has a call, any assistant item does.
fn is_same_turn(last: &Message, next: &Message) -> bool {
    let is_call = next.content.is_empty() && !next.calls.is_empty();
    let ends_with_text = !last.content.is_empty() && last.calls.is_empty();
    last.role == "assistant" && next.role == "assistant" && (!ends_with_text || is_call)
}

fn append(text: &mut String, more: &str) {
    if !text.is_empty() && !more.is_empty() && !more.starts_with(char::is_whitespace) {
        text.push('\n');
    }
    text.push_str(more);
}

fn call(mut fields: Fields, custom: bool, names: &Names) -> Result<ToolCall, ApiError> {
    let kind = if custom { ToolKind::Custom } else { ToolKind::Function };
    let name = tool_name(&mut fields, kind, names)?.ok_or_else(|| missing(&fields.path("name"), "name the tool"))?;
    let arguments = if custom {
        json!({ CUSTOM_INPUT: fields.string("input")?.unwrap_or_default() })
    } else {
        messages::arguments(fields.take("arguments"))
    };
    Ok(ToolCall { id: fields.string("call_id")?.unwrap_or_default(), name, arguments })
}

/// The model's name for the tool that an item names, if it names one.
fn tool_name(fields: &mut Fields, kind: ToolKind, names: &Names) -> Result<Option<String>, ApiError> {
    let Some(name) = fields.string("name")? else { return Ok(None) };
    let namespace = fields.string("namespace")?.filter(|namespace| !namespace.is_empty());
    Ok(Some(names.name(&Target { namespace, name, kind })))
}

/// A field's text, with placeholders for the parts that the model does not take.
fn text(fields: &mut Fields, name: &str, images: &mut Images) -> Result<String, ApiError> {
    let path = fields.path(name);
    fields.take(name).map_or(Ok(String::new()), |content| tool_result::text(content, &path, &fields.ignored, images))
}

/// The text of a reasoning item's parts.
fn joined(fields: &mut Fields, name: &str) -> String {
    let path = fields.path(name);
    let value = fields.peek(name);
    fields.no_effect(name, Value::is_array);
    let parts = value.as_array().into_iter().flatten();
    for (index, part) in parts.clone().enumerate() {
        fields.ignored.unread(part.as_object(), &format!("{path}[{index}]"), &["type", "text"]);
    }
    parts.filter_map(|part| part["text"].as_str()).collect()
}
