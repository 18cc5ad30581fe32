//! The reasoning settings that make a difference to a model, found by comparing the prompts that they give.

use coel_model::text::model::TextModel;
use serde::Serialize;
use serde_json::Value;

use super::details::trial_prompt;

/// The efforts in ascending order.
const EFFORTS: [&str; 6] = ["minimal", "low", "medium", "high", "xhigh", "max"];
/// The order in which efforts with the same prompt lend it their name, if the prompt itself names none of them.
const PREFERRED: [&str; 6] = ["high", "medium", "low", "max", "xhigh", "minimal"];

/// The values of Ollama's `think` that a model tells apart.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ThinkingLevels {
    /// `false` if reasoning can be turned off, then either `true` or the efforts in ascending order.
    values: Vec<Value>,
    /// The value that a request without one gets.
    default: Value,
}

impl ThinkingLevels {
    /// The levels of a model that reasons. This renders up to nine prompts.
    pub fn new(text: &TextModel) -> Self {
        Self::detect(|think| trial_prompt(text, think.as_bool().or(think.is_string().then_some(true)), think.as_str()))
    }

    /// `render` returns the prompt for a switch, an effort or `null`, or `None` if the template refuses that setting.
    fn detect(render: impl Fn(&Value) -> Option<String>) -> Self {
        let mut levels: Vec<(Value, Option<String>)> =
            distinct_efforts(&render).into_iter().map(|(effort, prompt)| (effort.into(), Some(prompt))).collect();
        if levels.len() < 2 {
            levels = vec![(Value::Bool(true), render(&Value::Bool(true)))];
        }
        let off = render(&Value::Bool(false));
        if off.is_some() && levels.iter().all(|(_, prompt)| *prompt != off) {
            levels.insert(0, (Value::Bool(false), off));
        }
        let unset = render(&Value::Null);
        let default = levels.iter().find(|(_, prompt)| *prompt == unset).or(levels.last());
        let default = default.map(|(value, _)| value.clone()).unwrap_or_default();
        Self { values: levels.into_iter().map(|(value, _)| value).collect(), default }
    }
}

/// One effort for each prompt that efforts give, with that prompt.
fn distinct_efforts(render: &impl Fn(&Value) -> Option<String>) -> Vec<(&'static str, String)> {
    let prompts = EFFORTS.into_iter().filter_map(|effort| Some((effort, render(&Value::from(effort))?)));
    let prompts: Vec<_> = prompts.collect();
    let rank = |(effort, prompt): &&(&str, String)| {
        let is_named = prompt.split(|c: char| !c.is_alphabetic()).any(|word| word.eq_ignore_ascii_case(effort));
        (!is_named, PREFERRED.iter().position(|preferred| preferred == effort))
    };
    // Equal prompts need not be adjacent: a template may give its default for every effort that it does not know.
    let lends_name = |level: &&(&str, String)| {
        let best = prompts.iter().filter(|(_, prompt)| *prompt == level.1).min_by_key(rank);
        best.is_some_and(|(effort, _)| *effort == level.0)
    };
    prompts.iter().filter(lends_name).cloned().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The levels of a template that gives these prompts for `null`, `false`, `true` and each effort.
    fn levels(prompts: [&str; 9]) -> Value {
        let switches = [Value::Null, Value::Bool(false), Value::Bool(true)];
        let settings: Vec<Value> = switches.into_iter().chain(EFFORTS.map(Value::from)).collect();
        let render = |setting: &Value| settings.iter().position(|it| it == setting).map(|at| prompts[at].to_owned());
        json!(ThinkingLevels::detect(render))
    }

    #[test]
    fn only_settings_with_a_prompt_of_their_own_are_levels() {
        assert_eq!(levels(["on"; 9]), json!({"values": [true], "default": true}));
        assert_eq!(
            levels(["off", "off", "on", "on", "on", "on", "on", "on", "on"]),
            json!({"values": [false, true], "default": false})
        );
        assert_eq!(
            levels(["xhigh.", "off", "xhigh.", "Low", "Low", "", "xhigh.", "xhigh.", "xhigh."]),
            json!({"values": [false, "low", "medium", "xhigh"], "default": "xhigh"})
        );
        assert_eq!(
            levels(["medium", "medium", "medium", "medium", "low", "medium", "high", "medium", "medium"]),
            json!({"values": ["low", "medium", "high"], "default": "medium"})
        );
    }
}
