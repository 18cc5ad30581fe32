//! Turns a model's reasoning off, translating between the variables that requests use for this and those that templates
//! read. Also replaces a reasoning effort that the template would refuse.

use std::borrow::Cow;
use std::cmp::Reverse;

use serde_json::{Map, Value};

use crate::text::answer::MARKERS;

/// The variables that switch reasoning on or off: the first for Qwen and GLM, the second for DeepSeek and Granite.
pub(super) const SWITCHES: [&str; 2] = ["enable_thinking", "thinking"];
pub(super) const EFFORT: &str = "reasoning_effort";
/// The efforts that clients send, in ascending order.
const EFFORTS: [&str; 7] = ["none", "minimal", "low", "medium", "high", "xhigh", "max"];

/// The levels in [`EFFORTS`] that a template accepts. For example, Qwen3.8's template refuses all but `low`, `medium`
/// and `xhigh`.
#[derive(Clone, Copy)]
pub(super) struct Efforts([bool; EFFORTS.len()]);

impl Efforts {
    /// `accepts` says whether the template renders with these variables.
    pub fn detect(accepts: impl Fn(&Map<String, Value>) -> bool) -> Self {
        Self(EFFORTS.map(|effort| {
            let switches = SWITCHES.into_iter().map(|name| (name.to_owned(), true.into()));
            accepts(&switches.chain([(EFFORT.to_owned(), effort.into())]).collect())
        }))
    }

    /// Replaces a refused effort with the nearest accepted one, choosing the higher one on a tie. It never turns
    /// reasoning on or off.
    pub fn adapt(self, variables: &mut Cow<'_, Map<String, Value>>) {
        let asked = EFFORTS.iter().position(|effort| variables.get(EFFORT).is_some_and(|given| given == effort));
        let Some(asked) = asked.filter(|asked| !self.0[*asked] && !is_off(variables)) else { return };
        let accepted = (1..EFFORTS.len()).filter(|level| self.0[*level]);
        if let Some(nearest) = accepted.min_by_key(|level| (level.abs_diff(asked), Reverse(*level))) {
            variables.to_mut()[EFFORT] = EFFORTS[nearest].into();
        }
    }
}

/// Whether the variables ask for no reasoning. A switch takes precedence over the effort.
pub(super) fn is_off(variables: &Map<String, Value>) -> bool {
    let switches = SWITCHES.map(|name| variables.get(name).and_then(Value::as_bool));
    !switches.contains(&Some(true)) && (switches.contains(&Some(false)) || has_no_effort(variables))
}

fn has_no_effort(variables: &Map<String, Value>) -> bool {
    variables.get(EFFORT).and_then(Value::as_str).is_some_and(|effort| effort.eq_ignore_ascii_case("none"))
}

/// Renders with every switch off, and closes the reasoning if the template opens it anyway.
pub(super) fn render_off<E>(
    variables: &Map<String, Value>,
    add_generation_prompt: bool,
    render: impl Fn(&Map<String, Value>) -> Result<String, E>,
) -> Result<String, E> {
    let mut variables = variables.clone();
    for name in SWITCHES {
        if variables.get(name).is_none_or(Value::is_null) {
            variables.insert(name.into(), false.into());
        }
    }
    let mut prompt = match render(&variables) {
        // Some templates refuse an effort that they do not know.
        Err(_) if has_no_effort(&variables) => {
            variables.remove(EFFORT);
            render(&variables)?
        }
        rendered => rendered?,
    };
    let [open, close, ..] = MARKERS;
    if add_generation_prompt && prompt.trim_end().ends_with(open) {
        prompt.truncate(prompt.trim_end().len());
        prompt.extend(["\n\n", close, "\n\n"]);
    }
    Ok(prompt)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::{ChatTemplate, Conversation, Message};
    use super::*;

    fn render(source: &str, variables: &Value) -> String {
        let variables = variables.as_object().unwrap().clone();
        let chat = Conversation { variables, ..vec![Message::user("Hi")].into() };
        ChatTemplate::from_files(Some(source.as_bytes()), None).unwrap().render(&chat, true).unwrap()
    }

    #[test]
    fn an_effort_that_the_template_refuses_becomes_the_nearest_one() {
        let source = "{% if enable_thinking is not false %}{% set effort = reasoning_effort | default('xhigh') %}\
            {{ effort if effort in ['low', 'medium', 'xhigh'] else raise_exception('no such effort') }}{% endif %}";
        let used = |source| EFFORTS.map(|effort| render(source, &json!({"reasoning_effort": effort})));
        assert_eq!(used(source), ["", "low", "low", "medium", "xhigh", "xhigh", "xhigh"]);
        assert_eq!(used("{{ reasoning_effort }}"), EFFORTS);
        assert_eq!(render(source, &json!({"reasoning_effort": "none", "enable_thinking": true})), "low");
    }

    #[test]
    fn every_way_to_ask_for_no_reasoning_works_with_every_kind_of_template() {
        let picky = "{% if reasoning_effort == 'none' and enable_thinking is false %}{{ raise_exception('effort') }}{% endif %}A:<think>";
        let templates = [
            ("{{ 'off' if enable_thinking is false else 'on' }}", "on", "off"),
            ("{{ 'on' if thinking | default(true) else 'off' }}", "on", "off"),
            ("A:{{ '<think>\\n' }}", "A:<think>\n", "A:<think>\n\n</think>\n\n"),
            (picky, "A:<think>", "A:<think>\n\n</think>\n\n"),
            ("A:", "A:", "A:"),
        ];
        let off = [
            json!({"reasoning_effort": "none"}),
            json!({"enable_thinking": false}),
            json!({"thinking": false, "enable_thinking": null}),
            json!({"enable_thinking": false, "reasoning_effort": "high"}),
        ];
        let on = [
            json!({}),
            json!({"reasoning_effort": "low"}),
            json!({"reasoning_effort": "none", "enable_thinking": true}),
        ];
        for (source, thinking, silent) in templates {
            off.iter().for_each(|variables| assert_eq!(render(source, variables), silent, "{variables}"));
            on.iter().for_each(|variables| assert_eq!(render(source, variables), thinking, "{variables}"));
        }
        assert_eq!(render("{{ reasoning_effort }}", &off[0]), "none");
    }
}
