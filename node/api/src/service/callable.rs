//! The tools that a reply may call, where `tool_choice` allows fewer than the prompt lists, and the strict ones.
//!
//! The prompt keeps all tools, so that the prefix cache still has it. Like a prefill, the restriction travels as a
//! template variable, and is taken out before the chat is rendered.

use std::collections::HashSet;

use coel_model::text::chat::Conversation;
use serde_json::Value;

/// The variable with the names of the tools that may be called.
pub(crate) const CALLABLE_TOOLS: &str = "coel_callable_tools";
/// The variable with the names of the tools whose calls must match their schemas.
pub(crate) const STRICT_TOOLS: &str = "coel_strict_tools";

/// The chat's tools that may be called, and those that may not.
pub fn partition_tools(chat: &Conversation) -> (Vec<&Value>, Vec<&Value>) {
    let names = names_in(chat, CALLABLE_TOOLS);
    let is_callable =
        |tool: &&Value| names.as_ref().is_none_or(|names| names.contains(&tool["function"]["name"].as_str()));
    chat.tools.iter().partition(is_callable)
}

/// The strict tools among those that may be called.
pub fn strict_tools(chat: &Conversation) -> Vec<&Value> {
    let Some(names) = names_in(chat, STRICT_TOOLS) else { return Vec::new() };
    partition_tools(chat).0.into_iter().filter(|tool| names.contains(&tool["function"]["name"].as_str())).collect()
}

fn names_in<'a>(chat: &'a Conversation, variable: &str) -> Option<HashSet<Option<&'a str>>> {
    Some(chat.variables.get(variable)?.as_array()?.iter().map(Value::as_str).collect())
}

/// Removes the restrictions from `chat`. Returns the names of the tools that may be called, unless all may.
pub fn take_callable_names(chat: &mut Conversation) -> Option<Vec<String>> {
    let (callable, withheld) = partition_tools(chat);
    let name = |tool: &&Value| tool["function"]["name"].as_str().map(str::to_owned);
    let names = (!withheld.is_empty()).then(|| callable.iter().filter_map(name).collect());
    chat.variables.shift_remove(CALLABLE_TOOLS);
    chat.variables.shift_remove(STRICT_TOOLS);
    names
}
