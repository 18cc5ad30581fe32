//! The tools that a reply may call, where `tool_choice` allows fewer than the prompt lists.
//!
//! The prompt keeps all tools, so that the prefix cache still has it. Like a prefill, the restriction travels as a
//! template variable, and is taken out before the chat is rendered.

use std::collections::HashSet;

use coel_model::text::chat::Conversation;
use serde_json::Value;

/// The variable with the names of the tools that may be called.
pub(crate) const CALLABLE_TOOLS: &str = "coel_callable_tools";

/// The chat's tools that may be called, and those that may not.
pub fn partition_tools(chat: &Conversation) -> (Vec<&Value>, Vec<&Value>) {
    let names = chat.variables.get(CALLABLE_TOOLS).and_then(Value::as_array);
    let names: Option<HashSet<_>> = names.map(|names| names.iter().map(Value::as_str).collect());
    let is_callable =
        |tool: &&Value| names.as_ref().is_none_or(|names| names.contains(&tool["function"]["name"].as_str()));
    chat.tools.iter().partition(is_callable)
}

/// Removes the restriction from `chat`. Returns the names of the tools that may be called, unless all may.
pub fn take_callable_names(chat: &mut Conversation) -> Option<Vec<String>> {
    let (callable, withheld) = partition_tools(chat);
    let name = |tool: &&Value| tool["function"]["name"].as_str().map(str::to_owned);
    let names = (!withheld.is_empty()).then(|| callable.iter().filter_map(name).collect());
    chat.variables.shift_remove(CALLABLE_TOOLS);
    names
}
