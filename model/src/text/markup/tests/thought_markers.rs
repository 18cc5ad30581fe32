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
