//! A conversation as a chat template is given it: messages, tools, and what else the template may ask for.
//!
//! Plain data. It does not know how a template writes any of it.

use serde_json::{Map, Value, json};

/// One turn of a conversation.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Message {
    /// `system`, `user`, `assistant` or `tool`; what else is possible, and in which order, is the template's to
    /// decide.
    pub role: String,
    pub content: String,
    /// Who speaks, or which tool answers, where that was said.
    pub name: Option<String>,
    /// What the assistant thought before it answered, for templates that show it again.
    pub reasoning: Option<String>,
    /// The tools that the assistant called.
    pub calls: Vec<ToolCall>,
    /// The call that a tool's message answers.
    pub call_id: Option<String>,
}

/// A call of a tool.
#[derive(Debug, Clone, PartialEq)]
pub struct ToolCall {
    pub id: String,
    pub name: String,
    /// An object, or the text that was given for one.
    pub arguments: Value,
}

/// What is said, and what there is to say it with.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Conversation {
    pub messages: Vec<Message>,
    /// Descriptions of the tools that the assistant may call, in OpenAI's form.
    pub tools: Vec<Value>,
    /// Variables of the template besides those that every template is given, such as `enable_thinking` and
    /// `documents`. `chat_template` selects one of the checkpoint's templates by name.
    pub variables: Map<String, Value>,
}

impl Message {
    pub fn new(role: impl Into<String>, content: impl Into<String>) -> Self {
        Self { role: role.into(), content: content.into(), ..Self::default() }
    }

    pub fn user(content: impl Into<String>) -> Self {
        Self::new("user", content)
    }

    /// The message with `change` made to everything in it that its author wrote.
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
    /// In OpenAI's form, except that the arguments are an object, as templates expect.
    pub fn to_json(&self) -> Value {
        json!({
            "id": self.id,
            "type": "function",
            "function": { "name": self.name, "arguments": self.arguments },
        })
    }
}

impl Conversation {
    /// The conversation with `change` made to every text of it.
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
