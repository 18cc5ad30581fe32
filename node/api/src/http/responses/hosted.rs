//! Reads the items of hosted and predefined tools, such as `web_search_call`, as ordinary calls and results.
//!
//! An item's role follows from the end of its type, so tools that OpenAI adds later need no code here.

use coel_model::text::chat::{Message, ToolCall};
use serde_json::{Map, Value, json};

use crate::http::error::ApiError;
use crate::http::fields::Fields;
use crate::http::images::Images;
use crate::http::openai::messages::arguments;
use crate::http::tool_result;

/// The fields of a call's item that hold its result.
const RESULTS: [&str; 5] = ["output", "outputs", "result", "results", "error"];
/// Fields that are part of neither a call's arguments nor its result.
const LABELS: [&str; 5] = ["id", "caller", "created_by", "execution", "fingerprint"];

/// The content of an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// A call that another item answers.
    Call,
    /// A call that the provider has run, with its result.
    AnsweredCall,
    Result,
}

impl Role {
    /// `None` for an item that is neither a call nor a result.
    pub fn of(kind: &str, item: &Fields) -> Option<Self> {
        if kind.ends_with("_output") || kind.ends_with("_response") {
            Some(Self::Result)
        } else if item.peek("call_id").is_string() || kind.ends_with("_request") || kind == "tool_search_call" {
            Some(Self::Call)
        } else {
            kind.ends_with("_call").then_some(Self::AnsweredCall)
        }
    }
}

/// Converts such items to messages.
#[derive(Debug, Default)]
pub(super) struct Hosted {
    /// The id of the call that a result without one answers.
    last_call: String,
}

impl Hosted {
    /// The messages for an item whose type is `kind`.
    pub fn read(
        &mut self,
        role: Role,
        kind: &str,
        mut item: Fields,
        images: &mut Images,
    ) -> Result<Vec<Message>, ApiError> {
        let id = take_call_id(role, kind, &mut item);
        item.labels(&LABELS);
        let status = item.take("status");
        let mut rest = item.take_rest();
        let mut messages = Vec::new();
        if role != Role::Result {
            let is_result = |name: &str| role == Role::AnsweredCall && RESULTS.contains(&name);
            let (results, inputs): (Map<_, _>, Map<_, _>) = rest.into_iter().partition(|(name, _)| is_result(name));
            rest = results;
            self.last_call = id.clone().unwrap_or_default();
            let calls = vec![call(self.last_call.clone(), kind, inputs)];
            messages.push(Message { calls, ..Message::new("assistant", "") });
        }
        if role != Role::Call {
            let path = item.path("output");
            let content = tool_result::of_any_shape(outcome(kind, rest, status), &path, &item.ignored, images)?;
            let call_id = Some(id.unwrap_or_else(|| self.last_call.clone()));
            messages.push(Message { call_id, ..Message::new("tool", content) });
        }
        Ok(messages)
    }
}

/// The id that joins a call and its result.
fn take_call_id(role: Role, kind: &str, item: &mut Fields) -> Option<String> {
    let other = match role {
        Role::Result if kind != "local_shell_call_output" => "approval_request_id",
        _ => "id",
    };
    ["call_id", other].into_iter().find_map(|name| item.take(name)?.as_str().map(str::to_owned))
}

/// A call whose name and arguments are the item's own, or else its type and its other fields.
fn call(id: String, kind: &str, mut inputs: Map<String, Value>) -> ToolCall {
    let name = inputs.shift_remove("name");
    let name = name.as_ref().and_then(Value::as_str).unwrap_or(kind.trim_end_matches("_call")).to_owned();
    let given = inputs.shift_remove("arguments").unwrap_or(Value::Object(inputs));
    ToolCall { id, name, arguments: arguments(Some(given)) }
}

/// The value of a result's only field, or else an object of its fields. It has the `status` unless that adds nothing.
fn outcome(kind: &str, mut fields: Map<String, Value>, status: Option<Value>) -> Value {
    fields.retain(|_, value| value.as_array().is_none_or(|items| !items.is_empty()));
    for (name, value) in &mut fields {
        if kind == "image_generation_call" && name == "result" {
            *value = json!([{ "type": "input_image", "image_url": value.take() }]);
        } else if value["type"] == "computer_screenshot" {
            *value = json!([{ "type": "input_image", "image_url": value["image_url"].take() }]);
        }
    }
    if let Some(status) = status.filter(|status| fields.is_empty() || status != "completed") {
        fields.insert("status".into(), status);
    }
    let is_bare = fields.len() == 1;
    let only = ["output", "result"].into_iter().filter(|_| is_bare).find_map(|name| fields.shift_remove(name));
    only.unwrap_or(Value::Object(fields))
}
