//! The system prompt and the messages of a request, read from their content blocks.
//!
//! A client sends its whole history with every request, so refusing one block would fail every later request of its
//! session. A server tool's calls and results therefore become ordinary ones, and a block of an unknown type is omitted
//! and listed in `coel.ignored`. Only three kinds of block are refused: a user's attachment that the model cannot read,
//! a user's document that asks for citations, and text in another API's format.

use std::collections::BTreeSet;

use coel_model::text::chat::{Message, ToolCall};
use serde_json::{Value, json};

use super::tool_changes::ToolChanges;
use super::{signature, without_billing_line};
use crate::http::error::ApiError;
use crate::http::fields::{Fields, missing, mistyped, outside, shorten};
use crate::http::ignored::{Entry, Ignored};
use crate::http::images::{Images, TakesImages};
use crate::http::tool_result;

/// Maximum number of omitted block types that are listed in `coel.ignored`.
const OMITTED_NAMED_MAX: usize = 32;

type ReadResult = fn(Value, &str, &Ignored, &mut Images) -> Result<String, ApiError>;

/// The messages parsed so far.
#[derive(Debug, Default)]
pub(super) struct Chat {
    pub messages: Vec<Message>,
    pub images: Images,
    /// The path and type of the first omitted block of each type.
    pub omitted: Vec<Entry>,
    pub tool_changes: ToolChanges,
    /// The effort that the last system message with one sets.
    pub effort: Option<Value>,
    /// The number of messages that the last `compaction` block replaces.
    summarized: usize,
    omitted_types: BTreeSet<String>,
    ignored: Ignored,
}

impl Chat {
    /// Reads `system` and `messages`.
    pub fn take(fields: &mut Fields, takes_images: TakesImages<'_>) -> Result<Self, ApiError> {
        let mut chat = Self {
            images: Images::new(fields, takes_images),
            tool_changes: ToolChanges::new(fields),
            ignored: fields.ignored.clone(),
            ..Self::default()
        };
        if let Some(system) = fields.take("system") {
            chat.add("system", system, "system")?;
            chat.messages.retain(|message| !message.content.is_empty());
        }
        let given = match fields.take("messages") {
            Some(Value::Array(given)) if !given.is_empty() => given,
            Some(Value::Array(_)) | None => return Err(missing("messages", "give at least one message")),
            Some(other) => return Err(mistyped("messages", &other, "an array of messages")),
        };
        let last_user = given.iter().rposition(|message| message["role"] == "user").unwrap_or(0);
        for (index, item) in given.into_iter().enumerate() {
            let mut fields = Fields::nested(item, &format!("messages[{index}]"), &chat.ignored)?;
            let role = fields.string("role")?.ok_or_else(|| missing(&fields.path("role"), "user or assistant"))?;
            if !["user", "assistant", "system"].contains(&role.as_str()) {
                return Err(outside(&fields.path("role"), format_args!("\"{role}\""), "user or assistant"));
            }
            let mut is_cleared = false;
            let mut configures = false;
            if role == "system" {
                is_cleared = fields.take("clear_at").is_some_and(|at| at == "next_user_message") && index < last_user;
                if let Some(mut config) = fields.object("output_config")? {
                    chat.effort = config.take("effort").or(chat.effort);
                    configures = true;
                }
            }
            let path = fields.path("content");
            let content = match fields.take("content") {
                Some(content) => content,
                None if role == "assistant" || configures => "".into(),
                None => return Err(missing(&path, "give the message's text")),
            };
            let count = chat.messages.len();
            chat.add(&role, content, &path)?;
            if chat.messages.len() > count {
                chat.messages.pop_if(|message| is_cleared || (configures && message.content.is_empty()));
            }
        }
        chat.messages.extract_if(..chat.summarized.min(chat.messages.len()), |it| it.role != "system").for_each(drop);
        chat.join_final_replies();
        Ok(chat)
    }

    /// Adds a message. Each tool result in it becomes a message of its own.
    fn add(&mut self, role: &str, content: Value, path: &str) -> Result<(), ApiError> {
        let blocks = match content {
            Value::String(text) => vec![json!({ "type": "text", "text": text })],
            Value::Array(blocks) => blocks,
            other => return Err(mistyped(path, &other, "a string or an array of blocks")),
        };
        let has_results = blocks.iter().any(|block| block["type"] == "tool_result");
        // Allow attachments that come from a tool. Claude Code puts a file that a tool has read next to the tool's
        // result, and other agents put it in the following user message.
        let may_attach = has_results || (role == "user" && tool_result::precedes(&self.messages));
        let mut turn = Message::new(role, "");
        let mut thoughts = String::new();
        let mut has_omitted = false;
        let mut is_split = false;
        for (index, block) in blocks.into_iter().enumerate() {
            let path = format!("{path}[{index}]");
            if let Some(image) = self.images.read_part(&block, &path, may_attach, &self.ignored)? {
                turn.content.push_str(&image);
                continue;
            }
            if self.tool_changes.read(&block) {
                self.ignored.unread(block.as_object(), &path, &["type", "tool"]);
                has_omitted = true;
                continue;
            }
            self.tool_changes.load_referenced(&block);
            let kind = block["type"].as_str().unwrap_or_default();
            let is_text_document =
                kind == "document" && matches!(block["source"]["type"].as_str(), Some("text" | "content"));
            let has_text = kind == "search_result" || is_text_document;
            if has_text && !may_attach && block["citations"]["enabled"] == true {
                let message = format!("`{path}.citations` is not supported: leave it out, and ask for quotations");
                return Err(ApiError::unsupported(format!("{path}.citations"), message));
            }
            if has_text || (may_attach && tool_result::is_attachment(kind)) {
                let separator = if turn.content.is_empty() || turn.content.ends_with('\n') { "" } else { "\n" };
                // The block becomes text, on lines of its own.
                turn.content.extend([separator, &tool_result::placeholder(&block, &path, &self.ignored), "\n"]);
                continue;
            }
            let mut block = Fields::nested(block, &path, &self.ignored)?;
            let kind = match block.string("type")? {
                Some(kind) => kind,
                None if role == "system" => "text".into(),
                None => return Err(missing(&block.path("type"), "text, tool_use or tool_result")),
            };
            match kind.as_str() {
                "text" => {
                    let text = block.string("text")?.unwrap_or_default();
                    turn.content.push_str(if role == "system" { without_billing_line(&text) } else { &text });
                }
                "thinking" => thoughts.push_str(&reasoning(&mut block)?),
                // Only Anthropic can decrypt it.
                "redacted_thinking" => {}
                // The summary replaces all that precedes it. A failed compaction has none.
                "compaction" => {
                    is_split = true;
                    for change in block.take("tool_changes").iter().filter_map(Value::as_array).flatten() {
                        self.tool_changes.read(change);
                    }
                    if let Some(summary) = block.string("content")? {
                        turn = Message::new(role, "");
                        thoughts.clear();
                        self.summarized = self.messages.len();
                        self.messages.push(Message::user(summary));
                    }
                }
                call if call.ends_with("tool_use") => turn.calls.push(ToolCall {
                    id: block.string("id")?.unwrap_or_default(),
                    name: block.string("name")?.ok_or_else(|| missing(&block.path("name"), "name the tool"))?,
                    arguments: block.take("input").unwrap_or_else(|| json!({})),
                }),
                "tool_result" => self.add_result(block, tool_result::text)?,
                // A server tool's result is within the reply that called it, and so divides that reply.
                result if result.ends_with("_tool_result") => {
                    is_split = true;
                    let mut calling = std::mem::replace(&mut turn, Message::new(role, ""));
                    if !is_empty(&calling) {
                        calling.reasoning = Some(std::mem::take(&mut thoughts)).filter(|text| !text.is_empty());
                        self.messages.push(calling);
                    }
                    self.add_result(block, tool_result::of_any_shape)?;
                }
                // An attachment that the model cannot read, or text in another API's format.
                other if tool_result::is_content(other) && !has_results => {
                    return Err(self.images.refusal(other, &block.path("type")));
                }
                other => {
                    block.discard();
                    self.omit(other, &path);
                    has_omitted = true;
                }
            }
        }
        turn.reasoning = (!thoughts.is_empty()).then_some(thoughts);
        // Tool results and summaries became messages of their own, and a system message may have had no text.
        let drops_if_empty = has_results || is_split || (has_omitted && role == "system");
        if !(is_empty(&turn) && drops_if_empty) {
            self.messages.push(turn);
        }
        Ok(())
    }

    /// Adds a tool's result as a message. `read` converts its content to text.
    fn add_result(&mut self, mut block: Fields, read: ReadResult) -> Result<(), ApiError> {
        let path = block.path("content");
        let content = block.take("content").unwrap_or_else(|| "".into());
        let mut content = read(content, &path, &self.ignored, &mut self.images)?;
        // Templates have no field for the outcome of a call.
        let is_error = block.take("is_error").is_some_and(|is_error| is_error == true);
        match block.take("status").as_ref().and_then(Value::as_str) {
            Some("running") => content.insert_str(0, "[running]\n"),
            status if is_error || status == Some("failed") => content.insert_str(0, "[error]\n"),
            _ => {}
        }
        let call_id = block.string("tool_use_id")?;
        self.messages.push(Message { call_id, ..Message::new("tool", content) });
        Ok(())
    }

    fn omit(&mut self, kind: &str, path: &str) {
        let kind = shorten(kind);
        if self.omitted.len() < OMITTED_NAMED_MAX && !self.omitted_types.contains(&kind) {
            self.omitted.push(Entry::left_out(path, &kind));
            self.omitted_types.insert(kind);
        }
    }

    /// Merges consecutive assistant messages at the end of the chat. They are pieces of one reply, which a client has
    /// continued each time it stopped at `max_tokens`.
    fn join_final_replies(&mut self) {
        let is_piece = |message: &&Message| message.role == "assistant" && message.calls.is_empty();
        let start = self.messages.len() - self.messages.iter().rev().take_while(is_piece).count();
        let mut pieces = self.messages.split_off(start).into_iter();
        let Some(mut reply) = pieces.next() else { return };
        for piece in pieces {
            reply.content.push_str(&piece.content);
            if let Some(reasoning) = piece.reasoning {
                reply.reasoning.get_or_insert_default().push_str(&reasoning);
            }
        }
        self.messages.push(reply);
    }
}

/// The text of a `thinking` block, or else the reasoning in its signature.
fn reasoning(block: &mut Fields) -> Result<String, ApiError> {
    let text = block.string("thinking")?.unwrap_or_default();
    if text.is_empty()
        && let Some(omitted) = block.peek("signature").as_str().and_then(signature::decode)
    {
        block.consume(&["signature"]);
        return Ok(omitted);
    }
    Ok(text)
}

fn is_empty(turn: &Message) -> bool {
    turn.content.is_empty() && turn.calls.is_empty()
}
