//! The input of a chat template: messages, tools and further variables. Plain data.

use serde_json::{Map, Value, json};

/// One turn of a conversation.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Message {
    /// `system`, `user`, `assistant` or `tool`. The template decides which other roles and which orders are valid.
    pub role: String,
    pub content: String,
    /// The name of the speaker or of the tool, if given.
    pub name: Option<String>,
    /// The assistant's reasoning, for templates that render it again.
    pub reasoning: Option<String>,
    /// The tools that the assistant called.
    pub calls: Vec<ToolCall>,
    /// The id of the call that a tool message responds to.
    pub call_id: Option<String>,
}

/// A call of a tool.
#[derive(Debug, Clone, PartialEq)]
pub struct ToolCall {
    pub id: String,
    pub name: String,
    /// A JSON object, or the raw text if the arguments could not be parsed as one.
    pub arguments: Value,
}

/// A chat with its tools and template variables.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Conversation {
    pub messages: Vec<Message>,
    /// The tools that the assistant may call, in OpenAI's format.
    pub tools: Vec<Value>,
    /// Extra template variables, such as `enable_thinking` and `documents`. `chat_template` selects one of the
    /// checkpoint's templates by name.
    pub variables: Map<String, Value>,
}

impl Message {
    pub fn new(role: impl Into<String>, content: impl Into<String>) -> Self {
        Self { role: role.into(), content: content.into(), ..Self::default() }
    }

    pub fn user(content: impl Into<String>) -> Self {
        Self::new("user", content)
    }

    /// Applies `change` to every text of the message except its role.
    pub(crate) fn map(&self, change: &impl Fn(&str) -> String) -> Self {
        let call = |call: &ToolCall| ToolCall {
            id: change(&call.id),
            name: change(&call.name),
            arguments: map_json(&call.arguments, change),
        };
        Self {
            role: self.role.clone(),
            content: change(&self.content),
            name: self.name.as_deref().map(change),
            reasoning: self.reasoning.as_deref().map(change),
            calls: self.calls.iter().map(call).collect(),
            call_id: self.call_id.as_deref().map(change),
        }
    }
}

impl ToolCall {
    /// In OpenAI's format, except that the arguments are an object, as templates expect.
    pub fn to_json(&self) -> Value {
        json!({
            "id": self.id,
            "type": "function",
            "function": { "name": self.name, "arguments": self.arguments },
        })
    }
}

impl Conversation {
    /// Applies `change` to every text of the conversation, except roles and variable names.
    #[must_use]
    pub fn map(&self, change: impl Fn(&str) -> String) -> Self {
        Self {
            messages: self.messages.iter().map(|message| message.map(&change)).collect(),
            tools: self.tools.iter().map(|tool| map_json(tool, &change)).collect(),
            variables: self.variables.iter().map(|(name, value)| (name.clone(), map_json(value, &change))).collect(),
        }
    }
}

impl From<Vec<Message>> for Conversation {
    fn from(messages: Vec<Message>) -> Self {
        Self { messages, ..Self::default() }
    }
}

fn map_json(value: &Value, change: &impl Fn(&str) -> String) -> Value {
    match value {
        Value::String(text) => Value::String(change(text)),
        Value::Array(items) => items.iter().map(|item| map_json(item, change)).collect(),
        Value::Object(fields) => fields.iter().map(|(name, value)| (change(name), map_json(value, change))).collect(),
        other => other.clone(),
    }
}
