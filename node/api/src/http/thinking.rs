//! Reads a request's reasoning settings into template variables, under the names of every API and server.
//!
//! Invariant: each setting is applied, refused or listed in `coel.ignored`. If two disagree, the one that is read first
//! applies, and `chat_template_kwargs` overrides all others.

use coel_model::text::chat::{Conversation, Message, ToolCall};
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::fields::{Fields, mistyped, whole};
use super::ignored::is_unset;
use super::openai::sampling::reasoning_budget;

/// The variables that turn reasoning on or off. Templates read one or the other.
const SWITCHES: [&str; 2] = ["enable_thinking", "thinking"];
const EFFORT: &str = "reasoning_effort";
/// The efforts that may stand in place of a switch.
const EFFORTS: [&str; 7] = ["none", "minimal", "low", "medium", "high", "xhigh", "max"];
/// The variables that decide whether earlier turns keep their reasoning, each with the value that keeps it: those of
/// Qwen and Gemma, GLM, Nemotron, DeepSeek and LFM, and llama-server's name for all of them.
const HISTORY_SWITCHES: [(&str, bool); 6] = [
    (KEEP, true),
    ("clear_thinking", false),
    ("truncate_history_thinking", false),
    ("drop_thinking", false),
    ("keep_past_thinking", true),
    ("preserve_reasoning", true),
];
const KEEP: &str = "preserve_thinking";

/// A request's template variables and reasoning budgets.
#[derive(Debug, Default)]
pub(super) struct Thinking {
    pub variables: Map<String, Value>,
    /// The smallest budget inside `reasoning` and `thinking`.
    pub budget: Option<usize>,
}

impl Thinking {
    /// Reads the settings among `fields`.
    pub fn read(&mut self, fields: &mut Fields) -> Result<(), ApiError> {
        self.switch(fields, "enable_thinking", SWITCHES[0], as_switch);
        self.switch(fields, EFFORT, EFFORT, as_effort);
        for (name, keeping) in HISTORY_SWITCHES {
            self.switch(fields, name, KEEP, |value| as_switch(value).map(|is_on| (is_on == keeping).into()));
        }
        for name in ["reasoning", "thinking", "think"] {
            match fields.peek(name) {
                Value::Object(_) => {
                    let Some(mut object) = fields.object(name)? else { continue };
                    object.unsupported("mode", |mode| is_unset(mode) || mode == "standard")?;
                    object.unsupported("experimental", is_unset)?;
                    self.read_object(&mut object, name == "thinking");
                }
                value if as_switch(&value).is_some() => self.switch(fields, name, SWITCHES[0], as_switch),
                _ => self.switch(fields, name, EFFORT, |word| EFFORTS.contains(&word.as_str()?).then(|| word.clone())),
            }
        }
        match fields.take("chat_template_kwargs") {
            None => {}
            Some(Value::Object(given)) => self.override_with(given),
            Some(other) => return Err(mistyped(&fields.path("chat_template_kwargs"), &other, "an object")),
        }
        Ok(())
    }

    /// Reads `reasoning` as OpenAI, Ollama and OpenRouter have it, or `thinking` as Anthropic, DeepSeek, Z.ai and Kimi
    /// do. The latter turns reasoning on if it has no type and does not say otherwise.
    fn read_object(&mut self, object: &mut Fields, turns_on: bool) {
        let turns_on = turns_on && is_unset(&object.peek("type"));
        self.switch(object, "enabled", SWITCHES[0], as_switch);
        self.switch(object, "type", SWITCHES[0], |kind| match kind.as_str()? {
            "enabled" | "adaptive" => Some(true.into()),
            "disabled" | "between_tools" => Some(false.into()),
            _ => None,
        });
        if turns_on {
            self.variables.entry(SWITCHES[0]).or_insert(true.into());
        }
        self.switch(object, "effort", EFFORT, as_effort);
        if object.peek("context") == "auto" {
            object.consume(&["context"]);
        }
        self.switch(object, "context", KEEP, |context| match context.as_str()? {
            "all_turns" => Some(true.into()),
            "current_turn" => Some(false.into()),
            _ => None,
        });
        self.switch(object, "clear_thinking", KEEP, |value| as_switch(value).map(|clears| (clears == false).into()));
        self.switch(object, "keep", KEEP, |keep| (keep == "all").then_some(true.into()));
        let budget = reasoning_budget(object, &["budget_tokens", "max_tokens"]);
        self.budget = self.budget.into_iter().chain(budget).min();
    }

    /// Sets `variable` from the field `name`, or lists the field if its value is unknown or contradicts an earlier one.
    fn switch(&mut self, fields: &mut Fields, name: &str, variable: &str, read: impl Fn(&Value) -> Option<Value>) {
        let Some(given) = fields.take(name) else { return };
        let is_applied = match read(&given) {
            Some(value) => *self.variables.entry(variable).or_insert_with(|| value.clone()) == value,
            None => is_unset(&given),
        };
        if !is_applied {
            fields.ignored.no_effect(&fields.path(name));
        }
    }

    fn override_with(&mut self, mut given: Map<String, Value>) {
        for name in SWITCHES.into_iter().chain(HISTORY_SWITCHES.map(|(name, _)| name)) {
            if let Some(value) = given.get_mut(name)
                && let Some(switch) = as_switch(value)
            {
                *value = switch;
            }
        }
        if keeps_history(&given).is_some() {
            self.variables.shift_remove(KEEP);
        }
        self.variables.extend(given);
    }

    /// Applies the `clear_thinking` edits of Anthropic's `context_management`, and lists the other edits.
    pub fn read_context_management(&mut self, fields: &mut Fields, messages: &mut [Message]) -> Result<(), ApiError> {
        if !fields.peek("context_management")["edits"].is_array() {
            fields.labels(&["context_management"]);
        }
        let Some(mut management) = fields.object("context_management")? else { return Ok(()) };
        let Some(Value::Array(edits)) = management.take("edits") else { return Ok(()) };
        for (index, edit) in edits.iter().enumerate() {
            let path = management.path(&format!("edits[{index}]"));
            let clears_thinking = edit["type"].as_str().is_some_and(|kind| kind.starts_with("clear_thinking"));
            match kept_turns(&edit["keep"]).filter(|_| clears_thinking) {
                Some(turns) => {
                    fields.ignored.unread(edit.as_object(), &path, &["type", "keep"]);
                    clear_reasoning(messages, turns);
                    self.variables.entry(KEEP).or_insert(true.into());
                }
                None => fields.ignored.no_effect(&path),
            }
        }
        Ok(())
    }
}

/// A boolean, also if it is written as a word or a digit.
pub(super) fn as_switch(value: &Value) -> Option<Value> {
    let word = value.as_str().map_or_else(|| value.to_string(), str::to_ascii_lowercase);
    match word.as_str() {
        "true" | "1" | "on" | "yes" | "enabled" => Some(true.into()),
        "false" | "0" | "off" | "no" | "disabled" => Some(false.into()),
        _ => None,
    }
}

/// An effort is a word, or a number for the templates that take one.
fn as_effort(value: &Value) -> Option<Value> {
    ((value.is_string() || value.is_number()) && !is_unset(value)).then(|| value.clone())
}

/// The number of turns whose reasoning a `clear_thinking` edit keeps.
fn kept_turns(keep: &Value) -> Option<usize> {
    match keep.as_str().or(keep["type"].as_str()) {
        None if keep.is_null() => Some(1),
        Some("all") => Some(usize::MAX),
        Some("thinking_turns") => usize::try_from(whole(&keep["value"])?).ok(),
        _ => None,
    }
}

/// Removes the reasoning of all but the last `kept` turns that have any. A user's message ends a turn.
fn clear_reasoning(messages: &mut [Message], kept: usize) {
    let turns = messages.rsplit_mut(|message| message.role == "user");
    let with_reasoning = turns.filter(|turn| turn.iter().any(|message| message.reasoning.is_some()));
    for message in with_reasoning.skip(kept).flatten() {
        message.reasoning = None;
    }
}

/// Whether the variables ask to keep earlier reasoning, if they say.
fn keeps_history(variables: &Map<String, Value>) -> Option<bool> {
    HISTORY_SWITCHES.into_iter().find_map(|(name, keeping)| Some(variables.get(name)?.as_bool()? == keeping))
}

/// The number of messages before the user's last one.
fn earlier_count(messages: &[Message]) -> usize {
    messages.iter().rposition(|message| message.role == "user").unwrap_or(0)
}

/// Whether the request itself asks to keep the reasoning of earlier turns, and has any.
pub(super) fn asks_to_keep_reasoning(chat: &Conversation) -> bool {
    keeps_history(&chat.variables) == Some(true)
        && chat.messages[..earlier_count(&chat.messages)].iter().any(|message| message.reasoning.is_some())
}

/// A short chat with the settings of `chat`, whose first turn has this `reasoning`. If that does not change the length
/// of its prompt, the template drops it.
pub(super) fn probe(chat: &Conversation, reasoning: &str) -> Conversation {
    let reply = |text| Message { reasoning: Some(reasoning.into()), ..Message::new("assistant", text) };
    let mut messages = vec![Message::user("Hi")];
    let mut tools = Vec::new();
    // Some templates keep reasoning only in turns that call tools.
    if !chat.tools.is_empty() {
        let parameters = json!({ "type": "object", "properties": {} });
        tools.push(json!({ "type": "function", "function": { "name": "now", "parameters": parameters } }));
        let call = ToolCall { id: "call00000".into(), name: "now".into(), arguments: json!({}) };
        let result = Message { call_id: Some(call.id.clone()), ..Message::new("tool", "Noon") };
        messages.extend([Message { calls: vec![call], ..reply("") }, result]);
    }
    messages.extend([reply("Hello"), Message::user("Go on")]);
    let is_setting = |name: &str| {
        [EFFORT, "chat_template"].contains(&name)
            || SWITCHES.contains(&name)
            || HISTORY_SWITCHES.iter().any(|(switch, _)| *switch == name)
    };
    let settings = chat.variables.iter().filter(|(name, _)| is_setting(name));
    Conversation { messages, tools, variables: settings.map(|(name, value)| (name.clone(), value.clone())).collect() }
}

/// Sets every template's switch for earlier reasoning as the request asks. If it does not say, a chat with tools keeps
/// its reasoning on a node that `keeps_by_default`: otherwise each message of the user would change the prompt from the
/// start of the last task on. Reasoning that is to be dropped is removed here, since a template may lack the switch.
pub fn set_history_switches(chat: &mut Conversation, keeps_by_default: bool) {
    let by_default = (keeps_by_default && !chat.tools.is_empty()).then_some(true);
    let Some(keeps) = keeps_history(&chat.variables).or(by_default) else { return };
    if !keeps {
        let earlier = earlier_count(&chat.messages);
        chat.messages[..earlier].iter_mut().for_each(|message| message.reasoning = None);
    }
    for (name, keeping) in HISTORY_SWITCHES {
        if chat.variables.get(name).is_none_or(Value::is_null) {
            chat.variables.insert(name.into(), (keeps == keeping).into());
        }
    }
}
