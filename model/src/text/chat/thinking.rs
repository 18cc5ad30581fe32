//! Turns a model's reasoning off, translating between the variables that requests use for this and those that templates
//! read. Also replaces a reasoning effort that the template would refuse or mistake for the highest.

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
pub(super) struct Efforts {
    accepted: [bool; EFFORTS.len()],
    /// Whether it writes `max` for the levels that it does not know, as GLM-5.2 and 5.3 do.
    falls_back_to_max: bool,
}

impl Efforts {
    /// `render` returns the template's output for these variables, or `None` if it fails.
    pub fn detect(render: impl Fn(&Map<String, Value>) -> Option<String>) -> Self {
        let prompts = EFFORTS.map(|effort| {
            let switches = SWITCHES.into_iter().map(|name| (name.to_owned(), true.into()));
            render(&switches.chain([(EFFORT.to_owned(), effort.into())]).collect())
        });
        let says_max =
            |prompt: &Option<String>| prompt.as_ref().is_some_and(|text| text.to_lowercase().contains("max"));
        let [_, minimal, .., high, _, max] = &prompts;
        let falls_back_to_max = minimal == max && says_max(max) && !says_max(high);
        let is_mistaken = |level: usize| falls_back_to_max && EFFORTS[level] != "max" && prompts[level] == *max;
        Self {
            accepted: std::array::from_fn(|level| prompts[level].is_some() && !is_mistaken(level)),
            falls_back_to_max,
        }
    }

    /// Replaces an effort that is not accepted with the nearest one that is, choosing the higher one on a tie. A prompt
    /// without reasoning gets the lowest effort if it would otherwise ask for the highest.
    pub fn adapt(self, variables: &mut Cow<'_, Map<String, Value>>) {
        let asked = if is_off(variables) {
            self.falls_back_to_max.then_some(0)
        } else {
            EFFORTS.iter().position(|effort| variables.get(EFFORT).is_some_and(|given| given == effort))
        };
        let Some(asked) = asked.filter(|asked| !self.accepted[*asked]) else { return };
        // Level 0, `none`, is never a replacement.
        let accepted = (1..EFFORTS.len()).filter(|level| self.accepted[*level]);
        if let Some(nearest) = accepted.min_by_key(|level| (level.abs_diff(asked), Reverse(*level))) {
            variables.to_mut().insert(EFFORT.into(), EFFORTS[nearest].into());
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

/// Renders with every switch off, and closes the reasoning if the template opens it anyway. If `has_tight_tags`, the
/// model expects no line breaks in an empty reasoning.
pub(super) fn render_off<E>(
    variables: &Map<String, Value>,
    add_generation_prompt: bool,
    has_tight_tags: bool,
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
    if add_generation_prompt && has_tight_tags && prompt.ends_with(open) {
        prompt.push_str(close);
    } else if add_generation_prompt && prompt.trim_end().ends_with(open) {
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
    fn a_low_effort_never_becomes_the_highest() {
        let used = |source: &str| EFFORTS.map(|effort| render(source, &json!({"reasoning_effort": effort})));
        let glm_5_2 = "{{ ('High' if reasoning_effort == 'high' else 'Max') if enable_thinking is not false }}";
        assert_eq!(used(glm_5_2), ["", "High", "High", "High", "High", "Max", "Max"]);
        let glm_5_3 = "{{ (reasoning_effort if reasoning_effort in ['low', 'high'] else 'max') | capitalize }}";
        assert_eq!(used(glm_5_3), ["Low", "Low", "Low", "High", "High", "Max", "Max"]);
        let source = [glm_5_3, "{{ '<think></think>' if messages[1] }}<think>"].concat();
        assert_eq!(render(&source, &json!({})), "Max<think>");
        assert_eq!(render(&source, &json!({"enable_thinking": false})), "Low<think></think>");
        assert_eq!(used("MiniMax{{ '!' if reasoning_effort == 'high' }}")[..4], ["MiniMax"; 4]);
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
