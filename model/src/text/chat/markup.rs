//! Adapts requests and prompts for the templates of models with a [`Markup`].

use std::borrow::Cow;

use serde_json::{Map, Value};

use super::thinking::{EFFORT, SWITCHES};
use super::{Conversation, typescript};
use crate::text::answer::THOUGHT;
use crate::text::markup::Markup;
use crate::text::markup::dsml::Version;
use crate::text::markup::gemma::CLOSE_TURN;
use crate::text::markup::harmony::{NO_ANALYSIS, START};

/// Translates the request's reasoning settings, and Kimi's tools, into the variables that the template reads.
pub(super) fn variables(
    markup: Option<Markup>,
    conversation: &Conversation,
    is_off: bool,
) -> Cow<'_, Map<String, Value>> {
    let given = &conversation.variables;
    let mut variables = Cow::Borrowed(given);
    let effort = given.get(EFFORT).filter(|effort| !effort.is_null());
    match markup {
        // gpt-oss was trained on three effort levels, but its template prints any value, so map the others to these.
        Some(Markup::Harmony) => match effort.and_then(Value::as_str).map(str::to_ascii_lowercase).as_deref() {
            _ if is_off => _ = variables.to_mut().insert(EFFORT.into(), "low".into()),
            Some("none" | "minimal" | "low") => variables.to_mut()[EFFORT] = "low".into(),
            Some("high" | "xhigh" | "max") => variables.to_mut()[EFFORT] = "high".into(),
            _ if given.contains_key(EFFORT) => variables.to_mut()[EFFORT] = "medium".into(),
            _ => {}
        },
        // These models reason only on request, and their templates read either `enable_thinking` or `thinking`, so set
        // both.
        Some(Markup::Gemma | Markup::DeepSeek | Markup::Dsml(_)) => {
            if markup == Some(Markup::Dsml(Version::V4)) && effort.is_some_and(|effort| effort == "xhigh") {
                variables.to_mut()[EFFORT] = "max".into();
            }
            let is_asked = effort.is_some() || SWITCHES.iter().any(|name| given.get(*name) == Some(&true.into()));
            if is_asked && !is_off {
                for name in SWITCHES.into_iter().filter(|name| given.get(*name).is_none_or(Value::is_null)) {
                    variables.to_mut().insert(name.into(), true.into());
                }
            }
        }
        // Hy3's template reads only the effort, and reasons only if it has one.
        Some(Markup::Hy3) => {
            if is_off {
                variables.to_mut().remove(EFFORT);
            } else if effort.is_none() && SWITCHES.iter().any(|name| given.get(*name) == Some(&true.into())) {
                variables.to_mut().insert(EFFORT.into(), "high".into());
            }
        }
        Some(Markup::Kimi) => {
            if let Some(declared) = typescript::declare(&conversation.tools) {
                variables.to_mut().entry(typescript::VARIABLE).or_insert(declared.into());
            }
        }
        Some(Markup::MiniMax | Markup::Mistral) | None => {}
    }
    variables
}

/// Makes a prompt end where the reply begins.
pub(super) fn finish_prompt(markup: Option<Markup>, is_off: bool, has_reasoning: bool, prompt: &mut String) {
    match markup {
        // gpt-oss has no switch to turn reasoning off, but answers directly after an empty analysis channel.
        Some(Markup::Harmony) if is_off && prompt.ends_with(&format!("{START}assistant")) => {
            prompt.extend(NO_ANALYSIS);
        }
        // Kimi K2 Thinking has no switch either. Append an empty reasoning block, as its template does for earlier
        // turns.
        Some(Markup::Kimi) if is_off && has_reasoning && prompt.ends_with("<|im_middle|>") => {
            prompt.extend([THOUGHT.0, THOUGHT.1])
        }
        // If the last tool calls had text beside them, the template closes the turn after their results and does not
        // open a new one.
        Some(Markup::Gemma) if prompt.ends_with(&format!("{CLOSE_TURN}\n")) => prompt.push_str("<|turn>model\n"),
        _ => {}
    }
}

/// Patches the tools that gpt-oss's template would fail on: those without a description, and those with an `enum` or
/// `oneOf` property whose default is not a string.
pub(super) fn complete_harmony_tools(conversation: &mut Conversation) {
    for function in conversation.tools.iter_mut().filter_map(|tool| tool.get_mut("function")?.as_object_mut()) {
        if function.get("description").is_none_or(Value::is_null) {
            function.insert("description".into(), "".into());
        }
        let properties =
            function.get_mut("parameters").and_then(|schema| schema.get_mut("properties")?.as_object_mut());
        for property in properties.into_iter().flat_map(Map::values_mut) {
            let is_choice = property.get("enum").or(property.get("oneOf")).is_some();
            if let Some(default) = property.get_mut("default").filter(|default| is_choice && !default.is_string()) {
                *default = default.to_string().into();
            }
        }
    }
}
