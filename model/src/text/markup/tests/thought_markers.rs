//! Tests the formats whose reasoning is between two control tokens of their own.

use super::*;

static MISTRAL: LazyLock<TextModel> = LazyLock::new(|| {
    model(Markup::Mistral.markers(), &[], [LIST, "[TOOL_CALLS]{{ f.name }}[ARGS]{{ f.arguments | tojson }}", ""])
});

#[test]
fn mistrals_reasoning_and_calls_are_read() {
    let prompt = Prompt::new(&MISTRAL, None);
    prompt.check("[THINK]Hm[/THINK]Yes", &json!([["thought", "Hm"], ["text", "Yes"]]));
    let calls = r#"[THINK]Hm[/THINK][TOOL_CALLS]weather[ARGS]{"city": "Oslo"}[TOOL_CALLS]now[ARGS]{}"#;
    prompt.check(calls, &json!([["thought", "Hm"], ["weather", {"city": "Oslo"}], ["now", {}]]));
}

static HY3: LazyLock<TextModel> = LazyLock::new(|| model(Markup::Hy3.markers(), &[], [LIST, "", hy3::OPEN_THOUGHT]));

#[test]
fn hy3s_reasoning_and_calls_are_read() {
    let prompt = Prompt::new(&HY3, None);
    prompt.check("Hm</think:opensource>Yes", &json!([["thought", "Hm"], ["text", "Yes"]]));
    let call = "Hm</think@><tool_calls@>\n<tool_call@>weather<tool_sep@>\n<arg_key@>city</arg_key@>\n\
        <arg_value@>Oslo</arg_value@>\n</tool_call@>\n</tool_calls@>";
    prompt.check(&call.replace('@', hy3::SUFFIX), &json!([["thought", "Hm"], ["weather", {"city": "Oslo"}]]));
}
